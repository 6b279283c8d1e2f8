//! A node's alerting: accepts alerts and silences, and serves API requests.
//!
//! The cluster's alerts are dispatched on the node that holds the lease from [`AlertStateStore`];
//! on the other nodes that dispatcher is on standby. Built-in alerts have their own dispatcher on
//! every node, with the same configuration and no storage.

mod peers;
mod region_silences;
mod test_notification;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use model::seam::Clock;
use model::{Failure, Labels, TenantId};
use prometheus_client::registry::Registry;

use crate::alert::Alert;
use crate::config::Config;
use crate::deliver::Transport;
use crate::dispatch::{ActiveConfig, DispatcherCore, DispatcherShared, RETRY_AFTER};
use crate::dropped::DropReason;
use crate::file_store::FileStateStore;
use crate::metrics::{Metrics, StatusLabel};
use crate::silence::Silence;
use crate::snapshot::{FiringAlerts, Snapshot};
use crate::state::{COPIED_FROM, Delivery, State};
use crate::state_store::{AlertStateStore, LeaseState};
use crate::templates::NotificationTemplates;
use crate::tenants::Tenants;
pub use peers::{GlobalAlerts, PeerResponse};
pub use region_silences::RegionSilencesResponse;

/// A predicate that returns whether notifications about an alert must be postponed at the given
/// time.
pub(crate) type HoldPredicate = Arc<dyn Fn(&Alert, i64) -> bool + Send + Sync>;

/// The alerting service of a node. Must be used inside a tokio runtime.
#[derive(Clone)]
pub struct Alerting {
    shared: Arc<DispatcherShared>,
    built_in: Arc<DispatcherShared>,
    /// The tenant to which this handle is restricted; see [`Alerting::for_tenant`].
    tenant: Option<TenantId>,
}

/// A report of the alerts in a batch that were rejected. They are also counted and logged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IntakeReport {
    /// The validation error of each invalid alert.
    pub invalid: Vec<String>,
    /// The number of new alerts that were rejected because the alert table was full.
    pub table_full: usize,
    /// The number of new alerts that were rejected because their tenant had reached `max_alerts`.
    pub over_limit: usize,
}

/// The services and settings that [`Alerting`] needs from the rest of the node.
pub struct AlertingDependencies {
    /// Sends HTTP requests to receivers.
    pub transport: Arc<dyn Transport>,
    /// Persists the alerting state and provides the alerting lease.
    pub store: Arc<dyn AlertStateStore>,
    /// The file that has a copy of the state of built-in alerts.
    pub built_in_state_file: std::path::PathBuf,
    /// The source of wall-clock and monotonic time.
    pub clock: Arc<dyn Clock>,
    /// The URL under which users reach this server.
    pub external_url: String,
    /// The name of this cluster as a region.
    pub region: Arc<dyn crate::RegionName>,
    /// A seeded bug, to prove that tests detect it: the outcomes of notifications are not
    /// persisted.
    #[cfg(feature = "seeded_bugs")]
    pub unlogged: bool,
}

impl Alerting {
    /// Creates the alerting service, which stays idle until the first configuration is applied.
    pub fn new(dependencies: &AlertingDependencies, registry: &mut Registry) -> Self {
        let metrics = Metrics::new(registry);
        let store = FileStateStore::new(dependencies.built_in_state_file.clone());
        registry.register(
            "isobar_alerting_built_in_state_failures",
            "Failures to read or save the state of built-in alerts",
            store.failures.clone(),
        );
        let built_in = DispatcherShared::new(dependencies, Arc::new(store), metrics.clone(), false);
        Self {
            shared: DispatcherShared::new(
                dependencies,
                Arc::clone(&dependencies.store),
                metrics,
                true,
            ),
            built_in,
            tenant: None,
        }
    }

    /// Applies a configuration and its templates. Alerts, silences and the notification log are
    /// kept. Must be called inside a tokio runtime.
    pub fn apply_config(&self, config: Config, templates: NotificationTemplates) {
        self.apply_config_for_built_in_alerts(config, templates);
        self.shared.start_dispatch_loop();
    }

