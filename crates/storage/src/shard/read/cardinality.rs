//! The series of a time range with their size on disk, for cardinality statistics.

use hashbrown::HashSet;
use model::seam::SelectRequest;
use model::{Failure, TimeRange};
use roaring::RoaringBitmap;

use super::selection::{
    Presence, SampleLocation, clip_time_range_to_retention, corrupt_label_index_error,
    is_day_within_range, locate_head_series_and_check_samples_in_range, may_have_deleted_samples,
    split_series_ids_into_batches, time_range_of_day,
};
use crate::head::{Head, day_number_of_timestamp};
use crate::index::{LabelTable, SeriesIndex as _};
use crate::memory_charge::MemoryCharge;
use crate::shard::Shard;
use crate::shard::compact::merge::head_has_unflushed_samples_of_day;

/// A callback that receives a series' row in the label table, and a function that returns the
/// approximate size of its samples in bytes. That function may read from disk.
type SeriesVisitor<'v> = dyn FnMut(&LabelTable, &[u32], &mut dyn FnMut() -> Result<u64, Failure>) -> Result<(), Failure>
    + 'v;

/// Where the samples of a matching series are stored, and whether the series is known to have had a
/// sample in the queried range.
type Candidate = (SampleLocation, bool);

impl Shard {
    /// Calls `visit` once for each matching series that has a sample in the requested range, and
    /// returns the table of their labels. Blocks the calling thread.
    pub fn visit_series(
        &self,
        request: &SelectRequest,
        visit: &mut SeriesVisitor<'_>,
    ) -> Result<LabelTable, Failure> {
        let selection = self.selection_lock.read();
        let (range, tombstones, floors) = {
            let head = &self.lock_state_unless_reads_blocked()?.head;
            (
                clip_time_range_to_retention(head, request.range),
                head.tombstones.clone(),
                head.series_floors.clone(),
            )
        };

        let (table, candidates) = self.find_candidate_series(request, range)?;
        let locations = candidates.iter().map(|(location, _)| *location);
        let charge = MemoryCharge::new(&request.budget, 0)?;
        let mut samples = (self.sample_reader(locations, request, charge)?).without_cold_samples();
        drop(selection);

        let start = range.after.saturating_add(1);
        let has_floors = floors.highest_retention_floor(&request.tenant) > start;
        // Deduplicate the series: one can be in the label indexes of several days, and twice in one
        // index if it was evicted from the head and created again.
        let mut seen = HashSet::with_capacity(candidates.len());
        let mut uncertain = Vec::new();
        for (row_index, (location, had_sample)) in candidates.into_iter().enumerate() {
            let row = table.series_label_numbers(row_index);
            let floor = if has_floors {
                floors.retention_floor_for_series(&request.tenant, &table.labels_from_numbers(row))
            } else {
                i64::MIN
            };
            if !had_sample
                || floor > start
                || may_have_deleted_samples(&tombstones, location.reference, range)
            {
                uncertain.push((location, row_index, floor));
            } else if seen.insert(table.label_set_hash(row)) {
                visit(&table, row, &mut || samples.series_stored_bytes(location))?;
            }
        }

        uncertain.retain(|(_, row_index, floor)| {
            *floor <= range.until
                && !seen.contains(&table.label_set_hash(table.series_label_numbers(*row_index)))
        });
        uncertain.sort_unstable_by_key(|(location, ..)| {
            u64::from(location.source) << 32 | u64::from(location.slot)
        });
        for (location, row_index, floor) in uncertain {
            if samples.has_samples(location, floor)?
                && seen.insert(table.label_set_hash(table.series_label_numbers(row_index)))
            {
                visit(&table, table.series_label_numbers(row_index), &mut || {
                    samples.series_stored_bytes(location)
                })?;
            }
        }
        Ok(table)
    }

    /// Returns the matching series in the head and in the indexes of the days in `range`. The
    /// caller must hold `selection_lock`.
    fn find_candidate_series(
        &self,
        request: &SelectRequest,
        range: TimeRange,
    ) -> Result<(LabelTable, Vec<Candidate>), Failure> {
        let mut table = LabelTable::default();
        let mut candidates = Vec::new();
        let to_failure = |e| corrupt_label_index_error(&e);
        let (index, needs_head) = {
            let head = &self.lock_state_unless_reads_blocked()?.head;
            (
                head.tenant_label_index(&request.tenant),
                !self.is_sealed_day(head, range),
            )
        };
        let Some((tenant, index)) = index else {
            return Ok((table, candidates));
        };

        if needs_head {
            let ids = index
                .read_lock_index()
                .select_series(&request.matchers)
                .map_err(to_failure)?;
            for chunk in split_series_ids_into_batches(&ids) {
                let located = locate_head_series_and_check_samples_in_range(
                    &self.lock_state_unless_reads_blocked()?.head,
                    chunk.iter().copied(),
                    range,
                );
                let found = chunk
                    .into_iter()
                    .zip(located)
                    .filter(|(_, (_, presence))| *presence != Presence::None);
                candidates.extend(
                    found
                        .clone()
                        .map(|(_, (location, presence))| (location, presence == Presence::Some)),
                );
                let found: RoaringBitmap = found.map(|(id, _)| id).collect();
                table
                    .add_series_from_head_index(&index.read_lock_index(), &found)
                    .map_err(to_failure)?;
            }
        }

        for day in self.indexed_days(range) {
            for index in self.label_indexes_of_day((day, range), tenant)? {
                let ids = index.select_series(request, range)?;
                let candidate = |(source, slot, reference)| {
                    (
                        SampleLocation {
                            source,
                            slot,
                            reference,
                        },
                        is_day_within_range(day, range),
                    )
                };
                candidates.extend(index.series_locations(&ids)?.into_iter().map(candidate));
                table
                    .add_series_from_sealed_index(index.label_index(), &ids)
                    .map_err(to_failure)?;
            }
        }
        Ok((table, candidates))
    }

    /// Returns whether `range` is exactly one day that has no samples outside its day file.
    fn is_sealed_day(&self, head: &Head, range: TimeRange) -> bool {
        let day = day_number_of_timestamp(range.until);
        range == time_range_of_day(day)
            && !self.days.get(day).has_pages
            && !head_has_unflushed_samples_of_day(head, day)
    }
}
