//! One lane (a connection for one class of traffic) to one peer, which batches calls into frames.
//!
//! A task owns the connection. Calls arrive through a queue, and those that wait while a frame is
//! being sent share the next frame. For flow control, a call holds its bytes of the lane's budget
//! until its response arrives, so a slow peer makes callers wait, up to their own timeouts.
//!
//! A dead stream is detected by silence. If a call times out and nothing was received since it was
//! sent, for at least a second, the connection is closed, all its calls fail, and the next call
//! reconnects. (Heartbeats time out sooner; without that minimum, a busy machine that responds
//! slightly late would spend its time reconnecting.) A call that times out on a live stream fails
//! alone.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use model::NodeId;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;

use crate::codec::status;
use crate::connect::{Client, DialOptions};
use crate::error::PeerError;
use crate::identity::{Lane, LocalIdentity, NodeNames};
use crate::metrics::{Metrics, PeerLane};
use crate::security::Security;
use crate::wire;

/// The approximate maximum size of a frame of batched calls, in bytes.
const FRAME_BYTES: usize = 1 << 20;
/// The maximum number of requests queued for the task that owns a connection to a peer.
const QUEUE_CAPACITY: usize = 4096;
/// The number of bytes that each call counts against the frame size and the flow-control budget, in
/// addition to its body.
const CALL_OVERHEAD_BYTES: usize = 64;
/// The delay before reconnecting after a failed connection attempt. Calls fail immediately during
/// this time.
const RECONNECT_BACKOFF: Duration = Duration::from_millis(100);
/// The minimum time without any response before a timed-out call closes the connection.
const UNRESPONSIVE_AFTER: Duration = Duration::from_secs(1);
/// The maximum time that a call with `allow_delay` waits for other calls to share its frame.
const MAX_BATCH_DELAY: Duration = Duration::from_millis(20);

/// A call to a peer.
pub(crate) struct Call {
    pub(crate) kind: wire::Kind,
    pub(crate) group: u64,
    pub(crate) body: Bytes,
    /// How long the caller waits for the response.
    pub(crate) timeout: Duration,
    /// Whether the call may be delayed briefly so that other calls can share its frame.
    pub(crate) allow_delay: bool,
    /// The encoded `WriteOrigin` if the call is a write, or 0 for other calls.
    pub(crate) origin: u32,
}

type CallResult = Result<Bytes, PeerError>;

/// A call to a peer that waits in the queue of the task that owns the connection.
struct QueuedCall {
    call: wire::Call,
    deadline: Instant,
    timeout: Duration,
    allow_delay: bool,
    response_sender: oneshot::Sender<CallResult>,
    budget: OwnedSemaphorePermit,
}

/// A request to the task that owns one connection (lane) to a peer.
enum LaneRequest {
    Call(QueuedCall),
    /// Requests the connection's gRPC client, for calls that use a separate HTTP/2 stream.
    Client(oneshot::Sender<Result<Client, PeerError>>),
}

/// The handle for sending calls on one lane: the connection to a peer for one class of traffic.
pub(crate) struct LaneHandle {
    node: NodeId,
    lane: Lane,
    queue: mpsc::Sender<LaneRequest>,
    budget: Arc<Semaphore>,
    budget_bytes: usize,
    address: watch::Receiver<Arc<str>>,
    names: NodeNames,
    metrics: Metrics,
    connect_failed: Arc<AtomicBool>,
}

/// The configuration and state shared by all connections (lanes) to peers.
#[derive(Clone)]
pub(crate) struct LaneContext {
    pub(crate) local_identity: LocalIdentity,
    pub(crate) security: Security,
    pub(crate) connect_timeout: Duration,
    pub(crate) names: NodeNames,
    pub(crate) metrics: Metrics,
}

