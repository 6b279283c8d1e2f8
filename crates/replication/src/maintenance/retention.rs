//! Applies retention: the meta group's leader sets the floor (`retention_state`), each node watches its own size, and shard
//! leaders advance their shard's floor.
//!
//! All nodes reject samples older than the record's floor. A shard's own floor hides samples and releases files. It moves by
//! whole days, and only when a day expires, so that hibernating shards are not woken for less.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use model::{Failure, ShardId, size, time};
use storage::{MetaWrite, SelectorTable, Shard};

use super::retention_state::{self, DAY_MS, JITTER_MS, KEY, LEAP_MS, RequestedRetention, RetentionState};
use crate::agreed_time;
use crate::context::Context;
use crate::messages::{Request, Response};
use crate::meta::Cluster;
use crate::meta::settings::{ClusterSettings, DEFAULT_RETENTION_MS, SizeLimit};
use crate::raft::command::Command;
use crate::shard::LocalShards;

/// How long a member may take to say what time it is, or how much it has.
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
    /// The pending deletions that were logged last.
    logged: Vec<String>,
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
        if let Err(failure) = make_room(local, stored, &kept).await {
            tracing::warn!(%failure, "failed to free space for retention-size; will retry");
        }
        self.move_floors(local, &kept).await;
        move_series_floors(local, &kept).await;
        self.log_pending(&pending(local, &cluster.settings, &kept));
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
        let (rules, mut retention) = (agreed_rules(context, cluster), retention_ms(&cluster.settings));
        if let Some(before) = before
            .as_ref()
            .filter(|before| rules.is_none() && retention_state::is_longer(before.retention.value, retention))
        {
            // Rules that are not in force yet may be meant to keep what the shorter default deletes.
            retention = before.retention.value;
        }
        let asked = RequestedRetention {
            // Where nothing comes any more, nothing goes: the newest samples may be those of the day after, not flushed yet.
            now: newest.map_or(time, |day| time.min((day + 2).saturating_mul(DAY_MS))),
            retention,
            limit,
            fits: in_force == Some(limit) || fits(local, cluster, limit).await,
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
        let delay = if before.is_none() && newest.is_none() { 0 } else { asked.delay };
        kept.rules.follow(rules, kept.retention.value, delay, elapsed);
        self.looked = now;
        if let (Some(stored), Some(before)) = (&stored, &before)
            && !kept.differs(before)
            && now.saturating_sub(self.stored) < STORE
        {
            self.kept = Some((stored.clone(), kept));
            return Ok(());
        }
        let new = kept.encode();
        if store(context, stored, new.clone()).await? {
            self.stored = now;
            self.kept = Some((new, kept));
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
            let entry = handle.shard.plan_retention(floor, local.context.clock.now_ms());
            if let Err(failure) = handle.propose(term, entry).await {
                self.searched.remove(&id);
                tracing::warn!(shard = id.0, %failure, "failed to advance the retention floor; will retry");
            }
        }
    }

    /// Logs what is going to be deleted, once.
    fn log_pending(&mut self, pending: &[PendingDeletion]) {
        let what: Vec<String> = pending.iter().map(|deletion| deletion.what.clone()).collect();
        if what == self.logged {
            return;
        }
        pending.iter().for_each(|deletion| tracing::warn!("{}", deletion.text()));
        if pending.is_empty() {
            tracing::info!("retention: no deletion is pending any more");
        }
        self.logged = what;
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
    let floors = kept.rules.floors(kept.now, kept.retention.value);
    for (id, handle) in local.ready_shards().into_iter().filter(|_| context.has_newest_format()) {
        let Some(term) = handle.group.leading() else { continue };
        let entry = handle.shard.plan_series_floors(&floors, context.clock.now_ms());
        if !entry.is_empty()
            && let Err(failure) = handle.propose(term, entry).await
        {
            tracing::warn!(shard = id.0, %failure, "failed to apply the retention rules; will retry");
        }
    }
}

