//! Leases for tasks that one node performs for the whole cluster, and the small state that these tasks keep.
//!
//! Each node publishes its capabilities. The meta group's leader records which nodes respond and grants each lease to one of
//! them, which keeps it until it is gone or releases it. The grant is a log entry, and the holder makes every write
//! conditional on it. Nothing therefore depends on clocks: a replaced holder that does not know it yet cannot store
//! anything. Nothing is written while nothing changes.
//!
//! | key of the meta state | value |
//! |---|---|
//! | `duty/here/NODE` | the node's incarnation, its start time (ms) and its capabilities |
//! | `duty/live` | the nodes that respond, with their incarnations |
//! | `duty/lease/NAME` | the holder: node, incarnation, and the number of handovers |
//! | `duty/data/…` | data of lease holders; a key that ends with a node's id is removed with that node |

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use model::message_markers::NO_RESPONDER;
use model::seam::{BoxFuture, Clock as _};
use model::{Failure, NodeId};
use parking_lot::{Mutex, RwLock};
use storage::{MetaPair, MetaWrite};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::agreed_time::AgreedClock;
use crate::context::Context;
use crate::error::RETRY;
use crate::raft::command::Command;
use state::{CoordinationState, LeaseHolder, NodePresence, here_key, lease_key};

const DATA: &[u8] = b"duty/data/";

mod quorum;
mod state;

pub use quorum::Quorum;

/// Between two looks at who answers.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Looks in a row that must find a node silent. They are counted, not timed: a process that was frozen first hears what the
/// others have to say.
const SILENT: u32 = 4;
/// How long nothing of an answer to a question may come.
const ANSWER: Duration = Duration::from_secs(10);
/// How long a node that gives a duty up waits for a majority to note it.
const FAREWELL: Duration = Duration::from_secs(2);
/// The first byte of questions; parts of queries have others.
const QUESTION: u8 = 0xd0;

/// A change of the table of duties: a key with its new value, or without one.
pub type CoordinationWrite = (Vec<u8>, Option<Vec<u8>>);

/// That this node does a duty, until another one has it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lease {
    name: String,
    holder: LeaseHolder,
}

impl Lease {
    /// Which duty.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// How often the duty has changed hands: greater than that of every lease before.
    pub fn number(&self) -> u64 {
        self.holder.number
    }
}

/// One of the nodes that share a duty.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Participant {
    /// The node.
    pub node: NodeId,
    /// Tells this run of its process from others.
    pub life: u64,
    /// Since when it is there, ms since 1970.
    pub since: i64,
}

/// Why a write of a duty was not made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaseWriteError {
    /// Another node has the duty now.
    Lost,
    /// It may have been made or not; it can be repeated.
    Failed(Failure),
}

/// Answers questions about a duty, see [`Coordinator::ask`].
pub trait Responder: Send + Sync {
    /// The answer, for a node of this cluster.
    fn answer(&self, question: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>>;
}

/// What this node knows of duties.
pub(crate) struct State {
    context: Arc<Context>,
    time: Arc<AgreedClock>,
    /// What this node can do, and who waits for having it.
    offers: Mutex<BTreeMap<&'static str, watch::Sender<Option<Lease>>>>,
    participants: Mutex<BTreeMap<&'static str, watch::Sender<Vec<Participant>>>>,
    handlers: RwLock<HashMap<&'static str, Arc<dyn Responder>>>,
    since: Mutex<i64>,
    again: Notify,
    /// Counts on whenever something of the meta state has changed here.
    changes: watch::Sender<u64>,
    /// The log index at which it was last looked at.
    seen: AtomicU64,
}

impl State {
    pub(crate) fn new(context: Arc<Context>, time: Arc<AgreedClock>) -> Arc<Self> {
        Arc::new(Self {
            context,
            time,
            offers: Mutex::default(),
            participants: Mutex::default(),
            handlers: RwLock::default(),
            since: Mutex::default(),
            again: Notify::new(),
            changes: watch::Sender::default(),
            seen: AtomicU64::new(0),
        })
    }

