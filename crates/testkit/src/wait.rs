//! Waits for a state that is reached eventually.

use std::time::{Duration, Instant};

/// Returns a function that reports how much of `timeout`, counted from now, remains.
#[allow(clippy::disallowed_methods, reason = "processes run in real time")]
pub(crate) fn start_countdown(timeout: Duration) -> impl Fn() -> Duration {
    let started = Instant::now();
    move || timeout.saturating_sub(started.elapsed())
}
