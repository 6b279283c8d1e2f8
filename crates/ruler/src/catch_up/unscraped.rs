//! Finds the jobs that have a gap, and holds the results that the gap could change. Times are in ms.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use model::scope::REGION_LABEL;
use model::{Failure, Labels, Matcher};
use promql::quote::quote_go_string;

use super::inputs::{JOB_LABELS, only_metric_name};
use super::outage::format_time;
use super::recovery::DETECTION_TIME;
use super::{Hold, Inputs, Outage, OutageCause, Outputs};
use crate::batching::ALERT_SERIES;
use crate::evaluation::AlertState;
use crate::group::RunningGroup;
use crate::rule::Rule;

/// Prometheus's default scrape interval. A shorter time without samples need not be a gap.
pub(super) const SHORTEST_GAP: i64 = 60_000;

/// The jobs that each query has found. The rules of a group share many selectors.
pub(super) type JobsByQuery = BTreeMap<String, Vec<Labels>>;

/// The holds that the last evaluations in an outage of the scrapers have found, with their times.
///
/// The backlog of a scraper arrives in parts, and before its return is detected. Its job then looks
/// like that of a sender. So a hold ends only [`DETECTION_TIME`] after it was no longer found.
#[derive(Debug, Default)]
pub(super) struct RecentHolds(VecDeque<(i64, Vec<Vec<Hold>>)>);

impl RecentHolds {
    /// Adds the holds of each rule that were found at `now`, and returns all that apply.
    fn add(&mut self, now: i64, found: Vec<Vec<Hold>>) -> Vec<Vec<Hold>> {
        let mut holds = vec![Vec::new(); found.len()];
        self.0.push_back((now, found));
        // The absolute difference allows for a clock that was set back.
        while (self.0.get(1)).is_some_and(|(time, _)| (now - time).abs() >= DETECTION_TIME) {
            self.0.pop_front();
        }
        for (_, found) in self.0.iter().rev() {
            for (holds, found) in holds.iter_mut().zip(found) {
                holds.extend_from_slice(found);
            }
        }
        holds
    }
}

pub(crate) fn format_selector(matchers: &[Matcher]) -> String {
    let matchers = matchers.iter().map(|matcher| {
        let [name, value] = [matcher.name(), matcher.value()].map(quote_go_string);
        format!("{name}{}{value}", matcher.match_op().as_str())
    });
    format!("{{{}}}", Vec::from_iter(matchers).join(","))
}

impl RunningGroup {
    /// Returns the outputs of a rule that depend on a job which had samples before `period`, and
    /// none in it. A job that has samples at `resumed_at` has no gap.
    pub(super) async fn find_outputs_with_gap(
        &self,
        inputs: &Inputs,
        (cause, period): (OutageCause, Range<i64>),
        resumed_at: Option<i64>,
        known: &mut JobsByQuery,
    ) -> Result<Option<Outputs>, Failure> {
        let lookback = self.shared.settings.lookback;
        let Range { start, end } = period;
        let (from, alive_at) = match cause {
            OutageCause::Scraping => (start, start + lookback / 4),
            // After a crash or a backup, samples continue beyond the last known time.
            OutageCause::Restore => (start.max(end - lookback), start + lookback / 4),
            _ => (
                start + (end - start - SHORTEST_GAP).clamp(0, SHORTEST_GAP),
                start + lookback / 2,
            ),
        };
        // A sender that dies later is not part of this outage.
        let window = from..end.min(from + lookback);
        // Nor is a job that ends with staleness markers, as only a sender can deliver those.
        let (length, offset) = (window.end - window.start, (window.end - alive_at).max(0));
        let by = format!("group by ({}, {REGION_LABEL})", JOB_LABELS.join(", "));
        let is_sent =
            |it: &&Vec<Matcher>| only_metric_name(it).is_none_or(|it| !ALERT_SERIES.contains(&it));

        let mut jobs = Vec::new();
        for selector in inputs.selectors.iter().filter(is_sent) {
            let selector = format_selector(selector);
            let mut query = format!(
                "{by} ({selector} offset {offset}ms) unless {by} (last_over_time({selector}[{length}ms]))"
            );
            if let Some(time) = resumed_at.filter(|time| *time >= start + lookback) {
                query += &format!(" unless {by} ({selector} offset {}ms)", window.end - time);
            }
            let key = format!("{query} @ {}", window.end);
            if !known.contains_key(&key) {
                let tenant = self.group.queried_tenant();
                let run = || {
                    self.queries
                        .instant_query_over_regions(tenant, &query, window.end, &|_| true)
                };
                let found = match self.group.scope {
                    crate::RuleScope::Local => {
                        self.shared
                            .run_with_eval_permit(&self.group.tenant, run)
                            .await
                    }
                    _ => run().await,
                };
                known.insert(
                    key.clone(),
                    found.0?.into_iter().map(|it| it.labels).collect(),
                );
            }
            jobs.extend_from_slice(&known[&key]);
        }
        let mut names = inputs.separate_labels.clone();
        names.retain(|name| JOB_LABELS.contains(name));
        Ok((!jobs.is_empty()).then(|| Outputs::of_sources(names, &jobs)))
    }

