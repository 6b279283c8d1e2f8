//! Applies retention: the meta group's leader sets the floor (`retention_state`), each node watches its own size
//! (`size_limit`), and shard leaders advance their shard's floor.
//!
//! All nodes reject samples older than the record's floor. A shard's own floor hides samples and releases files. It moves by
//! whole days, and only when a day expires, so that hibernating shards are not woken for less.

use std::collections::BTreeMap;
use std::time::Duration;

use model::{Failure, ShardId, time};
use storage::{SelectorTable, Shard};

use super::retention_record::{self, KEY, stored};
use super::retention_state::{self, DAY_MS, JITTER_MS, RequestedRetention, RetentionState, day_of};
use super::size_limit::SizeLimiter;
use super::{cluster_size, retention_report};
use crate::agreed_time;
use crate::context::Context;
use crate::meta::Cluster;
use crate::shard::LocalShards;
use crate::shard::write::ShardHandle;

/// How long a member may take to report its time.
const ANSWER: Duration = Duration::from_secs(1);
/// How often the record is stored while nothing else makes it worth it.
pub(crate) const STORE: Duration = Duration::from_secs(600);

/// What a node remembers of retention between two looks.
#[derive(Default)]
pub(super) struct RetentionTracker {
    /// As the leader of the meta group: the record as it is stored, and as it is now.
    kept: Option<(Vec<u8>, RetentionState)>,
    looked: Duration,
    stored: Duration,
    /// By shard that is led here: the first day that is kept, when memory was last searched for samples from before it. None come
    /// later, since they are refused.
    searched: BTreeMap<ShardId, i64>,
    size_limiter: SizeLimiter,
}

impl RetentionTracker {
    /// Looks at what should be kept, and sees to it.
    pub(super) async fn look(&mut self, local: &LocalShards) {
        let Some(cluster) = local.context.cluster.load_full() else { return };
        if let Err(failure) = local.context.follow_format().await {
            tracing::warn!(%failure, "failed to switch to the newest data format; will retry");
        }
        if let Err(failure) = self.decide(local, &cluster).await {
            tracing::debug!(%failure, "failed to determine the retention floor; no more data is deleted until it succeeds");
        }
        let Some((stored, kept)) = stored(&local.context) else { return };
        let size = self.size_limiter.enforce(local, stored, &kept).await;
        self.move_floors(local, &kept).await;
        move_series_floors(local, &kept).await;
        retention_report::publish(local, &cluster.settings, &kept, size);
    }

    /// As the leader of the meta group: goes on with the record.
    async fn decide(&mut self, local: &LocalShards, cluster: &Cluster) -> Result<(), Failure> {
        let context = &local.context;
        let known = self.kept.take();
        if context.meta_group()?.leading().is_none() {
            return Ok(());
        }
        let now = context.clock.monotonic();
        let stored = context.store.meta().get(KEY)?;
        let mut clocks = agreed_time::others(context, cluster).await;
        clocks.push(context.clock.now_ms());
        let Some(time) = retention_state::majority(clocks, cluster.storing().count()) else {
            return Err(Failure::unavailable("too few members report their time", ANSWER));
        };
        let newest = data_days(local).last().copied();
        let before = match &stored {
            None => None,
            Some(bytes) => Some(RetentionState::decode(bytes).ok_or_else(|| {
                Failure::internal("the retention record is corrupt or from a newer version")
            })?),
        };
        let limit = cluster.settings.size_limit();
        let in_force = before.as_ref().map(|kept| kept.limit.value);
        let (rules, mut retention) =
            (agreed_rules(context, cluster), cluster.settings.retention_or_default());
        if let Some(before) = before
            .as_ref()
            .filter(|before| rules.is_none() && retention_state::is_longer(before.retention.value, retention))
        {
            // Rules that are not in force yet may be meant to keep what the shorter default deletes.
            retention = before.retention.value;
        }
        let is_new = before.is_none() && newest.is_none();
        // An import of old days does not turn the time back.
        let reached = before.as_ref().map_or(i64::MIN, |before| before.now);
        let asked = RequestedRetention {
            // Where nothing comes any more, nothing goes: the newest samples may be those of the day after, not flushed yet.
            now: newest.map_or(time, |day| time.min((day + 2).saturating_mul(DAY_MS).max(reached))),
            retention,
            limit,
            fits: is_new || cluster_size::fits(local, cluster, in_force.unwrap_or_default()).await,
            delay: cluster.settings.retention_delay_ms(),
        };
        let mut elapsed = 0;
        let mut kept = match (known, &before) {
            (Some((of, mut kept)), Some(_)) if Some(&of) == stored.as_ref() => {
                elapsed = ms(now.saturating_sub(self.looked));
                kept.follow(&asked, elapsed);
                kept
            }
            (_, Some(before)) => {
                let mut kept = before.clone();
                kept.resume(asked.now, ms(STORE) + JITTER_MS);
                kept.follow(&asked, 0);
                kept
            }
            // Data up to a day shows that it was that day.
            (_, None) => RetentionState::new(&asked, newest.map(|day| (day + 1).saturating_mul(DAY_MS))),
        };
        // A new cluster has nothing to lose.
        let delay = if is_new { 0 } else { asked.delay };
        kept.follow_rules(rules, delay, elapsed);
        self.looked = now;
        if let (Some(stored), Some(before)) = (&stored, &before)
            && !kept.differs(before)
            && now.saturating_sub(self.stored) < STORE
        {
            self.kept = Some((stored.clone(), kept));
            return Ok(());
        }
        if retention_record::replace(context, stored, &kept).await? {
            self.stored = now;
            self.kept = Some((kept.encode(), kept));
        }
        Ok(())
    }

