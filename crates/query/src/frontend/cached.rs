//! Runs a query with the [result cache](crate::result_cache).
//!
//! Every evaluation records the versions of the shards before it reads them. A later request asks
//! the shards what has changed since, at its own read level, so it is as fresh as without the
//! cache. Whenever a result cannot be proven equal to the uncached one, the whole query runs.

use std::sync::Arc;
use std::time::Duration;

use engine::{Annotations, EvalContext, EvalResult, StepIndependence};
use model::seam::{ChangesRequest, DataVersion, ReadVersions, SampleChanges, SeriesSource as _};
use model::{METRIC_NAME, MatchOp, StepGrid, TimeRange};
use promql::ast::Expr;
use tokio::time::Instant;

use super::{CallContext, Frontend, Options, QueryTimes};
use crate::distributed::candidates::{SelectorScope, selector_matchers_and_time_ranges};
use crate::distributed::fan_out::{
    FanOut, are_all_shards_local, failed_due_to_shard_split, is_cross_region_reader,
};
use crate::distributed::lookup::{LookupRequest, LookupResponse, versions_to_pairs};
use crate::error::QueryError;
use crate::result_cache::cost::{Cost, CostLimits};
use crate::result_cache::steps::FreshSteps;
use crate::result_cache::{Entry, Key, StepsKey, result_memory_bytes};
use crate::stats::{CacheStatus, CacheUse, QueryStats};

/// The number of samples from which an instant query is cached. Few are ever repeated, and asking
/// for changes takes as long as a small one.
const MIN_INSTANT_QUERY_SAMPLES: u64 = 10_000;
/// The size of a result in bytes from which it is copied on a compute thread.
const MAX_INLINE_COPY_BYTES: u64 = 4 << 20;
/// How long regions may take to report their changes. The query then still has time to run, and
/// perhaps to omit them.
const REGION_CHANGES_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a query is evaluated in full.
type Reason = &'static str;

const MAY_EXCEED_LIMIT: Reason = "the query may exceed a limit";
const OTHER_REPLICA: Reason =
    "another replica serves a shard, one has restarted, or a region's settings have changed";

/// A request that may use the cache.
struct CachedQuery<'a> {
    call: &'a CallContext,
    expr: &'a Arc<Expr>,
    times: QueryTimes,
    options: &'a Options,
    context: EvalContext,
    key: Arc<Key>,
    /// Whether the query can take some steps from a result and evaluate the others.
    independence: Result<StepIndependence, Reason>,
}

/// What a request can take from an entry.
struct Reuse {
    entry: Entry,
    /// The shards' versions, up to which the reused steps are unchanged.
    versions: Vec<DataVersion>,
    fresh: FreshSteps,
    /// The limits of this node and of the regions.
    limits: CostLimits,
}

impl Reuse {
    fn cache_use(&self) -> CacheUse {
        CacheUse {
            status: if self.fresh.is_empty() {
                CacheStatus::Hit
            } else {
                CacheStatus::Partial
            },
            reused_steps: self.fresh.reused_count() as u64,
            reason: None,
        }
    }
}

