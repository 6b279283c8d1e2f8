//! Keeps a large response in the node's query memory budget until its client has read it, and
//! aborts it if others need the memory.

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

/// Responses up to this size are not charged to the query memory budget, because they fit in the
/// connection's buffer.
const SMALL_BYTES: u64 = 256 << 10;
/// Body frames larger than this are sent as copies of `CHUNK_BYTES` each. Otherwise the connection
/// would retain the whole frame after the response is aborted.
const LARGE_FRAME_BYTES: usize = 128 << 10;
const CHUNK_BYTES: usize = 64 << 10;
/// The bytes that are charged to the query memory budget for the chunks of a response that are
/// buffered between the encoder and the socket.
const BUFFER_BYTES: u64 = 2 << 20;

/// Makes `response` hold the `memory` of its query result until the body has been sent or aborted.
pub(crate) fn hold_query_memory_until_response_sent(
    response: Response,
    memory: &ResultMemory,
) -> Result<Response, ApiError> {
    let size = HttpBody::size_hint(response.body()).exact();
    if size.is_some_and(|bytes| bytes <= SMALL_BYTES) {
        return Ok(response);
    }
    let Some(result) = memory.transfer_result_memory_to_response(size, BUFFER_BYTES)? else {
        return Ok(response);
    };
    Ok(response.map(|body| {
        let unsent = Arc::new(Mutex::new(Some(UnsentBody {
            body,
            frame: Bytes::new(),
        })));
        let guard = AbortOnDropHandle::new(tokio::spawn(drop_response_body_on_memory_preemption(
            result,
            Arc::clone(&unsent),
        )));
        Body::new(HeldBody {
            unsent,
            remaining_bytes: size,
            _guard: guard,
        })
    }))
}

/// Drops the unsent body when other queries need its memory. Runs as a separate task, because the
/// body is not polled while its client does not read.
async fn drop_response_body_on_memory_preemption(
    result: HeldResult,
    unsent: Arc<Mutex<Option<UnsentBody>>>,
) {
    result.wait_for_preemption().await;
    // Drop the response body on a query thread, because that can block: the body's lock may be held
    // while a chunk is encoded, and freeing its memory takes time too.
    query::spawn_compute_task(move || {
        drop(unsent.lock().take());
        drop(result);
    });
}

struct UnsentBody {
    body: Body,
    /// The unsent rest of a large body frame, which is sent in smaller chunks.
    frame: Bytes,
}

struct HeldBody {
    /// The unsent part of the response body, or `None` once the response has been aborted.
    unsent: Arc<Mutex<Option<UnsentBody>>>,
    /// The number of bytes of the response body that have not been sent yet, if its size is known.
    remaining_bytes: Option<u64>,
    _guard: AbortOnDropHandle<()>,
}

impl UnsentBody {
    fn poll_next_body_chunk(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        if self.frame.is_empty() {
            match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                Some(Ok(frame))
                    if frame
                        .data_ref()
                        .is_some_and(|data| data.len() > LARGE_FRAME_BYTES) =>
                {
                    self.frame = frame.into_data().unwrap_or_default();
                }
                other => return Poll::Ready(other),
            }
        }
        let chunk = Bytes::copy_from_slice(&self.frame[..self.frame.len().min(CHUNK_BYTES)]);
        self.frame.advance(chunk.len());
        Poll::Ready(Some(Ok(Frame::data(chunk))))
    }
}

impl HttpBody for HeldBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let chunk = match &mut *self.unsent.lock() {
            Some(unsent) => ready!(unsent.poll_next_body_chunk(cx)),
            None => Some(Err(axum::Error::new(
                "the response was aborted to free query memory",
            ))),
        };
        if let (Some(remaining), Some(Ok(frame))) = (&mut self.remaining_bytes, &chunk) {
            *remaining =
                remaining.saturating_sub(frame.data_ref().map_or(0, |data| data.len() as u64));
        }
        Poll::Ready(chunk)
    }

    fn size_hint(&self) -> SizeHint {
        self.remaining_bytes
            .map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}
