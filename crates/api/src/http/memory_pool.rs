//! The memory that requests in progress share.
//!
//! As with connections, a user may hold at most three quarters of what the others leave. One
//! request at a time may exceed its share, if the node has that much memory free, so that a large
//! request succeeds and those that have reserved a part of theirs cannot block each other forever.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use model::size::format_byte_size;
use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::Notify;

use super::connection_shares::{HELD_PER_FREE, User};
use crate::error::{ApiError, ErrorKind};

/// The reservations of one kind of request.
#[derive(Debug, Default)]
pub(crate) struct MemoryPool {
    held: Mutex<Held>,
    pub(super) freed: Notify,
}

/// The bytes of all requests but the one that exceeds its share.
#[derive(Debug, Default)]
struct Held {
    total: u64,
    by_user: HashMap<User, u64>,
    has_excess: bool,
}

impl Held {
    fn add(&mut self, user: &User, bytes: u64) {
        self.total += bytes;
        *self.by_user.entry(user.clone()).or_default() += bytes;
    }

    fn remove(&mut self, user: &User, bytes: u64) {
        self.total -= bytes;
        match self.by_user.get_mut(user) {
            Some(own) if *own > bytes => *own -= bytes,
            _ => drop(self.by_user.remove(user)),
        }
    }
}

/// The sizes of a pool and of the node's memory, in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PoolSize {
    pub(crate) shared: u64,
    pub(crate) node: u64,
}

/// The memory that one request holds, until it is dropped.
#[derive(Debug)]
pub(crate) struct Reservation {
    pool: Arc<MemoryPool>,
    size: PoolSize,
    user: User,
    gauge: Gauge,
    bytes: u64,
    is_excess: bool,
}

impl MemoryPool {
    /// Returns an empty reservation, whose bytes `gauge` includes.
    pub(crate) fn reserve(
        self: &Arc<Self>,
        size: PoolSize,
        user: User,
        gauge: &Gauge,
    ) -> Reservation {
        Reservation {
            pool: Arc::clone(self),
            size,
            user,
            gauge: gauge.clone(),
            bytes: 0,
            is_excess: false,
        }
    }
}

impl Reservation {
    /// Reserves `bytes` more. The error is retryable unless the node is too small for the request.
    pub(crate) fn grow(&mut self, bytes: u64) -> Result<(), ApiError> {
        let PoolSize { shared, node } = self.size;
        let needed = self.bytes + bytes;
        if needed > node / 4 * 3 {
            let message = format!(
                "the request is too large for a node with {} of memory",
                format_byte_size(node)
            );
            return Err(ApiError::new(ErrorKind::TooLarge, message));
        }

        let mut held = self.pool.held.lock();
        let own = held.by_user.get(&self.user).copied().unwrap_or(0) + bytes;
        if !self.is_excess
            && own <= HELD_PER_FREE as u64 * shared.saturating_sub(held.total + bytes)
        {
            held.add(&self.user, bytes);
        } else {
            let unavailable = |message| Err(ApiError::unavailable(message, Duration::from_secs(1)));
            if held.has_excess && !self.is_excess {
                return unavailable(format!(
                    "too many requests in flight: limit {shared} bytes of memory, of which tenant {} has used its share",
                    self.user.0
                ));
            }
            if model::size::resident_bytes().unwrap_or(0) + needed > node / 20 * 19 {
                return unavailable(
                    "the node has too little free memory for this request".to_owned(),
                );
            }
            if !std::mem::replace(&mut self.is_excess, true) {
                held.has_excess = true;
                held.remove(&self.user, self.bytes);
                self.pool.freed.notify_waiters();
            }
        }
        self.bytes = needed;
        self.gauge.inc_by(bytes.cast_signed());
        Ok(())
    }

    /// Holds exactly `bytes`, which are already allocated, even beyond the share.
    pub(crate) fn replace(&mut self, bytes: u64) {
        let mut held = self.pool.held.lock();
        if std::mem::take(&mut self.is_excess) {
            held.has_excess = false;
        } else {
            held.remove(&self.user, self.bytes);
        }
        if bytes > 0 {
            held.add(&self.user, bytes);
        }
        self.gauge
            .inc_by(bytes.cast_signed() - self.bytes.cast_signed());
        self.bytes = bytes;
        self.pool.freed.notify_waiters();
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if self.bytes > 0 || self.is_excess {
            self.replace(0);
        }
    }
}

#[cfg(test)]
mod tests {
    use model::TenantId;

    use super::*;

    #[test]
    fn a_tenant_gets_its_share_and_one_large_request_but_leaves_room_for_others() {
        let (pool, gauge) = (Arc::new(MemoryPool::default()), Gauge::default());
        let size = PoolSize {
            shared: 400,
            node: 1 << 50,
        };
        let take = |tenant, bytes| {
            let user = (TenantId::new(tenant).unwrap(), false);
            let mut reservation = pool.reserve(size, user, &gauge);
            let grown = reservation
                .grow(bytes)
                .map_err(|it| it.http_status().as_u16());
            grown.map(|()| reservation)
        };
        let (share, large) = (take("a", 300).unwrap(), take("a", 5000).unwrap());
        assert_eq!(take("a", 1).unwrap_err(), 503);
        assert!(take("b", 75).is_ok());
        assert_eq!(take("b", 76).unwrap_err(), 503);
        assert_eq!(take("b", 1 << 50).unwrap_err(), 413);

        drop(large);
        assert!(take("b", 5000).is_ok());
        drop(share);
        assert_eq!((gauge.get(), pool.held.lock().by_user.len()), (0, 0));
    }
}
