//! Cold storage: one copy of each old day file in a bucket, in place of one on every replica.
//!
//! `storage::cold` reads objects and swaps files for their skeletons. This crate decides when, and
//! uploads and deletes objects.
//!
//! | module | content |
//! |---|---|
//! | `client` | requests to the bucket, with limits and fast failures during an outage |
//! | `catalog` | the cluster's objects and their states, in the coordination store |
//! | `marker` | detects a wrong bucket, and a copy of the cluster that uses the same one |
//! | `heirs` | which cluster may delete the objects of a lost one |
//! | `probe` | checks that the bucket responds |
//! | `policy` | which file a replica moves next, and where |
//! | `mover`, `upload` | upload files, and bring them back |
//! | `collector` | deletes the objects that no node needs |
//! | `manifest` | describes the objects in the bucket, so that they outlive the cluster |
//! | `lost_shards` | gives a shard that has lost all its replicas its cold days |
//! | `verifier` | finds and reports missing and corrupt objects |
//! | `remains` | the objects that may hold deleted samples |
//! | `offline` | the commands that use the bucket without a node: restore, check and recovery |
//!
//! **No needed object is deleted.** A replica announces a file to surveys, then confirms through the
//! meta group that its object is stored, and only then drops its samples. The collector marks an
//! object as released, then surveys all nodes, and deletes it only if none needs it and the mark is
//! unchanged. So either the survey sees the replica, or the replica's confirmation removes the mark.
//! Keys are never reused, so a delayed deletion is harmless.

mod catalog;
mod client;
mod collector;
mod heirs;
mod lost_shards;
mod manifest;
mod marker;
mod metrics;
mod mover;
pub mod offline;
mod policy;
mod probe;
mod remains;
#[cfg(test)]
mod simulation;
mod upload;
mod verifier;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bucket::{Destination, LoadDestination};
use model::Failure;
use model::seam::ColdStorageStatus;
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use replication::{Replication, RestoreMode, SizeLimit};
use storage::cold::ColdObject;

use catalog::Catalog;
use client::BucketClient;
use metrics::Metrics;

/// The smallest `cache_size`. A query uses up to a quarter of it, and one request may return 8 MiB.
pub const MIN_CACHE_BYTES: u64 = 64 << 20;
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The section `isobar.cold_storage`.
#[derive(Clone, Debug, PartialEq)]
pub struct ColdSettings {
    /// The object storage configuration file. It is read again when it changes, so that credentials
    /// can be rotated.
    pub objstore_config_file: PathBuf,
    /// Whether days move to the bucket. If not, they are brought back.
    pub is_enabled: bool,
    /// How long after its end a day moves to the bucket, in ms.
    pub after_ms: i64,
    /// The size of the disk cache.
    pub cache_size: SizeLimit,
    /// How long an object is kept after no node needs it any more, in ms.
    pub deletion_delay_ms: i64,
}

/// The cold storage of a storage node.
pub struct ColdStorage {
    replication: Arc<Replication>,
    load_destination: LoadDestination,
    settings: Mutex<Option<ColdSettings>>,
    /// The client, with the contents of the file that it was built from.
    client: Mutex<Option<(Vec<u8>, Arc<BucketClient>)>>,
    /// The hashes of the files that this node is uploading or about to replace by skeletons.
    announced: Mutex<BTreeSet<u128>>,
    published: Mutex<Option<manifest::Published>>,
    /// The current problem of each activity.
    problems: Mutex<BTreeMap<Activity, String>>,
    metrics: Metrics,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Activity {
    Configuration,
    Bucket,
    Moving,
    Space,
    Collection,
    Verification,
    Ownership,
    Manifest,
    Recovery,
}

impl Activity {
    const ALL: [Self; 9] = [
        Self::Configuration,
        Self::Bucket,
        Self::Moving,
        Self::Space,
        Self::Collection,
        Self::Verification,
        Self::Ownership,
        Self::Manifest,
        Self::Recovery,
    ];

    fn as_label(self) -> &'static str {
        match self {
            Self::Configuration => "configuration",
            Self::Bucket => "bucket",
            Self::Moving => "moving",
            Self::Space => "space",
            Self::Collection => "collection",
            Self::Verification => "verification",
            Self::Ownership => "ownership",
            Self::Manifest => "manifest",
            Self::Recovery => "recovery",
        }
    }
}

/// Returns the oldest day that did not end at least `after_ms` before `now_ms`.
fn first_local_day(now_ms: i64, after_ms: i64) -> i64 {
    now_ms.saturating_sub(after_ms).div_euclid(86_400_000)
}

/// Creates the directory of a destination that is one, unless it would not outlive the node.
fn prepare_destination(destination: &Destination) -> Result<(), String> {
    destination.unfit_directory_reason().map_or(Ok(()), Err)?;
    destination.create_directory()
}

/// Formats the id of a cluster as its status and its keys do.
fn format_id(id: u64) -> String {
    format!("{id:016x}")
}

/// Runs blocking storage work.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Failure> {
    let joined = tokio::task::spawn_blocking(work).await;
    joined.map_err(|error| Failure::internal(error.to_string()))
}

