//! Tests of cold day files, with a bucket in memory. Cells are 32 KiB here, and parts 64 KiB.

use std::any::Any;
use std::collections::HashSet;

use model::Code;
use parking_lot::Mutex;

use super::day_files::{
    FIRST_DAY_START, node_with_day_files, read_all_samples, verify_day_checksums,
};
use super::*;
use crate::cold::{
    CELL_BYTES, ColdBucket, ColdError, ColdObject, ColdRead, ColdResponder, ColdResponse,
};
use crate::salvage::salvage_key_value_store;
use crate::transfer::{ACCEPTS_SKELETONS, Piece};
use crate::{DayFileHandle, IncomingState, Subject};

/// With this step, a day file has several parts.
const STEP_MS: usize = 60_000;

#[derive(Debug, Default)]
pub(super) struct MemoryBucket {
    parts: Mutex<BTreeMap<String, Vec<u8>>>,
    requests: Mutex<u64>,
    /// The number of the first request that fails.
    fails_from: Mutex<Option<u64>>,
}

impl MemoryBucket {
    fn respond(&self, read: &ColdRead) -> ColdResponse {
        let mut requests = self.requests.lock();
        *requests += 1;
        if (self.fails_from.lock()).is_some_and(|first| *requests > first) {
            return Err(ColdError::Unavailable("injected failure".to_owned()));
        }
        let parts = self.parts.lock();
        let part = parts.get(&read.key).ok_or_else(|| ColdError::BadObject {
            key: read.key.clone(),
            problem: "is missing".to_owned(),
        })?;
        let range = read.range.clone().unwrap_or(0..part.len() as u64);
        let clamp = |offset: u64| part.len().min(offset as usize);
        Ok(part[clamp(range.start)..clamp(range.end)].to_vec().into())
    }
}

impl ColdBucket for MemoryBucket {
    fn start_read(&self, read: ColdRead, responder: ColdResponder) -> Box<dyn Any> {
        responder.respond(self.respond(&read));
        Box::new(())
    }
}

/// A replica with a bucket and a cache.
pub(super) struct ColdNode {
    pub(super) node: Node,
    bucket: Arc<MemoryBucket>,
    cache_bytes: u64,
    cache_dir: tempfile::TempDir,
}

impl ColdNode {
    pub(super) fn new(node: Node, bucket: Arc<MemoryBucket>) -> Self {
        let cold = Self {
            node,
            bucket,
            cache_bytes: 64 << 20,
            cache_dir: tempfile::tempdir().unwrap(),
        };
        cold.connect();
        cold
    }

    fn with_cold_days(days: i64) -> (Self, BTreeMap<Labels, Vec<(i64, u64)>>) {
        let mut cold = Self::new(node_with_day_files(days, STEP_MS), Arc::default());
        let expected = read_all_samples(&cold.node);
        cold.move_files().unwrap();
        cold.restart_with_empty_cache();
        assert!(cold.files().iter().all(|file| file.cold_object().is_some()));
        (cold, expected)
    }

    fn connect(&self) {
        let access = &self.node.shard.files.cold;
        access.set_bucket(Some(Arc::clone(&self.bucket) as _));
        access.cache.open(self.cache_dir.path()).unwrap();
        access.cache.set_capacity(self.cache_bytes);
    }

    fn restart(&mut self) {
        self.node.crash_and_recover();
        self.connect();
        *self.bucket.requests.lock() = 0;
    }

    pub(super) fn restart_with_empty_cache(&mut self) {
        self.cache_dir = tempfile::tempdir().unwrap();
        self.restart();
    }

    fn files(&self) -> Vec<DayFileHandle> {
        self.node.shard.day_file_handles()
    }

    fn requests(&self) -> u64 {
        *self.bucket.requests.lock()
    }

