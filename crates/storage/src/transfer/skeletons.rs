//! Replaces the staged day files of a restore by skeletons, so that it needs no disk space for the
//! days in cold storage. A staged skeleton is named by the hash of its whole file, which the records
//! of the snapshot still refer to.

use std::collections::HashMap;
use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;

use super::files::hash_file;
use super::losses::split_into_database_records;
use super::{IncomingState, Subject};
use crate::cold::{ColdAccess, ColdObject};
use crate::day_file::{ColdRecord, DayCache, DayFile, FileId, FileRecord, SUFFIX, ShardFiles};
use crate::kv::{DiskFiles, Family, Files as _};
use crate::metrics::Metrics;
use crate::shard::parse_day_file_key;
use crate::{DayFileHandle, StorageError};

pub(super) const SKELETON_SUFFIX: &str = ".skeleton";
const TEMP_NAME: &str = "skeleton.new";
const CACHE_BYTES: usize = 64 << 20;

fn staged_name(id: FileId, suffix: &str) -> String {
    format!("{:032x}{suffix}", id.hash)
}

impl IncomingState {
    /// Returns the day of each day file that the staged records refer to, by its hash.
    pub fn days_of_staged_records(&self) -> Result<HashMap<u128, i64>, StorageError> {
        let (mut days, mut buffer) = (HashMap::new(), Vec::new());
        let Subject::Shard(shard) = self.subject else {
            return Ok(days);
        };
        for hash in &self.order {
            let (family, is_continued) = self.read_staged_snapshot_piece(*hash, &mut buffer)?;
            if is_continued {
                continue;
            }
            let records = split_into_database_records(&buffer, family, shard);
            let records = records.filter(|_| family == Family::Index);
            days.extend(records.into_iter().flatten().filter_map(|(key, value)| {
                let (_, day) = parse_day_file_key(key)?;
                Some((FileRecord::decode(value).ok()?.id.hash, day))
            }));
            buffer.clear();
        }
        Ok(days)
    }

    /// Returns the path and the record of the staged file that stands for the one in `record`.
    pub(crate) fn resolve_staged_day_file(
        &self,
        record: FileRecord,
    ) -> Result<(PathBuf, FileRecord), StorageError> {
        let name = staged_name(record.id, SKELETON_SUFFIX);
        let path = self.dir.join(&name);
        if !path.try_exists().map_err(|e| self.io_error("read", &e))? {
            return Ok((self.staged_day_file_path(record.id), record));
        }

        let identify = |file: File| {
            let size = file.metadata()?.len();
            hash_file(file).map(|hash| FileId { hash, size })
        };
        let id = (File::open(&path).and_then(identify)).map_err(|e| self.io_error("read", &e))?;
        let cold = ColdRecord::read_from_skeleton(&DiskFiles::in_dir(&self.dir), &name, id.size);
        if cold.is_none_or(|cold| cold.whole != record.id) {
            let subject = path.display().to_string();
            return Err(StorageError::corrupt(subject, "its last block is invalid"));
        }
        // A restore uploads an inherited file as an object of each shard that has it.
        let inherited = match self.subject {
            Subject::Shard(shard) => record.inherited.and(Some(shard)),
            Subject::Meta => None,
        };
        let record = FileRecord {
            id,
            cold,
            inherited,
            ..record
        };
        Ok((path, record))
    }

    /// Opens the staged day file `id`, or its skeleton. Returns `None` if neither is staged.
    pub fn open_staged_day_file(
        &self,
        day: i64,
        id: FileId,
        access: &Arc<ColdAccess>,
    ) -> Result<Option<DayFileHandle>, StorageError> {
        let (Subject::Shard(shard), true) = (self.subject, self.has_complete_day_file(id)) else {
            return Ok(None);
        };
        let (_, record) = self.resolve_staged_day_file(FileRecord {
            id,
            sequence: 0,
            cold: None,
            // Another shard may have written it.
            inherited: Some(shard),
        })?;
        let metrics = Metrics::default();
        let files = ShardFiles::new(
            shard,
            Arc::new(DiskFiles::in_dir(&self.dir)),
            DayCache::new(CACHE_BYTES, 0, &metrics),
            Arc::clone(access),
            metrics.corruptions,
        );
        let name = staged_name(id, record.cold.map_or(SUFFIX, |_| SKELETON_SUFFIX));
        let file = DayFile::with_name(&files, day, record, name);
        Ok(Some(DayFileHandle(file)))
    }

    /// Replaces a staged whole file by its skeleton. `object` must be stored.
    pub fn replace_staged_file_by_skeleton(
        &self,
        DayFileHandle(file): &DayFileHandle,
        object: &ColdObject,
    ) -> Result<(), StorageError> {
        let files = DiskFiles::in_dir(&self.dir);
        let failed = |error| self.io_error("write a skeleton to", &error);
        files.remove(TEMP_NAME).map_err(failed)?;
        file.write_skeleton(object, TEMP_NAME)?;
        let name = staged_name(object.file, SKELETON_SUFFIX);
        (files.rename_durably(TEMP_NAME, &name))
            .and_then(|()| files.remove(&file.name))
            .map_err(failed)
    }

    /// Removes the skeleton that an earlier attempt staged for the day file `id`, if there is one.
    pub fn discard_staged_skeleton(&mut self, id: FileId) -> Result<(), StorageError> {
        let removed = DiskFiles::in_dir(&self.dir).remove(&staged_name(id, SKELETON_SUFFIX));
        removed.map_err(|error| self.io_error("remove a skeleton from", &error))?;
        let has_whole = self.staged_day_file_path(id).try_exists();
        if !has_whole.map_err(|error| self.io_error("read", &error))? {
            self.files.remove(&id.hash);
        }
        Ok(())
    }
}
