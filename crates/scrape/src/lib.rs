//! Scraping: discovers targets, fetches their metrics, and passes each scrape to a [`to_metric_kind::seam::SampleSink`] as one
//! complete batch.
//!
//! Path of a scrape: the crate `discovery` → `target` (labels) → `pool` (which targets run) → `target_loop` (when) → `http_client`
//! → `append` over `cache` (text to batch) → `report` (`up` and related series) → `buffer` → the sink. `manager` owns the
//! pools and applies configurations. If several nodes have the same jobs, `sharding` selects this node's targets, and
//! `cluster_targets` merges the targets of all nodes.
//!
//! Not here: sample storage, staleness markers (the shard's leader derives them from the batch's mark), YAML.

mod append;
mod buffer;
mod cache;
mod cluster_targets;
mod config;
mod error;
mod fast_path;
mod job;
mod manager;
mod metrics;
mod options;
mod peer_request;
mod pool;
mod report;
mod schedule;
mod self_scrape;
mod sharding;
mod shared;
mod target;
mod target_loop;
mod wire;

pub use config::{Config, DEFAULT_BODY_LIMIT, Escaping, JobConfig};
pub use error::ScrapeError;
pub use formats::negotiate::ScrapeProtocol;
pub use manager::Manager;
pub use options::{ExternalUrl, Options};
pub use self_scrape::{OwnMetrics, SelfScrapeResponse};
pub use sharding::CoordinationStore;
pub use target::populate_labels;
