//! The series of a head, indexed by label hash, by ref, and by position, which is the ordinal in
//! the label index. The labels themselves are stored in that index.

use hashbrown::{HashMap, HashTable};
use model::Labels;

use crate::blocks::Blocks;

const NONE: u32 = u32::MAX;
const REF_BLOCK_LEN: usize = 512;

/// An entry of the series table.
#[derive(Clone, Copy, Debug)]
struct Series {
    /// The low and high halves of `Labels::hash128`.
    hash: [u64; 2],
    series_ref: u64,
    source: u32,
    slot: u32,
    tenant: u32,
    evicted: bool,
    /// The size of the labels, up to the maximum of the type.
    label_bytes: u16,
}

/// All series of a head.
#[derive(Debug, Default)]
pub(crate) struct SeriesTable {
    series: Blocks<Series>,
    by_hash: HashTable<u32>,
    /// The position of each series by ref, in blocks keyed by `ref / REF_BLOCK_LEN`.
    by_ref: HashMap<usize, Box<[u32; REF_BLOCK_LEN]>>,
    n_active: usize,
    active_label_bytes: u64,
}

fn split_hash_into_u64_halves(hash: u128) -> [u64; 2] {
    [hash as u64, (hash >> 64) as u64]
}

fn series_table_hash(hash: [u64; 2], tenant: u32) -> u64 {
    (hash[0] ^ u64::from(tenant)).wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ hash[1]
}

impl SeriesTable {
    /// Creates an empty table with capacity for `series` active series.
    pub(crate) fn with_capacity(series: usize) -> Self {
        Self {
            by_hash: HashTable::with_capacity(series),
            ..Self::default()
        }
    }

    /// Adds a series. The caller must ensure that its ref and labels are new.
    pub(crate) fn insert(
        &mut self,
        series: (u32, &Labels),
        series_ref: u64,
        slot_id: (u32, u32),
        evicted: bool,
    ) -> u32 {
        let sid = self.insert_series_without_hash_index(series, series_ref, slot_id, evicted);
        self.add_series_to_hash_index(sid);
        sid
    }

    /// Adds a series to the hash table in which writers look it up, unless it is evicted. Calling
    /// this for many series in a loop of its own lets the cache misses overlap.
    #[inline]
    pub(crate) fn add_series_to_hash_index(&mut self, sid: u32) {
        let series = &self.series;
        let hash = |sid: &u32| series_table_hash(series[*sid].hash, series[*sid].tenant);
        if !series[sid].evicted {
            self.by_hash.insert_unique(hash(&sid), sid, hash);
            self.n_active += 1;
            self.active_label_bytes += u64::from(series[sid].label_bytes);
        }
    }

    /// Adds a series that writers cannot find by its labels yet. The caller must then call
    /// [`Self::add_series_to_hash_index`], as [`Self::insert`] does.
    pub(crate) fn insert_series_without_hash_index(
        &mut self,
        (tenant, labels): (u32, &Labels),
        series_ref: u64,
        (source, slot): (u32, u32),
        evicted: bool,
    ) -> u32 {
        let hash = split_hash_into_u64_halves(labels.hash128());
        let series = Series {
            hash,
            series_ref,
            source,
            slot,
            tenant,
            evicted,
            label_bytes: labels.as_bytes().len().try_into().unwrap_or(u16::MAX),
        };
        let sid = self.series.insert(series);
        let block = series_ref as usize / REF_BLOCK_LEN;
        let offset = series_ref as usize % REF_BLOCK_LEN;
        self.by_ref
            .entry(block)
            .or_insert_with(|| Box::new([NONE; REF_BLOCK_LEN]))[offset] = sid;
        sid
    }

    /// Finds the active series of `tenant` with label hash `hash` for which `has_same_labels` is
    /// true.
    pub(crate) fn find_by_hash(
        &self,
        tenant: u32,
        hash: u128,
        has_same_labels: impl Fn(u32) -> bool,
    ) -> Option<u32> {
        let hash = split_hash_into_u64_halves(hash);
        let is_match = |sid: &u32| {
            let series = &self.series[*sid];
            series.hash == hash && series.tenant == tenant && has_same_labels(*sid)
        };
        self.by_hash
            .find(series_table_hash(hash, tenant), is_match)
            .copied()
    }

    /// Returns the position of the active series with this ref.
    #[inline]
    pub(crate) fn find_active_by_ref(&self, series_ref: u64) -> Option<u32> {
        self.find_any_by_ref(series_ref)
            .filter(|sid| !self.series[*sid].evicted)
    }

