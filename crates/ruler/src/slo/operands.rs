//! Substitutes zero for an absent operand of an SLO query, but only if it is absent because it has
//! no events.
//!
//! In PromQL, `all - good` is empty when nothing has succeeded, and `timeouts + failures` is empty
//! when one of them never occurred. An operand can also be absent because the query filters it out,
//! or because a histogram lacks a bucket. Neither case means zero; `filters` and `buckets` detect
//! them.

use model::Matcher;
use promql::ast::{AggregateOp, Binary, BinaryOp, Cardinality, VectorMatching};
use promql::{Expr, ExprKind, ParseOptions};

use super::buckets::{BOUND_LABEL, Bucket, NAME_LABEL, is_bucket_selector, is_same_histogram};
use super::counting::{COUNTED_WINDOW, build_has_samples_expr};
use super::filters::{
    build_no_events_promql_filter, counter_selectors, format_label_list, format_vector_matching,
    returns_subset_of_input,
};
use super::indicator::{QueryAnalysis, constant_value, parse_expr, without_parentheses};

/// A temporary label that keeps the operands of a sum distinct until they are added.
pub(super) const OPERAND_LABEL: &str = "sloth_operand";

/// Specifies for which series the absent operands of an operation are filled with zero.
enum Fill {
    Nowhere,
    Everywhere,
    /// Substitutes zero for an absent operand only under a condition. Holds one PromQL condition
    /// (set operations) per operand, which selects the other operand's series that get a zero.
    Where([Option<String>; 2]),
}

/// Rewrites `a + b`, `all - good` and `1 - good / all` to fill in absent operands, and records the
/// subtracted selectors in `analysis`.
pub(super) fn fill_absent_operands(
    expr: &mut Expr,
    options: &ParseOptions,
    analysis: &mut QueryAnalysis,
) -> Result<(), String> {
    let fill = match &expr.kind {
        // Do not fill in zeros inside a subquery, whose operands are gauges.
        ExprKind::Subquery(_) => return Ok(()),
        ExprKind::Binary(binary) if binary.op == BinaryOp::Add => plan_zero_fill_for_sum(binary),
        ExprKind::Binary(binary) if binary.op == BinaryOp::Sub => {
            plan_zero_fill_for_difference(binary, analysis)
        }
        _ => Fill::Nowhere,
    };
    for child in expr.children_mut() {
        fill_absent_operands(child, options, analysis)?;
    }

    let ExprKind::Binary(binary) = &mut expr.kind else { return Ok(()) };
    match (fill, division_subtracted_from_constant(binary)) {
        (Fill::Nowhere, _) => {}
        (Fill::Everywhere, _) if binary.op == BinaryOp::Add => {
            *expr = parse_expr(&format_sum_as_aggregation(binary), options)?
        }
        (Fill::Everywhere, Some(Binary { lhs: good, rhs: all, .. })) => {
            binary.rhs = parse_expr(&format!("((({good}) or 0 * ({all})) / ({all}))"), options)?;
        }
        (Fill::Everywhere, None) => {
            binary.rhs = parse_expr(&format_subtrahend_with_zero_fill(binary), options)?
        }
        (Fill::Where(conditions), Some(share)) => {
            binary.rhs = parse_expr(&format!("({})", format_with_zero_fill(share, &conditions)), options)?;
        }
        (Fill::Where(conditions), None) => {
            *expr = parse_expr(&format_with_zero_fill(binary, &conditions), options)?
        }
    }
    Ok(())
}

fn plan_zero_fill_for_sum(binary: &Binary) -> Fill {
    let Binary { lhs, rhs, .. } = binary;
    match one_to_one_matching(binary) {
        _ if is_sum_of_counts(binary) => Fill::Everywhere,
        Some(matching) if is_event_count(lhs) && is_event_count(rhs) => Fill::Where([
            absent_operand_zero_condition(lhs, rhs, matching),
            absent_operand_zero_condition(rhs, lhs, matching),
        ]),
        _ => Fill::Nowhere,
    }
}

