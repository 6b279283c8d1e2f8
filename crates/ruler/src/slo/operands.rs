//! Fills in the operands that are absent because nothing was counted, and no others.
//!
//! In PromQL, `all - good` is empty when nothing has succeeded, and `timeouts + failures` when one of them never occurred. An
//! operand can also be absent because the query filters it out, or because a histogram lacks a bucket. Neither means zero;
//! `filters` and `buckets` tell these cases apart.

use model::Matcher;
use promql::ast::{AggregateOp, Binary, BinaryOp, Cardinality, VectorMatching};
use promql::{Expr, ExprKind, ParseOptions};

use super::buckets::{BOUND_LABEL, Bucket, NAME_LABEL, is_bucket, is_same_histogram};
use super::counting::{COUNTED_WINDOW, presence};
use super::filters::{counters, label_list, matching_text, selects_series, where_nothing_is_counted};
use super::indicator::{Findings, number, parse, without_parentheses};

/// Keeps the operands of a sum apart until they are added.
pub(super) const OPERAND_LABEL: &str = "sloth_operand";

/// Where the absent operands of an operation are zero.
enum Fill {
    Nowhere,
    Everywhere,
    /// For the left and the right side, the set operations that leave these series of the other side.
    Where([Option<String>; 2]),
}

/// Rewrites `a + b`, `all - good` and `1 - good / all`, and notes what they subtract.
pub(super) fn fill_absent_operands(
    expr: &mut Expr,
    options: &ParseOptions,
    findings: &mut Findings,
) -> Result<(), String> {
    let fill = match &expr.kind {
        // Its operands are gauges.
        ExprKind::Subquery(_) => return Ok(()),
        ExprKind::Binary(binary) if binary.op == BinaryOp::Add => plan_sum(binary),
        ExprKind::Binary(binary) if binary.op == BinaryOp::Sub => plan_difference(binary, findings),
        _ => Fill::Nowhere,
    };
    for child in expr.children_mut() {
        fill_absent_operands(child, options, findings)?;
    }

    let ExprKind::Binary(binary) = &mut expr.kind else { return Ok(()) };
    match (fill, subtracted_share(binary)) {
        (Fill::Nowhere, _) => {}
        (Fill::Everywhere, _) if binary.op == BinaryOp::Add => {
            *expr = parse(&sum_of_operands(binary), options)?
        }
        (Fill::Everywhere, Some(Binary { lhs: good, rhs: all, .. })) => {
            binary.rhs = parse(&format!("((({good}) or 0 * ({all})) / ({all}))"), options)?;
        }
        (Fill::Everywhere, None) => binary.rhs = parse(&subtrahend_or_zero(binary), options)?,
        (Fill::Where(conditions), Some(share)) => {
            binary.rhs = parse(&format!("({})", with_zeros(share, &conditions)), options)?;
        }
        (Fill::Where(conditions), None) => *expr = parse(&with_zeros(binary, &conditions), options)?,
    }
    Ok(())
}

fn plan_sum(binary: &Binary) -> Fill {
    let Binary { lhs, rhs, .. } = binary;
    match one_to_one_matching(binary) {
        _ if adds_counts(binary) => Fill::Everywhere,
        Some(matching) if is_count(lhs) && is_count(rhs) => {
            Fill::Where([uncounted_series(lhs, rhs, matching), uncounted_series(rhs, lhs, matching)])
        }
        _ => Fill::Nowhere,
    }
}

fn plan_difference(binary: &Binary, findings: &mut Findings) -> Fill {
    let share = subtracted_share(binary);
    let (operation, good, all) = match share {
        Some(share) => (share, &share.lhs, &share.rhs),
        None if is_minuend(&binary.lhs) => (binary, &binary.rhs, &binary.lhs),
        None => return Fill::Nowhere,
    };
    let Some(matching) = operation.matching.as_ref().filter(|matching| !matching.fills() && is_count(good))
    else {
        return Fill::Nowhere;
    };

    let good_counters: Vec<_> = counters(good).into_iter().cloned().collect();
    findings.subtrahends.extend(good_counters.iter().map(|counter| counter.matchers.clone()));
    let buckets = Bucket::all_of(good, all, &narrowing_matchers(good, all, matching));
    if !buckets.is_empty() {
        findings.inputs.buckets.push(buckets);
    }

    let is_one_to_one = matching.cardinality == Cardinality::OneToOne;
    let is_plain = share.is_none() || !matching.on && matching.labels.is_empty();
    if is_one_to_one && is_plain && is_zero_if_absent(good, all, matching) {
        return if is_bucket_of(good, all) { Fill::Nowhere } else { Fill::Everywhere };
    }

    let exists = presence(&good_counters, COUNTED_WINDOW, 0);
    findings.absent_subtrahends.extend(exists.map(|exists| format!("group(({all}) > 0) unless {exists}")));
    let condition = uncounted_series(good, all, matching).filter(|_| is_one_to_one);
    Fill::Where(if share.is_some() { [condition, None] } else { [None, condition] })
}

