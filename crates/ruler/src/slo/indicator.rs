//! The queries of an SLO, and the rewrites that keep common idioms from hiding errors or inventing traffic.

use std::sync::LazyLock;

use model::number::{format_float, format_float_g};
use model::{MatchOp, Matcher};
use promql::ast::{AggregateOp, Binary, BinaryOp, Cardinality, Selector};
use promql::{Expr, ExprKind, ParseOptions, ValueType};
use regex::Regex;

#[allow(clippy::expect_used, reason = "the pattern is a constant")]
static WINDOW: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"\{\{ *\.window *\}\}").expect("a valid pattern"));

/// Keeps the operands of a sum apart until they are added.
const OPERAND_LABEL: &str = "sloth_operand";

/// The queries of an SLO, as templates or as expressions.
#[derive(Clone, Debug)]
pub(super) enum Indicator<Q> {
    Events { errors: Q, total: Q },
    Ratio(Q),
}

/// What the rewrites came across.
#[derive(Debug, Default)]
pub(super) struct Findings {
    /// The removed guards whose value is not zero.
    pub(super) inventing_guards: Vec<String>,
    /// The selectors of good events, whose absence counts as errors.
    pub(super) subtrahends: Vec<Vec<Matcher>>,
}

/// A query of an indicator for one window, as it is written.
pub(super) fn parse_query(template: &str, window: &str, options: &ParseOptions) -> Result<Expr, String> {
    if !WINDOW.is_match(template) {
        return Err("the query must contain {{.window}}".into());
    }
    let expr = parse(&WINDOW.replace_all(template, window), options)?;
    if expr.value_type() == ValueType::Vector {
        Ok(expr)
    } else {
        Err("the query must return an instant vector".into())
    }
}

pub(super) fn parse(text: &str, options: &ParseOptions) -> Result<Expr, String> {
    promql::parse(text, options).map_err(|error| error.to_string())
}

impl<Q> Indicator<Q> {
    /// The queries with their keys in the file.
    pub(super) fn queries(&self) -> Vec<(&'static str, &Q)> {
        match self {
            Self::Events { errors, total } => vec![("error_query", errors), ("total_query", total)],
            Self::Ratio(ratio) => vec![("error_ratio_query", ratio)],
        }
    }
}

impl Indicator<String> {
    /// The queries for one window, rewritten.
    pub(super) fn normalized(
        &self,
        window: &str,
        options: &ParseOptions,
    ) -> Result<(Indicator<Expr>, Findings), String> {
        let mut findings = Findings::default();
        let mut normalize = |template: &str, role: Role| -> Result<Expr, String> {
            let mut expr = parse_query(template, window, options)?;
            match_all_spellings_of_bounds(&mut expr);
            // The guard of a ratio decides what an idle window counts as, which is its author's choice.
            if role != Role::Ratio {
                remove_guards(&mut expr, role, &mut findings.inventing_guards);
            }
            count_absent_operands_as_zero(&mut expr, options, &mut findings.subtrahends)?;
            Ok(expr)
        };

        let indicator = match self {
            Self::Events { errors, total } => Indicator::Events {
                errors: normalize(errors, Role::Errors)?,
                total: normalize(total, Role::Total)?,
            },
            Self::Ratio(ratio) => Indicator::Ratio(normalize(ratio, Role::Ratio)?),
        };
        Ok((indicator, findings))
    }
}

impl Indicator<Expr> {
    /// The selectors that have samples as long as the service reports, even if it is idle.
    pub(super) fn traffic_selectors(&self) -> Vec<Selector> {
        let mut selectors = match self {
            // A total without selectors counts slices of time.
            Self::Events { errors, total } if total.selectors().is_empty() => errors.selectors(),
            Self::Events { total: query, .. } | Self::Ratio(query) => query.selectors(),
        };
        // Next to a range, an instant selector only filters or adds labels, and may outlive the service.
        if selectors.iter().any(|(_, range)| range.is_some()) {
            selectors.retain(|(_, range)| range.is_some());
        }
        distinct(selectors)
    }
}

/// Each selector once, in their order.
pub(super) fn distinct(selectors: Vec<(&Selector, Option<i64>)>) -> Vec<Selector> {
    let mut found: Vec<Selector> = Vec::new();
    for (selector, _) in selectors {
        if !found.iter().any(|known| known.matchers == selector.matchers) {
            found.push(selector.clone());
        }
    }
    found
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    Errors,
    Total,
    Ratio,
}

