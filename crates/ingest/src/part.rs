//! The part of a batch that goes to one shard.

use std::sync::Arc;

use model::ShardId;
use model::seam::{ShardBatch, Shared};

/// The share of a write batch that goes to one shard.
#[derive(Clone, Debug)]
pub(crate) struct Part {
    pub(crate) shard: ShardId,
    pub(crate) batch: Arc<ShardBatch>,
    /// The origin of each series of `batch`.
    pub(crate) origins: Shared<Origin>,
}

/// Where a series of a part came from.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Origin {
    /// The placement key of the series.
    pub(crate) key: u64,
    /// The index of the series in the write batch.
    pub(crate) series: u32,
    /// The shard map version by which the series was routed.
    pub(crate) version: u16,
}
