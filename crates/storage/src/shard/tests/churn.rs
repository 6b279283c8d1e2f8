//! Tests that sources whose series have ended are removed completely.

use super::*;

fn scrape_batch(node: &Node, instance: &str, metrics: usize) -> ShardBatch {
    float_batch((0..metrics).map(|m| (format!("m{m}"), instance.to_owned(), vec![(node.now, 1.0)])))
}

/// Lets a day pass, and evicts the series that were not written in its last hour.
fn end_day(node: &mut Node) {
    node.now += DAY_MS;
    node.write(scrape_batch(node, "lasting", 1));
    for _ in 0..2 {
        node.commit_if_any(node.shard.plan_evict(node.now - 3_600_000, usize::MAX, node.now));
        node.now += 60_000;
    }
    node.seal_days();
}

#[test]
fn constant_churn_stops_growing_once_retention_deletes() {
    let mut node = Node { now: START + DAY_MS / 8, ..Node::new() };
    let mut sizes = Vec::new();
    for day in 0..60 {
        (0..20).for_each(|pod| drop(node.write(scrape_batch(&node, &format!("pod-{day:02}-{pod}"), 50))));
        end_day(&mut node);
        node.commit(node.shard.plan_retention(node.now - 5 * DAY_MS, node.now));
        let records: usize = Family::ALL.map(|family| node.kv.keys(family).len()).iter().sum();
        let sources = node.shard.state.read().head.sources.ids().len();
        sizes.push([node.shard.memory_bytes(), records, sources, node.file_names().len()]);
    }

    for (column, resource) in
        ["memory", "records that a restart loads", "sources that housekeeping scans", "files"]
            .iter()
            .enumerate()
    {
        let [early, late] =
            [&sizes[10..20], &sizes[50..]].map(|days| days.iter().map(|size| size[column]).max().unwrap());
        assert!(late <= early + early / 20, "{resource} grew from {early} to {late}");
    }
    assert!(node.shard.metrics.sources_removed.get() > 1100);
    assert_eq!(node.new_follower().shard.state_hash(), node.shard.state_hash());
}

#[test]
fn target_can_return_at_any_stage_of_its_retirement() {
    for point in 0..4 {
        let mut node = Node { now: START + DAY_MS / 8, ..Node::new() };
        node.write(scrape_batch(&node, "lasting", 1));
        node.write(ShardBatch {
            scrape: Some(ScrapeMark { target: 1, timestamp: node.now }),
            ..scrape_batch(&node, "pod", 3)
        });
        end_day(&mut node);

        let plan_return =
            |node: &Node| node.shard.plan(&[Arc::new(scrape_batch(node, "pod", 3))], node.now).entry;
        let mut returned = (point == 0).then(|| plan_return(&node));
        let retirement = node.shard.plan_retire(10, node.now);
        assert_eq!(retirement.is_empty(), point == 0, "a source with a pending write stays");
        returned = returned.or_else(|| (point == 1).then(|| plan_return(&node)));
        node.commit_if_any(retirement);
        if point == 3 {
            node.seal_days();
            node.kv.flush().unwrap();
            node.crash_and_recover();
            assert_eq!(node.shard.state.read().head.sources.ids(), [0]);
        }

        node.commit(returned.unwrap_or_else(|| plan_return(&node)));
        assert_eq!(
            node.shard.state.read().head.sources.next_id,
            if point == 0 { 2 } else { 3 },
            "ids are not reused"
        );
        for replica in [&node, &node.new_follower()] {
            let found = sample_counts(
                replica,
                &select_request(vec![Matcher::equal("instance", "pod")], TimeRange::ALL),
            )
            .unwrap();
            assert_eq!(found.into_values().collect::<Vec<_>>(), [2, 2, 2]);
        }
    }
}
