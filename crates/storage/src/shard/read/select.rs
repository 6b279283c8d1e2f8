//! Reads a shard. A select picks series by the label indexes and visits them in order of source and slot, so each group of
//! 64 neighbours is fetched from the database once. It joins the stored data with the sealed pages, the open tile and the
//! out-of-order rows in memory. The first value at a timestamp wins.
//!
//! The in-memory data is captured under one short lock when the select begins, and the database is read afterwards. Data
//! that a flush moves meanwhile is therefore seen twice, never missed, and the join deduplicates it.

use std::sync::Arc;

use hashbrown::HashMap;
use model::histogram::ResetHint;
use model::seam::{
    Projection, QueryBudget, SelectRequest, SeriesData, SeriesExemplars, SeriesIter, SeriesSource, Terms,
};
use model::{
    Exemplar, Failure, Histogram, Labels, LogIndex, MetricMetadata, StringSet, TenantId, TimeRange, is_stale,
};

use super::page_cache::StoredPages;
use super::pick::{SampleLocation, SelectedSeries, clip, overlaps};
use crate::StorageError;
use crate::head::Tombstone;
use crate::head::extras::Extras;
use crate::head::out_of_order::{OutOfOrderSample, OutOfOrderSamples};
use crate::head::source::{ClosedTile, LazyPage, OpenSamples, SealedPage, Source};
use crate::head::tile::Tile;
use crate::page::{PageScratch, Precedence, SharedPage, join, slot_bit};
use crate::shard::Shard;

/// A view of a shard for queries.
#[derive(Debug)]
pub(in crate::shard) struct Reader(pub(in crate::shard) Arc<Shard>);

/// Source and group, and the bits of the slots that are to be read there.
type Wanted = ((u32, u32), u64);

/// What is in memory of a source.
#[derive(Debug, Default)]
struct Memory {
    tile: Option<Arc<Tile>>,
    extras: Option<Arc<Extras>>,
    /// With their groups.
    sealed: Vec<(u32, Arc<LazyPage>)>,
    closed: Vec<ClosedTile>,
    late: Option<Arc<OutOfOrderSamples>>,
    /// Of `late`, made when the source is first read: by slot and time, the lowest sequence at each time.
    sorted_late: Vec<OutOfOrderSample>,
}

impl Memory {
    /// With the pages in `range` of `groups` (ascending).
    fn of(source: &Source, groups: &[Wanted], range: TimeRange) -> Self {
        let is_wanted = |page: &&SealedPage| {
            page.min_time <= range.until
                && page.max_time > range.after
                && groups.binary_search_by_key(&page.group, |((_, group), _)| *group).is_ok()
        };
        Self {
            tile: source.tile.clone(),
            extras: source.extras.clone(),
            sealed: source
                .sealed
                .iter()
                .filter(is_wanted)
                .map(|page| (page.group, Arc::clone(&page.content)))
                .collect(),
            closed: source.closed.clone(),
            late: source.late.clone(),
            sorted_late: Vec::new(),
        }
    }

    /// The samples that are on no page, oldest first.
    fn unsealed(&self) -> impl Iterator<Item = OpenSamples<'_>> {
        self.closed.iter().map(ClosedTile::open).chain(self.open())
    }

    /// The samples of the open tile.
    fn open(&self) -> Option<OpenSamples<'_>> {
        self.tile.as_ref().map(|tile| OpenSamples { tile, extras: self.extras.as_deref() })
    }

    fn sort_late(&mut self) {
        if let Some(late) = self.late.take() {
            self.sorted_late = late.all().to_vec();
            self.sorted_late.sort_by_key(|s| (s.slot, s.timestamp, s.sequence));
            self.sorted_late.dedup_by_key(|s| (s.slot, s.timestamp));
        }
    }

    fn late_of(&self, slot: u32) -> &[OutOfOrderSample] {
        let from = self.sorted_late.partition_point(|s| s.slot < slot);
        let len = self.sorted_late[from..].partition_point(|s| s.slot == slot);
        &self.sorted_late[from..from + len]
    }
}

