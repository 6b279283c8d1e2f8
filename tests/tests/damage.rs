//! I17: torn and corrupt files. A torn tail is truncated; anything else causes a precise error, for one shard
//! or at startup, and never a wrong result or a panic. The salvage command makes a corrupt WAL usable and
//! reports the losses.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use tests::cluster::command;
use tests::node::{Node, binary};
use tests::oracle::Writer;
use tests::remote_write::{Series, Version, body_v2, send};

const QUIET: &[&str] = &["--config.file=/dev/null"];

fn copy(from: &Path, to: &Path) -> Result<()> {
    let status = Command::new("cp").arg("-a").arg("--sparse=always").arg(from).arg(to).status()?;
    ensure!(status.success(), "cp failed");
    Ok(())
}

/// The newest file in `folder` whose name satisfies `pick`, with the most bytes that are not zero among its like.
fn file(folder: &Path, pick: impl Fn(&str) -> bool) -> Result<PathBuf> {
    let mut found: Vec<(u64, PathBuf)> = Vec::new();
    for entry in std::fs::read_dir(folder)? {
        let entry = entry?;
        if pick(&entry.file_name().to_string_lossy()) {
            found.push((entry.metadata()?.len(), entry.path()));
        }
    }
    found.sort();
    Ok(found.pop().with_context(|| format!("no such file in {}", folder.display()))?.1)
}

fn flip(path: &Path, at: impl Fn(&[u8]) -> usize) -> Result<usize> {
    let mut bytes = std::fs::read(path)?;
    let at = at(&bytes);
    bytes[at] ^= 0x10;
    std::fs::write(path, bytes)?;
    Ok(at)
}

fn used(bytes: &[u8]) -> usize {
    bytes.iter().rposition(|&b| b != 0).map_or(0, |at| at + 1)
}

/// A folder with data in the database and, above it, in the log; the node was killed.
fn folder_with_data(folder: &Path, writer: &mut Writer) -> Result<PathBuf> {
    let data = folder.join("data");
    let node = Node::start(&data, QUIET)?;
    for _ in 0..60 {
        ensure!(writer.send(&node.address)?.status < 300, "writes work");
    }
    let (status, log) = node.stop()?;
    ensure!(status.success(), "{}", log.join("\n"));
    let node = Node::start(&data, QUIET)?;
    for _ in 0..60 {
        ensure!(writer.send(&node.address)?.status < 300, "writes work");
    }
    writer.check(&node)?;
    node.kill()?;
    Ok(data)
}

/// What a start on a damaged folder led to.
#[derive(Debug, PartialEq)]
enum Outcome {
    /// Everything acknowledged is served.
    Whole,
    /// The start was refused, with this line.
    Refused(String),
    /// It runs, and answers reads of the damaged part with an error.
    Withheld(String),
}

fn outcome(data: &Path, writer: &Writer) -> Result<Outcome> {
    let mut node = Node::spawn(data, QUIET)?;
    let served = node.wait_for("ready to serve");
    let Ok(served) = served else {
        let (status, _) = node.wait()?;
        let log = node.log.join("\n");
        ensure!(!status.success(), "it ended well without serving: {log}");
        ensure!(!log.contains("panicked"), "a panic: {log}");
        return Ok(Outcome::Refused(log));
    };
    node.address = address(&served)?;
    let checked = writer.check(&node);
    let outcome = match checked {
        Ok(_) => Outcome::Whole,
        Err(error) => {
            let text = format!("{error:#}");
            ensure!(
                !text.contains("wrong samples") && !text.contains("two samples"),
                "served damage: {text}"
            );
            Outcome::Withheld(text)
        }
    };
    let (_, log) = node.stop()?;
    let log = log.join("\n");
    ensure!(!log.contains("panicked"), "a panic: {log}");
    Ok(outcome)
}

fn address(line: &str) -> Result<String> {
    let address = line.split("address=").nth(1).context("the line names no address")?;
    Ok(address.split_whitespace().next().unwrap_or(address).trim_matches('"').to_owned())
}

/// Runs `isobar tsdb salvage`; gives its exit code and what it wrote.
fn salvage(what: impl AsRef<OsStr>) -> Result<(Option<i32>, String)> {
    let output = Command::new(binary()).args(["tsdb", "salvage"]).arg(what).output()?;
    let told = [output.stdout, output.stderr].concat();
    Ok((output.status.code(), String::from_utf8_lossy(&told).into_owned()))
}