impl LaneHandle {
    /// Starts the task that owns the connection to the peer on `runtime`. The task ends when the
    /// returned handle is dropped.
    pub(crate) fn spawn_connection_task(
        context: LaneContext,
        runtime: &tokio::runtime::Handle,
        node: NodeId,
        lane: Lane,
        address: watch::Receiver<Arc<str>>,
        budget_bytes: usize,
    ) -> Self {
        let (queue, requests) = mpsc::channel(QUEUE_CAPACITY);
        let metrics = context.metrics.clone();
        let names = context.names.clone();
        let connect_failed = Arc::new(AtomicBool::new(false));

        let runner = LaneTask {
            metric_labels: PeerLane::new(node, lane),
            node,
            lane,
            context,
            address: address.clone(),
            requests,
            last_connect_error: None,
            connect_failed: Arc::clone(&connect_failed),
        };
        runtime.spawn(runner.connect_and_send_queued_calls());

        let budget = Arc::new(Semaphore::new(budget_bytes));
        Self {
            node,
            lane,
            queue,
            budget,
            budget_bytes,
            address,
            names,
            metrics,
            connect_failed,
        }
    }

    /// Whether the last attempt to connect to the peer failed.
    pub(crate) fn last_connect_failed(&self) -> bool {
        self.connect_failed.load(Ordering::Relaxed)
    }

    pub(crate) fn peer_name_with_address(&self) -> String {
        self.names
            .name_with_address(self.node, &self.address.borrow())
    }

    /// Sends `call` and waits for its response. Calls are sent in the order they are made, as the
    /// byte budget allows.
    pub(crate) async fn send_call(&self, call: Call) -> CallResult {
        let timeout = call.timeout;
        match tokio::time::timeout(timeout, self.enqueue_call_and_await_response(call)).await {
            Ok(result) => result,
            Err(_) => {
                self.metrics
                    .timeouts
                    .get_or_create(&PeerLane::new(self.node, self.lane))
                    .inc();
                Err(PeerError::Timeout {
                    peer: self.peer_name_with_address(),
                    after: timeout,
                })
            }
        }
    }

    async fn enqueue_call_and_await_response(&self, call: Call) -> CallResult {
        let Call {
            kind,
            group,
            body,
            timeout,
            allow_delay,
            origin,
        } = call;
        let deadline = Instant::now() + timeout;
        let cost = (body.len() + CALL_OVERHEAD_BYTES).min(self.budget_bytes);
        let budget = Arc::clone(&self.budget)
            .acquire_many_owned(u32::try_from(cost).unwrap_or(u32::MAX))
            .await;
        let budget = budget.map_err(|_| self.node_removed_error())?;

        let (response_sender, response_receiver) = oneshot::channel();
        let limit_ms = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX);
        let call = wire::Call {
            id: 0,
            kind: kind.into(),
            group,
            body,
            limit_ms,
            origin,
        };
        let queued = QueuedCall {
            call,
            deadline,
            timeout,
            allow_delay,
            response_sender,
            budget,
        };
        self.queue
            .send(LaneRequest::Call(queued))
            .await
            .map_err(|_| self.node_removed_error())?;
        response_receiver
            .await
            .unwrap_or_else(|_| Err(self.node_removed_error()))
    }

    /// Returns the gRPC client of this connection to the peer, connecting first if necessary.
    pub(crate) async fn get_or_connect_client(
        &self,
        timeout: Duration,
    ) -> Result<Client, PeerError> {
        let request = async {
            let (sender, receiver) = oneshot::channel();
            self.queue
                .send(LaneRequest::Client(sender))
                .await
                .map_err(|_| self.node_removed_error())?;
            receiver
                .await
                .unwrap_or_else(|_| Err(self.node_removed_error()))
        };
        let timed_out = || {
            Err(PeerError::Timeout {
                peer: self.peer_name_with_address(),
                after: timeout,
            })
        };
        tokio::time::timeout(timeout, request)
            .await
            .unwrap_or_else(|_| timed_out())
    }

    fn node_removed_error(&self) -> PeerError {
        PeerError::Unreachable {
            peer: self.peer_name_with_address(),
            reason: "the node was removed from the cluster".to_owned(),
        }
    }
}

