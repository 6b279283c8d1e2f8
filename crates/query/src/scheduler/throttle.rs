//! Keeps long queries below the [CPU limit](CpuLimit) of the process.
//!
//! A process that has used its quota is stopped for the rest of the period, including its writes and regardless of thread
//! priorities. Queries therefore wait earlier, on a token bucket that is charged with all CPU time of the process.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::FairMutex;
use prometheus_client::metrics::counter::Counter;
use rustix::time::{ClockId, clock_gettime};

use super::cpu_limit::CpuLimit;

/// The share of the limit up to which queries fill it in the long run.
const RATE: f64 = 0.8;
/// The share of a period's quota that they may take on top. What both leave is for bursts of writes.
const BURST: f64 = 0.1;
/// The share of the limit that queries get even where other work wants all of it.
const FLOOR: f64 = 0.1;
/// How often the limit is read: that of a running container can be changed.
const REREAD: Duration = Duration::from_secs(1);

#[allow(clippy::disallowed_methods, reason = "the quota comes back with the machine's time")]
static THROTTLE: LazyLock<Throttle> = LazyLock::new(|| Throttle {
    origin: Instant::now(),
    unlimited_until_ms: AtomicU64::new(0),
    bucket: FairMutex::new((None, Duration::ZERO)),
    waited: Counter::default(),
});

struct Throttle {
    /// Times count from here.
    origin: Instant,
    /// Spares the lock where there is no limit.
    unlimited_until_ms: AtomicU64,
    /// With the time at which the limit is read again. Held while waiting, so that queries go on in turn.
    bucket: FairMutex<(Option<Bucket>, Duration)>,
    waited: Counter<f64, AtomicU64>,
}

/// Seconds for which queries were held back.
pub(crate) fn waited_seconds() -> Counter<f64, AtomicU64> {
    THROTTLE.waited.clone()
}

/// Blocks until this thread may compute for another `slice`: at most for half a period, and as long for each thread before it.
#[allow(clippy::disallowed_methods, reason = "the quota comes back with the machine's time")]
pub(crate) fn wait_for_slice(slice: Duration) {
    let Throttle { origin, unlimited_until_ms, bucket, waited } = &*THROTTLE;
    if origin.elapsed() < Duration::from_millis(unlimited_until_ms.load(Ordering::Relaxed)) {
        return;
    }
    let (bucket, reread_at) = &mut *bucket.lock();
    if *reread_at <= origin.elapsed() {
        *reread_at = origin.elapsed() + REREAD;
        let limit = CpuLimit::of_process();
        if limit != bucket.as_ref().map(|bucket| bucket.limit) {
            match limit {
                Some(CpuLimit { cores, .. }) => {
                    tracing::info!(cores, "long queries are throttled to stay below the CPU limit")
                }
                None => tracing::info!("the process no longer has a CPU limit"),
            }
            *bucket = limit.map(|limit| Bucket::full(limit, origin.elapsed(), process_cpu()));
        }
    }
    let Some(bucket) = bucket else {
        return unlimited_until_ms.store(reread_at.as_millis().try_into().unwrap_or(0), Ordering::Relaxed);
    };
    while let Some(wait) = bucket.wait(slice, origin.elapsed(), process_cpu()) {
        std::thread::sleep(wait);
        waited.inc_by(wait.as_secs_f64());
    }
}

/// CPU time of all threads since the start.
fn process_cpu() -> Duration {
    clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap_or_default()
}

struct Bucket {
    limit: CpuLimit,
    /// CPU seconds that may be used at once; negative after more was used.
    tokens: f64,
    /// When they were counted, and the CPU time of the process then.
    counted: (Duration, Duration),
    /// From running empty until it is half full: else queries would sleep before each slice.
    is_refilling: bool,
    /// From when on queries have had less than their floor.
    floor_due: Duration,
}

