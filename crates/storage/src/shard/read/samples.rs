//! Reads the samples of a series by merging those on disk (day files and storage pages) with those
//! in memory (encoded pages, the buffer of recent samples, and out-of-order samples). The first
//! value at a timestamp wins.
//!
//! The in-memory data is captured under one short lock when the select begins, and the disk is read
//! afterwards. Data that a flush or a new day file moves meanwhile is therefore seen twice, never
//! missed, and the join deduplicates it.

use std::sync::Arc;

use hashbrown::HashMap;
use model::seam::{SelectRequest, SeriesData, Windows};
use model::{Failure, Histogram, LogIndex, TimeRange, is_stale};

use super::open_files::{LazyFile, files_in_range, plan_fetch};
use super::page_cache::StoredPages;
use super::selection::{
    SampleLocation, SelectedSeries, clip_time_range_to_retention, ranges_overlap, time_range_of_day,
};
use crate::day_file::DayFile;
use crate::head::Tombstone;
use crate::head::histograms_and_starts::Extras;
use crate::head::out_of_order::OutOfOrderSamples;
use crate::head::source::{ClosedTile, LazyPage, OpenSamples, SealedPage, Source};
use crate::head::tile::Tile;
use crate::memory_charge::MemoryCharge;
use crate::page::{
    PageScratch, Precedence, SharedPage, merge_samples_by_precedence, page_bitmask_for_series_slot,
};
use crate::shard::Shard;

/// Identifies a group of 64 series that are stored in the same pages, as
/// `(target's source id, group number)`, with a bit mask of the series to read from it.
type GroupSlots = ((u32, u32), u64);

/// A snapshot of the in-memory samples of a source (the series of one target).
#[derive(Debug, Default)]
struct SourceSnapshot {
    tile: Option<Arc<Tile>>,
    extras: Option<Arc<Extras>>,
    /// The target's encoded storage pages that are still in memory, each with the number of its
    /// group of 64 series.
    sealed: Vec<(u32, Arc<LazyPage>)>,
    closed: Vec<ClosedTile>,
    out_of_order: Option<Arc<OutOfOrderSamples>>,
}

impl SourceSnapshot {
    /// Takes a snapshot of the in-memory samples of `source` (the series of one target). Of its
    /// encoded storage pages, keeps only those that overlap `range` and hold one of the 64-series
    /// groups in `groups`, which must be sorted.
    fn capture_in_memory_samples(source: &Source, groups: &[GroupSlots], range: TimeRange) -> Self {
        let is_wanted = |page: &&SealedPage| {
            page.min_time <= range.until
                && page.max_time > range.after
                && groups
                    .binary_search_by_key(&page.group, |((_, group), _)| *group)
                    .is_ok()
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
            out_of_order: source.out_of_order.clone(),
        }
    }

    /// Returns the samples of the closed and open tiles (buffers not yet encoded into pages),
    /// oldest tile first.
    fn samples_of_unsealed_tiles(&self) -> impl Iterator<Item = OpenSamples<'_>> {
        self.closed
            .iter()
            .map(ClosedTile::samples)
            .chain(self.samples_of_open_head_tile())
    }

    /// Returns the samples of the open tile (the buffer that receives new samples).
    fn samples_of_open_head_tile(&self) -> Option<OpenSamples<'_>> {
        self.tile.as_ref().map(|tile| OpenSamples {
            tile,
            extras: self.extras.as_deref(),
        })
    }
}

/// Accounts for decoded samples in the query's memory budget. Only the largest series read so far
/// is charged, because the caller reuses its buffers.
struct DecodedBytes {
    charge: MemoryCharge,
    /// The size in bytes of the samples decoded so far for the series being read.
    current: u64,
    /// The size in bytes of the samples that were kept of earlier days of that series.
    kept: u64,
}

