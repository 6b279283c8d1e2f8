//! Withdraws corrupt replicas. Their node gets new replicas with new ids, which are rebuilt from peers.
//!
//! | corrupt | withdrawn |
//! |---|---|
//! | a day file that another replica has intact | nothing; the file is fetched (`shard::file_repair`) |
//! | a shard's Raft entries, votes, pages or records; samples unlike a quorum's | that replica; the node keeps running |
//! | a database block or missing file, the whole WAL, the meta group's log | all replicas; the node restarts without that part |
//!
//! A replica that lost a vote or an entry must not continue under its id, and one that diverged is no source for repair. A
//! corrupt replica stays, and is reported, while the other replicas would not suffice without it. It is deleted only
//! after its replacement has arrived.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use model::{NodeId, ReplicaId, ShardId};
use storage::Shard;
use storage::log::{GroupId, LogError};
use tokio::time::Instant;

use super::{CHECK_INTERVAL, Membership, fetch_state};
use crate::ReplicationError;
use crate::context::{COMMITTED_ANSWER, Context};
use crate::data_dir::MembershipState;
use crate::data_dir::corruption::{DataDirPart, KnownPeers};
use crate::messages::status::OwnStatus;
use crate::messages::{Request, Response};
use crate::meta::{self, Cluster};
use crate::raft::log_store::place;
use crate::raft::target::Target;
use crate::shard::{LocalShards, ShardState, file_repair};

/// Between two looks.
const LOOK: Duration = Duration::from_secs(1);
/// Between two looks for a change that was just made.
const STEP: Duration = Duration::from_millis(50);
/// How long a leadership may take to change hands.
const TRANSFER: Duration = Duration::from_secs(3);

/// The backoff after a failed transfer, as a multiple of the time that it took.
const BACKOFF_FACTOR: u32 = 4;
const MAX_BACKOFF: Duration = Duration::from_secs(60);

type Statuses = BTreeMap<NodeId, OwnStatus>;

/// Why the copy of `shard` on `node` cannot go now, if it cannot: the others must be a majority without it.
fn needs(cluster: &Cluster, told: &Statuses, shard: ShardId, node: NodeId) -> Option<String> {
    let is_well = |replica: ReplicaId, on: NodeId| {
        let view = told.get(&on).and_then(|own| own.replicas.get(&replica.0));
        view.is_some_and(|view| view.ready && view.votes && !view.failed)
    };
    let others: Vec<_> = cluster.staying(shard).filter(|(_, placed)| placed.node != node).collect();
    if others.is_empty() {
        let how = "`isobar tsdb salvage` recovers the intact data of a stopped node";
        return Some(format!("shard {shard} has no other replica; {how}, or restore a snapshot"));
    }
    let is_learner = |replica: ReplicaId, on: NodeId| {
        told.get(&on).is_some_and(|own| own.replicas.get(&replica.0).is_none_or(|view| !view.votes))
    };
    if others.iter().all(|(replica, placed)| is_learner(*replica, placed.node)) {
        return Some(format!(
            "the new replicas of shard {shard} have no data yet, and none can be built from a corrupt one: if that lasts, \
             stop this node and run `isobar tsdb salvage`, which gives up only the unreadable data"
        ));
    }
    let well = others.iter().filter(|(replica, placed)| is_well(*replica, placed.node)).count();
    (well * 2 <= others.len() + 1)
        .then(|| format!("too few other replicas of shard {shard} are healthy: {well} of {}", others.len()))
}

/// The same of all copies of a node, and of its vote in the meta group.
pub(super) async fn needs_any(local: &LocalShards, cluster: &Cluster, node: NodeId) -> Option<String> {
    let told = local.statuses().await;
    let here = cluster.replicas_on(node);
    let of_shards = here.iter().filter(|(.., placed)| !placed.leaving);
    if let Some(why) = of_shards.filter_map(|(shard, ..)| needs(cluster, &told, *shard, node)).next() {
        return Some(why);
    }
    let others = cluster.storing().filter(|(other, _)| *other != node);
    let answer = others.filter(|(other, _)| told.contains_key(other)).count();
    (answer * 2 <= cluster.storing().count()).then(|| "too few other nodes respond".to_owned())
}

