//! How the remote write queues of a cluster reach each other, and how `drain` and `remove` reach them.

use std::sync::{Arc, Weak};
use std::time::Duration;

use model::message_markers::{NO_RESPONDER, UNSENT_SAMPLES};
use model::seam::BoxFuture;
use model::{Failure, NodeId};
use remote::RemoteWriter;
use replication::coordination::{Coordinator, Responder};
use replication::{Operator, Replication};

/// The name under which queues exchange their status.
const ORDER: &str = "remote-write";
/// How long a queue has to empty before it reports what is left.
const FLUSH: Duration = Duration::from_secs(3);

/// The other nodes of this one's cluster.
pub(super) struct Cluster {
    replication: Weak<Replication>,
    duties: Coordinator,
    node: NodeId,
}

impl Cluster {
    pub(super) fn new(replication: &Arc<Replication>) -> Self {
        Self {
            replication: Arc::downgrade(replication),
            duties: replication.duties(),
            node: replication.node(),
        }
    }
}

impl remote::Peers for Cluster {
    fn me(&self) -> NodeId {
        self.node
    }

    fn others(&self) -> Option<Vec<(NodeId, String)>> {
        let members = Some(self.replication.upgrade()?.members()).filter(|members| !members.is_empty())?;
        Some(members.into_iter().filter(|(node, _)| *node != self.node).collect())
    }

    fn ask(&self, node: NodeId, request: Vec<u8>) -> BoxFuture<'_, Result<Option<Vec<u8>>, Failure>> {
        Box::pin(async move {
            match self.duties.ask_node(node, ORDER, request).await {
                Err(failure) if failure.message.contains(NO_RESPONDER) => Ok(None),
                response => response.map(Some),
            }
        })
    }
}

/// Has `remote` respond to other nodes.
pub(super) fn serve(duties: &Coordinator, remote: &Arc<RemoteWriter>) {
    duties.answer(ORDER, Arc::new(OrderResponder(Arc::clone(remote))));
    duties.answer(Operator::UNSENT, Arc::new(FlushResponder(Arc::clone(remote))));
}

struct OrderResponder(Arc<RemoteWriter>);

impl Responder for OrderResponder {
    fn answer(&self, request: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        Box::pin(async move { self.0.respond(&request) })
    }
}

struct FlushResponder(Arc<RemoteWriter>);

impl Responder for FlushResponder {
    fn answer(&self, _: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        Box::pin(async move {
            let unsent = self.0.flush(FLUSH).await?;
            if unsent.is_empty() {
                return Ok(Vec::new());
            }
            let samples: u64 = unsent.iter().map(|(_, samples)| samples).sum();
            let names: Vec<&str> = unsent.iter().map(|(name, _)| name.as_str()).collect();
            Ok(format!("{samples}{UNSENT_SAMPLES} (remote_name {})", names.join(", ")).into_bytes())
        })
    }
}
