//! Creates a backup: uploads the objects of each group that the repository lacks, verifies them,
//! and then writes the manifest.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use model::seam::{BackupPlan, BackupSource};
use model::{Code, Failure};
use storage::transfer::{Piece, partially_received_file_hash};
use storage::{FileId, Subject};
use tokio::task::JoinSet;

use crate::catalog::Catalog;
use crate::manifest::{
    self, Content, DayName, GROUPS, GroupManifest, Manifest, PART_BYTES, PieceName,
    day_file_part_key,
};
use crate::marker::{self, Activity, Marker};
use crate::verify::Verifier;
use crate::{BackupProgress, CONCURRENCY, OnProgress, Repository};

/// The maximum number of times that a backup uploads corrupt or missing objects again.
const REPAIR_ATTEMPTS: usize = 2;
/// When a backup reuses pieces (messages with database records) of a Raft group's snapshot from an
/// earlier backup, it always verifies this many of the last ones. They hold the group's state,
/// which a restore cannot skip.
const ALWAYS_VERIFIED_PIECES: usize = 64;
const PRUNE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The delays in seconds between attempts to export a group. Together they outlast the restart of a
/// node.
const RETRY_DELAYS_SECONDS: [u64; 6] = [1, 2, 4, 8, 15, 30];

/// A backup whose manifest is stored.
#[derive(Debug)]
pub struct CompleteBackup {
    /// The backup's name and final totals.
    pub progress: BackupProgress,
    verifier: Verifier,
}

impl CompleteBackup {
    /// Verifies the repository objects that only other backups reference, limited to the range of
    /// content hashes that was verified for this backup. Returns a description of each corrupt
    /// backup. The cluster no longer has those objects, so they cannot be uploaded again.
    pub async fn verify_other_backups(
        mut self,
        repository: &Repository,
        on_progress: &mut OnProgress<'_>,
    ) -> Result<Vec<String>, Failure> {
        self.verifier
            .describe_other_unrestorable_backups(repository, &mut self.progress, on_progress)
            .await
    }
}

/// Backs up `source`, reads back the fraction `verify_fraction` (0 to 1) of the backup, and
/// replaces corrupt objects. The backup's name is derived from `now_ms`. After a failure, the next
/// backup reuses the uploaded objects.
pub async fn create_backup(
    source: &dyn BackupSource,
    repository: &Repository,
    now_ms: i64,
    verify_fraction: f64,
    on_progress: &mut OnProgress<'_>,
) -> Result<CompleteBackup, Failure> {
    let BackupPlan { cluster_id, groups } = source.fetch_cluster_identity_and_raft_groups().await?;
    let name = format!(
        "{}-{:08x}",
        manifest::backup_name_prefix(now_ms),
        RandomState::new().hash_one(0) as u32
    );

    // Check that the destination can be listed before writing anything to it.
    repository.list_objects(manifest::BACKUPS).await?;
    let marker = Marker::create_auto_renewed_marker(
        repository,
        &Activity::Backup(Some(cluster_id.clone())),
        &[],
    )
    .await?;

    let backup = Box::pin(async {
        let running = marker.list_markers_of_other_processes().await?;
        let catalog = Catalog::read_backup_catalog(repository).await?;
        catalog.log_corrupt_manifests();
        reject_backup_repository_of_other_cluster(repository, &catalog, &running, &cluster_id)?;

        let running_backups = running
            .iter()
            .filter(|(_, activity)| matches!(activity, Activity::Backup(_)));
        let mut header = catalog.header_for_next_backup(cluster_id, running_backups.count());
        let verifier = Verifier::new(header.verify_position, verify_fraction);
        header.verify_position = verifier.first_object_hash_for_next_backup_to_verify();

        let mut upload = Upload {
            source,
            repository,
            marker: &marker,
            verifier,
            corrupt: HashSet::new(),
            shared: HashMap::new(),
            requests: JoinSet::new(),
            progress: BackupProgress {
                name,
                groups: (0, groups.len()),
                ..BackupProgress::default()
            },
            on_progress,
        };
        upload
            .upload_raft_groups_and_manifest(Manifest::new(header), groups)
            .await?;
        Ok(CompleteBackup {
            progress: upload.progress,
            verifier: upload.verifier,
        })
    });
    let result = backup.await;
    marker.finish().await;
    result
}

