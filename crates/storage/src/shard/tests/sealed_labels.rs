//! Tests that the cache of label names and values in spans of day files changes no result, and that
//! it survives a sliding range.

use proptest::prelude::*;

use super::present::assert_label_queries_match_samples;
use super::*;
use crate::{SelectorTable, SeriesFloors, SeriesSelector};

/// The start of the test data: ten days before the start of a span.
const FIRST_DAY_START: i64 = 19_990 * DAY_MS;
const HOUR_MS: i64 = 3_600_000;
/// The number of days in the property test, which lie in three spans.
const DAYS: i64 = 48;

fn start_of_hour(hour: i64) -> i64 {
    FIRST_DAY_START + hour * HOUR_MS
}

/// Writes one sample in each of `hours` to the test series `series`.
fn write_hours(node: &mut Node, series: usize, hours: impl Iterator<Item = i64>) {
    let samples = hours.map(|hour| (start_of_hour(hour) + 1, 7)).collect();
    node.write_batch(build_shard_write_batch(&[(series, samples)], None));
}

fn evict_all_series(node: &mut Node) {
    for _ in 0..2 {
        let entry = node
            .shard
            .build_evict_idle_series_entry(i64::MAX, usize::MAX, node.now);
        node.apply_log_entry_unless_empty(entry);
        node.write_past_days_to_day_files();
    }
}

/// Expires the days before `days[0]` of the job `a`, and those before `days[1]` of the job `b`.
fn set_retention_rules(node: &mut Node, days: [i64; 2]) {
    let rule = |(job, day): (&str, i64)| {
        let selector = SeriesSelector {
            tenant: None,
            matchers: vec![Matcher::equal("job", job)],
        };
        (selector, start_of_hour(24 * day))
    };
    let rules = ["a", "b"].into_iter().zip(days).map(rule).collect();
    let floors = SeriesFloors(vec![SelectorTable(rules)]);
    let entry = node
        .shard
        .build_per_series_retention_entry(&floors, node.now);
    node.apply_log_entry_unless_empty(entry);
}

fn new_node(config: StoreConfig, days: i64) -> Node {
    let (kv, store) = memory_store(config);
    Node {
        now: start_of_hour(24 * (days + 1)),
        ..Node::with_store(&kv, &store, 3)
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, ..ProptestConfig::default() })]

    #[test]
    fn label_queries_over_spans_match_samples_after_every_change(
        lifetimes in prop::collection::vec((0..24 * DAYS, 1i64..200), SERIES),
        steps in prop::collection::vec((0u8..13, 0..SERIES, 0..24 * DAYS, 0..24 * DAYS), 1..16),
        cache_bytes in prop::sample::select(vec![0, 16 << 10, 16 << 20, 16 << 20]),
    ) {
        let mut node = new_node(StoreConfig { cache_bytes, ..StoreConfig::default() }, DAYS);
        for (series, (first, hours)) in lifetimes.into_iter().enumerate() {
            write_hours(&mut node, series, (first..(first + hours).min(24 * DAYS)).step_by(11));
        }
        node.write_past_days_to_day_files();

        // Floors only rise: a leader deletes the expired samples before it lowers one.
        let (mut floor_hour, mut rule_days) = (0, [0, 0]);
        for (action, series, hour, length) in steps {
            let range = TimeRange { after: start_of_hour(hour), until: start_of_hour(hour + length) };
            // The same queries run before and after the change, so that they find their old entries.
            let check = |node: &Node| {
                for range in [range, TimeRange::ALL] {
                    assert_label_queries_match_samples(node, range, &[]);
                    assert_label_queries_match_samples(node, range, &[Matcher::equal("job", "a")]);
                    assert_label_queries_match_samples(node, range, &[Matcher::equal("job", "b")]);
                }
            };
            check(&node);
            match action {
                0 => node.delete_metric(&format!("m{series}"), range),
                1 => node.delete_metric(&format!("m{series}"), TimeRange::ALL),
                2 => write_hours(&mut node, series, hour..=hour),
                3 | 4 => write_hours(&mut node, SERIES + series, hour..=hour),
                5 | 6 => {
                    rule_days[series % 2] += hour / 48;
                    set_retention_rules(&mut node, rule_days);
                }
                7 => {
                    floor_hour += hour / 3;
                    let entry = node.shard.build_retention_floor_entry(start_of_hour(floor_hour), node.now);
                    node.apply_log_entry_unless_empty(entry);
                }
                8 => drop(node.shard.flush().unwrap()),
                9 => node.write_past_days_to_day_files(),
                10 => {
                    node.shard.flush().unwrap();
                    node.shard.purge_deleted_samples().unwrap();
                }
                11 => evict_all_series(&mut node),
                _ => node.crash_and_recover(),
            }
            check(&node);
        }
    }
}

#[test]
fn sliding_label_query_searches_only_the_days_at_the_ends_of_its_range() {
    // Without an index cache, every use of a day file's index or directory counts as a miss.
    const PER_DAY: u64 = 2;
    let config = StoreConfig {
        index_cache_bytes: 0,
        ..StoreConfig::default()
    };
    let mut node = new_node(config, 150);
    write_hours(&mut node, 0, (0..24 * 150).step_by(12));
    // This series ends on the first day of the queries, before their range begins.
    write_hours(&mut node, 1, (0..24 * 8 + 1).step_by(12));
    evict_all_series(&mut node);

    let count_misses = |node: &Node, matchers: &[Matcher], first_hour: i64| {
        let range = TimeRange {
            after: start_of_hour(first_hour),
            until: start_of_hour(first_hour + 24 * 132),
        };
        let request = build_series_select_request(matchers.to_vec(), range);
        let before = node.shard.metrics.index_cache_misses.get();
        let values = node
            .shard
            .series_reader()
            .label_values(&request, "__name__", 0);
        assert_eq!(values.unwrap(), ["m0"]);
        node.shard.metrics.index_cache_misses.get() - before
    };

    for matchers in [Vec::new(), vec![Matcher::equal("job", "a")]] {
        let first = count_misses(&node, &matchers, 24 * 8 + 1);
        let next_hour = count_misses(&node, &matchers, 24 * 8 + 2);
        let next_day = count_misses(&node, &matchers, 24 * 9 + 2);
        assert!(
            first > PER_DAY * 130 && next_hour < PER_DAY * 6 && next_day < PER_DAY * 12,
            "{first}, {next_hour} and {next_day} misses"
        );
    }

    set_retention_rules(&mut node, [0, 50]);
    count_misses(&node, &[], 24 * 8 + 1);
    set_retention_rules(&mut node, [0, 51]);
    let misses = count_misses(&node, &[], 24 * 8 + 1);
    assert!(misses < PER_DAY * 40, "{misses} misses for one span");
}
