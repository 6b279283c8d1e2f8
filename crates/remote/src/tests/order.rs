//! Tests that samples arrive in order when several nodes send their queues to one endpoint.

use model::NodeId;

use super::*;

/// The simulated state of the connection to a node.
#[derive(Clone)]
enum Link {
    Up(Arc<RemoteWriter>),
    Down,
    Frozen,
}

type Network = Arc<Mutex<BTreeMap<u64, Link>>>;

struct MockPeers(u64, Network);

impl Peers for MockPeers {
    fn local_node_id(&self) -> NodeId {
        NodeId(self.0)
    }

    fn other_members(&self) -> Option<Vec<(NodeId, String)>> {
        Some(
            (0..3)
                .filter(|node| *node != self.0)
                .map(|node| (NodeId(node), node.to_string()))
                .collect(),
        )
    }

    fn request_peer_queue_status(
        &self,
        node: NodeId,
        request: Vec<u8>,
    ) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        let link = self.1.lock().get(&node.0).cloned().unwrap_or(Link::Down);
        Box::pin(async move {
            match link {
                Link::Up(remote) => remote.handle_status_request(&request),
                Link::Down => Err(Failure::unavailable("connection refused", Duration::ZERO)),
                Link::Frozen => std::future::pending().await,
            }
        })
    }
}

struct Cluster {
    nodes: Vec<TestNode>,
    network: Network,
    endpoint: Arc<MockEndpoint>,
}

impl Cluster {
    async fn new() -> Self {
        let nodes = (0..3).map(|_| TestNode::new(LARGE_QUEUE_BYTES)).collect();
        let mut cluster = Self {
            nodes,
            network: Network::default(),
            endpoint: Arc::default(),
        };
        for node in 0..3 {
            cluster
                .start_node(node, &Arc::clone(&cluster.endpoint))
                .await;
        }
        cluster
    }

    async fn start_node(&mut self, node: usize, endpoint: &Arc<MockEndpoint>) {
        let test_node = &mut self.nodes[node];
        test_node.peers = Some(Arc::new(MockPeers(node as u64, Arc::clone(&self.network))));
        test_node.restart_remote_writer();
        test_node
            .configure_endpoints(&[(endpoint, remote_write_endpoint_settings("one"))])
            .await;
        self.network
            .lock()
            .insert(node as u64, Link::Up(Arc::clone(&test_node.remote)));
    }

    async fn stop_node(&self, node: usize, link: Link) {
        self.network.lock().insert(node as u64, link);
        self.nodes[node].remote.shutdown().await;
    }

    async fn write_samples(&self, node: i64, names: &[&str], offset: i64) {
        self.nodes[node as usize].write_samples(names, offset).await;
        self.nodes
            .iter()
            .for_each(|test_node| test_node.clock.advance(Duration::from_millis(1)));
    }

    /// Writes 60 samples of series `a` round-robin to the nodes while the endpoint fails every
    /// request.
    async fn fill_queues_during_outage(&self) {
        *self.endpoint.forced_status.lock() = Some(503);
        for offset in 0..60 {
            self.write_samples(offset % 3, &["a"], offset).await;
        }
        tokio::time::sleep(Duration::from_secs(10)).await;
        assert!(
            self.endpoint.attempts.lock().len() > 1 && self.endpoint.accepted.lock().is_empty()
        );
    }

    #[track_caller]
    fn assert_ordering_lost_metric_value(&self, node: usize, reason: &str, count: u64) {
        self.nodes[node].assert_metrics_contain_line(&format!(
            r#"isobar_remote_queue_order_lost_total{{remote_name="one",url="http://receiver/",reason="{reason}"}} {count}"#
        ));
    }
}

#[tokio::test(start_paused = true)]
async fn remote_write_backlog_on_three_nodes_arrives_in_order_after_a_long_outage() {
    let cluster = Cluster::new().await;
    cluster.fill_queues_during_outage().await;
    tokio::time::sleep(Duration::from_secs(300)).await;
    *cluster.endpoint.forced_status.lock() = None;
    cluster.endpoint.wait_for_samples(60).await;
    assert_eq!(
        cluster.endpoint.accepted_timestamps("a"),
        (0..60).collect::<Vec<_>>()
    );
}

