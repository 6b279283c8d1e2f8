//! Makes a backup: uploads what the repository lacks of each group, verifies it, and then writes the manifest.

use std::collections::HashSet;
use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use model::seam::{BackupPlan, BackupSource};
use model::{Code, Failure};
use storage::Subject;
use storage::transfer::{Piece, partial_file};
use tokio::task::JoinSet;

use crate::catalog::Catalog;
use crate::manifest::{
    self, Content, DayName, GROUPS, GroupManifest, Manifest, ObjectKind, PART_BYTES, PieceName, part_key,
};
use crate::marker::{self, Activity, Marker};
use crate::verify::Verifier;
use crate::{BackupProgress, CONCURRENCY, OnProgress, Repository};

/// How often corrupt or missing objects are uploaded again.
const REPAIR_ATTEMPTS: usize = 2;
/// A group's last pieces hold its state, which no restore can skip. That many are verified whenever they are reused.
const ALWAYS_VERIFIED_PIECES: usize = 64;
const PRUNE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Pauses before a group is exported again, s. Together they outlast the restart of a node.
const RETRY_PAUSES: [u64; 6] = [1, 2, 4, 8, 15, 30];

/// A backup whose manifest is stored.
#[derive(Debug)]
pub struct CompleteBackup {
    /// Its name and totals.
    pub progress: BackupProgress,
    verifier: Verifier,
}

impl CompleteBackup {
    /// Verifies the same share of the objects that only other backups have, and describes each backup that is corrupt. The
    /// cluster no longer has such objects, so they cannot be uploaded again.
    pub async fn verify_others(
        mut self,
        repository: &Repository,
        on_progress: &mut OnProgress<'_>,
    ) -> Result<Vec<String>, Failure> {
        self.verifier.check_others(repository, &mut self.progress, on_progress).await
    }
}

/// Backs up `source`, reads back `verify_share` (0 to 1) of the backup, and replaces what is corrupt. The backup is named after
/// `now_ms`. After a failure, the next one reuses what was uploaded.
pub async fn back_up(
    source: &dyn BackupSource,
    repository: &Repository,
    now_ms: i64,
    verify_share: f64,
    on_progress: &mut OnProgress<'_>,
) -> Result<CompleteBackup, Failure> {
    let BackupPlan { cluster_id, groups } = source.plan().await?;
    let name = format!("{}-{:08x}", manifest::name_prefix(now_ms), RandomState::new().hash_one(0) as u32);

    // Nothing is written to a destination that cannot be listed.
    repository.list(manifest::BACKUPS).await?;
    let marker = Marker::create(repository, &Activity::Backup(Some(cluster_id.clone())), &[]).await?;

    let backup = Box::pin(async {
        let running = marker.others().await?;
        let catalog = Catalog::read(repository).await?;
        catalog.log_corrupt();
        check_owner(repository, &catalog, &running, &cluster_id)?;

        let running_backups = running.iter().filter(|(_, activity)| matches!(activity, Activity::Backup(_)));
        let mut header = catalog.next_header(cluster_id, running_backups.count());
        let verifier = Verifier::new(header.verify_position, verify_share);
        header.verify_position = verifier.end();

        let mut upload = Upload {
            source,
            repository,
            marker: &marker,
            verifier,
            corrupt: HashSet::new(),
            requests: JoinSet::new(),
            progress: BackupProgress { name, groups: (0, groups.len()), ..BackupProgress::default() },
            on_progress,
        };
        upload.run(Manifest::new(header), groups).await?;
        Ok(CompleteBackup { progress: upload.progress, verifier: upload.verifier })
    });
    let result = backup.await;
    marker.release().await;
    result
}

/// Fails if the repository belongs to another cluster. An empty cluster that was set up after a disaster would otherwise hide
/// the backups that it needs.
fn check_owner(
    repository: &Repository,
    catalog: &Catalog,
    running: &[(String, Activity)],
    cluster_id: &str,
) -> Result<(), Failure> {
    let is_foreign = match catalog.backups.last() {
        Some(newest) => newest.header.cluster_id != cluster_id,
        None if !catalog.owners_of_corrupt.is_empty() => {
            !catalog.owners_of_corrupt.iter().any(|owner| is_nearly_equal(owner, cluster_id))
        }
        None => running
            .iter()
            .any(|(_, activity)| matches!(activity, Activity::Backup(Some(id)) if id != cluster_id)),
    };
    if is_foreign {
        let reason = "holds the backups of another cluster (a restored cluster is a new one); use another directory or prefix";
        return Err(Failure::invalid(format!("{} {reason}", repository.name)));
    }
    Ok(())
}

