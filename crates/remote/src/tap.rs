//! The point at which samples enter remote write, in addition to local storage or instead of it.

use std::sync::Arc;

use model::seam::{BatchSeries, BoxFuture, RejectReason, SampleSink, WriteBatch, WriteReport};
use model::{Failure, TenantId};

use crate::RemoteWriter;
use crate::intake::Intake;

/// A sink that writes to the local store, if there is one, and after the store has responded
/// forwards the batch to the remote write endpoints. Samples that the store rejected are left out.
/// Those that it already had are forwarded, because the earlier write may not have queued them.
pub struct Tap {
    remote: Arc<RemoteWriter>,
    store: Option<Arc<dyn SampleSink>>,
    /// The only tenant whose series are forwarded, because remote write endpoints have no notion of
    /// tenants.
    tenant: TenantId,
}

impl Tap {
    /// Creates a sink that writes to `store`, if any, and forwards the samples of `tenant` to
    /// `remote`.
    pub fn new(
        remote: Arc<RemoteWriter>,
        store: Option<Arc<dyn SampleSink>>,
        tenant: TenantId,
    ) -> Self {
        Self {
            remote,
            store,
            tenant,
        }
    }
}

impl SampleSink for Tap {
    /// Writes `batch` to the store and queues it for remote write. If there is a store, returns its
    /// result; samples that were stored but could not be queued are lost only for the endpoints.
    fn write(&self, batch: WriteBatch) -> BoxFuture<'_, Result<WriteReport, Failure>> {
        // Backfills are not forwarded: endpoints reject old samples, and months of them would delay
        // or displace the live samples in the queue.
        let intake = self
            .remote
            .intake
            .load_full()
            .filter(|_| batch.tenant == self.tenant && !batch.backfill);
        match (&self.store, intake) {
            (Some(store), None) => store.write(batch),
            (None, None) => Box::pin(async {
                Err(Failure::new(
                    model::Code::Unavailable,
                    "no remote write endpoint accepts samples of this tenant",
                ))
            }),
            (None, Some(intake)) => Box::pin(async move { intake.enqueue(batch).await }),
            (Some(store), Some(intake)) => Box::pin(async move {
                let cloned = batch.clone();
                let report = store.write(batch).await?;
                // If the write was rejected as fenced, another node now owns the scrape target and
                // forwards its samples.
                if report.rejected.contains_key(&RejectReason::Fenced) {
                    return Ok(report);
                }
                let mut stored = cloned.without_rejected(&report.rejections);
                if stored.is_delta {
                    stored = build_cumulative_batch_from_deltas(&stored, &report);
                }
                enqueue_for_remote_write_or_log(&self.remote, &intake, stored).await;
                Ok(report)
            }),
        }
    }
}

/// A sink that only forwards to the remote write endpoints, if there are any. It is for scrapes,
/// which reach the store by a separate path.
pub struct Forwarder(pub Arc<RemoteWriter>);

impl SampleSink for Forwarder {
    /// Queues `batch` for remote write. Never fails: a batch that cannot be queued is counted and
    /// logged.
    fn write(&self, batch: WriteBatch) -> BoxFuture<'_, Result<WriteReport, Failure>> {
        Box::pin(async move {
            if let Some(intake) = self.0.intake.load_full() {
                enqueue_for_remote_write_or_log(&self.0, &intake, batch).await;
            }
            Ok(WriteReport::default())
        })
    }
}

/// Builds a batch of the running totals that storage computed from `deltas`, with the exemplars.
/// The deltas are not forwarded, because endpoints would mistake them for counter values.
fn build_cumulative_batch_from_deltas(deltas: &WriteBatch, report: &WriteReport) -> WriteBatch {
    let mut batch = WriteBatch {
        exemplars: deltas.exemplars.clone(),
        is_delta: false,
        ..deltas.without_series()
    };

    for total in &report.totals {
        let Some(source) = deltas.series.get(total.series as usize) else {
            continue;
        };
        let mut series = BatchSeries {
            labels: source.labels.clone(),
            ..BatchSeries::default()
        };
        if let Some(histogram) = &total.histogram {
            series.histograms = batch.histograms.len() as u32..batch.histograms.len() as u32 + 1;
            batch
                .histograms
                .push((total.sample.timestamp, Arc::clone(histogram)));
            batch.histogram_starts.push(total.start);
        } else {
            series.samples = batch.samples.len() as u32..batch.samples.len() as u32 + 1;
            batch.samples.push(total.sample);
            batch.starts.push(total.start);
        }
        batch.series.push(series);
    }

    for source in deltas
        .series
        .iter()
        .filter(|series| !series.exemplars.is_empty())
    {
        batch.series.push(BatchSeries {
            samples: 0..0,
            histograms: 0..0,
            ..source.clone()
        });
    }
    batch
}

async fn enqueue_for_remote_write_or_log(
    remote: &RemoteWriter,
    intake: &Intake,
    batch: WriteBatch,
) {
    if let Err(error) = intake.enqueue(batch).await {
        remote.metrics.lost_writes.inc();
        tracing::error!(%error, "failed to queue stored samples for remote write");
    }
}
