//! Flips one bit at a time in the table files of each column family, and reopens the store. The
//! reference is the intact store: every read returns what it returns there, or fails.

use std::collections::{BTreeMap, HashSet};
use std::fmt::Debug;
use std::path::Path;

use proptest::prelude::*;
use testkit::Random;
use xxhash_rust::xxh3::xxh3_128;

use super::*;
use crate::MetaWrite;
use crate::kv::{Batch, RocksConfig, RocksKv, for_each_key_with_prefix};
use crate::shard::read::selection::time_range_of_day;

/// Several shards, so that the records of one begin in the middle of a day.
const SHARDS: [ShardId; 3] = [ShardId(1), ShardId(2), ShardId(3)];
const DAYS: [i64; 3] = [19_997, 19_998, 19_999];
const SERIES_PER_SHARD: usize = 200;
const FLIPS_PER_FILE: usize = 12;
/// The end of a table file, which holds its index, its properties and its footer.
const TAIL_BYTES: usize = 1500;

fn open(dir: &Path) -> Result<(Arc<RocksKv>, Arc<Store>), StorageError> {
    let kv = Arc::new(RocksKv::open(dir, &RocksConfig::default())?);
    let registry = &mut Registry::default();
    let store = Store::open_on_key_value_backend(kv.clone(), StoreConfig::default(), registry)?;
    Ok((kv, store))
}

fn run_maintenance(shard: &Arc<Shard>) -> Result<(), StorageError> {
    while shard.run_maintenance_step(1 << 20)?.has_more {}
    Ok(())
}

/// Writes one sample of each series, `hour` hours into each day, and then lets the days be sealed.
fn write_and_seal_days(store: &Store, hour: i64) {
    for id in SHARDS {
        let shard = store.get_or_open_shard(id, ReplicaId(1)).unwrap();
        shard.begin_term(hour as u64);
        let apply = |entry: Vec<u8>| {
            let index = LogIndex(shard.state_hash().0.0 + 1);
            shard.apply_entry(index, &entry, b"mark").unwrap();
        };
        let now = START + (hour + 1) * DAY_MS;
        let mut values = Random::new(hour as u64);
        for day in DAYS {
            let timestamps = (0..10).map(|k| day * DAY_MS + hour * 3_600_000 + k * 1000);
            let mut samples = || Vec::from_iter(timestamps.clone().map(|t| (t, values.next_u53())));
            let series = Vec::from_iter((0..SERIES_PER_SHARD).map(|i| (i, samples())));
            let mut batch = build_shard_write_batch(&series, None);
            // Labels that do not compress spread the indexes over several blocks.
            let mut ids = Random::new(id.0.into());
            for (i, series) in batch.series.iter_mut().enumerate() {
                let (name, id) = (format!("m{i}"), ids.hex_digits(100));
                let labels = Labels::from_pairs([("__name__", &*name), ("id", &*id)]).unwrap();
                let key = i as u64;
                *series = ShardSeries::New { labels, key };
            }
            apply(shard.plan_raft_write_entry(&[Arc::new(batch)], now).entry);
        }
        apply(shard.build_retention_floor_entry(hour, now + DAY_MS / 2));
        shard.flush().unwrap();
        run_maintenance(&shard).unwrap();
    }
}

/// Creates a store in which each day has a file, and newer pages with an index of their own.
/// Returns the table files of each column family.
fn create_store(dir: &Path) -> Vec<(Family, String)> {
    {
        let (_, store) = open(dir).unwrap();
        store.enable_day_files();
        write_and_seal_days(&store, 1);
        store.meta_table().flush().unwrap();
    }
    let (kv, store) = open(dir).unwrap();
    write_and_seal_days(&store, 2);

    let mut random = Random::new(0);
    let mut writes = Vec::new();
    let mut quarantined = Batch::default();
    for key in 0..400u32 {
        let (key, value) = (key.to_be_bytes().to_vec(), random.hex_digits(200));
        quarantined.put(Family::Quarantine, key.clone(), value.clone().into());
        let value = value.into();
        writes.push(MetaWrite::Put { key, value });
    }
    let meta = store.meta_table();
    meta.apply_writes(LogIndex(1), &writes, b"mark").unwrap();
    kv.write(quarantined).unwrap();

    let mut tables = Vec::new();
    for family in Family::ALL {
        kv.compact_range(family, &[], &[0xff]).unwrap();
        let names = kv.table_files_in_range(family, &[], &[0xff]).unwrap();
        tables.extend(names.into_iter().map(|name| (family, name)));
    }
    tables
}

/// The hash of each read's result or its error, by the name of the read.
#[derive(Default)]
struct Reads(BTreeMap<String, Result<u128, String>>);

impl Reads {
    fn add<T: Debug, E: ToString>(&mut self, name: String, result: Result<T, E>) {
        let hash = |value| xxh3_128(format!("{value:?}").as_bytes());
        self.0
            .insert(name, result.map(hash).map_err(|error| error.to_string()));
    }

