//! Whether this node gets its rules evaluated at all, whatever the cause. Times are monotonic.
//!
//! A rule that fails by its own fault counts as evaluated. Global rules and aggregations do not
//! count, because they have alerts of their own.

use std::sync::Arc;
use std::time::Duration;

use model::{Code, Failure, text};
use parking_lot::Mutex;

use crate::group::RunningGroup;

/// How long evaluations must have been tried in vain. Elections and restarts are shorter.
const REPORT_AFTER: Duration = Duration::from_secs(90);
const MAX_REASON_CHARS: usize = 300;

/// The attempts of a group since its last evaluation, and its last evaluation.
#[derive(Debug, Default)]
pub(crate) struct Attempts(Mutex<State>);

#[derive(Clone, Debug, Default)]
struct State {
    worked_at: Option<Duration>,
    failing_since: Option<Duration>,
    error: Option<String>,
}

impl Attempts {
    /// Records the start of an evaluation, because one that hangs has no outcome.
    pub(crate) fn record_start(&self, now: Duration) {
        self.0.lock().failing_since.get_or_insert(now);
    }

    /// Records the outcome of a rule's query.
    pub(crate) fn record_query(&self, failure: Option<&Failure>, now: Duration) {
        match failure {
            Some(it)
                if matches!(
                    it.code,
                    Code::Unavailable
                        | Code::WrongOwner
                        | Code::Timeout
                        | Code::Corrupt
                        | Code::Internal
                ) =>
            {
                self.record_error(it)
            }
            _ => self.record_work(now),
        }
    }

    pub(crate) fn record_error(&self, failure: &Failure) {
        self.0.lock().error = Some(text::first_chars(&failure.message, MAX_REASON_CHARS).into());
    }

    /// Records an evaluation, or that the group waits for an outage or a backlog to end.
    pub(crate) fn record_work(&self, now: Duration) {
        *self.0.lock() = State {
            worked_at: Some(now),
            ..State::default()
        };
    }

    pub(crate) fn clear(&self) {
        *self.0.lock() = State::default();
    }
}

/// Returns `Ok` if one of `groups` has worked recently, an error if one has failed for long, and
/// otherwise `None`.
pub(crate) fn judge(groups: &[Arc<RunningGroup>], now: Duration) -> Option<Result<(), String>> {
    let is_recent = |time: Duration| now.saturating_sub(time) < REPORT_AFTER;
    let mut judgement = None;
    for group in groups {
        let state = group.attempts.0.lock().clone();
        if state.worked_at.is_some_and(is_recent) {
            return Some(Ok(()));
        }
        if state.failing_since.is_some_and(|it| !is_recent(it)) && group.is_owned_locally() {
            let error = state.error.as_deref().unwrap_or("no evaluation completes");
            judgement = Some(Err(format!("group {}: {error}", group.group.name)));
        }
    }
    judgement
}
