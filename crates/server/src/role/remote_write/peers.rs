//! The RPCs by which the remote-write queues of a cluster's nodes exchange their status, and by
//! which the `drain` and `remove` commands flush a node's queue.

use std::sync::{Arc, Weak};
use std::time::Duration;

use model::message_markers::UNSENT_SAMPLES;
use model::seam::BoxFuture;
use model::{Failure, NodeId};
use remote::RemoteWriter;
use replication::coordination::{Coordinator, Responder};
use replication::{Operator, Replication};

/// The name of the RPC handler through which the remote-write queues of the nodes exchange their
/// status.
const STATUS_HANDLER: &str = "remote-write";
/// How long a remote-write queue may spend flushing before it reports the samples that are still
/// unsent.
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
        let members = Some(self.replication.upgrade()?.member_names())
            .filter(|members| !members.is_empty())?;
        Some(
            members
                .into_iter()
                .filter(|(node, _)| *node != self.node)
                .collect(),
        )
    }

    fn request_peer_queue_status(
        &self,
        node: NodeId,
        request: Vec<u8>,
    ) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        Box::pin(
            self.coordinator
                .send_request_to_node(node, STATUS_HANDLER, request),
        )
    }
}

/// Registers the RPC handlers through which the remote-write queue responds to other nodes.
pub(super) fn register_remote_write_rpc_handlers(
    coordinator: &Coordinator,
    remote: &Arc<RemoteWriter>,
) {
    coordinator.register_peer_request_handler(
        STATUS_HANDLER,
        Arc::new(StatusResponder(Arc::clone(remote))),
    );
    coordinator.register_peer_request_handler(
        Operator::UNSENT_DATA_REQUEST,
        Arc::new(FlushResponder(Arc::clone(remote))),
    );
}

struct StatusResponder(Arc<RemoteWriter>);

impl Responder for StatusResponder {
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
            Ok(format!(
                "{samples}{UNSENT_SAMPLES} (remote_name {})",
                names.join(", ")
            )
            .into_bytes())
        })
    }
}
