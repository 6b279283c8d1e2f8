//! Tests that corruption is reported, never served, and quarantined by a salvage; and that a shard reloads from disk.

use std::collections::BTreeMap;
use std::sync::Arc;

use model::{Code, LogIndex, ReplicaId, ShardId, TimeRange};
use prometheus_client::registry::Registry;

use super::*;
use crate::{StorageError, Store, StoreConfig};

#[test]
fn damage_is_told_and_never_served() {
    let mut node = Node::new();
    for k in 0..40 {
        node.write(batch(&[(0, vec![(START + k * 1000, k as u64)])], None));
    }
    node.shard.flush().unwrap();
    let key = node.kv.keys(Family::Pages).remove(0);
    let range = TimeRange::ALL;
    let whole = read(&*node.shard.reader(), any_series(), range).unwrap();
    let len = node.kv.get(Family::Pages, &key).unwrap().unwrap().len();
    for at in 0..len {
        node.kv.damage(Family::Pages, &key, |v| v[at] ^= 16);
        let failure = read(&*node.shard.reader(), any_series(), range).unwrap_err();
        assert_eq!(failure.code, Code::Corrupt);
        assert!(failure.message.contains("source 0"), "{failure}");
        node.kv.damage(Family::Pages, &key, |v| v[at] ^= 16);
    }
    assert_eq!(read(&*node.shard.reader(), any_series(), range).unwrap(), whole);
    for key in node.kv.keys(Family::State) {
        node.kv.damage(Family::State, &key, |v| *v.last_mut().unwrap() ^= 1);
        assert!(matches!(open(&node.kv), Err(StorageError::Corrupt { .. })), "{key:?}");
        node.kv.damage(Family::State, &key, |v| *v.last_mut().unwrap() ^= 1);
    }
    open(&node.kv).unwrap();
}

#[test]
fn salvage_moves_what_is_damaged_and_the_rest_opens() {
    use crate::salvage::salvage_kv;
    let mut node = Node::new();
    for k in 0..40 {
        node.write(batch(&[(0, vec![(START + k * 1000, k as u64)]), (6, vec![(START + k * 1000, 1)])], None));
    }
    node.shard.flush().unwrap();
    assert_eq!(salvage_kv(&*node.kv, true).unwrap().damaged, []);
    // The only page of source 0, and everything of source 1.
    let page = node.kv.keys(Family::Pages).remove(0);
    node.kv.damage(Family::Pages, &page, |v| v[7] ^= 1);
    node.kv.damage(Family::State, &[0, 0, 0, 3, 1, 0, 0, 0, 1], |v| v[9] ^= 1);
    assert!(open(&node.kv).is_err());
    let report = salvage_kv(&*node.kv, false).unwrap();
    assert_eq!((report.damaged.len(), report.damaged.iter().any(|d| d.moved)), (3, false));
    let report = salvage_kv(&*node.kv, true).unwrap();
    assert!(report.damaged.iter().all(|d| d.moved), "{report:?}");
    assert_eq!(node.kv.keys(Family::Quarantine).len(), 3);
    node.shard = open(&node.kv).unwrap();
    let left = node.read(any_series(), TimeRange::ALL);
    assert_eq!(left.keys().collect::<Vec<_>>(), [&labels(0)], "the open rows of source 0 are still there");
    assert!(left[&labels(0)].len() < 40);
    // Without the mark the shard cannot be what it was: it stays, and opening goes on to refuse.
    node.kv.damage(Family::State, &[0, 0, 0, 3, 0], |v| v[9] ^= 1);
    assert!(!salvage_kv(&*node.kv, true).unwrap().damaged[0].moved);
    assert!(open(&node.kv).is_err());
}

