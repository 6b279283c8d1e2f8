//! A cluster node: its wiring, and the order of startup and shutdown.
//!
//! Startup: flags → configuration → listeners (so that a port in use fails immediately) → data directory, WAL and groups →
//! ingest, query, scraping → HTTP. Shutdown: not ready → scraping, which peers take over → HTTP (requests in flight finish)
//! → groups flush and close.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context as _, Result};
use api::web::WebSource;
use api::{Notifications, Readiness, ReadyState, RuntimeInfo, Settings};
use arc_swap::ArcSwap;
use cardinality::Limiter;
use config::flags::{Millis, ServeFlags};
use config::{LoadedConfig, features};
use futures::future::OptionFuture;
use ingest::Ingest;
use model::regex::Regex;
use model::seam::{Clock, ShardReader, ShardWriter, SystemClock};
use model::{Labels, TenantId};
use prometheus_client::registry::Registry;
use query::Frontend;
use replication::Replication;
use replication::data_dir::MembershipState;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio_util::sync::CancellationToken;

use super::agreement::ConfigComparison;
use super::availability::Availability;
use super::operator::Operator;
use super::process::ReloadState;
use super::remote_write::RemoteWriteRole;
use super::restored::RestoreGuard;
use super::roles::Roles;
use super::rules::{Cluster, Rules};
use super::scraping::Scraping;
use super::start::{self, OpenedNode};
use super::statefulset::StatefulSet;

mod backups;
mod interface;
mod peer_lists;
mod reload;
pub(super) mod retention;
mod rule_sink;
mod statistics;
mod stop;
mod usage;

/// The configuration in force, and how another takes its place.
struct Configuration {
    flags: ServeFlags,
    roles: Roles,
    current: ArcSwap<LoadedConfig>,
    /// Held while a configuration is applied.
    applying: tokio::sync::Mutex<()>,
    agreement: Arc<ConfigComparison>,
    readiness: Arc<Readiness>,
    scraper: Arc<scrape::Manager>,
    scraping: Arc<Scraping>,
    rules: Arc<Rules>,
    sending: Arc<RemoteWriteRole>,
    ingest: Arc<Ingest>,
    limiter: Arc<Limiter>,
    statistics: Arc<statistics::CardinalityStatistics>,
    frontend: Frontend,
    regions: query::Regions,
    operator: Operator,
    statefulset: Option<StatefulSet>,
    backups: backups::BackupMetrics,
    replication: Arc<Replication>,
    restored: Arc<RestoreGuard>,
    state: Arc<ReloadState>,
    notifications: Arc<Notifications>,
    web: WebSource,
    clock: Arc<dyn Clock>,
    /// What the file was when it was read first, where changes of it are followed.
    first_seen: Option<u64>,
}

/// Shown at the top of pages while the last load of the configuration had failed; upstream's text.
pub(super) const RELOAD_FAILED: &str = "Configuration reload has failed.";

/// Shown at the top of pages while the node stops.
pub(super) const STOPPING: &str = "Isobar is shutting down and gracefully stopping all operations.";

/// How a node ended in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExitReason {
    /// It was told to.
    Stopped,
    /// It is to start again at once.
    StartsAgain,
}

