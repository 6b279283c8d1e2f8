//! Selects a request's series from the head's label index and the indexes of the sealed days in its
//! range.
//!
//! The shard's lock is held only to look up a few thousand series at a time, because writes wait
//! for it even while the query's thread is descheduled. No series is removed from memory meanwhile
//! (`Shard::selection_lock`), so ids keep referring to the same series.

use std::cell::Cell;

use hashbrown::hash_map::Entry;
use hashbrown::{HashMap, HashSet};
use model::seam::{Projection, SelectRequest};
use model::{Code, Failure, Labels, MatchOp, Matcher, STALE_NAN_BITS, TenantId, TimeRange};
use parking_lot::RwLockReadGuard;
use roaring::RoaringBitmap;

use crate::StorageError;
use crate::day_file::SeriesLocation;
use crate::head::{DAY_MS, Head, Tombstone};
use crate::index::{IndexError, SeriesIndex};
use crate::page::MAX_SERIES;
use crate::shard::{SERIES_PER_LOCK, Shard};

/// The cost of looking up one series and its labels, as an equivalent number of samples read. It is
/// overestimated, so that a query that is too large to run on an async runtime thread moves to a
/// blocking thread early.
const SERIES_LOOKUP_COST: u64 = 192;

/// A request with a limit first checks only that many candidates, and then this many times more
/// until enough of them have samples.
pub(super) const LIMIT_GROWTH: usize = 4;

/// Which of the series that match a request are selected.
#[derive(Clone, Copy)]
pub(in crate::shard) enum Candidates<'a> {
    /// Those that may have samples in the range.
    All,
    /// At most this many from each index. The flag is set if there may be more.
    First(usize, &'a Cell<bool>),
    /// Those with these refs, regardless of their samples.
    Refs(&'a HashSet<u64>),
}

impl Candidates<'_> {
    pub(super) fn limit(self) -> usize {
        match self {
            Self::First(limit, _) => limit,
            Self::All | Self::Refs(_) => usize::MAX,
        }
    }

    pub(super) fn mark_incomplete_if(self, is_incomplete: bool) {
        if let Self::First(_, has_more) = self {
            has_more.set(has_more.get() || is_incomplete);
        }
    }
}

/// Keeps the highest `limit` of `ids`, which are the newest series. Returns whether there were more.
pub(super) fn keep_newest_series(ids: &mut RoaringBitmap, limit: usize) -> bool {
    let surplus = ids.len().saturating_sub(limit as u64);
    if surplus > 0 {
        *ids = ids.iter().rev().take(limit).collect();
    }
    surplus > 0
}

/// Where the samples of a series are stored in a shard: the id of its scrape target (source), its
/// index within that target (slot), and its series ref.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::shard) struct SampleLocation {
    pub(in crate::shard) source: u32,
    pub(in crate::shard) slot: u32,
    pub(in crate::shard) reference: u64,
}

impl SampleLocation {
    #[inline]
    fn from_head_series(head: &Head, sid: u32) -> Self {
        let (source, slot) = head.series.series_location_in_head(sid);
        Self {
            source,
            slot,
            reference: head.series.series_ref(sid),
        }
    }

    pub(super) fn to_source_slot_ref_tuple(self) -> SeriesLocation {
        (self.source, self.slot, self.reference)
    }

    pub(in crate::shard) fn storage_page_group_id(&self) -> (u32, u32) {
        (self.source, self.slot / MAX_SERIES as u32)
    }
}

/// A series selected by a request.
#[derive(Debug)]
pub(in crate::shard) struct SelectedSeries {
    pub(in crate::shard) labels: Labels,
    /// If `labels` may be incomplete and duplicates must be found, the hash of all labels; else 0.
    pub(super) label_set_hash: u128,
    /// Whether the series is in the head and not evicted. No two such series have the same labels.
    is_active: bool,
    pub(in crate::shard) location: SampleLocation,
    /// Further storage locations of the same label set, if the series was evicted from the head and
    /// created again.
    pub(in crate::shard) extra_locations: Vec<SampleLocation>,
    /// Whether the series is known to have a sample in the range. Otherwise its samples must be
    /// read to find out.
    pub(in crate::shard) has_samples_for_certain: bool,
    /// The series' newest sample in the range, if the query needs only that sample and the head has
    /// it without decoding.
    pub(in crate::shard) newest: Option<(i64, f64)>,
    /// The retention floor of the series: samples before this timestamp have expired.
    pub(in crate::shard) floor: i64,
}