fn plan_zero_fill_for_difference(binary: &Binary, analysis: &mut QueryAnalysis) -> Fill {
    let ratio = division_subtracted_from_constant(binary);
    let (operation, good, total) = match ratio {
        Some(share) => (share, &share.lhs, &share.rhs),
        None if counts_events_or_time_slices(&binary.lhs) => (binary, &binary.rhs, &binary.lhs),
        None => return Fill::Nowhere,
    };
    let Some(matching) =
        operation.matching.as_ref().filter(|matching| !matching.has_fill() && is_event_count(good))
    else {
        return Fill::Nowhere;
    };

    let good_counters: Vec<_> = counter_selectors(good).into_iter().cloned().collect();
    analysis.subtrahends.extend(good_counters.iter().map(|counter| counter.matchers.clone()));
    let buckets = Bucket::find_buckets_in_sli_query(
        good,
        total,
        &matchers_restricting_other_operand(good, total, matching),
    );
    if !buckets.is_empty() {
        analysis.inputs.buckets.push(buckets);
    }

    let is_one_to_one = matching.cardinality == Cardinality::OneToOne;
    let is_plain = ratio.is_none() || !matching.on && matching.labels.is_empty();
    if is_one_to_one && is_plain && is_zero_if_absent(good, total, matching) {
        return if selects_bucket_of_same_histogram(good, total) { Fill::Nowhere } else { Fill::Everywhere };
    }

    let exists = build_has_samples_expr(&good_counters, COUNTED_WINDOW, 0);
    analysis.absent_subtrahends.extend(exists.map(|exists| format!("group(({total}) > 0) unless {exists}")));
    let condition = absent_operand_zero_condition(good, total, matching).filter(|_| is_one_to_one);
    Fill::Where(if ratio.is_some() { [condition, None] } else { [None, condition] })
}

fn absent_operand_zero_condition(operand: &Expr, other: &Expr, matching: &VectorMatching) -> Option<String> {
    build_no_events_promql_filter(
        operand,
        other,
        matching,
        &matchers_restricting_other_operand(operand, other, matching),
    )
}

/// Formats `binary` as PromQL in which each operand defaults to zero for those series of the other
/// operand that meet its entry in `conditions`.
fn format_with_zero_fill(binary: &Binary, conditions: &[Option<String>; 2]) -> String {
    let Binary { lhs, rhs, .. } = binary;
    let Some(matching) = one_to_one_matching(binary).map(format_vector_matching) else {
        return Expr { kind: ExprKind::Binary(Box::new(binary.clone())), span: lhs.span }.to_string();
    };
    let side = |operand: &Expr, other: &Expr, condition: &Option<String>| match condition {
        Some(condition) => format!("(({operand}) or {matching} 0 * ({other}) {condition})"),
        None => format!("({operand})"),
    };
    let [left, right] = conditions;
    format!("{} {} {matching} {}", side(lhs, rhs, left), binary.op.as_str(), side(rhs, lhs, right))
}

/// Returns whether `binary` is a sum or difference in which an absent operand, other than the
/// minuend, always means zero events.
pub(super) fn is_sum_of_counts(binary: &Binary) -> bool {
    let Some(matching) = one_to_one_matching(binary) else { return false };
    let Binary { lhs, rhs, .. } = binary;
    match binary.op {
        BinaryOp::Add => is_zero_if_absent(lhs, rhs, matching) && is_zero_if_absent(rhs, lhs, matching),
        BinaryOp::Sub => counts_events_or_time_slices(lhs) && is_zero_if_absent(rhs, lhs, matching),
        _ => false,
    }
}

/// Returns whether the result of `expr` can lack a series that has events.
pub(super) fn may_filter_out_series(expr: &Expr) -> bool {
    has_series_dropping_operation(expr, false) || has_comparison(expr)
}