    /// Lets go of those who answer: they may hold the node itself.
    pub(crate) fn end(&self) {
        self.handlers.write().clear();
        self.offers.lock().clear();
        self.participants.lock().clear();
    }

    /// Tells those who wait what the state says at the log index `at`.
    fn publish(&self, board: &CoordinationState, at: u64, node: NodeId, life: u64) {
        let mut is_new = self.seen.swap(at, Ordering::Relaxed) != at;
        for (name, sender) in &*self.offers.lock() {
            let holder = board.leases.get(*name).filter(|held| (held.node, held.life) == (node, life));
            let lease = holder.map(|holder| Lease { name: (*name).to_owned(), holder: *holder });
            is_new |= sender.send_if_modified(|now| std::mem::replace(now, lease.clone()) != lease);
        }
        for (name, sender) in &*self.participants.lock() {
            let participants = board.participants(name);
            is_new |=
                sender.send_if_modified(|now| std::mem::replace(now, participants.clone()) != participants);
        }
        if is_new {
            self.changes.send_modify(|count| *count += 1);
        }
    }
}

/// Follows the state of duties, says what this node can do, and brings it up to date while this node leads the meta group.
pub(crate) fn start(state: &Arc<State>) {
    let state = Arc::clone(state);
    state.context.raft.data.clone().spawn(async move {
        *state.since.lock() = state.time.now_ms();
        let life = state.context.life;
        let mut silent: BTreeMap<NodeId, u32> = BTreeMap::new();
        let mut looked = Instant::now();
        let mut failed = false;
        while !state.context.stopping.load(Ordering::Relaxed) {
            let Some(mut applied) = state.context.meta.load().as_ref().map(|meta| meta.applied()) else {
                return;
            };
            // Marks what is there by now as seen: whatever comes after the look below wakes this.
            applied.borrow_and_update();
            if looked.elapsed() >= CHECK_INTERVAL {
                looked = Instant::now();
                silent = count_silent(&state.context, &silent);
            }
            let outcome = look(&state, life, &silent).await;
            if let Err(failure) = &outcome
                && !failed
            {
                tracing::info!(%failure, "lease assignment pending");
            }
            failed = outcome.is_err();
            tokio::select! {
                changed = applied.changed() => if changed.is_err() {
                    // The group is started anew, or the node stops.
                    tokio::time::sleep(CHECK_INTERVAL).await;
                },
                () = state.again.notified() => {}
                () = tokio::time::sleep(CHECK_INTERVAL) => {}
            }
        }
    });
}

/// How many looks in a row each other node has been silent.
fn count_silent(context: &Context, before: &BTreeMap<NodeId, u32>) -> BTreeMap<NodeId, u32> {
    let nodes = context.peers.nodes().into_iter().filter(|node| *node != context.node);
    let silent = nodes.filter(|node| context.peers.silence(*node) >= context.raft.times.silence);
    silent.map(|node| (node, before.get(&node).map_or(1, |count| count + 1))).collect()
}

async fn look(state: &Arc<State>, life: u64, silent: &BTreeMap<NodeId, u32>) -> Result<(), Failure> {
    let Some(cluster) = state.context.cluster.load_full() else { return Ok(()) };
    let at = state.context.store.meta().mark().0;
    let mut board = CoordinationState::read(state.context.store.meta())?;
    state.publish(&board, at.0, state.context.node, life);
    let names: Vec<String> = state.offers.lock().keys().map(|name| (*name).to_owned()).collect();
    let known = board.here.get(&state.context.node);
    if known.map_or(!names.is_empty(), |known| known.life != life || known.names != names) {
        let own = NodePresence { life, since: *state.since.lock(), names };
        let command = Command {
            expect: vec![(here_key(state.context.node), known.map(NodePresence::encode))],
            writes: vec![MetaWrite::Put { key: here_key(state.context.node), value: own.encode() }],
        };
        if state.context.command(&command).await? {
            board.here.insert(state.context.node, own);
        }
    }
    let leads = state.context.meta.load().as_ref().is_some_and(|meta| meta.leading().is_some());
    let answers = |node: NodeId| silent.get(&node).is_none_or(|count| *count < SILENT);
    if leads && let Some(new) = board.reconciled(answers, |node| cluster.members.contains_key(&node)) {
        let mut command = new.command(&board);
        let gone: Vec<String> = board
            .here
            .keys()
            .filter(|node| !new.here.contains_key(node))
            .map(|node| format!("{:016x}", node.0))
            .collect();
        if !gone.is_empty() {
            let pairs = state.context.store.meta().scan(DATA)?;
            let theirs =
                pairs.into_iter().filter(|(key, _)| gone.iter().any(|id| key.ends_with(id.as_bytes())));
            command.writes.extend(theirs.map(|(key, _)| MetaWrite::Delete { key }));
        }
        // Where others got ahead the next look sees it.
        state.context.command(&command).await?;
    }
    Ok(())
}

/// The duties of a cluster, on one of its nodes. Cheap to clone.
#[derive(Clone)]
pub struct Coordinator(pub(crate) Weak<State>);

impl std::fmt::Debug for Coordinator {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Coordinator")
    }
}

