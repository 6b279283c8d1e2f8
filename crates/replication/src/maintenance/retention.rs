//! Applies retention: the meta group's leader sets the floor (`retention_state`), each node watches
//! its own size (`size_limit`), and shard leaders advance their shard's floor.
//!
//! The floor is the timestamp before which samples have expired. All nodes reject samples older
//! than the floor in the retention record. A shard's own floor hides samples and releases files. It
//! moves by whole days, and only when a day expires, so that hibernating shards are not woken for
//! smaller changes.

use std::collections::BTreeMap;
use std::time::Duration;

use model::{Failure, ShardId, time};
use storage::{SelectorTable, Shard};

use super::retention_record::{self, RETENTION_KEY, load_retention_record};
use super::retention_state::{
    self, DAY_MS, JITTER_MS, RequestedRetention, RetentionState, day_number,
};
use super::size_limit::SizeLimiter;
use super::{cluster_size, retention_report};
use crate::cluster_time;
use crate::context::Context;
use crate::meta::Cluster;
use crate::node::incomplete_restore::fail_if_restore_is_incomplete;
use crate::shard::LocalShards;
use crate::shard::write::ShardHandle;

/// How long a member may take to report its time.
const CLOCK_RPC_TIMEOUT: Duration = Duration::from_secs(1);
/// How often the cluster's retention state is stored when nothing significant has changed.
pub(crate) const PERSIST_INTERVAL: Duration = Duration::from_secs(600);

/// The state that a node keeps between retention checks.
#[derive(Default)]
pub(super) struct RetentionTracker {
    /// The bytes of the stored retention record and the current retention state, cached while this
    /// node leads the meta group.
    leader_state: Option<(Vec<u8>, RetentionState)>,
    last_update: Duration,
    last_persisted: Duration,
    /// For each shard that this node leads, the oldest unexpired day at the last search of the
    /// shard's in-memory head for expired samples. One search per day is enough, because older
    /// samples are rejected from then on.
    searched_before_day: BTreeMap<ShardId, i64>,
    size_limiter: SizeLimiter,
}

impl RetentionTracker {
    /// Runs one retention check: updates the cluster's retention state, enforces the size limit,
    /// updates the retention floors (the times before which samples expire) and reports pending
    /// deletions.
    pub(super) async fn apply_retention(&mut self, local: &LocalShards) {
        let Some(cluster) = local.context.cluster.load_full() else {
            return;
        };
        if let Err(failure) = local.context.record_data_format().await {
            tracing::warn!(error = %failure, "failed to record the cluster's data format; will retry");
        }
        if let Err(failure) = self.update_cluster_retention_state(local, &cluster).await {
            tracing::debug!(error = %failure, "failed to determine the retention floor; no more data is deleted until it succeeds");
        }

        let Some((record, state)) = load_retention_record(&local.context) else {
            return;
        };
        let size = self
            .size_limiter
            .enforce_retention_size_limit(local, record, &state)
            .await;
        self.update_shard_retention_floors(local, &state).await;
        update_series_retention_floors(local, &state).await;
        retention_report::publish_retention_status(local, &cluster.settings, &state, size);
    }

