//! Restores the `for` state of alerts from `ALERTS_FOR_STATE` after a restart, and carries state
//! over a reload.

use std::collections::BTreeSet;

use model::{Labels, METRIC_NAME, Matcher, is_stale};

use crate::evaluation::{AlertState, RuleState};
use crate::rule::{Group, Rule, RuleKind};

/// How far back to look for the `for` state of alerts after a restart, in ms
/// (`--rules.alert.for-outage-tolerance`).
pub const OUTAGE_TOLERANCE: i64 = 60 * 60 * 1000;

/// The minimum time that a restored pending alert waits before it fires, in ms
/// (`--rules.alert.for-grace-period`).
pub const GRACE_PERIOD: i64 = 10 * 60 * 1000;

/// The last sample of a series: labels, timestamp in ms, and value, which may be a staleness
/// marker.
pub type LastSample = (Labels, i64, f64);

/// Returns the matchers for the `ALERTS_FOR_STATE` series of `rule`, or `None` for a recording
/// rule.
pub fn alerts_for_state_matchers(rule: &Rule) -> Option<Vec<Matcher>> {
    if !rule.is_alerting() {
        return None;
    }
    let static_labels = rule
        .labels
        .iter()
        .filter(|(name, text)| !text.is_template() && name != "alertname");
    let mut matchers = vec![
        Matcher::equal(METRIC_NAME, "ALERTS_FOR_STATE"),
        Matcher::equal("alertname", &rule.name),
    ];
    matchers.extend(static_labels.map(|(name, text)| Matcher::equal(name, text.as_str())));
    Some(matchers)
}

/// Restores the `active_at` of pending alerts from before a restart. The downtime does not count
/// towards the rule's `for` duration.
pub fn restore_pending_alert_start_times(
    rule: &Rule,
    state: &mut RuleState,
    now_ms: i64,
    grace_period: i64,
    last_samples: &[LastSample],
) {
    state.restored = true;
    let RuleKind::Alerting { for_duration, .. } = &rule.kind else {
        return;
    };

    for (labels, down_at, seconds) in last_samples {
        if is_stale(*seconds) || !seconds.is_finite() {
            continue;
        }
        let alert = state.alerts.get_mut(&labels.without_label(METRIC_NAME));
        let Some(alert) = alert.filter(|it| it.state == AlertState::Pending) else {
            continue;
        };

        // The value is whole seconds since the Unix epoch, so the cast cannot overflow.
        let active_since = *seconds as i64 * 1000;
        let remaining = for_duration - (down_at - active_since);
        alert.active_at = match remaining {
            // The alert was already firing before the restart, and fires again at once.
            ..=0 => active_since,
            // The rule's `for` duration is shorter than the grace period, so the alert is not
            // restored and its pending period starts again.
            _ if *for_duration < grace_period => continue,
            _ if remaining < grace_period => now_ms + grace_period - for_duration,
            _ => active_since + (now_ms - down_at),
        };
    }
}

/// The state that a group keeps between evaluations.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct GroupState {
    /// The state of each rule, in the order of the group.
    pub rules: Vec<RuleState>,
    /// The series of removed rules, which are marked stale at the next evaluation.
    pub removed_rule_series: BTreeSet<Labels>,
    /// The time of the last evaluation, in ms.
    pub last_eval_time: Option<i64>,
    /// The evaluation time whose alert state this node failed to read when it took over the rule
    /// group.
    pub unread_eval_time: Option<i64>,
}

impl GroupState {
    /// Creates the state of a group that has never run. `restored` means that there is no earlier
    /// `for` state to restore.
    pub fn new(group: &Group, restored: bool) -> Self {
        let rule = || RuleState {
            restored,
            ..RuleState::default()
        };
        Self {
            rules: group.rules.iter().map(|_| rule()).collect(),
            ..Self::default()
        }
    }

    /// Carries the state over from group `old` to group `new` on a reload. Rules are matched by
    /// name and labels, and by their order where several are alike.
    pub fn carry_rule_state_over_reload(mut self, old: &Group, new: &Group) -> Self {
        let mut old_states: Vec<Option<RuleState>> = self.rules.drain(..).map(Some).collect();
        let restored = old_states.iter().flatten().all(|state| state.restored);
        let take = |rule: &Rule| {
            let index = old
                .rules
                .iter()
                .zip(&old_states)
                .position(|(old_rule, state)| {
                    state.is_some() && rule.inherits_state_from(old_rule)
                });
            index
                .and_then(|index| old_states[index].take())
                .unwrap_or(RuleState {
                    restored,
                    ..RuleState::default()
                })
        };

        self.rules = new.rules.iter().map(take).collect();
        self.removed_rule_series.extend(
            old_states
                .into_iter()
                .flatten()
                .flat_map(|state| state.series.iter().cloned().collect::<Vec<_>>()),
        );
        self
    }

    /// Returns the number of alerts in `state`.
    pub fn count_alerts(&self, state: AlertState) -> usize {
        self.rules
            .iter()
            .flat_map(|rule| rule.alerts.values())
            .filter(|alert| alert.state == state)
            .count()
    }
}
