//! A rate limiter, in bytes per second, for transfers that can be delayed, such as snapshots.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// A limit in bytes per second, shared by all tasks that wait on it.
#[derive(Debug)]
pub struct RateLimiter {
    bytes_per_second: AtomicU64,
    next_send_time: Mutex<Option<Instant>>,
    acquired_bytes: AtomicU64,
}

impl RateLimiter {
    /// Creates a rate limiter. A rate of 0 means unlimited.
    pub(crate) fn new(bytes_per_second: u64) -> Self {
        Self {
            bytes_per_second: AtomicU64::new(bytes_per_second),
            next_send_time: Mutex::new(None),
            acquired_bytes: AtomicU64::new(0),
        }
    }

    /// Sets the rate for future sends. A rate of 0 means unlimited.
    pub fn set_rate(&self, bytes_per_second: u64) {
        self.bytes_per_second
            .store(bytes_per_second, Ordering::Relaxed);
    }

    /// Returns the number of bytes sent since the last call, and resets the count.
    pub fn take_sent_bytes(&self) -> u64 {
        self.acquired_bytes.swap(0, Ordering::Relaxed)
    }

    /// Waits until `bytes` more bytes may be sent.
    pub(crate) async fn wait_to_send(&self, bytes: usize) {
        self.acquired_bytes
            .fetch_add(bytes as u64, Ordering::Relaxed);
        if let Some(send_at) = self.reserve_send_time(bytes, Instant::now()) {
            tokio::time::sleep_until(send_at).await;
        }
    }

    /// Reserves a time to send `bytes`, after all earlier reservations. Returns `None` if they may
    /// be sent immediately.
    fn reserve_send_time(&self, bytes: usize, now: Instant) -> Option<Instant> {
        let bytes_per_second = self.bytes_per_second.load(Ordering::Relaxed);
        if bytes_per_second == 0 {
            return None;
        }
        let duration = Duration::from_secs_f64(bytes as f64 / bytes_per_second as f64);
        let mut next = self.next_send_time.lock();
        let send_at = next.map_or(now, |next| next.max(now));
        *next = Some(send_at + duration);
        (send_at > now).then_some(send_at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sends_are_spaced_according_to_the_rate() {
        let limiter = RateLimiter::new(1000);
        let now = Instant::now();
        let ms = Duration::from_millis;
        assert_eq!(
            limiter.reserve_send_time(500, now),
            None,
            "the first send is not delayed"
        );
        assert_eq!(limiter.reserve_send_time(500, now), Some(now + ms(500)));
        assert_eq!(
            limiter.reserve_send_time(100, now + ms(100)),
            Some(now + ms(1000))
        );
        assert_eq!(
            limiter.reserve_send_time(100, now + ms(5000)),
            None,
            "unused capacity does not accumulate"
        );
        assert_eq!(
            limiter.reserve_send_time(100, now + ms(5000)),
            Some(now + ms(5100))
        );

        limiter.set_rate(100);
        assert_eq!(limiter.reserve_send_time(100, now + ms(5200)), None);
        assert_eq!(
            limiter.reserve_send_time(100, now + ms(5300)),
            Some(now + ms(6200)),
            "slower from now on"
        );
        assert_eq!(RateLimiter::new(0).reserve_send_time(1 << 30, now), None);
    }
}
