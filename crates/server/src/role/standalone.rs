//! Runs a process that belongs to no cluster (an agent or a standalone frontend): configuration
//! reloads, the HTTP API and shutdown.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context as _, Result};
use api::web::WebSource;
use api::{ApiMetrics, ApiState, Notifications, Readiness, ReadyState, RuntimeInfo, WritePermits};
use arc_swap::ArcSwap;
use config::LoadedConfig;
use config::flags::ServeFlags;
use discovery::kubernetes::WatchFailures;
use futures::future::OptionFuture;
use model::seam::{Clock, SampleSink};
use operator::Operator;
use prometheus_client::registry::Registry;
use tokio_util::sync::CancellationToken;

use super::flag_options::flag_values;
use super::no_store::NoStore;
use super::node::{
    RELOAD_FAILED, STOPPING, Signals, collect_process_runtime_info, external_labels,
};
use super::process::{ProcessMetrics, ReloadState};
use super::start::{self, Startup, load_config};
use super::{inactive, systemd, web};

/// The behaviour that differs between an agent and a standalone frontend.
pub(super) trait Mode: Send + Sync + 'static {
    const STORE: NoStore;
    const NAME: &str;

    /// Validates the configuration `loaded`, calls `reload_web` to reload the web configuration,
    /// and then applies `loaded`.
    fn apply_config(
        &self,
        loaded: &mut LoadedConfig,
        reload_web: impl FnOnce() -> Result<(), String> + Send,
    ) -> impl Future<Output = Result<(), String>> + Send;

    fn kubernetes_object_watcher(&self) -> Option<&Operator> {
        None
    }
}

/// The components that serve the HTTP API of an agent or a standalone query frontend.
pub(super) struct Components {
    pub(super) settings: api::Settings,
    pub(super) tenant_name: Option<Arc<dyn api::TenantNameRecord>>,
    pub(super) frontend: query::Frontend,
    pub(super) federation: Arc<query::Federation>,
    pub(super) sink: Arc<dyn SampleSink>,
    pub(super) scraper: Arc<scrape::Manager>,
    pub(super) registry: Registry,
    /// A cell that receives the metrics registry once all metrics are registered.
    pub(super) final_registry: Arc<OnceLock<Arc<Registry>>>,
    pub(super) clock: Arc<dyn Clock>,
}

/// The active configuration of a standalone process, and the state needed to reload it.
struct Standalone<M> {
    mode: Arc<M>,
    flags: ServeFlags,
    current: ArcSwap<LoadedConfig>,
    reload_state: Arc<ReloadState>,
    notifications: Arc<Notifications>,
    watch_failures: WatchFailures,
    web: WebSource,
    clock: Arc<dyn Clock>,
}

impl<M: Mode> Standalone<M> {
    /// Reloads the configuration file, all or nothing.
    async fn reload_config(&self) -> Result<(), String> {
        let outcome = self.load_and_apply_config().await;
        self.reload_state
            .record_reload_outcome(&outcome, self.clock.now_ms());
        self.notifications
            .set_banner_active(RELOAD_FAILED, outcome.is_err(), self.clock.now_ms());
        match &outcome {
            Ok(()) => tracing::info!("configuration loaded"),
            Err(error) => {
                tracing::error!(%error, "failed to reload the configuration; keeping the previous one");
            }
        }
        outcome
    }

    async fn load_and_apply_config(&self) -> Result<(), String> {
        let mut loaded = load_config(&self.flags, &self.web, config::ConfigSources::default())
            .map_err(|error| error.to_string())?;
        self.mode
            .apply_config(&mut loaded, || {
                web::reload_web_config(self.flags.web_config.as_deref(), &self.web).map(drop)
            })
            .await?;
        inactive::log_new_inactive_settings(&loaded, &self.current.load().inactive_keys);
        self.current.store(Arc::new(loaded));
        Ok(())
    }

