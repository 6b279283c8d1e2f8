//! Decides which queries are tried inline, because the round trip to a compute thread takes longer than evaluating a few
//! series. Only work that neither waits nor computes for long may occupy a runtime thread; an attempt is abandoned before it
//! would.

use engine::EvalContext;
use promql::ast::{AggregateOp, Expr, ExprKind, Extended};

/// The work that a try may do, in samples: about as long as a slice of a thread for computing.
pub(crate) const ALLOWANCE: u64 = 16_384;
/// Height of the expression, at most.
const HEIGHT: usize = 4;

/// Whether the work for `expr` is in proportion to what it reads, and can be begun again.
pub(crate) fn may_be_small(expr: &Expr, context: &EvalContext) -> bool {
    context.steps.is_none() && is_plain(expr, HEIGHT)
}

fn is_plain(expr: &Expr, height: usize) -> bool {
    match &expr.kind {
        ExprKind::Number { .. } => true,
        ExprKind::Selector(selector) => {
            selector.extended == Extended::None && selector.modifiers.offset_expr.is_none()
        }
        // A column for each sample.
        ExprKind::Aggregate(aggregate) if aggregate.op == AggregateOp::CountValues => false,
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
    fn only_short_expressions_over_instant_selectors_are_plain() {
        let plain = |text| is_plain(&promql::parse(text, &promql::ParseOptions::default()).unwrap(), HEIGHT);
        assert_eq!(["up", "up == 0", "sum(a) / sum(-b)"].map(plain), [true; 3]);
        assert_eq!(["up[1d]", "up[1d:1s]", "1 + abs(up)", "a + b + c + d + e"].map(plain), [false; 4]);
        assert!(!plain("count_values('value', up)"));
    }
}
