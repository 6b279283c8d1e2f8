//! Converts a plan to canonical PromQL text and back. Parts of a query are sent to other nodes in
//! this form.
//!
//! Offsets in the canonical text differ from those in the user's query, so the original spans are
//! sent with it, in pre-order. A part that does not parse back to exactly the same plan is not
//! pushed down; its raw series are transferred instead.

use model::{METRIC_NAME, MatchOp, Matcher};
use promql::ast::{
    Aggregate, At, Binary, Call as CallExpr, Expr, ExprKind, MatrixSelector, Modifiers, Selector,
    Span, Subquery,
};
use promql::{ParseOptions, parse};

use crate::lower::lower_pushed_down_subexpression;
use crate::plan::{Kind, Node, Select, TimeShift};

/// A pushed-down subexpression of a query, in the form in which it is sent to other nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PartText {
    /// The subexpression as canonical PromQL text.
    pub(crate) text: String,
    /// The spans of the subexpressions in the original query, in pre-order.
    pub(crate) spans: Vec<Span>,
    /// Whether the enclosing expression needs only the counts and sums of the histograms that this
    /// subexpression returns.
    pub(crate) counts_only: bool,
}

impl PartText {
    /// Converts the plan `node` to canonical PromQL text. Returns `None` if the text would not
    /// parse back to the same plan.
    pub(crate) fn from_plan_node(node: &Node) -> Option<Self> {
        let expr = plan_node_to_ast_expr(node, None)?;
        let mut spans = Vec::new();
        collect_expression_spans(&expr, &mut spans);
        let text = expr.to_string();
        [false, true].into_iter().find_map(|counts_only| {
            let part = Self {
                text: text.clone(),
                spans: spans.clone(),
                counts_only,
            };
            part.to_plan_node()
                .ok()
                .filter(|parsed| are_query_plans_equal(parsed, node))
                .map(|_| part)
        })
    }

    /// Parses the PromQL text back into a plan node, with the spans of the original query.
    pub(crate) fn to_plan_node(&self) -> Result<Node, String> {
        let mut expr = parse(&self.text, &ParseOptions::ALL).map_err(|e| e.to_string())?;
        let mut spans = self.spans.iter();
        if !set_expression_spans(&mut expr, &mut spans) || spans.next().is_some() {
            return Err("the spans do not match the expression".into());
        }
        lower_pushed_down_subexpression(&expr, self.counts_only).map_err(|e| e.to_string())
    }
}

/// Formats the query plan `node` for display, with the placeholders `part_0`, `part_1` … for its
/// pushed-down subexpressions.
pub(crate) fn format_plan_with_placeholders(node: &Node) -> String {
    plan_node_to_ast_expr(node, Some(())).map_or_else(|| "?".to_owned(), |expr| expr.to_string())
}

/// Formats `matchers` as a selector without modifiers.
pub(crate) fn format_selector(matchers: &[Matcher]) -> String {
    let selector = Selector {
        name: metric_name_from_matchers(matchers),
        matchers: matchers.to_vec(),
        modifiers: Modifiers::default(),
        extended: promql::ast::Extended::None,
    };
    selector.to_string()
}

/// Returns the name to write before the braces, which allows no other matcher on the name.
fn metric_name_from_matchers(matchers: &[Matcher]) -> String {
    let is_on_name = |matcher: &Matcher| matcher.name() == METRIC_NAME;
    match matchers.split_last() {
        Some((last, others))
            if is_on_name(last)
                && last.match_op() == MatchOp::Equal
                && !others.iter().any(is_on_name) =>
        {
            last.value().to_owned()
        }
        _ => String::new(),
    }
}

fn plan_selector_to_ast(select: &Select) -> Selector {
    Selector {
        name: metric_name_from_matchers(&select.matchers),
        matchers: select.matchers.clone(),
        modifiers: plan_time_modifiers_to_ast(select.time),
        extended: select.extended,
    }
}

fn plan_time_modifiers_to_ast(time: TimeShift) -> Modifiers {
    Modifiers {
        offset_ms: time.offset,
        offset_expr: None,
        at: time.at.map(At::Time),
    }
}

