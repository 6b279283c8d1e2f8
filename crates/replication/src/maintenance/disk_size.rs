//! Delays the effect of a smaller disk on a `retention-size` that is a percentage.
//!
//! Moving a data directory to a smaller disk lowers the size limit without any change of a setting.
//! As with any lowered limit, data is deleted only after `retention-delay`. The cluster's meta
//! state stores the disk size from which each node's limit is computed.

use std::time::Duration;

use model::Failure;
use parking_lot::Mutex;
use storage::MetaWrite;

use super::retention::duration_to_saturating_ms;
use crate::context::Context;
use crate::meta::settings::SizeLimit;
use crate::raft::command::Command;
use crate::shard::LocalShards;

/// A change of the disk size by less than the size divided by this number is ignored, because the
/// size of some file systems varies with their use.
const TOLERANCE_DIVISOR: u64 = 100;

/// A disk that has shrunk so far that this node's data exceeds the size limit.
#[derive(Clone, Copy, Debug)]
pub(super) struct ShrunkDisk {
    pub(super) previous_bytes: u64,
    pub(super) bytes: u64,
    /// The monotonic time at which the smaller disk was detected. A restart of the node restarts
    /// the retention delay.
    since: Duration,
}

impl ShrunkDisk {
    pub(super) fn ms_since_disk_shrank(&self, context: &Context) -> i64 {
        duration_to_saturating_ms(context.clock.monotonic_time().saturating_sub(self.since))
    }
}

/// Tracks the size of this node's disk.
#[derive(Debug, Default)]
pub(crate) struct DiskSize(Mutex<Option<ShrunkDisk>>);

impl DiskSize {
    /// Returns the reduction of the disk size that is waiting for the retention delay, if any.
    pub(super) fn pending_disk_shrink(&self) -> Option<ShrunkDisk> {
        *self.0.lock()
    }

    /// Converts the size limit `limit` to bytes for this node, which has `used` bytes of data. The
    /// previous disk size applies while a reduction that would delete data waits for the retention
    /// delay.
    pub(super) async fn resolve_size_limit_to_bytes(
        &self,
        local: &LocalShards,
        limit: SizeLimit,
        used: u64,
    ) -> Result<Option<u64>, Failure> {
        let context = &local.context;
        let bytes = context.disk_guard.total_bytes();
        if !matches!(limit, SizeLimit::Percent(_)) || bytes == 0 {
            *self.0.lock() = None;
            return Ok(limit.to_bytes(bytes).filter(|limit| *limit > 0));
        }

        let key = format!("disk-size/{}", context.node).into_bytes();
        let stored = context.store.meta_table().get(&key)?;
        let previous_bytes = stored
            .and_then(|stored| stored.try_into().ok())
            .map_or(0, u64::from_le_bytes);
        let has_changed = bytes.abs_diff(previous_bytes) > previous_bytes / TOLERANCE_DIVISOR;

        if has_changed && bytes < previous_bytes {
            let cluster = context.cluster_state()?;
            // While replicas are still starting or being transferred, `used` omits their bytes and
            // cannot show whether the smaller disk would cause a deletion, so keep the previous
            // disk size.
            if local.ready_shards().len() < cluster.replicas_on(context.node).len() {
                return Ok(limit.to_bytes(previous_bytes));
            }

            let since = self
                .pending_disk_shrink()
                .map_or_else(|| context.clock.monotonic_time(), |shrunk| shrunk.since);
            let shrunk = ShrunkDisk {
                previous_bytes,
                bytes,
                since,
            };
            let would_delete = limit.to_bytes(bytes).is_some_and(|limit| used > limit);
            if would_delete
                && shrunk.ms_since_disk_shrank(context) < cluster.settings.retention_delay_ms()
            {
                *self.0.lock() = Some(shrunk);
                return Ok(limit.to_bytes(previous_bytes));
            }
        }

        if has_changed {
            let writes = vec![MetaWrite::Put {
                key,
                value: bytes.to_le_bytes().to_vec(),
            }];
            context
                .commit_meta_command(&Command {
                    conditions: Vec::new(),
                    writes,
                })
                .await?;
        }
        *self.0.lock() = None;
        Ok(limit.to_bytes(bytes))
    }
}
