//! How missing samples can change the result of an expression.

use std::collections::BTreeSet;

use promql::ast::{AggregateOp, Binary, BinaryOp};
use promql::{Expr, ExprKind};

/// The PromQL functions whose result grows with the part of the window that has samples.
const ACCUMULATING: [&str; 6] = [
    "rate",
    "increase",
    "changes",
    "resets",
    "count_over_time",
    "sum_over_time",
];

/// Returns whether each sample of the result depends only on series with the same value of `label`.
pub(crate) fn keeps_label_separate(expr: &Expr, label: &str) -> bool {
    let has_label = |names: &[String]| names.iter().any(|name| name == label);
    let is_separate = match &expr.kind {
        ExprKind::Aggregate(aggregate) => has_label(&aggregate.grouping) != aggregate.without,
        ExprKind::Binary(binary) => binary
            .matching
            .as_ref()
            .is_none_or(|matching| has_label(&matching.labels) == matching.on),
        ExprKind::Call(call) => !matches!(
            call.function.name,
            "scalar" | "absent" | "absent_over_time" | "info"
        ),
        // `label_replace` or `count_values` may overwrite the label.
        ExprKind::String(text) => text != label,
        _ => true,
    };
    let mut children = expr.children().into_iter();
    is_separate && children.all(|child| keeps_label_separate(child, label))
}

/// Returns whether missing samples could add a series to the result, and so start an alert.
pub(super) fn may_fire_on_missing_samples(expr: &Expr) -> bool {
    match &expr.kind {
        ExprKind::Paren(inner) => may_fire_on_missing_samples(inner),
        ExprKind::Binary(binary) if binary.op == BinaryOp::Or => {
            expr.children().into_iter().any(may_fire_on_missing_samples)
        }
        _ => bias(expr).is_none(),
    }
}

/// The direction in which missing samples move the values of an expression.
#[derive(Clone, Copy, PartialEq)]
enum Bias {
    Exact,
    TooLow,
    TooHigh,
}

/// Returns `None` if the values can move either way, or if series can appear.
fn bias(expr: &Expr) -> Option<Bias> {
    match &expr.kind {
        ExprKind::Number { .. }
        | ExprKind::String(_)
        | ExprKind::Selector(_)
        | ExprKind::Matrix(_) => Some(Bias::Exact),
        ExprKind::Paren(inner) => bias(inner),
        ExprKind::Subquery(subquery) => bias(&subquery.expr),
        ExprKind::Unary(_, inner) => only(Bias::Exact, inner),
        ExprKind::Binary(binary) => binary_bias(binary),
        ExprKind::Aggregate(aggregate) => match aggregate.op {
            AggregateOp::Sum | AggregateOp::Max => only(Bias::TooLow, &aggregate.expr),
            AggregateOp::Min => only(Bias::TooHigh, &aggregate.expr),
            AggregateOp::Count => bias(&aggregate.expr).and(Some(Bias::TooLow)),
            AggregateOp::Group => bias(&aggregate.expr).and(Some(Bias::Exact)),
            _ => None,
        },
        ExprKind::Call(call) => {
            let input = call.args.first()?;
            match call.function.name {
                "last_over_time" | "label_replace" | "label_join" | "ceil" | "floor" => bias(input),
                "abs" | "irate" | "present_over_time" => only(Bias::Exact, input),
                "max_over_time" | "histogram_count" => only(Bias::TooLow, input),
                "min_over_time" => only(Bias::TooHigh, input),
                name if ACCUMULATING.contains(&name) => {
                    only(Bias::Exact, input).and(Some(Bias::TooLow))
                }
                _ => None,
            }
        }
        ExprKind::Bytes(_) => None,
    }
}

/// Returns `direction` if the values of `expr` move in no other.
fn only(direction: Bias, expr: &Expr) -> Option<Bias> {
    [Bias::Exact, direction]
        .contains(&bias(expr)?)
        .then_some(direction)
}

/// Whether one operand can keep the last value of a lagging sender while the other moves on. A
/// product with another target's series is a join that adds labels.
fn may_pair_old_and_new_samples(binary: &Binary) -> bool {
    let Some(matching) = binary.matching.as_ref() else {
        return false;
    };
    let offsets = |expr: &Expr| {
        let selectors = expr.all_selectors().into_iter();
        BTreeSet::from_iter(selectors.map(|(selector, _)| selector.modifiers.offset_ms))
    };
    let pairs_targets = matching.on != matching.labels.iter().any(|name| name == "instance");
    pairs_targets && binary.op != BinaryOp::Mul || offsets(&binary.lhs) != offsets(&binary.rhs)
}

fn binary_bias(binary: &Binary) -> Option<Bias> {
    use Bias::{Exact, TooHigh, TooLow};

    if (binary.matching.as_ref()).is_some_and(|matching| matching.has_fill()) {
        return None;
    }
    let (left, right) = (bias(&binary.lhs)?, bias(&binary.rhs)?);
    let is_positive =
        |expr: &Expr| matches!(expr.kind, ExprKind::Number { value, .. } if value > 0.0);
    let filtered = match binary.lhs.value_type() {
        promql::ValueType::Scalar => right,
        _ => left,
    };
    match (binary.op, left, right) {
        (BinaryOp::Or | BinaryOp::Unless, ..) => None,
        (BinaryOp::And, ..) => Some(left),
        _ if may_pair_old_and_new_samples(binary) => None,
        (_, Exact, Exact) => Some(left),
        _ if binary.return_bool => None,
        (BinaryOp::Gt | BinaryOp::Ge, Exact | TooLow, Exact | TooHigh)
        | (BinaryOp::Lt | BinaryOp::Le, Exact | TooHigh, Exact | TooLow) => Some(filtered),
        (BinaryOp::Add, Exact | TooLow, Exact | TooLow) => Some(TooLow),
        (BinaryOp::Mul | BinaryOp::Div, ..) if is_positive(&binary.rhs) => Some(left),
        (BinaryOp::Mul, ..) if is_positive(&binary.lhs) => Some(right),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_conditions_that_missing_samples_cannot_cause_are_trusted() {
        let may_fire =
            |text| may_fire_on_missing_samples(&promql::parse(text, &Default::default()).unwrap());
        for text in [
            "up == 0",
            "free / size < 0.1 and readonly == 0",
            "count(up == 0) > 2",
            "60 * sum(rate(errors[5m])) > 5 or up == 0",
            "min(free) < 10",
            "(up == 0) * on (pod) group_left (team) owner",
        ] {
            assert!(!may_fire(text), "{text}");
        }
        for text in [
            "absent(up)",
            "up == 0 or absent_over_time(up[5m])",
            "a unless b",
            "primary - on () replica > 30",
            "height - height offset 1m == 0",
            "sum(up) < 2",
            "2 > count(up)",
            "max(up) == 0",
            "increase(jobs[1h]) == 0",
            "time() - last_success > 600",
            "(a or vector(0)) < 1",
            "sum(rate(errors[5m])) / sum(rate(all[5m])) > 0.1",
            "-1 * sum(a) > -5",
            "(sum(a) > bool 5) == 0",
            "rate(sum(a)[5m:]) > 5",
        ] {
            assert!(may_fire(text), "{text}");
        }
    }
}
