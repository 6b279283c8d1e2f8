//! A rule group at run time: runs the queries of its rules and keeps their state. The `scheduler`
//! module schedules its evaluations, and the `output` module applies their effects.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::join_all;
use model::seam::{BoxFuture, Clock, SampleSink};
use model::{Backoff, Code, Failure, FairSemaphore, Labels, LabelsBuilder, TenantId, TimeRange};
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::assignment::RulerMembership;
use crate::catch_up::{Hold, RecordingRules, Recovery};
use crate::evaluation::{AlertState, EvaluationTime, Outcome, RuleState, Step, evaluate_rule};
use crate::global::{Coverage, ScheduledRule};
use crate::metrics::{GroupLabel, Metrics};
use crate::restore::{
    GRACE_PERIOD, GroupState, OUTAGE_TOLERANCE, alerts_for_state_matchers,
    restore_pending_alert_start_times,
};
use crate::rule::{Group, Rule, RuleKind};
use crate::sample::Sample;
use crate::seam::{AlertSink, CoordinationStore, Queries, TimedQueryResult};
use crate::templates::{TemplateEnvironment, TemplateQueryResults};
use crate::view::{AlertView, AlertingView, GroupView, Health, RuleView};

const MAX_PERMIT_TIME_WITH_COLD_STORAGE: Duration = Duration::from_millis(100);
/// The maximum number of distinct queries that the templates of one rule may run in an evaluation.
const MAX_TEMPLATE_QUERIES: usize = 1000;

/// The maximum number of rule expressions that are sent to the query engine together.
const MAX_EXPRS_PER_REQUEST: usize = 50;

/// The ruler settings that do not change on a reload.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The minimum time before an alert is resent, in ms (`--rules.alert.resend-delay`).
    pub resend_delay: i64,
    /// How far back to look for the `for` state of alerts after a restart, in ms. Defaults to
    /// [`OUTAGE_TOLERANCE`].
    pub outage_tolerance: i64,
    /// The minimum time that a restored pending alert waits before it fires, in ms. Defaults to
    /// [`GRACE_PERIOD`].
    pub grace_period: i64,
    /// The maximum number of concurrent rule evaluations (`--rules.max-concurrent-evals`). Must be
    /// positive.
    pub concurrency: usize,
    /// The longest wait for senders after an outage of this cluster, in ms
    /// (`--rules.catch-up-timeout`).
    pub catch_up_timeout: i64,
    /// The lookback delta of queries, in ms.
    pub lookback: i64,
    /// The names of the alerts that feed a dead man's switch.
    pub watchdog_names: &'static [&'static str],
    /// Whether tenancy is enabled.
    pub tenancy: bool,
    /// A seeded bug, to prove that tests detect it: a node that resumes a group loses the start
    /// times of its alerts.
    #[cfg(feature = "seeded_bugs")]
    pub loses_alert_start_times: bool,
    /// A seeded bug: the evaluations that were postponed after an outage never run.
    #[cfg(feature = "seeded_bugs")]
    pub skips_postponed_evaluations: bool,
}

impl Default for Settings {
    /// Returns the ruler settings that Prometheus uses by default.
    fn default() -> Self {
        Self {
            resend_delay: 60_000,
            outage_tolerance: OUTAGE_TOLERANCE,
            grace_period: GRACE_PERIOD,
            concurrency: 4,
            catch_up_timeout: 600_000,
            lookback: 300_000,
            watchdog_names: &[],
            tenancy: false,
            #[cfg(feature = "seeded_bugs")]
            loses_alert_start_times: false,
            #[cfg(feature = "seeded_bugs")]
            skips_postponed_evaluations: false,
        }
    }
}

