//! Tests of buckets that lock or archive their objects.

use super::*;

const DAY: Duration = Duration::from_hours(24);

/// Forbids overwriting and deleting an object for `lock` after it was written, as a retention policy of
/// Google Cloud Storage does, and fails the reads of single objects until they are written again.
struct RestrictedStore {
    inner: Arc<dyn Store>,
    lock: Duration,
    written: Mutex<BTreeMap<String, Instant>>,
    read_errors: Mutex<BTreeMap<String, &'static str>>,
}

impl RestrictedStore {
    fn open(lock: Duration) -> (Arc<Self>, Repository) {
        let mut repository = new_test_repository(0);
        let store = Arc::new(Self {
            inner: repository.store,
            lock,
            written: Mutex::default(),
            read_errors: Mutex::default(),
        });
        repository.store = Arc::clone(&store) as _;
        (store, repository)
    }

    fn fail_if_locked(&self, key: &str) -> Result<(), StoreError> {
        match self.written.lock().unwrap().get(key) {
            Some(at) if at.elapsed() < self.lock => Err("status 403 RetentionPolicyNotMet".into()),
            _ => Ok(()),
        }
    }

    fn fail_reads(&self, key: &str, error: &'static str) {
        self.read_errors.lock().unwrap().insert(key.into(), error);
    }
}

#[async_trait::async_trait]
impl Store for RestrictedStore {
    async fn list(&self, directory: &str) -> Result<BTreeMap<String, ObjectInfo>, StoreError> {
        self.inner.list(directory).await
    }

    async fn get(&self, key: &str) -> Result<Option<Bytes>, StoreError> {
        if let Some(error) = self.read_errors.lock().unwrap().get(key) {
            let mut failure = StoreError::from(*error);
            failure.rejection = error.split(' ').find_map(bucket::Rejection::from_code);
            return Err(failure);
        }
        self.inner.get(key).await
    }

    async fn put(&self, key: &str, bytes: Bytes) -> Result<(), StoreError> {
        self.fail_if_locked(key)?;
        (self.written.lock().unwrap()).insert(key.into(), Instant::now());
        self.read_errors.lock().unwrap().remove(key);
        self.inner.put(key, bytes).await
    }

    async fn delete(&self, key: &str) -> Result<(), StoreError> {
        self.fail_if_locked(key)?;
        self.written.lock().unwrap().remove(key);
        self.inner.delete(key).await
    }
}

const ARCHIVED: &str = "status 403 InvalidObjectState";

/// Makes a backup that outlasts a renewal of its marker, and verifies all of it.
async fn back_up_slowly(repository: &Repository, state: u8) -> Result<CompleteBackup, Failure> {
    let source = SlowCluster(MockCluster { id: "a", state });
    create_backup(&source, repository, state.into(), 1.0, &mut |_| {}).await
}

#[tokio::test(start_paused = true)]
async fn a_locked_bucket_gets_backups_and_keeps_no_more_than_its_lock_demands() {
    let (_, repository) = RestrictedStore::open(3 * DAY + DAY / 2);
    let mut sizes = Vec::new();
    for day in 0..20 {
        if day == 2 {
            // This process dies.
            let activity = Activity::Backup(Some("a".to_owned()));
            (Marker::create_auto_renewed_marker(&repository, &activity, &[]).await).unwrap();
        }
        let name = back_up_slowly(&repository, day)
            .await
            .unwrap()
            .progress
            .name;
        let pruned = repository.prune_backups(&name, 1).await;
        assert_eq!(pruned.failure.is_some(), day > 0, "day {day}");
        assert_eq!(pruned.deleted.len(), usize::from(day >= 4), "day {day}");
        sizes.push(repository.list_objects("").await.unwrap().len());
        sleep(DAY).await;
    }
    let backups = list_backups_asserting_objects_exist(&repository).await;
    assert_eq!(backups.len(), 4);
    assert_eq!(list_backup_data_object_keys(&repository).await.len(), 4);
    assert_eq!(sizes[14], sizes[19], "markers pile up: {sizes:?}");
}

#[tokio::test(start_paused = true)]
async fn a_restore_protects_its_backup_in_a_locked_bucket_until_it_finishes() {
    let (_, repository) = RestrictedStore::open(4 * MARKER_EXPIRY);
    let name = back_up_and_prune(&repository, 0, 0, 1).await.progress.name;
    let activity = Activity::Restore(name.clone());
    let marker = Marker::create_auto_renewed_marker(&repository, &activity, &[]);
    let marker = marker.await.unwrap();
    let is_pruned = async |state| {
        sleep(3 * MARKER_EXPIRY).await;
        let latest = back_up_slowly(&repository, state).await.unwrap();
        let pruned = repository.prune_backups(&latest.progress.name, 1).await;
        pruned.deleted.contains(&name)
    };
    for state in 1..4 {
        assert!(!is_pruned(state).await);
    }
    marker.finish().await;
    assert!(is_pruned(4).await);
}

#[tokio::test(start_paused = true)]
async fn an_unreadable_object_is_uploaded_again_or_fails_the_backup() {
    for error in [ARCHIVED, "status 403 AccessDenied", "status 500"] {
        for lock in [Duration::ZERO, DAY] {
            let (store, repository) = RestrictedStore::open(lock);
            let first = back_up_slowly(&repository, 0).await.unwrap().progress.name;
            store.fail_reads(&list_backup_data_object_keys(&repository).await[0], error);
            let second = back_up_slowly(&repository, 0).await;
            if lock.is_zero() {
                assert_eq!(second.unwrap().progress.corrupt_objects, 1);
                assert!(store.read_errors.lock().unwrap().is_empty());
            } else {
                assert!(
                    second
                        .unwrap_err()
                        .message
                        .contains("RetentionPolicyNotMet")
                );
                assert_eq!(repository.list_backups().await.unwrap(), [first]);
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_archived_manifest_stops_no_backup_and_keeps_its_objects() {
    let (store, repository) = RestrictedStore::open(Duration::ZERO);
    let name = back_up_and_prune(&repository, 0, 0, 1).await.progress.name;
    store.fail_reads(&backup_manifest_key(&name), ARCHIVED);
    let backup = back_up_and_prune(&repository, 1, 1, 1).await;
    assert_eq!(list_backup_data_object_keys(&repository).await.len(), 2);
    let problems = backup.verify_other_backups(&repository, &mut |_| {}).await;
    assert!(problems.unwrap()[0].contains("it is archived"));
}

#[tokio::test(start_paused = true)]
async fn a_restore_may_skip_an_archived_object_but_not_a_denied_one() {
    let (store, repository) = RestrictedStore::open(Duration::ZERO);
    store.fail_reads("archived", ARCHIVED);
    store.fail_reads("denied", "status 403 AccessDenied");
    assert_eq!(repository.get_content("archived").await, Ok(None));
    repository.get_content("denied").await.unwrap_err();
}
