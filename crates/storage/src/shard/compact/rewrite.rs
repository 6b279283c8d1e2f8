//! Writes the file that holds one day's samples, in bounded steps. It merges the day's sample pages
//! in the database with the day's previous file, and drops deleted and expired samples.
//!
//! The file is fsynced, then recorded in the database, then published to readers, and only then are
//! the pages deleted. After a crash in between, a sample may be stored twice, which reads tolerate,
//! but is never lost.

use std::sync::Arc;

use hashbrown::HashMap;
use model::seam::SeriesData;
use model::{LogIndex, TenantId, TimeRange};

use super::merge::{head_has_unflushed_samples_of_day, lookup_head_series_by_slot};
use super::space::Reservation;
use crate::StorageError;
use crate::day_file::{
    DayFile, DayReader, DayWriter, FileLayout, FileRecord, SeriesIdentity, SeriesScan,
    format_day_as_date,
};
use crate::entry::SlotId;
use crate::head::{Tombstone, day_number_of_timestamp};
use crate::index::SeriesIndex as _;
use crate::kv::{Batch, Cursor, Family};
use crate::page::{PageReader, PageScratch, Precedence, merge_samples_by_precedence};
use crate::retention::SeriesFloors;
use crate::shard::keys::{self, PageKey};
use crate::shard::page_index::PageIndex;
use crate::shard::read::samples::remove_samples_in_range;
use crate::shard::read::selection::is_day_within_range;
use crate::shard::{Shard, day_file_key, day_key_ranges};

/// The disk space that writing a day file needs, as a multiple of the file's size. The temporary
/// sorted runs and the finished file exist at the same time.
const SPACE_FACTOR: u64 = 2;

/// A day whose file is being written.
#[derive(Debug)]
pub(super) struct DayRewrite {
    pub(super) day: i64,
    /// The Raft log index of the last change to the day's samples, as of the start of writing its
    /// day file. `None` if only the existing file is rewritten, without merging in the day's pages
    /// from the database.
    changed_at: Option<u64>,
    /// The shard's durable log index when the rewrite of the day file began.
    sequence: u64,
    /// The deletions (tombstones) that are applied while the day file is written: those with a Raft
    /// log index up to `sequence`.
    tombstones: Vec<Tombstone>,
    floors: Arc<SeriesFloors>,
    tenants: Vec<TenantId>,
    /// A scan over the series of the day file that is being replaced, and the Raft log index up to
    /// which deletions are already applied to that file.
    previous: Option<(SeriesScan, u64)>,
    /// The database key of the next page of samples to read.
    next_page: Option<Vec<u8>>,
    /// The open storage pages of the group of 64 adjacent series that is being copied to the day
    /// file. `slots` lists the series of that group that are not written yet, in descending order.
    pages: Vec<(PageReader<Vec<u8>>, PageScratch)>,
    slots: Vec<SlotId>,
    /// Where to find the labels of each series on the day's storage pages, keyed by the series'
    /// storage position: its tenant, its label index, and its ordinal in that index.
    indexed: HashMap<SlotId, (u32, Arc<PageIndex>, u32)>,
    writer: DayWriter,
    space: Reservation,
    expired_samples: u64,
    /// The previous file, as long as the new one differs from it only by the series of other shards.
    trimmed: Option<Arc<DayFile>>,
}

