//! Cluster management messages and their encoding: bootstrap, join, meta group commands, status and
//! leadership. The sender has passed the connection's handshake (name, secret, protocol version).

use std::collections::BTreeMap;

use model::seam::Fence;
use model::{Labels, Matcher, NodeId, ShardId, TenantId, TimeRange};
use storage::Digest;

use crate::data_dir::BootstrapAgreement;
use crate::meta::members::{Candidate, Member, NodeFacts};
use crate::raft::hibernate::HibernationRequest;

mod encoding;
pub(crate) mod recovery;
mod request;
mod response;
pub(crate) mod status;
#[cfg(test)]
mod tests;

/// The values of the first byte of a message. Each kind of message has a fixed one, and a node
/// rejects any other.
pub(crate) const VERSIONS: std::ops::RangeInclusive<u8> = 1..=2;

/// Whether a node has no cluster, is bootstrapping one or is a member, as it reports when it
/// introduces itself to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    Empty,
    Bootstrapping { cluster_id: u64 },
    Member { cluster_id: u64 },
}

/// The message with which a node introduces itself to a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Hello {
    pub(crate) from: Candidate,
    pub(crate) phase: Phase,
    /// How many nodes the sender expects to bootstrap the cluster.
    pub(crate) expected_nodes: u64,
    /// The sender and the nodes that have responded to it and belong to no cluster yet.
    pub(crate) view: Vec<NodeId>,
    /// The addresses of the nodes that the sender has discovered.
    pub(crate) known_addresses: Vec<String>,
}

/// What a node has recorded about a peer's replica in a Raft group that they share. A field is 0 if
/// the node has no such record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ReplicaRecord {
    /// The id of the peer's replica in the Raft group.
    pub(crate) replica: u64,
    /// The term in which the responding node is the group's leader; 0 if it is not the leader.
    pub(crate) leader_term: u64,
    /// The last log index that the peer has acknowledged in the term `leader_term`.
    pub(crate) acknowledged: u64,
    /// The last Raft term in which the peer led the group, according to the vote that the
    /// responding node has stored.
    pub(crate) last_led_term: u64,
}

/// A member's record of a peer, which the peer uses to detect that its data directory is stale.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PeerRecord {
    /// The index up to which the responding node has applied the meta group's log.
    pub(crate) applied_index: u64,
    /// A counter that is kept in the peer's data directory and grows over time, as the peer last
    /// announced it. A directory with a lower value is an outdated copy.
    pub(crate) age: u64,
    /// Whether the responding node's own data directory may be an outdated copy, such as a restored
    /// backup.
    pub(crate) is_possibly_stale: bool,
    /// The members of the cluster, according to the responding node.
    pub(crate) members: BTreeMap<NodeId, Member>,
    /// The responding node's records of the Raft terms and acknowledged log index of each replica
    /// that the peer listed in its request.
    pub(crate) replicas: Vec<ReplicaRecord>,
}

/// A request for the state hash of a replica at a log index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ComparisonRequest {
    /// The id of the replica whose state hash is requested.
    pub(crate) replica: u64,
    /// The Raft log index at which the replica's state is to be hashed. The requesting node has
    /// already applied that index.
    pub(crate) index: u64,
}

/// The result of a state comparison, which the leader sends to a replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ComparisonResult {
    /// The id of the replica that the result is for.
    pub(crate) replica: u64,
    /// The Raft log index at which the state hashes of the group's replicas were compared.
    pub(crate) index: u64,
    pub(crate) verdict: Verdict,
}

/// The outcome of comparing the states of a group's replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// All replicas have the same state hash.
    Identical,
    /// The replicas' states differ, and no quorum has the same hash.
    Undecided,
    /// A quorum of the voters has the state hash `hash`. The `healthy` replicas have it; the others
    /// have diverged.
    Majority { hash: u64, healthy: Vec<u64> },
}

