//! Waits for a state that is reached eventually.

use std::panic::Location;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};

/// How long a test waits for anything. It detects a hang, and must never expire because the machine
/// is slow.
pub const HANG_TIMEOUT: Duration = Duration::from_secs(120);

const SHORTEST_INTERVAL: Duration = Duration::from_millis(20);
const LONGEST_INTERVAL: Duration = Duration::from_millis(250);

/// Repeats `attempt` until it returns `Ok`, whatever the value: state conditions with `ensure!`.
/// Do not use this to check an invariant, whose first violation must fail the test.
///
/// # Errors
/// After [`HANG_TIMEOUT`], with `description` and the error of the last attempt.
#[track_caller]
pub fn eventually<T>(description: &str, attempt: impl FnMut() -> Result<T>) -> Result<T> {
    Wait::default().until_ok(description, attempt)
}

/// Repeats `condition` until it holds. It sleeps on Tokio's clock, so it works in paused time.
///
/// # Panics
/// After [`HANG_TIMEOUT`], with `description` and the last outcome.
pub async fn eventually_async<O: Outcome>(
    description: &str,
    mut condition: impl AsyncFnMut() -> O,
) {
    let started = tokio::time::Instant::now();
    while let Some(last) = condition().await.failure() {
        assert!(
            started.elapsed() < HANG_TIMEOUT,
            "not within {HANG_TIMEOUT:?}: {description}: {last}"
        );
        tokio::time::sleep(SHORTEST_INTERVAL).await;
    }
}

/// What a condition of [`eventually_async`] returns.
pub trait Outcome {
    /// Describes why the condition does not hold, or returns `None` if it does.
    fn failure(self) -> Option<String>;
}

impl Outcome for bool {
    fn failure(self) -> Option<String> {
        (!self).then(|| "false".to_owned())
    }
}

impl<E: std::fmt::Debug> Outcome for Result<(), E> {
    fn failure(self) -> Option<String> {
        self.err().map(|error| format!("{error:?}"))
    }
}

/// The settings of [`eventually`], for the few waits that need others.
#[derive(Clone, Copy, Debug)]
pub struct Wait {
    timeout: Duration,
    interval: Option<Duration>,
}

impl Default for Wait {
    fn default() -> Self {
        Self::within(HANG_TIMEOUT)
    }
}

impl Wait {
    /// Sets a longer timeout for work that takes minutes, or the limit that a `timed_` test asserts.
    pub const fn within(timeout: Duration) -> Self {
        Self {
            timeout,
            interval: None,
        }
    }

    /// Sets a fixed interval, for a state that passes or whose time is measured. By default the
    /// interval grows, so that a long wait takes little CPU from what it waits for.
    #[must_use]
    pub const fn every(self, interval: Duration) -> Self {
        Self {
            interval: Some(interval),
            ..self
        }
    }

    /// Like [`eventually`], with these settings.
    #[track_caller]
    #[allow(clippy::disallowed_methods, reason = "processes run in real time")]
    pub fn until_ok<T>(
        self,
        description: &str,
        mut attempt: impl FnMut() -> Result<T>,
    ) -> Result<T> {
        let Self { timeout, interval } = self;
        let caller = Location::caller();
        let started = Instant::now();
        loop {
            // Taken first, so that one slow attempt cannot use up the timeout without a retry.
            let elapsed = started.elapsed();
            match attempt() {
                Ok(value) => return Ok(value),
                Err(error) if elapsed >= timeout => {
                    let context = format!("{caller}: not within {timeout:?}: {description}");
                    return Err(error.context(context));
                }
                Err(_) => {}
            }
            let growing = (elapsed / 4).clamp(SHORTEST_INTERVAL, LONGEST_INTERVAL);
            std::thread::sleep(interval.unwrap_or(growing));
        }
    }

    /// Repeats `condition` until it returns true. An error ends the wait at once.
    #[track_caller]
    pub fn until_true(
        self,
        description: &str,
        mut condition: impl FnMut() -> Result<bool>,
    ) -> Result<()> {
        self.until_ok(description, || match condition() {
            Ok(false) => bail!("false"),
            outcome => Ok(outcome.map(drop)),
        })?
        .with_context(|| format!("waiting until {description}"))
    }
}

/// Returns a function that reports how much of `timeout`, counted from now, remains.
#[allow(clippy::disallowed_methods, reason = "processes run in real time")]
pub(crate) fn start_countdown(timeout: Duration) -> impl Fn() -> Duration {
    let started = Instant::now();
    move || timeout.saturating_sub(started.elapsed())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_wait_reports_its_description_and_last_error() {
        let outcome =
            Wait::within(Duration::ZERO).until_ok::<()>("three replicas", || bail!("two"));
        assert!(format!("{:#}", outcome.unwrap_err()).ends_with("three replicas: two"));
    }

    #[tokio::test(start_paused = true)]
    #[should_panic(expected = "not within 120s: three replicas: 2")]
    async fn an_async_wait_expires_in_paused_time() {
        eventually_async("three replicas", async || Err(2)).await;
    }
}
