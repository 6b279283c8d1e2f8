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
    build_promql_filter_for_operand_without_events, collect_event_counter_selectors,
    format_label_list, format_vector_matching, is_series_selecting_aggregation,
};
use super::indicator::{
    QueryAnalysis, parse_promql_expr, promql_constant_value, without_parentheses,
};

/// A temporary label that is added to both operands when `a + b` is rewritten as `sum(a or b)`, so
/// that `or` keeps the series of both.
pub(super) const OPERAND_LABEL: &str = "sloth_operand";

/// For which series an absent operand of an addition or subtraction in an SLO query is replaced
/// with zero.
enum Fill {
    Nowhere,
    Everywhere,
    /// An absent operand is replaced with zero only for some series. Holds one PromQL suffix of set
    /// operations per operand, which selects these series among those of the other operand.
    Where([Option<String>; 2]),
}

/// Rewrites `a + b`, `all - good` and `1 - good / all` in an SLO query so that an absent operand
/// counts as zero. Records the subtracted selectors in `analysis`.
pub(super) fn default_absent_sli_operands_to_zero(
    expr: &mut Expr,
    options: &ParseOptions,
    analysis: &mut QueryAnalysis,
) -> Result<(), String> {
    let fill = match &expr.kind {
        // Leave subqueries unchanged: their operands are gauges rather than event counts, so an
        // absent one does not mean zero.
        ExprKind::Subquery(_) => return Ok(()),
        ExprKind::Binary(binary) if binary.op == BinaryOp::Add => {
            choose_zero_defaults_for_sli_addition(binary)
        }
        ExprKind::Binary(binary) if binary.op == BinaryOp::Sub => {
            choose_zero_defaults_for_sli_subtraction(binary, analysis)
        }
        _ => Fill::Nowhere,
    };
    for child in expr.children_mut() {
        default_absent_sli_operands_to_zero(child, options, analysis)?;
    }

    let ExprKind::Binary(binary) = &mut expr.kind else {
        return Ok(());
    };
    match (fill, find_ratio_in_one_minus_ratio_expr(binary)) {
        (Fill::Nowhere, _) => {}
        (Fill::Everywhere, _) if binary.op == BinaryOp::Add => {
            *expr = parse_promql_expr(&format_addition_as_sum_aggregation(binary), options)?
        }
        (
            Fill::Everywhere,
            Some(Binary {
                lhs: good,
                rhs: all,
                ..
            }),
        ) => {
            binary.rhs =
                parse_promql_expr(&format!("((({good}) or 0 * ({all})) / ({all}))"), options)?;
        }
        (Fill::Everywhere, None) => {
            binary.rhs = parse_promql_expr(&format_subtrahend_with_zero_default(binary), options)?
        }
        (Fill::Where(conditions), Some(share)) => {
            binary.rhs = parse_promql_expr(
                &format!(
                    "({})",
                    format_binary_expr_with_zero_defaults(share, &conditions)
                ),
                options,
            )?;
        }
        (Fill::Where(conditions), None) => {
            *expr = parse_promql_expr(
                &format_binary_expr_with_zero_defaults(binary, &conditions),
                options,
            )?
        }
    }
    Ok(())
}

fn choose_zero_defaults_for_sli_addition(binary: &Binary) -> Fill {
    let Binary { lhs, rhs, .. } = binary;
    match one_to_one_vector_matching(binary) {
        _ if is_sum_or_difference_of_event_counts(binary) => Fill::Everywhere,
        Some(matching) if is_event_count(lhs) && is_event_count(rhs) => Fill::Where([
            promql_condition_for_defaulting_operand_to_zero(lhs, rhs, matching),
            promql_condition_for_defaulting_operand_to_zero(rhs, lhs, matching),
        ]),
        _ => Fill::Nowhere,
    }
}

