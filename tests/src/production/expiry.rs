//! A shorter retention rule that takes effect and is reverted while one node is down.

use anyhow::{Result, ensure};
use serde_json::json;

use super::client::Api;
use super::config::merge;
use super::wait::{now_ms, wait_for};
use super::{NODES, Production};
use crate::cluster::PATIENCE;
use crate::remote_write::Series;

const METRIC: &str = "expiring_bytes";
/// Enough to reach every shard.
const SERIES: usize = 60;
const AGE_MS: i64 = 5 * 86_400_000;

pub(super) fn shorten_and_revert_rule(production: &mut Production) -> Result<()> {
    let time_ms = now_ms() - AGE_MS;
    write_samples(&production.api(), time_ms)?;
    production.checkpoint()?;
    production.cluster.kill(production.random.below(NODES))?;

    let api = production.api();
    let mut shorter = production.config.document.clone();
    merge(&mut shorter, json!({"isobar": {"retention": [{"match": METRIC, "time": "2d"}]}}));
    api.post("/api/v1/cluster/settings?retention-delay=0s")?;
    configure_running_nodes(production, &shorter.to_string())?;
    wait_for("the samples expire", || check_count(&api, None))?;

    configure_running_nodes(production, &production.config.document.to_string())?;
    wait_for("old samples are accepted again", || write_samples(&api, time_ms + 1))?;
    api.post("/api/v1/cluster/settings?retention-delay=1d")?;

    production.cluster.restart()?;
    production.cluster.wait_whole(PATIENCE)?;
    (0..NODES).try_for_each(|node| check_count(&Api::of(&production.cluster, node), Some(SERIES as f64)))
}

fn write_samples(api: &Api, time_ms: i64) -> Result<()> {
    let series = (0..SERIES).map(|number| {
        Series::of(&[("__name__", METRIC), ("instance", &number.to_string()), ("job", "expiry")])
            .float(time_ms, 1.0)
    });
    api.write(&series.collect::<Vec<_>>())
}

fn configure_running_nodes(production: &Production, config: &str) -> Result<()> {
    production.cluster.running().into_iter().try_for_each(|node| production.cluster.configure(node, config))
}

fn check_count(api: &Api, expected: Option<f64>) -> Result<()> {
    let count = api.value(&format!("sum(count_over_time({METRIC}[7d]))"), now_ms())?;
    ensure!(count == expected, "I7 expiry: {METRIC} has {count:?} samples instead of {expected:?}");
    Ok(())
}
