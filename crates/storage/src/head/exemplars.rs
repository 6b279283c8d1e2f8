//! The exemplars of a shard.
//!
//! Which exemplars queries see is local to each node; see `exemplar_budget.rs`. But whether an
//! exemplar is in order is part of the state hash, so replicas must agree on it. It is decided from
//! the tenant's last [`WINDOW`] in-order exemplars, which are kept regardless of the node's limit.
//!
//! An exemplar that is out of order is only in the log if the leader has accepted it. It is stored
//! as a *late* one, which has no effect on the order of others.

use std::collections::{BTreeMap, VecDeque};
use std::hash::BuildHasher;
use std::sync::Arc;

use hashbrown::HashMap;
use model::{Exemplar, TenantId, TimeRange};

use super::exemplar_budget::{ExemplarBudget, Place, Places};

/// The number of a tenant's newest in-order exemplars that decide the order of the next one.
pub(crate) const WINDOW: u64 = 16 << 10;

/// Late exemplars are numbered from here, and in-order ones from 0.
pub(crate) const FIRST_LATE_NUMBER: u64 = 1 << 63;

/// An exemplar with the ref of its series and its sequence number among the tenant's exemplars.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct NumberedExemplar {
    pub(crate) number: u64,
    pub(crate) series_ref: u64,
    pub(crate) exemplar: Exemplar,
}

/// The result of checking an incoming exemplar against the earlier ones of its series.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ExemplarDecision {
    /// The exemplar is neither a duplicate nor out of order.
    New,
    /// The exemplar is already stored.
    Duplicate,
    /// The series already has a newer exemplar, with this timestamp.
    OutOfOrder { newest: i64 },
}

impl ExemplarDecision {
    /// Orders two different exemplars of a series by time, value and labels.
    pub(crate) fn after(newest: &Exemplar, exemplar: &Exemplar) -> Self {
        let is_older = exemplar.timestamp < newest.timestamp
            || exemplar.timestamp == newest.timestamp
                && (exemplar.value < newest.value
                    || exemplar.value == newest.value && exemplar.labels < newest.labels);
        if is_older {
            let newest = newest.timestamp;
            Self::OutOfOrder { newest }
        } else {
            Self::New
        }
    }
}

fn is_same(a: &Exemplar, b: &Exemplar) -> bool {
    a.timestamp == b.timestamp && a.value.to_bits() == b.value.to_bits() && a.labels == b.labels
}

/// The exemplars of all tenants, by tenant number.
#[derive(Debug)]
pub(crate) struct Exemplars {
    tenants: BTreeMap<u32, TenantExemplars>,
    /// The tenant and number of each exemplar removed since the last flush.
    removed: Vec<(u32, u64)>,
    budget: Arc<ExemplarBudget>,
}

#[derive(Debug)]
struct TenantExemplars {
    id: TenantId,
    next_number: u64,
    next_late_number: u64,
    /// The exemplars that are visible or in the window.
    by_number: BTreeMap<u64, StoredExemplar>,
    /// The numbers of each series' exemplars in the window, ascending.
    window: HashMap<u64, VecDeque<u64>>,
    /// The numbers of the exemplars that queries see. The first ones may have lost their places.
    visible: BTreeMap<Place, u64>,
    /// The same numbers, by a hash of the series and the exemplar.
    visible_by_hash: HashMap<u64, u64>,
}

#[derive(Debug)]
struct StoredExemplar {
    numbered: NumberedExemplar,
    is_visible: bool,
}

impl TenantExemplars {
    fn new(id: TenantId) -> Self {
        Self {
            id,
            next_number: 0,
            next_late_number: FIRST_LATE_NUMBER,
            by_number: BTreeMap::new(),
            window: HashMap::new(),
            visible: BTreeMap::new(),
            visible_by_hash: HashMap::new(),
        }
    }

    fn window_start(&self) -> u64 {
        self.next_number.saturating_sub(WINDOW)
    }

    fn hash(&self, series_ref: u64, exemplar: &Exemplar) -> u64 {
        let value = exemplar.value.to_bits();
        let key = (series_ref, exemplar.timestamp, value, &exemplar.labels);
        self.visible_by_hash.hasher().hash_one(key)
    }

    fn has_visible_copy(&self, series_ref: u64, exemplar: &Exemplar) -> bool {
        (self.visible_by_hash.get(&self.hash(series_ref, exemplar)))
            .and_then(|number| self.by_number.get(number))
            .is_some_and(|StoredExemplar { numbered, .. }| {
                numbered.series_ref == series_ref && is_same(&numbered.exemplar, exemplar)
            })
    }

