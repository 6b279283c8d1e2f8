//! Measures how long each kind of bulk operation on a shard stalls its reads and writes.
//!
//! While the operation runs, one thread reads a series in a loop and another writes samples to it.
//! The highest latency of each is printed. Scheduling delays count too, so the first row, which has
//! no operation, shows the machine's own noise.
//!
//! `cargo bench -p benches --bench pauses [-- SERIES]`

#![allow(clippy::print_stdout, reason = "a benchmark prints its results")]
#![allow(
    clippy::disallowed_methods,
    reason = "the probes sleep between requests"
)]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use model::seam::{
    Clock as _, QueryBudget, SelectRequest, SeriesData, ShardBatch, ShardSeries, SystemClock,
};
use model::{
    Labels, LogIndex, Matcher, ReplicaId, STALE_NAN_BITS, Sample, ShardId, TenantId, TimeRange,
};
use prometheus_client::registry::Registry;
use storage::{PlannedBatch, Shard, Store, StoreConfig};

const MINUTE: i64 = 60_000;
const DAY: i64 = 24 * 60 * MINUTE;
/// The number of new series per log entry, which is as many as the entry limit allows.
const SERIES_PER_ENTRY: usize = 20_000;
const SERIES_PER_TARGET: usize = 1000;
/// The delay between consecutive reads, or writes, of the series that is used to measure latency.
const PROBE_INTERVAL: Duration = Duration::from_millis(1);

/// A shard with a simulated log position and simulated time.
struct Fixture {
    store: Arc<Store>,
    shard: Arc<Shard>,
    /// The index of the shard's next log entry. The lock is held while an entry is planned and
    /// applied.
    next_index: Mutex<u64>,
    now_ms: AtomicU64,
    clock: SystemClock,
}

fn synthetic_series_labels(i: usize) -> Labels {
    let target = i / SERIES_PER_TARGET;
    let series = i % SERIES_PER_TARGET;
    Labels::from_pairs([
        (
            "__name__",
            format!("http_request_duration_seconds_bucket_{}", series / 10),
        ),
        (
            "instance",
            format!("10.0.{}.{}:9100", target / 250, target % 250),
        ),
        ("job", format!("job-{}", target % 20)),
        ("le", (series % 10).to_string()),
        ("path", format!("/api/v1/thing/{i}")),
    ])
    .expect("the labels are valid")
}

impl Fixture {
    fn simulated_now_ms(&self) -> i64 {
        self.now_ms.load(Ordering::Relaxed) as i64
    }

    fn advance_simulated_time(&self, ms: i64) {
        self.now_ms.fetch_add(ms as u64, Ordering::Relaxed);
    }

    fn build_select_request(&self, matchers: Vec<Matcher>, range: TimeRange) -> SelectRequest {
        SelectRequest {
            tenant: TenantId::anonymous(),
            matchers,
            range,
            budget: QueryBudget::unlimited(),
        }
    }

    /// Builds a log entry with `plan` and applies it to the shard. Returns `false` if the entry is
    /// empty, so that there is nothing to apply.
    fn plan_and_apply_log_entry(
        &self,
        plan: impl FnOnce(&Shard) -> Result<Vec<u8>>,
    ) -> Result<bool> {
        let mut next_index = self
            .next_index
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let entry = plan(&self.shard)?;
        if !entry.is_empty() {
            self.shard
                .apply_entry(LogIndex(*next_index), &entry, b"mark")?;
            *next_index += 1;
        }
        Ok(!entry.is_empty())
    }

    /// Writes one sample with `value` to each series in the range.
    fn write_samples(&self, series: std::ops::Range<usize>, value: f64) -> Result<()> {
        let timestamp = self.simulated_now_ms();
        let batch = ShardBatch {
            tenant: Some(TenantId::anonymous()),
            series: series
                .clone()
                .map(|i| ShardSeries::New {
                    labels: synthetic_series_labels(i),
                    key: (i / SERIES_PER_TARGET) as u64,
                })
                .collect(),
            ends: (1..=series.len() as u32).map(|end| (end, 0)).collect(),
            samples: vec![Sample { timestamp, value }; series.len()],
            min_timestamp: i64::MIN,
            max_timestamp: i64::MAX,
            ..ShardBatch::default()
        };

        let batch = Arc::new(batch);
        self.plan_and_apply_log_entry(|shard| {
            let plan = shard.plan_raft_write_entry(&[Arc::clone(&batch)], timestamp);
            ensure!(
                !matches!(plan.verdicts[..], [PlannedBatch::Rejected(_)]),
                "the write was rejected"
            );
            Ok(plan.entry)
        })?;
        Ok(())
    }

    fn count_matching_samples(&self, matcher: Matcher) -> Result<usize> {
        let reader = self.shard.series_reader();
        let mut series =
            reader.select(&self.build_select_request(vec![matcher], TimeRange::ALL))?;
        let mut data = SeriesData::default();
        let mut samples = 0;
        while series.next_series(&mut data)? {
            samples += data.timestamps.len();
        }
        Ok(samples)
    }

