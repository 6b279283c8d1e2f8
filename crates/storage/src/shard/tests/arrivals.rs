//! Tests of importing historical samples: eviction is based on the arrival time of samples, and a
//! day is sealed once samples stop arriving.

use model::seam::ShardBatch;
use model::{STALE_NAN_BITS, TimeRange};

use super::{
    HISTOGRAM, Node, START, all_series_matchers, build_shard_write_batch, memory_store,
    series_labels,
};
use crate::StoreConfig;
use crate::head::arrivals::QUIET_MS;
use crate::head::{DAY_MS, day_number_of_timestamp};

const MINUTE: i64 = 60_000;
const IDLE_TIMEOUT: i64 = 180 * MINUTE;
const ENDED_TIMEOUT: i64 = 10 * MINUTE;
/// The timestamp of imported samples: noon, a month before the tests start.
const PAST: i64 = START - 30 * DAY_MS - DAY_MS / 2;

fn import_historical_sample(node: &mut Node, series: usize, timestamp: i64, bits: u64) {
    let batch = ShardBatch {
        ignores_window: true,
        ..build_shard_write_batch(&[(series, vec![(timestamp, bits)])], None)
    };
    assert!(node.write_batch(batch).rejected.is_empty());
}

/// Advances the time and evicts series as maintenance does. Returns the number of active series.
fn advance_clock_and_evict_series(node: &mut Node, elapsed_ms: i64) -> usize {
    node.now += elapsed_ms;
    loop {
        let entry = node.shard.build_evict_idle_and_stale_series_entry(
            node.now - IDLE_TIMEOUT,
            node.now - ENDED_TIMEOUT,
            100,
            node.now,
        );
        if entry.is_empty() {
            return node.shard.state.read().head.active_series_count();
        }
        node.append_and_apply_log_entry(entry);
    }
}

/// Flushes and runs all pending maintenance. Returns whether the day that contains `PAST` is
/// sealed.
fn is_day_sealed_after_maintenance(node: &mut Node) -> bool {
    node.advance_shard_clock();
    node.shard.flush().unwrap();
    while node.shard.run_maintenance_step(1 << 20).unwrap().has_more {}
    node.shard
        .days
        .stored
        .read()
        .get(&day_number_of_timestamp(PAST))
        .is_some_and(|day| day.is_sealed)
}

#[test]
fn imported_series_are_created_once_and_evicted_when_nothing_arrives() {
    let mut node = Node::new();
    for day in 0..5 {
        import_historical_sample(&mut node, 0, PAST + day * DAY_MS, 7);
        import_historical_sample(&mut node, 1, PAST + day * DAY_MS, HISTOGRAM | 3);
        for _ in 0..70 {
            assert_eq!(advance_clock_and_evict_series(&mut node, MINUTE), 2);
        }
    }

    assert_eq!(node.shard.metrics.series_created.get(), 2);
    assert_eq!(
        advance_clock_and_evict_series(&mut node, IDLE_TIMEOUT - 70 * MINUTE),
        2
    );
    assert_eq!(advance_clock_and_evict_series(&mut node, 1), 0);
    let expected: Vec<(i64, u64)> = (0..5).map(|day| (PAST + day * DAY_MS, 7)).collect();
    assert_eq!(
        node.query_samples(all_series_matchers(), TimeRange::ALL)[&series_labels(0)],
        expected
    );
}

#[test]
fn eviction_timeout_of_imported_staleness_marker_starts_at_arrival() {
    let mut node = Node::new();
    import_historical_sample(&mut node, 0, PAST, 7);
    import_historical_sample(&mut node, 0, PAST + MINUTE, STALE_NAN_BITS);
    assert_eq!(
        (
            advance_clock_and_evict_series(&mut node, ENDED_TIMEOUT),
            node.shard.count_ended_series(node.now - ENDED_TIMEOUT)
        ),
        (1, 0)
    );
    assert_eq!(
        node.shard.count_ended_series(node.now - ENDED_TIMEOUT + 1),
        1
    );
    assert_eq!(advance_clock_and_evict_series(&mut node, 1), 0);
}

