//! The dispatcher: owns the state while it holds the lease from [`AlertStateStore`], wakes when a group is due, and starts
//! deliveries.
//!
//! Work on the state grows with the number of alerts and silences. It runs on a blocking thread and is awaited, because the
//! runtime's threads also serve writes and health checks.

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
use crate::notification::{Fallbacks, tell};
use crate::silence::SilenceState;
use crate::state::{QuorumSpan, RecordChange, State};
use crate::state_store::{AlertStateStore, LeaseCheckedStore, LeaseLost, PendingChanges};
use crate::templates::NotificationTemplates;

/// While there are alerts, their expiry is checked this often.
const EXPIRY_CHECK: Duration = Duration::from_secs(1);
/// Old things are forgotten this often.
const CLEANING: Duration = Duration::from_secs(60);
/// For so long notifications wait until it is written down that they are sent.
const PATIENCE: Duration = Duration::from_secs(10);
/// How long a node that stops waits until its last changes are written.
const FAREWELL: Duration = Duration::from_secs(3);
/// A client may come again after this long.
pub(crate) const RETRY: Duration = Duration::from_secs(2);

/// A configuration in force.
pub(crate) struct ActiveConfig {
    pub(crate) config: Config,
    pub(crate) texts: Arc<NotificationTemplates>,
}

impl ActiveConfig {
    /// The templates for a route.
    pub(crate) fn templates(&self, route: &str) -> &Arc<NotificationTemplates> {
        self.config.tenants.of_route(route).map_or(&self.texts, |own| &own.templates)
    }
}

/// What changes together, since groups are known by the routes of the configuration.
pub(crate) struct DispatcherCore {
    pub(crate) state: State,
    pub(crate) loaded: Arc<ActiveConfig>,
}

pub(crate) struct DispatcherShared {
    pub(crate) core: Arc<tokio::sync::Mutex<DispatcherCore>>,
    /// The latest configuration; `core` follows when it is used next.
    pub(crate) loaded: Mutex<Arc<ActiveConfig>>,
    pub(crate) courier: DeliveryContext,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) metrics: Metrics,
    pub(crate) stands: Fallbacks,
    pub(crate) quorum: Mutex<QuorumSpan>,
    pub(crate) hold: Mutex<HoldPredicate>,
    pub(crate) global: Mutex<GlobalAlerts>,
    /// Whether this node does the alerting.
    pub(crate) here: watch::Sender<bool>,
    /// It does not, and the state is a copy of this node's replica, to be shown while there is no quorum.
    pub(crate) shows_replica: AtomicBool,
    /// Something may be due earlier than was thought.
    pub(crate) changed: Notify,
    /// It has the alerts of the cluster, which the gauges describe, and not the built-in ones of this node.
    of_cluster: bool,
    started: AtomicBool,
    /// Changes between the state and `unsaved`: they must outlive a caller that gives up.
    encoded: Mutex<BTreeMap<Vec<u8>, Option<Vec<u8>>>>,
    unsaved: PendingChanges,
    tasks: TaskTracker,
    #[cfg(feature = "seeded_bugs")]
    unlogged: bool,
}

impl DispatcherShared {
    pub(crate) fn new(
        around: &AlertingDependencies,
        memory: Arc<dyn AlertStateStore>,
        metrics: Metrics,
        of_cluster: bool,
    ) -> Arc<Self> {
        let courier = DeliveryContext {
            transport: Arc::clone(&around.transport),
            memory: Arc::new(LeaseCheckedStore::new(memory, Arc::clone(&around.clock))),
            clock: Arc::clone(&around.clock),
            external_url: around.external_url.clone(),
            stop: CancellationToken::new(),
        };
        let loaded = Arc::new(ActiveConfig { config: Config::nobody(), texts: Arc::default() });
        Arc::new(Self {
            core: Arc::new(DispatcherCore { state: State::default(), loaded: Arc::clone(&loaded) }.into()),
            loaded: Mutex::new(loaded),
            courier,
            clock: Arc::clone(&around.clock),
            metrics,
            stands: Fallbacks::default(),
            quorum: Mutex::default(),
            hold: Mutex::new(Arc::new(|_, _| false)),
            global: Mutex::default(),
            here: watch::Sender::new(false),
            shows_replica: AtomicBool::new(false),
            changed: Notify::new(),
            of_cluster,
            started: AtomicBool::new(false),
            encoded: Mutex::default(),
            unsaved: PendingChanges::default(),
            tasks: TaskTracker::new(),
            #[cfg(feature = "seeded_bugs")]
            unlogged: around.unlogged,
        })
    }

