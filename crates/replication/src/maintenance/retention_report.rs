//! Reports pending, expected and recent deletions: in the log, the metrics, the cluster's status and the web UI's banners.

use std::collections::HashSet;

use model::{ShardId, size, time};
use parking_lot::Mutex;
use storage::SeriesFloors;

use super::retention_record;
use super::retention_state::{DAY_MS, LEAP_MS, RetentionState, day_of, is_longer};
use super::size_limit::{SizeStatus, sizes};
use crate::meta::settings::ClusterSettings;
use crate::shard::LocalShards;
use crate::shard::contents::date;

type FindDeletion = fn(&LocalShards, &ClusterSettings, &RetentionState) -> Option<PendingDeletion>;

/// The causes of pending deletions, by their label in the metric.
const CAUSES: [(&str, FindDeletion); 5] = [
    ("retention", by_retention),
    ("size", by_size),
    ("disk", by_disk),
    ("clock", by_clock),
    ("rules", by_rules),
];

/// A deletion that waits for its delay.
pub(crate) struct PendingDeletion {
    /// Its cause and extent.
    description: String,
    remaining_ms: i64,
    /// How to cancel it.
    remedy: String,
}

impl PendingDeletion {
    fn with_countdown(&self) -> String {
        let unit = if self.remaining_ms < 120_000 { 1000 } else { 60_000 };
        let remaining = time::format_duration(self.remaining_ms.max(0) / unit * unit);
        format!("{}, in {remaining}; {}", self.description, self.remedy)
    }
}

/// The pending deletions that affect this node.
pub(crate) fn pending(
    local: &LocalShards,
    settings: &ClusterSettings,
    state: &RetentionState,
) -> Vec<PendingDeletion> {
    CAUSES.iter().filter_map(|(_, find)| find(local, settings, state)).collect()
}

/// Updates the metrics and banners, and logs the warnings that are new.
pub(super) fn publish(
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
        let is_pending = deletion.is_some() && context.config.stores;
        was_pending |= metrics.pending.get_or_create(&[("cause", cause)]).set(is_pending.into()) > 0;
        let Some(deletion) = deletion else { continue };
        let warning = format!("A deletion is pending: {}; {}", deletion.description, deletion.remedy);
        if !previous.contains(&warning) {
            tracing::warn!("{}", deletion.with_countdown());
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
            count_days(days as usize)
        )
    });
    let size_warning = size_note(settings, state).or(forecast);
    if let Some(warning) = size_warning.as_ref().filter(|warning| !previous.contains(warning)) {
        tracing::warn!("{warning}");
    }
    warnings.extend(size_warning);
    *context.retention_warnings.lock() = warnings;

    metrics.used_bytes.set(size.used.cast_signed());
    metrics.limit_bytes.set(size.limit.unwrap_or(0).cast_signed());
    metrics.days_until_full.set(size.days_until_full.unwrap_or(0));
    metrics.suspended.set(is_suspended(settings, state).into());
    metrics.last_size_deletion.set(state.last_cut_at / 1000);
}

/// The notes on retention in the cluster's status.
pub(crate) fn notes(local: &LocalShards) -> Vec<String> {
    let context = &local.context;
    let Some((cluster, (_, state))) = context.cluster.load_full().zip(retention_record::stored(context))
    else {
        return Vec::new();
    };
    let mut notes: Vec<String> =
        pending(local, &cluster.settings, &state).iter().map(PendingDeletion::with_countdown).collect();
    notes.extend(size_note(&cluster.settings, &state));

    let old = context.members_on_old_format().join(", ");
    if !context.has_newest_format() && !old.is_empty() {
        notes.push(format!("day files and isobar.retention are inactive until these nodes run this version without --storage.format=2: {old}"));
    }
    notes
}

fn is_suspended(settings: &ClusterSettings, state: &RetentionState) -> bool {
    state.is_limit_suspended && settings.size_limit() != state.limit.value
}

/// That the size limit is suspended, or has deleted samples within the last two days, as long as its alert fires.
fn size_note(settings: &ClusterSettings, state: &RetentionState) -> Option<String> {
    if is_suspended(settings, state) {
        return Some(format!(
            "retention-size={} is suspended after a restore or an import until every node is within it, so disks can fill up; add disk \
             space or nodes, or raise the limit",
            settings.size_limit()
        ));
    }
    let deleted = state.describe_size_cuts();
    (!deleted.is_empty() && state.clocks - state.last_cut_at < 2 * DAY_MS)
        .then(|| format!("retention-size={} has deleted {deleted}", state.limit.value))
}

fn by_retention(
    local: &LocalShards,
    settings: &ClusterSettings,
    state: &RetentionState,
) -> Option<PendingDeletion> {
    let retention = Some(settings.retention_or_default())
        .filter(|retention| is_longer(state.retention.value, *retention))?;
    let extent = describe_days(local, state, day_of(state.floor_at(state.now, retention)))?;
    let old = time::format_duration(state.retention.value);
    // The record may not have the new value yet.
    let waited = if state.retention.next == retention { state.retention.waited } else { 0 };
    Some(PendingDeletion {
        description: format!(
            "retention={} instead of {old} deletes {extent}",
            time::format_duration(retention)
        ),
        remaining_ms: settings.retention_delay_ms() - waited,
        remedy: format!("`isobar cluster settings retention={old}` before then keeps them"),
    })
}

