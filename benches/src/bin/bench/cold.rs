//! Measures cold storage: one history of samples at 15 s, first without cold storage, then with
//! `after: 35d` and `after: 7d`. The exit code is 1 if a result exceeds its limit.

mod cluster;
mod queries;

use std::sync::mpsc::sync_channel;
use std::time::Duration;

use anyhow::{Result, ensure};
use benches::generate::{HistoryGenerator, WorkloadShape};
use benches::report::Report;
use benches::send::send_write_requests;
use testkit::bucket::Conditions;
use testkit::disk_usage_bytes;

use cluster::Cluster;
use queries::{Queries, Response, send_query};

use crate::options::{Options, scratch_dir};

const DAY_S: i64 = 86_400;
/// The length of history for which the limits of disk space are defined.
const FULL_DAYS: i64 = 400;
/// The values of `after` in days, each with the target for disk space and moves in percent.
const SETTINGS: [(i64, Option<f64>); 2] = [(35, None), (7, Some(5.0))];
const MAX_PERCENT: f64 = 15.0;
const BUCKET_DELAY: Duration = Duration::from_millis(30);
const CONNECTIONS: usize = 4;
/// Two hours of each series in one request.
const STEPS_PER_REQUEST: usize = 480;
/// The number of requests per target that are generated ahead. All would not fit in memory.
const REQUESTS_PER_BATCH: usize = 24;

/// The bytes that a node with a replica of each shard needs.
struct Footprint {
    day_files: f64,
    database: f64,
    directory: f64,
    /// What an empty node fetches to get its replicas.
    moved: f64,
}

impl Footprint {
    fn measure(cluster: &Cluster, moved: f64) -> Result<Self> {
        let dir = cluster.data_dir(0);
        Ok(Self {
            day_files: cluster.day_file_sizes(0)?.values().sum::<u64>() as f64,
            database: disk_usage_bytes(&dir.join("db"))? as f64,
            directory: disk_usage_bytes(&dir)? as f64,
            moved,
        })
    }

    /// Returns each size with its name, and whether the limits apply to it. The whole directory
    /// includes the WAL and reserved space, which do not grow with the history.
    fn sizes(&self) -> [(&'static str, f64, bool); 4] {
        [
            ("day files", self.day_files, false),
            ("local disk: day files and database", self.database, true),
            ("whole data directory", self.directory, false),
            ("bytes per move", self.moved, true),
        ]
    }
}

/// Writes the history while it is generated. Returns the number of samples.
fn write_history(cluster: &Cluster, shape: &WorkloadShape) -> Result<u64> {
    let mut generator = HistoryGenerator::new(shape).with_steps_per_request(STEPS_PER_REQUEST);
    let (sender, batches) = sync_channel(1);
    std::thread::spawn(move || {
        loop {
            let batch = Vec::from_iter(generator.by_ref().take(REQUESTS_PER_BATCH));
            if batch.is_empty() || sender.send(batch).is_err() {
                break;
            }
        }
    });
    let send = |batch: Vec<_>| {
        Ok(send_write_requests(cluster.address(), "/api/v1/write", &batch, CONNECTIONS)?.samples)
    };
    batches.into_iter().map(send).sum()
}

fn send_queries(cluster: &Cluster, paths: &[String]) -> Result<Vec<Response>> {
    paths.iter().map(|path| send_query(cluster, path)).collect()
}

/// Sends each of `paths` to nodes with empty caches, and once more. Returns both responses of each.
fn time_queries(cluster: &mut Cluster, paths: &[String]) -> Result<Vec<[Response; 2]>> {
    let time = |path: &String| {
        cluster.restart_with_empty_caches()?;
        Ok([send_query(cluster, path)?, send_query(cluster, path)?])
    };
    paths.iter().map(time).collect()
}

fn count_differences<'a>(
    expected: impl IntoIterator<Item = &'a Response>,
    found: impl IntoIterator<Item = &'a Response>,
) -> usize {
    let pairs = expected.into_iter().zip(found);
    pairs.filter(|(a, b)| a.body != b.body).count()
}

fn report_requests_without_samples(
    cluster: &mut Cluster,
    queries: &Queries,
    report: &mut Report,
) -> Result<()> {
    cluster.bucket.take_requests();
    cluster.restart_with_empty_caches()?;
    cluster.wait_until_settled();
    let at_startup = cluster.bucket.take_day_file_requests().len();
    report.add(
        "requests for day files at startup",
        at_startup as f64,
        Some(0.0),
        None,
    );

    let responses = send_queries(cluster, &queries.labels())?;
    let requests: usize = responses.iter().map(|labels| labels.requests.len()).sum();
    let name = "requests for labels, label values and series of whole days";
    report.add(name, requests as f64, Some(0.0), None);
    Ok(())
}

