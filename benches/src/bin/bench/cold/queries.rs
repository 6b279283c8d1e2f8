//! The queries of the benchmark, and what they request from the bucket.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use serde_json::Value;
use testkit::bucket::BucketRequest;
use testkit::http::{Client, percent_encode};

use super::DAY_S;
use super::cluster::Cluster;

/// The one target that is never replaced. It has 100 series.
const TARGET: &str = "instance='10.0.0.1:8080'";
const REQUEST_BYTES: usize = 8 << 20;

pub(crate) struct Response {
    pub(crate) body: Vec<u8>,
    pub(crate) seconds: f64,
    pub(crate) requests: Vec<BucketRequest>,
}

impl Response {
    pub(crate) fn fetched_megabytes(&self) -> f64 {
        let sizes = self.requests.iter().map(|request| request.response_bytes);
        sizes.sum::<usize>() as f64 / 1e6
    }

    /// Returns the most requests for one shard and day, less one for each 8 MiB that they returned.
    pub(crate) fn most_requests_per_day_file(&self) -> usize {
        let mut files = BTreeMap::<&str, (usize, usize)>::new();
        for request in &self.requests {
            // A key ends with `SHARD/DATE_HASH_NONCE.PART`.
            let shard_and_day = request.key.split('_').next().unwrap_or_default();
            let (count, bytes) = files.entry(shard_and_day).or_default();
            *count += 1;
            *bytes += request.response_bytes;
        }
        let excess = files
            .values()
            .map(|(count, bytes)| count.saturating_sub(bytes / REQUEST_BYTES));
        excess.max().unwrap_or(0)
    }
}

/// Sends an API request. Fails if the result is empty or has warnings.
pub(crate) fn send_query(cluster: &Cluster, path: &str) -> Result<Response> {
    let mut client = Client::new(cluster.address()).with_read_timeout(Duration::from_secs(600));
    cluster.bucket.take_requests();
    let started = Instant::now();
    let body = client.get(&format!("/api/v1/{path}"))?;
    let seconds = started.elapsed().as_secs_f64();

    let json: Value = serde_json::from_slice(&body)?;
    let result = json["data"].get("result").unwrap_or(&json["data"]);
    ensure!(result.get(0).is_some(), "{path} has no result");
    ensure!(json["warnings"].is_null(), "{path}: {}", json["warnings"]);
    Ok(Response {
        body,
        seconds,
        requests: cluster.bucket.take_day_file_requests(),
    })
}

/// Builds API requests. All times are Unix times in seconds, at midnight.
pub(crate) struct Queries {
    pub(crate) start: i64,
    /// The end of the days that the measured queries read, which are all cold.
    pub(crate) cold_end: i64,
    pub(crate) end: i64,
}

impl Queries {
    fn range(&self, query: &str, end: i64, step: i64) -> String {
        format!(
            "query_range?query={}&start={}&end={end}&step={step}&nocache=1",
            percent_encode(query),
            self.start + step
        )
    }

    /// Reads all samples of the 100 series of one target, which are in one shard.
    pub(crate) fn one_target(&self) -> String {
        let query = format!("max_over_time({{{TARGET}}}[1d])");
        self.range(&query, self.cold_end, DAY_S)
    }

    /// Reads all samples of one metric, which has 30 series per target.
    pub(crate) fn one_metric(&self) -> String {
        let query = "sum by (le) (rate(http_request_duration_seconds_bucket[12h]))";
        self.range(query, self.cold_end, DAY_S / 2)
    }

    /// Returns requests for the labels of whole days.
    pub(crate) fn labels(&self) -> [String; 4] {
        [
            "labels?",
            "label/pod/values?",
            "label/pod/values?match[]=http_requests_total&",
            "series?match[]=heap_bytes&",
        ]
        .map(|path| format!("{path}start={}&end={}.999", self.start, self.cold_end - 1))
    }

    /// Returns requests whose results depend on every sample, of cold and of local days.
    pub(crate) fn for_comparison(&self) -> Vec<String> {
        let raw = |time: i64| {
            let query = percent_encode(&format!("node_cpu_seconds_total{{{TARGET}}}[6h]"));
            format!("query?query={query}&time={}&nocache=1", time + 3 * 3600)
        };
        let quantile = "histogram_quantile(0.99, sum by (le) (rate(http_request_duration_seconds_bucket[1h])))";
        let mut paths = vec![
            self.range("sum_over_time({cluster='bench'}[1d])", self.end, DAY_S),
            self.range(quantile, self.end, DAY_S / 2),
            self.range("heap_bytes", self.end, DAY_S / 4),
            raw(self.start + DAY_S),
            raw(self.cold_end),
        ];
        paths.extend(self.labels());
        paths
    }
}
