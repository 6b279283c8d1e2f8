//! Follows the meta state: the members and their addresses, the shard map, and the replicas placed
//! on this node.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::future::join_all;
use model::{ReplicaId, ShardId};
use storage::log::GroupId;

use super::{fetch_state, handlers, repair, replica_removal};
use crate::ReplicationError;
use crate::data_dir::MembershipState;
use crate::membership::Membership;
use crate::messages::Response;
use crate::meta::{self, Cluster};
use crate::raft::group::{Group, InitialMembers};
use crate::raft::state_machine::wait_for_disk_space;
use crate::raft::target::Target;
use crate::raft::types::Peer;
use crate::shard::start::start_shard;
use crate::shard::{ShardState, catch_up};

impl Membership {
    /// Applies a new cluster state: updates the peers and the shard map, and starts or removes
    /// local replicas.
    pub(super) fn apply_cluster_state(
        self: &Arc<Self>,
        cluster: Cluster,
    ) -> Result<(), ReplicationError> {
        if let MembershipState::Bootstrapping(agreement) =
            self.context.data_dir.identity().membership
        {
            let Some(member) = cluster
                .members
                .get(&self.context.node)
                .filter(|_| cluster.id == agreement.cluster_id)
            else {
                return Err(ReplicationError::Meta(format!(
                    "this node agreed to bootstrap cluster {:016x} but was added to {:016x}",
                    agreement.cluster_id, cluster.id
                )));
            };
            let meta_replica = member.meta_replica;
            self.context
                .data_dir
                .set_membership_state(MembershipState::Member {
                    cluster_id: cluster.id,
                    meta_replica,
                })?;
            self.state_changed.notify_waiters();
            tracing::info!(cluster = %cluster.name, members = cluster.members.len(), "cluster bootstrap completed");
        }

        self.context.set_cluster_id(cluster.id);
        let mut moved = self.moved_members.lock();
        for (node, member) in cluster
            .members
            .iter()
            .filter(|(node, _)| **node != self.context.node)
        {
            self.context.peers.set_peer_name(*node, &member.name);
            if moved
                .get(node)
                .is_some_and(|(recorded, _)| *recorded != member.address)
            {
                moved.remove(node);
            }
            let address = moved.get(node).map_or(&member.address, |(_, new)| new);
            // A member restored from a backup has no address until its first start.
            if !address.is_empty() {
                self.context.peers.set_peer_address(*node, address);
            }
        }
        drop(moved);

        for removed_node in cluster.removed.keys() {
            self.context.peers.remove_peer(*removed_node);
        }
        if cluster.map.epoch() != self.context.shard_map.load().epoch() {
            self.context.shard_map.store(Arc::new(cluster.map.clone()));
        }

        if let Some(Response::Removed(reason)) =
            handlers::response_if_node_was_removed(Some(&cluster), self.context.node)
        {
            self.mark_node_removed_from_cluster(reason);
            return Ok(());
        }

        let cluster = Arc::new(cluster);
        self.context.cluster.store(Some(Arc::clone(&cluster)));
        if self.context.config.is_storage_node
            && let Err(error) = self.context.data_dir.record_known_peers(
                &repair::list_peers_and_whether_they_have_all_data(&cluster, self.context.node),
            )
        {
            tracing::warn!(%error, "failed to record the replicas of other nodes");
        }

        let local_replica = self.context.data_dir.identity().meta_group_replica_id();
        let member_record = cluster.members.get(&self.context.node);
        match member_record.map(|member| member.meta_replica) {
            Some(recorded) if Some(recorded) > local_replica => {
                let reason = "another process, started from a copy of this data directory, replaced this node; stop one of the \
                              two, and start it with an empty data directory and a unique --node.name";
                self.mark_node_removed_from_cluster(reason.to_owned());
                return Ok(());
            }
            recorded if recorded != local_replica => {
                self.set_cluster_join_wait_reason(
                    "waiting for the cluster state, which lists this node's replicas".to_owned(),
                );
                return Ok(());
            }
            _ => {
                replica_removal::delete_replicas_moved_off_this_node(self);
                self.start_replicas(&cluster);
            }
        }

        self.set_cluster_join_wait_reason(String::new());
        self.local.notify_group_state_change();
        self.announce_now.notify_one();
        Ok(())
    }

    /// Marks this node as removed from its cluster: reports the reason and stops all groups.
    pub(super) fn mark_node_removed_from_cluster(&self, reason: String) {
        if self.is_removed.swap(true, Ordering::Relaxed) {
            return;
        }

        tracing::error!(%reason, "this node no longer participates in its cluster");
        self.context.cluster.store(None);
        self.context.waiting_reason.lock().clone_from(&reason);
        for state in self.local.shards.write().values_mut() {
            *state = ShardState::Failed(reason.clone());
        }
        *self.context.membership_failure.lock() = Some(reason);

        let groups: Vec<Arc<Group>> = self
            .context
            .groups
            .write()
            .drain()
            .map(|(_, group)| group)
            .collect();
        self.context
            .raft
            .data_runtime
            .spawn(async move { join_all(groups.iter().map(|group| group.stop())).await });
        self.local.notify_group_state_change();
    }

