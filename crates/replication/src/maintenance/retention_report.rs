//! Reports pending, expected and recent deletions: in the log, the metrics, the cluster's status
//! and the web UI's banners.

use std::collections::HashSet;

use model::{ShardId, size, time};
use parking_lot::Mutex;
use storage::SeriesFloors;

use super::retention_record;
use super::retention_state::{
    CLOCK_JUMP_DELAY_MS, DAY_MS, RetentionState, day_number, is_longer_retention,
};
use super::size_limit::{SizeStatus, estimate_day_sizes};
use crate::meta::settings::ClusterSettings;
use crate::shard::LocalShards;
use crate::shard::day_digests::format_day;

type FindDeletion = fn(&LocalShards, &ClusterSettings, &RetentionState) -> Option<PendingDeletion>;

/// Each cause of a pending deletion by retention: its `cause` label in the metric, and the function
/// that detects it.
const CAUSES: [(&str, FindDeletion); 5] = [
    ("retention", pending_deletion_after_shorter_retention),
    ("size", pending_deletion_after_lower_size_limit),
    ("disk", pending_deletion_after_disk_shrink),
    ("clock", pending_deletion_after_clock_jump),
    ("rules", pending_deletion_after_retention_rule_change),
];

/// A deletion of samples that takes effect once its safety delay has passed.
pub(crate) struct PendingDeletion {
    /// A message that states why samples will be deleted, and which.
    description: String,
    remaining_ms: i64,
    /// The instructions with which an operator can cancel the deletion.
    remedy: String,
}

impl PendingDeletion {
    fn format_warning_with_time_left(&self) -> String {
        let unit = if self.remaining_ms < 120_000 {
            1000
        } else {
            60_000
        };
        let remaining = time::format_duration(self.remaining_ms.max(0) / unit * unit);
        format!("{}, in {remaining}; {}", self.description, self.remedy)
    }
}

/// Returns the delayed deletions of samples that are pending and affect this node.
pub(crate) fn pending_retention_deletions(
    local: &LocalShards,
    settings: &ClusterSettings,
    state: &RetentionState,
) -> Vec<PendingDeletion> {
    CAUSES
        .iter()
        .filter_map(|(_, find)| find(local, settings, state))
        .collect()
}

/// Updates the retention metrics and the web UI's banners, and logs the retention warnings that are
/// new.
pub(super) fn publish_retention_status(
    local: &LocalShards,
    settings: &ClusterSettings,
    state: &RetentionState,
    size: SizeStatus,
) {
    let context = &local.context;
    let metrics = &context.metrics.retention;
    let previous = context.retention_warnings.lock().clone();

    let mut warnings = Vec::new();
    let mut was_pending = false;
    for (cause, find) in CAUSES {
        let deletion = find(local, settings, state);
        let is_pending = deletion.is_some() && context.config.is_storage_node;
        was_pending |= metrics
            .pending
            .get_or_create(&[("cause", cause)])
            .set(is_pending.into())
            > 0;
        let Some(deletion) = deletion else { continue };
        let warning = format!(
            "A deletion is pending: {}; {}",
            deletion.description, deletion.remedy
        );
        if !previous.contains(&warning) {
            tracing::warn!("{}", deletion.format_warning_with_time_left());
        }
        warnings.push(warning);
    }
    if was_pending && warnings.is_empty() {
        tracing::info!("retention: no deletion is pending any more");
    }

    let forecast = size.days_until_full.map(|days| {
        format!(
            "this node is expected to exceed retention-size={} within {}, which deletes samples within their retention; add \
             disk space or nodes, or raise the limit",
            state.limit.value,
            format_day_count(days as usize)
        )
    });
    let size_warning = retention_size_status_message(settings, state).or(forecast);
    if let Some(warning) = size_warning
        .as_ref()
        .filter(|warning| !previous.contains(warning))
    {
        tracing::warn!("{warning}");
    }
    warnings.extend(size_warning);
    *context.retention_warnings.lock() = warnings;
    *context.cold.size_limit.lock() = size.limit;

    metrics.used_bytes.set(size.used.cast_signed());
    metrics
        .limit_bytes
        .set(size.limit.unwrap_or(0).cast_signed());
    metrics
        .days_until_full
        .set(size.days_until_full.unwrap_or(0));
    metrics
        .suspended
        .set(is_size_limit_suspended(settings, state).into());
    metrics
        .last_size_deletion
        .set(state.last_size_deletion_at / 1000);
}

