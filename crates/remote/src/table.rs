//! The series that the queue's records refer to by number, and the series that each scrape target had last.
//!
//! Remote write needs staleness markers just as storage does. Storage derives them where samples are stored; here they are
//! derived as a scrape passes, the only point at which it is known to be complete.

use std::collections::hash_map::{Entry, RandomState};
use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher as _, BuildHasherDefault, Hasher};

use model::seam::{BatchSeries, ScrapeMark, WeakSeriesRef, WriteBatch};
use model::{LabelError, Labels, LabelsBuilder, TenantId};
use xxhash_rust::xxh3::xxh3_128_with_seed;

use crate::last_scrape::LastScrape;

/// A target that was not scraped for so long is forgotten, ms: what it had has ended for every reader by then.
const FORGET_TARGET: i64 = 60 * 60 * 1000;

/// Keys are hashes already.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct IdentityHasher(u64);

impl Hasher for IdentityHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        self.0 = bytes.first_chunk().map_or(0, |first| u64::from_le_bytes(*first));
    }

    fn write_u128(&mut self, key: u128) {
        self.0 = key as u64;
    }
}

#[derive(Debug)]
struct SeriesDefinition {
    key: u128,
    labels: Labels,
    /// The last segment that says what the number means.
    defined: u64,
    /// The last scrape that had it.
    scrape: u64,
}

/// What a target had when it was scraped last.
#[derive(Debug)]
struct Target {
    series: Vec<u32>,
    /// The batch's list, if it has just these.
    list: Option<WeakSeriesRef>,
    timestamp: i64,
    /// The segment that says so.
    segment: u64,
}

#[derive(Debug)]
pub(crate) struct Table {
    seed: u64,
    numbers: HashMap<u128, u32, BuildHasherDefault<IdentityHasher>>,
    series: Vec<Option<SeriesDefinition>>,
    free: Vec<u32>,
    targets: HashMap<u64, Target>,
    /// Those that were scraped before this process began and have not been since.
    before: HashMap<u64, LastScrape>,
    scrapes: u64,
    builder: LabelsBuilder,
}

impl Table {
    pub(crate) fn new(before: HashMap<u64, LastScrape>) -> Self {
        Self {
            // Senders choose labels, so what their hashes are must not be known to them.
            seed: RandomState::new().hash_one(0),
            numbers: HashMap::default(),
            series: Vec::new(),
            free: Vec::new(),
            targets: HashMap::new(),
            before,
            scrapes: 0,
            builder: LabelsBuilder::new(),
        }
    }

