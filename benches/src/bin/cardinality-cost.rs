//! The CPU time of the cardinality explorer's views, and what stream aggregation costs and saves.
//!
//! Usage: `cardinality-cost --isobar BIN [--series N] [--steps N] [--out FILE]`. `--series` is the size for the explorer, and
//! `--steps` the number of scrapes that are aggregated.
#![allow(clippy::print_stdout, reason = "the report goes to standard output")]
#![allow(clippy::disallowed_methods, reason = "a benchmark needs the machine's clock")]

use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result};
use benches::generate::{Generator, Shape};
use benches::http::{Client, encoded};
use benches::options::Options;
use benches::process::Server;
use benches::send::send;
use serde_json::{Value, json};

const ADDRESS: &str = "127.0.0.1:19491";
const INPUT: &str = "http_requests_total";
const OUTPUT: &str = "http_requests_total:1s_by_method_status_total";
const VIEWS: [&str; 8] = [
    "status/cardinality",
    "status/cardinality?label=pod",
    "status/cardinality?selector=http_requests_total",
    "status/cardinality?selector=http_requests_total&label=pod",
    "status/metric_names_stats",
    "cardinality/label_names",
    "cardinality/label_values?label_names[]=pod",
    "cardinality/active_series?selector=http_requests_total",
];

fn now_ms() -> Result<i64> {
    Ok(SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis() as i64)
}

fn get(path: &str) -> Result<Value> {
    Ok(serde_json::from_slice(&Client::new(ADDRESS).get(&format!("/api/v1/{path}"))?)?)
}

/// Sends each scrape when its time has come.
fn write(shape: &Shape) -> Result<()> {
    let (mut generator, mut due) = (Generator::new(shape), shape.start_ms);
    while let Some(requests) = generator.next_step() {
        std::thread::sleep(Duration::from_millis((due - now_ms()?).max(0) as u64));
        send(ADDRESS, "/api/v1/write", &[requests], 4)?;
        due += shape.interval_ms;
    }
    Ok(())
}

struct Bench {
    binary: String,
    dir: PathBuf,
    results: Value,
}

impl Bench {
    /// `aggregation` has further keys of the one entry, if there is one.
    fn start(&self, data: &str, aggregation: Option<&str>) -> Result<Server> {
        let entry = |keys| format!("{{match: {INPUT}, by: [method, status], outputs: [total], {keys}}}");
        let config =
            format!("isobar: {{stream_aggregation: [{}]}}", aggregation.map(entry).unwrap_or_default());
        std::fs::write(self.dir.join("config"), config)?;
        let args = [
            format!("--storage.tsdb.path={}/{data}", self.dir.display()),
            format!("--config.file={}/config", self.dir.display()),
            format!("--web.listen-address={ADDRESS}"),
            "--cluster.listen-address=127.0.0.1:0".to_owned(),
        ];
        Server::start(&self.binary, &args, ADDRESS, "/-/ready", &self.dir.join("log"))
    }

    fn report(&mut self, name: &str, value: f64) {
        println!("| {name} | {value:.2} |");
        self.results[name] = json!(value);
    }

    fn explorer(&mut self, shape: &Shape) -> Result<()> {
        let server = self.start("explorer", None)?;
        write(&Shape {
            steps: 2,
            interval_ms: 86_400_000,
            start_ms: now_ms()? - 86_400_000,
            ..shape.clone()
        })?;
        for view in VIEWS {
            server.settle(2.0)?;
            let before = server.cpu_seconds()?;
            get(view)?;
            self.report(&format!("{view}, CPU s"), server.cpu_seconds()? - before);
        }
        Ok(())
    }

    /// With 20,000 inputs that fill the default `settle`.
    fn evaluation(&mut self, shape: &Shape) -> Result<()> {
        let server = self.start("evaluation", Some("interval: 2s"))?;
        write(&Shape {
            series: 100_000,
            steps: 100,
            start_ms: now_ms()? - 100 * shape.interval_ms,
            ..shape.clone()
        })?;
        std::thread::sleep(Duration::from_secs(10));
        let before = server.cpu_seconds()?;
        std::thread::sleep(Duration::from_secs(20));
        self.report("one evaluation, CPU s", (server.cpu_seconds()? - before) / 10.0);
        Ok(())
    }

    /// To save time, all intervals are a sixtieth of the usual ones.
    fn savings(&mut self, shape: &Shape) -> Result<()> {
        let server = self.start("savings", Some("interval: 1s, settle: 15s, delay: 1s"))?;
        let start_ms = now_ms()?;
        write(&Shape { series: 10_000, interval_ms: 250, start_ms, ..shape.clone() })?;
        let range = format!("start={}&end={}&step=1", start_ms / 1000, now_ms()? / 1000);
        server.stop()?;
        let _server = self.start("savings", None)?;
        for (name, metric) in [("inputs", INPUT), ("outputs", OUTPUT)] {
            let query = encoded(&format!("sum by (status) (rate({metric}[5s]))"));
            let mut latencies = Vec::new();
            for _ in 0..7 {
                let begun = Instant::now();
                get(&format!("query_range?query={query}&{range}"))?["data"]["result"]
                    .get(0)
                    .context("no result")?;
                latencies.push(begun.elapsed());
            }
            latencies.sort();
            self.report(&format!("{name}: query, ms"), latencies[3].as_secs_f64() * 1e3);
            let totals = get(&format!("status/cardinality?selector={}", encoded(metric)))?;
            for field in ["series", "bytes"] {
                self.report(&format!("{name}: {field}"), totals["data"][field].as_f64().context(field)?);
            }
        }
        Ok(())
    }
}

fn main() -> Result<()> {
    let mut binary = None;
    let options = Options::read(720, "benchmark-cardinality.json", |flag, value| {
        flag == "--isobar" && binary.replace(value.to_owned()).is_none()
    })?;
    let dir = std::env::temp_dir().join(format!("isobar-bench-{}", std::process::id()));
    std::fs::create_dir_all(&dir)?;
    let mut bench = Bench { binary: binary.context("--isobar is missing")?, dir, results: json!({}) };
    println!("| measurement | result |\n|---|---:|");
    let outcome = [Bench::explorer, Bench::evaluation, Bench::savings]
        .iter()
        .try_for_each(|part| part(&mut bench, &options.shape));
    std::fs::remove_dir_all(&bench.dir)?;
    std::fs::write(options.out, serde_json::to_string_pretty(&bench.results)?)?;
    outcome
}
