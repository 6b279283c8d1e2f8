//! Runs three nodes through seven days of Kubernetes churn with a retention of three, and fails
//! unless their memory, open files, disk space and cluster state level off.
//!
//! `--accelerated` is the path of the binary `isobar-accelerated`.

use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use benches::generate::KubernetesGenerator;
use benches::process::Server;
use benches::send::send_write_requests;
use serde_json::Value;
use testkit::http::{Client, percent_encode};
use testkit::node::free_loopback_address;

use crate::options::{Options, scratch_dir};

const HOUR_MS: i64 = 3_600_000;
const DAY_MS: i64 = 24 * HOUR_MS;
const DAYS: i64 = 7;
/// The days, counted from 0, with which the last is compared. Whole days expire, so the data stops
/// growing only during the fourth.
const STEADY_DAYS: [usize; 2] = [3, 4];
const PODS: usize = 400;
const SCRAPES_PER_HOUR: i64 = 12;
/// The share by which the last day's use may exceed that of the steady days.
const TOLERANCE: f64 = 0.1;
const MIB: f64 = (1 << 20) as f64;
const RESOURCES: [&str; 4] = [
    "memory, MiB",
    "open files",
    "disk, MiB",
    "cluster state, KiB",
];

/// The caches and the WAL are small, so that they are full before the steady days.
const FLAGS: &str = "--cluster.bootstrap-expect=3 --storage.tsdb.retention.time=3d --web.enable-admin-api \
                     --storage.wal-size=256MiB --storage.cache-size=16MiB --storage.index-cache-size=16MiB --query.cache-size=8MiB";
/// With limits, the nodes also track the series of the tenant.
const CONFIG: &str =
    "isobar: {tenancy: {limits: {max_series: 9000000, max_new_series_per_day: 9000000}}}";

struct AcceleratedClock {
    rate: i64,
    start_ms: i64,
}

impl AcceleratedClock {
    fn sleep_until(&self, time_ms: i64) -> Result<()> {
        let real_ms = self.start_ms + (time_ms - self.start_ms) / self.rate;
        let due = Duration::from_millis(real_ms.try_into()?);
        std::thread::sleep(due.saturating_sub(UNIX_EPOCH.elapsed()?));
        Ok(())
    }
}

fn start_cluster(binary: &str, dir: &Path, clock: &AcceleratedClock) -> Result<Vec<Server>> {
    let peers = [(); 3].map(|()| free_loopback_address());
    let peers = peers.into_iter().collect::<Result<Vec<_>>>()?;
    std::fs::write(dir.join("config.yml"), CONFIG)?;
    let start = |node: usize| {
        let (address, path) = (free_loopback_address()?, dir.display());
        let mut args = vec![
            format!("CLOCK_RATE={}", clock.rate),
            format!("CLOCK_START_MS={}", clock.start_ms),
            binary.to_owned(),
            format!("--node.name=node-{node}"),
            format!("--storage.tsdb.path={path}/{node}"),
            format!("--config.file={path}/config.yml"),
            format!("--web.listen-address={address}"),
            format!("--cluster.listen-address={}", peers[node]),
            format!("--cluster.join={}", peers.join(",")),
        ];
        args.extend(FLAGS.split_whitespace().map(str::to_owned));
        let log = dir.join(format!("{node}.log"));
        Server::start("env", &args, &address, "/-/ready", &log)
    };
    std::thread::scope(|scope| {
        let starting = [0, 1, 2].map(|node| scope.spawn(move || start(node)));
        let started = starting.map(|thread| thread.join().ok().context("a thread panicked")?);
        started.into_iter().collect()
    })
}

/// Returns the size of the files in `dir`. Those that are deleted meanwhile do not count.
fn disk_bytes(dir: &Path) -> Result<u64> {
    let mut bytes = 0;
    for entry in dir.read_dir()? {
        let entry = entry?;
        bytes += match entry.metadata() {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => 0,
            Ok(metadata) if metadata.is_dir() => disk_bytes(&entry.path())?,
            metadata => metadata?.len(),
        };
    }
    Ok(bytes)
}

/// Returns a node's use of each of [`RESOURCES`].
fn measure(node: &Server, data: &Path) -> Result<[f64; 4]> {
    let export = "/api/v1/admin/tsdb/backup/export?group=0";
    let (status, state) =
        Client::new(&node.address).fetch_status_and_body("POST", export, &[], &[])?;
    ensure!(
        status == 200,
        "{export}: {}",
        String::from_utf8_lossy(&state)
    );
    Ok([
        node.memory_bytes("RssAnon")? as f64 / MIB,
        node.open_files()? as f64,
        disk_bytes(data)? as f64 / MIB,
        state.len() as f64 / 1024.0,
    ])
}