    /// Returns the position of the series with this ref, even if it is evicted.
    #[inline]
    pub(crate) fn find_any_by_ref(&self, series_ref: u64) -> Option<u32> {
        let block = self
            .by_ref
            .get(&(usize::try_from(series_ref).ok()? / REF_BLOCK_LEN))?;
        Some(block[series_ref as usize % REF_BLOCK_LEN]).filter(|sid| *sid != NONE)
    }

    /// Returns the id of a series' source (the series of one target) and its slot (its index in
    /// that source).
    #[inline]
    pub(crate) fn series_location_in_head(&self, sid: u32) -> (u32, u32) {
        let series = &self.series[sid];
        (series.source, series.slot)
    }

    pub(crate) fn series_ref(&self, sid: u32) -> u64 {
        self.series[sid].series_ref
    }

    pub(crate) fn labels_hash128(&self, sid: u32) -> u128 {
        let hash = self.series[sid].hash;
        u128::from(hash[0]) | u128::from(hash[1]) << 64
    }

    pub(crate) fn tenant_number(&self, sid: u32) -> u32 {
        self.series[sid].tenant
    }

    pub(crate) fn is_evicted(&self, sid: u32) -> bool {
        self.series[sid].evicted
    }

    /// Evicts a series, so that writers no longer find it. Readers still find it by its position in
    /// the table.
    pub(crate) fn evict(&mut self, sid: u32) {
        let series = &mut self.series[sid];
        if series.evicted {
            return;
        }
        series.evicted = true;
        self.active_label_bytes -= u64::from(series.label_bytes);
        let hash = series.hash;
        let tenant = series.tenant;
        if let Ok(entry) = self
            .by_hash
            .find_entry(series_table_hash(hash, tenant), |other| *other == sid)
        {
            entry.remove();
        }
        self.n_active -= 1;
    }

    /// Removes an evicted series, so that its position can be reused.
    pub(crate) fn remove(&mut self, sid: u32) {
        let Some(series) = self.series.remove(sid) else {
            return;
        };
        debug_assert!(series.evicted, "only evicted series are removed");
        let series_ref = series.series_ref as usize;
        if let Some(block) = self.by_ref.get_mut(&(series_ref / REF_BLOCK_LEN)) {
            block[series_ref % REF_BLOCK_LEN] = NONE;
            if block.iter().all(|sid| *sid == NONE) {
                self.by_ref.remove(&(series_ref / REF_BLOCK_LEN));
            }
        }
    }

    /// Releases the memory of removed series where that is cheap.
    pub(crate) fn release_unused_memory(&mut self) {
        self.series.free_empty_blocks();
        if self.by_hash.capacity() > 1024 && self.by_hash.capacity() / 4 > self.by_hash.len() {
            let table = &self.series;
            self.by_hash.shrink_to_fit(|sid| {
                let series = &table[*sid];
                series_table_hash(series.hash, series.tenant)
            });
        }
    }

    /// Returns the number of series, including evicted ones.
    pub(crate) fn len(&self) -> usize {
        self.series.len()
    }

    /// Returns the number of series that accept samples.
    pub(crate) fn active_series_count(&self) -> usize {
        self.n_active
    }

    /// Returns the size of the labels of the series that accept samples.
    pub(crate) fn active_label_bytes(&self) -> u64 {
        self.active_label_bytes
    }

    /// Returns the memory use in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        let blocks = self.by_ref.len() * REF_BLOCK_LEN * 4 + self.by_ref.capacity() * 17;
        self.series.memory_bytes() + self.by_hash.capacity() * 5 + blocks
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn series_table_finds_series_until_they_are_evicted() {
        let mut table = SeriesTable::default();
        let labels = |i: u64| Labels::from_pairs([("i", i.to_string())]).unwrap();
        for i in 0..2_000u64 {
            table.insert((0, &labels(i)), i + 1, (7, i as u32), false);
        }

        for i in 0..2_000u64 {
            let hash = labels(i).hash128();
            let sid = table.find_by_hash(0, hash, |_| true).unwrap();
            assert_eq!(table.find_active_by_ref(i + 1), Some(sid));
            assert_eq!(table.series_location_in_head(sid), (7, i as u32));
            assert_eq!(table.labels_hash128(sid), hash);
            assert_eq!(table.find_by_hash(1, hash, |_| true), None);
            assert_eq!(table.find_by_hash(0, hash, |_| false), None);
        }

        table.evict(5);
        assert_eq!(
            (
                table.find_by_hash(0, labels(5).hash128(), |_| true),
                table.find_active_by_ref(6)
            ),
            (None, None)
        );
        assert_eq!(table.active_series_count(), 1_999);
        assert_eq!(table.find_any_by_ref(6), Some(5));
        table.remove(5);
        assert_eq!(table.find_any_by_ref(6), None);
        assert_eq!(table.find_active_by_ref(u64::MAX), None);
    }
}
