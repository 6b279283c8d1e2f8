//! The components behind a node's HTTP API.

use std::sync::Arc;
use std::time::Duration;

use api::{ApiMetrics, ApiState, Readiness, ReadyState, RuntimeInfo, Settings, WritePermits};
use config::LoadedConfig;
use model::seam::SampleSink;
use prometheus_client::registry::Registry;
use tokio_util::sync::CancellationToken;

use super::{Configuration, external_labels, flag_values, process_info};
use crate::role::build_info;
use crate::role::process::ProcessMetrics;

/// What the interface needs beside the configuration in force and what follows it.
pub(super) struct InterfaceParts {
    pub(super) sink: Arc<dyn SampleSink>,
    pub(super) registry: Arc<Registry>,
    pub(super) metrics: ApiMetrics,
    pub(super) settings: Settings,
    pub(super) not_active: Arc<dyn Fn() -> Vec<String> + Send + Sync>,
    /// Start of the process, ms.
    pub(super) start_ms: i64,
    pub(super) readiness: Arc<Readiness>,
    /// Ends the process in good order.
    pub(super) stop: CancellationToken,
}

impl InterfaceParts {
    /// Completes `registry` with the metrics of the interface and of the process.
    pub(super) fn new(
        configuration: &Arc<Configuration>,
        mut registry: Registry,
        sink: Arc<dyn SampleSink>,
        settings: Settings,
        start_ms: i64,
    ) -> Self {
        let metrics = ApiMetrics::register(&mut registry);
        let not_active: Arc<dyn Fn() -> Vec<String> + Send + Sync> = {
            let configuration = Arc::clone(configuration);
            Arc::new(move || {
                [configuration.current.load().not_active.clone(), configuration.rules.not_active()].concat()
            })
        };
        let counted = Arc::clone(&not_active);
        registry.register_collector(Box::new(ProcessMetrics {
            start_ms,
            reload: Arc::clone(&configuration.state),
            not_active: Box::new(move || counted().len()),
        }));
        let registry = Arc::new(registry);
        let (readiness, stop) = (Arc::clone(&configuration.readiness), CancellationToken::new());
        Self { sink, registry, metrics, settings, not_active, start_ms, readiness, stop }
    }
}

/// The state of the interface.
pub(super) fn state(configuration: &Arc<Configuration>, parts: InterfaceParts) -> ApiState {
    let InterfaceParts { sink, registry, metrics, settings, not_active, start_ms, readiness, stop } = parts;
    let (flags, replication) = (&configuration.flags, Arc::clone(&configuration.replication));
    let (typed, delta_mode) = (settings.type_and_unit_labels, settings.delta_mode);
    let data_dir = configuration.roles.store.then(|| flags.data_dir.clone());
    let usage = super::usage::Usage::start(data_dir, Arc::downgrade(&configuration.ingest));
    ApiState {
        frontend: configuration.frontend.over(configuration.regions.reader()),
        own: configuration.frontend.clone(),
        federation: configuration.regions.reader(),
        sink: configuration.limiter.rate_limited(configuration.restored.observe(sink)),
        targets: Arc::clone(&configuration.scraper) as _,
        storage: Arc::clone(&replication) as _,
        import_space: Some(super::retention::import_space_check(Arc::clone(&replication))),
        cardinality: Some(Arc::clone(&configuration.statistics) as _),
        cluster: Arc::new(replication::Operator(Arc::clone(&replication))),
        recover: {
            let replication = Arc::clone(&replication);
            Some(Arc::new(move |api::RecoverRequest { lost, accept_data_loss, allow_empty_shards }| {
                replication.recover_online(replication::RecoveryOptions {
                    lost,
                    accept_data_loss,
                    allow_empty_shards,
                })
            }))
        },
        rules: Some(configuration.rules.served()),
        registry,
        metrics,
        clock: Arc::clone(&configuration.clock),
        settings,
        build: build_info(),
        flags: flag_values(flags),
        not_active,
        config_text: from_config(configuration, |loaded| loaded.to_yaml().to_owned()),
        pool_config: {
            let configuration = Arc::clone(configuration);
            Arc::new(move |pool| configuration.current.load().job_yaml(pool).map(str::to_owned))
        },
        external_labels: from_config(configuration, external_labels),
        web: Arc::clone(&configuration.web),
        notifications: Arc::clone(&configuration.notifications),
        reads: crate::role::start::read_permits(flags),
        writes: WritePermits::default(),
        rejections: super::peer_lists::rejections(&replication),
        ha: Some(super::peer_lists::ha_pairs(&replication, &configuration.ingest)),
        recent_queries: super::peer_lists::recent_queries(&replication, Arc::clone(&configuration.clock)),
        usage: Some(super::peer_lists::usage(&replication, usage)),
        ui: Some(crate::role::ui::source(from_config(configuration, |loaded| loaded.isobar.ui.clone()))),
        otlp: {
            let lookback = Duration::from_millis(flags.lookback.0.unsigned_abs());
            from_config(configuration, move |loaded| {
                let otlp = loaded.otlp.clone();
                Arc::new(api::OtlpSettings { lookback, type_and_unit_labels: typed, delta_mode, ..otlp })
            })
        },
        runtime: runtime_info(configuration, start_ms),
        readiness: Arc::clone(&readiness),
        unready: {
            let replication = Arc::clone(&replication);
            Arc::new(move || match readiness.get() {
                ReadyState::NotReady => Some(replication.progress().to_string()),
                ReadyState::Ready | ReadyState::Stopping => replication.unready(),
            })
        },
        reload: {
            let configuration = Arc::clone(configuration);
            Arc::new(move || {
                let configuration = Arc::clone(&configuration);
                Box::pin(async move { configuration.reload().await })
            })
        },
        quit: Arc::new(move || stop.cancel()),
    }
}

/// A callback that reads the configuration in force.
fn from_config<T>(
    configuration: &Arc<Configuration>,
    read: impl Fn(&LoadedConfig) -> T + Send + Sync + 'static,
) -> Arc<dyn Fn() -> T + Send + Sync> {
    let configuration = Arc::clone(configuration);
    Arc::new(move || read(&configuration.current.load()))
}

fn runtime_info(
    configuration: &Arc<Configuration>,
    start_ms: i64,
) -> Arc<dyn Fn() -> RuntimeInfo + Send + Sync> {
    let (configuration, process) = (Arc::clone(configuration), process_info(start_ms));
    Arc::new(move || {
        let (reload_success, last_config_ms) = configuration.state.get();
        let retention = configuration.replication.retention_words();
        let retention_floor =
            Some(configuration.replication.horizon().floor).filter(|floor| *floor > i64::MIN);
        let reload_error = configuration.state.error();
        let floors = configuration.replication.requested_floors().0.into_iter();
        let loaded = configuration.current.load();
        let of_tenants = loaded.isobar.retention.iter().filter(|rule| rule.matchers.is_empty());
        RuntimeInfo {
            series_floors: floors.map(|(series, floor)| (series.tenant, series.matchers, floor)).collect(),
            tenant_retentions: of_tenants
                .filter_map(|rule| Some((rule.tenant.clone()?, rule.time_ms)))
                .collect(),
            reload_success,
            reload_error,
            last_config_ms,
            retention,
            retention_floor,
            ..process.clone()
        }
    })
}
