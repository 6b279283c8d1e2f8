//! Decisions of the leader that are not writes, each an entry of its own.

use model::seam::Fence;
use model::{Epoch, Matcher, STALE_NAN_BITS, TenantId, TimeRange};

use crate::StorageError;
use crate::entry::Decision;
use crate::head::source::{NEVER, NO_SERIES};
use crate::head::{Head, day_of};
use crate::retention::SeriesFloors;
use crate::shard::Shard;

impl Shard {
    pub(in crate::shard) fn decide(
        &self,
        now_ms: i64,
        decision: impl FnOnce(&Head) -> Option<Decision>,
    ) -> Vec<u8> {
        let mut planner = self.planner.lock();
        let state = self.state.read();
        match decision(&state.head) {
            Some(decision) => decision.encode(&planner.head_of(state.head.epoch, now_ms)),
            None => Vec::new(),
        }
    }

    /// Leader: an entry that deletes samples in `range` of the series of `tenant` that match one of `selectors` (each a
    /// list of matchers), as they are now. Empty when nothing matches.
    pub fn plan_delete(
        &self,
        tenant: &TenantId,
        selectors: &[Vec<Matcher>],
        range: TimeRange,
        now_ms: i64,
    ) -> Result<Vec<u8>, StorageError> {
        let refs = self.refs_matching(tenant, selectors, range)?;
        Ok(self.decide(now_ms, |_| {
            (!refs.is_empty()).then_some(Decision::Delete { refs, after: range.after, until: range.until })
        }))
    }

    /// Leader: an entry that deletes the samples before `floor_ms` of all series with at least that floor. One for each of
    /// [`Shard::distinct_floors`] must precede an entry that lowers a floor, unless there is no other replica.
    pub fn plan_delete_expired(&self, floor_ms: i64, now_ms: i64) -> Vec<u8> {
        let until = floor_ms.saturating_sub(1);
        self.decide(now_ms, |_| Some(Decision::Delete { refs: Vec::new(), after: i64::MIN, until }))
    }

    /// Leader: an entry that makes `floor_ms` the retention floor: older samples are no longer read or accepted, and days
    /// that end before it may be dropped from the disk at once. A lower one than before shows again what is still there.
    /// Empty when the floor is there already.
    pub fn plan_retention(&self, floor_ms: i64, now_ms: i64) -> Vec<u8> {
        self.decide(now_ms, |head| {
            (floor_ms != head.floor).then_some(Decision::Retention { floor: floor_ms })
        })
    }

    /// Leader: an entry of data format 3 that sets the floors of series. Empty when they are there already.
    pub fn plan_series_floors(&self, floors: &SeriesFloors, now_ms: i64) -> Vec<u8> {
        self.decide(now_ms, |head| {
            (*floors != *head.series_floors).then(|| Decision::SeriesFloors(floors.clone()))
        })
    }

    /// Leader: an entry of data format 3 that retires up to `limit` sources whose series have left memory. It also lets the days
    /// be sealed that are complete at `now_ms`: it closes their open tiles and advances the shard's clock, which stands still
    /// without writes. Empty when there is nothing of this to do.
    pub fn plan_retire(&self, limit: usize, now_ms: i64) -> Vec<u8> {
        let mut planner = self.planner.lock();
        let head = &self.state.read().head;
        let (window, clock) = (self.config.late_window_ms, head.clock_at(now_ms));
        let is_complete = |day: i64| head.is_complete(day, window, clock);
        let oldest_days = head
            .sources
            .with_ids()
            .filter_map(|(id, source)| Some((id, day_of(source.tile.as_ref()?.time_range()?.0))));
        let closed: Vec<u32> =
            oldest_days.filter(|(_, day)| is_complete(*day)).map(|(id, _)| id).take(limit).collect();
        let mut days = self.days.live().into_iter().chain(head.day_arrivals.days());
        let completes_day = days.any(|day| is_complete(day) && !head.is_complete(day, window, head.clock));
        let sources = planner.retire(head, limit);
        if sources.is_empty() && closed.is_empty() && !completes_day {
            return Vec::new();
        }
        Decision::Retire { sources, closed }.encode(&planner.head_of(head.epoch, now_ms))
    }

    /// The retention floor in force, ms; `i64::MIN` where there never was one.
    pub fn floor(&self) -> i64 {
        self.state.read().head.floor
    }

    /// Leader: an entry that takes series out of the head that had no sample since `idle_before_ms` (at most `limit`), or
    /// one that settles earlier evictions, half a minute after them: before that nothing leaves memory for sure. Empty when
    /// there is nothing of this to do. Imported samples count from their arrival.
    pub fn plan_evict(&self, idle_before_ms: i64, limit: usize, now_ms: i64) -> Vec<u8> {
        self.plan_evict_ended(idle_before_ms, i64::MIN, limit, now_ms)
    }

    /// The same, and those that ended (their newest sample is a staleness marker) before `ended_before_ms`.
    pub fn plan_evict_ended(
        &self,
        idle_before_ms: i64,
        ended_before_ms: i64,
        limit: usize,
        now_ms: i64,
    ) -> Vec<u8> {
        self.decide(now_ms, |head| {
            if head.is_settling(now_ms) {
                return Some(Decision::Evict { refs: Vec::new() });
            }
            let leaving = inactive(head, idle_before_ms, ended_before_ms).take(limit);
            let mut refs: Vec<u64> = leaving.map(|sid| head.series.reference(sid)).collect();
            refs.sort_unstable();
            (!refs.is_empty()).then_some(Decision::Evict { refs })
        })
    }

    /// How many series that take samples ended before `before_ms`.
    pub fn n_ended(&self, before_ms: i64) -> usize {
        inactive(&self.state.read().head, i64::MIN, before_ms).count()
    }

    /// Leader: an entry that sets the shard's epoch and its range of placement keys (first and last, both included).
    /// Until the first such entry the shard takes batches of any epoch.
    pub fn plan_range(&self, epoch: Epoch, first_key: u64, last_key: u64, now_ms: i64) -> Vec<u8> {
        self.decide(now_ms, |_| Some(Decision::Range { epoch: epoch.0, first: first_key, last: last_key }))
    }

    /// Leader: an entry that gives buckets of scrape targets another owner. From this call on what older ones write is left
    /// out of plans. Empty when the fence is there already.
    pub fn plan_fence(&self, fence: &Fence, now_ms: i64) -> Vec<u8> {
        let mut planner = self.planner.lock();
        let state = self.state.read();
        if state.head.fences.has(fence) {
            return Vec::new();
        }
        // Plans do not wait for it to be applied.
        planner.fences.add(fence);
        Decision::Fence(fence.clone()).encode(&planner.head_of(state.head.epoch, now_ms))
    }
}

/// The series (positions) that take samples and were last written before `idle_before_ms`, or before `ended_before_ms` if
/// their newest sample is a staleness marker.
fn inactive(head: &Head, idle_before_ms: i64, ended_before_ms: i64) -> impl Iterator<Item = u32> + '_ {
    head.sources.with_ids().flat_map(move |(id, source)| {
        source.slots.iter().enumerate().filter_map(move |(at, slot)| {
            let has_ended = slot.bits == STALE_NAN_BITS;
            let before = if has_ended { idle_before_ms.max(ended_before_ms) } else { idle_before_ms };
            // The timestamp comes first because it rules out nearly all series at no cost.
            let is_inactive = slot.last != NEVER
                && slot.last < before
                && slot.series != NO_SERIES
                && !head.series.is_evicted(slot.series)
                && head.last_written(id, at) < before;
            is_inactive.then_some(slot.series)
        })
    })
}
