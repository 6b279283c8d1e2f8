//! Tests that a node which is behind does not report a deletion as done.

use anyhow::{Result, ensure};
use serde_json::Value;

use super::cold::deployment::{CLEAN_TOMBSTONES, DAYS, Deployment};
use super::support::*;

#[test]
fn clean_tombstones_succeeds_only_after_the_acknowledged_deletions() -> Result<()> {
    let (dir, history) = (tempfile::tempdir()?, History::new(DAYS));
    let mut cluster = Deployment::cluster(dir.path(), &Value::Null)?;
    cluster.start_with_history(&history)?;
    let (data, behind) = (cluster.data_dir("c"), cluster.take_node("c")?);
    for host in 0..3 {
        let before = day_file_names(&data);
        behind.send_signal("STOP")?;
        let deletion =
            format!("/api/v1/admin/tsdb/delete_series?match[]=%7Binstance=%22host-{host}%22%7D");
        cluster.wait_until("the others delete", |node| {
            post_json(node, &deletion, "").map(|_| true)
        })?;
        behind.send_signal("CONT")?;
        testkit::eventually("the node has cleaned", || {
            post_json(&behind, CLEAN_TOMBSTONES, "")
        })?;
        ensure!(day_file_names(&data) != before, "host {host}");
    }
    Ok(())
}