#[test]
fn import_does_not_delay_eviction_of_other_series_of_its_target() {
    let mut node = Node::new();
    node.write_batch(build_shard_write_batch(
        &[(0, vec![(START, 7)]), (1, vec![(START, 7)])],
        None,
    ));
    node.now += IDLE_TIMEOUT;
    import_historical_sample(&mut node, 0, PAST, 7);
    assert_eq!(advance_clock_and_evict_series(&mut node, 1), 1);
    assert_eq!(advance_clock_and_evict_series(&mut node, IDLE_TIMEOUT), 0);
}

#[test]
fn imported_series_is_evicted_early_once_samples_two_days_newer_are_imported() {
    let mut node = Node::new();
    import_historical_sample(&mut node, 0, PAST, 7);

    // Series 0 is not evicted while samples only one day newer are imported, because it may still
    // get samples itself.
    for minute in 0..30 {
        import_historical_sample(&mut node, 1, PAST + DAY_MS + minute, 7);
        assert_eq!(advance_clock_and_evict_series(&mut node, MINUTE), 2);
    }
    for minute in 1..=10 {
        import_historical_sample(&mut node, 1, PAST + 2 * DAY_MS + minute, 7);
        assert_eq!(
            advance_clock_and_evict_series(&mut node, MINUTE),
            if minute < 10 { 2 } else { 1 },
            "minute {minute}"
        );
    }

    assert_eq!(
        node.query_samples(all_series_matchers(), TimeRange::ALL)[&series_labels(0)],
        [(PAST, 7)]
    );
}

#[test]
fn imported_day_is_compacted_and_sealed_only_after_samples_stop_arriving() {
    let mut node = Node::new();
    // Write a current sample first. The imported samples are then out of order, so each flush moves
    // all of them out of memory.
    node.write_batch(build_shard_write_batch(&[(0, vec![(START, 7)])], None));
    let mut expected = Vec::new();
    for _ in ["a new day", "a reopened day"] {
        let compacted_before = node.shard.metrics.compacted_bytes.get();
        for _ in 0..5 {
            let timestamp = PAST + expected.len() as i64;
            import_historical_sample(&mut node, 0, timestamp, 7);
            expected.push((timestamp, 7));
            node.now += QUIET_MS - 1;
            assert!(!is_day_sealed_after_maintenance(&mut node));
        }
        assert_eq!(
            node.shard.metrics.compacted_bytes.get(),
            compacted_before,
            "its pages are not rewritten meanwhile"
        );

        node.now += 1;
        assert!(is_day_sealed_after_maintenance(&mut node));
        assert!(node.shard.metrics.compacted_bytes.get() > compacted_before);
        node.crash_and_recover();
        assert_eq!(
            node.query_samples(
                all_series_matchers(),
                TimeRange::from_inclusive_bounds(PAST, START - 1)
            )[&series_labels(0)],
            expected
        );
    }
}

#[test]
fn future_arrival_times_delay_neither_sealing_nor_eviction() {
    let mut node = Node::new();
    node.now += 100 * DAY_MS;
    import_historical_sample(&mut node, 0, PAST, 7);
    node.now = START;
    assert!(is_day_sealed_after_maintenance(&mut node));
    assert_eq!(advance_clock_and_evict_series(&mut node, MINUTE), 0);
}

#[test]
fn day_is_sealed_after_the_configured_delay() {
    let (kv, store) = memory_store(StoreConfig {
        seal_delay_ms: 3000,
        ..StoreConfig::default()
    });
    let mut node = Node::with_store(&kv, &store, 3);
    node.write_batch(build_shard_write_batch(&[(0, vec![(START, 7)])], None));
    import_historical_sample(&mut node, 0, PAST, 7);

    node.now += 2999;
    assert!(!is_day_sealed_after_maintenance(&mut node));
    assert_eq!(node.shard.last_arrival_in_complete_days(), None);
    node.now += 1;
    assert!(is_day_sealed_after_maintenance(&mut node));
    assert!(node.shard.last_arrival_in_complete_days().is_some());
}
