//! Cluster membership: bootstrapping, joining, and following the meta state.
//!
//! ```text
//! empty ── sees as many as expected, lowest id ──► bootstrapping ── all agreed ──► meta group starts ──► member
//!   │  └── receives an agreement request ────────► bootstrapping ── hears the leader ─────────────────► member
//!   └───── sees a member, is admitted ────────────────────────────────────────────────────────────────► member
//! ```
//!
//! An agreement is persisted before it is reported. Only the node that requested it may abandon it,
//! and only before it has bootstrapped; nodes that agreed check with that node whether it still
//! holds. A member follows the meta state: the other members and their addresses, the shard map,
//! and its own replicas. The decisions are in `bootstrap_state`.
//!
//! Submodules: `bootstrap` (a node without a cluster), `hello` (addresses), `handlers` (requests of
//! joining nodes), `stale_dir` (whether the data directory is current), `repair` (corrupt
//! replicas), `follow` (the meta state), `replica_removal` (replicas that left this node),
//! `node_replacement` (its preconditions), `operator_notes` (notes for operators).

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use model::{NodeId, ReplicaId, ShardId};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::context::Context;
use crate::data_dir::{DataDirHistory, MembershipState};
use crate::membership::follow::start_meta_group;
use crate::raft::state_machine::wait_for_disk_space;
use crate::shard::LocalShards;
use crate::{ReplicationError, meta};
use bootstrap_state::BootstrapState;

pub(crate) use follow::watch_and_apply_cluster_state;
pub(crate) use handlers::{
    assign_new_replicas_to_member, handle_cluster_join_request, mark_node_for_replacement,
    respond_to_bootstrap_proposal, respond_to_peer_hello, response_if_node_was_removed,
};
pub(crate) use hello::resolve_join_entry;
pub(crate) use operator_notes::collect_cluster_status_messages;
pub(crate) use stale_dir::{read_latest_cluster_state_and_voters, respond_to_stale_data_dir_check};

mod bootstrap;
mod bootstrap_state;
mod fetch_state;
mod follow;
mod handlers;
mod hello;
mod node_replacement;
mod operator_notes;
pub(crate) mod repair;
mod replica_removal;
mod stale_dir;

/// The interval between attempts to find other nodes.
const CHECK_INTERVAL: Duration = Duration::from_millis(300);
/// The timeout of a membership request.
const RPC_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the data directory's age counter, which reveals a restored old copy of the directory,
/// is incremented while the node runs. A stale copy that is more recent than this is detected only
/// by what the peers remember of this node's logs.
const AGE_INCREMENT_INTERVAL: Duration = Duration::from_secs(600);

/// Starts the background tasks that run once this node has a replica of the meta group.
pub(crate) type StartTasks = Box<dyn Fn(&Arc<Membership>) + Send + Sync>;

/// The state of this node's cluster membership, including the discovery of a cluster before it is a
/// member.
pub(crate) struct Membership {
    pub(crate) context: Arc<Context>,
    pub(crate) local: Arc<LocalShards>,
    start_tasks: StartTasks,
    bootstrap: Mutex<BootstrapState>,
    /// The addresses of the nodes discovered so far.
    known_addresses: Mutex<BTreeSet<String>>,
    /// The members that have announced a new address, each with its recorded and its new address.
    /// The new one applies until the record changes.
    moved_members: Mutex<HashMap<NodeId, (String, String)>>,
    /// Names in `--cluster.join` whose last lookup failed.
    unresolved_names: Mutex<BTreeSet<String>>,
    /// Addresses whose rejection of this member has been logged.
    rejecting_addresses: Mutex<BTreeSet<String>>,
    /// The lock that serializes changes of this node's membership state.
    state_lock: tokio::sync::Mutex<()>,
    state_changed: Notify,
    announce_now: Notify,
    /// The shards whose local replica is being closed and deleted.
    leaving: Mutex<BTreeSet<ShardId>>,
    /// Whether this node may replace a lost node of the same name.
    replaces_lost_node: AtomicBool,
    /// Whether this node no longer belongs to its cluster.
    is_removed: AtomicBool,
    /// How many responses have reported that this node was removed.
    removal_reports: AtomicU32,
    /// Why all replicas of this node are being rebuilt, until the rebuild is complete.
    rebuild_reason: Mutex<Option<String>>,
    /// The address from which another cluster of the same name last called, and the monotonic time.
    pub(crate) second_cluster: Mutex<Option<(std::net::IpAddr, Duration)>>,
    /// How often this node has rebuilt its replicas since it started, because its data directory
    /// was an outdated copy.
    pub(crate) stale_rebuilds: AtomicU64,
    /// Whether the check for a stale data directory is skipped: a seeded bug that the simulation
    /// must find.
    #[cfg(test)]
    pub(crate) skips_stale_check: AtomicBool,
}