/// Returns the messages about retention that the cluster status shows.
pub(crate) fn retention_status_messages(local: &LocalShards) -> Vec<String> {
    let context = &local.context;
    let Some((cluster, (_, state))) = context
        .cluster
        .load_full()
        .zip(retention_record::load_retention_record(context))
    else {
        return Vec::new();
    };
    let mut notes: Vec<String> = pending_retention_deletions(local, &cluster.settings, &state)
        .iter()
        .map(PendingDeletion::format_warning_with_time_left)
        .collect();
    notes.extend(retention_size_status_message(&cluster.settings, &state));
    notes.extend(crate::node::snapshot_pins::pins_status_message(context));
    notes.extend(context.cold.restore_progress.lock().clone());
    notes
}

fn is_size_limit_suspended(settings: &ClusterSettings, state: &RetentionState) -> bool {
    state.is_limit_suspended && settings.size_limit() != state.limit.value
}

/// Returns a status message if `retention-size` is suspended, or has deleted samples within the
/// last two days, which is how long its alert fires.
fn retention_size_status_message(
    settings: &ClusterSettings,
    state: &RetentionState,
) -> Option<String> {
    if is_size_limit_suspended(settings, state) {
        return Some(format!(
            "retention-size={} is suspended after a restore or an import until every node is within it, so disks can fill up; add disk \
             space or nodes, or raise the limit",
            settings.size_limit()
        ));
    }
    let deleted = state.format_size_limit_deletions();
    (!deleted.is_empty() && state.wall_time - state.last_size_deletion_at < 2 * DAY_MS)
        .then(|| format!("retention-size={} has deleted {deleted}", state.limit.value))
}

fn pending_deletion_after_shorter_retention(
    local: &LocalShards,
    settings: &ClusterSettings,
    state: &RetentionState,
) -> Option<PendingDeletion> {
    let retention = Some(settings.retention_or_default())
        .filter(|retention| is_longer_retention(state.retention.value, *retention))?;
    let extent = describe_stored_samples_before_day(
        local,
        state,
        day_number(state.retention_floor_at(state.now, retention)),
    )?;
    let old = time::format_duration(state.retention.value);
    // The stored retention state may not contain the new retention yet, in which case the safety
    // delay before the deletion has not started.
    let waited = if state.retention.next == retention {
        state.retention.waited
    } else {
        0
    };

    Some(PendingDeletion {
        description: format!(
            "retention={} instead of {old} deletes {extent}",
            time::format_duration(retention)
        ),
        remaining_ms: settings.retention_delay_ms() - waited,
        remedy: format!("`isobar cluster settings retention={old}` before then keeps them"),
    })
}

fn pending_deletion_after_lower_size_limit(
    local: &LocalShards,
    settings: &ClusterSettings,
    state: &RetentionState,
) -> Option<PendingDeletion> {
    let old = state.limit.value;
    let limit =
        Some(settings.size_limit()).filter(|limit| *limit != old && !state.is_limit_suspended)?;
    let extent = if local.context.config.is_storage_node {
        let used = estimate_day_sizes(local, day_number(state.retention_floor())).1;
        let excess = used.checked_sub(limit.to_bytes(local.context.disk_guard.total_bytes())?)?;
        format!("about {} on this node", format_rounded_size(excess))
    } else {
        (state.limit.next == limit).then(|| "the excess of each node".to_owned())?
    };
    let waited = if state.limit.next == limit {
        state.limit.waited
    } else {
        0
    };

    Some(PendingDeletion {
        description: format!(
            "retention-size={limit} instead of {old} deletes the oldest days of the series with the shortest retention, {extent}"
        ),
        remaining_ms: settings.retention_delay_ms() - waited,
        remedy: format!("`isobar cluster settings retention-size={old}` before then keeps them"),
    })
}

fn pending_deletion_after_disk_shrink(
    local: &LocalShards,
    settings: &ClusterSettings,
    state: &RetentionState,
) -> Option<PendingDeletion> {
    let disk = local.disk_size.pending_disk_shrink()?;
    Some(PendingDeletion {
        description: format!(
            "this node's disk has {} instead of {}: with retention-size={} that deletes the oldest days of the series with \
             the shortest retention",
            format_rounded_size(disk.bytes),
            format_rounded_size(disk.previous_bytes),
            state.limit.value
        ),
        remaining_ms: settings.retention_delay_ms() - disk.ms_since_disk_shrank(&local.context),
        remedy: "a larger disk, or a higher `isobar cluster settings retention-size=…`, keeps them"
            .to_owned(),
    })
}

