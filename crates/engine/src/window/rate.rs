//! `rate`, `increase`, `delta` (extrapolated to the ends of the range), `irate`, `idelta` (the last
//! two samples).

use std::sync::Arc;

use model::Histogram;
use model::histogram::ResetHint;
use promql::ast::Extended;

use super::{AnnotationSite, TimedHistogram, Window, extended, start_timestamps};
use crate::annotations::Operation;
use crate::column::Cell;
use crate::histogram::{
    add_histogram, compact_histogram, copy_histogram_to_coarser_schema, divide_histogram,
    is_counter_reset, multiply_histogram, subtract_histogram,
};

/// Returns the difference over the window, extrapolated to the ends of the range. It is corrected
/// for resets if `is_counter`, and divided by the range if `per_second`.
#[inline]
pub(super) fn extrapolated_rate(
    w: &Window<'_>,
    is_counter: bool,
    per_second: bool,
    site: &mut AnnotationSite<'_>,
) -> Option<Cell> {
    if w.has_floats_and_histograms() {
        site.annotate_mixed_types();
        return None;
    }

    if w.extended != Extended::None {
        return if w.histograms.is_empty() {
            extended::anchored_or_smoothed_float_rate(w, is_counter, per_second)
        } else {
            extended::anchored_or_smoothed_histogram_rate(w, is_counter, per_second, site)
        };
    }

    if w.histograms.is_empty() {
        let first = *w.timestamps.first()?;
        let last = *w.timestamps.last()?;
        let intervals = w.timestamps.len() - 1;
        let difference = w.values[intervals] - w.values[0];
        let difference = if is_counter {
            correct_for_counter_resets(w, difference, site)
        } else {
            difference
        };
        let start = if is_counter {
            w.start_timestamps.first().copied().unwrap_or(0)
        } else {
            0
        };
        let (factor, from_zero) = rate_extrapolation_factor(
            w,
            first,
            last,
            intervals,
            start,
            is_counter,
            w.values[0],
            difference,
        )?;
        let difference = if from_zero {
            difference + w.values[0]
        } else {
            difference
        };
        let factor = if per_second {
            factor / w.duration_seconds()
        } else {
            factor
        };
        return Some(Cell::Float(difference * factor));
    }
    extrapolated_histogram_rate(w, is_counter, per_second, site)
}

/// The part of [`extrapolated_rate`] that depends only on timestamps, for a range that has only
/// float samples. Durations are in seconds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Extrapolation {
    sampled_interval: f64,
    to_start: f64,
    to_end: f64,
    divisor: f64,
    /// The factor that turns the difference between the last and first value into the extrapolated
    /// rate, increase or delta. It does not apply if the counter, extrapolated backwards, reaches
    /// zero after the start of the range.
    factor: f64,
}

impl Extrapolation {
    /// Computes the extrapolation for the window (`start`, `end`] in ms, with results divided by
    /// `divisor`. Returns `None` if there are too few samples. `omitted` is the number of further
    /// samples between those at `timestamps`.
    #[inline]
    pub(crate) fn from_window_timestamps(
        timestamps: &[i64],
        omitted: usize,
        start: i64,
        end: i64,
        divisor: f64,
    ) -> Option<Self> {
        let [first, .., last] = timestamps else {
            return None;
        };
        let sampled_interval = (last - first) as f64 / 1000.0;
        let average = sampled_interval / (timestamps.len() + omitted - 1) as f64;
        let extrapolated_gap = |ms: i64| {
            let seconds = ms as f64 / 1000.0;
            if seconds >= average * 1.1 {
                average / 2.0
            } else {
                seconds
            }
        };
        let mut extrapolation = Self {
            sampled_interval,
            to_start: extrapolated_gap(first - start),
            to_end: extrapolated_gap(end - last),
            divisor,
            factor: 0.0,
        };
        extrapolation.factor =
            extrapolation.extrapolation_factor_for_start_gap(extrapolation.to_start);
        Some(extrapolation)
    }

    fn extrapolation_factor_for_start_gap(&self, to_start: f64) -> f64 {
        let ratio = if self.sampled_interval == 0.0 {
            1.0
        } else {
            (self.sampled_interval + to_start + self.to_end) / self.sampled_interval
        };
        ratio / self.divisor
    }

