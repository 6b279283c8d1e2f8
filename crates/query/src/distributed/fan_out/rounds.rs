//! The network round trips of one distributed query. The small side of each join is fetched first;
//! the last round trip fetches the results of the pushed-down subexpressions, and the raw series of
//! regions that replicate each other.

use std::sync::Arc;

use engine::distribute::{
    Part, Partial, Plan, Pushdown, evaluate_pushed_down_subexpressions,
    plan_query_with_series_shared_across_nodes,
};
use engine::{EvalContext, EvalResult};
use model::{Failure, StepGrid};
use promql::ast::Expr;

use super::region_join::RegionMerger;
use super::{FanOut, FanOutRequest, FanOutResponse, NodeShards};
use crate::error::QueryError;
use crate::federation::global_series::GlobalMetrics;
use crate::federation::replicas;
use crate::scheduler::pool::Permit;
use crate::stats::NetworkStats;

/// The state of a distributed query across its round trips.
pub(super) struct Rounds<'r> {
    pub(super) fan_out: &'r FanOut<'r>,
    pub(super) expr: &'r Expr,
    pub(super) grid: StepGrid,
    pub(super) context: &'r EvalContext,
    /// The nodes or regions that evaluate pushed-down subexpressions, each with its shards.
    pub(super) groups: Vec<NodeShards>,
    /// The regions that hold copies of each other's data. They return raw series, so that
    /// duplicates can be removed before evaluation.
    pub(super) replicated_groups: Vec<NodeShards>,
    pub(super) regions: RegionMerger,
    /// The concurrency permit that this node holds for the query's next merge or evaluation step;
    /// `None` if one must be acquired first.
    pub(super) permit: Option<Permit>,
    pub(super) network: NetworkStats,
    pub(super) global_metrics: GlobalMetrics,
}

impl Rounds<'_> {
    /// Runs the query once, with `pushdown` limiting what other nodes evaluate. Returns the result,
    /// or an error after which the query must be retried with less pushdown. Returns `None` if the
    /// shard map has changed.
    pub(super) async fn run_query_with_pushdown(
        &mut self,
        pushdown: Pushdown,
    ) -> Result<Option<Result<EvalResult, String>>, QueryError> {
        let mut plan = self.build_distributed_query_plan(pushdown)?;
        loop {
            let Some(parts) = plan
                .broadcast_join_operand_plans()
                .next()
                .map(|side| Arc::<[Part]>::from(side.pushed_down_subexpressions()))
            else {
                break;
            };
            let request = self.build_pushdown_request(&parts);
            let responses = self.fan_out.fan_out_and_collect_responses(
                &request,
                self.groups.clone(),
                &mut self.network,
            );
            let Some(responses) = self.fan_out.await_with_stall_tracking(responses).await? else {
                return Ok(None);
            };

            let regions = self.regions.clone();
            let next_plan = self.run_on_query_compute_thread(move |context| {
                let merged = regions.merge_region_responses(&parts, responses, context)?;
                Ok(plan
                    .evaluate_broadcast_join_operand(merged, context)?
                    .then_some(plan))
            });
            let Some(next) = next_plan.await? else {
                return Ok(Some(Err("failed to encode one side of a join".into())));
            };
            plan = next;
        }

        let raw = (!self.replicated_groups.is_empty())
            .then(|| self.build_distributed_query_plan(Pushdown::Nothing))
            .transpose()?;
        let pushed = self.build_pushdown_request(plan.pushed_down_subexpressions());
        let unpushed =
            self.build_pushdown_request(raw.as_ref().map_or(&[], Plan::pushed_down_subexpressions));

        let mut replica_network = NetworkStats::default();
        let both = futures::future::try_join(
            self.fan_out.fan_out_and_collect_responses(
                &pushed,
                self.groups.clone(),
                &mut self.network,
            ),
            self.fan_out.fan_out_and_collect_responses(
                &unpushed,
                self.replicated_groups.clone(),
                &mut replica_network,
            ),
        );
        let (Some(responses), Some(replica_responses)) =
            self.fan_out.await_with_stall_tracking(both).await?
        else {
            return Ok(None);
        };
        self.network.add_network_traffic(replica_network);

        let replica_responses = raw.map(|raw| (raw, replica_responses));
        let regions = self.regions.clone();
        let (result, moved) = self
            .run_on_query_compute_thread(move |context| {
                merge_responses_and_finish_query(
                    plan,
                    responses,
                    replica_responses,
                    &regions,
                    context,
                )
            })
            .await?;
        self.network.add_network_traffic(moved);
        Ok(Some(result))
    }

    fn build_distributed_query_plan(&self, pushdown: Pushdown) -> Result<Plan, Failure> {
        Ok(plan_query_with_series_shared_across_nodes(
            self.expr,
            self.grid,
            self.context,
            pushdown,
            &|matchers| self.global_metrics.may_select_global_rule_metric(matchers),
        )?)
    }

    fn build_pushdown_request(&self, parts: &[Part]) -> FanOutRequest {
        FanOutRequest::Parts {
            parts: parts.into(),
            context: self.context.clone(),
        }
    }

    async fn run_on_query_compute_thread<T: Send + 'static>(
        &mut self,
        work: impl FnOnce(&EvalContext) -> Result<T, QueryError> + Send + 'static,
    ) -> Result<T, QueryError> {
        let FanOut {
            root_pool,
            deadline,
            budget,
            ..
        } = *self.fan_out;
        let permit = match self.permit.take() {
            Some(permit) => permit,
            None => {
                root_pool
                    .acquire_permit(self.fan_out.tenant, deadline)
                    .await?
            }
        };
        let context = self.context.clone();
        root_pool
            .run_on_compute_thread(permit, deadline, budget, move || work(&context))
            .await
    }
}

/// Merges the responses and evaluates the part of the query that was not pushed down. Returns the
/// result or an evaluation error, and statistics on the raw series that were transferred.
fn merge_responses_and_finish_query(
    plan: Plan,
    responses: Vec<FanOutResponse>,
    replica_responses: Option<(Plan, Vec<FanOutResponse>)>,
    regions: &RegionMerger,
    context: &EvalContext,
) -> Result<(Result<EvalResult, String>, NetworkStats), QueryError> {
    let transfer_stats = |partial: &Partial| {
        let (moved_series, moved_bytes) = partial.transferred_series_and_bytes();
        NetworkStats {
            moved_series,
            moved_bytes,
            ..NetworkStats::default()
        }
    };

    let mut merged =
        regions.merge_region_responses(plan.pushed_down_subexpressions(), responses, context)?;
    let mut moved = transfer_stats(&merged);
    if let Some((raw, responses)) = replica_responses {
        // The raw series of regions that replicate each other are deduplicated, and then evaluated
        // like one additional region.
        let mut series =
            regions.merge_region_responses(raw.pushed_down_subexpressions(), responses, context)?;
        series.merge_duplicate_series(replicas::merge_replica_samples);
        moved.add_network_traffic(transfer_stats(&series));
        let source = raw
            .merged_raw_series_source(series)
            .map_err(Failure::from)?;
        merged
            .merge(evaluate_pushed_down_subexpressions(
                plan.pushed_down_subexpressions(),
                &source,
                context,
                0,
            )?)
            .map_err(Failure::from)?;
    }

    if let Some(error) = merged.error() {
        return Ok((Err(error.to_owned()), moved));
    }
    regions.merge_global_rule_series(&mut merged, context);
    Ok((
        Ok(plan
            .evaluate_query_from_merged_partials(merged, context)
            .map_err(Failure::from)?),
        moved,
    ))
}
