//! Sealed days in files: faults while they are written, the data that queries and transfers read,
//! and corruption.

use model::Code;

use super::*;
use crate::kv::Faults;
use crate::salvage::salvage_kv;
use crate::transfer::Piece;
use crate::{IncomingState, Subject};

const FIRST_DAY_START: i64 = 20_000 * DAY_MS;

/// Returns a shard with `days` complete but unsealed days of all series, with a sample every `step`
/// ms.
fn node_with_unsealed_days(days: i64, step: usize) -> Node {
    let mut node = Node { now: FIRST_DAY_START + (days + 1) * DAY_MS, ..Node::new() };
    let value = |i: usize, t: i64| xxhash_rust::xxh3::xxh3_64_with_seed(&t.to_le_bytes(), i as u64) >> 2;
    let samples = |i| {
        (FIRST_DAY_START..FIRST_DAY_START + days * DAY_MS).step_by(step).map(|t| (t, value(i, t))).collect()
    };
    node.write(build_batch(&(0..SERIES).map(|i| (i, samples(i))).collect::<Vec<_>>(), None));
    node.complete_days();
    node
}

fn node_with_day_files(days: i64, step: usize) -> Node {
    let node = node_with_unsealed_days(days, step);
    node.run_maintenance();
    assert_eq!(node.file_names().len(), days as usize);
    node
}

fn read_all(node: &Node) -> BTreeMap<Labels, Vec<(i64, u64)>> {
    node.read(any_series(), TimeRange::ALL)
}

#[test]
fn days_that_ended_during_a_downtime_are_flushed_whichever_entry_comes_first() {
    for is_retention_first in [false, true] {
        let mut node = Node { now: FIRST_DAY_START, ..Node::new() };
        node.write(build_batch(&[(1, vec![(FIRST_DAY_START, 7)])], None));
        node.shard.flush().unwrap();
        node.now += 3 * DAY_MS;
        if is_retention_first {
            node.commit(node.shard.plan_retention(FIRST_DAY_START - DAY_MS, node.now));
        }
        node.commit_if_any(node.shard.plan_retire(usize::MAX, node.now));
        assert!(node.shard.flush_stats().is_urgent, "{is_retention_first}");
    }
}

#[test]
fn series_and_their_sizes_are_listed_from_pages_and_day_files() {
    let visit = |node: &Node, day: i64| {
        let range =
            TimeRange::closed(FIRST_DAY_START + day * DAY_MS, FIRST_DAY_START + (day + 1) * DAY_MS - 1);
        let request = SelectRequest {
            tenant: node.shard.tenants()[0].clone(),
            matchers: Vec::new(),
            range,
            budget: QueryBudget::unlimited(),
        };
        let mut found = Vec::new();
        node.shard
            .visit_series(&request, &mut |table, row, bytes| {
                bytes().map(|bytes| found.push((table.row_labels(row), bytes)))
            })
            .unwrap();
        found.sort();
        assert!(found.iter().map(|(labels, _)| labels).eq(node.read(any_series(), range).keys()));
        (found.len(), found.iter().map(|(_, bytes)| bytes).sum::<u64>())
    };

    let in_pages = node_with_unsealed_days(2, 300_000);
    let in_files = node_with_day_files(2, 300_000);
    let file = in_files.kv.day_files().file_size(in_files.file_names().iter().min().unwrap()).unwrap();
    // A file also has an index. Pages count uncompressed, but must not count the second day.
    for (mut node, max_bytes) in [(in_pages, file * 3 / 2), (in_files, file)] {
        assert_eq!([-1, 0, 1, 2].map(|day| visit(&node, day).0), [0, SERIES, SERIES, 0]);
        let bytes = visit(&node, 0).1;
        assert!((file * 9 / 10..max_bytes).contains(&bytes), "{bytes} bytes for a file of {file}");
        node.delete("m2", TimeRange::ALL);
        assert!(visit(&node, 0).0 < SERIES);
    }
}

#[test]
fn power_cut_at_any_point_of_writing_a_day_file_loses_nothing() {
    for is_rewrite in [false, true] {
        for changes in 0.. {
            assert!(changes < 100, "a file is written with few changes");
            let mut node = node_with_unsealed_days(1, 300_000);
            if is_rewrite {
                node.run_maintenance();
                node.write(build_batch(&[(1, vec![(FIRST_DAY_START + 1, 7)])], None));
                node.delete("m2", TimeRange::ALL);
                node.complete_days();
            }

            let before = read_all(&node);
            node.kv.day_files.fail_after(Some(changes));
            while node.shard.run_maintenance_step(0).is_ok_and(|progress| progress.has_more) {}
            let has_failed = node.kv.day_files().remove("none").is_err();
            assert_eq!(read_all(&node), before, "after a failure at change {changes}");

            node.crash_and_recover();
            node.kv.day_files.fail_after(None);
            assert_eq!(read_all(&node), before, "after a power cut at change {changes}");

            node.seal_days();
            assert_eq!(
                (read_all(&node), node.file_names().len(), node.shard.first_corruption()),
                (before, 1, None)
            );
            assert!(node.shard.is_fully_in_day_file(20_000));
            if !has_failed {
                assert!(changes > 5, "the faults happened");
                break;
            }
        }
    }
}

