//! The state of the handlers: seams, callbacks and settings, assembled by `server`.

mod cardinality;
mod rules;
mod ui;
mod writes;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use model::regex::Regex;
use model::seam::{BoxFuture, Clock, ClusterView, SampleSink, StorageView, TargetsView};
use model::{Labels, TenantId};
use prometheus_client::registry::Registry;
use query::Frontend;

use crate::banner::Notifications;
use crate::http::web::WebSource;
use crate::metrics::ApiMetrics;
use crate::peer_lists::{HaPeers, PeerLists};
use crate::read_permits::ReadPermits;
use crate::recent_queries::RecentQueries;
use crate::rejections::Rejections;

pub use cardinality::CardinalitySource;
pub use rules::{AlertingLeaseHolder, AlertmanagerConfigStore, Namespaces, RuleStore, Rules};
pub use ui::{DashboardFile, DashboardSummary, UiSource};
pub(crate) use writes::MemoryReservation;
pub use writes::WritePermits;

/// Checks whether the given number of additional bytes may be imported. Returns the reason if they
/// may not.
pub type ImportSpaceCheck =
    Arc<dyn Fn(u64) -> BoxFuture<'static, Result<Option<String>, model::Failure>> + Send + Sync>;

/// The axum extractor through which a handler receives the [`ApiState`].
pub(crate) type SharedState = axum::extract::State<Arc<ApiState>>;

/// Returns the configuration of the named scrape pool as YAML, if the pool exists.
pub type PoolConfigFn = Arc<dyn Fn(&str) -> Option<String> + Send + Sync>;

/// Returns the reason why the node is not ready even if it serves requests, or `None` if it is
/// ready.
pub type NotReadyReasonFn = Arc<dyn Fn() -> Option<String> + Send + Sync>;

/// Reloads the configuration. An error is returned to the client that requested the reload.
pub type ReloadFn = Arc<dyn Fn() -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

/// A request to recover from the permanent loss of nodes.
#[derive(Clone, Debug)]
pub struct RecoverRequest {
    /// The names or ids of the lost nodes.
    pub lost: Vec<String>,
    /// Confirms the recovery. Without it, nothing is changed.
    pub accept_data_loss: bool,
    /// Whether shards without a surviving replica start again without data.
    pub allow_empty_shards: bool,
}

/// Carries out a recovery, and returns a line for each step.
pub type RecoverFn =
    Arc<dyn Fn(RecoverRequest) -> BoxFuture<'static, Result<Vec<String>, model::Failure>> + Send + Sync>;

