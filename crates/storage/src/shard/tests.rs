//! Tests of a whole shard: shared helpers.
//!
//! | file | content |
//! |---|---|
//! | `steps.rs` | random writes, scrapes, deletions and maintenance against a naive model, with power cuts; determinism |
//! | `extras.rs` | histograms, start timestamps, exemplars, metadata |
//! | `order.rs` | out-of-order samples: the window, staleness markers, interleaving, waiting for a flush |
//! | `deltas.rs` | running totals of deltas: retries, reordering, failover |
//! | `pairs.rs` | HA pairs: coverage, failover, and two simulated senders under faults |
//! | `status.rs` | the TSDB status over several shards |
//! | `pages.rs` | creation of pages, pages per read, and the page cache |
//! | `pieces.rs` | large batches in several entries |
//! | `present.rs` | label calls, series that left memory |
//! | `lifetimes.rs` | series that live for a part of a day, across the switch to data format 7 |
//! | `work.rs` | series that cannot affect a result add little to the work of a query |
//! | `projections.rs` | queries that read only some labels or samples of day files, or read in parts |
//! | `sealed_labels.rs` | label calls over spans of day files |
//! | `arrivals.rs` | eviction and sealing during an import |
//! | `day_files.rs` | sealing under faults, bytes read, transfers, corruption |
//! | `cold.rs` | cold day files: requests, faults of the bucket and the disk, rewrites, transfers |
//! | `erase.rs` | deleted series leave memory, and their newest values the database |
//! | `retention.rs` | retention by tenant and matcher |
//! | `churn.rs` | retirement of sources |
//! | `split.rs` | random operations and splits against an unsplit shard, with power cuts |
//! | `refs.rs` | refs, epochs, ranges |
//! | `fences.rs` | scrapes of former owners |
//! | `corruption.rs` | corrupt records, and a database on disk |
//! | `bit_flips.rs` | seeded bit flips in the tables of each column family |
//! | `zeros.rs` | zeros at start timestamps |
//! | `legacy.rs` | records that are migrated as they are loaded |
//! | `format.rs` | the examples of FORMAT.md |

mod arrivals;
mod bit_flips;
mod churn;
mod cold;
mod corruption;
mod day_files;
mod deltas;
mod erase;
mod extras;
mod fences;
mod format;
mod late_pages;
mod legacy;
mod lifetimes;
mod order;
mod pages;
mod pairs;
mod pieces;
mod present;
mod projections;
mod refs;
mod replacement;
mod retention;
mod sealed_labels;
mod split;
mod status;
mod steps;
mod work;
mod zeros;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use model::histogram::{ResetHint, Span};
use model::seam::{
    QueryBudget, ScrapeMark, SelectRequest, SeriesData, SeriesSource, ShardBatch, ShardReport,
    ShardSeries, ShardWriteError,
};
use model::{
    Histogram, Labels, LogIndex, MatchOp, Matcher, ReplicaId, STALE_NAN_BITS, Sample, ShardId,
    TenantId, TimeRange,
};
use prometheus_client::registry::Registry;

use super::{PlannedBatch, Shard};
use crate::head::DAY_MS;
use crate::kv::{Family, Kv, MemoryKv};
use crate::{StorageError, Store, StoreConfig};

/// The time at which the tests start: 30 s before the end of a day, in ms.
pub(super) const START: i64 = 20_000 * DAY_MS - 30_000;

/// A shard replica for tests, with an in-memory store, a log and a fake clock.
pub(super) struct Node {
    pub(super) kv: Arc<MemoryKv>,
    pub(super) shard: Arc<Shard>,
    log: Vec<Vec<u8>>,
    incarnation: u64,
    now: i64,
}

fn open_shard(kv: &Arc<MemoryKv>) -> Result<Arc<Shard>, StorageError> {
    let store = Store::open_on_key_value_backend(
        Arc::clone(kv) as Arc<dyn Kv>,
        StoreConfig::default(),
        &mut Registry::default(),
    )?;
    store.get_or_open_shard(ShardId(3), ReplicaId(1))
}

fn memory_store(config: StoreConfig) -> (Arc<MemoryKv>, Arc<Store>) {
    let kv = Arc::new(MemoryKv::new());
    let store = Store::open_on_key_value_backend(
        Arc::clone(&kv) as Arc<dyn Kv>,
        config,
        &mut Registry::default(),
    )
    .unwrap();
    (kv, store)
}

