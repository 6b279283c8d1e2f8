//! The macro benchmark: sends the same generated samples to Isobar and to the servers it is
//! compared with. Only one server is under load at a time.
//!
//! Each server starts on an empty directory and receives the steps that create the series, then the
//! remaining steps. Queries are timed on all servers in rotation. Each server is restarted after
//! `kill -9`. Each query is then timed as the first after a start, again in rotation. Finally,
//! write latency is measured under query load. Prints Markdown tables and writes every result of
//! every run as JSON to `--out`.
//!
//! With `--queries TEXT`, only the queries with that text in their names are timed. `--turns` says
//! how often it writes alone and beside queries.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Result, bail, ensure};
use benches::beside;
use benches::generate::{Generator, Request, WorkloadShape};
use benches::process::Server;
use benches::queries::{self, Query};
use benches::send::send_write_requests;
use serde_json::{Value, json};
use testkit::disk_usage_bytes;
use testkit::http::{Client, percent_encode};

use crate::options::{Options, scratch_dir};

/// The number of initial scrapes that are measured separately, because they include the cost of
/// creating the series.
const CREATION_STEPS: usize = 10;

/// The number of times that each query is timed as the first query after a server start.
const COLD_STARTS: usize = 3;

/// The kind, binary and directory of a server to benchmark.
struct ServerSpec {
    kind: String,
    binary: String,
    /// The directory for the server's data and log.
    dir: PathBuf,
}

/// Selects which queries the benchmark times, and how many rounds of writes it measures.
struct BenchScope {
    /// Only queries whose name contains this text are timed.
    query_filter: String,
    /// The number of rounds of writes with and without query load.
    write_rounds: usize,
}

/// Parses the command line into the servers to benchmark, the selection of measurements, and the
/// Starts the server and waits until it is ready.
fn start_server(ServerSpec { kind, binary, dir }: &ServerSpec) -> Result<Server> {
    let to_strings = |parts: &[&str]| parts.iter().map(|p| (*p).to_owned()).collect::<Vec<_>>();
    let data = dir.join("data").display().to_string();
    let config = dir.join("empty.yml");
    std::fs::write(&config, "scrape_configs: []\n")?;
    let config = format!("--config.file={}", config.display());

    let (address, ready_path, args) = match kind.as_str() {
        "isobar" => {
            let args = [
                &config,
                &format!("--storage.tsdb.path={data}"),
                "--web.listen-address=127.0.0.1:19190",
                "--cluster.listen-address=127.0.0.1:0",
                "--log.level=warn",
            ];
            ("127.0.0.1:19190", "/-/ready", to_strings(&args))
        }
        "prometheus" => {
            let args = [
                &config,
                &format!("--storage.tsdb.path={data}"),
                "--web.listen-address=127.0.0.1:19191",
                "--web.enable-remote-write-receiver",
                "--storage.tsdb.retention.time=30d",
                "--log.level=warn",
            ];
            ("127.0.0.1:19191", "/-/ready", to_strings(&args))
        }
        _ => {
            let args = [
                &format!("-storageDataPath={data}"),
                "-httpListenAddr=127.0.0.1:19192",
                "-retentionPeriod=30d",
                "-search.disableCache",
                "-search.latencyOffset=0s",
                "-search.maxUniqueTimeseries=100000000",
                "-search.maxSeries=100000000",
                "-loggerLevel=WARN",
            ];
            ("127.0.0.1:19192", "/health", to_strings(&args))
        }
    };

    Server::start(binary, &args, address, ready_path, &dir.join("server.log"))
}

