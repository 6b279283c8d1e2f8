//! Tests of out-of-order samples: the out-of-order window, staleness markers, interleaved senders,
//! and waiting for a flush.

use model::Code;
use model::seam::{RejectReason, WriteOrigin};

use super::*;

const MINUTE: i64 = 60_000;

fn shard_leader_with_out_of_order_window(window_ms: Option<i64>) -> (Arc<Store>, Node) {
    let (kv, store) = memory_store(StoreConfig {
        out_of_order_window_ms: window_ms,
        ..StoreConfig::default()
    });
    let node = Node::with_store(&kv, &store, 0);
    (store, node)
}

/// Returns a batch in which test series `i` has `value` at each of `seconds`, counted from `START`.
fn write_batch_with_samples_at_seconds(
    i: usize,
    value: u64,
    seconds: impl IntoIterator<Item = i64>,
) -> ShardBatch {
    build_shard_write_batch(
        &[(
            i,
            seconds
                .into_iter()
                .map(|second| (START + second * 1000, value))
                .collect(),
        )],
        None,
    )
}

fn count_out_of_order_rejections(report: &ShardReport) -> u64 {
    assert!(
        report
            .rejected
            .keys()
            .all(|reason| *reason == RejectReason::OutOfOrder),
        "{report:?}"
    );
    report.rejected.values().sum()
}

/// Returns the seconds after `START` at which series `i` has samples or staleness markers.
fn stored_sample_seconds(node: &Node, i: usize) -> Vec<i64> {
    let request = build_series_select_request(
        vec![Matcher::equal("__name__", format!("m{i}"))],
        TimeRange::ALL,
    );
    let reader = node.shard.series_reader();
    let mut data = SeriesData::default();
    assert!(
        reader
            .select(&request)
            .unwrap()
            .next_series(&mut data)
            .unwrap()
    );
    data.timestamps
        .iter()
        .map(|timestamp| (timestamp - START) / 1000)
        .collect()
}

fn out_of_order_warning_counts(store: &Store) -> Vec<(&'static str, u64)> {
    store
        .out_of_order_warnings()
        .iter()
        .map(|warning| (warning.reason, warning.samples))
        .collect()
}

fn is_rejected_as_unavailable(verdict: &PlannedBatch) -> bool {
    matches!(verdict, PlannedBatch::Rejected(ShardWriteError::Failed(failure)) if failure.code == Code::Unavailable)
}

#[test]
fn zero_out_of_order_window_rejects_older_samples_and_accepts_retries() {
    for value in [1, HISTOGRAM | 4] {
        let (store, mut node) = shard_leader_with_out_of_order_window(Some(0));
        let all_samples =
            || write_batch_with_samples_at_seconds(0, value, (0..100).map(|k| k * 15));
        assert_eq!(
            count_out_of_order_rejections(&node.write_batch(all_samples())),
            0
        );
        node.shard.flush().unwrap();
        let retry = node.write_batch(all_samples());
        assert_eq!(
            (
                retry.written.samples + retry.written.histograms,
                count_out_of_order_rejections(&retry)
            ),
            (100, 0)
        );
        assert_eq!(
            count_out_of_order_rejections(&node.write_batch(write_batch_with_samples_at_seconds(
                0,
                value,
                [7, 1484, 1500, 1499]
            ))),
            3
        );
        assert_eq!(stored_sample_seconds(&node, 0).len(), 101);
        assert_eq!(
            count_out_of_order_rejections(&node.write_batch(write_batch_with_samples_at_seconds(
                1,
                value,
                [-9000]
            ))),
            0,
            "old, but in order"
        );
        let twice = build_shard_write_batch(
            &[(2, vec![(START + 9, value)]), (2, vec![(START, value)])],
            None,
        );
        assert_eq!(
            count_out_of_order_rejections(&node.write_batch(twice)),
            1,
            "a new series listed twice in a batch"
        );

        assert_eq!(
            count_out_of_order_rejections(&node.write_batch(ShardBatch {
                ignores_window: true,
                ..write_batch_with_samples_at_seconds(0, value, [7])
            })),
            0
        );
        store.set_out_of_order_window(None);
        assert_eq!(
            count_out_of_order_rejections(&node.write_batch(write_batch_with_samples_at_seconds(
                0,
                value,
                [8]
            ))),
            0
        );
        assert_eq!(stored_sample_seconds(&node, 0)[..4], [0, 7, 8, 15]);
    }
}

