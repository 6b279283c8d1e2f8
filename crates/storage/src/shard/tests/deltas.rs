//! Tests of converting OTLP delta points to cumulative totals: retries, reordering, several
//! senders, failover.

use model::Code;
use model::seam::{DeltaOrigin, RejectReason};
use proptest::prelude::*;

use super::*;

/// Returns a batch of OTLP delta points from (second, amount) pairs: floats for series 0, and
/// histograms with `amount` observations for series 1. Each point lists its series again, as in
/// OTLP.
fn build_otlp_delta_batch(points: &[(i64, u32)]) -> ShardBatch {
    let mut out = ShardBatch {
        is_delta: true,
        ..build_shard_write_batch(&[], None)
    };
    for (second, amount) in points {
        let timestamp = START + second * 1000;
        let value = f64::from(*amount);
        out.samples.push(Sample { timestamp, value });
        out.starts.push(timestamp - 1000);
        out.series.push(ShardSeries::New {
            labels: series_labels(0),
            key: 0,
        });
        out.ends
            .push((out.samples.len() as u32, out.histograms.len() as u32));

        let histogram = Histogram {
            integer: true,
            schema: 8 - (amount % 3) as i8,
            count: value,
            sum: value,
            positive_spans: vec![Span {
                offset: *amount as i32 * 20,
                length: 1,
            }],
            positive_buckets: vec![value],
            ..Histogram::default()
        };
        out.histograms.push((timestamp, Arc::new(histogram)));
        out.histogram_starts.push(timestamp - 1000);
        out.series.push(ShardSeries::New {
            labels: series_labels(1),
            key: 7,
        });
        out.ends
            .push((out.samples.len() as u32, out.histograms.len() as u32));
    }
    out
}

/// Returns a batch of delta points from `worker`, tagged with their origin as the current version's
/// router does. Each point is `(start, end, amount)`, with times in ms after `START`.
fn build_otlp_delta_batch_from_sender(worker: u64, points: &[(i64, i64, u32)]) -> ShardBatch {
    let mut out = build_otlp_delta_batch(
        &points
            .iter()
            .map(|(_, _, amount)| (0, *amount))
            .collect::<Vec<_>>(),
    );
    for (position, (start, end, _)) in points.iter().enumerate() {
        let point = (worker + 1) << 20 | *end as u64;
        let origin = DeltaOrigin::new(START + start, START + end, point).to_start_timestamp();
        (out.samples[position].timestamp, out.starts[position]) = (START + end, origin);
        (out.histograms[position].0, out.histogram_starts[position]) = (START + end, origin);
    }
    out
}

fn read_stored_series_by_number(node: &Node, i: usize) -> SeriesData {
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
    data
}

/// Returns each stored cumulative total with its time in ms after `START`. Asserts that the float
/// series and the histogram series have the same totals.
fn stored_cumulative_totals(node: &Node) -> Vec<(i64, f64)> {
    let floats = read_stored_series_by_number(node, 0);
    let histograms = read_stored_series_by_number(node, 1);
    assert_eq!(floats.timestamps, histograms.timestamps);
    for (row, histogram) in &histograms.histograms {
        let in_buckets: f64 = histogram.positive_buckets.iter().sum();
        assert_eq!(
            [histogram.count, histogram.sum, in_buckets],
            [floats.values[*row as usize]; 3]
        );
    }
    floats
        .timestamps
        .iter()
        .map(|timestamp| timestamp - START)
        .zip(floats.values)
        .collect()
}

fn cumulative_totals_in_write_report(report: &ShardReport) -> Vec<f64> {
    report
        .totals
        .iter()
        .filter(|total| total.series == 0)
        .map(|total| total.sample.value)
        .collect()
}

#[test]
fn otlp_deltas_are_added_once_across_retries_and_a_failover() {
    let mut node = Node::new();
    assert_eq!(
        cumulative_totals_in_write_report(
            &node.write_batch(build_otlp_delta_batch(&[(20, 2), (10, 1)]))
        ),
        [0.0, 1.0, 3.0]
    );
    node.crash_and_recover();
    let retry = node.write_batch(build_otlp_delta_batch(&[
        (20, 2),
        (10, 1),
        (30, 4),
        (30, 4),
    ]));
    assert_eq!(
        (
            cumulative_totals_in_write_report(&retry),
            retry.rejected.len()
        ),
        (vec![1.0, 3.0, 7.0], 0)
    );
    assert_eq!(
        stored_cumulative_totals(&node),
        [(9000, 0.0), (10_000, 1.0), (20_000, 3.0), (30_000, 7.0)]
    );
}

