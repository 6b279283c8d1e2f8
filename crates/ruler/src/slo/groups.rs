//! The groups of an SLO: the series that its queries return, such as each job of `sum by (job)`.
//!
//! A group can be without a result because it is idle or filtered out. To tell that from missing data, the labels of the
//! selected series are taken through the aggregations and joins of the query, but not through its filters.

use promql::ast::{Binary, BinaryOp, Call, Cardinality, Selector, VectorMatching};
use promql::{Expr, ExprKind, ValueType};

use super::filters::{counting_side, has_range, label_list, matching_text, selects_series};

/// An expression for those series of a selector that are of interest, if there can be any.
pub(super) type SeriesOf<'f> = &'f dyn Fn(&Selector) -> Option<String>;

/// Whether the result of `query` can have labels.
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

/// An expression with the labels of the groups of `query` to which such `series` belong. Its values mean nothing.
pub(super) fn groups_with(query: &Expr, series: SeriesOf<'_>) -> Option<String> {
    match &query.kind {
        _ if query.value_type() == ValueType::Scalar => None,
        ExprKind::Selector(selector) => series(selector),
        ExprKind::Matrix(matrix) => series(&matrix.selector),
        ExprKind::Aggregate(aggregate) if !selects_series(aggregate) => {
            Some(regroup(&groups_with(&aggregate.expr, series)?, !aggregate.without, &aggregate.grouping))
        }
        ExprKind::Call(call) => groups_of_call(call, series),
        ExprKind::Binary(binary) => groups_of_binary(binary, series),
        _ => groups_with(query.children().first()?, series),
    }
}

fn sets_labels(call: &Call) -> bool {
    matches!(call.function.name, "label_replace" | "label_join" | "info")
}

fn regroup(groups: &str, keeps_labels: bool, labels: &[String]) -> String {
    format!("group {} ({}) ({groups})", if keeps_labels { "by" } else { "without" }, label_list(labels))
}

fn groups_of_call(call: &Call, series: SeriesOf<'_>) -> Option<String> {
    let groups = call.args.iter().find_map(|argument| groups_with(argument, series))?;
    match call.function.name {
        name if sets_labels(call) => {
            let more: String = call.args.iter().skip(1).map(|argument| format!(", {argument}")).collect();
            Some(format!("{name}({groups}{more})"))
        }
        "histogram_quantile" | "histogram_fraction" => Some(format!("group without (le) ({groups})")),
        "absent" | "absent_over_time" => None,
        _ => Some(groups),
    }
}

fn groups_of_binary(binary: &Binary, series: SeriesOf<'_>) -> Option<String> {
    let Binary { lhs, rhs, .. } = binary;
    let Some(matching) = &binary.matching else { return groups_with(counting_side(binary), series) };
    let sides = match (binary.op, matching.cardinality) {
        (_, Cardinality::ManyToOne) => return groups_of_join(lhs, rhs, matching, series),
        (_, Cardinality::OneToMany) => return groups_of_join(rhs, lhs, matching, series),
        (BinaryOp::Add | BinaryOp::Or, _) if has_range(lhs) == has_range(rhs) => vec![lhs, rhs],
        // Errors may not exist, but their total does.
        (BinaryOp::Div, _) if has_range(rhs) && !rhs.selectors().is_empty() => vec![rhs],
        _ => vec![counting_side(binary)],
    };

    let groups: Vec<String> = sides.into_iter().filter_map(|side| groups_with(side, series)).collect();
    let groups = (!groups.is_empty()).then(|| format!("({})", groups.join(" or ")))?;
    Some(if binary.op.is_set() { groups } else { regroup(&groups, matching.on, &matching.labels) })
}

fn groups_of_join(
    many: &Expr,
    one: &Expr,
    matching: &VectorMatching,
    series: SeriesOf<'_>,
) -> Option<String> {
    let groups = groups_with(many, series)?;
    if has_range(many) && matching.include.is_empty() {
        return Some(groups);
    }

    let included = label_list(&matching.include);
    let one = if has_range(many) { one.to_string() } else { groups_with(one, series)? };
    Some(format!("({groups} * {} group_left ({included}) ({one}))", matching_text(matching)))
}
