//! `histogram_quantile`, `histogram_quantiles` and `histogram_fraction`, for both classic
//! histograms (series with `le`) and native histograms.

use std::cmp::Ordering;
use std::ops::Range;

use hashbrown::HashMap;
use model::number::{format_float_in_go_g_format, parse_float};
use model::{Labels, LabelsBuilder};
use promql::ast::Span;

use super::sorting::promql_string_literal_value;
use super::{Evaluator, Sink};
use crate::EvalError;
use crate::column::{Column, Columns, is_missing_value_marker};
use crate::plan::{Call, Node};
use crate::quantile::{
    ClassicBucket, NanEffect, classic_histogram_fraction, classic_histogram_quantile,
    native_histogram_fraction, native_histogram_quantile,
};
use crate::step_span::span_containing;

/// The input series that form one histogram: its classic `le` buckets and any native histogram
/// series with the same labels.
#[derive(Debug)]
struct HistogramSeries {
    labels: Labels,
    /// The upper bound of each classic bucket and the index of its input series, ascending by
    /// bound.
    buckets: Vec<(f64, usize)>,
    /// The index of the input series that has native histograms with the same labels.
    native: Option<usize>,
}

impl HistogramSeries {
    /// Returns a span outside which no input series has a value.
    fn steps(&self, columns: &Columns) -> Range<usize> {
        let inputs = self.buckets.iter().map(|(_, index)| *index);
        (inputs.chain(self.native))
            .map(|index| columns.list[index].steps())
            .fold(0..0, span_containing)
    }
}

/// The statistic to compute for each histogram.
enum Statistic {
    /// A quantile, with the requested φ for each step.
    Quantile(Vec<f64>),
    /// The fraction of observations between a lower and an upper bound, each with one value per
    /// step.
    Fraction(Vec<f64>, Vec<f64>),
}

/// A histogram statistic, with the label name and value, if any, that is added to its result
/// series.
type LabeledStatistic = (Option<(String, String)>, Statistic);

