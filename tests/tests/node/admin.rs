//! Tests the storage admin API: deleted samples are removed from disk, and a node can start from a
//! snapshot.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use serde_json::Value;
use testkit::Random;
use testkit::node::Node;
use tests::remote_write::{Series, Version, encode_remote_write_v2, send_write_request};

/// Returns the total size of the database's SST files in bytes.
fn sst_bytes(data: &Path) -> Result<u64> {
    let mut sum = 0;
    for entry in std::fs::read_dir(data.join("db"))? {
        let entry = entry?;
        if entry.path().extension().is_some_and(|e| e == "sst") {
            sum += entry.metadata()?.len();
        }
    }
    Ok(sum)
}

fn post_without_body(node: &Node, path: &str) -> Result<(u16, Value)> {
    let (status, body) = node
        .client()
        .fetch_status_and_body("POST", path, &[], &[])?;
    Ok((status, serde_json::from_slice(&body).unwrap_or_default()))
}

/// Writes 100 series for each of two jobs, with 200 incompressible samples each.
fn write_samples_for_two_jobs(node: &Node, base: i64) -> Result<()> {
    let mut random = Random::new(7);
    for job in ["kept", "gone"] {
        let mut batch = Vec::new();
        for instance in 0..100 {
            let mut series = Series::from_labels(&[
                ("__name__", "m"),
                ("job", job),
                ("instance", &format!("i{instance}")),
            ]);
            for step in 0..200 {
                series =
                    series.with_float(base - 3_000_000 + step * 15_000, random.next_u53() as f64);
            }
            batch.push(series);
        }

        let response = send_write_request(
            &mut node.client(),
            Version::V2,
            None,
            &encode_remote_write_v2(&batch),
        )?;
        ensure!(response.status == 204, "{response:?}");
    }
    Ok(())
}

#[test]
fn deletion_frees_disk_space_and_a_node_starts_from_a_snapshot() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let data = dir.path().join("data");
    let flags = ["--web.enable-admin-api", "--config.file=/dev/null"];
    let node = Node::start(&data, &flags)?;
    let base = SystemClock::new().now_ms() / 15_000 * 15_000;
    let eval_time = Some(base as f64 / 1e3);
    write_samples_for_two_jobs(&node, base)?;

    ensure!(
        post_without_body(&node, "/api/v1/admin/tsdb/clean_tombstones")?.0 == 204,
        "cleaning succeeds without tombstones"
    );
    let before = sst_bytes(&data)?;
    let kept = node.instant_query("sum_over_time(m{job=\"kept\"}[1h])", eval_time)?;
    ensure!(
        kept.as_array().map(Vec::len) == Some(100) && before > 100_000,
        "{before}"
    );

    ensure!(
        post_without_body(
            &node,
            "/api/v1/admin/tsdb/delete_series?match[]=m%7Bjob%3D%22gone%22%7D"
        )?
        .0 == 204
    );
    ensure!(node.query_value("count(count_over_time(m[1h]))", eval_time)? == Some(100.0));
    let status = node.get_api_data("/api/v1/status/tsdb?limit=50")?;
    ensure!(
        status["headStats"]["numSeries"] == 100,
        "deleted series are not counted: {status}"
    );
    ensure!(!status.to_string().contains("gone"), "{status}");

    ensure!(post_without_body(&node, "/api/v1/admin/tsdb/clean_tombstones")?.0 == 204);
    let after = sst_bytes(&data)?;
    ensure!(
        after < before * 2 / 3,
        "{before} bytes before, {after} after"
    );
    ensure!(node.instant_query("sum_over_time(m{job=\"kept\"}[1h])", eval_time)? == kept);

    // A snapshot does not contain samples written after it was taken.
    let (status, response) =
        post_without_body(&node, "/api/v1/admin/tsdb/snapshot?skip_head=false")?;
    let name = response["data"]["name"]
        .as_str()
        .context("a name")?
        .to_owned();
    ensure!(
        status == 200 && name.len() == "20060102T150405Z-0123456789abcdef".len(),
        "{status} {response}"
    );
    let later = Series::from_labels(&[("__name__", "later"), ("job", "kept"), ("instance", "x")])
        .with_float(base, 1.0);
    ensure!(
        send_write_request(
            &mut node.client(),
            Version::V2,
            None,
            &encode_remote_write_v2(&[later])
        )?
        .status
            == 204
    );

    // A node starts from the snapshot while the original runs, and restarts after both have
    // accepted new writes.
    let snapshot_dir = dir.path().join("copy");
    std::fs::rename(data.join("snapshots").join(&name), &snapshot_dir)?;
    let restored = Node::start(&snapshot_dir, &flags)?;
    ensure!(restored.instant_query("sum_over_time(m{job=\"kept\"}[1h])", eval_time)? == kept);
    ensure!(restored.query_value("count(count_over_time(m[1h]))", eval_time)? == Some(100.0));
    ensure!(
        restored.query_value("later", eval_time)?.is_none()
            && node.query_value("later", eval_time)? == Some(1.0)
    );

    let restored_only =
        Series::from_labels(&[("__name__", "own"), ("job", "kept"), ("instance", "i1")])
            .with_float(base, 2.0);
    ensure!(
        send_write_request(
            &mut restored.client(),
            Version::V2,
            None,
            &encode_remote_write_v2(&[restored_only])
        )?
        .status
            == 204
    );
    restored.kill()?;
    let restored = Node::start(&snapshot_dir, &flags)?;
    ensure!(
        restored.query_value("own", eval_time)? == Some(2.0)
            && restored.instant_query("sum_over_time(m{job=\"kept\"}[1h])", eval_time)? == kept
    );
    ensure!(node.query_value("own", eval_time)?.is_none());
    let (_, names) = node.http_get("/api/v1/label/__name__/values")?;
    ensure!(names.contains("later") && !names.contains("own"), "{names}");

    for node in [restored, node] {
        let (status, log) = node.stop()?;
        ensure!(status.success(), "{}", log.join("\n"));
    }

    // No incomplete snapshot is left behind.
    ensure!(std::fs::read_dir(data.join("snapshots"))?.next().is_none());
    Ok(())
}