#[test]
fn one_flipped_bit_in_each_kind_of_file_is_never_served() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut writer = Writer::new(1, 30);
    let data = folder.path().join("whole");
    std::fs::rename(folder_with_data(folder.path(), &mut writer)?, &data)?;
    let middle = |bytes: &[u8]| used(bytes) / 2;
    let mut seen = Vec::new();
    for (kind, part, prefix, suffix) in [
        ("identity", "", "NODE", ""),
        ("log", "log", "", ".log"),
        ("table", "db", "", ".sst"),
        ("manifest", "db", "MANIFEST", ""),
        ("current", "db", "CURRENT", ""),
    ] {
        let copied = folder.path().join(kind);
        copy(&data, &copied)?;
        let path = file(&copied.join(part), |name| name.starts_with(prefix) && name.ends_with(suffix))?;
        let at = flip(&path, middle)?;
        let outcome = outcome(&copied, &writer).with_context(|| format!("{} byte {at}", path.display()))?;
        seen.push((kind, outcome));
        std::fs::remove_dir_all(&copied)?;
    }
    for (kind, outcome) in &seen {
        println!("{kind}: {outcome:?}");
    }
    let refused = seen.iter().filter(|(_, outcome)| *outcome != Outcome::Whole).count();
    assert!(refused >= 3, "the damage was noticed: {seen:?}");
    Ok(())
}

#[test]
fn a_torn_last_record_is_cut_quietly() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut writer = Writer::new(1, 30);
    let data = folder_with_data(folder.path(), &mut writer)?;
    // What a write that did not finish leaves: half a record that nobody was told of.
    let path = file(&data.join("log"), |name| name.ends_with(".log"))?;
    let mut bytes = std::fs::read(&path)?;
    let end = used(&bytes).next_multiple_of(8);
    let record = bytes.windows(4).rposition(|w| w == b"iREC").context("a record")?;
    let half: Vec<u8> = bytes[record..record + 60].to_vec();
    bytes[end..end + 60].copy_from_slice(&half);
    std::fs::write(&path, bytes)?;
    assert_eq!(outcome(&data, &writer)?, Outcome::Whole);
    Ok(())
}

#[test]
fn salvage_gives_up_what_is_damaged_and_tells() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut writer = Writer::new(1, 30);
    let data = folder_with_data(folder.path(), &mut writer)?;
    let path = file(&data.join("log"), |name| name.ends_with(".log"))?;
    // A body in the last third: of an entry that the database does not have.
    flip(&path, |bytes| {
        let from = used(bytes) * 3 / 4;
        let record = bytes[from..].windows(4).position(|w| w == b"iREC").unwrap_or(0) + from;
        // Past the header of 72 bytes, in the body of whichever record has one.
        let mut at = record;
        while u32::from_le_bytes([bytes[at + 8], bytes[at + 9], bytes[at + 10], bytes[at + 11]]) < 64 {
            at += bytes[at + 4..].windows(4).position(|w| w == b"iREC").unwrap_or(8) + 4;
        }
        at + 90
    })?;
    let before = outcome(&data, &writer)?;
    assert!(matches!(&before, Outcome::Withheld(text) if text.contains("salvage")), "{before:?}");
    let (code, told) = salvage(&data)?;
    ensure!(code == Some(0), "{told}");
    assert!(told.contains("shard") && told.contains("discarded"), "{told}");
    assert!(data.join("log/quarantine").read_dir()?.next().is_some(), "the damaged file is kept");
    let node = Node::start(&data, QUIET)?;
    let lost = writer.check(&node).map(|_| String::new()).unwrap_or_else(|error| format!("{error:#}"));
    assert!(lost.contains("I1 lost") && !lost.contains("I3 phantom"), "{lost}");
    let reply = writer.send(&node.address)?;
    assert!(reply.status < 300, "{reply:?}");
    node.kill()
}

#[test]
fn salvage_leaves_what_is_sound_and_makes_no_folder() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut writer = Writer::new(1, 30);
    let data = folder_with_data(folder.path(), &mut writer)?;
    let (code, told) = salvage(&data)?;
    ensure!(code == Some(0) && told == "no corruption found\n", "{code:?} {told}");
    ensure!(!data.join("log/quarantine").try_exists()?);
    ensure!(outcome(&data, &writer)? == Outcome::Whole);

    let missing = folder.path().join("missing");
    let (code, told) = salvage(&missing)?;
    ensure!(code == Some(1) && told.contains("is not a data directory"), "{code:?} {told}");
    ensure!(!missing.try_exists()?, "a folder was made");
    let (code, told) = salvage("--help")?;
    ensure!(code == Some(0) && told.starts_with("Usage: isobar tsdb salvage DIR"), "{code:?} {told}");
    ensure!(salvage("--force")?.0 == Some(2));
    Ok(())
}

