//! Detects configuration mismatches: each node publishes the settings that must match in the meta group, and compares those
//! of all nodes (`compare`).
//!
//! The key `settings/NODE` holds a node's settings as JSON and is removed with the node. If a difference could mix tenants'
//! data, the node rejects the affected requests. Any other difference is drift, shown in the status, the web UI and a
//! metric.

mod compare;
mod encoding;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use api::{Notifications, Readiness};
use config::LoadedConfig;
use config::flags::ServeFlags;
use futures::future::join_all;
use model::seam::{BoxFuture, Clock};
use model::{Failure, Labels, NodeId};
use parking_lot::Mutex;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use replication::Replication;
use replication::coordination::{Coordinator, Participant, Responder};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use self::compare::{Member, NodeSettings, Verdict, WORK, compare};
use super::roles::Roles;
use super::rules::Rules;

/// Nodes that take part offer this, so that the meta group notes which of them are up.
const NAME: &str = "settings";
const PREFIX: &str = "settings/";
/// Between two comparisons.
const INTERVAL: Duration = Duration::from_millis(500);
/// How long a node that starts waits for the quorum, and then for other nodes, to know its settings.
const START_TIMEOUT: Duration = Duration::from_secs(5);

/// This node's part in the comparison.
pub(super) struct ConfigComparison {
    replication: Weak<Replication>,
    duties: Coordinator,
    node: NodeId,
    up: watch::Receiver<Vec<Participant>>,
    roles: Roles,
    delta_mode: api::OtlpDeltaMode,
    external_url: String,
    own: Mutex<NodeSettings>,
    /// The last verdict, the members that it is about, and whether these are all.
    last: Mutex<(Verdict, Vec<Member>, bool)>,
    may_alert: watch::Sender<bool>,
    suspended: watch::Sender<bool>,
    rules_unassigned: watch::Sender<bool>,
    readiness: Arc<Readiness>,
    notifications: Arc<Notifications>,
    clock: Arc<dyn Clock>,
    unassigned: Family<[(&'static str, &'static str); 1], Gauge>,
}

fn key(node: NodeId) -> Vec<u8> {
    format!("{PREFIX}{:016x}", node.0).into_bytes()
}

/// A short hash of a configuration, which may hold secrets.
pub(super) fn digest(text: &str) -> String {
    format!("hash {:08x}", Labels::empty().with("text", text).hash128() as u32)
}

/// A digest of the Alertmanager configuration of `loaded` with the files that match `templates`; `None` without one. The files
/// were read a moment ago; one that cannot be read any more counts as empty until the next reload.
pub(super) fn alertmanager_digest(loaded: &LoadedConfig, templates: &[String]) -> Option<String> {
    let file = loaded.isobar.alertmanager_file.clone();
    if file.is_none() && loaded.alerting_parts.is_empty() {
        return None;
    }
    let templates = templates.iter().flat_map(|pattern| loaded.sources.glob(pattern).unwrap_or_default());
    let texts: Vec<String> = file
        .into_iter()
        .chain(templates)
        .map(|path| loaded.sources.text(&path, config::read).unwrap_or_default())
        .collect();
    Some(digest(&encoding::encode_alertmanager(&texts, &loaded.alerting_parts, &loaded.isobar.alerting)))
}

