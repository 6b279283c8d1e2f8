//! Changes the members, voters and leaders of the Raft groups that this node leads to match the
//! desired cluster state in the meta group.
//!
//! Level-triggered: every half second a group's leader compares the group with the meta state and
//! makes one change. The meta group's leader also places missing replicas and schedules moves
//! (`moves`). A shard's voters change once, when all its new replicas have caught up; a leader that
//! is being removed transfers its leadership first. Leaderships are balanced: a node that leads
//! more groups than another eligible node transfers one at a time, infrequently. A node that is
//! stopping or whose WAL has failed transfers all of them. A node with a full disk transfers those
//! for which another node has space, and receives none until it has space again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use model::{Failure, NodeId, ReplicaId, ShardId};
use parking_lot::Mutex;
use topology::replicas::{meta_voters, next_leadership_transfer};

use crate::context::Context;
use crate::error::RETRY_AFTER;
use crate::messages::Response;
use crate::meta::{self, Cluster, PlacedReplica};
use crate::node::moves::MoveScheduler;
use crate::raft::group::Group;
use crate::raft::types::Peer;
use crate::shard::LocalShards;
use crate::shard::leader::transfer_shard_leadership;

/// The interval at which the membership of the Raft groups is reconciled with the desired cluster
/// state.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The number of consecutive periodic checks in which a node must be unreachable before it is
/// removed from the cluster or marked as lost.
const UNREACHABLE_ROUNDS: u32 = 4;
/// The minimum interval between two leadership transfers that this node makes for balance.
const BALANCE_INTERVAL: Duration = Duration::from_secs(5);
/// The timeout of a leadership transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);

/// Spawns the task that reconciles the groups led by this node with the meta state, until the node
/// stops.
pub(crate) fn spawn_raft_group_reconciler(local: &Arc<LocalShards>) {
    let local = Arc::clone(local);
    local.context.raft.data_runtime.clone().spawn(async move {
        let mut last_balanced = local.context.clock.monotonic_time();
        let mut unreachable_rounds = BTreeMap::new();
        let mut mover = MoveScheduler::default();
        while !local.context.stopping.load(Ordering::Relaxed) {
            tokio::time::sleep(CHECK_INTERVAL).await;
            if local.context.log.fatal_error().is_some() {
                // The WAL has failed, but an idle leader would not notice, so transfer all
                // leaderships.
                transfer_all_leaderships(&local).await;
                continue;
            }
            if local.context.disk_guard.is_full() && local.context.leads_any_group() {
                let eligible = local.replicas_eligible_to_lead(true).await;
                transfer_raft_leaderships_to_eligible_replicas(&local.context, |replica| {
                    eligible.contains(&replica)
                })
                .await;
            }

            let Some(cluster) = local.context.cluster.load_full() else { continue };
            unreachable_rounds =
                count_consecutive_unreachable_checks_per_node(&local.context, &cluster, &unreachable_rounds);
            let blocked = Mutex::default();
            if let Err(failure) =
                reconcile_membership_of_led_raft_groups(&local, &cluster, &unreachable_rounds, &mut mover, &blocked)
                    .await
            {
                tracing::info!(error = %failure, "a Raft group does not match the cluster state yet");
            }
            let reason = blocked.into_inner().into_iter().min();
            if local.context.set_note("voters", reason.as_deref())
                && let Some(reason) = reason
            {
                tracing::warn!("{reason}");
            }

            let now = local.context.clock.monotonic_time();
            if now.saturating_sub(last_balanced) >= BALANCE_INTERVAL {
                last_balanced = now;
                // An election stops the writes to a shard for several fsyncs.
                if !local.context.disk_guard.is_full()
                    && local.context.health().disk_allowance().is_zero()
                    && let Err(failure) = rebalance_shard_leadership_across_nodes(&local).await
                {
                    tracing::info!(error = %failure, "failed to transfer leadership");
                }
            }
        }
    });
}