struct LaneTask {
    node: NodeId,
    lane: Lane,
    metric_labels: PeerLane,
    context: LaneContext,
    address: watch::Receiver<Arc<str>>,
    requests: mpsc::Receiver<LaneRequest>,
    /// The last connection error, and the end of the backoff during which new requests fail with
    /// it.
    last_connect_error: Option<(PeerError, Instant)>,
    /// Whether the last connection attempt failed. Shared with the [`LaneHandle`].
    connect_failed: Arc<AtomicBool>,
}

/// A call to a peer that was sent, or is about to be, and has no response yet.
struct PendingCall {
    sent_at: Instant,
    timeout: Duration,
    response_sender: oneshot::Sender<CallResult>,
    _budget: OwnedSemaphorePermit,
}

/// The reason why the call stream of a connection ended.
enum SessionEnd {
    /// The [`LaneHandle`] that submits calls was dropped, so no more calls can arrive.
    Dropped,
    /// The connection broke or the peer's address changed. Pending calls fail with this error.
    Broken(PeerError),
}

impl LaneTask {
    async fn connect_and_send_queued_calls(mut self) {
        while let Some(first) = self.requests.recv().await {
            if let Some((error, until)) = &self.last_connect_error
                && Instant::now() < *until
                && !self.address.has_changed().unwrap_or(false)
            {
                fail_queued_peer_request(first, error);
                continue;
            }

            let address = Arc::clone(&self.address.borrow_and_update());
            let dial = DialOptions {
                local_identity: self.context.local_identity.load_full(),
                security: &self.context.security,
                lane: self.lane,
                expected_node: Some(self.node),
                address: &address,
                timeout: self.context.connect_timeout,
                names: &self.context.names,
                metrics: &self.context.metrics,
            };
            let peer = dial.peer_name_and_address();

            match dial.connect_to_peer().await {
                Ok((client, _)) => {
                    self.connect_failed.store(false, Ordering::Relaxed);
                    if self.last_connect_error.take().is_some() {
                        tracing::info!(%peer, lane = self.lane.as_str(), "a peer is reachable again");
                    }
                    match self
                        .exchange_calls_until_stream_ends(client, &peer, first)
                        .await
                    {
                        SessionEnd::Dropped => return,
                        SessionEnd::Broken(error) => {
                            tracing::info!(lane = self.lane.as_str(), %error, "lost the connection to a peer");
                        }
                    }
                }
                Err(error) => {
                    self.connect_failed.store(true, Ordering::Relaxed);
                    if self.last_connect_error.is_none() {
                        tracing::warn!(lane = self.lane.as_str(), %error, "a peer is unreachable");
                    }
                    fail_queued_peer_request(first, &error);
                    while let Ok(queued) = self.requests.try_recv() {
                        fail_queued_peer_request(queued, &error);
                    }
                    self.last_connect_error = Some((error, Instant::now() + RECONNECT_BACKOFF));
                }
            }
        }
    }

