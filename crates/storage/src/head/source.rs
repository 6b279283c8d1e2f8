//! A source (the series of one target) in the head: its series slots, its open tile (buffer of
//! recent samples), its unflushed closed tiles and pages, and its out-of-order samples.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use model::seam::SeriesData;
use model::{Histogram, LogIndex, TimeRange};

use super::histograms_and_starts::Extras;
use super::out_of_order::{OutOfOrderSample, OutOfOrderSamples};
use super::slots::{has_bit, iter_set_bits};
use super::tile::Tile;
use super::{DAY_MS, day_number_of_timestamp};
use crate::page::{
    MAX_ROWS, MAX_SERIES, PageBuilder, PageError, PageMeta, PageReader, SeriesInput, SharedPage,
};

/// The value of `Slot::last_timestamp` for a series that never had a sample.
pub(crate) const NEVER: i64 = i64::MIN;
/// The value of `Slot::series` for an entry in a target's list of series that was never used, or
/// whose series was evicted from memory.
pub(crate) const NO_SERIES: u32 = u32::MAX;
/// The maximum number of series slots in a source (the series of one target). A target with more
/// series gets another source.
pub(crate) const MAX_SLOTS: usize = 1 << 14;

/// The in-memory state of one of a target's series.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Slot {
    /// No sample of the series is older. It only lets queries skip the series, and is not part of
    /// the replicated state: a replica that does not know it has `i64::MIN`.
    pub(crate) first_timestamp: i64,
    /// The timestamp of the series' newest sample, or [`NEVER`].
    pub(crate) last_timestamp: i64,
    /// The float bits of the newest sample. They are 0 before the first sample and for a histogram,
    /// except that a stale histogram has the staleness marker.
    pub(crate) bits: u64,
    /// The position of this series in the head's series table, or [`NO_SERIES`].
    pub(crate) series: u32,
    /// The number of the scrape target that writes this series, or 0 if there is none.
    pub(crate) target: u32,
}

impl Slot {
    pub(crate) const EMPTY: Self = Self {
        first_timestamp: i64::MAX,
        last_timestamp: NEVER,
        bits: 0,
        series: NO_SERIES,
        target: 0,
    };

    /// Records a sample that is newer than the newest one.
    #[inline]
    pub(crate) fn advance_to(&mut self, timestamp: i64) {
        self.first_timestamp = self.first_timestamp.min(timestamp);
        self.last_timestamp = timestamp;
    }

    /// Returns whether this entry in a target's list of series was ever used for a series, even if
    /// that series has since been evicted from memory.
    pub(crate) fn was_ever_assigned_series(&self) -> bool {
        self.series != NO_SERIES || self.last_timestamp != NEVER
    }
}

/// A storage page (encoded chunks of up to 64 series) that is complete but still in memory.
#[derive(Clone, Debug)]
pub(crate) struct SealedPage {
    /// The group of series that the page covers: those with indexes `64 * group` to
    /// `64 * group + 63` among the series of their target.
    pub(crate) group: u32,
    pub(crate) day: i64,
    pub(crate) min_time: i64,
    pub(crate) max_time: i64,
    /// The page's sequence number among the pages of its source (the series of one target).
    pub(crate) number: u64,
    pub(crate) content: Arc<LazyPage>,
}

/// A storage page that is parsed by the first query that reads it, outside the shard's lock.
#[derive(Debug)]
pub(crate) struct LazyPage {
    pub(crate) bytes: Arc<[u8]>,
    opened: OnceLock<Result<SharedPage, PageError>>,
}

impl LazyPage {
    /// Parses the page on first use and shares the reader between queries.
    pub(crate) fn get_or_open_page_reader(&self) -> Result<SharedPage, PageError> {
        self.opened
            .get_or_init(|| PageReader::open(Arc::clone(&self.bytes)).map(Arc::new))
            .clone()
    }
}

/// A tile (buffer of a target's recent samples) that accepts no more samples. It is soon encoded
/// into pages outside the shard's lock; until then, queries read it like a sealed page.
#[derive(Clone, Debug)]
pub(crate) struct ClosedTile {
    pub(crate) tile: Arc<Tile>,
    pub(crate) extras: Option<Arc<Extras>>,
    /// The index of the Raft log entry that closed this sample buffer (tile) to further writes.
    pub(crate) sequence: u64,
}

impl ClosedTile {
    /// Returns the number of samples plus series, to which its memory and encoding are proportional.
    pub(crate) fn size(&self) -> usize {
        self.tile.n_samples() + self.tile.n_series_slots()
    }