fn uncounted_series(operand: &Expr, other: &Expr, matching: &VectorMatching) -> Option<String> {
    where_nothing_is_counted(operand, other, matching, &narrowing_matchers(operand, other, matching))
}

/// `binary`, with a zero on each side for the series of the other one that meet its condition.
fn with_zeros(binary: &Binary, conditions: &[Option<String>; 2]) -> String {
    let Binary { lhs, rhs, .. } = binary;
    let Some(matching) = one_to_one_matching(binary).map(matching_text) else {
        return Expr { kind: ExprKind::Binary(Box::new(binary.clone())), span: lhs.span }.to_string();
    };
    let side = |operand: &Expr, other: &Expr, condition: &Option<String>| match condition {
        Some(condition) => format!("(({operand}) or {matching} 0 * ({other}) {condition})"),
        None => format!("({operand})"),
    };
    let [left, right] = conditions;
    format!("{} {} {matching} {}", side(lhs, rhs, left), binary.op.as_str(), side(rhs, lhs, right))
}

/// Whether `binary` is a sum or difference in which an absent operand, other than the minuend, has counted nothing.
pub(super) fn adds_counts(binary: &Binary) -> bool {
    let Some(matching) = one_to_one_matching(binary) else { return false };
    let Binary { lhs, rhs, .. } = binary;
    match binary.op {
        BinaryOp::Add => is_zero_if_absent(lhs, rhs, matching) && is_zero_if_absent(rhs, lhs, matching),
        BinaryOp::Sub => is_minuend(lhs) && is_zero_if_absent(rhs, lhs, matching),
        _ => false,
    }
}

/// Whether `expr` can lack a series for which events were counted.
pub(super) fn is_filtered(expr: &Expr) -> bool {
    has_filter(expr, false) || has_comparison(expr)
}

fn has_comparison(expr: &Expr) -> bool {
    matches!(&expr.kind, ExprKind::Binary(binary) if binary.op.is_comparison() && !binary.return_bool)
        || expr.children().into_iter().any(has_comparison)
}

/// The same for an operand. A comparison that `picks_slices` of time for `count_over_time` is no filter: without a result,
/// it has picked none.
fn has_filter(expr: &Expr, picks_slices: bool) -> bool {
    let filters = match &expr.kind {
        ExprKind::Binary(binary) if binary.op.is_comparison() && !binary.return_bool => {
            !picks_slices || binary.matching.is_some()
        }
        ExprKind::Binary(binary) if binary.matching.is_some() => match binary.op {
            BinaryOp::Or => false,
            // `adds_counts` has looked at the operands that it fills.
            BinaryOp::Add => return !adds_counts(binary),
            BinaryOp::Sub => return !adds_counts(binary) || has_filter(&binary.lhs, picks_slices),
            _ => true,
        },
        ExprKind::Aggregate(aggregate) => aggregate.op.has_param() && aggregate.op != AggregateOp::Quantile,
        ExprKind::Call(call) => call.function.name.starts_with("absent"),
        _ => false,
    };
    let picks_slices = picks_slices || counts_slices(expr);
    filters || expr.children().into_iter().any(|child| has_filter(child, picks_slices))
}

fn counts_slices(expr: &Expr) -> bool {
    matches!(&without_parentheses(expr).kind, ExprKind::Call(call) if call.function.name == "count_over_time")
}

fn is_minuend(expr: &Expr) -> bool {
    is_count(expr) || counts_slices(expr)
}

fn one_to_one_matching(binary: &Binary) -> Option<&VectorMatching> {
    binary
        .matching
        .as_ref()
        .filter(|matching| matching.cardinality == Cardinality::OneToOne && !matching.fills())
}

