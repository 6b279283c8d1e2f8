//! Restores a backup into a data directory, and verifies every object by its hash.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::path::Path;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use cold_storage::offline::ColdRestore;
use futures::{StreamExt as _, stream};
use model::{Failure, ShardId};
use replication::{RestoreDir, RestoreIds, RestoreTarget};
use storage::cold::ColdObject;
use storage::{FileId, IncomingState, StorageError, Subject};
use xxhash_rust::xxh3::xxh3_64;

use crate::background::{RestoreSettings, RestoreSource};
use crate::catalog::Catalog;
use crate::claim::{ClaimPolicy, claim_part};
use crate::manifest::{Content, GroupManifest, Manifest, backup_manifest_key};
use crate::marker::{Activity, Marker};
use crate::repository::StoredManifest;
use crate::restored::record_backup_name;
use crate::staging::{Staging, stage_day_file, stage_part_if_intact};
use crate::verify::is_intact_backup_record_batch;
use crate::{BackupProgress, CONCURRENCY, OnProgress, Repository};

/// The maximum number of attempts to open the newest backup, which may be pruned before the restore
/// has written the marker object that protects it.
const OPEN_ATTEMPTS: usize = 5;

/// The options of a restore.
#[derive(Clone, Copy, Debug, Default)]
pub struct RestoreOptions<'a> {
    /// The backup's name; `None` selects the newest.
    pub backup: Option<&'a str>,
    /// Whether to skip samples whose objects are corrupt, missing or archived.
    /// [`BackupProgress::skipped`] lists the affected days.
    pub skip_corrupt: bool,
    /// What the restore creates.
    pub target: RestoreTarget<'a>,
    /// When the restore records that it has run.
    pub claim: ClaimPolicy,
    /// If set, the day files stay in the backup, and the nodes download them with these settings.
    pub background: Option<&'a RestoreSettings>,
    /// The cold storage to which old days move instead of staying in the directory.
    pub cold: Option<&'a ColdRestore>,
}

/// Restores a backup into `dir`. A retry after a failure keeps the day files that were already
/// downloaded. Any number of restores can run concurrently. Performs blocking I/O on the local
/// disk.
pub async fn restore_backup(
    repository: &Repository,
    options: RestoreOptions<'_>,
    dir: &Path,
    on_progress: &mut OnProgress<'_>,
) -> Result<BackupProgress, Failure> {
    for _ in 0..OPEN_ATTEMPTS {
        let name = match options.backup {
            Some(name) => name.to_owned(),
            None => find_newest_backup(repository).await?,
        };
        // A failure to write the marker object, which protects the backup from pruning, is not
        // fatal: a restore must work with read-only credentials.
        let marker =
            Marker::create_auto_renewed_marker(repository, &Activity::Restore(name.clone()), &[])
                .await;
        if let Err(failure) = &marker {
            tracing::warn!(error = %failure, "the backup is not protected from pruning during this restore");
        }

        let progress = BackupProgress {
            name,
            ..BackupProgress::default()
        };
        let mut download = Download {
            repository,
            options,
            progress,
            on_progress,
            marker_key: marker.as_ref().ok().map(Marker::key),
            earlier_groups: HashMap::new(),
        };
        let was_found = download.restore_if_manifest_exists(dir).await;
        // The marker protects the pending files until a node has written its own.
        let is_handed_over = options.background.is_some() && matches!(was_found, Ok(true));
        if let Some(marker) = marker.ok().filter(|_| !is_handed_over) {
            marker.finish().await;
        }

        if was_found? {
            return Ok(download.progress);
        }
        if let Some(name) = options.backup {
            return Err(Failure::invalid(format!(
                "{} holds no complete backup called {name}",
                repository.name
            )));
        }
    }
    Err(repository.operation_error("open", "the newest backup", &"it was pruned each time"))
}

async fn find_newest_backup(repository: &Repository) -> Result<String, Failure> {
    let mut catalog = Catalog::read_backup_catalog(repository).await?;
    catalog.log_corrupt_manifests();
    let Some(newest) = catalog.backups.pop().map(|entry| entry.name) else {
        return Err(Failure::invalid(format!(
            "{} holds no complete backup",
            repository.name
        )));
    };

    match catalog.corrupt.iter().rfind(|(name, _)| **name > newest) {
        Some((name, reason)) => Err(Failure::invalid(format!(
            "the manifest of the newest backup, {name}, is corrupt or unreadable: {reason}; --backup={newest} restores the one before"
        ))),
        None => Ok(newest),
    }
}