pub(crate) fn ms(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

fn retention_ms(settings: &ClusterSettings) -> i64 {
    settings.retention_ms().unwrap_or(DEFAULT_RETENTION_MS)
}

/// The record as the meta state here has it, with its bytes.
pub(crate) fn stored(context: &Context) -> Option<(Vec<u8>, RetentionState)> {
    let bytes = context.store.meta().get(KEY).ok()??;
    let kept = RetentionState::decode(&bytes)?;
    Some((bytes, kept))
}

/// Whether the cluster has a record of what it keeps, as far as this node knows.
pub(super) fn is_decided(context: &Context) -> bool {
    stored(context).is_some()
}

/// Puts `new` in the place of `old`; whether that was still there.
async fn store(context: &Context, old: Option<Vec<u8>>, new: Vec<u8>) -> Result<bool, Failure> {
    let writes = vec![MetaWrite::Put { key: KEY.to_vec(), value: new }];
    context.command(&Command { expect: vec![(KEY.to_vec(), old)], writes }).await
}

/// Days of which a shard here has data on the disk, ascending.
fn data_days(local: &LocalShards) -> Vec<i64> {
    let shards = local.ready_shards();
    let mut days: Vec<i64> = shards.iter().flat_map(|(_, handle)| handle.shard.data_days()).collect();
    days.sort_unstable();
    days.dedup();
    days
}

/// About how many bytes the data of the days from `first` on takes here, by day, and all together with what is kept beside.
fn sizes(local: &LocalShards, first: i64) -> (BTreeMap<i64, u64>, u64) {
    let (mut days, mut used) = (BTreeMap::new(), 0);
    for (_, handle) in local.ready_shards() {
        used += handle.shard.state_bytes();
        for day in handle.shard.data_days().into_iter().filter(|day| *day >= first) {
            let bytes = handle.shard.day_bytes(day);
            *days.entry(day).or_insert(0) += bytes;
            used += bytes;
        }
    }
    (days, used)
}

/// Whether the data of every node is within the limit; not where one does not say.
async fn fits(local: &LocalShards, cluster: &Cluster, limit: SizeLimit) -> bool {
    let context = &local.context;
    let Some(most) = limit.bytes(context.guard.total()) else { return true };
    if sizes(local, i64::MIN).1 > most {
        return false;
    }
    let request = Request::Size(cluster.map.all_shards());
    let others = cluster.storing().map(|(node, _)| node).filter(|node| *node != context.node);
    let asked = others.map(|node| context.request(node, &request, ANSWER));
    let responses = join_all(asked.collect::<Vec<_>>()).await;
    responses.into_iter().all(|answer| matches!(answer, Ok(Response::Size(bytes)) if bytes <= most))
}

/// The days that go first where this node may keep `most` bytes: the day that they end with (excluded), and what is used now.
/// Today and the newest day stay.
fn too_much(local: &LocalShards, kept: &RetentionState, most: u64) -> Option<(i64, u64)> {
    let (days, used) = sizes(local, day_of(kept.floor()));
    let keep = day_of(kept.now).min(*days.last_key_value()?.0);
    let days: Vec<(i64, u64)> = days.into_iter().collect();
    retention_state::days_over(&days, used, most, keep).map(|until| (until, used))
}

/// Has the oldest days go, on all nodes, while this one's data exceeds the limit in force.
async fn make_room(local: &LocalShards, stored: Vec<u8>, kept: &RetentionState) -> Result<(), Failure> {
    let Some(most) = kept.limit.value.bytes(local.context.guard.total()) else { return Ok(()) };
    let Some((until, used)) = too_much(local, kept, most) else { return Ok(()) };
    let new = RetentionState { cut: until.saturating_mul(DAY_MS), ..kept.clone() };
    // Where it is another record by now, the next look decides anew.
    if store(&local.context, Some(stored), new.encode()).await? {
        let (used, most, until) = (size::format(used), size::format(most), date(until));
        tracing::info!(%used, %most, %until, "this node's data exceeds retention-size; deleting the oldest days");
    }
    Ok(())
}

/// Whether files of the shard may go as its own floor says: not before that was compared with the record.
pub(super) fn may_drop(context: &Context, shard: &Shard) -> bool {
    let floor = shard.floor();
    floor == i64::MIN || stored(context).is_some_and(|(_, kept)| !kept.is_ahead(floor))
}

/// A deletion that waits.
pub(crate) struct PendingDeletion {
    /// Why, and what goes.
    what: String,
    /// In how many ms.
    left: i64,
    /// How it is kept from coming.
    undo: String,
}

impl PendingDeletion {
    fn text(&self) -> String {
        // Seconds are of no use in what is told once.
        let left = if self.left < 120_000 { self.left / 1000 * 1000 } else { self.left / 60_000 * 60_000 };
        format!("{}, in {}; {}", self.what, time::format_duration(left), self.undo)
    }
}

/// All deletions that wait and take anything from this node.
fn pending(local: &LocalShards, settings: &ClusterSettings, kept: &RetentionState) -> Vec<PendingDeletion> {
    let of_rules = kept.rules.pending(kept.retention.value).and_then(|(shortest, waited)| {
        let goes = going(local, kept, day_of(kept.floor_at(kept.now, shortest)))?;
        Some(PendingDeletion {
            what: format!(
                "the change of isobar.retention deletes the series whose retention it shortens from {goes}"
            ),
            left: (settings.retention_delay_ms() - waited).max(0),
            undo: "restoring the previous rules before then keeps them".to_owned(),
        })
    });
    waiting(local, settings, kept).into_iter().chain(of_rules).collect()
}

/// The deletion that settings or clocks ask for and that has to wait, if it takes anything from this node.
pub(crate) fn waiting(
    local: &LocalShards,
    settings: &ClusterSettings,
    kept: &RetentionState,
) -> Option<PendingDeletion> {
    let delay = settings.retention_delay_ms();
    let (retention, limit) = (retention_ms(settings), settings.size_limit());
    if retention != kept.retention.value
        && let Some(goes) = going(local, kept, day_of(kept.floor_at(kept.now, retention)))
    {
        let (new, old) = (time::format_duration(retention), time::format_duration(kept.retention.value));
        // The record may not know of it yet.
        let waited = if kept.retention.next == retention { kept.retention.waited } else { 0 };
        return Some(PendingDeletion {
            what: format!("retention={new} instead of {old} deletes {goes}"),
            left: (delay - waited).max(0),
            undo: format!("`isobar cluster settings retention={old}` before then keeps them"),
        });
    }
    if limit != kept.limit.value
        && let Some(most) = limit.bytes(local.context.guard.total())
        && let Some((until, _)) = too_much(local, kept, most)
        && let Some(goes) = going(local, kept, until)
    {
        let old = kept.limit.value;
        let waited = if kept.limit.next == limit { kept.limit.waited } else { 0 };
        return Some(PendingDeletion {
            what: format!("retention-size={limit} instead of {old} deletes {goes}"),
            left: (delay - waited).max(0),
            undo: format!("`isobar cluster settings retention-size={old}` before then keeps them"),
        });
    }
    if kept.clocks > kept.now.saturating_add(JITTER_MS)
        && let Some(goes) = going(local, kept, day_of(kept.floor_at(kept.clocks, kept.retention.value)))
    {
        let ahead = time::format_duration((kept.clocks - kept.now) / 60_000 * 60_000);
        let retention = time::format_duration(kept.retention.value);
        return Some(PendingDeletion {
            what: format!(
                "the clocks are {ahead} ahead of the time that this cluster has run: with retention={retention} that \
                 deletes {goes}"
            ),
            left: LEAP_MS - kept.waited,
            undo: "correcting the clocks before then, or a longer `isobar cluster settings retention=…`, keeps them"
                .to_owned(),
        });
    }
    None
}

/// What goes from this node where everything before the day `until` does: `9 days of samples, …`; `None` = nothing.
fn going(local: &LocalShards, kept: &RetentionState, until: i64) -> Option<String> {
    let first = day_of(kept.floor());
    let (mut days, _) = sizes(local, first);
    for (_, handle) in local.ready_shards() {
        for day in handle.shard.days_in_memory().range(first..) {
            days.entry(*day).or_insert(0);
        }
    }
    days.retain(|day, _| *day < until);
    let (first, last) = (days.first_key_value()?.0, days.last_key_value()?.0);
    // Whole MiB: it is an estimate.
    let bytes = size::format((days.values().sum::<u64>() >> 20).max(1) << 20);
    let count = match days.len() {
        1 => "1 day".to_owned(),
        count => format!("{count} days"),
    };
    Some(format!("{count} of samples, {} to {}, about {bytes} on this node", date(*first), date(*last)))
}

fn day_of(ms: i64) -> i64 {
    ms.div_euclid(DAY_MS)
}

/// The date of a day.
fn date(day: i64) -> String {
    time::format_rfc3339(day.saturating_mul(DAY_MS)).chars().take(10).collect()
}

/// What an operator should know of retention, a sentence each.
pub(crate) fn notes(local: &LocalShards) -> Vec<String> {
    let context = &local.context;
    let Some((cluster, (_, kept))) = context.cluster.load_full().zip(stored(context)) else {
        return Vec::new();
    };
    let mut notes: Vec<String> =
        pending(local, &cluster.settings, &kept).iter().map(PendingDeletion::text).collect();
    let old = context.members_on_old_format().join(", ");
    if !context.has_newest_format() && !old.is_empty() {
        notes.push(format!("day files and isobar.retention are inactive until these nodes run this version without --storage.format=2: {old}"));
    }
    notes
}

/// What is too old, and how late it is, as the cluster knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetentionHorizon {
    /// Samples before this are refused, ms; `i64::MIN` = none is for its age.
    pub floor: i64,
    /// It was at least this late, ms, when the cluster looked last: within ten minutes. `i64::MIN` = not known.
    pub now: i64,
}
