//! Discovers external Alertmanagers and sends them the alerts of rules, as Prometheus does.
//!
//! Each Alertmanager has its own queue, so an unresponsive one delays no other. A failed request is
//! not retried, because rules keep resending firing alerts. A rejected request is split, so that
//! only the offending alerts are lost. A full queue drops its oldest alerts.

mod config;
mod metrics;
mod renewals;

use std::collections::{BTreeMap, VecDeque};
use std::path::{Component, Path};
use std::sync::Arc;
use std::time::Duration;

use discovery::{Discovery, TargetGroup};
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Method};
use http_client::{OutboundRequest, RequestClient, Secret};
use model::relabel::apply_relabel_rules;
use model::seam::Clock;
use model::{Labels, LabelsBuilder, LogLimit};
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use serde_json::json;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::metrics::{AlertmanagerLabel, Metrics};
use crate::OutgoingAlert;

pub use self::config::{AlertingSection, AlertmanagerSet};

/// The label that holds the request path while Alertmanagers are relabelled.
const PATH_LABEL: &str = "__alerts_path__";
const JSON_CONTENT_TYPE: &str = "application/json";
/// How long a node keeps sending queued alerts during shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the metrics of an Alertmanager outlive its sender. When a reload changes its set,
/// service discovery finds it again within this time, and its counters continue.
const METRICS_GRACE_PERIOD: Duration = Duration::from_secs(60);
/// The maximum number of response bytes that are read, so that the connection can be reused.
const MAX_RESPONSE_BYTES: usize = 64 << 10;

/// The maximum bytes of labels, annotations and links in a request, unless a single alert is
/// larger. Proxies often accept up to 1 MiB.
const BATCH_BYTES: usize = 512 << 10;

/// The queue and batch limits, as set by command-line flags.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The maximum number of queued alerts per Alertmanager.
    pub queue_capacity: usize,
    /// The maximum number of alerts in one request.
    pub max_batch_size: usize,
}

/// An alert as one set of Alertmanagers gets it.
#[derive(Default)]
struct RelabeledAlert {
    labels: Labels,
    other_fields: serde_json::Value,
    /// The approximate size in bytes.
    size: usize,
    is_renewal: bool,
}

type QueuedAlert = Arc<RelabeledAlert>;

/// A predicate that returns whether an alert must not be sent yet.
type HoldPredicate = Arc<dyn Fn(&OutgoingAlert) -> bool + Send + Sync>;

/// One discovered Alertmanager and its queue.
struct Endpoint {
    url: Secret,
    /// The URL without credentials, for metrics and the API.
    display_url: String,
    /// The scheme and host of the URL, for logs.
    origin: String,
    overflow_log_limit: LogLimit,
    failure_log_limit: LogLimit,
    queue: Mutex<VecDeque<QueuedAlert>>,
    alerts_queued: Notify,
    stop: CancellationToken,
}

/// The active Alertmanagers by URL, and the URLs of those that relabelling dropped.
type DiscoveredAlertmanagers = (BTreeMap<String, Arc<Endpoint>>, Vec<String>);

/// The runtime state of Alertmanagers that share their discovery and HTTP settings.
struct RunningSet {
    config: AlertmanagerSet,
    client: Arc<RequestClient>,
    discovered: Mutex<DiscoveredAlertmanagers>,
    stop: CancellationToken,
}

/// The alert relabelling rules and Alertmanager sets of the active configuration.
#[derive(Default)]
struct ActiveConfig {
    relabel: Vec<model::relabel::Rule>,
    sets: Vec<Arc<RunningSet>>,
}

/// Sends alerts to external Alertmanagers. Must be used inside a tokio runtime.
pub struct Alertmanagers {
    hold: Mutex<HoldPredicate>,
    current: Mutex<Arc<ActiveConfig>>,
    limits: Limits,
    clock: Arc<dyn Clock>,
    metrics: Metrics,
    tasks: TaskTracker,
}

/// A validated `alerting` configuration that is ready to be applied.
pub struct PreparedNotifier {
    config: AlertingSection,
    clients: Vec<Arc<RequestClient>>,
}