    /// Advances the retention state and stores it if necessary. Does nothing unless this node leads
    /// the meta group.
    async fn update_cluster_retention_state(
        &mut self,
        local: &LocalShards,
        cluster: &Cluster,
    ) -> Result<(), Failure> {
        let context = &local.context;
        let cached = self.leader_state.take();
        if context.meta_group()?.leader_term().is_none() {
            return Ok(());
        }

        let now = context.clock.monotonic_time();
        let stored = context.store.meta_table().get(RETENTION_KEY)?;
        let mut clocks = cluster_time::fetch_peer_times(context, cluster).await;
        clocks.push(context.clock.now_ms());
        let Some(time) = retention_state::time_reached_by_quorum_of_clocks(
            clocks,
            cluster.storage_members().count(),
        ) else {
            return Err(Failure::unavailable(
                "too few members report their time",
                CLOCK_RPC_TIMEOUT,
            ));
        };

        let newest = days_with_data(local).last().copied();
        let previous = match &stored {
            None => None,
            Some(bytes) => Some(RetentionState::decode(bytes).ok_or_else(|| {
                Failure::internal("the retention record is corrupt or from a newer version")
            })?),
        };

        let limit = cluster.settings.size_limit();
        let in_force = previous.as_ref().map(|state| state.limit.value);
        let rules = retention_rules_agreed_by_quorum(context, cluster);
        let mut retention = cluster.settings.retention_or_default();
        if let Some(previous) = previous.as_ref().filter(|previous| {
            rules.is_none()
                && retention_state::is_longer_retention(previous.retention.value, retention)
        }) {
            // Keep the previous, longer default retention until the nodes agree on the retention
            // rules: those rules may be meant to keep samples that the shorter default would
            // delete.
            retention = previous.retention.value;
        }

        let is_new = previous.is_none() && newest.is_none();
        // Retention is counted back from a reference time that is capped at the newest day with
        // data. Importing old days must not move that time below its previous value.
        let previous_now = previous.as_ref().map_or(i64::MIN, |previous| previous.now);
        let requested = RequestedRetention {
            // Cap the time from which retention is counted back at the newest day with data, so
            // that samples stop expiring when ingestion stops. Allow one extra day, because the
            // newest samples may not be flushed yet.
            now: newest.map_or(time, |day| {
                time.min((day + 2).saturating_mul(DAY_MS).max(previous_now))
            }),
            retention,
            limit,
            // The days that a restore has yet to download take no space so far.
            is_within_limit: fail_if_restore_is_incomplete(context).is_ok()
                && (is_new
                    || cluster_size::new_size_limit_deletes_no_data(
                        local,
                        cluster,
                        in_force.unwrap_or_default(),
                    )
                    .await),
            delay: cluster.settings.retention_delay_ms(),
        };

        let mut elapsed = 0;
        let mut state = match (cached, &previous) {
            (Some((cached_record, mut state)), Some(_))
                if Some(&cached_record) == stored.as_ref() =>
            {
                elapsed = duration_to_saturating_ms(now.saturating_sub(self.last_update));
                state.update_retention_time_and_settings(&requested, elapsed);
                state
            }
            (_, Some(previous)) => {
                let mut state = previous.clone();
                state.resume_from_stored_retention_state(
                    requested.now,
                    duration_to_saturating_ms(PERSIST_INTERVAL) + JITTER_MS,
                );
                state.update_retention_time_and_settings(&requested, 0);
                state
            }
            // No retention state is stored yet. Existing samples prove that the current time has
            // reached the newest day with data.
            (_, None) => RetentionState::new(
                &requested,
                newest.map(|day| (day + 1).saturating_mul(DAY_MS)),
            ),
        };

        // Retention rules apply without delay in a new cluster, which has no data to lose.
        let delay = if is_new { 0 } else { requested.delay };
        state.update_retention_rules(rules, delay, elapsed);
        self.last_update = now;

        if let (Some(stored), Some(previous)) = (&stored, &previous)
            && !state.differs_enough_to_persist(previous)
            && now.saturating_sub(self.last_persisted) < PERSIST_INTERVAL
        {
            self.leader_state = Some((stored.clone(), state));
            return Ok(());
        }
        if retention_record::compare_and_swap_retention_record(context, stored, &state).await? {
            self.last_persisted = now;
            self.leader_state = Some((state.encode(), state));
        }
        Ok(())
    }

    /// Updates the retention floor (the time before which samples expire) of each shard that this
    /// node leads, to match the cluster's retention state.
    async fn update_shard_retention_floors(&mut self, local: &LocalShards, state: &RetentionState) {
        let first_day = day_number(state.retention_floor());
        let floor = if state.retention_floor() == i64::MIN {
            i64::MIN
        } else {
            first_day.saturating_mul(DAY_MS)
        };

        for (id, handle) in local.ready_shards() {
            let Some(term) = handle.group.leader_term() else {
                self.searched_before_day.remove(&id);
                continue;
            };

            let current_floor = handle.shard.retention_floor();
            let is_old = |day: Option<&i64>| day.is_some_and(|day| *day < first_day);
            let has_expired_day = floor > current_floor
                && (is_old(handle.shard.stored_days().first())
                    || self.searched_before_day.insert(id, first_day) != Some(first_day)
                        && is_old(handle.shard.days_with_samples_in_memory().first()));
            if !has_expired_day && !state.is_retention_floor_too_high(current_floor) {
                continue;
            }

            if floor < current_floor {
                let from = time::format_rfc3339(current_floor);
                let to = time::format_rfc3339(floor);
                tracing::warn!(shard = id.0, %from, %to, "the retention floor was ahead of the cluster's time and settings; lowering it");
            }
            let moved = async {
                if floor < current_floor {
                    delete_expired_samples(&local.context, &handle, term).await?;
                }
                handle
                    .propose_maintenance_entry(
                        term,
                        handle
                            .shard
                            .build_retention_floor_entry(floor, local.context.clock.now_ms()),
                    )
                    .await
            };
            if let Err(failure) = moved.await {
                self.searched_before_day.remove(&id);
                tracing::warn!(shard = id.0, error = %failure, "failed to advance the retention floor; will retry");
            }
        }
    }
}

