//! Reconciles the members, voters and leaders of the groups that this node leads with the meta state.
//!
//! Level-triggered: every half second a group's leader compares and makes one change. The meta group's leader also places
//! missing replicas and schedules moves (`moves`). A shard's voters change once, when all its new replicas have caught up; a
//! leaving leader hands over first. Leaderships are balanced: a node that leads more groups than another could transfers one
//! at a time, infrequently. A node that is stopping or whose WAL has failed transfers all of them. A node with a full disk
//! transfers those for which another node has space, and receives none until it has space again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use model::{Failure, NodeId, ReplicaId, ShardId};
use topology::replicas::{meta_voters, next_transfer};

use crate::context::Context;
use crate::error::RETRY;
use crate::messages::Response;
use crate::meta::{self, Cluster, PlacedReplica};
use crate::node::moves::Mover;
use crate::raft::group::Group;
use crate::raft::types::Peer;
use crate::shard::LocalShards;
use crate::shard::leader::transfer_led;

/// Between two looks.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Looks in a row that must find a node silent before it is forgotten.
const SILENT: u32 = 4;
/// Between two leaderships that this node hands over for balance.
const BALANCE: Duration = Duration::from_secs(5);
/// How long a leadership may take to change hands.
const TRANSFER: Duration = Duration::from_secs(3);

/// Brings the groups that this node leads to what the meta state says, until the node stops.
pub(crate) fn start(local: &Arc<LocalShards>) {
    let local = Arc::clone(local);
    local.context.raft.data.clone().spawn(async move {
        let mut balanced = local.context.clock.monotonic();
        let (mut silent, mut mover) = (BTreeMap::new(), Mover::default());
        while !local.context.stopping.load(Ordering::Relaxed) {
            tokio::time::sleep(CHECK_INTERVAL).await;
            if local.context.log.failure().is_some() {
                // Nothing can be stored here any more, but a leader that appends nothing would not notice: others lead.
                hand_over_all(&local).await;
                continue;
            }
            if local.context.guard.is_full() && local.context.leads() {
                let able = local.able(true).await;
                hand_over(&local.context, |replica| able.contains(&replica)).await;
            }
            let Some(cluster) = local.context.cluster.load_full() else { continue };
            silent = count_silent(&local.context, &cluster, &silent);
            if let Err(failure) = look(&local, &cluster, &silent, &mut mover).await {
                tracing::info!(%failure, "a Raft group does not match the cluster state yet");
            }
            let now = local.context.clock.monotonic();
            if now.saturating_sub(balanced) >= BALANCE {
                balanced = now;
                if !local.context.guard.is_full()
                    && let Err(failure) = balance(&local).await
                {
                    tracing::info!(%failure, "failed to transfer leadership");
                }
            }
        }
    });
}

/// How many looks in a row each member has been silent for too long. They are counted: a process that was
/// frozen first hears what the others have to say.
fn count_silent(
    context: &Context,
    cluster: &Cluster,
    before: &BTreeMap<NodeId, u32>,
) -> BTreeMap<NodeId, u32> {
    let config = &context.config;
    let limit = |stores| if stores { config.repair_after } else { config.storeless_lease };
    let members = cluster.members.iter().filter(|(node, _)| **node != context.node);
    members
        .filter(|(node, member)| context.peers.silence(**node) >= limit(member.stores()))
        .map(|(node, _)| (*node, before.get(node).map_or(1, |count| count + 1)))
        .collect()
}

