//! Distributed query evaluation: runs subexpressions on the nodes that hold their series, and
//! combines the results.
//!
//! [`plan_distributed_query()`] lowers an expression and extracts the parts that the pushdown table
//! ([`TABLE`]) allows to be pushed down. Each node runs its [`Part`]s over its local series
//! ([`evaluate_pushed_down_subexpressions()`]) and returns a [`Partial`]. Partials merge in any
//! order ([`Partial::merge`]), and [`Plan::evaluate_query_from_merged_partials`] evaluates the rest
//! over them. If a part cannot be split exactly, its series are transferred instead, so the result
//! is bit-identical to that of [`crate::evaluate_promql_query`] over all series, wherever they are.
//!
//! If a node hits an evaluation error (such as duplicate series), its partial reports it, and the
//! expression must be planned again with [`Pushdown::Nothing`]: over raw series, the error text is
//! exactly that of a local evaluation.
//!
//! Not here: the location of series and the transport (`query`).

mod broadcast;
mod fragment;
mod global_rules;
mod partial;
mod planner;
mod pushdown_table;
mod run;
pub(crate) mod shardable;
mod source;
mod text;

pub use fragment::{Fragment, LANGUAGE_VERSION};
pub use global_rules::{RecordedGaps, RegionMask, merge_samples_from_other_region};
pub use partial::Partial;
pub use pushdown_table::{PushdownRow, PushdownRule, TABLE};
pub use run::{
    Delegate, GroupValues, evaluate_pushed_down_subexpressions,
    evaluate_subexpressions_with_external_aggregation,
};

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::sync::Arc;

use model::seam::{QueryBudget, SeriesSource};
use model::{Failure, Matcher, StepGrid, TimeRange};
use promql::ast::{AggregateOp, Expr};

use crate::annotations::Annotations;
use crate::eval::{Evaluator, RemoteResults, SelectOptions, TypeLabels};
use crate::lower::lower_query_to_plan;
use crate::plan::{Kind, Node};
use crate::{EvalContext, EvalError, EvalResult};
use text::PartText;

/// How much of a query is pushed down to the nodes that hold the series.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pushdown {
    /// Pushes down aggregated many-to-one joins in addition to [`Pushdown::Everything`], at one
    /// extra round trip each: see [`Plan::broadcast_join_operand_plans`].
    Joins,
    /// Pushes down everything that the pushdown table allows. Requires that no series is split
    /// across nodes.
    Everything,
    /// Pushes down only the selectors, and transfers their raw series. Works even if a series has
    /// samples on several nodes.
    Nothing,
}

/// The kind of result that a pushed-down subexpression ([`Part`]) requests from a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PartKind {
    /// The node returns the raw samples of the series that match a selector.
    Series,
    /// The node evaluates an expression and returns one column of step values per result series.
    Columns,
    /// The node returns the partial aggregation state of each group.
    Groups,
}

impl PartKind {
    /// Returns the display name of this kind of pushed-down result.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Series => "series",
            Self::Columns => "columns",
            Self::Groups => "groups",
        }
    }
}

/// A subexpression of a query that is evaluated on the nodes that hold its series.
#[derive(Clone, Debug, PartialEq)]
pub struct Part {
    kind: PartKind,
    text: PartText,
    /// The evaluation steps. If the subexpression is inside a subquery, these are the subquery's
    /// steps.
    step_grid: StepGrid,
    /// The time range to read; only used for raw series.
    range: TimeRange,
    /// For a broadcast join, the evaluated "one" side of the join, encoded as a [`Partial`].
    input: Option<Arc<[u8]>>,
}

impl Part {
    /// Returns the kind of result that the pushed-down subexpression requests.
    pub fn kind(&self) -> PartKind {
        self.kind
    }

    /// Returns the canonical PromQL text of the pushed-down subexpression.
    pub fn promql_text(&self) -> &str {
        &self.text.text
    }

    /// Returns the steps at which the pushed-down subexpression is evaluated.
    pub fn step_grid(&self) -> StepGrid {
        self.step_grid
    }

    /// Returns the time range to read for a pushed-down selector ([`PartKind::Series`]).
    pub fn range(&self) -> TimeRange {
        self.range
    }
}

/// A distributed query plan: the subexpressions (parts) to push down, and the remaining expression
/// that the querying node (the root) evaluates.
#[derive(Debug)]
pub struct Plan {
    node: Node,
    grid: StepGrid,
    pushed_down_subexpressions: Vec<Part>,
    /// The index of each pushed-down broadcast join whose "one" side is not evaluated yet, with the
    /// plan that evaluates that side.
    inputs: VecDeque<(usize, Plan)>,
    longest_raw_selection_ms: i64,
}

