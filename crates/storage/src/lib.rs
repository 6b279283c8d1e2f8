//! Storage of one node: the WAL, the shards' state machines (head, pages, index) and the meta
//! group's table.
//!
//! Reading order: [`entry`] (log entries), [`head`] (data in memory), [`page`], [`index`] and
//! `day_file` (data on disk), [`kv`] (the only module that uses RocksDB), [`shard`] (plan, apply,
//! flush, read), [`store`] (one node's shards over one database), [`transfer`] (snapshot transfer),
//! [`log`] (the shared, segmented WAL). The crate is independent of Raft, tenant policy and PromQL,
//! and starts no threads.
//!
//! # Writing
//!
//! `Shard::plan_raft_write_entry` runs on the leader and turns the waiting batches into one log
//! entry, which records every decision that could differ between replicas. It allocates refs and
//! slots, detects duplicates and adds staleness markers for complete scrapes. In `shard/write/`:
//!
//! - `plan_order.rs` checks out-of-order samples.
//! - `plan_deltas.rs` turns OTLP deltas into running totals, whose start timestamps hold a receipt
//!   for each delta (`delta_receipt.rs`).
//! - `plan_ha_pairs.rs` drops the samples that another replica of an HA pair has covered, or makes
//!   the router resend the batch unless it came through a relay (`ha_dedup.rs`). Coverage follows
//!   from the stored samples, so nothing about pairs is replicated. `ha_churn.rs` handles series
//!   that begin or end.
//!
//! An entry holds at most 8 MiB, and one batch half of that. A larger batch is committed in pieces
//! (`batch_split.rs`), and a scrape is complete with its last piece. A single label set, histogram
//! or exemplar above the limit is rejected alone.
//!
//! The WAL does one `fdatasync` for the waiting entries of all groups. `Shard::apply_entry` merges
//! a committed entry into the head, using no clock or randomness. A tile is sealed into chunks
//! after 32 rows or by its age in log time, off the path of the write that closed it. A flush
//! writes sealed chunks, unsealed rows, series, the mark and the ref counter in one atomic batch;
//! the log can then be purged up to that point.
//!
//! # Day files and deletion
//!
//! Each replica rewrites a day that is over and quiet into one immutable file, ordered by metric
//! (`shard/compact/rewrite.rs`). A file is a function of its samples and is named by its hash, so
//! transfers and backups skip the files that exist. Out-of-order samples, deletions and retention
//! rules (`retention.rs`) apply at read time until the next rewrite. Before a retention floor is
//! lowered, an entry makes the expiry final (`shard/expired.rs`).
//!
//! Log entries evict idle series and retire sources without series (`head/sources.rs`). Each
//! replica frees their memory once its stored days index them.
//!
//! # Reading
//!
//! A snapshot finds series by postings, under a separate lock that blocks only a flood of new
//! series (`index/shared.rs`). It merges day files, pages, sealed chunks, out-of-order rows and the
//! open tile by time. In day files it skips the samples outside the selector's windows
//! (`model/src/seam/windows.rs`).
//!
//! - A day's pages are read from the start of the query's range (`shard/read/spans.rs`), or from
//!   the first page if the day is sealed or has not been scanned since startup.
//! - Opened pages are cached until that day of the shard is written again
//!   (`shard/read/page_cache.rs`, `kv/versions.rs`).
//! - Label requests look for one series with samples per name or value, and skip those that another
//!   shard has found (`shard/read/label_queries.rs`).
//! - Reads wait while samples are being replaced (`shard/replacement.rs`).

mod batch_split;
mod blocks;
mod codec;
pub mod cold;
mod day_file;
pub mod entry;
pub mod error;
pub mod head;
mod histogram_sum;
pub mod index;
pub mod kv;
pub mod legacy;
pub mod log;
mod memory_charge;
pub mod meta;
pub mod metrics;
mod out_of_order;
pub mod page;
mod periods;
mod retention;
pub mod salvage;
pub mod scheduling;
pub mod shard;
mod status;
pub mod store;
pub mod transfer;

pub use batch_split::BatchPieces;
#[doc(hidden)]
pub use day_file::fuzz::fuzz_decoders as fuzz_day_file;
pub use day_file::{FileId, format_day_as_date};
pub use error::StorageError;
pub use meta::{MetaPair, MetaTable, MetaWrite};
pub use retention::{SelectorTable, SeriesFloors, SeriesSelector};
pub use shard::memory_need::memory_need_of_series;
pub use shard::{
    CheckedUpTo, ChildShard, ChildStart, CleanupStats, ColdFile, ColdInventory, CorruptDayFile,
    DayFileHandle, Digest, DigestBuilder, FileVersion, FlushStats, MaintenanceProgress, Plan,
    PlannedBatch, Shard,
};
pub use status::StatusSum;
pub use store::{Store, StoreConfig};
pub use transfer::{IncomingState, Subject};
