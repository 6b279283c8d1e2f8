//! The part of a write batch that goes to one shard.

use std::sync::Arc;

use model::ShardId;
use model::seam::{ShardBatch, Shared};
use topology::ShardMap;

/// The series, samples and metadata of a write batch that go to one shard.
#[derive(Clone, Debug)]
pub(crate) struct Part {
    pub(crate) shard: ShardId,
    /// The map by which the part was routed.
    pub(crate) map: Arc<ShardMap>,
    pub(crate) batch: Arc<ShardBatch>,
    /// For each series of `batch`, its index in the original write batch and how it was routed.
    pub(crate) origins: Shared<SeriesOrigin>,
}

/// Links a series that is sent to a shard to the original write batch, and records how it was
/// routed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SeriesOrigin {
    /// The placement key of the series: the hash of its labels from which its shard is derived.
    pub(crate) key: u64,
    /// The index of the series in the write batch.
    pub(crate) series: u32,
}