impl SeriesSource for Reader {
    fn select<'a>(&'a self, request: &SelectRequest) -> Result<Box<dyn SeriesIter + 'a>, Failure> {
        self.select_projected(request, &Projection::default())
    }

    fn select_projected<'a>(
        &'a self,
        request: &SelectRequest,
        projection: &Projection,
    ) -> Result<Box<dyn SeriesIter + 'a>, Failure> {
        let _picking = self.0.begin_picking(request)?;
        let mut picks = self.0.pick(request, None, projection)?;
        let charged: u64 =
            picks.iter().map(|p| (p.labels.as_bytes().len() + size_of::<SelectedSeries>()) as u64).sum();
        let charge = Charge::new(&request.budget, charged)?;
        // A cursor over the database costs more than most small selects: many shards have nothing, or all of it at hand.
        let mut samples = None;
        if picks.iter().any(|pick| pick.newest.is_none()) {
            request.budget.check_after(picks.len())?;
            picks.sort_unstable_by_key(|pick| pick.place);
            request.budget.check_after(picks.len())?;
            let places = picks.iter().filter(|pick| pick.newest.is_none()).flat_map(SelectedSeries::places);
            samples = Some(self.0.samples(places.copied(), request, Charge::new(&request.budget, 0)?)?);
        }
        Ok(Box::new(Walk { shard: &self.0, samples, picks: picks.into_iter(), charge }))
    }

    fn announces_waits(&self) -> bool {
        true
    }

    fn series(&self, request: &SelectRequest, limit: usize) -> Result<Vec<Labels>, Failure> {
        self.0.series_with_data(request, limit)
    }

    fn label_names(&self, request: &SelectRequest, limit: usize) -> Result<Vec<String>, Failure> {
        Terms::Names.sorted(self, request, limit).map(|all| Vec::from(&all))
    }

    fn label_values(
        &self,
        request: &SelectRequest,
        name: &str,
        limit: usize,
    ) -> Result<Vec<String>, Failure> {
        Terms::ValuesOf(name).sorted(self, request, limit).map(|all| Vec::from(&all))
    }

    fn announce_terms(&self, request: &SelectRequest, terms: Terms<'_>) -> Result<(), Failure> {
        self.0.announce_terms(request, terms)
    }

    fn add_terms(
        &self,
        request: &SelectRequest,
        terms: Terms<'_>,
        _limit: usize,
        found: &mut StringSet,
    ) -> Result<(), Failure> {
        self.0.add_terms(request, terms, found)
    }

    fn digest(&self, request: &SelectRequest) -> Result<model::digest::Digest, Failure> {
        self.0.label_digest(request)
    }

    fn exemplars(&self, request: &SelectRequest) -> Result<Vec<SeriesExemplars>, Failure> {
        let _picking = self.0.picking.read();
        let (of_series, bytes) = {
            let state = self.0.readable()?;
            let head = &state.head;
            let Some(tenant) = head.find_tenant(request.tenant.as_str()) else { return Ok(Vec::new()) };
            let mut of_series: HashMap<u64, Vec<Exemplar>> = HashMap::new();
            let mut bytes = 0;
            for numbered in head.exemplars.in_range(tenant, clip(head, request.range)) {
                bytes += (size_of::<Exemplar>() + numbered.exemplar.labels.as_bytes().len()) as u64;
                of_series.entry(numbered.reference).or_default().push(numbered.exemplar.clone());
            }
            (of_series, bytes)
        };
        let _charge = Charge::new(&request.budget, bytes)?;
        request.budget.check()?;
        // An exemplar may be newer than the newest sample of its series.
        let picks =
            self.0.pick(request, Some(&of_series.keys().copied().collect()), &Projection::default())?;
        let mut all: Vec<SeriesExemplars> = picks
            .into_iter()
            .map(|pick| {
                let found = pick.places().filter_map(|place| of_series.get(&place.reference));
                let mut exemplars: Vec<Exemplar> = found.flatten().cloned().collect();
                exemplars.sort_by_key(|e| e.timestamp);
                SeriesExemplars { labels: pick.labels, exemplars }
            })
            .collect();
        all.sort_unstable_by(|a, b| a.labels.cmp(&b.labels));
        Ok(all)
    }

    fn metadata(&self, tenant: &TenantId, family: Option<&str>) -> Result<Vec<MetricMetadata>, Failure> {
        let state = self.0.readable()?;
        let head = &state.head;
        let Some(tenant) = head.find_tenant(tenant.as_str()) else { return Ok(Vec::new()) };
        Ok(match family {
            Some(family) => head.metadata.of_family(tenant, family).to_vec(),
            None => head.metadata.of_tenant(tenant).cloned().collect(),
        })
    }
}

