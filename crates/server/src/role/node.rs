//! A cluster node: the order of its startup and shutdown. `wiring` connects its components.
//!
//! Startup: flags → configuration → listeners (so that a port in use fails immediately) → data
//! directory, WAL and groups → ingest, query, scraping → HTTP. Shutdown: not ready → scraping,
//! which peers take over → HTTP (requests in flight finish) → groups flush and close.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Result;
use api::web::WebSource;
use api::{Notifications, Readiness, ReadyState, RuntimeInfo, Settings};
use arc_swap::ArcSwap;
use backup::{BackgroundRestore, BackupScheduler};
use cardinality::Limiter;
use cold_storage::ColdStorage;
use config::LoadedConfig;
use config::flags::{ClusterFlags, ServeFlags};
use drift::ConfigComparison;
use futures::future::OptionFuture;
use ingest::Ingest;
use model::Labels;
use model::seam::{Clock, SystemClock};
use operator::Operator;
use prometheus_client::registry::Registry;
use query::Frontend;
use replication::Replication;
use statefulset::{StatefulSet, StatefulSetOptions};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio_util::sync::CancellationToken;

use super::flag_options::{api_settings, replication_config, url_path};
use super::process::ReloadState;
use super::remote_write::RemoteWriteRole;
use super::restore_guard::RestoreGuard;
use super::roles::Roles;
use super::rules::Rules;
use super::scraping::ScrapeCoordination;
use super::start::{self, Startup};

mod api_state;
mod peer_lists;
mod reload;
pub(super) mod retention;
mod rule_sink;
mod shared_definitions;
mod shutdown;
#[cfg(test)]
mod simulation;
mod statistics;
mod unused_files;
mod usage;
mod wiring;

/// The active configuration, and the components to which a reload applies a new one.
struct RunningNode {
    flags: ServeFlags,
    roles: Roles,
    current: ArcSwap<LoadedConfig>,
    /// On a node that ignores mistakes in rule and alerting files, the last configuration without any.
    last_valid_rules: parking_lot::Mutex<Option<LoadedConfig>>,
    /// The lock that ensures that only one configuration is applied at a time.
    apply_lock: tokio::sync::Mutex<()>,
    config_comparison: Arc<ConfigComparison>,
    readiness: Arc<Readiness>,
    scraper: Arc<scrape::Manager>,
    scraping: Arc<ScrapeCoordination>,
    /// Where the simulation writes the scrapes that it generates.
    #[cfg(test)]
    scrape_sink: Arc<dyn model::seam::SampleSink>,
    rules: Arc<Rules>,
    remote_write: Arc<RemoteWriteRole>,
    ingest: Arc<Ingest>,
    limiter: Arc<Limiter>,
    statistics: Arc<statistics::CardinalityStatistics>,
    frontend: Frontend,
    regions: query::Regions,
    operator: Operator,
    statefulset: Option<StatefulSet>,
    backups: BackupScheduler,
    restore: Arc<BackgroundRestore>,
    cold_storage: Arc<ColdStorage>,
    erasure: erasure::Erasure,
    replication: Arc<Replication>,
    restore_guard: Arc<RestoreGuard>,
    reload_state: Arc<ReloadState>,
    notifications: Arc<Notifications>,
    rejections: Arc<api::Rejections>,
    web: WebSource,
    clock: Arc<dyn Clock>,
    /// The fingerprint of the configuration file when it was first read, if auto-reload is enabled.
    initial_fingerprint: Option<u64>,
}

/// The web UI banner that is shown while the last reload has failed. The text is that of
/// Prometheus.
pub(super) const RELOAD_FAILED: &str = "Configuration reload has failed.";

/// The web UI banner that is shown while the node is stopping.
pub(super) const STOPPING: &str = "Isobar is shutting down and gracefully stopping all operations.";

/// How long a node that has caught up waits for the cluster's time before it starts without it.
const CLUSTER_TIME_TIMEOUT: Duration = Duration::from_secs(10);

/// The reason for a clean shutdown of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExitReason {
    /// The node received a request to stop.
    Stopped,
    /// The node must restart immediately.
    Restart,
}

