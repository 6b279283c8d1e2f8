//! Resumes the evaluation of a rule group where another node, or an earlier run of this node,
//! stopped.
//!
//! A rule's state follows from its output: `ALERTS` and `ALERTS_FOR_STATE` contain the active
//! alerts and their start times. Repeating the last evaluation without effects yields the rest:
//! values, annotations and the series that the rule wrote. Only alerts that fire because of
//! `keep_firing_for` or a hold need separate records (`keep_firing`, `catch_up`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use model::{Failure, Labels, METRIC_NAME, MatchOp, Matcher, TimeRange, is_stale};

use crate::catch_up::{Hold, Outage};
use crate::evaluation::{Alert, AlertState, Outcome, RuleState, alert_labels_of_series};
use crate::group::{DueEvaluation, EvaluationReport, RunningGroup};
use crate::restore::{GroupState, LastSample};
use crate::rule::{Group, Rule};
use crate::sample::{Sample, SampleValue};
use crate::scope::RuleScope;
use crate::view::Health;

/// The minimum time in ms for which a node that takes over a rule group retries reading its stored
/// alerts. Retries are needed because the group's previous node may also have led the shards, which
/// must first elect a new leader.
const RESUME_TIMEOUT: i64 = 30_000;

impl RunningGroup {
    /// Rebuilds the state of the rules after the evaluation at `last_eval_time`, which another node
    /// or an earlier run of this node performed.
    pub(crate) async fn restore_rule_group_state(&self, last_eval_time: i64) {
        let outages = self.recent_outages(last_eval_time).await;
        self.recovery.lock().outages = outages;
        self.rebuild_rule_states(last_eval_time).await;
        self.estimate_validity_of_restored_alerts(last_eval_time);
    }

    async fn rebuild_rule_states(&self, last_eval_time: i64) {
        let group = &self.group;
        let shared = &self.shared;
        if group.aggregation.is_some() {
            // A stream aggregation has no rule state to restore here: it resumes from the progress
            // that it saves itself.
            return;
        }
        #[cfg(feature = "seeded_bugs")]
        if shared.settings.loses_alert_start_times {
            self.set_state(GroupState {
                last_eval_time: Some(last_eval_time),
                ..GroupState::new(group, true)
            });
            return;
        }

        let now = shared.clock.now_ms();
        let retry_until = now + group.interval;
        let (alert_samples, unread_eval_time) = match self
            .read_last_samples_of_alerts_series(
                last_eval_time,
                retry_until.max(now + RESUME_TIMEOUT),
            )
            .await
        {
            Ok(samples) => (samples, None),
            // Give up restoring the alerts, because the rule group is being stopped. If a reload
            // replaces it, the new group restores them.
            Err(_) if self.stop.is_cancelled() => return,
            Err(error) => {
                tracing::error!(group = %group.name, %error, "failed to read the group's alerts; retrying before each evaluation");
                (Vec::new(), Some(last_eval_time))
            }
        };

        if group.scope != RuleScope::Local {
            let rules = self
                .resume_global_rules(last_eval_time, &alert_samples)
                .await;
            self.set_state(GroupState {
                rules,
                last_eval_time: Some(last_eval_time),
                unread_eval_time,
                ..GroupState::default()
            });
            return;
        }

        let due = DueEvaluation {
            eval_time: last_eval_time,
            retry_until,
            is_resumed: true,
            adopts_alerts: false,
            claimed_at: shared.clock.monotonic_time(),
        };
        let rules = group
            .rules
            .iter()
            .zip(self.read_keep_firing_alerts(last_eval_time));
        let rules = rules.map(|(rule, kept)| {
            self.restore_rule_state_by_reevaluation(rule, kept, &alert_samples, due)
        });
        let (mut rules, reports): (Vec<_>, Vec<_>) = join_all(rules).await.into_iter().unzip();
        for (rule, held) in rules.iter_mut().zip(self.read_held_alerts(last_eval_time)) {
            rule.alerts.extend(held);
        }
        self.set_state(GroupState {
            rules,
            last_eval_time: Some(last_eval_time),
            unread_eval_time,
            ..GroupState::default()
        });

        // Restore each rule's health and last evaluation, so that the rules API shows the same as
        // before this node took the group over.
        for (rule, report) in self.rules.iter().zip(reports) {
            rule.lock().1 = report;
        }
        self.group_state.lock().1 = last_eval_time;
        self.evaluated_at.store(last_eval_time, Ordering::Relaxed);
    }

