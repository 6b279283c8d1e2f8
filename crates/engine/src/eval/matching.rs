//! Vector matching with `on` and `ignoring`, and the set operators. `join.rs` has the other
//! operators between vectors.

use hashbrown::HashMap;
use model::Labels;
use promql::ast::{BinaryOp, VectorMatching};

use super::name_removal::is_metadata_label;
use super::{Evaluator, Sink};
use crate::EvalError;
use crate::column::{Column, Columns};
use crate::label_set::raw_label_pairs;
use crate::plan::{BinaryNode, Node};
use crate::step_span::StepSet;

/// The indices of the left and right operand columns that have the same matching labels.
#[derive(Debug, Default)]
pub(super) struct MatchGroup {
    pub(super) left: Vec<usize>,
    pub(super) right: Vec<usize>,
}

/// Writes the signature of a series to `bytes`: the encoded labels that take part in the match.
/// `has_name` is false if the series' metric name has been dropped.
fn write_vector_matching_signature(
    labels: &Labels,
    has_name: bool,
    matching: &VectorMatching,
    bytes: &mut Vec<u8>,
) {
    bytes.clear();
    for (name, _, pair) in raw_label_pairs(labels) {
        if is_vector_matching_label(name, matching) && (has_name || !is_metadata_label(name)) {
            bytes.extend_from_slice(pair);
        }
    }
}

/// Whether the label `name` is used for vector matching, according to `on` or `ignoring`.
fn is_vector_matching_label(name: &[u8], matching: &VectorMatching) -> bool {
    let listed = matching.labels.iter().any(|l| l.as_bytes() == name);
    if matching.on {
        listed
    } else {
        !listed && !is_metadata_label(name)
    }
}

pub(super) fn vector_matching_labels(labels: &Labels, matching: &VectorMatching) -> Labels {
    labels.filter_labels_by_name(|name| is_vector_matching_label(name.as_bytes(), matching))
}

/// Returns the steps at which any of `columns` has a value.
pub(super) fn steps_with_any_value<'c>(columns: impl Iterator<Item = &'c Column>) -> StepSet {
    let mut steps = StepSet::default();
    for column in columns {
        steps.insert_where(column.steps(), |step| column.has_value(step));
    }
    steps
}

impl Evaluator<'_> {
    pub(super) fn group_series_by_matching_signature(
        &self,
        lhs: &Columns,
        rhs: &Columns,
        matching: &VectorMatching,
    ) -> Vec<MatchGroup> {
        let mut by_signature: HashMap<Vec<u8>, usize> = HashMap::new();
        let mut groups: Vec<MatchGroup> = Vec::new();
        let mut bytes = Vec::new();
        let mut group_index_for = |column: &Column, groups: &mut Vec<MatchGroup>| {
            write_vector_matching_signature(
                &column.labels,
                self.is_metric_name_removal_delayed() || !column.drop_name,
                matching,
                &mut bytes,
            );
            if let Some(index) = by_signature.get(&bytes) {
                return *index;
            }
            by_signature.insert(bytes.clone(), groups.len());
            groups.push(MatchGroup::default());
            groups.len() - 1
        };

        for (index, column) in lhs.list.iter().enumerate() {
            let group = group_index_for(column, &mut groups);
            groups[group].left.push(index);
        }
        for (index, column) in rhs.list.iter().enumerate() {
            let group = group_index_for(column, &mut groups);
            groups[group].right.push(index);
        }
        groups
    }

    /// Keeps the values of `filtered` at the steps at which a matching series of `other` has a
    /// value (if `keep_matched`) or none has, and removes the columns that become empty.
    fn filter_by_matching_series(
        &self,
        filtered: &mut Columns,
        other: &Columns,
        matching: &VectorMatching,
        keep_matched: bool,
    ) {
        let groups = self.group_series_by_matching_signature(filtered, other, matching);
        for group in groups.iter().filter(|group| !group.left.is_empty()) {
            let matched = steps_with_any_value(group.right.iter().map(|index| &other.list[*index]));
            for index in &group.left {
                let column = &mut filtered.list[*index];
                for step in (column.steps()).filter(|step| matched.contains(*step) != keep_matched)
                {
                    column.remove_value(step);
                }
            }
        }
        filtered.list.retain(|column| !column.is_empty());
    }

    pub(super) fn evaluate_and_or_unless(
        &self,
        binary: &BinaryNode,
        matching: &VectorMatching,
        sink: &mut Sink<'_>,
    ) -> Result<(), EvalError> {
        let [left_labels, right_labels] = self.labels_needed_by_matching(binary, matching);
        let mut lhs = (self.with_needed_labels(left_labels.as_ref()))
            .evaluate_and_collect_vector(&binary.lhs)?;
        if binary.may_skip_rhs && lhs.list.iter().all(Column::is_empty) {
            return Ok(());
        }
        let rhs = (self.with_needed_labels(right_labels.as_ref()))
            .evaluate_and_collect_vector(&binary.rhs)?;
        self.filter_by_matching_series(&mut lhs, &rhs, matching, binary.op == BinaryOp::And);
        lhs.list.iter_mut().try_for_each(sink)
    }

    /// Evaluates `or`. The series of the left operand come first.
    pub(super) fn evaluate_or(
        &self,
        binary: &BinaryNode,
        matching: &VectorMatching,
        is_ordered: bool,
        sink: &mut Sink<'_>,
    ) -> Result<(), EvalError> {
        let collect = |operand: &Node| match is_ordered {
            true => self.evaluate_and_collect_in_order(operand),
            false => self.evaluate_and_collect_vector(operand),
        };
        let mut result = collect(&binary.lhs)?;
        let mut rhs = collect(&binary.rhs)?;
        self.filter_by_matching_series(&mut rhs, &result, matching, false);
        result.list.retain(|column| !column.is_empty());
        result.append(rhs);
        self.remove_dropped_names(&mut result);
        let mut result = self.merge_equal_label_sets(result)?;
        result.list.iter_mut().try_for_each(sink)
    }
}
