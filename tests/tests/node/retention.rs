//! Tests of which data retention deletes and when, and which data it always keeps. A wrong clock, a
//! default value or a size limit must not cause unintended data loss.

use anyhow::{Result, ensure};
use model::seam::{Clock as _, SystemClock};
use serde_json::Value;
use testkit::Random;
use testkit::node::Node;
use tests::clock::{self, Clocks};
use tests::cluster::{fetch_status, run_cluster_command};
use tests::launcher::Launcher;
use tests::remote_write::{
    Series, Version, WriteResponse, encode_remote_write_v2, send_write_request,
};

const DAY: i64 = 86_400_000;
const FLAGS: [&str; 2] = ["--config.file=/dev/null", "--web.enable-admin-api"];

fn now_ms() -> i64 {
    SystemClock::new().now_ms()
}

/// Writes a sample of `m` at each of `times` for each of `instances` series. The values do not
/// compress.
fn write_incompressible_samples(
    node: &Node,
    instances: u64,
    times: &[i64],
) -> Result<WriteResponse> {
    let mut random = Random::new(7);
    let mut all_series = Vec::new();
    for instance in 0..instances {
        let mut series = Series::from_labels(&[
            ("__name__", "m"),
            ("job", "j"),
            ("instance", &instance.to_string()),
        ]);
        for &time in times {
            series = series.with_float(time, random.next_u53() as f64);
        }
        all_series.push(series);
    }
    send_write_request(
        &mut node.client(),
        Version::V2,
        None,
        &encode_remote_write_v2(&all_series),
    )
}

/// Flushes all written samples to disk, because retention finds days by their files.
fn flush_to_disk(node: &Node) -> Result<()> {
    let (status, _) = node.client().fetch_status_and_body(
        "POST",
        "/api/v1/admin/tsdb/clean_tombstones",
        &[],
        &[],
    )?;
    ensure!(status == 204, "{status}");
    Ok(())
}

/// Returns the number of samples of `m` in the last `days` days.
fn count_samples_in_last_days(node: &Node, days: i64) -> Result<Option<f64>> {
    node.query_value(
        &format!("sum(count_over_time(m[{days}d]))"),
        Some(now_ms() as f64 / 1e3),
    )
}

#[test]
fn a_clock_that_is_briefly_ahead_hides_and_rejects_no_samples() -> Result<()> {
    if !testkit::has_test_prerequisites("tools", clock::missing_prerequisite()) {
        return Ok(());
    }

    let dir = tempfile::tempdir()?;
    let data = dir.path().join("data");
    let clocks = Clocks::new(1)?;
    let options = clocks.launch_options(0);
    let node = Node::builder(&data)
        .flags(&FLAGS)
        .launch(&options)
        .start()?;
    let base = now_ms();
    ensure!(
        write_incompressible_samples(
            &node,
            1,
            &Vec::from_iter((0..14).map(|day| base - day * DAY))
        )?
        .status
            == 204
    );
    ensure!(node.stop()?.0.success());

    // The node starts with its clock 40 days ahead, and stores a sample with that time.
    clocks.set_clock(0, "+3456000")?;
    let mut node = Node::builder(&data)
        .flags(&FLAGS)
        .launch(&options)
        .start()?;
    ensure!(write_incompressible_samples(&node, 1, &[base + 40 * DAY])?.status == 204);
    flush_to_disk(&node)?;
    let log_line = node.wait_for_log("the clocks are")?;
    ensure!(log_line.contains("days of samples"), "{log_line}");
    ensure!(
        write_incompressible_samples(&node, 1, &[base + 1])?.status == 204,
        "rejected while the clock is ahead"
    );
    ensure!(count_samples_in_last_days(&node, 20)? == Some(15.0));

    clocks.set_clock(0, "+0")?;
    ensure!(
        write_incompressible_samples(&node, 1, &[base + 2])?.status == 204,
        "rejected after the clock was corrected"
    );
    node.wait_for_log("no deletion is pending any more")?;
    ensure!(count_samples_in_last_days(&node, 20)? == Some(16.0));
    let old = write_incompressible_samples(&node, 1, &[base - 16 * DAY])?;
    ensure!(
        old.status == 400 && old.text.contains("older than the retention floor"),
        "{old:?}"
    );
    ensure!(node.stop()?.0.success());

    let node = Node::builder(&data)
        .flags(&FLAGS)
        .launch(&options)
        .start()?;
    ensure!(write_incompressible_samples(&node, 1, &[base + 3])?.status == 204);
    ensure!(count_samples_in_last_days(&node, 20)? == Some(17.0));
    Ok(())
}

