//! Restores a backup into a data directory, and verifies every object by its hash.

use std::collections::{BTreeSet, HashSet};
use std::path::Path;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use cold_storage::ColdRestore;
use futures::{StreamExt as _, stream};
use model::Failure;
use replication::{RestoreDir, RestoreIds, RestoreMode, RestorePart};
use storage::{IncomingState, StorageError, Subject};

use crate::catalog::Catalog;
use crate::manifest::{Content, GroupManifest, Manifest, backup_manifest_key, day_file_part_size};
use crate::marker::{Activity, Marker};
use crate::repository::StoredManifest;
use crate::restored::record_backup_name;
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
    /// Whether to skip samples whose objects are corrupt or missing. [`BackupProgress::skipped`]
    /// lists the affected days.
    pub skip_corrupt: bool,
    /// The subset of the shards to restore.
    pub part: RestorePart,
    /// The restrictions that apply to the restored cluster, such as those of a restore drill.
    pub mode: RestoreMode,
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
        };
        let was_found = download.restore_if_manifest_exists(dir).await;
        if let Ok(marker) = marker {
            marker.delete_marker().await;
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

    match catalog.corrupt.keys().rfind(|name| **name > newest) {
        Some(name) => Err(Failure::invalid(format!(
            "the manifest of the newest backup, {name}, is corrupt; --backup={newest} restores the one before"
        ))),
        None => Ok(newest),
    }
}

struct Download<'a, 'p> {
    repository: &'a Repository,
    options: RestoreOptions<'a>,
    progress: BackupProgress,
    on_progress: &'a mut OnProgress<'p>,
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
        let RestoreOptions { part, mode, .. } = self.options;
        let mut groups: Vec<&GroupManifest> = manifest.groups.iter().collect();
        groups.retain(|group| {
            Subject::from_raft_group_number(group.group)
                .is_none_or(|subject| part.holds_raft_group(subject))
        });

        // The new cluster's id, which its cold objects need, follows from the meta group's state.
        groups.sort_by_key(|group| group.group != Subject::Meta.raft_group_number());

        self.progress.groups.1 = groups.len();
        let mut ids = None;
        for group in groups {
            self.download_raft_group_backup(group, &dir, ids).await?;
            if let Some(cold) = self.options.cold.filter(|_| ids.is_none()) {
                let ids = *ids.insert(dir.restore_ids(part, mode)?);
                cold.create_marker(ids).await?;
            }
        }
        record_backup_name(path, &self.progress.name)?;
        Ok(dir.finish_restore(part, mode)?)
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
        let mut corrupt = self
            .download_backup_objects(records.collect(), &mut incoming)
            .await?;
        corrupt.extend(
            self.download_day_files(manifest, &mut incoming, ids)
                .await?,
        );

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
        self.progress.day_files.1 += manifest
            .days
            .iter()
            .filter(|day| incoming.has_complete_day_file(day.0))
            .count();
        Ok(())
    }

    /// Stages the day files of a Raft group whose records are staged. Returns those that were skipped
    /// as corrupt or missing.
    async fn download_day_files(
        &mut self,
        manifest: &GroupManifest,
        incoming: &mut IncomingState,
        ids: Option<RestoreIds>,
    ) -> Result<HashSet<Content>, Failure> {
        let (mut local, mut corrupt) = (Vec::new(), HashSet::new());
        let target = match Subject::from_raft_group_number(manifest.group) {
            Some(Subject::Shard(shard)) => self.options.cold.zip(ids).zip(Some(shard)),
            _ => None,
        };
        let days = target.map(|_| incoming.days_of_staged_records());
        let days = days.transpose()?.unwrap_or_default();

        for id in manifest.days.iter().map(|name| name.0) {
            let content = Content::DayFile(manifest.group, id);
            match target.zip(days.get(&id.hash).copied()) {
                // One file at a time, so that the disk never holds more of them.
                Some((((cold, ids), shard), day)) if cold.is_day_due(day) => {
                    if !cold.has_moved(incoming, ids, (day, id)).await? {
                        incoming.discard_staged_skeleton(id)?;
                        corrupt.extend(
                            self.download_backup_objects(vec![content], incoming)
                                .await?,
                        );
                        cold.move_to_bucket(incoming, ids, shard, (day, id)).await?;
                    }
                }
                _ => {
                    incoming.discard_staged_skeleton(id)?;
                    local.push(content);
                }
            }
        }
        corrupt.extend(self.download_backup_objects(local, incoming).await?);
        Ok(corrupt)
    }

    /// Downloads day files or pieces of database records, and stages them in `incoming`. Returns
    /// those that were skipped as corrupt or missing.
    async fn download_backup_objects(
        &mut self,
        contents: Vec<Content>,
        incoming: &mut IncomingState,
    ) -> Result<HashSet<Content>, Failure> {
        let mut objects = Vec::new();
        for content in contents {
            if !matches!(content, Content::DayFile(_, id) if incoming.has_complete_day_file(id)) {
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
                (content, offset, repository.get_object(&key).await)
            })
            .buffered(CONCURRENCY);

        let mut corrupt = HashSet::new();
        while let Some((content, offset, bytes)) = objects.next().await {
            let bytes = bytes?.unwrap_or_default();
            if !corrupt.contains(&content)
                && !stage_backup_object_if_intact(incoming, content, offset, &bytes)?
            {
                self.skip_corrupt_object_or_fail(content).await?;
                corrupt.insert(content);
            }

            if matches!(content, Content::DayFile(_, id) if incoming.has_complete_day_file(id)) {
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
            tracing::warn!(object = %content, "an object is corrupt or missing");
            return Ok(());
        } else {
            "it is corrupt or missing. If the cluster still runs, `isobar tsdb backup --verify` uploads it again; \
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
        Content::DayFile(_, id) if bytes.len() as u64 == day_file_part_size(id, offset) => {
            match incoming.receive_day_file_bytes(id, offset, bytes) {
                Err(StorageError::Corrupt { .. }) => Ok(false),
                staged => staged.map(|()| true),
            }
        }
        _ => Ok(false),
    }
}
