//! Deletes old backups: first their manifests, then the objects that no manifest references.
//!
//! Only backups that were complete before the caller's backup began are deleted, so concurrent runs
//! cannot delete each other's backups. A running backup relies on objects that no manifest
//! references yet, so no objects are deleted while one is running.

use std::collections::HashSet;

use futures::future::try_join_all;
use model::Failure;

use crate::catalog::Catalog;
use crate::manifest::{BACKUPS, GROUPS, Header, ObjectKind, backup_name, manifest_key};
use crate::marker::{self, Activity, Marker};
use crate::repository::StoredManifest;
use crate::{CONCURRENCY, Repository};

/// The number of objects deleted between two checks for other processes.
const DELETE_BATCH_SIZE: usize = 64;

impl Repository {
    /// Keeps the newest `keep` backups up to and including `latest` (all if `keep` is 0), and
    /// deletes the cluster's older backups. Returns the names of the deleted backups.
    pub async fn prune(&self, latest: &str, keep: usize) -> Result<Vec<String>, Failure> {
        let deleted = if keep == 0 { Vec::new() } else { self.delete_manifests(latest, keep).await? };

        let (backups, unused) = self.find_unused_objects().await?;
        if !unused.is_empty() {
            let marker = Marker::create(self, &Activity::Prune, &unused).await?;
            let result = self.delete_objects(&marker, &backups, &unused).await;
            marker.release().await;
            result?;
        }
        Ok(deleted)
    }

    async fn delete_manifests(&self, latest: &str, keep: usize) -> Result<Vec<String>, Failure> {
        let backups = Catalog::read(self).await?.backups;
        // If `latest` is missing, a newer backup has already replaced it.
        let Some(position) = backups.iter().position(|entry| entry.name == latest) else {
            return Ok(Vec::new());
        };

        let Header { cluster_id, sequence, .. } = &backups[position].header;
        let mut old: Vec<_> =
            backups[..=position].iter().filter(|entry| entry.header.cluster_id == *cluster_id).collect();
        old.truncate(old.len().saturating_sub(keep));
        // A backup that overlapped this one may have newer samples of some shards.
        old.retain(|entry| entry.header.sequence < *sequence);

        let running = marker::list_running(self, &manifest_key(latest)).await?;
        let mut deleted = Vec::new();
        for entry in old {
            if running.iter().any(|(_, activity)| *activity == Activity::Restore(entry.name.clone())) {
                tracing::warn!(backup = entry.name, "keeping an old backup while it is being restored");
            } else {
                self.delete(&manifest_key(&entry.name)).await?;
                deleted.push(entry.name.clone());
            }
        }
        Ok(deleted)
    }

    async fn list_manifest_names(&self) -> Result<Vec<String>, Failure> {
        Ok(self.list(BACKUPS).await?.keys().filter_map(|key| backup_name(key)).map(str::to_owned).collect())
    }

    /// Returns the names of the backups, and the keys of the objects that none of them references.
    async fn find_unused_objects(&self) -> Result<(HashSet<String>, Vec<String>), Failure> {
        let mut backups = HashSet::new();
        let mut used = HashSet::new();
        for name in self.list_manifest_names().await? {
            match self.read_manifest(&name).await? {
                StoredManifest::Intact(manifest) => {
                    used.extend(manifest.contents().iter().map(|content| content.hash()))
                }
                // A corrupt manifest may reference any object. The read may also have been faulty,
                // or an intact earlier version may exist.
                StoredManifest::Corrupt { reason, .. } => {
                    tracing::warn!(
                        key = manifest_key(&name),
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

        let mut unused: Vec<String> = self.list(GROUPS).await?.into_keys().collect();
        unused.retain(|key| ObjectKind::from_key(key).is_some_and(|object| !used.contains(&object.hash())));
        Ok((backups, unused))
    }

    async fn delete_objects(
        &self,
        marker: &Marker,
        backups: &HashSet<String>,
        unused: &[String],
    ) -> Result<(), Failure> {
        for batch in unused.chunks(DELETE_BATCH_SIZE) {
            if let Some(other) = self.find_concurrent_user(marker, backups).await? {
                tracing::warn!(
                    other,
                    "another backup or restore may need the unused objects; a later backup deletes them"
                );
                break;
            }
            for keys in batch.chunks(CONCURRENCY) {
                try_join_all(keys.iter().map(|key| self.delete(key))).await?;
            }
        }
        Ok(())
    }

    /// Returns the marker key or name of a backup or restore that may need objects beyond those
    /// referenced by `backups`.
    async fn find_concurrent_user(
        &self,
        marker: &Marker,
        backups: &HashSet<String>,
    ) -> Result<Option<String>, Failure> {
        for (key, activity) in marker.list_others().await? {
            match activity {
                Activity::Prune => {}
                Activity::Restore(name) if backups.contains(&name) => {}
                Activity::Backup(_) | Activity::Restore(_) => return Ok(Some(key)),
            }
        }

        // A listing is not atomic, so a single one could miss both the marker and the manifest of a
        // backup that is just finishing.
        Ok(self.list_manifest_names().await?.into_iter().find(|name| !backups.contains(name)))
    }
}
