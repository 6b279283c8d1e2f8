//! Tests of the WAL's guarantees on in-memory files: order, replay, committed and purged indexes,
//! segment deletion, corruption confined to its group, and I/O failures that stop the WAL
//! permanently.

use std::sync::Arc;

use bytes::Bytes;
use model::seam::fake::ManualClock;
use prometheus_client::registry::Registry;

use super::*;

const G1: GroupId = GroupId(1);
const G2: GroupId = GroupId(2);

pub(super) fn small_wal_config() -> LogConfig {
    LogConfig {
        segment_bytes: 64 << 10,
        cache_bytes: 4 << 10,
        batch_bytes: 16 << 10,
        ..LogConfig::default()
    }
}

pub(super) fn open_wal_with_config(
    files: &FaultyFiles,
    config: LogConfig,
) -> Result<Arc<Wal>, LogError> {
    Wal::open(
        Arc::new(files.clone()),
        config,
        Arc::new(ManualClock::default()),
        &mut Registry::default(),
    )
}

pub(super) fn open_test_wal(files: &FaultyFiles) -> Arc<Wal> {
    open_wal_with_config(files, small_wal_config()).expect("opens")
}

pub(super) fn test_entry(term: u64, index: u64, size: usize) -> LogEntry {
    let bytes: Vec<u8> = (0..size as u64)
        .map(|i| ((i * 31 + index * 7 + term * 3) % 251) as u8 + 1)
        .collect();
    LogEntry {
        id: LogId { term, index },
        tag: 1,
        bytes: Bytes::from(bytes),
    }
}

fn append_entries(log: &Wal, group: GroupId, range: std::ops::Range<u64>, size: usize) {
    for index in range {
        log.append_blocking(group, vec![test_entry(1, index, size)])
            .expect("appends");
    }
}

/// Renders the log as text, with one line per group.
pub(super) fn format_wal_state_per_raft_group(log: &Wal) -> String {
    let mut out = String::new();
    let id =
        |id: Option<LogId>| id.map_or("-".to_owned(), |id| format!("{}.{}", id.term, id.index));
    for (group, state, corruption) in log.list_raft_groups() {
        let vote = state.vote.map_or("-".into(), |v| {
            format!(
                "{}:{}{}",
                v.term,
                v.voted_for,
                if v.committed { "!" } else { "" }
            )
        });

        let first = state.purged.map_or(0, |p| p.index + 1);
        let (first, entries) = match log.read_entries(group, first, u64::MAX, usize::MAX) {
            Ok(entries) => {
                for e in &entries {
                    assert_eq!(
                        *e,
                        test_entry(e.id.term, e.id.index, e.bytes.len()),
                        "bytes of {group} {:?}",
                        e.id
                    );
                }
                let first = entries
                    .first()
                    .map_or("-".into(), |e| e.id.index.to_string());
                (first, entries.len().to_string())
            }
            Err(error) => ("?".into(), error.to_string()),
        };

        let corruption = corruption.map_or(String::new(), |d| format!(" DAMAGED {d}"));
        out += &format!(
            "{group}: vote {vote} purged {} committed {} last {} first {first} entries {entries}{corruption}\n",
            id(state.purged),
            id(state.committed),
            id(state.last),
        );
    }
    out
}

fn assert_wal_state_per_raft_group(log: &Wal, expected: &str) {
    let expected: String = expected
        .lines()
        .map(str::trim)
        .filter(|l| !l.is_empty())
        .map(|l| format!("{l}\n"))
        .collect();
    assert_eq!(format_wal_state_per_raft_group(log), expected);
}

fn segment_names(files: &FaultyFiles) -> Vec<String> {
    let mut names = files.list_names().expect("lists");
    names.sort();
    names
}

