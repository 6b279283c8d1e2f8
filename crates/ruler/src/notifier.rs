//! Discovers external Alertmanagers and sends them the alerts of rules, as Prometheus does.
//!
//! Each has its own queue, so an unresponsive one delays no other. A failed request is not retried, because rules keep
//! resending firing alerts. A rejected request is split, so that only the offending alerts are lost. A full queue drops its
//! oldest alerts.

mod config;
mod metrics;

use std::collections::{BTreeMap, VecDeque};
use std::path::{Component, Path};
use std::sync::Arc;
use std::time::Duration;

use discovery::TargetGroup;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Method};
use http_client::{OutboundRequest, RequestClient, Secret};
use model::relabel::relabel;
use model::seam::Clock;
use model::{Labels, LabelsBuilder, LogLimit};
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use serde_json::json;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::metrics::{Alertmanager, Metrics};
use crate::OutgoingAlert;

pub use self::config::{AlertingSection, AlertmanagerSet};

/// The label that holds the path of requests while alertmanagers are relabelled.
const PATH: &str = "__alerts_path__";
/// What is sent.
const JSON: &str = "application/json";
/// How long a node that stops goes on sending what waits.
const DRAIN: Duration = Duration::from_secs(10);
/// Of an answer so much is read, to use the connection again.
const ANSWER_LIMIT: usize = 64 << 10;

/// Bytes of the texts in a request, unless a single alert has more. Proxies often accept 1 MiB.
const BATCH_BYTES: usize = 512 << 10;

/// What the flags say.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Alerts that wait for an alertmanager.
    pub capacity: usize,
    /// Alerts in a request.
    pub batch: usize,
}

/// An alert as it is sent: its labels, the other fields, and the bytes of its texts.
type Alert = Arc<(Labels, serde_json::Value, usize)>;

/// Whether an alert must not be sent yet.
type HoldPredicate = Arc<dyn Fn(&OutgoingAlert) -> bool + Send + Sync>;

/// One alertmanager.
struct Receiver {
    url: Secret,
    /// The URL for metrics and the API.
    shown: String,
    /// Scheme and host, for the log.
    origin: String,
    overflows: LogLimit,
    failures: LogLimit,
    queue: Mutex<VecDeque<Alert>>,
    more: Notify,
    stop: CancellationToken,
}

/// Who is there by URL, and who was dropped by relabelling.
type DiscoveredAlertmanagers = (BTreeMap<String, Arc<Receiver>>, Vec<String>);

/// Alertmanagers that are found and reached in the same way.
struct Set {
    config: AlertmanagerSet,
    caller: Arc<RequestClient>,
    found: Mutex<DiscoveredAlertmanagers>,
    stop: CancellationToken,
}

/// The alertmanagers of a configuration.
#[derive(Default)]
struct Current {
    relabel: Vec<model::relabel::Rule>,
    sets: Vec<Arc<Set>>,
}

/// Sends alerts to alertmanagers outside. Must be used inside a runtime.
pub struct Alertmanagers {
    hold: Mutex<HoldPredicate>,
    current: Mutex<Arc<Current>>,
    limits: Limits,
    clock: Arc<dyn Clock>,
    metrics: Metrics,
    tasks: TaskTracker,
}

/// A configuration that was checked.
pub struct PreparedNotifier {
    config: AlertingSection,
    callers: Vec<Arc<RequestClient>>,
}

/// Where an alertmanager takes alerts.
fn url_of(labels: &Labels) -> String {
    let part = |name| labels.get(name).unwrap_or_default();
    let path = part(PATH);
    let slash = if path.starts_with('/') || path.is_empty() { "" } else { "/" };
    format!("{}://{}{slash}{path}", part("__scheme__"), part("__address__"))
}

/// `url` without user, password and query, which relabelling may have put there.
fn shown(url: &str) -> String {
    let (scheme, rest) = url.split_once("://").unwrap_or(("", url));
    let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let host = authority.rsplit('@').next().unwrap_or_default();
    format!("{scheme}://{host}{path}").split('?').next().unwrap_or_default().to_owned()
}