#[test]
fn out_of_order_window_is_relative_to_the_tenants_newest_sample() {
    let (store, mut node) = shard_leader_with_out_of_order_window(Some(10 * MINUTE));
    node.write_batch(write_batch_with_samples_at_seconds(0, 1, [1000]));
    assert_eq!(
        node.write_batch(write_batch_with_samples_at_seconds(0, 1, [400, 399]))
            .rejections,
        [(0, START + 399_000, RejectReason::OutOfOrder)]
    );

    let mut other_shard = Node::with_store(&node.kv, &store, 1);
    other_shard.write_batch(ShardBatch {
        tenant: Some(TenantId::new("other").unwrap()),
        ..write_batch_with_samples_at_seconds(1, 1, [9000])
    });
    other_shard.write_batch(write_batch_with_samples_at_seconds(1, 1, [1500]));
    assert_eq!(
        count_out_of_order_rejections(&node.write_batch(write_batch_with_samples_at_seconds(
            0,
            1,
            [899, 900]
        ))),
        1
    );
    assert_eq!(stored_sample_seconds(&node, 0), [400, 900, 1000]);
}

#[test]
fn write_that_depends_on_an_uncommitted_log_entry_must_be_retried() {
    let (_store, mut node) = shard_leader_with_out_of_order_window(Some(0));
    node.write_batch(write_batch_with_samples_at_seconds(0, 1, [0]));
    let first = Arc::new(write_batch_with_samples_at_seconds(0, 1, [10, 20]));
    let other_sender = Arc::new(write_batch_with_samples_at_seconds(0, 2, [15]));

    let in_flight = node
        .shard
        .plan_raft_write_entry(&[Arc::clone(&first), Arc::clone(&other_sender)], node.now);
    assert!(is_rejected_as_unavailable(&in_flight.verdicts[1]));
    let retry = node
        .shard
        .plan_raft_write_entry(&[Arc::clone(&first)], node.now);
    assert!(is_rejected_as_unavailable(&retry.verdicts[0]) && retry.entry.is_empty());

    node.append_and_apply_log_entry(in_flight.entry);
    assert_eq!(
        count_out_of_order_rejections(&node.write_batch((*first).clone())),
        0
    );
    assert_eq!(
        count_out_of_order_rejections(&node.write_batch((*other_sender).clone())),
        1
    );
    assert_eq!(stored_sample_seconds(&node, 0), [0, 10, 20]);
}

