//! Tests torn and corrupt files. A torn tail is truncated; anything else causes a precise error,
//! for one shard or at startup, and never a wrong result or a panic. The salvage command makes a
//! corrupt WAL usable and reports the losses.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use testkit::Random;
use testkit::node::{Node, binary_path};
use tests::cluster::run_cluster_command;
use tests::oracle::Writer;
use tests::remote_write::{Series, Version, encode_remote_write_v2, send_write_request};

const NO_CONFIG: &[&str] = &["--config.file=/dev/null"];

fn copy_dir(from: &Path, to: &Path) -> Result<()> {
    let status = Command::new("cp")
        .arg("-a")
        .arg("--sparse=always")
        .arg(from)
        .arg(to)
        .status()?;
    ensure!(status.success(), "cp failed");
    Ok(())
}

/// Returns the largest file in `dir` whose name satisfies `is_match`. Among files of equal size,
/// the last name wins.
fn largest_file(dir: &Path, is_match: impl Fn(&str) -> bool) -> Result<PathBuf> {
    let mut found: Vec<(u64, PathBuf)> = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        if is_match(&entry.file_name().to_string_lossy()) {
            found.push((entry.metadata()?.len(), entry.path()));
        }
    }
    found.sort();
    Ok(found
        .pop()
        .with_context(|| format!("no such file in {}", dir.display()))?
        .1)
}

fn flip_bit(path: &Path, choose_offset: impl Fn(&[u8]) -> usize) -> Result<usize> {
    let mut bytes = std::fs::read(path)?;
    let offset = choose_offset(&bytes);
    bytes[offset] ^= 0x10;
    std::fs::write(path, bytes)?;
    Ok(offset)
}

fn len_without_trailing_zeros(bytes: &[u8]) -> usize {
    bytes.iter().rposition(|&b| b != 0).map_or(0, |at| at + 1)
}

/// Creates the data directory of a killed node, with samples in the database and newer ones only in
/// the WAL.
fn create_data_dir_of_killed_node(dir: &Path, writer: &mut Writer) -> Result<PathBuf> {
    let data = dir.join("data");
    let node = Node::start(&data, NO_CONFIG)?;
    for _ in 0..60 {
        ensure!(
            writer.send_next_write(&node.address)?.status < 300,
            "writes work"
        );
    }
    let (status, log) = node.stop()?;
    ensure!(status.success(), "{}", log.join("\n"));

    let node = Node::start(&data, NO_CONFIG)?;
    for _ in 0..60 {
        ensure!(
            writer.send_next_write(&node.address)?.status < 300,
            "writes work"
        );
    }
    writer.check_stored_samples(&node)?;
    node.kill()?;
    Ok(data)
}

/// The outcome of starting a node on a corrupt data directory.
#[derive(Debug, PartialEq)]
enum StartOutcome {
    /// All acknowledged samples are served.
    Intact,
    /// The node failed to start. The string is its log.
    StartFailed(String),
    /// The node runs, but reads of the corrupt data fail. The string is the error message.
    ReadsFail(String),
}

fn start_node_and_verify_samples(data: &Path, writer: &Writer) -> Result<StartOutcome> {
    let mut node = Node::spawn(data, NO_CONFIG)?;
    let served = node.wait_for_log("ready to serve");
    let Ok(served) = served else {
        let (status, log) = node.wait_for_exit()?;
        let log = log.join("\n");
        ensure!(
            !status.success(),
            "the node exited successfully without serving: {log}"
        );
        ensure!(!log.contains("panicked"), "a panic: {log}");
        return Ok(StartOutcome::StartFailed(log));
    };

    node.address = parse_logged_address(&served)?;
    let checked = writer.check_stored_samples(&node);
    let outcome = match checked {
        Ok(_) => StartOutcome::Intact,
        Err(error) => {
            let text = format!("{error:#}");
            ensure!(
                !text.contains("wrong samples") && !text.contains("two samples"),
                "served corrupt data: {text}"
            );
            StartOutcome::ReadsFail(text)
        }
    };

    let (_, log) = node.stop()?;
    let log = log.join("\n");
    ensure!(!log.contains("panicked"), "a panic: {log}");
    Ok(outcome)
}

fn parse_logged_address(line: &str) -> Result<String> {
    let address = line
        .split("address=")
        .nth(1)
        .context("the line names no address")?;
    Ok(address
        .split_whitespace()
        .next()
        .unwrap_or(address)
        .trim_matches('"')
        .to_owned())
}

