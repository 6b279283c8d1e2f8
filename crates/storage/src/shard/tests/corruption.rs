//! Tests that corruption is reported, never served, and quarantined by a salvage; and that a shard
//! reloads from disk.

use std::collections::BTreeMap;
use std::sync::Arc;

use model::{Code, LogIndex, ReplicaId, ShardId, TimeRange};
use prometheus_client::registry::Registry;
use testkit::Random;

use super::*;
use crate::{StorageError, Store, StoreConfig};

#[test]
fn corrupt_shard_pages_and_state_are_reported_and_never_served() {
    let mut node = Node::new();
    for k in 0..40 {
        node.write_batch(build_shard_write_batch(
            &[(0, vec![(START + k * 1000, k as u64)])],
            None,
        ));
    }
    node.shard.flush().unwrap();

    let key = node.kv.list_keys(Family::Pages).remove(0);
    let range = TimeRange::ALL;
    let intact = read_samples(&*node.shard.series_reader(), all_series_matchers(), range).unwrap();
    let len = node.kv.get(Family::Pages, &key).unwrap().unwrap().len();

    for offset in 0..len {
        node.kv
            .corrupt_value(Family::Pages, &key, |v| v[offset] ^= 16);
        let failure =
            read_samples(&*node.shard.series_reader(), all_series_matchers(), range).unwrap_err();
        assert_eq!(failure.code, Code::Corrupt);
        assert!(failure.message.contains("source 0"), "{failure}");
        node.kv
            .corrupt_value(Family::Pages, &key, |v| v[offset] ^= 16);
    }
    assert_eq!(
        read_samples(&*node.shard.series_reader(), all_series_matchers(), range).unwrap(),
        intact
    );

    for key in node.kv.list_keys(Family::State) {
        node.kv
            .corrupt_value(Family::State, &key, |v| *v.last_mut().unwrap() ^= 1);
        assert!(
            matches!(open_shard(&node.kv), Err(StorageError::Corrupt { .. })),
            "{key:?}"
        );
        node.kv
            .corrupt_value(Family::State, &key, |v| *v.last_mut().unwrap() ^= 1);
    }
    open_shard(&node.kv).unwrap();
}

#[test]
fn salvage_quarantines_corrupt_records_and_the_shard_opens() {
    use crate::salvage::salvage_key_value_store;
    let mut node = Node::new();
    for k in 0..40 {
        node.write_batch(build_shard_write_batch(
            &[
                (0, vec![(START + k * 1000, k as u64)]),
                (6, vec![(START + k * 1000, 1)]),
            ],
            None,
        ));
    }
    node.shard.flush().unwrap();
    assert_eq!(
        salvage_key_value_store(&*node.kv, true).unwrap().corrupt,
        []
    );

    // Corrupt the only sample page of the first target (source 0), and the state record of the
    // second (source 1).
    let page = node.kv.list_keys(Family::Pages).remove(0);
    node.kv.corrupt_value(Family::Pages, &page, |v| v[7] ^= 1);
    node.kv
        .corrupt_value(Family::State, &[0, 0, 0, 3, 1, 0, 0, 0, 1], |v| v[9] ^= 1);
    assert!(open_shard(&node.kv).is_err());

    let report = salvage_key_value_store(&*node.kv, false).unwrap();
    assert_eq!(
        (report.corrupt.len(), report.corrupt.iter().any(|d| d.moved)),
        (3, false)
    );
    let report = salvage_key_value_store(&*node.kv, true).unwrap();
    assert!(report.corrupt.iter().all(|d| d.moved), "{report:?}");
    assert_eq!(node.kv.list_keys(Family::Quarantine).len(), 3);

    node.shard = open_shard(&node.kv).unwrap();
    let remaining = node.query_samples(all_series_matchers(), TimeRange::ALL);
    assert_eq!(
        remaining.keys().collect::<Vec<_>>(),
        [&series_labels(0)],
        "the open rows of source 0 are still there"
    );
    assert!(remaining[&series_labels(0)].len() < 40);

    // The shard cannot be restored without its mark (the stored Raft state), so a corrupt mark is
    // not quarantined and opening still fails.
    node.kv
        .corrupt_value(Family::State, &[0, 0, 0, 3, 0], |v| v[9] ^= 1);
    assert!(!salvage_key_value_store(&*node.kv, true).unwrap().corrupt[0].moved);
    assert!(open_shard(&node.kv).is_err());
}