/// Counts for each cluster member the consecutive checks in which it has been unreachable for
/// longer than its timeout, or its storage failed or hung. Requiring several checks keeps this
/// process from declaring peers lost right after it was frozen itself.
fn count_consecutive_unreachable_checks_per_node(
    context: &Context,
    cluster: &Cluster,
    previous: &BTreeMap<NodeId, u32>,
) -> BTreeMap<NodeId, u32> {
    let config = &context.config;
    let timeout = |is_storage_node| {
        if is_storage_node {
            config.repair_after
        } else {
            config.stateless_lease
        }
    };
    let members = cluster
        .members
        .iter()
        .filter(|(node, _)| **node != context.node);
    members
        .filter(|(node, member)| {
            context.peers.time_since_last_response(**node) >= timeout(member.is_storage_node())
                || member.is_storage_node() && context.has_been_out_of_service_too_long(**node)
        })
        .map(|(node, _)| (*node, previous.get(node).map_or(1, |count| count + 1)))
        .collect()
}

async fn reconcile_membership_of_led_raft_groups(
    local: &LocalShards,
    cluster: &Cluster,
    unreachable_rounds: &BTreeMap<NodeId, u32>,
    mover: &mut MoveScheduler,
    blocked: &Mutex<Vec<String>>,
) -> Result<(), Failure> {
    let context = &local.context;
    let meta = context.meta_group()?;
    if meta.leader_term().is_some() {
        let members = cluster
            .members
            .iter()
            .map(|(node, member)| (member.meta_replica, Peer { node: node.0 }))
            .collect();
        let current_voters: BTreeSet<NodeId> = meta
            .membership()
            .voter_ids()
            .filter_map(|id| cluster.node_of_replica(ReplicaId(id)))
            .collect();
        let voters = choose_meta_raft_group_voters(cluster, &current_voters);
        let voters = voters
            .iter()
            .map(|node| cluster.members[node].meta_replica)
            .collect();
        reconcile_raft_group_membership(local, cluster, &meta, &members, &voters, blocked).await?;

        for (node, _) in unreachable_rounds
            .iter()
            .filter(|(_, count)| **count >= UNREACHABLE_ROUNDS)
        {
            let member = &cluster.members[node];
            if member.is_storage_node() {
                mover
                    .mark_node_lost_if_peers_confirm(local, cluster, *node)
                    .await?;
                continue;
            }
            tracing::info!(
                node = member.name,
                "removing a node without storage that was unreachable for too long"
            );
            context
                .commit_meta_command(&meta::remove_member(*node, member))
                .await?;
        }

        mover.schedule_replica_moves(local, cluster).await?;
    }

    let reconciled = context
        .running_shards()
        .into_iter()
        .filter_map(|(shard, group)| {
            group.leader_term()?;
            // The group of a split shard still runs for a moment after its replicas are removed.
            let placements = cluster.replicas.get(&shard)?;
            let replicas: BTreeMap<u64, Peer> = cluster
                .non_leaving_replicas(shard)
                .map(|(id, placed)| {
                    (
                        id.0,
                        Peer {
                            node: placed.node.0,
                        },
                    )
                })
                .collect();
            Some(async move {
                let voters = replicas.keys().copied().collect();
                reconcile_raft_group_membership(
                    local, cluster, &group, &replicas, &voters, blocked,
                )
                .await?;
                let leaving = placements.iter().filter(|(_, placed)| placed.leaving);
                finish_replica_removals(
                    context,
                    shard,
                    &group,
                    leaving.map(|(id, placed)| (*id, *placed)),
                )
                .await
            })
        });
    join_all(reconciled.collect::<Vec<_>>())
        .await
        .into_iter()
        .collect()
}

/// Chooses the voters of the meta group. Lost nodes are left out as long as enough other nodes
/// remain.
fn choose_meta_raft_group_voters(
    cluster: &Cluster,
    current_voters: &BTreeSet<NodeId>,
) -> BTreeSet<NodeId> {
    let all_sites = cluster.nodes_eligible_for_replicas();
    let live_sites: Vec<_> = all_sites
        .iter()
        .filter(|site| !cluster.lost.contains(&site.node))
        .cloned()
        .collect();
    let from_all = meta_voters(&all_sites, current_voters);
    let from_live = meta_voters(&live_sites, current_voters);
    if from_live.len() < from_all.len() {
        from_all
    } else {
        from_live
    }
}

/// Deletes from the cluster state the replicas that are marked for removal and are no longer
/// members of their Raft group. Their nodes then delete the data.
async fn finish_replica_removals(
    context: &Context,
    shard: ShardId,
    group: &Group,
    leaving: impl Iterator<Item = (ReplicaId, PlacedReplica)>,
) -> Result<(), Failure> {
    for (replica, placed) in leaving {
        if group.leader_term().is_some() && group.has_removed_replica(replica.0) {
            context
                .commit_meta_command(&meta::delete_replica_record(shard, replica, placed))
                .await?;
        }
    }
    Ok(())
}

