//! Leases for tasks that one node performs for the whole cluster, and the small state that these
//! tasks keep.
//!
//! Each node publishes its capabilities. The meta group's leader records which nodes are live and
//! grants each lease to one of them, which keeps it until it is gone or releases it. The grant is a
//! log entry, and the holder makes every write conditional on it. Nothing therefore depends on
//! clocks: a replaced holder that does not know it yet cannot store anything. Nothing is written
//! while nothing changes.
//!
//! | key of the meta state | value |
//! |---|---|
//! | `duty/here/NODE` | the node's incarnation, its start time (ms) and its capabilities |
//! | `duty/live` | the nodes that respond and follow the meta group, with their incarnations |
//! | `duty/lease/NAME` | the holder: node, incarnation, and the number of handovers |
//! | `duty/data/…` | data of lease holders; a key that ends with a node's id is removed with that node |

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use model::seam::{BoxFuture, Clock as _};
use model::{Failure, NodeId, Reason};
use parking_lot::{Mutex, RwLock};
use storage::{MetaPair, MetaWrite};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

pub use self::keys::series_origins_key;
use crate::cluster_time::AgreedClock;
use crate::context::Context;
use crate::error::RETRY_AFTER;
use crate::meta::cluster_state_change_count;
use crate::raft::command::Command;
use liveness::Liveness;
use state::{CoordinationState, LeaseHolder, NodePresence, lease_key, node_presence_key};

const DATA_PREFIX: &[u8] = b"duty/data/";

mod activation;
pub mod keys;
mod liveness;
mod quorum;
mod state;
mod suspension;

pub use activation::ActingNodes;
pub use quorum::Quorum;

/// The interval between checks of which nodes are reachable.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How long a coordination request to another node may go without receiving any part of its
/// response.
const RPC_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a node that withdraws from a lease waits for a quorum to commit the withdrawal.
const WITHDRAW_TIMEOUT: Duration = Duration::from_secs(2);
/// The first byte of coordination requests, which distinguishes them from query fragments.
const REQUEST_TAG: u8 = 0xd0;

/// A write to the coordination store: a key with its new value, or with `None` to delete it.
pub type CoordinationWrite = (Vec<u8>, Option<Vec<u8>>);

/// This node's exclusive permission to do a job for the cluster. Valid until the lease is
/// reassigned.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lease {
    name: String,
    holder: LeaseHolder,
}

impl Lease {
    /// Returns the name of the job that the lease is for.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns how often the lease has been assigned to a new holder. The count is greater than the
    /// one that any earlier holder saw, unless no node offered to hold the lease in between.
    pub fn lease_handover_count(&self) -> u64 {
        self.holder.handover_count
    }
}

/// A node that offers to hold a lease, and so takes part in the job that the lease is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Participant {
    /// The id of the participating node.
    pub node: NodeId,
    /// Distinguishes this run of the node's process from other runs.
    pub incarnation: u64,
    /// When the node's current process started, in ms since the Unix epoch.
    pub since: i64,
}

/// The error of a write that is conditional on a lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaseWriteError {
    /// Another node holds the lease now.
    Lost,
    /// The write failed, but may still have been committed. It is safe to retry.
    Failed(Failure),
}