/// Runs `isobar tsdb salvage` and returns its exit code and output.
fn run_tsdb_salvage_command(argument: impl AsRef<OsStr>) -> Result<(Option<i32>, String)> {
    let output = Command::new(binary_path())
        .args(["tsdb", "salvage"])
        .arg(argument)
        .output()?;
    let text = [output.stdout, output.stderr].concat();
    Ok((
        output.status.code(),
        String::from_utf8_lossy(&text).into_owned(),
    ))
}

#[test]
fn a_flipped_bit_in_any_file_type_never_causes_wrong_results() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut writer = Writer::new(1, 30);
    let data = dir.path().join("whole");
    std::fs::rename(
        create_data_dir_of_killed_node(dir.path(), &mut writer)?,
        &data,
    )?;

    let middle = |bytes: &[u8]| len_without_trailing_zeros(bytes) / 2;
    let mut outcomes = Vec::new();
    for (kind, subdir, prefix, suffix) in [
        ("identity", "", "NODE", ""),
        ("log", "log", "", ".log"),
        ("table", "db", "", ".sst"),
        ("manifest", "db", "MANIFEST", ""),
        ("current", "db", "CURRENT", ""),
    ] {
        let copied = dir.path().join(kind);
        copy_dir(&data, &copied)?;
        let path = largest_file(&copied.join(subdir), |name| {
            name.starts_with(prefix) && name.ends_with(suffix)
        })?;
        let offset = flip_bit(&path, middle)?;
        let outcome = start_node_and_verify_samples(&copied, &writer)
            .with_context(|| format!("{} byte {offset}", path.display()))?;
        outcomes.push((kind, outcome));
        std::fs::remove_dir_all(&copied)?;
    }

    for (kind, outcome) in &outcomes {
        println!("{kind}: {outcome:?}");
    }
    let detected = outcomes
        .iter()
        .filter(|(_, outcome)| *outcome != StartOutcome::Intact)
        .count();
    assert!(detected >= 3, "the corruption is detected: {outcomes:?}");
    Ok(())
}

#[test]
fn a_torn_last_record_is_truncated_without_an_error() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut writer = Writer::new(1, 30);
    let data = create_data_dir_of_killed_node(dir.path(), &mut writer)?;

    // Simulate an unfinished write: half a record that was never acknowledged.
    let path = largest_file(&data.join("log"), |name| name.ends_with(".log"))?;
    let mut bytes = std::fs::read(&path)?;
    let end = len_without_trailing_zeros(&bytes).next_multiple_of(8);
    let record = bytes
        .windows(4)
        .rposition(|w| w == b"iREC")
        .context("a record")?;
    let half: Vec<u8> = bytes[record..record + 60].to_vec();
    bytes[end..end + 60].copy_from_slice(&half);
    std::fs::write(&path, bytes)?;

    assert_eq!(
        start_node_and_verify_samples(&data, &writer)?,
        StartOutcome::Intact
    );
    Ok(())
}

#[test]
fn salvage_gives_up_corrupt_wal_entries_and_reports_them() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut writer = Writer::new(1, 30);
    let data = create_data_dir_of_killed_node(dir.path(), &mut writer)?;
    let path = largest_file(&data.join("log"), |name| name.ends_with(".log"))?;

    // Corrupt a record body near the end of the WAL, so that the entry is not in the database yet.
    flip_bit(&path, |bytes| {
        let from = len_without_trailing_zeros(bytes) * 3 / 4;
        let record = bytes[from..]
            .windows(4)
            .position(|w| w == b"iREC")
            .unwrap_or(0)
            + from;
        // Find the next record with a body, and flip a bit after its 72-byte header.
        let mut at = record;
        while u32::from_le_bytes([bytes[at + 8], bytes[at + 9], bytes[at + 10], bytes[at + 11]])
            < 64
        {
            at += bytes[at + 4..]
                .windows(4)
                .position(|w| w == b"iREC")
                .unwrap_or(8)
                + 4;
        }
        at + 90
    })?;

    let before = start_node_and_verify_samples(&data, &writer)?;
    assert!(
        matches!(&before, StartOutcome::ReadsFail(text) if text.contains("salvage")),
        "{before:?}"
    );
    let (code, output) = run_tsdb_salvage_command(&data)?;
    ensure!(code == Some(0), "{output}");
    assert!(
        output.contains("shard") && output.contains("discarded"),
        "{output}"
    );
    assert!(
        data.join("log/quarantine").read_dir()?.next().is_some(),
        "the corrupt file is kept"
    );

    let node = Node::start(&data, NO_CONFIG)?;
    let lost = writer
        .check_stored_samples(&node)
        .map(|_| String::new())
        .unwrap_or_else(|error| format!("{error:#}"));
    assert!(
        lost.contains("I1 lost") && !lost.contains("I3 phantom"),
        "{lost}"
    );
    let reply = writer.send_next_write(&node.address)?;
    assert!(reply.status < 300, "{reply:?}");
    node.kill()
}