#[test]
fn shard_on_rocksdb_survives_reopening() {
    let dir = tempfile::tempdir().unwrap();
    let open = || {
        let store =
            Store::open(dir.path(), StoreConfig::default(), &mut Registry::default()).unwrap();
        let shards = [1, 2].map(|id| store.get_or_open_shard(ShardId(id), ReplicaId(1)).unwrap());
        (store, shards)
    };

    let (store, shards) = open();
    for (i, shard) in shards.iter().enumerate() {
        shard.begin_term(1);
        for k in 0..100u64 {
            let request =
                build_shard_write_batch(&[(i, vec![(START + k as i64 * 15_000, k)])], None);
            let plan = shard.plan_raft_write_entry(&[Arc::new(request)], START + k as i64 * 15_000);
            shard
                .apply_entry(LogIndex(k), &plan.entry, b"mark")
                .unwrap();
        }
    }

    store.flush(&shards).unwrap();
    while shards[0].run_maintenance_step(1 << 20).unwrap().has_more {}
    store.flush(&shards).unwrap();
    assert!(store.disk_bytes() > 0);
    assert_eq!(
        store
            .tsdb_status(&TenantId::anonymous(), 10)
            .unwrap()
            .series,
        2
    );

    let hashes = shards.each_ref().map(|s| s.state_hash());
    drop((store, shards));
    let (_store, shards) = open();
    assert_eq!(shards.each_ref().map(|s| s.state_hash()), hashes);
    for (i, shard) in shards.iter().enumerate() {
        assert_eq!(shard.durable_raft_state(), (LogIndex(99), b"mark".to_vec()));
        let found = read_samples(
            &*shard.series_reader(),
            all_series_matchers(),
            TimeRange::ALL,
        )
        .unwrap();
        let samples: Vec<_> = (0..100).map(|k| (START + k * 15_000, k as u64)).collect();
        assert_eq!(found, BTreeMap::from([(series_labels(i), samples)]));
    }
}

/// Returns the path of the largest table file of a database.
fn largest_table_file(dir: &std::path::Path) -> std::path::PathBuf {
    let tables = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap());
    let tables = tables.filter(|entry| entry.file_name().to_string_lossy().ends_with(".sst"));
    tables
        .max_by_key(|entry| entry.metadata().unwrap().len())
        .unwrap()
        .path()
}

/// Creates a RocksDB database in which each page fills one block, all of equal length. Returns the
/// database and the block length in bytes.
fn create_rocksdb_with_equal_sized_blocks(dir: &std::path::Path) -> (crate::kv::RocksKv, usize) {
    use crate::kv::{Batch, RocksConfig, RocksKv};
    let kv = RocksKv::open(dir, &RocksConfig::default()).unwrap();
    let mut random = Random::new(1);
    let mut noise = || (random.next_u64() >> 40) as u8;
    let values: Vec<Vec<u8>> = (0..20)
        .map(|_| (0..40_000).map(|_| noise()).collect())
        .collect();

    let mut batch = Batch::default();
    for (k, value) in (0u8..).zip(&values) {
        batch.put(Family::Pages, vec![0, k], value.clone());
    }
    kv.write(batch).unwrap();
    kv.flush().unwrap();

    let file = std::fs::read(largest_table_file(dir)).unwrap();
    let offset_of = |value: &Vec<u8>| {
        file.windows(64)
            .position(|bytes| bytes == &value[..64])
            .unwrap()
    };
    let length = offset_of(&values[1]) - offset_of(&values[0]);
    assert_eq!(
        offset_of(&values[5]) - offset_of(&values[2]),
        3 * length,
        "blocks of equal length"
    );
    (kv, length)
}

#[test]
fn swapped_rocksdb_blocks_are_reported_as_corrupt() {
    use crate::kv::{RocksConfig, RocksKv};
    let dir = tempfile::tempdir().unwrap();
    let (kv, length) = create_rocksdb_with_equal_sized_blocks(dir.path());
    drop(kv);

    let path = largest_table_file(dir.path());
    let mut file = std::fs::read(&path).unwrap();
    let (left, right) = file.split_at_mut(4 * length);
    left[3 * length..].swap_with_slice(&mut right[..length]);
    std::fs::write(&path, file).unwrap();

    let kv = RocksKv::open(dir.path(), &RocksConfig::default()).unwrap();
    assert!(kv.get(Family::Pages, &[0, 2]).unwrap().is_some());
    for key in [3, 4] {
        assert!(
            matches!(
                kv.get(Family::Pages, &[0, key]),
                Err(StorageError::Corrupt { .. })
            ),
            "key {key}"
        );
    }
}

