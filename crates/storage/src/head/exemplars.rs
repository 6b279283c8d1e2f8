//! The exemplars of a shard, in arrival order.
//!
//! Replicas must agree on whether an exemplar is new, a duplicate or out of order (by the rules of upstream's
//! `tsdb/exemplar.go`), so that is decided from the tenant's last [`WINDOW`], regardless of a node's memory. Which exemplars
//! queries see is local to each node: all shards share one limit, and at that limit the source with the most exemplars drops
//! its oldest, so that a busy target does not evict those of others.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use hashbrown::HashMap;
use model::{Exemplar, TimeRange};

/// How many of a tenant's newest exemplars decide what becomes of the next.
pub(crate) const WINDOW: u64 = 16 << 10;

/// The exemplars that the shards of a node may keep for queries.
#[derive(Debug)]
pub(crate) struct Budget {
    max: AtomicUsize,
    used: AtomicUsize,
    shards: AtomicUsize,
}

impl Budget {
    pub(crate) fn new(max: usize) -> Arc<Self> {
        Arc::new(Self { max: AtomicUsize::new(max), used: AtomicUsize::new(0), shards: AtomicUsize::new(0) })
    }

    /// Sets the number from now on; shards that have too many give them up with the next ones and in the background.
    pub(crate) fn set_max(&self, max: usize) {
        self.max.store(max, Ordering::Relaxed);
    }

    /// Whether a shard that keeps `own` is to give some up: too many are kept, and it has more than an equal share.
    fn is_over(&self, own: usize) -> bool {
        let (max, used) = (self.max.load(Ordering::Relaxed), self.used.load(Ordering::Relaxed));
        used > max && own > max / self.shards.load(Ordering::Relaxed).max(1)
    }
}

/// An exemplar with its number (counted over the tenant's exemplars) and its series.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct NumberedExemplar {
    pub(crate) number: u64,
    pub(crate) reference: u64,
    pub(crate) exemplar: Exemplar,
}

/// What becomes of an exemplar.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ExemplarDecision {
    /// It is new.
    New,
    /// It is there already.
    Repeated,
    /// Its series has a newer one.
    OutOfOrder,
}

/// Tenant and source.
type Owner = (u32, u32);

/// The exemplars of all tenants.
#[derive(Debug)]
pub(crate) struct Exemplars {
    tenants: BTreeMap<u32, OfTenant>,
    /// Numbers of those that queries see, ascending.
    seen: HashMap<Owner, VecDeque<u64>>,
    /// The same owners by how many they have.
    by_size: BTreeSet<(usize, Owner)>,
    n_seen: usize,
    /// Removed since the last flush: tenant and number.
    removed: Vec<(u32, u64)>,
    budget: Arc<Budget>,
}

#[derive(Debug, Default)]
struct OfTenant {
    next: u64,
    all: BTreeMap<u64, Kept>,
    /// Numbers by series, ascending; also in time.
    by_series: HashMap<u64, VecDeque<u64>>,
}

#[derive(Debug)]
struct Kept {
    numbered: NumberedExemplar,
    seen: bool,
}

impl OfTenant {
    fn remove(&mut self, number: u64) {
        let Some(kept) = self.all.remove(&number) else { return };
        let reference = kept.numbered.reference;
        if let Some(numbers) = self.by_series.get_mut(&reference) {
            if let Ok(at) = numbers.binary_search(&number) {
                numbers.remove(at);
            }
            if numbers.is_empty() {
                self.by_series.remove(&reference);
            }
        }
    }

    /// The first number that decides anything.
    fn window(&self) -> u64 {
        self.next.saturating_sub(WINDOW)
    }
}

impl Default for Exemplars {
    fn default() -> Self {
        Self::new(Budget::new(usize::MAX))
    }
}

