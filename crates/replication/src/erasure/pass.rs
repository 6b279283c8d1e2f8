//! One node's pass over its files, which the background thread advances in each round.
//!
//! The stages go from the samples to their traces: the replicas drop them, then the WAL segments
//! with their entries are deleted, and then the database's files are rewritten. A restart, or a
//! replica that arrives from another node, begins the pass again. Later deletions do not.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use model::size::format_byte_size;
use model::time::format_duration;
use model::{Failure, ShardId};
use storage::Shard;

use super::keys;
use crate::context::Context;
use crate::error::RETRY_AFTER;
use crate::maintenance::{CLEANUP_INTERVAL, EVICT_LIMIT};
use crate::shard::LocalShards;

/// After work that rewrites files, the pass rests this many times as long, up to
/// [`CLEANUP_INTERVAL`]. Frequent deletions and lasting errors then take little of the disk's time.
const REST_FACTOR: u32 = 9;

/// What a pass is valid for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Scope {
    pub(super) id: u64,
    /// Changes whenever the node may have received another node's data.
    pub(super) replicas: (u64, u64),
}

/// The latest outcome of a node's pass.
#[derive(Clone, Debug)]
pub(crate) struct Report {
    pub(super) scope: Scope,
    /// `None` once the pass has ended.
    pub(super) waits_for: Option<String>,
}

#[derive(Debug, Default)]
enum Stage {
    #[default]
    Flush,
    Purge,
    Replicas,
    /// The segments up to this one have to go.
    Wal(u64),
    Database,
    /// These files of the database have to go.
    Readers(Vec<PathBuf>),
    Done,
}

#[derive(Debug, Default)]
pub(crate) struct Pass {
    scope: Option<Scope>,
    stage: Stage,
    /// The series that have to leave the memory of each replica that is not done yet.
    series: BTreeMap<ShardId, BTreeSet<u64>>,
    rests_until: Duration,
    /// Why the work before the rest has failed.
    last_error: Option<String>,
}

fn waiting(reason: impl Into<String>) -> Failure {
    Failure::unavailable(reason, RETRY_AFTER)
}

/// Returns the scope of the pass that the nodes have to make, if there is one.
fn find_scope(local: &LocalShards) -> Result<Option<Scope>, Failure> {
    let Some(request) = keys::read_pass(&local.context)? else {
        return Ok(None);
    };
    let replicas = local.placement_and_installs_if_replicas_are_ready()?;
    Ok(Some(Scope {
        id: request.id,
        replicas,
    }))
}

impl Pass {
    /// Does what is possible now. `is_idle` tells that the shards have no other background work.
    /// Blocks, also between its waits.
    pub(crate) async fn advance(&mut self, local: &Arc<LocalShards>, is_idle: bool) {
        let context = &local.context;
        let scope = match find_scope(local) {
            Ok(Some(scope)) => scope,
            Ok(None) => return,
            Err(error) => return tracing::debug!(%error, "an erasure waits"),
        };
        if self.scope.replace(scope) != Some(scope) {
            self.stage = Stage::Flush;
        }

        let report = |waits_for| *context.erasure.lock() = Some(Report { scope, waits_for });
        let outcome = async {
            // Followers need these entries even if this node's own pass has ended.
            propose_entries_of_leaders(local).await?;
            while !matches!(self.stage, Stage::Done) {
                // A shutdown waits for this thread, and most stages never await.
                if context.stopping.load(Ordering::Relaxed) {
                    return Err(waiting("it is stopping"));
                }
                report(Some(self.stage.describe().to_owned()));
                self.stage = self.run_stage(local, is_idle).await?;
            }
            Ok::<_, Failure>(())
        };
        report(outcome.await.err().map(|failure| failure.message));
    }

    /// Returns the next stage, or what this one waits for.
    async fn run_stage(
        &mut self,
        local: &Arc<LocalShards>,
        is_idle: bool,
    ) -> Result<Stage, Failure> {
        let context = &local.context;
        match &self.stage {
            Stage::Flush => {
                local.wait_for_acknowledged_entries().await?;
                local.flush_all_shards()?;
                let shards = local.ready_shards().into_iter();
                self.series = BTreeMap::from_iter(
                    shards.map(|(id, it)| (id, it.shard.series_with_deleted_value())),
                );
                // The next round's background work now finds the day files, and rewrites them in small steps.
                self.stage = Stage::Purge;
                Err(waiting(self.stage.describe()))
            }
            Stage::Purge if !is_idle => Err(waiting(self.stage.describe())),
            Stage::Purge => {
                self.run_after_rest(context, || local.purge_deleted_samples())?;
                Ok(Stage::Replicas)
            }
            Stage::Replicas => {
                erase_from_replicas(local, &mut self.series)?;
                Ok(Stage::Wal(*context.log.segment_numbers().end()))
            }
            Stage::Wal(last) => delete_wal_segments(local, *last)
                .await
                .map(|()| Stage::Database),
            Stage::Database => {
                let (needed, usable) = (
                    context.store.bytes_to_rewrite_database(),
                    context.disk_guard.usable_bytes(),
                );
                if needed > usable {
                    return Err(waiting(format!(
                        "rewriting its database needs {} above --storage.min-free, and {} are free",
                        format_byte_size(needed),
                        format_byte_size(usable)
                    )));
                }
                self.run_after_rest(context, || Ok(context.store.rewrite_database()?))?;
                Ok(Stage::Readers(
                    context.store.list_replaced_database_files()?,
                ))
            }
            Stage::Readers(paths) => {
                let replaced = context.store.list_replaced_database_files()?;
                if paths.iter().any(|path| replaced.contains(path)) {
                    return Err(waiting(self.stage.describe()));
                }
                tracing::info!("erased the deleted samples from this node");
                Ok(Stage::Done)
            }
            Stage::Done => Ok(Stage::Done),
        }
    }

