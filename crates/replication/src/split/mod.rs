//! Shard splits. The parent retires, and two children with new ids replace it. One split runs at a
//! time, and every step follows from the meta state, so it continues whichever node stops.
//!
//! | step | by | effect |
//! |---|---|---|
//! | begin | the meta group's leader | records the parent and its children |
//! | prepare | each of the parent's nodes | copies the stored data while writes continue |
//! | commit | the meta group's leader | replaces the parent in the map. Until then it can cancel |
//! | freeze | the parent's leader | logs the entry after which the parent serves nothing |
//! | build | each of the parent's nodes | stores and starts its replicas of the children |
//! | finish | the meta group's leader | removes the parent once both children have a quorum |
//!
//! **At most one group accepts a key**, because a child exists only where its parent is frozen. A
//! router with the old map writes to the parent until then, and the children inherit that. One with
//! the new map waits for them. Neither needs a further change of the meta state.
//!
//! [`phase`] decides the next step, [`schedule`] runs those of the meta group's leader, [`worker`]
//! those of each node, and [`child`] gives a child its Raft state. `storage` divides the data.

mod child;
mod phase;
mod schedule;
mod worker;

use std::sync::Arc;

use model::{Epoch, Failure, LogIndex};

use crate::error::RETRY_AFTER;
use crate::messages::status::SplitReport;
use crate::meta::{self, Cluster};
use crate::raft::command::Command;
use crate::shard::LocalShards;

pub(crate) use child::{
    begin_log_of_built_replica, freeze_and_build_children, is_unbuilt, wait_until_replica_is_built,
};
pub(crate) use phase::describe_splits;

/// The number of series from which a target that dominates its shard is reported.
const GIANT_TARGET_SERIES: usize = 100_000;

/// Spawns this node's tasks for splits, which run until it stops.
pub(crate) fn spawn_split_tasks(local: &Arc<LocalShards>) {
    let runtime = &local.context.raft.data_runtime;
    runtime.spawn(schedule::schedule_splits_while_leading(Arc::clone(local)));
    runtime.spawn(worker::run_local_split_steps(Arc::clone(local)));
}

fn count_untrimmed_day_files(local: &LocalShards) -> usize {
    if local.context.shard_map.load().epoch() <= Epoch(1) {
        return 0;
    }
    let shards = local.ready_shards().into_iter();
    (shards.map(|(_, handle)| handle.shard.count_untrimmed_day_files())).sum()
}

pub(crate) fn local_split_report(local: &LocalShards) -> SplitReport {
    SplitReport {
        untrimmed_files: count_untrimmed_day_files(local) as u64,
        ..*local.split_report.lock()
    }
}

pub(crate) fn update_split_metrics(local: &LocalShards, cluster: &Cluster) {
    let metrics = &local.context.metrics;
    (metrics.shards).set(cluster.map.key_ranges().len() as i64);
    (metrics.wanted_shards).set(cluster.wanted_shard_count() as i64);
    (metrics.untrimmed_day_files).set(count_untrimmed_day_files(local) as i64);
}

/// Returns a notice for each local shard that splits cannot relieve.
pub(crate) fn describe_dominant_targets(local: &LocalShards) -> Vec<String> {
    let notices = local.ready_shards().into_iter().filter_map(|(id, handle)| {
        let (tenant, labels, series) = handle.shard.dominant_target()?;
        let [job, instance] = ["job", "instance"].map(|name| labels.get(name).unwrap_or_default());
        (series >= GIANT_TARGET_SERIES).then(|| {
            format!(
                "most series of shard {id} are the {series} of job {job:?}, instance {instance:?} and tenant {tenant}; a split does not divide a target"
            )
        })
    });
    notices.collect()
}

/// Returns a cluster state whose map has every split that was committed before the call.
pub(crate) async fn cluster_state_with_current_map(
    local: &LocalShards,
) -> Result<Arc<Cluster>, Failure> {
    let context = &local.context;
    let lagging = || Failure::unavailable("this node lags behind the meta group", RETRY_AFTER);
    let barrier = Command {
        conditions: Vec::new(),
        writes: Vec::new(),
    };
    context.commit_meta_command(&barrier).await?;
    let group = context.meta_group()?;
    let (replica, node) = group.known_leader().ok_or_else(lagging)?;
    let status = local.request_node_status(node).await.ok_or_else(lagging)?;
    let leader = status.replicas.get(&replica.0).filter(|it| it.is_leader);
    let index = LogIndex(leader.ok_or_else(lagging)?.applied);
    (group.wait_applied(index, context.config.leader_wait)).await?;

    let applied = meta::read_cluster_state(context.store.meta_table())?.ok_or_else(lagging)?;
    let known = context.cluster_state()?;
    if known.map.epoch() < applied.map.epoch() {
        context.wait_for_cluster_change(&known).await;
    }
    let known = context.cluster_state()?;
    (known.map.epoch() >= applied.map.epoch())
        .then_some(known)
        .ok_or_else(lagging)
}
