//! Rule coordination between nodes, through the coordination store.

use std::sync::Arc;
use std::time::Duration;

use model::seam::{BoxFuture, KeyValueStore};
use model::{Failure, NodeId, TenantId};
use replication::coordination::{Coordinator, Participant, Responder};
use ruler::{Outage, Peer};
use tokio::sync::watch;

use crate::role::records::ReplicatedRecords;

/// The lease name under which nodes register to share the evaluation of rules.
pub(super) const LEASE_NAME: &str = "rules";
/// The key prefix of the ruler's records in the coordination store.
pub(in crate::role) const PREFIX: &str = replication::coordination::keys::RULES_PREFIX;
/// The request for group views with their holds, which d66c025c omits for any other request.
const WITH_HOLDS: &[u8] = b"holds";

/// The ruler's view of this cluster's coordination store.
pub(super) struct RuleCoordination {
    coordinator: Coordinator,
    pub(super) outages: Arc<outages::Tracker>,
    me: Peer,
    peers: watch::Receiver<Vec<Participant>>,
    records: ReplicatedRecords,
    /// Every node that was ever live, for the seeded bug `no-takeover`.
    #[cfg(feature = "seeded_bugs")]
    known_peers: parking_lot::Mutex<std::collections::BTreeMap<u64, Peer>>,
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
        outages: Arc<outages::Tracker>,
    ) -> Result<Self, Failure> {
        let me = participant_to_peer(&coordinator.local_lease_participant()?);
        Ok(Self {
            peers: coordinator.watch_lease_participants(LEASE_NAME),
            me,
            records: ReplicatedRecords::new(coordinator.clone(), PREFIX),
            coordinator,
            outages,
            #[cfg(feature = "seeded_bugs")]
            known_peers: Default::default(),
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
        #[cfg(feature = "seeded_bugs")]
        if crate::role::has_seeded_bug("no-takeover") {
            let (live, mut known) = (self.peers.borrow(), self.known_peers.lock());
            known.extend(live.iter().map(|it| (it.node.0, participant_to_peer(it))));
            return known.values().copied().collect();
        }
        self.peers
            .borrow()
            .iter()
            .map(participant_to_peer)
            .collect()
    }

    fn records(&self) -> &dyn KeyValueStore {
        &self.records
    }

    fn watch_changes(&self) -> watch::Receiver<u64> {
        self.coordinator.watch_coordination_store_changes()
    }

    fn watch_changes_under(&self, prefix: &str) -> watch::Receiver<u64> {
        self.coordinator
            .watch_changes_under([PREFIX, prefix].concat().as_bytes())
    }

    fn outages_since<'a>(&'a self, tenant: &'a TenantId, since: i64) -> BoxFuture<'a, Vec<Outage>> {
        Box::pin(self.outages.outages_since(tenant, since))
    }

    fn lacks_configuration(&self) -> bool {
        self.outages.lacks_operator_objects()
    }

    fn fetch_rule_group_statuses(&self, peer: Peer) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        Box::pin(self.coordinator.send_request_to_node(
            NodeId(peer.node),
            LEASE_NAME,
            WITH_HOLDS.to_vec(),
        ))
    }
}

/// Responds to other nodes with the state of this node's rules.
struct RulesResponder(std::sync::Weak<ruler::Manager>);

impl Responder for RulesResponder {
    fn respond(&self, _: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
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
