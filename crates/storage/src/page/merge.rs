//! Compacts consecutive storage pages that hold the same series (slots) into larger pages,
//! losslessly and without duplicates.

use std::collections::BTreeMap;

use model::TimeRange;
use model::seam::SeriesData;

use super::{
    MAX_ROWS, MAX_SERIES, PageBuilder, PageError, PageMeta, PageReader, PageScratch, PageSummary,
    Precedence, SeriesInput, merge_samples_by_precedence,
};

/// Samples of one series that compaction drops because they are deleted or past retention.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mask {
    /// The slot (index within its target) of the series whose samples are dropped.
    pub slot: u32,
    /// The time range in which the series' samples are dropped.
    pub range: TimeRange,
}

/// A storage page to compact, with the samples to drop from it.
#[derive(Debug)]
pub struct MergeInput<'a, B> {
    /// The opened page whose samples are compacted.
    pub page: &'a PageReader<B>,
    /// The samples to drop from this page.
    pub masks: &'a [Mask],
}

/// Compacts the storage pages `inputs` into pages of about `target_rows` samples (at most
/// [`MAX_ROWS`]) per series, and passes each to `emit`, ordered by time and then by series slot.
/// Emits nothing if all samples are dropped.
///
/// The new pages carry the range of the inputs' sequence numbers and are out of order only if all
/// inputs are. Of two values for one timestamp the first written wins, so out-of-order pages must
/// be compacted oldest first: never omit an out-of-order page that is older than one of the inputs
/// and overlaps it in time.
pub fn compact_storage_pages<B: AsRef<[u8]>>(
    inputs: &[MergeInput<'_, B>],
    target_rows: usize,
    mut emit: impl FnMut(Vec<u8>, PageSummary),
) -> Result<(), PageError> {
    let metas = || inputs.iter().map(|input| input.page.page_metadata());
    let (Some(sequence), Some(last_sequence)) = (
        metas().map(|m| m.sequence).min(),
        metas().map(|m| m.last_sequence).max(),
    ) else {
        return Ok(());
    };
    let meta = PageMeta {
        sequence,
        last_sequence,
        is_out_of_order: metas().all(|m| m.is_out_of_order),
    };
    let series = merge_series_of_compaction_input_pages(inputs)?;

    let longest = series
        .values()
        .map(|s| s.data.timestamps.len())
        .max()
        .unwrap_or(0);
    let target_rows = target_rows.clamp(1, MAX_ROWS);
    // Produce pages of equal size, rather than full ones and a remainder.
    let rows = longest
        .div_ceil(longest.div_ceil(target_rows).max(1))
        .max(1);

    let mut after = i64::MIN;
    let mut builder = PageBuilder::new();
    loop {
        let until = series
            .values()
            .filter_map(|s| s.end_time_of_next_compacted_page(after, rows))
            .min()
            .unwrap_or(i64::MAX);
        let mut slots = series
            .iter()
            .filter(|(_, s)| s.count_samples_until(after) != s.count_samples_until(until))
            .peekable();
        while slots.peek().is_some() {
            builder.begin_page(meta);
            for (slot, series) in slots.by_ref().take(MAX_SERIES) {
                series.add_samples_to_page(*slot, after, until, &mut builder)?;
            }
            let mut page = Vec::new();
            let summary = builder.finish_page(&mut page)?;
            emit(page, summary);
        }
        if until == i64::MAX {
            return Ok(());
        }
        after = until;
    }
}

/// The samples of one series, merged from all input pages of a compaction.
#[derive(Default)]
struct MergedSeries {
    data: SeriesData,
}

impl MergedSeries {
    /// Returns the number of the series' samples with timestamps at or before `until`.
    fn count_samples_until(&self, until: i64) -> usize {
        self.data.timestamps.partition_point(|t| *t <= until)
    }

    /// Returns the last timestamp of a storage page that begins after `after` and holds at most
    /// `rows` samples of this series, or `None` if all remaining samples fit.
    fn end_time_of_next_compacted_page(&self, after: i64, rows: usize) -> Option<i64> {
        let timestamps = &self.data.timestamps[self.count_samples_until(after)..];
        (timestamps.len() > rows).then(|| timestamps[rows - 1])
    }

    fn add_samples_to_page(
        &self,
        slot: u32,
        after: i64,
        until: i64,
        builder: &mut PageBuilder,
    ) -> Result<(), PageError> {
        let row = self.count_samples_until(after);
        let row_end = self.count_samples_until(until);
        let is_in_page = |position: u32| (row..row_end).contains(&(position as usize));
        let offset = u32::try_from(row).map_err(|_| PageError::Format("number of rows"))?;
        let histograms: Vec<_> = self
            .data
            .histograms
            .iter()
            .filter(|(position, _)| is_in_page(*position))
            .map(|(position, histogram)| (*position - offset, histogram.clone()))
            .collect();

        builder.add_series(&SeriesInput {
            slot,
            timestamps: &self.data.timestamps[row..row_end],
            values: &self.data.values[row..row_end],
            histograms: &histograms,
            starts: if self.data.starts.is_empty() {
                &[]
            } else {
                &self.data.starts[row..row_end]
            },
        })
    }
}

/// Reads all input pages of a compaction and merges the samples of each series, keyed by its slot.
fn merge_series_of_compaction_input_pages<B: AsRef<[u8]>>(
    inputs: &[MergeInput<'_, B>],
) -> Result<BTreeMap<u32, MergedSeries>, PageError> {
    let mut locations: BTreeMap<u32, Vec<(usize, usize)>> = BTreeMap::new();
    for (input, MergeInput { page, .. }) in inputs.iter().enumerate() {
        for (index, series) in page.iter_series().enumerate() {
            locations
                .entry(series.slot)
                .or_default()
                .push((input, index));
        }
    }

    let mut scratches: Vec<PageScratch> = inputs.iter().map(|_| PageScratch::new()).collect();
    let mut merged = BTreeMap::new();
    for (slot, locations) in locations {
        let mut parts: Vec<(Precedence, SeriesData)> = Vec::with_capacity(locations.len());
        for (input, index) in locations {
            let MergeInput { page, masks } = &inputs[input];
            let scratch = &mut scratches[input];
            for range in time_ranges_kept_by_compaction(masks, slot) {
                let mut part = SeriesData::default();
                page.read_series(index, range, scratch, &mut part)?;
                parts.push((page.page_metadata().duplicate_sample_precedence(), part));
            }
        }

        let mut series = MergedSeries::default();
        merge_samples_by_precedence(&parts, &mut series.data);
        if !series.data.timestamps.is_empty() {
            merged.insert(slot, series);
        }
    }
    Ok(merged)
}

/// Returns the time ranges in which compaction keeps the samples of the series with the index
/// `slot`: the complement of its deleted or expired ranges in `masks`.
fn time_ranges_kept_by_compaction(masks: &[Mask], slot: u32) -> Vec<TimeRange> {
    let mut ranges: Vec<TimeRange> = masks
        .iter()
        .filter(|m| m.slot == slot)
        .map(|m| m.range)
        .collect();
    ranges.sort_by_key(|r| r.after);

    let mut gaps = Vec::new();
    let mut after = i64::MIN;
    for range in ranges {
        if range.after > after {
            gaps.push(TimeRange {
                after,
                until: range.after,
            });
        }
        after = after.max(range.until);
    }
    if after < i64::MAX {
        gaps.push(TimeRange {
            after,
            until: i64::MAX,
        });
    }
    gaps
}
