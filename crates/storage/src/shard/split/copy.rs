//! Copies the records of a shard to its children: each to the owner of its series, or to both.

use model::{Labels, ShardId, TenantId, TimeRange};

use super::Preparation;
use crate::StorageError;
use crate::day_file::{FileRecord, day_file_name};
use crate::head::Head;
use crate::head::source::NO_SERIES;
use crate::kv::{Batch, Change, Family, Kv, for_each_key_with_prefix};
use crate::shard::days::{PART_REVIVED, PART_SEALED, SEAL_TENANT};
use crate::shard::keys::{self, PageKey, StateKind};
use crate::shard::page_index::{BASE, PageIndexKey};
use crate::shard::{Shard, load};

/// The size of the database batches in which records are copied.
const BATCH_BYTES: usize = 4 << 20;
/// What linking a day file and copying the day's indexes count for in the limit of a step.
const DAY_COST_BYTES: u64 = 256 << 10;

/// Writes records in batches of bounded size.
struct RecordWriter<'a> {
    kv: &'a dyn Kv,
    batch: Batch,
    bytes: usize,
}

impl<'a> RecordWriter<'a> {
    fn new(kv: &'a dyn Kv) -> Self {
        Self {
            kv,
            batch: Batch::default(),
            bytes: 0,
        }
    }

    fn put(&mut self, family: Family, key: Vec<u8>, value: &[u8]) -> Result<(), StorageError> {
        self.bytes += key.len() + value.len();
        (self.batch.changes).push(Change::Put(family, key, value.to_vec()));
        if self.bytes >= BATCH_BYTES {
            self.bytes = 0;
            self.kv.write(std::mem::take(&mut self.batch))?;
        }
        Ok(())
    }

    /// Stores a record of the parent for each of `children`.
    fn put_state_record(
        &mut self,
        mut children: impl Iterator<Item = ShardId>,
        key: &[u8],
        value: &[u8],
    ) -> Result<(), StorageError> {
        children.try_for_each(|child| {
            let key = [&child.0.to_be_bytes(), &key[size_of::<u32>()..]].concat();
            self.put(Family::State, key, value)
        })
    }

    fn finish(self) -> Result<(), StorageError> {
        match self.bytes {
            0 => Ok(()),
            _ => self.kv.write(self.batch),
        }
    }
}

impl Preparation {
    fn owner_of_key(&self, key: u64) -> usize {
        usize::from(key >= self.children[1].keys.0)
    }

    fn owner_of_series(&mut self, source: u32, tenant: &TenantId, labels: &Labels) -> usize {
        if let Some(owner) = self.owners.get(&source) {
            return *owner;
        }
        let owner = self.owner_of_key(topology::placement_key(tenant, labels));
        self.owners.insert(source, owner);
        owner
    }

    /// Returns `None` if neither the head nor a copied index has a series of the source.
    fn owner_of_source(&mut self, head: &Head, id: u32) -> Option<usize> {
        if let Some(owner) = self.owners.get(&id) {
            return Some(*owner);
        }
        let source = head.sources.get(id)?;
        let slot = source.slots.iter().find(|slot| slot.series != NO_SERIES)?;
        let tenant = &head.tenants[source.tenant as usize];
        Some(self.owner_of_series(id, tenant, &head.series_labels(slot.series)))
    }

    /// Returns the child at the position `owner`, or both if it is unknown.
    fn recipients(&self, owner: Option<usize>) -> impl Iterator<Item = ShardId> + use<> {
        let children = self.children.into_iter().enumerate();
        children
            .filter(move |(position, _)| owner.is_none_or(|owner| owner == *position))
            .map(|(_, child)| child.id)
    }
}

impl Shard {
    /// Copies about `max_bytes` of the days that were stored when the preparation began.
    pub(super) fn copy_stored_days(
        &self,
        preparation: &mut Preparation,
        max_bytes: u64,
    ) -> Result<(), StorageError> {
        let mut writer = RecordWriter::new(&*self.kv);
        let mut bytes = 0;
        while let Some(day) = preparation.days.last().copied()
            && bytes <= max_bytes
        {
            let prefix = keys::shard_day_key_prefix(day, self.id);
            let Some(from) = preparation.next_page.take() else {
                self.link_day_file(preparation, day)?;
                self.copy_page_indexes(preparation, day)?;
                preparation.next_page = Some(prefix);
                bytes += DAY_COST_BYTES;
                continue;
            };

            let mut cursor = self.kv.open_uncached_cursor(Family::Pages);
            cursor.seek(&from);
            while let Some((key, page)) = cursor.current_record_with_prefix(&prefix)? {
                if bytes > max_bytes {
                    preparation.next_page = Some(key.to_vec());
                    break;
                }
                let key = PageKey::decode(key)
                    .ok_or_else(|| self.report_corruption("page key", format!("{key:02x?}")))?;
                self.copy_page(preparation, key, page, &mut writer)?;
                bytes += page.len() as u64;
                cursor.move_to_next_key();
            }
            if preparation.next_page.is_none() {
                preparation.days.pop();
            }
        }
        writer.finish()
    }