    /// Applies a configuration like [`Alerting::apply_config`], but starts only the dispatcher of
    /// built-in alerts. For a node that is not ready to take the alerting lease.
    pub fn apply_config_for_built_in_alerts(
        &self,
        config: Config,
        templates: NotificationTemplates,
    ) {
        for receiver in config.receivers.values() {
            for integration in &receiver.integrations {
                self.shared.metrics.init_integration(integration);
            }
        }
        self.update_config(|old| ActiveConfig {
            config: Config {
                tenants: old.config.tenants.clone(),
                ..config
            },
            templates: Arc::new(templates),
        });
        self.built_in.start_dispatch_loop();
    }

    /// Postpones the notifications of the alerts that `hold` selects.
    pub fn set_notification_hold_predicate(&self, hold: HoldPredicate) {
        *self.built_in.hold_predicate.lock() = Arc::clone(&hold);
        *self.shared.hold_predicate.lock() = hold;
    }

    /// Replaces the limits and configurations of tenants.
    pub fn set_tenant_limits_and_configs(&self, tenants: Tenants) {
        self.update_config(|old| ActiveConfig {
            config: Config {
                tenants,
                ..old.config.clone()
            },
            templates: Arc::clone(&old.templates),
        });
    }

    fn update_config(&self, update: impl FnOnce(&ActiveConfig) -> ActiveConfig) {
        let mut loaded = self.shared.loaded.lock();
        *loaded = Arc::new(update(&loaded));
        *self.built_in.loaded.lock() = Arc::clone(&loaded);
        self.shared.changed.notify_one();
        self.built_in.changed.notify_one();
    }

    /// Returns a handle that shows and changes only the alerts, silences and deliveries of
    /// `tenant`, or those of all tenants for `None`.
    #[must_use]
    pub fn for_tenant(&self, tenant: Option<TenantId>) -> Self {
        Self {
            tenant,
            ..self.clone()
        }
    }

    /// Calls `read` with the Alertmanager configuration that this handle may see. A tenant never
    /// sees the cluster-wide configuration, which contains the routes of other tenants.
    fn with_tenant_visible_config<T>(&self, read: impl FnOnce(&Config) -> T) -> T {
        let loaded = Arc::clone(&self.shared.loaded.lock());
        match self
            .tenant
            .as_ref()
            .map(|tenant| loaded.config.tenants.configs.get(tenant))
        {
            None => read(&loaded.config),
            Some(Some(tenant_config)) => read(&tenant_config.config),
            Some(None) => read(&Config::without_receivers()),
        }
    }

    /// Whether this node holds the alerting lease. Only then does it have the cluster's current
    /// alerts and silences.
    pub fn holds_lease(&self) -> bool {
        self.shared.has_lease()
    }

    /// Waits until this node holds the alerting lease.
    pub async fn wait_for_lease(&self) {
        // `wait_for` cannot fail, because the channel's sender lives as long as `self`.
        let _ = self
            .shared
            .holds_lease
            .subscribe()
            .wait_for(|holds_lease| *holds_lease)
            .await;
    }