/// The state and dependencies that all groups share.
pub(crate) struct Shared {
    pub(crate) settings: Settings,
    pub(crate) queries: Arc<dyn Queries>,
    pub(crate) sink: Arc<dyn SampleSink>,
    pub(crate) alerts: Arc<dyn AlertSink>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) coordination: Arc<dyn CoordinationStore>,
    /// The current assignment of rule groups to nodes, as read from the coordination store.
    pub(crate) roster: watch::Sender<RulerMembership>,
    pub(crate) metrics: Metrics,
    pub(crate) template_env: RwLock<Arc<TemplateEnvironment>>,
    /// The metrics that each tenant's recording rules write.
    pub(crate) recorded_names: RwLock<BTreeMap<TenantId, Arc<BTreeSet<String>>>>,
    pub(crate) recording_rules: RwLock<RecordingRules>,
    /// Limits concurrent evaluations of local rules. Global rules take no permit, because they may
    /// wait long for a region.
    pub(crate) eval_permits: FairSemaphore,
    /// Makes each tenant fill its gaps one query at a time.
    pub(crate) fill_permits: FairSemaphore,
    /// Makes SLO backfills run one query at a time.
    pub(crate) backfill_lock: tokio::sync::Mutex<()>,
    /// Whether retention rules select series by their labels.
    pub(crate) has_selective_retention: AtomicBool,
    pub(crate) shutdown: CancellationToken,
}

impl Shared {
    /// Runs the queries that `start` returns under a permit. If they may be waiting for cold storage,
    /// they keep it only briefly, so that a slow bucket does not stop the other rules.
    pub(crate) async fn run_with_eval_permit<F: Future>(
        &self,
        tenant: &TenantId,
        start: impl FnOnce() -> F,
    ) -> F::Output {
        let permit = self.eval_permits.request_permit(tenant);
        let permit = permit.wait_until_granted().await;
        let mut queries = std::pin::pin!(start());
        if self.queries.may_wait_for_cold_storage() {
            match tokio::time::timeout(MAX_PERMIT_TIME_WITH_COLD_STORAGE, &mut queries).await {
                Ok(results) => return results,
                Err(_) => drop(permit),
            }
        }
        queries.await
    }
}

/// The health and timing of a rule's last evaluation.
#[derive(Clone, Debug, Default)]
pub(crate) struct EvaluationReport {
    pub(crate) health: Health,
    pub(crate) error: String,
    pub(crate) started_at: i64,
    pub(crate) duration: Duration,
}

/// The result of evaluating one rule, before its effects are applied.
pub(crate) struct RuleResult {
    pub(crate) index: usize,
    /// The wall-clock time at which the evaluation started, in ms.
    pub(crate) started_at: i64,
    pub(crate) duration: Duration,
    pub(crate) outcome: Result<Outcome, String>,
}

/// A rule group with its runtime state.
pub(crate) struct RunningGroup {
    pub(crate) group: Group,
    pub(crate) shared: Arc<Shared>,
    /// The query engine for the group's expressions. The group's own series are always read from
    /// this cluster.
    pub(crate) queries: Arc<dyn Queries>,
    /// The state of each rule. Each has its own lock, so that the rules of a batch do not block
    /// each other.
    pub(crate) rules: Vec<Mutex<(RuleState, EvaluationReport)>>,
    /// A tuple of the rule group's own state (excluding that of its rules), the start time of its
    /// last evaluation in ms, and the duration of that evaluation.
    pub(crate) group_state: Mutex<(GroupState, i64, Duration)>,
    /// The latest evaluation time that the state of the rules reflects, even if only in part.
    pub(crate) evaluated_at: AtomicI64,
    /// Whether this node currently evaluates the group.
    pub(crate) is_evaluated_locally: AtomicBool,
    pub(crate) stop: CancellationToken,
    pub(crate) label: GroupLabel,
    pub(crate) attempts: crate::progress::Attempts,
    pub(crate) recovery: Mutex<Recovery>,
    pub(crate) recovery_writes: tokio::sync::Mutex<()>,
    pub(crate) gap_opened: tokio::sync::Notify,
    pub(crate) aggregation_cache: tokio::sync::Mutex<crate::aggregation::AggregationCache>,
}

/// An evaluation of a group that is due.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DueEvaluation {
    /// The evaluation time, in ms.
    pub(crate) eval_time: i64,
    /// The deadline for retrying queries that cannot read all data, in ms.
    pub(crate) retry_until: i64,
    /// Whether an earlier attempt, possibly on another node, may have applied part of this
    /// evaluation.
    pub(crate) is_resumed: bool,
    /// Whether the group is new to this cluster, and so continues the alerts of its previous server.
    pub(crate) adopts_alerts: bool,
    /// The monotonic time at which this node last confirmed that no other node has taken over the
    /// evaluation.
    pub(crate) claimed_at: Duration,
}