#[test]
fn wal_records_are_read_back_after_close_and_crash() {
    let files = FaultyFiles::new();
    let log = open_test_wal(&files);
    log.save_vote_blocking(
        G1,
        Vote {
            term: 1,
            voted_for: 7,
            committed: false,
        },
    )
    .expect("votes");
    log.save_vote_blocking(
        G1,
        Vote {
            term: 1,
            voted_for: 7,
            committed: true,
        },
    )
    .expect("votes");
    append_entries(&log, G1, 0..5, 100);
    append_entries(&log, G2, 0..3, 0);
    log.save_commit_index(G1, LogId { term: 1, index: 4 })
        .expect("records the commit mark");
    log.append_blocking(G1, vec![test_entry(2, 3, 10), test_entry(2, 4, 11)])
        .expect("overwrites");
    log.purge_blocking(G2, LogId { term: 1, index: 1 })
        .expect("purges");

    let expected = "1: vote 1:7! purged - committed 1.2 last 2.4 first 0 entries 5
                  2: vote - purged 1.1 committed - last 1.2 first 2 entries 1";
    assert_wal_state_per_raft_group(&log, expected);

    log.close().expect("closes");
    assert!(matches!(
        log.purge_blocking(G2, LogId { term: 1, index: 2 }),
        Err(LogError::Closed)
    ));
    let log = open_test_wal(&files);
    assert_wal_state_per_raft_group(&log, expected);
    log.stop_without_flushing();
    assert_wal_state_per_raft_group(&open_test_wal(&files.simulate_process_kill()), expected);
}

#[test]
fn wal_append_that_skips_a_log_index_is_rejected() {
    let log = open_test_wal(&FaultyFiles::new());
    append_entries(&log, G1, 0..3, 10);
    assert!(matches!(
        log.append_blocking(G1, vec![test_entry(1, 4, 1)]),
        Err(LogError::Hole {
            index: 4,
            last: Some(2),
            ..
        })
    ));
    assert!(matches!(
        log.append_blocking(G1, vec![test_entry(1, 3, 1), test_entry(1, 5, 1)]),
        Err(LogError::Hole { index: 5, .. })
    ));
    append_entries(&log, G1, 3..4, 10);
}

#[test]
fn truncation_and_group_removal_survive_a_restart() {
    let files = FaultyFiles::new();
    let log = open_test_wal(&files);
    append_entries(&log, G1, 0..10, 50);
    append_entries(&log, G2, 0..2, 50);

    log.wait_for_flush(|f| log.truncate(G1, 4, f))
        .expect("truncates");
    log.wait_for_flush(|f| log.remove_group(G2, f))
        .expect("removes the group");
    let expected = "1: vote - purged - committed - last 1.3 first 0 entries 4";
    assert_wal_state_per_raft_group(&log, expected);

    log.close().expect("closes");
    let log = open_test_wal(&files);
    assert_wal_state_per_raft_group(&log, expected);

    append_entries(&log, G1, 4..6, 50);
    log.wait_for_flush(|f| log.truncate(G1, 0, f))
        .expect("truncates");
    drop(log);
    assert_wal_state_per_raft_group(
        &open_test_wal(&files),
        "1: vote - purged - committed - last - first - entries 0",
    );
}

#[test]
fn purged_wal_segments_are_deleted_and_raft_group_state_is_kept() {
    let files = FaultyFiles::new();
    let log = open_test_wal(&files);
    log.save_vote_blocking(
        G2,
        Vote {
            term: 3,
            voted_for: 9,
            committed: true,
        },
    )
    .expect("votes");
    append_entries(&log, G2, 0..1, 10);
    append_entries(&log, G1, 0..100, 4000);

    let n_segments = segment_names(&files).len();
    assert!(n_segments > 5, "rolled: {n_segments}");
    let retention = log.segments_retained_per_raft_group();
    assert_eq!((retention[0].group, retention[0].first), (G1, 0));

    log.purge_blocking(G1, LogId { term: 1, index: 90 })
        .expect("purges");
    assert_eq!(
        segment_names(&files).len(),
        n_segments,
        "group 2 still holds the first segment"
    );
    log.purge_blocking(G2, LogId { term: 1, index: 0 })
        .expect("purges");
    // The WAL's background thread deletes segments only after it has reported the purge as
    // complete, so write one more record to wait for the deletion.
    log.save_vote_blocking(
        G1,
        Vote {
            term: 4,
            voted_for: 1,
            committed: false,
        },
    )
    .expect("votes");
    assert!(
        segment_names(&files).len() < 4,
        "{:?}",
        segment_names(&files)
    );

    let expected = "1: vote 4:1 purged 1.90 committed - last 1.99 first 91 entries 9
                  2: vote 3:9! purged 1.0 committed - last 1.0 first - entries 0";
    assert_wal_state_per_raft_group(&log, expected);
    log.stop_without_flushing();
    let log = open_test_wal(&files.simulate_process_kill());
    assert_wal_state_per_raft_group(&log, expected);
    append_entries(&log, G2, 1..2, 10);
}

