//! Agent mode: scrapes, accepts remote write and OTLP, and only forwards samples. It has no storage, belongs to no cluster
//! and evaluates nothing.

use std::fs::File;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context as _, Result};
use api::web::WebSource;
use api::{ApiMetrics, ApiState, Notifications, Readiness, ReadyState, RuntimeInfo, WritePermits};
use arc_swap::ArcSwap;
use config::LoadedConfig;
use config::flags::ServeFlags;
use model::seam::{Clock, SystemClock};
use prometheus_client::registry::Registry;
use query::Frontend;
use tokio_util::sync::CancellationToken;

use super::node::{
    RELOAD_FAILED, STOPPING, Signals, external_labels, external_url, flag_values, own_metrics, path_of,
    process_info, query_config, settings,
};
use super::operator::{self, Operator};
use super::process::{ProcessMetrics, ReloadState};
use super::remote_write::RemoteWriteRole;
use super::start::{self, OpenedNode, load};
use super::storeless::NoStore;
use super::{notify, web};

/// The configuration in force, and how another takes its place.
struct Agent {
    flags: ServeFlags,
    current: ArcSwap<LoadedConfig>,
    scraper: Arc<scrape::Manager>,
    sending: RemoteWriteRole,
    operator: Operator,
    state: Arc<ReloadState>,
    notifications: Arc<Notifications>,
    web: WebSource,
    clock: Arc<dyn Clock>,
}

impl Agent {
    /// Loads the file again: everything or nothing.
    async fn reload(&self) -> Result<(), String> {
        let outcome = self.apply().await;
        self.state.set(outcome.is_ok(), self.clock.now_ms());
        self.notifications.set(RELOAD_FAILED, outcome.is_err(), self.clock.now_ms());
        match &outcome {
            Ok(()) => tracing::info!("configuration loaded"),
            Err(error) => {
                tracing::error!(%error, "failed to reload the configuration; keeping the previous one");
            }
        }
        outcome
    }

    async fn apply(&self) -> Result<(), String> {
        let mut loaded = load(&self.flags, &self.web, config::ConfigSources::default())
            .map_err(|error| error.to_string())?;
        config::check_agent(&loaded)?;
        self.operator.add_to(&mut loaded);
        let receivers = self.sending.prepare(&loaded.remote_write)?;
        web::reload(self.flags.web_config.as_deref(), &self.web)?;
        // First who gets it, then what there is.
        self.sending.apply(receivers).await?;
        self.scraper.apply(loaded.scrape.clone()).await.map_err(|error| error.to_string())?;
        self.operator.want(loaded.isobar.operator.as_ref());
        self.current.store(Arc::new(loaded));
        Ok(())
    }

    /// Returns when the process is to stop; reloads meanwhile.
    async fn follow(&self, mut signals: Signals, stop: &CancellationToken, first_seen: Option<u64>) {
        let changes = async {
            if self.flags.auto_reload
                && let Some(file) = self.flags.config_path()
            {
                let interval = Duration::from_millis(self.flags.auto_reload_interval.0.unsigned_abs());
                config::reload_on_change(file, first_seen, interval, || self.reload()).await;
            }
            std::future::pending::<()>().await;
        };
        let stopped = async {
            while signals.wants_reload(stop).await {
                // The outcome is logged and counted by reload itself.
                let _ = self.reload().await;
            }
        };
        tokio::select! {
            () = changes => {}
            never = self.operator.follow(|| self.reload()) => match never {},
            () = stopped => {}
        }
    }
}

