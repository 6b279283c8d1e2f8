//! Determines which series have undeleted samples in a range.
//!
//! Indexes are consulted first: the head's index has the time of each series' newest sample, and a
//! completed day's index lists the series of that day. Samples are read only if neither decides it,
//! and never from cold storage.

use std::cell::Cell;
use std::sync::Arc;

use model::digest::Digest;
use model::seam::{Projection, QueryBudget, SelectRequest};
use model::{Failure, Labels, TenantId, TimeRange};
use roaring::RoaringBitmap;

use super::selection::{
    Candidates, LIMIT_GROWTH, SampleLocation, SelectedSeries, corrupt_label_index_error,
};
use crate::head::Tombstone;
use crate::head::source::NO_SERIES;
use crate::index::SeriesIndex;
use crate::memory_charge::MemoryCharge;
use crate::shard::Shard;

impl Shard {
    /// Returns the labels of at most `limit` (0 = unlimited) matching series that have samples in
    /// the range.
    pub(in crate::shard) fn labels_of_series_with_samples(
        &self,
        request: &SelectRequest,
        limit: usize,
    ) -> Result<Vec<Labels>, Failure> {
        let mut count = if limit == 0 { usize::MAX } else { limit };
        loop {
            let has_more = Cell::new(false);
            let candidates = Candidates::First(count, &has_more);
            let labels = self.labels_of_candidates_with_samples(request, candidates, limit)?;
            if !has_more.get() || labels.len() == limit {
                return Ok(labels);
            }
            count = count.saturating_mul(LIMIT_GROWTH);
        }
    }

    fn labels_of_candidates_with_samples(
        &self,
        request: &SelectRequest,
        candidates: Candidates<'_>,
        limit: usize,
    ) -> Result<Vec<Labels>, Failure> {
        let selection = self.selection_lock.read();
        let mut selected = self.select_series(request, candidates, &Projection::default())?;
        let label_bytes: u64 = selected
            .iter()
            .map(|p| p.labels.as_bytes().len() as u64 + 16)
            .sum();
        let charge = MemoryCharge::new(&request.budget, label_bytes)?;

        if selected
            .iter()
            .any(|series| !series.has_samples_for_certain)
        {
            selected.sort_by_key(|series| series.location);
            let unconfirmed = selected
                .iter()
                .filter(|series| !series.has_samples_for_certain)
                .flat_map(SelectedSeries::all_sample_locations);
            let samples = self.sample_reader(unconfirmed.copied(), request, charge)?;
            let mut samples = samples.without_cold_samples();
            drop(selection);
            let mut kept = Vec::with_capacity(selected.len());
            for series in selected {
                if limit != 0 && kept.len() == limit {
                    break;
                }
                let mut has_samples = series.has_samples_for_certain;
                if !has_samples {
                    request.budget.check_cancellation_and_limits()?;
                    for location in series.all_sample_locations() {
                        has_samples =
                            has_samples || samples.has_samples(*location, series.floor)?;
                    }
                }
                if has_samples {
                    kept.push(series);
                }
            }
            selected = kept;
        }

        let mut labels: Vec<Labels> = selected.into_iter().map(|series| series.labels).collect();
        if limit != 0 {
            labels.truncate(limit);
        }
        Ok(labels)
    }

    /// Returns a digest of the labels in the head's index and in the day indexes of the requested
    /// range, whether or not their series have samples in it.
    pub(in crate::shard) fn compute_indexed_labels_digest(
        &self,
        request: &SelectRequest,
    ) -> Result<Digest, Failure> {
        let _selection = self.selection_lock.read();
        let Some((tenant, index)) = self
            .lock_state_unless_reads_blocked()?
            .head
            .tenant_label_index(&request.tenant)
        else {
            return Ok(Digest::default());
        };
        let mut digest = index
            .read_lock_index()
            .label_digest()
            .map_err(|e| corrupt_label_index_error(&e))?;
        for day in self.indexed_days(request.range) {
            request.budget.check_cancellation_and_limits()?;
            for sealed in self.label_indexes_of_day((day, TimeRange::ALL), tenant)? {
                digest.merge(
                    sealed
                        .label_index()
                        .label_digest()
                        .map_err(|e| corrupt_label_index_error(&e))?,
                );
            }
        }
        Ok(digest)
    }

    /// Returns the ids of the head series whose samples were all deleted, by tenant. The caller
    /// must hold `selection_lock` for reading.
    pub(in crate::shard) fn fully_deleted_series(&self) -> Vec<RoaringBitmap> {
        let (mut deleted, candidates, tombstones) = {
            let head = &self.state.read().head;
            let mut candidates: Vec<(u32, u32, SampleLocation)> = Vec::new();
            for (id, source) in head.sources.iter_with_ids() {
                for slot in &source.slots_with_newest_deleted {
                    let sid = source.slots.get(*slot as usize).map(|slot| slot.series);
                    if let Some(sid) = sid.filter(|sid| *sid != NO_SERIES) {
                        let location = SampleLocation {
                            source: id,
                            slot: *slot,
                            reference: head.series.series_ref(sid),
                        };
                        candidates.push((source.tenant, sid, location));
                    }
                }
            }
            (
                vec![RoaringBitmap::new(); head.tenants.len()],
                candidates,
                Arc::clone(&head.tombstones),
            )
        };
        if candidates.is_empty() {
            return deleted;
        }

        let range = TimeRange::ALL;
        let budget = QueryBudget::unlimited();
        let request = SelectRequest {
            tenant: TenantId::anonymous(),
            matchers: Vec::new(),
            range,
            budget,
        };
        let charge = MemoryCharge::new(&request.budget, 0);
        let locations = candidates.iter().map(|(.., location)| *location);
        let Ok(samples) = charge.and_then(|charge| self.sample_reader(locations, &request, charge))
        else {
            return deleted;
        };
        let mut samples = samples.without_cold_samples();

        let full_deletions: Vec<&Tombstone> = tombstones
            .iter()
            .filter(|t| t.range == TimeRange::ALL)
            .collect();
        for (tenant, sid, location) in &candidates {
            let is_fully_deleted = full_deletions
                .iter()
                .any(|t| t.refs.binary_search(&location.reference).is_ok());
            // A series whose samples cannot be read counts as not deleted.
            if is_fully_deleted || matches!(samples.has_samples(*location, i64::MIN), Ok(false)) {
                deleted[*tenant as usize].insert(*sid);
            }
        }
        deleted
    }
}
