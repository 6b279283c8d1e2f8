//! Resumes a group where another node, or an earlier run of this node, stopped.
//!
//! A rule's state follows from its output: `ALERTS` and `ALERTS_FOR_STATE` give the active alerts and their start times.
//! Repeating the last evaluation without effects gives the rest: values, annotations and the series that the rule wrote.
//! Only alerts that fire because of `keep_firing_for` need their own records (`keep_firing`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use model::{Failure, Labels, METRIC_NAME, MatchOp, Matcher, TimeRange, is_stale};

use crate::group::{DueEvaluation, EvaluationReport, RunningGroup};
use crate::restore::{GroupState, LastSample};
use crate::rule::{Group, Rule};
use crate::sample::{Sample, SampleValue};
use crate::scope::RuleScope;
use crate::step::{Alert, AlertState, Outcome, RuleState};
use crate::view::Health;

/// How long a node that goes on with a group tries to read its alerts at least, ms: the shards may have lost their leader with it.
const RESUME_TIMEOUT: i64 = 30_000;

impl RunningGroup {
    /// Finds out what the rules remembered after the slot `last`, which another node evaluated, or an earlier run of this one.
    pub(crate) async fn resume(&self, last: i64) {
        let (group, shared) = (&self.group, &self.shared);
        if group.aggregation.is_some() {
            // It continues from its checkpoint.
            return;
        }
        #[cfg(feature = "seeded_bugs")]
        if shared.settings.forgets {
            self.set_state(GroupState { last_slot: Some(last), ..GroupState::new(group, true) });
            return;
        }
        let now = shared.clock.now_ms();
        let until = now + group.interval;
        let (found, unread_slot) = match self.read_alerts(last, until.max(now + RESUME_TIMEOUT)).await {
            Ok(samples) => (samples, None),
            // The group that takes its place reads them.
            Err(_) if self.stop.is_cancelled() => return,
            Err(error) => {
                tracing::error!(group = %group.name, %error, "failed to read the group's alerts; retrying before each evaluation");
                (Vec::new(), Some(last))
            }
        };
        if group.scope != RuleScope::Local {
            let rules = self.resume_global_rules(last, &found).await;
            self.set_state(GroupState { rules, last_slot: Some(last), unread_slot, ..GroupState::default() });
            return;
        }
        let due = DueEvaluation { slot: last, until, is_begun: true, claimed: shared.clock.monotonic() };
        let rules = group.rules.iter().zip(self.kept_alerts(last));
        let rules = rules.map(|(rule, kept)| self.resume_rule(rule, kept, &found, due));
        let (rules, reports): (Vec<_>, Vec<_>) = join_all(rules).await.into_iter().unzip();
        self.set_state(GroupState { rules, last_slot: Some(last), unread_slot, ..GroupState::default() });
        // It is shown as the node before showed it.
        for (rule, report) in self.rules.iter().zip(reports) {
            rule.lock().1 = report;
        }
        self.rest.lock().1 = last;
        self.evaluated_at.store(last, Ordering::Relaxed);
    }

    /// The same for one rule, of which `kept` fire by `keep_firing_for`.
    async fn resume_rule(
        &self,
        rule: &Rule,
        kept: BTreeMap<Labels, Alert>,
        found: &[LastSample],
        due: DueEvaluation,
    ) -> (RuleState, EvaluationReport) {
        let (group, last) = (&self.group, due.slot);
        let _permit = self.shared.places.request(&group.tenant).granted().await;
        let around = Arc::clone(&self.shared.around.read());
        let mut before = alerts(group, rule, last, found);
        before.alerts.extend(kept);
        let evaluated = async {
            let asked = self.ask(&rule.expr, last - group.query_offset, due, rule, None).await;
            let mut result = asked.map_err(|failure| failure.message)?;
            let first = self.outcome(rule, &before, due, &around, (&result, None)).await?;
            let lost =
                own_alerts(group, rule, found).filter(|labels| !is_known(labels, &before, &first.state));
            let given = result.len();
            // Placeholders without a value: with them the next slot ends these alerts, for receivers and in their series.
            result.extend(lost.map(|labels| Sample { labels, value: SampleValue::Float(f64::NAN) }));
            if result.len() == given {
                Ok(first)
            } else {
                self.outcome(rule, &before, due, &around, (&result, None)).await
            }
        };
        let (state, error) = match evaluated.await {
            Ok(Outcome { error: Some(error), .. }) | Err(error) => (before, error),
            Ok(outcome) => (remembered(&before, outcome), String::new()),
        };
        let health = if error.is_empty() { Health::Ok } else { Health::Err };
        (state, EvaluationReport { health, error, at: last, took: Duration::ZERO })
    }

