//! Tests of the checks that a leader makes before it plans a write: series refs, epochs and
//! placement ranges.

use std::sync::Arc;

use model::seam::{RejectReason, ShardSeries, ShardWriteError};
use model::{Epoch, SeriesRef, TimeRange};

use super::*;

#[test]
fn series_refs_are_validated_and_stable_across_restarts() {
    let mut node = Node::new();
    let report = node.write_batch(build_shard_write_batch(
        &[(0, vec![(START, 1)]), (6, vec![(START, 2)])],
        None,
    ));
    assert_eq!(report.incarnation, 1);
    let refs: Vec<SeriesRef> = report.refs.iter().map(|r| r.unwrap()).collect();
    let batch_by_refs = |timestamp: i64, incarnation, checksum| {
        let mut request = build_shard_write_batch(
            &[(0, vec![(timestamp, 1)]), (6, vec![(timestamp, 2)])],
            None,
        );
        request.series = refs.iter().map(|r| ShardSeries::Known(*r)).collect();
        (request.incarnation, request.known_series_checksum) = (incarnation, checksum);
        request
    };

    let checksum = series_labels(0).hash128() ^ series_labels(6).hash128();
    assert_eq!(
        node.write_batch(batch_by_refs(START + 1, 1, checksum))
            .written
            .samples,
        2
    );
    assert!(matches!(
        node.try_write_batch(batch_by_refs(START + 2, 2, checksum)),
        Err(ShardWriteError::UnknownRefs)
    ));
    assert!(matches!(
        node.try_write_batch(batch_by_refs(START + 2, 1, checksum ^ 1)),
        Err(ShardWriteError::UnknownRefs)
    ));

    node.crash_and_recover();
    assert!(matches!(
        node.try_write_batch(batch_by_refs(START + 2, 1, checksum)),
        Err(ShardWriteError::UnknownRefs)
    ));
    let again = node.write_batch(build_shard_write_batch(&[(0, vec![(START, 1)])], None));
    assert_eq!(
        again.refs,
        [Some(refs[0])],
        "refs are stable across restarts"
    );
    assert_eq!(
        node.query_samples(all_series_matchers(), TimeRange::ALL)
            .len(),
        2
    );
}

#[test]
fn shard_rejects_writes_with_wrong_shard_map_epoch_or_key_range() {
    let mut node = Node::new();
    let entry = node
        .shard
        .build_shard_key_range_entry(Epoch(4), 0, 70, START);
    node.append_and_apply_log_entry(entry);
    assert_eq!(node.shard.placement_key_range(), Some((Epoch(4), 0, 70)));

    let batch_in_epoch = |epoch, i| ShardBatch {
        epoch: Epoch(epoch),
        ..build_shard_write_batch(&[(i, vec![(START, 1)])], None)
    };
    assert!(matches!(
        node.try_write_batch(batch_in_epoch(3, 1)),
        Err(ShardWriteError::WrongOwner { epoch: Epoch(4) })
    ));
    assert!(
        matches!(
            node.try_write_batch(batch_in_epoch(4, 11)),
            Err(ShardWriteError::WrongOwner { .. })
        ),
        "a key beyond the range"
    );
    node.write_batch(batch_in_epoch(4, 1));

    // A write that is planned before the shard's placement range changes, but applied afterwards,
    // is rejected.
    let plan = node
        .shard
        .plan_raft_write_entry(&[Arc::new(batch_in_epoch(4, 2))], START);
    let entry = node
        .shard
        .build_shard_key_range_entry(Epoch(5), 0, 70, START);
    node.append_and_apply_log_entry(entry);
    let reports = node.append_and_apply_log_entry(plan.entry);
    assert_eq!(reports[0].rejected.get(&RejectReason::Fenced), Some(&1));
    assert_eq!(
        node.query_samples(all_series_matchers(), TimeRange::ALL)
            .len(),
        1
    );
}
