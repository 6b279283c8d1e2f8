//! A node that can be killed and replaced, with pagers that keep incidents by key, in paused time.

use std::collections::BTreeSet;
use std::sync::atomic::AtomicBool;

use parking_lot::Mutex;
use serde_json::Value;

use super::*;
use crate::state_store::Records;
use crate::{Extras, parse_matchers};

/// How a pager treats events.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) enum Health {
    #[default]
    Up,
    /// It responds with this status and ignores the event.
    Fails(u16),
    /// It processes the event, but the response is lost.
    LosesResponses,
    /// It processes the event and responds seconds later, by when the node may be dead.
    Slow,
}

/// What outlives a node.
#[derive(Default)]
pub(super) struct Outside {
    pub(super) records: BTreeMap<Vec<u8>, Vec<u8>>,
    health: BTreeMap<String, Health>,
    /// The summary of each open incident, by pager and key.
    incidents: BTreeMap<(String, String), String>,
    /// The pager and action of each processed event.
    pub(super) events: Vec<String>,
    pub(super) failed_events: usize,
}

/// A node's access to the outside, which ends when the node is killed.
struct Link {
    outside: Arc<Mutex<Outside>>,
    is_dead: AtomicBool,
}

impl AlertStateStore for Link {
    fn acquire_lease(&self) -> BoxFuture<'_, Records> {
        Box::pin(async {
            if self.is_dead.load(Ordering::Relaxed) {
                std::future::pending::<()>().await;
            }
            Vec::from_iter(self.outside.lock().records.clone())
        })
    }

    fn read_local_records(&self) -> BoxFuture<'_, Result<Records, String>> {
        Box::pin(async { Ok(self.acquire_lease().await) })
    }

    fn write_alert_state_changes(
        &self,
        changes: Vec<RecordChange>,
    ) -> BoxFuture<'_, Result<(), WriteError>> {
        Box::pin(async {
            if self.is_dead.load(Ordering::Relaxed) {
                return Err(WriteError::LeaseLost);
            }
            let records = &mut self.outside.lock().records;
            for (key, value) in changes {
                match value {
                    Some(value) => records.insert(key, value),
                    None => records.remove(&key),
                };
            }
            Ok(())
        })
    }

    fn wait_for_lease_loss(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::pending())
    }

    fn release_lease(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }
}

/// As in PagerDuty's Events API v2, a `trigger` opens or joins the incident with its `dedup_key`,
/// and a `resolve` closes it.
impl Transport for Link {
    fn send_request<'a>(
        &'a self,
        _http: &'a HttpConfigYaml,
        request: &'a Request,
        _timeout: Duration,
    ) -> BoxFuture<'a, Result<ServiceResponse, TransportFailure>> {
        Box::pin(async {
            let lost = TransportFailure {
                reason: "connection reset".into(),
                may_have_arrived: true,
            };
            if self.is_dead.load(Ordering::Relaxed) {
                return Err(lost);
            }
            let pager = request.url.expose().trim_start_matches("http://");
            let event = serde_json::from_str(&request.body).unwrap();
            let health = self.outside.lock().receive_event(pager, &event);
            match health {
                Health::Up => {}
                Health::Fails(status) => return Ok(json_response(status, "{}")),
                Health::LosesResponses => return Err(lost),
                Health::Slow => tokio::time::sleep(Duration::from_secs(4)).await,
            }
            Ok(json_response(202, "{}"))
        })
    }
}

impl Outside {
    fn receive_event(&mut self, pager: &str, event: &Value) -> Health {
        let health = self.health.get(pager).copied().unwrap_or_default();
        if let Health::Fails(_) = health {
            self.failed_events += 1;
            return health;
        }
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        let key = (pager.to_owned(), text(&event["dedup_key"]));
        let action = text(&event["event_action"]);
        match action.as_str() {
            "trigger" => (self.incidents).insert(key, text(&event["payload"]["summary"])),
            _ => self.incidents.remove(&key),
        };
        self.events.push(format!("{pager} {action}"));
        health
    }

    /// Opens an incident as an earlier process has done.
    pub(super) fn open_incident(&mut self, pager: &str, key: &str, summary: &str) {
        (self.incidents).insert((pager.into(), key.into()), summary.into());
    }
}

/// The pagers, each of which is also a receiver. `spare` is the fallback of `main`.
pub(super) const PAGERS: [&str; 3] = ["main", "other", "spare"];

pub(super) struct World {
    pub(super) outside: Arc<Mutex<Outside>>,
    pub(super) alerting: Alerting,
    link: Arc<Link>,
    clock: Arc<RuntimeClock>,
    dir: tempfile::TempDir,
    route: String,
}

impl World {
    /// Starts a node whose root route has the settings `route`.
    pub(super) async fn start(route: &str) -> Self {
        Self::start_with_state(route, Outside::default(), "{}", 0).await
    }

    /// Starts a node with the text of its file of built-in alerts, not before the time `now`.
    pub(super) async fn start_with_state(
        route: &str,
        outside: Outside,
        built_in: &str,
        now: i64,
    ) -> Self {
        let clock = Arc::new(RuntimeClock(tokio::time::Instant::now()));
        let wait = u64::try_from(now - clock.now_ms()).unwrap_or(0);
        tokio::time::advance(Duration::from_millis(wait)).await;
        Self::start_node(route, Arc::new(outside.into()), built_in, clock).await
    }