/// Memory of a query, given back when it ends.
pub(in crate::shard) struct Charge {
    budget: Arc<QueryBudget>,
    bytes: u64,
}

impl Charge {
    pub(in crate::shard) fn new(budget: &Arc<QueryBudget>, bytes: u64) -> Result<Self, Failure> {
        let charge = Self { budget: Arc::clone(budget), bytes };
        charge.budget.charge(bytes)?;
        Ok(charge)
    }

    fn set(&mut self, base: u64, bytes: u64) -> Result<(), Failure> {
        let wanted = base + bytes;
        if wanted > self.bytes {
            let more = wanted - self.bytes;
            self.bytes = wanted;
            return self.budget.charge(more);
        }
        self.budget.release(self.bytes - wanted);
        self.bytes = wanted;
        Ok(())
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.budget.release(self.bytes);
    }
}

/// A page of the group at hand.
struct OpenPage {
    page: SharedPage,
    scratch: PageScratch,
}

/// The pages of 64 neighbouring slots.
#[derive(Default)]
struct Group {
    of: Option<Wanted>,
    /// In order, then late; each by time.
    pages: Vec<OpenPage>,
    bytes: u64,
    /// Of the pages of groups before; that of the oldest page last.
    spare: Vec<PageScratch>,
}

impl Group {
    fn add(&mut self, page: SharedPage) {
        let mut scratch = self.spare.pop().unwrap_or_default();
        scratch.reset();
        self.pages.push(OpenPage { page, scratch });
    }
}

/// Reads the samples of series in a range.
pub(in crate::shard) struct Samples<'a> {
    shard: &'a Shard,
    stored: StoredPages<'a>,
    /// Ascending.
    groups: Vec<Wanted>,
    days: Vec<i64>,
    range: TimeRange,
    memory: HashMap<u32, Memory>,
    /// By ref.
    tombstones: HashMap<u64, Vec<(u64, TimeRange)>>,
    group: Group,
    charge: Charge,
    parts: Vec<(Precedence, SeriesData)>,
}

/// Walks the picked series.
struct Walk<'a> {
    shard: &'a Shard,
    /// `None` where no pick needs it.
    samples: Option<Samples<'a>>,
    picks: std::vec::IntoIter<SelectedSeries>,
    /// For the picks.
    charge: Charge,
}

