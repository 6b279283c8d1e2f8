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

/// Whether the shards of `reader` stand for regions.
pub(crate) fn has_regions(reader: &dyn ShardReader) -> bool {
    reader.region(ShardId(0)).is_some()
}

impl FanOut<'_> {
    fn may_omit(&self, shards: &[ShardId]) -> bool {
        self.lacks.is_some_and(|lacks| self.reader.may_lack(shards, lacks.asked()))
    }

    /// Takes the warnings off a region's `response` and passes them on. Returns the bytes that were read from another store.
    pub(super) fn take_report(&self, shards: &[ShardId], response: &mut Vec<u8>) -> u64 {
        let Some(region) = super::region_of(self.reader, shards) else { return 0 };
        let Some((lines, store_bytes)) = Warnings::split_off(response) else { return 0 };
        if let Some(warnings) = self.warnings {
            lines.lines().for_each(|line| warnings.add(&format!("region {region}: {line}")));
        }
        if let Some(lacks) = self.lacks {
            lacks.note_warnings(&region, &lines);
        }
        store_bytes
    }

    /// Until when the response for `shards` is waited for.
    pub(super) fn response_deadline(&self, shards: &[ShardId]) -> Instant {
        if !self.may_omit(shards) {
            return self.deadline;
        }
        let left = self.deadline.saturating_duration_since(Instant::now());
        self.deadline - (left / 5).min(MAX_RESERVE)
    }

    /// The outcome of a request that has reached its [`FanOut::response_deadline`].
    pub(super) fn timed_out(&self, shards: Vec<ShardId>) -> Result<Outcome, QueryError> {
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