    async fn start_node(
        route: &str,
        outside: Arc<Mutex<Outside>>,
        built_in: &str,
        clock: Arc<RuntimeClock>,
    ) -> Self {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("state"), built_in).unwrap();
        let link = Arc::new(Link {
            outside: Arc::clone(&outside),
            is_dead: AtomicBool::new(false),
        });
        let dependencies = AlertingDependencies {
            transport: Arc::clone(&link) as _,
            store: Arc::clone(&link) as _,
            built_in_state_file: dir.path().join("state"),
            clock: Arc::clone(&clock) as _,
            external_url: "http://node".into(),
            region: Arc::new(None),
            #[cfg(feature = "seeded_bugs")]
            unlogged: false,
        };
        let mut world = Self {
            alerting: Alerting::new(&dependencies, &mut Registry::default()),
            route: String::new(),
            outside,
            link,
            clock,
            dir,
        };
        world.reload(route);
        world.alerting.wait_for_lease().await;
        world.alerting.wait_for_built_in_dispatcher().await;
        world
    }

    /// Replaces the node by one that has only what was stored. Unless `is_clean`, it is killed.
    pub(super) async fn restart(&mut self, is_clean: bool) {
        if is_clean {
            self.alerting.shutdown().await;
        }
        self.link.is_dead.store(true, Ordering::Relaxed);
        let built_in = std::fs::read_to_string(self.dir.path().join("state")).unwrap();
        self.alerting.shutdown().await;
        let (outside, clock) = (Arc::clone(&self.outside), Arc::clone(&self.clock));
        *self = Self::start_node(&self.route, outside, &built_in, clock).await;
    }

    /// Replaces the node by one of another region, which has the same alerts and silences, and knows
    /// of notifications only what this region has shared.
    pub(super) async fn lose_region(&mut self) {
        self.alerting.shutdown().await;
        let (state, _) = State::from_records(self.outside.lock().records.clone());
        let now = self.clock.now_ms();
        let shared = state.global_alerting_state_to_share(&BTreeSet::new(), |_| false, now);
        let shared = serde_json::from_value(serde_json::to_value(shared).unwrap()).unwrap();
        let is_common = |key: &[u8]| key.starts_with(b"alert/") || key.starts_with(b"silence/");
        self.outside.lock().records.retain(|key, _| is_common(key));
        self.restart(false).await;
        let alerting = &self.alerting;
        (alerting.merge_peer_state("lost".into(), shared).await).unwrap();
        (alerting
            .retain_alert_states_of_regions(BTreeSet::new())
            .await)
            .unwrap();
    }

    /// Applies a configuration. The summary of an incident is the kind of its alerts, and the labels
    /// of their group.
    pub(super) fn reload(&mut self, route: &str) {
        let summary = "kind={{ (index .Alerts 0).Labels.kind }}\
            {{ range .GroupLabels.SortedPairs }} {{ .Name }}={{ .Value }}{{ end }}";
        let receivers = PAGERS.map(|name| {
            let pager = format!("routing_key: k, url: 'http://{name}', description: '{summary}'");
            format!("{{name: {name}, pagerduty_configs: [{{{pager}}}]}}")
        });
        let timers = match route.contains("group_interval") {
            true => "",
            false => "group_wait: 1s, group_interval: 10s,",
        };
        let text = format!(
            "route: {{{timers} {route}}}\nreceivers: [{}]",
            receivers.join(", ")
        );
        let extras = Extras {
            fallback: [("main".into(), vec!["spare".into()])].into(),
            fallback_after: 3000,
            ..Extras::default()
        };
        let config = Config::parse(&text, Path::new("")).unwrap();
        self.alerting.apply_config(
            config.with_receiver_extensions(extras).unwrap(),
            NotificationTemplates::new([]).unwrap(),
        );
        route.clone_into(&mut self.route);
    }

    pub(super) fn set_health(&self, pager: &str, health: Health) {
        self.outside.lock().health.insert(pager.into(), health);
    }

    /// Sends the alert with `labels`, which is a built-in one if they include `kind=built_in`.
    pub(super) async fn send_alert(&self, labels: &str, is_firing: bool) {
        // Updates within one millisecond have no order.
        tokio::time::sleep(Duration::from_millis(2)).await;
        let pairs = labels.split(' ').map(|pair| pair.split_once('=').unwrap());
        let now = self.clock.now_ms();
        let alert = Alert {
            labels: Labels::from_pairs(pairs).unwrap(),
            starts_at: now,
            ends_at: now + i64::from(is_firing) * 1_000_000_000,
            ..test_alert()
        };
        match labels.contains("kind=built_in") {
            true => self.alerting.put_built_in_alert(alert).await,
            false => drop(self.alerting.put_alerts(vec![alert]).await.unwrap()),
        }
    }

    pub(super) async fn silence(&self, matcher: &str, seconds: i64) {
        let now = self.clock.now_ms();
        let silence = Silence {
            matchers: parse_matchers(matcher).unwrap(),
            starts_at: now,
            ends_at: now + seconds * 1000,
            ..crate::state::tests::maintenance_silence()
        };
        self.alerting.set_silence(silence).await.unwrap();
    }

    /// Fires an alert in `ns=x`, with `more_labels`, that is always silenced.
    pub(super) async fn add_muted_neighbour(&self, more_labels: &str) {
        self.silence("alertname=N", 1_000_000).await;
        let labels = format!("kind=rule alertname=N ns=x{more_labels}");
        self.send_alert(&labels, true).await;
    }

    /// Returns the open incidents as `PAGER SUMMARY`.
    pub(super) fn open_incidents(&self) -> BTreeSet<String> {
        let incidents = &self.outside.lock().incidents;
        let describe = |((pager, _), summary): (&(String, String), _)| format!("{pager} {summary}");
        incidents.iter().map(describe).collect()
    }

    /// Lets `seconds` pass, and checks which incidents are open then.
    pub(super) async fn expect_after(&self, seconds: u64, open: &[&str]) {
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        let found = Vec::from_iter(self.open_incidents());
        assert_eq!(found, open, "{:?}", self.outside.lock().events);
    }
}
