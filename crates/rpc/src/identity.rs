//! A node's identity towards its peers, and the kinds of traffic that have separate connections.

use std::collections::HashMap;
use std::sync::Arc;

use arc_swap::ArcSwap;
use model::NodeId;
use parking_lot::RwLock;

/// The version of everything nodes say to each other. A node refuses peers with a newer one than its own, since only
/// the newer program knows what changed.
pub const WIRE_VERSION: u16 = 1;

/// Who a node is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The cluster's name: the same on all its nodes, and in their certificates' SAN.
    pub cluster_name: String,
    /// The cluster's id, made when it was formed; 0 = this node has not joined yet. Two clusters of the same name differ.
    pub cluster_id: u64,
    /// The node; never 0.
    pub node: NodeId,
}

/// This node's identity, which changes once: when it joins.
pub type LocalIdentity = Arc<ArcSwap<Identity>>;

/// What people call the nodes: in messages and logs that stands instead of ids. Clones share what they hold.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeNames(Arc<RwLock<HashMap<NodeId, Arc<str>>>>);

impl NodeNames {
    pub(crate) fn set(&self, node: NodeId, name: &str) {
        if self.0.read().get(&node).is_none_or(|known| **known != *name) {
            self.0.write().insert(node, name.into());
        }
    }

    /// Its name; its id while nobody has told the name.
    pub(crate) fn of(&self, node: NodeId) -> String {
        self.0.read().get(&node).map_or_else(|| node.to_string(), |name| name.to_string())
    }

    /// The same with where it is.
    pub(crate) fn at(&self, node: NodeId, address: &str) -> String {
        format!("{} at {address}", self.of(node))
    }
}

/// Traffic that has a TCP connection of its own to each peer, so that it never waits behind other traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Lane {
    /// Heartbeats, votes, transfers, read indexes, meta calls: small, and always soon.
    Control,
    /// Log entries.
    Data,
    /// What clients cause: writes, selects, fragments; and snapshots.
    Request,
}

impl Lane {
    pub(crate) const ALL: [Self; 3] = [Self::Control, Self::Data, Self::Request];

    /// The word in metrics and messages.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Control => "control",
            Self::Data => "data",
            Self::Request => "request",
        }
    }

    pub(crate) fn number(self) -> u8 {
        self as u8
    }

    pub(crate) fn from_number(number: u8) -> Option<Self> {
        Self::ALL.get(usize::from(number)).copied()
    }
}
