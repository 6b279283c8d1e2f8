//! The round trips of one distributed query. The small side of each join is fetched first; the last
//! round trip fetches the results of the fragments, and the raw series of regions that replicate
//! each other.

use std::sync::Arc;

use engine::distribute::{Part, Partial, Plan, Pushdown, plan_with_shared_selectors, run_parts};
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
    /// The regions that replicate each other, and therefore return raw series.
    pub(super) replicated_groups: Vec<NodeShards>,
    pub(super) regions: RegionMerger,
    /// The query permit for the next merge or evaluation step on this node; `None` if one must be
    /// acquired first.
    pub(super) permit: Option<Permit>,
    pub(super) network: NetworkStats,
    pub(super) global_metrics: GlobalMetrics,
}

impl Rounds<'_> {
    /// Runs the query once with the given `pushdown`. Returns the result, or an error that calls
    /// for less pushdown. Returns `None` if the shard map has changed.
    pub(super) async fn run_with_pushdown(
        &mut self,
        pushdown: Pushdown,
    ) -> Result<Option<Result<EvalResult, String>>, QueryError> {
        let mut plan = self.build_plan(pushdown)?;
        loop {
            let Some(parts) = plan.broadcast_plans().next().map(|side| Arc::<[Part]>::from(side.parts()))
            else {
                break;
            };
            let request = self.build_parts_request(&parts);
            let responses = self.fan_out.gather_responses(&request, self.groups.clone(), &mut self.network);
            let Some(responses) = self.fan_out.await_with_stall_tracking(responses).await? else {
                return Ok(None);
            };

            let regions = self.regions.clone();
            let next_plan = self.run_in_root_pool(move |context| {
                let merged = regions.merge_responses(&parts, responses, context)?;
                Ok(plan.provide_broadcast_input(merged, context)?.then_some(plan))
            });
            let Some(next) = next_plan.await? else {
                return Ok(Some(Err("failed to encode one side of a join".into())));
            };
            plan = next;
        }

        let raw =
            (!self.replicated_groups.is_empty()).then(|| self.build_plan(Pushdown::Nothing)).transpose()?;
        let pushed = self.build_parts_request(plan.parts());
        let unpushed = self.build_parts_request(raw.as_ref().map_or(&[], Plan::parts));

        let mut replica_network = NetworkStats::default();
        let both = futures::future::try_join(
            self.fan_out.gather_responses(&pushed, self.groups.clone(), &mut self.network),
            self.fan_out.gather_responses(&unpushed, self.replicated_groups.clone(), &mut replica_network),
        );
        let (Some(responses), Some(replica_responses)) = self.fan_out.await_with_stall_tracking(both).await?
        else {
            return Ok(None);
        };
        self.network.add_traffic(replica_network);

        let replica_responses = raw.map(|raw| (raw, replica_responses));
        let regions = self.regions.clone();
        let (result, moved) = self
            .run_in_root_pool(move |context| {
                evaluate_root(plan, responses, replica_responses, &regions, context)
            })
            .await?;
        self.network.add_traffic(moved);
        Ok(Some(result))
    }

    fn build_plan(&self, pushdown: Pushdown) -> Result<Plan, Failure> {
        Ok(plan_with_shared_selectors(self.expr, self.grid, self.context, pushdown, &|matchers| {
            self.global_metrics.is_any_selected_by(matchers)
        })?)
    }

    fn build_parts_request(&self, parts: &[Part]) -> FanOutRequest {
        FanOutRequest::Parts { parts: parts.into(), context: self.context.clone() }
    }

    async fn run_in_root_pool<T: Send + 'static>(
        &mut self,
        work: impl FnOnce(&EvalContext) -> Result<T, QueryError> + Send + 'static,
    ) -> Result<T, QueryError> {
        let FanOut { root_pool, deadline, budget, .. } = *self.fan_out;
        let permit = match self.permit.take() {
            Some(permit) => permit,
            None => root_pool.acquire_permit(self.fan_out.tenant, deadline).await?,
        };
        let context = self.context.clone();
        root_pool.run_on_compute_thread(permit, deadline, budget, move || work(&context)).await
    }
}

/// Merges the responses and evaluates the part of the query that was not pushed down. Returns the
/// result or an evaluation error, and statistics on the raw series that were transferred.
fn evaluate_root(
    plan: Plan,
    responses: Vec<FanOutResponse>,
    replica_responses: Option<(Plan, Vec<FanOutResponse>)>,
    regions: &RegionMerger,
    context: &EvalContext,
) -> Result<(Result<EvalResult, String>, NetworkStats), QueryError> {
    let transfer_stats = |partial: &Partial| {
        let (moved_series, moved_bytes) = partial.transferred_series_and_bytes();
        NetworkStats { moved_series, moved_bytes, ..NetworkStats::default() }
    };

    let mut merged = regions.merge_responses(plan.parts(), responses, context)?;
    let mut moved = transfer_stats(&merged);
    if let Some((raw, responses)) = replica_responses {
        // The raw series of regions that replicate each other are deduplicated, and then evaluated
        // like one additional region.
        let mut series = regions.merge_responses(raw.parts(), responses, context)?;
        series.merge_duplicate_series(replicas::merge_replica_samples);
        moved.add_traffic(transfer_stats(&series));
        let source = raw.raw_series_source(series).map_err(Failure::from)?;
        merged.merge(run_parts(plan.parts(), &source, context, 0)?).map_err(Failure::from)?;
    }

    if let Some(error) = merged.error() {
        return Ok((Err(error.to_owned()), moved));
    }
    regions.merge_global_rule_series(&mut merged);
    Ok((Ok(plan.evaluate_root(merged, context).map_err(Failure::from)?), moved))
}
