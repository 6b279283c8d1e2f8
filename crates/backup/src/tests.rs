//! Tests of concurrent backups, restores and pruning in one repository, with seeded latencies in
//! virtual time.

mod restrictions;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bucket::{ObjectInfo, Store, StoreError};
use bytes::Bytes;
use futures::future::{join, join_all};
use model::seam::{BackupPlan, BackupSource, BoxFuture, PieceStream};
use model::{Failure, LogIndex};
use storage::kv::MemoryKv;
use storage::{MetaWrite, StoreConfig};
use tokio::time::{Instant, sleep};
use xxhash_rust::xxh3::xxh3_64;

use crate::manifest::{BACKUPS, GROUPS, backup_manifest_key};
use crate::marker::{Activity, GRACE_PERIOD, MARKER_EXPIRY, Marker};
use crate::repository::StoredManifest;
use crate::{CompleteBackup, Repository, create_backup};

const YEAR_MS: i64 = 365 * 86_400_000;

struct SlowMemoryStore {
    objects: Mutex<BTreeMap<String, (Bytes, ObjectInfo)>>,
    random: AtomicU64,
    started: Instant,
    clock_error_ms: Arc<AtomicI64>,
}

impl SlowMemoryStore {
    /// Sleeps for a pseudo-random latency. Some requests take longer than a whole backup.
    async fn simulate_latency(&self) {
        let random = xxh3_64(&self.random.fetch_add(1, Ordering::SeqCst).to_le_bytes());
        sleep(Duration::from_millis(if random.is_multiple_of(13) {
            random % 3000
        } else {
            random % 20
        }))
        .await;
    }
}

#[async_trait::async_trait]
impl Store for SlowMemoryStore {
    async fn list(&self, directory: &str) -> Result<BTreeMap<String, ObjectInfo>, StoreError> {
        self.simulate_latency().await;
        let objects = self.objects.lock().unwrap();
        let listed = objects.iter().filter(|(key, _)| key.starts_with(directory));
        Ok(listed
            .map(|(key, (_, info))| (key.clone(), *info))
            .collect())
    }

    async fn get(&self, key: &str) -> Result<Option<Bytes>, StoreError> {
        self.simulate_latency().await;
        Ok(self
            .objects
            .lock()
            .unwrap()
            .get(key)
            .map(|(bytes, _)| bytes.clone()))
    }

    async fn put(&self, key: &str, bytes: Bytes) -> Result<(), StoreError> {
        self.simulate_latency().await;
        let modified_ms =
            self.started.elapsed().as_millis() as i64 + self.clock_error_ms.load(Ordering::SeqCst);
        let info = ObjectInfo {
            size: bytes.len() as u64,
            modified_ms,
        };
        self.objects
            .lock()
            .unwrap()
            .insert(key.to_owned(), (bytes, info));
        Ok(())
    }

    async fn delete(&self, key: &str) -> Result<(), StoreError> {
        self.simulate_latency().await;
        self.objects.lock().unwrap().remove(key);
        Ok(())
    }
}

fn new_test_repository(seed: u64) -> Repository {
    new_backup_repository_with_clock_skew(seed, Arc::default())
}

fn new_backup_repository_with_clock_skew(seed: u64, clock_error_ms: Arc<AtomicI64>) -> Repository {
    let store = SlowMemoryStore {
        objects: Mutex::default(),
        random: (seed << 32).into(),
        started: Instant::now(),
        clock_error_ms,
    };
    Repository {
        store: Arc::new(store),
        name: "memory".to_owned(),
    }
}

/// A mock cluster to back up. Its data is one small snapshot, whose content depends on `state`.
struct MockCluster {
    id: &'static str,
    state: u8,
}

struct Pieces(std::vec::IntoIter<Vec<u8>>);

impl PieceStream for Pieces {
    fn next(&mut self) -> BoxFuture<'_, Result<Option<Vec<u8>>, Failure>> {
        Box::pin(async { Ok(self.0.next()) })
    }
}

