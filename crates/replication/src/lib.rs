//! Replication: the shards and the meta group of a node as Raft groups over the node log and storage.
//!
//! The only crate that names openraft. A node alone is a cluster whose groups have one voter each; it runs the same
//! code as a node among many: only reads ask whether there are other voters. Nothing here knows PromQL, HTTP or scraping.
//!
//! Rooms, each knowing only those above it:
//!
//! | room | what is in it |
//! |---|---|
//! | `raft` | Raft groups: openraft over our log, state machines and network |
//! | [`meta`] | the state of the meta group: members, shard map, replicas, settings |
//! | [`folder`] | the data folder: layout, lock, identity |
//! | `messages` | what nodes ask each other about the cluster |
//! | `context` | what all parts of a node share; asking other nodes; whether a majority can commit |
//! | `shard` | this node's replicas of shards: write, read, catch up, compare, quarantine |
//! | [`duties`] | what one node does for all |
//! | `upkeep` | flush, merge, retention |
//! | `membership` | forming and joining a cluster, following its state |
//! | [`node`] | the whole node, as other crates see it |

pub mod config;
pub mod duties;
pub mod error;
pub mod folder;
pub mod meta;
pub mod node;

mod agreed_time;
mod calls;
#[cfg(test)]
mod cluster_test;
mod codec;
mod context;
mod disk_guard;
#[doc(hidden)]
pub mod fuzz;
mod membership;
mod messages;
mod metrics;
#[cfg(test)]
mod node_test;
mod raft;
mod shard;
#[cfg(test)]
mod sim;
#[cfg(test)]
mod standing_test;
mod times;
mod upkeep;

#[cfg(feature = "seeded_bugs")]
pub use storage::log::SeededBug;

pub use config::{PeerSecret, PeerTls, Peering, ReplicationConfig};
pub use context::Findings;
pub use error::ReplicationError;
pub use folder::DataFolder;
pub use node::{Operator, Progress, Replication, SalvageLine};
pub use storage::scheduling::ask_for_short_slices;
