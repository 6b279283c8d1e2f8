//! Rule coordination between nodes, through the coordination store.
//!
//! Many groups are due at about the same time, so their changes are batched briefly into one log entry.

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

/// The duty of evaluating rules, which all nodes share.
const RULES: &str = "rules";
/// Before the keys of rules.
pub(in crate::role) const PREFIX: &str = "rules/";
/// How long changes are gathered.
const GATHER: Duration = Duration::from_millis(5);
/// The most changes in one entry, and the bytes after which no more are added.
const MOST: (usize, usize) = (2000, 1 << 20);

/// A change of one key that waits for its turn.
struct Change {
    key: Vec<u8>,
    before: Option<Vec<u8>>,
    after: Option<Vec<u8>>,
    done: oneshot::Sender<Result<bool, Failure>>,
}

/// The table of rules of this node's cluster.
pub(super) struct RuleCoordination {
    duties: Coordinator,
    availability: Arc<Availability>,
    me: Peer,
    peers: watch::Receiver<Vec<Participant>>,
    changes: mpsc::UnboundedSender<Change>,
}

fn peer(participant: &Participant) -> Peer {
    Peer { node: participant.node.0, life: participant.life, since: participant.since }
}

impl RuleCoordination {
    /// The table, on which this node does not take part yet. Must be called inside a runtime.
    pub(super) fn new(duties: Coordinator, availability: Arc<Availability>) -> Result<Self, Failure> {
        let (changes, waiting) = mpsc::unbounded_channel();
        tokio::spawn(make(duties.clone(), waiting));
        let me = peer(&duties.me()?);
        Ok(Self { peers: duties.participants(RULES), me, duties, availability, changes })
    }

    /// Has this node evaluate rules; `rules` answers the others.
    pub(super) fn join(&self, rules: &Arc<ruler::Manager>) {
        self.duties.answer(RULES, Arc::new(RulesResponder(Arc::downgrade(rules))));
        // Nobody alone has this duty.
        drop(self.duties.offer(RULES));
    }

    /// Tells the others that this node evaluates none any more.
    pub(super) async fn leave(&self) {
        if let Err(error) = self.duties.withdraw(RULES).await {
            tracing::info!(%error, "failed to hand over rule groups; other nodes take them over once this node is unreachable");
        }
    }
}

impl ruler::CoordinationStore for RuleCoordination {
    fn me(&self) -> Peer {
        self.me
    }

    fn peers(&self) -> Vec<Peer> {
        self.peers.borrow().iter().map(peer).collect()
    }

    fn read(&self, prefix: &str) -> Result<Vec<(String, Vec<u8>)>, Failure> {
        let pairs = self.duties.read(format!("{PREFIX}{prefix}").as_bytes())?;
        let name = |key: Vec<u8>| String::from_utf8_lossy(&key[PREFIX.len()..]).into_owned();
        Ok(pairs.into_iter().map(|(key, value)| (name(key), value)).collect())
    }

    fn get(&self, key: &str) -> Result<Option<Vec<u8>>, Failure> {
        self.duties.get(format!("{PREFIX}{key}").as_bytes())
    }

    fn change(
        &self,
        key: String,
        before: Option<Vec<u8>>,
        after: Option<Vec<u8>>,
    ) -> BoxFuture<'_, Result<bool, Failure>> {
        let (done, made) = oneshot::channel();
        let change = Change { key: format!("{PREFIX}{key}").into_bytes(), before, after, done };
        Box::pin(async move {
            let stopping = || Failure::unavailable("the node is stopping", Duration::from_secs(1));
            self.changes.send(change).map_err(|_| stopping())?;
            made.await.unwrap_or_else(|_| Err(stopping()))
        })
    }

    fn changes(&self) -> watch::Receiver<u64> {
        self.duties.changes()
    }

    fn was_ingesting(&self, at: i64) -> BoxFuture<'_, bool> {
        Box::pin(self.availability.was_ingesting(at))
    }

    fn ask(&self, peer: Peer) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        Box::pin(self.duties.ask_node(NodeId(peer.node), RULES, Vec::new()))
    }
}

/// Makes changes as they come, those of a moment at once.
async fn make(duties: Coordinator, mut waiting: mpsc::UnboundedReceiver<Change>) {
    while let Some(first) = waiting.recv().await {
        tokio::time::sleep(GATHER).await;
        let size = |change: &Change| {
            [&change.before, &change.after].into_iter().flatten().map(Vec::len).sum::<usize>()
        };
        let (mut bytes, mut changes) = (size(&first), vec![first]);
        while changes.len() < MOST.0
            && bytes < MOST.1
            && let Ok(next) = waiting.try_recv()
        {
            bytes += size(&next);
            changes.push(next);
        }
        // The next ones are gathered while these are on their way.
        tokio::spawn(make_all(duties.clone(), changes));
    }
}

async fn make_all(duties: Coordinator, changes: Vec<Change>) {
    let keys: BTreeSet<&[u8]> = changes.iter().map(|change| change.key.as_slice()).collect();
    if keys.len() == changes.len() {
        let expect = changes.iter().map(|change| (change.key.clone(), change.before.clone())).collect();
        let writes = changes.iter().map(|change| (change.key.clone(), change.after.clone())).collect();
        let made = duties.change(expect, writes).await;
        if made != Ok(false) {
            for change in changes {
                // Who does not wait any more finds out by the table.
                let _ = change.done.send(made.clone());
            }
            return;
        }
    }
    // One of them holds the others up.
    let alone = changes.into_iter().map(|change| async {
        let made = make_one(&duties, &change).await;
        let _ = change.done.send(made);
    });
    join_all(alone).await;
}

async fn make_one(duties: &Coordinator, change: &Change) -> Result<bool, Failure> {
    let Change { key, before, after, .. } = change;
    let pair = |value: &Option<Vec<u8>>| vec![(key.clone(), value.clone())];
    Ok(duties.change(pair(before), pair(after)).await?
        // Made before, and only the answer to it was lost.
        || duties.change(pair(after), Vec::new()).await?)
}

/// Answers other nodes.
struct RulesResponder(std::sync::Weak<ruler::Manager>);

impl Responder for RulesResponder {
    fn answer(&self, _question: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        Box::pin(async move {
            let stopping = || Failure::unavailable("the node is stopping", Duration::from_secs(1));
            Ok(self.0.upgrade().ok_or_else(stopping)?.told())
        })
    }
}
