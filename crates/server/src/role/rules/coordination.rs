//! Rule coordination between nodes, through the coordination store.
//!
//! Many rule groups are evaluated at about the same time, so their changes are briefly batched into
//! one Raft log entry.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use model::seam::BoxFuture;
use model::{Failure, NodeId};
use replication::coordination::{Coordinator, Participant, Responder};
use ruler::Peer;
use tokio::sync::{mpsc, oneshot, watch};

use crate::role::availability::Availability;

/// The lease name under which nodes register to share the evaluation of rules.
const LEASE_NAME: &str = "rules";
/// The key prefix of the ruler's records in the coordination store.
pub(in crate::role) const PREFIX: &str = "rules/";
/// How long writes to the coordination store are collected into one batch.
const BATCH_DELAY: Duration = Duration::from_millis(5);
/// The limits of a batch of writes, which becomes one Raft log entry: the maximum number of writes,
/// and the size in bytes after which no more are added.
const BATCH_LIMITS: (usize, usize) = (2000, 1 << 20);

/// A queued compare-and-swap of one key.
struct PendingChange {
    key: Vec<u8>,
    before: Option<Vec<u8>>,
    after: Option<Vec<u8>>,
    done: oneshot::Sender<Result<bool, Failure>>,
}

/// The ruler's view of this cluster's coordination store.
pub(super) struct RuleCoordination {
    coordinator: Coordinator,
    availability: Arc<Availability>,
    me: Peer,
    peers: watch::Receiver<Vec<Participant>>,
    changes: mpsc::UnboundedSender<PendingChange>,
}

fn participant_to_peer(participant: &Participant) -> Peer {
    Peer {
        node: participant.node.0,
        incarnation: participant.incarnation,
        live_since: participant.since,
    }
}

impl RuleCoordination {
    /// Creates the ruler's client of the coordination store. This node evaluates no rules until
    /// `register_as_rule_evaluator` is called. Must be called inside a Tokio runtime.
    pub(super) fn new(
        coordinator: Coordinator,
        availability: Arc<Availability>,
    ) -> Result<Self, Failure> {
        let (changes, pending) = mpsc::unbounded_channel();
        tokio::spawn(commit_coordination_changes_in_batches(
            coordinator.clone(),
            pending,
        ));
        let me = participant_to_peer(&coordinator.local_lease_participant()?);
        Ok(Self {
            peers: coordinator.watch_lease_participants(LEASE_NAME),
            me,
            coordinator,
            availability,
            changes,
        })
    }

    /// Registers this node as an evaluator of rules. `rules` responds to the requests of other
    /// nodes.
    pub(super) fn register_as_rule_evaluator(&self, rules: &Arc<ruler::Manager>) {
        self.coordinator.register_peer_request_handler(
            LEASE_NAME,
            Arc::new(RulesResponder(Arc::downgrade(rules))),
        );
        // Offering to hold the lease is only a way to be listed among the nodes that evaluate
        // rules. All listed nodes evaluate rules, so it does not matter which one gets the lease.
        drop(self.coordinator.offer_to_hold_lease(LEASE_NAME));
    }

    /// Notifies the other nodes that this node no longer evaluates rules.
    pub(super) async fn deregister_as_rule_evaluator(&self) {
        if let Err(error) = self.coordinator.withdraw_lease_offer(LEASE_NAME).await {
            tracing::info!(%error, "failed to hand over rule groups; other nodes take them over once this node is unreachable");
        }
    }
}

impl ruler::CoordinationStore for RuleCoordination {
    fn local_peer(&self) -> Peer {
        self.me
    }

    fn live_peers(&self) -> Vec<Peer> {
        self.peers
            .borrow()
            .iter()
            .map(participant_to_peer)
            .collect()
    }

    fn list_prefix(&self, prefix: &str) -> Result<Vec<(String, Vec<u8>)>, Failure> {
        let pairs = self
            .coordinator
            .list_entries_with_key_prefix(format!("{PREFIX}{prefix}").as_bytes())?;
        let name = |key: Vec<u8>| String::from_utf8_lossy(&key[PREFIX.len()..]).into_owned();
        Ok(pairs
            .into_iter()
            .map(|(key, value)| (name(key), value))
            .collect())
    }

