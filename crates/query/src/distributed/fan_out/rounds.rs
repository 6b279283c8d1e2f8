//! The round trips of one query: first the small sides of its joins, then its fragments and the raw series of regions that
//! replicate each other.

use std::sync::Arc;

use engine::distribute::{Part, Partial, Plan, Pushdown, plan_except, run};
use engine::{EvalContext, EvalResult};
use model::{Failure, StepGrid};
use promql::ast::Expr;

use super::region_join::RegionJoin;
use super::{FanOut, FanOutRequest, FanOutResponse, Group};
use crate::error::QueryError;
use crate::federation::global_series::GlobalMetrics;
use crate::federation::replicas;
use crate::scheduler::pool::Permit;
use crate::stats::NetworkStats;

/// A query on its way.
pub(super) struct Rounds<'r> {
    pub(super) fan: &'r FanOut<'r>,
    pub(super) expr: &'r Expr,
    pub(super) grid: StepGrid,
    pub(super) context: &'r EvalContext,
    /// Places that evaluate parts.
    pub(super) groups: Vec<Group>,
    /// Places that share series with others among these.
    pub(super) copies: Vec<Group>,
    pub(super) regions: RegionJoin,
    /// For the next work at the root.
    pub(super) place: Option<Permit>,
    pub(super) between: NetworkStats,
    pub(super) global: GlobalMetrics,
}

impl Rounds<'_> {
    /// The answer, or why less must be pushed. Nothing when the shard map changed meanwhile.
    pub(super) async fn attempt(
        &mut self,
        push: Pushdown,
    ) -> Result<Option<Result<EvalResult, String>>, QueryError> {
        let mut plan = self.plan(push)?;
        loop {
            let Some(parts) = plan.inputs().next().map(|side| Arc::<[Part]>::from(side.parts())) else {
                break;
            };
            let question = self.question(&parts);
            let given = self.fan.gather(&question, self.groups.clone(), &mut self.between);
            let Some(given) = self.fan.wait_for(given).await? else { return Ok(None) };
            let regions = self.regions.clone();
            let taken = self.compute(move |context| {
                let all = regions.join(&parts, given, context)?;
                Ok(plan.give_input(all, context)?.then_some(plan))
            });
            let Some(next) = taken.await? else {
                return Ok(Some(Err("failed to encode one side of a join".into())));
            };
            plan = next;
        }
        let raw = (!self.copies.is_empty()).then(|| self.plan(Pushdown::Nothing)).transpose()?;
        let (pushed, unpushed) =
            (self.question(plan.parts()), self.question(raw.as_ref().map_or(&[], Plan::parts)));
        let mut of_copies = NetworkStats::default();
        let both = futures::future::try_join(
            self.fan.gather(&pushed, self.groups.clone(), &mut self.between),
            self.fan.gather(&unpushed, self.copies.clone(), &mut of_copies),
        );
        let (Some(given), Some(copied)) = self.fan.wait_for(both).await? else { return Ok(None) };
        self.between.add(of_copies);
        let copied = raw.map(|raw| (raw, copied));
        let regions = self.regions.clone();
        let (answer, moved) =
            self.compute(move |context| finish(plan, given, copied, &regions, context)).await?;
        self.between.add(moved);
        Ok(Some(answer))
    }

    fn plan(&self, push: Pushdown) -> Result<Plan, Failure> {
        Ok(plan_except(self.expr, self.grid, self.context, push, &|matchers| {
            self.global.are_selected_by(matchers)
        })?)
    }

    fn question(&self, parts: &[Part]) -> FanOutRequest {
        FanOutRequest::Parts { parts: parts.into(), context: self.context.clone() }
    }

    async fn compute<T: Send + 'static>(
        &mut self,
        work: impl FnOnce(&EvalContext) -> Result<T, QueryError> + Send + 'static,
    ) -> Result<T, QueryError> {
        let FanOut { roots, deadline, budget, .. } = *self.fan;
        let place = match self.place.take() {
            Some(place) => place,
            None => roots.place(self.fan.tenant, deadline).await?,
        };
        let context = self.context.clone();
        roots.run(place, deadline, budget, move || work(&context)).await
    }
}

/// The answer (or an error of evaluation), and which series moved for it.
fn finish(
    plan: Plan,
    given: Vec<FanOutResponse>,
    copied: Option<(Plan, Vec<FanOutResponse>)>,
    regions: &RegionJoin,
    context: &EvalContext,
) -> Result<(Result<EvalResult, String>, NetworkStats), QueryError> {
    let moved_for = |partial: &Partial| {
        let (moved_series, moved_bytes) = partial.moved();
        NetworkStats { moved_series, moved_bytes, ..NetworkStats::default() }
    };
    let mut all = regions.join(plan.parts(), given, context)?;
    let mut moved = moved_for(&all);
    if let Some((raw, given)) = copied {
        // Merged, the copies are one place more.
        let mut series = regions.join(raw.parts(), given, context)?;
        series.merge_replicas(replicas::merge);
        moved.add(moved_for(&series));
        let source = raw.source(series).map_err(Failure::from)?;
        all.absorb(run(plan.parts(), &source, context, 0)?).map_err(Failure::from)?;
    }
    if let Some(error) = all.error() {
        return Ok((Err(error.to_owned()), moved));
    }
    regions.merge_recorded(&mut all);
    Ok((Ok(plan.finish(all, context).map_err(Failure::from)?), moved))
}
