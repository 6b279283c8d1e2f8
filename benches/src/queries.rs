//! Twenty queries over the generated samples, and how long a server takes for them.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use anyhow::{Context as _, Result, anyhow, ensure};
use serde_json::{Value, json};

use crate::generate::Shape;
use crate::http::{Client, encoded};
use crate::process::Server;

/// Turns in which each server is asked a query, and for how long in each.
const TURNS: usize = 10;
const TURN_MS: f64 = 100.0;

/// One that computes for long, one whose answer is megabytes of JSON, and one that reads labels.
const HEAVY: (&str, &str) = ("range, rate of 20 %", "sum by (job) (rate(http_requests_total[5m]))");
const LARGE: (&str, &str) =
    ("range, 1 % unaggregated", "rate(http_requests_total{namespace=\"payments\"}[5m])");
const SERIES: (&str, &str) = ("series, 10 %", "http_requests_total{region=\"eu-west-1\"}");

/// Names and expressions; the first word says how one is asked.
const QUERIES: &[(&str, &str)] = &[
    ("instant, count of every series", "count({__name__=~\".+\"})"),
    ("instant, last value of 20 %", "sum by (namespace) (http_requests_total)"),
    ("instant, rate of 20 %", "sum by (job) (rate(http_requests_total[5m]))"),
    ("instant, one series", "http_requests_total{instance=\"10.0.0.7:8080\",method=\"GET\",status=\"200\"}"),
    ("range, rate of 1 %", "sum by (status) (rate(http_requests_total{namespace=\"payments\"}[5m]))"),
    HEAVY,
    (
        "range, histogram_quantile of 30 %",
        "histogram_quantile(0.95, sum by (le) (rate(http_request_duration_seconds_bucket[5m])))",
    ),
    ("range, topk of sums", "topk(5, sum by (pod) (rate(node_cpu_seconds_total{mode=\"user\"}[5m])))"),
    ("range, max of last values", "max by (namespace) (container_memory_bytes{container=\"c3\"})"),
    (
        "range, ratio of two rates",
        "sum by (job) (rate(http_requests_total{status=\"500\"}[5m])) / sum by (job) (rate(http_requests_total[5m]))",
    ),
    (
        "instant, regular expression",
        "sum by (pod) (container_memory_bytes{container=\"c3\",pod=~\".*[24].*[0-3]\"})",
    ),
    ("instant, topk of series", "topk(10, rate(node_cpu_seconds_total{mode=\"user\"}[5m]))"),
    ("range, avg_over_time", "avg by (namespace) (avg_over_time(container_memory_bytes[1h]))"),
    (
        "range, group_left",
        "sum by (job) (rate(http_requests_total{status=\"500\"}[5m]) * on (instance) group_left (container) container_memory_bytes{container=\"c3\"})",
    ),
    ("range, one series", "container_memory_bytes{instance=\"10.0.0.7:8080\",container=\"c3\"}"),
    (
        "range, regular expression",
        "sum by (job) (rate(node_cpu_seconds_total{cpu=\"0\",pod=~\".*-(3|7|11)-[0-9a-f]+\"}[5m]))",
    ),
    ("range, rate of 10 %", "sum by (job) (rate(http_requests_total{region=\"eu-west-1\"}[5m]))"),
    ("values of pod, all", ""),
    ("values of pod, of 10 %", "http_requests_total{region=\"eu-west-1\"}"),
    SERIES,
];

/// One question.
#[derive(Debug)]
pub struct Query {
    /// What it is called in tables.
    pub name: &'static str,
    path: String,
    headers: &'static [(&'static str, &'static str)],
}

/// All questions, about the last steps of `shape`.
pub fn all(shape: &Shape) -> Vec<Query> {
    QUERIES.iter().map(|query| about(shape, query)).collect()
}

/// Three that keep all cores busy: by computing, and by large answers that are compressed, as Grafana asks for them.
pub fn loads(shape: &Shape) -> [Query; 3] {
    let compressed = |query| Query { headers: &[("Accept-Encoding", "gzip")], ..about(shape, query) };
    [about(shape, &HEAVY), compressed(&LARGE), compressed(&SERIES)]
}

