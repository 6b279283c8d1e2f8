//! Tests that a snapshot of a three-node cluster is complete, contains every sample acknowledged
//! before the request, and can be started. Covers snapshots under load, a requested node that lacks
//! some shards, and a power cut in the middle of a snapshot.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use serde_json::Value;
use testkit::http::percent_encode;
use testkit::node::Node;
use testkit::power::{Disk, missing_loop_mount_prerequisite};
use testkit::{Random, has_test_prerequisites};
use tests::cluster::fetch_status;
use tests::launcher::{Launcher, wait_until_healthy};
use tests::oracle::Writer;
use tests::remote_write::{Series, Version, encode_remote_write_v2, send_write_request};

const SHARDS: &str = "--cluster.shards=4";
const ADMIN: &str = "--web.enable-admin-api";
const SNAPSHOT_PATH: &str = "/api/v1/admin/tsdb/snapshot";

/// Requests a snapshot from `node` and returns its name.
fn request_cluster_snapshot(node: &Node) -> Result<String> {
    let (code, body) = node
        .client()
        .fetch_status_and_body("POST", SNAPSHOT_PATH, &[], &[])?;
    let text = String::from_utf8_lossy(&body).into_owned();
    ensure!(code == 200, "{code} {text}");
    let response: Value = serde_json::from_str(&text)?;
    Ok(response["data"]["name"]
        .as_str()
        .context("a name")?
        .to_owned())
}

/// Returns all samples of a writer's series up to `last` (Unix seconds), sorted by labels.
fn query_samples_of_test_writer(node: &Node, writer: u64, last: f64) -> Result<Value> {
    let mut series =
        node.instant_query(&format!("oracle{{writer=\"{writer}\"}}[3h]"), Some(last))?;
    if let Some(list) = series.as_array_mut() {
        list.sort_by_key(|entry| entry["metric"].to_string());
    }
    Ok(series)
}

fn build_test_series_for_instance(n: u64) -> Series {
    Series::from_labels(&[
        ("__name__", "later"),
        ("job", "copy"),
        ("instance", &format!("i{n}")),
    ])
}

