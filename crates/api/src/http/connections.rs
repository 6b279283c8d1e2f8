//! Tracks open connections and selects those to close: at the limit the longest-idle one, and at
//! any time one whose client does not read its response.
//!
//! Idle connections therefore never lock other clients out, and connections with requests in flight
//! stay while they make progress. Only the time for which available response data waits to be read
//! counts; a response that has produced no data yet may take any time.

use std::collections::{BTreeMap, HashMap};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http_body::{Body as HttpBody, Frame, SizeHint};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The minimum speed at which a client must read a response.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MinTransferRate {
    /// The minimum time that a client is given to read each chunk of a response.
    pub(crate) base_timeout: Duration,
    /// The minimum read rate: the client gets one more second to read a chunk for each multiple of
    /// this many bytes.
    pub(crate) bytes_per_second: u64,
}

/// All open connections of this process's listeners.
#[derive(Debug, Default)]
pub(crate) struct Connections {
    open: Mutex<HashMap<u64, Arc<ConnectionState>>>,
    /// A logical clock that advances with each accepted connection and each start and end of a
    /// request.
    sequence: AtomicU64,
}

#[derive(Debug, Default)]
struct ConnectionState {
    /// The number of requests on the connection whose responses have not been sent completely.
    requests: AtomicUsize,
    /// The sequence number at which the connection was accepted or its last request ended.
    idle_since: AtomicU64,
    close: Notify,
    /// The deadline by which the client must read the latest chunk of each response, by request id.
    read_deadlines: Mutex<BTreeMap<u64, Instant>>,
}

/// An open connection, which is unregistered on drop.
#[derive(Debug)]
pub(crate) struct Connection {
    connections: Arc<Connections>,
    id: u64,
    state: Arc<ConnectionState>,
}

/// A request whose response has not been sent completely.
#[derive(Debug)]
pub(crate) struct InFlightRequest {
    connections: Arc<Connections>,
    state: Arc<ConnectionState>,
    id: u64,
}

impl Connections {
    /// Registers a newly accepted connection.
    pub(crate) fn register_connection(self: &Arc<Self>) -> Connection {
        let id = self.sequence.fetch_add(1, Ordering::Relaxed);
        let state = Arc::new(ConnectionState {
            idle_since: AtomicU64::new(id),
            ..ConnectionState::default()
        });
        self.open.lock().insert(id, Arc::clone(&state));
        Connection {
            connections: Arc::clone(self),
            id,
            state,
        }
    }

    /// Signals the longest-idle connection to close, if any is idle.
    pub(crate) fn close_longest_idle_connection(&self) {
        let open = self.open.lock();
        let idle = open.values().filter(|state| state.is_idle());
        if let Some(longest) = idle.min_by_key(|state| state.idle_since.load(Ordering::Relaxed)) {
            // `notify_one` stores the signal if the connection's task is not waiting for it yet.
            longest.close.notify_one();
        }
    }
}

impl ConnectionState {
    fn is_idle(&self) -> bool {
        self.requests.load(Ordering::Acquire) == 0
    }
}

impl Connection {
    /// Registers a request, which is in flight until the returned value is dropped.
    pub(crate) fn begin_request(&self) -> InFlightRequest {
        self.state.requests.fetch_add(1, Ordering::AcqRel);
        let id = self.connections.sequence.fetch_add(1, Ordering::Relaxed);
        InFlightRequest {
            connections: Arc::clone(&self.connections),
            state: Arc::clone(&self.state),
            id,
        }
    }

    /// Resolves when the client has missed the deadline for reading a response chunk. Checks four
    /// times per `limit`.
    pub(crate) async fn wait_for_read_timeout(&self, limit: Duration) {
        loop {
            tokio::time::sleep(limit / 4).await;
            let now = Instant::now();
            if self
                .state
                .read_deadlines
                .lock()
                .values()
                .any(|deadline| *deadline < now)
            {
                return;
            }
        }
    }

