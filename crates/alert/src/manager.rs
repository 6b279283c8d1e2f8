//! A node's alerting: accepts alerts and silences, and serves API requests.
//!
//! The cluster's alerts are dispatched on the node that holds the lease from [`AlertStateStore`]; on the other nodes that dispatcher
//! is on standby. Built-in alerts have their own dispatcher on every node, with the same configuration and no storage.

mod peers;
mod region_silences;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use model::seam::Clock;
use model::{Failure, Labels, TenantId};
use prometheus_client::registry::Registry;

use crate::alert::{Alert, Expiry};
use crate::config::Config;
use crate::deliver::Transport;
use crate::dispatch::{ActiveConfig, DispatcherCore, DispatcherShared, RETRY};
use crate::dropped::DropReason;
use crate::metrics::{Metrics, StatusLabel};
use crate::silence::Silence;
use crate::snapshot::{FiringAlerts, Snapshot};
use crate::state::{COPIED_FROM, Delivery, State};
use crate::state_store::{AlertStateStore, LeaseState, VolatileStateStore};
use crate::templates::NotificationTemplates;
use crate::tenants::Tenants;
pub use peers::{GlobalAlerts, PeerResponse};
pub use region_silences::RegionSilencesResponse;

/// Whether notifications about an alert have to wait at the given time.
pub(crate) type HoldPredicate = Arc<dyn Fn(&Alert, i64) -> bool + Send + Sync>;

/// The alerting of a node. Must be used inside a tokio runtime.
#[derive(Clone)]
pub struct Alerting {
    shared: Arc<DispatcherShared>,
    built_in: Arc<DispatcherShared>,
    /// See [`Alerting::of_tenant`].
    tenant: Option<TenantId>,
}

/// Which alerts of a batch were not taken; they are counted and logged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IntakeReport {
    /// What is wrong with each invalid alert.
    pub invalid: Vec<String>,
    /// How many new alerts found the table full.
    pub left_out: usize,
    /// How many new alerts were beyond their tenant's `max_alerts`.
    pub over_limit: usize,
}

/// What alerting needs from around it.
pub struct AlertingDependencies {
    /// Sends requests.
    pub transport: Arc<dyn Transport>,
    /// Remembers.
    pub memory: Arc<dyn AlertStateStore>,
    /// The time.
    pub clock: Arc<dyn Clock>,
    /// How people reach this server.
    pub external_url: String,
    /// A bug to have, for proving that tests find it: what became of notifications is not written down.
    #[cfg(feature = "seeded_bugs")]
    pub unlogged: bool,
}

impl Alerting {
    /// Does nothing before the first configuration comes.
    pub fn new(around: &AlertingDependencies, registry: &mut Registry) -> Self {
        let metrics = Metrics::new(registry);
        let built_in = DispatcherShared::new(around, Arc::new(VolatileStateStore), metrics.clone(), false);
        Self {
            shared: DispatcherShared::new(around, Arc::clone(&around.memory), metrics, true),
            built_in,
            tenant: None,
        }
    }

    /// Makes a configuration with its templates the one in force. Alerts, silences and the log of notifications stay. Must be
    /// called inside a runtime.
    pub fn apply(&self, config: Config, texts: NotificationTemplates) {
        self.apply_to_built_in(config, texts);
        self.shared.start();
    }

    /// As [`Alerting::apply`], for a node that is not ready to do the alerting of the cluster.
    pub fn apply_to_built_in(&self, config: Config, texts: NotificationTemplates) {
        self.load(|old| ActiveConfig {
            config: Config { tenants: old.config.tenants.clone(), ..config },
            texts: Arc::new(texts),
        });
        self.built_in.start();
    }

    /// Postpones the notifications of the alerts that `hold` selects.
    pub fn set_hold(&self, hold: HoldPredicate) {
        *self.built_in.hold.lock() = Arc::clone(&hold);
        *self.shared.hold.lock() = hold;
    }

    /// Replaces the limits and configurations of tenants.
    pub fn set_tenants(&self, tenants: Tenants) {
        self.load(|old| ActiveConfig {
            config: Config { tenants, ..old.config.clone() },
            texts: Arc::clone(&old.texts),
        });
    }

