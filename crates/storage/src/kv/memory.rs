//! An in-memory key-value store for tests. It keeps a visible and a durable copy of the data, and
//! supports fault injection.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, RwLock};
use prometheus_client::metrics::counter::Counter;

use super::{
    Batch, Change, Cursor, Family, Files, Kv, KvMemory, MemoryFiles, PageVersions, Record,
};
use crate::StorageError;

type Map = Arc<BTreeMap<(Family, Vec<u8>), Vec<u8>>>;

/// The faults to inject into a [`MemoryKv`].
#[derive(Clone, Copy, Debug, Default)]
pub struct Faults {
    /// Whether writes fail as on a full disk.
    pub disk_full: bool,
    /// Whether writes that fail on a full disk still persist their changes to [`Family::State`], as
    /// if column families were not flushed atomically. No real store does this; a test shows that
    /// it would be detected.
    pub partial_writes: bool,
    /// Whether every flush fails with an injected I/O error.
    pub flush_fails: bool,
    /// Whether every read fails with an injected I/O error.
    pub read_fails: bool,
    /// Whether every compaction fails with an injected I/O error.
    pub compact_fails: bool,
    /// Whether the store acts as if it had stopped after a fatal error, and rejects all writes and
    /// flushes.
    pub stopped: bool,
}

/// An in-memory key-value store for tests, with injectable faults.
#[derive(Debug, Default)]
pub struct MemoryKv {
    visible: RwLock<Map>,
    durable: Mutex<Map>,
    faults: Mutex<Faults>,
    rejected_batches: AtomicU64,
    visited_keys: AtomicU64,
    versions: PageVersions,
    corruptions: Counter,
    /// The store's day files.
    pub day_files: Arc<MemoryFiles>,
}

impl MemoryKv {
    /// Creates an empty store.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the faults to inject from now on.
    pub fn set_injected_faults(&self, faults: Faults) {
        let _writing = self.versions.begin_write_to_all_pages();
        *self.faults.lock() = faults;
    }

    /// Returns the number of batches that were rejected because of a full disk.
    pub fn rejected_batch_count(&self) -> u64 {
        self.rejected_batches.load(Ordering::Relaxed)
    }

    /// Returns the number of keys that cursors have visited. This approximates read cost, because a
    /// real database reads the value of each visited key.
    pub fn visited_keys(&self) -> u64 {
        self.visited_keys.load(Ordering::Relaxed)
    }

    /// Simulates a power cut by reverting to the state of the last flush.
    pub fn cut_power(&self) {
        let _writing = self.versions.begin_write_to_all_pages();
        *self.visible.write() = self.durable.lock().clone();
    }

    /// Changes the value of a key in both the visible and the durable copy, to simulate corruption.
    pub fn corrupt_value(&self, family: Family, key: &[u8], change: impl Fn(&mut Vec<u8>)) {
        let _writing = self.versions.begin_write_to_all_pages();
        for map in [&mut *self.visible.write(), &mut *self.durable.lock()] {
            if let Some(value) = Arc::make_mut(map).get_mut(&(family, key.to_vec())) {
                change(value);
            }
        }
    }

    /// Returns all keys of `family`.
    pub fn list_keys(&self, family: Family) -> Vec<Vec<u8>> {
        self.visible
            .read()
            .keys()
            .filter(|(f, _)| *f == family)
            .map(|(_, k)| k.clone())
            .collect()
    }

    fn fail_if_fault_injected(
        &self,
        is_injected: impl Fn(&Faults) -> bool,
        full: bool,
    ) -> Result<(), StorageError> {
        if is_injected(&self.faults.lock()) {
            return Err(StorageError::Io {
                what: "memory store".into(),
                message: "injected fault".into(),
                full,
            });
        }
        Ok(())
    }
}

impl Kv for MemoryKv {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Vec<u8>>, StorageError> {
        self.fail_if_fault_injected(|f| f.read_fails, false)?;
        Ok(self.visible.read().get(&(family, key.to_vec())).cloned())
    }