    /// Returns a view of the buffered samples, with their histograms and start timestamps.
    pub(crate) fn samples(&self) -> OpenSamples<'_> {
        OpenSamples {
            tile: &self.tile,
            extras: self.extras.as_deref(),
        }
    }

    /// Returns the metadata for the storage pages that are built from these samples.
    pub(crate) fn page_meta(&self) -> PageMeta {
        PageMeta::for_in_order_samples(LogIndex(self.sequence))
    }

    /// Encodes the buffered samples into storage pages, ordered by day and then by group of 64
    /// series.
    pub(crate) fn build_storage_pages(&self, scratch: &mut TileScratch) -> Vec<BuiltPage> {
        let mut pages = Vec::new();
        for day in self.tile.days_with_samples() {
            let range = day * DAY_MS..=day * DAY_MS + (DAY_MS - 1);
            let slots = self.tile.n_series_slots();
            encode_samples_into_pages(
                self.samples(),
                slots,
                &range,
                self.page_meta(),
                scratch,
                |page| pages.push(page),
            );
        }
        pages
    }
}

/// The value of a stored sample.
#[derive(Clone, Debug)]
pub(crate) enum StoredSample {
    /// A float sample, as its bit pattern.
    Float(u64),
    Histogram(Arc<Histogram>),
}

impl StoredSample {
    /// Returns whether the sample is a float with exactly these bits.
    pub(crate) fn equals_float(&self, bits: u64) -> bool {
        matches!(self, Self::Float(old) if *old == bits)
    }

    /// Returns whether the sample equals `histogram`.
    pub(crate) fn equals_histogram(&self, histogram: &Histogram) -> bool {
        matches!(self, Self::Histogram(old) if old.is_same_sample(histogram))
    }
}

/// The series of one target and their unflushed samples.
#[derive(Debug)]
pub(crate) struct Source {
    pub(crate) tenant: u32,
    pub(crate) key: u128,
    /// The number of rows (samples of this target at one timestamp) applied so far.
    pub(crate) revision: u64,
    pub(crate) slots: Vec<Slot>,
    /// For each series of the target, the time at which it last received a delayed sample, by the
    /// shard's clock (the newest leader timestamp in its applied log). Empty until the first such
    /// sample, and not persisted.
    pub(crate) arrivals: Vec<i64>,
    /// A bitmap of the series slots in the last applied row (the target's samples at one
    /// timestamp).
    pub(crate) last_row_slots: Vec<u64>,
    pub(crate) tile: Option<Arc<Tile>>,
    /// The native histograms and start timestamps of this target's samples. Most targets have none.
    pub(crate) extras: Option<Arc<Extras>>,
    /// When `tile`, the buffer of recent samples, was opened, by the shard's clock (the newest
    /// leader time in its applied log).
    pub(crate) tile_opened_at: i64,
    /// Whether the target's next buffer of recent samples (tile) starts in the sparse layout, which
    /// keeps one list per series and suits series that do not share timestamps.
    pub(crate) next_tile_is_sparse: bool,
    /// The number of storage pages built from this target's samples so far.
    pub(crate) n_sealed_pages: u64,
    /// The number of this target's series that were evicted from memory.
    pub(crate) n_evicted: u32,
    /// The indexes (slots) of the series whose newest sample was deleted. A new sample at that
    /// timestamp is not a duplicate.
    pub(crate) slots_with_newest_deleted: BTreeSet<u32>,
    /// Whether this target's series or samples changed since the last flush.
    pub(crate) changed: bool,
    /// The encoded storage pages that are not flushed yet, oldest first.
    pub(crate) sealed: Vec<SealedPage>,
    /// The closed tiles (sample buffers that wait to be encoded), oldest first. All are newer than
    /// the pages in `sealed`.
    pub(crate) closed: Vec<ClosedTile>,
    /// The unflushed out-of-order samples, ordered by log index.
    pub(crate) out_of_order: Option<Arc<OutOfOrderSamples>>,
}

