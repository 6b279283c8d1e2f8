//! Looks up the stored sample at a timestamp, and its neighbours, for the planner. A sender that resends old data causes
//! many adjacent lookups, so the pages of one group stay open between samples.

use std::ops::RangeInclusive;
use std::sync::Arc;

use hashbrown::HashMap;
use model::seam::SeriesData;
use model::{LogIndex, TimeRange};

use crate::day_file::{DayReader, SeriesLocation};
use crate::head::source::StoredSample;
use crate::head::{DAY_MS, Head, day_of};
use crate::kv::Family;
use crate::page::{MAX_SERIES, PageReader, PageScratch, Precedence};
use crate::shard::Shard;
use crate::shard::keys::{self, PageKey};
use crate::shard::read::spans::Spans;

/// The look-ups of one plan, in a state that stays as it is meanwhile.
pub(in crate::shard) struct SampleLookup<'a> {
    shard: &'a Shard,
    head: &'a Head,
    spans: &'a Spans,
    /// Which `pages` these are.
    of: Option<GroupDay>,
    /// They are all that have samples after it, ms.
    after: i64,
    pages: Vec<OpenPage>,
    /// The same three of the group or day that was open before.
    before: (Option<GroupDay>, i64, Vec<OpenPage>),
    /// By day.
    files: HashMap<i64, FileSeries>,
    /// By source: slot and timestamp of its out-of-order samples that are not flushed, sorted.
    unflushed: HashMap<u32, Vec<(u32, i64)>>,
}

/// How far around a timestamp a day file is decoded for the lookups that follow, ms.
const NEARBY_MS: i64 = 1_800_000;

/// A day file, and the samples that were read from it last.
struct FileSeries {
    reader: DayReader,
    of: Option<(SeriesLocation, TimeRange)>,
    data: SeriesData,
}

/// Source, group and day.
type GroupDay = (u32, u32, i64);

struct OpenPage {
    page: PageReader<Arc<[u8]>>,
    scratch: PageScratch,
    /// The series that was read last.
    slot: Option<u32>,
    data: SeriesData,
}

impl<'a> SampleLookup<'a> {
    pub(in crate::shard) fn new(shard: &'a Shard, head: &'a Head, spans: &'a Spans) -> Self {
        Self {
            shard,
            head,
            spans,
            of: None,
            after: i64::MAX,
            pages: Vec::new(),
            before: Default::default(),
            files: HashMap::new(),
            unflushed: HashMap::new(),
        }
    }

    /// The sample stored at (`source`, `slot`, `timestamp`). A damaged page is no answer: apply decides without it, and
    /// readers say it.
    pub(in crate::shard) fn get(&mut self, place: (u32, u32), timestamp: i64) -> Option<StoredSample> {
        self.get_with_start(place, timestamp).map(|(stored, _)| stored)
    }

    /// The same with its start timestamp.
    pub(super) fn get_with_start(
        &mut self,
        (source, slot): (u32, u32),
        timestamp: i64,
    ) -> Option<(StoredSample, i64)> {
        let state = self.head.sources.get(source)?;
        if let Some(stored) = state.stored(slot, timestamp) {
            let start = match state.extras.as_deref() {
                // The newest sample may have left the open tile.
                Some(extras) if state.slots[slot as usize].last == timestamp => extras.newest_start(slot),
                Some(extras) => extras.start_at(slot, timestamp),
                None => 0,
            };
            return Some((stored, start));
        }
        let reference = self.head.series.reference(state.slots.get(slot as usize)?.series);
        let mut found: Option<(Precedence, (StoredSample, i64))> = None;
        let mut consider = |precedence: Precedence, stored: (StoredSample, i64)| {
            if found.as_ref().is_none_or(|(best, _)| precedence < *best) {
                found = Some((precedence, stored));
            }
        };
        for closed in &state.closed {
            if let Some(bits) = closed.tile.get(slot, timestamp)
                && !self.head.hides(reference, closed.sequence, timestamp)
            {
                let histogram = closed.extras.as_deref().and_then(|extras| extras.at(slot, timestamp));
                let stored =
                    histogram.map_or(StoredSample::Float(bits), |h| StoredSample::Histogram(Arc::clone(h)));
                let start = closed.extras.as_deref().map_or(0, |extras| extras.start_at(slot, timestamp));
                consider(closed.meta().precedence(), (stored, start));
            }
        }
        self.open((source, slot / MAX_SERIES as u32), timestamp)?;
        let head = self.head;
        if let Some((data, sequence)) =
            self.in_file(day_of(timestamp), (source, slot, reference), (timestamp, timestamp))
            && !head.hides(reference, sequence + 1, timestamp)
            && let Some(stored) = sample_at(data, timestamp)
        {
            return Some(stored);
        }
        for open in &mut self.pages {
            if !(open.page.min_time()..=open.page.max_time()).contains(&timestamp) {
                continue;
            }
            let Some(stored) = sample_at(open.series(slot)?, timestamp) else { continue };
            if !self.head.hides(reference, open.page.meta().last_sequence.0, timestamp) {
                consider(open.page.meta().precedence(), stored);
            }
        }
        if let Some(late) = state.late.as_ref().and_then(|late| late.get(slot, timestamp)) {
            let histogram = late.more.as_ref().and_then(|more| more.histogram.clone());
            let stored = histogram.map_or(StoredSample::Float(late.bits), StoredSample::Histogram);
            let start = late.more.as_ref().map_or(0, |more| more.start);
            consider(Precedence::late(LogIndex(late.sequence)), (stored, start));
        }
        found.map(|(_, stored)| stored)
    }