impl SelectedSeries {
    /// Creates a selected series whose labels are not known yet.
    pub(super) fn without_labels(location: SampleLocation) -> Self {
        Self {
            labels: Labels::empty(),
            label_set_hash: 0,
            is_active: false,
            location,
            extra_locations: Vec::new(),
            has_samples_for_certain: false,
            newest: None,
            floor: i64::MIN,
        }
    }

    /// Applies the series' retention floor. Returns whether any part of `range` is still retained.
    fn apply_retention_floor(&mut self, floor: i64, range: TimeRange) -> bool {
        if floor > range.after.saturating_add(1) {
            (self.floor, self.has_samples_for_certain, self.newest) = (floor, false, None);
        }
        floor <= range.until
    }

    /// Returns what two series have in common if they have the same labels.
    fn identity(&self) -> (u128, Labels) {
        match self.label_set_hash {
            0 => (0, self.labels.clone()),
            hash => (hash, Labels::empty()),
        }
    }

    /// Adds the locations of `other`, which has the same labels. The oldest ref stays first.
    fn merge(&mut self, other: &Self) {
        for mut location in other.all_sample_locations().copied() {
            if location.reference < self.location.reference {
                std::mem::swap(&mut location, &mut self.location);
            }
            let extra = &mut self.extra_locations;
            let position = extra.partition_point(|it| it.reference < location.reference);
            extra.insert(position, location);
        }
        self.has_samples_for_certain |= other.has_samples_for_certain;
        self.newest = None;
    }

    pub(in crate::shard) fn all_sample_locations(&self) -> impl Iterator<Item = &SampleLocation> {
        std::iter::once(&self.location).chain(&self.extra_locations)
    }
}

/// Whether a series has samples in a range, as far as is known without reading them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::shard) enum Presence {
    Some,
    None,
    Unknown,
}

/// Returns the location of each head series and whether it has samples in `range`. Works in two
/// passes over all series, so that their CPU cache misses overlap.
pub(in crate::shard) fn locate_head_series_and_check_samples_in_range(
    head: &Head,
    sids: impl Iterator<Item = u32>,
    range: TimeRange,
) -> Vec<(SampleLocation, Presence)> {
    let mut located: Vec<_> = sids
        .map(|sid| {
            (
                SampleLocation::from_head_series(head, sid),
                Presence::Unknown,
            )
        })
        .collect();
    located.iter_mut().for_each(|(location, presence)| {
        *presence = check_head_series_has_samples_in_range(head, *location, range)
    });
    located
}

/// Returns whether a head series has samples in `range`, not counting staleness markers.
#[inline]
pub(super) fn check_head_series_has_samples_in_range(
    head: &Head,
    SampleLocation { source, slot, .. }: SampleLocation,
    range: TimeRange,
) -> Presence {
    let source = &head.sources[source];
    let state = &source.slots[slot as usize];
    if state.last_timestamp <= range.after || state.first_timestamp > range.until {
        return Presence::None;
    }
    let has_sample = state.last_timestamp <= range.until
        && state.bits != STALE_NAN_BITS
        && !source.slots_with_newest_deleted.contains(&slot);
    if has_sample {
        Presence::Some
    } else {
        Presence::Unknown
    }
}

/// Returns the newest float sample of a series in the head, or `None` if that sample may be a
/// histogram or have a start timestamp.
fn newest_float_sample_in_head(head: &Head, location: SampleLocation) -> Option<(i64, f64)> {
    let source = &head.sources[location.source];
    let slot = &source.slots[location.slot as usize];
    source
        .extras
        .is_none()
        .then(|| (slot.last_timestamp, f64::from_bits(slot.bits)))
}

