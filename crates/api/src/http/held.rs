//! Keeps a large response in the node's query memory budget until its client has read it, and aborts it if others need the memory.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use axum::body::Body;
use axum::response::Response;
use bytes::{Buf as _, Bytes};
use http_body::{Body as HttpBody, Frame, SizeHint};
use parking_lot::Mutex;
use query::{HeldResult, ResultMemory};
use tokio_util::task::AbortOnDropHandle;

use crate::error::ApiError;

/// Responses up to this size are not accounted for: the buffer of their connection takes them.
const SMALL_BYTES: u64 = 256 << 10;
/// Larger frames are passed on in copies of `PIECE_BYTES`, or the connection would keep all of one after an abort.
const LARGE_FRAME_BYTES: usize = 128 << 10;
const PIECE_BYTES: usize = 64 << 10;
/// The pieces between the encoder and the socket.
const BUFFER_BYTES: u64 = 2 << 20;

/// `response`, which now holds the `memory` of the result that it is made from.
pub(crate) fn held(response: Response, memory: &ResultMemory) -> Result<Response, ApiError> {
    let size = HttpBody::size_hint(response.body()).exact();
    if size.is_some_and(|bytes| bytes <= SMALL_BYTES) {
        return Ok(response);
    }
    let Some(result) = memory.hold(size, BUFFER_BYTES)? else { return Ok(response) };
    Ok(response.map(|body| {
        let unsent = Arc::new(Mutex::new(Some(Unsent { body, frame: Bytes::new() })));
        let guard = AbortOnDropHandle::new(tokio::spawn(drop_on_yield(result, Arc::clone(&unsent))));
        Body::new(HeldBody { unsent, left: size, _guard: guard })
    }))
}

/// A task of its own, because nothing polls the body of a client that does not read.
async fn drop_on_yield(result: HeldResult, unsent: Arc<Mutex<Option<Unsent>>>) {
    result.yielded().await;
    // The lock may be held for the encoding of a piece, and freeing takes time too.
    query::spawn(move || {
        drop(unsent.lock().take());
        drop(result);
    });
}

struct Unsent {
    body: Body,
    /// The rest of a large frame.
    frame: Bytes,
}

struct HeldBody {
    /// `None` once it is aborted.
    unsent: Arc<Mutex<Option<Unsent>>>,
    /// Bytes, if they are known.
    left: Option<u64>,
    _guard: AbortOnDropHandle<()>,
}

impl Unsent {
    fn poll_piece(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        if self.frame.is_empty() {
            match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                Some(Ok(frame)) if frame.data_ref().is_some_and(|data| data.len() > LARGE_FRAME_BYTES) => {
                    self.frame = frame.into_data().unwrap_or_default();
                }
                other => return Poll::Ready(other),
            }
        }
        let piece = Bytes::copy_from_slice(&self.frame[..self.frame.len().min(PIECE_BYTES)]);
        self.frame.advance(piece.len());
        Poll::Ready(Some(Ok(Frame::data(piece))))
    }
}

impl HttpBody for HeldBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let piece = match &mut *self.unsent.lock() {
            Some(unsent) => ready!(unsent.poll_piece(cx)),
            None => Some(Err(axum::Error::new("the response was aborted to free query memory"))),
        };
        if let (Some(left), Some(Ok(frame))) = (&mut self.left, &piece) {
            *left = left.saturating_sub(frame.data_ref().map_or(0, |data| data.len() as u64));
        }
        Poll::Ready(piece)
    }

    fn size_hint(&self) -> SizeHint {
        self.left.map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}
