//! The simulated network: calls between nodes are packets on connections that can be delayed,
//! partitioned and reset.
//!
//! Packets of one connection arrive in order, as over TCP; those of different connections may
//! overtake each other. A partition drops packets silently, and after a second the connection is
//! closed, as `rpc` does with an unresponsive one. A killed node rejects connections immediately, a
//! node without power does not respond, and a frozen node receives its packets when it resumes. The
//! network itself duplicates nothing, but a retry sent while the original is in flight is a
//! duplicate.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _};
use model::seam::{BoxFuture, SeriesSource, ShardBatch};
use model::{Failure, NodeId, ShardId};
use parking_lot::Mutex;
use rpc::codec::report::WriteResponse;
use rpc::{AdmissionKind, Lane, PeerError, PeerService, ReadRequirement};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::entropy::{Rng, fnv1a_update};
use crate::node::peer_service::PeerHandler;
use crate::peer_calls::{PeerCalls, ReadIndexes, SnapshotPieces, UnreachableSource};
use crate::raft::wire::{Message, RaftResponse};

/// How long a partitioned connection stays open, in milliseconds.
const PARTITION_TIMEOUT_MS: u64 = 1000;
/// How long a machine may be unresponsive before the pings of `rpc` fail and its connections break,
/// in milliseconds.
const PING_TIMEOUT_MS: u64 = 5000;
/// The number that identifies single-request connections among the types of simulated connections
/// (control, data and request).
const ONE_SHOT_LANE: u8 = 3;

fn peer_connection_type_to_u8(lane: Lane) -> u8 {
    match lane {
        Lane::Control => 0,
        Lane::Data => 1,
        Lane::Request => 2,
    }
}

/// A request to a simulated node.
#[derive(Clone)]
enum SimRequest {
    Raft {
        group: u64,
        message: Bytes,
    },
    Write {
        shard: ShardId,
        batch: Arc<ShardBatch>,
        timeout: Duration,
    },
    ReadIndex(Vec<ShardId>),
    Fragment(Bytes),
    Meta(Bytes),
    Snapshot(Bytes),
}

/// A successful response to a [`SimRequest`].
enum Reply {
    Bytes(Bytes),
    Write(WriteResponse),
    Indexes(ReadIndexes),
    Pieces(Vec<Bytes>),
}

type CallResult = Result<Reply, PeerError>;
type Waiter = oneshot::Sender<CallResult>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Connection {
    from: usize,
    to: usize,
    lane: u8,
}

enum Body {
    Request {
        request: SimRequest,
        timeout: Duration,
    },
    Response {
        result: CallResult,
        is_vote: bool,
    },
}

struct Packet {
    sent_at: u64,
    deliver_at: u64,
    /// The incarnation of the node that sent the request.
    incarnation: u64,
    waiter: Waiter,
    body: Body,
}

/// The network's view of a node.
#[derive(Default)]
struct Host {
    address: String,
    /// The number of times that the node has started.
    incarnation: u64,
    /// The running node's peer service, runtime and identity. `None` while the node is down.
    running: Option<Running>,
    /// Whether the machine has no power, so that it does not even reject connections.
    is_powered_off: bool,
    frozen: bool,
}

struct Running {
    service: Arc<PeerHandler>,
    handle: Handle,
    identity: rpc::LocalIdentity,
}

#[derive(Default)]
struct State {
    now: u64,
    hosts: Vec<Host>,
    connections: BTreeMap<Connection, VecDeque<Packet>>,
    /// The partitioned links, as (from, to) pairs of node indexes.
    partitioned: BTreeSet<(usize, usize)>,
    /// The minimum and maximum extra delay of each packet, in milliseconds.
    extra_delay: Option<(u64, u64)>,
    /// The callers whose response will never arrive, each with the time at which its connection
    /// breaks.
    lost_calls: VecDeque<(u64, Waiter)>,
    /// The candidate that each replica voted for, by replica and term.
    votes: BTreeMap<(u64, u64), u64>,
    /// Whether the next granted Raft vote that is delivered must be recorded in `captured_vote`.
    awaits_vote: bool,
    /// The last captured Raft vote, as the node indexes of the voter and the candidate.
    captured_vote: Option<(usize, usize)>,
    trace: Vec<String>,
    trace_hash: u64,
    event_counts: BTreeMap<&'static str, u64>,
    violations: Vec<String>,
}