#[test]
fn a_shard_on_rocksdb_comes_back() {
    let dir = tempfile::tempdir().unwrap();
    let open = || {
        let store = Store::open(dir.path(), StoreConfig::default(), &mut Registry::default()).unwrap();
        let shards = [1, 2].map(|id| store.shard(ShardId(id), ReplicaId(1)).unwrap());
        (store, shards)
    };
    let (store, shards) = open();
    for (i, shard) in shards.iter().enumerate() {
        shard.begin_term(1);
        for k in 0..100u64 {
            let request = batch(&[(i, vec![(START + k as i64 * 15_000, k)])], None);
            let plan = shard.plan(&[Arc::new(request)], START + k as i64 * 15_000);
            shard.apply(LogIndex(k), &plan.entry, b"mark").unwrap();
        }
    }
    store.flush(&shards).unwrap();
    while shards[0].merge_step(1 << 20).unwrap().more {}
    store.flush(&shards).unwrap();
    assert!(store.disk_bytes() > 0);
    assert_eq!(store.status(&TenantId::anonymous(), 10).unwrap().series, 2);
    let hashes = shards.each_ref().map(|s| s.state_hash());
    drop((store, shards));
    let (_store, shards) = open();
    assert_eq!(shards.each_ref().map(|s| s.state_hash()), hashes);
    for (i, shard) in shards.iter().enumerate() {
        assert_eq!(shard.durable(), (LogIndex(99), b"mark".to_vec()));
        let found = read(&*shard.reader(), any_series(), TimeRange::ALL).unwrap();
        let samples: Vec<_> = (0..100).map(|k| (START + k * 15_000, k as u64)).collect();
        assert_eq!(found, BTreeMap::from([(labels(i), samples)]));
    }
}

/// The largest table file of a database.
fn largest_table(dir: &std::path::Path) -> std::path::PathBuf {
    let tables = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap());
    let tables = tables.filter(|entry| entry.file_name().to_string_lossy().ends_with(".sst"));
    tables.max_by_key(|entry| entry.metadata().unwrap().len()).unwrap().path()
}

/// A database whose pages are blocks of equal length, and that length.
fn blocks(dir: &std::path::Path) -> (crate::kv::RocksKv, usize) {
    use crate::kv::{Batch, RocksConfig, RocksKv};
    let kv = RocksKv::open(dir, &RocksConfig::default()).unwrap();
    let mut state = 1u64;
    let mut noise = || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state >> 40) as u8
    };
    let values: Vec<Vec<u8>> = (0..20).map(|_| (0..40_000).map(|_| noise()).collect()).collect();
    let mut batch = Batch::default();
    for (k, value) in (0u8..).zip(&values) {
        batch.put(Family::Pages, vec![0, k], value.clone());
    }
    kv.write(batch).unwrap();
    kv.flush().unwrap();
    let file = std::fs::read(largest_table(dir)).unwrap();
    let at = |value: &Vec<u8>| file.windows(64).position(|bytes| bytes == &value[..64]).unwrap();
    let length = at(&values[1]) - at(&values[0]);
    assert_eq!(at(&values[5]) - at(&values[2]), 3 * length, "blocks of equal length");
    (kv, length)
}

#[test]
fn a_block_in_the_wrong_place_is_no_answer() {
    use crate::kv::{RocksConfig, RocksKv};
    let dir = tempfile::tempdir().unwrap();
    let (kv, length) = blocks(dir.path());
    drop(kv);
    let path = largest_table(dir.path());
    let mut file = std::fs::read(&path).unwrap();
    let (left, right) = file.split_at_mut(4 * length);
    left[3 * length..].swap_with_slice(&mut right[..length]);
    std::fs::write(&path, file).unwrap();
    let kv = RocksKv::open(dir.path(), &RocksConfig::default()).unwrap();
    assert!(kv.get(Family::Pages, &[0, 2]).unwrap().is_some());
    for key in [3, 4] {
        assert!(matches!(kv.get(Family::Pages, &[0, key]), Err(StorageError::Corrupt { .. })), "key {key}");
    }
}

