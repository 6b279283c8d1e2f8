//! openraft's type configuration: terms and ids are numbers, entries are opaque bytes, and a term
//! has one leader.

use std::fmt;

use bytes::Bytes;
use model::seam::ShardReport;
use openraft::impls::leader_id_std;

/// The bytes of one proposed log entry.
#[derive(Clone)]
pub(crate) struct Proposal(pub(crate) Bytes);

impl fmt::Debug for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

/// The result of applying a log entry.
#[derive(Clone, Debug, Default)]
pub(crate) enum Applied {
    /// No result: the applied entry was a blank or membership entry.
    #[default]
    Nothing,
    /// The result of a shard's entry: a report for each write batch in it.
    Reports(Vec<ShardReport>),
    /// The result of a compare-and-set command in the meta group: whether its conditions held.
    Meta(bool),
}

/// The node data that openraft stores with each replica id.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Peer {
    /// The id of the node that hosts the replica.
    pub(crate) node: u64,
}

openraft::declare_raft_types!(
    /// The openraft type configuration of all Raft groups.
    pub(crate) Types:
        D = Proposal,
        R = Applied,
        NodeId = u64,
        Node = Peer,
        Term = u64,
        LeaderId = leader_id_std::LeaderId<Self::Term, Self::NodeId>,
);

pub(crate) type RaftLogId = openraft::type_config::alias::LogIdOf<Types>;
pub(crate) type RaftEntry = openraft::type_config::alias::EntryOf<Types>;
pub(crate) type RaftVote = openraft::type_config::alias::VoteOf<Types>;
pub(crate) type Membership = openraft::Membership<u64, Peer>;
pub(crate) type StoredMembership = openraft::type_config::alias::StoredMembershipOf<Types>;
pub(crate) type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<Types>;