/// The simulated network between all nodes of a run.
pub(crate) struct Net {
    state: Mutex<State>,
    rng: Mutex<Rng>,
}

impl Net {
    pub(crate) fn new(nodes: usize, rng: Rng) -> Arc<Self> {
        let mut state = State::default();
        state.hosts.resize_with(nodes, Host::default);
        Arc::new(Self {
            state: Mutex::new(state),
            rng: Mutex::new(rng),
        })
    }

    /// Creates the peer client of node `from` for its current incarnation.
    pub(crate) fn new_peer_client(
        self: &Arc<Self>,
        from: usize,
        identity: rpc::LocalIdentity,
    ) -> Arc<SimPeerClient> {
        let incarnation = self.state.lock().hosts[from].incarnation;
        let net = Arc::clone(self);
        let created_at = Instant::now();
        let addresses = Mutex::default();
        let last_response = Mutex::default();
        Arc::new(SimPeerClient {
            net,
            from,
            incarnation,
            identity,
            addresses,
            created_at,
            last_response,
        })
    }

    /// Registers a new start of a simulated node at `address`, and increments its incarnation
    /// number.
    pub(crate) fn register_node_start(&self, node: usize, address: &str) {
        let host = &mut self.state.lock().hosts[node];
        address.clone_into(&mut host.address);
        host.incarnation += 1;
    }

    /// Makes a node accept requests from now on.
    pub(crate) fn start_listening(
        &self,
        node: usize,
        service: Arc<PeerHandler>,
        handle: Handle,
        identity: rpc::LocalIdentity,
    ) {
        let host = &mut self.state.lock().hosts[node];
        host.running = Some(Running {
            service,
            handle,
            identity,
        });
        host.is_powered_off = false;
        host.frozen = false;
    }

    /// Removes a stopped node from the network. If `is_powered_off`, its callers time out instead
    /// of failing immediately.
    pub(crate) fn disconnect_node(&self, node: usize, is_powered_off: bool) {
        let mut state = self.state.lock();
        let host = &mut state.hosts[node];
        host.running = None;
        host.is_powered_off = is_powered_off;
        host.frozen = false;

        let connections: Vec<Connection> = state
            .connections
            .keys()
            .filter(|connection| connection.from == node || connection.to == node)
            .copied()
            .collect();
        for connection in connections {
            let packets = state.connections.remove(&connection).unwrap_or_default();
            if is_powered_off {
                let until = state.now + PING_TIMEOUT_MS;
                state
                    .lost_calls
                    .extend(packets.into_iter().map(|packet| (until, packet.waiter)));
            }
        }
    }

    pub(crate) fn set_node_frozen(&self, node: usize, frozen: bool) {
        self.state.lock().hosts[node].frozen = frozen;
    }

    /// Partitions or heals the link in the direction from `from` to `to`.
    pub(crate) fn set_link_partitioned(&self, from: usize, to: usize, is_partitioned: bool) {
        let mut state = self.state.lock();
        if is_partitioned {
            state.partitioned.insert((from, to));
        } else {
            state.partitioned.remove(&(from, to));
        }
    }

    pub(crate) fn set_extra_packet_delay(&self, delay_range_ms: Option<(u64, u64)>) {
        self.state.lock().extra_delay = delay_range_ms;
    }

    /// Resets all connections between two nodes.
    pub(crate) fn reset_connections(&self, node: usize, other: usize) {
        let mut state = self.state.lock();
        let before: usize = state.connections.values().map(VecDeque::len).sum();
        state.connections.retain(|connection, _| {
            (connection.from, connection.to) != (node, other)
                && (connection.from, connection.to) != (other, node)
        });
        let after: usize = state.connections.values().map(VecDeque::len).sum();
        *state
            .event_counts
            .entry("packets dropped by a connection reset")
            .or_default() += (before - after) as u64;
    }

    /// Ends all network faults: heals partitions, removes the extra delay and stops capturing
    /// votes.
    pub(crate) fn heal_faults(&self) {
        let mut state = self.state.lock();
        state.partitioned.clear();
        state.extra_delay = None;
        state.awaits_vote = false;
    }

