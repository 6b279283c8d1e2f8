//! Evaluates a batch of expressions, such as the rules of a group, at one timestamp with a single
//! admission and one snapshot per shard.
//!
//! The overhead of a query (confirming each shard's leader, a thread, an entry among the active
//! queries) is paid once per batch, also on the other nodes that serve its shards ([`distributed`]).
//! Expressions that do not finish within a [`time_slice`] run as separate queries.

mod distributed;
pub(crate) mod time_slice;

use std::sync::Arc;
use std::time::Duration;

use engine::{EvalContext, Value};
use futures::future::join_all;
use model::seam::{QueryBudget, SeriesSource};
use model::{ShardId, StepGrid};
use promql::ast::Expr;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use self::distributed::LocatedBatch;
use self::time_slice::evaluate_within_time_slice;
use crate::distributed::candidates::{self, SelectorScope};
use crate::distributed::fan_out::{
    are_all_shards_local, failed_due_to_shard_split, is_cross_region_reader,
};
use crate::distributed::snapshot;
use crate::distributed::union::ShardUnion;
use crate::error::QueryError;
use crate::frontend::{Frontend, Options};
use crate::memory::Account;
use crate::select_cache::SelectCache;

/// How many expressions of a slow batch run at once. All of them at once could fill the query
/// queue, and would use up their timeouts while they wait for each other.
const SLOW_BATCH_CONCURRENCY: usize = 4;

/// The result of one expression of a batch, and the duration of its evaluation.
pub type TimedResult = (Result<Value, QueryError>, Duration);

/// An expression whose shards are all local, with their snapshots and its own budget.
type LocalExpr = (
    (Result<Expr, QueryError>, ShardUnion),
    (Arc<QueryBudget>, Arc<Account>),
);

/// Cancels the evaluations of a batch on drop: when the caller has disconnected, or the time slice
/// has ended.
pub(crate) struct CancelOnDrop(Vec<Arc<QueryBudget>>);

impl CancelOnDrop {
    pub(crate) fn for_budgets(budgets: &[(Arc<QueryBudget>, Arc<Account>)]) -> Self {
        Self(
            budgets
                .iter()
                .map(|(budget, _)| Arc::clone(budget))
                .collect(),
        )
    }
}

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.iter().for_each(|budget| budget.cancel());
    }
}

/// The outcome of evaluating the expressions of a batch together.
struct SharedAttempt {
    /// The result of each expression, or `None` if it needs a separate query.
    results: Vec<Option<TimedResult>>,
    has_exceeded_time_slice: bool,
}

impl SharedAttempt {
    fn without_results(count: usize) -> Self {
        Self {
            results: (0..count).map(|_| None).collect(),
            has_exceeded_time_slice: false,
        }
    }
}

impl Frontend {
    /// Whether queries may have to wait for cold storage.
    pub fn may_wait_for_cold_storage(&self) -> bool {
        self.shard_reader().may_wait_for_cold_storage()
    }

    /// Evaluates each of `texts` at `time_ms`, like [`Frontend::instant_query`]. The query limits
    /// apply to each expression separately.
    pub async fn instant_query_batch(
        &self,
        texts: &[&str],
        time_ms: i64,
        options: &Options,
    ) -> Vec<TimedResult> {
        // With the query log enabled, the expressions run separately so that each gets a log line.
        let mut attempt = SharedAttempt::without_results(texts.len());
        if texts.len() > 1 && !self.shared_state().query_log.is_enabled() {
            let run = self.evaluate_queries_together(texts, time_ms, options);
            match self.run_query_recording_metrics("rules", run).await {
                Ok(evaluated) => attempt = evaluated,
                Err(error) => {
                    return texts
                        .iter()
                        .map(|_| (Err(error.clone()), Duration::ZERO))
                        .collect();
                }
            }
        }

        // After other failures the queries mostly wait for the network, and so run all at once.
        let mut concurrency = texts.len();
        if attempt.has_exceeded_time_slice {
            concurrency = SLOW_BATCH_CONCURRENCY;
            self.shared_state().metrics.slow_batches.inc();
            tracing::debug!(
                tenant = %options.tenant,
                "a batch of rule queries exceeded its time slice; running the rest separately"
            );
        }
        let slots = &Semaphore::new(concurrency);
        let results = attempt.results;
        let completed = texts.iter().zip(results).map(|(text, result)| async move {
            if let Some(result) = result {
                return result;
            }
            let _slot = slots.acquire().await;
            let started = Instant::now();
            // Boxed, so that only the expressions that run separately hold a query's large future.
            let outcome = Box::pin(self.instant_query(text, time_ms, options)).await;
            (outcome.map(|outcome| outcome.value), started.elapsed())
        });
        join_all(completed).await
    }