/// Go's `path.Join("/", prefix, "/api/v2/alerts")`.
fn post_path(prefix: &str) -> String {
    let mut parts: Vec<String> = Vec::new();
    for part in Path::new(prefix).components() {
        match part {
            Component::Normal(part) => parts.push(part.to_string_lossy().into_owned()),
            Component::ParentDir => drop(parts.pop()),
            _ => {}
        }
    }
    parts.push("api/v2/alerts".to_owned());
    format!("/{}", parts.join("/"))
}

/// The alertmanagers in `groups`, and those that relabelling drops.
fn receivers(config: &AlertmanagerSet, groups: &[TargetGroup]) -> (Vec<String>, Vec<String>) {
    let (mut kept, mut dropped) = (Vec::new(), Vec::new());
    for group in groups {
        for target in &group.targets {
            let mut labels = LabelsBuilder::new();
            labels.set("__scheme__", &config.scheme).set(PATH, &post_path(&config.path_prefix));
            for (name, value) in &group.labels {
                labels.set(name, value);
            }
            labels.set("__address__", target);
            let Ok(before) = labels.build() else { continue };
            if !relabel(&config.relabel, &mut labels) {
                dropped.push(shown(&url_of(&before)));
                continue;
            }
            let Ok(after) = labels.build() else { continue };
            match discovery::check_address(after.get("__address__").unwrap_or_default()) {
                Ok(()) => kept.push(url_of(&after)),
                Err(error) => tracing::error!(%error, "an Alertmanager cannot be used"),
            }
        }
    }
    (kept, dropped)
}

/// The labels after `rules`; `None` when the alert is dropped.
fn relabelled(rules: &[model::relabel::Rule], labels: &Labels) -> Option<Labels> {
    if rules.is_empty() {
        return Some(labels.clone());
    }
    let mut builder = LabelsBuilder::from_labels(labels);
    relabel(rules, &mut builder).then(|| builder.build().ok()).flatten()
}

fn moment(ms: i64) -> String {
    let text = model::time::format_rfc3339(ms);
    // Always with thousandths.
    let (seconds, fraction) =
        text.trim_end_matches('Z').split_once('.').unwrap_or((text.trim_end_matches('Z'), ""));
    format!("{seconds}.{fraction:0<3}Z")
}

impl Alertmanagers {
    /// Without alertmanagers.
    pub fn new(limits: Limits, clock: Arc<dyn Clock>, registry: &mut Registry) -> Self {
        let metrics = Metrics::new(registry, limits.capacity);
        Self {
            hold: Mutex::new(Arc::new(|_| false)),
            current: Mutex::default(),
            limits,
            clock,
            metrics,
            tasks: TaskTracker::new(),
        }
    }

    /// Checks a configuration. Reads the files that it names.
    pub fn prepare(&self, config: &AlertingSection) -> Result<PreparedNotifier, String> {
        let caller = |set: &AlertmanagerSet| {
            let caller = RequestClient::new(&set.http, http_client::USER_AGENT, Arc::clone(&self.clock));
            caller.check().map_err(|error| format!("alerting.alertmanagers: {error}"))?;
            Ok(Arc::new(caller))
        };
        let callers = config.sets.iter().map(caller).collect::<Result<_, String>>()?;
        Ok(PreparedNotifier { config: config.clone(), callers })
    }

    /// Makes a configuration the one in force. Sets that did not change keep what waits.
    pub fn apply(self: &Arc<Self>, prepared: PreparedNotifier, discovery: &discovery::Context) {
        let before = Arc::clone(&self.current.lock());
        let mut old: Vec<Arc<Set>> = before.sets.clone();
        let mut sets = Vec::new();
        for (config, caller) in prepared.config.sets.into_iter().zip(prepared.callers) {
            if let Some(at) = old.iter().position(|set| set.config == config) {
                sets.push(old.swap_remove(at));
                continue;
            }
            let stop = CancellationToken::new();
            let groups = discovery.discover(&config.discovery, stop.clone());
            let set = Arc::new(Set { config, caller, found: Mutex::default(), stop });
            self.tasks.spawn(Arc::clone(self).follow(Arc::clone(&set), groups));
            sets.push(set);
        }
        *self.current.lock() = Arc::new(Current { relabel: prepared.config.relabel, sets });
        for set in old {
            self.end(&set);
        }
        self.count();
    }