fn unavailable(message: impl Into<String>) -> Failure {
    Failure::unavailable(message, CHECK_INTERVAL)
}

impl ColdStorage {
    /// Makes cold days readable, and registers the metrics. Sends no request. Must be called in a
    /// Tokio runtime.
    pub fn new(
        replication: Arc<Replication>,
        settings: Option<ColdSettings>,
        load_destination: LoadDestination,
        registry: &mut Registry,
    ) -> Arc<Self> {
        let cold = Arc::new(Self {
            metrics: Metrics::new(registry, replication.cold_access()),
            replication,
            load_destination,
            settings: Mutex::new(settings),
            client: Mutex::default(),
            announced: Mutex::default(),
            published: Mutex::default(),
            problems: Mutex::default(),
        });
        collector::respond_to_surveys(&cold);
        manifest::respond_to_inventory_requests(&cold);
        cold.refresh_client_and_cache();
        cold
    }

    /// Fails if `settings` would take the bucket away from cold days.
    pub fn check_settings(&self, settings: Option<&ColdSettings>) -> Result<(), String> {
        if settings.is_some() || self.settings.lock().is_none() {
            return Ok(());
        }
        match self.cold_objects().len() {
            0 if self.announced.lock().is_empty() => Ok(()),
            files => Err(format!(
                "isobar.cold_storage cannot be removed while {files} day files of this node are in the bucket; set `enabled: false`, and wait until isobar_cold_storage_files is 0"
            )),
        }
    }

    /// Applies the settings of a reloaded configuration.
    pub fn apply_settings(&self, settings: Option<ColdSettings>) {
        let is_enabled = settings
            .as_ref()
            .is_some_and(|settings| settings.is_enabled);
        self.replication.set_cold_storage_enabled(is_enabled);
        *self.settings.lock() = settings;
    }

