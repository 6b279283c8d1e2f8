//! A map that tracks which entries have changed since they were last persisted.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;

/// Reads as a map; each change is noted.
#[derive(Clone, Debug, PartialEq)]
pub struct TrackedMap<K, V> {
    map: BTreeMap<K, V>,
    changed: BTreeSet<K>,
}

impl<K, V> Default for TrackedMap<K, V> {
    fn default() -> Self {
        Self { map: BTreeMap::new(), changed: BTreeSet::new() }
    }
}

impl<K, V> Deref for TrackedMap<K, V> {
    type Target = BTreeMap<K, V>;

    fn deref(&self) -> &Self::Target {
        &self.map
    }
}

impl<K: Ord + Clone, V> TrackedMap<K, V> {
    /// Entries that are written down already.
    pub(super) fn known(map: BTreeMap<K, V>) -> Self {
        Self { map, changed: BTreeSet::new() }
    }

    pub(super) fn insert(&mut self, key: K, value: V) {
        self.changed.insert(key.clone());
        self.map.insert(key, value);
    }

    /// Changes an entry in memory only: its record stays good enough.
    pub(super) fn insert_unrecorded(&mut self, key: K, value: V) {
        self.map.insert(key, value);
    }

    pub(super) fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        let value = self.map.get_mut(key)?;
        self.changed.insert(key.clone());
        Some(value)
    }

    /// Changes the entries that are `wanted`.
    pub(super) fn change(&mut self, wanted: impl Fn(&K, &V) -> bool, mut change: impl FnMut(&mut V)) {
        for (key, value) in self.map.iter_mut().filter(|(key, value)| wanted(key, value)) {
            change(value);
            self.changed.insert(key.clone());
        }
    }

    pub(super) fn remove(&mut self, key: &K) -> Option<V> {
        let value = self.map.remove(key)?;
        self.changed.insert(key.clone());
        Some(value)
    }

    pub(super) fn retain(&mut self, mut keep: impl FnMut(&K, &V) -> bool) {
        let Self { map, changed } = self;
        map.retain(|key, value| {
            let stays = keep(key, value);
            if !stays {
                changed.insert(key.clone());
            }
            stays
        });
    }

    /// What has changed since the last call, with the value that it has now.
    pub(super) fn changes(&mut self) -> Vec<(K, Option<&V>)> {
        let changed = std::mem::take(&mut self.changed);
        changed.into_iter().map(|key| (key.clone(), self.map.get(&key))).collect()
    }
}
