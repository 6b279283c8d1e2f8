//! Reconciles the cluster's members with the StatefulSet's `spec.replicas`.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use model::Code;
use model::seam::{ClusterStatus, ClusterView as _};
use replication::Replication;
use replication::data_dir::MembershipState;

use super::{StatefulSet, StatefulSetSpec};

const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// The key prefix under which the coordination store lists the nodes that a scale-down drains. They
/// are recorded because the leader that later undrains a node may never have seen the scale-down.
const DRAINED_PREFIX: &str = "statefulset/drained/";

impl StatefulSet {
    /// Keeps the members in line with the StatefulSet. Returns only if the node must restart,
    /// because the size changed or became known before a bootstrap, or to join as a new node.
    pub async fn reconcile_members_periodically(&self, replication: &Replication) {
        loop {
            let is_empty = || replication.identity().membership == MembershipState::Empty;
            let outcome = match self.fetch_statefulset_spec().await {
                Ok(spec) if spec.replicas == 0 => Ok(()),
                Ok(spec)
                    if is_empty()
                        && !self.is_removed_by_scale_down(&self.pod, &spec)
                        && (spec.replicas != self.bootstrap_expect
                            || !self.expects_all_pods && self.size_counts_all_pods(&spec).await) =>
                {
                    return tracing::info!(
                        replicas = spec.replicas,
                        "the StatefulSet was scaled or became readable before this node joined a cluster; restarting"
                    );
                }
                Ok(spec)
                    if replication.was_removed()
                        && !self.is_removed_by_scale_down(&self.pod, &spec) =>
                {
                    match replication.prepare_to_rejoin_if_drained() {
                        Ok(true) => return tracing::info!("this volume was drained by a scale-down; restarting as a new node"),
                        outcome => outcome.map(drop).context("failed to reuse the volume"),
                    }
                }
                Ok(spec) => self
                    .drain_and_remove_surplus_members(replication, &spec)
                    .await
                    .context("the scale-down is blocked"),
                Err(error) => Err(error).context(
                    "failed to read the StatefulSet, so updates and scale-downs can cost the quorum",
                ),
            };

            self.errors.inc_by(outcome.is_err().into());
            let problem = outcome.err().map(|error| format!("{error:#}"));
            if replication.set_cluster_status_message("statefulset", problem.as_deref())
                && let Some(problem) = problem
            {
                tracing::error!("{problem}");
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Drains and removes the members that a scale-down made surplus. If the scale-down is
    /// reverted, only those members are undrained. Every node tracks them, but only the meta
    /// group's leader acts.
    async fn drain_and_remove_surplus_members(
        &self,
        replication: &Replication,
        spec: &StatefulSetSpec,
    ) -> Result<()> {
        let members = replication.storage_node_names();
        if members.is_empty() {
            return Ok(());
        }

        let records = replication
            .coordinator()
            .list_entries_with_key_prefix(DRAINED_PREFIX.as_bytes())?;
        let recorded = records
            .iter()
            .map(|(key, _)| String::from_utf8_lossy(&key[DRAINED_PREFIX.len()..]).into_owned());
        let leaving: BTreeSet<_> = members
            .into_iter()
            .filter(|name| self.is_removed_by_scale_down(name, spec))
            .chain(recorded)
            .collect();
        self.surplus_nodes
            .set(i64::try_from(leaving.len()).unwrap_or(i64::MAX));
        if leaving.is_empty() {
            return Ok(());
        }

        let status = replication.cluster_status().await;
        let is_leader = status
            .members
            .iter()
            .any(|member| member.node == status.node && member.meta_leader);
        for node in &leaving {
            let Some(member) = status.members.iter().find(|member| member.name == *node) else {
                if is_leader {
                    persist_node_drain_flag(replication, node, false).await?;
                }
                continue;
            };
            if !self.is_removed_by_scale_down(node, spec) {
                if is_leader {
                    tracing::info!(node, "the scale-down was reverted; undraining a node");
                    replication.set_drained(node.clone(), false, false).await?;
                    persist_node_drain_flag(replication, node, false).await?;
                }
            } else if !member.drained {
                self.check_enough_nodes_remain(&status, spec)?;
                if is_leader {
                    drain_surplus_node(replication, node).await?;
                }
            } else if is_leader
                && member.replicas == 0
                && !member.meta_voter
                && !self.fetch_pods(spec).await?.contains_key(node)
            {
                replication.remove_node(node.clone()).await?;
                tracing::info!(
                    node,
                    "removed a drained node; its volume claim can be deleted"
                );
            }
        }
        Ok(())
    }

    /// Fails if fewer nodes would remain than each shard has replicas.
    pub(super) fn check_enough_nodes_remain(
        &self,
        status: &ClusterStatus,
        spec: &StatefulSetSpec,
    ) -> Result<()> {
        let factor = status
            .settings
            .get("replication-factor")
            .and_then(|text| text.parse().ok())
            .unwrap_or(1);
        let remaining = status
            .members
            .iter()
            .filter(|member| {
                member.is_storage_node && !self.is_removed_by_scale_down(&member.name, spec)
            })
            .count();
        ensure!(
            remaining >= factor,
            "the replication factor is {factor}, and only {remaining} of the storage nodes would remain: scale the StatefulSet \
             back up, or lower the factor"
        );
        Ok(())
    }
}

async fn persist_node_drain_flag(
    replication: &Replication,
    node: &str,
    is_drained: bool,
) -> Result<()> {
    let write = (
        format!("{DRAINED_PREFIX}{node}").into_bytes(),
        is_drained.then(|| vec![1]),
    );
    replication
        .coordinator()
        .compare_and_set(Vec::new(), vec![write])
        .await?;
    Ok(())
}

async fn drain_surplus_node(replication: &Replication, node: &str) -> Result<()> {
    persist_node_drain_flag(replication, node, true).await?;
    match replication.set_drained(node.to_owned(), true, false).await {
        // Draining was rejected because a shard's replicas would span fewer zones. The pod is
        // already deleted, so force it rather than lose the replicas together with the pod.
        Err(failure) if failure.code == Code::Invalid => {
            replication.set_drained(node.to_owned(), true, true).await?;
            tracing::warn!(
                node,
                "after this scale-down, the replicas of a shard span fewer zones"
            );
        }
        outcome => outcome?,
    }
    tracing::info!(node, "the StatefulSet was scaled down; draining a node");
    Ok(())
}
