//! Measures the CPU time of the cardinality explorer's views, and the cost and savings of stream
//! aggregation.
//!
//! `--series` is the size for the explorer, and `--steps` the number of scrapes that are aggregated.

use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result};
use benches::generate::{Generator, WorkloadShape};
use benches::process::Server;
use benches::send::send_write_requests;
use serde_json::{Value, json};
use testkit::http::{Client, percent_encode};

use crate::options::{Options, scratch_dir};

const ADDRESS: &str = "127.0.0.1:19491";
const INPUT_METRIC: &str = "http_requests_total";
const OUTPUT_METRIC: &str = "http_requests_total:1s_by_method_status_total";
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

fn get_api_json(path: &str) -> Result<Value> {
    Ok(serde_json::from_slice(
        &Client::new(ADDRESS).get(&format!("/api/v1/{path}"))?,
    )?)
}

/// Generates and sends the samples of each scrape, waiting until its timestamp is reached.
fn send_samples_in_real_time(shape: &WorkloadShape) -> Result<()> {
    let mut generator = Generator::new(shape);
    let mut next_step_ms = shape.start_ms;
    while let Some(requests) = generator.next_scrape_requests() {
        std::thread::sleep(Duration::from_millis(
            (next_step_ms - now_ms()?).max(0) as u64
        ));
        send_write_requests(ADDRESS, "/api/v1/write", &[requests], 4)?;
        next_step_ms += shape.interval_ms;
    }
    Ok(())
}

struct Bench {
    binary: String,
    dir: PathBuf,
    results: Value,
}

impl Bench {
    /// Starts a node. If `aggregation` is set, it holds the additional YAML keys of the node's only
    /// stream aggregation entry.
    fn start_node(&self, data_dir_name: &str, aggregation: Option<&str>) -> Result<Server> {
        let entry = |keys| {
            format!("{{match: {INPUT_METRIC}, by: [method, status], outputs: [total], {keys}}}")
        };
        let config = format!(
            "isobar: {{stream_aggregation: [{}]}}",
            aggregation.map(entry).unwrap_or_default()
        );
        std::fs::write(self.dir.join("config"), config)?;

        let args = [
            format!("--storage.tsdb.path={}/{data_dir_name}", self.dir.display()),
            format!("--config.file={}/config", self.dir.display()),
            format!("--web.listen-address={ADDRESS}"),
            "--cluster.listen-address=127.0.0.1:0".to_owned(),
        ];
        Server::start(
            &self.binary,
            &args,
            ADDRESS,
            "/-/ready",
            &self.dir.join("log"),
        )
    }

    fn print_and_store_measurement(&mut self, name: &str, value: f64) {
        println!("| {name} | {value:.2} |");
        self.results[name] = json!(value);
    }

    fn measure_cardinality_explorer(&mut self, shape: &WorkloadShape) -> Result<()> {
        let server = self.start_node("explorer", None)?;
        send_samples_in_real_time(&WorkloadShape {
            steps: 2,
            interval_ms: 86_400_000,
            start_ms: now_ms()? - 86_400_000,
            ..shape.clone()
        })?;

        for view in VIEWS {
            server.wait_until_idle(2.0)?;
            let before = server.cpu_seconds()?;
            get_api_json(view)?;
            self.print_and_store_measurement(
                &format!("{view}, CPU s"),
                server.cpu_seconds()? - before,
            );
        }
        Ok(())
    }

    /// Measures the CPU time of one aggregation evaluation over 20,000 input series, with as many
    /// samples as fill the default `settle` window.
    fn measure_aggregation_cpu(&mut self, shape: &WorkloadShape) -> Result<()> {
        let server = self.start_node("evaluation", Some("interval: 2s"))?;
        send_samples_in_real_time(&WorkloadShape {
            series: 100_000,
            steps: 100,
            start_ms: now_ms()? - 100 * shape.interval_ms,
            ..shape.clone()
        })?;

        std::thread::sleep(Duration::from_secs(10));
        let before = server.cpu_seconds()?;
        std::thread::sleep(Duration::from_secs(20));
        self.print_and_store_measurement(
            "one evaluation, CPU s",
            (server.cpu_seconds()? - before) / 10.0,
        );
        Ok(())
    }

    /// Compares the query latency and storage size of a stream aggregation's input and output
    /// series. To save time, all intervals are a sixtieth of the usual ones.
    fn measure_aggregation_savings(&mut self, shape: &WorkloadShape) -> Result<()> {
        let server = self.start_node("savings", Some("interval: 1s, settle: 15s, delay: 1s"))?;
        let start_ms = now_ms()?;
        send_samples_in_real_time(&WorkloadShape {
            series: 10_000,
            interval_ms: 250,
            start_ms,
            ..shape.clone()
        })?;
        let range = format!("start={}&end={}&step=1", start_ms / 1000, now_ms()? / 1000);

        server.stop()?;
        let _server = self.start_node("savings", None)?;

        for (name, metric) in [("inputs", INPUT_METRIC), ("outputs", OUTPUT_METRIC)] {
            let query = percent_encode(&format!("sum by (status) (rate({metric}[5s]))"));
            let mut latencies = Vec::new();
            for _ in 0..7 {
                let started = Instant::now();
                get_api_json(&format!("query_range?query={query}&{range}&nocache=1"))?["data"]["result"]
                    .get(0)
                    .context("no result")?;
                latencies.push(started.elapsed());
            }

            latencies.sort();
            self.print_and_store_measurement(
                &format!("{name}: query, ms"),
                latencies[3].as_secs_f64() * 1e3,
            );

            let totals = get_api_json(&format!(
                "status/cardinality?selector={}",
                percent_encode(metric)
            ))?;
            for field in ["series", "bytes"] {
                self.print_and_store_measurement(
                    &format!("{name}: {field}"),
                    totals["data"][field].as_f64().context(field)?,
                );
            }
        }
        Ok(())
    }
}

pub(crate) fn run(options: &Options) -> Result<()> {
    let dir = scratch_dir("cardinality")?;
    let mut bench = Bench {
        binary: options.get("isobar")?,
        dir,
        results: json!({}),
    };

    println!("| measurement | result |\n|---|---:|");
    let outcome = [
        Bench::measure_cardinality_explorer,
        Bench::measure_aggregation_cpu,
        Bench::measure_aggregation_savings,
    ]
    .iter()
    .try_for_each(|part| part(&mut bench, &options.shape));

    options.write_results(bench.results)?;
    outcome
}