    /// Begins to run, unless it has.
    pub(crate) fn start(self: &Arc<Self>) {
        if !self.started.swap(true, Ordering::Relaxed) {
            self.tasks.spawn(run(Arc::clone(self)));
        }
    }

    pub(crate) fn is_here(&self) -> bool {
        *self.here.borrow()
    }

    /// Runs `work` on the state, with the time. Once begun, it is finished even if the caller gives up.
    pub(crate) async fn with_core<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self, &mut DispatcherCore, i64) -> T + Send + 'static,
    ) -> T {
        let (shared, mut core) = (Arc::clone(self), Arc::clone(&self.core).lock_owned().await);
        let done = tokio::task::spawn_blocking(move || {
            let (loaded, now) = (Arc::clone(&shared.loaded.lock()), shared.clock.now_ms());
            if !Arc::ptr_eq(&loaded, &core.loaded) {
                // Each configuration of the operator comes with its own templates.
                if Arc::ptr_eq(&loaded.texts, &core.loaded.texts) {
                    let before = Arc::clone(&core.loaded);
                    core.state.reroute_tenants(&before.config, &loaded.config, now);
                } else {
                    core.state.reroute(&loaded.config, now);
                }
                core.loaded = loaded;
            }
            work(&shared, &mut core, now)
        });
        match done.await.map_err(tokio::task::JoinError::try_into_panic) {
            Ok(value) => value,
            Err(Ok(panic)) => std::panic::resume_unwind(panic),
            // The runtime shuts down, and drops this task too.
            Err(Err(_)) => std::future::pending().await,
        }
    }

    fn changes(&self, state: &mut State) -> Vec<RecordChange> {
        #[cfg(feature = "seeded_bugs")]
        if self.unlogged {
            // What has changed, but for what became of notifications: a bug.
            let is_outcome = |(key, value): &RecordChange| {
                key.starts_with(b"known/") || key.starts_with(b"sending/") && value.is_none()
            };
            return state.changes().into_iter().filter(|change| !is_outcome(change)).collect();
        }
        state.changes()
    }

    /// Returns when everything that has changed so far is safe.
    async fn save(self: &Arc<Self>) -> Result<(), LeaseLost> {
        let encode = |shared: &Self, core: &mut DispatcherCore, _| {
            let changes = shared.is_here().then(|| shared.changes(&mut core.state)).ok_or(LeaseLost)?;
            let mut changes = BTreeMap::from_iter(changes);
            shared.encoded.lock().append(&mut changes);
            Ok(())
        };
        self.with_core(encode).await?;
        self.unsaved.write(&*self.courier.memory, || std::mem::take(&mut *self.encoded.lock())).await
    }

    /// As [`DispatcherShared::save`], for somebody who waits for an answer.
    pub(crate) async fn saved(self: &Arc<Self>) -> Result<(), Failure> {
        match tokio::time::timeout(PATIENCE, self.save()).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(LeaseLost)) => {
                Err(Failure::unavailable("another node now holds the alerting lease", RETRY))
            }
            Err(_) => Err(Failure::unavailable("alerting state cannot be persisted at the moment", RETRY)),
        }
    }

    /// Stops. What is being sent has a few seconds to arrive; then another node may do the alerting.
    pub(crate) async fn shutdown(self: &Arc<Self>) {
        self.courier.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
        let last = async {
            self.save().await?;
            self.with_core(|_, core, now| core.state.record_ends(now)).await;
            self.save().await
        };
        if self.is_here() && !matches!(tokio::time::timeout(FAREWELL, last).await, Ok(Ok(()))) {
            tracing::warn!("failed to persist the last changes of the alerting state");
        }
        self.courier.memory.give_back().await;
    }
}

