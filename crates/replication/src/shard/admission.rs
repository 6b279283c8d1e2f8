//! Admission of series and metadata on a shard's leader, before their batch is planned.

use std::sync::Arc;

use model::Failure;
use model::seam::{
    BoxFuture, Counts, RejectReason, ShardBatch, ShardReport, ShardSeries, ShardWriteError,
};
use storage::Shard;

use super::write::ShardHandle;
use super::{LocalShards, late_admission};

/// Decides which series may be created or become active again, and which metadata is kept.
pub trait SeriesAdmission: Send + Sync {
    /// Whether `batch` must pass admission control even though it identifies all its series by ref
    /// and has no metadata.
    fn needs_admission_for_existing_series(&self, batch: &ShardBatch) -> bool;

    /// Returns the series and metadata of `batch` that `shard`, which this node leads in `term`,
    /// must not store. An error fails the whole batch.
    fn find_inadmissible_series_and_metadata<'a>(
        &'a self,
        shard: &'a Arc<Shard>,
        term: u64,
        batch: &'a ShardBatch,
    ) -> BoxFuture<'a, Result<Exclusions, Failure>>;
}

/// The series and metadata entries of a write batch that are not stored. All lists of positions are
/// in ascending order.
#[derive(Debug, Default)]
pub struct Exclusions {
    /// The series of the batch that are rejected because they exceed a limit.
    pub rejected: Option<RejectedSeries>,
    /// The positions of series that do not exist and have only staleness markers. There is no
    /// series to mark stale, so the markers count as written.
    pub stale_marker_only_series: Vec<usize>,
    /// The positions of the metadata entries that are dropped because they exceed a limit.
    pub metadata: Vec<usize>,
    /// The room that the admitted series have taken, to be held until they are written.
    pub room: Option<crate::SeriesRoom>,
}

/// The series of a write batch that exceed a series limit, with the reason for the client.
#[derive(Debug)]
pub struct RejectedSeries {
    /// The positions of the rejected series in the batch, in ascending order.
    pub positions: Vec<usize>,
    /// Explains the limit that the first rejected series exceeds.
    pub reason: String,
}

/// How long a write waits for the samples of cold days, unless it cannot do without them.
const COLD_FETCH_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(1);

/// Caches the cold samples with which `batch` is compared. Only imports and deltas depend on that.
/// Any other write proceeds unchecked, because one old sample must not hold up a sender's live ones.
async fn fetch_cold_blocks(handle: &ShardHandle, batch: &Arc<ShardBatch>) -> Result<(), Failure> {
    let (shard, task_batch) = (Arc::clone(&handle.shard), Arc::clone(batch));
    // The wait for the bucket must not take one of the few threads that apply entries.
    let fetch = tokio::task::spawn_blocking(move || shard.fetch_cold_blocks_for_write(&task_batch));
    if batch.ignores_window || batch.is_delta {
        return fetch
            .await
            .map_err(|error| Failure::internal(error.to_string()))?;
    }
    // The client of the bucket logs and counts failures, and the planner counts unchecked samples.
    drop(tokio::time::timeout(COLD_FETCH_TIMEOUT, fetch).await);
    Ok(())
}

