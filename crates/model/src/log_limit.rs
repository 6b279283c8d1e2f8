//! A rate limit for recurring log lines.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// Between two log lines of one kind.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Limits how often a recurring event is logged.
#[derive(Debug, Default)]
pub struct LogLimit(Mutex<(Option<Instant>, usize)>);

impl LogLimit {
    /// Adds `count` events. When a line is due, returns how many there were since the last one.
    pub fn due(&self, count: usize, now: Instant) -> Option<usize> {
        let (last, unlogged) = &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        *unlogged += count;
        last.is_none_or(|last| now.duration_since(last) >= LOG_INTERVAL).then(|| {
            *last = Some(now);
            std::mem::take(unlogged)
        })
    }
}
