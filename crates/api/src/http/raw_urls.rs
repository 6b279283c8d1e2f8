//! Accepts URLs without percent-encoding, such as `…/query?query=up{job="x"}<1`. Go's server
//! accepts them, but the HTTP library rejects them before any handler runs.
//!
//! [`RawUrls`] sits between a connection and the library, and escapes those bytes in each incoming
//! request line of HTTP/1 ([`requests`]).

mod requests;

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use requests::RequestScanner;

/// Wraps a connection so that its client may send URLs without percent-encoding.
#[derive(Debug)]
pub(crate) struct RawUrls<S> {
    stream: S,
    requests: RequestScanner,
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
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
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