impl ConfigComparison {
    /// Publishes nothing yet. Rejections go to `readiness` and banners to `notifications`.
    pub(super) fn new(
        replication: &Arc<Replication>,
        flags: &ServeFlags,
        roles: Roles,
        settings: &api::Settings,
        (readiness, notifications): (Arc<Readiness>, Arc<Notifications>),
        registry: &mut Registry,
    ) -> Arc<Self> {
        let (duties, clock) = (replication.duties(), replication.agreed_clock());
        let unassigned = Family::default();
        let help = "Whether there is configured work for this role that no running node does";
        registry.register("isobar_cluster_role_unassigned", help, unassigned.clone());
        let own = NodeSettings {
            tenancy: settings.tenancy,
            default_tenant: settings.default_tenant.to_string(),
            default_tenant_since: clock.now_ms(),
            roles: of_work([roles.scrape, roles.rule, roles.alert]),
            ..NodeSettings::default()
        };
        Arc::new(Self {
            replication: Arc::downgrade(replication),
            node: replication.node(),
            up: duties.participants(NAME),
            duties,
            roles,
            delta_mode: settings.delta_mode,
            external_url: flags.external_url.trim_end_matches('/').to_owned(),
            own: Mutex::new(own),
            last: Mutex::default(),
            may_alert: watch::Sender::new(false),
            suspended: watch::Sender::new(false),
            rules_unassigned: watch::Sender::new(false),
            readiness,
            notifications,
            clock,
            unassigned,
        })
    }

    /// Whether this node may hold the alerting lease.
    pub(super) fn may_alert(&self) -> watch::Receiver<bool> {
        self.may_alert.subscribe()
    }

    /// Whether this node must neither scrape nor evaluate rule files: it would write to another default tenant than the cluster's.
    pub(super) fn suspended(&self) -> watch::Receiver<bool> {
        self.suspended.subscribe()
    }

    /// Whether the cluster has rule groups and no running node that evaluates them.
    pub(super) fn rules_unassigned(&self) -> watch::Receiver<bool> {
        self.rules_unassigned.subscribe()
    }

    /// Publishes this node's tenancy. When it returns, this node and the others that respond have acted on each other's.
    pub(super) async fn begin(self: &Arc<Self>) {
        let before = self.published(self.node);
        if let Some(before) = before.clone() {
            // Until the configuration is loaded the rest is as it was: a restart changes nothing.
            let mut own = self.own.lock();
            (own.work, own.values) = (before.work, before.values);
            if own.default_tenant == before.default_tenant {
                own.default_tenant_since = before.default_tenant_since;
            }
        }
        self.duties.answer(NAME, Arc::new(Refresher(Arc::downgrade(self))));
        // The lease means nothing.
        drop(self.duties.offer(NAME));
        // What was committed before its own record is here once that is.
        let published = async {
            while !self.publish().await.unwrap_or(false) {
                sleep(INTERVAL / 25).await;
            }
        };
        if timeout(START_TIMEOUT, published).await.is_err() {
            tracing::warn!("this node's settings are not published yet: the meta group accepts no writes");
        }
        self.refresh();
        let own = self.own.lock().clone();
        let differs = |other: &NodeSettings| {
            (other.tenancy, &other.default_tenant) != (own.tenancy, &own.default_tenant)
        };
        let others: Vec<Member> =
            self.last.lock().1.iter().filter(|m| differs(&m.settings)).cloned().collect();
        let request = serde_json::to_vec(&(self.node.0, &own)).unwrap_or_default();
        let asked = others.iter().map(|other| async {
            let response = timeout(START_TIMEOUT, self.duties.ask_node(other.node, NAME, request.clone())).await;
            if !matches!(response, Ok(Ok(_))) {
                tracing::warn!(node = %other.name, "a node with different tenancy settings did not acknowledge this node's settings");
            }
        });
        join_all(asked).await;
    }