    /// Resolves when this idle connection should be closed to make room for another.
    pub(crate) async fn wait_for_eviction(&self) {
        loop {
            self.state.close.notified().await;
            // Check again, because a request may have started since the connection was selected for
            // closing.
            if self.state.is_idle() {
                return;
            }
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.connections.open.lock().remove(&self.id);
    }
}

impl InFlightRequest {
    /// Sets the deadline for the client to read a response chunk of `bytes` bytes.
    fn set_read_deadline(&self, bytes: usize, min_rate: MinTransferRate) {
        let deadline = Instant::now()
            + min_rate.base_timeout
            + Duration::from_secs(bytes as u64 / min_rate.bytes_per_second.max(1));
        self.state.read_deadlines.lock().insert(self.id, deadline);
    }

    /// Clears the deadline for reading the last response chunk, because the client has read it or
    /// the connection can buffer more.
    fn clear_read_deadline(&self) {
        self.state.read_deadlines.lock().remove(&self.id);
    }
}

impl Drop for InFlightRequest {
    fn drop(&mut self) {
        self.clear_read_deadline();
        self.state.idle_since.store(
            self.connections.sequence.fetch_add(1, Ordering::Relaxed),
            Ordering::Relaxed,
        );
        self.state.requests.fetch_sub(1, Ordering::AcqRel);
    }
}

/// A response body that keeps its request in flight until the body has been sent.
pub(crate) struct TrackedBody {
    body: Body,
    request: InFlightRequest,
    min_rate: MinTransferRate,
}

impl TrackedBody {
    /// Wraps the response body of `request`. The client must read each chunk at `min_rate` or
    /// faster.
    pub(crate) fn new(body: Body, request: InFlightRequest, min_rate: MinTransferRate) -> Self {
        Self {
            body,
            request,
            min_rate,
        }
    }
}

impl HttpBody for TrackedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        self.request.clear_read_deadline();
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        if let Poll::Ready(Some(Ok(frame))) = &polled
            && let Some(data) = frame.data_ref()
        {
            self.request.set_read_deadline(data.len(), self.min_rate);
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn connection_times_out_only_if_a_response_chunk_stays_unread() {
        const BASE_TIMEOUT: Duration = Duration::from_secs(30);
        const MIN_RATE: MinTransferRate = MinTransferRate {
            base_timeout: BASE_TIMEOUT,
            bytes_per_second: 1024,
        };
        let connections = Arc::new(Connections::default());
        let slow = connections.register_connection();
        let stuck = connections.register_connection();
        let slow_request = slow.begin_request();
        let started = Instant::now();

        // The response on `slow` produces nothing for an hour and is then read slowly but in time,
        // so it never times out.
        assert!(
            tokio::time::timeout(
                Duration::from_secs(3600),
                slow.wait_for_read_timeout(BASE_TIMEOUT)
            )
            .await
            .is_err()
        );
        let stuck_request = stuck.begin_request();
        stuck_request.set_read_deadline(10 << 10, MIN_RATE);
        for _ in 0..10 {
            slow_request.set_read_deadline(10 << 10, MIN_RATE);
            assert!(
                tokio::time::timeout(
                    Duration::from_secs(39),
                    slow.wait_for_read_timeout(BASE_TIMEOUT)
                )
                .await
                .is_err()
            );
            slow_request.clear_read_deadline();
        }

        assert!(started.elapsed() >= Duration::from_secs(3600 + 390));
        stuck.wait_for_read_timeout(BASE_TIMEOUT).await;
    }

    #[tokio::test]
    async fn longest_idle_http_connection_is_closed_first() {
        let connections = Arc::new(Connections::default());
        let busy = connections.register_connection();
        let first = connections.register_connection();
        let second = connections.register_connection();
        let in_flight = busy.begin_request();
        drop(first.begin_request());

        // `second` is closed first, because it has been idle since before the request on `first`
        // ended.
        connections.close_longest_idle_connection();
        second.wait_for_eviction().await;
        drop(second);
        connections.close_longest_idle_connection();
        first.wait_for_eviction().await;
        drop(first);

        connections.close_longest_idle_connection();
        assert!(
            futures::FutureExt::now_or_never(busy.wait_for_eviction()).is_none(),
            "a connection with a request in flight stays open"
        );
        drop(in_flight);
        connections.close_longest_idle_connection();
        busy.wait_for_eviction().await;
    }
}
