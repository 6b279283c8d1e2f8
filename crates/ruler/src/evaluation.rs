//! One evaluation of one rule, as a pure function from state, time and query result to new state,
//! samples and alerts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use model::scope::REGION_LABEL;
use model::{Labels, LabelsBuilder, METRIC_NAME};

use crate::catch_up::Hold;
use crate::global::{Coverage, Evidence, Outages};
use crate::rule::{Group, Rule, RuleKind};
use crate::sample::{Sample, SampleValue};
use crate::templates::{
    TemplateEnvironment, TemplateFunctions, TemplateQueryResults, TemplateText,
};
use crate::twins;

/// How long a resolved alert is kept and resent, in ms, in case the Alertmanager has missed it.
const RESOLVED_RETENTION: i64 = 15 * 60 * 1000;

/// The number of resend periods for which a sent alert is valid. Two evaluations or deliveries may
/// fail before it is considered resolved.
pub(crate) const VALID_PERIODS: i64 = 4;

/// The state of an alert.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AlertState {
    /// The alert was firing and has resolved.
    Inactive,
    /// The alert's condition is true, but has not yet held for the rule's `for` duration.
    Pending,
    /// The condition has been true for the rule's `for` duration.
    Firing,
}

impl AlertState {
    /// Returns the name that is used in `ALERTS` and in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Inactive => "inactive",
            Self::Pending => "pending",
            Self::Firing => "firing",
        }
    }
}

/// An alert of an alerting rule. Times are in ms.
#[derive(Clone, Debug, PartialEq)]
pub struct Alert {
    /// Whether the alert is pending, firing or resolved.
    pub state: AlertState,
    /// The alert's annotations, with their templates expanded.
    pub annotations: Labels,
    /// The value of the expression at the last evaluation.
    pub value: f64,
    /// The time since which the condition has been true.
    pub active_at: i64,
    /// When the alert started firing.
    pub fired_at: Option<i64>,
    /// When the alert resolved.
    pub resolved_at: Option<i64>,
    /// When the alert was last sent.
    pub last_sent_at: Option<i64>,
    /// The time until which Alertmanagers are known to have the alert; `None` if they never got it.
    pub valid_until: Option<i64>,
    /// The time since which the alert has been firing only because of `keep_firing_for`.
    pub keep_firing_since: Option<i64>,
    /// The regions whose data the alert depends on. Set for alerts of global rules, unless the
    /// alert was restored without its record in the coordination store.
    pub evidence: Option<Evidence>,
    /// Whether the last evaluation left the alert's state unchanged because of a [`Hold`].
    pub is_held: bool,
}

impl Alert {
    /// Creates a pending alert whose condition has been true since `active_at`.
    pub(crate) fn new_pending(annotations: Labels, value: f64, active_at: i64) -> Self {
        Self {
            state: AlertState::Pending,
            annotations,
            value,
            active_at,
            fired_at: None,
            resolved_at: None,
            last_sent_at: None,
            valid_until: None,
            keep_firing_since: None,
            evidence: None,
            is_held: false,
        }
    }
}

/// The state that a rule keeps between evaluations.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RuleState {
    /// The series that the last evaluation wrote. Those missing from the next evaluation are marked
    /// stale.
    pub series: Arc<BTreeSet<Labels>>,
    /// The rule's pending, firing and recently resolved alerts, by their labels.
    pub alerts: BTreeMap<Labels, Alert>,
    /// Whether the `for` state from before a restart has been restored. Pending alerts are written
    /// to `ALERTS` only after that.
    pub restored: bool,
    /// For a global rule: the time of its last evaluation in ms, which may be earlier than that of
    /// its group.
    pub last_eval_time: i64,
    /// For a global rule: the regions that its last evaluation read, and those that were missing.
    pub coverage: Coverage,
    /// For a global rule: the outages of regions that may still lack recent samples.
    pub outages: Outages,
    /// The reason for the [`Hold`] of the last evaluation, or empty.
    pub held: String,
}

