//! The sink of rules, which can also replace the samples that an aggregation has written.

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
    /// The series and samples of `batch` for each shard.
    fn split(
        &self,
        batch: &WriteBatch,
        time: i64,
    ) -> Result<BTreeMap<ShardId, (Vec<Labels>, WriteBatch)>, Failure> {
        let mut parts = BTreeMap::new();
        for series in batch.series.iter() {
            let labels = Labels::from_canonical(batch.region(series))
                .map_err(|error| Failure::internal(error.to_string()))?;
            let shard = self.replication.shard_of(&batch.tenant, &labels, time);
            let (names, part) = parts.entry(shard).or_insert_with(|| {
                let empty = WriteBatch::new(batch.tenant.clone());
                (Vec::new(), WriteBatch { backfill: true, origin: batch.origin, ..empty })
            });

            let samples = &batch.samples[series.samples.start as usize..series.samples.end as usize];
            let histograms =
                &batch.histograms[series.histograms.start as usize..series.histograms.end as usize];
            part.push(&labels, samples.iter().copied(), histograms.iter().cloned());
            names.push(labels);
        }
        Ok(parts)
    }
}

impl SampleSink for RuleSink {
    fn write(&self, batch: WriteBatch) -> BoxFuture<'_, Result<WriteReport, Failure>> {
        self.inner.write(batch)
    }

    fn replace(
        &self,
        batch: WriteBatch,
        range: TimeRange,
    ) -> BoxFuture<'_, Result<Vec<WriteReport>, Failure>> {
        Box::pin(async move {
            // Shard by shard, so that the reads of one do not wait for another that is unavailable.
            let parts = self.split(&batch, range.until)?.into_iter().map(|(shard, (series, part))| {
                // A sink may start its work when it is called.
                let write = async move { self.inner.write(part).await };
                self.replication.replace_samples(shard, &batch.tenant, series, range, write)
            });
            futures::future::join_all(parts.collect::<Vec<_>>()).await.into_iter().collect()
        })
    }
}
