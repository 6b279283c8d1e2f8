//! Schedules replica moves, automatically or on an operator's request.
//!
//! The meta group's leader rebuilds the replicas of lost nodes, empties drained nodes, removes
//! surplus replicas and balances load, a few moves at a time ([`MoveScheduler`]). Operators can
//! move replicas, drain nodes and start rebalancing. Either way a move is only a change of the meta
//! state, which the shard leaders carry out (`reconcile`), so it continues whichever node stops.
//! `topology::moves` decides the placement.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use model::seam::{MoveStatus, PlannedMove, Rebalancing};
use model::{Failure, NodeId, ShardId};
use topology::moves::{NodeCapacity, ReplicaChange, ShardReplicas};

use crate::capacity;
use crate::context::Context;
use crate::error::RETRY_AFTER;
use crate::messages::status::NodeStatus;
use crate::meta::{self, Cluster};
use crate::shard::placement::{collect_replica_layout, replica_layout_from_cluster_state};
use crate::shard::{LocalShards, placement_report};

/// The interval between two checks of the replica placement.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The number of attempts to commit a placement change that conflicts with concurrent changes of
/// the cluster state.
const MAX_ATTEMPTS: usize = 10;

/// The inputs of balancing: the nodes that may hold replicas, and the replication factor.
type BalanceInputs = (BTreeSet<NodeId>, usize);

/// The state that the meta group's leader keeps between two checks of the replica placement.
#[derive(Debug, Default)]
pub(super) struct MoveScheduler {
    last_check: Option<Duration>,
    /// The current set of eligible nodes and replication factor, and the monotonic time since which
    /// they are unchanged.
    stable_since: Option<(BalanceInputs, Duration)>,
    /// The last time at which the replicas were found to be balanced over the nodes.
    last_balanced: Option<Duration>,
}

impl MoveScheduler {
    /// Places missing replicas and starts the replica moves that are due.
    pub(super) async fn schedule_replica_moves(
        &mut self,
        local: &LocalShards,
        cluster: &Cluster,
    ) -> Result<(), Failure> {
        let context = &local.context;
        let now = context.clock.monotonic_time();
        if self
            .last_check
            .is_some_and(|at| now.saturating_sub(at) < POLL_INTERVAL)
        {
            return Ok(());
        }
        self.last_check = Some(now);

        // A move would cancel a split.
        let may_balance =
            self.is_ready_to_rebalance_replicas(context, cluster, now) && cluster.split.is_none();
        if !may_balance && !replica_layout_from_cluster_state(cluster).needs_replica_changes() {
            return placement_report::store_shards_waiting_for_disk_space(context, &[]).await;
        }

        let mut layout = collect_replica_layout(local, cluster).await.0;
        #[cfg(feature = "seeded_bugs")]
        crate::raft::seeded_bugs::seeded_bug_ignore_sizes_or_zones_in_placement(
            &context.log,
            &mut layout,
        );
        if let Some(command) = meta::add_replicas(cluster, &layout.add_missing_replicas()) {
            return context.commit_meta_command(&command).await.map(|_| ());
        }

        let changes = layout.start_replica_changes(may_balance);
        placement_report::store_shards_waiting_for_disk_space(
            context,
            &layout.shards_waiting_for_space(),
        )
        .await?;
        if changes.is_empty() {
            let has_moves = layout.shards.values().any(ShardReplicas::is_moving);
            self.last_balanced =
                (may_balance && !has_moves && layout.trimming.is_empty()).then_some(now);
            return Ok(());
        }
        start_replica_moves(context, cluster, &changes)
            .await
            .map(|_| ())
    }

    /// Whether nodes and settings have been stable for long enough to rebalance, and no maintenance
    /// window is active.
    fn is_ready_to_rebalance_replicas(
        &mut self,
        context: &Context,
        cluster: &Cluster,
        now: Duration,
    ) -> bool {
        let sites = cluster
            .nodes_eligible_for_replicas()
            .into_iter()
            .map(|site| site.node);
        let inputs = (
            sites.filter(|node| !cluster.lost.contains(node)).collect(),
            cluster.settings.replication_factor(),
        );
        let delay = context.config.balance_after;
        if self
            .stable_since
            .as_ref()
            .is_none_or(|(before, _)| *before != inputs)
        {
            (self.stable_since, self.last_balanced) = (Some((inputs, now)), None);
        }

        let has_waited = |since: Duration| now.saturating_sub(since) >= delay;
        !is_in_maintenance_window(context, cluster)
            && self
                .stable_since
                .as_ref()
                .is_some_and(|(_, since)| has_waited(*since))
            && self.last_balanced.is_none_or(has_waited)
    }

