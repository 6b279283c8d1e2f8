//! Keeps the samples of a series in order when they are in the queues of several nodes.
//!
//! Every node publishes a window of the records that the endpoint has not confirmed. A record is sent once no other window
//! has an older sample of one of its series, and every other window reaches the time at which the record was received.
//! Queues with a backlog thus advance together, and queues without one never wait for a series that they do not share.
//!
//! A node that is down is waited for only while there is a backlog, and only for a limited time after the endpoint is back.

mod message;
mod outstanding;
mod peer;
mod window;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use model::seam::BoxFuture;
use model::{Failure, NodeId};
use tokio::task::JoinSet;
use tokio::time::Instant;

pub(crate) use message::StatusRequest;
pub use message::fuzz;
pub(crate) use outstanding::Outstanding;
use peer::Peer;
pub(crate) use window::Summary;

use crate::sender::Sender;

/// How long a node is waited for that is down or cannot connect to the receiver, while this one can.
const UNAVAILABLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The same for a node that makes no progress for another reason. That is mostly a receiver which takes empty requests only.
const STUCK_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// How often a waiting node checks whether the receiver is up.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// Conflicts that are closer together have one cause.
const CONFLICT_GAP: Duration = Duration::from_secs(10);

/// Another node was not waited for any longer.
const NODE_UNAVAILABLE: &str = "node_unavailable";
/// Queues waited for each other.
const CONFLICT: &str = "conflict";
/// Why the order is given up.
pub(crate) const REASONS: [&str; 2] = [NODE_UNAVAILABLE, CONFLICT];

/// The other nodes of the cluster.
pub trait Peers: Send + Sync {
    /// This node.
    fn me(&self) -> NodeId;

    /// The other members with their names; `None` until this node knows its cluster.
    fn others(&self) -> Option<Vec<(NodeId, String)>>;

    /// What [`crate::RemoteWriter::respond`] gives on `node`; `None` where its version has no such thing.
    fn ask(&self, node: NodeId, request: Vec<u8>) -> BoxFuture<'_, Result<Option<Vec<u8>>, Failure>>;
}

/// Decides which records may be sent to one receiver.
pub(crate) struct SendOrder {
    peers: Arc<dyn Peers>,
    sender: Arc<Sender>,
    others: BTreeMap<NodeId, Peer>,
    started: Instant,
    /// While nothing may be sent: when the receiver is probed next, and whether the wait was logged.
    stalled: Option<(Instant, bool)>,
    /// The last conflict, and how many came in a row before it.
    conflicts: Option<(Instant, u32)>,
}

impl SendOrder {
    pub(crate) fn new(peers: Arc<dyn Peers>, sender: Arc<Sender>) -> Self {
        Self {
            peers,
            sender,
            others: BTreeMap::new(),
            started: Instant::now(),
            stalled: None,
            conflicts: None,
        }
    }

    /// Whether the cluster is known to have no other node.
    pub(crate) fn is_alone(&self) -> bool {
        self.peers.others().is_some_and(|others| others.is_empty())
    }

    /// How many of `records`, the next ones of this node, may be sent now.
    pub(crate) async fn sendable(&mut self, records: &[Arc<Summary>]) -> usize {
        let has_backlog = self.sender.outstanding.has_backlog();
        let Some(members) = self.peers.others() else {
            return if has_backlog && self.started.elapsed() < UNAVAILABLE_TIMEOUT {
                0
            } else {
                records.len()
            };
        };
        self.refresh(members).await;
        if !has_backlog && self.others.values().all(|peer| peer.is_skipped || !peer.status.has_backlog) {
            self.others.values_mut().for_each(|peer| peer.is_skipped |= peer.is_down);
        }
        let is_free = |record: &&Arc<Summary>| !self.others.values().any(|peer| peer.holds_up(record));
        let mut count = records.iter().take_while(is_free).count();
        for peer in self.others.values_mut() {
            peer.is_awaited = records.get(count).is_some_and(|next| peer.window.precedes(next));
        }
        if let (0, Some(first)) = (count, records.first()) {
            if !self.must_break_cycle(first) {
                self.wait(first).await;
                return 0;
            }
            count = self.conflict().min(records.len());
        }
        self.stalled = None;
        count
    }