/// An alert to be sent to Alertmanagers. Times are in ms.
#[derive(Clone, Debug, PartialEq)]
pub struct OutgoingAlert {
    /// The labels that identify the alert.
    pub labels: Labels,
    /// The alert's annotations, with their templates expanded.
    pub annotations: Labels,
    /// When the alert started firing.
    pub starts_at: i64,
    /// When the alert resolved, or when it expires unless it is resent.
    pub ends_at: i64,
    /// The rule's expression, for the generator URL.
    pub expr: String,
    /// The time of the evaluation that produced this update. Of two updates of an alert, the one
    /// evaluated later wins, regardless of arrival order.
    pub evaluated_at: i64,
    /// The tenant of the alert's rule. The group sets it together with the external labels.
    pub owner: Option<model::TenantId>,
    /// For an alert of a global rule: the regions whose data it depends on; see
    /// [`Alert::evidence`].
    pub evidence: Option<Evidence>,
    /// Whether the update only keeps the alert from expiring. An external Alertmanager that no longer
    /// has the alert does not get it.
    pub is_renewal: bool,
}

/// The time of an evaluation, with the resend delay and region coverage that apply to it.
#[derive(Clone, Copy, Debug)]
pub struct EvaluationTime<'c> {
    /// The evaluation time of the group, in ms.
    pub eval_time: i64,
    /// The minimum time before an alert is resent, in ms.
    pub resend_delay: i64,
    /// For a global rule: the regions that the evaluation read, and those that were missing.
    pub coverage: Option<&'c Coverage>,
    /// What must not change, because samples are missing.
    pub hold: Option<&'c Hold>,
}

/// The result of one attempt to evaluate a rule.
#[derive(Clone, Debug)]
#[allow(
    clippy::large_enum_variant,
    reason = "it is only returned, and nearly always the large one"
)]
pub enum Step {
    /// Templates need the results of these queries. The caller runs them at the evaluation time and
    /// evaluates the rule again.
    NeedsQueries(BTreeSet<String>),
    /// The rule evaluation is complete and has this outcome.
    Done(Outcome),
}

/// The effects of an evaluation.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// The new state of the rule. Its list of written series is still that of the previous
    /// evaluation, and is updated only when the samples are stored.
    pub state: RuleState,
    /// The samples that the rule evaluation produced, to be written to storage.
    pub samples: Vec<(Labels, SampleValue)>,
    /// The series to mark stale.
    pub stale_series: Vec<Labels>,
    /// The timestamp of the samples and staleness markers, in ms.
    pub timestamp: i64,
    /// The alerts that are due to be sent to the Alertmanagers.
    pub alerts_to_send: Vec<OutgoingAlert>,
    /// The error if the evaluation failed. In that case nothing is written, and no alert changes
    /// its state.
    pub error: Option<String>,
}

