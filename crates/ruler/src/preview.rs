//! Computes when alerting rules would have fired on stored samples, without sending or storing
//! anything.
//!
//! A range query provides the result of each evaluation, and [`evaluate_rule`] turns the results
//! into alerts, as it does for a running group.

use std::collections::BTreeMap;
use std::sync::Arc;

use engine::{HistogramPoint, Point, Series};
use model::seam::QueryBudget;
use model::time::format_rfc3339;
use model::{Failure, Labels, LabelsBuilder, StepGrid, TenantId};
use promql::ast::{At, Modifiers};
use promql::functions::Action;
use promql::{Expr, ExprKind};

use crate::evaluation::{AlertState, EvaluationTime, RuleState, Step, evaluate_rule};
use crate::rule::{Group, Rule, RuleKind};
use crate::sample::{Sample, SampleValue};
use crate::templates::{TemplateEnvironment, TemplateQueryResults};

/// The evaluations in one range query, which bounds the memory of its result.
const STEPS_PER_QUERY: usize = 2000;
/// The limits of a preview, over all its rules. A month at 15 s has 178,560 evaluations.
const MAX_EVALUATIONS: usize = 1_000_000;
const MAX_SAMPLES: usize = 5_000_000;
const MAX_ALERTS: usize = 10_000;
/// How long before its range a preview looks for a time at which no alert was firing.
const WARM_UP_HOURS: [i64; 7] = [0, 1, 2, 6, 24, 72, 168];
const UNKNOWN_START: &str = "was active a week before the range; keep_firing_for may have kept earlier alerts firing, which are not listed";

/// The approximate memory of an alert beside its labels, which it has several times.
const ALERT_BYTES: usize = 512;

/// Runs the queries and the computation of a preview.
pub trait PreviewRunner: Sync {
    /// Returns the result of a range query.
    fn range_query(
        &self,
        text: &str,
        times: StepGrid,
    ) -> impl Future<Output = Result<Vec<Series>, Failure>> + Send;

    /// Runs `work` on the last result of the query `text`.
    fn compute<T: Send + 'static>(
        &self,
        text: &str,
        work: impl FnOnce(&QueryBudget) -> Result<T, Failure> + Send + 'static,
    ) -> impl Future<Output = Result<T, Failure>> + Send;
}

/// Alerting rules that are ready to be previewed.
#[derive(Clone, Debug)]
pub struct Preview {
    pub(crate) group: Group,
    pub(crate) rules: Vec<PreviewedRule>,
    /// A query that has results where the preview may be inexact, and the warning for that case.
    pub(crate) caveat: Option<(String, &'static str)>,
}

/// An alerting rule, and the queries that reproduce the results of its expression.
#[derive(Clone, Debug)]
pub(crate) struct PreviewedRule {
    pub(crate) rule: Rule,
    pub(crate) query: String,
    /// The labels that each result of `query` lacks.
    pub(crate) series_labels: Labels,
    /// A query that has a result while a firing alert must keep firing although `query` has none.
    pub(crate) keep_firing_query: Option<String>,
}

/// One period in which an alert would have fired. Times are in ms.
#[derive(Clone, Debug, PartialEq)]
pub struct PreviewedAlert {
    /// The labels with which the alert would have been sent.
    pub labels: Labels,
    /// When the alert's condition became true.
    pub active_at: i64,
    /// When the alert started firing.
    pub fired_at: i64,
    /// When the alert resolved; `None` if it still fires at the end of the preview.
    pub resolved_at: Option<i64>,
    /// The value of the expression when the alert started firing.
    pub value: f64,
}

/// The result of a preview.
#[derive(Clone, Debug, Default)]
pub struct PreviewResult {
    /// The alerts, in the order in which they fired.
    pub alerts: Vec<PreviewedAlert>,
    /// For each rule, the labels of its alerts that do not come from a series or a template.
    pub rule_labels: Vec<Labels>,
    /// The reasons why the result may be inexact.
    pub warnings: Vec<String>,
}

/// The settings of a node that affect the labels of alerts.
#[derive(Clone, Debug, Default)]
pub struct PreviewEnvironment {
    pub(crate) templates: Arc<TemplateEnvironment>,
    pub(crate) has_tenancy: bool,
}

impl PreviewEnvironment {
    /// Returns the labels that receivers see for an alert of a local rule that has `labels`.
    pub fn with_external_labels(&self, labels: &Labels) -> Labels {
        crate::twins::with_external_labels(labels, &self.templates.external_labels)
    }
}

impl Preview {
    /// Prepares the preview of a group. Fails unless all its rules can be previewed exactly.
    pub fn for_group(group: Group) -> Result<Self, String> {
        if group.source_tenants.is_some() {
            return Err("a group with source_tenants cannot be previewed".to_owned());
        }
        let prepare = |rule: &Rule| {
            let problem = if !rule.is_alerting() {
                "it is a recording rule"
            } else if may_depend_on_query_range(&rule.tree) {
                "it uses start(), end(), range(), step() or a duration expression"
            } else {
                return Ok(PreviewedRule::new(rule, rule.expr.clone()));
            };
            Err(format!("{:?} cannot be previewed: {problem}", rule.name))
        };
        Ok(Self {
            rules: group.rules.iter().map(prepare).collect::<Result<_, _>>()?,
            group,
            caveat: None,
        })
    }