    /// Starts the replicas that the meta state places on this node and that are not running yet.
    pub(super) fn start_replicas(self: &Arc<Self>, cluster: &Arc<Cluster>) {
        for (shard, replica, placed) in cluster.replicas_on(self.context.node) {
            if self.local.shards.read().contains_key(&shard) || self.leaving.lock().contains(&shard)
            {
                continue;
            }

            self.local.set_shard_state(shard, ShardState::Starting);
            let founders = placed
                .is_initial
                .then(|| initial_raft_members(cluster, shard, replica.0));
            let membership = Arc::clone(self);
            self.context.raft.data_runtime.spawn(async move {
                crate::split::wait_until_replica_is_built(&membership.local, shard, replica).await;
                if placed.is_initial {
                    crate::node::lost_shards::wait_for_cold_days(
                        &membership.context,
                        shard,
                        replica,
                    )
                    .await;
                }
                fetch_state::fetch_shard_snapshot_if_needed(&membership, shard, replica).await;
                while let Err(error) =
                    start_shard(&membership.local, shard, replica, founders.clone()).await
                {
                    if membership.should_stop() {
                        return;
                    }
                    if membership.context.is_replica_removed(replica) {
                        // It may have been opened after its removal was handled.
                        return replica_removal::delete_replicas_moved_off_this_node(&membership);
                    }
                    if !error.is_disk_full() {
                        tracing::error!(shard = shard.0, %error, "failed to start a shard");
                        membership
                            .local
                            .set_shard_state(shard, ShardState::Failed(error.to_string()));
                        if error.is_corruption() {
                            membership.local.corrupt.record_corruption(
                                replica.0,
                                shard,
                                &error.to_string(),
                            );
                        }
                        return;
                    }
                    wait_for_disk_space(replica.0, &error).await;
                }
            });
        }
    }
}

/// Returns the initial voters of a shard's Raft group, and whether `replica`, one of them, starts
/// the first election.
fn initial_raft_members(cluster: &Cluster, shard: ShardId, replica: u64) -> InitialMembers {
    let founders = cluster
        .replicas
        .get(&shard)
        .into_iter()
        .flatten()
        .filter(|(_, placed)| placed.is_initial);
    let voters = founders
        .map(|(id, placed)| {
            (
                id.0,
                Peer {
                    node: placed.node.0,
                },
            )
        })
        .collect();
    InitialMembers {
        voters,
        campaigns_first: cluster
            .initial_leader_replica(shard)
            .is_some_and(|first| first.0 == replica),
    }
}

/// Starts this node's replica of the meta group and the tasks that follow its state.
pub(super) async fn start_meta_group(
    membership: &Arc<Membership>,
    replica: u64,
    founders: Option<InitialMembers>,
) -> Result<Arc<Group>, ReplicationError> {
    if let Some(meta) = membership.context.meta.load_full() {
        return Ok(meta);
    }

    let context = Arc::clone(&membership.context);
    let finish = move || {
        catch_up::finish_interrupted_snapshot_install(
            &context,
            storage::Subject::Meta,
            ReplicaId(replica),
        )
    };
    let finished = membership.context.raft.pool.run_blocking(finish).await;
    finished.map_err(|error| ReplicationError::raft_group_error("meta group", error))??;

    let target = Target::Meta(Arc::clone(&membership.context.store));
    let meta = Group::start(
        &membership.context.raft,
        "meta group".into(),
        GroupId(replica),
        target,
        founders,
    )
    .await?;
    membership
        .context
        .groups
        .write()
        .insert(replica, Arc::clone(&meta));
    membership.context.meta.store(Some(Arc::clone(&meta)));

    let task_membership = Arc::clone(membership);
    let task_meta = Arc::clone(&meta);
    membership.context.raft.data_runtime.spawn(async move {
        if let Err(error) = watch_and_apply_cluster_state(&task_membership, &task_meta).await {
            tracing::error!(%error, "failed to apply the cluster state");
            if task_membership.context.cluster.load().is_none() {
                repair::restart_if_database_is_corrupt(&task_membership.context, &error);
            }
            *task_membership.context.membership_failure.lock() = Some(error.to_string());
            task_membership.local.notify_group_state_change();
        }
    });

    (membership.start_tasks)(membership);
    Ok(meta)
}

/// Applies the meta state whenever it changes, until the group stops.
pub(crate) async fn watch_and_apply_cluster_state(
    membership: &Arc<Membership>,
    meta: &Arc<Group>,
) -> Result<(), ReplicationError> {
    let mut applied = meta.watch_applied();
    let table = membership.context.store.meta_table();
    let mut seen_changes = None;
    loop {
        // Read the change counter before the state, so that a concurrent change causes another
        // read.
        let changes = meta::cluster_state_change_count(table);
        if seen_changes != Some(changes)
            && let Some(cluster) = meta::read_cluster_state(table)?
        {
            seen_changes = Some(changes);
            if membership.context.cluster.load().as_deref() != Some(&cluster) {
                membership.apply_cluster_state(cluster)?;
            }
        }
        if applied.changed().await.is_err() {
            return Ok(());
        }
    }
}
