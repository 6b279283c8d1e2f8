//! Tests of the queues of several nodes with one endpoint.

use model::NodeId;

use super::*;

/// How a node is reached.
#[derive(Clone)]
enum Link {
    Up(Arc<RemoteWriter>),
    Down,
    Frozen,
    OldVersion,
}

type Network = Arc<Mutex<BTreeMap<u64, Link>>>;

struct View(u64, Network);

impl Peers for View {
    fn me(&self) -> NodeId {
        NodeId(self.0)
    }

    fn others(&self) -> Option<Vec<(NodeId, String)>> {
        Some((0..3).filter(|node| *node != self.0).map(|node| (NodeId(node), node.to_string())).collect())
    }

    fn ask(&self, node: NodeId, request: Vec<u8>) -> BoxFuture<'_, Result<Option<Vec<u8>>, Failure>> {
        let link = self.1.lock().get(&node.0).cloned().unwrap_or(Link::Down);
        Box::pin(async move {
            match link {
                Link::Up(remote) => remote.respond(&request).map(Some),
                Link::Down => Err(Failure::unavailable("connection refused", Duration::ZERO)),
                Link::Frozen => std::future::pending().await,
                Link::OldVersion => Ok(None),
            }
        })
    }
}

struct Cluster {
    nodes: Vec<World>,
    network: Network,
    receiver: Arc<Receiver>,
}

impl Cluster {
    async fn new() -> Self {
        let nodes = (0..3).map(|_| World::new(LOTS)).collect();
        let mut cluster = Self { nodes, network: Network::default(), receiver: Arc::default() };
        for node in 0..3 {
            cluster.start(node, &Arc::clone(&cluster.receiver)).await;
        }
        cluster
    }

    async fn start(&mut self, node: usize, receiver: &Arc<Receiver>) {
        let world = &mut self.nodes[node];
        world.peers = Some(Arc::new(View(node as u64, Arc::clone(&self.network))));
        world.restart();
        world.apply(&[(receiver, settings("one"))]).await;
        self.network.lock().insert(node as u64, Link::Up(Arc::clone(&world.remote)));
    }

    async fn stop(&self, node: usize, link: Link) {
        self.network.lock().insert(node as u64, link);
        self.nodes[node].remote.shutdown().await;
    }

    async fn write(&self, node: i64, names: &[&str], at: i64) {
        self.nodes[node as usize].write(names, at).await;
        self.nodes.iter().for_each(|world| world.clock.advance(Duration::from_millis(1)));
    }

    /// Sixty samples of series `a`, to the nodes in turn, and the failure of requests for them.
    async fn fill_during_outage(&self) {
        *self.receiver.always.lock() = Some(503);
        for at in 0..60 {
            self.write(at % 3, &["a"], at).await;
        }
        tokio::time::sleep(Duration::from_secs(10)).await;
        assert!(self.receiver.attempts.lock().len() > 1 && self.receiver.taken.lock().is_empty());
    }

    #[track_caller]
    fn check_order_lost(&self, node: usize, reason: &str, count: u64) {
        self.nodes[node].check_metric(&format!(
            r#"isobar_remote_queue_order_lost_total{{remote_name="one",url="http://receiver/",reason="{reason}"}} {count}"#
        ));
    }
}

#[tokio::test(start_paused = true)]
async fn a_backlog_on_three_nodes_arrives_in_order_after_any_outage() {
    let cluster = Cluster::new().await;
    cluster.fill_during_outage().await;
    tokio::time::sleep(Duration::from_secs(300)).await;
    *cluster.receiver.always.lock() = None;
    cluster.receiver.wait(60).await;
    assert_eq!(cluster.receiver.stamps("a"), (0..60).collect::<Vec<_>>());
}