    /// Returns this preview for the alerts of `tenant`.
    #[must_use]
    pub fn with_tenant(mut self, tenant: TenantId) -> Self {
        self.group.tenant = tenant;
        self
    }

    /// Returns the evaluation interval in ms.
    pub fn interval(&self) -> i64 {
        self.group.interval
    }

    /// Returns the alerts that would have fired at some time from `start` to `end`.
    pub async fn run(
        &self,
        (start, end): (i64, i64),
        environment: &PreviewEnvironment,
        runner: &impl PreviewRunner,
    ) -> Result<PreviewResult, Failure> {
        let mut result = PreviewResult::default();
        let mut grids = Vec::new();
        for rule in &self.rules {
            let (first, is_exact) = self.first_evaluation_time(rule, start, runner).await?;
            grids.push(StepGrid::for_range_query(first, end, self.group.interval));
            if !is_exact {
                let name = &rule.rule.name;
                (result.warnings).push(format!("{name:?} {UNKNOWN_START}"));
            }
        }
        if grids.iter().map(|grid| grid.count as u128).sum::<u128>() > MAX_EVALUATIONS as u128 {
            return Err(limit_error(MAX_EVALUATIONS, "evaluations"));
        }

        let mut sample_count = 0;
        for (rule, grid) in self.rules.iter().zip(grids) {
            let mut replay = Replay::new(&self.group, rule, environment);
            for times in split_into_queries(grid) {
                // The large result comes last, so that it stays in the memory budget.
                let keep_firing = match &rule.keep_firing_query {
                    Some(text) => self.query(runner, text, times).await?,
                    None => Vec::new(),
                };
                let series = self.query(runner, &rule.query, times).await?;
                let lengths = series.iter().map(|s| s.floats.len() + s.histograms.len());
                sample_count += lengths.sum::<usize>();
                if sample_count > MAX_SAMPLES {
                    return Err(limit_error(MAX_SAMPLES, "samples that meet the condition"));
                }
                let work = move |budget: &QueryBudget| {
                    replay.evaluate_steps(times, &series, &keep_firing, budget)
                };
                replay = runner.compute(&rule.query, work).await?;
                if result.alerts.len() + replay.alerts.len() > MAX_ALERTS {
                    return Err(limit_error(MAX_ALERTS, "alerts"));
                }
            }
            result.rule_labels.push(replay.constant_labels()?);
            result.alerts.extend(replay.alerts);
        }
        result
            .alerts
            .retain(|alert| alert.resolved_at.is_none_or(|at| at > start));
        result.alerts.sort_by_key(|alert| alert.fired_at);

        if let Some((text, warning)) = &self.caveat {
            let grid = StepGrid::for_range_query(start, end, self.group.interval);
            for times in split_into_queries(grid) {
                if !self.query(runner, text, times).await?.is_empty() {
                    result.warnings.push((*warning).to_owned());
                    break;
                }
            }
        }
        Ok(result)
    }

    async fn query(
        &self,
        runner: &impl PreviewRunner,
        text: &str,
        mut times: StepGrid,
    ) -> Result<Vec<Series>, Failure> {
        times.start -= self.group.query_offset;
        runner.range_query(text, times).await
    }

