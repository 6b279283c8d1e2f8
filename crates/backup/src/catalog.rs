//! The backups of a repository, in an order that does not depend on any clock.
//!
//! Each backup has a higher sequence number than all backups that were complete when it began.
//! Concurrent backups can have the same number, in which case the backup that saw more other
//! backups running is ordered later. Names break remaining ties, so that all processes compute the
//! same order.

use std::collections::BTreeMap;

use futures::{StreamExt as _, stream};
use model::Failure;

use crate::manifest::{
    BACKUPS, Header, backup_manifest_key, backup_name_from_key, backup_name_prefix,
};
use crate::repository::StoredManifest;
use crate::{CONCURRENCY, Repository};

/// The maximum number of attempts to list the backups while other processes are deleting some.
const LIST_ATTEMPTS: usize = 10;

/// A complete backup.
#[derive(Debug)]
pub(crate) struct CatalogEntry {
    pub(crate) name: String,
    pub(crate) header: Header,
    modified_ms: i64,
}

#[derive(Debug, Default)]
pub(crate) struct Catalog {
    /// The complete backups, oldest first.
    pub(crate) backups: Vec<CatalogEntry>,
    /// The backups whose manifest is corrupt, with the reason.
    pub(crate) corrupt: BTreeMap<String, String>,
    /// The cluster ids that are still readable in the corrupt manifests.
    pub(crate) corrupt_cluster_ids: Vec<String>,
}

impl Catalog {
    pub(crate) async fn read_backup_catalog(repository: &Repository) -> Result<Self, Failure> {
        for _ in 0..LIST_ATTEMPTS {
            if let Some(mut catalog) = Self::try_read_manifests(repository).await? {
                catalog.sort_oldest_first();
                return Ok(catalog);
            }
        }
        Err(repository.operation_error("list", BACKUPS, &"listed manifests keep disappearing"))
    }

    /// Reads the manifests of all backups. Returns `None` if a backup was pruned in the meantime,
    /// since the listing may then lack the backup that replaced it.
    async fn try_read_manifests(repository: &Repository) -> Result<Option<Self>, Failure> {
        let objects = repository.list_objects(BACKUPS).await?;
        let listed: Vec<(String, i64)> = objects
            .iter()
            .filter_map(|(key, object)| {
                Some((backup_name_from_key(key)?.to_owned(), object.modified_ms))
            })
            .collect();
        let mut manifests = stream::iter(listed)
            .map(|(name, modified_ms)| async move {
                (repository.read_manifest(&name).await, name, modified_ms)
            })
            .buffered(CONCURRENCY);

        let mut catalog = Self::default();
        while let Some((stored, name, modified_ms)) = manifests.next().await {
            match stored? {
                StoredManifest::Intact(manifest) => {
                    catalog.backups.push(CatalogEntry {
                        name,
                        header: manifest.header,
                        modified_ms,
                    });
                }
                StoredManifest::Corrupt { reason, cluster_id } => {
                    catalog.corrupt.insert(name, reason);
                    catalog.corrupt_cluster_ids.extend(cluster_id);
                }
                StoredManifest::Foreign => {}
                StoredManifest::Missing => return Ok(None),
            }
        }
        Ok(Some(catalog))
    }

    fn sort_oldest_first(&mut self) {
        // A backup without a sequence number is ordered before the
        // first numbered backup that lists it as a predecessor.
        let mut successors = BTreeMap::new();
        for CatalogEntry { header, .. } in &self.backups {
            for name in &header.unnumbered_predecessors {
                let successor = successors.entry(name.clone()).or_insert(u64::MAX);
                *successor = header.sequence.min(*successor);
            }
        }

        self.backups.sort_by_cached_key(
            |CatalogEntry {
                 name,
                 header,
                 modified_ms,
             }| {
                if header.sequence > 0 {
                    return (
                        header.sequence,
                        true,
                        header.running_predecessors,
                        String::new(),
                        name.clone(),
                    );
                }
                // The backup's name gives its start time, which a wrong clock may have put in the
                // future. Cap it at the time at which the manifest was stored.
                let began = backup_name_prefix(*modified_ms).min(name.clone());
                (
                    successors.get(name).copied().unwrap_or(u64::MAX),
                    false,
                    0,
                    began,
                    name.clone(),
                )
            },
        );
    }

    /// Builds the manifest header, with the next sequence number, for a backup that begins now.
    pub(crate) fn header_for_next_backup(
        &self,
        cluster_id: String,
        running_predecessors: usize,
    ) -> Header {
        let newest = self
            .backups
            .iter()
            .map(|entry| &entry.header)
            .rfind(|header| header.sequence > 0);
        let unnumbered = self
            .backups
            .iter()
            .filter(|entry| entry.header.sequence == 0);
        Header {
            cluster_id,
            sequence: newest.map_or(1, |header| header.sequence + 1),
            running_predecessors,
            unnumbered_predecessors: unnumbered.map(|entry| entry.name.clone()).collect(),
            verify_position: newest.map_or(0, |header| header.verify_position),
        }
    }

    pub(crate) fn log_corrupt_manifests(&self) {
        for (name, reason) in &self.corrupt {
            tracing::warn!(
                key = backup_manifest_key(name),
                reason,
                "ignoring a corrupt manifest; repair or delete it"
            );
        }
    }
}