impl Coordinator {
    fn state(&self) -> Result<Arc<State>, Failure> {
        self.0.upgrade().ok_or_else(|| Failure::unavailable("the node is stopping", RETRY))
    }

    /// This node, in this run of its process.
    pub fn me(&self) -> Result<Participant, Failure> {
        let state = self.state()?;
        let since = *state.since.lock();
        Ok(Participant { node: state.context.node, life: state.context.life, since })
    }

    /// Says that this node can do `name`, a word. Gives the lease while it is the one that does it. Only after a lease was
    /// seen here does [`Coordinator::read`] hold all that those before it wrote.
    pub fn offer(&self, name: &'static str) -> watch::Receiver<Option<Lease>> {
        let Ok(state) = self.state() else { return watch::channel(None).1 };
        let offered = state.offers.lock().entry(name).or_insert_with(|| watch::channel(None).0).subscribe();
        state.again.notify_one();
        offered
    }

    /// The nodes that can do `name` and answer, by id.
    pub fn participants(&self, name: &'static str) -> watch::Receiver<Vec<Participant>> {
        let Ok(state) = self.state() else { return watch::channel(Vec::new()).1 };
        let participants =
            state.participants.lock().entry(name).or_insert_with(|| watch::channel(Vec::new()).0).subscribe();
        state.again.notify_one();
        participants
    }

    /// Says that this node cannot do `name` any more; whoever can has it within a moment. Who says it mostly stops, so it waits
    /// a moment at most: others miss it soon.
    pub async fn withdraw(&self, name: &'static str) -> Result<(), Failure> {
        let late = |_| Err(Failure::unavailable("no quorum of the cluster is reachable", RETRY));
        tokio::time::timeout(FAREWELL, self.leave(name)).await.unwrap_or_else(late)
    }

    async fn leave(&self, name: &'static str) -> Result<(), Failure> {
        let state = self.state()?;
        if let Some(sender) = state.offers.lock().remove(name) {
            sender.send_replace(None);
        }
        let board = CoordinationState::read(state.context.store.meta())?;
        let Some(here) = board.here.get(&state.context.node) else { return Ok(()) };
        let mut less = here.clone();
        less.names.retain(|known| known != name);
        let command = Command {
            expect: vec![(here_key(state.context.node), Some(here.encode()))],
            writes: vec![MetaWrite::Put { key: here_key(state.context.node), value: less.encode() }],
        };
        // Not held: it has just changed, and is brought up to date by the next look.
        state.context.command(&command).await.map(|_| ())
    }

    /// Makes all writes or none, on the disks of a majority when it returns, as long as `lease` is the one in force.
    pub async fn write(&self, lease: &Lease, writes: Vec<CoordinationWrite>) -> Result<(), LeaseWriteError> {
        let state = self.state().map_err(LeaseWriteError::Failed)?;
        let expect = vec![(lease_key(&lease.name), Some(lease.holder.encode()))];
        match state
            .context
            .command(&Command { expect, writes: writes.into_iter().map(stored).collect() })
            .await
        {
            Ok(true) => Ok(()),
            Ok(false) => Err(LeaseWriteError::Lost),
            Err(failure) => Err(LeaseWriteError::Failed(failure)),
        }
    }