/// The state that all handlers share.
#[derive(Clone)]
pub struct ApiState {
    /// Evaluates queries, across all regions if any are configured.
    pub frontend: Frontend,
    /// Evaluates queries on this cluster only.
    pub local_frontend: Frontend,
    /// The regions that `frontend` queries.
    pub federation: Arc<query::Federation>,
    /// Receives written samples.
    pub sink: Arc<dyn SampleSink>,
    /// Scrape targets.
    pub targets: Arc<dyn TargetsView>,
    /// The statistics and admin operations of the storage.
    pub storage: Arc<dyn StorageView>,
    /// Checks whether there is space for an import; `None` in a process that belongs to no cluster.
    pub import_space: Option<ImportSpaceCheck>,
    /// Cardinality statistics; `None` in a process that belongs to no cluster.
    pub cardinality: Option<Arc<dyn CardinalitySource>>,
    /// The cluster that the node belongs to.
    pub cluster: Arc<dyn ClusterView>,
    /// Recovers the cluster; `None` in a process that belongs to none.
    pub recover: Option<RecoverFn>,
    /// Rules and alerting, where the node has them.
    pub rules: Option<Rules>,
    /// The metrics that `/metrics` exposes.
    pub registry: Arc<Registry>,
    /// The API's own metrics, registered in `registry`.
    pub metrics: ApiMetrics,
    /// The source of the current time.
    pub clock: Arc<dyn Clock>,
    /// The settings of the HTTP interface.
    pub settings: Settings,
    /// The version information of this binary.
    pub build: BuildInfo,
    /// Flags by name without dashes, with their values.
    pub flags: BTreeMap<String, String>,
    /// Returns the configured settings that have no effect in this version, one line each.
    pub inactive_settings: Arc<dyn Fn() -> Vec<String> + Send + Sync>,
    /// The loaded configuration as YAML, without secrets.
    pub config_text: Arc<dyn Fn() -> String + Send + Sync>,
    /// The configuration of one scrape pool as YAML, without secrets; none when there is no such pool.
    pub pool_config: PoolConfigFn,
    /// `global.external_labels`.
    pub external_labels: Arc<dyn Fn() -> Labels + Send + Sync>,
    /// The active web configuration: users, TLS and response headers.
    pub web: WebSource,
    /// The banners at the top of the web UI.
    pub notifications: Arc<Notifications>,
    /// Limits concurrent remote reads.
    pub read_permits: ReadPermits,
    /// Limits the memory and decoding threads of write requests.
    pub write_permits: WritePermits,
    /// Write requests that were rejected.
    pub rejections: Arc<Rejections>,
    /// Queries that clients sent.
    pub recent_queries: Arc<RecentQueries>,
    /// The disk use and ingestion rate of the nodes; `None` in a process that belongs to no cluster.
    pub usage: Option<Arc<dyn PeerLists>>,
    /// The files, dashboards and settings of the web UI; `None` serves no web UI.
    pub ui: Option<Arc<dyn UiSource>>,
    /// The HA pairs of the cluster; `None` in a process that belongs to none.
    pub ha: Option<Arc<dyn HaPeers>>,
    /// Returns the current settings for translating OTLP metrics.
    pub otlp_settings: Arc<dyn Fn() -> Arc<formats::otlp::Settings> + Send + Sync>,
    /// Returns runtime information about the process.
    pub runtime_info: Arc<dyn Fn() -> RuntimeInfo + Send + Sync>,
    /// Whether the node is starting, serving or shutting down.
    pub readiness: Arc<Readiness>,
    /// Returns the reason that `/-/ready` reports: during startup, what the node is waiting for;
    /// later, why it is degraded although it still serves requests.
    pub not_ready_reason: NotReadyReasonFn,
    /// Reloads the configuration.
    pub reload: ReloadFn,
    /// Begins an orderly shutdown.
    pub quit: Arc<dyn Fn() + Send + Sync>,
}

/// Settings of the HTTP interface. None is live-reloadable.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Path under which everything is served: empty, or with a leading and without a trailing slash.
    pub route_prefix: String,
    /// The path of the external URL, in the same form as `route_prefix`. Redirects and the web UI
    /// use it.
    pub external_path: String,
    /// The region name of this cluster, if one is configured.
    pub region: Option<String>,
    /// Origins that CORS allows; none when absent.
    pub cors_origin: Option<Regex>,
    /// Whether `POST /-/reload` and `/-/quit` are enabled.
    pub lifecycle: bool,
    /// Whether the admin API is enabled.
    pub admin: bool,
    /// Whether the header `X-Scope-OrgID` selects the tenant.
    pub tenancy: bool,
    /// The tenant of requests that name none, and of scraped series. Default `anonymous`.
    pub default_tenant: TenantId,
    /// The maximum number of samples in a non-streamed remote read; 0 means no limit. Default 50
    /// million.
    pub max_read_samples: u64,
    /// The target size in bytes of a frame of a streamed remote read. Default 1 MiB.
    pub max_read_frame_bytes: usize,
    /// Largest body of a request to the Alertmanager API, bytes. Default 32 MiB.
    pub max_write_bytes: usize,
    /// The maximum bytes of decompressed and decoded write requests in memory. Further requests are
    /// rejected with 503. Default 512 MiB.
    pub max_writes_held_bytes: u64,
    /// Largest form body, bytes. Default 4 MiB.
    pub max_form_bytes: usize,
    /// Longest time to read a request's body. Default 30 s.
    pub body_timeout: Duration,
    /// Series of remote write 2.0 get the labels `__type__` and `__unit__` of their metadata.
    pub type_and_unit_labels: bool,
    /// The handling of OTLP points with delta temporality.
    pub delta_mode: formats::otlp::DeltaMode,
    /// The size limits of remote write and OTLP requests.
    pub write_limits: formats::RequestLimits,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            route_prefix: String::new(),
            external_path: String::new(),
            region: None,
            cors_origin: None,
            lifecycle: false,
            admin: false,
            tenancy: false,
            default_tenant: TenantId::anonymous(),
            max_read_samples: 50_000_000,
            max_read_frame_bytes: 1 << 20,
            max_write_bytes: 32 << 20,
            max_writes_held_bytes: 512 << 20,
            max_form_bytes: 4 << 20,
            body_timeout: Duration::from_secs(30),
            type_and_unit_labels: false,
            delta_mode: formats::otlp::DeltaMode::default(),
            write_limits: formats::RequestLimits::default(),
        }
    }
}

