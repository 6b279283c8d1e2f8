//! Decides which day's day file (the immutable samples of one past day) is written next, and
//! deletes the day files that are no longer used.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::rewrite::DayRewrite;
use crate::StorageError;
use crate::day_file::{DayFile, DayReader, format_day_as_date, shard_file_name_prefix};
use crate::head::day_number_of_timestamp;
use crate::shard::Shard;
use crate::shard::expired::expired_series_in_day_file;
use crate::shard::read::selection::{ranges_overlap, time_range_of_day};

/// The number of maintenance steps before a failed day is retried: about an hour.
const RETRY_STEPS: u64 = 720;
/// The number of maintenance steps (about half a minute) before writing a day file is retried after
/// the disk was full. It is short because an operator may be freeing space.
const NO_SPACE_RETRY_STEPS: u64 = 6;

/// The progress of work on day files.
#[derive(Debug, Default)]
pub(super) struct FileWork {
    rewrite: Option<DayRewrite>,
    /// The days whose file could not be written, each with the number of idle maintenance steps
    /// until the next attempt.
    postponed: BTreeMap<i64, u64>,
    /// For each day whose file was checked for expired and deleted samples, two Raft log indexes
    /// from the time of the check: that of the day's last change, and the same index capped at the
    /// last flushed one. The check is repeated when either changes.
    checked: BTreeMap<i64, (u64, u64)>,
    /// Whether the directory of day files was compared with the database's records since the last
    /// attempt to write a file.
    is_dir_reconciled: bool,
}

impl FileWork {
    /// Returns the day whose file is being written, if any.
    pub(super) fn day_being_rewritten(&self) -> Option<i64> {
        self.rewrite.as_ref().map(|rewrite| rewrite.day)
    }

    pub(super) fn is_day_file_write_postponed(&self, day: i64) -> bool {
        self.postponed.contains_key(&day)
    }

    /// Abandons the day file that is being written.
    pub(super) fn abandon_day_file_rewrite(&mut self) {
        self.rewrite = None;
    }

    /// Makes the next maintenance step look for day files that no record references.
    pub(super) fn look_for_unused_files(&mut self) {
        self.is_dir_reconciled = false;
    }

    pub(super) fn clear_day_file_progress(&mut self, day: i64) {
        self.rewrite.take_if(|rewrite| rewrite.day == day);
        self.postponed.remove(&day);
        self.checked.remove(&day);
    }
}

impl Shard {
    /// Does about `max_bytes` of work on a day file. Returns false if there was nothing to do.
    pub(super) fn write_day_file_incrementally(&self, work: &mut FileWork, max_bytes: u64) -> bool {
        #[cfg(test)]
        if !self.compaction.test_writes.has_day_files() {
            return false;
        }
        let Some((day, rewrite)) = work
            .rewrite
            .take()
            .map(|r| (r.day, Ok(Some(r))))
            .or_else(|| self.begin_next_day_file_rewrite(work))
        else {
            work.postponed.retain(|_, steps| {
                *steps -= 1;
                *steps > 0
            });
            return false;
        };

        let result = rewrite.and_then(|rewrite| {
            work.is_dir_reconciled &= rewrite.is_none();
            rewrite.map_or(Ok(None), |rewrite| {
                rewrite.continue_day_file_rewrite(self, max_bytes)
            })
        });
        match result {
            Ok(unfinished) => work.rewrite = unfinished,
            Err(error) => {
                tracing::error!(shard = %self.id, day = format_day_as_date(day), %error, "failed to write a day file; the day stays as it is, and is tried again later");
                self.metrics.day_file_failures.inc();
                work.postponed.insert(
                    day,
                    if error.is_disk_full() {
                        NO_SPACE_RETRY_STEPS
                    } else {
                        RETRY_STEPS
                    },
                );
                work.checked.remove(&day);
            }
        }
        true
    }

    /// Finds the next day whose day file must be written, or checked for deleted and expired
    /// samples. Returns the day and the file rewrite that was started, which is `None` if the check
    /// found no such samples. Newer days are queried more, so they come first.
    fn begin_next_day_file_rewrite(
        &self,
        work: &mut FileWork,
    ) -> Option<(i64, Result<Option<DayRewrite>, StorageError>)> {
        let durable = self.durable.lock().0;
        let may_have_garbage = {
            let head = &self.state.read().head;
            !head.tombstones.is_empty() || !head.series_floors.0.is_empty()
        };

        for day in self
            .stored_days()
            .into_iter()
            .rev()
            .filter(|day| !work.postponed.contains_key(day))
        {
            let stored = self.days.get(day);
            if (stored.has_pages || !stored.is_sealed)
                && self.is_day_complete(day)
                && !self.do_pages_wait_for_rewrite(day)
            {
                match self.begin_day_file_rewrite(day, true) {
                    Ok(None) => {}
                    begun => return Some((day, begun)),
                }
            }

            if (stored.file.as_ref()).is_some_and(|file| file.needs_trimming()) {
                match self.begin_day_file_rewrite(day, false) {
                    Ok(None) => {}
                    begun => return Some((day, begun)),
                }
            }

            let changed_at = self.days.log_index_of_last_day_change(day);
            let version = (changed_at, changed_at.min(durable));
            if let Some(file) = stored.file.filter(|_| may_have_garbage)
                && work.checked.insert(day, version) != Some(version)
            {
                return Some((day, self.begin_day_file_rewrite_if_samples_removed(&file)));
            }
        }
        None
    }

