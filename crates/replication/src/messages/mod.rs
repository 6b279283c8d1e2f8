//! Cluster management messages and their encoding: bootstrap, join, meta group commands, status and leadership. The sender
//! has passed the connection's handshake (name, secret, protocol version).

use std::collections::BTreeMap;

use model::seam::Fence;
use model::{Labels, Matcher, NodeId, ShardId, TenantId, TimeRange};
use storage::Digest;

use crate::data_dir::BootstrapAgreement;
use crate::meta::members::{Candidate, Member, NodeFacts};
use crate::raft::hibernate::Hibernating;

mod encoding;
pub(crate) mod recovery;
mod request;
mod response;
pub(crate) mod status;
#[cfg(test)]
mod tests;

/// The versions of these messages that are understood. Each is sent in the version in which it last changed, so that nodes of two
/// versions are one cluster while it is upgraded; what is too new for a node it refuses, and whoever asked goes on without.
pub(crate) const VERSIONS: std::ops::RangeInclusive<u8> = 1..=2;

/// How a node stands, as it says itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    Empty,
    Forming { cluster_id: u64 },
    Member { cluster_id: u64 },
}

/// A node introduces itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Hello {
    pub(crate) from: Candidate,
    pub(crate) phase: Phase,
    /// How many nodes it expects to form with.
    pub(crate) expect: u64,
    /// The empty nodes that it has had an answer from, itself included.
    pub(crate) view: Vec<NodeId>,
    /// Addresses at which it knows of nodes.
    pub(crate) known: Vec<String>,
}

/// What a node remembers of another one's replica of a group that it has a replica of too. Numbers are 0 where it remembers
/// nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ReplicaRecord {
    /// The other one's replica.
    pub(crate) replica: u64,
    /// The term in which this node leads the group.
    pub(crate) leads: u64,
    /// Up to which entry the other one has said to have the log, in that term.
    pub(crate) acknowledged: u64,
    /// The last term that the other one led, as far as this node's vote tells.
    pub(crate) led: u64,
}

/// What a member knows of another one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PeerRecord {
    /// The entry of the meta group that it knows this from.
    pub(crate) at: u64,
    /// The age that the other one's folder had.
    pub(crate) age: u64,
    /// Whether it does not know of its own folder whether that is the latest.
    pub(crate) doubts: bool,
    /// Who belongs to the cluster.
    pub(crate) members: BTreeMap<NodeId, Member>,
    /// What it remembers of the replicas that it was asked for.
    pub(crate) replicas: Vec<ReplicaRecord>,
}

/// Which replica's state is asked for, and at which entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ComparisonRequest {
    /// The replica.
    pub(crate) replica: u64,
    /// An entry that whoever asks has applied.
    pub(crate) index: u64,
}

/// What came of it, as the leader tells a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ComparisonResult {
    /// The member.
    pub(crate) replica: u64,
    /// Where the states were compared.
    pub(crate) index: u64,
    pub(crate) verdict: Verdict,
}

/// What comparing the states of a group's members gives.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// All are equal.
    Alike,
    /// They differ, and no majority says which is right.
    Undecided,
    /// A majority of the voters has this hash, and these replicas have it; others are wrong.
    Majority { hash: u64, healthy: Vec<u64> },
}

/// A question.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Request {
    /// Who are you? This is who I am.
    Hello(Hello),
    /// Form a cluster with us.
    Agree(BootstrapAgreement),
    /// Make me a member; in the place of the one that had my name, if I say so.
    Join { candidate: Candidate, facts: NodeFacts, replaces: bool },
    /// What do you know of me and of these replicas of mine?
    PeerRecord(Vec<u64>),
    /// My folder is from before: give me new replicas in the place of those that I had together with this one of the meta
    /// group.
    /// Where data here is `damaged`, only if others have all of it.
    Renew { candidate: Candidate, facts: NodeFacts, meta_replica: u64, damaged: bool },
    /// Propose this command to the meta group, if you lead it.
    Command(Vec<u8>),
    /// What do you see of the cluster?
    Status,
    /// Hand the leadership of a shard over, if you lead it.
    Transfer { shard: ShardId, to: NodeId },
    /// Delete samples of a shard, if you lead it.
    Delete { shard: ShardId, what: Deletion },
    /// Delete samples that are about to be written again, if you lead the shard.
    BeginReplacement { shard: ShardId, what: Replacement },
    /// They are written.
    EndReplacement { shard: ShardId, id: u64 },
    /// Take what scrapers of targets in these buckets write under this epoch alone, if you lead the shard.
    Fence { shard: ShardId, fence: Fence },
    /// These groups, which I lead, are idle: will you let them hibernate?
    Hibernate(Vec<Hibernating>),
    /// How do these replicas of yours stand?
    Compare(Vec<ComparisonRequest>),
    /// This is what came of comparing these replicas of yours with others.
    Judge(Vec<ComparisonResult>),
    /// What do these replicas of yours hold of these days?
    Digests(Vec<(u64, i64)>),
    /// A majority of the replicas beside this one of yours has samples of that day with that hash, and it has others, as they are since
    /// the entry `from`.
    Differs { replica: u64, day: i64, hash: u64, from: u64 },
    /// About how large are your replicas of these shards?
    Size(Vec<ShardId>),
    /// What do your replicas of shards cost you?
    Loads,
    /// What time is it?
    Clock,
    /// Which run of your process are you?
    Life,
    /// A step of the recovery from lost nodes.
    Recovery(recovery::RecoveryRequest),
}

/// Which samples go: those in a range of series that one of the selectors matches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Deletion {
    pub(crate) tenant: TenantId,
    pub(crate) selectors: Vec<Vec<Matcher>>,
    pub(crate) range: TimeRange,
}

/// Samples that get new values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Replacement {
    pub(crate) id: u64,
    pub(crate) tenant: TenantId,
    pub(crate) series: Vec<Labels>,
    pub(crate) range: TimeRange,
}

/// An answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Response {
    Hello(Hello),
    /// Agreed; transferred.
    Done,
    /// No, and why.
    Refused(String),
    /// Never again: you were removed. Why, for people.
    Removed(String),
    PeerRecord(PeerRecord),
    /// You are a member now.
    Joined {
        cluster_id: u64,
        meta_replica: u64,
        members: BTreeMap<NodeId, Member>,
    },
    /// I do not lead; this one may.
    NotLeader(Option<NodeId>),
    /// The command was committed; whether its conditions held.
    Held(bool),
    /// See `status`.
    Status(Vec<u8>),
    /// The replicas here whose groups hibernate.
    Hibernate(Vec<u64>),
    /// Replicas that are there, with the hash of their state.
    Compared(Vec<(u64, u64)>),
    /// By replica and day; those that are known.
    Digests(Vec<(u64, i64, Digest)>),
    /// So many bytes.
    Size(u64),
    /// By shard: bytes on the disk, and series in memory.
    Loads(Vec<(ShardId, u64, u64)>),
    /// This node's wall clock, ms.
    Clock(i64),
    /// As in [`NodeFacts`].
    Life(u64),
    /// The Raft logs of a node.
    Logs(Vec<recovery::ReplicaLog>),
}
