//! Makes one series of what overlapping blocks and replicas have of it, and accounts for the samples that are left out.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use formats::import::{fill_gaps, join_overlapping, pick, positions};
use model::seam::SeriesData;
use model::{Labels, TimeRange};

use super::audit;
use super::selection::series_text;
use super::slow_series::SlowSamples;

/// What merging has left out.
#[derive(Debug, Default)]
pub(super) struct MergeReport {
    /// Samples for which another replica's were taken.
    pub(super) deduplicated: u64,
    /// Samples that have another value at the same timestamp in the same replica.
    conflicts: u64,
    conflict_example: Option<Labels>,
    audit_error: Option<String>,
}

impl MergeReport {
    /// The reasons why the result is not equivalent to the source.
    pub(super) fn omissions(self) -> impl Iterator<Item = String> {
        let conflicts = self.conflict_example.map(|labels| {
            format!(
                "{} samples have another value in an overlapping block or chunk, which was imported instead; the first is of {}",
                self.conflicts,
                series_text(&labels)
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
    /// Otherwise, the blocks of one sender hold parts of the same writes.
    pub(super) has_scraper_blocks: bool,
}

impl Replicas {
    pub(super) fn add(&mut self, name: ReplicaName, data: SeriesData) {
        if data.stamps.is_empty() {
            return;
        }
        match self.samples.entry(name) {
            Entry::Occupied(known) => self.conflicts += join_overlapping(known.into_mut(), &data),
            Entry::Vacant(vacant) => _ = vacant.insert(data),
        }
    }

    /// Whether there are samples, but too few to show their interval.
    pub(super) fn is_sparse(&self) -> bool {
        self.samples.values().map(|data| data.stamps.len()).max() == Some(1)
    }

    /// Adds the samples that other blocks have around `range`. They show the interval, and are not part of the result.
    pub(super) fn add_neighbours(&mut self, slow_samples: &SlowSamples, range: TimeRange) {
        let Some(labels) = self.samples.values().next().map(|data| data.labels.clone()) else { return };
        for (name, neighbours) in slow_samples.around(&labels, range) {
            self.samples.entry(name).and_modify(|known| known.join(&neighbours)).or_insert(neighbours);
        }
    }

    /// The merged samples in `range`.
    pub(super) fn merge(mut self, range: TimeRange, report: &mut MergeReport) -> SeriesData {
        let read: usize = self.samples.values().map(|data| positions(data, range).len()).sum();
        let merged = if self.samples.len() > 1 {
            self.deduplicate(report)
        } else {
            self.samples.pop_first().map(|(_, data)| data).unwrap_or_default()
        };

        if self.conflicts > 0 {
            report.conflicts += self.conflicts;
            report.conflict_example.get_or_insert_with(|| merged.labels.clone());
        }
        let within = positions(&merged, range);
        report.deduplicated += (read - within.len()) as u64;
        if within.len() == merged.stamps.len() { merged } else { pick(&merged, within) }
    }

    /// Each sender's samples are completed from all blocks first, since the replicas of Thanos Receive hold parts of them.
    fn deduplicate(&self, report: &mut MergeReport) -> SeriesData {
        let mut senders: BTreeMap<&Labels, SeriesData> = BTreeMap::new();
        for ((sender, _), data) in &self.samples {
            senders
                .entry(sender)
                .and_modify(|known| {
                    if self.has_scraper_blocks {
                        *known = fill_gaps(known, data);
                    } else {
                        known.join(data);
                    }
                })
                .or_insert_with(|| data.clone());
        }
        let merged =
            senders.into_values().reduce(|merged, next| fill_gaps(&merged, &next)).unwrap_or_default();

        if let Some(error) = audit::find_error(&merged, &self.samples.values().collect::<Vec<_>>()) {
            let series = series_text(&merged.labels);
            report.audit_error.get_or_insert(format!("after merging its replicas, {series} {error}"));
        }
        merged
    }
}
