//! Repairs corrupt replicas by withdrawing them from their groups. Their node gets new replicas
//! with new ids, which are rebuilt from peers.
//!
//! | corrupt | withdrawn |
//! |---|---|
//! | a day file that another replica has intact | nothing; the file is fetched (`shard::file_repair`) |
//! | a shard's Raft entries, votes, pages or records; samples unlike a quorum's | that replica; the node keeps running |
//! | a database block or missing file, the whole WAL, the meta group's log | all replicas; the node restarts without that part |
//!
//! A replica that lost a vote or an entry must not continue under its id, and one that diverged is
//! no source for repair. A corrupt replica stays, and is reported, while the other replicas would
//! not suffice without it. It is deleted only after its replacement has arrived.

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
use crate::context::{COMMIT_RPC_TIMEOUT, Context};
use crate::data_dir::MembershipState;
use crate::data_dir::corruption::{DataDirPart, KnownPeers};
use crate::data_dir::salvaged::SALVAGED_REASON;
use crate::messages::status::NodeStatus;
use crate::messages::{Request, Response};
use crate::meta::{self, Cluster};
use crate::raft::log_store::to_wal_log_id;
use crate::raft::target::Target;
use crate::shard::{LocalShards, ShardState, file_repair};

/// The interval between checks for corruption.
const CORRUPTION_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The interval at which the local state is polled for a change that was just committed.
const STATE_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a leadership transfer may take.
const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);

/// The backoff after a failed repair attempt, as a multiple of the time that the attempt took.
const BACKOFF_FACTOR: u32 = 4;
const MAX_BACKOFF: Duration = Duration::from_secs(60);

type Statuses = BTreeMap<NodeId, NodeStatus>;

/// Returns the reason why the replica of `shard` on `node` cannot be removed from its group now, or
/// `None` if it can. The other healthy replicas must be a quorum without it.
fn reason_replica_cannot_leave_raft_group(
    cluster: &Cluster,
    statuses: &Statuses,
    shard: ShardId,
    node: NodeId,
) -> Option<String> {
    let is_healthy = |replica: ReplicaId, host: NodeId| {
        let view = statuses
            .get(&host)
            .and_then(|status| status.replicas.get(&replica.0));
        view.is_some_and(|view| view.ready && view.is_voter && !view.failed)
    };

    let others: Vec<_> = cluster
        .non_leaving_replicas(shard)
        .filter(|(_, placed)| placed.node != node)
        .collect();
    if others.is_empty() {
        let hint = "`isobar tsdb salvage` recovers the intact data of a stopped node";
        return Some(format!(
            "shard {shard} has no other replica; {hint}, or restore a snapshot"
        ));
    }

    let is_learner = |replica: ReplicaId, host: NodeId| {
        statuses.get(&host).is_some_and(|status| {
            status
                .replicas
                .get(&replica.0)
                .is_none_or(|view| !view.is_voter)
        })
    };
    if others
        .iter()
        .all(|(replica, placed)| is_learner(*replica, placed.node))
    {
        return Some(format!(
            "the new replicas of shard {shard} have no data yet, and none can be built from a corrupt one: if that lasts, \
             stop this node and run `isobar tsdb salvage`, which gives up only the unreadable data"
        ));
    }

    let healthy = others
        .iter()
        .filter(|(replica, placed)| is_healthy(*replica, placed.node))
        .count();
    (healthy * 2 <= others.len() + 1).then(|| {
        format!(
            "too few other replicas of shard {shard} are healthy: {healthy} of {}",
            others.len()
        )
    })
}

/// Returns the reason why the shard replicas of `node` and its meta group vote cannot all be
/// removed now, or `None` if they can.
pub(super) async fn reason_node_cannot_leave_its_raft_groups(
    local: &LocalShards,
    cluster: &Cluster,
    node: NodeId,
) -> Option<String> {
    let statuses = local.request_all_node_statuses().await;
    let replicas = cluster.replicas_on(node);
    let staying = replicas.iter().filter(|(.., placed)| !placed.leaving);
    if let Some(reason) = staying
        .filter_map(|(shard, ..)| {
            reason_replica_cannot_leave_raft_group(cluster, &statuses, *shard, node)
        })
        .next()
    {
        return Some(reason);
    }

    let others = cluster
        .storage_members()
        .filter(|(other, _)| *other != node);
    let responding = others
        .filter(|(other, _)| statuses.contains_key(other))
        .count();
    (responding * 2 <= cluster.storage_members().count())
        .then(|| "too few other nodes respond".to_owned())
}

