//! Keeps long queries below the [CPU limit](CpuLimit) of the process.
//!
//! A process that has used its quota is stopped for the rest of the period, including its writes
//! and regardless of thread priorities. Queries therefore wait earlier, on a token bucket that is
//! charged with all CPU time of the process.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::FairMutex;
use prometheus_client::metrics::counter::Counter;
use rustix::time::{ClockId, clock_gettime};

use super::cpu_limit::CpuLimit;

/// Queries are throttled when the process uses more than this fraction of its CPU limit in the long
/// run.
const TARGET_CPU_SHARE: f64 = 0.8;
/// The fraction of a period's CPU quota that queries may use in a burst, on top of
/// [`TARGET_CPU_SHARE`]. The remainder is left for bursts of writes.
const BURST_CPU_SHARE: f64 = 0.1;
/// The share of the CPU limit that queries get even if other work needs all of it.
const MIN_QUERY_CPU_SHARE: f64 = 0.1;
/// How often the CPU limit is read again, since it can change for a running container.
const LIMIT_REFRESH_INTERVAL: Duration = Duration::from_secs(1);

#[allow(
    clippy::disallowed_methods,
    reason = "the CPU quota refills in real time"
)]
static THROTTLE: LazyLock<Throttle> = LazyLock::new(|| Throttle {
    origin: Instant::now(),
    unlimited_until_ms: AtomicU64::new(0),
    bucket: FairMutex::new((None, Duration::ZERO)),
    waited: Counter::default(),
});

struct Throttle {
    /// The instant from which all times in the throttle are measured.
    origin: Instant,
    /// The time in ms since `origin` until which the process is assumed to have no CPU limit. Until
    /// then, query threads need not lock the token bucket.
    unlimited_until_ms: AtomicU64,
    /// The token bucket, and the time at which the CPU limit is next read. Threads hold the lock
    /// while they wait, so that queries proceed in turn.
    bucket: FairMutex<(Option<TokenBucket>, Duration)>,
    waited: Counter<f64, AtomicU64>,
}

/// Returns the counter of seconds for which queries were throttled.
pub(crate) fn query_throttled_seconds_counter() -> Counter<f64, AtomicU64> {
    THROTTLE.waited.clone()
}

/// Blocks until the CPU throttle lets this thread compute for another `slice`. The wait is at most
/// half a cgroup period, plus as much for each thread ahead of this one.
#[allow(
    clippy::disallowed_methods,
    reason = "the CPU quota refills in real time"
)]
pub(crate) fn wait_for_cpu_quota(slice: Duration) {
    let Throttle {
        origin,
        unlimited_until_ms,
        bucket,
        waited,
    } = &*THROTTLE;
    if origin.elapsed() < Duration::from_millis(unlimited_until_ms.load(Ordering::Relaxed)) {
        return;
    }

    let (bucket, reread_at) = &mut *bucket.lock();
    if *reread_at <= origin.elapsed() {
        *reread_at = origin.elapsed() + LIMIT_REFRESH_INTERVAL;
        let limit = CpuLimit::read_for_process();
        if limit != bucket.as_ref().map(|bucket| bucket.limit) {
            match limit {
                Some(CpuLimit { cores, .. }) => {
                    tracing::info!(
                        cores,
                        "long queries are throttled to stay below the CPU limit"
                    )
                }
                None => tracing::info!("the process no longer has a CPU limit"),
            }
            *bucket = limit.map(|limit| {
                TokenBucket::new_with_full_tokens(limit, origin.elapsed(), process_cpu_time())
            });
        }
    }

    let Some(bucket) = bucket else {
        return unlimited_until_ms.store(
            reread_at.as_millis().try_into().unwrap_or(0),
            Ordering::Relaxed,
        );
    };
    while let Some(wait) =
        bucket.delay_before_cpu_slice(slice, origin.elapsed(), process_cpu_time())
    {
        std::thread::sleep(wait);
        waited.inc_by(wait.as_secs_f64());
    }
}

/// Returns the CPU time of all threads since the process started.
fn process_cpu_time() -> Duration {
    clock_gettime(ClockId::ProcessCPUTime)
        .try_into()
        .unwrap_or_default()
}

struct TokenBucket {
    limit: CpuLimit,
    /// The CPU seconds that may be used immediately. Negative after overuse.
    tokens: f64,
    /// The time at which the tokens were last updated, and the CPU time that the process had used
    /// by then.
    last_update: (Duration, Duration),
    /// Whether the token bucket has run empty and is not yet half full again. Without this
    /// hysteresis, queries would sleep before each time slice.
    is_refilling: bool,
    /// The time at which queries get their next time slice even without tokens, which guarantees
    /// them [`MIN_QUERY_CPU_SHARE`].
    guaranteed_slice_at: Duration,
}

