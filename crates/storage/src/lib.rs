//! Storage of one node: the WAL, the shards' state machines (head, pages, index) and the meta group's table.
//!
//! Reading order: [`entry`] (log entries), [`head`] (data in memory), [`page`], [`index`] and
//! `day_file` (data on disk), [`kv`] (the only module that uses RocksDB), [`shard`] (plan, apply,
//! flush, read), [`store`] (one node's shards over one database), [`transfer`] (snapshot transfer),
//! [`log`] (the shared, segmented WAL). The crate is independent of Raft, tenant policy and PromQL,
//! and starts no threads.

mod batch_split;
mod blocks;
mod codec;
mod day_file;
pub mod entry;
pub mod error;
pub mod head;
mod histogram_sum;
pub mod index;
pub mod kv;
pub mod log;
pub mod meta;
pub mod metrics;
mod out_of_order;
pub mod page;
mod retention;
pub mod salvage;
pub mod scheduling;
pub mod shard;
mod status;
pub mod store;
pub mod transfer;

pub use batch_split::BatchPieces;
pub use day_file::FileId;
#[doc(hidden)]
pub use day_file::fuzz::fuzz as fuzz_day_file;
pub use error::StorageError;
pub use meta::{MetaPair, MetaTable, MetaWrite};
pub use retention::{SelectorTable, SeriesFloors, SeriesSelector};
pub use shard::{
    CheckedUpTo, CleanupStats, CorruptDayFile, Digest, DigestBuilder, FlushStats, MaintenanceProgress, Plan,
    PlannedBatch, Shard,
};
pub use status::StatusSum;
pub use store::{Store, StoreConfig};
pub use transfer::{IncomingState, Subject};