/// Runs the node until it receives a request to stop, or must restart.
pub(super) async fn run_node(mut flags: ServeFlags, roles: Roles) -> Result<ExitReason> {
    let clock: Arc<dyn Clock> = Arc::new(SystemClock::new());
    let start_ms = clock.now_ms();
    // Check for a Prometheus data directory first: the Prometheus that owns it may still hold the
    // port, and a stateless node would open a subdirectory.
    replication::data_dir::reject_prometheus_dir(&flags.data_dir)?;
    let Startup {
        enabled,
        web,
        listeners,
        initial_fingerprint,
        loaded,
    } = start::bind_ports_and_load_config(&mut flags)?;
    let external_path = url_path(&flags.external_url);
    let type_and_unit_labels = enabled.engine.type_and_unit_labels;
    let delta_mode = enabled.otlp_delta_mode(false).map_err(anyhow::Error::msg)?;
    let mut settings = Settings {
        type_and_unit_labels,
        delta_mode,
        ..api_settings(&flags, &external_path, &loaded)?
    };
    flags.tenancy = settings.tenancy_enabled;

    let mut registry = super::new_registry_with_build_info();
    anyhow::ensure!(
        roles.store || flags.cluster.statefulset.is_none(),
        "--cluster.statefulset needs the role `store`"
    );
    let statefulset = connect_to_kubernetes_statefulset(&mut flags.cluster, &mut registry).await?;
    let peering = super::peering::bind_peer_port(&flags).await?;
    let mut config = replication_config(&flags, roles, &loaded, &settings.default_tenant)?;
    config.store.adds_zeros_at_start = enabled.zero_at_start;
    config.expects_all_nodes = statefulset
        .as_ref()
        .is_some_and(StatefulSet::expects_all_pods);

    // From here on, a stop signal leads to a clean shutdown.
    let signals = Signals::install_handlers()?;
    let replication = Replication::open(config, peering, Arc::clone(&clock), &mut registry).await?;
    settings.operator_token = api::OperatorToken::read_or_create(&flags.data_dir.join("operator.token"))
        .inspect_err(|error| tracing::warn!(%error, "failed to create operator.token; cluster operations need --web.enable-admin-api"))
        .ok();

    let prepared = wiring::PreparedNode {
        flags,
        roles,
        enabled,
        settings,
        loaded,
        web,
        initial_fingerprint,
        statefulset,
        notification_transport: None,
        local_clock: clock,
        start_ms,
    };
    let (node, parts, horizon_known) = Box::pin(prepared.build(replication, registry)).await?;
    Box::pin(serve_until_exit(
        &node,
        parts,
        listeners,
        signals,
        horizon_known,
    ))
    .await
}

/// Returns the StatefulSet that `flags` name, if any. Its size replaces
/// `--cluster.bootstrap-expect`, which `kubectl scale` does not update.
async fn connect_to_kubernetes_statefulset(
    flags: &mut ClusterFlags,
    registry: &mut Registry,
) -> Result<Option<StatefulSet>> {
    let options = flags
        .statefulset
        .clone()
        .map(|(namespace, name)| StatefulSetOptions {
            namespace,
            name,
            pod: flags.node_name.clone().unwrap_or_default(),
            kubeconfig: flags.kubeconfig.clone(),
            bootstrap_expect: flags.bootstrap_expect,
        });
    let Some(set) = StatefulSet::from_options_and_register_metrics(options, registry).await? else {
        return Ok(None);
    };

    flags.bootstrap_expect = set.bootstrap_expect();
    if flags.zone.is_empty() {
        flags.zone = set.read_zone().await;
    }
    if set.is_sole_bootstrap_node() {
        // A node with a join list never bootstraps alone.
        flags.join.clear();
    }
    Ok(Some(set))
}