    /// Leaves out the alerts that `hold` selects. Their rules resend them.
    pub fn set_hold(&self, hold: HoldPredicate) {
        *self.hold.lock() = hold;
    }

    /// Follows which alertmanagers there are, until the set is stopped.
    async fn follow(self: Arc<Self>, set: Arc<Set>, mut groups: watch::Receiver<Vec<TargetGroup>>) {
        loop {
            let (kept, dropped) = receivers(&set.config, &groups.borrow_and_update());
            {
                let mut found = set.found.lock();
                let mut old = std::mem::take(&mut found.0);
                for url in kept {
                    let receiver = old.remove(&url).unwrap_or_else(|| self.start(&set, &url));
                    found.0.insert(url, receiver);
                }
                found.1 = dropped;
                old.values().for_each(|gone| self.stop(gone));
            }
            self.count();
            tokio::select! {
                changed = groups.changed() => if changed.is_err() { return },
                () = set.stop.cancelled() => return,
            }
        }
    }

    fn start(self: &Arc<Self>, set: &Arc<Set>, url: &str) -> Arc<Receiver> {
        let receiver = Arc::new(Receiver {
            url: Secret::new(url),
            shown: shown(url),
            origin: shown(url).splitn(4, '/').take(3).collect::<Vec<_>>().join("/"),
            overflows: LogLimit::default(),
            failures: LogLimit::default(),
            queue: Mutex::default(),
            more: Notify::new(),
            stop: CancellationToken::new(),
        });
        self.metrics.begin(&receiver.shown);
        let (this, set, sent) = (Arc::clone(self), Arc::clone(set), Arc::clone(&receiver));
        self.tasks.spawn(async move { this.deliver(&set, &sent).await });
        receiver
    }

    fn stop(&self, receiver: &Receiver) {
        receiver.stop.cancel();
    }

    fn end(&self, set: &Set) {
        set.stop.cancel();
        let gone = std::mem::take(&mut set.found.lock().0);
        gone.values().for_each(|receiver| self.stop(receiver));
    }

    fn count(&self) {
        let current = Arc::clone(&self.current.lock());
        let count: usize = current.sets.iter().map(|set| set.found.lock().0.len()).sum();
        self.metrics.discovered.set(count as i64);
    }

    /// The rules for all alerts, and whether anybody outside may be told.
    pub fn relabel(&self, notices: Vec<OutgoingAlert>) -> Vec<OutgoingAlert> {
        let current = Arc::clone(&self.current.lock());
        let kept = notices.into_iter().filter_map(|notice| {
            Some(OutgoingAlert { labels: relabelled(&current.relabel, &notice.labels)?, ..notice })
        });
        kept.collect()
    }

    /// Puts alerts into the queues. `url` gives the link back to an expression.
    pub fn send(&self, notices: &[OutgoingAlert], url: impl Fn(&OutgoingAlert) -> String) {
        let current = Arc::clone(&self.current.lock());
        if current.sets.is_empty() {
            return;
        }
        let is_held = Arc::clone(&self.hold.lock());
        let notices: Vec<&OutgoingAlert> = notices.iter().filter(|notice| !is_held(notice)).collect();
        let rest: Vec<serde_json::Value> = notices
            .iter()
            .map(|notice| {
                json!({
                    "annotations": texts(&notice.annotations),
                    "endsAt": moment(notice.ends_at),
                    "startsAt": moment(notice.starts_at),
                    "generatorURL": url(notice),
                })
            })
            .collect();
        for set in &current.sets {
            let alerts = notices.iter().zip(&rest).filter_map(|(notice, rest)| {
                let labels = relabelled(&set.config.alert_relabel, &notice.labels)?;
                let link = rest["generatorURL"].as_str().map_or(0, str::len);
                let bytes = labels.as_bytes().len() + notice.annotations.as_bytes().len() + link;
                Some(Arc::new((labels, rest.clone(), bytes)))
            });
            let alerts: Vec<Alert> = alerts.collect();
            for receiver in set.found.lock().0.values() {
                self.put(receiver, &alerts);
            }
        }
    }

