//! Adapts the bandwidth of outgoing snapshot transfers to their effect on write latency.
//!
//! While writes are much slower than without a transfer, the limit drops to half of the actual rate, down to
//! 1 MiB/s. Otherwise it grows by a tenth each second, up to `--cluster.snapshot-rate`.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::context::Context;

const LOOK: Duration = Duration::from_secs(1);
/// Bytes a second that are always allowed.
const LEAST: u64 = 1 << 20;
/// Writes may take so much longer than usual: twice as long, and 20 ms in any case.
const LONGER: (f64, f64) = (2.0, 0.02);

/// Decides about the rate, once a second.
#[derive(Debug)]
struct Throttle {
    /// Bytes a second, never more; 0 = no limit.
    limit: u64,
    /// How long a write takes while nothing is sent, s.
    usual: Option<f64>,
    /// Bytes a second where that is less than the limit.
    allowed: Option<u64>,
}

impl Throttle {
    fn new(limit: u64) -> Self {
        Self { limit, usual: None, allowed: None }
    }

    /// The rate from now on, bytes a second, 0 = no limit; after a second in which writes took `latency` s (`None` = there were none)
    /// and `sent` bytes went.
    fn next(&mut self, latency: Option<f64>, sent: u64) -> u64 {
        let suffers = latency.is_some_and(|latency| {
            let usual = self.usual.get_or_insert(latency);
            *usual = if sent == 0 { *usual + (latency - *usual) / 10.0 } else { usual.min(latency) };
            sent > 0 && latency > (*usual * LONGER.0).max(*usual + LONGER.1)
        });
        if suffers {
            let now = self.allowed.map_or(sent, |allowed| allowed.min(sent));
            self.allowed = Some((now / 2).max(LEAST));
        } else if let Some(allowed) = self.allowed {
            let more = allowed + (allowed / 10).max(LEAST / 4);
            // Where the limit is higher, or something else is what holds it up, it is no bound any more.
            let binds = if self.limit == 0 { sent > more / 4 } else { more < self.limit };
            self.allowed = binds.then_some(more);
        }
        self.allowed.unwrap_or(self.limit)
    }
}

/// Sets the pace of what this node sends, up to `limit` bytes a second (0 = none), until it stops.
pub(crate) fn start(context: &Arc<Context>, pace: Arc<rpc::RateLimiter>, limit: u64) {
    let context = Arc::clone(context);
    context.raft.data.clone().spawn(async move {
        let mut throttle = Throttle::new(limit);
        while !context.stopping.load(Ordering::Relaxed) {
            tokio::time::sleep(LOOK).await;
            let rate = throttle.next(context.metrics.commit_seconds.take_mean(), pace.taken());
            pace.set(rate);
            context.metrics.transfer_limit.set(i64::try_from(rate).unwrap_or(i64::MAX));
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// A node whose writes take 5 ms, and 10 ms more for each MiB a second beyond 20 that is sent beside them.
    fn run(throttle: &mut Throttle, seconds: usize, writes: bool, wanted: u64) -> Vec<(u64, f64)> {
        let mut rate = throttle.next(writes.then_some(0.005), 0);
        let run = (0..seconds).map(|_| {
            let sent = if rate == 0 { wanted } else { wanted.min(rate) };
            let latency = 0.005 + 0.01 * (sent.saturating_sub(20 * MIB) / MIB) as f64;
            rate = throttle.next(writes.then_some(latency), sent);
            (sent, latency)
        });
        run.collect()
    }

    #[test]
    fn what_is_sent_settles_where_writes_do_not_suffer() {
        for limit in [64 * MIB, 0] {
            let mut throttle = Throttle::new(limit);
            let seen = run(&mut throttle, 120, true, 64 * MIB);
            let late = &seen[20..];
            let mean = late.iter().map(|(_, latency)| latency).sum::<f64>() / late.len() as f64;
            let sent = late.iter().map(|(sent, _)| sent).sum::<u64>() / late.len() as u64;
            assert!(mean < 0.02, "writes take {mean} s");
            assert!(sent > 12 * MIB, "{sent} bytes a second are sent");
            // Nobody writes any more.
            let seen = run(&mut throttle, 60, false, 64 * MIB);
            assert_eq!(seen.last().unwrap().0, 64 * MIB);
        }
    }

    #[test]
    fn slow_writes_that_it_does_not_cause_leave_some_rate() {
        let mut throttle = Throttle::new(64 * MIB);
        throttle.next(Some(0.005), 0);
        for _ in 0..50 {
            assert!(throttle.next(Some(3.0), 10 * MIB) >= MIB);
        }
        // Without transfers it is learned that writes are slow now.
        for _ in 0..100 {
            throttle.next(Some(3.0), 0);
        }
        assert_eq!(throttle.next(Some(3.0), 10 * MIB), 64 * MIB);
    }
}
