//! Limits the memory and the decoding threads that all write endpoints share.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Semaphore;

use crate::error::{ApiError, ErrorKind};
use crate::metrics::ApiMetrics;

/// The memory budget and the decoding threads that all write endpoints share.
#[derive(Clone, Debug)]
pub struct WritePermits {
    /// The total memory in bytes that in-flight write requests have reserved.
    bytes: Arc<AtomicU64>,
    /// Limits concurrent decoding, because the decoded size of a request is only accounted for
    /// afterwards.
    decoders: Arc<Semaphore>,
}

impl Default for WritePermits {
    fn default() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Self {
            bytes: Arc::default(),
            decoders: Arc::new(Semaphore::new(cores.max(2))),
        }
    }
}

/// Bytes reserved from the memory budget of write requests, released on drop.
pub(crate) struct MemoryReservation<'a> {
    permits: &'a WritePermits,
    metrics: &'a ApiMetrics,
    bytes: u64,
    limit: u64,
}

impl WritePermits {
    /// Reserves `bytes` of memory for a write request. Fails if the total would exceed `limit`,
    /// unless this is the only request in flight.
    pub(crate) fn reserve_write_memory<'a>(
        &'a self,
        bytes: u64,
        limit: u64,
        metrics: &'a ApiMetrics,
    ) -> Result<MemoryReservation<'a>, ApiError> {
        let mut reservation = MemoryReservation {
            permits: self,
            metrics,
            bytes: 0,
            limit,
        };
        reservation.grow_memory_reservation(bytes)?;
        Ok(reservation)
    }

    /// Decodes a large request on a blocking thread, so that it does not delay other requests.
    pub(crate) async fn decode_on_blocking_thread<T: Send + 'static>(
        &self,
        decode: impl FnOnce() -> Result<T, ApiError> + Send + 'static,
    ) -> Result<T, ApiError> {
        let permit = Arc::clone(&self.decoders)
            .acquire_owned()
            .await
            .map_err(|_| ApiError::shutting_down())?;
        let decoded = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            decode()
        });
        decoded.await.map_err(|_| {
            ApiError::new(
                ErrorKind::Internal,
                "internal error while decoding the request",
            )
        })?
    }
}

impl MemoryReservation<'_> {
    /// Adds `bytes` to this memory reservation. Fails if the total exceeds the limit, unless this
    /// is the only request in flight.
    pub(crate) fn grow_memory_reservation(&mut self, bytes: u64) -> Result<(), ApiError> {
        let others = self.permits.bytes.fetch_add(bytes, Ordering::Relaxed) - self.bytes;
        self.metrics.writes_held_bytes.inc_by(bytes as i64);
        self.bytes += bytes;
        if others > 0 && others + self.bytes > self.limit {
            let message = format!(
                "too many write requests in flight: limit {} bytes of memory",
                self.limit
            );
            return Err(ApiError::unavailable(message, Duration::from_secs(1)));
        }
        Ok(())
    }
}

impl Drop for MemoryReservation<'_> {
    fn drop(&mut self) {
        self.permits.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        self.metrics.writes_held_bytes.dec_by(self.bytes as i64);
    }
}
