//! A rule group at run time: runs the queries of its rules and keeps their state. `turn` schedules it, and `store` applies
//! its effects.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::join_all;
use model::seam::{BoxFuture, Clock, SampleSink};
use model::{Code, Failure, FairSemaphore, Labels, LabelsBuilder, TenantId, TimeRange};
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::assignment::Roster;
use crate::global::{Coverage, Recordings, ScheduledRule};
use crate::metrics::{GroupLabel, Metrics};
use crate::restore::{GRACE_PERIOD, GroupState, OUTAGE_TOLERANCE, restore, wanted};
use crate::rule::{Group, Rule, RuleKind};
use crate::sample::Sample;
use crate::seam::{AlertSink, CoordinationStore, Queries, TimedQueryResult};
use crate::step::{AlertState, EvaluationTime, Outcome, RuleState, Step, step};
use crate::templates::{TemplateEnvironment, TemplateQueryResults};
use crate::view::{AlertView, AlertingView, GroupView, Health, RuleView};

/// Different queries that the templates of one rule may ask in an evaluation.
const MAX_TEMPLATE_QUERIES: usize = 1000;

/// Rules whose expressions are asked at once.
const TOGETHER: usize = 50;

/// What does not change with a reload.
#[derive(Clone, Debug)]
pub struct Settings {
    /// An alert is sent again after more than this, ms (`--rules.alert.resend-delay`).
    pub resend_delay: i64,
    /// See [`OUTAGE_TOLERANCE`], ms.
    pub outage_tolerance: i64,
    /// See [`GRACE_PERIOD`], ms.
    pub grace_period: i64,
    /// Rules evaluated at a time (`--rules.max-concurrent-evals`); positive.
    pub concurrency: usize,
    /// Whether tenancy is enabled.
    pub tenancy: bool,
    /// A bug to have, for proving that tests find it: who goes on with a group does not know since when its alerts hold.
    #[cfg(feature = "seeded_bugs")]
    pub forgets: bool,
}

impl Default for Settings {
    /// Upstream's.
    fn default() -> Self {
        Self {
            resend_delay: 60_000,
            outage_tolerance: OUTAGE_TOLERANCE,
            grace_period: GRACE_PERIOD,
            concurrency: 4,
            tenancy: false,
            #[cfg(feature = "seeded_bugs")]
            forgets: false,
        }
    }
}

/// What all groups share.
pub(crate) struct Shared {
    pub(crate) settings: Settings,
    pub(crate) queries: Arc<dyn Queries>,
    pub(crate) sink: Arc<dyn SampleSink>,
    pub(crate) alerts: Arc<dyn AlertSink>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) board: Arc<dyn CoordinationStore>,
    /// Who evaluates what, as the board says.
    pub(crate) roster: watch::Sender<Roster>,
    pub(crate) metrics: Metrics,
    pub(crate) around: RwLock<Arc<TemplateEnvironment>>,
    /// The metrics that each tenant's recording rules write.
    pub(crate) recorded_names: RwLock<BTreeMap<TenantId, Arc<BTreeSet<String>>>>,
    pub(crate) global_recordings: RwLock<Recordings>,
    /// One permit for each evaluation of local rules. Global ones may wait for a region, and take none.
    pub(crate) places: FairSemaphore,
    /// Backfills of SLOs run one query at a time.
    pub(crate) backfill: tokio::sync::Mutex<()>,
    /// Whether retention rules select series by their labels.
    pub(crate) has_selective_retention: AtomicBool,
    pub(crate) shutdown: CancellationToken,
}

/// How the last evaluation of a rule went.
#[derive(Clone, Debug, Default)]
pub(crate) struct EvaluationReport {
    pub(crate) health: Health,
    pub(crate) error: String,
    pub(crate) at: i64,
    pub(crate) took: Duration,
}

/// What evaluating a rule gave.
pub(crate) struct RuleResult {
    pub(crate) index: usize,
    /// When it was evaluated, ms, and how long that took.
    pub(crate) at: i64,
    pub(crate) took: Duration,
    pub(crate) outcome: Result<Outcome, String>,
}