fn without_parentheses(expr: &Expr) -> &Expr {
    match &expr.kind {
        ExprKind::Paren(inner) => without_parentheses(inner),
        _ => expr,
    }
}

fn number(expr: &Expr) -> Option<f64> {
    match &without_parentheses(expr).kind {
        ExprKind::Number { value, .. } => Some(*value),
        ExprKind::Call(call) if call.function.name == "vector" => call.args.first().and_then(number),
        _ => None,
    }
}

/// A scrape stores the bound `1` as `1.0`, while remote write and imports keep the sender's spelling.
fn match_all_spellings_of_bounds(expr: &mut Expr) {
    let selector = match &mut expr.kind {
        ExprKind::Selector(selector) => &mut **selector,
        ExprKind::Matrix(matrix) => &mut matrix.selector,
        _ => return expr.children_mut().into_iter().for_each(match_all_spellings_of_bounds),
    };
    for matcher in selector.matchers.iter_mut().filter(|matcher| matches!(matcher.name(), "le" | "quantile"))
    {
        if let Some(widened) = with_all_spellings(matcher) {
            *matcher = widened;
        }
    }
}

/// `None` unless `matcher` lists numbers that have further spellings.
fn with_all_spellings(matcher: &Matcher) -> Option<Matcher> {
    let mut spellings: Vec<String> = match matcher.op() {
        MatchOp::Equal => vec![matcher.value().to_owned()],
        MatchOp::Regex => matcher.value().split('|').map(|bound| bound.replace('\\', "")).collect(),
        MatchOp::NotEqual | MatchOp::NotRegex => return None,
    };
    let bounds: Vec<f64> = spellings.iter().map(|bound| bound.parse().ok()).collect::<Option<_>>()?;

    let written = spellings.len();
    for bound in bounds.into_iter().filter(|bound| bound.is_finite()) {
        let with_point = (bound.fract() == 0.0).then(|| format!("{}.0", format_float(bound)));
        for spelling in [format_float(bound), format_float_g(bound)].into_iter().chain(with_point) {
            if !spellings.contains(&spelling) {
                spellings.push(spelling);
            }
        }
    }
    if spellings.len() == written {
        return None;
    }

    let alternatives: Vec<String> = spellings.iter().map(|spelling| regex::escape(spelling)).collect();
    Matcher::new(matcher.name(), MatchOp::Regex, alternatives.join("|")).ok()
}

/// Removes what only guards against an empty result or a division by zero. The rules handle both themselves.
fn remove_guards(expr: &mut Expr, role: Role, inventing: &mut Vec<String>) {
    while let Some((guarded, guard)) = split_guard(expr, role) {
        inventing.extend(guard);
        *expr = guarded;
    }

    // Anywhere else, a default value can be part of the formula.
    let adds_up_operands = match &expr.kind {
        ExprKind::Paren(_) => true,
        ExprKind::Aggregate(aggregate) => aggregate.op == AggregateOp::Sum,
        ExprKind::Call(call) => call.function.name == "clamp_min",
        ExprKind::Binary(binary) => match binary.op {
            BinaryOp::Mul | BinaryOp::Div => binary.matching.is_none(),
            _ => adds_counts(binary),
        },
        _ => false,
    };
    if adds_up_operands {
        expr.children_mut().into_iter().for_each(|child| remove_guards(child, role, inventing));
    }
}

/// If the outermost operation is a guard: what it guards, and its text if it invents events.
fn split_guard(expr: &Expr, role: Role) -> Option<(Expr, Option<String>)> {
    let (guarded, guard) = match &expr.kind {
        ExprKind::Call(call) if call.function.name == "clamp_min" => {
            let minimum = call.args.get(1).and_then(number).filter(|minimum| *minimum > 0.0)?;
            (call.args.first()?, Some(format!("clamp_min(…, {minimum})")))
        }
        ExprKind::Binary(binary) if !binary.return_bool => {
            let Binary { lhs, rhs, .. } = &**binary;
            match binary.op {
                BinaryOp::Or if is_zero(rhs) => (lhs, None),
                BinaryOp::Or if is_default_value(rhs) => (lhs, Some(format!("or {rhs}"))),
                BinaryOp::Gt | BinaryOp::Ne if role == Role::Total && number(rhs) == Some(0.0) => (lhs, None),
                BinaryOp::Add if role == Role::Total && number(rhs).is_some() => {
                    (lhs, Some(format!("+ {rhs}")))
                }
                _ => return None,
            }
        }
        _ => return None,
    };
    let counts_events = guarded.value_type() == ValueType::Vector && !guarded.selectors().is_empty();
    // The parentheses keep the precedence of an argument that takes the place of its function.
    let guarded = match expr.kind {
        ExprKind::Call(_) => Expr { kind: ExprKind::Paren(Box::new(guarded.clone())), span: expr.span },
        _ => guarded.clone(),
    };
    counts_events.then_some((guarded, guard))
}