#[test]
fn concurrent_wal_appends_share_fsyncs() {
    let files = FaultyFiles::new();
    let log = open_test_wal(&files);
    let before = files.sync_count();

    let (sender, receiver) = std::sync::mpsc::channel();
    for group in 0..50 {
        for index in 0..4 {
            let sender = sender.clone();
            log.append(
                GroupId(group),
                vec![test_entry(1, index, 20)],
                Box::new(move |r| {
                    let _ = sender.send(r);
                }),
            )
            .expect("queues");
        }
    }

    for _ in 0..200 {
        receiver
            .recv()
            .expect("the callback runs")
            .expect("flushed");
    }
    assert!(
        files.sync_count() - before < 100,
        "{} syncs for 200 appends",
        files.sync_count() - before
    );
}

#[test]
fn failed_fsync_stops_the_wal_permanently() {
    let files = FaultyFiles::new();
    let log = open_test_wal(&files);
    append_entries(&log, G1, 0..3, 10);

    files.inject_fault(Fault::Sync(0));
    let error = log
        .append_blocking(G1, vec![test_entry(1, 3, 10)])
        .expect_err("must fail");
    assert!(
        error.to_string().contains("permanently stopped") && error.to_string().contains("fsync"),
        "{error}"
    );
    assert_eq!(files.triggered_faults().0, 1, "the fault happened");
    assert!(matches!(
        log.append_blocking(G2, vec![test_entry(1, 0, 10)]),
        Err(LogError::Failed { .. })
    ));
    assert!(matches!(
        log.save_vote_blocking(G1, Vote::default()),
        Err(LogError::Failed { .. })
    ));
    assert!(log.fatal_error().is_some() && log.close().is_err());

    // The page cache still shows the data that the failed fsync dropped. The next start must not
    // trust it.
    let cut = files
        .simulate_process_kill()
        .simulate_power_cut(1, |_| false);
    assert_wal_state_per_raft_group(
        &open_test_wal(&cut),
        "1: vote - purged - committed - last 1.2 first 0 entries 3",
    );

    // After a failed fsync, a restarted process may still read the unsynced entries from the page
    // cache. It makes them durable before relying on them, so they survive a later power cut.
    let restarted = files.simulate_process_kill();
    drop(open_test_wal(&restarted));
    assert_wal_state_per_raft_group(
        &open_test_wal(&restarted.simulate_power_cut(1, |_| false)),
        "1: vote - purged - committed - last 1.3 first 0 entries 4",
    );
}

#[test]
fn failed_write_stops_the_wal_permanently() {
    let files = FaultyFiles::new();
    let log = open_test_wal(&files);
    files.inject_fault(Fault::Write(0));
    log.append_blocking(G1, vec![test_entry(1, 0, 10)])
        .expect_err("must fail");
    assert_eq!(files.triggered_faults().1, 1, "the fault happened");
    assert!(matches!(
        log.append_blocking(G1, vec![test_entry(1, 0, 10)]),
        Err(LogError::Failed { .. })
    ));
}

