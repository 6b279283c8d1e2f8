//! A source: its append-only slots, its open tile, its unflushed closed tiles and pages, and its out-of-order rows.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use model::seam::SeriesData;
use model::{Histogram, LogIndex, TimeRange};

use super::extras::Extras;
use super::out_of_order::{OutOfOrderSample, OutOfOrderSamples};
use super::slots::{has_bit, ones};
use super::tile::Tile;
use super::{DAY_MS, day_of};
use crate::page::{
    MAX_ROWS, MAX_SERIES, PageBuilder, PageError, PageMeta, PageReader, SeriesInput, SharedPage,
};

/// `Slot::last` of a slot that never had a sample.
pub(crate) const NEVER: i64 = i64::MIN;
/// `Slot::series` of a slot that was never defined.
pub(crate) const NO_SERIES: u32 = u32::MAX;
/// The most slots of a source; a key with more gets another source.
pub(crate) const MAX_SLOTS: usize = 1 << 14;

/// One series' place in a source.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Slot {
    /// Timestamp of its newest sample, or [`NEVER`].
    pub(crate) last: i64,
    /// Bits of its newest sample; 0 before the first, and of a histogram (the staleness marker's of a stale one).
    pub(crate) bits: u64,
    /// Position in the series table, or [`NO_SERIES`].
    pub(crate) series: u32,
    /// Number of the scrape target that feeds it, 0 = none.
    pub(crate) target: u32,
}

impl Slot {
    pub(crate) const EMPTY: Self = Self { last: NEVER, bits: 0, series: NO_SERIES, target: 0 };

    /// Whether a series was defined for it; that may have left memory.
    pub(crate) fn is_known(&self) -> bool {
        self.series != NO_SERIES || self.last != NEVER
    }
}

/// A page in memory.
#[derive(Clone, Debug)]
pub(crate) struct SealedPage {
    /// Slots `64 * group` to `64 * group + 63`.
    pub(crate) group: u32,
    pub(crate) day: i64,
    pub(crate) min_time: i64,
    pub(crate) max_time: i64,
    /// Counts the source's pages.
    pub(crate) number: u64,
    pub(crate) content: Arc<LazyPage>,
}

/// A page that is opened by the first query that reads it, outside the shard's lock.
#[derive(Debug)]
pub(crate) struct LazyPage {
    pub(crate) bytes: Arc<[u8]>,
    opened: OnceLock<Result<SharedPage, PageError>>,
}

impl LazyPage {
    /// Opens it, once for all queries.
    pub(crate) fn open(&self) -> Result<SharedPage, PageError> {
        self.opened.get_or_init(|| PageReader::open(Arc::clone(&self.bytes)).map(Arc::new)).clone()
    }
}

/// A tile that takes no more samples. It becomes pages soon, outside the shard's lock: until then it is read like them.
#[derive(Clone, Debug)]
pub(crate) struct ClosedTile {
    pub(crate) tile: Arc<Tile>,
    pub(crate) extras: Option<Arc<Extras>>,
    /// Log index of the entry that closed it.
    pub(crate) sequence: u64,
}

impl ClosedTile {
    /// Its samples.
    pub(crate) fn open(&self) -> OpenSamples<'_> {
        OpenSamples { tile: &self.tile, extras: self.extras.as_deref() }
    }

    /// The head of its pages.
    pub(crate) fn meta(&self) -> PageMeta {
        PageMeta::in_order(LogIndex(self.sequence))
    }

    /// Its pages: day by day, a group of 64 slots after the other.
    pub(crate) fn pages(&self, work: &mut TileWork) -> Vec<BuiltPage> {
        let mut pages = Vec::new();
        for day in self.tile.days() {
            let range = day * DAY_MS..=day * DAY_MS + (DAY_MS - 1);
            let slots = self.tile.slots();
            build_pages(self.open(), slots, &range, self.meta(), work, |page| pages.push(page));
        }
        pages
    }
}

/// A sample that is stored.
#[derive(Clone, Debug)]
pub(crate) enum StoredSample {
    /// The bits of a float.
    Float(u64),
    Histogram(Arc<Histogram>),
}

impl StoredSample {
    /// Whether it is the float of these bits.
    pub(crate) fn is_float(&self, bits: u64) -> bool {
        matches!(self, Self::Float(old) if *old == bits)
    }

    /// Whether it is that histogram.
    pub(crate) fn is_histogram(&self, histogram: &Histogram) -> bool {
        matches!(self, Self::Histogram(old) if old.same_sample(histogram))
    }
}

