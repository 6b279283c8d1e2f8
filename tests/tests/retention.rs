//! Nothing stored is lost to a clock, a default or a size: which data retention deletes on a single node and
//! when, and which it always keeps.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use model::seam::{Clock as _, SystemClock};
use serde_json::Value;
use tests::clock::{self, Clocks};
use tests::cluster::{command, status};
use tests::node::{Launch, Node};
use tests::remote_write::{Answer, Series, Version, body_v2, send};
use tests::three;

const DAY: i64 = 86_400_000;
/// Longest wait for a look at retention and what follows from it.
const PATIENCE: Duration = Duration::from_secs(90);
const FLAGS: [&str; 2] = ["--config.file=/dev/null", "--web.enable-admin-api"];

fn now() -> i64 {
    SystemClock::new().now_ms()
}

/// A sample of `m` at each of `times`, of series that differ by `instance`; values do not compress.
fn write(node: &Node, instances: u64, times: &[i64]) -> Result<Answer> {
    let mut state = 7u64;
    let mut all = Vec::new();
    for instance in 0..instances {
        let mut series = Series::of(&[("__name__", "m"), ("job", "j"), ("instance", &instance.to_string())]);
        for &time in times {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            series = series.float(time, (state >> 11) as f64);
        }
        all.push(series);
    }
    send(&mut node.client(), Version::V2, None, &body_v2(&all))
}

/// Has everything that was written on the disk: a day is known by its files.
fn flush(node: &Node) -> Result<()> {
    let (status, _) = node.client().request("POST", "/api/v1/admin/tsdb/clean_tombstones", &[], &[])?;
    ensure!(status == 204, "{status}");
    Ok(())
}

/// How many samples of `m` there are of the last `days` days.
fn count(node: &Node, days: i64) -> Result<Option<f64>> {
    node.value(&format!("sum(count_over_time(m[{days}d]))"), Some(now() as f64 / 1e3))
}

fn launch(data: &Path, flags: &[&str], how: &Launch) -> Result<Node> {
    let mut node = Node::launch(data, flags, how)?;
    node.wait_until_ready()?;
    Ok(node)
}

#[test]
fn a_clock_that_is_ahead_for_some_seconds_hides_and_refuses_nothing() -> Result<()> {
    if !tests::tier("tools", clock::missing()) {
        return Ok(());
    }
    let folder = tempfile::tempdir()?;
    let data = folder.path().join("data");
    let clocks = Clocks::new(1)?;
    let how = clocks.launch(0);
    let node = launch(&data, &FLAGS, &how)?;
    let base = now();
    ensure!(write(&node, 1, &Vec::from_iter((0..14).map(|day| base - day * DAY)))?.status == 204);
    ensure!(node.stop()?.0.success());

    // It boots 40 days ahead, and stores what it scrapes as of then.
    clocks.set(0, "+3456000")?;
    let mut node = launch(&data, &FLAGS, &how)?;
    ensure!(write(&node, 1, &[base + 40 * DAY])?.status == 204);
    flush(&node)?;
    let told = node.wait_for("the clocks are")?;
    ensure!(told.contains("days of samples"), "{told}");
    ensure!(write(&node, 1, &[base + 1])?.status == 204, "refused while the clock is ahead");
    ensure!(count(&node, 20)? == Some(15.0));
    clocks.set(0, "+0")?;
    ensure!(write(&node, 1, &[base + 2])?.status == 204, "refused once it is right");
    node.wait_for("no deletion is pending any more")?;
    ensure!(count(&node, 20)? == Some(16.0));
    let old = write(&node, 1, &[base - 16 * DAY])?;
    ensure!(old.status == 400 && old.text.contains("older than the retention floor"), "{old:?}");
    ensure!(node.stop()?.0.success());

    let node = launch(&data, &FLAGS, &how)?;
    ensure!(write(&node, 1, &[base + 3])?.status == 204);
    ensure!(count(&node, 20)? == Some(17.0));
    Ok(())
}

#[test]
fn a_default_changes_nothing_and_a_shorter_retention_waits() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let data = folder.path().join("data");
    let base = now();
    let node = Node::start(&data, &[&FLAGS[..], &["--storage.tsdb.retention.time=1y"]].concat())?;
    ensure!(write(&node, 1, &Vec::from_iter((0..30).map(|tens| base - tens * 10 * DAY)))?.status == 204);
    ensure!(node.stop()?.0.success());

    // As one starts a copy: without a word about retention.
    let mut node = Node::start(&data, &FLAGS)?;
    ensure!(node.api("/api/v1/status/runtimeinfo")?["storageRetention"] == "1y");
    command(&node, &["settings", "retention=35d"])?;
    let told = node.wait_for("retention=5w instead of 1y deletes")?;
    ensure!(told.contains("26 days of samples") && told.contains("settings retention=1y"), "{told}");
    ensure!(node.api("/api/v1/status/runtimeinfo")?["storageRetention"] == "1y", "what waits does not hold");
    ensure!(count(&node, 400)? == Some(30.0));
    command(&node, &["settings", "retention=1y"])?;
    node.wait_for("no deletion is pending any more")?;
    ensure!(count(&node, 400)? == Some(30.0));

    // Meant this time.
    command(&node, &["settings", "retention=35d", "retention-delay=1s"])?;
    node.eventually(PATIENCE, "what is older than 35 days goes", |node| {
        Ok((count(node, 400)? == Some(4.0)).then_some(()))
    })?;
    ensure!(node.api("/api/v1/status/runtimeinfo")?["storageRetention"] == "5w");
    Ok(())
}

