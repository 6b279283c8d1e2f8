//! This node's shard replicas: writes, reads, catch-up and consistency checks.
//!
//! Reading order: [`start`], [`mod@write`] (the leader's side), [`route`] (routing to any shard), [`leader`] (other leader
//! operations), [`catch_up`] (snapshot transfer), [`compare`], [`contents`] and [`quarantine`] (consistency), [`corruption`],
//! [`file_repair`], [`status`], [`tsdb_status`], [`ready`], [`restarts`], [`placement`] and [`placement_report`].

use std::collections::BTreeMap;
use std::sync::Arc;

use model::{Failure, ShardId};
use parking_lot::RwLock;
use storage::Shard;
use tokio::sync::{Semaphore, watch};

use crate::ReplicationError;
use crate::context::Context;
use crate::error::RETRY;
use crate::maintenance::disk_size::DiskSize;
use crate::maintenance::retention_report::UnaffectedDays;
use crate::shard::compare::DivergedReplicas;
use crate::shard::contents::Digests;
use crate::shard::quarantine::Quarantine;
use crate::shard::ready::LaggingReplicas;
use crate::shard::restarts::Restarts;
use crate::shard::route::Router;
use crate::shard::status::Connectivity;
use crate::shard::write::{PendingBytes, ShardHandle};
use corruption::CorruptReplicas;

pub(crate) mod admission;
pub(crate) mod catch_up;
pub(crate) mod compare;
pub(crate) mod contents;
pub(crate) mod corruption;
pub(crate) mod file_repair;
mod late_admission;
pub(crate) mod leader;
pub(crate) mod placement;
pub(crate) mod placement_report;
pub(crate) mod quarantine;
pub(crate) mod ready;
pub(crate) mod restarts;
pub(crate) mod route;
#[cfg(test)]
mod route_test;
pub(crate) mod start;
pub(crate) mod status;
pub(crate) mod tsdb_status;
pub(crate) mod write;

/// Groups that replay at the same time, at least.
const REPLAYS: usize = 3;

/// How far starting is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Groups of this node.
    pub groups: usize,
    /// Those that lead, or have caught up with their leader.
    pub ready: usize,
    /// Log entries still to be replayed in groups that have started.
    pub entries_left: u64,
    /// Groups that cannot start, and why.
    pub failed: Vec<(String, String)>,
    /// What the node waits for before it belongs to a cluster; empty once it does.
    pub waits_for: String,
}

impl Progress {
    /// Whether everything is ready.
    pub(crate) fn is_ready(&self) -> bool {
        self.waits_for.is_empty() && self.ready == self.groups
    }
}

/// What is left to do, as people are told.
impl std::fmt::Display for Progress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if !self.waits_for.is_empty() {
            return f.write_str(&self.waits_for);
        }
        let Self { groups, ready, entries_left, .. } = self;
        write!(
            f,
            "starting: {ready} of {groups} replicas are ready, {entries_left} log entries are left to replay"
        )?;
        self.failed.iter().try_for_each(|(group, reason)| write!(f, "; {group} cannot start: {reason}"))
    }
}

/// A shard on this node.
#[derive(Clone)]
pub(crate) enum ShardState {
    /// Replaying, catching up, or waiting for its turn to.
    Starting,
    /// It takes reads and writes.
    Ready(Arc<ShardHandle>),
    /// It cannot start.
    Failed(String),
}

/// This node's replicas of shards.
pub(crate) struct LocalShards {
    pub(crate) context: Arc<Context>,
    pub(crate) shards: RwLock<BTreeMap<ShardId, ShardState>>,
    /// Wakes those who wait for the node's groups.
    pub(crate) changed: watch::Sender<u64>,
    /// Shards that replay at the same time.
    turns: Semaphore,
    pub(crate) waiting: Arc<PendingBytes>,
    pub(crate) router: Router,
    pub(crate) behind: LaggingReplicas,
    pub(crate) differing: DivergedReplicas,
    pub(crate) digests: Digests,
    pub(crate) damages: CorruptReplicas,
    pub(crate) quarantine: Quarantine,
    pub(crate) connectivity: Connectivity,
    pub(crate) restarts: Restarts,
    pub(crate) rejected_replacement: placement_report::RejectedReplacement,
    pub(crate) disk_size: DiskSize,
    pub(crate) unaffected_days: UnaffectedDays,
    pub(crate) admission: std::sync::OnceLock<Arc<dyn admission::SeriesAdmission>>,
    rejected_series: parking_lot::Mutex<late_admission::RejectedSeriesLog>,
}