    /// After an outage too long to go on from the slot `last`: only alerts whose `keep_firing_for` outlasts it are resumed, and
    /// global alerts, which other regions may have seen firing all the time.
    pub(crate) async fn resume_kept_only(&self, last: i64, outage: i64) {
        let mut state = GroupState::new(&self.group, false);
        let is_kept = |rule: &Rule| rule.keep_firing() > outage || rule.is_global && rule.is_alerting();
        if self.group.rules.iter().any(is_kept) {
            self.resume(last).await;
            for ((rule, new), old) in self.group.rules.iter().zip(&mut state.rules).zip(self.state().rules) {
                if is_kept(rule) {
                    (new.last_slot, new.outages) = (old.last_slot, old.outages);
                    new.alerts.extend(
                        old.alerts.into_iter().filter(|(_, alert)| alert.state == AlertState::Firing),
                    );
                }
            }
        }
        self.set_state(state);
    }

    /// Adopts the firing alerts that [`RunningGroup::resume`] could not read, once they can be: they must not be pending again.
    pub(crate) async fn resume_unread(&self) {
        let Some(last) = self.rest.lock().0.unread_slot else { return };
        // The failure was logged when the group was taken over.
        let Ok(found) = self.read_alerts(last, 0).await else { return };
        self.rest.lock().0.unread_slot = None;
        for (rule, state) in self.group.rules.iter().zip(&self.rules) {
            let mut before = alerts(&self.group, rule, last, &found).alerts;
            let now = &mut state.lock().0.alerts;
            for labels in own_alerts(&self.group, rule, &found) {
                let is_new = now.get(&labels).is_none_or(|alert| alert.state == AlertState::Pending);
                if let Some(alert) =
                    before.remove(&labels).filter(|alert| is_new && alert.state == AlertState::Firing)
                {
                    now.insert(labels, alert);
                }
            }
        }
    }

    /// The last samples of the group's alert series up to the slot `last`; retries until `until`, ms.
    async fn read_alerts(&self, last: i64, until: i64) -> Result<Vec<LastSample>, Failure> {
        let Some(matchers) = wanted(&self.group) else { return Ok(Vec::new()) };
        let at = last - self.group.query_offset;
        let range = TimeRange::closed(at - self.shared.settings.outage_tolerance, at);
        let read = || self.shared.queries.last_samples(&self.group.tenant, matchers.clone(), range);
        self.persist(until, None, read).await
    }
}

/// The series that tell of the alerts of a group; `None` when it makes none.
fn wanted(group: &Group) -> Option<Vec<Matcher>> {
    let mut names: Vec<String> =
        group.rules.iter().filter(|rule| rule.is_alerting()).map(|rule| regex::escape(&rule.name)).collect();
    names.sort();
    names.dedup();
    if names.is_empty() {
        return None;
    }
    // Quoted, names are valid expressions.
    let any = Matcher::new("alertname", MatchOp::Regex, names.join("|")).ok()?;
    let series = Matcher::new(METRIC_NAME, MatchOp::Regex, "ALERTS|ALERTS_FOR_STATE").ok()?;
    Some(vec![series, any])
}

/// Whether an alert with `labels` can be one of `rule`.
fn may_make(rule: &Rule, labels: &Labels) -> bool {
    let mut fixed = rule.labels.iter().filter(|(name, text)| !text.is_template() && name != "alertname");
    rule.is_alerting()
        && labels.get("alertname") == Some(&rule.name)
        && fixed.all(|(name, text)| labels.get(name).unwrap_or("") == text.as_str())
}