/// Evaluates `rule` of `group`, given the `result` of its expression at the evaluation time minus
/// the group's query offset.
pub fn evaluate_rule(
    group: &Group,
    rule: &Rule,
    state: &RuleState,
    timing: EvaluationTime<'_>,
    result: &[Sample],
    template_env: &TemplateEnvironment,
    template_results: &TemplateQueryResults,
) -> Step {
    let timestamp = timing.eval_time - group.query_offset;
    let (mut state, mut samples, alerts_to_send) = match &rule.kind {
        RuleKind::Recording => match build_recording_rule_samples(rule, result, group.limit) {
            Ok(samples) => (state.clone(), samples, Vec::new()),
            Err(error) => return failed_rule_evaluation_result(state.clone(), timestamp, error),
        },
        RuleKind::Alerting {
            for_duration,
            keep_firing_for,
            annotations,
        } => {
            let functions =
                TemplateFunctions::new(timing.eval_time, template_env, template_results);
            let new_alerts = build_pending_alerts_from_query_result(
                rule,
                annotations,
                result,
                timing,
                template_env,
                &functions,
            );
            let missing_queries = functions.into_unresolved_template_queries();
            if !missing_queries.is_empty() {
                return Step::NeedsQueries(missing_queries);
            }

            let mut state = state.clone();
            // Global alerts get no external labels.
            let no_labels = Labels::empty();
            let external_labels = match rule.is_global {
                true => &no_labels,
                false => &template_env.external_labels,
            };
            let outcome = new_alerts.and_then(|mut new_alerts| {
                twins::inherit_starts(&mut new_alerts, &state.alerts, external_labels);
                update_alert_states(
                    &mut state.alerts,
                    new_alerts,
                    timing,
                    *for_duration,
                    *keep_firing_for,
                    group.interval,
                );
                twins::remove_resolved_twins(&mut state.alerts, external_labels);
                let active_count = state
                    .alerts
                    .values()
                    .filter(|alert| alert.state != AlertState::Inactive && !alert.is_held)
                    .count();
                if active_count > group.limit {
                    state.alerts.clear();
                    return Err(format!(
                        "exceeded limit of {} with {active_count} alerts",
                        group.limit
                    ));
                }
                Ok(())
            });
            if let Err(error) = outcome {
                return failed_rule_evaluation_result(state, timestamp, error);
            }

            let samples = alert_series_samples(rule, &state);
            let alerts_to_send = take_alerts_to_send(group, rule, &mut state.alerts, timing);
            (state, samples, alerts_to_send)
        }
    };

    state.held = timing
        .hold
        .map(|hold| hold.reason.clone())
        .unwrap_or_default();
    let is_held = |labels: &Labels| {
        timing
            .hold
            .is_some_and(|hold| hold.blocks_recording(labels))
    };
    samples.retain(|(labels, _)| !is_held(labels));
    // The series of an alert that has not resolved may have a `for` state that is yet to be restored.
    let awaits_restore = |series: &Labels| {
        let is_resolved = |alert: &Alert| alert.state == AlertState::Inactive;
        rule.is_alerting()
            && !state.restored
            && !(state.alerts.get(&alert_labels_of_series(series))).is_some_and(is_resolved)
    };
    let current: BTreeSet<&Labels> = samples.iter().map(|(labels, _)| labels).collect();
    let stale_series = (state.series.iter())
        .filter(|labels| !current.contains(labels) && !is_held(labels) && !awaits_restore(labels))
        .cloned()
        .collect();
    Step::Done(Outcome {
        state,
        samples,
        stale_series,
        timestamp,
        alerts_to_send,
        error: None,
    })
}

/// Returns the outcome of a global rule whose query has failed. Its active alerts are resent,
/// marked as not confirmed by this evaluation.
pub(crate) fn global_rule_outcome_after_failed_query(
    group: &Group,
    rule: &Rule,
    mut state: RuleState,
    timing: EvaluationTime<'_>,
    error: String,
) -> Outcome {
    state
        .alerts
        .values_mut()
        .filter(|alert| alert.state != AlertState::Inactive)
        .for_each(Alert::mark_alert_state_unconfirmed);
    let alerts_to_send = take_alerts_to_send(group, rule, &mut state.alerts, timing);
    let timestamp = timing.eval_time - group.query_offset;
    Outcome {
        state,
        samples: Vec::new(),
        stale_series: Vec::new(),
        timestamp,
        alerts_to_send,
        error: Some(error),
    }
}

fn failed_rule_evaluation_result(state: RuleState, timestamp: i64, error: String) -> Step {
    Step::Done(Outcome {
        state,
        samples: Vec::new(),
        stale_series: Vec::new(),
        timestamp,
        alerts_to_send: Vec::new(),
        error: Some(error),
    })
}

fn build_recording_rule_samples(
    rule: &Rule,
    result: &[Sample],
    limit: usize,
) -> Result<Vec<(Labels, SampleValue)>, String> {
    let mut seen = BTreeSet::new();
    let mut samples = Vec::with_capacity(result.len());
    for sample in result {
        let labels = rule.recording_rule_output_labels(&sample.labels)?;
        if !seen.insert(labels.clone()) {
            return Err(
                "vector contains metrics with the same labelset after applying rule labels".into(),
            );
        }
        samples.push((labels, sample.value.clone()));
    }

    if samples.len() > limit {
        return Err(format!(
            "exceeded limit of {limit} with {} series",
            samples.len()
        ));
    }
    Ok(samples)
}

