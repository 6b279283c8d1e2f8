//! The HTTP interface: Prometheus's API, the remote write receiver, the management endpoints and
//! the web UI.
//!
//! Reading order: [`ApiState`] (the state of the handlers), [`build_router`] (routing, from the
//! table in `endpoints`), then `handlers`, with one module per family of endpoints. They use
//! `params` (parameters and tenant), `error` (error responses) and `encode` (JSON results). `http`
//! has everything around a request: [`listen`] (connections), [`web`] (access control), middleware
//! and bodies.
//!
//! Not here: query semantics (`query`, `engine`), sample storage (`model::seam::SampleSink`), Raft,
//! scraping. This is the only crate that depends on axum.
//!
//! Large responses are encoded and compressed on query threads (`http/offload.rs`).
//! `handlers/import.rs` reads the stored samples of a batch's series, and writes only those that
//! are neither stored nor covered by another sender's. They take the write path as a backfill,
//! which is exempt from the out-of-order window and from remote write.
//!
//! # Web UI
//!
//! `ui/` is plain JavaScript without a build step. The server only lists dashboard files, and
//! `ui/dashboard/` interprets them: `view` → `variables` → `layout` → `panel` → `queries` →
//! `transform` → `fields` → one renderer per panel type. The pages of services, metrics and SLOs
//! generate such dashboards.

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
mod read_permits;
mod router;
mod state;

pub use self::http::listen::{ClientAddress, ListenLimits, serve};
pub use self::http::{listen, web};
pub use banner::{Notification, Notifications};
pub use endpoints::{Endpoint, Parameter, ParameterLocation, ResponseMedia, render_markdown_table};
pub use formats::otlp::{
    DeltaMode as OtlpDeltaMode, PromotedAttributes as OtlpPromote, Settings as OtlpSettings,
    Strategy as OtlpStrategy,
};
pub use handlers::alertmanager::forward::{decode_forwarded_response, encode_forwarded_request};
pub use handlers::alertmanager::forwarded::ForwardedRequestHandler;
pub use handlers::dashboards::{DashboardFile, DashboardSummary, UiSource};
pub use handlers::ha::{HaPeers, export_ha_pairs};
pub use handlers::management::encode_own_metrics;
pub use handlers::rejections::Rejections;
pub use handlers::rejections::list::{NodeResponse, PeerLists};
pub use handlers::top_queries::RecentQueries;
pub use metrics::ApiMetrics;
pub use read_permits::ReadPermits;
pub use router::{all_endpoints, build_router};
pub use state::{
    AlertingLeaseHolder, AlertmanagerConfigStore, ApiState, BuildInfo, CardinalitySource, ImportSpaceCheck,
    Namespaces, NotReadyReasonFn, PoolConfigFn, Readiness, ReadyState, RecoverFn, RecoverRequest, ReloadFn,
    RuleStore, Rules, RuntimeInfo, Settings, TenancyConflict, WritePermits,
};
