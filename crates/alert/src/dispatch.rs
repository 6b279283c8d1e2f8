//! The dispatcher: owns the state while it holds the lease from [`AlertStateStore`], wakes when a
//! group is due, and starts deliveries.
//!
//! Work on the state grows with the number of alerts and silences. It runs on a blocking thread and
//! is awaited, because the runtime's threads also serve writes and health checks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use model::Failure;
use model::seam::Clock;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::config::Config;
use crate::deliver::DeliveryContext;
use crate::manager::{AlertingDependencies, GlobalAlerts, HoldPredicate};
use crate::metrics::{Metrics, StateLabel};
use crate::notification::{Fallbacks, send_notification};
use crate::silence::SilenceState;
use crate::state::{LogKey, QuorumSpan, RecordChange, State};
use crate::state_store::{
    AlertStateStore, LeaseCheckedStore, LeaseLost, LeaseState, PendingChanges,
};
use crate::templates::NotificationTemplates;

/// The interval at which alerts are checked for expiry, while there are any.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The interval at which outdated state is removed.
const GC_INTERVAL: Duration = Duration::from_secs(60);
/// How long notifications and API requests wait for state changes to be persisted.
pub(crate) const PERSIST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a node that shuts down waits for its last changes to be persisted.
const FINAL_PERSIST_TIMEOUT: Duration = Duration::from_secs(3);
/// The time that a restarted node gets to resolve its built-in alerts before they are repeated.
const BUILT_IN_RESUME_DELAY_MS: i64 = 30_000;
/// The delay after which a client should retry a request that failed as unavailable.
pub(crate) const RETRY_AFTER: Duration = Duration::from_secs(2);

/// The Alertmanager configuration that is in effect, with its templates.
pub(crate) struct ActiveConfig {
    pub(crate) config: Config,
    pub(crate) templates: Arc<NotificationTemplates>,
}

impl ActiveConfig {
    /// Returns the templates for a route: its tenant's if the tenant has its own configuration,
    /// otherwise the operator's.
    pub(crate) fn templates_for_route(&self, route: &str) -> &Arc<NotificationTemplates> {
        self.config
            .tenants
            .tenant_config_for_route(route)
            .map_or(&self.templates, |tenant| &tenant.templates)
    }
}

/// The alerting state and its configuration. They change together, because groups are identified by
/// the configuration's routes.
pub(crate) struct DispatcherCore {
    pub(crate) state: State,
    pub(crate) loaded: Arc<ActiveConfig>,
}

/// The dispatcher state that the dispatch loop, the deliveries and API requests share.
pub(crate) struct DispatcherShared {
    pub(crate) core: Arc<tokio::sync::Mutex<DispatcherCore>>,
    /// The latest Alertmanager configuration. [`DispatcherShared::with_locked_alerting_state`]
    /// applies it to the state on its next call.
    pub(crate) loaded: Mutex<Arc<ActiveConfig>>,
    pub(crate) delivery: DeliveryContext,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) metrics: Metrics,
    pub(crate) fallbacks: Fallbacks,
    pub(crate) quorum: Mutex<QuorumSpan>,
    pub(crate) hold_predicate: Mutex<HoldPredicate>,
    pub(crate) global: Mutex<GlobalAlerts>,
    /// Whether this node holds the alerting lease.
    pub(crate) holds_lease: watch::Sender<bool>,
    /// Whether the alerting state was loaded from this node's replica, without the alerting lease,
    /// to serve reads while there is no quorum.
    pub(crate) serves_from_replica: AtomicBool,
    /// Wakes the dispatch loop after a change that may have made a group due earlier.
    pub(crate) changed: Notify,
    /// Whether this dispatcher handles the cluster's alerts, which the gauges describe, rather than
    /// this node's built-in alerts.
    pub(crate) is_cluster_dispatcher: bool,
    /// The store of the cluster's alerts, also for the dispatcher of built-in alerts.
    pub(crate) cluster_store: Arc<dyn AlertStateStore>,
    started: AtomicBool,
    /// Encoded changes of the alerting state on their way to `unsaved`, the queue of changes to
    /// persist. They are kept in this field so that they are not lost if the task that persists
    /// them is cancelled.
    encoded_changes: Mutex<BTreeMap<Vec<u8>, Option<Vec<u8>>>>,
    unsaved: PendingChanges,
    tasks: TaskTracker,
    #[cfg(feature = "seeded_bugs")]
    unlogged: bool,
}

