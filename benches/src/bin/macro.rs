//! The macro run: the same generated samples to Isobar and to the peers, in one run. Only one server has work at a time.
//!
//! Each is started on an empty directory and sent the steps that create the series, then the rest. The
//! queries are timed on all in turns. Each is restarted after `kill -9`. The queries are timed as the first
//! after a start, in turns again. Each takes writes beside queries. Prints Markdown tables; writes every
//! result of every run as JSON to `--out`.
//!
//! Usage: `macro --isobar BIN [--prometheus BIN] [--victoria BIN] [--series N] [--steps N] [--runs N] [--out FILE]
//! [--queries TEXT] [--turns N]`; only the queries with `TEXT` in their names are timed.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Context as _, Result, bail};
use benches::beside;
use benches::generate::{Generator, Request, Shape};
use benches::http::{Client, encoded};
use benches::options::Options;
use benches::process::{Server, disk_bytes};
use benches::queries::{self, Query};
use benches::send::send;
use serde_json::{Value, json};

/// First steps, which carry the cost of creating the series.
const CREATION_STEPS: usize = 10;

/// Starts after which a query is the first.
const COLD_STARTS: usize = 3;

/// A server to be measured.
struct Program {
    kind: String,
    path: String,
    /// For its data and log.
    folder: PathBuf,
}

/// How much is asked of each server.
struct Extent {
    /// What the names of the queries contain.
    named: String,
    /// Of writes alone and beside queries.
    turns: usize,
}

/// What is measured.
fn options() -> Result<(Vec<Program>, Extent, Options)> {
    let (mut programs, mut named, mut turns) = (Vec::new(), String::new(), "24".to_owned());
    let options = Options::read(60, "benchmark.json", |flag, value| {
        match flag {
            "--queries" => value.clone_into(&mut named),
            "--turns" => value.clone_into(&mut turns),
            "--isobar" | "--prometheus" | "--victoria" => {
                let name = format!("isobar-bench-{}-{}", std::process::id(), programs.len());
                let folder = std::env::temp_dir().join(name);
                programs.push(Program { kind: flag[2..].to_owned(), path: value.to_owned(), folder });
            }
            _ => return false,
        }
        true
    })?;
    if programs.is_empty() || options.shape.steps <= CREATION_STEPS {
        bail!(
            "name at least one server, for example --isobar target/release/isobar, and more than {CREATION_STEPS} steps"
        );
    }
    Ok((programs, Extent { named, turns: turns.parse().context("--turns")? }, options))
}

/// Starts the server and waits until it is ready.
fn start(Program { kind, path, folder }: &Program) -> Result<Server> {
    let text = |parts: &[&str]| parts.iter().map(|p| (*p).to_owned()).collect::<Vec<_>>();
    let data = folder.join("data").display().to_string();
    let config = folder.join("empty.yml");
    std::fs::write(&config, "scrape_configs: []\n")?;
    let config = format!("--config.file={}", config.display());
    let (address, ready, args) = match kind.as_str() {
        "isobar" => {
            let args = [
                &config,
                &format!("--storage.tsdb.path={data}"),
                "--web.listen-address=127.0.0.1:19190",
                "--cluster.listen-address=127.0.0.1:0",
                "--log.level=warn",
            ];
            ("127.0.0.1:19190", "/-/ready", text(&args))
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
            ("127.0.0.1:19191", "/-/ready", text(&args))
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
            ("127.0.0.1:19192", "/health", text(&args))
        }
    };
    Server::start(path, &args, address, ready, &folder.join("server.log"))
}

/// The figures of each of the `programs`.
fn measure(
    programs: &[Program],
    shape: &Shape,
    steps: &[Vec<Request>],
    extent: &Extent,
) -> Result<Vec<Value>> {
    let (mut servers, mut results) = (Vec::new(), Vec::new());
    for program in programs {
        progress(&format!("writing to {}", program.kind));
        std::fs::create_dir_all(&program.folder)?;
        let server = start(program)?;
        results.push(ingest(program, &server, shape, steps)?);
        servers.push(server);
    }
    progress("warm queries");
    let asked: Vec<_> =
        queries::all(shape).into_iter().filter(|query| query.name.contains(&extent.named)).collect();
    let mut of_queries = asked.iter().map(|query| query.warm(&servers)).collect::<Result<Vec<_>>>()?;
    servers.into_iter().try_for_each(Server::kill)?;
    for (program, result) in programs.iter().zip(&mut results) {
        result["restart_after_kill"] = restart(program, shape)?;
    }
    for (query, of_servers) in asked.iter().zip(&mut of_queries) {
        progress(&format!("cold: {}", query.name));
        for (figures, times) in of_servers.iter_mut().zip(cold(programs, query)?) {
            figures["cold_ms"] = times[COLD_STARTS / 2].into();
            figures["cold_runs_ms"] = times.into();
        }
    }
    for (at, (program, result)) in programs.iter().zip(&mut results).enumerate() {
        progress(&format!("writing to {} beside queries", program.kind));
        result["queries"] = of_queries.iter().map(|of_servers| of_servers[at].clone()).collect();
        let server = start(program)?;
        result["turns"] = beside::writes(&server, shape, extent.turns)?;
        server.stop()?;
        std::fs::remove_dir_all(&program.folder)?;
    }
    Ok(results)
}