    /// The same on the condition that each key in `expect` has that value. False when one has not: then nothing is written,
    /// or this very change was made before and only the answer to it was lost.
    pub async fn change(
        &self,
        expect: Vec<CoordinationWrite>,
        writes: Vec<CoordinationWrite>,
    ) -> Result<bool, Failure> {
        let expect = expect.into_iter().map(|(key, value)| (data_key(&key), value)).collect();
        self.state()?
            .context
            .command(&Command { expect, writes: writes.into_iter().map(stored).collect() })
            .await
    }

    /// All pairs whose key begins with `prefix`, as this node knows them.
    pub fn read(&self, prefix: &[u8]) -> Result<Vec<MetaPair>, Failure> {
        let pairs = self.state()?.context.store.meta().scan(&data_key(prefix))?;
        Ok(pairs.into_iter().map(|(key, value)| (key[DATA.len()..].to_vec(), value)).collect())
    }

    /// The value of `key` as this node knows it.
    pub fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Failure> {
        Ok(self.state()?.context.store.meta().get(&data_key(key))?)
    }

    /// Counts on whenever what [`Coordinator::read`] gives may have changed.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.state().map_or_else(|_| watch::channel(0).1, |state| state.changes.subscribe())
    }

    /// Has `handler` answer the questions about `name` that other nodes ask this one.
    pub fn answer(&self, name: &'static str, handler: Arc<dyn Responder>) {
        if let Ok(state) = self.state() {
            state.handlers.write().insert(name, handler);
        }
    }

    /// Who does `name`, as far as this node knows.
    pub fn holder(&self, name: &str) -> Option<NodeId> {
        let text = self.state().ok()?.context.store.meta().get(&lease_key(name)).ok()??;
        Some(LeaseHolder::decode(std::str::from_utf8(&text).ok()?)?.node)
    }

    /// Asks whoever does `name`.
    pub async fn ask(&self, name: &str, question: Vec<u8>) -> Result<Vec<u8>, Failure> {
        let nobody = || Failure::unavailable(format!("no node currently holds the lease {name:?}"), RETRY);
        self.ask_node(self.holder(name).ok_or_else(nobody)?, name, question).await
    }

    /// Asks a node.
    pub async fn ask_node(&self, node: NodeId, name: &str, question: Vec<u8>) -> Result<Vec<u8>, Failure> {
        let state = self.state()?;
        if node == state.context.node {
            return answer(&state, name, question).await;
        }
        let mut asked = vec![QUESTION, name.len() as u8];
        asked.extend_from_slice(name.as_bytes());
        asked.extend_from_slice(&question);
        Ok(state.context.peers.fragment(node, asked.into(), ANSWER).await?)
    }
}

pub(crate) fn data_key(key: &[u8]) -> Vec<u8> {
    [DATA, key].concat()
}

fn stored((key, value): CoordinationWrite) -> MetaWrite {
    let key = data_key(&key);
    match value {
        Some(value) => MetaWrite::Put { key, value },
        None => MetaWrite::Delete { key },
    }
}

async fn answer(state: &State, name: &str, question: Vec<u8>) -> Result<Vec<u8>, Failure> {
    let handler = state.handlers.read().get(name).cloned();
    let none = || Failure::unavailable(format!("this node {NO_RESPONDER} {name:?} just now"), RETRY);
    handler.ok_or_else(none)?.answer(question).await
}

/// Answers what another node asked, if it is a question about a duty.
pub(crate) async fn answer_peer(state: &State, asked: &Bytes) -> Option<Result<Vec<u8>, Failure>> {
    let (&QUESTION, rest) = asked.split_first()? else { return None };
    let (length, rest) = rest.split_first()?;
    let (name, question) = rest.split_at_checked(usize::from(*length))?;
    Some(answer(state, std::str::from_utf8(name).ok()?, question.to_vec()).await)
}

#[cfg(test)]
mod tests;