/// Versions, as `/api/v1/status/buildinfo` shows them.
#[derive(Clone, Debug, Default)]
pub struct BuildInfo {
    /// The Prometheus version that Isobar is compatible with. Clients use it to detect features.
    pub prometheus_version: String,
    /// The version of Isobar.
    pub isobar_version: String,
    /// The Git commit of the build.
    pub revision: String,
    /// The Git branch of the build.
    pub branch: String,
    /// The build date, or empty if it is unknown.
    pub build_date: String,
    /// The compiler version, reported in place of Prometheus's Go version.
    pub compiler: String,
}

/// Information about the process, as shown by `/api/v1/status/runtimeinfo`.
#[derive(Clone, Debug, Default)]
pub struct RuntimeInfo {
    /// Start of the process, ms.
    pub start_ms: i64,
    /// The working directory.
    pub working_dir: String,
    /// Host name.
    pub hostname: String,
    /// Whether the last load or reload of the configuration succeeded.
    pub reload_success: bool,
    /// The error of the last reload, if it failed.
    pub reload_error: String,
    /// The time of the last successful configuration load, in ms.
    pub last_config_ms: i64,
    /// The number of corrupt records that were detected and set aside.
    pub corruptions: u64,
    /// Threads that run tasks.
    pub threads: usize,
    /// Retention, as text: `15d`.
    pub retention: String,
    /// The oldest timestamp that the retention accepts now, ms.
    pub retention_floor: Option<i64>,
    /// Tenant, matchers and oldest timestamp of each retention rule and then of the default, once pending changes apply.
    pub series_floors: Vec<(Option<TenantId>, Vec<model::Matcher>, i64)>,
    /// The retention in ms of tenants that have a rule for all their series. The first entry of a
    /// tenant applies.
    pub tenant_retentions: Vec<(TenantId, i64)>,
}

/// The lifecycle state of a node, which determines whether it serves requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadyState {
    /// Starting.
    NotReady,
    /// Serving.
    Ready,
    /// Shutting down.
    Stopping,
}

/// Whether this node serves; starts as [`ReadyState::NotReady`].
#[derive(Debug, Default)]
pub struct Readiness(AtomicU8, ArcSwap<TenancyConflict>);

/// The requests that a node rejects because its tenancy settings differ from its cluster's, each with the reason.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TenancyConflict {
    /// The reason for rejecting requests that name a tenant: this node would attribute them to the
    /// anonymous tenant.
    pub named: Option<String>,
    /// The reason for rejecting requests that name no tenant: this node would attribute them to a
    /// different default tenant.
    pub default: Option<String>,
}

impl TenancyConflict {
    /// Returns the reason for rejecting a request that names `tenant`, or that names no tenant with
    /// `None`. Returns `None` if the request may be served.
    pub(crate) fn rejection_reason(&self, tenant: Option<&TenantId>) -> Option<&str> {
        match tenant {
            Some(tenant) => self.named.as_deref().filter(|_| *tenant != TenantId::anonymous()),
            None => self.default.as_deref(),
        }
    }
}

impl Readiness {
    /// Sets which requests are rejected from now on.
    pub fn set_tenancy_conflict(&self, conflict: TenancyConflict) {
        self.1.store(Arc::new(conflict));
    }

    pub(crate) fn tenancy_conflict(&self) -> arc_swap::Guard<Arc<TenancyConflict>> {
        self.1.load()
    }

    /// Sets the lifecycle state of the node.
    pub fn set(&self, state: ReadyState) {
        let number = match state {
            ReadyState::NotReady => 0,
            ReadyState::Ready => 1,
            ReadyState::Stopping => 2,
        };
        self.0.store(number, Ordering::Release);
    }

    /// Returns the lifecycle state of the node.
    pub fn get(&self) -> ReadyState {
        match self.0.load(Ordering::Acquire) {
            0 => ReadyState::NotReady,
            1 => ReadyState::Ready,
            _ => ReadyState::Stopping,
        }
    }
}