    fn upload(&self, file: &DayFileHandle) -> Result<ColdObject, ColdError> {
        let object = ColdObject {
            owner: 1,
            shard: self.node.shard.id(),
            day: file.day(),
            file: file.whole_id(),
            nonce: 2,
        };
        for (part, key) in (0..).zip(object.part_keys()) {
            self.bucket.parts.lock().insert(key, file.read_part(part)?);
        }
        file.verify_object(&object).map(|()| object)
    }

    /// Does what the mover does once, and deletes at once every object that is not in use.
    pub(super) fn move_files(&self) -> Result<(), ColdError> {
        let shard = &self.node.shard;
        for file in self.files() {
            if file.cold_object().is_some() && shard.needs_whole_file(&file) {
                shard.replace_skeleton_by_file(&file)?;
            } else if file.cold_object().is_none() && shard.is_day_file_final(&file)? {
                shard.replace_file_by_skeleton(&file, &self.upload(&file)?)?;
            }
        }
        while shard.run_maintenance_step(1 << 16)?.has_more {}
        self.delete_unused_objects();
        Ok(())
    }

    fn delete_unused_objects(&self) {
        let objects = self.node.shard.cold_objects_in_use();
        let keys = HashSet::<String>::from_iter(objects.iter().flat_map(ColdObject::part_keys));
        self.bucket.parts.lock().retain(|key, _| keys.contains(key));
    }

    /// Runs enough rounds for a download, a rewrite and an upload.
    fn settle(&mut self) -> Result<(), ColdError> {
        self.node.advance_time_and_flush_for_day_file_compaction();
        (0..4).try_for_each(|_| self.move_files())
    }

    fn try_read_all(&self) -> Result<BTreeMap<Labels, Vec<(i64, u64)>>, model::Failure> {
        let reader = self.node.shard.series_reader();
        read_samples(&*reader, all_series_matchers(), TimeRange::ALL)
    }

    fn write(&mut self, batch: ShardBatch) -> ShardReport {
        assert!(self.node.shard.may_write_to_cold_days(&batch));
        self.node.shard.fetch_cold_blocks_for_write(&batch).unwrap();
        self.node.write_batch(batch)
    }
}

#[test]
fn cold_days_return_the_same_samples_with_one_request_per_cell() {
    let (mut cold, expected) = ColdNode::with_cold_days(3);
    let sizes = Vec::from_iter(cold.files().iter().map(|file| file.whole_id().size));
    assert!(cold.bucket.parts.lock().len() > sizes.len());
    assert!(cold.node.shard.day_file_bytes() * 20 < sizes.iter().sum());

    let request = build_series_select_request(all_series_matchers(), TimeRange::ALL);
    let series = cold.node.shard.series_reader().series(&request, 0).unwrap();
    verify_day_checksums(&cold.node).unwrap();
    assert_eq!((series.len(), cold.requests()), (SERIES, 0));

    assert_eq!(read_all_samples(&cold.node), expected);
    let cells: u64 = sizes.iter().map(|size| size.div_ceil(CELL_BYTES)).sum();
    assert!((3..=cells).contains(&cold.requests()));

    cold.restart();
    assert_eq!(read_all_samples(&cold.node), expected);
    assert_eq!(cold.requests(), 0);

    cold.restart_with_empty_cache();
    let metric = vec![Matcher::equal("__name__", "m3")];
    assert_eq!(cold.node.query_samples(metric, TimeRange::ALL).len(), 1);
    assert_eq!(cold.requests(), 3);
}

#[test]
fn a_query_is_charged_for_each_day_that_it_reads_and_limited_in_its_downloads() {
    let query = |cold: &ColdNode, budget| {
        let matchers = vec![Matcher::equal("__name__", "m3")];
        let mut request = build_series_select_request(matchers, TimeRange::ALL);
        request.budget = budget;
        sample_counts(&cold.node, &request).map(|_| request.budget)
    };
    let [(few, _), (mut many, _)] = [1, 6].map(ColdNode::with_cold_days);
    let [small, large] = [&few, &many].map(|cold| query(cold, QueryBudget::unlimited()).unwrap());
    assert!(large.peak_bytes() > small.peak_bytes() + 5 * 4096);

    many.restart_with_empty_cache();
    let limits = model::seam::QueryLimits {
        cold_bytes: large.cold_reads().1 - 1,
        ..model::seam::QueryLimits::from_memory_limit(0)
    };
    let budget = QueryBudget::new_with_yield_hook(limits, None, |_| ());
    let failure = query(&many, budget).unwrap_err();
    assert!(
        failure.message.contains("max_query_cold_bytes"),
        "{failure}"
    );
    assert_eq!(many.requests(), 0);
}

