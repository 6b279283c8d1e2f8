//! Detects configuration mismatches: each node publishes the settings that must match in the meta
//! group, and compares those of all nodes (`compare`).
//!
//! The key `settings/NODE` holds a node's settings as JSON and is removed with the node. If a
//! difference could mix tenants' data, the node rejects the affected requests. Any other difference
//! is drift, shown in the status, the web UI and a metric.
//!
//! [`ConfigComparison`] publishes the settings and applies the verdict. `compare` derives the
//! verdict from the settings of all members, and `encoding` defines the bytes that are compared.
//! `operator_objects` decides whether this node's Prometheus Operator objects are current, and
//! `regions` compares what regions with global rules or shared definitions must agree on.

mod compare;
mod encoding;
mod operator_objects;
mod regions;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use api::{Notifications, Readiness};
use config::{LoadedConfig, ObjectsVersion};
use futures::future::join_all;
use model::seam::{BoxFuture, Clock};
use model::{Failure, Labels, NodeId, TenantId};
use parking_lot::Mutex;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use replication::Replication;
use replication::coordination::{Coordinator, Participant, Responder};
use ruler::Group;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use self::compare::{
    ComparisonResult, Member, NodeSettings, WORK_ROLES, compare_node_settings_for_drift,
};
use self::operator_objects::ObjectsJudge;
pub use self::operator_objects::ObjectsUse;

/// The name of a lease whose holder does not matter: every node that compares its configuration
/// with the others applies for it, so that the list of applicants shows which nodes are up.
const LEASE_NAME: &str = "settings";
const PREFIX: &str = "settings/";
/// The interval at which this node compares its settings with those of the other nodes.
const COMPARE_INTERVAL: Duration = Duration::from_millis(500);
/// How long a starting node waits for the quorum to commit its settings, and then for other nodes
/// to acknowledge them.
const START_TIMEOUT: Duration = Duration::from_secs(5);

/// What the published settings of the members say about their roles.
#[derive(Clone, Debug, Default)]
pub struct RoleStatus {
    /// The roles with configured work that no running node does. `None` until all members have
    /// published their settings, which the earliest versions never do.
    pub unassigned: Option<Vec<&'static str>>,
    /// The members with an Alertmanager configuration, in the order in which they are chosen to
    /// send built-in alerts.
    pub notifiers: Vec<NodeId>,
    /// Whether it is known that no member has scrape jobs.
    pub has_no_scrape_jobs: bool,
    /// Whether a role has nodes, but none of them has the Prometheus Operator objects.
    pub lacks_operator_objects: bool,
}

/// The roles of a node. They determine which of its settings are compared.
#[derive(Clone, Copy, Debug)]
pub struct Roles {
    /// Whether the node stores replicas of shards.
    pub store: bool,
    /// Whether the node scrapes targets.
    pub scrape: bool,
    /// Whether the node evaluates rules.
    pub rule: bool,
    /// Whether the node groups alerts and sends notifications.
    pub alert: bool,
}

/// A summary of the active rule and alerting configuration, which nodes compare.
#[derive(Clone, Debug, Default)]
pub struct ConfigSummary {
    /// Whether there are any rule groups, either in rule files or stored through the HTTP API.
    pub has_groups: bool,
    /// A digest of the rule groups from rule files, if there are any.
    pub rule_files: Option<String>,
    /// A digest of the Alertmanager configuration, if there is one.
    pub alertmanager: Option<String>,
    /// A digest of the global rules, if there are any.
    pub global_rules: Option<String>,
}

/// Publishes this node's settings and compares them with those of the other nodes.
pub struct ConfigComparison {
    replication: Weak<Replication>,
    coordinator: Coordinator,
    node: NodeId,
    participants: watch::Receiver<Vec<Participant>>,
    roles: Roles,
    delta_mode: api::OtlpDeltaMode,
    external_url: String,
    local_settings: Mutex<NodeSettings>,
    /// The last comparison of the cluster members' configurations: its result, the members that
    /// were compared, and whether every member had published its settings.
    last_comparison: Mutex<(ComparisonResult, Vec<Member>, bool)>,
    operator_objects: ObjectsJudge,
    may_alert: watch::Sender<bool>,
    suspended: watch::Sender<bool>,
    role_status: watch::Sender<RoleStatus>,
    readiness: Arc<Readiness>,
    notifications: Arc<Notifications>,
    clock: Arc<dyn Clock>,
    unassigned: Family<[(&'static str, &'static str); 1], Gauge>,
}