impl Membership {
    pub(crate) fn new(local: &Arc<LocalShards>, start_tasks: StartTasks) -> Arc<Self> {
        let context = Arc::clone(&local.context);
        let config = &context.config;
        let bootstrap = BootstrapState::new(
            context.local_node.clone(),
            config.bootstrap_expect,
            !config.join.is_empty(),
        );
        Arc::new(Self {
            context,
            local: Arc::clone(local),
            start_tasks,
            bootstrap: Mutex::new(bootstrap),
            known_addresses: Mutex::default(),
            moved_members: Mutex::default(),
            unresolved_names: Mutex::default(),
            rejecting_addresses: Mutex::default(),
            state_lock: tokio::sync::Mutex::default(),
            state_changed: Notify::new(),
            announce_now: Notify::new(),
            leaving: Mutex::default(),
            replaces_lost_node: AtomicBool::new(false),
            is_removed: AtomicBool::new(false),
            removal_reports: AtomicU32::new(0),
            rebuild_reason: Mutex::default(),
            second_cluster: Mutex::default(),
            stale_rebuilds: AtomicU64::new(0),
            #[cfg(test)]
            skips_stale_check: AtomicBool::new(false),
        })
    }

    /// Allows this node to replace a lost node of the same name when it joins.
    pub(crate) fn allow_replacing_lost_node(&self) {
        self.replaces_lost_node.store(true, Ordering::Relaxed);
    }

    /// Returns whether the node is stopping or was removed from the cluster.
    fn should_stop(&self) -> bool {
        self.is_removed.load(Ordering::Relaxed) || self.context.stopping.load(Ordering::Relaxed)
    }

    /// Returns why this node was removed from its cluster, if it was.
    pub(crate) fn removal_reason(&self) -> Option<String> {
        let failure = || self.context.membership_failure.lock().clone();
        self.is_removed
            .load(Ordering::Relaxed)
            .then(failure)
            .flatten()
    }

    /// Wakes the task that publishes this node's member record.
    pub(crate) fn trigger_member_record_update(&self) {
        self.announce_now.notify_one();
    }

    pub(super) fn set_cluster_join_wait_reason(&self, reason: String) {
        let mut current = self.context.waiting_reason.lock();
        // A node that was removed from the cluster keeps showing the reason for its removal,
        // instead of a new reason why it is not in a cluster yet.
        if *current != reason && !self.is_removed.load(Ordering::Relaxed) {
            if !reason.is_empty() {
                tracing::info!(%reason, "not in a cluster yet");
            }
            *current = reason;
            drop(current);
            self.local.notify_group_state_change();
        }
    }

    pub(super) async fn set_membership_state(
        &self,
        state: MembershipState,
    ) -> Result<(), ReplicationError> {
        self.context.data_dir.set_membership_state(state)?;
        self.state_changed.notify_waiters();
        Ok(())
    }
}

/// Starts the task that bootstraps or joins the cluster and then follows its state.
pub(crate) fn start_membership_task(membership: &Arc<Membership>) {
    let membership = Arc::clone(membership);
    membership
        .context
        .raft
        .data_runtime
        .clone()
        .spawn(async move {
            if let Err(error) = run_membership_state_machine(&membership).await {
                tracing::error!(%error, "this node cannot join a cluster");
                repair::restart_if_database_is_corrupt(&membership.context, &error);
                *membership.context.membership_failure.lock() = Some(error.to_string());
                membership.local.notify_group_state_change();
            }
        });
}

