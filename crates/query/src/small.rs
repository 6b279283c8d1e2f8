//! Which queries are evaluated where they arrive: handing one to a thread for computing and back takes longer than the newest
//! values of a few series do. Only what neither waits nor computes for long may keep a thread of the runtime.

use std::sync::Arc;

use engine::EvalContext;
use model::StepGrid;
use model::seam::{SelectRequest, SeriesSource};
use promql::ast::{Expr, ExprKind, Extended};

use crate::candidates::{self, Need};

/// Series of a selector, at most.
const SERIES: usize = 32;
/// Height of the expression, at most.
const HEIGHT: usize = 4;

/// Whether `expr` is made of operators and aggregations over the newest values of few series, which `source` has in memory.
pub(crate) fn is_small(
    expr: &Expr,
    grid: StepGrid,
    source: &dyn SeriesSource,
    context: &EvalContext,
) -> bool {
    let is_in_memory = |need: &Need<'_>| {
        let request = SelectRequest {
            tenant: context.tenant.clone(),
            matchers: need.matchers.to_vec(),
            range: need.range,
            budget: Arc::clone(&context.budget),
        };
        source.newest_in_memory(&request, SERIES).is_some()
    };
    let EvalContext { end_ms, lookback_ms, subquery_step_ms, is_instant, .. } = *context;
    is_instant
        && is_plain(expr, HEIGHT)
        && candidates::needs(expr, grid, end_ms, lookback_ms, subquery_step_ms).iter().all(is_in_memory)
}

fn is_plain(expr: &Expr, height: usize) -> bool {
    match &expr.kind {
        ExprKind::Number { .. } => true,
        ExprKind::Selector(selector) => {
            selector.extended == Extended::None && selector.modifiers.offset_expr.is_none()
        }
        ExprKind::Aggregate(_) | ExprKind::Binary(_) | ExprKind::Unary(..) | ExprKind::Paren(_) => {
            height > 1 && expr.children().into_iter().all(|child| is_plain(child, height - 1))
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_short_expressions_over_newest_values_are_plain() {
        let plain = |text| is_plain(&promql::parse(text, &promql::ParseOptions::default()).unwrap(), HEIGHT);
        assert_eq!(["up", "up == 0", "sum(a) / sum(-b)"].map(plain), [true; 3]);
        assert_eq!(["up[1d]", "up[1d:1s]", "1 + abs(up)", "a + b + c + d + e"].map(plain), [false; 4]);
    }
}
