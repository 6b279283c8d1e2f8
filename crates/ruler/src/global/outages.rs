//! A region that returns responds at once, but its senders may take minutes to deliver what they have buffered. Until then its
//! results look like good news, so it still counts as missing.

use std::collections::BTreeMap;

use model::scope::REGION_LABEL;
use model::{METRIC_NAME, MatchOp, Matcher};
use promql::quote::quote;

use crate::group::RunningGroup;
use crate::rule::Rule;

const MINUTE: i64 = 60_000;
/// A series that does not continue has ended after twice the outage, within these bounds, ms.
const MIN_BACKLOG_WAIT: i64 = 2 * MINUTE;
const MAX_BACKLOG_WAIT: i64 = 30 * MINUTE;
/// After a longer outage, the lookback of a query may no longer reach the marks on recorded samples, ms.
const MARKS_VISIBLE: i64 = 4 * MINUTE;

/// Times in ms.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Outage {
    /// When the rule last read the region.
    began: i64,
    /// When it was last unavailable.
    ended: i64,
}

/// The regions that a rule has failed to read, and that have not caught up since.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Outages(BTreeMap<String, Outage>);

impl Outages {
    /// Takes note that `regions`, last read at `since`, are unavailable at `now`.
    pub(super) fn note<'a>(&mut self, regions: impl IntoIterator<Item = &'a String>, since: i64, now: i64) {
        for region in regions {
            self.0.entry(region.clone()).or_insert(Outage { began: since, ended: now }).ended = now;
        }
    }
}

/// A query that returns something while a series that `rule` read before the outage has no sample after it.
fn backlog_query(rule: &Rule, region: &str, outage: Outage, time: i64) -> String {
    let matcher = |matcher: &Matcher| {
        format!("{}{}{}", quote(matcher.name()), matcher.op().as_str(), quote(matcher.value()))
    };
    let (began, since_end) = (outage.began as f64 / 1000.0, time - outage.ended);
    let lagging = rule.tree.selectors().into_iter().map(|(selector, _)| {
        let own = Matcher::equal(REGION_LABEL, region);
        let matchers: Vec<String> = selector.matchers.iter().chain([&own]).map(matcher).collect();
        let selector = format!("{{{}}}", matchers.join(","));
        format!("count({selector} @ {began} unless last_over_time({selector}[{since_end}ms]))")
    });
    lagging.collect::<Vec<_>>().join(" or ")
}

impl RunningGroup {
    /// Forgets the outages whose regions have caught up by `time`, and returns the other regions.
    pub(super) async fn lagging_regions(
        &self,
        rule: &Rule,
        outages: &mut Outages,
        regions: &[String],
        time: i64,
    ) -> Vec<String> {
        let mut lagging = Vec::new();
        // A region that is no longer configured has been retired.
        for (region, outage) in outages.0.iter().filter(|(region, _)| regions.contains(region)) {
            if self.is_lagging(rule, region, *outage, time).await {
                lagging.push(region.clone());
            }
        }
        outages.0.retain(|region, _| lagging.contains(region));
        lagging
    }

    async fn is_lagging(&self, rule: &Rule, region: &str, outage: Outage, time: i64) -> bool {
        let length = outage.ended - outage.began;
        if time - outage.ended > (2 * length).clamp(MIN_BACKLOG_WAIT, MAX_BACKLOG_WAIT) {
            return false;
        }
        // A recorded series does not show how far the region behind it is.
        if time <= outage.ended || length > MARKS_VISIBLE && self.reads_recorded_series(rule) {
            return true;
        }
        let query = backlog_query(rule, region, outage, time);
        let (result, coverage) = self.queries.instant_over_regions(&self.group.tenant, &query, time).await;
        // An error is that of the region, which the rule's own query reports.
        !result.is_ok_and(|samples| samples.is_empty()) || coverage.unavailable.contains(region)
    }

    fn reads_recorded_series(&self, rule: &Rule) -> bool {
        let all = self.shared.recorded_names.read();
        let Some(recorded) = all.get(&self.group.tenant) else { return false };
        let mut matchers = rule.tree.selectors().into_iter().flat_map(|(selector, _)| &selector.matchers);
        matchers.any(|matcher| {
            matcher.name() == METRIC_NAME
                && matcher.op() == MatchOp::Equal
                && recorded.contains(matcher.value())
        })
    }
}