impl RunningGroup {
    /// Creates a running group that continues from `state`.
    pub(crate) fn new(group: Group, mut state: GroupState, shared: &Arc<Shared>) -> Self {
        let tenant = if group.tenant == TenantId::anonymous() {
            ""
        } else {
            group.tenant.as_str()
        };
        let slash = if tenant.is_empty() { "" } else { "/" };
        // The `rule_group` metric label of a group created through the ruler API uses
        // `group.source`. That equals the group's API namespace, unless a rule file has the same
        // name.
        let file = if group.is_from_api {
            &group.source
        } else {
            &group.file
        };
        let label = GroupLabel {
            rule_group: format!("{tenant}{slash}{file};{}", group.name),
        };

        let rules = state
            .rules
            .drain(..)
            .map(|rule| Mutex::new((rule, EvaluationReport::default())))
            .collect();
        let queries: Arc<dyn Queries> = match &group.denial {
            Some(reason) => Arc::new(crate::denied::DeniedQueries(reason.clone())),
            None => shared
                .queries
                .query_engine_for_rule_scope(group.scope)
                .unwrap_or_else(|| Arc::clone(&shared.queries)),
        };
        Self {
            queries,
            group,
            shared: Arc::clone(shared),
            rules,
            evaluated_at: AtomicI64::new(state.last_eval_time.unwrap_or(0)),
            group_state: Mutex::new((state, 0, Duration::ZERO)),
            is_evaluated_locally: AtomicBool::new(false),
            stop: shared.shutdown.child_token(),
            label,
            attempts: Default::default(),
            recovery: Mutex::default(),
            recovery_writes: tokio::sync::Mutex::default(),
            gap_opened: tokio::sync::Notify::new(),
            aggregation_cache: tokio::sync::Mutex::default(),
        }
    }

    /// Returns a copy of the group's whole state, including that of its rules.
    pub(crate) fn snapshot_state(&self) -> GroupState {
        let mut state = self.group_state.lock().0.clone();
        state.rules = self
            .rules
            .iter()
            .map(|rule| rule.lock().0.clone())
            .collect();
        state
    }

    /// Replaces the state of the group and of its rules.
    pub(crate) fn set_state(&self, mut state: GroupState) {
        for (current, rule) in self.rules.iter().zip(state.rules.drain(..)) {
            current.lock().0 = rule;
        }
        self.group_state.lock().0 = state;
    }

    /// Delays pending alerts by `ms`, so that time without evaluations does not count towards
    /// `for`.
    pub(crate) fn postpone_pending_alerts(&self, ms: i64) {
        self.update_alerts(|alert| {
            if alert.state == AlertState::Pending {
                alert.active_at += ms;
            }
        });
    }

    /// Moves all times of alerts back by `ms`, with a clock that was set back.
    pub(crate) fn rewind_alerts(&self, ms: i64) {
        self.update_alerts(|alert| {
            alert.last_sent_at = None;
            let times = [
                &mut alert.fired_at,
                &mut alert.resolved_at,
                &mut alert.keep_firing_since,
            ];
            (times.into_iter().flatten().chain([&mut alert.active_at]))
                .for_each(|time| *time -= ms);
        });
    }

    fn update_alerts(&self, update: impl Fn(&mut crate::Alert)) {
        for rule in &self.rules {
            rule.lock().0.alerts.values_mut().for_each(&update);
        }
    }

    /// Returns the last evaluation time that this node's state of the group includes.
    pub(crate) fn last_eval_time(&self) -> Option<i64> {
        self.group_state.lock().0.last_eval_time
    }

