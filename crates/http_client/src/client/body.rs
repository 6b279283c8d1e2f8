//! Reads a response body, with limits on its decoded size, on the memory of all concurrent fetches,
//! and on the time between yields to the async runtime.

use std::io::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use flate2::write::MultiGzDecoder;
use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Incoming};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::FetchError;
use crate::common::format_error_chain;

/// The bytes that each body may use without permits from the shared budget. Most bodies need no
/// permits, so targets with huge bodies cannot delay them.
const UNBUDGETED_BYTES: usize = 1 << 20;
/// The number of body bytes that one permit of the shared memory budget covers.
const BYTES_PER_PERMIT: usize = 1 << 20;
/// How long a rate-limited (`paced`) read of a response body pauses after each MiB beyond the
/// first.
const PACING_DELAY: Duration = Duration::from_millis(10);
/// The number of compressed bytes that are decoded between yields to the async runtime. At gzip's
/// highest ratio they expand to about 1 MiB.
const GZIP_SLICE_BYTES: usize = 1 << 10;

/// The typical gzip compression ratio of a metrics exposition.
const TYPICAL_GZIP_RATIO: usize = 12;

/// The memory budget that all bodies being read share.
#[derive(Debug)]
pub struct BodyBudget {
    permits: Arc<Semaphore>,
}

impl BodyBudget {
    /// Creates a budget of `bytes` for all bodies, not counting the first MiB of each.
    pub fn new(bytes: usize) -> Self {
        Self {
            permits: Arc::new(Semaphore::new((bytes / BYTES_PER_PERMIT).max(64))),
        }
    }
}

/// Reads `body`, decompressing it if `gzip` is set. Returns it with its memory permits, which must
/// be held as long as the body. Like Prometheus, fails if it has `limit` decoded bytes or more. A
/// `paced` read pauses regularly to leave the CPU to other work. `progress` tracks the number of
/// decoded bytes.
pub(super) async fn read_limited_body(
    body: Incoming,
    gzip: bool,
    (limit, paced): (u64, bool),
    budget: &BodyBudget,
    progress: &AtomicU64,
    url: impl Fn() -> String,
) -> Result<(Vec<u8>, Vec<OwnedSemaphorePermit>), FetchError> {
    let limit = usize::try_from(limit).unwrap_or(usize::MAX);
    let next_pause_at = if paced { UNBUDGETED_BYTES } else { usize::MAX };
    let mut reservation = Reservation {
        budget,
        held: Vec::new(),
        next_pause_at,
        progress,
    };
    let mut body = body;

    let declared = usize::try_from(body.size_hint().lower()).unwrap_or(UNBUDGETED_BYTES);
    let expected = declared.saturating_mul(if gzip { TYPICAL_GZIP_RATIO } else { 1 });
    let out = LimitedBuffer {
        bytes: Vec::with_capacity(expected.min(UNBUDGETED_BYTES)),
        limit,
    };
    let mut sink = if gzip {
        Decoder::Gzip(Box::new(MultiGzDecoder::new(out)))
    } else {
        Decoder::Plain(out)
    };

    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|e| FetchError::Transport {
            url: url(),
            reason: format_error_chain(&e),
        })?;
        let Ok(data) = frame.into_data() else {
            continue;
        };
        sink.decode_chunk(&data, &mut reservation).await?;
    }
    Ok((sink.into_decoded_body()?, reservation.held))
}

/// The permits that one response body holds from the shared memory budget. Dropping them returns
/// them to the budget.
struct Reservation<'a> {
    budget: &'a BodyBudget,
    held: Vec<OwnedSemaphorePermit>,
    /// The decoded body length, in bytes, at which a `paced` read pauses next.
    next_pause_at: usize,
    /// The decoded length of the body so far.
    progress: &'a AtomicU64,
}

impl Reservation<'_> {
    /// Waits until enough memory is reserved for a response body of `len` bytes. The fetch's
    /// timeout bounds the wait.
    async fn reserve_memory_for_body(&mut self, len: usize) {
        self.progress.store(len as u64, Ordering::Relaxed);
        if len >= self.next_pause_at {
            self.next_pause_at = len + BYTES_PER_PERMIT;
            tokio::time::sleep(PACING_DELAY).await;
        }
        while UNBUDGETED_BYTES + self.held.len() * BYTES_PER_PERMIT < len {
            // Acquiring a permit cannot fail, because the semaphore is never closed.
            if let Ok(permit) = Arc::clone(&self.budget.permits).acquire_owned().await {
                self.held.push(permit);
            }
        }
    }
}

enum Decoder {
    Plain(LimitedBuffer),
    Gzip(Box<MultiGzDecoder<LimitedBuffer>>),
}

impl Decoder {
    async fn decode_chunk(
        &mut self,
        data: &Bytes,
        reservation: &mut Reservation<'_>,
    ) -> Result<(), FetchError> {
        match self {
            Self::Plain(out) => {
                reservation
                    .reserve_memory_for_body(out.bytes.len() + data.len())
                    .await;
                out.write_all(data).map_err(|_| FetchError::TooLarge)
            }
            Self::Gzip(decoder) => {
                for slice in data.chunks(GZIP_SLICE_BYTES) {
                    decoder
                        .write_all(slice)
                        .map_err(|error| gzip_error(decoder.get_ref(), &error))?;
                    reservation
                        .reserve_memory_for_body(decoder.get_ref().bytes.len())
                        .await;
                    tokio::task::consume_budget().await;
                }
                Ok(())
            }
        }
    }

    fn into_decoded_body(self) -> Result<Vec<u8>, FetchError> {
        match self {
            Self::Plain(out) => Ok(out.bytes),
            Self::Gzip(mut decoder) => match decoder.try_finish() {
                Ok(()) => Ok(std::mem::take(&mut decoder.get_mut().bytes)),
                Err(error) => Err(gzip_error(decoder.get_ref(), &error)),
            },
        }
    }
}

fn gzip_error(out: &LimitedBuffer, error: &std::io::Error) -> FetchError {
    match out.bytes.len() >= out.limit {
        true => FetchError::TooLarge,
        false => FetchError::Gzip(error.to_string()),
    }
}

/// A buffer whose writes fail once its length reaches the limit.
struct LimitedBuffer {
    bytes: Vec<u8>,
    limit: usize,
}

impl std::io::Write for LimitedBuffer {
    fn write(&mut self, data: &[u8]) -> std::io::Result<usize> {
        let remaining = self.limit.saturating_sub(self.bytes.len());
        let taken = data.len().min(remaining);
        self.bytes.extend_from_slice(&data[..taken]);
        if self.bytes.len() >= self.limit {
            return Err(std::io::Error::other("body size limit exceeded"));
        }
        Ok(taken)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}
