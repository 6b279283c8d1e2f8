//! The state that the HTTP handlers share: interfaces to other components, callbacks and settings.
//! The `server` crate assembles it.

mod cardinality;
mod rules;
mod saved_records;
mod service_mapping;
mod single_tenant;
mod ui;
mod writes;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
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
pub use rules::{
    AlertingLeaseHolder, AlertmanagerConfigStore, Namespaces, RuleStore, Rules, StoredRules,
};
pub use saved_records::SavedRecords;
pub use service_mapping::{ServiceMapping, normalize_selector};
pub use single_tenant::{SingleTenant, TenantNameRecord};
pub use ui::{DashboardFile, DashboardSummary, UiSource};
pub use writes::WritePermits;

/// A callback that checks whether there is space to import the given number of additional bytes.
/// Returns the reason if there is not.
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

/// What a profile measures.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProfileKind {
    /// CPU time.
    Cpu,
    /// Allocated memory that is in use.
    Heap,
}

/// Samples this process for the given time, and returns a profile in pprof's format.
pub type ProfileFn = Arc<
    dyn Fn(ProfileKind, Duration) -> BoxFuture<'static, Result<Vec<u8>, model::Failure>>
        + Send
        + Sync,
>;

/// A request to recover from the permanent loss of nodes.
#[derive(Clone, Debug)]
pub struct RecoverRequest {
    /// The names or ids of the lost nodes.
    pub lost: Vec<String>,
    /// Whether the operator has confirmed the recovery and its possible data loss. If not, nothing
    /// is changed.
    pub accept_data_loss: bool,
    /// Whether shards without a surviving replica start again without data.
    pub allow_empty_shards: bool,
}

/// A callback that recovers the cluster from the loss of nodes, and returns a line of text for each
/// step.
pub type RecoverFn = Arc<
    dyn Fn(RecoverRequest) -> BoxFuture<'static, Result<Vec<String>, model::Failure>> + Send + Sync,
>;

/// A callback that returns the status of the erasure of deleted samples.
pub type ErasureStatusFn = Arc<
    dyn Fn() -> BoxFuture<'static, Result<model::seam::ErasureStatus, model::Failure>>
        + Send
        + Sync,
>;

/// The state that all HTTP handlers share.
#[derive(Clone)]
pub struct ApiState {
    /// Evaluates queries, across all regions if any are configured.
    pub frontend: Frontend,
    /// Evaluates queries on this cluster only.
    pub local_frontend: Frontend,
    /// The regions that `frontend` queries.
    pub federation: Arc<query::Federation>,
    /// The destination of the samples that the write endpoints receive.
    pub sink: Arc<dyn SampleSink>,
    /// The status of the scrape targets, for the target endpoints.
    pub targets: Arc<dyn TargetsView>,
    /// The statistics and admin operations of the storage.
    pub storage: Arc<dyn StorageView>,
    /// The status of the erasure of deleted samples; `None` in a process that belongs to no cluster.
    pub erasure: Option<ErasureStatusFn>,
    /// Checks whether there is space for an import; `None` in a process that belongs to no cluster.
    pub import_space: Option<ImportSpaceCheck>,
    /// The source of cardinality statistics; `None` in a process that belongs to no cluster.
    pub cardinality: Option<Arc<dyn CardinalitySource>>,
    /// The cluster that the node belongs to.
    pub cluster: Arc<dyn ClusterView>,
    /// Recovers the cluster from the permanent loss of nodes; `None` in a process that belongs to
    /// no cluster.
    pub recover: Option<RecoverFn>,
    /// The rule evaluation and alerting components; `None` if this node does not run them.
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
    /// The values of the command-line flags, keyed by flag name without the leading dashes.
    pub flags: BTreeMap<String, String>,
    /// Returns the configured settings that have no effect in this version, one line each.
    pub inactive_settings: Arc<dyn Fn() -> Vec<String> + Send + Sync>,
    /// The loaded configuration as YAML, without secrets.
    pub config_text: Arc<dyn Fn() -> String + Send + Sync>,
    /// Returns the configuration of a scrape pool as YAML without secrets, or `None` if there is no
    /// such pool.
    pub pool_config: PoolConfigFn,
    /// Returns the configured `global.external_labels`.
    pub external_labels: Arc<dyn Fn() -> Labels + Send + Sync>,
    /// The active web configuration: users, TLS and response headers.
    pub web: WebSource,
    /// The banners at the top of the web UI.
    pub notifications: Arc<Notifications>,
    /// Limits concurrent remote reads.
    pub read_permits: ReadPermits,
    /// Limits the memory and decoding threads of write requests.
    pub write_permits: WritePermits,
    /// The record of rejected write requests, which `/api/v1/status/rejections` lists.
    pub rejections: Arc<Rejections>,
    /// The record of the queries that clients sent recently.
    pub recent_queries: Arc<RecentQueries>,
    /// The disk use and ingestion rate of the nodes; `None` in a process that belongs to no
    /// cluster.
    pub usage: Option<Arc<dyn PeerLists>>,
    /// The files, dashboards and settings of the web UI; `None` serves no web UI.
    pub ui: Option<Arc<dyn UiSource>>,
    /// The dashboards that users have saved; `None` in a process that belongs to no cluster.
    pub saved_dashboards: Option<Arc<dyn SavedRecords>>,
    /// The mappings of services that users have saved; `None` outside a cluster.
    pub saved_mappings: Option<Arc<dyn SavedRecords>>,
    /// The names that requests may give their tenant while multi-tenancy is off.
    pub single_tenant: SingleTenant,
    /// The definitions that regions share; `None` serves only local ones.
    pub definitions: Option<Arc<definitions::Sharing>>,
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
    /// Collects a profile.
    pub profile: ProfileFn,
    /// Begins an orderly shutdown.
    pub quit: Arc<dyn Fn() + Send + Sync>,
}