    pub(super) fn copy_newly_flushed_pages(
        &self,
        preparation: &mut Preparation,
    ) -> Result<(), StorageError> {
        let keys = self.newly_flushed_pages.lock()[preparation.flushed_pages..].to_vec();
        preparation.flushed_pages += keys.len();
        let mut writer = RecordWriter::new(&*self.kv);
        for key in keys {
            // Maintenance may have compacted a page that was flushed before the preparation.
            if let Some(page) = self.kv.get(Family::Pages, &key.encode())? {
                self.copy_page(preparation, key, &page, &mut writer)?;
            }
        }
        writer.finish()
    }

    fn copy_page(
        &self,
        preparation: &mut Preparation,
        key: PageKey,
        page: &[u8],
        writer: &mut RecordWriter<'_>,
    ) -> Result<(), StorageError> {
        let known = preparation.owners.get(&key.source).copied();
        let owner =
            known.or_else(|| preparation.owner_of_source(&self.state.read().head, key.source));
        preparation.bytes.0 += page.len() as u64;
        (preparation.recipients(owner)).try_for_each(|ShardId(shard)| {
            writer.put(Family::Pages, PageKey { shard, ..key }.encode(), page)
        })
    }

    fn link_day_file(&self, preparation: &Preparation, day: i64) -> Result<(), StorageError> {
        let Some(file) = self.days.get(day).file.filter(|file| !file.is_pending()) else {
            return Ok(());
        };
        let links =
            (preparation.children).map(|child| day_file_name(child.id, day, file.record.id));
        let linked = self.files.files.link_durably(&file.name, &links);
        linked.map_err(|error| StorageError::from_io_error(format!("link {}", file.name), &error))
    }

    /// Divides the indexes of a day's pages, which also name the sources that have left the head.
    fn copy_page_indexes(
        &self,
        preparation: &mut Preparation,
        day: i64,
    ) -> Result<(), StorageError> {
        if !self.days.get(day).has_pages {
            return Ok(());
        }
        for (number, tenant) in (0..).zip(self.tenants()) {
            let key = self.page_index_key(day, number);
            let child_keys = (preparation.children).map(|it| PageIndexKey {
                shard: it.id,
                ..key
            });
            for index in self.page_indexes(day, number, TimeRange::ALL)? {
                let mut by_child = [Vec::new(), Vec::new()];
                for series in self.series_of_page_index(key, &index)? {
                    let source = series.location.0;
                    by_child[preparation.owner_of_series(source, &tenant, &series.labels)]
                        .push(series);
                }
                let mut batch = Batch::default();
                for (key, series) in child_keys.into_iter().zip(by_child) {
                    match index.number {
                        BASE if series.is_empty() => {}
                        BASE => key.put_index(BASE, series, &mut batch)?,
                        _ => self.put_new_segment(key, series, &mut batch)?,
                    }
                }
                self.kv.write(batch)?;
            }
        }
        Ok(())
    }

    /// Returns the children's records of day files, and their marks of indexed days.
    pub(super) fn copy_day_records(
        &self,
        preparation: &Preparation,
    ) -> Result<Batch, StorageError> {
        let mut batch = Batch::default();
        for day in self.stored_days() {
            let stored = self.days.get(day);
            let mut records = Vec::new();
            for part in [PART_SEALED, PART_REVIVED]
                .into_iter()
                .filter(|_| stored.has_pages)
            {
                let key = keys::day_index_key(day, self.id, SEAL_TENANT, part);
                records.extend(self.kv.get(Family::Index, &key)?.map(|it| (part, it)));
            }
            for child in preparation.recipients(None) {
                for (part, record) in &records {
                    let key = keys::day_index_key(day, child, SEAL_TENANT, *part);
                    batch.put(Family::Index, key, record.clone());
                }
                if let Some(file) = &stored.file {
                    let record = FileRecord {
                        inherited: file.record.inherited.or(Some(self.id)),
                        ..file.record
                    };
                    let key = keys::day_file_key(day, child);
                    batch.put(Family::Index, key, record.encode());
                }
            }
        }
        Ok(batch)
    }