impl Node {
    pub(super) fn new() -> Self {
        let kv = Arc::new(MemoryKv::new());
        let shard = open_shard(&kv).unwrap();
        shard.begin_term(1);
        Self {
            kv,
            shard,
            log: Vec::new(),
            incarnation: 1,
            now: START,
        }
    }

    /// Creates a test replica that leads `shard` in an existing store.
    fn with_store(kv: &Arc<MemoryKv>, store: &Store, shard: u32) -> Self {
        let shard = store
            .get_or_open_shard(ShardId(shard), ReplicaId(1))
            .unwrap();
        shard.begin_term(1);
        Self {
            kv: Arc::clone(kv),
            shard,
            log: Vec::new(),
            incarnation: 1,
            now: START + DAY_MS,
        }
    }

    fn append_and_apply_log_entry(&mut self, entry: Vec<u8>) -> Vec<ShardReport> {
        self.log.push(entry);
        let index = self.log.len() as u64 - 1;
        self.shard
            .apply_entry(
                LogIndex(index),
                &self.log[index as usize],
                &index.to_be_bytes(),
            )
            .unwrap()
    }

    pub(super) fn write_batch(&mut self, batch: ShardBatch) -> ShardReport {
        self.try_write_batch(batch).unwrap()
    }

    fn try_write_batch(&mut self, batch: ShardBatch) -> Result<ShardReport, ShardWriteError> {
        let mut plan = self
            .shard
            .plan_raft_write_entry(&[Arc::new(batch)], self.now);
        match plan.verdicts.pop().unwrap() {
            PlannedBatch::InEntry(position) => Ok(self
                .append_and_apply_log_entry(plan.entry)
                .swap_remove(position)),
            PlannedBatch::NothingToCommit(report) => Ok(report),
            PlannedBatch::Rejected(error) => Err(error),
        }
    }

    /// Advances the shard's clock, which follows the timestamps in its log entries, to `now`, by
    /// applying an entry that only raises a retention cutoff far in the past.
    pub(super) fn advance_shard_clock(&mut self) {
        let entry = self
            .shard
            .build_retention_floor_entry(START - 300 * DAY_MS + self.log.len() as i64, self.now);
        self.append_and_apply_log_entry(entry);
    }

    fn apply_log_entry_unless_empty(&mut self, entry: Vec<u8>) {
        if !entry.is_empty() {
            self.append_and_apply_log_entry(entry);
        }
    }

    /// Enables day files, advances the time until no further samples are expected for past days,
    /// and flushes.
    fn advance_time_and_flush_for_day_file_compaction(&mut self) {
        self.shard.compaction.test_writes.set_day_files(true);
        self.now += crate::head::arrivals::QUIET_MS;
        self.apply_log_entry_unless_empty(
            self.shard
                .build_retire_unused_targets_entry(usize::MAX, self.now),
        );
        self.shard.flush().unwrap();
    }

    /// Chooses between data format 7, which is the default, and format 6.
    fn set_series_times(&self, is_enabled: bool) {
        (self.shard.compaction.test_writes).set_series_times(is_enabled);
    }

    fn run_all_shard_maintenance_steps(&self) {
        while self.shard.run_maintenance_step(1 << 16).unwrap().has_more {}
    }

    fn write_past_days_to_day_files(&mut self) {
        self.advance_time_and_flush_for_day_file_compaction();
        self.run_all_shard_maintenance_steps();
    }

    /// Evicts the series without a sample since `idle_since`, and lets them leave memory.
    fn unload_idle_series(&mut self, idle_since: i64) {
        // The second entry makes the evictions final.
        for _ in 0..2 {
            self.now += 60_000;
            let entry =
                (self.shard).build_evict_idle_series_entry(idle_since, usize::MAX, self.now);
            self.apply_log_entry_unless_empty(entry);
        }
        self.shard.flush().unwrap();
        self.run_all_shard_maintenance_steps();
    }

    fn day_file_names(&self) -> Vec<String> {
        self.kv.day_files().list_file_names("").unwrap()
    }

    fn delete_metric(&mut self, name: &str, range: TimeRange) {
        let selectors = [vec![Matcher::equal("__name__", name)]];
        self.apply_log_entry_unless_empty(
            self.shard
                .build_delete_samples_entry(&TenantId::anonymous(), &selectors, range, self.now)
                .unwrap(),
        );
    }

