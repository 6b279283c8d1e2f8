//! Removal of metric names, and merging of result series (columns) that differed only in their
//! names.

use std::borrow::Cow;

use hashbrown::HashMap;
use model::{Labels, METRIC_NAME};
use promql::functions::{Action, RangeFn};

use super::operators::is_arithmetic;
use super::{Evaluator, Sink, TypeLabels};
use crate::EvalError;
use crate::column::{Column, Columns};
use crate::label_set::raw_label_pairs;
use crate::plan::{Kind, Node};

/// Whether `label` is `__name__`, or a label that is dropped together with it.
pub(super) fn is_metadata_label(label: impl AsRef<[u8]>) -> bool {
    matches!(label.as_ref(), b"__name__" | b"__type__" | b"__unit__")
}

/// Returns `labels` without `__name__`, `__type__` and `__unit__`.
pub(super) fn without_metadata_labels(labels: &Labels) -> Labels {
    labels.filter_labels_by_name(|name| !is_metadata_label(name))
}

/// Whether `labels` has `__type__` or `__unit__`.
fn has_type_or_unit(labels: &Labels) -> bool {
    // Only the first labels need checking: label names are sorted, and nearly all start with a
    // lowercase letter, which sorts after `_`.
    let mut leading = raw_label_pairs(labels).take_while(|(name, ..)| name.first() <= Some(&b'_'));
    leading.any(|(name, ..)| name != METRIC_NAME.as_bytes() && is_metadata_label(name))
}

pub(super) fn same_labelset_error() -> EvalError {
    EvalError::Execution("vector cannot contain metrics with the same labelset".into())
}

impl Evaluator<'_> {
    /// Returns the labels of `column` as PromQL functions see them: without the metric name if the
    /// name is marked as dropped and name removal is not delayed.
    pub(super) fn labels_after_name_removal<'c>(&self, column: &'c Column) -> Cow<'c, Labels> {
        if column.drop_name && !self.is_metric_name_removal_delayed() {
            Cow::Owned(without_metadata_labels(&column.labels))
        } else {
            Cow::Borrowed(&column.labels)
        }
    }

    /// Removes the metric names that are marked as dropped, unless name removal is delayed.
    pub(super) fn remove_dropped_names(&self, columns: &mut Columns) {
        if !self.is_metric_name_removal_delayed() {
            for column in columns.list.iter_mut().filter(|column| column.drop_name) {
                column.labels = without_metadata_labels(&column.labels);
            }
        }
    }

    /// Runs `produce`, which drops the metric names of the columns of `input`. Unless name removal
    /// is delayed, columns that end up with the same labels are merged before they reach `sink`.
    pub(super) fn evaluate_merging_duplicate_label_sets(
        &self,
        input: &Node,
        sink: &mut Sink<'_>,
        produce: impl FnOnce(&mut Sink<'_>) -> Result<(), EvalError>,
    ) -> Result<(), EvalError> {
        if self.is_metric_name_removal_delayed() {
            return produce(sink);
        }

        if !self.may_collide_after_name_removal(input) {
            return produce(&mut |column| {
                if self.type_labels.get() == TypeLabels::Unseen && has_type_or_unit(&column.labels)
                {
                    self.type_labels.set(TypeLabels::Seen);
                    return Err(EvalError::Invalid("series have types".into()));
                }
                sink(column)
            });
        }

        let mut collected = self.new_columns();
        produce(&mut |column| {
            column.labels = self.labels_after_name_removal(column).into_owned();
            Ok(collected.push(std::mem::take(column))?)
        })?;
        for column in &mut self.merge_equal_label_sets(collected)?.list {
            sink(column)?;
        }
        Ok(())
    }

    /// Whether result series of `node` may have the same labels once their metric names are
    /// dropped.
    pub(super) fn may_collide_after_name_removal(&self, node: &Node) -> bool {
        let may_have_type_labels =
            self.ctx.features.type_and_unit_labels || self.type_labels.get() == TypeLabels::Allowed;
        match &node.kind {
            Kind::Select(select) | Kind::Matrix(select, _) => {
                let is_exact_name = |m: &model::Matcher| {
                    m.name() == METRIC_NAME && m.match_op() == model::MatchOp::Equal
                };
                may_have_type_labels || !select.matchers.iter().any(is_exact_name)
            }
            Kind::Subquery(sub) => self.may_collide_after_name_removal(&sub.inner),
            Kind::Plus(inner) => self.may_collide_after_name_removal(inner),
            // Unary minus has already dropped the metric names and merged series with equal labels.
            Kind::Negate(_) => false,
            Kind::Call(call) => !matches!(
                call.function.action,
                Action::Range(
                    RangeFn::Rate
                        | RangeFn::Increase
                        | RangeFn::Delta
                        | RangeFn::Irate
                        | RangeFn::Idelta
                ) | Action::Float(_)
                    | Action::Round
                    | Action::Vector
            ),
            Kind::Aggregate(aggregation) => {
                use promql::ast::AggregateOp::{Bottomk, LimitRatio, Limitk, Topk};
                if matches!(aggregation.op, Topk | Bottomk | Limitk | LimitRatio) {
                    self.may_collide_after_name_removal(&aggregation.inner)
                } else {
                    !aggregation.without && aggregation.labels.iter().any(is_metadata_label)
                }
            }
            // So has arithmetic, unless `group_left` or `group_right` adds a name again.
            Kind::Binary(binary) => {
                let mut included = binary.matching.iter().flat_map(|m| &m.include);
                !is_arithmetic(binary.op) || included.any(is_metadata_label)
            }
            Kind::Number(_) | Kind::Text(_) | Kind::Bytes(_) => true,
        }
    }

    /// Merges result series with the same labels. Fails if two of them have a value at the same
    /// step.
    pub(super) fn merge_equal_label_sets(&self, columns: Columns) -> Result<Columns, EvalError> {
        let mut seen: HashMap<Labels, usize> = HashMap::with_capacity(columns.list.len());
        if columns
            .list
            .iter()
            .enumerate()
            .all(|(index, c)| seen.insert(c.labels.clone(), index).is_none())
        {
            return Ok(columns);
        }

        seen.clear();
        let mut merged = self.new_columns();
        let mut columns = columns;
        for column in columns.list.drain(..) {
            match seen.get(&column.labels) {
                None => {
                    seen.insert(column.labels.clone(), merged.list.len());
                    merged.push(column)?;
                }
                Some(index) => {
                    let into = &mut merged.list[*index];
                    let old_len = into.floats.len();
                    merge_non_overlapping_result_series(into, &column)?;
                    let added_steps = into.floats.len() - old_len;
                    merged.reserve_memory((added_steps * size_of::<f64>()) as u64)?;
                }
            }
        }
        Ok(merged)
    }
}

/// Copies the values of `from` into `into`. Fails if both have a value at the same step.
fn merge_non_overlapping_result_series(into: &mut Column, from: &Column) -> Result<(), EvalError> {
    let begins_first = |first| into.first_step_with_value().is_none_or(|f| first < f);
    if into.drop_name != from.drop_name && from.first_step_with_value().is_some_and(begins_first) {
        into.drop_name = from.drop_name;
    }
    for step in from.steps() {
        if let Some(cell) = from.value_at(step) {
            if into.has_value(step) {
                return Err(same_labelset_error());
            }
            into.set_value(step, cell);
        }
    }
    Ok(())
}
