//! The periods in which scraping is not known to have failed. Times are in ms.

use ruler::{Outage, OutageCause};

use super::periods::Periods;

const MAX_RECORDED_OUTAGES: usize = 16;

#[derive(Default)]
pub(super) struct ScrapingHistory {
    /// `None` until something is known.
    periods: Option<Periods>,
    /// The start of the current period, if the last observation found a scraper.
    since: Option<i64>,
    /// The outages that were recorded when this node started. All nodes may have restarted since.
    pub(super) recorded: Vec<(i64, i64)>,
}

fn overlaps_any(outages: &[(i64, i64)], (start, end): (i64, i64)) -> bool {
    outages.iter().any(|it| it.0 < end && start < it.1)
}

impl ScrapingHistory {
    pub(super) fn periods(&self) -> Option<&Periods> {
        self.periods.as_ref()
    }

    /// Returns the observed outages, and the recorded ones that are not among them.
    pub(super) fn outages(&self, now: i64) -> Vec<Outage> {
        let observed = (self.periods.iter()).flat_map(|it| it.outages(OutageCause::Scraping, now));
        let mut outages = Vec::from_iter(observed);
        let ended = Vec::from_iter(outages.iter().filter_map(|it| Some((it.start, it.end?))));
        for &(start, end) in &self.recorded {
            if end <= now && !overlaps_any(&ended, (start, end)) {
                outages.push(Outage::new(OutageCause::Scraping, start, Some(end)));
            }
        }
        outages.sort_by_key(|it| it.start);
        outages
    }

    /// Returns the outages to record, if the last one that has ended is not in `record`.
    pub(super) fn outages_to_record(
        &self,
        record: impl FnOnce() -> Vec<(i64, i64)>,
        now: i64,
    ) -> Option<Vec<(i64, i64)>> {
        let outages = self.outages(now).into_iter();
        let mut ended = Vec::from_iter(outages.filter_map(|it| Some((it.start, it.end?))));
        ended.drain(..ended.len().saturating_sub(MAX_RECORDED_OUTAGES));
        let (start, _) = *ended.last()?;
        // Another node may have recorded a later one.
        (!overlaps_any(&record(), (start, now))).then_some(ended)
    }

    /// Records whether a node scrapes now. With `None`, the last observation still holds.
    pub(super) fn observe(&mut self, has_scraper: Option<bool>, now: i64) {
        if let Some(has_scraper) = has_scraper {
            let start = if self.periods.is_some() { now } else { 0 };
            self.since = has_scraper.then(|| self.since.unwrap_or(start));
            self.periods.get_or_insert_default();
        }
        if let Some(periods) = &mut self.periods {
            periods.add(self.since.map(|since| (since.min(now), now)), now);
        }
    }

    /// Replaces this history by the union of those of other nodes, if there are any.
    pub(super) fn inherit(&mut self, histories: Vec<Vec<(i64, i64)>>, now: i64) {
        if !histories.is_empty() {
            let periods = self.periods.insert(Periods::default());
            periods.add(histories.into_iter().flatten(), now);
            self.since = periods.is_ongoing(now).then_some(now);
            self.observe(None, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outage_is_known_after_all_nodes_have_restarted() {
        let mut before = ScrapingHistory::default();
        for (has_scraper, now) in [(true, 10_000), (false, 11_000), (true, 90_000)] {
            before.observe(Some(has_scraper), now);
        }
        let recorded = before.outages_to_record(Vec::new, 90_000).unwrap();
        assert_eq!(before.outages_to_record(|| recorded.clone(), 90_000), None);

        let mut after = ScrapingHistory {
            recorded: recorded.clone(),
            ..ScrapingHistory::default()
        };
        after.observe(Some(true), 99_000);
        before.recorded = recorded;
        assert_eq!(after.outages(99_000), before.outages(90_000));
        assert_eq!(after.outages(99_000).len(), 1);
    }

    #[test]
    fn a_node_learns_of_a_scraping_outage_that_ended_before_its_start() {
        let mut history = ScrapingHistory::default();
        history.observe(Some(true), 60_000);
        history.inherit(vec![vec![(0, 10_000), (55_000, 60_000)]], 61_000);
        history.observe(None, 90_000);
        let periods = history.periods().unwrap().as_slice();
        assert_eq!(periods, [(0, 10_000), (55_000, 90_000)]);
    }
}