fn choose_zero_defaults_for_sli_subtraction(binary: &Binary, analysis: &mut QueryAnalysis) -> Fill {
    let ratio = find_ratio_in_one_minus_ratio_expr(binary);
    let (operation, good, total) = match ratio {
        Some(share) => (share, &share.lhs, &share.rhs),
        None if counts_events_or_time_slices(&binary.lhs) => (binary, &binary.rhs, &binary.lhs),
        None => return Fill::Nowhere,
    };
    let Some(matching) = operation
        .matching
        .as_ref()
        .filter(|matching| !matching.has_fill() && is_event_count(good))
    else {
        return Fill::Nowhere;
    };

    let good_counters: Vec<_> = collect_event_counter_selectors(good)
        .into_iter()
        .cloned()
        .collect();
    analysis
        .subtrahends
        .extend(good_counters.iter().map(|counter| counter.matchers.clone()));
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
    if is_one_to_one && is_plain && absent_operand_means_zero_events(good, total, matching) {
        return if selects_bucket_of_same_histogram(good, total) {
            Fill::Nowhere
        } else {
            Fill::Everywhere
        };
    }

    let exists = build_has_samples_expr(&good_counters, COUNTED_WINDOW, 0);
    analysis
        .absent_subtrahends
        .extend(exists.map(|exists| format!("group(({total}) > 0) unless {exists}")));
    let condition = promql_condition_for_defaulting_operand_to_zero(good, total, matching)
        .filter(|_| is_one_to_one);
    Fill::Where(if ratio.is_some() {
        [condition, None]
    } else {
        [None, condition]
    })
}

fn promql_condition_for_defaulting_operand_to_zero(
    operand: &Expr,
    other: &Expr,
    matching: &VectorMatching,
) -> Option<String> {
    build_promql_filter_for_operand_without_events(
        operand,
        other,
        matching,
        &matchers_restricting_other_operand(operand, other, matching),
    )
}

/// Formats the operation `binary` as PromQL in which an absent operand defaults to zero.
/// `conditions` holds, for each operand, the PromQL filter for the series that get a zero, or
/// `None` if none do.
fn format_binary_expr_with_zero_defaults(
    binary: &Binary,
    conditions: &[Option<String>; 2],
) -> String {
    let Binary { lhs, rhs, .. } = binary;
    let Some(matching) = one_to_one_vector_matching(binary).map(format_vector_matching) else {
        return Expr {
            kind: ExprKind::Binary(Box::new(binary.clone())),
            span: lhs.span,
        }
        .to_string();
    };
    let side = |operand: &Expr, other: &Expr, condition: &Option<String>| match condition {
        Some(condition) => format!("(({operand}) or {matching} 0 * ({other}) {condition})"),
        None => format!("({operand})"),
    };
    let [left, right] = conditions;
    format!(
        "{} {} {matching} {}",
        side(lhs, rhs, left),
        binary.op.as_str(),
        side(rhs, lhs, right)
    )
}

/// Returns whether `binary` is a sum or difference in which an absent operand, other than the
/// minuend, always means zero events.
pub(super) fn is_sum_or_difference_of_event_counts(binary: &Binary) -> bool {
    let Some(matching) = one_to_one_vector_matching(binary) else {
        return false;
    };
    let Binary { lhs, rhs, .. } = binary;
    match binary.op {
        BinaryOp::Add => {
            absent_operand_means_zero_events(lhs, rhs, matching)
                && absent_operand_means_zero_events(rhs, lhs, matching)
        }
        BinaryOp::Sub => {
            counts_events_or_time_slices(lhs)
                && absent_operand_means_zero_events(rhs, lhs, matching)
        }
        _ => false,
    }
}

/// Returns whether the result of `expr` can lack a series that has events.
pub(super) fn may_filter_out_series(expr: &Expr) -> bool {
    has_series_dropping_operation(expr, false) || has_filtering_promql_comparison(expr)
}

fn has_filtering_promql_comparison(expr: &Expr) -> bool {
    matches!(&expr.kind, ExprKind::Binary(binary) if binary.op.is_comparison() && !binary.return_bool)
        || expr
            .children()
            .into_iter()
            .any(has_filtering_promql_comparison)
}