    /// Appends a line to the run's event trace, which is compared between runs to check
    /// determinism.
    pub(crate) fn append_to_event_trace(&self, line: &str) {
        self.state.lock().append_to_event_trace(line);
    }

    pub(crate) fn take_event_trace(&self) -> (u64, Vec<String>) {
        let mut state = self.state.lock();
        (state.trace_hash, std::mem::take(&mut state.trace))
    }

    /// Returns how often each kind of network event occurred.
    pub(crate) fn network_event_counts(&self) -> BTreeMap<&'static str, u64> {
        self.state.lock().event_counts.clone()
    }

    /// Removes and returns the invariant violations observed in messages.
    pub(crate) fn take_invariant_violations(&self) -> Vec<String> {
        std::mem::take(&mut self.state.lock().violations)
    }

    /// Makes the network record the next granted Raft vote that it delivers, so that the voter's
    /// power can be cut.
    pub(crate) fn capture_next_granted_raft_vote(&self) {
        self.state.lock().awaits_vote = true;
    }

    /// Removes and returns the captured vote: the node indexes of the voter and the candidate.
    pub(crate) fn take_captured_vote(&self) -> Option<(usize, usize)> {
        self.state.lock().captured_vote.take()
    }

    /// Delivers all packets that are due at `now`.
    pub(crate) fn deliver_due_packets(self: &Arc<Self>, now: u64) {
        let mut state = self.state.lock();
        state.now = now;
        while state
            .lost_calls
            .front()
            .is_some_and(|(until, _)| *until <= now)
        {
            state.lost_calls.pop_front();
        }

        let connections: Vec<Connection> = state.connections.keys().copied().collect();
        for connection in connections {
            self.deliver_due_packets_on_connection(&mut state, connection, now);
        }
        state.connections.retain(|_, packets| !packets.is_empty());
    }

    fn deliver_due_packets_on_connection(
        self: &Arc<Self>,
        state: &mut State,
        connection: Connection,
        now: u64,
    ) {
        loop {
            let Some(packets) = state.connections.get_mut(&connection) else {
                return;
            };
            let Some(front) = packets.front() else { return };
            if front.deliver_at > now || state.hosts[connection.to].frozen {
                return;
            }

            if state
                .partitioned
                .contains(&(connection.from, connection.to))
            {
                if now - front.sent_at >= PARTITION_TIMEOUT_MS {
                    *state.event_counts.entry("packets lost").or_default() += packets.len() as u64;
                    packets.clear();
                }
                return;
            }

            let Some(packet) = packets.pop_front() else {
                return;
            };
            self.deliver_packet_to_node(state, connection, packet);
        }
    }

    fn deliver_packet_to_node(
        self: &Arc<Self>,
        state: &mut State,
        connection: Connection,
        packet: Packet,
    ) {
        let Packet {
            incarnation,
            waiter,
            body,
            ..
        } = packet;
        let line = format!(
            "{} {}>{} {} {}",
            state.now, connection.from, connection.to, connection.lane, body
        );
        state.append_to_event_trace(&line);

        match body {
            Body::Request { request, timeout } => {
                let host = &state.hosts[connection.to];
                let Some(running) = &host.running else {
                    if host.is_powered_off {
                        state
                            .lost_calls
                            .push_back((state.now + PING_TIMEOUT_MS, waiter));
                    }
                    return;
                };

                let caller = state.hosts[connection.from].running.as_ref();
                let Some(from) = caller.map(|caller| caller.identity.load_full()) else {
                    return;
                };
                let callee = running.identity.load();
                if from.cluster_id != callee.cluster_id
                    && from.cluster_id != 0
                    && callee.cluster_id != 0
                {
                    let reason = "the nodes belong to two clusters".to_owned();
                    let error = PeerError::Rejected {
                        peer: host.address.clone(),
                        reason,
                    };
                    // Sending the rejection fails if the caller no longer waits, which is harmless.
                    let _ = waiter.send(Err(error));
                    return;
                }

                let net = Arc::clone(self);
                let service = Arc::clone(&running.service);
                let reverse = Connection {
                    from: connection.to,
                    to: connection.from,
                    lane: connection.lane,
                };
                running.handle.spawn(async move {
                    let mut is_vote = false;
                    let response = net.dispatch_request_to_peer_service(
                        &service,
                        &from,
                        request,
                        &mut is_vote,
                    );
                    // A late response is dropped, because the caller has timed out.
                    if let Ok(result) = tokio::time::timeout(timeout, response).await {
                        net.send_packet(
                            reverse,
                            incarnation,
                            waiter,
                            Body::Response { result, is_vote },
                        );
                    }
                });
            }
            Body::Response { result, is_vote } => {
                if is_vote && std::mem::take(&mut state.awaits_vote) {
                    state.captured_vote = Some((connection.from, connection.to));
                }
                if state.hosts[connection.to].incarnation == incarnation {
                    // Delivering the response fails if the caller has timed out, which is harmless.
                    let _ = waiter.send(result);
                }
            }
        }
    }

    async fn dispatch_request_to_peer_service(
        &self,
        service: &PeerHandler,
        from: &rpc::Identity,
        request: SimRequest,
        is_vote: &mut bool,
    ) -> CallResult {
        let admission = match request {
            SimRequest::Meta(_) => None,
            SimRequest::Raft { .. } => Some(AdmissionKind::Raft),
            _ => Some(AdmissionKind::Data),
        };
        if let Some(admission) = admission {
            service
                .authorize_peer_call(from.node, admission)
                .map_err(PeerError::Failed)?;
        }

        let result =
            match request {
                SimRequest::Raft { group, message } => {
                    let response = service
                        .handle_raft_message(from.node, group, message.clone())
                        .await;
                    response.map(|response| {
                        *is_vote = self.check_single_vote_per_term(group, &message, &response);
                        Reply::Bytes(response.into())
                    })
                }
                SimRequest::Write {
                    shard,
                    batch,
                    timeout,
                } => {
                    let batch = ShardBatch::clone(&batch);
                    Ok(Reply::Write(
                        service.write_batch(from.node, shard, batch, timeout).await,
                    ))
                }
                SimRequest::ReadIndex(shards) => {
                    Ok(Reply::Indexes(service.raft_read_indexes(shards).await))
                }
                SimRequest::Fragment(fragment) => service
                    .evaluate_query_fragment(from.node, fragment)
                    .await
                    .map(|partial| Reply::Bytes(partial.into())),
                SimRequest::Meta(body) => service
                    .handle_meta_request(from, body)
                    .await
                    .map(|response| Reply::Bytes(response.into())),
                SimRequest::Snapshot(body) => service
                    .open_snapshot(from.node, body)
                    .await
                    .and_then(|parts| {
                        let mut pieces = Vec::new();
                        parts(&mut |piece| {
                            pieces.push(Bytes::from(piece));
                            true
                        })?;
                        Ok(Reply::Pieces(pieces))
                    }),
            };
        result.map_err(PeerError::Failed)
    }

    /// Checks that a replica votes at most once per term, even across crashes (I8). Returns whether
    /// `response` grants a vote.
    fn check_single_vote_per_term(&self, group: u64, message: &Bytes, response: &[u8]) -> bool {
        let Ok(Message::Vote { request, .. }) = Message::decode(message.clone()) else {
            return false;
        };
        let Ok(RaftResponse::Vote(response)) =
            RaftResponse::decode(Bytes::copy_from_slice(response))
        else {
            return false;
        };

        let leader = request.vote.leader_id();
        let mut state = self.state.lock();
        let self_vote = ((leader.voted_for, leader.term), leader.voted_for);
        let granted_vote = ((group, leader.term), leader.voted_for);
        for (key, candidate) in [self_vote, granted_vote]
            .into_iter()
            .take(1 + usize::from(response.vote_granted))
        {
            let previous = *state.votes.entry(key).or_insert(candidate);
            if previous != candidate {
                let text = format!(
                    "I8 vote: replica {} voted for {previous} and for {candidate} in term {}",
                    key.0, key.1
                );
                state.violations.push(text);
            }
        }
        response.vote_granted
    }

    fn send_packet(&self, connection: Connection, incarnation: u64, waiter: Waiter, body: Body) {
        let mut state = self.state.lock();
        let mut delay = {
            let mut rng = self.rng.lock();
            let extra = state
                .extra_delay
                .map_or(0, |(min, max)| rng.random_between(min, max));
            extra
                + if rng.percent_chance(2) {
                    rng.random_between(1, 80)
                } else {
                    rng.random_between(0, 3)
                }
        };
        if state.extra_delay.is_some() {
            *state.event_counts.entry("packets delayed").or_default() += 1;
        }

        let sent_at = state.now;
        let packets = state.connections.entry(connection).or_default();
        if let Some(last) = packets.back() {
            delay = delay.max(last.deliver_at.saturating_sub(sent_at));
        }
        packets.push_back(Packet {
            sent_at,
            deliver_at: sent_at + delay,
            incarnation,
            waiter,
            body,
        });
    }

    /// Whether two nodes are running and can reach each other in both directions.
    fn are_connected(&self, node: usize, other: usize) -> bool {
        let state = self.state.lock();
        let is_up =
            |index: usize| state.hosts[index].running.is_some() && !state.hosts[index].frozen;
        is_up(node)
            && is_up(other)
            && !state.partitioned.contains(&(node, other))
            && !state.partitioned.contains(&(other, node))
    }
}

