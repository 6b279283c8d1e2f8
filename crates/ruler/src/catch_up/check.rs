//! The queries that find the targets of one selector whose samples are missing after an outage.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use model::scope::REGION_LABEL;
use model::seam::SeriesData;
use model::{Failure, Labels, METRIC_NAME, MatchOp, Matcher, TimeRange, is_stale};
use parking_lot::Mutex;

use super::resumed::find_targets_of_resumed_scrapers;
use super::selector::{Selector, TARGET_LABELS, only_metric_name};
use super::{Outage, OutageCause};
use crate::group::RunningGroup;
use crate::seam::Queries;

/// Bounds the search for staleness markers, in series times ms: five million samples at 15 s.
const MAX_SCAN_COST: f64 = 5e6 * 15_000.0;
/// The time by which samples can precede the detection of a recovery, in ms.
const RECOVERY_MARGIN: i64 = 5_000;
/// The time for which a healthy sender collects a batch, in ms.
const BATCH_TIME: i64 = 5_000;
/// The range over which the interval of a series is measured, in ms.
const INTERVAL_RANGE: i64 = 120_000;

/// Returns those of `labels` that have one of the `names`.
pub(super) fn keep_labels(labels: &Labels, names: &[&str]) -> Labels {
    let kept = labels.iter().filter(|(name, _)| names.contains(name));
    // A subset of valid labels is valid.
    Labels::from_pairs(kept).unwrap_or_default()
}

/// The result of a [`BacklogCheck`].
#[derive(Default)]
pub(super) struct Findings {
    pub(super) had_no_series: bool,
    pub(super) lagging: BTreeSet<Labels>,
    /// The lagging targets that have sent nothing since the outage began.
    pub(super) silent: BTreeSet<Labels>,
    /// The targets whose samples are fresh, but older than their interval explains.
    pub(super) finishing: BTreeSet<Labels>,
    pub(super) gaps: BTreeSet<Labels>,
}

/// One look at the series of a selector. Times are in ms.
pub(super) struct BacklogCheck<'a> {
    pub(super) running: &'a RunningGroup,
    pub(super) outage: &'a Outage,
    pub(super) selector: &'a Selector,
    pub(super) time: i64,
    /// The maximum age of a fresh sample.
    pub(super) max_age: i64,
    /// Whether the backoff of all senders has passed since the recovery.
    pub(super) have_senders_retried: bool,
    /// Whether the selector has not been checked for this outage yet.
    pub(super) is_first: bool,
    /// Whether rules have stopped waiting.
    pub(super) is_late: bool,
    /// The results by expression, shared with the other checks at `time`.
    pub(super) target_results: &'a Mutex<BTreeMap<String, BTreeMap<Labels, f64>>>,
}

