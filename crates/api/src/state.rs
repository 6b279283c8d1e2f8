//! The state of the handlers: seams, callbacks and settings, assembled by `server`.

mod cardinality;
mod rules;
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

pub use cardinality::CardinalitySource;
pub use rules::{AlertingLeaseHolder, AlertmanagerConfigStore, Namespaces, RuleStore, Rules};
pub(crate) use writes::MemoryReservation;
pub use writes::WritePermits;

/// Returns why so many more bytes must not be imported, if they must not.
pub type ImportSpaceCheck =
    Arc<dyn Fn(u64) -> BoxFuture<'static, Result<Option<String>, model::Failure>> + Send + Sync>;

/// The state, as a handler takes it.
pub(crate) type SharedState = axum::extract::State<Arc<ApiState>>;

/// The configuration of the scrape pool of that name as YAML, if there is one.
pub type PoolConfigFn = Arc<dyn Fn(&str) -> Option<String> + Send + Sync>;

/// Why the node is not ready though it serves; `None` = it is.
pub type UnreadyFn = Arc<dyn Fn() -> Option<String> + Send + Sync>;

/// Loads the configuration again; the error is shown to whoever asked.
pub type ReloadFn = Arc<dyn Fn() -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

/// A request to recover from the permanent loss of nodes.
#[derive(Clone, Debug)]
pub struct RecoverRequest {
    /// The names or ids of the lost nodes.
    pub lost: Vec<String>,
    /// Without this, nothing is changed.
    pub accept_data_loss: bool,
    /// Whether shards without a surviving replica start again without data.
    pub allow_empty_shards: bool,
}

/// Carries out a recovery, and returns a line for each step.
pub type RecoverFn =
    Arc<dyn Fn(RecoverRequest) -> BoxFuture<'static, Result<Vec<String>, model::Failure>> + Send + Sync>;

/// What the paths work on.
#[derive(Clone)]
pub struct ApiState {
    /// Answers queries; over several regions where there are any.
    pub frontend: Frontend,
    /// Answers for this cluster alone.
    pub own: Frontend,
    /// The regions that `frontend` is about.
    pub federation: Arc<query::Federation>,
    /// Takes samples.
    pub sink: Arc<dyn SampleSink>,
    /// Scrape targets.
    pub targets: Arc<dyn TargetsView>,
    /// Figures of the storage.
    pub storage: Arc<dyn StorageView>,
    /// `None` in a process that belongs to no cluster.
    pub import_space: Option<ImportSpaceCheck>,
    /// Cardinality statistics; `None` in a process that belongs to no cluster.
    pub cardinality: Option<Arc<dyn CardinalitySource>>,
    /// The cluster that the node belongs to.
    pub cluster: Arc<dyn ClusterView>,
    /// Recovers the cluster; `None` in a process that belongs to none.
    pub recover: Option<RecoverFn>,
    /// Rules and alerting, where the node has them.
    pub rules: Option<Rules>,
    /// What `/metrics` shows.
    pub registry: Arc<Registry>,
    /// The API's own metrics, registered in `registry`.
    pub metrics: ApiMetrics,
    /// Time.
    pub clock: Arc<dyn Clock>,
    /// Settings.
    pub settings: Settings,
    /// Versions.
    pub build: BuildInfo,
    /// Flags by name without dashes, with their values.
    pub flags: BTreeMap<String, String>,
    /// What the configuration asks for and this version does not do yet, one line each.
    pub not_active: Arc<dyn Fn() -> Vec<String> + Send + Sync>,
    /// The loaded configuration as YAML, without secrets.
    pub config_text: Arc<dyn Fn() -> String + Send + Sync>,
    /// The configuration of one scrape pool as YAML, without secrets; none when there is no such pool.
    pub pool_config: PoolConfigFn,
    /// `global.external_labels`.
    pub external_labels: Arc<dyn Fn() -> Labels + Send + Sync>,
    /// Users, TLS, headers.
    pub web: WebSource,
    /// What pages show at their top.
    pub notifications: Arc<Notifications>,
    /// Limits concurrent remote reads.
    pub reads: crate::ReadPermits,
    /// Memory for write requests.
    pub writes: WritePermits,
    /// Write requests that were rejected.
    pub rejections: Arc<crate::Rejections>,
    /// Queries that clients sent.
    pub recent_queries: Arc<crate::RecentQueries>,
    /// The disk use and ingestion rate of the nodes; `None` in a process that belongs to no cluster.
    pub usage: Option<Arc<dyn crate::PeerLists>>,
    /// Dashboards and settings of the web UI.
    pub ui: Option<Arc<dyn crate::UiSource>>,
    /// The HA pairs of the cluster; `None` in a process that belongs to none.
    pub ha: Option<Arc<dyn crate::HaPeers>>,
    /// How OTLP is translated, as now configured.
    pub otlp: Arc<dyn Fn() -> Arc<formats::otlp::Settings> + Send + Sync>,
    /// Figures of the process.
    pub runtime: Arc<dyn Fn() -> RuntimeInfo + Send + Sync>,
    /// Whether the node serves.
    pub readiness: Arc<Readiness>,
    /// Why the node is not ready, for `/-/ready`: what it waits for while it starts; later why it is not as good as others,
    /// though it serves all the same.
    pub unready: UnreadyFn,
    /// Loads the configuration again.
    pub reload: ReloadFn,
    /// Begins an orderly shutdown.
    pub quit: Arc<dyn Fn() + Send + Sync>,
}

