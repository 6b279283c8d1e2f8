//! Moves a node's day files to the bucket and back, as `policy` plans it. Every replica moves its own.

use std::sync::Arc;

use futures::StreamExt as _;
use model::seam::BoxFuture;
use model::{Failure, ShardId};
use storage::cold::{ColdError, ColdObject};
use storage::{DayFileHandle, FileId, Shard};

use crate::catalog::Catalog;
use crate::client::{BucketClient, to_failure};
use crate::policy::{FileFacts, Move, plan_moves};
use crate::upload::{Uploader, WholeFile};
use crate::{
    Activity, CHECK_INTERVAL, ColdSettings, ColdStorage, marker, run_blocking, unavailable,
};

/// The number of shards whose files move at the same time.
const CONCURRENT_SHARDS: usize = 4;
/// The number of a shard's files that move before the plan is made again.
const MOVES_PER_PASS: usize = 16;

pub(crate) async fn move_files_periodically(cold: &Arc<ColdStorage>) -> ! {
    let interval = cold.replication.maintenance_interval();
    let mut has_failed = false;
    loop {
        let moved = match cold.active_settings() {
            Some((settings, client)) => move_files(cold, &settings, &client).await,
            None => {
                cold.metrics.waiting_files.set(0);
                cold.set_problem(Activity::Space, None);
                Ok(0)
            }
        };
        // A single failure is routine, for example during an election.
        let had_failed = std::mem::replace(&mut has_failed, moved.is_err());
        if let Some(failure) = moved.as_ref().err().filter(|_| !had_failed) {
            tracing::info!(error = %failure, "failed to move days; retrying");
        }
        let problem = moved.as_ref().err().filter(|_| had_failed);
        cold.set_problem(
            Activity::Moving,
            problem.map(|failure| format!("days cannot move: {}", failure.message)),
        );
        tokio::time::sleep(match moved {
            Ok(0) => interval / 5,
            Ok(_) => CHECK_INTERVAL / 100,
            Err(_) => interval / 2,
        })
        .await;
    }
}

/// Plans the moves of this node's files and makes some of them. Returns how many.
async fn move_files(
    cold: &Arc<ColdStorage>,
    settings: &ColdSettings,
    client: &BucketClient,
) -> Result<usize, Failure> {
    let replication = Arc::clone(&cold.replication);
    // A node that has just started is not in the cluster yet, which is no problem of cold storage.
    let shards = replication.ready_shard_storage();
    if !replication.is_caught_up() {
        return Ok(0);
    }
    let catalog = Catalog::open(&replication)?;
    marker::record_copy_of_cluster(&replication, &catalog, client).await?;
    if shards.is_empty() {
        return Ok(0);
    }
    if let Some(objects) = replication.restored_cold_objects()? {
        catalog.add_objects(&objects).await?;
        return replication.forget_restored_cold_objects().map(|()| 0);
    }
    let adopted = catalog.adopted_owners()?;
    let is_foreign = |owner| owner != catalog.owner && !adopted.contains(&owner);
    let room = run_blocking(move || replication.measure_disk_room()).await?;

    let files = (shards.iter()).flat_map(|shard| {
        shard
            .day_file_handles()
            .into_iter()
            .map(move |file| (shard, file))
    });
    let files = Vec::from_iter(files);
    let bad_parts = cold.replication.cold_access().bad_parts.lock().clone();
    let has_bad_object = |file: &DayFileHandle| {
        let object = file.cold_object().filter(|_| !bad_parts.is_empty());
        object.is_some_and(|object| object.part_keys().any(|key| bad_parts.contains_key(&key)))
    };
    let facts = files.iter().map(|(shard, file)| FileFacts {
        shard: shard.id().0,
        day: file.day(),
        bytes: file.whole_id().size,
        has_bad_object: has_bad_object(file),
        is_cold: file.cold_object().is_some(),
        needs_download: (file.cold_object())
            .is_some_and(|object| is_foreign(object.owner) || shard.needs_whole_file(file)),
    });
    let first_local_day = crate::first_local_day(cold.now_ms(), settings.after_ms);
    let mut moves = plan_moves(
        &Vec::from_iter(facts),
        settings.is_enabled.then_some(first_local_day),
        room,
    );

    cold.metrics.waiting_files.set(moves.len() as i64);
    let blocked = moves.iter().filter(|(_, step)| *step == Move::LacksSpace);
    let is_full = settings.is_enabled && room.limit.is_some_and(|limit| room.used > limit);
    cold.set_problem(
        Activity::Space,
        match blocked.count() {
            0 => is_full.then(|| "this node exceeds retention-size, which deletes nothing while cold storage is on".to_owned()),
            _ => Some("this node lacks the space to download day files; add disk space or nodes, or raise retention-size".to_owned()),
        },
    );

    moves.retain(|(_, step)| matches!(step, Move::ToBucket | Move::ToDisk));
    // Downloads that are likely to fail come last, so that they do not hold up the others.
    moves.sort_by_key(|(at, _)| (files[*at].0.id(), has_bad_object(&files[*at].1)));
    let by_shard = moves.chunk_by(|a, b| files[a.0].0.id() == files[b.0].0.id());
    // Only the planned files stay referenced, because a handle keeps a replaced file on disk.
    let work = Vec::from_iter(by_shard.map(|moves| {
        let planned = moves
            .iter()
            .map(|(position, step)| (files[*position].1.clone(), *step));
        (Arc::clone(files[moves[0].0].0), Vec::from_iter(planned))
    }));
    drop(files);

    let mover = Mover {
        cold,
        catalog,
        client,
        preparation: tokio::sync::OnceCell::new(),
    };
    let runs = Vec::from_iter(
        work.into_iter()
            .map(|(shard, moves)| mover.move_files_of_shard(shard, moves)),
    );
    let results: Vec<_> = futures::stream::iter(runs)
        .buffer_unordered(CONCURRENT_SHARDS)
        .collect()
        .await;
    results.into_iter().sum()
}

