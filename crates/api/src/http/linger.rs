//! Drains the body of an HTTP/1 request that gets its response before the body is read: one rejected by headers, by size or
//! during startup.
//!
//! By default the library closes the connection without notice. The sender then loses its next request or, through the reset
//! that unread bytes cause, the response, and endlessly retries a request that was rejected for good. The rest of the body
//! is therefore read and discarded (RFC 9112, 9.6).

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

/// How long the rest is read after the answer, which does not wait for that.
const LINGER: Duration = Duration::from_secs(5);
/// The largest body after which the connection stays open, as with Go's servers; senders of larger ones are told to stop.
const KEEP_ALIVE_BYTES: u64 = 256 << 10;

/// Gives `request` to `answer`, and takes care of what that leaves of its body.
pub(crate) async fn around<E, F: Future<Output = Result<Response, E>>>(
    request: Request<Incoming>,
    answer: impl FnOnce(Request<Body>) -> F,
) -> Result<Response, E> {
    // Those of HTTP/2 end with their stream.
    if request.version() >= Version::HTTP_2 || request.body().is_end_stream() {
        return answer(request.map(Body::new)).await;
    }
    let awaits_continue = request.headers().contains_key(header::EXPECT);
    let (back, mut left) = oneshot::channel();
    let mut response =
        answer(request.map(|body| Body::new(Lent { rest: Some((body, back)), is_begun: false }))).await?;
    let Ok((mut rest, is_begun)) = left.try_recv() else { return Ok(response) };
    let is_small = rest.size_hint().upper().is_some_and(|bytes| bytes <= KEEP_ALIVE_BYTES);
    if is_begun || awaits_continue || !is_small {
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    // Reading would ask for a body that is not on its way.
    if is_begun || !awaits_continue {
        let drop_rest = async move { while let Some(Ok(_)) = rest.frame().await {} };
        tokio::spawn(tokio::time::timeout(LINGER, drop_rest));
    }
    Ok(response)
}

/// A body that is sent back, with whether reading began, when it is dropped before its end.
struct Lent {
    rest: Option<(Incoming, oneshot::Sender<(Incoming, bool)>)>,
    is_begun: bool,
}

impl HttpBody for Lent {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        self.is_begun = true;
        let Some((body, _)) = &mut self.rest else { return Poll::Ready(None) };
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
        self.rest.as_ref().map_or(SizeHint::with_exact(0), |(body, _)| body.size_hint())
    }
}

impl Drop for Lent {
    fn drop(&mut self) {
        if let Some((body, back)) = self.rest.take() {
            // Nobody takes it where the connection has ended.
            back.send((body, self.is_begun)).ok();
        }
    }
}
