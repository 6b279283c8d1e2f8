//! The status that a node reports for its own replicas, and its encoding.

use std::collections::{BTreeMap, BTreeSet};

use model::seam::ReplicaView;
use model::{NodeId, ShardId};

use crate::codec::{Reader, Writer};
use crate::context::transfers::IncomingSnapshot;

const VERSION: u8 = 1;
/// Flags of a row that is no replica: a node that is reached, or that others reach more. Set together with the flag of a
/// replica that cannot be relied on, so that a program which does not know these rows has no use for them.
const FAILED: u8 = 1 << 2;
const REACHED: u8 = 1 << 6 | FAILED;
const POORLY_CONNECTED: u8 = 1 << 7 | FAILED;
/// State of a shard that comes: the shard, bytes that have come, all; and, in the next row, seconds left.
const ARRIVING: u8 = 1 << 6 | 1 << 7 | FAILED;
const ARRIVES_IN: u8 = ARRIVING | 1;
/// The node's disk: 0, its size, its free space.
const DISK: u8 = ARRIVING | 2;
/// A corrupt replica: 0, its shard, 0.
const CORRUPT: u8 = ARRIVING | 3;

/// The file system of a data directory, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DiskSpace {
    pub(crate) total: u64,
    /// Beyond `--storage.min-free`.
    pub(crate) free: u64,
}

/// What a node sees of itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct OwnStatus {
    /// Its own replicas, the meta group's included.
    pub(crate) replicas: BTreeMap<u64, ReplicaView>,
    /// The other nodes that answer it; `None` of a node that does not tell.
    pub(crate) reached: Option<BTreeSet<NodeId>>,
    /// Whether others reach more of the cluster than it does: they shall lead.
    pub(crate) poorly_connected: bool,
    /// State that comes to it, by shard.
    pub(crate) arriving: BTreeMap<ShardId, IncomingSnapshot>,
    /// `None` if it is unknown, or the node's version does not report it.
    pub(crate) disk: Option<DiskSpace>,
    /// The shards whose replica on this node has corrupt data.
    pub(crate) corrupt: BTreeSet<ShardId>,
}

impl OwnStatus {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Writer(vec![VERSION]);
        for (shard, IncomingSnapshot { bytes, total, seconds_left }) in &self.arriving {
            for (numbers, flags) in [([*bytes, *total], ARRIVING), ([*seconds_left, 0], ARRIVES_IN)] {
                out.number(u64::from(shard.0));
                numbers.into_iter().for_each(|number| out.number(number));
                out.byte(flags);
            }
        }
        let disk = self.disk.map(|disk| ([0, disk.total, disk.free], DISK));
        let corrupt = self.corrupt.iter().map(|shard| ([0, u64::from(shard.0), 0], CORRUPT));
        for (numbers, flags) in corrupt.chain(disk) {
            numbers.into_iter().for_each(|number| out.number(number));
            out.byte(flags);
        }
        let mut row = |what: u64, flags: u8| {
            for number in [what, 0, 0] {
                out.number(number);
            }
            out.byte(flags);
        };
        if let Some(reached) = &self.reached {
            // The one with number 0 says that there is such a list.
            row(0, REACHED);
            reached.iter().for_each(|node| row(node.0, REACHED));
        }
        if self.poorly_connected {
            row(0, POORLY_CONNECTED);
        }
        for (replica, view) in &self.replicas {
            for number in [*replica, view.applied, view.committed] {
                out.number(number);
            }
            let flags = [view.leads, view.ready, view.failed, view.votes, view.full, view.quarantined];
            out.byte(flags.iter().enumerate().map(|(at, flag)| u8::from(*flag) << at).sum());
        }
        out.0
    }

    /// Whether the node says that its disk has no space for writes.
    pub(crate) fn is_full(&self) -> bool {
        self.replicas.values().any(|view| view.full)
    }

    /// Whether the node says that others reach more of the cluster than it does: leaderships are not for it.
    pub(crate) fn is_poorly_connected(&self) -> bool {
        self.poorly_connected
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut input = Reader(bytes);
        if input.byte()? != VERSION {
            return None;
        }
        let mut own = Self::default();
        while input.end().is_none() {
            let (replica, applied, committed) = (input.number()?, input.number()?, input.number()?);
            let flags = input.byte()?;
            if flags == REACHED {
                own.reached.get_or_insert_default().extend((replica != 0).then_some(NodeId(replica)));
                continue;
            }
            if flags == DISK {
                own.disk = Some(DiskSpace { total: applied, free: committed });
                continue;
            }
            if flags == CORRUPT {
                own.corrupt.insert(ShardId(u32::try_from(applied).ok()?));
                continue;
            }
            if flags == POORLY_CONNECTED {
                own.poorly_connected = true;
                continue;
            }
            if flags == ARRIVING || flags == ARRIVES_IN {
                let arriving = own.arriving.entry(ShardId(u32::try_from(replica).ok()?)).or_default();
                if flags == ARRIVING {
                    (arriving.bytes, arriving.total) = (applied, committed);
                } else {
                    arriving.seconds_left = applied;
                }
                continue;
            }
            let [leads, ready, failed, votes, full, quarantined] =
                [0, 1, 2, 3, 4, 5].map(|at| flags >> at & 1 == 1);
            let view = ReplicaView { applied, committed, leads, ready, failed, quarantined, votes, full };
            own.replicas.insert(replica, view);
        }
        Some(own)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_node_sees_comes_back() {
        let view = |n: u64| ReplicaView {
            applied: n,
            committed: n + 1,
            leads: n.is_multiple_of(2),
            ready: n.is_multiple_of(3),
            failed: n == 4,
            quarantined: n == 5,
            votes: n > 2,
            full: n > 5,
        };
        let replicas = (1..9).map(|n| (n, view(n))).collect();
        let lonely = OwnStatus { reached: Some(BTreeSet::new()), ..OwnStatus::default() };
        assert_eq!(OwnStatus::decode(&lonely.encode()), Some(lonely));
        let reached = Some(BTreeSet::from([NodeId(7), NodeId(u64::MAX)]));
        let some = IncomingSnapshot { bytes: 1 << 40, total: 1 << 41, seconds_left: 300 };
        let arriving = BTreeMap::from([(ShardId(3), some), (ShardId(9), IncomingSnapshot::default())]);
        let disk = Some(DiskSpace { total: 9, free: 5 });
        let corrupt = BTreeSet::from([ShardId(2)]);
        let status = OwnStatus { replicas, reached, poorly_connected: true, arriving, disk, corrupt };
        let bytes = status.encode();
        assert_eq!(OwnStatus::decode(&bytes), Some(status));
        assert_eq!(OwnStatus::decode(&bytes[..bytes.len() - 1]), None);
        assert_eq!(OwnStatus::decode(&[]), None);
    }
}