/// Returns whether `expr` has an operation that can drop series, such as a comparison or `topk`.
/// `picks_slices` is set inside `count_over_time`. There a comparison only selects the points in
/// time to count and is ignored, because an empty result means a count of zero.
fn has_series_dropping_operation(expr: &Expr, picks_slices: bool) -> bool {
    let filters = match &expr.kind {
        ExprKind::Binary(binary) if binary.op.is_comparison() && !binary.return_bool => {
            !picks_slices || binary.matching.is_some()
        }
        ExprKind::Binary(binary) if binary.matching.is_some() => match binary.op {
            BinaryOp::Or => false,
            // No need to recurse: `is_sum_or_difference_of_event_counts` already checks whether the
            // operands can drop series.
            BinaryOp::Add => return !is_sum_or_difference_of_event_counts(binary),
            BinaryOp::Sub => {
                return !is_sum_or_difference_of_event_counts(binary)
                    || has_series_dropping_operation(&binary.lhs, picks_slices);
            }
            _ => true,
        },
        ExprKind::Aggregate(aggregate) => {
            aggregate.op.has_param() && aggregate.op != AggregateOp::Quantile
        }
        ExprKind::Call(call) => call.function.name.starts_with("absent"),
        _ => false,
    };
    let picks_slices = picks_slices || is_count_over_time_call(expr);
    filters
        || expr
            .children()
            .into_iter()
            .any(|child| has_series_dropping_operation(child, picks_slices))
}

fn is_count_over_time_call(expr: &Expr) -> bool {
    matches!(&without_parentheses(expr).kind, ExprKind::Call(call) if call.function.name == "count_over_time")
}

fn counts_events_or_time_slices(expr: &Expr) -> bool {
    is_event_count(expr) || is_count_over_time_call(expr)
}

fn one_to_one_vector_matching(binary: &Binary) -> Option<&VectorMatching> {
    binary
        .matching
        .as_ref()
        .filter(|matching| matching.cardinality == Cardinality::OneToOne && !matching.has_fill())
}

/// Returns whether `expr` counts events, so that an absent result means zero. An instant selector
/// with an offset does not: it reads a counter's earlier value, which is unknown rather than zero
/// if it is missing.
fn is_event_count(expr: &Expr) -> bool {
    let selectors = expr.all_selectors();
    let mut offsets = selectors
        .iter()
        .map(|(selector, range)| (range, selector.modifiers.offset_ms));
    !selectors.is_empty() && offsets.all(|(range, offset)| range.is_some() || offset == 0)
}

fn absent_operand_means_zero_events(
    operand: &Expr,
    other: &Expr,
    matching: &VectorMatching,
) -> bool {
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
        is_label_used_in_vector_matching(matching, matcher.name())
            && expr_result_may_keep_label(operand, matcher.name())
    });
    matchers
}

fn is_label_used_in_vector_matching(matching: &VectorMatching, name: &str) -> bool {
    matching.labels.iter().any(|label| label == name) == matching.on
}

pub(super) fn expr_contains_label_matcher(expr: &Expr, matcher: &Matcher) -> bool {
    expr.all_selectors()
        .iter()
        .any(|(selector, _)| selector.matchers.contains(matcher))
}

/// Returns the label matchers that `operand` has and `other` lacks.
fn matchers_only_in_operand<'e>(operand: &'e Expr, other: &Expr) -> Vec<&'e Matcher> {
    let matchers = operand
        .all_selectors()
        .into_iter()
        .flat_map(|(selector, _)| &selector.matchers);
    matchers
        .filter(|matcher| {
            matcher.name() != NAME_LABEL && !expr_contains_label_matcher(other, matcher)
        })
        .collect()
}

