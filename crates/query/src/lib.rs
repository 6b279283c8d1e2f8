//! The query frontend: turns a query's text and parameters into a result, under limits.
//!
//! Path of a query: [`Frontend`] parses the text (`promql`), registers it in the table of [`active`] queries, waits for a
//! permit of the compute pool ([`leaf`]), takes snapshots of all candidate shards concurrently ([`snapshot`]), evaluates
//! (`engine`) over their [`union`], and returns the value with annotations and [`QueryStats`]. If some shards are on other
//! nodes, [`fan_out`] sends them fragments of the query, which their [`runner`] evaluates. [`federation`] does the same with
//! whole regions, served by [`region`]. Each query gets a line in the query [`log`]. [`together`] evaluates a batch of
//! queries. Remote read and federation take the same path without an expression ([`raw`]).
//!
//! Not here: HTTP and JSON (`api`), the internals of a shard (`storage` and `replication`, behind
//! [`model::seam::ShardReader`]), and evaluation itself (`engine`).

mod batch;
mod config;
mod distributed;
mod error;
mod federation;
mod frontend;
mod language;
mod log;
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
pub use federation::config::{RegionConfig, StoreKind};
pub use federation::digests::Digests;
pub use federation::local::LocalRegion;
pub use federation::missing_regions::{MissingRegions, Warnings};
pub use federation::regions::Regions;
pub use federation::tenancy::Tenancy;
pub use federation::transport::{LinkStatus, REGION_LABEL, RegionLink, RegionTransport, headers};
pub use federation::{Federation, LocalCluster, Region};
pub use frontend::{Frontend, Options, QueryOutcome};
pub use log::Origin;
pub use raw::RawSelection;
pub use scheduler::active::ActiveQuery;
pub use scheduler::threads::{begin_encoding, give_way_after_piece, spawn};
pub use stats::{NetworkStats, QueryStats, RegionCost, StepSamples, Timings};