    /// Accepts a batch of alerts, and returns once the accepted ones are durable.
    ///
    /// An `ends_at` of 0 is derived from `resolve_timeout`, and an `updated_at` of 0 becomes the
    /// current time.
    pub async fn put_alerts(&self, mut alerts: Vec<Alert>) -> Result<IntakeReport, Failure> {
        if let Some(tenant) = &self.tenant {
            // An alert without labels gets no tenant label, so that it still fails validation.
            for alert in alerts.iter_mut().filter(|alert| !alert.labels.is_empty()) {
                alert.labels = tenant.with_tenant_label(&alert.labels);
                alert.owner = Some(tenant.to_string());
            }
        }

        let report = self
            .update_and_persist_alerting_state(|shared, core, now| {
                validate_and_add_alerts(shared, core, alerts, now)
            })
            .await?;

        // Resending unchanged alerts writes nothing to storage, so this node would not notice that
        // it has lost the alerting lease. Verify the lease explicitly, unless a quorum was seen
        // recently.
        let has_quorum = self
            .shared
            .quorum
            .lock()
            .has_recent_quorum(self.shared.clock.now_ms());
        if !has_quorum
            && self
                .shared
                .delivery
                .store
                .verify_lease_is_held(crate::deliver::LEASE_CHECK_TIMEOUT)
                .await
                != LeaseState::Held
        {
            return Err(Failure::unavailable(
                "this node cannot confirm its lease for alerting",
                RETRY_AFTER,
            ));
        }
        Ok(report)
    }

