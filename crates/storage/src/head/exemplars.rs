//! The exemplars of a shard, in arrival order.
//!
//! Replicas must agree on whether an exemplar is new, a duplicate or out of order (by the rules of
//! upstream's `tsdb/exemplar.go`), so that is decided from the tenant's last [`WINDOW`], regardless
//! of a node's memory. Which exemplars queries see is local to each node: all shards share one
//! limit, and at that limit the source with the most exemplars drops its oldest, so that a busy
//! target does not evict those of others.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use hashbrown::HashMap;
use model::{Exemplar, TimeRange};

/// The number of a tenant's newest exemplars against which a new exemplar is checked.
pub(crate) const WINDOW: u64 = 16 << 10;

/// The node-wide limit on the exemplars that shards keep for queries.
#[derive(Debug)]
pub(crate) struct ExemplarBudget {
    max: AtomicUsize,
    used: AtomicUsize,
    shards: AtomicUsize,
}

impl ExemplarBudget {
    pub(crate) fn new(max: usize) -> Arc<Self> {
        Arc::new(Self {
            max: AtomicUsize::new(max),
            used: AtomicUsize::new(0),
            shards: AtomicUsize::new(0),
        })
    }

    /// Changes the node-wide exemplar limit. Shards above their share drop exemplars on their next
    /// insert and in the background.
    pub(crate) fn set_exemplar_limit(&self, max: usize) {
        self.max.store(max, Ordering::Relaxed);
    }

    fn remove_shard(&self, shard_exemplars: usize) {
        self.used.fetch_sub(shard_exemplars, Ordering::Relaxed);
        self.shards.fetch_sub(1, Ordering::Relaxed);
    }

    /// Returns whether a shard with `shard_exemplars` exemplars must drop some: the node is over
    /// the limit, and the shard has more than an equal share.
    fn must_shard_drop_exemplars(&self, shard_exemplars: usize) -> bool {
        let max = self.max.load(Ordering::Relaxed);
        let used = self.used.load(Ordering::Relaxed);
        used > max && shard_exemplars > max / self.shards.load(Ordering::Relaxed).max(1)
    }
}

/// An exemplar with the ref of its series and its sequence number among the tenant's exemplars.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct NumberedExemplar {
    pub(crate) number: u64,
    pub(crate) series_ref: u64,
    pub(crate) exemplar: Exemplar,
}

/// The result of checking an incoming exemplar against the stored ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ExemplarDecision {
    /// The exemplar is neither a duplicate nor out of order, and can be stored.
    New,
    /// The exemplar is already stored.
    Duplicate,
    /// The series already has a newer exemplar.
    OutOfOrder,
}

/// The tenant number and the id of the source (the series of one target) that an exemplar belongs
/// to.
type Owner = (u32, u32);

/// The exemplars of all tenants.
#[derive(Debug)]
pub(crate) struct Exemplars {
    tenants: BTreeMap<u32, TenantExemplars>,
    /// The sequence numbers of the exemplars that are visible to queries, ascending for each tenant
    /// and source (the series of one target).
    visible: HashMap<Owner, VecDeque<u64>>,
    /// The keys of `visible` (a tenant and one of its targets), ordered by how many queryable
    /// exemplars they have, to find the one to evict from.
    by_size: BTreeSet<(usize, Owner)>,
    n_visible: usize,
    /// The tenant and number of each exemplar removed since the last flush.
    removed: Vec<(u32, u64)>,
    budget: Arc<ExemplarBudget>,
}

#[derive(Debug, Default)]
struct TenantExemplars {
    next_number: u64,
    by_number: BTreeMap<u64, StoredExemplar>,
    /// The exemplar numbers of each series, ascending. Timestamps are only guaranteed to ascend
    /// among the tenant's last [`WINDOW`] exemplars.
    by_series: HashMap<u64, VecDeque<u64>>,
}

#[derive(Debug)]
struct StoredExemplar {
    numbered: NumberedExemplar,
    is_visible: bool,
}

