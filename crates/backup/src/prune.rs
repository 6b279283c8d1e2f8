//! Deletes old backups: first their manifests, then the objects that no manifest names.
//!
//! A running backup relies on objects that no manifest names yet, so none is deleted while there is one.

use std::collections::HashSet;

use futures::future::try_join_all;
use model::Failure;

use crate::manifest::{BACKUPS, GROUPS, ObjectKind, manifest_key};
use crate::{CONCURRENCY, Repository};

/// A backup whose marker was not renewed for this long has died, s.
const MARKER_EXPIRY: i64 = 900;
/// Objects that are deleted between two checks for other backups.
const BATCH: usize = 64;

impl Repository {
    /// Deletes all but the `keep` newest backups (none if that is 0), never the `latest` one, and returns their names.
    pub async fn prune(&self, latest: &str, keep: usize) -> Result<Vec<String>, Failure> {
        let mut old = self.backups().await?;
        old.retain(|name| name != latest);
        let mut kept = old.split_off(if keep == 0 { 0 } else { old.len().saturating_sub(keep - 1) });
        kept.push(latest.to_owned());
        let mut used = HashSet::new();
        for name in &kept {
            used.extend(self.manifest(name).await?.keys());
        }
        for name in &old {
            self.delete(&manifest_key(name)).await?;
        }
        let mut unused: Vec<String> = self.list(GROUPS).await?.into_keys().collect();
        unused.retain(|key| ObjectKind::of(key).is_some() && !used.contains(key));
        for batch in unused.chunks(BATCH) {
            if let Some(other) = self.other_backup(&kept, latest).await? {
                tracing::warn!(
                    other,
                    "another backup may be running; a later one deletes the unused objects"
                );
                break;
            }
            for keys in batch.chunks(CONCURRENCY) {
                try_join_all(keys.iter().map(|key| self.delete(key))).await?;
            }
        }
        Ok(old)
    }

    /// The key of a running backup, or of a complete one besides `known`. Deletes the markers of those that died.
    async fn other_backup(&self, known: &[String], latest: &str) -> Result<Option<String>, Failure> {
        let mut objects = self.list(BACKUPS).await?;
        // By the storage's clock, which has set the times of the markers.
        let now = objects.get(&manifest_key(latest)).map_or(0, |object| object.last_modified.timestamp());
        known.iter().for_each(|name| drop(objects.remove(&manifest_key(name))));
        for (key, object) in objects {
            if key.ends_with(".running") && now - object.last_modified.timestamp() > MARKER_EXPIRY {
                self.delete(&key).await?;
            } else if key.ends_with(".running") || key.ends_with(".json") {
                return Ok(Some(key));
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use config::backup::Destination;

    use super::*;
    use crate::manifest::{GroupManifest, Manifest, VERSION, record_key};

    #[tokio::test]
    async fn only_objects_that_no_backup_can_need_are_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let repository = Repository::open(&Destination::Directory(dir.path().into())).unwrap();
        for (name, records) in [("a", [1, 2]), ("b", [2, 3]), ("c", [3, 4])] {
            let group = GroupManifest {
                records: records.map(|hash| format!("{hash:032x}")).into(),
                ..GroupManifest::default()
            };
            let manifest = Manifest { version: VERSION, cluster_id: String::new(), groups: vec![group] };
            for key in manifest.keys() {
                repository.put(&key, vec![0]).await.unwrap();
            }
            repository.put(&manifest_key(name), serde_json::to_vec(&manifest).unwrap()).await.unwrap();
        }
        for key in ["backups/d.running", "groups/notes.txt"] {
            repository.put(key, vec![0]).await.unwrap();
        }
        let left =
            || [1, 2, 3, 4].map(|hash| dir.path().join(record_key(0, &format!("{hash:032x}"))).is_file());
        assert!(repository.prune("c", 0).await.unwrap().is_empty());
        assert_eq!(repository.prune("c", 2).await.unwrap(), ["a"]);
        assert_eq!(left(), [true; 4], "the running backup may rely on any of them");

        let marker = std::fs::File::open(dir.path().join("backups/d.running")).unwrap();
        marker.set_modified(std::time::UNIX_EPOCH).unwrap();
        assert_eq!(
            repository.prune("b", 1).await.unwrap(),
            ["c"],
            "the latest stays even if its clock was behind"
        );
        assert_eq!(left(), [false, true, true, false]);
        assert!(dir.path().join("groups/notes.txt").is_file());
    }
}
