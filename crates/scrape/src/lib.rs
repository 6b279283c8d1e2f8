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
mod config;
mod error;
mod everywhere;
mod job;
mod manager;
mod metrics;
mod options;
mod own;
mod peer_request;
mod pool;
mod report;
mod schedule;
mod share;
mod shared;
mod steady;
mod target;
mod target_loop;
mod wire;

pub use config::{Config, DEFAULT_BODY_LIMIT, Escaping, JobConfig};
pub use error::ScrapeError;
pub use formats::negotiate::ScrapeProtocol;
pub use manager::Manager;
pub use options::{ExternalUrl, Options};
pub use own::{OwnAnswer, OwnMetrics};
pub use share::Board;
pub use target::populate_labels;