impl TenantExemplars {
    fn remove(&mut self, number: u64) {
        let Some(stored) = self.by_number.remove(&number) else {
            return;
        };
        let series_ref = stored.numbered.series_ref;
        if let Some(numbers) = self.by_series.get_mut(&series_ref) {
            if let Ok(at) = numbers.binary_search(&number) {
                numbers.remove(at);
            }
            if numbers.is_empty() {
                self.by_series.remove(&series_ref);
            }
        }
    }

    /// Returns the lowest exemplar number that is used for duplicate and order checks.
    fn oldest_exemplar_number_checked_for_duplicates(&self) -> u64 {
        self.next_number.saturating_sub(WINDOW)
    }
}

impl Default for Exemplars {
    fn default() -> Self {
        Self::new(ExemplarBudget::new(usize::MAX))
    }
}

impl Drop for Exemplars {
    fn drop(&mut self) {
        self.budget.remove_shard(self.n_visible);
    }
}

impl Exemplars {
    pub(crate) fn new(budget: Arc<ExemplarBudget>) -> Self {
        budget.shards.fetch_add(1, Ordering::Relaxed);
        let tenants = BTreeMap::new();
        let visible = HashMap::new();
        let by_size = BTreeSet::new();
        Self {
            tenants,
            visible,
            by_size,
            n_visible: 0,
            removed: Vec::new(),
            budget,
        }
    }

    /// Stops counting these exemplars against the node's limit, because other shards take them over.
    pub(crate) fn leave_node_budget(&mut self) {
        let own = ExemplarBudget::new(usize::MAX);
        own.used.store(self.n_visible, Ordering::Relaxed);
        own.shards.store(1, Ordering::Relaxed);
        std::mem::replace(&mut self.budget, own).remove_shard(self.n_visible);
    }

    /// Classifies `exemplar` of series `series_ref`. It is a duplicate if the series has an equal
    /// one, and out of order if the series' newest exemplar sorts after it by (time, value,
    /// labels). Only the tenant's last [`WINDOW`] exemplars are considered.
    pub(crate) fn classify_exemplar(
        &self,
        tenant: u32,
        series_ref: u64,
        exemplar: &Exemplar,
    ) -> ExemplarDecision {
        let Some(tenant_exemplars) = self.tenants.get(&tenant) else {
            return ExemplarDecision::New;
        };
        let Some(numbers) = tenant_exemplars.by_series.get(&series_ref) else {
            return ExemplarDecision::New;
        };
        let window_start = tenant_exemplars.oldest_exemplar_number_checked_for_duplicates();
        let newest_first = || {
            let in_window = numbers
                .iter()
                .rev()
                .take_while(move |number| **number >= window_start);
            in_window
                .filter_map(|number| tenant_exemplars.by_number.get(number))
                .map(|stored| &stored.numbered.exemplar)
        };

        let is_same = |other: &Exemplar| {
            other.timestamp == exemplar.timestamp
                && other.value.to_bits() == exemplar.value.to_bits()
                && other.labels == exemplar.labels
        };
        if newest_first()
            .take_while(|other| other.timestamp >= exemplar.timestamp)
            .any(is_same)
        {
            return ExemplarDecision::Duplicate;
        }

        let Some(newest) = newest_first().next() else {
            return ExemplarDecision::New;
        };
        let is_older = exemplar.timestamp < newest.timestamp
            || exemplar.timestamp == newest.timestamp
                && (exemplar.value < newest.value
                    || exemplar.value == newest.value && exemplar.labels < newest.labels);
        if is_older {
            ExemplarDecision::OutOfOrder
        } else {
            ExemplarDecision::New
        }
    }

    /// Adds a new exemplar to the series `series_ref` and returns the exemplar's sequence number.
    pub(crate) fn append_exemplar(
        &mut self,
        tenant: u32,
        source: u32,
        series_ref: u64,
        exemplar: Exemplar,
    ) -> u64 {
        let number = self.tenants.entry(tenant).or_default().next_number;
        self.insert_numbered_exemplar(
            (tenant, source),
            NumberedExemplar {
                number,
                series_ref,
                exemplar,
            },
        );
        number
    }

