//! The cluster status: members, shards, leaders, replicas, lag, settings and drift.
//!
//! Each node reports on its own groups, and the node that receives the request merges all reports.
//! A node that does not respond is shown as unreachable.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use model::seam::{
    BoxFuture, ClusterStatus, ClusterView, MemberStatus, Rebalancing, ReplicaStatus, ShardStatus,
};
use model::{Failure, NodeId, ShardId};

use crate::error::RETRY_AFTER;
use crate::maintenance::scrub;
use crate::messages::Request;
use crate::messages::status::NodeStatus;
use crate::meta::settings::SettingError;
use crate::node::{Replication, moves};
use crate::shard::LocalShards;
use crate::shard::leader::route_request_to_shard_leader;
use crate::{membership, meta};

/// The number of attempts to commit a change of settings or members that conflicts with concurrent
/// changes.
const MAX_ATTEMPTS: usize = 10;

impl ClusterView for Replication {
    fn cluster_status(&self) -> BoxFuture<'_, ClusterStatus> {
        Box::pin(gather_cluster_status(&self.parts.local))
    }

    fn change_cluster_settings(
        &self,
        changes: Vec<(String, String)>,
    ) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move {
            let context = &self.parts.context;
            for _ in 0..MAX_ATTEMPTS {
                let cluster = context.cluster_state()?;
                let invalid = |error: SettingError| Failure::invalid(error.to_string());
                let new = cluster.settings_with_changes(&changes).map_err(invalid)?;
                let mut command = meta::replace_cluster_settings(&cluster.settings, &new);
                if new.values == cluster.settings.values {
                    // The condition is still checked, because this node's settings may be stale.
                    command.writes.clear();
                }
                if context.commit_meta_command(&command).await? {
                    return self.coordinator().activate_settings().await;
                }
                context.wait_for_cluster_change(&cluster).await;
            }
            Err(Failure::unavailable(
                "the settings are being changed concurrently; try again",
                RETRY_AFTER,
            ))
        })
    }

    fn transfer_leader(&self, shard: ShardId, node: String) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move {
            let context = &self.parts.context;
            let cluster = context.cluster_state()?;
            let to = cluster.resolve_member(&node)?;
            route_request_to_shard_leader(
                &self.parts.local,
                shard,
                &Request::TransferLeader { shard, to },
            )
            .await
        })
    }

    fn remove_node(&self, node: String) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move {
            let context = &self.parts.context;
            for _ in 0..MAX_ATTEMPTS {
                let cluster = context.cluster_state()?;
                let node = cluster.resolve_member(&node)?;
                let replicas = cluster.replicas_on(node).len();
                if replicas > 0 {
                    let name = &cluster.members[&node].name;
                    let reason = format!(
                        "node {name} has {replicas} shard replicas: move them first with isobar cluster drain {name}. If it is \
                         lost, replace it: isobar cluster replace {name}"
                    );
                    return Err(Failure::invalid(reason));
                }

                let is_removed = context
                    .commit_meta_command(&meta::remove_empty_member(
                        &cluster,
                        node,
                        &cluster.members[&node],
                    ))
                    .await?;
                context.wait_for_cluster_change(&cluster).await;
                if is_removed {
                    return Ok(());
                }
            }
            Err(Failure::unavailable(
                "the node's record is being changed concurrently; try again",
                RETRY_AFTER,
            ))
        })
    }

    fn start_replica_move(
        &self,
        shard: ShardId,
        from: String,
        to: String,
    ) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move { moves::move_replica(&self.parts.local, shard, &from, &to).await })
    }

    fn set_drained(
        &self,
        node: String,
        drained: bool,
        allow_fewer_zones: bool,
    ) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move {
            moves::set_node_drained(&self.parts.local, &node, drained, allow_fewer_zones).await
        })
    }

    fn rebalance_replicas(&self, dry_run: bool) -> BoxFuture<'_, Result<Rebalancing, Failure>> {
        Box::pin(async move { moves::rebalance_replicas(&self.parts.local, dry_run).await })
    }

    fn admin_status_notices(&self) -> Vec<String> {
        let mut component_notes = self.parts.context.config_mismatches.lock().notes.clone();
        component_notes.extend(self.parts.context.notes.lock().values().cloned());
        let quorum_note = self.has_lost_quorum().then(|| {
            "Quorum lost: this node cannot reach a quorum of the replicas of the meta group or of a shard."
                .to_owned()
        });
        quorum_note
            .into_iter()
            .chain(self.parts.context.describe_stalled_nodes())
            .chain(self.parts.context.describe_nodes_with_failed_storage())
            .chain(self.describe_failing_work())
            .chain(component_notes)
            .chain(self.restore_mode().map(|mode| mode.notice().to_owned()))
            .chain(membership::collect_cluster_status_messages(
                &self.parts.membership,
            ))
            .collect()
    }

    fn replace_node(&self, node: String) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(
            async move { membership::mark_node_for_replacement(&self.parts.local, &node).await },
        )
    }
}

