//! Several scrapers in one process that share targets over a table in memory.

use std::sync::Weak;
use std::sync::atomic::{AtomicBool, Ordering};

use discovery::{Discovery, TargetGroup};
use http_client::test_server::{Server, text};
use model::seam::{
    BoxFuture, FencingToken, SampleSink, SystemClock, TargetsView as _, WriteBatch, WriteReport,
};
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use tokio::sync::mpsc;

use super::*;
use crate::config::{Config, JobConfig};
use crate::{Manager, Options};

pub(crate) const NODES: [NodeId; 3] = [NodeId(0xa1b2_c3d4), NodeId(0xb5a6_9788), NodeId(0xc0ff_ee11)];
pub(crate) const TARGETS: usize = 30;

/// What the nodes have in common.
pub(crate) struct Common {
    table: Mutex<BTreeMap<String, Vec<u8>>>,
    /// What nodes see of it while their replicas lag.
    lagging: Mutex<Option<BTreeMap<String, Vec<u8>>>>,
    peers: Mutex<Vec<NodeId>>,
    changes: watch::Sender<u64>,
    /// Fences in the order in which they were put up.
    fences: Mutex<Vec<Fence>>,
    /// Whether shards answer.
    fails: AtomicBool,
    pub(crate) managers: Mutex<BTreeMap<NodeId, Weak<Manager>>>,
}

impl Common {
    pub(crate) fn set_mates(&self, peers: &[NodeId]) {
        *self.peers.lock() = peers.to_vec();
        self.changes.send_modify(|count| *count += 1);
    }
}

struct Seat(Arc<Common>, NodeId);

impl CoordinationStore for Seat {
    fn me(&self) -> NodeId {
        self.1
    }

    fn seed(&self) -> u64 {
        7
    }

    fn peers(&self) -> Vec<NodeId> {
        self.0.peers.lock().clone()
    }

    fn members(&self) -> Vec<(NodeId, String)> {
        NODES.into_iter().zip(["a", "b", "c"]).map(|(node, name)| (node, name.to_owned())).collect()
    }

    fn assigner(&self) -> Option<NodeId> {
        self.0.peers.lock().first().copied()
    }

    fn assigns(&self) -> bool {
        self.assigner() == Some(self.1)
    }

    fn read(&self, prefix: &str) -> Result<Vec<(String, Vec<u8>)>, Failure> {
        let table = self.0.lagging.lock().clone().unwrap_or_else(|| self.0.table.lock().clone());
        let pairs = table.iter().filter(|(key, _)| key.starts_with(prefix));
        Ok(pairs.map(|(key, value)| (key.clone(), value.clone())).collect())
    }

    fn tell(&self, key: String, value: Vec<u8>) -> BoxFuture<'_, Result<(), Failure>> {
        self.0.table.lock().insert(key, value);
        self.0.changes.send_modify(|count| *count += 1);
        Box::pin(std::future::ready(Ok(())))
    }

    fn publish(
        &self,
        key: String,
        before: Option<Vec<u8>>,
        value: Vec<u8>,
    ) -> BoxFuture<'_, Result<bool, Failure>> {
        Box::pin(async move {
            let is_current = self.0.table.lock().get(&key) == before.as_ref();
            if is_current { self.tell(key, value).await.map(|()| true) } else { Ok(false) }
        })
    }

    fn changes(&self) -> watch::Receiver<u64> {
        self.0.changes.subscribe()
    }

    fn fence<'a>(&'a self, fence: &'a Fence) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(async move {
            if self.0.fails.load(Ordering::Relaxed) {
                return Err(Failure::unavailable("no leader", AGAIN));
            }
            self.0.fences.lock().push(fence.clone());
            Ok(())
        })
    }

    fn ask(&self, node: NodeId, question: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        let manager = self.0.managers.lock().get(&node).and_then(Weak::upgrade);
        let gone = || Failure::unavailable("the node is gone", AGAIN);
        Box::pin(async move { manager.ok_or_else(gone)?.answer(&question).await })
    }

    fn leave(&self) -> BoxFuture<'_, ()> {
        let left: Vec<NodeId> = self.peers().into_iter().filter(|node| *node != self.1).collect();
        self.0.set_mates(&left);
        Box::pin(std::future::ready(()))
    }
}