    fn insert_numbered_exemplar(&mut self, owner: Owner, numbered: NumberedExemplar) {
        let tenant_exemplars = self.tenants.entry(owner.0).or_default();
        let number = numbered.number;
        tenant_exemplars.next_number = number + 1;
        tenant_exemplars
            .by_series
            .entry(numbered.series_ref)
            .or_default()
            .push_back(number);
        tenant_exemplars.by_number.insert(
            number,
            StoredExemplar {
                numbered,
                is_visible: true,
            },
        );

        // Removes the exemplar that is now too old for duplicate and order checks, unless it is
        // still visible to queries.
        let expired = tenant_exemplars
            .oldest_exemplar_number_checked_for_duplicates()
            .checked_sub(1);
        if let Some(expired) = expired.filter(|expired| {
            tenant_exemplars
                .by_number
                .get(expired)
                .is_some_and(|stored| !stored.is_visible)
        }) {
            tenant_exemplars.remove(expired);
            self.removed.push((owner.0, expired));
        }

        self.update_visible_exemplars(owner, |numbers| numbers.push_back(number));
        self.n_visible += 1;
        self.budget.used.fetch_add(1, Ordering::Relaxed);
        self.drop_exemplars_over_limit();
    }

    /// Drops exemplars while the shard is over its share of the exemplar limit, always the oldest
    /// one of the source (the series of one target) that has the most.
    pub(crate) fn drop_exemplars_over_limit(&mut self) {
        while self.budget.must_shard_drop_exemplars(self.n_visible) {
            let Some((_, owner)) = self.by_size.last().copied() else {
                return;
            };
            let mut oldest = None;
            self.update_visible_exemplars(owner, |numbers| oldest = numbers.pop_front());
            self.n_visible -= 1;
            self.budget.used.fetch_sub(1, Ordering::Relaxed);

            let (Some(number), Some(tenant_exemplars)) = (oldest, self.tenants.get_mut(&owner.0))
            else {
                continue;
            };
            if number < tenant_exemplars.oldest_exemplar_number_checked_for_duplicates() {
                tenant_exemplars.remove(number);
                self.removed.push((owner.0, number));
            } else if let Some(stored) = tenant_exemplars.by_number.get_mut(&number) {
                stored.is_visible = false;
            }
        }
    }

    fn update_visible_exemplars(&mut self, owner: Owner, change: impl FnOnce(&mut VecDeque<u64>)) {
        let numbers = self.visible.entry(owner).or_default();
        self.by_size.remove(&(numbers.len(), owner));
        change(numbers);
        if numbers.is_empty() {
            self.visible.remove(&owner);
        } else {
            self.by_size.insert((numbers.len(), owner));
        }
    }

    /// Returns the exemplar with `number`, if it is still stored.
    pub(crate) fn get(&self, tenant: u32, number: u64) -> Option<&NumberedExemplar> {
        self.tenants
            .get(&tenant)?
            .by_number
            .get(&number)
            .map(|stored| &stored.numbered)
    }

    /// Returns the visible exemplars of `tenant` with timestamps in `range`, in arrival order.
    pub(crate) fn visible_exemplars_in_range(
        &self,
        tenant: u32,
        range: TimeRange,
    ) -> impl Iterator<Item = &NumberedExemplar> {
        let stored_exemplars = self
            .tenants
            .get(&tenant)
            .into_iter()
            .flat_map(|exemplars| exemplars.by_number.values());
        let visible = stored_exemplars
            .filter(|stored| stored.is_visible)
            .map(|stored| &stored.numbered);
        visible.filter(move |numbered| range.contains(numbered.exemplar.timestamp))
    }

    /// Takes the tenant and sequence number of each exemplar removed since the last call.
    pub(crate) fn take_removed_exemplar_ids(&mut self) -> Vec<(u32, u64)> {
        std::mem::take(&mut self.removed)
    }

    /// Puts back the result of [`Self::take_removed_exemplar_ids`] after a failed flush, because
    /// those exemplars are still stored.
    pub(crate) fn restore_removed_exemplar_ids(&mut self, removed: Vec<(u32, u64)>) {
        self.removed.extend(removed);
    }

