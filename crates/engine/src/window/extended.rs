//! Ranges with synthetic samples at their ends: `anchored` (the last sample before the range is
//! placed at its start) and `smoothed` (the values at both ends are interpolated).
//!
//! If a start timestamp indicates a counter reset, a zero sample is inserted at that time and
//! treated like any other sample.

use std::sync::Arc;

use model::Histogram;
use model::histogram::ResetHint;
use promql::ast::{Extended, Span};

use super::rate::{add_histogram_with_annotations, subtract_histogram_with_annotations};
use super::{AnnotationSite, TimedHistogram, Window, start_timestamps};
use crate::annotations::{Annotations, Operation};
use crate::column::Cell;
use crate::histogram::{
    Incompatible, add_histogram, compact_histogram, divide_histogram, is_counter_reset,
    multiply_histogram, subtract_histogram,
};

/// Interpolates linearly between two samples at `time`. With `reset`, the counter is assumed to
/// start from zero.
pub(crate) fn interpolate_between_float_samples(
    before: (i64, f64),
    after: (i64, f64),
    time: i64,
    reset: bool,
) -> f64 {
    let start = if reset { 0.0 } else { before.1 };
    start + (after.1 - start) * (time - before.0) as f64 / (after.0 - before.0) as f64
}

/// Interpolates linearly between two histogram samples at `time`. With `reset`, the counter is
/// assumed to start from zero.
pub(crate) fn interpolate_histograms(
    before: &TimedHistogram,
    after: &TimedHistogram,
    time: i64,
    reset: bool,
    annotations: &mut Annotations,
    span: Span,
) -> Result<Histogram, Incompatible> {
    if time == before.time {
        return Ok((*before.value).clone());
    }
    if time == after.time {
        return Ok((*after.value).clone());
    }

    let fraction = (time - before.time) as f64 / (after.time - before.time) as f64;
    let mut h = (*after.value).clone();
    if reset {
        multiply_histogram(&mut h, fraction);
        return Ok(h);
    }

    if subtract_histogram(&mut h, &before.value)?.bounds_reconciled {
        annotations.add_mismatched_custom_buckets_info(Operation::Subtraction, span);
    }
    multiply_histogram(&mut h, fraction);
    if add_histogram(&mut h, &before.value)?.bounds_reconciled {
        annotations.add_mismatched_custom_buckets_info(Operation::Addition, span);
    }
    Ok(h)
}

/// Returns the indices of the first and last sample that an `anchored` or `smoothed` window uses,
/// or `None` if no sample lies in the range.
fn sample_index_bounds_of_extended_range<T>(
    points: &[T],
    time: impl Fn(&T) -> i64,
    w: &Window<'_>,
) -> Option<(usize, usize)> {
    let mut last = points.len().checked_sub(1)?;
    let first = points[..last]
        .partition_point(|p| time(p) <= w.start)
        .saturating_sub(1);
    let smoothed = w.extended == Extended::Smoothed;
    if smoothed {
        last = points[..last].partition_point(|p| time(p) < w.end);
    }
    let is_empty = time(&points[last]) <= w.start || (smoothed && time(&points[first]) > w.end);
    (!is_empty).then_some((first, last))
}

/// Returns `points` with a zero sample inserted wherever a start timestamp indicates that the
/// counter started. The callback `zero` builds that sample from the start timestamp and the
/// following sample. The first sample's start timestamp counts only if it is later than `after`.
fn insert_zeros_at_start_timestamps<T: Clone>(
    points: &[T],
    time: impl Fn(&T) -> i64,
    start_timestamps: &[i64],
    after: i64,
    zero: impl Fn(i64, &T) -> T,
) -> Vec<T> {
    let mut samples = Vec::with_capacity(points.len() + 4);
    for (index, point) in points.iter().enumerate() {
        let start = start_timestamps[index];
        let started = match index.checked_sub(1) {
            Some(before) => start_timestamps::start_timestamp_indicates_reset(
                start_timestamps[before],
                time(&points[before]),
                start,
                time(point),
            ),
            None => start != 0 && start < time(point) && start > after,
        };
        if started {
            samples.push(zero(start, point));
        }
        samples.push(point.clone());
    }
    samples
}

/// Evaluates `rate`, `increase` or `delta` over an `anchored` or `smoothed` window of floats.
pub(super) fn anchored_or_smoothed_float_rate(
    w: &Window<'_>,
    is_counter: bool,
    per_second: bool,
) -> Option<Cell> {
    let mut points: Vec<(i64, f64)> = w
        .timestamps
        .iter()
        .copied()
        .zip(w.values.iter().copied())
        .collect();
    if is_counter && !w.start_timestamps.is_empty() {
        points = insert_zeros_at_start_timestamps(
            &points,
            |p| p.0,
            w.start_timestamps,
            w.extended_start,
            |start, _| (start, 0.0),
        );
    }

    let (first, last) = sample_index_bounds_of_extended_range(&points, |p| p.0, w)?;
    let smoothed = w.extended == Extended::Smoothed;
    let interpolate_after = |index: usize, time: i64| {
        let reset = is_counter && points[index + 1].1 < points[index].1;
        interpolate_between_float_samples(points[index], points[index + 1], time, reset)
    };
    let left = if smoothed && points[first].0 < w.start && first + 1 < points.len() {
        interpolate_after(first, w.start)
    } else {
        points[first].1
    };
    let right = if smoothed && last > 0 && points[last].0 > w.end {
        interpolate_after(last - 1, w.end)
    } else {
        points[last].1
    };

    let mut result = right - left;
    if is_counter {
        let from = if points[first].0 <= w.start {
            first + 1
        } else {
            first
        };
        let until = if points[last].0 >= w.end {
            last
        } else {
            last + 1
        };
        let mut previous = left;
        for value in points
            .get(from..until)
            .unwrap_or(&[])
            .iter()
            .map(|p| p.1)
            .chain([right])
        {
            if value < previous {
                result += previous;
            }
            previous = value;
        }
    }

    Some(Cell::Float(if per_second {
        result / w.duration_seconds()
    } else {
        result
    }))
}

