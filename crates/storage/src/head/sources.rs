//! The sources of a head by id; a source is the set of series of one scrape target. Ids are never
//! reused, because the stored data of past days identifies a series by its source and its index
//! (slot) in it.
//!
//! A log entry *retires* a source whose series are all evicted: no later entry refers to it, and a
//! target that returns gets a new source. Each replica removes a retired source once its series
//! have left that replica's memory.

use std::collections::BTreeSet;
use std::ops::{Index, IndexMut};

use hashbrown::HashMap;

use super::Head;
use super::source::{NO_SERIES, Source};

#[derive(Debug, Default)]
pub(crate) struct Sources {
    by_id: HashMap<u32, Box<Source>>,
    /// The ids of the scrape sources in sorted order, so that all replicas iterate over them in the
    /// same order.
    ids: BTreeSet<u32>,
    /// The id for the next scrape source, which is greater than every id ever used.
    pub(crate) next_id: u32,
    /// The ids of the scrape sources that are retired (no later log entry refers to them) but not
    /// yet removed from memory.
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

    /// Returns whether the scrape source `id` exists and is not retired, so that log entries may
    /// still refer to it.
    pub(crate) fn exists_and_is_not_retired(&self, id: u32) -> bool {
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

    /// Returns the ids of the scrape sources in ascending order.
    pub(crate) fn sorted_ids(&self) -> Vec<u32> {
        self.ids.iter().copied().collect()
    }

    /// Iterates over the scrape sources with their ids, in ascending order.
    pub(crate) fn iter_with_ids(&self) -> impl Iterator<Item = (u32, &Source)> {
        self.ids.iter().map(|id| (*id, &self[*id]))
    }

    /// Iterates over the scrape sources in ascending order of id.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Source> {
        self.iter_with_ids().map(|(_, source)| source)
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
    /// Returns whether all series of this scrape source have left memory.
    pub(crate) fn has_no_series_in_memory(&self) -> bool {
        self.slots.iter().all(|slot| slot.series == NO_SERIES)
    }
}

impl Head {
    /// Retires a scrape source (the series of one target) whose series are all evicted, so that no
    /// log entry after `index` refers to it. Does nothing if it has gained a series since the
    /// leader chose to retire it.
    pub(crate) fn retire_target_if_all_series_evicted(&mut self, id: u32, index: u64) {
        let has_ended = |sid: u32| sid == NO_SERIES || self.series.is_evicted(sid);
        if !self.sources.exists_and_is_not_retired(id)
            || !self.sources[id]
                .slots
                .iter()
                .all(|slot| has_ended(slot.series))
        {
            return;
        }

        self.close_open_sample_tile(id, index);
        for slot in &mut self.sources[id].slots {
            self.targets
                .release_target_ownership_of_series(std::mem::take(&mut slot.target));
        }
        self.mark_scrape_source_retired(id);
        self.changes.retired = true;
    }

    pub(crate) fn mark_scrape_source_retired(&mut self, id: u32) {
        let Some(key) = self
            .sources
            .get(id)
            .map(|source| (source.tenant, source.key))
        else {
            return;
        };
        if self.source_by_key.get(&key) == Some(&id) {
            self.source_by_key.remove(&key);
        }
        self.sources.retired.insert(id);
    }
}