    /// Rebuilds the state of one rule by repeating its last evaluation. `kept` are its alerts that
    /// fire only because of `keep_firing_for`.
    async fn restore_rule_state_by_reevaluation(
        &self,
        rule: &Rule,
        kept: BTreeMap<Labels, Alert>,
        alert_samples: &[LastSample],
        due: DueEvaluation,
    ) -> (RuleState, EvaluationReport) {
        let group = &self.group;
        let last_eval_time = due.eval_time;
        let _permit = self
            .shared
            .eval_permits
            .request_permit(&group.tenant)
            .wait_until_granted()
            .await;
        let template_env = Arc::clone(&self.shared.template_env.read());
        let mut stored_state =
            rule_state_from_alert_series(group, rule, last_eval_time, alert_samples);
        stored_state.alerts.extend(kept);
        // The evaluation that is repeated may have been held.
        let time = last_eval_time - group.query_offset;
        let covers = |it: &Outage| it.start < time && time <= it.first_scrape_end();
        let hold = (self.recovery.lock().outages.iter().any(covers)).then(Hold::of_all_starts);

        let evaluated = async {
            let query_result = self
                .query_with_retries(
                    &rule.expr,
                    last_eval_time - group.query_offset,
                    due,
                    rule,
                    None,
                )
                .await;
            let mut result = query_result.map_err(|failure| failure.message)?;
            let first_outcome = self
                .compute_rule_outcome(
                    rule,
                    &stored_state,
                    due,
                    &template_env,
                    (&result, None, hold.as_ref()),
                )
                .await?;

            let lost =
                stored_alerts_produced_only_by_rule(group, rule, alert_samples).filter(|labels| {
                    !is_alert_reproduced_by_reevaluation(
                        labels,
                        &stored_state,
                        &first_outcome.state,
                    )
                });
            let original_len = result.len();
            // Some alerts in `ALERTS_FOR_STATE` were active although repeating the last evaluation
            // did not produce them. Keep them active with NaN placeholder samples, so that the next
            // evaluation resolves them and marks their series stale.
            result.extend(lost.map(|labels| Sample {
                labels,
                value: SampleValue::Float(f64::NAN),
            }));
            if result.len() == original_len {
                Ok(first_outcome)
            } else {
                self.compute_rule_outcome(
                    rule,
                    &stored_state,
                    due,
                    &template_env,
                    (&result, None, hold.as_ref()),
                )
                .await
            }
        };

        let (state, error) = match evaluated.await {
            Ok(Outcome {
                error: Some(error), ..
            })
            | Err(error) => (stored_state, error),
            Ok(outcome) => (
                merge_stored_and_reevaluated_rule_state(&stored_state, outcome),
                String::new(),
            ),
        };
        let health = if error.is_empty() {
            Health::Ok
        } else {
            Health::Err
        };
        (
            state,
            EvaluationReport {
                health,
                error,
                started_at: last_eval_time,
                duration: Duration::ZERO,
            },
        )
    }

    /// Resumes a group after an outage that is too long to continue from `last_eval_time`. Firing
    /// alerts stay firing; pending ones are restored later, as in Prometheus.
    pub(crate) async fn restore_alerts_after_long_outage(&self, last_eval_time: i64) {
        self.restore_rule_group_state(last_eval_time).await;
        let restored = self.snapshot_state();
        let mut state = GroupState::new(&self.group, false);
        state.unread_eval_time = restored.unread_eval_time;
        for (new, old) in state.rules.iter_mut().zip(restored.rules) {
            (new.last_eval_time, new.outages) = (old.last_eval_time, old.outages);
            (new.alerts, new.series) = (old.alerts, old.series);
            new.alerts
                .retain(|_, alert| alert.state == AlertState::Firing);
        }
        self.set_state(state);
    }

