//! Decides which queries are first tried inline, on the async runtime's thread, because the round
//! trip to a compute thread takes longer than evaluating a few series. Only work that neither waits
//! nor computes for long may occupy a runtime thread, so an inline attempt is abandoned before it
//! does either.

use engine::EvalContext;
use promql::ast::{AggregateOp, Expr, ExprKind, Extended};

/// The maximum number of samples that a query may process inline on an async runtime thread. This
/// takes about one time slice of a compute thread.
pub(crate) const MAX_INLINE_SAMPLES: u64 = 16_384;
/// The maximum depth of an expression that may be evaluated inline on an async runtime thread.
const MAX_HEIGHT: usize = 4;

/// Whether `expr` may be tried on an async runtime thread: its cost is proportional to the data
/// that it reads, and its evaluation can be restarted.
pub(crate) fn may_run_on_async_runtime(expr: &Expr, context: &EvalContext) -> bool {
    context.step_counts.is_none() && is_cheap_to_evaluate(expr, MAX_HEIGHT)
}

fn is_cheap_to_evaluate(expr: &Expr, height: usize) -> bool {
    match &expr.kind {
        ExprKind::Number { .. } => true,
        ExprKind::Selector(selector) => {
            selector.extended == Extended::None && selector.modifiers.offset_expr.is_none()
        }
        // `count_values` is never cheap, because it can produce one output series for each input
        // sample.
        ExprKind::Aggregate(aggregate) if aggregate.op == AggregateOp::CountValues => false,
        ExprKind::Aggregate(_) | ExprKind::Binary(_) | ExprKind::Unary(..) | ExprKind::Paren(_) => {
            height > 1
                && expr
                    .children()
                    .into_iter()
                    .all(|child| is_cheap_to_evaluate(child, height - 1))
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_short_promql_expressions_over_instant_selectors_count_as_cheap() {
        let is_simple = |text| {
            is_cheap_to_evaluate(
                &promql::parse(text, &promql::ParseOptions::default()).unwrap(),
                MAX_HEIGHT,
            )
        };
        assert_eq!(
            ["up", "up == 0", "sum(a) / sum(-b)"].map(is_simple),
            [true; 3]
        );
        assert_eq!(
            ["up[1d]", "up[1d:1s]", "1 + abs(up)", "a + b + c + d + e"].map(is_simple),
            [false; 4]
        );
        assert!(!is_simple("count_values('value', up)"));
    }
}