/// Handles requests to a lease holder or participant; see
/// [`Coordinator::send_request_to_lease_holder`].
pub trait Responder: Send + Sync {
    /// Returns the response to a request from a node of this cluster.
    fn respond(&self, request: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>>;
}

/// The subscription to the records under a prefix.
#[derive(Default)]
struct PrefixWatch {
    published_count: Option<u64>,
    changes: watch::Sender<u64>,
}

/// This node's local state of leases, participants and request handlers.
pub(crate) struct CoordinatorInner {
    context: Arc<Context>,
    time: Arc<AgreedClock>,
    /// The leases that this node offers to hold, each with the channel that notifies its
    /// subscribers.
    offers: Mutex<BTreeMap<&'static str, watch::Sender<Option<Lease>>>>,
    participants: Mutex<BTreeMap<&'static str, watch::Sender<Vec<Participant>>>>,
    handlers: RwLock<HashMap<&'static str, Arc<dyn Responder>>>,
    started_at_ms: Mutex<i64>,
    liveness: Mutex<Liveness>,
    suspension: Mutex<suspension::Suspension>,
    reconcile_now: Notify,
    /// A counter that is incremented whenever this node's replica of the meta Raft group's state
    /// has changed.
    changes: watch::Sender<u64>,
    changes_by_prefix: Mutex<BTreeMap<Vec<u8>, PrefixWatch>>,
    /// The log index of the meta Raft group at which this node's subscribers were last notified of
    /// the current lease holders.
    published_index: AtomicU64,
}

impl CoordinatorInner {
    pub(crate) fn new(context: Arc<Context>, time: Arc<AgreedClock>) -> Arc<Self> {
        Arc::new(Self {
            context,
            time,
            offers: Mutex::default(),
            participants: Mutex::default(),
            handlers: RwLock::default(),
            started_at_ms: Mutex::default(),
            liveness: Mutex::default(),
            suspension: Mutex::default(),
            reconcile_now: Notify::new(),
            changes: watch::Sender::default(),
            changes_by_prefix: Mutex::default(),
            published_index: AtomicU64::new(0),
        })
    }

    /// Drops all handlers and subscriptions. Handlers may hold a reference to the node, which would
    /// keep it alive.
    pub(crate) fn shutdown(&self) {
        self.handlers.write().clear();
        self.offers.lock().clear();
        self.participants.lock().clear();
    }

