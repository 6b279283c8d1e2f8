//! Looks up the stored sample at a timestamp, and its neighbours, while the leader turns a write
//! into a Raft log entry. A sender that resends old data causes many adjacent lookups, so the
//! storage pages of one group of 64 series stay open between samples.

use std::ops::RangeInclusive;
use std::sync::Arc;

use hashbrown::HashMap;
use model::seam::SeriesData;
use model::{LogIndex, TimeRange};

use crate::StorageError;
use crate::day_file::{DayReader, SeriesLocation};
use crate::head::source::StoredSample;
use crate::head::{DAY_MS, Head, day_number_of_timestamp};
use crate::kv::Family;
use crate::page::{MAX_SERIES, PageReader, PageScratch, Precedence};
use crate::shard::Shard;
use crate::shard::keys;
use crate::shard::read::spans::Spans;

/// Looks up stored samples while one log entry is planned. The shard's state does not change during
/// the lookup's lifetime.
pub(in crate::shard) struct SampleLookup<'a> {
    shard: &'a Shard,
    head: &'a Head,
    spans: &'a Spans,
    /// Identifies the storage pages that are loaded in `pages`: their target, their group of 64
    /// series within that target, and their day.
    open_group: Option<GroupDay>,
    /// The time in ms after which the loaded storage pages are complete: `pages` includes every
    /// page with later samples.
    complete_after: i64,
    pages: Vec<OpenPage>,
    /// The storage pages that were loaded before the current ones, kept for reuse: the former
    /// values of `open_group`, `complete_after` and `pages`.
    previous: (Option<GroupDay>, i64, Vec<OpenPage>),
    /// The open day files, by day.
    files: HashMap<i64, FileSeries>,
    /// For each source (the series of one target), the series slots and timestamps of its unflushed
    /// out-of-order samples, sorted.
    unflushed: HashMap<u32, Vec<(u32, i64)>>,
}

/// How much time before and after a looked-up timestamp is decoded from a day file, in ms, to serve
/// the lookups that follow.
const NEARBY_MS: i64 = 1_800_000;

/// An open day file, with the samples of the series most recently read from it.
struct FileSeries {
    reader: DayReader,
    loaded: Option<(SeriesLocation, TimeRange)>,
    data: SeriesData,
}

/// Identifies the storage pages of 64 adjacent series of one target on one day:
/// `(source, group, day)`.
type GroupDay = (u32, u32, i64);

struct OpenPage {
    page: PageReader<Arc<[u8]>>,
    scratch: PageScratch,
    /// The index, within its target, of the series whose decoded samples are in `data`.
    slot: Option<u32>,
    data: SeriesData,
}

impl<'a> SampleLookup<'a> {
    pub(in crate::shard) fn new(shard: &'a Shard, head: &'a Head, spans: &'a Spans) -> Self {
        Self {
            shard,
            head,
            spans,
            open_group: None,
            complete_after: i64::MAX,
            pages: Vec::new(),
            previous: Default::default(),
            files: HashMap::new(),
            unflushed: HashMap::new(),
        }
    }

    /// Returns the stored sample of the series `slot_id` at `timestamp`. Unreadable pages are
    /// reported and left out.
    pub(in crate::shard) fn find_sample(
        &mut self,
        slot_id: (u32, u32),
        timestamp: i64,
    ) -> Option<StoredSample> {
        self.find_sample_with_start_timestamp(slot_id, timestamp)
            .map(|(stored, _)| stored)
    }