/// Returns the addresses of the other storage nodes and whether they have all data of `node`, to be
/// saved for its next start.
pub(super) fn list_peers_and_whether_they_have_all_data(
    cluster: &Cluster,
    node: NodeId,
) -> KnownPeers {
    let has_enough_replicas = |shard| {
        cluster
            .non_leaving_replicas(shard)
            .filter(|(_, placed)| placed.node != node)
            .count()
            >= 2
    };
    let others = cluster
        .storage_members()
        .filter(|(other, _)| *other != node);
    let addresses: Vec<String> = others.map(|(_, member)| member.address.clone()).collect();
    let have_all_data = addresses.len() >= 2
        && cluster
            .replicas_on(node)
            .iter()
            .all(|(shard, ..)| has_enough_replicas(*shard));
    KnownPeers {
        have_all_data,
        addresses,
    }
}

/// Starts the task that repairs detected corruption until the node stops.
pub(crate) fn start_corruption_repair_task(membership: &Arc<Membership>) {
    let membership = Arc::clone(membership);
    membership
        .context
        .raft
        .data_runtime
        .clone()
        .spawn(async move {
            while !membership.should_stop() {
                tokio::time::sleep(CORRUPTION_POLL_INTERVAL).await;
                // Stop if a peer has reported that this node was removed from the cluster. Removed
                // nodes may still form a Raft quorum among themselves, and would then never learn of
                // their removal from the log.
                if let Some(reason) = membership.local.connectivity.removal.get() {
                    return membership.mark_node_removed_from_cluster(reason.clone());
                }

                let started = Instant::now();
                let repairs_before = membership.context.metrics.corruption_repairs.get();
                repair_corrupt_local_replicas(&membership).await;

                let local = &membership.local;
                if local.context.metrics.corruption_repairs.get() == repairs_before
                    && !local.corrupt.list_corrupt_replicas().is_empty()
                {
                    tokio::time::sleep((started.elapsed() * BACKOFF_FACTOR).min(MAX_BACKOFF)).await;
                }
            }
        });
}

async fn repair_corrupt_local_replicas(membership: &Arc<Membership>) {
    let context = &membership.context;
    let local = &membership.local;
    let Some(cluster) = context.cluster.load_full() else {
        return;
    };
    for (_, group) in context.running_shards() {
        if let Target::Shard(shard) = group.state_machine() {
            repair_day_files(local, group.id.0, shard).await;
        }
    }

    local
        .corrupt
        .retain(|replica| !cluster.is_replica_removed(ReplicaId(replica)));
    let corrupt_replicas = local.corrupt.list_corrupt_replicas();
    context
        .metrics
        .corrupt_replicas
        .set(i64::try_from(corrupt_replicas.len()).unwrap_or(i64::MAX));
    if let Some(reason) = context.store.first_corruption() {
        return request_restart_discarding_corrupt_database(local, &cluster, &reason).await;
    }

    if corrupt_replicas.is_empty() || context.fatal_storage_error().is_some() {
        return;
    }
    let statuses = local.request_all_node_statuses().await;
    // Remove one corrupt replica from its Raft group at a time, because each removal affects
    // whether the next is safe.
    for (replica, corruption) in corrupt_replicas {
        match replace_corrupt_replica(
            membership,
            &cluster,
            &statuses,
            ReplicaId(replica),
            corruption.shard,
        )
        .await
        {
            Ok(()) => {
                tracing::warn!(shard = corruption.shard.0, replica, reason = %corruption.reason, "removed a corrupt replica; rebuilding it from other nodes");
                context.metrics.corruption_repairs.inc();
                return;
            }
            Err(blocker) => {
                local
                    .corrupt
                    .set_repair_blocker(Some(replica), &corruption.reason, blocker)
            }
        }
    }
}

