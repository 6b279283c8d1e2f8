//! Tests that a batch committed in several entries has the same effect as in one entry.

use std::sync::Arc;

use model::seam::{
    RejectReason, ScrapeMark, ShardBatch, ShardReport, ShardSeries, ShardWriteError,
};
use model::{Exemplar, Labels, MetricKind, MetricMetadata, ReplicaId, TimeRange};
use proptest::prelude::*;

use super::*;
use crate::BatchPieces;

/// Writes a batch split into log entries of about `max_bytes` each. Returns the write report and
/// the size of the largest entry.
fn write_batch_split_into_log_entries(
    node: &mut Node,
    batch: ShardBatch,
    max_bytes: usize,
) -> (ShardReport, usize) {
    let batch = Arc::new(batch);
    let before = node.log.len();
    let report = match BatchPieces::split_batch_if_too_large(&batch, max_bytes) {
        None => node.write_batch((*batch).clone()),
        Some(mut pieces) => {
            while let Some(piece) = pieces.next() {
                let report = node.write_batch((*piece).clone());
                pieces.merge_piece_write_report(report);
            }
            pieces.into_write_report()
        }
    };
    (
        report,
        node.log[before..].iter().map(Vec::len).max().unwrap_or(0),
    )
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 60, ..ProptestConfig::default() })]

    #[test]
    fn write_batch_split_into_log_entries_equals_the_unsplit_batch(
        scrapes in prop::collection::vec(
            (prop::collection::btree_map(0usize..40, prop::collection::vec(0u64..60, 1..5), 0..40), any::<bool>(), any::<bool>()),
            1..8,
        ),
        max in 600usize..3000,
    ) {
        let mut whole = Node::new();
        let mut split = Node::new();
        for (k, (series, is_scrape, by_ref)) in (0i64..).zip(scrapes) {
            let timestamp = START + k * 10_000;
            let mark = is_scrape.then_some(ScrapeMark { target: 7, timestamp });
            let code = |n: u64| if n.is_multiple_of(5) { HISTOGRAM | n } else { (n as f64).to_bits() };
            let samples = |values: &[u64]| (0..).zip(values).map(|(at, n)| (timestamp - at, code(*n))).collect::<Vec<_>>();
            let listed: Vec<_> = series.iter().map(|(i, values)| (*i, samples(values))).collect();
            let mut request = build_shard_write_batch(&listed, mark);
            request.untracked = series.keys().map(|i| i % 11 == 3).collect();

            for (at, i) in (0u32..).zip(series.keys()).filter(|(_, i)| **i % 3 == 0) {
                let labels = Labels::from_pairs([("id", format!("{k}-{i}"))]).unwrap();
                request.exemplars.push((at, Exemplar { labels, value: k as f64, timestamp }));
                let family = format!("f{i}");
                let help = format!("at {k}");
                let unit = String::new();
                request.metadata.push(MetricMetadata { family, kind: MetricKind::Counter, help, unit });
            }

            let with_known_refs = |node: &mut Node, mut request: ShardBatch| {
                // Address half of the series by id instead of by labels, as a write router that has
                // cached the ids does.
                let labels_only: Vec<_> = series.keys().map(|i| (*i, Vec::new())).collect();
                let refs = node.write_batch(build_shard_write_batch(&labels_only, None));
                for (at, i) in series.keys().enumerate().filter(|(at, _)| by_ref && at % 2 == 0) {
                    if let Some(reference) = refs.refs.get(at).copied().flatten() {
                        request.series[at] = ShardSeries::Known(reference);
                        request.known_series_checksum ^= series_labels(*i).hash128();
                        request.incarnation = node.incarnation;
                    }
                }
                request
            };

            let a = with_known_refs(&mut whole, request.clone());
            let b = with_known_refs(&mut split, request);
            let expected = whole.write_batch(a);
            let (report, largest) = write_batch_split_into_log_entries(&mut split, b, max);
            prop_assert!(largest <= max, "{largest} bytes of at most {max}");
            prop_assert_eq!((report.written, &report.rejected), (expected.written, &expected.rejected));
            let are_known = |report: &ShardReport| report.refs.iter().map(Option::is_some).collect::<Vec<_>>();
            prop_assert_eq!(are_known(&report), are_known(&expected));

            let read_all = |node: &Node| node.query_samples(all_series_matchers(), TimeRange::ALL);
            prop_assert_eq!(read_all(&split), read_all(&whole));
            let exemplars = |node: &Node| {
                let found = node.shard.series_reader().exemplars(&request_selecting_all_series()).unwrap();
                found.into_iter().map(|s| (s.labels, s.exemplars)).collect::<Vec<_>>()
            };
            prop_assert_eq!(exemplars(&split), exemplars(&whole));
            let metadata = |node: &Node| node.shard.series_reader().metadata(&TenantId::anonymous(), None).unwrap();
            prop_assert_eq!(metadata(&split), metadata(&whole));
        }
    }
}