    /// Returns the stored sample of a series at `timestamp`, with its start timestamp.
    pub(super) fn find_sample_with_start_timestamp(
        &mut self,
        (source, slot): (u32, u32),
        timestamp: i64,
    ) -> Option<(StoredSample, i64)> {
        let state = self.head.sources.get(source)?;
        if let Some(stored) = state.find_recent_sample(slot, timestamp) {
            let start = match state.extras.as_deref() {
                // The start timestamp of a series' newest sample is stored separately, because that
                // sample may have left the buffer of recent samples (the open tile).
                Some(extras) if state.slots[slot as usize].last_timestamp == timestamp => {
                    extras.newest_start_timestamp(slot)
                }
                Some(extras) => extras.start_timestamp_at(slot, timestamp),
                None => 0,
            };
            return Some((stored, start));
        }

        let reference = self
            .head
            .series
            .series_ref(state.slots.get(slot as usize)?.series);
        let mut found: Option<(Precedence, (StoredSample, i64))> = None;
        let mut consider = |precedence: Precedence, stored: (StoredSample, i64)| {
            if found.as_ref().is_none_or(|(best, _)| precedence < *best) {
                found = Some((precedence, stored));
            }
        };

        for closed in &state.closed {
            if let Some(bits) = closed.tile.get_sample_bits(slot, timestamp)
                && !self
                    .head
                    .is_sample_deleted(reference, closed.sequence, timestamp)
            {
                let histogram = closed
                    .extras
                    .as_deref()
                    .and_then(|extras| extras.histogram_at(slot, timestamp));
                let stored = histogram.map_or(StoredSample::Float(bits), StoredSample::Histogram);
                let start = closed
                    .extras
                    .as_deref()
                    .map_or(0, |extras| extras.start_timestamp_at(slot, timestamp));
                consider(
                    closed.page_meta().duplicate_sample_precedence(),
                    (stored, start),
                );
            }
        }

        self.load_pages_of_series_group((source, slot / MAX_SERIES as u32), timestamp);
        let head = self.head;
        if let Some((data, sequence)) = self.read_series_from_day_file(
            day_number_of_timestamp(timestamp),
            (source, slot, reference),
            (timestamp, timestamp),
        ) && !head.is_sample_deleted(reference, sequence + 1, timestamp)
            && let Some(stored) = find_sample_at_timestamp(data, timestamp)
        {
            return Some(stored);
        }

        for open in &mut self.pages {
            if !(open.page.min_time()..=open.page.max_time()).contains(&timestamp) {
                continue;
            }
            let Some(stored) = find_sample_at_timestamp(open.read_series(slot)?, timestamp) else {
                continue;
            };
            if !self.head.is_sample_deleted(
                reference,
                open.page.page_metadata().last_sequence.0,
                timestamp,
            ) {
                consider(
                    open.page.page_metadata().duplicate_sample_precedence(),
                    stored,
                );
            }
        }

        if let Some(out_of_order) = state
            .out_of_order
            .as_ref()
            .and_then(|out_of_order| out_of_order.get(slot, timestamp))
        {
            let histogram = out_of_order
                .extras
                .as_ref()
                .and_then(|more| more.histogram.clone());
            let stored = histogram.map_or(
                StoredSample::Float(out_of_order.bits),
                StoredSample::Histogram,
            );
            let start = out_of_order.extras.as_ref().map_or(0, |more| more.start);
            consider(
                Precedence::for_out_of_order_samples(LogIndex(out_of_order.sequence)),
                (stored, start),
            );
        }
        found.map(|(_, stored)| stored)
    }

    /// Whether the series `slot_id` has an in-order sample in `range`.
    pub(in crate::shard) fn has_in_order_sample(
        &mut self,
        slot_id: (u32, u32),
        range: RangeInclusive<i64>,
    ) -> bool {
        self.newest_in_order_timestamp(slot_id, range).is_some()
    }

    /// Whether a series has an out-of-order sample in `range`.
    pub(super) fn has_out_of_order_sample(
        &mut self,
        (source, slot): (u32, u32),
        range: RangeInclusive<i64>,
    ) -> bool {
        let first = *range.start();
        let last = *range.end();
        let out_of_order = self.head.sources[source].out_of_order.as_deref();
        let unflushed = self.unflushed.entry(source).or_insert_with(|| {
            let samples = out_of_order
                .into_iter()
                .flat_map(|out_of_order| out_of_order.samples());
            let mut samples: Vec<_> = samples
                .map(|sample| (sample.slot, sample.timestamp))
                .collect();
            samples.sort_unstable();
            samples
        });

        let next = unflushed.get(unflushed.partition_point(|sample| *sample < (slot, first)));
        if next.is_some_and(|next| *next <= (slot, last)) {
            return true;
        }

        (day_number_of_timestamp(first)..=day_number_of_timestamp(last)).any(|day| {
            self.load_pages_of_series_group(
                (source, slot / MAX_SERIES as u32),
                first.max(day * DAY_MS),
            );
            self.pages.iter_mut().any(|open| {
                open.page.page_metadata().is_out_of_order
                    && open.page.min_time() <= last
                    && open.page.max_time() >= first
                    && open
                        .read_series(slot)
                        .is_some_and(|data| data.timestamps.iter().any(|at| range.contains(at)))
            })
        })
    }