impl State {
    fn append_to_event_trace(&mut self, line: &str) {
        self.trace_hash = fnv1a_update(self.trace_hash, line.as_bytes());
        self.trace.push(line.to_owned());
    }
}

impl fmt::Display for Body {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let write_digest = |f: &mut fmt::Formatter<'_>, label: &str, bytes: &[u8]| {
            write!(f, "{label} {} {:016x}", bytes.len(), fnv1a_update(0, bytes))
        };
        match self {
            Self::Request { request, .. } => match request {
                SimRequest::Raft { group, message } => {
                    write!(
                        f,
                        "raft {group} kind {} ",
                        message.get(1).copied().unwrap_or_default()
                    )?;
                    write_digest(f, "", message)
                }
                SimRequest::Write { shard, batch, .. } => {
                    write!(f, "write {shard} {} samples", batch.samples.len())
                }
                SimRequest::ReadIndex(shards) => write!(f, "read index {shards:?}"),
                SimRequest::Fragment(bytes) => write_digest(f, "fragment", bytes),
                SimRequest::Meta(bytes) => write_digest(f, "meta", bytes),
                SimRequest::Snapshot(bytes) => write_digest(f, "snapshot", bytes),
            },
            Self::Response {
                result: Ok(reply), ..
            } => match reply {
                Reply::Bytes(bytes) => write_digest(f, "response", bytes),
                Reply::Write(response) => write!(f, "written {}", response.is_ok()),
                Reply::Indexes(indexes) => write!(f, "indexes {indexes:?}"),
                Reply::Pieces(pieces) => write!(f, "pieces {}", pieces.len()),
            },
            Self::Response {
                result: Err(error), ..
            } => write!(f, "failed {error}"),
        }
    }
}