    fn load(&self, change: impl FnOnce(&ActiveConfig) -> ActiveConfig) {
        let mut loaded = self.shared.loaded.lock();
        *loaded = Arc::new(change(&loaded));
        *self.built_in.loaded.lock() = Arc::clone(&loaded);
        self.shared.changed.notify_one();
        self.built_in.changed.notify_one();
    }

    /// The view that shows and changes only the alerts, silences and deliveries of `tenant`; with `None`, those of all.
    #[must_use]
    pub fn of_tenant(&self, tenant: Option<TenantId>) -> Self {
        Self { tenant, ..self.clone() }
    }

    /// A tenant does not see the operator's configuration, which has the routes of other tenants.
    fn with_config<T>(&self, read: impl FnOnce(&Config) -> T) -> T {
        let loaded = Arc::clone(&self.shared.loaded.lock());
        match self.tenant.as_ref().map(|tenant| loaded.config.tenants.configs.get(tenant)) {
            None => read(&loaded.config),
            Some(Some(own)) => read(&own.config),
            Some(None) => read(&Config::nobody()),
        }
    }

    /// Whether this node does the alerting: only then the other methods know of anything.
    pub fn is_here(&self) -> bool {
        self.shared.is_here()
    }

    /// Waits until this node does the alerting.
    pub async fn wait_here(&self) {
        // The sender lives as long as `self`.
        let _ = self.shared.here.subscribe().wait_for(|here| *here).await;
    }

    /// Takes alerts; an end that is not stated (0) follows from the configuration, and where it is not said since when they are so
    /// (`updated_at` is 0) that is now. When it returns, those that were taken are safe.
    pub async fn take(&self, mut alerts: Vec<Alert>) -> Result<IntakeReport, Failure> {
        if let Some(tenant) = &self.tenant {
            // One without labels stays invalid.
            for alert in alerts.iter_mut().filter(|alert| !alert.labels.is_empty()) {
                alert.labels = tenant.label_alert(&alert.labels);
                alert.owner = Some(tenant.to_string());
            }
        }
        let taken = self.change(|shared, core, now| take_in(shared, core, alerts, now)).await?;
        // A resend writes nothing, so it would not reveal that another node has the lease by now.
        let has_quorum = self.shared.quorum.lock().is_current(self.shared.clock.now_ms());
        if !has_quorum && self.shared.courier.memory.right().await != LeaseState::Held {
            return Err(Failure::unavailable("this node cannot confirm its lease for alerting", RETRY));
        }
        Ok(taken)
    }

