//! The point at which a shard's leader has new series admitted, before it plans their batch.

use std::sync::Arc;

use model::Failure;
use model::seam::{BoxFuture, RejectReason, ShardBatch, ShardReport, ShardSeries, ShardWriteError};
use storage::Shard;

use super::LocalShards;
use super::write::ShardHandle;

/// Decides which series may be created.
pub trait SeriesAdmission: Send + Sync {
    /// The series of `batch` that `shard`, which this node leads in `term`, must not create. A failure fails the batch.
    fn admit<'a>(
        &'a self,
        shard: &'a Arc<Shard>,
        term: u64,
        batch: &'a ShardBatch,
    ) -> BoxFuture<'a, Result<Option<RejectedSeries>, Failure>>;
}

/// New series that are over a limit.
#[derive(Debug)]
pub struct RejectedSeries {
    /// Their positions in the batch, ascending.
    pub positions: Vec<usize>,
    /// Explains the limit that the first one exceeds.
    pub reason: String,
}

impl LocalShards {
    /// Commits the series of `batch` that exist or are admitted.
    pub(super) async fn write_admitted(
        &self,
        handle: &ShardHandle,
        batch: Arc<ShardBatch>,
    ) -> Result<ShardReport, ShardWriteError> {
        let has_labels = batch.series.iter().any(|series| matches!(series, ShardSeries::New { .. }));
        let Some(admission) = self.admission.get().filter(|_| has_labels) else {
            return handle.write(batch).await;
        };
        let term = handle.group.wait_leading(self.context.config.leader_wait).await?;
        let rejected = admission.admit(&handle.shard, term, &batch).await.map_err(ShardWriteError::Failed)?;
        let Some(RejectedSeries { positions, reason }) = rejected else { return handle.write(batch).await };
        let (kept, first_timestamp) = without_samples_of(&batch, &positions);
        let count = batch.samples.len() + batch.histograms.len() - kept.samples.len() - kept.histograms.len();
        let mut report = handle.write(Arc::new(kept)).await?;
        report.rejected.insert(RejectReason::SeriesLimit, count as u64);
        let first = positions.first().zip(first_timestamp);
        report
            .rejections
            .extend(first.map(|(at, timestamp)| (*at as u32, timestamp, RejectReason::SeriesLimit)));
        report.exceeded_limit = Some(reason).filter(|_| self.context.has_newest_format());
        Ok(report)
    }
}

/// The batch without the samples of some series, and the first timestamp among these. The series stay listed, so that the
/// positions in the report hold; without a sample they are not created.
fn without_samples_of(batch: &ShardBatch, positions: &[usize]) -> (ShardBatch, Option<i64>) {
    let mut kept = batch.clone();
    (kept.samples, kept.starts, kept.histograms, kept.histogram_starts) = Default::default();
    let (mut from, mut first) = ((0, 0), None);
    for (at, end) in kept.ends.iter_mut().enumerate() {
        let (floats, others) = (from.0..end.0 as usize, from.1..end.1 as usize);
        from = (floats.end, others.end);
        let samples = batch.samples.get(floats.clone()).unwrap_or_default();
        let histograms = batch.histograms.get(others.clone()).unwrap_or_default();
        if positions.binary_search(&at).is_ok() {
            first = first.or(samples.first().map(|s| s.timestamp)).or(histograms.first().map(|h| h.0));
        } else {
            kept.samples.extend_from_slice(samples);
            kept.starts.extend_from_slice(batch.starts.get(floats).unwrap_or_default());
            kept.histograms.extend_from_slice(histograms);
            kept.histogram_starts.extend_from_slice(batch.histogram_starts.get(others).unwrap_or_default());
        }
        *end = (kept.samples.len() as u32, kept.histograms.len() as u32);
    }
    (kept, first)
}