/// Builds the URL to which alerts are posted from the labels of an Alertmanager.
fn url_from_labels(labels: &Labels) -> String {
    let part = |name| labels.get(name).unwrap_or_default();
    let path = part(PATH_LABEL);
    let slash = if path.starts_with('/') || path.is_empty() {
        ""
    } else {
        "/"
    };
    format!(
        "{}://{}{slash}{path}",
        part("__scheme__"),
        part("__address__")
    )
}

/// Returns `url` without user, password and query, which relabelling may have added.
fn redact_url(url: &str) -> String {
    let (scheme, rest) = url.split_once("://").unwrap_or(("", url));
    let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let host = authority.rsplit('@').next().unwrap_or_default();
    format!("{scheme}://{host}{path}")
        .split('?')
        .next()
        .unwrap_or_default()
        .to_owned()
}

/// Returns the path for posting alerts, like Go's `path.Join("/", prefix, "/api/v2/alerts")`.
fn alerts_api_path(prefix: &str) -> String {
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

/// Relabels the targets in `groups`. Returns the URLs of the kept Alertmanagers and of the dropped
/// ones.
fn relabel_alertmanagers(
    config: &AlertmanagerSet,
    groups: &[TargetGroup],
) -> (Vec<String>, Vec<String>) {
    let mut kept = Vec::new();
    let mut dropped = Vec::new();
    for group in groups {
        for target in &group.targets {
            let mut labels = LabelsBuilder::new();
            labels
                .set("__scheme__", &config.scheme)
                .set(PATH_LABEL, &alerts_api_path(&config.path_prefix));
            for (name, value) in &group.labels {
                labels.set(name, value);
            }
            labels.set("__address__", target);

            let Ok(before) = labels.build() else { continue };
            if !apply_relabel_rules(&config.relabel, &mut labels) {
                dropped.push(redact_url(&url_from_labels(&before)));
                continue;
            }
            let Ok(after) = labels.build() else { continue };
            match discovery::check_target_address(after.get("__address__").unwrap_or_default()) {
                Ok(()) => kept.push(url_from_labels(&after)),
                Err(error) => tracing::error!(%error, "an Alertmanager cannot be used"),
            }
        }
    }

    // An Alertmanager that is discovered twice gets one sender.
    let mut seen = std::collections::BTreeSet::new();
    kept.retain(|url| seen.insert(url.clone()));
    (kept, dropped)
}

/// Returns whether `set` is more than the empty list of targets in Prometheus's example
/// configuration.
fn may_find_alertmanagers(set: &AlertmanagerSet) -> bool {
    set.discovery.iter().any(|source| match source {
        Discovery::Static(groups) => groups.iter().any(|group| !group.targets.is_empty()),
        _ => true,
    })
}

/// Applies `rules` to the labels of an alert. Returns `None` if the alert is dropped.
fn relabel_alert(rules: &[model::relabel::Rule], labels: &Labels) -> Option<Labels> {
    if rules.is_empty() {
        return Some(labels.clone());
    }
    let mut builder = LabelsBuilder::from_labels(labels);
    apply_relabel_rules(rules, &mut builder)
        .then(|| builder.build().ok())
        .flatten()
}

fn format_timestamp(ms: i64) -> String {
    let text = model::time::format_rfc3339(ms);
    // Pads the fraction of a second, so that the timestamp always has three fractional digits.
    let (seconds, fraction) = text
        .trim_end_matches('Z')
        .split_once('.')
        .unwrap_or((text.trim_end_matches('Z'), ""));
    format!("{seconds}.{fraction:0<3}Z")
}

impl Alertmanagers {
    /// Creates a notifier without any Alertmanagers.
    pub fn new(limits: Limits, clock: Arc<dyn Clock>, registry: &mut Registry) -> Self {
        let metrics = Metrics::new(registry, limits.queue_capacity);
        Self {
            hold: Mutex::new(Arc::new(|_| false)),
            current: Mutex::default(),
            limits,
            clock,
            metrics,
            tasks: TaskTracker::new(),
        }
    }

    /// Validates a configuration, and reads the files that it refers to.
    pub fn validate_config_and_build_clients(
        &self,
        config: &AlertingSection,
    ) -> Result<PreparedNotifier, String> {
        let build_client = |set: &AlertmanagerSet| {
            let client =
                RequestClient::new(&set.http, http_client::USER_AGENT, Arc::clone(&self.clock));
            client
                .check_config()
                .map_err(|error| format!("alerting.alertmanagers: {error}"))?;
            Ok(Arc::new(client))
        };
        let clients = config
            .sets
            .iter()
            .map(build_client)
            .collect::<Result<_, String>>()?;
        Ok(PreparedNotifier {
            config: config.clone(),
            clients,
        })
    }

    /// Activates a configuration. Unchanged Alertmanager sets keep their queues.
    pub fn apply_config(
        self: &Arc<Self>,
        prepared: PreparedNotifier,
        discovery: &discovery::Context,
    ) {
        let previous = Arc::clone(&self.current.lock());
        let mut old: Vec<Arc<RunningSet>> = previous.sets.clone();
        let mut sets = Vec::new();

        let is_expected = prepared.config.sets.iter().any(may_find_alertmanagers);
        self.metrics.expected.set(i64::from(is_expected));

        let configs = prepared.config.sets.into_iter().zip(prepared.clients);
        for (number, (config, client)) in configs.enumerate() {
            if let Some(index) = old.iter().position(|set| set.config == config) {
                sets.push(old.swap_remove(index));
                continue;
            }

            let stop = CancellationToken::new();
            let groups = discovery
                .for_config(&format!("config-{number}"))
                .subscribe_to_discovered_targets(&config.discovery, stop.clone());
            let set = Arc::new(RunningSet {
                config,
                client,
                discovered: Mutex::default(),
                stop,
            });
            self.tasks
                .spawn(Arc::clone(self).watch_discovered_alertmanagers(Arc::clone(&set), groups));
            sets.push(set);
        }

        *self.current.lock() = Arc::new(ActiveConfig {
            relabel: prepared.config.relabel,
            sets,
        });
        for set in old {
            self.stop_alertmanager_set(&set);
        }
        self.update_discovered_gauge();
    }

    /// Sets the predicate that selects alerts to hold back instead of sending them. Their rules
    /// resend them later.
    pub fn set_alert_hold_back_predicate(&self, hold: HoldPredicate) {
        *self.hold.lock() = hold;
    }

    /// Starts and stops senders as service discovery updates the Alertmanagers of a set, until the
    /// set is stopped.
    async fn watch_discovered_alertmanagers(
        self: Arc<Self>,
        set: Arc<RunningSet>,
        mut groups: watch::Receiver<Vec<TargetGroup>>,
    ) {
        loop {
            let (kept, dropped) = relabel_alertmanagers(&set.config, &groups.borrow_and_update());
            {
                let mut discovered = set.discovered.lock();
                let mut old = std::mem::take(&mut discovered.0);
                for url in kept {
                    let endpoint = old
                        .remove(&url)
                        .unwrap_or_else(|| self.start_alert_sender(&set, &url));
                    discovered.0.insert(url, endpoint);
                }
                discovered.1 = dropped;
                old.values()
                    .for_each(|removed| self.stop_alert_sender(removed));
            }

            self.update_discovered_gauge();
            tokio::select! {
                changed = groups.changed() => if changed.is_err() { return },
                () = set.stop.cancelled() => return,
            }
        }
    }

    fn start_alert_sender(self: &Arc<Self>, set: &Arc<RunningSet>, url: &str) -> Arc<Endpoint> {
        let endpoint = Arc::new(Endpoint {
            url: Secret::new(url),
            display_url: redact_url(url),
            origin: redact_url(url)
                .splitn(4, '/')
                .take(3)
                .collect::<Vec<_>>()
                .join("/"),
            overflow_log_limit: LogLimit::default(),
            failure_log_limit: LogLimit::default(),
            queue: Mutex::default(),
            alerts_queued: Notify::new(),
            stop: CancellationToken::new(),
        });

        self.metrics
            .init_alertmanager_metrics(&endpoint.display_url);
        let this = Arc::clone(self);
        let set = Arc::clone(set);
        let task_endpoint = Arc::clone(&endpoint);
        self.tasks.spawn(async move {
            this.send_queued_alerts_until_stopped(&set, &task_endpoint)
                .await;
            // A task of its own, because a shutdown waits for the senders.
            tokio::spawn(async move {
                tokio::time::sleep(METRICS_GRACE_PERIOD).await;
                this.metrics
                    .release_alertmanager_metrics(&task_endpoint.display_url);
            });
        });
        endpoint
    }

    fn stop_alert_sender(&self, endpoint: &Endpoint) {
        endpoint.stop.cancel();
    }

    fn stop_alertmanager_set(&self, set: &RunningSet) {
        set.stop.cancel();
        let removed = std::mem::take(&mut set.discovered.lock().0);
        removed
            .values()
            .for_each(|endpoint| self.stop_alert_sender(endpoint));
    }

    fn update_discovered_gauge(&self) {
        let current = Arc::clone(&self.current.lock());
        let count: usize = current
            .sets
            .iter()
            .map(|set| set.discovered.lock().0.len())
            .sum();
        self.metrics.discovered.set(count as i64);
    }

    /// Applies the global `alert_relabel_configs`, and removes the alerts that they drop.
    pub fn relabel_alerts(&self, alerts: Vec<OutgoingAlert>) -> Vec<OutgoingAlert> {
        let current = Arc::clone(&self.current.lock());
        let kept = alerts.into_iter().filter_map(|alert| {
            Some(OutgoingAlert {
                labels: relabel_alert(&current.relabel, &alert.labels)?,
                ..alert
            })
        });
        kept.collect()
    }

    /// Queues alerts for every Alertmanager. `generator_url` returns the link to an alert's
    /// expression.
    pub fn enqueue_alerts(
        &self,
        outgoing: &[OutgoingAlert],
        generator_url: impl Fn(&OutgoingAlert) -> String,
    ) {
        let current = Arc::clone(&self.current.lock());
        if current.sets.is_empty() {
            return;
        }

        let is_held = Arc::clone(&self.hold.lock());
        let outgoing: Vec<&OutgoingAlert> =
            outgoing.iter().filter(|alert| !is_held(alert)).collect();
        let fields: Vec<serde_json::Value> = outgoing
            .iter()
            .map(|alert| {
                json!({
                    "annotations": labels_to_json(&alert.annotations),
                    "endsAt": format_timestamp(alert.ends_at),
                    "startsAt": format_timestamp(alert.starts_at),
                    "generatorURL": generator_url(alert),
                })
            })
            .collect();

        for set in &current.sets {
            let alerts = outgoing.iter().zip(&fields).filter_map(|(alert, fields)| {
                let labels = relabel_alert(&set.config.alert_relabel, &alert.labels)?;
                let link = fields["generatorURL"].as_str().map_or(0, str::len);
                Some(Arc::new(RelabeledAlert {
                    size: labels.as_bytes().len() + alert.annotations.as_bytes().len() + link,
                    labels,
                    other_fields: fields.clone(),
                    is_renewal: alert.is_renewal,
                }))
            });
            let alerts: Vec<QueuedAlert> = alerts.collect();
            for endpoint in set.discovered.lock().0.values() {
                self.push_alerts_to_send_queue(endpoint, &alerts);
            }
        }
    }

    fn push_alerts_to_send_queue(&self, endpoint: &Endpoint, alerts: &[QueuedAlert]) {
        let mut queue = endpoint.queue.lock();
        queue.extend(alerts.iter().cloned());
        let overflow = queue.len().saturating_sub(self.limits.queue_capacity);
        if overflow > 0 {
            queue.drain(..overflow);
            if let Some(dropped) = endpoint
                .overflow_log_limit
                .record_events_and_take_count_to_log(overflow, Instant::now().into_std())
            {
                tracing::warn!(alertmanager = %endpoint.origin, dropped, "the alert queue is full; dropping the oldest alerts");
            }
            self.metrics
                .dropped
                .get_or_create(&AlertmanagerLabel::from_url(&endpoint.display_url))
                .inc_by(overflow as u64);
        }

        self.metrics
            .queue_length
            .get_or_create(&AlertmanagerLabel::from_url(&endpoint.display_url))
            .set(queue.len() as i64);
        drop(queue);
        endpoint.alerts_queued.notify_one();
    }

    fn dequeue_alert_batch(&self, endpoint: &Endpoint) -> Vec<QueuedAlert> {
        let mut queue = endpoint.queue.lock();
        let length = alerts_fitting_in_request(&queue, self.limits.max_batch_size);
        let batch = queue.drain(..length).collect();
        self.metrics
            .queue_length
            .get_or_create(&AlertmanagerLabel::from_url(&endpoint.display_url))
            .set(queue.len() as i64);
        batch
    }

    /// Sends queued alerts until the endpoint is stopped, and then drains the queue.
    async fn send_queued_alerts_until_stopped(&self, set: &RunningSet, endpoint: &Endpoint) {
        let label = AlertmanagerLabel::from_url(&endpoint.display_url);
        let mut list = None;
        loop {
            let alerts_queued = endpoint.alerts_queued.notified();
            let mut batch = self.dequeue_alert_batch(endpoint);
            if batch.is_empty() {
                tokio::select! {
                    () = alerts_queued => continue,
                    () = endpoint.stop.cancelled() => if endpoint.queue.lock().is_empty() { break } else { continue },
                }
            }

            self.remove_unlisted_renewals((set, endpoint), &mut batch, &mut list)
                .await;
            let mut parts = Vec::from_iter((!batch.is_empty()).then_some(batch.as_slice()));
            while let Some(part) = parts.pop() {
                let started = self.clock.monotonic_time();
                let count = part.len() as u64;
                let error = match post_alerts(set, endpoint.url.expose(), part).await {
                    Ok(200..300) => {
                        let latency = self.clock.monotonic_time().saturating_sub(started);
                        self.metrics
                            .latency
                            .get_or_create(&label)
                            .observe(latency.as_secs_f64());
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
                self.report_dropped_alerts(endpoint, part, &error);
            }
        }
    }

    fn report_dropped_alerts(&self, endpoint: &Endpoint, dropped: &[QueuedAlert], error: &str) {
        let label = AlertmanagerLabel::from_url(&endpoint.display_url);
        let count = dropped.len() as u64;
        self.metrics.errors.get_or_create(&label).inc_by(count);
        self.metrics.dropped.get_or_create(&label).inc_by(count);
        if let Some(alerts) = endpoint
            .failure_log_limit
            .record_events_and_take_count_to_log(dropped.len(), Instant::now().into_std())
        {
            let alertname = model::text::truncate_for_message(
                dropped[0].labels.get("alertname").unwrap_or_default(),
            );
            tracing::error!(alertmanager = %endpoint.origin, alerts, alertname, %error, "failed to send alerts; those still firing will be resent");
        }
    }

    /// Returns the URLs of the active Alertmanagers, and of those that relabelling dropped.
    pub fn active_and_dropped_urls(&self) -> (Vec<String>, Vec<String>) {
        let current = Arc::clone(&self.current.lock());
        let mut active = Vec::new();
        let mut dropped = Vec::new();
        for set in &current.sets {
            let discovered = set.discovered.lock();
            active.extend(
                discovered
                    .0
                    .values()
                    .map(|endpoint| endpoint.display_url.clone()),
            );
            dropped.extend(discovered.1.iter().cloned());
        }
        (active, dropped)
    }

    /// Sends the queued alerts for a bounded time, and then stops.
    pub async fn shutdown(&self) {
        let current = std::mem::take(&mut *self.current.lock());
        current
            .sets
            .iter()
            .for_each(|set| self.stop_alertmanager_set(set));
        self.tasks.close();
        if tokio::time::timeout(DRAIN_TIMEOUT, self.tasks.wait())
            .await
            .is_err()
        {
            tracing::warn!("not all queued alerts were sent before shutdown");
        }
    }
}

/// Returns how many alerts from the front of `queue` fit in one request, at most `max_count`.
fn alerts_fitting_in_request(queue: &VecDeque<QueuedAlert>, max_count: usize) -> usize {
    let totals = queue.iter().take(max_count).scan(0, |total, alert| {
        *total += alert.size;
        Some(*total)
    });
    totals
        .take_while(|total| *total <= BATCH_BYTES)
        .count()
        .max(1)
        .min(queue.len())
}

fn labels_to_json(labels: &Labels) -> serde_json::Value {
    labels
        .iter()
        .map(|(name, value)| (name.to_owned(), value.into()))
        .collect::<serde_json::Map<_, _>>()
        .into()
}

/// Posts alerts and returns the HTTP status. The response body is discarded, because it may echo
/// credentials.
async fn post_alerts(set: &RunningSet, url: &str, alerts: &[QueuedAlert]) -> Result<u16, String> {
    let body: Vec<serde_json::Value> = alerts
        .iter()
        .map(|alert| {
            let mut object = alert.other_fields.clone();
            object["labels"] = labels_to_json(&alert.labels);
            object
        })
        .collect();
    let body = serde_json::to_string(&body).map_err(|error| error.to_string())?;

    let request = OutboundRequest {
        method: Method::POST,
        url: &Secret::new(url),
        headers: vec![(CONTENT_TYPE, HeaderValue::from_static(JSON_CONTENT_TYPE))],
        body: body.into(),
        response_limit: MAX_RESPONSE_BYTES,
        timeout: set.config.timeout,
    };
    let (response, _) = set
        .client
        .send_request_ignoring_body_errors(request)
        .await
        .map_err(|error| error.to_string())?;
    Ok(response.status)
}

#[cfg(test)]
mod tests {
    use model::relabel::{NameScheme, RelabelConfig, Rule};

    use super::*;

    fn build_relabel_rule(
        source: &str,
        regex: &str,
        action: &str,
        target: &str,
        replacement: &str,
    ) -> Rule {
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
                build_relabel_rule("__address__", "old.*", "drop", "", ""),
                build_relabel_rule("dc", "(.+)", "replace", PATH_LABEL, "/$1/api/v2/alerts"),
            ],
            alert_relabel: Vec::new(),
            discovery: Vec::new(),
        };

        let group = |targets: &[&str], labels: &[(&str, &str)]| TargetGroup {
            targets: targets.iter().map(|t| (*t).to_owned()).collect(),
            labels: labels
                .iter()
                .map(|(n, v)| ((*n).to_owned(), (*v).to_owned()))
                .collect(),
            source: "0".into(),
        };
        let groups = [
            group(&["a:9093", "old:9093", "bad/path", "a:9093"], &[]),
            group(&["b:9093"], &[("dc", "eu")]),
        ];

        let (kept, dropped) = relabel_alertmanagers(&config, &groups);
        assert_eq!(
            kept,
            [
                "https://a:9093/x/api/v2/alerts",
                "https://b:9093/eu/api/v2/alerts"
            ]
        );
        assert_eq!(dropped, ["https://old:9093/x/api/v2/alerts"]);
        assert_eq!(alerts_api_path(""), "/api/v2/alerts");
    }

    #[test]
    fn urls_are_shown_without_credentials() {
        assert_eq!(
            redact_url("https://u:p@ss@am:9093/x/api/v2/alerts?token=t"),
            "https://am:9093/x/api/v2/alerts"
        );
    }

    #[test]
    fn alertmanager_requests_are_bounded_by_alert_count_and_bytes() {
        let length = |sizes: &[usize]| {
            alerts_fitting_in_request(
                &sizes
                    .iter()
                    .map(|size| {
                        Arc::new(RelabeledAlert {
                            size: *size,
                            ..RelabeledAlert::default()
                        })
                    })
                    .collect(),
                3,
            )
        };
        let half = BATCH_BYTES / 2;
        let huge = BATCH_BYTES * 9;
        assert_eq!(
            [&[][..], &[1; 5], &[half; 5], &[huge, 1], &[1, huge]].map(length),
            [0, 3, 2, 1, 1]
        );
    }

    #[test]
    fn formatted_alert_timestamps_always_have_milliseconds() {
        assert_eq!(format_timestamp(0), "1970-01-01T00:00:00.000Z");
        assert_eq!(format_timestamp(1_050), "1970-01-01T00:00:01.050Z");
    }
}