#[test]
fn results_do_not_depend_on_the_size_or_the_contents_of_the_cache() {
    let (mut cold, expected) = ColdNode::with_cold_days(3);
    for cache_bytes in [0, 20_000, 200_000, 1 << 20] {
        cold.cache_bytes = cache_bytes;
        cold.restart_with_empty_cache();
        assert_eq!(read_all_samples(&cold.node), expected);
        assert!(cold.node.shard.files.cold.cache.used_bytes() <= cache_bytes);
    }

    for entry in std::fs::read_dir(&cold.cache_dir).unwrap() {
        let path = entry.unwrap().path();
        std::fs::write(&path, vec![0; path.metadata().unwrap().len() as usize]).unwrap();
    }
    cold.restart();
    assert_eq!(read_all_samples(&cold.node), expected);
    assert!(cold.requests() > 0);
}

#[test]
fn a_failed_request_or_a_bad_object_fails_the_query_but_not_the_replica() {
    let (mut cold, expected) = ColdNode::with_cold_days(2);
    let assert_unavailable = |cold: &ColdNode, reason: &str| {
        let failure = cold.try_read_all().unwrap_err();
        assert_eq!(failure.code, Code::Unavailable);
        let has = |text| failure.message.contains(text);
        assert!(has("2024-10-04 to 2024-10-05") && has(reason), "{failure}");
        assert_eq!(cold.node.shard.first_corruption_message(), None);
    };
    cold.try_read_all().unwrap();
    for successes in 0..cold.requests() {
        cold.restart_with_empty_cache();
        *cold.bucket.fails_from.lock() = Some(successes);
        assert_unavailable(&cold, "injected failure");
        *cold.bucket.fails_from.lock() = None;
        assert_eq!(read_all_samples(&cold.node), expected);
    }

    let (key, part) = cold.bucket.parts.lock().pop_first().unwrap();
    cold.restart_with_empty_cache();
    assert_unavailable(&cold, "is missing");
    assert_eq!(
        cold.node.shard.files.cold.bad_parts.lock()[&key],
        "is missing"
    );
    let mut flipped = part.clone();
    flipped[20_000] ^= 1;
    for (bytes, reason) in [(flipped, "is corrupt"), (part[..9000].to_vec(), "size")] {
        cold.bucket.parts.lock().insert(key.clone(), bytes);
        cold.restart_with_empty_cache();
        assert_unavailable(&cold, reason);
        let downloaded = cold.node.shard.replace_skeleton_by_file(&cold.files()[0]);
        assert!(matches!(downloaded, Err(ColdError::BadObject { .. })));
    }
}

#[test]
fn a_file_is_kept_unless_its_object_is_complete() {
    let cold = ColdNode::new(node_with_day_files(1, STEP_MS), Arc::default());
    let file = &cold.files()[0];
    let object = cold.upload(file).unwrap();
    for key in object.part_keys() {
        cold.upload(file).unwrap();
        cold.bucket.parts.lock().get_mut(&key).unwrap().pop();
        let swapped = cold.node.shard.replace_file_by_skeleton(file, &object);
        assert!(matches!(swapped, Err(ColdError::BadObject { .. })));
    }
    assert!(!cold.node.shard.has_cold_days());
}