    /// Runs `work`, and prints its duration and the highest read and write latency during it.
    fn measure_read_and_write_stalls(
        &self,
        title: &str,
        work: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let is_finished = AtomicBool::new(false);
        let probe = |operation: &(dyn Fn(u64) -> Result<()> + Sync)| -> Result<Duration> {
            let mut longest = Duration::ZERO;
            for n in 0.. {
                let started = self.clock.monotonic_time();
                operation(n)?;
                longest = longest.max(self.clock.monotonic_time().saturating_sub(started));
                if is_finished.load(Ordering::Relaxed) {
                    break;
                }
                std::thread::sleep(PROBE_INTERVAL);
            }
            Ok(longest)
        };

        let started = self.clock.monotonic_time();
        let (reads, writes) = std::thread::scope(|scope| -> Result<(Duration, Duration)> {
            let reads = scope.spawn(|| {
                probe(&|_| {
                    self.count_matching_samples(Matcher::equal("path", "/probe"))
                        .map(|_| ())
                })
            });
            let writes = scope.spawn(|| {
                probe(&|n| {
                    self.advance_simulated_time(1);
                    self.write_latency_probe_sample(n as f64)
                })
            });

            let work_result = work();
            is_finished.store(true, Ordering::Relaxed);

            let join_probe = |thread: std::thread::ScopedJoinHandle<'_, Result<Duration>>| {
                thread.join().ok().context("a probe panicked")?
            };
            let latencies = (join_probe(reads)?, join_probe(writes)?);
            work_result?;
            Ok(latencies)
        })?;

        let elapsed_s = self
            .clock
            .monotonic_time()
            .saturating_sub(started)
            .as_secs_f64();
        let ms = |time: Duration| time.as_secs_f64() * 1e3;
        let mib = self.shard.memory_bytes() >> 20;
        println!(
            "| {title} | {elapsed_s:.2} | {:.0} | {:.0} | {mib} |",
            ms(reads),
            ms(writes)
        );
        Ok(())
    }

    fn write_latency_probe_sample(&self, value: f64) -> Result<()> {
        let timestamp = self.simulated_now_ms();
        let probe =
            Labels::from_pairs([("__name__", "probe"), ("job", "probe"), ("path", "/probe")])?;
        let batch = Arc::new(ShardBatch {
            tenant: Some(TenantId::anonymous()),
            series: vec![ShardSeries::New {
                labels: probe,
                key: 0,
            }],
            ends: vec![(1, 0)],
            samples: vec![Sample { timestamp, value }],
            min_timestamp: i64::MIN,
            max_timestamp: i64::MAX,
            ..ShardBatch::default()
        });
        self.plan_and_apply_log_entry(|shard| {
            Ok(shard
                .plan_raft_write_entry(&[Arc::clone(&batch)], timestamp)
                .entry)
        })?;
        Ok(())
    }

    /// Runs compaction steps until no work is left.
    fn compact_fully(&self) -> Result<()> {
        while self.shard.run_maintenance_step(4 << 20)?.has_more {}
        Ok(())
    }
}

