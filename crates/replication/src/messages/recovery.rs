//! The messages of the recovery from lost nodes, and their encoding.

use model::NodeId;
use storage::Subject;
use storage::log::LogId;

use crate::codec::{Reader, Writer};
use crate::raft::encoding::{decode_membership, encode_membership};
use crate::raft::types::Membership;

/// The state of the Raft log of one replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ReplicaLog {
    pub(crate) node: NodeId,
    pub(crate) group: Subject,
    pub(crate) replica: u64,
    /// The last entry of the log; term and index are 0 if it is empty.
    pub(crate) last: LogId,
    /// The newest Raft membership configuration in the replica's log.
    pub(crate) membership: Membership,
}

/// A request to a surviving node during the recovery from permanently lost nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RecoveryRequest {
    /// Requests the log state of all the receiver's replicas. The receiver must already know that
    /// the nodes in `removed` were removed.
    Logs { removed: Vec<NodeId> },
    /// Requests that this replica become the only voter of its Raft group, provided that its log
    /// still has the given state.
    Promote(ReplicaLog),
}

impl Writer {
    pub(super) fn write_replica_log_state(&mut self, log: &ReplicaLog) {
        for number in [
            log.node.0,
            log.group.raft_group_number(),
            log.replica,
            log.last.term,
            log.last.index,
        ] {
            self.write_u64(number);
        }
        self.write_bytes(&encode_membership(&log.membership));
    }

    pub(super) fn write_recovery_request(&mut self, request: &RecoveryRequest) {
        match request {
            RecoveryRequest::Logs { removed } => {
                self.write_u8(0);
                self.write_u64_list(&removed.iter().map(|node| node.0).collect::<Vec<_>>());
            }
            RecoveryRequest::Promote(log) => {
                self.write_u8(1);
                self.write_replica_log_state(log);
            }
        }
    }
}

impl Reader<'_> {
    pub(super) fn read_replica_log_state(&mut self) -> Option<ReplicaLog> {
        Some(ReplicaLog {
            node: NodeId(self.read_u64()?),
            group: Subject::from_raft_group_number(self.read_u64()?)?,
            replica: self.read_u64()?,
            last: LogId {
                term: self.read_u64()?,
                index: self.read_u64()?,
            },
            membership: decode_membership(self.read_bytes()?)?,
        })
    }

    pub(super) fn read_recovery_request(&mut self) -> Option<RecoveryRequest> {
        match self.read_u8()? {
            0 => Some(RecoveryRequest::Logs {
                removed: self.read_u64_list()?.into_iter().map(NodeId).collect(),
            }),
            1 => Some(RecoveryRequest::Promote(self.read_replica_log_state()?)),
            _ => None,
        }
    }
}
