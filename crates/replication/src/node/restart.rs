//! Restarts replicas that have stopped on an error.
//!
//! openraft stops a group permanently on a panic or when an entry cannot be applied or stored. Other nodes then lead, and
//! this node reports it in status, metrics and readiness. The cause may be transient, so the replica restarts from its
//! durable state and the log, with a backoff of up to a minute.
//!
//! A leader that reaches a quorum but commits nothing is useless, and no election replaces it. It is restarted too, and does
//! not campaign meanwhile, so that another replica leads.
//!
//! Nothing restarts after the WAL or the database has failed; that is final until the process restarts. With a failed
//! database the WAL and memory would only grow, so the replicas are stopped once other nodes lead.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use model::{Failure, ReplicaId};

use crate::ReplicationError;
use crate::context::Context;
use crate::membership::{self, Membership};
use crate::raft::group::Group;
use crate::raft::target::Target;
use crate::shard::restarts::{PAUSES, STUCK, pause};
use crate::shard::start::{serve, start_replica};
use crate::shard::{LocalShards, ShardState, catch_up};

/// Between two looks.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// For how long a replica that stopped leaves the leadership to others, in heartbeats.
const STANDS_BACK: u32 = 25;

/// Looks for replicas that stopped until the node stops; once a node.
pub(crate) fn start(membership: &Arc<Membership>) {
    if !membership.local.restarts.begin() {
        return;
    }
    let membership = Arc::clone(membership);
    membership.context.raft.data.clone().spawn(async move {
        while !membership.context.stopping.load(Ordering::Relaxed) {
            tokio::time::sleep(CHECK_INTERVAL).await;
            if let Some(reason) = membership.context.store.failure() {
                return retire(&membership.local, &reason).await;
            }
            if membership.context.log.failure().is_none() {
                look(&membership);
            }
        }
    });
}

/// Ends the replicas of a node whose database takes nothing more; others lead by then, where there are any.
async fn retire(local: &Arc<LocalShards>, reason: &str) {
    tracing::error!(%reason, "the database has failed: the replicas of this node are stopped until it is restarted");
    crate::node::reconcile::hand_over_all(local).await;
    let groups: Vec<Arc<Group>> = local.context.groups.read().values().cloned().collect();
    futures::future::join_all(groups.iter().map(|group| group.stop())).await;
    local.note_change();
}

fn look(membership: &Arc<Membership>) {
    let now = membership.context.clock.monotonic();
    let groups: Vec<Arc<Group>> = membership.context.groups.read().values().cloned().collect();
    for group in groups {
        let (reason, stands_back) = match group.broken() {
            Some(reason) => (reason, false),
            None if membership.local.restarts.is_stuck(
                group.id.0,
                membership.context.waits_in_vain(&group),
                now,
            ) =>
            {
                let reason =
                    format!("as leader it committed nothing for {STUCK:?} although a quorum responds");
                (reason, true)
            }
            None => continue,
        };
        let Some(tries) = membership.local.restarts.take(group.id.0, now) else { continue };
        let membership = Arc::clone(membership);
        membership.context.raft.data.clone().spawn(async move {
            restart(&membership, &group, &reason, tries, stands_back).await;
            membership.local.restarts.release(group.id.0, membership.context.clock.monotonic());
        });
    }
}

impl Context {
    /// The last committed entry of a leader here that could get more committed, and does not.
    fn waits_in_vain(&self, group: &Group) -> Option<u64> {
        let committed = group.waits_for_commit()?;
        let alone = group.membership().voter_ids().count() < 2;
        // Nobody else could do better without space.
        let full_disks = match group.target() {
            Target::Shard(shard) => self.without_space(shard.id(), group).is_some(),
            Target::Meta(_) => false,
        };
        (!alone && !full_disks).then_some(committed)
    }
}

