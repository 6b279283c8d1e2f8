//! Arithmetic, comparison and trimming between two vectors: `group_left`, `group_right` and `fill`.
//!
//! A join visits only the pairs of series that exist at the same step, and only those steps. Its
//! cost is therefore linear, however often the series of one match group are replaced.

use std::ops::Range;

use hashbrown::HashMap;
use model::Labels;
use promql::ast::{Cardinality, Span, VectorMatching};

use super::matching::{MatchGroup, steps_with_any_value, vector_matching_labels};
use super::name_removal::{is_metadata_label, without_metadata_labels};
use super::operators::{ComparisonMode, apply_binary_op_to_floats, is_arithmetic, is_comparison};
use super::projection::NeededLabels;
use super::{Evaluator, Sink};
use crate::EvalError;
use crate::column::{Cell, Column, Columns};
use crate::label_set::{format_labels, raw_label_pairs};
use crate::plan::{BinaryNode, Node};
use crate::step_span::{StepSet, common_steps, span_containing};

/// What is known about the operands in one pass over a join.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pass {
    /// The results have all their labels.
    Complete,
    /// The results lack labels that their consumer does not need, so equal labels mean nothing.
    WithoutSomeLabels,
    /// The join has failed. Visits all match groups, to find the error whose message sorts first.
    FindError,
}

impl Evaluator<'_> {
    /// Evaluates an arithmetic, comparison or histogram trim operator between two vectors.
    pub(super) fn evaluate_vector_vector_operation(
        &self,
        binary: &BinaryNode,
        matching: &VectorMatching,
        span: Span,
        sink: &mut Sink<'_>,
    ) -> Result<(), EvalError> {
        let collect = |operand: &Node, labels: &NeededLabels| {
            (self.with_needed_labels(labels.as_ref())).evaluate_and_collect_vector(operand)
        };
        let join = |[lhs, rhs]: &[Columns; 2], pass| {
            Join::new(self, (binary, matching, span), (lhs, rhs), pass).run()
        };
        let operands = [&binary.lhs, &binary.rhs];
        let many_side = usize::from(matching.cardinality == Cardinality::OneToMany);
        let labels = self.labels_needed_by_matching(binary, matching);
        let counts = self.ctx.budget.read_counts();
        let lhs = collect(operands[0], &labels[0])?;
        if binary.may_skip_rhs && lhs.list.iter().all(Column::is_empty) {
            return Ok(());
        }
        let mut sides = [lhs, collect(operands[1], &labels[1])?];
        // With `fill`, unmatched series of the "one" side follow the ordered results.
        if operands[many_side].is_ordered && !operands[1 - many_side].is_ordered {
            self.sort_by_labels(&mut sides[1 - many_side]);
        }

        let pass = match (&labels[many_side], matching.cardinality) {
            (None, _) | (_, Cardinality::OneToOne) => Pass::Complete,
            _ => Pass::WithoutSomeLabels,
        };
        let mut joined = join(&sides, pass);
        if matches!(joined, Err(EvalError::Execution(_))) && labels.iter().any(Option::is_some) {
            self.ctx.budget.restore_read_counts(counts);
            for (side, operand) in sides.iter_mut().zip(operands) {
                if operand.remote_part.is_none() {
                    *side = self.new_columns();
                    *side = collect(operand, &None)?;
                }
            }
            joined = join(&sides, Pass::Complete);
        }
        if matches!(joined, Err(EvalError::Execution(_))) {
            // Which error is found first depends on the order of the series.
            sides.iter_mut().for_each(|side| self.sort_by_labels(side));
            joined = join(&sides, Pass::FindError);
        }
        drop(sides);
        joined?.list.iter_mut().try_for_each(sink)
    }
}

/// For each step, the series on the "one" side of a match group that has a value.
#[derive(Default)]
struct Partners {
    steps: Range<usize>,
    by_step: Vec<Option<usize>>,
}

impl Partners {
    fn at(&self, step: usize) -> Option<usize> {
        let index = step.wrapping_sub(self.steps.start);
        self.by_step.get(index).copied().flatten()
    }

