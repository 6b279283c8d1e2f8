//! Tests that an erasure removes series from memory, but not while a log entry may refer to them.

use super::*;

fn propose_erasure_entries(node: &mut Node) {
    node.apply_log_entry_unless_empty(node.shard.build_evict_deleted_series_entry(100, node.now));
    node.apply_log_entry_unless_empty(node.shard.build_release_deleted_series_entry(100, node.now));
}

#[test]
fn a_deleted_series_leaves_memory_only_once_its_eviction_is_final() {
    let mut node = Node::new();
    node.shard.compaction.test_writes.set_day_files(true);
    let samples = [(0, vec![(START, 7)]), (1, vec![(START, 8)])];
    node.write_batch(build_shard_write_batch(&samples, None));
    node.delete_metric("m0", TimeRange::ALL);

    // Each round flushes, as does the write of a neighbour in between.
    let mut series = node.shard.series_with_deleted_value();
    let mut run_round = |node: &mut Node| {
        propose_erasure_entries(node);
        node.shard.erase_series_from_head(&mut series).unwrap();
        series.len()
    };
    for round in 1..5 {
        assert_eq!(run_round(&mut node), 1);
        node.write_batch(build_shard_write_batch(
            &[(1, vec![(START + round, 9)])],
            None,
        ));
    }

    node.now += 30_000;
    assert_eq!(run_round(&mut node), 0);
    node.crash_and_recover();
    let head = &node.shard.state.read().head;
    let slots = head.sources.iter().flat_map(|source| &source.slots);
    assert_eq!(
        Vec::from_iter(slots.map(|slot| slot.bits == 0)),
        [true, false]
    );
}

#[test]
fn series_that_are_deleted_later_do_not_hold_up_an_erasure() {
    let mut node = Node::new();
    node.shard.compaction.test_writes.set_day_files(true);
    node.write_batch(build_shard_write_batch(&[(0, vec![(START, 7)])], None));
    node.delete_metric("m0", TimeRange::ALL);

    let mut series = node.shard.series_with_deleted_value();
    for _ in 0..10 {
        node.now += 5_000;
        node.write_batch(build_shard_write_batch(&[(5, vec![(node.now, 8)])], None));
        node.delete_metric("m5", TimeRange::ALL);
        propose_erasure_entries(&mut node);
        node.shard.erase_series_from_head(&mut series).unwrap();
    }
    assert_eq!(series, [].into());
    assert!(!node.shard.series_with_deleted_value().is_empty());
}

#[test]
fn a_deleted_series_gets_no_staleness_marker_from_a_scrape_or_a_rule() {
    let mut node = Node::new();
    let scrape = |series: &[_], timestamp| {
        build_shard_write_batch(
            series,
            Some(ScrapeMark {
                target: 1,
                timestamp,
            }),
        )
    };
    node.write_batch(scrape(
        &[(0, vec![(START, 7)]), (1, vec![(START, 8)])],
        START,
    ));

    let (tenant, selectors) = (
        TenantId::anonymous(),
        [vec![Matcher::equal("__name__", "m0")]],
    );
    let eviction = (node.shard).build_evict_before_deletion_entry(
        &tenant,
        &selectors,
        TimeRange::ALL,
        node.now,
    );
    node.append_and_apply_log_entry(eviction.unwrap());
    node.delete_metric("m0", TimeRange::ALL);
    node.write_batch(scrape(&[], START + 15_000));
    let marker = build_shard_write_batch(&[(0, vec![(START + 20_000, STALE_NAN_BITS)])], None);
    let origin = model::seam::WriteOrigin::Rule;
    assert_eq!(
        node.write_batch(ShardBatch { origin, ..marker })
            .written
            .samples,
        1
    );

    let samples = node.query_samples(all_series_matchers(), TimeRange::ALL);
    let count = |series| samples.get(&series_labels(series)).map_or(0, |it| it.len());
    assert_eq!([0, 1].map(count), [0, 2]);
    assert_eq!(node.shard.series_with_deleted_value().len(), 1);
}
