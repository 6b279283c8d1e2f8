//! The query frontend, the entry point of all queries. It parses a request, admits it, takes
//! snapshots of the shards and evaluates it.

mod admission;
mod analyze;
mod cached;
mod call;
mod evaluate;
mod lookups;
mod result_work;

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use engine::{Annotation, EvalContext, Value};
use model::seam::{Clock, QueryBudget, ReadLevel, ShardReader};
use model::{Epoch, LimitTable, Matcher, Restriction, ShardId, StepGrid, TenantId, time};
use prometheus_client::registry::Registry;
use promql::ast::Expr;
use tokio::time::Instant;

pub(crate) use self::call::{CallContext, CallLimits};
use crate::config::Config;
use crate::cost_limits::CostLimits;
use crate::distributed::candidates::{self, SelectorScope};
use crate::distributed::fan_out::{FanOut, NodeShards, is_cross_region_reader};
use crate::distributed::union::ShardUnion;
use crate::distributed::{explain, snapshot};
use crate::error::QueryError;
use crate::federation::Federation;
use crate::federation::foreign::Store;
use crate::federation::missing_regions::MissingRegions;
use crate::log::{LoggedQuery, Origin, QueryLog};
use crate::memory::ResultMemory;
use crate::metrics::{ErrorLabel, KindLabel, Metrics};
use crate::result_cache::ResultCache;
use crate::scheduler::active_queries::{ActiveQuery, ActiveQueryTable};
use crate::scheduler::pool::PermitPool;
use crate::scheduler::region_reads::RegionReadPools;
use crate::scheduler::tenant_permits::TenantPermits;
use crate::scheduler::threads::Priority;
use crate::stats::{QueryStats, Timings};
use crate::syntax_tree;
use crate::tenant_usage::TenantUsage;

/// Who has sent a request. `blocked_queries`, `max_query_length` and `max_concurrent_queries` apply
/// to all but the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Requester {
    /// A rule, another part of the server, or a frontend that is trusted to apply the limits.
    Server,
    /// A client.
    Client,
    /// A client that claims to be a frontend. Such requests have tenant permits of their own, since
    /// two frontends could otherwise hold theirs while they wait for each other.
    Frontend,
}

/// The tenant, limits and other options of one query or lookup request.
#[derive(Clone, Debug)]
pub struct Options {
    /// The tenant, or union of tenants, whose series are read.
    pub tenant: TenantId,
    /// The series of the tenant that the request may read. It does not apply to metadata.
    pub restriction: Restriction,
    /// Who has sent the request.
    pub requester: Requester,
    /// Whether the query may take steps from the result cache, and its result is cached.
    pub uses_result_cache: bool,
    /// The limits that the request asks for, which may only lower the configured ones.
    pub cost_limits: CostLimits,
    /// The timeout of the request. The configured timeout applies if this is absent or longer.
    pub timeout: Option<Duration>,
    /// The lookback delta in ms. The configured one applies if this is absent or not positive.
    pub lookback_ms: Option<i64>,
    /// The consistency level of the read, which determines how fresh the data must be.
    pub read_level: ReadLevel,
    /// Whether start timestamps indicate counter resets. The configured feature applies if this is
    /// absent.
    pub use_start_timestamps: Option<bool>,
    /// The HTTP client and endpoint of the request, for the query log.
    pub origin: Option<Origin>,
    /// Whether to count the samples of each evaluation step, see [`QueryStats::steps`].
    pub per_step_stats: bool,
    /// Collects the regions that are missing from a partial response. If unset, a response is
    /// complete or an error.
    pub missing_regions: Option<MissingRegions>,
    /// Whether this is a read of raw samples by a multi-region query frontend. Such reads have
    /// their own concurrency limit, because that frontend's queries may hold all query permits on
    /// this node while they wait for the read.
    pub for_frontend: bool,
    /// Whether this is a raw read for the server's own purposes, which does not count towards the
    /// usage statistics of the metrics that it reads.
    pub is_internal: bool,
    /// Whether a raw read shows that its metrics are in use. A search through all of them does not.
    pub counts_as_metric_read: bool,
    /// Keeps the query result charged to the node's memory budget for as long as the caller holds
    /// it.
    pub memory: ResultMemory,
}

