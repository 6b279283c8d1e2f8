//! The timer on whose ticks busy shards propose Raft entries.
//!
//! The ticks are the same for the whole node, and for all nodes as far as their clocks agree, so
//! that a node's own entries and those of other leaders reach its WAL together.
//!
//! Much of an entry's cost does not depend on its size, and a request with series of many targets
//! adds an entry to every shard. A node that leads many busy shards therefore lengthens the
//! interval, so that more requests share an entry. It does so by powers of two, which keeps the
//! ticks of different nodes aligned.
//!
//! A longer interval only slows down a sender that waits for each response before its next request.
//! It is therefore kept only while entries do combine several batches, and otherwise tried briefly
//! from time to time: often when the node has just become busy, so that short bursts benefit too.

use std::time::Duration;

use model::seam::Clock;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The number of ticks without a proposal after which a shard counts as idle.
const IDLE_TICKS: u32 = 4;
/// The number of busy shards up to which a node never lengthens the interval.
const FEW_SHARDS: u32 = 8;
/// The longest interval, as a multiple of the shortest: 160 ms by default.
const MAX_FACTOR: u32 = 32;
/// The period over which the load is measured, in shortest intervals: 640 ms by default.
const WINDOW_TICKS: u32 = 4 * MAX_FACTOR;
/// The number of batches per window above which the node is busy: 300 a second by default.
const BUSY_BATCHES: usize = 192;
/// The number of batches in one entry that shows that a longer interval saves entries.
const COMBINED_BATCHES: usize = 3;
/// The time between two trials of the longer interval, in shortest intervals. Each trial lasts for
/// one longest interval.
const TRIAL_PERIOD_TICKS: u32 = 8 * MAX_FACTOR;
/// For how long after a node has become busy its load is new (2.56 s by default), and the time
/// between two trials until then.
const NEW_LOAD_TICKS: u32 = 2 * TRIAL_PERIOD_TICKS;
const NEW_LOAD_TRIAL_PERIOD_TICKS: u32 = 2 * MAX_FACTOR;

/// The batch timer of a node.
#[derive(Debug)]
pub(crate) struct BatchTimer {
    shortest: Ticks,
    load: Mutex<Load>,
}

/// The recent proposals of all shards that the node leads.
#[derive(Debug)]
struct Load {
    window_start: Instant,
    current: Window,
    previous: Window,
    /// When an entry last held at least [`COMBINED_BATCHES`].
    combined_at: Option<Instant>,
    /// When the node became busy and when it last was, unless it never has been.
    busy_period: Option<(Instant, Instant)>,
}

/// The number of shards that proposed an entry in one period, and the batches in their entries.
#[derive(Clone, Copy, Debug, Default)]
struct Window {
    shards: u32,
    batches: usize,
}

impl Window {
    /// Returns by how much this load lengthens the interval. The factor grows with the cube of the
    /// number of shards: a few more than [`FEW_SHARDS`] add little latency, and many soon reach an
    /// interval in which several requests arrive.
    fn interval_factor(self) -> u32 {
        if self.batches <= BUSY_BATCHES {
            return 1;
        }
        let factor = self.shards.saturating_pow(3).div_ceil(FEW_SHARDS.pow(3));
        factor.min(MAX_FACTOR).next_power_of_two()
    }
}

impl Load {
    fn start_new_window_if_due(&mut self, now: Instant, length: Duration) {
        let elapsed = now.duration_since(self.window_start);
        if elapsed >= length {
            let ended = std::mem::take(&mut self.current);
            let was_idle = elapsed >= length * 2;
            self.previous = if was_idle { Window::default() } else { ended };
            self.window_start = now;
        }
    }
}

impl BatchTimer {
    pub(crate) fn new(shortest_interval: Duration, clock: &dyn Clock) -> Self {
        let interval = shortest_interval.max(Duration::from_millis(1));
        let period_ms = (interval * TRIAL_PERIOD_TICKS).as_millis();
        let phase_ms = clock
            .now_ms()
            .rem_euclid(i64::try_from(period_ms).unwrap_or(i64::MAX));
        let now = Instant::now();
        let origin = now
            .checked_sub(Duration::from_millis(phase_ms.unsigned_abs()))
            .unwrap_or(now);
        Self {
            shortest: Ticks { origin, interval },
            load: Mutex::new(Load {
                window_start: now,
                current: Window::default(),
                previous: Window::default(),
                combined_at: None,
                busy_period: None,
            }),
        }
    }

    /// Returns the ticks for batches that must not wait longer under load.
    pub(super) fn shortest_ticks(&self) -> Ticks {
        self.shortest
    }

