//! HA pairs behind a relay, which is a real Prometheus or another Isobar.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use benches::http::Client;
use model::seam::{Clock as _, SystemClock};
use serde_json::json;
use tests::node::Node;
use tests::peer::{of_prometheus3, start_prometheus};
use tests::remote_write::{Series, Version, body_v1, send};

const INTERVAL_MS: i64 = 15_000;
const TARGETS: usize = 20;
const ROUNDS: i64 = 12;
/// The first round without replica `a`.
const FAILURE: i64 = 7;
/// Detects a hang.
const TIMEOUT: Duration = Duration::from_secs(90);

fn start_node(directory: &Path, config: &serde_json::Value) -> Result<Node> {
    std::fs::create_dir(directory)?;
    let file = directory.join("prometheus.yml");
    std::fs::write(&file, config.to_string())?;
    Node::start(
        &directory.join("data"),
        &[&format!("--config.file={}", file.display()), "--cluster.shards=2"],
    )
}

fn start_store(directory: &Path) -> Result<Node> {
    start_node(&directory.join("store"), &json!({"isobar": {"ha": {"enabled": true}}}))
}

fn relay_config(store: &Node) -> serde_json::Value {
    let queue = json!({"batch_send_deadline": "200ms", "max_shards": 1, "max_samples_per_send": 70});
    json!({"remote_write": [{"url": format!("http://{}/api/v1/write", store.address), "queue_config": queue}]})
}

/// Writes both replicas and a series of no pair to `relay`, and checks what reaches `store`.
fn check_relay(relay: &str, store: &mut Node) -> Result<()> {
    let mut client = Client::new(relay);
    let mut write = |series: &[Series]| -> Result<()> {
        let response = send(&mut client, Version::V1, None, &body_v1(series))?;
        ensure!(response.status == 204, "{}", response.text);
        Ok(())
    };
    // Prometheus forwards only samples that are newer than its remote write queue.
    let begin = SystemClock::new().now_ms() + 1000;
    for round in 0..ROUNDS {
        // The standby's sample arrives before the one that covers it.
        for (replica, offset) in
            [("b", 7000), ("a", 0)].into_iter().filter(|(name, _)| *name == "b" || round < FAILURE)
        {
            let at = begin + round * INTERVAL_MS + offset;
            let series = |target: usize| {
                let instance = target.to_string();
                let labels = [
                    ("__name__", "ms_total"),
                    ("__replica__", replica),
                    ("cluster", "eu"),
                    ("instance", &instance),
                ];
                Series::of(&labels).float(at, (at - begin) as f64)
            };
            write(&(0..TARGETS).map(series).collect::<Vec<_>>())?;
        }
        write(&[Series::of(&[("__name__", "unrelated")]).float(begin + round * INTERVAL_MS, 1.0)])?;
    }

    let end = (begin + ROUNDS * INTERVAL_MS) as f64 / 1000.0;
    store.eventually(TIMEOUT, "the relay has delivered everything", |store| {
        Ok(store.value("count_over_time(unrelated[1h])", Some(end))?.filter(|count| *count == ROUNDS as f64))
    })?;
    let last = (ROUNDS - 1) * INTERVAL_MS + 7000;
    store.eventually(TIMEOUT, "the standby has taken over", |store| {
        Ok(store
            .value(&format!("count(ms_total == {last})"), Some(end))?
            .filter(|count| *count == TARGETS as f64))
    })?;
    let response = store.api(&format!("/api/v1/query?query=ms_total%5B1h%5D&time={end}"))?;
    let all = response["result"].as_array().context("series")?;
    assert_eq!(all.len(), TARGETS);
    for series in all {
        let value = |sample: &serde_json::Value| sample[1].as_str()?.parse::<i64>().ok();
        let values = series["values"].as_array().and_then(|samples| samples.iter().map(value).collect());
        let values: Vec<i64> = values.context("values")?;
        let is_regular = |pair: &[i64]| (INTERVAL_MS..=3 * INTERVAL_MS).contains(&(pair[1] - pair[0]));
        assert!(values[0] < INTERVAL_MS && values.windows(2).all(is_regular), "{values:?}");
    }
    Ok(())
}

#[test]
fn a_pair_is_deduplicated_behind_a_prometheus() -> Result<()> {
    let binary = of_prometheus3("prometheus");
    if !tests::tier("peers", binary.clone().err()) {
        return Ok(());
    }
    let (binary, directory) = (binary.map_err(anyhow::Error::msg)?, tempfile::tempdir()?);
    let mut store = start_store(directory.path())?;
    let home = directory.path().join("relay");
    let (_process, relay) = start_prometheus(&binary, &home, "--web.enable-lifecycle")?;
    std::fs::write(home.join("prometheus.yml"), relay_config(&store).to_string())?;
    ensure!(Client::new(&relay).request("POST", "/-/reload", &[], &[])?.0 == 200);

    // Its WAL watcher starts asynchronously, and skips what is older than that.
    store.eventually(TIMEOUT, "Prometheus forwards samples", |store| {
        let probe = Series::of(&[("__name__", "probe")]).float(SystemClock::new().now_ms(), 1.0);
        send(&mut Client::new(&relay), Version::V1, None, &body_v1(&[probe]))?;
        store.value("probe", None)
    })?;
    check_relay(&relay, &mut store)
}

#[test]
fn a_pair_is_deduplicated_behind_another_isobar() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut store = start_store(directory.path())?;
    let relay = start_node(&directory.path().join("relay"), &relay_config(&store))?;
    check_relay(&relay.address, &mut store)
}