impl SeriesIter for Walk<'_> {
    fn next_series(&mut self, out: &mut SeriesData) -> Result<bool, Failure> {
        out.clear();
        let Some(pick) = self.picks.next() else {
            // What was read while it was found to be wrong is no answer.
            drop(self.shard.readable()?);
            return Ok(false);
        };
        self.charge.budget.check()?;
        let (Some(samples), None) = (&mut self.samples, pick.newest) else {
            out.stamps.extend(pick.newest.map(|(stamp, _)| stamp));
            out.values.extend(pick.newest.map(|(_, value)| value));
            out.labels = pick.labels;
            return Ok(true);
        };
        samples.read_place(pick.place, out)?;
        if !pick.more.is_empty() {
            let mut all = vec![(Precedence::in_order(LogIndex(0)), std::mem::take(out))];
            for (rank, place) in (1..).zip(&pick.more) {
                let mut part = SeriesData::default();
                samples.read_place(*place, &mut part)?;
                all.push((Precedence::in_order(LogIndex(rank)), part));
            }
            join(&all, out);
        }
        self.charge.budget.spend(out.stamps.len() as u64)?;
        if !out.histograms.is_empty() {
            self.charge.budget.may_wait()?;
            tell_resets(out);
        }
        out.labels = pick.labels;
        Ok(true)
    }
}

impl Shard {
    /// Gets ready to read the samples of series at `places` in the request's range, as they are now. To be called while
    /// `picking` is held for reading.
    pub(in crate::shard) fn samples(
        &self,
        places: impl Iterator<Item = SampleLocation>,
        request: &SelectRequest,
        charge: Charge,
    ) -> Result<Samples<'_>, Failure> {
        let (mut groups, mut refs): (Vec<Wanted>, Vec<u64>) =
            places.map(|p| ((p.group(), slot_bit(p.slot)), p.reference)).unzip();
        groups.sort_unstable_by_key(|(group, _)| *group);
        groups.dedup_by(|next, kept| {
            kept.1 |= if next.0 == kept.0 { next.1 } else { 0 };
            next.0 == kept.0
        });
        groups.shrink_to_fit();
        let (memory, all_tombstones, range, stored) = {
            let state = self.readable()?;
            let head = &state.head;
            let known = groups.chunk_by(|a, b| a.0.0 == b.0.0).filter_map(|groups| {
                let source = groups.first()?.0.0;
                Some((source, Memory::of(head.sources.get(source as usize)?, groups, request.range)))
            });
            let memory: HashMap<u32, Memory> = known.collect();
            // Made before the state may change: state that is taken over from another node replaces pages too.
            let stored = StoredPages::new(self, Arc::clone(&state.spans));
            (memory, head.tombstones.clone(), clip(head, request.range), stored)
        };
        let mut tombstones: HashMap<u64, Vec<(u64, TimeRange)>> = HashMap::new();
        let about: Vec<&Tombstone> = all_tombstones.iter().filter(|t| overlaps(t.range, range)).collect();
        if !about.is_empty() {
            refs.sort_unstable();
            for Tombstone { index, range, refs: gone } in about {
                let (few, many) =
                    if gone.len() < refs.len() { (&gone[..], &refs[..]) } else { (&refs[..], &gone[..]) };
                for reference in few.iter().filter(|reference| many.binary_search(reference).is_ok()) {
                    tombstones.entry(*reference).or_default().push((*index, *range));
                }
            }
        }
        Ok(Samples {
            shard: self,
            stored,
            groups,
            days: self.days_in(range),
            range,
            memory,
            tombstones,
            group: Group::default(),
            charge,
            parts: Vec::new(),
        })
    }
}

