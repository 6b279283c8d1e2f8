//! Tests of when out-of-order samples are merged into the file of their day.

use super::day_files::{FIRST_DAY_START, node_with_day_files, read_all_samples};
use super::present::assert_label_queries_match_samples;
use super::*;
use crate::{SelectorTable, SeriesFloors, SeriesSelector};

/// Returns a replica with a large day file, beside which one sample of a new series waits.
fn node_with_waiting_sample() -> Node {
    let mut node = node_with_day_files(1, 10_000);
    let files = node.day_file_names();
    // The tests expect no start timestamp for this value.
    let samples = vec![(FIRST_DAY_START + 1, f64::from_bits(7))];
    node.write_batch(float_batch([("late".into(), "a".into(), samples)]));
    node.write_past_days_to_day_files();
    assert_eq!(node.day_file_names(), files);
    assert!(!is_merged(&node) && node.shard.count_days_with_pages() == 0);
    node
}

fn is_merged(node: &Node) -> bool {
    node.shard.is_fully_in_day_file(FIRST_DAY_START / DAY_MS)
}

#[test]
fn a_few_samples_wait_for_a_day_and_are_visible_meanwhile() {
    let mut node = node_with_waiting_sample();
    let samples = read_all_samples(&node);
    assert_eq!(samples.len(), SERIES + 1);
    for _ in 0..2 {
        let entry = (node.shard).build_evict_idle_series_entry(i64::MAX, usize::MAX, node.now);
        node.apply_log_entry_unless_empty(entry);
        node.write_past_days_to_day_files();
    }
    assert_eq!(node.shard.state.read().head.series.len(), 0);

    for (hours, expected) in [(23, false), (1, true)] {
        node.now += hours * 3_600_000;
        node.advance_shard_clock();
        node.run_all_shard_maintenance_steps();
        assert_eq!(is_merged(&node), expected);
        assert_eq!(read_all_samples(&node), samples);
        assert_label_queries_match_samples(&node, TimeRange::ALL, &all_series_matchers());
    }
}

#[test]
fn the_matches_in_a_file_stay_cached_while_samples_wait_beside_it() {
    let node = node_with_waiting_sample();
    let request = build_series_select_request(vec![Matcher::equal("job", "a")], TimeRange::ALL);
    let (reader, decoded) = (
        node.shard.series_reader(),
        &node.shard.metrics.queried_series,
    );
    let [first, second] = [(); 2].map(|()| {
        let before = decoded.get();
        assert_eq!(reader.series(&request, 0).unwrap().len(), 9);
        let between = decoded.get();
        assert_eq!(
            reader.label_values(&request, "instance", 0).unwrap().len(),
            2
        );
        [between - before, decoded.get() - between]
    });
    assert!(
        second[0] < first[0] && second[1] < first[1],
        "{first:?} {second:?}"
    );
}

#[test]
fn many_samples_a_deletion_retention_and_cold_storage_end_the_wait() {
    let causes: [fn(&mut Node); 4] = [
        |node| {
            let samples = (1..20_000).map(|it| (FIRST_DAY_START + it, (it as f64).sin()));
            node.write_batch(float_batch([(
                "more".into(),
                "a".into(),
                samples.collect(),
            )]));
        },
        |node| node.delete_metric("late", TimeRange::ALL),
        |node| {
            let selector = SeriesSelector {
                tenant: None,
                matchers: vec![Matcher::equal("__name__", "late")],
            };
            let floors = SeriesFloors(vec![SelectorTable(vec![(
                selector,
                FIRST_DAY_START + DAY_MS,
            )])]);
            let entry = node
                .shard
                .build_per_series_retention_entry(&floors, node.now);
            node.apply_log_entry_unless_empty(entry);
        },
        |node| {
            node.shard
                .end_wait_for_rewrite(&node.shard.day_file_handles()[0])
        },
    ];
    for (number, cause) in causes.into_iter().enumerate() {
        let mut node = node_with_waiting_sample();
        cause(&mut node);
        node.write_past_days_to_day_files();
        assert!(is_merged(&node), "cause {number}");
    }
}
