//! Recovers a running cluster from the permanent loss of nodes, group by group.
//!
//! 1. All other storage nodes report their Raft logs. If the meta group has no quorum, its best
//!    survivor becomes its only voter.
//! 2. The lost nodes are removed. Once every survivor rejects them, the log of a shard without a
//!    quorum cannot change.
//! 3. The best survivor of each such shard becomes its only voter. Ordinary repair then adds
//!    replicas.
//!
//! Every step follows from the current state, so an interrupted recovery can be repeated on any
//! node.

mod assess;
pub(super) mod survivor;

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use model::seam::BoxFuture;
use model::{Code, Failure, NodeId, ShardId};
use storage::Subject;
use tokio::time::Instant;

use crate::context::COMMIT_RPC_TIMEOUT;
use crate::error::RETRY_AFTER;
use crate::membership::Membership;
use crate::messages::recovery::{RecoveryRequest, ReplicaLog};
use crate::messages::{Request, Response};
use crate::meta::{self, Cluster};
use crate::node::{Replication, lost_shards};
use crate::shard::placement_report::format_shard_list;
use assess::{Assessment, assess_group_for_recovery, last_raft_log_term_and_index};

/// How long a recovery retries steps that fail for a transient reason.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(45);

/// The options of an operator's request to recover the cluster from permanently lost nodes.
#[derive(Clone, Debug, Default)]
pub struct RecoveryOptions {
    /// The names or ids of the lost nodes.
    pub lost: Vec<String>,
    /// Whether the operator accepts that the recovery may lose data. If false, the recovery changes
    /// nothing and fails with a description of what it would do.
    pub accept_data_loss: bool,
    /// Whether shards without a surviving replica start again without data.
    pub allow_empty_shards: bool,
}

impl Replication {
    /// Removes lost nodes, and recovers the groups that have no quorum without them. Returns a
    /// report with one line for each step taken.
    pub fn recover_cluster_from_node_loss(
        &self,
        options: RecoveryOptions,
    ) -> BoxFuture<'static, Result<Vec<String>, Failure>> {
        Box::pin(recover_lost_nodes(
            Arc::clone(&self.parts.membership),
            options,
        ))
    }
}

pub(crate) async fn recover_lost_nodes(
    membership: Arc<Membership>,
    options: RecoveryOptions,
) -> Result<Vec<String>, Failure> {
    let cluster = membership.context.cluster_state().map_err(|mut failure| {
        failure.message = format!(
            "this node has not finished starting ({}). Start the other survivors. If too few are left, stop them all, \
             and run `isobar cluster recover --storage.tsdb.path=DIR --accept-data-loss` on the one that ran last",
            failure.message
        );
        failure
    })?;
    let lost = resolve_lost_node_ids(&membership, &cluster, &options.lost).await?;
    let mut recovery = Recovery {
        membership,
        options,
        lost,
        report: Vec::new(),
    };

    let logs = recovery.fetch_surviving_raft_logs(&cluster).await?;
    if !recovery.options.accept_data_loss {
        return Err(Failure::invalid(
            recovery.format_recovery_plan(&cluster, &logs),
        ));
    }

    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    while let Err(mut failure) = recovery.run_remaining_recovery_steps().await {
        if failure.code == Code::Invalid {
            return Err(failure);
        }
        if Instant::now() >= deadline {
            recovery.report.push(format!(
                "the recovery is incomplete, repeat the command: {}",
                failure.message
            ));
            failure.message = recovery.report.join("\n");
            return Err(failure);
        }
        tracing::info!(error = %failure, "the recovery is not complete yet");
        tokio::time::sleep(RETRY_AFTER).await;
    }

    recovery.report.push(
        "all shards have a quorum; isobar cluster status shows the rebuilding of replicas"
            .to_owned(),
    );
    Ok(recovery.report)
}