    /// Stores an exemplar, and reports to `removed` those that are no longer needed.
    fn insert(
        &mut self,
        numbered: NumberedExemplar,
        places: &mut Places,
        removed: &mut impl FnMut(u64),
    ) {
        // First, so that the exemplars without a place remain the first ones.
        self.drop_evicted(places, removed);
        let (number, series_ref) = (numbered.number, numbered.series_ref);
        let is_visible = !self.has_visible_copy(series_ref, &numbered.exemplar);
        if is_visible {
            let hash = self.hash(series_ref, &numbered.exemplar);
            self.visible_by_hash.insert(hash, number);
            let place = places.take(&self.id, numbered.exemplar.timestamp);
            self.visible.insert(place, number);
        }
        let stored = StoredExemplar {
            numbered,
            is_visible,
        };
        self.by_number.insert(number, stored);

        if number >= FIRST_LATE_NUMBER {
            self.next_late_number = number + 1;
            self.remove_if_unused(number, removed);
        } else {
            self.window.entry(series_ref).or_default().push_back(number);
            self.advance_window(number + 1, removed);
        }
        self.drop_evicted(places, removed);
    }

    fn advance_window(&mut self, next_number: u64, removed: &mut impl FnMut(u64)) {
        let mut from = self.window_start();
        self.next_number = next_number;
        while let Some((&number, stored)) = self.by_number.range(from..self.window_start()).next() {
            let series_ref = stored.numbered.series_ref;
            if let Some(numbers) = self.window.get_mut(&series_ref) {
                numbers.pop_front();
                if numbers.is_empty() {
                    self.window.remove(&series_ref);
                }
            }
            self.remove_if_unused(number, removed);
            from = number + 1;
        }
    }

    fn drop_evicted(&mut self, places: &Places, removed: &mut impl FnMut(u64)) {
        while let Some(first) = self.visible.first_entry()
            && !places.contains(&self.id, first.key())
        {
            let number = first.remove();
            let Some(stored) = self.by_number.get_mut(&number) else {
                continue;
            };
            stored.is_visible = false;
            let numbered = &self.by_number[&number].numbered;
            let hash = self.hash(numbered.series_ref, &numbered.exemplar);
            self.visible_by_hash.remove(&hash);
            self.remove_if_unused(number, removed);
        }
    }

    fn remove_if_unused(&mut self, number: u64, removed: &mut impl FnMut(u64)) {
        let is_in_window = (self.window_start()..FIRST_LATE_NUMBER).contains(&number);
        if !is_in_window && (self.by_number.get(&number)).is_some_and(|stored| !stored.is_visible) {
            self.by_number.remove(&number);
            removed(number);
        }
    }
}

impl Default for Exemplars {
    fn default() -> Self {
        Self::new(ExemplarBudget::new(usize::MAX))
    }
}

impl Drop for Exemplars {
    fn drop(&mut self) {
        let mut places = self.budget.lock();
        for tenant in self.tenants.values() {
            for place in tenant.visible.keys() {
                places.release(&tenant.id, place);
            }
        }
    }
}

impl Exemplars {
    pub(crate) fn new(budget: Arc<ExemplarBudget>) -> Self {
        Self {
            tenants: BTreeMap::new(),
            removed: Vec::new(),
            budget,
        }
    }

    /// Stops counting these exemplars against the node's limit, because other shards take them over.
    pub(crate) fn leave_node_budget(&mut self) {
        self.drop_exemplars_over_limit();
        let shared = std::mem::replace(&mut self.budget, ExemplarBudget::new(usize::MAX));
        let (mut shared, mut own) = (shared.lock(), self.budget.lock());
        for tenant in self.tenants.values_mut() {
            for (place, number) in std::mem::take(&mut tenant.visible) {
                shared.release(&tenant.id, &place);
                let timestamp = tenant.by_number[&number].numbered.exemplar.timestamp;
                (tenant.visible).insert(own.take(&tenant.id, timestamp), number);
            }
        }
    }

    /// Returns whether queries see an exemplar of the series that equals `exemplar`.
    pub(crate) fn is_visible(&self, tenant: u32, series_ref: u64, exemplar: &Exemplar) -> bool {
        (self.tenants.get(&tenant)).is_some_and(|t| t.has_visible_copy(series_ref, exemplar))
    }

    /// Classifies an exemplar by the window alone, so that all replicas agree.
    pub(crate) fn classify_exemplar(
        &self,
        tenant: u32,
        series_ref: u64,
        exemplar: &Exemplar,
    ) -> ExemplarDecision {
        let Some(tenant) = self.tenants.get(&tenant) else {
            return ExemplarDecision::New;
        };
        let numbers = tenant.window.get(&series_ref).into_iter().flatten();
        let mut newest_first = (numbers.rev())
            .filter_map(|number| tenant.by_number.get(number))
            .map(|stored| &stored.numbered.exemplar);

        let is_duplicate = (newest_first.clone())
            .take_while(|other| other.timestamp >= exemplar.timestamp)
            .any(|other| is_same(other, exemplar));
        match newest_first.next() {
            _ if is_duplicate => ExemplarDecision::Duplicate,
            Some(newest) => ExemplarDecision::after(newest, exemplar),
            None => ExemplarDecision::New,
        }
    }

