//! Merges the samples that overlapping blocks and replicas have of one series, and counts the
//! samples that are left out.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use formats::import::{
    copy_samples_at_positions, fill_gaps_from_other_replica, merge_overlapping_series,
    sample_positions_in_time_range,
};
use model::seam::SeriesData;
use model::{Labels, TimeRange};
use serde::{Deserialize, Serialize};

use super::isolated_samples::IsolatedSamples;
use super::merge_check;
use super::selection::format_series;

/// Statistics about the samples that merging has left out.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct MergeReport {
    /// The number of samples that were dropped because another replica's samples were used instead.
    pub(super) deduplicated: u64,
    /// The number of samples that have a different value at the same timestamp in the same replica.
    conflicts: u64,
    conflict_example: Option<String>,
    audit_error: Option<String>,
}

impl MergeReport {
    pub(super) fn add(&mut self, other: Self) {
        self.deduplicated += other.deduplicated;
        self.conflicts += other.conflicts;
        self.conflict_example = self.conflict_example.take().or(other.conflict_example);
        self.audit_error = self.audit_error.take().or(other.audit_error);
    }

    /// Returns the reasons why the merged result is not equivalent to the source.
    pub(super) fn into_omission_messages(self) -> impl Iterator<Item = String> {
        let conflicts = self.conflict_example.map(|series| {
            format!(
                "{} samples have another value in an overlapping block or chunk, which was imported instead; the first is of {series}",
                self.conflicts
            )
        });
        conflicts.into_iter().chain(self.audit_error)
    }
}

/// Identifies a replica: the replica labels inside a series, and the replica labels of the series'
/// block.
pub(super) type ReplicaName = (Labels, Labels);

/// The samples of one series, by replica.
#[derive(Default)]
pub(super) struct SeriesReplicas {
    samples: BTreeMap<ReplicaName, SeriesData>,
    pub(super) chunks: u64,
    pub(super) conflicts: u64,
    /// Whether any TSDB block of the series may have been written by a scraping server instead of
    /// Thanos Receive. If not, the blocks from one remote write sender hold parts of the same
    /// samples and can simply be combined.
    pub(super) has_scraper_blocks: bool,
}

impl SeriesReplicas {
    pub(super) fn add_replica_samples(&mut self, name: ReplicaName, data: SeriesData) {
        if data.timestamps.is_empty() {
            return;
        }
        match self.samples.entry(name) {
            Entry::Occupied(existing) => {
                self.conflicts += merge_overlapping_series(existing.into_mut(), &data)
            }
            Entry::Vacant(vacant) => _ = vacant.insert(data),
        }
    }

    /// Whether the series has samples, but at most one per replica, which is too few to infer the
    /// sample interval.
    pub(super) fn has_at_most_one_sample_per_replica(&self) -> bool {
        self.samples
            .values()
            .map(|data| data.timestamps.len())
            .max()
            == Some(1)
    }

    /// Adds the samples that other blocks have for the series before and after `range`. They serve
    /// only to infer the sample interval, and are not part of the merged result.
    pub(super) fn add_neighbouring_samples(
        &mut self,
        isolated_samples: &IsolatedSamples,
        range: TimeRange,
    ) {
        let Some(labels) = self.samples.values().next().map(|data| data.labels.clone()) else {
            return;
        };
        for (name, neighbours) in isolated_samples.nearest_samples_outside_range(&labels, range) {
            self.samples
                .entry(name)
                .and_modify(|existing| existing.merge_samples(&neighbours))
                .or_insert(neighbours);
        }
    }

    /// Merges the replicas and returns the samples in `range`.
    pub(super) fn merge_replicas(
        mut self,
        range: TimeRange,
        report: &mut MergeReport,
    ) -> SeriesData {
        let samples_read: usize = self
            .samples
            .values()
            .map(|data| sample_positions_in_time_range(data, range).len())
            .sum();
        let merged = if self.samples.len() > 1 {
            self.deduplicate_replicas(report)
        } else {
            self.samples
                .pop_first()
                .map(|(_, data)| data)
                .unwrap_or_default()
        };

        if self.conflicts > 0 {
            report.conflicts += self.conflicts;
            report
                .conflict_example
                .get_or_insert_with(|| format_series(&merged.labels));
        }
        let within = sample_positions_in_time_range(&merged, range);
        report.deduplicated += (samples_read - within.len()) as u64;
        if within.len() == merged.timestamps.len() {
            merged
        } else {
            copy_samples_at_positions(&merged, within)
        }
    }

    /// Merges the replicas of an imported series into one. The samples of each remote write sender
    /// are first combined from all TSDB blocks, since each replica of Thanos Receive holds only a
    /// part of them.
    fn deduplicate_replicas(&self, report: &mut MergeReport) -> SeriesData {
        let mut senders: BTreeMap<&Labels, SeriesData> = BTreeMap::new();
        for ((sender, _), data) in &self.samples {
            senders
                .entry(sender)
                .and_modify(|existing| {
                    if self.has_scraper_blocks {
                        *existing = fill_gaps_from_other_replica(existing, data);
                    } else {
                        existing.merge_samples(data);
                    }
                })
                .or_insert_with(|| data.clone());
        }
        let merged = senders
            .into_values()
            .reduce(|merged, next| fill_gaps_from_other_replica(&merged, &next))
            .unwrap_or_default();

        if let Some(error) = merge_check::find_ha_replica_merge_error(
            &merged,
            &self.samples.values().collect::<Vec<_>>(),
        ) {
            let series = format_series(&merged.labels);
            report
                .audit_error
                .get_or_insert(format!("after merging its replicas, {series} {error}"));
        }
        merged
    }
}
