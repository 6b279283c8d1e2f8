//! Restarts replicas that have stopped on an error.
//!
//! openraft stops a group permanently on a panic or when an entry cannot be applied or stored.
//! Other nodes then lead, and this node reports it in status, metrics and readiness. The cause may
//! be transient, so the replica restarts from its durable state and the log, with a backoff of up
//! to a minute.
//!
//! A leader that reaches a quorum but commits nothing is useless, and no election replaces it. It
//! is restarted too, and does not campaign meanwhile, so that another replica leads.
//!
//! Nothing restarts after the WAL or the database has failed; that is final until the process
//! restarts. With a failed database the WAL and memory would only grow, so the replicas are stopped
//! once other nodes lead.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use model::{Backoff, Failure, ReplicaId};

use crate::ReplicationError;
use crate::context::Context;
use crate::membership::{self, Membership};
use crate::raft::group::Group;
use crate::raft::target::Target;
use crate::shard::restarts::{BACKOFF_RANGE, COMMIT_STALL_TIMEOUT, replica_restart_backoff};
use crate::shard::start::{serve_replica_when_caught_up, start_replica};
use crate::shard::{LocalShards, ShardState, catch_up};

/// The interval between two checks for stopped replicas.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How long a stopped replica stays out of elections so that another replica becomes the leader, in
/// heartbeat intervals.
const ELECTION_BACKOFF_HEARTBEATS: u32 = 25;

/// Spawns the task that restarts stopped replicas until the node stops. Only the first call on a
/// node has an effect.
pub(crate) fn spawn_replica_supervisor(membership: &Arc<Membership>) {
    if !membership
        .local
        .restarts
        .claim_start_of_stopped_replica_monitor()
    {
        return;
    }
    let membership = Arc::clone(membership);
    membership
        .context
        .raft
        .data_runtime
        .clone()
        .spawn(async move {
            while !membership.context.stopping.load(Ordering::Relaxed) {
                tokio::time::sleep(CHECK_INTERVAL).await;
                if let Some(reason) = membership.context.store.fatal_error() {
                    return stop_all_replicas(&membership.local, &reason).await;
                }
                if membership.context.log.fatal_error().is_none() {
                    restart_failed_replicas(&membership);
                }
            }
        });
}

/// Stops all replicas after the database has failed, first transferring leadership where other
/// nodes can take it.
async fn stop_all_replicas(local: &Arc<LocalShards>, reason: &str) {
    tracing::error!(%reason, "the database has failed: the replicas of this node are stopped until it is restarted");
    crate::node::reconcile::transfer_all_leaderships(local).await;
    let groups: Vec<Arc<Group>> = local.context.groups.read().values().cloned().collect();
    futures::future::join_all(groups.iter().map(|group| group.stop())).await;
    local.notify_group_state_change();
}

fn restart_failed_replicas(membership: &Arc<Membership>) {
    let now = membership.context.clock.monotonic_time();
    let groups: Vec<Arc<Group>> = membership.context.groups.read().values().cloned().collect();
    for group in groups {
        let (reason, delay_election) = match group.fatal_error() {
            Some(reason) => (reason, false),
            None if membership.local.restarts.is_commit_stalled(
                group.id.0,
                membership.context.stalled_commit_index(&group),
                now,
            ) =>
            {
                let reason = format!(
                    "as leader it committed nothing for {COMMIT_STALL_TIMEOUT:?} although a quorum responds"
                );
                (reason, true)
            }
            None => continue,
        };

        let Some(attempts) = membership
            .local
            .restarts
            .begin_replica_restart(group.id.0, now)
        else {
            continue;
        };
        let membership = Arc::clone(membership);
        membership
            .context
            .raft
            .data_runtime
            .clone()
            .spawn(async move {
                restart_replica_with_backoff(
                    &membership,
                    &group,
                    &reason,
                    attempts,
                    delay_election,
                )
                .await;
                membership
                    .local
                    .restarts
                    .end_replica_restart(group.id.0, membership.context.clock.monotonic_time());
            });
    }
}