impl BackupSource for MockCluster {
    fn fetch_cluster_identity_and_raft_groups(&self) -> BoxFuture<'_, Result<BackupPlan, Failure>> {
        Box::pin(async {
            Ok(BackupPlan {
                cluster_id: self.id.to_owned(),
                groups: vec![0],
            })
        })
    }

    fn export_raft_group_snapshot(
        &self,
        _: u64,
        known: Vec<u128>,
    ) -> BoxFuture<'_, Result<Box<dyn PieceStream>, Failure>> {
        Box::pin(async move {
            let store = storage::Store::open_on_key_value_backend(
                Arc::new(MemoryKv::new()),
                StoreConfig::default(),
                &mut Default::default(),
            )?;
            store.meta_table().apply_writes(
                LogIndex(1),
                &[MetaWrite::Put {
                    key: vec![1],
                    value: vec![self.state],
                }],
                b"mark",
            )?;

            let mut pieces = Vec::new();
            store
                .meta_table()
                .export_snapshot(&known.into_iter().collect(), &mut |piece| {
                    pieces.push(piece);
                    true
                })?;
            Ok(Box::new(Pieces(pieces.into_iter())) as _)
        })
    }

    fn record_manual_backup(&self) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async { Ok(()) })
    }
}

async fn back_up_and_prune(
    repository: &Repository,
    state: u8,
    now_ms: i64,
    keep: usize,
) -> CompleteBackup {
    let backup = create_backup(
        &MockCluster { id: "a", state },
        repository,
        now_ms,
        0.25,
        &mut |_| {},
    )
    .await
    .unwrap();
    let pruned = repository.prune_backups(&backup.progress.name, keep).await;
    assert_eq!(pruned.failure, None);
    backup
}

/// Returns the names of the backups, after checking that all their objects exist.
async fn list_backups_asserting_objects_exist(repository: &Repository) -> Vec<String> {
    let names = repository.list_backups().await.unwrap();
    let stored = repository.list_objects(GROUPS).await.unwrap();
    for name in &names {
        let StoredManifest::Intact(manifest) = repository.read_manifest(name).await.unwrap() else {
            panic!("{name}")
        };
        assert!(
            manifest
                .day_files_and_snapshot_records()
                .iter()
                .all(|content| content.is_completely_stored(&stored)),
            "{name}"
        );
    }
    names
}

async fn list_backup_data_object_keys(repository: &Repository) -> Vec<String> {
    repository
        .list_objects(GROUPS)
        .await
        .unwrap()
        .into_keys()
        .collect()
}

#[tokio::test(start_paused = true)]
async fn concurrent_backups_and_prunes_leave_complete_backups() {
    let mut replaced = 0;
    for seed in 0..400 {
        let repository = &new_test_repository(seed);
        back_up_and_prune(repository, 0, 0, 1).await;

        // The third concurrent backup has the same data as the initial one, so it reuses the stored
        // object that the other two are pruning.
        let runs = [(1, 0), (2, 0), (0, seed * 15)].map(|(state, delay_ms)| async move {
            sleep(Duration::from_millis(delay_ms)).await;
            back_up_and_prune(repository, state, i64::from(state) + 1, 1)
                .await
                .progress
                .corrupt_objects
        });
        replaced += join_all(runs).await.iter().sum::<u64>();
        assert!(
            !list_backups_asserting_objects_exist(repository)
                .await
                .is_empty(),
            "seed {seed}"
        );
    }
    assert!(
        replaced > 0,
        "the test never exercised reuse of a concurrently deleted object"
    );
}

