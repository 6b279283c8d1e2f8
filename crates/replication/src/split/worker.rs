//! The steps of a split that each of the parent's nodes takes: prepare, freeze and build.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use model::{Backoff, Failure, ReplicaId, ShardId};
use storage::Shard;

use super::child::{build_children, is_unbuilt};
use crate::context::Context;
use crate::error::RETRY_AFTER;
use crate::meta::Cluster;
use crate::meta::split::Split;
use crate::raft::group::Group;
use crate::raft::target::Target;
use crate::shard::LocalShards;
use crate::shard::placement::{local_disk_space, measure_local_replica_sizes};

const IDLE_INTERVAL: Duration = Duration::from_millis(500);
/// The delay between two steps of a preparation, and between two checks while writes are waiting.
const BUSY_INTERVAL: Duration = Duration::from_millis(10);
/// The size of the pages that one step of a preparation copies.
const STEP_BYTES: u64 = 16 << 20;
/// How often the parent's leader tries to start a child's first election, while the other replicas
/// are being built. The election timers take over afterwards.
const CAMPAIGN_ATTEMPTS: usize = 1000;

/// The shortest and longest time for which a node declines splits after it has failed to prepare one.
/// Each attempt pauses the maintenance of all replicas until it is cancelled.
const FAILURE_BACKOFF: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(1800));

#[derive(Clone, Copy)]
enum PreparationFailure {
    /// The preparation of the current split has failed, and has not completed since.
    Current,
    /// That split was abandoned, and the next may begin at this monotonic time.
    BackoffUntil(Duration),
}

struct Worker {
    local: Arc<LocalShards>,
    /// The split for which maintenance may be paused, and the parent's replica.
    prepared: Option<(Split, Arc<Shard>)>,
    /// Whether copies may be left from an abandoned split, as after a restart.
    may_have_leftovers: bool,
    failure: Option<PreparationFailure>,
    backoff: Backoff,
}

pub(super) async fn run_local_split_steps(local: Arc<LocalShards>) {
    let mut changed = local.changed.subscribe();
    let mut worker = Worker {
        local: Arc::clone(&local),
        prepared: None,
        may_have_leftovers: true,
        failure: None,
        backoff: Backoff::new(FAILURE_BACKOFF.0, FAILURE_BACKOFF.1),
    };
    while !local.context.stopping.load(Ordering::Relaxed) {
        let step = worker.take_next_step().await;
        local.split_report.lock().has_failed = worker.declines_splits();
        match step {
            Ok(delay) => tokio::select! {
                biased;
                _ = changed.changed() => {}
                () = tokio::time::sleep(delay) => {}
            },
            Err(failure) => {
                tracing::error!(error = %failure, "failed to split a shard on this node; retrying");
                local.split_report.lock().prepared = None;
                tokio::time::sleep(RETRY_AFTER).await;
            }
        }
    }
}

impl Worker {
    /// Returns the time until the next step.
    async fn take_next_step(&mut self) -> Result<Duration, Failure> {
        let context = Arc::clone(&self.local.context);
        let Some(cluster) = context.cluster.load_full() else {
            return Ok(IDLE_INTERVAL);
        };
        self.discard_abandoned_preparation(&cluster).await?;
        let has_room = self.report_missing_space(&cluster).await?;

        let Some(split) = &cluster.split else {
            return Ok(IDLE_INTERVAL);
        };
        let Some((group, parent)) = self.healthy_replica(split.parent) else {
            return Ok(IDLE_INTERVAL);
        };
        if !has_room {
            return Ok(IDLE_INTERVAL);
        }
        if !split.is_committed() {
            return self.prepare(split, parent).await;
        }
        if parent.split_index().is_none() {
            self.freeze_if_leader(&group, &parent).await?;
            return Ok(BUSY_INTERVAL);
        }
        if let Some(replicas) = split.replicas_to_build(&cluster, context.node)
            && is_unbuilt(
                &context.store,
                &context.log,
                split.children[0].id,
                replicas[0],
            )
        {
            self.build(split, parent, replicas).await?;
            if group.leader_term().is_some() {
                for replica in replicas {
                    (context.raft.data_runtime).spawn(campaign(Arc::clone(&context), replica));
                }
            }
        }
        Ok(IDLE_INTERVAL)
    }

    fn declines_splits(&self) -> bool {
        self.failure.is_some_and(|failure| match failure {
            PreparationFailure::Current => true,
            PreparationFailure::BackoffUntil(end) => {
                self.local.context.clock.monotonic_time() < end
            }
        })
    }