impl DecodedBytes {
    /// Charges the query's memory budget for the samples of `data` from index `first_row` on.
    fn charge_samples_to_memory_budget(
        &mut self,
        data: &SeriesData,
        first_row: usize,
    ) -> Result<(), Failure> {
        let histograms = data
            .histograms
            .iter()
            .rev()
            .take_while(|(at, _)| *at as usize >= first_row);
        let sizes = histograms.map(|(_, h)| {
            size_of::<Histogram>() + 8 * (h.positive_buckets.len() + h.negative_buckets.len())
        });
        let sample_bytes = if data.starts.is_empty() { 16 } else { 24 };
        self.current +=
            ((data.timestamps.len() - first_row) * sample_bytes + sizes.sum::<usize>()) as u64;
        if self.current > self.charge.bytes() {
            self.charge.set_bytes(self.current)
        } else {
            Ok(())
        }
    }
}

/// A storage page of the group of series being read, with scratch buffers for decoding it.
struct OpenPage {
    page: SharedPage,
    scratch: PageScratch,
}

/// The loaded storage pages of one page group: 64 adjacent series of one target.
#[derive(Default)]
struct PageGroup {
    loaded: Option<GroupSlots>,
    /// The storage pages with in-order samples, then those with out-of-order samples, each sorted
    /// by time.
    pages: Vec<OpenPage>,
    bytes: u64,
    /// Decoding buffers of previously read storage pages, kept for reuse. The oldest page's buffer
    /// comes last.
    spare_scratch: Vec<PageScratch>,
}

impl PageGroup {
    fn add_page(&mut self, page: SharedPage) {
        let mut scratch = self.spare_scratch.pop().unwrap_or_default();
        scratch.discard_decoded_columns();
        self.pages.push(OpenPage { page, scratch });
    }
}

/// Reads the samples of selected series within a query's time range.
pub(in crate::shard) struct SampleReader<'a> {
    shard: &'a Shard,
    stored: StoredPages<'a>,
    /// The groups of 64 series whose storage pages the query reads, in ascending order, each with a
    /// bit mask of the series that the query selects.
    groups: Vec<GroupSlots>,
    /// The days in the queried range that have pages in the database.
    days: Vec<i64>,
    files: Vec<LazyFile>,
    /// The cold files whose samples are not read. See [`SampleReader::without_cold_samples`].
    listed_files: Vec<LazyFile>,
    /// Held once the reader needs room in the cache of cold storage.
    cache_use: Option<Arc<()>>,
    decoded: DecodedBytes,
    range: TimeRange,
    sources: HashMap<u32, SourceSnapshot>,
    /// The log index and time range of each tombstone, by series ref.
    tombstones: HashMap<u64, Vec<(u64, TimeRange)>>,
    group: PageGroup,
    charge: MemoryCharge,
    parts: Vec<(Precedence, SeriesData)>,
    /// The number of samples that were read, which is added to the node's metric at the end.
    sample_count: usize,
}

impl Drop for SampleReader<'_> {
    fn drop(&mut self) {
        (self.shard.metrics.queried_samples).inc_by(self.sample_count as u64);
    }
}

impl Shard {
    /// Creates a reader for the current samples of the series at `locations` in the request's
    /// range. The caller must hold `selection_lock` for reading.
    pub(in crate::shard) fn sample_reader(
        &self,
        locations: impl Iterator<Item = SampleLocation>,
        request: &SelectRequest,
        charge: MemoryCharge,
    ) -> Result<SampleReader<'_>, Failure> {
        let (mut groups, mut refs): (Vec<GroupSlots>, Vec<u64>) = locations
            .map(|p| {
                (
                    (
                        p.storage_page_group_id(),
                        page_bitmask_for_series_slot(p.slot),
                    ),
                    p.reference,
                )
            })
            .unzip();
        groups.sort_unstable_by_key(|(group, _)| *group);
        groups.dedup_by(|next, kept| {
            kept.1 |= if next.0 == kept.0 { next.1 } else { 0 };
            next.0 == kept.0
        });
        groups.shrink_to_fit();

