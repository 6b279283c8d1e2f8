//! Wrong wall clocks for nodes. libfaketime is preloaded into each process and rereads the clock
//! setting from a file whenever the time is read.
//!
//! Monotonic time stays correct, as on a machine whose clock is set: durations that the binary
//! measures must not depend on the wall clock.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use tempfile::TempDir;
use testkit::node::LaunchOptions;

/// The path of libfaketime on Debian.
const LIBRARY: &str = "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1";

/// Returns the prerequisite for fake clocks that this machine lacks, if any.
pub fn missing_prerequisite() -> Option<String> {
    (!Path::new(LIBRARY).is_file()).then(|| format!("it needs {LIBRARY} (faketime)"))
}

/// The wall clocks of a cluster's nodes, which are initially correct.
#[derive(Debug)]
pub struct Clocks {
    dir: TempDir,
}

impl Clocks {
    /// Creates a fake clock for each of `nodes` nodes, initially set to the correct time.
    pub fn new(nodes: usize) -> Result<Self> {
        let clocks = Self {
            dir: tempfile::tempdir()?,
        };
        (0..nodes).try_for_each(|node| clocks.set_clock(node, "+0"))?;
        Ok(clocks)
    }

    fn faketime_file_path(&self, node: usize) -> PathBuf {
        self.dir.path().join(node.to_string())
    }

    /// Sets the clock of a node, in libfaketime's syntax: `+3600` is an hour ahead, `+0 x10` runs
    /// ten times as fast since the process started, `2026-11-28 12:00:00` (UTC) is frozen, and `+0`
    /// is correct.
    pub fn set_clock(&self, node: usize, setting: &str) -> Result<()> {
        // libfaketime keeps the previous rate unless a new one is set.
        let rate = if setting.starts_with(['+', '-']) && !setting.contains('x') {
            " x1"
        } else {
            ""
        };
        // Replace the file atomically, because the node may read it at any time.
        let temp_path = self.dir.path().join(format!("{node}.new"));
        std::fs::write(&temp_path, format!("{setting}{rate}\n")).context("writing a clock")?;
        std::fs::rename(temp_path, self.faketime_file_path(node)).context("replacing a clock")
    }

    /// Returns the launch options that make a node use its fake clock.
    pub fn launch_options(&self, node: usize) -> LaunchOptions {
        let variables = [
            ("LD_PRELOAD", LIBRARY.to_owned()),
            (
                "FAKETIME_TIMESTAMP_FILE",
                self.faketime_file_path(node).display().to_string(),
            ),
            ("FAKETIME_NO_CACHE", "1".to_owned()),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned()),
            // With this workaround, a wait on a condition variable returns at once, and jemalloc's
            // background thread uses a whole core.
            ("FAKETIME_FORCE_MONOTONIC_FIX", "0".to_owned()),
            ("NO_FAKE_STAT", "1".to_owned()),
            ("TZ", "UTC".to_owned()),
        ];
        let environment = variables
            .into_iter()
            .map(|(name, value)| (name.to_owned(), value))
            .collect();
        LaunchOptions {
            environment,
            ..LaunchOptions::default()
        }
    }
}
