//! The HTTP interface: Prometheus's API, the remote write receiver, the management endpoints and the web UI.
//!
//! Reading order: [`ApiState`] (the state of the handlers), [`router()`] (routing, from the table in `endpoints`), then one
//! module per family of endpoints: `query`, `read`, `region`, `federate`, `search`, `write`, `otlp`, `rejections`,
//! `targets`, `rules`, `rule_files`, `alertmanager`, `status`, `cluster`, `features`, `notifications`, `admin`,
//! `management`, `unimplemented`, `ui`. Around them: `params` (parameters and tenant), `error` (error responses), `encode`
//! (JSON results), `body` (streaming, gzip, limits), `offload` (compute threads), `layers` (middleware), [`web`] (access
//! control), [`listen`] (connections), `linger` (bodies of rejected requests).
//!
//! Not here: query semantics (`query`, `engine`), sample storage (`model::seam::SampleSink`), Raft, scraping. This is the
//! only crate that depends on axum.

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
mod router;
mod state;

pub use self::http::listen::{ClientAddress, ListenLimits, serve};
pub use self::http::{listen, web};
pub use banner::{Notification, Notifications};
pub use endpoints::{Endpoint, Parameter, ParameterLocation, ResponseMedia, markdown};
pub use formats::otlp::{Promote as OtlpPromote, Settings as OtlpSettings, Strategy as OtlpStrategy};
pub use handlers::alertmanager::forward::{answer_of, question};
pub use handlers::alertmanager::forwarded::ForwardedRequestHandler;
pub use handlers::management::own_metrics;
pub use handlers::rejections::Rejections;
pub use handlers::rejections::list::{NodeRejections, RejectionPeers};
pub use metrics::ApiMetrics;
pub use router::{endpoints, router};
pub use state::{
    AlertingLeaseHolder, ApiState, BuildInfo, Namespaces, PoolConfigFn, Readiness, ReadyState, ReloadFn,
    RuleStore, Rules, RuntimeInfo, Settings, TenancyConflict, UnreadyFn, WritePermits,
};