impl Context {
    /// Returns the commit index of a local leader that has uncommitted entries although a quorum
    /// responds. Returns `None` otherwise, or if another leader could not commit them either.
    fn stalled_commit_index(&self, group: &Group) -> Option<u64> {
        let committed = group.commit_index_if_entries_await_commit()?;
        let is_sole_voter = group.membership().voter_ids().count() < 2;
        // If the members lack disk space, no other leader could commit either.
        let lacks_space = match group.state_machine() {
            Target::Shard(shard) => self.disk_full_error(shard.id(), group).is_some(),
            Target::Meta(_) => false,
        };
        (!is_sole_voter && !lacks_space).then_some(committed)
    }
}

/// Restarts a replica that has stopped or is a stalled leader, retrying with backoff.
async fn restart_replica_with_backoff(
    membership: &Arc<Membership>,
    group: &Arc<Group>,
    reason: &str,
    attempts: u32,
    delay_election: bool,
) {
    let context = &membership.context;
    let name = &group.name;
    let mut backoff = Backoff::new(replica_restart_backoff(attempts), BACKOFF_RANGE.1);
    if group.membership().voter_ids().count() > 1 {
        // Wait long enough for another leader to be elected: a replica that restarted sooner would
        // resume the leadership recorded in its saved vote.
        backoff.raise_to(context.raft.timeouts.heartbeat * ELECTION_BACKOFF_HEARTBEATS);
    }

    tracing::error!(group = %name, %reason, again_in = ?backoff.delay(), "a replica has stopped; other replicas lead, and it restarts automatically");
    let message = format!("the local replica of {name} has stopped: {reason}");
    let shard = match group.state_machine() {
        Target::Shard(shard) => Some(shard.id()),
        Target::Meta(_) => None,
    };
    membership
        .local
        .restarts
        .record_stopped(group.id.0, shard, message.clone());
    if let Some(shard) = shard {
        membership
            .local
            .set_shard_state(shard, ShardState::Failed(message));
    }

    if delay_election {
        // Stop a stalled leader now: it is still running, and no other replica can lead until it
        // stops.
        context.groups.write().remove(&group.id.0);
        group.stop_and_drain(&context.raft.pool).await;
    }

    loop {
        tokio::time::sleep(backoff.advance()).await;
        let is_stopping =
            context.stopping.load(Ordering::Relaxed) || context.fatal_storage_error().is_some();
        if is_stopping || context.is_replica_removed(ReplicaId(group.id.0)) {
            return;
        }

        match restart_replica(membership, group, delay_election, async {}).await {
            Ok(()) => break,
            Err(error) if error.is_corruption() && shard.is_some() => {
                tracing::error!(group = %name, %error, "a stopped replica cannot be restarted");
                let Some(shard) = shard else { return };
                membership
                    .local
                    .set_shard_state(shard, ShardState::Failed(error.to_string()));
                return membership.local.corrupt.record_corruption(
                    group.id.0,
                    shard,
                    &error.to_string(),
                );
            }
            Err(error) => {
                tracing::error!(group = %name, %error, again_in = ?backoff.delay(), "failed to restart a stopped replica");
            }
        }
    }

    context.metrics.replicas_restarted.inc();
    tracing::info!(group = %name, "restarted a stopped replica");
}