    /// Notifies subscribers of the leases and participants in `stored`, the state at log index
    /// `index`. This node has no part in the leases that are `suspended`.
    fn notify_lease_subscribers(
        &self,
        stored: &CoordinationState,
        index: u64,
        suspended: &BTreeSet<&str>,
    ) {
        let (node, incarnation) = (self.context.node, self.context.incarnation);
        let mut has_changed = false;
        for (name, sender) in &*self.offers.lock() {
            let holder = stored
                .leases
                .get(*name)
                .filter(|held| (held.node, held.incarnation) == (node, incarnation))
                .filter(|_| !suspended.contains(name));
            let lease = holder.map(|holder| Lease {
                name: (*name).to_owned(),
                holder: *holder,
            });
            has_changed |= sender
                .send_if_modified(|current| std::mem::replace(current, lease.clone()) != lease);
        }
        for (name, sender) in &*self.participants.lock() {
            let mut participants = stored.lease_candidates(name);
            participants.retain(|it| it.node != node || !suspended.contains(name));
            has_changed |= sender.send_if_modified(|current| {
                std::mem::replace(current, participants.clone()) != participants
            });
        }
        if self.published_index.swap(index, Ordering::Relaxed) != index || has_changed {
            self.changes.send_modify(|count| *count += 1);
        }

        let table = self.context.store.meta_table();
        let shared = cluster_state_change_count(table) + CoordinationState::change_count(table);
        for (prefix, watch) in &mut *self.changes_by_prefix.lock() {
            let count = shared + table.change_count_for_key_prefix(prefix);
            if watch.published_count.replace(count) != Some(count) || has_changed {
                watch.changes.send_modify(|count| *count += 1);
            }
        }
    }
}

/// Starts the task that follows the coordination state, publishes this node's capabilities, and
/// assigns leases while this node leads the meta group.
pub(crate) fn start_coordination_task(state: &Arc<CoordinatorInner>) {
    let state = Arc::clone(state);
    state.context.raft.data_runtime.clone().spawn(async move {
        *state.started_at_ms.lock() = state.time.now_ms();
        let mut last_check = Instant::now();
        let mut has_failed = false;
        let mut cached = (None, CoordinationState::default());
        let mut published = None;

        while !state.context.stopping.load(Ordering::Relaxed) {
            let Some(mut applied) = state
                .context
                .meta
                .load()
                .as_ref()
                .map(|meta| meta.watch_applied())
            else {
                return;
            };
            // Mark the current applied log index as seen before reconciling the leases, so that any
            // entry applied from now on wakes this task again.
            applied.borrow_and_update();
            if last_check.elapsed() >= CHECK_INTERVAL {
                last_check = Instant::now();
                state.liveness.lock().check_peers(&state.context);
            }

            let outcome = reconcile_leases(&state, &mut published, &mut cached).await;
            if let Err(failure) = &outcome
                && !has_failed
            {
                tracing::info!(error = %failure, "lease assignment pending");
            }
            has_failed = outcome.is_err();

            tokio::select! {
                changed = applied.changed() => if changed.is_err() {
                    // The watch channel is closed because the meta group is restarting or the node
                    // is stopping.
                    tokio::time::sleep(CHECK_INTERVAL).await;
                },
                () = state.reconcile_now.notified() => {}
                () = tokio::time::sleep(CHECK_INTERVAL) => {}
            }
        }
    });
}

/// Notifies local lease subscribers, updates this node's record of the leases that it offers to
/// hold and, on the meta group's leader, reassigns leases.
async fn reconcile_leases(
    state: &Arc<CoordinatorInner>,
    published: &mut Option<NodePresence>,
    (read_at_count, stored): &mut (Option<u64>, CoordinationState),
) -> Result<(), Failure> {
    let Some(cluster) = state.context.cluster.load_full() else {
        return Ok(());
    };
    let table = state.context.store.meta_table();
    let index = table.applied_index_and_raft_state().0;
    let count = Some(CoordinationState::change_count(table));
    if *read_at_count != count {
        (*stored, *read_at_count) = (CoordinationState::read_from_table(table)?, count);
    }
    let mut names = Vec::from_iter(state.offers.lock().keys().copied());
    let suspended = {
        let mut suspension = state.suspension.lock();
        suspension.record_offers(names.iter().copied(), stored);
        suspension.suspended.clone()
    };
    state.notify_lease_subscribers(stored, index.0, &suspended);

    names.retain(|name| !suspended.contains(name));
    let presence = NodePresence {
        incarnation: state.context.incarnation,
        since: *state.started_at_ms.lock(),
        offers: names.into_iter().map(str::to_owned).collect(),
    };
    // A bypassed replica may not show what this node has published.
    let is_frozen =
        (state.context.meta.load().as_ref()).is_some_and(|it| it.participation.is_bypassed());
    let recorded = stored.presence.get(&state.context.node);
    let known = published.as_ref().filter(|_| is_frozen).or(recorded);
    if known.map_or(!presence.offers.is_empty(), |known| *known != presence) {
        let key = node_presence_key(state.context.node);
        let is_unchanged = (key.clone(), recorded.map(NodePresence::encode));
        let command = Command {
            conditions: Vec::from_iter((!is_frozen).then_some(is_unchanged)),
            writes: vec![MetaWrite::Put {
                key,
                value: presence.encode(),
            }],
        };
        if state.context.commit_meta_command(&command).await? {
            stored.presence.insert(state.context.node, presence.clone());
            (*published, *read_at_count) = (Some(presence), None);
        }
    }

    let term = (state.context.meta.load().as_ref()).and_then(|meta| meta.leader_term());
    let reassigned = term.and_then(|_| {
        let mut liveness = state.liveness.lock();
        if liveness.term != term {
            liveness.check_peers(&state.context);
        }
        stored.reassign_leases(
            |node| liveness.is_live(node, stored.live.contains_key(&node)),
            |node| cluster.members.contains_key(&node),
        )
    });
    if let Some(new) = reassigned {
        let mut command = new.build_conditional_update(stored);
        let removed_ids: Vec<String> = stored
            .presence
            .keys()
            .filter(|node| !new.presence.contains_key(node))
            .map(|node| format!("{:016x}", node.0))
            .collect();
        if !removed_ids.is_empty() {
            let pairs = state
                .context
                .store
                .meta_table()
                .scan_by_prefix(DATA_PREFIX)?;
            let orphaned = pairs
                .into_iter()
                .filter(|(key, _)| removed_ids.iter().any(|id| key.ends_with(id.as_bytes())));
            command
                .writes
                .extend(orphaned.map(|(key, _)| MetaWrite::Delete { key }));
        }

        // If a concurrent change makes the command's preconditions fail, the next reconciliation
        // retries.
        state.context.commit_meta_command(&command).await?;
    }
    Ok(())
}

/// A node's handle to the cluster's leases and coordination store. Cheap to clone.
#[derive(Clone)]
pub struct Coordinator(pub(crate) Weak<CoordinatorInner>);

impl std::fmt::Debug for Coordinator {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Coordinator")
    }
}

