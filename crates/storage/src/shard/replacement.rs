//! Replaces stored samples without showing a gap to queries.
//!
//! A replacement consists of a deletion, an ordinary write, and an entry that ends it. Reads of the
//! affected samples wait from the first entry to the last. Both special entries are deletions whose
//! last ref is a marker that no series has.

use std::sync::Arc;
use std::time::Duration;

use model::seam::{QueryBudget, SelectRequest};
use model::{Failure, Labels, Matcher, TenantId, TimeRange};
use parking_lot::{Condvar, Mutex, RwLockReadGuard};

use super::read::selection::ranges_overlap;
use super::{Shard, State};
use crate::StorageError;
use crate::entry::Decision;
use crate::head::Tombstone;
use crate::index::{IndexError, SeriesIndex};

/// The bit that distinguishes the marker of a sample replacement from a series ref in a deletion's
/// list of series refs.
const MARKER_BIT: u64 = 1 << 63;
/// The bit that distinguishes the end marker of a sample replacement from its begin marker.
const END_BIT: u64 = 1;
/// How often a read that waits for a sample replacement checks its deadline.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The number of polls after which a read that waits for deleted samples to be replaced assumes
/// that their writer has failed. Reads then miss the deleted samples until the next writer repeats
/// the replacement.
const MAX_POLLS: usize = 250;

fn sample_replacement_begin_marker(id: u64) -> u64 {
    MARKER_BIT | id << 1
}

impl Tombstone {
    /// Returns whether the tombstone deletes samples that are about to be rewritten with new
    /// values, rather than being an ordinary deletion.
    pub(crate) fn is_sample_replacement(&self) -> bool {
        self.refs.last().is_some_and(|last| last & MARKER_BIT != 0)
    }

    /// Returns the refs of the tombstone's series, without the replacement marker.
    pub(crate) fn series_refs(&self) -> &[u64] {
        &self.refs[..self.refs.len() - usize::from(self.is_sample_replacement())]
    }
}

/// Returns whether a deletion with these refs deletes nothing and only marks the end of a sample
/// replacement.
pub(crate) fn is_sample_replacement_end_marker(refs: &[u64]) -> bool {
    matches!(refs, [marker] if marker & (MARKER_BIT | END_BIT) == MARKER_BIT | END_BIT)
}

/// The sample replacements that have deleted the old samples but may not have written the new ones
/// yet. Not part of the replicated state.
#[derive(Debug, Default)]
pub(super) struct PendingReplacements {
    markers: Mutex<Vec<u64>>,
    ended: Condvar,
}

impl PendingReplacements {
    /// Records that a sample replacement begins or ends, if the last series ref of an applied
    /// deletion, `last_ref`, is such a begin or end marker.
    pub(super) fn update_pending_sample_replacements(&self, last_ref: u64) {
        if is_sample_replacement_end_marker(&[last_ref]) {
            self.end_sample_replacement(last_ref & !END_BIT);
        } else if last_ref & MARKER_BIT != 0 {
            self.markers.lock().push(last_ref);
        }
    }

    fn end_sample_replacement(&self, marker: u64) {
        self.markers.lock().retain(|pending| *pending != marker);
        self.ended.notify_all();
    }

    /// Returns the marker that identifies an unfinished sample replacement which affects a read of
    /// the series `refs` in `range`.
    fn find_replacement_blocking_read(
        &self,
        tombstones: &[Tombstone],
        refs: &[u64],
        range: TimeRange,
    ) -> Option<u64> {
        let markers = self.markers.lock().clone();
        markers.into_iter().find(|marker| {
            tombstones.iter().any(|tombstone| {
                tombstone.refs.last() == Some(marker)
                    && ranges_overlap(tombstone.range, range)
                    && refs
                        .iter()
                        .any(|reference| tombstone.refs.binary_search(reference).is_ok())
            })
        })
    }

    /// Blocks until the sample replacement identified by `marker` ends or times out.
    fn wait_for_sample_replacement_end(
        &self,
        marker: u64,
        budget: &QueryBudget,
    ) -> Result<(), Failure> {
        budget.fail_if_blocking_is_forbidden()?;
        let mut polls = 0;
        let mut markers = self.markers.lock();
        while markers.contains(&marker) && polls < MAX_POLLS {
            budget.check_cancellation_and_limits()?;
            polls += usize::from(self.ended.wait_for(&mut markers, POLL_INTERVAL).timed_out());
        }
        drop(markers);

        if polls == MAX_POLLS {
            tracing::warn!(
                "a correction of aggregated samples was interrupted; they are missing until it is repeated"
            );
            self.end_sample_replacement(marker);
        }
        Ok(())
    }
}

/// Returns the ordinals (numbers within `index`) of the series whose label set equals one of those
/// in `series`.
fn find_series_with_exact_labels(
    index: &dyn SeriesIndex,
    series: &[Labels],
) -> Result<roaring::RoaringBitmap, IndexError> {
    let mut found = roaring::RoaringBitmap::new();
    for labels in series {
        let matchers: Vec<Matcher> = labels
            .iter()
            .map(|(name, value)| Matcher::equal(name, value))
            .collect();
        for ordinal in index.select_series(&matchers)? {
            if index.get_labels(ordinal)?.as_ref() == Some(labels) {
                found.insert(ordinal);
            }
        }
    }
    Ok(found)
}

impl Shard {
    /// Locks the state for a read, after waiting for pending replacements of the samples that
    /// `request` reads from the series `refs`.
    pub(super) fn read_lock_after_sample_replacements(
        &self,
        refs: &[u64],
        request: &SelectRequest,
    ) -> Result<RwLockReadGuard<'_, State>, Failure> {
        loop {
            let state = self.lock_state_unless_reads_blocked()?;
            let Some(marker) = state.replacements.find_replacement_blocking_read(
                &state.head.tombstones,
                refs,
                request.range,
            ) else {
                return Ok(state);
            };
            let replacements = Arc::clone(&state.replacements);
            drop(state);
            replacements.wait_for_sample_replacement_end(marker, &request.budget)?;
        }
    }

    /// Builds, on the leader, a Raft log entry that deletes the samples of `series` in `range`, and
    /// blocks reads of them until the entry from [`Shard::build_sample_replacement_end_entry`] with
    /// the same `id` is applied.
    pub fn build_sample_replacement_begin_entry(
        &self,
        id: u64,
        tenant: &TenantId,
        series: &[Labels],
        range: TimeRange,
        now_ms: i64,
    ) -> Result<Vec<u8>, StorageError> {
        let mut refs = self.find_series_refs_in_label_indexes(tenant, range, |index| {
            find_series_with_exact_labels(index, series)
        })?;
        refs.push(sample_replacement_begin_marker(id));
        Ok(self.build_leader_decision_entry(now_ms, |_| {
            Some(Decision::Delete {
                refs,
                after: range.after,
                until: range.until,
            })
        }))
    }

    /// Builds, on the leader, the log entry that ends the sample replacement `id` and unblocks
    /// reads.
    pub fn build_sample_replacement_end_entry(&self, id: u64, now_ms: i64) -> Vec<u8> {
        let refs = vec![sample_replacement_begin_marker(id) | END_BIT];
        self.build_leader_decision_entry(now_ms, |_| {
            Some(Decision::Delete {
                refs,
                after: 0,
                until: 0,
            })
        })
    }
}
