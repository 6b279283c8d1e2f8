//! The memory and the threads that write requests of all paths share.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Semaphore;

use crate::error::{ApiError, ErrorKind};
use crate::metrics::ApiMetrics;

/// The memory and the threads that write requests of all paths share.
#[derive(Clone, Debug)]
pub struct WritePermits {
    /// Bytes taken by requests under way.
    bytes: Arc<AtomicU64>,
    /// What a request is decoded to is counted only afterwards, so few are decoded at a time.
    decoders: Arc<Semaphore>,
}

impl Default for WritePermits {
    fn default() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Self { bytes: Arc::default(), decoders: Arc::new(Semaphore::new(cores.max(2))) }
    }
}

/// Bytes taken from the memory for requests; given back when dropped.
pub(crate) struct MemoryReservation<'a> {
    places: &'a WritePermits,
    metrics: &'a ApiMetrics,
    bytes: u64,
    limit: u64,
}

impl WritePermits {
    /// Takes `bytes`, unless all together would be over `limit`; one request may always be there.
    pub(crate) fn take<'a>(
        &'a self,
        bytes: u64,
        limit: u64,
        metrics: &'a ApiMetrics,
    ) -> Result<MemoryReservation<'a>, ApiError> {
        let mut held = MemoryReservation { places: self, metrics, bytes: 0, limit };
        held.grow(bytes)?;
        Ok(held)
    }

    /// Decodes a large request on a thread of its own, so that it delays no other request.
    pub(crate) async fn decode_aside<T: Send + 'static>(
        &self,
        decode: impl FnOnce() -> Result<T, ApiError> + Send + 'static,
    ) -> Result<T, ApiError> {
        let permit = Arc::clone(&self.decoders).acquire_owned().await.map_err(|_| ApiError::stopping())?;
        let decoded = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            decode()
        });
        decoded
            .await
            .map_err(|_| ApiError::new(ErrorKind::Internal, "internal error while decoding the request"))?
    }
}

impl MemoryReservation<'_> {
    /// Takes `bytes` more, by the same rule.
    pub(crate) fn grow(&mut self, bytes: u64) -> Result<(), ApiError> {
        let others = self.places.bytes.fetch_add(bytes, Ordering::Relaxed) - self.bytes;
        self.metrics.writes_held_bytes.inc_by(bytes as i64);
        self.bytes += bytes;
        if others > 0 && others + self.bytes > self.limit {
            let message = format!("too many write requests in flight: limit {} bytes of memory", self.limit);
            return Err(ApiError::busy(message, Duration::from_secs(1)));
        }
        Ok(())
    }
}

impl Drop for MemoryReservation<'_> {
    fn drop(&mut self) {
        self.places.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        self.metrics.writes_held_bytes.dec_by(self.bytes as i64);
    }
}
