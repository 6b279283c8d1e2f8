//! A rate limit for recurring log lines.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// The minimum time between two log lines of the same kind.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Limits how often a recurring event is logged.
#[derive(Debug, Default)]
pub struct LogLimit(Mutex<(Option<Instant>, usize)>);

impl LogLimit {
    /// Records `count` events. If a log line is due, returns the number of events since the
    /// previous line.
    pub fn record_events_and_take_count_to_log(&self, count: usize, now: Instant) -> Option<usize> {
        let (last, unlogged) = &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        *unlogged += count;
        last.is_none_or(|last| now.duration_since(last) >= LOG_INTERVAL)
            .then(|| {
                *last = Some(now);
                std::mem::take(unlogged)
            })
    }
}
