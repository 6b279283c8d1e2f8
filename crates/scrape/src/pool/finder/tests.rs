//! Tests of three nodes and a service that records which of them queries it.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};

use discovery::Discovery;
use http_client::test_server::{Server, answer, text};
use http_client::{HttpConfig, Secret};
use model::relabel::{Action, NameScheme, RelabelConfig, Rule};
use model::seam::TargetsView as _;

use super::*;
use crate::share::tests::{Check, NODES, TARGETS};
use crate::{JobConfig, Manager};

/// Targets of the service that a rule drops, after the others.
const DROPPED: usize = 4;

/// A service of targets, of which it tells only so many.
async fn service(targets: &Server) -> (Server, Arc<AtomicUsize>) {
    let (host, count) = (targets.host(), Arc::new(AtomicUsize::new(TARGETS + DROPPED)));
    let known = Arc::clone(&count);
    let server = Server::elsewhere(move |_| {
        let group = |n| format!(r#"{{"targets": ["{host}"], "labels": {{"instance": "t{n}"}}}}"#);
        let groups: Vec<String> = (0..known.load(Ordering::SeqCst)).map(group).collect();
        match groups.len() {
            0 => answer("text/plain", "no"),
            _ => answer("application/json", format!("[{}]", groups.join(","))),
        }
    })
    .await;
    (server, count)
}

fn configure(job: &mut JobConfig, service: &Server) {
    let (url, refresh) = (Secret::new(service.url("/")), Duration::from_millis(400));
    job.discovery = vec![Discovery::Http { url, refresh, http: Box::new(HttpConfig::default()) }];
    let last: Vec<String> = (TARGETS..TARGETS + DROPPED).map(|n| format!("t{n}")).collect();
    let rule = RelabelConfig {
        source_labels: vec!["instance".into()],
        regex: last.join("|"),
        action: Action::Drop,
        ..RelabelConfig::default()
    };
    job.relabel = vec![Rule::new(rule, NameScheme::Utf8).unwrap()];
}

/// Who has asked it since the last time.
fn asked(service: &Server) -> BTreeSet<String> {
    service.take().iter().map(|asked| asked.header("user-agent").to_owned()).collect()
}

fn names(names: &[&str]) -> BTreeSet<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

fn known(node: &Manager) -> usize {
    node.all_pools()["j"].state.lock().known.len()
}

async fn eventually(what: &str, mut is_so: impl AsyncFnMut() -> bool) {
    for _ in 0..1500 {
        if is_so().await {
            return;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    panic!("{what}: not so after 30 s");
}

#[tokio::test]
async fn one_node_asks_for_all_and_the_next_goes_on_when_it_is_lost() {
    let targets = Server::start(|_| text("a 1\n")).await;
    let (service, count) = service(&targets).await;
    let mut check = Check::with(|job, _| configure(job, &service)).await;
    check.until_shared(&NODES).await;
    assert_eq!(asked(&service), names(&["node0"]));
    let nodes = check.nodes.clone();
    eventually("each is told its own, the second everything", async || {
        let own = nodes[2].active().len();
        known(&nodes[1]) == TARGETS && known(&nodes[2]) == own && own < TARGETS
    })
    .await;
    // Every node shows everything.
    for node in &nodes {
        let all = node.everywhere().await;
        assert_eq!((all.active.len(), all.notes), (TARGETS, vec![]));
        let (dropped, counts) = node.dropped_everywhere().await;
        assert_eq!((dropped.len(), counts["j"]), (DROPPED, DROPPED));
    }

    // What vanishes does so everywhere, and comes back.
    count.store(TARGETS / 2, Ordering::SeqCst);
    eventually("half of them are gone", async || {
        nodes.iter().map(|node| node.active().len()).sum::<usize>() == TARGETS / 2
    })
    .await;
    count.store(TARGETS + DROPPED, Ordering::SeqCst);
    eventually("all are back", async || {
        nodes.iter().map(|node| node.active().len()).sum::<usize>() == TARGETS
    })
    .await;
    assert_eq!(asked(&service), names(&["node0"]));

    // The one that asks is gone, and the service with it: nothing is lost.
    count.store(0, Ordering::SeqCst);
    check.common.managers.lock().remove(&NODES[0]);
    nodes[0].shutdown().await;
    asked(&service);
    check.common.set_mates(&NODES[1..]);
    check.until_shared(&NODES[1..]).await;
    eventually("the next one asks", async || !asked(&service).is_empty()).await;
    count.store(TARGETS / 2, Ordering::SeqCst);
    eventually("what it finds counts", async || {
        nodes[1..].iter().map(|node| node.active().len()).sum::<usize>() == TARGETS / 2
    })
    .await;
    asked(&service);
    eventually("somebody asks", async || !service.take().is_empty()).await;
    assert_eq!(asked(&service).difference(&names(&["node1"])).count(), 0);
    for node in &nodes {
        node.shutdown().await;
    }
}

#[tokio::test]
async fn who_has_another_configuration_asks_for_itself() {
    let targets = Server::start(|_| text("a 1\n")).await;
    let (service, _) = service(&targets).await;
    let broken = Server::elsewhere(|_| answer("text/plain", "no")).await;
    let mut check = Check::with(|job, at| {
        configure(job, &service);
        // What the first has leads nowhere.
        if at == 0 {
            job.discovery = vec![Discovery::Http {
                url: Secret::new(broken.url("/")),
                refresh: Duration::from_millis(400),
                http: Box::new(HttpConfig::default()),
            }];
        }
    })
    .await;
    let nodes = check.nodes.clone();
    eventually("the second finds them for the third, which is the next in line", async || {
        known(&nodes[1]) == TARGETS && known(&nodes[2]) == TARGETS && known(&nodes[0]) == 0
    })
    .await;
    assert_eq!(asked(&service), names(&["node1"]));
    // With the file of the others it scrapes as they do.
    let job = nodes[1].all_pools()["j"].job();
    nodes[0].apply(crate::Config { jobs: vec![(*job).clone()] }).await.unwrap();
    check.until_shared(&NODES).await;
    eventually("only the first asks", async || {
        asked(&service);
        eventually("somebody asks", async || !service.take().is_empty()).await;
        nodes[1..].iter().all(|node| node.all_pools()["j"].state.lock().finds.is_none())
    })
    .await;
    for node in &nodes {
        node.shutdown().await;
    }
}
