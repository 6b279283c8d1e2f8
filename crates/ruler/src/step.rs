//! One evaluation of one rule, as a pure function from state, time and query result to new state, samples and alerts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use model::scope::REGION_LABEL;
use model::{Labels, LabelsBuilder, METRIC_NAME};

use crate::global::{Coverage, Evidence, Outages};
use crate::rule::{Group, Rule, RuleKind};
use crate::sample::{Sample, SampleValue};
use crate::templates::{TemplateEnvironment, TemplateFunctions, TemplateQueryResults, Text};

/// A resolved alert is kept and sent again for so long, ms: the Alertmanager may have missed it.
const RESOLVED_RETENTION: i64 = 15 * 60 * 1000;

/// For how many resend periods an alert is valid: two evaluations or two deliveries may fail before it is taken for resolved.
pub(crate) const VALID_PERIODS: i64 = 4;

/// What an alert is at.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AlertState {
    /// It was firing and no longer holds.
    Inactive,
    /// It holds, but not yet for long enough.
    Pending,
    /// It fires.
    Firing,
}

impl AlertState {
    /// The word used in `ALERTS` and in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Inactive => "inactive",
            Self::Pending => "pending",
            Self::Firing => "firing",
        }
    }
}

/// An alert of a rule; times in ms.
#[derive(Clone, Debug, PartialEq)]
pub struct Alert {
    /// What it is at.
    pub state: AlertState,
    /// What else there is to say.
    pub annotations: Labels,
    /// The value of the expression at the last evaluation.
    pub value: f64,
    /// Since when it holds.
    pub active_at: i64,
    /// Since when it fires.
    pub fired_at: Option<i64>,
    /// When it stopped.
    pub resolved_at: Option<i64>,
    /// When it was last sent.
    pub last_sent_at: Option<i64>,
    /// Since when it only fires on because of `keep_firing_for`.
    pub keep_firing_since: Option<i64>,
    /// For an alert of a global rule, unless it was resumed without its record.
    pub evidence: Option<Evidence>,
}

impl Alert {
    /// One whose expression has held since `active_at`.
    pub(crate) fn pending(annotations: Labels, value: f64, active_at: i64) -> Self {
        Self {
            state: AlertState::Pending,
            annotations,
            value,
            active_at,
            fired_at: None,
            resolved_at: None,
            last_sent_at: None,
            keep_firing_since: None,
            evidence: None,
        }
    }
}

/// What a rule remembers.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RuleState {
    /// The series of the last evaluation: those that are missing in the next end.
    pub series: Arc<BTreeSet<Labels>>,
    /// Alerts by their labels.
    pub alerts: BTreeMap<Labels, Alert>,
    /// Whether alerts know since when they hold, also across a restart. Only then `ALERTS` is written.
    pub restored: bool,
    /// For a global rule: the slot of its last evaluation, ms, which may be behind that of its group.
    pub last_slot: i64,
    /// The regions behind that evaluation.
    pub coverage: Coverage,
    /// The regions that may still lack recent samples.
    pub outages: Outages,
}

/// An alert to be sent; times in ms.
#[derive(Clone, Debug, PartialEq)]
pub struct OutgoingAlert {
    /// What it is known by.
    pub labels: Labels,
    /// What else there is to say.
    pub annotations: Labels,
    /// Since when it fires.
    pub starts_at: i64,
    /// When it ended, or until when it holds unless it is sent again.
    pub ends_at: i64,
    /// The expression, for a link back.
    pub expr: String,
    /// The slot whose evaluation says so: of two messages about an alert the later slot's counts, whichever comes last.
    pub evaluated_at: i64,
    /// The tenant of its rule. The group sets it, together with the external labels.
    pub owner: Option<model::TenantId>,
    /// See [`Alert::evidence`].
    pub evidence: Option<Evidence>,
}

/// When an evaluation takes place.
#[derive(Clone, Copy, Debug)]
pub struct EvaluationTime<'c> {
    /// The group's slot, ms.
    pub slot: i64,
    /// An alert is sent again after more than this, ms.
    pub resend_delay: i64,
    /// The regions that a global rule could read at that time.
    pub coverage: Option<&'c Coverage>,
}

/// What an evaluation makes.
#[derive(Clone, Debug)]
#[allow(clippy::large_enum_variant, reason = "it is only returned, and nearly always the large one")]
pub enum Step {
    /// Templates ask these queries, at the slot's time; then evaluate again.
    Asks(BTreeSet<String>),
    /// Done.
    Done(Outcome),
}

/// The effects of an evaluation.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// The state from now on. `series` is still that of before: it changes when the samples are stored.
    pub state: RuleState,
    /// Samples to write.
    pub samples: Vec<(Labels, SampleValue)>,
    /// Series that end.
    pub ended: Vec<Labels>,
    /// The timestamp of both, ms.
    pub timestamp: i64,
    /// Alerts to send.
    pub notices: Vec<OutgoingAlert>,
    /// Why the evaluation failed; nothing is written then, and no alert changes its state.
    pub error: Option<String>,
}

