//! Encoding of the data that replication keeps in storage: Raft memberships in log entries, and the
//! applied state of state machines.
//!
//! The applied state (or mark) is what openraft needs from a state machine: the last applied log id
//! and the current membership. Both encodings begin with a version byte; the WAL and the database
//! provide the checksums.

use std::collections::{BTreeMap, BTreeSet};

use crate::codec::{Reader, Writer};
use crate::raft::types::{Membership, Peer, RaftLogId, StoredMembership};

const VERSION: u8 = 1;

impl Writer {
    fn write_optional_log_id(&mut self, id: Option<&RaftLogId>) {
        self.0.push(u8::from(id.is_some()));
        self.write_u64(id.map_or(0, raft_term_of_log_id));
        self.write_u64(id.map_or(0, RaftLogId::index));
    }

    fn write_membership(&mut self, membership: &Membership) {
        let configs = membership.get_joint_config();
        self.write_u64(configs.len() as u64);
        for config in configs {
            self.write_u64(config.len() as u64);
            for id in config {
                self.write_u64(*id);
            }
        }

        let nodes: Vec<_> = membership.nodes().collect();
        self.write_u64(nodes.len() as u64);
        for (id, peer) in nodes {
            self.write_u64(*id);
            self.write_u64(peer.node);
        }
    }
}

impl Reader<'_> {
    fn read_optional_log_id(&mut self) -> Option<Option<RaftLogId>> {
        let is_present = self.read_u8()? != 0;
        let term = self.read_u64()?;
        let index = self.read_u64()?;
        Some(is_present.then(|| new_log_id(term, index)))
    }

    fn read_membership(&mut self) -> Option<Membership> {
        let mut configs = Vec::new();
        for _ in 0..self.read_u64()? {
            let mut config = BTreeSet::new();
            for _ in 0..self.read_u64()? {
                config.insert(self.read_u64()?);
            }
            configs.push(config);
        }

        let mut nodes = BTreeMap::new();
        for _ in 0..self.read_u64()? {
            nodes.insert(
                self.read_u64()?,
                Peer {
                    node: self.read_u64()?,
                },
            );
        }

        if configs.is_empty() && nodes.is_empty() {
            return Some(Membership::default());
        }
        Membership::new(configs, nodes).ok()
    }
}

/// Returns the term of a log id.
pub(crate) fn raft_term_of_log_id(id: &RaftLogId) -> u64 {
    id.committed_leader_id().term
}

/// Creates an openraft log id from a term and an index.
pub(crate) fn new_log_id(term: u64, index: u64) -> RaftLogId {
    RaftLogId::new_term_index(term, index)
}

/// Encodes the payload of a membership entry.
pub(crate) fn encode_membership(membership: &Membership) -> Vec<u8> {
    let mut out = Writer(vec![VERSION]);
    out.write_membership(membership);
    out.0
}

/// Decodes the payload of a membership entry. Returns `None` if it is malformed.
pub(crate) fn decode_membership(bytes: &[u8]) -> Option<Membership> {
    let mut bytes = Reader(bytes);
    if bytes.read_u8()? != VERSION {
        return None;
    }
    bytes.read_membership()
}

/// The Raft state of a state machine: its last applied log id and membership.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct AppliedMark {
    /// The id of the last applied entry.
    pub(crate) last: Option<RaftLogId>,
    /// The last applied membership, with the id of its log entry.
    pub(crate) membership: StoredMembership,
}

impl AppliedMark {
    /// Encodes the last applied log id and the membership, which are stored together with the state
    /// machine.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Writer(vec![VERSION]);
        out.write_optional_log_id(self.last.as_ref());
        out.write_optional_log_id(self.membership.log_id().as_ref());
        out.write_membership(self.membership.membership());
        out.0
    }

    /// Decodes the last applied log id and the membership. Empty input yields those of a state
    /// machine that has applied nothing.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        if bytes.is_empty() {
            return Some(Self::default());
        }
        let mut bytes = Reader(bytes);
        if bytes.read_u8()? != VERSION {
            return None;
        }
        let last = bytes.read_optional_log_id()?;
        let membership_log_id = bytes.read_optional_log_id()?;
        Some(Self {
            last,
            membership: StoredMembership::new(membership_log_id, bytes.read_membership()?),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_applied_log_id_and_membership_round_trip() {
        let nodes: BTreeMap<u64, Peer> = (1..5).map(|id| (id, Peer { node: id * 10 })).collect();
        let joint = vec![BTreeSet::from([1, 2]), BTreeSet::from([2, 3])];
        let membership = Membership::new(joint, nodes).unwrap();
        assert_eq!(
            decode_membership(&encode_membership(&membership)),
            Some(membership.clone())
        );

        let mark = AppliedMark {
            last: Some(new_log_id(3, 17)),
            membership: StoredMembership::new(Some(new_log_id(2, 9)), membership),
        };
        let bytes = mark.encode();
        assert_eq!(AppliedMark::decode(&bytes), Some(mark));
        assert_eq!(
            AppliedMark::decode(&AppliedMark::default().encode()),
            Some(AppliedMark::default())
        );
        assert_eq!(AppliedMark::decode(&[]), Some(AppliedMark::default()));

        for len in 1..bytes.len() {
            assert_eq!(
                AppliedMark::decode(&bytes[..len]),
                None,
                "truncated to {len}"
            );
        }
    }
}