    /// Whether a slot has an in-order sample in `range`.
    pub(in crate::shard) fn has_in_order(&mut self, place: (u32, u32), range: RangeInclusive<i64>) -> bool {
        self.newest_in_order(place, range).is_some()
    }

    /// Whether a slot has an out-of-order sample in `range`.
    pub(super) fn has_out_of_order(
        &mut self,
        (source, slot): (u32, u32),
        range: RangeInclusive<i64>,
    ) -> bool {
        let (first, last) = (*range.start(), *range.end());
        let late = self.head.sources[source].late.as_deref();
        let unflushed = self.unflushed.entry(source).or_insert_with(|| {
            let samples = late.into_iter().flat_map(|late| late.all());
            let mut samples: Vec<_> = samples.map(|sample| (sample.slot, sample.timestamp)).collect();
            samples.sort_unstable();
            samples
        });
        let next = unflushed.get(unflushed.partition_point(|sample| *sample < (slot, first)));
        if next.is_some_and(|next| *next <= (slot, last)) {
            return true;
        }
        (day_of(first)..=day_of(last)).any(|day| {
            self.open((source, slot / MAX_SERIES as u32), first.max(day * DAY_MS)).is_some()
                && self.pages.iter_mut().any(|open| {
                    open.page.meta().late
                        && open.page.min_time() <= last
                        && open.page.max_time() >= first
                        && open
                            .series(slot)
                            .is_some_and(|data| data.stamps.iter().any(|at| range.contains(at)))
                })
        })
    }

    /// The timestamp of a slot's newest in-order sample in `range`. Out-of-order samples do not count, so that a backfill is
    /// judged the same before and after a flush.
    pub(in crate::shard) fn newest_in_order(
        &mut self,
        (source, slot): (u32, u32),
        range: RangeInclusive<i64>,
    ) -> Option<i64> {
        let head = self.head;
        let state = &head.sources[source];
        let reference = head.series.reference(state.slots[slot as usize].series);
        let newest_visible =
            |stamps: &[i64], sequence| stamps.iter().copied().rfind(|t| !head.hides(reference, sequence, *t));
        // A deletion removes samples from the open tile instead of hiding them.
        let open = state.tile.iter().map(|tile| (tile, u64::MAX));
        let closed = state.closed.iter().rev().map(|closed| (&closed.tile, closed.sequence));
        for (tile, sequence) in open.chain(closed) {
            let mut stamps = Vec::new();
            tile.series(slot, &range, &mut stamps, &mut Vec::new());
            if let Some(newest) = newest_visible(&stamps, sequence) {
                return Some(newest);
            }
        }
        let (first, last) = range.into_inner();
        let newest_within = |stamps: &[i64], sequence| {
            let within = stamps.partition_point(|t| *t < first)..stamps.partition_point(|t| *t <= last);
            newest_visible(stamps.get(within)?, sequence)
        };
        (day_of(first)..=day_of(last)).rev().find_map(|day| {
            self.open((source, slot / MAX_SERIES as u32), first.max(day * DAY_MS))?;
            let newest_of_page = |open: &mut OpenPage| {
                let meta = open.page.meta();
                if meta.late || open.page.max_time() < first || open.page.min_time() > last {
                    return None;
                }
                newest_within(&open.series(slot)?.stamps, meta.last_sequence.0)
            };
            let in_pages = self.pages.iter_mut().filter_map(newest_of_page).max();
            let in_file = self.in_file(day, (source, slot, reference), (first, last));
            in_pages.max(in_file.and_then(|(data, sequence)| newest_within(&data.stamps, sequence + 1)))
        })
    }

