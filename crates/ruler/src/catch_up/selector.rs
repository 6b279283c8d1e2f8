//! The sets of series whose senders a rule waits for.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use model::{METRIC_NAME, MatchOp, Matcher};
use promql::quote::quote_go_string;

use crate::rule::Group;

/// The labels by which series are assumed to come from the same sender.
pub(super) const TARGET_LABELS: [&str; 3] = ["cluster", "job", "instance"];

/// Matches the series that every scraped target and every OpenTelemetry resource has.
static TARGET_METRICS: LazyLock<Option<Matcher>> =
    LazyLock::new(|| Matcher::new(METRIC_NAME, MatchOp::Regex, "up|target_info").ok());

/// A selector of a rule, without its range and modifiers.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Selector {
    pub(super) matchers: Vec<Matcher>,
    /// For a metric that rules write: the interval and phase of their timestamps, in ms. Senders
    /// can write the same metric, and only the timestamps tell those series apart.
    pub(super) schedules: Option<BTreeSet<(i64, i64)>>,
}

impl Selector {
    pub(super) fn of_raw_series(matchers: Vec<Matcher>) -> Self {
        Self {
            matchers,
            schedules: None,
        }
    }

    pub(super) fn of_rule_output<'a>(
        matchers: Vec<Matcher>,
        writers: impl IntoIterator<Item = &'a Group>,
    ) -> Self {
        let schedule = |group: &Group| {
            let timestamp = group.eval_time_at_or_before(group.interval) - group.query_offset;
            (group.interval, timestamp.rem_euclid(group.interval))
        };
        Self {
            matchers,
            schedules: Some(writers.into_iter().map(schedule).collect()),
        }
    }

    pub(super) fn is_raw(&self) -> bool {
        self.schedules.is_none()
    }

    /// Returns a selector for one series of each target that could have series of this one.
    pub(super) fn possible_targets(&self) -> Self {
        let matchers = self.matchers.iter().filter(|matcher| {
            let name = matcher.name();
            TARGET_LABELS.contains(&name) || name.starts_with("__") && name != METRIC_NAME
        });
        Self::of_raw_series(TARGET_METRICS.iter().chain(matchers).cloned().collect())
    }
}

/// Formats the selector as PromQL.
impl std::fmt::Display for Selector {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let matchers = self.matchers.iter().map(|matcher| {
            let [name, value] = [matcher.name(), matcher.value()].map(quote_go_string);
            format!("{name}{}{value}", matcher.match_op().as_str())
        });
        write!(formatter, "{{{}}}", Vec::from_iter(matchers).join(","))
    }
}

/// Returns the name of the metric that `matchers` select, if that is only one.
pub(super) fn only_metric_name(matchers: &[Matcher]) -> Option<&str> {
    let is_name = |it: &&Matcher| it.name() == METRIC_NAME && it.match_op() == MatchOp::Equal;
    matchers.iter().find(is_name).map(Matcher::value)
}
