//! Builds the Raft log entries for a shard leader's operations other than writes, such as deletions
//! and evictions. Each operation is a separate entry.

use model::seam::Fence;
use model::{Epoch, Matcher, STALE_NAN_BITS, TenantId, TimeRange};

use crate::StorageError;
use crate::entry::Decision;
use crate::head::source::{NEVER, NO_SERIES};
use crate::head::{Head, day_number_of_timestamp};
use crate::retention::SeriesFloors;
use crate::shard::Shard;

impl Shard {
    pub(in crate::shard) fn build_leader_decision_entry(
        &self,
        now_ms: i64,
        decision: impl FnOnce(&Head) -> Option<Decision>,
    ) -> Vec<u8> {
        let mut planner = self.planner.lock();
        let state = self.state.read();
        match decision(&state.head) {
            Some(decision) => {
                decision.encode(&planner.next_log_entry_header(state.head.epoch, now_ms))
            }
            None => Vec::new(),
        }
    }

    /// Builds, on the leader, a log entry that deletes the samples in `range` of the series of
    /// `tenant` that currently match one of `selectors` (each a list of matchers). The entry is
    /// empty if nothing matches, here or in the files that a split has shared.
    pub fn build_delete_samples_entry(
        &self,
        tenant: &TenantId,
        selectors: &[Vec<Matcher>],
        range: TimeRange,
        now_ms: i64,
    ) -> Result<Vec<u8>, StorageError> {
        let mut refs = self.refs_matching_selectors(tenant, selectors, range)?;
        refs.extend(self.refs_in_shared_files(tenant, selectors, range)?);
        refs.sort_unstable();
        refs.dedup();
        Ok(self.build_leader_decision_entry(now_ms, |_| {
            (!refs.is_empty()).then_some(Decision::Delete {
                refs,
                after: range.after,
                until: range.until,
            })
        }))
    }

    /// Builds, on the leader, a log entry that deletes the samples before `floor_ms` of all series
    /// whose retention floor (oldest kept timestamp) is at least `floor_ms`.
    ///
    /// Unless this is the shard's only replica, the caller must commit one such deletion for each
    /// of [`Shard::distinct_retention_floors`] before it lowers a floor.
    pub fn build_delete_expired_samples_entry(&self, floor_ms: i64, now_ms: i64) -> Vec<u8> {
        let until = floor_ms.saturating_sub(1);
        self.build_leader_decision_entry(now_ms, |_| {
            Some(Decision::Delete {
                refs: Vec::new(),
                after: i64::MIN,
                until,
            })
        })
    }

    /// Builds, on the leader, a log entry that sets the retention floor to `floor_ms`: older
    /// samples are no longer read or accepted, and days that end before it may be dropped from disk
    /// at once. Lowering the floor reveals the samples that are still stored. The entry is empty if
    /// the floor is unchanged.
    pub fn build_retention_floor_entry(&self, floor_ms: i64, now_ms: i64) -> Vec<u8> {
        self.build_leader_decision_entry(now_ms, |head| {
            (floor_ms != head.floor).then_some(Decision::Retention { floor: floor_ms })
        })
    }

    /// Builds, on the leader, a log entry that sets the per-series retention
    /// floors (oldest kept timestamps). The entry is empty if they are unchanged.
    pub fn build_per_series_retention_entry(&self, floors: &SeriesFloors, now_ms: i64) -> Vec<u8> {
        self.build_leader_decision_entry(now_ms, |head| {
            (*floors != *head.series_floors).then(|| Decision::SeriesFloors(floors.clone()))
        })
    }

    /// Builds, on the leader, a log entry that retires up to `limit` sources
    /// (per-target sets of series) whose series have left memory. It also lets the days that are
    /// complete at `now_ms` be written to day files: it closes their tiles (buffers of recent
    /// samples) and advances the shard's replicated time, which does not move without writes. The
    /// entry is empty if there is nothing to do.
    pub fn build_retire_unused_targets_entry(&self, limit: usize, now_ms: i64) -> Vec<u8> {
        let mut planner = self.planner.lock();
        let head = &self.state.read().head;
        let config = &self.config;
        let clock = head.shard_time_after_log_entry(now_ms);
        let is_complete = |day: i64| head.has_day_stopped_receiving_samples(day, config, clock);

        let oldest_days = head.sources.iter_with_ids().filter_map(|(id, source)| {
            Some((
                id,
                day_number_of_timestamp(source.tile.as_ref()?.time_range()?.0),
            ))
        });
        let closed: Vec<u32> = oldest_days
            .filter(|(_, day)| is_complete(*day))
            .map(|(id, _)| id)
            .take(limit)
            .collect();

        let mut days = self
            .days
            .unsealed_days()
            .into_iter()
            .chain(head.day_arrivals.days_with_delayed_samples());
        let completes_day = days.any(|day| {
            is_complete(day) && !head.has_day_stopped_receiving_samples(day, config, head.clock)
        });
        let sources = planner.choose_empty_scrape_sources_to_remove(head, limit);

        if sources.is_empty() && closed.is_empty() && !completes_day {
            return Vec::new();
        }
        Decision::Retire { sources, closed }
            .encode(&planner.next_log_entry_header(head.epoch, now_ms))
    }

