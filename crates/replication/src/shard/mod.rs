//! This node's shard replicas: writes, reads, catch-up and consistency checks.
//!
//! Reading order: [`start`], [`mod@write`] and [`batch_timer`] (the leader's side), [`route`]
//! (routing to any shard), [`leader`] (other leader operations), [`catch_up`] (snapshot transfer),
//! [`state_comparison`], [`day_digests`] and [`quarantine`] (consistency), [`corruption`],
//! [`file_repair`], [`status`], [`tsdb_status`], [`readiness`], [`restarts`], [`placement`] and
//! [`placement_report`].

use std::collections::BTreeMap;
use std::sync::Arc;

use model::{Failure, ShardId};
use parking_lot::RwLock;
use storage::Shard;
use tokio::sync::{Semaphore, watch};

use crate::ReplicationError;
use crate::context::Context;
use crate::error::RETRY_AFTER;
use crate::maintenance::disk_size::DiskSize;
use crate::maintenance::retention_report::UnaffectedDays;
use crate::raft::term_check::TermChecks;
use crate::shard::batch_timer::BatchTimer;
use crate::shard::day_digests::Digests;
use crate::shard::quarantine::Quarantine;
use crate::shard::readiness::LaggingReplicas;
use crate::shard::restarts::Restarts;
use crate::shard::route::Router;
use crate::shard::state_comparison::DivergedReplicas;
use crate::shard::status::Connectivity;
use crate::shard::write::{PendingBytes, ShardHandle};
use corruption::CorruptReplicas;

pub(crate) mod admission;
pub(crate) mod batch_timer;
pub(crate) mod catch_up;
pub(crate) mod corruption;
pub(crate) mod day_digests;
pub(crate) mod file_repair;
mod late_admission;
pub(crate) mod leader;
pub(crate) mod placement;
pub(crate) mod placement_report;
pub(crate) mod quarantine;
pub(crate) mod readiness;
pub(crate) mod restarts;
pub(crate) mod route;
#[cfg(test)]
mod route_test;
pub(crate) mod start;
pub(crate) mod state_comparison;
pub(crate) mod status;
pub(crate) mod tsdb_status;
pub(crate) mod write;

/// The minimum value of the limit on how many shards replay their logs concurrently.
const MIN_CONCURRENT_REPLAYS: usize = 3;

/// The startup progress of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// The number of Raft groups on this node.
    pub groups: usize,
    /// The number of groups whose local replica leads or has caught up with its leader.
    pub ready: usize,
    /// The number of log entries that remain to be replayed in the groups that have started.
    pub entries_left: u64,
    /// The name and the error of each group that cannot start.
    pub failed: Vec<(String, String)>,
    /// The reason why the node is not a cluster member yet; empty once it is.
    pub waiting_reason: String,
}

impl Progress {
    /// Whether the node is a cluster member and all its groups are ready.
    pub(crate) fn is_ready(&self) -> bool {
        self.waiting_reason.is_empty() && self.ready == self.groups
    }
}

/// Describes the remaining startup work for operators.
impl std::fmt::Display for Progress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if !self.waiting_reason.is_empty() {
            return f.write_str(&self.waiting_reason);
        }

        let Self {
            groups,
            ready,
            entries_left,
            ..
        } = self;
        write!(
            f,
            "starting: {ready} of {groups} replicas are ready, {entries_left} log entries are left to replay"
        )?;
        self.failed
            .iter()
            .try_for_each(|(group, reason)| write!(f, "; {group} cannot start: {reason}"))
    }
}

/// The state of a shard's replica on this node.
#[derive(Clone)]
pub(crate) enum ShardState {
    /// The replica is replaying its log, catching up, or waiting for a replay permit.
    Starting,
    /// The replica serves reads and writes.
    Ready(Arc<ShardHandle>),
    /// The replica cannot serve, for the given reason.
    Failed(String),
}