fn has_comparison(expr: &Expr) -> bool {
    matches!(&expr.kind, ExprKind::Binary(binary) if binary.op.is_comparison() && !binary.return_bool)
        || expr.children().into_iter().any(has_comparison)
}

/// Returns whether `expr` has an operation that can drop series, such as a comparison or `topk`.
/// With `picks_slices`, a comparison only selects the time slices that `count_over_time` counts,
/// and is ignored: an empty result means zero slices.
fn has_series_dropping_operation(expr: &Expr, picks_slices: bool) -> bool {
    let filters = match &expr.kind {
        ExprKind::Binary(binary) if binary.op.is_comparison() && !binary.return_bool => {
            !picks_slices || binary.matching.is_some()
        }
        ExprKind::Binary(binary) if binary.matching.is_some() => match binary.op {
            BinaryOp::Or => false,
            // No need to recurse: `is_sum_of_counts` checks the operands that are filled with zero
            // for filters.
            BinaryOp::Add => return !is_sum_of_counts(binary),
            BinaryOp::Sub => {
                return !is_sum_of_counts(binary) || has_series_dropping_operation(&binary.lhs, picks_slices);
            }
            _ => true,
        },
        ExprKind::Aggregate(aggregate) => aggregate.op.has_param() && aggregate.op != AggregateOp::Quantile,
        ExprKind::Call(call) => call.function.name.starts_with("absent"),
        _ => false,
    };
    let picks_slices = picks_slices || counts_time_slices(expr);
    filters || expr.children().into_iter().any(|child| has_series_dropping_operation(child, picks_slices))
}

fn counts_time_slices(expr: &Expr) -> bool {
    matches!(&without_parentheses(expr).kind, ExprKind::Call(call) if call.function.name == "count_over_time")
}

fn counts_events_or_time_slices(expr: &Expr) -> bool {
    is_event_count(expr) || counts_time_slices(expr)
}

fn one_to_one_matching(binary: &Binary) -> Option<&VectorMatching> {
    binary
        .matching
        .as_ref()
        .filter(|matching| matching.cardinality == Cardinality::OneToOne && !matching.has_fill())
}

/// Returns whether `expr` counts events. Instant selectors with an offset are readings of one
/// counter, so a missing one is not zero.
fn is_event_count(expr: &Expr) -> bool {
    let selectors = expr.all_selectors();
    let mut offsets = selectors.iter().map(|(selector, range)| (range, selector.modifiers.offset_ms));
    !selectors.is_empty() && offsets.all(|(range, offset)| range.is_some() || offset == 0)
}

fn is_zero_if_absent(operand: &Expr, other: &Expr, matching: &VectorMatching) -> bool {
    is_event_count(operand)
        && matchers_restricting_other_operand(operand, other, matching).is_empty()
        && !has_series_dropping_operation(operand, false)
}

/// Returns the matchers of `operand` that also restrict `other` through vector matching. In
/// `a - b{route="api"}`, only that route of `a` is used.
fn matchers_restricting_other_operand<'e>(
    operand: &'e Expr,
    other: &Expr,
    matching: &VectorMatching,
) -> Vec<&'e Matcher> {
    let mut matchers = matchers_only_in_operand(operand, other);
    matchers.retain(|matcher| {
        is_matching_label(matching, matcher.name()) && keeps_label(operand, matcher.name())
    });
    matchers
}

fn is_matching_label(matching: &VectorMatching, name: &str) -> bool {
    matching.labels.iter().any(|label| label == name) == matching.on
}

pub(super) fn has_matcher(expr: &Expr, matcher: &Matcher) -> bool {
    expr.all_selectors().iter().any(|(selector, _)| selector.matchers.contains(matcher))
}

/// Returns the label matchers that `operand` has and `other` lacks.
fn matchers_only_in_operand<'e>(operand: &'e Expr, other: &Expr) -> Vec<&'e Matcher> {
    let matchers = operand.all_selectors().into_iter().flat_map(|(selector, _)| &selector.matchers);
    matchers.filter(|matcher| matcher.name() != NAME_LABEL && !has_matcher(other, matcher)).collect()
}

