//! Deletes old backups: first their manifests, then the objects that no manifest references.
//!
//! Only backups that were complete before the caller's backup began are deleted, so concurrent runs
//! cannot delete each other's backups. A running backup relies on objects that no manifest
//! references yet, so no objects are deleted while one is running.

use std::collections::HashSet;

use futures::future::try_join_all;
use model::Failure;

use crate::catalog::Catalog;
use crate::manifest::{
    BACKUPS, Content, GROUPS, Header, backup_manifest_key, backup_name_from_key,
};
use crate::marker::{self, Activity, Marker};
use crate::repository::{StoredManifest, keys_oldest_first};
use crate::{CONCURRENCY, Repository};

/// The number of objects that pruning deletes between two checks for concurrent backups and
/// restores.
const DELETE_BATCH_SIZE: usize = 64;

/// The outcome of pruning.
#[derive(Debug)]
#[must_use]
pub struct Pruned {
    /// The names of the deleted backups.
    pub deleted: Vec<String>,
    /// Why older backups or their objects remain, as is usual in a locked bucket.
    pub failure: Option<Failure>,
}

impl Repository {
    /// Keeps the newest `keep` backups up to and including `latest` (all if `keep` is 0), and
    /// deletes the cluster's older backups.
    pub async fn prune_backups(&self, latest: &str, keep: usize) -> Pruned {
        let mut deleted = Vec::new();
        let manifests = match keep {
            0 => Ok(()),
            _ => self.delete_old_manifests(latest, keep, &mut deleted).await,
        };
        // A locked bucket may release the oldest backups, and keep the next ones.
        let objects = self.delete_unused_objects().await;
        let failure = manifests.and(objects).err();
        Pruned { deleted, failure }
    }

    async fn delete_unused_objects(&self) -> Result<(), Failure> {
        let (backups, unused) = self.find_unreferenced_backup_objects().await?;
        if unused.is_empty() {
            return Ok(());
        }
        let marker = Marker::create_auto_renewed_marker(self, &Activity::Prune, &unused).await?;
        let result = self
            .delete_unreferenced_backup_objects(&marker, &backups, &unused)
            .await;
        marker.finish().await;
        result
    }

    async fn delete_old_manifests(
        &self,
        latest: &str,
        keep: usize,
        deleted: &mut Vec<String>,
    ) -> Result<(), Failure> {
        let backups = Catalog::read_backup_catalog(self).await?.backups;
        // If the backup `latest` is missing, a newer backup's pruning has already deleted it.
        let Some(position) = backups.iter().position(|entry| entry.name == latest) else {
            return Ok(());
        };

        let Header {
            cluster_id,
            sequence,
            ..
        } = &backups[position].header;
        let mut old: Vec<_> = backups[..=position]
            .iter()
            .filter(|entry| entry.header.cluster_id == *cluster_id)
            .collect();
        old.truncate(old.len().saturating_sub(keep));
        // Keep backups that ran concurrently with `latest`, because they may have newer samples of
        // some shards.
        old.retain(|entry| entry.header.sequence < *sequence);

        let running =
            marker::list_markers_of_running_backup_operations(self, &backup_manifest_key(latest))
                .await?;
        for entry in old {
            if running
                .iter()
                .any(|(_, activity)| *activity == Activity::Restore(entry.name.clone()))
            {
                tracing::warn!(
                    backup = entry.name,
                    "keeping an old backup while it is being restored"
                );
            } else {
                self.delete_object(&backup_manifest_key(&entry.name))
                    .await?;
                deleted.push(entry.name.clone());
            }
        }
        Ok(())
    }

    async fn list_manifest_names(&self) -> Result<Vec<String>, Failure> {
        Ok(self
            .list_objects(BACKUPS)
            .await?
            .keys()
            .filter_map(|key| backup_name_from_key(key))
            .map(str::to_owned)
            .collect())
    }

    /// Returns the names of the backups, and the keys of the objects that none of them references.
    async fn find_unreferenced_backup_objects(
        &self,
    ) -> Result<(HashSet<String>, Vec<String>), Failure> {
        let mut backups = HashSet::new();
        let mut used = HashSet::new();
        for name in self.list_manifest_names().await? {
            match self.read_manifest(&name).await? {
                StoredManifest::Intact(manifest) => {
                    used.extend(manifest.day_files_and_snapshot_records());
                }
                // Delete no objects, because a corrupt backup manifest may reference any of them
                // and may still be recoverable: the read may have been faulty, or the bucket may keep
                // an intact version of the object.
                StoredManifest::Corrupt { reason, .. } => {
                    tracing::warn!(
                        key = backup_manifest_key(&name),
                        reason,
                        "no object is deleted until this corrupt manifest is repaired or deleted"
                    );
                    return Ok((backups, Vec::new()));
                }
                StoredManifest::Foreign => {}
                StoredManifest::Missing => continue,
            }
            backups.insert(name);
        }

        let mut unused = self.list_objects(GROUPS).await?;
        unused.retain(|key, _| {
            Content::from_object_key(key).is_some_and(|(content, _)| !used.contains(&content))
        });
        Ok((backups, keys_oldest_first(unused)))
    }

    async fn delete_unreferenced_backup_objects(
        &self,
        marker: &Marker,
        backups: &HashSet<String>,
        unused: &[String],
    ) -> Result<(), Failure> {
        for batch in unused.chunks(DELETE_BATCH_SIZE) {
            if let Some(other) = self
                .find_concurrent_backup_or_restore(marker, backups)
                .await?
            {
                tracing::warn!(
                    other,
                    "another backup or restore may need the unused objects; a later backup deletes them"
                );
                break;
            }
            for keys in batch.chunks(CONCURRENCY) {
                try_join_all(keys.iter().map(|key| self.delete_object(key))).await?;
            }
        }
        Ok(())
    }

    /// Finds a concurrent backup or restore that may need objects beyond those referenced by
    /// `backups`. Returns the key of the marker object that announces it, or the backup's name.
    async fn find_concurrent_backup_or_restore(
        &self,
        marker: &Marker,
        backups: &HashSet<String>,
    ) -> Result<Option<String>, Failure> {
        for (key, activity) in marker.list_markers_of_other_processes().await? {
            match activity {
                Activity::Prune => {}
                Activity::Restore(name) if backups.contains(&name) => {}
                Activity::Backup(_) | Activity::Restore(_) => return Ok(Some(key)),
            }
        }

        // List the backup manifests again: a listing is not atomic, so a single listing could miss
        // both the in-progress marker and the manifest of a backup that is just finishing.
        Ok(self
            .list_manifest_names()
            .await?
            .into_iter()
            .find(|name| !backups.contains(name)))
    }
}
