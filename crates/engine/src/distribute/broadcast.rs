//! Broadcast joins: in `sum(many * on (…) group_left one)`, the side `one` is evaluated first, over
//! all nodes, and its result is sent to each of them. The nodes then return aggregated groups
//! instead of all series of `many`.

use std::sync::Arc;

use model::{Code, Failure, METRIC_NAME, Matcher};
use promql::ast::{Cardinality, Extended};

use super::partial::PartResult;
use super::pushdown_table::{PushdownRule, pushdown_rule_for_promql_construct};
use super::shardable::{can_evaluate_expr_per_shard, is_expr_independent_of_series_data};
use super::text::PartText;
use super::{Part, PartKind, Partial, Plan};
use crate::eval::{RemoteResult, RemoteResults};
use crate::plan::{Kind, Node, Select, TimeShift};
use crate::{EvalContext, EvalError};

/// The maximum total size in bytes of the join operands that one query plan sends to all nodes.
/// Larger operands are not broadcast.
const MAX_INPUT_BYTES: usize = 4 << 20;

/// Returns the "one" side of the join to broadcast, if `node` aggregates a many-to-one join whose
/// "many" side can be pushed down.
fn join_operand_to_broadcast(node: &mut Node) -> Option<&mut Node> {
    let Kind::Aggregate(aggregation) = &mut node.kind else {
        return None;
    };
    if pushdown_rule_for_promql_construct(aggregation.op.as_str()) != PushdownRule::Partial
        || !aggregation
            .param
            .as_ref()
            .is_none_or(is_expr_independent_of_series_data)
    {
        return None;
    }

    let Kind::Binary(binary) = &mut aggregation.inner.kind else {
        return None;
    };
    // A join with a `fill` modifier cannot be evaluated separately on each node: a series without a
    // match on one node, which would be filled in, may have a match on another.
    let matching = binary
        .matching
        .as_ref()
        .filter(|m| m.fill_left.is_none() && m.fill_right.is_none())?;
    let (many, one) = match matching.cardinality {
        Cardinality::ManyToOne => (&binary.lhs, &mut binary.rhs),
        Cardinality::OneToMany => (&binary.rhs, &mut binary.lhs),
        _ => return None,
    };
    can_evaluate_expr_per_shard(many).then_some(one)
}

/// Replaces the "one" side of the many-to-one join in `node` with a placeholder, so that it can be
/// broadcast to all nodes. Returns the text of the remaining expression and the removed side, or
/// `None` with `node` unchanged.
pub(super) fn extract_join_operand_to_broadcast(node: &mut Node) -> Option<(PartText, Node)> {
    let side = join_operand_to_broadcast(node)?;
    let matchers = vec![Matcher::equal(METRIC_NAME, "input")];
    let select = Select {
        matchers,
        time: TimeShift {
            at: None,
            offset: 0,
        },
        extended: Extended::None,
        histogram_stats_only: false,
    };
    let placeholder = Node {
        kind: Kind::Select(select),
        span: side.span,
        evaluate_once: false,
        is_ordered: false,
        remote_part: None,
    };

    let removed = std::mem::replace(side, placeholder);
    let Some(text) = PartText::from_plan_node(node) else {
        *join_operand_to_broadcast(node)? = removed;
        return None;
    };
    Some((text, removed))
}

/// Makes `node`, the plan of the pushed-down subexpression `part`, read the "one" side of its
/// many-to-one join from `input`, the result that was broadcast to all nodes. Returns the decoded
/// input.
pub(super) fn attach_broadcast_result_to_join(
    part: &Part,
    input: &[u8],
    node: &mut Node,
    ctx: &EvalContext,
) -> Result<RemoteResults, EvalError> {
    let side = join_operand_to_broadcast(node)
        .ok_or_else(|| Failure::new(Code::Invalid, "a part with an input is not a join"))?;
    side.remote_part = Some(0);
    let columns = [Part {
        kind: PartKind::Columns,
        ..part.clone()
    }];
    let mut reader = crate::encoding::Reader::new(input);
    let partial = Partial::decode_results(&mut reader, &columns, &ctx.budget)?;
    reader.ensure_no_trailing_bytes()?;
    Ok(partial.into_final_evaluation_inputs(&columns)?.0)
}

impl Plan {
    /// Returns the plans of the join operands whose results are broadcast to all nodes. The result
    /// of each must be passed to [`Plan::evaluate_broadcast_join_operand`] before the pushed-down
    /// subexpressions are sent to the nodes.
    pub fn broadcast_join_operand_plans(&self) -> impl ExactSizeIterator<Item = &Self> {
        self.inputs.iter().map(|(_, plan)| plan)
    }

    /// Removes the first of [`Plan::broadcast_join_operand_plans`], evaluates it over the `merged`
    /// partial results of all nodes, and attaches the result to its join.
    ///
    /// Returns `false` if that side is too large or has an evaluation error. The expression must
    /// then be planned again with [`super::Pushdown::Everything`].
    ///
    /// # Errors
    /// If the budget stops the evaluation.
    pub fn evaluate_broadcast_join_operand(
        &mut self,
        merged: Partial,
        ctx: &EvalContext,
    ) -> Result<bool, Failure> {
        let Some((part_index, side)) = self.inputs.pop_front().filter(|_| merged.error().is_none())
        else {
            return Ok(false);
        };

        let (columns, annotations) =
            match side.evaluate_over_partial_results(merged, ctx, |eval, node| {
                eval.evaluate_and_collect_vector(node)
            }) {
                Ok(result) => result,
                Err(EvalError::Source(failure)) => return Err(failure),
                Err(_) => return Ok(false),
            };

        let mut input = Partial::empty();
        input.push_subexpression_result(
            PartResult::Evaluated(RemoteResult::Columns(columns)),
            annotations,
        );
        self.pushed_down_subexpressions[part_index].input = Some(Arc::from(input.encode()));

        let bytes: usize = self
            .pushed_down_subexpressions
            .iter()
            .flat_map(|part| &part.input)
            .map(|input| input.len())
            .sum();
        Ok(bytes <= MAX_INPUT_BYTES)
    }
}
