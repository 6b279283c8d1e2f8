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

mod absent;
mod access;
mod admin;
mod alertmanager;
mod aside;
mod backfill;
mod banner;
mod body;
mod bucket;
mod cluster;
mod encode;
mod endpoints;
mod error;
mod explain;
mod exposition;
mod features;
mod federate;
mod form;
#[doc(hidden)]
pub mod fuzz;
mod guard;
mod layers;
mod linger;
pub mod listen;
mod metrics;
mod notifications;
mod open;
mod operate;
mod options;
mod otlp;
mod params;
mod query;
mod raw_urls;
mod read;
mod region;
mod rejections;
mod router;
mod rule_files;
mod rules;
mod search;
mod state;
mod status;
mod targets;
mod ui;
pub mod web;
mod write;

pub use alertmanager::desk::Desk;
pub use alertmanager::holder::{answer_of, question};
pub use banner::{Notification, Notifications};
pub use endpoints::{Endpoint, Media, Parameter, Place, markdown};
pub use formats::otlp::{Promote as OtlpPromote, Settings as OtlpSettings, Strategy as OtlpStrategy};
pub use listen::{ClientAddress, ListenLimits, serve};
pub use metrics::ApiMetrics;
pub use operate::own_metrics;
pub use rejections::Rejections;
pub use rejections::list::{NodeRejections, RejectionPeers};
pub use router::{endpoints, router};
pub use state::{
    ApiState, BuildInfo, Holder, Namespaces, PoolConfigFn, Readiness, ReadyState, ReloadFn, RuleStore, Rules,
    RuntimeInfo, Settings, TenancyConflict, UnreadyFn, WritePlaces,
};