impl Evaluator<'_> {
    pub(super) fn histogram_quantile(
        &self,
        call: &Call,
        sink: &mut Sink<'_>,
    ) -> Result<(), EvalError> {
        let [quantile, vector] = call.args.as_slice() else {
            return fail_with_unexpected_function_arguments(call);
        };
        let values = self.evaluate_scalar(quantile)?;
        self.warn_about_out_of_range_quantiles(&values, quantile.span);
        self.evaluate_histogram_quantiles_or_fractions(
            vector,
            &[(None, Statistic::Quantile(values))],
            sink,
        )
    }

    pub(super) fn histogram_quantiles(
        &self,
        call: &Call,
        sink: &mut Sink<'_>,
    ) -> Result<(), EvalError> {
        let [vector, label, quantiles @ ..] = call.args.as_slice() else {
            return fail_with_unexpected_function_arguments(call);
        };
        let Some(label) = promql_string_literal_value(label) else {
            return fail_with_unexpected_function_arguments(call);
        };
        let mut statistics = Vec::new();
        for quantile in quantiles {
            let values = self.evaluate_scalar(quantile)?;
            self.warn_about_out_of_range_quantiles(&values, quantile.span);
            // If φ changes from step to step, each of its distinct values yields a separate series.
            let mut distinct: Vec<f64> = values.clone();
            distinct.sort_unstable_by(f64::total_cmp);
            distinct.dedup_by(|a, b| a.to_bits() == b.to_bits());
            for value in distinct {
                let skip_others = |v: &f64| {
                    if v.to_bits() == value.to_bits() {
                        *v
                    } else {
                        f64::from_bits(SKIPPED_QUANTILE)
                    }
                };
                let steps = values.iter().map(skip_others).collect();
                statistics.push((
                    Some((label.to_owned(), format_openmetrics_float(value))),
                    Statistic::Quantile(steps),
                ));
            }
        }
        self.evaluate_histogram_quantiles_or_fractions(vector, &statistics, sink)
    }

    pub(super) fn histogram_fraction(
        &self,
        call: &Call,
        sink: &mut Sink<'_>,
    ) -> Result<(), EvalError> {
        let [lower, upper, vector] = call.args.as_slice() else {
            return fail_with_unexpected_function_arguments(call);
        };
        let statistic =
            Statistic::Fraction(self.evaluate_scalar(lower)?, self.evaluate_scalar(upper)?);
        self.evaluate_histogram_quantiles_or_fractions(vector, &[(None, statistic)], sink)
    }

    fn warn_about_out_of_range_quantiles(&self, values: &[f64], span: Span) {
        for value in values
            .iter()
            .filter(|q| q.is_nan() || !(0.0..=1.0).contains(*q))
        {
            self.with_annotations(|n| n.add_invalid_quantile_warning(*value, span));
        }
    }

    fn evaluate_histogram_quantiles_or_fractions(
        &self,
        vector: &Node,
        statistics: &[LabeledStatistic],
        sink: &mut Sink<'_>,
    ) -> Result<(), EvalError> {
        self.evaluate_merging_duplicate_label_sets(vector, sink, |sink| {
            let columns = self.evaluate_and_collect_vector(vector)?;
            let histograms = self.group_series_into_histograms(&columns, vector.span);
            let mut buckets = Vec::new();

            for (label, statistic) in statistics {
                for histogram in &histograms {
                    self.ctx.budget.check_cancellation_and_limits()?;
                    let mut labels = histogram.labels.clone();
                    if let Some((name, value)) = label {
                        let mut builder = LabelsBuilder::from_labels(&labels);
                        builder.set(name, value);
                        labels = builder
                            .build()
                            .map_err(|e| EvalError::Execution(e.to_string()))?;
                    }

                    let mut column = Column::new_empty(labels, histogram.steps(&columns));
                    column.drop_name = true;
                    for step in column.steps() {
                        self.compute_quantile_or_fraction_at_step(
                            histogram,
                            &columns,
                            statistic,
                            step,
                            &mut buckets,
                            vector.span,
                            &mut column,
                        );
                    }
                    if !column.is_empty() {
                        sink(&mut column)?;
                    }
                }
            }
            Ok(())
        })
    }

    fn group_series_into_histograms(&self, columns: &Columns, span: Span) -> Vec<HistogramSeries> {
        let mut index_by_labels: HashMap<Labels, usize> = HashMap::new();
        let mut histograms: Vec<HistogramSeries> = Vec::new();
        let mut index_for = |labels: Labels, histograms: &mut Vec<HistogramSeries>| {
            *index_by_labels.entry(labels.clone()).or_insert_with(|| {
                histograms.push(HistogramSeries {
                    labels,
                    buckets: Vec::new(),
                    native: None,
                });
                histograms.len() - 1
            })
        };

        for (column_index, column) in columns.list.iter().enumerate() {
            let labels = self.labels_after_name_removal(column);
            if column.histograms.iter().any(Option::is_some) {
                let index = index_for(labels.clone().into_owned(), &mut histograms);
                let existing = histograms[index].native;
                histograms[index].native = Some(existing.map_or(column_index, |existing| {
                    index_of_series_that_sorts_later(columns, existing, column_index)
                }));
            }
            if column.floats.iter().all(|v| is_missing_value_marker(*v)) {
                continue;
            }

            let le = labels.get("le").unwrap_or("");
            match parse_float(le) {
                Ok(upper) if !upper.is_nan() => {
                    let index = index_for(labels.without_label("le"), &mut histograms);
                    histograms[index].buckets.push((upper, column_index));
                }
                _ => {
                    let name = if self.is_metric_name_removal_delayed() {
                        labels.metric_name()
                    } else {
                        ""
                    };
                    self.with_annotations(|n| n.add_bad_bucket_label_warning(name, le, span));
                }
            }
        }

        for histogram in &mut histograms {
            // Buckets with the same bound are ordered by labels, so that the input order does not
            // matter.
            histogram.buckets.sort_by(|a, b| {
                let labels = || columns.list[a.1].labels.cmp(&columns.list[b.1].labels);
                a.0.partial_cmp(&b.0)
                    .unwrap_or(Ordering::Equal)
                    .then_with(labels)
            });
        }
        histograms
    }

    #[allow(clippy::too_many_arguments, reason = "the state of the caller's loop")]
    fn compute_quantile_or_fraction_at_step(
        &self,
        histogram: &HistogramSeries,
        columns: &Columns,
        statistic: &Statistic,
        step: usize,
        buckets: &mut Vec<ClassicBucket>,
        span: Span,
        out: &mut Column,
    ) {
        let name = if self.is_metric_name_removal_delayed() {
            histogram.labels.metric_name()
        } else {
            ""
        };
        buckets.clear();
        for (upper, index) in &histogram.buckets {
            let count = columns.list[*index].float_at(step);
            if !is_missing_value_marker(count) {
                buckets.push(ClassicBucket {
                    upper: *upper,
                    count,
                });
            }
        }

        if let Some(h) = histogram
            .native
            .and_then(|index| columns.list[index].histogram_at(step))
        {
            if !buckets.is_empty() {
                self.with_annotations(|n| n.add_mixed_classic_native_warning(name, span));
                return;
            }
            let (value, nan_effect) = match statistic {
                Statistic::Quantile(q) if q[step].to_bits() == SKIPPED_QUANTILE => return,
                Statistic::Quantile(q) => native_histogram_quantile(q[step], h),
                Statistic::Fraction(lower, upper) => {
                    native_histogram_fraction(lower[step], upper[step], h)
                }
            };
            match (nan_effect, statistic) {
                (NanEffect::None, _) => {}
                (NanEffect::ResultIsNan, _) => {
                    self.with_annotations(|n| n.add_quantile_nan_result_info(name, span))
                }
                (NanEffect::Skewed, Statistic::Quantile(_)) => {
                    self.with_annotations(|n| n.add_quantile_nan_skew_info(name, span))
                }
                (NanEffect::Skewed, Statistic::Fraction(..)) => {
                    self.with_annotations(|n| n.add_fraction_nans_info(name, span))
                }
            }
            out.set_float(step, value);
            return;
        }
        if buckets.is_empty() {
            return;
        }

        let value = match statistic {
            Statistic::Quantile(q) if q[step].to_bits() == SKIPPED_QUANTILE => return,
            Statistic::Quantile(q) => {
                let (value, forced) = classic_histogram_quantile(q[step], buckets);
                if let Some(forced) = forced {
                    self.with_annotations(|n| {
                        n.add_forced_monotonicity_info(
                            name,
                            self.grid.time_at_step(step),
                            forced,
                            span,
                        )
                    });
                }
                value
            }
            Statistic::Fraction(lower, upper) => {
                classic_histogram_fraction(lower[step], upper[step], buckets)
            }
        };
        out.set_float(step, value);
    }
}

/// Returns whichever of the input series indexes `a` and `b` has the labels that sort later.
fn index_of_series_that_sorts_later(columns: &Columns, a: usize, b: usize) -> usize {
    if columns.list[a].labels > columns.list[b].labels {
        a
    } else {
        b
    }
}

/// The placeholder φ for a step at which a quantile is not computed.
const SKIPPED_QUANTILE: u64 = model::STALE_NAN_BITS;

/// Formats a float like OpenMetrics does in labels: always with a decimal point or an exponent.
fn format_openmetrics_float(value: f64) -> String {
    let text = format_float_in_go_g_format(value);
    if value.is_finite() && !text.contains(['.', 'e']) {
        format!("{text}.0")
    } else {
        text
    }
}

fn fail_with_unexpected_function_arguments(call: &Call) -> Result<(), EvalError> {
    Err(EvalError::Invalid(format!(
        "unexpected arguments in call to function {:?}",
        call.function.name
    )))
}