    /// Applies `change` to the state and returns once it is durable. Fails if this node does not
    /// hold the lease.
    async fn update_and_persist_alerting_state<T: Send + 'static>(
        &self,
        change: impl FnOnce(&DispatcherShared, &mut DispatcherCore, i64) -> T + Send + 'static,
    ) -> Result<T, Failure> {
        let changed = self.shared.with_locked_alerting_state(|shared, core, now| {
            shared.has_lease().then(|| change(shared, core, now))
        });
        let changed = changed.await.ok_or_else(|| {
            Failure::unavailable("this node does not hold the alerting lease", RETRY_AFTER)
        })?;
        self.shared.changed.notify_one();
        self.shared.persist_with_timeout().await?;
        Ok(changed)
    }

    /// Counts and logs alerts that were dropped before they reached the dispatcher.
    pub fn record_dropped_alerts(&self, reason: DropReason, alerts: &[Labels], error: &str) {
        self.shared
            .metrics
            .dropped
            .record_dropped_alerts(reason, alerts, error);
    }

    /// Records that the cluster has a quorum now. Alerts from rules expire only while this is
    /// called at least once per second.
    pub fn record_quorum_seen(&self) {
        self.shared
            .quorum
            .lock()
            .record_quorum_at(self.shared.clock.now_ms());
    }

    /// Waits until the dispatcher of built-in alerts has started, which replaces its state.
    async fn wait_for_built_in_dispatcher(&self) {
        let mut is_started = self.built_in.holds_lease.subscribe();
        // This cannot fail: the channel's sender lives as long as `self`.
        let _ = is_started.wait_for(|is_started| *is_started).await;
    }

    /// Returns the built-in alerts that this node has sent and not resolved, also before a restart.
    /// Waits for the first configuration.
    pub async fn firing_built_in_alerts(&self) -> Vec<Alert> {
        self.wait_for_built_in_dispatcher().await;
        let firing = |_: &DispatcherShared, core: &mut DispatcherCore, now| {
            let alerts = core.state.alerts.values();
            alerts
                .filter(|alert| !alert.is_resolved(now))
                .cloned()
                .collect()
        };
        self.built_in.with_locked_alerting_state(firing).await
    }

    /// Routes a built-in alert about this node, without needing the lease or storage. The silences
    /// known to this node apply to it.
    pub async fn put_built_in_alert(&self, alert: Alert) {
        let alert_to_match = alert.clone();
        let silences = self
            .shared
            .with_locked_alerting_state(move |shared, core, now| {
                let has_silences =
                    shared.has_lease() || shared.serves_from_replica.load(Ordering::Relaxed);
                let owner = core
                    .loaded
                    .config
                    .tenants
                    .owning_tenant_if_multi_tenant(&alert_to_match);
                has_silences.then(|| {
                    core.state
                        .silence_index(now)
                        .muting_silences(&alert_to_match.labels, owner, now)
                        .cloned()
                        .collect()
                })
            });
        let silences = silences.await;

        self.wait_for_built_in_dispatcher().await;
        let insert_alert = move |shared: &DispatcherShared, core: &mut DispatcherCore, now| {
            silences
                .into_iter()
                .for_each(|silences| core.state.replace_silences(silences));
            validate_and_add_alerts(shared, core, vec![alert], now);
        };
        self.built_in.with_locked_alerting_state(insert_alert).await;
        self.built_in.changed.notify_one();
    }

    /// Loads the alerting state from `records` of this node's replica, to serve reads while the
    /// node does not hold the lease. `None` clears that state again.
    pub async fn load_read_only_alerting_state(&self, records: Option<Vec<(Vec<u8>, Vec<u8>)>>) {
        let show = |shared: &DispatcherShared, core: &mut DispatcherCore, now| {
            if !shared.has_lease() {
                shared
                    .serves_from_replica
                    .store(records.is_some(), Ordering::Relaxed);
                match records {
                    Some(records) => core.restore_state(records, now),
                    None => core.state = State::default(),
                }
            }
        };
        self.shared.with_locked_alerting_state(show).await;
    }

    /// Whether this node serves reads from its replica without holding the lease; see
    /// [`Alerting::load_read_only_alerting_state`].
    pub fn is_serving_reads_from_replica(&self) -> bool {
        self.shared.serves_from_replica.load(Ordering::Relaxed)
    }

    /// Returns the firing alerts that the cluster's rules have raised.
    pub async fn firing_rule_alerts(&self) -> Vec<Alert> {
        self.shared
            .with_locked_alerting_state(|_, core, _| core.state.firing_rule_alerts())
            .await
    }

    /// Returns the root of the routing tree.
    pub fn root_route(&self) -> crate::Route {
        self.with_tenant_visible_config(|config| config.route.clone())
    }

    /// Returns the root of the routing tree of `tenant`'s own configuration, if it has one and this
    /// handle may see it.
    pub fn root_route_of_tenant(&self, tenant: &TenantId) -> Option<crate::Route> {
        let loaded = self.shared.loaded.lock();
        let own = loaded.config.tenants.configs.get(tenant)?;
        (self.tenant.as_ref().is_none_or(|own| own == tenant)).then(|| own.config.route.clone())
    }

    /// Returns whether the alerts of this handle's tenant follow the operator's routes, which the
    /// tenant may not see.
    pub fn follows_hidden_routes(&self) -> bool {
        let config = &self.shared.loaded.lock().config;
        let has_own = |tenant| config.tenants.configs.contains_key(tenant);
        !config.receivers.is_empty() && self.tenant.as_ref().is_some_and(|tenant| !has_own(tenant))
    }

    /// Returns the text of the configuration with secrets masked.
    pub fn masked_config_yaml(&self) -> String {
        self.with_tenant_visible_config(|config| config.masked_yaml.clone())
    }

    /// Returns the settings that are accepted but have no effect, each with the configuration that
    /// has it: the file or a tenant's own.
    pub fn inactive_settings(&self) -> Vec<String> {
        let loaded = Arc::clone(&self.shared.loaded.lock());
        let in_file = loaded.config.inactive_settings.iter();
        let mut settings: Vec<String> = in_file
            .map(|setting| format!("{setting} (alertmanager file)"))
            .collect();
        for (tenant, own) in &loaded.config.tenants.configs {
            settings.extend(own.config.inactive_settings.iter().map(|setting| {
                format!("{setting} (Alertmanager configuration of tenant {tenant})")
            }));
        }
        settings
    }

    /// Returns the names and labels of the receivers, in configuration order.
    pub fn list_receivers(&self) -> Vec<(String, BTreeMap<String, String>)> {
        self.with_tenant_visible_config(|config| {
            let receivers = config
                .receiver_names
                .iter()
                .filter_map(|name| config.receivers.get(name));
            receivers
                .map(|receiver| (receiver.name.clone(), receiver.labels.clone()))
                .collect()
        })
    }

    /// Returns the silences that this handle's tenant may see, sorted by ID.
    pub async fn list_silences(&self) -> Vec<Arc<Silence>> {
        let tenant = self.tenant.clone();
        self.shared
            .with_locked_alerting_state(move |_, core, _| {
                core.state
                    .silences
                    .values()
                    .filter_map(|silence| silence.view_for_tenant(tenant.as_ref()))
                    .collect()
            })
            .await
    }

    /// Returns the silence with this ID, if it exists and is visible.
    pub async fn get_silence(&self, id: &str) -> Option<Arc<Silence>> {
        self.shared
            .core
            .lock()
            .await
            .state
            .silences
            .get(id)?
            .view_for_tenant(self.tenant.as_ref())
    }

    /// Creates or updates a silence and returns its ID; see [`State::create_or_update_silence`]. An
    /// invalid silence fails with [`model::Code::Invalid`] and Alertmanager's error message.
    pub async fn set_silence(&self, silence: Silence) -> Result<String, Failure> {
        self.set_silence_with_id(silence, random_uuid().map_err(Failure::internal)?)
            .await
    }

    /// Like [`Alerting::set_silence`], but a new silence gets `id`, so that it has the same ID in
    /// all regions and a retry creates no duplicate.
    pub async fn set_silence_with_id(
        &self,
        mut silence: Silence,
        id: String,
    ) -> Result<String, Failure> {
        silence.validate().map_err(Failure::invalid)?;
        let tenant = self.tenant.clone();

        let set = move |_: &DispatcherShared,
                        DispatcherCore { state, loaded }: &mut DispatcherCore,
                        now| {
            if [&silence.id, &id]
                .iter()
                .any(|id| is_other_tenants_silence(state, id, tenant.as_ref()))
            {
                return Err("silence not found".to_owned());
            }
            if state
                .silences
                .get(&id)
                .is_some_and(|existing| !existing.annotations.contains_key(COPIED_FROM))
            {
                return Ok(id);
            }

            tenant
                .iter()
                .try_for_each(|tenant| silence.confine_to_tenant(tenant))?;
            state.enforce_tenant_silence_limit(&silence, &loaded.config, now)?;
            state.create_or_update_silence(silence, &id, now)
        };

        self.update_and_persist_alerting_state(set)
            .await?
            .map_err(Failure::invalid)
    }

    /// Expires a silence. Returns `false` if no visible silence has this ID.
    pub async fn expire_silence(&self, id: &str) -> Result<bool, Failure> {
        let id = id.to_owned();
        let tenant = self.tenant.clone();
        self.update_and_persist_alerting_state(move |_, core, now| {
            !is_other_tenants_silence(&core.state, &id, tenant.as_ref())
                && core.state.expire_silence(&id, now)
        })
        .await
    }

    /// Returns a snapshot of the firing alerts, including the built-in ones.
    pub async fn snapshot_firing_alerts(&self) -> Snapshot {
        let tenant = self.tenant.clone();
        let firing_alerts = move |_: &DispatcherShared, core: &mut DispatcherCore, now| {
            FiringAlerts::snapshot_dispatcher_alerts(core, tenant.as_ref(), now)
        };
        let tables = [
            self.shared
                .with_locked_alerting_state(firing_alerts.clone())
                .await,
            self.built_in
                .with_locked_alerting_state(firing_alerts)
                .await,
        ];
        Snapshot {
            tables,
            external_url: self.shared.delivery.external_url.clone(),
        }
    }

    /// Returns the recent notification deliveries, newest first.
    pub async fn recent_deliveries(&self) -> Vec<Arc<Delivery>> {
        let mut deliveries = Vec::new();
        for shared in [&self.shared, &self.built_in] {
            deliveries.extend(
                shared
                    .core
                    .lock()
                    .await
                    .state
                    .journal
                    .values()
                    .rev()
                    .cloned(),
            );
        }

        if let Some(tenant) = &self.tenant {
            let tenant_view = |delivery: &Arc<Delivery>| {
                let [firing, resolved] = *delivery.tenants.get(tenant.as_str())?;
                // Hide the delivery error of an alert group shared by several tenants: the
                // receiver's response may quote other tenants' alerts.
                let is_hidden = delivery.tenants.len() > 1 && !delivery.error.is_empty();
                let error = if is_hidden {
                    "the notification failed"
                } else {
                    &delivery.error
                }
                .to_owned();
                Some(Arc::new(Delivery {
                    firing,
                    resolved,
                    error,
                    ..Delivery::clone(delivery)
                }))
            };
            deliveries = deliveries.iter().filter_map(tenant_view).collect();
        }

        deliveries.sort_by_key(|delivery| std::cmp::Reverse(delivery.at));
        deliveries
    }

    /// Stops alerting. Gives in-flight notifications a few seconds to finish, then releases the
    /// lease.
    pub async fn shutdown(&self) {
        tokio::join!(self.shared.shutdown(), self.built_in.shutdown());
    }
}

