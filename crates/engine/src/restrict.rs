//! Writes a restriction into the selectors of a query, so that other nodes can evaluate them.
//!
//! This only saves work. The evaluator applies [`crate::EvalContext::restriction`] to every read, and
//! the planner fetches the raw series of the selectors that do not contain it.

use model::Restriction;
use promql::ast::{Expr, ExprKind};
use promql::functions::Action;

/// Adds the matchers of `restriction` to the selectors of `expr` wherever that does not change the
/// result. A selector cannot express several alternatives.
pub fn restrict_selectors(expr: &mut Expr, restriction: &Restriction) {
    if restriction.alternatives().len() == 1 {
        restrict(expr, restriction, false);
    }
}

/// `has_own_meaning` says that the matchers of `expr`, if it is a selector, do more than select.
fn restrict(expr: &mut Expr, restriction: &Restriction, has_own_meaning: bool) {
    let selector = match &mut expr.kind {
        ExprKind::Selector(selector) => &mut **selector,
        ExprKind::Matrix(matrix) => &mut matrix.selector,
        ExprKind::Paren(inner) => return restrict(inner, restriction, has_own_meaning),
        ExprKind::Call(call) => {
            for (position, argument) in call.args.iter_mut().enumerate() {
                // These functions take the labels of their result from the matchers.
                let has_own_meaning = matches!(
                    (call.function.action, position),
                    (Action::Absent | Action::AbsentOverTime, 0) | (Action::Info, 1)
                );
                restrict(argument, restriction, has_own_meaning);
            }
            return;
        }
        _ => {
            for child in expr.children_mut() {
                restrict(child, restriction, false);
            }
            return;
        }
    };
    if !has_own_meaning {
        selector.matchers = restriction.restrict_selector(&selector.matchers).concat();
    }
}