    fn put(&self, receiver: &Receiver, alerts: &[Alert]) {
        let mut queue = receiver.queue.lock();
        queue.extend(alerts.iter().cloned());
        let over = queue.len().saturating_sub(self.limits.capacity);
        if over > 0 {
            queue.drain(..over);
            if let Some(dropped) = receiver.overflows.due(over, Instant::now().into_std()) {
                tracing::warn!(alertmanager = %receiver.origin, dropped, "the alert queue is full; dropping the oldest alerts");
            }
            self.metrics.dropped.get_or_create(&Alertmanager::of(&receiver.shown)).inc_by(over as u64);
        }
        self.metrics.waiting.get_or_create(&Alertmanager::of(&receiver.shown)).set(queue.len() as i64);
        drop(queue);
        receiver.more.notify_one();
    }

    fn next(&self, receiver: &Receiver) -> Vec<Alert> {
        let mut queue = receiver.queue.lock();
        let most = batch_length(&queue, self.limits.batch);
        let batch = queue.drain(..most).collect();
        self.metrics.waiting.get_or_create(&Alertmanager::of(&receiver.shown)).set(queue.len() as i64);
        batch
    }

    /// Sends what comes into the queue, until it is stopped, and then what is left.
    async fn deliver(&self, set: &Set, receiver: &Receiver) {
        let label = Alertmanager::of(&receiver.shown);
        loop {
            let more = receiver.more.notified();
            let batch = self.next(receiver);
            if batch.is_empty() {
                tokio::select! {
                    () = more => continue,
                    () = receiver.stop.cancelled() => if receiver.queue.lock().is_empty() { break } else { continue },
                }
            }
            let mut parts = vec![batch.as_slice()];
            while let Some(part) = parts.pop() {
                let (started, count) = (self.clock.monotonic(), part.len() as u64);
                let error = match post(set, receiver.url.expose(), part).await {
                    Ok(200..300) => {
                        let took = self.clock.monotonic().saturating_sub(started);
                        self.metrics.latency.get_or_create(&label).observe(took.as_secs_f64());
                        self.metrics.sent.get_or_create(&label).inc_by(count);
                        continue;
                    }
                    Ok(400 | 413 | 422) if count > 1 => {
                        let (first, second) = part.split_at(part.len() / 2);
                        parts.extend([second, first]);
                        continue;
                    }
                    Ok(status) => format!("bad response status {status}"),
                    Err(error) => error,
                };
                self.metrics.errors.get_or_create(&label).inc_by(count);
                self.metrics.dropped.get_or_create(&label).inc_by(count);
                if let Some(alerts) = receiver.failures.due(part.len(), Instant::now().into_std()) {
                    let alertname = model::text::shortened(part[0].0.get("alertname").unwrap_or_default());
                    tracing::error!(alertmanager = %receiver.origin, alerts, alertname, %error, "failed to send alerts; those still firing will be resent");
                }
            }
        }
        self.metrics.end(&receiver.shown);
    }

    /// The URLs of the alertmanagers that are told, and of those that relabelling dropped.
    pub fn known(&self) -> (Vec<String>, Vec<String>) {
        let current = Arc::clone(&self.current.lock());
        let (mut told, mut dropped) = (Vec::new(), Vec::new());
        for set in &current.sets {
            let found = set.found.lock();
            told.extend(found.0.values().map(|receiver| receiver.shown.clone()));
            dropped.extend(found.1.iter().cloned());
        }
        (told, dropped)
    }

    /// Sends what waits, for a bounded time, and stops.
    pub async fn shutdown(&self) {
        let current = std::mem::take(&mut *self.current.lock());
        current.sets.iter().for_each(|set| self.end(set));
        self.tasks.close();
        if tokio::time::timeout(DRAIN, self.tasks.wait()).await.is_err() {
            tracing::warn!("not all queued alerts were sent before shutdown");
        }
    }
}

/// How many alerts from the front of `queue` make a request: at most `count`.
fn batch_length(queue: &VecDeque<Alert>, count: usize) -> usize {
    let totals = queue.iter().take(count).scan(0, |total, alert| {
        *total += alert.2;
        Some(*total)
    });
    totals.take_while(|total| *total <= BATCH_BYTES).count().max(1).min(queue.len())
}