/// Runs all measurements and returns one result per server.
fn benchmark_all_servers(
    specs: &[ServerSpec],
    shape: &WorkloadShape,
    steps: &[Vec<Request>],
    scope: &BenchScope,
) -> Result<Vec<Value>> {
    let mut servers = Vec::new();
    let mut results = Vec::new();
    for spec in specs {
        print_progress(&format!("writing to {}", spec.kind));
        std::fs::create_dir_all(&spec.dir)?;
        let server = start_server(spec)?;
        results.push(measure_ingestion_resource_usage(
            spec, &server, shape, steps,
        )?);
        servers.push(server);
    }

    print_progress("warm queries");
    let selected: Vec<_> = queries::build_benchmark_queries(shape)
        .into_iter()
        .filter(|query| query.name.contains(&scope.query_filter))
        .collect();
    let mut query_stats = selected
        .iter()
        .map(|query| query.measure_warm_latency(&servers))
        .collect::<Result<Vec<_>>>()?;

    servers.into_iter().try_for_each(Server::kill)?;
    for (spec, result) in specs.iter().zip(&mut results) {
        result["restart_after_kill"] = measure_server_restart_time(spec, shape)?;
    }

    for (query, per_server) in selected.iter().zip(&mut query_stats) {
        print_progress(&format!("cold: {}", query.name));
        for (stats, latencies) in per_server.iter_mut().zip(measure_cold_query(specs, query)?) {
            stats["cold_ms"] = latencies[COLD_STARTS / 2].into();
            stats["cold_runs_ms"] = latencies.into();
        }
    }

    for (i, (spec, result)) in specs.iter().zip(&mut results).enumerate() {
        print_progress(&format!("writing to {} beside queries", spec.kind));
        result["queries"] = query_stats
            .iter()
            .map(|per_server| per_server[i].clone())
            .collect();
        let server = start_server(spec)?;
        result["turns"] = beside::measure_write_latency(&server, shape, scope.write_rounds)?;
        server.stop()?;
        std::fs::remove_dir_all(&spec.dir)?;
    }
    Ok(results)
}

/// Writes the samples of `steps` to an empty server and returns the CPU, memory and disk cost,
/// measured once the server is idle again.
fn measure_ingestion_resource_usage(
    spec: &ServerSpec,
    server: &Server,
    shape: &WorkloadShape,
    steps: &[Vec<Request>],
) -> Result<Value> {
    let empty_rss = server.memory_bytes("VmRSS")?;

    let cpu = server.cpu_seconds()?;
    let created = send_write_requests(
        &server.address,
        "/api/v1/write",
        &steps[..CREATION_STEPS],
        4,
    )?;
    server.wait_until_idle(1.0)?;
    let creation_cpu = server.cpu_seconds()? - cpu;

    let cpu = server.cpu_seconds()?;
    let main = send_write_requests(
        &server.address,
        "/api/v1/write",
        &steps[CREATION_STEPS..],
        4,
    )?;
    let cpu_while_sending = server.cpu_seconds()? - cpu;
    server.wait_until_idle(3.0)?;
    let main_cpu = server.cpu_seconds()? - cpu;
    let rss = server.memory_bytes("VmRSS")?;
    let anonymous = server.memory_bytes("RssAnon")?;
    let peak = server.memory_bytes("VmHWM")?;
    let disk = disk_usage_bytes(&spec.dir.join("data"))?;

    let series = (shape.series / 100 * 100) as f64;
    Ok(json!({
        "server": spec.kind, "command": server.command, "series": series,
        "creation": {"samples": created.samples, "cpu_s_per_million": creation_cpu / created.samples as f64 * 1e6},
        "main": {"samples": main.samples, "samples_per_s": main.samples as f64 / main.seconds,
            "cpu_s_per_million": main_cpu / main.samples as f64 * 1e6,
            "cpu_s_per_million_while_sending": cpu_while_sending / main.samples as f64 * 1e6,
            "p50_ms": main.latency_quantile(0.5), "p99_ms": main.latency_quantile(0.99), "max_ms": main.latency_quantile(1.0), "retries": main.retries},
        "memory": {"empty_rss": empty_rss, "settled_rss": rss, "peak_rss": peak, "rss_bytes_per_series": rss as f64 / series,
            "anonymous_bytes_per_series": anonymous as f64 / series},
        "disk_bytes_per_sample": disk as f64 / (created.samples + main.samples) as f64,
    }))
}