#[test]
fn restarting_without_the_flag_keeps_the_retention_and_shortening_it_is_delayed() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let data = dir.path().join("data");
    let base = now_ms();
    let node = Node::start(
        &data,
        &[&FLAGS[..], &["--storage.tsdb.retention.time=1y"]].concat(),
    )?;
    ensure!(
        write_incompressible_samples(
            &node,
            1,
            &Vec::from_iter((0..30).map(|tens| base - tens * 10 * DAY))
        )?
        .status
            == 204
    );
    ensure!(node.stop()?.0.success());

    // Start without a retention flag, as an operator would on a copy of the data.
    let mut node = Node::start(&data, &FLAGS)?;
    ensure!(node.get_api_data("/api/v1/status/runtimeinfo")?["storageRetention"] == "1y");
    run_cluster_command(&node, &["settings", "retention=35d"])?;
    let log_line = node.wait_for_log("retention=5w instead of 1y deletes")?;
    ensure!(
        log_line.contains("26 days of samples") && log_line.contains("settings retention=1y"),
        "{log_line}"
    );
    ensure!(
        node.get_api_data("/api/v1/status/runtimeinfo")?["storageRetention"] == "1y",
        "a pending retention is not in effect"
    );
    ensure!(count_samples_in_last_days(&node, 400)? == Some(30.0));

    run_cluster_command(&node, &["settings", "retention=1y"])?;
    node.wait_for_log("no deletion is pending any more")?;
    ensure!(count_samples_in_last_days(&node, 400)? == Some(30.0));

    // Shorten the retention again, now with a delay of one second so that the deletion takes place.
    run_cluster_command(&node, &["settings", "retention=35d", "retention-delay=1s"])?;
    node.wait_for_some("data older than 35 days is deleted", |node| {
        Ok((count_samples_in_last_days(node, 400)? == Some(4.0)).then_some(()))
    })?;
    ensure!(node.get_api_data("/api/v1/status/runtimeinfo")?["storageRetention"] == "5w");
    Ok(())
}

#[test]
fn the_oldest_days_are_deleted_when_retention_size_is_exceeded() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut node = Node::start(
        &dir.path().join("data"),
        &[&FLAGS[..], &["--storage.tsdb.retention.size=3MB"]].concat(),
    )?;

    let base = now_ms();
    // Write about 1 MB of samples for each of six days.
    for day in (0..6).rev() {
        let times = Vec::from_iter((0..500).map(|step| base - day * DAY - step * 1_000));
        let response = write_incompressible_samples(&node, 200, &times)?;
        ensure!(response.status == 204, "{response:?}");
    }
    flush_to_disk(&node)?;

    node.wait_for_some("the oldest days are deleted", |node| {
        Ok(count_samples_in_last_days(node, 10)?
            .is_some_and(|left| left < 4.0 * 100_000.0)
            .then_some(()))
    })?;
    ensure!(
        count_samples_in_last_days(&node, 1)? >= Some(100_000.0),
        "today is kept"
    );
    ensure!(
        count_samples_in_last_days(&node, 2)? >= Some(200_000.0),
        "no more is deleted than necessary"
    );
    ensure!(node.get_api_data("/api/v1/status/runtimeinfo")?["storageRetention"] == "3MiB");
    Ok(())
}

