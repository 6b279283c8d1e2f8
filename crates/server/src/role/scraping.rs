//! Distributed scraping: implements the cluster interface of `scrape` over the coordination store of `replication`.

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use model::seam::{BoxFuture, Fence};
use model::{Failure, NodeId};
use replication::Replication;
use replication::coordination::{Coordinator, Lease, Participant, Responder};
use replication::data_dir::MembershipState;
use tokio::sync::watch;

/// The duty of scraping, which all nodes share. Who holds it alone divides the targets.
const SCRAPE: &str = "scrape";
/// Before the keys of scraping.
const PREFIX: &str = "scrape/";
/// When to try again what others got ahead of.
const AGAIN: Duration = Duration::from_secs(1);

/// Where the scrapers of this node's cluster meet.
pub(super) struct Scraping {
    replication: Arc<Replication>,
    duties: Coordinator,
    peers: watch::Receiver<Vec<Participant>>,
    /// Set once this node takes part.
    lease: OnceLock<watch::Receiver<Option<Lease>>>,
}

impl Scraping {
    /// This node does not take part yet.
    pub(super) fn new(replication: &Arc<Replication>) -> Arc<Self> {
        let duties = replication.duties();
        let peers = duties.participants(SCRAPE);
        Arc::new(Self { replication: Arc::clone(replication), duties, peers, lease: OnceLock::new() })
    }

    /// Has this node take part; `scraper` answers the others.
    pub(super) fn join(&self, scraper: &Arc<scrape::Manager>) {
        self.lease.get_or_init(|| {
            self.duties.answer(SCRAPE, Arc::new(ScrapeResponder(Arc::downgrade(scraper))));
            self.duties.offer(SCRAPE)
        });
    }

    fn lease(&self) -> Option<Lease> {
        self.lease.get()?.borrow().clone()
    }
}

fn key(name: &str) -> Vec<u8> {
    format!("{PREFIX}{name}").into_bytes()
}

impl scrape::CoordinationStore for Scraping {
    fn me(&self) -> NodeId {
        self.replication.node()
    }

    fn seed(&self) -> u64 {
        match self.replication.identity().standing {
            MembershipState::Member { cluster_id, .. } => cluster_id,
            MembershipState::Empty | MembershipState::Forming(_) => 0,
        }
    }

    fn peers(&self) -> Vec<NodeId> {
        self.peers.borrow().iter().map(|participant| participant.node).collect()
    }

    fn members(&self) -> Vec<(NodeId, String)> {
        self.replication.members()
    }

    fn assigner(&self) -> Option<NodeId> {
        self.duties.holder(SCRAPE)
    }

    fn assigns(&self) -> bool {
        self.lease().is_some()
    }

    fn read(&self, prefix: &str) -> Result<Vec<(String, Vec<u8>)>, Failure> {
        let pairs = self.duties.read(&key(prefix))?;
        let name = |key: Vec<u8>| String::from_utf8_lossy(&key[PREFIX.len()..]).into_owned();
        Ok(pairs.into_iter().map(|(key, value)| (name(key), value)).collect())
    }

    fn tell(&self, name: String, value: Vec<u8>) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move {
            let key = key(&name);
            let before = self.duties.get(&key)?;
            let done = self.duties.change(vec![(key.clone(), before)], vec![(key, Some(value))]).await?;
            let ahead = || Failure::unavailable(format!("{name} was changed concurrently"), AGAIN);
            done.then_some(()).ok_or_else(ahead)
        })
    }

    fn publish(
        &self,
        name: String,
        before: Option<Vec<u8>>,
        value: Vec<u8>,
    ) -> BoxFuture<'_, Result<bool, Failure>> {
        Box::pin(self.duties.change(vec![(key(&name), before)], vec![(key(&name), Some(value))]))
    }

    fn changes(&self) -> watch::Receiver<u64> {
        self.duties.changes()
    }

    fn fence<'a>(&'a self, fence: &'a Fence) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(self.replication.fence(fence))
    }

    fn ask(&self, node: NodeId, question: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        Box::pin(self.duties.ask_node(node, SCRAPE, question))
    }

    fn leave(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if self.lease.get().is_some()
                && let Err(error) = self.duties.withdraw(SCRAPE).await
            {
                tracing::info!(%error, "failed to hand over scrape targets; other nodes take them over once this node is unreachable");
            }
        })
    }
}

/// Answers other nodes.
struct ScrapeResponder(Weak<scrape::Manager>);

impl Responder for ScrapeResponder {
    fn answer(&self, question: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        Box::pin(async move {
            let stopping = || Failure::unavailable("the node is stopping", AGAIN);
            self.0.upgrade().ok_or_else(stopping)?.answer(&question).await
        })
    }
}
