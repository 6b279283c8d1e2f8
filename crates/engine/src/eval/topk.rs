//! Aggregations that pick series: `topk`, `bottomk`, `limitk`, `limit_ratio`.

use std::cmp::Ordering;

use hashbrown::HashMap;
use model::Labels;
use promql::ast::{AggregateOp, Span};
use xxhash_rust::xxh64::xxh64;

use super::aggregate::Grouping;
use super::meter::Meter;
use super::{Evaluator, Sink};
use crate::EvalError;
use crate::column::{Column, Columns, is_missing_value_marker};
use crate::plan::AggregateNode;
use crate::step_span::{Sweep, span_containing};
use model::number::format_float_in_go_g_format as general;

/// Maps a series to a value between 0 and 1, using Prometheus's hash of its labels.
fn label_hash_ratio(labels: &Labels) -> f64 {
    let mut bytes = Vec::with_capacity(labels.as_bytes().len() + 8);
    for (name, value) in labels {
        for part in [name, value] {
            match u8::try_from(part.len()) {
                Ok(len) if len < 255 => bytes.push(len),
                _ => {
                    bytes.push(255);
                    bytes.extend_from_slice(&(part.len() as u32).to_le_bytes()[..3]);
                }
            }
            bytes.extend_from_slice(part.as_bytes());
        }
    }
    xxh64(&bytes, 0) as f64 / u64::MAX as f64
}

/// Orders values for `topk` (largest first) or `bottomk`; NaN comes last in both.
fn compare_for_topk_or_bottomk(op: AggregateOp, a: f64, b: f64) -> Ordering {
    match (a.is_nan(), b.is_nan()) {
        (true, true) => Ordering::Equal,
        (true, false) => Ordering::Greater,
        (false, true) => Ordering::Less,
        (false, false) => {
            let order = a.partial_cmp(&b).unwrap_or(Ordering::Equal);
            if op == AggregateOp::Topk {
                order.reverse()
            } else {
                order
            }
        }
    }
}