    /// Stores an exemplar unless it is a duplicate. Returns its classification and its number.
    pub(crate) fn add_exemplar(
        &mut self,
        (tenant, id): (u32, &TenantId),
        series_ref: u64,
        exemplar: Exemplar,
    ) -> (ExemplarDecision, Option<u64>) {
        let decision = self.classify_exemplar(tenant, series_ref, &exemplar);
        let stored = self.tenants.get(&tenant);
        let number = match decision {
            ExemplarDecision::Duplicate => return (decision, None),
            ExemplarDecision::New => stored.map_or(0, |t| t.next_number),
            ExemplarDecision::OutOfOrder { .. } => {
                stored.map_or(FIRST_LATE_NUMBER, |t| t.next_late_number)
            }
        };
        let numbered = NumberedExemplar {
            number,
            series_ref,
            exemplar,
        };
        self.insert((tenant, id), numbered);
        (decision, Some(number))
    }

    fn insert(&mut self, (tenant, id): (u32, &TenantId), numbered: NumberedExemplar) {
        let stored =
            (self.tenants.entry(tenant)).or_insert_with(|| TenantExemplars::new(id.clone()));
        stored.insert(numbered, &mut self.budget.lock(), &mut |number| {
            self.removed.push((tenant, number));
        });
    }

    /// Frees the exemplars that the node's limit has evicted.
    pub(crate) fn drop_exemplars_over_limit(&mut self) {
        let places = self.budget.lock();
        for (tenant, stored) in &mut self.tenants {
            stored.drop_evicted(&places, &mut |number| self.removed.push((*tenant, number)));
        }
    }

    /// Returns the exemplar with `number`, if it is still stored.
    pub(crate) fn get(&self, tenant: u32, number: u64) -> Option<&NumberedExemplar> {
        let stored = self.tenants.get(&tenant)?.by_number.get(&number)?;
        Some(&stored.numbered)
    }

    /// Returns the visible exemplars of `tenant` with timestamps in `range`, the oldest first.
    pub(crate) fn visible_exemplars_in_range(
        &self,
        tenant: u32,
        range: TimeRange,
    ) -> impl Iterator<Item = &NumberedExemplar> {
        let visible = self.tenants.get(&tenant).into_iter().flat_map(|tenant| {
            let places = self.budget.lock();
            let evicted = (tenant.visible.keys())
                .take_while(|place| !places.contains(&tenant.id, place))
                .count();
            (tenant.visible.values().skip(evicted)).map(|number| &tenant.by_number[number].numbered)
        });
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

    /// Loads all exemplars of a tenant, in any order.
    pub(crate) fn load_tenant_exemplars(
        &mut self,
        tenant: (u32, &TenantId),
        mut exemplars: Vec<NumberedExemplar>,
    ) {
        exemplars.sort_by_key(|numbered| numbered.number);
        for numbered in exemplars {
            self.insert(tenant, numbered);
        }
    }

    /// Returns the approximate memory use in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        let tenant_bytes = |tenant: &TenantExemplars| {
            let exemplar_bytes = |stored: &StoredExemplar| {
                size_of::<StoredExemplar>() + stored.numbered.exemplar.labels.as_bytes().len() + 40
            };
            tenant.by_number.values().map(exemplar_bytes).sum::<usize>()
                + tenant.window.capacity() * 48
                + tenant.visible.len() * 80
        };
        self.tenants.values().map(tenant_bytes).sum()
    }
}

#[cfg(test)]
mod tests {
    use model::Labels;

    use super::ExemplarDecision::{Duplicate, New, OutOfOrder};
    use super::*;

    fn exemplar(timestamp: i64, value: f64, id: &str) -> Exemplar {
        Exemplar {
            labels: Labels::from_pairs([("id", id)]).unwrap(),
            value,
            timestamp,
        }
    }

    fn tenant_id(tenant: u32) -> TenantId {
        TenantId::new(&format!("team-{tenant}")).unwrap()
    }

    fn add(exemplars: &mut Exemplars, tenant: u32, series: u64, time: i64) -> ExemplarDecision {
        let added = exemplar(time, 0.0, "x");
        (exemplars.add_exemplar((tenant, &tenant_id(tenant)), series, added)).0
    }

    fn visible_timestamps(exemplars: &Exemplars, tenant: u32) -> Vec<i64> {
        (exemplars.visible_exemplars_in_range(tenant, TimeRange::ALL))
            .map(|numbered| numbered.exemplar.timestamp)
            .collect()
    }