fn query(node: &Server, endpoint_and_parameters: &str, expression: &str) -> Result<Value> {
    let expression = percent_encode(expression);
    let path = format!("/api/v1/{endpoint_and_parameters}&query={expression}");
    let mut response: Value = serde_json::from_slice(&Client::new(&node.address).get(&path)?)?;
    Ok(response["data"]["result"].take())
}

/// Returns the number of pods that have samples in the hour before `time_ms`.
fn count_pods(node: &Server, time_ms: i64) -> Result<usize> {
    let endpoint = format!("query?time={}", time_ms / 1000);
    let result = query(node, &endpoint, "count(last_over_time(kube_pod_owner[1h]))")?;
    Ok(result[0]["value"][1].as_str().unwrap_or("0").parse()?)
}

/// Writes and queries the day from `start_ms` on, and returns the medians of all nodes and hours. Peaks
/// would show a delayed compaction rather than growth.
fn run_day(
    (nodes, dir): (&[Server], &Path),
    pods: &mut KubernetesGenerator,
    clock: &AcceleratedClock,
    start_ms: i64,
) -> Result<[f64; 4]> {
    let mut measured = Vec::new();
    for (hour, node) in (1..=24).zip(nodes.iter().cycle()) {
        let (requests, end_ms) = (
            pods.next_requests(SCRAPES_PER_HOUR),
            start_ms + hour * HOUR_MS,
        );
        // Each pod is scraped at its own offset within the interval.
        clock.sleep_until(end_ms + HOUR_MS / SCRAPES_PER_HOUR)?;
        send_write_requests(&node.address, "/api/v1/write", &[requests], 2)?;
        ensure!(count_pods(node, end_ms)? > PODS, "pods are missing");

        let (start, end) = ((end_ms - 3 * DAY_MS) / 1000, end_ms / 1000);
        let panel = "sum by (owner_name) (rate(container_cpu_usage_seconds_total[20m]) \
                     * on (namespace, pod) group_left (owner_name) kube_pod_owner)";
        query(
            node,
            &format!("query_range?start={start}&end={end}&step=1h"),
            panel,
        )?;

        for (number, node) in nodes.iter().enumerate() {
            measured.push(measure(node, &dir.join(number.to_string()))?);
        }
    }
    Ok(std::array::from_fn(|resource| {
        measured.sort_by(|a, b| a[resource].total_cmp(&b[resource]));
        measured[measured.len() / 2][resource]
    }))
}

fn soak(binary: &str, minutes: i64, dir: &Path) -> Result<()> {
    let clock = AcceleratedClock {
        rate: DAYS * 24 * 60 / minutes,
        start_ms: UNIX_EPOCH.elapsed()?.as_millis().try_into()?,
    };
    let nodes = start_cluster(binary, dir, &clock)?;
    let mut pods = KubernetesGenerator::new(PODS, clock.start_ms, HOUR_MS / SCRAPES_PER_HOUR);

    println!(
        "| day | {} |\n|---:|---:|---:|---:|---:|",
        RESOURCES.join(" | ")
    );
    let mut days = Vec::new();
    for day in 0..DAYS {
        let medians = run_day(
            (&nodes, dir),
            &mut pods,
            &clock,
            clock.start_ms + day * DAY_MS,
        )?;
        let cells = medians.map(|median| format!("{median:.1}")).join(" | ");
        println!("| {} | {cells} |", day + 1);
        days.push(medians);
    }

    let pods_after = |days| count_pods(&nodes[0], clock.start_ms + days * DAY_MS);
    ensure!(pods_after(DAYS - 5)? == 0, "old days have not expired");
    ensure!(pods_after(DAYS - 2)? > PODS, "recent days have expired");
    for (resource, name) in RESOURCES.iter().enumerate() {
        let [first, second] = STEADY_DAYS.map(|day| days[day][resource]);
        let (steady, last) = (first.max(second), days[days.len() - 1][resource]);
        let is_level = last <= steady * (1.0 + TOLERANCE);
        ensure!(is_level, "{name}: grew from {steady:.1} to {last:.1}");
    }
    println!("everything has levelled off");
    Ok(())
}

pub(crate) fn run(options: &Options) -> Result<()> {
    let (binary, minutes): (String, _) = (options.get("accelerated")?, options.get("minutes")?);
    ensure!(
        (1..=DAYS * 24 * 60).contains(&minutes),
        "--minutes must be from 1 to a week"
    );
    soak(&binary, minutes, &scratch_dir("churn")?)
}