/// Returns whether the result of `expr` can keep the label `name` of the series that it selects.
fn keeps_label(expr: &Expr, name: &str) -> bool {
    let drops = match &expr.kind {
        ExprKind::Selector(_) | ExprKind::Matrix(_) => return true,
        ExprKind::Aggregate(aggregate) if !returns_subset_of_input(aggregate) => {
            aggregate.grouping.iter().any(|label| label == name) == aggregate.without
        }
        ExprKind::Binary(binary) if binary.op != BinaryOp::Or => {
            let [left, right] = [&binary.lhs, &binary.rhs].map(|side| keeps_label(side, name));
            return binary.matching.as_ref().map_or(left || right, |matching| match matching.cardinality {
                Cardinality::OneToOne => is_matching_label(matching, name) && left && right,
                Cardinality::OneToMany => right,
                Cardinality::ManyToOne | Cardinality::ManyToMany => left,
            });
        }
        _ => false,
    };
    !drops && expr.children().into_iter().any(|child| keeps_label(child, name))
}

/// Returns the division in `1 - good / all`, if `binary` has that form.
fn division_subtracted_from_constant(binary: &Binary) -> Option<&Binary> {
    let ExprKind::Binary(share) = &without_parentheses(&binary.rhs).kind else { return None };
    let is_complement = binary.op == BinaryOp::Sub && constant_value(&binary.lhs).is_some();
    (is_complement && share.op == BinaryOp::Div).then_some(&**share)
}

/// Returns whether `good` only selects a bucket of the histograms in `total`. Histograms expose
/// their buckets even while these are empty.
fn selects_bucket_of_same_histogram(good: &Expr, total: &Expr) -> bool {
    let counts = counter_selectors(total);
    let is_same_as_total = |bucket| counts.iter().any(|count| is_same_histogram(count, bucket));
    counter_selectors(good)
        .into_iter()
        .all(|selector| is_bucket_selector(selector) && is_same_as_total(selector))
        && matchers_only_in_operand(good, total).iter().all(|matcher| matcher.name() == BOUND_LABEL)
}

/// Formats `a + b` as a `sum` aggregation, which tolerates an absent operand. Filling in zeros with
/// `or` would repeat the operands, and double the query's size with each further operand.
fn format_sum_as_aggregation(binary: &Binary) -> String {
    let is_on = binary.matching.as_ref().is_some_and(|matching| matching.on);
    let mut labels = binary.matching.as_ref().map(|matching| matching.labels.clone()).unwrap_or_default();
    let grouping = if is_on {
        "by"
    } else {
        labels.push(OPERAND_LABEL.to_owned());
        "without"
    };

    let left = format!(r#"label_replace({}, "{OPERAND_LABEL}", "left", "", "")"#, binary.lhs);
    let right = format!(r#"label_replace({}, "{OPERAND_LABEL}", "right", "", "")"#, binary.rhs);
    format!("sum {grouping} ({}) ({left} or {right})", format_label_list(&labels))
}

/// Formats the right side of a difference, with a zero for each series that only the left side has.
fn format_subtrahend_with_zero_fill(binary: &Binary) -> String {
    // `a - b` has the same series as `a`, so only the leftmost operand of a chain of subtractions
    // is repeated. Otherwise the query's size would double with each further operand.
    let mut minuend = &binary.lhs;
    while let ExprKind::Binary(inner) = &without_parentheses(minuend).kind
        && inner.op == BinaryOp::Sub
        && inner.matching == binary.matching
    {
        minuend = &inner.lhs;
    }

    let matching = binary.matching.as_ref().map(format_vector_matching).unwrap_or_default();
    format!("(({}) or {matching} 0 * ({minuend}))", binary.rhs)
}
