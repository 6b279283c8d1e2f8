//! Keys of the coordination store that both `replication` and another crate use.

use model::ShardId;

/// Returns the key under which the limits record which series of `shard` come from rules and
/// scrapes. The record names series by ref, so a split copies it for both children.
pub fn series_origins_key(shard: ShardId) -> Vec<u8> {
    format!("limits/origins/{}", shard.0).into_bytes()
}