    /// Returns the timestamp of a series' newest in-order sample in `range`. Out-of-order samples
    /// do not count, so that a backfill is treated the same before and after a flush.
    pub(in crate::shard) fn newest_in_order_timestamp(
        &mut self,
        (source, slot): (u32, u32),
        range: RangeInclusive<i64>,
    ) -> Option<i64> {
        let head = self.head;
        let state = &head.sources[source];
        let reference = head.series.series_ref(state.slots[slot as usize].series);
        let newest_visible = |timestamps: &[i64], sequence| {
            timestamps
                .iter()
                .copied()
                .rfind(|t| !head.is_sample_deleted(reference, sequence, *t))
        };

        // Tombstones do not apply to the open tile (buffer of recent samples), because a deletion
        // removes its samples directly.
        let open = state.tile.iter().map(|tile| (tile, u64::MAX));
        let closed = state
            .closed
            .iter()
            .rev()
            .map(|closed| (&closed.tile, closed.sequence));
        for (tile, sequence) in open.chain(closed) {
            let mut timestamps = Vec::new();
            tile.read_series(slot, &range, &mut timestamps, &mut Vec::new());
            if let Some(newest) = newest_visible(&timestamps, sequence) {
                return Some(newest);
            }
        }

        let (first, last) = range.into_inner();
        let newest_within = |timestamps: &[i64], sequence| {
            let within = timestamps.partition_point(|t| *t < first)
                ..timestamps.partition_point(|t| *t <= last);
            newest_visible(timestamps.get(within)?, sequence)
        };
        (day_number_of_timestamp(first)..=day_number_of_timestamp(last))
            .rev()
            .find_map(|day| {
                self.load_pages_of_series_group(
                    (source, slot / MAX_SERIES as u32),
                    first.max(day * DAY_MS),
                );
                let newest_of_page = |open: &mut OpenPage| {
                    let meta = open.page.page_metadata();
                    if meta.is_out_of_order
                        || open.page.max_time() < first
                        || open.page.min_time() > last
                    {
                        return None;
                    }
                    newest_within(&open.read_series(slot)?.timestamps, meta.last_sequence.0)
                };
                let in_pages = self.pages.iter_mut().filter_map(newest_of_page).max();
                let in_file =
                    self.read_series_from_day_file(day, (source, slot, reference), (first, last));
                in_pages.max(
                    in_file
                        .and_then(|(data, sequence)| newest_within(&data.timestamps, sequence + 1)),
                )
            })
    }

    /// Reads a series from the sample file of `day`. Returns at least its samples from `first` to
    /// `last`, and the file's sequence number. Call it after opening the day's pages in the
    /// database, because a newly written file replaces those pages.
    fn read_series_from_day_file(
        &mut self,
        day: i64,
        location: SeriesLocation,
        (first, last): (i64, i64),
    ) -> Option<(&SeriesData, u64)> {
        let file = self.shard.days.get(day).file?;
        if file.is_pending() {
            self.shard.files.cold.unchecked_samples.inc();
            return None;
        }
        if self
            .files
            .get(&day)
            .is_none_or(|open| !Arc::ptr_eq(&open.reader.file, &file))
        {
            let mut reader = DayReader::new(&file).ok()?;
            reader.cold_block_reader().is_cache_only = true;
            self.files.insert(
                day,
                FileSeries {
                    reader,
                    loaded: None,
                    data: SeriesData::default(),
                },
            );
        }

        let open = self.files.get_mut(&day)?;
        if !open.loaded.is_some_and(|(loaded_location, range)| {
            loaded_location == location && range.contains(first) && range.contains(last)
        }) {
            let range = TimeRange::from_inclusive_bounds(
                first.saturating_sub(NEARBY_MS),
                last.saturating_add(NEARBY_MS),
            );
            open.loaded = None;
            open.data.clear();
            open.reader
                .read_samples(location, range, None, &mut open.data)
                .ok()?;
            open.loaded = Some((location, range));
        }
        Some((&open.data, file.record.sequence))
    }