    /// Copies the series records, which are most of the head's, so that the frozen shard need not.
    /// Later flushes list those that they change.
    pub(super) fn copy_series_records_once(
        &self,
        preparation: &mut Preparation,
    ) -> Result<(), StorageError> {
        if std::mem::replace(&mut preparation.has_series, true) {
            return Ok(());
        }
        self.flush()?;
        *self.series_left_for_split.lock() = Some(Vec::new());

        let (mut writer, mut unowned) = (RecordWriter::new(&*self.kv), Vec::new());
        let prefix = keys::shard_state_key_prefix(self.id, StateKind::Series);
        for_each_key_with_prefix(&*self.kv, Family::State, &prefix, |key, value| {
            let owner = self.owner_of_state_record(preparation, StateKind::Series, key, value);
            if owner.is_none() {
                // Its source may still get an owner, and the other child must then not have it.
                unowned.push(key.to_vec());
                return Ok(());
            }
            writer.put_state_record(preparation.recipients(owner), key, value)
        })?;
        (self.series_left_for_split.lock().get_or_insert_default()).append(&mut unowned);
        writer.finish()?;
        self.kv.flush()
    }

    /// Copies the other records of the flushed head, except those that differ between parent and
    /// child.
    pub(super) fn copy_remaining_state_records(
        &self,
        preparation: &mut Preparation,
    ) -> Result<(), StorageError> {
        let mut writer = RecordWriter::new(&*self.kv);
        let mut copy = |kind, key: &[u8], value: &[u8]| {
            #[cfg(feature = "seeded_bugs")]
            if kind == StateKind::Fences
                && self.config.seeded_bug() == Some(crate::log::SeededBug::LostSplitFence)
            {
                return Ok(());
            }
            let owner = self.owner_of_state_record(preparation, kind, key, value);
            writer.put_state_record(preparation.recipients(owner), key, value)
        };
        for kind in [
            StateKind::Source,
            StateKind::Targets,
            StateKind::Metadata,
            StateKind::Tombstone,
            StateKind::Exemplar,
            StateKind::LateExemplar,
            StateKind::Fences,
            StateKind::SeriesFloors,
            StateKind::Origin,
        ] {
            let prefix = keys::shard_state_key_prefix(self.id, kind);
            for_each_key_with_prefix(&*self.kv, Family::State, &prefix, |key, value| {
                copy(kind, key, value)
            })?;
        }
        let series = self.series_left_for_split.lock().clone();
        for key in series.unwrap_or_default() {
            if let Some(value) = self.kv.get(Family::State, &key)? {
                copy(StateKind::Series, &key, &value)?;
            }
        }
        writer.finish()
    }

    fn owner_of_state_record(
        &self,
        preparation: &mut Preparation,
        kind: StateKind,
        key: &[u8],
        value: &[u8],
    ) -> Option<usize> {
        owner_of_state_record(preparation, &self.state.read().head, kind, key, value)
    }
}

/// Returns `None` if both children get the record. They also get a corrupt one, and report it.
fn owner_of_state_record(
    preparation: &mut Preparation,
    head: &Head,
    kind: StateKind,
    key: &[u8],
    value: &[u8],
) -> Option<usize> {
    let source_of_ref = |series_ref| {
        let sid = head.series.find_any_by_ref(series_ref)?;
        Some(head.series.series_location_in_head(sid).0)
    };
    let source = match kind {
        StateKind::Source => load::u32_id_from_record_key(key)?,
        StateKind::Series => source_of_ref(load::u64_id_from_record_key(key)?)
            .or_else(|| load::scrape_source_id_of_series_record(value))?,
        StateKind::Exemplar | StateKind::LateExemplar => {
            source_of_ref(load::series_ref_of_exemplar_record(value)?)?
        }
        StateKind::Metadata => {
            let tenant = (head.tenants).get(load::u32_id_from_record_key(key)? as usize)?;
            let family = std::str::from_utf8(key.get(9..)?).ok()?;
            let key = topology::metric_metadata_placement_key(tenant, family);
            return Some(preparation.owner_of_key(key));
        }
        _ => return None,
    };
    preparation.owner_of_source(head, source)
}
