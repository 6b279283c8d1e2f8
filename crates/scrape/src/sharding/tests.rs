//! Tests of several scrapers in one process that shard their targets through an in-memory store.

use std::sync::Weak;
use std::sync::atomic::{AtomicBool, Ordering};

use discovery::{Discovery, TargetGroup};
use model::seam::fake::MemoryKeyValueStore;
use model::seam::{
    BoxFuture, FencingToken, KeyValueStore, SampleSink, SystemClock, TargetsView as _, WriteBatch,
    WriteReport,
};
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use testkit::mock_http::{MockServer, prometheus_text_format_response};
use tokio::sync::mpsc;

use super::*;
use crate::config::{Config, JobConfig};
use crate::{Manager, Options};

pub(crate) const NODES: [NodeId; 3] = [
    NodeId(0xa1b2_c3d4),
    NodeId(0xb5a6_9788),
    NodeId(0xc0ff_ee11),
];
pub(crate) const TARGETS: usize = 30;

/// The state of the mock cluster, shared by all its nodes.
pub(crate) struct MockClusterState {
    table: MemoryKeyValueStore,
    peers: Mutex<Vec<NodeId>>,
    changes: watch::Sender<u64>,
    /// The fences (which reject scrapes by former owners of targets) that the nodes have installed,
    /// in order of installation.
    fences: Mutex<Vec<Fence>>,
    /// Whether fencing off the former owners of scrape targets fails, as if a shard did not
    /// respond.
    fence_fails: AtomicBool,
    pub(crate) managers: Mutex<BTreeMap<NodeId, Weak<Manager>>>,
}

impl MockClusterState {
    pub(crate) fn set_peers(&self, peers: &[NodeId]) {
        *self.peers.lock() = peers.to_vec();
        self.changes.send_modify(|count| *count += 1);
    }
}

struct MockStore(Arc<MockClusterState>, NodeId);

impl CoordinationStore for MockStore {
    fn node_id(&self) -> NodeId {
        self.1
    }

    fn cluster_seed(&self) -> u64 {
        7
    }

    fn reachable_nodes(&self) -> Vec<NodeId> {
        self.0.peers.lock().clone()
    }

    fn member_names(&self) -> Vec<(NodeId, String)> {
        NODES
            .into_iter()
            .zip(["a", "b", "c"])
            .map(|(node, name)| (node, name.to_owned()))
            .collect()
    }

    fn target_assigner_node(&self) -> Option<NodeId> {
        self.0.peers.lock().first().copied()
    }

    fn is_target_assigner(&self) -> bool {
        self.target_assigner_node() == Some(self.1)
    }

    fn records(&self) -> &dyn KeyValueStore {
        &self.0.table
    }

    fn subscribe_changes(&self) -> watch::Receiver<u64> {
        self.0.changes.subscribe()
    }

    fn fence_former_scrapers<'a>(&'a self, fence: &'a Fence) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(async move {
            if self.0.fence_fails.load(Ordering::Relaxed) {
                return Err(Failure::unavailable("no leader", RETRY_DELAY));
            }
            self.0.fences.lock().push(fence.clone());
            Ok(())
        })
    }

    fn send_request(
        &self,
        node: NodeId,
        request: Vec<u8>,
    ) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        let manager = self.0.managers.lock().get(&node).and_then(Weak::upgrade);
        let stopped_error = || Failure::unavailable("the node is gone", RETRY_DELAY);
        Box::pin(async move {
            manager
                .ok_or_else(stopped_error)?
                .handle_peer_request(&request)
                .await
        })
    }

    fn announce_scraping_stopped(&self) -> BoxFuture<'_, ()> {
        let remaining: Vec<NodeId> = self
            .reachable_nodes()
            .into_iter()
            .filter(|node| *node != self.1)
            .collect();
        self.0.set_peers(&remaining);
        Box::pin(std::future::ready(()))
    }
}

/// A recorded write: the node, the target's `instance` label, and the fencing token.
pub(crate) type RecordedWrite = (NodeId, String, Option<FencingToken>);

/// An epoch before those of all assignments.
const FENCED_EPOCH: u64 = 1;

struct ChannelSink(NodeId, mpsc::UnboundedSender<RecordedWrite>);