impl CachedQuery<'_> {
    /// Returns what the query reads when it is evaluated at `grid`.
    fn selector_scopes(&self, grid: StepGrid, end_ms: i64) -> Vec<SelectorScope<'_>> {
        let EvalContext {
            lookback_ms,
            subquery_step_ms,
            ..
        } = self.context;
        selector_matchers_and_time_ranges(self.expr, grid, end_ms, lookback_ms, subquery_step_ms)
    }

    /// Returns the steps that cannot be taken from `entry` after `changes`.
    fn select_fresh_steps(
        &self,
        entry: &Entry,
        changes: &[TimeRange],
        limits: CostLimits,
    ) -> Result<FreshSteps, Reason> {
        let QueryTimes { grid, end_ms, .. } = self.times;
        if self.independence.is_err() {
            let is_changed = |scope: &SelectorScope<'_>| {
                (changes.iter()).any(|change| {
                    change.after < scope.range.until && scope.range.after < change.until
                })
            };
            return match self.selector_scopes(grid, end_ms).iter().any(is_changed) {
                true => Err("samples in the range have changed"),
                false => Ok(FreshSteps::none(grid)),
            };
        }

        let scopes = self.selector_scopes(StepGrid::for_instant_query(0), 0);
        let windows: Vec<TimeRange> = scopes.iter().map(|scope| scope.range).collect();
        // A full evaluation counts the samples between steps too.
        let margin = usize::from(limits.limits_reads());
        let mut fresh = FreshSteps::select(grid, entry.grid, &windows, changes, margin);
        // Only an evaluation can show that the remaining steps have the same annotations.
        if entry.grid != grid && !entry.result.annotations.is_empty() {
            fresh.ensure_not_empty();
        }
        if fresh.reused_count() * 4 < grid.count {
            return Err("most steps are new or have changed");
        }
        Ok(fresh)
    }

    /// Returns the versions that the evaluations since the start of the recording have read, or
    /// `None` if their results must not be cached.
    fn recorded_versions(&self) -> Option<Vec<DataVersion>> {
        let regions = self.call.missing_regions.as_ref();
        let is_complete = regions.is_none_or(|regions| regions.warning_messages().is_empty());
        match &*self.call.budget.read_versions() {
            ReadVersions::Known(versions) if is_complete => Some(versions.clone()),
            _ => None,
        }
    }
}

/// Returns the metric names that `scopes` select, or `None` if one of them may select any.
fn selected_metric_names(scopes: &[SelectorScope<'_>]) -> Option<Vec<String>> {
    let name_of_scope = |scope: &SelectorScope<'_>| {
        let mut matchers = scope.matchers.iter();
        let name = matchers.find(|matcher| {
            matcher.name() == METRIC_NAME && matcher.match_op() == MatchOp::Equal
        })?;
        Some(name.value().to_owned())
    };
    scopes.iter().map(name_of_scope).collect()
}

/// Whether both sorted lists have versions of the same replicas.
fn are_same_replicas(first: &[DataVersion], second: &[DataVersion]) -> bool {
    let history = |version: &DataVersion| version.history;
    first.iter().map(history).eq(second.iter().map(history))
}

fn unused_cache(status: CacheStatus, reason: Reason) -> CacheUse {
    CacheUse {
        status,
        reused_steps: 0,
        reason: Some(reason),
    }
}

impl Frontend {
    /// Evaluates the query `text`, whose syntax tree is `expr`, and reuses what it can of an earlier
    /// result.
    pub(super) async fn evaluate_with_result_cache(
        &self,
        call: &CallContext,
        (text, expr): (&str, &Arc<Expr>),
        times: QueryTimes,
        options: &Options,
    ) -> Result<(EvalResult, QueryStats), QueryError> {
        // Both futures are large, and would be copied into those of all callers.
        let (result, mut stats) =
            match self.prepare_cached_query(call, (text, expr), times, options) {
                Ok(query) => Box::pin(self.run_cached_query(&query)).await?,
                Err(reason) => {
                    let evaluation =
                        Box::pin(self.evaluate_steps(call, expr, times, times, options));
                    let (result, mut stats) = evaluation.await?;
                    stats.cache = options
                        .requester
                        .eq(&super::Requester::Client)
                        .then(|| unused_cache(CacheStatus::Bypassed, reason));
                    (result, stats)
                }
            };
        if let Some(usage) = stats.cache {
            self.inner.result_cache.count_request(usage);
        }
        stats.timings.exec_total = call.started.elapsed().as_secs_f64();
        Ok((result, stats))
    }

    /// Returns what the query would take from the cache now.
    pub(super) async fn predict_cache_use(
        &self,
        (text, expr): (&str, &Arc<Expr>),
        times: QueryTimes,
        options: &Options,
    ) -> CacheUse {
        let limits = self.expression_limits(&options.tenant);
        let call =
            self.begin_query_tracking_with_limits("explain", text.to_owned(), options, limits);
        let query = match self.prepare_cached_query(&call, (text, expr), times, options) {
            Ok(query) => query,
            Err(reason) => return unused_cache(CacheStatus::Bypassed, reason),
        };
        match self.find_reusable_steps(&query).await {
            Ok(Ok(reuse)) => reuse.cache_use(),
            Ok(Err(reason)) => unused_cache(CacheStatus::Miss, reason),
            Err(_) => unused_cache(CacheStatus::Miss, "a shard is not available"),
        }
    }

