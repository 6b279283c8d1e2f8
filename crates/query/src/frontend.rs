//! The entry point, with one method per kind of request: parse, admit, snapshot, evaluate.

mod analyze;
mod call;
mod lookups;

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use engine::{Annotation, EvalContext, StepCounts, Value};
use model::seam::{Clock, QueryBudget, ReadLevel, SeriesSource, ShardReader};
use model::{Epoch, LimitTable, Matcher, ShardId, StepGrid, TenantId, time};
use prometheus_client::registry::Registry;
use promql::ast::Expr;
use tokio::time::Instant;

pub(crate) use self::call::CallContext;
use crate::config::Config;
use crate::distributed::candidates::{self, SelectorNeeds};
use crate::distributed::fan_out::{FanOut, Group, has_left, has_regions, is_here};
use crate::distributed::union::Union;
use crate::distributed::{explain, snapshot};
use crate::error::QueryError;
use crate::federation::Federation;
use crate::federation::foreign::Store;
use crate::federation::missing_regions::MissingRegions;
use crate::log::{LoggedQuery, Origin, QueryLog};
use crate::memory::ResultMemory;
use crate::metrics::{ErrorLabel, KindLabel, Metrics};
use crate::scheduler::active::{ActiveQuery, ActiveTable};
use crate::scheduler::pool::{Permit, PermitPool};
use crate::scheduler::region_reads::RegionReadPools;
use crate::scheduler::threads::Priority;
use crate::stats::{NetworkStats, QueryStats, StepSamples, Timings};
use crate::syntax_tree;

/// Whose question, and under which limits.
#[derive(Clone, Debug)]
pub struct Options {
    /// Whose series.
    pub tenant: TenantId,
    /// Longest time; the configured timeout when absent or longer.
    pub timeout: Option<Duration>,
    /// Lookback of this query, ms; the configured one when absent or not positive.
    pub lookback_ms: Option<i64>,
    /// How fresh the data must be.
    pub read_level: ReadLevel,
    /// Whether start timestamps show counter resets; the configured feature when absent.
    pub use_start_timestamps: Option<bool>,
    /// Where the question came from, for the query log.
    pub origin: Option<Origin>,
    /// Count samples by step, see [`QueryStats::steps`].
    pub per_step: bool,
    /// Where it is noted what the answer lacks; without it, an answer is complete or an error.
    pub lacks: Option<MissingRegions>,
    /// A frontend over several regions asks for what is stored. Its own questions, which wait for this, may have all places
    /// here, so this gets one of others.
    pub for_frontend: bool,
    /// A raw read for the server's own purposes, which does not count as a use of its metrics.
    pub is_internal: bool,
    /// Keeps the result in the node's memory budget for as long as the caller has it.
    pub memory: ResultMemory,
}

impl Options {
    /// A linearizable read of `tenant` under the configured limits.
    pub fn of(tenant: TenantId) -> Self {
        let read_level = ReadLevel::Linearizable;
        Self {
            tenant,
            timeout: None,
            lookback_ms: None,
            read_level,
            use_start_timestamps: None,
            origin: None,
            per_step: false,
            lacks: None,
            for_frontend: false,
            is_internal: false,
            memory: ResultMemory::default(),
        }
    }
}

/// The answer to a query.
#[derive(Debug)]
pub struct QueryOutcome {
    /// The value; of a range query always a matrix.
    pub value: Value,
    /// Warnings and infos, each once.
    pub annotations: Vec<Annotation>,
    /// What it cost.
    pub stats: QueryStats,
}

/// The frontend. Cloning shares it.
#[derive(Clone)]
pub struct Frontend {
    reader: Arc<dyn ShardReader>,
    inner: Arc<Inner>,
    /// Set where matchers on the region are decided by the name that this cluster has there.
    local_to: Option<Arc<Federation>>,
    priority: Priority,
    is_for_global_rules: bool,
    /// Set to measure one shard.
    only_shard: Option<ShardId>,
    /// What `reader` reads, if that is another server.
    pub(crate) store: Option<Arc<Store>>,
}

