//! Separates the counters of an operand in an SLO query from its filters and joins, to determine
//! why the operand has no result.
//!
//! An absent operand counts as zero if its own counters have no events, and it would pass its
//! filters with the counters of the other operand.

use model::Matcher;
use promql::ast::{
    Aggregate, AggregateOp, Binary, BinaryOp, Cardinality, Selector, VectorMatching,
};
use promql::{Expr, ExprKind};

use super::indicator::without_parentheses;

/// Returns whether the aggregation returns a subset of its input series unchanged, as `topk` does.
pub(super) fn is_series_selecting_aggregation(aggregate: &Aggregate) -> bool {
    matches!(
        aggregate.op,
        AggregateOp::Topk | AggregateOp::Bottomk | AggregateOp::Limitk | AggregateOp::LimitRatio
    )
}

pub(super) fn contains_range_or_subquery(expr: &Expr) -> bool {
    matches!(expr.kind, ExprKind::Matrix(_) | ExprKind::Subquery(_))
        || expr.children().into_iter().any(contains_range_or_subquery)
}

/// Returns the side of a binary operation that counts events. The other side filters, scales or
/// adds labels.
pub(super) fn operand_that_counts_slo_events(binary: &Binary) -> &Expr {
    let rank = |side: &Expr| {
        (
            !side.all_selectors().is_empty(),
            contains_range_or_subquery(side),
        )
    };
    let is_right = match binary
        .matching
        .as_ref()
        .map(|matching| matching.cardinality)
    {
        Some(Cardinality::ManyToMany) => false,
        Some(Cardinality::OneToMany) => rank(&binary.rhs) >= rank(&binary.lhs),
        _ => rank(&binary.rhs) > rank(&binary.lhs),
    };
    if is_right { &binary.rhs } else { &binary.lhs }
}

/// Returns the selectors whose events `expr` counts.
pub(super) fn collect_event_counter_selectors(expr: &Expr) -> Vec<&Selector> {
    match &expr.kind {
        ExprKind::Selector(selector) => vec![selector],
        ExprKind::Matrix(matrix) => vec![&matrix.selector],
        ExprKind::Binary(binary)
            if !matches!(binary.op, BinaryOp::Add | BinaryOp::Sub | BinaryOp::Or) =>
        {
            collect_event_counter_selectors(operand_that_counts_slo_events(binary))
        }
        _ => expr
            .children()
            .into_iter()
            .flat_map(collect_event_counter_selectors)
            .collect(),
    }
}

/// Formats a vector matching as `on (…)` or `ignoring (…)`.
pub(super) fn format_vector_matching(matching: &VectorMatching) -> String {
    format!(
        "{} ({})",
        if matching.on { "on" } else { "ignoring" },
        format_label_list(&matching.labels)
    )
}

pub(super) fn format_label_list<'n>(names: impl IntoIterator<Item = &'n String>) -> String {
    names
        .into_iter()
        .map(|name| golang::quote_go_string(name))
        .collect::<Vec<_>>()
        .join(", ")
}

/// Returns a PromQL suffix, `and … unless …`, for a binary operation in an SLO query. It keeps only
/// those series of the side `other` for which the counters of the side `operand` have counted no
/// events. `narrowing` are the label matchers of `operand` that also restrict `other`.
pub(super) fn build_promql_filter_for_operand_without_events(
    operand: &Expr,
    other: &Expr,
    matching: &VectorMatching,
    narrowing: &[&Matcher],
) -> Option<String> {
    let mut with_events = operand.clone();
    let replacement = CounterReplacement {
        replaced: collect_event_counter_selectors(operand),
        substitute: collect_event_counter_selectors(other).first()?,
        narrowing,
    };
    replacement.replace_counters_in_expr(&mut with_events);

    // If `other` is an aggregation but `operand` has none, wrap the rewritten operand in the same
    // aggregation, so that the labels of both sides of the binary operation match.
    if let ExprKind::Aggregate(aggregate) = &without_parentheses(other).kind
        && !has_promql_aggregation(operand)
    {
        let aggregate = Aggregate {
            expr: with_events.clone(),
            ..(**aggregate).clone()
        };
        with_events.kind = ExprKind::Aggregate(Box::new(aggregate));
    }

    let mut unfiltered = operand.clone();
    remove_promql_filtering_operators(&mut unfiltered);
    let matching = format_vector_matching(matching);
    Some(format!(
        "and {matching} ({with_events}) unless {matching} ({unfiltered}) > 0"
    ))
}

fn has_promql_aggregation(expr: &Expr) -> bool {
    match &expr.kind {
        ExprKind::Aggregate(aggregate) if !is_series_selecting_aggregation(aggregate) => true,
        ExprKind::Binary(binary) => has_promql_aggregation(operand_that_counts_slo_events(binary)),
        _ => expr.children().into_iter().any(has_promql_aggregation),
    }
}

fn remove_promql_filtering_operators(expr: &mut Expr) {
    let filtered = match &expr.kind {
        ExprKind::Binary(binary)
            if matches!(binary.op, BinaryOp::And | BinaryOp::Unless)
                || binary.op.is_comparison() && !binary.return_bool =>
        {
            Some(operand_that_counts_slo_events(binary))
        }
        ExprKind::Aggregate(aggregate) if is_series_selecting_aggregation(aggregate) => {
            Some(&aggregate.expr)
        }
        _ => None,
    };
    if let Some(filtered) = filtered {
        expr.kind = ExprKind::Paren(Box::new(filtered.clone()));
    }
    expr.children_mut()
        .into_iter()
        .for_each(remove_promql_filtering_operators);
}

/// A rewrite that replaces the counter selectors of one operand of a binary operation with a
/// counter selector of the other operand.
struct CounterReplacement<'e> {
    replaced: Vec<&'e Selector>,
    substitute: &'e Selector,
    narrowing: &'e [&'e Matcher],
}

impl CounterReplacement<'_> {
    /// Replaces the counter selectors in the PromQL expression `expr` with the selector
    /// `self.substitute`. Returns whether any were replaced.
    fn replace_counters_in_expr(&self, expr: &mut Expr) -> bool {
        match &mut expr.kind {
            ExprKind::Selector(selector) => self.replace_counter_selector(selector),
            ExprKind::Matrix(matrix) => self.replace_counter_selector(&mut matrix.selector),
            ExprKind::Binary(binary) => self.replace_counters_in_operands(binary),
            _ => {
                expr.children_mut()
                    .into_iter()
                    .map(|child| self.replace_counters_in_expr(child))
                    .filter(|was_replaced| *was_replaced)
                    .count()
                    > 0
            }
        }
    }

    fn replace_counter_selector(&self, selector: &mut Selector) -> bool {
        let is_replaced = self
            .replaced
            .iter()
            .any(|counter| counter.matchers == selector.matchers);
        if is_replaced {
            selector
                .matchers
                .retain(|matcher| self.narrowing.contains(&matcher));
            selector
                .matchers
                .extend(self.substitute.matchers.iter().cloned());
            selector.name.clone_from(&self.substitute.name);
        }
        is_replaced
    }

    fn replace_counters_in_operands(&self, binary: &mut Binary) -> bool {
        let mut has_counter = false;
        for (side, many) in [
            (&mut binary.lhs, Cardinality::ManyToOne),
            (&mut binary.rhs, Cardinality::OneToMany),
        ] {
            if !self.replace_counters_in_expr(side) {
                continue;
            }
            has_counter = true;

            // The substituted counter selector can yield several series on a side where the PromQL
            // vector matching allows only one, so sum them.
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
