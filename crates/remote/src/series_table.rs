//! Assigns the numbers by which queue records refer to series, and tracks the series of each
//! target's last scrape.
//!
//! Remote write needs staleness markers just as storage does. Storage derives them on the node that
//! stores the samples; this module derives them when a scrape is queued, the only point at which
//! the scrape is known to be complete.
//!
//! The table keeps no labels. Those of a vanished series come from the list of its last scrape,
//! which is shared with the scraper.

use std::collections::hash_map::{Entry, RandomState};
use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher as _, BuildHasherDefault, Hasher};

use model::seam::{BatchSeries, ScrapeMark, WriteBatch};
use model::{LabelError, Labels, LabelsBuilder, TenantId};
use xxhash_rust::xxh3::xxh3_128_with_seed;

use crate::last_scrape::LastScrape;

/// A target that has not been scraped for this many milliseconds is removed from the table. By
/// then, every reader treats its series as stale.
const TARGET_EXPIRY_MS: i64 = 60 * 60 * 1000;

/// Takes the place of the number of a series that relabelling drops.
const DROPPED: u32 = u32::MAX;

/// Takes the place of the number of a scraped series that gets no staleness marker.
pub(crate) const UNTRACKED: u32 = u32::MAX;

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
}

#[derive(Debug)]
struct SeriesDefinition {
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
    /// The number of each series of `series_list`, or [`UNTRACKED`].
    series: Vec<u32>,
    /// The scrape's write batch without its samples. A later scrape with the same list reuses the
    /// series numbers without lookups.
    series_list: WriteBatch,
    timestamp: i64,
    /// The number of the queue segment that holds this scrape.
    segment: u64,
}