    /// Returns the partners of `many`, each with the span in which it is one.
    fn of(&self, many: &Column) -> Vec<(usize, Range<usize>)> {
        let mut found: Vec<(usize, Range<usize>)> = Vec::new();
        let mut positions: HashMap<usize, usize> = HashMap::new();
        let mut current = 0;
        for step in common_steps(many.steps(), self.steps.clone()) {
            let Some(partner) = self.at(step).filter(|_| many.has_value(step)) else {
                continue;
            };
            if found.get(current).is_none_or(|(one, _)| *one != partner) {
                current = *positions.entry(partner).or_insert(found.len());
            }
            match found.get_mut(current) {
                Some((_, steps)) => steps.end = step + 1,
                None => found.push((partner, step..step + 1)),
            }
        }
        found
    }
}

/// The steps at which a match group has produced a result, as far as they are needed.
#[derive(Default)]
struct Matched {
    any: Option<StepSet>,
    by_labels: Option<HashMap<Labels, StepSet>>,
}

/// The state of a vector join, in which several series of the "many" side may match one series of
/// the "one" side.
struct Join<'j, 'e> {
    eval: &'j Evaluator<'e>,
    binary: &'j BinaryNode,
    matching: &'j VectorMatching,
    span: Span,
    pass: Pass,
    /// Whether the "one" side of the join is the left operand, as with `group_right`.
    swapped: bool,
    fill_one: Option<f64>,
    fill_many: Option<f64>,
    many: &'j Columns,
    one: &'j Columns,
    /// The steps at which any series on the "many" side has a value. Computed on first use.
    steps_of_many: Option<StepSet>,
    partners: Partners,
    out: Columns,
    /// For each result, the position of the series that it comes from.
    origins: Vec<usize>,
}

impl<'j, 'e> Join<'j, 'e> {
    fn new(
        eval: &'j Evaluator<'e>,
        (binary, matching, span): (&'j BinaryNode, &'j VectorMatching, Span),
        (lhs, rhs): (&'j Columns, &'j Columns),
        pass: Pass,
    ) -> Self {
        let swapped = matching.cardinality == Cardinality::OneToMany;
        let ((many, fill_many), (one, fill_one)) = match swapped {
            true => ((rhs, matching.fill_right), (lhs, matching.fill_left)),
            false => ((lhs, matching.fill_left), (rhs, matching.fill_right)),
        };
        Self {
            eval,
            binary,
            matching,
            span,
            pass,
            swapped,
            fill_one,
            fill_many,
            many,
            one,
            steps_of_many: None,
            partners: Partners::default(),
            out: eval.new_columns(),
            origins: Vec::new(),
        }
    }

    /// Applies the operator to all matching pairs of series.
    fn run(mut self) -> Result<Columns, EvalError> {
        let eval = self.eval;
        let loses_label = |column: &Column| {
            (self.matching.include.iter()).any(|name| column.labels.get(name).is_some())
        };
        if eval.sees_only_series_subset && self.many.list.iter().any(loses_label) {
            return Err(EvalError::Invalid(
                "series on other nodes may get the same labels".into(),
            ));
        }

        let mut errors: Vec<String> = Vec::new();
        for group in eval.group_series_by_matching_signature(self.many, self.one, self.matching) {
            eval.ctx.budget.check_cancellation_and_limits()?;
            match self.join_match_group(&group) {
                Err(EvalError::Execution(text)) if self.pass == Pass::FindError => {
                    errors.push(text);
                    errors.sort();
                    errors.truncate(1);
                }
                other => other?,
            }
        }
        if let Some(text) = errors.pop() {
            return Err(EvalError::Execution(text));
        }

        let many_operand = [&self.binary.lhs, &self.binary.rhs][usize::from(self.swapped)];
        if many_operand.is_ordered {
            let mut ranked: Vec<_> = self.origins.iter().zip(self.out.list.drain(..)).collect();
            ranked.sort_by_key(|(origin, _)| **origin);
            self.out.list = ranked.into_iter().map(|(_, column)| column).collect();
        }
        match self.pass {
            Pass::WithoutSomeLabels => Ok(self.out),
            Pass::Complete | Pass::FindError => eval.merge_equal_label_sets(self.out),
        }
    }

