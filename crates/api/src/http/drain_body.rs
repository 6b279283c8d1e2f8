//! Drains the body of an HTTP/1 request that gets its response before the body is read: one
//! rejected by headers, by size or during startup.
//!
//! By default, hyper closes such a connection without notice. The sender then loses either its next
//! request or, through the TCP reset that unread bytes cause, the response, and endlessly retries a
//! request that was permanently rejected. The rest of the body is therefore read and discarded (RFC
//! 9112, 9.6).

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use http::{HeaderValue, Request, Version, header};
use http_body::{Body as HttpBody, Frame, SizeHint};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use tokio::sync::oneshot;

/// How long the unread rest of a request body is drained in the background after the response.
const LINGER: Duration = Duration::from_secs(5);
/// The largest unread body after which the connection stays open, as in Go's server. Larger ones
/// get `Connection: close`.
const KEEP_ALIVE_BYTES: u64 = 256 << 10;

/// Passes `request` to `handler`, then drains whatever it left unread of the body.
pub(crate) async fn serve_and_drain_body<E, F: Future<Output = Result<Response, E>>>(
    request: Request<Incoming>,
    handler: impl FnOnce(Request<Body>) -> F,
) -> Result<Response, E> {
    // HTTP/2 bodies end with their stream and need no draining.
    if request.version() >= Version::HTTP_2 || request.body().is_end_stream() {
        return handler(request.map(Body::new)).await;
    }

    let awaits_continue = request.headers().contains_key(header::EXPECT);
    let (sender, mut receiver) = oneshot::channel();
    let mut response = handler(request.map(|body| {
        Body::new(ReclaimableBody {
            rest: Some((body, sender)),
            has_started: false,
        })
    }))
    .await?;

    let Ok((mut rest, has_started)) = receiver.try_recv() else {
        return Ok(response);
    };
    let is_small = rest
        .size_hint()
        .upper()
        .is_some_and(|bytes| bytes <= KEEP_ALIVE_BYTES);
    if has_started || awaits_continue || !is_small {
        response
            .headers_mut()
            .insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    // Do not drain if the client still waits for `100 Continue`: reading would send it, and so
    // request a body that the client has not started to send.
    if has_started || !awaits_continue {
        let drop_rest = async move { while let Some(Ok(_)) = rest.frame().await {} };
        tokio::spawn(tokio::time::timeout(LINGER, drop_rest));
    }
    Ok(response)
}

/// A request body that, if dropped before its end, is returned through a channel together with
/// whether reading had started.
struct ReclaimableBody {
    rest: Option<(Incoming, oneshot::Sender<(Incoming, bool)>)>,
    has_started: bool,
}

impl HttpBody for ReclaimableBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        self.has_started = true;
        let Some((body, _)) = &mut self.rest else {
            return Poll::Ready(None);
        };
        let frame = ready!(Pin::new(&mut *body).poll_frame(cx));
        if !matches!(frame, Some(Ok(_))) || body.is_end_stream() {
            self.rest = None;
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        self.rest
            .as_ref()
            .map_or(SizeHint::with_exact(0), |(body, _)| body.size_hint())
    }
}

impl Drop for ReclaimableBody {
    fn drop(&mut self) {
        if let Some((body, sender)) = self.rest.take() {
            // Sending the unread body back fails only if the connection has ended, so the error is
            // ignored.
            sender.send((body, self.has_started)).ok();
        }
    }
}
