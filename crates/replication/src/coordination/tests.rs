//! Tests of leases on one node and on three. `sim` tests failover under faults.

use testkit::eventually_async;

use super::state::{decode_live_nodes, encode_live_nodes};
use super::*;
use crate::cluster_test::{TIMEOUT, start_three_nodes};
use crate::node_test::{bind_loopback_peer_listener, replication_config_for_tests, run_async_test};
use crate::{Replication, ReplicationConfig};

const SENDER: &str = "sender";

async fn start_loopback_replication_node(config: &ReplicationConfig) -> Arc<Replication> {
    let clock = Arc::new(model::seam::SystemClock::new());
    let mut registry = prometheus_client::registry::Registry::default();
    Replication::open(
        config.clone(),
        bind_loopback_peer_listener().await,
        clock,
        &mut registry,
    )
    .await
    .unwrap()
}

async fn wait_for_lease(offered: &mut watch::Receiver<Option<Lease>>) -> Lease {
    let lease = tokio::time::timeout(TIMEOUT, offered.wait_for(Option::is_some))
        .await
        .unwrap()
        .unwrap()
        .clone();
    lease.unwrap()
}

fn build_coordination_store_write(key: &str, value: &str) -> CoordinationWrite {
    (key.into(), Some(value.into()))
}

struct Echo(u64);

impl Responder for Echo {
    fn respond(&self, request: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        Box::pin(async move { Ok([&request[..], self.0.to_string().as_bytes()].concat()) })
    }
}

#[test]
fn single_node_gets_every_lease_and_keeps_its_writes_across_a_restart() {
    run_async_test(async {
        let dir = tempfile::tempdir().unwrap();
        let config = replication_config_for_tests(dir.path());
        let node = start_loopback_replication_node(&config).await;
        let coordinator = node.coordinator();
        let first = wait_for_lease(&mut coordinator.offer_to_hold_lease(SENDER)).await;

        coordinator
            .write_if_lease_is_held(
                &first,
                vec![
                    build_coordination_store_write("a/1", "x"),
                    build_coordination_store_write("a/2", "y"),
                    build_coordination_store_write("b", "z"),
                ],
            )
            .await
            .unwrap();
        coordinator
            .write_if_lease_is_held(&first, vec![(b"a/2".to_vec(), None)])
            .await
            .unwrap();
        assert_eq!(
            coordinator.list_entries_with_key_prefix(b"a/").unwrap(),
            [(b"a/1".to_vec(), b"x".to_vec())]
        );
        assert!(
            coordinator
                .compare_and_set(
                    vec![build_coordination_store_write("b", "z")],
                    vec![build_coordination_store_write("b", "w")]
                )
                .await
                .unwrap()
        );
        assert!(
            !coordinator
                .compare_and_set(
                    vec![build_coordination_store_write("b", "z"), ("c".into(), None)],
                    vec![build_coordination_store_write("c", "w")]
                )
                .await
                .unwrap()
        );

        node.shutdown().await.unwrap();
        drop(node);
        let node = start_loopback_replication_node(&config).await;
        let coordinator = node.coordinator();
        let second = wait_for_lease(&mut coordinator.offer_to_hold_lease(SENDER)).await;
        // The count of handovers restarts if the node reports itself before it offers again.
        assert_ne!(second, first);

        assert_eq!(
            coordinator
                .write_if_lease_is_held(&first, vec![build_coordination_store_write("a/1", "old")])
                .await,
            Err(LeaseWriteError::Lost)
        );
        assert_eq!(coordinator.get(b"a/1").unwrap(), Some(b"x".to_vec()));

        coordinator.withdraw_lease_offer(SENDER).await.unwrap();
        eventually_async("the lease is gone", async || {
            coordinator
                .send_request_to_lease_holder(SENDER, Vec::new())
                .await
                .is_err()
        })
        .await;
        node.shutdown().await.unwrap();
    });
}