impl Bucket {
    fn full(limit: CpuLimit, now: Duration, cpu: Duration) -> Self {
        Self { limit, tokens: f64::INFINITY, counted: (now, cpu), is_refilling: false, floor_due: now }
    }

    /// How long to wait before asking again; `None` where the `slice` may begin.
    fn wait(&mut self, slice: Duration, now: Duration, cpu: Duration) -> Option<Duration> {
        let CpuLimit { cores, period } = self.limit;
        let (then, cpu_then) = std::mem::replace(&mut self.counted, (now, cpu));
        let gained = now.saturating_sub(then).as_secs_f64() * RATE * cores;
        let used = cpu.saturating_sub(cpu_then).as_secs_f64();
        let quota = cores * period.as_secs_f64();
        // Debts older than a period are forgotten by the kernel too.
        self.tokens = (self.tokens + gained - used).clamp(-quota, BURST * quota);
        let lacking = if self.is_refilling { BURST * quota / 2.0 } else { 0.0 } - self.tokens;
        self.is_refilling = lacking > 0.0;
        if self.is_refilling && now < self.floor_due {
            let refilled = Duration::from_secs_f64(lacking / (RATE * cores)).max(slice);
            return Some(refilled.min(self.floor_due.saturating_sub(now)));
        }
        self.floor_due = (self.floor_due.max(now) + slice.div_f64(FLOOR * cores)).min(now + period / 2);
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SLICE: Duration = Duration::from_micros(200);
    const PERIOD: Duration = Duration::from_millis(100);
    const SLICES_A_PERIOD: usize = 500;

    /// Shares of a limit of `cores` beside other work of the share `others`, where `threads` queries begin after a quiet second: what
    /// they get in ten periods, and the most that the process uses within the length of one.
    fn shares(cores: f64, threads: usize, others: f64) -> (f64, f64) {
        let mut bucket = Bucket::full(CpuLimit { cores, period: PERIOD }, Duration::ZERO, Duration::ZERO);
        let (mut now, mut cpu) = (Duration::from_secs(1), Duration::from_secs_f64(others * cores));
        let (mut asleep_until, mut slices, mut history) = (now, 0, vec![cpu]);
        for _ in 0..10 * SLICES_A_PERIOD {
            let mut begun = 0;
            for _ in 0..threads {
                match (asleep_until <= now).then(|| bucket.wait(SLICE, now, cpu)) {
                    Some(None) => begun += 1,
                    Some(Some(wait)) => asleep_until = now + wait,
                    None => {}
                }
            }
            (now, slices) = (now + SLICE, slices + begun);
            cpu += SLICE * begun + SLICE.mul_f64(others * cores);
            history.push(cpu);
        }
        let most = history.iter().zip(&history[SLICES_A_PERIOD..]).map(|(from, to)| to.saturating_sub(*from));
        let share = |cpu: Duration| cpu.div_duration_f64(PERIOD) / cores;
        (share(SLICE * slices) / 10.0, share(most.max().unwrap()))
    }

    #[test]
    fn queries_get_what_others_leave_and_the_quota_is_never_used_up() {
        for (cores, threads, others) in [(0.5, 1, 0.0), (1.0, 20, 0.3), (4.0, 20, 0.0), (1.5, 4, 0.6)] {
            let (queries, most) = shares(cores, threads, others);
            assert!((queries + others - RATE).abs() < 0.02 && most < 1.0, "{cores}: {queries} {most}");
        }
    }

    #[test]
    fn queries_get_their_floor_and_no_more_beside_work_that_wants_everything() {
        for threads in [1, 20] {
            let (queries, _) = shares(1.0, threads, 1.0);
            assert!((queries - FLOOR).abs() < 0.02, "{threads}: {queries}");
        }
    }

    #[test]
    fn a_query_that_cannot_reach_the_limit_never_waits() {
        assert!((shares(2.0, 1, 0.25).0 - 0.5).abs() < 1e-9);
    }
}
