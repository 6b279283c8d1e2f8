//! The queries that find the targets of one selector whose samples are missing after an outage.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use model::scope::REGION_LABEL;
use model::seam::SeriesData;
use model::{Failure, Labels, MatchOp, Matcher, TimeRange, is_stale};
use parking_lot::Mutex;
use promql::quote::quote_go_string;

use super::Outage;
use crate::group::RunningGroup;

/// The labels by which series are assumed to come from the same sender.
pub(super) const TARGET_LABELS: [&str; 3] = ["cluster", "job", "instance"];
/// Bounds the search for staleness markers, in series times ms: five million samples at 15 s.
const MAX_SCAN_COST: f64 = 5e6 * 15_000.0;
/// The time by which samples can precede the detection of a recovery, in ms.
const RECOVERY_MARGIN: i64 = 5_000;

/// Returns the selector as PromQL.
pub(super) fn format_selector(matchers: &[Matcher]) -> String {
    let matchers = matchers.iter().map(|matcher| {
        let (name, value) = (
            quote_go_string(matcher.name()),
            quote_go_string(matcher.value()),
        );
        format!("{name}{}{value}", matcher.match_op().as_str())
    });
    format!("{{{}}}", Vec::from_iter(matchers).join(","))
}

/// Returns those of `labels` that have one of the `names`.
pub(super) fn keep_labels(labels: &Labels, names: &[&str]) -> Labels {
    let kept = labels.iter().filter(|(name, _)| names.contains(name));
    // A subset of valid labels is valid.
    Labels::from_pairs(kept).unwrap_or_default()
}

/// One look at the series of a selector. Times are in ms.
pub(super) struct BacklogCheck<'a> {
    pub(super) running: &'a RunningGroup,
    pub(super) outage: &'a Outage,
    pub(super) selector: &'a [Matcher],
    pub(super) time: i64,
    /// The maximum age of a fresh sample.
    pub(super) max_age: i64,
    /// Whether the backoff of all senders has passed since the recovery.
    pub(super) have_senders_retried: bool,
}

