//! Helpers that poll until the cluster reaches a state, with a timeout that only detects a hang.

use std::time::Duration;

use anyhow::Result;
use model::seam::{Clock as _, SystemClock};

use crate::cluster::CLUSTER_TIMEOUT;

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(super) fn now_ms() -> i64 {
    SystemClock::new().now_ms()
}

/// Repeats `attempt` until it succeeds or times out. Do not use this to check invariants, whose
/// first violation must fail the run.
pub(super) fn retry_until_ok<T>(state: &str, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let clock = SystemClock::new();
    loop {
        match attempt() {
            Ok(value) => return Ok(value),
            Err(error) if clock.monotonic_time() > CLUSTER_TIMEOUT => {
                return Err(error.context(format!("timed out waiting until {state}")));
            }
            Err(_) => std::thread::park_timeout(POLL_INTERVAL),
        }
    }
}

/// Waits until `time_ms`, to give a forbidden event the time to occur. On a slow machine this can
/// miss a bug, but cannot fail a run.
pub(super) fn sleep_until_ms(time_ms: i64) {
    while now_ms() < time_ms {
        std::thread::park_timeout(POLL_INTERVAL);
    }
}