    /// Evaluates `texts` over one snapshot of each shard.
    async fn evaluate_queries_together(
        &self,
        texts: &[&str],
        time_ms: i64,
        options: &Options,
    ) -> Result<SharedAttempt, QueryError> {
        let inner = self.shared_state();
        let limits = self.expression_limits(&options.tenant);
        let call =
            self.begin_query_tracking_with_limits("rules", texts.join("; "), options, limits);
        call.active.record_in_active_query_file();
        let grid = StepGrid::for_instant_query(time_ms);
        let context = self.new_eval_context(options, time_ms, true, Arc::clone(&call.budget));
        let exprs: Vec<_> = texts
            .iter()
            .map(|text| self.parse_and_narrow_expr(text))
            .collect();

        let reader = self.shard_reader();
        let epoch = reader.shard_map_epoch();
        let (shards_by_expr, cache): (Vec<(Vec<ShardId>, bool)>, _) = {
            let EvalContext {
                lookback_ms,
                subquery_step_ms,
                ..
            } = context;
            let scopes_of_expr = |expr| {
                candidates::selector_matchers_and_time_ranges(
                    expr,
                    grid,
                    time_ms,
                    lookback_ms,
                    subquery_step_ms,
                )
            };
            let scopes_by_expr: Vec<Vec<SelectorScope<'_>>> = exprs
                .iter()
                .map(|expr| expr.as_ref().map(scopes_of_expr).unwrap_or_default())
                .collect();
            let find_shards = |scopes: &Vec<SelectorScope<'_>>| {
                let shards =
                    candidates::candidate_shards_for_selectors(reader, &call.tenant, scopes);
                let overlapping = shards.len() > 1
                    && reader
                        .series_may_span_shards(candidates::time_range_covering_selectors(scopes));
                (shards, overlapping)
            };
            (
                scopes_by_expr.iter().map(find_shards).collect(),
                Arc::new(SelectCache::for_repeated_selectors(
                    &call.tenant,
                    scopes_by_expr.iter().flatten(),
                )),
            )
        };

        let mut all_shards: Vec<ShardId> = shards_by_expr
            .iter()
            .flat_map(|(shards, _)| shards)
            .copied()
            .collect();
        all_shards.sort_unstable();
        all_shards.dedup();
        let groups = reader.group_shards_by_node(&all_shards);
        if !are_all_shards_local(&groups) {
            if is_cross_region_reader(reader) {
                return Ok(SharedAttempt::without_results(texts.len()));
            }
            let batch = LocatedBatch {
                exprs: &exprs,
                shards_by_expr: &shards_by_expr,
                groups: &groups,
                epoch,
                context: &context,
            };
            let run = async {
                // The separate queries have the whole timeout again.
                let run = self.evaluate_batch_across_nodes(&call, &batch);
                let limited = tokio::time::timeout(call.limits.timeout / 4, run).await;
                limited.unwrap_or_else(|_| Ok(SharedAttempt::without_results(texts.len())))
            };
            return match call.run_cancellable_query_attempt(run).await {
                Err(error) if !matches!(error, QueryError::Cancelled(_)) => {
                    tracing::debug!(%error, "repeating all expressions of a batch separately");
                    Ok(SharedAttempt::without_results(texts.len()))
                }
                result => result,
            };
        }

        let run = async {
            exprs
                .iter()
                .flatten()
                .for_each(|expr| self.record_metrics_read_by_expr(&call.tenant, expr));
            let permit = self
                .evaluation_permit_pool()
                .acquire_permit(&call.tenant, call.deadline)
                .await?;
            inner.metrics.queue.observe(permit.wait_time.as_secs_f64());
            let snapshots = snapshot::take_all_shard_read_snapshots_with_retries(
                reader,
                &all_shards,
                call.level,
                call.deadline,
                &inner.metrics,
            )
            .await;
            if failed_due_to_shard_split(reader, epoch, &snapshots) {
                return Ok(SharedAttempt::without_results(texts.len()));
            }
            let snapshots: Vec<_> = (all_shards.iter().zip(snapshots?))
                .map(|(shard, snapshot)| cache.wrap(*shard, snapshot))
                .collect();

            let source = |(shards, overlapping): (Vec<ShardId>, bool)| {
                let snapshot_of = |shard| {
                    all_shards
                        .binary_search(&shard)
                        .ok()
                        .map(|index| Arc::clone(&snapshots[index]))
                };
                let sources: Vec<Arc<dyn SeriesSource>> =
                    shards.into_iter().filter_map(snapshot_of).collect();
                ShardUnion::new(sources, overlapping, &call.tenant)
            };
            let sources: Vec<ShardUnion> = shards_by_expr.into_iter().map(source).collect();

            let budgets: Vec<_> = texts
                .iter()
                .map(|_| self.new_query_budget(&call.tenant, call.limits.query))
                .collect();
            let _cancel_on_drop = CancelOnDrop::for_budgets(&budgets);

            let metrics = inner.metrics.clone();
            let usage = Arc::clone(&inner.tenant_usage);
            let evaluate = move |((expr, source), (budget, account)): LocalExpr| {
                let started = Instant::now();
                let context = EvalContext {
                    budget: Arc::clone(&budget),
                    ..context.clone()
                };
                let value = expr.and_then(|expr| {
                    let result = engine::evaluate_promql_query(&expr, grid, &source, &context)
                        .map_err(model::Failure::from)?;
                    budget.check_read_limits()?;
                    account.reserve_memory_for_query_result(budget.used_bytes())?;
                    Ok(result.value)
                });
                metrics.samples.inc_by(budget.samples_read());
                usage.count_query(&context.tenant, budget.samples_read(), started.elapsed());
                Some((value, started.elapsed()))
            };

            let inputs = exprs.into_iter().zip(sources).zip(budgets).collect();
            let permit = (self.evaluation_permit_pool(), permit);
            let mut results = evaluate_within_time_slice(permit, &call, inputs, evaluate).await?;
            let has_exceeded_time_slice = results.len() < texts.len();
            results.resize_with(texts.len(), || None);
            Ok(SharedAttempt {
                results,
                has_exceeded_time_slice,
            })
        };
        call.run_cancellable_query_attempt(run).await
    }
}