#[test]
fn scrub_finds_corruption_in_a_file_whose_blocks_are_cached() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), StoreConfig::default(), &mut Registry::default()).unwrap();
    let shard = store.get_or_open_shard(ShardId(1), ReplicaId(1)).unwrap();
    shard.begin_term(1);
    let series: Vec<_> = (100..3100)
        .map(|i| (i, vec![(START, i as u64 * 77_777_777)]))
        .collect();
    let plan =
        shard.plan_raft_write_entry(&[Arc::new(build_shard_write_batch(&series, None))], START);
    shard
        .apply_entry(LogIndex(0), &plan.entry, b"mark")
        .unwrap();
    shard.flush().unwrap();
    assert!(shard.verify_checksums(None, None, u64::MAX).is_ok());

    // Read all state records, which puts their blocks into the cache.
    let read_all = || -> Result<(), StorageError> {
        let mut cursor = shard.kv.open_cursor(Family::State);
        cursor.seek(&[]);
        while cursor.current_record()?.is_some() {
            cursor.move_to_next_key();
        }
        Ok(())
    };
    read_all().unwrap();

    let path = largest_table_file(dir.path());
    let mut file = std::fs::read(&path).unwrap();
    let middle = file.len() / 2;
    file[middle] ^= 1;
    std::fs::write(&path, file).unwrap();

    assert!(read_all().is_ok(), "the cache hides the corruption");
    assert!(matches!(
        shard.verify_checksums(None, None, u64::MAX),
        Err(StorageError::Corrupt { .. })
    ));
}

#[test]
fn compaction_of_a_corrupt_block_fails_and_stops_the_store() {
    let dir = tempfile::tempdir().unwrap();
    let (kv, length) = create_rocksdb_with_equal_sized_blocks(dir.path());
    let path = largest_table_file(dir.path());
    kv.compact_range(Family::Pages, &[0], &[1]).unwrap();
    assert_ne!(
        largest_table_file(dir.path()),
        path,
        "compaction deletes the old files before it returns"
    );

    let path = largest_table_file(dir.path());
    let mut file = std::fs::read(&path).unwrap();
    file[5 * length + 1000] ^= 1;
    std::fs::write(&path, file).unwrap();

    assert_eq!(kv.fatal_error(), None);
    kv.compact_range(Family::Pages, &[0], &[1]).unwrap_err();
    assert!(kv.fatal_error().is_some());
    assert!(kv.write(crate::kv::Batch::default()).is_err() && kv.flush().is_err());
}

#[test]
fn database_salvage_skips_unreadable_rocksdb_blocks() {
    use crate::salvage::salvage_database;
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path().join("db");
    let open = || Store::open(&dir, StoreConfig::default(), &mut Registry::default()).unwrap();
    let read_all = |store: &Arc<Store>| {
        let shard = store.get_or_open_shard(ShardId(1), ReplicaId(1)).unwrap();
        read_samples(
            &*shard.series_reader(),
            all_series_matchers(),
            TimeRange::ALL,
        )
    };

    let intact = {
        let store = open();
        let shard = store.get_or_open_shard(ShardId(1), ReplicaId(1)).unwrap();
        shard.begin_term(1);
        for k in 0..70u64 {
            let timestamp = START + k as i64 * 15_000;
            let series: Vec<_> = (100..1100)
                .map(|i| (i, vec![(timestamp, (i as u64 * 77_777_777) ^ (k << 30))]))
                .collect();
            let plan = shard.plan_raft_write_entry(
                &[Arc::new(build_shard_write_batch(&series, None))],
                timestamp,
            );
            shard
                .apply_entry(LogIndex(k), &plan.entry, b"mark")
                .unwrap();
        }
        shard.flush().unwrap();
        read_all(&store).unwrap()
    };
    assert_eq!(intact.len(), 1000);
    let report = salvage_database(&dir, true).unwrap();
    assert!(
        report.corrupt.is_empty() && report.unreadable.is_empty() && report.old_database.is_none(),
        "{report:?}"
    );

    let path = largest_table_file(&dir);
    let mut file = std::fs::read(&path).unwrap();
    let middle = file.len() / 2;
    file[middle] ^= 1;
    std::fs::write(&path, file).unwrap();
    assert!(read_all(&open()).is_err());

    let report = salvage_database(&dir, true).unwrap();
    assert_eq!(report.unreadable.len(), 1, "{report:?}");
    assert!(report.unreadable[0].contains("page of day"), "{report:?}");
    assert!(
        report.old_database.is_some_and(|kept| kept.is_dir()),
        "the old database is kept"
    );

    let remaining = read_all(&open()).unwrap();
    let count_samples = |series: &BTreeMap<_, Vec<_>>| series.values().map(Vec::len).sum::<usize>();
    assert!(
        count_samples(&remaining) < count_samples(&intact)
            && count_samples(&remaining) > count_samples(&intact) / 2,
        "{} are left",
        count_samples(&remaining)
    );
    assert!(
        remaining
            .iter()
            .all(|(labels, found)| found.iter().all(|sample| intact[labels].contains(sample)))
    );
    assert!(salvage_database(&dir, true).unwrap().unreadable.is_empty());
}
