//! Estimates the memory that series will need once their tiles have filled.
//!
//! A new series takes a fifth of that, so its present size says little about how many fit. The
//! figures are measured peaks of whole nodes, so they include caches and flushes.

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

    /// Whether `histogram` is larger than the newest sample of the series with this ref.
    pub fn is_larger_than_newest_sample(&self, series_ref: u64, histogram: &Histogram) -> bool {
        let head = &self.state.read().head;
        head.series
            .find_active_by_ref(series_ref)
            .is_some_and(|sid| {
                let (source, slot) = head.series.series_location_in_head(sid);
                let extras = head.sources[source].extras.as_ref();
                let newest = extras.and_then(|it| it.newest_histogram(slot));
                newest.is_none_or(|it| it.memory_bytes() < histogram.memory_bytes())
            })
    }
}
