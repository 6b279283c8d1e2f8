//! Replication: runs the shards and the meta group of a node as Raft groups over the WAL and
//! storage.
//!
//! The only crate that depends on openraft. A single node is a cluster whose groups have one voter
//! each. It runs the same code as any other node; only reads check for other voters. Nothing here
//! knows about PromQL, HTTP or scraping.
//!
//! The modules, from the lowest layer to the highest. The layers are not strict: above all, `shard`
//! and `maintenance` use each other, because the leader of a shard applies retention.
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
//! | `health` | whether each node gets its work done, and what a stalled one gives up |
//! | `maintenance` | flush, compaction, retention |
//! | `split` | replacing a shard by two |
//! | `membership` | bootstrapping and joining a cluster, following its state |
//! | [`node`] | the whole node, as other crates see it |
//!
//! # Writes
//!
//! `shard/route.rs` finds a shard's leader, which collects all waiting batches into one entry
//! (`shard/write.rs`). openraft appends it to the WAL (`raft/leader.rs`, `raft/log_store.rs`), and
//! an apply thread applies it after the commit (`raft/apply.rs`). A follower that the quorum does
//! not need gets entries in batches (`raft/lazy_replication.rs`), and followers apply them in
//! batches (`raft/lazy_commit.rs`).
//!
//! An idle group hibernates (`node/hibernate.rs`): its members stop their timers while the leader's
//! node confirms, in one message for all groups, that nothing has changed. A write, a vote or a
//! missing confirmation wakes it. Safety does not depend on hibernation.
//!
//! # Membership
//!
//! An empty node looks for peers (`membership/bootstrap.rs`). When exactly the expected number see
//! each other, the one with the lowest id starts the meta group and proposes its first state
//! (`membership/bootstrap_state.rs`). Later nodes request to join. A node persists each agreement
//! before it acknowledges it.
//!
//! Every node replicates the meta group, and three or five vote. A stateless node is a member
//! without shard replicas or a vote (`Member::is_storage_node`); it is new at every start, and is
//! removed when unreachable. A new data format is used once all members publish it
//! (`context/format.rs`).
//!
//! Every write to the coordination store is conditional on a lease or on the previous value. Times
//! are those on which most nodes agree (`cluster_time.rs`).
//!
//! # Replicas
//!
//! The initial replicas of a shard start with the same first entry; later ones wait for the leader.
//! A replica's id is its Raft id and is never reused. Each leader reconciles its group with the
//! meta state (`node/reconcile.rs`): it adds learners, changes voters in one joint change once all
//! have caught up, and balances leaderships.
//!
//! To move a replica, the meta state lists a new one next to one that is leaving (`node/moves.rs`).
//! The group adds the new one, the old record is removed, and only then is the data deleted
//! (`membership/replica_removal.rs`). Draining, rebalancing and repair all work this way. The
//! destination is chosen by zone first, and must have enough disk space (`shard/placement.rs`).
//!
//! A replica that is behind the retained log fetches a snapshot (`shard/catch_up.rs`). Its pieces
//! are identified by hash, kept as files, and installed only when all have arrived.
//! `raft/log_retention.rs` keeps the log meanwhile, so that the replica can catch up.
//!
//! # Repair and recovery
//!
//! - A corrupt day file is fetched alone (`shard/file_repair.rs`). Any other corrupt replica is
//!   replaced on the same node (`membership/repair.rs`).
//! - Replacing a node is final, so its shards must first prove a quorum and fit on the new node
//!   (`membership/node_replacement.rs`).
//! - A group without a quorum is recovered by making its survivor with the newest log the only
//!   voter (`node/recover_online.rs`).
//! - The parts of a restore derive the same meta state without communicating
//!   (`node/new_cluster.rs`).
//!
//! # Retention
//!
//! These files are in `maintenance/`. The meta group's leader keeps one retention record
//! (`retention_state.rs`), in which every change that deletes waits for `retention-delay`. Shard
//! leaders turn it into log entries, so replicas expire the same samples. The inputs of an
//! aggregation expire only before its watermark (`retention_watermarks.rs`). `retention_report.rs`
//! reports pending deletions.
//!
//! A node above `retention-size` records a deletion for the whole cluster (`size_limit.rs`,
//! `size_plan.rs`). **Anything that adds data to a node, other than new samples, must check the
//! limit first.** Placement, replacement and imports do (`cluster_size.rs`), and a restore suspends
//! it.

pub mod config;
pub mod coordination;
pub mod data_dir;
pub mod error;
pub mod meta;
pub mod node;

mod capacity;
#[cfg(test)]
mod cluster_test;
mod cluster_time;
mod codec;
mod context;
mod disk_guard;
mod erasure;
#[doc(hidden)]
pub mod fuzz;
mod health;
mod legacy;
mod maintenance;
mod membership;
mod memory;
mod messages;
mod metrics;
#[cfg(test)]
mod node_test;
mod peer_calls;
mod raft;
mod shard;
#[cfg(test)]
mod sim;
mod split;
#[cfg(test)]
mod stall_test;
mod timeouts;

#[cfg(feature = "seeded_bugs")]
pub use storage::log::SeededBug;

pub use config::{PeerSecret, PeerTls, Peering, ReplicationConfig};
pub use context::ConfigMismatches;
pub use data_dir::DataDir;
pub use erasure::{ErasureKeys, ErasureRequest};
pub use error::ReplicationError;
pub use health::Evaluations;
pub use maintenance::retention_rules::new_minimum_retention_rule;
pub use memory::{MemoryLimits, NodeMemory, SeriesRoom};
pub use meta::settings::{RestoreMode, SizeLimit};
pub use node::{
    BackupTrigger, ClusterOutline, ColdUsage, DiskRoom, LostShard, Operator, Progress,
    RecoveryOptions, Replication, RestoreDir, RestoreIds, RestorePart, RestoreTarget, SalvageLine,
};
pub use shard::admission::{Exclusions, RejectedSeries, SeriesAdmission};
pub use storage::scheduling::request_short_time_slices;
pub use storage::{SelectorTable, SeriesSelector};