#[test]
fn staleness_marker_does_not_end_a_series_that_has_continued() {
    let (store, mut node) = shard_leader_with_out_of_order_window(None);
    let stale_histogram = |second: i64| ShardBatch {
        histograms: vec![(START + second * 1000, Arc::new(Histogram::stale_marker()))],
        ..write_batch_with_samples_at_seconds(1, HISTOGRAM, [second])
    };
    let scrapes = || (0..100).map(|k| k * 15);
    node.write_batch(write_batch_with_samples_at_seconds(0, 1, scrapes()));
    node.write_batch(write_batch_with_samples_at_seconds(
        1,
        HISTOGRAM | 4,
        scrapes(),
    ));

    // The staleness markers are out of order. They fall just before midnight, among samples that
    // are already in chunks, and among the head's newest samples. The second round repeats the
    // writes after a flush.
    for _ in 0..2 {
        for second in [29, 100, 1480] {
            let marker = node.write_batch(write_batch_with_samples_at_seconds(
                0,
                STALE_NAN_BITS,
                [second],
            ));
            assert_eq!(
                (
                    marker.written.samples,
                    count_out_of_order_rejections(&marker)
                ),
                (1, 0)
            );
            assert_eq!(
                node.write_batch(stale_histogram(second)).written.histograms,
                1
            );
        }
        node.shard.flush().unwrap();
    }
    assert_eq!(
        [
            stored_sample_seconds(&node, 0),
            stored_sample_seconds(&node, 1)
        ],
        [(); 2].map(|()| scrapes().collect::<Vec<_>>())
    );
    assert_eq!(
        out_of_order_warning_counts(&store),
        [("late_staleness_marker", 12)]
    );

    // The staleness marker is also dropped if the newer sample is still uncommitted, or in the same
    // batch.
    let in_flight = node.shard.plan_raft_write_entry(
        &[Arc::new(write_batch_with_samples_at_seconds(0, 1, [1600]))],
        node.now,
    );
    assert!(
        node.shard
            .plan_raft_write_entry(
                &[Arc::new(write_batch_with_samples_at_seconds(
                    0,
                    STALE_NAN_BITS,
                    [1550]
                ))],
                node.now
            )
            .entry
            .is_empty()
    );
    node.append_and_apply_log_entry(in_flight.entry);
    node.write_batch(build_shard_write_batch(
        &[
            (2, vec![(START + 50_000, 1)]),
            (2, vec![(START, STALE_NAN_BITS)]),
        ],
        None,
    ));
    assert_eq!(stored_sample_seconds(&node, 2), [50]);

    // The shard generates a staleness marker when the series vanishes from a scrape, but drops it
    // because another sender has already written a newer sample.
    let scrape = |series: &[_], timestamp| {
        build_shard_write_batch(
            series,
            Some(ScrapeMark {
                target: 1,
                timestamp,
            }),
        )
    };
    node.write_batch(scrape(&[(3, vec![(START, 1)])], START));
    node.write_batch(write_batch_with_samples_at_seconds(3, 1, [110]));
    node.write_batch(scrape(&[], START + MINUTE));
    assert_eq!(stored_sample_seconds(&node, 3), [0, 110]);
}

#[test]
fn backfill_keeps_staleness_markers_and_causes_no_interleaving_warning() {
    let (store, mut node) = shard_leader_with_out_of_order_window(None);
    node.write_batch(write_batch_with_samples_at_seconds(0, 1, [3600]));
    for past in [
        write_batch_with_samples_at_seconds(0, 1, [0, 15]),
        write_batch_with_samples_at_seconds(0, STALE_NAN_BITS, [30]),
        write_batch_with_samples_at_seconds(0, 1, [60, 3570]),
        write_batch_with_samples_at_seconds(0, 1, [3585]),
    ] {
        node.write_batch(past);
        node.shard.flush().unwrap();
    }
    assert_eq!(
        stored_sample_seconds(&node, 0),
        [0, 15, 30, 60, 3570, 3585, 3600]
    );
    assert_eq!(out_of_order_warning_counts(&store), []);
}

#[test]
fn samples_of_a_second_sender_are_reported_as_interleaved() {
    let (store, mut node) = shard_leader_with_out_of_order_window(None);
    node.write_batch(write_batch_with_samples_at_seconds(
        0,
        1,
        (0..100).map(|k| k * 15),
    ));
    node.write_batch(write_batch_with_samples_at_seconds(0, 1, [15, 30]));
    assert_eq!(
        out_of_order_warning_counts(&store),
        [],
        "a retry is not interleaved"
    );
    node.shard.flush().unwrap();
    assert_eq!(
        count_out_of_order_rejections(&node.write_batch(write_batch_with_samples_at_seconds(
            0,
            2,
            [16, 31, 1471]
        ))),
        0
    );
    assert_eq!(out_of_order_warning_counts(&store), [("interleaved", 3)]);
    let example = format!(
        r#"sample at {} of m0{{instance="h:1", job="a"}}"#,
        START + 16_000
    );
    assert_eq!(store.out_of_order_warnings()[0].example, example);
}

#[test]
fn rules_and_buffered_scrapes_that_fill_a_gap_are_not_reported_as_interleaved() {
    for origin in [WriteOrigin::Rule, WriteOrigin::Scrape] {
        let (store, mut node) = shard_leader_with_out_of_order_window(None);
        for seconds in [[0, 45], [15, 30]] {
            node.write_batch(ShardBatch {
                origin,
                ..write_batch_with_samples_at_seconds(0, 1, seconds)
            });
        }
        assert_eq!(stored_sample_seconds(&node, 0), [0, 15, 30, 45]);
        assert_eq!(out_of_order_warning_counts(&store), [], "{origin:?}");
    }
}

