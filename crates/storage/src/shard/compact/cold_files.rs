//! Swaps a day's whole file and its skeleton, for the `cold_storage` crate.
//!
//! A swap writes the new file under a temporary name without holding up other work. It then takes
//! effect only if the day still has the same file. The swaps of a shard run one at a time.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use model::ShardId;
use model::seam::SeriesData;

use crate::cold::{ColdError, ColdObject};
use crate::day_file::{DayFile, FileRecord, SeriesScan, cold_temp_file_name, format_day_as_date};
use crate::kv::{Batch, Family};
use crate::shard::days::Rewrite;
use crate::shard::{Shard, day_file_key};
use crate::{FileId, StorageError};

/// A day file of a shard. It stays readable, and counts as in use, while this handle exists.
#[derive(Clone, Debug)]
pub struct DayFileHandle(pub(crate) Arc<DayFile>);

impl DayFileHandle {
    /// Returns the day whose samples the file has.
    pub fn day(&self) -> i64 {
        self.0.day
    }

    /// Returns the day as a date, such as `2026-01-31`.
    pub fn date(&self) -> String {
        format_day_as_date(self.0.day)
    }

    /// Returns the hash and size of the file with its samples.
    pub fn whole_id(&self) -> FileId {
        self.0.whole_id()
    }

    /// Returns the shard in the key of the file's object, which siblings share.
    pub fn shard_of_object(&self) -> ShardId {
        self.0.shard_of_object()
    }

    /// Returns the object that has the samples, if the file is cold.
    pub fn cold_object(&self) -> Option<ColdObject> {
        self.0.cold_object()
    }

    /// Reads and verifies the bytes of a whole file that form a part of its object. Blocks.
    pub fn read_part(&self, part: u64) -> Result<Vec<u8>, StorageError> {
        let range = self.0.part_range(part)?;
        (self.0).read_checksum_verified_bytes(range.start, range.end - range.start)
    }

    /// Like [`Self::read_part`], but downloads the part if the file is cold.
    pub fn read_or_download_part(&self, part: u64) -> Result<Vec<u8>, ColdError> {
        match self.cold_object() {
            Some(object) => self.0.download_verified_part(&object, part),
            None => Ok(self.read_part(part)?),
        }
    }

    /// Decodes all series of a whole file, whatever deletions hide. Blocks.
    pub fn decode_series(&self) -> Result<Vec<SeriesData>, StorageError> {
        let mut scan = SeriesScan::new(&self.0, &self.0.tenant_numbers()?)?;
        let (mut all, mut data) = (Vec::new(), SeriesData::default());
        while let Some(series) = scan.next(&mut data)? {
            data.labels = series.labels;
            all.push(std::mem::take(&mut data));
        }
        Ok(all)
    }

    /// Downloads `object`, and fails unless it has the contents of this file. Blocks.
    pub fn verify_object(&self, object: &ColdObject) -> Result<(), ColdError> {
        self.0.download_object(object, |_| Ok(()))
    }

    /// Fails unless each part of `object` exists and ends with an intact block. Blocks.
    pub fn probe_object(&self, object: &ColdObject) -> Result<(), ColdError> {
        self.0.probe_object(object)
    }
}

impl Shard {
    /// Returns the shard's day files except the pending ones, oldest first.
    pub fn day_file_handles(&self) -> Vec<DayFileHandle> {
        let files = self.days.day_files().into_iter();
        (files.filter(|file| !file.is_pending()).map(DayFileHandle)).collect()
    }

    /// Returns whether the file of `day` is cold or pending.
    pub fn lacks_samples_of_day(&self, day: i64) -> bool {
        (self.days.get(day).file).is_some_and(|file| !file.has_local_samples())
    }

    /// Returns whether any day file is cold.
    pub fn has_cold_days(&self) -> bool {
        self.days.newest_cold_day().is_some()
    }

    /// Returns the objects of the current day files, and of replaced ones that may still be read.
    pub fn cold_objects_in_use(&self) -> Vec<ColdObject> {
        let files = self.days.current_and_replaced_day_files();
        files.iter().filter_map(|file| file.cold_object()).collect()
    }

    /// Returns whether a cold file must be downloaded, because it has to be rewritten or its
    /// skeleton is corrupt.
    pub fn needs_whole_file(&self, DayFileHandle(file): &DayFileHandle) -> bool {
        let key = (file.day, file.record.id.hash);
        self.files.wanted_whole.lock().contains(&key)
            || self.files.corrupt_files.lock().contains_key(&key)
    }

