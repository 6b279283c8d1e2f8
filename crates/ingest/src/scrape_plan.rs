//! Caches the resolved series of a scrape, so that the target's next scrape, which usually has the same series list, is
//! planned without lookups.

use std::sync::Arc;

use model::seam::{BatchSeries, ScrapeMark, ShardBatch, ShardSeries, Shared, WeakSeriesRef, WriteBatch};
use model::{Epoch, Sample, SeriesRef, ShardId, TimeRange};
use topology::ShardMap;

use crate::Rules;
use crate::part::{Origin, Part};

/// The parts of a scrape without its values.
#[derive(Debug)]
pub(crate) struct CachedScrapePlan {
    series: WeakSeriesRef,
    /// Of the rules and the map that it was planned by.
    epochs: (u64, Epoch),
    /// Scrapes at these times go to the same shards.
    range: TimeRange,
    parts: Vec<KnownPart>,
}

#[derive(Debug)]
struct KnownPart {
    shard: ShardId,
    incarnation: u64,
    check: u128,
    refs: Vec<SeriesRef>,
    origins: Shared<Origin>,
}

impl CachedScrapePlan {
    /// What is known from `parts`, which are those of `batch`; `None` where not all series have a ref and one float at the time of
    /// the scrape, or a part only tells a shard that it has none any more.
    pub(crate) fn new(
        batch: &WriteBatch,
        mark: ScrapeMark,
        rules: &Rules,
        map: &ShardMap,
        parts: &[Part],
    ) -> Option<Self> {
        let has_one = |(at, series): (u32, &BatchSeries)| series.samples == (at..at + 1) && !series.untracked;
        let planned: usize = parts.iter().map(|part| part.origins.len()).sum();
        let has_empty = parts.iter().any(|part| part.origins.is_empty());
        if has_empty
            || planned != batch.series.len()
            || !is_plain(batch, mark)
            || !(0..).zip(&batch.series).all(has_one)
        {
            return None;
        }
        let known = |part: &Part| {
            let refs = part.batch.series.iter().map(|series| match series {
                ShardSeries::Known(reference) => Some(*reference),
                ShardSeries::New { .. } => None,
            });
            Some(KnownPart {
                shard: part.shard,
                incarnation: part.batch.incarnation,
                check: part.batch.known_check,
                refs: refs.collect::<Option<_>>()?,
                origins: part.origins.clone(),
            })
        };
        Some(Self {
            series: batch.met_series(),
            epochs: (rules.epoch, map.epoch()),
            range: map.version_at(mark.timestamp).1,
            parts: parts.iter().map(known).collect::<Option<_>>()?,
        })
    }

    /// Whether a part is for `shard`.
    pub(crate) fn has(&self, shard: ShardId) -> bool {
        self.parts.iter().any(|part| part.shard == shard)
    }

    /// Whether no scrape will have these series any more.
    pub(crate) fn is_gone(&self) -> bool {
        self.series.are_gone()
    }

    /// The parts of `batch`, if it has the same series under the same rules.
    pub(crate) fn parts(
        &self,
        batch: &WriteBatch,
        mark: ScrapeMark,
        rules: &Rules,
        map: &ShardMap,
        now: i64,
    ) -> Option<Vec<Part>> {
        let is_known = batch.has_series(&self.series)
            && self.epochs == (rules.epoch, map.epoch())
            && self.range.contains(mark.timestamp)
            && is_plain(batch, mark);
        if !is_known {
            return None;
        }
        let (min_timestamp, max_timestamp) = rules.limits.bounds(now);
        let part = |known: &KnownPart| {
            let samples: Vec<Sample> =
                known.origins.iter().map(|origin| batch.samples[origin.series as usize]).collect();
            let part = ShardBatch {
                tenant: Some(batch.tenant.clone()),
                epoch: map.epoch(),
                incarnation: known.incarnation,
                known_check: known.check,
                series: known.refs.iter().copied().map(ShardSeries::Known).collect(),
                ends: (1..=samples.len() as u32).map(|end| (end, 0)).collect(),
                samples,
                scrape: Some(mark),
                token: batch.token,
                origin: batch.effective_origin(),
                min_timestamp,
                max_timestamp,
                ..ShardBatch::default()
            };
            Part { shard: known.shard, batch: Arc::new(part), origins: known.origins.clone() }
        };
        Some(self.parts.iter().map(part).collect())
    }
}

/// Whether a batch has nothing but a float for each series, all of the time of the scrape.
fn is_plain(batch: &WriteBatch, mark: ScrapeMark) -> bool {
    batch.samples.len() == batch.series.len()
        && batch.histograms.is_empty()
        && batch.exemplars.is_empty()
        && batch.starts.is_empty()
        && batch.metadata.is_empty()
        && batch.samples.iter().all(|sample| sample.timestamp == mark.timestamp)
}
