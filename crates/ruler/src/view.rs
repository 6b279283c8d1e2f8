//! Views of rules for the API and the web UI. Times are in milliseconds, durations in seconds.

use std::collections::BTreeMap;

use model::Labels;

use crate::evaluation::{Alert, AlertState};

/// The health of a rule, according to its last evaluation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Health {
    /// The rule has not been evaluated yet.
    #[default]
    Unknown,
    /// The rule's last evaluation succeeded.
    Ok,
    /// The rule's last evaluation failed.
    Err,
}

impl Health {
    /// Returns the health as the rules API spells it: `unknown`, `ok` or `err`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Unknown => "unknown",
            Self::Ok => "ok",
            Self::Err => "err",
        }
    }
}

/// A rule group as the API and the web UI show it.
#[derive(Clone, Debug, PartialEq)]
pub struct GroupView {
    /// The tenant that owns the group.
    pub tenant: String,
    /// The group name, unique within its file or namespace.
    pub name: String,
    /// The rule file or the namespace that contains the group.
    pub file: String,
    /// The token that identifies the group in paginated listings.
    pub token: String,
    /// The evaluation interval, in seconds.
    pub interval: f64,
    /// The maximum number of series or alerts that a rule may produce; 0 means unlimited.
    pub limit: usize,
    /// The rules, in file order.
    pub rules: Vec<RuleView>,
    /// When the group was last evaluated, in ms, or 0 if never.
    pub last_evaluation: i64,
    /// The duration of the last evaluation, in seconds.
    pub evaluation_time: f64,
}

/// A rule as the API and the web UI show it.
#[derive(Clone, Debug, PartialEq)]
pub struct RuleView {
    /// The alert name or the recorded metric name.
    pub name: String,
    /// The rule's PromQL expression.
    pub query: String,
    /// The rule's labels as written, including those of its group.
    pub labels: BTreeMap<String, String>,
    /// Whether the last evaluation succeeded.
    pub health: Health,
    /// The error of the rule's last evaluation, a description of the regions missing from its
    /// result, or empty.
    pub last_error: String,
    /// Why some results of the rule are held during or after an outage, or empty.
    pub held: String,
    /// When the rule was last evaluated, in ms, or 0 if never.
    pub last_evaluation: i64,
    /// The duration of the last evaluation, in seconds.
    pub evaluation_time: f64,
    /// The alerting details, or `None` for a recording rule.
    pub alerting: Option<AlertingView>,
}

/// The part of a rule's view that only alerting rules have.
#[derive(Clone, Debug, PartialEq)]
pub struct AlertingView {
    /// The most severe state among the rule's alerts, or `None` if the rule has not been evaluated
    /// yet.
    pub state: Option<AlertState>,
    /// The rule's `for` duration, in seconds.
    pub duration: f64,
    /// The rule's `keep_firing_for`, in seconds.
    pub keep_firing_for: f64,
    /// The unexpanded annotation templates.
    pub annotations: Labels,
    /// The pending and firing alerts.
    pub alerts: Vec<AlertView>,
}

/// An alert as the API and the web UI show it.
#[derive(Clone, Debug, PartialEq)]
pub struct AlertView {
    /// The labels that identify the alert.
    pub labels: Labels,
    /// The alert's annotations, with their templates expanded.
    pub annotations: Labels,
    /// Whether the alert is pending or firing.
    pub state: AlertState,
    /// The time since which the alert's condition has been true, in ms.
    pub active_at: i64,
    /// The time since which the alert has been firing only because of `keep_firing_for`, in ms.
    pub keep_firing_since: Option<i64>,
    /// The value of the rule's expression for this alert.
    pub value: f64,
    /// Why the alert cannot resolve or start firing during or after an outage, or empty.
    pub held: String,
}

impl AlertView {
    pub(crate) fn from_alert(labels: &Labels, alert: &Alert, hold_reason: &str) -> Self {
        Self {
            labels: labels.clone(),
            annotations: alert.annotations.clone(),
            state: alert.state,
            active_at: alert.active_at,
            keep_firing_since: alert.keep_firing_since,
            value: alert.value,
            held: if alert.is_held { hold_reason } else { "" }.to_owned(),
        }
    }
}
