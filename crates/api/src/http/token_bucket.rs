//! A token bucket, for rate limits on requests and log lines.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// A token bucket that refills at a constant rate.
#[derive(Debug)]
pub(crate) struct TokenBucket(Mutex<State>);

#[derive(Debug)]
struct State {
    interval: Duration,
    burst: f64,
    tokens: f64,
    last_refill: Instant,
    /// The number of failed attempts to take a token since the last successful one.
    failed_attempts: u64,
}

impl TokenBucket {
    /// Creates a full bucket that holds `burst` tokens and gains one per `interval`, which must not
    /// be zero.
    pub(crate) fn new(interval: Duration, burst: u64) -> Self {
        let tokens = burst as f64;
        Self(Mutex::new(State {
            interval,
            burst: tokens,
            tokens,
            last_refill: Instant::now(),
            failed_attempts: 0,
        }))
    }

    /// Takes a token and returns the number of failed attempts since the last success. Returns
    /// `None` if the bucket is empty.
    pub(crate) fn try_take_rate_limit_token(&self) -> Option<u64> {
        let mut state = self.0.lock();
        let now = Instant::now();
        let elapsed = now.saturating_duration_since(state.last_refill);
        state.last_refill = now;
        state.tokens =
            (state.tokens + elapsed.as_secs_f64() / state.interval.as_secs_f64()).min(state.burst);

        if state.tokens >= 1.0 {
            state.tokens -= 1.0;
            Some(std::mem::take(&mut state.failed_attempts))
        } else {
            state.failed_attempts += 1;
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn bucket_allows_its_burst_then_one_token_per_interval() {
        let bucket = TokenBucket::new(Duration::from_millis(100), 2);
        let mut taken = Vec::new();
        for delay in [0, 0, 0, 50, 50, 20, 9_880, 0, 0] {
            tokio::time::advance(Duration::from_millis(delay)).await;
            taken.push(bucket.try_take_rate_limit_token());
        }
        let expected = [
            Some(0),
            Some(0),
            None,
            None,
            Some(2),
            None,
            Some(1),
            Some(0),
            None,
        ];
        assert_eq!(taken, expected);
    }
}
