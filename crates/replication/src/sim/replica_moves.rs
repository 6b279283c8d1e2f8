//! Scenarios in which a node loses power at one step of a replica move, or is lost permanently.

use model::{NodeId, ReplicaId, ShardId};

use super::node::{ShutdownKind, SimNode};
use super::world::World;
use crate::meta::{Cluster, replace_cluster_settings};
use crate::node::moves;
use crate::raft::group::Group;

/// The steps of a replica move, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum MoveStep {
    /// The move is recorded in the meta state.
    Recorded,
    /// The new replica is a member of the Raft group.
    NewReplicaJoined,
    /// The new replica is a voter.
    NewReplicaPromoted,
    /// The old replica is no longer a member of the Raft group.
    OldReplicaLeft,
    /// The replica that was moved away is removed from the cluster metadata.
    OldReplicaUnregistered,
    /// The data of the old replica is deleted.
    OldDataDeleted,
}

impl MoveStep {
    pub(super) const ALL: [Self; 6] = [
        Self::Recorded,
        Self::NewReplicaJoined,
        Self::NewReplicaPromoted,
        Self::OldReplicaLeft,
        Self::OldReplicaUnregistered,
        Self::OldDataDeleted,
    ];
}

/// The nodes that lose power during a move.
#[derive(Clone, Copy, Debug)]
pub(super) enum Victim {
    /// The node with the old replica, which leads the shard at the start.
    Source,
    /// The node that receives the new replica.
    Destination,
    /// The node that leads the meta group loses power.
    MetaLeader,
    /// All nodes lose power at once.
    All,
}

impl Victim {
    pub(super) const ALL: [Self; 4] =
        [Self::Source, Self::Destination, Self::MetaLeader, Self::All];
}

const SHARD: ShardId = ShardId(1);

impl World {
    fn cluster_state_of_each_node(&self) -> Vec<std::sync::Arc<Cluster>> {
        self.nodes
            .iter()
            .filter_map(|node| node.running_node_components()?.context.cluster.load_full())
            .collect()
    }

    /// Returns the replica of the test shard on `node`, according to the meta state of any node.
    fn replica_on_node(&self, node: NodeId) -> Option<ReplicaId> {
        let find_replica = |cluster: &Cluster| {
            let replicas = cluster.replicas_on(node).into_iter();
            replicas
                .filter(|(shard, ..)| *shard == SHARD)
                .map(|(_, replica, _)| replica)
                .next()
        };
        self.cluster_state_of_each_node()
            .iter()
            .find_map(|cluster| find_replica(cluster))
    }

    /// Whether `predicate` holds for the Raft group on a leader of the test shard.
    fn shard_leader_satisfies(&self, predicate: impl Fn(&Group) -> bool) -> bool {
        let groups = self
            .nodes
            .iter()
            .filter_map(SimNode::running_node_components)
            .flat_map(|parts| parts.context.running_shards());
        let mut led = groups
            .into_iter()
            .filter(|(shard, group)| *shard == SHARD && group.leader_term().is_some());
        led.any(|(_, group)| predicate(&group))
    }

    /// Whether the move of the replica `old` from the node `from` to the node `to` has reached
    /// `step`.
    fn has_replica_move_reached_step(
        &self,
        step: MoveStep,
        old: ReplicaId,
        from: usize,
        to: NodeId,
    ) -> bool {
        let Some(new) = self.replica_on_node(to) else {
            return false;
        };
        let is_unregistered = self
            .cluster_state_of_each_node()
            .iter()
            .any(|cluster| cluster.is_replica_removed(old));
        match step {
            MoveStep::Recorded => true,
            MoveStep::NewReplicaJoined => {
                self.shard_leader_satisfies(|group| group.membership().get_node(&new.0).is_some())
            }
            MoveStep::NewReplicaPromoted => self.shard_leader_satisfies(|group| {
                group.membership().voter_ids().any(|id| id == new.0)
            }),
            MoveStep::OldReplicaLeft => {
                is_unregistered
                    || self.shard_leader_satisfies(|group| group.has_removed_replica(old.0))
            }
            MoveStep::OldReplicaUnregistered => is_unregistered,
            MoveStep::OldDataDeleted => {
                self.nodes[from]
                    .running_node_components()
                    .is_some_and(|parts| {
                        is_unregistered
                            && parts
                                .context
                                .store
                                .local_replica_id(SHARD)
                                .is_ok_and(|replica| replica.is_none())
                    })
            }
        }
    }

