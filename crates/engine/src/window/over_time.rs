//! The PromQL functions that aggregate a range, such as `sum_over_time` and `quantile_over_time`.

use std::sync::Arc;

use model::Histogram;
use model::histogram::ResetHint;

use super::{AnnotationSite, TimedHistogram, Window};
use crate::annotations::Operation;
use crate::column::Cell;
use crate::histogram::{AddOutcome, HistogramMean, HistogramSum, Incompatible};
use crate::{kahan, quantile as quantiles};

#[inline]
pub(super) fn sum_over_time(w: &Window<'_>, site: &mut AnnotationSite<'_>) -> Option<Cell> {
    if w.histograms.is_empty() {
        return Some(Cell::Float(kahan::compensated_sum(w.values)));
    }
    let first = first_histogram_unless_range_has_floats(w, site)?;
    let mut total = HistogramSum::new(first);
    accumulate_histograms_with_annotations(w.histograms, site, |h| total.add(h))?;
    Some(Cell::Histogram(Arc::new(total.into_sum_histogram())))
}

#[inline]
pub(super) fn avg_over_time(w: &Window<'_>, site: &mut AnnotationSite<'_>) -> Option<Cell> {
    if w.histograms.is_empty() {
        return (!w.values.is_empty()).then(|| Cell::Float(kahan::compensated_mean(w.values)));
    }
    let first = first_histogram_unless_range_has_floats(w, site)?;
    let mut mean = HistogramMean::new(first);
    accumulate_histograms_with_annotations(w.histograms, site, |h| mean.add(h))?;
    Some(Cell::Histogram(Arc::new(mean.into_mean_histogram())))
}

/// Returns the first histogram. Returns `None` and adds a warning if the window also has floats.
fn first_histogram_unless_range_has_floats<'a>(
    w: &Window<'a>,
    site: &mut AnnotationSite<'_>,
) -> Option<&'a Histogram> {
    if !w.values.is_empty() {
        site.annotate_mixed_types();
        return None;
    }
    w.histograms.first().map(|h| &*h.value)
}

/// Passes all histograms but the first, with which the caller starts its sum, to `add`. Returns
/// `None` and adds a warning if exponential and custom buckets are mixed.
fn accumulate_histograms_with_annotations(
    points: &[TimedHistogram],
    site: &mut AnnotationSite<'_>,
    mut add: impl FnMut(&Histogram) -> Result<AddOutcome, Incompatible>,
) -> Option<()> {
    let mut reconciled = false;
    for TimedHistogram { value, .. } in &points[1..] {
        match add(value) {
            Ok(outcome) => reconciled |= outcome.bounds_reconciled,
            Err(_) => {
                site.annotations
                    .add_mixed_bucket_schemas_warning(site.labels.metric_name(), site.span);
                return None;
            }
        }
    }

    let seen = |hint: ResetHint| points.iter().any(|p| p.value.reset_hint == hint);
    if seen(ResetHint::Reset) && seen(ResetHint::NotReset) {
        site.annotations
            .add_counter_reset_collision_warning(Operation::Aggregation, site.span);
    }
    if reconciled {
        site.annotations
            .add_mismatched_custom_buckets_info(Operation::Aggregation, site.span);
    }
    Some(())
}

/// Returns the window's floats, or `None` if there are none. If the window also has histograms,
/// adds an info annotation that they are ignored.
fn range_floats_ignoring_histograms<'a>(
    w: &Window<'a>,
    site: &mut AnnotationSite<'_>,
) -> Option<&'a [f64]> {
    if w.values.is_empty() {
        return None;
    }
    if !w.histograms.is_empty() {
        site.annotate_ignored_histograms();
    }
    Some(w.values)
}