impl SampleSink for ChannelSink {
    fn write(&self, batch: WriteBatch) -> BoxFuture<'_, Result<WriteReport, Failure>> {
        let floats = model::seam::fake::RecordingSink::float_samples(&batch);
        let instance = floats
            .first()
            .and_then(|(labels, ..)| labels.get("instance"))
            .unwrap_or("")
            .to_owned();
        // Like storage after it has merged its oldest fences.
        if batch.token.is_some_and(|token| token.epoch == FENCED_EPOCH) {
            return Box::pin(async {
                tokio::time::sleep(Duration::from_secs(1)).await;
                Ok(WriteReport {
                    rejected: [(model::seam::RejectReason::Fenced, 1)].into(),
                    ..WriteReport::default()
                })
            });
        }
        // A send error is ignored, because the test may have dropped the receiver.
        let _ = self.1.send((self.0, instance, batch.token));
        Box::pin(async { Ok(WriteReport::default()) })
    }
}

fn start_node(
    state: &Arc<MockClusterState>,
    index: usize,
    sender: &mpsc::UnboundedSender<RecordedWrite>,
    dir: &std::path::Path,
) -> Arc<Manager> {
    let node = NODES[index];
    let sink = Arc::new(ChannelSink(node, sender.clone()));
    let clock = Arc::new(SystemClock::new());
    let dir = dir.join(index.to_string());
    std::fs::create_dir_all(&dir).unwrap();
    let options = Options {
        user_agent: format!("node{index}"),
        state_dir: Some(dir),
        ..Options::default()
    };
    let manager = Arc::new(Manager::new(options, sink, clock, &mut Registry::default()));
    state.managers.lock().insert(node, Arc::downgrade(&manager));
    manager.enable_sharding(Arc::new(MockStore(Arc::clone(state), node)));
    manager
}

pub(crate) struct TestCluster {
    pub(crate) state: Arc<MockClusterState>,
    pub(crate) nodes: Vec<Arc<Manager>>,
    pub(crate) written: mpsc::UnboundedReceiver<RecordedWrite>,
    sender: mpsc::UnboundedSender<RecordedWrite>,
    state_dir: tempfile::TempDir,
}

impl TestCluster {
    async fn new(server: &MockServer) -> Self {
        let group = |n: usize| TargetGroup {
            targets: vec![server.host_and_port()],
            labels: [("instance", format!("t{n}"))].into_iter().collect(),
            ..TargetGroup::default()
        };
        let static_source = Discovery::Static((0..TARGETS).map(group).collect());
        Self::start_with_scrape_job(|job, _| job.discovery = vec![static_source.clone()]).await
    }

    /// Starts three nodes, `node0` to `node2`. `configure` adjusts the job for each node index.
    pub(crate) async fn start_with_scrape_job(configure: impl Fn(&mut JobConfig, usize)) -> Self {
        let state = Arc::new(MockClusterState {
            table: MemoryKeyValueStore::default(),
            peers: Mutex::new(NODES.to_vec()),
            changes: watch::channel(0).0,
            fences: Mutex::default(),
            fence_fails: AtomicBool::new(false),
            managers: Mutex::default(),
        });
        let changes = state.changes.clone();
        state
            .table
            .on_change(move || changes.send_modify(|count| *count += 1));

        let (sender, written) = mpsc::unbounded_channel();
        let state_dir = tempfile::tempdir().unwrap();
        let nodes: Vec<_> = (0..NODES.len())
            .map(|index| start_node(&state, index, &sender, state_dir.path()))
            .collect();

        let mut job = JobConfig::new("j");
        (job.interval, job.timeout) = (Duration::from_millis(100), Duration::from_millis(100));
        for (index, node) in nodes.iter().enumerate() {
            let mut job = job.clone();
            configure(&mut job, index);
            node.apply_config(Config { jobs: vec![job] }).await.unwrap();
        }

        Self {
            state,
            nodes,
            written,
            sender,
            state_dir,
        }
    }

    /// Replaces a node by a new process, which has the old one's files if `keeps_files`.
    pub(crate) async fn restart_node(&mut self, index: usize, keeps_files: bool) {
        let old = &self.nodes[index];
        let jobs = vec![(*old.scrape_pools_by_job()["j"].job_config()).clone()];
        old.shutdown().await;
        if !keeps_files {
            std::fs::remove_dir_all(self.state_dir.path().join(index.to_string())).unwrap();
        }
        self.nodes[index] = start_node(&self.state, index, &self.sender, self.state_dir.path());
        self.nodes[index]
            .apply_config(Config { jobs })
            .await
            .unwrap();
        while self.written.try_recv().is_ok() {}
    }

    /// Returns a node's gauges of unscraped targets and of a missing list, after updating them.
    pub(crate) async fn coverage_gauges(&self, index: usize) -> [i64; 2] {
        let node = &self.nodes[index];
        let shared = node.shared_scrape_state_for_tests();
        crate::coverage::update_coverage_metrics(&shared, &node.pools).await;
        let job = node.scrape_pools_by_job()["j"].job_label();
        [
            &shared.metrics.unscraped_targets,
            &shared.metrics.without_list,
        ]
        .map(|gauge| gauge.get_or_create(&job).get())
    }

