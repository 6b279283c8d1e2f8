//! Builds expressions over the selectors of an SLO: rates that count each counter increment equally
//! often, and tests for the presence of samples.

use promql::ast::{BinaryOp, Extended, MatrixSelector, Modifiers, Selector};
use promql::{Expr, ExprKind, ParseOptions, Span};

use super::MINUTE;
use super::indicator::parse_promql_expr;
use super::operands::OPERAND_LABEL;

/// The window of the rates that are summed to compute the error budget, in ms.
pub(super) const COUNTED_WINDOW: i64 = 5 * MINUTE;

/// Formats `selector` as PromQL, without a range or modifiers.
pub(super) fn selector_text(selector: &Selector) -> String {
    let plain = Selector {
        modifiers: Modifiers::default(),
        extended: Extended::None,
        ..selector.clone()
    };
    Expr {
        kind: ExprKind::Selector(Box::new(plain)),
        span: Span::default(),
    }
    .to_string()
}

/// Formats `selector` as a PromQL instant selector, keeping its modifiers.
pub(super) fn instant_selector_text(selector: &Selector) -> String {
    let plain = Selector {
        extended: Extended::None,
        ..selector.clone()
    };
    Expr {
        kind: ExprKind::Selector(Box::new(plain)),
        span: Span::default(),
    }
    .to_string()
}

/// Returns an expression that applies `function` to the samples of `selector` in a range.
pub(super) fn build_over_time_function_call(
    function: &str,
    selector: &Selector,
    range_ms: i64,
    offset_ms: i64,
) -> String {
    format!(
        "{function}({})",
        range_selector_text(selector, range_ms, offset_ms, Extended::None)
    )
}

/// Formats `selector` as a range selector over `range_ms`, with `offset_ms` added to its own
/// offset.
fn range_selector_text(
    selector: &Selector,
    range_ms: i64,
    offset_ms: i64,
    extended: Extended,
) -> String {
    let mut selector = Selector {
        extended,
        ..selector.clone()
    };
    selector.modifiers.offset_ms += offset_ms;
    let matrix = MatrixSelector {
        selector,
        selector_span: Span::default(),
        range_ms,
        range_expr: None,
    };
    Expr {
        kind: ExprKind::Matrix(Box::new(matrix)),
        span: Span::default(),
    }
    .to_string()
}

/// Returns an expression that is 1, without labels, if one of `selectors` has a sample in the
/// range, and empty otherwise. Returns `None` if there are no selectors.
pub(super) fn build_has_samples_expr(
    selectors: &[Selector],
    range_ms: i64,
    offset_ms: i64,
) -> Option<String> {
    let present = |selector| {
        format!(
            "group({})",
            build_over_time_function_call("present_over_time", selector, range_ms, offset_ms)
        )
    };
    let tests: Vec<String> = selectors.iter().map(present).collect();
    (!tests.is_empty()).then(|| format!("({})", tests.join(" or ")))
}

/// Rewrites an SLO query over the window `5m` without extrapolation, so that its values, taken
/// every minute, add up to the increments of its counters. The increase of a counter during a gap
/// of up to `max_gap` ms counts when the counter reappears.
pub(super) fn build_unextrapolated_rate_query(
    query: &Expr,
    max_gap: i64,
    options: &ParseOptions,
) -> Result<String, String> {
    let mut query = query.clone();
    rewrite_promql_rates_without_extrapolation(
        &mut query,
        CallContext {
            max_gap: Some(max_gap),
            may_be_histogram: false,
        },
        options,
    )?;
    Ok(format!("({query}) < Inf"))
}

/// Returns a query for the recent events that an SLO has not fully counted yet: the sum of the next
/// four values of [`build_unextrapolated_rate_query`] if no further events occur. Each event
/// contributes to five per-minute values, so the sum of the past values lacks part of the newest
/// events.
pub(super) fn build_query_for_uncounted_slo_events(
    query: &Expr,
    options: &ParseOptions,
) -> Result<String, String> {
    let mut query = query.clone();
    rewrite_expr_to_uncounted_slo_events(&mut query, options)?;
    Ok(format!("2 * ({query}) < Inf"))
}

/// Replaces each 5-minute event count in an SLO query with half of what its events will still add
/// to the next four per-minute evaluations. The caller doubles the result. Under steady traffic the
/// half equals the original count, so thresholds in the query still apply.
fn rewrite_expr_to_uncounted_slo_events(
    expr: &mut Expr,
    options: &ParseOptions,
) -> Result<(), String> {
    let parts: Option<Vec<String>> = (1..COUNTED_WINDOW / MINUTE)
        .map(|minutes| build_recent_slo_event_count_expr(expr, minutes))
        .collect();
    if let Some(parts) = parts {
        *expr = parse_promql_expr(
            &format!("sum without ({OPERAND_LABEL}) ({})", parts.join(" or ")),
            options,
        )?;
        return Ok(());
    }

    match &mut expr.kind {
        ExprKind::Subquery(_) => Ok(()),
        ExprKind::Binary(binary) if matches!(binary.op, BinaryOp::And | BinaryOp::Unless) => {
            rewrite_expr_to_uncounted_slo_events(&mut binary.lhs, options)
        }
        _ => expr
            .children_mut()
            .into_iter()
            .try_for_each(|child| rewrite_expr_to_uncounted_slo_events(child, options)),
    }
}