/// A group that runs.
pub(crate) struct RunningGroup {
    pub(crate) group: Group,
    pub(crate) shared: Arc<Shared>,
    /// For its expressions. Its own series are always read from this cluster.
    pub(crate) queries: Arc<dyn Queries>,
    /// One for each rule, so that those of a batch do not wait for each other.
    pub(crate) rules: Vec<Mutex<(RuleState, EvaluationReport)>>,
    /// The rest of the group's state, when it was last evaluated, and how long that took.
    pub(crate) rest: Mutex<(GroupState, i64, Duration)>,
    /// The latest slot that the state of the rules reflects, if only in part.
    pub(crate) evaluated_at: AtomicI64,
    /// Whether this node evaluates it.
    pub(crate) is_here: AtomicBool,
    pub(crate) stop: CancellationToken,
    pub(crate) label: GroupLabel,
    /// For a global group: the last time in which this cluster accepted no samples, ms.
    pub(crate) own_outage: Mutex<Option<Range<i64>>>,
    pub(crate) aggregation: tokio::sync::Mutex<crate::aggregation::Memory>,
}

/// A slot that is to be evaluated.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DueEvaluation {
    /// The slot, ms.
    pub(crate) slot: i64,
    /// Until when queries are asked again that find not all data, ms.
    pub(crate) until: i64,
    /// Whether somebody may have evaluated a part of it.
    pub(crate) is_begun: bool,
    /// Since when it is certain that it is this node's, in monotonic time.
    pub(crate) claimed: Duration,
}

impl RunningGroup {
    /// The group with the state it goes on from.
    pub(crate) fn new(group: Group, mut state: GroupState, shared: &Arc<Shared>) -> Self {
        let tenant = if group.tenant == TenantId::anonymous() { "" } else { group.tenant.as_str() };
        let slash = if tenant.is_empty() { "" } else { "/" };
        // The source of a stored group differs from its namespace only where a file has that name.
        let file = if group.stored { &group.source } else { &group.file };
        let label = GroupLabel { rule_group: format!("{tenant}{slash}{file};{}", group.name) };
        let rules =
            state.rules.drain(..).map(|rule| Mutex::new((rule, EvaluationReport::default()))).collect();
        Self {
            queries: shared.queries.in_scope(group.scope).unwrap_or_else(|| Arc::clone(&shared.queries)),
            group,
            shared: Arc::clone(shared),
            rules,
            evaluated_at: AtomicI64::new(state.last_slot.unwrap_or(0)),
            rest: Mutex::new((state, 0, Duration::ZERO)),
            is_here: AtomicBool::new(false),
            stop: shared.shutdown.child_token(),
            label,
            own_outage: Mutex::default(),
            aggregation: tokio::sync::Mutex::default(),
        }
    }

    /// The state as it is now, whole.
    pub(crate) fn state(&self) -> GroupState {
        let mut state = self.rest.lock().0.clone();
        state.rules = self.rules.iter().map(|rule| rule.lock().0.clone()).collect();
        state
    }

    /// Makes `state` what it goes on from.
    pub(crate) fn set_state(&self, mut state: GroupState) {
        for (known, rule) in self.rules.iter().zip(state.rules.drain(..)) {
            known.lock().0 = rule;
        }
        self.rest.lock().0 = state;
    }

    /// Has pending alerts wait `ms` longer: a time in which nothing ran does not count.
    pub(crate) fn postpone(&self, ms: i64) {
        for rule in &self.rules {
            let mut rule = rule.lock();
            let pending = rule.0.alerts.values_mut().filter(|alert| alert.state == AlertState::Pending);
            pending.for_each(|alert| alert.active_at += ms);
        }
    }

    /// The last slot that was evaluated here.
    pub(crate) fn last_slot(&self) -> Option<i64> {
        self.rest.lock().0.last_slot
    }

