//! The HTTP interface: Prometheus's API, the remote write receiver, the management endpoints and
//! the web UI.
//!
//! Reading order: [`ApiState`] (the state of the handlers), [`build_router`] (routing, from the
//! table in `endpoints`), then `handlers`, with one module per family of endpoints. They use
//! `params` (parameters and tenant), `error` (error responses) and `encode` (JSON results). `http`
//! has everything around a request: [`listen`] (connections), [`web`] (access control), middleware
//! and bodies.
//!
//! Imports point one way: `router` uses `handlers`, which use `params` and `state`, which use the
//! remaining modules. What `state` holds or the middleware needs is therefore outside `handlers`:
//! `rejections` and `recent_queries` (a node's lists of rejected writes and of queries),
//! `peer_lists` (collecting such lists from all nodes) and `write_protocol`.
//!
//! `router/alerting.rs` decides whether this node, the holder of the alerting lease or all regions
//! serve an alerting request. `handlers/region/alerting_call.rs` has the operations that are asked
//! of each region, including this cluster.
//!
//! Not here: query semantics (`query`, `engine`), sample storage (`model::seam::SampleSink`), Raft,
//! scraping. This is the only crate that depends on axum. The files of the web UI are in the
//! `web_ui` crate, and arrive through [`UiSource`].
//!
//! Large responses are encoded and compressed on query threads (`http/offload.rs`).
//! `handlers/import.rs` reads the stored samples of a batch's series, and writes only those that
//! are neither stored nor covered by another sender's. They take the write path as a backfill,
//! which is exempt from the out-of-order window and from remote write.

mod banner;
mod encode;
mod endpoints;
mod error;
mod exposition;
#[doc(hidden)]
pub mod fuzz;
mod handlers;
mod http;
mod metrics;
mod options;
mod params;
mod peer_lists;
mod probes;
mod read_permits;
mod recent_queries;
mod rejections;
mod restrictions;
mod router;
mod single_tenant;
mod state;
mod write_protocol;

pub use self::http::anonymous::{AnonymousRoles, Qualifier, is_local_host};
pub use self::http::listen::{ClientAddress, ListenAddress, ListenLimits, serve_listeners};
pub use self::http::operator_token::OperatorToken;
pub use self::http::work_bounds::WorkBound;
pub use self::http::{listen, web};
pub use banner::{Notification, Notifications};
pub use endpoints::{Endpoint, Parameter, ParameterLocation, ResponseMedia, render_markdown_table};
pub use formats::otlp::{
    DeltaMode as OtlpDeltaMode, PromotedAttributes as OtlpPromote, Settings as OtlpSettings,
    Strategy as OtlpStrategy,
};
pub use handlers::alertmanager::forward::{
    decode_forwarded_alertmanager_response, encode_forwarded_alertmanager_request,
};
pub use handlers::definitions::{RegionPeers, check_shared_definition};
pub use handlers::ha::encode_ha_pair_statuses_as_json;
pub use handlers::management::encode_own_metrics;
pub use handlers::source_tenants::check_allowed_source_tenants;
pub use metrics::ApiMetrics;
pub use peer_lists::{HaPeers, NodeResponse, PeerLists};
pub use probes::build_probe_router;
pub use read_permits::ReadPermits;
pub use recent_queries::RecentQueries;
pub use rejections::Rejections;
pub use rejections::unauthorized::{UNAUTHORIZED_FOR_MS, UnauthorizedSender};
pub use restrictions::RestrictionPolicy;
pub use router::forwarded::ForwardedRequestHandler;
pub use router::{all_http_endpoints, build_router};
pub use state::{
    AlertingLeaseHolder, AlertmanagerConfigStore, ApiState, BuildInfo, CardinalitySource,
    DashboardFile, DashboardSummary, ErasureStatusFn, ImportSpaceCheck, Namespaces,
    NotReadyReasonFn, PoolConfigFn, ProfileFn, ProfileKind, Readiness, ReadyState, RecoverFn,
    RecoverRequest, ReloadFn, RuleStore, Rules, RuntimeInfo, SavedRecords, ServiceMapping,
    Settings, SingleTenant, StoredRules, TenancyConflict, TenantNameRecord, UiSource, WritePermits,
    normalize_selector,
};