#[derive(Debug)]
pub(crate) struct SeriesTable {
    seed: u64,
    /// The keys are hashes of the labels. As bytes, they need no padding.
    numbers: HashMap<[u8; 16], u32, BuildHasherDefault<IdentityHasher>>,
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
    /// A series that the scrape did not track has [`UNTRACKED`].
    pub(crate) fn series_numbers_if_same_as_last_scrape(
        &self,
        target: u64,
        batch: &WriteBatch,
    ) -> Vec<u32> {
        let last = self.targets.get(&target);
        let last = last.filter(|last| batch.has_same_series(&last.series_list.weak_series_ref()));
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
        let key = xxh3_128_with_seed(batch.raw_label_bytes(series), seed).to_le_bytes();
        let entry = match self.numbers.entry(key) {
            Entry::Occupied(existing) => {
                return Ok(Some(*existing.get()).filter(|number| *number != DROPPED));
            }
            Entry::Vacant(entry) => entry,
        };

        if decode_labels(batch, series, &mut self.builder)?.is_none() {
            entry.insert(DROPPED);
            return Ok(None);
        }
        let definition = SeriesDefinition {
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

    /// Marks series `number` as defined in `segment`. Returns whether it was not yet.
    pub(crate) fn mark_series_defined_in_segment(&mut self, number: u32, segment: u64) -> bool {
        let definition = self
            .series
            .get_mut(number as usize)
            .and_then(Option::as_mut);
        definition.is_some_and(|d| std::mem::replace(&mut d.defined_in_segment, segment) != segment)
    }

    /// Returns the labels of a series that has a number.
    pub(crate) fn labels_of(&mut self, batch: &WriteBatch, series: &BatchSeries) -> Labels {
        // Decoding and relabelling succeeded when the number was assigned.
        let labels = decode_labels(batch, series, &mut self.builder);
        labels.ok().flatten().unwrap_or_default()
    }

    /// Records a scrape. `series` has the number of each series of `batch`, or [`UNTRACKED`].
    /// Returns the series that have disappeared since the target's previous scrape.
    pub(crate) fn record_scrape(
        &mut self,
        mark: ScrapeMark,
        series: Vec<u32>,
        batch: &WriteBatch,
    ) -> Vec<(u32, Labels)> {
        let mut vanished = Vec::new();
        if let Some(last) = self.recovered_targets.remove(&mark.target)
            && mark.timestamp - last.timestamp < TARGET_EXPIRY_MS
        {
            vanished = self.series_vanished_since_restart(&last, &series, batch);
        }

        if let Some(previous) = self
            .targets
            .remove(&mark.target)
            .filter(|t| t.series != series)
        {
            self.generation += 1;
            for number in &series {
                if let Some(Some(definition)) = self.series.get_mut(*number as usize) {
                    definition.seen_in_generation = self.generation;
                }
            }
            let list = &previous.series_list;
            for (number, series) in previous.series.iter().zip(&list.series) {
                if let Some(Some(definition)) = self.series.get(*number as usize)
                    && definition.seen_in_generation != self.generation
                {
                    vanished.push((*number, self.labels_of(list, series)));
                }
            }
        }

        if series.iter().any(|number| *number != UNTRACKED) {
            let series_list = WriteBatch {
                series: batch.series.clone(),
                ..batch.without_series()
            };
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

    /// Returns the series of a target's last scrape before the restart that `batch` does not have.
    fn series_vanished_since_restart(
        &mut self,
        last: &LastScrape,
        numbers: &[u32],
        batch: &WriteBatch,
    ) -> Vec<(u32, Labels)> {
        let present: HashSet<Labels> = (numbers.iter().zip(&batch.series))
            .filter(|(number, _)| **number != UNTRACKED)
            .map(|(_, series)| self.labels_of(batch, series))
            .collect();
        let labels = || {
            last.series
                .iter()
                .filter(|labels| !present.contains(labels))
        };
        let mut vanished = WriteBatch::new(TenantId::anonymous());
        labels().for_each(|labels| vanished.push(labels, [], []));
        // These labels were valid before the restart, so assigning series numbers to them does not
        // fail.
        (vanished.series.iter().zip(labels()))
            .filter_map(|(series, labels)| {
                let number = self.get_or_assign_series_number(&vanished, series).ok()??;
                Some((number, labels.clone()))
            })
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

        self.generation += 1;
        for number in self.targets.values().flat_map(|target| &target.series) {
            if let Some(Some(definition)) = self.series.get_mut(*number as usize) {
                definition.seen_in_generation = self.generation;
            }
        }

        for (number, slot) in self.series.iter_mut().enumerate() {
            let unused = slot.take_if(|definition| {
                definition.defined_in_segment < segment
                    && definition.seen_in_generation != self.generation
            });
            self.free_numbers.extend(unused.map(|_| number as u32));
        }
        (self.numbers)
            .retain(|_, number| matches!(self.series.get(*number as usize), Some(Some(_))));
    }
}

/// Returns the labels of `series` after the batch's relabelling, or `None` if that drops it.
fn decode_labels(
    batch: &WriteBatch,
    series: &BatchSeries,
    builder: &mut LabelsBuilder,
) -> Result<Option<Labels>, LabelError> {
    batch.relabel_series(batch.series_labels(series, builder)?)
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
        let mut vanished = |target, names: &[&str]| {
            let numbers = assign_series_numbers_to_metric_names(&mut table, names);
            let mark = ScrapeMark {
                target,
                timestamp: 0,
            };
            let vanished =
                table.record_scrape(mark, numbers, &write_batch_with_metric_names(names));
            let names = vanished.iter().map(|(_, labels)| labels.metric_name());
            names.collect::<String>()
        };
        assert_eq!(vanished(1, &["a", "b", "c"]), "");
        assert_eq!(vanished(2, &["a", "b", "c"]), "", "another target");
        assert_eq!(vanished(1, &["c", "a"]), "b");
        assert_eq!(vanished(1, &["c", "a"]), "");
        assert_eq!(vanished(1, &[]), "ca", "the target has ended");
        assert_eq!(vanished(1, &["a"]), "");
    }

    #[test]
    fn remote_write_queue_defines_series_once_per_segment_and_reuses_freed_numbers() {
        let mut table = SeriesTable::new(HashMap::new());
        let numbers = assign_series_numbers_to_metric_names(&mut table, &["a", "b", "a"]);
        assert_eq!(numbers[0], numbers[2]);
        let defined = [(0, 1), (0, 1), (1, 1), (1, 2)].map(|(series, segment)| {
            table.mark_series_defined_in_segment(numbers[series], segment)
        });
        assert_eq!(defined, [true, false, true, true]);
        table.record_scrape(
            ScrapeMark {
                target: 1,
                timestamp: 0,
            },
            vec![numbers[0]],
            &write_batch_with_metric_names(&["a"]),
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
