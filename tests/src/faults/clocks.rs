//! F10: wrong wall clocks on a leader and on another node, under load.

use anyhow::{Context as _, Result, ensure};
use model::time::format_rfc3339;
use testkit::http::{Client, percent_encode};

use super::{Fault, run_workload_for_jittered_duration, wait_for_load_progress};
use crate::oracle::encode_remote_write_v1_request;
use crate::scenario::{Scenario, all_test_cluster_shard_ids, find_instance_label_routed_to_shard};

const HOUR_MS: i64 = 3_600_000;
/// The tolerance of a measured clock offset, which includes the latency of the query.
const TOLERANCE_MS: i64 = 60_000;

/// Applies a clock fault to each of `nodes` in turn. Returns the number of clocks that were
/// verified to be wrong.
pub(super) fn skew_node_clocks_in_turn(
    s: &mut Scenario,
    fault: Fault,
    nodes: &[usize],
) -> Result<u64> {
    for node in nodes {
        let outcome = apply_clock_fault(s, fault, *node);
        node_clocks(s)?.set_clock(*node, "+0")?;
        outcome.with_context(|| format!("the clock of node {node}"))?;
        // Correcting the clock is another time jump, so check that the test's writes and reads make
        // progress after it too.
        wait_for_load_progress(s)?;
    }
    Ok(nodes.len() as u64)
}

/// Applies a clock fault to a node, and keeps it for `duration_ms` after it has been verified.
pub(super) fn skew_clock_for(
    s: &mut Scenario,
    fault: Fault,
    node: usize,
    duration_ms: u64,
) -> Result<()> {
    let outcome = apply_clock_fault(s, fault, node)
        .map(|()| run_workload_for_jittered_duration(s, duration_ms, 1));
    node_clocks(s)?.set_clock(node, "+0")?;
    outcome.with_context(|| format!("the clock of node {node}"))?;
    wait_for_load_progress(s)
}

/// Simulates machines without a clock battery: first the node `first`, then all nodes start 40 days
/// ahead. The clocks are corrected once the nodes have served long enough for a retention check.
/// Returns the number of clocks that were verified to be ahead.
pub(super) fn restart_nodes_with_clocks_ahead(s: &mut Scenario, first: usize) -> Result<u64> {
    let all_nodes: Vec<usize> = (0..s.cluster.len()).collect();
    let mut verified = 0;
    for nodes in [vec![first], all_nodes] {
        s.cluster.kill_nodes_simultaneously(&nodes)?;
        nodes
            .iter()
            .try_for_each(|node| node_clocks(s)?.set_clock(*node, "+3456000"))?;
        s.cluster.restart_stopped_nodes()?;

        for node in &nodes {
            let offset_ms = clock_offset_ms(s, *node)?;
            ensure!(
                (offset_ms - 40 * 24 * HOUR_MS).abs() < TOLERANCE_MS,
                "node {node} started {offset_ms} ms ahead, not 40 days"
            );
            ensure!(
                nodes.len() > 1 || query_time_offset_ms(s, *node)?.abs() < TOLERANCE_MS,
                "I18: the queries of node {node} must use the time of the other nodes"
            );
            verified += 1;
        }

        wait_for_load_progress(s)?;
        run_workload_for_jittered_duration(s, 4_000, 1);
        wait_for_load_progress(s)?;
        nodes
            .iter()
            .try_for_each(|node| node_clocks(s)?.set_clock(*node, "+0"))?;
        wait_for_load_progress(s)?;
    }
    Ok(verified)
}

/// Makes the clocks of all nodes wrong in different ways, until [`correct_all_clocks`] is called.
pub(super) fn skew_all_clocks(s: &Scenario) -> Result<()> {
    let settings = ["+3600", "-3600", "+0 x10"];
    (0..s.cluster.len())
        .try_for_each(|node| node_clocks(s)?.set_clock(node, settings[node % settings.len()]))
}

/// Corrects all clocks, and returns how many were wrong.
pub(super) fn correct_all_clocks(s: &Scenario) -> Result<u64> {
    let mut wrong_clocks = 0;
    for node in 0..s.cluster.len() {
        wrong_clocks += u64::from(clock_offset_ms(s, node)?.abs() > 1_000);
        node_clocks(s)?.set_clock(node, "+0")?;
    }
    Ok(wrong_clocks)
}

fn node_clocks(s: &Scenario) -> Result<&crate::clock::Clocks> {
    s.cluster
        .clocks
        .as_ref()
        .context("the nodes have no fake clocks")
}

/// Measures how far a node's own wall clock is ahead, in milliseconds.
fn clock_offset_ms(s: &Scenario, node: usize) -> Result<i64> {
    let (_, metrics) = s.cluster.running_node(node)?.http_get("/metrics")?;
    let seconds: f64 = metrics
        .lines()
        .find_map(|line| line.strip_prefix("isobar_cluster_clock_offset_seconds "))
        .context("the clock's offset")?
        .parse()?;
    Ok((seconds * 1000.0) as i64 + query_time_offset_ms(s, node)?)
}

/// Measures how far the time of a node's queries is ahead, in milliseconds.
fn query_time_offset_ms(s: &Scenario, node: usize) -> Result<i64> {
    let result = s
        .cluster
        .running_node(node)?
        .instant_query("time()", None)?;
    let seconds: f64 = result[1].as_str().context("a scalar")?.parse()?;
    Ok((seconds * 1000.0) as i64 - s.clock.now_ms())
}