/// Whether the silence `id` exists but does not belong to `tenant`.
fn is_other_tenants_silence(state: &State, id: &str, tenant: Option<&TenantId>) -> bool {
    state
        .silences
        .get(id)
        .is_some_and(|silence| silence.view_for_tenant(tenant).is_none())
}

/// Fills in missing timestamps, validates the alerts, adds the valid ones to the state and counts
/// the dropped ones.
fn validate_and_add_alerts(
    shared: &DispatcherShared,
    DispatcherCore { state, loaded }: &mut DispatcherCore,
    alerts: Vec<Alert>,
    now: i64,
) -> IntakeReport {
    let metrics = &shared.metrics;
    let mut valid = Vec::with_capacity(alerts.len());
    let mut invalid = Vec::new();

    for mut alert in alerts {
        if alert.starts_at == 0 {
            alert.starts_at = if alert.ends_at == 0 {
                now
            } else {
                alert.ends_at
            };
        }
        if alert.ends_at == 0 {
            alert.timeout = true;
            alert.ends_at = now + loaded.config.config_for_alert(&alert).resolve_timeout;
        }
        if !(1..now).contains(&alert.updated_at) {
            alert.updated_at = now;
        }

        let status = if alert.is_resolved(now) {
            "resolved"
        } else {
            "firing"
        };
        metrics
            .received
            .get_or_create(&StatusLabel { status })
            .inc();
        match alert.validate_times_and_labels() {
            Ok(()) => valid.push(alert),
            Err(error) => {
                metrics.invalid.inc();
                metrics
                    .dropped
                    .record_dropped_alerts(DropReason::Invalid, &[alert.labels], error);
                invalid.push(error.to_owned());
            }
        }
    }

    let overflow = state.insert_alerts(&loaded.config, valid, now);
    metrics.dropped.record_dropped_alerts(
        DropReason::TableFull,
        &overflow.table_full,
        "the alert table is full",
    );
    metrics.dropped.record_dropped_alerts(
        DropReason::Evicted,
        &overflow.evicted,
        "the alert table is full; evicting resolved alerts",
    );
    metrics.dropped.record_dropped_alerts(
        DropReason::TenantLimit,
        &overflow.over_limit,
        "the tenant has reached max_alerts",
    );
    metrics.dropped.record_ignored_alerts(&overflow.ignored);
    IntakeReport {
        invalid,
        table_full: overflow.table_full.len(),
        over_limit: overflow.over_limit.len(),
    }
}

/// Returns a random UUID (version 4).
pub fn random_uuid() -> Result<String, String> {
    let mut bytes = [0u8; 16];
    aws_lc_rs::rand::fill(&mut bytes)
        .map_err(|_| "failed to get random numbers from the system".to_owned())?;
    bytes[6] = bytes[6] & 0x0f | 0x40;
    bytes[8] = bytes[8] & 0x3f | 0x80;
    let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    Ok([
        &hex[..8],
        &hex[8..12],
        &hex[12..16],
        &hex[16..20],
        &hex[20..],
    ]
    .join("-"))
}

#[cfg(test)]
#[path = "manager_test.rs"]
mod tests;