fn pending_deletion_after_clock_jump(
    local: &LocalShards,
    _: &ClusterSettings,
    state: &RetentionState,
) -> Option<PendingDeletion> {
    // Report no pending deletion if the wall clock is less than a day ahead of the time that
    // retention uses, as after a short outage: catching up deletes only the day that is due to
    // expire next.
    let lead = Some(state.wall_time.saturating_sub(state.now)).filter(|lead| *lead >= DAY_MS)?;
    let shortest = *state
        .rules
        .distinct_retention_periods(state.retention.value)
        .first()?;
    let extent = describe_stored_samples_before_day(
        local,
        state,
        day_number(state.retention_floor_at(state.wall_time, shortest)),
    )?;
    Some(PendingDeletion {
        description: format!(
            "the clocks are {} ahead of the time that this cluster has run: with retention={} that deletes {extent}",
            time::format_duration(lead / 60_000 * 60_000),
            time::format_duration(shortest)
        ),
        remaining_ms: CLOCK_JUMP_DELAY_MS - state.since_clock_jump,
        remedy:
            "correcting the clocks before then, or a longer `isobar cluster settings retention=…`, keeps them"
                .to_owned(),
    })
}

fn pending_deletion_after_retention_rule_change(
    local: &LocalShards,
    settings: &ClusterSettings,
    state: &RetentionState,
) -> Option<PendingDeletion> {
    let (shortest, waited) = state
        .rules
        .pending_retention_reduction(state.retention.value)?;
    let until = day_number(state.retention_floor_at(state.now, shortest));
    let extent = describe_stored_samples_before_day(local, state, until).filter(|_| {
        !local.context.config.is_storage_node
            || retention_rule_change_may_delete_samples(local, state, until)
    })?;
    Some(PendingDeletion {
        description: format!(
            "the change of isobar.retention deletes the series whose retention it shortens from {extent}"
        ),
        remaining_ms: settings.retention_delay_ms() - waited,
        remedy: "restoring the previous rules before then keeps them".to_owned(),
    })
}

/// A cache of the sealed days from which a pending change of the retention rules deletes nothing.
/// Checking a day requires reading its index.
#[derive(Default)]
pub(crate) struct UnaffectedDays(Mutex<(SeriesFloors, HashSet<SealedDay>)>);

/// Identifies a sealed day by its shard, its day number and its size in bytes. The size changes
/// when the day is rewritten.
type SealedDay = (ShardId, i64, u64);

/// Returns whether a pending change of the retention rules may delete local samples before the day
/// `until`. Returns false if the current rules keep all stored series that the replaced rules keep,
/// as after a mistyped rule was corrected.
fn retention_rule_change_may_delete_samples(
    local: &LocalShards,
    state: &RetentionState,
    until: i64,
) -> bool {
    let in_force = state.per_series_retention_floors();
    let mut requested = in_force.clone();
    requested.0.truncate(1);

    let (checked_floors, unaffected) = &mut *local.unaffected_days.0.lock();
    if *checked_floors != in_force {
        checked_floors.clone_from(&in_force);
        unaffected.clear();
    }

    local.ready_shards().iter().any(|(id, handle)| {
        let shard = &handle.shard;
        let is_unaffected = |day: i64| {
            if !shard.is_fully_in_day_file(day) {
                return false;
            }
            let key = (*id, day, shard.disk_bytes_of_day(day));
            let expired = |floors| shard.estimate_expired_series_bytes(day, floors);
            if !unaffected.contains(&key)
                && matches!((expired(&requested), expired(&in_force)), (Ok(new), Ok(old)) if new == old)
            {
                unaffected.insert(key);
            }
            unaffected.contains(&key)
        };
        shard.days_with_samples_in_memory().first().is_some_and(|day| *day < until)
            || !shard.stored_days().into_iter().filter(|day| *day < until).all(is_unaffected)
    })
}

/// Describes this node's data before the day `until` for operators, such as `9 days of samples, …`.
/// Returns `None` if it has no such data.
fn describe_stored_samples_before_day(
    local: &LocalShards,
    state: &RetentionState,
    until: i64,
) -> Option<String> {
    let first = day_number(state.retention_floor());
    if !local.context.config.is_storage_node {
        return (first < until).then(|| format!("any samples before {}", format_day(until)));
    }

    let (mut days, _) = estimate_day_sizes(local, first);
    for (_, handle) in local.ready_shards() {
        for day in handle.shard.days_with_samples_in_memory().range(first..) {
            days.entry(*day).or_insert(0);
        }
    }
    days.retain(|day, _| *day < until);
    Some(format!(
        "{} of samples, {} to {}, about {} on this node",
        format_day_count(days.len()),
        format_day(*days.first_key_value()?.0),
        format_day(*days.last_key_value()?.0),
        format_rounded_size(days.values().sum())
    ))
}

fn format_day_count(count: usize) -> String {
    if count == 1 {
        "1 day".to_owned()
    } else {
        format!("{count} days")
    }
}

/// Formats an estimated size in whole MiB.
fn format_rounded_size(bytes: u64) -> String {
    size::format_byte_size((bytes >> 20).max(1) << 20)
}