/// Takes a snapshot of a cluster with replication factor `factor` under load, and starts it
/// alongside the cluster.
fn verify_snapshot_starts_as_separate_cluster(factor: usize) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let factor_flag = format!("--cluster.replication-factor={factor}");
    let flags = [SHARDS, ADMIN, &*factor_flag];
    let (mut nodes, cluster) = Launcher::new(dir.path(), &flags).start()?;
    let mut writers: Vec<Writer> = (1..4).map(|id| Writer::new(id, 40)).collect();
    for (writer, node) in writers.iter_mut().zip(&nodes) {
        for _ in 0..150 {
            writer.send_next_write(&node.address)?;
        }
    }

    // Record each writer's last timestamp: the snapshot must contain all samples up to it. The
    // writers continue while the snapshot is taken.
    let last_timestamps: Vec<(u64, f64)> = writers
        .iter()
        .map(|w| (w.sample_generation_spec().id, w.last_timestamp_seconds()))
        .collect();
    let is_done = AtomicBool::new(false);
    let addresses: Vec<String> = nodes.iter().map(|node| node.address.clone()).collect();
    let (name, concurrent_rounds) = std::thread::scope(|scope| {
        let sending: Vec<_> = writers
            .iter_mut()
            .zip(&addresses)
            .map(|(writer, address)| {
                let is_done = &is_done;
                scope.spawn(move || {
                    let acked_before = writer.acked_write_count();
                    while !is_done.load(Ordering::Relaxed) {
                        writer.send_next_write(address)?;
                    }
                    Ok::<_, anyhow::Error>(writer.acked_write_count() - acked_before)
                })
            })
            .collect();
        let name = request_cluster_snapshot(&nodes[1]);
        is_done.store(true, Ordering::Relaxed);
        let sent = sending
            .into_iter()
            .map(|thread| thread.join().expect("a writer ends"));
        Ok::<_, anyhow::Error>((name?, sent.sum::<Result<usize>>()?))
    })?;
    ensure!(
        concurrent_rounds > 0,
        "nothing was written during the snapshot"
    );

    // A node started on the snapshot directory alone becomes a separate cluster.
    let data = dir.path().join("b");
    let snapshot_dir = dir.path().join("copy");
    std::fs::rename(data.join("snapshots").join(&name), &snapshot_dir)?;
    ensure!(
        std::fs::read_dir(data.join("snapshots"))?.next().is_none(),
        "no incomplete snapshot is left"
    );
    let restored_flags = [
        "--config.file=/dev/null",
        "--cluster.name=eu",
        "--node.name=copy",
        ADMIN,
    ];
    let (mut restored, _) = Node::builder(&snapshot_dir)
        .flags(&restored_flags)
        .spawn_member()?;
    restored.wait_until_ready()?;
    let original_status = fetch_status(&nodes[0])?;
    let restored_status = fetch_status(&restored)?;
    ensure!(
        restored_status["id"] != original_status["id"]
            && restored_status["node"] != original_status["members"][1]["node"],
        "the restored cluster has new IDs: {restored_status}"
    );
    ensure!(
        restored_status["members"].as_array().map(Vec::len) == Some(1),
        "one member: {restored_status}"
    );
    ensure!(
        restored_status["underReplicatedShards"] == 0
            && restored_status["shards"].as_array().map(Vec::len) == Some(4),
        "{restored_status}"
    );

    let check_same_samples = |restored: &Node, original: &Node| -> Result<()> {
        for (writer, last) in &last_timestamps {
            let found = query_samples_of_test_writer(restored, *writer, *last)?;
            let expected = query_samples_of_test_writer(original, *writer, *last)?;
            let series = found.as_array().map_or(0, Vec::len);
            let is_complete = found.as_array().is_some_and(|is_complete| {
                is_complete.iter().all(|entry| {
                    entry["values"]
                        .as_array()
                        .is_some_and(|values| values.len() == 150)
                })
            });
            ensure!(
                series == 40 && is_complete && found == expected,
                "writer {writer}: {series} series in the snapshot"
            );
        }
        Ok(())
    };
    check_same_samples(&restored, &nodes[0])?;

    // The original and the restored cluster run independently, even after a kill, and a new node
    // can join the restored one.
    let eval_time = last_timestamps[0].1;
    let timestamp = (eval_time * 1000.0) as i64;
    let response = send_write_request(
        &mut restored.client(),
        Version::V2,
        None,
        &encode_remote_write_v2(&[build_test_series_for_instance(1).with_float(timestamp, 1.0)]),
    )?;
    ensure!(response.status == 204, "{response:?}");
    restored.kill()?;
    let (mut restored, restored_address) = Node::builder(&snapshot_dir)
        .flags(&restored_flags)
        .spawn_member()?;
    restored.wait_until_ready()?;
    check_same_samples(&restored, &nodes[0])?;
    ensure!(restored.query_value("sum(later)", Some(eval_time))? == Some(1.0));
    ensure!(
        nodes[0]
            .query_value("sum(later)", Some(eval_time))?
            .is_none(),
        "the original cluster has no samples written to the restored one"
    );

    let member = Launcher::new(dir.path(), &[ADMIN])
        .member("d")
        .without_bootstrap();
    let joined = member.clone().join(&[restored_address]).start()?;
    check_same_samples(&joined, &nodes[0])?;
    ensure!(fetch_status(&joined)?["members"].as_array().map(Vec::len) == Some(2));

    // A member of the restored cluster stays in it, even when started with the join address of the
    // original.
    joined.kill()?;
    let joined = member.join(&cluster.join).start()?;
    ensure!(fetch_status(&nodes[0])?["members"].as_array().map(Vec::len) == Some(3));
    joined.kill()?;
    restored.kill()?;

    // Without a quorum for every shard, the snapshot fails with an error that names the shards.
    let lost = nodes.remove(2);
    lost.kill()?;
    if factor == 3 {
        nodes.remove(0).kill()?;
    }
    let survivor = nodes.last().context("a node")?;
    let response = survivor
        .client()
        .send_request("POST", SNAPSHOT_PATH, &[], &[])?;
    let text = String::from_utf8_lossy(&response.body).into_owned();
    ensure!(
        response.status == 503
            && text.contains("shard ")
            && response.header("retry-after").is_some(),
        "{} {text}",
        response.status
    );
    Ok(())
}

