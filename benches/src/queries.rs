//! Defines twenty benchmark queries over the generated samples, and measures their latency.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use anyhow::{Context as _, Result, anyhow, ensure};
use serde_json::{Value, json};
use testkit::http::{Client, percent_encode};

use crate::generate::WorkloadShape;
use crate::process::Server;

/// The number of rounds in which a query is timed on each server, for `ROUND_MS` each.
const ROUNDS: usize = 10;
const ROUND_MS: f64 = 100.0;

/// The queries used as background load: one is CPU-heavy, one returns megabytes of JSON, and one
/// reads labels.
const HEAVY_QUERY: (&str, &str) = (
    "range, rate of 20 %",
    "sum by (job) (rate(http_requests_total[5m]))",
);
const LARGE_RESPONSE_QUERY: (&str, &str) = (
    "range, 1 % unaggregated",
    "rate(http_requests_total{namespace=\"payments\"}[5m])",
);
const SERIES_QUERY: (&str, &str) = ("series, 10 %", "http_requests_total{region=\"eu-west-1\"}");

/// The names and expressions of the queries. The first word of a name selects the API endpoint.
const QUERIES: &[(&str, &str)] = &[
    (
        "instant, count of every series",
        "count({__name__=~\".+\"})",
    ),
    (
        "instant, last value of 20 %",
        "sum by (namespace) (http_requests_total)",
    ),
    (
        "instant, rate of 20 %",
        "sum by (job) (rate(http_requests_total[5m]))",
    ),
    (
        "instant, one series",
        "http_requests_total{instance=\"10.0.0.7:8080\",method=\"GET\",status=\"200\"}",
    ),
    (
        "range, rate of 1 %",
        "sum by (status) (rate(http_requests_total{namespace=\"payments\"}[5m]))",
    ),
    HEAVY_QUERY,
    (
        "range, histogram_quantile of 30 %",
        "histogram_quantile(0.95, sum by (le) (rate(http_request_duration_seconds_bucket[5m])))",
    ),
    (
        "range, topk of sums",
        "topk(5, sum by (pod) (rate(node_cpu_seconds_total{mode=\"user\"}[5m])))",
    ),
    (
        "range, max of last values",
        "max by (namespace) (container_memory_bytes{container=\"c3\"})",
    ),
    (
        "range, ratio of two rates",
        "sum by (job) (rate(http_requests_total{status=\"500\"}[5m])) / sum by (job) (rate(http_requests_total[5m]))",
    ),
    (
        "instant, regular expression",
        "sum by (pod) (container_memory_bytes{container=\"c3\",pod=~\".*[24].*[0-3]\"})",
    ),
    (
        "instant, topk of series",
        "topk(10, rate(node_cpu_seconds_total{mode=\"user\"}[5m]))",
    ),
    (
        "range, avg_over_time",
        "avg by (namespace) (avg_over_time(container_memory_bytes[1h]))",
    ),
    (
        "range, group_left",
        "sum by (job) (rate(http_requests_total{status=\"500\"}[5m]) * on (instance) group_left (container) container_memory_bytes{container=\"c3\"})",
    ),
    (
        "range, one series",
        "container_memory_bytes{instance=\"10.0.0.7:8080\",container=\"c3\"}",
    ),
    (
        "range, regular expression",
        "sum by (job) (rate(node_cpu_seconds_total{cpu=\"0\",pod=~\".*-(3|7|11)-[0-9a-f]+\"}[5m]))",
    ),
    (
        "range, rate of 10 %",
        "sum by (job) (rate(http_requests_total{region=\"eu-west-1\"}[5m]))",
    ),
    ("values of pod, all", ""),
    (
        "values of pod, of 10 %",
        "http_requests_total{region=\"eu-west-1\"}",
    ),
    SERIES_QUERY,
];

/// A query request that is ready to be sent.
#[derive(Debug)]
pub struct Query {
    /// The query's name in benchmark reports.
    pub name: &'static str,
    path: String,
    headers: &'static [(&'static str, &'static str)],
}

/// Builds all benchmark queries, with a time range that covers the last scrapes of the workload
/// `shape`.
pub fn build_benchmark_queries(shape: &WorkloadShape) -> Vec<Query> {
    QUERIES
        .iter()
        .map(|query| build_benchmark_query_request(shape, query))
        .collect()
}

/// Builds three queries that keep all cores busy: one by computation, and two by large responses,
/// which are compressed as Grafana requests them.
pub fn build_background_load_queries(shape: &WorkloadShape) -> [Query; 3] {
    let compressed = |query| Query {
        headers: &[("Accept-Encoding", "gzip")],
        ..build_benchmark_query_request(shape, query)
    };
    [
        build_benchmark_query_request(shape, &HEAVY_QUERY),
        compressed(&LARGE_RESPONSE_QUERY),
        compressed(&SERIES_QUERY),
    ]
}

