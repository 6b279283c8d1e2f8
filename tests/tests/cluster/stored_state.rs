//! Every kind of state that a release has stored is in force in this version: in its data
//! directories, and in its backup. The README of `tests/stored` describes the archives.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use serde_json::Value;
use tempfile::TempDir;
use testkit::node::{Node, binary_path};
use testkit::{eventually, has_test_prerequisites};
use tests::clock::{Clocks, missing_prerequisite};
use tests::stored_state::{
    Installation, OPERATOR, Recording, TOTAL, query_path, read_view, request, write,
};

const ARCHIVE: &str = "stored/d66c025c-state.tar.zst";

/// An unpacked archive, whose API server is down.
struct Stored {
    installation: Installation,
    recording: Recording,
    clocks: Clocks,
    offset_ms: i64,
    dir: TempDir,
}

impl Stored {
    /// The nodes' clock starts `delay_s` after the recording.
    fn unpack(delay_s: i64) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let status = Command::new("tar")
            .args(["--zstd", "--extract", "--file"])
            .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join(ARCHIVE))
            .current_dir(dir.path())
            .status()?;
        ensure!(status.success(), "failed to unpack {ARCHIVE}");
        let recording: Recording =
            serde_json::from_slice(&std::fs::read(dir.path().join("recording.json"))?)?;
        let installation = Installation::new(dir.path())?;
        installation.kubernetes.fail_requests(Some(503));

        let offset_s = (recording.end_ms - SystemClock::new().now_ms()) / 1000 + delay_s;
        let clocks = Clocks::new(1)?;
        clocks.set_clock(0, &format!("{offset_s:+}"))?;
        Ok(Self {
            installation,
            recording,
            clocks,
            offset_ms: offset_s * 1000,
            dir,
        })
    }

    fn now_ms(&self) -> i64 {
        SystemClock::new().now_ms() + self.offset_ms
    }

    fn check_views(&self, eu: &Node, us: &Node, is_checked: impl Fn(&str) -> bool) -> Result<()> {
        for (view, recorded) in self.recording.views.iter().filter(|it| is_checked(it.0)) {
            eventually(view, || {
                let current = read_view(eu, us, view)?;
                ensure!(includes(&current, recorded), "{recorded} became {current}");
                Ok(())
            })?;
        }
        Ok(())
    }

    /// The inputs have stopped at 20, and their total at 40.
    fn check_that_the_total_continues(&self, node: &Node) -> Result<()> {
        let labels = [("__name__", "requests_total"), ("pod", "a")];
        write(node, OPERATOR, &labels, self.now_ms(), 25.0)?;
        eventually("the total continues", || {
            let line = format!("GET {}", query_path(TOTAL, self.now_ms()));
            let total = request(node, OPERATOR, &line, "")?;
            ensure!(total["result"][0]["value"][1] == "45", "{total}");
            Ok(())
        })
    }
}

/// Whether `current` differs from `recorded` only by new fields.
fn includes(current: &Value, recorded: &Value) -> bool {
    match (current, recorded) {
        (Value::Object(current), Value::Object(recorded)) => (recorded.iter())
            .all(|(name, value)| current.get(name).is_some_and(|it| includes(it, value))),
        (Value::Array(current), Value::Array(recorded)) => {
            current.len() == recorded.len()
                && current.iter().zip(recorded).all(|(a, b)| includes(a, b))
        }
        _ => current == recorded,
    }
}

#[test]
fn every_kind_of_state_in_the_data_directories_of_the_release_is_in_force() -> Result<()> {
    if !has_test_prerequisites("tools", missing_prerequisite()) {
        return Ok(());
    }
    let stored = Stored::unpack(300)?;
    let installation = &stored.installation;
    let nodes = installation.start(&stored.clocks.launch_options(0))?;
    stored.check_views(&nodes[0], &nodes[3], |_| true)?;
    stored.check_that_the_total_continues(&nodes[0])?;
    eventually("the queue is delivered", || {
        let samples = installation
            .sink
            .accepted_samples("requests_total", &[("pod", "b")]);
        ensure!(
            samples.iter().map(|it| it.1).eq((1..=20).map(f64::from)),
            "{samples:?}"
        );
        Ok(())
    })?;

    write(
        &nodes[0],
        OPERATOR,
        &[("__name__", "incident")],
        stored.now_ms(),
        0.0,
    )?;
    let page = eventually("the incident resolves", || {
        let pages = installation.receivers.notifications_at("/pager");
        pages.into_iter().next().context("no notification")
    })?;
    let open =
        &stored.recording.views[&format!("eu {OPERATOR} /api/v2/alerts?filter=alertname%3DOpen")];
    ensure!(
        page.body["status"] == "resolved"
            && page.body["alerts"][0]["fingerprint"] == open[0]["fingerprint"],
        "{page:?}"
    );
    Ok(())
}

#[test]
fn every_kind_of_state_in_the_backup_of_the_release_is_in_force() -> Result<()> {
    if !has_test_prerequisites("tools", missing_prerequisite()) {
        return Ok(());
    }
    let mut stored = Stored::unpack(300)?;
    // A restored cluster erases again.
    let erasure = stored
        .recording
        .views
        .get_mut(&format!("eu {OPERATOR} /api/v1/cluster/erasure"));
    (erasure.and_then(|it| it["complete"].as_object_mut()?.remove("completedAt")))
        .context("no erasure")?;
    let (dir, launch) = (stored.dir.path(), stored.clocks.launch_options(0));
    std::fs::remove_dir_all(dir.join("a"))?;
    let output = Command::new(binary_path())
        .args(["tsdb", "restore", "--storage.tsdb.path=a"])
        .arg(format!("file://{}/backup", dir.display()))
        .envs(launch.environment.clone())
        .current_dir(dir)
        .output()?;
    ensure!(output.status.success(), "{output:?}");

    // A backup has no copy of the operator objects, and rules wait for those.
    stored.installation.kubernetes.fail_requests(None);
    let mut eu = stored.installation.spawn("a", &launch)?;
    let mut us = stored.installation.spawn("us", &launch)?;
    eu.wait_until_ready()?;
    us.wait_until_ready()?;
    let needs_objects = |view: &str| {
        ["from_object", "scrape_pools", "receivers"]
            .iter()
            .any(|it| view.contains(it))
    };
    stored.check_views(&eu, &us, |view| !needs_objects(view))?;
    stored.check_that_the_total_continues(&eu)
}
