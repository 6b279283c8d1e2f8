//! Fetches the cold blocks that the planning of a write compares its samples with. The planner
//! holds the shard's locks, so it reads only cached blocks.

use std::collections::{BTreeMap, BTreeSet};

use model::Failure;
use model::seam::{ShardBatch, ShardSeries};

use super::ha_scrapes::MAX_INTERVAL_MS;
use crate::day_file::{DayReader, FetchPlan, SeriesLocation};
use crate::head::{Head, day_number_of_timestamp};
use crate::shard::Shard;

fn locate_series(head: &Head, batch: &ShardBatch, series: &ShardSeries) -> Option<SeriesLocation> {
    let id = match series {
        ShardSeries::Known(reference) => head.series.find_active_by_ref(reference.0)?,
        ShardSeries::New { labels, .. } => {
            let tenant = head.find_tenant(batch.tenant.as_ref()?.as_str())?;
            head.find_series(tenant, labels.hash128(), labels)?
        }
    };
    let (source, slot) = head.series.series_location_in_head(id);
    Some((source, slot, head.series.series_ref(id)))
}

impl Shard {
    /// Returns the first and last day in which the planner may look for the neighbours of a sample.
    fn days_near(&self, timestamp: i64) -> [i64; 2] {
        let margin = self.config.lookback_ms.max(4 * MAX_INTERVAL_MS);
        [-margin, margin].map(|ms| day_number_of_timestamp(timestamp.saturating_add(ms)))
    }

    /// Returns whether `batch` needs [`Shard::fetch_cold_blocks_for_write`] before it is planned.
    pub fn may_write_to_cold_days(&self, batch: &ShardBatch) -> bool {
        let Some(newest_cold) = (self.days.newest_cold_day()).max(self.days.newest_pending_day())
        else {
            return false;
        };
        let floats = batch.samples.iter().map(|sample| sample.timestamp);
        let oldest = floats
            .chain(batch.histograms.iter().map(|(at, _)| *at))
            .min();
        oldest.is_some_and(|oldest| self.days_near(oldest)[0] <= newest_cold)
    }

    /// Caches the samples that the series of `batch` have on the cold days near its own. Fails if
    /// one of those days is pending. Blocks.
    pub fn fetch_cold_blocks_for_write(&self, batch: &ShardBatch) -> Result<(), Failure> {
        let locations: Vec<Option<SeriesLocation>> = {
            let head = &self.state.read().head;
            let locate = |series| locate_series(head, batch, series);
            batch.series.iter().map(locate).collect()
        };

        let mut by_day: BTreeMap<i64, BTreeSet<SeriesLocation>> = BTreeMap::new();
        let mut start = (0, 0);
        for (location, end) in locations.into_iter().zip(&batch.ends) {
            let floats = batch.samples.get(start.0 as usize..end.0 as usize);
            let histograms = batch.histograms.get(start.1 as usize..end.1 as usize);
            let timestamps = (floats.into_iter().flatten().map(|sample| sample.timestamp))
                .chain(histograms.into_iter().flatten().map(|(at, _)| *at));
            for day in timestamps.flat_map(|timestamp| self.days_near(timestamp)) {
                by_day.entry(day).or_default().extend(location);
            }
            start = *end;
        }

        let mut plan = FetchPlan::default();
        for (day, locations) in by_day {
            if let Some(file) = self.days.get(day).file.filter(|f| !f.has_local_samples()) {
                DayReader::new(&file)?.plan_fetch(locations, &mut plan)?;
            }
        }
        plan.fetch(None)
    }
}
