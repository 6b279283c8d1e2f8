//! Assembles the state of a node's HTTP API from the node's components.

use std::sync::Arc;
use std::time::Duration;

use api::{ApiMetrics, ApiState, Readiness, ReadyState, RuntimeInfo, Settings, WritePermits};
use config::LoadedConfig;
use model::seam::SampleSink;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _};
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use tokio_util::sync::CancellationToken;

use super::{RunningNode, collect_process_runtime_info, external_labels};
use crate::role::build_info;
use crate::role::flag_options::flag_values;
use crate::role::process::{AlertmanagerReloadMetrics, ProcessMetrics};
use crate::role::saved_records::ReplicatedSavedRecords;
use crate::role::tenant_name::ClusterTenantName;

/// The components that the HTTP API needs in addition to those in [`RunningNode`].
pub(super) struct ApiComponents {
    pub(super) sink: Arc<dyn SampleSink>,
    pub(super) definitions: Arc<definitions::Sharing>,
    pub(super) registry: Arc<Registry>,
    pub(super) metrics: ApiMetrics,
    pub(super) settings: Settings,
    pub(super) inactive_settings: Arc<dyn Fn() -> Vec<String> + Send + Sync>,
    /// The start time of the process, in ms.
    pub(super) start_ms: i64,
    pub(super) readiness: Arc<Readiness>,
    /// Cancelling this token shuts the process down cleanly.
    pub(super) stop: CancellationToken,
}

/// Exports the time before which a query finds no samples. A Thanos sidecar waits for this metric.
#[derive(Debug)]
struct LowestTimestamp(std::sync::Weak<RunningNode>);

impl Collector for LowestTimestamp {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        // Other regions have their own retention.
        let local = self
            .0
            .upgrade()
            .filter(|it| it.current.load().isobar.regions.is_empty());
        let floor = local.map_or(0, |it| {
            it.replication.oldest_retained_time_and_check_time().floor
        });
        let gauge = ConstGauge::new(floor.max(0) / 1000);
        let name = "prometheus_tsdb_lowest_timestamp_seconds";
        let help = "The start of the retention period; 0 without one, or with other regions";
        gauge.encode(encoder.encode_descriptor(name, help, None, gauge.metric_type())?)
    }
}

impl ApiComponents {
    /// Creates the components of the HTTP API, and registers the API and process metrics in
    /// `registry`.
    pub(super) fn new(
        node: &Arc<RunningNode>,
        mut registry: Registry,
        sink: Arc<dyn SampleSink>,
        settings: Settings,
        start_ms: i64,
    ) -> Self {
        let metrics = ApiMetrics::register(&mut registry);
        let not_active: Arc<dyn Fn() -> Vec<String> + Send + Sync> = {
            let node = Arc::clone(node);
            Arc::new(move || {
                [
                    node.current.load().inactive_keys.clone(),
                    node.rules.settings_without_effect(),
                ]
                .concat()
            })
        };

        let list_not_active = Arc::clone(&not_active);
        registry.register_collector(Box::new(ProcessMetrics {
            start_ms,
            reload: Arc::clone(&node.reload_state),
            count_inactive_settings: Box::new(move || list_not_active().len()),
        }));

        let reload = Arc::clone(&node.reload_state);
        registry.register_collector(Box::new(AlertmanagerReloadMetrics(reload)));

        registry.register_collector(Box::new(LowestTimestamp(Arc::downgrade(node))));

        let definitions = super::shared_definitions::start_sharing(node, &settings, &mut registry);
        let registry = Arc::new(registry);
        let readiness = Arc::clone(&node.readiness);
        let stop = CancellationToken::new();
        Self {
            sink,
            definitions,
            registry,
            metrics,
            settings,
            inactive_settings: not_active,
            start_ms,
            readiness,
            stop,
        }
    }
}