    /// Backups and transfers to other nodes both consist of the pieces of a snapshot.
    fn add_snapshot(
        &mut self,
        name: String,
        export: impl FnOnce(&mut crate::transfer::PieceSink<'_>) -> Result<(), StorageError>,
    ) {
        let mut pieces = Vec::new();
        let result = export(&mut |piece| {
            pieces.push(xxh3_128(&piece));
            true
        });
        self.add(name, result.map(|()| pieces));
    }

    fn failures(&self) -> usize {
        self.0.values().filter(|result| result.is_err()).count()
    }
}

/// Reads everything in the ways of queries, backups and transfers, and then runs the maintenance.
fn read_everything(store: &Store) -> Reads {
    let mut reads = Reads::default();
    let none_known = HashSet::new();
    let meta = store.meta_table();
    reads.add("meta table".into(), meta.scan_by_prefix(&[]));
    reads.add_snapshot("snapshot of the meta table".into(), |sink| {
        meta.export_snapshot(&none_known, sink)
    });

    for id in SHARDS {
        let opened = store.get_or_open_shard(id, ReplicaId(1));
        reads.add(format!("shard {id}"), opened.as_ref().map(|_| ()));
        let Ok(shard) = opened else { continue };
        let reader = shard.series_reader();
        for day in DAYS {
            let range = time_range_of_day(day);
            let one = |i: usize| vec![Matcher::equal("__name__", format!("m{i}"))];
            for matchers in [all_series_matchers(), one(0), one(SERIES_PER_SHARD - 1)] {
                let name = format!("shard {id}, day {day}, {matchers:?}");
                reads.add(name, read_samples(&*reader, matchers, range));
            }
            let request = build_series_select_request(Vec::new(), range);
            let ids = reader.label_values(&request, "id", 0);
            reads.add(format!("shard {id}, day {day}, label values"), ids);
        }
        reads.add_snapshot(format!("snapshot of shard {id}"), |sink| {
            shard.export_snapshot(&none_known, sink)
        });
        reads.add(format!("maintenance of {id}"), run_maintenance(&shard));
    }
    reads
}

fn copy_of(dir: &Path) -> tempfile::TempDir {
    let copy = tempfile::tempdir().unwrap();
    let mut cp = std::process::Command::new("cp");
    let status = cp.arg("-r").arg(dir.join(".")).arg(copy.path()).status();
    assert!(status.unwrap().success());
    copy
}

fn day_file_count(dir: &Path) -> usize {
    std::fs::read_dir(dir.join("days")).unwrap().count()
}

/// Checks the store in `dir` against `intact`. Returns whether its corruption was detected.
fn check_corrupt_store(dir: &Path, family: Family, intact: &Reads, case: &str) -> bool {
    let Ok((kv, store)) = open(dir) else {
        return true;
    };
    let reads = read_everything(&store);
    for (name, result) in &reads.0 {
        let is_right = result.is_err() || *result == intact.0[name];
        assert!(is_right, "{case}: {name} is wrong, without an error");
    }
    let is_counted = kv.corruption_counter().get() > 0 && store.first_corruption().is_some();
    assert!(reads.failures() == 0 || is_counted, "{case}: {:?}", reads.0);
    reads.failures() > 0 || for_each_key_with_prefix(&*kv, family, &[], |_, _| Ok(())).is_err()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1, max_shrink_iters: 0, ..ProptestConfig::default() })]

    #[test]
    fn reads_of_a_table_with_a_flipped_bit_are_complete_or_fail(seed: u64) {
        let dir = tempfile::tempdir().unwrap();
        let tables = create_store(dir.path());
        let intact = read_everything(&open(copy_of(dir.path()).path()).unwrap().1);
        assert_eq!(intact.failures(), 0, "{:?}", intact.0);
        assert_eq!(day_file_count(dir.path()), SHARDS.len() * DAYS.len());

        let mut random = Random::new(seed);
        let mut detected = HashSet::new();
        for (family, name) in tables {
            let name = name.trim_start_matches('/');
            let table = std::fs::read(dir.path().join(name)).unwrap();
            assert!(table.len() > 32 << 10, "{family:?} has only {} bytes", table.len());
            let stride = table.len() / FLIPS_PER_FILE;
            let mut offsets = Vec::from_iter((0..FLIPS_PER_FILE).map(|i| i * stride + random.below(stride)));
            offsets.extend([(); 2].map(|()| table.len() - 1 - random.below(TAIL_BYTES)));

            for offset in offsets {
                let case = format!("byte {offset} of {} in {family:?}", table.len());
                let copy = copy_of(dir.path());
                let mut flipped = table.clone();
                flipped[offset] ^= 1 << random.below(8);
                std::fs::write(copy.path().join(name), flipped).unwrap();
                if check_corrupt_store(copy.path(), family, &intact, &case) {
                    detected.insert(family);
                }
                assert_eq!(day_file_count(copy.path()), day_file_count(dir.path()), "{case}");
            }
        }
        assert_eq!(detected, HashSet::from(Family::ALL));
    }
}
