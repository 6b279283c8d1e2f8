//! Cluster membership: bootstrapping, joining, and following the meta state.
//!
//! ```text
//! empty ── sees as many as expected, lowest id ──► bootstrapping ── all agreed ──► meta group starts ──► member
//!   │  └── receives an agreement request ────────► bootstrapping ── hears the leader ─────────────────► member
//!   └───── sees a member, is admitted ────────────────────────────────────────────────────────────────► member
//! ```
//!
//! An agreement is persisted before it is reported. Only the node that requested it may abandon it, and only before it has
//! bootstrapped; nodes that agreed check with that node whether it still holds. A member follows the meta state: the other
//! members and their addresses, the shard map, and its own replicas. The decisions are in `bootstrap_state`.
//!
//! Submodules: `bootstrap` (a node without a cluster), `hello` (addresses), `handlers` (requests of joining nodes),
//! `stale_dir` (whether the data directory is current), `heal` (corrupt replicas), `follow` (the meta state), `leave`
//! (replicas that left this node), `replacement` (its preconditions), `notes` (notes for operators).

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use model::{NodeId, ReplicaId, ShardId};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::context::Context;
use crate::data_dir::{DataDirHistory, MembershipState};
use crate::membership::follow::start_meta;
use crate::raft::machine::wait_for_space;
use crate::shard::LocalShards;
use crate::{ReplicationError, meta};
use bootstrap_state::BootstrapState;

pub(crate) use follow::follow;
pub(crate) use handlers::{agree, greeted, join, removed, renew, replace_node};
pub(crate) use notes::notes;
pub(crate) use stale_dir::tell;

mod bootstrap;
mod bootstrap_state;
mod fetch_state;
mod follow;
mod handlers;
pub(crate) mod heal;
mod hello;
mod leave;
mod notes;
mod replacement;
mod stale_dir;

/// Pause between two looks for other nodes.
const CHECK_INTERVAL: Duration = Duration::from_millis(300);
/// How long an answer about the cluster may take.
const ANSWER: Duration = Duration::from_secs(2);
/// How often the age of the data folder grows while the node runs: copies that are younger are known by what others remember of
/// the logs alone.
const AGEING: Duration = Duration::from_secs(600);

/// What goes on in the background on a node that has a replica of the meta group; started with it.
pub(crate) type Tasks = Box<dyn Fn(&Arc<Membership>) + Send + Sync>;

/// This node as one that belongs to a cluster, or looks for one.
pub(crate) struct Membership {
    pub(crate) context: Arc<Context>,
    pub(crate) local: Arc<LocalShards>,
    tasks: Tasks,
    forming: Mutex<BootstrapState>,
    /// Addresses at which somebody was heard of.
    known: Mutex<BTreeSet<String>>,
    /// Members that have announced another address: the recorded one, and the new one, which holds until the record changes.
    moved: Mutex<HashMap<NodeId, (String, String)>>,
    /// Names in `--cluster.join` whose last lookup failed.
    unresolved: Mutex<BTreeSet<String>>,
    /// Held while the standing changes.
    standing: tokio::sync::Mutex<()>,
    standing_changed: Notify,
    announce: Notify,
    /// Shards whose copy here is being closed and deleted.
    leaving: Mutex<BTreeSet<ShardId>>,
    /// Whether this node may take the place of a lost one of its name.
    replaces: AtomicBool,
    /// Whether this node does not belong to its cluster any more.
    out: AtomicBool,
    /// How often this node has heard so.
    removals: AtomicU32,
    /// Why all replicas of this node are made anew, until they are.
    renewed: Mutex<Option<String>>,
    /// How often that was so in this life.
    pub(crate) renewals: AtomicU64,
    /// Whether any data folder is taken for the latest: a defect that the simulation has to find.
    #[cfg(test)]
    pub(crate) trusts: AtomicBool,
}

impl Membership {
    pub(crate) fn new(local: &Arc<LocalShards>, tasks: Tasks) -> Arc<Self> {
        let context = Arc::clone(&local.context);
        let config = &context.config;
        let forming =
            BootstrapState::new(context.me.clone(), config.bootstrap_expect, !config.join.is_empty());
        Arc::new(Self {
            context,
            local: Arc::clone(local),
            tasks,
            forming: Mutex::new(forming),
            known: Mutex::default(),
            moved: Mutex::default(),
            unresolved: Mutex::default(),
            standing: tokio::sync::Mutex::default(),
            standing_changed: Notify::new(),
            announce: Notify::new(),
            leaving: Mutex::default(),
            replaces: AtomicBool::new(false),
            out: AtomicBool::new(false),
            removals: AtomicU32::new(0),
            renewed: Mutex::default(),
            renewals: AtomicU64::new(0),
            #[cfg(test)]
            trusts: AtomicBool::new(false),
        })
    }

    /// Has this node, when it joins, take the place of a lost one of its name.
    pub(crate) fn replace_lost(&self) {
        self.replaces.store(true, Ordering::Relaxed);
    }

    /// Whether there is nothing more to do: the node stops, or was shown out.
    fn is_over(&self) -> bool {
        self.out.load(Ordering::Relaxed) || self.context.stopping.load(Ordering::Relaxed)
    }

