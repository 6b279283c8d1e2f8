//! Fault scenario F12: a node's data directory is rolled back to an older state, as after restoring
//! a backup or a virtual machine's snapshot.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use super::{run_workload_for_jittered_duration, wait_for_load_progress};
use crate::scenario::{RECOVERY_TIMEOUT, Scenario};

/// The text that a node logs when it detects a stale data directory.
const STALE_DIR_MESSAGE: &str = "is a stale state of this node";

/// Copies a directory recursively.
///
/// # Errors
/// `cp` fails.
pub fn copy_dir(from: &Path, to: &Path) -> Result<()> {
    let status = Command::new("cp")
        .arg("-a")
        .arg("--sparse=always")
        .arg(from)
        .arg(to)
        .status()?;
    ensure!(status.success(), "cp failed");
    Ok(())
}

/// Kills `node` and rolls its data directory back to before writes that it acknowledged. Returns
/// how often the node logged that the directory is stale.
///
/// In a cluster of three, only `witness` also has those writes, because the third node was down.
/// Then `witness` stops and the third node returns. Both running nodes lack the writes, and must
/// not form a quorum.
pub(super) fn roll_back_data_dir(s: &mut Scenario, node: usize, witness: usize) -> Result<u64> {
    let detections_before = s.cluster.count_log_lines(node, STALE_DIR_MESSAGE);
    let data = s.cluster.data_dir(node);
    let backup = data.with_extension("before");

    s.cluster.kill_node(node)?;
    copy_dir(&data, &backup)?;
    s.cluster.restart_stopped_nodes()?;
    s.cluster.wait_until_healthy(RECOVERY_TIMEOUT)?;
    wait_for_load_progress(s)?;

    let has_three_nodes = s.cluster.len() == 3;
    let third = (0..s.cluster.len())
        .find(|index| *index != node && *index != witness)
        .context("a third node")?;
    if has_three_nodes {
        s.cluster.kill_node(third)?;
        wait_for_load_progress(s)?;
        s.cluster.kill_nodes_simultaneously(&[node, witness])?;
    } else {
        s.cluster.kill_node(node)?;
    }

    std::fs::remove_dir_all(&data)?;
    std::fs::rename(&backup, &data)?;

    if has_three_nodes {
        s.cluster.spawn_nodes(&[node, third])?;
        let mark = s.load.progress_snapshot();
        // Let the load run three times as long as a leader election takes.
        run_workload_for_jittered_duration(s, 3_000, 500);
        ensure!(
            s.load.writes_acked_since(&mark) == 0,
            "I13: rounds were acknowledged by nodes that lack earlier acknowledged rounds"
        );
        ensure!(
            s.cluster.running_node(node)?.http_get("/-/ready")?.0 == 503,
            "a node with a stale data directory is ready"
        );
    } else {
        wait_for_load_progress(s)?;
    }

    s.cluster.restart_stopped_nodes()?;
    wait_for_load_progress(s)?;
    let detections = s.cluster.count_log_lines(node, STALE_DIR_MESSAGE) - detections_before;
    ensure!(
        detections > 0,
        "the node did not detect its stale data directory"
    );
    Ok(detections)
}