/// Resolves the names of the lost nodes to ids. Accepts nodes that an earlier recovery has removed,
/// and rejects nodes that still respond.
async fn resolve_lost_node_ids(
    membership: &Membership,
    cluster: &Cluster,
    names: &[String],
) -> Result<Vec<NodeId>, Failure> {
    let mut lost = Vec::new();
    for name in names {
        let node = cluster.resolve_member(name).or_else(|unknown| {
            let id = u64::from_str_radix(name, 16).ok().map(NodeId);
            let removed = cluster
                .removed
                .iter()
                .find(|(node, former)| *former == name || Some(**node) == id);
            removed.map(|(node, _)| *node).ok_or(unknown)
        })?;
        lost.push(node);
    }

    let statuses = membership.local.request_all_node_statuses().await;
    // Reject the recovery if a surviving node's disk is full, because a recovered replica restarts,
    // which needs disk space.
    if let Some((node, _)) = statuses
        .iter()
        .find(|(node, status)| status.is_disk_full() && !lost.contains(node))
    {
        let reason = format!(
            "the disk of node {} is full: free space there first",
            cluster.display_name(*node)
        );
        return Err(Failure::unavailable(reason, RETRY_AFTER));
    }

    for node in lost
        .iter()
        .filter(|node| cluster.members.contains_key(node))
    {
        let name = cluster.display_name(*node);
        if statuses.contains_key(node) {
            return Err(Failure::invalid(format!(
                "node {name} still responds, so it is not lost"
            )));
        }
        let reaching = statuses
            .iter()
            .find(|(_, status)| status.reachable_peers.iter().flatten().any(|id| id == node));
        if let Some((peer, _)) = reaching {
            let reason = format!(
                "node {} still reaches node {name}, or did a moment ago",
                cluster.display_name(*peer)
            );
            return Err(Failure::unavailable(reason, RETRY_AFTER));
        }
    }
    Ok(lost)
}

/// Returns the shards of the map. While only the parent of a split has the data, it stands for its
/// children, which its survivors build once it has a leader. They are recovered afterwards.
fn shards_to_recover(cluster: &Cluster, logs: &[ReplicaLog]) -> Vec<ShardId> {
    let mut shards = cluster.map.all_shards();
    let Some(split) = cluster.committed_split() else {
        return shards;
    };
    let can_build = logs.iter().any(|log| {
        log.group == Subject::Shard(split.parent)
            && log.last.index > 0
            && split.replicas_to_build(cluster, log.node).is_some()
    });
    let is_unbuilt = |shard: &mut ShardId| {
        can_build
            && split.has_child(*shard)
            && assess_group_for_recovery(logs, Subject::Shard(*shard)) == Assessment::NoSurvivor
    };
    if shards.extract_if(.., is_unbuilt).count() > 0 {
        shards.push(split.parent);
    }
    shards
}

fn raft_group_display_name(group: Subject) -> String {
    match group {
        Subject::Meta => "the meta group".to_owned(),
        Subject::Shard(shard) => format!("shard {shard}"),
    }
}

struct Recovery {
    membership: Arc<Membership>,
    options: RecoveryOptions,
    lost: Vec<NodeId>,
    report: Vec<String>,
}

impl Recovery {
    fn format_recovery_plan(&self, cluster: &Cluster, logs: &[ReplicaLog]) -> String {
        let mut lines = vec![format!(
            "this permanently removes {} from the cluster",
            self.options.lost.join(", ")
        )];
        for group in [Subject::Meta].into_iter().chain(
            shards_to_recover(cluster, logs)
                .into_iter()
                .map(Subject::Shard),
        ) {
            let name = raft_group_display_name(group);
            match assess_group_for_recovery(logs, group) {
                Assessment::HasQuorum => {}
                Assessment::RecoverFrom(log) => lines.push(format!(
                    "{name} would continue from node {}, without the writes that it has not received",
                    cluster.display_name(log.node)
                )),
                Assessment::NoSurvivor => lines.push(format!("{name} has no surviving replica")),
            }
        }

        lines.push(
            "Nothing was changed. To proceed, repeat the command with --accept-data-loss"
                .to_owned(),
        );
        lines.join("\n")
    }