    /// Starts rewriting a day file if it has deleted or expired samples.
    pub(super) fn begin_day_file_rewrite_if_samples_removed(
        &self,
        file: &Arc<DayFile>,
    ) -> Result<Option<DayRewrite>, StorageError> {
        if !file.is_pending()
            && (self.has_deleted_series(file)? || self.has_expired_series(file)?)
        {
            self.begin_day_file_rewrite(file.day, false)
        } else {
            Ok(None)
        }
    }

    /// Returns whether the file has deleted samples of any shard. A file that is pending or has to be
    /// trimmed anyway counts if it may have some.
    pub(super) fn has_deleted_series(&self, file: &Arc<DayFile>) -> Result<bool, StorageError> {
        let pending = file.record.sequence + 1..=self.durable.lock().0;
        let mut tombstones = Vec::clone(&self.state.read().head.tombstones);
        tombstones.retain(|t| {
            pending.contains(&t.index) && ranges_overlap(t.range, time_range_of_day(file.day))
        });
        if tombstones.is_empty() || file.is_pending() || file.needs_trimming() {
            return Ok(!tombstones.is_empty());
        }
        let mut reader = DayReader::new(file)?;
        for ordinal in 0..reader.series_count() {
            let (.., series_ref) = reader.locate_series_by_ordinal(ordinal)?;
            if tombstones
                .iter()
                .any(|tombstone| tombstone.refs.binary_search(&series_ref).is_ok())
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    pub(super) fn has_expired_series(&self, file: &Arc<DayFile>) -> Result<bool, StorageError> {
        let floors = Arc::clone(&self.state.read().head.series_floors);
        Ok(!expired_series_in_day_file(file, &self.tenants(), &floors)?.is_empty())
    }

    /// Deletes the day files that no database record references and no reader holds, and reports
    /// referenced files that are missing. Must not be called while a day file is being written.
    pub(super) fn remove_unused_day_files(&self, work: &mut FileWork) -> Result<(), StorageError> {
        // Once a skeleton is released, its object may be deleted. Flush first, so that a crash
        // cannot bring back its record.
        let is_flushed = self.days.has_unreferenced_skeleton()
            && (self.kv.flush())
                .inspect_err(
                    |error| tracing::warn!(%error, "failed to flush; keeping a replaced skeleton"),
                )
                .is_ok();
        let (released, held) = self.days.take_unreferenced_day_files(is_flushed);
        work.is_dir_reconciled &= released.is_empty();
        if work.is_dir_reconciled {
            return Ok(());
        }

        self.files
            .cache
            .evict_cached_day_files_and_indexes(&released);
        self.files.cold.cache.remove_ranges_of_files(&released);
        let io_error = |error| {
            StorageError::from_io_error(
                format!("remove unused day files of shard {}", self.id),
                &error,
            )
        };
        let names = self
            .files
            .files
            .list_file_names(&shard_file_name_prefix(self.id))
            .map_err(io_error)?;
        let mut unused: hashbrown::HashSet<String> = names.into_iter().collect();
        for file in self
            .days
            .day_files()
            .iter()
            .filter(|file| !unused.remove(&file.name) && !file.is_pending())
        {
            let error = file.report_corruption(&"it is missing");
            tracing::error!(%error,  "queries of this day will fail on this replica");
        }

        unused.retain(|name| !held.contains(name));
        if !unused.is_empty() {
            // Flush the database first, so that a crash cannot bring back a database record that
            // references a deleted day file.
            match self.kv.flush() {
                Err(error) if error.is_disk_full() => {
                    // The disk is too full for a flush, but the files of days before the retention
                    // cutoff can be deleted without one: after a crash the WAL restores the cutoff,
                    // so nothing reads them.
                    let first_kept = shard_file_name_prefix(self.id)
                        + &format_day_as_date(day_number_of_timestamp(
                            self.retention_floor().max(0),
                        ));
                    let mut expired = unused.extract_if(|name| *name < first_kept);
                    expired
                        .try_for_each(|name| self.files.files.remove(&name))
                        .map_err(io_error)?;
                    self.kv.flush_using_reserved_disk_space().inspect_err(|_| {
                        self.compaction
                            .space
                            .is_exhausted
                            .store(true, Ordering::Relaxed)
                    })?;
                }
                flushed => flushed?,
            }
            unused
                .iter()
                .try_for_each(|name| self.files.files.remove(name))
                .map_err(io_error)?;
        }
        work.is_dir_reconciled = true;
        Ok(())
    }
}