    /// Takes this node's settings from the configuration in force.
    pub(super) fn update(&self, loaded: &LoadedConfig, rules: &Rules) {
        let Roles { store, scrape, rule, alert, .. } = self.roles;
        let window = loaded.storage.out_of_order_window_ms.map(model::time::format_duration);
        let (summary, none) = (rules.summary(), || "none".to_owned());
        let labels = loaded.global.external_labels.iter().map(|(name, value)| format!("{name}={value:?}"));
        let labels = Vec::from_iter(labels.collect::<BTreeSet<_>>());
        let url = Some(&self.external_url).filter(|url| !url.is_empty());
        let ha = &loaded.isobar.ha;
        let ha_labels: Vec<&str> = ha.cluster_labels().chain(ha.replica_labels()).collect();
        let retention =
            Some(encoding::comparable_retention(loaded, &rules.tenant)).filter(|rules| !rules.0.is_empty());
        let limits = Some(&loaded.isobar.limits).filter(|limits| ***limits != model::LimitTable::default());
        // Earlier versions expand SLOs to other rules and set no retention for them. They do not publish the keys for SLOs, and so
        // do not drift from this one.
        let has_slos = loaded.has_slos();
        let groups = summary.rule_files.unwrap_or_else(none);
        let aggregations = &loaded.isobar.aggregations;
        let expires_inputs = aggregations.iter().any(|entry| entry.keep_input_for > 0);
        let values = [
            ("external-labels", scrape || rule || alert, format!("{{{}}}", labels.join(", "))),
            // Its user information is a secret.
            (
                "external-url",
                rule || alert,
                url.map_or_else(none, |url| if url.contains('@') { digest(url) } else { url.clone() }),
            ),
            ("out-of-order-time-window", store, window.unwrap_or_else(none)),
            (
                "retention-rules",
                store,
                retention.map_or_else(none, |rules| format!("{:016x}", rules.fingerprint())),
            ),
            ("ha", true, if ha.enabled { ha_labels.join(", ") } else { "off".to_owned() }),
            ("tenant-limits", true, limits.map_or_else(none, |limits| digest(&limits.comparable_text()))),
            ("otlp-deltas", true, encoding::encode_delta_mode(self.delta_mode).to_owned()),
            ("rule-files", rule && !has_slos, groups.clone()),
            ("rule-and-slo-files", rule, if has_slos { groups } else { none() }),
            ("slo-retention", store, if has_slos { "on" } else { "off" }.to_owned()),
            (
                "stream-aggregation",
                rule && !aggregations.is_empty() || store && expires_inputs,
                digest(&encoding::encode_aggregations(aggregations, &rules.tenant)),
            ),
            ("external-alertmanagers", rule, loaded.alerting.sets.len().to_string()),
            ("alertmanager-config", alert, summary.alertmanager.clone().unwrap_or_else(none)),
        ];
        let has_jobs = loaded.scrape.jobs.iter().any(|job| !job.own);
        let mut own = self.own.lock();
        own.work = of_work([has_jobs, summary.has_groups, summary.alertmanager.is_some()]);
        own.values = values
            .into_iter()
            .filter(|(_, used, _)| *used)
            .map(|(key, _, value)| (key.to_owned(), value))
            .collect();
        drop(own);
        self.refresh();
    }

    /// Keeps this node's record and its verdict up to date; `update` brings its settings up to date. Never ends.
    pub(super) async fn follow(&self, update: impl Fn()) -> std::convert::Infallible {
        let publishing = async {
            let mut failed = false;
            loop {
                let outcome = self.publish().await;
                if let Err(error) = outcome.as_ref().map(drop)
                    && !failed
                {
                    tracing::warn!(%error, "this node's settings are not published yet; retrying");
                }
                failed = outcome.is_err();
                sleep(INTERVAL).await;
            }
        };
        // Apart: publishing waits while there is no quorum.
        let comparing = async {
            loop {
                update();
                sleep(INTERVAL).await;
            }
        };
        tokio::select! {
            never = publishing => never,
            never = comparing => never,
        }
    }

    fn published(&self, node: NodeId) -> Option<NodeSettings> {
        serde_json::from_slice(&self.duties.get(&key(node)).ok()??).ok()
    }

    /// Whether this node's replica of the meta group has its settings; proposes them if not.
    async fn publish(&self) -> Result<bool, Failure> {
        let own =
            serde_json::to_vec(&*self.own.lock()).map_err(|error| Failure::internal(error.to_string()))?;
        let (key, before) = (key(self.node), self.duties.get(&key(self.node))?);
        if before.as_ref() == Some(&own) {
            return Ok(true);
        }
        self.duties.change(vec![(key.clone(), before)], vec![(key, Some(own))]).await.map(|_| false)
    }

