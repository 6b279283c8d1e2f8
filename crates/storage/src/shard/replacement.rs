//! Replaces stored samples without showing a gap to queries.
//!
//! A replacement is a deletion, an ordinary write, and an entry that ends it. Reads of the affected samples wait from the first
//! to the last. Both special entries are deletions whose last ref is a marker that no series has, so a version that does not
//! know replacements reaches the same samples.

use std::sync::Arc;
use std::time::Duration;

use model::seam::{QueryBudget, SelectRequest};
use model::{Failure, Labels, Matcher, TenantId, TimeRange};
use parking_lot::{Condvar, Mutex, RwLockReadGuard};

use super::read::pick::overlaps;
use super::{Shard, State};
use crate::StorageError;
use crate::entry::Decision;
use crate::head::Tombstone;
use crate::index::{IndexError, SeriesIndex};

/// Set in every marker.
const MARKER: u64 = 1 << 63;
/// Set in the marker that ends a replacement.
const END: u64 = 1;
/// How often a waiting read checks its deadline.
const POLL: Duration = Duration::from_millis(20);
/// After so many polls the writer is assumed to have died, and reads see the gap until its successor fills it.
const MAX_POLLS: usize = 250;

fn begin_marker(id: u64) -> u64 {
    MARKER | id << 1
}

impl Tombstone {
    /// Whether other samples take the place of those that it hides.
    pub(crate) fn is_replacement(&self) -> bool {
        self.refs.last().is_some_and(|last| last & MARKER != 0)
    }

    /// The refs of its series.
    pub(crate) fn series_refs(&self) -> &[u64] {
        &self.refs[..self.refs.len() - usize::from(self.is_replacement())]
    }
}

/// Whether a deletion with these refs only ends a replacement.
pub(crate) fn ends_replacement(refs: &[u64]) -> bool {
    matches!(refs, [marker] if marker & (MARKER | END) == MARKER | END)
}

/// The replacements whose new samples may be missing. Not part of the replicated state.
#[derive(Debug, Default)]
pub(super) struct PendingReplacements {
    markers: Mutex<Vec<u64>>,
    ended: Condvar,
}

impl PendingReplacements {
    /// Follows an applied deletion with this last ref.
    pub(super) fn follow(&self, last_ref: u64) {
        if ends_replacement(&[last_ref]) {
            self.end(last_ref & !END);
        } else if last_ref & MARKER != 0 {
            self.markers.lock().push(last_ref);
        }
    }

    fn end(&self, marker: u64) {
        self.markers.lock().retain(|pending| *pending != marker);
        self.ended.notify_all();
    }

    /// The marker of one that affects a read of `refs` in `range`.
    fn affecting(&self, tombstones: &[Tombstone], refs: &[u64], range: TimeRange) -> Option<u64> {
        let markers = self.markers.lock().clone();
        markers.into_iter().find(|marker| {
            tombstones.iter().any(|tombstone| {
                tombstone.refs.last() == Some(marker)
                    && overlaps(tombstone.range, range)
                    && refs.iter().any(|reference| tombstone.refs.binary_search(reference).is_ok())
            })
        })
    }

    /// Blocks until the replacement has ended or is given up.
    fn wait(&self, marker: u64, budget: &QueryBudget) -> Result<(), Failure> {
        budget.may_wait()?;
        let mut polls = 0;
        let mut markers = self.markers.lock();
        while markers.contains(&marker) && polls < MAX_POLLS {
            budget.check()?;
            polls += usize::from(self.ended.wait_for(&mut markers, POLL).timed_out());
        }
        drop(markers);

        if polls == MAX_POLLS {
            tracing::warn!(
                "a correction of aggregated samples was interrupted; they are missing until it is repeated"
            );
            self.end(marker);
        }
        Ok(())
    }
}

/// The ordinals of the series that have exactly the labels of one of `series`.
fn find(index: &dyn SeriesIndex, series: &[Labels]) -> Result<roaring::RoaringBitmap, IndexError> {
    let mut found = roaring::RoaringBitmap::new();
    for labels in series {
        let matchers: Vec<Matcher> = labels.iter().map(|(name, value)| Matcher::equal(name, value)).collect();
        for ordinal in index.select(&matchers)? {
            if index.labels(ordinal)?.as_ref() == Some(labels) {
                found.insert(ordinal);
            }
        }
    }
    Ok(found)
}

impl Shard {
    /// The state, as soon as no samples are being replaced that `request` reads of the series `refs`.
    pub(super) fn readable_without_replacement(
        &self,
        refs: &[u64],
        request: &SelectRequest,
    ) -> Result<RwLockReadGuard<'_, State>, Failure> {
        loop {
            let state = self.readable()?;
            let Some(marker) = state.replacements.affecting(&state.head.tombstones, refs, request.range)
            else {
                return Ok(state);
            };
            let replacements = Arc::clone(&state.replacements);
            drop(state);
            replacements.wait(marker, &request.budget)?;
        }
    }

    /// Leader: an entry that deletes the samples of `series` in `range`, and holds back reads of them until the entry of
    /// [`Shard::plan_end_replacement`] with the same `id`.
    pub fn plan_begin_replacement(
        &self,
        id: u64,
        tenant: &TenantId,
        series: &[Labels],
        range: TimeRange,
        now_ms: i64,
    ) -> Result<Vec<u8>, StorageError> {
        let mut refs = self.refs_where(tenant, range, |index| find(index, series))?;
        refs.push(begin_marker(id));
        Ok(self.decide(now_ms, |_| Some(Decision::Delete { refs, after: range.after, until: range.until })))
    }

    /// Leader: an entry that ends a replacement.
    pub fn plan_end_replacement(&self, id: u64, now_ms: i64) -> Vec<u8> {
        let refs = vec![begin_marker(id) | END];
        self.decide(now_ms, |_| Some(Decision::Delete { refs, after: 0, until: 0 }))
    }
}
