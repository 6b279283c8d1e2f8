//! Downloads a node's pending day files: first those that rules have needed, then the newest.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use model::Failure;
use storage::{DayFileHandle, FileId, FileVersion, IncomingState, Shard, Subject};
use tokio::time::Instant;

use super::outcomes::{KeyRange, Outcome};
use super::peers::Survey;
use super::{BackgroundRestore, CHECK_INTERVAL, Overrides, RestoreSource};
use crate::CONCURRENCY;
use crate::manifest::{Content, backup_manifest_key};
use crate::staging::{Staging, run_blocking, stage_day_file};

const RETRY_DELAY: Duration = Duration::from_secs(10);
/// The free space that a download needs, as a multiple of the file's size: each of the concurrent ones
/// may have to be rewritten.
const SPACE_FACTOR: u64 = 3 * CONCURRENCY as u64;
/// The number of files that may wait for cold storage before no more of its days are downloaded.
const MAX_COLD_BACKLOG: usize = 16;

/// What the downloads of a node share.
#[derive(Debug, Default)]
pub(super) struct Downloads {
    running: HashSet<FileId>,
    /// The time of the latest attempt at each file that has failed, and the error.
    failed: HashMap<FileId, (Instant, String)>,
    /// The files that the latest attempt has found corrupt, missing or archived in the backup.
    missing: HashSet<FileId>,
    lacks_space: bool,
    /// Whether a crash could make completed files pending again.
    pub(super) needs_flush: bool,
}

impl Downloads {
    pub(super) fn is_missing(&self, id: FileId) -> bool {
        self.missing.contains(&id)
    }

    pub(super) fn problem(&self) -> Option<String> {
        let latest = self.failed.values().max().map(|(_, error)| error.clone());
        latest.or_else(|| (self.lacks_space).then(|| "it lacks disk space".to_owned()))
    }
}

/// A pending file of a replica, and the group in whose directory the backup has it.
#[derive(Clone)]
pub(super) struct PendingFile {
    pub(super) shard: Arc<Shard>,
    pub(super) file: DayFileHandle,
    group: u64,
}

fn fail_unless_changed(has_changed: bool) -> Result<(), Failure> {
    let reason = "the replica is behind, or is being split or replaced";
    has_changed
        .then_some(())
        .ok_or_else(|| Failure::internal(reason))
}

/// Orders days by how soon they are needed. The greatest is downloaded first.
fn urgency(day: i64, wanted_by_rules: &BTreeSet<i64>) -> (bool, i64) {
    (wanted_by_rules.contains(&day), day)
}

impl BackgroundRestore {
    pub(super) fn pending_files(&self) -> Vec<PendingFile> {
        let mut pending = Vec::new();
        for shard in self.replication.ready_shard_storage() {
            for (file, group) in shard.pending_day_files() {
                let shard = Arc::clone(&shard);
                pending.push(PendingFile { shard, file, group });
            }
        }
        pending
    }

