//! A bucket and a meta group whose requests are slow, fail, and take effect after they have failed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bucket::{ObjectInfo, Store, StoreError};
use bytes::Bytes;
use model::Failure;
use model::seam::BoxFuture;
use parking_lot::Mutex;
use storage::MetaPair;
use testkit::Random;
use tokio::time::{Instant, sleep};

use crate::catalog::{CatalogStore, Record};

pub(super) const FAULTY_TIME: Duration = Duration::from_secs(1800);

pub(super) struct Faults {
    started: Instant,
    /// The random numbers, and the number of failures so far.
    state: Mutex<(Random, u64)>,
}

impl Faults {
    pub(super) fn new(seed: u64) -> Arc<Self> {
        let state = Mutex::new((Random::new(seed), 0));
        Arc::new(Self {
            started: Instant::now(),
            state,
        })
    }

    pub(super) fn now_ms(&self) -> i64 {
        self.started.elapsed().as_millis() as i64
    }

    pub(super) fn is_active(&self) -> bool {
        self.started.elapsed() < FAULTY_TIME
    }

    pub(super) fn failures(&self) -> u64 {
        self.state.lock().1
    }

    pub(super) fn below(&self, limit: usize) -> usize {
        self.state.lock().0.below(limit)
    }

    fn happens(&self, one_in: usize) -> bool {
        self.is_active() && self.below(one_in) == 0
    }

    fn delay(&self) -> Duration {
        let limit = if self.happens(8) { 20_000 } else { 50 };
        Duration::from_millis(self.below(limit) as u64)
    }

    pub(super) fn time_until_crash(&self) -> Duration {
        if self.happens(10) {
            self.delay()
        } else {
            FAULTY_TIME
        }
    }

    pub(super) async fn delay_or_fail(&self) -> Result<(), String> {
        sleep(self.delay()).await;
        if self.happens(40) {
            self.state.lock().1 += 1;
            return Err("injected failure".to_owned());
        }
        Ok(())
    }

    /// Sends a request that takes effect after a delay, also if its sender has given up by then.
    async fn send<T: Send + 'static>(
        &self,
        apply: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, String> {
        self.delay_or_fail().await?;
        let delay = self.delay();
        let request = tokio::spawn(async move {
            sleep(delay).await;
            apply()
        });
        self.delay_or_fail().await?;
        request.await.map_err(|error| error.to_string())
    }
}

type Objects = Arc<Mutex<BTreeMap<String, Bytes>>>;

pub(super) struct MemoryBucket(Arc<Faults>, Objects);

impl MemoryBucket {
    pub(super) fn new(faults: &Arc<Faults>) -> Arc<Self> {
        Arc::new(Self(Arc::clone(faults), Arc::default()))
    }

    pub(super) fn keys(&self) -> BTreeSet<String> {
        self.1.lock().keys().cloned().collect()
    }
}

#[async_trait::async_trait]
impl Store for MemoryBucket {
    async fn list(&self, _: &str) -> Result<BTreeMap<String, ObjectInfo>, StoreError> {
        Err("neither uploads nor collections list the bucket".into())
    }

    async fn get(&self, key: &str) -> Result<Option<Bytes>, StoreError> {
        let (objects, key) = (Arc::clone(&self.1), key.to_owned());
        Ok(self
            .0
            .send(move || objects.lock().get(&key).cloned())
            .await?)
    }

    async fn put(&self, key: &str, bytes: Bytes) -> Result<(), StoreError> {
        let (objects, key) = (Arc::clone(&self.1), key.to_owned());
        Ok(self
            .0
            .send(move || _ = objects.lock().insert(key, bytes))
            .await?)
    }

    async fn delete(&self, key: &str) -> Result<(), StoreError> {
        let (objects, key) = (Arc::clone(&self.1), key.to_owned());
        Ok(self.0.send(move || _ = objects.lock().remove(&key)).await?)
    }
}

type Table = BTreeMap<Vec<u8>, Vec<u8>>;

/// The committed state of the coordination store.
pub(super) type MetaGroup = Mutex<Table>;

/// A replica of the meta group, which catches up at random.
pub(super) struct MetaReplica {
    group: Arc<MetaGroup>,
    faults: Arc<Faults>,
    applied: Mutex<Table>,
}

impl MetaReplica {
    pub(super) fn new(group: &Arc<MetaGroup>, faults: &Arc<Faults>) -> Self {
        Self {
            group: Arc::clone(group),
            faults: Arc::clone(faults),
            applied: Mutex::default(),
        }
    }

    fn read<T>(&self, read: impl FnOnce(&Table) -> T) -> Result<T, Failure> {
        let mut applied = self.applied.lock();
        if !self.faults.happens(3) {
            applied.clone_from(&self.group.lock());
        }
        Ok(read(&applied))
    }
}

impl CatalogStore for MetaReplica {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Failure> {
        self.read(|table| table.get(key).cloned())
    }

    fn list(&self, prefix: &[u8]) -> Result<Vec<MetaPair>, Failure> {
        self.read(|table| {
            Vec::from_iter(
                table
                    .clone()
                    .into_iter()
                    .filter(|(key, _)| key.starts_with(prefix)),
            )
        })
    }

    fn compare_and_set(
        &self,
        expected: Vec<Record>,
        writes: Vec<Record>,
    ) -> BoxFuture<'_, Result<bool, Failure>> {
        let group = Arc::clone(&self.group);
        let apply = move || {
            let mut table = group.lock();
            let holds = (expected.iter()).all(|(key, value)| table.get(key) == value.as_ref());
            for (key, value) in writes.into_iter().filter(|_| holds) {
                match value {
                    Some(value) => table.insert(key, value),
                    None => table.remove(&key),
                };
            }
            holds
        };
        Box::pin(async { self.faults.send(apply).await.map_err(Failure::internal) })
    }
}
