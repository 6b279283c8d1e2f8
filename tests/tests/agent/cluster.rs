//! Remote write from a cluster while its endpoint or its storage is unavailable.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use tests::cluster::{command, spawn};
use tests::node::Node;
use tests::peer::{prometheus, start_prometheus};
use tests::proxy::{Condition, End, Proxy};
use tests::remote_write::{Series, Version, body_v1, send};
use tests::sink::Sink;
use tests::stubs::{METRIC, Stubs};
use tests::{three, tier};

use super::{PATIENCE, arrived, configure, number};

fn write(node: &Node, time: i64) -> Result<()> {
    let body = body_v1(&[Series::of(&[("__name__", "sent")]).float(time, 1.0)]);
    let answer = send(&mut node.client(), Version::V1, None, &body)?;
    ensure!(answer.status == 204, "{answer:?}");
    Ok(())
}

/// The sum of a metric of `node` over its labels.
fn metric(node: &Node, name: &str) -> Result<f64> {
    let (_, all) = node.get("/metrics")?;
    Ok(all
        .lines()
        .filter(|line| line.starts_with(name))
        .filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok())
        .sum())
}

/// A fourth node of the cluster that `join` belongs to.
fn fourth(folder: &Path, join: &str, flags: &[&str]) -> Result<Node> {
    let own = ["--cluster.name=eu".to_owned(), "--node.name=d".to_owned(), format!("--cluster.join={join}")];
    let all: Vec<String> = own.into_iter().chain(flags.iter().map(|flag| (*flag).to_owned())).collect();
    let (mut node, _) = spawn(&folder.join("d"), &all)?;
    node.wait_until_ready()?;
    Ok(node)
}

#[test]
fn a_prometheus_gets_a_series_that_three_nodes_took_in_turn_through_an_outage_and_a_crash() -> Result<()> {
    let program = prometheus();
    if !tier("peers", program.as_ref().err().cloned()) {
        return Ok(());
    }
    let (Ok(program), folder) = (program, tempfile::tempdir()?) else { return Ok(()) };
    let (_peer, there) = start_prometheus(&program, &folder.path().join("peer"), "--log.level=info")?;
    let proxy = Proxy::new(1)?;
    proxy.set_upstream(0, &there, &there)?;
    proxy.set_both(End::Client, End::Node(0), &Condition::hole());
    let url = format!("http://{}/api/v1/write", proxy.client_address(0)?);
    let config = configure(folder.path(), &Stubs::start()?, &[], &url)?;
    let flags = [config.as_str(), "--cluster.shards=2"];
    let (mut nodes, join) = three::start(folder.path(), &flags)?;
    let start = SystemClock::new().now_ms() - 120_000;
    for at in 0..60 {
        write(&nodes[at % 3], start + 1_000 * at as i64)?;
    }
    nodes[0].eventually(PATIENCE, "a request has failed", |node| {
        Ok((metric(node, "prometheus_remote_storage_samples_retried_total")? > 0.0).then_some(()))
    })?;
    nodes.pop().context("three nodes")?.kill()?;
    proxy.heal();
    nodes[1].wait_for("remote write waits for older samples of another node")?;
    nodes.push(three::spawn(folder.path(), "c", Some(&join), &flags)?.0);
    nodes[0].eventually(PATIENCE, "Prometheus has all samples", |_| {
        Ok(number(&there, "count_over_time(sent[1h])")?.filter(|count| *count == 60.0).map(drop))
    })
}

#[test]
fn drain_and_remove_wait_for_the_queue_of_a_node() -> Result<()> {
    let (folder, sink) = (tempfile::tempdir()?, Sink::start()?);
    sink.answer_with(503);
    let config = configure(folder.path(), &Stubs::start()?, &[], &format!("http://{}/write", sink.address))?;
    let flags = [config.as_str(), "--web.enable-admin-api", "--cluster.shards=2"];
    let (nodes, join) = three::start(folder.path(), &flags)?;
    let (leaving, now) = (fourth(folder.path(), &join, &flags)?, SystemClock::new().now_ms());
    (0..5).try_for_each(|at| write(&leaving, now + at))?;
    for step in ["drain", "remove"] {
        let (status, answer) =
            nodes[0].client().request("POST", &format!("/api/v1/cluster/{step}?node=d"), &[], &[])?;
        let answer = String::from_utf8(answer)?;
        ensure!(status == 503 && answer.contains("still has 5 samples"), "{step}: {status} {answer}");
    }
    sink.answer_with(204);
    command(&nodes[0], &["drain", "d"])?;
    ensure!(sink.samples("sent", &[]).len() == 5);
    ensure!(command(&nodes[0], &["remove", "d"])? == "d is permanently removed\n");
    Ok(())
}

#[test]
fn scrapes_during_an_outage_of_storage_are_forwarded_at_once_and_stored_later() -> Result<()> {
    let (folder, stubs, sink) = (tempfile::tempdir()?, Stubs::start()?, Sink::start()?);
    let flags =
        ["--cluster.name=eu", "--cluster.bootstrap-expect=1", "--node.name=a", "--config.file=/dev/null"];
    let (mut store, join) = spawn(&folder.path().join("a"), &flags.map(str::to_owned))?;
    store.wait_until_ready()?;
    let config = configure(folder.path(), &stubs, &["a"], &format!("http://{}/write", sink.address))?;
    let mut scraper = fourth(folder.path(), &join, &[&config, "--role=scrape"])?;
    scraper.eventually(PATIENCE, "scrapes arrive", |_| Ok((arrived(&sink, "a").len() > 3).then_some(())))?;

    store.signal("STOP")?;
    let before = arrived(&sink, "a").len();
    let outage = scraper.eventually(PATIENCE, "writes fail, and scrapes arrive", |scraper| {
        let has_failed = metric(scraper, "isobar_scrape_write_failures_total")? > 0.0;
        Ok((has_failed && arrived(&sink, "a").len() > before + 20).then_some(()))
    });
    store.signal("CONT")?;
    outage?;
    let forwarded: Vec<(i64, f64)> = sink.samples(METRIC, &[]);
    ensure!(forwarded.is_sorted_by(|a, b| a.0 < b.0 && a.1 + 1.0 == b.1), "{forwarded:?}");
    let last = forwarded.last().context("samples")?.0 as f64 / 1_000.0;
    store.eventually(PATIENCE, "all of them are stored", |store| {
        let stored = store.value(&format!("count_over_time({METRIC}[1h])"), Some(last))?;
        Ok((stored == Some(forwarded.len() as f64)).then_some(()))
    })?;
    let lines = scraper.log().iter().filter(|line| line.contains("scrapes are held")).count();
    ensure!((1..=2).contains(&lines) && metric(&scraper, "isobar_scrapes_dropped_total")? == 0.0, "{lines}");
    Ok(())
}