    /// Evaluates all rules at one evaluation time. `global_rules` is the result of
    /// [`RunningGroup::init_global_rule_schedule`].
    pub(crate) async fn evaluate_group<'g>(
        &'g self,
        mut due: DueEvaluation,
        global_rules: &mut [ScheduledRule<'g>],
    ) {
        let eval_time = due.eval_time;
        let shared = &self.shared;
        shared.metrics.iterations.get_or_create(&self.label).inc();
        let started = shared.clock.monotonic_time();
        let started_ms = shared.clock.now_ms();
        let template_env = Arc::clone(&shared.template_env.read());

        let (mut samples, batches) = match &self.group.aggregation {
            Some(spec) => (
                Box::pin(self.evaluate_aggregation_once(spec, due)).await,
                &[][..],
            ),
            None if global_rules.is_empty() => (0, &self.group.batches[..]),
            None => match self
                .evaluate_global_rules(global_rules, due, &template_env)
                .await
            {
                Some(samples) => (samples, &[][..]),
                None => return,
            },
        };

        let holds = Box::pin(self.compute_holds(eval_time)).await;
        for batch in batches {
            if shared.shutdown.is_cancelled() {
                // On shutdown, the rule group's evaluation is left incomplete. Another node
                // completes it, or this one after a restart.
                return;
            }

            let query_results = self.run_queries_of_rule_batch(batch, due).await;
            let rules = batch.iter().zip(query_results);
            let results = rules.map(|(index, query_result)| {
                self.evaluate_local_rule(
                    *index,
                    due,
                    &template_env,
                    query_result,
                    holds[*index].as_ref(),
                )
            });
            let results = join_all(results).await;

            if !self.confirm_evaluation_claim(&mut due).await {
                return;
            }
            tracing::debug!(group = %self.group.name, slot = eval_time, "storing rule results");
            samples += self
                .send_alerts_and_store_samples(results, due, &template_env)
                .await;
        }

        self.mark_removed_rule_series_stale(eval_time).await;
        self.record_keep_firing_alerts().await;
        self.finish_recovery_step(eval_time).await;

        let duration = shared.clock.monotonic_time().saturating_sub(started);
        {
            let mut group_state = self.group_state.lock();
            group_state.0.last_eval_time = Some(eval_time);
            (group_state.1, group_state.2) = (started_ms, duration);
        }

        shared
            .metrics
            .samples
            .get_or_create(&self.label)
            .set(samples as i64);
        shared
            .metrics
            .last_duration
            .get_or_create(&self.label)
            .set(duration.as_secs_f64());
        shared
            .metrics
            .last_evaluation
            .get_or_create(&self.label)
            .set(started_ms as f64 / 1000.0);
    }

    /// Runs the expressions of a batch of independent rules once, without retries. Returns the
    /// results in the order of `batch`.
    async fn run_queries_of_rule_batch(
        &self,
        batch: &[usize],
        due: DueEvaluation,
    ) -> Vec<TimedQueryResult> {
        let group = &self.group;
        let shared = &self.shared;
        let requests = batch.chunks(MAX_EXPRS_PER_REQUEST).map(|requests| async {
            let exprs = requests
                .iter()
                .map(|index| group.rules[*index].expr.as_str())
                .collect();
            let time = due.eval_time - group.query_offset;
            let run = || {
                self.queries
                    .instant_queries(group.queried_tenant(), exprs, time)
            };
            shared.run_with_eval_permit(&group.tenant, run).await
        });
        join_all(requests).await.into_iter().flatten().collect()
    }

    /// Evaluates one rule without applying its effects. `first_result` is the result of the first
    /// attempt at its query.
    async fn evaluate_local_rule(
        &self,
        index: usize,
        due: DueEvaluation,
        template_env: &TemplateEnvironment,
        (first_result, query_duration): TimedQueryResult,
        hold: Option<&Hold>,
    ) -> RuleResult {
        let shared = &self.shared;
        let started = shared.clock.monotonic_time();
        let started_at = shared.clock.now_ms();
        shared.metrics.evaluations.get_or_create(&self.label).inc();

        let mut previous_state = self.rules[index].lock().0.clone();
        let rule = &self.group.rules[index];
        let result = self
            .query_with_retries(
                &rule.expr,
                due.eval_time - self.group.query_offset,
                due,
                rule,
                Some(first_result),
            )
            .await;
        (self.attempts).record_query(result.as_ref().err(), shared.clock.monotonic_time());
        let outcome = match result {
            Ok(result) => {
                if due.adopts_alerts && !result.is_empty() {
                    Box::pin(self.adopt_recent_alerts(rule, &mut previous_state, due)).await;
                }
                self.compute_rule_outcome(
                    rule,
                    &previous_state,
                    due,
                    template_env,
                    (&result, None, hold),
                )
                .await
            }
            Err(failure) => Err(failure.message),
        };

        let duration = query_duration + shared.clock.monotonic_time().saturating_sub(started);
        shared.metrics.duration.observe(duration.as_secs_f64());
        RuleResult {
            index,
            started_at,
            duration,
            outcome,
        }
    }

