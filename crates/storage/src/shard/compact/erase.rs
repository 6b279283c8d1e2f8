//! Removes what a purge leaves of deleted samples: the labels and the newest value of each series
//! in the head, and the day files that were replaced.
//!
//! The newest value is the base against which the next one is encoded, so it must stay while the
//! series can be written. The leader therefore evicts each series whose newest sample was deleted.
//! A later sample creates the series again.

use std::sync::Arc;

use crate::StorageError;
use crate::entry::Decision;
use crate::head::source::{NO_SERIES, Slot, Source};
use crate::shard::Shard;
use crate::shard::transfer::remove_temporary_day_files;

/// Returns the slots of the series in memory whose newest sample was deleted.
fn slots_with_deleted_value(source: &Source) -> impl Iterator<Item = &Slot> {
    let slots = source.slots_with_newest_deleted.iter();
    (slots.filter_map(|slot| source.slots.get(*slot as usize))).filter(|it| it.series != NO_SERIES)
}

impl Shard {
    /// Returns whether a deletion has yet to be purged.
    pub fn has_unpurged_deletions(&self) -> bool {
        let tombstones = &self.state.read().head.tombstones;
        tombstones.iter().any(|it| !it.is_sample_replacement())
    }

    /// Builds, on the leader, the next log entry that lets up to `limit` series whose newest sample
    /// was deleted leave memory. It is empty while evictions cannot be made final yet.
    pub fn build_erase_series_entry(&self, limit: usize, now_ms: i64) -> Vec<u8> {
        self.build_leader_decision_entry(now_ms, |head| {
            let sources = || head.sources.iter_with_ids();
            let slots = sources().flat_map(|(_, source)| slots_with_deleted_value(source));
            let active = slots.filter(|slot| !head.series.is_evicted(slot.series));
            let mut refs = Vec::from_iter(
                active
                    .map(|it| head.series.series_ref(it.series))
                    .take(limit),
            );
            refs.sort_unstable();
            if !refs.is_empty() {
                return Some(Decision::Evict { refs });
            }

            // A series stays in memory while an open tile may have its samples.
            let may_be_in_tile = |source: &Source| {
                let times = source.tile.as_ref().and_then(|tile| tile.time_range());
                times.is_some_and(|(first, _)| {
                    slots_with_deleted_value(source).any(|slot| slot.last_timestamp >= first)
                })
            };
            let open = sources().filter(|(_, source)| may_be_in_tile(source));
            let closed = Vec::from_iter(open.map(|(id, _)| id).take(limit));
            if !closed.is_empty() && self.compaction.writes_day_files() {
                return Some(Decision::Retire {
                    sources: Vec::new(),
                    closed,
                });
            }

            // A leader that has restarted does not know whether its followers still wait for this.
            (head.evicted_at.is_none() || head.should_finalize_series_evictions(now_ms))
                .then_some(Decision::Evict { refs: Vec::new() })
        })
    }

    /// Removes the series whose newest sample was deleted from memory, and the newest values of all
    /// series that have left it. Returns the number of series that have to wait for the leader's entries.
    pub fn erase_series_from_head(&self) -> Result<usize, StorageError> {
        let count = || -> usize {
            let sources = &self.state.read().head.sources;
            (sources.iter_with_ids())
                .map(|(_, it)| slots_with_deleted_value(it).count())
                .sum()
        };
        if count() > 0 {
            self.flush()?;
            let mut maintenance = self.maintenance.lock();
            self.fail_if_being_split(&maintenance)?;
            self.unload_all_evicted_series(&mut maintenance.indexed_evicted)?;
        }
        let remaining = count();
        if remaining == 0 {
            self.forget_values_of_unloaded_series();
            self.flush()?;
        }
        Ok(remaining)
    }

    /// No log entry refers to these series any more, so replicas may differ in their values.
    fn forget_values_of_unloaded_series(&self) {
        let ids = self.state.read().head.sources.sorted_ids();
        for id in ids {
            let mut state = self.state.write();
            let Some(source) = state.head.sources.get_mut(id) else {
                continue;
            };
            let mut has_unloaded = false;
            for (number, slot) in (0u32..).zip(&mut source.slots) {
                if slot.series != NO_SERIES {
                    continue;
                }
                (slot.bits, has_unloaded) = (0, true);
                if let Some(extras) = &mut source.extras
                    && extras.newest_histogram(number).is_some()
                {
                    Arc::make_mut(extras).set_newest_histogram(number, None);
                }
            }
            if has_unloaded {
                state.head.mark_target_source_unflushed(id);
                // A flush writes nothing unless there are entries.
                state.entries = state.entries.max(1);
            }
        }
    }

    /// Deletes the day files that no day uses. Returns the number that are still being read or written.
    pub fn erase_replaced_day_files(&self) -> Result<usize, StorageError> {
        let mut maintenance = self.maintenance.lock();
        self.fail_if_being_split(&maintenance)?;
        maintenance.files.abandon_day_file_rewrite();
        maintenance.files.look_for_unused_files();
        self.remove_unused_day_files(&mut maintenance.files)?;

        let held = self.days.count_replaced_day_files();
        let Some(_no_swap) = self.files.temp_file.try_lock() else {
            return Ok(held + 1);
        };
        remove_temporary_day_files(&*self.files.files, self.id).map_err(|error| {
            StorageError::from_io_error(
                format!("remove the temporary files of shard {}", self.id),
                &error,
            )
        })?;
        Ok(held)
    }
}
