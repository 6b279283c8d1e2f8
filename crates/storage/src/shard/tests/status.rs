//! Tests of the TSDB status over several shards and tenants.

use super::*;

#[test]
fn tsdb_status_counts_each_label_value_once_across_shards() {
    let (kv, store) = memory_store(StoreConfig::default());
    let other = TenantId::new("other").unwrap();
    for (shard, series) in [(0, 0..5), (1, 5..9)] {
        let mut node = Node::with_store(&kv, &store, shard);
        node.write_batch(build_shard_write_batch(
            &series.map(|i| (i, vec![(START, 1)])).collect::<Vec<_>>(),
            None,
        ));
        node.write_batch(ShardBatch {
            tenant: Some(other.clone()),
            ..build_shard_write_batch(&[(9 + shard as usize, vec![(5, 1)])], None)
        });
    }

    let owned = |list: [(&str, u64); 2]| list.map(|(name, count)| (name.to_owned(), count));
    let status = store.tsdb_status(&TenantId::anonymous(), 2).unwrap();
    assert_eq!(
        (
            status.series,
            status.chunks,
            status.label_pairs,
            status.min_time
        ),
        (9, 9, 12, START)
    );
    assert_eq!(
        status.values_by_label,
        owned([("__name__", 9), ("instance", 2)])
    );
    assert_eq!(
        status.memory_by_label,
        owned([("__name__", 18), ("instance", 6)])
    );
    assert_eq!(
        status.series_by_pair,
        owned([("job=a", 9), ("instance=h:1", 5)])
    );

    let status = store.tsdb_status(&other, 10).unwrap();
    assert_eq!(status.values_by_label, owned([("__name__", 2), ("job", 1)]));
    assert_eq!(status.series_by_metric, owned([("m10", 1), ("m9", 1)]));
    assert_eq!((status.min_time, status.max_time), (5, 5));

    let unknown_tenant = store
        .tsdb_status(&TenantId::new("nobody").unwrap(), 10)
        .unwrap();
    assert_eq!(
        (
            unknown_tenant.series,
            unknown_tenant.min_time,
            unknown_tenant.max_time
        ),
        (0, i64::MAX, i64::MIN)
    );
}

#[test]
fn status_reports_chunk_count_and_time_range_before_and_after_flushes() {
    let (kv, store) = memory_store(StoreConfig::default());
    let mut node = Node::with_store(&kv, &store, 0);
    let stats = || {
        let status = store.tsdb_status(&TenantId::anonymous(), 1).unwrap();
        (
            status.chunks,
            status.min_time - START,
            status.max_time - START,
        )
    };

    let other = Some(TenantId::new("other").unwrap());
    node.write_batch(ShardBatch {
        tenant: other,
        ..build_shard_write_batch(&[(0, (-64..0).map(|k| (START + k, 1)).collect())], None)
    });
    let samples: Vec<_> = (0..64).map(|k| (START + k, 1)).collect();
    node.write_batch(build_shard_write_batch(
        &[0, 1, 5].map(|i| (i, samples.clone())),
        None,
    ));
    assert_eq!(
        stats(),
        (9, 0, 63),
        "two sealed chunks and an open one for each series"
    );

    node.shard.flush().unwrap();
    assert_eq!(stats(), (3, 0, 63));
    for offset in [-5, -DAY_MS] {
        node.write_batch(build_shard_write_batch(
            &[(5, vec![(START + offset, 1)])],
            None,
        ));
        assert_eq!(stats(), (3, offset, 63));
        node.shard.flush().unwrap();
        assert_eq!([stats(), stats()], [(3, offset, 63); 2]);
    }

    node.append_and_apply_log_entry(node.shard.build_retention_floor_entry(START + 40, node.now));
    assert_eq!(stats(), (3, 40, 63));
}
