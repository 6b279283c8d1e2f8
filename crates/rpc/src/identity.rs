//! The identity that a node presents to its peers, and the lanes: classes of peer traffic that each
//! have a separate connection.

use std::collections::HashMap;
use std::sync::Arc;

use arc_swap::ArcSwap;
use model::NodeId;
use parking_lot::RwLock;

/// The version of the protocol between nodes. A node rejects peers with a newer version, because it
/// cannot know whether the newer protocol is compatible.
pub const WIRE_VERSION: u16 = 1;

/// The identity that a node presents in the handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The name of the cluster. It is the same on all nodes and appears in the SAN of their
    /// certificates.
    pub cluster_name: String,
    /// The id of the cluster, generated at bootstrap, or 0 if this node has not joined yet. It
    /// distinguishes clusters of the same name.
    pub cluster_id: u64,
    /// The id of the node, which is never 0.
    pub node: NodeId,
}

/// The local node's identity, which changes once: when the node joins a cluster.
pub type LocalIdentity = Arc<ArcSwap<Identity>>;

/// Human-readable node names, used instead of ids in messages and logs. Clones share the same map.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeNames(Arc<RwLock<HashMap<NodeId, Arc<str>>>>);

impl NodeNames {
    pub(crate) fn set_name(&self, node: NodeId, name: &str) {
        if self
            .0
            .read()
            .get(&node)
            .is_none_or(|known| **known != *name)
        {
            self.0.write().insert(node, name.into());
        }
    }

    /// Returns the name of `node`, or its id if no name has been set.
    pub(crate) fn display_name(&self, node: NodeId) -> String {
        self.0
            .read()
            .get(&node)
            .map_or_else(|| node.to_string(), |name| name.to_string())
    }

    /// Formats the name of `node` together with its address.
    pub(crate) fn name_with_address(&self, node: NodeId, address: &str) -> String {
        format!("{} at {address}", self.display_name(node))
    }
}

/// A class of traffic with a separate TCP connection to each peer, so that it never waits behind
/// other traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Lane {
    /// The lane for small, latency-sensitive calls: heartbeats, votes, leadership transfers, read
    /// indexes and meta calls.
    Control,
    /// The lane for Raft appends with large log entries.
    Data,
    /// The lane for client traffic (writes, selects, query fragments) and snapshots.
    Request,
}

impl Lane {
    pub(crate) const ALL: [Self; 3] = [Self::Control, Self::Data, Self::Request];

    /// Returns the name of the lane in metrics and messages.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Control => "control",
            Self::Data => "data",
            Self::Request => "request",
        }
    }

    pub(crate) fn to_number(self) -> u8 {
        self as u8
    }

    pub(crate) fn from_number(number: u8) -> Option<Self> {
        Self::ALL.get(usize::from(number)).copied()
    }
}