fn plan_node_to_ast_expr(node: &Node, outline: Option<()>) -> Option<Expr> {
    let convert_child = |node: &Node| plan_node_to_ast_expr(node, outline);
    // Adds parentheses wherever operator precedence could matter.
    let parenthesized = |node: &Node| {
        let expr = convert_child(node)?;
        Some(match &expr.kind {
            ExprKind::Call(_) | ExprKind::Aggregate(_) => expr,
            ExprKind::Number { value, .. } if value.is_sign_positive() => expr,
            ExprKind::Selector(s) if s.modifiers == Modifiers::default() => expr,
            _ => Expr {
                span: expr.span,
                kind: ExprKind::Paren(Box::new(expr)),
            },
        })
    };

    if let (Some(()), Some(part_index)) = (outline, node.remote_part) {
        let name = format!("part_{part_index}");
        let matchers = vec![Matcher::equal(METRIC_NAME, name.as_str())];
        let selector = Selector {
            name,
            matchers,
            modifiers: Modifiers::default(),
            extended: promql::ast::Extended::None,
        };
        return Some(Expr {
            kind: ExprKind::Selector(Box::new(selector)),
            span: node.span,
        });
    }

    let kind = match &node.kind {
        Kind::Number(value) => ExprKind::Number {
            value: *value,
            is_duration: false,
        },
        Kind::Text(text) => ExprKind::String(text.clone()),
        Kind::Bytes(bytes) => ExprKind::Bytes(bytes.clone()),
        Kind::Select(select) => ExprKind::Selector(Box::new(plan_selector_to_ast(select))),
        Kind::Matrix(select, range) => ExprKind::Matrix(Box::new(MatrixSelector {
            selector: plan_selector_to_ast(select),
            selector_span: node.span,
            range_ms: *range,
            range_expr: None,
        })),
        Kind::Subquery(sub) => ExprKind::Subquery(Box::new(Subquery {
            expr: parenthesized(&sub.inner)?,
            range_ms: sub.range,
            range_expr: None,
            step_ms: sub.step,
            step_expr: None,
            modifiers: plan_time_modifiers_to_ast(sub.time),
        })),
        Kind::Call(call) => ExprKind::Call(Box::new(CallExpr {
            function: call.function,
            args: call.args.iter().map(convert_child).collect::<Option<_>>()?,
        })),
        Kind::Aggregate(aggregation) => ExprKind::Aggregate(Box::new(Aggregate {
            op: aggregation.op,
            expr: convert_child(&aggregation.inner)?,
            param: match &aggregation.param {
                None => None,
                Some(param) => Some(convert_child(param)?),
            },
            grouping: aggregation.labels.clone(),
            without: aggregation.without,
        })),
        Kind::Binary(binary) => ExprKind::Binary(Box::new(Binary {
            op: binary.op,
            lhs: parenthesized(&binary.lhs)?,
            rhs: parenthesized(&binary.rhs)?,
            matching: binary.matching.clone(),
            return_bool: binary.return_bool,
        })),
        Kind::Negate(inner) => ExprKind::Unary(true, Box::new(parenthesized(inner)?)),
        Kind::Plus(inner) => ExprKind::Unary(false, Box::new(parenthesized(inner)?)),
    };
    Some(Expr {
        kind,
        span: node.span,
    })
}

fn collect_expression_spans(expr: &Expr, spans: &mut Vec<Span>) {
    spans.push(expr.span);
    expr.children()
        .into_iter()
        .for_each(|child| collect_expression_spans(child, spans));
}

fn set_expression_spans<'s>(expr: &mut Expr, spans: &mut impl Iterator<Item = &'s Span>) -> bool {
    let Some(span) = spans.next() else {
        return false;
    };
    expr.span = *span;
    expr.children_mut()
        .into_iter()
        .all(|child| set_expression_spans(child, spans))
}

/// Whether two plans are equal, ignoring the `evaluate_once` flag of their top nodes.
fn are_query_plans_equal(a: &Node, b: &Node) -> bool {
    let children_equal =
        |a: &Node, b: &Node| a.evaluate_once == b.evaluate_once && are_query_plans_equal(a, b);
    let lists_equal = |a: &[Node], b: &[Node]| {
        a.len() == b.len() && a.iter().zip(b).all(|(a, b)| children_equal(a, b))
    };

    a.span == b.span
        && match (&a.kind, &b.kind) {
            (Kind::Number(x), Kind::Number(y)) => x.to_bits() == y.to_bits(),
            (Kind::Text(x), Kind::Text(y)) => x == y,
            (Kind::Bytes(x), Kind::Bytes(y)) => x == y,
            (Kind::Select(x), Kind::Select(y)) => selectors_equal(x, y),
            (Kind::Matrix(x, r), Kind::Matrix(y, s)) => r == s && selectors_equal(x, y),
            (Kind::Subquery(x), Kind::Subquery(y)) => {
                x.range == y.range
                    && x.step == y.step
                    && x.time == y.time
                    && children_equal(&x.inner, &y.inner)
            }
            (Kind::Call(x), Kind::Call(y)) => {
                x.function == y.function && lists_equal(&x.args, &y.args)
            }
            (Kind::Aggregate(x), Kind::Aggregate(y)) => {
                x.op == y.op
                    && x.labels == y.labels
                    && x.without == y.without
                    && children_equal(&x.inner, &y.inner)
                    && match (&x.param, &y.param) {
                        (None, None) => true,
                        (Some(x), Some(y)) => children_equal(x, y),
                        _ => false,
                    }
            }
            (Kind::Binary(x), Kind::Binary(y)) => {
                x.op == y.op
                    && x.matching == y.matching
                    && x.return_bool == y.return_bool
                    && children_equal(&x.lhs, &y.lhs)
                    && children_equal(&x.rhs, &y.rhs)
            }
            (Kind::Negate(x), Kind::Negate(y)) | (Kind::Plus(x), Kind::Plus(y)) => {
                children_equal(x, y)
            }
            _ => false,
        }
}