impl Options {
    /// Returns the options for a linearizable read of `tenant` under the configured limits.
    pub fn for_tenant(tenant: TenantId) -> Self {
        let read_level = ReadLevel::Linearizable;
        Self {
            tenant,
            restriction: Restriction::default(),
            requester: Requester::Server,
            uses_result_cache: false,
            cost_limits: CostLimits::default(),
            timeout: None,
            lookback_ms: None,
            read_level,
            use_start_timestamps: None,
            origin: None,
            per_step_stats: false,
            missing_regions: None,
            for_frontend: false,
            is_internal: false,
            counts_as_metric_read: true,
            memory: ResultMemory::default(),
        }
    }
}

/// The result of a query.
#[derive(Debug)]
pub struct QueryOutcome {
    /// The PromQL result, which is always a matrix for a range query.
    pub value: Value,
    /// The deduplicated warning and info annotations of the query.
    pub annotations: Vec<Annotation>,
    /// The timings, sample counts and memory usage of the query.
    pub stats: QueryStats,
}

/// The times at which a query is evaluated.
#[derive(Clone, Copy, Debug)]
struct QueryTimes {
    grid: StepGrid,
    /// The requested end, which may lie after the last step.
    end_ms: i64,
    is_instant: bool,
}

/// The query frontend. Clones share the same permits, limits and metrics.
#[derive(Clone)]
pub struct Frontend {
    shard_reader: Arc<dyn ShardReader>,
    inner: Arc<Inner>,
    /// If set, a query's matchers on the region label are compared with the name that this cluster
    /// has in the given federation (set of regions).
    local_federation: Option<Arc<Federation>>,
    priority: Priority,
    is_for_global_rules: bool,
    /// If set, queries read only this shard, so that the cost of the shard can be measured.
    only_shard: Option<ShardId>,
    /// The remote store behind `shard_reader`, if it reads from another server.
    pub(crate) store: Option<Arc<Store>>,
}

pub(crate) struct Inner {
    pub(crate) config: Config,
    subquery_step_ms: AtomicI64,
    limits: ArcSwap<LimitTable>,
    cost_limits: ArcSwap<CostLimits>,
    tenant_permits: TenantPermits,
    frontend_tenant_permits: TenantPermits,
    result_cache: ResultCache,
    pub(crate) tenant_usage: Arc<TenantUsage>,
    pub(crate) clock: Arc<dyn Clock>,
    /// Permits for evaluations. Label lookups have a separate pool, so that autocompletion in the
    /// UI never waits for dashboards.
    evaluation_pool: PermitPool,
    lookup_pool: PermitPool,
    /// Concurrency permits for the fragments of distributed queries that read this node's shards.
    /// They are separate from those of whole queries, or nodes that wait for each other's fragments
    /// could deadlock.
    fragment_pool: PermitPool,
    /// Rule queries have their own concurrency permits for evaluations and for query fragments, so
    /// that they never queue behind ad-hoc queries.
    rule_evaluation_pool: PermitPool,
    rule_fragment_pool: PermitPool,
    /// Concurrency permits for the queries of global (multi-region) rules, which have no other
    /// limit on their concurrency and must not delay local rules.
    global_rule_pool: PermitPool,
    region_reads: RegionReadPools,
    pub(crate) active_queries: Arc<ActiveQueryTable>,
    pub(crate) query_log: QueryLog,
    pub(crate) metric_reads:
        parking_lot::Mutex<std::collections::BTreeMap<TenantId, crate::MetricReads>>,
    pub(crate) metrics: Metrics,
}