    /// Returns the ticks that suit the node's load at `now`.
    pub(super) fn ticks_for_load(&self, now: Instant) -> Ticks {
        let Ticks { origin, interval } = self.shortest;
        let window = interval * WINDOW_TICKS;
        let mut load = self.load.lock();
        load.start_new_window_if_due(now, window);

        let tick = now.duration_since(origin).as_nanos() / interval.as_nanos();
        let is_new_load = load
            .busy_period
            .is_some_and(|(since, _)| now.duration_since(since) < interval * NEW_LOAD_TICKS);
        let period = if is_new_load {
            NEW_LOAD_TRIAL_PERIOD_TICKS
        } else {
            TRIAL_PERIOD_TICKS
        };
        let is_trial = tick % u128::from(period) < u128::from(MAX_FACTOR);
        let saves_entries = load
            .combined_at
            .is_some_and(|at| now.duration_since(at) < window);
        if !is_trial && !saves_entries {
            return self.shortest;
        }
        let factor = load.current.interval_factor();
        Ticks {
            origin,
            interval: interval * factor.max(load.previous.interval_factor()),
        }
    }

    /// Records that a shard whose previous proposal was at `last` proposes an entry of `batches`.
    pub(super) fn record_proposal(&self, last: Option<Instant>, batches: usize, now: Instant) {
        let mut load = self.load.lock();
        load.start_new_window_if_due(now, self.shortest.interval * WINDOW_TICKS);
        let is_first_in_window = last.is_none_or(|last| last < load.window_start);
        load.current.shards += u32::from(is_first_in_window);
        load.current.batches += batches;
        if batches >= COMBINED_BATCHES {
            load.combined_at = Some(now);
        }
        if load.current.batches > BUSY_BATCHES {
            let max_pause = self.shortest.interval * TRIAL_PERIOD_TICKS;
            let ongoing = (load.busy_period).filter(|(_, at)| now.duration_since(*at) < max_pause);
            load.busy_period = Some((ongoing.map_or(now, |(since, _)| since), now));
        }
    }
}

/// The ticks of the batch timer at one interval.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ticks {
    origin: Instant,
    pub(super) interval: Duration,
}

impl Ticks {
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
        let timer = BatchTimer::new(ms(5), &clock).shortest_ticks();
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

    /// Simulates ten seconds in which a request for all `shards` arrives every `period_ms`. With
    /// `is_sequential`, none arrives while another waits. Returns the number of requests, and of
    /// entries per shard.
    fn count_requests_and_entries(shards: u32, period_ms: u64, is_sequential: bool) -> (u32, u32) {
        let timer = BatchTimer::new(Duration::from_millis(5), &ManualClock::new(1_000_003));
        let start = Instant::now();
        let (mut requests, mut entries, mut waiting) = (0, 0, 0);
        let (mut last, mut propose_at) = (None, None);
        for ms in 0..10_000 {
            let now = start + Duration::from_millis(ms);
            if ms % period_ms == 0 && !(is_sequential && waiting > 0) {
                requests += 1;
                waiting += 1;
                propose_at
                    .get_or_insert(timer.ticks_for_load(now).next_proposal_time(last, now, now));
            }
            if propose_at.take_if(|at| *at <= now).is_some() {
                (0..shards).for_each(|_| timer.record_proposal(last, waiting, now));
                (last, waiting) = (Some(now), 0);
                entries += 1;
            }
        }
        (requests, entries)
    }

    #[tokio::test(start_paused = true)]
    async fn requests_share_entries_only_if_a_node_leads_many_busy_shards() {
        assert_eq!(count_requests_and_entries(8, 10, false), (1000, 1000));
        assert_eq!(count_requests_and_entries(43, 500, false), (20, 20));

        for shards in [24, 43] {
            let (requests, entries) = count_requests_and_entries(shards, 40, false);
            assert!(requests == 250 && entries < 75, "{requests}, {entries}");
        }
        let (requests, entries) = count_requests_and_entries(16, 5, false);
        assert!(requests == 2000 && entries < 700, "{requests}, {entries}");
    }

    #[tokio::test(start_paused = true)]
    async fn sequential_sender_is_delayed_only_by_trials() {
        let (requests, _) = count_requests_and_entries(43, 10, true);
        assert!((750..1000).contains(&requests), "{requests}");
    }

    #[tokio::test(start_paused = true)]
    async fn interval_is_capped_and_returns_to_the_shortest_when_the_load_ends() {
        let ms = Duration::from_millis;
        let timer = BatchTimer::new(ms(5), &ManualClock::new(1_000_003));
        let now = Instant::now();
        (0..256).for_each(|_| timer.record_proposal(None, 10, now));
        assert_eq!(timer.ticks_for_load(now).interval, ms(160));
        assert_eq!(timer.ticks_for_load(now + ms(1280)).interval, ms(5));
    }
}
