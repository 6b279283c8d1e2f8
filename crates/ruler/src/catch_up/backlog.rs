//! What the checks of one selector have shown about its targets. Times are in ms.

use std::collections::{BTreeMap, BTreeSet};

use model::Labels;

use super::check::Findings;

/// The time that a sender gets for the last minute of its backlog. One that needs longer is
/// always that far behind.
const FINISH_TIME: i64 = 120_000;
/// The time for which it must then keep up. Right after a batch, it looks closer than it is.
const SETTLE_TIME: i64 = 15_000;

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Backlog {
    /// The time of the first check, before which all targets counted as lagging.
    pub(super) known_since: i64,
    pub(super) checked_at: i64,
    /// Whether the selector had no series before the outage, and so shows nothing of its senders.
    pub(super) had_no_series: bool,
    /// The targets that lagged at first, each with the time at which it had caught up.
    pub(super) targets: BTreeMap<Labels, Option<i64>>,
    /// The targets that have returned without samples for the time of the outage.
    pub(super) gaps: BTreeSet<Labels>,
    pub(super) silent: BTreeSet<Labels>,
    /// The first and the last time at which a target was fresh but behind.
    finishing: BTreeMap<Labels, (i64, i64)>,
}

impl Backlog {
    pub(super) fn new(first: &Findings, time: i64) -> Self {
        let targets = first.lagging.iter().chain(&first.finishing);
        Self {
            known_since: time,
            had_no_series: first.had_no_series,
            targets: targets.map(|target| (target.clone(), None)).collect(),
            ..Self::default()
        }
    }

    pub(super) fn update(&mut self, findings: Findings, time: i64) {
        (self.gaps, self.silent, self.checked_at) = (findings.gaps, findings.silent, time);
        for target in &findings.finishing - &findings.lagging {
            self.finishing.entry(target).or_insert((time, time)).1 = time;
        }
        let is_finishing =
            |(first, last): &(i64, i64)| time - last < SETTLE_TIME && time - first < FINISH_TIME;
        for (target, caught_up_at) in &mut self.targets {
            if !findings.lagging.contains(target)
                && !self.finishing.get(target).is_some_and(is_finishing)
            {
                caught_up_at.get_or_insert(time);
            }
        }
    }

    /// Returns a time by which a target that has caught up had new samples.
    pub(super) fn returned_at(&self, target: &Labels) -> i64 {
        let caught_up_at = self.targets.get(target).copied().flatten();
        caught_up_at.unwrap_or(self.known_since)
    }

    pub(super) fn lagging(&self) -> impl Iterator<Item = &Labels> {
        let lagging = self.targets.iter().filter(|(_, at)| at.is_none());
        lagging.map(|(target, _)| target)
    }
}