    /// Moves the leading replica to the fourth node, and cuts the power of `victim` once the move
    /// has reached `step`. Fails unless the move completes and every sample is stored exactly once.
    pub(super) fn test_power_cut_during_replica_move(
        &mut self,
        step: MoveStep,
        victim: Victim,
    ) -> Result<(), String> {
        self.bootstrap_cluster()?;
        self.start_node(3)?;
        self.await_convergence_and_verify_samples()?;
        self.simulate_with_client_traffic(3000)?;

        let leads_shard = |node: &SimNode| {
            let parts = node.running_node_components()?;
            let shards = parts.context.running_shards();
            shards
                .iter()
                .any(|(shard, group)| *shard == SHARD && group.leader_term().is_some())
                .then_some(node.index)
        };
        let from = self
            .nodes
            .iter()
            .find_map(leads_shard)
            .ok_or("the shard has no leader")?;
        let (Some(source), Some(target)) = (self.nodes[from].node_id(), self.nodes[3].node_id())
        else {
            return Err("the source or destination node has stopped".to_owned());
        };
        let old = self
            .replica_on_node(source)
            .ok_or("the source node has no replica")?;

        let parts = self.nodes[from]
            .running_node_components()
            .cloned()
            .ok_or("the source node has stopped")?;
        self.nodes[from].spawn_on_runtime(async move {
            let moved = moves::move_replica(
                &parts.local,
                SHARD,
                &source.to_string(),
                &target.to_string(),
            )
            .await;
            assert!(moved.is_ok(), "a move starts without faults: {moved:?}");
        });
        self.wait_until("the move reaches the chosen step", |world| {
            world.has_replica_move_reached_step(step, old, from, target)
        })?;

        let leads_meta = |node: &SimNode| {
            let meta = node.running_node_components()?.context.meta.load_full()?;
            meta.leader_term().map(|_| node.index)
        };
        let victims = match victim {
            Victim::Source => vec![from],
            Victim::Destination => vec![3],
            Victim::MetaLeader => self.nodes.iter().filter_map(leads_meta).collect(),
            Victim::All => (0..4).collect(),
        };

        let net = self.net.clone();
        for node_index in &victims {
            self.nodes[*node_index].kill_or_cut_power(&net, ShutdownKind::PowerCut);
        }
        self.simulate_with_client_traffic(500)?;
        for node_index in victims {
            self.start_node(node_index)?;
        }

        self.wait_until("the move completes", |world| {
            world.has_replica_move_reached_step(MoveStep::OldDataDeleted, old, from, target)
        })?;
        self.await_convergence_and_verify_samples()?;
        let replica_count = self
            .cluster_state_of_each_node()
            .first()
            .map_or(0, |cluster| cluster.replicas[&SHARD].len());
        if replica_count == 3 {
            Ok(())
        } else {
            Err(format!("{replica_count} replicas instead of 3"))
        }
    }

    /// Cuts the power of a node that has a replica, and checks that the fourth node takes over the
    /// replica. With `in_maintenance`, checks instead that no replica moves.
    pub(super) fn test_replica_rebuild_after_node_loss(
        &mut self,
        in_maintenance: bool,
    ) -> Result<(), String> {
        self.bootstrap_cluster()?;
        self.start_node(3)?;
        self.await_convergence_and_verify_samples()?;

        if in_maintenance {
            let parts = self.nodes[1]
                .running_node_components()
                .cloned()
                .ok_or("the node has stopped")?;
            self.nodes[1].spawn_on_runtime(async move {
                let cluster = parts
                    .context
                    .cluster_state()
                    .expect("the node is a cluster member");
                let until = [(
                    "maintenance-until".to_owned(),
                    "2100-01-01T00:00:00Z".to_owned(),
                )];
                let settings = cluster
                    .settings_with_changes(&until)
                    .expect("the timestamp is valid");
                let committed = parts
                    .context
                    .commit_meta_command(&replace_cluster_settings(&cluster.settings, &settings))
                    .await;
                assert!(
                    committed.is_ok_and(|committed| committed),
                    "a setting can be changed without faults"
                );
            });
            self.simulate_with_client_traffic(2000)?;
        }

        let net = self.net.clone();
        self.nodes[2].kill_or_cut_power(&net, ShutdownKind::PowerCut);
        let target = self.nodes[3]
            .node_id()
            .ok_or("the fourth node has stopped")?;
        if in_maintenance {
            self.simulate_with_client_traffic(20_000)?;
            return if self.replica_on_node(target).is_none() {
                Ok(())
            } else {
                Err("a replica moved during maintenance".to_owned())
            };
        }

        self.wait_until("the fourth node has a voting replica", |world| {
            let Some(new) = world.replica_on_node(target) else {
                return false;
            };
            world.shard_leader_satisfies(|group| {
                group.membership().voter_ids().any(|id| id == new.0)
            })
        })?;

        // Restart the node that lost power. Its replica was rebuilt elsewhere, so it may be
        // assigned a new one.
        self.start_node(2)?;
        self.await_convergence_and_verify_samples()
    }
}