impl BacklogCheck<'_> {
    fn matchers(&self) -> Vec<Matcher> {
        let region = (self.outage.region()).map(|name| Matcher::equal(REGION_LABEL, name));
        self.selector.iter().cloned().chain(region).collect()
    }

    fn series_before_outage(&self) -> String {
        let start = self.outage.start as f64 / 1000.0;
        format!("{} @ {start}", format_selector(&self.matchers()))
    }

    fn series_with_samples(&self, range: i64, until: i64) -> String {
        let selector = format_selector(&self.matchers());
        format!(
            "last_over_time({selector}[{range}ms] @ {})",
            until as f64 / 1000.0
        )
    }

    /// Returns the targets with a series that existed before the outage, and has neither ended nor
    /// a fresh sample.
    pub(super) async fn find_lagging_targets(&self) -> Result<BTreeSet<Labels>, Failure> {
        let before = self.series_before_outage();
        let fresh = self.series_with_samples(self.max_age, self.time);
        let lagging = format!("{before} unless {fresh}");
        let mut lagging = self.count_series(&TARGET_LABELS, &lagging).await?;
        if lagging.is_empty() {
            return Ok(BTreeSet::new());
        }

        if self.have_senders_retried {
            // One instance has one sender. Series with timestamps of their own end without markers.
            let active = self.count_series(&TARGET_LABELS, &fresh).await?;
            lagging.retain(|target, _| {
                target.get("instance").is_none() || !active.contains_key(target)
            });
        }

        let job_labels = &TARGET_LABELS[..2];
        let job = |target: &Labels| keep_labels(target, job_labels);
        let fresh = self.count_series(job_labels, &fresh).await?;
        if self.have_senders_retried {
            // Pods that ended while nobody scraped them have no staleness markers, but successors.
            let before = self.count_series(job_labels, &before).await?;
            lagging.retain(|target, _| fresh.get(&job(target)) < before.get(&job(target)));
        }

        // A marker in a backlog does not show that the successors of its series have caught up.
        let mut candidates = lagging.clone();
        candidates
            .retain(|target, _| self.have_senders_retried || fresh.contains_key(&job(target)));
        let ended = self.find_ended_targets(&candidates).await?;
        Ok(&lagging.into_keys().collect() - &ended)
    }

    /// Returns those of `targets` whose series are all fresh or end with a staleness marker.
    async fn find_ended_targets(
        &self,
        targets: &BTreeMap<Labels, f64>,
    ) -> Result<BTreeSet<Labels>, Failure> {
        let range = TimeRange {
            after: self.outage.start - self.running.shared.settings.lookback,
            until: self.time,
        };
        let cost = targets.values().sum::<f64>() * (range.until - range.after) as f64;
        if targets.is_empty() || cost > MAX_SCAN_COST {
            return Ok(BTreeSet::new());
        }

        let mut matchers = self.matchers();
        for name in TARGET_LABELS {
            let value = |target: &Labels| regex::escape(target.get(name).unwrap_or_default());
            let values = Vec::from_iter(BTreeSet::from_iter(targets.keys().map(value)));
            let matcher = Matcher::new(name, MatchOp::Regex, values.join("|"));
            matchers.push(matcher.map_err(|error| Failure::internal(error.to_string()))?);
        }

        let has_ended = Arc::new(Mutex::new(BTreeMap::new()));
        let (found, fresh_after) = (Arc::clone(&has_ended), self.time - self.max_age);
        let visit = Box::new(move |_, series: &SeriesData| {
            if let Some((time, value)) = series.timestamps.last().zip(series.values.last()) {
                let target = keep_labels(&series.labels, &TARGET_LABELS);
                *found.lock().entry(target).or_insert(true) &=
                    *time > fresh_after || is_stale(*value);
            }
        });
        let RunningGroup { queries, group, .. } = self.running;
        let scan = queries.scan_series(group.queried_tenant(), vec![matchers], range, visit);
        scan.await?;

        let has_ended = has_ended.lock();
        let ended = targets
            .keys()
            .filter(|target| has_ended.get(*target) == Some(&true));
        Ok(ended.cloned().collect())
    }

    /// Returns the targets that have returned without samples for the time of the outage.
    pub(super) async fn find_targets_with_gaps(&self) -> Result<BTreeSet<Labels>, Failure> {
        let Some(end) = self.outage.end_before(self.time) else {
            return Ok(BTreeSet::new());
        };
        let until = end - RECOVERY_MARGIN.min((end - self.outage.confirmed_at) / 2);
        let range = (until - self.outage.confirmed_at).min(self.running.shared.settings.lookback);
        if range <= 0 {
            return Ok(BTreeSet::new());
        }
        let expr = format!(
            "({} and {}) unless {}",
            self.series_before_outage(),
            format_selector(&self.matchers()),
            self.series_with_samples(range, until)
        );
        Ok(self
            .count_series(&TARGET_LABELS, &expr)
            .await?
            .into_keys()
            .collect())
    }

    async fn count_series(
        &self,
        by: &[&str],
        expr: &str,
    ) -> Result<BTreeMap<Labels, f64>, Failure> {
        let expr = format!("count by ({}) ({expr})", by.join(", "));
        let RunningGroup { queries, group, .. } = self.running;
        let (samples, coverage) = queries
            .instant_query_over_regions(group.queried_tenant(), &expr, self.time, &|_| true)
            .await;
        if (self.outage.region()).is_some_and(|name| coverage.unavailable.contains(name)) {
            return Err(Failure::unavailable(coverage.warnings, Duration::ZERO));
        }
        let counts = samples?.into_iter();
        Ok(counts
            .map(|count| (count.labels, count.value.float_or_zero()))
            .collect())
    }
}