/// What a node has written: which node, which target by its label `instance`, and the token.
pub(crate) type Written = (NodeId, String, Option<FencingToken>);

struct Sink(NodeId, mpsc::UnboundedSender<Written>);

impl SampleSink for Sink {
    fn write(&self, batch: WriteBatch) -> BoxFuture<'_, Result<WriteReport, Failure>> {
        let floats = model::seam::fake::RecordingSink::floats(&batch);
        let instance =
            floats.first().and_then(|(labels, ..)| labels.get("instance")).unwrap_or("").to_owned();
        // The test may have seen enough.
        let _ = self.1.send((self.0, instance, batch.token));
        Box::pin(async { Ok(WriteReport::default()) })
    }
}

pub(crate) struct Check {
    pub(crate) common: Arc<Common>,
    pub(crate) nodes: Vec<Arc<Manager>>,
    pub(crate) written: mpsc::UnboundedReceiver<Written>,
}

impl Check {
    async fn new(server: &Server) -> Self {
        let group = |n: usize| TargetGroup {
            targets: vec![server.host()],
            labels: [("instance", format!("t{n}"))].into_iter().collect(),
            ..TargetGroup::default()
        };
        let fixed = Discovery::Static((0..TARGETS).map(group).collect());
        Self::with(|job, _| job.discovery = vec![fixed.clone()]).await
    }

    /// Three nodes, `node0` to `node2`, whose job is as `change` makes it for each.
    pub(crate) async fn with(change: impl Fn(&mut JobConfig, usize)) -> Self {
        let common = Arc::new(Common {
            table: Mutex::default(),
            lagging: Mutex::default(),
            peers: Mutex::new(NODES.to_vec()),
            changes: watch::channel(0).0,
            fences: Mutex::default(),
            fails: AtomicBool::new(false),
            managers: Mutex::default(),
        });
        let (sender, written) = mpsc::unbounded_channel();
        let mut nodes = Vec::new();
        for (at, node) in NODES.into_iter().enumerate() {
            let (sink, clock) = (Arc::new(Sink(node, sender.clone())), Arc::new(SystemClock::new()));
            let options = Options { user_agent: format!("node{at}"), ..Options::default() };
            let manager = Arc::new(Manager::new(options, sink, clock, &mut Registry::default()));
            common.managers.lock().insert(node, Arc::downgrade(&manager));
            manager.share(Arc::new(Seat(Arc::clone(&common), node)));
            nodes.push(manager);
        }
        let mut job = JobConfig::new("j");
        (job.interval, job.timeout) = (Duration::from_millis(100), Duration::from_millis(100));
        for (at, node) in nodes.iter().enumerate() {
            let mut job = job.clone();
            change(&mut job, at);
            node.apply(Config { jobs: vec![job] }).await.unwrap();
        }
        Self { common, nodes, written }
    }

    /// Waits until the last to write each target are `nodes`, all of them, and gives how many each has.
    pub(crate) async fn until_shared(&mut self, nodes: &[NodeId]) -> BTreeMap<NodeId, usize> {
        let mut owners: BTreeMap<String, NodeId> = BTreeMap::new();
        let search = async {
            loop {
                let (node, target, token) = self.written.recv().await.expect("the scrapers run");
                let token = token.expect("who shares has a token");
                let is_behind =
                    |fence: &Fence| fence.epoch == token.epoch && fence.buckets.contains(&token.bucket);
                assert!(self.common.fences.lock().iter().any(is_behind), "the fence comes first");
                // The end of a target has no series.
                if !target.is_empty() {
                    owners.insert(target, node);
                }
                let mut counts: BTreeMap<NodeId, usize> = BTreeMap::new();
                owners.values().for_each(|node| *counts.entry(*node).or_default() += 1);
                if owners.len() == TARGETS && counts.keys().eq(nodes) {
                    return counts;
                }
            }
        };
        tokio::time::timeout(Duration::from_secs(30), search).await.expect("the targets are shared")
    }
}