impl Shard {
    /// Starts writing the file with the samples of `day`, including its pages in the database if
    /// `with_pages` is set. Returns `None` if that is set and samples of the day are still in
    /// memory, if other shards have reserved the needed disk space, or if the day's file must first
    /// be downloaded. Until the file is finished, no series may be removed from memory and no page
    /// of the day may be rewritten.
    pub(super) fn begin_day_file_rewrite(
        &self,
        day: i64,
        with_pages: bool,
    ) -> Result<Option<DayRewrite>, StorageError> {
        let state = self.state.read();
        let head = &state.head;
        if with_pages && head_has_unflushed_samples_of_day(head, day) {
            return Ok(None);
        }
        let changed_at = with_pages.then(|| self.days.log_index_of_last_day_change(day));
        let sequence = self.durable.lock().0;
        let tombstones: Vec<_> = head
            .tombstones
            .iter()
            .filter(|t| t.index <= sequence)
            .cloned()
            .collect();
        let floors = Arc::clone(&head.series_floors);
        let tenants = head.tenants.clone();
        drop(state);

        let mut file = self.days.get(day).file;
        if file.as_ref().is_some_and(|file| file.is_pending()) {
            return Ok(None);
        }
        if let Some(cold) = file.take_if(|file| file.record.cold.is_some())
            && !is_wholly_deleted(&cold, &tombstones)?
        {
            (self.files.wanted_whole.lock()).insert((day, cold.record.id.hash));
            return Ok(None);
        }

        // An inherited file stays on disk for the sibling.
        let is_shared = file.as_ref().is_some_and(|file| file.needs_trimming());
        let frees_space = !with_pages && !is_shared
            || tenants.iter().any(|tenant| {
                day < day_number_of_timestamp(floors.highest_retention_floor(tenant))
            });
        let space = if frees_space {
            Some(self.compaction.space.create_growable_disk_reservation())
        } else {
            self.compaction
                .space
                .reserve_disk_space(SPACE_FACTOR * self.disk_bytes_of_day(day))?
        };
        let Some(space) = space else { return Ok(None) };

        let mut indexed = HashMap::new();
        for tenant in (0..tenants.len() as u32).filter(|_| with_pages) {
            for index in self.page_indexes(day, tenant, TimeRange::ALL)? {
                for (ordinal, (source, slot, _)) in (0..).zip(&index.locations) {
                    indexed.insert((*source, *slot), (tenant, Arc::clone(&index), ordinal));
                }
            }
        }
        let layout = FileLayout::IndexBlocks;
        #[cfg(test)]
        let layout = self.compaction.test_writes.layout().unwrap_or(layout);
        let trimmed = file
            .clone()
            .filter(|file| is_shared && !with_pages && !self.has_deletion_since(file));
        let previous = match file {
            Some(file) => Some((
                SeriesScan::new(&file, &file.tenant_numbers()?)?,
                file.record.sequence,
            )),
            None => None,
        };

        Ok(Some(DayRewrite {
            day,
            changed_at,
            sequence,
            tombstones,
            floors,
            tenants,
            previous,
            next_page: with_pages.then(|| keys::shard_day_key_prefix(day, self.id)),
            pages: Vec::new(),
            slots: Vec::new(),
            indexed,
            writer: DayWriter::new(&self.files, day, layout)?,
            space,
            expired_samples: 0,
            trimmed,
        }))
    }
}

/// Returns whether `tombstones` delete every sample of `file`. A cold file is then dropped without a
/// download, which is also how an operator gives up a day whose object is lost.
fn is_wholly_deleted(file: &Arc<DayFile>, tombstones: &[Tombstone]) -> Result<bool, StorageError> {
    let covers_day =
        |t: &&Tombstone| t.index > file.record.sequence && is_day_within_range(file.day, t.range);
    let covering = Vec::from_iter(tombstones.iter().filter(covers_day));
    if covering.is_empty() {
        return Ok(false);
    }
    let mut reader = DayReader::new(file)?;
    for ordinal in file.owned_ordinals()? {
        let (.., series_ref) = reader.locate_series_by_ordinal(ordinal)?;
        if !(covering.iter()).any(|t| t.refs.binary_search(&series_ref).is_ok()) {
            return Ok(false);
        }
    }
    Ok(true)
}

