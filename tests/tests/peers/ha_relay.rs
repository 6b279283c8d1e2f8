//! Tests the deduplication of HA pairs whose samples are forwarded by a relay, which is a real
//! Prometheus or another Isobar.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use serde_json::json;
use testkit::http::Client;
use testkit::node::Node;
use tests::peer::{prometheus3_binary, start_prometheus};
use tests::remote_write::{Series, Version, encode_remote_write_v1, send_write_request};

const INTERVAL_MS: i64 = 15_000;
const TARGETS: usize = 20;
const ROUNDS: i64 = 12;
/// The first scrape round in which replica `a` of the HA pair no longer writes.
const FAILURE_ROUND: i64 = 7;

fn start_node_with_config(directory: &Path, config: &serde_json::Value) -> Result<Node> {
    std::fs::create_dir(directory)?;
    let file = directory.join("prometheus.yml");
    std::fs::write(&file, config.to_string())?;
    Node::start(
        &directory.join("data"),
        &[
            &format!("--config.file={}", file.display()),
            "--cluster.shards=2",
        ],
    )
}

fn start_deduplicating_node(directory: &Path) -> Result<Node> {
    start_node_with_config(
        &directory.join("store"),
        &json!({"isobar": {"ha": {"enabled": true}}}),
    )
}

fn remote_write_relay_config(store: &Node) -> serde_json::Value {
    let queue =
        json!({"batch_send_deadline": "200ms", "max_shards": 1, "max_samples_per_send": 70});
    json!({"remote_write": [{"url": format!("http://{}/api/v1/write", store.address), "queue_config": queue}]})
}

/// Writes the samples of both replicas and an unpaired series to `relay`, and checks which samples
/// reach `store`.
fn check_deduplication_behind_relay(relay: &str, store: &mut Node) -> Result<()> {
    let mut client = Client::new(relay);
    let mut write = |series: &[Series]| -> Result<()> {
        let response = send_write_request(
            &mut client,
            Version::V1,
            None,
            &encode_remote_write_v1(series),
        )?;
        ensure!(response.status == 204, "{}", response.text);
        Ok(())
    };

    // Use future timestamps: Prometheus forwards only samples that are newer than the start of its
    // remote write queue.
    let begin = SystemClock::new().now_ms() + 1000;
    for round in 0..ROUNDS {
        // The sample of the standby replica `b` arrives before the sample of the active replica `a`
        // that makes it redundant.
        for (replica, offset) in [("b", 7000), ("a", 0)]
            .into_iter()
            .filter(|(name, _)| *name == "b" || round < FAILURE_ROUND)
        {
            let timestamp = begin + round * INTERVAL_MS + offset;
            let series = |target: usize| {
                let instance = target.to_string();
                let labels = [
                    ("__name__", "ms_total"),
                    ("__replica__", replica),
                    ("cluster", "eu"),
                    ("instance", &instance),
                ];
                Series::from_labels(&labels).with_float(timestamp, (timestamp - begin) as f64)
            };
            write(&(0..TARGETS).map(series).collect::<Vec<_>>())?;
        }
        write(&[Series::from_labels(&[("__name__", "unrelated")])
            .with_float(begin + round * INTERVAL_MS, 1.0)])?;
    }

    let end = (begin + ROUNDS * INTERVAL_MS) as f64 / 1000.0;
    store.wait_for_some("the relay has delivered everything", |store| {
        Ok(store
            .query_value("count_over_time(unrelated[1h])", Some(end))?
            .filter(|count| *count == ROUNDS as f64))
    })?;
    let last = (ROUNDS - 1) * INTERVAL_MS + 7000;
    store.wait_for_some("the standby has taken over", |store| {
        Ok(store
            .query_value(&format!("count(ms_total == {last})"), Some(end))?
            .filter(|count| *count == TARGETS as f64))
    })?;

    let response =
        store.get_api_data(&format!("/api/v1/query?query=ms_total%5B1h%5D&time={end}"))?;
    let stored_series = response["result"].as_array().context("series")?;
    assert_eq!(stored_series.len(), TARGETS);
    for series in stored_series {
        let value = |sample: &serde_json::Value| sample[1].as_str()?.parse::<i64>().ok();
        let values = series["values"]
            .as_array()
            .and_then(|samples| samples.iter().map(value).collect());
        let values: Vec<i64> = values.context("values")?;
        let is_regular =
            |pair: &[i64]| (INTERVAL_MS..=3 * INTERVAL_MS).contains(&(pair[1] - pair[0]));
        assert!(
            values[0] < INTERVAL_MS && values.windows(2).all(is_regular),
            "{values:?}"
        );
    }
    Ok(())
}

#[test]
fn ha_pair_is_deduplicated_behind_a_prometheus_relay() -> Result<()> {
    let binary = prometheus3_binary("prometheus");
    if !testkit::has_test_prerequisites("peers", binary.clone().err()) {
        return Ok(());
    }
    let binary = binary.map_err(anyhow::Error::msg)?;
    let directory = tempfile::tempdir()?;
    let mut store = start_deduplicating_node(directory.path())?;
    let relay_dir = directory.path().join("relay");
    let (_process, relay) = start_prometheus(&binary, &relay_dir, "--web.enable-lifecycle")?;
    std::fs::write(
        relay_dir.join("prometheus.yml"),
        remote_write_relay_config(&store).to_string(),
    )?;
    ensure!(
        Client::new(&relay)
            .fetch_status_and_body("POST", "/-/reload", &[], &[])?
            .0
            == 200
    );

    // The WAL watcher of Prometheus starts asynchronously and skips samples older than its start.
    store.wait_for_some("Prometheus forwards samples", |store| {
        let probe = Series::from_labels(&[("__name__", "probe")])
            .with_float(SystemClock::new().now_ms(), 1.0);
        send_write_request(
            &mut Client::new(&relay),
            Version::V1,
            None,
            &encode_remote_write_v1(&[probe]),
        )?;
        store.query_value("probe", None)
    })?;
    check_deduplication_behind_relay(&relay, &mut store)
}

#[test]
fn ha_pair_is_deduplicated_behind_an_isobar_relay() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut store = start_deduplicating_node(directory.path())?;
    let relay = start_node_with_config(
        &directory.path().join("relay"),
        &remote_write_relay_config(&store),
    )?;
    check_deduplication_behind_relay(&relay.address, &mut store)
}
