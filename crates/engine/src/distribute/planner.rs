//! Splits a query plan into the subexpressions to push down, by walking it and consulting the
//! pushdown table.

use std::collections::VecDeque;

use model::{Matcher, StepGrid, TimeRange};
use promql::ast::{Extended, ValueType};
use promql::functions::Action;

use super::pushdown_table::{PushdownRule, pushdown_rule_for_promql_construct};
use super::shardable::{can_evaluate_aggregation_input_per_shard, can_evaluate_expr_per_shard};
use super::text::{PartText, format_selector};
use super::{Part, PartKind, Plan, Pushdown, SharedSelectors, broadcast};
use crate::eval::{info_matchers, subquery_evaluation_steps, time_modifiers_for_info_function};
use crate::plan::{Kind, Node, Select};
use crate::{EvalContext, EvalError};

struct Planner<'c> {
    ctx: &'c EvalContext,
    pushdown: Pushdown,
    shared: SharedSelectors<'c>,
    parts: Vec<Part>,
    inputs: VecDeque<(usize, Plan)>,
    longest_raw_selection_ms: i64,
}

/// Splits off each subexpression of `node` that can be pushed down to other nodes, and marks it as
/// remote.
pub(super) fn split_into_pushdown_subexpressions(
    mut node: Node,
    grid: StepGrid,
    ctx: &EvalContext,
    pushdown: Pushdown,
    shared: SharedSelectors<'_>,
) -> Result<Plan, EvalError> {
    let mut planner = Planner {
        ctx,
        pushdown,
        shared,
        parts: Vec::new(),
        inputs: VecDeque::new(),
        longest_raw_selection_ms: 0,
    };
    planner.push_down_expression(&mut node, grid)?;
    Ok(Plan {
        node,
        grid,
        pushed_down_subexpressions: planner.parts,
        inputs: planner.inputs,
        longest_raw_selection_ms: planner.longest_raw_selection_ms,
    })
}

