//! Assigns the numbers by which queue records refer to series, and tracks the series of each
//! target's last scrape.
//!
//! Remote write needs staleness markers just as storage does. Storage derives them on the node that
//! stores the samples; this module derives them when a scrape is queued, the only point at which
//! the scrape is known to be complete.

use std::collections::hash_map::{Entry, RandomState};
use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher as _, BuildHasherDefault, Hasher};

use model::seam::{BatchSeries, ScrapeMark, WeakSeriesRef, WriteBatch};
use model::{LabelError, Labels, LabelsBuilder, TenantId};
use xxhash_rust::xxh3::xxh3_128_with_seed;

use crate::last_scrape::LastScrape;

/// A target that has not been scraped for this many milliseconds is removed from the table. By
/// then, every reader treats its series as stale.
const TARGET_EXPIRY_MS: i64 = 60 * 60 * 1000;

/// Takes the place of the number of a series that relabelling drops.
const DROPPED: u32 = u32::MAX;

/// A pass-through hasher for keys that are already hashes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct IdentityHasher(u64);

impl Hasher for IdentityHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        self.0 = bytes
            .first_chunk()
            .map_or(0, |first| u64::from_le_bytes(*first));
    }

    fn write_u128(&mut self, key: u128) {
        self.0 = key as u64;
    }
}

#[derive(Debug)]
struct SeriesDefinition {
    key: u128,
    labels: Labels,
    /// The last segment of the remote write queue that contains the definition (number and labels)
    /// of this series.
    defined_in_segment: u64,
    /// The last mark-and-sweep pass (`SeriesTable::generation`) that found this series in a
    /// target's scrape.
    seen_in_generation: u64,
}

/// The series of a target's last scrape.
#[derive(Debug)]
struct Target {
    series: Vec<u32>,
    /// A weak reference to the series list of the scrape's write batch, if it contains exactly
    /// `series`. A later scrape with the same list reuses these series numbers without lookups.
    series_list: Option<WeakSeriesRef>,
    timestamp: i64,
    /// The number of the queue segment that holds this scrape.
    segment: u64,
}

#[derive(Debug)]
pub(crate) struct SeriesTable {
    seed: u64,
    numbers: HashMap<u128, u32, BuildHasherDefault<IdentityHasher>>,
    series: Vec<Option<SeriesDefinition>>,
    free_numbers: Vec<u32>,
    targets: HashMap<u64, Target>,
    /// The targets that were scraped before this process started and have not been scraped since.
    recovered_targets: HashMap<u64, LastScrape>,
    generation: u64,
    builder: LabelsBuilder,
}

impl SeriesTable {
    pub(crate) fn new(recovered_targets: HashMap<u64, LastScrape>) -> Self {
        Self {
            // The seed is random because clients choose the labels and must not be able to predict
            // their hashes.
            seed: RandomState::new().hash_one(0),
            numbers: HashMap::default(),
            series: Vec::new(),
            free_numbers: Vec::new(),
            targets: HashMap::new(),
            recovered_targets,
            generation: 0,
            builder: LabelsBuilder::new(),
        }
    }