/// Returns the window's minimum or maximum float, as defined by `is_better`, or that sample's
/// timestamp in seconds if `return_timestamp` is set.
#[inline]
pub(super) fn min_or_max_over_time(
    w: &Window<'_>,
    return_timestamp: bool,
    site: &mut AnnotationSite<'_>,
    is_better: impl Fn(f64, f64) -> bool,
) -> Option<Cell> {
    let values = range_floats_ignoring_histograms(w, site)?;
    let mut best = values[0];
    let mut best_index = 0;
    for (index, value) in values.iter().enumerate() {
        if is_better(*value, best) {
            (best, best_index) = (*value, index);
        }
    }
    Some(Cell::Float(if return_timestamp {
        w.timestamps[best_index] as f64 / 1000.0
    } else {
        best
    }))
}

pub(super) fn first_over_time(w: &Window<'_>) -> Option<Cell> {
    match (w.timestamps.first(), w.histograms.first()) {
        (Some(time), Some(h)) if *time >= h.time => Some(Cell::Histogram(Arc::clone(&h.value))),
        (None, Some(h)) => Some(Cell::Histogram(Arc::clone(&h.value))),
        _ => w.values.first().map(|v| Cell::Float(*v)),
    }
}

#[inline]
pub(super) fn last_over_time(w: &Window<'_>) -> Option<Cell> {
    match (w.timestamps.last(), w.histograms.last()) {
        (Some(time), Some(h)) if *time <= h.time => Some(Cell::Histogram(Arc::clone(&h.value))),
        (None, Some(h)) => Some(Cell::Histogram(Arc::clone(&h.value))),
        _ => w.values.last().map(|v| Cell::Float(*v)),
    }
}

pub(super) fn ts_of_first_over_time(w: &Window<'_>) -> Option<Cell> {
    let times = w
        .timestamps
        .first()
        .copied()
        .into_iter()
        .chain(w.histograms.first().map(|h| h.time));
    times.min().map(|t| Cell::Float(t as f64 / 1000.0))
}

pub(super) fn ts_of_last_over_time(w: &Window<'_>) -> Option<Cell> {
    let times = w
        .timestamps
        .last()
        .copied()
        .into_iter()
        .chain(w.histograms.last().map(|h| h.time));
    times.max().map(|t| Cell::Float(t as f64 / 1000.0))
}

pub(super) fn median_absolute_deviation(
    w: &Window<'_>,
    site: &mut AnnotationSite<'_>,
) -> Option<Cell> {
    let values = range_floats_ignoring_histograms(w, site)?;
    if values.iter().any(|v| v.is_nan()) {
        return Some(Cell::Float(f64::NAN));
    }
    let scratch = &mut *site.scratch;
    scratch.clear();
    scratch.extend_from_slice(values);
    let median = quantiles::quantile_of_values(0.5, scratch);
    scratch.iter_mut().for_each(|v| *v = (*v - median).abs());
    Some(Cell::Float(quantiles::quantile_of_values(0.5, scratch)))
}

pub(super) fn quantile_over_time(
    w: &Window<'_>,
    q: f64,
    site: &mut AnnotationSite<'_>,
) -> Option<Cell> {
    if w.values.is_empty() {
        return None;
    }
    if q.is_nan() || !(0.0..=1.0).contains(&q) {
        site.annotations.add_invalid_quantile_warning(q, site.span);
    }
    let values = range_floats_ignoring_histograms(w, site)?;
    site.scratch.clear();
    site.scratch.extend_from_slice(values);
    Some(Cell::Float(quantiles::quantile_of_values(q, site.scratch)))
}

pub(super) fn variance_over_time(w: &Window<'_>, site: &mut AnnotationSite<'_>) -> Option<f64> {
    let values = range_floats_ignoring_histograms(w, site)?;
    let mut count = 0.0;
    let mut mean = 0.0;
    let mut mean_c = 0.0;
    let mut aux = 0.0;
    let mut aux_c = 0.0;
    for value in values {
        count += 1.0;
        let delta = value - (mean + mean_c);
        (mean, mean_c) = kahan::compensated_add(delta / count, mean, mean_c);
        (aux, aux_c) = kahan::compensated_add(delta * (value - (mean + mean_c)), aux, aux_c);
    }
    Some((aux + aux_c) / count)
}
