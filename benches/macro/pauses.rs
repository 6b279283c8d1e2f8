//! For how long reads and writes of a shard wait while it does each kind of work that touches many series at once.
//!
//! One thread reads a series and another writes samples to it in a loop while the work runs; the longest
//! latency of each is printed. Scheduling delays count too, so the first line, with no work at all, shows the
//! machine's share.
//!
//! `cargo bench -p benches --bench pauses [-- SERIES]`

#![allow(clippy::print_stdout, reason = "a benchmark prints its figures")]
#![allow(clippy::disallowed_methods, reason = "it tries again and again, with pauses")]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, QueryBudget, SelectRequest, SeriesData, ShardBatch, ShardSeries, SystemClock};
use model::{Labels, LogIndex, Matcher, ReplicaId, STALE_NAN_BITS, Sample, ShardId, TenantId, TimeRange};
use prometheus_client::registry::Registry;
use storage::{PlannedBatch, Shard, Store, StoreConfig};

const MINUTE: i64 = 60_000;
const DAY: i64 = 24 * 60 * MINUTE;
/// New series of one entry: as many as its bound lets in.
const BATCH: usize = 20_000;
/// Series of a target.
const TARGET: usize = 1000;
/// How often reads and writes are tried.
const PACE: Duration = Duration::from_millis(1);

/// A shard with its log.
struct World {
    store: Arc<Store>,
    shard: Arc<Shard>,
    /// The next index; held while an entry is planned and applied.
    next: Mutex<u64>,
    now: AtomicU64,
    clock: SystemClock,
}

fn labels(i: usize) -> Labels {
    let (target, series) = (i / TARGET, i % TARGET);
    Labels::from_pairs([
        ("__name__", format!("http_request_duration_seconds_bucket_{}", series / 10)),
        ("instance", format!("10.0.{}.{}:9100", target / 250, target % 250)),
        ("job", format!("job-{}", target % 20)),
        ("le", (series % 10).to_string()),
        ("path", format!("/api/v1/thing/{i}")),
    ])
    .expect("good labels")
}

impl World {
    fn now(&self) -> i64 {
        self.now.load(Ordering::Relaxed) as i64
    }

    fn pass(&self, ms: i64) {
        self.now.fetch_add(ms as u64, Ordering::Relaxed);
    }

    fn request(&self, matchers: Vec<Matcher>, range: TimeRange) -> SelectRequest {
        SelectRequest { tenant: TenantId::anonymous(), matchers, range, budget: QueryBudget::unlimited() }
    }

    /// Plans and applies an entry; gives how long it took.
    fn commit(&self, plan: impl FnOnce(&Shard) -> Result<Vec<u8>>) -> Result<bool> {
        let mut next = self.next.lock().unwrap_or_else(PoisonError::into_inner);
        let entry = plan(&self.shard)?;
        if !entry.is_empty() {
            self.shard.apply(LogIndex(*next), &entry, b"mark")?;
            *next += 1;
        }
        Ok(!entry.is_empty())
    }

    /// Writes a value to series.
    fn write(&self, series: std::ops::Range<usize>, value: f64) -> Result<()> {
        let timestamp = self.now();
        let batch = ShardBatch {
            tenant: Some(TenantId::anonymous()),
            series: series
                .clone()
                .map(|i| ShardSeries::New { labels: labels(i), key: (i / TARGET) as u64 })
                .collect(),
            ends: (1..=series.len() as u32).map(|end| (end, 0)).collect(),
            samples: vec![Sample { timestamp, value }; series.len()],
            min_timestamp: i64::MIN,
            max_timestamp: i64::MAX,
            ..ShardBatch::default()
        };
        let batch = Arc::new(batch);
        self.commit(|shard| {
            let plan = shard.plan(&[Arc::clone(&batch)], timestamp);
            ensure!(!matches!(plan.verdicts[..], [PlannedBatch::Refused(_)]), "the write is refused");
            Ok(plan.entry)
        })?;
        Ok(())
    }

