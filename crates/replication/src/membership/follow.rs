//! Follows the meta state: the members and their addresses, the shard map, and the replicas placed on this node.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::future::join_all;
use model::{ReplicaId, ShardId};
use storage::log::GroupId;

use super::{fetch_state, handlers, heal, leave};
use crate::ReplicationError;
use crate::data_dir::MembershipState;
use crate::membership::Membership;
use crate::messages::Response;
use crate::meta::{self, Cluster};
use crate::raft::group::{Group, InitialMembers};
use crate::raft::machine::wait_for_space;
use crate::raft::target::Target;
use crate::raft::types::Peer;
use crate::shard::start::start_shard;
use crate::shard::{ShardState, catch_up};

impl Membership {
    /// Takes in a new state of the cluster.
    pub(super) fn take_in(self: &Arc<Self>, cluster: Cluster) -> Result<(), ReplicationError> {
        if let MembershipState::Forming(agreement) = self.context.folder.identity().standing {
            let Some(member) =
                cluster.members.get(&self.context.node).filter(|_| cluster.id == agreement.cluster_id)
            else {
                return Err(ReplicationError::Meta(format!(
                    "this node agreed to bootstrap cluster {:016x} but was added to {:016x}",
                    agreement.cluster_id, cluster.id
                )));
            };
            let meta_replica = member.meta_replica;
            self.context
                .folder
                .set_standing(MembershipState::Member { cluster_id: cluster.id, meta_replica })?;
            self.standing_changed.notify_waiters();
            tracing::info!(cluster = %cluster.name, members = cluster.members.len(), "cluster bootstrap completed");
        }
        self.context.know_cluster(cluster.id);
        let mut moved = self.moved.lock();
        for (node, member) in cluster.members.iter().filter(|(node, _)| **node != self.context.node) {
            self.context.peers.set_name(*node, &member.name);
            if moved.get(node).is_some_and(|(recorded, _)| *recorded != member.address) {
                moved.remove(node);
            }
            let address = moved.get(node).map_or(&member.address, |(_, new)| new);
            // A part of a restore has no address until its first start.
            if !address.is_empty() {
                self.context.peers.set_address(*node, address);
            }
        }
        drop(moved);
        for gone in cluster.removed.keys() {
            self.context.peers.forget(*gone);
        }
        if cluster.map.epoch() != self.context.map.load().epoch() {
            self.context.map.store(Arc::new(cluster.map.clone()));
        }
        if let Some(Response::Removed(reason)) = handlers::removed(Some(&cluster), self.context.node) {
            self.shut_out(reason);
            return Ok(());
        }
        let cluster = Arc::new(cluster);
        self.context.cluster.store(Some(Arc::clone(&cluster)));
        if self.context.config.stores
            && let Err(error) = self.context.folder.note_others(&heal::others(&cluster, self.context.node))
        {
            tracing::warn!(%error, "failed to record the replicas of other nodes");
        }
        let (own, said) =
            (self.context.folder.identity().meta_replica(), cluster.members.get(&self.context.node));
        match said.map(|member| member.meta_replica) {
            Some(said) if Some(said) > own => {
                let reason = "another process, started from a copy of this data directory, replaced this node; stop one of the \
                              two, and start it with an empty data directory and a unique --node.name";
                self.shut_out(reason.to_owned());
                return Ok(());
            }
            said if said != own => {
                self.wait_for("waiting for the cluster state, which lists this node's replicas".to_owned());
                return Ok(());
            }
            _ => {
                leave::look(self);
                self.start_replicas(&cluster);
            }
        }
        self.wait_for(String::new());
        self.local.note_change();
        self.announce.notify_one();
        Ok(())
    }

    /// This node does not belong to its cluster any more: it says so, and takes no part.
    pub(super) fn shut_out(&self, reason: String) {
        if self.out.swap(true, Ordering::Relaxed) {
            return;
        }
        tracing::error!(%reason, "this node no longer participates in its cluster");
        self.context.cluster.store(None);
        self.context.waits_for.lock().clone_from(&reason);
        for local in self.local.shards.write().values_mut() {
            *local = ShardState::Failed(reason.clone());
        }
        *self.context.membership_failure.lock() = Some(reason);
        let groups: Vec<Arc<Group>> = self.context.groups.write().drain().map(|(_, group)| group).collect();
        self.context.raft.data.spawn(async move { join_all(groups.iter().map(|group| group.stop())).await });
        self.local.note_change();
    }