/// Scratch buffers that are reused when buffered samples are encoded into storage pages.
#[derive(Debug, Default)]
pub(crate) struct TileScratch {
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
            last_row_slots: Vec::new(),
            tile: None,
            extras: None,
            tile_opened_at: 0,
            next_tile_is_sparse: false,
            n_sealed_pages: 0,
            n_evicted: 0,
            slots_with_newest_deleted: BTreeSet::new(),
            changed: false,
            sealed: Vec::new(),
            closed: Vec::new(),
            out_of_order: None,
        }
    }

    /// Grows the list of per-series states to include the index `slot`.
    pub(crate) fn ensure_series_slot_exists(&mut self, slot: u32) {
        let needed = slot as usize + 1;
        if needed > self.slots.len() {
            if needed > self.slots.capacity() {
                let additional = self.slots.len() / 4 + needed - self.slots.len();
                self.slots.reserve_exact(additional);
            }
            self.slots.resize(needed, Slot::EMPTY);
        }
    }

    /// Returns the open tile (buffer of recent samples) for writing, and opens one if there is
    /// none.
    pub(crate) fn get_or_open_head_tile(&mut self, clock: i64) -> &mut Tile {
        if self.tile.is_none() {
            self.tile_opened_at = clock;
        }
        let sparse = self.next_tile_is_sparse;
        let slots = self.slots.len();
        let tile = self
            .tile
            .get_or_insert_with(|| Arc::new(Tile::new(sparse, slots)));
        Arc::make_mut(tile)
    }

    /// Closes the open tile (buffer of recent samples) to further writes. Returns `false` if there
    /// was none.
    pub(crate) fn close_head_tile(&mut self, sequence: u64) -> bool {
        let Some(tile) = self.tile.take() else {
            return false;
        };
        self.next_tile_is_sparse = tile.next_tile_is_sparse();
        let carried_over = self
            .extras
            .as_ref()
            .map(|extras| Arc::new(extras.clone_with_only_newest_samples()));
        let extras = std::mem::replace(&mut self.extras, carried_over);
        self.closed.push(ClosedTile {
            tile,
            extras,
            sequence,
        });
        true
    }

    /// Replaces the oldest closed tile (sample buffer) with the `pages` encoded from it, and
    /// returns their total size in bytes.
    pub(crate) fn replace_oldest_sample_buffer_with_encoded_pages(
        &mut self,
        pages: Vec<BuiltPage>,
    ) -> u64 {
        let mut total_bytes = 0;
        for BuiltPage {
            group,
            day,
            min_time,
            max_time,
            bytes,
        } in pages
        {
            total_bytes += bytes.len() as u64;
            self.sealed.push(SealedPage {
                group,
                day,
                min_time,
                max_time,
                number: self.n_sealed_pages,
                content: Arc::new(LazyPage {
                    bytes,
                    opened: OnceLock::new(),
                }),
            });
            self.n_sealed_pages += 1;
        }

        self.closed.remove(0);
        if self.closed.is_empty() {
            self.closed = Vec::new();
        }
        total_bytes
    }

    /// Returns whether the open tile (buffer of recent samples) is full and should be encoded into
    /// pages.
    pub(crate) fn is_head_tile_full(&self) -> bool {
        self.tile.as_ref().is_some_and(|tile| tile.is_full())
            || self
                .extras
                .as_ref()
                .is_some_and(|extras| extras.has_reached_histogram_memory_limit())
    }

    /// Returns the histograms and start timestamps for writing, and creates them if needed.
    pub(crate) fn histograms_and_start_timestamps_mut(&mut self) -> &mut Extras {
        Arc::make_mut(self.extras.get_or_insert_default())
    }

    /// Returns the sample of the series `slot` at `timestamp`, if it is the series' newest sample
    /// or is in the open tile (buffer of recent samples). `timestamp` must not be after the newest
    /// sample.
    pub(crate) fn find_recent_sample(&self, slot: u32, timestamp: i64) -> Option<StoredSample> {
        let state = self.slots.get(slot as usize)?;
        let extras = self.extras.as_deref();
        if state.last_timestamp == timestamp && !self.slots_with_newest_deleted.contains(&slot) {
            let histogram = extras.and_then(|extras| extras.newest_histogram(slot));
            return Some(histogram.map_or(StoredSample::Float(state.bits), |h| {
                StoredSample::Histogram(Arc::clone(h))
            }));
        }

        let bits = self.tile.as_ref()?.get_sample_bits(slot, timestamp)?;
        let histogram = extras.and_then(|extras| extras.histogram_at(slot, timestamp));
        Some(histogram.map_or(StoredSample::Float(bits), StoredSample::Histogram))
    }

    /// Adds an out-of-order sample.
    pub(crate) fn push_out_of_order_sample(&mut self, sample: OutOfOrderSample) {
        let first = &mut self.slots[sample.slot as usize].first_timestamp;
        *first = sample.timestamp.min(*first);
        Arc::make_mut(self.out_of_order.get_or_insert_default()).push(sample);
    }

    /// Removes the samples in `range` of the series in the bitmap `slots`, both from the open tile
    /// (buffer of recent samples) and from the out-of-order samples.
    pub(crate) fn remove_samples(&mut self, slots: &[u64], range: TimeRange) {
        let inclusive_range = range.after.saturating_add(1)..=range.until;
        let newest = |slot: &u32| self.slots.get(*slot as usize).map(|s| s.last_timestamp);
        let is_newest_deleted =
            |slot: &u32| newest(slot).is_some_and(|last| last != NEVER && range.contains(last));
        self.slots_with_newest_deleted
            .extend(iter_set_bits(slots).filter(is_newest_deleted));

        if let Some(tile) = &mut self.tile {
            Arc::make_mut(tile).remove_samples(slots, &inclusive_range);
        }
        if let Some(extras) = &mut self.extras {
            Arc::make_mut(extras).remove_histograms(slots, &inclusive_range);
        }
        if let Some(out_of_order) = &self.out_of_order {
            self.out_of_order = out_of_order.clone_matching_samples(|s| {
                !has_bit(slots, s.slot) || !inclusive_range.contains(&s.timestamp)
            });
        }
    }

    /// Returns the approximate memory use in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        size_of::<Self>()
            + self.slots.capacity() * size_of::<Slot>()
            + (self.arrivals.capacity() + self.last_row_slots.capacity()) * 8
            + self.tile.as_ref().map_or(0, |t| t.memory_bytes())
            + self.extras.as_ref().map_or(0, |k| k.memory_bytes())
            + self
                .sealed
                .iter()
                .map(|p| size_of::<(SealedPage, LazyPage)>() + p.content.bytes.len())
                .sum::<usize>()
            + self
                .closed
                .iter()
                .map(|c| c.tile.memory_bytes())
                .sum::<usize>()
            + self.out_of_order.as_ref().map_or(0, |l| l.memory_bytes())
    }
}