    async fn refresh(&mut self, members: Vec<(NodeId, String)>) {
        self.others.retain(|node, _| members.iter().any(|(member, _)| member == node));
        let mut requests = JoinSet::new();
        for (node, name) in members {
            let peer = self.others.entry(node).or_default();
            peer.name = name;
            if let Some(request) = peer.request(&self.peers, node, &self.sender.to.settings.name) {
                requests.spawn(request);
            }
        }
        // A task fails only when the process ends.
        while let Some(Ok((node, response))) = requests.join_next().await {
            if let Some(peer) = self.others.get_mut(&node) {
                peer.update(response, &self.peers, node);
            }
        }
    }

    /// Whether this node and all that it waits for, directly or not, wait for each other, and `first` is older than the records
    /// that wait for it. That takes series whose samples came in out of order.
    fn must_break_cycle(&self, first: &Summary) -> bool {
        let holding_up = |record: &Summary, but: NodeId| -> Vec<NodeId> {
            let others = self.others.iter().filter(|(node, peer)| **node != but && peer.holds_up(record));
            others.map(|(node, _)| *node).collect()
        };
        let me = self.peers.me();
        self.sender.outstanding.with_window(|own, has_more| {
            let (mut open, mut seen, mut is_cycle) = (holding_up(first, me), BTreeSet::new(), false);
            while let Some(node) = open.pop() {
                if !seen.insert(node) {
                    continue;
                }
                let peer = self.others.get(&node).filter(|peer| !peer.is_down);
                let Some(head) = peer.and_then(|peer| peer.window.records.front()) else { return false };
                let waits_for_us = own.precedes(head) || has_more && !own.covers(head);
                let further = holding_up(head, node);
                if !waits_for_us && further.is_empty() {
                    return false;
                }
                // Of those that wait for this node, an older one goes first.
                if waits_for_us && (head.received, node) < (first.received, me) {
                    return false;
                }
                is_cycle |= waits_for_us;
                open.extend(further);
            }
            is_cycle && own.records.front().is_some_and(|head| head.at == first.at)
        })
    }

    /// Counts a conflict, and gives how many records go regardless of other nodes: more while conflicts go on, or the queue
    /// would fall behind.
    fn conflict(&mut self) -> usize {
        let before = self.conflicts.filter(|(last, _)| last.elapsed() < CONFLICT_GAP);
        let in_a_row = before.map_or(0, |(_, count)| count.saturating_add(1));
        self.conflicts = Some((Instant::now(), in_a_row));
        self.sender.figures.unordered(CONFLICT);
        if in_a_row == 0 {
            let to = &self.sender.to.settings;
            tracing::warn!(remote = %to.name, url = %to.url, "nodes received samples of a series out of order; they are sent in the order of arrival");
        }
        1 << (in_a_row / 8).min(12)
    }

    /// Logs a long wait for other nodes, and ends it for those that have had their time.
    async fn wait(&mut self, first: &Summary) {
        let (due, is_logged) = *self.stalled.get_or_insert((Instant::now() + PROBE_INTERVAL, false));
        if Instant::now() < due {
            return;
        }
        // While the receiver is down nothing is gained by going first.
        let is_up = self.sender.probe().await;
        self.stalled = Some((Instant::now() + PROBE_INTERVAL, is_logged || is_up));
        let to = &self.sender.to.settings;
        for peer in self.others.values_mut() {
            if !is_up || !peer.holds_up(first) {
                peer.stuck_since = None;
                continue;
            }
            let node = &peer.name;
            if !is_logged {
                tracing::info!(remote = %to.name, url = %to.url, %node, down = peer.is_down, "remote write waits for older samples of another node");
            }
            let limit = match (peer.is_down, peer.status.cannot_connect) {
                (true, _) => UNAVAILABLE_TIMEOUT,
                (false, true) => UNAVAILABLE_TIMEOUT + to.backoff.1,
                (false, false) => STUCK_TIMEOUT + to.backoff.1,
            };
            if peer.stuck_since.get_or_insert_with(Instant::now).elapsed() >= limit {
                peer.is_skipped = true;
                self.sender.figures.unordered(NODE_UNAVAILABLE);
                tracing::warn!(remote = %to.name, url = %to.url, %node, down = peer.is_down, waited = ?limit, "remote write no longer waits for another node; the endpoint may reject that node's samples as out of order");
            }
        }
    }
}
