//! Tests that series and label queries return only series with undeleted samples in the range, and
//! that ended series are evicted from memory.

use std::collections::BTreeSet;

use model::{Labels, MatchOp, Matcher, STALE_NAN_BITS, TenantId, TimeRange};
use proptest::prelude::*;

use super::*;
use crate::kv::Faults;

/// Asserts that the series, label name and label value queries agree with the samples that a select
/// returns.
pub(super) fn assert_label_queries_match_samples(
    node: &Node,
    range: TimeRange,
    matchers: &[Matcher],
) {
    let samples = node.query_samples(matchers.to_vec(), range);
    let is_data = |bits: &u64| *bits != STALE_NAN_BITS;
    let with_data = samples
        .iter()
        .filter(|(_, samples)| samples.iter().any(|(_, bits)| is_data(bits)));
    let expected: BTreeSet<&Labels> = with_data.map(|(labels, _)| labels).collect();

    let request = build_series_select_request(matchers.to_vec(), range);
    let reader = node.shard.series_reader();
    let found = reader.series(&request, 0).unwrap();
    assert_eq!(
        found.iter().collect::<BTreeSet<_>>(),
        expected,
        "series in {range:?}"
    );
    assert_eq!(found.len(), expected.len());
    for limit in LIMITS {
        let found = reader.series(&request, limit).unwrap();
        let distinct = BTreeSet::from_iter(&found);
        assert!(distinct.is_subset(&expected) && distinct.len() == found.len());
        assert_eq!(found.len(), expected.len().min(limit), "{range:?}");
    }

    let names: BTreeSet<&str> = expected
        .iter()
        .flat_map(|labels| labels.iter().map(|(name, _)| name))
        .collect();
    assert_eq!(
        reader.label_names(&request, 0).unwrap(),
        Vec::from_iter(names),
        "names in {range:?}"
    );
    for name in ["__name__", "instance", "job", "none"] {
        let values: BTreeSet<&str> = expected
            .iter()
            .filter_map(|labels| labels.get(name))
            .collect();
        for limit in LIMITS {
            assert_eq!(
                reader.label_values(&request, name, limit).unwrap(),
                Vec::from_iter(values.iter().copied().take(limit)),
                "{limit} of {name} in {range:?}"
            );
        }
        assert_eq!(
            reader.label_values(&request, name, 0).unwrap(),
            Vec::from_iter(values),
            "{name} in {range:?}"
        );
    }
}

const LIMITS: [usize; 2] = [1, 3];

#[test]
fn a_limited_request_needs_no_memory_for_the_series_beyond_its_limit() {
    let mut node = Node::new();
    let series = |it| {
        (
            "m".to_owned(),
            format!("{it:0100}"),
            vec![(START - 2 * DAY_MS, 1.0)],
        )
    };
    node.write_batch(float_batch((0..3000).map(series)));
    for _ in 0..3 {
        let request = SelectRequest {
            budget: QueryBudget::new(256 << 10),
            ..build_series_select_request(all_series_matchers(), TimeRange::ALL)
        };
        let reader = node.shard.series_reader();
        assert_eq!(reader.series(&request, 10).unwrap().len(), 10);
        assert_eq!(
            reader.label_values(&request, "instance", 10).unwrap().len(),
            10
        );
        assert!(reader.series(&request, 0).is_err());

        let entry = (node.shard).build_evict_idle_series_entry(i64::MAX, usize::MAX, node.now);
        node.apply_log_entry_unless_empty(entry);
        node.write_past_days_to_day_files();
    }
    assert_eq!(node.shard.state.read().head.series.len(), 0);
}

fn delete_series(node: &mut Node, i: usize, range: TimeRange) {
    let matchers = vec![Matcher::equal("__name__", format!("m{i}"))];
    let entry = node
        .shard
        .build_delete_samples_entry(&TenantId::anonymous(), &[matchers], range, node.now)
        .unwrap();
    if !entry.is_empty() {
        node.append_and_apply_log_entry(entry);
    }
}