fn meta_store_key_for_node_settings(node: NodeId) -> Vec<u8> {
    format!("{PREFIX}{:016x}", node.0).into_bytes()
}

/// Returns a short hash of a configuration. The text itself may contain secrets.
fn short_hash_of_config_text(text: &str) -> String {
    format!(
        "hash {:08x}",
        Labels::empty().with_label("text", text).hash128() as u32
    )
}

/// Returns a digest of the rule groups from files, regardless of their order, or `None` if there
/// are no groups.
pub fn rule_files_digest(groups: &[Group]) -> Option<String> {
    let digests: BTreeSet<u128> = groups.iter().map(Group::content_digest).collect();
    (!groups.is_empty()).then(|| {
        format!(
            "{} groups, {}",
            groups.len(),
            short_hash_of_config_text(&format!("{digests:?}"))
        )
    })
}

/// Returns a digest of the global rules among `groups`, or `None` if there are none. It ignores the
/// names of their files, which may differ between regions.
pub fn global_rules_digest(groups: &[Group]) -> Option<String> {
    let global = groups
        .iter()
        .filter(|it| it.scope != ruler::RuleScope::Local);
    let digest = |it: &Group| it.clone().with_rule_file_id(String::new()).content_digest();
    let digests = BTreeSet::from_iter(global.map(digest));
    (!digests.is_empty()).then(|| short_hash_of_config_text(&format!("{digests:?}")))
}

/// Returns a digest of the Alertmanager configuration in `loaded` and of the files that match
/// `templates`, or `None` if there is no such configuration. The files were read a moment ago; one
/// that has become unreadable counts as empty until the next reload.
pub fn alertmanager_digest(loaded: &LoadedConfig, templates: &[String]) -> Option<String> {
    let file = loaded.isobar.alertmanager_file.clone();
    if file.is_none() && loaded.alerting_parts.is_empty() {
        return None;
    }

    let templates = templates.iter().flat_map(|pattern| {
        loaded
            .sources
            .expand_glob_cached(pattern)
            .unwrap_or_default()
    });
    let texts: Vec<String> = file
        .into_iter()
        .chain(templates)
        .map(|path| {
            loaded
                .sources
                .read_file_cached(&path, config::read_text_file)
                .unwrap_or_default()
        })
        .collect();
    Some(short_hash_of_config_text(
        &encoding::encode_alertmanager_config(
            &texts,
            &loaded.alerting_parts,
            &loaded.isobar.alerting,
        ),
    ))
}

impl ConfigComparison {
    /// Creates the component that compares this node's configuration with those of the other nodes,
    /// without publishing anything yet. Conflicting multi-tenancy settings are reported to
    /// `readiness`, and web UI banners to `notifications`.
    pub fn new(
        replication: &Arc<Replication>,
        external_url: &str,
        roles: Roles,
        settings: &api::Settings,
        (readiness, notifications): (Arc<Readiness>, Arc<Notifications>),
        registry: &mut Registry,
    ) -> Arc<Self> {
        let coordinator = replication.coordinator();
        let clock = replication.cluster_wall_clock();
        let unassigned = Family::default();
        let help = "Whether there is configured work for this role that no running node does";
        registry.register("isobar_cluster_role_unassigned", help, unassigned.clone());

        let local_settings = NodeSettings {
            tenancy: settings.tenancy_enabled,
            default_tenant: settings.default_tenant.to_string(),
            default_tenant_since: clock.now_ms(),
            is_open_on_purpose: settings.is_open_on_purpose(),
            roles: selected_role_names([roles.scrape, roles.rule, roles.alert]),
            ..NodeSettings::default()
        };

        Arc::new(Self {
            replication: Arc::downgrade(replication),
            node: replication.node_id(),
            participants: coordinator.watch_lease_participants(LEASE_NAME),
            operator_objects: ObjectsJudge::new(replication.coordinator()),
            coordinator,
            roles,
            delta_mode: settings.delta_mode,
            external_url: external_url.trim_end_matches('/').to_owned(),
            local_settings: Mutex::new(local_settings),
            last_comparison: Mutex::default(),
            may_alert: watch::Sender::new(false),
            suspended: watch::Sender::new(false),
            role_status: watch::Sender::default(),
            readiness,
            notifications,
            clock,
            unassigned,
        })
    }