#[test]
fn excess_out_of_order_samples_wait_for_a_flush_and_none_is_rejected() {
    let (kv, store) = memory_store(StoreConfig {
        max_out_of_order_samples: 10,
        ..StoreConfig::default()
    });
    let mut node = Node::with_store(&kv, &store, 0);
    node.write_batch(write_batch_with_samples_at_seconds(0, 1, [1000]));
    assert!(!node.shard.unflushed_data_stats().is_urgent);
    assert_eq!(
        count_out_of_order_rejections(&node.write_batch(write_batch_with_samples_at_seconds(
            0,
            1,
            0..15
        ))),
        0
    );
    assert!(node.shard.unflushed_data_stats().is_urgent);

    for value in [1, HISTOGRAM | 4] {
        let plan = node.shard.plan_raft_write_entry(
            &[Arc::new(write_batch_with_samples_at_seconds(
                0,
                value,
                [1001, 15],
            ))],
            node.now,
        );
        assert!(is_rejected_as_unavailable(&plan.verdicts[0]) && plan.entry.is_empty());
    }
    assert_eq!(
        count_out_of_order_rejections(&node.write_batch(write_batch_with_samples_at_seconds(
            0,
            1,
            [14, 1001]
        ))),
        0,
        "neither sample needs out-of-order capacity"
    );

    node.shard.flush().unwrap();
    assert_eq!(
        count_out_of_order_rejections(&node.write_batch(write_batch_with_samples_at_seconds(
            0,
            1,
            [15]
        ))),
        0
    );
    assert_eq!(stored_sample_seconds(&node, 0).len(), 18);
}

#[test]
fn out_of_order_up_samples_from_two_targets_with_equal_labels_cause_no_warning() {
    for (name, is_scrape, expected) in [
        ("up", true, 0),
        ("up", false, 0),
        ("scrape_errors_total", true, 1),
    ] {
        let (store, mut node) = shard_leader_with_out_of_order_window(None);
        for (target, second) in [(1, 0), (1, 5), (2, 3)] {
            let mut batch = write_batch_with_samples_at_seconds(0, 1, [second]);
            let ShardSeries::New { labels, .. } = &mut batch.series[0] else {
                unreachable!()
            };
            *labels = Labels::from_pairs([("__name__", name), ("instance", "h:1"), ("job", "a")])
                .unwrap();
            batch.scrape = is_scrape.then_some(ScrapeMark {
                target,
                timestamp: START + second * 1000,
            });
            assert_eq!(node.write_batch(batch).written.samples, 1);
        }
        assert_eq!(
            store.out_of_order_warnings().len(),
            expected,
            "{name}, scraped: {is_scrape}"
        );
    }
}

#[test]
fn exemplar_may_be_late_by_less_than_the_window() {
    for (window_ms, written) in [(Some(0), 1), (Some(2_000), 2), (Some(2_001), 3), (None, 3)] {
        for batch_size in [1, 3] {
            let (_store, mut node) = shard_leader_with_out_of_order_window(window_ms);
            let (mut accepted, mut rejected) = (0, 0);
            for seconds in [5, 4, 3].chunks(batch_size) {
                let mut batch = write_batch_with_samples_at_seconds(0, 1, [5]);
                batch.exemplars = Vec::from_iter(seconds.iter().map(|second| {
                    let exemplar = model::Exemplar {
                        labels: Labels::default(),
                        value: 1.0,
                        timestamp: START + second * 1000,
                    };
                    (0, exemplar)
                }));
                let report = node.write_batch(batch);
                accepted += report.written.exemplars;
                rejected += (report.rejected.get(&RejectReason::OutOfOrderExemplar)).unwrap_or(&0);
            }
            assert_eq!(
                (accepted, rejected),
                (written, 3 - written),
                "{window_ms:?}"
            );
        }
    }
}
