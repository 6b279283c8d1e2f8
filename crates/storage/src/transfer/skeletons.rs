//! Stages skeletons in place of day files, so that a restore needs no disk space for the days in cold
//! storage, and a recovery from the bucket downloads no samples. A staged skeleton is named by the hash of its whole file, which the records
//! of the snapshot still refer to.

use std::collections::HashMap;
use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;

use model::ShardId;

use super::files::hash_file;
use super::losses::split_into_database_records;
use super::{IncomingState, Subject};
use crate::cold::{ColdAccess, ColdError, ColdObject};
use crate::day_file::{
    ColdRecord, DayCache, DayFile, FileId, FileRecord, SUFFIX, ShardFiles, download_skeleton,
};
use crate::kv::{DiskFiles, Family, Files as _};
use crate::metrics::Metrics;
use crate::shard::parse_day_file_key;
use crate::{DayFileHandle, StorageError};

pub(super) const SKELETON_SUFFIX: &str = ".skeleton";
const TEMP_SUFFIX: &str = ".skeleton-new";
const CACHE_BYTES: usize = 64 << 20;

fn staged_name(id: FileId, suffix: &str) -> String {
    format!("{:032x}{suffix}", id.hash)
}

impl IncomingState {
    /// Returns the day of each day file that the staged records refer to, and the shard in the key of
    /// its object, by its hash.
    pub fn days_of_staged_records(&self) -> Result<HashMap<u128, (i64, ShardId)>, StorageError> {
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
                let record = FileRecord::decode(value).ok()?;
                Some((record.id.hash, (day, record.inherited.unwrap_or(shard))))
            }));
            buffer.clear();
        }
        Ok(days)
    }

    /// Returns the path and the record of the staged file that stands for the one in `record`.
    /// If that record is pending, the path does not exist.
    pub(crate) fn resolve_staged_day_file(
        &self,
        record: FileRecord,
    ) -> Result<(PathBuf, FileRecord), StorageError> {
        let name = staged_name(record.id, SKELETON_SUFFIX);
        let path = self.dir.join(&name);
        if !path.try_exists().map_err(|e| self.io_error("read", &e))? {
            let deferred = self.deferred.get(&record.id.hash).copied();
            let pending =
                (record.pending.or(deferred)).filter(|_| !self.has_complete_day_file(record.id));
            let path = self.staged_day_file_path(record.id);
            return Ok((path, FileRecord { pending, ..record }));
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
        Ok((path, FileRecord { id, cold, ..record }))
    }

    /// Opens the staged day file `id`, or its skeleton. Returns `None` if neither is staged.
    pub fn open_staged_day_file(
        &self,
        (day, shard): (i64, ShardId),
        id: FileId,
        access: &Arc<ColdAccess>,
    ) -> Result<Option<DayFileHandle>, StorageError> {
        if !self.has_complete_day_file(id) {
            return Ok(None);
        }
        let (_, record) = self.resolve_staged_day_file(FileRecord {
            id,
            sequence: 0,
            cold: None,
            // Another shard may have written it.
            inherited: Some(shard),
            pending: None,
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
    ) -> Result<(), ColdError> {
        self.stage_skeleton(object, |_, name| {
            file.write_skeleton(object, name).map(drop)
        })?;
        let removed = DiskFiles::in_dir(&self.dir).remove(&file.name);
        Ok(removed.map_err(|error| self.io_error("remove a day file from", &error))?)
    }

    /// Stages the skeleton of `object`, whose parts have the sizes `parts`, unless it is staged.
    /// Several threads may do so at once. Only a state that is opened afterwards lists it. Blocks.
    pub fn download_skeleton(
        &self,
        (object, parts): (&ColdObject, &[u64]),
        access: &ColdAccess,
    ) -> Result<(), ColdError> {
        if self.has_complete_day_file(object.file) {
            return Ok(());
        }
        self.stage_skeleton(object, |files, name| {
            download_skeleton(access, (object, parts), (files, name))
        })
    }

    fn stage_skeleton(
        &self,
        object: &ColdObject,
        write: impl FnOnce(&DiskFiles, &str) -> Result<(), ColdError>,
    ) -> Result<(), ColdError> {
        let files = DiskFiles::in_dir(&self.dir);
        let [temp, name] = [TEMP_SUFFIX, SKELETON_SUFFIX].map(|it| staged_name(object.file, it));
        let failed = |error| self.io_error("write a skeleton to", &error);
        files.remove(&temp).map_err(failed)?;
        write(&files, &temp)?;
        Ok(files.rename_durably(&temp, &name).map_err(failed)?)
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
