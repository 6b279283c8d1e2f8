//! Keeps the samples of a series in order when they are in the queues of several nodes.
//!
//! Every node publishes a window of the records that the endpoint has not confirmed. A record is
//! sent once no other window has an older sample of one of its series, and every other window
//! reaches the time at which the record was received. Queues with a backlog thus advance together,
//! and queues without one never wait for a series that they do not share.
//!
//! A node that is down is waited for only while there is a backlog, and only for a limited time
//! after the endpoint is back.

mod message;
mod peer;
mod unconfirmed_records;
mod window;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use model::seam::BoxFuture;
use model::{Failure, NodeId};
use tokio::task::JoinSet;
use tokio::time::Instant;

pub(crate) use message::StatusRequest;
pub use message::fuzz_status_messages;
use peer::Peer;
pub(crate) use unconfirmed_records::UnconfirmedRecords;
pub(crate) use window::RecordSummary;

use crate::sender::Sender;

/// How long to wait for another node that is down, or that cannot connect to the remote write
/// endpoint although this node can.
const UNAVAILABLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to wait for another node that is up and connected to the endpoint but makes no
/// progress. The usual cause is an endpoint that accepts only empty requests.
const STUCK_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// How often a node that waits for other nodes checks whether the remote write endpoint is up.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// Ordering conflicts (nodes that wait for each other in a cycle) less than this far apart are
/// assumed to have the same cause.
const CONFLICT_GAP: Duration = Duration::from_secs(10);

/// The `reason` label value for samples that remote write sends after it has given up waiting for
/// another node's older samples.
const NODE_UNAVAILABLE: &str = "node_unavailable";
/// The `reason` label value for samples that are sent because the remote write queues of several
/// nodes waited for each other in a cycle.
const CONFLICT: &str = "conflict";
/// All values of the `reason` label for samples that are sent without waiting for another node.
pub(crate) const ORDER_LOST_REASONS: [&str; 2] = [NODE_UNAVAILABLE, CONFLICT];

/// Gives remote write access to the other nodes of the cluster, to keep samples in order across
/// nodes.
pub trait Peers: Send + Sync {
    /// Returns the ID of this node.
    fn local_node_id(&self) -> NodeId;

    /// Returns the other members and their names, or `None` until this node has learned the cluster
    /// membership.
    fn other_members(&self) -> Option<Vec<(NodeId, String)>>;

    /// Sends a status request to `node`, which handles it with
    /// [`crate::RemoteWriter::handle_status_request`].
    fn request_peer_queue_status(
        &self,
        node: NodeId,
        request: Vec<u8>,
    ) -> BoxFuture<'_, Result<Vec<u8>, Failure>>;
}

/// Decides which queue records may be sent to one endpoint without overtaking older samples that
/// are queued on other nodes.
pub(crate) struct SendOrder {
    peers: Arc<dyn Peers>,
    sender: Arc<Sender>,
    peer_states: BTreeMap<NodeId, Peer>,
    started_at: Instant,
    /// Set while other nodes block all records: the time of the next endpoint probe, and whether
    /// the wait has been logged.
    stalled: Option<(Instant, bool)>,
    /// The time of the last ordering conflict (remote write queues of several nodes waiting for
    /// each other in a cycle), and the number of consecutive conflicts before it.
    conflicts: Option<(Instant, u32)>,
}

impl SendOrder {
    pub(crate) fn new(peers: Arc<dyn Peers>, sender: Arc<Sender>) -> Self {
        Self {
            peers,
            sender,
            peer_states: BTreeMap::new(),
            started_at: Instant::now(),
            stalled: None,
            conflicts: None,
        }
    }

    /// Whether the cluster is known to have no other node.
    pub(crate) fn is_only_node(&self) -> bool {
        self.peers
            .other_members()
            .is_some_and(|others| others.is_empty())
    }

    /// Returns how many of `records`, this node's next unsent remote write queue records, may be
    /// sent now without overtaking older samples queued on other nodes.
    pub(crate) async fn count_sendable_records(&mut self, records: &[Arc<RecordSummary>]) -> usize {
        let has_backlog = self.sender.outstanding.has_backlog();
        let Some(members) = self.peers.other_members() else {
            return if has_backlog && self.started_at.elapsed() < UNAVAILABLE_TIMEOUT {
                0
            } else {
                records.len()
            };
        };

        self.refresh_peer_statuses(members).await;
        if !has_backlog
            && self
                .peer_states
                .values()
                .all(|peer| peer.is_skipped || !peer.status.has_backlog)
        {
            self.peer_states
                .values_mut()
                .for_each(|peer| peer.is_skipped |= peer.is_down);
        }

        let is_unblocked = |record: &&Arc<RecordSummary>| {
            !self
                .peer_states
                .values()
                .any(|peer| peer.blocks_sending_of_remote_write_record(record))
        };
        let mut count = records.iter().take_while(is_unblocked).count();
        for peer in self.peer_states.values_mut() {
            peer.is_awaited = records
                .get(count)
                .is_some_and(|next| peer.window.has_older_unconfirmed_sample(next));
        }

        if let (0, Some(first)) = (count, records.first()) {
            if !self.must_break_wait_cycle(first) {
                self.time_out_peers_blocking_queue(first).await;
                return 0;
            }
            count = self.record_ordering_conflict().min(records.len());
        }
        self.stalled = None;
        count
    }

