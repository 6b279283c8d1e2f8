//! Sends simple aggregations to the query API of another store, which returns groups instead of raw
//! series.
//!
//! Aggregations are never pushed down to replicas: each may have missed different scrapes, and a
//! sum does not reveal missing samples.

use std::time::Duration;

use engine::EvalContext;
use engine::distribute::{GroupValues, Part};
use model::scope::REGION_LABEL;
use model::{Code, Failure, Labels, METRIC_NAME, MatchOp, Matcher, StepGrid};
use promql::ast::{Aggregate, AggregateOp, Expr, ExprKind, Extended, Selector};
use tokio::time::Instant;

use super::Store;
use super::json::invalid_response_error;
use super::session::Session;
use crate::{StoreKind, StorePushdown};

/// Range functions whose results for floats have not changed since Prometheus 3.0.
const PUSHDOWN_FUNCTIONS: [&str; 14] = [
    "rate",
    "irate",
    "increase",
    "delta",
    "idelta",
    "changes",
    "resets",
    "avg_over_time",
    "count_over_time",
    "last_over_time",
    "max_over_time",
    "min_over_time",
    "present_over_time",
    "sum_over_time",
];
/// A query that detects a store's PromQL version: it returns 2 with the left-open ranges of
/// Prometheus 3, and 3 on older engines. Thanos and Mimir do not report the version of their
/// engine.
const ENGINE_PROBE_QUERY: &str = "count_over_time(vector(1)[2s:1s])";
const PROBE_INTERVAL: Duration = Duration::from_secs(60);
/// The label that marks the counts in the result of a pushed-down `avg`. One query returns both the
/// sums and the counts, so that they cover the same samples.
const COUNT_LABEL: &str = "isobar_pushdown_count";
/// The memory in bytes that one aggregation group takes for each step.
const GROUP_STEP_BYTES: u64 = 20;

/// Returns the only selector of `expr` and its range in ms, or `None` if `expr` cannot be pushed
/// down to a store. A selector without a range depends on the lookback delta.
fn find_sole_selector_for_pushdown(expr: &mut Expr) -> Option<(&mut Selector, Option<i64>)> {
    match &mut expr.kind {
        ExprKind::Selector(selector) => Some((selector, None)),
        ExprKind::Matrix(matrix) if matrix.range_expr.is_none() => {
            Some((&mut matrix.selector, Some(matrix.range_ms)))
        }
        ExprKind::Paren(inner) => find_sole_selector_for_pushdown(inner),
        ExprKind::Call(call) if PUSHDOWN_FUNCTIONS.contains(&call.function.name) => {
            find_sole_selector_for_pushdown(call.args.first_mut()?)
        }
        ExprKind::Binary(binary)
            if binary.op.is_comparison() || ["+", "-", "*", "/"].contains(&binary.op.as_str()) =>
        {
            match (&binary.lhs.kind, &binary.rhs.kind) {
                (_, ExprKind::Number { .. }) => find_sole_selector_for_pushdown(&mut binary.lhs),
                (ExprKind::Number { .. }, _) => find_sole_selector_for_pushdown(&mut binary.rhs),
                _ => None,
            }
        }
        _ => None,
    }
}

/// An aggregation over a single selector, which may be pushed down to a third-party store.
struct SimpleAggregation {
    aggregate: Aggregate,
    selector: Selector,
    /// The range of the selector in ms, if it is a range selector.
    range_ms: Option<i64>,
}

fn parse_simple_aggregation(text: &str) -> Option<SimpleAggregation> {
    use AggregateOp::{Avg, Count, Group, Max, Min, Sum};
    let expr = promql::parse(text, &promql::ParseOptions::ALL).ok()?;
    let ExprKind::Aggregate(aggregate) = &expr.kind else {
        return None;
    };
    let mut inner = aggregate.expr.clone();
    let (selector, range_ms) = find_sole_selector_for_pushdown(&mut inner)?;

    // The selector must name one metric, and the grouping must not use the name. It then does not
    // matter at which point the store's engine drops the name.
    let is_simple = [Sum, Avg, Min, Max, Count, Group].contains(&aggregate.op)
        && aggregate
            .grouping
            .iter()
            .all(|name| name == REGION_LABEL || !name.starts_with("__"))
        && selector
            .matchers
            .iter()
            .any(|matcher| matcher.name() == METRIC_NAME && matcher.match_op() == MatchOp::Equal)
        && selector.modifiers.at.is_none()
        && selector.modifiers.offset_expr.is_none()
        && selector.extended == Extended::None;
    is_simple.then(|| SimpleAggregation {
        aggregate: Aggregate::clone(aggregate),
        selector: selector.clone(),
        range_ms,
    })
}