/// The peer client of one incarnation of a simulated node.
pub(crate) struct SimPeerClient {
    net: Arc<Net>,
    from: usize,
    incarnation: u64,
    identity: rpc::LocalIdentity,
    addresses: Mutex<BTreeMap<NodeId, Arc<str>>>,
    created_at: Instant,
    /// The time of the last response from each host.
    last_response: Mutex<BTreeMap<usize, Instant>>,
}

impl fmt::Debug for SimPeerClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "SimPeerClient({}, incarnation {}, {:?})",
            self.from,
            self.incarnation,
            self.identity.load().node
        )
    }
}

impl SimPeerClient {
    /// Returns the index of the host at the address of `node`. Like the real handshake, fails if a
    /// different node runs there.
    fn host_index_for_node(&self, node: NodeId) -> Result<usize, PeerError> {
        let address = self
            .peer_address(node)
            .ok_or(PeerError::UnknownNode(node))?;
        let host = self.host_index_for_address(&address)?;
        let state = self.net.state.lock();
        let is_other_node = state.hosts[host]
            .running
            .as_ref()
            .is_some_and(|running| running.identity.load().node != node);
        if is_other_node {
            let reason = "another node runs at this address".to_owned();
            return Err(PeerError::Rejected {
                peer: address.to_string(),
                reason,
            });
        }
        Ok(host)
    }

