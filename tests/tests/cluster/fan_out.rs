//! Tests three processes with each series on only one of them. Queries on any node see all series,
//! query fragments run on the nodes that hold the series, and an unreachable node causes an error
//! that names the missing shards (invariants I5, I9 and I10).

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use testkit::http::percent_encode;
use testkit::node::Node;
use tests::launcher::Launcher;
use tests::oracle::Writer;

const SERIES: u64 = 100;
const ROUNDS: usize = 30;

const FLAGS: &[&str] = &["--cluster.replication-factor=1", "--cluster.shards=6"];

/// Returns the request path for an instant query at the writer's last timestamp.
fn instant_query_path(writer: &Writer, expression: &str) -> String {
    format!(
        "/api/v1/query?query={}&time={}",
        percent_encode(expression),
        writer.last_timestamp_seconds()
    )
}

/// Runs a query at the writer's last timestamp and returns the response's `data`, including
/// statistics.
fn query_with_stats(node: &Node, writer: &Writer, expression: &str) -> Result<Value> {
    node.get_api_data(&format!(
        "{}&stats=all",
        instant_query_path(writer, expression)
    ))
}

#[test]
fn query_fragments_run_on_the_nodes_that_hold_the_series() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (mut nodes, cluster) = Launcher::new(dir.path(), FLAGS).start()?;
    let status = nodes[0].get_api_data("/api/v1/cluster/status")?;
    for shard in status["shards"].as_array().context("shards")? {
        ensure!(
            shard["replicas"]
                .as_array()
                .is_some_and(|replicas| replicas.len() == 1),
            "one replica per shard: {shard}"
        );
    }

    let mut writer = Writer::new(1, SERIES);
    while writer.acked_write_count() < ROUNDS {
        let reply = writer.send_next_write(&nodes[writer.acked_write_count() % 3].address)?;
        ensure!(reply.status == 204, "{}", reply.body);
    }

    // Aggregations transfer group results instead of series, and every node returns identical bits.
    let result_and_stats = |node: &Node, expression: &str| -> Result<(String, Value)> {
        let data = query_with_stats(node, &writer, expression)?;
        Ok((data["result"].to_string(), data["stats"]["isobar"].clone()))
    };
    for expression in [
        "sum by (instance) (rate(oracle[20s]))",
        "avg without (n, instance) (oracle)",
        "topk(3, oracle)",
        "stddev(oracle) + count(oracle)",
        "quantile(0.5, oracle)",
        "absent_over_time(oracle[20s])",
    ] {
        let (result, stats) = result_and_stats(&nodes[0], expression)?;
        for node in &nodes[1..] {
            let (other, _) = result_and_stats(node, expression)?;
            ensure!(result == other, "{expression}: {result}\n!=\n{other}");
        }
        ensure!(
            stats["nodes"] == 3 && stats["fragments"] == 2,
            "{expression} ran on the other nodes: {stats}"
        );
        let moved = stats["movedSeries"].as_u64().context("movedSeries")?;
        let pushed = !expression.starts_with("absent_over_time");
        ensure!(
            (moved == 0) == pushed,
            "{expression}: {moved} series moved: {stats}"
        );
    }
    let (count, _) = result_and_stats(&nodes[1], "count(oracle)")?;
    ensure!(count.contains(&format!("\"{SERIES}\"")), "{count}");

    // Queries for raw series transfer each series once.
    for node in &nodes {
        ensure!(writer.check_stored_samples(node)? as u64 == SERIES * ROUNDS as u64);
        let values = node.get_api_data("/api/v1/label/n/values?match[]=oracle")?;
        ensure!(
            values
                .as_array()
                .is_some_and(|all| all.len() as u64 == SERIES),
            "{values}"
        );
    }

    // With one node down, a query that needs its shards fails with an error that names them.
    let victim = nodes.remove(2);
    victim.kill()?;
    let (code, body) = nodes[0].http_get(&instant_query_path(&writer, "sum(oracle)"))?;
    ensure!(code == 503 && body.contains("shard"), "{code} {body}");

    // Queries succeed again after the node restarts at another address.
    let restarted = cluster.member("c").spawn()?;
    nodes.push(restarted);
    nodes[2].wait_until_ready()?;
    nodes[0].wait_for_some("all shards respond again", |node| {
        let (code, body) = node.http_get(&instant_query_path(&writer, "count(oracle)"))?;
        Ok((code == 200 && body.contains(&format!("\"{SERIES}\""))).then_some(()))
    })?;
    for node in &nodes {
        writer.check_stored_samples(node)?;
    }
    Ok(())
}
