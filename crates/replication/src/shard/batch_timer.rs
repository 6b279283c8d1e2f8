//! The timer on whose ticks busy shards propose Raft entries.
//!
//! The ticks are the same for the whole node, and for all nodes as far as their clocks agree, so
//! that a node's own entries and those of other leaders reach its WAL together.

use std::time::Duration;

use model::seam::Clock;
use tokio::time::Instant;

/// The number of ticks without a proposal after which a shard counts as idle.
const IDLE_TICKS: u32 = 4;

/// The batch timer of a node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BatchTimer {
    origin: Instant,
    interval: Duration,
}

impl BatchTimer {
    pub(crate) fn new(interval: Duration, clock: &dyn Clock) -> Self {
        let interval = interval.max(Duration::from_millis(1));
        let interval_ms = i64::try_from(interval.as_millis()).unwrap_or(i64::MAX);
        let phase = Duration::from_millis(clock.now_ms().rem_euclid(interval_ms).unsigned_abs());
        let now = Instant::now();
        let origin = now.checked_sub(phase).unwrap_or(now);
        Self { origin, interval }
    }

    /// Returns when a shard may propose write batches that have waited since `since`, given that
    /// its last Raft proposal was at `last`. A tick of the batch timer that has just passed while
    /// the previous entry was in flight can still be used; otherwise a small delay would postpone
    /// the proposal by a whole interval.
    pub(super) fn next_proposal_time(
        &self,
        last: Option<Instant>,
        since: Instant,
        now: Instant,
    ) -> Instant {
        match last.filter(|last| now.duration_since(*last) < self.interval * IDLE_TICKS) {
            // Propose at least half an interval after the last proposal, so that the same timer
            // tick is not used twice.
            Some(last) => {
                let half = self.interval / 2;
                self.first_batch_tick_at_or_after(
                    since
                        .max(last + half)
                        .max(now.checked_sub(half).unwrap_or(now)),
                )
            }
            None => now,
        }
    }

    /// Returns the time at which a shard may propose scraped batches that begin to arrive at `now`.
    pub(super) fn next_scrape_proposal_time(&self, now: Instant) -> Instant {
        self.first_batch_tick_at_or_after(now + self.interval / 2)
    }

    /// Returns the first tick of the batch timer at or after `earliest`.
    fn first_batch_tick_at_or_after(&self, earliest: Instant) -> Instant {
        let elapsed = earliest.duration_since(self.origin).as_nanos();
        let interval = self.interval.as_nanos();
        let remaining = (interval - elapsed % interval) % interval;
        earliest + Duration::from_nanos(u64::try_from(remaining).unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use model::seam::fake::ManualClock;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn busy_shards_propose_raft_entries_on_timer_ticks_and_idle_shards_immediately() {
        let ms = Duration::from_millis;
        let clock = ManualClock::new(1_000_003);
        let timer = BatchTimer::new(ms(5), &clock);
        let start = Instant::now();
        let at = |n: u64| start + ms(n);

        assert_eq!(
            timer.next_proposal_time(None, at(100), at(100)),
            at(100),
            "the first proposal"
        );
        // The test starts 3 ms after a tick of the batch timer, so ticks fall on 97, 102, 107 ms
        // and so on.
        assert_eq!(
            timer.next_proposal_time(Some(at(97)), at(98), at(98)),
            at(102)
        );
        assert_eq!(
            timer.next_proposal_time(Some(at(99)), at(102), at(102)),
            at(102)
        );
        assert_eq!(
            timer.next_proposal_time(Some(at(97)), at(103), at(103)),
            at(107)
        );
        assert_eq!(
            timer.next_proposal_time(Some(at(101)), at(101), at(101)),
            at(107),
            "the tick at 102 is too close to the last proposal"
        );
        assert_eq!(
            timer.next_proposal_time(Some(at(80)), at(100), at(100)),
            at(100),
            "an idle shard"
        );

        let after_commit = |now| timer.next_proposal_time(Some(at(97)), at(98), at(now));
        assert_eq!(
            [101, 104, 105].map(after_commit),
            [102, 102, 107].map(at),
            "after the previous entry completes"
        );
        assert_eq!(
            [98, 100, 101].map(|now| timer.next_scrape_proposal_time(at(now))),
            [102, 107, 107].map(at)
        );
    }
}
