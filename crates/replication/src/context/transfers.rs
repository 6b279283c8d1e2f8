//! Progress of snapshot transfers to this node.

use std::collections::BTreeMap;
use std::time::Duration;

use model::ShardId;
use parking_lot::Mutex;

/// State of a shard that comes, as far as people are told.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct IncomingSnapshot {
    pub(crate) bytes: u64,
    /// About how many there are in all.
    pub(crate) total: u64,
    /// About how long the rest takes, s; 0 = not known yet.
    pub(crate) seconds_left: u64,
}

/// What comes, by shard, with when it began.
#[derive(Debug, Default)]
pub(crate) struct SnapshotTransfers(Mutex<BTreeMap<ShardId, (Duration, IncomingSnapshot)>>);

impl SnapshotTransfers {
    /// State of a shard begins to come at `now`; about `total` bytes.
    pub(crate) fn begin(&self, shard: ShardId, total: u64, now: Duration) {
        self.0.lock().insert(shard, (now, IncomingSnapshot { total, ..IncomingSnapshot::default() }));
    }

    /// So many bytes more have come.
    pub(crate) fn add(&self, shard: ShardId, bytes: u64, now: Duration) {
        if let Some((begun, arriving)) = self.0.lock().get_mut(&shard) {
            arriving.bytes += bytes;
            arriving.total = arriving.total.max(arriving.bytes);
            let pace = arriving.bytes as f64 / now.saturating_sub(*begun).as_secs_f64().max(0.001);
            let left = (arriving.total - arriving.bytes) as f64 / pace.max(1.0);
            arriving.seconds_left = (left.ceil() as u64).max(1);
        }
    }

    /// All has come, or it was given up.
    pub(crate) fn end(&self, shard: ShardId) {
        self.0.lock().remove(&shard);
    }

    pub(crate) fn all(&self) -> BTreeMap<ShardId, IncomingSnapshot> {
        self.0.lock().iter().map(|(shard, (_, arriving))| (*shard, *arriving)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rest_takes_as_long_as_the_pace_so_far_says() {
        let (fetching, second) = (SnapshotTransfers::default(), Duration::from_secs);
        fetching.begin(ShardId(1), 1000, second(10));
        fetching.add(ShardId(1), 250, second(15));
        let told = fetching.all()[&ShardId(1)];
        assert_eq!(told, IncomingSnapshot { bytes: 250, total: 1000, seconds_left: 15 });
        // More than was said: it is about to end.
        fetching.add(ShardId(1), 1000, second(20));
        let told = fetching.all()[&ShardId(1)];
        assert_eq!(told, IncomingSnapshot { bytes: 1250, total: 1250, seconds_left: 1 });
        fetching.end(ShardId(1));
        assert!(fetching.all().is_empty());
    }
}