    /// Changes the state, and returns when that is safe.
    async fn change<T: Send + 'static>(
        &self,
        change: impl FnOnce(&DispatcherShared, &mut DispatcherCore, i64) -> T + Send + 'static,
    ) -> Result<T, Failure> {
        let changed =
            self.shared.with_core(|shared, core, now| shared.is_here().then(|| change(shared, core, now)));
        let changed = changed
            .await
            .ok_or_else(|| Failure::unavailable("this node does not hold the alerting lease", RETRY))?;
        self.shared.changed.notify_one();
        self.shared.saved().await?;
        Ok(changed)
    }

    /// Counts and logs alerts that were dropped on their way here.
    pub fn count_dropped(&self, reason: DropReason, alerts: &[Labels], error: &str) {
        self.shared.metrics.dropped.add(reason, alerts, error);
    }

    /// Says that the cluster has its quorum now. Alerts of rules expire only while this is called every second or more often.
    pub fn note_quorum(&self) {
        self.shared.quorum.lock().extend(self.shared.clock.now_ms());
    }

    /// Sends an alert of this node itself through the routing tree, without lease or storage. Known silences apply to it.
    pub async fn take_built_in(&self, alert: Alert) {
        let copy = alert.clone();
        let silences = self.shared.with_core(move |shared, core, now| {
            let knows = shared.is_here() || shared.shows_replica.load(Ordering::Relaxed);
            let owner = core.loaded.config.tenants.owner_if_enabled(&copy);
            knows.then(|| core.state.silence_index(now).muting(&copy.labels, owner, now).cloned().collect())
        });
        let silences = silences.await;
        // Until it has begun, its state may still be replaced. The sender lives as long as `self`.
        let _ = self.built_in.here.subscribe().wait_for(|here| *here).await;
        let take = move |shared: &DispatcherShared, core: &mut DispatcherCore, now| {
            silences.into_iter().for_each(|silences| core.state.replace_silences(silences));
            take_in(shared, core, vec![alert], now);
        };
        self.built_in.with_core(take).await;
        self.built_in.changed.notify_one();
    }

    /// Unless this node does the alerting, it shows what `records` hold; with `None`, nothing any more.
    pub async fn show_replica(&self, records: Option<Vec<(Vec<u8>, Vec<u8>)>>) {
        let show = |shared: &DispatcherShared, core: &mut DispatcherCore, now| {
            if !shared.is_here() {
                shared.shows_replica.store(records.is_some(), Ordering::Relaxed);
                match records {
                    Some(records) => core.restore(records, now),
                    None => core.state = State::default(),
                }
            }
        };
        self.shared.with_core(show).await;
    }

    /// Whether reads are answered here although this node does not do the alerting, see [`Alerting::show_replica`].
    pub fn shows_replica(&self) -> bool {
        self.shared.shows_replica.load(Ordering::Relaxed)
    }

    /// The firing alerts of the cluster's rules.
    pub async fn rule_alerts(&self) -> Vec<Alert> {
        let is_held = |alert: &&Alert| alert.expiry == Expiry::Held;
        self.shared
            .with_core(move |_, core, _| core.state.alerts.values().filter(is_held).cloned().collect())
            .await
    }

    /// The routing tree.
    pub fn route(&self) -> crate::Route {
        self.with_config(|config| config.route.clone())
    }

    /// The configuration with secrets masked.
    pub fn config_text(&self) -> String {
        self.with_config(|config| config.shown.clone())
    }

    /// What the configuration has that is accepted and has no effect yet.
    pub fn not_active(&self) -> Vec<String> {
        self.shared.loaded.lock().config.not_active.clone()
    }

    /// The names and labels of the receivers, in the order of the configuration.
    pub fn receivers(&self) -> Vec<(String, BTreeMap<String, String>)> {
        self.with_config(|config| {
            let receivers = config.receiver_names.iter().filter_map(|name| config.receivers.get(name));
            receivers.map(|receiver| (receiver.name.clone(), receiver.labels.clone())).collect()
        })
    }

    /// All silences, by id.
    pub async fn silences(&self) -> Vec<Arc<Silence>> {
        let tenant = self.tenant.clone();
        self.shared
            .with_core(move |_, core, _| {
                core.state.silences.values().filter_map(|one| one.seen_by(tenant.as_ref())).collect()
            })
            .await
    }

    /// The silence with this id.
    pub async fn silence(&self, id: &str) -> Option<Arc<Silence>> {
        self.shared.core.lock().await.state.silences.get(id)?.seen_by(self.tenant.as_ref())
    }

    /// Makes or changes a silence, see [`State::set_silence`]. Fails with [`model::Code::Invalid`] and upstream's words when something is
    /// wrong with it.
    pub async fn set_silence(&self, silence: Silence) -> Result<String, Failure> {
        self.set_silence_as(silence, fresh_id().map_err(Failure::internal)?).await
    }

    /// The same with the `id` that a new silence gets, so that it has one ID in all regions and a retry creates no second one.
    pub async fn set_silence_as(&self, mut silence: Silence, id: String) -> Result<String, Failure> {
        silence.check().map_err(Failure::invalid)?;
        let tenant = self.tenant.clone();
        let set = move |_: &DispatcherShared, DispatcherCore { state, loaded }: &mut DispatcherCore, now| {
            if [&silence.id, &id].iter().any(|id| is_foreign(state, id, tenant.as_ref())) {
                return Err("silence not found".to_owned());
            }
            if state.silences.get(&id).is_some_and(|known| !known.annotations.contains_key(COPIED_FROM)) {
                return Ok(id);
            }
            tenant.iter().try_for_each(|tenant| silence.confine_to(tenant))?;
            state.make_room_for(&silence, &loaded.config, now)?;
            state.set_silence(silence, &id, now)
        };
        self.change(set).await?.map_err(Failure::invalid)
    }

    /// Ends a silence; false when there is none of this id.
    pub async fn expire_silence(&self, id: &str) -> Result<bool, Failure> {
        let (id, tenant) = (id.to_owned(), self.tenant.clone());
        self.change(move |_, core, now| {
            !is_foreign(&core.state, &id, tenant.as_ref()) && core.state.expire_silence(&id, now)
        })
        .await
    }

    /// The alerts that have not ended.
    pub async fn snapshot(&self) -> Snapshot {
        let tenant = self.tenant.clone();
        let table = move |_: &DispatcherShared, core: &mut DispatcherCore, now| {
            FiringAlerts::of(core, tenant.as_ref(), now)
        };
        let tables = [self.shared.with_core(table.clone()).await, self.built_in.with_core(table).await];
        Snapshot { tables, external_url: self.shared.courier.external_url.clone() }
    }

    /// The last deliveries, latest first.
    pub async fn journal(&self) -> Vec<Arc<Delivery>> {
        let mut all = Vec::new();
        for shared in [&self.shared, &self.built_in] {
            all.extend(shared.core.lock().await.state.journal.values().rev().cloned());
        }
        if let Some(tenant) = &self.tenant {
            let own = |delivery: &Arc<Delivery>| {
                let [firing, resolved] = *delivery.tenants.get(tenant.as_str())?;
                // A receiver's response may quote the alerts of the others in a shared group.
                let is_hidden = delivery.tenants.len() > 1 && !delivery.error.is_empty();
                let error = if is_hidden { "the notification failed" } else { &delivery.error }.to_owned();
                Some(Arc::new(Delivery { firing, resolved, error, ..Delivery::clone(delivery) }))
            };
            all = all.iter().filter_map(own).collect();
        }
        all.sort_by_key(|delivery| std::cmp::Reverse(delivery.at));
        all
    }

    /// Stops. What is being sent has a few seconds to arrive; then another node may do the alerting.
    pub async fn shutdown(&self) {
        tokio::join!(self.shared.shutdown(), self.built_in.shutdown());
    }
}