/// Records the corruption that a local replica has detected, and replaces its corrupt day files
/// with intact ones from other replicas.
async fn repair_day_files(local: &LocalShards, replica: u64, shard: &Arc<Shard>) {
    let context = &local.context;
    if let Some(reason) = shard.first_corruption_outside_day_files() {
        local
            .corrupt
            .record_corruption(replica, shard.id(), &reason);
    }

    for file in shard.corrupt_day_files() {
        local
            .corrupt
            .set_day_file_corruption(replica, shard.id(), Some(&file.reason));
        let reachable = context.reachable_members();
        let mut sources = context.replica_nodes(shard.id());
        sources.retain(|node| reachable.contains(node));

        match file_repair::repair_day_file_from_peers(context, shard, &file, &sources).await {
            Ok(()) => {
                tracing::warn!(reason = %file.reason, "replaced a corrupt day file with that of another replica");
                context.metrics.corruption_repairs.inc();
            }
            // Log a failed fetch of the day file only at debug level: the whole replica is then
            // rebuilt instead, and that repair reports its own obstacles.
            Err(failure) => {
                tracing::debug!(reason = %file.reason, error = %failure, "failed to fetch a day file")
            }
        }
    }

    if shard.corrupt_day_files().is_empty() {
        local
            .corrupt
            .set_day_file_corruption(replica, shard.id(), None);
    }
}

/// Requests a restart of the process without the corrupt database, once the other nodes have a
/// quorum and all data without this node.
async fn request_restart_discarding_corrupt_database(
    local: &LocalShards,
    cluster: &Cluster,
    reason: &str,
) {
    let context = &local.context;
    if context.restart_reason.borrow().is_some() {
        return;
    }
    let blocker = match reason_node_cannot_leave_its_raft_groups(local, cluster, context.node).await
    {
        Some(blocker) => Some(blocker),
        None => context
            .data_dir
            .record_corruption(DataDirPart::Database, reason)
            .err()
            .map(|error| error.to_string()),
    };
    match blocker {
        Some(blocker) => local.corrupt.set_repair_blocker(None, reason, blocker),
        None => drop(context.restart_reason.send_replace(Some(reason.to_owned()))),
    }
}

/// Requests a restart that moves the database aside, if the cluster state in it is corrupt at
/// startup and other nodes have all its data. A database that fails to open is treated the same
/// way.
pub(super) fn restart_if_database_is_corrupt(context: &Context, error: &ReplicationError) {
    let Some(reason) = context
        .store
        .first_corruption()
        .filter(|_| context.data_dir.can_rebuild_from_peers(error))
    else {
        return;
    };

    match context
        .data_dir
        .record_corruption(DataDirPart::Database, &reason)
    {
        Ok(()) => drop(context.restart_reason.send_replace(Some(reason))),
        Err(error) => tracing::error!(%error, "failed to record the corruption of the database"),
    }
}