/// A cluster management request to a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Request {
    /// Introduces the sender and requests the receiver's hello message in return.
    Hello(Hello),
    /// Proposes to bootstrap a cluster with the given founding nodes.
    Bootstrap(BootstrapAgreement),
    /// Requests membership. If `replaces` is set, the sender may replace a member of the same name.
    Join {
        candidate: Candidate,
        facts: NodeFacts,
        replaces: bool,
    },
    /// Requests the receiver's records of the sender and of the sender's replicas with these ids.
    /// The sender compares them with its data directory, to detect that the directory is an
    /// outdated copy.
    PeerRecord(Vec<u64>),
    /// Requests new replicas because the sender's data directory is outdated. They replace the
    /// replicas that the sender had while its replica id in the meta group was `meta_replica`. If
    /// `is_corrupt` is set, they are granted only if other nodes have all the data.
    Renew {
        candidate: Candidate,
        facts: NodeFacts,
        meta_replica: u64,
        is_corrupt: bool,
    },
    /// Proposes a command to the meta group. The receiver must be its leader.
    Command(Vec<u8>),
    /// Requests the receiver's status.
    Status,
    /// Makes the receiver fetch the sender's status, because its ability to store or its health has changed.
    StatusChanged,
    /// Transfers the leadership of a shard to another node. The receiver must be the leader.
    TransferLeader { shard: ShardId, to: NodeId },
    /// Deletes samples of a shard. The receiver must be its leader.
    Delete { shard: ShardId, deletion: Deletion },
    /// Deletes samples that are about to be rewritten. The receiver must be the shard's leader.
    BeginReplacement {
        shard: ShardId,
        replacement: Replacement,
    },
    /// Reports that all new samples of the sample replacement `id` have been written.
    EndReplacement { shard: ShardId, id: u64 },
    /// Adds a fence to a shard, which then rejects scrapes of the fence's hash buckets of targets
    /// by their former owners (nodes with an older ownership epoch). The receiver must be the
    /// shard's leader.
    Fence { shard: ShardId, fence: Fence },
    /// Requests consent to hibernate these idle groups, which the sender leads.
    Hibernate(Vec<HibernationRequest>),
    /// Requests the hashes of the replicated state of the listed replicas on the receiving node.
    Compare(Vec<ComparisonRequest>),
    /// Delivers the results of comparing the state hashes of the receiving node's replicas with
    /// those of the other replicas.
    ComparisonResults(Vec<ComparisonResult>),
    /// Requests the digests of the samples of whole days. Each pair is the id of a replica on the
    /// receiver and a day.
    Digests(Vec<(u64, i64)>),
    /// Reports that a quorum of replicas has `hash` for the samples of `day`, and that `replica` on
    /// the receiving node has differed from them since the log index `from`.
    DayMismatch {
        replica: u64,
        day: i64,
        hash: u64,
        from: u64,
    },
    /// Requests the approximate total size of the receiver's replicas of these shards.
    Size(Vec<ShardId>),
    /// Requests the disk usage and series count of each of the receiver's shard replicas.
    Loads,
    /// Requests the receiver's wall clock time.
    Clock,
    /// Requests the receiver's estimate of the cluster time.
    ClusterTime,
    /// Requests the receiver's incarnation, the id of its current process run.
    Incarnation,
    /// Requests a step of the recovery of groups that lost their quorum to permanently lost nodes.
    Recovery(recovery::RecoveryRequest),
}

/// The samples to delete: those within `range` of the series that match any of the selectors.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Deletion {
    pub(crate) tenant: TenantId,
    pub(crate) selectors: Vec<Vec<Matcher>>,
    pub(crate) range: TimeRange,
}

/// The series and time range whose samples are rewritten with new values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Replacement {
    pub(crate) id: u64,
    pub(crate) tenant: TenantId,
    pub(crate) series: Vec<Labels>,
    pub(crate) range: TimeRange,
}

/// The response to a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Response {
    Hello(Hello),
    /// The request succeeded and has no result.
    Done,
    /// The request was rejected for the given reason.
    Rejected(String),
    /// The requesting node was permanently removed from the cluster. Contains the reason for
    /// operators.
    Removed(String),
    PeerRecord(PeerRecord),
    /// The requesting node is now a member of the cluster.
    Joined {
        cluster_id: u64,
        meta_replica: u64,
        members: BTreeMap<NodeId, Member>,
    },
    /// The responding node is not the leader. Contains the probable leader, if known.
    NotLeader(Option<NodeId>),
    /// The meta command was committed. Contains whether its preconditions held, so that its writes
    /// were applied.
    CommandResult(bool),
    /// A `NodeStatus` of `proto/peer.proto`.
    Status(Vec<u8>),
    /// The ids of the responding node's replicas that agree to hibernate.
    Hibernate(Vec<u64>),
    /// The response to a request for state hashes: (replica id, hash of its state) for each
    /// requested replica that is available.
    Compared(Vec<(u64, u64)>),
    /// The digests of the samples of whole days that the responding node has computed, as (replica
    /// id, day, digest).
    Digests(Vec<(u64, i64, Digest)>),
    /// The approximate size of the requested replicas in bytes.
    Size(u64),
    /// The bytes on disk and the number of series in memory, by shard.
    Loads(Vec<(ShardId, u64, u64)>),
    /// The responding node's wall clock time or cluster time, in ms.
    Clock(i64),
    /// The responding node's incarnation, as in [`NodeFacts`].
    Incarnation(u64),
    /// The state of the Raft log of each replica on the responding node.
    Logs(Vec<recovery::ReplicaLog>),
}