    /// Returns the extrapolated rate, increase or delta of `values`, the samples of the window that
    /// this extrapolation was computed for.
    #[inline(always)]
    pub(crate) fn extrapolate_rate_or_delta(
        &self,
        values: &[f64],
        is_counter: bool,
        never_decreases: bool,
    ) -> f64 {
        let first = values[0];
        let mut difference = values[values.len() - 1] - first;
        if is_counter && !never_decreases {
            for pair in values.windows(2) {
                if pair[1] < pair[0] {
                    difference += pair[0];
                }
            }
        }

        // A counter is not extrapolated backwards below zero. That shortens the extrapolation only
        // if it would reach zero after the start of the range.
        if is_counter
            && self.sampled_interval * first <= self.to_start * difference * 1.001
            && difference > 0.0
            && first >= 0.0
        {
            let to_zero = self.sampled_interval * (first / difference);
            if to_zero < self.to_start {
                return difference * self.extrapolation_factor_for_start_gap(to_zero);
            }
        }
        difference * self.factor
    }
}

/// Adds the value before each reset to `difference`.
#[inline]
fn correct_for_counter_resets(
    w: &Window<'_>,
    mut difference: f64,
    site: &mut AnnotationSite<'_>,
) -> f64 {
    if w.start_timestamps.is_empty() {
        if !w.never_decreases {
            for pair in w.values.windows(2) {
                if pair[1] < pair[0] {
                    difference += pair[0];
                }
            }
        }
        return difference;
    }

    let mut overlap_reported = false;
    for index in 1..w.values.len() {
        let before = w.values[index - 1];
        let now = w.values[index];
        let before_start = w.start_timestamps[index - 1];
        let start = w.start_timestamps[index];
        if !overlap_reported
            && start_timestamps::start_overlaps_previous_sample(
                before_start,
                w.timestamps[index - 1],
                start,
            )
        {
            site.annotations
                .add_start_time_overlap_warning(site.labels.metric_name(), site.span);
            overlap_reported = true;
        }
        if now < before
            || start_timestamps::start_timestamp_indicates_reset(
                before_start,
                w.timestamps[index - 1],
                start,
                w.timestamps[index],
            )
        {
            difference += before;
        }
    }
    difference
}

/// Returns the factor that extrapolates the sampled interval to the range, and whether the start
/// timestamp shows that the counter started at zero inside the range. Returns `None` if there are
/// too few samples.
#[inline]
#[allow(
    clippy::too_many_arguments,
    reason = "shared by floats and histograms, which get their first value differently"
)]
fn rate_extrapolation_factor(
    w: &Window<'_>,
    first: i64,
    last: i64,
    intervals: usize,
    start: i64,
    is_counter: bool,
    first_value: f64,
    difference: f64,
) -> Option<(f64, bool)> {
    let mut to_start = (first - w.start) as f64 / 1000.0;
    let mut to_end = (w.end - last) as f64 / 1000.0;
    let mut sampled = (last - first) as f64 / 1000.0;
    let average = if intervals > 0 {
        sampled / intervals as f64
    } else {
        0.0
    };
    let threshold = average * 1.1;

    let from_zero = is_counter && start != 0 && start > w.start && start < first;
    if from_zero {
        to_start = 0.0;
        sampled = (last - start) as f64 / 1000.0;
    } else if intervals == 0 {
        return None;
    } else {
        if to_start >= threshold {
            to_start = average / 2.0;
        }
        if is_counter && difference > 0.0 && first_value >= 0.0 {
            let to_zero = sampled * (first_value / difference);
            if to_zero < to_start {
                to_start = to_zero;
            }
        }
    }

    if to_end >= threshold {
        to_end = average / 2.0;
    }
    let factor = if sampled == 0.0 {
        1.0
    } else {
        (sampled + to_start + to_end) / sampled
    };
    Some((factor, from_zero))
}

