//! The HTTP interface: Prometheus's API, the remote-write receiver, the operating paths, and the pages.
//!
//! Reading order: [`ApiState`] (what the paths work on), [`router()`] (which path is which, by the table of
//! `endpoints`), then one file for each family of paths: `query`, `read`, `region`, `federate`, `search`, `write`, `otlp`, `rejections`, `targets`, `rules`, `rule_files`, `alertmanager`,
//! `status`, `cluster`, `features`, `notifications`, `admin`, `operate`, `absent` (paths of features that are not there yet),
//! `ui`. Around them: `params` (what clients send, and for which tenant), `error` (what they get when it fails),
//! `encode` (JSON of results), `body` (streaming, gzip, reading with limits), `aside` (on which threads), `layers` (what happens to every
//! request), [`web`] (who may ask), [`listen`] (connections), `linger` (bodies that were refused).
//!
//! Not here: what a query means (`query`, `engine`), where samples go (`model::seam::SampleSink`), storage, Raft,
//! scraping. This is the only crate that names axum.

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