fn texts(labels: &Labels) -> serde_json::Value {
    labels
        .iter()
        .map(|(name, value)| (name.to_owned(), value.into()))
        .collect::<serde_json::Map<_, _>>()
        .into()
}

/// Posts alerts. Returns the status: the body may repeat credentials, and is not shown.
async fn post(set: &Set, url: &str, alerts: &[Alert]) -> Result<u16, String> {
    let body: Vec<serde_json::Value> = alerts
        .iter()
        .map(|alert| {
            let (labels, rest, _) = &**alert;
            let mut whole = rest.clone();
            whole["labels"] = texts(labels);
            whole
        })
        .collect();
    let body = serde_json::to_string(&body).map_err(|error| error.to_string())?;
    let call = OutboundRequest {
        method: Method::POST,
        url: &Secret::new(url),
        headers: vec![(CONTENT_TYPE, HeaderValue::from_static(JSON))],
        body: body.into(),
        answer_limit: ANSWER_LIMIT,
        timeout: set.config.timeout,
    };
    let (reply, _) = set.caller.deliver(call).await.map_err(|error| error.to_string())?;
    Ok(reply.status)
}

#[cfg(test)]
mod tests {
    use model::relabel::{NameScheme, RelabelConfig, Rule};

    use super::*;

    fn rule(source: &str, regex: &str, action: &str, target: &str, replacement: &str) -> Rule {
        let config = RelabelConfig {
            source_labels: vec![source.into()],
            regex: regex.into(),
            action: model::relabel::Action::parse(action).unwrap(),
            target_label: target.into(),
            replacement: replacement.into(),
            ..RelabelConfig::default()
        };
        Rule::new(config, NameScheme::Utf8).unwrap()
    }

    #[test]
    fn alertmanagers_are_relabelled_like_targets() {
        let config = AlertmanagerSet {
            http: http_client::HttpConfig::default(),
            scheme: "https".into(),
            path_prefix: "/am/../x/".into(),
            timeout: Duration::from_secs(1),
            relabel: vec![
                rule("__address__", "old.*", "drop", "", ""),
                rule("dc", "(.+)", "replace", PATH, "/$1/api/v2/alerts"),
            ],
            alert_relabel: Vec::new(),
            discovery: Vec::new(),
        };
        let group = |targets: &[&str], labels: &[(&str, &str)]| TargetGroup {
            targets: targets.iter().map(|t| (*t).to_owned()).collect(),
            labels: labels.iter().map(|(n, v)| ((*n).to_owned(), (*v).to_owned())).collect(),
            source: "0".into(),
        };
        let groups = [group(&["a:9093", "old:9093", "bad/path"], &[]), group(&["b:9093"], &[("dc", "eu")])];
        let (kept, dropped) = receivers(&config, &groups);
        assert_eq!(kept, ["https://a:9093/x/api/v2/alerts", "https://b:9093/eu/api/v2/alerts"]);
        assert_eq!(dropped, ["https://old:9093/x/api/v2/alerts"]);
        assert_eq!(post_path(""), "/api/v2/alerts");
    }

    #[test]
    fn urls_are_shown_without_credentials() {
        assert_eq!(
            shown("https://u:p@ss@am:9093/x/api/v2/alerts?token=t"),
            "https://am:9093/x/api/v2/alerts"
        );
    }

    #[test]
    fn requests_are_bounded_by_count_and_bytes() {
        let length = |sizes: &[usize]| {
            batch_length(&sizes.iter().map(|size| Arc::new((Labels::empty(), json!({}), *size))).collect(), 3)
        };
        let (half, huge) = (BATCH_BYTES / 2, BATCH_BYTES * 9);
        assert_eq!([&[][..], &[1; 5], &[half; 5], &[huge, 1], &[1, huge]].map(length), [0, 3, 2, 1, 1]);
    }

    #[test]
    fn times_have_thousandths() {
        assert_eq!(moment(0), "1970-01-01T00:00:00.000Z");
        assert_eq!(moment(1_050), "1970-01-01T00:00:01.050Z");
    }
}
