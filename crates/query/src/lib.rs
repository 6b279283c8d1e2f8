//! The query frontend: turns a query's text and parameters into a result, under limits.
//!
//! Path of a query: [`Frontend`] parses the text (`promql`), gets a permit and a thread from the [`scheduler`], takes snapshots of all
//! candidate shards, and evaluates (`engine`) over their union. Shards on other nodes get fragments of the query ([`distributed`]), and
//! [`federation`] does the same with whole regions. The result has annotations and [`QueryStats`], and gets a line in the query [`log`].
//! [`batch`] evaluates the queries of a rule group together. Remote read and `/federate` take the same path without an expression ([`raw`]).
//! All of them share the node's [`memory`] budget.
//!
//! Other crates provide HTTP and JSON (`api`), the internals of a shard (`storage` and
//! `replication`, behind [`to_metric_kind::seam::ShardReader`]), and evaluation itself (`engine`).

mod batch;
mod config;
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
mod scheduler;
mod select_cache;
mod stats;
mod syntax_tree;

pub use batch::TimedResult;
pub use config::Config;
pub use distributed::runner::Leaf;
pub use engine::{Annotation, AnnotationKind, HistogramPoint, Point, Sample, SampleValue, Series, Value};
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
pub use frontend::{Frontend, Options, QueryOutcome};
pub use log::Origin;
pub use memory::{HeldResult, QueryMemory, ResultMemory};
pub use metric_reads::{MetricReads, ReadCount, matcher_text};
pub use raw::RawSelection;
pub use scheduler::active::ActiveQuery;
pub use scheduler::threads::{spawn, spawn_encoding, yield_if_slice_expired};
pub use stats::{NetworkStats, QueryStats, RegionCost, StepSamples, Timings};