impl Samples<'_> {
    /// Whether a place has a sample in the range that is no staleness marker.
    pub(in crate::shard) fn has_any(&mut self, place: SampleLocation) -> Result<bool, Failure> {
        self.open_group(place)?;
        let range = self.range;
        if !self.tombstones.contains_key(&place.reference) {
            let is_whole =
                |page: &SharedPage| page.min_time() > range.after && page.max_time() <= range.until;
            // One row may be a staleness marker, two are not.
            let has_rows = |open: &OpenPage| {
                let series = || open.page.find(place.slot).and_then(|at| open.page.series().nth(at));
                is_whole(&open.page) && series().is_some_and(|series| series.rows > 1)
            };
            if self.group.pages.iter().any(has_rows) {
                return Ok(true);
            }
        }
        let mut data = SeriesData::default();
        self.read_place(place, &mut data)?;
        let mut histograms = data.histograms.iter().peekable();
        Ok((0u32..).zip(&data.values).any(|(row, value)| match histograms.next_if(|(at, _)| *at == row) {
            Some((_, histogram)) => !histogram.is_stale(),
            None => !is_stale(*value),
        }))
    }

    /// Appends the samples of one place.
    fn read_place(&mut self, place: SampleLocation, out: &mut SeriesData) -> Result<(), Failure> {
        self.open_group(place)?;
        self.group.pages.iter().for_each(|open| open.page.prefetch(place.slot));
        let memory = self.memory.get(&place.source);
        let has_late = memory.is_some_and(|m| !m.late_of(place.slot).is_empty())
            || self.group.pages.iter().any(|p| p.page.meta().late && p.page.find(place.slot).is_some());
        let closed = self.range.after.saturating_add(1)..=self.range.until;
        if !has_late && !self.tombstones.contains_key(&place.reference) {
            let mut apart = true;
            for open in &mut self.group.pages {
                let Some(at) = open.page.find(place.slot) else { continue };
                let before = out.stamps.len();
                read_page(self.shard, place, open, at, self.range, out)?;
                apart &= is_apart(out, before);
            }
            for open in memory.into_iter().flat_map(Memory::unsealed) {
                let before = out.stamps.len();
                open.series(place.slot, &closed, out);
                apart &= is_apart(out, before);
            }
            if apart {
                return Ok(());
            }
        }
        self.join_place(place, out)
    }

    /// The same where parts overlap, late rows or deletions are to be heeded.
    fn join_place(&mut self, place: SampleLocation, out: &mut SeriesData) -> Result<(), Failure> {
        self.parts.clear();
        let nothing = Vec::new();
        let masks = self.tombstones.get(&place.reference).unwrap_or(&nothing);
        for open in &mut self.group.pages {
            let Some(at) = open.page.find(place.slot) else { continue };
            let meta = open.page.meta();
            let mut part = SeriesData::default();
            read_page(self.shard, place, open, at, self.range, &mut part)?;
            for (_, range) in masks.iter().filter(|(index, _)| meta.last_sequence.0 <= *index) {
                mask(&mut part, *range);
            }
            self.parts.push((meta.precedence(), part));
        }
        if let Some(memory) = self.memory.get(&place.source) {
            let closed = self.range.after.saturating_add(1)..=self.range.until;
            for tile in &memory.closed {
                let mut part = SeriesData::default();
                tile.open().series(place.slot, &closed, &mut part);
                for (_, range) in masks.iter().filter(|(index, _)| tile.sequence <= *index) {
                    mask(&mut part, *range);
                }
                self.parts.push((tile.meta().precedence(), part));
            }
            if let Some(open) = memory.open() {
                let mut part = SeriesData::default();
                open.series(place.slot, &closed, &mut part);
                self.parts.push((Precedence::in_order(LogIndex(u64::MAX)), part));
            }
            let mut part = SeriesData::default();
            for sample in memory.late_of(place.slot).iter().filter(|s| closed.contains(&s.timestamp)) {
                sample.append_to(&mut part);
            }
            // What is in memory came after every late page.
            self.parts.push((Precedence::late(LogIndex(u64::MAX)), part));
        }
        join(&self.parts, out);
        Ok(())
    }

    /// Fetches the pages of a place's group, in memory and stored, that overlap the range.
    fn open_group(&mut self, place: SampleLocation) -> Result<(), Failure> {
        let (of @ (source, group), own) = (place.group(), slot_bit(place.slot));
        if self.group.of.is_some_and(|(open, slots)| open == of && slots & own != 0) {
            return Ok(());
        }
        let others = self.groups.binary_search_by_key(&of, |(group, _)| *group);
        let slots = own | others.map_or(0, |at| self.groups[at].1);
        self.group.of = None;
        self.group.spare.extend(self.group.pages.drain(..).rev().map(|open| open.scratch));
        let base = self.charge.bytes - self.group.bytes;
        self.group.bytes = 0;
        self.charge.set(base, 0)?;
        for day in &self.days {
            self.stored.visit((*day, of), slots, self.range, &self.charge.budget, |page| {
                self.group.bytes += page.bytes().len() as u64;
                self.group.add(Arc::clone(page));
            })?;
        }
        if let Some(memory) = self.memory.get_mut(&source) {
            if memory.late.is_some() || memory.extras.is_some() {
                self.charge.budget.may_wait()?;
            }
            memory.sort_late();
            for (_, page) in memory.sealed.iter().filter(|(of, _)| *of == group) {
                self.group.add(page.open().map_err(|e| self.shard.damaged("page in memory", e.to_string()))?);
            }
        }
        self.group
            .pages
            .sort_by_key(|open| (open.page.meta().late, open.page.min_time(), open.page.max_time()));
        self.charge.set(base, self.group.bytes)?;
        self.group.of = Some((of, slots));
        Ok(())
    }
}