    pub(super) async fn download_files(&self, overrides: &Overrides<'_>) -> ! {
        loop {
            let files = self.claim_next_file();
            let Some(first) = files.first() else {
                tokio::time::sleep(CHECK_INTERVAL).await;
                continue;
            };
            let (id, shard, day) = (first.file.whole_id(), first.shard.id(), first.file.date());
            let downloaded = Box::pin(self.download_file(files, overrides)).await;
            let error = downloaded
                .err()
                .map(|it| format!("shard {shard}, {day}: {}", it.message));
            if let Some(error) = &error {
                self.failures.inc();
                if !self.downloads.lock().failed.contains_key(&id) {
                    tracing::error!(error, "failed to restore a day file; retrying");
                }
                // All files may fail for the same reason.
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
            let mut downloads = self.downloads.lock();
            downloads.running.remove(&id);
            match error {
                Some(error) => _ = downloads.failed.insert(id, (Instant::now(), error)),
                None => _ = downloads.failed.remove(&id),
            }
        }
    }

    /// Returns the most urgent file that can be downloaded, as each local replica has it.
    fn claim_next_file(&self) -> Vec<PendingFile> {
        let mut pending = self.pending_files();
        let mut downloads = self.downloads.lock();
        let ids = HashSet::<FileId>::from_iter(pending.iter().map(|it| it.file.whole_id()));
        downloads.failed.retain(|id, _| ids.contains(id));
        downloads.missing.retain(|id| ids.contains(id));
        downloads.lacks_space = false;
        if pending.is_empty() {
            return pending;
        }

        let backlog = self.cold_storage.first_local_day_and_backlog();
        let first_day = backlog.filter(|(_, files)| *files >= MAX_COLD_BACKLOG);
        let is_ready = |file: &&DayFileHandle| {
            let failed = downloads.failed.get(&file.whole_id());
            !downloads.running.contains(&file.whole_id())
                && failed.is_none_or(|(at, _)| at.elapsed() >= RETRY_DELAY)
                && first_day.is_none_or(|(first, _)| file.day() >= first)
        };
        let wanted = self
            .replication
            .cold_access()
            .days_wanted_by_rules
            .lock()
            .clone();
        let ready = pending.iter().map(|it| &it.file).filter(is_ready);
        let next = ready.max_by_key(|file| urgency(file.day(), &wanted));
        let mut next = next.map(DayFileHandle::whole_id);

        let (_, usable) = self.replication.disk_size_and_usable_bytes();
        downloads.lacks_space = next.take_if(|id| SPACE_FACTOR * id.size > usable).is_some();
        downloads.running.extend(next);
        pending.retain(|it| Some(it.file.whole_id()) == next);
        pending
    }

    /// Downloads one file, and installs it in each of `replicas`.
    async fn download_file(
        &self,
        replicas: Vec<PendingFile>,
        overrides: &Overrides<'_>,
    ) -> Result<(), Failure> {
        let source = self.source(overrides)?;
        let source =
            source.ok_or_else(|| Failure::internal("this node does not know the backup yet"))?;
        let (id, group) = (replicas[0].file.whole_id(), replicas[0].group);
        let dir = (self.replication.restore_download_dir()).join(format!("{:032x}", id.hash));
        let subject = Subject::Shard(replicas[0].shard.id());
        let incoming = run_blocking(move || IncomingState::open(&dir, subject)).await??;
        let staging: Staging = Arc::new(incoming.into());

        let staged = async {
            let repository = self.open_repository(&source.settings)?;
            stage_day_file(&repository, (id, group), &staging).await
        };
        let staged = staged.await;
        // One bad response gives nothing up.
        let was_missing = match staged {
            Ok(false) => !self.downloads.lock().missing.insert(id),
            _ => self.downloads.lock().missing.remove(&id),
        };

        let mut result = Ok(());
        for pending in &replicas {
            let completed = async {
                let outcome = Outcome::read(self.replication.coordinator(), id)?;
                let keys = KeyRange::of(&pending.shard, &self.replication)?;
                if outcome.is_lost_in(keys) {
                    return self.give_up(pending).await;
                }
                if staged == Ok(true) {
                    return self
                        .install(pending, pending.file.version(), outcome, &staging)
                        .await;
                }
                let survey = self.survey_nodes(pending).await?;
                if let Survey::Found(node, version) = survey {
                    self.stage_from_peer((node, version.id), pending, &staging)
                        .await?;
                    return self.install(pending, version, outcome, &staging).await;
                }

                staged.clone()?;
                self.check_may_skip(&source, overrides, Content::DayFile(group, id))
                    .await?;
                let wait = |reason| {
                    Err(Failure::internal(format!(
                        "it is not given up yet: {reason}"
                    )))
                };
                match survey {
                    Survey::Unknown(reason) => wait(reason),
                    _ if !was_missing => wait("it is read once more".to_owned()),
                    _ => {
                        outcome.record_loss_in(keys).await?;
                        self.give_up(pending).await
                    }
                }
            };
            result = result.and(Box::pin(completed).await);
        }
        result?;
        Ok(run_blocking(move || staging.lock().remove_staging_dir()).await??)
    }

    async fn install(
        &self,
        pending: &PendingFile,
        version: FileVersion,
        outcome: Outcome,
        staging: &Staging,
    ) -> Result<(), Failure> {
        self.downloads
            .lock()
            .missing
            .remove(&pending.file.whole_id());
        outcome.record_installation().await?;
        self.downloads.lock().needs_flush = true;
        let (PendingFile { shard, file, .. }, staging) = (pending.clone(), Arc::clone(staging));
        let installed =
            run_blocking(move || shard.complete_pending_file(&file, version, &staging.lock()));
        fail_unless_changed(
            installed
                .await?
                .map_err(|error| Failure::internal(error.to_string()))?,
        )
    }

    async fn give_up(&self, pending: &PendingFile) -> Result<(), Failure> {
        self.downloads.lock().needs_flush = true;
        let PendingFile { shard, file, .. } = pending.clone();
        fail_unless_changed(run_blocking(move || shard.give_up_pending_file(&file)).await??)?;
        let (shard, day) = (pending.shard.id(), pending.file.date());
        tracing::error!(%shard, day, "gave up a day file that the backup has lost");
        self.skipped_files.inc();
        Ok(())
    }

    /// Fails unless the operator accepts the loss of `content`. If the whole backup is missing, the
    /// location may be wrong, so the flag that the restore was run with is not enough.
    async fn check_may_skip(
        &self,
        source: &RestoreSource,
        overrides: &Overrides<'_>,
        content: Content,
    ) -> Result<(), Failure> {
        if overrides().is_some_and(|settings| settings.skip_corrupt) {
            return Ok(());
        }
        let repository = self.open_repository(&source.settings)?;
        let manifest = repository
            .get_content(&backup_manifest_key(&source.backup))
            .await?;
        let reason = match manifest {
            Some(_) if source.settings.skip_corrupt => return Ok(()),
            Some(_) => "it is corrupt, missing or archived; put it back, or give the day up with isobar.restore.skip_corrupt".to_owned(),
            None => format!(
                "the backup {} is not there; name its location in isobar.restore, or give up the remaining days with isobar.restore.skip_corrupt",
                source.backup
            ),
        };
        Err(repository.operation_error("restore", &content.to_string(), &reason))
    }

    /// Makes the completed files durable once no download is running.
    pub(super) async fn flush_when_idle(&self) -> Result<(), Failure> {
        let is_due = |downloads: &Downloads| downloads.needs_flush && downloads.running.is_empty();
        if !is_due(&self.downloads.lock()) || !self.pending_files().is_empty() {
            return Ok(());
        }
        let replication = Arc::clone(&self.replication);
        run_blocking(move || replication.flush_completed_files()).await??;
        self.downloads.lock().needs_flush = false;
        Ok(())
    }
}