    fn read(&self, matcher: Matcher) -> Result<usize> {
        let reader = self.shard.reader();
        let mut series = reader.select(&self.request(vec![matcher], TimeRange::ALL))?;
        let (mut data, mut samples) = (SeriesData::default(), 0);
        while series.next_series(&mut data)? {
            samples += data.stamps.len();
        }
        Ok(samples)
    }

    /// Does `work`, and prints how long it took and the longest that a read and a write took meanwhile.
    fn measure(&self, what: &str, work: impl FnOnce() -> Result<()>) -> Result<()> {
        let over = AtomicBool::new(false);
        let probe = |once: &(dyn Fn(u64) -> Result<()> + Sync)| -> Result<Duration> {
            let mut longest = Duration::ZERO;
            for n in 0.. {
                let started = self.clock.monotonic();
                once(n)?;
                longest = longest.max(self.clock.monotonic().saturating_sub(started));
                if over.load(Ordering::Relaxed) {
                    break;
                }
                std::thread::sleep(PACE);
            }
            Ok(longest)
        };
        let started = self.clock.monotonic();
        let (reads, writes) = std::thread::scope(|scope| -> Result<(Duration, Duration)> {
            let reads = scope.spawn(|| probe(&|_| self.read(Matcher::equal("path", "/probe")).map(|_| ())));
            let writes = scope.spawn(|| {
                probe(&|n| {
                    self.pass(1);
                    self.write_probe(n as f64)
                })
            });
            let done = work();
            over.store(true, Ordering::Relaxed);
            let joined = |thread: std::thread::ScopedJoinHandle<'_, Result<Duration>>| {
                thread.join().ok().context("a probe panicked")?
            };
            let times = (joined(reads)?, joined(writes)?);
            done?;
            Ok(times)
        })?;
        let took = self.clock.monotonic().saturating_sub(started).as_secs_f64();
        let ms = |time: Duration| time.as_secs_f64() * 1e3;
        let mib = self.shard.memory() >> 20;
        println!("| {what} | {took:.2} | {:.0} | {:.0} | {mib} |", ms(reads), ms(writes));
        Ok(())
    }

    fn write_probe(&self, value: f64) -> Result<()> {
        let timestamp = self.now();
        let probe = Labels::from_pairs([("__name__", "probe"), ("job", "probe"), ("path", "/probe")])?;
        let batch = Arc::new(ShardBatch {
            tenant: Some(TenantId::anonymous()),
            series: vec![ShardSeries::New { labels: probe, key: 0 }],
            ends: vec![(1, 0)],
            samples: vec![Sample { timestamp, value }],
            min_timestamp: i64::MIN,
            max_timestamp: i64::MAX,
            ..ShardBatch::default()
        });
        self.commit(|shard| Ok(shard.plan(&[Arc::clone(&batch)], timestamp).entry))?;
        Ok(())
    }

    /// Background work until there is none.
    fn background(&self) -> Result<()> {
        while self.shard.merge_step(4 << 20)?.more {}
        Ok(())
    }
}

