//! This node's view of the unconfirmed records in another node's remote write queue.

use std::sync::Arc;
use std::time::Duration;

use model::NodeId;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::Peers;
use super::message::{Status, StatusRequest};
use super::window::{RecordSummary, Window};

/// How long another node has to respond to a status request.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// If a status request takes longer than this to fail, the node is retried in the background, so
/// that it does not delay sending.
const SLOW_FAILURE_THRESHOLD: Duration = Duration::from_millis(100);
/// The delay between background retries of an unreachable node.
const RECONNECT_INTERVAL: Duration = Duration::from_millis(500);

/// The result of a status request to a node.
pub(super) enum Response {
    Status(Status),
    Failed { is_slow: bool },
}

#[derive(Default)]
pub(super) struct Peer {
    pub(super) name: String,
    pub(super) window: Window,
    /// The status that the peer last reported for its remote write queue, without the list of
    /// queued records, which is kept in `window`.
    pub(super) status: Status,
    pub(super) is_down: bool,
    /// Whether this node has stopped waiting for the peer, until the peer comes back or makes
    /// progress.
    pub(super) is_skipped: bool,
    /// Whether this node's remote write is waiting for the peer to send older samples of the same
    /// series first.
    pub(super) is_awaited: bool,
    /// The time since which the peer has held up this node's remote write without making progress,
    /// although the remote write endpoint is up.
    pub(super) stuck_since: Option<Instant>,
    reconnecting: JoinSet<()>,
}

impl Peer {
    /// Whether the remote write `record`, which is queued on a node other than this peer, must wait
    /// until this peer has sent any older samples of its series.
    pub(super) fn blocks_sending_of_remote_write_record(&self, record: &RecordSummary) -> bool {
        let is_unknown =
            self.is_down || self.status.has_more && !self.window.extends_to_receive_time_of(record);
        !self.is_skipped && (is_unknown || self.window.has_older_unconfirmed_sample(record))
    }

    /// Returns a future that requests the peer's status, or `None` while the peer is being retried
    /// in the background.
    pub(super) fn request_remote_write_queue_status(
        &mut self,
        peers: &Arc<dyn Peers>,
        node: NodeId,
        endpoint: &str,
    ) -> Option<impl Future<Output = (NodeId, Response)> + use<>> {
        self.reconnecting.try_join_next();
        let request = StatusRequest {
            session: self.status.session,
            after: self
                .window
                .records
                .back()
                .map(|last| last.position)
                .unwrap_or_default(),
            is_urgent: self.is_awaited,
            endpoint: endpoint.to_owned(),
        };

        let peers = Arc::clone(peers);
        self.reconnecting.is_empty().then_some(async move {
            let started_at = Instant::now();
            let response = match timeout(
                STATUS_TIMEOUT,
                peers.request_peer_queue_status(node, request.encode()),
            )
            .await
            {
                Ok(Ok(bytes)) => Status::decode(&bytes)
                    .map_or(Response::Failed { is_slow: false }, Response::Status),
                Ok(Err(_)) | Err(_) => Response::Failed {
                    is_slow: started_at.elapsed() > SLOW_FAILURE_THRESHOLD,
                },
            };
            (node, response)
        })
    }

    pub(super) fn update_peer_from_status_response(
        &mut self,
        response: Response,
        peers: &Arc<dyn Peers>,
        node: NodeId,
    ) {
        let mut status = match response {
            Response::Status(status) => status,
            Response::Failed { is_slow: false } => return self.is_down = true,
            Response::Failed { is_slow: true } => {
                let peers = Arc::clone(peers);
                self.reconnecting.spawn(async move {
                    while peers
                        .request_peer_queue_status(node, StatusRequest::default().encode())
                        .await
                        .is_err()
                    {
                        sleep(RECONNECT_INTERVAL).await;
                    }
                });
                return self.is_down = true;
            }
        };

        let is_restarted = status.session != self.status.session;
        if is_restarted {
            self.window = Window::default();
        }
        if std::mem::take(&mut self.is_down)
            || is_restarted
            || status.confirmed != self.status.confirmed
        {
            (self.is_skipped, self.stuck_since) = (false, None);
        }

        self.window.remove_queue_records_before(status.confirmed);
        std::mem::take(&mut status.records)
            .into_iter()
            .for_each(|record| self.window.push(record));
        self.status = status;
    }
}