/// Sends `steps` to an empty server; what that cost once it has settled.
fn ingest(program: &Program, server: &Server, shape: &Shape, steps: &[Vec<Request>]) -> Result<Value> {
    let empty_rss = server.memory("VmRSS")?;

    let cpu = server.cpu_seconds()?;
    let created = send(&server.address, "/api/v1/write", &steps[..CREATION_STEPS], 4)?;
    server.settle(1.0)?;
    let creation_cpu = server.cpu_seconds()? - cpu;

    let cpu = server.cpu_seconds()?;
    let main = send(&server.address, "/api/v1/write", &steps[CREATION_STEPS..], 4)?;
    let during = server.cpu_seconds()? - cpu;
    server.settle(3.0)?;
    let main_cpu = server.cpu_seconds()? - cpu;
    let rss = server.memory("VmRSS")?;
    let anonymous = server.memory("RssAnon")?;
    let peak = server.memory("VmHWM")?;
    let disk = disk_bytes(&program.folder.join("data"))?;

    let series = (shape.series / 100 * 100) as f64;
    Ok(json!({
        "server": program.kind, "command": server.command, "series": series,
        "creation": {"samples": created.samples, "cpu_s_per_million": creation_cpu / created.samples as f64 * 1e6},
        "main": {"samples": main.samples, "samples_per_s": main.samples as f64 / main.seconds,
            "cpu_s_per_million": main_cpu / main.samples as f64 * 1e6,
            "cpu_s_per_million_while_sending": during / main.samples as f64 * 1e6,
            "p50_ms": main.latency(0.5), "p99_ms": main.latency(0.99), "max_ms": main.latency(1.0), "retries": main.retries},
        "memory": {"empty_rss": empty_rss, "settled_rss": rss, "peak_rss": peak, "rss_bytes_per_series": rss as f64 / series,
            "anonymous_bytes_per_series": anonymous as f64 / series},
        "disk_bytes_per_sample": disk as f64 / (created.samples + main.samples) as f64,
    }))
}

/// Starts a server that was killed; the seconds until it is ready, and until it counts all series.
#[allow(clippy::disallowed_methods, reason = "a measuring program needs the machine's clock")]
fn restart(program: &Program, shape: &Shape) -> Result<Value> {
    let begun = Instant::now();
    let server = start(program)?;
    let ready_s = begun.elapsed().as_secs_f64();
    let end = (shape.start_ms + (shape.steps as i64 - 1) * shape.interval_ms) as f64 / 1e3 + 14.0;
    let path = format!("/api/v1/query?query={}&time={end}", encoded("count({__name__=~\".+\"})"));
    let wanted = format!("\"{}\"", shape.series / 100 * 100);
    loop {
        let answer = Client::new(&server.address).get(&path).unwrap_or_default();
        let answer = String::from_utf8_lossy(&answer);
        if answer.contains(&wanted) {
            break;
        }
        if begun.elapsed().as_secs() > 120 {
            bail!("{}: no right count within 120 s of the restart: {answer}", program.kind);
        }
    }
    let first_answer_s = begun.elapsed().as_secs_f64();
    server.stop()?;
    Ok(json!({"ready_s": ready_s, "first_right_answer_s": first_answer_s}))
}

/// For each of the `programs`, how long `query` took as the first after a start: ms, ascending.
fn cold(programs: &[Program], query: &Query) -> Result<Vec<Vec<f64>>> {
    let mut all = vec![Vec::new(); programs.len()];
    for _ in 0..COLD_STARTS {
        for (program, times) in programs.iter().zip(&mut all) {
            let server = start(program)?;
            times.push(query.time(&mut Client::new(&server.address))?);
            server.stop()?;
        }
    }
    all.iter_mut().for_each(|times| times.sort_by(f64::total_cmp));
    Ok(all)
}

#[allow(clippy::print_stderr, reason = "a program of its own")]
fn progress(step: &str) {
    eprintln!("{step}");
}

fn version(Program { kind, path, .. }: &Program) -> String {
    let flag = if kind == "isobar" { "version" } else { "--version" };
    let output = std::process::Command::new(path).arg(flag).output();
    output.map_or_else(
        |e| e.to_string(),
        |o| {
            let text = if o.stdout.is_empty() { o.stderr } else { o.stdout };
            String::from_utf8_lossy(&text).lines().next().unwrap_or("").to_owned()
        },
    )
}