/// Settings of the HTTP interface. Changing any of them requires a restart.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The path prefix of all routes: either empty, or with a leading slash and no trailing slash.
    pub route_prefix: String,
    /// The path of the external URL, in the same form as `route_prefix`. Redirects and the web UI
    /// use it.
    pub external_path: String,
    /// The region name of this cluster, if one is configured.
    pub region: Option<String>,
    /// The origins that CORS allows. If `None`, no origin is allowed.
    pub cors_origin: Option<Regex>,
    /// Whether `POST /-/reload` and `/-/quit` are enabled.
    pub lifecycle_enabled: bool,
    /// Whether the admin API is enabled.
    pub admin_enabled: bool,
    /// Whether clients without credentials may send remote write.
    pub remote_write_receiver_enabled: bool,
    /// Whether clients without credentials may send OTLP.
    pub otlp_receiver_enabled: bool,
    /// The further roles of clients without credentials.
    pub anonymous_roles: Vec<crate::AnonymousRoles>,
    /// Whether the external URL names a host that is not local, so that a request over loopback may
    /// come from a proxy.
    pub is_published: bool,
    /// The token that allows cluster operations without the admin API.
    pub operator_token: Option<crate::OperatorToken>,
    /// Whether the header `X-Scope-OrgID` selects the tenant.
    pub tenancy_enabled: bool,
    /// The tenant of scraped series and of requests without a tenant header. Default `anonymous`.
    pub default_tenant: TenantId,
    /// The maximum number of samples in a non-streamed remote read; 0 means no limit. Default 50
    /// million.
    pub max_read_samples: u64,
    /// The target size in bytes of a frame of a streamed remote read. Default 1 MiB.
    pub max_read_frame_bytes: usize,
    /// The maximum size in bytes of a request body for the Alertmanager API. Default 32 MiB.
    pub max_alertmanager_body_bytes: usize,
    /// The memory in bytes that write requests share. Further requests are rejected with 503.
    /// Default 512 MiB.
    pub max_writes_held_bytes: u64,
    /// The memory of the node in bytes, of which other requests share an eighth. Default 1 TiB.
    pub memory_bytes: u64,
    /// The maximum size in bytes of a form-encoded request body. Default 4 MiB.
    pub max_form_bytes: usize,
    /// The timeout for reading a request body. Default 30 s.
    pub body_timeout: Duration,
    /// Whether series received by remote write 2.0 get the labels `__type__` and `__unit__` from
    /// their metadata.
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
            lifecycle_enabled: false,
            admin_enabled: false,
            remote_write_receiver_enabled: false,
            otlp_receiver_enabled: false,
            anonymous_roles: Vec::new(),
            is_published: false,
            operator_token: None,
            tenancy_enabled: false,
            default_tenant: TenantId::anonymous(),
            max_read_samples: 50_000_000,
            max_read_frame_bytes: 1 << 20,
            max_alertmanager_body_bytes: 32 << 20,
            max_writes_held_bytes: 512 << 20,
            memory_bytes: 1 << 40,
            max_form_bytes: 4 << 20,
            body_timeout: Duration::from_secs(30),
            type_and_unit_labels: false,
            delta_mode: formats::otlp::DeltaMode::default(),
            write_limits: formats::RequestLimits::default(),
        }
    }
}

