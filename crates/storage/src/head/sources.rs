//! The sources of a head by id. Ids are never reused, because stored days name series by source and slot.
//!
//! A log entry *retires* a source whose series are all evicted: no later entry names it, and a target that returns gets a
//! new one. Each replica removes a retired source when its series have left memory there.

use std::collections::BTreeSet;
use std::ops::{Index, IndexMut};

use hashbrown::HashMap;

use super::Head;
use super::source::{NO_SERIES, Source};

#[derive(Debug, Default)]
pub(crate) struct Sources {
    by_id: HashMap<u32, Box<Source>>,
    /// For an order that is the same on all replicas.
    ids: BTreeSet<u32>,
    /// Above all ids that were ever used.
    pub(crate) next_id: u32,
    /// Those that are retired and not removed yet.
    pub(crate) retired: BTreeSet<u32>,
}

impl Sources {
    #[inline]
    pub(crate) fn get(&self, id: u32) -> Option<&Source> {
        self.by_id.get(&id).map(AsRef::as_ref)
    }

    #[inline]
    pub(crate) fn get_mut(&mut self, id: u32) -> Option<&mut Source> {
        self.by_id.get_mut(&id).map(AsMut::as_mut)
    }

    /// Whether it exists and is not retired.
    pub(crate) fn is_open(&self, id: u32) -> bool {
        self.by_id.contains_key(&id) && !self.retired.contains(&id)
    }

    pub(crate) fn insert(&mut self, id: u32, source: Source) {
        self.by_id.insert(id, Box::new(source));
        self.ids.insert(id);
        self.next_id = self.next_id.max(id.saturating_add(1));
    }

    pub(crate) fn remove(&mut self, id: u32) {
        self.by_id.remove(&id);
        self.ids.remove(&id);
        self.retired.remove(&id);
    }

    /// Ascending.
    pub(crate) fn ids(&self) -> Vec<u32> {
        self.ids.iter().copied().collect()
    }

    /// By ascending id.
    pub(crate) fn with_ids(&self) -> impl Iterator<Item = (u32, &Source)> {
        self.ids.iter().map(|id| (*id, &self[*id]))
    }

    /// By ascending id.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Source> {
        self.with_ids().map(|(_, source)| source)
    }
}

impl Index<u32> for Sources {
    type Output = Source;

    #[inline]
    fn index(&self, id: u32) -> &Source {
        &self.by_id[&id]
    }
}

impl IndexMut<u32> for Sources {
    #[inline]
    fn index_mut(&mut self, id: u32) -> &mut Source {
        self.get_mut(id).expect("the source exists")
    }
}

impl Source {
    /// Whether all its series have left memory.
    pub(crate) fn is_vacant(&self) -> bool {
        self.slots.iter().all(|slot| slot.series == NO_SERIES)
    }
}

impl Head {
    /// Retires a source by the entry at `index`, unless it has got a series since the leader chose it.
    pub(crate) fn retire(&mut self, id: u32, index: u64) {
        let has_ended = |sid: u32| sid == NO_SERIES || self.series.is_evicted(sid);
        if !self.sources.is_open(id) || !self.sources[id].slots.iter().all(|slot| has_ended(slot.series)) {
            return;
        }
        self.close(id, index);
        for slot in &mut self.sources[id].slots {
            self.targets.left(std::mem::take(&mut slot.target));
        }
        self.set_retired(id);
        self.changes.retired = true;
    }

    pub(crate) fn set_retired(&mut self, id: u32) {
        let Some(key) = self.sources.get(id).map(|source| (source.tenant, source.key)) else { return };
        if self.by_key.get(&key) == Some(&id) {
            self.by_key.remove(&key);
        }
        self.sources.retired.insert(id);
    }
}
