//! Benchmarks long histories and high cardinality: 30 days of 5,000 series, 400 days of 2,000
//! series, and 10 million active series.
//!
//! The baseline is another version of Isobar. `--steps` is the number of
//! scrapes in the part `series`.

use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Context as _, Result, bail, ensure};
use benches::generate::{Generator, HistoryGenerator, WorkloadShape};
use benches::process::{Server, evict_from_page_cache};
use benches::send::send_write_requests;
use serde_json::{Value, json};
use testkit::disk_usage_bytes;
use testkit::http::{Client, percent_encode};

use crate::options::{Options, scratch_dir};

const DAY_S: i64 = 86_400;
const CONNECTIONS: usize = 4;
/// The number of initial scrapes of the benchmark. They create the series and let Isobar's write
/// router cache the order of the series in each request.
const CREATION_STEPS: usize = 2;
const QUERY_ROUNDS: usize = 7;

struct ServerSpec {
    name: String,
    binary: String,
    address: String,
    dir: PathBuf,
}

impl ServerSpec {
    fn is_victoria_metrics(&self) -> bool {
        self.name == "victoria"
    }

    fn start_server(&self) -> Result<Server> {
        std::fs::create_dir_all(&self.dir)?;
        let (path_flag, listen_flag, other_flags) = if self.is_victoria_metrics() {
            (
                "-storageDataPath",
                "-httpListenAddr",
                "-retentionPeriod=2y -search.disableCache -search.latencyOffset=0s -search.maxSeries=1000000",
            )
        } else {
            (
                "--storage.tsdb.path",
                "--web.listen-address",
                "--storage.tsdb.retention.time=2y --config.file=/dev/null --cluster.listen-address=127.0.0.1:0",
            )
        };

        let mut args = vec![
            format!("{path_flag}={}/data", self.dir.display()),
            format!("{listen_flag}={}", self.address),
        ];
        args.extend(other_flags.split(' ').map(str::to_owned));
        Server::start(
            &self.binary,
            &args,
            &self.address,
            "/-/ready",
            &self.dir.join("log"),
        )
    }

    /// Starts the server and also returns the seconds until it was ready.
    fn measure_startup(&self) -> Result<(Server, f64)> {
        let started = Instant::now();
        Ok((self.start_server()?, started.elapsed().as_secs_f64()))
    }
}

/// Returns the named API requests of a dashboard over the `days` that end at Unix time `end`, in
/// seconds.
fn build_dashboard_query_requests(days: i64, end: i64) -> Vec<(&'static str, String)> {
    let span = days * DAY_S - 3600;
    let step = days * 120;
    let range = |query: &str, span: i64, step: i64| {
        format!(
            "query_range?query={}&start={}&end={end}&step={step}&nocache=1",
            percent_encode(query),
            end - span
        )
    };
    let instant =
        |query: &str| format!("query?query={}&time={end}&nocache=1", percent_encode(query));
    let rate = |window: i64| format!("sum by (job) (rate(http_requests_total[{window}s]))");
    let quantile = format!(
        "histogram_quantile(0.99, sum by (le) (rate(http_request_duration_seconds_bucket[{}s])))",
        step + 60
    );
    let short_window = step / 12;

    vec![
        (
            "one gauge",
            range("max by (namespace) (heap_bytes)", span, step),
        ),
        ("rate, last hour", range(&rate(short_window), 3600, 60)),
        ("rate, last week", range(&rate(660), 7 * DAY_S, 600)),
        ("rate", range(&rate(step + 60), span, step)),
        (
            "rate of a twelfth of each step",
            range(&rate(short_window), span, step),
        ),
        ("histogram_quantile", range(&quantile, span, step)),
        (
            "max_over_time by day",
            range(
                "max by (namespace) (max_over_time(working_set_bytes[1d]))",
                (days - 1) * DAY_S,
                DAY_S,
            ),
        ),
        (
            "error ratio by increase",
            instant(&format!(
                "sum(increase(http_requests_total{{status=~'5..'}}[{days}d])) / sum(increase(http_requests_total[{days}d]))"
            )),
        ),
        (
            "one series",
            range("heap_bytes{instance='10.0.0.1:8080'}", span, step),
        ),
        (
            "quantile_over_time",
            instant(&format!(
                "max by (namespace) (quantile_over_time(0.95, working_set_bytes[{days}d]))"
            )),
        ),
        (
            "label values",
            format!("label/pod/values?start={}&end={end}", end - span),
        ),
        (
            "series",
            format!(
                "series?match[]=http_requests_total&start={}&end={end}",
                end - span
            ),
        ),
    ]
}

/// Sends an API request and returns its latency in ms. Fails if the result is empty.
fn measure_api_request_latency(client: &mut Client, path: &str) -> Result<f64> {
    let started = Instant::now();
    let body = client.get(&format!("/api/v1/{path}"))?;
    let latency = started.elapsed().as_secs_f64() * 1e3;
    let json: Value = serde_json::from_slice(&body)?;
    ensure!(
        json["data"]
            .get("result")
            .unwrap_or(&json["data"])
            .get(0)
            .is_some(),
        "{path} has no result"
    );
    Ok(latency)
}

