//! Tracks region outages. A recovered region responds at once, but its senders may take minutes to
//! deliver their backlog. Until then its results could resolve alerts falsely, so it still counts
//! as missing.

use std::collections::BTreeSet;
use std::ops::Range;

use model::Matcher;
use model::scope::REGION_LABEL;
use promql::quote::quote_go_string;

use super::sources::SourceSeries;
use crate::evaluation::RuleState;
use crate::group::RunningGroup;

const MINUTE: i64 = 60_000;
/// The minimum and maximum time to wait for a recovered region's backlog, in ms. A series that has
/// not resumed after twice the length of the outage is considered ended.
const MIN_BACKLOG_WAIT: i64 = 2 * MINUTE;
const MAX_BACKLOG_WAIT: i64 = 30 * MINUTE;
/// Before a global rule is evaluated, this cluster checks its own ingestion for gaps. These are the
/// step and the maximum time range of that check, in ms.
const OWN_CHECK_STEP: i64 = 2_000;
const OWN_CHECK_RANGE: i64 = 10 * MINUTE;

#[derive(Clone, Debug, PartialEq)]
struct Outage {
    region: String,
    /// The period of the outage in ms: from the rule's last successful read of the region until the
    /// region was last unavailable.
    time: Range<i64>,
    /// The evaluation time in ms at which the samples that were delayed by the region's outage were
    /// found to have arrived.
    caught_up_at: Option<i64>,
}

/// The outages of the regions that a rule reads. Each is kept until its region has caught up.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Outages(Vec<Outage>);

