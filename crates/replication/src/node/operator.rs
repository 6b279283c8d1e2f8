//! The operator's interface to the cluster: status and changes, including the validation of
//! settings and the data that retention is about to delete.

use std::sync::Arc;
use std::time::Duration;

use model::seam::{BoxFuture, ClusterStatus, ClusterView, Rebalancing};
use model::{Failure, ShardId};

use crate::error::RETRY_AFTER;
use crate::maintenance::retention_record::load_retention_record;
use crate::maintenance::retention_report::retention_status_messages;
use crate::node::{Replication, snapshot_pins};

/// The timeout for a node to report the contents of its remote write queue.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(6);

/// The cluster status and administration behind the HTTP API.
#[derive(Debug)]
pub struct Operator(pub Arc<Replication>);

impl Operator {
    /// The name of the coordination request that asks a node to describe its unsent remote write
    /// data. The response is empty if the node's queue is empty.
    pub const UNSENT_DATA_REQUEST: &str = "remote-write-unsent";

    /// Fails while `node` has queued samples that no other node would send, or while that is
    /// unknown. Succeeds if the node is stopped, which is how an operator discards them.
    pub async fn check_remote_write_drained(
        &self,
        node: &str,
        advice: &str,
    ) -> Result<(), Failure> {
        let id = self.0.parts.context.cluster_state()?.resolve_member(node)?;
        let coordinator = self.0.coordinator();
        let timed_out = |_| Err(Failure::unavailable("no response in time", RETRY_AFTER));
        let request = tokio::time::timeout(
            QUEUE_TIMEOUT,
            coordinator.send_request_to_node(id, Self::UNSENT_DATA_REQUEST, Vec::new()),
        );
        match request.await.unwrap_or_else(timed_out) {
            Ok(unsent) if unsent.is_empty() => Ok(()),
            Ok(unsent) => {
                let unsent = String::from_utf8_lossy(&unsent);
                Err(Failure::unavailable(
                    format!("node {node} still has {unsent}; {advice}"),
                    RETRY_AFTER,
                ))
            }
            Err(error) => {
                if self.0.parts.local.request_node_status(id).await.is_some() {
                    let reason = format!(
                        "node {node} has not reported its remote write queue ({error}); {advice}"
                    );
                    return Err(Failure::unavailable(reason, RETRY_AFTER));
                }
                tracing::warn!(%node, %error, "failed to check whether the node's remote write queue is empty");
                Ok(())
            }
        }
    }
}

impl ClusterView for Operator {
    fn cluster_status(&self) -> BoxFuture<'_, ClusterStatus> {
        ClusterView::cluster_status(&*self.0)
    }

    fn change_cluster_settings(
        &self,
        changes: Vec<(String, String)>,
    ) -> BoxFuture<'_, Result<(), Failure>> {
        self.0.change_cluster_settings(changes)
    }

    fn may_settings_delete_samples(&self, changes: &[(String, String)]) -> Result<bool, Failure> {
        let context = &self.0.parts.context;
        let settings = &context.cluster_state()?.settings;
        let new = settings.with_changes(changes);
        let new = new.map_err(|error| Failure::invalid(error.to_string()))?;
        let limit_in_force = load_retention_record(context).map(|(_, state)| state.limit.value);
        Ok(new.may_keep_less_than(settings, limit_in_force))
    }

    fn transfer_leader(&self, shard: ShardId, node: String) -> BoxFuture<'_, Result<(), Failure>> {
        self.0.transfer_leader(shard, node)
    }

    fn remove_node(&self, node: String) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move {
            self.check_remote_write_drained(
                &node,
                "try again when they are sent, or stop the node first to discard them",
            )
            .await?;
            self.0.remove_node(node).await
        })
    }

    fn admin_status_notices(&self) -> Vec<String> {
        let mut all_notes = ClusterView::admin_status_notices(&*self.0);
        all_notes.extend(retention_status_messages(&self.0.parts.local));
        all_notes.extend(crate::split::describe_dominant_targets(&self.0.parts.local));
        all_notes
    }

    fn describe_capacity(&self) -> BoxFuture<'_, Vec<String>> {
        Box::pin(crate::capacity::describe_capacity(&self.0.parts.local))
    }

    fn replace_node(&self, node: String) -> BoxFuture<'_, Result<(), Failure>> {
        self.0.replace_node(node)
    }

    fn release_snapshot(&self, name: String) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move { snapshot_pins::release_objects(&self.0.parts.context, &name).await })
    }

    fn start_replica_move(
        &self,
        shard: ShardId,
        from: String,
        to: String,
    ) -> BoxFuture<'_, Result<(), Failure>> {
        self.0.start_replica_move(shard, from, to)
    }

    fn set_drained(
        &self,
        node: String,
        drained: bool,
        allow_fewer_zones: bool,
    ) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move {
            self.0
                .set_drained(node.clone(), drained, allow_fewer_zones)
                .await?;
            if drained {
                self.check_remote_write_drained(
                    &node,
                    "its replicas are being moved; repeat this until the queue is empty",
                )
                .await?;
            }
            Ok(())
        })
    }

    fn rebalance_replicas(&self, dry_run: bool) -> BoxFuture<'_, Result<Rebalancing, Failure>> {
        self.0.rebalance_replicas(dry_run)
    }
}
