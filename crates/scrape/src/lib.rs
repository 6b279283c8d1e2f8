//! Scraping: finds targets, fetches their metrics, and hands each scrape to a [`model::seam::SampleSink`] as one
//! complete batch.
//!
//! The way of a scrape: `discovery` → `target` (labels) → `pool` (which targets run) → `target_loop` (when) →
//! `client` (fetch) → `append` over `cache` (text to batch) → `report` (`up` and the like) → `buffer` → the sink. `manager`
//! owns the pools and applies configurations. Where several nodes have the same jobs, `share` says which of their targets
//! are this one's, and `everywhere` puts together what all of them scrape.
//!
//! Not here: where samples go, staleness markers (the shard's leader makes them from the batch's mark), YAML.

mod append;
mod buffer;
mod cache;
mod client;
mod config;
pub mod discovery;
mod error;
mod everywhere;
mod manager;
mod metrics;
mod own;
mod pool;
mod redact;
mod report;
mod schedule;
mod secret;
mod share;
mod steady;
mod target;
mod target_loop;
#[cfg(test)]
mod test_server;
mod wire;

pub use client::{Call, CallError, Caller, Reply};
pub use config::{
    Auth, Config, DEFAULT_BODY_LIMIT, Discovery, Escaping, HttpConfig, JobConfig, OAuth2, Pem, ProxyConfig,
    TargetGroup, TlsConfig, TlsVersion,
};
pub use error::{ClientError, ScrapeError};
pub use formats::negotiate::ScrapeProtocol;
pub use manager::{ExternalUrl, Manager, Options};
pub use own::{OwnAnswer, OwnMetrics};
pub use redact::{
    MASK, Redactor, is_secret_label, is_secret_parameter, redact_replacement, redact_url, redact_urls,
};
pub use secret::{REDACTED, Secret, Source};
pub use share::Board;
pub use target::{check_address, populate_labels};