    /// Records the health and timing of a rule's evaluation. An empty `error` means success.
    pub(crate) fn record_rule_health(
        &self,
        index: usize,
        started_at: i64,
        duration: Duration,
        eval_time: i64,
        error: String,
    ) {
        let shared = &self.shared;
        let health = if error.is_empty() {
            Health::Ok
        } else {
            Health::Err
        };
        if health == Health::Err && !self.stop.is_cancelled() {
            shared.metrics.failures.get_or_create(&self.label).inc();
            let Group { file, name, .. } = &self.group;
            let rule = &self.group.rules[index];
            tracing::warn!(%file, group = %name, rule = %rule.name, index, slot = eval_time, %error, "failed to evaluate a rule");
        }
        self.rules[index].lock().1 = EvaluationReport {
            health,
            error,
            started_at,
            duration,
        };
    }

    pub(crate) fn eval_time_with_resend_delay<'c>(
        &self,
        due: DueEvaluation,
        coverage: Option<&'c Coverage>,
    ) -> EvaluationTime<'c> {
        EvaluationTime {
            eval_time: due.eval_time,
            resend_delay: self.shared.settings.resend_delay,
            coverage,
            hold: None,
        }
    }

    /// Computes the outcome of a rule from its query result, running template queries as needed.
    /// Applies no effects.
    pub(crate) async fn compute_rule_outcome(
        &self,
        rule: &Rule,
        previous_state: &RuleState,
        due: DueEvaluation,
        template_env: &TemplateEnvironment,
        (result, coverage, hold): (&[Sample], Option<&Coverage>, Option<&Hold>),
    ) -> Result<Outcome, String> {
        let group = &self.group;
        let eval_time = due.eval_time;
        let timing = EvaluationTime {
            hold,
            ..self.eval_time_with_resend_delay(due, coverage)
        };
        let result = if self.is_stopped_watchdog(rule) {
            &[]
        } else {
            result
        };
        let mut template_results = TemplateQueryResults::new();

        loop {
            match evaluate_rule(
                group,
                rule,
                previous_state,
                timing,
                result,
                template_env,
                &template_results,
            ) {
                Step::Done(outcome) => return Ok(outcome),
                Step::NeedsQueries(queries) => {
                    if template_results.len() + queries.len() > MAX_TEMPLATE_QUERIES {
                        return Err(format!(
                            "templates run more than {MAX_TEMPLATE_QUERIES} different queries"
                        ));
                    }
                    for query in queries {
                        let query_result = self
                            .query_with_retries(&query, eval_time, due, rule, None)
                            .await
                            .map_err(|e| e.message);
                        template_results.insert(query, query_result);
                    }
                }
            }
        }
    }

    /// Writes staleness markers for the series of removed rules.
    async fn mark_removed_rule_series_stale(&self, eval_time: i64) {
        let orphans: Vec<Labels> = self
            .group_state
            .lock()
            .0
            .removed_rule_series
            .iter()
            .cloned()
            .collect();
        if orphans.is_empty() {
            return;
        }
        match self
            .write_stale_markers(&orphans, (eval_time - self.group.query_offset).into())
            .await
        {
            Ok(()) => self.group_state.lock().0.removed_rule_series.clear(),
            Err(error) => {
                tracing::warn!(group = %self.group.name, %error, "failed to mark series of removed rules as stale; will retry at the next evaluation");
            }
        }
    }

    /// Deletes the stored state of a rule group that a reload removed, and marks its series stale.
    /// Waits first, because another node may still have the group and take it over.
    pub(crate) async fn clean_up_removed_group(&self) {
        let wait = Duration::from_millis(2 * self.group.interval.unsigned_abs());
        let removed_at = self.shared.clock.now_ms();
        let id = self.group.id_hash();
        let local_peer = self.shared.coordination.local_peer();
        let mut roster = self.shared.roster.subscribe();
        let mut takeover_watch = self.shared.roster.subscribe();

        let taken_over = async {
            // Waits until the assignment of rule groups to nodes shows that this node no longer
            // owns the rule group, and then until another node owns it. Both waits fail only on
            // shutdown.
            drop(
                takeover_watch
                    .wait_for(|roster| !roster.is_owned_by(id, local_peer))
                    .await,
            );
            drop(
                takeover_watch
                    .wait_for(|roster| roster.rule_group_has_owner(id))
                    .await,
            );
        };
        tokio::select! {
            () = taken_over => {}
            () = tokio::time::sleep(wait) => {}
            () = self.shared.shutdown.cancelled() => return,
        }

        if self.shared.roster.borrow().rule_group_has_owner(id) {
            // Another node still has this rule group in its configuration, so hand the group over
            // to it.
            tokio::select! {
                () = self.hand_over_rule_group() => {}
                () = self.shared.shutdown.cancelled() => return,
            }
            // The rule group's new owner may simply not have reloaded its rules yet. Once it does,
            // it drops the group too, but has no state from which to mark the group's series stale.
            // This node therefore waits for that and marks them itself.
            tokio::select! {
                _ = roster.wait_for(|roster| !roster.rule_group_has_owner(id)) => {}
                () = tokio::time::sleep(wait) => return,
                () = self.shared.shutdown.cancelled() => return,
            }
        }

        self.delete_evaluation_progress().await;
        self.delete_slo_backfill_state().await;
        self.delete_keep_firing_records().await;
        self.delete_firing_alerts().await;
        self.delete_recovery().await;

        let state = self.snapshot_state();
        let mut series: BTreeSet<Labels> = state.removed_rule_series;
        series.extend(
            state
                .rules
                .iter()
                .flat_map(|rule| rule.series.iter().cloned()),
        );
        if !series.is_empty()
            && let Err(error) = self
                .write_stale_markers(&series.into_iter().collect::<Vec<_>>(), removed_at.into())
                .await
        {
            tracing::warn!(group = %self.group.name, %error, "failed to mark series of a removed group as stale");
        }
    }

    /// Runs an instant query, retrying until the evaluation's deadline while some data is
    /// unavailable. `first_result` is the result of an attempt that was already made.
    pub(crate) async fn query_with_retries(
        &self,
        expr: &str,
        time: i64,
        due: DueEvaluation,
        rule: &Rule,
        first_result: Option<Result<Vec<Sample>, Failure>>,
    ) -> Result<Vec<Sample>, Failure> {
        let attempts = AtomicUsize::new(usize::from(first_result.is_some()));
        let read = || {
            attempts.fetch_add(1, Ordering::Relaxed);
            self.queries
                .instant_query(self.group.queried_tenant(), expr, time, &rule.name)
        };
        let result = self
            .retry_until_deadline(due.retry_until, first_result, read)
            .await?;

        // A query that needed retries suggests an outage. If ingestion was down at the evaluation
        // time, the samples for that time may not have arrived yet, so the result is rejected.
        if attempts.into_inner() > 1 && self.is_in_ingestion_outage(due.eval_time).await {
            return Err(Failure::unavailable(
                "ingestion was unavailable at this time",
                Duration::ZERO,
            ));
        }
        Ok(result)
    }

    /// Retries `read` until it succeeds, fails permanently, or `deadline` (ms) is near.
    /// `first_result` is the result of an attempt that was already made.
    pub(crate) async fn retry_until_deadline<'a, T>(
        &self,
        deadline: i64,
        mut first_result: Option<Result<T, Failure>>,
        read: impl Fn() -> BoxFuture<'a, Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let shared = &self.shared;
        let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
        loop {
            let result = match first_result.take() {
                Some(result) => result,
                None => read().await,
            };
            let failure = match result {
                Ok(value) => return Ok(value),
                Err(failure) => failure,
            };

            let is_retryable = matches!(
                failure.code,
                Code::Unavailable | Code::WrongOwner | Code::Timeout
            );
            let wait = failure
                .retry_after
                .unwrap_or(backoff.advance())
                .min(Duration::from_secs(5));
            // Retries stop half a second before the next evaluation is due.
            let remaining_ms = deadline - 500 - shared.clock.now_ms();
            if !is_retryable || remaining_ms < i64::try_from(wait.as_millis()).unwrap_or(i64::MAX) {
                return Err(failure);
            }

            shared.metrics.retries.inc();
            tokio::select! {
                () = tokio::time::sleep(wait) => {}
                () = self.stop.cancelled() => return Err(failure),
            }
        }
    }

    /// Restores the `for` state of alerts from `ALERTS_FOR_STATE`, for the rules that are not
    /// restored yet. `now` is the time of the last evaluation.
    pub(crate) async fn restore_pending_alerts(&self, now: i64) {
        let until = now - self.group.query_offset;
        let settings = &self.shared.settings;
        for (rule, rule_state) in self.group.rules.iter().zip(&self.rules) {
            if rule_state.lock().0.restored {
                continue;
            }

            let mut last_samples = Vec::new();
            if let Some(matchers) = alerts_for_state_matchers(rule) {
                let from = until.min(now - settings.outage_tolerance);
                let range = TimeRange::from_inclusive_bounds(from, until);
                match self
                    .shared
                    .queries
                    .query_last_sample_per_series(&self.group.tenant, matchers, range)
                    .await
                {
                    Ok(samples) => last_samples = samples,
                    Err(error) => {
                        tracing::error!(alert = %rule.name, %error, "failed to restore `for` state; alerts restart as pending");
                    }
                }
            }
            restore_pending_alert_start_times(
                rule,
                &mut rule_state.lock().0,
                now,
                settings.grace_period,
                &last_samples,
            );
        }
    }

    /// Creates the group's metrics, so that they are exposed before the first evaluation.
    pub(crate) fn init_metrics(&self) {
        let metrics = &self.shared.metrics;
        let label = &self.label;
        metrics
            .interval
            .get_or_create(label)
            .set(self.group.interval as f64 / 1000.0);
        metrics
            .rules
            .get_or_create(label)
            .set(self.group.rules.len() as i64);
        for family in [
            &metrics.evaluations,
            &metrics.failures,
            &metrics.iterations,
            &metrics.missed,
        ] {
            drop(family.get_or_create(label));
        }
        if self.group.aggregation.is_some() {
            drop(metrics.late_inputs.get_or_create(label));
        }
    }

    /// Removes the group's metrics.
    pub(crate) fn remove_metrics(&self) {
        self.shared.metrics.remove_group_metrics(&self.label);
    }

    /// Returns the group as the rules API and the web UI show it.
    pub(crate) fn to_rules_api_view(&self) -> GroupView {
        let Group {
            tenant,
            name,
            file,
            interval,
            limit,
            rules,
            ..
        } = &self.group;
        let (last_evaluation, duration) = {
            let group_state = self.group_state.lock();
            (group_state.1, group_state.2)
        };
        GroupView {
            tenant: tenant.as_str().to_owned(),
            name: name.clone(),
            file: file.clone(),
            token: format!("{:032x}", self.group.id_hash()),
            interval: *interval as f64 / 1000.0,
            limit: if *limit == usize::MAX { 0 } else { *limit },
            rules: rules
                .iter()
                .zip(&self.rules)
                .map(|(rule, rule_state)| build_rule_api_view(rule, &rule_state.lock()))
                .collect(),
            last_evaluation,
            evaluation_time: duration.as_secs_f64(),
        }
    }
}

