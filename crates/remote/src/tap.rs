//! The point at which samples enter remote write, in addition to local storage or instead of it.

use std::sync::Arc;

use model::seam::{BatchSeries, BoxFuture, RejectReason, SampleSink, WriteBatch, WriteReport};
use model::{Failure, TenantId};

use crate::RemoteWriter;
use crate::intake::Intake;

/// Gives what is written to the own store, if there is one, and once that has answered to the receivers: also those samples that
/// the store knew already or refused.
pub struct Tap {
    remote: Arc<RemoteWriter>,
    store: Option<Arc<dyn SampleSink>>,
    /// Receivers have no tenants: they get the series of this one.
    tenant: TenantId,
}

impl Tap {
    /// A tap in front of `store`.
    pub fn new(remote: Arc<RemoteWriter>, store: Option<Arc<dyn SampleSink>>, tenant: TenantId) -> Self {
        Self { remote, store, tenant }
    }
}

impl SampleSink for Tap {
    /// With a store, its answer counts: what it has taken, and the disk did not take for the receivers, is lost to these alone.
    fn write(&self, batch: WriteBatch) -> BoxFuture<'_, Result<WriteReport, Failure>> {
        // Endpoints reject old samples, and months of them would delay or displace the live ones in the queue.
        let intake =
            self.remote.intake.load_full().filter(|_| batch.tenant == self.tenant && !batch.backfill);
        match (&self.store, intake) {
            (Some(store), None) => store.write(batch),
            (None, None) => Box::pin(async {
                Err(Failure::new(
                    model::Code::Unavailable,
                    "no remote write endpoint accepts samples of this tenant",
                ))
            }),
            (None, Some(intake)) => Box::pin(async move { intake.put(batch).await }),
            (Some(store), Some(intake)) => Box::pin(async move {
                let copy = batch.clone();
                let report = store.write(batch).await?;
                // Then another node has the target, and sends its samples.
                if report.rejected.contains_key(&RejectReason::Fenced) {
                    return Ok(report);
                }
                let stored = if copy.is_delta { totals_of(&copy, &report) } else { copy };
                forward(&self.remote, &intake, stored).await;
                Ok(report)
            }),
        }
    }
}

/// Gives what is written to the receivers alone, if there are any: for scrapes, which reach the store on a way of their own.
pub struct Forwarder(pub Arc<RemoteWriter>);

impl SampleSink for Forwarder {
    /// Never fails: what the disk does not take is counted and logged here.
    fn write(&self, batch: WriteBatch) -> BoxFuture<'_, Result<WriteReport, Failure>> {
        Box::pin(async move {
            if let Some(intake) = self.0.intake.load_full() {
                forward(&self.0, &intake, batch).await;
            }
            Ok(WriteReport::default())
        })
    }
}

/// The running totals that storage made of `deltas`, with the exemplars: endpoints would take increments for counter values.
fn totals_of(deltas: &WriteBatch, report: &WriteReport) -> WriteBatch {
    let mut batch = WriteBatch {
        buffer: deltas.buffer.clone(),
        decode_labels: deltas.decode_labels,
        spelling: deltas.spelling.clone(),
        exemplars: deltas.exemplars.clone(),
        ..WriteBatch::new(deltas.tenant.clone())
    };
    for total in &report.totals {
        let Some(source) = deltas.series.get(total.series as usize) else { continue };
        let mut series = BatchSeries { labels: source.labels.clone(), ..BatchSeries::default() };
        if let Some(histogram) = &total.histogram {
            series.histograms = batch.histograms.len() as u32..batch.histograms.len() as u32 + 1;
            batch.histograms.push((total.sample.timestamp, Arc::clone(histogram)));
            batch.histogram_starts.push(total.start);
        } else {
            series.samples = batch.samples.len() as u32..batch.samples.len() as u32 + 1;
            batch.samples.push(total.sample);
            batch.starts.push(total.start);
        }
        batch.series.push(series);
    }
    for source in deltas.series.iter().filter(|series| !series.exemplars.is_empty()) {
        batch.series.push(BatchSeries { samples: 0..0, histograms: 0..0, ..source.clone() });
    }
    batch
}

async fn forward(remote: &RemoteWriter, intake: &Intake, batch: WriteBatch) {
    if let Err(error) = intake.put(batch).await {
        remote.metrics.lost_writes.inc();
        tracing::error!(%error, "failed to queue stored samples for remote write");
    }
}