#[test]
fn an_out_of_order_otlp_delta_is_added_after_the_newest_sample() {
    let (kv, store) = memory_store(StoreConfig::default());
    let mut node = Node::with_store(&kv, &store, 0);
    node.write_batch(build_otlp_delta_batch(&[(20, 2), (40, 8)]));
    for _retry in 0..2 {
        assert!(
            node.write_batch(build_otlp_delta_batch(&[(10, 1), (30, 4)]))
                .rejected
                .is_empty()
        );
        assert_eq!(
            stored_cumulative_totals(&node),
            [
                (10_000, 0.0),
                (19_000, 0.0),
                (20_000, 2.0),
                (30_000, 2.0),
                (40_000, 10.0),
                (40_001, 15.0)
            ]
        );
    }
    assert!(store.out_of_order_warnings().is_empty());

    store.set_out_of_order_window(Some(0));
    assert_eq!(
        node.write_batch(build_otlp_delta_batch(&[(35, 1)]))
            .rejected,
        [(RejectReason::OutOfOrder, 2)].into()
    );
    assert_eq!(
        stored_cumulative_totals(&node).last(),
        Some(&(40_001, 15.0))
    );
}

#[test]
fn otlp_deltas_with_the_same_timestamp_are_all_counted() {
    let mut node = Node::new();
    for _retry in 0..2 {
        for (worker, amount) in [(0, 1), (1, 1), (0, 5)] {
            assert!(
                node.write_batch(build_otlp_delta_batch_from_sender(
                    worker,
                    &[(0, 1000, amount)]
                ))
                .rejected
                .is_empty()
            );
        }
        assert_eq!(
            stored_cumulative_totals(&node),
            [(0, 0.0), (1000, 1.0), (1001, 2.0), (1002, 7.0)]
        );
        node.crash_and_recover();
    }
}

#[test]
fn identical_delta_from_second_worker_is_not_taken_for_a_retry_after_failover() {
    let mut node = Node::new();
    node.write_batch(build_otlp_delta_batch_from_sender(0, &[(0, 1000, 1)]));
    let first = build_otlp_delta_batch_from_sender(0, &[(1000, 2000, 1)]);
    let mut second = first.clone();
    let origin = DeltaOrigin::new(START + 1000, START + 2000, 77).to_start_timestamp();
    (second.starts[0], second.histogram_starts[0]) = (origin, origin);

    for _retry in 0..2 {
        for batch in [&first, &second, &first, &second] {
            assert!(node.write_batch(batch.clone()).rejected.is_empty());
            node.crash_and_recover();
        }
        assert_eq!(
            stored_cumulative_totals(&node),
            [(0, 0.0), (1000, 1.0), (2000, 2.0), (2001, 3.0)]
        );
        node.shard.flush().unwrap();
    }
}

#[test]
fn otlp_delta_is_rejected_when_all_nearby_timestamps_already_have_samples() {
    let mut node = Node::new();
    node.write_batch(build_otlp_delta_batch_from_sender(
        0,
        &(1..=1000).map(|end| (0, end, 1)).collect::<Vec<_>>(),
    ));
    let report = node.write_batch(build_otlp_delta_batch_from_sender(
        1,
        &[(0, 1, 1), (0, 2, 1)],
    ));
    assert_eq!(
        report.rejected,
        [(RejectReason::DuplicateTimestamp, 2)].into()
    );
    assert_eq!(
        stored_cumulative_totals(&node).last(),
        Some(&(1001, 1001.0))
    );
}

#[test]
fn initial_zero_sample_is_at_most_a_minute_before_the_first_otlp_delta() {
    for (start, zero_at) in [
        (-5000, -5000),
        (-600_000, -60_000),
        (-START, -60_000),
        (0, -60_000),
    ] {
        let mut node = Node::new();
        node.write_batch(build_otlp_delta_batch_from_sender(0, &[(start, 0, 50)]));
        assert_eq!(stored_cumulative_totals(&node), [(zero_at, 0.0), (0, 50.0)]);
    }
}

#[test]
fn retried_otlp_delta_is_deduplicated_without_a_receipt_or_a_point_hash() {
    // This total does not record which delta it came from.
    let mut node = Node::new();
    node.write_batch(ShardBatch {
        is_delta: false,
        ..build_otlp_delta_batch(&[(10, 3)])
    });
    node.write_batch(build_otlp_delta_batch_from_sender(0, &[(9000, 10_000, 3)]));
    // Each of these deltas arrives twice, with and without the hash of its point, in both orders.
    node.write_batch(build_otlp_delta_batch(&[(20, 1)]));
    node.write_batch(build_otlp_delta_batch_from_sender(
        0,
        &[(19_000, 20_000, 1), (29_000, 30_000, 1)],
    ));
    node.write_batch(build_otlp_delta_batch(&[(30, 1)]));
    assert_eq!(
        stored_cumulative_totals(&node),
        [(10_000, 3.0), (20_000, 4.0), (30_000, 5.0)]
    );
}

