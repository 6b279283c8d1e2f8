//! The [`Clock`] trait, through which components read the time, and its system implementation.

use std::sync::OnceLock;
use std::time::Duration;

/// A source of time, passed to every component that needs it.
pub trait Clock: Send + Sync {
    /// Returns the wall-clock time in ms since the epoch. It may jump, so use it only for sample
    /// timestamps.
    fn now_ms(&self) -> i64;

    /// Returns the monotonic time since a fixed point, for intervals, leases and deadlines.
    fn monotonic_time(&self) -> Duration;
}

/// The rate of all system clocks, and the time in ms at which they are correct.
static ACCELERATION: OnceLock<(u32, i64)> = OnceLock::new();

/// A [`Clock`] that reads the machine's wall clock and monotonic clock.
#[derive(Debug)]
pub struct SystemClock {
    origin: std::time::Instant,
}

impl SystemClock {
    /// Makes all system clocks of this process run `rate` times as fast from `start_ms` on, so that
    /// a soak test passes days in minutes. Timers are not affected. The `isobar` binary never calls
    /// this.
    pub fn accelerate(rate: u32, start_ms: i64) {
        ACCELERATION.get_or_init(|| (rate, start_ms));
    }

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
        let now = since_epoch.map_or(0, |d| i64::try_from(d.as_millis()).unwrap_or(i64::MAX));
        let (rate, start) = ACCELERATION.get().copied().unwrap_or((1, 0));
        start + (now - start) * i64::from(rate)
    }

    fn monotonic_time(&self) -> Duration {
        self.origin.elapsed() * ACCELERATION.get().map_or(1, |(rate, _)| *rate)
    }
}