/// Runs the node until it is told to stop, or has to start again.
pub(super) async fn run(mut flags: ServeFlags, roles: Roles) -> Result<ExitReason> {
    let clock: Arc<dyn Clock> = Arc::new(SystemClock::new());
    let start_ms = clock.now_ms();
    // First: the Prometheus that owns the directory may still hold the port, and a stateless node would open a subdirectory.
    replication::data_dir::reject_prometheus_dir(&flags.data_dir)?;
    let OpenedNode { enabled, web, listeners, first_seen, mut loaded } = start::open(&mut flags)?;
    let external_path = path_of(&flags.external_url);
    let typed = enabled.engine.type_and_unit_labels;
    let delta_mode = enabled.delta_mode(false).map_err(anyhow::Error::msg)?;
    let settings =
        Settings { type_and_unit_labels: typed, delta_mode, ..settings(&flags, &external_path, &loaded)? };
    flags.tenancy = settings.tenancy;

    let mut registry = Registry::default();
    anyhow::ensure!(
        roles.store || flags.cluster.statefulset.is_none(),
        "--cluster.statefulset needs the role `store`"
    );
    let statefulset = StatefulSet::open(&mut flags.cluster, &mut registry).await?;
    let peering = super::peering::bind(&flags).await?;
    let config = replication_config(&flags, roles, &loaded, &settings.default_tenant)?;
    // Who asks for a stop from here on gets a clean one.
    let signals = Signals::heed()?;
    let replication = Replication::open(config, peering, Arc::clone(&clock), &mut registry).await?;
    let queries = query_config(&flags, enabled);
    tokio::spawn(queries.memory.clone().watch());
    let query_memory = queries.memory.clone();
    let limiter = Limiter::start(
        &replication,
        Arc::clone(&loaded.isobar.limits),
        flags.sizes.resolve().memory_limit,
        move || query_memory.footprint(),
        &mut registry,
    );
    let writer: Arc<dyn ShardWriter> = Arc::clone(&replication) as _;
    let reader: Arc<dyn ShardReader> = Arc::clone(&replication) as _;
    let limits = ingest::Limits {
        cache_bytes: flags.sizes.resolve().series_cache as usize,
        ..ingest::Limits::default()
    };
    let ingest = Ingest::new(writer, replication.shard_map(), limits, Arc::clone(&clock), &mut registry);
    let ingest = Arc::new(ingest);
    ingest.set_max_connections(flags.max_connections);
    // Before the first write, which would otherwise be stored with its replica label.
    ingest.set_ha(&loaded.isobar.ha);
    ingest.set_tenant_limits(&loaded.isobar.limits);
    let (begins, ages_are_known) = tokio::sync::oneshot::channel();
    tokio::spawn(retention::follow(
        Arc::clone(&replication),
        Arc::clone(&ingest),
        Arc::clone(&clock),
        begins,
    ));
    let restored = RestoreGuard::new(&replication, &settings, &mut registry);
    restored.restrict(&mut loaded);
    let queue = (flags.data_dir.join("remote-write"), Some(&replication));
    let sending = Arc::new(RemoteWriteRole::new(&flags, queue, &clock, &mut registry));
    // Not later: what comes before the configuration is in force is to be sent on too.
    let receivers = sending.prepare(&loaded.remote_write).or_else(|error| {
        loaded = start::fall_back(&flags, &web, error)?;
        restored.restrict(&mut loaded);
        sending.prepare(&loaded.remote_write).map_err(anyhow::Error::msg)
    })?;
    sending.apply(receivers).await.map_err(anyhow::Error::msg)?;
    let sink = sending.tap(Some(Arc::clone(&ingest) as _), settings.default_tenant.clone());
    let frontend = Frontend::new(reader, queries, Arc::clone(&clock), &mut registry);
    frontend.set_limits(&loaded.isobar.limits);
    replication.answer_fragments(Arc::new(query::Leaf::new(frontend.clone())));
    // The registry is complete only when everything is built; no scrape begins before.
    let complete: Arc<OnceLock<Arc<Registry>>> = Arc::default();
    let options = scrape::Options {
        own: Some(own_metrics(&complete)),
        forward: Some(sending.forwarder()),
        tenant: settings.default_tenant.clone(),
        offset_seed: scrape::Options::seed_of(&replication.node().to_string()),
        external_url: external_url(&flags),
        type_and_unit_labels: typed,
        ..scrape::Options::default()
    };
    let scrape_sink = restored.observe(Arc::clone(&ingest) as _);
    let scraper = Arc::new(scrape::Manager::new(options, scrape_sink, Arc::clone(&clock), &mut registry));
    let scraping = Scraping::new(&replication);
    scraper.share(Arc::clone(&scraping) as _);
    let (readiness, notifications): (Arc<Readiness>, Arc<Notifications>) = Default::default();
    let shown = (Arc::clone(&readiness), Arc::clone(&notifications));
    let agreement = ConfigComparison::new(&replication, &flags, roles, &settings, shown, &mut registry);
    let regions = regions(&replication, frontend.config(), &settings, &clock, &mut registry);
    let cluster = Cluster {
        federation: regions.reader(),
        duties: replication.duties(),
        clock: replication.agreed_clock(),
        availability: Availability::start(&replication, Arc::clone(&notifications)),
        restored: Arc::clone(&restored),
        may_alert: agreement.may_alert(),
        suspended: agreement.suspended(),
        rules_unassigned: agreement.rules_unassigned(),
    };
    let tenant = settings.default_tenant.clone();
    let rule_sink = rule_sink::RuleSink { inner: Arc::clone(&sink), replication: Arc::clone(&replication) };
    let rules = Rules::new(&flags, roles, &frontend, Arc::new(rule_sink), cluster, tenant, &mut registry);
    let rules = Arc::new(rules.map_err(anyhow::Error::msg)?);

    let configuration = Arc::new(Configuration {
        flags: flags.clone(),
        roles,
        current: ArcSwap::from_pointee(loaded),
        applying: tokio::sync::Mutex::default(),
        ingest: Arc::clone(&ingest),
        statistics: statistics::CardinalityStatistics::start(&replication, &frontend, &limiter),
        limiter,
        agreement,
        readiness,
        scraper: Arc::clone(&scraper),
        scraping,
        rules: Arc::clone(&rules),
        sending: Arc::clone(&sending),
        frontend: frontend.clone(),
        operator: Operator::new(&::operator::Kind::ALL, &scraper, frontend.config().parser, &mut registry),
        regions,
        statefulset,
        backups: backups::BackupMetrics::new(&mut registry),
        replication: Arc::clone(&replication),
        restored,
        state: Arc::default(),
        notifications,
        web: Arc::clone(&web),
        clock: Arc::clone(&clock),
        first_seen,
    });

    let parts = interface::InterfaceParts::new(&configuration, registry, sink, settings, start_ms);
    // Set once, here.
    let _ = complete.set(Arc::clone(&parts.registry));
    Box::pin(serve(&configuration, parts, listeners, signals, ages_are_known)).await
}

