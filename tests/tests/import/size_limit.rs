//! An import stops before `retention-size` would delete history.

use anyhow::{Result, ensure};
use serde_json::json;
use tests::cluster;

use crate::block_writer::write_block;
use crate::support::{contents, count, import, midnight, start_node};

const SAMPLES: i64 = 50_000;

#[test]
fn an_import_that_does_not_fit_stops_and_resumes_after_the_limit_is_raised() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let flags = ["--web.enable-admin-api", "--storage.tsdb.retention.size=100KB"];
    let node = start_node(&dir.path().join("node"), "", &flags)?;

    let start = midnight();
    let samples = (0..SAMPLES).map(|step| (start + step * 100, (step as f64).sin())).collect();
    write_block(&dir.path().join("bucket"), &json!({}), &[("noise", vec![samples])])?;

    import(dir.path(), &node.address, &["bucket"], 1, &["90% of retention-size"])?;
    let metrics = node.get("/metrics")?.1;
    ensure!(metrics.contains("isobar_retention_size_rejected_imports_total 1"));
    ensure!(metrics.contains("isobar_retention_size_deletions_total 0"));

    cluster::command(&node, &["settings", "retention-size=1GB"])?;
    import(dir.path(), &node.address, &["bucket"], 0, &["Verified"])?;
    ensure!(count(&contents(&node.address, None)?) == SAMPLES as usize);
    Ok(())
}
