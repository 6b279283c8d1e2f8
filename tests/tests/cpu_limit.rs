//! A node whose control group limits its CPU, as that of a pod with `resources.limits.cpu` does.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tests::limits::{Cgroup, missing_prerequisite};
use tests::node::Node;
use tests::tier;

/// The timeout excludes the time of the queries, which take up to a second each under the CPU
/// limit.
const TIMEOUT: Duration = Duration::from_secs(10);

fn throttled_seconds(node: &Node) -> Result<f64> {
    let (_, metrics) = node.get("/metrics")?;
    let value = metrics.lines().find_map(|line| line.strip_prefix("isobar_query_throttled_seconds_total "));
    Ok(value.context("the metric")?.parse()?)
}

#[test]
fn long_queries_are_throttled_once_a_cpu_limit_applies_and_keep_their_results() -> Result<()> {
    if !tier("root", missing_prerequisite()) {
        return Ok(());
    }

    let dir = tempfile::tempdir()?;
    // Start with a limit that no machine reaches.
    let group = Cgroup::with_cpu_limit(1_000_000)?;
    let mut node = Node::spawn_with_options(&dir.path().join("data"), &[], &group.launch_options())?;
    node.wait_until_ready()?;

    let run_long_query = |node: &Node| -> Result<f64> {
        let sum = node.query_value(
            "sum_over_time(quantile_over_time(0.5, vector(1)[1h:1s])[10m:1s])",
            Some(10_000.0),
        )?;
        ensure!(sum == Some(600.0), "{sum:?}");
        throttled_seconds(node)
    };

    ensure!(run_long_query(&node)? == 0.0);
    group.set_cpu_limit(10)?;
    node.eventually(
        TIMEOUT,
        "queries are throttled",
        |node| Ok((run_long_query(node)? > 0.0).then_some(())),
    )?;

    // The wait above may have read the line already.
    let text = "long queries are throttled to stay below the CPU limit";
    let logged = node.log().iter().find(|line| line.contains(text)).cloned();
    let line = logged.map_or_else(|| node.wait_for_log(text), Ok)?;
    ensure!(line.ends_with("cores=0.1"), "{line}");
    Ok(())
}
