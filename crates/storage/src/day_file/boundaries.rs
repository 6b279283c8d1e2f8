//! Selects the samples of a rising chunk that `rate`, `increase` and `delta` need: those next to the
//! start or end of a window. The samples between them only have to be counted.

use std::ops::Range;

use model::seam::Windows;

/// The number of samples per query step below which decoding all of them is faster than selecting
/// some.
const MIN_SAMPLES_PER_STEP: u64 = 16;

/// The rows of a chunk that are next to a window boundary, and its first and last row.
#[derive(Debug, Default)]
pub(super) struct BoundaryRows {
    /// The selected rows, as ascending ranges.
    pub(super) runs: Vec<Range<usize>>,
    /// The timestamps of the selected rows.
    pub(super) timestamps: Vec<i64>,
    /// The other rows, as in [`model::seam::SeriesData::omitted`].
    pub(super) omitted: Vec<(i64, usize)>,
}

impl BoundaryRows {
    /// Selects from the `rows` of a chunk with these `timestamps`.
    pub(super) fn select(timestamps: &[i64], mut rows: Range<usize>, windows: &Windows) -> Self {
        let mut selected = Self::default();
        while let Some((first, later)) = timestamps[rows.clone()].split_first() {
            let boundary = next_window_boundary(windows, *first);
            let later_rows = later.partition_point(|timestamp| *timestamp <= boundary);
            selected.add_row(timestamps, rows.start);
            if later_rows > 1 {
                selected.omitted.push((*first, later_rows - 1));
            }
            if later_rows > 0 {
                selected.add_row(timestamps, rows.start + later_rows);
            }
            rows.start += later_rows + 1;
        }
        selected
    }

    fn add_row(&mut self, timestamps: &[i64], row: usize) {
        self.timestamps.push(timestamps[row]);
        match self.runs.last_mut() {
            Some(run) if run.end == row => run.end += 1,
            _ => self.runs.push(row..row + 1),
        }
    }
}

/// Returns whether few of the `rows` samples from `first` to `last` are next to a window boundary.
pub(super) fn has_few_window_boundaries(
    windows: &Windows,
    (first, last): (i64, i64),
    rows: usize,
) -> bool {
    let step = || {
        let end = windows.first_window_ending_at_or_after(first)?.until;
        let next_end = windows.first_window_ending_at_or_after(end + 1)?.until;
        Some(next_end.abs_diff(end))
    };
    step().is_none_or(|step| {
        (step / MIN_SAMPLES_PER_STEP).saturating_mul(rows as u64) >= last.abs_diff(first)
    })
}

/// Returns the first time from `time` on at which a window begins or ends, or `i64::MAX`.
fn next_window_boundary(windows: &Windows, time: i64) -> i64 {
    let Some(ending) = windows.first_window_ending_at_or_after(time) else {
        return i64::MAX;
    };
    let width = ending.until - ending.after;
    time.checked_add(width)
        .and_then(|end| windows.first_window_ending_at_or_after(end))
        .map_or(ending.until, |beginning| beginning.after.min(ending.until))
}