    /// Marks a storage node as lost after it was unreachable or out of service for too long.
    /// Because this node itself may be cut off, more than half of the storage nodes must respond, and
    /// no responding node may reach a node that seems unreachable.
    pub(super) async fn mark_node_lost_if_peers_confirm(
        &mut self,
        local: &LocalShards,
        cluster: &Cluster,
        node: NodeId,
    ) -> Result<(), Failure> {
        let context = &local.context;
        if cluster.lost.contains(&node)
            || context.config.repair_after.is_zero()
            || is_in_maintenance_window(context, cluster)
        {
            return Ok(());
        }

        let statuses = local.request_all_node_statuses().await;
        let is_storage_node = |node: &NodeId| {
            cluster
                .members
                .get(node)
                .is_some_and(meta::members::Member::is_storage_node)
        };
        let responding = statuses.keys().filter(|node| is_storage_node(node)).count();
        let is_reached = statuses.values().any(|status| {
            status
                .reachable_peers
                .as_ref()
                .is_some_and(|reached| reached.contains(&node))
        });
        let is_out_of_service =
            statuses.contains_key(&node) && context.has_been_out_of_service_too_long(node);
        if is_reached && !is_out_of_service || responding * 2 <= cluster.storage_members().count() {
            return Ok(());
        }

        let member = &cluster.members[&node];
        tracing::warn!(
            node = member.name,
            after = ?context.config.repair_after,
            "a node was {} for too long and is considered lost; rebuilding its replicas on other nodes, if there are \
             enough",
            if is_out_of_service { "without working storage" } else { "unreachable" }
        );
        context
            .commit_meta_command(&meta::mark_node_lost(node, member))
            .await
            .map(|_| ())
    }
}

impl Context {
    /// Whether `node` last reported that its storage has been failed or hung for as long as a dead
    /// node gets to return.
    pub(super) fn has_been_out_of_service_too_long(&self, node: NodeId) -> bool {
        self.health().of(node).out_of_service_for > self.config.repair_after
    }
}

/// Whether an operator has suspended automatic replica moves with `maintenance-until`.
fn is_in_maintenance_window(context: &Context, cluster: &Cluster) -> bool {
    cluster.settings.maintenance_until() > context.clock.now_ms()
}

/// Returns the replica moves in progress, from the meta state and the statuses of the receiving
/// nodes.
pub(super) fn replica_moves_in_progress(
    cluster: &Cluster,
    statuses: &BTreeMap<NodeId, Option<NodeStatus>>,
) -> Vec<MoveStatus> {
    let status_of = |node: NodeId| statuses.get(&node).and_then(Option::as_ref);
    let mut moves = Vec::new();
    for (shard, shard_replicas) in &cluster.replicas {
        let mut leaving: Vec<_> = shard_replicas
            .iter()
            .filter(|(_, placed)| placed.leaving)
            .collect();
        let newest_leaving = leaving.last().map(|(replica, _)| **replica);
        for (replica, placed) in cluster.non_leaving_replicas(*shard) {
            // A new replica that already votes still counts as moving until the replica that it
            // replaces has left.
            let is_voter = status_of(placed.node)
                .and_then(|status| status.replicas.get(&replica.0))
                .is_some_and(|view| view.is_voter);
            let is_replacement = newest_leaving.is_some_and(|old| replica > old);
            if placed.is_initial || is_voter && !is_replacement {
                continue;
            }

            let snapshot = status_of(placed.node)
                .and_then(|status| status.incoming_snapshots.get(shard))
                .copied();
            let snapshot = snapshot.unwrap_or_default();
            moves.push(MoveStatus {
                shard: *shard,
                from: leaving
                    .pop()
                    .map(|(_, placed)| cluster.display_name(placed.node))
                    .unwrap_or_default(),
                to: cluster.display_name(placed.node),
                bytes: snapshot.bytes,
                total: snapshot.total,
                seconds_left: Some(snapshot.seconds_left).filter(|seconds| *seconds > 0),
            });
        }

        moves.extend(leaving.into_iter().map(|(_, placed)| MoveStatus {
            shard: *shard,
            from: cluster.display_name(placed.node),
            to: String::new(),
            bytes: 0,
            total: 0,
            seconds_left: None,
        }));
    }
    moves
}