    /// The members that have published settings: those of older versions have not. `None` while the node stops.
    fn members(&self, replication: &Replication) -> Option<Vec<Member>> {
        let records: BTreeMap<Vec<u8>, Vec<u8>> =
            self.duties.read(PREFIX.as_bytes()).ok()?.into_iter().collect();
        let up = self.up.borrow().clone();
        let member = |(node, name): (NodeId, String)| {
            let is_me = node == self.node;
            let settings = match is_me {
                true => self.own.lock().clone(),
                false => serde_json::from_slice(records.get(&key(node))?).ok()?,
            };
            let is_up = is_me || up.iter().any(|participant| participant.node == node);
            Some(Member { node, name, stores: replication.stores(node), is_up, settings })
        };
        Some(replication.members().into_iter().filter_map(member).collect())
    }

    /// Compares, and acts on what has changed.
    fn refresh(&self) {
        let Some(replication) = self.replication.upgrade() else { return };
        let mut last = self.last.lock();
        let Some(members) = self.members(&replication) else { return };
        let is_complete = members.len() == replication.members().len();
        if (&members, is_complete) == (&last.1, last.2) {
            return;
        }
        let Some(me) = members.iter().find(|member| member.node == self.node) else { return };
        let verdict = compare(me, &members, is_complete);
        let now = self.clock.now_ms();
        for gone in last.0.banners.difference(&verdict.banners) {
            tracing::info!("resolved: {gone}");
            self.notifications.set(gone, false, now);
        }
        for new in verdict.banners.difference(&last.0.banners) {
            tracing::warn!("{new}");
            self.notifications.set(new, true, now);
        }
        if verdict.conflict != last.0.conflict {
            if let Some(reason) = &verdict.conflict.named {
                tracing::error!("this node rejects requests that name a tenant: {reason}");
            }
            if let Some(reason) = &verdict.conflict.default {
                tracing::error!(
                    "this node rejects requests without a tenant, and runs no scrape jobs or rule files: {reason}"
                );
            }
        }
        for (role, _) in WORK {
            self.unassigned.get_or_create(&[("role", role)]).set(verdict.unassigned.contains(&role).into());
        }
        self.readiness.set_tenancy_conflict(verdict.conflict.clone());
        replication.set_findings(verdict.findings.clone());
        for (sender, now) in [
            (&self.may_alert, verdict.may_alert),
            (&self.suspended, verdict.conflict.default.is_some()),
            (&self.rules_unassigned, verdict.unassigned.contains(&"rule")),
        ] {
            sender.send_if_modified(|known| std::mem::replace(known, now) != now);
        }
        *last = (verdict, members, is_complete);
    }
}

/// Those of [`WORK`] that are `true` here.
fn of_work(flags: [bool; 3]) -> BTreeSet<String> {
    WORK.iter().zip(flags).filter(|(_, is_set)| *is_set).map(|((role, _), _)| (*role).to_owned()).collect()
}

/// Responds to a node that starts, once this one has acted on its settings.
struct Refresher(Weak<ConfigComparison>);

impl Responder for Refresher {
    fn answer(&self, request: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        Box::pin(async move {
            let (node, settings): (u64, NodeSettings) =
                serde_json::from_slice(&request).map_err(|error| Failure::invalid(error.to_string()))?;
            let agreement =
                self.0.upgrade().ok_or_else(|| Failure::unavailable("the node is stopping", INTERVAL))?;
            let replicated = async {
                while agreement.published(NodeId(node)).as_ref() != Some(&settings) {
                    sleep(INTERVAL / 25).await;
                }
            };
            let late = |_| Failure::unavailable("this node's replica of the meta group is behind", INTERVAL);
            timeout(START_TIMEOUT, replicated).await.map_err(late)?;
            agreement.refresh();
            Ok(Vec::new())
        })
    }
}