impl DispatcherShared {
    pub(crate) fn new(
        dependencies: &AlertingDependencies,
        store: Arc<dyn AlertStateStore>,
        metrics: Metrics,
        is_cluster_dispatcher: bool,
    ) -> Arc<Self> {
        let delivery = DeliveryContext {
            transport: Arc::clone(&dependencies.transport),
            store: Arc::new(LeaseCheckedStore::new(
                store,
                Arc::clone(&dependencies.clock),
            )),
            clock: Arc::clone(&dependencies.clock),
            external_url: dependencies.external_url.clone(),
            region: Arc::clone(&dependencies.region),
            stop: CancellationToken::new(),
        };
        let loaded = Arc::new(ActiveConfig {
            config: Config::without_receivers(),
            templates: Arc::default(),
        });

        let mut state = State::default();
        state.is_built_in = !is_cluster_dispatcher;

        Arc::new(Self {
            core: Arc::new(
                DispatcherCore {
                    state,
                    loaded: Arc::clone(&loaded),
                }
                .into(),
            ),
            loaded: Mutex::new(loaded),
            delivery,
            clock: Arc::clone(&dependencies.clock),
            metrics,
            fallbacks: Fallbacks::default(),
            quorum: Mutex::default(),
            hold_predicate: Mutex::new(Arc::new(|_, _| false)),
            global: Mutex::default(),
            holds_lease: watch::Sender::new(false),
            serves_from_replica: AtomicBool::new(false),
            changed: Notify::new(),
            is_cluster_dispatcher,
            cluster_store: Arc::clone(&dependencies.store),
            started: AtomicBool::new(false),
            encoded_changes: Mutex::default(),
            unsaved: PendingChanges::default(),
            tasks: TaskTracker::new(),
            #[cfg(feature = "seeded_bugs")]
            unlogged: dependencies.unlogged,
        })
    }

    /// Starts the dispatch loop, unless it is already running.
    pub(crate) fn start_dispatch_loop(self: &Arc<Self>) {
        if !self.started.swap(true, Ordering::Relaxed) {
            self.tasks.spawn(run_dispatcher(Arc::clone(self)));
        }
    }

    pub(crate) fn has_lease(&self) -> bool {
        *self.holds_lease.borrow()
    }

    /// Runs `work` on the locked alerting state on a blocking thread, passing the current time.
    /// Once started, `work` completes even if the caller is cancelled.
    pub(crate) async fn with_locked_alerting_state<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self, &mut DispatcherCore, i64) -> T + Send + 'static,
    ) -> T {
        let shared = Arc::clone(self);
        let mut core = Arc::clone(&self.core).lock_owned().await;
        let task = tokio::task::spawn_blocking(move || {
            let loaded = Arc::clone(&shared.loaded.lock());
            let now = shared.clock.now_ms();
            if !Arc::ptr_eq(&loaded, &core.loaded) {
                // A reload of the main (non-tenant) configuration always comes with new templates,
                // so identical templates mean that only the tenants' settings have changed.
                if Arc::ptr_eq(&loaded.templates, &core.loaded.templates) {
                    let previous = Arc::clone(&core.loaded);
                    core.state
                        .reroute_after_tenant_change(&previous.config, &loaded.config, now);
                } else {
                    core.state.reroute_alerts(&loaded.config, now);
                }
                core.loaded = loaded;
            }
            work(&shared, &mut core, now)
        });

        match task.await.map_err(tokio::task::JoinError::try_into_panic) {
            Ok(value) => value,
            Err(Ok(panic)) => std::panic::resume_unwind(panic),
            // The blocking task was cancelled: the runtime is shutting down and will drop this task
            // too.
            Err(Err(_)) => std::future::pending().await,
        }
    }

    fn take_state_changes(&self, state: &mut State) -> Vec<RecordChange> {
        #[cfg(feature = "seeded_bugs")]
        if self.unlogged {
            // A deliberate bug that the tests must detect: the outcomes of notifications are not
            // persisted.
            let is_outcome = |(key, value): &RecordChange| {
                key.starts_with(b"known/") || key.starts_with(b"sending/") && value.is_none()
            };
            return state
                .take_changed_records()
                .into_iter()
                .filter(|change| !is_outcome(change))
                .collect();
        }
        state.take_changed_records()
    }

    /// Persists all changes made so far. Returns once they are durable.
    async fn persist_changes(self: &Arc<Self>) -> Result<(), LeaseLost> {
        let encode = |shared: &Self, core: &mut DispatcherCore, _| {
            let changes = shared
                .has_lease()
                .then(|| shared.take_state_changes(&mut core.state))
                .ok_or(LeaseLost)?;
            let mut changes = BTreeMap::from_iter(changes);
            shared.encoded_changes.lock().append(&mut changes);
            Ok(())
        };
        self.with_locked_alerting_state(encode).await?;
        self.unsaved
            .persist_pending_state_changes(&*self.delivery.store, || {
                std::mem::take(&mut *self.encoded_changes.lock())
            })
            .await
    }

    /// Calls [`DispatcherShared::persist_changes`] with a timeout, and converts its errors for a
    /// waiting client.
    pub(crate) async fn persist_with_timeout(self: &Arc<Self>) -> Result<(), Failure> {
        match tokio::time::timeout(PERSIST_TIMEOUT, self.persist_changes()).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(LeaseLost)) => Err(Failure::unavailable(
                "another node now holds the alerting lease",
                RETRY_AFTER,
            )),
            Err(_) => Err(Failure::unavailable(
                "alerting state cannot be persisted at the moment",
                RETRY_AFTER,
            )),
        }
    }

    /// Stops the dispatcher. Gives in-flight notifications a few seconds to finish, then releases
    /// the lease.
    pub(crate) async fn shutdown(self: &Arc<Self>) {
        self.delivery.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;

        if self.has_lease()
            && !matches!(
                tokio::time::timeout(FINAL_PERSIST_TIMEOUT, self.persist_changes()).await,
                Ok(Ok(()))
            )
        {
            tracing::warn!("failed to persist the last changes of the alerting state");
        }

        self.delivery.store.release_lease().await;
    }
}