    /// Waits until the latest writers of the targets are exactly `nodes`. Returns the number of
    /// targets per node.
    pub(crate) async fn wait_until_targets_scraped_by(
        &mut self,
        nodes: &[NodeId],
    ) -> BTreeMap<NodeId, usize> {
        let mut owners: BTreeMap<String, NodeId> = BTreeMap::new();
        let search = async {
            loop {
                let (node, target, token) = self.written.recv().await.expect("the scrapers run");
                let token = token.expect("a sharded write has a fencing token");
                let covers_token = |fence: &Fence| {
                    fence.epoch == token.epoch && fence.buckets.contains(&token.bucket)
                };
                assert!(
                    self.state.fences.lock().iter().any(covers_token),
                    "the fence is installed before the write"
                );

                // Skip the empty batch that marks a target's series stale: it has no `instance`
                // label.
                if !target.is_empty() {
                    owners.insert(target, node);
                }
                let mut counts: BTreeMap<NodeId, usize> = BTreeMap::new();
                owners
                    .values()
                    .for_each(|node| *counts.entry(*node).or_default() += 1);
                if owners.len() == TARGETS && counts.keys().eq(nodes) {
                    return counts;
                }
            }
        };

        tokio::time::timeout(testkit::HANG_TIMEOUT, search)
            .await
            .expect("the targets are sharded across the nodes")
    }
}

#[tokio::test]
async fn targets_are_sharded_and_move_when_nodes_leave_and_join() {
    let server = MockServer::start(|_| prometheus_text_format_response("a 1\n")).await;
    let mut cluster = TestCluster::new(&server).await;
    cluster.wait_until_targets_scraped_by(&NODES).await;

    cluster.state.set_peers(&NODES[..2]);
    // The first assignment is uneven if the assigner has not polled the nodes' loads yet.
    let balanced = async {
        loop {
            let counts = cluster.wait_until_targets_scraped_by(&NODES[..2]).await;
            if counts.values().all(|count| *count <= TARGETS * 23 / 40 + 1) {
                return;
            }
        }
    };
    tokio::time::timeout(testkit::HANG_TIMEOUT, balanced)
        .await
        .expect("the targets are balanced");
    // The removed node stops scraping solely because the table that assigns targets to nodes has
    // changed.
    assert!(cluster.nodes[2].active_targets().is_empty());

    // Every remaining node lists all scrape targets of the cluster, with a note that names the
    // unreachable node.
    for node in &cluster.nodes[..2] {
        let targets = node.targets_on_all_nodes().await;
        assert_eq!(
            (
                targets.active.len(),
                targets.pools.len(),
                targets.notes.len()
            ),
            (TARGETS, 1, 1),
            "{:?}",
            targets.notes
        );
        assert!(targets.notes[0].contains("node c is unreachable"));
        assert!(
            targets
                .active
                .iter()
                .all(|target| ["a", "b"].contains(&target.node.as_str())),
            "{:?}",
            targets.active
        );
    }

    cluster.state.set_peers(&NODES);
    cluster.wait_until_targets_scraped_by(&NODES).await;

    // Leaving completes only once the other nodes have taken over the targets.
    cluster.nodes[1].hand_over_targets().await;
    assert!(cluster.nodes[1].active_targets().is_empty());
    cluster
        .wait_until_targets_scraped_by(&[NODES[0], NODES[2]])
        .await;

    for node in &cluster.nodes {
        node.shutdown().await;
    }
}

#[tokio::test]
async fn fencing_off_former_scrapers_is_retried_for_an_unresponsive_shard() {
    let server = MockServer::start(|_| prometheus_text_format_response("a 1\n")).await;
    let mut cluster = TestCluster::new(&server).await;
    cluster.wait_until_targets_scraped_by(&NODES).await;

    cluster.state.fence_fails.store(true, Ordering::Relaxed);
    let fences_before = cluster.state.fences.lock().len();
    cluster.state.set_peers(&NODES[..1]);
    // The new owner of the targets starts scraping even though the shard has not confirmed that it
    // rejects the former owners' scrapes. That is safe, because an unresponsive shard stores no
    // samples from anyone.
    let owns_all_targets = async {
        while cluster.nodes[0].active_targets().len() < TARGETS {
            cluster.written.recv().await.expect("the scrapers run");
        }
    };
    tokio::time::timeout(testkit::HANG_TIMEOUT, owns_all_targets)
        .await
        .expect("one node owns all targets");

    cluster.state.fence_fails.store(false, Ordering::Relaxed);
    let fence_installed = async {
        while cluster.state.fences.lock().len() == fences_before {
            cluster.written.recv().await.expect("the scrapers run");
        }
    };
    tokio::time::timeout(testkit::HANG_TIMEOUT, fence_installed)
        .await
        .expect("the fence is installed");

    for node in &cluster.nodes {
        node.shutdown().await;
    }
}