/// Samples of 250 series whose values do not compress, so that the database has many blocks: 200 each, up to `now`.
fn noise(name: &str, now: i64) -> Vec<u8> {
    let mut state = 7u64;
    let mut all = Vec::new();
    for instance in 0..250 {
        let mut series = Series::of(&[("__name__", name), ("job", "j"), ("instance", &instance.to_string())]);
        for step in 0..200 {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            series = series.float(now - 3_000_000 + step * 15_000, (state >> 11) as f64);
        }
        all.push(series);
    }
    body_v2(&all)
}

#[test]
fn a_database_that_meets_damage_takes_nothing_more_and_says_so() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let data = folder.path().join("data");
    let now = SystemClock::new().now_ms();
    let node = Node::start(&data, QUIET)?;
    ensure!(send(&mut node.client(), Version::V2, None, &noise("m", now))?.status == 204);
    ensure!(node.stop()?.0.success());
    flip(&file(&data.join("db"), |name| name.ends_with(".sst"))?, |bytes| bytes.len() / 2)?;

    // Files pile up until they are merged, with the damaged one.
    let mut node = Node::start(&data, &[QUIET, &["--web.enable-admin-api"]].concat())?;
    let mut rounds = 0;
    let why = node.eventually(Duration::from_secs(60), "the node is not ready", |node| {
        rounds += 1;
        let body = noise(&format!("m{rounds}"), now);
        let wrote = send(&mut node.client(), Version::V2, None, &body)?.status;
        node.client().request("POST", "/api/v1/admin/tsdb/clean_tombstones", &[], &[])?;
        let (status, why) = node.get("/-/ready")?;
        ensure!(wrote == 204 || status == 503, "{wrote} of a node that is ready");
        Ok((status == 503).then_some(why))
    })?;
    ensure!(why.contains("database") && why.contains("LOG"), "{why}");
    let refused = send(&mut node.client(), Version::V2, None, &noise("late", now))?;
    ensure!(refused.status == 503, "{refused:?}");
    let answer = node.client().request("POST", "/api/v1/admin/tsdb/clean_tombstones", &[], &[])?;
    ensure!(answer.0 == 503, "{}", String::from_utf8_lossy(&answer.1));
    ensure!(node.log().iter().any(|line| line.contains("the database has stopped")), "the log says so");
    let drawn = command(&node, &["status"])?;
    ensure!(drawn.contains(":failed") && !drawn.contains(":catching up"), "{drawn}");
    node.kill()?;

    let (code, told) = salvage(&data)?;
    ensure!(code == Some(0) && told.contains("discarded"), "{told}");
    let node = Node::start(&data, QUIET)?;
    for round in 1..rounds {
        let count = node.value(&format!("sum(count_over_time(m{round}[1h]))"), Some(now as f64 / 1e3))?;
        ensure!(
            count == Some(50_000.0),
            "what was acknowledged and whole is there: {count:?} of m{round}; {told}"
        );
    }
    Ok(())
}

#[test]
fn salvage_skips_what_cannot_be_read_of_the_database() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let data = folder.path().join("data");
    let node = Node::start(&data, QUIET)?;
    let now = SystemClock::new().now_ms();
    ensure!(send(&mut node.client(), Version::V2, None, &noise("m", now))?.status == 204);
    ensure!(node.stop()?.0.success());
    flip(&file(&data.join("db"), |name| name.ends_with(".sst"))?, |bytes| bytes.len() / 2)?;

    let count = |node: &Node| node.value("sum(count_over_time(m[1h]))", Some(now as f64 / 1e3));
    let node = Node::start(&data, QUIET)?;
    ensure!(count(&node).is_err(), "the damaged block is needed");
    node.kill()?;
    let (code, told) = salvage(&data)?;
    ensure!(code == Some(0) && told.contains("unreadable and discarded: pages"), "{code:?} {told}");
    ensure!(told.contains("the old database is kept in"), "{told}");
    let node = Node::start(&data, QUIET)?;
    let left = count(&node)?.unwrap_or_default();
    ensure!(left > 25_000.0 && left < 50_000.0, "{left} of 50,000 samples are left");
    ensure!(salvage(&data)?.0 == Some(1), "the folder is in use");
    ensure!(node.stop()?.0.success());
    ensure!(salvage(&data)?.1 == "no corruption found\n");
    Ok(())
}
