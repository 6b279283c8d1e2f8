//! The periods in which something worked, and the outages between them. Times are in ms.

use ruler::{Outage, OutageCause};

/// The longest gap that is no outage. Remote write senders wait this long for a leader election.
pub(super) const TOLERATED_GAP: i64 = 3_000;
const MAX_PERIODS: usize = 64;

/// The first and the last time of each period, oldest first.
#[derive(Debug, Default)]
pub(super) struct Periods(Vec<(i64, i64)>);

impl Periods {
    pub(super) fn as_slice(&self) -> &[(i64, i64)] {
        &self.0
    }

    pub(super) fn is_ongoing(&self, now: i64) -> bool {
        (self.0.last()).is_some_and(|(_, last)| now - last <= TOLERATED_GAP)
    }

    /// Adds `periods`. What lies after `now` was recorded by a wrong clock, and is discarded.
    pub(super) fn add(&mut self, periods: impl IntoIterator<Item = (i64, i64)>, now: i64) {
        let mut all = std::mem::take(&mut self.0);
        all.extend(periods);
        all.sort_unstable();
        for (first, last) in all.into_iter().filter(|(first, _)| *first <= now) {
            let last = last.min(now);
            match self.0.last_mut() {
                Some((_, end)) if first - *end <= TOLERATED_GAP => *end = last.max(*end),
                _ => self.0.push((first, last)),
            }
        }
        self.0.drain(..self.0.len().saturating_sub(MAX_PERIODS));
    }

    /// Returns the times between and after the periods, until `now`. The time before the first one
    /// is no outage, because the cluster may not have existed.
    pub(super) fn outages(&self, cause: OutageCause, now: i64) -> Vec<Outage> {
        let between = self.0.windows(2).map(|pair| (pair[0].1, Some(pair[1].0)));
        let ongoing = (!self.is_ongoing(now)).then(|| (self.0.last().map_or(0, |it| it.1), None));
        let outages = between.chain(ongoing);
        outages
            .map(|(start, end)| Outage::new(cause, start, end))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_gap_longer_than_an_election_is_an_outage() {
        let outages = |periods: &Periods, now| {
            let outages = periods.outages(OutageCause::Storage, now);
            Vec::from_iter(outages.iter().map(|outage| (outage.start, outage.end)))
        };
        let mut periods = Periods::default();
        periods.add([(1_000, 1_000), (1_500, 1_500), (4_000, 4_000)], 4_000);
        assert_eq!(outages(&periods, 6_000), []);

        // A process that resumes after a freeze reports the outage before its next observation.
        assert_eq!(outages(&periods, 40_000), [(4_000, None)]);
        periods.add([(40_000, 40_000)], 40_000);
        assert_eq!(outages(&periods, 41_000), [(4_000, Some(40_000))]);

        // Another node was running meanwhile.
        periods.add([(2_000, 44_000)], 41_000);
        assert_eq!(periods.as_slice(), [(1_000, 41_000)]);
    }

    #[test]
    fn availability_periods_are_bounded_and_future_ones_are_dropped() {
        let mut periods = Periods::default();
        periods.add((1..1_000).map(|n| (n * 10_000, n * 10_000)), 10_000_000);
        assert_eq!(periods.0.len(), MAX_PERIODS);
        periods.add([(5_000, 5_000)], 5_000);
        assert_eq!(periods.0, [(5_000, 5_000)]);
    }
}
