//! Merges the samples that overlapping blocks and replicas have of one series, and counts the
//! samples that are left out.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use formats::import::{fill_gaps, join_overlapping, positions_in_range, select_samples};
use model::seam::SeriesData;
use model::{Labels, TimeRange};

use super::audit;
use super::selection::format_series;
use super::slow_series::SlowSamples;

/// Statistics about the samples that merging has left out.
#[derive(Debug, Default)]
pub(super) struct MergeReport {
    /// The number of samples left out in favour of another replica's.
    pub(super) deduplicated: u64,
    /// The number of samples that have a different value at the same timestamp in the same replica.
    conflicts: u64,
    conflict_example: Option<Labels>,
    audit_error: Option<String>,
}

impl MergeReport {
    /// Returns the reasons why the merged result is not equivalent to the source.
    pub(super) fn omissions(self) -> impl Iterator<Item = String> {
        let conflicts = self.conflict_example.map(|labels| {
            format!(
                "{} samples have another value in an overlapping block or chunk, which was imported instead; the first is of {}",
                self.conflicts,
                format_series(&labels)
            )
        });
        conflicts.into_iter().chain(self.audit_error)
    }
}

/// The replica labels of a series, and those of its block.
pub(super) type ReplicaName = (Labels, Labels);

/// The samples of one series, by replica.
#[derive(Default)]
pub(super) struct Replicas {
    samples: BTreeMap<ReplicaName, SeriesData>,
    pub(super) chunks: u64,
    pub(super) conflicts: u64,
    /// Whether any block may come from a scraper. If not, the blocks of one sender hold parts of
    /// the same writes.
    pub(super) has_scraper_blocks: bool,
}

impl Replicas {
    pub(super) fn add(&mut self, name: ReplicaName, data: SeriesData) {
        if data.timestamps.is_empty() {
            return;
        }
        match self.samples.entry(name) {
            Entry::Occupied(existing) => self.conflicts += join_overlapping(existing.into_mut(), &data),
            Entry::Vacant(vacant) => _ = vacant.insert(data),
        }
    }

    /// Whether there are samples, but too few to show their interval.
    pub(super) fn is_sparse(&self) -> bool {
        self.samples.values().map(|data| data.timestamps.len()).max() == Some(1)
    }

    /// Adds the samples that other blocks have around `range`. They show the interval, and are not part of the result.
    pub(super) fn add_neighbours(&mut self, slow_samples: &SlowSamples, range: TimeRange) {
        let Some(labels) = self.samples.values().next().map(|data| data.labels.clone()) else { return };
        for (name, neighbours) in slow_samples.neighbours_of_range(&labels, range) {
            self.samples
                .entry(name)
                .and_modify(|existing| existing.merge_samples(&neighbours))
                .or_insert(neighbours);
        }
    }

    /// Merges the replicas and returns the samples in `range`.
    pub(super) fn merge(mut self, range: TimeRange, report: &mut MergeReport) -> SeriesData {
        let samples_read: usize =
            self.samples.values().map(|data| positions_in_range(data, range).len()).sum();
        let merged = if self.samples.len() > 1 {
            self.deduplicate(report)
        } else {
            self.samples.pop_first().map(|(_, data)| data).unwrap_or_default()
        };

        if self.conflicts > 0 {
            report.conflicts += self.conflicts;
            report.conflict_example.get_or_insert_with(|| merged.labels.clone());
        }
        let within = positions_in_range(&merged, range);
        report.deduplicated += (samples_read - within.len()) as u64;
        if within.len() == merged.timestamps.len() { merged } else { select_samples(&merged, within) }
    }

    /// Merges the replicas into one series. Each sender's samples are first completed from all
    /// blocks, since each replica of Thanos Receive holds only a part of them.
    fn deduplicate(&self, report: &mut MergeReport) -> SeriesData {
        let mut senders: BTreeMap<&Labels, SeriesData> = BTreeMap::new();
        for ((sender, _), data) in &self.samples {
            senders
                .entry(sender)
                .and_modify(|existing| {
                    if self.has_scraper_blocks {
                        *existing = fill_gaps(existing, data);
                    } else {
                        existing.merge_samples(data);
                    }
                })
                .or_insert_with(|| data.clone());
        }
        let merged =
            senders.into_values().reduce(|merged, next| fill_gaps(&merged, &next)).unwrap_or_default();

        if let Some(error) = audit::find_merge_error(&merged, &self.samples.values().collect::<Vec<_>>()) {
            let series = format_series(&merged.labels);
            report.audit_error.get_or_insert(format!("after merging its replicas, {series} {error}"));
        }
        merged
    }
}