    fn join_match_group(&mut self, group: &MatchGroup) -> Result<(), EvalError> {
        let (many, one) = (&self.many.list, &self.one.list);
        let has_simple_partner = group.right.len() <= 1 && self.fill_one.is_none();
        if !has_simple_partner {
            self.find_partners(&group.right)?;
        }
        let mut matched = self.start_recording_matches(&group.left)?;

        for &left in &group.left {
            self.eval.ctx.budget.check_cancellation_and_limits()?;
            let l = &many[left];
            if !has_simple_partner {
                for (right, steps) in self.partners.of(l) {
                    self.join_pair((l, &one[right]), steps, left, &mut matched)?;
                }
            } else if let Some(r) = group.right.first().map(|right| &one[*right]) {
                let steps = common_steps(l.steps(), r.steps());
                self.join_pair((l, r), steps, left, &mut matched)?;
            }
            if let Some(fill) = self.fill_one {
                let filler = self.filler_for(l, fill, |step| self.partners.at(step).is_none());
                self.join_pair((l, &filler), l.steps(), left, &mut matched)?;
            }
        }

        if let Some((fill, matched)) = self.fill_many.zip(matched.any) {
            for &right in &group.right {
                let r = &one[right];
                let filler = self.filler_for(r, fill, |step| !matched.contains(step));
                let origin = many.len() + right;
                self.join_pair((&filler, r), r.steps(), origin, &mut Matched::default())?;
            }
        }
        Ok(())
    }

    /// Returns a series that matches `column` and has the value `fill` at the steps that need it.
    fn filler_for(&self, column: &Column, fill: f64, is_needed: impl Fn(usize) -> bool) -> Column {
        let labels = self.eval.labels_after_name_removal(column);
        let labels = vector_matching_labels(&labels, self.matching);
        let mut filler = Column::new_empty(labels, column.steps());
        for step in column.steps().filter(|step| is_needed(*step)) {
            filler.set_float(step, fill);
        }
        filler
    }

    /// Sets `partners` to the series `ones` of a match group. Fails if two of them have a value at
    /// a step where the "many" side has any value.
    fn find_partners(&mut self, ones: &[usize]) -> Result<(), EvalError> {
        let (many, one) = (&self.many.list, &self.one.list);
        let spans = ones.iter().map(|index| one[*index].steps());
        let Partners { steps, by_step } = &mut self.partners;
        *steps = spans.fold(0..0, span_containing);
        by_step.clear();
        by_step.resize(steps.len(), None);

        // If this node evaluates only a subset of the series, another node may have a series on the
        // "many" side at any step.
        let checks_all_steps = self.fill_one.is_some()
            || self.fill_many.is_some()
            || self.eval.sees_only_series_subset;
        let mut is_checked = |step: usize| {
            checks_all_steps
                || (self.steps_of_many)
                    .get_or_insert_with(|| steps_with_any_value(many.iter()))
                    .contains(step)
        };
        let mut first_conflict: Option<(usize, [usize; 2])> = None;
        for &index in ones {
            for step in (one[index].steps()).filter(|step| one[index].has_value(*step)) {
                let partner = *by_step[step - steps.start].get_or_insert(index);
                if partner != index
                    && first_conflict.is_none_or(|(first, _)| step < first)
                    && is_checked(step)
                {
                    first_conflict = Some((step, [partner, index]));
                }
            }
        }

        let Some((_, both)) = first_conflict else {
            return Ok(());
        };
        let both = both.map(|index| self.eval.labels_after_name_removal(&one[index]));
        let group = format_labels(&vector_matching_labels(&both[1], self.matching));
        let mut both = both.map(|labels| format_labels(&labels));
        both.sort();
        Err(EvalError::Execution(format!(
            "found duplicate series for the match group {group} on the {} hand-side of the operation: [{}, {}]\
             ;many-to-many matching not allowed: matching labels must be unique on one side",
            if self.swapped { "left" } else { "right" },
            both[0],
            both[1]
        )))
    }