/// Plans a distributed query: lowers `expr` and splits off the subexpressions that can be pushed
/// down.
///
/// # Errors
/// The errors of [`crate::evaluate_promql_query`] that do not depend on the data.
pub fn plan_distributed_query(
    expr: &Expr,
    grid: StepGrid,
    ctx: &EvalContext,
    pushdown: Pushdown,
) -> Result<Plan, EvalError> {
    plan_query_with_series_shared_across_nodes(expr, grid, ctx, pushdown, &|_| false)
}

/// Returns whether a series that matches a selector may be stored on several nodes or in several
/// regions.
pub type SharedSelectors<'a> = &'a dyn Fn(&[Matcher]) -> bool;

/// Plans a distributed query like [`plan_distributed_query()`], but transfers raw series for the
/// selectors whose series may be `shared` between nodes or regions.
///
/// # Errors
/// The same errors as [`plan_distributed_query()`].
pub fn plan_query_with_series_shared_across_nodes(
    expr: &Expr,
    grid: StepGrid,
    ctx: &EvalContext,
    pushdown: Pushdown,
    shared: SharedSelectors<'_>,
) -> Result<Plan, EvalError> {
    planner::split_into_pushdown_subexpressions(
        lower_query_to_plan(expr, grid, ctx)?,
        grid,
        ctx,
        pushdown,
        shared,
    )
}

impl Plan {
    /// Returns the subexpressions to push down. A node's [`Partial`] has one result for each, in
    /// this order.
    pub fn pushed_down_subexpressions(&self) -> &[Part] {
        &self.pushed_down_subexpressions
    }

    /// Returns the longest time range, in ms, of which one selector needs the raw samples. With
    /// [`Pushdown::Nothing`], that covers all selectors.
    pub fn longest_raw_selection_ms(&self) -> i64 {
        self.longest_raw_selection_ms
    }

    /// Formats the expression that the querying node evaluates, with the pushed-down subexpressions
    /// as `part_0`, `part_1` …; raw series appear as selectors.
    pub fn root_expression(&self) -> String {
        text::format_plan_with_placeholders(&self.node)
    }

    /// Creates an empty partial result for this plan, into which the nodes' partial results can be
    /// merged.
    pub fn empty_partial_result(&self, budget: &Arc<QueryBudget>) -> Partial {
        Partial::new_without_series(&self.pushed_down_subexpressions, budget)
    }

    /// Evaluates the root expression over the merged partials of all nodes.
    ///
    /// # Errors
    /// The same errors as [`crate::evaluate_promql_query`]. The partial must not have a
    /// [`Partial::error`].
    pub fn evaluate_query_from_merged_partials(
        self,
        merged: Partial,
        ctx: &EvalContext,
    ) -> Result<EvalResult, EvalError> {
        let (value, annotations) =
            self.evaluate_over_partial_results(merged, ctx, |eval, node| {
                eval.evaluate_root_expression(node)
            })?;
        Ok(EvalResult { value, annotations })
    }

    /// Returns the raw series of `merged` as a [`SeriesSource`], with the samples of equal series
    /// merged.
    /// Requires a plan that was made with [`Pushdown::Nothing`].
    ///
    /// # Errors
    /// Fails if `merged` is not the result of this plan's pushed-down subexpressions.
    pub fn merged_raw_series_source(
        &self,
        merged: Partial,
    ) -> Result<impl SeriesSource + use<>, EvalError> {
        Ok(merged
            .into_final_evaluation_inputs(&self.pushed_down_subexpressions)?
            .1)
    }

    fn evaluate_over_partial_results<T>(
        &self,
        merged: Partial,
        ctx: &EvalContext,
        evaluate_root: impl FnOnce(&Evaluator<'_>, &Node) -> Result<T, EvalError>,
    ) -> Result<(T, Annotations), EvalError> {
        let (remote_results, transferred) =
            merged.into_final_evaluation_inputs(&self.pushed_down_subexpressions)?;
        let annotations = RefCell::new(Annotations::default());
        let type_labels = Cell::new(TypeLabels::Allowed);
        let evaluator = Evaluator {
            source: &transferred as &dyn SeriesSource,
            ctx,
            annotations: &annotations,
            grid: self.grid,
            remote_results: &remote_results,
            sees_only_series_subset: false,
            type_labels: &type_labels,
            select_options: SelectOptions::default(),
        };

        let value = evaluate_root(&evaluator, &self.node)?;
        Ok((value, annotations.into_inner()))
    }
}

/// Returns the operator of a pushed-down aggregation ([`PartKind::Groups`]).
fn aggregation_operator_of_plan_node(node: &Node) -> Result<AggregateOp, Failure> {
    match &node.kind {
        Kind::Aggregate(group) => Ok(group.op),
        _ => Err(Failure::new(
            model::Code::Invalid,
            "a part of kind groups is not an aggregation",
        )),
    }
}

/// Returns an empty list of results from other nodes, for evaluating a query that pushes no
/// subexpression down to them.
pub(crate) fn empty_pushdown_results() -> RemoteResults {
    RefCell::new(Vec::new())
}