#[test]
fn wal_uses_preallocated_space_and_restarts_on_a_full_disk() {
    let files = FaultyFiles::new();
    let log = open_test_wal(&files);
    files.inject_fault(Fault::Full);
    let mut index = 0;
    while log.available_bytes() > 8 << 10 {
        append_entries(&log, G1, index..index + 1, 2000);
        index += 1;
    }

    assert!(files.triggered_faults().2 > 0, "the fault happened");
    log.save_vote_blocking(
        G1,
        Vote {
            term: 2,
            voted_for: 1,
            committed: true,
        },
    )
    .expect("votes still work");

    log.stop_without_flushing();
    let files = files.simulate_process_kill();
    files.inject_fault(Fault::Full);
    let log = open_test_wal(&files);
    assert_eq!(
        log.group_state(G1).expect("intact").last,
        Some(LogId {
            term: 1,
            index: index - 1
        })
    );
    files.clear_faults();
    append_entries(&log, G1, index..index + 40, 2000);
}

/// A bit flipped anywhere in the written part of a segment is either corrected or fails one group.
/// It never causes wrong data or a panic.
#[test]
fn one_flipped_bit_in_the_wal_affects_at_most_one_raft_group() {
    let files = FaultyFiles::new();
    let log = open_test_wal(&files);
    log.save_vote_blocking(
        G2,
        Vote {
            term: 1,
            voted_for: 2,
            committed: true,
        },
    )
    .expect("votes");
    for index in 0..12 {
        append_entries(&log, G1, index..index + 1, 90);
        append_entries(&log, G2, index..index + 1, 70);
    }
    let intact_state = format_wal_state_per_raft_group(&log);
    log.close().expect("closes");

    let name = segment_names(&files)[0].clone();
    let mut used = 0;
    files.corrupt_file(&name, |bytes| {
        used = bytes.iter().rposition(|&b| b != 0).expect("used") + 1
    });

    let mut repaired = 0;
    let mut rejected = 0;
    for offset in (0..used).step_by(3) {
        let files = files.independent_copy();
        files.corrupt_file(&name, |bytes| bytes[offset] ^= 1 << (offset % 8));
        let log = open_test_wal(&files);

        let corrupt_groups: Vec<_> = log
            .list_raft_groups()
            .into_iter()
            .filter(|(_, _, corruption)| corruption.is_some())
            .collect();
        assert!(
            corrupt_groups.len() <= 1,
            "byte {offset}: {}",
            format_wal_state_per_raft_group(&log)
        );
        let Some((affected, _, error)) = corrupt_groups.into_iter().next() else {
            assert_eq!(
                format_wal_state_per_raft_group(&log),
                intact_state,
                "byte {offset}"
            );
            repaired += 1;
            continue;
        };

        rejected += 1;
        let text = error.expect("corrupt").to_string();
        assert!(
            text.contains("0000000000000001.log at "),
            "names the location: {text}"
        );
        assert!(
            log.append_blocking(affected, vec![test_entry(1, 12, 1)])
                .is_err()
                && log.group_state(affected).is_err()
        );
        let other = if affected == G1 { G2 } else { G1 };
        log.append_blocking(other, vec![test_entry(1, 12, 5)])
            .expect("the other group still works");

        // Purging the corrupt entries makes the Raft group's log usable again. That loses nothing
        // if they were already applied and flushed to storage.
        log.purge_blocking(affected, LogId { term: 1, index: 11 })
            .expect("purges");
        log.append_blocking(affected, vec![test_entry(1, 12, 5)])
            .expect("repaired");
    }
    assert!(
        repaired > 50 && rejected > 200,
        "{repaired} repaired, {rejected} rejected"
    );
}

