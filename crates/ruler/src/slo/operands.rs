//! Fills in the operands that are absent because nothing was counted, and no others.
//!
//! In PromQL, `all - good` is empty when nothing has succeeded, and `timeouts + failures` when one of them never occurred. An
//! operand can also be absent because the query filters it out, or because a histogram lacks a bucket. Neither means zero.

use model::Matcher;
use promql::ast::{AggregateOp, Binary, BinaryOp, Cardinality, Selector, VectorMatching};
use promql::{Expr, ExprKind, ParseOptions};

use super::indicator::{Findings, number, parse, without_parentheses};

/// Keeps the operands of a sum apart until they are added.
const OPERAND_LABEL: &str = "sloth_operand";
const NAME_LABEL: &str = "__name__";
const BOUND_LABEL: &str = "le";

/// Rewrites `a + b`, `all - good` and `1 - good / all`, and notes what they subtract.
pub(super) fn fill_absent_operands(
    expr: &mut Expr,
    options: &ParseOptions,
    findings: &mut Findings,
) -> Result<(), String> {
    let fills = match &expr.kind {
        // Its operands are gauges.
        ExprKind::Subquery(_) => return Ok(()),
        ExprKind::Binary(binary) => {
            let subtraction = good_and_all(binary);
            if let Some((good, all)) = subtraction {
                note_subtrahend(good, all, findings);
            }
            subtraction.map_or_else(|| adds_counts(binary), |(good, all)| !is_bucket_of(good, all))
        }
        _ => false,
    };
    for child in expr.children_mut() {
        fill_absent_operands(child, options, findings)?;
    }

    let ExprKind::Binary(binary) = &mut expr.kind else { return Ok(()) };
    if !fills {
        return Ok(());
    }
    if binary.op == BinaryOp::Add {
        *expr = parse(&sum_of_operands(binary), options)?;
    } else if let Some(Binary { lhs: good, rhs: all, .. }) = subtracted_share(binary) {
        binary.rhs = parse(&format!("((({good}) or 0 * ({all})) / ({all}))"), options)?;
    } else {
        binary.rhs = parse(&subtrahend_or_zero(binary), options)?;
    }
    Ok(())
}

/// Whether `binary` is a sum or difference in which an absent operand, other than the minuend, has counted nothing.
pub(super) fn adds_counts(binary: &Binary) -> bool {
    let Some(matching) = one_to_one_matching(binary) else { return false };
    let Binary { lhs, rhs, .. } = binary;
    match binary.op {
        BinaryOp::Add => is_zero_if_absent(lhs, rhs, matching) && is_zero_if_absent(rhs, lhs, matching),
        BinaryOp::Sub => is_count(lhs) && is_zero_if_absent(rhs, lhs, matching),
        _ => false,
    }
}

/// Whether `expr` can lack a series for which events were counted.
pub(super) fn is_filtered(expr: &Expr) -> bool {
    let filters = match &expr.kind {
        ExprKind::Binary(binary) if binary.op.is_comparison() && !binary.return_bool => true,
        ExprKind::Binary(binary) if binary.matching.is_some() => match binary.op {
            BinaryOp::Or => false,
            // `adds_counts` has looked at the operands that it fills.
            BinaryOp::Add => return !adds_counts(binary),
            BinaryOp::Sub => return !adds_counts(binary) || is_filtered(&binary.lhs),
            _ => true,
        },
        ExprKind::Aggregate(aggregate) => aggregate.op.has_param() && aggregate.op != AggregateOp::Quantile,
        ExprKind::Call(call) => call.function.name.starts_with("absent"),
        _ => false,
    };
    filters || expr.children().into_iter().any(is_filtered)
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
    // In `a - b{route="api"}`, the matching selects that route of `a` too.
    let narrows_other = own_matchers(operand, other).into_iter().any(|matcher| {
        let is_listed = matching.labels.iter().any(|name| name == matcher.name());
        is_listed == matching.on && keeps_label(operand, matcher.name())
    });
    is_count(operand) && !narrows_other && !is_filtered(operand)
}