    /// Starts the replicas that the meta state places here and that do not run yet.
    pub(super) fn start_replicas(self: &Arc<Self>, cluster: &Arc<Cluster>) {
        for (shard, replica, placed) in cluster.replicas_on(self.context.node) {
            if self.local.shards.read().contains_key(&shard) || self.leaving.lock().contains(&shard) {
                continue;
            }
            self.local.set(shard, ShardState::Starting);
            let founders = placed.founder.then(|| founders(cluster, shard, replica.0));
            let membership = Arc::clone(self);
            self.context.raft.data.spawn(async move {
                fetch_state::bring_shard(&membership, shard, replica).await;
                while let Err(error) = start_shard(&membership.local, shard, replica, founders.clone()).await
                {
                    if membership.is_over() || membership.context.is_gone(replica) {
                        return;
                    }
                    if !error.is_disk_full() {
                        tracing::error!(shard = shard.0, %error, "failed to start a shard");
                        membership.local.set(shard, ShardState::Failed(error.to_string()));
                        if error.is_damage() {
                            membership.local.damages.note(replica.0, shard, &error.to_string());
                        }
                        return;
                    }
                    wait_for_space(replica.0, &error).await;
                }
            });
        }
    }
}

/// The founders of a shard, of which `replica` is one.
fn founders(cluster: &Cluster, shard: ShardId, replica: u64) -> InitialMembers {
    let of_shard = cluster.replicas.get(&shard).into_iter().flatten().filter(|(_, placed)| placed.founder);
    let voters = of_shard.map(|(id, placed)| (id.0, Peer { node: placed.node.0 })).collect();
    InitialMembers { voters, first: cluster.first_leader(shard).is_some_and(|first| first.0 == replica) }
}

/// Starts this node's replica of the meta group, and what follows its state.
pub(super) async fn start_meta(
    membership: &Arc<Membership>,
    replica: u64,
    founders: Option<InitialMembers>,
) -> Result<Arc<Group>, ReplicationError> {
    if let Some(meta) = membership.context.meta.load_full() {
        return Ok(meta);
    }
    let finishing = Arc::clone(&membership.context);
    let finish = move || catch_up::finish(&finishing, storage::Subject::Meta, ReplicaId(replica));
    let finished = membership.context.raft.pool.run_blocking(finish).await;
    finished.map_err(|error| ReplicationError::group("meta group", error))??;
    let target = Target::Meta(Arc::clone(&membership.context.store));
    let meta =
        Group::start(&membership.context.raft, "meta group".into(), GroupId(replica), target, founders)
            .await?;
    membership.context.groups.write().insert(replica, Arc::clone(&meta));
    membership.context.meta.store(Some(Arc::clone(&meta)));
    let following = Arc::clone(membership);
    let followed = Arc::clone(&meta);
    membership.context.raft.data.spawn(async move {
        if let Err(error) = follow(&following, &followed).await {
            tracing::error!(%error, "failed to apply the cluster state");
            if following.context.cluster.load().is_none() {
                heal::restart_if_database_is_corrupt(&following.context, &error);
            }
            *following.context.membership_failure.lock() = Some(error.to_string());
            following.local.note_change();
        }
    });
    (membership.tasks)(membership);
    Ok(meta)
}

/// Takes the meta state in whenever it changes, until the group stops.
pub(crate) async fn follow(membership: &Arc<Membership>, meta: &Arc<Group>) -> Result<(), ReplicationError> {
    let (mut applied, table) = (meta.applied(), membership.context.store.meta());
    let mut seen = None;
    loop {
        // Counted before it is read: what comes meanwhile is read again.
        let changes = meta::changes(table);
        if seen != Some(changes)
            && let Some(cluster) = meta::read(table)?
        {
            seen = Some(changes);
            if membership.context.cluster.load().as_deref() != Some(&cluster) {
                membership.take_in(cluster)?;
            }
        }
        if applied.changed().await.is_err() {
            return Ok(());
        }
    }
}
