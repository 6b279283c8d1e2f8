//! The queries of an SLO, and the rewrites that keep common PromQL idioms from hiding errors or
//! counting traffic that did not occur.

use std::sync::LazyLock;

use model::number::{format_float, format_float_in_go_g_format};
use model::{MatchOp, Matcher};
use promql::ast::{AggregateOp, Binary, BinaryOp, Selector};
use promql::{Expr, ExprKind, ParseOptions, ValueType};
use regex::Regex;

use super::counting::COUNTED_WINDOW;
use super::filters::collect_event_counter_selectors;
use super::groups::can_query_result_have_labels;
use super::inputs::{Inputs, service_liveness_selectors};
use super::operands::{
    default_absent_sli_operands_to_zero, is_sum_or_difference_of_event_counts,
    may_filter_out_series,
};

#[allow(clippy::expect_used, reason = "the pattern is a constant")]
static WINDOW: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"\{\{ *\.window *\}\}").expect("a valid pattern"));

/// The key in an SLO file of the query that counts all events.
pub(super) const TOTAL_QUERY: &str = "total_query";

/// The PromQL queries of an SLO (errors and total, or an error ratio), as template strings or as
/// parsed expressions.
#[derive(Clone, Debug)]
pub(super) enum Indicator<Q> {
    Events { errors: Q, total: Q },
    Ratio(Q),
}

/// Facts about an SLO's queries that are collected while they are rewritten.
#[derive(Debug, Default)]
pub(super) struct QueryAnalysis {
    /// The removed fallbacks, such as `or vector(1)`, whose nonzero value would count as events
    /// that did not occur.
    pub(super) inventing_guards: Vec<Guard>,
    /// The selectors of each SLO query, each with the query's key in the SLO file, such as
    /// `error_query`.
    pub(super) selectors: Vec<(&'static str, Selector)>,
    /// The counter selectors of the error query or the ratio query.
    pub(super) error_counters: Vec<Selector>,
    /// The selectors of an SLO's good events, which are subtracted from the total, so that their
    /// absence counts as errors.
    pub(super) subtrahends: Vec<Vec<Matcher>>,
    /// PromQL expressions that detect missing good-event counters: for each filtered operand that
    /// counts an SLO's good events, one that is 1 if the SLO's total query has events but the
    /// operand's counters have no series.
    pub(super) absent_subtrahends: Vec<String>,
    pub(super) inputs: Inputs,
    /// Whether a filter in the SLO's query for all events can make its result empty while the error
    /// query still has one, for example below a minimum of traffic.
    pub(super) is_total_filtered: bool,
    /// Whether a filter in any query of the SLO can leave its error ratio without a value, for
    /// example during maintenance.
    pub(super) is_ratio_filtered: bool,
}

/// A part of a query that supplies a fallback value when there are no events, such as
/// `or vector(1)`.
#[derive(Debug)]
pub(super) struct Guard {
    pub(super) text: String,
    /// The value that the fallback gives the query when there are no events.
    pub(super) value: f64,
}

/// Parses an SLO's query template with `window` in place of `{{.window}}`, without any other
/// rewriting.
pub(super) fn parse_slo_query_template(
    template: &str,
    window: &str,
    options: &ParseOptions,
) -> Result<Expr, String> {
    if !WINDOW.is_match(template) {
        return Err("the query must contain {{.window}}".into());
    }
    let expr = parse_promql_expr(&WINDOW.replace_all(template, window), options)?;
    if expr.value_type() == ValueType::Vector {
        Ok(expr)
    } else {
        Err("the query must return an instant vector".into())
    }
}

pub(super) fn parse_promql_expr(text: &str, options: &ParseOptions) -> Result<Expr, String> {
    promql::parse(text, options).map_err(|error| error.to_string())
}

impl<Q> Indicator<Q> {
    /// Returns each query of the SLO with its key in the SLO file.
    pub(super) fn queries_with_slo_file_keys(&self) -> Vec<(&'static str, &Q)> {
        match self {
            Self::Events { errors, total } => vec![("error_query", errors), (TOTAL_QUERY, total)],
            Self::Ratio(ratio) => vec![("error_ratio_query", ratio)],
        }
    }

