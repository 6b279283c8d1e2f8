//! F12: a node's data directory is rolled back to an older state, as after a restored backup or a virtual
//! machine's snapshot.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use super::{pause, resumes};
use crate::scenario::{HEAL, Scenario};

/// What a node says of a folder that is not its latest.
const TOLD: &str = "is a stale state of this node";

/// Copies a folder with all that is in it.
///
/// # Errors
/// `cp` fails.
pub fn copy(from: &Path, to: &Path) -> Result<()> {
    let status = Command::new("cp").arg("-a").arg("--sparse=always").arg(from).arg(to).status()?;
    ensure!(status.success(), "cp failed");
    Ok(())
}

/// Node `at` is killed, and its folder replaced by a copy from before writes that it acknowledged; gives how often it noticed.
///
/// Of three nodes only `knows` has those writes, too; the third one was away. Then `knows` goes and the third one comes: the two
/// that are there have both forgotten, and must not be a majority.
pub(super) fn put_back(s: &mut Scenario, at: usize, knows: usize) -> Result<u64> {
    let before = s.cluster.says(at, TOLD);
    let data = s.cluster.data(at);
    let backup = data.with_extension("before");
    s.cluster.kill(at)?;
    copy(&data, &backup)?;
    s.cluster.restart()?;
    s.cluster.wait_whole(HEAL)?;
    resumes(s)?;
    let three = s.cluster.len() == 3;
    let away = (0..s.cluster.len()).find(|node| *node != at && *node != knows).context("a third node")?;
    if three {
        s.cluster.kill(away)?;
        resumes(s)?;
        s.cluster.kill_together(&[at, knows])?;
    } else {
        s.cluster.kill(at)?;
    }
    std::fs::remove_dir_all(&data)?;
    std::fs::rename(&backup, &data)?;
    if three {
        s.cluster.start_again(&[at, away])?;
        let mark = s.load.mark();
        // Three times as long as an election takes.
        pause(s, 3_000, 500);
        ensure!(
            s.load.acked_since(&mark) == 0,
            "I13: rounds were acknowledged by nodes that have forgotten others"
        );
        ensure!(s.cluster.node(at)?.get("/-/ready")?.0 == 503, "a node with an older folder is ready");
    } else {
        resumes(s)?;
    }
    s.cluster.restart()?;
    resumes(s)?;
    let known = s.cluster.says(at, TOLD) - before;
    ensure!(known > 0, "the node took its old folder for the latest");
    Ok(known)
}
