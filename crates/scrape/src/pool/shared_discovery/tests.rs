//! Tests of shared discovery with three nodes and an HTTP discovery service that records which node
//! queries it.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};

use discovery::Discovery;
use http_client::{HttpConfig, Secret};
use model::relabel::{Action, NameScheme, RelabelConfig, Rule};
use model::seam::TargetsView as _;
use testkit::eventually_async;
use testkit::mock_http::{MockServer, http_200_response, prometheus_text_format_response};

use super::*;
use crate::sharding::tests::{NODES, TARGETS, TestCluster};
use crate::{JobConfig, Manager};

/// The number of additional targets, served last, that a relabelling rule drops.
const DROPPED_TARGETS: usize = 4;

/// Starts an HTTP discovery service. The returned counter sets how many targets it serves.
async fn start_discovery_service(targets: &MockServer) -> (MockServer, Arc<AtomicUsize>) {
    let host = targets.host_and_port();
    let count = Arc::new(AtomicUsize::new(TARGETS + DROPPED_TARGETS));
    let served_count = Arc::clone(&count);
    let server = MockServer::start_on_other_host(move |_| {
        let group = |n| format!(r#"{{"targets": ["{host}"], "labels": {{"instance": "t{n}"}}}}"#);
        let groups: Vec<String> = (0..served_count.load(Ordering::SeqCst))
            .map(group)
            .collect();
        match groups.len() {
            0 => http_200_response("text/plain", "no"),
            _ => http_200_response("application/json", format!("[{}]", groups.join(","))),
        }
    })
    .await;
    (server, count)
}

fn configure_http_discovery(job: &mut JobConfig, service: &MockServer) {
    let url = Secret::new(service.url("/"));
    let refresh = Duration::from_millis(400);
    job.discovery = vec![Discovery::Http {
        url,
        refresh,
        http: Box::new(HttpConfig::default()),
    }];
    let dropped_instances: Vec<String> = (TARGETS..TARGETS + DROPPED_TARGETS)
        .map(|n| format!("t{n}"))
        .collect();
    let rule = RelabelConfig {
        source_labels: vec!["instance".into()],
        regex: dropped_instances.join("|"),
        action: Action::Drop,
        ..RelabelConfig::default()
    };
    job.relabel = vec![Rule::new(rule, NameScheme::Utf8).unwrap()];
}

/// Returns the nodes that have queried `service` since the last call.
fn take_nodes_that_queried_discovery(service: &MockServer) -> BTreeSet<String> {
    service
        .take_requests()
        .iter()
        .map(|request| request.header("user-agent").to_owned())
        .collect()
}

fn to_string_set(names: &[&str]) -> BTreeSet<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

fn discovered_target_count(node: &Manager) -> usize {
    node.scrape_pools_by_job()["j"]
        .state
        .lock()
        .discovered
        .len()
}

#[tokio::test]
async fn one_node_runs_discovery_and_the_next_takes_over_on_failure() {
    let targets = MockServer::start(|_| prometheus_text_format_response("a 1\n")).await;
    let (service, count) = start_discovery_service(&targets).await;
    let mut cluster =
        TestCluster::start_with_scrape_job(|job, _| configure_http_discovery(job, &service)).await;
    cluster.wait_until_targets_scraped_by(&NODES).await;
    assert_eq!(
        take_nodes_that_queried_discovery(&service),
        to_string_set(&["node0"])
    );

    let nodes = cluster.nodes.clone();
    eventually_async(
        "the second node receives all targets, the third only its own",
        async || {
            let active_count = nodes[2].active_targets().len();
            discovered_target_count(&nodes[1]) == TARGETS
                && discovered_target_count(&nodes[2]) == active_count
                && active_count < TARGETS
        },
    )
    .await;

    // Every node lists all targets.
    for node in &nodes {
        let cluster_targets = node.targets_on_all_nodes().await;
        assert_eq!(
            (cluster_targets.active.len(), cluster_targets.notes),
            (TARGETS, vec![])
        );
        let (dropped, counts) = node.dropped_targets_on_all_nodes().await;
        assert_eq!(
            (dropped.len(), counts["j"]),
            (DROPPED_TARGETS, DROPPED_TARGETS)
        );
    }

    // Removed targets disappear on all nodes, and reappear when they are added again.
    count.store(TARGETS / 2, Ordering::SeqCst);
    eventually_async("half of the targets are removed", async || {
        nodes
            .iter()
            .map(|node| node.active_targets().len())
            .sum::<usize>()
            == TARGETS / 2
    })
    .await;
    count.store(TARGETS + DROPPED_TARGETS, Ordering::SeqCst);
    eventually_async("all targets are scraped again", async || {
        nodes
            .iter()
            .map(|node| node.active_targets().len())
            .sum::<usize>()
            == TARGETS
    })
    .await;
    assert_eq!(
        take_nodes_that_queried_discovery(&service),
        to_string_set(&["node0"])
    );

    // The discovery node and the service fail together, but no target is lost.
    count.store(0, Ordering::SeqCst);
    cluster.state.managers.lock().remove(&NODES[0]);
    nodes[0].shutdown().await;
    take_nodes_that_queried_discovery(&service);
    cluster.state.set_peers(&NODES[1..]);
    cluster.wait_until_targets_scraped_by(&NODES[1..]).await;
    eventually_async("the next node queries the service", async || {
        !take_nodes_that_queried_discovery(&service).is_empty()
    })
    .await;

    count.store(TARGETS / 2, Ordering::SeqCst);
    eventually_async("its discovery results are applied", async || {
        nodes[1..]
            .iter()
            .map(|node| node.active_targets().len())
            .sum::<usize>()
            == TARGETS / 2
    })
    .await;
    take_nodes_that_queried_discovery(&service);
    eventually_async("a node queries the service", async || {
        !service.take_requests().is_empty()
    })
    .await;
    assert_eq!(
        take_nodes_that_queried_discovery(&service)
            .difference(&to_string_set(&["node1"]))
            .count(),
        0
    );

    for node in &nodes {
        node.shutdown().await;
    }
}

#[tokio::test]
async fn node_with_different_configuration_runs_its_own_discovery() {
    let targets = MockServer::start(|_| prometheus_text_format_response("a 1\n")).await;
    let (service, _) = start_discovery_service(&targets).await;
    let broken = MockServer::start_on_other_host(|_| http_200_response("text/plain", "no")).await;
    let mut cluster = TestCluster::start_with_scrape_job(|job, index| {
        configure_http_discovery(job, &service);
        // The first node uses a broken discovery service.
        if index == 0 {
            job.discovery = vec![Discovery::Http {
                url: Secret::new(broken.url("/")),
                refresh: Duration::from_millis(400),
                http: Box::new(HttpConfig::default()),
            }];
        }
    })
    .await;

    let nodes = cluster.nodes.clone();
    eventually_async(
        "the second node discovers the targets for the third, which is next in order",
        async || {
            discovered_target_count(&nodes[1]) == TARGETS
                && discovered_target_count(&nodes[2]) == TARGETS
                && discovered_target_count(&nodes[0]) == 0
        },
    )
    .await;
    assert_eq!(
        take_nodes_that_queried_discovery(&service),
        to_string_set(&["node1"])
    );

    // Once it has the same configuration as the others, the first node scrapes its share of the
    // targets.
    let job = nodes[1].scrape_pools_by_job()["j"].job_config();
    nodes[0]
        .apply_config(crate::Config {
            jobs: vec![(*job).clone()],
        })
        .await
        .unwrap();
    cluster.wait_until_targets_scraped_by(&NODES).await;
    eventually_async("only the first node runs discovery", async || {
        take_nodes_that_queried_discovery(&service);
        eventually_async("a node queries the service", async || {
            !service.take_requests().is_empty()
        })
        .await;
        nodes[1..].iter().all(|node| {
            node.scrape_pools_by_job()["j"]
                .state
                .lock()
                .discovery_fingerprint
                .is_none()
        })
    })
    .await;

    for node in &nodes {
        node.shutdown().await;
    }
}

#[tokio::test]
async fn last_list_outlives_restarts_and_reloads_during_a_discovery_outage() {
    let targets = MockServer::start(|_| prometheus_text_format_response("a 1\n")).await;
    let (service, count) = start_discovery_service(&targets).await;
    let mut cluster =
        TestCluster::start_with_scrape_job(|job, _| configure_http_discovery(job, &service)).await;
    cluster.state.set_peers(&NODES[..2]);
    cluster.wait_until_targets_scraped_by(&NODES[..2]).await;

    count.store(0, Ordering::SeqCst);
    let pool = Arc::clone(&cluster.nodes[0].scrape_pools_by_job()["j"]);
    eventually_async("discovery fails", async || {
        pool.state.lock().has_discovery_failed_for(Duration::ZERO)
    })
    .await;
    tokio::time::pause();
    tokio::time::advance(SOURCE_FAILURE_TIMEOUT).await;
    tokio::time::resume();

    // All nodes are replaced in turn, and copy the list from each other.
    for index in [1, 0] {
        cluster.restart_node(index, false).await;
        cluster.wait_until_targets_scraped_by(&NODES[..2]).await;
    }

    // The only node restarts, and reads the list from its disk.
    cluster.state.set_peers(&NODES[..1]);
    cluster.restart_node(0, true).await;
    cluster.wait_until_targets_scraped_by(&NODES[..1]).await;
    let jobs = vec![JobConfig {
        sample_limit: 9,
        ..(*pool.job_config()).clone()
    }];
    cluster.nodes[0]
        .apply_config(crate::Config { jobs })
        .await
        .unwrap();
    assert_eq!(discovered_target_count(&cluster.nodes[0]), TARGETS);
    assert_eq!(cluster.coverage_gauges(0).await, [0, 0]);

    count.store(1, Ordering::SeqCst);
    eventually_async("discovery replaces the list", async || {
        discovered_target_count(&cluster.nodes[0]) == 1
    })
    .await;

    count.store(0, Ordering::SeqCst);
    cluster.restart_node(0, false).await;
    assert_eq!(cluster.coverage_gauges(0).await, [0, 1]);
}

#[tokio::test]
async fn node_without_the_job_keeps_the_list_for_a_scraper_with_an_empty_directory() {
    let targets = MockServer::start(|_| prometheus_text_format_response("a 1\n")).await;
    let (service, count) = start_discovery_service(&targets).await;
    let mut cluster = TestCluster::start_with_scrape_job(|job, index| match index {
        0 => configure_http_discovery(job, &service),
        _ => job.job_name = "other".into(),
    })
    .await;
    let keeper = cluster.nodes[1].shared_scrape_state_for_tests();
    let job = crate::sharding::scrape_job_id("j");
    let has_copy = async || {
        crate::list_copies::read_copy(&keeper, job)
            .await
            .unwrap()
            .is_some()
    };
    eventually_async("the list is copied", async || has_copy().await).await;

    count.store(0, Ordering::SeqCst);
    cluster.restart_node(0, false).await;
    cluster.wait_until_targets_scraped_by(&NODES[..1]).await;

    cluster.nodes[0]
        .apply_config(crate::Config { jobs: Vec::new() })
        .await
        .unwrap();
    eventually_async("the copy goes with the job", async || !has_copy().await).await;
}