impl Frontend {
    /// Creates a frontend over `reader`, and registers its metrics.
    pub fn new(
        reader: Arc<dyn ShardReader>,
        config: Config,
        clock: Arc<dyn Clock>,
        registry: &mut Registry,
    ) -> Self {
        let metrics = Metrics::register(registry, config.max_concurrency);
        config.memory.register_metrics(registry);

        let pool = |priority| {
            PermitPool::new(
                config.max_concurrency,
                config.max_queued,
                priority,
                metrics.clone(),
            )
        };
        let inner = Inner {
            subquery_step_ms: AtomicI64::new(config.subquery_step_ms),
            limits: ArcSwap::default(),
            cost_limits: ArcSwap::default(),
            tenant_permits: TenantPermits::default(),
            frontend_tenant_permits: TenantPermits::default(),
            result_cache: ResultCache::new(config.cache_bytes, registry),
            tenant_usage: TenantUsage::register(registry),
            clock,
            evaluation_pool: pool(Priority::Low),
            lookup_pool: pool(Priority::Low),
            fragment_pool: pool(Priority::Low),
            rule_evaluation_pool: pool(Priority::Normal),
            rule_fragment_pool: pool(Priority::Normal),
            global_rule_pool: pool(Priority::Normal),
            region_reads: RegionReadPools::default(),
            active_queries: Arc::new(ActiveQueryTable::from_config(&config)),
            query_log: QueryLog::default(),
            metric_reads: parking_lot::Mutex::default(),
            metrics,
            config,
        };

        Self {
            shard_reader: reader,
            inner: Arc::new(inner),
            local_federation: None,
            priority: Priority::Low,
            is_for_global_rules: false,
            only_shard: None,
            store: None,
        }
    }

    /// Returns a query frontend that reads shards through `reader`, and shares its limits, permits
    /// and other state with this one.
    pub fn with_shard_reader(&self, reader: Arc<dyn ShardReader>) -> Self {
        Self {
            shard_reader: reader,
            local_federation: None,
            ..self.clone()
        }
    }

    /// Returns a frontend over all regions that uses the permits of global rules.
    pub fn frontend_for_global_rules(&self, federation: Arc<Federation>) -> Self {
        Self {
            is_for_global_rules: true,
            ..self.with_shard_reader(federation).for_rule_queries()
        }
    }

    /// Returns a query frontend for rules that read only this region. An expression may select this
    /// region of `federation` by the region label, and fails if it selects only other regions.
    /// Results omit the region label, since they may be stored.
    pub fn frontend_for_local_rules(&self, federation: Arc<Federation>) -> Self {
        Self {
            local_federation: Some(federation),
            ..self.clone()
        }
    }

    /// Returns a query frontend for rule queries: it uses the concurrency permits reserved for
    /// rules, runs at the same thread priority as writes, and has precedence for memory. This also
    /// applies to the query fragments that it sends to other nodes.
    #[must_use]
    pub fn for_rule_queries(self) -> Self {
        Self {
            priority: Priority::Normal,
            ..self
        }
    }

    pub(crate) fn shard_reader(&self) -> &dyn ShardReader {
        self.shard_reader.as_ref()
    }

    pub(crate) fn shared_state(&self) -> &Inner {
        &self.inner
    }

    /// Returns the configuration of the query frontend.
    pub fn config(&self) -> &Config {
        &self.inner.config
    }

    /// Logs each query to `path` (`global.query_log_file`), or disables the log with `None`. Each
    /// call reopens the file. If it cannot be opened, the call fails and the previous log stays in
    /// use.
    pub fn set_query_log(&self, path: Option<&std::path::Path>) -> std::io::Result<()> {
        self.inner.query_log.set_log_file(path, &self.inner.metrics)
    }

    /// Returns the permit pool for evaluations at this frontend's priority.
    pub(crate) fn evaluation_permit_pool(&self) -> &PermitPool {
        match self.priority {
            Priority::Low => &self.inner.evaluation_pool,
            Priority::Normal if self.is_for_global_rules => &self.inner.global_rule_pool,
            Priority::Normal => &self.inner.rule_evaluation_pool,
        }
    }