impl Coordinator {
    fn upgrade_weak_handle(&self) -> Result<Arc<CoordinatorInner>, Failure> {
        self.0
            .upgrade()
            .ok_or_else(|| Failure::unavailable("the node is stopping", RETRY_AFTER))
    }

    /// Returns the [`Participant`] record of this node, with its current incarnation and start
    /// time.
    pub fn local_lease_participant(&self) -> Result<Participant, Failure> {
        let state = self.upgrade_weak_handle()?;
        let since = *state.started_at_ms.lock();
        Ok(Participant {
            node: state.context.node,
            incarnation: state.context.incarnation,
            since,
        })
    }

    /// Offers to hold the lease `name`, which must be a single word. The returned channel contains
    /// the lease while this node holds it. [`Coordinator::list_entries_with_key_prefix`] is certain
    /// to return everything that earlier holders wrote only after the lease has appeared in that
    /// channel.
    pub fn offer_to_hold_lease(&self, name: &'static str) -> watch::Receiver<Option<Lease>> {
        let Ok(state) = self.upgrade_weak_handle() else {
            return watch::channel(None).1;
        };
        let receiver = state
            .offers
            .lock()
            .entry(name)
            .or_insert_with(|| watch::channel(None).0)
            .subscribe();
        state.reconcile_now.notify_one();
        receiver
    }

    /// Watches the reachable nodes that offer to hold the lease `name`, sorted by id.
    pub fn watch_lease_participants(
        &self,
        name: &'static str,
    ) -> watch::Receiver<Vec<Participant>> {
        let Ok(state) = self.upgrade_weak_handle() else {
            return watch::channel(Vec::new()).1;
        };
        let participants = state
            .participants
            .lock()
            .entry(name)
            .or_insert_with(|| watch::channel(Vec::new()).0)
            .subscribe();
        state.reconcile_now.notify_one();
        participants
    }

    /// On the meta group's leader, whether `node` keeps its replica of the coordination store up to
    /// date, which a participant that is out of disk space does not. If it `did_before`, a stall of a
    /// few seconds is tolerated.
    pub fn is_node_up_to_date(&self, node: NodeId, did_before: bool) -> bool {
        (self.upgrade_weak_handle())
            .is_ok_and(|it| it.liveness.lock().follows_meta_group(node, did_before))
    }

    /// Withdraws this node's offer for the lease `name`, so that another participant gets it
    /// promptly. Waits only briefly: the caller is usually stopping, which the other nodes soon
    /// detect anyway.
    pub async fn withdraw_lease_offer(&self, name: &'static str) -> Result<(), Failure> {
        let timed_out = |_| {
            Err(Failure::unavailable(
                "no quorum of the cluster is reachable",
                RETRY_AFTER,
            ))
        };
        tokio::time::timeout(WITHDRAW_TIMEOUT, self.commit_lease_offer_withdrawal(name))
            .await
            .unwrap_or_else(timed_out)
    }