    /// Returns another replica that has applied the whole log, without flushing.
    fn new_replica_from_log_replay(&self) -> Self {
        let mut other = Self {
            now: self.now,
            ..Self::new()
        };
        self.log
            .iter()
            .for_each(|entry| drop(other.append_and_apply_log_entry(entry.clone())));
        other
    }

    /// Simulates a power cut: drops unflushed data, reopens the shard and replays the log.
    fn crash_and_recover(&mut self) {
        let (_, hash) = self.shard.state_hash();
        self.kv.cut_power();
        let writes = &self.shard.compaction.test_writes;
        let (has_files, has_times) = (writes.has_day_files(), writes.has_series_times());
        self.shard = open_shard(&self.kv).unwrap();
        self.set_series_times(has_times);
        self.shard.compaction.test_writes.set_day_files(has_files);

        let (durable, mark) = self.shard.durable_raft_state();
        let from = if mark.is_empty() { 0 } else { durable.0 + 1 };
        for index in from..self.log.len() as u64 {
            self.shard
                .apply_entry(
                    LogIndex(index),
                    &self.log[index as usize],
                    &index.to_be_bytes(),
                )
                .unwrap();
        }
        assert_eq!(
            self.shard.state_hash().1,
            hash,
            "replay leads to the same state"
        );

        self.incarnation += 1;
        self.shard.begin_term(self.incarnation);
    }

    pub(super) fn query_samples(
        &self,
        matchers: Vec<Matcher>,
        range: TimeRange,
    ) -> BTreeMap<Labels, Vec<(i64, u64)>> {
        read_samples(&*self.shard.series_reader(), matchers, range).unwrap()
    }
}

fn build_series_select_request(matchers: Vec<Matcher>, range: TimeRange) -> SelectRequest {
    SelectRequest {
        tenant: TenantId::anonymous(),
        matchers,
        range,
        budget: QueryBudget::unlimited(),
    }
}

pub(super) fn read_samples(
    source: &dyn SeriesSource,
    matchers: Vec<Matcher>,
    range: TimeRange,
) -> Result<BTreeMap<Labels, Vec<(i64, u64)>>, model::Failure> {
    let request = build_series_select_request(matchers, range);
    let mut result = BTreeMap::new();
    let mut series = source.select(&request)?;
    let mut data = SeriesData::default();

    while series.next_series(&mut data)? {
        let mut samples: Vec<_> = data
            .timestamps
            .iter()
            .copied()
            .zip(data.values.iter().map(|v| v.to_bits()))
            .collect();
        for (row, found) in &data.histograms {
            let code = HISTOGRAM | found.count as u64;
            let expected = histogram_for_value(code).unwrap();
            assert!(
                Histogram {
                    reset_hint: expected.reset_hint,
                    ..(**found).clone()
                }
                .is_bitwise_equal(&expected),
                "{found:?}"
            );
            assert_ne!(
                found.reset_hint,
                ResetHint::Reset,
                "reset hints are derived from the stored samples, not taken from senders"
            );
            samples[*row as usize].1 = code;
        }

        for (row, (_, code)) in samples.iter().enumerate() {
            assert_eq!(
                data.starts.get(row).copied().unwrap_or(0),
                test_start_timestamp_for_value(*code),
                "start of {code:x}"
            );
        }
        if !samples.is_empty() {
            assert!(
                result.insert(data.labels.clone(), samples).is_none(),
                "each series is returned once"
            );
        }
    }

    drop(series);
    assert_eq!(request.budget.charge_memory(0), Ok(()));
    Ok(result)
}

fn series_labels(i: usize) -> Labels {
    let name = format!("m{i}");
    match i {
        0..5 => Labels::from_pairs([
            ("__name__", name.as_str()),
            ("instance", "h:1"),
            ("job", "a"),
        ]),
        5..9 => Labels::from_pairs([
            ("__name__", name.as_str()),
            ("instance", "h:2"),
            ("job", "a"),
        ]),
        _ => Labels::from_pairs([("__name__", name.as_str()), ("job", "b")]),
    }
    .unwrap()
}

pub(super) const SERIES: usize = 12;

/// The high bits of a test sample value that stands for a histogram. The low 16 bits select which
/// histogram.
const HISTOGRAM: u64 = 0x7ff4_0000_dead_0000;