#[allow(clippy::print_stdout, reason = "the report goes to standard output")]
fn report(results: &[Value]) {
    let cell = |value: &Value| {
        value
            .as_f64()
            .map_or("-".to_owned(), |v| if v >= 100.0 { format!("{v:.0}") } else { format!("{v:.2}") })
    };
    let names = results.iter().map(|r| r["server"].as_str().unwrap_or("?")).collect::<Vec<_>>().join(" | ");
    println!("| ingest | {names} |");
    println!("|---|{}", "---:|".repeat(results.len()));
    let rows = [
        ("CPU s per million samples, creating the series", "/creation/cpu_s_per_million"),
        ("CPU s per million samples, then", "/main/cpu_s_per_million"),
        ("samples/s taken", "/main/samples_per_s"),
        ("latency p50, ms", "/main/p50_ms"),
        ("latency p99, ms", "/main/p99_ms"),
        ("latency max, ms", "/main/max_ms"),
        ("RSS per active series, bytes", "/memory/rss_bytes_per_series"),
        ("of it anonymous, bytes", "/memory/anonymous_bytes_per_series"),
        ("bytes on disk per sample, not forced to merge", "/disk_bytes_per_sample"),
        ("restart after kill -9: first right answer, s", "/restart_after_kill/first_right_answer_s"),
    ];
    for (title, pointer) in rows {
        let cells: Vec<String> =
            results.iter().map(|r| r.pointer(pointer).map_or("-".to_owned(), cell)).collect();
        println!("| {title} | {} |", cells.join(" | "));
    }
    println!("\n| writes: p50 / p99, ms / its rise, % / queries a second / steal, % of a core | {names} |");
    println!("|---|{}", "---:|".repeat(results.len()));
    for (senders, who) in beside::SENDERS {
        for (load, what) in beside::LOADS {
            let figures = |r: &Value| {
                let keys = ["p50_ms", "p99_ms", "p99_rise_percent", "queries_per_s", "steal_percent"];
                keys.map(|key| cell(&r["turns"][senders][load][key])).join(" / ")
            };
            println!("| {who}, {what} | {} |", results.iter().map(figures).collect::<Vec<_>>().join(" | "));
        }
    }
    println!(
        "\n| query, ms: warm / its CPU / cold | {names} | Isobar to the best peer: warm / cold | its peak, KiB |"
    );
    println!("|---|{}", "---:|".repeat(results.len() + 2));
    for (at, query) in results[0]["queries"].as_array().into_iter().flatten().enumerate() {
        let least = |ours: bool, key: &str| {
            let of = results.iter().filter(|r| (r["server"] == "isobar") == ours);
            of.filter_map(|r| r["queries"][at][key].as_f64()).reduce(f64::min)
        };
        let ratio =
            |key| cell(&least(true, key).zip(least(false, key)).map(|(ours, best)| ours / best).into());
        let times = |r: &Value| {
            ["median_ms", "cpu_ms", "cold_ms"].map(|key| cell(&r["queries"][at][key])).join(" / ")
        };
        println!(
            "| {} | {} | {} / {} | {} |",
            query["query"].as_str().unwrap_or("?"),
            results.iter().map(times).collect::<Vec<_>>().join(" | "),
            ratio("median_ms"),
            ratio("cold_ms"),
            cell(&least(true, "peak_bytes").map(|bytes| bytes / 1024.0).into()),
        );
    }
}

#[allow(clippy::print_stdout, reason = "a program of its own")]
fn main() -> Result<()> {
    let (programs, extent, options) = options()?;
    progress(&format!("generating {} series × {} steps", options.shape.series, options.shape.steps));
    let mut generator = Generator::new(&options.shape);
    let mut steps = Vec::new();
    while let Some(step) = generator.next_step() {
        steps.push(step);
    }
    let versions: BTreeMap<&str, String> =
        programs.iter().map(|program| (program.kind.as_str(), version(program))).collect();
    let mut all = Vec::new();
    for run in 0..options.runs {
        progress(&format!("run {} of {}", run + 1, options.runs));
        let results = measure(&programs, &options.shape, &steps, &extent)?;
        println!("\n## Run {}\n", run + 1);
        report(&results);
        all.push(results);
    }
    let shape = json!({"series": options.shape.series, "steps": options.shape.steps, "interval_ms": options.shape.interval_ms,
        "batch": options.shape.batch, "seed": options.shape.seed, "connections": 4});
    let file = json!({"shape": shape, "versions": versions, "runs": all});
    std::fs::write(&options.out, serde_json::to_string_pretty(&file)?)?;
    Ok(())
}
