//! A process that belongs to no cluster: its reloads, its HTTP API and its shutdown.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context as _, Result};
use api::web::WebSource;
use api::{ApiMetrics, ApiState, Notifications, Readiness, ReadyState, RuntimeInfo, WritePermits};
use arc_swap::ArcSwap;
use config::LoadedConfig;
use config::flags::ServeFlags;
use futures::future::OptionFuture;
use model::seam::{Clock, SampleSink};
use prometheus_client::registry::Registry;
use tokio_util::sync::CancellationToken;

use super::node::{RELOAD_FAILED, STOPPING, Signals, external_labels, flag_values, process_info};
use super::operator::Operator;
use super::process::{ProcessMetrics, ReloadState};
use super::start::{self, OpenedNode, load};
use super::storeless::NoStore;
use super::{notify, web};

/// What differs between an agent and a frontend.
pub(super) trait Mode: Send + Sync + 'static {
    const STORE: NoStore;
    const NAME: &str;

    /// Checks a configuration, calls `reload_web`, and applies the configuration.
    fn apply(
        &self,
        loaded: &mut LoadedConfig,
        reload_web: impl FnOnce() -> Result<(), String> + Send,
    ) -> impl Future<Output = Result<(), String>> + Send;

    fn operator(&self) -> Option<&Operator> {
        None
    }
}

/// The components behind the HTTP API.
pub(super) struct Components {
    pub(super) settings: api::Settings,
    pub(super) frontend: query::Frontend,
    pub(super) federation: Arc<query::Federation>,
    pub(super) sink: Arc<dyn SampleSink>,
    pub(super) scraper: Arc<scrape::Manager>,
    pub(super) registry: Registry,
    /// Gets the registry once it has all metrics.
    pub(super) complete: Arc<OnceLock<Arc<Registry>>>,
    pub(super) clock: Arc<dyn Clock>,
}

/// The configuration in force, and how another takes its place.
struct Standalone<M> {
    mode: Arc<M>,
    flags: ServeFlags,
    current: ArcSwap<LoadedConfig>,
    state: Arc<ReloadState>,
    notifications: Arc<Notifications>,
    web: WebSource,
    clock: Arc<dyn Clock>,
}

impl<M: Mode> Standalone<M> {
    /// Loads the file again: everything or nothing.
    async fn reload(&self) -> Result<(), String> {
        let outcome = self.apply().await;
        self.state.set(&outcome, self.clock.now_ms());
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
        self.mode
            .apply(&mut loaded, || web::reload(self.flags.web_config.as_deref(), &self.web).map(drop))
            .await?;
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
        let objects =
            OptionFuture::from(self.mode.operator().map(|operator| operator.follow(|| self.reload())));
        tokio::select! {
            () = changes => {}
            Some(never) = objects => match never {},
            () = stopped => {}
        }
    }
}