/// A newly encoded storage page that is not added to its target's in-memory pages yet.
pub(crate) struct BuiltPage {
    pub(crate) group: u32,
    pub(crate) day: i64,
    pub(crate) min_time: i64,
    pub(crate) max_time: i64,
    pub(crate) bytes: Arc<[u8]>,
}

/// The buffered samples of one target that are not encoded into storage pages yet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OpenSamples<'a> {
    pub(crate) tile: &'a Tile,
    pub(crate) extras: Option<&'a Extras>,
}

impl OpenSamples<'_> {
    /// Appends to `out` the samples of the series with index `slot` that lie in `range`, ascending.
    pub(crate) fn read_series(
        &self,
        slot: u32,
        range: &std::ops::RangeInclusive<i64>,
        out: &mut SeriesData,
    ) {
        let from = out.timestamps.len();
        self.tile
            .read_series(slot, range, &mut out.timestamps, &mut out.values);
        if let Some(extras) = self.extras {
            extras.attach_histograms_and_start_timestamps(slot, from, out);
        }
        if !out.starts.is_empty() {
            out.starts.resize(out.timestamps.len(), 0);
        }
    }
}

/// Encodes the buffered `samples` in `range` into storage pages, one group of 64 series at a time.
pub(crate) fn encode_samples_into_pages(
    samples: OpenSamples<'_>,
    n_slots: usize,
    range: &std::ops::RangeInclusive<i64>,
    meta: PageMeta,
    scratch: &mut TileScratch,
    mut emit: impl FnMut(BuiltPage),
) {
    let TileScratch { builder, data } = scratch;
    for first in (0..n_slots).step_by(MAX_SERIES) {
        let group = (first / MAX_SERIES) as u32;
        let mut page_start = *range.start();
        // If a series has more samples than fit into a page, its group of series gets an additional
        // page.
        loop {
            builder.begin_page(meta);
            let mut next_page_start = None::<i64>;
            for slot in first..(first + MAX_SERIES).min(n_slots) {
                if !samples.tile.is_sparse() {
                    // A tile (sample buffer) in the dense layout always has fewer samples per
                    // series than a page can hold.
                    break;
                }
                data.clear();
                samples.tile.read_series(
                    slot as u32,
                    &(page_start..=*range.end()),
                    &mut data.timestamps,
                    &mut data.values,
                );
                if data.timestamps.len() > MAX_ROWS {
                    next_page_start =
                        Some(next_page_start.map_or(data.timestamps[MAX_ROWS], |c| {
                            c.min(data.timestamps[MAX_ROWS])
                        }));
                }
            }

            let end = next_page_start.map_or(*range.end(), |c| c - 1);
            for slot in first..(first + MAX_SERIES).min(n_slots) {
                data.clear();
                samples.read_series(slot as u32, &(page_start..=end), data);
                if !data.timestamps.is_empty() {
                    let input = SeriesInput {
                        slot: slot as u32,
                        timestamps: &data.timestamps,
                        values: &data.values,
                        histograms: &data.histograms,
                        starts: &data.starts,
                    };
                    let added = builder.add_series(&input);
                    debug_assert!(
                        added.is_ok(),
                        "the samples of a tile satisfy the constraints of a page"
                    );
                }
            }

            let mut bytes = Vec::new();
            if let Ok(summary) = builder.finish_page(&mut bytes) {
                let min_time = summary.min_time;
                let max_time = summary.max_time;
                emit(BuiltPage {
                    group,
                    day: day_number_of_timestamp(min_time),
                    min_time,
                    max_time,
                    bytes: bytes.into(),
                });
            }
            match next_page_start {
                None => break,
                Some(next) => page_start = next,
            }
        }
    }
}
