//! Evaluates the steps of a query, over local shards or by sending fragments to other nodes.

use std::sync::Arc;

use engine::{EvalContext, EvalResult, StepCounts};
use model::seam::SeriesSource as _;
use model::{ShardId, StepGrid};
use promql::ast::Expr;
use tokio::time::Instant;

use super::{CallContext, Frontend, Options, QueryTimes};
use crate::distributed::fan_out::{
    are_all_shards_local, failed_due_to_shard_move, failed_due_to_shard_split,
};
use crate::distributed::union::ShardUnion;
use crate::error::QueryError;
use crate::scheduler::pool::Permit;
use crate::stats::{NetworkStats, QueryStats, StepSamples, Timings};

/// Returns the sample counts of each evaluation step, or an empty list if they were not collected.
fn sample_counts_per_query_step(counts: Option<&StepCounts>) -> Vec<StepSamples> {
    let Some(counts) = counts else {
        return Vec::new();
    };
    let to_step_samples = |(step, (all, new))| StepSamples {
        time: counts.step_grid().time_at_step(step),
        total: all,
        new,
    };
    counts
        .sample_counts_by_step()
        .into_iter()
        .enumerate()
        .map(to_step_samples)
        .collect()
}

impl Frontend {
    /// Evaluates `expr` at `steps`, which are some or all of `whole_query`. The latter selects the
    /// shards or regions, so that all steps of a result are based on the same ones.
    pub(super) async fn evaluate_steps(
        &self,
        call: &CallContext,
        expr: &Arc<Expr>,
        steps: QueryTimes,
        whole_query: QueryTimes,
        options: &Options,
    ) -> Result<(EvalResult, QueryStats), QueryError> {
        let QueryTimes {
            grid,
            end_ms,
            is_instant,
        } = steps;
        let inner = &self.inner;
        let started = Instant::now();

        let permit = self
            .evaluation_permit_pool()
            .acquire_permit(&call.tenant, call.deadline)
            .await?;
        let queue_time = permit.wait_time;
        inner.metrics.queue.observe(queue_time.as_secs_f64());

        let preparation_start = Instant::now();
        let context = self.new_eval_context(options, end_ms, is_instant, Arc::clone(&call.budget));
        let mut permit = Some(permit);
        let steps = call.per_step_stats.then(|| Arc::new(StepCounts::new(grid)));
        let context = EvalContext {
            step_counts: steps.clone(),
            ..context
        };

        let counts = call.budget.read_counts();
        let samples_before = call.budget.samples_read();
        let (result, network, shards, preparation_time, evaluation_time) = loop {
            call.budget.restore_read_counts(counts);
            let permit = match permit.take() {
                Some(permit) => permit,
                None => {
                    self.evaluation_permit_pool()
                        .acquire_permit(&call.tenant, call.deadline)
                        .await?
                }
            };
            let epoch = self.shard_reader.shard_map_epoch();
            let (groups, overlapping) = self.locate_query_shards(expr, whole_query, &context);
            let shards: u64 = groups.iter().map(|(_, shards)| shards.len() as u64).sum();

            if are_all_shards_local(&groups) {
                let local_shards: Vec<ShardId> =
                    groups.into_iter().flat_map(|(_, shards)| shards).collect();
                let source = self
                    .take_shard_snapshots(&local_shards, overlapping, call)
                    .await;
                if failed_due_to_shard_split(self.shard_reader(), epoch, &source) {
                    continue;
                }
                let source = source?;
                let preparation_time = preparation_start.elapsed();
                let evaluation_start = Instant::now();
                let result = self
                    .evaluate_locally(
                        permit,
                        Arc::clone(expr),
                        grid,
                        source,
                        context.clone(),
                        call,
                    )
                    .await;
                if failed_due_to_shard_move(self.shard_reader(), &local_shards, &result)
                    || failed_due_to_shard_split(self.shard_reader(), epoch, &result)
                {
                    continue;
                }
                break (
                    result?,
                    NetworkStats::default(),
                    shards,
                    preparation_time,
                    evaluation_start.elapsed(),
                );
            }

            let preparation_time = preparation_start.elapsed();
            let evaluation_start = Instant::now();
            call.active.record_in_active_query_file();
            let fan_out = self.new_query_fan_out(call, epoch);
            let distributed = fan_out
                .evaluate_query(expr, grid, &context, groups, overlapping, permit)
                .await?;
            // The distributed evaluation returns `None` if the shard map changed meanwhile. The
            // next iteration then looks up the nodes of the shards again.
            if let Some(distributed) = distributed {
                break (
                    distributed.result,
                    distributed.network,
                    shards,
                    preparation_time,
                    evaluation_start.elapsed(),
                );
            }
        };

        inner
            .metrics
            .samples
            .inc_by(call.budget.samples_read() - samples_before);
        inner
            .metrics
            .stages
            .observe([queue_time, preparation_time, evaluation_time]);
        let stats = QueryStats {
            timings: Timings {
                eval_total: started.elapsed().saturating_sub(queue_time).as_secs_f64(),
                result_sort: 0.0,
                preparation: preparation_time.as_secs_f64(),
                inner_eval: evaluation_time.as_secs_f64(),
                queue: queue_time.as_secs_f64(),
                exec_total: call.started.elapsed().as_secs_f64(),
            },
            samples: call.budget.samples_read(),
            peak_bytes: call.budget.peak_bytes(),
            cold_reads: call.budget.cold_reads(),
            shards,
            network,
            steps: sample_counts_per_query_step(steps.as_deref()),
            cache: None,
        };
        Ok((result, stats))
    }

    /// Evaluates `expr` over `source`, the union of the local shards, without involving other
    /// nodes.
    async fn evaluate_locally(
        &self,
        permit: Permit,
        expr: Arc<Expr>,
        grid: StepGrid,
        source: ShardUnion,
        context: EvalContext,
        call: &CallContext,
    ) -> Result<EvalResult, QueryError> {
        let may_be_small = source.supports_inline_reads()
            && crate::scheduler::inline::may_run_on_async_runtime(&expr, &context);
        let work = move || {
            let result = engine::evaluate_promql_query(&expr, grid, &source, &context);
            result.map_err(|e| QueryError::from(model::Failure::from(e)))
        };

        if may_be_small
            && let Some(result) = self
                .evaluation_permit_pool()
                .try_run_inline(&call.budget, &work)
        {
            return result;
        }
        call.active.record_in_active_query_file();
        self.evaluation_permit_pool()
            .run_on_compute_thread(permit, call.deadline, &call.budget, work)
            .await
    }
}
