//! Delays the shutdown of a deleted pod until the cluster can do without it.
//!
//! An error of the API server does not end the wait. An uninstall also takes away the permission to
//! read the StatefulSet, but differs in that it stops all pods.

use std::sync::Arc;
use std::time::Duration;

use model::seam::{ClusterStatus, ClusterView as _};
use replication::{Operator, Replication};
use tokio::time::Instant;

use super::peers::{Peers, announce_stop, query_peers};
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
/// For how many consecutive checks all responding pods must be stopping to count as an uninstall.
const UNINSTALL_CHECKS: u32 = 5;

impl StatefulSet {
    /// Delays a requested stop until the cluster can do without this node, or the grace period is
    /// ending.
    pub async fn wait_until_safe_to_stop(&self, replication: &Arc<Replication>) {
        announce_stop(replication);
        let started = Instant::now();
        let (mut lost_since, mut pods, mut uninstall_checks) = (None, None, 0);
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let read = async { self.fetch_pods(&self.fetch_statefulset_spec().await?).await };
            let error = read.await.map(|listed| pods = Some(listed)).err();
            let spec = self.last_spec.lock().clone();
            let deletion = pods
                .as_ref()
                .map(|it: &Pods| it.get(&self.pod).copied().flatten());
            // If the pod is not being deleted, the kubelet is restarting the container or the
            // machine is shutting down.
            if matches!(deletion, Some(None)) || spec.as_ref().is_some_and(|it| it.replicas == 0) {
                return;
            }

            // Read the cluster status after the pods, so that a pod that has disappeared from the
            // pod list does not count as running.
            let status = replication.cluster_status().await;
            let peers = match error {
                Some(_) => query_peers(replication, &status).await,
                None => Peers::default(),
            };
            let is_denied = (error.as_ref())
                .is_some_and(|it| spec.is_none() || matches!(it.status(), Some(401 | 403 | 404)));
            let is_uninstall = is_denied && peers.running.is_empty();
            uninstall_checks = if is_uninstall {
                uninstall_checks + 1
            } else {
                0
            };
            if let Some(error) = error
                .as_ref()
                .filter(|_| uninstall_checks >= UNINSTALL_CHECKS)
            {
                return tracing::warn!(%error, "the StatefulSet is deleted or unreadable, and no other pod keeps running; stopping");
            }

            let surplus = (spec.as_ref()).filter(|it| self.is_removed_by_scale_down(&self.pod, it));
            let reason = if let Some(spec) = surplus {
                self.unfinished_drain_reason(replication, &status, spec)
                    .await
            } else {
                let ready = replication.nodes_with_ready_meta_replica().await;
                let impact = quorum_impact_of_stopping_node(&status, &ready, |node| {
                    match spec.as_ref().zip(pods.as_ref()) {
                        Some((spec, pods)) => self.is_ahead_in_shutdown_queue(node, spec, pods),
                        // The order of the deletions is unknown.
                        None => peers.stopping.contains(node),
                    }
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

            let Some(mut reason) = reason else { return };
            if (deletion.flatten())
                .is_some_and(|it| started.elapsed() + SHUTDOWN_RESERVE >= it.grace_period)
            {
                return tracing::error!(
                    reason,
                    "the pod's grace period is ending; stopping although that is not safe"
                );
            }
            if let Some(error) = error {
                reason = format!("{reason}; failed to read the StatefulSet: {error}");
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