impl Evaluator<'_> {
    pub(super) fn evaluate_topk_like_aggregation(
        &self,
        aggregation: &AggregateNode,
        span: Span,
        sink: &mut Sink<'_>,
    ) -> Result<(), EvalError> {
        self.evaluate_topk_like_over_candidates(aggregation, span, sink, || {
            self.evaluate_and_collect_vector(&aggregation.inner)
        })
    }

    /// Evaluates `topk`, `bottomk`, `limitk` or `limit_ratio` over the series that `candidates`
    /// returns. The candidates are evaluated even if nothing will be selected, because their errors
    /// and annotations must still be reported.
    pub(super) fn evaluate_topk_like_over_candidates(
        &self,
        aggregation: &AggregateNode,
        span: Span,
        sink: &mut Sink<'_>,
        candidates: impl FnOnce() -> Result<Columns, EvalError>,
    ) -> Result<(), EvalError> {
        let Some(param) = &aggregation.param else {
            return Err(EvalError::Invalid(
                "expected a parameter in aggregation".into(),
            ));
        };

        let params = self.evaluate_scalar(param)?;
        let (low, high) = params
            .iter()
            .fold((f64::MAX, f64::MIN), |(l, h), v| (l.min(*v), h.max(*v)));
        let has_nan = params.iter().any(|v| v.is_nan());
        let mut columns = candidates()?;

        if aggregation.op == AggregateOp::LimitRatio {
            if !has_nan && low == 0.0 && high == 0.0 {
                return Ok(());
            }
            if has_nan {
                return Err(EvalError::Execution("Ratio value is NaN".into()));
            }
            self.with_annotations(|annotations| {
                if high > 1.0 {
                    annotations.add_invalid_ratio_warning(high, 1.0, param.span);
                }
                if low < -1.0 {
                    annotations.add_invalid_ratio_warning(low, -1.0, param.span);
                }
            });
        } else {
            if has_nan {
                return Err(EvalError::Execution("Parameter value is NaN".into()));
            }
            if high < 1.0 {
                return Ok(());
            }
            if low <= i64::MIN as f64 {
                return Err(EvalError::Execution(format!(
                    "Scalar value {} underflows int64",
                    general(low)
                )));
            }
            if high >= i64::MAX as f64 {
                return Err(EvalError::Execution(format!(
                    "Scalar value {} overflows int64",
                    general(high)
                )));
            }
        }

        if let ([k], [], false) = (&params[..], &aggregation.labels[..], aggregation.without) {
            retain_top_k_candidates(aggregation.op, *k as usize, &mut columns.list);
        }

        // Which series the aggregation selects depends on their order and their labels.
        if aggregation.inner.is_ordered {
            self.remove_dropped_names(&mut columns);
        } else {
            self.sort_by_labels(&mut columns);
        }

        let groups = self.group_column_indices(aggregation, &columns.list);
        let mut kept: Vec<Option<Column>> = columns.list.iter().map(|_| None).collect();
        let mut order: Vec<usize> = Vec::new();
        for members in &groups {
            self.ctx.budget.check_cancellation_and_limits()?;
            match aggregation.op {
                AggregateOp::LimitRatio => {
                    select_series_for_limit_ratio(members, &params, &columns.list, &mut kept)
                }
                _ => self.select_k_series_at_each_step(
                    aggregation.op,
                    members,
                    &params,
                    &columns.list,
                    &mut kept,
                    &mut order,
                    span,
                )?,
            }
        }

        if order.is_empty() {
            order = (0..kept.len()).collect();
        }
        for index in order {
            if let Some(mut column) = kept[index].take() {
                sink(&mut column)?;
            }
        }
        Ok(())
    }

    /// Returns, for each aggregation group, the indices of its series in `columns`. The groups are
    /// ordered by their first series if the input is ordered, and otherwise by their labels.
    fn group_column_indices(
        &self,
        aggregation: &AggregateNode,
        columns: &[Column],
    ) -> Vec<Vec<usize>> {
        let grouping = Grouping::from_aggregation(aggregation);
        let mut index_by_key: HashMap<Vec<u8>, usize> = HashMap::new();
        let mut groups: Vec<(Labels, Vec<usize>)> = Vec::new();
        let mut key = Vec::new();

        for (column_index, column) in columns.iter().enumerate() {
            grouping.write_group_key(
                &column.labels,
                self.is_metric_name_removal_delayed() || !column.drop_name,
                &mut key,
            );
            let group_index = *index_by_key.entry_ref(key.as_slice()).or_insert_with(|| {
                // Decoding cannot fail: the group key consists of canonically encoded label pairs.
                groups.push((
                    Labels::from_canonical_bytes(&key).unwrap_or_else(|_| Labels::empty()),
                    Vec::new(),
                ));
                groups.len() - 1
            });
            groups[group_index].1.push(column_index);
        }

        if !aggregation.inner.is_ordered {
            groups.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        }
        groups.into_iter().map(|(_, members)| members).collect()
    }

    #[allow(clippy::too_many_arguments, reason = "the state of the caller's loop")]
    fn select_k_series_at_each_step(
        &self,
        op: AggregateOp,
        members: &[usize],
        params: &[f64],
        columns: &[Column],
        kept: &mut [Option<Column>],
        order: &mut Vec<usize>,
        span: Span,
    ) -> Result<(), EvalError> {
        let has_histograms = |index: &usize| columns[*index].histograms.iter().any(Option::is_some);
        if op != AggregateOp::Limitk && members.iter().any(has_histograms) {
            self.with_annotations(|n| {
                n.add_histogram_ignored_in_aggregation_info(op.as_str(), span)
            });
        }

        let spans = || {
            members
                .iter()
                .map(|index| (*index, columns[*index].steps()))
        };
        let mut sweep = Sweep::new(spans());
        let mut candidates: Vec<(f64, usize)> = Vec::new();
        let mut meter = Meter::new(&self.ctx.budget);
        for step in spans().map(|(_, steps)| steps).fold(0..0, span_containing) {
            let existing = sweep.series_at(step);
            meter.count_samples_and_check_budget(existing.len())?;
            // The caller has checked that `k` fits into an i64.
            let k = (params[step] as i64).clamp(0, members.len() as i64) as usize;
            if k == 0 {
                continue;
            }
            if op == AggregateOp::Limitk {
                for index in existing
                    .filter(|index| columns[*index].has_value(step))
                    .take(k)
                {
                    copy_series_value_at_step(&mut kept[index], &columns[index], step);
                }
                continue;
            }

            candidates.clear();
            let values = existing.map(|index| (columns[index].float_at(step), index));
            candidates.extend(values.filter(|(value, _)| !is_missing_value_marker(*value)));
            // Series with equal values are ranked by their order in the input.
            let compare = |a: &(f64, usize), b: &(f64, usize)| {
                compare_for_topk_or_bottomk(op, a.0, b.0).then(a.1.cmp(&b.1))
            };
            if k < candidates.len() {
                candidates.select_nth_unstable_by(k - 1, compare);
                candidates.truncate(k);
            }
            if params.len() == 1 {
                candidates.sort_unstable_by(compare);
                order.extend(candidates.iter().map(|(_, index)| index));
            }

            for (_, index) in &candidates {
                copy_series_value_at_step(&mut kept[*index], &columns[*index], step);
            }
        }
        Ok(())
    }
}

/// For `topk` or `bottomk` with a single group and step, removes the float series that are
/// outranked by `k` others, so that their labels need no processing. `k` must be at least 1.
fn retain_top_k_candidates(op: AggregateOp, k: usize, columns: &mut Vec<Column>) {
    let mut values: Vec<f64> = columns
        .iter()
        .map(|c| c.float_at(0))
        .filter(|v| !is_missing_value_marker(*v))
        .collect();
    if matches!(op, AggregateOp::Topk | AggregateOp::Bottomk) && k < values.len() {
        let (_, kth, _) =
            values.select_nth_unstable_by(k - 1, |a, b| compare_for_topk_or_bottomk(op, *a, *b));
        columns.retain(|c| {
            is_missing_value_marker(c.float_at(0))
                || compare_for_topk_or_bottomk(op, c.float_at(0), *kth).is_le()
        });
    }
}

/// Copies the value of `from` at `step` into the output column, creating it if needed.
fn copy_series_value_at_step(kept: &mut Option<Column>, from: &Column, step: usize) {
    let column = kept.get_or_insert_with(|| Column {
        labels: from.labels.clone(),
        drop_name: from.drop_name,
        ..Column::default()
    });
    if let Some(cell) = from.value_at(step) {
        column.set_value(step, cell);
    }
}

fn select_series_for_limit_ratio(
    members: &[usize],
    params: &[f64],
    columns: &[Column],
    kept: &mut [Option<Column>],
) {
    for index in members {
        let hash_ratio = label_hash_ratio(&columns[*index].labels);
        for step in (columns[*index].steps()).filter(|step| columns[*index].has_value(*step)) {
            let limit = params[step].clamp(-1.0, 1.0);
            if (limit > 0.0 && hash_ratio < limit) || (limit < 0.0 && hash_ratio >= 1.0 + limit) {
                copy_series_value_at_step(&mut kept[*index], &columns[*index], step);
            }
        }
    }
}
