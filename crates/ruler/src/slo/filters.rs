//! Separates the counters of an operand from its filters and joins, to determine why the operand is
//! absent.
//!
//! An absent operand counts as zero if it would pass its filters with the counters of the other
//! operand, and its own counters have no events.

use model::Matcher;
use promql::ast::{Aggregate, AggregateOp, Binary, BinaryOp, Cardinality, Selector, VectorMatching};
use promql::{Expr, ExprKind};

use super::indicator::without_parentheses;

/// Returns whether the aggregation returns a subset of its input series unchanged, as `topk` does.
pub(super) fn selects_series(aggregate: &Aggregate) -> bool {
    matches!(
        aggregate.op,
        AggregateOp::Topk | AggregateOp::Bottomk | AggregateOp::Limitk | AggregateOp::LimitRatio
    )
}

pub(super) fn has_range(expr: &Expr) -> bool {
    matches!(expr.kind, ExprKind::Matrix(_) | ExprKind::Subquery(_))
        || expr.children().into_iter().any(has_range)
}

/// Returns the side of a binary operation that counts events. The other side filters, scales or
/// adds labels.
pub(super) fn counting_side(binary: &Binary) -> &Expr {
    let rank = |side: &Expr| (!side.selectors().is_empty(), has_range(side));
    let is_right = match binary.matching.as_ref().map(|matching| matching.cardinality) {
        Some(Cardinality::ManyToMany) => false,
        Some(Cardinality::OneToMany) => rank(&binary.rhs) >= rank(&binary.lhs),
        _ => rank(&binary.rhs) > rank(&binary.lhs),
    };
    if is_right { &binary.rhs } else { &binary.lhs }
}

/// Returns the selectors whose events `expr` counts.
pub(super) fn counter_selectors(expr: &Expr) -> Vec<&Selector> {
    match &expr.kind {
        ExprKind::Selector(selector) => vec![selector],
        ExprKind::Matrix(matrix) => vec![&matrix.selector],
        ExprKind::Binary(binary) if !matches!(binary.op, BinaryOp::Add | BinaryOp::Sub | BinaryOp::Or) => {
            counter_selectors(counting_side(binary))
        }
        _ => expr.children().into_iter().flat_map(counter_selectors).collect(),
    }
}

/// Formats a vector matching as `on (…)` or `ignoring (…)`.
pub(super) fn matching_text(matching: &VectorMatching) -> String {
    format!("{} ({})", if matching.on { "on" } else { "ignoring" }, label_list(&matching.labels))
}

pub(super) fn label_list<'n>(names: impl IntoIterator<Item = &'n String>) -> String {
    names.into_iter().map(|name| golang::quote(name)).collect::<Vec<_>>().join(", ")
}

/// Returns the set operations that restrict the series of `other` to those for which `operand` has
/// no events. `narrowing` are the matchers of `operand` that also restrict `other`.
pub(super) fn no_events_condition(
    operand: &Expr,
    other: &Expr,
    matching: &VectorMatching,
    narrowing: &[&Matcher],
) -> Option<String> {
    let mut with_events = operand.clone();
    let replacement = CounterReplacement {
        replaced: counter_selectors(operand),
        substitute: counter_selectors(other).first()?,
        narrowing,
    };
    replacement.apply_to_expr(&mut with_events);

    // If only the other operand is aggregated, apply its aggregation too, so that the labels of
    // both sides match.
    if let ExprKind::Aggregate(aggregate) = &without_parentheses(other).kind
        && !has_aggregation(operand)
    {
        let aggregate = Aggregate { expr: with_events.clone(), ..(**aggregate).clone() };
        with_events.kind = ExprKind::Aggregate(Box::new(aggregate));
    }

    let mut unfiltered = operand.clone();
    remove_filters(&mut unfiltered);
    let matching = matching_text(matching);
    Some(format!("and {matching} ({with_events}) unless {matching} ({unfiltered}) > 0"))
}

fn has_aggregation(expr: &Expr) -> bool {
    match &expr.kind {
        ExprKind::Aggregate(aggregate) if !selects_series(aggregate) => true,
        ExprKind::Binary(binary) => has_aggregation(counting_side(binary)),
        _ => expr.children().into_iter().any(has_aggregation),
    }
}

fn remove_filters(expr: &mut Expr) {
    let filtered = match &expr.kind {
        ExprKind::Binary(binary)
            if matches!(binary.op, BinaryOp::And | BinaryOp::Unless)
                || binary.op.is_comparison() && !binary.return_bool =>
        {
            Some(counting_side(binary))
        }
        ExprKind::Aggregate(aggregate) if selects_series(aggregate) => Some(&aggregate.expr),
        _ => None,
    };
    if let Some(filtered) = filtered {
        expr.kind = ExprKind::Paren(Box::new(filtered.clone()));
    }
    expr.children_mut().into_iter().for_each(remove_filters);
}

/// Replaces the counters of an operand with a counter of the other operand.
struct CounterReplacement<'e> {
    replaced: Vec<&'e Selector>,
    substitute: &'e Selector,
    narrowing: &'e [&'e Matcher],
}

impl CounterReplacement<'_> {
    /// Replaces the counters in `expr`. Returns whether it had any.
    fn apply_to_expr(&self, expr: &mut Expr) -> bool {
        match &mut expr.kind {
            ExprKind::Selector(selector) => self.apply_to_selector(selector),
            ExprKind::Matrix(matrix) => self.apply_to_selector(&mut matrix.selector),
            ExprKind::Binary(binary) => self.apply_to_sides(binary),
            _ => {
                expr.children_mut()
                    .into_iter()
                    .map(|child| self.apply_to_expr(child))
                    .filter(|has| *has)
                    .count()
                    > 0
            }
        }
    }

    fn apply_to_selector(&self, selector: &mut Selector) -> bool {
        let is_replaced = self.replaced.iter().any(|counter| counter.matchers == selector.matchers);
        if is_replaced {
            selector.matchers.retain(|matcher| self.narrowing.contains(&matcher));
            selector.matchers.extend(self.substitute.matchers.iter().cloned());
            selector.name.clone_from(&self.substitute.name);
        }
        is_replaced
    }

    fn apply_to_sides(&self, binary: &mut Binary) -> bool {
        let mut has_counter = false;
        for (side, many) in
            [(&mut binary.lhs, Cardinality::ManyToOne), (&mut binary.rhs, Cardinality::OneToMany)]
        {
            if !self.apply_to_expr(side) {
                continue;
            }
            has_counter = true;

            // The substituted counter can have several series where the join allows only one, so
            // sum them.
            if let Some(matching) = &binary.matching
                && ![many, Cardinality::ManyToMany].contains(&matching.cardinality)
            {
                side.kind = ExprKind::Aggregate(Box::new(Aggregate {
                    op: AggregateOp::Sum,
                    expr: side.clone(),
                    param: None,
                    grouping: matching.labels.clone(),
                    without: !matching.on,
                }));
            }
        }
        has_counter
    }
}