/// Serves HTTP, becomes ready once the node has caught up, and shuts everything down when the node
/// must stop or restart.
async fn serve_until_exit(
    node: &Arc<RunningNode>,
    parts: api_state::ApiComponents,
    listeners: start::Listeners,
    signals: Signals,
    horizon_known: tokio::sync::oneshot::Receiver<()>,
) -> Result<ExitReason> {
    let RunningNode {
        flags,
        web,
        rules,
        replication,
        ..
    } = &**node;
    let metrics = parts.metrics.clone();
    let readiness = Arc::clone(&parts.readiness);
    let stop = parts.stop.clone();
    let state = node.start_api(parts);

    let drained = CancellationToken::new();
    let server = start::spawn_http_server(listeners, state, metrics, flags, web, &drained);
    let first_address = flags
        .listen
        .first()
        .map_or(String::new(), SocketAddr::to_string);
    tracing::info!(address = %first_address, "serving HTTP; not ready yet");
    // Notify systemd before the node is ready: a cluster node waits for its peers, and the command
    // that starts the service must not block that long.
    super::systemd::notify_service_manager("READY=1");

    let started = async {
        node.become_ready(horizon_known).await?;
        let addresses = flags
            .listen
            .iter()
            .map(SocketAddr::to_string)
            .collect::<Vec<_>>()
            .join(",");
        tracing::info!(address = %first_address, all = %addresses, "ready to serve");
        anyhow::Ok(())
    };

    let backup_schedule = || node.current.load().isobar.backup.clone();
    let run_until_failure = async {
        if let Err(error) = started.await {
            return error;
        }
        let backups = Box::pin(node.backups.run_scheduled_backup_loop(backup_schedule));
        let cold_storage = Box::pin(node.cold_storage.run());
        let restore = Box::pin(
            node.restore
                .run(|| node.current.load().isobar.restore.clone()),
        );
        let erasure = Box::pin(node.erasure.run());
        let (never, ..) = tokio::join!(
            node.run_background_tasks(),
            backups,
            cold_storage,
            restore,
            erasure
        );
        match never {}
    };
    let resized = OptionFuture::from(
        node.statefulset
            .as_ref()
            .map(|set| set.reconcile_members_periodically(replication)),
    );
    let outcome = tokio::select! {
        Some(()) = resized => Ok(ExitReason::Restart),
        stopped = wait_for_stop(signals, node, &stop) => stopped.map(|()| ExitReason::Stopped),
        reason = replication.wait_for_restart_request() => {
            tracing::error!(%reason, "the database is corrupt, and other nodes have all its data; restarting this node without it");
            Ok(ExitReason::Restart)
        }
        reason = replication.wait_until_removed() => {
            tracing::warn!(%reason, "restarting to join the cluster again");
            Ok(ExitReason::Restart)
        }
        error = run_until_failure => Err(error),
        never = Box::pin(node.cold_storage.start_lost_shards_periodically()) => match never {},
    };

    readiness.set_lifecycle_state(ReadyState::Stopping);
    rules.stop_built_in_alerts();
    let will_restart = matches!(outcome, Ok(ExitReason::Restart));
    match node.shut_down(server, &drained, will_restart).await {
        // The database of a corrupt or removed node cannot be flushed, and its data is not needed.
        Err(error) if will_restart => {
            tracing::warn!(error = %format!("{error:#}"), "shutdown was not clean")
        }
        result => result?,
    }
    outcome
}

impl RunningNode {
    /// Returns the state of the API, and lets other nodes forward requests to it.
    fn start_api(self: &Arc<Self>, parts: api_state::ApiComponents) -> api::ApiState {
        let state = api_state::build_api_state(self, parts);
        (self.rules).register_forward_handler(api::ForwardedRequestHandler::new(state.clone()));
        state
    }

    /// Waits until the node has caught up, applies its configuration, and marks it as ready.
    async fn become_ready(&self, horizon_known: tokio::sync::oneshot::Receiver<()>) -> Result<()> {
        tokio::select! {
            () = wait_until_raft_groups_catch_up(&self.replication) => {}
            never = self.rules.enable_built_in_alerts_if_startup_is_slow(|| self.startup_config_with_saved_objects(), &self.scraper) => match never {},
        }
        self.config_comparison
            .publish_tenancy_settings_at_startup()
            .await;
        wait_for_cluster_time(&self.replication).await;
        self.scraper.restore_buffered_scrapes().await;
        self.apply_config_at_startup().await?;
        if tokio::time::timeout(retention::HORIZON_TIMEOUT, horizon_known)
            .await
            .is_err()
        {
            tracing::warn!(
                "too few members report their time; samples of any age are accepted until they do"
            );
        }

        retention::log_retention_policy(
            &retention::requested_retention_settings(&self.flags, &self.current.load()),
            &self.replication,
        );
        self.readiness.set_lifecycle_state(ReadyState::Ready);
        Ok(())
    }
}