#[test]
fn a_sole_node_without_its_wal_starts_only_after_a_salvage() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut writer = Writer::new(1, 30);
    let data = create_data_dir_of_killed_node(dir.path(), &mut writer)?;
    std::fs::remove_dir_all(data.join("log"))?;

    // The first attempt must not leave a new WAL that the second one accepts.
    for _ in 0..2 {
        let outcome = start_node_and_verify_samples(&data, &writer)?;
        assert!(
            matches!(&outcome, StartOutcome::StartFailed(log) if log.contains("all segments are missing")),
            "{outcome:?}"
        );
    }
    let (code, output) = run_tsdb_salvage_command(&data)?;
    ensure!(
        code == Some(0) && output.contains("all segments are missing"),
        "{output}"
    );

    let node = Node::start(&data, NO_CONFIG)?;
    let lost = format!("{:?}", writer.check_stored_samples(&node).map(drop));
    assert!(
        lost.contains("I1 lost") && !lost.contains("I3 phantom"),
        "{lost}"
    );
    let reply = writer.send_next_write(&node.address)?;
    assert!(reply.status < 300, "{reply:?}");
    let log = node.kill_and_take_log()?.join("\n");
    ensure!(!log.contains("panicked"), "a panic: {log}");
    Ok(())
}

#[test]
fn salvage_fails_if_the_lost_wal_held_everything() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let data = dir.path().join("data");
    Node::start(&data, NO_CONFIG)?.kill()?;
    // A node that has not flushed yet has nothing in its database.
    std::fs::remove_dir_all(data.join("db"))?;
    std::fs::remove_dir_all(data.join("log"))?;

    let (code, output) = run_tsdb_salvage_command(&data)?;
    ensure!(
        code == Some(1) && output.contains("start the node with an empty directory"),
        "{code:?} {output}"
    );
    Ok(())
}

#[test]
fn salvage_leaves_intact_data_alone_and_creates_no_directory() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut writer = Writer::new(1, 30);
    let data = create_data_dir_of_killed_node(dir.path(), &mut writer)?;
    let (code, output) = run_tsdb_salvage_command(&data)?;
    ensure!(
        code == Some(0) && output == "no corruption found\n",
        "{code:?} {output}"
    );
    ensure!(!data.join("log/quarantine").try_exists()?);
    ensure!(start_node_and_verify_samples(&data, &writer)? == StartOutcome::Intact);

    let missing = dir.path().join("missing");
    let (code, output) = run_tsdb_salvage_command(&missing)?;
    ensure!(
        code == Some(1) && output.contains("is not a data directory"),
        "{code:?} {output}"
    );
    ensure!(!missing.try_exists()?, "a directory was created");
    let (code, output) = run_tsdb_salvage_command("--help")?;
    ensure!(
        code == Some(0) && output.starts_with("Usage: isobar tsdb salvage DIR"),
        "{code:?} {output}"
    );
    ensure!(run_tsdb_salvage_command("--force")?.0 == Some(2));
    Ok(())
}

/// Returns a write request for 250 series with 200 samples each in the second before `now`. The
/// values are incompressible, so that the database has many blocks.
fn incompressible_write_request(name: &str, now: i64) -> Vec<u8> {
    let mut random = Random::new(7);
    let mut batch = Vec::new();
    for instance in 0..250 {
        let mut series = Series::from_labels(&[
            ("__name__", name),
            ("job", "j"),
            ("instance", &instance.to_string()),
        ]);
        for step in 0..200 {
            series = series.with_float(now - now % 1000 - 1000 + step, random.next_u53() as f64);
        }
        batch.push(series);
    }
    encode_remote_write_v2(&batch)
}