/// Runs the dispatcher whenever this node holds the alerting lease, until shutdown.
async fn run_dispatcher(shared: Arc<DispatcherShared>) {
    let stop = &shared.delivery.stop;
    let store = &shared.delivery.store;
    loop {
        let records = tokio::select! {
            records = store.acquire_lease() => records,
            () = stop.cancelled() => return,
        };
        shared.encoded_changes.lock().clear();
        shared.unsaved.clear().await;
        shared
            .with_locked_alerting_state(|shared, core, now| {
                restore_alerting_state_on_lease_acquired(shared, core, records, now)
            })
            .await;

        let lease_lost = CancellationToken::new();
        tokio::select! {
            LeaseLost = dispatch_until_lease_lost(&shared, &lease_lost) => {}
            () = store.wait_for_lease_loss() => {}
            // At shutdown, keep the alerting state, so that in-flight notifications can finish and
            // their outcomes are persisted.
            () = stop.cancelled() => return,
        }

        lease_lost.cancel();
        let drop_state = |shared: &DispatcherShared, core: &mut DispatcherCore, _| {
            shared.holds_lease.send_replace(false);
            core.state = State::default();
        };
        shared.with_locked_alerting_state(drop_state).await;
        shared.metrics.holds_lease.set(0);
        tracing::info!("another node holds the alerting lease");
    }
}

impl DispatcherCore {
    /// Replaces the state with the one decoded from `records`. Logs and skips unreadable records.
    pub(crate) fn restore_state(&mut self, records: Vec<(Vec<u8>, Vec<u8>)>, now: i64) {
        let (mut state, errors) = State::from_records(records);
        state.is_built_in = self.state.is_built_in;
        self.state = state;
        for error in errors {
            tracing::error!(%error, "failed to read an alerting state record; skipping it");
        }
        self.state
            .resume_alerting_after_lease_takeover(&self.loaded.config, now);
    }
}

/// Resumes from the persisted `records` after this node has acquired the lease.
fn restore_alerting_state_on_lease_acquired(
    shared: &DispatcherShared,
    core: &mut DispatcherCore,
    records: Vec<(Vec<u8>, Vec<u8>)>,
    now: i64,
) {
    core.restore_state(records, now);
    // Restart the period of uninterrupted quorum after which alerts that were not resent expire:
    // until now, rules resent their alerts to the previous lease holder, so this node could not see
    // them.
    *shared.quorum.lock() = QuorumSpan::default();
    shared.holds_lease.send_replace(true);
    shared.serves_from_replica.store(false, Ordering::Relaxed);
    if shared.is_cluster_dispatcher {
        shared.metrics.holds_lease.set(1);
        let alerts = core.state.alerts.len();
        let silences = core.state.silences.len();
        tracing::info!(alerts, silences, "this node acquired the alerting lease");
    } else {
        core.state.postpone_flushes(now + BUILT_IN_RESUME_DELAY_MS);
    }
}