    fn host_index_for_address(&self, address: &str) -> Result<usize, PeerError> {
        let state = self.net.state.lock();
        let found = state.hosts.iter().position(|host| host.address == address);
        let reason = || "no node listens at this address".to_owned();
        found.ok_or_else(|| PeerError::Unreachable {
            peer: address.to_owned(),
            reason: reason(),
        })
    }

    async fn send_rpc_to_simulated_host(
        &self,
        to: usize,
        lane: u8,
        request: SimRequest,
        timeout: Duration,
    ) -> CallResult {
        let (waiter, response) = oneshot::channel();
        let connection = Connection {
            from: self.from,
            to,
            lane,
        };
        self.net.send_packet(
            connection,
            self.incarnation,
            waiter,
            Body::Request { request, timeout },
        );

        let peer = || format!("node {to}");
        match tokio::time::timeout(timeout, response).await {
            Ok(Ok(result)) => {
                if matches!(result, Ok(_) | Err(PeerError::Failed(_))) {
                    self.last_response.lock().insert(to, Instant::now());
                }
                result
            }
            Ok(Err(_)) => {
                // Simulate the backoff that `rpc` applies after a failed connection.
                tokio::time::sleep(Duration::from_millis(20)).await;
                Err(PeerError::Unreachable {
                    peer: peer(),
                    reason: "the connection broke".to_owned(),
                })
            }
            Err(_) => Err(PeerError::Timeout {
                peer: peer(),
                after: timeout,
            }),
        }
    }

    fn unexpected_response_error(&self) -> PeerError {
        PeerError::Failed(Failure::internal("unexpected response type"))
    }
}

impl PeerCalls for SimPeerClient {
    fn set_peer_address(&self, node: NodeId, address: &str) {
        self.addresses.lock().insert(node, address.into());
    }

    fn remove_peer(&self, node: NodeId) {
        self.addresses.lock().remove(&node);
    }

    fn peer_address(&self, node: NodeId) -> Option<Arc<str>> {
        self.addresses.lock().get(&node).cloned()
    }

    fn peer_ids(&self) -> Vec<NodeId> {
        self.addresses.lock().keys().copied().collect()
    }

    fn time_since_last_response(&self, node: NodeId) -> Duration {
        let Some(address) = self.peer_address(node) else {
            return Duration::ZERO;
        };
        let last_response = self
            .host_index_for_address(&address)
            .ok()
            .and_then(|host| self.last_response.lock().get(&host).copied());
        last_response.unwrap_or(self.created_at).elapsed()
    }

    fn send_raft_message(
        &self,
        node: NodeId,
        lane: Lane,
        group: u64,
        message: Bytes,
        _may_batch: bool,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Bytes, PeerError>> {
        Box::pin(async move {
            let to = self.host_index_for_node(node)?;
            match self
                .send_rpc_to_simulated_host(
                    to,
                    peer_connection_type_to_u8(lane),
                    SimRequest::Raft { group, message },
                    timeout,
                )
                .await?
            {
                Reply::Bytes(bytes) => Ok(bytes),
                _ => Err(self.unexpected_response_error()),
            }
        })
    }

    fn write_batch(
        &self,
        node: NodeId,
        shard: ShardId,
        batch: Arc<ShardBatch>,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<WriteResponse, PeerError>> {
        Box::pin(async move {
            let to = self.host_index_for_node(node)?;
            let request = SimRequest::Write {
                shard,
                batch,
                timeout,
            };
            match self
                .send_rpc_to_simulated_host(
                    to,
                    peer_connection_type_to_u8(Lane::Request),
                    request,
                    timeout,
                )
                .await?
            {
                Reply::Write(response) => Ok(response),
                _ => Err(self.unexpected_response_error()),
            }
        })
    }

    fn read_index<'a>(
        &'a self,
        node: NodeId,
        shards: &'a [ShardId],
        timeout: Duration,
    ) -> BoxFuture<'a, Result<ReadIndexes, PeerError>> {
        Box::pin(async move {
            let to = self.host_index_for_node(node)?;
            let request = SimRequest::ReadIndex(shards.to_vec());
            match self
                .send_rpc_to_simulated_host(
                    to,
                    peer_connection_type_to_u8(Lane::Control),
                    request,
                    timeout,
                )
                .await?
            {
                Reply::Indexes(indexes) => Ok(indexes),
                _ => Err(self.unexpected_response_error()),
            }
        })
    }