/// What others have, for the next start of this node.
pub(super) fn others(cluster: &Cluster, node: NodeId) -> KnownPeers {
    let enough = |shard| cluster.staying(shard).filter(|(_, placed)| placed.node != node).count() >= 2;
    let others = cluster.storing().filter(|(other, _)| *other != node);
    let addresses: Vec<String> = others.map(|(_, member)| member.address.clone()).collect();
    let have_all = addresses.len() >= 2 && cluster.replicas_on(node).iter().all(|(shard, ..)| enough(*shard));
    KnownPeers { have_all, addresses }
}

/// Looks for damage that was met, until the node stops.
pub(crate) fn start(membership: &Arc<Membership>) {
    let membership = Arc::clone(membership);
    membership.context.raft.data.clone().spawn(async move {
        while !membership.is_over() {
            tokio::time::sleep(LOOK).await;
            // Nodes that were declared lost may still form a quorum among themselves, and notice nothing else.
            if let Some(reason) = membership.local.connectivity.removal.get() {
                return membership.shut_out(reason.clone());
            }

            let started = Instant::now();
            let healed = membership.context.metrics.healed.get();
            look(&membership).await;

            let local = &membership.local;
            if local.context.metrics.healed.get() == healed && !local.damages.all().is_empty() {
                tokio::time::sleep((started.elapsed() * BACKOFF_FACTOR).min(MAX_BACKOFF)).await;
            }
        }
    });
}

async fn look(membership: &Arc<Membership>) {
    let (context, local) = (&membership.context, &membership.local);
    let Some(cluster) = context.cluster.load_full() else { return };
    for (_, group) in context.running_shards() {
        if let Target::Shard(shard) = group.target() {
            repair_day_files(local, group.id.0, shard).await;
        }
    }
    local.damages.retain(|replica| !cluster.is_gone(ReplicaId(replica)));
    let damaged = local.damages.all();
    context.metrics.damaged.set(i64::try_from(damaged.len()).unwrap_or(i64::MAX));
    if let Some(reason) = context.store.damage() {
        return start_without(local, &cluster, &reason).await;
    }
    if damaged.is_empty() || context.failure().is_some() {
        return;
    }
    let told = local.statuses().await;
    // One at a time: what the next may do depends on it.
    for (replica, damaged) in damaged {
        match step_out(membership, &cluster, &told, ReplicaId(replica), damaged.shard).await {
            Ok(()) => {
                tracing::warn!(shard = damaged.shard.0, replica, reason = %damaged.reason, "removed a corrupt replica; rebuilding it from other nodes");
                context.metrics.healed.inc();
                return;
            }
            Err(why) => local.damages.wait(Some(replica), &damaged.reason, why),
        }
    }
}

/// Records the corruption that a replica has found, and replaces the day files that another replica has intact.
async fn repair_day_files(local: &LocalShards, replica: u64, shard: &Arc<Shard>) {
    let context = &local.context;
    if let Some(reason) = shard.corrupt_record() {
        local.damages.note(replica, shard.id(), &reason);
    }

    for file in shard.corrupt_day_files() {
        local.damages.note_file(replica, shard.id(), Some(&file.reason));
        let reachable = context.reached();
        let mut sources = context.nodes_of(shard.id());
        sources.retain(|node| reachable.contains(node));

        match file_repair::repair(context, shard, &file, &sources).await {
            Ok(()) => {
                tracing::warn!(reason = %file.reason, "replaced a corrupt day file with that of another replica");
                context.metrics.healed.inc();
            }
            // The whole replica is rebuilt instead, which reports what it waits for.
            Err(failure) => tracing::debug!(reason = %file.reason, %failure, "failed to fetch a day file"),
        }
    }

    if shard.corrupt_day_files().is_empty() {
        local.damages.note_file(replica, shard.id(), None);
    }
}

