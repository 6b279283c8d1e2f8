//! The cache of query results. It is never stale: before a result is reused, every shard reports
//! which sample times have changed since it was read, and the affected steps are evaluated again.
//!
//! This module stores the entries. `steps.rs` selects and joins steps, `cost.rs` applies the limits,
//! and `frontend/cached.rs` runs a query with the cache.

pub(crate) mod cost;
pub(crate) mod steps;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use engine::{EvalResult, Features, Series, Value};
use model::seam::DataVersion;
use model::{Epoch, StepGrid, TenantId};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tokio::time::Instant;

use crate::stats::CacheUse;
use cost::{Cost, CostLimits};

/// How long an entry is kept without being used, once its tenant stores another.
const MAX_IDLE: Duration = Duration::from_secs(3600);
/// The largest result that is cached, as a fraction of the cache's size.
const MAX_RESULT_SHARE: u64 = 8;
/// The approximate memory of an entry, without its result and query text.
const ENTRY_BYTES: u64 = 512;

/// The requests that can use the same entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum StepsKey {
    /// Any range whose steps coincide with the entry's.
    Sliding {
        step_ms: i64,
        /// The remainder of the steps' times when divided by the step.
        phase_ms: i64,
        /// The logarithm of the number of steps, so that a short range does not replace a long one.
        magnitude: u32,
    },
    /// Only requests with the same times.
    Exact {
        grid: StepGrid,
        end_ms: i64,
        is_instant: bool,
    },
}

/// Everything but the tenant and the samples that a result depends on.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Key {
    pub(crate) query: String,
    pub(crate) restriction: String,
    pub(crate) steps: StepsKey,
    pub(crate) lookback_ms: i64,
    pub(crate) subquery_step_ms: i64,
    pub(crate) features: Features,
    pub(crate) spans_regions: bool,
    /// The version of the shard map, or of the list of regions.
    pub(crate) epoch: Epoch,
    /// A query is evaluated again when these change, because other nodes do not report their
    /// memory, and their series only if there is a limit.
    pub(crate) limits: CostLimits,
}

/// A cached result.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) grid: StepGrid,
    pub(crate) result: Arc<EvalResult>,
    /// The memory of `result` in bytes.
    pub(crate) result_bytes: u64,
    /// The result includes all changes up to these versions of the shards.
    pub(crate) versions: Vec<DataVersion>,
    pub(crate) cost: Cost,
}

/// Returns the approximate memory of a query result in bytes.
pub(crate) fn result_memory_bytes(result: &EvalResult) -> u64 {
    let series_bytes = |series: &Series| {
        let histograms = series.histograms.iter();
        size_of::<Series>()
            + series.labels.as_bytes().len()
            + size_of_val(&series.floats[..])
            + histograms
                .map(|point| size_of_val(point) + point.histogram.memory_bytes())
                .sum::<usize>()
    };
    let sample_bytes = |sample: &engine::Sample| {
        let value_bytes = match &sample.value {
            engine::SampleValue::Float(_) => 0,
            engine::SampleValue::Histogram(histogram) => histogram.memory_bytes(),
        };
        size_of_val(sample) + sample.labels.as_bytes().len() + value_bytes
    };
    let value_bytes = match &result.value {
        Value::Scalar(_) => 0,
        Value::String(text, _) => text.len(),
        Value::Vector(samples) => samples.iter().map(sample_bytes).sum(),
        Value::Matrix(matrix) => matrix.iter().map(series_bytes).sum(),
    };
    (value_bytes + result.annotations.memory_bytes()) as u64
}

/// The time at which an entry was stored, and a number that makes it unique.
type StoredAt = (Instant, u64);

#[derive(Default)]
struct TenantEntries {
    entries: HashMap<Arc<Key>, (Entry, StoredAt)>,
    /// An entry is stored again whenever it is used, so the first is the least recently used.
    by_age: BTreeMap<StoredAt, Arc<Key>>,
    bytes: u64,
}

fn entry_bytes(key: &Key, entry: &Entry) -> u64 {
    ENTRY_BYTES
        + (key.query.len() + key.restriction.len() + size_of_val(&entry.versions[..])) as u64
        + entry.result_bytes
}

#[derive(Default)]
struct State {
    tenants: HashMap<TenantId, TenantEntries>,
    bytes: u64,
    next_number: u64,
}

impl State {
    fn remove_entry(&mut self, tenant: &TenantId, key: &Key) -> Option<Entry> {
        let stored = self.tenants.get_mut(tenant)?;
        let (entry, stored_at) = stored.entries.remove(key)?;
        stored.by_age.remove(&stored_at);
        stored.bytes -= entry_bytes(key, &entry);
        self.bytes -= entry_bytes(key, &entry);
        if stored.entries.is_empty() {
            self.tenants.remove(tenant);
        }
        Some(entry)
    }

    fn oldest_entry(&self, tenant: &TenantId) -> Option<(Instant, Arc<Key>)> {
        let ((stored_at, _), key) = self.tenants.get(tenant)?.by_age.first_key_value()?;
        Some((*stored_at, Arc::clone(key)))
    }
}