    /// Subscribes to whether this node may hold the alerting lease.
    pub fn watch_alerting_lease_eligibility(&self) -> watch::Receiver<bool> {
        self.may_alert.subscribe()
    }

    /// Subscribes to whether this node must suspend scrapes and rule files, because its default
    /// tenant differs from the cluster's.
    pub fn watch_scrape_and_rule_suspension(&self) -> watch::Receiver<bool> {
        self.suspended.subscribe()
    }

    /// Subscribes to which work is not done, and which nodes can notify of that.
    pub fn watch_role_status(&self) -> watch::Receiver<RoleStatus> {
        self.role_status.subscribe()
    }

    /// Decides what this node does with that `version` of the Prometheus Operator objects.
    pub fn decide_use_of_objects(&self, version: Option<ObjectsVersion>) -> ObjectsUse {
        (self.operator_objects).decide_use(version, &self.last_comparison.lock().0)
    }

    /// Subscribes to that decision for the objects of the active configuration.
    pub fn watch_use_of_objects(&self) -> watch::Receiver<ObjectsUse> {
        self.operator_objects.watch_use()
    }

    /// Publishes this node's multi-tenancy settings to the cluster. On return, this node and the
    /// nodes that responded have checked each other's settings for conflicts.
    pub async fn publish_tenancy_settings_at_startup(self: &Arc<Self>) {
        let previous = self.settings_published_by_node(self.node);
        if let Some(previous) = previous.clone() {
            // Until its configuration is loaded, this node keeps the settings that it published
            // before the restart, so that the other nodes see no change.
            let mut local = self.local_settings.lock();
            (local.work, local.values) = (previous.work, previous.values);
            local.requires_credentials = previous.requires_credentials;
            local.remembered_work = previous.remembered_work;
            local.shared_with_regions = previous.shared_with_regions;
            if local.default_tenant == previous.default_tenant {
                local.default_tenant_since = previous.default_tenant_since;
            }
        }

        self.coordinator.register_peer_request_handler(
            LEASE_NAME,
            Arc::new(SettingsResponder(Arc::downgrade(self))),
        );
        self.coordinator.announce_presence(LEASE_NAME);

        // Once this node's settings are in the local replica of the meta group, so are all settings
        // that other nodes committed before them.
        let published = async {
            while !self.publish_settings_if_changed().await.unwrap_or(false) {
                sleep(COMPARE_INTERVAL / 25).await;
            }
        };
        if timeout(START_TIMEOUT, published).await.is_err() {
            tracing::warn!(
                "this node's settings are not published yet: the meta group accepts no writes"
            );
        }
        self.refresh_settings_comparison();

        let local = self.local_settings.lock().clone();
        let differs = |other: &NodeSettings| {
            (other.tenancy, &other.default_tenant) != (local.tenancy, &local.default_tenant)
        };
        let others: Vec<Member> = self
            .last_comparison
            .lock()
            .1
            .iter()
            .filter(|m| differs(&m.settings))
            .cloned()
            .collect();

        let request = serde_json::to_vec(&(self.node.0, &local)).unwrap_or_default();
        let acknowledgements = others.iter().map(|other| async {
            let response = timeout(START_TIMEOUT, self.coordinator.send_request_to_node(other.node, LEASE_NAME, request.clone())).await;
            if !matches!(response, Ok(Ok(_))) {
                tracing::warn!(node = %other.name, "a node with different tenancy settings did not acknowledge this node's settings");
            }
        });
        join_all(acknowledgements).await;
    }

    /// Sets whether this node's HTTP clients need credentials.
    pub fn set_requires_credentials(&self, are_required: bool) {
        self.local_settings.lock().requires_credentials = Some(are_required);
    }