/// With an offset, the operands are readings of one counter, and a missing one is not zero.
fn is_count(expr: &Expr) -> bool {
    let selectors = expr.selectors();
    let mut offsets = selectors.iter().map(|(selector, range)| (range, selector.modifiers.offset_ms));
    !selectors.is_empty() && offsets.all(|(range, offset)| range.is_some() || offset == 0)
}

fn is_zero_if_absent(operand: &Expr, other: &Expr, matching: &VectorMatching) -> bool {
    is_count(operand)
        && narrowing_matchers(operand, other, matching).is_empty()
        && !has_filter(operand, false)
}

/// In `a - b{route="api"}`, the matching selects that route of `a` too.
fn narrowing_matchers<'e>(operand: &'e Expr, other: &Expr, matching: &VectorMatching) -> Vec<&'e Matcher> {
    let mut matchers = own_matchers(operand, other);
    matchers
        .retain(|matcher| is_matched_by(matching, matcher.name()) && keeps_label(operand, matcher.name()));
    matchers
}

fn is_matched_by(matching: &VectorMatching, name: &str) -> bool {
    matching.labels.iter().any(|label| label == name) == matching.on
}

pub(super) fn has_matcher(expr: &Expr, matcher: &Matcher) -> bool {
    expr.selectors().iter().any(|(selector, _)| selector.matchers.contains(matcher))
}

/// The matchers of labels that `operand` has and `other` has not.
fn own_matchers<'e>(operand: &'e Expr, other: &Expr) -> Vec<&'e Matcher> {
    let matchers = operand.selectors().into_iter().flat_map(|(selector, _)| &selector.matchers);
    matchers.filter(|matcher| matcher.name() != NAME_LABEL && !has_matcher(other, matcher)).collect()
}

/// Whether the result of `expr` can have this label of the series that it selects.
fn keeps_label(expr: &Expr, name: &str) -> bool {
    let drops = match &expr.kind {
        ExprKind::Selector(_) | ExprKind::Matrix(_) => return true,
        ExprKind::Aggregate(aggregate) if !selects_series(aggregate) => {
            aggregate.grouping.iter().any(|label| label == name) == aggregate.without
        }
        ExprKind::Binary(binary) if binary.op != BinaryOp::Or => {
            let [left, right] = [&binary.lhs, &binary.rhs].map(|side| keeps_label(side, name));
            return binary.matching.as_ref().map_or(left || right, |matching| match matching.cardinality {
                Cardinality::OneToOne => is_matched_by(matching, name) && left && right,
                Cardinality::OneToMany => right,
                Cardinality::ManyToOne | Cardinality::ManyToMany => left,
            });
        }
        _ => false,
    };
    !drops && expr.children().into_iter().any(|child| keeps_label(child, name))
}

/// The division in `1 - good / all`.
fn subtracted_share(binary: &Binary) -> Option<&Binary> {
    let ExprKind::Binary(share) = &without_parentheses(&binary.rhs).kind else { return None };
    let is_complement = binary.op == BinaryOp::Sub && number(&binary.lhs).is_some();
    (is_complement && share.op == BinaryOp::Div).then_some(&**share)
}

/// Whether `good` only picks a bucket of the histograms in `all`. They expose their buckets even while these are empty.
fn is_bucket_of(good: &Expr, all: &Expr) -> bool {
    let counts = counters(all);
    let is_of_all = |bucket| counts.iter().any(|count| is_same_histogram(count, bucket));
    counters(good).into_iter().all(|selector| is_bucket(selector) && is_of_all(selector))
        && own_matchers(good, all).iter().all(|matcher| matcher.name() == BOUND_LABEL)
}

/// An aggregation instead of `or`, which would repeat the operands and so double in size with each further one.
fn sum_of_operands(binary: &Binary) -> String {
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
    format!("sum {grouping} ({}) ({left} or {right})", label_list(&labels))
}

/// The right side of a difference, with a zero for each series that only the left side has.
fn subtrahend_or_zero(binary: &Binary) -> String {
    // `a - b` has the series of `a`. Repeating all of it would double the size with each further operand.
    let mut minuend = &binary.lhs;
    while let ExprKind::Binary(inner) = &without_parentheses(minuend).kind
        && inner.op == BinaryOp::Sub
        && inner.matching == binary.matching
    {
        minuend = &inner.lhs;
    }

    let matching = binary.matching.as_ref().map(matching_text).unwrap_or_default();
    format!("(({}) or {matching} 0 * ({minuend}))", binary.rhs)
}