/// The cached results of a node. When it is full, the tenant that holds the most loses its least
/// recently used entries.
pub(crate) struct ResultCache {
    capacity_bytes: u64,
    state: Mutex<State>,
    requests: Family<[(&'static str, &'static str); 1], Counter>,
    reused_steps: Counter,
    evictions: Counter,
    bytes: Gauge,
}

impl ResultCache {
    pub(crate) fn new(capacity_bytes: u64, registry: &mut Registry) -> Self {
        let cache = Self {
            capacity_bytes,
            state: Mutex::default(),
            requests: Family::default(),
            reused_steps: Counter::default(),
            evictions: Counter::default(),
            bytes: Gauge::default(),
        };
        let help = "Successful queries of clients, by their use of the result cache";
        registry.register("isobar_query_cache_requests", help, cache.requests.clone());
        let help = "Steps of queries that were taken from the result cache";
        registry.register(
            "isobar_query_cache_reused_steps",
            help,
            cache.reused_steps.clone(),
        );
        let help = "Results that were removed from the result cache because it was full";
        registry.register(
            "isobar_query_cache_evictions",
            help,
            cache.evictions.clone(),
        );
        let help = "Memory of the result cache";
        registry.register("isobar_query_cache_bytes", help, cache.bytes.clone());
        cache
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.capacity_bytes > 0
    }

    pub(crate) fn has_room_for_result(&self, result_bytes: u64) -> bool {
        result_bytes <= self.capacity_bytes / MAX_RESULT_SHARE
    }

    pub(crate) fn count_request(&self, usage: CacheUse) {
        self.requests
            .get_or_create(&[("result", usage.status.as_str())])
            .inc();
        self.reused_steps.inc_by(usage.reused_steps);
    }

    pub(crate) fn get(&self, tenant: &TenantId, key: &Key) -> Option<Entry> {
        let state = self.state.lock();
        Some(state.tenants.get(tenant)?.entries.get(key)?.0.clone())
    }

    pub(crate) fn remove(&self, tenant: &TenantId, key: &Key) {
        let mut state = self.state.lock();
        let _removed = state.remove_entry(tenant, key);
        self.bytes.set(state.bytes.cast_signed());
        drop(state);
    }

    pub(crate) fn insert(&self, tenant: &TenantId, key: &Arc<Key>, entry: Entry) {
        let now = Instant::now();
        let mut state = self.state.lock();
        // Results are freed after the lock is released.
        let mut removed = Vec::from_iter(state.remove_entry(tenant, key));
        while let Some((stored_at, oldest)) = state.oldest_entry(tenant)
            && now - stored_at > MAX_IDLE
        {
            removed.extend(state.remove_entry(tenant, &oldest));
        }

        let bytes = entry_bytes(key, &entry);
        let stored_at = (now, state.next_number);
        state.next_number += 1;
        state.bytes += bytes;
        let stored = state.tenants.entry(tenant.clone()).or_default();
        stored.bytes += bytes;
        stored.by_age.insert(stored_at, Arc::clone(key));
        stored.entries.insert(Arc::clone(key), (entry, stored_at));

        while state.bytes > self.capacity_bytes
            && let Some((largest, _)) = state.tenants.iter().max_by_key(|(_, stored)| stored.bytes)
            && let Some((_, oldest)) = state.oldest_entry(largest)
        {
            let largest = largest.clone();
            removed.extend(state.remove_entry(&largest, &oldest));
            self.evictions.inc();
        }
        self.bytes.set(state.bytes.cast_signed());
        drop(state);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: usize) -> Arc<Key> {
        Arc::new(Key {
            restriction: String::new(),
            query: number.to_string(),
            steps: StepsKey::Sliding {
                step_ms: 1,
                phase_ms: 0,
                magnitude: 0,
            },
            lookback_ms: 1,
            subquery_step_ms: 1,
            features: Features::default(),
            spans_regions: false,
            epoch: Epoch(0),
            limits: CostLimits::default(),
        })
    }

    fn entry() -> Entry {
        Entry {
            grid: StepGrid::for_instant_query(0),
            result: Arc::new(EvalResult {
                value: Value::Matrix(Vec::new()),
                annotations: engine::Annotations::default(),
            }),
            result_bytes: 10_000,
            versions: Vec::new(),
            cost: Cost::default(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_busy_tenant_evicts_only_its_own_oldest_entries() {
        let cache = ResultCache::new(100_000, &mut Registry::default());
        let [quiet, busy] = ["quiet", "busy"].map(|name| TenantId::new(name).unwrap());
        cache.insert(&quiet, &key(0), entry());
        (0..100).for_each(|number| cache.insert(&busy, &key(number), entry()));

        assert!((90_000..=100_000).contains(&cache.bytes.get()));
        assert!(cache.get(&quiet, &key(0)).is_some() && cache.get(&quiet, &key(99)).is_none());
        assert!(cache.get(&busy, &key(0)).is_none() && cache.get(&busy, &key(99)).is_some());

        tokio::time::advance(2 * MAX_IDLE).await;
        cache.insert(&busy, &key(0), entry());
        cache.remove(&quiet, &key(0));
        assert_eq!(
            cache.bytes.get().cast_unsigned(),
            entry_bytes(&key(0), &entry())
        );
    }
}
