//! Makes a backup: uploads what the repository lacks of each group, and then the manifest.

use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use model::seam::{BackupPlan, BackupSource};
use model::{Code, Failure};
use storage::transfer::{Piece, partial_file};
use tokio::task::JoinSet;

use crate::manifest::{
    self, BACKUPS, DayName, GROUPS, GroupManifest, Manifest, ObjectKind, PART_BYTES, part_key,
};
use crate::{BackupProgress, CONCURRENCY, OnProgress, Repository};

/// How often a backup shows that it is still running.
const HEARTBEAT: Duration = Duration::from_secs(60);
/// Pauses before a group is exported again, s. Together they outlast the restart of a node.
const RETRY_PAUSES: [u64; 6] = [1, 2, 4, 8, 15, 30];

/// Backs up `source`. The backup is named after `now_ms`. After a failure, the next one reuses what was uploaded.
pub async fn back_up(
    source: &dyn BackupSource,
    repository: &Repository,
    now_ms: i64,
    on_progress: &mut OnProgress<'_>,
) -> Result<BackupProgress, Failure> {
    let plan = source.plan().await?;
    if let Some(newest) = repository.backups().await?.last()
        && repository.manifest(newest).await?.cluster_id != plan.cluster_id
    {
        // An empty cluster that was set up after a disaster would otherwise prune the backups that it needs.
        let reason = "holds the backups of another cluster (a restored cluster is a new one); use another directory or prefix";
        return Err(Failure::invalid(format!("{} {reason}", repository.name)));
    }
    let time: String =
        model::time::format_rfc3339(now_ms).chars().take(19).filter(|c| !"-:".contains(*c)).collect();
    let name =
        format!("{time}.{:03}Z-{:08x}", now_ms.rem_euclid(1000), RandomState::new().hash_one(0) as u32);
    let marker = format!("{BACKUPS}/{name}.running");
    let renew = || repository.put(&marker, b"running\n".to_vec());
    renew().await?;
    let heartbeat = async {
        loop {
            tokio::time::sleep(HEARTBEAT).await;
            renew().await?;
        }
    };
    let progress = BackupProgress { name, groups: (0, plan.groups.len()), ..BackupProgress::default() };
    let mut upload = Upload { source, repository, requests: JoinSet::new(), progress, on_progress };
    let uploaded = tokio::select! {
        uploaded = upload.all(plan) => uploaded,
        failed = heartbeat => failed,
    };
    if let Err(failure) = repository.delete(&marker).await {
        tracing::warn!(%failure, "unused objects are kept until the marker of this backup expires");
    }
    uploaded.map(|()| upload.progress)
}

struct Upload<'a, 'p> {
    source: &'a dyn BackupSource,
    repository: &'a Repository,
    /// Each returns its bytes.
    requests: JoinSet<Result<u64, Failure>>,
    progress: BackupProgress,
    on_progress: &'a mut OnProgress<'p>,
}

impl Upload<'_, '_> {
    async fn all(&mut self, plan: BackupPlan) -> Result<(), Failure> {
        let mut manifest =
            Manifest { version: manifest::VERSION, cluster_id: plan.cluster_id, groups: Vec::new() };
        for group in plan.groups {
            let uploaded = self.group_with_retries(group).await?;
            self.progress.groups.0 += 1;
            self.progress.day_files.1 += uploaded.days.len();
            manifest.groups.push(uploaded);
        }
        let stored = self.repository.list(GROUPS).await?;
        if let Some(key) = manifest.keys().iter().find(|key| !stored.contains_key(*key)) {
            return Err(self.repository.failed("find", key, &"it was deleted during the backup"));
        }
        let json =
            serde_json::to_vec_pretty(&manifest).map_err(|error| Failure::internal(error.to_string()))?;
        self.repository.put(&manifest::manifest_key(&self.progress.name), json).await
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
    async fn known(&self, group: u64) -> Result<Vec<u128>, Failure> {
        let stored = self.repository.list(&format!("{GROUPS}/{group}")).await?;
        let known = stored.keys().filter_map(|key| match ObjectKind::of(key)? {
            ObjectKind::Records(hash) => Some(hash),
            ObjectKind::Part(id, 0) => {
                let size_at = |offset| stored.get(&part_key(group, id, offset)).map(|part| part.size);
                let missing = manifest::part_offsets(id)
                    .find(|offset| size_at(*offset) != Some(PART_BYTES.min(id.size - offset)));
                Some(missing.map_or(id.hash, |offset| partial_file(id.hash, offset)))
            }
            ObjectKind::Part(..) => None,
        });
        Ok(known.collect())
    }

    async fn group(&mut self, group: u64) -> Result<GroupManifest, Failure> {
        let mut pieces = self.source.export(group, self.known(group).await?).await?;
        let (mut manifest, mut part) = (GroupManifest { group, ..GroupManifest::default() }, Vec::new());
        while let Some(piece) = pieces.next().await? {
            match Piece::decode(&piece)? {
                Piece::Begin(..) => manifest.begin = BASE64_STANDARD.encode(&piece),
                Piece::Same(hash) => manifest.records.push(format!("{hash:032x}")),
                Piece::Records(hash) => {
                    let hash = format!("{hash:032x}");
                    self.put(manifest::record_key(group, &hash), piece).await?;
                    manifest.records.push(hash);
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
