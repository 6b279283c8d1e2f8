//! Tests remote write from a cluster while the endpoint or the cluster's storage is unavailable.

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use testkit::has_test_prerequisites;
use testkit::node::Node;
use tests::cluster::run_cluster_command;
use tests::launcher::Launcher;
use tests::peer::{debian_prometheus_server_path, start_prometheus};
use tests::proxy::{LinkCondition, LinkEnd, Proxy};
use tests::remote_write::{Series, Version, encode_remote_write_v1, send_write_request};
use tests::scrape_targets::{METRIC, Stubs};
use tests::sink::Sink;

use super::{
    query_prometheus_value, sequence_numbers_of_forwarded_scrapes, write_scrape_and_forward_config,
};

fn send_one_sample_by_remote_write(node: &Node, time: i64) -> Result<()> {
    let body = encode_remote_write_v1(&[
        Series::from_labels(&[("__name__", "sent")]).with_float(time, 1.0)
    ]);
    let response = send_write_request(&mut node.client(), Version::V1, None, &body)?;
    ensure!(response.status == 204, "{response:?}");
    Ok(())
}

/// Returns the sum of all series of the metric `name` on the `/metrics` page of `node`.
fn sum_exposed_metric_of_node(node: &Node, name: &str) -> Result<f64> {
    let (_, exposition) = node.http_get("/metrics")?;
    Ok(exposition
        .lines()
        .filter(|line| line.starts_with(name))
        .filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok())
        .sum())
}

#[test]
fn remote_write_from_a_cluster_survives_an_endpoint_outage_and_a_node_crash() -> Result<()> {
    let binary = debian_prometheus_server_path();
    if !has_test_prerequisites("peers", binary.as_ref().err().cloned()) {
        return Ok(());
    }

    let (Ok(binary), dir) = (binary, tempfile::tempdir()?) else {
        return Ok(());
    };
    let (_peer, prometheus_address) =
        start_prometheus(&binary, &dir.path().join("peer"), "--log.level=info")?;
    let proxy = Proxy::new(1)?;
    proxy.set_upstream(0, &prometheus_address, &prometheus_address)?;
    proxy.set_link_faults_in_both_directions(
        LinkEnd::Client,
        LinkEnd::Node(0),
        &LinkCondition::fully_blocked(),
    );

    let url = format!("http://{}/api/v1/write", proxy.listen_for_clients(0)?);
    let config = write_scrape_and_forward_config(dir.path(), &Stubs::start()?, &[], &url)?;
    let flags = [config.as_str(), "--cluster.shards=2"];
    let (mut nodes, cluster) = Launcher::new(dir.path(), &flags).start()?;

    let start = SystemClock::new().now_ms() - 120_000;
    for i in 0..60 {
        send_one_sample_by_remote_write(&nodes[i % 3], start + 1_000 * i as i64)?;
    }
    nodes[0].wait_for_some("a request has failed", |node| {
        Ok(
            (sum_exposed_metric_of_node(node, "prometheus_remote_storage_samples_retried_total")?
                > 0.0)
                .then_some(()),
        )
    })?;

    nodes.pop().context("three nodes")?.kill()?;
    proxy.heal_links();
    nodes[1].wait_for_log("remote write waits for older samples of another node")?;
    nodes.push(cluster.member("c").spawn()?);
    nodes[0].wait_for_some("Prometheus has all samples", |_| {
        Ok(
            query_prometheus_value(&prometheus_address, "count_over_time(sent[1h])")?
                .filter(|count| *count == 60.0)
                .map(drop),
        )
    })
}

#[test]
fn drain_and_remove_wait_for_the_remote_write_queue() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let sink = Sink::start()?;
    sink.set_response_status(503);
    let config = write_scrape_and_forward_config(
        dir.path(),
        &Stubs::start()?,
        &[],
        &format!("http://{}/write", sink.address),
    )?;
    let flags = [
        config.as_str(),
        "--web.enable-admin-api",
        "--cluster.shards=2",
    ];
    let (nodes, cluster) = Launcher::new(dir.path(), &flags).start()?;
    let leaving = cluster.member("d").without_bootstrap().start()?;
    let now = SystemClock::new().now_ms();
    (0..5).try_for_each(|at| send_one_sample_by_remote_write(&leaving, now + at))?;

    for step in ["drain", "remove"] {
        let (status, response) = nodes[0].client().fetch_status_and_body(
            "POST",
            &format!("/api/v1/cluster/{step}?node=d"),
            &[],
            &[],
        )?;
        let response = String::from_utf8(response)?;
        ensure!(
            status == 503 && response.contains("still has 5 samples"),
            "{step}: {status} {response}"
        );
    }

    sink.set_response_status(204);
    run_cluster_command(&nodes[0], &["drain", "d"])?;
    ensure!(sink.accepted_samples("sent", &[]).len() == 5);
    ensure!(run_cluster_command(&nodes[0], &["remove", "d"])? == "d is permanently removed\n");
    Ok(())
}

#[test]
fn scrapes_during_a_storage_outage_are_forwarded_immediately_and_stored_later() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let stubs = Stubs::start()?;
    let sink = Sink::start()?;
    let mut cluster = Launcher::new(dir.path(), &[]).founders(&["a"]);
    let mut store = cluster.start_founders(|_, member| member)?.remove(0);

    let config = write_scrape_and_forward_config(
        dir.path(),
        &stubs,
        &["a"],
        &format!("http://{}/write", sink.address),
    )?;
    let scraper = cluster.member("d").without_bootstrap();
    let mut scraper = scraper.flags(&[&config, "--role=scrape"]).start()?;
    scraper.wait_for_some("scrapes arrive", |_| {
        Ok((sequence_numbers_of_forwarded_scrapes(&sink, "a").len() > 3).then_some(()))
    })?;

    store.send_signal("STOP")?;
    let before = sequence_numbers_of_forwarded_scrapes(&sink, "a").len();
    let outage = scraper.wait_for_some("writes fail, and scrapes arrive", |scraper| {
        let has_failed =
            sum_exposed_metric_of_node(scraper, "isobar_scrape_write_failures_total")? > 0.0;
        Ok(
            (has_failed && sequence_numbers_of_forwarded_scrapes(&sink, "a").len() > before + 20)
                .then_some(()),
        )
    });
    store.send_signal("CONT")?;
    outage?;

    let forwarded: Vec<(i64, f64)> = sink.accepted_samples(METRIC, &[]);
    ensure!(
        forwarded.is_sorted_by(|a, b| a.0 < b.0 && a.1 + 1.0 == b.1),
        "{forwarded:?}"
    );
    let last = forwarded.last().context("samples")?.0 as f64 / 1_000.0;
    store.wait_for_some("all forwarded samples are stored", |store| {
        let stored = store.query_value(&format!("count_over_time({METRIC}[1h])"), Some(last))?;
        Ok((stored == Some(forwarded.len() as f64)).then_some(()))
    })?;

    let warnings = scraper
        .read_log()
        .iter()
        .filter(|line| line.contains("scrapes are held"))
        .count();
    ensure!(
        (1..=2).contains(&warnings)
            && sum_exposed_metric_of_node(&scraper, "isobar_scrapes_dropped_total")? == 0.0,
        "{warnings}"
    );
    Ok(())
}
