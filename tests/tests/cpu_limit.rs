//! A node whose control group limits its CPU, as that of a pod with `resources.limits.cpu` does.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tests::limits::{Group, missing};
use tests::node::Node;
use tests::tier;

/// Not counting the queries, which take up to a second each at that limit.
const PATIENCE: Duration = Duration::from_secs(10);

fn throttled_seconds(node: &Node) -> Result<f64> {
    let (_, metrics) = node.get("/metrics")?;
    let value = metrics.lines().find_map(|line| line.strip_prefix("isobar_query_throttled_seconds_total "));
    Ok(value.context("the metric")?.parse()?)
}

#[test]
fn long_queries_are_held_back_from_when_the_process_gets_a_limit_and_answer_the_same() -> Result<()> {
    if !tier("root", missing()) {
        return Ok(());
    }
    let folder = tempfile::tempdir()?;
    // One that no machine reaches.
    let group = Group::cpu(1_000_000)?;
    let mut node = Node::launch(&folder.path().join("data"), &[], &group.launch())?;
    node.wait_until_ready()?;
    let ask = |node: &Node| -> Result<f64> {
        let sum =
            node.value("sum_over_time(quantile_over_time(0.5, vector(1)[1h:1s])[10m:1s])", Some(10_000.0))?;
        ensure!(sum == Some(600.0), "{sum:?}");
        throttled_seconds(node)
    };
    ensure!(ask(&node)? == 0.0);
    group.set_cpu(10)?;
    node.eventually(PATIENCE, "queries are held back", |node| Ok((ask(node)? > 0.0).then_some(())))?;
    // The wait above may have read the line already.
    let text = "long queries are throttled to stay below the CPU limit";
    let read = node.log().iter().find(|line| line.contains(text)).cloned();
    let line = read.map_or_else(|| node.wait_for(text), Ok)?;
    ensure!(line.ends_with("cores=0.1"), "{line}");
    Ok(())
}