    /// Returns the pool of concurrency permits for fragments of distributed queries at this
    /// frontend's priority.
    pub(crate) fn query_fragment_permit_pool(&self) -> &PermitPool {
        match self.priority {
            Priority::Low => &self.inner.fragment_pool,
            Priority::Normal => &self.inner.rule_fragment_pool,
        }
    }

    /// Returns the pool of permits that limits concurrent reads from other regions of the raw
    /// samples of the selectors in `scopes`, or `None` if this is not a multi-region frontend.
    pub(crate) fn region_read_permit_pool(
        &self,
        tenant: &TenantId,
        scopes: &[SelectorScope<'_>],
    ) -> Option<Arc<PermitPool>> {
        let Inner {
            config,
            metrics,
            region_reads,
            ..
        } = &*self.inner;
        let create = || {
            PermitPool::new(
                config.max_concurrency,
                config.max_queued,
                self.priority,
                metrics.clone(),
            )
        };
        is_cross_region_reader(self.shard_reader()).then(|| {
            region_reads.get_or_create_permit_pool(
                (
                    candidates::candidate_shards_for_selectors(self.shard_reader(), tenant, scopes),
                    self.priority,
                ),
                create,
            )
        })
    }

    /// Returns the query frontend that evaluates subexpressions of another node's query, with rule
    /// priority if `is_rule`.
    pub(crate) fn frontend_for_peer_query(&self, is_rule: bool) -> Self {
        if is_rule {
            self.clone().for_rule_queries()
        } else {
            self.clone()
        }
    }

    /// Sets the default step of subqueries in ms (at least 1), which follows
    /// `global.evaluation_interval` on reload.
    pub fn set_subquery_step(&self, step_ms: i64) {
        self.inner
            .subquery_step_ms
            .store(step_ms.max(1), Ordering::Relaxed);
    }

    /// Evaluates the query `text` at `time_ms`.
    pub async fn instant_query(
        &self,
        text: &str,
        time_ms: i64,
        options: &Options,
    ) -> Result<QueryOutcome, QueryError> {
        let run = self.execute_query(
            "instant",
            text,
            StepGrid::for_instant_query(time_ms),
            time_ms,
            true,
            options,
        );
        self.run_query_recording_metrics("instant", run).await
    }

    /// Evaluates the query `text` at `start_ms`, `start_ms + step_ms`, … up to `end_ms`. The step
    /// must be positive, the end not before the start, and the number of points within the limit.
    pub async fn range_query(
        &self,
        text: &str,
        start_ms: i64,
        end_ms: i64,
        step_ms: i64,
        options: &Options,
    ) -> Result<QueryOutcome, QueryError> {
        if step_ms <= 0 || end_ms < start_ms {
            return Err(QueryError::Invalid(
                "a range query requires a positive step and an end after its start".into(),
            ));
        }
        if (i128::from(end_ms) - i128::from(start_ms)) / i128::from(step_ms)
            > i128::from(self.inner.config.max_points)
        {
            return Err(QueryError::Invalid(
                "exceeded maximum resolution of 11,000 points per timeseries. Try decreasing the query resolution \
                 (?step=XX)"
                    .into(),
            ));
        }

        let grid = StepGrid::for_range_query(start_ms, end_ms, step_ms);
        let run = self.execute_query("range", text, grid, end_ms, false, options);
        self.run_query_recording_metrics("range", run).await
    }

    /// Returns the plan of the query `text` from `start_ms` to `end_ms` as JSON: its parts, its
    /// root expression, the nodes and shards that would serve it, and what it would take from the
    /// result cache. Nothing is evaluated.
    pub async fn explain_query(
        &self,
        text: &str,
        start_ms: i64,
        end_ms: i64,
        step_ms: i64,
        options: &Options,
    ) -> Result<serde_json::Value, QueryError> {
        if step_ms <= 0 || end_ms < start_ms {
            return Err(QueryError::Invalid(
                "the step must be positive, and the end must not be before the start".into(),
            ));
        }

        let grid = StepGrid::for_range_query(start_ms, end_ms, step_ms);
        let expr = Arc::new(self.parse_and_narrow_expr(text)?);
        let context = self.new_eval_context(
            options,
            end_ms,
            false,
            QueryBudget::new(self.inner.config.max_memory_bytes),
        );
        let times = match start_ms == end_ms {
            true => QueryTimes {
                grid: StepGrid::for_instant_query(end_ms),
                end_ms,
                is_instant: true,
            },
            false => QueryTimes {
                grid,
                end_ms,
                is_instant: false,
            },
        };
        let (groups, overlapping) = self.locate_query_shards(&expr, times, &context);
        let mut plan = explain::explain_query_plan_as_json(
            self.shard_reader(),
            &expr,
            grid,
            &context,
            &groups,
            overlapping,
        )?;
        let cache_use = Box::pin(self.predict_cache_use((text, &expr), times, options)).await;
        plan["cache"] = cache_use.to_json();
        Ok(plan)
    }

    /// Returns the running queries, oldest first.
    pub fn active_queries(&self) -> Vec<ActiveQuery> {
        self.inner.active_queries.list_queries()
    }

    /// Cancels the running query `id`. Returns false if there is no such query.
    pub fn cancel_query(&self, id: u64) -> bool {
        self.inner.active_queries.cancel_query(id)
    }

    /// Parses the expression `text` under the parser's limits.
    pub(crate) fn parse_expr(&self, text: &str) -> Result<Expr, QueryError> {
        let mut expr = promql::parse(text, &self.inner.config.parser)
            .map_err(|e| QueryError::Parse(e.to_string()))?;
        if let Some(federation) = &self.local_federation {
            federation
                .local_region()
                .strip_region_matchers_in_expr(&mut expr)?;
        }
        Ok(expr)
    }

    /// Parses `text` into the expression that is evaluated for it.
    pub(crate) fn parse_and_narrow_expr(&self, text: &str) -> Result<Expr, QueryError> {
        let mut expr = self.parse_expr(text)?;
        engine::narrow_joins(&mut expr);
        Ok(expr)
    }

    /// Parses a selector such as `up{job="a"}` into matchers.
    pub fn parse_selector(&self, text: &str) -> Result<Vec<Matcher>, QueryError> {
        promql::parse_selector(text, &self.inner.config.parser)
            .map_err(|e| QueryError::Parse(e.to_string()))
    }

    /// Returns the matchers of each selector of the expression `text`, in order.
    pub fn extract_selectors(&self, text: &str) -> Result<Vec<Vec<Matcher>>, QueryError> {
        let expr = self.parse_expr(text)?;
        let scopes = candidates::selector_matchers_and_time_ranges(
            &expr,
            StepGrid::for_instant_query(0),
            0,
            0,
            1,
        );
        Ok(scopes
            .iter()
            .map(|scope| scope.matchers.to_vec())
            .filter(|matchers| !matchers.is_empty())
            .collect())
    }

    /// Formats the query `text` in canonical form over several lines.
    pub fn format_query(&self, text: &str) -> Result<String, QueryError> {
        Ok(promql::prettify(&self.parse_expr(text)?))
    }

    /// Returns the syntax tree of `text` as JSON, in Prometheus's format.
    pub fn syntax_tree(&self, text: &str) -> Result<serde_json::Value, QueryError> {
        Ok(syntax_tree::expr_to_json(&self.parse_expr(text)?))
    }

    async fn execute_query(
        &self,
        kind: &'static str,
        text: &str,
        grid: StepGrid,
        end_ms: i64,
        is_instant: bool,
        options: &Options,
    ) -> Result<QueryOutcome, QueryError> {
        let mut limits = self.expression_limits(&options.tenant);
        if self.inner.config.has_cost_limits {
            options.cost_limits.lower_limits_as_requested(&mut limits)?;
        }
        let mut call =
            self.begin_query_tracking_with_limits(kind, text.to_owned(), options, limits);
        let mut expr = self.parse_expr(text)?;
        self.check_query_is_allowed(text, &expr, grid, (end_ms, is_instant), options)?;
        let _tenant_permits = self.acquire_tenant_permits(&call, options).await?;
        self.record_metrics_read_by_expr(&call.tenant, &expr);
        if !options.restriction.allows_all() {
            options.restriction.check_size(expr.all_selectors().len())?;
            engine::restrict_selectors(&mut expr, &options.restriction);
        }
        engine::narrow_joins(&mut expr);
        let expr = Arc::new(expr);

        let times = QueryTimes {
            grid,
            end_ms,
            is_instant,
        };
        let result = loop {
            let attempt = self.evaluate_with_result_cache(&call, (text, &expr), times, options);
            let result = call.run_cancellable_query_attempt(attempt).await;
            if let Some(result) = call.finish_query_or_await_restart(result).await {
                break result.map_err(|error| Self::add_timeout_details(error, &call, options));
            }
        };

        let result = result.map(|(result, stats)| QueryOutcome {
            value: result.value,
            annotations: result.annotations.iter().cloned().collect(),
            stats,
        });

        let usage = &self.inner.tenant_usage;
        usage.count_query(
            &call.tenant,
            call.budget.samples_read(),
            call.started.elapsed(),
        );
        if self.inner.query_log.is_enabled() {
            self.log_query(&call, text, grid, end_ms, options, &result);
        }
        result
    }

    /// Appends the limit and the setting that imposed it to a timeout error.
    fn add_timeout_details(error: QueryError, call: &CallContext, options: &Options) -> QueryError {
        let QueryError::Timeout(message) = error else {
            return error;
        };
        let limit = call.limits.timeout;
        let (effective, setting) = match options.timeout {
            Some(requested) if requested < limit => (requested, "the request's timeout"),
            _ => (limit, call.limits.timeout_setting),
        };
        let effective =
            time::format_duration(i64::try_from(effective.as_millis()).unwrap_or(i64::MAX));
        QueryError::Timeout(format!("{message}: limit {effective} ({setting})"))
    }

    fn log_query(
        &self,
        call: &CallContext,
        text: &str,
        grid: StepGrid,
        end_ms: i64,
        options: &Options,
        result: &Result<QueryOutcome, QueryError>,
    ) {
        let stats = match result {
            Ok(outcome) => outcome.stats.clone(),
            Err(_) => QueryStats {
                timings: Timings {
                    exec_total: call.started.elapsed().as_secs_f64(),
                    ..Timings::default()
                },
                samples: call.budget.samples_read(),
                peak_bytes: call.budget.peak_bytes(),
                ..QueryStats::default()
            },
        };

        let logged = LoggedQuery {
            now_ms: self.inner.clock.now_ms(),
            query: text,
            tenant: call.tenant.as_str(),
            start_ms: grid.start,
            end_ms,
            step_ms: if grid.count > 1 { grid.step } else { 0 },
            origin: options.origin.as_ref(),
            error: result.as_ref().err(),
            stats: &stats,
        };
        self.inner
            .query_log
            .enqueue_query_log_line(&logged, &self.inner.metrics);
    }

    pub(crate) fn new_eval_context(
        &self,
        options: &Options,
        end_ms: i64,
        is_instant: bool,
        budget: Arc<QueryBudget>,
    ) -> EvalContext {
        let inner = &self.inner;
        let mut features = inner.config.features;
        if let Some(enabled) = options.use_start_timestamps {
            features.use_start_timestamps = enabled;
        }

        EvalContext {
            tenant: options.tenant.clone(),
            restriction: options.restriction.clone(),
            lookback_ms: options
                .lookback_ms
                .filter(|ms| *ms > 0)
                .unwrap_or(inner.config.lookback_ms),
            subquery_step_ms: inner.subquery_step_ms.load(Ordering::Relaxed),
            end_ms,
            is_instant,
            features,
            budget,
            step_counts: None,
        }
    }

    /// Returns the shards of a query grouped by node, and whether a series may have samples in
    /// several shards.
    fn locate_query_shards(
        &self,
        expr: &Expr,
        QueryTimes { grid, end_ms, .. }: QueryTimes,
        context: &EvalContext,
    ) -> (Vec<NodeShards>, bool) {
        let reader = self.shard_reader();
        let EvalContext {
            lookback_ms,
            subquery_step_ms,
            ..
        } = *context;
        let scopes = candidates::selector_matchers_and_time_ranges(
            expr,
            grid,
            end_ms,
            lookback_ms,
            subquery_step_ms,
        );
        self.locate_shards(reader, &context.tenant, &scopes)
    }

    fn locate_shards(
        &self,
        reader: &dyn ShardReader,
        tenant: &TenantId,
        scopes: &[SelectorScope<'_>],
    ) -> (Vec<NodeShards>, bool) {
        let mut shards = candidates::candidate_shards_for_selectors(reader, tenant, scopes);
        shards.retain(|shard| self.only_shard.is_none_or(|only| only == *shard));
        let overlapping = shards.len() > 1
            && reader.series_may_span_shards(candidates::time_range_covering_selectors(scopes));
        (reader.group_shards_by_node(&shards), overlapping)
    }

    pub(crate) fn new_query_fan_out<'f>(
        &'f self,
        call: &'f CallContext,
        epoch: Epoch,
    ) -> FanOut<'f> {
        let inner = &self.inner;
        FanOut {
            reader: self.shard_reader(),
            fragment_pool: self.query_fragment_permit_pool(),
            root_pool: self.evaluation_permit_pool(),
            metrics: &inner.metrics,
            tenant: &call.tenant,
            epoch,
            level: call.level,
            deadline: call.deadline,
            budget: &call.budget,
            account: &call.account,
            label: None,
            store: self.store.as_ref(),
            time_left: Default::default(),
            missing_regions: call.missing_regions.as_ref(),
            warnings: call
                .missing_regions
                .as_ref()
                .map(|missing_regions| &missing_regions.warnings),
        }
    }

