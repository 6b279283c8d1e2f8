//! Reads stored objects back and compares them with the hashes in their names.

use std::collections::{BTreeMap, HashMap, HashSet};

use bucket::ObjectInfo;
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use model::Failure;
use storage::transfer::Piece;
use xxhash_rust::xxh3::Xxh3;

use crate::manifest::{BACKUPS, Content, GROUPS, backup_manifest_key, backup_name_from_key};
use crate::repository::StoredManifest;
use crate::{BackupProgress, CONCURRENCY, OnProgress, Repository};

/// Verifies the backed-up day files and batches of database records whose hashes fall in a range.
/// Each backup continues the range where the previous backup stopped, so every object is eventually
/// verified.
#[derive(Debug)]
pub(crate) struct Verifier {
    start: u32,
    length: u64,
    /// The day files and snapshot pieces (batches of database records) to verify even if their
    /// hashes are outside the hash range being verified.
    required: HashSet<Content>,
    /// For each backed-up day file or batch of database records that was read back so far, whether
    /// it is intact.
    results: HashMap<Content, bool>,
}

impl Verifier {
    /// Creates a verifier for the given `fraction` (0 to 1) of the range of object hashes,
    /// beginning at `start`.
    pub(crate) fn new(start: u32, fraction: f64) -> Self {
        let length = (fraction * 2f64.powi(32)).ceil() as u64;
        Self {
            start,
            length,
            required: HashSet::new(),
            results: HashMap::new(),
        }
    }

    /// Returns the object hash at which the next backup starts verifying stored objects: the end of
    /// the hash range that this backup verifies.
    pub(crate) fn first_object_hash_for_next_backup_to_verify(&self) -> u32 {
        self.start.wrapping_add(self.length as u32)
    }

    /// Makes the next verification read the backed-up `content` from the repository, even if it was
    /// verified before.
    pub(crate) fn force_object_verification(&mut self, content: Content) {
        self.required.insert(content);
        self.results.remove(&content);
    }

    fn needs_object_verification(&self, content: Content) -> bool {
        let is_in_range =
            u64::from((content.content_hash() as u32).wrapping_sub(self.start)) < self.length;
        (is_in_range || self.required.contains(&content)) && !self.results.contains_key(&content)
    }

    /// Returns the day files and batches of database records in `contents` that are partly or
    /// wholly missing from the backup storage's listing `stored`, or that are selected for
    /// verification and turn out to be corrupt.
    pub(crate) async fn find_corrupt_contents(
        &mut self,
        repository: &Repository,
        stored: &BTreeMap<String, ObjectInfo>,
        mut contents: Vec<Content>,
        progress: &mut BackupProgress,
        on_progress: &mut OnProgress<'_>,
    ) -> Result<Vec<Content>, Failure> {
        let selected: Vec<Content> = contents
            .iter()
            .copied()
            .filter(|content| self.needs_object_verification(*content))
            .collect();
        let mut results = stream::iter(selected)
            .map(|content| async move {
                (
                    content,
                    verify_stored_content_hash(repository, content).await,
                )
            })
            .buffer_unordered(CONCURRENCY);
        while let Some((content, size)) = results.next().await {
            let size = size?;
            self.results.insert(content, size.is_some());
            progress.verified_bytes += size.unwrap_or(0);
            on_progress(progress);
        }

        contents.retain(|content| {
            self.results.get(content) == Some(&false) || !content.is_completely_stored(stored)
        });
        Ok(contents)
    }

    /// Checks all backups except the one named in `progress`, and returns a description of each
    /// that cannot be restored completely.
    pub(crate) async fn describe_other_unrestorable_backups(
        &mut self,
        repository: &Repository,
        progress: &mut BackupProgress,
        on_progress: &mut OnProgress<'_>,
    ) -> Result<Vec<String>, Failure> {
        let manifests = repository.list_objects(BACKUPS).await?;
        let stored = repository.list_objects(GROUPS).await?;

        let mut problems = Vec::new();
        for key in manifests.keys() {
            let Some(name) = backup_name_from_key(key).filter(|name| *name != progress.name) else {
                continue;
            };
            let contents = match repository.read_manifest(name).await? {
                StoredManifest::Intact(manifest) => manifest.day_files_and_snapshot_records(),
                StoredManifest::Corrupt { reason, .. } => {
                    problems.push(format!("the manifest {key} is corrupt: {reason}"));
                    continue;
                }
                StoredManifest::Foreign | StoredManifest::Missing => continue,
            };

            let corrupt = self
                .find_corrupt_contents(repository, &stored, contents, progress, on_progress)
                .await?;
            // Another process may have pruned the backup in the meantime.
            if let Some(first) = corrupt.first()
                && repository
                    .get_object(&backup_manifest_key(name))
                    .await?
                    .is_some()
            {
                let count = corrupt.len();
                problems.push(format!(
                    "backup {name} has {count} corrupt, missing or unreadable objects, such as {first}"
                ));
            }
        }
        Ok(problems)
    }
}

pub(crate) fn is_intact_backup_record_batch(bytes: &[u8], hash: u128) -> bool {
    matches!(Piece::decode(bytes), Ok(Piece::Records(found)) if found == hash)
}

/// Reads a backed-up day file or batch of database records back from the repository. Returns its
/// size, or `None` if it is missing, corrupt or unreadable.
async fn verify_stored_content_hash(
    repository: &Repository,
    content: Content,
) -> Result<Option<u64>, Failure> {
    let mut hasher = Box::new(Xxh3::new());
    let mut size = 0;
    for (key, _) in content.object_keys_and_offsets() {
        let Some(bytes) = read_if_readable(repository, &key).await? else {
            return Ok(None);
        };
        size += bytes.len() as u64;
        match content {
            Content::Records(_, hash) => {
                return Ok(is_intact_backup_record_batch(&bytes, hash).then_some(size));
            }
            Content::DayFile(..) => hasher.update(&bytes),
        }
    }
    Ok((hasher.digest128() == content.content_hash()).then_some(size))
}

/// Returns `None` if the object cannot be read although the repository responds. Otherwise a lasting
/// error of one object would fail every backup, while the cluster can still upload it again.
async fn read_if_readable(repository: &Repository, key: &str) -> Result<Option<Bytes>, Failure> {
    match repository.get_object(key).await {
        Err(failure) if repository.list_objects(BACKUPS).await.is_ok() => {
            tracing::warn!(error = %failure, "an object is unreadable");
            Ok(None)
        }
        read => read,
    }
}