        let (sources, all_tombstones, range, stored, (days, files)) = {
            let state = self.read_lock_after_sample_replacements(&refs, request)?;
            let head = &state.head;
            let snapshots = groups.chunk_by(|a, b| a.0.0 == b.0.0).filter_map(|groups| {
                let source = groups.first()?.0.0;
                Some((
                    source,
                    SourceSnapshot::capture_in_memory_samples(
                        head.sources.get(source)?,
                        groups,
                        request.range,
                    ),
                ))
            });
            let sources: HashMap<u32, SourceSnapshot> = snapshots.collect();
            // Create the database cursor over the storage pages under the shard's state lock,
            // because installing a Raft snapshot from another node also replaces pages.
            let stored = StoredPages::new(self, Arc::clone(&state.spans));
            // List the day files after creating the database cursor. Compaction publishes a day
            // file before it deletes the pages that the file replaces, so this order misses no
            // samples.
            let range = clip_time_range_to_retention(head, request.range);
            (
                sources,
                head.tombstones.clone(),
                range,
                stored,
                self.days_with_pages_and_day_files(range),
            )
        };

        let mut tombstones: HashMap<u64, Vec<(u64, TimeRange)>> = HashMap::new();
        let overlapping: Vec<&Tombstone> = all_tombstones
            .iter()
            .filter(|t| ranges_overlap(t.range, range))
            .collect();
        if !overlapping.is_empty() {
            refs.sort_unstable();
            for Tombstone {
                index,
                range,
                refs: deleted_refs,
            } in overlapping
            {
                let (shorter, longer) = if deleted_refs.len() < refs.len() {
                    (&deleted_refs[..], &refs[..])
                } else {
                    (&refs[..], &deleted_refs[..])
                };
                for reference in shorter
                    .iter()
                    .filter(|reference| longer.binary_search(reference).is_ok())
                {
                    tombstones
                        .entry(*reference)
                        .or_default()
                        .push((*index, *range));
                }
            }
        }

        Ok(SampleReader {
            shard: self,
            stored,
            groups,
            days,
            files: files.into_iter().map(LazyFile::new).collect(),
            listed_files: Vec::new(),
            cache_use: None,
            decoded: DecodedBytes {
                charge: MemoryCharge::new(&request.budget, 0)?,
                current: 0,
                kept: 0,
            },
            range,
            sources,
            tombstones,
            group: PageGroup::default(),
            charge,
            parts: Vec::new(),
            sample_count: 0,
        })
    }
}

