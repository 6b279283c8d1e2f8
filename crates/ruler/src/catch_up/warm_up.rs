//! Computes how long an alerting rule undercounts after a gap in its samples.
//!
//! `rate(requests[10m])` is too low until its window has filled. A rule that tests for a high value
//! then resolves too early, and one that tests for a low value fires. A ratio of such values is not
//! affected.

use std::collections::BTreeMap;

use model::TenantId;
use promql::ast::BinaryOp;
use promql::{Expr, ExprKind};

use crate::rule::{Group, Rule};

/// The PromQL functions whose result grows with the part of the window that has samples.
pub(super) const ACCUMULATING: [&str; 7] = [
    "rate",
    "increase",
    "delta",
    "changes",
    "resets",
    "count_over_time",
    "sum_over_time",
];
/// The PromQL functions that compute a ratio within their input, so that a partly empty window does
/// not lower their result.
const NORMALIZING: [&str; 3] = ["histogram_quantile", "histogram_fraction", "histogram_avg"];
/// The maximum length of a chain of recording rules that is followed to compute a warm-up window.
const MAX_DEPTH: usize = 5;

/// The warm-up times of a rule: how long its result may be wrong after a gap in its input samples,
/// in ms.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct WarmUp {
    /// How long after a gap in the samples an alert may resolve although its condition is true, in
    /// ms.
    pub(super) false_resolution: i64,
    /// How long after a gap in the samples an alert may fire although its condition is false, in
    /// ms.
    pub(super) false_firing: i64,
}

/// The warm-up window of each metric that recording rules write, by tenant, in ms.
#[derive(Debug, Default)]
pub(super) struct RecordedWindows(BTreeMap<TenantId, BTreeMap<String, i64>>);

impl RecordedWindows {
    /// Computes the warm-up window of every metric that the recording rules in `groups` write.
    pub(super) fn new(groups: &[Group]) -> Self {
        let mut windows = Self::default();
        for _ in 0..MAX_DEPTH {
            let mut next = Self::default();
            for group in groups {
                for rule in group.rules.iter().filter(|rule| !rule.is_alerting()) {
                    let tenant_windows = next.0.entry(group.tenant.clone()).or_default();
                    let longest = tenant_windows.entry(rule.name.clone()).or_default();
                    *longest = windows
                        .undercount_duration_after_sample_gap(group.queried_tenant(), &rule.tree)
                        .max(*longest);
                }
            }
            windows = next;
        }
        windows
    }

    /// Returns how long after a gap in the samples an alerting rule that reads `tenant` may resolve
    /// or fire wrongly.
    pub(super) fn alert_warm_up_after_gap(&self, tenant: &TenantId, rule: &Rule) -> WarmUp {
        WarmUp {
            false_resolution: self.undercount_duration_after_sample_gap(tenant, &rule.tree),
            false_firing: self.false_firing_duration_after_sample_gap(tenant, &rule.tree),
        }
    }

    /// Returns how long after a gap in the samples the value of `expr` is too low, in ms.
    fn undercount_duration_after_sample_gap(&self, tenant: &TenantId, expr: &Expr) -> i64 {
        let children: Vec<i64> = expr
            .children()
            .into_iter()
            .map(|child| self.undercount_duration_after_sample_gap(tenant, child))
            .collect();
        let longest = children.iter().copied().max().unwrap_or(0);
        let recorded = |name: &str| {
            let window_of = |member: TenantId| self.0.get(&member)?.get(name).copied();
            tenant.members().filter_map(window_of).max()
        };

        match &expr.kind {
            ExprKind::Selector(selector) => recorded(&selector.name).unwrap_or(0),
            ExprKind::Matrix(matrix) => recorded(&matrix.selector.name).unwrap_or(0),
            ExprKind::Call(call) if NORMALIZING.contains(&call.function.name) => 0,
            ExprKind::Call(call) if ACCUMULATING.contains(&call.function.name) => {
                longest.saturating_add(call.args.first().map_or(0, range_duration_ms))
            }
            ExprKind::Binary(binary)
                if binary.op == BinaryOp::Div && children == [longest, longest] =>
            {
                0
            }
            _ => longest,
        }
    }

    /// Returns how long after a gap `expr` may fire wrongly, in ms: the longest time for which the
    /// smaller side of one of its comparisons is too low.
    fn false_firing_duration_after_sample_gap(&self, tenant: &TenantId, expr: &Expr) -> i64 {
        let operands = match &expr.kind {
            ExprKind::Binary(binary) => match binary.op {
                BinaryOp::Lt | BinaryOp::Le | BinaryOp::Eq => Some((&binary.lhs, &binary.rhs)),
                BinaryOp::Gt | BinaryOp::Ge => Some((&binary.rhs, &binary.lhs)),
                _ => None,
            },
            _ => None,
        };
        // If both sides of a comparison accumulate over equally long ranges, a gap in the samples
        // lowers them by the same factor, and the result is unaffected.
        let own_window = operands.map_or(0, |(low, high)| {
            let window = self.undercount_duration_after_sample_gap(tenant, low);
            if window > self.undercount_duration_after_sample_gap(tenant, high) {
                window
            } else {
                0
            }
        });

        expr.children()
            .into_iter()
            .map(|child| self.false_firing_duration_after_sample_gap(tenant, child))
            .fold(own_window, i64::max)
    }
}

fn range_duration_ms(expr: &Expr) -> i64 {
    match &expr.kind {
        ExprKind::Matrix(matrix) => matrix.range_ms,
        ExprKind::Subquery(subquery) => subquery.range_ms,
        ExprKind::Paren(inner) => range_duration_ms(inner),
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_alert_expressions_that_accumulate_over_a_range_are_unreliable_after_a_sample_gap() {
        let tenant = TenantId::anonymous();
        let recorded = [("job:errors:rate1h".to_owned(), 3_600_000)];
        let windows = RecordedWindows([(tenant.clone(), recorded.into())].into());

        for (query, false_resolution, false_firing) in [
            ("up == 0", 0, 0),
            ("increase(jobs[10m]) == 0", 600_000, 600_000),
            ("sum(rate(errors[10m])) > 5", 600_000, 0),
            ("sum(rate(requests[10m])) < 5", 600_000, 600_000),
            ("up and 5 > increase(requests[1m])", 60_000, 60_000),
            ("job:errors:rate1h > 5", 3_600_000, 0),
            ("rate(good[1h]) / rate(all[1h]) < 0.99", 0, 0),
            ("rate(errors[1h]) > 0.01 * rate(all[1h])", 3_600_000, 0),
            ("histogram_quantile(0.9, rate(latency[1h])) > 1", 0, 0),
            ("predict_linear(free[6h], 3600) < 0", 0, 0),
        ] {
            let expr = promql::parse(query, &promql::ParseOptions::default()).unwrap();
            assert_eq!(
                windows.undercount_duration_after_sample_gap(&tenant, &expr),
                false_resolution,
                "{query}"
            );
            assert_eq!(
                windows.false_firing_duration_after_sample_gap(&tenant, &expr),
                false_firing,
                "{query}"
            );
        }
    }
}