/// Flushes groups when they are due and removes outdated state periodically, until the lease is
/// lost.
async fn dispatch_until_lease_lost(
    shared: &Arc<DispatcherShared>,
    lease_lost: &CancellationToken,
) -> LeaseLost {
    let mut last_gc = Instant::now();
    let mut previous_now = i64::MIN;
    // The result of a check of the lease that has just ended.
    let mut lease = None;
    loop {
        let is_gc_due = last_gc.elapsed() >= GC_INTERVAL;

        let step = move |shared: &DispatcherShared,
                         DispatcherCore { state, loaded }: &mut DispatcherCore,
                         now: i64| {
            let started = Instant::now();
            if previous_now > now {
                state.rewind_future_timestamps(&loaded.config, now);
            }

            let quorum = *shared.quorum.lock();
            state.expire_alerts(&loaded.config, quorum, now);
            state.set_standby_delay_and_region_status(&shared.global.lock().standby);
            if lease.is_none() && state.is_any_end_due(now) {
                return None;
            }
            // A former holder gets no alerts, so they expire although their incidents last.
            let defers_ends = lease == Some(LeaseState::Unknown);
            let is_held = Arc::clone(&shared.hold_predicate.lock());
            state.key_region = (shared.delivery.region.for_incident_keys()).unwrap_or_default();
            let notifications =
                state.flush_groups_except_held_alerts(&loaded.config, now, &|alert| {
                    is_held(alert, now) || defers_ends && alert.is_resolved_and_needs_lease(now)
                });

            if is_gc_due {
                for LogKey {
                    group,
                    receiver,
                    integration,
                } in state.abandon_old_incidents(now)
                {
                    shared.metrics.abandoned_incidents.inc();
                    tracing::error!(%receiver, %integration, %group, "a receiver was removed or has not accepted a resolved notification for a day; close its incident by hand");
                }
                state.remove_expired_alerting_records(now);
            }
            if shared.is_cluster_dispatcher {
                update_alert_and_silence_gauges(&shared.metrics, state, now);
            }

            let until = |next: i64| Duration::from_millis(u64::try_from(next - now).unwrap_or(0));
            let wake = started
                + match state.next_group_flush_time() {
                    Some(next) => until(next).min(EXPIRY_CHECK_INTERVAL),
                    None if state.has_incidents() => EXPIRY_CHECK_INTERVAL,
                    None => GC_INTERVAL,
                };
            Some((
                notifications,
                Arc::clone(loaded),
                now,
                wake,
                started.elapsed(),
            ))
        };

        let Some((notifications, loaded, now, wake, step_duration)) =
            shared.with_locked_alerting_state(step).await
        else {
            lease = Some(
                shared
                    .delivery
                    .store
                    .verify_lease_is_held(PERSIST_TIMEOUT)
                    .await,
            );
            if lease == Some(LeaseState::Lost) {
                return LeaseLost;
            }
            continue;
        };
        previous_now = now;
        if is_gc_due {
            last_gc = Instant::now();
        }
        // Pages must not wait for a second timeout.
        let timeout = match lease.take() {
            Some(LeaseState::Unknown) => EXPIRY_CHECK_INTERVAL,
            _ => PERSIST_TIMEOUT,
        };
        let is_persisted = match tokio::time::timeout(timeout, shared.persist_changes()).await {
            Ok(Ok(())) => true,
            Ok(Err(LeaseLost)) => return LeaseLost,
            Err(_) => false,
        };

        for notification in notifications {
            let shared = Arc::clone(shared);
            let loaded = Arc::clone(&loaded);
            let lease_lost = lease_lost.clone();
            shared.tasks.clone().spawn(async move {
                send_notification(&shared, &loaded, &notification, is_persisted, &lease_lost).await
            });
        }

        // Each iteration scans all alerts. Sleeping as long as it took limits the loop to half of a
        // core, however often alerts change.
        tokio::time::sleep(step_duration.min(EXPIRY_CHECK_INTERVAL)).await;
        tokio::select! {
            () = tokio::time::sleep_until(wake) => {}
            () = shared.changed.notified() => {}
        }
    }
}

fn update_alert_and_silence_gauges(metrics: &Metrics, state: &State, now: i64) {
    metrics.groups.set(state.groups.len() as i64);
    let firing = state
        .alerts
        .values()
        .filter(|alert| !alert.is_resolved(now))
        .count();
    metrics
        .alerts
        .get_or_create(&StateLabel { state: "active" })
        .set(firing as i64);
    for silence_state in [
        SilenceState::Pending,
        SilenceState::Active,
        SilenceState::Expired,
    ] {
        let count = state
            .silences
            .values()
            .filter(|silence| silence.state_at(now) == silence_state)
            .count();
        metrics
            .silences
            .get_or_create(&StateLabel {
                state: silence_state.as_str(),
            })
            .set(count as i64);
    }
}
