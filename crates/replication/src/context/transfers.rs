//! Progress of snapshot transfers to this node.

use std::collections::BTreeMap;
use std::time::Duration;

use model::ShardId;
use parking_lot::Mutex;

/// The progress of an incoming snapshot of a shard, as reported to operators.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct IncomingSnapshot {
    pub(crate) bytes: u64,
    /// The estimated size of the snapshot in bytes.
    pub(crate) total: u64,
    /// The estimated remaining time of the transfer in seconds; 0 = not known yet.
    pub(crate) seconds_left: u64,
}

/// The incoming snapshots by shard, each with its start time.
#[derive(Debug, Default)]
pub(crate) struct SnapshotTransfers(Mutex<BTreeMap<ShardId, (Duration, IncomingSnapshot)>>);

impl SnapshotTransfers {
    /// Records that a snapshot of about `total` bytes starts to arrive at `now`.
    pub(crate) fn record_transfer_start(&self, shard: ShardId, total: u64, now: Duration) {
        self.0.lock().insert(
            shard,
            (
                now,
                IncomingSnapshot {
                    total,
                    ..IncomingSnapshot::default()
                },
            ),
        );
    }

    /// Records that `bytes` more bytes of the shard's snapshot have arrived, and updates the
    /// estimate of the remaining time.
    pub(crate) fn record_progress(&self, shard: ShardId, bytes: u64, now: Duration) {
        if let Some((started, snapshot)) = self.0.lock().get_mut(&shard) {
            snapshot.bytes += bytes;
            snapshot.total = snapshot.total.max(snapshot.bytes);
            let rate =
                snapshot.bytes as f64 / now.saturating_sub(*started).as_secs_f64().max(0.001);
            let seconds_left = (snapshot.total - snapshot.bytes) as f64 / rate.max(1.0);
            snapshot.seconds_left = (seconds_left.ceil() as u64).max(1);
        }
    }

    /// Stops tracking the progress of a snapshot transfer that has completed or was abandoned.
    pub(crate) fn record_transfer_end(&self, shard: ShardId) {
        self.0.lock().remove(&shard);
    }

    pub(crate) fn progress_by_shard(&self) -> BTreeMap<ShardId, IncomingSnapshot> {
        self.0
            .lock()
            .iter()
            .map(|(shard, (_, snapshot))| (*shard, *snapshot))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remaining_snapshot_transfer_time_is_estimated_from_the_average_rate() {
        let transfers = SnapshotTransfers::default();
        let second = Duration::from_secs;
        transfers.record_transfer_start(ShardId(1), 1000, second(10));
        transfers.record_progress(ShardId(1), 250, second(15));
        let progress = transfers.progress_by_shard()[&ShardId(1)];
        assert_eq!(
            progress,
            IncomingSnapshot {
                bytes: 250,
                total: 1000,
                seconds_left: 15
            }
        );

        // More bytes than estimated have arrived, so the transfer is about to end.
        transfers.record_progress(ShardId(1), 1000, second(20));
        let progress = transfers.progress_by_shard()[&ShardId(1)];
        assert_eq!(
            progress,
            IncomingSnapshot {
                bytes: 1250,
                total: 1250,
                seconds_left: 1
            }
        );

        transfers.record_transfer_end(ShardId(1));
        assert!(transfers.progress_by_shard().is_empty());
    }
}
