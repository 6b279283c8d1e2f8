//! The query frontend: turns a query's text and parameters into a result, under limits.
//!
//! Path of a query: [`Frontend`] parses the text (`promql`), gets a permit and a thread from the
//! [`scheduler`], takes snapshots of all candidate shards, and evaluates (`engine`) over their
//! union. Shards on other nodes get fragments of the query ([`distributed`]), and [`federation`]
//! does the same with whole regions. The result has annotations and [`QueryStats`], and gets a line
//! in the query [`log`]. [`batch`] evaluates the queries of a rule group together. Remote read and
//! `/federate` take the same path without an expression ([`raw`]). All of them share the node's
//! [`memory`] budget.
//!
//! Other crates provide HTTP and JSON (`api`), the internals of a shard (`storage` and
//! `replication`, behind [`model::seam::ShardReader`]), and evaluation itself (`engine`).
//!
//! # Scheduling
//!
//! A query that proves large gets more threads (`scheduler/threads.rs`), which yield to writes and
//! run at a lower priority. Rules have their own permits and run at normal priority. The smallest
//! queries are tried on the thread that read the request, until they would block or take long
//! (`scheduler/inline.rs`).
//!
//! Queries and rules queue by tenant (`model/src/fair_semaphore.rs`). When memory is short, a query
//! yields to rules, to tenants that hold less and to older queries, and restarts. `metric_reads.rs`
//! counts which metrics are read.
//!
//! A client's query first passes the limits of its tenant (`frontend/admission.rs`). A query across
//! tenants runs as their union, which `distributed/tenant_union.rs` resolves at each shard. Steps
//! that no change of samples affects come from the [`result_cache`].
//!
//! # Other nodes and regions
//!
//! `distributed/fan_out.rs` sends each node its fragment, and `distributed/runner.rs` evaluates it
//! there. `distributed/fan_out/rounds.rs` sends the small sides of joins to regions and merges
//! duplicates. Across regions, `federation.rs` is the `ShardReader`. In `federation/`:
//!
//! - `serve.rs` responds for all nodes of a region.
//! - `digests.rs` skips the regions that a query does not need.
//! - `link.rs` has deadlines, hedging and the circuit breaker.
//! - `foreign/pushdown.rs` sends simple aggregations to other stores as PromQL.
//! - `version_fallback.rs` fetches raw series from a region of another version.
//! - `global_series.rs` merges the output of global rules across regions.
//! - `provenance.rs` tracks the regions that a result is based on or lacks.

mod batch;
mod config;
mod cost_limits;
mod distributed;
mod error;
mod federation;
mod frontend;
mod language;
mod log;
mod memory;
mod metric_reads;
mod metrics;
mod raw;
mod result_cache;
mod scheduler;
mod select_cache;
mod stage_durations;
mod stats;
mod syntax_tree;
mod tenant_usage;

pub use batch::TimedResult;
pub use config::Config;
pub use cost_limits::CostLimits;
pub use distributed::runner::Leaf;
pub use distributed::tenant_union::TENANT_ID_LABEL;
pub use engine::{
    Annotation, AnnotationKind, HistogramPoint, Point, Sample, SampleValue, Series, Value,
};
pub use error::QueryError;
pub use federation::config::{RegionConfig, StoreKind, StorePushdown};
pub use federation::digests::Digests;
pub use federation::local::LocalRegion;
pub use federation::missing_regions::{MissingRegions, Warnings};
pub use federation::provenance::Provenance;
pub use federation::regions::Regions;
pub use federation::tenancy::Tenancy;
pub use federation::transport::{LinkStatus, REGION_LABEL, RegionLink, RegionTransport, headers};
pub use federation::{Federation, LocalCluster, Region};
pub use frontend::{Frontend, Options, QueryOutcome, Requester};
pub use log::Origin;
pub use memory::{HeldResult, QueryMemory, ResultMemory};
pub use metric_reads::{MetricReads, ReadCount, format_label_name, format_matcher};
pub use raw::RawSelection;
pub use scheduler::active_queries::ActiveQuery;
pub use scheduler::threads::{
    compute_on_runtime_of_caller, spawn_compute_task, spawn_response_encoding_task,
    yield_if_time_slice_expired,
};
pub use stats::{
    CacheStatus, CacheUse, NetworkStats, QueryStats, RegionCost, StepSamples, Timings,
};