    /// Retries reading the firing alerts that [`RunningGroup::restore_rule_group_state`] could not
    /// read, so that they do not become pending again.
    pub(crate) async fn retry_restoring_firing_alerts(&self) {
        let Some(last_eval_time) = self.group_state.lock().0.unread_eval_time else {
            return;
        };
        // A read error is not logged again here; it was logged when this node took the group over.
        let Ok(alert_samples) = self
            .read_last_samples_of_alerts_series(last_eval_time, 0)
            .await
        else {
            return;
        };
        self.group_state.lock().0.unread_eval_time = None;

        for (rule, state) in self.group.rules.iter().zip(&self.rules) {
            let mut stored =
                rule_state_from_alert_series(&self.group, rule, last_eval_time, &alert_samples);
            let current = &mut state.lock().0;
            Arc::make_mut(&mut current.series).extend(stored.series.iter().cloned());
            for labels in stored_alerts_produced_only_by_rule(&self.group, rule, &alert_samples) {
                let is_new = current
                    .alerts
                    .get(&labels)
                    .is_none_or(|alert| alert.state == AlertState::Pending);
                if let Some(alert) = stored
                    .alerts
                    .remove(&labels)
                    .filter(|alert| is_new && alert.state == AlertState::Firing)
                {
                    current.alerts.insert(labels, alert);
                }
            }
        }
        self.estimate_validity_of_restored_alerts(last_eval_time);
    }

    /// Reads the last samples of the group's alert series up to `last_eval_time`. Retries until
    /// `deadline` (ms).
    async fn read_last_samples_of_alerts_series(
        &self,
        last_eval_time: i64,
        deadline: i64,
    ) -> Result<Vec<LastSample>, Failure> {
        let Some(matchers) = alert_series_matchers(&self.group) else {
            return Ok(Vec::new());
        };
        let timestamp = last_eval_time - self.group.query_offset;
        let range = TimeRange::from_inclusive_bounds(
            timestamp - self.shared.settings.outage_tolerance,
            timestamp,
        );
        let read = || {
            self.shared.queries.query_last_sample_per_series(
                &self.group.tenant,
                matchers.clone(),
                range,
            )
        };
        self.retry_until_deadline(deadline, None, read).await
    }
}

/// Returns the matchers for a group's `ALERTS` and `ALERTS_FOR_STATE` series, or `None` if it has
/// no alerting rules.
fn alert_series_matchers(group: &Group) -> Option<Vec<Matcher>> {
    let mut names: Vec<String> = group
        .rules
        .iter()
        .filter(|rule| rule.is_alerting())
        .map(|rule| regex::escape(&rule.name))
        .collect();
    names.sort();
    names.dedup();
    if names.is_empty() {
        return None;
    }

    // The alert names are escaped, so compiling the regex cannot fail.
    let any_alertname = Matcher::new("alertname", MatchOp::Regex, names.join("|")).ok()?;
    let series = Matcher::new(METRIC_NAME, MatchOp::Regex, "ALERTS|ALERTS_FOR_STATE").ok()?;
    Some(vec![series, any_alertname])
}

/// Returns whether `rule` can produce an alert with `labels`.
fn can_rule_produce_alert_labels(rule: &Rule, labels: &Labels) -> bool {
    let mut static_labels = rule
        .labels
        .iter()
        .filter(|(name, text)| !text.is_template() && name != "alertname");
    rule.is_alerting()
        && labels.get("alertname") == Some(&rule.name)
        && static_labels.all(|(name, text)| labels.get(name).unwrap_or("") == text.as_str())
}

/// Returns the alerts in `alert_samples` that certainly belong to `rule`: they were written at an
/// evaluation time of this group, and no other rule of the group can produce them.
pub(crate) fn stored_alerts_produced_only_by_rule(
    group: &Group,
    rule: &Rule,
    alert_samples: &[LastSample],
) -> impl Iterator<Item = Labels> {
    let is_own = move |labels: &Labels, eval_time: i64| {
        group.eval_time_at_or_before(eval_time) == eval_time
            && group.rules.iter().all(|other| {
                can_rule_produce_alert_labels(other, labels) == std::ptr::eq(other, rule)
            })
    };
    alert_samples
        .iter()
        .filter(|(labels, _, since)| {
            labels.metric_name() == "ALERTS_FOR_STATE" && since.is_finite()
        })
        .filter(move |(labels, at, _)| {
            can_rule_produce_alert_labels(rule, labels) && is_own(labels, at + group.query_offset)
        })
        .map(|(labels, ..)| labels.without_label(METRIC_NAME))
}

