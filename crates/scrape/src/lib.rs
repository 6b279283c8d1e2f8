//! Scraping: discovers targets, fetches their metrics, and passes each scrape to a
//! [`model::seam::SampleSink`] as one complete batch.
//!
//! Path of a scrape: the crate `discovery` → `target` (labels) → `pool` (which targets run) →
//! `target_loop` (when) → `http_client` → `append` over `cache` (text to batch) → `report` (`up`
//! and related series) → `buffer` → the sink. `manager` owns the pools and applies configurations.
//! If several nodes have the same jobs, `sharding` selects this node's targets, and
//! `cluster_targets` merges the targets of all nodes.
//!
//! This crate does not store samples, write staleness markers (the shard's leader derives them from
//! the batch's `ScrapeMark`) or parse YAML.
//!
//! A scrape that differs from the previous one only in its values reuses the batch's buffer and
//! label ranges, which all later steps detect. `buffer` holds the scrapes that storage does not
//! accept yet, in order per target, and passes each to remote write once, stored or not. The buffer
//! and each job's last list of targets outlive a restart (`state_file`, `list_copies`).
//!
//! # Sharing targets among nodes
//!
//! 1. Every node publishes its jobs and the gaps in their lists (`sharding/node_jobs.rs`). The
//!    holder of a lease assigns buckets of targets to the nodes that have the lists
//!    (`topology/src/buckets.rs`) and publishes the table by compare-and-set, so that no bucket's
//!    epoch decreases.
//! 2. The holder also runs service discovery for all nodes (`pool/shared_discovery.rs`) and sends
//!    each its targets, using hashes to skip those it has.
//! 3. Each node follows the table. Before it scrapes a new bucket, it writes a fence to every
//!    shard. It scrapes a lost bucket until the time in the table. A target's schedule depends only
//!    on the target and the cluster.
//! 4. Each scrape carries a fencing token: bucket, epoch and scheduled time. The shard's leader
//!    rejects an older epoch from the fence on (`storage/src/head/fences.rs`), so a frozen node
//!    cannot store duplicates. `sharding/history.rs` exempts the periods without another owner.
//! 5. `coverage` counts the targets that no node scrapes nevertheless.

mod append;
mod buffer;
mod cache;
mod cluster_targets;
mod config;
mod coverage;
mod error;
mod fast_path;
mod job;
mod list_copies;
mod manager;
mod metadata_pool;
mod metrics;
mod options;
mod peer_request;
mod pool;
mod report;
mod schedule;
mod self_scrape;
mod series_budget;
mod sharding;
mod shared;
mod start_synthesis;
mod state_file;
mod target;
mod target_loop;

pub use config::{Config, DEFAULT_BODY_LIMIT, Escaping, JobConfig};
pub use error::ScrapeError;
pub use formats::negotiate::ScrapeProtocol;
pub use manager::Manager;
pub use options::{ExternalUrl, Features, Options};
pub use self_scrape::{OwnMetrics, SelfScrapeResponse};
pub use series_budget::SeriesBudget;
pub use sharding::CoordinationStore;
pub use target::build_and_relabel_target_labels;