fn run_shard_stall_benchmark(series: usize) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let store = Store::open(
        &dir.path().join("db"),
        StoreConfig::default(),
        &mut Registry::default(),
    )?;
    let shard = store.get_or_open_shard(ShardId(1), ReplicaId(1))?;
    shard.begin_term(1);

    let clock = SystemClock::new();
    // Start the simulated clock two hours after midnight UTC, so that the previous day has already
    // ended.
    let start = clock.now_ms() / DAY * DAY + 2 * 60 * MINUTE;
    let fixture = Fixture {
        store,
        shard,
        next_index: Mutex::new(0),
        now_ms: AtomicU64::new(start as u64),
        clock,
    };

    let write_all_series = |value: f64| -> Result<()> {
        for first in (0..series).step_by(SERIES_PER_ENTRY) {
            fixture.write_samples(first..(first + SERIES_PER_ENTRY).min(series), value)?;
        }
        Ok(())
    };

    println!("{series} series in one shard\n");
    println!(
        "| work | s | longest read, ms | longest write, ms | memory then, MiB |\n|---|---:|---:|---:|---:|"
    );
    fixture.measure_read_and_write_stalls("none", || {
        std::thread::sleep(Duration::from_secs(1));
        Ok(())
    })?;

    fixture.measure_read_and_write_stalls("new series", || write_all_series(1.0))?;
    fixture.measure_read_and_write_stalls("flush of new series", || {
        Ok(fixture.shard.flush().map(|_| ())?)
    })?;
    fixture.advance_simulated_time(MINUTE);
    fixture.measure_read_and_write_stalls("a sample to each", || write_all_series(2.0))?;
    fixture.advance_simulated_time(61 * MINUTE);
    fixture.measure_read_and_write_stalls("tiles of an hour ago are closed", || {
        write_all_series(3.0)
    })?;
    fixture.measure_read_and_write_stalls("flush", || Ok(fixture.shard.flush().map(|_| ())?))?;

    fixture.measure_read_and_write_stalls("query of all", || {
        let job = Matcher::new("job", model::MatchOp::NotEqual, "probe")?;
        ensure!(
            fixture.count_matching_samples(job)? == 3 * series,
            "the query must return every sample"
        );
        Ok(())
    })?;
    fixture.measure_read_and_write_stalls(
        "query that tries an expression on each value",
        || {
            ensure!(
                fixture.count_matching_samples(Matcher::new(
                    "path",
                    model::MatchOp::Regex,
                    "/api/.*/thing/.*7.*7"
                )?)? > 0,
                "the regex must match some series"
            );
            Ok(())
        },
    )?;

    fixture.measure_read_and_write_stalls("values of a label of all, in an hour", || {
        let range = TimeRange {
            after: fixture.simulated_now_ms() - 60 * MINUTE,
            until: fixture.simulated_now_ms(),
        };
        let found = fixture.shard.series_reader().label_values(
            &fixture.build_select_request(Vec::new(), range),
            "path",
            0,
        )?;
        ensure!(found.len() == series + 1, "{} values", found.len());
        Ok(())
    })?;

    fixture.measure_read_and_write_stalls("status", || {
        ensure!(
            fixture
                .store
                .tsdb_status(&TenantId::anonymous(), 10)?
                .series as usize
                > series,
            "series"
        );
        Ok(())
    })?;
    fixture.measure_read_and_write_stalls("snapshot", || {
        Ok(fixture
            .store
            .create_database_checkpoint(&dir.path().join("copy"))?)
    })?;

    // The series of a third of the scrape targets go stale and are then deleted.
    let stale_series = series / 3 / SERIES_PER_TARGET * SERIES_PER_TARGET;
    fixture.advance_simulated_time(MINUTE);
    fixture.measure_read_and_write_stalls("a third ends", || {
        for first in (0..stale_series).step_by(SERIES_PER_ENTRY) {
            fixture.write_samples(
                first..(first + SERIES_PER_ENTRY).min(stale_series),
                f64::from_bits(STALE_NAN_BITS),
            )?;
        }
        Ok(())
    })?;

    let targets =
        (0..stale_series / SERIES_PER_TARGET).map(|t| format!("10.0.{}.{}:9100", t / 250, t % 250));
    let selectors: Vec<Vec<Matcher>> = targets
        .map(|target| vec![Matcher::equal("instance", target)])
        .collect();
    fixture.measure_read_and_write_stalls("they are deleted", || {
        let delete = |shard: &Shard| {
            Ok(shard.build_delete_samples_entry(
                &TenantId::anonymous(),
                &selectors,
                TimeRange::ALL,
                fixture.simulated_now_ms(),
            )?)
        };
        ensure!(
            fixture.plan_and_apply_log_entry(delete)?,
            "the deletion must match some series"
        );
        Ok(())
    })?;
    fixture.measure_read_and_write_stalls("they leave the disk", || {
        fixture.shard.flush()?;
        fixture.shard.purge_deleted_samples()?;
        Ok(())
    })?;

    fixture.advance_simulated_time(61 * MINUTE);
    for first in (stale_series..series).step_by(SERIES_PER_ENTRY) {
        fixture.write_samples(first..(first + SERIES_PER_ENTRY).min(series), 4.0)?;
    }

    let evict =
        || {
            let idle_cutoff = fixture.simulated_now_ms() - 30 * MINUTE;
            while fixture.plan_and_apply_log_entry(|shard| {
                Ok(shard.build_evict_idle_series_entry(
                    idle_cutoff,
                    10_000,
                    fixture.simulated_now_ms(),
                ))
            })? {}
            Ok(())
        };
    fixture.measure_read_and_write_stalls("they are evicted", evict)?;
    fixture.advance_simulated_time(MINUTE);
    fixture.measure_read_and_write_stalls("they leave memory", || {
        evict()?;
        fixture.shard.flush()?;
        fixture.compact_fully()?;
        let remaining = fixture
            .store
            .tsdb_status(&TenantId::anonymous(), 10)?
            .series as usize;
        ensure!(
            remaining == series - stale_series + 1,
            "{remaining} series are in memory"
        );
        Ok(())
    })?;

    fixture.advance_simulated_time(DAY + 3 * 60 * MINUTE);
    fixture.measure_read_and_write_stalls("the day is sealed", || {
        fixture.write_latency_probe_sample(0.0)?;
        fixture.compact_fully()?;
        fixture.shard.flush()?;
        fixture.compact_fully()
    })?;
    Ok(())
}

fn main() -> Result<()> {
    run_shard_stall_benchmark(
        std::env::args()
            .skip(1)
            .find_map(|argument| argument.parse().ok())
            .unwrap_or(1_000_000),
    )
}
