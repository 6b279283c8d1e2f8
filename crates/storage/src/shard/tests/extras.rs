//! Tests of storing data other than float samples: histograms, start timestamps, exemplars and
//! metadata.

use std::sync::Arc;

use model::histogram::Span;
use model::seam::{RejectReason, SeriesData};
use model::{Exemplar, Histogram, Labels, LogIndex, MetricKind, MetricMetadata, TimeRange};

use super::*;

/// One batch has a histogram and a float for the same series and timestamp, and the float is kept.
/// The randomized tests' reference model cannot express this case.
#[test]
fn float_wins_over_histogram_at_the_same_timestamp_in_a_batch() {
    let mut node = Node::new();
    let report = node.write_batch(build_shard_write_batch(
        &[(0, vec![(START, HISTOGRAM | 8), (START, 5)])],
        None,
    ));
    assert_eq!((report.written.samples, report.written.histograms), (1, 0));
    assert_eq!(
        report.rejected.get(&RejectReason::DuplicateTimestamp),
        Some(&1)
    );
    assert_eq!(
        node.query_samples(all_series_matchers(), TimeRange::ALL)[&series_labels(0)],
        [(START, 5)]
    );
}

/// Successive counter histograms take little space in the log, and a repeated start timestamp takes
/// none.
#[test]
fn successive_histograms_are_delta_encoded_in_the_raft_log() {
    let mut node = Node::new();
    let histogram_at = |k: u64| {
        let spans = vec![Span {
            offset: 0,
            length: 40,
        }];
        let buckets: Vec<f64> = (0..40).map(|i| (i * 7 + k / 40) as f64).collect();
        Histogram {
            integer: true,
            schema: 3,
            count: buckets.iter().sum(),
            sum: k as f64,
            positive_spans: spans,
            positive_buckets: buckets,
            ..Histogram::default()
        }
    };

    for k in 0..200u64 {
        let mut request = build_shard_write_batch(
            &[(1, vec![]), (0, vec![(START + k as i64 * 1000, k)])],
            None,
        );
        request.histograms = vec![(START + k as i64 * 1000, Arc::new(histogram_at(k)))];
        request.histogram_starts = vec![START - 5_000];
        request.starts = vec![START - 7_000];
        request.ends = vec![(0, 1), (1, 1)];
        let report = node.write_batch(request);
        assert_eq!((report.written.samples, report.written.histograms), (1, 1));
    }

    let mut sizes: Vec<usize> = node.log.iter().map(Vec::len).collect();
    sizes.sort_unstable();
    assert!(sizes[100] < 100, "{sizes:?}");

    let mut data = SeriesData::default();
    for _ in 0..2 {
        let reader = node.shard.series_reader();
        let request =
            build_series_select_request(vec![Matcher::equal("__name__", "m1")], TimeRange::ALL);
        assert!(
            reader
                .select(&request)
                .unwrap()
                .next_series(&mut data)
                .unwrap()
        );
        assert_eq!(
            (data.histograms.len(), &data.starts),
            (200, &vec![START - 5_000; 200])
        );
        for (k, (row, histogram)) in data.histograms.iter().enumerate() {
            assert_eq!(*row as usize, k);
            let hint = if k == 0 {
                ResetHint::Unknown
            } else {
                ResetHint::NotReset
            };
            assert!(histogram.is_bitwise_equal(&Histogram {
                reset_hint: hint,
                ..histogram_at(k as u64)
            }));
        }

        // A histogram's counter reset hint does not depend on where the queried range begins.
        for first in 1..200 {
            let range = TimeRange {
                after: START + (first - 1) * 1000,
                until: i64::MAX,
            };
            let narrow = build_series_select_request(vec![Matcher::equal("__name__", "m1")], range);
            assert!(
                reader
                    .select(&narrow)
                    .unwrap()
                    .next_series(&mut data)
                    .unwrap()
            );
            assert_eq!(
                data.histograms[0].1.reset_hint,
                ResetHint::NotReset,
                "of sample {first}"
            );
        }

        node.shard.flush().unwrap();
        while node.shard.run_maintenance_step(1 << 20).unwrap().has_more {}
        node.crash_and_recover();
    }
}

