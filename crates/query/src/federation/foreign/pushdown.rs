//! Sends simple aggregations to the query API of another store, which returns groups instead of raw series.
//!
//! Replicas get none: each may have missed other scrapes, and a sum does not show what it lacks.

use std::time::Duration;

use engine::EvalContext;
use engine::distribute::{GroupValues, Part};
use model::scope::REGION_LABEL;
use model::{Code, Failure, Labels, METRIC_NAME, MatchOp, Matcher, StepGrid};
use promql::ast::{Aggregate, AggregateOp, Expr, ExprKind, Extended, Selector};
use tokio::time::Instant;

use super::Store;
use super::json::invalid_response;
use super::session::Session;
use crate::{StoreKind, StorePushdown};

/// Range functions whose results for floats have not changed since Prometheus 3.0.
const FUNCTIONS: [&str; 14] = [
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
/// Gives 2 with the left-open ranges of Prometheus 3, and 3 before. Thanos and Mimir do not report the version of their engine.
const PROBE: &str = "count_over_time(vector(1)[2s:1s])";
const PROBE_INTERVAL: Duration = Duration::from_secs(60);
/// Marks the counts that `avg` needs beside the sums. One query returns both, so that they cover the same samples.
const COUNT_LABEL: &str = "isobar_pushdown_count";
/// The memory of one group at one step.
const STEP_BYTES: u64 = 20;

/// The only selector of an expression that a store may evaluate, and its range in ms. Without one, it depends on the
/// lookback delta.
fn only_selector(expr: &mut Expr) -> Option<(&mut Selector, Option<i64>)> {
    match &mut expr.kind {
        ExprKind::Selector(selector) => Some((selector, None)),
        ExprKind::Matrix(matrix) if matrix.range_expr.is_none() => {
            Some((&mut matrix.selector, Some(matrix.range_ms)))
        }
        ExprKind::Paren(inner) => only_selector(inner),
        ExprKind::Call(call) if FUNCTIONS.contains(&call.function.name) => {
            only_selector(call.args.first_mut()?)
        }
        ExprKind::Binary(pair)
            if pair.op.is_comparison() || ["+", "-", "*", "/"].contains(&pair.op.as_str()) =>
        {
            match (&pair.lhs.kind, &pair.rhs.kind) {
                (_, ExprKind::Number { .. }) => only_selector(&mut pair.lhs),
                (ExprKind::Number { .. }, _) => only_selector(&mut pair.rhs),
                _ => None,
            }
        }
        _ => None,
    }
}

/// An aggregation that a store may evaluate.
struct SimpleAggregation {
    aggregate: Aggregate,
    selector: Selector,
    /// That of the selector, if it has one.
    range_ms: Option<i64>,
}

fn simple_aggregation(text: &str) -> Option<SimpleAggregation> {
    use AggregateOp::{Avg, Count, Group, Max, Min, Sum};
    let expr = promql::parse(text, &promql::ParseOptions::ALL).ok()?;
    let ExprKind::Aggregate(aggregate) = &expr.kind else { return None };
    let mut inner = aggregate.expr.clone();
    let (selector, range_ms) = only_selector(&mut inner)?;
    // With one metric and no grouping by its name, it does not matter when an engine drops that name.
    let is_simple = [Sum, Avg, Min, Max, Count, Group].contains(&aggregate.op)
        && aggregate.grouping.iter().all(|name| name == REGION_LABEL || !name.starts_with("__"))
        && selector.matchers.iter().any(|one| one.name() == METRIC_NAME && one.op() == MatchOp::Equal)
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
    /// The query for its groups over the series of `matchers`.
    fn query(&self, matchers: &[Matcher]) -> String {
        let mut aggregate = self.aggregate.clone();
        if let Some((selector, _)) = only_selector(&mut aggregate.expr) {
            selector.name.clear();
            selector.matchers = matchers.to_vec();
        }
        let with = |op| Expr {
            span: aggregate.expr.span,
            kind: ExprKind::Aggregate(Box::new(Aggregate { op, ..aggregate.clone() })),
        };
        match aggregate.op {
            AggregateOp::Avg => {
                let sums = with(AggregateOp::Sum);
                let counts = with(AggregateOp::Count);
                format!(r#"{sums} or label_replace({counts}, "{COUNT_LABEL}", "1", "", "")"#)
            }
            op => with(op).to_string(),
        }
    }

    /// Those of `labels` that its groups have.
    fn group_labels(&self, labels: &Labels) -> Labels {
        let Aggregate { grouping, without, .. } = &self.aggregate;
        labels.filtered(|name| grouping.iter().any(|listed| listed == name) != *without)
    }
}

fn inexact(reason: &str) -> Failure {
    Failure::new(Code::Execution, reason)
}

/// One series of the result of [`SimpleAggregation::query`].
fn group_values(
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
        let step = step.filter(|step| *step < grid.count && grid.at(*step) == time);
        let step = step.ok_or_else(|| inexact("the store has aligned the query to other steps"))?;
        if op == AggregateOp::Avg && value.is_infinite() {
            return Err(inexact("the sum for an average may have overflowed"));
        }
        (values[step], members[step]) =
            if is_count { (None, value as u32) } else { (Some(value), u32::from(op != AggregateOp::Avg)) };
    }
    Ok(GroupValues { labels: labels.without(COUNT_LABEL), values, members })
}

impl Store {
    /// The groups of `part` over series that have the region `label`; `None` if it needs the raw series.
    pub(in crate::federation) fn aggregate(
        &self,
        part: &Part,
        label: Option<&(String, String)>,
        context: &EvalContext,
    ) -> Result<Option<Vec<GroupValues>>, Failure> {
        let (Some(mut simple), Some((name, region))) = (simple_aggregation(part.text()), label) else {
            return Ok(None);
        };
        let is_wanted = match (self.link.config.pushdown, self.kind()) {
            (StorePushdown::Always, _)
            | (StorePushdown::Exact, StoreKind::Prometheus | StoreKind::Thanos) => true,
            // Most versions ignore the parameter lookback_delta.
            (StorePushdown::Exact, StoreKind::Mimir) => simple.range_ms.is_some(),
            _ => false,
        };
        let is_selected =
            simple.selector.matchers.iter().all(|one| one.name() != name || one.matches(region));
        if !is_wanted
            || !is_selected
            || self.link.config.is_pair()
            || context.features.type_and_unit_labels
            || context.features.use_start_timestamps
        {
            return Ok(None);
        }

        simple.selector.matchers.retain(|one| one.name() != name);
        let outcome = self.read_each(&context.tenant, &context.budget, async |session| {
            session.aggregate(&simple, part.grid(), context.lookback_ms).await
        });
        let mut groups = match outcome {
            Err(failure) if is_rejection(&failure) => {
                self.note_fallback(&failure.message);
                return Ok(None);
            }
            outcome => outcome?.pop().flatten(),
        };
        for group in groups.iter_mut().flatten() {
            group.labels = simple.group_labels(&group.labels.with(REGION_LABEL, region));
        }
        Ok(groups)
    }
}

impl Session<'_> {
    /// The groups of this server; `None` if it has replicas that must be merged first.
    async fn aggregate(
        &self,
        simple: &SimpleAggregation,
        grid: StepGrid,
        lookback_ms: i64,
    ) -> Result<Option<Vec<GroupValues>>, Failure> {
        let profile = &self.profile;
        if self.server.link.config.pushdown == StorePushdown::Exact {
            // Thanos's own deduplication skips samples when it switches replicas, and prolongs series that have ended.
            if !profile.replica_names.is_empty() {
                return Ok(None);
            }
            if !self.is_compatible().await? {
                return Err(inexact(
                    "its PromQL differs from that of Prometheus 3; `pushdown: always` accepts that",
                ));
            }
        }
        if profile.external.0.is_none() {
            return Err(inexact("its external labels cannot be read from /api/v1/status/config"));
        }

        let mut groups = Vec::new();
        for matchers in profile.external.exact(&simple.selector.matchers) {
            for group in
                self.query_groups(simple.query(&matchers), simple.aggregate.op, grid, lookback_ms).await?
            {
                let labels = profile.without_replica(&profile.external.added_to(group.labels));
                groups.push(GroupValues { labels, ..group });
            }
        }
        Ok(Some(groups))
    }

    async fn query_groups(
        &self,
        query: String,
        op: AggregateOp,
        grid: StepGrid,
        lookback_ms: i64,
    ) -> Result<Vec<GroupValues>, Failure> {
        let parsed = self.evaluate(query, grid, vec![("lookback_delta", format!("{lookback_ms}ms"))]).await?;
        if let Some(warning) = &parsed.promql_warning {
            // It may have dropped a group, for mixing floats and histograms, that other regions have too.
            return Err(inexact(warning));
        }

        let mut groups = Vec::new();
        for series in &parsed.data.result {
            if series.has_histograms() {
                return Err(inexact("the query API does not return native histograms exactly"));
            }
            self.budget.charge(STEP_BYTES * grid.count as u64)?;
            let labels = Labels::from_pairs(&series.metric).map_err(invalid_response)?;
            groups.push(group_values(&labels, series.floats(), op, grid)?);
        }
        Ok(groups)
    }

    async fn is_compatible(&self) -> Result<bool, Failure> {
        let known = *self.server.is_compatible.lock();
        if let Some((_, is_compatible)) = known.filter(|(at, _)| at.elapsed() < PROBE_INTERVAL) {
            return Ok(is_compatible);
        }

        let second = StepGrid::instant(self.server.link.common.clock.now_ms() / 1_000 * 1_000);
        let groups = self.query_groups(PROBE.to_owned(), AggregateOp::Sum, second, 1_000).await?;
        let is_compatible = groups.first().is_some_and(|group| group.values == [Some(2.0)]);
        *self.server.is_compatible.lock() = Some((Instant::now(), is_compatible));
        Ok(is_compatible)
    }
}

/// Whether raw series may still be available. A proxy may admit nothing but remote read.
fn is_rejection(failure: &Failure) -> bool {
    matches!(failure.code, Code::Invalid | Code::Execution) || failure.is_http_rejection()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_simple_aggregations_are_sent() {
        for text in ["sum by (job, __region__) (rate(a[5m] offset 1h) * 8)", "count without (b) (up == 0)"] {
            assert!(simple_aggregation(text).is_some(), "{text}");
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
            assert!(simple_aggregation(text).is_none(), "{text}");
        }
    }

    #[test]
    fn other_steps_and_overflowing_averages_are_not_used() {
        let grid = StepGrid::range(1_500, 3_500, 2_000);
        let read = |op, point| group_values(&Labels::empty(), std::iter::once(point), op, grid);

        assert_eq!(read(AggregateOp::Sum, (3_500, 7.0)).unwrap().values, [None, Some(7.0)]);
        for point in [(2_000, 7.0), (5_500, 7.0), (3_500, f64::INFINITY)] {
            assert!(is_rejection(&read(AggregateOp::Avg, point).unwrap_err()), "{point:?}");
        }
    }
}