/// Builds a new pending alert for each sample of `result`, and expands its labels and annotations.
fn build_pending_alerts_from_query_result(
    rule: &Rule,
    annotations: &[(String, TemplateText)],
    result: &[Sample],
    EvaluationTime {
        eval_time,
        coverage,
        ..
    }: EvaluationTime<'_>,
    template_env: &TemplateEnvironment,
    functions: &TemplateFunctions<'_>,
) -> Result<BTreeMap<Labels, Alert>, String> {
    let mut alerts = BTreeMap::new();
    for sample in result {
        let inherited = rule.inherited_labels(&sample.labels);
        // Templates see the region as both `__region__` and `source_region`.
        let labels = sample.labels.get(REGION_LABEL).map_or_else(
            || inherited.clone(),
            |region| inherited.with_label(REGION_LABEL, region),
        );
        let data = template_env.template_data(&Sample {
            labels,
            value: sample.value.clone(),
        });

        let mut builder = LabelsBuilder::from_labels(&inherited);
        builder.remove(METRIC_NAME);
        for (name, text) in &rule.labels {
            builder.set(name, &text.expand_for_alert(&data, functions));
        }
        builder.set("alertname", &rule.name);
        let labels = builder.build().map_err(|error| error.to_string())?;

        let mut builder = LabelsBuilder::new();
        for (name, text) in annotations {
            builder.set(name, &text.expand_for_alert(&data, functions));
        }
        let alert = Alert {
            evidence: coverage.map(|coverage| {
                coverage.region_dependencies_of_sample(&rule.tree, &sample.labels, eval_time)
            }),
            ..Alert::new_pending(
                builder.build().map_err(|error| error.to_string())?,
                sample.value.float_or_zero(),
                eval_time,
            )
        };
        if alerts.insert(labels, alert).is_some() {
            return Err(
                "vector contains metrics with the same labelset after applying alert labels".into(),
            );
        }
    }
    Ok(alerts)
}

/// Merges the alerts of the current result into `alerts`, and advances the state of each alert.
fn update_alert_states(
    alerts: &mut BTreeMap<Labels, Alert>,
    new_alerts: BTreeMap<Labels, Alert>,
    EvaluationTime {
        eval_time,
        coverage,
        hold,
        ..
    }: EvaluationTime<'_>,
    for_duration: i64,
    keep_firing_for: i64,
    interval: i64,
) {
    let in_result: BTreeSet<Labels> = new_alerts.keys().cloned().collect();
    for (labels, new) in new_alerts {
        match alerts.get_mut(&labels) {
            Some(existing) if existing.state != AlertState::Inactive => {
                (existing.value, existing.annotations) = (new.value, new.annotations);
                new.evidence
                    .into_iter()
                    .for_each(|evidence| existing.confirm_alert_still_active(evidence));
            }
            _ => drop(alerts.insert(labels, new)),
        }
    }

    alerts.retain(|labels, alert| {
        let is_in_result = in_result.contains(labels);
        alert.is_held = hold.is_some_and(|hold| match (alert.state, is_in_result) {
            (AlertState::Pending, true) => hold.blocks_start(labels),
            // An alert that has only ever been pending under a hold has no progress to keep.
            (AlertState::Pending, false) => {
                hold.blocks_start(labels)
                    && hold.blocks_resolution(labels)
                    && alert.active_at + interval < eval_time
            }
            // One that started in a postponed evaluation and is already over must page nobody.
            (AlertState::Firing, false) => {
                hold.blocks_resolution(labels) && alert.valid_until.is_some()
            }
            _ => false,
        });
        if alert.is_held {
            if alert.state == AlertState::Pending {
                // The time without data does not count towards `for`.
                alert.active_at = eval_time.min(alert.active_at + interval);
            }
            alert.mark_alert_state_unconfirmed();
            return true;
        }

        if is_in_result {
            alert.keep_firing_since = None;
        } else {
            let is_active = alert.state != AlertState::Inactive;
            if is_active
                && coverage
                    .is_some_and(|coverage| !alert.try_confirm_alert_resolved(coverage, eval_time))
            {
                alert.is_held = true;
                return true;
            }

            let mut keeps_firing = false;
            if alert.state == AlertState::Firing && keep_firing_for > 0 {
                let since = *alert.keep_firing_since.get_or_insert(eval_time);
                keeps_firing = eval_time - since < keep_firing_for;
            }
            if !keeps_firing {
                let is_past_retention = alert
                    .resolved_at
                    .is_some_and(|at| eval_time - at > RESOLVED_RETENTION);
                if alert.state == AlertState::Pending || is_past_retention {
                    return false;
                }
                if alert.state != AlertState::Inactive {
                    alert.state = AlertState::Inactive;
                    alert.resolved_at = Some(eval_time);
                }
                return true;
            }
        }

        match (alert.state, eval_time - alert.active_at >= for_duration) {
            (AlertState::Pending, true) => {
                alert.state = AlertState::Firing;
                alert.fired_at = Some(eval_time);
            }
            // A firing alert becomes pending again if a reload has increased the rule's `for`. A
            // watchdog may have started after an evaluation that was postponed.
            (AlertState::Firing, false) if alert.active_at <= eval_time => {
                alert.state = AlertState::Pending;
                (alert.fired_at, alert.last_sent_at, alert.keep_firing_since) = (None, None, None);
            }
            _ => {}
        }
        true
    });
}