fn benchmark_long_history_queries(
    specs: &[ServerSpec],
    shape: &WorkloadShape,
    (days, series, interval_s): (i64, usize, i64),
) -> Result<Value> {
    let end = shape.start_ms / 1000;
    let steps = (days * DAY_S / interval_s) as usize;
    let shape = WorkloadShape {
        series,
        steps,
        interval_ms: interval_s * 1000,
        start_ms: (end - days * DAY_S) * 1000,
        ..shape.clone()
    };

    let requests: Vec<_> = HistoryGenerator::new(&shape).collect();
    let mut loaded = Vec::new();
    for spec in specs {
        let server = spec.start_server()?;
        send_write_requests(&server.address, "/api/v1/write", &requests, CONNECTIONS)?;
        // Restart the server: that flushes all data, and stops Isobar from waiting for further
        // delayed samples.
        server.stop()?;
        loaded.push(spec.start_server()?);
    }
    loaded
        .iter()
        .try_for_each(Server::wait_until_days_are_sealed)?;

    let queries = build_dashboard_query_requests(days, end);
    let mut results = json!({});
    let mut servers = Vec::new();
    for (spec, server) in specs.iter().zip(loaded) {
        server.stop()?;
        let (server, restart) = spec.measure_startup()?;
        server.wait_until_idle(2.0)?;

        let database_bytes = disk_usage_bytes(&spec.dir.join(if spec.is_victoria_metrics() {
            "data/data"
        } else {
            "data/db"
        }))?;
        evict_from_page_cache(&spec.dir)?;
        let before = server.disk_bytes_read()?;
        measure_api_request_latency(&mut Client::new(&server.address), &queries[0].1)?;

        results["bytes per sample"][&spec.name] =
            json!(database_bytes as f64 / (series * steps) as f64);
        results["restart, s"][&spec.name] = json!(restart);
        results["one gauge, cold: MB read"][&spec.name] =
            json!((server.disk_bytes_read()? - before) as f64 / 1e6);
        servers.push((Client::new(&server.address), server));
    }

    for (name, path) in &queries {
        let mut latencies = vec![Vec::new(); servers.len()];
        for i in (0..servers.len())
            .cycle()
            .take(QUERY_ROUNDS * servers.len())
        {
            latencies[i].push(measure_api_request_latency(&mut servers[i].0, path)?);
        }
        for (spec, mut latencies) in specs.iter().zip(latencies) {
            latencies.sort_by(f64::total_cmp);
            results[format!("{name}, ms")][&spec.name] = json!(latencies[QUERY_ROUNDS / 2]);
        }
    }

    drop(servers);
    specs
        .iter()
        .try_for_each(|spec| std::fs::remove_dir_all(&spec.dir))?;
    Ok(results)
}

fn benchmark_active_series_scaling(specs: &[ServerSpec], shape: &WorkloadShape) -> Result<Value> {
    let mut results = json!({});
    for series in [100_000, 10_000_000] {
        let mut generator = Generator::new(&WorkloadShape {
            series,
            ..shape.clone()
        });
        let steps: Vec<_> = std::iter::from_fn(move || generator.next_scrape_requests()).collect();
        let (creation, steady) = steps
            .split_at_checked(CREATION_STEPS)
            .context("too few --steps")?;
        for spec in specs {
            let server = spec.start_server()?;
            send_write_requests(&server.address, "/api/v1/write", creation, CONNECTIONS)?;
            server.wait_until_idle(1.5)?;

            let before = server.cpu_seconds()?;
            let samples =
                send_write_requests(&server.address, "/api/v1/write", steady, CONNECTIONS)?.samples;
            server.wait_until_idle(1.5)?;
            let cpu = server.cpu_seconds()? - before;
            let memory = server.memory_bytes("RssAnon")?;

            server.kill()?;
            let restart = spec.measure_startup()?.1;
            std::fs::remove_dir_all(&spec.dir)?;

            for (name, value) in [
                ("CPU s per million samples", cpu * 1e6 / samples as f64),
                ("memory, MB", memory as f64 / 1e6),
                ("restart after kill -9, s", restart),
            ] {
                results[format!("{series} series: {name}")][&spec.name] = json!(value);
            }
        }
    }
    Ok(results)
}

pub(crate) fn run(options: &Options) -> Result<()> {
    let mut specs = Vec::new();
    for (name, binary) in options.servers(&["isobar", "victoria", "baseline"])? {
        specs.push(ServerSpec {
            name: name.to_owned(),
            binary,
            address: format!("127.0.0.1:{}", 19481 + specs.len()),
            dir: scratch_dir(name)?,
        });
    }
    let parts: String = options.get("parts")?;

    let mut results = json!({});
    for part in parts.split(',') {
        println!(
            "\n| {part} |{}",
            specs
                .iter()
                .map(|spec| format!(" {} |", spec.name))
                .collect::<String>()
        );
        results[part] = match part {
            "month" => benchmark_long_history_queries(&specs, &options.shape, (30, 5000, 60))?,
            "year" => benchmark_long_history_queries(&specs, &options.shape, (400, 2000, 300))?,
            "series" => benchmark_active_series_scaling(&specs, &options.shape)?,
            _ => bail!("there is no part {part}"),
        };

        println!("|---|{}", "---:|".repeat(specs.len()));
        for (name, row) in results[part].as_object().into_iter().flatten() {
            let cell = |spec: &ServerSpec| {
                format!(" {:.2} |", row[&spec.name].as_f64().unwrap_or(f64::NAN))
            };
            println!("| {name} |{}", specs.iter().map(cell).collect::<String>());
        }
    }

    options.write_results(results)
}