    /// Takes snapshots of the local and remote shards that the selectors in `scopes` may need.
    /// Series of other nodes are transferred over the network.
    pub(crate) async fn snapshot_for_selectors(
        &self,
        scopes: &[SelectorScope<'_>],
        call: &CallContext,
    ) -> Result<ShardUnion, QueryError> {
        let reader = self.shard_reader();
        loop {
            let epoch = reader.shard_map_epoch();
            let shards = candidates::candidate_shards_for_selectors(reader, &call.tenant, scopes);
            let overlapping = shards.len() > 1
                && reader.series_may_span_shards(candidates::time_range_covering_selectors(scopes));
            let has_replicas = shards
                .iter()
                .any(|shard| reader.may_share_series_with_other_shards(*shard));
            let union = self
                .take_shard_snapshots(&shards, overlapping || has_replicas, call)
                .await;
            if crate::distributed::fan_out::failed_due_to_shard_split(reader, epoch, &union) {
                continue;
            }
            let mut union = union?;
            union.spans_regions = shards
                .iter()
                .any(|shard| reader.region_of_shard(*shard).is_some());
            return Ok(union);
        }
    }

    pub(crate) async fn take_shard_snapshots(
        &self,
        shards: &[ShardId],
        overlapping: bool,
        call: &CallContext,
    ) -> Result<ShardUnion, QueryError> {
        let inner = &self.inner;
        let snapshots = snapshot::take_all_shard_read_snapshots_with_retries(
            self.shard_reader(),
            shards,
            call.level,
            call.deadline,
            &inner.metrics,
        )
        .await?;
        Ok(ShardUnion::new(snapshots, overlapping, &call.tenant).record_versions_in(&call.budget))
    }

    pub(crate) async fn run_query_recording_metrics<T>(
        &self,
        kind: &'static str,
        run: impl Future<Output = Result<T, QueryError>>,
    ) -> Result<T, QueryError> {
        struct Running<'a>(&'a Metrics);
        impl Drop for Running<'_> {
            fn drop(&mut self) {
                self.0.running.dec();
            }
        }

