//! Adds a sample with the value zero at the start timestamp of a counter that is new or was reset
//! (`--enable-feature=created-timestamp-zero-ingestion`), so that its first value is an increase.
//!
//! The shard's leader decides this, because only it knows the newest sample of a series. A scraper
//! that has just taken over a target does not, and its zeros would be stored out of order among the
//! samples of running counters.

use std::sync::Arc;

use model::Histogram;
use model::seam::{Counts, ShardBatch, WriteOrigin};

use super::plan_order::{BatchOrder, SeriesOrder};
use super::planner::{PlanContext, PlanSample, Planner};
use crate::entry::SlotId;
use crate::histogram_sum::empty_histogram_like;

/// How long before its sample a zero may be, in ms. Prometheus's head block accepts no older ones
/// either. The limit keeps the first scrape of a long-running target from writing to past days.
const MAX_ZERO_AGE_MS: i64 = 3_600_000;

/// Returns whether the samples of `batch` are live ones with the start timestamps of their sender.
pub(super) fn may_get_zero_samples(batch: &ShardBatch) -> bool {
    matches!(batch.origin, WriteOrigin::Scrape | WriteOrigin::External)
        && !batch.is_delta
        && !batch.ignores_window
}

/// Returns whether a zero at `start` must precede the sample at `timestamp`. Both are then in order
/// and within the accepted times.
pub(super) fn needs_zero_sample(
    start: i64,
    timestamp: i64,
    batch: &BatchOrder,
    series: &SeriesOrder,
) -> bool {
    start > series.newest.max(0)
        && start < timestamp
        && timestamp - start <= MAX_ZERO_AGE_MS
        && batch.accepted_times.contains(&start)
        && batch.accepted_times.contains(&timestamp)
}

impl Planner {
    /// Adds a zero at `start` to the log entry and counts it in `zeros`. It is an empty histogram
    /// if the sample that it precedes is the `histogram`.
    pub(super) fn add_zero_sample(
        &mut self,
        context: &mut PlanContext<'_>,
        (source, slot): SlotId,
        start: i64,
        histogram: Option<&Histogram>,
        zeros: &mut Counts,
    ) {
        match histogram {
            None => {
                zeros.samples += 1;
                self.samples.push(PlanSample {
                    source,
                    slot,
                    timestamp: start,
                    bits: 0.0_f64.to_bits(),
                });
            }
            Some(histogram) => {
                zeros.histograms += 1;
                let empty = Arc::new(empty_histogram_like(histogram));
                context
                    .extras
                    .add_histogram((source, slot), start, &empty, 0, false);
            }
        }
    }
}