struct Mover<'a> {
    cold: &'a ColdStorage,
    catalog: Catalog,
    client: &'a BucketClient,
    preparation: tokio::sync::OnceCell<Result<(), Failure>>,
}

impl Mover<'_> {
    /// Returns the number of moved files, or the first error. One file that cannot move does not
    /// hold up the others.
    async fn move_files_of_shard(
        &self,
        shard: Arc<Shard>,
        moves: Vec<(DayFileHandle, Move)>,
    ) -> Result<usize, Failure> {
        let (mut moved, mut failures) = (0, Vec::new());
        for (file, step) in moves {
            if moved + failures.len() == MOVES_PER_PASS {
                break;
            }
            let result = match step {
                Move::ToBucket => self.move_to_bucket(&shard, &file).await,
                _ => self.move_to_disk(&shard, &file).await,
            };
            match result {
                Ok(has_moved) => moved += usize::from(has_moved),
                Err(failure) if matches!(self.preparation.get(), Some(Err(_))) => {
                    return Err(failure);
                }
                Err(failure) => failures.push(unavailable(format!(
                    "shard {}, {}: {}",
                    shard.id(),
                    file.date(),
                    failure.message
                ))),
            }
        }
        failures.into_iter().next().map_or(Ok(moved), Err)
    }

    /// Checks the bucket, once per pass.
    async fn prepare_for_uploads(&self) -> Result<(), Failure> {
        let prepare = || async {
            marker::read_or_create_marker(&self.catalog, self.client)
                .await
                .map(drop)
        };
        self.preparation.get_or_init(prepare).await.clone()
    }

    async fn move_to_disk(
        &self,
        shard: &Arc<Shard>,
        file: &DayFileHandle,
    ) -> Result<bool, Failure> {
        let (task_shard, task_file) = (Arc::clone(shard), file.clone());
        let swapped = run_blocking(move || task_shard.replace_skeleton_by_file(&task_file));
        let has_moved = swapped.await?.map_err(to_failure)?;
        if has_moved {
            let bytes = file.whole_id().size;
            tracing::info!(shard = %shard.id(), day = file.date(), bytes, "downloaded a day file from cold storage");
        }
        Ok(has_moved)
    }

    /// Returns false if the file has to wait for a rewrite or for another node.
    async fn move_to_bucket(
        &self,
        shard: &Arc<Shard>,
        file: &DayFileHandle,
    ) -> Result<bool, Failure> {
        let (task_shard, task_file) = (Arc::clone(shard), file.clone());
        if !run_blocking(move || task_shard.is_day_file_final(&task_file)).await?? {
            shard.end_wait_for_rewrite(file);
            return Ok(false);
        }

        let uploader = Uploader {
            node: self.cold.replication.node_id().0,
            catalog: &self.catalog,
            announced: &self.cold.announced,
        };
        let whole = ReplicaFile {
            mover: self,
            shard,
            file,
        };
        let has_moved = uploader.move_to_bucket(&whole, self.cold.now_ms()).await?;
        if has_moved {
            let bytes = file.whole_id().size;
            tracing::info!(shard = %shard.id(), day = file.date(), bytes, "moved a day file to cold storage");
        }
        Ok(has_moved)
    }
}

struct ReplicaFile<'a> {
    mover: &'a Mover<'a>,
    shard: &'a Arc<Shard>,
    file: &'a DayFileHandle,
}

impl WholeFile for ReplicaFile<'_> {
    fn identity(&self) -> (ShardId, i64, FileId) {
        (self.shard.id(), self.file.day(), self.file.whole_id())
    }

    fn prepare(&self) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(self.mover.prepare_for_uploads())
    }

    fn upload(&self, object: ColdObject) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(self.mover.client.upload_and_verify(self.file, object))
    }

    fn replace_by_skeleton(&self, object: ColdObject) -> BoxFuture<'_, Result<bool, ColdError>> {
        let (shard, file) = (Arc::clone(self.shard), self.file.clone());
        let swapped = run_blocking(move || shard.replace_file_by_skeleton(&file, &object));
        Box::pin(async { swapped.await? })
    }
}