#[tokio::test(start_paused = true)]
async fn a_backlog_larger_than_the_windows_arrives_in_order() {
    let cluster = Cluster::new().await;
    *cluster.receiver.always.lock() = Some(0);
    let names: Vec<String> = (0..10_000).map(|number| format!("m{number}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    // Node 0 has far more before the first sample of `a` than it reads ahead.
    for at in 0..15 {
        cluster.write(0, &names, at).await;
    }
    for at in 0..9 {
        cluster.write(at % 3, &["a"], at).await;
    }
    *cluster.receiver.always.lock() = None;
    cluster.receiver.wait(150_009).await;
    assert_eq!(cluster.receiver.stamps("a"), (0..9).collect::<Vec<_>>());
}

#[tokio::test(start_paused = true)]
async fn a_target_that_moved_arrives_in_order() {
    let cluster = Cluster::new().await;
    *cluster.receiver.always.lock() = Some(503);
    for at in 0..90 {
        let mut batch = WriteBatch::new(TenantId::anonymous());
        batch.scrape = Some(ScrapeMark { target: 7, timestamp: NOW + at });
        let up = Labels::from_pairs([("__name__", "up")]).unwrap();
        batch.push(&up, [Sample { timestamp: NOW + at, value: 1.0 }], []);
        Forwarder(Arc::clone(&cluster.nodes[2 - at as usize / 30].remote)).write(batch).await.unwrap();
    }
    *cluster.receiver.always.lock() = None;
    cluster.receiver.wait(90).await;
    assert_eq!(cluster.receiver.stamps("up"), (0..90).collect::<Vec<_>>());
}

#[tokio::test(start_paused = true)]
async fn a_node_that_restarts_is_waited_for() {
    let mut cluster = Cluster::new().await;
    cluster.fill_during_outage().await;
    cluster.stop(1, Link::Down).await;
    // The time of the outage does not count.
    tokio::time::sleep(Duration::from_secs(200)).await;
    *cluster.receiver.always.lock() = None;
    tokio::time::sleep(Duration::from_secs(40)).await;
    cluster.start(1, &Arc::clone(&cluster.receiver)).await;
    cluster.receiver.wait(60).await;
    assert_eq!(cluster.receiver.stamps("a"), (0..60).collect::<Vec<_>>());
}

#[tokio::test(start_paused = true)]
async fn a_node_that_stays_down_or_cannot_connect_is_given_up() {
    for link in [Some(Link::Down), Some(Link::Frozen), None] {
        let mut cluster = Cluster::new().await;
        cluster.fill_during_outage().await;
        cluster.stop(1, link.clone().unwrap_or(Link::Down)).await;
        if link.is_none() {
            cluster.start(1, &Arc::new(Receiver { always: Some(0).into(), ..Receiver::default() })).await;
        }
        *cluster.receiver.always.lock() = None;
        cluster.receiver.wait(40).await;
        assert_eq!(cluster.receiver.stamps("a"), (0..60).filter(|at| at % 3 != 1).collect::<Vec<_>>());
        cluster.check_order_lost(2, "node_unavailable", 1);
    }
}

#[tokio::test(start_paused = true)]
async fn without_a_backlog_no_node_is_waited_for() {
    for link in [Link::Down, Link::Frozen, Link::OldVersion] {
        let cluster = Cluster::new().await;
        cluster.stop(1, link).await;
        for at in 0..6 {
            cluster.write(at % 2 * 2, &["a"], at).await;
        }
        tokio::time::sleep(Duration::from_secs(4)).await;
        assert_eq!(cluster.receiver.stamps("a"), (0..6).collect::<Vec<_>>());
        cluster.check_order_lost(0, "node_unavailable", 0);
    }
}

#[tokio::test(start_paused = true)]
async fn queues_that_wait_for_each_other_go_on() {
    let cluster = Cluster::new().await;
    cluster.fill_during_outage().await;
    for (node, name, at) in [(0, "x", 2), (1, "y", 2), (0, "y", 1), (1, "x", 1)] {
        // `a` holds them back until both nodes have them all.
        cluster.write(node, &[name], at).await;
    }
    *cluster.receiver.always.lock() = None;
    cluster.receiver.wait(64).await;
    assert_eq!((cluster.receiver.stamps("x"), cluster.receiver.stamps("y")), (vec![2, 1], vec![1, 2]));
    cluster.check_order_lost(0, "conflict", 1);
}