    /// Returns an evaluation time of `rule` that is early enough for its alerts to have the right
    /// state at `start`, or `false` with the earliest one that was tried.
    async fn first_evaluation_time(
        &self,
        rule: &PreviewedRule,
        start: i64,
        runner: &impl PreviewRunner,
    ) -> Result<(i64, bool), Failure> {
        let (interval, keep_firing) = (self.group.interval, rule.rule.keep_firing_for());
        let pending = self.group.firing_start_time(&rule.rule, 0);
        let before = |ms: i64| self.group.eval_time_at_or_before(start - ms - interval);
        if pending == 0 || keep_firing == 0 {
            return Ok((before(pending + keep_firing), true));
        }

        // A condition that never lasts long enough to fire can keep an earlier alert firing for any
        // time, so begin after a period in which all alerts have resolved.
        let mut first = start;
        for hours in WARM_UP_HOURS {
            let lookback = pending + hours * 3_600_000;
            first = before(lookback);
            let times = StepGrid::for_range_query(
                before(lookback + keep_firing + interval),
                first,
                interval,
            );
            let mut is_quiet = times.count <= MAX_EVALUATIONS;
            for times in split_into_queries(times) {
                if !is_quiet {
                    break;
                }
                is_quiet = self.query(runner, &rule.query, times).await?.is_empty();
            }
            if is_quiet {
                return Ok((first, true));
            }
        }
        Ok((first, false))
    }
}

impl PreviewedRule {
    pub(crate) fn new(rule: &Rule, query: String) -> Self {
        let mut rule = rule.clone();
        // Annotations do not affect when an alert fires, and are costly to expand.
        if let RuleKind::Alerting { annotations, .. } = &mut rule.kind {
            annotations.clear();
        }
        Self {
            rule,
            query,
            series_labels: Labels::empty(),
            keep_firing_query: None,
        }
    }
}

fn limit_error(limit: usize, what: &str) -> Failure {
    Failure::invalid(format!(
        "the preview has more than {limit} {what}; choose a shorter time range or a stricter condition"
    ))
}

fn split_into_queries(grid: StepGrid) -> impl Iterator<Item = StepGrid> {
    (0..grid.count)
        .step_by(STEPS_PER_QUERY)
        .map(move |first| StepGrid {
            start: grid.time_at_step(first),
            count: STEPS_PER_QUERY.min(grid.count - first),
            ..grid
        })
}

/// Returns whether `expr` may have other results in a range query than in instant queries.
fn may_depend_on_query_range(expr: &Expr) -> bool {
    let is_dependent = |modifiers: &Modifiers| {
        matches!(modifiers.at, Some(At::Start | At::End)) || modifiers.offset_expr.is_some()
    };
    let is_itself_dependent = match &expr.kind {
        ExprKind::Selector(selector) => is_dependent(&selector.modifiers),
        ExprKind::Matrix(matrix) => {
            matrix.range_expr.is_some() || is_dependent(&matrix.selector.modifiers)
        }
        ExprKind::Subquery(subquery) => {
            subquery.range_expr.is_some()
                || subquery.step_expr.is_some()
                || is_dependent(&subquery.modifiers)
        }
        ExprKind::Call(call) => matches!(call.function.action, Action::Query(_)),
        _ => false,
    };
    is_itself_dependent || expr.children().into_iter().any(may_depend_on_query_range)
}

/// Reads the result of a range query one step after the other.
struct StepReader<'s>(Vec<(Labels, &'s [Point], &'s [HistogramPoint])>);

impl<'s> StepReader<'s> {
    fn new(result: &'s [Series], extra_labels: &Labels) -> Self {
        let unread = |series: &'s Series| {
            let labels = extra_labels
                .iter()
                .fold(series.labels.clone(), |labels, (name, value)| {
                    labels.with_label(name, value)
                });
            (labels, &series.floats[..], &series.histograms[..])
        };
        Self(result.iter().map(unread).collect())
    }

    /// `time` must be that of the next step.
    fn samples_at(&mut self, time: i64) -> Vec<Sample> {
        let mut samples = Vec::new();
        for (labels, floats, histograms) in &mut self.0 {
            let value = match (*floats, *histograms) {
                ([point, rest @ ..], _) if point.timestamp == time => {
                    *floats = rest;
                    SampleValue::Float(point.value)
                }
                (_, [point, rest @ ..]) if point.timestamp == time => {
                    *histograms = rest;
                    SampleValue::Histogram(Arc::clone(&point.histogram))
                }
                _ => continue,
            };
            let labels = labels.clone();
            samples.push(Sample { labels, value });
        }
        samples
    }
}