    /// Reloads the configuration whenever that is triggered, until the process receives a request
    /// to stop.
    async fn reload_until_stopped(
        &self,
        mut signals: Signals,
        stop: &CancellationToken,
        initial_fingerprint: Option<u64>,
    ) {
        let changes = async {
            if self.flags.auto_reload
                && let Some(file) = self.flags.config_path()
            {
                let interval =
                    Duration::from_millis(self.flags.auto_reload_interval.0.unsigned_abs());
                config::reload_config_on_change(file, initial_fingerprint, interval, || {
                    self.reload_config()
                })
                .await;
            }
            std::future::pending::<()>().await;
        };

        let stopped = async {
            while signals.wait_for_reload_or_stop(stop).await {
                // The result can be ignored, because `reload_config` logs and counts it.
                let _ = self.reload_config().await;
            }
        };
        let objects =
            OptionFuture::from(self.mode.kubernetes_object_watcher().map(|operator| {
                operator.watch_objects_and_report_rejections(|| self.reload_config())
            }));

        let show_watch_failures = |notice: Option<String>| {
            let (texts, now_ms) = (Vec::from_iter(notice), self.clock.now_ms());
            (self.notifications).replace_banners_of_topic("watches", texts, now_ms);
        };

        tokio::select! {
            () = changes => {}
            never = self.watch_failures.follow_notice(show_watch_failures) => match never {},
            Some(never) = objects => match never {},
            () = stopped => {}
        }
    }
}

