//! Tests on a real file system that entries that the WAL acknowledged before a power cut survive it
//! (invariant I1 of `docs/internals/faults.md`).
//!
//! A child process writes and prints each acknowledgement, the power is cut while it writes, and
//! the WAL is reopened on the disk as the cut left it. The same run without the fsync must lose
//! data, or the harness proves nothing.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use model::seam::SystemClock;
use prometheus_client::registry::Registry;
use testkit::has_test_prerequisites;
use testkit::power::{self, Disk};

use super::{DiskFiles, GroupId, LogConfig, LogEntry, LogError, LogId, SeededBug, Vote, Wal};

/// The environment variable with the directory that the child process writes to. Unset in a normal
/// test run.
const DIR_ENV: &str = "POWER_CUT_DIR";
/// The environment variable that selects the seeded bug of the child's WAL.
const BUG_ENV: &str = "POWER_CUT_BUG";

fn open_wal(dir: &Path, bug: Option<SeededBug>) -> Result<Arc<Wal>> {
    let files = Arc::new(DiskFiles::new(&dir.join("log"))?);
    let config = LogConfig {
        segment_bytes: 1 << 20,
        seeded_bug: bug,
        ..LogConfig::default()
    };
    Ok(Wal::open(
        files,
        config,
        Arc::new(SystemClock::new()),
        &mut Registry::default(),
    )?)
}

fn deterministic_log_entry(group: u64, index: u64) -> LogEntry {
    let bytes: Vec<u8> = (0..900_u64)
        .map(|i| ((i * 13 + index * 7 + group) % 251) as u8 + 1)
        .collect();
    LogEntry {
        id: LogId { term: 1, index },
        tag: 1,
        bytes: bytes.into(),
    }
}

/// Runs as the child process of the power cut tests: writes to the WAL until the disk fails. Does
/// nothing in a normal test run.
#[test]
#[allow(
    clippy::disallowed_methods,
    reason = "the parent configures its child through the environment"
)]
fn writer_process() -> Result<()> {
    let Ok(dir) = std::env::var(DIR_ENV) else {
        return Ok(());
    };
    let bug = match std::env::var(BUG_ENV).as_deref() {
        Ok("append") => Some(SeededBug::UnsyncedAppend),
        Ok("vote") => Some(SeededBug::UnsyncedVote),
        _ => None,
    };

    let wal = open_wal(Path::new(&dir), bug)?;
    // With a deliberately injected missing fsync, write only the kind of record that it affects
    // (votes or entries). A synced write of the other kind would also persist the unsynced records
    // and hide the bug.
    let votes_only = bug == Some(SeededBug::UnsyncedVote);
    let entries_only = bug == Some(SeededBug::UnsyncedAppend);

    std::thread::scope(|scope| {
        for group in 1..4 {
            let log = &wal;
            scope.spawn(move || {
                for index in 0.. {
                    if votes_only || !entries_only && index % 10 == 0 {
                        let vote = Vote {
                            term: index + 1,
                            voted_for: group,
                            committed: true,
                        };
                        if log.save_vote_blocking(GroupId(group), vote).is_err() {
                            return;
                        }
                        println!("\nvoted {group} {}", index + 1);
                    }
                    if votes_only {
                        continue;
                    }
                    match log.append_blocking(
                        GroupId(group),
                        vec![deterministic_log_entry(group, index)],
                    ) {
                        Ok(()) => println!("\nacked {group} {index}"),
                        Err(LogError::Failed { .. }) => return,
                        Err(error) => panic!("{error}"),
                    }
                }
            });
        }
    });
    Ok(())
}

/// A child process that is killed on drop.
struct WriterProcess(Child);

impl Drop for WriterProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The last acknowledged entry index and vote term of each group.
#[derive(Debug, Default)]
struct Acked {
    entries: BTreeMap<u64, u64>,
    votes: BTreeMap<u64, u64>,
}

