//! The input samples of range functions, from a stored series or from a subquery's column.

use std::sync::Arc;

use model::StepGrid;
use model::histogram::ResetHint;
use model::seam::SeriesData;

use super::step_times;
use crate::column::{Column, is_absent};
use crate::window::TimedHistogram;

/// The samples of a series, with floats and histograms separated and without staleness markers.
#[derive(Default)]
pub(super) struct SplitSamples {
    pub(super) timestamps: Vec<i64>,
    pub(super) values: Vec<f64>,
    pub(super) start_timestamps: Vec<i64>,
    pub(super) histograms: Vec<TimedHistogram>,
    pub(super) histogram_starts: Vec<i64>,
    /// Where the storage left out samples, and how many. See [`SeriesData::omitted`].
    pub(super) omitted: Vec<(i64, usize)>,
}

impl SplitSamples {
    /// Takes the samples out of `data`. Buffers are swapped, so that `data` can reuse the old ones.
    pub(super) fn take_samples_from_series(&mut self, data: &mut SeriesData, with_starts: bool) {
        self.histograms.clear();
        self.histogram_starts.clear();
        self.start_timestamps.clear();
        std::mem::swap(&mut self.omitted, &mut data.omitted);

        if data.histograms.is_empty() && !data.values.iter().fold(false, |any, v| any | is_absent(*v)) {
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
            if let Some((_, h)) = histograms_left.next_if(|(position, _)| *position as usize == index) {
                if !h.is_stale() {
                    self.histograms.push(TimedHistogram { time: *time, value: Arc::clone(h) });
                    if with_starts {
                        self.histogram_starts.push(data.starts[index]);
                    }
                }
            } else if !is_absent(*value) {
                self.timestamps.push(*time);
                self.values.push(*value);
                if with_starts {
                    self.start_timestamps.push(data.starts[index]);
                }
            }
        }
    }

    /// Loads the values of a subquery's column as samples.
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
                // Reset hints refer to the preceding sample, which the subquery may have skipped.
                let value = match h.reset_hint {
                    ResetHint::Reset | ResetHint::NotReset => {
                        let mut h = (**h).clone();
                        h.reset_hint = ResetHint::Unknown;
                        Arc::new(h)
                    }
                    ResetHint::Unknown | ResetHint::Gauge => Arc::clone(h),
                };
                self.histograms.push(TimedHistogram { time, value });
            } else if !is_absent(column.floats[step]) {
                self.timestamps.push(time);
                self.values.push(column.floats[step]);
            }
        }
    }
}