#[tokio::test]
async fn targets_are_shared_and_move_when_nodes_go_and_come() {
    let server = Server::start(|_| text("a 1\n")).await;
    let mut check = Check::new(&server).await;
    check.until_shared(&NODES).await;
    check.common.set_mates(&NODES[..2]);
    let counts = check.until_shared(&NODES[..2]).await;
    assert!(counts.values().all(|count| *count <= TARGETS * 23 / 40 + 1), "{counts:?}");
    // The one that went had no reason to stop but the table.
    assert!(check.nodes[2].active().is_empty());

    // Every node shows all, and names who is missing.
    for node in &check.nodes[..2] {
        let all = node.everywhere().await;
        assert_eq!((all.active.len(), all.pools.len(), all.notes.len()), (TARGETS, 1, 1), "{:?}", all.notes);
        assert!(all.notes[0].contains("node c is unreachable"));
        assert!(
            all.active.iter().all(|target| ["a", "b"].contains(&target.node.as_str())),
            "{:?}",
            all.active
        );
    }

    check.common.set_mates(&NODES);
    check.until_shared(&NODES).await;
    // Who leaves goes once the others have its targets.
    check.nodes[1].leave().await;
    assert!(check.nodes[1].active().is_empty());
    check.until_shared(&[NODES[0], NODES[2]]).await;
    for node in &check.nodes {
        node.shutdown().await;
    }
}

#[tokio::test]
async fn a_shard_that_does_not_answer_is_told_later() {
    let server = Server::start(|_| text("a 1\n")).await;
    let mut check = Check::new(&server).await;
    check.until_shared(&NODES).await;
    check.common.fails.store(true, Ordering::Relaxed);
    let before = check.common.fences.lock().len();
    check.common.set_mates(&NODES[..1]);
    // What it scrapes goes on meanwhile: the shard that does not answer stores nothing either.
    let all = async {
        while check.nodes[0].active().len() < TARGETS {
            check.written.recv().await.expect("the scrapers run");
        }
    };
    tokio::time::timeout(Duration::from_secs(30), all).await.expect("one has everything");
    check.common.fails.store(false, Ordering::Relaxed);
    let told = async {
        while check.common.fences.lock().len() == before {
            check.written.recv().await.expect("the scrapers run");
        }
    };
    tokio::time::timeout(Duration::from_secs(30), told).await.expect("the shard is told");
    for node in &check.nodes {
        node.shutdown().await;
    }
}

#[tokio::test]
async fn no_epoch_goes_back_while_the_assigner_does_not_see_its_own_table_yet() {
    let server = Server::start(|_| text("a 1\n")).await;
    let mut check = Check::new(&server).await;
    check.until_shared(&NODES).await;
    let common = Arc::clone(&check.common);
    let (shared, seat) = (check.nodes[0].shared_for_tests(), Seat(Arc::clone(&common), NODES[0]));
    let table = || AssignmentTable::decode(&common.table.lock()[TABLE]).unwrap();
    *common.lagging.lock() = Some(common.table.lock().clone());
    let rest = [NODES[0], NODES[2]];
    for peers in [&NODES[..2], &rest] {
        let before = table();
        common.set_mates(peers);
        assigner::publish(&shared, &seat, &[]).await.unwrap();
        let after = table();
        assert!((0..4096).all(|bucket| after.since(bucket) >= before.since(bucket)));
    }
    *common.lagging.lock() = None;
    common.set_mates(&rest);
    check.until_shared(&rest).await;
}