/// Evaluates `rule` of `group` with what its expression gave at the slot less the group's offset.
pub fn step(
    group: &Group,
    rule: &Rule,
    state: &RuleState,
    moment: EvaluationTime<'_>,
    result: &[Sample],
    around: &TemplateEnvironment,
    answers: &TemplateQueryResults,
) -> Step {
    let timestamp = moment.slot - group.query_offset;
    let (state, samples, notices) = match &rule.kind {
        RuleKind::Recording => match record(rule, result, group.limit) {
            Ok(samples) => (state.clone(), samples, Vec::new()),
            Err(error) => return failed(state.clone(), timestamp, error),
        },
        RuleKind::Alerting { hold, keep_firing, annotations } => {
            let tools = TemplateFunctions::new(moment.slot, around, answers);
            let found = active(rule, annotations, result, moment, around, &tools);
            let asks = tools.into_wanted();
            if !asks.is_empty() {
                return Step::Asks(asks);
            }
            let mut state = state.clone();
            let outcome = found.and_then(|found| {
                advance(&mut state.alerts, found, moment, *hold, *keep_firing);
                let going = state.alerts.values().filter(|alert| alert.state != AlertState::Inactive).count();
                if going > group.limit {
                    state.alerts.clear();
                    return Err(format!("exceeded limit of {} with {going} alerts", group.limit));
                }
                Ok(())
            });
            if let Err(error) = outcome {
                return failed(state, timestamp, error);
            }
            let samples = if state.restored { alert_series(rule, &state.alerts) } else { Vec::new() };
            let notices = due(rule, &mut state.alerts, moment, group.interval);
            (state, samples, notices)
        }
    };
    let ended = {
        let now: BTreeSet<&Labels> = samples.iter().map(|(labels, _)| labels).collect();
        state.series.iter().filter(|labels| !now.contains(labels)).cloned().collect()
    };
    Step::Done(Outcome { state, samples, ended, timestamp, notices, error: None })
}

/// The outcome of a global rule whose query has failed. Its alerts are resent as unconfirmed.
pub(crate) fn without_result(
    group: &Group,
    rule: &Rule,
    mut state: RuleState,
    moment: EvaluationTime<'_>,
    error: String,
) -> Outcome {
    state
        .alerts
        .values_mut()
        .filter(|alert| alert.state != AlertState::Inactive)
        .for_each(Alert::mark_unconfirmed);
    let notices = due(rule, &mut state.alerts, moment, group.interval);
    let timestamp = moment.slot - group.query_offset;
    Outcome { state, samples: Vec::new(), ended: Vec::new(), timestamp, notices, error: Some(error) }
}

fn failed(state: RuleState, timestamp: i64, error: String) -> Step {
    Step::Done(Outcome {
        state,
        samples: Vec::new(),
        ended: Vec::new(),
        timestamp,
        notices: Vec::new(),
        error: Some(error),
    })
}

fn record(rule: &Rule, result: &[Sample], limit: usize) -> Result<Vec<(Labels, SampleValue)>, String> {
    let mut seen = BTreeSet::new();
    let mut samples = Vec::with_capacity(result.len());
    for sample in result {
        let labels = rule.recorded(&sample.labels)?;
        if !seen.insert(labels.clone()) {
            return Err("vector contains metrics with the same labelset after applying rule labels".into());
        }
        samples.push((labels, sample.value.clone()));
    }
    if samples.len() > limit {
        return Err(format!("exceeded limit of {limit} with {} series", samples.len()));
    }
    Ok(samples)
}

/// The alerts that the result stands for, as if they were new.
fn active(
    rule: &Rule,
    annotations: &[(String, Text)],
    result: &[Sample],
    EvaluationTime { slot, coverage, .. }: EvaluationTime<'_>,
    around: &TemplateEnvironment,
    tools: &TemplateFunctions<'_>,
) -> Result<BTreeMap<Labels, Alert>, String> {
    let mut found = BTreeMap::new();
    for sample in result {
        let inherited = rule.inherited(&sample.labels);
        // Templates get the region under both names.
        let labels = sample
            .labels
            .get(REGION_LABEL)
            .map_or_else(|| inherited.clone(), |region| inherited.with(REGION_LABEL, region));
        let data = around.data(&Sample { labels, value: sample.value.clone() });
        let mut builder = LabelsBuilder::from_labels(&inherited);
        builder.remove(METRIC_NAME);
        for (name, text) in &rule.labels {
            builder.set(name, &text.expand(&data, tools));
        }
        builder.set("alertname", &rule.name);
        let labels = builder.build().map_err(|error| error.to_string())?;
        let mut builder = LabelsBuilder::new();
        for (name, text) in annotations {
            builder.set(name, &text.expand(&data, tools));
        }
        let alert = Alert {
            evidence: coverage.map(|coverage| coverage.evidence_for(&rule.tree, &sample.labels, slot)),
            ..Alert::pending(builder.build().map_err(|error| error.to_string())?, sample.value.float(), slot)
        };
        if found.insert(labels, alert).is_some() {
            return Err("vector contains metrics with the same labelset after applying alert labels".into());
        }
    }
    Ok(found)
}

