//! Vector matching: `on`, `ignoring`, `group_left`, `group_right`, `fill`, and the set operators.

use hashbrown::HashMap;
use model::Labels;
use promql::ast::{BinaryOp, Cardinality, Span, VectorMatching};

use super::name_removal::{is_metadata_label, without_metadata_labels};
use super::operators::{ComparisonMode, apply_binary_op_to_floats, is_arithmetic, is_comparison};
use super::{Evaluator, Sink};
use crate::EvalError;
use crate::column::{ABSENT, Cell, Column, Columns};
use crate::label_set::{format_labels, raw_label_pairs};
use crate::plan::BinaryNode;

/// The indices of the left and right operand columns that have the same matching labels.
#[derive(Debug, Default)]
struct MatchGroup {
    left: Vec<usize>,
    right: Vec<usize>,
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

fn vector_matching_labels(labels: &Labels, matching: &VectorMatching) -> Labels {
    labels.filter_labels_by_name(|name| is_vector_matching_label(name.as_bytes(), matching))
}

impl Evaluator<'_> {
    fn group_series_by_matching_signature(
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

    /// Evaluates the set operators `and`, `or` and `unless`.
    pub(super) fn evaluate_set_operation(
        &self,
        binary: &BinaryNode,
        matching: &VectorMatching,
        sink: &mut Sink<'_>,
    ) -> Result<(), EvalError> {
        let mut lhs = self.evaluate_and_collect_vector(&binary.lhs)?;
        let mut rhs = self.evaluate_and_collect_vector(&binary.rhs)?;
        let groups = self.group_series_by_matching_signature(&lhs, &rhs, matching);

        let presence_by_step = |columns: &Columns, indices: &[usize]| {
            let mut present = vec![false; self.num_steps()];
            for column in indices.iter().map(|index| &columns.list[*index]) {
                present
                    .iter_mut()
                    .enumerate()
                    .for_each(|(step, present)| *present |= column.has_value(step));
            }
            present
        };
        let retain_steps = |column: &mut Column, keep: &dyn Fn(usize) -> bool| {
            (0..column.floats.len())
                .filter(|step| !keep(*step))
                .for_each(|step| column.remove_value(step));
        };

        for group in &groups {
            if binary.op == BinaryOp::Or {
                let left = presence_by_step(&lhs, &group.left);
                group
                    .right
                    .iter()
                    .for_each(|index| retain_steps(&mut rhs.list[*index], &|step| !left[step]));
            } else {
                let right = presence_by_step(&rhs, &group.right);
                let keep_if_present = binary.op == BinaryOp::And;
                group.left.iter().for_each(|index| {
                    retain_steps(&mut lhs.list[*index], &|step| {
                        right[step] == keep_if_present
                    })
                });
            }
        }

        let mut result = lhs;
        result.list.retain(|column| !column.is_empty());
        if binary.op == BinaryOp::Or {
            for mut column in rhs.list.drain(..).filter(|column| !column.is_empty()) {
                if !self.is_metric_name_removal_delayed() {
                    column.labels = self.labels_after_name_removal(&column).into_owned();
                }
                result.push(column)?;
            }
            if !self.is_metric_name_removal_delayed() {
                for column in &mut result.list {
                    column.labels = self.labels_after_name_removal(column).into_owned();
                }
            }
            result = self.merge_equal_label_sets(result)?;
        }
        result.list.iter_mut().try_for_each(sink)
    }

    /// Evaluates an arithmetic, comparison or histogram trim operator between two vectors.
    pub(super) fn evaluate_vector_vector_operation(
        &self,
        binary: &BinaryNode,
        matching: &VectorMatching,
        span: Span,
        sink: &mut Sink<'_>,
    ) -> Result<(), EvalError> {
        let mut lhs = self.evaluate_and_collect_vector(&binary.lhs)?;
        let mut rhs = self.evaluate_and_collect_vector(&binary.rhs)?;
        let mut joined = self.join_vectors(binary, matching, span, (&lhs, &rhs), false);
        if matches!(joined, Err(EvalError::Execution(_))) {
            // Which matching error is found first depends on the series order. For a deterministic
            // result, redo the join and report the error whose message sorts first.
            for side in [&mut lhs, &mut rhs] {
                // Sort by the labels without dropped metric names, because one node may already
                // have removed such a name from its columns while another has not.
                side.list.sort_by_cached_key(|column| {
                    self.labels_after_name_removal(column).into_owned()
                });
            }
            joined = self.join_vectors(binary, matching, span, (&lhs, &rhs), true);
        }
        let mut out = self.merge_equal_label_sets(joined?)?;
        out.list.iter_mut().try_for_each(sink)
    }

    /// Applies the binary operator to all matching pairs of series. With `continue_after_errors`,
    /// visits all match groups and returns the error whose message sorts first.
    fn join_vectors(
        &self,
        binary: &BinaryNode,
        matching: &VectorMatching,
        span: Span,
        (lhs, rhs): (&Columns, &Columns),
        continue_after_errors: bool,
    ) -> Result<Columns, EvalError> {
        let swapped = matching.cardinality == Cardinality::OneToMany;
        let (many, one) = if swapped { (rhs, lhs) } else { (lhs, rhs) };
        let loses_label = |column: &Column| {
            matching
                .include
                .iter()
                .any(|name| column.labels.get(name).is_some())
        };
        if self.sees_only_series_subset && many.list.iter().any(loses_label) {
            return Err(EvalError::Invalid(
                "series on other nodes may get the same labels".into(),
            ));
        }

        let (fill_one, fill_many) = if swapped {
            (matching.fill_left, matching.fill_right)
        } else {
            (matching.fill_right, matching.fill_left)
        };
        let mut join = Join {
            eval: self,
            binary,
            matching,
            span,
            swapped,
            fill_one,
            fill_many,
            many,
            one,
            many_has_value: None,
            out: Columns::new(&self.ctx.budget),
        };

        let mut smallest_error: Option<String> = None;
        for group in self.group_series_by_matching_signature(many, one, matching) {
            self.ctx.budget.check_cancellation_and_limits()?;
            match join.join_series_in_match_group(&group) {
                Err(EvalError::Execution(text)) if continue_after_errors => {
                    smallest_error = Some(
                        smallest_error
                            .map_or(text.clone(), |smallest_error| smallest_error.min(text)),
                    );
                }
                other => other?,
            }
        }
        match smallest_error {
            Some(text) => Err(EvalError::Execution(text)),
            None => Ok(join.out),
        }
    }
}

/// The state of a vector join, in which several series of the "many" side may match one series of
/// the "one" side.
struct Join<'j, 'e> {
    eval: &'j Evaluator<'e>,
    binary: &'j BinaryNode,
    matching: &'j VectorMatching,
    span: Span,
    /// Whether the "one" side of the join is the left operand, as with `group_right`.
    swapped: bool,
    fill_one: Option<f64>,
    fill_many: Option<f64>,
    many: &'j Columns,
    one: &'j Columns,
    /// For each step, whether any series on the "many" side of the join has a value.
    many_has_value: Option<Vec<bool>>,
    out: Columns,
}

impl Join<'_, '_> {
    fn join_series_in_match_group(&mut self, group: &MatchGroup) -> Result<(), EvalError> {
        if group.right.len() > 1 {
            self.reject_many_to_many_matching(&group.right)?;
        }

        let steps = self.eval.num_steps();
        let is_single_match =
            group.left.len() == 1 && self.fill_one.is_none() && self.fill_many.is_none();
        // The steps at which this match group has already produced a match: in total, and for each
        // result label set.
        let mut matched = vec![false; if is_single_match { 0 } else { steps }];
        let mut matched_by_labels = HashMap::new();

        for left in &group.left {
            for right in &group.right {
                self.eval.ctx.budget.check_cancellation_and_limits()?;
                let l = &self.many.list[*left];
                let r = &self.one.list[*right];
                let labels = self.joined_series_labels(
                    &self.eval.labels_after_name_removal(l),
                    &self.eval.labels_after_name_removal(r),
                );
                let (column, hits) =
                    self.apply_binary_op_to_series_pair(l, r, labels, !is_single_match);
                self.record_matched_steps_or_fail_on_duplicate(
                    &mut matched,
                    &mut matched_by_labels,
                    &column,
                    hits,
                )?;
                self.push_result_series_unless_empty(column)?;
            }
            if let Some(fill) = self.fill_one {
                let l = &self.many.list[*left];
                let labels = self.eval.labels_after_name_removal(l);
                let mut filler =
                    Column::new_empty(vector_matching_labels(&labels, self.matching), steps);
                let needs_fill = |step: usize| {
                    !group
                        .right
                        .iter()
                        .any(|r| self.one.list[*r].has_value(step))
                };
                (0..steps)
                    .filter(|step| needs_fill(*step))
                    .for_each(|step| filler.floats[step] = fill);
                let result = self.joined_series_labels(&labels, &filler.labels);
                let (column, hits) = self.apply_binary_op_to_series_pair(l, &filler, result, true);
                self.record_matched_steps_or_fail_on_duplicate(
                    &mut matched,
                    &mut matched_by_labels,
                    &column,
                    hits,
                )?;
                self.push_result_series_unless_empty(column)?;
            }
        }

        if let Some(fill) = self.fill_many {
            for right in &group.right {
                let r = &self.one.list[*right];
                let labels = self.eval.labels_after_name_removal(r);
                let mut filler =
                    Column::new_empty(vector_matching_labels(&labels, self.matching), steps);
                (0..steps)
                    .filter(|step| !matched[*step])
                    .for_each(|step| filler.floats[step] = fill);
                let result = self.joined_series_labels(&filler.labels, &labels);
                let (column, _) = self.apply_binary_op_to_series_pair(&filler, r, result, false);
                self.push_result_series_unless_empty(column)?;
            }
        }
        Ok(())
    }