/// Replaces a corrupt local replica with a new one. The error is the reason why that is not
/// possible yet.
async fn replace_corrupt_replica(
    membership: &Arc<Membership>,
    cluster: &Arc<Cluster>,
    statuses: &Statuses,
    replica: ReplicaId,
    shard: ShardId,
) -> Result<(), String> {
    let context = &membership.context;
    let intact = cluster
        .replicas
        .get(&shard)
        .into_iter()
        .flatten()
        .filter(|(id, placed)| {
            let status = statuses
                .get(&placed.node)
                .filter(|status| !status.corrupt_shards.contains(&shard));
            status
                .and_then(|status| status.replicas.get(&id.0))
                .is_some_and(|view| view.ready && !view.failed)
        });
    let intact: BTreeMap<u64, NodeId> = intact.map(|(id, placed)| (id.0, placed.node)).collect();

    // First transfer leadership away from the corrupt replica: new replicas are copied from the
    // leader, and the corrupt one may have to wait for them before it can be removed.
    let group = context.groups.read().get(&replica.0).cloned();
    if let Some(group) = group
        && let Some(to) = group.choose_successor(|id| intact.contains_key(&id))
    {
        group
            .transfer_leadership(to, LEADER_TRANSFER_TIMEOUT)
            .await
            .map_err(|failure| failure.to_string())?;
    }

    if cluster
        .non_leaving_replicas(shard)
        .all(|(id, _)| id != replica)
    {
        return Err("it is leaving this node".to_owned());
    }
    if let Some(reason) =
        reason_replica_cannot_leave_raft_group(cluster, statuses, shard, context.node)
    {
        return Err(reason);
    }
    fetch_state::prefetch_snapshot_for_shard_repair(context, shard, intact.into_values().collect())
        .await?;

    // Check again that the replica can be removed from its Raft group, because the snapshot
    // transfer may have taken hours.
    let cluster = context
        .cluster_state()
        .map_err(|failure| failure.to_string())?;
    if let Some(reason) = reason_replica_cannot_leave_raft_group(
        &cluster,
        &membership.local.request_all_node_statuses().await,
        shard,
        context.node,
    ) {
        return Err(reason);
    }
    let command = meta::recreate_replica_with_new_id(&cluster, shard, replica)
        .ok_or("it is leaving this node")?;
    if !context
        .commit_meta_command(&command)
        .await
        .map_err(|failure| failure.to_string())?
    {
        return Err("the cluster state has just changed".to_owned());
    }

    // Wait until this node's view of the cluster state shows the replacement; before that, the node
    // would start the corrupt replica again.
    while !context.is_replica_removed(replica) && !membership.should_stop() {
        tokio::time::sleep(STATE_POLL_INTERVAL).await;
    }
    // Start the new replica here only if the corrupt one is not open. Otherwise
    // `delete_replicas_moved_off_this_node` closes and deletes it, and then starts the new one.
    if !context
        .store
        .list_open_replicas()
        .contains(&(shard, replica))
    {
        membership.replace_failed_replica(shard);
    }
    Ok(())
}