/// Serves until the process is told to stop.
#[allow(clippy::too_many_lines, reason = "the one place where such a process is put together, in order")]
pub(super) async fn serve<M: Mode>(
    mode: Arc<M>,
    flags: ServeFlags,
    opened: OpenedNode,
    components: Components,
    signals: Signals,
) -> Result<()> {
    let OpenedNode { enabled, web, listeners, first_seen, loaded } = opened;
    let Components { settings, frontend, federation, sink, scraper, mut registry, complete, clock } =
        components;
    let (start_ms, delta_mode) = (clock.now_ms(), settings.delta_mode);
    let running = Arc::new(Standalone {
        mode,
        flags: flags.clone(),
        current: ArcSwap::from_pointee(loaded),
        state: Arc::default(),
        notifications: Arc::default(),
        web: Arc::clone(&web),
        clock: Arc::clone(&clock),
    });
    let metrics = ApiMetrics::register(&mut registry);
    registry.register_collector(Box::new(ProcessMetrics {
        start_ms,
        reload: Arc::clone(&running.state),
        not_active: {
            let running = Arc::clone(&running);
            Box::new(move || running.current.load().not_active.len())
        },
    }));
    let registry = Arc::new(registry);
    // Set once, here.
    let _ = complete.set(Arc::clone(&registry));
    let (stop, readiness) = (CancellationToken::new(), Arc::new(Readiness::default()));
    let state = ApiState {
        cardinality: None,
        import_space: None,
        own: frontend.clone(),
        frontend: frontend.over(Arc::clone(&federation) as _),
        federation,
        sink,
        targets: Arc::clone(&scraper) as _,
        storage: Arc::new(M::STORE),
        cluster: Arc::new(M::STORE),
        rules: None,
        registry,
        metrics: metrics.clone(),
        clock: Arc::clone(&clock),
        settings,
        build: super::build_info(),
        flags: flag_values(&flags),
        not_active: from(&running, |loaded| loaded.not_active.clone()),
        config_text: from(&running, |loaded| loaded.to_yaml().to_owned()),
        pool_config: {
            let running = Arc::clone(&running);
            Arc::new(move |pool| running.current.load().job_yaml(pool).map(str::to_owned))
        },
        external_labels: from(&running, external_labels),
        web: Arc::clone(&web),
        notifications: Arc::clone(&running.notifications),
        reads: start::read_permits(&flags),
        writes: WritePermits::default(),
        rejections: Arc::default(),
        ha: None,
        recent_queries: Arc::default(),
        recover: None,
        usage: None,
        ui: Some(super::ui::source(from(&running, |loaded| loaded.isobar.ui.clone()))),
        otlp: {
            let typed = enabled.engine.type_and_unit_labels;
            let lookback = Duration::from_millis(flags.lookback.0.unsigned_abs());
            from(&running, move |loaded| {
                let otlp = loaded.otlp.clone();
                Arc::new(api::OtlpSettings { lookback, type_and_unit_labels: typed, delta_mode, ..otlp })
            })
        },
        runtime: {
            let (running, process) = (Arc::clone(&running), process_info(start_ms));
            Arc::new(move || {
                let (reload_success, last_config_ms) = running.state.get();
                RuntimeInfo {
                    reload_success,
                    reload_error: running.state.error(),
                    last_config_ms,
                    ..process.clone()
                }
            })
        },
        readiness: Arc::clone(&readiness),
        unready: Arc::new(|| None),
        reload: {
            let running = Arc::clone(&running);
            Arc::new(move || {
                let running = Arc::clone(&running);
                Box::pin(async move { running.reload().await })
            })
        },
        quit: {
            let stop = stop.clone();
            Arc::new(move || stop.cancel())
        },
    };
    running.reload().await.map_err(anyhow::Error::msg)?;
    let drained = CancellationToken::new();
    let server = start::serve(listeners, state, metrics, &flags, &web, &drained);
    readiness.set(ReadyState::Ready);
    notify::tell("READY=1");
    let shown = flags.listen.iter().map(SocketAddr::to_string).collect::<Vec<_>>();
    tracing::info!(address = %shown.first().map_or("", String::as_str), all = %shown.join(","), "ready to serve in {} mode", M::NAME);
    running.follow(signals, &stop, first_seen).await;
    tracing::info!("stopping: no new scrapes and requests");
    readiness.set(ReadyState::Stopping);
    notify::tell("STOPPING=1");
    running.notifications.set(STOPPING, true, clock.now_ms());
    scraper.shutdown().await;
    running.notifications.close();
    drained.cancel();
    server.await.context("the HTTP server")?.context("the HTTP server")?;

    Ok(())
}

/// A callback that reads the configuration in force.
fn from<T>(
    running: &Arc<Standalone<impl Mode>>,
    read: impl Fn(&LoadedConfig) -> T + Send + Sync + 'static,
) -> Arc<dyn Fn() -> T + Send + Sync> {
    let running = Arc::clone(running);
    Arc::new(move || read(&running.current.load()))
}