/// Answers HTTP, becomes ready once the node has caught up, and stops everything when it is time.
async fn serve(
    configuration: &Arc<Configuration>,
    parts: interface::InterfaceParts,
    listeners: Vec<tokio::net::TcpListener>,
    signals: Signals,
    ages_are_known: tokio::sync::oneshot::Receiver<()>,
) -> Result<ExitReason> {
    let Configuration { flags, web, rules, replication, .. } = &**configuration;
    let (metrics, readiness, stop) =
        (parts.metrics.clone(), Arc::clone(&parts.readiness), parts.stop.clone());
    let state = interface::state(configuration, parts);
    rules.answer(api::ForwardedRequestHandler::new(state.clone()));
    let drained = CancellationToken::new();
    let server = start::serve(listeners, state, metrics, flags, web, &drained);
    let first = flags.listen.first().map_or(String::new(), SocketAddr::to_string);
    tracing::info!(address = %first, "serving HTTP; not ready yet");
    // Not later: a node of several waits for the others, and who starts it must not.
    super::notify::tell("READY=1");
    let started = async {
        tokio::select! {
            () = wait_until_caught_up(replication) => {}
            never = rules.while_starting(&configuration.current, &configuration.scraper) => match never {},
        }
        configuration.agreement.begin().await;
        configuration.apply_at_startup().await?;
        if tokio::time::timeout(retention::PATIENCE, ages_are_known).await.is_err() {
            tracing::warn!(
                "too few members report their time; samples of any age are accepted until they do"
            );
        }
        retention::log(&retention::asked(flags, &configuration.current.load()), replication);
        readiness.set(ReadyState::Ready);
        let shown = flags.listen.iter().map(SocketAddr::to_string).collect::<Vec<_>>().join(",");
        tracing::info!(address = %first, all = %shown, "ready to serve");
        anyhow::Ok(())
    };
    let resized = OptionFuture::from(configuration.statefulset.as_ref().map(|set| set.follow(replication)));
    let outcome = tokio::select! {
        Some(()) = resized => Ok(ExitReason::StartsAgain),
        stopped = wait_for_stop(signals, configuration, &stop) => stopped.map(|()| ExitReason::Stopped),
        reason = replication.starts_again() => {
            tracing::error!(%reason, "the database is corrupt, and other nodes have all its data; restarting this node without it");
            Ok(ExitReason::StartsAgain)
        }
        reason = replication.forgotten() => Err(anyhow::Error::msg(reason)),
        failed = async { match started.await { Ok(()) => match tokio::join!(configuration.follow_changes(), Box::pin(configuration.run_backups())).0 {}, Err(error) => error } } => Err(failed),
    };
    readiness.set(ReadyState::Stopping);
    rules.stop_quorum_alert();
    let again = matches!(outcome, Ok(ExitReason::StartsAgain));
    match configuration.shut_down(server, &drained, again).await {
        // What is damaged cannot be flushed, and is not needed.
        Err(error) if again => tracing::warn!(error = %format!("{error:#}"), "shutdown was not clean"),
        ended => ended?,
    }
    outcome
}

