//! Benchmarks a dashboard that refreshes while samples arrive, on servers with default settings and
//! so with their result caches.
//!
//! `--series` is the size of `today`, and `--runs` the number of refreshes. They
//! happen in real time, because the caches treat recent samples specially.

use std::path::Path;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Result, bail, ensure};
use benches::generate::{HistoryGenerator, WorkloadShape};
use benches::process::Server;
use benches::send::send_write_requests;
use serde_json::{Value, json};
use testkit::http::{Client, percent_encode};

use crate::options::{Options, scratch_dir};

const HOUR_S: i64 = 3600;
const DAY_S: i64 = 24 * HOUR_S;
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
const CONNECTIONS: usize = 4;

/// A panel's name, query, range and step in seconds. An instant query has the range 0.
type Panel = (&'static str, &'static str, i64, i64);

const TODAY: &[Panel] = &[
    (
        "ten gauges",
        "heap_bytes{instance=~'10.0.0..:8080'}",
        17_400,
        30,
    ),
    (
        "gauge by namespace",
        "max by (namespace) (heap_bytes)",
        17_400,
        30,
    ),
    (
        "rate of one status",
        "sum by (job) (rate(http_requests_total{status='500'}[2m]))",
        17_400,
        30,
    ),
    (
        "rate",
        "sum by (job) (rate(http_requests_total[2m]))",
        17_400,
        30,
    ),
    (
        "histogram_quantile",
        "histogram_quantile(0.99, sum by (le) (rate(http_request_duration_seconds_bucket[2m])))",
        17_400,
        30,
    ),
    (
        "error ratio, instant",
        "sum(rate(http_requests_total{status=~'5..'}[4h])) / sum(rate(http_requests_total[4h]))",
        0,
        1,
    ),
];

const MONTH: &[Panel] = &[
    (
        "rate, last hour",
        "sum by (job) (rate(http_requests_total[5m]))",
        HOUR_S,
        60,
    ),
    (
        "rate, last week",
        "sum by (job) (rate(http_requests_total[11m]))",
        7 * DAY_S,
        600,
    ),
    (
        "rate",
        "sum by (job) (rate(http_requests_total[1h1m]))",
        719 * HOUR_S,
        HOUR_S,
    ),
    (
        "rate of a twelfth of each step",
        "sum by (job) (rate(http_requests_total[5m]))",
        719 * HOUR_S,
        HOUR_S,
    ),
    (
        "histogram_quantile",
        "histogram_quantile(0.99, sum by (le) (rate(http_request_duration_seconds_bucket[1h1m])))",
        719 * HOUR_S,
        HOUR_S,
    ),
    (
        "gauge by namespace",
        "max by (namespace) (heap_bytes)",
        719 * HOUR_S,
        HOUR_S,
    ),
    (
        "max_over_time by day",
        "max by (namespace) (max_over_time(working_set_bytes[1d]))",
        29 * DAY_S,
        DAY_S,
    ),
    (
        "one series",
        "heap_bytes{instance='10.0.0.1:8080'}",
        719 * HOUR_S,
        HOUR_S,
    ),
    (
        "error ratio, instant",
        "sum(increase(http_requests_total{status=~'5..'}[30d])) / sum(increase(http_requests_total[30d]))",
        0,
        1,
    ),
];

fn now_seconds() -> Result<i64> {
    Ok(SystemTime::now()
        .duration_since(UNIX_EPOCH)?
        .as_secs()
        .cast_signed())
}

fn start_servers(isobar: &str, victoria: &str, dir: &Path) -> Result<[Server; 2]> {
    std::fs::create_dir_all(dir)?;
    let start = |binary: &str, address: &str, name: &str, flags: &str| {
        let flags = flags.replace("ADDRESS", address);
        let data = dir.join(name).display().to_string();
        let args: Vec<String> = flags
            .split(' ')
            .map(|flag| flag.replace("DATA", &data))
            .collect();
        Server::start(
            binary,
            &args,
            address,
            "/-/ready",
            &dir.join(format!("{name}.log")),
        )
    };
    // The short delay seals the history, as it is in production.
    let isobar_flags = "--storage.tsdb.path=DATA --web.listen-address=ADDRESS --storage.tsdb.retention.time=2y \
                        --storage.seal-delay=1s --config.file=/dev/null --cluster.listen-address=127.0.0.1:0";
    let victoria_flags = "-storageDataPath=DATA -httpListenAddr=ADDRESS -retentionPeriod=2y";
    Ok([
        start(isobar, "127.0.0.1:19491", "isobar", isobar_flags)?,
        start(victoria, "127.0.0.1:19492", "victoria", victoria_flags)?,
    ])
}

