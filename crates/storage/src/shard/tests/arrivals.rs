//! Imported history: eviction goes by the arrival of samples, and a day is sealed when it is quiet.

use model::seam::ShardBatch;
use model::{STALE_NAN_BITS, TimeRange};

use super::{HISTOGRAM, Node, START, any_series, batch, labels};
use crate::head::arrivals::QUIET_MS;
use crate::head::{DAY_MS, day_of};

const MINUTE: i64 = 60_000;
const IDLE: i64 = 180 * MINUTE;
const ENDED: i64 = 10 * MINUTE;
/// Noon, a month ago.
const PAST: i64 = START - 30 * DAY_MS - DAY_MS / 2;

fn import(node: &mut Node, series: usize, timestamp: i64, bits: u64) {
    let batch = ShardBatch { ignores_window: true, ..batch(&[(series, vec![(timestamp, bits)])], None) };
    assert!(node.write(batch).rejected.is_empty());
}

/// Lets time pass and evicts as maintenance does. Returns the number of series that still take samples.
fn sweep(node: &mut Node, after: i64) -> usize {
    node.now += after;
    loop {
        let entry = node.shard.plan_evict_ended(node.now - IDLE, node.now - ENDED, 100, node.now);
        if entry.is_empty() {
            return node.shard.state.read().head.n_active();
        }
        node.commit(entry);
    }
}

/// Flushes and does all background work. Returns whether the day of `PAST` is sealed.
fn maintain(node: &mut Node) -> bool {
    node.tick();
    node.shard.flush().unwrap();
    while node.shard.merge_step(1 << 20).unwrap().more {}
    node.shard.days.known.read().get(&day_of(PAST)).is_some_and(|day| day.sealed)
}

#[test]
fn imported_series_are_created_once_and_evicted_when_nothing_arrives() {
    let mut node = Node::new();
    for day in 0..5 {
        import(&mut node, 0, PAST + day * DAY_MS, 7);
        import(&mut node, 1, PAST + day * DAY_MS, HISTOGRAM | 3);
        for _ in 0..70 {
            assert_eq!(sweep(&mut node, MINUTE), 2);
        }
    }
    assert_eq!(node.shard.metrics.series_created.get(), 2);
    assert_eq!(sweep(&mut node, IDLE - 70 * MINUTE), 2);
    assert_eq!(sweep(&mut node, 1), 0);
    let wanted: Vec<(i64, u64)> = (0..5).map(|day| (PAST + day * DAY_MS, 7)).collect();
    assert_eq!(node.read(any_series(), TimeRange::ALL)[&labels(0)], wanted);
}

#[test]
fn an_imported_staleness_marker_counts_from_its_arrival() {
    let mut node = Node::new();
    import(&mut node, 0, PAST, 7);
    import(&mut node, 0, PAST + MINUTE, STALE_NAN_BITS);
    assert_eq!((sweep(&mut node, ENDED), node.shard.n_ended(node.now - ENDED)), (1, 0));
    assert_eq!(node.shard.n_ended(node.now - ENDED + 1), 1);
    assert_eq!(sweep(&mut node, 1), 0);
}

#[test]
fn an_import_does_not_keep_other_series_of_its_target() {
    let mut node = Node::new();
    node.write(batch(&[(0, vec![(START, 7)]), (1, vec![(START, 7)])], None));
    node.now += IDLE;
    import(&mut node, 0, PAST, 7);
    assert_eq!(sweep(&mut node, 1), 1);
    assert_eq!(sweep(&mut node, IDLE), 0);
}

#[test]
fn series_that_an_import_has_left_behind_are_evicted_early() {
    let mut node = Node::new();
    import(&mut node, 0, PAST, 7);
    // Series 0 may still follow while the next day is written.
    for minute in 0..30 {
        import(&mut node, 1, PAST + DAY_MS + minute, 7);
        assert_eq!(sweep(&mut node, MINUTE), 2);
    }
    for minute in 1..=10 {
        import(&mut node, 1, PAST + 2 * DAY_MS + minute, 7);
        assert_eq!(sweep(&mut node, MINUTE), if minute < 10 { 2 } else { 1 }, "minute {minute}");
    }
    assert_eq!(node.read(any_series(), TimeRange::ALL)[&labels(0)], [(PAST, 7)]);
}

#[test]
fn a_day_is_sealed_once_after_each_import() {
    let mut node = Node::new();
    // Behind a live sample the imported ones are out of order, so each flush takes all of them out of memory.
    node.write(batch(&[(0, vec![(START, 7)])], None));
    let mut wanted = Vec::new();
    for _ in ["a new day", "a reopened day"] {
        let merged = node.shard.metrics.merged_bytes.get();
        for _ in 0..5 {
            let timestamp = PAST + wanted.len() as i64;
            import(&mut node, 0, timestamp, 7);
            wanted.push((timestamp, 7));
            node.now += QUIET_MS - 1;
            assert!(!maintain(&mut node));
        }
        assert_eq!(node.shard.metrics.merged_bytes.get(), merged, "its pages are not rewritten meanwhile");
        node.now += 1;
        assert!(maintain(&mut node));
        assert!(node.shard.metrics.merged_bytes.get() > merged);
        node.crash();
        assert_eq!(node.read(any_series(), TimeRange::closed(PAST, START - 1))[&labels(0)], wanted);
    }
}

#[test]
fn arrivals_by_a_clock_that_was_ahead_hold_nothing_back() {
    let mut node = Node::new();
    node.now += 100 * DAY_MS;
    import(&mut node, 0, PAST, 7);
    node.now = START;
    assert!(maintain(&mut node));
    assert_eq!(sweep(&mut node, MINUTE), 0);
}