impl Membership {
    /// Starts the replica of `shard` that the cluster metadata now assigns to this node, in place
    /// of one that failed to start.
    fn replace_failed_replica(self: &Arc<Self>, shard: ShardId) {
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

/// Describes the corruption that requires rebuilding all replicas of this node, if there is any and
/// the peers have all its data.
pub(super) fn detect_node_corruption(
    context: &Context,
    meta_replica: u64,
) -> Result<Option<String>, ReplicationError> {
    if let Some(reason) = context.data_dir.corruption_reason()? {
        return Ok(Some(reason));
    }
    if !context.data_dir.known_peers().have_all_data {
        return Ok(None);
    }
    if (context.data_dir.salvaged_replicas()?).contains(&meta_replica) {
        return Ok(Some(format!("the meta group: {SALVAGED_REASON}")));
    }

    let group = GroupId(meta_replica);
    let durable = Target::Meta(Arc::clone(&context.store))
        .durable_applied_state()?
        .last
        .map(|last| to_wal_log_id(&last));
    let mut state = context.log.group_state(group);
    if let (Err(LogError::Corrupt { .. }), Some(durable)) = (&state, durable) {
        // Purge the WAL up to the last entry whose effect is durable in the database, and retry: if
        // the corrupt entries precede it, they are no longer needed.
        context.log.purge_blocking(group, durable)?;
        state = context.log.group_state(group);
    }

    match state {
        Err(error @ LogError::Corrupt { .. }) => Ok(Some(error.to_string())),
        Ok(state) if state.last.map(|last| last.index) < durable.map(|durable| durable.index) => {
            Ok(Some("the WAL lacks entries that were stored".to_owned()))
        }
        _ => Ok(None),
    }
}

/// Requests new replicas from the cluster to replace all those of this node, whose data is corrupt.
/// Runs at startup, before any of the old replicas starts.
pub(super) async fn request_replacements_for_corrupt_replicas(
    membership: &Arc<Membership>,
    meta_replica: u64,
    corruption: String,
) -> Result<(), ReplicationError> {
    let context = &membership.context;
    tracing::error!(error = %corruption, "data of this node is corrupt; rebuilding its replicas from other nodes with new IDs");
    *membership.rebuild_reason.lock() =
        Some(format!("data of this node was corrupt ({corruption})"));
    membership
        .known_addresses
        .lock()
        .extend(context.data_dir.known_peers().addresses);

    let candidate = context.local_node_join_info();
    let facts = context.local_node_runtime_info();
    let request = Request::Renew {
        candidate,
        facts,
        meta_replica,
        is_corrupt: true,
    };
    let mut blocker = "no other node has responded yet".to_owned();

    while !membership.should_stop() {
        membership.exchange_hellos().await;
        for node in context
            .peers
            .peer_ids()
            .into_iter()
            .filter(|node| *node != context.node)
        {
            match context
                .send_request(node, &request, COMMIT_RPC_TIMEOUT)
                .await
            {
                Ok(Response::Joined {
                    cluster_id,
                    meta_replica,
                    members,
                }) => {
                    context.register_peers(&members);
                    membership
                        .set_membership_state(MembershipState::Member {
                            cluster_id,
                            meta_replica,
                        })
                        .await?;
                    context.metrics.corruption_repairs.inc();
                    return context.data_dir.clear_corruption();
                }
                Ok(Response::Removed(reason)) => membership.mark_node_removed_from_cluster(reason),
                Ok(Response::Rejected(reason)) => blocker = reason,
                Ok(other) => {
                    tracing::warn!(?other, "unexpected response to a request for new replicas")
                }
                Err(failure) => {
                    tracing::info!(error = %failure, "no new replicas for this node yet")
                }
            }
        }

        if !membership.should_stop() {
            membership.set_cluster_join_wait_reason(format!(
                "data of this node is corrupt ({corruption}), and other nodes must assign it new replicas: {blocker}"
            ));
            tokio::time::sleep(CHECK_INTERVAL * 3).await;
        }
    }
    Ok(())
}

/// Deletes the corrupt data that was moved aside. Called once all local replicas are ready.
pub(super) fn delete_quarantined_corrupt_data(context: &Context) {
    if context.stopping.load(Ordering::Relaxed)
        || !matches!(context.data_dir.corruption_reason(), Ok(None))
    {
        return;
    }
    if let Err(error) = context.data_dir.delete_quarantined_directories() {
        tracing::warn!(%error, "failed to delete the corrupt part of the data directory");
    }
}

#[cfg(test)]
mod tests {
    use model::seam::ReplicaView;

    use super::*;
    use crate::meta::tests::build_test_cluster_state;

    #[test]
    fn corrupt_replica_leaves_its_raft_group_only_if_the_others_are_a_quorum() {
        let cluster = build_test_cluster_state(3, 3);
        let node = NodeId(100);
        let shard = cluster.map.all_shards()[0];
        let healthy = |nodes: &[u64]| -> Statuses {
            let placed = cluster
                .non_leaving_replicas(shard)
                .filter(|(_, placed)| nodes.contains(&placed.node.0));
            let view = ReplicaView {
                ready: true,
                is_voter: true,
                ..ReplicaView::default()
            };
            let status = |replica: ReplicaId| NodeStatus {
                replicas: BTreeMap::from([(replica.0, view)]),
                ..NodeStatus::default()
            };
            placed
                .map(|(replica, placed)| (placed.node, status(replica)))
                .collect()
        };

        assert_eq!(
            reason_replica_cannot_leave_raft_group(
                &cluster,
                &healthy(&[100, 200, 300]),
                shard,
                node
            ),
            None
        );
        assert!(
            reason_replica_cannot_leave_raft_group(&cluster, &healthy(&[100, 200]), shard, node)
                .unwrap()
                .contains("1 of 2")
        );
        assert!(
            list_peers_and_whether_they_have_all_data(&cluster, node).have_all_data
                && list_peers_and_whether_they_have_all_data(&cluster, node)
                    .addresses
                    .len()
                    == 2
        );

        let unreplicated = build_test_cluster_state(3, 1);
        let owner = unreplicated.replicas[&shard].values().next().unwrap().node;
        assert!(
            reason_replica_cannot_leave_raft_group(
                &unreplicated,
                &healthy(&[100, 200, 300]),
                shard,
                owner
            )
            .unwrap()
            .contains("no other replica")
        );
        assert!(!list_peers_and_whether_they_have_all_data(&unreplicated, owner).have_all_data);
    }
}
