//! What differs when the targets of a fan-out are regions: one that is slow or fails is named, and omitted where that is allowed.

use std::pin::pin;
use std::time::Duration;

use model::seam::ShardReader;
use model::{Code, Failure, ShardId};
use tokio::time::{Instant, timeout};

use super::{FanOut, Outcome};
use crate::error::QueryError;
use crate::federation::missing_regions::Warnings;

/// After waiting so long for regions, a query is the first to yield its memory.
const STALL: Duration = Duration::from_secs(1);
/// The part of a query's remaining time that is kept for evaluating without a region is a fifth, but at most this.
const MAX_RESERVE: Duration = Duration::from_secs(10);

/// The wait for a region that can only fill gaps in what others have recorded.
const DISPENSABLE_WAIT: Duration = Duration::from_secs(1);

/// Whether the shards of `reader` stand for regions.
pub(crate) fn has_regions(reader: &dyn ShardReader) -> bool {
    reader.region(ShardId(0)).is_some()
}

impl FanOut<'_> {
    fn may_omit(&self, shards: &[ShardId]) -> bool {
        self.lacks.is_some_and(|lacks| self.reader.may_lack(shards, lacks.asked()))
    }

    /// Takes the timeout and the warnings off the `response` that a region `took` so long for, and passes the warnings on.
    /// Returns the bytes that were read from another store.
    pub(super) fn take_report(&self, shards: &[ShardId], response: &mut Vec<u8>, took: Duration) -> u64 {
        let Some(region) = super::region_of(self.reader, shards) else { return 0 };
        let Some((rest, seconds)) = response.split_last_chunk() else { return 0 };
        let timeout = Duration::try_from_secs_f64(f64::from_le_bytes(*seconds)).unwrap_or(Duration::MAX);
        response.truncate(rest.len());
        let mut time_left = self.time_left.lock();
        let left = time_left.entry(region.clone()).or_insert(timeout);
        *left = left.saturating_sub(took);
        drop(time_left);

        let Some((lines, store_bytes)) = Warnings::split_off(response) else { return 0 };
        if let Some(warnings) = self.warnings {
            lines.lines().for_each(|line| warnings.add(&format!("region {region}: {line}")));
        }
        if let Some(lacks) = self.lacks {
            lacks.note_warnings(&region, &lines);
        }
        store_bytes
    }

    /// Until when the response for `shards` is waited for. A region's timeout covers all round trips of a query.
    pub(super) fn response_deadline(&self, shards: &[ShardId]) -> Instant {
        let now = Instant::now();
        let mut left = self.deadline.saturating_duration_since(now);
        if self.may_omit(shards) {
            left -= (left / 5).min(MAX_RESERVE);
        }
        let Some(region) = super::region_of(self.reader, shards) else { return now + left };
        if self.lacks.is_some_and(|lacks| lacks.is_dispensable(&region)) {
            left = left.min(DISPENSABLE_WAIT);
        }
        now + self.time_left.lock().get(&region).map_or(left, |of_region| left.min(*of_region))
    }

    /// The outcome of a request that has reached its [`FanOut::response_deadline`].
    pub(super) fn timed_out(&self, shards: Vec<ShardId>) -> Result<Outcome, QueryError> {
        let was_limited = super::region_of(self.reader, &shards)
            .is_some_and(|region| self.time_left.lock().contains_key(&region));
        if was_limited && Instant::now() < self.deadline {
            return Ok(Outcome::Again {
                shards,
                why: "the query's round trips took longer than the timeout".into(),
            });
        }
        if self.may_omit(&shards) {
            return Ok(Outcome::Again { shards, why: "no response within the query's timeout".into() });
        }
        self.budget.time_out();
        let place = super::region_of(self.reader, &shards).map(|name| format!(" in region {name}"));
        Err(QueryError::Timeout(format!(
            "query timed out in expression evaluation{}",
            place.unwrap_or_default()
        )))
    }

    /// The outcome of a request that has failed for good.
    pub(super) fn failed(&self, shards: &[ShardId], failure: Failure) -> Result<Outcome, QueryError> {
        let Some(region) = super::region_of(self.reader, shards) else { return Err(failure.into()) };
        let message = format!("region {region} returned an error: {}", failure.message);
        if let Some(lacks) = self.lacks.filter(|_| self.may_omit(shards)) {
            lacks.note(region, message);
            return Ok(Outcome::Omitted);
        }

        let code = match failure.code {
            // The query was parsed here, so it is not the user's mistake.
            Code::Invalid => Code::Execution,
            code => code,
        };
        Err(Failure { code, message, ..failure }.into())
    }

    /// Waits for `responses`. Those of fast regions take memory meanwhile, which must not keep other queries waiting.
    pub(super) async fn wait_for<T>(&self, responses: impl Future<Output = T>) -> T {
        let mut responses = pin!(responses);
        if has_regions(self.reader) {
            match timeout(STALL, &mut responses).await {
                Ok(all) => return all,
                Err(_) => self.account.set_stalled(true),
            }
        }
        let all = responses.await;
        self.account.set_stalled(false);
        all
    }
}
