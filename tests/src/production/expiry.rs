//! A shorter retention rule that takes effect and is reverted while one node is down.

use anyhow::{Result, ensure};
use serde_json::json;
use testkit::eventually;

use super::client::Api;
use super::config::merge_json;
use super::wait::now_ms;
use super::{NODES, Production};
use crate::cluster::CLUSTER_TIMEOUT;
use crate::remote_write::Series;

const METRIC: &str = "expiring_bytes";
/// The number of series that expire in this test, chosen so that every shard gets some.
const SERIES: usize = 60;
const AGE_MS: i64 = 5 * 86_400_000;

pub(super) fn shorten_and_revert_retention_rule(production: &mut Production) -> Result<()> {
    let time_ms = now_ms() - AGE_MS;
    write_samples_for_retention_test(&production.random_node_api(), time_ms)?;
    production.await_progress_and_verify_workloads()?;
    production
        .cluster
        .kill_node(production.random.below(NODES))?;

    let api = production.random_node_api();
    let mut shorter = production.config.document.clone();
    merge_json(
        &mut shorter,
        json!({"isobar": {"retention": [{"match": METRIC, "time": "2d"}]}}),
    );
    api.post_without_body("/api/v1/cluster/settings?retention-delay=0s")?;
    reload_config_on_running_nodes(production, &shorter.to_string())?;
    eventually("the samples expire", || {
        assert_unexpired_sample_count(&api, None)
    })?;

    reload_config_on_running_nodes(production, &production.config.document.to_string())?;
    eventually("old samples are accepted again", || {
        write_samples_for_retention_test(&api, time_ms + 1)
    })?;
    api.post_without_body("/api/v1/cluster/settings?retention-delay=1d")?;

    production.cluster.restart_stopped_nodes()?;
    production.cluster.wait_until_healthy(CLUSTER_TIMEOUT)?;
    (0..NODES).try_for_each(|node| {
        assert_unexpired_sample_count(
            &Api::for_node(&production.cluster, node),
            Some(SERIES as f64),
        )
    })
}

fn write_samples_for_retention_test(api: &Api, time_ms: i64) -> Result<()> {
    let series = (0..SERIES).map(|number| {
        Series::from_labels(&[
            ("__name__", METRIC),
            ("instance", &number.to_string()),
            ("job", "expiry"),
        ])
        .with_float(time_ms, 1.0)
    });
    api.write_series(&series.collect::<Vec<_>>())
}

fn reload_config_on_running_nodes(production: &Production, config: &str) -> Result<()> {
    production
        .cluster
        .running_node_indexes()
        .into_iter()
        .try_for_each(|node| production.cluster.write_and_reload_config(node, config))
}

fn assert_unexpired_sample_count(api: &Api, expected: Option<f64>) -> Result<()> {
    let count = api.query_value(&format!("sum(count_over_time({METRIC}[7d]))"), now_ms())?;
    ensure!(
        count == expected,
        "I7 expiry: {METRIC} has {count:?} samples instead of {expected:?}"
    );
    Ok(())
}
