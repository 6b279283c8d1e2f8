//! Determines the labels that an operation needs of its input, so that storage decodes no others.
//!
//! Series that differ only in omitted labels look equal. Labels are therefore omitted only below
//! operations that neither merge equal label sets nor return them.

use std::sync::Arc;

use promql::ast::{Cardinality, ValueType, VectorMatching};
use promql::functions::Action;

use super::name_removal::is_metadata_label;
use super::{Evaluator, SelectOptions};
use crate::distribute::shardable::{
    can_evaluate_expr_per_shard, is_expr_independent_of_series_data,
};
use crate::plan::{AggregateNode, BinaryNode, Kind, Node};

/// The names of the labels that are needed, or `None` for all labels.
pub(super) type NeededLabels = Option<Arc<[String]>>;

fn with_metadata_labels<'n>(names: impl IntoIterator<Item = &'n String>) -> Arc<[String]> {
    let metadata = [model::METRIC_NAME, model::TYPE_LABEL, model::UNIT_LABEL].map(str::to_owned);
    let mut names: Vec<String> = names.into_iter().cloned().chain(metadata).collect();
    names.sort_unstable();
    names.dedup();
    names.into()
}

impl<'a> Evaluator<'a> {
    /// Returns an evaluator whose consumer needs only `labels`.
    pub(super) fn with_needed_labels(&self, labels: Option<&'a Arc<[String]>>) -> Self {
        let select_options = SelectOptions {
            labels,
            ..self.select_options
        };
        Self {
            select_options,
            ..*self
        }
    }

    pub(super) fn labels_needed_by_aggregation(&self, aggregation: &AggregateNode) -> NeededLabels {
        (!aggregation.without && self.can_omit_labels(&aggregation.inner))
            .then(|| with_metadata_labels(&aggregation.labels))
    }

    /// Returns the labels that are needed of the left and right operand of a join, `and` or
    /// `unless`.
    pub(super) fn labels_needed_by_matching(
        &self,
        binary: &BinaryNode,
        matching: &VectorMatching,
    ) -> [NeededLabels; 2] {
        // A join that finds a conflict evaluates its operands again with all labels. That would
        // count their samples twice, and the result of another node can be consumed only once.
        let is_repeatable = |operand: &Node| {
            self.remote_results.borrow().is_empty()
                || operand.remote_part.is_some()
                || can_evaluate_expr_per_shard(operand)
        };
        if !matching.on
            || matching.fill_left.is_some()
            || matching.fill_right.is_some()
            || self.ctx.step_counts.is_some()
            || !is_repeatable(&binary.lhs)
            || !is_repeatable(&binary.rhs)
        {
            return [None, None];
        }

        let matched = with_metadata_labels(matching.labels.iter().chain(&matching.include));
        let kept = match self.select_options.labels {
            _ if matching.cardinality == Cardinality::OneToOne => Some(Arc::clone(&matched)),
            // Otherwise the results of different match groups could get the same labels.
            Some(needed) if !matching.labels.iter().any(is_metadata_label) => {
                Some(with_metadata_labels(needed.iter().chain(&*matched)))
            }
            _ => None,
        };
        let (left, right) = match matching.cardinality {
            Cardinality::OneToMany => (Some(matched), kept),
            _ => (kept, Some(matched)),
        };
        [
            left.filter(|_| self.can_omit_labels(&binary.lhs)),
            right.filter(|_| self.can_omit_labels(&binary.rhs)),
        ]
    }

    /// Whether `node` can be evaluated for a consumer that needs only some labels.
    pub(super) fn can_omit_labels(&self, node: &Node) -> bool {
        let keeps_series_apart = |input: &Node| {
            self.can_omit_labels(input) && !self.may_collide_after_name_removal(input)
        };
        let is_series_or_constant = |arg: &Node| match arg.value_type() {
            ValueType::Vector | ValueType::Matrix => keeps_series_apart(arg),
            ValueType::Scalar | ValueType::String => is_expr_independent_of_series_data(arg),
        };
        match &node.kind {
            _ if node.remote_part.is_some() => false,
            Kind::Select(_) | Kind::Matrix(..) => true,
            Kind::Call(call) => {
                use Action::{Clamp, ClampMax, ClampMin, Float, Histogram, Range, Round};
                matches!(
                    call.function.action,
                    Range(_) | Float(_) | Histogram(_) | Round | Clamp | ClampMin | ClampMax
                ) && call.args.iter().all(is_series_or_constant)
            }
            Kind::Binary(binary) => {
                let operands = [&binary.lhs, &binary.rhs];
                if operands.iter().all(|o| o.value_type() == ValueType::Vector) {
                    binary.op != promql::ast::BinaryOp::Or
                        && binary.matching.as_ref().is_some_and(|matching| matching.on)
                } else {
                    operands.into_iter().all(is_series_or_constant)
                }
            }
            _ => false,
        }
    }
}
