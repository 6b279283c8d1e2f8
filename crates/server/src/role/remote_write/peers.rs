//! How the remote write queues of a cluster reach each other, and how `drain` and `remove` reach them.

use std::sync::{Arc, Weak};
use std::time::Duration;

use model::message_markers::{NO_RESPONDER, UNSENT_SAMPLES};
use model::seam::BoxFuture;
use model::{Failure, NodeId};
use remote::RemoteWriter;
use replication::coordination::{Coordinator, Responder};
use replication::{Operator, Replication};

/// The name of the handler through which queues exchange their status.
const ORDER_HANDLER: &str = "remote-write";
/// How long a queue may flush before it reports the remaining samples.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);

/// The other nodes of this node's cluster.
pub(super) struct ClusterPeers {
    replication: Weak<Replication>,
    coordinator: Coordinator,
    node: NodeId,
}

impl ClusterPeers {
    pub(super) fn new(replication: &Arc<Replication>) -> Self {
        Self {
            replication: Arc::downgrade(replication),
            coordinator: replication.coordinator(),
            node: replication.node_id(),
        }
    }
}

impl remote::Peers for ClusterPeers {
    fn local_node_id(&self) -> NodeId {
        self.node
    }

    fn other_members(&self) -> Option<Vec<(NodeId, String)>> {
        let members =
            Some(self.replication.upgrade()?.member_names()).filter(|members| !members.is_empty())?;
        Some(members.into_iter().filter(|(node, _)| *node != self.node).collect())
    }

    fn request_status(
        &self,
        node: NodeId,
        request: Vec<u8>,
    ) -> BoxFuture<'_, Result<Option<Vec<u8>>, Failure>> {
        Box::pin(async move {
            match self.coordinator.request_node(node, ORDER_HANDLER, request).await {
                Err(failure) if failure.message.contains(NO_RESPONDER) => Ok(None),
                response => response.map(Some),
            }
        })
    }
}

/// Registers the handlers through which `remote` responds to other nodes.
pub(super) fn register_handlers(coordinator: &Coordinator, remote: &Arc<RemoteWriter>) {
    coordinator.register_handler(ORDER_HANDLER, Arc::new(OrderResponder(Arc::clone(remote))));
    coordinator.register_handler(Operator::UNSENT_DATA_REQUEST, Arc::new(FlushResponder(Arc::clone(remote))));
}

struct OrderResponder(Arc<RemoteWriter>);

impl Responder for OrderResponder {
    fn respond(&self, request: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        Box::pin(async move { self.0.handle_status_request(&request) })
    }
}

struct FlushResponder(Arc<RemoteWriter>);

impl Responder for FlushResponder {
    fn respond(&self, _: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        Box::pin(async move {
            let unsent = self.0.flush(FLUSH_TIMEOUT).await?;
            if unsent.is_empty() {
                return Ok(Vec::new());
            }

            let samples: u64 = unsent.iter().map(|(_, samples)| samples).sum();
            let names: Vec<&str> = unsent.iter().map(|(name, _)| name.as_str()).collect();
            Ok(format!("{samples}{UNSENT_SAMPLES} (remote_name {})", names.join(", ")).into_bytes())
        })
    }
}
