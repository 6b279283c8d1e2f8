//! Estimates the memory that series will need once their tiles have filled.
//!
//! A new series takes a fifth of that, so its present size says little about how many fit. The
//! figures are those of the sizing guide, which leave room for flushes and other peaks.

use model::{Histogram, Labels};

use super::Shard;

/// The need of a series without its labels and histograms.
const SERIES_BYTES: u64 = 1450;
/// The need of a source without its series.
const SOURCE_BYTES: u64 = 1000;
/// The need of a series' histograms, as a multiple of the size of one.
const HISTOGRAM_FACTOR: u64 = 12;

/// Returns the memory in bytes that a new series will need.
pub fn memory_need_of_series(labels: &Labels, histogram: Option<&Histogram>) -> u64 {
    let histogram_bytes = histogram.map_or(0, Histogram::memory_bytes) as u64;
    SERIES_BYTES + labels.as_bytes().len() as u64 + HISTOGRAM_FACTOR * histogram_bytes
}

impl Shard {
    /// Returns the memory in bytes that the series which accept samples will need. Idle ones count,
    /// because they can return without being admitted again.
    pub fn memory_need(&self) -> u64 {
        let head = &self.state.read().head;
        let series = head.active_series_count() as u64;
        if series == 0 {
            return 0;
        }
        let sources = head.sources.iter().map(|source| {
            let extras = source.extras.as_ref();
            let histogram_bytes = extras.map_or(0, |it| it.newest_histogram_bytes()) as u64;
            SOURCE_BYTES + HISTOGRAM_FACTOR * histogram_bytes
        });
        series * SERIES_BYTES + head.series.active_label_bytes() + sources.sum::<u64>()
    }

    /// Returns by how many bytes the need grows if each series, given by its ref, gets its histogram.
    pub fn memory_need_of_growth<'a>(
        &self,
        samples: impl Iterator<Item = (u64, &'a Histogram)>,
    ) -> u64 {
        let head = &self.state.read().head;
        let (mut before, mut after) = (0, 0);
        for (series_ref, histogram) in samples {
            let Some(sid) = head.series.find_active_by_ref(series_ref) else {
                continue;
            };
            let (source, slot) = head.series.series_location_in_head(sid);
            let extras = head.sources[source].extras.as_ref();
            let newest = extras.and_then(|it| it.newest_histogram(slot));
            before += newest.map_or(0, |it| it.memory_bytes());
            after += histogram.memory_bytes();
        }
        HISTOGRAM_FACTOR * after.saturating_sub(before) as u64
    }
}
