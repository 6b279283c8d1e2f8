//! Concurrency permits for reads of raw series from several regions. Such a read blocks its thread
//! while it waits for a region, so it shares permits only with reads of the same regions.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use model::ShardId;
use parking_lot::Mutex;

use super::pool::PermitPool;
use super::threads::Priority;

/// The permit pools of running multi-region raw reads, keyed by the regions read and the priority.
#[derive(Default)]
pub(crate) struct RegionReadPools(Mutex<HashMap<PoolKey, Weak<PermitPool>>>);

type PoolKey = (Vec<ShardId>, Priority);

impl RegionReadPools {
    pub(crate) fn get_or_create_permit_pool(
        &self,
        key: PoolKey,
        create: impl FnOnce() -> PermitPool,
    ) -> Arc<PermitPool> {
        let mut pools = self.0.lock();
        if let Some(pool) = pools.get(&key).and_then(Weak::upgrade) {
            return pool;
        }

        let pool = Arc::new(create());
        pools.retain(|_, pool| pool.strong_count() > 0);
        pools.insert(key, Arc::downgrade(&pool));
        pool
    }
}