    fn run_after_rest(
        &mut self,
        context: &Context,
        work: impl FnOnce() -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let started = context.clock.monotonic_time();
        if started < self.rests_until {
            let seconds = (self.rests_until - started).as_secs().cast_signed() + 1;
            let rest = format!("it continues in {}", format_duration(seconds * 1000));
            return Err(waiting(match &self.last_error {
                Some(error) => format!("{error}; {rest}"),
                None => format!("it has rewritten files recently; {rest}"),
            }));
        }
        let outcome = work();
        let now = context.clock.monotonic_time();
        self.rests_until = now + (now.saturating_sub(started) * REST_FACTOR).min(CLEANUP_INTERVAL);
        self.last_error = outcome.as_ref().err().map(|it| it.message.clone());
        outcome
    }
}

impl Stage {
    fn describe(&self) -> &'static str {
        match self {
            Self::Flush | Self::Purge => "it is rewriting its day files and pages",
            Self::Replicas => "it is removing the deleted series",
            Self::Wal(_) => "it is deleting its WAL segments",
            Self::Database => "it is rewriting its database",
            Self::Readers(_) => "a query, backup or transfer still reads old files of its database",
            Self::Done => "it is done",
        }
    }
}

async fn propose_entries_of_leaders(local: &LocalShards) -> Result<(), Failure> {
    for (_, handle) in local.ready_shards() {
        if let Some(term) = handle.group.leader_term() {
            for build in [
                Shard::build_evict_deleted_series_entry,
                Shard::build_release_deleted_series_entry,
            ] {
                let entry = build(&handle.shard, EVICT_LIMIT, local.context.clock.now_ms());
                if !entry.is_empty() {
                    handle.propose_maintenance_entry(term, entry).await?;
                }
            }
        }
    }
    Ok(())
}

/// Removes what the purge has left in the replicas, and what is cached or staged for them.
fn erase_from_replicas(
    local: &LocalShards,
    remaining: &mut BTreeMap<ShardId, BTreeSet<u64>>,
) -> Result<(), Failure> {
    let context = &local.context;
    let placed = Vec::from_iter(
        context
            .cluster_state()?
            .replicas_on(context.node)
            .into_iter()
            .map(|it| (it.0, it.1)),
    );
    if let Some((shard, _)) =
        (context.store.list_open_replicas().iter()).find(|it| !placed.contains(it))
    {
        return Err(waiting(format!(
            "it has yet to delete a former replica of shard {shard}"
        )));
    }

    let mut files = 0;
    for (id, handle) in local.ready_shards() {
        let Some(series) = remaining.get_mut(&id) else {
            continue;
        };
        handle.shard.erase_series_from_head(series)?;
        let held = handle.shard.erase_replaced_day_files()?;
        files += held;
        if series.is_empty() && held == 0 {
            remaining.remove(&id);
        }
        // An abandoned transfer is kept only to speed up the next one.
        if let Ok(_no_transfer) = handle.group.catch_up_lock().try_lock() {
            let dir = context.data_dir.incoming_snapshot_dir(handle.group.id.0);
            match std::fs::remove_dir_all(&dir) {
                Err(error) if error.kind() != ErrorKind::NotFound => {
                    return Err(Failure::internal(format!(
                        "failed to remove {}: {error}",
                        dir.display()
                    )));
                }
                _ => {}
            }
        }
    }
    let series: usize = remaining.values().map(BTreeSet::len).sum();
    if series > 0 {
        return Err(waiting(format!(
            "{series} deleted series are leaving its memory, which takes about a minute"
        )));
    }
    if files > 0 {
        return Err(waiting(format!(
            "a query, backup or transfer still reads {files} replaced day files"
        )));
    }
    if let Some(shard) = remaining.keys().next() {
        return Err(waiting(format!(
            "its replica of shard {shard} is not ready"
        )));
    }
    context.store.erase_unused_cold_cache();
    Ok(())
}

async fn delete_wal_segments(local: &LocalShards, last: u64) -> Result<(), Failure> {
    let context = &local.context;
    let segments = context.log.segment_numbers();
    if *segments.start() > last {
        return Ok(());
    }
    if *segments.end() == last {
        context.log.request_new_segment();
    }
    local.flush_all_shards()?;
    let groups = Vec::from_iter(context.groups.read().values().cloned());
    for group in groups {
        // A leader keeps what a member lacks, and the erasure has to wait for that member anyway.
        group
            .purge_log_to_durable_index(group.leader_term().is_none())
            .await?;
    }
    Err(waiting(
        "it is deleting its old WAL segments, which a lagging replica or a full disk delays",
    ))
}
