//! Makes one series of what overlapping blocks and replicas have of it, and accounts for the samples that are left out.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use formats::import::{fill_gaps, join_overlapping, pick, positions};
use model::seam::SeriesData;
use model::{Labels, TimeRange};

use super::audit;
use super::selection::series_text;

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

/// The samples of one series, by the replica labels of the series and then of the block.
#[derive(Default)]
pub(super) struct Replicas {
    samples: BTreeMap<(Labels, Labels), SeriesData>,
    pub(super) chunks: u64,
    pub(super) conflicts: u64,
}

impl Replicas {
    pub(super) fn add(&mut self, series_replica: Labels, block_replica: Labels, data: SeriesData) {
        if data.stamps.is_empty() {
            return;
        }
        match self.samples.entry((series_replica, block_replica)) {
            Entry::Occupied(known) => self.conflicts += join_overlapping(known.into_mut(), &data),
            Entry::Vacant(vacant) => _ = vacant.insert(data),
        }
    }

    /// Whether there are samples, but too few to show their interval.
    pub(super) fn is_sparse(&self) -> bool {
        self.samples.values().map(|data| data.stamps.len()).max() == Some(1)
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
                .and_modify(|known| *known = fill_gaps(known, data))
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
