//! Detects when a tenant's samples arrive again after a restore.

use std::sync::Arc;

use model::seam::{BoxFuture, SampleSink, WriteBatch, WriteReport};
use model::{Failure, Labels};
use replication::RestoreMode;

use super::RestoreGuard;

/// The maximum age of a current sample, in ms: PromQL's default lookback. Older samples are a
/// sender's backlog, which rules do not see.
const MAX_SAMPLE_AGE_MS: i64 = 300_000;

struct ObservingSink {
    guard: Arc<RestoreGuard>,
    inner: Arc<dyn SampleSink>,
}

impl RestoreGuard {
    /// Wraps the sink of pushed or scraped samples to detect their arrival. The output of rules
    /// must bypass the wrapper.
    pub(in crate::role) fn wrap_sink_to_detect_new_samples(
        self: &Arc<Self>,
        inner: Arc<dyn SampleSink>,
    ) -> Arc<dyn SampleSink> {
        Arc::new(ObservingSink {
            guard: Arc::clone(self),
            inner,
        })
    }
}

impl SampleSink for ObservingSink {
    fn write(&self, batch: WriteBatch) -> BoxFuture<'_, Result<WriteReport, Failure>> {
        let guard = &self.guard;
        if guard.restore_mode() != Some(RestoreMode::Hold)
            || guard.first_write_times.lock().contains_key(&batch.tenant)
            || !has_recent_workload_samples(&batch, guard.clock.now_ms())
        {
            return self.inner.write(batch);
        }

        Box::pin(async move {
            let tenant = batch.tenant.clone();
            let arrived = guard.clock.now_ms();
            let report = self.inner.write(batch).await?;
            if report.written.samples + report.written.histograms > 0 {
                guard
                    .first_write_times
                    .lock()
                    .entry(tenant)
                    .or_insert(arrived);
            }
            Ok(report)
        })
    }
}

fn has_recent_workload_samples(batch: &WriteBatch, now: i64) -> bool {
    let floats = batch.samples.iter().map(|sample| sample.timestamp);
    let mut timestamps = floats.chain(batch.histograms.iter().map(|(timestamp, _)| *timestamp));
    !batch.backfill
        && timestamps.any(|timestamp| timestamp > now - MAX_SAMPLE_AGE_MS)
        && (batch.scrape.is_none() || is_successful_scrape_of_non_isobar_target(batch))
}

/// Returns whether a scrape has series of a real workload. Failed scrapes and those of Isobar
/// itself happen in any restored cluster, so they do not show that it is in use.
fn is_successful_scrape_of_non_isobar_target(batch: &WriteBatch) -> bool {
    let mut has_target_series = false;
    for series in batch.series.iter() {
        let bytes = &batch.buffer[series.labels.start as usize..series.labels.end as usize];
        let Ok(labels) = Labels::from_canonical_bytes(bytes) else {
            continue;
        };
        let name = labels.metric_name();
        if name.starts_with("isobar_") {
            return false;
        }
        has_target_series |= name != "up" && !name.starts_with("scrape_");
    }
    has_target_series
}