impl Outages {
    /// Records that `regions` were unavailable during `time`. Separate outages expire separately;
    /// otherwise a flaky link would make the rule wait forever for a series that has ended.
    pub(super) fn record_outage<'a>(
        &mut self,
        regions: impl IntoIterator<Item = &'a String>,
        time: &Range<i64>,
    ) {
        for region in regions {
            let overlaps = |outage: &&mut Outage| {
                outage.region == *region
                    && outage.time.start <= time.end
                    && time.start <= outage.time.end
            };
            match self.0.iter_mut().find(overlaps) {
                Some(outage) if outage.time.end >= time.end => {}
                Some(outage) => (outage.time.end, outage.caught_up_at) = (time.end, None),
                None => self.0.push(Outage {
                    region: region.clone(),
                    time: time.clone(),
                    caught_up_at: None,
                }),
            }
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the regions whose data may be incomplete at `time` for a rule with `sources`. Drops
    /// expired outages, and those of regions that are no longer `configured`.
    pub(super) fn lagging_regions(
        &mut self,
        sources: &SourceSeries,
        configured: &[String],
        time: i64,
    ) -> BTreeSet<String> {
        self.0.retain(|outage| {
            let Range { start, end } = outage.time;
            let wait_until = end + (2 * (end - start)).clamp(MIN_BACKLOG_WAIT, MAX_BACKLOG_WAIT);
            configured.contains(&outage.region)
                && time < outage.caught_up_at.unwrap_or(wait_until) + sources.delay
        });
        self.0.iter().map(|outage| outage.region.clone()).collect()
    }
}

impl Outage {
    /// Returns two PromQL queries per selector, to be evaluated at `time`: one for the series that
    /// the region had before its outage, and one for those with a sample after the outage.
    fn promql_for_series_before_and_after_outage(
        &self,
        sources: &SourceSeries,
        time: i64,
    ) -> Vec<(String, String)> {
        let format_matcher = |matcher: &Matcher| {
            format!(
                "{}{}{}",
                quote_go_string(matcher.name()),
                matcher.match_op().as_str(),
                quote_go_string(matcher.value())
            )
        };
        let region = Matcher::equal(REGION_LABEL, &self.region);
        let queries = sources.selectors.iter().map(|matchers| {
            let selector = matchers
                .iter()
                .chain([&region])
                .map(format_matcher)
                .collect::<Vec<_>>()
                .join(",");
            let before = format!("{{{selector}}} @ {}", self.time.start as f64 / 1000.0);
            (
                before,
                format!("last_over_time({{{selector}}}[{}ms])", time - self.time.end),
            )
        });
        queries.collect()
    }
}

impl RunningGroup {
    /// Determines which recovered regions have received their backlog by `time`. Must run before
    /// the rule's query reads those regions.
    pub(super) async fn mark_regions_caught_up_after_outage(
        &self,
        sources: &SourceSeries,
        state: &mut RuleState,
        time: i64,
    ) {
        // Skip regions that failed at the last evaluation: they would probably cost a second
        // timeout.
        let outages = &mut state.outages.0;
        let before = state.last_eval_time.min(time);
        let failing: Vec<String> = outages
            .iter()
            .filter(|outage| outage.time.end >= before)
            .map(|outage| outage.region.clone())
            .collect();

        for outage in outages
            .iter_mut()
            .filter(|outage| outage.caught_up_at.is_none() && !failing.contains(&outage.region))
        {
            let lagging = outage
                .promql_for_series_before_and_after_outage(sources, time)
                .into_iter()
                .map(|(before, after)| format!("count({before} unless {after})"));
            if self
                .is_query_result_empty_in_region(
                    &outage.region,
                    &lagging.collect::<Vec<_>>().join(" or "),
                    time,
                )
                .await
            {
                outage.caught_up_at = Some(time);
            }
        }
    }

    /// Returns a region that has just recovered and has no new sample at all for the rule yet.
    pub(super) async fn find_recovered_region_without_new_samples(
        &self,
        sources: &SourceSeries,
        outages: &Outages,
        time: i64,
    ) -> Option<String> {
        for outage in outages.0.iter().filter(|outage| {
            outage.caught_up_at.is_none() && time - outage.time.end <= MIN_BACKLOG_WAIT
        }) {
            if time <= outage.time.end {
                return Some(outage.region.clone());
            }

            let counts = outage
                .promql_for_series_before_and_after_outage(sources, time)
                .into_iter()
                .map(|(before, after)| (format!("count({before})"), format!("count({after})")));
            let (before, after): (Vec<_>, Vec<_>) = counts.unzip();
            let query = format!("({}) unless ({})", before.join(" or "), after.join(" or "));
            if !before.is_empty()
                && !self
                    .is_query_result_empty_in_region(&outage.region, &query, time)
                    .await
            {
                return Some(outage.region.clone());
            }
        }
        None
    }

    /// Returns whether `region` responds to `query` with an empty result. Errors are not reported
    /// here, because the rule's own query reports them too.
    async fn is_query_result_empty_in_region(&self, region: &str, query: &str, time: i64) -> bool {
        if query.is_empty() {
            return true;
        }
        let (result, coverage) = self
            .queries
            .instant_query_over_regions(self.group.queried_tenant(), query, time, &|_| true)
            .await;
        result.is_ok_and(|samples| samples.is_empty()) && !coverage.unavailable.contains(region)
    }

    /// Records an outage if this cluster has failed to accept samples since the last evaluation.
    /// Queries cannot detect such an outage.
    pub(super) async fn detect_local_ingestion_outage(&self, eval_time: i64) {
        let last_eval_time = self
            .rules
            .iter()
            .map(|rule| rule.lock().0.last_eval_time)
            .max()
            .unwrap_or(0);
        let times = (last_eval_time.max(eval_time - OWN_CHECK_RANGE)..eval_time)
            .rev()
            .step_by(OWN_CHECK_STEP as usize);
        for time in times.filter(|_| last_eval_time > 0).collect::<Vec<_>>() {
            if !self
                .shared
                .coordination
                .was_cluster_ingesting_at(time)
                .await
            {
                *self.own_outage.lock() =
                    Some(last_eval_time..(time + OWN_CHECK_STEP).min(eval_time));
                return;
            }
        }
    }
}
