//! Region-specific handling in a fan-out. A region that is slow or fails is named in the error, or
//! omitted if a partial response is allowed.

use std::pin::pin;
use std::time::Duration;

use model::seam::ShardReader;
use model::{Code, Failure, ShardId};
use tokio::time::{Instant, timeout};

use super::{FanOut, RequestOutcome};
use crate::error::QueryError;
use crate::federation::missing_regions::Warnings;

/// A query that has waited this long for regions counts as stalled. Stalled queries are the first
/// to give up their memory when it is short.
const STALL_THRESHOLD: Duration = Duration::from_secs(1);
/// The maximum time that is reserved for finishing a query without a slow region. Up to this limit,
/// a fifth of the query's remaining time is reserved.
const MAX_RESERVED_TIME: Duration = Duration::from_secs(10);

/// How long to wait for a region that the query result is complete without, because it can only
/// fill gaps in series that the recording rules of other regions write.
const DISPENSABLE_WAIT: Duration = Duration::from_secs(1);

/// Whether `reader` queries whole regions instead of the shards of one cluster. It then presents
/// each region as one shard.
pub(crate) fn is_cross_region_reader(reader: &dyn ShardReader) -> bool {
    reader.region_of_shard(ShardId(0)).is_some()
}

impl FanOut<'_> {
    fn may_omit_shards_from_result(&self, shards: &[ShardId]) -> bool {
        self.missing_regions.is_some_and(|missing_regions| {
            self.reader
                .may_omit_shards(shards, missing_regions.is_partial_response_requested())
        })
    }

    /// Removes the region's timeout and warnings from the end of its `response`, forwards the
    /// warnings, and deducts `elapsed` from the region's remaining time. Returns the number of
    /// bytes that were fetched from a third-party store.
    pub(super) fn extract_region_timeout_and_warnings(
        &self,
        shards: &[ShardId],
        response: &mut Vec<u8>,
        elapsed: Duration,
    ) -> u64 {
        let Some(region) = super::region_name_of_shards(self.reader, shards) else {
            return 0;
        };
        let Some((rest, seconds)) = response.split_last_chunk() else {
            return 0;
        };
        let timeout =
            Duration::try_from_secs_f64(f64::from_le_bytes(*seconds)).unwrap_or(Duration::MAX);
        response.truncate(rest.len());

        let mut time_left = self.time_left.lock();
        let remaining = time_left.entry(region.clone()).or_insert(timeout);
        *remaining = remaining.saturating_sub(elapsed);
        drop(time_left);

        let Some((lines, store_bytes)) = Warnings::split_off_warnings_trailer(response) else {
            return 0;
        };
        if let Some(warnings) = self.warnings {
            lines
                .lines()
                .for_each(|line| warnings.add_warning(&format!("region {region}: {line}")));
        }
        if let Some(missing_regions) = self.missing_regions {
            missing_regions.record_region_warnings(&region, &lines);
        }
        store_bytes
    }

    /// Returns the deadline for the response of the node or region that serves `shards`. A region's
    /// timeout is shared by all requests of one query.
    pub(super) fn response_deadline(&self, shards: &[ShardId]) -> Instant {
        let now = Instant::now();
        let mut remaining = self.deadline.saturating_duration_since(now);
        if self.may_omit_shards_from_result(shards) {
            remaining -= (remaining / 5).min(MAX_RESERVED_TIME);
        }
        let Some(region) = super::region_name_of_shards(self.reader, shards) else {
            return now + remaining;
        };
        if self.missing_regions.is_some_and(|missing_regions| {
            missing_regions.is_result_complete_without_region(&region)
        }) {
            remaining = remaining.min(DISPENSABLE_WAIT);
        }
        now + self
            .time_left
            .lock()
            .get(&region)
            .map_or(remaining, |region_remaining| {
                remaining.min(*region_remaining)
            })
    }

    /// Returns the outcome of a request that has reached its [`FanOut::response_deadline`].
    pub(super) fn handle_request_timeout(
        &self,
        shards: Vec<ShardId>,
    ) -> Result<RequestOutcome, QueryError> {
        let was_limited = super::region_name_of_shards(self.reader, &shards)
            .is_some_and(|region| self.time_left.lock().contains_key(&region));
        if was_limited && Instant::now() < self.deadline {
            return Ok(RequestOutcome::Retry {
                shards,
                reason: "the query's round trips took longer than the timeout".into(),
            });
        }
        if self.may_omit_shards_from_result(&shards) {
            return Ok(RequestOutcome::Retry {
                shards,
                reason: "no response within the query's timeout".into(),
            });
        }

        self.budget.mark_timed_out();
        let location = super::region_name_of_shards(self.reader, &shards)
            .map(|name| format!(" in region {name}"));
        Err(QueryError::Timeout(format!(
            "query timed out in expression evaluation{}",
            location.unwrap_or_default()
        )))
    }

    /// Returns the outcome of a request that has failed with a non-retryable error.
    pub(super) fn handle_request_failure(
        &self,
        shards: &[ShardId],
        failure: Failure,
    ) -> Result<RequestOutcome, QueryError> {
        let Some(region) = super::region_name_of_shards(self.reader, shards) else {
            return Err(failure.into());
        };
        let message = format!("region {region} returned an error: {}", failure.message);
        if let Some(missing_regions) = self
            .missing_regions
            .filter(|_| self.may_omit_shards_from_result(shards))
        {
            missing_regions.record_missing_region(region, message);
            return Ok(RequestOutcome::Omitted);
        }

        let code = match failure.code {
            // This node has already parsed the query, so a region's `Invalid` error is not the
            // user's mistake.
            Code::Invalid => Code::Execution,
            code => code,
        };
        Err(Failure {
            code,
            message,
            ..failure
        }
        .into())
    }

    /// Awaits `responses`, and marks the query as stalled if regions are slow. The responses of
    /// fast regions hold memory in the meantime, and a stalled query is the first to give up memory
    /// that other queries need.
    pub(super) async fn await_with_stall_tracking<T>(
        &self,
        responses: impl Future<Output = T>,
    ) -> T {
        let mut responses = pin!(responses);
        if is_cross_region_reader(self.reader) {
            match timeout(STALL_THRESHOLD, &mut responses).await {
                Ok(result) => return result,
                Err(_) => self.account.set_waiting_for_slow_region(true),
            }
        }
        let result = responses.await;
        self.account.set_waiting_for_slow_region(false);
        result
    }
}