    /// Evaluates all rules at a slot. `global` are its [`RunningGroup::global_rules`].
    pub(crate) async fn evaluate<'g>(&'g self, mut due: DueEvaluation, global: &mut [ScheduledRule<'g>]) {
        let (slot, shared) = (due.slot, &self.shared);
        shared.metrics.iterations.get_or_create(&self.label).inc();
        let (started, started_ms) = (shared.clock.monotonic(), shared.clock.now_ms());
        let around = Arc::clone(&shared.around.read());
        let (mut samples, batches) = match &self.group.aggregation {
            Some(spec) => (Box::pin(self.aggregate(spec, due)).await, &[][..]),
            None if global.is_empty() => (0, &self.group.batches[..]),
            None => match self.evaluate_global_rules(global, due, &around).await {
                Some(samples) => (samples, &[][..]),
                None => return,
            },
        };
        for batch in batches {
            if shared.shutdown.is_cancelled() {
                // The slot is not done: another node ends it, or the next run of this one.
                return;
            }
            let asked = self.ask_all(batch, due).await;
            let rules = batch.iter().zip(asked);
            let computed = rules.map(|(index, answer)| self.compute(*index, due, &around, answer));
            let computed = join_all(computed).await;
            if !self.still_holds(&mut due).await {
                return;
            }
            tracing::debug!(group = %self.group.name, slot, "storing rule results");
            samples += self.store(computed, due, &around).await;
        }
        self.end_orphans(slot).await;
        self.record_kept_alerts().await;
        let took = shared.clock.monotonic().saturating_sub(started);
        {
            let mut rest = self.rest.lock();
            rest.0.last_slot = Some(slot);
            (rest.1, rest.2) = (started_ms, took);
        }
        shared.metrics.samples.get_or_create(&self.label).set(samples as i64);
        shared.metrics.last_duration.get_or_create(&self.label).set(took.as_secs_f64());
        shared.metrics.last_evaluation.get_or_create(&self.label).set(started_ms as f64 / 1000.0);
    }

    /// What the expressions of rules give that do not wait for each other, in their order; asked once.
    async fn ask_all(&self, batch: &[usize], due: DueEvaluation) -> Vec<TimedQueryResult> {
        let (group, shared) = (&self.group, &self.shared);
        let some = batch.chunks(TOGETHER).map(|some| async {
            let _permit = shared.places.request(&group.tenant).granted().await;
            let exprs = some.iter().map(|index| group.rules[*index].expr.as_str()).collect();
            self.queries.instants(&group.tenant, exprs, due.slot - group.query_offset).await
        });
        join_all(some).await.into_iter().flatten().collect()
    }

    /// Evaluates one rule, without any effect yet. `answer` is what its expression gave at first.
    async fn compute(
        &self,
        index: usize,
        due: DueEvaluation,
        around: &TemplateEnvironment,
        (answer, asked): TimedQueryResult,
    ) -> RuleResult {
        let shared = &self.shared;
        let (started, at) = (shared.clock.monotonic(), shared.clock.now_ms());
        shared.metrics.evaluations.get_or_create(&self.label).inc();
        let before = self.rules[index].lock().0.clone();
        let rule = &self.group.rules[index];
        let result = self.ask(&rule.expr, due.slot - self.group.query_offset, due, rule, Some(answer)).await;
        let outcome = match result {
            Ok(result) => self.outcome(rule, &before, due, around, (&result, None)).await,
            Err(failure) => Err(failure.message),
        };
        let took = asked + shared.clock.monotonic().saturating_sub(started);
        shared.metrics.duration.observe(took.as_secs_f64());
        RuleResult { index, at, took, outcome }
    }

    /// Notes how the evaluation of a rule went, which ended with `error` or well.
    pub(crate) fn report(&self, index: usize, at: i64, took: Duration, slot: i64, error: String) {
        let shared = &self.shared;
        let health = if error.is_empty() { Health::Ok } else { Health::Err };
        if health == Health::Err && !self.stop.is_cancelled() {
            shared.metrics.failures.get_or_create(&self.label).inc();
            let (Group { file, name, .. }, rule) = (&self.group, &self.group.rules[index]);
            tracing::warn!(%file, group = %name, rule = %rule.name, index, slot, %error, "failed to evaluate a rule");
        }
        self.rules[index].lock().1 = EvaluationReport { health, error, at, took };
    }