fn read_page(
    shard: &Shard,
    place: SampleLocation,
    open: &mut OpenPage,
    at: usize,
    range: TimeRange,
    out: &mut SeriesData,
) -> Result<(), Failure> {
    open.page.read(at, range, &mut open.scratch, out).map(|_| ()).map_err(|e| {
        let name = format!("page of source {}, slot {}", place.source, place.slot);
        shard.damaged(&name, e.to_string()).into()
    })
}

/// Says of each histogram what is known about a counter reset before it ([`Histogram::hint_after`]). Of the first one that is what
/// was known when it was stored, since the sample before it is not at hand.
fn tell_resets(out: &mut SeriesData) {
    let mut previous: Option<(u32, Arc<Histogram>)> = None;
    for (row, histogram) in &mut out.histograms {
        let before = previous.take().filter(|(at, _)| at + 1 == *row);
        let hint = match histogram.reset_hint {
            ResetHint::NotReset if *row == 0 => ResetHint::NotReset,
            _ => histogram.hint_after(before.as_ref().map(|(_, before)| &**before)),
        };
        if histogram.reset_hint != hint {
            Arc::make_mut(histogram).reset_hint = hint;
        }
        previous = Some((*row, Arc::clone(histogram)));
    }
}

fn is_apart(out: &SeriesData, before: usize) -> bool {
    before == 0 || before == out.stamps.len() || out.stamps[before - 1] < out.stamps[before]
}

/// Takes the samples in `range` out of `part`.
fn mask(part: &mut SeriesData, range: TimeRange) {
    let keep: Vec<bool> = part.stamps.iter().map(|t| !range.contains(*t)).collect();
    if keep.iter().all(|k| *k) {
        return;
    }
    let mut kept = SeriesData::default();
    let mut histograms = part.histograms.iter().peekable();
    for (row, keep) in (0u32..).zip(&keep) {
        let histogram = histograms.next_if(|(at, _)| *at == row);
        if *keep {
            if let Some((_, histogram)) = histogram {
                kept.histograms.push((kept.stamps.len() as u32, Arc::clone(histogram)));
            }
            kept.stamps.push(part.stamps[row as usize]);
            kept.values.push(part.values[row as usize]);
            if !part.starts.is_empty() {
                kept.starts.push(part.starts[row as usize]);
            }
        }
    }
    *part = kept;
}

impl Shard {
    /// Counts damage and makes an error of it.
    pub(in crate::shard) fn damaged(&self, what: &str, message: String) -> StorageError {
        self.metrics.corruptions.inc();
        let error = StorageError::corrupt(format!("shard {}: {what}", self.id), message);
        self.damage.lock().get_or_insert_with(|| error.to_string());
        error
    }
}
