//! Tests that an erasure removes series from memory, but not while a log entry may refer to them.

use super::*;

#[test]
fn a_deleted_series_leaves_memory_only_once_its_eviction_is_final() {
    let mut node = Node::new();
    (node.shard.compaction.writes_day_files).store(true, Ordering::Relaxed);
    let samples = [(0, vec![(START, 7)]), (1, vec![(START, 8)])];
    node.write_batch(build_shard_write_batch(&samples, None));
    node.delete_metric("m0", TimeRange::ALL);

    // Each round flushes, as does the write of a neighbour in between.
    let run_round = |node: &mut Node| {
        node.apply_log_entry_unless_empty(node.shard.build_erase_series_entry(100, node.now));
        node.shard.erase_series_from_head().unwrap()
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