/// Builds the state that the HTTP handlers share.
pub(super) fn build_api_state(node: &Arc<RunningNode>, parts: ApiComponents) -> ApiState {
    let ApiComponents {
        sink,
        definitions,
        registry,
        metrics,
        settings,
        inactive_settings: not_active,
        start_ms,
        readiness,
        stop,
    } = parts;
    let flags = &node.flags;
    let replication = Arc::clone(&node.replication);
    let type_and_unit_labels = settings.type_and_unit_labels;
    let delta_mode = settings.delta_mode;
    let data_dir = node.roles.store.then(|| flags.data_dir.clone());
    let usage =
        super::usage::Usage::start_measuring_ingestion_rate(data_dir, Arc::downgrade(&node.ingest));

    ApiState {
        frontend: node.frontend.with_shard_reader(node.regions.shard_reader()),
        local_frontend: node.frontend.clone(),
        federation: node.regions.shard_reader(),
        sink,
        targets: Arc::clone(&node.scraper) as _,
        storage: Arc::clone(&replication) as _,
        erasure: {
            let node = Arc::downgrade(node);
            Some(Arc::new(move || {
                Box::pin(read_erasure_status(node.clone()))
            }))
        },
        import_space: Some(
            super::retention::disk_space_reservation_callback_for_imports(Arc::clone(&replication)),
        ),
        cardinality: Some(Arc::clone(&node.statistics) as _),
        cluster: Arc::new(replication::Operator(Arc::clone(&replication))),
        recover: {
            let replication = Arc::clone(&replication);
            Some(Arc::new(
                move |api::RecoverRequest {
                          lost,
                          accept_data_loss,
                          allow_empty_shards,
                      }| {
                    replication.recover_cluster_from_node_loss(replication::RecoveryOptions {
                        lost,
                        accept_data_loss,
                        allow_empty_shards,
                    })
                },
            ))
        },
        rules: Some(node.rules.rule_and_alerting_api_handles()),
        registry,
        metrics,
        clock: Arc::clone(&node.clock),
        settings,
        build: build_info(),
        flags: flag_values(&super::retention::flags_with_file_retention(
            flags,
            &node.current.load(),
        )),
        inactive_settings: not_active,
        config_text: build_active_config_getter(node, |loaded| loaded.to_yaml().to_owned()),
        pool_config: {
            let node = Arc::clone(node);
            Arc::new(move |pool| node.current.load().scrape_job_yaml(pool).map(str::to_owned))
        },
        external_labels: build_active_config_getter(node, external_labels),
        web: Arc::clone(&node.web),
        notifications: Arc::clone(&node.notifications),
        read_permits: crate::role::start::remote_read_permits(flags),
        write_permits: WritePermits::default(),
        rejections: Arc::clone(&node.rejections),
        ha: Some(super::peer_lists::serve_ha_pair_statuses_to_peers(
            &replication,
            &node.ingest,
        )),
        recent_queries: super::peer_lists::serve_recent_queries_to_peers(
            &replication,
            Arc::clone(&node.clock),
        ),
        usage: Some(super::peer_lists::serve_usage_stats_to_peers(
            &replication,
            usage,
        )),
        saved_dashboards: Some(Arc::new(ReplicatedSavedRecords::dashboards(&replication))),
        saved_mappings: Some(Arc::new(ReplicatedSavedRecords::mappings(&replication))),
        single_tenant: api::SingleTenant::new(
            build_active_config_getter(node, |loaded| loaded.isobar.tenant_aliases.clone()),
            Some(Arc::new(ClusterTenantName(replication.coordinator()))),
        ),
        definitions: Some(definitions),
        ui: Some(crate::role::ui::new_web_ui_content_provider(
            build_active_config_getter(node, |loaded| loaded.isobar.ui.clone()),
        )),
        otlp_settings: {
            let lookback = Duration::from_millis(flags.lookback.0.unsigned_abs());
            build_active_config_getter(node, move |loaded| {
                let otlp = loaded.otlp.clone();
                Arc::new(api::OtlpSettings {
                    lookback,
                    type_and_unit_labels,
                    delta_mode,
                    ..otlp
                })
            })
        },
        runtime_info: runtime_info_callback(node, start_ms),
        readiness: Arc::clone(&readiness),
        not_ready_reason: {
            let replication = Arc::clone(&replication);
            Arc::new(move || match readiness.lifecycle_state() {
                ReadyState::NotReady => Some(replication.startup_progress().to_string()),
                ReadyState::Ready | ReadyState::Stopping => replication.unready_reason(),
            })
        },
        reload: {
            let node = Arc::clone(node);
            Arc::new(move || {
                let node = Arc::clone(&node);
                Box::pin(async move { node.reload_config().await })
            })
        },
        profile: crate::role::profiling::profile_callback(),
        quit: Arc::new(move || stop.cancel()),
    }
}

/// Returns a callback that applies `read` to the active configuration.
fn build_active_config_getter<T>(
    node: &Arc<RunningNode>,
    read: impl Fn(&LoadedConfig) -> T + Send + Sync + 'static,
) -> Arc<dyn Fn() -> T + Send + Sync> {
    let node = Arc::clone(node);
    Arc::new(move || read(&node.current.load()))
}

fn runtime_info_callback(
    node: &Arc<RunningNode>,
    start_ms: i64,
) -> Arc<dyn Fn() -> RuntimeInfo + Send + Sync> {
    let node = Arc::clone(node);
    let process = collect_process_runtime_info(start_ms);
    Arc::new(move || {
        let (reload_success, last_config_ms) = node.reload_state.last_reload_status();
        let retention = node.replication.format_effective_retention();
        let retention_floor = Some(node.replication.oldest_retained_time_and_check_time().floor)
            .filter(|floor| *floor > i64::MIN);
        let reload_error = node.reload_state.last_reload_error();
        let floors = node
            .replication
            .oldest_timestamps_per_retention_rule()
            .0
            .into_iter();
        let loaded = node.current.load();
        let tenant_rules = loaded
            .isobar
            .retention
            .iter()
            .filter(|rule| rule.matchers.is_empty());

        RuntimeInfo {
            series_floors: floors
                .map(|(series, floor)| (series.tenant, series.matchers, floor))
                .collect(),
            tenant_retentions: tenant_rules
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

async fn read_erasure_status(
    node: std::sync::Weak<RunningNode>,
) -> Result<model::seam::ErasureStatus, model::Failure> {
    let stopping = || model::Failure::unavailable("the node is stopping", Duration::from_secs(1));
    let node = node.upgrade().ok_or_else(stopping)?;
    let schedule = node.current.load().isobar.backup.clone();
    let backups = async { Some(node.backups.list_backups(&schedule?).await) };
    node.erasure.status(backups).await
}