impl SampleReader<'_> {
    pub(super) fn has_day_files(&self) -> bool {
        !self.files.is_empty()
    }

    /// Caches the cold blocks of a prefix of `series`, and returns its length. It is the longest
    /// that takes at most this reader's share of the cache.
    pub(super) fn prefetch_cold_blocks(
        &mut self,
        mut series: &[SelectedSeries],
        windows: Option<&Windows>,
    ) -> Result<usize, Failure> {
        if !self.files.iter().any(LazyFile::is_cold) {
            return Ok(usize::MAX);
        }
        let cold = &self.shard.files.cold;
        self.cache_use = Some(Arc::clone(&cold.cache_users));
        loop {
            // Without a plan, the blocks of a series are fetched one after the other.
            let max_bytes = match series.len() {
                ..=1 => cold.cache.capacity() / 4,
                _ => cold.cache_share(),
            };
            match plan_fetch(
                &mut self.files,
                (series, windows),
                max_bytes,
                &mut self.charge,
            )? {
                Some(plan) => plan.fetch(Some(&self.charge.budget))?,
                None if series.len() > 1 => {
                    series = &series[..series.len() / 2];
                    continue;
                }
                None => {}
            }
            return Ok(series.len());
        }
    }

    /// Makes the reader download nothing. A series that a cold file lists then counts as having
    /// samples throughout that day, unless they are deleted.
    pub(super) fn without_cold_samples(mut self) -> Self {
        self.listed_files = self.files.extract_if(.., |file| file.is_cold()).collect();
        self
    }

    /// Leaves the day files `skipped`, which must be sorted by day, out of all later reads.
    pub(super) fn skip_day_files(&mut self, skipped: &[Arc<DayFile>]) {
        self.files.retain(|LazyFile { file, .. }| {
            let position = skipped.binary_search_by_key(&file.day, |skipped| skipped.day);
            !position.is_ok_and(|at| Arc::ptr_eq(&skipped[at], file))
        });
    }

    /// Returns whether the series at `location` has a sample other than a staleness marker in the
    /// queried range, at or after the retention `floor`.
    pub(in crate::shard) fn has_samples(
        &mut self,
        location: SampleLocation,
        floor: i64,
    ) -> Result<bool, Failure> {
        self.load_page_group(location)?;
        let range = TimeRange {
            after: self.range.after.max(floor.saturating_sub(1)),
            ..self.range
        };
        let tombstones = self.tombstones.get(&location.reference);
        for file in files_in_range(&mut self.listed_files, range) {
            let tombstones = tombstones.map_or(&[][..], Vec::as_slice);
            if file.may_have_samples(&mut self.charge, (location, range), tombstones)? {
                return Ok(true);
            }
        }
        let mut data = SeriesData::default();

        if !self.tombstones.contains_key(&location.reference) {
            let is_within_range =
                |page: &SharedPage| page.min_time() > range.after && page.max_time() <= range.until;
            // A series' only sample in a storage page may be a staleness marker. With two or more
            // samples, at least one is real, because two markers never follow each other.
            let has_multiple_rows = |open: &OpenPage| {
                let series = || {
                    open.page
                        .series_position_of_slot(location.slot)
                        .and_then(|at| open.page.iter_series().nth(at))
                };
                is_within_range(&open.page) && series().is_some_and(|series| series.rows > 1)
            };
            if self.group.pages.iter().any(has_multiple_rows) {
                return Ok(true);
            }

            for file in self
                .files
                .iter_mut()
                .filter(|file| file.is_needed_by_query(floor, None))
            {
                file.read(&mut self.charge, |reader| {
                    reader.read_samples(location.to_source_slot_ref_tuple(), range, None, &mut data)
                })?;
                self.sample_count += data.timestamps.len();
                if has_non_stale_sample(&data) {
                    return Ok(true);
                }
                data.clear();
            }
        }

        self.read_samples(location, range, &mut data)?;
        Ok(has_non_stale_sample(&data))
    }

    /// Divides all time into ascending ranges that each overlap the day of at most one day file.
    pub(super) fn ranges_between_day_files(&self) -> Vec<TimeRange> {
        let ends = self
            .files
            .iter()
            .map(|lazy| time_range_of_day(lazy.file.day).until);
        let mut after = i64::MIN;
        (ends.chain([i64::MAX]))
            .map(|until| TimeRange {
                after: std::mem::replace(&mut after, until),
                until,
            })
            .collect()
    }

    /// Keeps the samples of `data` from `first_row` on charged during further reads.
    pub(super) fn charge_kept_samples(
        &mut self,
        data: &SeriesData,
        first_row: usize,
    ) -> Result<(), Failure> {
        self.charge.budget.check_cancellation_and_limits()?;
        self.decoded.current = self.decoded.kept;
        self.decoded
            .charge_samples_to_memory_budget(data, first_row)?;
        self.decoded.kept = self.decoded.current;
        Ok(())
    }

    pub(super) fn forget_kept_samples(&mut self) {
        self.decoded.kept = 0;
    }

    /// Returns the part of `within` that is queried and has not expired for `series`.
    fn readable_range(&self, series: &SelectedSeries, within: TimeRange) -> TimeRange {
        TimeRange {
            after: (self.range.after.max(within.after)).max(series.floor.saturating_sub(1)),
            until: self.range.until.min(within.until),
        }
    }

    /// Reads the queried samples of `series` that lie `within` a range into `out`, which must be
    /// empty.
    pub(super) fn read_series(
        &mut self,
        series: &SelectedSeries,
        within: TimeRange,
        out: &mut SeriesData,
    ) -> Result<(), Failure> {
        let range = self.readable_range(series, within);
        if range.after >= range.until {
            return Ok(());
        }
        if series.extra_locations.is_empty() {
            return self.read_samples(series.location, range, out);
        }
        let mut parts = Vec::new();
        for (rank, location) in (0..).zip(series.all_sample_locations()) {
            let mut part = SeriesData::default();
            self.read_samples(*location, range, &mut part)?;
            parts.push((Precedence::for_in_order_samples(LogIndex(rank)), part));
        }
        merge_samples_by_precedence(&parts, out);
        Ok(())
    }

    /// Reads a series with one location into `out`, which must be empty, and may leave out samples
    /// that `windows` do not use. Gives up and returns false if the series has histograms or its
    /// samples must be merged.
    pub(super) fn try_read_floats_in_windows(
        &mut self,
        series: &SelectedSeries,
        windows: &Windows,
        out: &mut SeriesData,
    ) -> Result<bool, Failure> {
        let range = self.readable_range(series, TimeRange::ALL);
        let is_read = self.try_read_in_order(series.location, range, Some(windows), out)?;
        self.sample_count += out.timestamps.len();
        Ok(is_read && out.histograms.is_empty())
    }

    fn read_samples(
        &mut self,
        location: SampleLocation,
        range: TimeRange,
        out: &mut SeriesData,
    ) -> Result<(), Failure> {
        if !self.try_read_in_order(location, range, None, out)? {
            self.decoded.current = self.decoded.kept;
            self.merge_samples(location, range, out)?;
        }
        self.sample_count += out.timestamps.len();
        Ok(())
    }

    /// Appends the samples in `range` from day files, pages and memory. Returns false if they must
    /// be merged instead, or if `windows` are given and a day file has histograms.
    fn try_read_in_order(
        &mut self,
        location: SampleLocation,
        range: TimeRange,
        windows: Option<&Windows>,
        out: &mut SeriesData,
    ) -> Result<bool, Failure> {
        self.decoded.current = self.decoded.kept;
        self.load_page_group(location)?;
        self.group
            .pages
            .iter()
            .for_each(|open| open.page.prefetch_series(location.slot));

        let snapshot = self.sources.get(&location.source);
        let inclusive_range = range.after.saturating_add(1)..=range.until;
        let has_out_of_order =
            (snapshot.and_then(|it| it.out_of_order.as_ref())).is_some_and(|it| {
                it.samples_of_series(location.slot, &inclusive_range)
                    .next()
                    .is_some()
            }) || self.group.pages.iter().any(|p| {
                p.page.page_metadata().is_out_of_order
                    && p.page.series_position_of_slot(location.slot).is_some()
            });

        if has_out_of_order || self.tombstones.contains_key(&location.reference) {
            return Ok(false);
        }

        // All reads with windows must pass the same range. A series' own range begins later only on
        // a day boundary, so a day file is either read or skipped as a whole.
        let file_range = if windows.is_some() { self.range } else { range };
        let floor = range.after.saturating_add(1);
        for file in files_in_range(&mut self.files, range)
            .filter(|file| file.is_needed_by_query(floor, windows))
        {
            let previous_len = out.timestamps.len();
            file.read(&mut self.charge, |reader| {
                reader.read_samples(
                    location.to_source_slot_ref_tuple(),
                    file_range,
                    windows,
                    out,
                )
            })?;
            self.decoded
                .charge_samples_to_memory_budget(out, previous_len)?;
            if windows.is_some() && !out.histograms.is_empty() {
                return Ok(false);
            }
        }

        let mut is_in_order = true;
        for open in &mut self.group.pages {
            let Some(position) = open.page.series_position_of_slot(location.slot) else {
                continue;
            };
            let previous_len = out.timestamps.len();
            read_series_from_page(self.shard, location, open, position, range, out)?;
            is_in_order &= are_appended_samples_in_time_order(out, previous_len);
            self.decoded
                .charge_samples_to_memory_budget(out, previous_len)?;
        }
        for open in snapshot
            .into_iter()
            .flat_map(SourceSnapshot::samples_of_unsealed_tiles)
        {
            let previous_len = out.timestamps.len();
            open.read_series(location.slot, &inclusive_range, out);
            is_in_order &= are_appended_samples_in_time_order(out, previous_len);
            self.decoded
                .charge_samples_to_memory_budget(out, previous_len)?;
        }
        Ok(is_in_order)
    }

    /// Reads a series by merging its samples from day files, pages and memory. This is the slow
    /// path for overlapping data, out-of-order samples and tombstones.
    fn merge_samples(
        &mut self,
        location: SampleLocation,
        range: TimeRange,
        out: &mut SeriesData,
    ) -> Result<(), Failure> {
        self.parts.clear();
        let no_tombstones = Vec::new();
        let tombstones = self
            .tombstones
            .get(&location.reference)
            .unwrap_or(&no_tombstones);

        for file in files_in_range(&mut self.files, range) {
            let mut part = SeriesData::default();
            file.read(&mut self.charge, |reader| {
                reader.read_samples(location.to_source_slot_ref_tuple(), range, None, &mut part)
            })?;
            for (_, range) in tombstones
                .iter()
                .filter(|(index, _)| file.file.record.sequence < *index)
            {
                remove_samples_in_range(&mut part, *range);
            }
            self.decoded.charge_samples_to_memory_budget(&part, 0)?;
            // All other samples of that day were written after its day file was, and the first
            // write wins, so the file's samples take precedence at equal timestamps.
            self.parts
                .push((Precedence::for_in_order_samples(LogIndex(0)), part));
        }

        for open in &mut self.group.pages {
            let Some(position) = open.page.series_position_of_slot(location.slot) else {
                continue;
            };
            let meta = open.page.page_metadata();
            let mut part = SeriesData::default();
            read_series_from_page(self.shard, location, open, position, range, &mut part)?;
            for (_, range) in tombstones
                .iter()
                .filter(|(index, _)| meta.last_sequence.0 <= *index)
            {
                remove_samples_in_range(&mut part, *range);
            }
            self.decoded.charge_samples_to_memory_budget(&part, 0)?;
            self.parts.push((meta.duplicate_sample_precedence(), part));
        }

        if let Some(snapshot) = self.sources.get(&location.source) {
            let inclusive_range = range.after.saturating_add(1)..=range.until;
            for tile in &snapshot.closed {
                let mut part = SeriesData::default();
                tile.samples()
                    .read_series(location.slot, &inclusive_range, &mut part);
                for (_, range) in tombstones
                    .iter()
                    .filter(|(index, _)| tile.sequence <= *index)
                {
                    remove_samples_in_range(&mut part, *range);
                }
                self.parts
                    .push((tile.page_meta().duplicate_sample_precedence(), part));
            }

            if let Some(open) = snapshot.samples_of_open_head_tile() {
                let mut part = SeriesData::default();
                open.read_series(location.slot, &inclusive_range, &mut part);
                self.parts
                    .push((Precedence::for_in_order_samples(LogIndex(u64::MAX)), part));
            }

            let mut part = SeriesData::default();
            for sample in (snapshot.out_of_order.iter())
                .flat_map(|samples| samples.samples_of_series(location.slot, &inclusive_range))
            {
                sample.append_to_series(&mut part);
            }
            // The out-of-order samples in memory arrived after those of every stored page, so they
            // lose at equal timestamps.
            self.parts.push((
                Precedence::for_out_of_order_samples(LogIndex(u64::MAX)),
                part,
            ));
        }

        merge_samples_by_precedence(&self.parts, out);
        self.decoded.charge_samples_to_memory_budget(out, 0)
    }

    /// Returns the bytes that a series takes in the pages and day files that overlap the range.
    pub(super) fn series_stored_bytes(&mut self, location: SampleLocation) -> Result<u64, Failure> {
        self.load_page_group(location)?;
        let in_pages = self.group.pages.iter().filter_map(|open| {
            open.page
                .iter_series()
                .nth(open.page.series_position_of_slot(location.slot)?)
        });
        let mut bytes = in_pages.map(|series| series.bytes as u64).sum();
        for file in self.files.iter_mut().chain(&mut self.listed_files) {
            bytes += file.read(&mut self.charge, |reader| {
                reader.compressed_series_bytes(location.to_source_slot_ref_tuple())
            })?;
        }
        Ok(bytes)
    }

    /// Loads the storage pages, in memory and on disk, that overlap the queried range and hold the
    /// group of 64 series that the series at `location` belongs to.
    fn load_page_group(&mut self, location: SampleLocation) -> Result<(), Failure> {
        let group_key @ (source, group) = location.storage_page_group_id();
        let own_slot = page_bitmask_for_series_slot(location.slot);
        if self
            .group
            .loaded
            .is_some_and(|(open, slots)| open == group_key && slots & own_slot != 0)
        {
            return Ok(());
        }

        let group_index = self
            .groups
            .binary_search_by_key(&group_key, |(group, _)| *group);
        let slots = own_slot | group_index.map_or(0, |at| self.groups[at].1);
        self.group.loaded = None;
        self.group
            .spare_scratch
            .extend(self.group.pages.drain(..).rev().map(|open| open.scratch));
        let base = self.charge.bytes() - self.group.bytes;
        self.group.bytes = 0;
        self.charge.set_bytes(base)?;

        for day in &self.days {
            self.stored.visit_stored_pages_in_range(
                (*day, group_key),
                slots,
                self.range,
                &self.charge.budget,
                |page| {
                    self.group.bytes += page.bytes().len() as u64;
                    self.group.add_page(Arc::clone(page));
                },
            )?;
        }

        if let Some(snapshot) = self.sources.get(&source) {
            if snapshot.out_of_order.is_some() || snapshot.extras.is_some() {
                self.charge.budget.fail_if_blocking_is_forbidden()?;
            }
            for (_, page) in snapshot
                .sealed
                .iter()
                .filter(|(page_group, _)| *page_group == group)
            {
                self.group
                    .add_page(page.get_or_open_page_reader().map_err(|e| {
                        self.shard
                            .report_corruption("page in memory", e.to_string())
                    })?);
            }
        }

        self.group.pages.sort_by_key(|open| {
            (
                open.page.page_metadata().is_out_of_order,
                open.page.min_time(),
                open.page.max_time(),
            )
        });
        self.charge.set_bytes(base + self.group.bytes)?;
        self.group.loaded = Some((group_key, slots));
        Ok(())
    }
}