    /// Updates this node's settings from the active configuration. `reports` has the name of each
    /// region and the settings that it last reported.
    pub fn update_local_settings(
        &self,
        loaded: &LoadedConfig,
        summary: ConfigSummary,
        default_tenant: &TenantId,
        reports: Vec<(String, String)>,
    ) {
        let Roles {
            store,
            scrape,
            rule,
            alert,
        } = self.roles;
        let window = loaded
            .storage
            .out_of_order_window_ms
            .map(model::time::format_duration);
        let none = || "none".to_owned();
        let labels = loaded
            .global
            .external_labels
            .iter()
            .map(|(name, value)| format!("{name}={value:?}"));
        let labels = Vec::from_iter(labels.collect::<BTreeSet<_>>());
        let url = Some(&self.external_url).filter(|url| !url.is_empty());

        let ha = &loaded.isobar.ha;
        let ha_labels: Vec<&str> = ha.cluster_labels().chain(ha.replica_labels()).collect();
        let retention = Some(encoding::retention_rules_for_config_drift_check(
            loaded,
            default_tenant,
        ))
        .filter(|rules| !rules.0.is_empty());
        let limits =
            Some(&loaded.isobar.limits).filter(|limits| ***limits != model::LimitTable::default());

        // The rules and the retention of SLOs are compared under keys of their own.
        let has_slos = loaded.has_slos();
        let groups = summary.rule_files.unwrap_or_else(none);
        let aggregations = &loaded.isobar.aggregations;
        let expires_inputs = aggregations.iter().any(|entry| entry.keep_input_for > 0);
        let values = [
            (
                "external-labels",
                scrape || rule || alert,
                format!("{{{}}}", labels.join(", ")),
            ),
            // A URL with user information contains a secret, so only its hash is published.
            (
                "external-url",
                rule || alert,
                url.map_or_else(none, |url| {
                    if url.contains('@') {
                        short_hash_of_config_text(url)
                    } else {
                        url.clone()
                    }
                }),
            ),
            (
                "out-of-order-time-window",
                store,
                window.unwrap_or_else(none),
            ),
            (
                "retention-rules",
                store,
                retention.map_or_else(none, |rules| format!("{:016x}", rules.fingerprint())),
            ),
            (
                "ha",
                true,
                if ha.enabled {
                    ha_labels.join(", ")
                } else {
                    "off".to_owned()
                },
            ),
            (
                "tenant-limits",
                true,
                limits.map_or_else(none, |limits| {
                    short_hash_of_config_text(&limits.format_for_config_drift_detection())
                }),
            ),
            (
                "otlp-deltas",
                true,
                encoding::encode_delta_mode(self.delta_mode).to_owned(),
            ),
            ("rule-files", rule && !has_slos, groups.clone()),
            (
                "rule-and-slo-files",
                rule,
                if has_slos { groups } else { none() },
            ),
            (
                "slo-retention",
                store,
                if has_slos { "on" } else { "off" }.to_owned(),
            ),
            (
                "stream-aggregation",
                rule && !aggregations.is_empty() || store && expires_inputs,
                short_hash_of_config_text(&encoding::encode_stream_aggregations_for_drift_check(
                    aggregations,
                    default_tenant,
                )),
            ),
            (
                "external-alertmanagers",
                rule,
                loaded.alerting.sets.len().to_string(),
            ),
            (
                "alertmanager-config",
                alert,
                summary.alertmanager.clone().unwrap_or_else(none),
            ),
        ];

        let has_jobs = loaded.scrape.jobs.iter().any(|job| !job.own);
        let file = (loaded.isobar.alertmanager_file.as_ref()).filter(|_| alert);
        let text = file.and_then(|it| {
            loaded
                .sources
                .read_file_cached(it, config::read_text_file)
                .ok()
        });
        let homes = Some(loaded.isobar.definitions.homes.join(",")).filter(|it| !it.is_empty());
        let shared = [
            (
                regions::DEFINITION_HOMES,
                homes.map(|it| short_hash_of_config_text(&it)),
            ),
            (regions::GLOBAL_RULES, summary.global_rules.filter(|_| rule)),
            (
                regions::ALERTMANAGER_FILE,
                text.map(|it| short_hash_of_config_text(&it)),
            ),
        ];
        let last_comparison = self.last_comparison.lock();
        let mut local = self.local_settings.lock();
        local.region_reports = reports;
        local.shared_with_regions = (shared.into_iter())
            .filter_map(|(key, value)| Some((key.to_owned(), value?)))
            .collect();
        local.work =
            selected_role_names([has_jobs, summary.has_groups, summary.alertmanager.is_some()]);
        local.operator_objects = (self.operator_objects).observe(
            loaded,
            &last_comparison.0,
            self.clock.monotonic_time(),
        );
        local.values = values
            .into_iter()
            .filter(|(_, used, _)| *used)
            .map(|(key, _, value)| (key.to_owned(), value))
            .collect();
        if store {
            local.remember_work_of_stateless_nodes(&last_comparison.1);
        }
        drop((local, last_comparison));

        self.refresh_settings_comparison();
    }

