//! Writes the file of a day, in bounded steps: from its pages and its previous file, without deleted and expired samples.
//!
//! The file is fsynced, then recorded in the database, then published to readers, and only then are the pages deleted.
//! After a crash in between, a sample may be stored twice, which reads tolerate, but never nowhere.

use std::sync::Arc;

use hashbrown::HashMap;
use model::seam::SeriesData;
use model::{LogIndex, TenantId, TimeRange};

use super::merge::{is_in_memory, series_of};
use super::space::Reservation;
use crate::StorageError;
use crate::day_file::{DayFile, DayWriter, FileRecord, LoadedIndex, SeriesIdentity, SeriesScan, date};
use crate::entry::SlotId;
use crate::head::{Tombstone, day_of};
use crate::index::SeriesIndex as _;
use crate::kv::{Batch, Cursor, Family};
use crate::page::{PageReader, PageScratch, Precedence, join};
use crate::retention::SeriesFloors;
use crate::shard::keys::{self, PageKey};
use crate::shard::read::samples::mask;
use crate::shard::{Shard, file_key, ranges};

/// The sorted runs and the file exist side by side.
const SPACE_FACTOR: u64 = 2;

/// A day whose file is being written.
#[derive(Debug)]
pub(super) struct DayRewrite {
    pub(super) day: i64,
    /// The day's last change at the beginning; `None` if only its file is rewritten and its pages stay.
    changed_at: Option<u64>,
    /// The durable index at the beginning.
    sequence: u64,
    /// The deletions up to it.
    tombstones: Vec<Tombstone>,
    floors: Arc<SeriesFloors>,
    tenants: Vec<TenantId>,
    /// The previous file and its sequence.
    previous: Option<(SeriesScan, u64)>,
    /// The key from which on pages are still to be read.
    next_page: Option<Vec<u8>>,
    /// The pages of one group, and its slots that are not written yet, descending.
    pages: Vec<(PageReader<Vec<u8>>, PageScratch)>,
    slots: Vec<SlotId>,
    /// Tenant, index and ordinal of the series that are indexed in the database.
    indexed: HashMap<SlotId, (u32, Arc<LoadedIndex>, u32)>,
    writer: DayWriter,
    space: Reservation,
    expired_samples: u64,
}

impl Shard {
    /// Begins to write the file of `day`. `None` if it is to include the pages while samples of the day are in memory, or
    /// while other shards use the space. No series may leave memory, and no page of the day may be rewritten,
    /// until it ends.
    pub(super) fn begin_rewrite(
        &self,
        day: i64,
        with_pages: bool,
    ) -> Result<Option<DayRewrite>, StorageError> {
        let state = self.state.read();
        let head = &state.head;
        if with_pages && is_in_memory(head, day) {
            return Ok(None);
        }
        let (changed_at, sequence) = (with_pages.then(|| self.days.changed_at(day)), self.durable.lock().0);
        let tombstones = head.tombstones.iter().filter(|t| t.index <= sequence).cloned().collect();
        let (floors, tenants) = (Arc::clone(&head.series_floors), head.tenants.clone());
        drop(state);

        let frees_space = !with_pages || tenants.iter().any(|tenant| day < day_of(floors.highest(tenant)));
        let space = if frees_space {
            Some(self.compaction.space.reserve_on_demand())
        } else {
            self.compaction.space.reserve(SPACE_FACTOR * self.day_bytes(day))?
        };
        let Some(space) = space else { return Ok(None) };

        let mut indexed = HashMap::new();
        for tenant in (0..tenants.len() as u32).filter(|_| with_pages) {
            let Some(index) = self.page_index(day, tenant)? else { continue };
            for (ordinal, (source, slot, _)) in (0..).zip(&index.locations) {
                indexed.insert((*source, *slot), (tenant, Arc::clone(&index), ordinal));
            }
        }
        let previous = match self.days.get(day).file {
            Some(file) => Some((SeriesScan::new(&file, &file.tenants()?)?, file.record.sequence)),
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
            next_page: with_pages.then(|| keys::day(day, self.id)),
            pages: Vec::new(),
            slots: Vec::new(),
            indexed,
            writer: DayWriter::new(&self.files, day)?,
            space,
            expired_samples: 0,
        }))
    }
}