    /// Sends calls and dispatches their responses until the stream ends.
    async fn exchange_calls_until_stream_ends(
        &mut self,
        mut client: Client,
        peer: &str,
        first: LaneRequest,
    ) -> SessionEnd {
        let broken = |reason: &str| PeerError::Unreachable {
            peer: peer.to_owned(),
            reason: reason.to_owned(),
        };
        let mut session = Session::new(client.clone());
        session.enqueue_call_or_return_client(first);

        let (frames, outgoing) = mpsc::channel(1);
        let opening = client.exchange(ReceiverStream::new(outgoing));
        let opened = tokio::time::timeout(self.context.connect_timeout, opening).await;
        let mut responses = match opened {
            Ok(Ok(response)) => response.into_inner(),
            Ok(Err(status)) => return session.fail_all_calls(broken(status.message())),
            Err(_) => {
                return session.fail_all_calls(broken("the call stream did not open in time"));
            }
        };

        let mut batch = Vec::new();
        loop {
            let outbox_has_space = session.outbox_bytes < FRAME_BYTES;
            let deadline = session.next_deadline();
            let send_at = session.next_send_time();
            tokio::select! {
                biased;
                frame = responses.message() => match frame {
                    Ok(Some(frame)) => session.deliver_responses_to_callers(frame),
                    Ok(None) => return session.fail_all_calls(broken("the peer closed the connection")),
                    Err(status) => return session.fail_all_calls(broken(status.message())),
                },
                () = sleep_until_or_forever(deadline), if deadline.is_some() => {
                    let expired = session.fail_timed_out_calls();
                    self.context.metrics.timeouts.get_or_create(&self.metric_labels).inc_by(expired.count);
                    if expired.is_unresponsive {
                        return session.fail_all_calls(broken("the stream is unresponsive and was closed"));
                    }
                },
                changed = self.address.changed() => {
                    return session.fail_all_calls(broken(if changed.is_ok() { "the peer's address has changed" } else { "the node was removed from the cluster" }));
                },
                permit = frames.reserve(), if send_at.is_some_and(|at| at <= Instant::now()) => match permit {
                    Ok(permit) => {
                        let frame = session.take_call_frame();
                        self.context.metrics.frames.get_or_create(&self.metric_labels).inc();
                        self.context.metrics.calls.get_or_create(&self.metric_labels).inc_by(frame.calls.len() as u64);
                        permit.send(frame);
                    }
                    Err(_) => return session.fail_all_calls(broken("the call stream ended")),
                },
                () = sleep_until_or_forever(send_at), if send_at.is_some_and(|at| at > Instant::now()) => {},
                count = self.requests.recv_many(&mut batch, 256), if outbox_has_space => {
                    if count == 0 {
                        session.fail_all_calls(broken("the node was removed from the cluster"));
                        return SessionEnd::Dropped;
                    }
                    for request in batch.drain(..) {
                        session.enqueue_call_or_return_client(request);
                    }
                },
            }
        }
    }
}