    fn open_cursor(&self, family: Family) -> Box<dyn Cursor + '_> {
        let fails = self.faults.lock().read_fails;
        Box::new(MemoryCursor {
            map: self.visible.read().clone(),
            family,
            position: None,
            fails,
            visited: &self.visited_keys,
        })
    }

    fn day_files(&self) -> Arc<dyn Files> {
        Arc::clone(&self.day_files) as _
    }

    fn storage_page_write_versions(&self) -> &PageVersions {
        &self.versions
    }

    fn write(&self, batch: Batch) -> Result<(), StorageError> {
        let _writing = self.versions.begin_page_batch_write(&batch);
        self.fail_if_fault_injected(|f| f.stopped, false)?;
        let faults = *self.faults.lock();
        if faults.disk_full {
            self.rejected_batches.fetch_add(1, Ordering::Relaxed);
            if faults.partial_writes {
                let mut state_changes = batch.changes;
                state_changes.retain(|change| change.column_family() == Family::State);
                apply_puts_and_deletes(&mut self.visible.write(), state_changes.clone());
                apply_puts_and_deletes(&mut self.durable.lock(), state_changes);
            }
            return self.fail_if_fault_injected(|f| f.disk_full, true);
        }
        apply_puts_and_deletes(&mut self.visible.write(), batch.changes);
        Ok(())
    }

    fn flush(&self) -> Result<(), StorageError> {
        self.fail_if_fault_injected(|f| f.disk_full, true)?;
        self.fail_if_fault_injected(|f| f.flush_fails || f.stopped, false)?;
        *self.durable.lock() = self.visible.read().clone();
        Ok(())
    }

    fn drop_range(&self, family: Family, from: &[u8], until: &[u8]) -> Result<(), StorageError> {
        let _writing = self.versions.begin_write_to_all_pages();
        for map in [&mut *self.visible.write(), &mut *self.durable.lock()] {
            remove_key_range(Arc::make_mut(map), family, from, until);
        }
        Ok(())
    }

    fn compact_range(&self, _: Family, _: &[u8], _: &[u8]) -> Result<(), StorageError> {
        self.fail_if_fault_injected(|f| f.compact_fails, false)
    }

    fn fatal_error(&self) -> Option<String> {
        self.faults
            .lock()
            .stopped
            .then(|| "injected fault".to_owned())
    }

    fn first_corruption(&self) -> Option<String> {
        None
    }

    fn corruption_counter(&self) -> &Counter {
        &self.corruptions
    }

    fn create_checkpoint(&self, dir: &Path) -> Result<(), StorageError> {
        let message = "a store in memory has no files".to_owned();
        Err(StorageError::Io {
            what: dir.display().to_string(),
            message,
            full: false,
        })
    }

    fn memory_usage(&self) -> KvMemory {
        KvMemory::default()
    }

    fn disk_bytes(&self) -> u64 {
        self.durable
            .lock()
            .iter()
            .map(|((_, k), v)| (k.len() + v.len()) as u64)
            .sum()
    }

    fn disk_bytes_in_range(&self, family: Family, from: &[u8], until: &[u8]) -> u64 {
        let map = self.visible.read();
        map.range((family, from.to_vec())..(family, until.to_vec()))
            .map(|((_, k), v)| (k.len() + v.len()) as u64)
            .sum()
    }
}

fn apply_puts_and_deletes(map: &mut Map, changes: Vec<Change>) {
    let map = Arc::make_mut(map);
    for change in changes {
        match change {
            Change::Put(family, key, value) => {
                map.insert((family, key), value);
            }
            Change::Delete(family, key) => {
                map.remove(&(family, key));
            }
            Change::DeleteRange(family, from, until) => {
                remove_key_range(map, family, &from, &until)
            }
        }
    }
}

fn remove_key_range(
    map: &mut BTreeMap<(Family, Vec<u8>), Vec<u8>>,
    family: Family,
    from: &[u8],
    until: &[u8],
) {
    let keys: Vec<_> = map
        .range((family, from.to_vec())..(family, until.to_vec()))
        .map(|(k, _)| k.clone())
        .collect();
    for key in keys {
        map.remove(&key);
    }
}

struct MemoryCursor<'a> {
    map: Map,
    family: Family,
    position: Option<(Family, Vec<u8>)>,
    fails: bool,
    visited: &'a AtomicU64,
}

impl MemoryCursor<'_> {
    fn seek_to_lower_bound(&mut self, bound: std::ops::Bound<(Family, Vec<u8>)>) {
        let next = self.map.range((bound, std::ops::Bound::Unbounded)).next();
        self.position = next
            .map(|(k, _)| k.clone())
            .filter(|(f, _)| *f == self.family && !self.fails);
        self.visited
            .fetch_add(self.position.is_some().into(), Ordering::Relaxed);
    }
}

impl Cursor for MemoryCursor<'_> {
    fn seek(&mut self, key: &[u8]) {
        self.seek_to_lower_bound(std::ops::Bound::Included((self.family, key.to_vec())));
    }

    fn move_to_next_key(&mut self) {
        if let Some(position) = self.position.take() {
            self.seek_to_lower_bound(std::ops::Bound::Excluded(position));
        }
    }

    fn current_record(&self) -> Result<Option<Record<'_>>, StorageError> {
        if self.fails {
            return Err(StorageError::Io {
                what: "memory store".into(),
                message: "injected fault".into(),
                full: false,
            });
        }
        let record = (self.position.as_ref()).and_then(|position| self.map.get_key_value(position));
        Ok(record.map(|((_, key), value)| (&key[..], &value[..])))
    }
}
