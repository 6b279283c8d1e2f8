//! Tells the counters of an operand from its filters and joins, to find out why the operand is absent.
//!
//! It has counted nothing if it would pass its filters with the counters of the other operand, and its own have no events.

use model::Matcher;
use promql::ast::{Aggregate, AggregateOp, Binary, BinaryOp, Cardinality, Selector, VectorMatching};
use promql::{Expr, ExprKind};

use super::indicator::without_parentheses;

/// Whether the aggregation returns some of its input series as they are.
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

/// The side that counts events, where the other one filters, scales or adds labels.
pub(super) fn counting_side(binary: &Binary) -> &Expr {
    let rank = |side: &Expr| (!side.selectors().is_empty(), has_range(side));
    let is_right = match binary.matching.as_ref().map(|matching| matching.cardinality) {
        Some(Cardinality::ManyToMany) => false,
        Some(Cardinality::OneToMany) => rank(&binary.rhs) >= rank(&binary.lhs),
        _ => rank(&binary.rhs) > rank(&binary.lhs),
    };
    if is_right { &binary.rhs } else { &binary.lhs }
}

/// The selectors whose events `expr` counts.
pub(super) fn counters(expr: &Expr) -> Vec<&Selector> {
    match &expr.kind {
        ExprKind::Selector(selector) => vec![selector],
        ExprKind::Matrix(matrix) => vec![&matrix.selector],
        ExprKind::Binary(binary) if !matches!(binary.op, BinaryOp::Add | BinaryOp::Sub | BinaryOp::Or) => {
            counters(counting_side(binary))
        }
        _ => expr.children().into_iter().flat_map(counters).collect(),
    }
}

/// `on (…)` or `ignoring (…)`.
pub(super) fn matching_text(matching: &VectorMatching) -> String {
    format!("{} ({})", if matching.on { "on" } else { "ignoring" }, label_list(&matching.labels))
}

pub(super) fn label_list<'n>(names: impl IntoIterator<Item = &'n String>) -> String {
    names.into_iter().map(|name| golang::quote(name)).collect::<Vec<_>>().join(", ")
}

/// Set operations that narrow the series of `other` to those for which `operand` has counted nothing. `narrowing` are the
/// matchers of `operand` that also select from `other`.
pub(super) fn where_nothing_is_counted(
    operand: &Expr,
    other: &Expr,
    matching: &VectorMatching,
    narrowing: &[&Matcher],
) -> Option<String> {
    let mut with_events = operand.clone();
    let replacement = Replacement { replaced: counters(operand), by: counters(other).first()?, narrowing };
    replacement.apply(&mut with_events);
    // The counters of an operand without an aggregation have the labels that the other one aggregates by.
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

/// Puts the counter of another operand in the place of an operand's own.
struct Replacement<'e> {
    replaced: Vec<&'e Selector>,
    by: &'e Selector,
    narrowing: &'e [&'e Matcher],
}

impl Replacement<'_> {
    /// Returns whether `expr` has such a counter.
    fn apply(&self, expr: &mut Expr) -> bool {
        match &mut expr.kind {
            ExprKind::Selector(selector) => self.apply_to_selector(selector),
            ExprKind::Matrix(matrix) => self.apply_to_selector(&mut matrix.selector),
            ExprKind::Binary(binary) => self.apply_to_sides(binary),
            _ => {
                expr.children_mut().into_iter().map(|child| self.apply(child)).filter(|has| *has).count() > 0
            }
        }
    }

    fn apply_to_selector(&self, selector: &mut Selector) -> bool {
        let is_replaced = self.replaced.iter().any(|counter| counter.matchers == selector.matchers);
        if is_replaced {
            selector.matchers.retain(|matcher| self.narrowing.contains(&matcher));
            selector.matchers.extend(self.by.matchers.iter().cloned());
            selector.name.clone_from(&self.by.name);
        }
        is_replaced
    }

    fn apply_to_sides(&self, binary: &mut Binary) -> bool {
        let mut has_counter = false;
        for (side, many) in
            [(&mut binary.lhs, Cardinality::ManyToOne), (&mut binary.rhs, Cardinality::OneToMany)]
        {
            if !self.apply(side) {
                continue;
            }
            has_counter = true;

            // The other counter can have several series where a join allows one.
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