impl DayRewrite {
    /// Does about `max_bytes` of work. Returns itself unless it has ended, or was abandoned because the day changed.
    pub(super) fn step(mut self, shard: &Shard, max_bytes: u64) -> Result<Option<Self>, StorageError> {
        let (mut cursor, mut done) = (shard.kv.scan(Family::Pages), 0);
        // After the cursor was made: it then sees no page that is newer than the beginning.
        if self.is_outdated(shard) {
            return Ok(None);
        }
        if let Some(key) = &self.next_page {
            cursor.seek(key);
        }
        let (mut parts, mut data) = (Vec::new(), SeriesData::default());
        while done <= max_bytes {
            if self.slots.is_empty() {
                self.open_group(shard, &mut *cursor)?;
            }
            parts.clear();
            let Some(series) = self.read_series(shard, &mut parts)? else {
                drop(cursor);
                return if self.writer.sort(max_bytes)? {
                    self.commit(shard).map(|()| None)
                } else {
                    Ok(Some(self))
                };
            };
            join(&parts, &mut data);
            let tenant = self.tenants.get(series.tenant as usize);
            if tenant.is_some_and(|tenant| self.day < day_of(self.floors.of(tenant, &series.labels))) {
                self.expired_samples += data.stamps.len() as u64;
            } else {
                let bytes = self.writer.add(&series, &data)?;
                self.space.consume(SPACE_FACTOR * bytes)?;
                done += bytes;
            }
            // Constant and expired series take time but no space.
            done += 64 + data.stamps.len() as u64 / 4;
        }
        Ok(Some(self))
    }

    fn is_outdated(&self, shard: &Shard) -> bool {
        self.changed_at.is_some_and(|index| index != shard.days.changed_at(self.day))
    }

    /// Opens the pages of the group at the cursor.
    fn open_group(&mut self, shard: &Shard, cursor: &mut dyn Cursor) -> Result<(), StorageError> {
        self.pages.clear();
        if self.next_page.take().is_none() {
            return Ok(());
        }
        let (prefix, mut group) = (keys::day(self.day, shard.id), None);
        while let Some((bytes, value)) = cursor.entry().filter(|(key, _)| key.starts_with(&prefix)) {
            let key =
                PageKey::decode(bytes).ok_or_else(|| shard.damaged("page key", format!("{bytes:02x?}")))?;
            if *group.get_or_insert((key.source, key.group)) != (key.source, key.group) {
                self.next_page = Some(bytes.to_vec());
                break;
            }
            let page =
                PageReader::open(value.to_vec()).map_err(|e| shard.damaged(&key.name(), e.to_string()))?;
            self.slots.extend(page.series().map(|series| (key.source, series.slot)));
            self.pages.push((page, PageScratch::new()));
            cursor.advance();
        }
        self.slots.sort_unstable_by(|a, b| b.cmp(a));
        self.slots.dedup();
        cursor.check()
    }