/// Writes a conflicting sample and a new one to the first day. Describes the outcome.
fn change_first_day(mut write: impl FnMut(ShardBatch) -> ShardReport) -> String {
    let samples = vec![(FIRST_DAY_START, 9), (FIRST_DAY_START + 1, 7)];
    let report = write(build_shard_write_batch(&[(1, samples)], None));
    format!("{:?} {:?}", report.written, report.rejections)
}

#[test]
fn a_rewritten_cold_day_equals_that_of_a_replica_without_cold_storage() {
    let (mut cold, _) = ColdNode::with_cold_days(2);
    let mut local = node_with_day_files(2, STEP_MS);
    let first_keys = Vec::from_iter(cold.bucket.parts.lock().keys().cloned());
    assert_eq!(
        change_first_day(|batch| cold.write(batch)),
        change_first_day(|batch| local.write_batch(batch))
    );
    assert_eq!(cold.node.shard.files.cold.unchecked_samples.get(), 0);
    for node in [&mut cold.node, &mut local] {
        node.delete_metric("m2", TimeRange::ALL);
        node.shard.flush().unwrap();
    }
    assert_eq!(read_all_samples(&cold.node), read_all_samples(&local));
    let purged = cold.node.shard.purge_deleted_samples().unwrap();
    assert_eq!((purged.cold_files, purged.deletions), (2, 0));

    cold.settle().unwrap();
    local.write_past_days_to_day_files();
    let ids = |files: Vec<DayFileHandle>| Vec::from_iter(files.iter().map(|f| f.whole_id()));
    assert_eq!(ids(cold.files()), ids(local.shard.day_file_handles()));
    assert!(cold.files().iter().all(|file| file.cold_object().is_some()));
    assert!(!(first_keys.iter()).any(|key| cold.bucket.parts.lock().contains_key(key)));
    assert_eq!(
        cold.node.shard.purge_deleted_samples().unwrap().cold_files,
        0
    );

    cold.restart_with_empty_cache();
    assert_eq!(read_all_samples(&cold.node), read_all_samples(&local));
}

#[test]
fn a_write_that_cannot_be_compared_with_a_cold_day_keeps_its_samples() {
    let (mut cold, _) = ColdNode::with_cold_days(1);
    let mut local = node_with_day_files(1, STEP_MS);
    change_first_day(|batch| cold.node.write_batch(batch));
    change_first_day(|batch| local.write_batch(batch));
    assert!(cold.requests() == 0 && cold.node.shard.files.cold.unchecked_samples.get() > 0);
    assert_eq!(read_all_samples(&cold.node), read_all_samples(&local));
    cold.settle().unwrap();
    assert_eq!(read_all_samples(&cold.node), read_all_samples(&local));
}

#[test]
fn deleting_all_series_of_a_day_gives_up_its_lost_object() {
    let (mut cold, mut expected) = ColdNode::with_cold_days(2);
    cold.bucket.parts.lock().pop_first();
    let end = FIRST_DAY_START + DAY_MS - 1;
    for metric in 0..SERIES {
        assert_eq!(cold.files().len(), 2);
        let day = TimeRange::from_inclusive_bounds(FIRST_DAY_START, end);
        cold.node.delete_metric(&format!("m{metric}"), day);
        cold.node.write_past_days_to_day_files();
    }
    assert_eq!((cold.files().len(), cold.requests()), (1, 0));
    (expected.values_mut()).for_each(|samples| samples.retain(|(at, _)| *at > end));
    assert_eq!(read_all_samples(&cold.node), expected);
}