/// A source.
#[derive(Debug)]
pub(crate) struct Source {
    pub(crate) tenant: u32,
    pub(crate) key: u128,
    /// Rows applied so far.
    pub(crate) revision: u64,
    pub(crate) slots: Vec<Slot>,
    /// By slot, the shard's clock when its last delayed sample arrived. Empty until there is one; not stored.
    pub(crate) arrivals: Vec<i64>,
    /// Slots of the last row applied, one bit each.
    pub(crate) last_set: Vec<u64>,
    pub(crate) tile: Option<Arc<Tile>>,
    /// Histograms and start timestamps; most sources have none.
    pub(crate) extras: Option<Arc<Extras>>,
    /// The shard's clock when the tile was opened.
    pub(crate) opened: i64,
    /// Whether the next tile is to be sparse.
    pub(crate) sparse: bool,
    /// Pages sealed so far.
    pub(crate) pages: u64,
    /// Slots whose series was evicted.
    pub(crate) evicted: u32,
    /// Slots whose newest sample was deleted: one at its timestamp is no repetition.
    pub(crate) gone: BTreeSet<u32>,
    /// Whether it changed since the last flush.
    pub(crate) changed: bool,
    /// Oldest first.
    pub(crate) sealed: Vec<SealedPage>,
    /// Oldest first, and newer than what is sealed.
    pub(crate) closed: Vec<ClosedTile>,
    /// In order of sequence.
    pub(crate) late: Option<Arc<OutOfOrderSamples>>,
}

/// Scratch memory for sealing.
#[derive(Debug, Default)]
pub(crate) struct TileWork {
    builder: PageBuilder,
    data: SeriesData,
}

impl Source {
    pub(crate) fn new(tenant: u32, key: u128) -> Self {
        Self {
            tenant,
            key,
            revision: 0,
            slots: Vec::new(),
            arrivals: Vec::new(),
            last_set: Vec::new(),
            tile: None,
            extras: None,
            opened: 0,
            sparse: false,
            pages: 0,
            evicted: 0,
            gone: BTreeSet::new(),
            changed: false,
            sealed: Vec::new(),
            closed: Vec::new(),
            late: None,
        }
    }

    /// Makes room for `slot`.
    pub(crate) fn reserve_slot(&mut self, slot: u32) {
        let needed = slot as usize + 1;
        if needed > self.slots.len() {
            if needed > self.slots.capacity() {
                let more = self.slots.len() / 4 + needed - self.slots.len();
                self.slots.reserve_exact(more);
            }
            self.slots.resize(needed, Slot::EMPTY);
        }
    }

    /// The tile to change, opened if there is none.
    pub(crate) fn open_tile(&mut self, clock: i64) -> &mut Tile {
        if self.tile.is_none() {
            self.opened = clock;
        }
        let (sparse, slots) = (self.sparse, self.slots.len());
        let tile = self.tile.get_or_insert_with(|| Arc::new(Tile::new(sparse, slots)));
        Arc::make_mut(tile)
    }

    /// Closes the open tile; whether there was one.
    pub(crate) fn close(&mut self, sequence: u64) -> bool {
        let Some(tile) = self.tile.take() else { return false };
        self.sparse = tile.next_is_sparse();
        let rest = self.extras.as_ref().map(|extras| Arc::new(extras.without_open()));
        let extras = std::mem::replace(&mut self.extras, rest);
        self.closed.push(ClosedTile { tile, extras, sequence });
        true
    }

    /// Puts the pages of the oldest closed tile into its place, and gives their bytes.
    pub(crate) fn seal(&mut self, pages: Vec<BuiltPage>) -> u64 {
        let mut all = 0;
        for BuiltPage { group, day, min_time, max_time, bytes } in pages {
            all += bytes.len() as u64;
            self.sealed.push(SealedPage {
                group,
                day,
                min_time,
                max_time,
                number: self.pages,
                content: Arc::new(LazyPage { bytes, opened: OnceLock::new() }),
            });
            self.pages += 1;
        }
        self.closed.remove(0);
        if self.closed.is_empty() {
            self.closed = Vec::new();
        }
        all
    }

    /// Whether it is time to seal the open tile.
    pub(crate) fn is_full(&self) -> bool {
        self.tile.as_ref().is_some_and(|tile| tile.is_full())
            || self.extras.as_ref().is_some_and(|extras| extras.is_full())
    }

    /// The histograms and start timestamps to change.
    pub(crate) fn kinds_mut(&mut self) -> &mut Extras {
        Arc::make_mut(self.extras.get_or_insert_default())
    }

    /// The sample of a slot at a timestamp that is not newer than its newest one, as far as it is the newest or in the
    /// open tile.
    pub(crate) fn stored(&self, slot: u32, timestamp: i64) -> Option<StoredSample> {
        let state = self.slots.get(slot as usize)?;
        let extras = self.extras.as_deref();
        if state.last == timestamp && !self.gone.contains(&slot) {
            let histogram = extras.and_then(|extras| extras.newest(slot));
            return Some(
                histogram.map_or(StoredSample::Float(state.bits), |h| StoredSample::Histogram(Arc::clone(h))),
            );
        }
        let bits = self.tile.as_ref()?.get(slot, timestamp)?;
        let histogram = extras.and_then(|extras| extras.at(slot, timestamp));
        Some(histogram.map_or(StoredSample::Float(bits), |h| StoredSample::Histogram(Arc::clone(h))))
    }

