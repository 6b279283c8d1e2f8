//! Evaluates the pushed-down subexpressions of a query over the series of one node.

use std::cell::RefCell;

use model::seam::{SelectRequest, SeriesData, SeriesSource};
use model::{Code, Failure, Labels};

use super::partial::{PartResult, Partial};
use super::{Part, PartKind, aggregation_operator_of_plan_node, empty_pushdown_results};
use crate::annotations::Annotations;
use crate::column::{ABSENT, Charge};
use crate::eval::{
    Evaluator, RemoteResult, SelectOptions, evaluate_with_retry_on_type_or_unit_labels,
};
use crate::groups::Groups;
use crate::plan::Kind;
use crate::steps::StepCounts;
use crate::{EvalContext, EvalError};

/// Evaluates the pushed-down query subexpressions `parts` over the series of `source`, with the
/// tenant, lookback, features and resource budget of `ctx`.
///
/// `rank` is the priority of this result when it is merged with those of other nodes that may hold
/// the same series: of two samples with the same timestamp, the one with the lower rank wins.
///
/// # Errors
/// If the source or the budget fails, or a part is invalid. An evaluation error is not returned
/// here, but reported in [`Partial::error`].
pub fn evaluate_pushed_down_subexpressions(
    parts: &[Part],
    source: &dyn SeriesSource,
    ctx: &EvalContext,
    rank: u32,
) -> Result<Partial, Failure> {
    evaluate_subexpressions_with_external_aggregation(parts, source, ctx, rank, &|_| Ok(None))
}

/// One node's partial result for one group of a PromQL aggregation, with one entry per query step.
#[derive(Debug)]
pub struct GroupValues {
    /// The grouping labels of the aggregation group.
    pub labels: Labels,
    /// The group's sum, minimum or maximum at each step, depending on the aggregation.
    pub values: Vec<Option<f64>>,
    /// The number of series at each step. Only `avg` and `count` need the exact number; the others
    /// only whether it is zero.
    pub members: Vec<u32>,
}

/// Evaluates a `sum`, `avg`, `min`, `max`, `count` or `group` in another engine. Returns `None` if
/// that is not possible.
pub type Delegate<'a> = &'a dyn Fn(&Part) -> Result<Option<Vec<GroupValues>>, Failure>;

fn convert_external_aggregation_result(
    part: &Part,
    group_values: Vec<GroupValues>,
    ctx: &EvalContext,
) -> Result<PartResult, EvalError> {
    let op =
        aggregation_operator_of_plan_node(&part.text.to_plan_node().map_err(Failure::invalid)?)?;
    let mut groups = Groups::new(op, part.step_grid.count, &ctx.budget);
    for GroupValues {
        labels,
        values,
        members,
    } in group_values
    {
        let floats: Vec<f64> = values
            .into_iter()
            .map(|value| value.unwrap_or(ABSENT))
            .collect();
        groups
            .get_or_create_group_accumulator(labels.as_bytes(), 0..part.step_grid.count)?
            .state
            .add_preaggregated_values(op, &floats, &members);
    }
    Ok(PartResult::Evaluated(RemoteResult::Groups(groups)))
}

/// Evaluates the subexpressions `parts` like [`evaluate_pushed_down_subexpressions`], but first
/// offers each aggregation to `delegate`, which may compute it in another engine.
///
/// # Errors
/// The errors of [`evaluate_pushed_down_subexpressions`] and of `delegate`.
pub fn evaluate_subexpressions_with_external_aggregation(
    parts: &[Part],
    source: &dyn SeriesSource,
    ctx: &EvalContext,
    rank: u32,
    delegate: Delegate<'_>,
) -> Result<Partial, Failure> {
    let samples_before = ctx.budget.samples_read();
    let mut partial = Partial::empty();

    for part in parts {
        let annotations = RefCell::new(Annotations::default());
        let groups = if part.kind == PartKind::Groups {
            delegate(part)?
        } else {
            None
        };
        match groups.map_or_else(
            || evaluate_pushed_down_subexpression(part, source, ctx, rank, &annotations),
            |values| convert_external_aggregation_result(part, values, ctx),
        ) {
            Ok(result) => partial.push_subexpression_result(result, annotations.into_inner()),
            Err(EvalError::Source(failure)) => return Err(failure),
            Err(error) => {
                partial.set_error(error.to_string());
                break;
            }
        }
    }

    partial.set_stats(
        ctx.budget.samples_read().saturating_sub(samples_before),
        ctx.budget.peak_bytes(),
    );
    partial.set_samples_per_step(
        ctx.step_counts
            .as_deref()
            .map(StepCounts::sample_counts_by_step)
            .unwrap_or_default(),
    );
    Ok(partial)
}

fn evaluate_pushed_down_subexpression(
    part: &Part,
    source: &dyn SeriesSource,
    ctx: &EvalContext,
    rank: u32,
    annotations: &RefCell<Annotations>,
) -> Result<PartResult, EvalError> {
    let invalid = |reason: String| {
        let text = format!("failed to parse a query part: {reason}: {}", part.text.text);
        EvalError::Source(Failure::new(Code::Invalid, text))
    };
    if part.kind == PartKind::Series {
        return read_raw_series(part, source, ctx, rank, invalid);
    }

    evaluate_with_retry_on_type_or_unit_labels(annotations, &ctx.budget, |type_labels| {
        let mut node = part.text.to_plan_node().map_err(invalid)?;
        let remote_results = match &part.input {
            Some(input) => {
                super::broadcast::attach_broadcast_result_to_join(part, input, &mut node, ctx)?
            }
            None => empty_pushdown_results(),
        };
        let select_options = SelectOptions::default();
        let evaluator = Evaluator {
            source,
            ctx,
            annotations,
            grid: part.step_grid,
            remote_results: &remote_results,
            sees_only_series_subset: true,
            type_labels,
            select_options,
        };

        if part.kind == PartKind::Columns {
            return Ok(PartResult::Evaluated(RemoteResult::Columns(
                evaluator.evaluate_and_collect_vector(&node)?,
            )));
        }
        match &node.kind {
            Kind::Aggregate(aggregation) => {
                evaluator.check_query_time_and_memory_limits()?;
                Ok(PartResult::Evaluated(RemoteResult::Groups(
                    evaluator.compute_partial_aggregates(aggregation)?,
                )))
            }
            _ => Err(invalid("not an aggregation".into())),
        }
    })
}

fn read_raw_series(
    part: &Part,
    source: &dyn SeriesSource,
    ctx: &EvalContext,
    rank: u32,
    invalid: impl Fn(String) -> EvalError,
) -> Result<PartResult, EvalError> {
    let matchers = promql::parse_selector(&part.text.text, &promql::ParseOptions::ALL)
        .map_err(|e| invalid(e.to_string()))?;
    let request = SelectRequest {
        tenant: ctx.tenant.clone(),
        matchers,
        range: part.range,
        budget: ctx.budget.clone(),
    };

    let mut charge = Charge::new(&ctx.budget);
    let mut series = Vec::new();
    let mut iter = source.select(&request)?;
    let mut data = SeriesData::default();
    while iter.next_series(&mut data)? {
        ctx.budget.check_cancellation_and_limits()?;
        if !data.timestamps.is_empty() {
            charge.reserve_memory(super::partial::series_memory_bytes(&data))?;
            series.push((rank, std::mem::take(&mut data)));
            // The querying node counts these series when it evaluates them.
            ctx.budget
                .limits()
                .check_series_count(series.len() as u64)?;
        }
    }
    Ok(PartResult::Series(series, charge))
}