fn selectors_equal(a: &Select, b: &Select) -> bool {
    let sorted = |select: &Select| {
        let mut matchers: Vec<String> = select.matchers.iter().map(ToString::to_string).collect();
        matchers.sort_unstable();
        matchers
    };
    a.time == b.time
        && a.extended == b.extended
        && a.histogram_stats_only == b.histogram_stats_only
        && sorted(a) == sorted(b)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{EvalContext, lower};
    use model::seam::QueryBudget;
    use model::{StepGrid, TenantId};

    fn assert_query_plan_round_trips_through_text(query: &str, expected: &str) {
        let expr = parse(query, &ParseOptions::ALL).unwrap();
        let ctx = EvalContext::for_range_query(
            TenantId::anonymous(),
            7_200_000,
            QueryBudget::unlimited(),
        );
        let node = lower::lower_query_to_plan(
            &expr,
            StepGrid::for_range_query(-1000, 7_200_000, 60_000),
            &ctx,
        )
        .unwrap();
        let part = PartText::from_plan_node(&node)
            .unwrap_or_else(|| panic!("{query} does not round-trip"));
        assert_eq!(part.text, expected);
        assert!(are_query_plans_equal(&part.to_plan_node().unwrap(), &node));
    }

    #[test]
    fn pushed_down_expressions_round_trip_through_promql_text() {
        assert_query_plan_round_trips_through_text(
            "sum by (b, a) (rate(x[5m]))",
            "sum by (a, b) (rate(x[5m]))",
        );
        assert_query_plan_round_trips_through_text(
            "x @ end() offset -1m",
            "x @ 7200.000 offset -1m",
        );
        assert_query_plan_round_trips_through_text("x ^ start() ^ 2", "x ^ ((-1) ^ 2)");
        assert_query_plan_round_trips_through_text("(x + -1) * 2", "(x + (-1)) * 2");
        assert_query_plan_round_trips_through_text("-(x)", "-x");
        assert_query_plan_round_trips_through_text("-x ^ 2", "-(x ^ 2)");
        assert_query_plan_round_trips_through_text(
            "max_over_time((x offset 1m)[step()*5:] @ 5)",
            "max_over_time((x offset 1m)[5m:1m] @ 5.000)",
        );
        assert_query_plan_round_trips_through_text(
            "histogram_count(sum(rate(h[5m])))",
            "histogram_count(sum(rate(h[5m])))",
        );
        assert_query_plan_round_trips_through_text(
            r#"{"a.b", c=~"d|e", z!="", __name__!="q"}"#,
            r#"{__name__!="q",__name__="a.b",c=~"d|e",z!=""}"#,
        );
        assert_query_plan_round_trips_through_text("topk(2, x) > bool 1", "topk(2, x) > bool 1");
        assert_query_plan_round_trips_through_text("x / ignoring (le) y", "x / ignoring (le) y");
        assert_query_plan_round_trips_through_text("x > Inf", "x > +Inf");
        assert_query_plan_round_trips_through_text("x > NaN", "x > NaN");
        assert_query_plan_round_trips_through_text("x * -0", "x * (-0)");
    }

    #[test]
    fn argument_of_histogram_count_is_pushed_down_as_counts_only() {
        let expr = parse("histogram_count(sum(h))", &ParseOptions::ALL).unwrap();
        let ctx =
            EvalContext::for_instant_query(TenantId::anonymous(), 0, QueryBudget::unlimited());
        let node = lower::lower_query_to_plan(&expr, StepGrid::for_instant_query(0), &ctx).unwrap();
        let Kind::Call(call) = &node.kind else {
            panic!("a call")
        };
        let part = PartText::from_plan_node(&call.args[0]).unwrap();
        assert!(part.counts_only);
        assert_eq!(part.spans[0], call.args[0].span);
    }
}