/// The corruption may be in the id itself. Ids are random, so those of two clusters differ in most digits.
fn is_nearly_equal(a: &str, b: &str) -> bool {
    a.bytes().zip(b.bytes()).filter(|(a, b)| a != b).count() <= 2
}

struct Upload<'a, 'p> {
    source: &'a dyn BackupSource,
    repository: &'a Repository,
    marker: &'a Marker,
    verifier: Verifier,
    /// Must not be reused.
    corrupt: HashSet<Content>,
    /// Each returns its bytes.
    requests: JoinSet<Result<u64, Failure>>,
    progress: BackupProgress,
    on_progress: &'a mut OnProgress<'p>,
}

impl Upload<'_, '_> {
    async fn run(&mut self, mut manifest: Manifest, groups: Vec<u64>) -> Result<(), Failure> {
        for group in groups {
            let uploaded = self.group_with_retries(group).await?;
            self.progress.groups.0 += 1;
            self.progress.day_files.1 += uploaded.days.len();
            manifest.groups.push(uploaded);
        }

        for attempt in 0..=REPAIR_ATTEMPTS {
            self.corrupt = self.find_corrupt(&manifest).await?;
            let Some(first) = self.corrupt.iter().next() else { break };
            if attempt == REPAIR_ATTEMPTS {
                let reason = "it is still corrupt or missing after it was uploaded again";
                return Err(self.repository.failed("store", &first.to_string(), &reason));
            }
            self.replace_corrupt(&mut manifest).await?;
        }

        // Older backups are deleted on the strength of this object, so it is read back too.
        let key = manifest::manifest_key(&self.progress.name);
        let json = manifest.encode().map_err(|error| Failure::internal(error.to_string()))?;
        self.repository.put(&key, json.clone()).await?;
        match self.repository.get(&key).await? {
            Some(stored) if stored != json => {
                Err(self.repository.failed("store", &key, &"it was read back with other content"))
            }
            // If it is missing, a newer backup has replaced it already.
            _ => Ok(()),
        }
    }

    async fn find_corrupt(&mut self, manifest: &Manifest) -> Result<HashSet<Content>, Failure> {
        let contents = manifest.contents();
        self.marker.renew().await?;
        self.wait_for_pruning(&contents).await?;

        let stored = self.repository.list(GROUPS).await?;
        let corrupt = self.verifier.find_corrupt(
            self.repository,
            &stored,
            contents,
            &mut self.progress,
            self.on_progress,
        );
        Ok(corrupt.await?.into_iter().collect())
    }