/// Takes the alerts that hold now into those that are known, and moves each on.
fn advance(
    alerts: &mut BTreeMap<Labels, Alert>,
    found: BTreeMap<Labels, Alert>,
    EvaluationTime { slot, coverage, .. }: EvaluationTime<'_>,
    hold: i64,
    keep_firing: i64,
) {
    let holding: BTreeSet<Labels> = found.keys().cloned().collect();
    for (labels, new) in found {
        match alerts.get_mut(&labels) {
            Some(known) if known.state != AlertState::Inactive => {
                (known.value, known.annotations) = (new.value, new.annotations);
                new.evidence.into_iter().for_each(|evidence| known.confirm(evidence));
            }
            _ => drop(alerts.insert(labels, new)),
        }
    }
    alerts.retain(|labels, alert| {
        if holding.contains(labels) {
            alert.keep_firing_since = None;
        } else {
            let is_active = alert.state != AlertState::Inactive;
            if is_active && coverage.is_some_and(|coverage| !alert.accept_absence(coverage, slot)) {
                return true;
            }
            let mut keeps = false;
            if alert.state == AlertState::Firing && keep_firing > 0 {
                let since = *alert.keep_firing_since.get_or_insert(slot);
                keeps = slot - since < keep_firing;
            }
            if !keeps {
                let old = alert.resolved_at.is_some_and(|at| slot - at > RESOLVED_RETENTION);
                if alert.state == AlertState::Pending || old {
                    return false;
                }
                if alert.state != AlertState::Inactive {
                    alert.state = AlertState::Inactive;
                    alert.resolved_at = Some(slot);
                }
                return true;
            }
        }
        match (alert.state, slot - alert.active_at >= hold) {
            (AlertState::Pending, true) => {
                alert.state = AlertState::Firing;
                alert.fired_at = Some(slot);
            }
            // A reload made `for` longer.
            (AlertState::Firing, false) => {
                alert.state = AlertState::Pending;
                (alert.fired_at, alert.last_sent_at, alert.keep_firing_since) = (None, None, None);
            }
            _ => {}
        }
        true
    });
}

/// `ALERTS` and `ALERTS_FOR_STATE`.
fn alert_series(rule: &Rule, alerts: &BTreeMap<Labels, Alert>) -> Vec<(Labels, SampleValue)> {
    let mut samples = Vec::new();
    for (labels, alert) in alerts.iter().filter(|(_, alert)| alert.state != AlertState::Inactive) {
        let mut builder = LabelsBuilder::new();
        for (name, text) in &rule.labels {
            builder.set(name, text.as_str());
        }
        for (name, value) in labels {
            builder.set(name, value);
        }
        builder.set(METRIC_NAME, "ALERTS_FOR_STATE");
        let since = builder.build();
        builder.set(METRIC_NAME, "ALERTS").set("alertstate", alert.state.as_str());
        let seconds = alert.active_at.div_euclid(1000) as f64;
        for (labels, value) in [(builder.build(), 1.0), (since, seconds)] {
            // They were a set before, and names are not empty.
            samples.extend(labels.map(|labels| (labels, SampleValue::Float(value))));
        }
    }
    samples
}

/// The alerts to be sent now, marked as sent.
fn due(
    rule: &Rule,
    alerts: &mut BTreeMap<Labels, Alert>,
    moment: EvaluationTime<'_>,
    interval: i64,
) -> Vec<OutgoingAlert> {
    let EvaluationTime { slot, resend_delay, .. } = moment;
    let mut notices = Vec::new();
    for (labels, alert) in alerts.iter_mut().filter(|(_, alert)| alert.state != AlertState::Pending) {
        let resolved_since =
            alert.resolved_at.is_some_and(|at| alert.last_sent_at.is_none_or(|sent| at > sent));
        if !resolved_since && alert.last_sent_at.is_some_and(|sent| sent + resend_delay >= slot) {
            continue;
        }
        alert.last_sent_at = Some(slot);
        notices.push(OutgoingAlert {
            labels: labels.clone(),
            annotations: alert.annotations.clone(),
            starts_at: alert.fired_at.unwrap_or(alert.active_at),
            ends_at: alert.resolved_at.unwrap_or(slot + VALID_PERIODS * interval.max(resend_delay)),
            expr: rule.expr.clone(),
            evaluated_at: slot,
            owner: None,
            evidence: alert.evidence.clone(),
        });
    }
    notices
}

#[cfg(test)]
#[path = "step_test.rs"]
mod tests;