struct Download<'a, 'p> {
    repository: &'a Repository,
    options: RestoreOptions<'a>,
    progress: BackupProgress,
    on_progress: &'a mut OnProgress<'p>,
    marker_key: Option<String>,
    /// The staging directory that has each day file of the completed groups. After a split, several
    /// shards have the same file.
    earlier_groups: HashMap<FileId, Staging>,
}

impl Download<'_, '_> {
    async fn restore_if_manifest_exists(&mut self, dir: &Path) -> Result<bool, Failure> {
        match self.repository.read_manifest(&self.progress.name).await? {
            StoredManifest::Intact(manifest) => self
                .restore_raft_groups(&manifest, dir)
                .await
                .map(|()| true),
            StoredManifest::Corrupt { reason, .. } => Err(self.invalid_manifest_error(&reason)),
            StoredManifest::Foreign | StoredManifest::Missing => Ok(false),
        }
    }

    fn invalid_manifest_error(&self, reason: &str) -> Failure {
        self.repository.operation_error(
            "decode",
            &backup_manifest_key(&self.progress.name),
            &reason,
        )
    }

    async fn restore_raft_groups(
        &mut self,
        manifest: &Manifest,
        path: &Path,
    ) -> Result<(), Failure> {
        let dir = RestoreDir::open(path)?;
        let target = self.options.target;
        let mut groups: Vec<&GroupManifest> = manifest.groups.iter().collect();
        groups.retain(|group| {
            Subject::from_raft_group_number(group.group)
                .is_none_or(|subject| target.part.holds_raft_group(subject))
        });

        // The new cluster's id, which its cold objects need, follows from the meta group's state.
        groups.sort_by_key(|group| group.group != Subject::Meta.raft_group_number());

        self.progress.groups.1 = groups.len();
        let mut ids = None;
        for group in groups {
            self.download_raft_group_backup(group, &dir, ids).await?;
            if ids.is_none() {
                self.claim_new_cluster(*ids.insert(dir.restore_ids(target)?))
                    .await?;
            }
        }
        record_backup_name(path, &self.progress.name)?;
        let source = self.options.background.map(|settings| RestoreSource {
            backup: self.progress.name.clone(),
            settings: settings.clone(),
            marker_key: self.marker_key.clone(),
        });
        let source = source.map(|source| serde_json::to_vec(&source)).transpose();
        let source = source.map_err(|error| Failure::invalid(error.to_string()))?;
        dir.set_source_of_pending_files(source.as_deref())?;
        Ok(dir.finish_restore(target)?)
    }

    async fn claim_new_cluster(&self, ids: RestoreIds) -> Result<(), Failure> {
        let RestoreTarget { part, mode, name } = self.options.target;
        let is_in_parts = part.restore_directory_count() > 1;
        if let Some(cold) = self.options.cold.filter(|_| is_in_parts) {
            let (name, prefix) = (
                format!("{:?}", cold.bucket),
                ColdObject::key_prefix(ids.cluster),
            );
            let claimed = claim_part((cold.store(), &name), &prefix, (ids, part)).await;
            claimed.map_err(|error| {
                Failure::internal(format!("a request to {name} failed: {error}"))
            })??;
        }
        if is_in_parts || self.options.claim != ClaimPolicy::IfInParts {
            // A single part gives its cluster a random id, which a second restore would not find.
            let id = match is_in_parts {
                true => ids.cluster,
                false => {
                    xxh3_64(format!("{}/{}/{name}", self.progress.name, mode as u8).as_bytes())
                }
            };
            let repository = (&*self.repository.store, self.repository.name.as_str());
            match claim_part(repository, &format!("restores/{id:016x}/"), (ids, part)).await {
                Ok(claimed) => claimed?,
                Err(error) if self.options.claim == ClaimPolicy::Required => {
                    return Err(Failure::internal(format!(
                        "this pod's cluster may exist already, and this restore cannot be recorded to rule that out: {error}. \
                         Allow writes to the backup's location, or make the StatefulSet readable and restore one part for each of its pods"
                    )));
                }
                Err(error) => tracing::warn!(
                    %error,
                    "failed to record this restore; give any other one of this backup another --restore-id"
                ),
            }
        }
        match self.options.cold {
            Some(cold) => cold.create_marker(ids).await,
            None => Ok(()),
        }
    }

