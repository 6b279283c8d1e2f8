//! Encoding of the data that replication keeps in storage: memberships in log entries, and marks in state machines.
//!
//! A mark is the state that openraft needs from a state machine: the last applied log id and the current
//! membership. Both begin with a version byte; the WAL and the database provide the checksums.

use std::collections::{BTreeMap, BTreeSet};

use crate::codec::{Reader, Writer};
use crate::raft::types::{Membership, Peer, RaftLogId, StoredMembership};

const VERSION: u8 = 1;

impl Writer {
    fn log_id(&mut self, id: Option<&RaftLogId>) {
        self.0.push(u8::from(id.is_some()));
        self.number(id.map_or(0, term_of));
        self.number(id.map_or(0, RaftLogId::index));
    }

    fn membership(&mut self, membership: &Membership) {
        let configs = membership.get_joint_config();
        self.number(configs.len() as u64);
        for config in configs {
            self.number(config.len() as u64);
            for id in config {
                self.number(*id);
            }
        }
        let nodes: Vec<_> = membership.nodes().collect();
        self.number(nodes.len() as u64);
        for (id, peer) in nodes {
            self.number(*id);
            self.number(peer.node);
        }
    }
}

impl Reader<'_> {
    fn log_id(&mut self) -> Option<Option<RaftLogId>> {
        let some = self.byte()? != 0;
        let (term, index) = (self.number()?, self.number()?);
        Some(some.then(|| log_id(term, index)))
    }

    fn membership(&mut self) -> Option<Membership> {
        let mut configs = Vec::new();
        for _ in 0..self.number()? {
            let mut config = BTreeSet::new();
            for _ in 0..self.number()? {
                config.insert(self.number()?);
            }
            configs.push(config);
        }
        let mut nodes = BTreeMap::new();
        for _ in 0..self.number()? {
            nodes.insert(self.number()?, Peer { node: self.number()? });
        }
        if configs.is_empty() && nodes.is_empty() {
            return Some(Membership::default());
        }
        Membership::new(configs, nodes).ok()
    }
}

/// The term of a log id.
pub(crate) fn term_of(id: &RaftLogId) -> u64 {
    id.committed_leader_id().term
}

/// openraft's log id for a place.
pub(crate) fn log_id(term: u64, index: u64) -> RaftLogId {
    RaftLogId::new_term_index(term, index)
}

/// The bytes of a membership entry.
pub(crate) fn encode_membership(membership: &Membership) -> Vec<u8> {
    let mut out = Writer(vec![VERSION]);
    out.membership(membership);
    out.0
}

/// Reads them back; `None` when they do not add up.
pub(crate) fn decode_membership(bytes: &[u8]) -> Option<Membership> {
    let mut bytes = Reader(bytes);
    if bytes.byte()? != VERSION {
        return None;
    }
    bytes.membership()
}

/// What a state machine stands at.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct AppliedMark {
    /// The last entry applied.
    pub(crate) last: Option<RaftLogId>,
    /// The last membership applied, with its place.
    pub(crate) membership: StoredMembership,
}

impl AppliedMark {
    /// Its bytes.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Writer(vec![VERSION]);
        out.log_id(self.last.as_ref());
        out.log_id(self.membership.log_id().as_ref());
        out.membership(self.membership.membership());
        out.0
    }

    /// Reads it back; empty bytes are the mark of a machine that has applied nothing.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        if bytes.is_empty() {
            return Some(Self::default());
        }
        let mut bytes = Reader(bytes);
        if bytes.byte()? != VERSION {
            return None;
        }
        let last = bytes.log_id()?;
        let at = bytes.log_id()?;
        Some(Self { last, membership: StoredMembership::new(at, bytes.membership()?) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_and_memberships_come_back() {
        let nodes: BTreeMap<u64, Peer> = (1..5).map(|id| (id, Peer { node: id * 10 })).collect();
        let joint = vec![BTreeSet::from([1, 2]), BTreeSet::from([2, 3])];
        let membership = Membership::new(joint, nodes).unwrap();
        assert_eq!(decode_membership(&encode_membership(&membership)), Some(membership.clone()));
        let mark = AppliedMark {
            last: Some(log_id(3, 17)),
            membership: StoredMembership::new(Some(log_id(2, 9)), membership),
        };
        let bytes = mark.encode();
        assert_eq!(AppliedMark::decode(&bytes), Some(mark));
        assert_eq!(AppliedMark::decode(&AppliedMark::default().encode()), Some(AppliedMark::default()));
        assert_eq!(AppliedMark::decode(&[]), Some(AppliedMark::default()));
        for cut in 1..bytes.len() {
            assert_eq!(AppliedMark::decode(&bytes[..cut]), None, "cut at {cut}");
        }
    }
}