    /// Returns the number of series in the table.
    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.numbers.len()
    }

    /// Returns the numbers by which the remote write queue refers to the series of `batch`, if it
    /// has the same series list as the last scrape of `target`. Otherwise returns an empty list.
    pub(crate) fn series_numbers_if_same_as_last_scrape(
        &self,
        target: u64,
        batch: &WriteBatch,
    ) -> Vec<u32> {
        let last = self.targets.get(&target);
        let last = last.filter(|last| {
            last.series_list
                .as_ref()
                .is_some_and(|list| batch.has_same_series(list))
        });
        last.map_or(Vec::new(), |last| last.series.clone())
    }

    /// Returns the number by which queue records refer to `series` of `batch`. Assigns a number if
    /// the series is new. Returns `None` if the batch's relabelling drops the series.
    pub(crate) fn get_or_assign_series_number(
        &mut self,
        batch: &WriteBatch,
        series: &BatchSeries,
    ) -> Result<Option<u32>, LabelError> {
        // Series are looked up by a hash of their encoded labels. The same bytes mean different
        // labels in another encoding, or after other relabelling, so both are mixed into the hash
        // seed.
        let seed = self.seed ^ batch.decode_labels as usize as u64 ^ batch.relabeling_hash();
        let key = xxh3_128_with_seed(batch.raw_label_bytes(series), seed);
        let entry = match self.numbers.entry(key) {
            Entry::Occupied(existing) => {
                return Ok(Some(*existing.get()).filter(|number| *number != DROPPED));
            }
            Entry::Vacant(entry) => entry,
        };

        let labels = batch.series_labels(series, &mut self.builder)?;
        let Some(labels) = batch.relabel_series(labels)? else {
            entry.insert(DROPPED);
            return Ok(None);
        };
        let definition = SeriesDefinition {
            key,
            labels,
            defined_in_segment: 0,
            seen_in_generation: 0,
        };
        let number = match self.free_numbers.pop() {
            Some(number) => {
                self.series[number as usize] = Some(definition);
                number
            }
            None => {
                self.series.push(Some(definition));
                self.series.len() as u32 - 1
            }
        };
        Ok(Some(*entry.insert(number)))
    }

    /// Marks series `number` as defined in `segment`. Returns its labels if the segment did not
    /// define it yet.
    pub(crate) fn mark_series_defined_in_segment(
        &mut self,
        number: u32,
        segment: u64,
    ) -> Option<Labels> {
        let definition = self.series.get_mut(number as usize)?.as_mut()?;
        let previous_segment = std::mem::replace(&mut definition.defined_in_segment, segment);
        (previous_segment != segment).then(|| definition.labels.clone())
    }

    /// Records that a target's scrape had exactly `series`, in the order of `series_list`. Returns
    /// the series that have disappeared since its previous scrape.
    pub(crate) fn record_scrape(
        &mut self,
        mark: ScrapeMark,
        series: Vec<u32>,
        series_list: Option<WeakSeriesRef>,
    ) -> Vec<u32> {
        let has_ended = series.is_empty();
        let previous = self
            .targets
            .remove(&mark.target)
            .map(|target| target.series)
            .unwrap_or_default();
        let mut vanished = Vec::new();
        if let Some(last) = self.recovered_targets.remove(&mark.target)
            && mark.timestamp - last.timestamp < TARGET_EXPIRY_MS
        {
            vanished = self.series_vanished_since_restart(&last, &series);
        }

        if previous != series {
            self.generation += 1;
            for number in &series {
                if let Some(Some(definition)) = self.series.get_mut(*number as usize) {
                    definition.seen_in_generation = self.generation;
                }
            }
            let is_present = |number: &u32| matches!(&self.series[*number as usize], Some(definition) if definition.seen_in_generation == self.generation);
            vanished.extend(previous.into_iter().filter(|number| !is_present(number)));
        }

        if !has_ended {
            self.targets.insert(
                mark.target,
                Target {
                    series,
                    series_list,
                    timestamp: mark.timestamp,
                    segment: 0,
                },
            );
        }
        vanished
    }

    /// Returns the series of a target's last scrape before the restart that are not in `series`.
    fn series_vanished_since_restart(&mut self, last: &LastScrape, series: &[u32]) -> Vec<u32> {
        let present: HashSet<&[u8]> = series
            .iter()
            .filter_map(|number| {
                Some(
                    self.series
                        .get(*number as usize)?
                        .as_ref()?
                        .labels
                        .as_bytes(),
                )
            })
            .collect();
        let mut vanished = WriteBatch::new(TenantId::anonymous());
        for labels in last
            .series
            .iter()
            .filter(|labels| !present.contains(labels.as_bytes()))
        {
            vanished.push(labels, [], []);
        }
        // These labels were valid before the restart, so assigning series numbers to them does not
        // fail.
        vanished
            .series
            .iter()
            .filter_map(|series| self.get_or_assign_series_number(&vanished, series).ok()?)
            .collect()
    }

    /// Records that `segment` of the remote write queue holds the last scrape of `target`.
    pub(crate) fn set_queue_segment_of_last_scrape(&mut self, target: u64, segment: u64) {
        if let Some(target) = self.targets.get_mut(&target) {
            target.segment = segment;
        }
    }

    /// Whether `segment` of the remote write queue may hold the last scrape of some target.
    pub(crate) fn queue_segment_may_hold_latest_scrape_of_a_target(&self, segment: u64) -> bool {
        !self.recovered_targets.is_empty()
            || self
                .targets
                .values()
                .any(|target| target.segment == segment)
    }

    /// Returns the targets that were scraped before this process started at `start`, and whose next
    /// scrape is overdue at `now` (both in milliseconds).
    pub(crate) fn targets_overdue_since_restart(&self, start: i64, now: i64) -> Vec<u64> {
        let is_overdue = |last: &LastScrape| now - start > 2 * last.interval + last.interval / 10;
        self.recovered_targets
            .iter()
            .filter(|(_, last)| is_overdue(last))
            .map(|(target, _)| *target)
            .collect()
    }

    /// Whether some targets from before the restart have not been scraped yet.
    pub(crate) fn has_targets_unscraped_since_restart(&self) -> bool {
        !self.recovered_targets.is_empty()
    }

    /// Removes the targets that have expired at `now` (ms), and the series that no target's last
    /// scrape has and that the remote write queue does not define in `segment` or later.
    pub(crate) fn remove_unused_series_and_targets(&mut self, segment: u64, now: i64) {
        self.targets
            .retain(|_, target| target.timestamp > now - TARGET_EXPIRY_MS);
        self.recovered_targets
            .retain(|_, last| last.timestamp > now - TARGET_EXPIRY_MS);
        self.numbers.retain(|_, number| *number != DROPPED);

        self.generation += 1;
        for number in self.targets.values().flat_map(|target| &target.series) {
            if let Some(Some(definition)) = self.series.get_mut(*number as usize) {
                definition.seen_in_generation = self.generation;
            }
        }

        for (number, slot) in self.series.iter_mut().enumerate() {
            if let Some(definition) = slot.take_if(|definition| {
                definition.defined_in_segment < segment
                    && definition.seen_in_generation != self.generation
            }) {
                self.numbers.remove(&definition.key);
                self.free_numbers.push(number as u32);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use model::TenantId;

    use super::*;

    fn write_batch_with_metric_names(names: &[&str]) -> WriteBatch {
        let mut batch = WriteBatch::new(TenantId::anonymous());
        for name in names {
            batch.push(&Labels::from_pairs([("__name__", name)]).unwrap(), [], []);
        }
        batch
    }

    fn assign_series_numbers_to_metric_names(table: &mut SeriesTable, names: &[&str]) -> Vec<u32> {
        let batch = write_batch_with_metric_names(names);
        batch
            .series
            .iter()
            .map(|series| {
                table
                    .get_or_assign_series_number(&batch, series)
                    .unwrap()
                    .unwrap()
            })
            .collect()
    }

    #[test]
    fn series_that_vanish_from_a_scrape_are_reported_once() {
        let mut table = SeriesTable::new(HashMap::new());
        let mark = |target, timestamp| ScrapeMark { target, timestamp };
        let numbers = assign_series_numbers_to_metric_names(&mut table, &["a", "b", "c"]);
        assert_eq!(
            table.record_scrape(mark(1, 0), numbers.clone(), None),
            Vec::<u32>::new()
        );
        assert_eq!(
            table.record_scrape(mark(2, 0), numbers.clone(), None),
            Vec::<u32>::new(),
            "another target"
        );
        assert_eq!(
            table.record_scrape(mark(1, 1), vec![numbers[2], numbers[0]], None),
            [numbers[1]]
        );
        assert_eq!(
            table.record_scrape(mark(1, 2), vec![numbers[2], numbers[0]], None),
            Vec::<u32>::new()
        );
        assert_eq!(
            table.record_scrape(mark(1, 3), vec![], None),
            [numbers[2], numbers[0]],
            "the target has ended"
        );
        assert_eq!(
            table.record_scrape(mark(1, 4), vec![numbers[0]], None),
            Vec::<u32>::new()
        );
    }

    #[test]
    fn remote_write_queue_defines_series_once_per_segment_and_reuses_freed_numbers() {
        let mut table = SeriesTable::new(HashMap::new());
        let numbers = assign_series_numbers_to_metric_names(&mut table, &["a", "b", "a"]);
        assert_eq!(numbers[0], numbers[2]);
        assert!(
            table
                .mark_series_defined_in_segment(numbers[0], 1)
                .is_some()
                && table
                    .mark_series_defined_in_segment(numbers[0], 1)
                    .is_none()
        );
        assert!(
            table
                .mark_series_defined_in_segment(numbers[1], 1)
                .is_some()
                && table
                    .mark_series_defined_in_segment(numbers[1], 2)
                    .is_some()
        );
        table.record_scrape(
            ScrapeMark {
                target: 1,
                timestamp: 0,
            },
            vec![numbers[0]],
            None,
        );
        table.remove_unused_series_and_targets(2, 0);
        assert_eq!(
            table.len(),
            2,
            "one series is in a newer segment, the other in a target's last scrape"
        );
        table.remove_unused_series_and_targets(3, TARGET_EXPIRY_MS + 1);
        assert_eq!(table.len(), 0);
        assert!(
            assign_series_numbers_to_metric_names(&mut table, &["c", "d"])
                .iter()
                .all(|number| numbers.contains(number))
        );
    }
}