#[test]
fn wal_salvage_keeps_the_entries_before_the_corruption() {
    let files = FaultyFiles::new();
    let log = open_test_wal(&files);
    for index in 0..40 {
        append_entries(&log, G1, index..index + 1, 3000);
        append_entries(&log, G2, index..index + 1, 700);
    }
    log.close().expect("closes");

    let marker = test_entry(1, 25, 3000).bytes;
    let mut n_corrupted = 0;
    for name in segment_names(&files) {
        files.corrupt_file(&name, |bytes| {
            if let Some(at) = bytes.windows(3000).position(|w| w == &marker[..]) {
                bytes[at + 1000] ^= 4;
                n_corrupted += 1;
            }
        });
    }
    assert_eq!(n_corrupted, 1, "the entry was corrupted");

    let log = open_test_wal(&files);
    assert!(log.group_state(G1).is_err());
    log.read_entries(G1, 0, 25, usize::MAX)
        .expect("earlier entries are intact");
    assert!(matches!(
        log.read_entries(G1, 20, 30, usize::MAX),
        Err(LogError::Corrupt { .. })
    ));
    drop(log);

    let shared: Arc<dyn LogFiles> = Arc::new(files.clone());
    let fail = |_: &[SalvagedGroup]| Err(std::io::Error::other("the disk is full"));
    Wal::salvage(&shared, small_wal_config(), &[], &fail).expect_err("changes nothing");
    let report = Wal::salvage(&shared, small_wal_config(), &[], &|_| Ok(())).expect("salvages");
    assert_eq!(report.len(), 1);
    let lost = &report[0];
    assert_eq!((lost.group, lost.lost_from), (G1, Some(25)));
    assert_eq!(lost.known_last, Some(LogId { term: 1, index: 39 }));
    assert_eq!(lost.kept_last, Some(LogId { term: 1, index: 24 }));

    let log = open_test_wal(&files);
    assert_wal_state_per_raft_group(
        &log,
        "1: vote 1:1 purged - committed - last 1.24 first 0 entries 25
                 2: vote - purged - committed - last 1.39 first 0 entries 40",
    );
    append_entries(&log, G1, 25..60, 3000);
    drop(log);
    assert_wal_state_per_raft_group(
        &open_test_wal(&files),
        "1: vote 1:1 purged - committed - last 1.59 first 0 entries 60
                          2: vote - purged - committed - last 1.39 first 0 entries 40",
    );
}

#[test]
fn wal_salvage_continues_after_the_stored_state_if_no_entry_is_left() {
    for has_segments in [false, true] {
        let files = FaultyFiles::new();
        if has_segments {
            open_test_wal(&files).close().expect("closes");
        }
        assert_eq!(Wal::exists(&files).expect("lists"), has_segments);

        let shared: Arc<dyn LogFiles> = Arc::new(files.clone());
        let stored = [(G1, LogId { term: 3, index: 9 })];
        let report = Wal::salvage(&shared, small_wal_config(), &stored, &|_| Ok(()));
        assert_eq!(report.expect("salvages")[0].lost_from, Some(10));
        assert_wal_state_per_raft_group(
            &open_test_wal(&files),
            "1: vote 3:1 purged 3.9 committed - last 3.9 first - entries 0",
        );
    }
}

#[test]
fn missing_segment_is_named_in_the_error() {
    let files = FaultyFiles::new();
    let log = open_test_wal(&files);
    append_entries(&log, G1, 0..60, 3000);
    log.close().expect("closes");

    let names = segment_names(&files);
    for missing in &names[1..names.len() - 1] {
        let files = files.independent_copy();
        files.remove(missing).expect("removes");
        let error = open_wal_with_config(&files, small_wal_config())
            .expect_err("opening fails")
            .to_string();
        assert!(
            error.contains(&format!("segment {missing} is missing")),
            "{error}"
        );
    }

    files.remove(&names[0]).expect("removes");
    let log = open_test_wal(&files);
    assert!(
        log.group_state(G1)
            .expect_err("the group is corrupt")
            .to_string()
            .contains("entry 0"),
        "{}",
        format_wal_state_per_raft_group(&log)
    );
}

#[test]
fn wal_with_a_newer_format_version_is_rejected() {
    let files = FaultyFiles::new();
    drop(open_test_wal(&files));
    files.corrupt_file(&segment_names(&files)[0], |bytes| {
        bytes[8] = 9;
        let crc = crc32c::crc32c(&bytes[..28]);
        bytes[28..32].copy_from_slice(&crc.to_le_bytes());
    });
    let error = open_wal_with_config(&files, small_wal_config())
        .expect_err("opening fails")
        .to_string();
    assert!(
        error.contains("format version 9, this binary reads up to 1"),
        "{error}"
    );
}