        let metrics = &self.inner.metrics;
        let started = Instant::now();
        metrics.running.inc();
        let _running = Running(metrics);

        let result = run.await;
        metrics
            .duration
            .get_or_create(&KindLabel { kind })
            .observe(started.elapsed().as_secs_f64());
        if let Err(error) = &result {
            metrics
                .failures
                .get_or_create(&ErrorLabel {
                    error: error.error_label_value(),
                })
                .inc();
        }
        result
    }
}

pub(crate) fn format_selectors<S: AsRef<[Matcher]>>(selectors: &[S]) -> String {
    let format_selector = |matchers: &S| {
        let texts: Vec<String> = matchers.as_ref().iter().map(ToString::to_string).collect();
        format!("{{{}}}", texts.join(","))
    };
    selectors
        .iter()
        .map(format_selector)
        .collect::<Vec<_>>()
        .join(" ")
}

#[cfg(test)]
mod tests {
    use model::seam::fake::MemorySource;
    use model::seam::{BoxFuture, SystemClock};
    use model::{Failure, TimeRange};

    use model::seam::SeriesSource;

    use super::*;

    struct EmptyReader;

    impl ShardReader for EmptyReader {
        fn shards_for_selector(&self, _: &TenantId, _: &[Matcher], _: TimeRange) -> Vec<ShardId> {
            vec![ShardId(0)]
        }