/// Fails if the repository belongs to another cluster. Otherwise the backups of an empty cluster
/// that was set up after a disaster would supersede those needed for recovery.
fn reject_backup_repository_of_other_cluster(
    repository: &Repository,
    catalog: &Catalog,
    running: &[(String, Activity)],
    cluster_id: &str,
) -> Result<(), Failure> {
    let is_foreign = match catalog.backups.last() {
        Some(newest) => newest.header.cluster_id != cluster_id,
        None if !catalog.corrupt_cluster_ids.is_empty() => !catalog
            .corrupt_cluster_ids
            .iter()
            .any(|owner| cluster_ids_nearly_match(owner, cluster_id)),
        None => running.iter().any(
            |(_, activity)| matches!(activity, Activity::Backup(Some(id)) if id != cluster_id),
        ),
    };

    if is_foreign {
        let reason = "holds the backups of another cluster (a restored cluster is a new one); use another directory or prefix";
        return Err(Failure::invalid(format!("{} {reason}", repository.name)));
    }
    Ok(())
}

/// Returns whether two cluster ids differ in at most two digits, to tolerate corruption in the id
/// itself. Ids are random, so those of two clusters differ in most digits.
fn cluster_ids_nearly_match(a: &str, b: &str) -> bool {
    a.bytes().zip(b.bytes()).filter(|(a, b)| a != b).count() <= 2
}

struct Upload<'a, 'p> {
    source: &'a dyn BackupSource,
    repository: &'a Repository,
    marker: &'a Marker,
    verifier: Verifier,
    /// The backup contents (day files and pieces of a snapshot's database records) that were found
    /// corrupt in the repository and must not be reused.
    corrupt: HashSet<Content>,
    /// The day files that any group has stored, each with that group. After a split, several shards
    /// have the same file. `None` if each group must have its own copies.
    shared: HashMap<FileId, u64>,
    /// The uploads in flight. Each returns the number of bytes written.
    requests: JoinSet<Result<u64, Failure>>,
    progress: BackupProgress,
    on_progress: &'a mut OnProgress<'p>,
}

impl Upload<'_, '_> {
    async fn upload_raft_groups_and_manifest(
        &mut self,
        mut manifest: Manifest,
        mut groups: Vec<u64>,
    ) -> Result<(), Failure> {
        // The meta group's state must list exactly the shards of the backup. After a split, the
        // children therefore replace their parent, and the meta group is exported again.
        loop {
            let uploaded = self.upload_missing_groups(&mut manifest, &groups).await;
            let current = match (self.fetch_groups(uploaded.is_ok()).await, uploaded) {
                (Ok(current), _) if current != groups => current,
                (fetched, uploaded) => break uploaded.and(fetched.map(drop))?,
            };
            tracing::info!("a shard was split during the backup; exporting its children");
            let meta = Subject::Meta.raft_group_number();
            (manifest.groups).retain(|it| it.group != meta && current.contains(&it.group));
            self.progress.groups = (manifest.groups.len(), current.len());
            groups = current;
        }
        self.upload_manifest(manifest).await
    }

    async fn fetch_groups(&mut self, retries: bool) -> Result<Vec<u64>, Failure> {
        let mut delays = RETRY_DELAYS_SECONDS.into_iter().filter(|_| retries);
        loop {
            let plan = self.source.fetch_cluster_identity_and_raft_groups().await;
            match (plan, delays.next()) {
                (Err(failure), Some(seconds)) if failure.code == Code::Unavailable => {
                    tracing::warn!(error = %failure, "failed to list the shards; retrying in {seconds}s");
                    tokio::time::sleep(Duration::from_secs(seconds)).await;
                }
                (plan, _) => return Ok(plan?.groups),
            }
        }
    }

    /// Uploads the `groups` that `manifest` lacks, and verifies all.
    async fn upload_missing_groups(
        &mut self,
        manifest: &mut Manifest,
        groups: &[u64],
    ) -> Result<(), Failure> {
        self.find_shared_day_files().await?;
        for group in groups {
            if manifest.groups.iter().any(|it| it.group == *group) {
                continue;
            }
            let uploaded = self.upload_raft_group_with_retries(*group).await?;
            self.progress.groups.0 += 1;
            self.progress.day_files.1 += uploaded.days.len();
            manifest.groups.push(uploaded);
        }

        for attempt in 0..=REPAIR_ATTEMPTS {
            self.corrupt = self.find_corrupt_backup_objects(manifest).await?;
            let Some(first) = self.corrupt.iter().next() else {
                break;
            };
            if attempt == REPAIR_ATTEMPTS {
                let reason =
                    "it is still corrupt, missing or unreadable after it was uploaded again";
                return Err(self
                    .repository
                    .operation_error("store", &first.to_string(), &reason));
            }
            self.reupload_corrupt_raft_groups(manifest).await?;
        }
        Ok(())
    }

    /// Of several copies, it takes that of the lowest group, so that
    /// pruning deletes the others.
    async fn find_shared_day_files(&mut self) -> Result<(), Failure> {
        let stored = self.repository.list_objects(GROUPS).await?;
        for key in stored.keys() {
            if let Some((content @ Content::DayFile(group, id), 0)) = Content::from_object_key(key)
                && content.is_completely_stored(&stored)
            {
                let lowest = self.shared.entry(id).or_insert(group);
                *lowest = group.min(*lowest);
            }
        }
        Ok(())
    }

