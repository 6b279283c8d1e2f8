//! A fault scenario with a scrape and a write request whose samples fit neither into one Raft log
//! entry nor into one message between nodes. Every node must return them completely, and the load
//! on the same shards must continue.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use anyhow::{Context as _, Result, ensure};
use model::seam::MAX_ENTRY_BYTES;
use testkit::Random;
use testkit::http::{Client, percent_encode};
use testkit::mock_http::{BackgroundServer, streamed_response};

use super::{run_workload_until_condition, wait_for_load_progress};
use crate::oracle::encode_remote_write_v1_request;
use crate::scenario::{RECOVERY_TIMEOUT, Scenario};

/// The number of series in an oversized scrape or write request. There are few series with long
/// labels, so that only the size in bytes is unusual.
const SERIES: usize = 3_000;
/// The number of labels per series whose values are `VALUE_BYTES` long.
const LONG_LABELS: usize = 2;
const VALUE_BYTES: usize = 3_500;
const SCRAPE_INTERVAL_SECONDS: i64 = 2;

/// Returns a long label value that is unique and compresses poorly.
fn long_label_value(series: usize, label: usize) -> String {
    Random::new((series * LONG_LABELS + label) as u64 + 1).hex_digits(VALUE_BYTES)
}

/// Runs an instant query that returns one count on `node`. An empty result counts as 0.
pub(super) fn run_count_query(s: &Scenario, node: usize, query: &str) -> Result<usize> {
    let timeout = s.cluster.timeout_for_latency_limit(RECOVERY_TIMEOUT);
    let mut client = Client::new(&s.cluster.addresses[node]).with_read_timeout(timeout);
    let body = client.get(&format!("/api/v1/query?query={}", percent_encode(query)))?;
    let response: serde_json::Value = serde_json::from_slice(&body)?;
    let value = response["data"]["result"][0]["value"][1].as_str();
    Ok(value.map_or(Ok(0), str::parse)?)
}

/// A giant scrape target that can drop its first series on demand. It counts the scrapes that it
/// served.
struct GiantTarget {
    address: String,
    drop_first_series: Arc<AtomicBool>,
    scrapes: Arc<AtomicU64>,
    bytes: usize,
}

impl GiantTarget {
    fn start() -> Result<Self> {
        let lines = (0..SERIES).map(|n| {
            format!(
                "giant{{n=\"{n}\",a=\"{}\",b=\"{}\"}} {n}\n",
                long_label_value(n, 0),
                long_label_value(n, 1)
            )
        });
        let lines: Vec<String> = lines.collect();
        let bytes = lines.iter().map(String::len).sum();

        let drop_first_series = Arc::new(AtomicBool::new(false));
        let scrapes = Arc::new(AtomicU64::new(0));
        let should_drop = Arc::clone(&drop_first_series);
        let scrape_counter = Arc::clone(&scrapes);

        let server = BackgroundServer::start(move |_| {
            let body = lines[usize::from(should_drop.load(Ordering::SeqCst))..].concat();
            scrape_counter.fetch_add(1, Ordering::SeqCst);
            // Without a length, the scraper learns the size only while it reads.
            Ok(streamed_response(
                "text/plain; version=0.0.4",
                std::iter::once(body),
            ))
        })?;

        Ok(Self {
            address: server.address,
            drop_first_series,
            scrapes,
            bytes,
        })
    }
}

/// Makes `node` scrape a giant target until all nodes return all its series. Then drops one series
/// from the target, and checks that only this one becomes stale. Returns the number of scrapes.
pub(super) fn scrape_giant_target(s: &mut Scenario, node: usize) -> Result<u64> {
    let target = GiantTarget::start()?;
    ensure!(
        target.bytes > 2 * MAX_ENTRY_BYTES,
        "{} bytes are too few for a giant scrape",
        target.bytes
    );
    let config = format!(
        "scrape_configs:\n  - job_name: giant\n    scrape_interval: {SCRAPE_INTERVAL_SECONDS}s\n    scrape_timeout: {SCRAPE_INTERVAL_SECONDS}s\n    \
         static_configs:\n      - targets: [\"{}\"]\n",
        target.address
    );
    s.cluster.write_and_reload_config(node, &config)?;

    let nodes = 0..s.cluster.len();
    let all_nodes_return = |s: &Scenario, expected: usize| -> Result<bool> {
        Ok(nodes
            .clone()
            .map(|index| run_count_query(s, index, "count(giant)"))
            .collect::<Result<Vec<_>>>()?
            .iter()
            .all(|n| *n == expected))
    };

    run_workload_until_condition(s, "every node returns the complete giant scrape", |s| {
        all_nodes_return(s, SERIES)
    })?;
    wait_for_load_progress(s)?;

    target.drop_first_series.store(true, Ordering::SeqCst);
    run_workload_until_condition(s, "the dropped series is stale", |s| {
        all_nodes_return(s, SERIES - 1)
    })?;
    check_scrapes_store_every_series(s, node)?;
    run_workload_until_condition(s, "all other series continue", |s| {
        all_nodes_return(s, SERIES - 1)
    })?;

    s.cluster.write_and_reload_config(node, "")?;
    wait_for_load_progress(s)?;
    Ok(target.scrapes.load(Ordering::SeqCst))
}

