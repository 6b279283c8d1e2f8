//! Limits the memory and the decoding threads that all write endpoints share.

use std::sync::Arc;

use model::TenantId;
use tokio::sync::Semaphore;

use crate::error::{ApiError, ErrorKind};
use crate::http::memory_pool::{MemoryPool, PoolSize, Reservation};

/// The memory budget and the decoding threads that all write endpoints share.
#[derive(Clone, Debug)]
pub struct WritePermits {
    memory: Arc<MemoryPool>,
    /// Limits concurrent decoding, because the decoded size of a request is only accounted for
    /// afterwards.
    decoders: Arc<Semaphore>,
}

impl Default for WritePermits {
    fn default() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Self {
            memory: Arc::default(),
            decoders: Arc::new(Semaphore::new(cores.max(2))),
        }
    }
}

impl super::ApiState {
    /// Returns an empty reservation from the memory of writes.
    pub(crate) fn reserve_write_memory(&self, tenant: &TenantId) -> Reservation {
        let size = PoolSize {
            shared: self.settings.max_writes_held_bytes,
            node: self.settings.memory_bytes,
        };
        let user = crate::http::connection_shares::User::writer(tenant.clone());
        (self.write_permits.memory).reserve(size, user, &self.metrics.writes_held_bytes)
    }
}

impl WritePermits {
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
