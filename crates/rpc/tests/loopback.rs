//! Calls of every kind between two nodes over loopback, and their behaviour when one node becomes
//! unreachable.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod common;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use common::{
    EchoService, LARGE_RESPONSE_BYTES, Node, SNAPSHOT_PARTS, build_in_memory_test_series,
    peer_security_without_tls, start_node_pair,
};
use model::seam::{
    QueryBudget, SelectRequest, SeriesData, SeriesSource, ShardBatch, ShardSeries, ShardWriteError,
};
use model::{Code, Failure, LogIndex, Matcher, NodeId, SeriesRef, ShardId, TenantId, TimeRange};
use rpc::{Lane, PeerError, ReadRejection, ReadRequirement, RemoteReplica};
use testkit::eventually_async;
use tokio::net::TcpListener;
use tokio::time::Instant;

const TIMEOUT: Duration = Duration::from_secs(10);

fn batch_with_series(series: u64) -> ShardBatch {
    ShardBatch {
        tenant: Some(TenantId::anonymous()),
        series: (0..series)
            .map(|n| ShardSeries::Known(SeriesRef(n)))
            .collect(),
        ends: (1..=series).map(|n| (n as u32, 0)).collect(),
        samples: (0..series)
            .map(|n| model::Sample {
                timestamp: 60_000,
                value: n as f64,
            })
            .collect(),
        ..ShardBatch::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_kind_of_peer_rpc_gets_its_response() {
    let (a, b) = start_node_pair(peer_security_without_tls(), EchoService::default()).await;
    for lane in [Lane::Control, Lane::Data] {
        let response = a
            .peers
            .send_raft_message(
                b.id(),
                lane,
                42,
                Bytes::from_static(b"hello"),
                false,
                TIMEOUT,
            )
            .await;
        assert_eq!(response.unwrap(), "1 42 5");
    }
    let failed = a
        .peers
        .send_raft_message(
            b.id(),
            Lane::Data,
            1,
            Bytes::from_static(b"fail"),
            false,
            TIMEOUT,
        )
        .await;
    assert_eq!(
        failed,
        Err(PeerError::Failed(Failure::unavailable(
            "as asked",
            Duration::from_secs(3)
        )))
    );

    let report = a
        .peers
        .write_batch(b.id(), ShardId(1), &batch_with_series(1000), TIMEOUT)
        .await
        .unwrap()
        .unwrap();
    assert_eq!(
        (
            report.incarnation,
            report.refs.len(),
            report.written.samples
        ),
        (5, 1000, 1000)
    );
    let rejected = a
        .peers
        .write_batch(b.id(), ShardId(2), &batch_with_series(1), TIMEOUT)
        .await
        .unwrap();
    assert!(matches!(
        rejected,
        Err(ShardWriteError::NotLeader {
            leader: Some(NodeId(77))
        })
    ));
    let rejected = a
        .peers
        .write_batch(b.id(), ShardId(3), &batch_with_series(1), TIMEOUT)
        .await
        .unwrap();
    assert!(matches!(rejected, Err(ShardWriteError::UnknownRefs)));

    let indexes = a
        .peers
        .request_read_indexes(b.id(), &[ShardId(1), ShardId(2), ShardId(3)], TIMEOUT)
        .await
        .unwrap();
    assert_eq!(indexes[0], Ok(LogIndex(1234)));
    assert_eq!(indexes[1], Err(ReadRejection::NotLeader(None)));
    assert_eq!(
        indexes[2],
        Err(ReadRejection::Failed(Failure::internal("no such shard")))
    );

    assert_eq!(
        a.peers
            .evaluate_query_fragment_on_node(b.id(), Bytes::from_static(b"abc"), TIMEOUT)
            .await
            .unwrap(),
        b"cba"
    );
    let large = a
        .peers
        .evaluate_query_fragment_on_node(b.id(), Bytes::from_static(b"large"), TIMEOUT)
        .await
        .unwrap();
    assert!(
        large.len() == LARGE_RESPONSE_BYTES
            && large
                .iter()
                .enumerate()
                .all(|(index, byte)| *byte == index as u8)
    );
    assert_eq!(
        a.peers
            .send_cluster_management_request(b.id(), Bytes::from_static(b"status"), TIMEOUT)
            .await
            .unwrap(),
        "1 status"
    );
    let (identity, response) = a
        .peers
        .send_cluster_management_request_to_address(
            &b.address,
            Bytes::from_static(b"join"),
            TIMEOUT,
        )
        .await
        .unwrap();
    assert_eq!(
        (identity, &*response),
        ((**b.identity.load()).clone(), &b"1 join"[..])
    );

    let unknown = a
        .peers
        .send_cluster_management_request(NodeId(3), Bytes::new(), TIMEOUT)
        .await;
    assert_eq!(unknown, Err(PeerError::UnknownNode(NodeId(3))));
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_arrives_complete_or_reports_a_failure() {
    let (a, b) = start_node_pair(peer_security_without_tls(), EchoService::default()).await;
    let mut complete = a
        .peers
        .fetch_snapshot(b.id(), Bytes::from_static(b"whole"), TIMEOUT)
        .await
        .unwrap();
    for number in 0..SNAPSHOT_PARTS {
        let bytes = complete
            .receive_next_snapshot_chunk()
            .await
            .unwrap()
            .unwrap();
        assert_eq!(
            (bytes.len(), bytes[0]),
            (common::SNAPSHOT_PART_BYTES, number as u8)
        );
    }
    assert_eq!(complete.receive_next_snapshot_chunk().await.unwrap(), None);

    let mut corrupt = a
        .peers
        .fetch_snapshot(b.id(), Bytes::from_static(b"damaged"), TIMEOUT)
        .await
        .unwrap();
    for _ in 0..3 {
        assert!(
            corrupt
                .receive_next_snapshot_chunk()
                .await
                .unwrap()
                .is_some()
        );
    }
    assert!(
        matches!(corrupt.receive_next_snapshot_chunk().await, Err(PeerError::Failed(failure)) if failure.code == Code::Corrupt)
    );
}

fn select_all_hosts_request(budget: &Arc<QueryBudget>) -> SelectRequest {
    SelectRequest {
        tenant: TenantId::anonymous(),
        matchers: vec![Matcher::new("instance", model::MatchOp::Regex, "host-.*").unwrap()],
        range: TimeRange::ALL,
        budget: Arc::clone(budget),
    }
}

fn read_all_series(source: &dyn SeriesSource, budget: &Arc<QueryBudget>) -> Vec<SeriesData> {
    let mut series = Vec::new();
    let mut iter = source.select(&select_all_hosts_request(budget)).unwrap();
    let mut data = SeriesData::default();
    while iter.next_series(&mut data).unwrap() {
        series.push(data.clone());
    }
    series.sort_by(|a, b| a.labels.as_bytes().cmp(b.labels.as_bytes()));
    series
}

#[tokio::test(flavor = "multi_thread")]
async fn a_remote_replica_reads_like_a_local_one() {
    let local = Arc::new(build_in_memory_test_series(3000));
    let (a, b) = start_node_pair(
        peer_security_without_tls(),
        EchoService {
            series: Some(Arc::clone(&local)),
            ..EchoService::default()
        },
    )
    .await;
    let remote = RemoteReplica::new(
        Arc::clone(&a.peers),
        &[b.id()],
        ShardId(1),
        ReadRequirement::Applied(LogIndex(7)),
        TIMEOUT,
    );
    let missing_shard = RemoteReplica::new(
        Arc::clone(&a.peers),
        &[b.id()],
        ShardId(9),
        ReadRequirement::Applied(LogIndex(7)),
        TIMEOUT,
    );

    let compare = move || {
        let budget = QueryBudget::new(64 << 20);
        let remote_series = read_all_series(&remote, &budget);
        let local_series = read_all_series(local.as_ref(), &QueryBudget::unlimited());
        assert_eq!(remote_series.len(), 3000);
        for (remote_series, local_series) in remote_series.iter().zip(&local_series) {
            assert_eq!(
                (&remote_series.labels, &remote_series.timestamps),
                (&local_series.labels, &local_series.timestamps)
            );
            let bits =
                |data: &SeriesData| data.values.iter().map(|v| v.to_bits()).collect::<Vec<_>>();
            assert_eq!(bits(remote_series), bits(local_series));
        }

        assert!(
            budget.received_bytes() > 100_000,
            "{} bytes were counted",
            budget.received_bytes()
        );
        assert!(
            budget.peak_bytes() < 2 << 20,
            "only read-ahead parts are held, but the peak was {}",
            budget.peak_bytes()
        );

        let request = select_all_hosts_request(&budget);
        assert_eq!(remote.series(&request, 10).unwrap().len(), 10);
        assert_eq!(
            remote.label_names(&request, 0).unwrap(),
            local.label_names(&request, 0).unwrap()
        );
        assert_eq!(
            remote.label_values(&request, "instance", 5).unwrap(),
            local.label_values(&request, "instance", 5).unwrap()
        );
        assert!(
            remote
                .metadata(&TenantId::anonymous(), None)
                .unwrap()
                .is_empty()
        );

        // Read only the first series. Dropping the iterator releases the rest of the streamed
        // response.
        let mut iter = remote.select(&request).unwrap();
        assert!(iter.next_series(&mut SeriesData::default()).unwrap());
        drop(iter);

        // Exceeding a small memory budget fails the query but keeps the connection open.
        let small = QueryBudget::new(1000);
        let mut iter = remote.select(&select_all_hosts_request(&small)).unwrap();
        let failure = iter.next_series(&mut SeriesData::default()).unwrap_err();
        assert_eq!(failure.code, Code::TooMany, "{failure}");

        let cancelled = QueryBudget::unlimited();
        let mut iter = remote
            .select(&select_all_hosts_request(&cancelled))
            .unwrap();
        assert!(iter.next_series(&mut SeriesData::default()).unwrap());
        cancelled.cancel();
        let failure_code = loop {
            match iter.next_series(&mut SeriesData::default()) {
                Ok(true) => {}
                Ok(false) => break None,
                Err(failure) => break Some(failure.code),
            }
        };
        assert_eq!(failure_code, Some(Code::Cancelled));

        let missing = missing_shard
            .select(&select_all_hosts_request(&budget))
            .unwrap()
            .next_series(&mut SeriesData::default());
        assert_eq!(missing.unwrap_err().code, Code::NotFound);
    };
    tokio::task::spawn_blocking(compare).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn dropping_a_fragment_call_cancels_it_on_the_server() {
    let (a, b) = start_node_pair(peer_security_without_tls(), EchoService::default()).await;
    let peers = Arc::clone(&a.peers);
    let to = b.id();
    let call = tokio::spawn(async move {
        peers
            .evaluate_query_fragment_on_node(to, Bytes::from_static(b"sleep"), TIMEOUT)
            .await
    });
    eventually_async("the fragment starts", async || {
        b.service.started_fragments.load(Ordering::SeqCst) == 1
    })
    .await;
    call.abort();
    eventually_async("the fragment is cancelled", async || {
        b.service.cancelled_fragments.load(Ordering::SeqCst) == 1
    })
    .await;
}

async fn wait_until_reachable(caller: &Node, target: NodeId) {
    let wait = async {
        loop {
            let call_timeout = Duration::from_millis(200);
            if caller
                .peers
                .send_raft_message(
                    target,
                    Lane::Data,
                    1,
                    Bytes::from_static(b"x"),
                    false,
                    call_timeout,
                )
                .await
                .is_ok()
            {
                return;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, wait)
        .await
        .expect("the peer became reachable in time");
}

#[tokio::test(flavor = "multi_thread")]
async fn timed_restarted_peer_is_reachable_at_its_old_and_at_a_new_address() {
    let (a, mut b) = start_node_pair(peer_security_without_tls(), EchoService::default()).await;
    wait_until_reachable(&a, b.id()).await;

    // While the peer is down, calls fail quickly instead of hanging.
    let address = b.address.clone();
    b.server = None;
    let started = Instant::now();
    let failed = a
        .peers
        .send_raft_message(
            b.id(),
            Lane::Data,
            1,
            Bytes::from_static(b"x"),
            false,
            TIMEOUT,
        )
        .await;
    assert!(
        failed.is_err() && started.elapsed() < Duration::from_secs(3),
        "{failed:?}"
    );

    // Restart the peer at the same address; the caller must reconnect to it.
    let mut listener = None;
    for _ in 0..100 {
        listener = TcpListener::bind(&address).await.ok();
        if listener.is_some() {
            break;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    b.start_server(listener.expect("the port is free again"));
    wait_until_reachable(&a, b.id()).await;

    // Restart the peer on a different port; it must be reachable once the caller has the new
    // address.
    b.start_server(TcpListener::bind("127.0.0.1:0").await.unwrap());
    assert_ne!(b.address, address);
    a.add_peer(&b);
    wait_until_reachable(&a, b.id()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn timed_call_to_unresponsive_peer_times_out_and_later_calls_succeed() {
    // A listener that accepts connections but never responds, like a stopped process. A real node
    // replaces it below.
    let a = Node::start(1, peer_security_without_tls(), EchoService::default()).await;
    let unresponsive = TcpListener::bind("127.0.0.1:0").await.unwrap();
    a.peers
        .set_address(NodeId(2), &unresponsive.local_addr().unwrap().to_string());
    let call_timeout = Duration::from_millis(150);
    let started = Instant::now();
    let timed_out = a
        .peers
        .send_raft_message(
            NodeId(2),
            Lane::Control,
            1,
            Bytes::from_static(b"x"),
            false,
            call_timeout,
        )
        .await;
    assert!(
        matches!(timed_out, Err(PeerError::Timeout { .. })),
        "{timed_out:?}"
    );
    assert!(started.elapsed() < Duration::from_secs(2));

    let b = Node::start(2, peer_security_without_tls(), EchoService::default()).await;
    a.add_peer(&b);
    wait_until_reachable(&a, b.id()).await;

    // A call that never gets a response times out, and later calls still succeed.
    let timed_out = a
        .peers
        .send_raft_message(
            b.id(),
            Lane::Data,
            1,
            Bytes::from_static(b"sleep"),
            false,
            call_timeout,
        )
        .await;
    assert!(
        matches!(timed_out, Err(PeerError::Timeout { .. })),
        "{timed_out:?}"
    );
    wait_until_reachable(&a, b.id()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unexpected_node_at_an_address_is_rejected() {
    let (a, b) = start_node_pair(peer_security_without_tls(), EchoService::default()).await;
    a.peers.set_address(NodeId(3), &b.address);
    let rejected = a
        .peers
        .send_cluster_management_request(NodeId(3), Bytes::new(), TIMEOUT)
        .await;
    assert!(
        matches!(&rejected, Err(PeerError::Rejected { reason, .. }) if reason.contains("is now at its address")),
        "{rejected:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn timed_control_calls_do_not_wait_behind_a_full_data_lane() {
    let (a, b) = start_node_pair(peer_security_without_tls(), EchoService::default()).await;
    wait_until_reachable(&a, b.id()).await;
    let to = b.id();

    let stop = Arc::new(std::sync::atomic::AtomicBool::new(false));
    let mut senders = Vec::new();
    for group in 0..64 {
        let peers = Arc::clone(&a.peers);
        let stop = Arc::clone(&stop);
        senders.push(tokio::spawn(async move {
            let body = Bytes::from(vec![7; 1 << 20]);
            let mut sent = 0_u64;
            while !stop.load(Ordering::Relaxed) {
                peers
                    .send_raft_message(to, Lane::Data, group, body.clone(), false, TIMEOUT)
                    .await
                    .unwrap();
                sent += 1;
            }
            sent
        }));
    }

    let mut max_latency = Duration::ZERO;
    for _ in 0..200 {
        let started = Instant::now();
        a.peers
            .send_raft_message(
                to,
                Lane::Control,
                1,
                Bytes::from_static(b"x"),
                false,
                TIMEOUT,
            )
            .await
            .unwrap();
        max_latency = max_latency.max(started.elapsed());
    }

    stop.store(true, Ordering::Relaxed);
    let mut sent = 0;
    for task in senders {
        sent += task.await.unwrap();
    }

    println!("slowest of 200 control calls beside {sent} MiB of data: {max_latency:?}");
    assert!(sent >= 64, "the data lane was full");
    // 64 MiB were queued on the data connection throughout, so a control call that shared that
    // connection would have waited for all of those bytes.
    assert!(
        max_latency < Duration::from_millis(500),
        "a control call took {max_latency:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_node_is_rejected_on_every_call_and_its_connections_close() {
    let (a, b) = start_node_pair(peer_security_without_tls(), EchoService::default()).await;
    wait_until_reachable(&a, b.id()).await;
    let call = |lane| {
        a.peers
            .send_raft_message(b.id(), lane, 1, Bytes::from_static(b"x"), false, TIMEOUT)
    };
    let calls = b.service.raft_messages.load(Ordering::SeqCst);

    b.service.removed_node.store(a.id().0, Ordering::SeqCst);
    let rejection = Failure::unavailable("it was removed", Duration::from_secs(1));
    // The removed node's calls are rejected immediately, even on an established connection.
    assert_eq!(
        call(Lane::Control).await,
        Err(PeerError::Failed(rejection.clone()))
    );
    let written = a
        .peers
        .write_batch(b.id(), ShardId(1), &batch_with_series(1), TIMEOUT)
        .await;
    assert_eq!(
        written.map(|_| ()),
        Err(PeerError::Failed(rejection.clone()))
    );
    let read = a
        .peers
        .request_read_indexes(b.id(), &[ShardId(1)], TIMEOUT)
        .await;
    assert_eq!(read, Err(PeerError::Failed(rejection.clone())));
    let fragment = a
        .peers
        .evaluate_query_fragment_on_node(b.id(), Bytes::from_static(b"abc"), TIMEOUT)
        .await;
    assert_eq!(fragment, Err(PeerError::Failed(rejection.clone())));
    let snapshot = a
        .peers
        .fetch_snapshot(b.id(), Bytes::from_static(b"whole"), TIMEOUT)
        .await;
    assert_eq!(snapshot.map(|_| ()), Err(PeerError::Failed(rejection)));
    assert_eq!(
        b.service.raft_messages.load(Ordering::SeqCst),
        calls,
        "no Raft message reached the service"
    );

    // The removed node may still send requests to the meta group, so that it can learn why it is
    // rejected.
    assert_eq!(
        a.peers
            .send_cluster_management_request(b.id(), Bytes::from_static(b"status"), TIMEOUT)
            .await
            .unwrap(),
        "1 status"
    );

    // Removing the node closes its connection, which fails the call that is pending on it.
    b.service.removed_node.store(0, Ordering::SeqCst);
    let waiting = a.peers.send_raft_message(
        b.id(),
        Lane::Data,
        1,
        Bytes::from_static(b"sleep"),
        false,
        TIMEOUT,
    );
    let removed = async {
        tokio::time::sleep(Duration::from_millis(200)).await;
        b.service.removed_node.store(a.id().0, Ordering::SeqCst);
    };
    let (ended, ()) = tokio::join!(waiting, removed);
    assert!(
        matches!(ended, Err(PeerError::Unreachable { .. })),
        "{ended:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn timed_idle_connections_do_not_lock_out_peers() {
    let (a, b) = start_node_pair(peer_security_without_tls(), EchoService::default()).await;
    let mut idle_connections = Vec::new();
    for _ in 0..300 {
        idle_connections.push(tokio::net::TcpStream::connect(&b.address).await.unwrap());
    }
    let started = Instant::now();
    wait_until_reachable(&a, b.id()).await;
    // If the server did not evict idle connections, each would take two seconds to time out, 64 at
    // a time.
    assert!(
        started.elapsed() < Duration::from_secs(2),
        "{:?}",
        started.elapsed()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn secret_rotation_keeps_nodes_connected_and_invalidates_the_old_secret() {
    let old = "the old secret, 16+ bytes\n";
    let new = "the new secret, of 16+ bytes\n";
    let dir = tempfile::tempdir().unwrap();
    let file = |n: u64| dir.path().join(n.to_string());
    let mut nodes = Vec::new();
    for n in [1, 2] {
        std::fs::write(file(n), old).unwrap();
        let security = rpc::Security {
            secret: rpc::Secret::from_file(file(n)).unwrap(),
            ..peer_security_without_tls()
        };
        nodes.push(Node::start(n, security, EchoService::default()).await);
    }
    let [a, b] = &nodes[..] else {
        unreachable!("two nodes")
    };
    a.add_peer(b);

    let connect = || {
        a.peers.send_cluster_management_request_to_address(
            &b.address,
            Bytes::from_static(b"x"),
            TIMEOUT,
        )
    };
    connect().await.unwrap();
    for texts in [
        [format!("{old}\n{new}"), old.to_owned()],
        [format!("{old}\n{new}"), new.to_owned()],
    ] {
        for (n, text) in [1, 2].into_iter().zip(texts) {
            std::fs::write(file(n), text).unwrap();
        }
        connect().await.unwrap();
    }
    wait_until_reachable(a, b.id()).await;

    // An open connection now either uses the new secret or gets closed. The old secret is rejected.
    std::fs::write(file(1), old).unwrap();
    let rejected = connect().await;
    assert!(
        matches!(&rejected, Err(PeerError::Rejected { reason, .. }) if reason.contains("does not know")),
        "{rejected:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_that_keeps_the_old_secret_is_cut_off_in_both_directions() {
    let dir = tempfile::tempdir().unwrap();
    let file = |n: u64| dir.path().join(n.to_string());
    let mut nodes = Vec::new();
    for n in [1, 2] {
        std::fs::write(file(n), "the old secret, 16+ bytes").unwrap();
        let secret = rpc::Secret::from_file(file(n)).unwrap();
        let security = rpc::Security {
            secret,
            ..peer_security_without_tls()
        };
        nodes.push(Node::start(n, security, EchoService::default()).await);
    }
    let directions = [(&nodes[0], &nodes[1]), (&nodes[1], &nodes[0])];
    for (caller, target) in directions {
        caller.add_peer(target);
        wait_until_reachable(caller, target.id()).await;
    }

    std::fs::write(file(1), "the new secret, of 16+ bytes").unwrap();
    for (caller, target) in directions {
        let call = || {
            let body = Bytes::from_static(b"x");
            (caller.peers).send_raft_message(target.id(), Lane::Data, 1, body, false, TIMEOUT)
        };
        eventually_async("the open connection ends", async || call().await.is_err()).await;
        assert!(call().await.is_err());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_in_transition_works_with_and_without_the_secret() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("secret");
    std::fs::write(&file, "a secret of 16+ bytes").unwrap();
    let optional = || rpc::Secret::from_file_or_same_user(file.clone());
    let secrets = [
        rpc::Secret::same_user(),
        optional().unwrap(),
        rpc::Secret::from_file(file.clone()).unwrap(),
    ];
    let mut nodes = Vec::new();
    for (id, secret) in (1..).zip(secrets) {
        let security = rpc::Security {
            secret,
            ..peer_security_without_tls()
        };
        nodes.push(Node::start(id, security, EchoService::default()).await);
    }

    // A reload does not end the transition.
    std::fs::write(&file, "a secret of 16+ bytes\n").unwrap();
    for (from, caller) in nodes.iter().enumerate() {
        assert_eq!(
            caller.peers.transition_warnings().len(),
            usize::from(from == 1)
        );
        for (to, target) in nodes.iter().enumerate() {
            let call = (caller.peers).send_cluster_management_request_to_address(
                &target.address,
                Bytes::new(),
                TIMEOUT,
            );
            assert_eq!(call.await.is_ok(), from.abs_diff(to) <= 1, "{from} to {to}");
        }
    }

    std::fs::write(&file, "a secret of 16+ bytes\n\nanother of 16+ bytes").unwrap();
    assert!(optional().unwrap_err().reason.contains("only one secret"));
}
