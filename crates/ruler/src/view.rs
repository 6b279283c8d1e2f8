//! Views of rules for the API and the web UI. Times are in milliseconds, durations in seconds.

use std::collections::BTreeMap;

use model::Labels;

use crate::step::{Alert, AlertState};

/// How the last evaluation of a rule went.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Health {
    /// There was none yet.
    #[default]
    Unknown,
    /// Well.
    Ok,
    /// It failed.
    Err,
}

impl Health {
    /// The word used in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Unknown => "unknown",
            Self::Ok => "ok",
            Self::Err => "err",
        }
    }
}

/// A group.
#[derive(Clone, Debug, PartialEq)]
pub struct GroupView {
    /// Whose it is.
    pub tenant: String,
    /// Its name.
    pub name: String,
    /// The file it stands in, or the namespace.
    pub file: String,
    /// What pages of a long list name it by.
    pub token: String,
    /// How often it is evaluated.
    pub interval: f64,
    /// The most series or alerts that a rule may give; 0 = any number.
    pub limit: usize,
    /// Its rules, in order.
    pub rules: Vec<RuleView>,
    /// When it was last evaluated; 0 = not yet.
    pub last_evaluation: i64,
    /// How long that took.
    pub evaluation_time: f64,
}

/// A rule.
#[derive(Clone, Debug, PartialEq)]
pub struct RuleView {
    /// Its name.
    pub name: String,
    /// Its expression.
    pub query: String,
    /// Its labels as written, those of the group among them.
    pub labels: BTreeMap<String, String>,
    /// How the last evaluation went.
    pub health: Health,
    /// Why it failed, or empty.
    pub last_error: String,
    /// When it was last evaluated; 0 = not yet.
    pub last_evaluation: i64,
    /// How long that took.
    pub evaluation_time: f64,
    /// What only alerting rules have.
    pub alerting: Option<AlertingView>,
}

/// What only alerting rules have.
#[derive(Clone, Debug, PartialEq)]
pub struct AlertingView {
    /// What the furthest of its alerts is at; `None` = not evaluated yet.
    pub state: Option<AlertState>,
    /// `for`.
    pub duration: f64,
    /// `keep_firing_for`.
    pub keep_firing_for: f64,
    /// Annotations as written.
    pub annotations: Labels,
    /// Alerts that are pending or fire.
    pub alerts: Vec<AlertView>,
}

/// An alert.
#[derive(Clone, Debug, PartialEq)]
pub struct AlertView {
    /// Its labels.
    pub labels: Labels,
    /// Its annotations.
    pub annotations: Labels,
    /// What it is at.
    pub state: AlertState,
    /// Since when it holds.
    pub active_at: i64,
    /// Since when it only fires on because of `keep_firing_for`.
    pub keep_firing_since: Option<i64>,
    /// The value of the expression.
    pub value: f64,
}

impl AlertView {
    pub(crate) fn of(labels: &Labels, alert: &Alert) -> Self {
        Self {
            labels: labels.clone(),
            annotations: alert.annotations.clone(),
            state: alert.state,
            active_at: alert.active_at,
            keep_firing_since: alert.keep_firing_since,
            value: alert.value,
        }
    }
}
