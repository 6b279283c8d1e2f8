//! Evaluates a fragment's parts over the series of one node.

use std::cell::RefCell;

use model::seam::{SelectRequest, SeriesData, SeriesSource};
use model::{Code, Failure, Labels};

use super::partial::{PartResult, Partial};
use super::{Part, PartKind, nothing_found, operator};
use crate::annotations::Annotations;
use crate::column::{ABSENT, Charge};
use crate::eval::{Evaluator, RemoteResult, SelectOptions, with_types};
use crate::groups::Groups;
use crate::plan::Kind;
use crate::steps::StepCounts;
use crate::{EvalContext, EvalError};

/// Evaluates `parts` over `source`. Of `ctx` it matters whose series, the lookback, the features, and the budget.
/// `order` tells the partials of several places apart when they may hold samples of the same series: of two samples of
/// a series at the same time, that of the lowest order stays.
///
/// # Errors
/// When the source or the budget fail, or the parts are none. An error of evaluation is no error here but a partial
/// that says so.
pub fn run(
    parts: &[Part],
    source: &dyn SeriesSource,
    ctx: &EvalContext,
    order: u32,
) -> Result<Partial, Failure> {
    run_delegated(parts, source, ctx, order, &|_| Ok(None))
}

/// A share of one group of an aggregation, with one entry for each step.
#[derive(Debug)]
pub struct GroupValues {
    /// The labels of the group.
    pub labels: Labels,
    /// The sum, minimum or maximum.
    pub values: Vec<Option<f64>>,
    /// The number of series. Only `avg` and `count` need more than whether there are any.
    pub members: Vec<u32>,
}

/// Has another engine evaluate a `sum`, `avg`, `min`, `max`, `count` or `group`; `None` if it cannot.
pub type Delegate<'a> = &'a dyn Fn(&Part) -> Result<Option<Vec<GroupValues>>, Failure>;

fn delegated(part: &Part, all: Vec<GroupValues>, ctx: &EvalContext) -> Result<PartResult, EvalError> {
    let op = operator(&part.text.open().map_err(Failure::invalid)?)?;
    let mut groups = Groups::new(op, part.grid.count, &ctx.budget);
    for GroupValues { labels, values, members } in all {
        let floats: Vec<f64> = values.into_iter().map(|value| value.unwrap_or(ABSENT)).collect();
        groups.group(labels.as_bytes())?.state.add_aggregated(op, &floats, &members);
    }
    Ok(PartResult::Found(RemoteResult::Groups(groups)))
}

/// As [`run`], but offers each aggregation to `delegate` first.
///
/// # Errors
/// As [`run`], and those of `delegate`.
pub fn run_delegated(
    parts: &[Part],
    source: &dyn SeriesSource,
    ctx: &EvalContext,
    order: u32,
    delegate: Delegate<'_>,
) -> Result<Partial, Failure> {
    let before = ctx.budget.samples();
    let mut partial = Partial::empty();
    for part in parts {
        let notes = RefCell::new(Annotations::default());
        let groups = if part.kind == PartKind::Groups { delegate(part)? } else { None };
        match groups.map_or_else(|| one(part, source, ctx, order, &notes), |all| delegated(part, all, ctx)) {
            Ok(found) => partial.push(found, notes.into_inner()),
            Err(EvalError::Source(failure)) => return Err(failure),
            Err(error) => {
                partial.fail(error.to_string());
                break;
            }
        }
    }
    partial.count(ctx.budget.samples() - before, ctx.budget.peak_bytes());
    partial.count_steps(ctx.steps.as_deref().map(StepCounts::counts).unwrap_or_default());
    Ok(partial)
}

fn one(
    part: &Part,
    source: &dyn SeriesSource,
    ctx: &EvalContext,
    order: u32,
    notes: &RefCell<Annotations>,
) -> Result<PartResult, EvalError> {
    let invalid = |what: String| {
        let text = format!("failed to parse a query part: {what}: {}", part.text.text);
        EvalError::Source(Failure::new(Code::Invalid, text))
    };
    if part.kind == PartKind::Series {
        return series(part, source, ctx, order, invalid);
    }
    with_types(notes, |types| {
        let mut node = part.text.open().map_err(invalid)?;
        let found = match &part.input {
            Some(input) => super::broadcast::open(part, input, &mut node, ctx)?,
            None => nothing_found(),
        };
        let reading = SelectOptions::default();
        let evaluator =
            Evaluator { source, ctx, notes, grid: part.grid, found: &found, is_part: true, types, reading };
        if part.kind == PartKind::Columns {
            return Ok(PartResult::Found(RemoteResult::Columns(evaluator.vector(&node)?)));
        }
        match &node.kind {
            Kind::Aggregate(group) => {
                evaluator.admit()?;
                Ok(PartResult::Found(RemoteResult::Groups(evaluator.groups(group)?)))
            }
            _ => Err(invalid("not an aggregation".into())),
        }
    })
}

fn series(
    part: &Part,
    source: &dyn SeriesSource,
    ctx: &EvalContext,
    order: u32,
    invalid: impl Fn(String) -> EvalError,
) -> Result<PartResult, EvalError> {
    let matchers = promql::parse_selector(&part.text.text, &promql::ParseOptions::ALL)
        .map_err(|e| invalid(e.to_string()))?;
    let request =
        SelectRequest { tenant: ctx.tenant.clone(), matchers, range: part.range, budget: ctx.budget.clone() };
    let mut charge = Charge::new(&ctx.budget);
    let mut all = Vec::new();
    let mut iter = source.select(&request)?;
    let mut data = SeriesData::default();
    while iter.next_series(&mut data)? {
        ctx.budget.check()?;
        if !data.stamps.is_empty() {
            charge.take(super::partial::series_bytes(&data))?;
            all.push((order, std::mem::take(&mut data)));
        }
    }
    Ok(PartResult::Series(all, charge))
}