#[test]
fn lease_has_one_holder_and_fails_over_when_the_holder_dies() {
    run_async_test(async {
        let (_sites, _, mut nodes) = start_three_nodes(3).await;
        let mut offers: Vec<_> = nodes
            .iter()
            .map(|node| node.coordinator().offer_to_hold_lease(SENDER))
            .collect();
        for (index, node) in nodes.iter().enumerate() {
            node.coordinator()
                .register_peer_request_handler(SENDER, Arc::new(Echo(index as u64)));
        }

        let mut participants: Vec<_> = nodes
            .iter()
            .map(|node| node.coordinator().watch_lease_participants(SENDER))
            .collect();
        for participants in &mut participants {
            tokio::time::timeout(
                TIMEOUT,
                participants.wait_for(|participants| participants.len() == 3),
            )
            .await
            .unwrap()
            .unwrap();
        }

        let holder = |offers: &[watch::Receiver<Option<Lease>>]| {
            offers.iter().position(|o| o.borrow().is_some())
        };
        eventually_async("a node holds the lease", async || holder(&offers).is_some()).await;
        let index = holder(&offers).unwrap();
        let lease = wait_for_lease(&mut offers[index]).await;
        assert_eq!(
            offers
                .iter()
                .filter(|offer| offer.borrow().is_some())
                .count(),
            1
        );

        nodes[index]
            .coordinator()
            .write_if_lease_is_held(&lease, vec![build_coordination_store_write("k", "first")])
            .await
            .unwrap();
        for node in &nodes {
            eventually_async("every node can reach the holder", async || {
                node.coordinator()
                    .send_request_to_lease_holder(SENDER, b"who ".to_vec())
                    .await
                    == Ok(format!("who {index}").into_bytes())
            })
            .await;
        }

        // The old holder's writes are rejected as soon as another node holds the lease.
        let old_holder = nodes.remove(index);
        offers.remove(index);
        participants.remove(index);
        old_holder.simulate_kill().await;
        eventually_async("another node holds the lease", async || {
            holder(&offers).is_some()
        })
        .await;
        let next = holder(&offers).unwrap();
        let new_lease = wait_for_lease(&mut offers[next]).await;

        assert!(new_lease.lease_handover_count() > lease.lease_handover_count());
        assert_eq!(
            nodes[next].coordinator().get(b"k").unwrap(),
            Some(b"first".to_vec())
        );
        assert_eq!(
            nodes[next]
                .coordinator()
                .write_if_lease_is_held(&lease, vec![build_coordination_store_write("k", "late")])
                .await,
            Err(LeaseWriteError::Lost)
        );
        assert_eq!(participants[next].borrow().len(), 2);

        // When the holder stops being a candidate for the lease, the lease passes to the only
        // remaining candidate immediately.
        nodes[next]
            .coordinator()
            .withdraw_lease_offer(SENDER)
            .await
            .unwrap();
        wait_for_lease(&mut offers[1 - next]).await;
        for node in nodes {
            node.shutdown().await.unwrap();
        }
    });
}

