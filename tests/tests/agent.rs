//! Samples that are forwarded: by an agent, and by a node that stores them too.

#[path = "agent/cluster.rs"]
mod cluster;
#[path = "agent/secrets.rs"]
mod secrets;

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use benches::http::{Client, encoded};
use model::seam::{Clock as _, SystemClock};
use serde_json::Value;
use tests::node::Node;
use tests::peer::{prometheus, start_prometheus};
use tests::power::{self, Disk};
use tests::proxy::{Condition, End, Proxy};
use tests::remote_write::{Series, Version, body_v1, send};
use tests::sink::Sink;
use tests::stubs::{METRIC, Stubs};
use tests::tier;

const PATIENCE: Duration = Duration::from_secs(60);

/// Writes a configuration that scrapes `targets` paths of `stubs` five times a second and sends to `url`.
fn configure(folder: &Path, stubs: &Stubs, targets: &[&str], url: &str) -> Result<String> {
    let mut text =
        "global: {scrape_interval: 200ms, external_labels: {site: north}}\nscrape_configs:\n".to_owned();
    for path in targets {
        text.push_str(&format!(
            "  - job_name: {path}\n    metrics_path: /{path}\n    static_configs: [{{targets: ['{}']}}]\n",
            stubs.address
        ));
    }
    text.push_str(&format!(
        "remote_write:\n  - url: {url}\n    name: there\n    remote_timeout: 1s\n    queue_config: {{batch_send_deadline: 300ms, max_backoff: 200ms}}\n"
    ));
    let file = folder.join("prometheus.yml");
    std::fs::write(&file, text)?;
    Ok(format!("--config.file={}", file.display()))
}

/// The numbers of the scrapes of `path` that arrived, each once, in the order in which each came first.
fn arrived(sink: &Sink, path: &str) -> Vec<i64> {
    let mut seen = std::collections::BTreeSet::new();
    let samples = sink.samples(METRIC, &[("job", path), ("site", "north")]);
    samples.iter().map(|(_, value)| *value as i64).filter(|number| seen.insert(*number)).collect()
}

#[test]
fn an_agent_loses_nothing_while_the_receiver_is_away_and_when_it_is_killed() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let (stubs, sink) = (Stubs::start()?, Sink::start()?);
    let config = configure(folder.path(), &stubs, &["a", "b"], &format!("http://{}/write", sink.address))?;
    let queue = format!("--storage.agent.path={}", folder.path().join("agent").display());
    let flags = ["--agent", &config, &queue];
    let data = folder.path().join("none");
    let mut agent = Node::start(&data, &flags)?;
    agent.eventually(PATIENCE, "samples arrive", |_| Ok((arrived(&sink, "b").len() > 5).then_some(())))?;
    ensure!(!data.try_exists()?, "an agent has no store");
    let (status, answer) = agent.get("/api/v1/query?query=up")?;
    ensure!(status == 422 && answer.contains("agent"), "{status} {answer}");

    // Away: what comes meanwhile waits on the disk, through a kill.
    sink.answer_with(503);
    let (before, refused) = (stubs.scrapes().len(), sink.seen().refused);
    agent.eventually(PATIENCE, "more scrapes, and requests that are refused", |_| {
        Ok((stubs.scrapes().len() > before + 30 && sink.seen().refused > refused + 3).then_some(()))
    })?;
    agent.kill()?;
    let killed = stubs.scrapes().len() as i64;
    let mut agent = Node::start(&data, &flags)?;
    agent.eventually(PATIENCE, "scrapes after the restart", |_| {
        Ok((stubs.scrapes().len() as i64 > killed + 10).then_some(()))
    })?;
    sink.answer_with(204);
    let last = stubs.scrapes().len() as i64;
    agent.eventually(PATIENCE, "everything arrives", |_| {
        let is_there = |path| arrived(&sink, path).last().is_some_and(|number| *number >= last);
        Ok((is_there("a") && is_there("b")).then_some(()))
    })?;
    let scrapes = stubs.scrapes();
    for path in ["a", "b"] {
        let arrived = arrived(&sink, path);
        ensure!(arrived.is_sorted(), "out of order: {arrived:?}");
        let made = (0..last).filter(|number| scrapes[*number as usize].path.ends_with(path));
        let lost: Vec<i64> = made.filter(|number| !arrived.contains(number)).collect();
        // The kill may hit a scrape that was answered and not yet written down.
        ensure!(
            lost.len() <= 1 && lost.iter().all(|number| (killed - 4..killed).contains(number)),
            "{lost:?}, killed {killed}"
        );
    }
    let seen = sink.seen();
    ensure!(seen.errors.is_empty(), "{:?}", seen.errors);
    let (status, log) = agent.stop()?;
    ensure!(status.success(), "{status}: {}", log.join("\n"));
    Ok(())
}

/// The result of a query that a Prometheus answers.
fn ask(address: &str, expression: &str) -> Result<Value> {
    let path = format!("/api/v1/query?query={}", encoded(expression));
    let (status, body) = Client::new(address).request("GET", &path, &[], &[])?;
    ensure!(status == 200, "{status} {}", String::from_utf8_lossy(&body));
    Ok(serde_json::from_slice::<Value>(&body)?["data"]["result"].clone())
}