    fn slo_queries_with_roles_mut(&mut self) -> Vec<(Role, &mut Q)> {
        match self {
            Self::Events { errors, total } => vec![(Role::Errors, errors), (Role::Total, total)],
            Self::Ratio(ratio) => vec![(Role::Ratio, ratio)],
        }
    }
}

impl Indicator<String> {
    /// Parses the SLO's queries for one window and normalizes them: widens `le` matchers, removes
    /// fallbacks and fills in absent operands.
    pub(super) fn normalize_slo_queries_for_window(
        &self,
        window: &str,
        options: &ParseOptions,
    ) -> Result<(Indicator<Expr>, QueryAnalysis), String> {
        let parse = |template: &str| parse_slo_query_template(template, window, options);
        let original = match self {
            Self::Events { errors, total } => Indicator::Events {
                errors: parse(errors)?,
                total: parse(total)?,
            },
            Self::Ratio(ratio) => Indicator::Ratio(parse(ratio)?),
        };

        let mut analysis = QueryAnalysis::default();
        let mut indicator = original.clone();
        for (role, query) in indicator.slo_queries_with_roles_mut() {
            widen_le_and_quantile_matchers(query);
            // Keep a fallback such as `or vector(0)` in a ratio query: it decides how an idle
            // window counts, which is the author's choice.
            if role != Role::Ratio {
                remove_default_value_fallbacks_from_slo_query(
                    query,
                    role,
                    &mut analysis.inventing_guards,
                );
            }
        }
        analysis.record_slo_query_selectors(&original, &indicator);

        for (_, query) in indicator.slo_queries_with_roles_mut() {
            default_absent_sli_operands_to_zero(query, options, &mut analysis)?;
        }
        if model::time::parse_duration(window).is_ok_and(|window_ms| window_ms == COUNTED_WINDOW) {
            for (_, query) in indicator.slo_queries_with_roles_mut() {
                analysis
                    .inputs
                    .exclude_series_lacking_histogram_buckets(query, options)?;
            }
        }
        Ok((indicator, analysis))
    }
}

impl QueryAnalysis {
    /// Records the selectors that the queries read, before further rewrites add more.
    fn record_slo_query_selectors(
        &mut self,
        original: &Indicator<Expr>,
        unguarded: &Indicator<Expr>,
    ) {
        for (key, query) in unguarded.queries_with_slo_file_keys() {
            self.selectors.extend(
                deduplicate_selectors(query.all_selectors())
                    .into_iter()
                    .map(|selector| (key, selector)),
            );
        }

        let (errors, total) = match unguarded {
            Indicator::Events { errors, total } => {
                self.is_total_filtered = may_filter_out_series(total);
                (errors, total)
            }
            Indicator::Ratio(ratio) => (ratio, ratio),
        };
        self.is_ratio_filtered = may_filter_out_series(errors) || may_filter_out_series(total);
        self.error_counters = collect_event_counter_selectors(errors)
            .into_iter()
            .cloned()
            .collect();
        self.inputs.traffic = service_liveness_selectors(original, unguarded);
        self.inputs.grouped_query = (!self.inputs.traffic.is_empty()
            && can_query_result_have_labels(total))
        .then(|| total.clone());
    }
}

/// Returns the selectors without duplicates, in their original order.
pub(super) fn deduplicate_selectors(selectors: Vec<(&Selector, Option<i64>)>) -> Vec<Selector> {
    let mut unique: Vec<Selector> = Vec::new();
    for (selector, _) in selectors {
        if !unique
            .iter()
            .any(|existing| existing.matchers == selector.matchers)
        {
            unique.push(selector.clone());
        }
    }
    unique
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    Errors,
    Total,
    Ratio,
}

pub(super) fn without_parentheses(expr: &Expr) -> &Expr {
    match &expr.kind {
        ExprKind::Paren(inner) => without_parentheses(inner),
        _ => expr,
    }
}

pub(super) fn promql_constant_value(expr: &Expr) -> Option<f64> {
    match &without_parentheses(expr).kind {
        ExprKind::Number { value, .. } => Some(*value),
        ExprKind::Call(call) if call.function.name == "vector" => {
            call.args.first().and_then(promql_constant_value)
        }
        _ => None,
    }
}

/// Widens `le` and `quantile` matchers to all spellings of their bounds. A scrape stores the bound
/// `1` as `1.0`, while remote write and imports keep the sender's spelling.
fn widen_le_and_quantile_matchers(expr: &mut Expr) {
    let selector = match &mut expr.kind {
        ExprKind::Selector(selector) => &mut **selector,
        ExprKind::Matrix(matrix) => &mut matrix.selector,
        _ => {
            return expr
                .children_mut()
                .into_iter()
                .for_each(widen_le_and_quantile_matchers);
        }
    };
    for matcher in selector
        .matchers
        .iter_mut()
        .filter(|matcher| matches!(matcher.name(), "le" | "quantile"))
    {
        if let Some(widened) = matcher_for_all_number_formats(matcher) {
            *matcher = widened;
        }
    }
}

/// Returns a matcher that accepts all formats of the numbers in `matcher`, such as `1` and `1.0`.
/// Returns `None` if it lists no numbers with further formats.
fn matcher_for_all_number_formats(matcher: &Matcher) -> Option<Matcher> {
    let mut spellings: Vec<String> = match matcher.match_op() {
        MatchOp::Equal => vec![matcher.value().to_owned()],
        MatchOp::Regex => matcher
            .value()
            .split('|')
            .map(|bound| bound.replace('\\', ""))
            .collect(),
        MatchOp::NotEqual | MatchOp::NotRegex => return None,
    };
    let bounds: Vec<f64> = spellings
        .iter()
        .map(|bound| bound.parse().ok())
        .collect::<Option<_>>()?;

    let original_count = spellings.len();
    for bound in bounds.into_iter().filter(|bound| bound.is_finite()) {
        let with_point = (bound.fract() == 0.0).then(|| format!("{}.0", format_float(bound)));
        for spelling in [format_float(bound), format_float_in_go_g_format(bound)]
            .into_iter()
            .chain(with_point)
        {
            if !spellings.contains(&spelling) {
                spellings.push(spelling);
            }
        }
    }
    if spellings.len() == original_count {
        return None;
    }

    let alternatives: Vec<String> = spellings
        .iter()
        .map(|spelling| regex::escape(spelling))
        .collect();
    Matcher::new(matcher.name(), MatchOp::Regex, alternatives.join("|")).ok()
}

/// Removes from an SLO's query the fallbacks, such as `or vector(1)`, that protect it against an
/// empty result or a division by zero. The rules generated for the SLO handle both cases
/// themselves.
fn remove_default_value_fallbacks_from_slo_query(
    expr: &mut Expr,
    role: Role,
    inventing: &mut Vec<Guard>,
) {
    while let Some((guarded, guard)) = split_off_outermost_fallback(expr, role) {
        inventing.extend(guard);
        *expr = guarded;
    }

    // Remove fallbacks such as `or vector(1)` only inside sums and multiplications or divisions by
    // a scalar. Anywhere else, a default value can be part of the formula.
    let adds_up_operands = match &expr.kind {
        ExprKind::Paren(_) => true,
        ExprKind::Aggregate(aggregate) => aggregate.op == AggregateOp::Sum,
        ExprKind::Call(call) => call.function.name == "clamp_min",
        ExprKind::Binary(binary) => match binary.op {
            BinaryOp::Mul | BinaryOp::Div => binary.matching.is_none(),
            BinaryOp::Add | BinaryOp::Sub => {
                return remove_fallbacks_from_sum_operands(expr, role, inventing);
            }
            _ => false,
        },
        _ => false,
    };
    if adds_up_operands {
        expr.children_mut().into_iter().for_each(|child| {
            remove_default_value_fallbacks_from_slo_query(child, role, inventing)
        });
    }
}

/// Removes fallbacks such as `or vector(1)` from the operands of a sum or difference, but only if
/// another rewrite fills its absent operands with zero instead.
fn remove_fallbacks_from_sum_operands(expr: &mut Expr, role: Role, inventing: &mut Vec<Guard>) {
    let mut unguarded = expr.clone();
    let mut removed = Vec::new();
    unguarded.children_mut().into_iter().for_each(|operand| {
        remove_default_value_fallbacks_from_slo_query(operand, role, &mut removed)
    });
    if matches!(&unguarded.kind, ExprKind::Binary(binary) if is_sum_or_difference_of_event_counts(binary))
    {
        *expr = unguarded;
        inventing.extend(removed);
    }
}

/// If the outermost operation of an SLO's query is a fallback such as `or vector(1)`, returns the
/// expression without it, and also the fallback if its value would count as events.
fn split_off_outermost_fallback(expr: &Expr, role: Role) -> Option<(Expr, Option<Guard>)> {
    let inventing = |text: String, value: Option<f64>| {
        Some(Guard {
            text,
            value: value.unwrap_or(1.0),
        })
    };
    let (guarded, guard) = match &expr.kind {
        ExprKind::Call(call) if call.function.name == "clamp_min" => {
            let minimum = call
                .args
                .get(1)
                .and_then(promql_constant_value)
                .filter(|minimum| *minimum > 0.0)?;
            (
                call.args.first()?,
                inventing(format!("clamp_min(…, {minimum})"), Some(minimum)),
            )
        }
        ExprKind::Binary(binary) if !binary.return_bool => {
            let Binary { lhs, rhs, .. } = &**binary;
            match binary.op {
                BinaryOp::Or if is_always_zero(rhs) => (lhs, None),
                BinaryOp::Or if is_absent_call_or_selector_free_expr(rhs) => (
                    lhs,
                    inventing(format!("or {rhs}"), promql_constant_value(rhs)),
                ),
                BinaryOp::Gt | BinaryOp::Ne
                    if role == Role::Total && promql_constant_value(rhs) == Some(0.0) =>
                {
                    (lhs, None)
                }
                BinaryOp::Add if role == Role::Total && promql_constant_value(rhs).is_some() => (
                    lhs,
                    inventing(format!("+ {rhs}"), promql_constant_value(rhs)),
                ),
                _ => return None,
            }
        }
        _ => return None,
    };

    let counts_events =
        guarded.value_type() == ValueType::Vector && !guarded.all_selectors().is_empty();
    // The parentheses preserve the precedence of an argument that replaces its function call.
    let guarded = match expr.kind {
        ExprKind::Call(_) => Expr {
            kind: ExprKind::Paren(Box::new(guarded.clone())),
            span: expr.span,
        },
        _ => guarded.clone(),
    };
    counts_events.then_some((guarded, guard))
}

/// Returns whether `expr` is always zero, like `vector(0)` or `0 * up`.
fn is_always_zero(expr: &Expr) -> bool {
    match &without_parentheses(expr).kind {
        ExprKind::Binary(binary) if binary.op == BinaryOp::Mul => {
            is_always_zero(&binary.lhs) || is_always_zero(&binary.rhs)
        }
        _ => promql_constant_value(expr) == Some(0.0),
    }
}

fn is_absent_call_or_selector_free_expr(expr: &Expr) -> bool {
    let is_absent_call = matches!(&without_parentheses(expr).kind, ExprKind::Call(call) if call.function.name.starts_with("absent"));
    is_absent_call || expr.all_selectors().is_empty()
}