    /// Waits for processes that began to delete some of `contents` before this backup began. They stop after their current batch.
    async fn wait_for_pruning(&mut self, contents: &[Content]) -> Result<(), Failure> {
        let needed: HashSet<u128> = contents.iter().map(|content| content.hash()).collect();
        let is_needed = |key: &str| ObjectKind::of(key).is_some_and(|object| needed.contains(&object.hash()));
        let deadline = tokio::time::Instant::now() + 2 * marker::EXPIRY;

        for (key, activity) in self.marker.others().await? {
            if activity != Activity::Prune {
                continue;
            }
            let deletions = self.repository.get(&key).await?.unwrap_or_default();
            if !String::from_utf8_lossy(&deletions).lines().any(is_needed) {
                continue;
            }

            tracing::warn!(marker = key, "waiting for another process that deletes objects of this backup");
            while self.marker.others().await?.iter().any(|(other, _)| *other == key) {
                if tokio::time::Instant::now() > deadline {
                    return Err(self.repository.failed(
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

    async fn replace_corrupt(&mut self, manifest: &mut Manifest) -> Result<(), Failure> {
        for content in &self.corrupt {
            tracing::warn!(object = %content, "an object is corrupt or missing; exporting its group again");
            self.progress.corrupt_objects += 1;
            self.verifier.require(*content);
        }
        (self.on_progress)(&self.progress);

        for uploaded in &mut manifest.groups {
            let group = uploaded.group;
            // The meta group comes last, and must not be older than a shard.
            if group == Subject::Meta.number() || self.corrupt.iter().any(|content| content.group() == group)
            {
                *uploaded = self.group_with_retries(group).await?;
            }
        }
        Ok(())
    }

    async fn group_with_retries(&mut self, group: u64) -> Result<GroupManifest, Failure> {
        let mut pauses = RETRY_PAUSES.into_iter();
        loop {
            let uploaded = self.group(group).await;
            self.wait_for_requests(0).await?;
            match (uploaded, pauses.next()) {
                (Err(failure), Some(seconds)) if failure.code == Code::Unavailable => {
                    tracing::warn!(group, %failure, "failed to export a group; retrying in {seconds}s");
                    tokio::time::sleep(Duration::from_secs(seconds)).await;
                }
                (uploaded, _) => return uploaded,
            }
        }
    }

    /// What the repository has of a group, as a transfer names it.
    async fn known(&mut self, group: u64) -> Result<Vec<u128>, Failure> {
        let stored = self.repository.list(&format!("{GROUPS}/{group}")).await?;
        let known = stored.keys().filter_map(|key| {
            let content = match ObjectKind::of(key)? {
                ObjectKind::Records(hash) => Content::Records(group, hash),
                ObjectKind::Part(id, 0) => Content::DayFile(group, id),
                ObjectKind::Part(..) => return None,
            };
            match content.first_missing(&stored) {
                _ if self.corrupt.contains(&content) => None,
                None => Some(content.hash()),
                Some(0) => None,
                Some(offset) => Some(partial_file(content.hash(), offset)),
            }
        });
        Ok(known.collect())
    }

    async fn group(&mut self, group: u64) -> Result<GroupManifest, Failure> {
        let mut pieces = self.source.export(group, self.known(group).await?).await?;
        let mut manifest = GroupManifest { group, ..GroupManifest::default() };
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
                    self.put(manifest::record_key(group, hash), piece).await?;
                    manifest.records.push(PieceName(hash));
                }
                Piece::File(id, offset, bytes) if offset % PART_BYTES == part.len() as u64 => {
                    part.extend_from_slice(bytes);
                    let is_last = offset.saturating_add(bytes.len() as u64) == id.size;
                    if is_last || part.len() as u64 == PART_BYTES {
                        self.progress.day_files.0 += usize::from(is_last);
                        self.put(
                            part_key(group, id, offset - offset % PART_BYTES),
                            std::mem::take(&mut part),
                        )
                        .await?;
                    }
                }
                Piece::Files(files) => manifest.days = files.into_iter().map(DayName).collect(),
                Piece::End(count) if count == manifest.records.len() as u64 => {
                    for content in reused.into_iter().rev().take(ALWAYS_VERIFIED_PIECES) {
                        self.verifier.require(content);
                    }
                    return Ok(GroupManifest { end: BASE64_STANDARD.encode(&piece), ..manifest });
                }
                Piece::File(..) | Piece::End(_) => break,
            }
        }
        Err(Failure::new(Code::Unavailable, format!("the export of group {group} is incomplete")))
    }

    async fn put(&mut self, key: String, bytes: Vec<u8>) -> Result<(), Failure> {
        self.wait_for_requests(CONCURRENCY - 1).await?;
        let (repository, size) = (self.repository.clone(), bytes.len() as u64);
        self.requests.spawn(async move { repository.put(&key, bytes).await.map(|()| size) });
        Ok(())
    }

    /// Waits until at most that many are `left`.
    async fn wait_for_requests(&mut self, left: usize) -> Result<(), Failure> {
        while self.requests.len() > left
            && let Some(joined) = self.requests.join_next().await
        {
            self.progress.bytes += joined.map_err(|error| Failure::internal(error.to_string()))??;
            (self.on_progress)(&self.progress);
        }
        Ok(())
    }
}