#[test]
fn snapshot_with_replication_factor_three_starts_as_a_separate_cluster() -> Result<()> {
    verify_snapshot_starts_as_separate_cluster(3)
}

#[test]
fn snapshot_with_replication_factor_one_contains_the_shards_of_all_nodes() -> Result<()> {
    verify_snapshot_starts_as_separate_cluster(1)
}

/// Returns the names of the entries in the snapshots directory.
fn snapshot_names(data: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(data.join("snapshots"))
        .into_iter()
        .flatten();
    entries
        .filter_map(|entry| entry.ok()?.file_name().into_string().ok())
        .collect()
}

#[test]
fn power_cut_during_a_snapshot_leaves_no_incomplete_snapshot() -> Result<()> {
    if !has_test_prerequisites("root", missing_loop_mount_prerequisite()) {
        return Ok(());
    }

    let dir = tempfile::tempdir()?;
    let mut disk = Disk::new(512)?;
    // One replica per shard and a low transfer rate, so that the snapshot fetches shards slowly
    // from other nodes.
    let flags = [
        SHARDS,
        ADMIN,
        "--cluster.replication-factor=1",
        "--cluster.snapshot-rate=64KiB",
        "--storage.min-free=0",
    ];

    let data = disk.mount_point().join("a");
    let mut cluster = Launcher::new(dir.path(), &flags);
    let mut nodes = cluster.start_founders(|index, member| match index {
        0 => member.data_dir(data.clone()),
        _ => member,
    })?;
    wait_until_healthy(&mut nodes)?;

    // Write incompressible values, so that the snapshot has enough data to fetch from other nodes.
    let mut random = Random::new(7);
    let now = SystemClock::new().now_ms();
    for part in 0..20 {
        let series: Vec<Series> = (0..100)
            .map(|n| {
                let mut series = build_test_series_for_instance(n);
                for step in 0..50 {
                    series = series.with_float(
                        now - 3_000_000 + (part * 50 + step) * 1_000,
                        random.next_u53() as f64,
                    );
                }
                series
            })
            .collect();
        ensure!(
            send_write_request(
                &mut nodes[0].client(),
                Version::V2,
                None,
                &encode_remote_write_v2(&series)
            )?
            .status
                == 204
        );
    }

    let client = nodes[0].client();
    let request = std::thread::spawn(move || {
        let mut client = client;
        // The power is cut before the request gets a response.
        client
            .fetch_status_and_body("POST", SNAPSHOT_PATH, &[], &[])
            .is_ok()
    });
    let is_fetching =
        |name: &str| std::fs::read_dir(data.join("snapshots").join(name).join("incoming")).is_ok();
    nodes[0].wait_for_some("a snapshot is in progress", |_| {
        Ok(snapshot_names(&data)
            .iter()
            .any(|name| name.ends_with(".part") && is_fetching(name))
            .then_some(()))
    })?;

    let victim = nodes.remove(0);
    disk.cut_power(victim.pid())?;
    drop(victim);
    ensure!(
        !request.join().expect("the client ends"),
        "the snapshot request gets no response"
    );
    disk.remount()?;
    ensure!(
        snapshot_names(&data)
            .iter()
            .all(|name| name.ends_with(".part")),
        "{:?} looks complete",
        snapshot_names(&data)
    );

    let peer = fetch_status(&nodes[0])?["members"]
        .as_array()
        .context("members")?
        .iter()
        .find(|member| member["name"] == "b")
        .and_then(|member| member["address"].as_str())
        .context("an address")?
        .to_owned();
    let member = cluster.member("a").data_dir(data.clone());
    let mut restarted = member.join(&[peer]).spawn()?;
    restarted.wait_until_ready()?;
    ensure!(
        snapshot_names(&data).is_empty(),
        "the incomplete snapshot is removed: {:?}",
        snapshot_names(&data)
    );
    let count_query = percent_encode("count(count_over_time(later[1h]))");
    restarted.wait_for_some("all series are readable", |node| {
        let (code, text) = node.http_get(&format!(
            "/api/v1/query?query={count_query}&time={}",
            now / 1000
        ))?;
        Ok((code == 200 && text.contains("\"100\"")).then_some(()))
    })?;
    restarted.kill()
}