impl LocalShards {
    /// None of them runs yet.
    pub(crate) fn new(context: &Arc<Context>) -> Result<Arc<Self>, ReplicationError> {
        let metrics = &context.metrics;
        let quarantine = Quarantine::open(context.folder.dir().join("quarantine"))?;
        metrics.quarantined.set(quarantine.len() as i64);
        Ok(Arc::new(Self {
            context: Arc::clone(context),
            shards: RwLock::default(),
            changed: watch::channel(0).0,
            turns: Semaphore::new(REPLAYS.max(2 * context.config.apply_threads)),
            waiting: PendingBytes::new(context.config.max_waiting_bytes, Arc::clone(metrics)),
            router: Router::default(),
            behind: LaggingReplicas::default(),
            differing: DivergedReplicas::default(),
            digests: Digests::default(),
            damages: CorruptReplicas::default(),
            quarantine,
            connectivity: Connectivity::default(),
            restarts: Restarts::default(),
            rejected_replacement: placement_report::RejectedReplacement::default(),
            disk_size: DiskSize::default(),
            unaffected_days: UnaffectedDays::default(),
            admission: std::sync::OnceLock::new(),
            rejected_series: parking_lot::Mutex::default(),
        }))
    }

    pub(crate) fn set(&self, shard: ShardId, state: ShardState) {
        self.shards.write().insert(shard, state);
        self.note_change();
    }

    /// Wakes those who wait for the node's groups.
    pub(crate) fn note_change(&self) {
        let progress = self.progress();
        self.context.metrics.ready_groups.set(i64::try_from(progress.ready).unwrap_or(i64::MAX));
        self.changed.send_modify(|n| *n += 1);
    }

    pub(crate) fn progress(&self) -> Progress {
        let shards = self.shards.read();
        let mut progress = Progress {
            groups: shards.len() + 1,
            waits_for: self.context.waits_for.lock().clone(),
            ..Progress::default()
        };
        if let Some(reason) = self.context.failure() {
            progress.failed.push(("storage of this node".to_owned(), reason));
            return progress;
        }
        if let Some(reason) = self.context.membership_failure.lock().clone() {
            progress.failed.push(("meta group".to_owned(), reason));
        }
        if let Some(meta) = self.context.meta.load().as_ref() {
            match meta.broken() {
                Some(reason) => progress.failed.push(("meta group".to_owned(), reason)),
                None => progress.ready += usize::from(self.context.is_caught_up(meta)),
            }
        }
        for (id, local) in &*shards {
            match local {
                ShardState::Starting => {}
                ShardState::Ready(handle) => match handle.group.broken() {
                    Some(reason) => progress.failed.push((format!("shard {id}"), reason)),
                    None => {
                        progress.ready += usize::from(self.context.is_caught_up(&handle.group));
                        progress.entries_left += handle.group.replay_left();
                    }
                },
                ShardState::Failed(reason) => progress.failed.push((format!("shard {id}"), reason.clone())),
            }
        }
        progress
    }

    /// The shard, waiting a bounded time while it starts.
    pub(crate) async fn ready(&self, shard: ShardId) -> Result<Arc<ShardHandle>, Failure> {
        let look = || match self.shards.read().get(&shard) {
            None if self.context.cluster.load().is_none() => None,
            None => {
                Some(Err(Failure::new(model::Code::WrongOwner, format!("shard {shard} is not on this node"))))
            }
            Some(ShardState::Ready(handle)) => Some(Ok(Arc::clone(handle))),
            Some(ShardState::Failed(reason)) => Some(Err(Failure::new(
                model::Code::Unavailable,
                format!("shard {shard} is not available: {reason}"),
            ))),
            Some(ShardState::Starting) => None,
        };
        if let Some(found) = look() {
            return found;
        }
        let mut changed = self.changed.subscribe();
        let wait = async {
            loop {
                if let Some(found) = look() {
                    return found;
                }
                if changed.changed().await.is_err() {
                    return Err(Failure::unavailable("the node is stopping", RETRY));
                }
            }
        };
        let late = || {
            let reason = match &*self.context.waits_for.lock() {
                waits if waits.is_empty() => format!("shard {shard} is still catching up"),
                waits => format!("this node does not belong to a cluster yet: {waits}"),
            };
            Err(Failure::unavailable(reason, RETRY))
        };
        tokio::time::timeout(self.context.config.leader_wait, wait).await.unwrap_or_else(|_| late())
    }

    /// The shards that are ready.
    pub(crate) fn ready_shards(&self) -> Vec<(ShardId, Arc<ShardHandle>)> {
        let shards = self.shards.read();
        let ready = shards.iter().filter_map(|(id, local)| match local {
            ShardState::Ready(handle) => Some((*id, Arc::clone(handle))),
            ShardState::Starting | ShardState::Failed(_) => None,
        });
        ready.collect()
    }

    /// This node's replica of the shard, if it is ready.
    pub(crate) fn ready_replica(&self, shard: ShardId) -> Option<Arc<ShardHandle>> {
        match self.shards.read().get(&shard) {
            Some(ShardState::Ready(handle)) if !self.quarantine.contains(handle.group.id.0) => {
                Some(Arc::clone(handle))
            }
            _ => None,
        }
    }

    /// Flushes everything with one flush of the database.
    pub(crate) fn flush_all(&self) -> Result<(), Failure> {
        let shards: Vec<Arc<Shard>> =
            self.ready_shards().into_iter().map(|(_, h)| Arc::clone(&h.shard)).collect();
        self.context.store.flush(&shards).map_err(|error| self.context.explain(error.into()))
    }
}
