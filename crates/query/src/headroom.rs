//! Leaves the cores idle for a part of each tick while queries would take all that other work leaves.
//!
//! Priorities do not reach across what busy cores share: caches, the sibling of a hyperthread, the quota of a virtual machine. With
//! all cores busy the slowest writes take longer, whatever runs on them. So queries leave as much unused as other work
//! uses, and all at the same time, since a write passes several cores.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;

use crate::throttle::process_cpu;

/// About as long as a write takes.
const TICK: Duration = Duration::from_millis(5);
/// The largest share of a tick that is left; half made writes no faster that could be measured.
const MOST: f64 = 0.25;
/// A smaller share is not left: queries themselves cause as much other work.
const LEAST: f64 = 0.05;
/// Over how long other work is measured, at least.
const WINDOW: Duration = Duration::from_millis(50);

#[allow(clippy::disallowed_methods, reason = "cores are shared in the machine's time")]
static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
static QUERIES_CPU_NS: AtomicU64 = AtomicU64::new(0);
/// [`Load::other_cores`] as bits, for those who do not get the lock.
static OTHER_CORES: AtomicU64 = AtomicU64::new(0);
static LOAD: Mutex<Load> = Mutex::new(Load::NONE);
static PAUSED: LazyLock<Counter<f64, AtomicU64>> = LazyLock::new(Counter::default);

/// Seconds for which threads of queries paused, summed over them.
pub(crate) fn paused_seconds() -> Counter<f64, AtomicU64> {
    PAUSED.clone()
}

/// Counts `cpu` time as used by queries.
pub(crate) fn count(cpu: Duration) {
    QUERIES_CPU_NS.fetch_add(u64::try_from(cpu.as_nanos()).unwrap_or(0), Relaxed);
}

/// Blocks to the end of the tick, if this is the part of it that so many computing `threads` leave on these `cores`.
#[allow(clippy::disallowed_methods, reason = "cores are shared in the machine's time")]
pub(crate) fn leave(threads: usize, cores: usize) {
    let now = ORIGIN.elapsed();
    // Who has it may have been stopped.
    if let Some(mut load) = LOAD.try_lock()
        && load.at + WINDOW <= now
    {
        *load = load.next(now, process_cpu(), Duration::from_nanos(QUERIES_CPU_NS.load(Relaxed)));
        OTHER_CORES.store(load.other_cores.to_bits(), Relaxed);
    }
    if let Some(pause) = pause(now, share(threads, f64::from_bits(OTHER_CORES.load(Relaxed)), cores)) {
        std::thread::sleep(pause);
        PAUSED.inc_by(pause.as_secs_f64());
    }
}

/// What the process does beside queries.
struct Load {
    at: Duration,
    /// CPU time up to then.
    cpu: Duration,
    /// In the window that ended then.
    other_cores: f64,
}

impl Load {
    const NONE: Self = Self { at: Duration::ZERO, cpu: Duration::ZERO, other_cores: 0.0 };

    /// From the CPU time that the `process` and its `queries` have used up to `now`.
    fn next(&self, now: Duration, process: Duration, queries: Duration) -> Self {
        let cpu = process.saturating_sub(queries);
        // The first look has no window: the process began before the clock did.
        let used = if self.at.is_zero() { Duration::ZERO } else { cpu.saturating_sub(self.cpu) };
        Self { at: now, cpu, other_cores: used.div_duration_f64(now.saturating_sub(self.at)) }
    }
}

/// The share of each tick that is left: none while there is room for other work twice over.
fn share(threads: usize, other_cores: f64, cores: usize) -> f64 {
    let lacking = 2.0 * other_cores - cores.saturating_sub(threads) as f64;
    let share = lacking.min(other_cores) / cores as f64;
    if share < LEAST { 0.0 } else { share.min(MOST) }
}

/// The rest of the tick, if `now` is in that last `share` of it.
fn pause(now: Duration, share: f64) -> Option<Duration> {
    let rest = TICK.saturating_sub(Duration::from_nanos((now.as_nanos() % TICK.as_nanos()) as u64));
    (rest <= TICK.mul_f64(share)).then_some(rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn as_much_is_left_as_other_work_uses_but_only_where_cores_lack() {
        assert_eq!([share(2, 0.25, 2), share(9, 0.25, 2), share(64, 8.0, 64)], [0.125; 3]);
        assert_eq!([share(2, 1.5, 2), share(1, 1.5, 2), share(1, 9.0, 1)], [MOST; 3]);
        // Little other work, or room for it.
        assert_eq!([share(2, 0.05, 2), share(64, 2.0, 64), share(1, 0.5, 2), share(48, 8.0, 64)], [0.0; 4]);
    }

    #[test]
    fn all_pause_until_the_same_moment() {
        let at = |us, share| pause(Duration::from_micros(us), share).map(|rest| rest.as_micros());
        assert_eq!([at(3_999, 0.2), at(4_000, 0.2), at(14_900, 0.2)], [None, Some(1_000), Some(100)]);
        assert_eq!([at(5_000, MOST), at(4_999, 0.0)], [None; 2]);
    }

    #[test]
    fn other_work_is_what_queries_did_not_use_in_the_window() {
        let ms = Duration::from_millis;
        let first = Load::NONE.next(ms(50), ms(9_000), ms(0));
        let second = first.next(ms(150), ms(9_200), ms(150));
        // A long slice was counted late.
        let third = second.next(ms(250), ms(9_400), ms(360));
        assert_eq!([first, second, third].map(|load| load.other_cores), [0.0, 0.5, 0.0]);
    }
}