pub(crate) struct Inner {
    pub(crate) config: Config,
    subquery_step_ms: AtomicI64,
    limits: ArcSwap<LimitTable>,
    pub(crate) clock: Arc<dyn Clock>,
    /// Evaluations; label calls have places of their own, so that completion in a page never waits for dashboards.
    evaluations: PermitPool,
    lookups: PermitPool,
    /// Parts of queries over several nodes, whoever asks; see `runner.rs` for why they are apart.
    leaves: PermitPool,
    /// The same two for rules, which never queue behind ad-hoc queries.
    rule_evaluations: PermitPool,
    rule_leaves: PermitPool,
    /// Global rules have no other limit on their concurrency, and must not delay local rules.
    global_rule_evaluations: PermitPool,
    region_reads: RegionReadPools,
    pub(crate) active: Arc<ActiveTable>,
    pub(crate) log: QueryLog,
    pub(crate) reads: parking_lot::Mutex<std::collections::BTreeMap<TenantId, crate::MetricReads>>,
    pub(crate) metrics: Metrics,
}

/// Samples by step, if they were counted.
fn step_samples(counts: Option<&StepCounts>) -> Vec<StepSamples> {
    let Some(counts) = counts else { return Vec::new() };
    let of = |(step, (all, new))| StepSamples { time: counts.grid().at(step), all, new };
    counts.counts().into_iter().enumerate().map(of).collect()
}

impl Frontend {
    /// A frontend over `reader`.
    pub fn new(
        reader: Arc<dyn ShardReader>,
        config: Config,
        clock: Arc<dyn Clock>,
        registry: &mut Registry,
    ) -> Self {
        let metrics = Metrics::register(registry, config.max_concurrency);
        config.memory.register(registry);
        let pool =
            |priority| PermitPool::new(config.max_concurrency, config.max_queued, priority, metrics.clone());
        let inner = Inner {
            subquery_step_ms: AtomicI64::new(config.subquery_step_ms),
            limits: ArcSwap::default(),
            clock,
            evaluations: pool(Priority::Low),
            lookups: pool(Priority::Low),
            leaves: pool(Priority::Low),
            rule_evaluations: pool(Priority::Normal),
            rule_leaves: pool(Priority::Normal),
            global_rule_evaluations: pool(Priority::Normal),
            region_reads: RegionReadPools::default(),
            active: Arc::new(ActiveTable::of(&config)),
            log: QueryLog::default(),
            reads: parking_lot::Mutex::default(),
            metrics,
            config,
        };
        Self {
            reader,
            inner: Arc::new(inner),
            local_to: None,
            priority: Priority::Low,
            is_for_global_rules: false,
            only_shard: None,
            store: None,
        }
    }

    /// The same frontend, with its limits, places and tables, over other data.
    pub fn over(&self, reader: Arc<dyn ShardReader>) -> Self {
        Self { reader, local_to: None, ..self.clone() }
    }

    /// The same frontend over all regions, with the permits of global rules.
    pub fn for_global_rules(&self, federation: Arc<Federation>) -> Self {
        Self { is_for_global_rules: true, ..self.over(federation).with_rule_priority() }
    }

    /// The same frontend of this cluster for rules: an expression may select this region of `federation` by its label, and fails
    /// where it selects only others. Results do not have the label, since they may be stored.
    pub fn for_rules(&self, federation: Arc<Federation>) -> Self {
        Self { local_to: Some(federation), ..self.clone() }
    }

    /// The same frontend with the permits of rules, evaluating at the priority of writes and with precedence for memory. So do
    /// the fragments that it sends to other nodes.
    #[must_use]
    pub fn with_rule_priority(self) -> Self {
        Self { priority: Priority::Normal, ..self }
    }

    pub(crate) fn reader(&self) -> &dyn ShardReader {
        self.reader.as_ref()
    }

    pub(crate) fn inner(&self) -> &Inner {
        &self.inner
    }

    /// The settings.
    pub fn config(&self) -> &Config {
        &self.inner.config
    }

