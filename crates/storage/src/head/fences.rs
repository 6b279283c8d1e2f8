//! Fences for scrapers: for each bucket of targets, the newest owners and the times at which they took over.
//!
//! A frozen or partitioned scraper may write long after another has taken over its targets. Its writes are rejected from the
//! time at which the new owner began; scrapes that were due earlier are still accepted.

use std::collections::BTreeMap;

use model::seam::{Fence, FencingToken};

/// Changes of a bucket's owner that are told apart. With more of them the oldest ones count as one.
const KEPT: usize = 4;

/// The fences of a shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Fences {
    /// By bucket: epoch of an owner and its first moment, ms, ascending by epoch.
    buckets: BTreeMap<u16, Vec<(u64, i64)>>,
}

impl Fences {
    /// Whether another owner has what `token` is for.
    pub(crate) fn refuses(&self, token: &FencingToken) -> bool {
        let fences = self.buckets.get(&token.bucket);
        fences.into_iter().flatten().any(|(epoch, from)| *epoch > token.epoch && token.due >= *from)
    }

    /// Whether `fence` is there, or a stricter one.
    pub(crate) fn has(&self, fence: &Fence) -> bool {
        let is_there = |bucket: &u16| {
            let fences = self.buckets.get(bucket);
            fences.into_iter().flatten().any(|(epoch, from)| *epoch == fence.epoch && *from <= fence.from)
        };
        fence.buckets.iter().all(is_there)
    }

    /// Adds `fence`; one of the same epoch never becomes weaker.
    pub(crate) fn add(&mut self, fence: &Fence) {
        for bucket in &fence.buckets {
            let fences = self.buckets.entry(*bucket).or_default();
            match fences.binary_search_by_key(&fence.epoch, |(epoch, _)| *epoch) {
                Ok(at) => fences[at].1 = fences[at].1.min(fence.from),
                Err(at) => fences.insert(at, (fence.epoch, fence.from)),
            }
            while fences.len() > KEPT {
                let (_, from) = fences.remove(0);
                fences[0].1 = fences[0].1.min(from);
            }
        }
    }

    /// Bucket, epoch and first moment of each, ascending.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (u16, u64, i64)> + '_ {
        self.buckets.iter().flat_map(|(bucket, of)| of.iter().map(|(epoch, from)| (*bucket, *epoch, *from)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fence(epoch: u64, from: i64) -> Fence {
        Fence { buckets: vec![7], epoch, from }
    }

    fn refuses(fences: &Fences, epoch: u64, due: i64) -> bool {
        fences.refuses(&FencingToken { bucket: 7, epoch, due })
    }

    #[test]
    fn older_owners_may_write_what_was_due_before() {
        let mut fences = Fences::default();
        assert!(!refuses(&fences, 0, 1000));
        fences.add(&fence(5, 100));
        assert!(refuses(&fences, 4, 100) && !refuses(&fences, 4, 99) && !refuses(&fences, 5, 100));
        assert!(!fences.refuses(&FencingToken { bucket: 8, epoch: 0, due: 1000 }), "another bucket");
        // Who was before both may not write in the time of the first.
        fences.add(&fence(9, 200));
        assert!(refuses(&fences, 4, 150) && !refuses(&fences, 5, 150) && refuses(&fences, 5, 200));
    }

    #[test]
    fn fences_never_become_weaker() {
        let mut fences = Fences::default();
        fences.add(&fence(5, 100));
        assert!(fences.has(&fence(5, 100)) && fences.has(&fence(5, 120)) && !fences.has(&fence(5, 90)));
        assert!(!fences.has(&fence(6, 120)) && !fences.has(&Fence { buckets: vec![7, 8], ..fence(5, 100) }));
        fences.add(&fence(5, 120));
        assert!(refuses(&fences, 4, 100));
        for epoch in 6..20 {
            fences.add(&fence(epoch, epoch as i64 * 100));
        }
        assert_eq!(fences.iter().count(), KEPT);
        assert!(refuses(&fences, 4, 100), "however many owners there were since");
        assert!(!refuses(&fences, 19, i64::MAX) && refuses(&fences, 18, 1900) && !refuses(&fences, 18, 1899));
    }
}
