//! Tests an import of all tenants, directly from the bucket of Mimir.

use std::path::Path;

use anyhow::{Result, ensure};
use serde_json::json;
use testkit::bucket::{BucketRequest, MockBucket};
use tests::block_writer::write_thanos_tsdb_block;

use crate::import::support::{
    HOUR, MINUTE, WAIT, count_samples, read_all_samples, recent_midnight_ms, run_import, start_node,
};

const DAY: i64 = 24 * HOUR;
const DAYS: i64 = 4;
const TENANTS: [&str; 5] = ["billing", "ci.tmp", "payroll", "search", "shop"];

/// Returns a bucket with one block for each tenant and day.
fn start_mimir_bucket(dir: &Path) -> Result<MockBucket> {
    let (bucket, start) = (MockBucket::start()?, recent_midnight_ms() - DAYS * DAY);
    for tenant in TENANTS.iter().chain(&["deleted"]) {
        for day in 0..DAYS {
            let times = (0..1440).map(|minute| start + day * DAY + minute * MINUTE);
            let samples = Vec::from_iter(times.map(|time| (time, (time as f64).sin())));
            let chunks = Vec::from_iter(samples.chunks(120).map(<[_]>::to_vec));
            write_thanos_tsdb_block(&dir.join(tenant), &json!({}), &[("load", chunks)])?;
        }
        bucket.insert_directory(&format!("blocks/{tenant}"), &dir.join(tenant))?;
    }
    bucket.insert(
        "blocks/deleted/markers/tenant-deletion-mark.json",
        b"{}".to_vec(),
    )?;
    bucket.insert("blocks/01ARZ3NDEKTSV4RRFFQ69G5FAV/chunks/000001", vec![0])?;
    Ok(bucket)
}

#[test]
fn all_tenants_are_imported_from_a_bucket_and_each_day_moves_once() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (mimir, cold) = (start_mimir_bucket(dir.path())?, MockBucket::start()?);
    let (mut source, cold_file) = (mimir.objstore_config(), dir.path().join("cold.yml"));
    source["prefix"] = "blocks".into();
    std::fs::write(dir.path().join("mimir.yml"), source.to_string())?;
    std::fs::write(&cold_file, cold.objstore_config().to_string())?;
    let config =
        json!({"isobar": {"cold_storage": {"objstore_config_file": cold_file, "after": "1d"}}});
    let flags = [
        "--tenancy.enabled",
        "--cluster.shards=1",
        "--storage.seal-delay=3s",
        "--storage.maintenance-interval=1s",
    ];
    let node = start_node(&dir.path().join("node"), &config.to_string(), &flags)?;
    let import = |flag, code, texts: &[&str]| {
        let flags = [
            "--source.objstore.config-file=mimir.yml",
            "--all-tenants",
            flag,
        ];
        run_import(dir.path(), &node.address, &flags, code, texts)
    };

    import(
        "--source.buffer-size=1KiB",
        1,
        &["do not fit into the buffer"],
    )?;
    import("--tenant-header=X-Team", 1, &["for the tenant anonymous"])?;
    let texts = [
        "All 5 tenants are verified",
        "deleted: it is marked for deletion",
        "the blocks of all tenants with samples of",
    ];
    import("--source.buffer-size=20KiB", 0, &texts)?;
    ensure!(mimir.take_requests().iter().all(|it| it.method == "GET"));

    let stored = || {
        cold.object_sizes()
            .into_iter()
            .filter(|it| it.0.ends_with(".0"))
    };
    WAIT.until_true("the days have moved", || {
        let moved = format!("isobar_cold_storage_files {DAYS}\n");
        Ok(node.http_get("/metrics")?.1.contains(&moved))
    })?;
    let requests = cold.take_day_file_requests().into_iter();
    let size = |it: BucketRequest| it.request_bytes + it.response_bytes;
    let moved: usize = requests.map(size).sum();
    let history: usize = stored().map(|(_, size)| size).sum();
    ensure!(
        stored().count() == DAYS as usize && moved <= 3 * history,
        "{moved} for {history}"
    );

    for tenant in TENANTS {
        let samples = read_all_samples(&node.address, Some(tenant))?;
        ensure!(samples.len() == 1 && count_samples(&samples) == 1440 * DAYS as usize);
    }
    ensure!(read_all_samples(&node.address, Some("deleted"))?.is_empty());
    Ok(())
}