/// The alerts in `found` that are surely of `rule`: written at a slot of this group, in which no other rule could have made them.
pub(crate) fn own_alerts(group: &Group, rule: &Rule, found: &[LastSample]) -> impl Iterator<Item = Labels> {
    let is_own = move |labels: &Labels, slot: i64| {
        group.slot_before(slot) == slot
            && group.rules.iter().all(|other| may_make(other, labels) == std::ptr::eq(other, rule))
    };
    found
        .iter()
        .filter(|(labels, _, since)| labels.metric_name() == "ALERTS_FOR_STATE" && since.is_finite())
        .filter(move |(labels, at, _)| may_make(rule, labels) && is_own(labels, at + group.query_offset))
        .map(|(labels, ..)| labels.without(METRIC_NAME))
}

/// Whether evaluating the last slot `again` gave this alert, or it has a record of `keep_firing_for`. If not, the expression has
/// changed since, samples came late, or it is an alert of another rule of the same name.
fn is_known(labels: &Labels, before: &RuleState, again: &RuleState) -> bool {
    let is_kept =
        |state: &RuleState| state.alerts.get(labels).is_some_and(|alert| alert.keep_firing_since.is_some());
    let is_active = again.alerts.get(labels).is_some_and(|alert| alert.state != AlertState::Inactive);
    is_kept(before) || is_active && !is_kept(again)
}

/// The alerts of `rule` as they were after the slot `last`, as far as series tell.
pub(crate) fn alerts(group: &Group, rule: &Rule, last: i64, found: &[LastSample]) -> RuleState {
    let mut state = RuleState { restored: true, ..RuleState::default() };
    if !rule.is_alerting() {
        return state;
    }
    let of_rule = |labels: &Labels| may_make(rule, labels);
    let mut firing: BTreeMap<Labels, i64> = BTreeMap::new();
    for (labels, at, value) in found {
        if labels.get("alertstate") == Some(AlertState::Firing.as_str()) && !is_stale(*value) {
            firing.insert(labels.without(METRIC_NAME).without("alertstate"), *at);
        }
    }
    for (labels, at, seconds) in found {
        let tells = labels.get(METRIC_NAME) == Some("ALERTS_FOR_STATE") && of_rule(labels);
        if !tells || is_stale(*seconds) || !seconds.is_finite() {
            continue;
        }
        let labels = labels.without(METRIC_NAME);
        // Whole seconds of the slot at which it began.
        let since = *seconds as i64 * 1000;
        let active_at = Some(group.slot_before(since + 999)).filter(|slot| *slot >= since).unwrap_or(since);
        let fires = firing.get(&labels) == Some(at);
        let alert = Alert {
            state: if fires { AlertState::Firing } else { AlertState::Pending },
            annotations: Labels::empty(),
            value: 0.0,
            active_at,
            fired_at: fires.then_some(group.fired_at(rule, active_at).min(last)),
            resolved_at: None,
            last_sent_at: None,
            keep_firing_since: None,
            evidence: None,
        };
        state.alerts.insert(labels, alert);
    }
    state
}

/// What a rule remembers after its last slot, given what `before` that slot was known, and what evaluating the slot once more
/// gave.
fn remembered(before: &RuleState, outcome: Outcome) -> RuleState {
    let mut state = outcome.state;
    // What is not known is of another rule of the same name; what is inactive had ended before.
    let again = state.clone();
    state
        .alerts
        .retain(|labels, alert| alert.state != AlertState::Inactive && is_known(labels, before, &again));
    let is_foreign = |series: &Labels| {
        let alert = series.without(METRIC_NAME).without("alertstate");
        again.alerts.contains_key(&alert) && !state.alerts.contains_key(&alert)
    };
    let series = outcome.samples.into_iter().map(|(labels, _)| labels);
    state.series = Arc::new(series.filter(|series| !is_foreign(series)).collect());
    for alert in state.alerts.values_mut() {
        // Whoever was told may not know it yet: it is told again.
        alert.last_sent_at = None;
    }
    state
}
