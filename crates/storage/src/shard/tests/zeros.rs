//! Tests of the zeros that a leader adds at the start timestamps of counters.

use model::seam::WriteOrigin;

use super::*;

fn leader_that_adds_zeros() -> Node {
    let (kv, store) = memory_store(StoreConfig {
        adds_zeros_at_start: true,
        ..StoreConfig::default()
    });
    Node::with_store(&kv, &store, 0)
}

/// Returns a batch of one series with the `points` (start, time, value), in seconds after `START`.
fn counter_batch(points: &[(i64, i64, f64)], is_histogram: bool) -> ShardBatch {
    let mut batch = build_shard_write_batch(&[(0, Vec::new())], None);
    for &(start, second, value) in points {
        let (start, timestamp) = (START + start * 1000, START + second * 1000);
        if is_histogram {
            let histogram = Histogram {
                count: value,
                zero_count: value,
                ..Histogram::default()
            };
            batch.histograms.push((timestamp, Arc::new(histogram)));
            batch.histogram_starts.push(start);
        } else {
            batch.samples.push(Sample { timestamp, value });
            batch.starts.push(start);
        }
    }
    batch.ends = vec![(batch.samples.len() as u32, batch.histograms.len() as u32)];
    batch
}

/// Returns the second and the value or count of each stored sample.
fn stored_points(node: &Node) -> Vec<(i64, f64)> {
    let request =
        build_series_select_request(vec![Matcher::equal("__name__", "m0")], TimeRange::ALL);
    let reader = node.shard.series_reader();
    let mut data = SeriesData::default();
    assert!(
        reader
            .select(&request)
            .unwrap()
            .next_series(&mut data)
            .unwrap()
    );
    for (row, histogram) in &data.histograms {
        data.values[*row as usize] = histogram.count;
    }
    let seconds = data.timestamps.iter().map(|time| (time - START) / 1000);
    seconds.zip(data.values.iter().copied()).collect()
}

#[test]
fn new_and_reset_counters_get_one_zero_each() {
    for is_histogram in [false, true] {
        let mut node = leader_that_adds_zeros();
        for points in [
            &[(5, 10, 1.0), (5, 20, 2.0)][..],
            // A retry, and a start timestamp that moves but stays before the newest sample.
            &[(5, 10, 1.0), (5, 20, 2.0)],
            &[(15, 30, 3.0)],
            &[(35, 40, 7.0), (45, 50, 8.0)],
            // An out-of-order sample, and a start timestamp that is not before its sample.
            &[(22, 25, 2.0), (60, 60, 9.0)],
        ] {
            let written = node
                .write_batch(counter_batch(points, is_histogram))
                .written;
            assert_eq!(written.samples + written.histograms, points.len() as u64);
        }

        let expected = [
            (5, 0.0),
            (10, 1.0),
            (20, 2.0),
            (25, 2.0),
            (30, 3.0),
            (35, 0.0),
            (40, 7.0),
            (45, 0.0),
            (50, 8.0),
            (60, 9.0),
        ];
        assert_eq!(stored_points(&node), expected);
        assert_eq!(stored_points(&node.new_replica_from_log_replay()), expected);
    }
}

#[test]
fn old_counters_imports_and_leaders_without_the_feature_get_no_zero() {
    let new_counter = || counter_batch(&[(5, 10, 1.0)], false);
    let import = ShardBatch {
        origin: WriteOrigin::Import,
        ..new_counter()
    };
    let started_before_retention = ShardBatch {
        min_timestamp: START + 6000,
        ..new_counter()
    };
    for (mut node, batch) in [
        (
            leader_that_adds_zeros(),
            counter_batch(&[(-3600, 10, 1.0)], false),
        ),
        (leader_that_adds_zeros(), import),
        (leader_that_adds_zeros(), started_before_retention),
        (Node::new(), new_counter()),
    ] {
        assert!(node.write_batch(batch).rejected.is_empty());
        assert_eq!(stored_points(&node), [(10, 1.0)]);
    }
}
