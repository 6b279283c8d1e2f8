//! Retention by tenant and matcher hides samples at once, and removes them from day files later.

use model::seam::RejectReason;

use super::*;
use crate::{SelectorTable, SeriesFloors, SeriesSelector};

const FIRST_DAY_START: i64 = 20_000 * DAY_MS;

fn write_one_sample_per_day(
    node: &mut Node,
    tenant: &str,
    name: &str,
    days: std::ops::Range<i64>,
) -> ShardReport {
    let samples = days
        .map(|day| (FIRST_DAY_START + day * DAY_MS + 5, 1.0))
        .collect();
    node.write_batch(ShardBatch {
        tenant: TenantId::new(tenant).ok(),
        ..float_batch([(name.into(), "a".into(), samples)])
    })
}

/// Returns the sample count of each metric over the first `days` days, formatted as `name=count `.
/// Asserts that label and series queries find the same metrics.
fn format_sample_counts_per_metric(node: &Node, tenant: &str, days: i64) -> String {
    let range =
        TimeRange::from_inclusive_bounds(FIRST_DAY_START, FIRST_DAY_START + days * DAY_MS - 2);
    let request = SelectRequest {
        tenant: TenantId::new(tenant).unwrap(),
        ..build_series_select_request(all_series_matchers(), range)
    };
    let counts: BTreeMap<_, _> = sample_counts(node, &request)
        .unwrap()
        .into_iter()
        .map(|(labels, n)| (labels.metric_name().to_owned(), n))
        .collect();

    assert!(
        node.shard
            .series_reader()
            .label_values(&request, "__name__", 0)
            .unwrap()
            .iter()
            .eq(counts.keys())
    );
    let series = node.shard.series_reader().series(&request, 0).unwrap();
    assert_eq!(series.len(), counts.len(), "{series:?}");
    counts
        .iter()
        .map(|(name, count)| format!("{name}={count} "))
        .collect()
}

#[test]
fn first_matching_retention_rule_applies_to_memory_pages_and_day_files() {
    let rule = |tenant: &str, name: Option<&str>, day: i64| {
        let matchers = name
            .map(|name| Matcher::equal("__name__", name))
            .into_iter()
            .collect();
        (
            SeriesSelector {
                tenant: TenantId::new(tenant).ok(),
                matchers,
            },
            FIRST_DAY_START + day * DAY_MS,
        )
    };
    let rules = vec![
        rule("", Some("long"), 0),
        rule("t2", None, 4),
        rule("", Some("short"), 3),
        rule("", None, 1),
    ];
    let floors = SeriesFloors(vec![SelectorTable(rules)]);

    let check = |node: &Node| {
        assert_eq!(
            [
                format_sample_counts_per_metric(node, "t1", 5),
                format_sample_counts_per_metric(node, "t2", 5)
            ],
            ["long=5 other=4 short=2 ", "long=5 other=1 short=1 "]
        );
        assert_eq!(
            [
                format_sample_counts_per_metric(node, "t1", 3),
                format_sample_counts_per_metric(node, "t2", 3)
            ],
            ["long=3 other=2 ", "long=3 "]
        );
    };

    for store in [
        |_: &mut Node| (),
        Node::advance_time_and_flush_for_day_file_compaction,
        Node::write_past_days_to_day_files,
    ] {
        let mut node = Node {
            now: FIRST_DAY_START + 6 * DAY_MS,
            ..Node::new()
        };
        for (tenant, name) in ["t1", "t2"]
            .into_iter()
            .flat_map(|tenant| ["long", "short", "other"].map(|name| (tenant, name)))
        {
            write_one_sample_per_day(&mut node, tenant, name, 0..5);
        }
        write_one_sample_per_day(&mut node, "t1", "ended", 0..1);
        store(&mut node);

        node.append_and_apply_log_entry(
            node.shard
                .build_per_series_retention_entry(&floors, node.now),
        );
        check(&node);
        assert_eq!(
            write_one_sample_per_day(&mut node, "t1", "short", 0..5).rejected,
            [(RejectReason::TooOld, 3)].into()
        );

        node.write_past_days_to_day_files();
        assert_eq!(node.shard.metrics.expired_samples.get(), 13);
        node.kv.flush().unwrap();
        node.crash_and_recover();
        assert!(
            node.shard
                .build_per_series_retention_entry(&floors, node.now)
                .is_empty(),
            "the floors are stored"
        );
        check(&node);

        node.append_and_apply_log_entry(
            node.shard
                .build_per_series_retention_entry(&SeriesFloors::default(), node.now),
        );
        let all = SelectRequest {
            tenant: TenantId::new("t1").unwrap(),
            ..build_series_select_request(all_series_matchers(), TimeRange::ALL)
        };
        assert_eq!(
            sample_counts(&node, &all).unwrap().values().sum::<usize>(),
            11,
            "the expired samples have left the disk"
        );
    }
}