    /// Loads all exemplars of a tenant, in any order, each with the id of its source (the series of
    /// one target).
    pub(crate) fn load_tenant_exemplars(
        &mut self,
        tenant: u32,
        mut exemplars: Vec<(u32, NumberedExemplar)>,
    ) {
        exemplars.sort_by_key(|(_, numbered)| numbered.number);
        for (source, numbered) in exemplars {
            self.insert_numbered_exemplar((tenant, source), numbered);
        }
    }

    /// Returns the approximate memory use in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        let tenant_bytes = |tenant_bytes: &TenantExemplars| {
            let exemplar_bytes = |stored: &StoredExemplar| {
                size_of::<StoredExemplar>() + stored.numbered.exemplar.labels.as_bytes().len() + 40
            };
            tenant_bytes
                .by_number
                .values()
                .map(exemplar_bytes)
                .sum::<usize>()
                + tenant_bytes.by_series.capacity() * 48
        };
        self.tenants.values().map(tenant_bytes).sum()
    }
}

#[cfg(test)]
mod tests {
    use model::Labels;

    use super::*;

    fn exemplar_with_id(timestamp: i64, value: f64, id: &str) -> Exemplar {
        Exemplar {
            labels: Labels::from_pairs([("id", id)]).unwrap(),
            value,
            timestamp,
        }
    }

    fn visible_exemplar_timestamps(exemplars: &Exemplars, tenant: u32) -> Vec<i64> {
        exemplars
            .visible_exemplars_in_range(tenant, TimeRange::ALL)
            .map(|n| n.exemplar.timestamp)
            .collect()
    }

    #[test]
    fn duplicate_and_out_of_order_exemplars_are_detected() {
        let mut exemplars = Exemplars::default();
        let first = exemplar_with_id(10, 1.0, "a");
        assert_eq!(
            exemplars.classify_exemplar(0, 7, &first),
            ExemplarDecision::New
        );
        exemplars.append_exemplar(0, 1, 7, first.clone());
        exemplars.append_exemplar(0, 1, 7, exemplar_with_id(20, 5.0, "b"));

        assert_eq!(
            exemplars.classify_exemplar(0, 7, &first),
            ExemplarDecision::Duplicate,
            "an older duplicate is detected too"
        );
        assert_eq!(
            exemplars.classify_exemplar(0, 7, &exemplar_with_id(20, 5.0, "b")),
            ExemplarDecision::Duplicate
        );
        assert_eq!(
            exemplars.classify_exemplar(0, 7, &exemplar_with_id(10, 2.0, "a")),
            ExemplarDecision::OutOfOrder
        );
        assert_eq!(
            exemplars.classify_exemplar(0, 7, &exemplar_with_id(20, 4.0, "b")),
            ExemplarDecision::OutOfOrder
        );
        assert_eq!(
            exemplars.classify_exemplar(0, 7, &exemplar_with_id(20, 5.0, "a")),
            ExemplarDecision::OutOfOrder
        );
        assert_eq!(
            exemplars.classify_exemplar(0, 7, &exemplar_with_id(20, 6.0, "a")),
            ExemplarDecision::New
        );
        assert_eq!(
            exemplars.classify_exemplar(0, 8, &first),
            ExemplarDecision::New,
            "another series is independent"
        );
        assert_eq!(
            exemplars.classify_exemplar(1, 7, &first),
            ExemplarDecision::New,
            "another tenant is independent"
        );
    }