/// Has the node start again without its database, as soon as others are enough without it.
async fn start_without(local: &LocalShards, cluster: &Cluster, reason: &str) {
    let context = &local.context;
    if context.starts_again.borrow().is_some() {
        return;
    }
    let waits = match needs_any(local, cluster, context.node).await {
        Some(why) => Some(why),
        None => {
            context.folder.note_damage(DataDirPart::Database, reason).err().map(|error| error.to_string())
        }
    };
    match waits {
        Some(why) => local.damages.wait(None, reason, why),
        None => drop(context.starts_again.send_replace(Some(reason.to_owned()))),
    }
}

/// Treats a database whose cluster state is unreadable at startup like one that fails to open: it is set aside if other nodes
/// have all its data.
pub(super) fn restart_if_database_is_corrupt(context: &Context, error: &ReplicationError) {
    let Some(reason) = context.store.damage().filter(|_| context.folder.may_heal(error)) else { return };

    match context.folder.note_damage(DataDirPart::Database, &reason) {
        Ok(()) => drop(context.starts_again.send_replace(Some(reason))),
        Err(error) => tracing::error!(%error, "failed to record the corruption of the database"),
    }
}

/// Gives this node a new copy in the place of a damaged one; why not yet is the error.
async fn step_out(
    membership: &Arc<Membership>,
    cluster: &Arc<Cluster>,
    told: &Statuses,
    replica: ReplicaId,
    shard: ShardId,
) -> Result<(), String> {
    let context = &membership.context;
    let intact = cluster.replicas.get(&shard).into_iter().flatten().filter(|(id, placed)| {
        let status = told.get(&placed.node).filter(|status| !status.corrupt.contains(&shard));
        status.and_then(|status| status.replicas.get(&id.0)).is_some_and(|view| view.ready && !view.failed)
    });
    let intact: BTreeMap<u64, NodeId> = intact.map(|(id, placed)| (id.0, placed.node)).collect();

    // This comes first: new replicas are built from the leader, and this one may have to wait for them.
    let group = context.groups.read().get(&replica.0).cloned();
    if let Some(group) = group
        && let Some(to) = group.successor(|id| intact.contains_key(&id))
    {
        group.transfer(to, TRANSFER).await.map_err(|failure| failure.to_string())?;
    }

    if cluster.staying(shard).all(|(id, _)| id != replica) {
        return Err("it is leaving this node".to_owned());
    }
    if let Some(why) = needs(cluster, told, shard, context.node) {
        return Err(why);
    }
    fetch_state::prefetch(context, shard, intact.into_values().collect()).await?;

    // The transfer may have taken hours.
    let cluster = context.cluster().map_err(|failure| failure.to_string())?;
    if let Some(why) = needs(&cluster, &membership.local.statuses().await, shard, context.node) {
        return Err(why);
    }
    let command = meta::renew_replica(&cluster, shard, replica).ok_or("it is leaving this node")?;
    if !context.command(&command).await.map_err(|failure| failure.to_string())? {
        return Err("the cluster state has just changed".to_owned());
    }
    // Before this node knows of the new copy, the damaged one would be started again.
    while !context.is_gone(replica) && !membership.is_over() {
        tokio::time::sleep(STEP).await;
    }
    // One that is open is closed and deleted by `leave`, after which the new one starts.
    if !context.store.open_replicas().contains(&(shard, replica)) {
        membership.start_in_place(shard);
    }
    Ok(())
}

impl Membership {
    /// Starts the copy that the meta state names in the place of one that could not start.
    fn start_in_place(self: &Arc<Self>, shard: ShardId) {
        {
            let mut shards = self.local.shards.write();
            if matches!(shards.get(&shard), Some(ShardState::Failed(_)))
                && !self.leaving.lock().contains(&shard)
            {
                shards.remove(&shard);
            }
        }
        if let Some(cluster) = self.context.cluster.load_full() {
            self.start_replicas(&cluster);
        }
    }
}