impl TokenBucket {
    fn new_with_full_tokens(limit: CpuLimit, now: Duration, cpu: Duration) -> Self {
        Self {
            limit,
            tokens: f64::INFINITY,
            last_update: (now, cpu),
            is_refilling: false,
            guaranteed_slice_at: now,
        }
    }

    /// Returns how long a throttled thread must wait before trying again, or `None` if it may
    /// compute for `slice` now.
    fn delay_before_cpu_slice(
        &mut self,
        slice: Duration,
        now: Duration,
        cpu: Duration,
    ) -> Option<Duration> {
        let CpuLimit { cores, period } = self.limit;
        let (then, cpu_then) = std::mem::replace(&mut self.last_update, (now, cpu));
        let gained = now.saturating_sub(then).as_secs_f64() * TARGET_CPU_SHARE * cores;
        let used = cpu.saturating_sub(cpu_then).as_secs_f64();
        let quota = cores * period.as_secs_f64();
        // The token debt is capped at one period's quota, because the kernel also forgets CPU
        // overuse that is older than a period.
        self.tokens = (self.tokens + gained - used).clamp(-quota, BURST_CPU_SHARE * quota);

        let deficit = if self.is_refilling {
            BURST_CPU_SHARE * quota / 2.0
        } else {
            0.0
        } - self.tokens;
        self.is_refilling = deficit > 0.0;
        if self.is_refilling && now < self.guaranteed_slice_at {
            let refilled = Duration::from_secs_f64(deficit / (TARGET_CPU_SHARE * cores)).max(slice);
            return Some(refilled.min(self.guaranteed_slice_at.saturating_sub(now)));
        }

        self.guaranteed_slice_at = (self.guaranteed_slice_at.max(now)
            + slice.div_f64(MIN_QUERY_CPU_SHARE * cores))
        .min(now + period / 2);
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SLICE: Duration = Duration::from_micros(200);
    const PERIOD: Duration = Duration::from_millis(100);
    const SLICES_PER_PERIOD: usize = 500;

    /// Simulates `threads` queries that begin after a quiet second, under a limit of `cores` of
    /// which other work uses the share `others`. Returns the share that the queries get in ten
    /// periods, and the peak share of the process within any one period.
    fn simulate_query_cpu_throttling(cores: f64, threads: usize, others: f64) -> (f64, f64) {
        let mut bucket = TokenBucket::new_with_full_tokens(
            CpuLimit {
                cores,
                period: PERIOD,
            },
            Duration::ZERO,
            Duration::ZERO,
        );
        let mut now = Duration::from_secs(1);
        let mut cpu = Duration::from_secs_f64(others * cores);
        let mut asleep_until = now;
        let mut slices = 0;
        let mut history = vec![cpu];

        for _ in 0..10 * SLICES_PER_PERIOD {
            let mut begun = 0;
            for _ in 0..threads {
                match (asleep_until <= now).then(|| bucket.delay_before_cpu_slice(SLICE, now, cpu))
                {
                    Some(None) => begun += 1,
                    Some(Some(wait)) => asleep_until = now + wait,
                    None => {}
                }
            }
            (now, slices) = (now + SLICE, slices + begun);
            cpu += SLICE * begun + SLICE.mul_f64(others * cores);
            history.push(cpu);
        }

        let usage_per_period = history
            .iter()
            .zip(&history[SLICES_PER_PERIOD..])
            .map(|(from, to)| to.saturating_sub(*from));
        let share = |cpu: Duration| cpu.div_duration_f64(PERIOD) / cores;
        (
            share(SLICE * slices) / 10.0,
            share(usage_per_period.max().unwrap()),
        )
    }

    #[test]
    fn queries_get_the_spare_cpu_and_never_exhaust_the_quota() {
        for (cores, threads, others) in
            [(0.5, 1, 0.0), (1.0, 20, 0.3), (4.0, 20, 0.0), (1.5, 4, 0.6)]
        {
            let (queries, peak) = simulate_query_cpu_throttling(cores, threads, others);
            assert!(
                (queries + others - TARGET_CPU_SHARE).abs() < 0.02 && peak < 1.0,
                "{cores}: {queries} {peak}"
            );
        }
    }

    #[test]
    fn queries_get_minimum_cpu_share_when_other_work_saturates_the_limit() {
        for threads in [1, 20] {
            let (queries, _) = simulate_query_cpu_throttling(1.0, threads, 1.0);
            assert!(
                (queries - MIN_QUERY_CPU_SHARE).abs() < 0.02,
                "{threads}: {queries}"
            );
        }
    }

    #[test]
    fn query_below_the_cpu_limit_is_never_throttled() {
        assert!((simulate_query_cpu_throttling(2.0, 1, 0.25).0 - 0.5).abs() < 1e-9);
    }
}
