//! This node's copy of another node's window.

use std::sync::Arc;
use std::time::Duration;

use model::NodeId;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::Peers;
use super::message::{Status, StatusRequest};
use super::window::{Summary, Window};

/// How long a node has to respond.
const TIMEOUT: Duration = Duration::from_secs(2);
/// A node whose failure took longer is retried in the background, where it delays nothing.
const SLOW_FAILURE: Duration = Duration::from_millis(100);
/// Between those retries.
const RETRY: Duration = Duration::from_millis(500);
/// For how long a node that does not know this protocol may just be starting.
const STARTUP: Duration = Duration::from_secs(5);

/// What came of a request to a node.
pub(super) enum Response {
    Status(Status),
    /// It runs a version without this protocol, or has only just started.
    Unsupported,
    Failed {
        is_slow: bool,
    },
}

#[derive(Default)]
pub(super) struct Peer {
    pub(super) name: String,
    pub(super) window: Window,
    /// Its last response, without the records.
    pub(super) status: Status,
    pub(super) is_down: bool,
    /// It is not waited for until it is back, or makes progress.
    pub(super) is_skipped: bool,
    /// It has older samples of a series that this node wants to send.
    pub(super) is_awaited: bool,
    /// Since when it has held this node up without progress although the receiver is up.
    pub(super) stuck_since: Option<Instant>,
    unsupported_since: Option<Instant>,
    reconnecting: JoinSet<()>,
}

impl Peer {
    /// Whether `record` of another node has to wait for this one.
    pub(super) fn holds_up(&self, record: &Summary) -> bool {
        let is_unknown = self.is_down || self.status.has_more && !self.window.covers(record);
        !self.is_skipped && (is_unknown || self.window.precedes(record))
    }

    /// The request for its status; none while it is retried in the background.
    pub(super) fn request(
        &mut self,
        peers: &Arc<dyn Peers>,
        node: NodeId,
        receiver: &str,
    ) -> Option<impl Future<Output = (NodeId, Response)> + use<>> {
        self.reconnecting.try_join_next();
        let request = StatusRequest {
            session: self.status.session,
            after: self.window.records.back().map(|last| last.at).unwrap_or_default(),
            urgent: self.is_awaited,
            receiver: receiver.to_owned(),
        };
        let peers = Arc::clone(peers);
        self.reconnecting.is_empty().then_some(async move {
            let began = Instant::now();
            let response = match timeout(TIMEOUT, peers.ask(node, request.encode())).await {
                Ok(Ok(Some(bytes))) => Status::decode(&bytes).map_or(Response::Unsupported, Response::Status),
                Ok(Ok(None)) => Response::Unsupported,
                Ok(Err(_)) | Err(_) => Response::Failed { is_slow: began.elapsed() > SLOW_FAILURE },
            };
            (node, response)
        })
    }

    pub(super) fn update(&mut self, response: Response, peers: &Arc<dyn Peers>, node: NodeId) {
        let since = self.unsupported_since.take().unwrap_or_else(Instant::now);
        self.unsupported_since = matches!(response, Response::Unsupported).then_some(since);
        let mut status = match response {
            Response::Status(status) => status,
            Response::Unsupported if since.elapsed() >= STARTUP => Status::default(),
            Response::Unsupported | Response::Failed { is_slow: false } => return self.is_down = true,
            Response::Failed { is_slow: true } => {
                let peers = Arc::clone(peers);
                self.reconnecting.spawn(async move {
                    while peers.ask(node, StatusRequest::default().encode()).await.is_err() {
                        sleep(RETRY).await;
                    }
                });
                return self.is_down = true;
            }
        };
        let is_restarted = status.session != self.status.session;
        if is_restarted {
            self.window = Window::default();
        }
        if std::mem::take(&mut self.is_down) || is_restarted || status.confirmed != self.status.confirmed {
            (self.is_skipped, self.stuck_since) = (false, None);
        }
        self.window.confirm(status.confirmed);
        std::mem::take(&mut status.records).into_iter().for_each(|record| self.window.push(record));
        self.status = status;
    }
}
