//! Keeps the samples that an endpoint may reject out of the requests of the others, because
//! Prometheus stores nothing of a request in which it rejects one sample.

/// Prometheus, Mimir and Thanos accept samples up to an hour older than their newest.
const MAX_USUAL_AGE_MS: i64 = 50 * 60_000;
/// They accept samples up to this far ahead of their clock.
const MAX_AHEAD_MS: i64 = 10 * 60_000;

/// The request of a queue shard that a sample goes into. Lanes are sent in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lane {
    /// Recent samples that are newer than all earlier ones of their series.
    Usual,
    /// Samples that are in order, but were old when they were received.
    Old,
    /// Samples that are out of order, repeated or too far in the future.
    Unordered,
}

/// The number of lanes.
pub(crate) const LANES: usize = 3;

/// Chooses the lanes for the samples of one series.
#[derive(Debug)]
pub(crate) struct SeriesLanes {
    newest: i64,
    /// The number of the batch that has the series' last sample, if that is in [`Lane::Old`].
    batch_with_old_sample: u32,
}

impl SeriesLanes {
    pub(crate) fn new() -> Self {
        Self {
            newest: i64::MIN,
            batch_with_old_sample: 0,
        }
    }

    /// Returns the lane for a sample that entered the queue at `received`.
    pub(crate) fn lane_of(&self, timestamp: i64, received: i64) -> Lane {
        if timestamp <= self.newest || timestamp > received + MAX_AHEAD_MS {
            Lane::Unordered
        } else if timestamp < received - MAX_USUAL_AGE_MS {
            Lane::Old
        } else {
            Lane::Usual
        }
    }

    /// Whether a sample in `lane` of `batch` would be sent before an older one of the series.
    pub(crate) fn would_overtake(&self, lane: Lane, batch: u32) -> bool {
        lane == Lane::Usual && self.batch_with_old_sample == batch
    }

    /// Records that a sample was added to `lane` of `batch`. Batches are numbered from 1.
    pub(crate) fn record_sample(&mut self, timestamp: i64, lane: Lane, batch: u32) {
        if lane != Lane::Unordered {
            self.newest = timestamp;
            self.batch_with_old_sample = if lane == Lane::Old { batch } else { 0 };
        }
    }
}