    pub(crate) fn evaluation_time<'c>(
        &self,
        due: DueEvaluation,
        coverage: Option<&'c Coverage>,
    ) -> EvaluationTime<'c> {
        EvaluationTime { slot: due.slot, resend_delay: self.shared.settings.resend_delay, coverage }
    }

    /// What evaluating a rule gives, without any effect.
    pub(crate) async fn outcome(
        &self,
        rule: &Rule,
        before: &RuleState,
        due: DueEvaluation,
        around: &TemplateEnvironment,
        (result, coverage): (&[Sample], Option<&Coverage>),
    ) -> Result<Outcome, String> {
        let (group, slot) = (&self.group, due.slot);
        let moment = self.evaluation_time(due, coverage);
        let mut answers = TemplateQueryResults::new();
        loop {
            match step(group, rule, before, moment, result, around, &answers) {
                Step::Done(outcome) => return Ok(outcome),
                Step::Asks(queries) => {
                    if answers.len() + queries.len() > MAX_TEMPLATE_QUERIES {
                        return Err(format!(
                            "templates run more than {MAX_TEMPLATE_QUERIES} different queries"
                        ));
                    }
                    for query in queries {
                        let answer = self.ask(&query, slot, due, rule, None).await.map_err(|e| e.message);
                        answers.insert(query, answer);
                    }
                }
            }
        }
    }

    /// Ends the series of rules that are gone.
    async fn end_orphans(&self, slot: i64) {
        let orphans: Vec<Labels> = self.rest.lock().0.orphans.iter().cloned().collect();
        if orphans.is_empty() {
            return;
        }
        match self.end(&orphans, (slot - self.group.query_offset).into()).await {
            Ok(()) => self.rest.lock().0.orphans.clear(),
            Err(error) => {
                tracing::warn!(group = %self.group.name, %error, "failed to mark series of removed rules as stale; will retry at the next evaluation");
            }
        }
    }

    /// Ends all series of the group, which has been removed: later, since another may go on with them.
    pub(crate) async fn end_all(&self) {
        let wait = Duration::from_millis(2 * self.group.interval.unsigned_abs());
        let slot = self.shared.clock.now_ms();
        let (id, me) = (self.group.hash(), self.shared.board.me());
        let (mut roster, mut told) = (self.shared.roster.subscribe(), self.shared.roster.subscribe());
        let others = async {
            // Errors are the end of the node. First all have to hear that it is gone here.
            drop(told.wait_for(|roster| !roster.is_of(id, me)).await);
            drop(told.wait_for(|roster| roster.knows(id)).await);
        };
        tokio::select! {
            () = others => {}
            () = tokio::time::sleep(wait) => {}
            () = self.shared.shutdown.cancelled() => return,
        }
        if self.shared.roster.borrow().knows(id) {
            // Another node still has it, and goes on.
            tokio::select! {
                () = self.let_go() => {}
                () = self.shared.shutdown.cancelled() => return,
            }
            // Or it has not heard yet that the group is gone everywhere, and has nothing that it could end.
            tokio::select! {
                _ = roster.wait_for(|roster| !roster.knows(id)) => {}
                () = tokio::time::sleep(wait) => return,
                () = self.shared.shutdown.cancelled() => return,
            }
        }
        self.strike().await;
        self.forget_backfill().await;
        self.delete_kept_alerts().await;
        self.delete_firing_alerts().await;
        let state = self.state();
        let mut series: BTreeSet<Labels> = state.orphans;
        series.extend(state.rules.iter().flat_map(|rule| rule.series.iter().cloned()));
        if !series.is_empty()
            && let Err(error) = self.end(&series.into_iter().collect::<Vec<_>>(), slot.into()).await
        {
            tracing::warn!(group = %self.group.name, %error, "failed to mark series of a removed group as stale");
        }
    }

    /// Asks a query. When not all data can be read, it is asked again while there is time. `first` is the answer that there is
    /// already.
    pub(crate) async fn ask(
        &self,
        expr: &str,
        time: i64,
        due: DueEvaluation,
        rule: &Rule,
        first: Option<Result<Vec<Sample>, Failure>>,
    ) -> Result<Vec<Sample>, Failure> {
        let reads = AtomicUsize::new(usize::from(first.is_some()));
        let read = || {
            reads.fetch_add(1, Ordering::Relaxed);
            self.queries.instant(&self.group.tenant, expr, time, &rule.name)
        };
        let result = self.persist(due.until, first, read).await?;
        // A retry may have outlasted an outage, whose samples are not there yet.
        if reads.into_inner() > 1 && self.is_in_outage(due.slot).await {
            return Err(Failure::unavailable("ingestion was unavailable at this time", Duration::ZERO));
        }
        Ok(result)
    }

    /// Reads until it succeeds, fails for good, or `until` (ms) is near. `first` is what came of it already.
    pub(crate) async fn persist<'a, T>(
        &self,
        until: i64,
        mut first: Option<Result<T, Failure>>,
        read: impl Fn() -> BoxFuture<'a, Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let shared = &self.shared;
        let mut pause = Duration::from_millis(100);
        loop {
            let answer = match first.take() {
                Some(answer) => answer,
                None => read().await,
            };
            let failure = match answer {
                Ok(found) => return Ok(found),
                Err(failure) => failure,
            };
            let again = matches!(failure.code, Code::Unavailable | Code::WrongOwner | Code::Timeout);
            let wait = failure.retry_after.unwrap_or(pause).min(Duration::from_secs(5));
            // Half a second before the next slot it is given up.
            let left = until - 500 - shared.clock.now_ms();
            if !again || left < i64::try_from(wait.as_millis()).unwrap_or(i64::MAX) {
                return Err(failure);
            }
            shared.metrics.retries.inc();
            tokio::select! {
                () = tokio::time::sleep(wait) => {}
                () = self.stop.cancelled() => return Err(failure),
            }
            pause = (pause * 2).min(Duration::from_secs(5));
        }
    }

    /// Finds out since when alerts hold, for those rules that do not know yet.
    pub(crate) async fn restore(&self) {
        let settings = &self.shared.settings;
        for (rule, slot) in self.group.rules.iter().zip(&self.rules) {
            if slot.lock().0.restored {
                continue;
            }
            let now = self.shared.clock.now_ms();
            let mut found = Vec::new();
            if let Some(matchers) = wanted(rule) {
                let range = TimeRange::closed(now - settings.outage_tolerance, now);
                match self.shared.queries.last_samples(&self.group.tenant, matchers, range).await {
                    Ok(samples) => found = samples,
                    Err(error) => {
                        tracing::error!(alert = %rule.name, %error, "failed to restore `for` state; alerts restart as pending");
                    }
                }
            }
            restore(rule, &mut slot.lock().0, now, settings.grace_period, &found);
        }
    }

    /// Has its figures be there from the start.
    pub(crate) fn measure(&self) {
        let (metrics, label) = (&self.shared.metrics, &self.label);
        metrics.interval.get_or_create(label).set(self.group.interval as f64 / 1000.0);
        metrics.rules.get_or_create(label).set(self.group.rules.len() as i64);
        for family in [&metrics.evaluations, &metrics.failures, &metrics.iterations, &metrics.missed] {
            drop(family.get_or_create(label));
        }
        if self.group.aggregation.is_some() {
            drop(metrics.late_inputs.get_or_create(label));
        }
    }

    /// Takes its figures away.
    pub(crate) fn forget(&self) {
        self.shared.metrics.forget(&self.label);
    }

    /// What is shown of it.
    pub(crate) fn view(&self) -> GroupView {
        let Group { tenant, name, file, interval, limit, rules, .. } = &self.group;
        let (last_evaluation, took) = {
            let rest = self.rest.lock();
            (rest.1, rest.2)
        };
        GroupView {
            tenant: tenant.as_str().to_owned(),
            name: name.clone(),
            file: file.clone(),
            token: format!("{:032x}", self.group.hash()),
            interval: *interval as f64 / 1000.0,
            limit: if *limit == usize::MAX { 0 } else { *limit },
            rules: rules.iter().zip(&self.rules).map(|(rule, slot)| rule_view(rule, &slot.lock())).collect(),
            last_evaluation,
            evaluation_time: took.as_secs_f64(),
        }
    }
}