/// Stores the metric `m`, corrupts a block of its samples, and returns their time. A start reads the
/// first block of each shard and day, so there is only one of each.
fn create_data_dir_with_corrupt_samples(data: &Path) -> Result<i64> {
    let now = SystemClock::new().now_ms();
    let node = Node::start(data, &[NO_CONFIG, &["--cluster.shards=1"]].concat())?;
    let body = incompressible_write_request("m", now);
    ensure!(send_write_request(&mut node.client(), Version::V2, None, &body)?.status == 204);
    ensure!(node.stop()?.0.success());
    flip_bit(
        &largest_file(&data.join("db"), |name| name.ends_with(".sst"))?,
        |bytes| bytes.len() / 2,
    )?;
    Ok(now)
}

#[test]
fn a_database_that_detects_corruption_rejects_writes_and_reports_it() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let data = dir.path().join("data");
    let now = create_data_dir_with_corrupt_samples(&data)?;

    // Keep writing new SST files until a compaction includes the corrupt file.
    let mut node = Node::start(&data, &[NO_CONFIG, &["--web.enable-admin-api"]].concat())?;
    let mut rounds = 0;
    let reason = node.wait_for_some("the node is not ready", |node| {
        rounds += 1;
        let body = incompressible_write_request(&format!("m{rounds}"), now);
        let write_status = send_write_request(&mut node.client(), Version::V2, None, &body)?.status;
        node.client().fetch_status_and_body(
            "POST",
            "/api/v1/admin/tsdb/clean_tombstones",
            &[],
            &[],
        )?;
        let (status, reason) = node.http_get("/-/ready")?;
        ensure!(
            write_status == 204 || status == 503,
            "{write_status} from a node that is ready"
        );
        Ok((status == 503).then_some(reason))
    })?;
    ensure!(
        reason.contains("database") && reason.contains("LOG"),
        "{reason}"
    );

    let rejection = send_write_request(
        &mut node.client(),
        Version::V2,
        None,
        &incompressible_write_request("late", now),
    )?;
    ensure!(rejection.status == 503, "{rejection:?}");
    let response = node.client().fetch_status_and_body(
        "POST",
        "/api/v1/admin/tsdb/clean_tombstones",
        &[],
        &[],
    )?;
    ensure!(
        response.0 == 503,
        "{}",
        String::from_utf8_lossy(&response.1)
    );
    ensure!(
        node.read_log()
            .iter()
            .any(|line| line.contains("the database has stopped")),
        "the failure is logged"
    );
    let status_output = run_cluster_command(&node, &["status"])?;
    ensure!(
        status_output.contains(":failed") && !status_output.contains(":catching up"),
        "{status_output}"
    );
    node.kill()?;

    let (code, output) = run_tsdb_salvage_command(&data)?;
    ensure!(code == Some(0) && output.contains("discarded"), "{output}");
    let node = Node::start(&data, NO_CONFIG)?;
    for round in 1..rounds {
        let count = node.query_value(
            &format!("sum(count_over_time(m{round}[1h]))"),
            Some(now as f64 / 1e3),
        )?;
        ensure!(
            count == Some(50_000.0),
            "acknowledged, intact samples are kept: {count:?} of m{round}; {output}"
        );
    }
    Ok(())
}

#[test]
fn salvage_skips_unreadable_parts_of_the_database() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let data = dir.path().join("data");
    let now = create_data_dir_with_corrupt_samples(&data)?;

    let count_samples =
        |node: &Node| node.query_value("sum(count_over_time(m[1h]))", Some(now as f64 / 1e3));
    let node = Node::start(&data, NO_CONFIG)?;
    ensure!(
        count_samples(&node).is_err(),
        "the query needs the corrupt block"
    );
    node.kill()?;

    let (code, output) = run_tsdb_salvage_command(&data)?;
    ensure!(
        code == Some(0) && output.contains("unreadable and discarded: pages"),
        "{code:?} {output}"
    );
    ensure!(output.contains("the old database is kept in"), "{output}");

    let node = Node::start(&data, NO_CONFIG)?;
    let remaining = count_samples(&node)?.unwrap_or_default();
    ensure!(
        remaining > 25_000.0 && remaining < 50_000.0,
        "{remaining} of 50,000 samples are left"
    );
    ensure!(
        run_tsdb_salvage_command(&data)?.0 == Some(1),
        "the directory is in use"
    );
    ensure!(node.stop()?.0.success());
    ensure!(run_tsdb_salvage_command(&data)?.1 == "no corruption found\n");
    Ok(())
}
