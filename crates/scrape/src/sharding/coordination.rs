//! The scrapers' interface to the cluster. `server` implements it over the coordination store of
//! `replication`.

use model::seam::{BoxFuture, Fence, KeyValueStore};
use model::{Failure, NodeId};
use tokio::sync::watch;

/// The cluster services that scrapers need: a small replicated key-value store, membership, and
/// requests between nodes.
pub trait CoordinationStore: Send + Sync {
    /// Returns the ID of this node.
    fn node_id(&self) -> NodeId;

    /// Returns a seed that is the same on all nodes of the cluster and differs between clusters.
    fn cluster_seed(&self) -> u64;

    /// Returns the reachable nodes that take part in scraping.
    fn reachable_nodes(&self) -> Vec<NodeId>;

    /// Returns all nodes of the cluster with their names, whether reachable or not.
    fn member_names(&self) -> Vec<(NodeId, String)>;

    /// Returns the node that assigns the targets, as last seen by this node. That node also runs
    /// service discovery for the jobs whose discovery is shared.
    fn target_assigner_node(&self) -> Option<NodeId>;

    /// Returns whether this node assigns the targets.
    fn is_target_assigner(&self) -> bool;

    /// Returns the scrapers' records.
    fn records(&self) -> &dyn KeyValueStore;

    /// Returns a counter that is incremented whenever the result of
    /// [`CoordinationStore::records`], [`CoordinationStore::reachable_nodes`] or
    /// [`CoordinationStore::is_target_assigner`] may have changed.
    fn subscribe_changes(&self) -> watch::Receiver<u64>;

    /// Makes storage reject scrapes by the nodes that formerly owned the target hash buckets named
    /// in `fence`. Returns `Ok` once every shard has the fence.
    fn fence_former_scrapers<'a>(&'a self, fence: &'a Fence) -> BoxFuture<'a, Result<(), Failure>>;

    /// Sends a request to another node, which handles it with
    /// [`crate::Manager::handle_peer_request`].
    fn send_request(
        &self,
        node: NodeId,
        request: Vec<u8>,
    ) -> BoxFuture<'_, Result<Vec<u8>, Failure>>;

    /// Notifies the other nodes that this node no longer scrapes.
    fn announce_scraping_stopped(&self) -> BoxFuture<'_, ()>;
}