    /// Decides which matches must be recorded for a match group with the series `manys`.
    fn start_recording_matches(&self, manys: &[usize]) -> Result<Matched, EvalError> {
        let is_one_to_one = self.matching.cardinality == Cardinality::OneToOne;
        // Two series can get the same labels only if they differ in one that the join replaces.
        let replaced_labels = |index: &usize| {
            raw_label_pairs(&self.many.list[*index].labels).filter(|(name, ..)| {
                is_metadata_label(name)
                    || self.matching.include.iter().any(|l| l.as_bytes() == *name)
            })
        };
        let may_collide = !is_one_to_one
            && (manys.windows(2)).any(|two| replaced_labels(&two[0]).ne(replaced_labels(&two[1])));
        if may_collide && self.pass == Pass::WithoutSomeLabels {
            return Err(EvalError::Execution("the join needs all labels".into()));
        }
        Ok(Matched {
            any: (self.fill_many.is_some() || (is_one_to_one && manys.len() > 1))
                .then(StepSet::default),
            by_labels: may_collide.then(HashMap::new),
        })
    }

    /// Adds the result of two matching series at `steps`, which must lie within both spans. Fails
    /// if it conflicts with an earlier result of the match group.
    fn join_pair(
        &mut self,
        (many, one): (&Column, &Column),
        steps: Range<usize>,
        origin: usize,
        matched: &mut Matched,
    ) -> Result<(), EvalError> {
        if steps.is_empty() {
            return Ok(());
        }
        let (l, r) = if self.swapped {
            (one, many)
        } else {
            (many, one)
        };
        let (mut column, undefined) = self.apply_operator(l, r, steps.clone());
        column.labels = self.joined_series_labels(
            &self.eval.labels_after_name_removal(many),
            &self.eval.labels_after_name_removal(one),
        );

        let is_match = |step| l.has_value(step) && r.has_value(step) && !undefined.contains(step);
        if let Some(any) = &mut matched.any
            && any.insert_where(steps.clone(), is_match)
            && self.matching.cardinality == Cardinality::OneToOne
        {
            return Err(EvalError::Execution(
                "multiple matches for labels: many-to-one matching must be explicit (group_left/group_right)"
                    .into(),
            ));
        }
        if let Some(by_labels) = &mut matched.by_labels
            && (by_labels.entry(column.labels.clone()).or_default()).insert_where(steps, is_match)
        {
            return Err(EvalError::Execution(
                "multiple matches for labels: grouping labels must ensure unique matches".into(),
            ));
        }

        if !column.is_empty() {
            self.out.push(column)?;
            self.origins.push(origin);
        }
        Ok(())
    }

    /// Returns the values of `l op r` at `steps`, and the steps at which the operator is not
    /// defined for the types of the values.
    fn apply_operator(&self, l: &Column, r: &Column, steps: Range<usize>) -> (Column, StepSet) {
        let op = self.binary.op;
        let mut column = Column {
            drop_name: self.binary.return_bool,
            first_step: steps.start,
            ..Column::default()
        };
        let mut undefined = StepSet::default();

        let only_floats = l.histograms.is_empty() && r.histograms.is_empty();
        if only_floats && (is_arithmetic(op) || is_comparison(op)) {
            let mode = if self.binary.return_bool {
                ComparisonMode::Bool
            } else {
                ComparisonMode::Filter
            };
            column.floats = l.floats_at(steps.clone()).to_vec();
            apply_binary_op_to_floats(op, &mut column.floats, r.floats_at(steps), mode, false);
            return (column, undefined);
        }

        for step in steps {
            let (Some(a), Some(b)) = (l.value_at(step), r.value_at(step)) else {
                continue;
            };
            match self.eval.apply_binary_op_to_samples(op, &a, &b, self.span) {
                None => _ = undefined.insert_where(step..step + 1, |_| true),
                Some(outcome) if self.binary.return_bool => {
                    column.set_value(step, Cell::Float(f64::from(u8::from(outcome.keep))))
                }
                Some(outcome) if outcome.keep => column.set_value(step, outcome.value),
                Some(_) => {}
            }
        }
        (column, undefined)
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