#[tokio::test(start_paused = true)]
async fn remote_write_backlog_larger_than_the_read_ahead_buffer_arrives_in_order() {
    let cluster = Cluster::new().await;
    *cluster.endpoint.forced_status.lock() = Some(0);
    let names: Vec<String> = (0..10_000).map(|number| format!("m{number}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();

    // Before its first sample of the series `a`, node 0 queues far more samples than fit into its
    // read-ahead buffer.
    for offset in 0..15 {
        cluster.write_samples(0, &names, offset).await;
    }
    for offset in 0..9 {
        cluster.write_samples(offset % 3, &["a"], offset).await;
    }

    *cluster.endpoint.forced_status.lock() = None;
    cluster.endpoint.wait_for_samples(150_009).await;
    assert_eq!(
        cluster.endpoint.accepted_timestamps("a"),
        (0..9).collect::<Vec<_>>()
    );
}

#[tokio::test(start_paused = true)]
async fn remote_write_samples_of_a_target_that_moved_between_nodes_arrive_in_order() {
    let cluster = Cluster::new().await;
    *cluster.endpoint.forced_status.lock() = Some(503);
    for offset in 0..90 {
        let mut batch = WriteBatch::new(TenantId::anonymous());
        batch.scrape = Some(ScrapeMark {
            target: 7,
            timestamp: NOW + offset,
        });
        let up = Labels::from_pairs([("__name__", "up")]).unwrap();
        batch.push(
            &up,
            [Sample {
                timestamp: NOW + offset,
                value: 1.0,
            }],
            [],
        );
        Forwarder(Arc::clone(&cluster.nodes[2 - offset as usize / 30].remote))
            .write(batch)
            .await
            .unwrap();
    }

    *cluster.endpoint.forced_status.lock() = None;
    cluster.endpoint.wait_for_samples(90).await;
    assert_eq!(
        cluster.endpoint.accepted_timestamps("up"),
        (0..90).collect::<Vec<_>>()
    );
}

#[tokio::test(start_paused = true)]
async fn remote_write_queues_wait_for_older_samples_of_a_restarting_node() {
    let mut cluster = Cluster::new().await;
    cluster.fill_queues_during_outage().await;
    cluster.stop_node(1, Link::Down).await;
    // The time during which the remote write endpoint is down does not count towards the timeout
    // after which the queues stop waiting for a stopped node.
    tokio::time::sleep(Duration::from_secs(200)).await;
    *cluster.endpoint.forced_status.lock() = None;
    tokio::time::sleep(Duration::from_secs(40)).await;
    cluster.start_node(1, &Arc::clone(&cluster.endpoint)).await;
    cluster.endpoint.wait_for_samples(60).await;
    assert_eq!(
        cluster.endpoint.accepted_timestamps("a"),
        (0..60).collect::<Vec<_>>()
    );
}

#[tokio::test(start_paused = true)]
async fn remote_write_queues_stop_waiting_for_a_node_that_stays_down_or_cannot_connect() {
    for link in [Some(Link::Down), Some(Link::Frozen), None] {
        let mut cluster = Cluster::new().await;
        cluster.fill_queues_during_outage().await;
        cluster
            .stop_node(1, link.clone().unwrap_or(Link::Down))
            .await;
        if link.is_none() {
            cluster
                .start_node(
                    1,
                    &Arc::new(MockEndpoint {
                        forced_status: Some(0).into(),
                        ..MockEndpoint::default()
                    }),
                )
                .await;
        }
        *cluster.endpoint.forced_status.lock() = None;
        cluster.endpoint.wait_for_samples(40).await;
        assert_eq!(
            cluster.endpoint.accepted_timestamps("a"),
            (0..60).filter(|offset| offset % 3 != 1).collect::<Vec<_>>()
        );
        cluster.assert_ordering_lost_metric_value(2, "node_unavailable", 1);
    }
}

#[tokio::test(start_paused = true)]
async fn remote_write_queues_without_a_backlog_do_not_wait_for_unavailable_nodes() {
    for link in [Link::Down, Link::Frozen] {
        let cluster = Cluster::new().await;
        cluster.stop_node(1, link).await;
        for offset in 0..6 {
            cluster.write_samples(offset % 2 * 2, &["a"], offset).await;
        }
        tokio::time::sleep(Duration::from_secs(4)).await;
        assert_eq!(
            cluster.endpoint.accepted_timestamps("a"),
            (0..6).collect::<Vec<_>>()
        );
        cluster.assert_ordering_lost_metric_value(0, "node_unavailable", 0);
    }
}

#[tokio::test(start_paused = true)]
async fn ordering_deadlock_between_remote_write_queues_is_broken() {
    let cluster = Cluster::new().await;
    cluster.fill_queues_during_outage().await;
    for (node, name, offset) in [(0, "x", 2), (1, "y", 2), (0, "y", 1), (1, "x", 1)] {
        // The backlog of series `a` delays sending, so that all four samples are queued before any
        // is sent.
        cluster.write_samples(node, &[name], offset).await;
    }
    *cluster.endpoint.forced_status.lock() = None;
    cluster.endpoint.wait_for_samples(64).await;
    assert_eq!(
        (
            cluster.endpoint.accepted_timestamps("x"),
            cluster.endpoint.accepted_timestamps("y")
        ),
        (vec![2, 1], vec![1, 2])
    );
    cluster.assert_ordering_lost_metric_value(0, "conflict", 1);
}