/// Returns the test histogram that the sample value `code` stands for, or `None` if it is a plain
/// float.
fn histogram_for_value(code: u64) -> Option<Histogram> {
    let number = (code & 0xffff) as usize;
    let length = number % 5;
    let layout = number as i8 % 3;
    (code & !0xffff == HISTOGRAM).then(|| Histogram {
        integer: number.is_multiple_of(2),
        reset_hint: [
            ResetHint::Unknown,
            ResetHint::Reset,
            ResetHint::NotReset,
            ResetHint::Gauge,
        ][number % 4],
        schema: if layout == 2 { -53 } else { layout },
        count: number as f64,
        sum: 0.5 * number as f64,
        positive_spans: vec![Span {
            offset: 1,
            length: length as u32,
        }],
        positive_buckets: (0..length).map(|i| (i * number) as f64).collect(),
        custom_values: (layout == 2).then(|| Arc::from([0.5, 1.0, 2.0, 5.0])),
        ..Histogram::default()
    })
}

/// Returns the start timestamp that the tests associate with a value.
fn test_start_timestamp_for_value(code: u64) -> i64 {
    if code == STALE_NAN_BITS || code.count_ones().is_multiple_of(3) {
        0
    } else {
        START - (code.count_ones() / 8) as i64 * 1000
    }
}

pub(super) fn build_shard_write_batch(
    series: &[(usize, Vec<(i64, u64)>)],
    scrape: Option<ScrapeMark>,
) -> ShardBatch {
    let mut out = ShardBatch {
        tenant: Some(TenantId::anonymous()),
        min_timestamp: i64::MIN,
        max_timestamp: i64::MAX,
        scrape,
        ..ShardBatch::default()
    };

    for (i, samples) in series {
        out.series.push(ShardSeries::New {
            labels: series_labels(*i),
            key: *i as u64 * 7,
        });
        for (timestamp, code) in samples {
            match histogram_for_value(*code) {
                None => {
                    out.samples.push(Sample {
                        timestamp: *timestamp,
                        value: f64::from_bits(*code),
                    });
                    out.starts.push(test_start_timestamp_for_value(*code));
                }
                Some(histogram) => {
                    out.histograms.push((*timestamp, Arc::new(histogram)));
                    out.histogram_starts
                        .push(test_start_timestamp_for_value(*code));
                }
            }
        }
        out.ends
            .push((out.samples.len() as u32, out.histograms.len() as u32));
    }
    out
}

pub(super) fn all_series_matchers() -> Vec<Matcher> {
    vec![Matcher::new("__name__", MatchOp::NotEqual, "").unwrap()]
}

/// Returns one batch with the float samples of each metric and instance.
fn float_batch(series: impl IntoIterator<Item = (String, String, Vec<(i64, f64)>)>) -> ShardBatch {
    let mut out = build_shard_write_batch(&[], None);
    for (name, instance, samples) in series {
        let labels = Labels::from_pairs([("__name__", name), ("instance", instance)]).unwrap();
        out.series.push(ShardSeries::New { labels, key: 0 });
        out.samples.extend(
            samples
                .into_iter()
                .map(|(timestamp, value)| Sample { timestamp, value }),
        );
        out.ends.push((out.samples.len() as u32, 0));
    }
    out
}

/// Runs a select and returns the sample count of each non-empty series.
fn sample_counts(
    node: &Node,
    request: &SelectRequest,
) -> Result<BTreeMap<Labels, usize>, model::Failure> {
    let reader = node.shard.series_reader();
    let mut data = SeriesData::default();
    let mut counts = BTreeMap::new();
    let mut series = reader.select(request)?;
    while series.next_series(&mut data)? {
        counts.extend(
            (!data.timestamps.is_empty()).then(|| (data.labels.clone(), data.timestamps.len())),
        );
    }
    Ok(counts)
}

/// Returns one batch of `tenant` with the given series, whose samples all have the value 0.
fn batch_of_series(tenant: TenantId, series: &[(Labels, Vec<i64>)]) -> ShardBatch {
    let mut out = build_shard_write_batch(&[], None);
    out.tenant = Some(tenant);
    for (labels, timestamps) in series {
        let labels = labels.clone();
        out.series.push(ShardSeries::New { labels, key: 0 });
        let samples = timestamps.iter().map(|&timestamp| Sample {
            timestamp,
            value: 0.0,
        });
        out.samples.extend(samples);
        out.ends.push((out.samples.len() as u32, 0));
    }
    out
}

/// Returns a pseudo-random number below `bound` that depends only on `seed` and `index`.
fn seeded_number(seed: u64, index: u64, bound: u64) -> u64 {
    xxhash_rust::xxh3::xxh3_64_with_seed(&index.to_le_bytes(), seed) % bound
}