/// Waits, logging the progress, until this node belongs to a cluster and each of its groups either
/// accepts reads and writes or has failed to start. A failed group is named in the log and in each
/// request that needs it; the other groups keep serving.
async fn wait_until_raft_groups_catch_up(replication: &Replication) {
    while !replication.wait_caught_up(Duration::from_secs(2)).await {
        let progress = replication.startup_progress();
        if progress.waiting_reason.is_empty()
            && progress.ready + progress.failed.len() >= progress.groups
        {
            for (group, reason) in &progress.failed {
                tracing::error!(%group, %reason, "failed to start a Raft group; its data is not served");
            }
            return;
        }

        let ready = progress.ready;
        let groups = progress.groups;
        let left = progress.entries_left;
        tracing::info!(ready, groups, entries_left = left, waits_for = %progress.waiting_reason, "not caught up yet");
        if !progress.failed.is_empty() {
            // With a failed group, `wait_caught_up` returns immediately, so sleep to avoid a busy
            // loop.
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    }
}

/// Waits until this node knows the cluster's time, so that its first scrape has the right timestamp.
async fn wait_for_cluster_time(replication: &Replication) {
    let deadline = tokio::time::Instant::now() + CLUSTER_TIME_TIMEOUT;
    while !replication.knows_cluster_time() {
        if tokio::time::Instant::now() >= deadline {
            tracing::warn!(
                "too few storage nodes report their time; using this node's clock until they do"
            );
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// The Unix signals that the node handles. After [`Signals::install_handlers`] they no longer
/// terminate the process by themselves.
pub(super) struct Signals {
    terminate: Signal,
    interrupt: Signal,
    hangup: Signal,
}

impl Signals {
    pub(super) fn install_handlers() -> Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hangup: signal(SignalKind::hangup())?,
        })
    }

    /// Waits for the next signal or for `stop`. Returns `true` for SIGHUP, which requests a reload,
    /// and `false` if the process must stop.
    pub(super) async fn wait_for_reload_or_stop(&mut self, stop: &CancellationToken) -> bool {
        tokio::select! {
            _ = self.terminate.recv() => false,
            _ = self.interrupt.recv() => false,
            () = stop.cancelled() => false,
            _ = self.hangup.recv() => true,
        }
    }
}

/// Returns when SIGTERM, SIGINT or `/-/quit` requests a stop. Reloads on SIGHUP in the meantime.
async fn wait_for_stop(
    mut signals: Signals,
    node: &Arc<RunningNode>,
    stop: &CancellationToken,
) -> Result<()> {
    let reload_requested = tokio::sync::Notify::new();
    // Reloads run in a separate future: one may wait for a quorum, and the node must still react to
    // SIGTERM.
    let reloads = async {
        loop {
            reload_requested.notified().await;
            // The result can be ignored, because `reload_config` logs and counts it.
            let _ = node.reload_config().await;
        }
    };

    let stopped = async {
        while signals.wait_for_reload_or_stop(stop).await {
            reload_requested.notify_one();
        }
        if let Some(set) = &node.statefulset {
            set.wait_until_safe_to_stop(&node.replication).await;
        }
    };

    tokio::select! {
        () = stopped => Ok(()),
        never = reloads => never,
    }
}

/// Returns `global.external_labels` as a label set. The set is empty if the node queries several
/// regions, whose series do not belong to this cluster.
pub(super) fn external_labels(loaded: &LoadedConfig) -> Labels {
    if !loaded.isobar.regions.is_empty() {
        return Labels::empty();
    }
    Labels::from_pairs(loaded.global.external_labels.iter()).unwrap_or_default()
}

/// Returns the source of this node's metrics for self-scrapes.
pub(super) fn self_scrape_metrics(registry: &Arc<OnceLock<Arc<Registry>>>) -> scrape::OwnMetrics {
    let registry = Arc::clone(registry);
    scrape::OwnMetrics::new(move |accept| {
        let registry = registry.get().ok_or("the node is starting")?;
        let (content_type, text) = api::encode_own_metrics(registry, accept)
            .map_err(|e| format!("error writing metrics: {e}"))?;
        Ok(scrape::SelfScrapeResponse {
            content_type: content_type.into(),
            body: text.into_bytes(),
        })
    })
}

/// Returns the runtime information that is constant for the lifetime of the process.
pub(super) fn collect_process_runtime_info(start_ms: i64) -> RuntimeInfo {
    RuntimeInfo {
        start_ms,
        working_dir: std::env::current_dir().map_or(String::new(), |d| d.display().to_string()),
        hostname: std::fs::read_to_string("/proc/sys/kernel/hostname")
            .unwrap_or_default()
            .trim()
            .to_owned(),
        threads: std::thread::available_parallelism().map_or(1, usize::from),
        ..RuntimeInfo::default()
    }
}