    /// Returns the group in whose directory the day file `id` of `group` is, or is to be.
    fn directory_of(&self, group: u64, id: FileId) -> u64 {
        let other = self.shared.get(&id);
        other.copied().unwrap_or(group)
    }

    async fn upload_manifest(&mut self, manifest: Manifest) -> Result<(), Failure> {
        // Verify the uploaded manifest by reading it back, because older backups are deleted once
        // it exists.
        let key = manifest::backup_manifest_key(&self.progress.name);
        let json = manifest
            .encode()
            .map_err(|error| Failure::internal(error.to_string()))?;
        self.repository.put_content(&key, json.clone()).await?;
        match self.repository.get_object(&key).await? {
            Some(stored) if stored != json => Err(self.repository.operation_error(
                "store",
                &key,
                &"it was read back with other content",
            )),
            // If the manifest is missing, a newer backup has already pruned this backup, which is
            // not an error.
            _ => Ok(()),
        }
    }

    async fn find_corrupt_backup_objects(
        &mut self,
        manifest: &Manifest,
    ) -> Result<HashSet<Content>, Failure> {
        let contents = manifest.day_files_and_snapshot_records();
        self.marker.renew().await?;
        self.wait_for_concurrent_backup_pruning(&contents).await?;

        let stored = self.repository.list_objects(GROUPS).await?;
        let corrupt = self.verifier.find_corrupt_contents(
            self.repository,
            &stored,
            contents,
            &mut self.progress,
            self.on_progress,
        );
        Ok(corrupt.await?.into_iter().collect())
    }