impl SimpleAggregation {
    /// Builds the PromQL query for this aggregation over the series of `matchers`.
    fn to_promql(&self, matchers: &[Matcher]) -> String {
        let mut aggregate = self.aggregate.clone();
        if let Some((selector, _)) = find_sole_selector_for_pushdown(&mut aggregate.expr) {
            selector.name.clear();
            selector.matchers = matchers.to_vec();
        }

        let with_op = |op| Expr {
            span: aggregate.expr.span,
            kind: ExprKind::Aggregate(Box::new(Aggregate {
                op,
                ..aggregate.clone()
            })),
        };
        match aggregate.op {
            AggregateOp::Avg => {
                let sums = with_op(AggregateOp::Sum);
                let counts = with_op(AggregateOp::Count);
                format!(r#"{sums} or label_replace({counts}, "{COUNT_LABEL}", "1", "", "")"#)
            }
            op => with_op(op).to_string(),
        }
    }

    /// Returns the subset of `labels` that the aggregation keeps in its groups.
    fn group_labels(&self, labels: &Labels) -> Labels {
        let Aggregate {
            grouping, without, ..
        } = &self.aggregate;
        labels
            .filter_labels_by_name(|name| grouping.iter().any(|listed| listed == name) != *without)
    }
}

fn inexact_pushdown_error(reason: &str) -> Failure {
    Failure::new(Code::Execution, reason)
}

/// Converts one result series of the query from [`SimpleAggregation::to_promql`] into the per-step
/// values of an aggregation group.
fn convert_series_to_aggregation_group(
    labels: &Labels,
    floats: impl Iterator<Item = (i64, f64)>,
    op: AggregateOp,
    grid: StepGrid,
) -> Result<GroupValues, Failure> {
    let is_count = labels.get(COUNT_LABEL).is_some() || op == AggregateOp::Count;
    let mut values = vec![None; grid.count];
    let mut members = vec![0; grid.count];

    for (time, value) in floats {
        let step = usize::try_from(time.saturating_sub(grid.start) / grid.step).ok();
        let step = step.filter(|step| *step < grid.count && grid.time_at_step(*step) == time);
        let step = step.ok_or_else(|| {
            inexact_pushdown_error("the store has aligned the query to other steps")
        })?;
        if op == AggregateOp::Avg && value.is_infinite() {
            return Err(inexact_pushdown_error(
                "the sum for an average may have overflowed",
            ));
        }
        (values[step], members[step]) = if is_count {
            (None, value as u32)
        } else {
            (Some(value), u32::from(op != AggregateOp::Avg))
        };
    }
    Ok(GroupValues {
        labels: labels.without_label(COUNT_LABEL),
        values,
        members,
    })
}

impl Store {
    /// Evaluates the aggregation `part` in the third-party store, and adds the region `label` to
    /// the resulting groups. Returns `None` if raw series must be fetched instead.
    pub(in crate::federation) fn push_down_aggregation(
        &self,
        part: &Part,
        label: Option<&(String, String)>,
        context: &EvalContext,
    ) -> Result<Option<Vec<GroupValues>>, Failure> {
        let (Some(mut simple), Some((name, region))) =
            (parse_simple_aggregation(part.promql_text()), label)
        else {
            return Ok(None);
        };

        let is_enabled = match (self.link.config.pushdown, self.store_kind()) {
            (StorePushdown::Always, _)
            | (StorePushdown::Exact, StoreKind::Prometheus | StoreKind::Thanos) => true,
            // Most Mimir versions ignore the `lookback_delta` parameter, on which instant selectors
            // depend, so only aggregations over range selectors are pushed down.
            (StorePushdown::Exact, StoreKind::Mimir) => simple.range_ms.is_some(),
            _ => false,
        };

        let is_selected = simple
            .selector
            .matchers
            .iter()
            .all(|matcher| matcher.name() != name || matcher.matches(region));
        if !is_enabled
            || !is_selected
            || self.link.config.is_prometheus_ha_pair()
            || context.features.type_and_unit_labels
            || context.features.use_start_timestamps
        {
            return Ok(None);
        }

        simple
            .selector
            .matchers
            .retain(|matcher| matcher.name() != name);
        let outcome =
            self.read_from_all_store_replicas(&context.tenant, &context.budget, async |session| {
                session
                    .evaluate_aggregation(&simple, part.step_grid(), context.lookback_ms)
                    .await
            });
        let mut groups = match outcome {
            Err(failure) if is_pushdown_rejected_by_store(&failure) => {
                self.record_raw_series_fallback(&failure.message);
                return Ok(None);
            }
            outcome => outcome?.pop().flatten(),
        };

        for group in groups.iter_mut().flatten() {
            group.labels = simple.group_labels(&group.labels.with_label(REGION_LABEL, region));
        }
        Ok(groups)
    }
}

impl Session<'_> {
    /// Evaluates the aggregation on this server. Returns `None` if the server has replicas that
    /// must be merged first.
    async fn evaluate_aggregation(
        &self,
        simple: &SimpleAggregation,
        grid: StepGrid,
        lookback_ms: i64,
    ) -> Result<Option<Vec<GroupValues>>, Failure> {
        let profile = &self.profile;
        if self.server.link.config.pushdown == StorePushdown::Exact {
            // Thanos's own deduplication skips samples when it switches replicas, and prolongs
            // series that have ended.
            if !profile.replica_label_names.is_empty() {
                return Ok(None);
            }
            if !self.check_engine_compatibility().await? {
                return Err(inexact_pushdown_error(
                    "its PromQL differs from that of Prometheus 3; `pushdown: always` accepts that",
                ));
            }
        }

        if profile.external.0.is_none() {
            return Err(inexact_pushdown_error(
                "its external labels cannot be read from /api/v1/status/config",
            ));
        }

        let mut groups = Vec::new();
        for matchers in profile
            .external
            .translate_to_exact_selectors(&simple.selector.matchers)
        {
            for group in self
                .query_aggregation_groups(
                    simple.to_promql(&matchers),
                    simple.aggregate.op,
                    grid,
                    lookback_ms,
                )
                .await?
            {
                let labels = profile.without_replica_labels(
                    &profile.external.add_missing_external_labels(group.labels),
                );
                groups.push(GroupValues { labels, ..group });
            }
        }
        Ok(Some(groups))
    }