fn build_benchmark_query_request(
    shape: &WorkloadShape,
    &(name, expression): &(&'static str, &str),
) -> Query {
    // End the query range after the last sample of the last target.
    let end = (shape.start_ms + shape.steps as i64 * shape.interval_ms) / 1000 - 1;
    let start = end - (shape.steps as i64 - 20).max(4) * shape.interval_ms / 1000;
    let text = percent_encode(expression);
    let range = format!("start={start}&end={end}");
    let path = match name.split([',', ' ']).next() {
        Some("instant") => format!("query?query={text}&time={end}&nocache=1"),
        Some("range") => format!("query_range?query={text}&{range}&step=15&nocache=1"),
        Some("series") => format!("series?match%5B%5D={text}&{range}"),
        _ if text.is_empty() => format!("label/pod/values?{range}"),
        _ => format!("label/pod/values?match%5B%5D={text}&{range}"),
    };
    Query {
        name,
        path: format!("/api/v1/{path}"),
        headers: &[],
    }
}

impl Query {
    /// Sends the query once and returns its latency in ms.
    #[allow(
        clippy::disallowed_methods,
        reason = "a benchmark needs the system clock"
    )]
    pub fn measure_latency_once(&self, client: &mut Client) -> Result<f64> {
        let started = Instant::now();
        let (status, body) = client
            .fetch_status_and_body("GET", &self.path, self.headers, &[])
            .context(self.name)?;
        ensure!(
            status == 200,
            "{}: {status} {}",
            self.name,
            String::from_utf8_lossy(&body)
        );
        Ok(started.elapsed().as_secs_f64() * 1e3)
    }

    /// Measures the query on each of the `servers` after a warm-up. Fails if a result is empty.
    ///
    /// The servers are queried in rotation, because a machine's speed drifts by more than the
    /// differences between the fastest queries.
    pub fn measure_warm_latency(&self, servers: &[Server]) -> Result<Vec<Value>> {
        let mut measurements = Vec::new();
        for server in servers {
            let mut client = Client::new(&server.address);
            let response = client
                .get(&format!("{}&stats=true", self.path))
                .context(self.name)?;
            let data = &serde_json::from_slice::<Value>(&response)?["data"];
            let series = data
                .as_array()
                .or(data["result"].as_array())
                .map_or(0, Vec::len);
            ensure!(series > 0, "{}: the result is empty", self.name);
            let stats = json!({"query": self.name, "path": self.path, "series": series,
                "peak_bytes": data["stats"]["isobar"]["peakBytes"]});
            measurements.push((client, stats, server.cpu_seconds()?, Vec::new()));
        }

        for _ in 0..ROUNDS {
            for (client, _, _, latencies) in &mut measurements {
                let mut remaining_ms = ROUND_MS;
                while remaining_ms > 0.0 {
                    let latency = self.measure_latency_once(client)?;
                    remaining_ms -= latency;
                    latencies.push(latency);
                }
            }
        }

        let stats =
            |(server, (_, mut stats, cpu, mut latencies)): (&Server, (_, Value, f64, Vec<f64>))| {
                latencies.sort_by(f64::total_cmp);
                stats["median_ms"] = latencies[latencies.len() / 2].into();
                stats["max_ms"] = latencies[latencies.len() - 1].into();
                stats["cpu_ms"] =
                    ((server.cpu_seconds()? - cpu) * 1e3 / latencies.len() as f64).into();
                stats["repetitions"] = latencies.len().into();
                Ok(stats)
            };
        servers.iter().zip(measurements).map(stats).collect()
    }

    /// Runs `work` while two clients per core send this query back to back. Also returns the number
    /// of completed queries.
    pub fn run_as_background_load<T>(
        &self,
        server: &Server,
        work: impl FnOnce() -> Result<T>,
    ) -> Result<(T, u64)> {
        let clients = 2 * std::thread::available_parallelism()?.get();
        let done = AtomicBool::new(false);
        let query_until_done = || -> Result<u64> {
            let mut client = Client::new(&server.address);
            let mut completed = 0;
            while !done.load(Ordering::Relaxed) {
                self.measure_latency_once(&mut client)?;
                completed += 1;
            }
            Ok(completed)
        };

        std::thread::scope(|scope| {
            let handles: Vec<_> = (0..clients)
                .map(|_| scope.spawn(query_until_done))
                .collect();
            let result = work();
            done.store(true, Ordering::Relaxed);

            let mut completed = 0;
            for client in handles {
                completed += client.join().map_err(|_| anyhow!("a client panicked"))??;
            }
            Ok((result?, completed))
        })
    }
}