#[test]
fn a_power_cut_after_any_failed_request_or_file_change_loses_nothing() {
    for is_bucket_fault in [true, false] {
        for successes in 0.. {
            assert!(successes < 200, "a day moves in few steps");
            let (mut cold, _) = ColdNode::with_cold_days(1);
            change_first_day(|batch| cold.write(batch));
            let expected = read_all_samples(&cold.node);
            cold.restart_with_empty_cache();

            let set_fault = |cold: &ColdNode, after: Option<u64>| match is_bucket_fault {
                true => *cold.bucket.fails_from.lock() = after,
                false => cold
                    .node
                    .kv
                    .day_files
                    .simulate_full_disk_after_changes(after),
            };
            set_fault(&cold, Some(successes));
            let has_failed = cold.settle().is_err() || cold.node.kv.day_files().remove("").is_err();
            cold.delete_unused_objects();
            set_fault(&cold, None);

            cold.restart_with_empty_cache();
            assert_eq!(read_all_samples(&cold.node), expected, "{successes}");
            cold.settle().unwrap();
            cold.restart_with_empty_cache();
            assert_eq!(read_all_samples(&cold.node), expected, "{successes}");
            assert!(cold.node.shard.has_cold_days() && cold.node.day_file_names().len() == 1);
            assert_eq!(cold.node.shard.first_corruption_message(), None);
            if !has_failed {
                assert!(successes > 5, "the faults happened");
                break;
            }
        }
    }
}

#[test]
fn an_object_stays_in_use_while_a_query_reads_its_replaced_skeleton() {
    let (mut cold, _) = ColdNode::with_cold_days(1);
    let reader = cold.node.shard.series_reader();
    let request = build_series_select_request(all_series_matchers(), TimeRange::ALL);
    let mut running = reader.select(&request).unwrap();
    cold.node.delete_metric("m0", TimeRange::ALL);
    cold.settle().unwrap();
    assert_eq!(cold.node.shard.cold_objects_in_use().len(), 2);

    let mut data = SeriesData::default();
    assert!(running.next_series(&mut data).unwrap() && data.timestamps.len() == 1440);
    drop(running);
    cold.move_files().unwrap();
    assert_eq!(cold.node.shard.cold_objects_in_use().len(), 1);
}

fn stage_snapshot(from: &Node, dir: &std::path::Path, known: &[u128]) -> IncomingState {
    let mut incoming = IncomingState::open(dir, Subject::Shard(ShardId(3))).unwrap();
    let mut receive = |piece: Vec<u8>| incoming.receive_snapshot_piece(&piece).is_ok();
    let known = HashSet::from_iter(known.iter().copied());
    from.shard.export_snapshot(&known, &mut receive).unwrap();
    incoming
}

fn install_on_new_node(incoming: &IncomingState, bucket: &Arc<MemoryBucket>) -> ColdNode {
    let new = ColdNode::new(Node::new(), Arc::clone(bucket));
    (new.node.shard.install_snapshot(ReplicaId(1), incoming)).unwrap();
    new
}

#[test]
fn replicas_receive_skeletons_and_backups_whole_files() {
    let (cold, expected) = ColdNode::with_cold_days(2);
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let incoming = stage_snapshot(&cold.node, dirs[0].path(), &[ACCEPTS_SKELETONS]);
    let replica = install_on_new_node(&incoming, &cold.bucket);
    assert_eq!(cold.requests(), 0);
    assert_eq!(replica.node.day_file_names(), cold.node.day_file_names());
    assert_eq!(read_all_samples(&replica.node), expected);

    let incoming = stage_snapshot(&cold.node, dirs[1].path(), &[]);
    let restored = install_on_new_node(&incoming, &Arc::default());
    assert_eq!(read_all_samples(&restored.node), expected);
}