        fn snapshot(
            &self,
            _: ShardId,
            _: ReadLevel,
        ) -> BoxFuture<'_, Result<Arc<dyn SeriesSource>, Failure>> {
            Box::pin(async { Ok(Arc::new(MemorySource::new()) as _) })
        }
    }

    #[tokio::test]
    async fn rules_use_separate_permit_pool_and_normal_thread_priority() {
        let config = Config {
            max_concurrency: 1,
            max_queued: 0,
            ..Config::default()
        };
        let queries = Frontend::new(
            Arc::new(EmptyReader),
            config,
            Arc::new(SystemClock::new()),
            &mut Registry::default(),
        );
        let rules = queries.clone().for_rule_queries();
        let options = Options::for_tenant(TenantId::anonymous());
        let deadline = Instant::now() + Duration::from_secs(60);

        let held = queries
            .evaluation_permit_pool()
            .acquire_permit(&TenantId::anonymous(), deadline)
            .await
            .unwrap();
        assert!(matches!(
            queries.instant_query("vector(1)", 0, &options).await,
            Err(QueryError::Unavailable { .. })
        ));
        assert!(rules.instant_query("vector(1)", 0, &options).await.is_ok());
        assert!(
            rules
                .instant_query_batch(&["vector(1)", "vector(2)"], 0, &options)
                .await
                .iter()
                .all(|(value, _)| value.is_ok())
        );
        drop(held);

        let base_niceness = rustix::process::nice(0).unwrap();
        for (frontend, expected) in [
            (rules, base_niceness),
            (queries, (base_niceness + 10).min(19)),
        ] {
            let pool = frontend.evaluation_permit_pool();
            let budget = QueryBudget::unlimited();
            let permit = pool
                .acquire_permit(&TenantId::anonymous(), deadline)
                .await
                .unwrap();
            let niceness = pool
                .run_on_compute_thread(permit, deadline, &budget, || {
                    Ok(rustix::process::nice(0).unwrap())
                })
                .await;
            assert_eq!(niceness.unwrap(), expected);
        }
    }
}
