//! A region that returns responds at once, but its senders may take minutes to deliver what they have buffered. Until then its
//! results look like good news, so it still counts as missing.

use std::collections::BTreeSet;
use std::ops::Range;

use model::Matcher;
use model::scope::REGION_LABEL;
use promql::quote::quote;

use super::sources::Sources;
use crate::group::RunningGroup;
use crate::step::RuleState;

const MINUTE: i64 = 60_000;
/// A series that does not continue has ended after twice the outage, within these bounds, ms.
const MIN_BACKLOG_WAIT: i64 = 2 * MINUTE;
const MAX_BACKLOG_WAIT: i64 = 30 * MINUTE;
/// This cluster's ingestion is checked at these steps, for at most so long before an evaluation, ms.
const OWN_CHECK_STEP: i64 = 2_000;
const OWN_CHECK_RANGE: i64 = 10 * MINUTE;

#[derive(Clone, Debug, PartialEq)]
struct Outage {
    region: String,
    /// From when the rule last read the region until it was last unavailable, ms.
    time: Range<i64>,
    /// The evaluation time at which its backlog was seen to be delivered, ms.
    caught_up_at: Option<i64>,
}

/// The outages of the regions that a rule reads, until these have caught up.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Outages(Vec<Outage>);

impl Outages {
    /// Takes note that `regions` were unavailable during `time`. Separate outages end separately, or a link that fails now and
    /// then would keep a series that has ended from ever being forgotten.
    pub(super) fn note<'a>(&mut self, regions: impl IntoIterator<Item = &'a String>, time: &Range<i64>) {
        for region in regions {
            let overlaps = |known: &&mut Outage| {
                known.region == *region && known.time.start <= time.end && time.start <= known.time.end
            };
            match self.0.iter_mut().find(overlaps) {
                Some(known) if known.time.end >= time.end => {}
                Some(known) => (known.time.end, known.caught_up_at) = (time.end, None),
                None => {
                    self.0.push(Outage { region: region.clone(), time: time.clone(), caught_up_at: None })
                }
            }
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The regions whose data may be incomplete for a rule with `sources` at `time`. One that is not `configured` has been retired.
    pub(super) fn lagging(
        &mut self,
        sources: &Sources,
        configured: &[String],
        time: i64,
    ) -> BTreeSet<String> {
        self.0.retain(|outage| {
            let Range { start, end } = outage.time;
            let latest = end + (2 * (end - start)).clamp(MIN_BACKLOG_WAIT, MAX_BACKLOG_WAIT);
            configured.contains(&outage.region)
                && time < outage.caught_up_at.unwrap_or(latest) + sources.delay
        });
        self.0.iter().map(|outage| outage.region.clone()).collect()
    }
}

impl Outage {
    /// For each selector, the series that the region had before, and those with a sample after the outage, as of `time`.
    fn before_and_after(&self, sources: &Sources, time: i64) -> Vec<(String, String)> {
        let text = |matcher: &Matcher| {
            format!("{}{}{}", quote(matcher.name()), matcher.op().as_str(), quote(matcher.value()))
        };
        let region = Matcher::equal(REGION_LABEL, &self.region);
        let queries = sources.selectors.iter().map(|matchers| {
            let selector = matchers.iter().chain([&region]).map(text).collect::<Vec<_>>().join(",");
            let before = format!("{{{selector}}} @ {}", self.time.start as f64 / 1000.0);
            (before, format!("last_over_time({{{selector}}}[{}ms])", time - self.time.end))
        });
        queries.collect()
    }
}

impl RunningGroup {
    /// Finds out which regions have caught up by `time`. That must be known before the rule's query reads them.
    pub(super) async fn check_backlogs(&self, sources: &Sources, state: &mut RuleState, time: i64) {
        // A region that failed at the last evaluation would probably cost a second timeout.
        let (outages, before) = (&mut state.outages.0, state.last_slot.min(time));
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
                .before_and_after(sources, time)
                .into_iter()
                .map(|(before, after)| format!("count({before} unless {after})"));
            if self.is_empty_in(&outage.region, &lagging.collect::<Vec<_>>().join(" or "), time).await {
                outage.caught_up_at = Some(time);
            }
        }
    }

    /// A region that has just returned, and has no new sample at all for the rule yet.
    pub(super) async fn stalled_region(
        &self,
        sources: &Sources,
        outages: &Outages,
        time: i64,
    ) -> Option<String> {
        for outage in outages
            .0
            .iter()
            .filter(|outage| outage.caught_up_at.is_none() && time - outage.time.end <= MIN_BACKLOG_WAIT)
        {
            if time <= outage.time.end {
                return Some(outage.region.clone());
            }
            let counts = outage
                .before_and_after(sources, time)
                .into_iter()
                .map(|(before, after)| (format!("count({before})"), format!("count({after})")));
            let (before, after): (Vec<_>, Vec<_>) = counts.unzip();
            let query = format!("({}) unless ({})", before.join(" or "), after.join(" or "));
            if !before.is_empty() && !self.is_empty_in(&outage.region, &query, time).await {
                return Some(outage.region.clone());
            }
        }
        None
    }

    /// Whether `region` responds to `query`, with an empty result. An error is one that the rule's own query reports too.
    async fn is_empty_in(&self, region: &str, query: &str, time: i64) -> bool {
        if query.is_empty() {
            return true;
        }
        let (result, coverage) =
            self.queries.instant_over_regions(&self.group.tenant, query, time, &|_| true).await;
        result.is_ok_and(|samples| samples.is_empty()) && !coverage.unavailable.contains(region)
    }

    /// Takes note if this cluster has failed to accept samples since the last evaluation. No query runs into such an outage.
    pub(super) async fn check_own_ingestion(&self, slot: i64) {
        let last = self.rules.iter().map(|rule| rule.lock().0.last_slot).max().unwrap_or(0);
        let times = (last.max(slot - OWN_CHECK_RANGE)..slot).rev().step_by(OWN_CHECK_STEP as usize);
        for time in times.filter(|_| last > 0).collect::<Vec<_>>() {
            if !self.shared.board.was_ingesting(time).await {
                *self.own_outage.lock() = Some(last..(time + OWN_CHECK_STEP).min(slot));
                return;
            }
        }
    }
}
