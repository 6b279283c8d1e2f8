//! Evaluates a batch of expressions at one timestamp, as the rules of a group need: one admission, read and evaluation.
//!
//! The overhead of a query (confirming each shard's leader, a thread, an entry among the active queries) is paid once per
//! batch.

use std::sync::Arc;
use std::time::Duration;

use engine::{EvalContext, Value};
use futures::future::join_all;
use model::seam::{QueryBudget, SeriesSource};
use model::{ShardId, StepGrid};
use tokio::time::Instant;

use crate::distributed::candidates::{self, SelectorNeeds};
use crate::distributed::fan_out::is_here;
use crate::distributed::snapshot;
use crate::distributed::union::Union;
use crate::error::QueryError;
use crate::frontend::{Frontend, Options};
use crate::memory::Account;
use crate::select_cache::{CachingSource, SelectCache};

/// The answer to one of several expressions, and how long its evaluation took.
pub type TimedResult = (Result<Value, QueryError>, Duration);

/// Stops evaluations whose caller has left or waits no longer.
struct Stop(Vec<Arc<QueryBudget>>);

impl Drop for Stop {
    fn drop(&mut self) {
        self.0.iter().for_each(|budget| budget.cancel());
    }
}

impl Frontend {
    /// The value of each of `texts` at `time_ms`, as [`Frontend::instant`] gives it; each has the limits of a query for itself.
    pub async fn instants(&self, texts: &[&str], time_ms: i64, options: &Options) -> Vec<TimedResult> {
        // Each has its own line in the log of queries.
        if texts.len() > 1 && !self.inner().log.is_on() {
            match self.counted("rules", self.together(texts, time_ms, options)).await {
                Ok(Some(answers)) => return answers,
                Ok(None) => {}
                Err(error) => return texts.iter().map(|_| (Err(error.clone()), Duration::ZERO)).collect(),
            }
        }
        let alone = texts.iter().map(|text| async {
            let began = Instant::now();
            let outcome = self.instant(text, time_ms, options).await;
            (outcome.map(|outcome| outcome.value), began.elapsed())
        });
        join_all(alone).await
    }

    /// The same over one snapshot of each shard; `None` when other nodes answer for some.
    async fn together(
        &self,
        texts: &[&str],
        time_ms: i64,
        options: &Options,
    ) -> Result<Option<Vec<TimedResult>>, QueryError> {
        let inner = self.inner();
        let call = self.admit("rules", texts.join("; "), options);
        let run = async {
            let grid = StepGrid::instant(time_ms);
            let context = self.context(options, time_ms, true, Arc::clone(&call.budget));
            let exprs: Vec<_> = texts.iter().map(|text| self.parse(text)).collect();
            let reader = self.reader();
            let (needed, repeats): (Vec<(Vec<ShardId>, bool)>, _) = {
                let EvalContext { lookback_ms, subquery_step_ms, .. } = context;
                let needs = |expr| candidates::needs(expr, grid, time_ms, lookback_ms, subquery_step_ms);
                let needs: Vec<Vec<SelectorNeeds<'_>>> =
                    exprs.iter().map(|expr| expr.as_ref().map(needs).unwrap_or_default()).collect();
                let shards = |needs: &Vec<SelectorNeeds<'_>>| {
                    let shards = candidates::shards(reader, &call.tenant, needs);
                    let overlapping = shards.len() > 1 && reader.overlapping(candidates::hull(needs));
                    (shards, overlapping)
                };
                (needs.iter().map(shards).collect(), Arc::new(SelectCache::of(needs.iter().flatten())))
            };
            let mut all: Vec<ShardId> = needed.iter().flat_map(|(shards, _)| shards).copied().collect();
            all.sort_unstable();
            all.dedup();
            if !is_here(&reader.placement(&all)) {
                return Ok(None);
            }
            exprs.iter().flatten().for_each(|expr| self.count_reads_of(&call.tenant, expr));
            let place = self.evaluations().place(&call.tenant, call.deadline).await?;
            inner.metrics.queue.observe(place.waited.as_secs_f64());
            let taken = snapshot::take(reader, &all, call.level, call.deadline, &inner.metrics).await?;
            let source = |(shards, overlapping): (Vec<ShardId>, bool)| {
                let of = |shard| all.binary_search(&shard).ok().map(|at| Arc::clone(&taken[at]));
                let sources: Vec<Arc<dyn SeriesSource>> = shards.into_iter().filter_map(of).collect();
                CachingSource { source: Union::new(sources, overlapping), repeats: Arc::clone(&repeats) }
            };
            let sources: Vec<CachingSource<Union>> = needed.into_iter().map(source).collect();
            let budgets: Vec<_> =
                texts.iter().map(|_| self.budget(&call.tenant, call.limits.query)).collect();
            let _stop = Stop(budgets.iter().map(|(budget, _)| Arc::clone(budget)).collect());
            let metrics = inner.metrics.clone();
            let work = move || {
                let one = |expr: Result<_, QueryError>,
                           source: CachingSource<Union>,
                           budget: Arc<QueryBudget>,
                           account: Arc<Account>| {
                    let began = Instant::now();
                    let context = EvalContext { budget: Arc::clone(&budget), ..context.clone() };
                    let value = expr.and_then(|expr| {
                        let answer =
                            engine::evaluate(&expr, grid, &source, &context).map_err(model::Failure::from)?;
                        budget.check_samples()?;
                        account.keep_result(budget.used_bytes())?;
                        Ok(answer.value)
                    });
                    metrics.samples.inc_by(budget.samples());
                    (value, began.elapsed())
                };
                let all = exprs.into_iter().zip(sources).zip(budgets);
                Ok(all
                    .map(|((expr, source), (budget, account))| one(expr, source, budget, account))
                    .collect())
            };
            self.evaluations().run(place, call.deadline, &call.budget, work).await.map(Some)
        };
        call.attempt(run).await
    }
}
