//! Counter reset hints, and long ranges of native histograms.
//!
//! A histogram's hint depends on the sample before it, so all samples must be decoded. A long range
//! is read day by day, and only the histograms that the query uses are kept.

use std::sync::Arc;

use model::histogram::ResetHint;
use model::seam::{SeriesData, Windows};
use model::{Failure, Histogram};

use super::samples::SampleReader;
use super::selection::SelectedSeries;

/// Sets the hint of the histogram at `row` from the sample before it
/// ([`Histogram::derive_counter_reset_hint`]). The first sample has no predecessor here, so its
/// hint relies on what was known when it was stored.
fn set_reset_hint(histogram: &mut Arc<Histogram>, row: usize, previous: Option<&Histogram>) {
    let hint = match histogram.reset_hint {
        ResetHint::NotReset if row == 0 => ResetHint::NotReset,
        _ => histogram.derive_counter_reset_hint(previous),
    };
    if histogram.reset_hint != hint {
        Arc::make_mut(histogram).reset_hint = hint;
    }
}

/// Returns the last of `histograms` if it belongs to the row before `row`.
fn histogram_before(histograms: &[(u32, Arc<Histogram>)], row: usize) -> Option<&Histogram> {
    let (last_row, histogram) = histograms.last()?;
    (*last_row as usize + 1 == row).then_some(histogram)
}

pub(super) fn set_reset_hints(out: &mut SeriesData) {
    for index in 0..out.histograms.len() {
        let (before, rest) = out.histograms.split_at_mut(index);
        let (row, histogram) = &mut rest[0];
        let row = *row as usize;
        set_reset_hint(histogram, row, histogram_before(before, row));
    }
}

/// Reads `series` into `out`, which must be empty, without the histograms that `windows` do not use.
pub(super) fn read_day_by_day(
    samples: &mut SampleReader<'_>,
    series: &SelectedSeries,
    windows: &Windows,
    out: &mut SeriesData,
) -> Result<(), Failure> {
    let mut day = SeriesData::default();
    samples.forget_kept_samples();
    for range in samples.ranges_between_day_files() {
        day.clear();
        samples.read_series(series, range, &mut day)?;
        let old_len = out.timestamps.len();
        append_used_samples(&mut day, windows, out);
        samples.charge_kept_samples(out, old_len)?;
    }
    samples.forget_kept_samples();
    Ok(())
}

/// Moves the samples of `next`, which follow those of `out`, to `out`. The last one is always kept,
/// because its successor decides whether it is needed.
fn append_used_samples(next: &mut SeriesData, windows: &Windows, out: &mut SeriesData) {
    let has_starts = !next.starts.is_empty() || !out.starts.is_empty();
    let mut histograms = next.histograms.drain(..).peekable();
    for (index, (time, value)) in next.timestamps.iter().zip(&next.values).enumerate() {
        if let Some((_, mut histogram)) = histograms.next_if(|(row, _)| *row as usize == index) {
            let row = out.timestamps.len();
            set_reset_hint(&mut histogram, row, histogram_before(&out.histograms, row));
            remove_last_histogram_if_unused(out, (*time, &histogram), windows);
            out.histograms
                .push((out.timestamps.len() as u32, histogram));
        }
        if has_starts {
            out.starts.resize(out.timestamps.len(), 0);
            out.starts
                .push(next.starts.get(index).copied().unwrap_or(0));
        }
        out.timestamps.push(*time);
        out.values.push(*value);
    }
}

fn remove_last_histogram_if_unused(
    out: &mut SeriesData,
    (next_time, next): (i64, &Histogram),
    windows: &Windows,
) {
    let Some(last) = histogram_before(&out.histograms, out.timestamps.len()) else {
        return;
    };
    let [.., before, time] = out.timestamps[..] else {
        return;
    };
    let is_used = |time: i64| windows.overlaps_range(time, time);
    let continues = |h: &Histogram| h.reset_hint == ResetHint::NotReset && !h.is_stale();

    if !is_used(time) {
        // The engine compares a histogram without a hint to its predecessor, ignoring staleness
        // markers. Gauges have no resets.
        if next.is_stale() || (next.reset_hint == ResetHint::Unknown && is_used(next_time)) {
            return;
        }
    } else if windows.is_increase
        && continues(last)
        && continues(next)
        && !windows.has_window_boundary_between(before, next_time)
    {
        match out.omitted.last_mut() {
            Some((after, count)) if *after == before => *count += 1,
            _ => out.omitted.push((before, 1)),
        }
    } else {
        return;
    }
    out.timestamps.pop();
    out.values.pop();
    out.starts.truncate(out.timestamps.len());
    out.histograms.pop();
}
