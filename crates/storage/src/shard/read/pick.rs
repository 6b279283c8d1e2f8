//! Selects a request's series from the head's label index and the indexes of the sealed days in its range.
//!
//! The shard's lock is held only to look up a few thousand series at a time, because writes wait for it even while the
//! query's thread is descheduled. No series is evicted meanwhile (`Shard::picking`), so positions keep referring to the same
//! series.

use hashbrown::HashSet;
use model::seam::{Projection, SelectRequest};
use model::{Code, Failure, Labels, MatchOp, Matcher, STALE_NAN_BITS, TenantId, TimeRange};
use parking_lot::RwLockReadGuard;
use roaring::RoaringBitmap;

use crate::StorageError;
use crate::day_file::SeriesLocation;
use crate::head::{DAY_MS, Head, Tombstone};
use crate::index::{IndexError, SeriesIndex};
use crate::page::MAX_SERIES;
use crate::shard::{CHUNK, Shard};

/// What it costs to find a series and its labels, in samples; generous, so that a try in place that will not do ends early.
const SERIES_WORK: u64 = 192;

/// Where samples of a series are.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::shard) struct SampleLocation {
    pub(in crate::shard) source: u32,
    pub(in crate::shard) slot: u32,
    pub(in crate::shard) reference: u64,
}

impl SampleLocation {
    #[inline]
    fn of(head: &Head, sid: u32) -> Self {
        let (source, slot) = head.series.place(sid);
        Self { source, slot, reference: head.series.reference(sid) }
    }

    pub(super) fn in_file(self) -> SeriesLocation {
        (self.source, self.slot, self.reference)
    }

    pub(in crate::shard) fn group(&self) -> (u32, u32) {
        (self.source, self.slot / MAX_SERIES as u32)
    }
}

/// A series that a request picked.
#[derive(Debug)]
pub(in crate::shard) struct SelectedSeries {
    pub(in crate::shard) labels: Labels,
    pub(in crate::shard) place: SampleLocation,
    /// Further places of the same labels: the series left the head and came back.
    pub(in crate::shard) more: Vec<SampleLocation>,
    /// Whether it is known to have a sample in the range; else only its samples tell.
    pub(in crate::shard) sure: bool,
    /// Its newest sample in the range, where only that was asked for and the head has it at hand.
    pub(in crate::shard) newest: Option<(i64, f64)>,
    /// Its samples before this have expired.
    pub(in crate::shard) floor: i64,
}

impl SelectedSeries {
    /// One whose labels are not known yet.
    pub(super) fn at(place: SampleLocation) -> Self {
        Self { labels: Labels::empty(), place, more: Vec::new(), sure: false, newest: None, floor: i64::MIN }
    }

    /// Returns whether anything of `range` is left.
    fn set_floor(&mut self, floor: i64, range: TimeRange) -> bool {
        if floor > range.after.saturating_add(1) {
            (self.floor, self.sure, self.newest) = (floor, false, None);
        }
        floor <= range.until
    }

    pub(in crate::shard) fn places(&self) -> impl Iterator<Item = &SampleLocation> {
        std::iter::once(&self.place).chain(&self.more)
    }
}

/// What is known of a series' samples in a range without reading them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::shard) enum Presence {
    Some,
    None,
    Unknown,
}

/// Where these series of the head are, and what is known of their samples in `range`. Step by step for all, so that their cache
/// misses overlap.
pub(in crate::shard) fn locate(
    head: &Head,
    sids: impl Iterator<Item = u32>,
    range: TimeRange,
) -> Vec<(SampleLocation, Presence)> {
    let mut all: Vec<_> = sids.map(|sid| (SampleLocation::of(head, sid), Presence::Unknown)).collect();
    all.iter_mut().for_each(|(place, known)| *known = presence(head, *place, range));
    all
}

/// Whether a series of the head has samples in `range`, staleness markers aside.
#[inline]
pub(super) fn presence(
    head: &Head,
    SampleLocation { source, slot, .. }: SampleLocation,
    range: TimeRange,
) -> Presence {
    let source = &head.sources[source];
    let state = &source.slots[slot as usize];
    if state.last <= range.after {
        return Presence::None;
    }
    let is_there = state.last <= range.until && state.bits != STALE_NAN_BITS && !source.gone.contains(&slot);
    if is_there { Presence::Some } else { Presence::Unknown }
}