/// Sends all scrapes up to the current time to each server.
fn send_due_scrapes(generator: &mut HistoryGenerator, servers: &[Server]) -> Result<()> {
    while let Some(requests) = generator.next_requests_up_to(now_seconds()? * 1000) {
        for server in servers {
            send_write_requests(
                &server.address,
                "/api/v1/write",
                std::slice::from_ref(&requests),
                CONNECTIONS,
            )?;
        }
    }
    Ok(())
}

/// Returns the request of a panel at `now_s`, with the range aligned to the step as by Grafana.
fn build_panel_request(&(_, query, range_s, step_s): &Panel, now_s: i64) -> String {
    let (query, end) = (percent_encode(query), now_s / step_s * step_s);
    match range_s {
        0 => format!("/api/v1/query?query={query}&time={end}"),
        _ => format!(
            "/api/v1/query_range?query={query}&start={}&end={end}&step={step_s}",
            end - range_s
        ),
    }
}

fn measure_latency_ms(client: &mut Client, path: &str) -> Result<f64> {
    let started = Instant::now();
    let body = client.get(path)?;
    let latency = started.elapsed().as_secs_f64() * 1e3;
    let response: Value = serde_json::from_slice(&body)?;
    ensure!(
        !response["data"]["result"][0].is_null(),
        "{path} has no result"
    );
    Ok(latency)
}

fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values = Vec::from_iter(values);
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

fn benchmark_panels(
    servers: &[Server; 2],
    shape: &WorkloadShape,
    panels: &[Panel],
    refreshes: usize,
) -> Result<Value> {
    let mut generator = HistoryGenerator::new(shape);
    send_due_scrapes(&mut generator, servers)?;
    (servers.iter()).try_for_each(Server::wait_until_days_are_sealed)?;

    // By panel and server: the latency of each refresh, and that of its immediate repetition.
    let mut latencies = vec![[Vec::new(), Vec::new()]; panels.len()];
    let mut clients = servers
        .each_ref()
        .map(|server| Client::new(&server.address));
    for _ in 0..=refreshes {
        std::thread::sleep(REFRESH_INTERVAL / 2);
        send_due_scrapes(&mut generator, servers)?;
        std::thread::sleep(REFRESH_INTERVAL / 2);
        send_due_scrapes(&mut generator, servers)?;
        // VictoriaMetrics makes samples visible, and merges them, in the background.
        servers
            .iter()
            .try_for_each(|server| server.wait_until_idle(1.0))?;
        let now_s = now_seconds()?;
        for (panel, by_server) in panels.iter().zip(&mut latencies) {
            let path = build_panel_request(panel, now_s);
            for (client, measured) in clients.iter_mut().zip(by_server) {
                measured.push((
                    measure_latency_ms(client, &path)?,
                    measure_latency_ms(client, &path)?,
                ));
            }
        }
    }

    println!(
        "\n| ms | first: Isobar | VictoriaMetrics | refresh: Isobar | VictoriaMetrics | repeated: Isobar | VictoriaMetrics |"
    );
    println!("|---|{}", "---:|".repeat(6));
    let mut results = json!({});
    for ((name, ..), by_server) in panels.iter().zip(&latencies) {
        let first = by_server.each_ref().map(|measured| measured[0].0);
        let refresh = by_server
            .each_ref()
            .map(|measured| median(measured[1..].iter().map(|pair| pair.0)));
        let repeated = by_server
            .each_ref()
            .map(|measured| median(measured[1..].iter().map(|pair| pair.1)));
        let cells = [first, refresh, repeated]
            .concat()
            .into_iter()
            .map(|ms| format!(" {ms:.1} |"));
        println!("| {name} |{}", String::from_iter(cells));
        results[name] = json!({"isobar": by_server[0], "victoria": by_server[1]});
    }
    Ok(results)
}

pub(crate) fn run(options: &Options) -> Result<()> {
    let (isobar, victoria): (String, String) = (options.get("isobar")?, options.get("victoria")?);
    let mut results = json!({});
    for part in options.get::<String>("parts")?.split(',') {
        let (panels, series, history_s, interval_s) = match part {
            "today" => (TODAY, options.shape.series, 5 * HOUR_S, 15),
            "month" => (MONTH, 5000, 30 * DAY_S, 60),
            _ => bail!("there is no part {part}"),
        };
        let shape = WorkloadShape {
            series,
            steps: usize::MAX,
            interval_ms: interval_s * 1000,
            start_ms: (now_seconds()? - history_s) * 1000,
            ..options.shape.clone()
        };
        let dir = scratch_dir("dashboard")?;
        let servers = start_servers(&isobar, &victoria, &dir)?;
        results[part] = benchmark_panels(&servers, &shape, panels, options.runs)?;
        drop(servers);
        std::fs::remove_dir_all(&dir)?;
    }
    options.write_results(results)
}