    /// Runs the recovery steps that are still necessary. Succeeds once every shard has confirmed
    /// that it has a quorum.
    async fn run_remaining_recovery_steps(&mut self) -> Result<(), Failure> {
        let local = Arc::clone(&self.membership.local);
        let cluster = local.context.cluster_state()?;
        // In this order, a replica that starts meanwhile is in one of the two.
        let starting = self.shards_waiting_for_cold_days(&cluster)?;
        let logs = self.fetch_surviving_raft_logs(&cluster).await?;
        let shards = shards_to_recover(&cluster, &logs);

        let mut empty = shards.clone();
        empty.retain(|shard| {
            assess_group_for_recovery(&logs, Subject::Shard(*shard)) == Assessment::NoSurvivor
                && !starting.contains(shard)
        });
        if !empty.is_empty() && !self.options.allow_empty_shards {
            return Err(Failure::invalid(format!(
                "shards {} have no surviving replica: bring a node back, restore a backup, recover a stopped node \
                 that has a salvaged replica with --storage.tsdb.path, or add --allow-empty-shards to continue with only their days in cold storage, if they have any",
                format_shard_list(&empty)
            )));
        }

        if let Assessment::RecoverFrom(best) = assess_group_for_recovery(&logs, Subject::Meta) {
            self.reject_stateless_nodes_with_newer_log(&cluster, best)
                .await?;
            self.report.push(self.promote_replica(best).await?);
            return Err(Failure::unavailable(
                "waiting for a leader of the meta group",
                RETRY_AFTER,
            ));
        }
        if self
            .lost
            .iter()
            .any(|node| cluster.members.contains_key(node))
            || !empty.is_empty()
        {
            self.remove_lost_nodes(&cluster, &empty).await?;
            return Err(Failure::unavailable(
                "waiting for the removal of the lost nodes",
                RETRY_AFTER,
            ));
        }

        let promotions = shards.iter().filter_map(|shard| {
            match assess_group_for_recovery(&logs, Subject::Shard(*shard)) {
                Assessment::RecoverFrom(best) => Some(self.promote_replica(best)),
                Assessment::HasQuorum | Assessment::NoSurvivor => None,
            }
        });
        let promotions = join_all(promotions.collect::<Vec<_>>()).await;
        self.report.extend(promotions.iter().flatten().cloned());
        promotions
            .into_iter()
            .try_for_each(|promotion| promotion.map(|_| ()))?;

        let probes: Vec<_> = (cluster.map.all_shards().into_iter())
            .map(|shard| local.request_raft_read_index(shard))
            .collect();
        join_all(probes)
            .await
            .into_iter()
            .try_for_each(|probe| probe.map(|_| ()))
    }

    /// Returns the shards to which an earlier step has given a replica that has yet to start.
    fn shards_waiting_for_cold_days(&self, cluster: &Cluster) -> Result<Vec<ShardId>, Failure> {
        let mut shards = Vec::new();
        for (shard, replicas) in &cluster.replicas {
            for (replica, placed) in replicas {
                if !self.lost.contains(&placed.node)
                    && lost_shards::is_marked(&self.membership.context, *replica)?
                {
                    shards.push(*shard);
                }
            }
        }
        Ok(shards)
    }

    async fn remove_lost_nodes(
        &mut self,
        cluster: &Cluster,
        empty: &[ShardId],
    ) -> Result<(), Failure> {
        let context = &self.membership.context;
        let mut command = meta::remove_lost_members(cluster, &self.lost, empty);
        let mut outcome = "has lost all its data and starts empty";
        if lost_shards::has_cold_objects(context.store.meta_table(), cluster)? {
            (command.writes).extend(lost_shards::mark_next_replicas(cluster, empty.len()));
            outcome = "has lost all its data but the days in cold storage, and starts once it has read those; repeat any deletion that was made shortly before the loss";
        }
        if context.commit_meta_command(&command).await? {
            let nodes = self.options.lost.join(", ");
            tracing::warn!(%nodes, empty_shards = format_shard_list(empty), "removed lost nodes on an operator's request");
            self.report.push(format!(
                "removed {nodes}; they can rejoin only with empty data directories"
            ));
            self.report
                .extend(empty.iter().map(|shard| format!("shard {shard} {outcome}")));
        }
        Ok(())
    }

