//! A map that tracks which entries have changed since they were last persisted.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;

/// A map that records the key of every changed entry. Dereferences to a `BTreeMap` for reading.
#[derive(Clone, Debug, PartialEq)]
pub struct TrackedMap<K, V> {
    map: BTreeMap<K, V>,
    changed: BTreeSet<K>,
}

impl<K, V> Default for TrackedMap<K, V> {
    fn default() -> Self {
        Self {
            map: BTreeMap::new(),
            changed: BTreeSet::new(),
        }
    }
}

impl<K, V> Deref for TrackedMap<K, V> {
    type Target = BTreeMap<K, V>;

    fn deref(&self) -> &Self::Target {
        &self.map
    }
}

impl<K: Ord + Clone, V> TrackedMap<K, V> {
    /// Wraps entries that are already persisted, so none is marked as changed.
    pub(super) fn from_persisted(map: BTreeMap<K, V>) -> Self {
        Self {
            map,
            changed: BTreeSet::new(),
        }
    }

    pub(super) fn insert(&mut self, key: K, value: V) {
        self.changed.insert(key.clone());
        self.map.insert(key, value);
    }

    /// Inserts an entry without marking it as changed, for updates that need not be persisted.
    pub(super) fn insert_untracked(&mut self, key: K, value: V) {
        self.map.insert(key, value);
    }

    pub(super) fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        let value = self.map.get_mut(key)?;
        self.changed.insert(key.clone());
        Some(value)
    }

    /// Applies `update` to the entries that satisfy `predicate`, and marks them as changed.
    pub(super) fn update_matching_entries(
        &mut self,
        predicate: impl Fn(&K, &V) -> bool,
        mut update: impl FnMut(&mut V),
    ) {
        for (key, value) in self
            .map
            .iter_mut()
            .filter(|(key, value)| predicate(key, value))
        {
            update(value);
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
            let is_kept = keep(key, value);
            if !is_kept {
                changed.insert(key.clone());
            }
            is_kept
        });
    }

    /// Returns the keys that have changed since the last call of this or [`Self::take_changes`].
    pub(super) fn take_changed_keys(&mut self) -> BTreeSet<K> {
        std::mem::take(&mut self.changed)
    }

    /// Returns the keys that have changed since the last call, each with its current value or
    /// `None` if it was removed.
    pub(super) fn take_changes(&mut self) -> Vec<(K, Option<&V>)> {
        self.take_changed_keys()
            .into_iter()
            .map(|key| (key.clone(), self.map.get(&key)))
            .collect()
    }
}