    /// Loads the in-memory and stored pages of a group of 64 series, from those containing
    /// `timestamp` to the end of that day.
    fn load_pages_of_series_group(&mut self, (source, group): (u32, u32), timestamp: i64) {
        let day = day_number_of_timestamp(timestamp);
        let wanted = (source, group, day);
        if self.open_group != Some(wanted) {
            // Keep the previously loaded storage pages too, because lookups in a time range across
            // midnight alternate between two days.
            std::mem::swap(&mut self.open_group, &mut self.previous.0);
            std::mem::swap(&mut self.complete_after, &mut self.previous.1);
            std::mem::swap(&mut self.pages, &mut self.previous.2);
        }
        if self.open_group == Some(wanted) && timestamp > self.complete_after {
            return;
        }

        self.pages.clear();
        self.open_group = Some(wanted);
        if let Err(error) = self.read_pages_of_series_group(wanted, timestamp) {
            // Rejecting the write would block its sender for as long as the page is unreadable. If
            // the write repeats a stored sample, the stored one takes precedence on every replica.
            tracing::warn!(shard = %self.shard.id, %error, "failed to read stored samples; a write is not compared with them");
        }
    }

    fn read_pages_of_series_group(
        &mut self,
        (source, group, day): GroupDay,
        timestamp: i64,
    ) -> Result<(), StorageError> {
        let shard = self.shard;
        // Create the database cursor before reading the index of the pages' time ranges, so that
        // the index covers every storage page that the cursor sees.
        let mut cursor = shard.kv.open_cursor(Family::Pages);
        let start = self
            .spans
            .find_page_scan_start(day, source, timestamp.saturating_sub(1));
        self.complete_after = start.skipped_until;

        let mut add = |bytes: Arc<[u8]>| {
            let page = PageReader::open(bytes).map_err(|error| {
                let name = format!("page of day {day}, source {source}, group {group}");
                shard.report_corruption(&name, error.to_string())
            })?;
            self.pages.push(OpenPage {
                page,
                scratch: PageScratch::new(),
                slot: None,
                data: SeriesData::default(),
            });
            Ok::<(), StorageError>(())
        };
        let sealed = self.head.sources[source].sealed.iter();
        for page in sealed.filter(|page| (page.group, page.day) == (group, day)) {
            add(Arc::clone(&page.content.bytes))?;
        }

        if let Some(min_time) = start.min_time {
            let prefix = keys::page_key_prefix_for_series_group(day, shard.id, source, group);
            cursor.seek(&keys::storage_page_seek_key(&prefix, false, min_time));
            while let Some((_, value)) = cursor.current_record_with_prefix(&prefix)? {
                add(value.into())?;
                cursor.move_to_next_key();
            }
        }
        Ok(())
    }
}

impl OpenPage {
    /// Returns the samples of the series with index `slot`, or `None` if the storage page is
    /// corrupt.
    fn read_series(&mut self, slot: u32) -> Option<&SeriesData> {
        if self.slot != Some(slot) {
            self.slot = None;
            self.data.clear();
            if let Some(position) = self.page.series_position_of_slot(slot) {
                self.page
                    .read_series(position, TimeRange::ALL, &mut self.scratch, &mut self.data)
                    .ok()?;
            }
            self.slot = Some(slot);
        }
        Some(&self.data)
    }
}

/// Returns the sample at `timestamp`, and its start timestamp.
fn find_sample_at_timestamp(data: &SeriesData, timestamp: i64) -> Option<(StoredSample, i64)> {
    let row = data.timestamps.binary_search(&timestamp).ok()?;
    let stored = match data
        .histograms
        .binary_search_by_key(&row, |(at, _)| *at as usize)
    {
        Ok(at) => StoredSample::Histogram(Arc::clone(&data.histograms[at].1)),
        Err(_) => StoredSample::Float(data.values[row].to_bits()),
    };
    Some((stored, data.starts.get(row).copied().unwrap_or(0)))
}