#[test]
fn a_check_finds_damage_of_a_file_whose_blocks_are_cached() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), StoreConfig::default(), &mut Registry::default()).unwrap();
    let shard = store.shard(ShardId(1), ReplicaId(1)).unwrap();
    shard.begin_term(1);
    let series: Vec<_> = (100..3100).map(|i| (i, vec![(START, i as u64 * 77_777_777)])).collect();
    let plan = shard.plan(&[Arc::new(batch(&series, None))], START);
    shard.apply(LogIndex(0), &plan.entry, b"mark").unwrap();
    shard.flush().unwrap();
    assert!(shard.check(None, None, u64::MAX).is_ok());
    // As one does who gives the state to another node.
    let read_all = || {
        let mut cursor = shard.kv.cursor(Family::State);
        cursor.seek(&[]);
        while cursor.entry().is_some() {
            cursor.advance();
        }
        cursor.check()
    };
    read_all().unwrap();
    let path = largest_table(dir.path());
    let mut file = std::fs::read(&path).unwrap();
    let middle = file.len() / 2;
    file[middle] ^= 1;
    std::fs::write(&path, file).unwrap();
    assert!(read_all().is_ok(), "the cache hides it");
    assert!(matches!(shard.check(None, None, u64::MAX), Err(StorageError::Corrupt { .. })));
}

#[test]
fn a_compaction_that_meets_damage_is_told_and_stops_the_store() {
    let dir = tempfile::tempdir().unwrap();
    let (kv, length) = blocks(dir.path());
    let path = largest_table(dir.path());
    kv.compact(Family::Pages, &[0], &[1]).unwrap();
    assert_ne!(largest_table(dir.path()), path, "old files are gone when it returns");
    let path = largest_table(dir.path());
    let mut file = std::fs::read(&path).unwrap();
    file[5 * length + 1000] ^= 1;
    std::fs::write(&path, file).unwrap();
    assert_eq!(kv.failure(), None);
    kv.compact(Family::Pages, &[0], &[1]).unwrap_err();
    assert!(kv.failure().is_some());
    assert!(kv.write(crate::kv::Batch::default()).is_err() && kv.flush().is_err());
}

#[test]
fn salvage_skips_blocks_that_cannot_be_read() {
    use crate::salvage::salvage;
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().join("db");
    let open = || Store::open(&dir, StoreConfig::default(), &mut Registry::default()).unwrap();
    let read_all = |store: &Arc<Store>| {
        let shard = store.shard(ShardId(1), ReplicaId(1)).unwrap();
        read(&*shard.reader(), any_series(), TimeRange::ALL)
    };
    let whole = {
        let store = open();
        let shard = store.shard(ShardId(1), ReplicaId(1)).unwrap();
        shard.begin_term(1);
        for k in 0..70u64 {
            let at = START + k as i64 * 15_000;
            let series: Vec<_> =
                (100..1100).map(|i| (i, vec![(at, (i as u64 * 77_777_777) ^ (k << 30))])).collect();
            let plan = shard.plan(&[Arc::new(batch(&series, None))], at);
            shard.apply(LogIndex(k), &plan.entry, b"mark").unwrap();
        }
        shard.flush().unwrap();
        read_all(&store).unwrap()
    };
    assert_eq!(whole.len(), 1000);
    let report = salvage(&dir, true).unwrap();
    assert!(report.damaged.is_empty() && report.unreadable.is_empty() && report.kept.is_none(), "{report:?}");
    let path = largest_table(&dir);
    let mut file = std::fs::read(&path).unwrap();
    let middle = file.len() / 2;
    file[middle] ^= 1;
    std::fs::write(&path, file).unwrap();
    assert!(read_all(&open()).is_err());
    let report = salvage(&dir, true).unwrap();
    assert_eq!(report.unreadable.len(), 1, "{report:?}");
    assert!(report.unreadable[0].contains("page of day"), "{report:?}");
    assert!(report.kept.is_some_and(|kept| kept.is_dir()), "the old database is kept");
    let left = read_all(&open()).unwrap();
    let samples = |all: &BTreeMap<_, Vec<_>>| all.values().map(Vec::len).sum::<usize>();
    assert!(
        samples(&left) < samples(&whole) && samples(&left) > samples(&whole) / 2,
        "{} are left",
        samples(&left)
    );
    assert!(left.iter().all(|(labels, found)| found.iter().all(|sample| whole[labels].contains(sample))));
    assert!(salvage(&dir, true).unwrap().unreadable.is_empty());
}