/// The version and build information that `/api/v1/status/buildinfo` returns.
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
    /// The start time of the process, in ms since the Unix epoch.
    pub start_ms: i64,
    /// The working directory of the process.
    pub working_dir: String,
    /// The name of the host that the process runs on.
    pub hostname: String,
    /// Whether the last load or reload of the configuration succeeded.
    pub reload_success: bool,
    /// The error of the last reload, if it failed.
    pub reload_error: String,
    /// The time of the last successful configuration load, in ms.
    pub last_config_ms: i64,
    /// The number of corrupt records that were detected and set aside.
    pub corruptions: u64,
    /// The number of worker threads that run tasks.
    pub threads: usize,
    /// The retention period as text, such as `15d`.
    pub retention: String,
    /// The oldest sample timestamp that is currently within the retention period, in ms.
    pub retention_floor: Option<i64>,
    /// The tenant, the matchers and the oldest retained timestamp of each retention rule, followed
    /// by those of the default retention. Pending retention changes count as applied.
    pub series_floors: Vec<(Option<TenantId>, Vec<model::Matcher>, i64)>,
    /// The retention in ms of tenants that have a rule for all their series. The first entry of a
    /// tenant applies.
    pub tenant_retentions: Vec<(TenantId, i64)>,
}

/// The lifecycle state of a node, which determines whether it serves requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadyState {
    /// The node is still starting.
    NotReady,
    /// The node serves requests.
    Ready,
    /// The node is shutting down.
    Stopping,
}

/// The shared readiness state of this node, initially [`ReadyState::NotReady`].
#[derive(Debug, Default)]
pub struct Readiness(
    AtomicU8,
    ArcSwap<TenancyConflict>,
    AtomicBool,
    ArcSwap<String>,
    AtomicBool,
);

/// The requests that a node rejects because its tenancy settings differ from its cluster's, each
/// with the reason.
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
            Some(tenant) => self
                .named
                .as_deref()
                .filter(|_| *tenant != TenantId::anonymous()),
            None => self.default.as_deref(),
        }
    }
}

impl Readiness {
    /// Sets which requests are rejected from now on because the tenancy settings of this node
    /// differ from the cluster's.
    pub fn set_tenancy_conflict(&self, conflict: TenancyConflict) {
        self.1.store(Arc::new(conflict));
    }

    pub(crate) fn tenancy_conflict(&self) -> arc_swap::Guard<Arc<TenancyConflict>> {
        self.1.load()
    }

    /// Sets whether the storage nodes of this node's cluster require credentials.
    pub fn set_cluster_requires_credentials(&self, are_required: bool) {
        self.4.store(are_required, Ordering::Relaxed);
    }

    pub(crate) fn cluster_requires_credentials(&self) -> bool {
        self.4.load(Ordering::Relaxed)
    }

    /// Sets whether the cluster fails to scrape or store samples, for the rules of other regions.
    pub fn set_has_outage(&self, has_outage: bool) {
        self.2.store(has_outage, Ordering::Relaxed);
    }

    /// Sets the digests of the settings that other regions compare with their own.
    pub fn set_shared_settings(&self, digests: String) {
        self.3.store(Arc::new(digests));
    }

    pub(crate) fn shared_settings(&self) -> String {
        String::clone(&self.3.load())
    }

    pub(crate) fn has_outage(&self) -> bool {
        self.2.load(Ordering::Relaxed)
    }

    /// Sets the lifecycle state of the node.
    pub fn set_lifecycle_state(&self, state: ReadyState) {
        let number = match state {
            ReadyState::NotReady => 0,
            ReadyState::Ready => 1,
            ReadyState::Stopping => 2,
        };
        self.0.store(number, Ordering::Release);
    }

    /// Returns the lifecycle state of the node.
    pub fn lifecycle_state(&self) -> ReadyState {
        match self.0.load(Ordering::Acquire) {
            0 => ReadyState::NotReady,
            1 => ReadyState::Ready,
            _ => ReadyState::Stopping,
        }
    }
}