/// Whether the silence `id` exists and is not one of `tenant`.
fn is_foreign(state: &State, id: &str, tenant: Option<&TenantId>) -> bool {
    state.silences.get(id).is_some_and(|silence| silence.seen_by(tenant).is_none())
}

fn take_in(
    shared: &DispatcherShared,
    DispatcherCore { state, loaded }: &mut DispatcherCore,
    alerts: Vec<Alert>,
    now: i64,
) -> IntakeReport {
    let metrics = &shared.metrics;
    let (mut good, mut invalid) = (Vec::with_capacity(alerts.len()), Vec::new());
    for mut alert in alerts {
        if alert.starts_at == 0 {
            alert.starts_at = if alert.ends_at == 0 { now } else { alert.ends_at };
        }
        if alert.ends_at == 0 {
            alert.timeout = true;
            alert.ends_at = now + loaded.config.of_alert(&alert).resolve_timeout;
        }
        if !(1..now).contains(&alert.updated_at) {
            alert.updated_at = now;
        }
        let status = if alert.is_resolved(now) { "resolved" } else { "firing" };
        metrics.received.get_or_create(&StatusLabel { status }).inc();
        match alert.check() {
            Ok(()) => good.push(alert),
            Err(error) => {
                metrics.invalid.inc();
                metrics.dropped.add(DropReason::Invalid, &[alert.labels], error);
                invalid.push(error.to_owned());
            }
        }
    }
    let overflow = state.take(&loaded.config, good, now);
    metrics.dropped.add(DropReason::TableFull, &overflow.left_out, "the alert table is full");
    metrics.dropped.add(
        DropReason::Evicted,
        &overflow.evicted,
        "the alert table is full; evicting resolved alerts",
    );
    metrics.dropped.add(DropReason::TenantLimit, &overflow.over_limit, "the tenant has reached max_alerts");
    IntakeReport { invalid, left_out: overflow.left_out.len(), over_limit: overflow.over_limit.len() }
}

/// A random UUID (version 4).
pub fn fresh_id() -> Result<String, String> {
    let mut bytes = [0u8; 16];
    aws_lc_rs::rand::fill(&mut bytes)
        .map_err(|_| "failed to get random numbers from the system".to_owned())?;
    bytes[6] = bytes[6] & 0x0f | 0x40;
    bytes[8] = bytes[8] & 0x3f | 0x80;
    let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    Ok([&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-"))
}

#[cfg(test)]
#[path = "manager_test.rs"]
mod tests;