/// Returns the lag of each replica whose state is `state`, with the highest applied index of its
/// shard.
fn replica_lags_from_cluster_status(status: &Value, state: &str) -> Vec<(u64, u64)> {
    let mut found = Vec::new();
    for shard in status["shards"].as_array().into_iter().flatten() {
        let replicas = || shard["replicas"].as_array().into_iter().flatten();
        let applied = replicas()
            .filter_map(|replica| replica["applied"].as_u64())
            .max()
            .unwrap_or(0);
        let lags = replicas()
            .filter(|replica| replica["state"] == state)
            .filter_map(|r| r["lag"].as_u64());
        found.extend(lags.map(|lag| (lag, applied)));
    }
    found
}

#[test]
fn a_dead_member_does_not_block_a_retention_change_and_its_lag_is_shown() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let config = dir.path().join("prometheus.yml");
    let write_retention = |time: &str| {
        std::fs::write(
            &config,
            format!("storage: {{tsdb: {{retention: {{time: {time}, size: 10GB}}}}}}\n"),
        )
    };
    write_retention("1y")?;
    let flag = format!("--config.file={}", config.display());
    let (mut nodes, _) = Launcher::new(
        dir.path(),
        &[&flag, "--web.enable-admin-api", "--cluster.shards=3"],
    )
    .start()?;

    let base = now_ms();
    ensure!(
        write_incompressible_samples(
            &nodes[0],
            6,
            &Vec::from_iter((0..10).map(|tens| base - tens * 10 * DAY))
        )?
        .status
            == 204
    );
    for _ in 0..30 {
        ensure!(write_incompressible_samples(&nodes[0], 6, &[now_ms()])?.status == 204);
    }
    // Poll the status, because the other nodes learn a replica's log position only when they query
    // it.
    nodes[0].wait_for_some("no follower lags", |node| {
        Ok(
            replica_lags_from_cluster_status(&fetch_status(node)?, "follower")
                .iter()
                .all(|(lag, _)| *lag == 0)
                .then_some(()),
        )
    })?;

    nodes.pop().map_or(Ok(()), Node::kill)?;
    nodes[0].wait_for_some(
        "the dead member's lag counts missing entries, not the whole log",
        |node| {
            if write_incompressible_samples(node, 6, &[now_ms()])?.status != 204 {
                return Ok(None);
            }
            let dead = replica_lags_from_cluster_status(&fetch_status(node)?, "unknown");
            let is_lag_plausible = dead.iter().all(|(lag, applied)| *lag < applied / 2)
                && dead.iter().any(|(lag, _)| *lag > 0);
            Ok((dead.len() == 3 && is_lag_plausible).then_some(()))
        },
    )?;

    nodes.iter().try_for_each(flush_to_disk)?;
    // The two surviving nodes, which are a quorum, load a different retention from the file.
    write_retention("35d")?;
    nodes.iter().try_for_each(|node| node.send_signal("HUP"))?;
    let log_line = nodes[0].wait_for_log("retention=5w instead of 1y deletes")?;
    ensure!(log_line.contains("days of samples"), "{log_line}");
    run_cluster_command(&nodes[1], &["settings", "retention-delay=1s"])?;
    nodes[0].wait_for_some("data older than 35 days is deleted", |node| {
        Ok(node
            .query_value(
                &format!(
                    "count_over_time(m{{instance=\"0\"}}[{}d] @ {})",
                    400,
                    base as f64 / 1e3
                ),
                None,
            )?
            .filter(|left| *left == 4.0))
    })?;

    // The other surviving node learns of the new retention one heartbeat later.
    nodes[1].wait_for_some("the other node shows the new retention", |node| {
        let retention = &node.get_api_data("/api/v1/status/runtimeinfo")?["storageRetention"];
        ensure!(*retention == "5w or 10GiB", "{retention}");
        Ok(Some(()))
    })?;
    Ok(())
}