/// Returns the labels of the alert that an `ALERTS` or `ALERTS_FOR_STATE` series describes.
pub(crate) fn alert_labels_of_series(series: &Labels) -> Labels {
    series
        .without_label(METRIC_NAME)
        .without_label("alertstate")
}

/// Returns the `ALERTS` and `ALERTS_FOR_STATE` samples of the active alerts.
fn alert_series_samples(rule: &Rule, state: &RuleState) -> Vec<(Labels, SampleValue)> {
    let is_recorded = |alert: &Alert| match alert.state {
        AlertState::Inactive => false,
        AlertState::Pending => state.restored,
        // It has been sent, so the next owner of the group must learn of it in order to resolve it.
        AlertState::Firing => true,
    };
    let mut samples = Vec::new();
    for (labels, alert) in state.alerts.iter().filter(|(_, alert)| is_recorded(alert)) {
        let mut builder = LabelsBuilder::new();
        for (name, text) in &rule.labels {
            builder.set(name, text.as_str());
        }
        for (name, value) in labels {
            builder.set(name, value);
        }

        builder.set(METRIC_NAME, "ALERTS_FOR_STATE");
        let for_state_labels = builder.build();
        builder
            .set(METRIC_NAME, "ALERTS")
            .set("alertstate", alert.state.as_str());
        let seconds = alert.active_at.div_euclid(1000) as f64;
        for (labels, value) in [(builder.build(), 1.0), (for_state_labels, seconds)] {
            // Building the label set cannot fail: the labels were valid before, and no name is
            // empty.
            samples.extend(labels.map(|labels| (labels, SampleValue::Float(value))));
        }
    }
    samples
}

/// Returns the alerts that are due to be sent, and marks them as sent.
fn take_alerts_to_send(
    group: &Group,
    rule: &Rule,
    alerts: &mut BTreeMap<Labels, Alert>,
    timing: EvaluationTime<'_>,
) -> Vec<OutgoingAlert> {
    let EvaluationTime {
        eval_time,
        resend_delay,
        ..
    } = timing;
    let mut outgoing = Vec::new();
    for (labels, alert) in alerts
        .iter_mut()
        .filter(|(_, alert)| alert.state != AlertState::Pending)
    {
        let due_since = (alert.resolved_at)
            .unwrap_or_else(|| group.last_resend_time(rule, alert, resend_delay, eval_time));
        let is_sent = |at: i64| due_since <= at && eval_time <= at + resend_delay;
        if alert.last_sent_at.is_some_and(is_sent) {
            continue;
        }

        alert.last_sent_at = Some(eval_time);
        outgoing.push(OutgoingAlert {
            labels: labels.clone(),
            annotations: alert.annotations.clone(),
            starts_at: alert.fired_at.unwrap_or(alert.active_at),
            ends_at: alert
                .resolved_at
                .unwrap_or(eval_time + VALID_PERIODS * group.interval.max(resend_delay)),
            expr: rule.expr.clone(),
            evaluated_at: eval_time,
            owner: None,
            evidence: alert.evidence.clone(),
            is_renewal: false,
        });
    }
    outgoing
}

#[cfg(test)]
#[path = "evaluation_test.rs"]
mod tests;
