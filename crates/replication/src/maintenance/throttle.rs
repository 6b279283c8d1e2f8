//! Adapts the bandwidth of outgoing snapshot transfers to their effect on write latency.
//!
//! While writes are much slower than without a transfer, the limit drops to half of the actual
//! rate, down to 1 MiB/s. Otherwise it grows by a tenth each second, up to
//! `--cluster.snapshot-rate`.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::context::Context;

const ADJUST_INTERVAL: Duration = Duration::from_secs(1);
/// The lowest rate to which snapshot transfers are throttled, in bytes per second.
const MIN_RATE: u64 = 1 << 20;
/// The tolerated increase of write latency: up to twice the baseline, and 20 ms more in any case.
const LATENCY_TOLERANCE: (f64, f64) = (2.0, 0.02);

/// Computes the rate limit for outgoing snapshots once a second.
#[derive(Debug)]
struct Throttle {
    /// The configured maximum snapshot rate in bytes per second; 0 = no limit.
    limit: u64,
    /// The write latency in seconds while no snapshot is sent.
    baseline_latency: Option<f64>,
    /// The throttled rate in bytes per second, while it is below the limit.
    throttled_rate: Option<u64>,
}

impl Throttle {
    fn new(limit: u64) -> Self {
        Self {
            limit,
            baseline_latency: None,
            throttled_rate: None,
        }
    }

    /// Returns the new rate in bytes per second, or 0 for no limit, after a second in which `sent`
    /// bytes were sent and writes took `latency` seconds. `latency` is `None` if there were no
    /// writes.
    fn adjust_snapshot_transfer_rate(&mut self, latency: Option<f64>, sent: u64) -> u64 {
        let are_writes_slow = latency.is_some_and(|latency| {
            let baseline = self.baseline_latency.get_or_insert(latency);
            *baseline = if sent == 0 {
                *baseline + (latency - *baseline) / 10.0
            } else {
                baseline.min(latency)
            };
            sent > 0
                && latency > (*baseline * LATENCY_TOLERANCE.0).max(*baseline + LATENCY_TOLERANCE.1)
        });

        if are_writes_slow {
            let current = self
                .throttled_rate
                .map_or(sent, |allowed| allowed.min(sent));
            self.throttled_rate = Some((current / 2).max(MIN_RATE));
        } else if let Some(allowed) = self.throttled_rate {
            let raised = allowed + (allowed / 10).max(MIN_RATE / 4);
            // Stop throttling snapshot transfers once the allowed rate reaches the configured limit
            // or, without a limit, once the transfers use only a small part of the allowed rate.
            let is_binding = if self.limit == 0 {
                sent > raised / 4
            } else {
                raised < self.limit
            };
            self.throttled_rate = is_binding.then_some(raised);
        }

        self.throttled_rate.unwrap_or(self.limit)
    }
}

/// Starts the task that adjusts the rate of outgoing snapshots until the node stops. `limit` is the
/// maximum in bytes per second; 0 = no limit.
pub(crate) fn start_snapshot_throttle(
    context: &Arc<Context>,
    rate_limiter: Arc<rpc::RateLimiter>,
    limit: u64,
) {
    let context = Arc::clone(context);
    context.raft.data_runtime.clone().spawn(async move {
        let mut throttle = Throttle::new(limit);
        while !context.stopping.load(Ordering::Relaxed) {
            tokio::time::sleep(ADJUST_INTERVAL).await;
            let rate = throttle.adjust_snapshot_transfer_rate(
                context.metrics.commit_seconds.take_mean(),
                rate_limiter.take_sent_bytes(),
            );
            rate_limiter.set_rate(rate);
            context
                .metrics
                .transfer_limit
                .set(i64::try_from(rate).unwrap_or(i64::MAX));
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Simulates a node whose writes take 5 ms, plus 10 ms for each MiB/s of transfers above 20.
    /// Returns the bytes sent and the latency of each second.
    fn simulate_throttled_snapshot_transfer(
        throttle: &mut Throttle,
        seconds: usize,
        has_writes: bool,
        demand: u64,
    ) -> Vec<(u64, f64)> {
        let mut rate = throttle.adjust_snapshot_transfer_rate(has_writes.then_some(0.005), 0);
        let steps = (0..seconds).map(|_| {
            let sent = if rate == 0 { demand } else { demand.min(rate) };
            let latency = 0.005 + 0.01 * (sent.saturating_sub(20 * MIB) / MIB) as f64;
            rate = throttle.adjust_snapshot_transfer_rate(has_writes.then_some(latency), sent);
            (sent, latency)
        });
        steps.collect()
    }

    #[test]
    fn snapshot_transfer_rate_settles_where_write_latency_stays_low() {
        for limit in [64 * MIB, 0] {
            let mut throttle = Throttle::new(limit);
            let history = simulate_throttled_snapshot_transfer(&mut throttle, 120, true, 64 * MIB);
            let settled = &history[20..];
            let mean =
                settled.iter().map(|(_, latency)| latency).sum::<f64>() / settled.len() as f64;
            let sent = settled.iter().map(|(sent, _)| sent).sum::<u64>() / settled.len() as u64;
            assert!(mean < 0.02, "writes take {mean} s");
            assert!(sent > 12 * MIB, "{sent} bytes a second are sent");

            // Without writes, the snapshot rate returns to the maximum.
            let history = simulate_throttled_snapshot_transfer(&mut throttle, 60, false, 64 * MIB);
            assert_eq!(history.last().unwrap().0, 64 * MIB);
        }
    }

    #[test]
    fn snapshot_rate_keeps_its_minimum_when_writes_are_slow_for_other_reasons() {
        let mut throttle = Throttle::new(64 * MIB);
        throttle.adjust_snapshot_transfer_rate(Some(0.005), 0);
        for _ in 0..50 {
            assert!(throttle.adjust_snapshot_transfer_rate(Some(3.0), 10 * MIB) >= MIB);
        }

        // While no snapshot is sent, the baseline latency adapts to the slow writes.
        for _ in 0..100 {
            throttle.adjust_snapshot_transfer_rate(Some(3.0), 0);
        }
        assert_eq!(
            throttle.adjust_snapshot_transfer_rate(Some(3.0), 10 * MIB),
            64 * MIB
        );
    }
}
