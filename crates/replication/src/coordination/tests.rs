//! Tests of leases on one node and on three. `sim` tests failover under faults.

use super::state::{decode_live, encode_live};
use super::*;
use crate::cluster_test::{TIMEOUT, three, until};
use crate::node_test::{config, peering, run};
use crate::{Replication, ReplicationConfig};

const SENDER: &str = "sender";

async fn open(config: &ReplicationConfig) -> Arc<Replication> {
    let clock = Arc::new(model::seam::SystemClock::new());
    let mut registry = prometheus_client::registry::Registry::default();
    Replication::open(config.clone(), peering().await, clock, &mut registry).await.unwrap()
}

async fn wait_for(offered: &mut watch::Receiver<Option<Lease>>) -> Lease {
    let lease =
        tokio::time::timeout(TIMEOUT, offered.wait_for(Option::is_some)).await.unwrap().unwrap().clone();
    lease.unwrap()
}

fn pair(key: &str, value: &str) -> CoordinationWrite {
    (key.into(), Some(value.into()))
}

struct Echo(u64);

impl Responder for Echo {
    fn answer(&self, question: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        Box::pin(async move { Ok([&question[..], self.0.to_string().as_bytes()].concat()) })
    }
}

#[test]
fn a_node_alone_has_every_duty_and_finds_what_it_wrote_after_a_restart() {
    run(async {
        let dir = tempfile::tempdir().unwrap();
        let config = config(dir.path());
        let node = open(&config).await;
        let duties = node.duties();
        let first = wait_for(&mut duties.offer(SENDER)).await;
        duties.write(&first, vec![pair("a/1", "x"), pair("a/2", "y"), pair("b", "z")]).await.unwrap();
        duties.write(&first, vec![(b"a/2".to_vec(), None)]).await.unwrap();
        assert_eq!(duties.read(b"a/").unwrap(), [(b"a/1".to_vec(), b"x".to_vec())]);
        assert!(duties.change(vec![pair("b", "z")], vec![pair("b", "w")]).await.unwrap());
        assert!(
            !duties.change(vec![pair("b", "z"), ("c".into(), None)], vec![pair("c", "w")]).await.unwrap()
        );
        node.shutdown().await.unwrap();
        drop(node);
        let node = open(&config).await;
        let duties = node.duties();
        let second = wait_for(&mut duties.offer(SENDER)).await;
        assert!(second.number() > first.number());
        assert_eq!(duties.write(&first, vec![pair("a/1", "old")]).await, Err(LeaseWriteError::Lost));
        assert_eq!(duties.get(b"a/1").unwrap(), Some(b"x".to_vec()));
        duties.withdraw(SENDER).await.unwrap();
        until("the lease is gone", async || duties.ask(SENDER, Vec::new()).await.is_err()).await;
        node.shutdown().await.unwrap();
    });
}

#[test]
fn one_node_of_three_has_a_duty_and_another_one_once_it_is_gone() {
    run(async {
        let (_sites, _, mut nodes) = three(3).await;
        let mut offers: Vec<_> = nodes.iter().map(|node| node.duties().offer(SENDER)).collect();
        for (at, node) in nodes.iter().enumerate() {
            node.duties().answer(SENDER, Arc::new(Echo(at as u64)));
        }
        let mut participants: Vec<_> = nodes.iter().map(|node| node.duties().participants(SENDER)).collect();
        for participants in &mut participants {
            tokio::time::timeout(TIMEOUT, participants.wait_for(|participants| participants.len() == 3))
                .await
                .unwrap()
                .unwrap();
        }
        let holder =
            |offers: &[watch::Receiver<Option<Lease>>]| offers.iter().position(|o| o.borrow().is_some());
        until("somebody has it", async || holder(&offers).is_some()).await;
        let at = holder(&offers).unwrap();
        let lease = wait_for(&mut offers[at]).await;
        assert_eq!(offers.iter().filter(|offer| offer.borrow().is_some()).count(), 1);
        nodes[at].duties().write(&lease, vec![pair("k", "first")]).await.unwrap();
        for node in &nodes {
            until("it is asked from everywhere", async || {
                node.duties().ask(SENDER, b"who ".to_vec()).await == Ok(format!("who {at}").into_bytes())
            })
            .await;
        }
        // Its writes are refused from the moment at which another one has the duty.
        let gone = nodes.remove(at);
        offers.remove(at);
        participants.remove(at);
        gone.abandon().await;
        until("another one has it", async || holder(&offers).is_some()).await;
        let next = holder(&offers).unwrap();
        let taken = wait_for(&mut offers[next]).await;
        assert!(taken.number() > lease.number());
        assert_eq!(nodes[next].duties().get(b"k").unwrap(), Some(b"first".to_vec()));
        assert_eq!(
            nodes[next].duties().write(&lease, vec![pair("k", "late")]).await,
            Err(LeaseWriteError::Lost)
        );
        assert_eq!(participants[next].borrow().len(), 2);
        // Given back, it goes to the last one at once.
        nodes[next].duties().withdraw(SENDER).await.unwrap();
        wait_for(&mut offers[1 - next]).await;
        for node in nodes {
            node.shutdown().await.unwrap();
        }
    });
}

#[test]
fn who_does_a_duty_keeps_it_while_it_is_there() {
    let here = |life, names: &[&str]| NodePresence {
        life,
        since: 5,
        names: names.iter().map(|n| (*n).to_owned()).collect(),
    };
    let node = NodeId;
    let both = BTreeMap::from([(node(1), here(10, &["a", "b"])), (node(2), here(20, &["a", "b"]))]);
    let board = CoordinationState { here: both, ..CoordinationState::default() };
    let all = |_| true;
    let first = board.reconciled(all, all).unwrap();
    assert_eq!((first.leases["a"].node, first.leases["b"].node), (node(1), node(2)));
    assert_eq!(first.reconciled(all, all), None);
    // Another run of the process knows nothing of what it did.
    let mut again = first.clone();
    again.here.insert(node(1), here(11, &["a", "b"]));
    assert_eq!(
        again.reconciled(all, all).unwrap().leases["a"],
        LeaseHolder { node: node(1), life: 11, number: 2 }
    );
    let silent = first.reconciled(|one| one != node(1), all).unwrap();
    assert_eq!(silent.leases["a"], LeaseHolder { node: node(2), life: 20, number: 2 });
    assert_eq!(silent.participants("a"), [Participant { node: node(2), life: 20, since: 5 }]);
    // Nobody is there: it stays with whom it was, for its number.
    assert_eq!(first.reconciled(|_| false, all).unwrap().leases, first.leases);
    let removed = first.reconciled(all, |one| one != node(1)).unwrap();
    assert_eq!(removed.here.len(), 1);
    let command = removed.command(&first);
    assert_eq!((command.expect.len(), command.writes.len()), (3, 3));
    for holder in first.leases.values() {
        assert_eq!(LeaseHolder::decode(std::str::from_utf8(&holder.encode()).unwrap()), Some(*holder));
    }
    assert_eq!(decode_live(&encode_live(&first.live)), Some(first.live.clone()));
    assert_eq!(
        NodePresence::decode(std::str::from_utf8(&here(3, &["x"]).encode()).unwrap()),
        Some(here(3, &["x"]))
    );
    assert_eq!(
        NodePresence::decode(std::str::from_utf8(&here(3, &[]).encode()).unwrap()),
        Some(here(3, &[]))
    );
}
