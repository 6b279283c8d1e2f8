//! Enforces `retention-size`: measures this node's data, and records in the cluster's retention
//! state the deletion that the module `size_plan` selects. All nodes share that state, so one node
//! above the limit causes a deletion in the whole cluster.

use std::collections::{BTreeMap, HashMap};

use model::{Failure, ShardId, size};
use storage::{SeriesFloors, Shard};

use super::retention_record;
use super::retention_state::{RetentionState, day_number};
use super::size_plan::{DiskUsage, FORECAST_DAYS};
use crate::shard::LocalShards;
use crate::shard::day_digests::format_day;

/// The size of this node's data compared with its `retention-size` limit.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SizeStatus {
    pub(super) used: u64,
    pub(super) limit: Option<u64>,
    pub(super) days_until_full: Option<i64>,
}

/// Enforces the size limit. Caches the size of each retention class (the series with the same
/// retention), because computing it reads each day's index.
#[derive(Default)]
pub(super) struct SizeLimiter {
    /// For each retention class (series with the same retention) except the longest, expiry times
    /// that mark the series of that class and of all shorter ones as expired. Used to measure the
    /// size of each class.
    selections: Vec<SeriesFloors>,
    /// The bytes of each retention class, by shard and day. An entry is valid while its sum equals
    /// the size of the day.
    class_bytes: HashMap<(ShardId, i64), Vec<u64>>,
}

impl SizeLimiter {
    /// If this node exceeds `retention-size`, schedules the deletion of the oldest data in the
    /// cluster's retention state. `record` is the stored encoding of that `state`.
    pub(super) async fn enforce_retention_size_limit(
        &mut self,
        local: &LocalShards,
        record: Vec<u8>,
        state: &RetentionState,
    ) -> SizeStatus {
        let (days, used) = estimate_day_sizes(local, day_number(state.retention_floor()));
        let limit = local
            .disk_size
            .resolve_size_limit_to_bytes(local, state.limit.value, used)
            .await;
        let limit = limit.unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to determine this node's retention-size; will retry");
            None
        });
        let mut status = SizeStatus {
            used,
            limit,
            days_until_full: None,
        };

        // Cold storage frees the space instead, and days that wait for the bucket must be kept.
        if crate::node::cold::is_size_limit_left_to_cold_storage(local) {
            return status;
        }

        let daily = days
            .range(day_number(state.now) - 1..)
            .map(|(_, bytes)| *bytes)
            .max()
            .unwrap_or(0);
        let is_near = |limit: &u64| used + daily * FORECAST_DAYS.unsigned_abs() > *limit;
        let Some(limit) = limit.filter(is_near) else {
            return status;
        };

        let usage = self.measure_disk_usage_by_retention_class(local, state);
        status.days_until_full = usage.days_until_size_limit_exceeded(state, limit);
        let Some(cut) = usage.plan_next_size_limit_deletion(state, limit) else {
            return status;
        };

        // An import can exceed `retention-size` because only an estimate of its size is checked
        // beforehand: the data can grow when it is compacted into one file per day, since each file
        // repeats the labels.
        let is_from_import = state.has_recent_import();
        let mut new = state.clone();
        if is_from_import {
            new.suspend_retention_size_limit();
        } else {
            new.record_size_limit_deletion(cut.class, cut.until);
        }

        let used = size::format_byte_size(used);
        let limit = size::format_byte_size(limit);
        match retention_record::compare_and_swap_retention_record(
            &local.context,
            Some(record),
            &new,
        )
        .await
        {
            Ok(true) if is_from_import => {
                tracing::warn!(%used, %limit, "this node's data exceeds retention-size after an import; suspending the limit");
            }
            Ok(true) => {
                local.context.metrics.retention.size_deletions.inc();
                tracing::warn!(%used, %limit, "this node's data exceeds retention-size; deleting {}", new.format_size_limit_deletions());
            }
            // The retention record was changed concurrently, so the next retention check decides
            // again.
            Ok(false) => {}
            Err(error) => {
                tracing::warn!(%error, "failed to free space for retention-size; will retry")
            }
        }
        status
    }

    fn measure_disk_usage_by_retention_class(
        &mut self,
        local: &LocalShards,
        state: &RetentionState,
    ) -> DiskUsage {
        let default = state.retention.value;
        let classes = state.rules.distinct_retention_periods(default);
        let select = |class: &i64| {
            state.rules.per_series_retention_cutoffs(default, |time| {
                if time <= *class { i64::MAX } else { i64::MIN }
            })
        };
        let selections: Vec<SeriesFloors> =
            classes[..classes.len() - 1].iter().map(select).collect();

        let mut previous = std::mem::take(&mut self.class_bytes);
        if selections != self.selections {
            previous.clear();
            self.selections = selections;
        }

        let mut usage = DiskUsage {
            classes,
            ..DiskUsage::default()
        };
        for (id, handle) in local.ready_shards() {
            let shard = &handle.shard;
            usage.other_bytes += shard.persisted_head_bytes();
            for day in shard
                .stored_days()
                .into_iter()
                .filter(|day| *day >= day_number(state.retention_floor()))
                // Both children of a split would count the same file, and delete history for it.
                .filter(|day| !shard.is_day_untrimmed(*day))
            {
                let cached = previous.remove(&(id, day));
                let cached = cached
                    .filter(|bytes| bytes.iter().sum::<u64>() == shard.disk_bytes_of_day(day));
                let bytes = match cached
                    .map_or_else(|| self.day_bytes_by_retention_class(shard, day), Ok)
                {
                    Ok(bytes) => bytes,
                    Err(error) => {
                        tracing::warn!(shard = id.0, day = format_day(day), %error, "failed to measure a day; it does not count for retention-size");
                        continue;
                    }
                };
                let sums = usage
                    .days
                    .entry(day)
                    .or_insert_with(|| vec![0; bytes.len()]);
                sums.iter_mut()
                    .zip(&bytes)
                    .for_each(|(sum, bytes)| *sum += bytes);
                self.class_bytes.insert((id, day), bytes);
            }
        }
        usage
    }

    fn day_bytes_by_retention_class(&self, shard: &Shard, day: i64) -> Result<Vec<u64>, Failure> {
        let total = shard.disk_bytes_of_day(day);
        let mut by_class = Vec::new();
        let mut shorter = 0;
        for selection in &self.selections {
            let selected = shard
                .estimate_expired_series_bytes(day, selection)?
                .clamp(shorter, total);
            by_class.push(selected - shorter);
            shorter = selected;
        }
        by_class.push(total - shorter);
        Ok(by_class)
    }
}

/// Estimates the bytes that this node stores for each day from day `first` on. Also returns the
/// total, which includes the data that belongs to no day.
pub(crate) fn estimate_day_sizes(local: &LocalShards, first: i64) -> (BTreeMap<i64, u64>, u64) {
    let mut days = BTreeMap::new();
    let mut used = 0;
    for (_, handle) in local.ready_shards() {
        used += handle.shard.persisted_head_bytes();
        for day in handle
            .shard
            .stored_days()
            .into_iter()
            .filter(|day| *day >= first)
        {
            let bytes = handle.shard.disk_bytes_of_day(day);
            *days.entry(day).or_insert(0) += bytes;
            used += bytes;
        }
    }
    (days, used)
}