/// The newest sample at a place of the head, unless it may be a histogram or have a start timestamp.
fn newest_float(head: &Head, place: SampleLocation) -> Option<(i64, f64)> {
    let source = &head.sources[place.source];
    let slot = &source.slots[place.slot as usize];
    source.extras.is_none().then(|| (slot.last, f64::from_bits(slot.bits)))
}

/// Whether one of the deletions may hide samples of series `reference` in `range`.
pub(in crate::shard) fn is_deleted(tombstones: &[Tombstone], reference: u64, range: TimeRange) -> bool {
    tombstones.iter().any(|t| overlaps(t.range, range) && t.refs.binary_search(&reference).is_ok())
}

pub(in crate::shard) fn overlaps(a: TimeRange, b: TimeRange) -> bool {
    a.after < b.until && b.after < a.until
}

/// The times of a day.
pub(in crate::shard) fn times_of(day: i64) -> TimeRange {
    let first = day.saturating_mul(DAY_MS);
    TimeRange::closed(first, first.saturating_add(DAY_MS - 1))
}

/// Whether the whole of `day` lies in `range`.
pub(in crate::shard) fn is_whole(day: i64, range: TimeRange) -> bool {
    let day = times_of(day);
    range.after <= day.after && day.until <= range.until
}

/// The range without what retention took.
pub(in crate::shard) fn clip(head: &Head, range: TimeRange) -> TimeRange {
    TimeRange { after: range.after.max(head.floor.saturating_sub(1)), until: range.until }
}

pub(in crate::shard) fn index_failure(error: &IndexError) -> Failure {
    Failure::new(Code::Corrupt, format!("label index: {error}"))
}

/// Cuts a set into parts of [`CHUNK`].
pub(in crate::shard) fn chunks(all: &RoaringBitmap) -> impl Iterator<Item = Vec<u32>> + '_ {
    let mut rest = all.iter();
    std::iter::from_fn(move || {
        let part: Vec<u32> = rest.by_ref().take(CHUNK).collect();
        (!part.is_empty()).then_some(part)
    })
}

impl Shard {
    /// Refs of the series of `tenant` that match one of `selectors` (each a list of matchers) and may have samples in `range`,
    /// ascending.
    pub(in crate::shard) fn refs_matching(
        &self,
        tenant: &TenantId,
        selectors: &[Vec<Matcher>],
        range: TimeRange,
    ) -> Result<Vec<u64>, StorageError> {
        self.refs_where(tenant, range, |index| {
            selectors
                .iter()
                .try_fold(RoaringBitmap::new(), |found, matchers| Ok(found | index.select(matchers)?))
        })
    }

    /// The same for the series that `find` returns for each index.
    pub(in crate::shard) fn refs_where(
        &self,
        tenant: &TenantId,
        range: TimeRange,
        find: impl Fn(&dyn SeriesIndex) -> Result<RoaringBitmap, IndexError>,
    ) -> Result<Vec<u64>, StorageError> {
        let _picking = self.picking.read();
        let damaged = |e: IndexError| self.damaged("label index", e.to_string());
        let Some((tenant, index)) = self.state.read().head.index_of(tenant) else { return Ok(Vec::new()) };
        let found = find(&*index.read()).map_err(damaged)?;
        let mut refs: Vec<u64> = {
            let series = &self.state.read().head.series;
            found.iter().map(|sid| series.reference(sid)).collect()
        };
        for day in self.indexed_days(range) {
            for sealed in self.day_indexes(day, tenant)? {
                let found = find(sealed.labels()).map_err(damaged)?;
                refs.extend(sealed.locations(found)?.into_iter().map(|(.., reference)| reference));
            }
        }
        refs.sort_unstable();
        refs.dedup();
        Ok(refs)
    }