fn build_rule_api_view(rule: &Rule, (state, report): &(RuleState, EvaluationReport)) -> RuleView {
    let alerting = match &rule.kind {
        RuleKind::Recording => None,
        RuleKind::Alerting {
            for_duration,
            keep_firing_for,
            annotations,
        } => {
            let active = state
                .alerts
                .iter()
                .filter(|(_, alert)| alert.state != AlertState::Inactive);
            let highest_state = state
                .alerts
                .values()
                .map(|alert| alert.state)
                .max()
                .unwrap_or(AlertState::Inactive);
            let mut builder = LabelsBuilder::new();
            for (name, text) in annotations {
                builder.set(name, text.as_str());
            }

            Some(AlertingView {
                state: (report.started_at != 0).then_some(highest_state),
                duration: *for_duration as f64 / 1000.0,
                keep_firing_for: *keep_firing_for as f64 / 1000.0,
                annotations: builder.build().unwrap_or_else(|_| Labels::empty()),
                alerts: active
                    .map(|(labels, alert)| AlertView::from_alert(labels, alert, &state.held))
                    .collect(),
            })
        }
    };

    RuleView {
        name: rule.name.clone(),
        query: rule.expr.clone(),
        labels: rule.configured_labels(),
        health: report.health,
        held: state.held.clone(),
        last_error: if report.error.is_empty() {
            state.describe_missing_regions()
        } else {
            report.error.clone()
        },
        last_evaluation: report.started_at,
        evaluation_time: report.duration.as_secs_f64(),
        alerting,
    }
}

#[cfg(test)]
#[path = "group_test.rs"]
mod tests;