    async fn commit_lease_offer_withdrawal(&self, name: &'static str) -> Result<(), Failure> {
        let state = self.upgrade_weak_handle()?;
        if let Some(sender) = state.offers.lock().remove(name) {
            sender.send_replace(None);
        }

        let stored = CoordinationState::read_from_table(state.context.store.meta_table())?;
        let Some(presence) = stored.presence.get(&state.context.node) else {
            return Ok(());
        };
        let mut updated = presence.clone();
        updated.offers.retain(|offered| offered != name);

        let command = Command {
            conditions: vec![(
                node_presence_key(state.context.node),
                Some(presence.encode()),
            )],
            writes: vec![MetaWrite::Put {
                key: node_presence_key(state.context.node),
                value: updated.encode(),
            }],
        };
        // If the precondition fails, this node's record of offered leases has just changed, and the
        // next `reconcile_leases` updates it.
        state
            .context
            .commit_meta_command(&command)
            .await
            .map(|_| ())
    }

    /// Commits `writes` atomically if `lease` is still in force. They are durable on a quorum when
    /// this returns.
    pub async fn write_if_lease_is_held(
        &self,
        lease: &Lease,
        writes: Vec<CoordinationWrite>,
    ) -> Result<(), LeaseWriteError> {
        let state = self
            .upgrade_weak_handle()
            .map_err(LeaseWriteError::Failed)?;
        let expect = vec![(lease_key(&lease.name), Some(lease.holder.encode()))];
        match state
            .context
            .commit_meta_command(&Command {
                conditions: expect,
                writes: writes.into_iter().map(to_meta_table_write).collect(),
            })
            .await
        {
            Ok(true) => Ok(()),
            Ok(false) => Err(LeaseWriteError::Lost),
            Err(failure) => Err(LeaseWriteError::Failed(failure)),
        }
    }

    /// Commits `writes` atomically if each key in `expect` has the given value. Returns false if a
    /// key has another value: then either nothing was written, or this same change was committed
    /// earlier and only its response was lost.
    pub async fn compare_and_set(
        &self,
        expect: Vec<CoordinationWrite>,
        writes: Vec<CoordinationWrite>,
    ) -> Result<bool, Failure> {
        let expect = expect
            .into_iter()
            .map(|(key, value)| (prefixed_coordination_store_key(&key), value))
            .collect();
        self.upgrade_weak_handle()?
            .context
            .commit_meta_command(&Command {
                conditions: expect,
                writes: writes.into_iter().map(to_meta_table_write).collect(),
            })
            .await
    }

    /// Returns the key-value pairs of the coordination store whose key begins with `prefix`, read
    /// from the local replica.
    pub fn list_entries_with_key_prefix(&self, prefix: &[u8]) -> Result<Vec<MetaPair>, Failure> {
        let pairs = self
            .upgrade_weak_handle()?
            .context
            .store
            .meta_table()
            .scan_by_prefix(&prefixed_coordination_store_key(prefix))?;
        Ok(pairs
            .into_iter()
            .map(|(key, value)| (key[DATA_PREFIX.len()..].to_vec(), value))
            .collect())
    }

    /// Returns the value of `key` in the coordination store, read from the local replica.
    pub fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Failure> {
        Ok(self
            .upgrade_weak_handle()?
            .context
            .store
            .meta_table()
            .get(&prefixed_coordination_store_key(key))?)
    }

    /// Watches a counter that is incremented whenever the result of
    /// [`Coordinator::list_entries_with_key_prefix`] may have changed.
    pub fn watch_coordination_store_changes(&self) -> watch::Receiver<u64> {
        self.upgrade_weak_handle()
            .map_or_else(|_| watch::channel(0).1, |state| state.changes.subscribe())
    }

    /// Like [`Coordinator::watch_coordination_store_changes`], but ignores the records outside
    /// `prefix`. Changes of the members and leases still count.
    pub fn watch_changes_under(&self, prefix: &[u8]) -> watch::Receiver<u64> {
        let Ok(state) = self.upgrade_weak_handle() else {
            return watch::channel(0).1;
        };
        let mut watches = state.changes_by_prefix.lock();
        let watch = watches.entry(prefixed_coordination_store_key(prefix));
        state.reconcile_now.notify_one();
        watch.or_default().changes.subscribe()
    }

    /// Registers `handler` for the requests about `name` that this node receives.
    pub fn register_peer_request_handler(&self, name: &'static str, handler: Arc<dyn Responder>) {
        if let Ok(state) = self.upgrade_weak_handle() {
            state.handlers.write().insert(name, handler);
        }
    }