/// Returns this node's retention rules if a quorum of the storage nodes has the same rules.
fn retention_rules_agreed_by_quorum(context: &Context, cluster: &Cluster) -> Option<SelectorTable> {
    let rules = context.retention_rules.lock().clone();
    let same = cluster
        .storage_members()
        .filter(|(_, member)| member.has_retention_rules(&rules))
        .count();
    (same * 2 > cluster.storage_members().count()).then_some(rules)
}

/// Updates the per-series retention cutoffs of the shards that this node leads, to match the
/// retention rules.
async fn update_series_retention_floors(local: &LocalShards, state: &RetentionState) {
    let context = &local.context;
    let floors = state.per_series_retention_floors();
    for (id, handle) in local.ready_shards() {
        let Some(term) = handle.group.leader_term() else {
            continue;
        };
        let moved = async {
            if handle.shard.would_lower_retention_floors(&floors) {
                delete_expired_samples(context, &handle, term).await?;
            }
            handle
                .propose_maintenance_entry(
                    term,
                    handle
                        .shard
                        .build_per_series_retention_entry(&floors, context.clock.now_ms()),
                )
                .await
        };
        if let Err(failure) = moved.await {
            tracing::warn!(shard = id.0, error = %failure, "failed to apply the retention rules; will retry");
        }
    }
}

/// Permanently deletes a shard's expired samples before its retention floor (the expiry cutoff) is
/// lowered, because some replicas may have removed them already and others not. Does nothing for a
/// shard with a single replica, which can make its remaining expired samples visible again.
async fn delete_expired_samples(
    context: &Context,
    handle: &ShardHandle,
    term: u64,
) -> Result<(), Failure> {
    let shard = &handle.shard;
    if context
        .cluster_state()?
        .replicas
        .get(&shard.id())
        .is_some_and(|replicas| replicas.len() == 1)
    {
        return Ok(());
    }
    // A replica could not find the expired series of a pending day.
    fail_if_restore_is_incomplete(context)?;
    for floor in shard.distinct_retention_floors() {
        handle
            .propose_maintenance_entry(
                term,
                shard.build_delete_expired_samples_entry(floor, context.clock.now_ms()),
            )
            .await?;
    }
    Ok(())
}

pub(crate) fn duration_to_saturating_ms(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

/// Returns whether this node's replica of the meta group stores the cluster's retention state.
pub(super) fn has_stored_cluster_retention_state(context: &Context) -> bool {
    load_retention_record(context).is_some()
}

/// Returns the days for which any local shard has data on disk, in ascending order.
fn days_with_data(local: &LocalShards) -> Vec<i64> {
    let shards = local.ready_shards();
    let mut days: Vec<i64> = shards
        .iter()
        .flat_map(|(_, handle)| handle.shard.stored_days())
        .collect();
    days.sort_unstable();
    days.dedup();
    days
}

/// Returns whether the shard's expired files may be deleted, which requires that the shard's
/// retention cutoff is not later than the cluster-wide retention allows.
pub(super) fn may_delete_shard_files_past_retention(context: &Context, shard: &Shard) -> bool {
    let floor = shard.retention_floor();
    floor == i64::MIN
        || load_retention_record(context)
            .is_some_and(|(_, state)| !state.is_retention_floor_too_high(floor))
}

/// The cluster's retention cutoff (`floor`), before which samples have expired, and the time from
/// which it was computed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetentionHorizon {
    /// Samples before this time are rejected, in ms; `i64::MIN` = no sample is too old.
    pub floor: i64,
    /// A lower bound of the time in ms of the cluster's last retention check, which was at most ten
    /// minutes ago; `i64::MIN` = unknown.
    pub now: i64,
}