impl Drop for Exemplars {
    fn drop(&mut self) {
        self.budget.used.fetch_sub(self.n_seen, Ordering::Relaxed);
        self.budget.shards.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Exemplars {
    pub(crate) fn new(budget: Arc<Budget>) -> Self {
        budget.shards.fetch_add(1, Ordering::Relaxed);
        let (tenants, seen, by_size) = (BTreeMap::new(), HashMap::new(), BTreeSet::new());
        Self { tenants, seen, by_size, n_seen: 0, removed: Vec::new(), budget }
    }

    /// What would become of `exemplar` of series `reference`: repeated when the series has the same, out of order when
    /// its newest comes later by (time, value, labels).
    pub(crate) fn judge(&self, tenant: u32, reference: u64, exemplar: &Exemplar) -> ExemplarDecision {
        let Some(of_tenant) = self.tenants.get(&tenant) else { return ExemplarDecision::New };
        let Some(numbers) = of_tenant.by_series.get(&reference) else { return ExemplarDecision::New };
        let first = of_tenant.window();
        let newest_first = || {
            let in_window = numbers.iter().rev().take_while(move |number| **number >= first);
            in_window.filter_map(|number| of_tenant.all.get(number)).map(|kept| &kept.numbered.exemplar)
        };
        let same = |other: &Exemplar| {
            other.timestamp == exemplar.timestamp
                && other.value.to_bits() == exemplar.value.to_bits()
                && other.labels == exemplar.labels
        };
        if newest_first().take_while(|other| other.timestamp >= exemplar.timestamp).any(same) {
            return ExemplarDecision::Repeated;
        }
        let Some(newest) = newest_first().next() else { return ExemplarDecision::New };
        let is_older = exemplar.timestamp < newest.timestamp
            || exemplar.timestamp == newest.timestamp
                && (exemplar.value < newest.value
                    || exemplar.value == newest.value && exemplar.labels < newest.labels);
        if is_older { ExemplarDecision::OutOfOrder } else { ExemplarDecision::New }
    }

    /// Adds a new exemplar of a series of `source` and gives its number.
    pub(crate) fn push(&mut self, tenant: u32, source: u32, reference: u64, exemplar: Exemplar) -> u64 {
        let number = self.tenants.entry(tenant).or_default().next;
        self.add((tenant, source), NumberedExemplar { number, reference, exemplar });
        number
    }

    fn add(&mut self, owner: Owner, numbered: NumberedExemplar) {
        let of_tenant = self.tenants.entry(owner.0).or_default();
        let number = numbered.number;
        of_tenant.next = number + 1;
        of_tenant.by_series.entry(numbered.reference).or_default().push_back(number);
        of_tenant.all.insert(number, Kept { numbered, seen: true });
        // What nobody sees and decides nothing any more goes.
        let left = of_tenant.window().checked_sub(1);
        if let Some(left) = left.filter(|left| of_tenant.all.get(left).is_some_and(|kept| !kept.seen)) {
            of_tenant.remove(left);
            self.removed.push((owner.0, left));
        }
        self.resize(owner, |numbers| numbers.push_back(number));
        self.n_seen += 1;
        self.budget.used.fetch_add(1, Ordering::Relaxed);
        self.trim();
    }

    /// Gives up exemplars while the shard keeps too many: the oldest of whichever source has the most.
    pub(crate) fn trim(&mut self) {
        while self.budget.is_over(self.n_seen) {
            let Some((_, owner)) = self.by_size.last().copied() else { return };
            let mut oldest = None;
            self.resize(owner, |numbers| oldest = numbers.pop_front());
            self.n_seen -= 1;
            self.budget.used.fetch_sub(1, Ordering::Relaxed);
            let (Some(number), Some(of_tenant)) = (oldest, self.tenants.get_mut(&owner.0)) else { continue };
            if number < of_tenant.window() {
                of_tenant.remove(number);
                self.removed.push((owner.0, number));
            } else if let Some(kept) = of_tenant.all.get_mut(&number) {
                kept.seen = false;
            }
        }
    }

    fn resize(&mut self, owner: Owner, change: impl FnOnce(&mut VecDeque<u64>)) {
        let numbers = self.seen.entry(owner).or_default();
        self.by_size.remove(&(numbers.len(), owner));
        change(numbers);
        if numbers.is_empty() {
            self.seen.remove(&owner);
        } else {
            self.by_size.insert((numbers.len(), owner));
        }
    }

    /// The exemplar with that number, if it is still kept.
    pub(crate) fn get(&self, tenant: u32, number: u64) -> Option<&NumberedExemplar> {
        self.tenants.get(&tenant)?.all.get(&number).map(|kept| &kept.numbered)
    }

    /// The exemplars of `tenant` with timestamps in `range`, in the order in which they came.
    pub(crate) fn in_range(&self, tenant: u32, range: TimeRange) -> impl Iterator<Item = &NumberedExemplar> {
        let all = self.tenants.get(&tenant).into_iter().flat_map(|of_tenant| of_tenant.all.values());
        let seen = all.filter(|kept| kept.seen).map(|kept| &kept.numbered);
        seen.filter(move |numbered| range.contains(numbered.exemplar.timestamp))
    }

    /// Takes what was removed since the last time: tenant and number.
    pub(crate) fn take_removed(&mut self) -> Vec<(u32, u64)> {
        std::mem::take(&mut self.removed)
    }

    /// After a flush failed: what [`Self::take_removed`] gave is still stored.
    pub(crate) fn put_removed(&mut self, removed: Vec<(u32, u64)>) {
        self.removed.extend(removed);
    }

    /// For loading: all exemplars of a tenant, in any order, each with the source of its series.
    pub(crate) fn load(&mut self, tenant: u32, mut all: Vec<(u32, NumberedExemplar)>) {
        all.sort_by_key(|(_, numbered)| numbered.number);
        for (source, numbered) in all {
            self.add((tenant, source), numbered);
        }
    }

    /// Bytes of memory in use, roughly.
    pub(crate) fn memory(&self) -> usize {
        let of_tenant = |of_tenant: &OfTenant| {
            let one = |kept: &Kept| size_of::<Kept>() + kept.numbered.exemplar.labels.as_bytes().len() + 40;
            of_tenant.all.values().map(one).sum::<usize>() + of_tenant.by_series.capacity() * 48
        };
        self.tenants.values().map(of_tenant).sum()
    }
}

#[cfg(test)]
mod tests {
    use model::Labels;

    use super::*;

    fn exemplar(timestamp: i64, value: f64, id: &str) -> Exemplar {
        Exemplar { labels: Labels::from_pairs([("id", id)]).unwrap(), value, timestamp }
    }

    fn times(all: &Exemplars, tenant: u32) -> Vec<i64> {
        all.in_range(tenant, TimeRange::ALL).map(|n| n.exemplar.timestamp).collect()
    }

    #[test]
    fn repeated_and_older_ones_are_told() {
        let mut all = Exemplars::default();
        let first = exemplar(10, 1.0, "a");
        assert_eq!(all.judge(0, 7, &first), ExemplarDecision::New);
        all.push(0, 1, 7, first.clone());
        all.push(0, 1, 7, exemplar(20, 5.0, "b"));
        assert_eq!(all.judge(0, 7, &first), ExemplarDecision::Repeated, "also an older one");
        assert_eq!(all.judge(0, 7, &exemplar(20, 5.0, "b")), ExemplarDecision::Repeated);
        assert_eq!(all.judge(0, 7, &exemplar(10, 2.0, "a")), ExemplarDecision::OutOfOrder);
        assert_eq!(all.judge(0, 7, &exemplar(20, 4.0, "b")), ExemplarDecision::OutOfOrder);
        assert_eq!(all.judge(0, 7, &exemplar(20, 5.0, "a")), ExemplarDecision::OutOfOrder);
        assert_eq!(all.judge(0, 7, &exemplar(20, 6.0, "a")), ExemplarDecision::New);
        assert_eq!(all.judge(0, 8, &first), ExemplarDecision::New, "of another series");
        assert_eq!(all.judge(1, 7, &first), ExemplarDecision::New, "of another tenant");
    }

    /// Replicas must judge alike, however many exemplars each of them keeps.
    #[test]
    fn the_judgement_does_not_depend_on_the_budget() {
        let budgets = [0, 10, 20_000, usize::MAX].map(Budget::new);
        let mut all = budgets.map(Exemplars::new);
        for i in 0..WINDOW as i64 * 2 {
            let (reference, next) = ((i % 7) as u64, exemplar(i / 3, 0.0, "x"));
            let judged: Vec<ExemplarDecision> = all.iter().map(|e| e.judge(0, reference, &next)).collect();
            assert!(judged.iter().all(|j| *j == judged[0]), "{i}: {judged:?}");
            if judged[0] == ExemplarDecision::New {
                for e in &mut all {
                    e.push(0, 1, reference, next.clone());
                }
            }
        }
        // Series 99 came before the window: nobody knows its exemplar any more.
        let old = exemplar(i64::MAX, 0.0, "x");
        let mut all = [0, usize::MAX].map(|max| Exemplars::new(Budget::new(max)));
        for e in &mut all {
            e.push(0, 1, 99, old.clone());
            for i in 0..WINDOW as i64 {
                e.push(0, 1, 1, exemplar(i, 0.0, "x"));
            }
            assert_eq!(e.judge(0, 99, &exemplar(5, 0.0, "x")), ExemplarDecision::New);
        }
        assert_eq!(times(&all[1], 0).len() as u64, WINDOW + 1, "but it is still seen where there is room");
        assert_eq!(times(&all[0], 0).len(), 0);
    }

    #[test]
    fn a_busy_source_gives_way_to_quiet_ones() {
        let budget = Budget::new(100);
        let mut all = Exemplars::new(Arc::clone(&budget));
        all.push(0, 1, 1, exemplar(0, 0.0, "quiet"));
        for i in 1..1000 {
            all.push(0, 2, 2, exemplar(i, 0.0, "busy"));
        }
        let left = times(&all, 0);
        assert_eq!((left.len(), left[0], left[1]), (100, 0, 901));
        // Another shard: the two share the number, and each is sure of half.
        let mut other = Exemplars::new(Arc::clone(&budget));
        for i in 0..60 {
            other.push(0, 1, 1, exemplar(i, 0.0, "x"));
        }
        all.trim();
        other.trim();
        assert_eq!((times(&all, 0).len(), times(&other, 0).len()), (50, 50));
        budget.set_max(10);
        all.trim();
        other.trim();
        assert_eq!((times(&all, 0).len(), times(&other, 0).len()), (5, 5));
        drop(other);
        for i in 0..9 {
            all.push(0, 1, 1, exemplar(2000 + i, 0.0, "x"));
        }
        assert_eq!(times(&all, 0).len(), 10);
    }

    #[test]
    fn what_is_loaded_is_what_was_there() {
        let mut all = Exemplars::default();
        for i in 0..WINDOW as i64 + 3 {
            all.push(0, 0, u64::from(i >= 2), exemplar(i, 0.0, "x"));
        }
        let mut stored: Vec<(u32, NumberedExemplar)> =
            all.in_range(0, TimeRange::ALL).map(|n| (0, n.clone())).collect();
        stored.reverse();
        let mut loaded = Exemplars::default();
        loaded.load(0, stored);
        assert_eq!(times(&loaded, 0), times(&all, 0));
        assert_eq!(loaded.push(0, 0, 9, exemplar(1, 1.0, "y")), WINDOW + 3);
        assert_eq!(
            loaded.judge(0, 0, &exemplar(-5, 0.0, "x")),
            ExemplarDecision::New,
            "none of that series decides"
        );
    }
}