fn apply_clock_fault(s: &mut Scenario, fault: Fault, node: usize) -> Result<()> {
    let set_clock = |s: &Scenario, setting: &str| node_clocks(s)?.set_clock(node, setting);
    let check_offset =
        |s: &Scenario, expectation: &str, is_expected: fn(i64) -> bool| -> Result<()> {
            let offset_ms = clock_offset_ms(s, node)?;
            ensure!(
                is_expected(offset_ms),
                "the clock should {expectation}, but it is {offset_ms} ms ahead"
            );
            Ok(())
        };

    match fault {
        Fault::ClockAhead => {
            set_clock(s, "+3600")?;
            check_offset(s, "be an hour ahead", |offset_ms| {
                (offset_ms - HOUR_MS).abs() < TOLERANCE_MS
            })?;
            wait_for_load_progress(s)
        }
        Fault::ClockBehind => {
            set_clock(s, "-3600")?;
            check_offset(s, "be an hour behind", |offset_ms| {
                (offset_ms + HOUR_MS).abs() < TOLERANCE_MS
            })?;
            wait_for_load_progress(s)?;
            check_future_timestamp_limit(s, node)
        }
        Fault::ClockFrozen => {
            // libfaketime expects whole seconds and no time zone.
            let now = format_rfc3339(s.clock.now_ms()).replace('T', " ");
            set_clock(s, now.get(..19).context("a date and a time")?)?;
            run_workload_for_jittered_duration(s, 2_500, 1);
            check_offset(s, "stand still", |offset_ms| offset_ms < -1_000)?;
            wait_for_load_progress(s)
        }
        Fault::ClockFast => {
            let before = clock_offset_ms(s, node)?;
            set_clock(s, "+0 x10")?;
            run_workload_for_jittered_duration(s, 1_000, 1);
            let first = clock_offset_ms(s, node)?;
            run_workload_for_jittered_duration(s, 1_000, 1);
            let gained = clock_offset_ms(s, node)? - first;
            ensure!(
                gained > 5_000 && first > before,
                "the clock should run ten times as fast: {gained} ms were gained in one second"
            );
            wait_for_load_progress(s)
        }
        _ => {
            let mut times_ahead = 0;
            let mut times_behind = 0;
            for step in ["+90", "-90", "+1", "-1", "+7200", "-7200"]
                .iter()
                .cycle()
                .take(18)
            {
                set_clock(s, step)?;
                run_workload_for_jittered_duration(s, 50, 100);
                let offset_ms = clock_offset_ms(s, node)?;
                times_ahead += u32::from(offset_ms > 80_000);
                times_behind += u32::from(offset_ms < -80_000);
            }
            ensure!(
                times_ahead > 3 && times_behind > 3,
                "the clock should step: {times_ahead} times ahead, {times_behind} times behind"
            );
            wait_for_load_progress(s)
        }
    }
}

/// Checks that the limit on future timestamps is applied once, by the node that receives the write,
/// and in cluster time. A node whose clock is an hour behind must accept current samples and reject
/// those an hour ahead. No node may store a rejected sample (I3, I18).
fn check_future_timestamp_limit(s: &mut Scenario, slow_node: usize) -> Result<()> {
    let correct_node = (slow_node + 1) % s.cluster.len();
    let leaders = s.cluster.shard_leaders(correct_node)?;
    let led_shard = all_test_cluster_shard_ids()
        .into_iter()
        .zip(&leaders)
        .find(|(_, leader)| **leader == slow_node);
    let shard = led_shard.map_or_else(|| all_test_cluster_shard_ids()[0], |(shard, _)| shard);
    let now = s.clock.now_ms();

    let send = |node: usize, name: &str, time: i64| -> Result<(u16, String)> {
        let labels = vec![
            ("__name__", "oracle".to_owned()),
            ("future", name.to_owned()),
            ("instance", find_instance_label_routed_to_shard(shard)?),
            ("job", "oracle".to_owned()),
        ];
        let body = encode_remote_write_v1_request([(labels, vec![(time, 1.0)])]);
        let headers = [
            ("Content-Type", "application/x-protobuf"),
            ("Content-Encoding", "snappy"),
        ];
        let mut client = Client::new(&s.cluster.addresses[node]);
        let (status, text) =
            client.fetch_status_and_body("POST", "/api/v1/write", &headers, &body)?;
        Ok((status, String::from_utf8_lossy(&text).into_owned()))
    };

    let accepted = format!("taken-{now}");
    let rejected = format!("refused-{now}");
    let (status, text) = send(slow_node, &rejected, now + HOUR_MS)?;
    ensure!(
        status == 400 && text.contains("future"),
        "I18: a node whose clock is behind must reject a sample an hour ahead: {status} {text}"
    );

    for node in [slow_node, correct_node] {
        let (status, text) = send(node, &accepted, now)?;
        ensure!(
            status < 300,
            "I18: node {node} must accept a current sample although the leader's clock is behind: {status} {text}"
        );
    }

    for (node, address) in s.cluster.addresses.iter().enumerate() {
        for (name, is_expected) in [(&accepted, true), (&rejected, false)] {
            let query = format!("count_over_time(oracle{{future=\"{name}\"}}[2h])");
            let path = format!(
                "/api/v1/query?query={}&time={}",
                percent_encode(&query),
                (now + HOUR_MS) as f64 / 1000.0
            );
            let body = Client::new(address).get(&path)?;
            let found = String::from_utf8_lossy(&body).contains(",\"1\"]");
            ensure!(
                found == is_expected,
                "I18: {name} at node {node}: {}",
                String::from_utf8_lossy(&body)
            );
        }
    }
    Ok(())
}