#[test]
fn otlp_delta_is_rejected_as_retryable_until_the_previous_total_is_committed() {
    let mut node = Node::new();
    for second in [10, 30] {
        let first = Arc::new(build_otlp_delta_batch(&[(second, 1)]));
        let next = Arc::new(build_otlp_delta_batch(&[(second + 10, 1)]));
        let plan = node
            .shard
            .plan_raft_write_entry(&[first, Arc::clone(&next)], node.now);
        let pipelined = node
            .shard
            .plan_raft_write_entry(std::slice::from_ref(&next), node.now);
        for verdict in [&plan.verdicts[1], &pipelined.verdicts[0]] {
            assert!(
                matches!(verdict, PlannedBatch::Rejected(ShardWriteError::Failed(f)) if f.code == Code::Unavailable)
            );
        }
        node.append_and_apply_log_entry(plan.entry);
        node.write_batch((*next).clone());
    }

    // A delta whose log entry is lost in a leader crash is not added to the total.
    assert!(
        !node
            .shard
            .plan_raft_write_entry(&[Arc::new(build_otlp_delta_batch(&[(50, 100)]))], node.now)
            .entry
            .is_empty()
    );
    node.crash_and_recover();
    node.write_batch(build_otlp_delta_batch(&[(60, 1)]));
    assert_eq!(stored_cumulative_totals(&node).last(), Some(&(60_000, 5.0)));
}

#[test]
fn cumulative_total_of_otlp_deltas_restarts_after_a_staleness_marker() {
    let mut node = Node::new();
    node.write_batch(build_otlp_delta_batch(&[(10, 5)]));
    node.write_batch(build_shard_write_batch(
        &[(0, vec![(START + 11_000, STALE_NAN_BITS)])],
        None,
    ));
    assert_eq!(
        cumulative_totals_in_write_report(&node.write_batch(build_otlp_delta_batch(&[(20, 1)]))),
        [0.0, 1.0]
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    /// The generated timestamps cross midnight and fill several tiles (compressed rows of the
    /// head).
    #[test]
    fn delta_total_is_correct_for_any_order_of_requests_and_retries(
        requests in prop::collection::vec((prop::collection::vec(0..90_i64, 1..6), 0..8_u8), 1..60),
    ) {
        let amount = |second: i64| (second * 7 % 11) as u32;
        let mut node = Node::new();
        let mut sent = BTreeMap::new();
        for (number, (seconds, event)) in (0..).zip(requests) {
            // Timestamps grow with the request number but are scattered, so that both in-order and
            // out-of-order deltas occur.
            let points: Vec<_> = seconds.iter().map(|s| s / 8 + number * 2 - s % 3 * 20).map(|s| (s, amount(s.abs()))).collect();
            prop_assert!(node.write_batch(build_otlp_delta_batch(&points)).rejected.is_empty());
            sent.extend(points);
            match event {
                0 => node.crash_and_recover(),
                1 => drop(node.shard.flush().unwrap()),
                _ => {}
            }
        }

        let totals: Vec<f64> = stored_cumulative_totals(&node).into_iter().map(|(_, total)| total).collect();
        prop_assert!(totals.is_sorted(), "{totals:?}");
        prop_assert_eq!(totals.last().copied(), Some(f64::from(sent.values().sum::<u32>())));
    }

    /// The senders' OTLP deltas cover only a few milliseconds each, so deltas of different senders
    /// often have equal timestamps and values.
    #[test]
    fn otlp_deltas_of_several_senders_are_each_counted_once(
        workers in prop::collection::vec(prop::collection::vec((1..5_i64, 0..3_u32), 30), 1..5),
        requests in prop::collection::vec((0..4_usize, 0..12_usize, 1..4_usize, 0..10_u8), 1..80),
    ) {
        let points = |intervals: &Vec<(i64, u32)>| {
            let mut end = 29_950;
            let point = |(length, amount): &(i64, u32)| {
                end += length;
                (end - length, end, *amount)
            };
            intervals.iter().map(point).collect::<Vec<_>>()
        };

        let workers: Vec<_> = workers.iter().map(points).collect();
        let mut node = Node::new();
        let mut sent = BTreeMap::new();
        for (number, (worker, delay, length, event)) in requests.into_iter().enumerate() {
            let worker = worker % workers.len();
            let first = (number / 3).saturating_sub(delay * delay / 12);
            let points = &workers[worker][first..first + length];
            prop_assert!(node.write_batch(build_otlp_delta_batch_from_sender(worker as u64, points)).rejected.is_empty());
            sent.extend(points.iter().map(|(_, end, amount)| ((worker, *end), *amount)));
            let totals: Vec<f64> = stored_cumulative_totals(&node).into_iter().map(|(_, total)| total).collect();
            prop_assert!(totals[0] == 0.0 && totals.is_sorted(), "{totals:?}");
            prop_assert_eq!(totals.last().copied(), Some(f64::from(sent.values().sum::<u32>())));
            match event {
                0 => node.crash_and_recover(),
                1 => drop(node.shard.flush().unwrap()),
                _ => {}
            }
        }
    }
}