fn by_size(
    local: &LocalShards,
    settings: &ClusterSettings,
    state: &RetentionState,
) -> Option<PendingDeletion> {
    let old = state.limit.value;
    let limit = Some(settings.size_limit()).filter(|limit| *limit != old && !state.is_limit_suspended)?;
    let extent = if local.context.config.stores {
        let used = sizes(local, day_of(state.floor())).1;
        let excess = used.checked_sub(limit.bytes(local.context.guard.total())?)?;
        format!("about {} on this node", rounded(excess))
    } else {
        (state.limit.next == limit).then(|| "the excess of each node".to_owned())?
    };
    let waited = if state.limit.next == limit { state.limit.waited } else { 0 };
    Some(PendingDeletion {
        description: format!(
            "retention-size={limit} instead of {old} deletes the oldest days of the series with the shortest retention, {extent}"
        ),
        remaining_ms: settings.retention_delay_ms() - waited,
        remedy: format!("`isobar cluster settings retention-size={old}` before then keeps them"),
    })
}

fn by_disk(
    local: &LocalShards,
    settings: &ClusterSettings,
    state: &RetentionState,
) -> Option<PendingDeletion> {
    let disk = local.disk_size.pending()?;
    Some(PendingDeletion {
        description: format!(
            "this node's disk has {} instead of {}: with retention-size={} that deletes the oldest days of the series with \
             the shortest retention",
            rounded(disk.bytes),
            rounded(disk.previous_bytes),
            state.limit.value
        ),
        remaining_ms: settings.retention_delay_ms() - disk.waited_ms(&local.context),
        remedy: "a larger disk, or a higher `isobar cluster settings retention-size=…`, keeps them"
            .to_owned(),
    })
}

fn by_clock(local: &LocalShards, _: &ClusterSettings, state: &RetentionState) -> Option<PendingDeletion> {
    // A smaller lead, as after a short outage, deletes only the day that is due next.
    let lead = Some(state.clocks.saturating_sub(state.now)).filter(|lead| *lead >= DAY_MS)?;
    let shortest = *state.rules.classes(state.retention.value).first()?;
    let extent = describe_days(local, state, day_of(state.floor_at(state.clocks, shortest)))?;
    Some(PendingDeletion {
        description: format!(
            "the clocks are {} ahead of the time that this cluster has run: with retention={} that deletes {extent}",
            time::format_duration(lead / 60_000 * 60_000),
            time::format_duration(shortest)
        ),
        remaining_ms: LEAP_MS - state.waited,
        remedy:
            "correcting the clocks before then, or a longer `isobar cluster settings retention=…`, keeps them"
                .to_owned(),
    })
}

fn by_rules(
    local: &LocalShards,
    settings: &ClusterSettings,
    state: &RetentionState,
) -> Option<PendingDeletion> {
    let (shortest, waited) = state.rules.pending(state.retention.value)?;
    let until = day_of(state.floor_at(state.now, shortest));
    let extent = describe_days(local, state, until)
        .filter(|_| !local.context.config.stores || rules_may_delete(local, state, until))?;
    Some(PendingDeletion {
        description: format!(
            "the change of isobar.retention deletes the series whose retention it shortens from {extent}"
        ),
        remaining_ms: settings.retention_delay_ms() - waited,
        remedy: "restoring the previous rules before then keeps them".to_owned(),
    })
}

/// The sealed days from which a pending change of the rules deletes nothing. Finding that out reads each day's index.
#[derive(Default)]
pub(crate) struct UnaffectedDays(Mutex<(SeriesFloors, HashSet<SealedDay>)>);

/// Shard, day and size. The size changes when the day is rewritten.
type SealedDay = (ShardId, i64, u64);

/// False if the current rules keep all stored series that the replaced ones keep, as after a mistyped rule was corrected.
fn rules_may_delete(local: &LocalShards, state: &RetentionState, until: i64) -> bool {
    let in_force = state.series_floors();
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
            if !shard.is_in_file(day) {
                return false;
            }
            let key = (*id, day, shard.day_bytes(day));
            let expired = |floors| shard.expired_bytes(day, floors);
            if !unaffected.contains(&key)
                && matches!((expired(&requested), expired(&in_force)), (Ok(new), Ok(old)) if new == old)
            {
                unaffected.insert(key);
            }
            unaffected.contains(&key)
        };
        shard.days_in_memory().first().is_some_and(|day| *day < until)
            || !shard.data_days().into_iter().filter(|day| *day < until).all(is_unaffected)
    })
}

/// This node's days before `until`, such as `9 days of samples, …`; `None` if it has none.
fn describe_days(local: &LocalShards, state: &RetentionState, until: i64) -> Option<String> {
    let first = day_of(state.floor());
    if !local.context.config.stores {
        return (first < until).then(|| format!("any samples before {}", date(until)));
    }

    let (mut days, _) = sizes(local, first);
    for (_, handle) in local.ready_shards() {
        for day in handle.shard.days_in_memory().range(first..) {
            days.entry(*day).or_insert(0);
        }
    }
    days.retain(|day, _| *day < until);
    Some(format!(
        "{} of samples, {} to {}, about {} on this node",
        count_days(days.len()),
        date(*days.first_key_value()?.0),
        date(*days.last_key_value()?.0),
        rounded(days.values().sum())
    ))
}

fn count_days(count: usize) -> String {
    if count == 1 { "1 day".to_owned() } else { format!("{count} days") }
}

/// An estimate, in whole MiB.
fn rounded(bytes: u64) -> String {
    size::format((bytes >> 20).max(1) << 20)
}
