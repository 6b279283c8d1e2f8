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

mod active;
mod candidates;
mod config;
mod cpu_limit;
mod digests;
mod error;
mod explain;
mod fan_out;
mod federation;
mod frontend;
mod labelled;
mod lacks;
mod language;
mod leaf;
mod local;
mod log;
mod lookup;
mod metrics;
mod raw;
mod region;
mod repeats;
mod runner;
mod small;
mod snapshot;
mod stats;
mod syntax_tree;
mod threads;
mod throttle;
mod together;
mod transport;
mod union;

pub use active::ActiveQuery;
pub use config::Config;
pub use digests::Digests;
pub use engine::{Annotation, AnnotationKind, HistogramPoint, Point, Sample, SampleValue, Series, Value};
pub use error::QueryError;
pub use federation::config::{RegionConfig, StoreKind};
pub use federation::regions::Regions;
pub use federation::tenancy::Tenancy;
pub use federation::{Federation, LocalCluster, Region};
pub use frontend::{Frontend, Options, Outcome};
pub use lacks::{Lacks, Warnings};
pub use local::LocalRegion;
pub use log::Origin;
pub use raw::Wanted;
pub use runner::Leaf;
pub use stats::{Between, QueryStats, RegionCost, StepSamples, Timings};
pub use threads::{begin_encoding, give_way_after_piece, spawn};
pub use together::Timed;
pub use transport::{LinkStatus, REGION_LABEL, RegionLink, RegionTransport, headers};
