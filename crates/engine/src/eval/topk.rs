//! Aggregations that pick series: `topk`, `bottomk`, `limitk`, `limit_ratio`.

use std::cmp::Ordering;

use hashbrown::HashMap;
use model::Labels;
use promql::ast::{AggregateOp, Span};
use xxhash_rust::xxh64::xxh64;

use super::aggregate::Grouping;
use super::meter::Meter;
use super::name_removal::without_metadata_labels;
use super::{Evaluator, Sink};
use crate::EvalError;
use crate::column::{ABSENT, Column, Columns, is_missing_value_marker};
use crate::plan::AggregateNode;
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

        // Which series the aggregation selects depends on their labels, so first remove the metric
        // names that are marked as dropped, whether or not series with equal labels were merged.
        if !self.is_metric_name_removal_delayed() {
            for column in columns.list.iter_mut().filter(|column| column.drop_name) {
                column.labels = without_metadata_labels(&column.labels);
            }
        }
        columns
            .list
            .sort_unstable_by(|a, b| a.labels.cmp(&b.labels));

        let groups = self.group_column_indices(aggregation, &columns.list);
        let mut kept: Vec<Option<Column>> = columns.list.iter().map(|_| None).collect();
        let mut order: Vec<usize> = Vec::new();
        for members in &groups {
            self.ctx.budget.check_cancellation_and_limits()?;
            match aggregation.op {
                AggregateOp::LimitRatio => {
                    select_series_for_limit_ratio(members, &params, &columns.list, &mut kept)
                }
                AggregateOp::Limitk => select_limitk(members, &params, &columns.list, &mut kept),
                _ => self.select_top_or_bottom_k(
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
    /// ordered by their labels.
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

        groups.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        groups.into_iter().map(|(_, members)| members).collect()
    }

    #[allow(clippy::too_many_arguments, reason = "the state of the caller's loop")]
    fn select_top_or_bottom_k(
        &self,
        op: AggregateOp,
        members: &[usize],
        params: &[f64],
        columns: &[Column],
        kept: &mut [Option<Column>],
        order: &mut Vec<usize>,
        span: Span,
    ) -> Result<(), EvalError> {
        if members
            .iter()
            .any(|index| columns[*index].histograms.iter().any(Option::is_some))
        {
            let name = if op == AggregateOp::Topk {
                "topk"
            } else {
                "bottomk"
            };
            self.with_annotations(|n| n.add_histogram_ignored_in_aggregation_info(name, span));
        }

        let mut candidates: Vec<usize> = Vec::with_capacity(members.len());
        let mut meter = Meter::new(&self.ctx.budget);
        for (step, k) in params.iter().enumerate() {
            meter.count_samples_and_check_budget(members.len())?;
            // The caller has checked that `k` fits into an i64.
            let k = (*k as i64).clamp(0, members.len() as i64) as usize;
            candidates.clear();
            candidates.extend(
                members
                    .iter()
                    .filter(|index| !is_missing_value_marker(columns[**index].floats[step])),
            );
            if k == 0 {
                continue;
            }

            // Series with equal values are ranked by their index, which follows the order of their
            // labels.
            let compare = |a: &usize, b: &usize| {
                compare_for_topk_or_bottomk(op, columns[*a].floats[step], columns[*b].floats[step])
                    .then(a.cmp(b))
            };
            if k < candidates.len() {
                candidates.select_nth_unstable_by(k - 1, compare);
                candidates.truncate(k);
            }
            if params.len() == 1 {
                candidates.sort_unstable_by(compare);
                order.extend_from_slice(&candidates);
            }

            for index in &candidates {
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
        .map(|c| c.floats[0])
        .filter(|v| !is_missing_value_marker(*v))
        .collect();
    if matches!(op, AggregateOp::Topk | AggregateOp::Bottomk) && k < values.len() {
        let (_, kth, _) =
            values.select_nth_unstable_by(k - 1, |a, b| compare_for_topk_or_bottomk(op, *a, *b));
        columns.retain(|c| {
            is_missing_value_marker(c.floats[0])
                || compare_for_topk_or_bottomk(op, c.floats[0], *kth).is_le()
        });
    }
}

/// Copies the value of `from` at `step` into the output column, creating it if needed.
fn copy_series_value_at_step(kept: &mut Option<Column>, from: &Column, step: usize) {
    let column = kept.get_or_insert_with(|| Column {
        drop_name: from.drop_name,
        ..Column::new_empty(from.labels.clone(), from.floats.len())
    });
    if let Some(cell) = from.value_at(step) {
        column.set_value(step, cell);
    }
}

fn select_limitk(
    members: &[usize],
    params: &[f64],
    columns: &[Column],
    kept: &mut [Option<Column>],
) {
    for (step, k) in params.iter().enumerate() {
        let k = (*k as i64).clamp(0, members.len() as i64) as usize;
        for index in members
            .iter()
            .filter(|index| columns[**index].has_value(step))
            .take(k)
        {
            copy_series_value_at_step(&mut kept[*index], &columns[*index], step);
        }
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
        for (step, limit) in params
            .iter()
            .enumerate()
            .filter(|(step, _)| columns[*index].has_value(*step))
        {
            let limit = limit.clamp(-1.0, 1.0);
            if (limit > 0.0 && hash_ratio < limit) || (limit < 0.0 && hash_ratio >= 1.0 + limit) {
                copy_series_value_at_step(&mut kept[*index], &columns[*index], step);
            }
        }
    }
    debug_assert!(
        is_missing_value_marker(ABSENT),
        "new columns start out absent"
    );
}