fn request_selecting_all_series() -> SelectRequest {
    build_series_select_request(all_series_matchers(), TimeRange::ALL)
}

#[test]
fn large_scrape_of_known_series_fits_one_log_entry_and_oversized_series_is_rejected() {
    let mut request = build_shard_write_batch(
        &[(0, vec![(START, 1)])],
        Some(ScrapeMark {
            target: 1,
            timestamp: START,
        }),
    );
    request.series = vec![ShardSeries::Known(model::SeriesRef(1)); 150_000];
    request.samples = vec![
        Sample {
            timestamp: START,
            value: 1.0
        };
        150_000
    ];
    request.starts.clear();
    request.ends = (1..=150_000).map(|at| (at, 0)).collect();
    assert!(BatchPieces::split_batch_if_too_large(&Arc::new(request), 4 << 20).is_none());

    let mut node = Node::new();
    let mut request = build_shard_write_batch(
        &[
            (0, vec![(START, 1)]),
            (1, vec![(START, 2)]),
            (2, vec![(START, 3)]),
        ],
        None,
    );
    let large = Labels::from_pairs([("__name__", "x".repeat(5000))]).unwrap();
    request.series[1] = ShardSeries::New {
        labels: large,
        key: 1,
    };
    let (report, _) = write_batch_split_into_log_entries(&mut node, request, 2000);
    assert_eq!(
        (
            report.written.samples,
            report.rejected.get(&RejectReason::LabelLimit)
        ),
        (2, Some(&1))
    );
    assert_eq!(report.rejections, [(1, START, RejectReason::LabelLimit)]);
    assert_eq!(
        node.query_samples(all_series_matchers(), TimeRange::ALL)
            .len(),
        2
    );
}

#[test]
fn leader_change_during_a_split_batch_yields_a_retryable_error() {
    let request = Arc::new(build_shard_write_batch(&[(0, vec![(START, 1)])], None));
    let pieces = BatchPieces::split_batch_if_too_large(&request, 1).unwrap();
    assert!(
        matches!(pieces.to_whole_batch_write_error(ShardWriteError::UnknownRefs), ShardWriteError::Failed(f) if f.retry_after.is_some())
    );
}

/// A Raft log entry that fails to apply leaves the head in an undefined state. Reloading the stored
/// state and replaying the log restores it.
#[test]
fn shard_recovers_from_a_failed_log_apply_by_reloading_and_replaying() {
    let mut node = Node::new();
    node.write_batch(build_shard_write_batch(&[(0, vec![(START, 1)])], None));
    node.shard.flush().unwrap();
    node.write_batch(build_shard_write_batch(&[(0, vec![(START + 1, 2)])], None));
    let (last_index, hash) = node.shard.state_hash();

    let next = LogIndex(last_index.0 + 1);
    node.shard.apply_entry(next, b"no entry", b"m").unwrap_err();
    assert!(
        node.shard.apply_entry(next, &node.log[0], b"m").is_err(),
        "nothing is applied any more"
    );

    node.shard.reload_state_from_disk(ReplicaId(1)).unwrap();
    let durable = node.shard.durable_raft_state().0;
    assert_eq!(node.shard.applied_raft_state().0, durable);
    for index in durable.0 + 1..=last_index.0 {
        node.shard
            .apply_entry(LogIndex(index), &node.log[index as usize], b"m")
            .unwrap();
    }
    assert_eq!(node.shard.state_hash(), (last_index, hash));
    assert_eq!(
        node.query_samples(all_series_matchers(), TimeRange::ALL)[&series_labels(0)],
        [(START, 1), (START + 1, 2)]
    );
}
