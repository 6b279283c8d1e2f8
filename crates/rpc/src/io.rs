//! The stream under a connection: plain or TLS, with its bytes counted. It ends when its secret does.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use model::NodeId;
use prometheus_client::metrics::counter::Counter;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::secret::{Secret, SecretId};

/// A bidirectional byte stream, either plain TCP or TLS.
pub(crate) trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Duplex for S {}

/// A boxed plain or TLS stream.
pub(crate) type Stream = Box<dyn Duplex>;

/// A stream after the handshake, which counts the bytes sent and received.
pub(crate) struct PeerStream {
    pub(crate) stream: Stream,
    /// The node's current secrets, and the one that the peer has proved to know.
    pub(crate) secret: (Secret, SecretId),
    pub(crate) sent: Counter,
    pub(crate) received: Counter,
    pub(crate) peer: NodeId,
    /// Counts the stream if it ends with a secret that is no longer valid.
    pub(crate) revoked: Counter,
}

impl Drop for PeerStream {
    fn drop(&mut self) {
        if let Err(reason) = self.check_secret() {
            self.revoked.inc();
            tracing::info!(node = %self.peer, %reason, "closed a connection with a peer");
        }
    }
}

impl PeerStream {
    /// A peer that keeps a former secret closes nothing itself, whichever side has connected.
    fn check_secret(&self) -> io::Result<()> {
        let (current, proved) = &self.secret;
        match current.is_secret_id_valid(proved) {
            true => Ok(()),
            false => Err(io::Error::other(
                "the secret of the connection is no longer valid",
            )),
        }
    }
}

impl AsyncRead for PeerStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check_secret()?;
        let before = buffer.filled().len();
        let result = Pin::new(&mut self.stream).poll_read(context, buffer);
        self.received
            .inc_by((buffer.filled().len() - before) as u64);
        result
    }
}

impl AsyncWrite for PeerStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check_secret()?;
        let result = Pin::new(&mut self.stream).poll_write(context, bytes);
        if let Poll::Ready(Ok(written)) = &result {
            self.sent.inc_by(*written as u64);
        }
        result
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check_secret()?;
        let result = Pin::new(&mut self.stream).poll_write_vectored(context, slices);
        if let Poll::Ready(Ok(written)) = &result {
            self.sent.inc_by(*written as u64);
        }
        result
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