/// What is damaged of this node so that none of its replicas may go on, if something is and others have it all.
pub(super) fn damage_of(context: &Context, meta_replica: u64) -> Result<Option<String>, ReplicationError> {
    if let Some(why) = context.folder.damage()? {
        return Ok(Some(why));
    }
    if !context.folder.others().have_all {
        return Ok(None);
    }
    let group = GroupId(meta_replica);
    let durable = Target::Meta(Arc::clone(&context.store)).durable()?.last.map(|last| place(&last));
    let mut state = context.log.state(group);
    if let (Err(LogError::Damaged { .. }), Some(durable)) = (&state, durable) {
        // What is damaged may lie below what is stored.
        context.log.purge_wait(group, durable)?;
        state = context.log.state(group);
    }
    match state {
        Err(error @ LogError::Damaged { .. }) => Ok(Some(error.to_string())),
        Ok(state) if state.last.map(|last| last.index) < durable.map(|durable| durable.index) => {
            Ok(Some("the WAL lacks entries that were stored".to_owned()))
        }
        _ => Ok(None),
    }
}

/// Gets new replicas for this node, before any of the old ones runs.
pub(super) async fn rejoin(
    membership: &Arc<Membership>,
    meta_replica: u64,
    why: String,
) -> Result<(), ReplicationError> {
    let context = &membership.context;
    tracing::error!(%why, "data of this node is corrupt; rebuilding its replicas from other nodes with new IDs");
    *membership.renewed.lock() = Some(format!("data of this node was corrupt ({why})"));
    membership.known.lock().extend(context.folder.others().addresses);
    let (candidate, facts) = (context.candidate(), context.facts());
    let request = Request::Renew { candidate, facts, meta_replica, damaged: true };
    let mut waits = "no other node has responded yet".to_owned();
    while !membership.is_over() {
        membership.greet().await;
        for node in context.peers.nodes().into_iter().filter(|node| *node != context.node) {
            match context.request(node, &request, COMMITTED_ANSWER).await {
                Ok(Response::Joined { cluster_id, meta_replica, members }) => {
                    context.introduce(&members);
                    membership.set_standing(MembershipState::Member { cluster_id, meta_replica }).await?;
                    context.metrics.healed.inc();
                    return context.folder.end_damage();
                }
                Ok(Response::Removed(reason)) => membership.shut_out(reason),
                Ok(Response::Refused(reason)) => waits = reason,
                Ok(other) => tracing::warn!(?other, "unexpected response to a request for new replicas"),
                Err(failure) => tracing::info!(%failure, "no new replicas for this node yet"),
            }
        }
        if !membership.is_over() {
            membership.wait_for(format!(
                "data of this node is corrupt ({why}), and other nodes must assign it new replicas: {waits}"
            ));
            tokio::time::sleep(CHECK_INTERVAL * 3).await;
        }
    }
    Ok(())
}

/// Once all copies here are there: deletes what was damaged.
pub(super) fn tidy(context: &Context) {
    if context.stopping.load(Ordering::Relaxed) || !matches!(context.folder.damage(), Ok(None)) {
        return;
    }
    if let Err(error) = context.folder.remove_aside() {
        tracing::warn!(%error, "failed to delete the corrupt part of the data directory");
    }
}

#[cfg(test)]
mod tests {
    use model::seam::ReplicaView;

    use super::*;
    use crate::meta::tests::cluster_of;

    #[test]
    fn a_copy_goes_only_where_the_others_are_a_majority() {
        let cluster = cluster_of(3, 3);
        let node = NodeId(100);
        let shard = cluster.map.all_shards()[0];
        let well = |nodes: &[u64]| -> Statuses {
            let placed = cluster.staying(shard).filter(|(_, placed)| nodes.contains(&placed.node.0));
            let view = ReplicaView { ready: true, votes: true, ..ReplicaView::default() };
            let own = |replica: ReplicaId| OwnStatus {
                replicas: BTreeMap::from([(replica.0, view)]),
                ..OwnStatus::default()
            };
            placed.map(|(replica, placed)| (placed.node, own(replica))).collect()
        };
        assert_eq!(needs(&cluster, &well(&[100, 200, 300]), shard, node), None);
        assert!(needs(&cluster, &well(&[100, 200]), shard, node).unwrap().contains("1 of 2"));
        assert!(others(&cluster, node).have_all && others(&cluster, node).addresses.len() == 2);
        let alone = cluster_of(3, 1);
        let owner = alone.replicas[&shard].values().next().unwrap().node;
        assert!(needs(&alone, &well(&[100, 200, 300]), shard, owner).unwrap().contains("no other replica"));
        assert!(!others(&alone, owner).have_all);
    }
}
