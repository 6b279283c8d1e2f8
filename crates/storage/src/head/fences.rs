//! Fencing of scrape writes: records, for each bucket of scrape targets, the epochs of the nodes
//! that most recently took over scraping it and the times at which they did.
//!
//! A frozen or partitioned scraper may write long after another has taken over its targets. Its
//! writes are rejected from the time at which the new owner began; scrapes that were due earlier
//! are still accepted.

use std::collections::BTreeMap;

use model::seam::{Fence, FencingToken};

/// The number of ownership changes that are kept per bucket of scrape targets. Beyond this limit,
/// the oldest fences are merged.
const MAX_FENCES_PER_BUCKET: usize = 4;

/// The fences of a shard, which reject scrapes by the former owners of a bucket of targets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Fences {
    /// For each bucket, the epoch and start time in ms of each owner, ascending by epoch.
    buckets: BTreeMap<u16, Vec<(u64, i64)>>,
}

impl Fences {
    /// Returns whether the scrape that carries the fencing `token` must be rejected, because a
    /// newer owner had taken over its bucket of targets by the time it was due.
    pub(crate) fn is_fencing_token_outdated(&self, token: &FencingToken) -> bool {
        let fences = self.buckets.get(&token.bucket);
        fences
            .into_iter()
            .flatten()
            .any(|(epoch, from)| *epoch > token.epoch && token.due >= *from)
    }

    /// Returns whether `fence` or a stricter one is already recorded.
    pub(crate) fn contains_scrape_fence(&self, fence: &Fence) -> bool {
        let is_fenced = |bucket: &u16| {
            let fences = self.buckets.get(bucket);
            fences
                .into_iter()
                .flatten()
                .any(|(epoch, from)| *epoch == fence.epoch && *from <= fence.from)
        };
        fence.buckets.iter().all(is_fenced)
    }

    /// Adds a `fence` against scrapes by former target owners. If one with the same epoch exists,
    /// the earlier start time is kept.
    pub(crate) fn add_scrape_fence(&mut self, fence: &Fence) {
        for bucket in &fence.buckets {
            let fences = self.buckets.entry(*bucket).or_default();
            match fences.binary_search_by_key(&fence.epoch, |(epoch, _)| *epoch) {
                Ok(at) => fences[at].1 = fences[at].1.min(fence.from),
                Err(at) => fences.insert(at, (fence.epoch, fence.from)),
            }
            while fences.len() > MAX_FENCES_PER_BUCKET {
                let (_, from) = fences.remove(0);
                fences[0].1 = fences[0].1.min(from);
            }
        }
    }

    /// Returns the bucket, epoch and start time of each fence, ascending.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (u16, u64, i64)> + '_ {
        self.buckets.iter().flat_map(|(bucket, fences)| {
            fences.iter().map(|(epoch, from)| (*bucket, *epoch, *from))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn example_scrape_ownership_fence(epoch: u64, from: i64) -> Fence {
        Fence {
            buckets: vec![7],
            epoch,
            from,
        }
    }

    fn is_scrape_rejected(fences: &Fences, epoch: u64, due: i64) -> bool {
        fences.is_fencing_token_outdated(&FencingToken {
            bucket: 7,
            epoch,
            due,
        })
    }

    #[test]
    fn former_scraper_of_a_target_may_write_only_scrapes_due_before_the_takeover() {
        let mut fences = Fences::default();
        assert!(!is_scrape_rejected(&fences, 0, 1000));
        fences.add_scrape_fence(&example_scrape_ownership_fence(5, 100));
        assert!(
            is_scrape_rejected(&fences, 4, 100)
                && !is_scrape_rejected(&fences, 4, 99)
                && !is_scrape_rejected(&fences, 5, 100)
        );
        assert!(
            !fences.is_fencing_token_outdated(&FencingToken {
                bucket: 8,
                epoch: 0,
                due: 1000
            }),
            "another bucket"
        );
        // A scraper whose epoch is below those of both fences is rejected from the start time of
        // the earlier fence.
        fences.add_scrape_fence(&example_scrape_ownership_fence(9, 200));
        assert!(
            is_scrape_rejected(&fences, 4, 150)
                && !is_scrape_rejected(&fences, 5, 150)
                && is_scrape_rejected(&fences, 5, 200)
        );
    }

    #[test]
    fn former_scrape_owners_stay_rejected_when_fences_are_added_or_merged() {
        let mut fences = Fences::default();
        fences.add_scrape_fence(&example_scrape_ownership_fence(5, 100));
        assert!(
            fences.contains_scrape_fence(&example_scrape_ownership_fence(5, 100))
                && fences.contains_scrape_fence(&example_scrape_ownership_fence(5, 120))
                && !fences.contains_scrape_fence(&example_scrape_ownership_fence(5, 90))
        );
        assert!(
            !fences.contains_scrape_fence(&example_scrape_ownership_fence(6, 120))
                && !fences.contains_scrape_fence(&Fence {
                    buckets: vec![7, 8],
                    ..example_scrape_ownership_fence(5, 100)
                })
        );
        fences.add_scrape_fence(&example_scrape_ownership_fence(5, 120));
        assert!(is_scrape_rejected(&fences, 4, 100));
        for epoch in 6..20 {
            fences.add_scrape_fence(&example_scrape_ownership_fence(epoch, epoch as i64 * 100));
        }
        assert_eq!(fences.iter().count(), MAX_FENCES_PER_BUCKET);
        assert!(
            is_scrape_rejected(&fences, 4, 100),
            "an old owner stays fenced after any number of ownership changes"
        );
        assert!(
            !is_scrape_rejected(&fences, 19, i64::MAX)
                && is_scrape_rejected(&fences, 18, 1900)
                && !is_scrape_rejected(&fences, 18, 1899)
        );
    }
}