    /// Logs each query to `path` from now on (`global.query_log_file`), or no longer. The file is opened anew at each
    /// call. Fails when it cannot be opened; then the log stays as it was.
    pub fn set_query_log(&self, path: Option<&std::path::Path>) -> std::io::Result<()> {
        self.inner.log.set(path, &self.inner.metrics)
    }

    /// The pool of evaluations.
    pub(crate) fn evaluations(&self) -> &PermitPool {
        match self.priority {
            Priority::Low => &self.inner.evaluations,
            Priority::Normal if self.is_for_global_rules => &self.inner.global_rule_evaluations,
            Priority::Normal => &self.inner.rule_evaluations,
        }
    }

    /// The pool for parts of queries.
    pub(crate) fn leaves(&self) -> &PermitPool {
        match self.priority {
            Priority::Low => &self.inner.leaves,
            Priority::Normal => &self.inner.rule_leaves,
        }
    }

    /// The pool for a raw read of `needs`, if it reads regions.
    pub(crate) fn region_read_pool(
        &self,
        tenant: &TenantId,
        needs: &[SelectorNeeds<'_>],
    ) -> Option<Arc<PermitPool>> {
        let Inner { config, metrics, region_reads, .. } = &*self.inner;
        let create =
            || PermitPool::new(config.max_concurrency, config.max_queued, self.priority, metrics.clone());
        has_regions(self.reader()).then(|| {
            region_reads
                .get_or_create((candidates::shards(self.reader(), tenant, needs), self.priority), create)
        })
    }

    /// The frontend for a part of another node's query.
    pub(crate) fn for_part(&self, is_rule: bool) -> Self {
        if is_rule { self.clone().with_rule_priority() } else { self.clone() }
    }

    /// Sets the step of subqueries that name none, ms (positive): `global.evaluation_interval` after a reload.
    pub fn set_subquery_step(&self, step_ms: i64) {
        self.inner.subquery_step_ms.store(step_ms.max(1), Ordering::Relaxed);
    }

    /// The value of `text` at `time_ms`.
    pub async fn instant(
        &self,
        text: &str,
        time_ms: i64,
        options: &Options,
    ) -> Result<QueryOutcome, QueryError> {
        let run = self.evaluate("instant", text, StepGrid::instant(time_ms), time_ms, true, options);
        self.counted("instant", run).await
    }

    /// The values of `text` at `start_ms`, `start_ms + step_ms`, … up to `end_ms`. The step must be positive, the
    /// end not before the start, and the points within the limit.
    pub async fn range(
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
        let grid = StepGrid::range(start_ms, end_ms, step_ms);
        let run = self.evaluate("range", text, grid, end_ms, false, options);
        self.counted("range", run).await
    }

    /// What would be done for the query `text` at `start_ms` … `end_ms`, as JSON: its parts, what the root evaluates, and
    /// which nodes and shards would answer. Nothing is evaluated.
    pub async fn explain(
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
        let grid = StepGrid::range(start_ms, end_ms, step_ms);
        let expr = self.parse(text)?;
        let context =
            self.context(options, end_ms, false, QueryBudget::new(self.inner.config.max_memory_bytes));
        let (groups, overlapping) = self.places(&expr, grid, &context);
        explain::explain(self.reader(), &expr, grid, &context, &groups, overlapping)
    }

    /// The queries under way, oldest first.
    pub fn active(&self) -> Vec<ActiveQuery> {
        self.inner.active.list()
    }

    /// Cancels query `id`; false when there is no such query.
    pub fn cancel(&self, id: u64) -> bool {
        self.inner.active.cancel(id)
    }

    /// The expression of `text`, under the parser's limits.
    pub(crate) fn parse(&self, text: &str) -> Result<Expr, QueryError> {
        let mut expr =
            promql::parse(text, &self.inner.config.parser).map_err(|e| QueryError::Parse(e.to_string()))?;
        if let Some(federation) = &self.local_to {
            federation.local_region().resolve_all(&mut expr)?;
        }
        Ok(expr)
    }

    /// The matchers of a selector such as `up{job="a"}`.
    pub fn parse_selector(&self, text: &str) -> Result<Vec<Matcher>, QueryError> {
        promql::parse_selector(text, &self.inner.config.parser).map_err(|e| QueryError::Parse(e.to_string()))
    }

    /// The matchers of each selector of the expression `text`, in its order.
    pub fn selectors(&self, text: &str) -> Result<Vec<Vec<Matcher>>, QueryError> {
        let expr = self.parse(text)?;
        let needs = candidates::needs(&expr, StepGrid::instant(0), 0, 0, 1);
        Ok(needs.iter().map(|need| need.matchers.to_vec()).filter(|matchers| !matchers.is_empty()).collect())
    }

    /// `text` in canonical form over several lines.
    pub fn format(&self, text: &str) -> Result<String, QueryError> {
        Ok(promql::prettify(&self.parse(text)?))
    }

    /// The syntax tree of `text` as JSON, in upstream's shape.
    pub fn syntax_tree(&self, text: &str) -> Result<serde_json::Value, QueryError> {
        Ok(syntax_tree::json(&self.parse(text)?))
    }

    async fn evaluate(
        &self,
        kind: &'static str,
        text: &str,
        grid: StepGrid,
        end_ms: i64,
        is_instant: bool,
        options: &Options,
    ) -> Result<QueryOutcome, QueryError> {
        let mut call = self.admit_within(kind, text.to_owned(), options, self.limits(&options.tenant));
        let expr = Arc::new(self.parse(text)?);
        self.count_reads_of(&call.tenant, &expr);
        let result = loop {
            let result =
                call.attempt(self.run(&call, Arc::clone(&expr), grid, end_ms, is_instant, options)).await;
            if let Some(result) = call.outcome(result).await {
                break result.map_err(|error| Self::with_limit(error, &call, options));
            }
        };
        if self.inner.log.is_on() {
            self.log(&call, text, grid, end_ms, options, &result);
        }
        result
    }

    /// A timeout that says how long it was, and who set it.
    fn with_limit(error: QueryError, call: &CallContext, options: &Options) -> QueryError {
        let QueryError::Timeout(message) = error else { return error };
        let limit = call.limits.timeout;
        let (taken, by) = match options.timeout {
            Some(asked) if asked < limit => (asked, "the request's timeout"),
            _ => (limit, call.limits.timeout_setting),
        };
        let taken = time::format_duration(i64::try_from(taken.as_millis()).unwrap_or(i64::MAX));
        QueryError::Timeout(format!("{message}: limit {taken} ({by})"))
    }

    fn log(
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
                timings: Timings { exec_total: call.started.elapsed().as_secs_f64(), ..Timings::default() },
                samples: call.budget.samples(),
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
        self.inner.log.write(&logged, &self.inner.metrics);
    }

    async fn run(
        &self,
        call: &CallContext,
        expr: Arc<Expr>,
        grid: StepGrid,
        end_ms: i64,
        is_instant: bool,
        options: &Options,
    ) -> Result<QueryOutcome, QueryError> {
        let inner = &self.inner;
        let parsed = call.started.elapsed();

        let place = self.evaluations().place(&call.tenant, call.deadline).await?;
        let queue = place.waited;
        inner.metrics.queue.observe(queue.as_secs_f64());

        let preparing = Instant::now();
        let context = self.context(options, end_ms, is_instant, Arc::clone(&call.budget));
        let mut place = Some(place);
        let steps = call.per_step.then(|| Arc::new(StepCounts::new(grid)));
        let context = EvalContext { steps: steps.clone(), ..context };
        let (answer, between, shards, prepared, evaluated) = loop {
            let place = match place.take() {
                Some(place) => place,
                None => self.evaluations().place(&call.tenant, call.deadline).await?,
            };
            let epoch = self.reader.epoch();
            let (groups, overlapping) = self.places(&expr, grid, &context);
            let shards: u64 = groups.iter().map(|(_, shards)| shards.len() as u64).sum();
            if is_here(&groups) {
                let here: Vec<ShardId> = groups.into_iter().flat_map(|(_, shards)| shards).collect();
                let source = self.source(&here, overlapping, call).await?;
                let prepared = preparing.elapsed();
                let evaluating = Instant::now();
                let answer =
                    self.evaluate_here(place, Arc::clone(&expr), grid, source, context.clone(), call).await;
                if has_left(self.reader(), &here, &answer) {
                    continue;
                }
                break (answer?, NetworkStats::default(), shards, prepared, evaluating.elapsed());
            }
            let prepared = preparing.elapsed();
            let evaluating = Instant::now();
            call.active.mirror();
            let fan = self.fan_out(call, epoch);
            let spread = fan.evaluate(&expr, grid, &context, groups, overlapping, place).await?;
            // Nothing: the shard map changed, the shards are chosen again.
            if let Some(spread) = spread {
                break (spread.answer, spread.between, shards, prepared, evaluating.elapsed());
            }
        };

        inner.metrics.samples.inc_by(call.budget.samples());
        let stats = QueryStats {
            timings: Timings {
                eval_total: (parsed + prepared + evaluated).as_secs_f64(),
                result_sort: 0.0,
                preparation: prepared.as_secs_f64(),
                inner_eval: evaluated.as_secs_f64(),
                queue: queue.as_secs_f64(),
                exec_total: call.started.elapsed().as_secs_f64(),
            },
            samples: call.budget.samples(),
            peak_bytes: call.budget.peak_bytes(),
            shards,
            between,
            steps: step_samples(steps.as_deref()),
        };
        let annotations = answer.annotations.iter().cloned().collect();
        Ok(QueryOutcome { value: answer.value, annotations, stats })
    }

    /// Evaluates over this node's shards alone, as one source.
    async fn evaluate_here(
        &self,
        place: Permit,
        expr: Arc<Expr>,
        grid: StepGrid,
        source: Union,
        context: EvalContext,
        call: &CallContext,
    ) -> Result<engine::EvalResult, QueryError> {
        let may_be_small = source.announces_waits() && crate::scheduler::small::may_be_small(&expr, &context);
        let work = move || {
            let answer = engine::evaluate(&expr, grid, &source, &context);
            answer.map_err(|e| QueryError::from(model::Failure::from(e)))
        };
        if may_be_small && let Some(done) = self.evaluations().try_here(&call.budget, &work) {
            return done;
        }
        call.active.mirror();
        self.evaluations().run(place, call.deadline, &call.budget, work).await
    }

    pub(crate) fn context(
        &self,
        options: &Options,
        end_ms: i64,
        is_instant: bool,
        budget: Arc<QueryBudget>,
    ) -> EvalContext {
        let inner = &self.inner;
        let mut features = inner.config.features;
        if let Some(on) = options.use_start_timestamps {
            features.use_start_timestamps = on;
        }
        EvalContext {
            tenant: options.tenant.clone(),
            lookback_ms: options.lookback_ms.filter(|ms| *ms > 0).unwrap_or(inner.config.lookback_ms),
            subquery_step_ms: inner.subquery_step_ms.load(Ordering::Relaxed),
            end_ms,
            is_instant,
            features,
            budget,
            steps: None,
        }
    }

    /// The places that answer a query, and whether a series may have samples in several shards.
    fn places(&self, expr: &Expr, grid: StepGrid, context: &EvalContext) -> (Vec<Group>, bool) {
        let reader = self.reader();
        let EvalContext { lookback_ms, subquery_step_ms, end_ms, .. } = *context;
        let needs = candidates::needs(expr, grid, end_ms, lookback_ms, subquery_step_ms);
        self.placed(reader, &context.tenant, &needs)
    }

    fn placed(
        &self,
        reader: &dyn ShardReader,
        tenant: &TenantId,
        needs: &[SelectorNeeds<'_>],
    ) -> (Vec<Group>, bool) {
        let mut shards = candidates::shards(reader, tenant, needs);
        shards.retain(|shard| self.only_shard.is_none_or(|only| only == *shard));
        let overlapping = shards.len() > 1 && reader.overlapping(candidates::hull(needs));
        (reader.placement(&shards), overlapping)
    }

    pub(crate) fn fan_out<'f>(&'f self, call: &'f CallContext, epoch: Epoch) -> FanOut<'f> {
        let inner = &self.inner;
        FanOut {
            reader: self.reader(),
            leaves: self.leaves(),
            roots: self.evaluations(),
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
            lacks: call.lacks.as_ref(),
            warnings: call.lacks.as_ref().map(|lacks| &lacks.warnings),
        }
    }

    /// Snapshots of the shards that `needs` ask for, wherever these are: series of other nodes come over the wire.
    pub(crate) async fn anywhere(
        &self,
        needs: &[SelectorNeeds<'_>],
        call: &CallContext,
    ) -> Result<Union, QueryError> {
        let reader = self.reader();
        let shards = candidates::shards(reader, &call.tenant, needs);
        let overlapping = shards.len() > 1 && reader.overlapping(candidates::hull(needs));
        let copies = shards.iter().any(|shard| reader.has_copies(*shard));
        let mut union = self.source(&shards, overlapping || copies, call).await?;
        union.of_regions = shards.iter().any(|shard| reader.region(*shard).is_some());
        Ok(union)
    }

    pub(crate) async fn source(
        &self,
        shards: &[ShardId],
        overlapping: bool,
        call: &CallContext,
    ) -> Result<Union, QueryError> {
        let inner = &self.inner;
        let taken = snapshot::take(self.reader(), shards, call.level, call.deadline, &inner.metrics).await?;
        Ok(Union::new(taken, overlapping))
    }

    pub(crate) async fn counted<T>(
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
        metrics.duration.get_or_create(&KindLabel { kind }).observe(started.elapsed().as_secs_f64());
        if let Err(error) = &result {
            metrics.failures.get_or_create(&ErrorLabel { error: error.kind() }).inc();
        }
        result
    }
}

pub(crate) fn selectors_text<S: AsRef<[Matcher]>>(selectors: &[S]) -> String {
    let one = |matchers: &S| {
        let inside: Vec<String> = matchers.as_ref().iter().map(ToString::to_string).collect();
        format!("{{{}}}", inside.join(","))
    };
    selectors.iter().map(one).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use model::seam::fake::MemorySource;
    use model::seam::{BoxFuture, SystemClock};
    use model::{Failure, TimeRange};

    use super::*;

    struct Empty;

    impl ShardReader for Empty {
        fn shards(&self, _: &TenantId, _: &[Matcher], _: TimeRange) -> Vec<ShardId> {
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
    async fn rules_have_their_own_permits_and_are_not_nice() {
        let config = Config { max_concurrency: 1, max_queued: 0, ..Config::default() };
        let queries =
            Frontend::new(Arc::new(Empty), config, Arc::new(SystemClock::new()), &mut Registry::default());
        let (rules, options) = (queries.clone().with_rule_priority(), Options::of(TenantId::anonymous()));
        let deadline = Instant::now() + Duration::from_secs(60);

        let held = queries.evaluations().place(&TenantId::anonymous(), deadline).await.unwrap();
        assert!(matches!(
            queries.instant("vector(1)", 0, &options).await,
            Err(QueryError::Unavailable { .. })
        ));
        assert!(rules.instant("vector(1)", 0, &options).await.is_ok());
        assert!(
            rules
                .instants(&["vector(1)", "vector(2)"], 0, &options)
                .await
                .iter()
                .all(|(value, _)| value.is_ok())
        );
        drop(held);

        let own = rustix::process::nice(0).unwrap();
        for (frontend, expected) in [(rules, own), (queries, (own + 10).min(19))] {
            let (pool, budget) = (frontend.evaluations(), QueryBudget::unlimited());
            let permit = pool.place(&TenantId::anonymous(), deadline).await.unwrap();
            let niceness =
                pool.run(permit, deadline, &budget, || Ok(rustix::process::nice(0).unwrap())).await;
            assert_eq!(niceness.unwrap(), expected);
        }
    }
}