    /// Makes the out-of-order samples of a file's day be merged into it without further delay.
    pub fn end_wait_for_rewrite(&self, DayFileHandle(file): &DayFileHandle) {
        self.days.set_rewrite(file.day, Rewrite::Due);
    }

    /// Returns whether a file has all samples of its day and none that are deleted or expired, so
    /// that no rewrite is due. Blocks.
    pub fn is_day_file_final(
        &self,
        DayFileHandle(file): &DayFileHandle,
    ) -> Result<bool, StorageError> {
        let stored = self.days.get(file.day);
        Ok(stored.is_sealed
            && !stored.has_pages
            && !file.needs_trimming()
            && !self.has_deleted_series(file)?
            && !self.has_expired_series(file)?)
    }

    /// Replaces a whole file by its skeleton, after probing `object`, which must not be deleted
    /// meanwhile. Returns false if the day's file has changed. Blocks.
    pub fn replace_file_by_skeleton(
        &self,
        DayFileHandle(file): &DayFileHandle,
        object: &ColdObject,
    ) -> Result<bool, ColdError> {
        let is_copy =
            (object.shard, object.day, object.file) == (self.id, file.day, file.record.id);
        if !is_copy {
            let message = format!("{} is no copy of {}", object.part_key(0), file.name);
            return Err(model::Failure::internal(message).into());
        }
        file.probe_object(object)?;
        let name = cold_temp_file_name(self.id);
        self.swap_day_file(file, &name, |name| file.write_skeleton(object, name))
    }

    /// Replaces a skeleton by the whole file from the bucket. Returns false if the day's file has
    /// changed. Blocks.
    pub fn replace_skeleton_by_file(
        &self,
        DayFileHandle(file): &DayFileHandle,
    ) -> Result<bool, ColdError> {
        let Some(object) = file.cold_object() else {
            return Ok(false);
        };
        self.swap_day_file(file, &cold_temp_file_name(self.id), |name| {
            file.download_object(&object, |bytes| {
                let appended = self.files.files.append(name, bytes);
                appended.map_err(|error| io_error("write", name, &error))
            })?;
            Ok(FileRecord {
                id: object.file,
                cold: None,
                ..file.record
            })
        })
    }

    /// Replaces `old` by the file that `write` creates under the temporary `name`.
    pub(in crate::shard) fn swap_day_file(
        &self,
        old: &Arc<DayFile>,
        name: &str,
        write: impl FnOnce(&str) -> Result<FileRecord, ColdError>,
    ) -> Result<bool, ColdError> {
        let _temp_file = self.files.temp_file.lock();
        let remove = || (self.files.files.remove(name)).map_err(|e| io_error("remove", name, &e));
        remove()?;
        let swapped = write(name).and_then(|record| Ok(self.commit_swap(old, name, record)?));
        let removed = remove();
        let is_swapped = swapped?;
        removed?;
        Ok(is_swapped)
    }

    fn commit_swap(
        &self,
        old: &Arc<DayFile>,
        temp_name: &str,
        record: FileRecord,
    ) -> Result<bool, StorageError> {
        let mut maintenance = self.maintenance.lock();
        let is_current = (self.days.get(old.day).file).is_some_and(|file| Arc::ptr_eq(&file, old))
            && maintenance.files.day_being_rewritten() != Some(old.day)
            && !self.is_being_split(&maintenance)
            && self.state.read().apply_error.is_none()
            && !self.files.is_removed.load(Ordering::SeqCst);
        if !is_current {
            return Ok(false);
        }

        let new = DayFile::new(&self.files, old.day, record);
        maintenance.files.clear_day_file_progress(old.day);
        maintenance.files.look_for_unused_files();
        let renamed = self.files.files.rename_durably(temp_name, &new.name);
        renamed.map_err(|error| io_error("rename", temp_name, &error))?;
        let mut batch = Batch::default();
        batch.put(
            Family::Index,
            day_file_key(old.day, self.id),
            record.encode(),
        );
        self.kv.write(batch)?;
        // The old file stays in use until the database is flushed; see `remove_unused_day_files`.
        self.days.set_day_file(old.day, Some(new));

        let key = (old.day, old.record.id.hash);
        self.files.wanted_whole.lock().remove(&key);
        self.files.corrupt_files.lock().remove(&key);
        Ok(true)
    }
}

fn io_error(action: &str, name: &str, error: &std::io::Error) -> StorageError {
    StorageError::from_io_error(format!("{action} {name}"), error)
}
