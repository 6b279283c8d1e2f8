//! Measures where a query spends its time, by running it whole, then each subexpression, then each
//! shard or region alone.
//!
//! The engine fuses operators and the work is spread over nodes, so one evaluation has no cost per
//! operator to report.

use engine::{SampleValue, Value};
use promql::{Expr, ExprKind, ValueType};
use serde::Serialize;
use serde_json::json;
use tokio::time::Instant;

use super::{Frontend, Options};
use crate::QueryError;
use crate::distributed::fan_out::region_name_of_shards;

const MAX_SUBEXPRESSIONS: usize = 40;

/// The start, end and step of a query, in ms.
type QueryRange = (i64, i64, i64);

#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct Cost {
    seconds: f64,
    queue_seconds: f64,
    series: u64,
    samples: u64,
    peak_bytes: u64,
    transferred_bytes: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

/// Collects the instant-vector subexpressions of `expr` with their depths. The inside of a subquery
/// has other evaluation times and is left out.
fn collect_subexpressions<'e>(expr: &'e Expr, depth: usize, steps: &mut Vec<(usize, &'e Expr)>) {
    for child in expr
        .children()
        .into_iter()
        .filter(|_| !matches!(expr.kind, ExprKind::Subquery(_)))
    {
        let is_step =
            child.value_type() == ValueType::Vector && !matches!(child.kind, ExprKind::Paren(_));
        steps.extend(is_step.then_some((depth, child)));
        collect_subexpressions(child, depth + usize::from(is_step), steps);
    }
}

impl Frontend {
    /// Returns the costs of a query, its subexpressions and its shards as JSON. Each run may take
    /// half of the remaining timeout.
    pub async fn analyze_query(
        &self,
        text: &str,
        range: QueryRange,
        options: &Options,
    ) -> Result<serde_json::Value, QueryError> {
        let mut root = self.parse_expr(text)?;
        // Without this check, the subexpressions of a blocked query would still run.
        let grid = model::StepGrid::for_range_query(range.0, range.1, range.2);
        self.check_query_is_allowed(text, &root, grid, (range.1, range.0 == range.1), options)?;
        engine::narrow_joins(&mut root);
        let limit = self.expression_limits(&options.tenant).timeout;
        let deadline = Instant::now() + options.timeout.map_or(limit, |timeout| timeout.min(limit));
        let options = || Options {
            timeout: Some(deadline.saturating_duration_since(Instant::now()) / 2),
            uses_result_cache: false,
            ..options.clone()
        };

        let mut subexpressions = vec![(0, &root)];
        collect_subexpressions(&root, 1, &mut subexpressions);
        let mut steps = Vec::new();
        let mut leaves = Vec::new();
        for (index, (depth, expr)) in subexpressions.iter().enumerate().take(MAX_SUBEXPRESSIONS) {
            // Wrap the subexpression in `count`, so that its measured cost excludes building result
            // series, which it does not do as part of the full query either.
            let counted = format!("count({expr})");
            let cost = self
                .measure_query_cost(
                    if index == 0 { text } else { &counted },
                    index > 0,
                    range,
                    &options(),
                )
                .await;
            steps.push(json!({"depth": depth, "query": expr.to_string(), "cost": cost}));
            let is_leaf = subexpressions
                .get(index + 1)
                .is_none_or(|(next, _)| next <= depth);
            if is_leaf && expr.value_type() == ValueType::Vector && !expr.all_selectors().is_empty()
            {
                leaves.push(format!("(count({expr}) or vector(0))"));
            }
        }

        let context = self.new_eval_context(
            &options(),
            range.1,
            false,
            model::seam::QueryBudget::unlimited(),
        );
        let times = super::QueryTimes {
            grid,
            end_ms: range.1,
            is_instant: false,
        };
        let (groups, _) = self.locate_query_shards(&root, times, &context);
        let mut shards = Vec::new();
        for shard in groups
            .into_iter()
            .flat_map(|(_, shards)| shards)
            .collect::<std::collections::BTreeSet<_>>()
        {
            let single_shard = Self {
                only_shard: Some(shard),
                ..self.clone()
            };
            let mut cost = single_shard
                .measure_query_cost(text, false, range, &options())
                .await;
            if !leaves.is_empty() && cost.error.is_none() {
                Cost {
                    series: cost.series,
                    error: cost.error,
                    ..
                } = single_shard
                    .measure_query_cost(&leaves.join(" + "), true, range, &options())
                    .await;
            }
            shards.push(match region_name_of_shards(self.shard_reader(), &[shard]) {
                Some(region) => json!({"region": region, "cost": cost}),
                None => json!({"shard": shard.0, "cost": cost}),
            });
        }

        Ok(
            json!({"steps": steps, "omittedSteps": subexpressions.len() - steps.len(), "shards": shards}),
        )
    }

    /// Runs the query `text` and measures its cost. If `is_count` is set, the largest value of the
    /// result is reported as the number of series.
    async fn measure_query_cost(
        &self,
        text: &str,
        is_count: bool,
        (start, end, step): QueryRange,
        options: &Options,
    ) -> Cost {
        // If a region is unavailable, this cost measurement reports an error instead of measuring a
        // partial response.
        let started = Instant::now();
        let options = &Options {
            missing_regions: None,
            ..options.clone()
        };
        let outcome = if start == end {
            self.instant_query(text, end, options).await
        } else {
            self.range_query(text, start, end, step, options).await
        };

        let seconds = started.elapsed().as_secs_f64();
        let (value, stats) = match outcome {
            Ok(outcome) => (outcome.value, outcome.stats),
            Err(error) => {
                return Cost {
                    seconds,
                    error: Some(error.to_string()),
                    ..Cost::default()
                };
            }
        };

        let series = match value {
            Value::Matrix(matrix) if is_count => matrix
                .iter()
                .flat_map(|series| &series.floats)
                .map(|point| point.value as u64)
                .max()
                .unwrap_or(0),
            Value::Vector(vector) => match vector.first().map(|sample| &sample.value) {
                Some(SampleValue::Float(count)) if is_count => *count as u64,
                _ => vector.len() as u64,
            },
            Value::Matrix(matrix) => matrix.len() as u64,
            Value::Scalar(_) | Value::String(..) => 1,
        };

        Cost {
            seconds,
            queue_seconds: stats.timings.queue,
            series,
            samples: stats.samples,
            peak_bytes: stats.peak_bytes,
            transferred_bytes: stats.network.partial_bytes,
            error: None,
        }
    }
}