    async fn promote_replica(&self, best: &ReplicaLog) -> Result<String, Failure> {
        self.send_request(best.node, RecoveryRequest::Promote(best.clone()))
            .await?;
        Ok(format!(
            "{} continues from node {} at log entry {}; any later writes are lost",
            raft_group_display_name(best.group),
            self.membership.context.node_name(best.node),
            best.last.index
        ))
    }

    /// Fails if a stateless node (one without the `store` role) has a newer Raft log of the meta
    /// group than `best`, the log chosen for the recovery. Such a node cannot lead the meta group,
    /// and must not keep entries that the recovery discards.
    async fn reject_stateless_nodes_with_newer_log(
        &self,
        cluster: &Cluster,
        best: &ReplicaLog,
    ) -> Result<(), Failure> {
        for (node, member) in cluster
            .members
            .iter()
            .filter(|(_, member)| !member.is_storage_node())
        {
            // Skip a stateless node that is stopped: it keeps no Raft log, and joins as a new
            // member at its next start.
            if self
                .membership
                .local
                .request_node_status(*node)
                .await
                .is_some()
                && self
                    .fetch_replica_logs(*node, &[])
                    .await?
                    .iter()
                    .any(|log| {
                        last_raft_log_term_and_index(log) > last_raft_log_term_and_index(best)
                    })
            {
                return Err(Failure::invalid(format!(
                    "stateless node {} has newer cluster state than the storage nodes: stop it during the recovery",
                    member.name
                )));
            }
        }
        Ok(())
    }

    /// Collects the logs of all surviving storage nodes. Each node must respond, because it may
    /// have the longest log.
    async fn fetch_surviving_raft_logs(
        &self,
        cluster: &Cluster,
    ) -> Result<Vec<ReplicaLog>, Failure> {
        let removed: Vec<NodeId> = cluster.removed.keys().copied().collect();
        let survivors = cluster
            .storage_members()
            .map(|(node, _)| node)
            .filter(|node| !self.lost.contains(node));
        let requests: Vec<_> = survivors
            .map(|node| self.fetch_replica_logs(node, &removed))
            .collect();
        if requests.is_empty() {
            return Err(Failure::invalid(
                "no storage node is left: restore a backup",
            ));
        }

        Ok(join_all(requests)
            .await
            .into_iter()
            .collect::<Result<Vec<_>, _>>()?
            .concat())
    }

    async fn fetch_replica_logs(
        &self,
        node: NodeId,
        removed: &[NodeId],
    ) -> Result<Vec<ReplicaLog>, Failure> {
        match self
            .send_request(
                node,
                RecoveryRequest::Logs {
                    removed: removed.to_vec(),
                },
            )
            .await?
        {
            Response::Logs(logs) => Ok(logs),
            _ => Err(Failure::internal(
                "unexpected response to a request for Raft logs",
            )),
        }
    }

    async fn send_request(
        &self,
        node: NodeId,
        request: RecoveryRequest,
    ) -> Result<Response, Failure> {
        let context = &self.membership.context;
        let response = if node == context.node {
            survivor::respond_to_quorum_recovery_request(&self.membership, request).await
        } else {
            context
                .send_request(node, &Request::Recovery(request), COMMIT_RPC_TIMEOUT)
                .await
        };

        let reason = match response {
            Ok(Response::Rejected(reason)) => format!("{reason}; upgrade it"),
            Ok(response) => return Ok(response),
            Err(failure) => failure.message,
        };
        let name = context.node_name(node);
        Err(Failure::unavailable(
            format!("the recovery needs node {name}, which is not in --lost: {reason}"),
            RETRY_AFTER,
        ))
    }
}