fn read_series_from_page(
    shard: &Shard,
    location: SampleLocation,
    open: &mut OpenPage,
    position: usize,
    range: TimeRange,
    out: &mut SeriesData,
) -> Result<(), Failure> {
    open.page
        .read_series(position, range, &mut open.scratch, out)
        .map(|_| ())
        .map_err(|e| {
            let name = format!("page of source {}, slot {}", location.source, location.slot);
            shard.report_corruption(&name, e.to_string()).into()
        })
}

/// Returns whether `data` has any sample that is not a staleness marker.
fn has_non_stale_sample(data: &SeriesData) -> bool {
    let mut histograms = data.histograms.iter().peekable();
    (0u32..).zip(&data.values).any(
        |(row, value)| match histograms.next_if(|(at, _)| *at == row) {
            Some((_, histogram)) => !histogram.is_stale(),
            None => !is_stale(*value),
        },
    )
}

fn are_appended_samples_in_time_order(out: &SeriesData, previous_len: usize) -> bool {
    previous_len == 0
        || previous_len == out.timestamps.len()
        || out.timestamps[previous_len - 1] < out.timestamps[previous_len]
}

/// Removes the samples with timestamps in `range` from a series' decoded data, including their
/// histograms and start timestamps.
pub(in crate::shard) fn remove_samples_in_range(part: &mut SeriesData, range: TimeRange) {
    let keep: Vec<bool> = part
        .timestamps
        .iter()
        .map(|t| !range.contains(*t))
        .collect();
    if keep.iter().all(|k| *k) {
        return;
    }

    let mut kept = SeriesData::default();
    let mut histograms = part.histograms.iter().peekable();
    for (row, keep) in (0u32..).zip(&keep) {
        let histogram = histograms.next_if(|(at, _)| *at == row);
        if *keep {
            if let Some((_, histogram)) = histogram {
                kept.histograms
                    .push((kept.timestamps.len() as u32, Arc::clone(histogram)));
            }
            kept.timestamps.push(part.timestamps[row as usize]);
            kept.values.push(part.values[row as usize]);
            if !part.starts.is_empty() {
                kept.starts.push(part.starts[row as usize]);
            }
        }
    }

    *part = kept;
}