async fn gather_cluster_status(local: &LocalShards) -> ClusterStatus {
    let context = &local.context;
    let Some(cluster) = context.cluster.load_full() else {
        return ClusterStatus {
            name: context.data_dir.identity().cluster_name,
            id: 0,
            node: context.node,
            waits_for: context.waiting_reason.lock().clone(),
            members: Vec::new(),
            shards: Vec::new(),
            moves: Vec::new(),
            settings_version: 0,
            settings: BTreeMap::new(),
            splits: String::new(),
            scrub: String::new(),
        };
    };

    let requests = cluster
        .members
        .keys()
        .map(|node| async move { (*node, local.request_node_status(*node).await) });
    let statuses: BTreeMap<NodeId, Option<NodeStatus>> =
        join_all(requests).await.into_iter().collect();
    let replica_view = |node: NodeId, replica: u64| {
        statuses
            .get(&node)
            .and_then(Option::as_ref)
            .and_then(|status| status.replicas.get(&replica))
            .copied()
    };

    let factor = cluster.settings.replication_factor();
    let shards: Vec<ShardStatus> = cluster
        .map
        .all_shards()
        .into_iter()
        .map(|shard| {
            let placed = cluster.replicas.get(&shard).into_iter().flatten();
            let replicas: Vec<_> = placed
                .map(|(id, placed)| (*id, placed.node, replica_view(placed.node, id.0)))
                .collect();
            let committed = replicas
                .iter()
                .filter_map(|(_, _, view)| view.map(|v| v.committed))
                .max()
                .unwrap_or(0);
            let ready_voters = replicas
                .iter()
                .filter(|(_, _, view)| view.is_some_and(|v| v.ready && v.is_voter))
                .count();

            ShardStatus {
                shard,
                // A leader that has lost its quorum does not step down by itself.
                leader: replicas
                    .iter()
                    .find(|(_, _, view)| view.is_some_and(|v| v.is_leader))
                    .filter(|_| context.voter_counts_if_quorum_unreachable(shard).is_none())
                    .map(|(_, node, _)| *node),
                // A replica that is being moved off its node still counts as a ready Raft voter
                // until its replacement is ready, so a move is not reported as a missing replica.
                missing: factor.saturating_sub(ready_voters),
                replicas: replicas
                    .into_iter()
                    .map(|(replica, node, view)| {
                        // For an unreachable replica, use the last applied index that it reported
                        // to this node.
                        let applied = view.map(|view| view.applied);
                        let applied = applied.or_else(|| {
                            local
                                .connectivity
                                .last_reported_applied_index(node, replica.0)
                        });
                        let lag = committed.saturating_sub(applied.unwrap_or(0));
                        let leaving = cluster.replicas[&shard]
                            .get(&replica)
                            .is_some_and(|p| p.leaving);
                        ReplicaStatus {
                            replica,
                            node,
                            view,
                            lag,
                            leaving,
                        }
                    })
                    .collect(),
            }
        })
        .collect();

    let meta = context.meta.load_full();
    let voters: BTreeSet<u64> = meta
        .iter()
        .flat_map(|meta| meta.membership().voter_ids().collect::<Vec<_>>())
        .collect();
    let meta_leader = meta
        .and_then(|meta| meta.known_leader())
        .map(|(_, node)| node);

    let members = cluster
        .members
        .iter()
        .map(|(node, member)| MemberStatus {
            node: *node,
            name: member.name.clone(),
            zone: member.zone.clone(),
            address: member.address.clone(),
            is_reachable: statuses.get(node).is_some_and(Option::is_some),
            meta_voter: voters.contains(&member.meta_replica),
            meta_leader: meta_leader == Some(*node),
            replicas: cluster.replicas_on(*node).len(),
            led_shards: shards
                .iter()
                .filter(|shard| shard.leader == Some(*node))
                .count(),
            is_storage_node: member.is_storage_node(),
            drained: cluster.drained.contains(node),
            disk_full: statuses
                .get(node)
                .and_then(Option::as_ref)
                .is_some_and(NodeStatus::is_disk_full),
            is_stalled: (statuses
                .get(node)
                .and_then(|status| status.as_ref()?.progress.as_ref()))
            .is_some_and(|it| it.is_stalled),
            drift: context.settings_differing_from_cluster(&cluster, *node, &member.node_config),
            cold_storage: statuses
                .get(node)
                .and_then(|status| status.as_ref()?.cold_storage.clone()),
        })
        .collect();

    ClusterStatus {
        name: cluster.name.clone(),
        id: cluster.id,
        node: context.node,
        waits_for: String::new(),
        members,
        moves: moves::replica_moves_in_progress(&cluster, &statuses),
        shards,
        settings_version: cluster.settings.version,
        settings: cluster.settings.values.clone(),
        splits: crate::split::describe_splits(
            context,
            &cluster,
            &(statuses.into_iter())
                .filter_map(|(node, status)| Some((node, status?)))
                .collect(),
        ),
        scrub: scrub::describe_scrub_progress(local),
    }
}
