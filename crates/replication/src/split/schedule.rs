//! The steps of a split that the meta group's leader takes.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use model::{Failure, ShardId};

use super::phase::{Phase, current_phase};
use crate::meta::Cluster;
use crate::meta::split::{Split, inherited_record_key};
use crate::shard::LocalShards;
use crate::shard::placement::collect_replica_layout;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How long a prepared split waits for a healthy shard. It is then cancelled, because it pauses the
/// shard's maintenance.
const CANCEL_AFTER: Duration = Duration::from_secs(10);

#[derive(Default)]
struct Scheduler {
    /// The monotonic time since which the split in progress has waited for a replica.
    waiting_since: Option<Duration>,
    /// The last reason for waiting that was logged.
    reason: Option<String>,
}

pub(super) async fn schedule_splits_while_leading(local: Arc<LocalShards>) {
    let context = &local.context;
    let mut scheduler = Scheduler::default();
    while !context.stopping.load(Ordering::Relaxed) {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let has_work = |cluster: &Arc<Cluster>| {
            (cluster.split.is_some()
                || cluster.wanted_shard_count() > cluster.map.key_ranges().len())
                && (context.meta_group()).is_ok_and(|meta| meta.leader_term().is_some())
        };
        let Some(cluster) = context.cluster.load_full().filter(has_work) else {
            scheduler = Scheduler::default();
            continue;
        };
        if let Err(failure) = scheduler.take_next_step(&local, &cluster).await {
            tracing::warn!(error = %failure, "failed to advance a shard split; retrying");
        }
    }
}

impl Scheduler {
    async fn take_next_step(
        &mut self,
        local: &LocalShards,
        cluster: &Cluster,
    ) -> Result<(), Failure> {
        let context = &local.context;
        let statuses = local.request_all_node_statuses().await;
        let now = context.clock.monotonic_time();
        let waiting_since = self.waiting_since.take().unwrap_or(now);
        let waited = now.saturating_sub(waiting_since);

        let (split, command, event) =
            match (current_phase(context, cluster, &statuses), &cluster.split) {
                (Phase::Due(shards), _) => {
                    let Some(split) = plan_split_of_largest(local, cluster, &shards).await else {
                        return Ok(());
                    };
                    let command = Some(split.begin(cluster));
                    (split, command, "preparing a shard split")
                }
                (Phase::Preparing(split, 100), _) => {
                    let inherited =
                        (context.store.meta_table()).get(&inherited_record_key(split.parent))?;
                    let command = split.commit(cluster, inherited.as_deref());
                    (split.clone(), command, "committed a shard split")
                }
                // A replica that is not built in time gets a snapshot instead.
                (Phase::Serving(split, is_ready), _)
                    if is_ready || waited >= context.config.balance_after =>
                {
                    (
                        split.clone(),
                        Some(split.finish(cluster)),
                        "completed a shard split",
                    )
                }
                (phase @ (Phase::Idle | Phase::Waiting(_)), Some(split))
                    if phase == Phase::Idle || waited >= CANCEL_AFTER =>
                {
                    (
                        split.clone(),
                        Some(split.cancel()),
                        "cancelled a shard split",
                    )
                }
                (Phase::Waiting(reason), split) => {
                    if self.reason.as_ref() != Some(&reason) {
                        tracing::warn!(reason, "the next shard split is waiting");
                    }
                    (self.reason, self.waiting_since) =
                        (Some(reason), split.as_ref().map(|_| waiting_since));
                    return Ok(());
                }
                (Phase::Serving(..), _) => {
                    self.waiting_since = Some(waiting_since);
                    return Ok(());
                }
                (Phase::Idle | Phase::Preparing(..) | Phase::Building(_), _) => return Ok(()),
            };

        if let Some(command) = command
            && context.commit_meta_command(&command).await?
        {
            let [low, high] = split.children.map(|child| child.id.0);
            tracing::info!(shard = split.parent.0, low, high, "{event}");
            context.wait_for_cluster_change(cluster).await;
        }
        Ok(())
    }
}

/// Chooses the shard with the most series, and then the most bytes, among `shards`.
async fn plan_split_of_largest(
    local: &LocalShards,
    cluster: &Cluster,
    shards: &[ShardId],
) -> Option<Split> {
    let (_, loads) = collect_replica_layout(local, cluster).await;
    let size = |shard: &&ShardId| loads.get(*shard).map(|(bytes, series)| (*series, *bytes));
    Split::plan(&cluster.map, *shards.iter().rev().max_by_key(size)?)
}