/// Returns when this node belongs to a cluster and every group of it takes reads and writes, or cannot start at all; says
/// how far that is. What cannot start is named in the log and in each request that needs it; the other groups serve.
async fn wait_until_caught_up(replication: &Replication) {
    while !replication.wait_caught_up(Duration::from_secs(2)).await {
        let progress = replication.progress();
        if progress.waits_for.is_empty() && progress.ready + progress.failed.len() >= progress.groups {
            for (group, reason) in &progress.failed {
                tracing::error!(%group, %reason, "failed to start a Raft group; its data is not served");
            }
            return;
        }
        let (ready, groups, left) = (progress.ready, progress.groups, progress.entries_left);
        tracing::info!(ready, groups, entries_left = left, waits_for = %progress.waits_for, "not caught up yet");
        if !progress.failed.is_empty() {
            // With a failed group the wait above returns at once.
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    }
}

/// The signals that the node heeds; from [`Signals::heed`] on they end nothing by themselves.
pub(super) struct Signals {
    terminate: Signal,
    interrupt: Signal,
    hangup: Signal,
}

impl Signals {
    pub(super) fn heed() -> Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hangup: signal(SignalKind::hangup())?,
        })
    }

    /// Waits for the next of them, or for `stop`. True for SIGHUP: the configuration is to be loaded again; else the process is
    /// to stop.
    pub(super) async fn wants_reload(&mut self, stop: &CancellationToken) -> bool {
        tokio::select! {
            _ = self.terminate.recv() => false,
            _ = self.interrupt.recv() => false,
            () = stop.cancelled() => false,
            _ = self.hangup.recv() => true,
        }
    }
}

/// Returns when SIGTERM, SIGINT or `/-/quit` asks to stop; SIGHUP reloads meanwhile.
async fn wait_for_stop(
    mut signals: Signals,
    configuration: &Arc<Configuration>,
    stop: &CancellationToken,
) -> Result<()> {
    let wanted = tokio::sync::Notify::new();
    // Apart, since a reload may wait for a quorum: the node must hear SIGTERM meanwhile.
    let reloads = async {
        loop {
            wanted.notified().await;
            // The outcome is logged and counted by reload itself.
            let _ = configuration.reload().await;
        }
    };
    let stopped = async {
        while signals.wants_reload(stop).await {
            wanted.notify_one();
        }
        if let Some(set) = &configuration.statefulset {
            set.wait_until_safe_to_stop(&configuration.replication).await;
        }
    };
    tokio::select! {
        () = stopped => Ok(()),
        never = reloads => never,
    }
}

