//! Reads the samples of a series: joins day files and stored pages with the sealed pages, the open tile and the out-of-order
//! rows in memory. The first value at a timestamp wins.
//!
//! The in-memory data is captured under one short lock when the select begins, and the disk is read afterwards. Data that a
//! flush or a new day file moves meanwhile is therefore seen twice, never missed, and the join deduplicates it.

use std::sync::Arc;

use hashbrown::HashMap;
use model::seam::{QueryBudget, SelectRequest, SeriesData, Windows};
use model::{Failure, Histogram, LogIndex, TimeRange, is_stale};

use super::page_cache::StoredPages;
use super::pick::{SampleLocation, clip, overlaps, times_of};
use crate::day_file::{DayFile, DayReader};
use crate::head::Tombstone;
use crate::head::extras::Extras;
use crate::head::out_of_order::{OutOfOrderSample, OutOfOrderSamples};
use crate::head::source::{ClosedTile, LazyPage, OpenSamples, SealedPage, Source};
use crate::head::tile::Tile;
use crate::page::{PageScratch, Precedence, SharedPage, join, slot_bit};
use crate::shard::Shard;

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

/// Memory of a query, given back when it ends.
pub(in crate::shard) struct Charge {
    pub(super) budget: Arc<QueryBudget>,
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

/// Charges the decoded samples of the largest series so far: the caller reuses their buffers.
struct DecodedBytes {
    charge: Charge,
    /// Of the current series.
    current: u64,
}

impl DecodedBytes {
    /// Adds the samples of `data` from `row` on.
    fn add(&mut self, data: &SeriesData, row: usize) -> Result<(), Failure> {
        let histograms = data.histograms.iter().rev().take_while(|(at, _)| *at as usize >= row);
        let sizes = histograms
            .map(|(_, h)| size_of::<Histogram>() + 8 * (h.positive_buckets.len() + h.negative_buckets.len()));
        let sample = if data.starts.is_empty() { 16 } else { 24 };
        self.current += ((data.stamps.len() - row) * sample + sizes.sum::<usize>()) as u64;
        if self.current > self.charge.bytes { self.charge.set(0, self.current) } else { Ok(()) }
    }
}

/// A day file in the range, which is opened by its first read.
struct LazyFile {
    file: Arc<DayFile>,
    reader: Option<DayReader>,
}

impl LazyFile {
    /// Whether its day has not expired, and one of the windows touches it.
    fn is_wanted(&self, floor: i64, windows: Option<&Windows>) -> bool {
        let day = times_of(self.file.day);
        day.until >= floor
            && windows.is_none_or(|windows| !windows.has_gaps() || windows.touches(day.after + 1, day.until))
    }