async fn look(
    local: &LocalShards,
    cluster: &Cluster,
    silent: &BTreeMap<NodeId, u32>,
    mover: &mut Mover,
) -> Result<(), Failure> {
    let context = &local.context;
    let meta = context.meta_group()?;
    if meta.leading().is_some() {
        let members = cluster
            .members
            .iter()
            .map(|(node, member)| (member.meta_replica, Peer { node: node.0 }))
            .collect();
        let now: BTreeSet<NodeId> =
            meta.membership().voter_ids().filter_map(|id| cluster.node_of(ReplicaId(id))).collect();
        let voters = voters(cluster, &now);
        let voters = voters.iter().map(|node| cluster.members[node].meta_replica).collect();
        reconcile(local, cluster, &meta, &members, &voters).await?;
        for (node, _) in silent.iter().filter(|(_, count)| **count >= SILENT) {
            let member = &cluster.members[node];
            if member.stores() {
                mover.give_up(local, cluster, *node).await?;
                continue;
            }
            tracing::info!(
                node = member.name,
                "removing a node without storage that was unreachable for too long"
            );
            context.command(&meta::remove_member(*node, member)).await?;
        }
        mover.look(local, cluster).await?;
    }
    let reconciled = context.running_shards().into_iter().filter_map(|(shard, group)| {
        group.leading()?;
        let replicas: BTreeMap<u64, Peer> =
            cluster.staying(shard).map(|(id, placed)| (id.0, Peer { node: placed.node.0 })).collect();
        Some(async move {
            let voters = replicas.keys().copied().collect();
            reconcile(local, cluster, &group, &replicas, &voters).await?;
            let leaving = cluster.replicas[&shard].iter().filter(|(_, placed)| placed.leaving);
            end_leaving(context, shard, &group, leaving.map(|(id, placed)| (*id, *placed))).await
        })
    });
    join_all(reconciled.collect::<Vec<_>>()).await.into_iter().collect()
}

/// Who votes in the meta group: who is not lost, as long as there are enough of them.
fn voters(cluster: &Cluster, now: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    let all = cluster.sites();
    let well: Vec<_> = all.iter().filter(|site| !cluster.lost.contains(&site.node)).cloned().collect();
    let (all, well) = (meta_voters(&all, now), meta_voters(&well, now));
    if well.len() < all.len() { all } else { well }
}

/// Ends the records of copies that the group has no more: their nodes delete them then.
async fn end_leaving(
    context: &Context,
    shard: ShardId,
    group: &Group,
    leaving: impl Iterator<Item = (ReplicaId, PlacedReplica)>,
) -> Result<(), Failure> {
    for (replica, placed) in leaving {
        if group.leading().is_some() && group.is_without(replica.0) {
            context.command(&meta::end_replica(shard, replica, placed)).await?;
        }
    }
    Ok(())
}

/// Makes one change towards `members`, of which `voters` vote.
async fn reconcile(
    local: &LocalShards,
    cluster: &Cluster,
    group: &Group,
    members: &BTreeMap<u64, Peer>,
    voters: &BTreeSet<u64>,
) -> Result<(), Failure> {
    let membership = group.membership();
    let named = |ids: &BTreeSet<u64>| {
        let peers = ids.iter().filter_map(|id| members.get(id).or_else(|| membership.get_node(id)));
        peers.map(|peer| cluster.called(NodeId(peer.node))).collect::<Vec<_>>().join(", ")
    };
    let known: BTreeSet<u64> = membership.nodes().map(|(id, _)| *id).collect();
    let missing = members.iter().filter(|(id, _)| !known.contains(id));
    for (replica, peer) in missing {
        tracing::info!(group = %group.name, replica, node = cluster.called(NodeId(peer.node)), "adding a replica");
        group.add_learner(*replica, *peer).await?;
    }
    if members.keys().any(|id| !known.contains(id)) {
        return Ok(());
    }
    let now: BTreeSet<u64> = membership.voter_ids().collect();
    let is_joint = membership.get_joint_config().len() > 1;
    if is_joint || now != *voters {
        let is_current = voters.iter().filter(|id| !now.contains(id)).all(|id| group.is_current(*id));
        if is_current && !voters.contains(&group.id.0) {
            return step_down(local, group, &now, voters).await;
        }
        if is_current {
            tracing::info!(group = %group.name, nodes = named(voters), "changing the voters");
            group.change_voters(voters.clone()).await?;
        }
        return Ok(());
    }
    let gone: BTreeSet<u64> = known.into_iter().filter(|id| !members.contains_key(id)).collect();
    if !gone.is_empty() {
        tracing::info!(group = %group.name, nodes = named(&gone), "removing replicas");
        group.remove_learners(gone).await?;
    }
    Ok(())
}

