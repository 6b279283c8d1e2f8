//! Notices that this node's writes to a shard keep failing, whatever the cause.

use std::collections::BTreeMap;
use std::time::Duration;

use model::ShardId;
use model::seam::ShardWriteError;
use model::{Code, text};
use parking_lot::Mutex;

/// How long writes must have been tried in vain. Elections and restarts are shorter.
const REPORT_AFTER: Duration = Duration::from_secs(90);
/// The longest pause of a sender that has not given up. vmagent backs off for a minute.
const LONGEST_PAUSE: Duration = Duration::from_secs(120);
const MAX_REASON_CHARS: usize = 300;

/// The attempts since the last write that a shard has decided on. Times are monotonic.
#[derive(Debug)]
struct Attempts {
    first: Duration,
    last: Duration,
    error: Option<String>,
}

/// A shard, and whether these are the writes of rules. Those can succeed while all others fail.
type Destination = (ShardId, bool);

#[derive(Debug, Default)]
pub(crate) struct FailingWrites(Mutex<BTreeMap<Destination, Attempts>>);

impl FailingWrites {
    /// Records the start of a write, because one that hangs has no outcome.
    pub(crate) fn record_attempt(&self, shard: Destination, now: Duration) {
        let new = Attempts {
            first: now,
            last: now,
            error: None,
        };
        self.0.lock().entry(shard).or_insert(new).last = now;
    }

    pub(crate) fn record_outcome(&self, shard: Destination, error: Option<&ShardWriteError>) {
        let mut shards = self.0.lock();
        match error {
            // A limit is the sender's problem.
            Some(ShardWriteError::Failed(failure)) if failure.code != Code::TooMany => {
                if let Some(attempts) = shards.get_mut(&shard) {
                    attempts.error =
                        Some(text::first_chars(&failure.message, MAX_REASON_CHARS).into());
                }
            }
            _ => drop(shards.remove(&shard)),
        }
    }

    pub(super) fn clear(&self) {
        self.0.lock().clear();
    }

    /// Returns why the writes to some shard keep failing.
    pub(super) fn lasting_failure(&self, now: Duration) -> Option<String> {
        let mut shards = self.0.lock();
        shards.retain(|_, it| now.saturating_sub(it.last) < LONGEST_PAUSE);
        let is_lasting = |it: &Attempts| it.last.saturating_sub(it.first) >= REPORT_AFTER;
        let ((shard, _), attempts) = shards.iter().find(|(_, it)| is_lasting(it))?;
        let error = attempts.error.as_deref().unwrap_or("no write completes");
        Some(format!("shard {shard}: {error}"))
    }
}

#[cfg(test)]
mod tests {
    use model::Failure;

    use super::*;

    /// Fails a write with `code` at each of the `seconds`, and returns what is reported at `now`.
    fn report(code: Code, seconds: &[u64], now: u64) -> Option<String> {
        let writes = FailingWrites::default();
        for second in seconds {
            writes.record_attempt((ShardId(3), false), Duration::from_secs(*second));
            let error = ShardWriteError::Failed(Failure::new(code, "no leader"));
            writes.record_outcome((ShardId(3), false), Some(&error));
        }
        writes.lasting_failure(Duration::from_secs(now))
    }

    #[test]
    fn only_retries_that_keep_failing_are_reported() {
        let expected = Some("shard 3: no leader".to_owned());
        assert_eq!(report(Code::Unavailable, &[0, 60, 120], 180), expected);
        assert_eq!(report(Code::Unavailable, &[0, 60, 120], 240), None);
        assert_eq!(report(Code::Unavailable, &[0, 10], 100), None);
        assert_eq!(report(Code::TooMany, &[0, 60, 120], 120), None);
    }

    #[test]
    fn the_output_of_rules_does_not_hide_other_writes_that_fail() {
        let writes = FailingWrites::default();
        for now in [Duration::ZERO, REPORT_AFTER] {
            writes.record_attempt((ShardId(3), false), now);
            writes.record_attempt((ShardId(3), true), now);
            writes.record_outcome((ShardId(3), true), None);
        }
        assert!(writes.lasting_failure(REPORT_AFTER).is_some());
    }
}