    /// As the leader of shards: has their floors follow the record.
    async fn move_floors(&mut self, local: &LocalShards, kept: &RetentionState) {
        let first = day_of(kept.floor());
        let floor = if kept.floor() == i64::MIN { i64::MIN } else { first.saturating_mul(DAY_MS) };
        for (id, handle) in local.ready_shards() {
            let Some(term) = handle.group.leading() else {
                self.searched.remove(&id);
                continue;
            };
            let now = handle.shard.floor();
            let is_old = |day: Option<&i64>| day.is_some_and(|day| *day < first);
            let goes = floor > now
                && (is_old(handle.shard.data_days().first())
                    || self.searched.insert(id, first) != Some(first)
                        && is_old(handle.shard.days_in_memory().first()));
            if !goes && !kept.is_ahead(now) {
                continue;
            }
            if floor < now {
                let (from, to) = (time::format_rfc3339(now), time::format_rfc3339(floor));
                tracing::warn!(shard = id.0, %from, %to, "the retention floor was ahead of the cluster's time and settings; lowering it");
            }
            let moved = async {
                if floor < now {
                    delete_expired(&local.context, &handle, term).await?;
                }
                handle.propose(term, handle.shard.plan_retention(floor, local.context.clock.now_ms())).await
            };
            if let Err(failure) = moved.await {
                self.searched.remove(&id);
                tracing::warn!(shard = id.0, %failure, "failed to advance the retention floor; will retry");
            }
        }
    }
}

/// This node's retention rules, if most storage nodes have the same and the data format allows them.
fn agreed_rules(context: &Context, cluster: &Cluster) -> Option<SelectorTable> {
    let rules = context.retention_rules.lock().clone();
    let same = cluster.storing().filter(|(_, member)| member.has_rules(&rules)).count();
    (same * 2 > cluster.storing().count() && (rules.0.is_empty() || context.has_newest_format()))
        .then_some(rules)
}

/// As the leader of shards: has the floors of their series follow the rules.
async fn move_series_floors(local: &LocalShards, kept: &RetentionState) {
    let context = &local.context;
    let floors = kept.series_floors();
    for (id, handle) in local.ready_shards().into_iter().filter(|_| context.has_newest_format()) {
        let Some(term) = handle.group.leading() else { continue };
        let moved = async {
            if handle.shard.may_lower_floors(&floors) {
                delete_expired(context, &handle, term).await?;
            }
            handle.propose(term, handle.shard.plan_series_floors(&floors, context.clock.now_ms())).await
        };
        if let Err(failure) = moved.await {
            tracing::warn!(shard = id.0, %failure, "failed to apply the retention rules; will retry");
        }
    }
}

/// Makes expiry final before a floor is lowered, because some replicas may have removed the samples and others not. A shard's
/// only replica can reveal those that it still has.
async fn delete_expired(context: &Context, handle: &ShardHandle, term: u64) -> Result<(), Failure> {
    let shard = &handle.shard;
    if context.cluster()?.replicas.get(&shard.id()).is_some_and(|replicas| replicas.len() == 1) {
        return Ok(());
    }
    for floor in shard.distinct_floors() {
        handle.propose(term, shard.plan_delete_expired(floor, context.clock.now_ms())).await?;
    }
    Ok(())
}

pub(crate) fn ms(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

/// Whether the cluster has a record of what it keeps, as far as this node knows.
pub(super) fn is_decided(context: &Context) -> bool {
    stored(context).is_some()
}

/// Days of which a shard here has data on the disk, ascending.
fn data_days(local: &LocalShards) -> Vec<i64> {
    let shards = local.ready_shards();
    let mut days: Vec<i64> = shards.iter().flat_map(|(_, handle)| handle.shard.data_days()).collect();
    days.sort_unstable();
    days.dedup();
    days
}

/// Whether files of the shard may go as its own floor says: not before that was compared with the record.
pub(super) fn may_drop(context: &Context, shard: &Shard) -> bool {
    let floor = shard.floor();
    floor == i64::MIN || stored(context).is_some_and(|(_, kept)| !kept.is_ahead(floor))
}

/// What is too old, and how late it is, as the cluster knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetentionHorizon {
    /// Samples before this are refused, ms; `i64::MIN` = none is for its age.
    pub floor: i64,
    /// It was at least this late, ms, when the cluster looked last: within ten minutes. `i64::MIN` = not known.
    pub now: i64,
}