impl Planner<'_> {
    fn push_down_expression(&mut self, node: &mut Node, grid: StepGrid) -> Result<(), EvalError> {
        let grid = if node.evaluate_once && grid.count > 1 {
            StepGrid { count: 1, ..grid }
        } else {
            grid
        };
        if self.pushdown != Pushdown::Nothing
            && node.value_type() == ValueType::Vector
            && !self.has_selector_that_needs_raw_series(node)
        {
            let kind = match &node.kind {
                _ if can_evaluate_expr_per_shard(node) => Some(PartKind::Columns),
                Kind::Aggregate(aggregation)
                    if can_evaluate_aggregation_input_per_shard(aggregation) =>
                {
                    match pushdown_rule_for_promql_construct(aggregation.op.as_str()) {
                        PushdownRule::Partial => Some(PartKind::Groups),
                        PushdownRule::Candidates => Some(PartKind::Columns),
                        _ => None,
                    }
                }
                _ => None,
            };

            let mut pushed = kind.and_then(|kind| Some((kind, PartText::from_plan_node(node)?)));
            if pushed.is_none()
                && self.pushdown == Pushdown::Joins
                && let Some((text, side)) = broadcast::extract_join_operand_to_broadcast(node)
            {
                self.inputs.push_back((
                    self.parts.len(),
                    split_into_pushdown_subexpressions(
                        side,
                        grid,
                        self.ctx,
                        Pushdown::Everything,
                        self.shared,
                    )?,
                ));
                pushed = Some((PartKind::Groups, text));
            }

            if let Some((kind, text)) = pushed {
                node.remote_part = Some(self.parts.len());
                let range = TimeRange { after: 0, until: 0 };
                self.parts.push(Part {
                    kind,
                    text,
                    step_grid: grid,
                    range,
                    input: None,
                });
                return Ok(());
            }
        }
        self.push_down_child_expressions(node, grid)
    }

    fn has_selector_that_needs_raw_series(&self, node: &Node) -> bool {
        let reads = |node| self.has_selector_that_needs_raw_series(node);
        match &node.kind {
            Kind::Number(_) | Kind::Text(_) | Kind::Bytes(_) => false,
            // Other nodes know nothing of a restriction that is not part of the selector.
            Kind::Select(select) | Kind::Matrix(select, _) => {
                (self.shared)(&select.matchers)
                    || !self.ctx.restriction.is_part_of(&select.matchers)
            }
            Kind::Subquery(sub) => reads(&sub.inner),
            Kind::Call(call) => call.args.iter().any(reads),
            Kind::Aggregate(aggregation) => {
                reads(&aggregation.inner) || aggregation.param.iter().any(reads)
            }
            Kind::Binary(binary) => reads(&binary.lhs) || reads(&binary.rhs),
            Kind::Negate(inner) | Kind::Plus(inner) => reads(inner),
        }
    }

    fn push_down_child_expressions(
        &mut self,
        node: &mut Node,
        grid: StepGrid,
    ) -> Result<(), EvalError> {
        match &mut node.kind {
            Kind::Number(_) | Kind::Text(_) | Kind::Bytes(_) => Ok(()),
            Kind::Select(select) => {
                let range = selector_time_range(select, None, grid, self.ctx.lookback_ms);
                self.add_raw_series_request_to_plan(&select.matchers, range, grid);
                Ok(())
            }
            Kind::Matrix(select, range_ms) => {
                let range =
                    selector_time_range(select, Some(*range_ms), grid, self.ctx.lookback_ms);
                self.add_raw_series_request_to_plan(&select.matchers, range, grid);
                Ok(())
            }
            Kind::Subquery(sub) => match subquery_evaluation_steps(sub, grid) {
                None => Ok(()),
                Some(grid) => self.push_down_expression(&mut sub.inner, grid),
            },
            Kind::Call(call) if call.function.action == Action::Info => {
                let matchers = info_matchers(call)?;
                let shift = time_modifiers_for_info_function(call);
                let range = TimeRange {
                    after: shift
                        .evaluation_time_for_step(grid.start)
                        .saturating_sub(self.ctx.lookback_ms),
                    until: shift.evaluation_time_for_step(grid.last_step_time()),
                };
                self.add_raw_series_request_to_plan(&matchers, range, grid);
                call.args
                    .first_mut()
                    .map_or(Ok(()), |base| self.push_down_expression(base, grid))
            }
            Kind::Call(call) => call
                .args
                .iter_mut()
                .try_for_each(|arg| self.push_down_expression(arg, grid)),
            Kind::Aggregate(aggregation) => {
                if let Some(param) = &mut aggregation.param {
                    self.push_down_expression(param, grid)?;
                }
                self.push_down_expression(&mut aggregation.inner, grid)
            }
            Kind::Binary(binary) => {
                self.push_down_expression(&mut binary.lhs, grid)?;
                self.push_down_expression(&mut binary.rhs, grid)
            }
            Kind::Negate(inner) | Kind::Plus(inner) => self.push_down_expression(inner, grid),
        }
    }

    /// Adds requests for the raw series of a selector that the restriction allows.
    fn add_raw_series_request_to_plan(
        &mut self,
        matchers: &[Matcher],
        range: TimeRange,
        grid: StepGrid,
    ) {
        for matchers in self.ctx.restriction.restrict_selector(matchers) {
            self.add_raw_part(&matchers, range, grid);
        }
    }

    /// Adds a part for the raw series of a selector, or widens the time range of an existing one.
    fn add_raw_part(&mut self, matchers: &[Matcher], range: TimeRange, grid: StepGrid) {
        let length = range.until.saturating_sub(range.after);
        self.longest_raw_selection_ms = self.longest_raw_selection_ms.max(length);

        let text = PartText {
            text: format_selector(matchers),
            spans: Vec::new(),
            counts_only: false,
        };
        let has_same_selector =
            |part: &&mut Part| part.kind == PartKind::Series && part.text == text;
        if let Some(part) = self.parts.iter_mut().find(has_same_selector) {
            part.range.after = part.range.after.min(range.after);
            part.range.until = part.range.until.max(range.until);
            return;
        }
        self.parts.push(Part {
            kind: PartKind::Series,
            text,
            step_grid: grid,
            range,
            input: None,
        });
    }
}

/// Returns the time range of the samples that a selector reads.
fn selector_time_range(
    select: &Select,
    range_ms: Option<i64>,
    grid: StepGrid,
    lookback: i64,
) -> TimeRange {
    let first = select.time.evaluation_time_for_step(grid.start);
    let last = select.time.evaluation_time_for_step(grid.last_step_time());
    let extended = select.extended != Extended::None;
    let look_back = match range_ms {
        None => lookback,
        Some(range) if extended => range.saturating_add(lookback),
        Some(range) => range,
    };
    let look_ahead = if select.extended == Extended::Smoothed {
        lookback
    } else {
        0
    };
    TimeRange {
        after: first.saturating_sub(look_back),
        until: last.saturating_add(look_ahead),
    }
}