    /// Keeps this node's published settings and the result of comparing them up to date, calling
    /// `update` to refresh the settings. Never returns.
    pub async fn publish_and_compare_settings_periodically(&self, update: impl Fn()) -> ! {
        let publishing = async {
            let mut was_failing = false;
            loop {
                let published = self.publish_settings_if_changed().await;
                let outcome = published.and(self.operator_objects.record_last_read().await);
                if let Err(error) = &outcome
                    && !was_failing
                {
                    tracing::warn!(%error, "this node's settings are not published yet; retrying");
                }
                was_failing = outcome.is_err();
                sleep(COMPARE_INTERVAL).await;
            }
        };

        // The nodes' settings are compared in a different loop from the one that publishes this
        // node's, because publishing blocks while there is no quorum.
        let comparing = async {
            loop {
                update();
                sleep(COMPARE_INTERVAL).await;
            }
        };

        tokio::select! {
            never = publishing => never,
            never = comparing => never,
        }
    }

    fn settings_published_by_node(&self, node: NodeId) -> Option<NodeSettings> {
        serde_json::from_slice(
            &self
                .coordinator
                .get(&meta_store_key_for_node_settings(node))
                .ok()??,
        )
        .ok()
    }

    /// Returns `true` if the local replica of the meta group has this node's current settings.
    /// Otherwise proposes them and returns `false`.
    async fn publish_settings_if_changed(&self) -> Result<bool, Failure> {
        let encoded = serde_json::to_vec(&*self.local_settings.lock())
            .map_err(|error| Failure::internal(error.to_string()))?;
        let key = meta_store_key_for_node_settings(self.node);
        let before = self
            .coordinator
            .get(&meta_store_key_for_node_settings(self.node))?;
        if before.as_ref() == Some(&encoded) {
            return Ok(true);
        }
        self.coordinator
            .compare_and_set(vec![(key.clone(), before)], vec![(key, Some(encoded))])
            .await
            .map(|_| false)
    }

    /// Returns the members that have published their settings. Returns `None` while this node is
    /// stopping.
    fn members_with_published_settings(&self, replication: &Replication) -> Option<Vec<Member>> {
        let records: BTreeMap<Vec<u8>, Vec<u8>> = self
            .coordinator
            .list_entries_with_key_prefix(PREFIX.as_bytes())
            .ok()?
            .into_iter()
            .collect();
        let up = self.participants.borrow().clone();

        let member = |(node, name): (NodeId, String)| {
            let is_me = node == self.node;
            let settings = match is_me {
                true => self.local_settings.lock().clone(),
                false => {
                    serde_json::from_slice(records.get(&meta_store_key_for_node_settings(node))?)
                        .ok()?
                }
            };
            let is_up = is_me || up.iter().any(|participant| participant.node == node);
            Some(Member {
                node,
                name,
                is_storage_node: replication.is_storage_node(node),
                is_up,
                settings,
            })
        };
        Some(
            replication
                .member_names()
                .into_iter()
                .filter_map(member)
                .collect(),
        )
    }

