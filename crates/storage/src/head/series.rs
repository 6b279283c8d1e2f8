//! The series of a head: found by hash of labels, by ref, and by position, which is the ordinal in the label index. The
//! labels themselves stand in the index.

use hashbrown::{HashMap, HashTable};
use model::Labels;

use crate::blocks::Blocks;

const NONE: u32 = u32::MAX;
const BLOCK: usize = 512;

/// One series.
#[derive(Clone, Copy, Debug)]
struct Series {
    /// `Labels::hash128`, in halves.
    hash: [u64; 2],
    reference: u64,
    source: u32,
    slot: u32,
    tenant: u32,
    evicted: bool,
}

/// All series of a head.
#[derive(Debug, Default)]
pub(crate) struct SeriesTable {
    all: Blocks<Series>,
    by_hash: HashTable<u32>,
    /// By `ref / BLOCK`.
    by_ref: HashMap<usize, Box<[u32; BLOCK]>>,
    active: usize,
}

fn halves(hash: u128) -> [u64; 2] {
    [hash as u64, (hash >> 64) as u64]
}

fn table_hash(hash: [u64; 2], tenant: u32) -> u64 {
    (hash[0] ^ u64::from(tenant)).wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ hash[1]
}

impl SeriesTable {
    /// An empty table with room for that many active series.
    pub(crate) fn with_capacity(series: usize) -> Self {
        Self { by_hash: HashTable::with_capacity(series), ..Self::default() }
    }

    /// Adds a series; the caller knows that ref and labels are new.
    pub(crate) fn insert(
        &mut self,
        series: (u32, &Labels),
        reference: u64,
        place: (u32, u32),
        evicted: bool,
    ) -> u32 {
        let sid = self.insert_inactive(series, reference, place, evicted);
        self.activate(sid);
        sid
    }

    /// Lets writers find a series, unless it is evicted. In a loop of its own, the cache misses of this overlap.
    #[inline]
    pub(crate) fn activate(&mut self, sid: u32) {
        let all = &self.all;
        let hash = |sid: &u32| table_hash(all[*sid].hash, all[*sid].tenant);
        if !all[sid].evicted {
            self.by_hash.insert_unique(hash(&sid), sid, hash);
            self.active += 1;
        }
    }

    /// The first half of [`Self::insert`]; [`Self::activate`] must follow.
    pub(crate) fn insert_inactive(
        &mut self,
        (tenant, labels): (u32, &Labels),
        reference: u64,
        (source, slot): (u32, u32),
        evicted: bool,
    ) -> u32 {
        let hash = halves(labels.hash128());
        let series = Series { hash, reference, source, slot, tenant, evicted };
        let sid = self.all.insert(series);
        let (block, at) = (reference as usize / BLOCK, reference as usize % BLOCK);
        self.by_ref.entry(block).or_insert_with(|| Box::new([NONE; BLOCK]))[at] = sid;
        sid
    }

    /// The active series of `tenant` with that hash of labels, if `same` says that its labels are the right ones.
    pub(crate) fn find(&self, tenant: u32, hash: u128, same: impl Fn(u32) -> bool) -> Option<u32> {
        let hash = halves(hash);
        let is_it = |sid: &u32| {
            let series = &self.all[*sid];
            series.hash == hash && series.tenant == tenant && same(*sid)
        };
        self.by_hash.find(table_hash(hash, tenant), is_it).copied()
    }

    /// The active series of that ref.
    #[inline]
    pub(crate) fn by_ref(&self, reference: u64) -> Option<u32> {
        self.by_any_ref(reference).filter(|sid| !self.all[*sid].evicted)
    }

    /// The series of that ref, evicted or not.
    #[inline]
    pub(crate) fn by_any_ref(&self, reference: u64) -> Option<u32> {
        let block = self.by_ref.get(&(usize::try_from(reference).ok()? / BLOCK))?;
        Some(block[reference as usize % BLOCK]).filter(|sid| *sid != NONE)
    }

