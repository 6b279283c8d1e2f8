//! Delays the shutdown of a deleted pod until the cluster can do without it.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use model::seam::{ClusterStatus, ClusterView as _};
use replication::{Operator, Replication};
use tokio::time::Instant;

use super::quorum::{QuorumImpact, quorum_impact_of_stopping_node};
use super::{Pods, StatefulSet, StatefulSetSpec};

/// The poll interval while a shutdown is delayed. It must be at least a second, the resolution of
/// deletion timestamps, so that pods that were deleted together see each other's deletion.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The part of the grace period that is reserved for the preStop hook and a clean shutdown.
const SHUTDOWN_RESERVE: Duration = Duration::from_secs(45);
/// How long a Raft quorum must appear lost before this node stops delaying its shutdown for it. A
/// shorter loss may be false, because status requests can time out under load.
const QUORUM_LOST_AFTER: Duration = Duration::from_secs(20);

impl StatefulSet {
    /// Delays a requested stop until the cluster can do without this node, or the grace period is
    /// ending.
    pub async fn wait_until_safe_to_stop(&self, replication: &Arc<Replication>) {
        let started = Instant::now();
        let mut lost_since = None;
        let mut last_state = None;
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let read = async {
                let spec = self.fetch_statefulset_spec().await?;
                self.fetch_pods(&spec).await.map(|pods| (spec, pods))
            };
            match read.await {
                Ok(state) => last_state = Some(state),
                // Uninstalling Isobar deletes both the StatefulSet and the permission to read it,
                // so stop without waiting.
                Err(error)
                    if matches!(error.status(), Some(401 | 403 | 404))
                        || !self.was_read.load(Ordering::Relaxed) =>
                {
                    return tracing::warn!(%error, "the StatefulSet is deleted or unreadable; stopping without a check of the quorum");
                }
                Err(error) => {
                    tracing::warn!(%error, "failed to read the StatefulSet before stopping; retrying")
                }
            }

            let Some((spec, pods)) = &last_state else {
                continue;
            };
            // If the pod is not being deleted, the kubelet is restarting the container or the
            // machine is shutting down, so stop without waiting.
            let Some(deletion) = pods
                .get(&self.pod)
                .copied()
                .flatten()
                .filter(|_| spec.replicas > 0)
            else {
                return;
            };

            // Read the cluster status after the pods, so that a pod that has disappeared from the
            // pod list does not count as running.
            let status = replication.cluster_status().await;
            let reason = if self.is_removed_by_scale_down(&self.pod, spec) {
                self.unfinished_drain_reason(replication, &status, spec)
                    .await
            } else {
                let impact = quorum_impact_of_stopping_node(&status, |node| {
                    self.is_ahead_in_shutdown_queue(node, spec, pods)
                });
                lost_since = matches!(impact, QuorumImpact::AlreadyLost)
                    .then(|| lost_since.unwrap_or_else(Instant::now));
                match impact {
                    QuorumImpact::None => None,
                    QuorumImpact::Loses(reason) => Some(reason),
                    QuorumImpact::AlreadyLost => lost_since
                        .filter(|since| since.elapsed() < QUORUM_LOST_AFTER)
                        .map(|_| "no quorum responds".to_owned()),
                }
            };

            let Some(reason) = reason else { return };
            if started.elapsed() + SHUTDOWN_RESERVE >= deletion.grace_period {
                return tracing::error!(
                    reason,
                    "the pod's grace period is ending; stopping although that is not safe"
                );
            }

            self.shutdown_delayed.set(1);
            let note = format!(
                "pod {} is deleted and delays its shutdown: {reason}",
                self.pod
            );
            if replication.set_cluster_status_message("shutdown", Some(&note)) {
                tracing::warn!("{note}");
            }
        }
    }

    /// Returns whether `node` shuts down before this node, in the order in which their pods were
    /// deleted. Pods that a scale-down removes are not counted: they keep running until they are
    /// drained.
    fn is_ahead_in_shutdown_queue(&self, node: &str, spec: &StatefulSetSpec, pods: &Pods) -> bool {
        let position = |name: &str| {
            Some((
                pods.get(name)?.as_ref()?.requested_ms,
                self.pod_ordinal(name),
            ))
        };
        !self.is_removed_by_scale_down(node, spec)
            && position(node).is_some_and(|other| Some(other) < position(&self.pod))
    }

    async fn unfinished_drain_reason(
        &self,
        replication: &Arc<Replication>,
        status: &ClusterStatus,
        spec: &StatefulSetSpec,
    ) -> Option<String> {
        let local = status
            .members
            .iter()
            .find(|member| member.node == status.node)?;
        if !local.drained || local.replicas > 0 || local.meta_voter {
            return Some(match self.check_enough_nodes_remain(status, spec) {
                Ok(()) => format!("draining, {} replicas left to move", local.replicas),
                Err(error) => error.to_string(),
            });
        }

        let unsent = Operator(Arc::clone(replication))
            .check_remote_write_drained(&self.pod, "waiting for the endpoint")
            .await;
        unsent.err().map(|failure| failure.message)
    }
}