fn about(shape: &Shape, &(name, expression): &(&'static str, &str)) -> Query {
    // Behind the last sample of the last target.
    let end = (shape.start_ms + shape.steps as i64 * shape.interval_ms) / 1000 - 1;
    let start = end - (shape.steps as i64 - 20).max(4) * shape.interval_ms / 1000;
    let (text, range) = (encoded(expression), format!("start={start}&end={end}"));
    let path = match name.split([',', ' ']).next() {
        Some("instant") => format!("query?query={text}&time={end}"),
        Some("range") => format!("query_range?query={text}&{range}&step=15"),
        Some("series") => format!("series?match%5B%5D={text}&{range}"),
        _ if text.is_empty() => format!("label/pod/values?{range}"),
        _ => format!("label/pod/values?match%5B%5D={text}&{range}"),
    };
    Query { name, path: format!("/api/v1/{path}"), headers: &[] }
}

impl Query {
    /// Asks once; how long it took, ms.
    #[allow(clippy::disallowed_methods, reason = "a measuring program needs the machine's clock")]
    pub fn time(&self, client: &mut Client) -> Result<f64> {
        let begun = Instant::now();
        let (status, body) = client.request("GET", &self.path, self.headers, &[]).context(self.name)?;
        ensure!(status == 200, "{}: {status} {}", self.name, String::from_utf8_lossy(&body));
        Ok(begun.elapsed().as_secs_f64() * 1e3)
    }

    /// The figures of each of the `servers`, after a warm-up. They are asked in turns, since a machine's speed drifts by more than
    /// the smallest queries differ. Fails where an answer is empty.
    pub fn warm(&self, servers: &[Server]) -> Result<Vec<Value>> {
        let mut all = Vec::new();
        for server in servers {
            let mut client = Client::new(&server.address);
            let answer = client.get(&format!("{}&stats=true", self.path)).context(self.name)?;
            let data = &serde_json::from_slice::<Value>(&answer)?["data"];
            let series = data.as_array().or(data["result"].as_array()).map_or(0, Vec::len);
            ensure!(series > 0, "{}: the answer is empty", self.name);
            let figures = json!({"query": self.name, "path": self.path, "series": series,
                "peak_bytes": data["stats"]["isobar"]["peakBytes"]});
            all.push((client, figures, server.cpu_seconds()?, Vec::new()));
        }
        for _ in 0..TURNS {
            for (client, _, _, times) in &mut all {
                let mut left_ms = TURN_MS;
                while left_ms > 0.0 {
                    let time = self.time(client)?;
                    left_ms -= time;
                    times.push(time);
                }
            }
        }
        let figures = |(server, (_, mut figures, cpu, mut times)): (&Server, (_, Value, f64, Vec<f64>))| {
            times.sort_by(f64::total_cmp);
            figures["median_ms"] = times[times.len() / 2].into();
            figures["max_ms"] = times[times.len() - 1].into();
            figures["cpu_ms"] = ((server.cpu_seconds()? - cpu) * 1e3 / times.len() as f64).into();
            figures["repetitions"] = times.len().into();
            Ok(figures)
        };
        servers.iter().zip(all).map(figures).collect()
    }

    /// Does `work` while two clients for each core ask without a pause; also says how many answers they got.
    pub fn beside<T>(&self, server: &Server, work: impl FnOnce() -> Result<T>) -> Result<(T, u64)> {
        let clients = 2 * std::thread::available_parallelism()?.get();
        let done = AtomicBool::new(false);
        let ask = || -> Result<u64> {
            let (mut client, mut answers) = (Client::new(&server.address), 0);
            while !done.load(Ordering::Relaxed) {
                self.time(&mut client)?;
                answers += 1;
            }
            Ok(answers)
        };
        std::thread::scope(|scope| {
            let asking: Vec<_> = (0..clients).map(|_| scope.spawn(ask)).collect();
            let result = work();
            done.store(true, Ordering::Relaxed);
            let mut answers = 0;
            for client in asking {
                answers += client.join().map_err(|_| anyhow!("a client panicked"))??;
            }
            Ok((result?, answers))
        })
    }
}