impl DayRewrite {
    /// Continues writing the day file for about `max_bytes` bytes. Returns the unfinished rewrite,
    /// or `None` if it has finished or was abandoned because the day's data changed.
    pub(super) fn continue_day_file_rewrite(
        mut self,
        shard: &Shard,
        max_bytes: u64,
    ) -> Result<Option<Self>, StorageError> {
        let mut cursor = shard.kv.open_uncached_cursor(Family::Pages);
        let mut work_bytes = 0;
        // Create the database cursor first, and only then check that the day's samples are
        // unchanged. This guarantees that the cursor sees no page written since the day file was
        // begun.
        if self.has_day_data_changed(shard) {
            return Ok(None);
        }
        if let Some(key) = &self.next_page {
            cursor.seek(key);
        }

        let mut parts = Vec::new();
        let mut data = SeriesData::default();
        while work_bytes <= max_bytes {
            if self.slots.is_empty() {
                self.open_pages_of_next_series_group(shard, &mut *cursor)?;
            }
            parts.clear();
            let Some(series) = self.read_next_series(shard, &mut parts)? else {
                drop(cursor);
                return if self.writer.write_sorted_series(max_bytes)? {
                    self.commit_day_file(shard).map(|()| None)
                } else {
                    Ok(Some(self))
                };
            };

            merge_samples_by_precedence(&parts, &mut data);
            let tenant = self.tenants.get(series.tenant as usize);
            if tenant.is_some_and(|tenant| {
                self.day
                    < day_number_of_timestamp(
                        self.floors
                            .retention_floor_for_series(tenant, &series.labels),
                    )
            }) {
                self.expired_samples += data.timestamps.len() as u64;
                self.trimmed = None;
            } else {
                let bytes = self.writer.add_series(&series, &data)?;
                self.space
                    .reserve_more_disk_space_if_growable(SPACE_FACTOR * bytes)?;
                work_bytes += bytes;
            }
            // Count each series and its samples towards this step's byte limit too, because
            // constant and expired series take time to process but add almost no bytes to the file.
            work_bytes += 64 + data.timestamps.len() as u64 / 4;
        }
        Ok(Some(self))
    }

    fn has_day_data_changed(&self, shard: &Shard) -> bool {
        self.changed_at
            .is_some_and(|index| index != shard.days.log_index_of_last_day_change(self.day))
    }

    /// Opens all pages that hold samples of the next group of 64 adjacent series, starting at the
    /// database cursor.
    fn open_pages_of_next_series_group(
        &mut self,
        shard: &Shard,
        cursor: &mut dyn Cursor,
    ) -> Result<(), StorageError> {
        self.pages.clear();
        if self.next_page.take().is_none() {
            return Ok(());
        }

        let prefix = keys::shard_day_key_prefix(self.day, shard.id);
        let mut group = None;
        while let Some((bytes, value)) = cursor.current_record_with_prefix(&prefix)? {
            let key = PageKey::decode(bytes)
                .ok_or_else(|| shard.report_corruption("page key", format!("{bytes:02x?}")))?;
            if *group.get_or_insert((key.source, key.group)) != (key.source, key.group) {
                self.next_page = Some(bytes.to_vec());
                break;
            }
            let page = PageReader::open(value.to_vec()).map_err(|e| {
                shard.report_corruption(&key.format_page_description(), e.to_string())
            })?;
            self.slots
                .extend(page.iter_series().map(|series| (key.source, series.slot)));
            self.pages.push((page, PageScratch::new()));
            cursor.move_to_next_key();
        }

        self.slots.sort_unstable_by(|a, b| b.cmp(a));
        self.slots.dedup();
        Ok(())
    }

    /// Reads the samples of the next series, except deleted ones, from the previous day file and
    /// the day's pages. Appends one element to `parts` for each file or page.
    fn read_next_series(
        &mut self,
        shard: &Shard,
        parts: &mut Vec<(Precedence, SeriesData)>,
    ) -> Result<Option<SeriesIdentity>, StorageError> {
        let mut series = None;
        if let Some((scan, sequence)) = &mut self.previous
            && let Some((source, slot, series_ref)) = scan.peek_next_series_location()?
            && self.slots.last().is_none_or(|next| (source, slot) <= *next)
        {
            let mut part = SeriesData::default();
            series = scan.next(&mut part)?;
            let stored = part.timestamps.len();
            remove_deleted_samples(&self.tombstones, series_ref, *sequence + 1, &mut part);
            self.trimmed.take_if(|_| part.timestamps.len() < stored);
            parts.push((Precedence::for_in_order_samples(LogIndex(0)), part));
        }

        let is_same = |next: &mut SlotId| {
            series
                .as_ref()
                .is_none_or(|s| (s.location.0, s.location.1) == *next)
        };
        let Some((source, slot)) = self.slots.pop_if(is_same) else {
            return Ok(series);
        };
        let series =
            series.map_or_else(|| self.look_up_series_identity(shard, (source, slot)), Ok)?;
        for (page, scratch) in &mut self.pages {
            let Some(position) = page.series_position_of_slot(slot) else {
                continue;
            };
            let mut part = SeriesData::default();
            page.read_series(position, TimeRange::ALL, scratch, &mut part)
                .map_err(|e| {
                    shard.report_corruption(
                        &format!("page of source {source}, slot {slot}"),
                        e.to_string(),
                    )
                })?;
            remove_deleted_samples(
                &self.tombstones,
                series.location.2,
                page.page_metadata().last_sequence.0,
                &mut part,
            );
            parts.push((page.page_metadata().duplicate_sample_precedence(), part));
        }
        Ok(Some(series))
    }