/// Writes to a WAL with the deliberately injected bug `bug`, cuts the power after `cut_after`
/// acknowledgements, and describes the acknowledged writes that were lost.
fn writes_lost_in_power_cut(bug: &str, cut_after: usize) -> Result<Vec<String>> {
    let mut disk = Disk::new(96)?;
    let mut child = Command::new(std::env::current_exe()?)
        .args([
            "--exact",
            "log::power_cut_test::writer_process",
            "--nocapture",
            "--test-threads=1",
        ])
        .env(DIR_ENV, disk.mount_point())
        .env(BUG_ENV, bug)
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()?;
    let output = child.stdout.take().context("standard output is piped")?;
    let writer = WriterProcess(child);

    let mut acked = Acked::default();
    let mut ack_count = 0;
    for line in BufReader::new(output).lines() {
        let line = line?;
        let words: Vec<&str> = line.split(' ').collect();
        match words.as_slice() {
            ["acked", group, index] => {
                acked.entries.insert(group.parse()?, index.parse()?);
                ack_count += 1;
            }
            ["voted", group, term] => {
                acked.votes.insert(group.parse()?, term.parse()?);
                ack_count += 1;
            }
            _ => continue,
        }
        if ack_count == cut_after {
            ack_count += 1;
            disk.cut_power(writer.0.id())?;
        }
    }

    drop(writer);
    disk.remount()?;
    let wal = open_wal(&disk.mount_point(), None)?;

    let mut lost = Vec::new();
    for (&group, &last) in &acked.entries {
        let first_bad = match wal.read_entries(GroupId(group), 0, last + 1, usize::MAX) {
            Ok(found) => (0..=last).find(|&index| {
                found.get(index as usize) != Some(&deterministic_log_entry(group, index))
            }),
            Err(error) => bail!("group {group}: {error}"),
        };
        lost.extend(
            first_bad.map(|index| format!("group {group}: entry {index} of {last} acknowledged")),
        );
    }
    for (&group, &term) in &acked.votes {
        let vote = wal
            .group_state(GroupId(group))?
            .vote
            .map_or(0, |vote| vote.term);
        if vote < term {
            lost.push(format!(
                "group {group}: voted in term {term}, after the cut in {vote}"
            ));
        }
    }

    assert!(
        ack_count > cut_after,
        "the power was cut after {cut_after} acknowledgements, {ack_count} were seen"
    );
    Ok(lost)
}

#[test]
fn acknowledged_entries_and_votes_survive_a_power_cut() -> Result<()> {
    if !has_test_prerequisites("root", power::missing_loop_mount_prerequisite()) {
        return Ok(());
    }
    for cut_after in [1, 7, 50, 130, 400] {
        assert_eq!(
            writes_lost_in_power_cut("", cut_after)?,
            Vec::<String>::new(),
            "cut after {cut_after}"
        );
    }
    Ok(())
}

#[test]
fn a_wal_without_fsync_loses_writes_in_a_power_cut() -> Result<()> {
    if !has_test_prerequisites("root", power::missing_loop_mount_prerequisite()) {
        return Ok(());
    }
    // Unsynced data may reach the disk by chance, so the power is cut at several points. At least
    // one cut must show the loss.
    for (bug, expected_text) in [("append", "acknowledged"), ("vote", "voted")] {
        let mut lost = Vec::new();
        for cut_after in [40, 77, 100, 163, 250, 300, 333, 401] {
            lost.extend(writes_lost_in_power_cut(bug, cut_after)?);
        }
        assert!(
            lost.iter().any(|l| l.contains(expected_text)),
            "an unsynced {bug} must lose data: {lost:?}"
        );
        println!("unsynced {bug}: {lost:?}");
    }
    Ok(())
}

#[test]
fn a_disk_is_restored_while_mounted_in_another_namespace() -> Result<()> {
    if !has_test_prerequisites("root", power::missing_loop_mount_prerequisite()) {
        return Ok(());
    }

    let mut disk = Disk::new(8)?;
    // The child process keeps a second mount namespace alive, and exits when its stdin is closed.
    let mut namespace_holder = Command::new("unshare")
        .args(["--mount", "sh", "-c", "echo && exec cat"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    let bytes_read = BufReader::new(
        namespace_holder
            .stdout
            .take()
            .context("the child's stdout")?,
    )
    .read_line(&mut String::new())?;
    assert_eq!(bytes_read, 1, "the namespace was created");

    disk.force_read_only()?;
    disk.remount()?;
    std::fs::write(disk.mount_point().join("after"), "x")?;
    namespace_holder.wait()?;
    Ok(())
}
