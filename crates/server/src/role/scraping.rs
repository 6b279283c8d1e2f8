//! Distributed scraping: implements the cluster interface of `scrape` over the coordination store
//! of `replication`.

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use model::seam::{BoxFuture, Fence, KeyValueStore};
use model::{Failure, NodeId};
use replication::Replication;
use replication::coordination::{Coordinator, Lease, Participant, Responder};
use replication::data_dir::MembershipState;
use tokio::sync::watch;

use super::records::ReplicatedRecords;

/// The lease name under which nodes register to share scraping. The lease holder assigns the
/// targets.
const LEASE_NAME: &str = "scrape";
/// The key prefix of the scraper's records in the coordination store.
const PREFIX: &str = "scrape/";
/// The retry delay suggested to a peer while this node is stopping.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The scraper's view of this cluster's coordination store.
pub(super) struct ScrapeCoordination {
    replication: Arc<Replication>,
    coordinator: Coordinator,
    records: ReplicatedRecords,
    peers: watch::Receiver<Vec<Participant>>,
    /// The state of the lease whose holder assigns scrape targets; set once this node has joined
    /// distributed scraping.
    lease: OnceLock<watch::Receiver<Option<Lease>>>,
}

impl ScrapeCoordination {
    /// Creates the scraper's client of the coordination store. This node takes no part in
    /// distributed scraping until `join_distributed_scraping` is called. Must be called inside a
    /// Tokio runtime.
    pub(super) fn new(replication: &Arc<Replication>) -> Arc<Self> {
        let coordinator = replication.coordinator();
        let peers = coordinator.watch_lease_participants(LEASE_NAME);
        Arc::new(Self {
            replication: Arc::clone(replication),
            records: ReplicatedRecords::new(coordinator.clone(), PREFIX),
            coordinator,
            peers,
            lease: OnceLock::new(),
        })
    }

    /// Registers this node as a participant in scraping. `scraper` responds to the requests of
    /// other nodes.
    pub(super) fn join_distributed_scraping(&self, scraper: &Arc<scrape::Manager>) {
        self.lease.get_or_init(|| {
            self.coordinator.register_peer_request_handler(
                LEASE_NAME,
                Arc::new(ScrapeResponder(Arc::downgrade(scraper))),
            );
            self.coordinator.offer_to_hold_lease(LEASE_NAME)
        });
    }

    fn held_target_assignment_lease(&self) -> Option<Lease> {
        self.lease.get()?.borrow().clone()
    }
}

impl scrape::CoordinationStore for ScrapeCoordination {
    fn node_id(&self) -> NodeId {
        self.replication.node_id()
    }

    fn cluster_seed(&self) -> u64 {
        match self.replication.identity().membership {
            MembershipState::Member { cluster_id, .. } => cluster_id,
            MembershipState::Empty | MembershipState::Bootstrapping(_) => 0,
        }
    }

    fn reachable_nodes(&self) -> Vec<NodeId> {
        self.peers
            .borrow()
            .iter()
            .map(|participant| participant.node)
            .collect()
    }

    fn member_names(&self) -> Vec<(NodeId, String)> {
        self.replication.member_names()
    }

    fn target_assigner_node(&self) -> Option<NodeId> {
        self.coordinator.lease_holder(LEASE_NAME)
    }

    fn is_target_assigner(&self) -> bool {
        self.held_target_assignment_lease().is_some()
    }

    fn records(&self) -> &dyn KeyValueStore {
        &self.records
    }

    fn subscribe_changes(&self) -> watch::Receiver<u64> {
        self.coordinator.watch_changes_under(PREFIX.as_bytes())
    }

    fn fence_former_scrapers<'a>(&'a self, fence: &'a Fence) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(self.replication.fence_former_scrape_owners(fence))
    }

    fn send_request(
        &self,
        node: NodeId,
        request: Vec<u8>,
    ) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        Box::pin(
            self.coordinator
                .send_request_to_node(node, LEASE_NAME, request),
        )
    }

    fn announce_scraping_stopped(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if self.lease.get().is_some()
                && let Err(error) = self.coordinator.withdraw_lease_offer(LEASE_NAME).await
            {
                tracing::info!(%error, "failed to hand over scrape targets; other nodes take them over once this node is unreachable");
            }
        })
    }
}

/// Passes the requests of other nodes to the scrape manager.
struct ScrapeResponder(Weak<scrape::Manager>);

impl Responder for ScrapeResponder {
    fn respond(&self, request: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        Box::pin(async move {
            let stopping = || Failure::unavailable("the node is stopping", RETRY_AFTER);
            self.0
                .upgrade()
                .ok_or_else(stopping)?
                .handle_peer_request(&request)
                .await
        })
    }
}