    /// Compares the published settings of all cluster members. If the result has changed, updates
    /// the web UI banners, the metrics, which requests this node rejects, and the watch channels.
    fn refresh_settings_comparison(&self) {
        let Some(replication) = self.replication.upgrade() else {
            return;
        };
        let mut last = self.last_comparison.lock();
        let Some(members) = self.members_with_published_settings(&replication) else {
            return;
        };
        let is_complete = members.len() == replication.member_names().len();
        if (&members, is_complete) == (&last.1, last.2) {
            return;
        }

        let Some(me) = members.iter().find(|member| member.node == self.node) else {
            return;
        };
        let verdict = compare_node_settings_for_drift(me, &members, is_complete);
        let now = self.clock.now_ms();
        for resolved in last.0.banners.difference(&verdict.banners) {
            tracing::info!("resolved: {resolved}");
            self.notifications.set_banner_active(resolved, false, now);
        }
        for new in verdict.banners.difference(&last.0.banners) {
            tracing::warn!("{new}");
            self.notifications.set_banner_active(new, true, now);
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

        for (role, _) in WORK_ROLES {
            self.unassigned
                .get_or_create(&[("role", role)])
                .set(verdict.unassigned.contains(&role).into());
        }
        self.readiness
            .set_tenancy_conflict(verdict.conflict.clone());
        self.readiness
            .set_shared_settings(verdict.report_to_regions.clone());
        self.readiness
            .set_cluster_requires_credentials(verdict.requires_credentials);
        replication.set_config_mismatches(verdict.findings.clone());

        for (sender, value) in [
            (&self.may_alert, verdict.may_alert),
            (&self.suspended, verdict.conflict.default.is_some()),
        ] {
            sender.send_if_modified(|current| std::mem::replace(current, value) != value);
        }
        let mut notifiers = Vec::from_iter(
            members
                .iter()
                .filter(|it| it.settings.work.contains("alert")),
        );
        notifiers.sort_by_key(|it| {
            (
                !it.settings.roles.contains("alert"),
                !it.is_storage_node,
                &it.name,
            )
        });
        self.role_status.send_modify(|status| {
            status.lacks_operator_objects = verdict.lacks_operator_objects;
            status.notifiers = notifiers.iter().map(|member| member.node).collect();
            let scrapes = |it: &NodeSettings| {
                it.work.contains("scrape") || it.remembered_work.contains("scrape")
            };
            status.has_no_scrape_jobs = (is_complete || status.has_no_scrape_jobs)
                && !members.iter().any(|it| scrapes(&it.settings));
            if is_complete {
                status.unassigned = Some(verdict.unassigned.clone());
            } else if let Some(unassigned) = &mut status.unassigned {
                // A node that is starting, or failing to, has not taken over any work yet.
                *unassigned = compare_node_settings_for_drift(me, &members, true).unassigned;
            }
        });
        *last = (verdict, members, is_complete);
    }
}

/// Returns the names of the roles in [`WORK_ROLES`] whose entry in `flags` is `true`.
fn selected_role_names(flags: [bool; 3]) -> BTreeSet<String> {
    WORK_ROLES
        .iter()
        .zip(flags)
        .filter(|(_, is_set)| *is_set)
        .map(|((role, _), _)| (*role).to_owned())
        .collect()
}

/// Acknowledges the settings of a starting node, once this node has applied them.
struct SettingsResponder(Weak<ConfigComparison>);

impl Responder for SettingsResponder {
    fn respond(&self, request: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        Box::pin(async move {
            let (node, settings): (u64, NodeSettings) = serde_json::from_slice(&request)
                .map_err(|error| Failure::invalid(error.to_string()))?;
            let comparison = self
                .0
                .upgrade()
                .ok_or_else(|| Failure::unavailable("the node is stopping", COMPARE_INTERVAL))?;

            let replicated = async {
                while comparison.settings_published_by_node(NodeId(node)).as_ref()
                    != Some(&settings)
                {
                    sleep(COMPARE_INTERVAL / 25).await;
                }
            };
            let timed_out = |_| {
                Failure::unavailable(
                    "this node's replica of the meta group is behind",
                    COMPARE_INTERVAL,
                )
            };
            timeout(START_TIMEOUT, replicated)
                .await
                .map_err(timed_out)?;

            comparison.refresh_settings_comparison();
            Ok(Vec::new())
        })
    }
}