impl LocalShards {
    /// Runs admission control on `batch` and commits the series and metadata that pass it.
    pub(super) async fn admit_and_write_batch(
        &self,
        handle: &ShardHandle,
        mut batch: Arc<ShardBatch>,
    ) -> Result<ShardReport, ShardWriteError> {
        if handle.shard.may_write_to_cold_days(&batch) {
            let fetched = fetch_cold_blocks(handle, &batch).await;
            fetched.map_err(ShardWriteError::Failed)?;
        }

        let has_new_series_or_metadata = !batch.metadata.is_empty()
            || batch
                .series
                .iter()
                .any(|series| matches!(series, ShardSeries::New { .. }));
        let admission = self.admission.get().filter(|admission| {
            has_new_series_or_metadata || admission.needs_admission_for_existing_series(&batch)
        });
        let Some(admission) = admission else {
            return handle.write_batch(batch).await;
        };

        let term = match handle.group.leader_term() {
            Some(term) => term,
            None => {
                handle
                    .group
                    .wait_for_leadership(self.context.config.leader_wait)
                    .await?
            }
        };
        let Exclusions {
            rejected,
            stale_marker_only_series: lone_markers,
            metadata,
            room: _room,
        } = admission
            .find_inadmissible_series_and_metadata(&handle.shard, term, &batch)
            .await
            .map_err(ShardWriteError::Failed)?;

        if !metadata.is_empty() {
            let entries = batch.metadata.iter().enumerate();
            let kept = entries
                .filter(|(position, _)| metadata.binary_search(position).is_err())
                .map(|(_, entry)| entry.clone());
            let kept = kept.collect();
            Arc::make_mut(&mut batch).metadata = kept;
        }

        let (marker_counts, _) = remove_series_samples_from_batch(&mut batch, &lone_markers);
        let positions = rejected
            .as_ref()
            .map_or(&[][..], |rejected| &rejected.positions);
        let (removed, first_timestamp) = remove_series_samples_from_batch(&mut batch, positions);
        let admitted_late = self
            .rejected_series
            .lock()
            .record_rejections_and_find_readmitted_series(
                &batch,
                positions,
                self.context.clock.now_ms(),
            );
        if !admitted_late.is_empty() {
            late_admission::mark_previously_rejected_series(
                Arc::make_mut(&mut batch),
                &admitted_late,
            );
        }

        let mut report = handle.write_batch(batch).await?;
        report.written += marker_counts;
        if let Some(RejectedSeries { positions, reason }) = rejected {
            report.rejected.insert(
                RejectReason::SeriesLimit,
                removed.samples + removed.histograms,
            );
            // Only the first timestamp is reported to the sender.
            let timestamp = first_timestamp.unwrap_or(0);
            let rejection =
                |position: &usize| (*position as u32, timestamp, RejectReason::SeriesLimit);
            report.rejections.extend(positions.iter().map(rejection));
            report.exceeded_limit = Some(reason);
        }
        Ok(report)
    }
}

/// Removes from the write batch the samples of the series at `positions`. Returns the number of
/// removed samples and the first timestamp among them.
fn remove_series_samples_from_batch(
    batch: &mut Arc<ShardBatch>,
    positions: &[usize],
) -> (Counts, Option<i64>) {
    if positions.is_empty() {
        return (Counts::default(), None);
    }
    let (kept, first_timestamp) = copy_batch_omitting_samples_of_given_series(batch, positions);
    let removed = Counts {
        samples: (batch.samples.len() - kept.samples.len()) as u64,
        histograms: (batch.histograms.len() - kept.histograms.len()) as u64,
        exemplars: 0,
    };
    *batch = Arc::new(kept);
    (removed, first_timestamp)
}

/// Returns a copy of the batch without the samples of the series at `positions`, and the first
/// removed timestamp. The series stay listed, so that the positions in the report remain valid; a
/// series without samples is not created.
fn copy_batch_omitting_samples_of_given_series(
    batch: &ShardBatch,
    positions: &[usize],
) -> (ShardBatch, Option<i64>) {
    let mut kept = batch.clone();
    (
        kept.samples,
        kept.starts,
        kept.histograms,
        kept.histogram_starts,
    ) = Default::default();

    let mut start = (0, 0);
    let mut first_timestamp = None;
    for (position, end) in kept.ends.iter_mut().enumerate() {
        let float_range = start.0..end.0 as usize;
        let histogram_range = start.1..end.1 as usize;
        start = (float_range.end, histogram_range.end);
        let samples = batch.samples.get(float_range.clone()).unwrap_or_default();
        let histograms = batch
            .histograms
            .get(histogram_range.clone())
            .unwrap_or_default();

        if positions.binary_search(&position).is_ok() {
            first_timestamp = first_timestamp
                .or(samples.first().map(|s| s.timestamp))
                .or(histograms.first().map(|h| h.0));
        } else {
            kept.samples.extend_from_slice(samples);
            kept.starts
                .extend_from_slice(batch.starts.get(float_range).unwrap_or_default());
            kept.histograms.extend_from_slice(histograms);
            kept.histogram_starts.extend_from_slice(
                batch
                    .histogram_starts
                    .get(histogram_range)
                    .unwrap_or_default(),
            );
        }
        *end = (kept.samples.len() as u32, kept.histograms.len() as u32);
    }
    (kept, first_timestamp)
}
