//! The periods in which scraping is not known to have failed. Times are in ms.

use super::periods::Periods;

#[derive(Default)]
pub(super) struct ScrapingHistory {
    /// `None` until something is known.
    periods: Option<Periods>,
    /// The start of the current period, if the last observation found a scraper.
    since: Option<i64>,
}

impl ScrapingHistory {
    pub(super) fn periods(&self) -> Option<&Periods> {
        self.periods.as_ref()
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
    fn a_node_learns_of_a_scraping_outage_that_ended_before_its_start() {
        let mut history = ScrapingHistory::default();
        history.observe(Some(true), 60_000);
        history.inherit(vec![vec![(0, 10_000), (55_000, 60_000)]], 61_000);
        history.observe(None, 90_000);
        let periods = history.periods().unwrap().as_slice();
        assert_eq!(periods, [(0, 10_000), (55_000, 90_000)]);
    }
}
