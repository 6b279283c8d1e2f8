//! The part of a batch that goes to one shard.

use std::sync::Arc;

use model::ShardId;
use model::seam::{ShardBatch, Shared};

/// What goes to one shard, and where it came from.
#[derive(Clone, Debug)]
pub(crate) struct Part {
    pub(crate) shard: ShardId,
    pub(crate) batch: Arc<ShardBatch>,
    /// One for each series of `batch`.
    pub(crate) origins: Shared<Origin>,
}

/// Where a series of a part came from.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Origin {
    /// Its placement key.
    pub(crate) key: u64,
    /// Its index in the write batch.
    pub(crate) series: u32,
    /// The version of the shard map that it was routed by.
    pub(crate) version: u16,
}