/// Takes the results of [`time_queries`] for one target and for one metric.
fn report_timed_queries(
    local: &[[Response; 2]],
    cold: &[[Response; 2]],
    days: i64,
    report: &mut Report,
) -> Result<()> {
    ensure!(
        cold.iter().all(|[first, _]| !first.requests.is_empty()),
        "a query of cold days did not read from the bucket"
    );
    let cached: usize = cold.iter().map(|[_, again]| again.requests.len()).sum();
    let name = "requests for a cached query";
    report.add(name, cached as f64, Some(0.0), None);
    let name = "most requests per metric, shard and cold day, beside 1 per 8 MiB";
    let most = cold[1][0].most_requests_per_day_file();
    report.add(name, most as f64, Some(2.0), Some(1.0));

    let names = [("100 series", Some(2.0)), ("one metric", None)];
    for (((name, target), [local, local_again]), [cold, cold_again]) in
        names.into_iter().zip(local).zip(cold)
    {
        let name = format!("{name} over {days} days");
        report.add(&format!("{name}, cold, s"), cold.seconds, None, target);
        for (case, value) in [
            ("cold, requests", cold.requests.len() as f64),
            ("cold, MB fetched", cold.fetched_megabytes()),
            ("cold and cached, s", cold_again.seconds),
            ("local, s", local.seconds),
            ("local and cached, s", local_again.seconds),
        ] {
            report.note(&format!("{name}, {case}"), value);
        }
    }
    Ok(())
}

fn measure(cluster: &mut Cluster, shape: &WorkloadShape, queries: &Queries) -> Result<Report> {
    let mut report = Report::default();
    let days = (queries.end - queries.start) / DAY_S;
    println!("writing {days} days of {} series", shape.series);
    let samples = write_history(cluster, shape)?;
    println!("sealing and replicating {samples} samples");
    cluster.seal_history()?;
    let moved = cluster.grow_to_three_replicas()?;

    println!("measuring without cold storage");
    let compared = queries.for_comparison();
    let timed = [queries.one_target(), queries.one_metric()];
    let local_times = time_queries(cluster, &timed)?;
    let expected = send_queries(cluster, &compared)?;
    let mut whole_files = cluster.day_file_sizes(0)?;
    let whole = Footprint::measure(cluster, moved)?;
    for (name, bytes, _) in whole.sizes() {
        report.note(&format!("without cold storage, {name}, MB"), bytes / 1e6);
    }

    let mut differences = 0;
    for (after_days, target) in SETTINGS {
        println!("measuring with after={after_days}d");
        cluster.move_days_to_bucket(after_days)?;
        let moved = cluster.replace_last_node()?;
        // The cache is limited by `cache_size`, not by the history, so it is left out.
        cluster.restart_with_empty_caches()?;
        let sizes = Footprint::measure(cluster, moved)?.sizes();
        for ((name, bytes, is_limited), (_, before, _)) in sizes.into_iter().zip(whole.sizes()) {
            let is_limited = is_limited && days >= FULL_DAYS;
            report.add(
                &format!("after={after_days}d, {name}, %"),
                100.0 * bytes / before,
                is_limited.then_some(MAX_PERCENT),
                target.filter(|_| is_limited),
            );
        }
        differences += count_differences(&expected, &send_queries(cluster, &compared)?);
    }

    let stored: usize = cluster.bucket.object_sizes().values().sum();
    // A skeleton has another name than the file that it replaces.
    let remaining = cluster.day_file_sizes(0)?;
    whole_files.retain(|path, _| !remaining.contains_key(path));
    let replica = whole_files.values().sum::<u64>() as f64;
    let name = "bucket size with three replicas, against the same days on one";
    report.add(name, stored as f64 / replica, Some(1.1), Some(1.02));

    println!("measuring requests and times");
    cluster.bucket.set_conditions(Conditions {
        delay: BUCKET_DELAY,
        ..Conditions::default()
    });
    report_requests_without_samples(cluster, queries, &mut report)?;
    let cold_times = time_queries(cluster, &timed)?;
    let cold_days = (queries.cold_end - queries.start) / DAY_S;
    report_timed_queries(&local_times, &cold_times, cold_days, &mut report)?;

    differences += count_differences(local_times.iter().flatten(), cold_times.iter().flatten());
    let name = "responses that differ from those without cold storage";
    report.add(name, differences as f64, Some(0.0), None);
    Ok(report)
}

pub(crate) fn run(options: &Options) -> Result<()> {
    let days: i64 = options.get("days")?;
    let local_days = SETTINGS[0].0;
    ensure!(days > local_days, "--days must exceed {local_days}");

    // The history begins at midnight and continues until now.
    let now = options.shape.start_ms / 1000;
    let end = now / DAY_S * DAY_S;
    let queries = Queries {
        start: end - days * DAY_S,
        cold_end: end - local_days * DAY_S,
        end,
    };
    let shape = WorkloadShape {
        start_ms: queries.start * 1000,
        steps: ((now - queries.start) * 1000 / options.shape.interval_ms) as usize,
        ..options.shape
    };

    let mut cluster = Cluster::start(options.get("isobar")?, scratch_dir("cold")?)?;
    let report = measure(&mut cluster, &shape, &queries)?;
    report.print_and_check(&options.out)
}