/// `vector(0)`, or a product such as `0 * up`.
fn is_zero(expr: &Expr) -> bool {
    match &without_parentheses(expr).kind {
        ExprKind::Binary(binary) if binary.op == BinaryOp::Mul => {
            is_zero(&binary.lhs) || is_zero(&binary.rhs)
        }
        _ => number(expr) == Some(0.0),
    }
}

fn is_default_value(expr: &Expr) -> bool {
    let is_absent_call = matches!(&without_parentheses(expr).kind, ExprKind::Call(call) if call.function.name.starts_with("absent"));
    is_absent_call || expr.selectors().is_empty()
}

/// With an offset, the operands are readings of one counter, and a missing one is not zero.
fn is_count(expr: &Expr) -> bool {
    let selectors = expr.selectors();
    let mut offsets = selectors.iter().map(|(selector, range)| (range, selector.modifiers.offset_ms));
    !selectors.is_empty() && offsets.all(|(range, offset)| range.is_some() || offset == 0)
}

fn is_one_to_one(binary: &Binary) -> bool {
    binary
        .matching
        .as_ref()
        .is_some_and(|matching| matching.cardinality == Cardinality::OneToOne && !matching.fills())
}

fn adds_counts(binary: &Binary) -> bool {
    matches!(binary.op, BinaryOp::Add | BinaryOp::Sub)
        && is_one_to_one(binary)
        && is_count(&binary.lhs)
        && is_count(&binary.rhs)
}

/// In PromQL, `all - good` is empty when nothing has succeeded, and `timeouts + failures` when one of them never occurred.
fn count_absent_operands_as_zero(
    expr: &mut Expr,
    options: &ParseOptions,
    subtrahends: &mut Vec<Vec<Matcher>>,
) -> Result<(), String> {
    // Its operands are gauges.
    if matches!(expr.kind, ExprKind::Subquery(_)) {
        return Ok(());
    }
    for child in expr.children_mut() {
        count_absent_operands_as_zero(child, options, subtrahends)?;
    }

    let ExprKind::Binary(binary) = &expr.kind else { return Ok(()) };
    let (text, subtrahend) = if adds_counts(binary) {
        (sum_of_operands(binary), (binary.op == BinaryOp::Sub).then_some(&binary.rhs))
    } else if let Some(Binary { lhs: good, rhs: all, .. }) = subtracted_share(binary) {
        (format!("({} - (({good}) or 0 * ({all})) / ({all}))", binary.lhs), Some(good))
    } else {
        return Ok(());
    };
    let selectors = subtrahend.into_iter().flat_map(Expr::selectors);
    subtrahends.extend(selectors.map(|(selector, _)| selector.matchers.clone()));
    *expr = parse(&text, options)?;
    Ok(())
}

/// An aggregation instead of `or`, which would repeat the operands and so double in size with each further one.
fn sum_of_operands(binary: &Binary) -> String {
    let matching = binary.matching.as_ref();
    let mut labels: Vec<String> =
        matching.iter().flat_map(|matching| &matching.labels).map(|name| golang::quote(name)).collect();
    let grouping = if matching.is_some_and(|matching| matching.on) {
        "by"
    } else {
        labels.push(OPERAND_LABEL.to_owned());
        "without"
    };

    let sign = if binary.op == BinaryOp::Sub { "-" } else { "" };
    let left = format!(r#"label_replace({}, "{OPERAND_LABEL}", "left", "", "")"#, binary.lhs);
    let right = format!(r#"label_replace({sign}({}), "{OPERAND_LABEL}", "right", "", "")"#, binary.rhs);
    format!("sum {grouping} ({}) ({left} or {right})", labels.join(", "))
}

/// The division in `1 - good / all`.
fn subtracted_share(binary: &Binary) -> Option<&Binary> {
    let ExprKind::Binary(share) = &without_parentheses(&binary.rhs).kind else { return None };
    let matches_all_labels =
        share.matching.as_ref().is_some_and(|matching| !matching.on && matching.labels.is_empty());
    let is_share = share.op == BinaryOp::Div && is_one_to_one(share) && matches_all_labels;
    (binary.op == BinaryOp::Sub && number(&binary.lhs).is_some() && is_share && is_count(&share.lhs))
        .then_some(&**share)
}