/// Serves HTTP until the process receives a request to stop.
#[allow(
    clippy::too_many_lines,
    reason = "this function wires up a standalone process, in order"
)]
pub(super) async fn serve_until_stopped<M: Mode>(
    mode: Arc<M>,
    flags: ServeFlags,
    startup: Startup,
    components: Components,
    signals: Signals,
) -> Result<()> {
    let Startup {
        enabled,
        web,
        listeners,
        initial_fingerprint,
        loaded,
    } = startup;
    let Components {
        settings,
        tenant_name,
        frontend,
        federation,
        sink,
        scraper,
        mut registry,
        final_registry,
        clock,
    } = components;
    let start_ms = clock.now_ms();
    let delta_mode = settings.delta_mode;
    let running = Arc::new(Standalone {
        mode,
        flags: flags.clone(),
        current: ArcSwap::from_pointee(loaded),
        reload_state: Arc::default(),
        notifications: Arc::default(),
        watch_failures: scraper.discovery_context().watch_failures().clone(),
        web: Arc::clone(&web),
        clock: Arc::clone(&clock),
    });

    let metrics = ApiMetrics::register(&mut registry);
    registry.register_collector(Box::new(ProcessMetrics {
        start_ms,
        reload: Arc::clone(&running.reload_state),
        count_inactive_settings: {
            let running = Arc::clone(&running);
            Box::new(move || running.current.load().inactive_keys.len())
        },
    }));
    let definitions = definitions::Sharing::new(
        None,
        Arc::new(api::RegionPeers(Arc::clone(&federation))),
        build_getter_on_active_config(&running, |loaded| loaded.isobar.definitions.clone()),
        Arc::clone(&clock),
        &mut Registry::default(),
    );
    let registry = Arc::new(registry);
    // Storing the completed metrics registry cannot fail, because its `OnceLock` is set only here.
    let _ = final_registry.set(Arc::clone(&registry));

    let stop = CancellationToken::new();
    let readiness = Arc::new(Readiness::default());
    let state = ApiState {
        cardinality: None,
        erasure: None,
        import_space: None,
        local_frontend: frontend.clone(),
        frontend: frontend.with_shard_reader(Arc::clone(&federation) as _),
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
        inactive_settings: build_getter_on_active_config(&running, |loaded| {
            loaded.inactive_keys.clone()
        }),
        config_text: build_getter_on_active_config(&running, |loaded| loaded.to_yaml().to_owned()),
        pool_config: {
            let running = Arc::clone(&running);
            Arc::new(move |pool| {
                running
                    .current
                    .load()
                    .scrape_job_yaml(pool)
                    .map(str::to_owned)
            })
        },
        external_labels: build_getter_on_active_config(&running, external_labels),
        web: Arc::clone(&web),
        notifications: Arc::clone(&running.notifications),
        read_permits: start::remote_read_permits(&flags),
        write_permits: WritePermits::default(),
        rejections: Arc::default(),
        ha: None,
        recent_queries: Arc::default(),
        recover: None,
        usage: None,
        saved_dashboards: None,
        saved_mappings: None,
        single_tenant: api::SingleTenant::new(
            build_getter_on_active_config(&running, |loaded| loaded.isobar.tenant_aliases.clone()),
            tenant_name,
        ),
        definitions: Some(definitions),
        ui: Some(super::ui::new_web_ui_content_provider(
            build_getter_on_active_config(&running, |loaded| loaded.isobar.ui.clone()),
        )),
        otlp_settings: {
            let type_and_unit_labels = enabled.engine.type_and_unit_labels;
            let lookback = Duration::from_millis(flags.lookback.0.unsigned_abs());
            build_getter_on_active_config(&running, move |loaded| {
                let otlp = loaded.otlp.clone();
                Arc::new(api::OtlpSettings {
                    lookback,
                    type_and_unit_labels,
                    delta_mode,
                    ..otlp
                })
            })
        },
        runtime_info: {
            let running = Arc::clone(&running);
            let process = collect_process_runtime_info(start_ms);
            Arc::new(move || {
                let (reload_success, last_config_ms) = running.reload_state.last_reload_status();
                RuntimeInfo {
                    reload_success,
                    reload_error: running.reload_state.last_reload_error(),
                    last_config_ms,
                    ..process.clone()
                }
            })
        },
        readiness: Arc::clone(&readiness),
        not_ready_reason: Arc::new(|| None),
        reload: {
            let running = Arc::clone(&running);
            Arc::new(move || {
                let running = Arc::clone(&running);
                Box::pin(async move { running.reload_config().await })
            })
        },
        profile: super::profiling::profile_callback(),
        quit: {
            let stop = stop.clone();
            Arc::new(move || stop.cancel())
        },
    };

    running.reload_config().await.map_err(anyhow::Error::msg)?;
    let drained = CancellationToken::new();
    let server = start::spawn_http_server(listeners, state, metrics, &flags, &web, &drained);
    readiness.set_lifecycle_state(ReadyState::Ready);
    systemd::notify_service_manager("READY=1");
    let addresses = flags
        .listen
        .iter()
        .map(SocketAddr::to_string)
        .collect::<Vec<_>>();
    tracing::info!(address = %addresses.first().map_or("", String::as_str), all = %addresses.join(","), "ready to serve in {} mode", M::NAME);
    running
        .reload_until_stopped(signals, &stop, initial_fingerprint)
        .await;

    tracing::info!("stopping: no new scrapes and requests");
    readiness.set_lifecycle_state(ReadyState::Stopping);
    systemd::notify_service_manager("STOPPING=1");
    running
        .notifications
        .set_banner_active(STOPPING, true, clock.now_ms());
    scraper.shutdown().await;
    running.notifications.close_notification_streams();
    drained.cancel();
    server
        .await
        .context("the HTTP server")?
        .context("the HTTP server")?;

    Ok(())
}

/// Returns a callback that applies `read` to the active configuration.
fn build_getter_on_active_config<T>(
    running: &Arc<Standalone<impl Mode>>,
    read: impl Fn(&LoadedConfig) -> T + Send + Sync + 'static,
) -> Arc<dyn Fn() -> T + Send + Sync> {
    let running = Arc::clone(running);
    Arc::new(move || read(&running.current.load()))
}
