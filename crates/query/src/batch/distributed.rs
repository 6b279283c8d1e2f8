//! Evaluates a batch of expressions over the shards of several nodes, with one request to each.
//!
//! Each expression is planned and merged exactly as if it ran alone. Only the first attempt is
//! shared: an expression that fails for any reason is left to a separate query, which has the
//! retries and reports the error. One failing rule therefore never fails another.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use engine::distribute::{
    Plan, Pushdown, evaluate_pushed_down_subexpressions, plan_distributed_query,
};
use engine::{EvalContext, Value};
use futures::future::{join, join_all};
use model::seam::QueryBudget;
use model::{Epoch, Failure, NodeId, ShardId, StepGrid};
use promql::ast::Expr;
use tokio::time::Instant;

use super::time_slice::{TIME_SLICE_ENDED, evaluate_within_time_slice};
use super::{CancelOnDrop, SharedAttempt};
use crate::distributed::fan_out::{
    FanOutRequest, FanOutResponse, NodeShards, merge_partial_query_results,
};
use crate::distributed::fragment_batch::{
    FragmentResult, charge_memory_for_partial, run_fragment_batch_on_node,
};
use crate::distributed::snapshot::{self, ShardSnapshots};
use crate::error::QueryError;
use crate::frontend::{CallContext, Frontend};
use crate::memory::Account;

/// A batch whose expressions are parsed and whose shards are located.
pub(super) struct LocatedBatch<'b> {
    pub(super) exprs: &'b [Result<Expr, QueryError>],
    /// The shards of each expression, and whether a series may have samples in several of them.
    pub(super) shards_by_expr: &'b [(Vec<ShardId>, bool)],
    /// The nodes that serve the shards of all expressions.
    pub(super) groups: &'b [NodeShards],
    /// The version of the shard map by which the shards were chosen.
    pub(super) epoch: Epoch,
    pub(super) context: &'b EvalContext,
}

/// An expression that takes part in the shared attempt.
struct PlannedExpr {
    /// The position of the expression in its batch.
    position: usize,
    plan: Plan,
    /// The context of the evaluation, with the expression's own budget.
    context: EvalContext,
    account: Arc<Account>,
    /// The nodes that serve the shards of this expression.
    groups: Vec<NodeShards>,
    /// The responses of the other nodes, each with the first of the shards that it covers.
    responses: Vec<(ShardId, FragmentResult)>,
}

impl Frontend {
    pub(super) async fn evaluate_batch_across_nodes(
        &self,
        call: &CallContext,
        batch: &LocatedBatch<'_>,
    ) -> Result<SharedAttempt, QueryError> {
        let started = Instant::now();
        let inner = self.shared_state();
        let pool = self.evaluation_permit_pool();
        let permit = pool.acquire_permit(&call.tenant, call.deadline).await?;
        inner.metrics.queue.observe(permit.wait_time.as_secs_f64());

        let mut planned: Vec<PlannedExpr> = (0..batch.exprs.len())
            .filter_map(|position| self.plan_expr_of_batch(call, batch, position))
            .collect();
        let budgets = planned.iter().map(|expr| Arc::clone(&expr.context.budget));
        let _cancel_on_drop = CancelOnDrop(budgets.collect());

        let local_shards: BTreeSet<ShardId> = planned
            .iter()
            .flat_map(PlannedExpr::local_shards)
            .copied()
            .collect();
        let (snapshots, sent) = join(
            snapshot::take_snapshots_for_batch(self.shard_reader(), local_shards, call),
            self.fetch_partial_results(call, batch.epoch, &mut planned),
        )
        .await;
        sent?;
        let snapshots = snapshots?;

        let shared_time =
            started.elapsed() / u32::try_from(planned.len().max(1)).unwrap_or(u32::MAX);
        let batch_budget = Arc::clone(&call.budget);
        let metrics = inner.metrics.clone();
        let usage = Arc::clone(&inner.tenant_usage);
        let evaluate = move |expr: PlannedExpr| {
            let started = Instant::now();
            let (position, context) = (expr.position, expr.context.clone());
            let value = expr
                .merge_and_evaluate(&snapshots, &batch_budget)
                .inspect_err(|error| tracing::debug!(%error, "repeating an expression of a batch separately"))
                .ok()?;
            let duration = shared_time + started.elapsed();
            let samples = context.budget.samples_read();
            metrics.samples.inc_by(samples);
            usage.count_query(&context.tenant, samples, duration);
            Some((position, value, duration))
        };
        let is_slow_on_other_node = planned
            .iter()
            .flat_map(|expr| &expr.responses)
            .any(|(_, result)| matches!(result, Err(error) if error == TIME_SLICE_ENDED));
        let planned_count = planned.len();
        let finished = evaluate_within_time_slice((pool, permit), call, planned, evaluate).await?;
        let mut attempt = SharedAttempt::without_results(batch.exprs.len());
        attempt.has_exceeded_time_slice = is_slow_on_other_node || finished.len() < planned_count;
        for (position, value, duration) in finished.into_iter().flatten() {
            attempt.results[position] = Some((Ok(value), duration));
        }

        for (expr, result) in batch.exprs.iter().zip(&attempt.results) {
            if let (Ok(expr), Some(_)) = (expr, result) {
                self.record_metrics_read_by_expr(&call.tenant, expr);
            }
        }
        Ok(attempt)
    }