    fn reader(&mut self, charge: &mut Charge) -> Result<&mut DayReader, Failure> {
        match &mut self.reader {
            Some(reader) => Ok(reader),
            unopened => {
                charge.budget.may_wait()?;
                charge.set(charge.bytes, DayReader::MEMORY.min(self.file.record.id.size))?;
                Ok(unopened.insert(DayReader::new(&self.file)?))
            }
        }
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
    /// Those with pages.
    days: Vec<i64>,
    files: Vec<LazyFile>,
    decoded: DecodedBytes,
    range: TimeRange,
    memory: HashMap<u32, Memory>,
    /// By ref.
    tombstones: HashMap<u64, Vec<(u64, TimeRange)>>,
    group: Group,
    charge: Charge,
    parts: Vec<(Precedence, SeriesData)>,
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
        let (memory, all_tombstones, range, stored, (days, files)) = {
            let state = self.readable_without_replacement(&refs, request)?;
            let head = &state.head;
            let known = groups.chunk_by(|a, b| a.0.0 == b.0.0).filter_map(|groups| {
                let source = groups.first()?.0.0;
                Some((source, Memory::of(head.sources.get(source)?, groups, request.range)))
            });
            let memory: HashMap<u32, Memory> = known.collect();
            // Made before the state may change: state that is taken over from another node replaces pages too.
            let stored = StoredPages::new(self, Arc::clone(&state.spans));
            // After the cursor: a file is published before the pages that it replaces are deleted.
            let range = clip(head, request.range);
            (memory, head.tombstones.clone(), range, stored, self.days_in(range))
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
            days,
            files: files.into_iter().map(|file| LazyFile { file, reader: None }).collect(),
            decoded: DecodedBytes { charge: Charge::new(&request.budget, 0)?, current: 0 },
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
    pub(super) fn has_files(&self) -> bool {
        !self.files.is_empty()
    }

    /// Whether a place has a sample in the range, from `floor` on, that is no staleness marker.
    pub(in crate::shard) fn has_any(&mut self, place: SampleLocation, floor: i64) -> Result<bool, Failure> {
        self.open_group(place)?;
        let range = TimeRange { after: self.range.after.max(floor.saturating_sub(1)), ..self.range };
        let mut data = SeriesData::default();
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
            for file in self.files.iter_mut().filter(|file| file.is_wanted(floor, None)) {
                file.reader(&mut self.charge)?.read(place.in_file(), range, None, &mut data)?;
                if has_value(&data) {
                    return Ok(true);
                }
                data.clear();
            }
        }
        self.read_place(place, floor, None, &mut data)?;
        Ok(has_value(&data))
    }

    /// Fills the empty `out` with the samples of a place from `floor` on: all, or at least those that `windows` need.
    pub(super) fn read_place(
        &mut self,
        place: SampleLocation,
        floor: i64,
        windows: Option<&Windows>,
        out: &mut SeriesData,
    ) -> Result<(), Failure> {
        let range = TimeRange { after: self.range.after.max(floor.saturating_sub(1)), ..self.range };
        self.decoded.current = 0;
        self.open_group(place)?;
        self.group.pages.iter().for_each(|open| open.page.prefetch(place.slot));
        let memory = self.memory.get(&place.source);
        let has_late = memory.is_some_and(|m| !m.late_of(place.slot).is_empty())
            || self.group.pages.iter().any(|p| p.page.meta().late && p.page.find(place.slot).is_some());
        let closed = range.after.saturating_add(1)..=range.until;
        if !has_late && !self.tombstones.contains_key(&place.reference) {
            // A floor lies between two days.
            for file in self.files.iter_mut().filter(|file| file.is_wanted(floor, windows)) {
                let before = out.stamps.len();
                file.reader(&mut self.charge)?.read(place.in_file(), self.range, windows, out)?;
                self.decoded.add(out, before)?;
            }
            let mut apart = true;
            for open in &mut self.group.pages {
                let Some(at) = open.page.find(place.slot) else { continue };
                let before = out.stamps.len();
                read_page(self.shard, place, open, at, range, out)?;
                apart &= is_apart(out, before);
                self.decoded.add(out, before)?;
            }
            for open in memory.into_iter().flat_map(Memory::unsealed) {
                let before = out.stamps.len();
                open.series(place.slot, &closed, out);
                apart &= is_apart(out, before);
                self.decoded.add(out, before)?;
            }
            if apart {
                return Ok(());
            }
        }
        out.omitted.clear();
        self.decoded.current = 0;
        self.join_place(place, range, out)
    }

    /// The same where parts overlap, late rows or deletions are to be heeded.
    fn join_place(
        &mut self,
        place: SampleLocation,
        range: TimeRange,
        out: &mut SeriesData,
    ) -> Result<(), Failure> {
        self.parts.clear();
        let nothing = Vec::new();
        let masks = self.tombstones.get(&place.reference).unwrap_or(&nothing);
        for file in self.files.iter_mut().filter(|file| file.is_wanted(range.after.saturating_add(1), None)) {
            let mut part = SeriesData::default();
            file.reader(&mut self.charge)?.read(place.in_file(), range, None, &mut part)?;
            for (_, range) in masks.iter().filter(|(index, _)| file.file.record.sequence < *index) {
                mask(&mut part, *range);
            }
            self.decoded.add(&part, 0)?;
            // Whatever else there is of its day came later.
            self.parts.push((Precedence::in_order(LogIndex(0)), part));
        }
        for open in &mut self.group.pages {
            let Some(at) = open.page.find(place.slot) else { continue };
            let meta = open.page.meta();
            let mut part = SeriesData::default();
            read_page(self.shard, place, open, at, range, &mut part)?;
            for (_, range) in masks.iter().filter(|(index, _)| meta.last_sequence.0 <= *index) {
                mask(&mut part, *range);
            }
            self.decoded.add(&part, 0)?;
            self.parts.push((meta.precedence(), part));
        }
        if let Some(memory) = self.memory.get(&place.source) {
            let closed = range.after.saturating_add(1)..=range.until;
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
        self.decoded.add(out, 0)
    }

    /// The bytes of a series in the pages and day files that overlap the range.
    pub(super) fn stored_bytes(&mut self, place: SampleLocation) -> Result<u64, Failure> {
        self.open_group(place)?;
        let in_pages =
            self.group.pages.iter().filter_map(|open| open.page.series().nth(open.page.find(place.slot)?));
        let mut bytes = in_pages.map(|series| series.bytes as u64).sum();
        for file in &mut self.files {
            bytes += file.reader(&mut self.charge)?.stored_bytes(place.in_file())?;
        }
        Ok(bytes)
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

/// Whether a sample is no staleness marker.
fn has_value(data: &SeriesData) -> bool {
    let mut histograms = data.histograms.iter().peekable();
    (0u32..).zip(&data.values).any(|(row, value)| match histograms.next_if(|(at, _)| *at == row) {
        Some((_, histogram)) => !histogram.is_stale(),
        None => !is_stale(*value),
    })
}

fn is_apart(out: &SeriesData, before: usize) -> bool {
    before == 0 || before == out.stamps.len() || out.stamps[before - 1] < out.stamps[before]
}

/// Takes the samples in `range` out of `part`.
pub(in crate::shard) fn mask(part: &mut SeriesData, range: TimeRange) {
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