#[test]
fn the_oldest_days_go_when_there_is_more_than_retention_size_allows() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut node = Node::start(
        &folder.path().join("data"),
        &[&FLAGS[..], &["--storage.tsdb.retention.size=3MB"]].concat(),
    )?;
    let base = now();
    // About 1 MB a day.
    for day in (0..6).rev() {
        let times = Vec::from_iter((0..500).map(|step| base - day * DAY - step * 1_000));
        let answer = write(&node, 200, &times)?;
        ensure!(answer.status == 204, "{answer:?}");
    }
    flush(&node)?;
    node.eventually(PATIENCE, "the oldest days go", |node| {
        Ok(count(node, 10)?.is_some_and(|left| left < 4.0 * 100_000.0).then_some(()))
    })?;
    ensure!(count(&node, 1)? >= Some(100_000.0), "today stays");
    ensure!(count(&node, 2)? >= Some(200_000.0), "no more goes than has to");
    ensure!(node.api("/api/v1/status/runtimeinfo")?["storageRetention"] == "3MiB");
    Ok(())
}

/// How far each replica in a state is behind, with how far its shard's leader is.
fn lags(status: &Value, state: &str) -> Vec<(u64, u64)> {
    let mut found = Vec::new();
    for shard in status["shards"].as_array().into_iter().flatten() {
        let replicas = || shard["replicas"].as_array().into_iter().flatten();
        let applied = replicas().filter_map(|replica| replica["applied"].as_u64()).max().unwrap_or(0);
        let lags = replicas().filter(|replica| replica["state"] == state).filter_map(|r| r["lag"].as_u64());
        found.extend(lags.map(|lag| (lag, applied)));
    }
    found
}

#[test]
fn a_dead_member_blocks_no_change_and_its_lag_is_shown() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let config = folder.path().join("prometheus.yml");
    let keep = |time: &str| {
        std::fs::write(&config, format!("storage: {{tsdb: {{retention: {{time: {time}, size: 10GB}}}}}}\n"))
    };
    keep("1y")?;
    let flag = format!("--config.file={}", config.display());
    let (mut nodes, _) =
        three::start(folder.path(), &[&flag, "--web.enable-admin-api", "--cluster.shards=3"])?;
    let base = now();
    ensure!(write(&nodes[0], 6, &Vec::from_iter((0..10).map(|tens| base - tens * 10 * DAY)))?.status == 204);
    for _ in 0..30 {
        ensure!(write(&nodes[0], 6, &[now()])?.status == 204);
    }
    // Others know how far it was once they asked.
    nodes[0].eventually(PATIENCE, "nobody is behind", |node| {
        Ok(lags(&status(node)?, "follower").iter().all(|(lag, _)| *lag == 0).then_some(()))
    })?;
    nodes.pop().map_or(Ok(()), Node::kill)?;
    nodes[0].eventually(PATIENCE, "what the dead member lacks is shown, not the whole log", |node| {
        if write(node, 6, &[now()])?.status != 204 {
            return Ok(None);
        }
        let dead = lags(&status(node)?, "unknown");
        let told =
            dead.iter().all(|(lag, applied)| *lag < applied / 2) && dead.iter().any(|(lag, _)| *lag > 0);
        Ok((dead.len() == 3 && told).then_some(()))
    })?;
    nodes.iter().try_for_each(flush)?;
    // The survivors' file says something else: that is most of the cluster.
    keep("35d")?;
    nodes.iter().try_for_each(|node| node.signal("HUP"))?;
    let told = nodes[0].wait_for("retention=5w instead of 1y deletes")?;
    ensure!(told.contains("days of samples"), "{told}");
    command(&nodes[1], &["settings", "retention-delay=1s"])?;
    nodes[0].eventually(PATIENCE, "what is older than 35 days goes", |node| {
        Ok(node
            .value(&format!("count_over_time(m{{instance=\"0\"}}[{}d] @ {})", 400, base as f64 / 1e3), None)?
            .filter(|left| *left == 4.0))
    })?;
    // The other survivor hears of it a heartbeat later.
    nodes[1].eventually(PATIENCE, "it shows what holds now", |node| {
        let kept = &node.api("/api/v1/status/runtimeinfo")?["storageRetention"];
        ensure!(*kept == "5w or 10GiB", "{kept}");
        Ok(Some(()))
    })?;
    Ok(())
}