    #[test]
    fn duplicate_and_out_of_order_exemplars_are_detected() {
        let mut exemplars = Exemplars::default();
        for added in [exemplar(10, 1.0, "a"), exemplar(20, 5.0, "b")] {
            assert_eq!(exemplars.add_exemplar((0, &tenant_id(0)), 7, added).0, New);
        }

        let late = OutOfOrder { newest: 20 };
        for (tenant, series, next, decision) in [
            (0, 7, exemplar(10, 1.0, "a"), Duplicate),
            (0, 7, exemplar(20, 5.0, "b"), Duplicate),
            (0, 7, exemplar(10, 2.0, "a"), late),
            (0, 7, exemplar(20, 4.0, "b"), late),
            (0, 7, exemplar(20, 5.0, "a"), late),
            (0, 7, exemplar(20, 6.0, "a"), New),
            (0, 8, exemplar(10, 1.0, "a"), New),
            (1, 7, exemplar(10, 1.0, "a"), New),
        ] {
            let actual = exemplars.classify_exemplar(tenant, series, &next);
            assert_eq!(actual, decision, "{tenant} {series} {next:?}");
        }
    }

    #[test]
    fn replicas_classify_alike_whatever_their_limits() {
        let budgets = [0, 10, 20_000, usize::MAX].map(ExemplarBudget::new);
        let mut replicas = budgets.map(Exemplars::new);
        for i in 0..WINDOW as i64 * 2 {
            let timestamp = i / 9 - i % 5 / 4 * 3;
            let decisions = (replicas.each_mut()).map(|e| add(e, 0, (i % 7) as u64, timestamp));
            assert_eq!(decisions, [decisions[0]; 4], "{i}");
        }
        assert!(visible_timestamps(&replicas[0], 0).is_empty());
        assert_eq!(replicas[0].tenants[&0].by_number.len() as u64, WINDOW);
    }

    #[test]
    fn late_and_repeated_exemplars_are_visible_once() {
        let mut exemplars = Exemplars::default();
        add(&mut exemplars, 0, 1, -1);
        for _ in 0..2 {
            assert_eq!(add(&mut exemplars, 0, 1, -5), OutOfOrder { newest: -1 });
        }
        for i in 0..WINDOW as i64 {
            add(&mut exemplars, 0, 2, i);
        }
        assert_eq!(add(&mut exemplars, 0, 1, -1), New, "it has left the window");
        assert_eq!(visible_timestamps(&exemplars, 0)[..3], [-5, -1, 0]);
    }

    #[test]
    fn node_keeps_the_newest_exemplars_of_all_shards_and_a_share_for_each_tenant() {
        let budget = ExemplarBudget::new(100);
        let [mut first, mut second] = [0, 1].map(|_| Exemplars::new(Arc::clone(&budget)));
        add(&mut first, 1, 0, -1);
        for i in 0..200 {
            add(&mut first, 0, i as u64, i);
        }
        for i in 200..290 {
            add(&mut second, 0, 1, i);
        }
        add(&mut first, 0, 999, 5);
        assert_eq!(visible_timestamps(&first, 0), Vec::from_iter(191..200));
        assert_eq!(visible_timestamps(&second, 0).len(), 90);
        assert_eq!(visible_timestamps(&first, 1), [-1]);

        for i in 0..200 {
            add(&mut first, 1, 0, i);
        }
        assert_eq!(visible_timestamps(&first, 1), Vec::from_iter(150..200));
        assert_eq!(visible_timestamps(&second, 0), Vec::from_iter(240..290));

        budget.set_exemplar_limit(10);
        assert_eq!(visible_timestamps(&second, 0), Vec::from_iter(285..290));
        drop(second);
        for i in 200..205 {
            add(&mut first, 1, 0, i);
        }
        assert_eq!(visible_timestamps(&first, 1), Vec::from_iter(195..205));
    }

    #[test]
    fn loaded_exemplars_equal_the_stored_ones() {
        let mut exemplars = Exemplars::default();
        for i in 0..WINDOW as i64 + 3 {
            add(&mut exemplars, 0, u64::from(i >= 2), i);
        }
        add(&mut exemplars, 0, 1, -1);

        let stored = exemplars.visible_exemplars_in_range(0, TimeRange::ALL);
        let mut loaded = Exemplars::default();
        loaded.load_tenant_exemplars((0, &tenant_id(0)), stored.cloned().collect());
        assert_eq!(
            visible_timestamps(&loaded, 0),
            visible_timestamps(&exemplars, 0)
        );

        let mut number_of = |series, timestamp| {
            let added = exemplar(timestamp, 0.0, "y");
            loaded.add_exemplar((0, &tenant_id(0)), series, added).1
        };
        assert_eq!(number_of(1, -2), Some(FIRST_LATE_NUMBER + 1));
        assert_eq!(
            number_of(0, -5),
            Some(WINDOW + 3),
            "no exemplar of that series is in the window"
        );
    }
}