    async fn query_aggregation_groups(
        &self,
        query: String,
        op: AggregateOp,
        grid: StepGrid,
        lookback_ms: i64,
    ) -> Result<Vec<GroupValues>, Failure> {
        let parsed = self
            .evaluate_query(
                query,
                grid,
                vec![("lookback_delta", format!("{lookback_ms}ms"))],
            )
            .await?;
        if let Some(warning) = &parsed.promql_warning {
            // After a PromQL warning the result is not used: the store may have dropped a group
            // that mixes floats and histograms, and other regions may have that group too.
            return Err(inexact_pushdown_error(warning));
        }

        let mut groups = Vec::new();
        for series in &parsed.data.result {
            if series.has_histograms() {
                return Err(inexact_pushdown_error(
                    "the query API does not return native histograms exactly",
                ));
            }
            self.budget
                .charge_memory(GROUP_STEP_BYTES * grid.count as u64)?;
            let labels = Labels::from_pairs(&series.metric).map_err(invalid_response_error)?;
            groups.push(convert_series_to_aggregation_group(
                &labels,
                series.float_samples(),
                op,
                grid,
            )?);
        }
        Ok(groups)
    }

    async fn check_engine_compatibility(&self) -> Result<bool, Failure> {
        let cached = *self.server.is_compatible.lock();
        if let Some((_, is_compatible)) =
            cached.filter(|(checked_at, _)| checked_at.elapsed() < PROBE_INTERVAL)
        {
            return Ok(is_compatible);
        }

        let second =
            StepGrid::for_instant_query(self.server.link.context.clock.now_ms() / 1_000 * 1_000);
        let groups = self
            .query_aggregation_groups(
                ENGINE_PROBE_QUERY.to_owned(),
                AggregateOp::Sum,
                second,
                1_000,
            )
            .await?;
        let is_compatible = groups
            .first()
            .is_some_and(|group| group.values == [Some(2.0)]);
        *self.server.is_compatible.lock() = Some((Instant::now(), is_compatible));
        Ok(is_compatible)
    }
}

/// Whether the store rejected only the pushed-down query, so that raw series may still be
/// available. For example, a proxy may allow only remote read.
fn is_pushdown_rejected_by_store(failure: &Failure) -> bool {
    matches!(failure.code, Code::Invalid | Code::Execution) || failure.is_http_rejection()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_simple_aggregations_are_pushed_down() {
        for text in [
            "sum by (job, __region__) (rate(a[5m] offset 1h) * 8)",
            "count without (b) (up == 0)",
        ] {
            assert!(parse_simple_aggregation(text).is_some(), "{text}");
        }
        for text in [
            "stddev(a)",
            "sum(a / b)",
            "sum({job='a'})",
            "sum by (__name__) (a)",
            "sum(a @ 1)",
            "sum(rate(a[5m:1m]))",
            "sum(deriv(a[5m]))",
        ] {
            assert!(parse_simple_aggregation(text).is_none(), "{text}");
        }
    }

    #[test]
    fn pushdown_results_with_misaligned_steps_or_overflowing_averages_are_rejected() {
        let grid = StepGrid::for_range_query(1_500, 3_500, 2_000);
        let read = |op, point| {
            convert_series_to_aggregation_group(&Labels::empty(), std::iter::once(point), op, grid)
        };

        assert_eq!(
            read(AggregateOp::Sum, (3_500, 7.0)).unwrap().values,
            [None, Some(7.0)]
        );
        for point in [(2_000, 7.0), (5_500, 7.0), (3_500, f64::INFINITY)] {
            assert!(
                is_pushdown_rejected_by_store(&read(AggregateOp::Avg, point).unwrap_err()),
                "{point:?}"
            );
        }
    }
}
