//! The seams: traits with two real implementations, which connect crates that do not depend on each
//! other.
//!
//! | seam | used by | implemented by |
//! |---|---|---|
//! | [`SeriesSource`] | `engine` (selectors), `query` (label calls) | `storage` snapshots, merges of them in `query`, [`fake::MemorySource`] |
//! | [`SampleSink`] | `scrape`, `api` (remote write) | `ingest`, [`fake::RecordingSink`] |
//! | [`ShardWriter`] | `ingest` | `replication` |
//! | [`ShardReader`] | `query` | `replication`, and `query` for federation |
//! | [`FragmentRunner`] | `rpc` (for other nodes) | `query` |
//! | [`MemoryAccount`] | [`QueryBudget`] | `query` |
//! | [`KeyValueStore`] | `scrape`, `ruler` | `server`, [`fake::MemoryKeyValueStore`] |
//! | [`Clock`] | all crates | [`SystemClock`], [`fake::ManualClock`] |
//! | [`TargetsView`], [`StorageView`], [`ClusterView`] | `api` | `scrape`, `replication` |

use std::future::Future;
use std::pin::Pin;

mod accepted;
mod backup;
mod budget;
mod cardinality;
mod changes;
mod clock;
mod cluster;
mod delta;
mod erasure;
pub mod fake;
mod fence;
mod ha;
mod key_value;
mod read;
mod shared;
mod views;
mod windows;
mod write;

pub use backup::{BackupPlan, BackupSource, PieceStream};
pub use budget::{MemoryAccount, QueryBudget, QueryLimits, ReadCounts};
pub use cardinality::{CardinalityReport, CardinalityRequest, LabelFocus};
pub use changes::{ChangesRequest, DataVersion, ReadVersions, SampleChanges};
pub use clock::{Clock, SystemClock};
pub use cluster::{
    ClusterStatus, ClusterView, ColdStorageStatus, MemberStatus, MoveStatus, PlannedMove,
    Rebalancing, ReplicaStatus, ReplicaView, ShardStatus,
};
pub use delta::{ADMITTED_LATE, DELTA_RECEIPTS, DeltaOrigin, user_visible_start_timestamp};
pub use erasure::{CompleteErasure, ErasureStatus};
pub use fence::{Fence, FencingToken};
pub use ha::{HaConfig, HaFailover, HaPairStatus, HaReplica};
pub use key_value::KeyValueStore;
pub use read::{
    Division, FragmentRunner, Projection, ReadLevel, SelectRequest, SeriesData, SeriesExemplars,
    SeriesIter, SeriesSource, ShardReader, ShardWork, Terms,
};
pub use shared::Shared;
pub use views::{
    ClusterTargets, NamedCount, OrderWarning, StorageStatus, StorageView, TargetMetadata,
    TargetStatus, TargetsView,
};
pub use windows::Windows;
pub use write::{
    BatchSeries, Counts, DecodeLabels, LabelResolver, MAX_ENTRY_BYTES, RejectReason, Rejection,
    RunningTotal, SampleSink, ScrapeMark, ShardBatch, ShardReport, ShardSeries, ShardWriteError,
    ShardWriter, WeakSeriesRef, WriteBatch, WriteOrigin, WriteReport, decode_canonical_labels,
};

/// A boxed future, so that traits with async methods stay object-safe and free of a runtime.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;