/// Stops a replica, runs `while_stopped`, and starts the replica from its durable state and its
/// log.
pub(super) async fn restart_replica(
    membership: &Arc<Membership>,
    old: &Arc<Group>,
    delay_election: bool,
    while_stopped: impl Future<Output = ()>,
) -> Result<(), ReplicationError> {
    let group_id = old.id;
    let failed = |failure: Failure| ReplicationError::raft_group_error(old.name.clone(), failure);

    // Wait for any snapshot fetch of this replica to finish first.
    let _guard = old.catch_up_lock().lock().await;
    {
        let mut groups = membership.context.groups.write();
        if groups
            .get(&group_id.0)
            .is_some_and(|current| !Arc::ptr_eq(current, old))
        {
            // The replica was quarantined, and its repair has already restarted it.
            return Ok(());
        }
        groups.remove(&group_id.0);
    }

    old.stop_and_drain(&membership.context.raft.pool).await;
    while_stopped.await;

    match old.state_machine().clone() {
        Target::Shard(shard) => {
            let id = shard.id();
            let replica = ReplicaId(group_id.0);
            let reloaded = membership
                .context
                .raft
                .pool
                .run_blocking(move || shard.reload_state_from_disk(replica))
                .await;
            reloaded.map_err(failed)??;
            let (group, opened) = start_replica(&membership.local, id, replica, None).await?;
            if membership.local.quarantine.contains(group_id.0) {
                // A replica that is quarantined for corruption must not serve requests yet; its
                // repair continues with the restarted Raft group.
                return Ok(());
            }

            temporarily_disable_raft_elections(&membership.context, &group, delay_election);
            membership.local.set_shard_state(id, ShardState::Starting);
            let local = Arc::clone(&membership.local);
            // Wait for the catch-up in the background, because it may depend on other nodes. The
            // replica serves once it has caught up.
            membership.context.raft.data_runtime.spawn(async move {
                if let Err(error) = serve_replica_when_caught_up(&local, id, group, opened).await {
                    tracing::warn!(shard = id.0, %error, "a replica stopped before it had caught up");
                }
            });
        }
        Target::Meta(store) => {
            let replica = ReplicaId(group_id.0);
            let context = Arc::clone(&membership.context);
            let finish = move || {
                catch_up::finish_interrupted_snapshot_install(
                    &context,
                    storage::Subject::Meta,
                    replica,
                )
            };
            membership
                .context
                .raft
                .pool
                .run_blocking(finish)
                .await
                .map_err(failed)??;

            let target = Target::Meta(store);
            let group = Group::start(
                &membership.context.raft,
                old.name.clone(),
                group_id,
                target,
                None,
            )
            .await?;
            temporarily_disable_raft_elections(&membership.context, &group, delay_election);
            membership
                .context
                .groups
                .write()
                .insert(group_id.0, Arc::clone(&group));
            membership.context.meta.store(Some(Arc::clone(&group)));

            let task_membership = Arc::clone(membership);
            // Start a new task to apply changes of the cluster state, because the previous task
            // ended with the old replica of the meta group.
            membership.context.raft.data_runtime.spawn(async move {
                apply_cluster_state_changes_with_retry(&task_membership, &group).await
            });
        }
    }

    membership.local.notify_group_state_change();
    Ok(())
}

/// Applies changes of the cluster state to this node for as long as the meta group `meta` runs,
/// retrying after errors.
async fn apply_cluster_state_changes_with_retry(membership: &Arc<Membership>, meta: &Arc<Group>) {
    let mut attempts = 0;
    while let Err(error) = membership::watch_and_apply_cluster_state(membership, meta).await {
        if meta.has_stopped() {
            return;
        }
        tracing::error!(%error, again_in = ?replica_restart_backoff(attempts), "failed to apply the cluster state");
        tokio::time::sleep(replica_restart_backoff(attempts)).await;
        attempts += 1;
    }
}

/// Keeps a restarted replica from starting elections for [`ELECTION_BACKOFF_HEARTBEATS`] heartbeat
/// intervals, if `delay_election` is set.
fn temporarily_disable_raft_elections(context: &Context, group: &Arc<Group>, delay_election: bool) {
    if !delay_election {
        return;
    }
    group.allow_elections(false);
    let group = Arc::clone(group);
    let delay = context.raft.timeouts.heartbeat * ELECTION_BACKOFF_HEARTBEATS;
    context.raft.data_runtime.spawn(async move {
        tokio::time::sleep(delay).await;
        group.allow_elections(true);
    });
}