fn extrapolated_histogram_rate(
    w: &Window<'_>,
    is_counter: bool,
    per_second: bool,
    site: &mut AnnotationSite<'_>,
) -> Option<Cell> {
    let first = w.histograms.first()?;
    let last = w.histograms.last()?;
    let intervals = w.histograms.len() + w.omitted_histograms - 1;
    let mut result = if intervals > 0 {
        Some(histogram_difference_over_range(w, is_counter, site)?)
    } else {
        None
    };

    let start = if is_counter {
        w.histogram_starts.first().copied().unwrap_or(0)
    } else {
        0
    };
    let count_increase = result.as_ref().map_or(0.0, |h| h.count);
    let (factor, from_zero) = rate_extrapolation_factor(
        w,
        first.time,
        last.time,
        intervals,
        start,
        is_counter,
        first.value.count,
        count_increase,
    )?;

    let mut h = match result.take() {
        None => (*first.value).clone(),
        Some(mut h) => {
            if from_zero && !add_histogram_with_annotations(&mut h, &first.value, site) {
                return None;
            }
            h
        }
    };
    multiply_histogram(
        &mut h,
        if per_second {
            factor / w.duration_seconds()
        } else {
            factor
        },
    );
    Some(Cell::Histogram(Arc::new(h)))
}

/// Returns the last histogram minus the first, corrected for resets. Returns `None` and adds a
/// warning if exponential and custom buckets are mixed.
fn histogram_difference_over_range(
    w: &Window<'_>,
    is_counter: bool,
    site: &mut AnnotationSite<'_>,
) -> Option<Histogram> {
    let points = w.histograms;
    let mut previous = &points[0].value;
    let last = &points[points.len() - 1].value;
    let start_timestamps = w.histogram_starts;
    let reset_at = |index: usize| {
        !start_timestamps.is_empty()
            && start_timestamps::start_timestamp_indicates_reset(
                start_timestamps[index - 1],
                points[index - 1].time,
                start_timestamps[index],
                points[index].time,
            )
    };
    let is_gauge = |h: &Histogram| h.reset_hint == ResetHint::Gauge;
    let mut has_gauge = is_counter && (is_gauge(previous) || is_gauge(last));

    // If the counter is reset right after the first sample, that sample's bucket layout is
    // irrelevant, so an empty histogram replaces it.
    let empty;
    if is_counter && (reset_at(1) || is_counter_reset(&points[1].value, previous)) {
        let second = &points[1].value;
        empty = Arc::new(Histogram {
            schema: second.schema,
            custom_values: second.custom_values.clone(),
            ..Histogram::default()
        });
        previous = &empty;
    }

    let custom = previous.has_custom_buckets();
    let mut min_schema = last.schema.min(previous.schema);
    let mut compatible = last.has_custom_buckets() == custom;
    if is_counter && compatible {
        for TimedHistogram { value, .. } in &points[1..points.len() - 1] {
            has_gauge |= is_gauge(value);
            min_schema = min_schema.min(value.schema);
            compatible &= value.has_custom_buckets() == custom;
        }
        // Like Prometheus, omit the "not a counter" warning if a histogram inside the range has
        // incompatible buckets.
        has_gauge &= compatible;
    }

    if has_gauge {
        site.annotations
            .add_histogram_not_counter_warning(site.labels.metric_name(), site.span);
    }
    if !compatible {
        site.annotations
            .add_mixed_bucket_schemas_warning(site.labels.metric_name(), site.span);
        return None;
    }

    let mut h = copy_histogram_to_coarser_schema(last, min_schema);
    if !subtract_histogram_with_annotations(&mut h, previous, site) {
        return None;
    }
    if is_counter {
        let mut overlap_reported = false;
        for index in 1..points.len() {
            let current = &points[index].value;
            if !overlap_reported
                && !start_timestamps.is_empty()
                && start_timestamps::start_overlaps_previous_sample(
                    start_timestamps[index - 1],
                    points[index - 1].time,
                    start_timestamps[index],
                )
            {
                site.annotations
                    .add_start_time_overlap_warning(site.labels.metric_name(), site.span);
                overlap_reported = true;
            }
            if (reset_at(index) || is_counter_reset(current, previous))
                && !add_histogram_with_annotations(&mut h, previous, site)
            {
                return None;
            }
            previous = current;
        }
    } else if !is_gauge(&points[0].value) || !is_gauge(last) {
        site.annotations
            .add_histogram_not_gauge_warning(site.labels.metric_name(), site.span);
    }

    h.reset_hint = ResetHint::Gauge;
    compact_histogram(&mut h);
    Some(h)
}