#[tokio::test]
async fn scrape_fencing_epochs_never_decrease_after_reading_a_stale_assignment_table() {
    let server = MockServer::start(|_| prometheus_text_format_response("a 1\n")).await;
    let mut cluster = TestCluster::new(&server).await;
    cluster.wait_until_targets_scraped_by(&NODES).await;
    let state = Arc::clone(&cluster.state);
    let shared = cluster.nodes[0].shared_scrape_state_for_tests();
    let store = MockStore(Arc::clone(&state), NODES[0]);
    let table = || AssignmentTable::decode(&state.table.entries()[TABLE_KEY]).unwrap();

    state.table.set_lagging(true);
    let remaining = [NODES[0], NODES[2]];
    for peers in [&NODES[..2], &remaining] {
        let before = table();
        state.set_peers(peers);
        assigner::publish_scrape_target_assignments(&shared, &store, &[])
            .await
            .unwrap();
        let after = table();
        assert!(
            (0..4096).all(|bucket| after.bucket_ownership_start(bucket)
                >= before.bucket_ownership_start(bucket))
        );
    }

    state.table.set_lagging(false);
    state.set_peers(&remaining);
    cluster.wait_until_targets_scraped_by(&remaining).await;
}

#[test]
fn new_owner_fences_neither_the_past_nor_the_former_owners_last_scrapes() {
    assert_eq!(takeover_time(500, 0), 500);
    assert_eq!(takeover_time(500, 90_000), 90_000, "it was cut off");
    assert_eq!(takeover_time(500, -22_000), 500, "its clock is behind");
    assert_eq!(takeover_time(3_600_000, 0), HANDOVER_DELAY_MS);
}

#[tokio::test]
async fn node_gets_no_targets_while_its_file_is_missing_or_invalid() {
    let server = MockServer::start(|_| prometheus_text_format_response("a 1\n")).await;
    let host = server.host_and_port();
    let group = |n| format!("- {{targets: ['{host}'], labels: {{instance: t{n}}}}}\n");
    let list: String = (0..TARGETS).map(group).collect();
    let dir = tempfile::tempdir().unwrap();
    let path = |index: usize| format!("{}/{index}.yml", dir.path().display());
    std::fs::write(path(1), &list).unwrap();
    std::fs::write(path(2), "[invalid").unwrap();
    let mut cluster = TestCluster::start_with_scrape_job(|job, index| {
        job.discovery = vec![Discovery::File {
            patterns: vec![path(index)],
            refresh: Duration::from_millis(100),
        }];
    })
    .await;
    cluster.wait_until_targets_scraped_by(&NODES[1..2]).await;
    assert_eq!(cluster.coverage_gauges(2).await, [0, 0]);

    // A valid file that differs is not known to be the wrong one, but the loss is reported.
    std::fs::write(path(0), "[]").unwrap();
    testkit::eventually_async("targets count as unscraped", async || {
        cluster.coverage_gauges(1).await[0] > 0
    })
    .await;

    for index in [0, 2] {
        std::fs::write(path(index), &list).unwrap();
    }
    cluster.wait_until_targets_scraped_by(&NODES).await;
}

#[tokio::test(start_paused = true)]
async fn fenced_buffer_is_stored_for_the_time_before_the_takeover() {
    let mut cluster = TestCluster::start_with_scrape_job(|_, _| {}).await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    let store = MockStore(Arc::clone(&cluster.state), NODES[1]);
    let fence = Fence {
        buckets: vec![0],
        epoch: FENCED_EPOCH + 1,
        from: 3000,
    };
    announce_takeover(&store, &fence).await.unwrap();

    let shared = cluster.nodes[0].shared_scrape_state_for_tests();
    for due in [1000, 2000, 3000] {
        let mut batch = WriteBatch::new(model::TenantId::anonymous());
        batch.token = Some(FencingToken {
            bucket: 0,
            epoch: FENCED_EPOCH,
            due,
        });
        crate::buffer::store_and_forward_scraped_samples(&shared, 7, batch, Duration::ZERO).await;
    }
    tokio::time::sleep(Duration::from_secs(5)).await;
    let stored = std::iter::from_fn(|| cluster.written.try_recv().ok()).count();
    assert_eq!((stored, shared.metrics.fenced.get()), (2, 1));
}