    /// Why this node does not belong to its cluster any more, once that is so.
    pub(crate) fn shut_out_for(&self) -> Option<String> {
        let failure = || self.context.membership_failure.lock().clone();
        self.out.load(Ordering::Relaxed).then(failure).flatten()
    }

    /// Has what this node says of itself told to the cluster again.
    pub(crate) fn announce_again(&self) {
        self.announce.notify_one();
    }

    pub(super) fn wait_for(&self, reason: String) {
        let mut waits_for = self.context.waits_for.lock();
        // Who was shut out waits for nothing: why is what is shown.
        if *waits_for != reason && !self.out.load(Ordering::Relaxed) {
            if !reason.is_empty() {
                tracing::info!(%reason, "not in a cluster yet");
            }
            *waits_for = reason;
            drop(waits_for);
            self.local.note_change();
        }
    }

    pub(super) async fn set_standing(&self, standing: MembershipState) -> Result<(), ReplicationError> {
        self.context.folder.set_standing(standing)?;
        self.standing_changed.notify_waiters();
        Ok(())
    }
}

/// Finds, forms or joins the cluster in the background, and follows it.
pub(crate) fn start(membership: &Arc<Membership>) {
    let membership = Arc::clone(membership);
    membership.context.raft.data.clone().spawn(async move {
        if let Err(error) = run(&membership).await {
            tracing::error!(%error, "this node cannot join a cluster");
            heal::restart_if_database_is_corrupt(&membership.context, &error);
            *membership.context.membership_failure.lock() = Some(error.to_string());
            membership.local.note_change();
        }
    });
}

async fn run(membership: &Arc<Membership>) -> Result<(), ReplicationError> {
    let context = &membership.context;
    // What was made in this life is the latest.
    let mut is_latest = context.folder.identity().standing == MembershipState::Empty;
    loop {
        match context.folder.identity().standing {
            MembershipState::Empty => bootstrap::look_around(membership).await?,
            MembershipState::Forming(agreement) if !is_latest => {
                // The others may have formed it long ago.
                let own = agreement.founders.get(&context.node).map_or(0, |member| member.meta_replica);
                stale_dir::settle(membership, own, agreement.founders).await?;
                is_latest = true;
            }
            MembershipState::Forming(agreement) if agreement.initiator == context.node => {
                bootstrap::form(membership, &agreement).await?
            }
            MembershipState::Forming(agreement) => bootstrap::await_forming(membership, &agreement).await?,
            MembershipState::Member { cluster_id, meta_replica } if !is_latest => {
                context.know_cluster(cluster_id);
                match heal::damage_of(context, meta_replica)? {
                    Some(why) => heal::rejoin(membership, meta_replica, why).await?,
                    None => stale_dir::settle(membership, meta_replica, BTreeMap::new()).await?,
                }
                is_latest = true;
            }
            MembershipState::Member { cluster_id, meta_replica } => {
                context.know_cluster(cluster_id);
                fetch_state::bring_meta(membership, ReplicaId(meta_replica)).await;
                match start_meta(membership, meta_replica, None).await {
                    Err(error) if error.is_disk_full() => wait_for_space(meta_replica, &error).await,
                    started => {
                        started?;
                        break;
                    }
                }
            }
        }
        if membership.is_over() {
            return Ok(());
        }
    }
    announce(membership).await;
    Ok(())
}

/// Tells the others where this node is, what its flags say and the rest, whenever its record says otherwise.
async fn announce(membership: &Arc<Membership>) {
    let context = &membership.context;
    let mut aged = context.clock.monotonic();
    let mut warned = None;
    while !membership.is_over() {
        let again = membership.announce.notified();
        let now = context.clock.monotonic();
        if now.saturating_sub(aged) >= AGEING {
            aged = now;
            let past = context.folder.past();
            if let Err(error) = context.folder.set_past(DataDirHistory { age: past.age + 1, ..past }) {
                tracing::warn!(%error, "failed to record the age of the data directory");
            }
        }
        notes::warn_daily(context, &mut warned);
        if !membership.is_over() {
            leave::look(membership);
        }
        let cluster = context.cluster.load_full();
        let command = cluster
            .as_ref()
            .and_then(|cluster| meta::announce(cluster, &context.candidate(), context.facts()));
        let is_ready = membership.local.progress().is_ready();
        if is_ready && let Some(cluster) = &cluster {
            stale_dir::tidy(membership, cluster);
        }
        let behind = command.is_some() || cluster.is_none() || !is_ready;
        if behind {
            // Others may look for this node at its old address, and this one for them.
            for reason in membership.greet().await.0 {
                tracing::error!(%reason, "a member rejects this node");
                *context.membership_failure.lock() = Some(reason);
                membership.local.note_change();
            }
        }
        if let Some(command) = command
            && let Err(failure) = context.command(&command).await
        {
            tracing::info!(%failure, "this node's member record is not updated yet");
        }
        let pause = if behind { CHECK_INTERVAL * 3 } else { CHECK_INTERVAL * 30 };
        let _ = tokio::time::timeout(pause, again).await;
    }
}