    /// Waits for processes that began to prune old backups before this backup started, if they are
    /// deleting objects of `contents`. Such a process stops after its current batch of deletions.
    async fn wait_for_concurrent_backup_pruning(
        &mut self,
        contents: &[Content],
    ) -> Result<(), Failure> {
        let needed: HashSet<u128> = contents
            .iter()
            .map(|content| content.content_hash())
            .collect();
        let is_needed = |key: &str| {
            Content::from_object_key(key).is_some_and(|(it, _)| needed.contains(&it.content_hash()))
        };
        let deadline = tokio::time::Instant::now() + 2 * marker::MARKER_EXPIRY;

        for (key, activity) in self.marker.list_markers_of_other_processes().await? {
            if activity != Activity::Prune {
                continue;
            }
            let deletions = self.repository.get_object(&key).await?.unwrap_or_default();
            if !String::from_utf8_lossy(&deletions).lines().any(is_needed) {
                continue;
            }

            tracing::warn!(
                marker = key,
                "waiting for another process that deletes objects of this backup"
            );
            while self
                .marker
                .list_markers_of_other_processes()
                .await?
                .iter()
                .any(|(other, _)| marker::first_key(other) == marker::first_key(&key))
            {
                if tokio::time::Instant::now() > deadline {
                    return Err(self.repository.operation_error(
                        "wait for",
                        &key,
                        &"delete it if its process has ended",
                    ));
                }
                tokio::time::sleep(PRUNE_POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    async fn reupload_corrupt_raft_groups(
        &mut self,
        manifest: &mut Manifest,
    ) -> Result<(), Failure> {
        for content in &self.corrupt {
            tracing::warn!(object = %content, "an object is corrupt, missing or unreadable; exporting its group again");
            self.progress.corrupt_objects += 1;
            self.verifier.force_object_verification(*content);
        }
        (self.on_progress)(&self.progress);

        for uploaded in &mut manifest.groups {
            let group = uploaded.group;
            // Always upload the meta group again: it comes last, and its copy in the backup must
            // not be older than that of any shard.
            let contents = uploaded.day_files_and_snapshot_records();
            if group == Subject::Meta.raft_group_number()
                || contents.iter().any(|it| self.corrupt.contains(it))
            {
                *uploaded = self.upload_raft_group_with_retries(group).await?;
                // A sibling need not upload them again.
                for repaired in uploaded.day_files_and_snapshot_records() {
                    self.corrupt.remove(&repaired);
                }
            }
        }
        Ok(())
    }

    async fn upload_raft_group_with_retries(
        &mut self,
        group: u64,
    ) -> Result<GroupManifest, Failure> {
        let mut delays = RETRY_DELAYS_SECONDS.into_iter();
        loop {
            let uploaded = self.upload_raft_group(group).await;
            self.wait_for_uploads(0).await?;
            match (uploaded, delays.next()) {
                (Err(failure), Some(seconds)) if failure.code == Code::Unavailable => {
                    tracing::warn!(group, error = %failure, "failed to export a group; retrying in {seconds}s");
                    tokio::time::sleep(Duration::from_secs(seconds)).await;
                }
                (uploaded, _) => {
                    let uploaded = uploaded?;
                    self.shared.extend(uploaded.day_files());
                    return Ok(uploaded);
                }
            }
        }
    }

    /// Lists the hashes of the Raft group's snapshot messages and day files that the backup
    /// repository already has in whole or in part, in the form that `export_raft_group_snapshot`
    /// expects.
    async fn list_hashes_in_backup_repository(&mut self, group: u64) -> Result<Vec<u128>, Failure> {
        let stored = self
            .repository
            .list_objects(&format!("{GROUPS}/{group}"))
            .await?;
        let hashes = stored.keys().filter_map(|key| {
            let (content, 0) = Content::from_object_key(key)? else {
                return None;
            };
            if matches!(content, Content::DayFile(_, id) if self.directory_of(group, id) != group) {
                return None;
            }
            match content.first_missing_backup_object_offset(&stored) {
                _ if self.corrupt.contains(&content) => None,
                None => Some(content.content_hash()),
                Some(0) => None,
                Some(offset) => Some(partially_received_file_hash(content.content_hash(), offset)),
            }
        });
        let shared = self.shared.iter().filter(|(id, other)| {
            **other != group && !self.corrupt.contains(&Content::DayFile(**other, **id))
        });
        let shared = shared.filter(|_| group != Subject::Meta.raft_group_number());
        Ok(hashes.chain(shared.map(|(id, _)| id.hash)).collect())
    }

    async fn upload_raft_group(&mut self, group: u64) -> Result<GroupManifest, Failure> {
        let mut pieces = self
            .source
            .export_raft_group_snapshot(group, self.list_hashes_in_backup_repository(group).await?)
            .await?;
        let mut manifest = GroupManifest {
            group,
            ..GroupManifest::default()
        };
        let mut part = Vec::new();
        let mut reused = Vec::new();

        while let Some(piece) = pieces.next().await? {
            match Piece::decode(&piece)? {
                Piece::Begin(..) => manifest.begin = BASE64_STANDARD.encode(&piece),
                Piece::Same(hash) => {
                    reused.push(Content::Records(group, hash));
                    manifest.records.push(PieceName(hash));
                }
                Piece::Records(hash) => {
                    self.spawn_upload(manifest::snapshot_records_object_key(group, hash), piece)
                        .await?;
                    manifest.records.push(PieceName(hash));
                }
                Piece::File(id, offset, bytes) if offset % PART_BYTES == part.len() as u64 => {
                    part.extend_from_slice(bytes);
                    let is_last = offset.saturating_add(bytes.len() as u64) == id.size;
                    if is_last || part.len() as u64 == PART_BYTES {
                        self.progress.day_files.0 += usize::from(is_last);
                        self.spawn_upload(
                            day_file_part_key(
                                self.directory_of(group, id),
                                id,
                                offset - offset % PART_BYTES,
                            ),
                            std::mem::take(&mut part),
                        )
                        .await?;
                    }
                }
                Piece::Files(files) => {
                    let directory =
                        |id: &FileId| (PieceName(id.hash), self.directory_of(group, *id));
                    let directories = files.iter().map(directory);
                    manifest.stored_with = directories.filter(|(_, it)| *it != group).collect();
                    manifest.days = files.into_iter().map(DayName).collect();
                }
                Piece::End(count) if count == manifest.records.len() as u64 => {
                    for content in reused.into_iter().rev().take(ALWAYS_VERIFIED_PIECES) {
                        self.verifier.force_object_verification(content);
                    }
                    return Ok(GroupManifest {
                        end: BASE64_STANDARD.encode(&piece),
                        ..manifest
                    });
                }
                Piece::File(..) | Piece::End(_) => break,
            }
        }
        Err(Failure::new(
            Code::Unavailable,
            format!("the export of group {group} is incomplete"),
        ))
    }

    async fn spawn_upload(&mut self, key: String, bytes: Vec<u8>) -> Result<(), Failure> {
        self.wait_for_uploads(CONCURRENCY - 1).await?;
        let repository = self.repository.clone();
        let size = bytes.len() as u64;
        self.requests
            .spawn(async move { repository.put_content(&key, bytes).await.map(|()| size) });
        Ok(())
    }

    /// Waits until at most `max_in_flight` uploads are still running.
    async fn wait_for_uploads(&mut self, max_in_flight: usize) -> Result<(), Failure> {
        while self.requests.len() > max_in_flight
            && let Some(joined) = self.requests.join_next().await
        {
            self.progress.bytes +=
                joined.map_err(|error| Failure::internal(error.to_string()))??;
            (self.on_progress)(&self.progress);
        }
        Ok(())
    }
}