#[test]
fn storage_reads_on_a_shared_thread_give_up_if_they_would_block_or_take_long() {
    let mut node = Node::new();
    // Use a sample value for which `build_shard_write_batch` adds no start timestamps.
    let samples: Vec<_> = (1..=40).map(|k| (START + k, 7)).collect();
    for sample in &samples {
        node.write_batch(build_shard_write_batch(
            &[(0, vec![*sample]), (1, vec![*sample])],
            None,
        ));
    }

    let reader = node.shard.series_reader();
    let count = |op, allowance| {
        let request = build_series_select_request(
            vec![Matcher::new("job", op, "a").unwrap()],
            TimeRange::ALL,
        );
        let read = || {
            let mut series = reader.select(&request)?;
            let mut data = SeriesData::default();
            let mut count = 0;
            while series.next_series(&mut data)? {
                count += data.timestamps.len();
            }
            Ok::<_, model::Failure>(count)
        };
        request
            .budget
            .try_run_on_shared_thread(allowance, read)
            .map(Result::unwrap)
    };
    let values = |until| {
        let request = build_series_select_request(
            Vec::new(),
            TimeRange::from_inclusive_bounds(START, START + until),
        );
        request
            .budget
            .try_run_on_shared_thread(100, || reader.label_values(&request, "__name__", 0))
            .map(Result::unwrap)
    };

    node.shard.flush().unwrap();
    assert_eq!(count(MatchOp::Equal, 10_000), None, "pages are on the disk");
    node.query_samples(all_series_matchers(), TimeRange::ALL);
    assert_eq!(count(MatchOp::Equal, 10_000), Some(80));
    assert_eq!(
        count(MatchOp::Equal, 400),
        None,
        "the read exceeds the allowance"
    );
    assert_eq!(count(MatchOp::Regex, 10_000), None);
    assert_eq!(values(40), Some(vec!["m0".into(), "m1".into()]));
    assert_eq!(values(39), None, "the result requires reading samples");

    let _applying = node.shard.state.write();
    assert_eq!((count(MatchOp::Equal, 10_000), values(40)), (None, None));
}

/// Only the oldest series has a sample in the queried range. The label query checks candidate
/// series in batches, and must get through more than one batch to reach that series.
#[test]
fn label_value_is_found_if_one_series_among_thousands_has_samples() {
    let mut node = Node::new();
    node.write_batch(build_shard_write_batch(
        &[(10, vec![(START + 1, 7), (START + 5, 7), (START + 9, 7)])],
        None,
    ));
    let ended_or_later = |i: usize| {
        (
            i,
            vec![(START + if i.is_multiple_of(2) { 1 } else { 9 }, 7)],
        )
    };
    node.write_batch(build_shard_write_batch(
        &(11..5000).map(ended_or_later).collect::<Vec<_>>(),
        None,
    ));
    for (time, jobs) in [(5, vec!["b"]), (6, Vec::new())] {
        let range = TimeRange::from_inclusive_bounds(START + time, START + time);
        assert_eq!(
            node.shard
                .series_reader()
                .label_values(&build_series_select_request(Vec::new(), range), "job", 0)
                .unwrap(),
            jobs
        );
        assert_label_queries_match_samples(&node, range, &[Matcher::equal("job", "b")]);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 60, ..ProptestConfig::default() })]

    #[test]
    fn label_queries_return_only_series_with_samples(
        steps in prop::collection::vec((0..SERIES, 0i64..200, 0u8..12), 1..60),
        from in -2i64..200,
        len in 0i64..100,
    ) {
        let mut node = Node::new();
        let hour = 3_600_000;
        for (i, k, action) in steps {
            // Avoid the last minute of a day: a staleness marker that is a series' only data on a
            // completed day counts as a sample.
            let timestamp = START + 60_000 + k * hour;
            node.now = node.now.max(timestamp);
            match action {
                0 => delete_series(&mut node, i, TimeRange::from_inclusive_bounds(timestamp - 5 * hour, timestamp + 60_000)),
                1 => delete_series(&mut node, i, TimeRange::ALL),
                2 => drop(node.shard.flush().unwrap()),
                3 => while node.shard.run_maintenance_step(1 << 20).unwrap().has_more {},
                4 => drop(node.shard.purge_deleted_samples().unwrap()),
                5 => {
                    let entry = node.shard.build_evict_idle_series_entry(node.now - 50 * hour, 100, node.now);
                    if !entry.is_empty() {
                        node.append_and_apply_log_entry(entry);
                    }
                }
                6 => drop(node.write_batch(build_shard_write_batch(&[(i, vec![(timestamp, 5), (timestamp + 60_000, STALE_NAN_BITS)])], None))),
                _ => drop(node.write_batch(build_shard_write_batch(&[(i, vec![(timestamp, k as u64), (timestamp + 60_000, 1)])], None))),
            }
        }

        let range = TimeRange { after: START + from * hour, until: START + (from + len) * hour };
        for range in [range, TimeRange::ALL] {
            assert_label_queries_match_samples(&node, range, &[]);
            assert_label_queries_match_samples(&node, range, &[Matcher::equal("job", "a")]);
        }
    }
}