fn number(address: &str, expression: &str) -> Result<Option<f64>> {
    let result = ask(address, expression)?;
    result[0]["value"][1].as_str().map(|text| text.parse().context("a number")).transpose()
}

#[test]
fn a_prometheus_gets_what_a_node_stores_through_an_outage() -> Result<()> {
    let prometheus = prometheus();
    if !tier("peers", prometheus.as_ref().err().cloned()) {
        return Ok(());
    }
    let Ok(prometheus) = prometheus else { return Ok(()) };
    let folder = tempfile::tempdir()?;
    let (_peer, there) = start_prometheus(&prometheus, &folder.path().join("peer"), "--log.level=info")?;
    let proxy = Proxy::new(1)?;
    let way = proxy.client_address(0)?;
    proxy.set_upstream(0, &there, &there)?;
    let stubs = Stubs::start()?;
    let url = format!("http://{way}/api/v1/write");
    let config = configure(folder.path(), &stubs, &["a", "b"], &url)?;
    let mut node = Node::start(&folder.path().join("data"), &[&config])?;
    node.eventually(PATIENCE, "samples arrive", |_| {
        Ok(number(&there, "count(up{site=\"north\"} == 1)")?.filter(|count| *count == 2.0))
    })?;
    proxy.set_both(End::Client, End::Node(0), &Condition::hole());
    let before = stubs.scrapes().len();
    node.eventually(PATIENCE, "scrapes meanwhile", |_| {
        Ok((stubs.scrapes().len() > before + 20).then_some(()))
    })?;
    proxy.heal();
    let last = stubs.scrapes().len() as f64;
    let newest = format!("min({METRIC})");
    node.eventually(PATIENCE, "what came meanwhile arrives", |_| {
        Ok(number(&there, &newest)?.filter(|number| *number >= last))
    })?;
    let all = |job: &str, labels: &str| format!("{METRIC}{{job=\"{job}\"{labels}}}[10m]");
    for job in ["a", "b"] {
        let values =
            |result: &Value| -> Vec<Value> { result[0]["values"].as_array().cloned().unwrap_or_default() };
        let sent = values(&ask(&there, &all(job, ",site=\"north\""))?);
        let stored = values(&node.query(&all(job, ""), None)?);
        ensure!(
            sent.len() > 10 && stored.starts_with(&sent),
            "{job}: {sent:?} is not the beginning of {stored:?}"
        );
    }
    let url = format!("http://{way}/api/v1/write");
    configure(folder.path(), &stubs, &["b"], &url)?;
    node.signal("HUP")?;
    node.eventually(PATIENCE, "the series of a target that is gone end there", |_| {
        Ok(number(&there, "count(up)")?.filter(|count| *count == 1.0))
    })?;
    Ok(())
}

#[test]
fn an_agent_refuses_what_it_cannot_do() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let file = folder.path().join("prometheus.yml");
    let config = format!("--config.file={}", file.display());
    for (text, words) in [
        ("scrape_configs: []\n", "at least one remote_write target"),
        (
            "rule_files: [a.yml]\nremote_write: [{url: 'http://127.0.0.1:1/'}]\n",
            "field rule_files is not allowed",
        ),
        (
            "remote_write: [{url: 'http://127.0.0.1:1/', queue_config: {max_shards: 0}}]\n",
            "prometheus.yml:1:",
        ),
    ] {
        std::fs::write(&file, text)?;
        let mut agent = Node::spawn(&folder.path().join("none"), &["--agent", &config])?;
        let (status, log) = agent.wait()?;
        ensure!(!status.success() && log.join("\n").contains(words), "{text}: {}", log.join("\n"));
    }
    Ok(())
}

#[test]
fn what_an_agent_has_taken_outlives_a_power_cut() -> Result<()> {
    if !tier("root", power::missing()) {
        return Ok(());
    }
    let folder = tempfile::tempdir()?;
    let (stubs, sink) = (Stubs::start()?, Sink::start()?);
    sink.answer_with(503);
    let config = configure(folder.path(), &stubs, &["a"], &format!("http://{}/write", sink.address))?;
    let mut disk = Disk::new(256)?;
    let queue = format!("--storage.agent.path={}", disk.root().join("agent").display());
    let flags = ["--agent", &config, &queue];
    let mut taken = Vec::new();
    // Each cut hits another moment of a write.
    for cut in [3, 20, 57] {
        let mut agent = Node::start(&folder.path().join("none"), &flags)?;
        for _ in 0..cut {
            let at = SystemClock::new().now_ms().max(taken.last().map_or(0, |last| last + 1));
            let body = body_v1(&[Series::of(&[("__name__", "taken")]).float(at, 1.0)]);
            let answer = send(&mut agent.client(), Version::V1, None, &body)?;
            ensure!(answer.status == 204, "{answer:?}");
            taken.push(at);
        }
        disk.cut(agent.pid())?;
        agent.wait()?;
        disk.restore()?;
    }
    let mut agent = Node::start(&folder.path().join("none"), &flags)?;
    sink.answer_with(204);
    agent.eventually(PATIENCE, "everything arrives", |_| {
        let mut arrived: Vec<i64> =
            sink.samples("taken", &[("site", "north")]).into_iter().map(|(at, _)| at).collect();
        arrived.dedup();
        Ok((arrived == taken).then_some(()))
    })?;
    ensure!(sink.seen().errors.is_empty(), "{:?}", sink.seen().errors);
    Ok(())
}