/// Does the alerting whenever this node has the right to.
async fn run(shared: Arc<DispatcherShared>) {
    let (stop, memory) = (&shared.courier.stop, &shared.courier.memory);
    loop {
        let records = tokio::select! {
            records = memory.begin() => records,
            () = stop.cancelled() => return,
        };
        shared.encoded.lock().clear();
        shared.unsaved.clear().await;
        shared.with_core(|shared, core, now| begin(shared, core, records, now)).await;
        let over = CancellationToken::new();
        tokio::select! {
            LeaseLost = work(&shared, &over) => {}
            () = memory.ended() => {}
            // What is under way may end, and is written down.
            () = stop.cancelled() => return,
        }
        over.cancel();
        let end = |shared: &DispatcherShared, core: &mut DispatcherCore, _| {
            shared.here.send_replace(false);
            core.state = State::default();
        };
        shared.with_core(end).await;
        shared.metrics.here.set(0);
        tracing::info!("another node holds the alerting lease");
    }
}

impl DispatcherCore {
    /// Makes the state that of `records`.
    pub(crate) fn restore(&mut self, records: Vec<(Vec<u8>, Vec<u8>)>, now: i64) {
        let errors;
        (self.state, errors) = State::remembered(records);
        for error in errors {
            tracing::error!(%error, "failed to read an alerting state record; skipping it");
        }
        self.state.take_over(&self.loaded.config, now);
    }
}

/// Goes on from what is remembered.
fn begin(shared: &DispatcherShared, core: &mut DispatcherCore, records: Vec<(Vec<u8>, Vec<u8>)>, now: i64) {
    core.restore(records, now);
    // Resends before now went to another node.
    *shared.quorum.lock() = QuorumSpan::default();
    shared.here.send_replace(true);
    shared.shows_replica.store(false, Ordering::Relaxed);
    if shared.of_cluster {
        shared.metrics.here.set(1);
        let (alerts, silences) = (core.state.alerts.len(), core.state.silences.len());
        tracing::info!(alerts, silences, "this node acquired the alerting lease");
    }
}

/// Wakes when a group is due, and now and then to clean up.
async fn work(shared: &Arc<DispatcherShared>, over: &CancellationToken) -> LeaseLost {
    let mut cleaned = Instant::now();
    let mut before = i64::MIN;
    loop {
        let cleans = cleaned.elapsed() >= CLEANING;
        if cleans {
            cleaned = Instant::now();
        }
        let step = move |shared: &DispatcherShared,
                         DispatcherCore { state, loaded }: &mut DispatcherCore,
                         now: i64| {
            let began = Instant::now();
            if before > now {
                state.turn_back(&loaded.config, now);
            }
            let quorum = *shared.quorum.lock();
            state.expire(&loaded.config, quorum, now);
            state.set_standby(&shared.global.lock().standby);
            let is_held = Arc::clone(&shared.hold.lock());
            let notifications = state.flush_unless_held(&loaded.config, now, &|alert| is_held(alert, now));
            if cleans {
                state.clean(now);
            }
            if shared.of_cluster {
                measure(&shared.metrics, state, now);
            }
            let until = |next: i64| Duration::from_millis(u64::try_from(next - now).unwrap_or(0));
            let wake = began + state.next_flush().map_or(CLEANING, |next| until(next).min(EXPIRY_CHECK));
            (notifications, Arc::clone(loaded), now, wake, began.elapsed())
        };
        let (notifications, loaded, now, wake, took) = shared.with_core(step).await;
        before = now;
        let written = match tokio::time::timeout(PATIENCE, shared.save()).await {
            Ok(Ok(())) => true,
            Ok(Err(LeaseLost)) => return LeaseLost,
            Err(_) => false,
        };
        for notification in notifications {
            let (shared, loaded, over) = (Arc::clone(shared), Arc::clone(&loaded), over.clone());
            shared
                .tasks
                .clone()
                .spawn(async move { tell(&shared, &loaded, &notification, written, &over).await });
        }
        // A step scans all alerts: however often they change, steps take at most half of a core.
        tokio::time::sleep(took.min(EXPIRY_CHECK)).await;
        tokio::select! {
            () = tokio::time::sleep_until(wake) => {}
            () = shared.changed.notified() => {}
        }
    }
}

fn measure(metrics: &Metrics, state: &State, now: i64) {
    metrics.groups.set(state.groups.len() as i64);
    let firing = state.alerts.values().filter(|alert| !alert.is_resolved(now)).count();
    metrics.alerts.get_or_create(&StateLabel { state: "active" }).set(firing as i64);
    for silence in [SilenceState::Pending, SilenceState::Active, SilenceState::Expired] {
        let count = state.silences.values().filter(|other| other.state(now) == silence).count();
        metrics.silences.get_or_create(&StateLabel { state: silence.as_str() }).set(count as i64);
    }
}