    fn get(&self, key: &str) -> Result<Option<Vec<u8>>, Failure> {
        self.coordinator.get(format!("{PREFIX}{key}").as_bytes())
    }

    fn compare_and_set(
        &self,
        key: String,
        before: Option<Vec<u8>>,
        after: Option<Vec<u8>>,
    ) -> BoxFuture<'_, Result<bool, Failure>> {
        let (done, outcome) = oneshot::channel();
        let change = PendingChange {
            key: format!("{PREFIX}{key}").into_bytes(),
            before,
            after,
            done,
        };
        Box::pin(async move {
            let stopping = || Failure::unavailable("the node is stopping", Duration::from_secs(1));
            self.changes.send(change).map_err(|_| stopping())?;
            outcome.await.unwrap_or_else(|_| Err(stopping()))
        })
    }

    fn watch_changes(&self) -> watch::Receiver<u64> {
        self.coordinator.watch_coordination_store_changes()
    }

    fn was_cluster_ingesting_at(&self, at: i64) -> BoxFuture<'_, bool> {
        Box::pin(self.availability.was_ingestion_available_at(at))
    }

    fn fetch_rule_group_statuses(&self, peer: Peer) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        Box::pin(
            self.coordinator
                .send_request_to_node(NodeId(peer.node), LEASE_NAME, Vec::new()),
        )
    }
}

/// Commits changes as they arrive, batching those that arrive close together.
async fn commit_coordination_changes_in_batches(
    coordinator: Coordinator,
    mut pending: mpsc::UnboundedReceiver<PendingChange>,
) {
    while let Some(first) = pending.recv().await {
        tokio::time::sleep(BATCH_DELAY).await;
        let size = |change: &PendingChange| {
            [&change.before, &change.after]
                .into_iter()
                .flatten()
                .map(Vec::len)
                .sum::<usize>()
        };

        let mut bytes = size(&first);
        let mut changes = vec![first];
        while changes.len() < BATCH_LIMITS.0
            && bytes < BATCH_LIMITS.1
            && let Ok(next) = pending.try_recv()
        {
            bytes += size(&next);
            changes.push(next);
        }

        // Commit in a separate task, so that this loop can collect the next batch of changes
        // meanwhile.
        tokio::spawn(commit_coordination_batch(coordinator.clone(), changes));
    }
}

async fn commit_coordination_batch(coordinator: Coordinator, changes: Vec<PendingChange>) {
    let keys: BTreeSet<&[u8]> = changes.iter().map(|change| change.key.as_slice()).collect();
    if keys.len() == changes.len() {
        let expect = changes
            .iter()
            .map(|change| (change.key.clone(), change.before.clone()))
            .collect();
        let writes = changes
            .iter()
            .map(|change| (change.key.clone(), change.after.clone()))
            .collect();
        let outcome = coordinator.compare_and_set(expect, writes).await;
        if outcome != Ok(false) {
            for change in changes {
                // Sending the result fails only if the caller has stopped waiting; it then reads
                // the outcome from the coordination store.
                let _ = change.done.send(outcome.clone());
            }
            return;
        }
    }

    // The batch has a conflict or a duplicate key, so commit each change separately.
    let separate = changes.into_iter().map(|change| async {
        let outcome = commit_coordination_change(&coordinator, &change).await;
        let _ = change.done.send(outcome);
    });
    join_all(separate).await;
}

async fn commit_coordination_change(
    coordinator: &Coordinator,
    change: &PendingChange,
) -> Result<bool, Failure> {
    let PendingChange {
        key, before, after, ..
    } = change;
    let pair = |value: &Option<Vec<u8>>| vec![(key.clone(), value.clone())];
    Ok(
        coordinator.compare_and_set(pair(before), pair(after)).await?
        // The change may have been committed earlier, with only the response lost.
        || coordinator.compare_and_set(pair(after), Vec::new()).await?,
    )
}

/// Responds to other nodes with the state of this node's rules.
struct RulesResponder(std::sync::Weak<ruler::Manager>);

impl Responder for RulesResponder {
    fn respond(&self, _request: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        Box::pin(async move {
            let stopping = || Failure::unavailable("the node is stopping", Duration::from_secs(1));
            Ok(self
                .0
                .upgrade()
                .ok_or_else(stopping)?
                .encode_owned_group_views())
        })
    }
}
