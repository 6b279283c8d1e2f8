//! Restores the `for` state of alerts from `ALERTS_FOR_STATE` after a restart, and carries state over a reload.

use std::collections::BTreeSet;

use model::{Labels, METRIC_NAME, Matcher, is_stale};

use crate::rule::{Group, Rule, RuleKind};
use crate::step::{AlertState, RuleState};

/// How far back alerts are looked for, ms (`--rules.alert.for-outage-tolerance`).
pub const OUTAGE_TOLERANCE: i64 = 60 * 60 * 1000;

/// The least time an alert waits after a restart before it fires, ms (`--rules.alert.for-grace-period`).
pub const GRACE_PERIOD: i64 = 10 * 60 * 1000;

/// The last sample of a series: labels, timestamp in ms, value (a staleness marker too).
pub type LastSample = (Labels, i64, f64);

/// The series that tell since when the alerts of `rule` hold; `None` when it makes none.
pub fn wanted(rule: &Rule) -> Option<Vec<Matcher>> {
    if !rule.is_alerting() {
        return None;
    }
    let fixed = rule.labels.iter().filter(|(name, text)| !text.is_template() && name != "alertname");
    let mut matchers =
        vec![Matcher::equal(METRIC_NAME, "ALERTS_FOR_STATE"), Matcher::equal("alertname", &rule.name)];
    matchers.extend(fixed.map(|(name, text)| Matcher::equal(name, text.as_str())));
    Some(matchers)
}

/// Moves the beginnings of pending alerts back to where they were before the restart, the time in which nothing ran left out.
pub fn restore(rule: &Rule, state: &mut RuleState, now_ms: i64, grace: i64, found: &[LastSample]) {
    state.restored = true;
    let RuleKind::Alerting { hold, .. } = &rule.kind else { return };
    for (labels, down_at, seconds) in found {
        if is_stale(*seconds) || !seconds.is_finite() {
            continue;
        }
        let Some(alert) = state.alerts.get_mut(&labels.without(METRIC_NAME)) else { continue };
        // Whole seconds since 1970: it fits.
        let since = *seconds as i64 * 1000;
        let remaining = hold - (down_at - since);
        alert.active_at = match remaining {
            // It fired already, and does so again at once.
            ..=0 => since,
            // It waits anew, which is shorter than the grace period.
            _ if *hold < grace => continue,
            _ if remaining < grace => now_ms + grace - hold,
            _ => since + (now_ms - down_at),
        };
    }
}

/// What a group remembers.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct GroupState {
    /// States of its rules, in their order.
    pub rules: Vec<RuleState>,
    /// Series of rules that are gone: they end at the next evaluation.
    pub orphans: BTreeSet<Labels>,
    /// The last slot that was evaluated, ms.
    pub last_slot: Option<i64>,
    /// The slot whose alerts could not be read when the group was taken over.
    pub unread_slot: Option<i64>,
}

impl GroupState {
    /// The state of a group that has never run; `restored` when there is nothing to look for.
    pub fn new(group: &Group, restored: bool) -> Self {
        let rule = || RuleState { restored, ..RuleState::default() };
        Self { rules: group.rules.iter().map(|_| rule()).collect(), ..Self::default() }
    }

    /// The state with which `new` goes on from `old`: rules are the same when name and labels are, the first with the first
    /// where several are alike.
    pub fn carried_over(mut self, old: &Group, new: &Group) -> Self {
        let mut known: Vec<Option<RuleState>> = self.rules.drain(..).map(Some).collect();
        let restored = known.iter().flatten().all(|state| state.restored);
        let take = |rule: &Rule| {
            let at =
                old.rules.iter().zip(&known).position(|(was, state)| state.is_some() && rule.continues(was));
            at.and_then(|at| known[at].take()).unwrap_or(RuleState { restored, ..RuleState::default() })
        };
        self.rules = new.rules.iter().map(take).collect();
        self.orphans.extend(
            known.into_iter().flatten().flat_map(|state| state.series.iter().cloned().collect::<Vec<_>>()),
        );
        self
    }

    /// How many alerts are at `state`.
    pub fn count(&self, state: AlertState) -> usize {
        self.rules.iter().flat_map(|rule| rule.alerts.values()).filter(|alert| alert.state == state).count()
    }
}