async fn sleep_until_or_forever(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

fn fail_queued_peer_request(request: LaneRequest, error: &PeerError) {
    // Send errors are ignored throughout this module: they only mean that the caller has stopped
    // waiting.
    match request {
        LaneRequest::Call(queued) => {
            let _ = queued.response_sender.send(Err(error.clone()));
        }
        LaneRequest::Client(sender) => {
            let _ = sender.send(Err(error.clone()));
        }
    }
}

/// The queued and pending calls of one connection to a peer.
struct Session {
    client: Client,
    next_id: u64,
    outbox: VecDeque<(Instant, wire::Call)>,
    outbox_bytes: usize,
    /// The number of queued calls in `outbox` that must be sent without a batching delay.
    urgent_calls: usize,
    pending: HashMap<u64, PendingCall>,
    deadlines: BinaryHeap<Reverse<(Instant, u64)>>,
    last_received_at: Instant,
    /// The send time of the earliest call that timed out with nothing received since it was sent.
    unresponsive_since: Option<Instant>,
}

/// The number of calls that [`Session::fail_timed_out_calls`] failed, and whether the connection is
/// unresponsive.
struct ExpiredCalls {
    count: u64,
    is_unresponsive: bool,
}

impl Session {
    fn new(client: Client) -> Self {
        Self {
            client,
            next_id: 1,
            outbox: VecDeque::new(),
            outbox_bytes: 0,
            urgent_calls: 0,
            pending: HashMap::new(),
            deadlines: BinaryHeap::new(),
            last_received_at: Instant::now(),
            unresponsive_since: None,
        }
    }

    fn enqueue_call_or_return_client(&mut self, request: LaneRequest) {
        match request {
            LaneRequest::Client(sender) => {
                let _ = sender.send(Ok(self.client.clone()));
            }
            LaneRequest::Call(QueuedCall {
                mut call,
                deadline,
                timeout,
                allow_delay,
                response_sender,
                budget,
            }) => {
                let now = Instant::now();
                if response_sender.is_closed() {
                    return;
                }

                call.id = self.next_id;
                self.next_id += 1;
                self.deadlines.push(Reverse((deadline, call.id)));
                self.pending.insert(
                    call.id,
                    PendingCall {
                        sent_at: now,
                        timeout,
                        response_sender,
                        _budget: budget,
                    },
                );

                self.outbox_bytes += call.body.len() + CALL_OVERHEAD_BYTES;
                self.urgent_calls += usize::from(!allow_delay);
                let send_at = if allow_delay {
                    now + MAX_BATCH_DELAY.min(timeout / 4)
                } else {
                    now
                };
                self.outbox.push_back((send_at, call));
            }
        }
    }

    /// Returns when the next frame may be sent, or `None` if the outbox is empty.
    fn next_send_time(&self) -> Option<Instant> {
        let (first, _) = self.outbox.front()?;
        let is_urgent = self.urgent_calls > 0 || self.outbox_bytes >= FRAME_BYTES;
        Some(if is_urgent { Instant::now() } else { *first })
    }

    fn take_call_frame(&mut self) -> wire::CallFrame {
        let mut calls = Vec::with_capacity(self.outbox.len().min(1024));
        let mut bytes = 0;
        while let Some((_, call)) = self.outbox.front() {
            let size = call.body.len() + CALL_OVERHEAD_BYTES;
            if bytes > 0 && bytes + size > FRAME_BYTES {
                break;
            }
            bytes += size;
            if let Some((_, call)) = self.outbox.pop_front() {
                calls.push(call);
            }
        }

        self.outbox_bytes -= bytes;
        // The remaining queued RPC calls did not fit in this frame. Send them in the next frame
        // without a batching delay, even if they allow one.
        self.urgent_calls = self.outbox.len();
        wire::CallFrame { calls }
    }

    fn deliver_responses_to_callers(&mut self, frame: wire::ResponseFrame) {
        self.last_received_at = Instant::now();
        self.unresponsive_since = None;
        for wire::CallResponse { id, body, failure } in frame.responses {
            // Drop the response if its call has already timed out.
            let Some(pending) = self.pending.remove(&id) else {
                continue;
            };
            let result = match failure {
                None => Ok(body),
                Some(failure) => Err(PeerError::Failed(status::failure_from_proto(failure))),
            };
            let _ = pending.response_sender.send(result);
        }
    }

    /// Returns the earliest deadline of any pending call.
    fn next_deadline(&mut self) -> Option<Instant> {
        while let Some(Reverse((deadline, id))) = self.deadlines.peek() {
            if self.pending.contains_key(id) {
                return Some(*deadline);
            }
            self.deadlines.pop();
        }
        None
    }

    /// Fails the pending calls whose deadline has passed.
    fn fail_timed_out_calls(&mut self) -> ExpiredCalls {
        let now = Instant::now();
        let mut expired = ExpiredCalls {
            count: 0,
            is_unresponsive: false,
        };

        while let Some(Reverse((deadline, id))) = self.deadlines.peek().copied() {
            if deadline > now {
                break;
            }
            self.deadlines.pop();
            let Some(pending) = self.pending.remove(&id) else {
                continue;
            };

            expired.count += 1;
            if self.last_received_at < pending.sent_at {
                let since = self
                    .unresponsive_since
                    .map_or(pending.sent_at, |since| since.min(pending.sent_at));
                self.unresponsive_since = Some(since);
                expired.is_unresponsive |= now.duration_since(since) >= UNRESPONSIVE_AFTER;
            }

            let after = pending.timeout;
            let _ = pending.response_sender.send(Err(PeerError::Timeout {
                peer: String::new(),
                after,
            }));
        }
        expired
    }

    /// Fails every pending call with `error`.
    fn fail_all_calls(self, error: PeerError) -> SessionEnd {
        for (_, pending) in self.pending {
            let _ = pending.response_sender.send(Err(error.clone()));
        }
        SessionEnd::Broken(error)
    }
}