/// Makes one membership change that brings `group` closer to the desired `members` and `voters`, or
/// adds to `blocked` why it does not.
async fn reconcile_raft_group_membership(
    local: &LocalShards,
    cluster: &Cluster,
    group: &Group,
    members: &BTreeMap<u64, Peer>,
    voters: &BTreeSet<u64>,
    blocked: &Mutex<Vec<String>>,
) -> Result<(), Failure> {
    let membership = group.membership();
    let node_names = |ids: &BTreeSet<u64>| {
        let peers = ids
            .iter()
            .filter_map(|id| members.get(id).or_else(|| membership.get_node(id)));
        peers
            .map(|peer| cluster.display_name(NodeId(peer.node)))
            .collect::<Vec<_>>()
            .join(", ")
    };

    let current_members: BTreeSet<u64> = membership.nodes().map(|(id, _)| *id).collect();
    let missing = members
        .iter()
        .filter(|(id, _)| !current_members.contains(id));
    for (replica, peer) in missing {
        tracing::info!(group = %group.name, replica, node = cluster.display_name(NodeId(peer.node)), "adding a replica");
        group.add_learner(*replica, *peer).await?;
    }
    if members.keys().any(|id| !current_members.contains(id)) {
        return Ok(());
    }

    let current_voters: BTreeSet<u64> = membership.voter_ids().collect();
    let is_joint = membership.get_joint_config().len() > 1;
    if is_joint || current_voters != *voters {
        let are_caught_up = voters
            .iter()
            .filter(|id| !current_voters.contains(id))
            .all(|id| group.is_follower_caught_up(*id));
        if !are_caught_up {
            return Ok(());
        }
        // The change could neither be committed nor undone without a quorum of the new voters.
        // A recent response proves nothing, because the node may have died since.
        let probes = voters.iter().map(|id| async move {
            let status = local.request_node_status(NodeId(members[id].node)).await;
            status.is_none().then_some(*id)
        });
        let unreachable = BTreeSet::from_iter(join_all(probes).await.into_iter().flatten());
        if !is_joint && unreachable.len() * 2 >= voters.len() {
            let (group, nodes) = (&group.name, node_names(&unreachable));
            blocked.lock().push(format!(
                "the voters of {group} do not change until {nodes} responds, because the new ones would have no quorum"
            ));
            return Ok(());
        }
        if !voters.contains(&group.id.0) {
            return transfer_raft_leadership_to_new_voter(local, group, &current_voters, voters)
                .await;
        }
        tracing::info!(group = %group.name, nodes = node_names(voters), "changing the voters");
        return group.change_voters(voters.clone()).await;
    }

    let obsolete: BTreeSet<u64> = current_members
        .into_iter()
        .filter(|id| !members.contains_key(id))
        .collect();
    if !obsolete.is_empty() {
        tracing::info!(group = %group.name, nodes = node_names(&obsolete), "removing replicas");
        group.remove_learners(obsolete).await?;
    }
    Ok(())
}

/// Transfers Raft leadership from this replica, which will no longer be a voter, to one of the
/// desired `voters`. The new leader then changes the group's voters.
async fn transfer_raft_leadership_to_new_voter(
    local: &LocalShards,
    group: &Group,
    current_voters: &BTreeSet<u64>,
    voters: &BTreeSet<u64>,
) -> Result<(), Failure> {
    if voters.is_disjoint(current_voters) {
        // None of the desired voters is a Raft voter yet, so none can become the leader. First make
        // them voters alongside this replica.
        return group
            .change_voters(voters | &BTreeSet::from([group.id.0]))
            .await;
    }
    let eligible = local.replicas_eligible_to_lead(true).await;
    let to = group.choose_successor(|id| voters.contains(&id) && eligible.contains(&id));
    match to.or_else(|| group.choose_successor(|id| voters.contains(&id))) {
        Some(to) => group.transfer_leadership(to, TRANSFER_TIMEOUT).await,
        None => Ok(()),
    }
}