    fn push_result_series_unless_empty(&mut self, column: Column) -> Result<(), EvalError> {
        if !column.is_empty() {
            self.out.push(column)?;
        }
        Ok(())
    }

    /// Fails if two series of a match group on the "one" side of the join both have a value at a
    /// step where the "many" side has any value.
    fn reject_many_to_many_matching(&mut self, right: &[usize]) -> Result<(), EvalError> {
        let many = self.many;
        let steps = self.eval.num_steps();
        let many_has_value = self.many_has_value.get_or_insert_with(|| {
            (0..steps)
                .map(|step| many.list.iter().any(|column| column.has_value(step)))
                .collect()
        });

        // Check every step for duplicates on the "one" side of the join if this node evaluates only
        // a subset of the series: another node may have a series on the "many" side at any step.
        let check_all_steps = self.fill_one.is_some()
            || self.fill_many.is_some()
            || self.eval.sees_only_series_subset;
        for step in (0..steps).filter(|step| many_has_value[*step] || check_all_steps) {
            let mut present = right
                .iter()
                .map(|index| &self.one.list[*index])
                .filter(|c| c.has_value(step));
            let (Some(first), Some(second)) = (present.next(), present.next()) else {
                continue;
            };
            let group = format_labels(&vector_matching_labels(
                &self.eval.labels_after_name_removal(second),
                self.matching,
            ));
            let mut both =
                [first, second].map(|c| format_labels(&self.eval.labels_after_name_removal(c)));
            both.sort();
            return Err(EvalError::Execution(format!(
                "found duplicate series for the match group {group} on the {} hand-side of the operation: [{}, {}]\
                 ;many-to-many matching not allowed: matching labels must be unique on one side",
                if self.swapped { "left" } else { "right" },
                both[0],
                both[1]
            )));
        }
        Ok(())
    }

