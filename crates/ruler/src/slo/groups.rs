//! The groups of an SLO: the series that its queries return, such as each job of `sum by (job)`.
//!
//! A group can lack a result because it is idle or filtered out. To distinguish that from missing
//! data, the labels of the selected series are passed through the aggregations and joins of the
//! query, but not through its filters.

use promql::ast::{Binary, BinaryOp, Call, Cardinality, Selector, VectorMatching};
use promql::{Expr, ExprKind, ValueType};

use super::filters::{
    contains_range_or_subquery, event_counting_operand, format_label_list, format_vector_matching,
    returns_subset_of_input,
};

/// A callback that maps a selector of an SLO query to a PromQL expression for its relevant series,
/// or to `None` if there can be no such series.
pub(super) type SeriesExprFn<'f> = &'f dyn Fn(&Selector) -> Option<String>;

/// Returns whether the result of `query` can have labels.
pub(super) fn result_can_have_labels(query: &Expr) -> bool {
    match &query.kind {
        ExprKind::Selector(_) | ExprKind::Matrix(_) => true,
        ExprKind::Call(call) if is_label_setting_function_call(call) => true,
        ExprKind::Aggregate(aggregate)
            if !aggregate.without && aggregate.grouping.is_empty() && !returns_subset_of_input(aggregate) =>
        {
            false
        }
        _ => {
            query.value_type() != ValueType::Scalar
                && query.children().into_iter().any(result_can_have_labels)
        }
    }
}

/// Returns a PromQL expression with one element for each output label set of `query` to which one
/// of `series` contributes. Only the labels of the elements matter, not their values.
pub(super) fn output_label_sets_expr(query: &Expr, series: SeriesExprFn<'_>) -> Option<String> {
    match &query.kind {
        _ if query.value_type() == ValueType::Scalar => None,
        ExprKind::Selector(selector) => series(selector),
        ExprKind::Matrix(matrix) => series(&matrix.selector),
        ExprKind::Aggregate(aggregate) if !returns_subset_of_input(aggregate) => {
            Some(format_promql_group_aggregation(
                &output_label_sets_expr(&aggregate.expr, series)?,
                !aggregate.without,
                &aggregate.grouping,
            ))
        }
        ExprKind::Call(call) => output_label_sets_expr_for_call(call, series),
        ExprKind::Binary(binary) => output_label_sets_expr_for_binary_op(binary, series),
        _ => output_label_sets_expr(query.children().first()?, series),
    }
}

fn is_label_setting_function_call(call: &Call) -> bool {
    matches!(call.function.name, "label_replace" | "label_join" | "info")
}

fn format_promql_group_aggregation(groups: &str, keeps_labels: bool, labels: &[String]) -> String {
    format!(
        "group {} ({}) ({groups})",
        if keeps_labels { "by" } else { "without" },
        format_label_list(labels)
    )
}

fn output_label_sets_expr_for_call(call: &Call, series: SeriesExprFn<'_>) -> Option<String> {
    let groups = call.args.iter().find_map(|argument| output_label_sets_expr(argument, series))?;
    match call.function.name {
        name if is_label_setting_function_call(call) => {
            let other_args: String =
                call.args.iter().skip(1).map(|argument| format!(", {argument}")).collect();
            Some(format!("{name}({groups}{other_args})"))
        }
        "histogram_quantile" | "histogram_fraction" => Some(format!("group without (le) ({groups})")),
        "absent" | "absent_over_time" => None,
        _ => Some(groups),
    }
}

fn output_label_sets_expr_for_binary_op(binary: &Binary, series: SeriesExprFn<'_>) -> Option<String> {
    let Binary { lhs, rhs, .. } = binary;
    let Some(matching) = &binary.matching else {
        return output_label_sets_expr(event_counting_operand(binary), series);
    };
    let sides = match (binary.op, matching.cardinality) {
        (_, Cardinality::ManyToOne) => return output_label_sets_expr_for_join(lhs, rhs, matching, series),
        (_, Cardinality::OneToMany) => return output_label_sets_expr_for_join(rhs, lhs, matching, series),
        (BinaryOp::Add | BinaryOp::Or, _)
            if contains_range_or_subquery(lhs) == contains_range_or_subquery(rhs) =>
        {
            vec![lhs, rhs]
        }
        // Take the output label sets of an SLO's error ratio from its divisor: the error series may
        // not exist, but the total does.
        (BinaryOp::Div, _) if contains_range_or_subquery(rhs) && !rhs.all_selectors().is_empty() => vec![rhs],
        _ => vec![event_counting_operand(binary)],
    };

    let groups: Vec<String> =
        sides.into_iter().filter_map(|side| output_label_sets_expr(side, series)).collect();
    let groups = (!groups.is_empty()).then(|| format!("({})", groups.join(" or ")))?;
    Some(if binary.op.is_set_operator() {
        groups
    } else {
        format_promql_group_aggregation(&groups, matching.on, &matching.labels)
    })
}

fn output_label_sets_expr_for_join(
    many: &Expr,
    one: &Expr,
    matching: &VectorMatching,
    series: SeriesExprFn<'_>,
) -> Option<String> {
    let groups = output_label_sets_expr(many, series)?;
    if contains_range_or_subquery(many) && matching.include.is_empty() {
        return Some(groups);
    }

    let included = format_label_list(&matching.include);
    let one =
        if contains_range_or_subquery(many) { one.to_string() } else { output_label_sets_expr(one, series)? };
    Some(format!("({groups} * {} group_left ({included}) ({one}))", format_vector_matching(matching)))
}