#[test]
fn segment_truncated_at_any_byte_loses_only_its_tail() {
    let files = FaultyFiles::new();
    let log = open_test_wal(&files);
    append_entries(&log, G1, 0..20, 150);
    log.stop_without_flushing();

    let name = segment_names(&files)[0].clone();
    let files = files.simulate_process_kill();
    let mut used = 0;
    files.corrupt_file(&name, |bytes| {
        used = bytes.iter().rposition(|&b| b != 0).expect("used") + 1
    });

    let mut last = 20;
    for cut in (used - 2000..used).rev() {
        for zeroed in [false, true] {
            let files = files.independent_copy();
            files.corrupt_file(&name, |bytes| {
                if zeroed {
                    bytes[cut..].fill(0)
                } else {
                    bytes.truncate(cut)
                }
            });
            let log = open_test_wal(&files);
            let state = log
                .group_state(G1)
                .unwrap_or_else(|e| panic!("cut at {cut}: {e}"));
            let n_entries = state.last.expect("some").index + 1;
            assert!(
                n_entries == last || n_entries + 1 == last,
                "cut at {cut}: {n_entries} entries after {last}"
            );
            last = n_entries;

            append_entries(&log, G1, n_entries..n_entries + 2, 80);
            drop(log);
            let log = open_test_wal(&files);
            assert_eq!(
                log.group_state(G1)
                    .expect("intact")
                    .last
                    .expect("some")
                    .index,
                n_entries + 1,
                "cut at {cut}"
            );
        }
    }
    assert!(last < 12, "the cuts happened: {last}");
}

/// The example bytes in FORMAT.md decode to the values documented beside them.
#[test]
fn format_md_examples_decode_to_documented_values() {
    let text = include_str!("../../FORMAT.md");
    let example = |name: &str| -> Vec<u8> {
        let start = text
            .find(&format!("<!-- example: {name} -->"))
            .unwrap_or_else(|| panic!("example {name}"));
        let block = text[start..].split("```").nth(1).expect("a block");
        let hex: String = block
            .lines()
            .skip(1)
            .map(|l| l.split("  ").next().expect("bytes"))
            .collect();
        let digits: Vec<u8> = hex.bytes().filter(u8::is_ascii_hexdigit).collect();
        digits
            .chunks(2)
            .map(|d| u8::from_str_radix(std::str::from_utf8(d).expect("hex"), 16).expect("hex"))
            .collect()
    };

    let expected_header = record::SegmentHeader::Valid {
        seq: 3,
        first_lsn: 1000,
    };
    assert_eq!(
        record::decode_wal_segment_header(&example("log segment header")),
        expected_header
    );

    let bytes = example("log record");
    let header = record::RecordHeader::decode(&bytes).expect("decodes");
    assert_eq!(
        (header.kind, header.tag, header.lsn, header.batch),
        (Kind::Entry, 1, 1002, 1001)
    );
    assert_eq!(
        (header.group, header.index, header.term, header.prev_group),
        (GroupId(5), 42, 2, GroupId(4))
    );
    assert_eq!(
        header.record_body_if_checksum_matches(&bytes),
        Some(&b"hello, shard"[..])
    );
    assert_eq!(
        record::wal_record_size_on_disk(header.body_len) as usize,
        bytes.len()
    );

    let rows = record::decode_raft_group_states(&example("log table")).expect("decodes");
    let row = record::TableRow {
        vote: Some(Vote {
            term: 2,
            voted_for: 5,
            committed: true,
        }),
        purged: Some(LogId { term: 1, index: 40 }),
        committed: Some(LogId { term: 2, index: 41 }),
        last: Some(LogId { term: 2, index: 42 }),
    };
    assert_eq!(rows, vec![(GroupId(5), row)]);
}