fn has_matcher(expr: &Expr, matcher: &Matcher) -> bool {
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
        ExprKind::Aggregate(aggregate) => {
            aggregate.grouping.iter().any(|label| label == name) == aggregate.without
        }
        ExprKind::Binary(binary) => one_to_one_matching(binary)
            .is_some_and(|matching| matching.labels.iter().any(|label| label == name) != matching.on),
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

/// The operands of `all - good` or `1 - good / all`, unless the query filters `good`.
fn good_and_all(binary: &Binary) -> Option<(&Expr, &Expr)> {
    let Some(share) = subtracted_share(binary) else {
        return (binary.op == BinaryOp::Sub && adds_counts(binary)).then_some((&binary.rhs, &binary.lhs));
    };
    let matching =
        one_to_one_matching(share).filter(|matching| !matching.on && matching.labels.is_empty())?;
    is_zero_if_absent(&share.lhs, &share.rhs, matching).then_some((&share.lhs, &share.rhs))
}

fn is_bucket(selector: &Selector) -> bool {
    selector.matchers.iter().any(|matcher| matcher.name() == BOUND_LABEL)
}

fn histogram_name(selector: &Selector) -> Option<&str> {
    let name = selector.matchers.iter().find(|matcher| matcher.name() == NAME_LABEL)?.value();
    name.strip_suffix("_bucket").or_else(|| name.strip_suffix("_count"))
}

/// Whether `good` only picks a bucket of the histograms in `all`. They expose their buckets even while these are empty.
fn is_bucket_of(good: &Expr, all: &Expr) -> bool {
    let histograms: Vec<&str> =
        all.selectors().into_iter().filter_map(|(selector, _)| histogram_name(selector)).collect();
    let is_of_all =
        |selector: &Selector| histogram_name(selector).is_some_and(|name| histograms.contains(&name));
    good.selectors().into_iter().all(|(selector, _)| is_bucket(selector) && is_of_all(selector))
        && own_matchers(good, all).iter().all(|matcher| matcher.name() == BOUND_LABEL)
}

fn note_subtrahend(good: &Expr, all: &Expr, findings: &mut Findings) {
    let selectors = good.selectors();
    findings.subtrahends.extend(selectors.iter().map(|(selector, _)| selector.matchers.clone()));

    // The bucket of failed requests also shows that the histogram has this bound.
    let buckets = selectors.into_iter().filter(|(selector, _)| is_bucket(selector)).map(|(selector, _)| {
        let mut bucket = selector.clone();
        bucket.matchers.retain(|matcher| {
            matches!(matcher.name(), NAME_LABEL | BOUND_LABEL) || has_matcher(all, matcher)
        });
        bucket
    });
    let buckets: Vec<Selector> = buckets.collect();
    if !buckets.is_empty() {
        findings.inputs.buckets.push(buckets);
    }
}

fn matching_labels(binary: &Binary) -> (bool, Vec<String>) {
    let matching = binary.matching.as_ref();
    let labels = matching.iter().flat_map(|matching| &matching.labels).map(|name| golang::quote(name));
    (matching.is_some_and(|matching| matching.on), labels.collect())
}

/// An aggregation instead of `or`, which would repeat the operands and so double in size with each further one.
fn sum_of_operands(binary: &Binary) -> String {
    let (is_on, mut labels) = matching_labels(binary);
    let grouping = if is_on {
        "by"
    } else {
        labels.push(OPERAND_LABEL.to_owned());
        "without"
    };

    let left = format!(r#"label_replace({}, "{OPERAND_LABEL}", "left", "", "")"#, binary.lhs);
    let right = format!(r#"label_replace({}, "{OPERAND_LABEL}", "right", "", "")"#, binary.rhs);
    format!("sum {grouping} ({}) ({left} or {right})", labels.join(", "))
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

    let (is_on, labels) = matching_labels(binary);
    let keyword = if is_on { "on" } else { "ignoring" };
    format!("(({}) or {keyword} ({}) 0 * ({minuend}))", binary.rhs, labels.join(", "))
}