#[test]
fn a_replaced_file_stays_until_its_record_is_durable_and_its_readers_are_done() {
    let mut node = node_with_day_files(1, 3_600_000);
    let reader = node.shard.reader();
    let request = select_request(any_series(), TimeRange::ALL);
    let mut running = reader.select(&request).unwrap();

    node.delete("m0", TimeRange::ALL);
    node.seal_days();
    assert_eq!(node.file_names().len(), 2);

    let mut data = SeriesData::default();
    assert!(running.next_series(&mut data).unwrap() && data.timestamps.len() == 24);
    drop(running);

    node.kv.set_faults(Faults { flush_fails: true, ..Faults::default() });
    assert!(node.shard.run_maintenance_step(0).is_err() && node.file_names().len() == 2);
    node.kv.set_faults(Faults::default());
    node.run_maintenance();
    assert_eq!(node.file_names().len(), 1);
}

#[test]
fn without_disk_space_a_day_is_sealed_in_pages_and_converted_later() {
    let node = node_with_unsealed_days(2, 3_600_000);
    let before = read_all(&node);
    node.shard.compaction.space.available.store(100, Ordering::Relaxed);
    node.run_maintenance();
    assert_eq!((node.file_names().len(), node.shard.metrics.day_file_failures.get()), (0, 2));
    assert!(node.shard.days.live_days().is_empty());
    node.shard.compaction.space.available.store(u64::MAX, Ordering::Relaxed);
    (0..1000).for_each(|_| node.run_maintenance());
    assert_eq!((node.file_names().len(), node.kv.keys(Family::Index).len(), read_all(&node)), (2, 2, before));
}

#[test]
fn deletion_rewrites_only_the_affected_days() {
    let mut node = node_with_day_files(5, 3_600_000);
    node.write(float_batch([("recent".into(), "a".into(), vec![(node.now, 1.0)])]));
    node.delete("recent", TimeRange::ALL);
    node.delete("m1", TimeRange::closed(FIRST_DAY_START + DAY_MS, FIRST_DAY_START + DAY_MS + 1));
    let before = read_all(&node);
    node.shard.flush().unwrap();
    assert_eq!(node.shard.clean_deleted().unwrap().deletions, 2);
    assert_eq!(
        (node.shard.metrics.day_files_written.get(), node.file_names().len(), read_all(&node)),
        (6, 5, before)
    );
}

#[test]
fn a_cold_query_reads_little_more_than_its_metric_and_is_charged_for_its_samples() {
    let store = |metrics: std::ops::Range<u64>| {
        let mut node = Node { now: FIRST_DAY_START + 2 * DAY_MS, ..Node::new() };
        let noise = |seed: u64, row: i64| {
            (xxhash_rust::xxh3::xxh3_64_with_seed(&row.to_le_bytes(), seed) % 999) as f64
        };
        for target in 0..30 {
            let samples = |seed| {
                (0..1440)
                    .map(|row| {
                        (FIRST_DAY_START + row * 60_000 + noise(target, row) as i64 % 3, noise(seed, row))
                    })
                    .collect()
            };
            node.write(float_batch(
                metrics.clone().map(|m| (format!("m{m}"), target.to_string(), samples(m * 100 + target))),
            ));
        }
        node.seal_days();
        node
    };

    let node = store(0..20);
    let own_bytes = store(7..8).shard.day_file_bytes();
    let before = node.kv.day_files.read_bytes();
    let mut request = select_request(vec![Matcher::equal("__name__", "m7")], TimeRange::ALL);
    assert_eq!(sample_counts(&node, &request).unwrap().values().sum::<usize>(), 30 * 1440);
    let read = node.kv.day_files.read_bytes() - before;
    assert!(
        read <= 2 * own_bytes && node.shard.day_file_bytes() > 10 * own_bytes,
        "read {read} for {own_bytes}"
    );

    let without_samples = SelectRequest {
        range: TimeRange::closed(FIRST_DAY_START, FIRST_DAY_START + 5),
        budget: QueryBudget::unlimited(),
        ..request.clone()
    };
    sample_counts(&node, &without_samples).unwrap();
    request.budget = QueryBudget::new(without_samples.budget.peak_bytes() + 1400 * 16);
    assert_eq!(sample_counts(&node, &request).unwrap_err().code, Code::TooMany);
}

#[test]
fn a_repeated_selector_finds_the_series_of_rewritten_files() {
    let mut node = node_with_day_files(3, 3_600_000);
    let found = |node: &Node| {
        node.shard.reader().series(&select_request(any_series(), TimeRange::ALL), 0).unwrap().len()
    };
    assert_eq!(found(&node), SERIES);
    node.write(float_batch([("new".into(), "a".into(), vec![(FIRST_DAY_START + DAY_MS, 1.0)])]));
    for _ in 0..2 {
        node.commit_if_any(node.shard.plan_evict(i64::MAX, usize::MAX, node.now));
        node.seal_days();
    }
    assert_eq!((found(&node), node.shard.state.read().head.series.len()), (SERIES + 1, 0));
    node.delete("m0", TimeRange::ALL);
    assert_eq!(found(&node), SERIES);
}

