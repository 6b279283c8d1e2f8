//! The data points behind the newest consecutive receipts, which do not name them. With these a leader distinguishes a retry
//! from the first delta of a second worker that has the same resource, value and milliseconds.

use std::collections::HashMap;

use crate::entry::SlotId;

/// The deltas in one generation, about 3 MB. Workers that export in the same millisecond also send at about the same time.
const GENERATION_SIZE: usize = 100_000;

/// [`DeltaOrigin::point`](model::seam::DeltaOrigin::point) by series and timestamp.
#[derive(Debug, Default)]
pub(in crate::shard) struct RecentDeltas {
    current: HashMap<(SlotId, i64), u32>,
    previous: HashMap<(SlotId, i64), u32>,
}

impl RecentDeltas {
    pub(super) fn insert(&mut self, series: SlotId, timestamp: i64, point: u32) {
        if self.current.len() >= GENERATION_SIZE {
            self.previous = std::mem::take(&mut self.current);
        }
        self.current.insert((series, timestamp), point);
    }

    /// Whether the sample is known to stand for another data point. A point of 0 is unknown.
    pub(super) fn has_other_point(&self, series: SlotId, timestamp: i64, point: u32) -> bool {
        let key = (series, timestamp);
        let known = self.current.get(&key).or_else(|| self.previous.get(&key));
        known.is_some_and(|known| *known != 0 && point != 0 && *known != point)
    }
}