/// This node's replicas of shards.
pub(crate) struct LocalShards {
    pub(crate) context: Arc<Context>,
    pub(crate) shards: RwLock<BTreeMap<ShardId, ShardState>>,
    /// Notifies waiters when the state of one of the node's groups changes.
    pub(crate) changed: watch::Sender<u64>,
    /// Limits how many shards replay their logs concurrently.
    replay_permits: Semaphore,
    pub(crate) pending_bytes: Arc<PendingBytes>,
    batch_timer: BatchTimer,
    term_checks: Arc<TermChecks>,
    pub(crate) router: Router,
    pub(crate) lagging: LaggingReplicas,
    pub(crate) diverged: DivergedReplicas,
    pub(crate) digests: Digests,
    pub(crate) corrupt: CorruptReplicas,
    pub(crate) quarantine: Quarantine,
    pub(crate) connectivity: Connectivity,
    pub(crate) restarts: Restarts,
    pub(crate) rejected_replacement: placement_report::RejectedReplacement,
    pub(crate) capacity: crate::capacity::CapacityCache,
    pub(crate) disk_size: DiskSize,
    pub(crate) split_report: parking_lot::Mutex<crate::messages::status::SplitReport>,
    pub(crate) unaffected_days: UnaffectedDays,
    pub(crate) admission: std::sync::OnceLock<Arc<dyn admission::SeriesAdmission>>,
    rejected_series: parking_lot::Mutex<late_admission::RejectedSeriesLog>,
}

impl LocalShards {
    /// Creates the set of local shards with no replica running yet, and loads the quarantine
    /// records from disk.
    pub(crate) fn new(context: &Arc<Context>) -> Result<Arc<Self>, ReplicationError> {
        let metrics = &context.metrics;
        let quarantine = Quarantine::open(context.data_dir.dir().join("quarantine"))?;
        metrics.quarantined.set(quarantine.len() as i64);

        Ok(Arc::new(Self {
            context: Arc::clone(context),
            shards: RwLock::default(),
            changed: watch::channel(0).0,
            replay_permits: Semaphore::new(
                MIN_CONCURRENT_REPLAYS.max(2 * context.config.apply_threads),
            ),
            pending_bytes: PendingBytes::new(context.config.max_waiting_bytes, Arc::clone(metrics)),
            batch_timer: BatchTimer::new(context.config.linger, &*context.clock),
            term_checks: TermChecks::new(&context.raft),
            router: Router::default(),
            lagging: LaggingReplicas::default(),
            diverged: DivergedReplicas::default(),
            digests: Digests::default(),
            corrupt: CorruptReplicas::default(),
            quarantine,
            connectivity: Connectivity::default(),
            restarts: Restarts::default(),
            rejected_replacement: placement_report::RejectedReplacement::default(),
            capacity: crate::capacity::CapacityCache::default(),
            disk_size: DiskSize::default(),
            split_report: parking_lot::Mutex::default(),
            unaffected_days: UnaffectedDays::default(),
            admission: std::sync::OnceLock::new(),
            rejected_series: parking_lot::Mutex::default(),
        }))
    }

    pub(crate) fn set_shard_state(&self, shard: ShardId, state: ShardState) {
        self.shards.write().insert(shard, state);
        self.notify_group_state_change();
    }

    /// Updates the metric of ready groups and notifies the tasks that wait for a group's state to
    /// change.
    pub(crate) fn notify_group_state_change(&self) {
        let progress = self.startup_progress();
        self.context
            .metrics
            .ready_groups
            .set(i64::try_from(progress.ready).unwrap_or(i64::MAX));
        self.changed.send_modify(|n| *n += 1);
    }

    pub(crate) fn startup_progress(&self) -> Progress {
        let shards = self.shards.read();
        let mut progress = Progress {
            groups: shards.len() + 1,
            waiting_reason: self.context.waiting_reason.lock().clone(),
            ..Progress::default()
        };

        if let Some(reason) = self.context.fatal_storage_error() {
            progress
                .failed
                .push(("storage of this node".to_owned(), reason));
            return progress;
        }

        if let Some(reason) = self.context.membership_failure.lock().clone() {
            progress.failed.push(("meta group".to_owned(), reason));
        }
        if let Some(meta) = self.context.meta.load().as_ref() {
            match meta.fatal_error() {
                Some(reason) => progress.failed.push(("meta group".to_owned(), reason)),
                None => progress.ready += usize::from(self.context.is_caught_up(meta)),
            }
        }

        for (id, state) in &*shards {
            match state {
                ShardState::Starting => {}
                ShardState::Ready(handle) => match handle.group.fatal_error() {
                    Some(reason) => progress.failed.push((format!("shard {id}"), reason)),
                    None => {
                        progress.ready += usize::from(self.context.is_caught_up(&handle.group));
                        progress.entries_left += handle.group.unapplied_entry_count();
                    }
                },
                ShardState::Failed(reason) => progress
                    .failed
                    .push((format!("shard {id}"), reason.clone())),
            }
        }
        progress
    }

