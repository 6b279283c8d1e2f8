//! Finds the labels that have the same value in every series that a rule writes, whatever the data.
//! A label that is left out is only unknown, so every case that is not understood has none.

use std::collections::BTreeMap;

use model::{METRIC_NAME, MatchOp};
use promql::ast::{AggregateOp, Binary, Call, Expr, ExprKind, Selector, ValueType};

use crate::rule::Rule;

/// Label names with their values.
pub(crate) type FixedLabels<'r> = BTreeMap<&'r str, &'r str>;

/// Returns the fixed labels of the series that a recording rule writes.
pub(crate) fn of_recorded_series(rule: &Rule) -> FixedLabels<'_> {
    let mut labels = of_result(&rule.tree).unwrap_or_default();
    labels.extend((rule.labels.iter()).map(|(name, text)| (name.as_str(), text.as_str())));
    // Evaluation drops or replaces reserved labels, and regions add external labels where a series
    // has none.
    labels.retain(|name, value| !name.starts_with("__") && !value.is_empty());
    labels.insert(METRIC_NAME, &rule.name);
    labels
}

/// Returns `None` if the result is a scalar or a string.
fn of_result(expr: &Expr) -> Option<FixedLabels<'_>> {
    match &expr.kind {
        ExprKind::Number { .. } | ExprKind::String(_) | ExprKind::Bytes(_) => None,
        ExprKind::Selector(selector) => Some(of_selector(selector)),
        ExprKind::Matrix(matrix) => Some(of_selector(&matrix.selector)),
        ExprKind::Subquery(subquery) => of_result(&subquery.expr),
        ExprKind::Unary(_, inner) | ExprKind::Paren(inner) => of_result(inner),
        ExprKind::Call(call) => (call.function.returns != ValueType::Scalar).then(|| of_call(call)),
        ExprKind::Binary(binary) => of_binary_operation(binary),
        ExprKind::Aggregate(aggregate) => {
            let mut labels = of_result(&aggregate.expr)?;
            labels.retain(|name, _| {
                aggregate.op != AggregateOp::CountValues
                    && aggregate.grouping.iter().any(|listed| listed == name) != aggregate.without
            });
            Some(labels)
        }
    }
}

fn of_selector(selector: &Selector) -> FixedLabels<'_> {
    (selector.matchers.iter())
        // The functions for histograms drop `le`.
        .filter(|matcher| matcher.match_op() == MatchOp::Equal && matcher.name() != "le")
        .map(|matcher| (matcher.name(), matcher.value()))
        .collect()
}

fn of_call(call: &Call) -> FixedLabels<'_> {
    // A string argument names a label, which the function may set.
    let may_change_labels = call.function.args.contains(&ValueType::String)
        || matches!(call.function.name, "absent" | "absent_over_time" | "info");
    let mut inputs = call.args.iter().filter_map(of_result);
    match (inputs.next(), inputs.next()) {
        (Some(labels), None) if !may_change_labels => labels,
        _ => FixedLabels::new(),
    }
}

fn of_binary_operation(binary: &Binary) -> Option<FixedLabels<'_>> {
    match (of_result(&binary.lhs), of_result(&binary.rhs)) {
        (Some(mut left), Some(right)) => {
            let is_matched = |name: &str| {
                (binary.matching.as_ref()).is_none_or(|matching| {
                    matching.labels.iter().any(|listed| listed == name) == matching.on
                })
            };
            left.retain(|name, value| right.get(name) == Some(value) && is_matched(name));
            Some(left)
        }
        (left, right) => left.or(right),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_label_is_fixed_only_if_every_operation_keeps_its_value() {
        let is_fixed = |text: &str| {
            let options = promql::ParseOptions {
                experimental_functions: true,
                ..Default::default()
            };
            let expr = promql::parse(&text.replace("{}", "{job='a'}"), &options).unwrap();
            let labels = of_result(&expr).unwrap_or_default();
            assert!(!labels.contains_key("le"), "{text}");
            labels.get("job") == Some(&"a")
        };
        for text in [
            "m{}",
            "1 - avg by (job) (rate(m{}[5m])) / scalar(n)",
            "max_over_time(sum without (pod) (-m{})[1h:])",
            "histogram_quantile(0.9, m{job='a', le='1'})",
            "m{} / n{} or o{}",
            "m{} * on (job) group_left (team) n{}",
        ] {
            assert!(is_fixed(text), "{text}");
        }
        for text in [
            "m{job=~'a'}",
            "sum(m{})",
            "sum without (job) (m{})",
            "count_values by (job) ('job', m{})",
            "label_replace(m{}, 'job', 'b', '', '')",
            "absent(sum by (job) (m{}))",
            "info(m{})",
            "vector(scalar(m{}))",
            "m{} or vector(0)",
            "m{} or n{job='b'}",
            "m{} / on (pod) n{}",
            "m{} / ignoring (job) n{}",
            "m{} * on (pod) group_left (job) n",
        ] {
            assert!(!is_fixed(text), "{text}");
        }
    }
}