/// Returns whether a tombstone may hide samples of series `reference` in `range`.
pub(in crate::shard) fn may_have_deleted_samples(
    tombstones: &[Tombstone],
    reference: u64,
    range: TimeRange,
) -> bool {
    tombstones
        .iter()
        .any(|t| ranges_overlap(t.range, range) && t.refs.binary_search(&reference).is_ok())
}

pub(in crate::shard) fn ranges_overlap(a: TimeRange, b: TimeRange) -> bool {
    a.after < b.until && b.after < a.until
}

/// Returns the time range of a day.
pub(in crate::shard) fn time_range_of_day(day: i64) -> TimeRange {
    let first = day.saturating_mul(DAY_MS);
    TimeRange::from_inclusive_bounds(first, first.saturating_add(DAY_MS - 1))
}

/// Returns whether all of `day` lies within `range`.
pub(in crate::shard) fn is_day_within_range(day: i64, range: TimeRange) -> bool {
    let day = time_range_of_day(day);
    range.after <= day.after && day.until <= range.until
}

/// Returns `range` without the part before the shard's retention floor.
pub(in crate::shard) fn clip_time_range_to_retention(head: &Head, range: TimeRange) -> TimeRange {
    TimeRange {
        after: range.after.max(head.floor.saturating_sub(1)),
        until: range.until,
    }
}

pub(in crate::shard) fn corrupt_label_index_error(error: &IndexError) -> Failure {
    match error {
        IndexError::Load(error) => StorageError::clone(error).into(),
        _ => Failure::new(Code::Corrupt, format!("label index: {error}")),
    }
}

/// Splits a set of series ids into batches of [`SERIES_PER_LOCK`], the number that is looked up
/// while the shard's lock is held once.
pub(in crate::shard) fn split_series_ids_into_batches(
    ids: &RoaringBitmap,
) -> impl Iterator<Item = Vec<u32>> + '_ {
    let mut rest = ids.iter();
    std::iter::from_fn(move || {
        let chunk: Vec<u32> = rest.by_ref().take(SERIES_PER_LOCK).collect();
        (!chunk.is_empty()).then_some(chunk)
    })
}

impl Shard {
    /// Returns the sorted refs of the series of `tenant` that match one of `selectors` (each a list
    /// of matchers) and may have samples in `range`.
    pub(in crate::shard) fn refs_matching_selectors(
        &self,
        tenant: &TenantId,
        selectors: &[Vec<Matcher>],
        range: TimeRange,
    ) -> Result<Vec<u64>, StorageError> {
        self.find_series_refs_in_label_indexes(tenant, range, |index| {
            selectors
                .iter()
                .try_fold(RoaringBitmap::new(), |found, matchers| {
                    Ok(found | index.select_series(matchers)?)
                })
        })
    }

    /// Runs the lookup `find` on the head's index and on each day index that overlaps `range`, and
    /// returns the sorted refs of the series found.
    pub(in crate::shard) fn find_series_refs_in_label_indexes(
        &self,
        tenant: &TenantId,
        range: TimeRange,
        find: impl Fn(&dyn SeriesIndex) -> Result<RoaringBitmap, IndexError>,
    ) -> Result<Vec<u64>, StorageError> {
        let _selection = self.selection_lock.read();
        let corrupt = |error| self.report_index_error(error);
        let Some((tenant, index)) = self.state.read().head.tenant_label_index(tenant) else {
            return Ok(Vec::new());
        };

        let found = find(&*index.read_lock_index()).map_err(corrupt)?;
        let mut refs: Vec<u64> = {
            let series = &self.state.read().head.series;
            found.iter().map(|sid| series.series_ref(sid)).collect()
        };

        for day in self.indexed_days(range) {
            for sealed in self.label_indexes_of_day((day, TimeRange::ALL), tenant)? {
                let found = find(sealed.label_index()).map_err(corrupt)?;
                refs.extend(
                    sealed
                        .series_locations(found)?
                        .into_iter()
                        .map(|(.., reference)| reference),
                );
            }
        }

        refs.sort_unstable();
        refs.dedup();
        Ok(refs)
    }