fn run(series: usize) -> Result<()> {
    let folder = tempfile::tempdir()?;
    let store = Store::open(&folder.path().join("db"), StoreConfig::default(), &mut Registry::default())?;
    let shard = store.shard(ShardId(1), ReplicaId(1))?;
    shard.begin_term(1);
    let clock = SystemClock::new();
    // Two hours into a day, so that the day before is over.
    let start = clock.now_ms() / DAY * DAY + 2 * 60 * MINUTE;
    let world = World { store, shard, next: Mutex::new(0), now: AtomicU64::new(start as u64), clock };
    let all = |value: f64| -> Result<()> {
        for first in (0..series).step_by(BATCH) {
            world.write(first..(first + BATCH).min(series), value)?;
        }
        Ok(())
    };
    println!("{series} series in one shard\n");
    println!(
        "| work | s | longest read, ms | longest write, ms | memory then, MiB |\n|---|---:|---:|---:|---:|"
    );
    world.measure("none", || {
        std::thread::sleep(Duration::from_secs(1));
        Ok(())
    })?;
    world.measure("new series", || all(1.0))?;
    world.measure("flush of new series", || Ok(world.shard.flush().map(|_| ())?))?;
    world.pass(MINUTE);
    world.measure("a sample to each", || all(2.0))?;
    world.pass(61 * MINUTE);
    world.measure("tiles of an hour ago are closed", || all(3.0))?;
    world.measure("flush", || Ok(world.shard.flush().map(|_| ())?))?;
    world.measure("query of all", || {
        let job = Matcher::new("job", model::MatchOp::NotEqual, "probe")?;
        ensure!(world.read(job)? == 3 * series, "every sample is there");
        Ok(())
    })?;
    world.measure("query that tries an expression on each value", || {
        ensure!(
            world.read(Matcher::new("path", model::MatchOp::Regex, "/api/.*/thing/.*7.*7")?)? > 0,
            "some match"
        );
        Ok(())
    })?;
    world.measure("values of a label of all, in an hour", || {
        let range = TimeRange { after: world.now() - 60 * MINUTE, until: world.now() };
        let found = world.shard.reader().label_values(&world.request(Vec::new(), range), "path", 0)?;
        ensure!(found.len() == series + 1, "{} values", found.len());
        Ok(())
    })?;
    world.measure("status", || {
        ensure!(world.store.status(&TenantId::anonymous(), 10)?.series as usize > series, "series");
        Ok(())
    })?;
    world.measure("snapshot", || Ok(world.store.checkpoint(&folder.path().join("copy"))?))?;
    // A third of the targets end, and are deleted.
    let ended = series / 3 / TARGET * TARGET;
    world.pass(MINUTE);
    world.measure("a third ends", || {
        for first in (0..ended).step_by(BATCH) {
            world.write(first..(first + BATCH).min(ended), f64::from_bits(STALE_NAN_BITS))?;
        }
        Ok(())
    })?;
    let targets = (0..ended / TARGET).map(|t| format!("10.0.{}.{}:9100", t / 250, t % 250));
    let selectors: Vec<Vec<Matcher>> =
        targets.map(|target| vec![Matcher::equal("instance", target)]).collect();
    world.measure("they are deleted", || {
        let delete = |shard: &Shard| {
            Ok(shard.plan_delete(&TenantId::anonymous(), &selectors, TimeRange::ALL, world.now())?)
        };
        ensure!(world.commit(delete)?, "something is deleted");
        Ok(())
    })?;
    world.measure("they leave the disk", || {
        world.shard.flush()?;
        world.shard.clean_deleted()?;
        Ok(())
    })?;
    world.pass(61 * MINUTE);
    for first in (ended..series).step_by(BATCH) {
        world.write(first..(first + BATCH).min(series), 4.0)?;
    }
    let evict = || {
        let idle = world.now() - 30 * MINUTE;
        while world.commit(|shard| Ok(shard.plan_evict(idle, 10_000, world.now())))? {}
        Ok(())
    };
    world.measure("they are evicted", evict)?;
    world.pass(MINUTE);
    world.measure("they leave memory", || {
        evict()?;
        world.shard.flush()?;
        world.background()?;
        let left = world.store.status(&TenantId::anonymous(), 10)?.series as usize;
        ensure!(left == series - ended + 1, "{left} series are in memory");
        Ok(())
    })?;
    world.pass(DAY + 3 * 60 * MINUTE);
    world.measure("the day is sealed", || {
        world.write_probe(0.0)?;
        world.background()?;
        world.shard.flush()?;
        world.background()
    })?;
    Ok(())
}

fn main() -> Result<()> {
    run(std::env::args().skip(1).find_map(|argument| argument.parse().ok()).unwrap_or(1_000_000))
}
