//! The groups of an SLO: the series that its queries return, such as each job of `sum by (job)`.
//!
//! A group can lack a result because it is idle or filtered out. To distinguish that from missing
//! data, the labels of the selected series are passed through the aggregations and joins of the
//! query, but not through its filters.

use promql::ast::{Binary, BinaryOp, Call, Cardinality, Selector, VectorMatching};
use promql::{Expr, ExprKind, ValueType};

use super::filters::{
    contains_range_or_subquery, format_label_list, format_vector_matching,
    is_series_selecting_aggregation, operand_that_counts_slo_events,
};

/// A callback that maps a selector of an SLO query to a PromQL expression for its relevant series,
/// or to `None` if there can be no such series.
pub(super) type SeriesExprFn<'f> = &'f dyn Fn(&Selector) -> Option<String>;

/// Returns whether the series that the PromQL expression `query` returns can have labels.
pub(super) fn can_query_result_have_labels(query: &Expr) -> bool {
    match &query.kind {
        ExprKind::Selector(_) | ExprKind::Matrix(_) => true,
        ExprKind::Call(call) if is_label_setting_function_call(call) => true,
        ExprKind::Aggregate(aggregate)
            if !aggregate.without
                && aggregate.grouping.is_empty()
                && !is_series_selecting_aggregation(aggregate) =>
        {
            false
        }
        _ => {
            query.value_type() != ValueType::Scalar
                && query
                    .children()
                    .into_iter()
                    .any(can_query_result_have_labels)
        }
    }
}

/// Returns a PromQL expression with one element for each output label set of `query` to which one
/// of `series` contributes. Only the labels of the elements matter, not their values.
pub(super) fn build_promql_for_result_label_sets(
    query: &Expr,
    series: SeriesExprFn<'_>,
) -> Option<String> {
    match &query.kind {
        _ if query.value_type() == ValueType::Scalar => None,
        ExprKind::Selector(selector) => series(selector),
        ExprKind::Matrix(matrix) => series(&matrix.selector),
        ExprKind::Aggregate(aggregate) if !is_series_selecting_aggregation(aggregate) => {
            Some(format_promql_group_aggregation(
                &build_promql_for_result_label_sets(&aggregate.expr, series)?,
                !aggregate.without,
                &aggregate.grouping,
            ))
        }
        ExprKind::Call(call) => build_promql_for_function_call_label_sets(call, series),
        ExprKind::Binary(binary) => build_promql_for_binary_op_label_sets(binary, series),
        _ => build_promql_for_result_label_sets(query.children().first()?, series),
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

fn build_promql_for_function_call_label_sets(
    call: &Call,
    series: SeriesExprFn<'_>,
) -> Option<String> {
    let groups = call
        .args
        .iter()
        .find_map(|argument| build_promql_for_result_label_sets(argument, series))?;
    match call.function.name {
        name if is_label_setting_function_call(call) => {
            let other_args: String = call
                .args
                .iter()
                .skip(1)
                .map(|argument| format!(", {argument}"))
                .collect();
            Some(format!("{name}({groups}{other_args})"))
        }
        "histogram_quantile" | "histogram_fraction" => {
            Some(format!("group without (le) ({groups})"))
        }
        "absent" | "absent_over_time" => None,
        _ => Some(groups),
    }
}

fn build_promql_for_binary_op_label_sets(
    binary: &Binary,
    series: SeriesExprFn<'_>,
) -> Option<String> {
    let Binary { lhs, rhs, .. } = binary;
    let Some(matching) = &binary.matching else {
        return build_promql_for_result_label_sets(operand_that_counts_slo_events(binary), series);
    };
    let sides = match (binary.op, matching.cardinality) {
        (_, Cardinality::ManyToOne) => {
            return build_promql_for_join_label_sets(lhs, rhs, matching, series);
        }
        (_, Cardinality::OneToMany) => {
            return build_promql_for_join_label_sets(rhs, lhs, matching, series);
        }
        (BinaryOp::Add | BinaryOp::Or, _)
            if contains_range_or_subquery(lhs) == contains_range_or_subquery(rhs) =>
        {
            vec![lhs, rhs]
        }
        // Take the output label sets of an SLO's error ratio from its divisor: the error series may
        // not exist, but the total does.
        (BinaryOp::Div, _)
            if contains_range_or_subquery(rhs) && !rhs.all_selectors().is_empty() =>
        {
            vec![rhs]
        }
        _ => vec![operand_that_counts_slo_events(binary)],
    };

    let groups: Vec<String> = sides
        .into_iter()
        .filter_map(|side| build_promql_for_result_label_sets(side, series))
        .collect();
    let groups = (!groups.is_empty()).then(|| format!("({})", groups.join(" or ")))?;
    Some(if binary.op.is_set_operator() {
        groups
    } else {
        format_promql_group_aggregation(&groups, matching.on, &matching.labels)
    })
}

fn build_promql_for_join_label_sets(
    many: &Expr,
    one: &Expr,
    matching: &VectorMatching,
    series: SeriesExprFn<'_>,
) -> Option<String> {
    let groups = build_promql_for_result_label_sets(many, series)?;
    if contains_range_or_subquery(many) && matching.include.is_empty() {
        return Some(groups);
    }

    let included = format_label_list(&matching.include);
    let one = if contains_range_or_subquery(many) {
        one.to_string()
    } else {
        build_promql_for_result_label_sets(one, series)?
    };
    Some(format!(
        "({groups} * {} group_left ({included}) ({one}))",
        format_vector_matching(matching)
    ))
}