/// Thousands of ended series leave memory before the day is over, and can still be found and read.
#[test]
fn series_that_ended_leave_memory_within_the_day() {
    let mut node = Node::new();
    let series = 2000..4000usize;
    let all_series = |value: u64, at: i64| {
        series
            .clone()
            .map(|i| (i, vec![(at, value)]))
            .collect::<Vec<_>>()
    };
    for k in 0..4i64 {
        node.now = START + 3_600_000 + k * 15_000;
        let mut listed = all_series(k as u64 + 1, node.now);
        listed.extend((0..5).map(|i| (i, vec![(node.now, 7)])));
        node.write_batch(build_shard_write_batch(&listed, None));
    }
    let original = node.query_samples(all_series_matchers(), TimeRange::ALL);
    assert_eq!(original.len(), 2005);

    // The five long-lived series keep receiving samples.
    let advance_minutes = |node: &mut Node, minutes: i64| {
        node.now += minutes * 60_000;
        let now = node.now;
        node.write_batch(build_shard_write_batch(
            &(0..5).map(|i| (i, vec![(now, 8)])).collect::<Vec<_>>(),
            None,
        ));
        node.shard.flush().unwrap();
        while node.shard.run_maintenance_step(1 << 20).unwrap().has_more {}
    };

    advance_minutes(&mut node, 20);
    let before = node.shard.memory_bytes();
    let idle = node.now - 600_000;
    while let Some(entry) = Some(
        node.shard
            .build_evict_idle_series_entry(idle, 1000, node.now),
    )
    .filter(|entry| !entry.is_empty())
    {
        node.append_and_apply_log_entry(entry);
    }
    let in_head = |node: &Node| node.shard.state.read().head.series.len();
    assert_eq!(in_head(&node), 2005);

    // Series evicted from the head stay in memory as long as a replay of the Raft log may refer to
    // them, which is until a flush after the eviction is final.
    advance_minutes(&mut node, 61);
    advance_minutes(&mut node, 1);
    advance_minutes(&mut node, 1);
    assert_eq!(in_head(&node), 5, "the ended series left memory");
    assert!(
        node.shard.memory_bytes() < before * 2 / 3,
        "{} of {before} bytes",
        node.shard.memory_bytes()
    );

    let read_old_samples = |node: &Node| {
        let mut found = node.query_samples(
            all_series_matchers(),
            TimeRange {
                after: i64::MIN,
                until: START + 3_600_000 + 60_000,
            },
        );
        found.retain(|_, samples| !samples.is_empty());
        found
    };
    assert_eq!(read_old_samples(&node), original);
    assert_label_queries_match_samples(&node, TimeRange::ALL, &[]);

    // One evicted series is written again and another is deleted. Neither a crash nor the end of
    // the day changes the query result.
    let now = node.now;
    node.write_batch(build_shard_write_batch(&[(2500, vec![(now, 9)])], None));
    delete_series(&mut node, 2600, TimeRange::ALL);
    let expected = node.query_samples(all_series_matchers(), TimeRange::ALL);
    assert_eq!(
        (expected.len(), expected[&series_labels(2500)].len()),
        (2004, 5)
    );
    node.crash_and_recover();
    assert_eq!(
        node.query_samples(all_series_matchers(), TimeRange::ALL),
        expected
    );

    node.shard.flush().unwrap();
    assert_eq!(node.shard.purge_deleted_samples().unwrap().skipped_pages, 0);
    node.now += 2 * DAY_MS;
    node.advance_shard_clock();
    node.shard.flush().unwrap();
    while node.shard.run_maintenance_step(1 << 20).unwrap().has_more {}
    assert_eq!(
        node.query_samples(all_series_matchers(), TimeRange::ALL),
        expected
    );

    node.shard.flush().unwrap();
    node.crash_and_recover();
    assert_eq!(
        node.query_samples(all_series_matchers(), TimeRange::ALL),
        expected
    );
    assert_label_queries_match_samples(&node, TimeRange::ALL, &[Matcher::equal("job", "b")]);
}

