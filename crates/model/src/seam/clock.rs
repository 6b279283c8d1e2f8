//! The [`Clock`] trait, through which components read the time, and its system implementation.

use std::time::Duration;

/// A source of time, passed to every component that needs it.
pub trait Clock: Send + Sync {
    /// Returns the wall-clock time in ms since the epoch. It may jump, so use it only for sample
    /// timestamps.
    fn now_ms(&self) -> i64;

    /// Returns the monotonic time since a fixed point, for intervals, leases and deadlines.
    fn monotonic_time(&self) -> Duration;
}

/// A [`Clock`] that reads the machine's wall clock and monotonic clock.
#[derive(Debug)]
pub struct SystemClock {
    origin: std::time::Instant,
}

impl SystemClock {
    /// Creates a clock whose monotonic time starts now.
    #[allow(
        clippy::disallowed_methods,
        reason = "the one place that reads the machine's clocks"
    )]
    pub fn new() -> Self {
        Self {
            origin: std::time::Instant::now(),
        }
    }
}

impl Default for SystemClock {
    fn default() -> Self {
        Self::new()
    }
}

impl Clock for SystemClock {
    #[allow(
        clippy::disallowed_methods,
        reason = "the one place that reads the machine's clocks"
    )]
    fn now_ms(&self) -> i64 {
        let since_epoch = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
        since_epoch.map_or(0, |d| i64::try_from(d.as_millis()).unwrap_or(i64::MAX))
    }

    fn monotonic_time(&self) -> Duration {
        self.origin.elapsed()
    }
}