    fn look_up_series_identity(
        &self,
        shard: &Shard,
        (source, slot): SlotId,
    ) -> Result<SeriesIdentity, StorageError> {
        if let Some((tenant, labels, series_ref)) =
            lookup_head_series_by_slot(&shard.state.read().head, source, slot)
        {
            return Ok(SeriesIdentity {
                tenant,
                labels,
                location: (source, slot, series_ref),
            });
        }

        let name = || format!("index of day {}", format_day_as_date(self.day));
        // A series' labels can be missing from this day's index after a corrupt shard was salvaged.
        // Queries may still find its samples through the label indexes of other days, so fail
        // instead of dropping them, which keeps their storage pages.
        let unknown = || {
            StorageError::corrupt(
                name(),
                format!("slot {slot} of source {source} has no labels"),
            )
        };
        let (tenant, loaded, ordinal) = self.indexed.get(&(source, slot)).ok_or_else(unknown)?;
        let labels = loaded
            .labels
            .get_labels(*ordinal)
            .map_err(|e| shard.report_corruption(&name(), e.to_string()))?;
        let location = loaded.locations[*ordinal as usize];
        Ok(SeriesIdentity {
            tenant: *tenant,
            labels: labels.ok_or_else(unknown)?,
            location,
        })
    }

    fn commit_day_file(self, shard: &Shard) -> Result<(), StorageError> {
        let Self {
            day,
            changed_at,
            sequence,
            writer,
            expired_samples,
            trimmed,
            ..
        } = self;
        let record = writer.finish_day_file()?.map(|id| FileRecord {
            id,
            sequence,
            cold: None,
            inherited: None,
            pending: None,
        });
        let key = day_file_key(day, shard.id);
        let mut batch = Batch::default();
        match record {
            Some(record) => batch.put(Family::Index, key.clone(), record.encode()),
            None => batch.delete(Family::Index, key.clone()),
        }
        if let Some((record, inherited)) = record.zip(trimmed) {
            shard.add_origin_to_batch(record.id, &inherited, &mut batch)?;
        }
        shard.kv.write(batch)?;
        shard.days.set_day_file(
            day,
            record.map(|record| DayFile::new(&shard.files, day, record)),
        );

        shard.metrics.day_files_written.inc();
        shard.metrics.expired_samples.inc_by(expired_samples);
        let bytes = record.map_or(0, |record| record.id.size);
        tracing::info!(shard = %shard.id, day = format_day_as_date(day), bytes, expired_samples, "wrote a day file");

        // Block flushes, so that no new storage page of the day appears and is deleted together
        // with the pages that were copied into the day file.
        let _no_flush = shard.flush_lock.lock();
        let is_unchanged = || changed_at == Some(shard.days.log_index_of_last_day_change(day));
        if !is_unchanged() {
            return Ok(());
        }
        let [(_, from, until), _] = day_key_ranges(shard.id, day);
        let mut batch = Batch::default();
        batch.delete_range(Family::Index, from.clone(), key);
        batch.delete_range(Family::Pages, from.clone(), until.clone());
        shard.kv.write(batch)?;
        shard
            .compaction
            .record_key_range_of_deleted_pages(from..until, bytes);

        {
            // Holding the state lock keeps Raft log entries from adding samples to the day between
            // checking that it is unchanged and marking it as sealed.
            let state = shard.state.read();
            shard.days.record_pages_deleted(day, is_unchanged());
            state.spans.clear_day_time_spans(day);
        }
        shard.invalidate_page_label_indexes(|indexed_day| indexed_day == day);
        Ok(())
    }
}

/// Removes from the series data `part` the samples deleted by tombstones with a log index of at
/// least `min_index`.
fn remove_deleted_samples(
    tombstones: &[Tombstone],
    series_ref: u64,
    min_index: u64,
    part: &mut SeriesData,
) {
    for tombstone in tombstones
        .iter()
        .filter(|t| t.index >= min_index && t.refs.binary_search(&series_ref).is_ok())
    {
        remove_samples_in_range(part, tombstone.range);
    }
}