#[tokio::test(start_paused = true)]
async fn at_most_one_of_two_clusters_can_back_up_to_the_same_repository() {
    for seed in 0..50 {
        let repository = &new_test_repository(seed);
        let runs = ["a", "b"].map(|id| async move {
            create_backup(
                &MockCluster { id, state: 0 },
                repository,
                0,
                0.0,
                &mut |_| {},
            )
            .await
        });

        let failure = join_all(runs)
            .await
            .into_iter()
            .find_map(Result::err)
            .unwrap();
        assert!(
            failure.message.contains("another cluster"),
            "seed {seed}: {failure}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn backup_repository_rejects_another_cluster_even_if_its_only_manifest_is_corrupt() {
    let repository = new_test_repository(0);
    let owner = MockCluster {
        id: "0123456789abcdef",
        state: 0,
    };
    let name = create_backup(&owner, &repository, 0, 0.0, &mut |_| {})
        .await
        .unwrap()
        .progress
        .name;
    let truncated = br#"{"version": 1, "cluster_id": "0123456789abcdef", "gro"#;
    repository
        .put_object(&backup_manifest_key(&name), truncated.to_vec())
        .await
        .unwrap();

    let other = MockCluster {
        id: "fedcba9876543210",
        state: 0,
    };
    let rejected = create_backup(&other, &repository, 1, 0.0, &mut |_| {}).await;
    assert!(rejected.is_err_and(|failure| failure.message.contains("another cluster")));
    create_backup(&owner, &repository, 1, 0.0, &mut |_| {})
        .await
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn backups_are_ordered_despite_wrong_clocks_and_missing_sequence_numbers() {
    let repository = new_test_repository(0);
    let mut names = Vec::new();
    for (now_ms, unnumbered) in [
        (YEAR_MS, "20990101T000000.000Z-0"),
        (0, "19600101T000000.000Z-0"),
    ] {
        names.push(
            back_up_and_prune(&repository, 0, now_ms, 0)
                .await
                .progress
                .name,
        );
        let manifest = br#"{"version": 1, "cluster_id": "a", "groups": []}"#;
        repository
            .put_object(&backup_manifest_key(unnumbered), manifest.to_vec())
            .await
            .unwrap();
        names.push(unnumbered.to_owned());
    }
    assert_eq!(
        list_backups_asserting_objects_exist(&repository).await,
        names
    );

    names.push(back_up_and_prune(&repository, 0, 1, 3).await.progress.name);
    assert_eq!(
        list_backups_asserting_objects_exist(&repository).await,
        names[2..]
    );
}

#[tokio::test(start_paused = true)]
async fn backup_is_not_pruned_until_its_restores_finish_or_expire() {
    let repository = new_test_repository(0);
    let name = back_up_and_prune(&repository, 0, 0, 1).await.progress.name;
    let restore = Activity::Restore(name.clone());
    let slow_restore_marker = Marker::create_auto_renewed_marker(&repository, &restore, &[])
        .await
        .unwrap();
    Marker::create_auto_renewed_marker(&repository, &restore, &[])
        .await
        .unwrap()
        .finish()
        .await;

    sleep(2 * MARKER_EXPIRY).await;
    back_up_and_prune(&repository, 1, 1, 1).await;
    assert!(
        list_backups_asserting_objects_exist(&repository)
            .await
            .contains(&name)
    );

    drop(slow_restore_marker);
    sleep(2 * MARKER_EXPIRY).await;
    back_up_and_prune(&repository, 1, 2, 1).await;
    sleep(GRACE_PERIOD).await;
    back_up_and_prune(&repository, 1, 3, 1).await;
    assert_eq!(
        list_backups_asserting_objects_exist(&repository)
            .await
            .len(),
        1
    );
    assert_eq!(list_backup_data_object_keys(&repository).await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn object_storage_clock_jump_expires_only_abandoned_backup_and_restore_markers() {
    for seed in 0..100 {
        let clock_error_ms = Arc::new(AtomicI64::new(0));
        let repository = new_backup_repository_with_clock_skew(seed, Arc::clone(&clock_error_ms));
        let name = back_up_and_prune(&repository, 0, 0, 1).await.progress.name;
        let restore =
            Marker::create_auto_renewed_marker(&repository, &Activity::Restore(name.clone()), &[])
                .await
                .unwrap();

        // Depending on the seed, the object storage's clock jumps before, during or after a backup,
        // and around a renewal of the marker object that records an operation as in progress.
        sleep(Duration::from_secs(55)).await;
        let jump = async {
            sleep(Duration::from_millis(seed * 100)).await;
            clock_error_ms.store(
                if seed % 2 == 0 { YEAR_MS } else { -YEAR_MS },
                Ordering::SeqCst,
            );
        };
        let backups = async {
            for state in 1..=5 {
                back_up_and_prune(&repository, state, 0, 1).await;
            }
        };
        join(jump, backups).await;
        assert!(
            list_backups_asserting_objects_exist(&repository)
                .await
                .contains(&name),
            "seed {seed}"
        );

        drop(restore);
        clock_error_ms.store(-2 * YEAR_MS, Ordering::SeqCst);
        back_up_and_prune(&repository, 6, 0, 1).await;
        sleep(GRACE_PERIOD).await;
        back_up_and_prune(&repository, 6, 0, 1).await;
        assert_eq!(
            repository.list_objects(BACKUPS).await.unwrap().len(),
            1,
            "seed {seed}: only a manifest should remain"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn corrupt_manifests_and_foreign_files_are_kept_and_do_not_block_backups() {
    let repository = new_test_repository(0);
    let key = backup_manifest_key(&back_up_and_prune(&repository, 0, 0, 1).await.progress.name);
    let text =
        String::from_utf8(repository.get_object(&key).await.unwrap().unwrap().into()).unwrap();
    repository
        .put_object(&key, text.replace("\"a\"", "\"c\"").into())
        .await
        .unwrap();
    for key in [
        "backups/20990101T000000.000Z-0.json",
        "backups/notes.json",
        "groups/notes.txt",
    ] {
        repository.put_object(key, Vec::new()).await.unwrap();
    }

    back_up_and_prune(&repository, 1, 1, 1).await;
    let backup = back_up_and_prune(&repository, 2, 2, 1).await;
    assert_eq!(
        list_backups_asserting_objects_exist(&repository)
            .await
            .len(),
        1
    );
    assert_eq!(
        list_backup_data_object_keys(&repository).await.len(),
        4,
        "the objects of all three states and notes.txt should remain"
    );
    assert_eq!(
        backup
            .verify_other_backups(&repository, &mut |_| {})
            .await
            .unwrap()
            .len(),
        2
    );
}

#[tokio::test(start_paused = true)]
async fn four_backups_verifying_a_quarter_each_cover_every_object_once() {
    let repository = new_test_repository(0);
    for state in 0..10 {
        back_up_and_prune(&repository, state, 0, 0).await;
    }
    for key in list_backup_data_object_keys(&repository).await {
        repository
            .put_object(&key, b"corrupt".to_vec())
            .await
            .unwrap();
    }

    let mut replaced = 0;
    let mut reported = 0;
    for _ in 0..4 {
        let backup = back_up_and_prune(&repository, 9, 0, 0).await;
        replaced += backup.progress.corrupt_objects;
        reported += backup
            .verify_other_backups(&repository, &mut |_| {})
            .await
            .unwrap()
            .len();
    }
    assert_eq!((replaced, reported), (1, 9));
}

#[tokio::test(start_paused = true)]
async fn objects_of_a_backup_with_a_temporarily_corrupt_manifest_are_not_pruned() {
    let repository = new_test_repository(0);
    let key = backup_manifest_key(&back_up_and_prune(&repository, 0, 0, 0).await.progress.name);
    let intact = repository.get_object(&key).await.unwrap().unwrap();

    repository.put_object(&key, Vec::new()).await.unwrap();
    back_up_and_prune(&repository, 1, 1, 0).await;
    repository.put_object(&key, intact.into()).await.unwrap();

    assert_eq!(
        list_backups_asserting_objects_exist(&repository)
            .await
            .len(),
        2
    );
}

/// A mock cluster whose export takes a minute.
struct SlowCluster(MockCluster);

impl BackupSource for SlowCluster {
    fn fetch_cluster_identity_and_raft_groups(&self) -> BoxFuture<'_, Result<BackupPlan, Failure>> {
        self.0.fetch_cluster_identity_and_raft_groups()
    }

    fn export_raft_group_snapshot(
        &self,
        group: u64,
        known: Vec<u128>,
    ) -> BoxFuture<'_, Result<Box<dyn PieceStream>, Failure>> {
        Box::pin(async move {
            sleep(Duration::from_secs(60)).await;
            self.0.export_raft_group_snapshot(group, known).await
        })
    }

    fn record_manual_backup(&self) -> BoxFuture<'_, Result<(), Failure>> {
        self.0.record_manual_backup()
    }
}

#[tokio::test(start_paused = true)]
async fn slow_backup_with_future_timestamp_does_not_supersede_later_backup() {
    let repository = new_test_repository(0);
    let slow = async {
        let source = SlowCluster(MockCluster { id: "a", state: 0 });
        let name = create_backup(&source, &repository, YEAR_MS, 0.0, &mut |_| {})
            .await
            .unwrap()
            .progress
            .name;
        assert_eq!(repository.prune_backups(&name, 1).await.failure, None);
    };
    let later = async {
        sleep(Duration::from_secs(20)).await;
        back_up_and_prune(&repository, 1, 0, 1).await.progress.name
    };

    let ((), later) = join(slow, later).await;
    assert_eq!(
        list_backups_asserting_objects_exist(&repository)
            .await
            .last(),
        Some(&later)
    );
}