/// Returns a node with five days of the metrics `long` and `short`, and the first day of `ended`.
fn node_with_five_days_of_samples() -> Node {
    let mut node = Node {
        now: FIRST_DAY_START + 6 * DAY_MS,
        ..Node::new()
    };
    write_one_sample_per_day(&mut node, "t1", "long", 0..5);
    write_one_sample_per_day(&mut node, "t1", "short", 0..5);
    write_one_sample_per_day(&mut node, "t1", "ended", 0..1);
    node
}

/// Returns retention cutoffs that expire the samples before `day` for all metrics except the one
/// named `long`.
fn retention_cutoffs_exempting_metric_named_long(day: i64) -> SeriesFloors {
    let long = SeriesSelector {
        tenant: None,
        matchers: vec![Matcher::equal("__name__", "long")],
    };
    SeriesFloors(vec![SelectorTable(vec![
        (long, i64::MIN),
        (SeriesSelector::default(), FIRST_DAY_START + day * DAY_MS),
    ])])
}

#[test]
fn extending_retention_does_not_bring_back_expired_samples() {
    for store in [
        |_: &mut Node| (),
        Node::advance_time_and_flush_for_day_file_compaction,
        Node::write_past_days_to_day_files,
    ] {
        for remove in [|_: &mut Node| (), Node::write_past_days_to_day_files] {
            let mut node = node_with_five_days_of_samples();
            store(&mut node);
            node.append_and_apply_log_entry(
                node.shard
                    .build_retention_floor_entry(FIRST_DAY_START + DAY_MS, node.now),
            );
            node.append_and_apply_log_entry(node.shard.build_per_series_retention_entry(
                &retention_cutoffs_exempting_metric_named_long(3),
                node.now,
            ));
            remove(&mut node);

            assert!(
                node.shard.would_lower_retention_floors(
                    &retention_cutoffs_exempting_metric_named_long(2)
                )
            );
            assert!(
                !node.shard.would_lower_retention_floors(
                    &retention_cutoffs_exempting_metric_named_long(4)
                )
            );
            for floor in node.shard.distinct_retention_floors() {
                node.append_and_apply_log_entry(
                    node.shard
                        .build_delete_expired_samples_entry(floor, node.now),
                );
            }
            node.append_and_apply_log_entry(
                node.shard.build_retention_floor_entry(i64::MIN, node.now),
            );
            node.append_and_apply_log_entry(
                node.shard
                    .build_per_series_retention_entry(&SeriesFloors::default(), node.now),
            );
            assert_eq!(
                format_sample_counts_per_metric(&node, "t1", 5),
                "long=4 short=2 "
            );

            // Samples can be imported again into the time range whose samples had expired.
            write_one_sample_per_day(&mut node, "t1", "short", 0..2);
            node.crash_and_recover();
            node.write_past_days_to_day_files();
            assert_eq!(
                format_sample_counts_per_metric(&node, "t1", 5),
                "long=4 short=4 "
            );
        }
    }
}

#[test]
fn expired_series_are_removed_even_when_disk_space_is_low() {
    let mut node = node_with_five_days_of_samples();
    node.write_past_days_to_day_files();
    let day = FIRST_DAY_START / DAY_MS;
    let expired = node
        .shard
        .estimate_expired_series_bytes(day, &retention_cutoffs_exempting_metric_named_long(3))
        .unwrap();
    assert!(0 < expired && expired < node.shard.disk_bytes_of_day(day));

    node.shard
        .compaction
        .space
        .available
        .store(0, Ordering::Relaxed);
    node.shard
        .compaction
        .space
        .free
        .store(node.shard.disk_bytes_of_day(day), Ordering::Relaxed);
    node.append_and_apply_log_entry(node.shard.build_per_series_retention_entry(
        &retention_cutoffs_exempting_metric_named_long(3),
        node.now,
    ));
    node.write_past_days_to_day_files();
    assert_eq!(node.shard.metrics.expired_samples.get(), 4);
    assert_eq!(
        node.shard
            .estimate_expired_series_bytes(day, &retention_cutoffs_exempting_metric_named_long(3))
            .unwrap(),
        0
    );
}
