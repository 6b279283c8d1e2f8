//! Accepts URLs without percent-encoding, such as `…/query?query=up{job="x"}<1`. Go's server
//! accepts them, but the HTTP library rejects them before any handler runs. The same holds for a
//! query in a URL of more than 64 KiB.
//!
//! [`RawUrls`] sits between a connection and the library. For HTTP/1 it escapes those bytes in each
//! incoming request line ([`requests`]). In HTTP/2 the URL is in compressed headers, so the library
//! resets the stream; the outgoing reset is rewritten to "retry over HTTP/1.1" ([`resets`]), which
//! curl does automatically.

mod requests;
mod resets;

use std::borrow::Cow;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use requests::RequestScanner;
use resets::ResetScanner;

/// The header that carries the end of a URL that is too long for the HTTP library, followed by the
/// rest of the request line.
const REST_HEADER: &str = "x-isobar-url-rest";

/// Returns the query string of a request, including any part that was moved into [`REST_HEADER`].
pub(crate) fn query_string(request: &http::request::Parts) -> Cow<'_, [u8]> {
    let query = request.uri.query().unwrap_or("").as_bytes();
    match request
        .headers
        .get(REST_HEADER)
        .and_then(|rest| rest.as_bytes().split(|byte| *byte == b' ').next())
    {
        Some(rest) => [query, rest].concat().into(),
        None => query.into(),
    }
}

/// Wraps a connection so that its client may send URLs without percent-encoding.
#[derive(Debug)]
pub(crate) struct RawUrls<S> {
    stream: S,
    requests: RequestScanner,
    resets: ResetScanner,
    /// Escaped input that did not fit into the reader's buffer. The bytes from `pending_offset` on
    /// are still to be delivered.
    pending: Vec<u8>,
    pending_offset: usize,
}

impl<S> RawUrls<S> {
    pub(crate) fn new(stream: S) -> Self {
        Self {
            stream,
            requests: RequestScanner::default(),
            resets: ResetScanner::default(),
            pending: Vec::new(),
            pending_offset: 0,
        }
    }

    fn copy_pending_bytes_to_reader(&mut self, to: &mut ReadBuf<'_>) {
        let count = to.remaining().min(self.pending.len() - self.pending_offset);
        to.put_slice(&self.pending[self.pending_offset..self.pending_offset + count]);
        self.pending_offset += count;
        if self.pending_offset == self.pending.len() {
            (self.pending, self.pending_offset) = (Vec::new(), 0);
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for RawUrls<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.pending.is_empty() {
            let before = to.filled().len();
            ready!(Pin::new(&mut self.stream).poll_read(cx, to))?;
            let Some(escaped) = self.requests.escape_urls(&to.filled()[before..]) else {
                return Poll::Ready(Ok(()));
            };
            to.set_filled(before);
            self.pending = escaped;
        }
        self.copy_pending_bytes_to_reader(to);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for RawUrls<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = &mut *self;
        if !this.requests.is_http2() {
            return Pin::new(&mut this.stream).poll_write_vectored(cx, slices);
        }
        let written = match this.resets.find_protocol_error(slices) {
            None => ready!(Pin::new(&mut this.stream).poll_write_vectored(cx, slices))?,
            Some(0) => {
                ready!(Pin::new(&mut this.stream).poll_write(cx, &[resets::HTTP_1_1_REQUIRED]))?
            }
            Some(offset) => {
                // An outgoing HTTP/2 stream reset has an error code that must be replaced. Write
                // only the bytes before that code now, so that the next write starts with it and
                // can substitute it.
                let first = slices
                    .iter()
                    .find(|slice| !slice.is_empty())
                    .map_or(&[][..], |slice| slice);
                ready!(
                    Pin::new(&mut this.stream).poll_write(cx, &first[..first.len().min(offset)])
                )?
            }
        };
        this.resets.advance_over_written_bytes(slices, written);
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