/// The regions that this node queries: only its own cluster, until a configuration names others.
fn regions(
    own: &Arc<Replication>,
    queries: &query::Config,
    settings: &Settings,
    clock: &Arc<dyn Clock>,
    registry: &mut Registry,
) -> query::Regions {
    let replication = Arc::downgrade(own);
    let id = Arc::new(move || match replication.upgrade()?.identity().standing {
        MembershipState::Member { cluster_id, .. } => Some(cluster_id),
        MembershipState::Empty | MembershipState::Forming(_) => None,
    });
    let local = query::LocalCluster { name: settings.region.clone(), id };
    let tenancy = query::Tenancy { is_enabled: settings.tenancy, default: settings.default_tenant.clone() };
    query::Regions::new(Arc::clone(own) as _, local, tenancy, queries, clock, registry)
}

/// `global.external_labels` as a set of labels. None where the node answers for several regions: their series are not of this cluster.
pub(super) fn external_labels(loaded: &LoadedConfig) -> Labels {
    if !loaded.isobar.regions.is_empty() {
        return Labels::empty();
    }
    Labels::from_pairs(loaded.global.external_labels.iter()).unwrap_or_default()
}

pub(super) fn settings(flags: &ServeFlags, external_path: &str, loaded: &LoadedConfig) -> Result<Settings> {
    let tenancy = flags.tenancy || loaded.isobar.tenancy_enabled == Some(true);
    let default_tenant = loaded.isobar.default_tenant.clone().filter(|_| tenancy);
    let cors_origin = match flags.cors_origin.as_str() {
        "" => None,
        pattern => Some(Regex::anchored(pattern).map_err(|e| anyhow::anyhow!("--web.cors.origin: {e}"))?),
    };
    let prefix = flags.route_prefix.as_deref().unwrap_or(external_path);
    Ok(Settings {
        route_prefix: normal_path(prefix),
        external_path: external_path.to_owned(),
        region: flags.region.clone().or_else(|| loaded.isobar.region.clone()).filter(|name| !name.is_empty()),
        cors_origin,
        lifecycle: flags.enable_lifecycle,
        admin: flags.enable_admin_api,
        tenancy,
        default_tenant: default_tenant.unwrap_or_else(TenantId::anonymous),
        // Percent-encoding triples a query at most.
        max_form_bytes: Settings::default()
            .max_form_bytes
            .max(usize::try_from(flags.query_length.0)?.saturating_mul(4)),
        max_read_samples: flags.read_samples,
        max_read_frame_bytes: flags.read_frame_bytes,
        write_limits: formats::RequestLimits { max_bytes: usize::try_from(flags.max_write_size.0)? },
        max_writes_held_bytes: Settings::default().max_writes_held_bytes.max(16 * flags.max_write_size.0),
        ..Settings::default()
    })
}

/// This node's metrics for its own scrapes.
pub(super) fn own_metrics(registry: &Arc<OnceLock<Arc<Registry>>>) -> scrape::OwnMetrics {
    let registry = Arc::clone(registry);
    scrape::OwnMetrics::new(move |accept| {
        let registry = registry.get().ok_or("the node is starting")?;
        let (media, text) =
            api::own_metrics(registry, accept).map_err(|e| format!("error writing metrics: {e}"))?;
        Ok(scrape::SelfScrapeResponse { content_type: media.into(), body: text.into_bytes() })
    })
}

/// How the node is reached from outside, for links on the targets page: `--web.external-url`, or nothing.
pub(super) fn external_url(flags: &ServeFlags) -> Option<scrape::ExternalUrl> {
    let (scheme, rest) = flags.external_url.split_once("://")?;
    let host = rest.split('/').next().unwrap_or(rest).to_owned();
    let own_port = flags.listen.first().map_or(9090, SocketAddr::port);
    Some(scrape::ExternalUrl { scheme: scheme.to_owned(), host, own_port })
}

/// The path of a URL in the form of [`normal_path`].
pub(super) fn path_of(url: &str) -> String {
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    rest.find('/').map_or(String::new(), |at| normal_path(&rest[at..]))
}

/// A path with a leading and without a trailing slash; empty for the root.
fn normal_path(path: &str) -> String {
    let path = path.trim_matches('/');
    if path.is_empty() { String::new() } else { format!("/{path}") }
}