/// Adds `other` to `h`. Returns `false` and adds a warning if exponential and custom buckets are
/// mixed.
pub(super) fn add_histogram_with_annotations(
    h: &mut Histogram,
    other: &Histogram,
    site: &mut AnnotationSite<'_>,
) -> bool {
    let outcome = add_histogram(h, other);
    annotate_histogram_arithmetic(outcome, Operation::Addition, site)
}

/// Subtracts `other` from `h`, with the result and annotations of
/// [`add_histogram_with_annotations`].
pub(super) fn subtract_histogram_with_annotations(
    h: &mut Histogram,
    other: &Histogram,
    site: &mut AnnotationSite<'_>,
) -> bool {
    let outcome = subtract_histogram(h, other);
    annotate_histogram_arithmetic(outcome, Operation::Subtraction, site)
}

fn annotate_histogram_arithmetic(
    outcome: Result<crate::histogram::AddOutcome, crate::histogram::Incompatible>,
    operation: Operation,
    site: &mut AnnotationSite<'_>,
) -> bool {
    match outcome {
        Ok(outcome) => {
            if outcome.bounds_reconciled {
                site.annotations
                    .add_mismatched_custom_buckets_info(operation, site.span);
            }
            true
        }
        Err(_) => {
            site.annotations
                .add_mixed_bucket_schemas_warning(site.labels.metric_name(), site.span);
            false
        }
    }
}

/// A float or histogram sample at the end of a window, for `irate` and `idelta`.
#[derive(Clone)]
struct RecentSample<'a> {
    time: i64,
    start: i64,
    value: f64,
    histogram: Option<&'a Arc<Histogram>>,
}

/// Returns the difference of the last two samples. If `is_rate`, it is per second and corrected for
/// a reset.
pub(super) fn irate_or_idelta(
    w: &Window<'_>,
    is_rate: bool,
    site: &mut AnnotationSite<'_>,
) -> Option<Cell> {
    if w.values.len() + w.histograms.len() < 2 {
        return None;
    }

    let mut recent: Vec<RecentSample<'_>> = Vec::with_capacity(4);
    for index in w.values.len().saturating_sub(2)..w.values.len() {
        let start = w.start_timestamps.get(index).copied().unwrap_or(0);
        recent.push(RecentSample {
            time: w.timestamps[index],
            start,
            value: w.values[index],
            histogram: None,
        });
    }
    for index in w.histograms.len().saturating_sub(2)..w.histograms.len() {
        let start = w.histogram_starts.get(index).copied().unwrap_or(0);
        let point = &w.histograms[index];
        recent.push(RecentSample {
            time: point.time,
            start,
            value: 0.0,
            histogram: Some(&point.value),
        });
    }

    recent.sort_by_key(|r| r.time);
    let before = &recent[recent.len() - 2];
    let now = &recent[recent.len() - 1];
    let interval = now.time - before.time;
    if interval == 0 {
        return None;
    }

    let seconds = interval as f64 / 1000.0;
    let restarted = start_timestamps::start_timestamp_indicates_reset(
        before.start,
        before.time,
        now.start,
        now.time,
    );
    match (before.histogram, now.histogram) {
        (None, None) => {
            let reset = is_rate && (now.value < before.value || restarted);
            let difference = if reset {
                now.value
            } else {
                now.value - before.value
            };
            Some(Cell::Float(if is_rate {
                difference / seconds
            } else {
                difference
            }))
        }
        (Some(earlier), Some(later)) => {
            let gauges = [earlier, later].map(|h| h.reset_hint == ResetHint::Gauge);
            site.span = site.all_args;
            if is_rate && gauges.contains(&true) {
                site.annotations
                    .add_histogram_not_counter_warning(site.labels.metric_name(), site.span);
            }
            if !is_rate && gauges.contains(&false) {
                site.annotations
                    .add_histogram_not_gauge_warning(site.labels.metric_name(), site.span);
            }

            let mut h = (**later).clone();
            let was_reset = is_rate && (restarted || is_counter_reset(later, earlier));
            if !was_reset && !subtract_histogram_with_annotations(&mut h, earlier, site) {
                return None;
            }
            h.reset_hint = ResetHint::Gauge;
            compact_histogram(&mut h);
            if is_rate {
                divide_histogram(&mut h, seconds);
            }
            Some(Cell::Histogram(Arc::new(h)))
        }
        _ => {
            site.span = site.all_args;
            site.annotate_mixed_types();
            None
        }
    }
}