    /// Moves days, deletes unneeded objects and updates the metrics, forever.
    pub async fn run(self: &Arc<Self>) -> ! {
        let monitor = async {
            loop {
                let cold = Arc::clone(self);
                if let Err(failure) = run_blocking(move || cold.refresh_client_and_cache()).await {
                    self.set_problem(Activity::Configuration, Some(failure.message));
                }
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            never = monitor => never,
            never = Box::pin(probe::probe_bucket_periodically(self)) => never,
            never = Box::pin(mover::move_files_periodically(self)) => never,
            never = Box::pin(verifier::verify_objects_periodically(self)) => never,
            never = Box::pin(collector::collect_periodically(self)) => never,
        }
    }

    /// Returns the oldest day that stays on disk, and the number of older day files that have yet to
    /// move. Returns `None` unless days move to the bucket.
    pub fn first_local_day_and_backlog(&self) -> Option<(i64, usize)> {
        let (settings, _) = self.active_settings().filter(|(it, _)| it.is_enabled)?;
        let first = first_local_day(self.now_ms(), settings.after_ms);
        let shards = self.replication.ready_shard_storage();
        let files = shards.iter().flat_map(|shard| shard.day_file_handles());
        let due = files.filter(|file| file.day() < first && file.cold_object().is_none());
        Some((first, due.count()))
    }

    fn client(&self) -> Option<Arc<BucketClient>> {
        Some(Arc::clone(&self.client.lock().as_ref()?.1))
    }

    /// Returns the settings and the client, unless this node must not change anything.
    fn active_settings(&self) -> Option<(ColdSettings, Arc<BucketClient>)> {
        let settings = self.settings.lock().clone()?;
        let client = self.client()?;
        let is_drill = self.replication.restore_mode() == Some(RestoreMode::Drill);
        (!is_drill).then_some((settings, client))
    }

    fn now_ms(&self) -> i64 {
        self.replication.cluster_wall_clock().now_ms()
    }

    /// Returns the objects of this node's cold files.
    fn cold_objects(&self) -> Vec<ColdObject> {
        let shards = self.replication.ready_shard_storage();
        let with_cold_days = shards.iter().filter(|shard| shard.has_cold_days());
        let files = with_cold_days.flat_map(|shard| shard.day_file_handles());
        files.filter_map(|file| file.cold_object()).collect()
    }

    /// Follows changes of the bucket's file and of the free space. Blocks.
    fn refresh_client_and_cache(&self) {
        let access = self.replication.cold_access();
        let objects = self.cold_objects();
        let files = objects.len() as u64;
        let bytes: u64 = objects.iter().map(|object| object.file.size).sum();
        let bad_parts = verifier::describe_bad_parts(self, &objects);
        self.set_problem(Activity::Verification, bad_parts);
        self.metrics.files.set(files.cast_signed());
        self.metrics.file_bytes.set(bytes.cast_signed());

        let settings = self.settings.lock().clone();
        let problem = match &settings {
            Some(settings) => self.open_bucket_and_cache(settings).err(),
            None => {
                *self.client.lock() = None;
                access.set_bucket(None);
                access.cache.set_capacity(0);
                (files > 0).then(|| {
                    format!(
                        "{files} day files cannot be read, because isobar.cold_storage is missing"
                    )
                })
            }
        };
        let problem = problem.or_else(|| {
            let text = "it is enabled on other nodes but not on this one, for which retention-size deletes nothing either";
            (self.replication.lacks_cold_storage_of_cluster()).then(|| text.to_owned())
        });
        self.set_problem(Activity::Configuration, problem);
        self.set_problem(Activity::Ownership, self.describe_foreign_objects(&objects));
        let adopted = self.describe_adopted_objects(&objects);
        self.replication.set_cold_storage_note(adopted.as_deref());
        (self.metrics.cache_bytes).set(access.cache.used_bytes().cast_signed());

        let status = ColdStorageStatus {
            files,
            bytes,
            waiting_files: self.metrics.waiting_files.get().cast_unsigned(),
            cache_bytes: access.cache.used_bytes(),
            problems: self.problems.lock().values().cloned().collect(),
        };
        let is_used = settings.is_some() || !status.problems.is_empty();
        (self.replication).set_cold_storage_status(is_used.then_some(status));
    }

    /// After an offline recovery or on a snapshot, the cluster has a new id, and copies its objects.
    fn describe_foreign_objects(&self, objects: &[ColdObject]) -> Option<String> {
        let catalog = Catalog::open(&self.replication).ok()?;
        let mut own = catalog.adopted_owners().ok()?;
        own.insert(catalog.owner);
        // The objects that a recovery has adopted enter the catalog soon after the start.
        let restored = self.replication.restored_cold_objects().ok()?;
        own.extend(restored.iter().flatten().map(|object| object.owner));
        let foreign = Vec::from_iter(objects.iter().filter(|it| !own.contains(&it.owner)));
        let (count, prefix) = (
            foreign.len(),
            ColdObject::key_prefix(foreign.first()?.owner),
        );
        Some(format!(
            "{count} day files are still read from {prefix}, which belongs to an earlier cluster id; do not delete it"
        ))
    }

    /// After a recovery from the bucket, the objects stay below the ids of the lost clusters.
    fn describe_adopted_objects(&self, objects: &[ColdObject]) -> Option<String> {
        let adopted = Catalog::open(&self.replication)
            .ok()?
            .adopted_owners()
            .ok()?;
        let mut owners = Vec::from_iter(objects.iter().map(|object| object.owner));
        owners.retain(|owner| adopted.contains(owner));
        let count = Some(owners.len()).filter(|count| *count > 0)?;
        let prefixes = BTreeSet::from_iter(owners.into_iter().map(ColdObject::key_prefix));
        Some(format!(
            "Cold storage: {count} day files of this node were adopted, and are read from {}. Do not delete them, and copy them too if the bucket moves.",
            Vec::from_iter(prefixes).join(" and ")
        ))
    }

    fn open_bucket_and_cache(&self, settings: &ColdSettings) -> Result<(), String> {
        let access = self.replication.cold_access();
        let dir = self.replication.cold_cache_dir();
        let opened = access.cache.open(&dir);
        // The cache gives way to data: it takes at most half of the space that is left.
        let (total, usable) = self.replication.disk_size_and_usable_bytes();
        let wanted = settings.cache_size.to_bytes(total).unwrap_or(0);
        (access.cache).set_capacity(wanted.min((usable + access.cache.used_bytes()) / 2));

        let file = &settings.objstore_config_file;
        let text = std::fs::read(file).map_err(|error| format!("{}: {error}", file.display()))?;
        let is_current = |(used, _): &(Vec<u8>, _)| *used == text;
        if !self.client.lock().as_ref().is_some_and(is_current) {
            let (destination, ignored) = (self.load_destination)(None, Some(file))?;
            prepare_destination(&destination)?;
            let client = BucketClient::open(&destination, access, self.metrics.clone())?;
            if !ignored.is_empty() {
                let (file, keys) = (file.display().to_string(), ignored.join(", "));
                tracing::warn!(
                    file,
                    keys,
                    "these keys of the bucket's configuration have no effect"
                );
            }
            *self.published.lock() = None;
            *self.client.lock() = Some((text, client));
        }
        opened.map_err(|error| format!("failed to open the cache {}: {error}", dir.display()))
    }

    /// Logs, counts and shows the problem of an activity until it is `None` again.
    fn set_problem(&self, activity: Activity, problem: Option<String>) {
        let mut problems = self.problems.lock();
        if problems.get(&activity) == problem.as_ref() {
            return;
        }
        self.metrics.set_problem(activity, problem.is_some());
        let label = activity.as_label();
        match problem {
            Some(problem) => {
                tracing::warn!(activity = label, problem, "cold storage has a problem");
                problems.insert(activity, problem);
            }
            None => {
                tracing::info!(activity = label, "a problem of cold storage has ended");
                problems.remove(&activity);
            }
        }
        let warnings = problems
            .values()
            .map(|text| format!("Cold storage: {text}"));
        (self.replication).set_cold_storage_warnings(warnings.collect());
    }
}