    async fn download_raft_group_backup(
        &mut self,
        manifest: &GroupManifest,
        dir: &RestoreDir,
        ids: Option<RestoreIds>,
    ) -> Result<(), Failure> {
        let invalid =
            || self.invalid_manifest_error(&format!("group {} is invalid", manifest.group));
        let subject = Subject::from_raft_group_number(manifest.group).ok_or_else(invalid)?;
        let begin = BASE64_STANDARD
            .decode(&manifest.begin)
            .map_err(|_| invalid())?;
        let end = BASE64_STANDARD
            .decode(&manifest.end)
            .map_err(|_| invalid())?;

        let mut incoming = dir.open_download_staging_area(subject)?;
        incoming.restart_snapshot_transfer()?;
        incoming.receive_snapshot_piece(&begin)?;
        let records =
            (manifest.records.iter()).map(|name| Content::Records(manifest.group, name.0));
        let deferred = manifest
            .day_files()
            .filter(|_| self.options.background.is_some());
        incoming.defer_day_files(&Vec::from_iter(deferred))?;
        let staging = Arc::new(incoming.into());
        let mut corrupt = (self.download_backup_objects(records.collect(), &staging)).await?;
        corrupt.extend(self.download_day_files(manifest, &staging, ids).await?);

        let mut incoming = staging.lock();
        if corrupt.is_empty() {
            incoming.receive_snapshot_piece(&end)?;
        } else {
            let is_lost = |position: &usize| {
                corrupt.contains(&Content::Records(
                    manifest.group,
                    manifest.records[*position].0,
                ))
            };
            let lost_pieces: BTreeSet<usize> =
                (0..manifest.records.len()).filter(is_lost).collect();
            let Some(skipped) =
                incoming.finish_incomplete_snapshot_transfer(&lost_pieces, manifest.days.len())?
            else {
                let reason = "a corrupt object holds state that cannot be skipped; select another backup with --backup";
                return Err(self.repository.operation_error(
                    "restore",
                    &format!("group {}", manifest.group),
                    &reason,
                ));
            };
            self.progress.skipped.extend(skipped);
        }

        self.progress.groups.0 += 1;
        for (id, _) in manifest.day_files() {
            if incoming.has_complete_day_file(id) {
                self.progress.day_files.1 += 1;
                self.earlier_groups.insert(id, Arc::clone(&staging));
            } else if self.options.background.is_some() {
                self.progress.pending_files += 1;
            }
        }
        Ok(())
    }

    /// Stages the day files of a Raft group whose records are staged. Returns those that were skipped
    /// as corrupt or missing.
    async fn download_day_files(
        &mut self,
        manifest: &GroupManifest,
        staging: &Staging,
        ids: Option<RestoreIds>,
    ) -> Result<HashSet<Content>, Failure> {
        let target = self
            .options
            .cold
            .zip(ids)
            .filter(|_| self.options.background.is_none());
        let days = target.map(|_| staging.lock().days_of_staged_records());
        let days = days.transpose()?.unwrap_or_default();

        let (mut local, mut moves) = (Vec::new(), Vec::new());
        for (id, group) in manifest.day_files() {
            let due = target.zip(days.get(&id.hash).copied());
            let due = due.filter(|((cold, _), (day, _))| cold.is_day_due(*day));
            match (due, self.earlier_groups.get(&id)) {
                (Some((target, place)), None) => {
                    moves.push(move_day_file(
                        self.repository,
                        target,
                        (id, group),
                        place,
                        staging,
                    ));
                }
                (_, earlier) => {
                    let mut incoming = staging.lock();
                    incoming.discard_staged_skeleton(id)?;
                    match earlier {
                        Some(earlier) => incoming.link_day_file_from(&earlier.lock(), id)?,
                        None if self.options.background.is_some() => {}
                        None => local.push(Content::DayFile(group, id)),
                    }
                }
            }
        }

        // The disk holds only the files that are on their way.
        let mut moves = stream::iter(moves).buffer_unordered(CONCURRENCY);
        let mut corrupt = HashSet::new();
        while let Some(moved) = moves.next().await {
            match moved? {
                Moved::Earlier => {}
                Moved::Now(bytes) => {
                    self.progress.day_files.0 += 1;
                    self.progress.bytes += bytes;
                    (self.on_progress)(&self.progress);
                }
                Moved::Corrupt(content) => {
                    self.skip_corrupt_object_or_fail(content).await?;
                    corrupt.insert(content);
                }
            }
        }
        corrupt.extend(self.download_backup_objects(local, staging).await?);
        Ok(corrupt)
    }