/// Commits the start of the replica moves in `changes`. Returns false if the cluster state has
/// changed meanwhile.
async fn start_replica_moves(
    context: &Context,
    cluster: &Cluster,
    changes: &[ReplicaChange],
) -> Result<bool, Failure> {
    let Some(command) = meta::build_command_to_start_replica_changes(cluster, changes) else {
        return Ok(false);
    };
    let name = |node: Option<NodeId>| {
        node.map_or_else(|| "-".to_owned(), |node| cluster.display_name(node))
    };
    for ReplicaChange { shard, from, to } in changes {
        tracing::info!(
            shard = shard.0,
            from = name(*from),
            to = name(*to),
            "moving a replica"
        );
    }
    let is_started = context.commit_meta_command(&command).await?;
    context.wait_for_cluster_change(cluster).await;
    Ok(is_started)
}

fn concurrent_cluster_state_change_error() -> Failure {
    Failure::unavailable(
        "the cluster state is being changed concurrently; try again",
        RETRY_AFTER,
    )
}

/// Starts moving the replica of `shard` from node `from` to node `to`.
pub(crate) async fn move_replica(
    local: &LocalShards,
    shard: ShardId,
    from: &str,
    to: &str,
) -> Result<(), Failure> {
    for _ in 0..MAX_ATTEMPTS {
        let cluster = local.context.cluster_state()?;
        let nodes = (cluster.resolve_member(from)?, cluster.resolve_member(to)?);
        let mut layout = collect_replica_layout(local, &cluster).await.0;

        let replicas = layout.shards.get(&shard);
        let replicas =
            replicas.ok_or_else(|| Failure::invalid(format!("there is no shard {shard}")))?;
        if !replicas.nodes.contains(&nodes.0) {
            return Err(Failure::invalid(format!(
                "node {from} has no replica of shard {shard}, or it is already leaving"
            )));
        }
        if replicas.nodes.contains(&nodes.1) {
            return Err(Failure::invalid(format!(
                "node {to} already has a replica of shard {shard}"
            )));
        }

        match layout.nodes.get(&nodes.1).map(|(_, capacity)| capacity) {
            Some(NodeCapacity::Open) => {}
            Some(NodeCapacity::Closed | NodeCapacity::Full) => {
                let reason = format!("node {to} is unreachable, or its disk or memory is full");
                return Err(Failure::unavailable(reason, RETRY_AFTER));
            }
            Some(NodeCapacity::Drained) => {
                let reason = format!(
                    "node {to} is drained: run isobar cluster undrain {to} to use it again"
                );
                return Err(Failure::invalid(reason));
            }
            Some(NodeCapacity::Lost) => {
                return Err(Failure::invalid(format!("node {to} is considered lost")));
            }
            None => {
                return Err(Failure::invalid(format!(
                    "node {to} stores no data (--role)"
                )));
            }
        }

        if replicas.is_leaderless {
            return Err(Failure::unavailable(
                format!("shard {shard} currently has no leader"),
                RETRY_AFTER,
            ));
        }

        // An administrator has chosen the destination node of this replica move, so the replica
        // only has to fit within the node's space limit, without the free space that automatic
        // moves leave.
        for space in layout.space.iter_mut().chain(&mut layout.memory) {
            space.nodes.values_mut().for_each(|it| it.headroom = 0.0);
        }
        if !layout.can_accept_replica(shard, nodes.1) {
            let reason = format!(
                "node {to} is not known to have room for shard {shard} on its disk, within retention-size and within --ingest.memory-limit"
            );
            return Err(Failure::unavailable(reason, RETRY_AFTER));
        }

        let change = ReplicaChange {
            shard,
            from: Some(nodes.0),
            to: Some(nodes.1),
        };
        if start_replica_moves(&local.context, &cluster, &[change]).await? {
            return Ok(());
        }
    }
    Err(concurrent_cluster_state_change_error())
}

/// Marks a node as drained, so that its replicas move away, or lets it hold replicas again.
pub(crate) async fn set_node_drained(
    local: &LocalShards,
    node: &str,
    drained: bool,
    allow_fewer_zones: bool,
) -> Result<(), Failure> {
    let context = &local.context;
    for _ in 0..MAX_ATTEMPTS {
        let cluster = context.cluster_state()?;
        let id = cluster.resolve_member(node)?;
        if cluster.drained.contains(&id) == drained {
            return Ok(());
        }

        let rejection = drained
            .then(|| {
                replica_layout_from_cluster_state(&cluster)
                    .drain_rejection_reason(id, allow_fewer_zones)
            })
            .flatten();
        if let Some(reason) = rejection {
            return Err(Failure::invalid(format!(
                "node {node} cannot be drained: {reason}"
            )));
        }

        let is_applied = context
            .commit_meta_command(&meta::set_member_drained(
                id,
                &cluster.members[&id],
                drained,
            ))
            .await?;
        context.wait_for_cluster_change(&cluster).await;
        if is_applied {
            return Ok(());
        }
    }
    Err(concurrent_cluster_state_change_error())
}