impl BacklogCheck<'_> {
    pub(super) async fn run(self) -> Result<Findings, Failure> {
        if self.outage.cause == OutageCause::Rules {
            return Ok(Findings::default());
        }
        if self.is_first
            && self
                .count_series(&[], &self.series_before_outage())
                .await?
                .is_empty()
        {
            return Ok(Findings {
                had_no_series: true,
                ..Findings::default()
            });
        }
        let lagging = self.find_lagging_targets().await?;
        Ok(Findings {
            had_no_series: false,
            silent: self.find_silent_targets(&lagging).await?,
            lagging,
            finishing: self.find_finishing_targets().await?,
            gaps: self.find_targets_with_gaps().await?,
        })
    }

    fn queries(&self) -> &dyn Queries {
        match self.outage.region() {
            Some(_) => &*self.running.queries,
            None => &*self.running.shared.queries,
        }
    }

    fn selector_in_region(&self) -> Selector {
        let region = (self.outage.region()).map(|name| Matcher::equal(REGION_LABEL, name));
        Selector::of_raw_series(
            self.selector
                .matchers
                .iter()
                .cloned()
                .chain(region)
                .collect(),
        )
    }

    fn series_before_outage(&self) -> String {
        let start = self.outage.start as f64 / 1000.0;
        let series = format!("{} @ {start}", self.selector_in_region());
        let schedules = self.selector.schedules.iter().flatten();
        schedules.fold(series.clone(), |rest, (interval, phase)| {
            format!("({rest} unless round(timestamp({series}) * 1000) % {interval} == {phase})")
        })
    }

    fn fresh_series(&self) -> String {
        self.series_with_samples(self.max_age, self.time)
    }

    fn series_with_samples(&self, range: i64, until: i64) -> String {
        let selector = self.selector_in_region();
        format!(
            "last_over_time({selector}[{range}ms] @ {})",
            until as f64 / 1000.0
        )
    }

    /// Returns the targets with a series that existed before the outage, and has neither ended nor
    /// a fresh sample.
    async fn find_lagging_targets(&self) -> Result<BTreeSet<Labels>, Failure> {
        let before = self.series_before_outage();
        let fresh = self.fresh_series();
        let lagging = format!("{before} unless {fresh}");
        let mut lagging = self.count_series(&TARGET_LABELS, &lagging).await?;
        if !lagging.is_empty() {
            let complete = self.find_targets_without_backlog().await?;
            lagging.retain(|target, _| !complete.contains(target));
        }
        if !lagging.is_empty() && self.have_senders_retried {
            self.remove_active_instances(&mut lagging).await?;
        }
        if lagging.is_empty() {
            return Ok(BTreeSet::new());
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

    /// Removes the instances whose senders are back. Their other series are rare, or have
    /// timestamps of their own and so end without markers.
    async fn remove_active_instances(
        &self,
        lagging: &mut BTreeMap<Labels, f64>,
    ) -> Result<(), Failure> {
        let by = TARGET_LABELS.join(", ");
        let count = |expr: String| self.query_targets(format!("count by ({by}) ({expr})"));
        let selector = &self.selector.possible_targets();
        let targets = BacklogCheck { selector, ..*self };
        // Senders that differ only in an external label have one `up` each.
        let senders = count(targets.series_before_outage()).await?;
        let returned = count(targets.fresh_series()).await?;
        let fresh = self
            .count_series(&TARGET_LABELS, &self.fresh_series())
            .await?;
        lagging.retain(|target, series| match senders.get(target) {
            _ if target.get("instance").is_none() => true,
            None => !self.is_late || fresh.get(target) <= Some(series),
            senders => returned.get(target) < senders,
        });
        Ok(())
    }

    async fn find_silent_targets(
        &self,
        lagging: &BTreeSet<Labels>,
    ) -> Result<BTreeSet<Labels>, Failure> {
        if lagging.is_empty() || self.outage.end.is_none() {
            return Ok(BTreeSet::new());
        }
        let range =
            (self.time - self.outage.confirmed_at).min(self.running.shared.settings.lookback);
        let sent = self.series_with_samples(range.max(self.max_age), self.time);
        let sent = self.count_series(&TARGET_LABELS, &sent).await?;
        Ok(lagging - &sent.into_keys().collect())
    }

    async fn find_finishing_targets(&self) -> Result<BTreeSet<Labels>, Failure> {
        // These functions drop the metric name, and fail if series differ only in that.
        let is_possible =
            self.selector.is_raw() && only_metric_name(&self.selector.matchers).is_some();
        if self.is_late || !is_possible || self.outage.end.is_none() {
            return Ok(BTreeSet::new());
        }
        let (series, group) = (self.selector_in_region(), &self.running.group);
        let tolerance = group.query_offset.max(0) + BATCH_TIME.min(group.interval);
        let (max_age, start) = (self.max_age, self.outage.start as f64 / 1000.0);
        let age = format!("(time() - timestamp({series})) * 1000 < {max_age}");
        let intervals = format!("count_over_time({series}[{INTERVAL_RANGE}ms] @ {start}) - 1");
        let expr = format!("(({age}) - {tolerance}) * ({intervals}) > {INTERVAL_RANGE}");
        let targets = self.count_series(&TARGET_LABELS, &expr).await?;
        Ok(targets.into_keys().collect())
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

        let mut matchers = self.selector_in_region().matchers;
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
        let (queries, group) = (self.queries(), &self.running.group);
        let scan = queries.scan_series(group.queried_tenant(), vec![matchers], range, visit);
        scan.await?;

        let has_ended = has_ended.lock();
        let ended = targets
            .keys()
            .filter(|target| has_ended.get(*target) == Some(&true));
        Ok(ended.cloned().collect())
    }

    /// Returns the last part of the outage, as its length and its end.
    fn end_of_outage(&self) -> Option<(i64, i64)> {
        let end = self.outage.end_before(self.time)?;
        let until = end - RECOVERY_MARGIN.min((end - self.outage.confirmed_at) / 2);
        let range = (until - self.outage.confirmed_at).min(self.running.shared.settings.lookback);
        (range > 0).then_some((range, until))
    }

    /// Returns the targets that have returned without samples for the time of the outage.
    async fn find_targets_with_gaps(&self) -> Result<BTreeSet<Labels>, Failure> {
        let Some((range, until)) = self.end_of_outage().filter(|_| self.selector.is_raw()) else {
            return Ok(BTreeSet::new());
        };
        let (before, now) = (self.series_before_outage(), self.selector_in_region());
        let during = self.series_with_samples(range, until);
        let lacking = self
            .count_series(&[], &format!("{before} unless {during}"))
            .await?;
        if lacking.is_empty() {
            return Ok(BTreeSet::new());
        }
        // The second part finds the jobs whose pods were replaced meanwhile.
        let expr = format!(
            "({before} and {now} unless {during}) or \
             ({before} and on (cluster, job) {now} unless on (cluster, job) {during})"
        );
        let targets = self.count_series(&TARGET_LABELS, &expr).await?;
        Ok(targets.into_keys().collect())
    }

    /// Returns the targets of the jobs that nobody scraped during the outage, and that have been
    /// scraped twice since. They have no backlog, so what they still lack has ended.
    async fn find_targets_without_backlog(&self) -> Result<BTreeSet<Labels>, Failure> {
        let may_apply = match self.outage.cause {
            OutageCause::Scraping => true,
            // The samples of all senders have a gap.
            OutageCause::Restore => false,
            _ => self.have_senders_retried,
        };
        let Some((range, until)) = self.end_of_outage().filter(|_| may_apply) else {
            return Ok(BTreeSet::new());
        };
        let mut selector = self.selector.possible_targets();
        selector.matchers.retain(|it| it.name() != "instance");
        selector.matchers.push(Matcher::equal(METRIC_NAME, "up"));
        let up = BacklogCheck {
            selector: &selector,
            ..*self
        };
        let before = up.series_before_outage();
        let resumed = format!(
            "({before} and count_over_time({}[{range}ms] offset {BATCH_TIME}ms) > 1) unless {}",
            up.selector_in_region(),
            up.series_with_samples(range, until)
        );
        let resumed = self.query_targets(resumed).await?;
        if resumed.is_empty() {
            return Ok(BTreeSet::new());
        }

        let before = self.query_targets(before).await?;
        let targets = before.keys().map(|up| (up, resumed.contains_key(up)));
        Ok(find_targets_of_resumed_scrapers(
            targets,
            self.outage.cause == OutageCause::Scraping,
        ))
    }

    async fn count_series(
        &self,
        by: &[&str],
        expr: &str,
    ) -> Result<BTreeMap<Labels, f64>, Failure> {
        self.query(&format!("count by ({}) ({expr})", by.join(", ")))
            .await
    }

    /// Runs a query of `up`, which many selectors have in common, only once.
    async fn query_targets(&self, expr: String) -> Result<BTreeMap<Labels, f64>, Failure> {
        if let Some(result) = self.target_results.lock().get(&expr) {
            return Ok(result.clone());
        }
        let result = self.query(&expr).await?;
        self.target_results.lock().insert(expr, result.clone());
        Ok(result)
    }

    async fn query(&self, expr: &str) -> Result<BTreeMap<Labels, f64>, Failure> {
        let (queries, group) = (self.queries(), &self.running.group);
        let (samples, coverage) = queries
            .instant_query_over_regions(group.queried_tenant(), expr, self.time, &|_| true)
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