    /// Downloads day files or pieces of database records, and stages them. Returns
    /// those that were skipped as corrupt or missing.
    async fn download_backup_objects(
        &mut self,
        contents: Vec<Content>,
        staging: &Staging,
    ) -> Result<HashSet<Content>, Failure> {
        let mut objects = Vec::new();
        for content in contents {
            if !matches!(content, Content::DayFile(_, id) if staging.lock().has_complete_day_file(id))
            {
                objects.extend(
                    content
                        .object_keys_and_offsets()
                        .into_iter()
                        .map(|(key, offset)| (content, key, offset)),
                );
            }
        }

        let repository = self.repository;
        let mut objects = stream::iter(objects)
            .map(|(content, key, offset)| async move {
                (content, offset, repository.get_content(&key).await)
            })
            .buffered(CONCURRENCY);

        let mut corrupt = HashSet::new();
        while let Some((content, offset, bytes)) = objects.next().await {
            let bytes = bytes?.unwrap_or_default();
            if !corrupt.contains(&content)
                && !stage_backup_object_if_intact(&mut staging.lock(), content, offset, &bytes)?
            {
                self.skip_corrupt_object_or_fail(content).await?;
                corrupt.insert(content);
            }

            if matches!(content, Content::DayFile(_, id) if staging.lock().has_complete_day_file(id))
            {
                self.progress.day_files.0 += 1;
            }
            self.progress.bytes += bytes.len() as u64;
            (self.on_progress)(&self.progress);
        }
        Ok(corrupt)
    }

    async fn skip_corrupt_object_or_fail(&mut self, content: Content) -> Result<(), Failure> {
        let reason = if self
            .repository
            .get_object(&backup_manifest_key(&self.progress.name))
            .await?
            .is_none()
        {
            "the backup was deleted during the restore"
        } else if self.options.skip_corrupt {
            tracing::warn!(object = %content, "an object is corrupt, missing or archived");
            return Ok(());
        } else {
            "it is corrupt, missing or archived. If the cluster still runs, `isobar tsdb backup --verify` uploads it again; \
             otherwise --skip-corrupt restores the other days"
        };
        Err(self
            .repository
            .operation_error("restore", &content.to_string(), &reason))
    }
}

fn stage_backup_object_if_intact(
    incoming: &mut IncomingState,
    content: Content,
    offset: u64,
    bytes: &[u8],
) -> Result<bool, StorageError> {
    match content {
        Content::Records(_, hash) if is_intact_backup_record_batch(bytes, hash) => {
            incoming.receive_snapshot_piece(bytes).map(|_| true)
        }
        Content::Records(..) => Ok(false),
        Content::DayFile(_, id) => stage_part_if_intact(incoming, (id, offset), bytes),
    }
}

enum Moved {
    /// An earlier attempt has moved the file.
    Earlier,
    /// The file, of this size, is in the bucket now.
    Now(u64),
    Corrupt(Content),
}

/// Moves a day file from the backup to cold storage, and stages its skeleton.
async fn move_day_file(
    repository: &Repository,
    (cold, ids): (&ColdRestore, RestoreIds),
    (id, group): (FileId, u64),
    place: (i64, ShardId),
    staging: &Staging,
) -> Result<Moved, Failure> {
    let open = || {
        staging
            .lock()
            .open_staged_day_file(place, id, &cold.bucket.access)
    };
    if let Some(staged) = open()?
        && cold.has_moved(staged, ids).await?
    {
        return Ok(Moved::Earlier);
    }
    staging.lock().discard_staged_skeleton(id)?;
    stage_day_file(repository, (id, group), staging).await?;
    let Some(file) = open()? else {
        return Ok(Moved::Corrupt(Content::DayFile(group, id)));
    };
    let object = cold.upload(&file, ids).await?;
    let replaced = staging
        .lock()
        .replace_staged_file_by_skeleton(&file, &object);
    replaced.map_err(|error| Failure::internal(error.to_string()))?;
    Ok(Moved::Now(id.size))
}