    /// Records the steps at which a pair of series matched. Fails if an earlier pair of the same
    /// match group has a conflicting match at one of these steps.
    fn record_matched_steps_or_fail_on_duplicate(
        &self,
        matched: &mut [bool],
        matched_by_labels: &mut HashMap<Labels, Vec<bool>>,
        column: &Column,
        hits: Vec<bool>,
    ) -> Result<(), EvalError> {
        if hits.is_empty() {
            return Ok(());
        }

        let one_to_one = self.matching.cardinality == Cardinality::OneToOne;
        if one_to_one
            && matched
                .iter()
                .zip(&hits)
                .any(|(before, now)| *before && *now)
        {
            return Err(EvalError::Execution(
                "multiple matches for labels: many-to-one matching must be explicit (group_left/group_right)"
                    .into(),
            ));
        }

        matched
            .iter_mut()
            .zip(&hits)
            .for_each(|(seen, now)| *seen |= *now);
        if one_to_one {
            return Ok(());
        }

        match matched_by_labels.get_mut(&column.labels) {
            None => {
                matched_by_labels.insert(column.labels.clone(), hits);
            }
            Some(before) => {
                if before.iter().zip(&hits).any(|(a, b)| *a && *b) {
                    return Err(EvalError::Execution(
                        "multiple matches for labels: grouping labels must ensure unique matches"
                            .into(),
                    ));
                }
                before
                    .iter_mut()
                    .zip(&hits)
                    .for_each(|(seen, now)| *seen |= *now);
            }
        }
        Ok(())
    }

