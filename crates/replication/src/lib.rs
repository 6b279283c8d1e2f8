//! Replication: runs the shards and the meta group of a node as Raft groups over the WAL and storage.
//!
//! The only crate that depends on openraft. A single node is a cluster whose groups have one voter each. It runs the same
//! code as any other node; only reads check for other voters. Nothing here knows about PromQL, HTTP or scraping.
//!
//! Each module depends only on those above it:
//!
//! | module | content |
//! |---|---|
//! | `raft` | Raft groups: openraft over our log, state machines and network |
//! | [`meta`] | the state of the meta group: members, shard map, replicas, settings |
//! | [`data_dir`] | the data directory: layout, lock, identity |
//! | `messages` | cluster management messages between nodes |
//! | `context` | state shared by all parts of a node; requests to peers; whether a quorum can commit |
//! | `shard` | the local replicas of shards: write, read, catch up, compare, quarantine |
//! | [`coordination`] | leases and the coordination store |
//! | `maintenance` | flush, compaction, retention |
//! | `membership` | bootstrapping and joining a cluster, following its state |
//! | [`node`] | the whole node, as other crates see it |

pub mod config;
pub mod coordination;
pub mod data_dir;
pub mod error;
pub mod meta;
pub mod node;

#[cfg(test)]
mod cluster_test;
mod cluster_time;
mod codec;
mod context;
mod disk_guard;
#[doc(hidden)]
pub mod fuzz;
mod maintenance;
mod membership;
mod messages;
mod metrics;
#[cfg(test)]
mod node_test;
mod peer_calls;
mod raft;
mod shard;
#[cfg(test)]
mod sim;
#[cfg(test)]
mod stall_test;
mod timeouts;

#[cfg(feature = "seeded_bugs")]
pub use storage::log::SeededBug;

pub use config::{PeerSecret, PeerTls, Peering, ReplicationConfig};
pub use context::ConfigMismatches;
pub use data_dir::DataDir;
pub use error::ReplicationError;
pub use maintenance::retention_rules::minimum_retention;
pub use meta::settings::RestoreMode;
pub use node::{
    BackupTrigger, Operator, Progress, RecoveryOptions, Replication, RestoreDir, RestorePart, SalvageLine,
};
pub use shard::admission::{Exclusions, RejectedSeries, SeriesAdmission};
pub use storage::scheduling::request_short_time_slices;
pub use storage::{SelectorTable, SeriesSelector};