/// Ended series leave memory within minutes, even if the shard receives no more writes.
#[test]
fn ended_series_of_an_idle_shard_leave_memory() {
    for flushed_between in [false, true] {
        let mut node = Node::new();
        for k in 0..5i64 {
            node.now = START + 3_600_000 + k * 15_000;
            let now = node.now;
            let value = if k == 4 { STALE_NAN_BITS } else { 7 };
            node.write_batch(build_shard_write_batch(
                &(2000..4000)
                    .map(|i| (i, vec![(now, value)]))
                    .collect::<Vec<_>>(),
                None,
            ));
        }
        let original = node.query_samples(all_series_matchers(), TimeRange::ALL);
        node.shard.flush().unwrap();

        let evict = |node: &mut Node| {
            let mut entries = 0;
            loop {
                let ended = node.now - 120_000;
                let entry = node.shard.build_evict_idle_and_stale_series_entry(
                    i64::MIN,
                    ended,
                    1000,
                    node.now,
                );
                if entry.is_empty() {
                    return entries;
                }
                node.append_and_apply_log_entry(entry);
                entries += 1;
            }
        };
        let series_in_memory = |node: &Node| {
            while node.shard.run_maintenance_step(1 << 20).unwrap().has_more {}
            node.shard.state.read().head.series.len()
        };

        assert_eq!(
            (evict(&mut node), node.shard.count_ended_series(node.now)),
            (0, 0)
        );
        node.now += 150_000;
        assert_eq!(node.shard.count_ended_series(node.now - 120_000), 2000);
        assert_eq!(
            (evict(&mut node), node.shard.count_ended_series(node.now)),
            (2, 0)
        );
        if flushed_between {
            node.shard.flush().unwrap();
        }
        assert_eq!(
            series_in_memory(&node),
            2000,
            "log entries may still refer to the series"
        );

        node.now += 60_000;
        assert_eq!(
            (evict(&mut node), evict(&mut node)),
            (1, 0),
            "one entry settles the evictions"
        );
        assert!(
            flushed_between || node.shard.unflushed_data_stats().sealed_bytes > 2000 << 10,
            "worth a flush"
        );
        node.shard.flush().unwrap();
        assert_eq!(series_in_memory(&node), 0);
        assert_eq!(
            node.query_samples(all_series_matchers(), TimeRange::ALL),
            original
        );
        node.crash_and_recover();
        assert_eq!(
            node.query_samples(all_series_matchers(), TimeRange::ALL),
            original
        );
    }
}

/// If the database compaction fails, the deleted samples are still on disk in its old files, so the
/// tombstones are kept and the purge returns an error.
#[test]
fn tombstones_are_kept_while_compaction_fails() {
    let mut node = Node::new();
    for k in 0..100i64 {
        node.now = START + k * 15_000;
        let now = node.now;
        node.write_batch(build_shard_write_batch(
            &[(0, vec![(now, 1)]), (1, vec![(now, 2)])],
            None,
        ));
    }
    node.shard.flush().unwrap();
    delete_series(&mut node, 0, TimeRange::ALL);
    node.shard.flush().unwrap();

    let deletions = |node: &Node| {
        node.kv
            .list_keys(Family::State)
            .iter()
            .filter(|key| key[4] == 5)
            .count()
    };
    node.kv.set_injected_faults(Faults {
        compact_fails: true,
        ..Faults::default()
    });
    for _ in 0..2 {
        node.shard.purge_deleted_samples().unwrap_err();
        assert_eq!(deletions(&node), 1);
    }

    node.crash_and_recover();
    node.kv.set_injected_faults(Faults {
        compact_fails: true,
        ..Faults::default()
    });
    node.shard.purge_deleted_samples().unwrap_err();

    node.kv.set_injected_faults(Faults::default());
    assert_eq!(node.shard.purge_deleted_samples().unwrap().deletions, 1);
    assert_eq!(deletions(&node), 0);
    assert_eq!(
        node.query_samples(all_series_matchers(), TimeRange::ALL)
            .len(),
        1
    );
}

#[test]
fn writes_and_flushes_continue_while_a_query_reads_the_index() {
    let mut node = Node::new();
    node.write_batch(build_shard_write_batch(&[(0, vec![(START, 1)])], None));
    let (_, index) = node
        .shard
        .state
        .read()
        .head
        .tenant_label_index(&TenantId::anonymous())
        .unwrap();

    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::scope(|scope| {
        let _query = index.read_lock_index();
        scope.spawn(|| {
            for timestamp in [START + 1, START + 2] {
                node.write_batch(build_shard_write_batch(
                    &[(0, vec![(timestamp, 2)]), (1, vec![(timestamp, 2)])],
                    None,
                ));
            }
            sender.send(node.shard.flush().is_ok()).unwrap();
        });
        assert_eq!(
            receiver.recv_timeout(std::time::Duration::from_secs(60)),
            Ok(true)
        );
    });

    for _ in ["before", "after a crash"] {
        let found = node.query_samples(all_series_matchers(), TimeRange::ALL);
        let lengths = found
            .into_iter()
            .map(|(labels, samples)| (labels, samples.len()));
        assert_eq!(
            Vec::from_iter(lengths),
            [(series_labels(0), 3), (series_labels(1), 2)]
        );
        assert_label_queries_match_samples(&node, TimeRange::ALL, &[]);
        node.crash_and_recover();
    }
}