    fn healthy_replica(&self, shard: ShardId) -> Option<(Arc<Group>, Arc<Shard>)> {
        let local = &self.local;
        let group = local.context.local_raft_group_of_shard(shard)?;
        let Target::Shard(replica) = group.state_machine().clone() else {
            return None;
        };
        let has_diverged =
            local.quarantine.contains(group.id.0) || local.diverged.contains(group.id.0);
        (!has_diverged).then_some((group, replica))
    }

    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Context) -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, Failure> {
        let context = Arc::clone(&self.local.context);
        let pool = &self.local.context.raft.pool;
        pool.run_blocking(move || work(&context)).await?
    }

    async fn discard_abandoned_preparation(&mut self, cluster: &Cluster) -> Result<(), Failure> {
        let current = cluster.split.clone();
        let is_current = |split: &Split| {
            current
                .as_ref()
                .is_some_and(|it| it.children == split.children)
        };
        if let Some((_, parent)) = self.prepared.take_if(|(split, _)| !is_current(split)) {
            self.local.split_report.lock().prepared = None;
            self.may_have_leftovers = true;
            if let Some(PreparationFailure::Current) = self.failure {
                let now = self.local.context.clock.monotonic_time();
                self.failure = Some(PreparationFailure::BackoffUntil(
                    now + self.backoff.advance(),
                ));
            }
            self.run_blocking(move |_| {
                parent.cancel_split_preparation();
                Ok(())
            })
            .await?;
        }
        if self.may_have_leftovers && cluster.split.is_none() {
            // A cancelled split had the two ids after the newest.
            let mut shards = (1..=cluster.map.newest_shard().0 + 2).map(ShardId);
            self.run_blocking(move |context| {
                Ok(shards.try_for_each(|shard| context.store.discard_prepared_child(shard))?)
            })
            .await?;
            self.may_have_leftovers = false;
        }
        Ok(())
    }

    /// Compares the free disk space and memory with the needs of the largest local shard, and returns
    /// whether both suffice. The parent stays in memory until its children serve.
    async fn report_missing_space(&self, cluster: &Cluster) -> Result<bool, Failure> {
        let context = &self.local.context;
        let (mut missing_bytes, mut missing_memory) = (0, 0);
        // A split can begin before the first report, so check until this node starts to prepare.
        if self.prepared.is_none()
            && cluster.committed_split().is_none()
            && cluster.wanted_shard_count() > cluster.map.key_ranges().len()
        {
            let (widest, mut shards) = (
                cluster.map.widest_splittable_shards(),
                self.local.ready_shards(),
            );
            shards.retain(|(id, _)| widest.contains(id));
            let needed = self.run_blocking(move |_| {
                Ok((shards.iter().map(|(_, it)| it.shard.estimate_split_bytes())).max())
            });
            if let Some((needed, disk)) = needed.await?.zip(local_disk_space(context)) {
                missing_bytes = needed.saturating_sub(disk.free);
            }

            let loads = measure_local_replica_sizes(context).await;
            let candidates = loads.iter().filter(|(id, ..)| widest.contains(id));
            if let Some((series, usage)) = candidates
                .map(|it| it.2)
                .max()
                .zip(context.memory.measure())
            {
                let needed = usage.share_of_replica(series, loads.iter().map(|it| it.2));
                missing_memory = (usage.used + needed).saturating_sub(usage.limit);
            }
        }
        let mut report = self.local.split_report.lock();
        (report.missing_bytes, report.missing_memory) = (missing_bytes, missing_memory);
        Ok(missing_bytes == 0 && missing_memory == 0)
    }

    async fn prepare(&mut self, split: &Split, parent: Arc<Shard>) -> Result<Duration, Failure> {
        self.prepared = Some((split.clone(), Arc::clone(&parent)));
        let children = split.children;
        let prepared = self.run_blocking(move |context| {
            context.disk_guard.check_writable()?;
            Ok(context
                .store
                .prepare_split(&parent, &children, STEP_BYTES)?)
        });
        let percent = prepared.await;
        match percent {
            Err(_) => self.failure = Some(PreparationFailure::Current),
            Ok(Some(100)) => {
                self.failure = None;
                self.backoff.reset();
            }
            Ok(_) => {}
        }
        let percent = percent?;
        self.local.split_report.lock().prepared = percent.map(|percent| (split.parent, percent));
        Ok(match percent {
            Some(..100) => BUSY_INTERVAL,
            _ => IDLE_INTERVAL,
        })
    }

    async fn freeze_if_leader(&self, group: &Group, parent: &Shard) -> Result<(), Failure> {
        // Writes are waiting, so followers must not defer the entry.
        group.lazy_commit.stop_deferring_next_commit();
        let Some((term, handle)) = (group.leader_term()).zip(self.local.ready_replica(parent.id()))
        else {
            return Ok(());
        };
        let entry = parent.build_split_entry(self.local.context.clock.now_ms());
        handle.propose_maintenance_entry(term, entry).await
    }

    async fn build(
        &mut self,
        split: &Split,
        parent: Arc<Shard>,
        replicas: [ReplicaId; 2],
    ) -> Result<(), Failure> {
        self.prepared = Some((split.clone(), Arc::clone(&parent)));
        let (clock, shard, split) = (&self.local.context.clock, split.parent.0, split.clone());
        let started = clock.monotonic_time();
        self.run_blocking(move |context| {
            Ok(build_children(&context.store, &parent, &split, replicas)?)
        })
        .await?;
        let seconds = clock.monotonic_time().saturating_sub(started).as_secs_f64();
        tracing::info!(shard, seconds, "built the children of a split shard");
        self.local.notify_group_state_change();
        Ok(())
    }
}

/// Starts the first election of a child without waiting for its timer.
async fn campaign(context: Arc<Context>, replica: ReplicaId) {
    for _ in 0..CAMPAIGN_ATTEMPTS {
        // The pre-vote fails until a quorum is running, and leaves the term as it is.
        if let Ok(group) = context.raft_group_for_replica(replica.0)
            && (group.current_term() > super::child::FIRST_TERM
                || group.raft().trigger().elect(true).await.is_err())
        {
            return;
        }
        tokio::time::sleep(BUSY_INTERVAL * 3).await;
    }
}
