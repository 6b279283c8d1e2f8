//! The series of a time range with their size on disk, for cardinality statistics.

use hashbrown::HashSet;
use model::seam::SelectRequest;
use model::{Failure, TimeRange};
use roaring::RoaringBitmap;

use super::pick::{
    Presence, SampleLocation, chunks, clip, index_failure, is_deleted, is_whole, locate, times_of,
};
use super::samples::Charge;
use crate::head::{Head, day_of};
use crate::index::{LabelTable, SeriesIndex as _};
use crate::shard::Shard;
use crate::shard::compact::merge::is_in_memory;

/// Gets the row of a series, and a function that returns about how many bytes its samples take. That may read from disk.
type SeriesVisitor<'v> =
    dyn FnMut(&LabelTable, &[u32], &mut dyn FnMut() -> Result<u64, Failure>) -> Result<(), Failure> + 'v;

/// Where the series of a row is, and whether it is known to have had a sample in the range.
type Candidate = (SampleLocation, bool);

impl Shard {
    /// Visits each series that matches and has a sample in the range, once, and returns the table of their labels. Blocks.
    pub fn visit_series(
        &self,
        request: &SelectRequest,
        each: &mut SeriesVisitor<'_>,
    ) -> Result<LabelTable, Failure> {
        let picking = self.picking.read();
        let (range, tombstones, floors) = {
            let head = &self.readable()?.head;
            (clip(head, request.range), head.tombstones.clone(), head.series_floors.clone())
        };
        let (table, candidates) = self.candidates(request, range)?;
        let places = candidates.iter().map(|(place, _)| *place);
        let mut samples = self.samples(places, request, Charge::new(&request.budget, 0)?)?;
        drop(picking);
        let start = range.after.saturating_add(1);
        let has_floors = floors.highest(&request.tenant) > start;
        // A series can be in several indexes, and twice in one if it left memory and came back.
        let (mut seen, mut uncertain) = (HashSet::with_capacity(candidates.len()), Vec::new());
        for (at, (place, had_sample)) in candidates.into_iter().enumerate() {
            let row = table.row(at);
            let floor = if has_floors { floors.of(&request.tenant, &table.labels_of(row)) } else { i64::MIN };
            if !had_sample || floor > start || is_deleted(&tombstones, place.reference, range) {
                uncertain.push((place, at, floor));
            } else if seen.insert(table.hash_of(row)) {
                each(&table, row, &mut || samples.stored_bytes(place))?;
            }
        }
        uncertain
            .retain(|(_, at, floor)| *floor <= range.until && !seen.contains(&table.hash_of(table.row(*at))));
        uncertain.sort_unstable_by_key(|(place, ..)| u64::from(place.source) << 32 | u64::from(place.slot));
        for (place, at, floor) in uncertain {
            if samples.has_any(place, floor)? && seen.insert(table.hash_of(table.row(at))) {
                each(&table, table.row(at), &mut || samples.stored_bytes(place))?;
            }
        }
        Ok(table)
    }

    /// The series that match in the head and in the indexes of the days in `range`. `picking` must be held.
    fn candidates(
        &self,
        request: &SelectRequest,
        range: TimeRange,
    ) -> Result<(LabelTable, Vec<Candidate>), Failure> {
        let (mut table, mut candidates, corrupt) = (LabelTable::default(), Vec::new(), |e| index_failure(&e));
        let (index, needs_head) = {
            let head = &self.readable()?.head;
            (head.index_of(&request.tenant), !self.is_sealed_day(head, range))
        };
        let Some((tenant, index)) = index else { return Ok((table, candidates)) };
        if needs_head {
            let ids = index.read().select(&request.matchers).map_err(corrupt)?;
            for part in chunks(&ids) {
                let located = locate(&self.readable()?.head, part.iter().copied(), range);
                let found = part.into_iter().zip(located).filter(|(_, (_, known))| *known != Presence::None);
                candidates.extend(found.clone().map(|(_, (place, known))| (place, known == Presence::Some)));
                let found: RoaringBitmap = found.map(|(id, _)| id).collect();
                table.add_head(&index.read(), &found).map_err(corrupt)?;
            }
        }
        for day in self.indexed_days(range) {
            for index in self.day_indexes(day, tenant)? {
                let ids = index.labels().select(&request.matchers).map_err(corrupt)?;
                let candidate = |(source, slot, reference)| {
                    (SampleLocation { source, slot, reference }, is_whole(day, range))
                };
                candidates.extend(index.locations(&ids)?.into_iter().map(candidate));
                table.add_sealed(index.labels(), &ids).map_err(corrupt)?;
            }
        }
        Ok((table, candidates))
    }

    /// Whether `range` is a day that has no samples outside its file.
    fn is_sealed_day(&self, head: &Head, range: TimeRange) -> bool {
        let day = day_of(range.until);
        range == times_of(day) && !self.days.get(day).has_pages && !is_in_memory(head, day)
    }
}