    /// Source and slot.
    #[inline]
    pub(crate) fn place(&self, sid: u32) -> (u32, u32) {
        let series = &self.all[sid];
        (series.source, series.slot)
    }

    pub(crate) fn reference(&self, sid: u32) -> u64 {
        self.all[sid].reference
    }

    pub(crate) fn hash128(&self, sid: u32) -> u128 {
        let hash = self.all[sid].hash;
        u128::from(hash[0]) | u128::from(hash[1]) << 64
    }

    pub(crate) fn tenant(&self, sid: u32) -> u32 {
        self.all[sid].tenant
    }

    pub(crate) fn is_evicted(&self, sid: u32) -> bool {
        self.all[sid].evicted
    }

    /// Makes a series unknown to writers; readers still find it by position.
    pub(crate) fn evict(&mut self, sid: u32) {
        let series = &mut self.all[sid];
        if series.evicted {
            return;
        }
        series.evicted = true;
        let (hash, tenant) = (series.hash, series.tenant);
        if let Ok(entry) = self.by_hash.find_entry(table_hash(hash, tenant), |other| *other == sid) {
            entry.remove();
        }
        self.active -= 1;
    }

    /// Takes an evicted series out; its position is given to another.
    pub(crate) fn remove(&mut self, sid: u32) {
        let Some(series) = self.all.remove(sid) else { return };
        debug_assert!(series.evicted, "only evicted series are removed");
        let reference = series.reference as usize;
        if let Some(block) = self.by_ref.get_mut(&(reference / BLOCK)) {
            block[reference % BLOCK] = NONE;
            if block.iter().all(|sid| *sid == NONE) {
                self.by_ref.remove(&(reference / BLOCK));
            }
        }
    }

    /// Gives back the memory of series that were removed, as far as that is cheap.
    pub(crate) fn shrink(&mut self) {
        self.all.tidy();
        if self.by_hash.capacity() > 1024 && self.by_hash.capacity() / 4 > self.by_hash.len() {
            let all = &self.all;
            self.by_hash.shrink_to_fit(|sid| {
                let series = &all[*sid];
                table_hash(series.hash, series.tenant)
            });
        }
    }

    /// Series, evicted ones included.
    pub(crate) fn len(&self) -> usize {
        self.all.len()
    }

    /// Series that take samples.
    pub(crate) fn n_active(&self) -> usize {
        self.active
    }

    /// Bytes of memory in use.
    pub(crate) fn memory(&self) -> usize {
        let blocks = self.by_ref.len() * BLOCK * 4 + self.by_ref.capacity() * 17;
        self.all.memory() + self.by_hash.capacity() * 5 + blocks
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn series_are_found_until_they_are_evicted() {
        let mut table = SeriesTable::default();
        let labels = |i: u64| Labels::from_pairs([("i", i.to_string())]).unwrap();
        for i in 0..2_000u64 {
            table.insert((0, &labels(i)), i + 1, (7, i as u32), false);
        }
        for i in 0..2_000u64 {
            let hash = labels(i).hash128();
            let sid = table.find(0, hash, |_| true).unwrap();
            assert_eq!(table.by_ref(i + 1), Some(sid));
            assert_eq!(table.place(sid), (7, i as u32));
            assert_eq!(table.hash128(sid), hash);
            assert_eq!(table.find(1, hash, |_| true), None);
            assert_eq!(table.find(0, hash, |_| false), None);
        }
        table.evict(5);
        assert_eq!((table.find(0, labels(5).hash128(), |_| true), table.by_ref(6)), (None, None));
        assert_eq!(table.n_active(), 1_999);
        assert_eq!(table.by_any_ref(6), Some(5));
        table.remove(5);
        assert_eq!(table.by_any_ref(6), None);
        assert_eq!(table.by_ref(u64::MAX), None);
    }
}