    /// Replicas must classify exemplars identically, however many exemplars each of them keeps.
    #[test]
    fn exemplar_duplicate_and_order_checks_do_not_depend_on_the_limit() {
        let budgets = [0, 10, 20_000, usize::MAX].map(ExemplarBudget::new);
        let mut replicas = budgets.map(Exemplars::new);
        for i in 0..WINDOW as i64 * 2 {
            let reference = (i % 7) as u64;
            let next = exemplar_with_id(i / 3, 0.0, "x");
            let decisions: Vec<ExemplarDecision> = replicas
                .iter()
                .map(|e| e.classify_exemplar(0, reference, &next))
                .collect();
            assert!(
                decisions.iter().all(|j| *j == decisions[0]),
                "{i}: {decisions:?}"
            );
            if decisions[0] == ExemplarDecision::New {
                for e in &mut replicas {
                    e.append_exemplar(0, 1, reference, next.clone());
                }
            }
        }

        // The only exemplar of series 99 is not among the tenant's last `WINDOW` exemplars, so no
        // replica uses it to reject an older exemplar as out of order.
        let old = exemplar_with_id(i64::MAX, 0.0, "x");
        let mut replicas = [0, usize::MAX].map(|max| Exemplars::new(ExemplarBudget::new(max)));
        for e in &mut replicas {
            e.append_exemplar(0, 1, 99, old.clone());
            for i in 0..WINDOW as i64 {
                e.append_exemplar(0, 1, 1, exemplar_with_id(i, 0.0, "x"));
            }
            assert_eq!(
                e.classify_exemplar(0, 99, &exemplar_with_id(5, 0.0, "x")),
                ExemplarDecision::New
            );
        }
        assert_eq!(
            visible_exemplar_timestamps(&replicas[1], 0).len() as u64,
            WINDOW + 1,
            "an exemplar outside the window stays visible if the budget allows"
        );
        assert_eq!(visible_exemplar_timestamps(&replicas[0], 0).len(), 0);
    }

    #[test]
    fn busy_target_does_not_evict_exemplars_of_quiet_targets() {
        let budget = ExemplarBudget::new(100);
        let mut exemplars = Exemplars::new(Arc::clone(&budget));
        exemplars.append_exemplar(0, 1, 1, exemplar_with_id(0, 0.0, "quiet"));
        for i in 1..1000 {
            exemplars.append_exemplar(0, 2, 2, exemplar_with_id(i, 0.0, "busy"));
        }
        let remaining = visible_exemplar_timestamps(&exemplars, 0);
        assert_eq!((remaining.len(), remaining[0], remaining[1]), (100, 0, 901));

        // Two shards share the exemplar limit, and each is guaranteed half of it.
        let mut other = Exemplars::new(Arc::clone(&budget));
        for i in 0..60 {
            other.append_exemplar(0, 1, 1, exemplar_with_id(i, 0.0, "x"));
        }
        exemplars.drop_exemplars_over_limit();
        other.drop_exemplars_over_limit();
        assert_eq!(
            (
                visible_exemplar_timestamps(&exemplars, 0).len(),
                visible_exemplar_timestamps(&other, 0).len()
            ),
            (50, 50)
        );

        budget.set_exemplar_limit(10);
        exemplars.drop_exemplars_over_limit();
        other.drop_exemplars_over_limit();
        assert_eq!(
            (
                visible_exemplar_timestamps(&exemplars, 0).len(),
                visible_exemplar_timestamps(&other, 0).len()
            ),
            (5, 5)
        );

        drop(other);
        for i in 0..9 {
            exemplars.append_exemplar(0, 1, 1, exemplar_with_id(2000 + i, 0.0, "x"));
        }
        assert_eq!(visible_exemplar_timestamps(&exemplars, 0).len(), 10);
    }

    #[test]
    fn loaded_exemplars_equal_the_stored_ones() {
        let mut exemplars = Exemplars::default();
        for i in 0..WINDOW as i64 + 3 {
            exemplars.append_exemplar(0, 0, u64::from(i >= 2), exemplar_with_id(i, 0.0, "x"));
        }

        let mut stored: Vec<(u32, NumberedExemplar)> = exemplars
            .visible_exemplars_in_range(0, TimeRange::ALL)
            .map(|n| (0, n.clone()))
            .collect();
        stored.reverse();
        let mut loaded = Exemplars::default();
        loaded.load_tenant_exemplars(0, stored);

        assert_eq!(
            visible_exemplar_timestamps(&loaded, 0),
            visible_exemplar_timestamps(&exemplars, 0)
        );
        assert_eq!(
            loaded.append_exemplar(0, 0, 9, exemplar_with_id(1, 1.0, "y")),
            WINDOW + 3
        );
        assert_eq!(
            loaded.classify_exemplar(0, 0, &exemplar_with_id(-5, 0.0, "x")),
            ExemplarDecision::New,
            "no exemplar of that series is in the window"
        );
    }
}