fn rule_view(rule: &Rule, (state, report): &(RuleState, EvaluationReport)) -> RuleView {
    let alerting = match &rule.kind {
        RuleKind::Recording => None,
        RuleKind::Alerting { hold, keep_firing, annotations } => {
            let going = state.alerts.iter().filter(|(_, alert)| alert.state != AlertState::Inactive);
            let furthest =
                state.alerts.values().map(|alert| alert.state).max().unwrap_or(AlertState::Inactive);
            let mut builder = LabelsBuilder::new();
            for (name, text) in annotations {
                builder.set(name, text.as_str());
            }
            Some(AlertingView {
                state: (report.at != 0).then_some(furthest),
                duration: *hold as f64 / 1000.0,
                keep_firing_for: *keep_firing as f64 / 1000.0,
                annotations: builder.build().unwrap_or_else(|_| Labels::empty()),
                alerts: going.map(|(labels, alert)| AlertView::of(labels, alert)).collect(),
            })
        }
    };
    RuleView {
        name: rule.name.clone(),
        query: rule.expr.clone(),
        labels: rule.written_labels(),
        health: report.health,
        last_error: if report.error.is_empty() { state.describe_coverage() } else { report.error.clone() },
        last_evaluation: report.at,
        evaluation_time: report.took.as_secs_f64(),
        alerting,
    }
}

#[cfg(test)]
#[path = "group_test.rs"]
mod tests;