/// Restarts a killed server. Returns the seconds until it is ready and until a query counts all
/// series.
fn measure_server_restart_time(spec: &ServerSpec, shape: &WorkloadShape) -> Result<Value> {
    let started = Instant::now();
    let server = start_server(spec)?;
    let ready_s = started.elapsed().as_secs_f64();

    let end = (shape.start_ms + (shape.steps as i64 - 1) * shape.interval_ms) as f64 / 1e3 + 14.0;
    let path = format!(
        "/api/v1/query?query={}&time={end}",
        percent_encode("count({__name__=~\".+\"})")
    );
    let expected_count = format!("\"{}\"", shape.series / 100 * 100);
    loop {
        let response = Client::new(&server.address).get(&path).unwrap_or_default();
        let response = String::from_utf8_lossy(&response);
        if response.contains(&expected_count) {
            break;
        }
        if started.elapsed().as_secs() > 120 {
            bail!(
                "{}: no correct count within 120 s of the restart: {response}",
                spec.kind
            );
        }
    }

    let first_correct_s = started.elapsed().as_secs_f64();
    server.stop()?;
    Ok(json!({"ready_s": ready_s, "first_right_answer_s": first_correct_s}))
}

/// Times `query` as the first query after a start. Returns the latencies of each server in ms,
/// ascending.
fn measure_cold_query(specs: &[ServerSpec], query: &Query) -> Result<Vec<Vec<f64>>> {
    let mut per_server = vec![Vec::new(); specs.len()];
    for _ in 0..COLD_STARTS {
        for (spec, latencies) in specs.iter().zip(&mut per_server) {
            let server = start_server(spec)?;
            latencies.push(query.measure_latency_once(&mut Client::new(&server.address))?);
            server.stop()?;
        }
    }
    per_server
        .iter_mut()
        .for_each(|latencies| latencies.sort_by(f64::total_cmp));
    Ok(per_server)
}

fn print_progress(step: &str) {
    eprintln!("{step}");
}

fn read_server_version(ServerSpec { kind, binary, .. }: &ServerSpec) -> String {
    let flag = if kind == "isobar" {
        "version"
    } else {
        "--version"
    };
    let output = std::process::Command::new(binary).arg(flag).output();
    output.map_or_else(
        |e| e.to_string(),
        |o| {
            let text = if o.stdout.is_empty() {
                o.stderr
            } else {
                o.stdout
            };
            String::from_utf8_lossy(&text)
                .lines()
                .next()
                .unwrap_or("")
                .to_owned()
        },
    )
}