    /// Reads the next series of the previous file and the pages, without its deleted samples.
    fn read_series(
        &mut self,
        shard: &Shard,
        parts: &mut Vec<(Precedence, SeriesData)>,
    ) -> Result<Option<SeriesIdentity>, StorageError> {
        let mut series = None;
        if let Some((scan, sequence)) = &mut self.previous
            && let Some((source, slot, reference)) = scan.peek()?
            && self.slots.last().is_none_or(|next| (source, slot) <= *next)
        {
            let mut part = SeriesData::default();
            series = scan.next(&mut part)?;
            remove_deleted(&self.tombstones, reference, *sequence + 1, &mut part);
            parts.push((Precedence::in_order(LogIndex(0)), part));
        }
        let is_same =
            |next: &mut SlotId| series.as_ref().is_none_or(|s| (s.location.0, s.location.1) == *next);
        let Some((source, slot)) = self.slots.pop_if(is_same) else { return Ok(series) };
        let series = series.map_or_else(|| self.identify(shard, (source, slot)), Ok)?;
        for (page, scratch) in &mut self.pages {
            let Some(at) = page.find(slot) else { continue };
            let mut part = SeriesData::default();
            page.read(at, TimeRange::ALL, scratch, &mut part).map_err(|e| {
                shard.damaged(&format!("page of source {source}, slot {slot}"), e.to_string())
            })?;
            remove_deleted(&self.tombstones, series.location.2, page.meta().last_sequence.0, &mut part);
            parts.push((page.meta().precedence(), part));
        }
        Ok(Some(series))
    }

    fn identify(&self, shard: &Shard, (source, slot): SlotId) -> Result<SeriesIdentity, StorageError> {
        if let Some((tenant, labels, reference)) = series_of(&shard.state.read().head, source, slot) {
            return Ok(SeriesIdentity { tenant, labels, location: (source, slot, reference) });
        }
        let name = || format!("index of day {}", date(self.day));
        // As after a salvage. The indexes of other days may still lead to these samples, so they stay in their pages.
        let unknown =
            || StorageError::corrupt(name(), format!("slot {slot} of source {source} has no labels"));
        let (tenant, loaded, ordinal) = self.indexed.get(&(source, slot)).ok_or_else(unknown)?;
        let labels = loaded.index.labels(*ordinal).map_err(|e| shard.damaged(&name(), e.to_string()))?;
        let location = loaded.locations[*ordinal as usize];
        Ok(SeriesIdentity { tenant: *tenant, labels: labels.ok_or_else(unknown)?, location })
    }

    fn commit(self, shard: &Shard) -> Result<(), StorageError> {
        let Self { day, changed_at, sequence, writer, expired_samples, .. } = self;
        let record = writer.finish()?.map(|id| FileRecord { id, sequence });
        let (key, mut batch) = (file_key(day, shard.id), Batch::default());
        match record {
            Some(record) => batch.put(Family::Index, key.clone(), record.encode()),
            None => batch.delete(Family::Index, key.clone()),
        }
        shard.kv.write(batch)?;
        shard.days.set_file(day, record.map(|record| DayFile::new(&shard.files, day, record)));
        shard.metrics.day_files_written.inc();
        shard.metrics.expired_samples.inc_by(expired_samples);
        let bytes = record.map_or(0, |record| record.id.size);
        tracing::info!(shard = %shard.id, day = date(day), bytes, expired_samples, "wrote a day file");

        // Without flushes, the pages stay those that the file was made of.
        let _no_flush = shard.flushing.lock();
        let is_unchanged = || changed_at == Some(shard.days.changed_at(day));
        if !is_unchanged() {
            return Ok(());
        }
        let [(_, from, until), _] = ranges(shard.id, day);
        let mut batch = Batch::default();
        batch.delete_range(Family::Index, from.clone(), key);
        batch.delete_range(Family::Pages, from.clone(), until.clone());
        shard.kv.write(batch)?;
        shard.compaction.note_deleted(from..until, bytes);
        {
            // Apply must not bring rows of the day between the check and the mark.
            let state = shard.state.read();
            shard.days.drop_pages(day, is_unchanged());
            state.spans.forget(day);
        }
        shard.forget_page_indexes(|of| of == day);
        Ok(())
    }
}

/// Applies the deletions from log index `first` on.
fn remove_deleted(tombstones: &[Tombstone], reference: u64, first: u64, part: &mut SeriesData) {
    for tombstone in
        tombstones.iter().filter(|t| t.index >= first && t.refs.binary_search(&reference).is_ok())
    {
        mask(part, tombstone.range);
    }
}