#[test]
fn holder_keeps_its_lease_while_it_is_live() {
    let presence = |incarnation, names: &[&str]| NodePresence {
        incarnation,
        since: 5,
        offers: names.iter().map(|n| (*n).to_owned()).collect(),
    };
    let node = NodeId;
    let both = BTreeMap::from([
        (node(1), presence(10, &["a", "b"])),
        (node(2), presence(20, &["a", "b"])),
    ]);
    let state = CoordinationState {
        presence: both,
        ..CoordinationState::default()
    };
    let always = |_| true;

    let first = state.reassign_leases(always, always).unwrap();
    assert_eq!(
        (first.leases["a"].node, first.leases["b"].node),
        (node(1), node(2))
    );
    assert_eq!(first.reassign_leases(always, always), None);

    // A restarted holder is granted a new lease, because the new incarnation has lost the in-memory
    // state of the old one.
    let mut restarted = first.clone();
    restarted
        .presence
        .insert(node(1), presence(11, &["a", "b"]));
    assert_eq!(
        restarted.reassign_leases(always, always).unwrap().leases["a"],
        LeaseHolder {
            node: node(1),
            incarnation: 11,
            handover_count: 2
        }
    );

    let after_failure = first.reassign_leases(|id| id != node(1), always).unwrap();
    assert_eq!(
        after_failure.leases["a"],
        LeaseHolder {
            node: node(2),
            incarnation: 20,
            handover_count: 2
        }
    );
    assert_eq!(
        after_failure.lease_candidates("a"),
        [Participant {
            node: node(2),
            incarnation: 20,
            since: 5
        }]
    );

    // With no live node, the lease keeps its old holder, so that its count of handovers is
    // preserved.
    assert_eq!(
        first.reassign_leases(|_| false, always).unwrap().leases,
        first.leases
    );

    let removed = first.reassign_leases(always, |id| id != node(1)).unwrap();
    assert_eq!(removed.presence.len(), 1);
    let command = removed.build_conditional_update(&first);
    assert_eq!((command.conditions.len(), command.writes.len()), (3, 3));

    for holder in first.leases.values() {
        assert_eq!(
            LeaseHolder::decode(std::str::from_utf8(&holder.encode()).unwrap()),
            Some(*holder)
        );
    }
    assert_eq!(
        decode_live_nodes(&encode_live_nodes(&first.live)),
        Some(first.live.clone())
    );
    assert_eq!(
        NodePresence::decode(std::str::from_utf8(&presence(3, &["x"]).encode()).unwrap()),
        Some(presence(3, &["x"]))
    );
    assert_eq!(
        NodePresence::decode(std::str::from_utf8(&presence(3, &[]).encode()).unwrap()),
        Some(presence(3, &[]))
    );
}

/// Loads the key `version`, and fails as the request says.
struct Loader(Coordinator, Mutex<Option<Vec<u8>>>);

impl Responder for Loader {
    fn respond(&self, request: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        Box::pin(async move {
            *self.1.lock() = self.0.get(b"version")?;
            match &request[..] {
                b"invalid" => Err(Failure::invalid("a bad value")),
                _ => Ok(Vec::new()),
            }
        })
    }
}

#[test]
fn confirmed_change_is_in_force_whichever_node_made_it() {
    use model::seam::ClusterView as _;

    run_async_test(async {
        let (_sites, _, nodes) = start_three_nodes(3).await;
        let holder = nodes[0].coordinator();
        wait_for_lease(&mut holder.offer_to_hold_lease(SENDER)).await;
        let loader = Arc::new(Loader(holder.clone(), Mutex::default()));
        holder.register_peer_request_handler("load", Arc::clone(&loader) as _);

        for (index, node) in nodes.iter().enumerate() {
            let coordinator = node.coordinator();
            let value = format!("{}d", 100 + index);
            let write = build_coordination_store_write("version", &value);
            coordinator
                .compare_and_set(Vec::new(), vec![write.clone()])
                .await
                .unwrap();
            let activate = |request: &'static [u8]| {
                coordinator.activate_change(
                    b"version",
                    "load",
                    request,
                    ActingNodes::LeaseHolder(SENDER),
                )
            };
            activate(b"").await.unwrap();
            assert_eq!(*loader.1.lock(), write.1);
            let failure = activate(b"invalid").await.unwrap_err();
            assert_eq!(failure.code, model::Code::Unavailable, "{failure}");

            let change = vec![("retention".to_owned(), value.clone())];
            node.change_cluster_settings(change).await.unwrap();
            let cluster = node.parts.context.cluster_state().unwrap();
            assert_eq!(cluster.settings.values["retention"], value);
        }

        // The failure of a node that does not act on the change is only counted.
        let unconfirmed = &nodes[1].parts.context.metrics.unconfirmed_changes;
        let (before, coordinator) = (unconfirmed.get(), nodes[1].coordinator());
        let activated =
            coordinator.activate_change(b"version", "load", b"invalid", ActingNodes::Local);
        activated.await.unwrap();
        assert!(unconfirmed.get() > before);
        for node in nodes {
            node.shutdown().await.unwrap();
        }
    });
}
