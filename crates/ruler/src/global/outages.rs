//! A region that returns responds at once, but its senders may take minutes to deliver what they have buffered. Until then its
//! results look like good news, so it still counts as missing.

use std::collections::BTreeMap;

use model::scope::REGION_LABEL;
use model::{METRIC_NAME, MatchOp, Matcher};
use promql::quote::quote;

use super::Coverage;
use crate::group::RunningGroup;
use crate::rule::Rule;
use crate::step::RuleState;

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
pub struct Outages {
    regions: BTreeMap<String, Outage>,
    /// That of this cluster, until an evaluation gives its name.
    own: Option<Outage>,
}

impl Outages {
    /// Takes note that `regions`, last read at `began`, were unavailable at `ended`.
    pub(super) fn note<'a>(&mut self, regions: impl IntoIterator<Item = &'a String>, began: i64, ended: i64) {
        for region in regions {
            let outage = self.regions.entry(region.clone()).or_insert(Outage { began, ended });
            outage.ended = outage.ended.max(ended);
        }
    }

    /// The regions that may lack samples at `time`. One that is not among `configured` has been retired.
    pub(super) fn lagging(&mut self, configured: &[String], time: i64) -> Vec<String> {
        self.regions.retain(|region, Outage { began, ended }| {
            configured.contains(region)
                && time - *ended <= (2 * (*ended - *began)).clamp(MIN_BACKLOG_WAIT, MAX_BACKLOG_WAIT)
        });
        self.regions.keys().cloned().collect()
    }

    /// Takes note of an outage of this cluster.
    pub(super) fn note_own(&mut self, began: i64, ended: i64) {
        self.own = Some(Outage { began, ended });
    }

    /// Takes note of the outages since the evaluation at `previous` that no query has run into, in the regions that `is_read`.
    pub(super) fn note_unseen(
        &mut self,
        coverage: &Coverage,
        previous: i64,
        is_read: impl Fn(&String) -> bool,
    ) {
        if let Some(Outage { began, ended }) = self.own.take() {
            self.note(&coverage.own_region, began, ended);
        }
        for (region, time) in
            coverage.past_outages.iter().filter(|(region, time)| time.end > previous && is_read(region))
        {
            self.note([region], time.start, time.end);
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
    /// Forgets the outages whose regions have caught up by `time`. That must be known before the rule's query reads them.
    pub(super) async fn forget_caught_up(&self, rule: &Rule, state: &mut RuleState, time: i64) {
        for (region, outage) in state.outages.regions.clone() {
            // A region that failed at the last evaluation would probably cost a second timeout.
            if outage.ended < state.last_slot.min(time)
                && self.has_caught_up(rule, &region, outage, time).await
            {
                state.outages.regions.remove(&region);
            }
        }
    }

    async fn has_caught_up(&self, rule: &Rule, region: &str, outage: Outage, time: i64) -> bool {
        // A recorded series does not show how far the region behind it is.
        if outage.ended - outage.began > MARKS_VISIBLE && self.reads_recorded_series(rule) {
            return false;
        }
        let query = backlog_query(rule, region, outage, time);
        let (result, coverage) = self.queries.instant_over_regions(&self.group.tenant, &query, time).await;
        // An error is that of the region, which the rule's own query reports.
        result.is_ok_and(|samples| samples.is_empty()) && !coverage.unavailable.contains(region)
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
