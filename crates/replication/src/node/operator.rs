//! The operator's interface to the cluster: status and changes, including the validation of settings and the
//! data that retention is about to delete.

use std::sync::Arc;
use std::time::Duration;

use model::seam::{BoxFuture, ClusterStatus, ClusterView, PlannedMove};
use model::{Failure, ShardId};

use crate::error::RETRY;
use crate::maintenance::retention_report::notes;
use crate::meta::set_settings;
use crate::node::Replication;

/// How often a change is tried again that others got ahead of, and the pause before that.
const TRIES: (usize, Duration) = (10, Duration::from_millis(200));

/// How long a node has to say what its remote write queue holds.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(6);

/// What the HTTP interface shows and changes of the cluster.
#[derive(Debug)]
pub struct Operator(pub Arc<Replication>);

impl Operator {
    /// The name under which a node tells, in words, what its remote write queue still holds; with nothing when it is empty.
    pub const UNSENT: &str = "remote-write-unsent";

    /// Fails while `node` has samples that no other node would send. One that does not respond cannot be waited for.
    pub async fn check_queue(&self, node: &str, advice: &str) -> Result<(), Failure> {
        let (id, duties) = (self.0.parts.context.cluster()?.named(node)?, self.0.duties());
        let late = |_| Err(Failure::unavailable("no response in time", RETRY));
        let asked = tokio::time::timeout(QUEUE_TIMEOUT, duties.ask_node(id, Self::UNSENT, Vec::new()));
        match asked.await.unwrap_or_else(late) {
            Ok(unsent) if unsent.is_empty() => Ok(()),
            Ok(unsent) => {
                let unsent = String::from_utf8_lossy(&unsent);
                Err(Failure::unavailable(format!("node {node} still has {unsent}; {advice}"), RETRY))
            }
            Err(error) => {
                tracing::warn!(%node, %error, "failed to check whether the node's remote write queue is empty");
                Ok(())
            }
        }
    }

    async fn change(&self, changes: &[(String, String)]) -> Result<(), Failure> {
        let context = &self.0.parts.context;
        let (tries, pause) = TRIES;
        for _ in 0..tries {
            let cluster = context.cluster()?;
            let new =
                cluster.changed_settings(changes).map_err(|error| Failure::invalid(error.to_string()))?;
            if new.values == cluster.settings.values
                || context.command(&set_settings(&cluster.settings, &new)).await?
            {
                return Ok(());
            }
            // The state here may be a little behind what was committed.
            tokio::time::sleep(pause).await;
        }
        Err(Failure::unavailable("the settings are being changed concurrently; try again", RETRY))
    }
}

impl ClusterView for Operator {
    fn status(&self) -> BoxFuture<'_, ClusterStatus> {
        ClusterView::status(&*self.0)
    }

    fn change_settings(&self, changes: Vec<(String, String)>) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move { self.change(&changes).await })
    }

    fn transfer_leader(&self, shard: ShardId, node: String) -> BoxFuture<'_, Result<(), Failure>> {
        self.0.transfer_leader(shard, node)
    }

    fn remove_node(&self, node: String) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move {
            self.check_queue(&node, "try again when they are sent, or stop the node first to discard them")
                .await?;
            self.0.remove_node(node).await
        })
    }

    fn notes(&self) -> Vec<String> {
        let mut all = ClusterView::notes(&*self.0);
        all.extend(notes(&self.0.parts.local));
        all
    }

    fn replace_node(&self, node: String) -> BoxFuture<'_, Result<(), Failure>> {
        self.0.replace_node(node)
    }

    fn move_copy(&self, shard: ShardId, from: String, to: String) -> BoxFuture<'_, Result<(), Failure>> {
        self.0.move_copy(shard, from, to)
    }

    fn drain(&self, node: String, drained: bool, fewer_zones: bool) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move {
            self.0.drain(node.clone(), drained, fewer_zones).await?;
            if drained {
                self.check_queue(&node, "its replicas are being moved; repeat this until the queue is empty")
                    .await?;
            }
            Ok(())
        })
    }

    fn rebalance(&self, dry_run: bool) -> BoxFuture<'_, Result<Vec<PlannedMove>, Failure>> {
        self.0.rebalance(dry_run)
    }
}