#[test]
fn exemplars_are_kept_in_order_and_survive_crashes() {
    let mut node = Node::new();
    let exemplar = |timestamp: i64, id: &str| Exemplar {
        labels: Labels::from_pairs([("trace_id", id)]).unwrap(),
        value: timestamp as f64 / 7.0,
        timestamp: START + timestamp,
    };
    let batch_with_exemplars = |k: i64, exemplars: Vec<(u32, Exemplar)>| {
        let mut request = build_shard_write_batch(
            &[
                (0, vec![(START + k, 1)]),
                (6, vec![(START + k, 2)]),
                (9, vec![]),
            ],
            None,
        );
        request.exemplars = exemplars;
        request
    };

    let first_batch = batch_with_exemplars(
        0,
        vec![
            (0, exemplar(5, "a")),
            (1, exemplar(6, "b")),
            (0, exemplar(7, "c")),
            (2, exemplar(7, "d")),
        ],
    );
    let report = node.write_batch(first_batch.clone());
    assert_eq!((report.written.samples, report.written.exemplars), (2, 3));
    assert_eq!(
        report.rejected.get(&RejectReason::ExemplarWithoutSeries),
        Some(&1),
        "a series must have samples"
    );

    let entries = node.log.len();
    let report = node.write_batch(first_batch);
    assert_eq!(
        (report.written.samples, report.written.exemplars),
        (2, 3),
        "repeated exemplars count as written"
    );
    assert_eq!(
        node.log.len(),
        entries,
        "repeated exemplars are not proposed again"
    );

    // An exemplar may be listed separately from the samples of its series, before or after them.
    let mut separate = build_shard_write_batch(
        &[
            (20, vec![]),
            (20, vec![(START, 1)]),
            (21, vec![(START, 1)]),
            (21, vec![]),
        ],
        None,
    );
    separate.exemplars = vec![(0, exemplar(0, "f")), (3, exemplar(0, "g"))];
    assert_eq!(node.write_batch(separate).written.exemplars, 2);

    let report = node.write_batch(batch_with_exemplars(
        1,
        vec![(0, exemplar(6, "late")), (0, exemplar(8, "e"))],
    ));
    assert_eq!((report.written.exemplars, report.rejected.len()), (2, 0));

    let query_exemplars = |node: &Node, range| -> Vec<(Labels, Vec<(i64, String)>)> {
        let found = node
            .shard
            .series_reader()
            .exemplars(&build_series_select_request(all_series_matchers(), range))
            .unwrap();
        found
            .into_iter()
            .map(|s| {
                let id = |e: &Exemplar| {
                    (
                        e.timestamp - START,
                        e.labels.get("trace_id").unwrap().to_owned(),
                    )
                };
                (s.labels, s.exemplars.iter().map(id).collect())
            })
            .collect()
    };
    let expected = vec![
        (
            series_labels(0),
            vec![
                (5, "a".to_owned()),
                (6, "late".to_owned()),
                (7, "c".to_owned()),
                (8, "e".to_owned()),
            ],
        ),
        (series_labels(20), vec![(0, "f".to_owned())]),
        (series_labels(21), vec![(0, "g".to_owned())]),
        (series_labels(6), vec![(6, "b".to_owned())]),
    ];

    assert_eq!(query_exemplars(&node, TimeRange::ALL), expected);
    assert_eq!(
        query_exemplars(
            &node,
            TimeRange::from_inclusive_bounds(START + 6, START + 7)
        ),
        [
            (
                series_labels(0),
                vec![(6, "late".to_owned()), (7, "c".to_owned())]
            ),
            (series_labels(6), vec![(6, "b".to_owned())]),
        ]
    );

    node.crash_and_recover();
    assert_eq!(
        query_exemplars(&node, TimeRange::ALL),
        expected,
        "restored from the log"
    );
    node.shard.flush().unwrap();
    node.crash_and_recover();
    assert_eq!(
        query_exemplars(&node, TimeRange::ALL),
        expected,
        "restored from the database"
    );

    let report = node.write_batch(batch_with_exemplars(2, vec![(0, exemplar(8, "e"))]));
    assert_eq!(report.written.exemplars, 1);
    assert_eq!(query_exemplars(&node, TimeRange::ALL), expected);

    let other = Node::new();
    for (index, entry) in (0..).zip(&node.log) {
        other
            .shard
            .apply_entry(LogIndex(index), entry, b"m")
            .unwrap();
    }
    assert_eq!(other.shard.state_hash(), node.shard.state_hash());
    assert_eq!(query_exemplars(&other, TimeRange::ALL), expected);
}

#[test]
fn metadata_survives_crashes() {
    let mut node = Node::new();
    let item = |family: &str, help: &str| MetricMetadata {
        family: family.into(),
        kind: MetricKind::Counter,
        help: help.into(),
        unit: String::new(),
    };

    let mut request = build_shard_write_batch(&[], None);
    request.metadata = vec![item("a", "one"), item("b", "two")];
    node.write_batch(request.clone());
    let entries = node.log.len();
    node.write_batch(request);
    assert_eq!(
        node.log.len(),
        entries,
        "known metadata is not proposed again"
    );

    node.shard.flush().unwrap();
    let mut request = build_shard_write_batch(&[], None);
    request.metadata = vec![item("a", "three")];
    node.write_batch(request);
    node.crash_and_recover();
    node.shard.flush().unwrap();
    node.crash_and_recover();

    let reader = node.shard.series_reader();
    let tenant = TenantId::anonymous();
    assert_eq!(
        reader.metadata(&tenant, None).unwrap(),
        [item("a", "three"), item("a", "one"), item("b", "two")]
    );
    assert_eq!(
        reader.metadata(&tenant, Some("b")).unwrap(),
        [item("b", "two")]
    );
}