/// Starts a replica again that stopped, or is to stand back, for as long as that takes.
async fn restart(
    membership: &Arc<Membership>,
    group: &Arc<Group>,
    reason: &str,
    tries: u32,
    stands_back: bool,
) {
    let context = &membership.context;
    let name = &group.name;
    let mut wait = pause(tries);
    if group.membership().voter_ids().count() > 1 {
        // One that comes back sooner takes up the leadership that its saved vote tells of.
        wait = wait.max(context.raft.times.heartbeat * STANDS_BACK);
    }
    tracing::error!(group = %name, %reason, again_in = ?wait, "a replica has stopped; other replicas lead, and it restarts automatically");
    let told = format!("the local replica of {name} has stopped: {reason}");
    let shard = match group.target() {
        Target::Shard(shard) => Some(shard.id()),
        Target::Meta(_) => None,
    };
    membership.local.restarts.note(group.id.0, shard, told.clone());
    if let Some(shard) = shard {
        membership.local.set(shard, ShardState::Failed(told));
    }
    if stands_back {
        // It runs: as long as it does, nobody else leads.
        context.groups.write().remove(&group.id.0);
        group.end(&context.raft.pool).await;
    }
    loop {
        tokio::time::sleep(wait).await;
        let is_over = context.stopping.load(Ordering::Relaxed) || context.failure().is_some();
        if is_over || context.is_gone(ReplicaId(group.id.0)) {
            return;
        }
        match start_again(membership, group, stands_back, async {}).await {
            Ok(()) => break,
            Err(error) if error.is_damage() && shard.is_some() => {
                tracing::error!(group = %name, %error, "a stopped replica cannot be restarted");
                let Some(shard) = shard else { return };
                membership.local.set(shard, ShardState::Failed(error.to_string()));
                return membership.local.damages.note(group.id.0, shard, &error.to_string());
            }
            Err(error) => {
                wait = (wait * 2).min(PAUSES.1);
                tracing::error!(group = %name, %error, again_in = ?wait, "failed to restart a stopped replica");
            }
        }
    }
    context.metrics.restarted.inc();
    tracing::info!(group = %name, "restarted a stopped replica");
}

/// Stops a replica, runs `while_stopped`, and starts the replica from its durable state and its log.
pub(super) async fn start_again(
    membership: &Arc<Membership>,
    old: &Arc<Group>,
    stands_back: bool,
    while_stopped: impl Future<Output = ()>,
) -> Result<(), ReplicationError> {
    let key = old.id;
    let failed = |failure: Failure| ReplicationError::group(old.name.clone(), failure);
    // Whoever fetches state for it ends first.
    let _one = old.catching_up().lock().await;
    {
        let mut groups = membership.context.groups.write();
        if groups.get(&key.0).is_some_and(|now| !Arc::ptr_eq(now, old)) {
            // Quarantine has started it anew.
            return Ok(());
        }
        groups.remove(&key.0);
    }
    old.end(&membership.context.raft.pool).await;
    while_stopped.await;
    match old.target().clone() {
        Target::Shard(shard) => {
            let (id, replica) = (shard.id(), ReplicaId(key.0));
            let reloaded = membership.context.raft.pool.run_blocking(move || shard.reload(replica)).await;
            reloaded.map_err(failed)??;
            let (group, opened) = start_replica(&membership.local, id, replica, None).await?;
            if membership.local.quarantine.contains(key.0) {
                // Its cure goes on with the replica that it finds.
                return Ok(());
            }
            stand_back(&membership.context, &group, stands_back);
            membership.local.set(id, ShardState::Starting);
            let serving = Arc::clone(&membership.local);
            // It serves once it has caught up, for which it may need others.
            membership.context.raft.data.spawn(async move {
                if let Err(error) = serve(&serving, id, group, opened).await {
                    tracing::warn!(shard = id.0, %error, "a replica stopped before it had caught up");
                }
            });
        }
        Target::Meta(store) => {
            let (replica, finishing) = (ReplicaId(key.0), Arc::clone(&membership.context));
            let finish = move || catch_up::finish(&finishing, storage::Subject::Meta, replica);
            membership.context.raft.pool.run_blocking(finish).await.map_err(failed)??;
            let target = Target::Meta(store);
            let group = Group::start(&membership.context.raft, old.name.clone(), key, target, None).await?;
            stand_back(&membership.context, &group, stands_back);
            membership.context.groups.write().insert(key.0, Arc::clone(&group));
            membership.context.meta.store(Some(Arc::clone(&group)));
            let following = Arc::clone(membership);
            // What followed its state has ended with it.
            membership.context.raft.data.spawn(async move { follow(&following, &group).await });
        }
    }
    membership.local.note_change();
    Ok(())
}

/// Follows the meta state as long as its group runs, whatever comes in between.
async fn follow(membership: &Arc<Membership>, meta: &Arc<Group>) {
    let mut tries = 0;
    while let Err(error) = membership::follow(membership, meta).await {
        if meta.has_ended() {
            return;
        }
        tracing::error!(%error, again_in = ?pause(tries), "failed to apply the cluster state");
        tokio::time::sleep(pause(tries)).await;
        tries += 1;
    }
}

/// Keeps a replica from standing for election for a while.
fn stand_back(context: &Context, group: &Arc<Group>, stands_back: bool) {
    if !stands_back {
        return;
    }
    group.raft().runtime_config().elect(false);
    let (group, pause) = (Arc::clone(group), context.raft.times.heartbeat * STANDS_BACK);
    context.raft.data.spawn(async move {
        tokio::time::sleep(pause).await;
        group.raft().runtime_config().elect(true);
    });
}