fn print_report(results: &[Value]) {
    let cell = |value: &Value| {
        value.as_f64().map_or("-".to_owned(), |v| {
            if v >= 100.0 {
                format!("{v:.0}")
            } else {
                format!("{v:.2}")
            }
        })
    };
    let names = results
        .iter()
        .map(|r| r["server"].as_str().unwrap_or("?"))
        .collect::<Vec<_>>()
        .join(" | ");

    println!("| ingest | {names} |");
    println!("|---|{}", "---:|".repeat(results.len()));
    let rows = [
        (
            "CPU s per million samples, creating the series",
            "/creation/cpu_s_per_million",
        ),
        ("CPU s per million samples, then", "/main/cpu_s_per_million"),
        ("samples/s taken", "/main/samples_per_s"),
        ("latency p50, ms", "/main/p50_ms"),
        ("latency p99, ms", "/main/p99_ms"),
        ("latency max, ms", "/main/max_ms"),
        (
            "RSS per active series, bytes",
            "/memory/rss_bytes_per_series",
        ),
        (
            "of it anonymous, bytes",
            "/memory/anonymous_bytes_per_series",
        ),
        (
            "bytes on disk per sample, not forced to merge",
            "/disk_bytes_per_sample",
        ),
        (
            "restart after kill -9: first right answer, s",
            "/restart_after_kill/first_right_answer_s",
        ),
    ];
    for (title, pointer) in rows {
        let cells: Vec<String> = results
            .iter()
            .map(|r| r.pointer(pointer).map_or("-".to_owned(), cell))
            .collect();
        println!("| {title} | {} |", cells.join(" | "));
    }

    println!(
        "\n| writes: p50 / p99, ms / its rise, % / queries a second / steal, % of a core | {names} |"
    );
    println!("|---|{}", "---:|".repeat(results.len()));
    for (mode, mode_title) in beside::SENDER_MODES {
        for (load, load_title) in beside::BACKGROUND_LOADS {
            let format_stats = |r: &Value| {
                let keys = [
                    "p50_ms",
                    "p99_ms",
                    "p99_rise_percent",
                    "queries_per_s",
                    "steal_percent",
                ];
                keys.map(|key| cell(&r["turns"][mode][load][key]))
                    .join(" / ")
            };
            println!(
                "| {mode_title}, {load_title} | {} |",
                results
                    .iter()
                    .map(format_stats)
                    .collect::<Vec<_>>()
                    .join(" | ")
            );
        }
    }

    println!(
        "\n| query, ms: warm / its CPU / cold | {names} | Isobar to the best peer: warm / cold | its peak, KiB |"
    );
    println!("|---|{}", "---:|".repeat(results.len() + 2));
    for (i, query) in results[0]["queries"]
        .as_array()
        .into_iter()
        .flatten()
        .enumerate()
    {
        let minimum = |is_isobar: bool, key: &str| {
            let candidates = results
                .iter()
                .filter(|r| (r["server"] == "isobar") == is_isobar);
            candidates
                .filter_map(|r| r["queries"][i][key].as_f64())
                .reduce(f64::min)
        };
        let ratio = |key| {
            cell(
                &minimum(true, key)
                    .zip(minimum(false, key))
                    .map(|(ours, best)| ours / best)
                    .into(),
            )
        };
        let format_times = |r: &Value| {
            ["median_ms", "cpu_ms", "cold_ms"]
                .map(|key| cell(&r["queries"][i][key]))
                .join(" / ")
        };

        println!(
            "| {} | {} | {} / {} | {} |",
            query["query"].as_str().unwrap_or("?"),
            results
                .iter()
                .map(format_times)
                .collect::<Vec<_>>()
                .join(" | "),
            ratio("median_ms"),
            ratio("cold_ms"),
            cell(
                &minimum(true, "peak_bytes")
                    .map(|bytes| bytes / 1024.0)
                    .into()
            ),
        );
    }
}

pub(crate) fn run(options: &Options) -> Result<()> {
    ensure!(
        options.shape.steps > CREATION_STEPS,
        "--steps must exceed {CREATION_STEPS}"
    );
    let mut specs = Vec::new();
    for (kind, binary) in options.servers(&["isobar", "prometheus", "victoria"])? {
        let (kind, dir) = (kind.to_owned(), scratch_dir(kind)?);
        specs.push(ServerSpec { kind, binary, dir });
    }
    let scope = BenchScope {
        query_filter: options.optional("queries").unwrap_or_default().to_owned(),
        write_rounds: options.get("turns")?,
    };

    print_progress(&format!(
        "generating {} series × {} steps",
        options.shape.series, options.shape.steps
    ));
    let mut generator = Generator::new(&options.shape);
    let mut steps = Vec::new();
    while let Some(step) = generator.next_scrape_requests() {
        steps.push(step);
    }

    let versions: BTreeMap<&str, String> = specs
        .iter()
        .map(|spec| (spec.kind.as_str(), read_server_version(spec)))
        .collect();
    let mut runs = Vec::new();
    for run in 0..options.runs {
        print_progress(&format!("run {} of {}", run + 1, options.runs));
        let results = benchmark_all_servers(&specs, &options.shape, &steps, &scope)?;
        println!("\n## Run {}\n", run + 1);
        print_report(&results);
        runs.push(results);
    }

    let shape = json!({"series": options.shape.series, "steps": options.shape.steps, "interval_ms": options.shape.interval_ms,
        "batch": options.shape.batch_size, "seed": options.shape.seed, "connections": 4});
    options.write_results(json!({"shape": shape, "versions": versions, "runs": runs}))
}