/// Where a node that stores nothing has what it knows of its cluster: in its data folder, and made anew at every start.
const STORELESS: &str = "storeless";

fn replication_config(
    flags: &ServeFlags,
    roles: Roles,
    loaded: &LoadedConfig,
    default_tenant: &TenantId,
) -> Result<replication::ReplicationConfig> {
    let dir = &flags.data_dir;
    if !roles.store && dir.join("NODE").try_exists().context("checking the data directory")? {
        anyhow::bail!(
            "--role={}: {} holds the data of a storage node; start it with `store` among its roles, or use another \
             --storage.tsdb.path",
            flags.role,
            dir.display()
        );
    }
    let sizes = flags.sizes.resolve();
    let mut config = replication::ReplicationConfig {
        data_dir: if roles.store { dir.clone() } else { dir.join(STORELESS) },
        stores: roles.store,
        cluster_name: flags.cluster.name.clone(),
        node_name: flags.cluster.node_name.clone().unwrap_or_default(),
        owns_name: flags.cluster.statefulset.is_some(),
        zone: flags.cluster.zone.clone(),
        join: flags.cluster.join.clone(),
        bootstrap_expect: flags.cluster.bootstrap_expect,
        replication_factor: flags.cluster.replication_factor.0,
        shards: flags.cluster.shards,
        min_free_bytes: (flags.min_free.0 > 0).then_some(flags.min_free.0),
        round_trip: Duration::from_millis(flags.cluster.round_trip.0.unsigned_abs()),
        scrub_every: Duration::from_millis(flags.scrub_interval.0.unsigned_abs()),
        repair_after: Duration::from_millis(flags.cluster.repair_after.0.unsigned_abs()),
        settings: retention::asked(flags, loaded),
        retention_rules: retention::rules(loaded, default_tenant),
        format: flags.storage_format,
        flush_bytes: sizes.flush,
        log_bytes: sizes.wal,
        log_follows_disk: flags.sizes.wal_size.is_none(),
        apply_threads: sizes.apply_threads,
        ..replication::ReplicationConfig::default()
    };
    config.store.max_exemplars = loaded.storage.max_exemplars;
    config.store.out_of_order_window_ms = loaded.storage.out_of_order_window_ms;
    config.store.lookback_ms = flags.lookback.0;
    config.store.cache_bytes = sizes.sample_cache as usize;
    config.store.index_cache_bytes = sizes.index_cache as usize;
    config.store.compaction_threads = sizes.compaction_threads;
    #[cfg(feature = "seeded_bugs")]
    {
        config.log.seeded_bug = super::seeded_bug();
    }
    Ok(config)
}

pub(super) fn query_config(flags: &ServeFlags, enabled: features::EnabledFeatures) -> query::Config {
    let sizes = flags.sizes.resolve();
    query::Config {
        memory: query::QueryMemory::new(sizes.query_budget, sizes.memory, super::process::purge_unused_pages),
        timeout: Duration::from_millis(flags.query_timeout.0.unsigned_abs()),
        max_concurrency: flags.query_concurrency.max(1),
        max_memory_bytes: flags.query_memory.0,
        lookback_ms: flags.lookback.0,
        active_file: Some(flags.data_dir.join("queries.active")),
        parser: promql::ParseOptions {
            limits: promql::Limits {
                max_length: usize::try_from(flags.query_length.0).unwrap_or(usize::MAX),
                max_depth: flags.query_depth.into(),
                max_operators: flags.query_operators.into(),
            },
            ..enabled.parser
        },
        features: enabled.engine,
        ..query::Config::default()
    }
}

/// What stays the same for as long as the process runs.
pub(super) fn process_info(start_ms: i64) -> RuntimeInfo {
    RuntimeInfo {
        start_ms,
        working_dir: std::env::current_dir().map_or(String::new(), |d| d.display().to_string()),
        hostname: std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().to_owned(),
        threads: std::thread::available_parallelism().map_or(1, usize::from),
        ..RuntimeInfo::default()
    }
}

