//! Removes what a purge leaves of deleted samples: the labels and the newest value of each series
//! in the head, and the day files that were replaced.
//!
//! The newest value is the base against which the next one is encoded, so it must stay while the
//! series can be written. The leader therefore evicts each series whose newest sample was deleted.
//! A later sample creates the series again.

use std::collections::BTreeSet;
use std::sync::Arc;

use model::{Matcher, TenantId, TimeRange};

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

    /// Builds, on the leader, the log entry that precedes a deletion. It evicts the series whose
    /// newest sample is deleted, so that no scrape or rule gives them a staleness marker, which would
    /// keep their labels.
    pub fn build_evict_before_deletion_entry(
        &self,
        tenant: &TenantId,
        selectors: &[Vec<Matcher>],
        range: TimeRange,
        now_ms: i64,
    ) -> Result<Vec<u8>, StorageError> {
        let mut refs = self.refs_matching_selectors(tenant, selectors, range)?;
        Ok(self.build_leader_decision_entry(now_ms, |head| {
            refs.retain(|series_ref| {
                head.series
                    .find_active_by_ref(*series_ref)
                    .is_some_and(|sid| {
                        let (source, slot) = head.series.series_location_in_head(sid);
                        let slot = &head.sources[source].slots[slot as usize];
                        range.contains(slot.last_timestamp)
                    })
            });
            (!refs.is_empty()).then_some(Decision::Evict { refs })
        }))
    }

    /// Returns the refs of the series in memory whose newest sample was deleted.
    pub fn series_with_deleted_value(&self) -> BTreeSet<u64> {
        let head = &self.state.read().head;
        let slots = head.sources.iter().flat_map(slots_with_deleted_value);
        slots.map(|it| head.series.series_ref(it.series)).collect()
    }

    /// Builds, on the leader, a log entry that evicts up to `limit` series whose newest sample was
    /// deleted although they were not evicted before. It is empty if there are none.
    pub fn build_evict_deleted_series_entry(&self, limit: usize, now_ms: i64) -> Vec<u8> {
        self.build_leader_decision_entry(now_ms, |head| {
            let slots = head.sources.iter().flat_map(slots_with_deleted_value);
            let active = slots.filter(|slot| !head.series.is_evicted(slot.series));
            let mut refs = Vec::from_iter(
                active
                    .map(|it| head.series.series_ref(it.series))
                    .take(limit),
            );
            refs.sort_unstable();
            (!refs.is_empty()).then_some(Decision::Evict { refs })
        })
    }

    /// Builds, on the leader, the next log entry that lets those series leave memory. It closes up to
    /// `limit` tiles, or makes the evictions final. It is empty while that has to wait.
    pub fn build_release_deleted_series_entry(&self, limit: usize, now_ms: i64) -> Vec<u8> {
        self.build_leader_decision_entry(now_ms, |head| {
            // A series stays in memory while an open tile may have its samples.
            let may_be_in_tile = |source: &Source| {
                let times = source.tile.as_ref().and_then(|tile| tile.time_range());
                times.is_some_and(|(first, _)| {
                    slots_with_deleted_value(source).any(|slot| slot.last_timestamp >= first)
                })
            };
            let open = (head.sources.iter_with_ids()).filter(|(_, source)| may_be_in_tile(source));
            let closed = Vec::from_iter(open.map(|(id, _)| id).take(limit));
            if !closed.is_empty() {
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

    /// Removes `series` from memory, and then the newest values of all series that have left it.
    /// Leaves those in `series` that have to wait for the leader's entries. One that gets a newer
    /// sample has lost its deleted value anyway.
    pub fn erase_series_from_head(&self, series: &mut BTreeSet<u64>) -> Result<(), StorageError> {
        if !series.is_empty() {
            self.flush()?;
            let mut maintenance = self.maintenance.lock();
            self.fail_if_being_split(&maintenance)?;
            self.unload_all_evicted_series(&mut maintenance.indexed_evicted)?;
            *series = &*series & &self.series_with_deleted_value();
        }
        if series.is_empty() {
            self.forget_values_of_unloaded_series();
            self.flush()?;
        }
        Ok(())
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