    /// Builds, on the leader, a log entry that closes up to `limit` open tiles, which frees their
    /// memory on every replica. The entry is empty if none is open.
    pub fn build_close_tiles_entry(&self, limit: usize, now_ms: i64) -> Vec<u8> {
        let mut planner = self.planner.lock();
        let head = &self.state.read().head;
        let open = (head.sources.iter_with_ids()).filter(|(_, source)| source.tile.is_some());
        let closed = Vec::from_iter(open.map(|(id, _)| id).take(limit));
        if closed.is_empty() {
            return Vec::new();
        }
        let sources = Vec::new();
        Decision::Retire { sources, closed }
            .encode(&planner.next_log_entry_header(head.epoch, now_ms))
    }

    /// Returns the current retention floor in ms, or `i64::MIN` if none was ever set.
    pub fn retention_floor(&self) -> i64 {
        self.state.read().head.floor
    }

    /// Builds, on the leader, a log entry that evicts up to `limit` series without a sample since
    /// `idle_before_ms` from the head. Imported samples count from their arrival.
    ///
    /// Half a minute after an eviction, it instead builds the entry that makes the eviction final;
    /// only then are the series certain to leave memory. The entry is empty if there is nothing to
    /// do.
    pub fn build_evict_idle_series_entry(
        &self,
        idle_before_ms: i64,
        limit: usize,
        now_ms: i64,
    ) -> Vec<u8> {
        self.build_evict_idle_and_stale_series_entry(idle_before_ms, i64::MIN, limit, now_ms)
    }

    /// Builds a log entry like [`Shard::build_evict_idle_series_entry`] that also evicts series
    /// that ended with a staleness marker before `ended_before_ms`.
    pub fn build_evict_idle_and_stale_series_entry(
        &self,
        idle_before_ms: i64,
        ended_before_ms: i64,
        limit: usize,
        now_ms: i64,
    ) -> Vec<u8> {
        self.build_leader_decision_entry(now_ms, |head| {
            if head.should_finalize_series_evictions(now_ms) {
                return Some(Decision::Evict { refs: Vec::new() });
            }
            let evictable =
                evictable_head_series(head, idle_before_ms, ended_before_ms).take(limit);
            let mut refs: Vec<u64> = evictable.map(|sid| head.series.series_ref(sid)).collect();
            refs.sort_unstable();
            (!refs.is_empty()).then_some(Decision::Evict { refs })
        })
    }

    /// Returns the number of unevicted series that ended with a staleness marker before
    /// `before_ms`.
    pub fn count_ended_series(&self, before_ms: i64) -> usize {
        evictable_head_series(&self.state.read().head, i64::MIN, before_ms).count()
    }

    /// Builds, on the leader, a log entry that sets the shard's epoch and its inclusive range of
    /// placement keys (series hashes). Until the first such entry, the shard accepts batches of any
    /// epoch.
    pub fn build_shard_key_range_entry(
        &self,
        epoch: Epoch,
        first_key: u64,
        last_key: u64,
        now_ms: i64,
    ) -> Vec<u8> {
        self.build_leader_decision_entry(now_ms, |_| {
            Some(Decision::Range {
                epoch: epoch.0,
                first: first_key,
                last: last_key,
            })
        })
    }

    /// Builds, on the leader, a log entry (a fence) that assigns buckets of scrape targets to a new
    /// owner. From this call on, the leader excludes writes by former owners. The entry is empty if
    /// the fence already exists.
    pub fn build_scrape_fence_entry(&self, fence: &Fence, now_ms: i64) -> Vec<u8> {
        let mut planner = self.planner.lock();
        let state = self.state.read();
        if state.head.fences.contains_scrape_fence(fence) {
            return Vec::new();
        }
        // Enforce the fence against former scrapers immediately, because the leader builds later
        // log entries without waiting for this one to be applied.
        planner.fences.add_scrape_fence(fence);
        Decision::Fence(fence.clone())
            .encode(&planner.next_log_entry_header(state.head.epoch, now_ms))
    }
}

/// Returns the ids of the unevicted series that were last written before `idle_before_ms`, or
/// before `ended_before_ms` if their newest sample is a staleness marker.
fn evictable_head_series(
    head: &Head,
    idle_before_ms: i64,
    ended_before_ms: i64,
) -> impl Iterator<Item = u32> + '_ {
    head.sources.iter_with_ids().flat_map(move |(id, source)| {
        source
            .slots
            .iter()
            .enumerate()
            .filter_map(move |(slot_index, slot)| {
                let has_ended = slot.bits == STALE_NAN_BITS;
                let before = if has_ended {
                    idle_before_ms.max(ended_before_ms)
                } else {
                    idle_before_ms
                };
                // Check the timestamp first, because it cheaply rules out nearly all series.
                let is_inactive = slot.last_timestamp != NEVER
                    && slot.last_timestamp < before
                    && slot.series != NO_SERIES
                    && !head.series.is_evicted(slot.series)
                    && head.series_last_write_time(id, slot_index) < before;
                is_inactive.then_some(slot.series)
            })
    })
}
