//! Tests a node whose cgroup limits its CPU, as in a pod with `resources.limits.cpu`.

use anyhow::{Context as _, Result, ensure};
use testkit::has_test_prerequisites;
use testkit::node::Node;
use tests::limits::{Cgroup, missing_cgroup_prerequisite};

fn query_throttled_seconds(node: &Node) -> Result<f64> {
    let (_, metrics) = node.http_get("/metrics")?;
    let value = metrics
        .lines()
        .find_map(|line| line.strip_prefix("isobar_query_throttled_seconds_total "));
    Ok(value.context("the metric")?.parse()?)
}

#[test]
fn cpu_limit_throttles_long_queries_without_changing_their_results() -> Result<()> {
    if !has_test_prerequisites("root", missing_cgroup_prerequisite()) {
        return Ok(());
    }

    let dir = tempfile::tempdir()?;
    // Start with a CPU limit so high that no machine reaches it.
    let group = Cgroup::with_cpu_limit(1_000_000)?;
    let mut node = Node::builder(&dir.path().join("data"))
        .launch(&group.launch_options())
        .start()?;

    let run_long_query = |node: &Node| -> Result<f64> {
        let sum = node.query_value(
            "sum_over_time(quantile_over_time(0.5, vector(1)[1h:1s])[10m:1s])",
            Some(10_000.0),
        )?;
        ensure!(sum == Some(600.0), "{sum:?}");
        query_throttled_seconds(node)
    };

    ensure!(run_long_query(&node)? == 0.0);
    group.set_cpu_limit(10)?;
    node.wait_for_some("queries are throttled", |node| {
        Ok((run_long_query(node)? > 0.0).then_some(()))
    })?;

    // Waiting for the throttling may have consumed the log line already, so search the collected
    // log first.
    let text = "long queries are throttled to stay below the CPU limit";
    let logged = node
        .read_log()
        .iter()
        .find(|line| line.contains(text))
        .cloned();
    let line = logged.map_or_else(|| node.wait_for_log(text), Ok)?;
    ensure!(line.ends_with("cores=0.1"), "{line}");
    Ok(())
}
