//! Tests invariant I15: the disks of a quorum of a shard's nodes are so full that their WALs accept
//! no entries. Writes are rejected immediately, with the shard and the reason, and resume
//! automatically when there is space.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use testkit::http::HttpResponse;
use testkit::node::Node;
use testkit::power::{Disk, missing_loop_mount_prerequisite};
use testkit::{Random, has_test_prerequisites};
use tests::cluster::{CLUSTER_TIMEOUT, fetch_status, shard_leaders};
use tests::launcher::{Launcher, wait_until_healthy};
use tests::remote_write::{Series, encode_remote_write_v2};

/// The number of series per request. Each has `LABEL_BYTES` bytes of labels, so that the WALs grow
/// fast.
const SERIES: u64 = 400;
const LABEL_BYTES: usize = 4_000;
/// The maximum latency of a rejection that counts as immediate.
const MAX_REJECTION_TIME: Duration = Duration::from_secs(2);

/// Returns a compressed write request whose series are unique to `number`.
fn build_write_request_with_new_series(number: u64, timestamp: i64) -> Result<Vec<u8>> {
    let mut random = Random::new(number + 1);
    let series: Vec<Series> = (0..SERIES)
        .map(|n| {
            let text = random.hex_digits(LABEL_BYTES);
            let base_labels = [
                ("__name__", "long"),
                ("instance", "a"),
                ("job", "j"),
                ("n", &*format!("{number}-{n}")),
            ];
            let labels: Vec<(&str, &str)> =
                base_labels.into_iter().chain([("text", &*text)]).collect();
            Series::from_labels(&labels).with_float(timestamp, n as f64)
        })
        .collect();
    snap::raw::Encoder::new()
        .compress_vec(&encode_remote_write_v2(&series))
        .context("compressing")
}

#[test]
fn timed_a_quorum_with_full_wals_rejects_writes_immediately_and_resumes() -> Result<()> {
    if !has_test_prerequisites("root", missing_loop_mount_prerequisite()) {
        return Ok(());
    }

    let disks = [Disk::new(400)?, Disk::new(400)?, Disk::new(400)?];
    let names = ["north", "east", "west"];
    let flags = ["--cluster.shards=1", "--storage.min-free=4MiB"];
    let data_dir = |index: usize| disks[index].mount_point().join(names[index]);
    let mut cluster = Launcher::new(&disks[0].mount_point(), &flags).founders(&names);
    let mut nodes = cluster.start_founders(|index, member| member.data_dir(data_dir(index)))?;
    wait_until_healthy(&mut nodes)?;
    let initial_bytes = testkit::disk_usage_bytes(&disks[0].mount_point())?;
    ensure!(
        initial_bytes < 56 << 20,
        "a new data directory takes {initial_bytes} bytes of a small disk"
    );

    let clock = SystemClock::new();
    let timestamp = clock.now_ms();
    let mut number = 0;
    let mut write = |node: &Node| -> Result<(HttpResponse, Duration)> {
        number += 1;
        let body = build_write_request_with_new_series(number, timestamp)?;
        let headers = [
            (
                "Content-Type",
                "application/x-protobuf;proto=io.prometheus.write.v2.Request",
            ),
            ("Content-Encoding", "snappy"),
            ("X-Prometheus-Remote-Write-Version", "2.0.0"),
        ];
        let sent_at = clock.monotonic_time();
        let response = node
            .client()
            .send_request("POST", "/api/v1/write", &headers, &body)?;
        Ok((response, clock.monotonic_time() - sent_at))
    };

    ensure!(write(&nodes[0])?.0.status == 204, "there is space");
    let leader = shard_leaders(&nodes[0])?.context("a leader")?.remove(0);
    let mut followers = Vec::new();
    for (i, node) in nodes.iter().enumerate() {
        if fetch_status(node)?["node"].as_str() != Some(&*leader) {
            followers.push(i);
        }
    }
    for i in &followers {
        disks[*i].fill_disk_completely()?;
    }

    // Write until a request is rejected: the followers first use up the disk space that their WALs
    // keep in reserve.
    let mut stored = 1;
    let (rejection, took) = loop {
        ensure!(
            clock.monotonic_time() < CLUSTER_TIMEOUT,
            "nothing was rejected, {stored} requests were stored"
        );
        let (response, took) = write(&nodes[followers[0]])?;
        if response.status != 204 {
            break (response, took);
        }
        stored += 1;
    };
    ensure!(stored > 10, "the WAL accepted only {stored} requests");

    let is_expected_rejection = |response: &HttpResponse| {
        let text = String::from_utf8_lossy(&response.body);
        let names_followers = followers.iter().all(|i| text.contains(names[*i]));
        response.status == 503
            && text.contains("shard 1")
            && text.contains("no disk space")
            && names_followers
            && response.header("retry-after").is_some()
    };
    ensure!(
        is_expected_rejection(&rejection) && took < MAX_REJECTION_TIME,
        "I15, I11: {took:?} {rejection:?}"
    );

    // While the disks are full, every node rejects writes, and stored samples remain readable.
    for node in &nodes {
        let (rejection, took) = write(node)?;
        ensure!(
            is_expected_rejection(&rejection) && took < MAX_REJECTION_TIME,
            "I15, I11: {took:?} {rejection:?}"
        );
    }
    let count = |node: &Node| node.query_value("count(long)", Some(timestamp as f64 / 1e3));
    ensure!(
        count(&nodes[0])?.is_some_and(|n| n >= (stored * SERIES) as f64),
        "I1: reads still work"
    );

    for i in &followers {
        disks[*i].remove_filler_file()?;
    }
    let freed_at = clock.monotonic_time();
    while write(&nodes[0])?.0.status != 204 {
        ensure!(
            clock.monotonic_time() - freed_at < CLUSTER_TIMEOUT,
            "writes do not resume"
        );
        std::thread::yield_now();
    }
    println!(
        "{stored} requests stored, rejected after {took:?}, writes {:?} after there was space",
        clock.monotonic_time() - freed_at
    );

    stored += 1;
    for node in &nodes {
        ensure!(
            count(node)?.is_some_and(|n| n >= (stored * SERIES) as f64),
            "I1"
        );
    }
    nodes.into_iter().try_for_each(Node::kill)
}