    /// Applies the binary operator to two series at every step. With `track_hits`, also returns the
    /// steps at which both sides had a value and the operator was defined.
    fn apply_binary_op_to_series_pair(
        &self,
        many: &Column,
        one: &Column,
        labels: Labels,
        track_hits: bool,
    ) -> (Column, Vec<bool>) {
        let op = self.binary.op;
        let (l, r) = if self.swapped {
            (one, many)
        } else {
            (many, one)
        };
        let only_floats = l.histograms.is_empty() && r.histograms.is_empty();
        let mut column = Column {
            labels,
            drop_name: self.binary.return_bool,
            ..Column::default()
        };
        let mut hits = Vec::new();

        if only_floats && (is_arithmetic(op) || is_comparison(op)) {
            let mode = if self.binary.return_bool {
                ComparisonMode::Bool
            } else {
                ComparisonMode::Filter
            };
            column.floats.clone_from(&l.floats);
            apply_binary_op_to_floats(op, &mut column.floats, &r.floats, mode, false);
            if track_hits {
                hits = (0..l.floats.len())
                    .map(|step| l.has_value(step) && r.has_value(step))
                    .collect();
            }
            return (column, hits);
        }

        column.floats = vec![ABSENT; l.floats.len()];
        if track_hits {
            hits = vec![false; l.floats.len()];
        }
        for step in 0..l.floats.len() {
            let (Some(a), Some(b)) = (l.value_at(step), r.value_at(step)) else {
                continue;
            };
            let Some(outcome) = self.eval.apply_binary_op_to_samples(op, &a, &b, self.span) else {
                continue;
            };
            if let Some(hit) = hits.get_mut(step) {
                *hit = true;
            }
            if self.binary.return_bool {
                column.floats[step] = f64::from(u8::from(outcome.keep));
            } else if outcome.keep {
                match outcome.value {
                    Cell::Float(value) => column.floats[step] = value,
                    Cell::Histogram(h) => column.set_histogram(step, h),
                }
            }
        }
        (column, hits)
    }

    /// Returns the labels of the series that results from joining two matching series.
    fn joined_series_labels(&self, many: &Labels, one: &Labels) -> Labels {
        let matching = self.matching;
        let drop_name = is_arithmetic(self.binary.op)
            || (self.binary.return_bool && !self.eval.is_metric_name_removal_delayed());
        let labels = if drop_name {
            without_metadata_labels(many)
        } else {
            many.clone()
        };
        let base = if matching.cardinality == Cardinality::OneToOne {
            labels.filter_labels_by_name(|name| {
                matching.labels.iter().any(|l| l == name) == matching.on
            })
        } else {
            labels
        };
        matching.include.iter().fold(base, |labels, name| {
            labels.with_label(name, one.get(name).unwrap_or(""))
        })
    }
}