#[test]
fn a_restore_installs_the_skeletons_that_have_replaced_its_staged_files() {
    let original = node_with_day_files(3, STEP_MS);
    let uploader = ColdNode::new(Node::new(), Arc::default());
    let dir = tempfile::tempdir().unwrap();
    let incoming = stage_snapshot(&original, dir.path(), &[]);
    let days = incoming.days_of_staged_records().unwrap();
    let ids = Vec::from_iter(
        original
            .shard
            .day_file_handles()
            .iter()
            .map(|f| f.whole_id()),
    );
    let access = &uploader.node.shard.files.cold;
    for id in &ids[..2] {
        let file = incoming.open_staged_day_file(days[&id.hash], *id, access);
        let file = file.unwrap().unwrap();
        let object = uploader.upload(&file).unwrap();
        let parsed = ColdObject::from_part_key(&format!("eu/{}", object.part_key(1))).unwrap();
        assert_eq!(parsed.part_key(0), object.part_key(0));
        assert_eq!(ColdObject::from_line(&object.to_line()), Some(object));
        (incoming.replace_staged_file_by_skeleton(&file, &object)).unwrap();
        assert!(!incoming.staged_day_file_path(*id).is_file());
    }

    let mut incoming = IncomingState::open(dir.path(), Subject::Shard(ShardId(3))).unwrap();
    assert!(ids.iter().all(|id| incoming.has_complete_day_file(*id)));
    let restored = install_on_new_node(&incoming, &uploader.bucket);
    assert_eq!(restored.node.shard.cold_objects_in_use().len(), 2);
    assert_eq!(
        read_all_samples(&restored.node),
        read_all_samples(&original)
    );

    for id in &ids {
        incoming.discard_staged_skeleton(*id).unwrap();
    }
    let is_staged = ids.iter().map(|id| incoming.has_complete_day_file(*id));
    assert_eq!(Vec::from_iter(is_staged), [false, false, true]);
}

#[test]
fn pending_days_fail_their_readers_until_concurrent_downloads_have_completed_them() {
    const DAYS: i64 = 8;
    let original = node_with_day_files(DAYS, 10 * STEP_MS);
    let files = original.shard.day_file_handles();
    let ids = Vec::from_iter(files.iter().map(|file| (file.whole_id(), 3)));
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let hashes = HashSet::from_iter(ids.iter().map(|(id, _)| id.hash));
    let mut records = IncomingState::open(dirs[0].path(), Subject::Shard(ShardId(3))).unwrap();
    records.defer_day_files(&ids).unwrap();
    // A backup has no list of files among its pieces.
    let mut receive = |piece: Vec<u8>| {
        matches!(Piece::decode(&piece), Ok(Piece::Files(_)))
            || records.receive_snapshot_piece(&piece).is_ok()
    };
    (original.shard.export_snapshot(&hashes, &mut receive)).unwrap();
    let mut restored = install_on_new_node(&records, &Arc::default());
    restored.restart();
    let failure = restored.try_read_all().unwrap_err();
    assert!(failure.is_from_incomplete_restore(), "{failure}");

    let downloads = stage_snapshot(&original, dirs[1].path(), &[]);
    let shard = &restored.node.shard;
    let pending = shard.pending_day_files();
    assert_eq!(pending.len(), DAYS as usize);
    std::thread::scope(|scope| {
        for (file, _) in &pending {
            scope.spawn(|| {
                assert!(
                    shard
                        .complete_pending_file(file, file.version(), &downloads)
                        .unwrap()
                )
            });
        }
    });
    shard.kv.flush().unwrap();
    restored.restart();
    assert_eq!(
        restored.try_read_all().unwrap(),
        read_all_samples(&original)
    );
}

#[test]
fn a_corrupt_skeleton_or_record_is_repaired_from_the_bucket() {
    let (mut cold, expected) = ColdNode::with_cold_days(2);
    let name = cold.node.day_file_names().into_iter().min().unwrap();
    (cold.node.kv.day_files).corrupt_file(&name, |bytes| bytes[10] ^= 1);
    let key = crate::shard::day_file_key(20_001, ShardId(3));
    MemoryKv::corrupt_value(&cold.node.kv, Family::Index, &key, |record| record[9] ^= 1);
    let report = salvage_key_value_store(&*cold.node.kv, true).unwrap();
    assert_eq!(report.corrupt.len(), 2, "{report:?}");

    cold.restart();
    assert_eq!(cold.try_read_all().unwrap_err().code, Code::Corrupt);
    cold.settle().unwrap();
    assert_eq!(cold.node.shard.first_corruption_message(), None);
    assert_eq!(read_all_samples(&cold.node), expected);
}
