//! Decides on the meta group's leader which nodes can do jobs for the cluster.
//!
//! Responding is not enough. A node whose WAL has failed, or that has not started its groups, never
//! learns of a new assignment, and cannot withdraw from its own. A node that is waiting for its disk
//! decides for itself which work it keeps (`health`). Checks are counted rather than timed, so that a
//! leader that was frozen first hears from its peers.

use std::collections::BTreeMap;

use model::NodeId;

use crate::context::Context;

/// For how many consecutive checks a node must be unreachable before it loses its leases.
const UNREACHABLE_CHECKS: u32 = 4;
/// The same for a node that lacks entries of the meta group and stores none.
const STALLED_CHECKS: u32 = 10;

#[derive(Clone, Copy, Debug, Default)]
struct Peer {
    unreachable_checks: u32,
    stalled_checks: u32,
    /// The index of the last entry of the meta group that it has stored.
    matched: u64,
    /// Whether it lacks entries because its disk is full or slow, and still works.
    is_excused: bool,
    is_relieved: bool,
}

/// The results of the recent checks of the other members.
#[derive(Debug, Default)]
pub(super) struct Liveness {
    peers: BTreeMap<NodeId, Peer>,
    /// The term in which this node led the meta group at the last check.
    pub(super) term: Option<u64>,
}

impl Liveness {
    pub(super) fn check_peers(&mut self, context: &Context) {
        let (Some(cluster), Some(meta)) = (context.cluster.load_full(), context.meta.load_full())
        else {
            return;
        };
        let term = meta.leader_term();
        let is_same_term = std::mem::replace(&mut self.term, term) == term;
        let (matched, last) = meta.matched_indexes();
        let others = cluster
            .members
            .iter()
            .filter(|(node, _)| **node != context.node);
        let peers = others.map(|(node, member)| {
            let before = self.peers.get(node).copied().unwrap_or_default();
            let count = |holds: bool, checks: u32| if holds { checks.saturating_add(1) } else { 0 };
            let silence = context.peers.time_since_last_response(*node);
            let matched = matched.get(&member.meta_replica).copied().unwrap_or(0);
            let has_progressed = is_same_term && matched > before.matched;
            let progress = context.health().of(*node);
            let is_out_of_space =
                (context.raft.full_disks).has_recent_full_disk_report(member.meta_replica);
            let peer = Peer {
                unreachable_checks: count(
                    silence >= context.raft.timeouts.unreachable_after,
                    before.unreachable_checks,
                ),
                stalled_checks: count(
                    term.is_some() && matched < last && !has_progressed,
                    before.stalled_checks,
                ),
                matched,
                is_excused: is_out_of_space
                    || progress.is_stalled
                    || !progress.fsync_wait.is_zero() && progress.out_of_service_for.is_zero(),
                is_relieved: progress.is_relieved,
            };
            (*node, peer)
        });
        self.peers = peers.collect();
    }

    /// Whether `node` stores the entries of the meta group. If it `did_before`, a short stall is
    /// tolerated.
    pub(super) fn follows_meta_group(&self, node: NodeId, did_before: bool) -> bool {
        let limit = if did_before { STALLED_CHECKS } else { 1 };
        (self.peers.get(&node)).is_none_or(|peer| peer.stalled_checks < limit)
    }

    /// A node that is out of space stays live. It can still commit through the leader, so it would
    /// compete with its successors.
    pub(super) fn is_live(&self, node: NodeId, was_live: bool) -> bool {
        let peer = self.peers.get(&node).copied().unwrap_or_default();
        peer.unreachable_checks < UNREACHABLE_CHECKS
            && !peer.is_relieved
            && (peer.is_excused || self.follows_meta_group(node, was_live))
    }
}