    /// At least the samples from `first` to `last` that the file of `day` has of a series, and the file's sequence. To be called
    /// after the day's pages were opened, which a new file replaces.
    fn in_file(
        &mut self,
        day: i64,
        location: SeriesLocation,
        (first, last): (i64, i64),
    ) -> Option<(&SeriesData, u64)> {
        let file = self.shard.days.get(day).file?;
        if self.files.get(&day).is_none_or(|open| !Arc::ptr_eq(&open.reader.file, &file)) {
            self.files.insert(
                day,
                FileSeries { reader: DayReader::new(&file).ok()?, of: None, data: SeriesData::default() },
            );
        }
        let open = self.files.get_mut(&day)?;
        if !open.of.is_some_and(|(of, range)| of == location && range.contains(first) && range.contains(last))
        {
            let range = TimeRange::closed(first.saturating_sub(NEARBY_MS), last.saturating_add(NEARBY_MS));
            open.of = None;
            open.data.clear();
            open.reader.read(location, range, None, &mut open.data).ok()?;
            open.of = Some((location, range));
        }
        Some((&open.data, file.record.sequence))
    }

    /// Opens the pages of a group, in memory and stored, from those with `timestamp` to the end of its day.
    fn open(&mut self, (source, group): (u32, u32), timestamp: i64) -> Option<()> {
        let day = day_of(timestamp);
        let wanted = (source, group, day);
        if self.of != Some(wanted) {
            // A range across midnight goes back and forth between two days.
            std::mem::swap(&mut self.of, &mut self.before.0);
            std::mem::swap(&mut self.after, &mut self.before.1);
            std::mem::swap(&mut self.pages, &mut self.before.2);
        }
        if self.of == Some(wanted) && timestamp > self.after {
            return Some(());
        }
        self.of = None;
        self.pages.clear();
        let mut add = |bytes: Arc<[u8]>| {
            let page = PageReader::open(bytes).ok()?;
            self.pages.push(OpenPage {
                page,
                scratch: PageScratch::new(),
                slot: None,
                data: SeriesData::default(),
            });
            Some(())
        };
        let sealed = &self.head.sources.get(source)?.sealed;
        for page in sealed.iter().filter(|page| (page.group, page.day) == (group, day)) {
            add(Arc::clone(&page.content.bytes))?;
        }
        let prefix = keys::group(day, self.shard.id, source, group);
        // Made first: the spans then cover all that it sees.
        let mut cursor = self.shard.kv.cursor(Family::Pages);
        let start = self.spans.start(day, source, timestamp.saturating_sub(1));
        if let Some(min_time) = start.min_time {
            cursor.seek(&keys::pages_from(&prefix, false, min_time));
            while let Some((key, value)) = cursor.entry() {
                if !key.starts_with(&prefix) || PageKey::decode(key).is_none() {
                    break;
                }
                add(value.into())?;
                cursor.advance();
            }
        }
        (self.of, self.after) = (Some((source, group, day)), start.passed);
        Some(())
    }
}

impl OpenPage {
    /// The samples of `slot`; `None` when the page is damaged.
    fn series(&mut self, slot: u32) -> Option<&SeriesData> {
        if self.slot != Some(slot) {
            self.slot = None;
            self.data.clear();
            if let Some(at) = self.page.find(slot) {
                self.page.read(at, TimeRange::ALL, &mut self.scratch, &mut self.data).ok()?;
            }
            self.slot = Some(slot);
        }
        Some(&self.data)
    }
}

/// The sample at `timestamp`, and its start timestamp.
fn sample_at(data: &SeriesData, timestamp: i64) -> Option<(StoredSample, i64)> {
    let row = data.stamps.binary_search(&timestamp).ok()?;
    let stored = match data.histograms.binary_search_by_key(&row, |(at, _)| *at as usize) {
        Ok(at) => StoredSample::Histogram(Arc::clone(&data.histograms[at].1)),
        Err(_) => StoredSample::Float(data.values[row].to_bits()),
    };
    Some((stored, data.starts.get(row).copied().unwrap_or(0)))
}
