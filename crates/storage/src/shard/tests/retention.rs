//! Retention by tenant and matcher hides samples at once, and removes them from day files later.

use model::seam::RejectReason;

use super::*;
use crate::{SelectorTable, SeriesFloors, SeriesSelector};

const FIRST_DAY_START: i64 = 20_000 * DAY_MS;

fn write_days(node: &mut Node, tenant: &str, name: &str, days: std::ops::Range<i64>) -> ShardReport {
    let samples = days.map(|day| (FIRST_DAY_START + day * DAY_MS + 5, 1.0)).collect();
    node.write(ShardBatch {
        tenant: TenantId::new(tenant).ok(),
        ..float_batch([(name.into(), "a".into(), samples)])
    })
}

/// Returns the sample count of each metric in the first `days`, as text. Asserts that label and
/// series requests agree.
fn describe_metric_counts(node: &Node, tenant: &str, days: i64) -> String {
    let range = TimeRange::closed(FIRST_DAY_START, FIRST_DAY_START + days * DAY_MS - 2);
    let request =
        SelectRequest { tenant: TenantId::new(tenant).unwrap(), ..select_request(any_series(), range) };
    let counts: BTreeMap<_, _> = sample_counts(node, &request)
        .unwrap()
        .into_iter()
        .map(|(labels, n)| (labels.metric_name().to_owned(), n))
        .collect();

    assert!(node.shard.reader().label_values(&request, "__name__", 0).unwrap().iter().eq(counts.keys()));
    let series = node.shard.reader().series(&request, 0).unwrap();
    assert_eq!(series.len(), counts.len(), "{series:?}");
    counts.iter().map(|(name, count)| format!("{name}={count} ")).collect()
}

#[test]
fn the_first_matching_rule_decides_in_memory_in_pages_and_in_files() {
    let rule = |tenant: &str, name: Option<&str>, day: i64| {
        let matchers = name.map(|name| Matcher::equal("__name__", name)).into_iter().collect();
        (SeriesSelector { tenant: TenantId::new(tenant).ok(), matchers }, FIRST_DAY_START + day * DAY_MS)
    };
    let rules =
        vec![rule("", Some("long"), 0), rule("t2", None, 4), rule("", Some("short"), 3), rule("", None, 1)];
    let floors = SeriesFloors(vec![SelectorTable(rules)]);

    let check = |node: &Node| {
        assert_eq!(
            [describe_metric_counts(node, "t1", 5), describe_metric_counts(node, "t2", 5)],
            ["long=5 other=4 short=2 ", "long=5 other=1 short=1 "]
        );
        assert_eq!(
            [describe_metric_counts(node, "t1", 3), describe_metric_counts(node, "t2", 3)],
            ["long=3 other=2 ", "long=3 "]
        );
    };

    for store in [|_: &mut Node| (), Node::complete_days, Node::seal_days] {
        let mut node = Node { now: FIRST_DAY_START + 6 * DAY_MS, ..Node::new() };
        for (tenant, name) in
            ["t1", "t2"].into_iter().flat_map(|tenant| ["long", "short", "other"].map(|name| (tenant, name)))
        {
            write_days(&mut node, tenant, name, 0..5);
        }
        write_days(&mut node, "t1", "ended", 0..1);
        store(&mut node);

        node.commit(node.shard.plan_series_floors(&floors, node.now));
        check(&node);
        assert_eq!(write_days(&mut node, "t1", "short", 0..5).rejected, [(RejectReason::TooOld, 3)].into());

        node.seal_days();
        assert_eq!(node.shard.metrics.expired_samples.get(), 13);
        node.kv.flush().unwrap();
        node.crash_and_recover();
        assert!(node.shard.plan_series_floors(&floors, node.now).is_empty(), "the floors are stored");
        check(&node);

        node.commit(node.shard.plan_series_floors(&SeriesFloors::default(), node.now));
        let all = SelectRequest {
            tenant: TenantId::new("t1").unwrap(),
            ..select_request(any_series(), TimeRange::ALL)
        };
        assert_eq!(
            sample_counts(&node, &all).unwrap().values().sum::<usize>(),
            11,
            "the expired samples have left the disk"
        );
    }
}

/// Returns a node with five days of the metrics `long` and `short`, and the first day of `ended`.
fn node_with_five_days() -> Node {
    let mut node = Node { now: FIRST_DAY_START + 6 * DAY_MS, ..Node::new() };
    write_days(&mut node, "t1", "long", 0..5);
    write_days(&mut node, "t1", "short", 0..5);
    write_days(&mut node, "t1", "ended", 0..1);
    node
}

/// Returns floors under which all series except `long` expire before `day`.
fn floors_keeping_long(day: i64) -> SeriesFloors {
    let long = SeriesSelector { tenant: None, matchers: vec![Matcher::equal("__name__", "long")] };
    SeriesFloors(vec![SelectorTable(vec![
        (long, i64::MIN),
        (SeriesSelector::default(), FIRST_DAY_START + day * DAY_MS),
    ])])
}

#[test]
fn lower_floors_reveal_nothing_whether_or_not_the_replica_has_removed_the_samples() {
    for store in [|_: &mut Node| (), Node::complete_days, Node::seal_days] {
        for remove in [|_: &mut Node| (), Node::seal_days] {
            let mut node = node_with_five_days();
            store(&mut node);
            node.commit(node.shard.plan_retention(FIRST_DAY_START + DAY_MS, node.now));
            node.commit(node.shard.plan_series_floors(&floors_keeping_long(3), node.now));
            remove(&mut node);

            assert!(node.shard.may_lower_floors(&floors_keeping_long(2)));
            assert!(!node.shard.may_lower_floors(&floors_keeping_long(4)));
            for floor in node.shard.distinct_floors() {
                node.commit(node.shard.plan_delete_expired(floor, node.now));
            }
            node.commit(node.shard.plan_retention(i64::MIN, node.now));
            node.commit(node.shard.plan_series_floors(&SeriesFloors::default(), node.now));
            assert_eq!(describe_metric_counts(&node, "t1", 5), "long=4 short=2 ");

            // The history can be imported again.
            write_days(&mut node, "t1", "short", 0..2);
            node.crash_and_recover();
            node.seal_days();
            assert_eq!(describe_metric_counts(&node, "t1", 5), "long=4 short=4 ");
        }
    }
}

#[test]
fn expired_series_leave_the_disk_below_the_minimum_of_free_space() {
    let mut node = node_with_five_days();
    node.seal_days();
    let day = FIRST_DAY_START / DAY_MS;
    let expired = node.shard.expired_bytes(day, &floors_keeping_long(3)).unwrap();
    assert!(0 < expired && expired < node.shard.day_bytes(day));

    node.shard.compaction.space.available.store(0, Ordering::Relaxed);
    node.shard.compaction.space.free.store(node.shard.day_bytes(day), Ordering::Relaxed);
    node.commit(node.shard.plan_series_floors(&floors_keeping_long(3), node.now));
    node.seal_days();
    assert_eq!(node.shard.metrics.expired_samples.get(), 4);
    assert_eq!(node.shard.expired_bytes(day, &floors_keeping_long(3)).unwrap(), 0);
}
