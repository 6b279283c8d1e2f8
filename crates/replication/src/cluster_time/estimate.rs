//! Derives the cluster time from readings of the storage nodes' clocks.
//!
//! Every clock is expressed as its offset from this node's monotonic clock, in ms. Readings that
//! were taken at different moments can then be compared.

/// Wall clocks agree if they differ by at most this many ms. A clock that is further from the
/// cluster time is reported as wrong.
pub(super) const MAX_SKEW_MS: i64 = 5_000;
/// A node uses its own wall clock while that is within this many ms of the cluster time. Twice this
/// must be well below the delay with which scrape targets are handed over.
pub(super) const MAX_DEVIATION_MS: i64 = 50;

/// The range in which the offset of a clock lies. It is as wide as the request for it took, so a
/// slow response never makes a correct clock seem wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Reading {
    pub(super) min: i64,
    pub(super) max: i64,
}

impl Reading {
    pub(super) fn exact(offset: i64) -> Self {
        Self {
            min: offset,
            max: offset,
        }
    }

    fn middle(self) -> i64 {
        self.min.midpoint(self.max)
    }

    fn nearest_to(self, offset: i64) -> i64 {
        offset.max(self.min).min(self.max)
    }

    /// Returns how far the clock is at least ahead of `offset`; negative if it is behind.
    pub(super) fn ahead_of(self, offset: i64) -> i64 {
        self.nearest_to(offset).saturating_sub(offset)
    }

    fn is_near(self, offset: i64) -> bool {
        self.ahead_of(offset).saturating_abs() <= MAX_DEVIATION_MS
    }
}

/// The results of one poll of the storage nodes.
pub(super) struct Poll {
    /// The number of storage nodes, including those that did not respond.
    pub(super) storage_nodes: usize,
    pub(super) wall_clocks: Vec<Reading>,
    /// The cluster time according to the node with the lowest id that knows it. Where the wall
    /// clocks leave a choice, all nodes follow it and so make the same one.
    pub(super) reference: Option<Reading>,
}

impl Poll {
    fn quorum(&self) -> usize {
        self.storage_nodes / 2 + 1
    }

    fn sorted_by(&self, key: impl Fn(Reading) -> i64) -> Vec<i64> {
        let mut offsets: Vec<i64> = self.wall_clocks.iter().copied().map(key).collect();
        offsets.sort_unstable();
        offsets
    }

    /// Returns the range of the median wall clock, whatever the missing nodes would have reported.
    /// The loss of a node therefore never moves the time. Returns `None` unless a quorum agrees.
    fn median_of_quorum(&self) -> Option<Reading> {
        let quorum = self.quorum();
        let agrees = |window: &[i64]| window[quorum - 1].saturating_sub(window[0]) <= MAX_SKEW_MS;
        self.sorted_by(Reading::middle)
            .windows(quorum)
            .any(agrees)
            .then(|| Reading {
                min: self.sorted_by(|clock| clock.min)[self.wall_clocks.len() - quorum],
                max: self.sorted_by(|clock| clock.max)[quorum - 1],
            })
    }

    /// Returns the range of the cluster time, or `None` if the poll does not determine it.
    pub(super) fn cluster_time(&self) -> Option<Reading> {
        match (self.median_of_quorum(), self.reference) {
            (Some(median), Some(reference)) => Some(Reading {
                min: median.nearest_to(reference.min),
                max: median.nearest_to(reference.max),
            }),
            (median, reference) => median.or(reference),
        }
    }

    /// Picks the time of a cluster that starts with clocks that disagree, if a quorum responded. Of
    /// two clocks it is the later one, because a clock that is behind would reject current samples.
    pub(super) fn break_tie(&self) -> Option<Reading> {
        let mut clocks = self.wall_clocks.clone();
        clocks.sort_unstable_by_key(|clock| clock.middle());
        (clocks.len() >= self.quorum()).then(|| clocks[clocks.len() / 2])
    }
}

/// Returns this node's next estimate of the cluster time, which changes as little as possible.
pub(super) fn next_offset(cluster_time: Reading, current: Option<i64>, wall_clock: i64) -> i64 {
    let near = current
        .into_iter()
        .chain([wall_clock])
        .find(|offset| cluster_time.is_near(*offset));
    let offset = near.map_or(cluster_time.middle(), |near| cluster_time.nearest_to(near));
    if Reading::exact(offset).is_near(wall_clock) {
        wall_clock
    } else {
        offset
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600_000;

    fn poll(storage_nodes: usize, clocks: &[i64], reference: Option<i64>) -> Poll {
        Poll {
            storage_nodes,
            wall_clocks: clocks.iter().copied().map(Reading::exact).collect(),
            reference: reference.map(Reading::exact),
        }
    }

    #[test]
    fn cluster_time_is_the_median_and_stays_when_nodes_are_lost_or_disagree() {
        for (nodes, clocks, reference, expected) in [
            (1, vec![HOUR], Some(0), Some(HOUR)),
            (3, vec![0, 2000, 4000], None, Some(2000)),
            (3, vec![-HOUR, 7, 900], Some(-HOUR), Some(7)),
            (5, vec![HOUR, HOUR, 1, 2, 3], None, Some(3)),
            (3, vec![0, 4000], Some(2000), Some(2000)),
            (3, vec![0, -22_000], Some(0), Some(0)),
            (3, vec![HOUR, -HOUR, 60_000], Some(0), Some(0)),
            (2, vec![0, HOUR], Some(0), Some(0)),
            (2, vec![HOUR, HOUR], Some(0), Some(HOUR)),
            (2, vec![0, HOUR], None, None),
            (3, vec![5], None, None),
            (1, vec![], None, None),
        ] {
            let time = poll(nodes, &clocks, reference).cluster_time();
            assert_eq!(time, expected.map(Reading::exact), "{clocks:?} of {nodes}");
        }
        assert_eq!(
            poll(2, &[0, -HOUR], None).break_tie(),
            Some(Reading::exact(0))
        );
        assert_eq!(poll(3, &[0], None).break_tie(), None);
    }

    #[test]
    fn small_skew_is_corrected_and_slow_responses_change_nothing() {
        let fast = Reading { min: -1, max: 1 };
        let slow = Reading {
            min: -900,
            max: 100,
        };
        for (time, current, wall_clock, expected) in [
            (fast, None, 20, 20),
            (fast, None, -300, 0),
            (fast, Some(60), 60, 0),
            (fast, Some(0), HOUR, 0),
            (fast, Some(HOUR), 3, 3),
            (slow, None, 0, 0),
            (slow, Some(0), -300, 0),
        ] {
            assert_eq!(
                next_offset(time, current, wall_clock),
                expected,
                "{time:?} {current:?} {wall_clock}"
            );
        }
    }
}
