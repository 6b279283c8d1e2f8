//! Marks the first stored samples of series that a limit had rejected earlier, so that stream
//! aggregations do not count their whole counter value as an increase from zero.

use std::collections::HashSet;

use model::seam::{ADMITTED_LATE, ShardBatch, ShardSeries};

/// A generation of the rejected-series set ends after this many series (about 5 MB) or after
/// `GENERATION_MS`. A series that is still being sent is rejected, and so recorded, again.
const GENERATION_SIZE: usize = 400_000;
const GENERATION_MS: i64 = 3_600_000;

/// The series that this node has rejected recently, kept in a current and a previous generation so
/// that old entries expire.
#[derive(Debug, Default)]
pub(crate) struct RejectedSeriesLog {
    generations: [HashSet<u64>; 2],
    started_ms: i64,
}

fn hash_tenant_and_labels_of_new_series(batch: &ShardBatch, position: usize) -> Option<u64> {
    match batch.series.get(position)? {
        // The placement key includes the tenant, so equal labels of different tenants get different
        // keys.
        ShardSeries::New { labels, key } => Some(labels.hash128() as u64 ^ key),
        ShardSeries::Known(_) => None,
    }
}

impl RejectedSeriesLog {
    /// Remembers that a limit rejected the series at the `rejected` positions of `batch`. Returns
    /// the positions of the series that are admitted now but were rejected in an earlier batch.
    pub(super) fn record_rejections_and_find_readmitted_series(
        &mut self,
        batch: &ShardBatch,
        rejected: &[usize],
        now_ms: i64,
    ) -> Vec<usize> {
        if self.generations[0].len() >= GENERATION_SIZE || now_ms - self.started_ms > GENERATION_MS
        {
            self.generations[1] = std::mem::take(&mut self.generations[0]);
            self.started_ms = now_ms;
        }
        if batch.is_delta || rejected.is_empty() && self.generations.iter().all(HashSet::is_empty) {
            return Vec::new();
        }

        // A series that is admitted now stays in the set of previously rejected series, so that it
        // is recognized again if this write fails and is retried.
        let was_rejected = |position: &usize| {
            let is_known = |key: u64| self.generations.iter().any(|keys| keys.contains(&key));
            rejected.binary_search(position).is_err()
                && hash_tenant_and_labels_of_new_series(batch, *position).is_some_and(is_known)
        };
        let admitted = (0..batch.series.len()).filter(was_rejected).collect();
        self.generations[0].extend(
            rejected
                .iter()
                .filter_map(|position| hash_tenant_and_labels_of_new_series(batch, *position)),
        );
        admitted
    }
}

/// Marks the series at `positions` as previously rejected by a limit: their samples without a start
/// timestamp get the sentinel `ADMITTED_LATE`.
pub(super) fn mark_previously_rejected_series(batch: &mut ShardBatch, positions: &[usize]) {
    batch.starts.resize(batch.samples.len(), 0);
    batch.histogram_starts.resize(batch.histograms.len(), 0);
    for position in positions {
        let from = position
            .checked_sub(1)
            .map_or((0, 0), |previous| batch.ends[previous]);
        let until = batch.ends[*position];
        let floats = &mut batch.starts[from.0 as usize..until.0 as usize];
        let histograms = &mut batch.histogram_starts[from.1 as usize..until.1 as usize];
        floats
            .iter_mut()
            .chain(histograms)
            .filter(|start| **start == 0)
            .for_each(|start| *start = ADMITTED_LATE);
    }
}
