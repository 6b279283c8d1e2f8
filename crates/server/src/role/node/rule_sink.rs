//! The sample sink that rules write to. It can also replace the samples that an aggregation has
//! written.

use std::collections::BTreeMap;
use std::sync::Arc;

use model::seam::{BoxFuture, SampleSink, WriteBatch, WriteReport};
use model::{Failure, Labels, ShardId, TimeRange};
use replication::Replication;

pub(super) struct RuleSink {
    pub(super) inner: Arc<dyn SampleSink>,
    pub(super) replication: Arc<Replication>,
}

impl RuleSink {
    /// Splits `batch` into the series and samples of each shard.
    fn split_by_shard(
        &self,
        batch: &WriteBatch,
    ) -> Result<BTreeMap<ShardId, (Vec<Labels>, WriteBatch)>, Failure> {
        let mut parts = BTreeMap::new();
        for series in batch.series.iter() {
            let labels = Labels::from_canonical_bytes(batch.raw_label_bytes(series))
                .map_err(|error| Failure::internal(error.to_string()))?;
            let shard = self.replication.shard_for_series(&batch.tenant, &labels);
            let (series_labels, part) = parts.entry(shard).or_insert_with(|| {
                let empty = WriteBatch::new(batch.tenant.clone());
                (
                    Vec::new(),
                    WriteBatch {
                        backfill: true,
                        origin: batch.origin,
                        ..empty
                    },
                )
            });

            let samples =
                &batch.samples[series.samples.start as usize..series.samples.end as usize];
            let histograms =
                &batch.histograms[series.histograms.start as usize..series.histograms.end as usize];
            part.push(&labels, samples.iter().copied(), histograms.iter().cloned());
            series_labels.push(labels);
        }
        Ok(parts)
    }
}

impl SampleSink for RuleSink {
    fn write(&self, batch: WriteBatch) -> BoxFuture<'_, Result<WriteReport, Failure>> {
        self.inner.write(batch)
    }

    fn replace_samples_in_range(
        &self,
        batch: WriteBatch,
        range: TimeRange,
    ) -> BoxFuture<'_, Result<Vec<WriteReport>, Failure>> {
        Box::pin(async move {
            // Replace the samples of each shard separately, so that reads of one shard do not wait
            // for another shard that is unavailable.
            let parts = self
                .split_by_shard(&batch)?
                .into_iter()
                .map(|(shard, (series, part))| {
                    // The async block defers the call, because a sink may start writing before its
                    // future is polled.
                    let write = async move { self.inner.write(part).await };
                    self.replication
                        .replace_samples(shard, &batch.tenant, series, range, write)
                });
            futures::future::join_all(parts.collect::<Vec<_>>())
                .await
                .into_iter()
                .collect()
        })
    }
}