/// Returns a PromQL expression for half of the part of the 5-minute event count `count` that comes
/// from the last `minutes`. Returns `None` unless `count` is `rate`, `increase`, `count_over_time`
/// or `sum_over_time` over five minutes.
fn build_recent_slo_event_count_expr(count: &Expr, minutes: i64) -> Option<String> {
    let ExprKind::Call(call) = &count.kind else {
        return None;
    };
    let function = call.function.name;
    let (weight, extended) = match function {
        "rate" => (minutes as f64 / 10.0, Extended::Anchored),
        "increase" => (0.5, Extended::Anchored),
        "count_over_time" | "sum_over_time" => (0.5, Extended::None),
        _ => return None,
    };

    let mut range = call.args.first()?.clone();
    match &mut range.kind {
        ExprKind::Matrix(matrix) if matrix.range_ms == COUNTED_WINDOW => {
            matrix.range_ms = minutes * MINUTE;
            matrix.selector.extended = extended;
        }
        ExprKind::Subquery(subquery)
            if subquery.range_ms == COUNTED_WINDOW && extended == Extended::None =>
        {
            subquery.range_ms = minutes * MINUTE;
        }
        _ => return None,
    }
    Some(format!(
        r#"label_replace({weight} * {function}({range}), "{OPERAND_LABEL}", "{minutes}", "", "")"#
    ))
}

/// What the enclosing expressions imply for rewriting a `rate` or `increase` call in an SLO query.
#[derive(Clone, Copy)]
struct CallContext {
    /// The longest gap between two counter samples whose increase the SLO still counts, in ms.
    /// `None` inside a subquery, whose range windows differ from those of the SLO's rule.
    max_gap: Option<i64>,
    may_be_histogram: bool,
}

fn rewrite_promql_rates_without_extrapolation(
    expr: &mut Expr,
    mut context: CallContext,
    options: &ParseOptions,
) -> Result<(), String> {
    match &mut expr.kind {
        ExprKind::Subquery(_) => context.max_gap = None,
        ExprKind::Call(call) => {
            let function = call.function.name;
            context.may_be_histogram |= function.starts_with("histogram_");
            if matches!(function, "rate" | "increase")
                && let [
                    Expr {
                        kind: ExprKind::Matrix(matrix),
                        ..
                    },
                ] = &mut call.args[..]
            {
                // Use an anchored range, because extrapolation would count some counter increments
                // more often than others.
                matrix.selector.extended = Extended::Anchored;
                if let Some(max_gap) = context
                    .max_gap
                    .filter(|_| matrix.range_ms == COUNTED_WINDOW)
                {
                    let gap = build_counter_increase_across_gap_expr(
                        &matrix.selector,
                        max_gap,
                        context.may_be_histogram,
                    );
                    let seconds = if function == "rate" {
                        COUNTED_WINDOW / 1000
                    } else {
                        1
                    };
                    *expr = parse_promql_expr(
                        &format!("({expr} + ({gap}) / {seconds} or {expr})"),
                        options,
                    )?;
                }
                return Ok(());
            }
        }
        _ => {}
    }
    expr.children_mut()
        .into_iter()
        .try_for_each(|child| rewrite_promql_rates_without_extrapolation(child, context, options))
}

/// Returns an expression for a counter's increase across a gap in its samples, up to the first
/// sample of the window. It covers series whose previous sample is too old for an `anchored` range
/// selector.
fn build_counter_increase_across_gap_expr(
    selector: &Selector,
    max_gap: i64,
    may_be_histogram: bool,
) -> String {
    let window = range_selector_text(selector, COUNTED_WINDOW, 0, Extended::None);
    let first = format!("first_over_time({window})");
    let previous = format!(
        "last_over_time({})",
        range_selector_text(selector, max_gap, COUNTED_WINDOW, Extended::None)
    );

    let without_reset = if may_be_histogram {
        let reset = format!(
            "{first} < {previous} or histogram_count({first}) < histogram_count({previous})"
        );
        format!("{first} - {previous} unless ({reset})")
    } else {
        format!("{first} - {previous} >= 0")
    };

    // Add the increase across the gap only if the `anchored` range has not counted it already.
    // Equal `changes` for the anchored and the plain range mean that the anchored range found no
    // earlier sample, or one with the same value. This test works for any lookback delta, and
    // unlike an instant selector it looks past the staleness marker of a failed scrape.
    let anchored = range_selector_text(selector, COUNTED_WINDOW, 0, Extended::Anchored);
    format!(
        "(({without_reset}) or ({first} and {previous})) and changes({anchored}) == changes({window})"
    )
}
