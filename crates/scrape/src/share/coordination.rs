//! The scrapers' interface to the cluster. `server` implements it over the coordination store of `replication`.

use model::seam::{BoxFuture, Fence};
use model::{Failure, NodeId};
use tokio::sync::watch;

/// Where the scrapers of a cluster meet: a small table that is the same on all nodes, who takes part, and questions.
pub trait CoordinationStore: Send + Sync {
    /// This node.
    fn me(&self) -> NodeId;

    /// A number that all nodes of the cluster have in common, and other clusters do not.
    fn seed(&self) -> u64;

    /// The nodes that scrape and answer.
    fn peers(&self) -> Vec<NodeId>;

    /// All nodes of the cluster with their names, whether they answer or not.
    fn members(&self) -> Vec<(NodeId, String)>;

    /// The node that divides the targets, as far as this one knows. The same one finds those that one finds for all.
    fn assigner(&self) -> Option<NodeId>;

    /// Whether this node is the one that divides the targets.
    fn assigns(&self) -> bool;

    /// All pairs whose key begins with `prefix`, as this node knows them.
    fn read(&self, prefix: &str) -> Result<Vec<(String, Vec<u8>)>, Failure>;

    /// Writes a key of this node alone.
    fn tell(&self, key: String, value: Vec<u8>) -> BoxFuture<'_, Result<(), Failure>>;

    /// Writes a key of who divides the targets, if its value is still `before`; false when it is not. What [`CoordinationStore::read`] gives
    /// may lack even what this node has published.
    fn publish(
        &self,
        key: String,
        before: Option<Vec<u8>>,
        value: Vec<u8>,
    ) -> BoxFuture<'_, Result<bool, Failure>>;

    /// Counts on whenever [`CoordinationStore::read`], [`CoordinationStore::peers`] or [`CoordinationStore::assigns`] may give something else.
    fn changes(&self) -> watch::Receiver<u64>;

    /// Has storage refuse what older owners write; `Ok` once every shard does.
    fn fence<'a>(&'a self, fence: &'a Fence) -> BoxFuture<'a, Result<(), Failure>>;

    /// Asks another node, which answers with [`crate::Manager::answer`].
    fn ask(&self, node: NodeId, question: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>>;

    /// Tells the others that this node scrapes no longer.
    fn leave(&self) -> BoxFuture<'_, ()>;
}
