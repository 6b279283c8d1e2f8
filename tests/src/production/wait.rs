//! The wall clock of the scenario.

use std::time::Duration;

use model::seam::{Clock as _, SystemClock};

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(super) fn now_ms() -> i64 {
    SystemClock::new().now_ms()
}

/// Waits until `time_ms`, to give a forbidden event the time to occur. On a slow machine this can
/// miss a bug, but cannot fail a run.
pub(super) fn sleep_until_ms(time_ms: i64) {
    while now_ms() < time_ms {
        std::thread::park_timeout(POLL_INTERVAL);
    }
}
