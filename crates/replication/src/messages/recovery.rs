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
    /// Its last entry; term and index are 0 if it has none.
    pub(crate) last: LogId,
    /// The newest membership in it.
    pub(crate) membership: Membership,
}

/// A request to a surviving node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RecoveryRequest {
    /// Report the logs of all replicas, provided that these nodes are known to be removed.
    Logs { removed: Vec<NodeId> },
    /// Make this replica the only voter of its group, provided that its log is unchanged.
    Promote(ReplicaLog),
}

impl Writer {
    pub(super) fn replica_log(&mut self, log: &ReplicaLog) {
        for number in [log.node.0, log.group.number(), log.replica, log.last.term, log.last.index] {
            self.number(number);
        }
        self.bytes(&encode_membership(&log.membership));
    }

    pub(super) fn recovery_request(&mut self, request: &RecoveryRequest) {
        match request {
            RecoveryRequest::Logs { removed } => {
                self.byte(0);
                self.numbers(&removed.iter().map(|node| node.0).collect::<Vec<_>>());
            }
            RecoveryRequest::Promote(log) => {
                self.byte(1);
                self.replica_log(log);
            }
        }
    }
}

impl Reader<'_> {
    pub(super) fn replica_log(&mut self) -> Option<ReplicaLog> {
        Some(ReplicaLog {
            node: NodeId(self.number()?),
            group: Subject::from_number(self.number()?)?,
            replica: self.number()?,
            last: LogId { term: self.number()?, index: self.number()? },
            membership: decode_membership(self.bytes()?)?,
        })
    }

    pub(super) fn recovery_request(&mut self) -> Option<RecoveryRequest> {
        match self.byte()? {
            0 => Some(RecoveryRequest::Logs { removed: self.numbers()?.into_iter().map(NodeId).collect() }),
            1 => Some(RecoveryRequest::Promote(self.replica_log()?)),
            _ => None,
        }
    }
}