/// Transfers the leadership of one shard if this node leads more shards than another node that
/// could lead it.
async fn rebalance_shard_leadership_across_nodes(local: &LocalShards) -> Result<(), Failure> {
    let context = &local.context;
    if local.connectivity.is_poorly_connected() {
        // A poorly connected node already transfers its leaderships to better connected ones, which
        // must not return them.
        return Ok(());
    }

    let mut led = BTreeMap::new();
    let mut load = BTreeMap::new();
    for (shard, group) in context.running_shards() {
        let Some((_, leader)) = group.known_leader() else {
            return Ok(());
        };
        *load.entry(leader).or_insert(0) += 1;
        if group.leader_term().is_some() {
            // Only followers that respond are candidates for the leadership.
            let membership = group.membership();
            let others = membership
                .voter_ids()
                .filter(|id| *id != group.id.0 && group.is_follower_responsive(*id));
            let others =
                others.filter_map(|id| membership.get_node(&id).map(|peer| NodeId(peer.node)));
            led.insert(shard, others.collect::<Vec<_>>());
        }
    }

    // The leader counts in `load` omit the shards that have no replica here, so other nodes look
    // less loaded than they are. If even these counts call for no leadership transfer, skip
    // requesting the other nodes' status.
    if next_leadership_transfer(context.node, &led, &load).is_none() {
        return Ok(());
    }

    let mut load = BTreeMap::new();
    let mut eligible = BTreeSet::new();
    let cluster = context.cluster.load_full();
    for (node, status) in local.request_all_node_statuses().await {
        for (shard, id, placed) in cluster.iter().flat_map(|cluster| cluster.replicas_on(node)) {
            let Some(view) = status.replicas.get(&id.0) else {
                continue;
            };
            *load.entry(node).or_insert(0) += usize::from(view.is_leader);
            let is_healthy = !view.failed && !status.corrupt_shards.contains(&shard);
            if is_healthy
                && !placed.leaving
                && !status.is_disk_full()
                && !status.is_poorly_connected()
                && status.is_healthy()
            {
                eligible.insert((shard, node));
            }
        }
    }

    for (shard, nodes) in &mut led {
        nodes.retain(|node| eligible.contains(&(*shard, *node)));
    }

    let Some((shard, to)) = next_leadership_transfer(context.node, &led, &load) else {
        return Ok(());
    };
    tracing::info!(
        shard = shard.0,
        to = context.node_name(to),
        "transferring leadership for balance"
    );
    match transfer_shard_leadership(local, shard, to).await? {
        Response::Rejected(reason) => Err(Failure::unavailable(reason, RETRY_AFTER)),
        _ => Ok(()),
    }
}

/// Transfers all of this node's leaderships to any eligible replica, even one on a full disk. Used
/// before shutdown and when the node cannot store anything.
pub(crate) async fn transfer_all_leaderships(local: &LocalShards) {
    // A node with a failed WAL calls this repeatedly, so query the peers only while there is a
    // leadership to transfer.
    if !local.context.leads_any_group() {
        return;
    }
    let eligible = local.replicas_eligible_to_lead(false).await;
    transfer_raft_leaderships_to_eligible_replicas(&local.context, |replica| {
        eligible.contains(&replica)
    })
    .await;
}

/// Transfers each of this node's leaderships for which there is a successor that satisfies
/// `is_eligible`.
async fn transfer_raft_leaderships_to_eligible_replicas(
    context: &Context,
    is_eligible: impl Fn(u64) -> bool,
) {
    let groups: Vec<Arc<Group>> = context.groups.read().values().cloned().collect();
    let led = groups
        .iter()
        .filter_map(|group| Some((group, group.choose_successor(&is_eligible)?)));
    let transfers = led.map(|(group, to)| async move {
        if let Err(failure) = group.transfer_leadership(to, TRANSFER_TIMEOUT).await {
            tracing::warn!(error = %failure, "failed to transfer leadership");
        }
    });
    let count = join_all(transfers.collect::<Vec<_>>()).await.len();
    if count > 0 {
        tracing::info!(groups = count, "leadership transfers completed");
    }
}

impl LocalShards {
    /// Returns the replicas, of shards and of the meta group, that can lead: their nodes respond,
    /// are not slow, and do not report them as failed. With `require_space`, the nodes must also
    /// have free disk space.
    async fn replicas_eligible_to_lead(&self, require_space: bool) -> BTreeSet<u64> {
        let statuses = self
            .request_all_node_statuses()
            .await
            .into_values()
            .filter(|status| status.is_healthy() && !(require_space && status.is_disk_full()));
        statuses
            .flat_map(|status| status.replicas)
            .filter(|(_, view)| !view.failed)
            .map(|(replica, _)| replica)
            .collect()
    }
}