    /// Takes `picking` for reading, and announces what may take long whatever the number of series.
    pub(in crate::shard) fn begin_picking(
        &self,
        request: &SelectRequest,
    ) -> Result<RwLockReadGuard<'_, ()>, Failure> {
        // Any other matcher may have to look at all values of its label.
        let is_one_posting = |matcher: &Matcher| matcher.op() == MatchOp::Equal && !matcher.matches_empty();
        let is_quick = || {
            request.matchers.iter().all(is_one_posting)
                && !self.picking.is_locked_exclusive()
                && !self.state.is_locked_exclusive()
                && self.indexed_days(request.range).is_empty()
        };
        if request.budget.is_in_place() && !is_quick() {
            request.budget.may_wait()?;
        }
        Ok(self.picking.read())
    }

    /// The series that match `request`, each set of labels once, with their labels: those of the head that may have samples
    /// in its range, and those of its sealed days; or of all these only `refs`, whatever their samples. To be called while
    /// `picking` is held for reading.
    pub(in crate::shard) fn pick(
        &self,
        request: &SelectRequest,
        refs: Option<&HashSet<u64>>,
        projection: &Projection,
    ) -> Result<Vec<SelectedSeries>, Failure> {
        let ((tenant, index), range, among, tombstones, floors) = {
            let head = &self.readable()?.head;
            let Some(found) = head.index_of(&request.tenant) else { return Ok(Vec::new()) };
            let among: Option<RoaringBitmap> = refs
                .map(|refs| refs.iter().filter_map(|reference| head.series.by_any_ref(*reference)).collect());
            (found, clip(head, request.range), among, head.tombstones.clone(), head.series_floors.clone())
        };
        let mut ids =
            index.read_within(&request.budget)?.select(&request.matchers).map_err(|e| index_failure(&e))?;
        if let Some(among) = among {
            ids &= among;
        }
        request.budget.spend(SERIES_WORK * ids.len())?;
        let days = self.indexed_days(range);
        let has_floors = floors.highest(&request.tenant) > range.after.saturating_add(1);
        let names = projection.labels.as_deref().filter(|_| days.is_empty() && !has_floors);
        let mut picks = Vec::with_capacity(usize::try_from(ids.len()).unwrap_or(0));
        let mut found = Vec::with_capacity(picks.capacity().min(CHUNK));
        let mut may_repeat = false;
        for part in chunks(&ids) {
            request.budget.check_after(part.len())?;
            found.clear();
            {
                let head = &self.readable()?.head;
                for (&sid, (place, known)) in part.iter().zip(locate(head, part.iter().copied(), range)) {
                    let known = if refs.is_some() { Presence::Unknown } else { known };
                    if known != Presence::None {
                        may_repeat |= head.series.is_evicted(sid);
                        let is_there = known == Presence::Some;
                        let newest =
                            if is_there && projection.newest { newest_float(head, place) } else { None };
                        found.push((sid, place, is_there, newest));
                    }
                }
            }
            if may_repeat && names.is_some() {
                // Only all their labels tell which places are of one series.
                return self.pick(request, refs, &Projection { labels: None, ..*projection });
            }
            let index = index.read_within(&request.budget)?;
            index.prefetch(found.iter().map(|(sid, ..)| *sid));
            let mut labels_of = index.label_reader(names);
            picks.extend(found.iter().map(|&(sid, place, is_there, newest)| {
                let sure = is_there && !is_deleted(&tombstones, place.reference, range);
                SelectedSeries {
                    labels: labels_of(sid),
                    place,
                    more: Vec::new(),
                    sure,
                    newest: newest.filter(|_| sure),
                    floor: i64::MIN,
                }
            }));
        }
        if !days.is_empty() {
            let in_head = picks.len();
            picks = self.add_sealed_series(picks, request, tenant, (range, days), &tombstones)?;
            may_repeat |= picks.len() > in_head;
            picks.retain(|pick| refs.is_none_or(|refs| refs.contains(&pick.place.reference)));
        }
        if has_floors {
            picks.retain_mut(|pick| pick.set_floor(floors.of(&request.tenant, &pick.labels), range));
        }
        Ok(if may_repeat { unite(picks) } else { picks })
    }
}

/// Makes one of picks with the same labels, oldest ref first.
fn unite(mut picks: Vec<SelectedSeries>) -> Vec<SelectedSeries> {
    picks.sort_by(|a, b| {
        (a.labels.as_bytes(), a.place.reference).cmp(&(b.labels.as_bytes(), b.place.reference))
    });
    let mut united: Vec<SelectedSeries> = Vec::with_capacity(picks.len());
    for pick in picks {
        match united.last_mut() {
            Some(last) if last.labels == pick.labels => {
                last.more.push(pick.place);
                last.sure |= pick.sure;
                last.newest = None;
            }
            _ => united.push(pick),
        }
    }
    united
}