/// Starts rebalancing and returns the moves that start now. With `dry_run`, changes nothing and
/// returns all moves that balancing needs.
pub(crate) async fn rebalance_replicas(
    local: &LocalShards,
    dry_run: bool,
) -> Result<Rebalancing, Failure> {
    for _ in 0..MAX_ATTEMPTS {
        let cluster = local.context.cluster_state()?;
        let (mut layout, loads) = collect_replica_layout(local, &cluster).await;
        // The operator does not want to wait for that.
        layout.trimming.clear();
        let obstacles = capacity::describe_balance_obstacles(&cluster, &layout);
        let changes = if dry_run {
            layout.plan_all_replica_changes()
        } else {
            layout.start_replica_changes(true)
        };

        let name = |node: Option<NodeId>| {
            node.map(|node| cluster.display_name(node))
                .unwrap_or_default()
        };
        let moves = changes
            .iter()
            .map(|ReplicaChange { shard, from, to }| PlannedMove {
                shard: *shard,
                from: name(*from),
                to: name(*to),
                bytes: loads.get(shard).map_or(0, |load| load.0),
            });
        let moves = moves.collect();

        if dry_run
            || changes.is_empty()
            || start_replica_moves(&local.context, &cluster, &changes).await?
        {
            return Ok(Rebalancing { moves, obstacles });
        }
    }
    Err(concurrent_cluster_state_change_error())
}

#[cfg(test)]
mod tests {
    use model::ReplicaId;
    use model::seam::ReplicaView;

    use super::*;
    use crate::context::transfers::IncomingSnapshot;
    use crate::meta::tests::build_test_cluster_state;

    #[test]
    fn move_is_reported_until_the_old_replica_is_removed() {
        let mut cluster = build_test_cluster_state(4, 3);
        let statuses =
            |is_voter: bool, cluster: &Cluster| -> BTreeMap<NodeId, Option<NodeStatus>> {
                let status_of = |node: NodeId| {
                    let mut status = NodeStatus::default();
                    for (_, replica, placed) in cluster.replicas_on(node) {
                        status.replicas.insert(
                            replica.0,
                            ReplicaView {
                                is_voter: is_voter || placed.is_initial,
                                ..ReplicaView::default()
                            },
                        );
                    }
                    status.incoming_snapshots.insert(
                        ShardId(1),
                        IncomingSnapshot {
                            bytes: 5,
                            total: 10,
                            seconds_left: 7,
                        },
                    );
                    status
                };
                cluster
                    .members
                    .keys()
                    .map(|node| (*node, Some(status_of(*node))))
                    .collect()
            };

        assert_eq!(
            replica_moves_in_progress(&cluster, &statuses(true, &cluster)),
            []
        );

        let shard = ShardId(1);
        let replica_nodes: Vec<NodeId> = cluster
            .non_leaving_replicas(shard)
            .map(|(_, placed)| placed.node)
            .collect();
        let target = *cluster
            .members
            .keys()
            .find(|node| !replica_nodes.contains(node))
            .unwrap();
        let shard_replicas = cluster.replicas.get_mut(&shard).unwrap();
        shard_replicas.values_mut().next().unwrap().leaving = true;
        shard_replicas.insert(
            ReplicaId(999),
            meta::PlacedReplica {
                node: target,
                is_initial: false,
                leaving: false,
            },
        );

        let expected = MoveStatus {
            shard,
            from: cluster.display_name(replica_nodes[0]),
            to: cluster.display_name(target),
            bytes: 5,
            total: 10,
            seconds_left: Some(7),
        };
        for is_voter in [false, true] {
            assert_eq!(
                replica_moves_in_progress(&cluster, &statuses(is_voter, &cluster)),
                std::slice::from_ref(&expected)
            );
        }

        cluster
            .replicas
            .get_mut(&shard)
            .unwrap()
            .retain(|_, placed| !placed.leaving);
        assert_eq!(
            replica_moves_in_progress(&cluster, &statuses(true, &cluster)),
            []
        );

        // The move status of a replica that is removed without a replacement has no target node.
        cluster
            .replicas
            .get_mut(&shard)
            .unwrap()
            .get_mut(&ReplicaId(999))
            .unwrap()
            .leaving = true;
        let moves = replica_moves_in_progress(&cluster, &statuses(true, &cluster));
        assert_eq!((moves.len(), moves[0].to.as_str()), (1, ""));
    }
}