/// Hands the leadership of a group over in which this replica is to vote no more, to one that is: it changes the voters.
async fn step_down(
    local: &LocalShards,
    group: &Group,
    now: &BTreeSet<u64>,
    voters: &BTreeSet<u64>,
) -> Result<(), Failure> {
    if voters.is_disjoint(now) {
        // Nobody who stays can lead yet: for a moment both vote.
        return group.change_voters(voters | &BTreeSet::from([group.id.0])).await;
    }
    let able = local.able(true).await;
    let to = group.successor(|id| voters.contains(&id) && able.contains(&id));
    match to.or_else(|| group.successor(|id| voters.contains(&id))) {
        Some(to) => group.transfer(to, TRANSFER).await,
        None => Ok(()),
    }
}

/// Hands one leadership over when this node leads more than another could.
async fn balance(local: &LocalShards) -> Result<(), Failure> {
    let context = &local.context;
    if local.connectivity.is_poorly_connected() {
        // It hands over what it leads to those that others reach better, who may not give it back.
        return Ok(());
    }
    let (mut led, mut load) = (BTreeMap::new(), BTreeMap::new());
    for (shard, group) in context.running_shards() {
        let Some((_, leader)) = group.leader() else { return Ok(()) };
        *load.entry(leader).or_insert(0) += 1;
        if group.leading().is_some() {
            // Who does not keep up with the group gets no more of them.
            let membership = group.membership();
            let others = membership.voter_ids().filter(|id| *id != group.id.0 && group.answers(*id));
            let others = others.filter_map(|id| membership.get_node(&id).map(|peer| NodeId(peer.node)));
            led.insert(shard, others.collect::<Vec<_>>());
        }
    }
    // What others lead of the shards that are not here counts too. Without it they look freer than they are, so that nobody
    // is asked while there is nothing to do.
    if next_transfer(context.node, &led, &load).is_none() {
        return Ok(());
    }
    let (mut load, mut able) = (BTreeMap::new(), BTreeSet::new());
    let cluster = context.cluster.load_full();
    for (node, own) in local.statuses().await {
        for (shard, id, placed) in cluster.iter().flat_map(|cluster| cluster.replicas_on(node)) {
            let Some(view) = own.replicas.get(&id.0) else { continue };
            *load.entry(node).or_insert(0) += usize::from(view.leads);
            let is_healthy = !view.failed && !own.corrupt.contains(&shard);
            if is_healthy && !placed.leaving && !own.is_full() && !own.is_poorly_connected() {
                able.insert((shard, node));
            }
        }
    }
    for (shard, nodes) in &mut led {
        nodes.retain(|node| able.contains(&(*shard, *node)));
    }
    let Some((shard, to)) = next_transfer(context.node, &led, &load) else { return Ok(()) };
    tracing::info!(shard = shard.0, to = context.name_of(to), "transferring leadership for balance");
    match transfer_led(local, shard, to).await? {
        Response::Refused(reason) => Err(Failure::unavailable(reason, RETRY)),
        _ => Ok(()),
    }
}

/// Hands over everything that this node leads, to whoever can take it, on full disks too: before it stops, or when it
/// cannot store anything.
pub(crate) async fn hand_over_all(local: &LocalShards) {
    // A node whose log has failed comes here again and again: it asks the others only while there is something to hand over.
    if !local.context.leads() {
        return;
    }
    let able = local.able(false).await;
    hand_over(&local.context, |replica| able.contains(&replica)).await;
}

/// Hands over everything that this node leads and a replica that `may` lead can take.
async fn hand_over(context: &Context, may: impl Fn(u64) -> bool) {
    let groups: Vec<Arc<Group>> = context.groups.read().values().cloned().collect();
    let led = groups.iter().filter_map(|group| Some((group, group.successor(&may)?)));
    let handed = led.map(|(group, to)| async move {
        if let Err(failure) = group.transfer(to, TRANSFER).await {
            tracing::warn!(%failure, "failed to transfer leadership");
        }
    });
    let count = join_all(handed.collect::<Vec<_>>()).await.len();
    if count > 0 {
        tracing::info!(groups = count, "leadership transfers completed");
    }
}

impl LocalShards {
    /// The replicas, of shards and of the meta group, that can lead: their nodes answer and say nothing bad of them, and
    /// that they have disk space where that matters (`with_space`).
    async fn able(&self, with_space: bool) -> BTreeSet<u64> {
        let told = self.statuses().await.into_values().filter(|own| !(with_space && own.is_full()));
        told.flat_map(|own| own.replicas)
            .filter(|(_, view)| !view.failed)
            .map(|(replica, _)| replica)
            .collect()
    }
}