/// Returns whether repeating the last evaluation produced this alert, or the alert has a
/// `keep_firing_for` record. If not, the expression has changed, samples arrived late, or the alert
/// belongs to another rule of the same name.
fn is_alert_reproduced_by_reevaluation(
    labels: &Labels,
    stored_state: &RuleState,
    reevaluated: &RuleState,
) -> bool {
    let is_kept = |state: &RuleState| {
        state
            .alerts
            .get(labels)
            .is_some_and(|alert| alert.keep_firing_since.is_some())
    };
    let is_active = reevaluated
        .alerts
        .get(labels)
        .is_some_and(|alert| alert.state != AlertState::Inactive);
    is_kept(stored_state) || is_active && !is_kept(reevaluated)
}

/// Rebuilds the alerts and series of `rule` after the evaluation at `last_eval_time`, as far as the
/// stored alert series show them.
pub(crate) fn rule_state_from_alert_series(
    group: &Group,
    rule: &Rule,
    last_eval_time: i64,
    alert_samples: &[LastSample],
) -> RuleState {
    let mut state = RuleState {
        restored: true,
        ..RuleState::default()
    };
    if !rule.is_alerting() {
        return state;
    }

    let of_rule = |labels: &Labels| can_rule_produce_alert_labels(rule, labels);
    let mut firing: BTreeMap<Labels, i64> = BTreeMap::new();
    for (labels, at, value) in alert_samples {
        if labels.get("alertstate") == Some(AlertState::Firing.as_str()) && !is_stale(*value) {
            firing.insert(alert_labels_of_series(labels), *at);
        }
    }

    for (labels, at, seconds) in alert_samples {
        let is_for_state = labels.get(METRIC_NAME) == Some("ALERTS_FOR_STATE") && of_rule(labels);
        if !is_for_state || is_stale(*seconds) || !seconds.is_finite() {
            continue;
        }

        let labels = labels.without_label(METRIC_NAME);
        // The value of `ALERTS_FOR_STATE` is the evaluation time at which the alert became active,
        // truncated to seconds.
        let since = *seconds as i64 * 1000;
        let active_at = Some(group.eval_time_at_or_before(since + 999))
            .filter(|eval_time| *eval_time >= since)
            .unwrap_or(since);
        let is_firing = firing.get(&labels) == Some(at);
        let alert = Alert {
            state: if is_firing {
                AlertState::Firing
            } else {
                AlertState::Pending
            },
            annotations: Labels::empty(),
            value: 0.0,
            active_at,
            fired_at: is_firing
                .then_some(group.firing_start_time(rule, active_at).min(last_eval_time)),
            resolved_at: None,
            last_sent_at: None,
            valid_until: None,
            keep_firing_since: None,
            evidence: None,
            is_held: false,
        };
        state.alerts.insert(labels, alert);
    }

    // Without their staleness markers, the next owner would restore alerts that have resolved.
    let own: BTreeSet<Labels> =
        stored_alerts_produced_only_by_rule(group, rule, alert_samples).collect();
    let series = alert_samples
        .iter()
        .filter(|(labels, _, value)| {
            !is_stale(*value) && own.contains(&alert_labels_of_series(labels))
        })
        .map(|(labels, ..)| labels.clone());
    state.series = Arc::new(series.collect());
    state
}

/// Reconstructs the state that a rule had after its last evaluation, from the alerts that were read
/// from storage and the outcome of repeating that evaluation.
fn merge_stored_and_reevaluated_rule_state(
    stored_state: &RuleState,
    outcome: Outcome,
) -> RuleState {
    let mut state = outcome.state;
    // Drops the alerts that repeating the evaluation did not produce, which belong to another rule
    // of the same name, and the inactive alerts, which had already resolved.
    let reevaluated = state.clone();
    state.alerts.retain(|labels, alert| {
        alert.state != AlertState::Inactive
            && is_alert_reproduced_by_reevaluation(labels, stored_state, &reevaluated)
    });

    let is_foreign = |series: &Labels| {
        let alert = alert_labels_of_series(series);
        reevaluated.alerts.contains_key(&alert) && !state.alerts.contains_key(&alert)
    };
    let series = outcome.samples.into_iter().map(|(labels, _)| labels);
    state.series = Arc::new(series.filter(|series| !is_foreign(series)).collect());

    for alert in state.alerts.values_mut() {
        // The restored alert's last send may not have reached the Alertmanager, so make it due to
        // be sent again.
        alert.last_sent_at = None;
    }
    state
}