/// Transfers the state, stopping after `limit` pieces of day files. Returns the offsets of those
/// pieces.
fn transfer_snapshot(from: &Node, to: &Node, dir: &std::path::Path, limit: usize) -> Vec<u64> {
    let mut incoming = IncomingState::open(dir, Subject::Shard(ShardId(3))).unwrap();
    let mut offsets = Vec::new();
    to.shard.stage_day_files(&mut incoming).unwrap();
    let exported =
        from.shard.export_snapshot(&incoming.staged_hashes().into_iter().collect(), &mut |piece| {
            if let Piece::File(_, offset, _) = Piece::decode(&piece).unwrap() {
                offsets.push(offset);
            }
            incoming.receive_piece(&piece).unwrap();
            offsets.len() < limit
        });
    exported.unwrap();

    if incoming.is_complete() {
        to.shard.install_snapshot(ReplicaId(1), &incoming).unwrap();
        to.run_maintenance();
        assert_eq!((to.file_names(), read_all(to)), (from.file_names(), read_all(from)));
    }
    offsets
}

#[test]
fn a_returning_replica_fetches_only_the_days_that_changed() {
    let mut leader = node_with_day_files(30, 3_600_000);
    let mut follower = leader.new_follower();
    follower.seal_days();
    leader.write(build_batch(&[(1, vec![(FIRST_DAY_START + 1, 7)])], None));
    leader.delete("m2", TimeRange::closed(FIRST_DAY_START + 9 * DAY_MS, FIRST_DAY_START + 9 * DAY_MS));
    leader.seal_days();
    assert_eq!(
        transfer_snapshot(&leader, &follower, tempfile::tempdir().unwrap().path(), usize::MAX),
        [0, 0]
    );
}

#[test]
fn an_interrupted_transfer_continues_within_a_file() {
    let leader = node_with_day_files(1, 6000);
    let new = Node::new();
    let dir = tempfile::tempdir().unwrap();
    assert_eq!(transfer_snapshot(&leader, &new, dir.path(), 1), [0]);
    assert_eq!(transfer_snapshot(&leader, &new, dir.path(), usize::MAX), [1 << 20]);
    assert_eq!(new.file_names().len(), 1);
}

fn scrub_day(node: &Node) -> Result<(), StorageError> {
    let mut position = None;
    while let (_, Some(next)) = node.shard.verify_checksums(Some(20_000), position, 500)? {
        position = Some(next);
    }
    Ok(())
}

#[test]
fn every_flipped_byte_is_found_and_none_is_read_or_sent() {
    let mut node = node_with_day_files(1, 6 * 3_600_000);
    node.kv.flush().unwrap();
    let name = node.file_names().remove(0);

    for offset in 0..node.shard.day_file_bytes() as usize {
        node.kv.day_files.corrupt_file(&name, |bytes| bytes[offset] ^= 4);
        node.crash_and_recover();
        assert_eq!(
            read_samples(&*node.shard.reader(), any_series(), TimeRange::ALL).unwrap_err().code,
            Code::Corrupt
        );
        assert!(node.shard.first_corruption().unwrap().contains(&name));
        assert!(
            scrub_day(&node).is_err()
                && node.shard.export_snapshot(&[].into(), &mut |_| panic!("sent")).is_err()
        );
        node.kv.day_files.corrupt_file(&name, |bytes| bytes[offset] ^= 4);
    }

    scrub_day(&node).unwrap();
    node.kv.day_files().remove(&name).unwrap();
    node.crash_and_recover();
    node.run_maintenance();
    assert!(node.shard.first_corruption().unwrap().contains("is missing"));
}

#[test]
fn a_salvage_keeps_the_intact_series_and_files_whose_record_is_lost() {
    let mut node = node_with_day_files(2, 60_000);
    node.kv.flush().unwrap();
    node.kv.day_files.corrupt_file(&node.file_names()[0], |bytes| bytes[50_000] ^= 1);
    MemoryKv::corrupt_value(&node.kv, Family::Index, &crate::shard::file_key(20_001, ShardId(3)), |record| {
        record[9] ^= 1
    });
    let report = salvage_kv(&*node.kv, true).unwrap();
    assert!(
        report.corrupt.len() == 2 && report.corrupt[1].reason.ends_with("1 of its series are lost"),
        "{report:?}"
    );
    node.crash_and_recover();
    node.run_maintenance();
    assert_eq!(read_all(&node).values().map(Vec::len).sum::<usize>(), (2 * SERIES - 1) * 1440);
    assert_eq!(salvage_kv(&*node.kv, true).unwrap().corrupt, []);
}