/// The flags as `/api/v1/status/flags` shows them.
pub(super) fn flag_values(flags: &ServeFlags) -> BTreeMap<String, String> {
    let duration = |millis: Millis| model::time::format_duration(millis.0);
    let listen = flags.listen.iter().map(SocketAddr::to_string).collect::<Vec<_>>().join(",");
    let config = flags.config_file.as_ref().map_or(String::new(), |f| f.display().to_string());
    [
        ("config.file", config),
        ("config.auto-reload", flags.auto_reload.to_string()),
        ("config.auto-reload-interval", duration(flags.auto_reload_interval)),
        ("storage.tsdb.path", flags.data_dir.display().to_string()),
        ("storage.tsdb.retention.time", duration(flags.retention.unwrap_or(Millis(0)))),
        ("storage.tsdb.retention.size", model::size::format(flags.retention_size.map_or(0, |bytes| bytes.0))),
        ("storage.agent.path", flags.agent_dir.display().to_string()),
        ("storage.agent.retention.max-time", duration(flags.queue_age)),
        ("storage.agent.retention.size", model::size::format(flags.queue_size.0)),
        ("storage.min-free", flags.min_free.0.to_string()),
        ("storage.scrub-interval", duration(flags.scrub_interval)),
        ("storage.format", flags.storage_format.to_string()),
        ("web.listen-address", listen),
        ("web.external-url", flags.external_url.clone()),
        ("web.route-prefix", flags.route_prefix.clone().unwrap_or_default()),
        ("web.config.file", flags.web_config.as_ref().map_or(String::new(), |f| f.display().to_string())),
        ("storage.remote.read-sample-limit", flags.read_samples.to_string()),
        ("storage.remote.read-concurrent-limit", flags.read_concurrency.to_string()),
        ("storage.remote.read-max-bytes-in-frame", flags.read_frame_bytes.to_string()),
        ("web.enable-lifecycle", flags.enable_lifecycle.to_string()),
        ("web.enable-admin-api", flags.enable_admin_api.to_string()),
        ("web.cors.origin", flags.cors_origin.clone()),
        ("web.max-connections", flags.max_connections.to_string()),
        ("web.max-write-request-size", model::size::format(flags.max_write_size.0)),
        ("web.read-timeout", duration(flags.read_timeout)),
        ("enable-feature", flags.features.join(",")),
        ("query.timeout", duration(flags.query_timeout)),
        ("query.lookback-delta", duration(flags.lookback)),
        ("query.max-concurrency", flags.query_concurrency.to_string()),
        ("query.max-memory", flags.query_memory.0.to_string()),
        ("query.max-length", flags.query_length.0.to_string()),
        ("query.max-depth", flags.query_depth.to_string()),
        ("query.max-operators", flags.query_operators.to_string()),
        ("rules.alert.for-outage-tolerance", duration(flags.rules_outage_tolerance)),
        ("rules.alert.for-grace-period", duration(flags.rules_grace_period)),
        ("rules.alert.resend-delay", duration(flags.rules_resend_delay)),
        ("rules.max-concurrent-evals", flags.rules_concurrency.to_string()),
        ("agent", flags.agent.to_string()),
        ("region", flags.region.clone().unwrap_or_default()),
        ("role", flags.role.clone()),
        ("tenancy.enabled", flags.tenancy.to_string()),
        ("log.level", flags.log_level.clone()),
        ("log.format", flags.log_format.clone()),
    ]
    .into_iter()
    .chain(flags.cluster.values())
    .chain(flags.sizes.resolve().values())
    .map(|(name, value)| (name.to_owned(), value))
    .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_of_urls_have_a_leading_and_no_trailing_slash() {
        assert_eq!(path_of("http://host:9090/prom/"), "/prom");
        assert_eq!(path_of("http://host:9090"), "");
        assert_eq!(path_of(""), "");
        assert_eq!(normal_path("a/b"), "/a/b");
        assert_eq!(normal_path("/"), "");
    }
}