    /// Takes `selection_lock` for reading. If the selection may be slow even for few series, first
    /// announces blocking work to the query's budget, which ends an attempt to run the query
    /// inline.
    pub(in crate::shard) fn lock_for_series_selection(
        &self,
        request: &SelectRequest,
    ) -> Result<RwLockReadGuard<'_, ()>, Failure> {
        // Only an equality matcher on a non-empty value is cheap; any other may have to scan all
        // values of its label.
        let is_one_posting =
            |matcher: &Matcher| matcher.match_op() == MatchOp::Equal && !matcher.matches_empty();
        let is_quick = || {
            request.matchers.iter().all(is_one_posting)
                && self.selection_lock.try_read().is_some()
                && self.state.try_read().is_some()
                && self.indexed_days(request.range).is_empty()
        };
        if request.budget.is_on_shared_thread() && !is_quick() {
            request.budget.fail_if_blocking_is_forbidden()?;
        }
        Ok(self.selection_lock.read())
    }

    /// Returns the series that match `request`, each label set once: those in the head that may
    /// have samples in its time range, and those in the indexes of the past days that the range
    /// overlaps. The caller must hold `selection_lock` for reading.
    pub(in crate::shard) fn select_series(
        &self,
        request: &SelectRequest,
        candidates: Candidates<'_>,
        projection: &Projection,
    ) -> Result<Vec<SelectedSeries>, Failure> {
        let refs = match candidates {
            Candidates::Refs(refs) => Some(refs),
            Candidates::All | Candidates::First(..) => None,
        };
        let ((tenant, index), range, allowed_ids, tombstones, floors) = {
            let head = &self.lock_state_unless_reads_blocked()?.head;
            let Some(found) = head.tenant_label_index(&request.tenant) else {
                return Ok(Vec::new());
            };
            let allowed_ids: Option<RoaringBitmap> = refs.map(|refs| {
                refs.iter()
                    .filter_map(|reference| head.series.find_any_by_ref(*reference))
                    .collect()
            });
            (
                found,
                clip_time_range_to_retention(head, request.range),
                allowed_ids,
                head.tombstones.clone(),
                head.series_floors.clone(),
            )
        };

        self.fail_if_days_are_pending(range, &request.budget)?;
        let mut ids = index
            .read_lock_index_with_query_budget(&request.budget)?
            .select_series(&request.matchers)
            .map_err(|e| corrupt_label_index_error(&e))?;
        if let Some(allowed_ids) = allowed_ids {
            ids &= allowed_ids;
        }
        candidates.mark_incomplete_if(keep_newest_series(&mut ids, candidates.limit()));
        request
            .budget
            .charge_shared_thread_work(SERIES_LOOKUP_COST * ids.len())?;

        let days = self.indexed_days(range);
        let has_floors =
            floors.highest_retention_floor(&request.tenant) > range.after.saturating_add(1);
        let names = projection.labels.as_deref().filter(|_| !has_floors);

        let mut selected = Vec::with_capacity(usize::try_from(ids.len()).unwrap_or(0));
        let mut found = Vec::with_capacity(selected.capacity().min(SERIES_PER_LOCK));
        let mut selected_ids = Vec::with_capacity(selected.capacity());
        let mut may_have_duplicates = false;
        for chunk in split_series_ids_into_batches(&ids) {
            request
                .budget
                .check_cancellation_and_limits_after_series(chunk.len())?;
            found.clear();
            {
                let head = &self.lock_state_unless_reads_blocked()?.head;
                for (&sid, (location, presence)) in
                    chunk
                        .iter()
                        .zip(locate_head_series_and_check_samples_in_range(
                            head,
                            chunk.iter().copied(),
                            range,
                        ))
                {
                    let presence = if refs.is_some() {
                        Presence::Unknown
                    } else {
                        presence
                    };
                    if presence != Presence::None {
                        let is_active = !head.series.is_evicted(sid);
                        may_have_duplicates |= !is_active;
                        let has_sample = presence == Presence::Some;
                        let newest = if has_sample && projection.newest {
                            newest_float_sample_in_head(head, location)
                        } else {
                            None
                        };
                        found.push((sid, is_active, location, has_sample, newest));
                    }
                }
            }

            selected_ids.extend(found.iter().map(|(sid, ..)| *sid));
            let index = index.read_lock_index_with_query_budget(&request.budget)?;
            index.prefetch_label_pairs(found.iter().map(|(sid, ..)| *sid));
            let mut labels_of = index.series_labels_lookup_fn(names);
            selected.extend(
                found
                    .iter()
                    .map(|&(sid, is_active, location, has_sample, newest)| {
                        let is_certain = has_sample
                            && !may_have_deleted_samples(&tombstones, location.reference, range);
                        SelectedSeries {
                            labels: labels_of(sid),
                            label_set_hash: 0,
                            is_active,
                            location,
                            extra_locations: Vec::new(),
                            has_samples_for_certain: is_certain,
                            newest: newest.filter(|_| is_certain),
                            floor: i64::MIN,
                        }
                    }),
            );
        }

        self.metrics.queried_series.inc_by(selected.len() as u64);
        // Without day files, the indexes add few series. Decoding all their labels is then cheaper
        // than hashing those of the head's series in the way of the indexes.
        let day_names = names.filter(|_| {
            !days.is_empty() && !self.days_with_pages_and_day_files(range).1.is_empty()
        });
        if !days.is_empty() {
            selected = self.add_matching_series_from_day_indexes(
                selected,
                (request, day_names),
                (tenant, candidates),
                (range, days),
                &tombstones,
            )?;
            may_have_duplicates |= selected.len() > selected_ids.len();
        }
        // If some labels are missing, only a hash of all shows which series are the same.
        if may_have_duplicates && names.is_some() && day_names.is_none() {
            let (in_head, in_days) = selected.split_at_mut(selected_ids.len());
            (in_days.iter_mut()).for_each(|series| series.label_set_hash = series.labels.hash128());
            let ids = selected_ids.chunks(SERIES_PER_LOCK);
            for (ids, selected) in ids.zip(in_head.chunks_mut(SERIES_PER_LOCK)) {
                let head = &self.lock_state_unless_reads_blocked()?.head;
                for (sid, series) in ids.iter().zip(selected) {
                    series.label_set_hash = head.series.labels_hash128(*sid);
                }
            }
        } else if may_have_duplicates && names.is_some() {
            let ids = selected_ids.chunks(SERIES_PER_LOCK);
            for (ids, selected) in ids.zip(selected.chunks_mut(SERIES_PER_LOCK)) {
                let index = index.read_lock_index_with_query_budget(&request.budget)?;
                let mut hash_of = index.label_set_hash_fn();
                for (sid, series) in ids.iter().zip(selected) {
                    if series.label_set_hash == 0 {
                        series.label_set_hash = hash_of(*sid);
                    }
                }
            }
        }
        if let Some(refs) = refs {
            selected.retain(|series| refs.contains(&series.location.reference));
        }
        if has_floors {
            selected.retain_mut(|series| {
                series.apply_retention_floor(
                    floors.retention_floor_for_series(&request.tenant, &series.labels),
                    range,
                )
            });
        }
        Ok(if may_have_duplicates {
            merge_duplicate_series(selected)
        } else {
            selected
        })
    }
}

/// Merges selected series that have the same labels. Active series are usually the most, and are
/// only looked up among the others.
fn merge_duplicate_series(mut selected: Vec<SelectedSeries>) -> Vec<SelectedSeries> {
    let count = selected.iter().filter(|series| !series.is_active).count();
    let mut positions = HashMap::with_capacity(count);
    let mut ended: Vec<SelectedSeries> = Vec::with_capacity(count);
    for series in selected.extract_if(.., |series| !series.is_active) {
        match positions.entry(series.identity()) {
            Entry::Occupied(position) => ended[*position.get() as usize].merge(&series),
            Entry::Vacant(position) => {
                position.insert(ended.len() as u32);
                ended.push(series);
            }
        }
    }

    let mut merged = RoaringBitmap::new();
    for series in &mut selected {
        if let Some(position) = positions.get(&series.identity()) {
            series.merge(&ended[*position as usize]);
            merged.insert(*position);
        }
    }
    let others = (0..).zip(ended).filter(|(at, _)| !merged.contains(*at));
    selected.extend(others.map(|(_, series)| series));
    selected
}