    /// Returns the handle of the shard's local replica, waiting up to `leader_wait` while it
    /// starts.
    pub(crate) async fn wait_for_replica(
        &self,
        shard: ShardId,
    ) -> Result<Arc<ShardHandle>, Failure> {
        let try_get = || match self.shards.read().get(&shard) {
            None if self.context.cluster.load().is_none() => None,
            None => Some(Err(Failure::new(
                model::Code::WrongOwner,
                format!("shard {shard} is not on this node"),
            ))),
            Some(ShardState::Ready(handle)) => Some(Ok(Arc::clone(handle))),
            Some(ShardState::Failed(reason)) => Some(Err(Failure::new(
                model::Code::Unavailable,
                format!("shard {shard} is not available: {reason}"),
            ))),
            Some(ShardState::Starting) => None,
        };
        if let Some(result) = try_get() {
            return result;
        }

        let mut changed = self.changed.subscribe();
        let wait = async {
            loop {
                if let Some(result) = try_get() {
                    return result;
                }
                if changed.changed().await.is_err() {
                    return Err(Failure::unavailable("the node is stopping", RETRY_AFTER));
                }
            }
        };

        let timed_out = || {
            let reason = match &*self.context.waiting_reason.lock() {
                waiting_reason if waiting_reason.is_empty() => {
                    format!("shard {shard} is still catching up")
                }
                waiting_reason => {
                    format!("this node does not belong to a cluster yet: {waiting_reason}")
                }
            };
            Err(Failure::unavailable(reason, RETRY_AFTER))
        };
        tokio::time::timeout(self.context.config.leader_wait, wait)
            .await
            .unwrap_or_else(|_| timed_out())
    }

    /// Returns the handles of all local replicas that are ready, except those of a frozen shard,
    /// whose data its children have too.
    pub(crate) fn ready_shards(&self) -> Vec<(ShardId, Arc<ShardHandle>)> {
        let shards = self.shards.read();
        let ready = shards.iter().filter_map(|(id, state)| match state {
            ShardState::Ready(handle) if handle.shard.split_index().is_none() => {
                Some((*id, Arc::clone(handle)))
            }
            _ => None,
        });
        ready.collect()
    }

    /// Returns this node's replica of the shard, if it is ready and not quarantined.
    pub(crate) fn ready_replica(&self, shard: ShardId) -> Option<Arc<ShardHandle>> {
        match self.shards.read().get(&shard) {
            Some(ShardState::Ready(handle)) if !self.quarantine.contains(handle.group.id.0) => {
                Some(Arc::clone(handle))
            }
            _ => None,
        }
    }

    /// Flushes the ready shards, and rewrites their files without the deleted samples. Blocks.
    pub(crate) fn purge_deleted_samples(&self) -> Result<(), Failure> {
        self.flush_all_shards()?;
        let mut cold_files = 0;
        for (id, handle) in self.ready_shards() {
            let outcome = handle
                .shard
                .purge_deleted_samples()
                .map_err(|error| self.context.replace_with_fatal_storage_error(error.into()))?;
            if outcome.skipped_pages > 0 {
                let message = format!(
                    "shard {id}: {} pages may still hold deleted samples",
                    outcome.skipped_pages
                );
                return Err(Failure::internal(message));
            }
            cold_files += outcome.cold_files;
        }
        if cold_files > 0 {
            let message = format!(
                "{cold_files} day files in cold storage or in a backup that is being restored still hold deleted samples, and are being rewritten; isobar cluster status shows what delays that"
            );
            return Err(Failure::unavailable(message, RETRY_AFTER * 10));
        }
        Ok(())
    }

    /// Flushes all ready shards with a single flush of the database.
    pub(crate) fn flush_all_shards(&self) -> Result<(), Failure> {
        let shards: Vec<Arc<Shard>> = self
            .ready_shards()
            .into_iter()
            .map(|(_, h)| Arc::clone(&h.shard))
            .collect();
        self.context
            .store
            .flush(&shards)
            .map_err(|error| self.context.replace_with_fatal_storage_error(error.into()))
    }
}