/// Evaluates `rate`, `increase` or `delta` over an `anchored` or `smoothed` window of histograms.
pub(super) fn anchored_or_smoothed_histogram_rate(
    w: &Window<'_>,
    is_counter: bool,
    per_second: bool,
    site: &mut AnnotationSite<'_>,
) -> Option<Cell> {
    let with_zero_samples;
    let mut points = w.histograms;
    if is_counter && !w.histogram_starts.is_empty() {
        let zero = |time: i64, next: &TimedHistogram| TimedHistogram {
            time,
            value: Arc::new(Histogram {
                schema: next.value.schema,
                custom_values: next.value.custom_values.clone(),
                zero_threshold: next.value.zero_threshold,
                ..Histogram::default()
            }),
        };
        with_zero_samples = insert_zeros_at_start_timestamps(
            points,
            |p| p.time,
            w.histogram_starts,
            w.extended_start,
            zero,
        );
        points = &with_zero_samples;
    }

    let (first, last) = sample_index_bounds_of_extended_range(points, |p| p.time, w)?;
    let smoothed = w.extended == Extended::Smoothed;
    let custom = points[first].value.has_custom_buckets();
    for point in &points[first..=last] {
        if point.value.has_custom_buckets() != custom {
            site.annotations
                .add_mixed_bucket_schemas_warning(site.labels.metric_name(), site.span);
            return None;
        }
        if is_counter && point.value.reset_hint == ResetHint::Gauge {
            site.annotations
                .add_histogram_not_counter_warning(site.labels.metric_name(), site.span);
        }
    }

    let is_reset_at = |index: usize| {
        is_counter && is_counter_reset(&points[index].value, &points[index - 1].value)
    };
    let interpolates_left = smoothed && points[first].time < w.start && first + 1 < points.len();
    let interpolates_right = smoothed && last > 0 && points[last].time > w.end;
    let mut interpolate_after = |index: usize, time: i64, reset: bool| {
        let interpolated = interpolate_histograms(
            &points[index],
            &points[index + 1],
            time,
            reset,
            site.annotations,
            site.span,
        );
        if interpolated.is_err() {
            site.annotations
                .add_mixed_bucket_schemas_warning(site.labels.metric_name(), site.span);
        }
        interpolated.ok()
    };

    let left = if interpolates_left {
        interpolate_after(first, w.start, is_reset_at(first + 1))?
    } else {
        (*points[first].value).clone()
    };
    let right = if interpolates_right {
        interpolate_after(last - 1, w.end, is_reset_at(last))?
    } else {
        (*points[last].value).clone()
    };
    if !is_counter
        && [&left, &right]
            .iter()
            .any(|h| h.reset_hint != ResetHint::Gauge)
    {
        site.annotations
            .add_histogram_not_gauge_warning(site.labels.metric_name(), site.span);
    }

    let mut result = right.clone();
    if !subtract_histogram_with_annotations(&mut result, &left, site) {
        return None;
    }

    if is_counter {
        let mut correction: Option<Histogram> = None;
        let mut from = first + 1;
        let mut previous = &left;
        if interpolates_left && is_reset_at(first + 1) {
            // Skip the counter reset between the first two samples: the interpolated left boundary
            // already accounts for it.
            previous = &points[first + 1].value;
            from += 1;
        }
        // Correct for the remaining counter resets in the range. There are none if the index `from`
        // is past the last sample, because both ends of the range then lie between the same two
        // samples.
        if from <= last {
            let inside = points[from..last].iter().map(|p| &*p.value);
            for current in inside.chain([&right]) {
                if is_counter_reset(current, previous)
                    && !add_to_counter_reset_correction(&mut correction, previous, site)
                {
                    return None;
                }
                previous = current;
            }
        }
        if correction.is_some_and(|c| !add_histogram_with_annotations(&mut result, &c, site)) {
            return None;
        }
    }

    if per_second {
        divide_histogram(&mut result, w.duration_seconds());
    }
    result.reset_hint = ResetHint::Gauge;
    compact_histogram(&mut result);
    Some(Cell::Histogram(Arc::new(result)))
}

fn add_to_counter_reset_correction(
    sum: &mut Option<Histogram>,
    h: &Histogram,
    site: &mut AnnotationSite<'_>,
) -> bool {
    match sum {
        None => {
            *sum = Some(h.clone());
            true
        }
        Some(sum) => add_histogram_with_annotations(sum, h, site),
    }
}
