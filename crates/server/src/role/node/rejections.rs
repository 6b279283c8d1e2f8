//! Exchanges the lists of rejected writes between the nodes of a cluster.

use std::sync::{Arc, Weak};
use std::time::Duration;

use api::{NodeRejections, RejectionPeers, Rejections};
use futures::future::join_all;
use model::seam::BoxFuture;
use model::{Code, Failure};
use replication::Replication;
use replication::coordination::Responder;

/// The name under which nodes ask each other.
const TOPIC: &str = "rejections";
/// How long a page waits for a node.
const TIMEOUT: Duration = Duration::from_secs(3);

/// This node's list, which the other nodes can ask for and which shows theirs.
pub(super) fn of_cluster(replication: &Arc<Replication>) -> Arc<Rejections> {
    let rejections = Arc::new(Rejections::with_peers(Arc::new(Members(Arc::clone(replication)))));
    let responder = RejectionsResponder(Arc::downgrade(&rejections), Arc::downgrade(replication));
    replication.duties().answer(TOPIC, Arc::new(responder));
    rejections
}

struct Members(Arc<Replication>);

impl RejectionPeers for Members {
    fn collect(&self) -> BoxFuture<'_, Vec<NodeRejections>> {
        Box::pin(join_all(self.0.members().into_iter().map(|(node, name)| async move {
            let response =
                tokio::time::timeout(TIMEOUT, self.0.duties().ask_node(node, TOPIC, Vec::new())).await;
            (name, response.unwrap_or_else(|_| Err(Failure::new(Code::Timeout, "it does not respond"))))
        })))
    }
}

struct RejectionsResponder(Weak<Rejections>, Weak<Replication>);

impl Responder for RejectionsResponder {
    fn answer(&self, _: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        Box::pin(async move {
            let stopping = || Failure::new(Code::Unavailable, "the node is stopping");
            let (rejections, storage) = self.0.upgrade().zip(self.1.upgrade()).ok_or_else(stopping)?;
            rejections.export(&*storage)
        })
    }
}