/// Returns whether the result of `expr` can keep the label `name` of the series that it selects.
fn expr_result_may_keep_label(expr: &Expr, name: &str) -> bool {
    let drops = match &expr.kind {
        ExprKind::Selector(_) | ExprKind::Matrix(_) => return true,
        ExprKind::Aggregate(aggregate) if !is_series_selecting_aggregation(aggregate) => {
            aggregate.grouping.iter().any(|label| label == name) == aggregate.without
        }
        ExprKind::Binary(binary) if binary.op != BinaryOp::Or => {
            let [left, right] =
                [&binary.lhs, &binary.rhs].map(|side| expr_result_may_keep_label(side, name));
            return binary.matching.as_ref().map_or(left || right, |matching| {
                match matching.cardinality {
                    Cardinality::OneToOne => {
                        is_label_used_in_vector_matching(matching, name) && left && right
                    }
                    Cardinality::OneToMany => right,
                    Cardinality::ManyToOne | Cardinality::ManyToMany => left,
                }
            });
        }
        _ => false,
    };
    !drops
        && expr
            .children()
            .into_iter()
            .any(|child| expr_result_may_keep_label(child, name))
}

/// Returns the division in `1 - good / all`, if `binary` has that form.
fn find_ratio_in_one_minus_ratio_expr(binary: &Binary) -> Option<&Binary> {
    let ExprKind::Binary(share) = &without_parentheses(&binary.rhs).kind else {
        return None;
    };
    let is_complement = binary.op == BinaryOp::Sub && promql_constant_value(&binary.lhs).is_some();
    (is_complement && share.op == BinaryOp::Div).then_some(&**share)
}

/// Returns whether the SLO's `good` events query only selects a bucket of the histograms that its
/// `total` query counts. Such a query needs no default of zero, because histograms expose even
/// empty buckets.
fn selects_bucket_of_same_histogram(good: &Expr, total: &Expr) -> bool {
    let counts = collect_event_counter_selectors(total);
    let is_same_as_total = |bucket| counts.iter().any(|count| is_same_histogram(count, bucket));
    collect_event_counter_selectors(good)
        .into_iter()
        .all(|selector| is_bucket_selector(selector) && is_same_as_total(selector))
        && matchers_only_in_operand(good, total)
            .iter()
            .all(|matcher| matcher.name() == BOUND_LABEL)
}

/// Formats `a + b` as a `sum` aggregation, which tolerates an absent operand. Filling in zeros with
/// `or` would repeat the operands, and double the query's size with each further operand.
fn format_addition_as_sum_aggregation(binary: &Binary) -> String {
    let is_on = binary.matching.as_ref().is_some_and(|matching| matching.on);
    let mut labels = binary
        .matching
        .as_ref()
        .map(|matching| matching.labels.clone())
        .unwrap_or_default();
    let grouping = if is_on {
        "by"
    } else {
        labels.push(OPERAND_LABEL.to_owned());
        "without"
    };

    let left = format!(
        r#"label_replace({}, "{OPERAND_LABEL}", "left", "", "")"#,
        binary.lhs
    );
    let right = format!(
        r#"label_replace({}, "{OPERAND_LABEL}", "right", "", "")"#,
        binary.rhs
    );
    format!(
        "sum {grouping} ({}) ({left} or {right})",
        format_label_list(&labels)
    )
}

/// Formats the right side of a difference, with a zero for each series that only the left side has.
fn format_subtrahend_with_zero_default(binary: &Binary) -> String {
    // `a - b` has the same series as `a`, so only the leftmost operand of a chain of subtractions
    // is repeated. Otherwise the query's size would double with each further operand.
    let mut minuend = &binary.lhs;
    while let ExprKind::Binary(inner) = &without_parentheses(minuend).kind
        && inner.op == BinaryOp::Sub
        && inner.matching == binary.matching
    {
        minuend = &inner.lhs;
    }

    let matching = binary
        .matching
        .as_ref()
        .map(format_vector_matching)
        .unwrap_or_default();
    format!("(({}) or {matching} 0 * ({minuend}))", binary.rhs)
}