/// The evaluations of one rule so far.
struct Replay {
    group: Group,
    rule: Rule,
    series_labels: Labels,
    environment: PreviewEnvironment,
    state: RuleState,
    last_result: Vec<Sample>,
    alerts: Vec<PreviewedAlert>,
    /// The index in `alerts` of each alert that is firing.
    firing: BTreeMap<Labels, usize>,
}

impl Replay {
    fn new(group: &Group, rule: &PreviewedRule, environment: &PreviewEnvironment) -> Self {
        Self {
            group: group.clone(),
            rule: rule.rule.clone(),
            series_labels: rule.series_labels.clone(),
            environment: environment.clone(),
            state: RuleState::default(),
            last_result: Vec::new(),
            alerts: Vec::new(),
            firing: BTreeMap::new(),
        }
    }

    fn is_firing(&self) -> bool {
        !self.firing.is_empty()
    }

    fn evaluate_steps(
        mut self,
        times: StepGrid,
        series: &[Series],
        keep_firing: &[Series],
        budget: &QueryBudget,
    ) -> Result<Self, Failure> {
        let alert_bytes = |series: &Series| ALERT_BYTES + 4 * series.labels.as_bytes().len();
        budget.charge_memory(series.iter().map(alert_bytes).sum::<usize>() as u64)?;
        let mut results = StepReader::new(series, &self.series_labels);
        let mut keep_firing = StepReader::new(keep_firing, &self.series_labels);
        for step in 0..times.count {
            budget.check_cancellation_and_limits()?;
            let query_time = times.time_at_step(step) - self.group.query_offset;
            let result = results.samples_at(query_time);
            let keep_firing = keep_firing.samples_at(query_time);
            if !result.is_empty() || keep_firing.is_empty() || !self.is_firing() {
                self.last_result = result;
            }
            let time = times.time_at_step(step);
            self.evaluate_step(time).map_err(|error| {
                let (name, time) = (&self.rule.name, format_rfc3339(time));
                Failure::invalid(format!("{name:?} fails at {time}: {error}"))
            })?;
            if self.alerts.len() > MAX_ALERTS {
                return Err(limit_error(MAX_ALERTS, "alerts"));
            }
        }
        Ok(self)
    }

    fn evaluate_step(&mut self, eval_time: i64) -> Result<(), String> {
        let timing = EvaluationTime {
            eval_time,
            resend_delay: self.group.interval,
            coverage: None,
            hold: None,
        };
        let Step::Done(outcome) = evaluate_rule(
            &self.group,
            &self.rule,
            &self.state,
            timing,
            &self.last_result,
            &self.environment.templates,
            &TemplateQueryResults::new(),
        ) else {
            return Err("a query in the template of a label cannot be previewed".to_owned());
        };
        if let Some(error) = outcome.error {
            return Err(error);
        }

        for (labels, alert) in &outcome.state.alerts {
            if alert.state != AlertState::Firing {
                if let Some(index) = self.firing.remove(labels) {
                    self.alerts[index].resolved_at = Some(eval_time);
                }
            } else if !self.firing.contains_key(labels) {
                self.firing.insert(labels.clone(), self.alerts.len());
                self.alerts.push(PreviewedAlert {
                    labels: self.labels_for_sending(labels.clone()),
                    active_at: alert.active_at,
                    fired_at: eval_time,
                    resolved_at: None,
                    value: alert.value,
                });
            }
        }
        self.state = outcome.state;
        Ok(())
    }

    fn constant_labels(&self) -> Result<Labels, Failure> {
        let mut builder = LabelsBuilder::from_labels(&self.series_labels);
        for (name, text) in self.rule.configured_labels() {
            if !text.contains("{{") {
                builder.set(&name, &text);
            }
        }
        builder.set("alertname", &self.rule.name);
        let labels = builder
            .build()
            .map_err(|error| Failure::invalid(error.to_string()))?;
        Ok(self.labels_for_sending(labels))
    }

    fn labels_for_sending(&self, labels: Labels) -> Labels {
        let PreviewEnvironment {
            templates,
            has_tenancy,
        } = &self.environment;
        self.group
            .alert_labels_for_sending(labels, *has_tenancy, templates)
    }
}