/// Runs the agent until it is told to stop.
#[allow(clippy::too_many_lines, reason = "the one place where an agent is put together, in order")]
pub(super) async fn run(mut flags: ServeFlags) -> Result<()> {
    let clock: Arc<dyn Clock> = Arc::new(SystemClock::new());
    let start_ms = clock.now_ms();
    let OpenedNode { enabled, web, listeners, first_seen, loaded } = start::open(&mut flags)?;
    config::check_agent(&loaded).map_err(anyhow::Error::msg)?;
    let mut settings = settings(&flags, &path_of(&flags.external_url), &loaded)?;
    settings.type_and_unit_labels = enabled.engine.type_and_unit_labels;
    let delta_mode = enabled.delta_mode(true).map_err(anyhow::Error::msg)?;
    settings.delta_mode = delta_mode;
    if enabled.otlp_accumulate {
        tracing::warn!("feature otlp-deltatocumulative has no effect on an agent: it rejects OTLP deltas");
    }
    let signals = Signals::heed()?;
    let _lock = lock(&flags)?;

    let mut registry = Registry::default();
    let sending = RemoteWriteRole::new(&flags, (flags.agent_dir.join("queue"), None), &clock, &mut registry);
    let sink = sending.tap(None, settings.default_tenant.clone());
    let complete: Arc<OnceLock<Arc<Registry>>> = Arc::default();
    let options = scrape::Options {
        own: Some(own_metrics(&complete)),
        tenant: settings.default_tenant.clone(),
        // Agents of a fleet scrape at other times, and each at the same ones after a restart.
        offset_seed: scrape::Options::seed_of(&super::alerting::external_url(&flags)),
        external_url: external_url(&flags),
        type_and_unit_labels: settings.type_and_unit_labels,
        ..scrape::Options::default()
    };
    let scraper =
        Arc::new(scrape::Manager::new(options, Arc::clone(&sink), Arc::clone(&clock), &mut registry));
    let mut queries = query_config(&flags, enabled);
    queries.active_file = None;
    let frontend = Frontend::new(Arc::new(NoStore), queries, Arc::clone(&clock), &mut registry);
    let agent = Arc::new(Agent {
        flags: flags.clone(),
        current: ArcSwap::from_pointee(loaded),
        operator: Operator::new(&operator::JOBS, &scraper, frontend.config().parser, &mut registry),
        scraper,
        sending,
        state: Arc::default(),
        notifications: Arc::default(),
        web: Arc::clone(&web),
        clock: Arc::clone(&clock),
    });
    let metrics = ApiMetrics::register(&mut registry);
    registry.register_collector(Box::new(ProcessMetrics {
        start_ms,
        reload: Arc::clone(&agent.state),
        not_active: {
            let agent = Arc::clone(&agent);
            Box::new(move || agent.current.load().not_active.len())
        },
    }));
    let registry = Arc::new(registry);
    // Set once, here.
    let _ = complete.set(Arc::clone(&registry));
    let (stop, readiness) = (CancellationToken::new(), Arc::new(Readiness::default()));
    let state = ApiState {
        cardinality: None,
        own: frontend.clone(),
        federation: Arc::new(query::Federation::new(Arc::new(NoStore))),
        frontend,
        sink,
        targets: Arc::clone(&agent.scraper) as _,
        storage: Arc::new(NoStore),
        cluster: Arc::new(NoStore),
        rules: None,
        registry,
        metrics: metrics.clone(),
        clock: Arc::clone(&clock),
        settings,
        build: super::build_info(),
        flags: flag_values(&flags),
        not_active: from(&agent, |loaded| loaded.not_active.clone()),
        config_text: from(&agent, |loaded| loaded.to_yaml().to_owned()),
        pool_config: {
            let agent = Arc::clone(&agent);
            Arc::new(move |pool| agent.current.load().job_yaml(pool).map(str::to_owned))
        },
        external_labels: from(&agent, external_labels),
        web: Arc::clone(&web),
        notifications: Arc::clone(&agent.notifications),
        reads: Arc::new(tokio::sync::Semaphore::new(1)),
        writes: WritePermits::default(),
        rejections: Arc::default(),
        ha: None,
        otlp: {
            let typed = enabled.engine.type_and_unit_labels;
            let lookback = Duration::from_millis(flags.lookback.0.unsigned_abs());
            from(&agent, move |loaded| {
                let otlp = loaded.otlp.clone();
                Arc::new(api::OtlpSettings { lookback, type_and_unit_labels: typed, delta_mode, ..otlp })
            })
        },
        runtime: {
            let (agent, process) = (Arc::clone(&agent), process_info(start_ms));
            Arc::new(move || {
                let (reload_success, last_config_ms) = agent.state.get();
                RuntimeInfo { reload_success, last_config_ms, ..process.clone() }
            })
        },
        readiness: Arc::clone(&readiness),
        unready: Arc::new(|| None),
        reload: {
            let agent = Arc::clone(&agent);
            Arc::new(move || {
                let agent = Arc::clone(&agent);
                Box::pin(async move { agent.reload().await })
            })
        },
        quit: {
            let stop = stop.clone();
            Arc::new(move || stop.cancel())
        },
    };
    agent.reload().await.map_err(anyhow::Error::msg)?;
    let drained = CancellationToken::new();
    let server = start::serve(listeners, state, metrics, &flags, &web, &drained);
    readiness.set(ReadyState::Ready);
    notify::tell("READY=1");
    let shown = flags.listen.iter().map(SocketAddr::to_string).collect::<Vec<_>>();
    tracing::info!(retention = model::time::format_duration(agent.flags.queue_age.0), "retention policy");
    tracing::info!(address = %shown.first().map_or("", String::as_str), all = %shown.join(","), "ready to serve in agent mode");
    agent.follow(signals, &stop, first_seen).await;
    tracing::info!("stopping: no new scrapes and requests; unsent samples are sent after the next start");
    readiness.set(ReadyState::Stopping);
    notify::tell("STOPPING=1");
    agent.notifications.set(STOPPING, true, clock.now_ms());
    agent.scraper.shutdown().await;
    agent.notifications.close();
    drained.cancel();
    server.await.context("the HTTP server")?.context("the HTTP server")?;
    agent.sending.shutdown().await;
    tracing::info!("stopped");
    Ok(())
}

/// A callback that reads the configuration in force.
fn from<T>(
    agent: &Arc<Agent>,
    read: impl Fn(&LoadedConfig) -> T + Send + Sync + 'static,
) -> Arc<dyn Fn() -> T + Send + Sync> {
    let agent = Arc::clone(agent);
    Arc::new(move || read(&agent.current.load()))
}

/// Keeps the agent's folder from other processes for as long as the file is open.
fn lock(flags: &ServeFlags) -> Result<File> {
    let dir = &flags.agent_dir;
    let at = || format!("directory {} (--storage.agent.path)", dir.display());
    std::fs::create_dir_all(dir).with_context(at)?;
    let file = File::create(dir.join("lock")).with_context(at)?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(std::fs::TryLockError::WouldBlock) => {
            anyhow::bail!(
                "{}: another process uses it; stop that process, or give each its own directory",
                at()
            )
        }
        Err(std::fs::TryLockError::Error(error)) => Err(error).with_context(at),
    }
}