    fn evaluate_fragment(
        &self,
        node: NodeId,
        fragment: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Vec<u8>, PeerError>> {
        Box::pin(async move {
            let to = self.host_index_for_node(node)?;
            match self
                .send_rpc_to_simulated_host(
                    to,
                    peer_connection_type_to_u8(Lane::Request),
                    SimRequest::Fragment(fragment),
                    timeout,
                )
                .await?
            {
                Reply::Bytes(bytes) => Ok(bytes.into()),
                _ => Err(self.unexpected_response_error()),
            }
        })
    }

    fn send_meta_request(
        &self,
        node: NodeId,
        body: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Bytes, PeerError>> {
        Box::pin(async move {
            let to = self.host_index_for_node(node)?;
            match self
                .send_rpc_to_simulated_host(
                    to,
                    peer_connection_type_to_u8(Lane::Control),
                    SimRequest::Meta(body),
                    timeout,
                )
                .await?
            {
                Reply::Bytes(bytes) => Ok(bytes),
                _ => Err(self.unexpected_response_error()),
            }
        })
    }

    fn send_meta_request_to_address<'a>(
        &'a self,
        address: &'a str,
        body: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Bytes, PeerError>> {
        Box::pin(async move {
            let to = self.host_index_for_address(address)?;
            match self
                .send_rpc_to_simulated_host(to, ONE_SHOT_LANE, SimRequest::Meta(body), timeout)
                .await?
            {
                Reply::Bytes(bytes) => Ok(bytes),
                _ => Err(self.unexpected_response_error()),
            }
        })
    }

    fn fetch_snapshot(
        &self,
        node: NodeId,
        body: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<SnapshotPieces, PeerError>> {
        Box::pin(async move {
            let to = self.host_index_for_node(node)?;
            let reply = self
                .send_rpc_to_simulated_host(
                    to,
                    peer_connection_type_to_u8(Lane::Request),
                    SimRequest::Snapshot(body),
                    timeout,
                )
                .await?;
            let Reply::Pieces(pieces) = reply else {
                return Err(self.unexpected_response_error());
            };

            let net = Arc::clone(&self.net);
            let from = self.from;
            let stream = futures::stream::iter(pieces).then(move |piece| {
                let net = Arc::clone(&net);
                async move {
                    // Deliver one message of the snapshot stream every 10 ms, as long as the nodes
                    // stay connected.
                    tokio::time::sleep(Duration::from_millis(10)).await;
                    if net.are_connected(to, from) {
                        return Ok(piece);
                    }
                    *net.state
                        .lock()
                        .event_counts
                        .entry("snapshot transfers interrupted")
                        .or_default() += 1;
                    let reason = "the connection broke".to_owned();
                    Err(PeerError::Unreachable {
                        peer: format!("node {to}"),
                        reason,
                    })
                }
            });
            Ok(stream.boxed())
        })
    }

    /// Accesses a remote replica directly, because the simulated network cannot carry streamed
    /// reads.
    fn remote_replica(
        self: Arc<Self>,
        nodes: &[NodeId],
        shard: ShardId,
        requirement: ReadRequirement,
        _idle_timeout: Duration,
    ) -> Arc<dyn SeriesSource> {
        for node in nodes {
            let Ok(to) = self.host_index_for_node(*node) else {
                continue;
            };
            if !self.net.are_connected(self.from, to) {
                continue;
            }

            let running = {
                let state = self.net.state.lock();
                let running = state.hosts[to].running.as_ref();
                running.map(|running| (Arc::clone(&running.service), running.handle.clone()))
            };
            let Some((service, handle)) = running else {
                continue;
            };

            let _runtime_guard = handle.enter();
            if let Some(Ok(source)) = service.wait_for_replica(shard, requirement).now_or_never() {
                *self
                    .net
                    .state
                    .lock()
                    .event_counts
                    .entry("reads from a remote replica")
                    .or_default() += 1;
                return source;
            }
        }
        Arc::new(UnreachableSource)
    }
}
