//! An in-memory coordination store.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::Failure;
use crate::seam::{BoxFuture, KeyValueStore};

type Entries = BTreeMap<String, Vec<u8>>;

/// A [`KeyValueStore`] whose writes complete at once.
#[derive(Default)]
pub struct MemoryKeyValueStore {
    latest: Mutex<Entries>,
    stale: Mutex<Option<Entries>>,
    on_change: Mutex<Option<Box<dyn Fn() + Send>>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl MemoryKeyValueStore {
    /// Gives direct access to the latest entries.
    pub fn entries(&self) -> MutexGuard<'_, Entries> {
        lock(&self.latest)
    }

    /// Sets the function that is called after each successful write.
    pub fn on_change(&self, notify: impl Fn() + Send + 'static) {
        *lock(&self.on_change) = Some(Box::new(notify));
    }

    /// Sets whether reads miss all later writes, as on a lagging replica.
    pub fn set_lagging(&self, is_lagging: bool) {
        let stale = is_lagging.then(|| self.entries().clone());
        *lock(&self.stale) = stale;
    }

    fn read<T>(&self, read: impl FnOnce(&Entries) -> T) -> T {
        read(lock(&self.stale).as_ref().unwrap_or(&self.entries()))
    }
}

impl KeyValueStore for MemoryKeyValueStore {
    fn get(&self, key: &str) -> Result<Option<Vec<u8>>, Failure> {
        Ok(self.read(|entries| entries.get(key).cloned()))
    }

    fn list_prefix(&self, prefix: &str) -> Result<Vec<(String, Vec<u8>)>, Failure> {
        Ok(self.read(|entries| {
            entries
                .iter()
                .filter(|(key, _)| key.starts_with(prefix))
                .map(|(key, value)| (key.clone(), value.clone()))
                .collect()
        }))
    }

    fn compare_and_set(
        &self,
        key: String,
        expected: Option<Vec<u8>>,
        new_value: Option<Vec<u8>>,
    ) -> BoxFuture<'_, Result<bool, Failure>> {
        let mut entries = self.entries();
        let is_set = [expected.as_ref(), new_value.as_ref()].contains(&entries.get(&key));
        if is_set {
            match new_value {
                Some(value) => entries.insert(key, value),
                None => entries.remove(&key),
            };
            drop(entries);
            if let Some(notify) = &*lock(&self.on_change) {
                notify();
            }
        }
        Box::pin(std::future::ready(Ok(is_set)))
    }
}