    /// Returns the holder of the lease `name` according to the local replica.
    pub fn lease_holder(&self, name: &str) -> Option<NodeId> {
        let text = self
            .upgrade_weak_handle()
            .ok()?
            .context
            .store
            .meta_table()
            .get(&lease_key(name))
            .ok()??;
        Some(LeaseHolder::decode(std::str::from_utf8(&text).ok()?)?.node)
    }

    /// Sends a request to the holder of the lease `name`.
    pub async fn send_request_to_lease_holder(
        &self,
        name: &str,
        request: Vec<u8>,
    ) -> Result<Vec<u8>, Failure> {
        let no_holder = || {
            Failure::unavailable(
                format!("no node currently holds the lease {name:?}"),
                RETRY_AFTER,
            )
            .with_reason(Reason::NoLeaseHolder)
        };
        self.send_request_to_node(
            self.lease_holder(name).ok_or_else(no_holder)?,
            name,
            request,
        )
        .await
    }

    /// Sends a request to the handler for `name` on `node`, which may be this node.
    pub async fn send_request_to_node(
        &self,
        node: NodeId,
        name: &str,
        request: Vec<u8>,
    ) -> Result<Vec<u8>, Failure> {
        let state = self.upgrade_weak_handle()?;
        if node == state.context.node {
            return dispatch_request_to_named_handler(&state, name, request).await;
        }

        let mut message = vec![REQUEST_TAG, name.len() as u8];
        message.extend_from_slice(name.as_bytes());
        message.extend_from_slice(&request);
        Ok(state
            .context
            .peers
            .evaluate_fragment(node, message.into(), RPC_IDLE_TIMEOUT)
            .await?)
    }
}

pub(crate) fn prefixed_coordination_store_key(key: &[u8]) -> Vec<u8> {
    [DATA_PREFIX, key].concat()
}

fn to_meta_table_write((key, value): CoordinationWrite) -> MetaWrite {
    let key = prefixed_coordination_store_key(&key);
    match value {
        Some(value) => MetaWrite::Put { key, value },
        None => MetaWrite::Delete { key },
    }
}

async fn dispatch_request_to_named_handler(
    state: &CoordinatorInner,
    name: &str,
    request: Vec<u8>,
) -> Result<Vec<u8>, Failure> {
    if name == activation::REQUEST_NAME {
        return activation::handle_request(state, &request).await;
    }
    let handler = state.handlers.read().get(name).cloned();
    let no_handler = || {
        Failure::unavailable(
            format!("this node currently has no handler for {name:?}"),
            RETRY_AFTER,
        )
        .with_reason(Reason::NoHandler)
    };
    call_handler(&*handler.ok_or_else(no_handler)?, request).await
}

/// Calls `handler` as for another node. It may load the stored rules and routes of all tenants, so
/// it must not fail for lack of the memory of the HTTP request that has caused the call.
async fn call_handler(handler: &dyn Responder, request: Vec<u8>) -> Result<Vec<u8>, Failure> {
    model::regex::poll_with_allowance(None, async { handler.respond(request).await }).await
}

/// Handles a message from a peer. Returns `None` if it is not a coordination request.
pub(crate) async fn handle_peer_request(
    state: &CoordinatorInner,
    message: &Bytes,
) -> Option<Result<Vec<u8>, Failure>> {
    let (name, request) = split_request(message)?;
    Some(dispatch_request_to_named_handler(state, name, request.to_vec()).await)
}

/// Returns the handler's name and the body of a coordination request, or `None` for another message.
pub(crate) fn split_request(message: &[u8]) -> Option<(&str, &[u8])> {
    let (length, rest) = message.strip_prefix(&[REQUEST_TAG])?.split_first()?;
    let (name, request) = rest.split_at_checked(usize::from(*length))?;
    Some((std::str::from_utf8(name).ok()?, request))
}

#[cfg(test)]
mod tests;
