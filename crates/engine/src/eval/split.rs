//! The input samples of PromQL range functions, taken from a stored series or from one result
//! series of a subquery.

use std::sync::Arc;

use model::StepGrid;
use model::histogram::ResetHint;
use model::seam::SeriesData;

use crate::column::{Column, is_missing_value_marker};
use crate::window::TimedHistogram;

/// The samples of a series, with floats and histograms separated and without staleness markers.
#[derive(Default)]
pub(super) struct SplitSamples {
    pub(super) timestamps: Vec<i64>,
    pub(super) values: Vec<f64>,
    pub(super) start_timestamps: Vec<i64>,
    pub(super) histograms: Vec<TimedHistogram>,
    pub(super) histogram_starts: Vec<i64>,
    /// The runs of samples that storage left out because computing an increase
    /// does not need them, with their lengths. See [`SeriesData::omitted`].
    pub(super) omitted: Vec<(i64, usize)>,
}

/// Counts the samples that storage left out of each of a sequence of ascending windows.
pub(super) struct OmittedSamples<'s> {
    not_entered: &'s [(i64, usize)],
    not_left: &'s [(i64, usize)],
    count: usize,
}

impl<'s> OmittedSamples<'s> {
    pub(super) fn new(runs: &'s [(i64, usize)]) -> Self {
        Self {
            not_entered: runs,
            not_left: runs,
            count: 0,
        }
    }

    /// Returns the number of omitted samples in the window (`start`, `end`].
    #[inline]
    pub(super) fn count_in_window(&mut self, start: i64, end: i64) -> usize {
        while let [(time, count), rest @ ..] = self.not_entered
            && *time <= end
        {
            (self.count, self.not_entered) = (self.count + count, rest);
        }
        while let [(time, count), rest @ ..] = self.not_left
            && *time <= start
        {
            (self.count, self.not_left) = (self.count - count, rest);
        }
        self.count
    }
}

impl SplitSamples {
    /// Returns the timestamps of the first and last sample, or `None` if there is none.
    pub(super) fn time_span(&self) -> Option<(i64, i64)> {
        let floats = [self.timestamps.first(), self.timestamps.last()];
        let histograms = [self.histograms.first(), self.histograms.last()];
        let times = (floats.into_iter().flatten().copied())
            .chain(histograms.into_iter().flatten().map(|h| h.time));
        times.clone().min().zip(times.max())
    }

    /// Moves the samples out of the series `data`. The vectors are swapped rather than copied, so
    /// that `data` can reuse the old allocations.
    pub(super) fn take_samples_from_series(&mut self, data: &mut SeriesData, with_starts: bool) {
        self.histograms.clear();
        self.histogram_starts.clear();
        self.start_timestamps.clear();
        std::mem::swap(&mut self.omitted, &mut data.omitted);

        // Every series that has ended has a staleness marker, and few have any but the last.
        if data.histograms.is_empty()
            && (data.values.pop_if(|v| is_missing_value_marker(*v))).is_some()
        {
            data.timestamps.pop();
            data.starts.pop();
        }
        if data.histograms.is_empty()
            && !data
                .values
                .iter()
                .fold(false, |any, v| any | is_missing_value_marker(*v))
        {
            std::mem::swap(&mut self.timestamps, &mut data.timestamps);
            std::mem::swap(&mut self.values, &mut data.values);
            if with_starts {
                std::mem::swap(&mut self.start_timestamps, &mut data.starts);
            }
            return;
        }

        self.timestamps.clear();
        self.values.clear();
        let with_starts = with_starts && !data.starts.is_empty();
        let mut histograms_left = data.histograms.iter().peekable();
        for (index, (time, value)) in data.timestamps.iter().zip(&data.values).enumerate() {
            if let Some((_, h)) =
                histograms_left.next_if(|(position, _)| *position as usize == index)
            {
                if !h.is_stale() {
                    self.histograms.push(TimedHistogram {
                        time: *time,
                        value: Arc::clone(h),
                    });
                    if with_starts {
                        self.histogram_starts.push(data.starts[index]);
                    }
                }
            } else if !is_missing_value_marker(*value) {
                self.timestamps.push(*time);
                self.values.push(*value);
                if with_starts {
                    self.start_timestamps.push(data.starts[index]);
                }
            }
        }
    }

    /// Loads the values of one result series of a subquery as samples.
    pub(super) fn load_samples_from_subquery_result(&mut self, column: &Column, grid: StepGrid) {
        *self = Self {
            timestamps: std::mem::take(&mut self.timestamps),
            values: std::mem::take(&mut self.values),
            ..Self::default()
        };
        self.timestamps.clear();
        self.values.clear();

        for step in column.steps() {
            let time = grid.time_at_step(step);
            if let Some(h) = column.histogram_at(step) {
                // A histogram's counter reset hint is relative to the preceding stored sample. The
                // subquery may have skipped that sample, so the hint becomes unknown.
                let value = match h.reset_hint {
                    ResetHint::Reset | ResetHint::NotReset => {
                        let mut h = (**h).clone();
                        h.reset_hint = ResetHint::Unknown;
                        Arc::new(h)
                    }
                    ResetHint::Unknown | ResetHint::Gauge => Arc::clone(h),
                };
                self.histograms.push(TimedHistogram { time, value });
            } else if !is_missing_value_marker(column.float_at(step)) {
                self.timestamps.push(time);
                self.values.push(column.float_at(step));
            }
        }
    }
}