async fn run_membership_state_machine(
    membership: &Arc<Membership>,
) -> Result<(), ReplicationError> {
    let context = &membership.context;
    // An empty data directory cannot be an outdated copy and needs no such check: this process
    // creates all its state.
    let mut is_latest = context.data_dir.identity().membership == MembershipState::Empty;

    loop {
        match context.data_dir.identity().membership {
            MembershipState::Empty => bootstrap::discover_cluster(membership).await?,
            MembershipState::Bootstrapping(agreement) if !is_latest => {
                // Check that the data directory is not an outdated copy from the time of the
                // bootstrap, because the other founding nodes may have created the cluster long
                // ago.
                let meta_replica = agreement
                    .founders
                    .get(&context.node)
                    .map_or(0, |member| member.meta_replica);
                stale_dir::verify_data_dir(membership, meta_replica, agreement.founders).await?;
                is_latest = true;
            }
            MembershipState::Bootstrapping(agreement) if agreement.initiator == context.node => {
                bootstrap::bootstrap_cluster(membership, &agreement).await?
            }
            MembershipState::Bootstrapping(agreement) => {
                bootstrap::wait_for_bootstrap(membership, &agreement).await?
            }
            MembershipState::Member {
                cluster_id,
                meta_replica,
            } if !is_latest => {
                context.set_cluster_id(cluster_id);
                match repair::detect_node_corruption(context, meta_replica)? {
                    Some(reason) => {
                        repair::request_replacements_for_corrupt_replicas(
                            membership,
                            meta_replica,
                            reason,
                        )
                        .await?
                    }
                    None => {
                        stale_dir::verify_data_dir(membership, meta_replica, BTreeMap::new())
                            .await?
                    }
                }
                is_latest = true;
            }
            MembershipState::Member {
                cluster_id,
                meta_replica,
            } => {
                context.set_cluster_id(cluster_id);
                fetch_state::fetch_meta_snapshot_if_needed(membership, ReplicaId(meta_replica))
                    .await;
                match start_meta_group(membership, meta_replica, None).await {
                    Err(error) if error.is_disk_full() => {
                        wait_for_disk_space(meta_replica, &error).await
                    }
                    started => {
                        started?;
                        break;
                    }
                }
            }
        }
        if membership.should_stop() {
            return Ok(());
        }
    }

    run_member_record_update_loop(membership).await;
    Ok(())
}

/// Keeps this node's member record (address, settings and runtime information) up to date, and runs
/// periodic housekeeping, until the node stops.
async fn run_member_record_update_loop(membership: &Arc<Membership>) {
    let context = &membership.context;
    let mut last_age_increment = context.clock.monotonic_time();
    let mut last_warning = None;
    let mut next_hellos = Duration::ZERO;

    while !membership.should_stop() {
        let woken = membership.announce_now.notified();
        let now = context.clock.monotonic_time();
        if now.saturating_sub(last_age_increment) >= AGE_INCREMENT_INTERVAL {
            last_age_increment = now;
            let history = context.data_dir.logical_age_and_was_copied();
            if let Err(error) = context
                .data_dir
                .set_logical_age_and_was_copied(DataDirHistory {
                    age: history.age + 1,
                    ..history
                })
            {
                tracing::warn!(%error, "failed to record the age of the data directory");
            }
        }

        operator_notes::warn_of_certificate_expiry(context, &mut last_warning);
        if !membership.should_stop() {
            replica_removal::delete_replicas_moved_off_this_node(membership);
        }

        let cluster = context.cluster.load_full();
        let command = cluster.as_ref().and_then(|cluster| {
            let mut local = context.local_node_join_info();
            // A pod that failed to read its zone is most likely where its volume has been.
            if context.config.owns_name && local.zone.is_empty() {
                local
                    .zone
                    .clone_from(&cluster.members.get(&context.node)?.zone);
            }
            meta::update_member(cluster, &local, context.local_node_runtime_info())
        });
        // The update would also declare that this node is no longer lost.
        let command = command.filter(|_| !context.health().of(context.node).is_hung());
        let is_ready = membership.local.startup_progress().is_ready();
        if is_ready && let Some(cluster) = &cluster {
            stale_dir::delete_data_of_removed_replicas(membership, cluster);
        }

        let is_behind = command.is_some() || cluster.is_none() || !is_ready;
        // Every change of the cluster state wakes this loop, and each starting node causes one.
        if is_behind && now >= next_hellos {
            next_hellos = now + CHECK_INTERVAL * 2;
            // Exchange addresses, because peers may still use this node's old address, and this
            // node their old addresses.
            for reason in membership.exchange_hellos().await.0 {
                tracing::error!(%reason, "a member rejects this node");
                *context.membership_failure.lock() = Some(reason);
                membership.local.notify_group_state_change();
            }
        }

        if let Some(command) = command
            && let Err(failure) = context.commit_meta_command(&command).await
        {
            tracing::info!(error = %failure, "this node's member record is not updated yet");
        }

        let delay = if is_behind {
            CHECK_INTERVAL * 3
        } else {
            CHECK_INTERVAL * 30
        };
        let _ = tokio::time::timeout(delay, woken).await;
    }
}