    /// Plans the expression at `position`. Returns `None` if it is invalid, or needs a request for
    /// each shard because they overlap.
    fn plan_expr_of_batch(
        &self,
        call: &CallContext,
        batch: &LocatedBatch<'_>,
        position: usize,
    ) -> Option<PlannedExpr> {
        let (Ok(expr), (shards, false)) = (&batch.exprs[position], &batch.shards_by_expr[position])
        else {
            return None;
        };
        let (budget, account) = self.new_query_budget(&call.tenant, call.limits.query);
        let context = EvalContext {
            budget,
            ..batch.context.clone()
        };
        let grid = StepGrid::for_instant_query(context.end_ms);
        let plan = plan_distributed_query(expr, grid, &context, Pushdown::Everything).ok()?;

        let groups = batch.groups.iter().filter_map(|(node, served)| {
            let needed = served.iter().filter(|shard| shards.contains(shard));
            let needed: Vec<ShardId> = needed.copied().collect();
            (!needed.is_empty()).then_some((*node, needed))
        });
        Some(PlannedExpr {
            position,
            plan,
            context,
            account,
            groups: groups.collect(),
            responses: Vec::new(),
        })
    }

    /// Sends each other node its fragments of all `planned` expressions, and stores the responses.
    async fn fetch_partial_results(
        &self,
        call: &CallContext,
        epoch: Epoch,
        planned: &mut [PlannedExpr],
    ) -> Result<(), QueryError> {
        /// The fragments for one node, and for each the index in `planned` and the first shard.
        type NodeRequest = (Vec<Vec<u8>>, Vec<(usize, ShardId)>);

        let fan_out = self.new_query_fan_out(call, epoch);
        let time_left = call.deadline.saturating_duration_since(Instant::now());
        let mut requests: BTreeMap<NodeId, NodeRequest> = BTreeMap::new();
        for (index, expr) in planned.iter().enumerate() {
            let request = FanOutRequest::Parts {
                parts: expr.plan.pushed_down_subexpressions().into(),
                context: expr.context.clone(),
            };
            for (node, shards) in &expr.groups {
                if let Some(node) = node {
                    let (fragments, owners) = requests.entry(*node).or_default();
                    fragments.push(fan_out.encode_request(&request, shards, time_left)?);
                    owners.push((index, shards[0]));
                }
            }
        }

        let calls = requests
            .into_iter()
            .map(|(node, (fragments, owners))| async move {
                let results =
                    run_fragment_batch_on_node(self.shard_reader(), node, fragments).await;
                owners.into_iter().zip(results)
            });
        let responses = tokio::time::timeout_at(call.deadline, join_all(calls))
            .await
            .map_err(|_| QueryError::Timeout("query timed out waiting for other nodes".into()))?;
        for ((index, shard), result) in responses.into_iter().flatten() {
            let result = result.and_then(|partial| {
                charge_memory_for_partial(&call.budget, partial).map_err(|failure| failure.message)
            });
            planned[index].responses.push((shard, result));
        }
        Ok(())
    }
}

impl PlannedExpr {
    fn local_shards(&self) -> &[ShardId] {
        let local = self.groups.iter().find(|(node, _)| node.is_none());
        local.map_or(&[], |(_, shards)| shards)
    }

    /// Evaluates this node's fragment, merges it with the responses, and evaluates the rest.
    fn merge_and_evaluate(
        mut self,
        snapshots: &ShardSnapshots,
        batch_budget: &QueryBudget,
    ) -> Result<Value, QueryError> {
        let budget = &self.context.budget;
        let mut responses = Vec::new();
        for (shard, result) in std::mem::take(&mut self.responses) {
            let bytes = result.map_err(QueryError::Execution)?;
            batch_budget.release_memory(bytes.len() as u64);
            budget.charge_memory(bytes.len() as u64)?;
            responses.push(FanOutResponse::Encoded(bytes, shard));
        }

        let parts = self.plan.pushed_down_subexpressions();
        if let Some(first) = self.local_shards().first() {
            let source = snapshots.union_of_shards(self.local_shards(), &self.context.tenant)?;
            let partial =
                evaluate_pushed_down_subexpressions(parts, &source, &self.context, first.0)?;
            responses.push(FanOutResponse::Partial(partial));
        }
        let merged = merge_partial_query_results(parts, responses, &self.context, budget)?;
        if let Some(error) = merged.error() {
            return Err(QueryError::Execution(error.to_owned()));
        }

        let result = self
            .plan
            .evaluate_query_from_merged_partials(merged, &self.context)
            .map_err(Failure::from)?;
        budget.check_read_limits()?;
        self.account
            .reserve_memory_for_query_result(budget.used_bytes())?;
        Ok(result.value)
    }
}
