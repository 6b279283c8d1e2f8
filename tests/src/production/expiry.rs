//! A shorter retention rule that takes effect and is reverted while one node is down.

use anyhow::{Result, ensure};
use serde_json::json;

use super::client::Api;
use super::config::merge;
use super::wait::{now_ms, wait_for};
use super::{NODES, Production};
use crate::cluster::CLUSTER_TIMEOUT;
use crate::remote_write::Series;

const METRIC: &str = "expiring_bytes";
/// The number of series, which is enough to reach every shard.
const SERIES: usize = 60;
const AGE_MS: i64 = 5 * 86_400_000;

pub(super) fn shorten_and_revert_rule(production: &mut Production) -> Result<()> {
    let time_ms = now_ms() - AGE_MS;
    write_samples(&production.random_api(), time_ms)?;
    production.checkpoint()?;
    production.cluster.kill(production.random.below(NODES))?;

    let api = production.random_api();
    let mut shorter = production.config.document.clone();
    merge(&mut shorter, json!({"isobar": {"retention": [{"match": METRIC, "time": "2d"}]}}));
    api.post("/api/v1/cluster/settings?retention-delay=0s")?;
    configure_running_nodes(production, &shorter.to_string())?;
    wait_for("the samples expire", || check_count(&api, None))?;

    configure_running_nodes(production, &production.config.document.to_string())?;
    wait_for("old samples are accepted again", || write_samples(&api, time_ms + 1))?;
    api.post("/api/v1/cluster/settings?retention-delay=1d")?;

    production.cluster.restart_stopped()?;
    production.cluster.wait_until_healthy(CLUSTER_TIMEOUT)?;
    (0..NODES)
        .try_for_each(|node| check_count(&Api::for_node(&production.cluster, node), Some(SERIES as f64)))
}

fn write_samples(api: &Api, time_ms: i64) -> Result<()> {
    let series = (0..SERIES).map(|number| {
        Series::from_labels(&[("__name__", METRIC), ("instance", &number.to_string()), ("job", "expiry")])
            .with_float(time_ms, 1.0)
    });
    api.write(&series.collect::<Vec<_>>())
}

fn configure_running_nodes(production: &Production, config: &str) -> Result<()> {
    production
        .cluster
        .running_nodes()
        .into_iter()
        .try_for_each(|node| production.cluster.configure(node, config))
}

fn check_count(api: &Api, expected: Option<f64>) -> Result<()> {
    let count = api.query_value(&format!("sum(count_over_time({METRIC}[7d]))"), now_ms())?;
    ensure!(count == expected, "I7 expiry: {METRIC} has {count:?} samples instead of {expected:?}");
    Ok(())
}
