//! Sends simple aggregations to the query API of another store, which returns groups instead of raw series.

use std::time::Duration;

use engine::EvalContext;
use engine::distribute::{GroupValues, Part};
use http::Method;
use model::scope::REGION_LABEL;
use model::{Code, Failure, Labels, METRIC_NAME, MatchOp, StepGrid, TenantId};
use promql::ast::{Aggregate, AggregateOp, Expr, ExprKind, Extended, Selector};
use tokio::time::Instant;

use super::{Matrix, ResultSeries, Store, broken, ms, seconds};
use crate::{StoreKind, StorePushdown, Warnings};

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

/// The only selector of an expression that a store may evaluate, and whether it depends on the lookback delta.
fn only_selector(expr: &mut Expr) -> Option<(&mut Selector, bool)> {
    match &mut expr.kind {
        ExprKind::Selector(selector) => Some((selector, true)),
        ExprKind::Matrix(matrix) => Some((&mut matrix.selector, false)),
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

/// The aggregation of `text`, its selector and whether that looks back, if a store may evaluate it.
fn simple_aggregation(text: &str) -> Option<(Aggregate, Selector, bool)> {
    use AggregateOp::{Avg, Count, Group, Max, Min, Sum};
    let expr = promql::parse(text, &promql::ParseOptions::ALL).ok()?;
    let ExprKind::Aggregate(aggregate) = &expr.kind else { return None };
    let mut inner = aggregate.expr.clone();
    let (selector, looks_back) = only_selector(&mut inner)?;
    // With one metric and no grouping by its name, it does not matter when an engine drops that name.
    let is_simple = [Sum, Avg, Min, Max, Count, Group].contains(&aggregate.op)
        && aggregate.grouping.iter().all(|name| name == REGION_LABEL || !name.starts_with("__"))
        && selector.matchers.iter().any(|one| one.name() == METRIC_NAME && one.op() == MatchOp::Equal)
        && selector.modifiers.at.is_none()
        && selector.extended == Extended::None;
    is_simple.then(|| (Aggregate::clone(aggregate), selector.clone(), looks_back))
}

fn query_text(aggregate: &Aggregate) -> String {
    let with = |op| Expr {
        span: aggregate.expr.span,
        kind: ExprKind::Aggregate(Box::new(Aggregate { op, ..aggregate.clone() })),
    };
    match aggregate.op {
        AggregateOp::Avg => {
            let (sum, count) = (with(AggregateOp::Sum), with(AggregateOp::Count));
            format!(r#"{sum} or label_replace({count}, "{COUNT_LABEL}", "1", "", "")"#)
        }
        op => with(op).to_string(),
    }
}

fn inexact(reason: &str) -> Failure {
    Failure::new(Code::Execution, reason)
}

fn group_values(mut series: ResultSeries, op: AggregateOp, grid: StepGrid) -> Result<GroupValues, Failure> {
    if !series.histograms.is_empty() || series.histogram.is_some() {
        return Err(inexact("the query API does not return native histograms exactly"));
    }
    let is_count = series.metric.remove(COUNT_LABEL).is_some() || op == AggregateOp::Count;
    let (mut values, mut members) = (vec![None; grid.count], vec![0; grid.count]);
    for (time, value) in series.values.into_iter().chain(series.value) {
        let step = usize::try_from(ms(time).saturating_sub(grid.start) / grid.step).ok();
        let step = step.filter(|step| *step < grid.count && grid.at(*step) == ms(time));
        let step = step.ok_or_else(|| inexact("the store has aligned the query to other steps"))?;
        let value = model::number::parse_float(&value).map_err(broken)?;
        (values[step], members[step]) =
            if is_count { (None, value as u32) } else { (Some(value), u32::from(op != AggregateOp::Avg)) };
    }
    Ok(GroupValues { labels: Labels::from_pairs(&series.metric).map_err(broken)?, values, members })
}

impl Store {
    /// The groups of `part` over series that have the region `label`; `None` if it needs the raw series.
    pub(in crate::federation) fn aggregate(
        &self,
        part: &Part,
        label: Option<&(String, String)>,
        context: &EvalContext,
    ) -> Result<Option<Vec<GroupValues>>, Failure> {
        let (Some((aggregate, mut selector, looks_back)), Some((name, region))) =
            (simple_aggregation(part.text()), label)
        else {
            return Ok(None);
        };
        let is_wanted = match (self.link.config.pushdown, self.kind) {
            (StorePushdown::Always, _)
            | (StorePushdown::Exact, StoreKind::Prometheus | StoreKind::Thanos) => true,
            // Most versions ignore the parameter lookback_delta.
            (StorePushdown::Exact, StoreKind::Mimir) => !looks_back,
            _ => false,
        };
        let is_selected = selector.matchers.iter().all(|one| one.name() != name || one.matches(region));
        if !is_wanted
            || !is_selected
            || context.features.type_and_unit_labels
            || context.features.use_start_timestamps
        {
            return Ok(None);
        }
        selector.matchers.retain(|one| one.name() != name);
        match self.groups(aggregate, &selector, region, part.grid(), context) {
            Err(failure) if is_rejection(&failure) => {
                self.note_fallback(&failure.message);
                Ok(None)
            }
            outcome => outcome.map(Some),
        }
    }

    fn groups(
        &self,
        mut aggregate: Aggregate,
        selector: &Selector,
        region: &str,
        grid: StepGrid,
        context: &EvalContext,
    ) -> Result<Vec<GroupValues>, Failure> {
        if self.link.config.pushdown == StorePushdown::Exact && !self.is_compatible(&context.tenant)? {
            return Err(inexact(
                "its PromQL differs from that of Prometheus 3; `pushdown: always` accepts that",
            ));
        }
        let (external, replica) =
            self.configured_labels(&context.tenant)?.split_replica(&self.link.config.ha);
        if external.0.is_none() {
            return Err(inexact("its external labels cannot be read from /api/v1/status/config"));
        }
        if selector.matchers.iter().any(|one| replica.get(one.name()).is_some()) {
            return Err(inexact("the query selects by the replica label"));
        }
        let mut all = Vec::new();
        for matchers in external.exact(&selector.matchers) {
            if let Some((sent, _)) = only_selector(&mut aggregate.expr) {
                (sent.name, sent.matchers) = (String::new(), matchers);
            }
            for series in self.evaluate(&context.tenant, query_text(&aggregate), grid, context.lookback_ms)? {
                context.budget.charge(20 * grid.count as u64)?;
                let group = group_values(series, aggregate.op, grid)?;
                let labels = external.added_to(group.labels).with(REGION_LABEL, region);
                let is_kept =
                    |name: &str| aggregate.grouping.iter().any(|listed| listed == name) != aggregate.without;
                let labels = labels.filtered(|name| is_kept(name) && replica.get(name) != labels.get(name));
                all.push(GroupValues { labels, ..group });
            }
        }
        Ok(all)
    }

    fn evaluate(
        &self,
        tenant: &TenantId,
        query: String,
        grid: StepGrid,
        lookback_ms: i64,
    ) -> Result<Vec<ResultSeries>, Failure> {
        // Without the resolution, Thanos may read downsampled blocks.
        let mut fields = vec![
            ("query", query),
            ("lookback_delta", format!("{lookback_ms}ms")),
            ("max_source_resolution", "0s".to_owned()),
        ];
        let path = if grid.count == 1 {
            fields.push(("time", seconds(grid.start)));
            "/api/v1/query"
        } else {
            fields.extend([
                ("start", seconds(grid.start)),
                ("end", seconds(grid.end())),
                ("step", format!("{}ms", grid.step)),
            ]);
            "/api/v1/query_range"
        };
        let warnings = Warnings::default();
        let matrix: Matrix = Self { warnings: Some(warnings.clone()), ..self.clone() }.api(
            tenant,
            (Method::POST, path),
            &fields,
        )?;
        // It may have dropped a group, for mixing floats and histograms, that other regions have too.
        warnings.list().first().map_or(Ok(matrix.result), |warning| Err(inexact(warning)))
    }

    fn is_compatible(&self, tenant: &TenantId) -> Result<bool, Failure> {
        if let Some((_, known)) = self.is_compatible.lock().filter(|(at, _)| at.elapsed() < PROBE_INTERVAL) {
            return Ok(known);
        }
        let second = StepGrid::instant(self.link.common.clock.now_ms() / 1_000 * 1_000);
        let result = self.evaluate(tenant, PROBE.to_owned(), second, 1_000)?;
        let is_compatible =
            result.first().and_then(|series| series.value.as_ref()).is_some_and(|(_, value)| value == "2");
        *self.is_compatible.lock() = Some((Instant::now(), is_compatible));
        Ok(is_compatible)
    }
}

/// Whether raw series may still be available. A proxy may admit nothing but remote read.
fn is_rejection(failure: &Failure) -> bool {
    matches!(failure.code, Code::Invalid | Code::Execution) || failure.message.contains("HTTP status 40")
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
    fn histograms_and_other_steps_are_not_used() {
        let read = |points: &str| {
            let series = serde_json::from_str(&format!(r#"{{"metric": {{}}, {points}}}"#)).unwrap();
            group_values(series, AggregateOp::Sum, StepGrid::range(1_500, 3_500, 2_000))
        };
        assert_eq!(read(r#""values": [[3.5, "7"]]"#).unwrap().values, [None, Some(7.0)]);
        for points in [r#""values": [[2, "7"]]"#, r#""values": [[5.5, "7"]]"#, r#""histogram": [1.5, {}]"#] {
            assert!(is_rejection(&read(points).unwrap_err()), "{points}");
        }
    }
}