    async fn refresh_peer_statuses(&mut self, members: Vec<(NodeId, String)>) {
        self.peer_states
            .retain(|node, _| members.iter().any(|(member, _)| member == node));
        let mut requests = JoinSet::new();
        for (node, name) in members {
            let peer = self.peer_states.entry(node).or_default();
            peer.name = name;
            if let Some(request) = peer.request_remote_write_queue_status(
                &self.peers,
                node,
                &self.sender.destination.settings.name,
            ) {
                requests.spawn(request);
            }
        }

        // Joining a status request task fails only when the process is shutting down.
        while let Some(Ok((node, response))) = requests.join_next().await {
            if let Some(peer) = self.peer_states.get_mut(&node) {
                peer.update_peer_from_status_response(response, &self.peers, node);
            }
        }
    }

    /// Whether this node must break a deadlock between the nodes' remote write queues by sending
    /// `first`, its oldest unsent record. That is the case if this node and all nodes that it waits
    /// for, directly or indirectly, wait for each other, and `first` is older than the records that
    /// wait for it. Only samples that arrived out of order can cause such a cycle.
    fn must_break_wait_cycle(&self, first: &RecordSummary) -> bool {
        let blockers_of = |record: &RecordSummary, except: NodeId| -> Vec<NodeId> {
            let others = self.peer_states.iter().filter(|(node, peer)| {
                **node != except && peer.blocks_sending_of_remote_write_record(record)
            });
            others.map(|(node, _)| *node).collect()
        };

        let local_id = self.peers.local_node_id();
        self.sender
            .outstanding
            .with_unconfirmed_records_locked(|local_window, has_more| {
                let mut to_visit = blockers_of(first, local_id);
                let mut visited = BTreeSet::new();
                let mut is_cycle = false;
                while let Some(node) = to_visit.pop() {
                    if !visited.insert(node) {
                        continue;
                    }

                    let peer = self.peer_states.get(&node).filter(|peer| !peer.is_down);
                    let Some(head) = peer.and_then(|peer| peer.window.records.front()) else {
                        return false;
                    };
                    let waits_for_us = local_window.has_older_unconfirmed_sample(head)
                        || has_more && !local_window.extends_to_receive_time_of(head);
                    let next_blockers = blockers_of(head, node);
                    if !waits_for_us && next_blockers.is_empty() {
                        return false;
                    }

                    // If a node that waits for this node has an older remote write queue record, that
                    // node breaks the wait cycle instead.
                    if waits_for_us && (head.received_at, node) < (first.received_at, local_id) {
                        return false;
                    }
                    is_cycle |= waits_for_us;
                    to_visit.extend(next_blockers);
                }
                is_cycle
                    && local_window
                        .records
                        .front()
                        .is_some_and(|head| head.position == first.position)
            })
    }

    /// Counts an ordering conflict and returns how many records to send without waiting for other
    /// nodes. The number grows while conflicts continue, so that the queue does not fall behind.
    fn record_ordering_conflict(&mut self) -> usize {
        let previous = self
            .conflicts
            .filter(|(last, _)| last.elapsed() < CONFLICT_GAP);
        let consecutive = previous.map_or(0, |(_, count)| count.saturating_add(1));
        self.conflicts = Some((Instant::now(), consecutive));
        self.sender
            .metrics
            .count_possibly_out_of_order_send(CONFLICT);
        if consecutive == 0 {
            let settings = &self.sender.destination.settings;
            tracing::warn!(remote = %settings.name, url = %settings.url, "nodes received samples of a series out of order; they are sent in the order of arrival");
        }
        1 << (consecutive / 8).min(12)
    }

    /// Logs a long wait for other nodes, and stops waiting for those that have exceeded their
    /// timeout.
    async fn time_out_peers_blocking_queue(&mut self, first: &RecordSummary) {
        let (next_probe, is_logged) = *self
            .stalled
            .get_or_insert((Instant::now() + PROBE_INTERVAL, false));
        if Instant::now() < next_probe {
            return;
        }

        // Probe the remote write endpoint first: while it is down, giving up the wait for another
        // node gains nothing.
        let is_up = self.sender.probe_endpoint().await;
        self.stalled = Some((Instant::now() + PROBE_INTERVAL, is_logged || is_up));

        let settings = &self.sender.destination.settings;
        for peer in self.peer_states.values_mut() {
            if !is_up || !peer.blocks_sending_of_remote_write_record(first) {
                peer.stuck_since = None;
                continue;
            }

            let node = &peer.name;
            if !is_logged {
                tracing::info!(remote = %settings.name, url = %settings.url, %node, down = peer.is_down, "remote write waits for older samples of another node");
            }

            let timeout = match (peer.is_down, peer.status.cannot_connect) {
                (true, _) => UNAVAILABLE_TIMEOUT,
                (false, true) => UNAVAILABLE_TIMEOUT + settings.backoff.1,
                (false, false) => STUCK_TIMEOUT + settings.backoff.1,
            };
            if peer.stuck_since.get_or_insert_with(Instant::now).elapsed() >= timeout {
                peer.is_skipped = true;
                self.sender
                    .metrics
                    .count_possibly_out_of_order_send(NODE_UNAVAILABLE);
                tracing::warn!(remote = %settings.name, url = %settings.url, %node, down = peer.is_down, waited = ?timeout, "remote write no longer waits for another node; the endpoint may reject that node's samples as out of order");
            }
        }
    }
}
