//! Decides whether each step of a range query has the same result whatever the query's other steps
//! are. Only then can the steps of separate evaluations be joined.

use promql::ast::{Expr, ExprKind, Modifiers};
use promql::functions::{Action, HistogramFn, RangeFn};

use crate::EvalContext;

/// The finding that the steps of a query are independent of each other.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StepIndependence {
    /// Whether some expressions are evaluated at other times than the query's steps.
    pub has_subquery: bool,
}

/// Checks that the values, annotations and errors of a range query over `expr` with steps of
/// `step_ms` are the union of those of its steps. Otherwise returns what may prevent that.
pub fn check_step_independence(
    expr: &Expr,
    step_ms: i64,
    ctx: &EvalContext,
) -> Result<StepIndependence, &'static str> {
    if ctx.features.delayed_name_removal {
        // Whether a series keeps its name is decided once for all steps.
        return Err("delayed name removal is enabled");
    }
    let mut checker = Checker {
        default_subquery_step_ms: ctx.subquery_step_ms,
        found: StepIndependence::default(),
    };
    checker.check_expr(expr, step_ms)?;
    Ok(checker.found)
}

struct Checker {
    default_subquery_step_ms: i64,
    found: StepIndependence,
}

const DURATION_EXPRESSION: &str = "the query has a duration expression";

impl Checker {
    fn check_expr(&mut self, expr: &Expr, mut step_ms: i64) -> Result<(), &'static str> {
        match &expr.kind {
            ExprKind::Selector(selector) => check_modifiers(&selector.modifiers)?,
            ExprKind::Matrix(matrix) if matrix.range_expr.is_some() => {
                return Err(DURATION_EXPRESSION);
            }
            ExprKind::Matrix(matrix) => return check_modifiers(&matrix.selector.modifiers),
            ExprKind::Subquery(subquery) => {
                check_modifiers(&subquery.modifiers)?;
                if subquery.range_expr.is_some() || subquery.step_expr.is_some() {
                    return Err(DURATION_EXPRESSION);
                }
                // The subquery is also evaluated between its windows, and may fail or warn there.
                if subquery.range_ms < step_ms {
                    return Err("the range of a subquery is shorter than the step");
                }
                self.found.has_subquery = true;
                step_ms = match subquery.step_ms {
                    0 => self.default_subquery_step_ms,
                    step_ms => step_ms,
                };
            }
            ExprKind::Call(call) => match call.function.action {
                Action::Query(_) => return Err("the query uses start(), end(), range() or step()"),
                Action::Info => return Err("the query uses info()"),
                Action::Histogram(HistogramFn::Count | HistogramFn::Sum | HistogramFn::Avg)
                    if !call
                        .args
                        .iter()
                        .all(|arg| is_selector(arg) || has_only_rates(arg)) =>
                {
                    // The counter reset hint of a sample then depends on whether the one before it
                    // was read, and conflicting hints cause a warning.
                    return Err("the query combines native histograms that are not rates");
                }
                _ => {}
            },
            // Parameters are validated by their extremes over all steps.
            ExprKind::Aggregate(aggregate) if !aggregate.param.iter().all(is_constant) => {
                return Err("the parameter of an aggregation is not a constant");
            }
            _ => {}
        }
        let mut children = expr.children().into_iter();
        children.try_for_each(|child| self.check_expr(child, step_ms))
    }
}

fn check_modifiers(modifiers: &Modifiers) -> Result<(), &'static str> {
    if modifiers.at.is_some() {
        return Err("the query has an @ modifier");
    }
    modifiers
        .offset_expr
        .as_ref()
        .map_or(Ok(()), |_| Err(DURATION_EXPRESSION))
}

fn is_constant(expr: &Expr) -> bool {
    match expr.kind {
        ExprKind::Selector(_) | ExprKind::Matrix(_) | ExprKind::Call(_) => false,
        _ => expr.children().into_iter().all(is_constant),
    }
}

fn is_selector(expr: &Expr) -> bool {
    matches!(expr.kind, ExprKind::Selector(_))
}

/// Whether all selectors of `expr` are arguments of functions that return gauge histograms.
fn has_only_rates(expr: &Expr) -> bool {
    match &expr.kind {
        ExprKind::Selector(_) | ExprKind::Matrix(_) => false,
        ExprKind::Call(call)
            if matches!(
                call.function.action,
                Action::Range(RangeFn::Rate | RangeFn::Increase | RangeFn::Irate)
            ) && call
                .args
                .iter()
                .all(|arg| matches!(arg.kind, ExprKind::Matrix(_))) =>
        {
            true
        }
        _ => expr.children().into_iter().all(has_only_rates),
    }
}
