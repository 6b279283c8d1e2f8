//! The memory that requests in progress share.
//!
//! As with connections, a user may hold at most three quarters of what the others leave. One of its
//! requests at a time may exceed that share, if the node has that much memory free, so that a large
//! request succeeds and those that have reserved a part of theirs cannot block each other forever.

use std::collections::{HashMap, HashSet};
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

#[derive(Debug, Default)]
struct Held {
    /// The bytes within the shares, in all and by user.
    total: u64,
    by_user: HashMap<User, u64>,
    /// The bytes outside the shares.
    excess: u64,
    users_with_large_request: HashSet<User>,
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
    within_share: u64,
    excess: u64,
    is_large: bool,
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
            within_share: 0,
            excess: 0,
            is_large: false,
        }
    }
}

impl Reservation {
    /// Reserves `bytes` more. The error is retryable unless the node is too small for the request.
    pub(crate) fn grow(&mut self, bytes: u64) -> Result<(), ApiError> {
        self.check_size(bytes)?;
        let (pool, shared) = (Arc::clone(&self.pool), self.size.shared);
        let mut held = pool.held.lock();
        let own = held.by_user.get(&self.user).copied().unwrap_or(0) + bytes;
        if !self.is_large && own <= HELD_PER_FREE as u64 * shared.saturating_sub(held.total + bytes)
        {
            held.add(&self.user, bytes);
            self.within_share += bytes;
            self.gauge.inc_by(bytes.cast_signed());
            return Ok(());
        }
        if !self.is_large && held.users_with_large_request.contains(&self.user) {
            let message = format!(
                "too many requests in flight: limit {shared} bytes of memory, of which tenant {} has used its share",
                self.user.tenant
            );
            return Err(ApiError::unavailable(message, Duration::from_secs(1)));
        }

        self.take_free_memory(&mut held, bytes)?;
        if !std::mem::replace(&mut self.is_large, true) {
            held.users_with_large_request.insert(self.user.clone());
            let moved = std::mem::take(&mut self.within_share);
            held.remove(&self.user, moved);
            held.excess += moved;
            self.excess += moved;
            pool.freed.notify_waiters();
        }
        Ok(())
    }

    /// Like [`Self::grow`] for a caller that cannot wait for its share. Fails only if the node has
    /// too little memory free.
    pub(crate) fn grow_outside_share(&mut self, bytes: u64) -> Result<(), ApiError> {
        self.check_size(bytes)?;
        let pool = Arc::clone(&self.pool);
        self.take_free_memory(&mut pool.held.lock(), bytes)
    }

    fn check_size(&self, more: u64) -> Result<(), ApiError> {
        if self.within_share + self.excess + more <= self.size.node / 4 * 3 {
            return Ok(());
        }
        let node = format_byte_size(self.size.node);
        let message = format!("the request is too large for a node with {node} of memory");
        Err(ApiError::new(ErrorKind::TooLarge, message))
    }

    fn take_free_memory(&mut self, held: &mut Held, bytes: u64) -> Result<(), ApiError> {
        let resident = model::size::resident_bytes().unwrap_or(0);
        if resident + held.excess + self.within_share + bytes > self.size.node / 20 * 19 {
            let message = "the node has too little free memory for this request";
            return Err(ApiError::unavailable(message, Duration::from_secs(1)));
        }
        held.excess += bytes;
        self.excess += bytes;
        self.gauge.inc_by(bytes.cast_signed());
        Ok(())
    }

    /// Holds exactly `bytes`, which are already allocated, even beyond the share.
    pub(crate) fn replace(&mut self, bytes: u64) {
        let mut held = self.pool.held.lock();
        if std::mem::take(&mut self.is_large) {
            held.users_with_large_request.remove(&self.user);
        }
        held.excess -= self.excess;
        held.remove(&self.user, self.within_share);
        if bytes > 0 {
            held.add(&self.user, bytes);
        }
        let before = self.within_share + self.excess;
        self.gauge
            .inc_by(bytes.cast_signed() - before.cast_signed());
        (self.within_share, self.excess) = (bytes, 0);
        self.pool.freed.notify_waiters();
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if self.within_share + self.excess > 0 || self.is_large {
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
            let user = User::writer(TenantId::new(tenant).unwrap());
            let mut reservation = pool.reserve(size, user, &gauge);
            let grown = reservation
                .grow(bytes)
                .map_err(|it| it.http_status().as_u16());
            grown.map(|()| reservation)
        };
        let (share, large) = (take("a", 300).unwrap(), take("a", 5000).unwrap());
        assert_eq!(take("a", 1).unwrap_err(), 503);
        let others = (take("b", 75).unwrap(), take("b", 5000).unwrap());
        assert_eq!(take("b", 1).unwrap_err(), 503);
        drop(others);
        assert_eq!(take("b", 1 << 50).unwrap_err(), 413);

        // Large requests together must fit into the free memory.
        let half = take("b", 1 << 49).unwrap();
        assert_eq!(take("c", 1 << 49).unwrap_err(), 503);
        drop((half, large));
        assert!(take("a", 5000).is_ok());
        drop(share);
        assert_eq!((gauge.get(), pool.held.lock().by_user.len()), (0, 0));
    }
}