    /// Returns the hold of each rule of a local group in the evaluation at `eval_time`.
    pub(crate) async fn compute_holds(&self, eval_time: i64) -> Vec<Option<Hold>> {
        let time = eval_time - self.group.query_offset;
        let mut outages = self.recovery.lock().outages.clone();
        outages.retain(|outage| outage.start < time && self.group.aggregation.is_none());
        let (mut holds, mut known) = (Vec::new(), JobsByQuery::new());
        for (rule, state) in self.group.rules.iter().zip(&self.rules) {
            let mut found = Vec::new();
            for outage in outages
                .iter()
                .filter(|_| !self.is_watchdog(rule) && !rule.is_global)
            {
                found.extend(
                    self.hold_unscraped_jobs(rule, outage, time, &mut known)
                        .await,
                );
                let is_firing =
                    (state.lock().0.alerts.values()).any(|it| it.state == AlertState::Firing);
                found.extend(self.hold_resolutions(outage, time).filter(|_| is_firing));
            }
            holds.push(found);
        }

        let recent = &mut self.recovery.lock().recent_holds;
        if (outages.iter()).any(|it| it.cause == OutageCause::Scraping && it.end.is_none()) {
            holds = recent.add(self.shared.clock.now_ms(), holds);
        } else {
            *recent = RecentHolds::default();
        }
        holds.into_iter().map(Hold::combine).collect()
    }

    /// Holds the results of the jobs that nobody scrapes, while other samples are still stored.
    async fn hold_unscraped_jobs(
        &self,
        rule: &Rule,
        outage: &Outage,
        time: i64,
        known: &mut JobsByQuery,
    ) -> Option<Hold> {
        if !outage.spares_senders()
            || time > outage.first_scrape_end()
            || !rule.is_alerting() && outage.end.is_some_and(|end| end < time)
        {
            return None;
        }
        let inputs = self.inputs_of(rule);
        let period = outage.start..outage.end.map_or(time, |end| end.min(time));
        let outputs = match outage.start {
            0 => Ok(Some(Outputs::all())),
            _ if period.is_empty() => Ok(None),
            _ => {
                // Later samples may be the first scrapes, before the recovery is detected.
                let is_ongoing = outage.cause == OutageCause::Scraping && outage.end.is_none();
                let resumed_at = is_ongoing.then_some(time - DETECTION_TIME);
                self.find_outputs_with_gap(&inputs, (outage.cause, period), resumed_at, known)
                    .await
            }
        };
        let outputs = outputs.unwrap_or_else(|error| {
            tracing::warn!(group = %self.group.name, rule = %rule.name, %error, "failed to find the jobs without samples; holding all results of the rule");
            Some(Outputs::all())
        })?;
        let reason = format!(
            "{}; the results of jobs without samples are held.",
            outage.describe()
        );
        let mut hold = Hold::of_outputs(rule, &outputs, reason);
        if inputs.separate_labels.contains(&"job") || inputs.depth > 0 {
            // Such an alert rests only on old values, which must not complete its `for`.
            hold.starts = vec![outputs];
        }
        Some(hold)
    }

    /// Keeps alerts firing while short ranges lack the samples of a gap.
    fn hold_resolutions(&self, outage: &Outage, time: i64) -> Option<Hold> {
        let until = outage.gap_hold_end(self.group.interval)?;
        (outage.end < Some(time) && time <= until).then(|| Hold {
            resolutions: vec![Outputs::all()],
            ..Hold::of_nothing(format!(
                "{}; no alert resolves until {}.",
                outage.describe(),
                format_time(until + self.group.query_offset)
            ))
        })
    }
}