/// Checks that the next successful scrapes store a sample of every remaining series, not a
/// staleness marker.
fn check_scrapes_store_every_series(s: &Scenario, node: usize) -> Result<()> {
    let since = s.clock.now_ms() as f64 / 1000.0;
    let mut times: Vec<f64> = Vec::new();
    run_workload_until_condition(s, "two more scrapes succeed", |s| {
        let up = s
            .cluster
            .running_node(node)?
            .instant_query("up{job=\"giant\"}[1m]", None)?;
        // A scrape can time out on a busy machine, and the newest one may be partly committed.
        let committed = up[0]["values"]
            .as_array()
            .into_iter()
            .flatten()
            .rev()
            .skip(1);
        let successful = committed.filter(|sample| sample[1] == "1");
        times = successful
            .filter_map(|sample| sample[0].as_f64())
            .filter(|time| *time > since)
            .collect();
        Ok(times.len() >= 2)
    })?;

    for time in times {
        let stored = run_count_query(
            s,
            node,
            &format!("count(count_over_time(giant[10ms] @ {time}))"),
        )?;
        ensure!(
            stored == SERIES - 1,
            "the scrape at {time} stored {stored} of {} series",
            SERIES - 1
        );
    }
    Ok(())
}

/// Sends a giant write request to each node until it is acknowledged, and reads it back from all
/// nodes. Returns the total size of the requests in bytes.
pub(super) fn send_giant_writes(s: &mut Scenario) -> Result<u64> {
    let timestamp = s.clock.now_ms();
    let mut bytes = 0;
    for node in 0..s.cluster.len() {
        let series = (0..SERIES).map(|n| {
            let labels = vec![
                ("__name__", "heavy".to_owned()),
                ("a", long_label_value(n, 0)),
                ("at", format!("{node}-{timestamp}")),
                ("b", long_label_value(n, 1)),
                ("instance", "heavy".to_owned()),
                ("job", "heavy".to_owned()),
                ("n", n.to_string()),
            ];
            (labels, vec![(timestamp, n as f64)])
        });

        let body = encode_remote_write_v1_request(series);
        ensure!(
            body.len() > 2 * MAX_ENTRY_BYTES,
            "{} bytes are too few for a giant request",
            body.len()
        );

        let headers = [
            ("Content-Type", "application/x-protobuf"),
            ("Content-Encoding", "snappy"),
        ];
        let timeout = s.cluster.timeout_for_latency_limit(RECOVERY_TIMEOUT);
        let deadline = s.clock.monotonic_time() + timeout;
        loop {
            // Retry on 503, as real senders do. Samples that an earlier attempt stored remain.
            let mut client =
                Client::new(&s.cluster.addresses[node]).with_read_timeout(RECOVERY_TIMEOUT);
            let response = client
                .send_request("POST", "/api/v1/write", &headers, &body)
                .context("a giant request")?;
            if response.status < 300 {
                break;
            }
            let text = String::from_utf8_lossy(&response.body);
            ensure!(
                response.status == 503,
                "a giant request got status {}: {text}",
                response.status
            );
            ensure!(
                s.clock.monotonic_time() < deadline,
                "a giant request is not stored within {timeout:?}: {text}"
            );
        }

        bytes += body.len() as u64;
        wait_for_load_progress(s)?;

        let query = format!(
            "count(heavy{{at=\"{node}-{timestamp}\"}} @ {})",
            timestamp as f64 / 1000.0
        );
        for queried_node in 0..s.cluster.len() {
            let found = run_count_query(s, queried_node, &query)?;
            ensure!(
                found == SERIES,
                "I1: node {queried_node} shows {found} of {SERIES} acknowledged series"
            );
        }
    }
    Ok(bytes)
}
