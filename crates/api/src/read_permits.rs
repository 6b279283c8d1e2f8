//! Limits concurrent remote reads. Reads of different regions do not share permits, so a slow
//! region delays only its own readers.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{AcquireError, OwnedSemaphorePermit, Semaphore};

type Pools = HashMap<Vec<String>, Arc<Semaphore>>;

/// The permits of `--storage.remote.read-concurrent-limit`, for each set of regions that is being
/// read. Cloning shares them.
#[derive(Clone, Debug)]
pub struct ReadPermits {
    limit: usize,
    pools: Arc<Mutex<Pools>>,
}

impl ReadPermits {
    /// Allows `limit` concurrent reads per set of regions. Further reads wait.
    pub fn new(limit: usize) -> Self {
        Self {
            limit,
            pools: Arc::default(),
        }
    }

    /// Waits for a permit for a remote read of `regions`. The list is empty on a node without
    /// regions.
    pub(crate) async fn acquire_read_permit(
        &self,
        regions: Vec<String>,
    ) -> Result<OwnedSemaphorePermit, AcquireError> {
        let pool = {
            let mut pools = self.pools.lock();
            pools.retain(|_, pool| Arc::strong_count(pool) > 1);
            Arc::clone(
                pools
                    .entry(regions)
                    .or_insert_with(|| Arc::new(Semaphore::new(self.limit))),
            )
        };
        pool.acquire_owned().await
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn remote_read_concurrency_limit_is_separate_per_set_of_regions() {
        let permits = ReadPermits::new(1);
        let read = |region: &str| {
            permits
                .acquire_read_permit(vec![region.to_owned()])
                .now_or_never()
        };
        let slow = read("lab");
        assert!(slow.is_some() && read("lab").is_none() && read("eu").is_some());
        drop(slow);
        assert!(read("lab").is_some());
    }
}
