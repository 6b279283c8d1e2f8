//! Caches the resolved series of a scrape, so that the target's next scrape, which usually has the
//! same series list, is planned without lookups.

use std::sync::Arc;

use model::seam::{
    BatchSeries, ScrapeMark, ShardBatch, ShardSeries, Shared, WeakSeriesRef, WriteBatch,
};
use model::{Epoch, Sample, SeriesRef, ShardId};
use topology::ShardMap;

use crate::Settings;
use crate::part::{Part, SeriesOrigin};

/// The routing of a scrape, without its sample values: the shard and series ref of each series.
#[derive(Debug)]
pub(crate) struct CachedScrapePlan {
    series: WeakSeriesRef,
    /// The versions of the ingestion settings and of the shard map when this plan was built.
    versions: (u64, Epoch),
    parts: Vec<CachedPart>,
}

#[derive(Debug)]
struct CachedPart {
    shard: ShardId,
    incarnation: u64,
    labels_hash: u128,
    refs: Vec<SeriesRef>,
    origins: Shared<SeriesOrigin>,
}

impl CachedScrapePlan {
    /// Builds a reusable routing plan from `parts`, the per-shard writes of the scrape `batch`.
    /// Returns `None` unless every series has a series ref and exactly one float at the scrape's
    /// timestamp, and every per-shard write has series.
    pub(crate) fn new(
        batch: &WriteBatch,
        mark: ScrapeMark,
        settings: &Settings,
        map: &ShardMap,
        parts: &[Part],
    ) -> Option<Self> {
        let has_one_sample = |(index, series): (u32, &BatchSeries)| {
            series.samples == (index..index + 1) && !series.untracked
        };
        let planned: usize = parts.iter().map(|part| part.origins.len()).sum();
        let has_empty_part = parts.iter().any(|part| part.origins.is_empty());
        if has_empty_part
            || planned != batch.series.len()
            || !has_one_float_per_series_at_scrape_time(batch, mark)
            || !(0..).zip(&batch.series).all(has_one_sample)
        {
            return None;
        }

        let to_cached_part = |part: &Part| {
            let refs = part.batch.series.iter().map(|series| match series {
                ShardSeries::Known(reference) => Some(*reference),
                ShardSeries::New { .. } => None,
            });
            Some(CachedPart {
                shard: part.shard,
                incarnation: part.batch.incarnation,
                labels_hash: part.batch.known_series_checksum,
                refs: refs.collect::<Option<_>>()?,
                origins: part.origins.clone(),
            })
        };

        Some(Self {
            series: batch.weak_series_ref(),
            versions: (settings.version, map.epoch()),
            parts: parts.iter().map(to_cached_part).collect::<Option<_>>()?,
        })
    }

    /// Whether the cached routing plan sends series to `shard`.
    pub(crate) fn routes_series_to_shard(&self, shard: ShardId) -> bool {
        self.parts.iter().any(|part| part.shard == shard)
    }

    /// Whether the series list of the plan has been dropped, so that no scrape can match it again.
    pub(crate) fn is_obsolete(&self) -> bool {
        self.series.is_dropped()
    }

    /// Splits the scrape `batch` by shard. Returns `None` unless it has the same series and
    /// settings as the cached plan.
    pub(crate) fn split_scrape_by_shard(
        &self,
        batch: &WriteBatch,
        mark: ScrapeMark,
        settings: &Settings,
        map: &Arc<ShardMap>,
        now: i64,
    ) -> Option<Vec<Part>> {
        let is_reusable = batch.has_same_series(&self.series)
            && self.versions == (settings.version, map.epoch())
            && has_one_float_per_series_at_scrape_time(batch, mark);
        if !is_reusable {
            return None;
        }

        let (min_timestamp, max_timestamp) = settings.limits.timestamp_bounds(now);
        let build_part = |cached: &CachedPart| {
            let samples: Vec<Sample> = cached
                .origins
                .iter()
                .map(|origin| batch.samples[origin.series as usize])
                .collect();
            let part = ShardBatch {
                tenant: Some(batch.tenant.clone()),
                epoch: map.epoch(),
                incarnation: cached.incarnation,
                known_series_checksum: cached.labels_hash,
                series: cached
                    .refs
                    .iter()
                    .copied()
                    .map(ShardSeries::Known)
                    .collect(),
                ends: (1..=samples.len() as u32).map(|end| (end, 0)).collect(),
                samples,
                scrape: Some(mark),
                token: batch.token,
                origin: batch.effective_write_origin(),
                min_timestamp,
                max_timestamp,
                ..ShardBatch::default()
            };
            Part {
                shard: cached.shard,
                map: Arc::clone(map),
                batch: Arc::new(part),
                origins: cached.origins.clone(),
            }
        };

        Some(self.parts.iter().map(build_part).collect())
    }
}

/// Whether `batch` has nothing but one float per series, all at the scrape's timestamp.
fn has_one_float_per_series_at_scrape_time(batch: &WriteBatch, mark: ScrapeMark) -> bool {
    batch.samples.len() == batch.series.len()
        && batch.histograms.is_empty()
        && batch.exemplars.is_empty()
        && batch.starts.is_empty()
        && batch.metadata.is_empty()
        && batch
            .samples
            .iter()
            .all(|sample| sample.timestamp == mark.timestamp)
}