    fn prepare_cached_query<'a>(
        &self,
        call: &'a CallContext,
        (text, expr): (&str, &'a Arc<Expr>),
        times: QueryTimes,
        options: &'a Options,
    ) -> Result<CachedQuery<'a>, Reason> {
        if !options.uses_result_cache {
            return Err("the request does not use the cache");
        } else if !self.inner.result_cache.is_enabled() {
            return Err("--query.cache-size is 0");
        } else if options.per_step_stats {
            return Err("stats=all counts the samples of every step");
        }

        let QueryTimes {
            grid,
            end_ms,
            is_instant,
        } = times;
        let context = self.new_eval_context(options, end_ms, is_instant, Arc::clone(&call.budget));
        let independence = match is_instant {
            true => Err("no earlier request had this query and time"),
            false => engine::check_step_independence(expr, grid.step, &context),
        };
        let key = Key {
            query: text.to_owned(),
            restriction: options.restriction.to_string(),
            steps: match independence {
                Ok(_) => StepsKey::Sliding {
                    step_ms: grid.step,
                    phase_ms: grid.start.rem_euclid(grid.step),
                    magnitude: grid.count.ilog2(),
                },
                Err(_) => StepsKey::Exact {
                    grid,
                    end_ms,
                    is_instant,
                },
            },
            lookback_ms: context.lookback_ms,
            subquery_step_ms: context.subquery_step_ms,
            features: context.features,
            spans_regions: is_cross_region_reader(self.shard_reader()),
            epoch: self.shard_reader.shard_map_epoch(),
            limits: call.limits.query.into(),
        };
        Ok(CachedQuery {
            call,
            expr,
            times,
            options,
            context,
            key: Arc::new(key),
            independence,
        })
    }

    async fn run_cached_query(
        &self,
        query: &CachedQuery<'_>,
    ) -> Result<(EvalResult, QueryStats), QueryError> {
        let budget = &query.call.budget;
        let (counts, used_bytes) = (budget.read_counts(), budget.used_bytes());
        let reason = match self.find_reusable_steps(query).await? {
            Err(reason) => reason,
            Ok(reuse) => match self.evaluate_fresh_steps_and_join(query, reuse).await {
                Ok(Ok(outcome)) => return Ok(outcome),
                Ok(Err(reason)) => reason,
                // The whole query may fail with another message, or stay within a limit.
                Err(QueryError::Execution(_)) => "the evaluation of the new steps failed",
                Err(error) => return Err(error),
            },
        };
        budget.restore_read_counts(counts);
        budget.release_memory(budget.used_bytes().saturating_sub(used_bytes));

        budget.start_recording_versions();
        let CachedQuery {
            call,
            expr,
            times,
            options,
            ..
        } = *query;
        let (result, mut stats) = self
            .evaluate_steps(call, expr, times, times, options)
            .await?;
        let cost = Cost::of_full_evaluation(times.grid.count, budget);
        let (result, stored) = match query.recorded_versions() {
            None => (result, Err("a region or node cannot report changes")),
            Some(_) if times.is_instant && stats.samples < MIN_INSTANT_QUERY_SAMPLES => {
                (result, Err("the query is too small to cache"))
            }
            Some(versions) => self.store_result(query, result, versions, cost).await,
        };
        if stored.is_err() {
            self.inner.result_cache.remove(&call.tenant, &query.key);
        }
        stats.cache = Some(unused_cache(
            CacheStatus::Miss,
            stored.err().unwrap_or(reason),
        ));
        Ok((result, stats))
    }

    async fn find_reusable_steps(
        &self,
        query: &CachedQuery<'_>,
    ) -> Result<Result<Reuse, Reason>, QueryError> {
        let Some(entry) = self.inner.result_cache.get(&query.call.tenant, &query.key) else {
            let no_entry = "no earlier request had this query, step and alignment";
            return Ok(Err(query.independence.err().unwrap_or(no_entry)));
        };

        let changes = self.request_sample_changes(query, &entry.versions);
        let changes = if query.key.spans_regions {
            let time_left = query
                .call
                .deadline
                .saturating_duration_since(Instant::now());
            let limited = tokio::time::timeout(REGION_CHANGES_TIMEOUT.min(time_left / 4), changes);
            limited.await.ok().and_then(Result::ok).flatten()
        } else {
            match changes.await {
                Err(error @ (QueryError::Unavailable { .. } | QueryError::Timeout(_))) => {
                    return Err(error);
                }
                // After any other error, the query runs without the cache.
                changes => changes.ok().flatten(),
            }
        };
        let Some((changes, region_limits)) = changes else {
            return Ok(Err("a region or node did not report its changes"));
        };

        let limits = query.key.limits.intersect(region_limits);
        if limits.series != 0 && query.key.limits.series == 0 {
            return Ok(Err("a region has max_query_series, but this node does not"));
        } else if !entry.cost.is_within(limits, query.times.grid.count) {
            return Ok(Err(MAY_EXCEED_LIMIT));
        }
        let mut versions = changes.versions;
        versions.sort_unstable();
        if !are_same_replicas(&versions, &entry.versions) {
            return Ok(Err(OTHER_REPLICA));
        }
        let fresh = query.select_fresh_steps(&entry, &changes.ranges, limits);
        Ok(fresh.map(|fresh| Reuse {
            entry,
            versions,
            fresh,
            limits,
        }))
    }

    /// Asks the query's shards or regions what has changed `since`, and the regions for their
    /// limits. Returns `None` if the shard map has changed meanwhile.
    async fn request_sample_changes(
        &self,
        query: &CachedQuery<'_>,
        since: &[DataVersion],
    ) -> Result<Option<(SampleChanges, CostLimits)>, QueryError> {
        let call = query.call;
        let scopes = query.selector_scopes(query.times.grid, query.times.end_ms);
        let metrics = selected_metric_names(&scopes);
        let (groups, _) = self.locate_shards(self.shard_reader(), &call.tenant, &scopes);

        if are_all_shards_local(&groups) {
            let shards = Vec::from_iter(groups.into_iter().flat_map(|(_, shards)| shards));
            let source = self.take_shard_snapshots(&shards, false, call).await;
            if failed_due_to_shard_split(self.shard_reader(), query.key.epoch, &source) {
                return Ok(None);
            }
            let source = source?;
            let request = ChangesRequest {
                tenant: &call.tenant,
                metrics: metrics.as_deref(),
                since,
            };
            return Ok(Some((
                source.sample_changes(&request)?,
                CostLimits::default(),
            )));
        }

        // A failure of this request must not omit a region from the query's result.
        let fan_out = FanOut {
            missing_regions: None,
            warnings: None,
            ..self.new_query_fan_out(call, query.key.epoch)
        };
        let since = versions_to_pairs(since);
        let request = LookupRequest::Changes { metrics, since };
        let response = fan_out.fan_out_label_or_metadata_lookup(
            request,
            vec![Vec::new()],
            TimeRange::ALL,
            0,
            groups,
        );
        Ok(match response.await? {
            Some(LookupResponse::Changes(changes, limits)) => Some((changes, limits)),
            _ => None,
        })
    }

    async fn evaluate_fresh_steps_and_join(
        &self,
        query: &CachedQuery<'_>,
        reuse: Reuse,
    ) -> Result<Result<(EvalResult, QueryStats), Reason>, QueryError> {
        let CachedQuery {
            call,
            expr,
            times,
            options,
            ..
        } = *query;
        let mut stats = QueryStats {
            cache: Some(reuse.cache_use()),
            ..QueryStats::default()
        };
        let Reuse {
            entry,
            versions,
            fresh,
            limits,
        } = reuse;

        if fresh.is_empty() && entry.grid == times.grid {
            let cached = Arc::clone(&entry.result);
            let result = self
                .copy_result(call, entry.result_bytes, move || (*cached).clone())
                .await?;
            self.inner
                .result_cache
                .insert(&call.tenant, &query.key, Entry { versions, ..entry });
            return Ok(Ok((result, stats)));
        }

        let used_bytes = call.budget.used_bytes();
        let mut values = Vec::new();
        let mut annotations = Annotations::default();
        for grid in fresh.grids() {
            call.budget.start_recording_versions();
            let steps = QueryTimes {
                grid,
                end_ms: grid.last_step_time(),
                is_instant: false,
            };
            let (result, more) = self
                .evaluate_steps(call, expr, steps, times, options)
                .await?;
            if !query
                .recorded_versions()
                .is_some_and(|read| are_same_replicas(&read, &versions))
            {
                return Ok(Err(OTHER_REPLICA));
            }
            values.push(result.value);
            annotations.merge(result.annotations);
            stats.add_later_evaluation(more);
        }

        let cost = entry.cost.add_usage_of(&call.budget);
        if !cost.is_within(limits, times.grid.count) {
            return Ok(Err(MAY_EXCEED_LIMIT));
        }
        let reused_times = fresh.reused_times();
        let Some(annotations) = entry.result.annotations.combine_reused_steps_with(
            annotations,
            |time_ms| reused_times.iter().any(|times| times.contains(time_ms)),
            query.independence.is_ok_and(|found| found.has_subquery),
        ) else {
            return Ok(Err("it is unknown which steps an annotation belongs to"));
        };

        let fresh_bytes = call.budget.used_bytes().saturating_sub(used_bytes);
        let join = move || EvalResult {
            value: fresh.join_results(&entry.result.value, &values),
            annotations,
        };
        let result = self
            .copy_result(call, entry.result_bytes + fresh_bytes, join)
            .await?;
        call.budget.release_memory(fresh_bytes);
        let (result, _) = self.store_result(query, result, versions, cost).await;
        Ok(Ok((result, stats)))
    }

    /// Caches a copy of `result`, and returns the original and whether that was possible.
    async fn store_result(
        &self,
        query: &CachedQuery<'_>,
        result: EvalResult,
        versions: Vec<DataVersion>,
        cost: Cost,
    ) -> (EvalResult, Result<(), Reason>) {
        let cache = &self.inner.result_cache;
        let result_bytes = result_memory_bytes(&result);
        if !cache.has_room_for_result(result_bytes) {
            let reason = "the result exceeds an eighth of --query.cache-size";
            return (result, Err(reason));
        }
        let result = Arc::new(result);
        let original = Arc::clone(&result);
        let copy = move || Ok(Arc::new((*original).clone()));
        // The query has succeeded, so it must not fail for want of a permit.
        let copy = self.run_copy(query.call, result_bytes, copy).await;
        let result = Arc::unwrap_or_clone(result);
        let Ok(copy) = copy else {
            return (result, Err("the node is too busy to copy the result"));
        };
        let entry = Entry {
            grid: query.times.grid,
            result: copy,
            result_bytes,
            versions,
            cost,
        };
        cache.insert(&query.call.tenant, &query.key, entry);
        (result, Ok(()))
    }

    /// Runs `build`, which copies about `bytes` into the query's result, and charges these to the
    /// query's memory.
    async fn copy_result(
        &self,
        call: &CallContext,
        bytes: u64,
        build: impl FnOnce() -> EvalResult + Send + 'static,
    ) -> Result<EvalResult, QueryError> {
        let budget = Arc::clone(&call.budget);
        let work = move || {
            budget.charge_memory(bytes)?;
            Ok(build())
        };
        self.run_copy(call, bytes, work).await
    }

    /// Runs `work`, which copies about `bytes`, without stalling the async runtime.
    async fn run_copy<T: Send + 'static>(
        &self,
        call: &CallContext,
        bytes: u64,
        work: impl FnOnce() -> Result<T, QueryError> + Send + 'static,
    ) -> Result<T, QueryError> {
        let pool = self.evaluation_permit_pool();
        if bytes <= MAX_INLINE_COPY_BYTES {
            return work();
        }
        let permit = pool.acquire_permit(&call.tenant, call.deadline).await?;
        pool.run_on_compute_thread(permit, call.deadline, &call.budget, work)
            .await
    }
}
