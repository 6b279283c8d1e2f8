//! The groups of an SLO: the series that its queries return, such as each job of `sum by (job)`.
//!
//! A group can lack a result because it is idle or filtered out. To distinguish that from missing
//! data, the labels of the selected series are passed through the aggregations and joins of the
//! query, but not through its filters.

use promql::ast::{Binary, BinaryOp, Call, Cardinality, Selector, VectorMatching};
use promql::{Expr, ExprKind, ValueType};

use super::filters::{counting_side, has_range, label_list, matching_text, selects_series};

/// A callback that returns an expression for the relevant series of a selector, or `None` if there
/// can be none.
pub(super) type SeriesExprFn<'f> = &'f dyn Fn(&Selector) -> Option<String>;

/// Returns whether the result of `query` can have labels.
pub(super) fn is_grouped(query: &Expr) -> bool {
    match &query.kind {
        ExprKind::Selector(_) | ExprKind::Matrix(_) => true,
        ExprKind::Call(call) if sets_labels(call) => true,
        ExprKind::Aggregate(aggregate)
            if !aggregate.without && aggregate.grouping.is_empty() && !selects_series(aggregate) =>
        {
            false
        }
        _ => query.value_type() != ValueType::Scalar && query.children().into_iter().any(is_grouped),
    }
}

/// Returns an expression with the labels of the groups of `query` that contain one of `series`. Its
/// values are meaningless.
pub(super) fn groups_expr(query: &Expr, series: SeriesExprFn<'_>) -> Option<String> {
    match &query.kind {
        _ if query.value_type() == ValueType::Scalar => None,
        ExprKind::Selector(selector) => series(selector),
        ExprKind::Matrix(matrix) => series(&matrix.selector),
        ExprKind::Aggregate(aggregate) if !selects_series(aggregate) => Some(regroup_expr(
            &groups_expr(&aggregate.expr, series)?,
            !aggregate.without,
            &aggregate.grouping,
        )),
        ExprKind::Call(call) => groups_of_call(call, series),
        ExprKind::Binary(binary) => groups_of_binary(binary, series),
        _ => groups_expr(query.children().first()?, series),
    }
}

fn sets_labels(call: &Call) -> bool {
    matches!(call.function.name, "label_replace" | "label_join" | "info")
}

fn regroup_expr(groups: &str, keeps_labels: bool, labels: &[String]) -> String {
    format!("group {} ({}) ({groups})", if keeps_labels { "by" } else { "without" }, label_list(labels))
}

fn groups_of_call(call: &Call, series: SeriesExprFn<'_>) -> Option<String> {
    let groups = call.args.iter().find_map(|argument| groups_expr(argument, series))?;
    match call.function.name {
        name if sets_labels(call) => {
            let other_args: String =
                call.args.iter().skip(1).map(|argument| format!(", {argument}")).collect();
            Some(format!("{name}({groups}{other_args})"))
        }
        "histogram_quantile" | "histogram_fraction" => Some(format!("group without (le) ({groups})")),
        "absent" | "absent_over_time" => None,
        _ => Some(groups),
    }
}

fn groups_of_binary(binary: &Binary, series: SeriesExprFn<'_>) -> Option<String> {
    let Binary { lhs, rhs, .. } = binary;
    let Some(matching) = &binary.matching else { return groups_expr(counting_side(binary), series) };
    let sides = match (binary.op, matching.cardinality) {
        (_, Cardinality::ManyToOne) => return groups_of_join(lhs, rhs, matching, series),
        (_, Cardinality::OneToMany) => return groups_of_join(rhs, lhs, matching, series),
        (BinaryOp::Add | BinaryOp::Or, _) if has_range(lhs) == has_range(rhs) => vec![lhs, rhs],
        // The error series may not exist, but the total does.
        (BinaryOp::Div, _) if has_range(rhs) && !rhs.selectors().is_empty() => vec![rhs],
        _ => vec![counting_side(binary)],
    };

    let groups: Vec<String> = sides.into_iter().filter_map(|side| groups_expr(side, series)).collect();
    let groups = (!groups.is_empty()).then(|| format!("({})", groups.join(" or ")))?;
    Some(if binary.op.is_set_operator() {
        groups
    } else {
        regroup_expr(&groups, matching.on, &matching.labels)
    })
}

fn groups_of_join(
    many: &Expr,
    one: &Expr,
    matching: &VectorMatching,
    series: SeriesExprFn<'_>,
) -> Option<String> {
    let groups = groups_expr(many, series)?;
    if has_range(many) && matching.include.is_empty() {
        return Some(groups);
    }

    let included = label_list(&matching.include);
    let one = if has_range(many) { one.to_string() } else { groups_expr(one, series)? };
    Some(format!("({groups} * {} group_left ({included}) ({one}))", matching_text(matching)))
}
