//! The input samples of PromQL range functions, taken from a stored series or from one result
//! series of a subquery.

use std::sync::Arc;

use model::StepGrid;
use model::histogram::ResetHint;
use model::seam::SeriesData;

use super::step_times;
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
    /// The runs of non-decreasing float samples that storage left out because computing an increase
    /// does not need them, with their lengths. See [`SeriesData::omitted`].
    pub(super) omitted: Vec<(i64, usize)>,
}

impl SplitSamples {
    /// Moves the samples out of the series `data`. The vectors are swapped rather than copied, so
    /// that `data` can reuse the old allocations.
    pub(super) fn take_samples_from_series(&mut self, data: &mut SeriesData, with_starts: bool) {
        self.histograms.clear();
        self.histogram_starts.clear();
        self.start_timestamps.clear();
        std::mem::swap(&mut self.omitted, &mut data.omitted);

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

        for (step, time) in step_times(grid).enumerate() {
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
            } else if !is_missing_value_marker(column.floats[step]) {
                self.timestamps.push(time);
                self.values.push(column.floats[step]);
            }
        }
    }
}
