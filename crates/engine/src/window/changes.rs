//! The PromQL functions `changes` and `resets`: how often adjacent samples differ, or a counter was
//! reset.

use std::sync::Arc;

use model::Histogram;
use promql::ast::Extended;

use super::{Window, start_timestamps};
use crate::column::Cell;
use crate::histogram::{histograms_equal, is_counter_reset};

/// A float or histogram sample.
#[derive(Clone, Copy)]
struct MixedSample<'a> {
    time: i64,
    start: i64,
    value: f64,
    histogram: Option<&'a Arc<Histogram>>,
}

/// Returns the floats and histograms of a range selector's window in time order. With the
/// `anchored` modifier, they begin at the last sample at or before the start of the range, and the
/// result is `None` if no sample lies after the start.
fn samples_in_time_order<'a>(w: &Window<'a>) -> Option<Vec<MixedSample<'a>>> {
    let mut samples: Vec<MixedSample<'a>> = Vec::with_capacity(w.values.len() + w.histograms.len());
    for (index, (time, value)) in w.timestamps.iter().zip(w.values).enumerate() {
        let start = w.start_timestamps.get(index).copied().unwrap_or(0);
        samples.push(MixedSample {
            time: *time,
            start,
            value: *value,
            histogram: None,
        });
    }
    for (index, point) in w.histograms.iter().enumerate() {
        let start = w.histogram_starts.get(index).copied().unwrap_or(0);
        samples.push(MixedSample {
            time: point.time,
            start,
            value: 0.0,
            histogram: Some(&point.value),
        });
    }

    if !w.histograms.is_empty() {
        samples.sort_by_key(|item| item.time);
    }
    if w.extended == Extended::Anchored {
        let first_in_range = samples.partition_point(|item| item.time <= w.start);
        if first_in_range == samples.len() {
            return None;
        }
        samples.drain(..first_in_range.saturating_sub(1));
    }
    (!samples.is_empty()).then_some(samples)
}

fn count_differing_adjacent_samples(
    samples: &[MixedSample<'_>],
    differs: impl Fn(&MixedSample<'_>, &MixedSample<'_>) -> bool,
) -> Cell {
    Cell::Float(
        samples
            .windows(2)
            .filter(|pair| differs(&pair[0], &pair[1]))
            .count() as f64,
    )
}

fn has_only_floats_without_start_times_or_modifiers(w: &Window<'_>) -> bool {
    w.histograms.is_empty() && w.start_timestamps.is_empty() && w.extended == Extended::None
}

pub(super) fn count_counter_resets(w: &Window<'_>) -> Option<Cell> {
    if has_only_floats_without_start_times_or_modifiers(w) {
        if w.never_decreases {
            return Some(Cell::Float(0.0));
        }
        return Some(Cell::Float(
            w.values.windows(2).filter(|p| p[1] < p[0]).count() as f64,
        ));
    }
    let samples = samples_in_time_order(w)?;
    Some(count_differing_adjacent_samples(&samples, |before, now| {
        let restarted = start_timestamps::start_timestamp_indicates_reset(
            before.start,
            before.time,
            now.start,
            now.time,
        );
        match (before.histogram, now.histogram) {
            (None, None) => now.value < before.value || restarted,
            (Some(earlier), Some(later)) => restarted || is_counter_reset(later, earlier),
            _ => true,
        }
    }))
}

pub(super) fn count_sample_value_changes(w: &Window<'_>) -> Option<Cell> {
    let changed = |before: f64, now: f64| now != before && !(now.is_nan() && before.is_nan());
    if has_only_floats_without_start_times_or_modifiers(w) {
        return Some(Cell::Float(
            w.values.windows(2).filter(|p| changed(p[0], p[1])).count() as f64,
        ));
    }
    let samples = samples_in_time_order(w)?;
    Some(count_differing_adjacent_samples(
        &samples,
        |before, now| match (before.histogram, now.histogram) {
            (None, None) => changed(before.value, now.value),
            (Some(earlier), Some(later)) => !histograms_equal(later, earlier),
            _ => true,
        },
    ))
}