/// Settings of the HTTP interface. None is live-reloadable.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Path under which everything is served: empty, or with a leading and without a trailing slash.
    pub route_prefix: String,
    /// Path of the external URL, in the same form: what redirects and the page use.
    pub external_path: String,
    /// The region that this cluster is, if it was told.
    pub region: Option<String>,
    /// Origins that CORS allows; none when absent.
    pub cors_origin: Option<Regex>,
    /// `POST /-/reload` and `/-/quit` work.
    pub lifecycle: bool,
    /// The admin API is on.
    pub admin: bool,
    /// The header `X-Scope-OrgID` names the tenant.
    pub tenancy: bool,
    /// The tenant of requests that name none, and of scraped series. Default `anonymous`.
    pub default_tenant: TenantId,
    /// Most samples of a remote read that is answered with samples; 0 = no limit. Default 50 million.
    pub max_read_samples: u64,
    /// Bytes that a frame of a streamed remote read aims at. Default 1 MiB.
    pub max_read_frame_bytes: usize,
    /// Largest body of a request to the Alertmanager API, bytes. Default 32 MiB.
    pub max_write_bytes: usize,
    /// Decompressed and decoded write requests held in memory at a time, bytes; more are refused with 503. Default 512 MiB.
    pub max_writes_held_bytes: u64,
    /// Largest form body, bytes. Default 4 MiB.
    pub max_form_bytes: usize,
    /// Longest time to read a request's body. Default 30 s.
    pub body_timeout: Duration,
    /// Series of remote write 2.0 get the labels `__type__` and `__unit__` of their metadata.
    pub type_and_unit_labels: bool,
    /// What happens to OTLP points with delta temporality.
    pub delta_mode: formats::otlp::DeltaMode,
    /// How large a request of remote write or OTLP may be.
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
    /// The level of Prometheus that we match: clients decide by it.
    pub prometheus_version: String,
    /// Our version.
    pub isobar_version: String,
    /// Commit.
    pub revision: String,
    /// Branch.
    pub branch: String,
    /// When it was built, empty when not known.
    pub build_date: String,
    /// The compiler, where upstream names Go's.
    pub compiler: String,
}

/// Figures of the process, as `/api/v1/status/runtimeinfo` shows them.
#[derive(Clone, Debug, Default)]
pub struct RuntimeInfo {
    /// Start of the process, ms.
    pub start_ms: i64,
    /// Working folder.
    pub working_dir: String,
    /// Host name.
    pub hostname: String,
    /// Whether the last (re)load of the configuration went well.
    pub reload_success: bool,
    /// Why it did not.
    pub reload_error: String,
    /// When the configuration was last loaded well, ms.
    pub last_config_ms: i64,
    /// Damaged records found and put aside.
    pub corruptions: u64,
    /// Threads that run tasks.
    pub threads: usize,
    /// Retention, as text: `15d`.
    pub retention: String,
    /// The oldest timestamp that the retention accepts now, ms.
    pub retention_floor: Option<i64>,
    /// Tenant, matchers and oldest timestamp of each retention rule and then of the default, once pending changes apply.
    pub series_floors: Vec<(Option<TenantId>, Vec<model::Matcher>, i64)>,
    /// The retention of tenants that have a rule for all their series, ms. The first entry of a tenant holds.
    pub tenant_retentions: Vec<(TenantId, i64)>,
}

/// Whether a node serves.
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
    /// Those of a named tenant: it would take them for the anonymous tenant's.
    pub named: Option<String>,
    /// Those that name no tenant: it would take them for another default tenant's.
    pub default: Option<String>,
}

impl Readiness {
    /// Sets which requests are rejected from now on.
    pub fn set_tenancy_conflict(&self, conflict: TenancyConflict) {
        self.1.store(Arc::new(conflict));
    }

    pub(crate) fn tenancy_conflict(&self) -> arc_swap::Guard<Arc<TenancyConflict>> {
        self.1.load()
    }

    /// Sets the state.
    pub fn set(&self, state: ReadyState) {
        let number = match state {
            ReadyState::NotReady => 0,
            ReadyState::Ready => 1,
            ReadyState::Stopping => 2,
        };
        self.0.store(number, Ordering::Release);
    }

    /// The state.
    pub fn get(&self) -> ReadyState {
        match self.0.load(Ordering::Acquire) {
            0 => ReadyState::NotReady,
            1 => ReadyState::Ready,
            _ => ReadyState::Stopping,
        }
    }
}