    /// Adds a late sample.
    pub(crate) fn push_late(&mut self, sample: OutOfOrderSample) {
        Arc::make_mut(self.late.get_or_insert_default()).push(sample);
    }

    /// Removes the samples in `range` of the slots whose bits are set from the open tile and late rows.
    pub(crate) fn remove(&mut self, slots: &[u64], range: TimeRange) {
        let closed = range.after.saturating_add(1)..=range.until;
        let newest = |slot: &u32| self.slots.get(*slot as usize).map(|s| s.last);
        let is_gone = |slot: &u32| newest(slot).is_some_and(|last| last != NEVER && range.contains(last));
        self.gone.extend(ones(slots).filter(is_gone));
        if let Some(tile) = &mut self.tile {
            Arc::make_mut(tile).remove(slots, &closed);
        }
        if let Some(extras) = &mut self.extras {
            Arc::make_mut(extras).remove(slots, &closed);
        }
        if let Some(late) = &self.late {
            self.late = late.filtered(|s| !has_bit(slots, s.slot) || !closed.contains(&s.timestamp));
        }
    }

    /// Bytes of memory in use, roughly.
    pub(crate) fn memory(&self) -> usize {
        size_of::<Self>()
            + self.slots.capacity() * size_of::<Slot>()
            + (self.arrivals.capacity() + self.last_set.capacity()) * 8
            + self.tile.as_ref().map_or(0, |t| t.memory())
            + self.extras.as_ref().map_or(0, |k| k.memory())
            + self
                .sealed
                .iter()
                .map(|p| size_of::<(SealedPage, LazyPage)>() + p.content.bytes.len())
                .sum::<usize>()
            + self.closed.iter().map(|c| c.tile.memory()).sum::<usize>()
            + self.late.as_ref().map_or(0, |l| l.memory())
    }
}

/// A page just built.
pub(crate) struct BuiltPage {
    pub(crate) group: u32,
    pub(crate) day: i64,
    pub(crate) min_time: i64,
    pub(crate) max_time: i64,
    pub(crate) bytes: Arc<[u8]>,
}

/// The samples of a source that are not sealed yet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OpenSamples<'a> {
    pub(crate) tile: &'a Tile,
    pub(crate) extras: Option<&'a Extras>,
}

impl OpenSamples<'_> {
    /// Appends the samples of `slot` with timestamps in `range`, ascending.
    pub(crate) fn series(&self, slot: u32, range: &std::ops::RangeInclusive<i64>, out: &mut SeriesData) {
        let from = out.stamps.len();
        self.tile.series(slot, range, &mut out.stamps, &mut out.values);
        if let Some(extras) = self.extras {
            extras.fill(slot, from, out);
        }
        if !out.starts.is_empty() {
            out.starts.resize(out.stamps.len(), 0);
        }
    }
}

/// The pages of the samples of a tile in `range`, a group of 64 slots after the other.
pub(crate) fn build_pages(
    open: OpenSamples<'_>,
    slots: usize,
    range: &std::ops::RangeInclusive<i64>,
    meta: PageMeta,
    work: &mut TileWork,
    mut give: impl FnMut(BuiltPage),
) {
    let TileWork { builder, data } = work;
    for first in (0..slots).step_by(MAX_SERIES) {
        let group = (first / MAX_SERIES) as u32;
        let mut done = *range.start();
        // A slot with more rows than a page takes makes a further page of the group.
        loop {
            builder.begin(meta);
            let mut cut = None::<i64>;
            for slot in first..(first + MAX_SERIES).min(slots) {
                if !open.tile.is_sparse() {
                    // Its rows are fewer.
                    break;
                }
                data.clear();
                open.tile.series(slot as u32, &(done..=*range.end()), &mut data.stamps, &mut data.values);
                if data.stamps.len() > MAX_ROWS {
                    cut = Some(cut.map_or(data.stamps[MAX_ROWS], |c| c.min(data.stamps[MAX_ROWS])));
                }
            }
            let end = cut.map_or(*range.end(), |c| c - 1);
            for slot in first..(first + MAX_SERIES).min(slots) {
                data.clear();
                open.series(slot as u32, &(done..=end), data);
                if !data.stamps.is_empty() {
                    let input = SeriesInput {
                        slot: slot as u32,
                        stamps: &data.stamps,
                        values: &data.values,
                        histograms: &data.histograms,
                        starts: &data.starts,
                    };
                    let added = builder.add(&input);
                    debug_assert!(added.is_ok(), "a tile keeps the rules of a page");
                }
            }
            let mut bytes = Vec::new();
            if let Ok(summary) = builder.finish(&mut bytes) {
                let (min_time, max_time) = (summary.min_time, summary.max_time);
                give(BuiltPage { group, day: day_of(min_time), min_time, max_time, bytes: bytes.into() });
            }
            match cut {
                None => break,
                Some(next) => done = next,
            }
        }
    }
}
