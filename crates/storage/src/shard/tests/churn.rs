//! Tests that a scrape source (the series of one target) is removed completely once all its series
//! have ended.

use super::*;

fn build_write_batch_for_instance(node: &Node, instance: &str, metrics: usize) -> ShardBatch {
    float_batch((0..metrics).map(|m| (format!("m{m}"), instance.to_owned(), vec![(node.now, 1.0)])))
}

/// Advances the clock by a day, evicts the series that were not written in the last hour, and seals
/// past days.
fn advance_day_and_evict_idle_series(node: &mut Node) {
    node.now += DAY_MS;
    node.write_batch(build_write_batch_for_instance(node, "lasting", 1));
    for _ in 0..2 {
        node.apply_log_entry_unless_empty(node.shard.build_evict_idle_series_entry(
            node.now - 3_600_000,
            usize::MAX,
            node.now,
        ));
        node.now += 60_000;
    }
    node.write_past_days_to_day_files();
}

#[test]
fn resource_use_under_constant_churn_is_bounded_by_retention() {
    let mut node = Node {
        now: START + DAY_MS / 8,
        ..Node::new()
    };
    let mut sizes = Vec::new();
    for day in 0..60 {
        (0..20).for_each(|pod| {
            drop(node.write_batch(build_write_batch_for_instance(
                &node,
                &format!("pod-{day:02}-{pod}"),
                50,
            )))
        });
        advance_day_and_evict_idle_series(&mut node);
        node.append_and_apply_log_entry(
            node.shard
                .build_retention_floor_entry(node.now - 5 * DAY_MS, node.now),
        );
        let records: usize = Family::ALL
            .map(|family| node.kv.list_keys(family).len())
            .iter()
            .sum();
        let sources = node.shard.state.read().head.sources.sorted_ids().len();
        sizes.push([
            node.shard.memory_bytes(),
            records,
            sources,
            node.day_file_names().len(),
        ]);
    }

    for (column, resource) in [
        "memory",
        "records that a restart loads",
        "sources that housekeeping scans",
        "files",
    ]
    .iter()
    .enumerate()
    {
        let [early, late] = [&sizes[10..20], &sizes[50..]]
            .map(|days| days.iter().map(|size| size[column]).max().unwrap());
        assert!(
            late <= early + early / 20,
            "{resource} grew from {early} to {late}"
        );
    }
    assert!(node.shard.metrics.sources_removed.get() > 1100);
    assert_eq!(
        node.new_replica_from_log_replay().shard.state_hash(),
        node.shard.state_hash()
    );
}

#[test]
fn scrape_target_can_return_at_any_stage_of_its_removal_from_the_head() {
    for stage in 0..4 {
        let mut node = Node {
            now: START + DAY_MS / 8,
            ..Node::new()
        };
        node.write_batch(build_write_batch_for_instance(&node, "lasting", 1));
        node.write_batch(ShardBatch {
            scrape: Some(ScrapeMark {
                target: 1,
                timestamp: node.now,
            }),
            ..build_write_batch_for_instance(&node, "pod", 3)
        });
        advance_day_and_evict_idle_series(&mut node);

        let plan_return = |node: &Node| {
            node.shard
                .plan_raft_write_entry(
                    &[Arc::new(build_write_batch_for_instance(node, "pod", 3))],
                    node.now,
                )
                .entry
        };
        let mut returned = (stage == 0).then(|| plan_return(&node));
        let retirement = node.shard.build_retire_unused_targets_entry(10, node.now);
        assert_eq!(
            retirement.is_empty(),
            stage == 0,
            "a source with a pending write stays"
        );
        returned = returned.or_else(|| (stage == 1).then(|| plan_return(&node)));
        node.apply_log_entry_unless_empty(retirement);
        if stage == 3 {
            node.write_past_days_to_day_files();
            node.kv.flush().unwrap();
            node.crash_and_recover();
            assert_eq!(node.shard.state.read().head.sources.sorted_ids(), [0]);
        }

        node.append_and_apply_log_entry(returned.unwrap_or_else(|| plan_return(&node)));
        assert_eq!(
            node.shard.state.read().head.sources.next_id,
            if stage == 0 { 2 } else { 3 },
            "ids are not reused"
        );
        for replica in [&node, &node.new_replica_from_log_replay()] {
            let found = sample_counts(
                replica,
                &build_series_select_request(
                    vec![Matcher::equal("instance", "pod")],
                    TimeRange::ALL,
                ),
            )
            .unwrap();
            assert_eq!(found.into_values().collect::<Vec<_>>(), [2, 2, 2]);
        }
    }
}