    /// How many series have a number.
    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.numbers.len()
    }

    /// The numbers of all series of `batch`, if they are those that `target` had last; else none.
    pub(crate) fn known(&self, target: u64, batch: &WriteBatch) -> Vec<u32> {
        let known = self.targets.get(&target);
        let known = known.filter(|known| known.list.as_ref().is_some_and(|list| batch.has_series(list)));
        known.map_or(Vec::new(), |known| known.series.clone())
    }

    /// The number of a series of `batch`.
    pub(crate) fn number(&mut self, batch: &WriteBatch, series: &BatchSeries) -> Result<u32, LabelError> {
        // The same bytes mean something else in another coding.
        let seed = self.seed ^ batch.decode_labels as usize as u64;
        let key = xxh3_128_with_seed(batch.region(series), seed);
        let entry = match self.numbers.entry(key) {
            Entry::Occupied(known) => return Ok(*known.get()),
            Entry::Vacant(entry) => entry,
        };
        let known =
            SeriesDefinition { key, labels: batch.labels(series, &mut self.builder)?, defined: 0, scrape: 0 };
        let number = match self.free.pop() {
            Some(number) => {
                self.series[number as usize] = Some(known);
                number
            }
            None => {
                self.series.push(Some(known));
                self.series.len() as u32 - 1
            }
        };
        Ok(*entry.insert(number))
    }

    /// The labels of `number`, if `segment` does not say yet what it means; from now on it does.
    pub(crate) fn define(&mut self, number: u32, segment: u64) -> Option<Labels> {
        let known = self.series.get_mut(number as usize)?.as_mut()?;
        let before = std::mem::replace(&mut known.defined, segment);
        (before != segment).then(|| known.labels.clone())
    }

    /// Takes note that a target had exactly `series`, in the order of `list`, and gives what it had before and has no more.
    pub(crate) fn scraped(
        &mut self,
        mark: ScrapeMark,
        series: Vec<u32>,
        list: Option<WeakSeriesRef>,
    ) -> Vec<u32> {
        let ended = series.is_empty();
        let before = self.targets.remove(&mark.target).map(|target| target.series).unwrap_or_default();
        let mut gone = Vec::new();
        if let Some(last) = self.before.remove(&mark.target)
            && mark.timestamp - last.timestamp < FORGET_TARGET
        {
            gone = self.gone_since(&last, &series);
        }
        if before != series {
            self.scrapes += 1;
            for number in &series {
                if let Some(Some(known)) = self.series.get_mut(*number as usize) {
                    known.scrape = self.scrapes;
                }
            }
            let has_it = |number: &u32| matches!(&self.series[*number as usize], Some(known) if known.scrape == self.scrapes);
            gone.extend(before.into_iter().filter(|number| !has_it(number)));
        }
        if !ended {
            self.targets.insert(mark.target, Target { series, list, timestamp: mark.timestamp, segment: 0 });
        }
        gone
    }

    /// What of a target's series of before the start is not among `series`.
    fn gone_since(&mut self, last: &LastScrape, series: &[u32]) -> Vec<u32> {
        let has: HashSet<&[u8]> = series
            .iter()
            .filter_map(|number| Some(self.series.get(*number as usize)?.as_ref()?.labels.as_bytes()))
            .collect();
        let mut gone = WriteBatch::new(TenantId::anonymous());
        for labels in last.series.iter().filter(|labels| !has.contains(labels.as_bytes())) {
            gone.push(labels, [], []);
        }
        // Labels that were sent once can be again.
        gone.series.iter().filter_map(|series| self.number(&gone, series).ok()).collect()
    }

    /// Takes note that `segment` says what `target` had last.
    pub(crate) fn noted(&mut self, target: u64, segment: u64) {
        if let Some(target) = self.targets.get_mut(&target) {
            target.segment = segment;
        }
    }

    /// Whether `segment` says what some target had last.
    pub(crate) fn needs(&self, segment: u64) -> bool {
        !self.before.is_empty() || self.targets.values().any(|target| target.segment == segment)
    }

    /// Targets that were scraped before this process began at `start`, and are not at `now` (ms) though they should be.
    pub(crate) fn missing(&self, start: i64, now: i64) -> Vec<u64> {
        let is_late = |last: &LastScrape| now - start > 2 * last.interval + last.interval / 10;
        self.before.iter().filter(|(_, last)| is_late(last)).map(|(target, _)| *target).collect()
    }

    /// Whether there may be some yet.
    pub(crate) fn may_miss(&self) -> bool {
        !self.before.is_empty()
    }

    /// Forgets targets that are not scraped any more at `now` (ms), and series that no segment from `segment` on has named and
    /// no target had last.
    pub(crate) fn clean(&mut self, segment: u64, now: i64) {
        self.targets.retain(|_, target| target.timestamp > now - FORGET_TARGET);
        self.before.retain(|_, last| last.timestamp > now - FORGET_TARGET);
        self.scrapes += 1;
        for number in self.targets.values().flat_map(|target| &target.series) {
            if let Some(Some(known)) = self.series.get_mut(*number as usize) {
                known.scrape = self.scrapes;
            }
        }
        for (number, slot) in self.series.iter_mut().enumerate() {
            if let Some(known) = slot.take_if(|known| known.defined < segment && known.scrape != self.scrapes)
            {
                self.numbers.remove(&known.key);
                self.free.push(number as u32);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use model::TenantId;

    use super::*;

    fn batch(names: &[&str]) -> WriteBatch {
        let mut batch = WriteBatch::new(TenantId::anonymous());
        for name in names {
            batch.push(&Labels::from_pairs([("__name__", name)]).unwrap(), [], []);
        }
        batch
    }

    fn numbers(table: &mut Table, names: &[&str]) -> Vec<u32> {
        let batch = batch(names);
        batch.series.iter().map(|series| table.number(&batch, series).unwrap()).collect()
    }

    #[test]
    fn what_a_target_has_no_more_is_told_once() {
        let mut table = Table::new(HashMap::new());
        let mark = |target, timestamp| ScrapeMark { target, timestamp };
        let all = numbers(&mut table, &["a", "b", "c"]);
        assert_eq!(table.scraped(mark(1, 0), all.clone(), None), Vec::<u32>::new());
        assert_eq!(table.scraped(mark(2, 0), all.clone(), None), Vec::<u32>::new(), "another target");
        assert_eq!(table.scraped(mark(1, 1), vec![all[2], all[0]], None), [all[1]]);
        assert_eq!(table.scraped(mark(1, 2), vec![all[2], all[0]], None), Vec::<u32>::new());
        assert_eq!(table.scraped(mark(1, 3), vec![], None), [all[2], all[0]], "it has ended");
        assert_eq!(table.scraped(mark(1, 4), vec![all[0]], None), Vec::<u32>::new());
    }

    #[test]
    fn numbers_are_defined_once_a_segment_and_used_again_when_nobody_needs_them() {
        let mut table = Table::new(HashMap::new());
        let all = numbers(&mut table, &["a", "b", "a"]);
        assert_eq!(all[0], all[2]);
        assert!(table.define(all[0], 1).is_some() && table.define(all[0], 1).is_none());
        assert!(table.define(all[1], 1).is_some() && table.define(all[1], 2).is_some());
        table.scraped(ScrapeMark { target: 1, timestamp: 0 }, vec![all[0]], None);
        table.clean(2, 0);
        assert_eq!(table.len(), 2, "one is in a younger segment, one a target's");
        table.clean(3, FORGET_TARGET + 1);
        assert_eq!(table.len(), 0);
        assert!(numbers(&mut table, &["c", "d"]).iter().all(|number| all.contains(number)));
    }
}
