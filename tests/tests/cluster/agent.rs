//! Tests remote write from an agent, and from a node that also stores the samples.

mod cluster;
mod secrets;

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use serde_json::Value;
use testkit::has_test_prerequisites;
use testkit::http::{Client, percent_encode};
use testkit::node::Node;
use testkit::power::{self, Disk};
use tests::peer::{debian_prometheus_server_path, start_prometheus};
use tests::proxy::{LinkCondition, LinkEnd, Proxy};
use tests::remote_write::{Series, Version, encode_remote_write_v1, send_write_request};
use tests::scrape_targets::{METRIC, Stubs};
use tests::sink::Sink;

/// Writes a configuration that scrapes the paths `targets` of `stubs` five times a second and
/// forwards to `url`. Returns the flag that loads it.
fn write_scrape_and_forward_config(
    dir: &Path,
    stubs: &Stubs,
    targets: &[&str],
    url: &str,
) -> Result<String> {
    let mut text =
        "global: {scrape_interval: 200ms, external_labels: {site: north}}\nscrape_configs:\n"
            .to_owned();
    for path in targets {
        text.push_str(&format!(
            "  - job_name: {path}\n    metrics_path: /{path}\n    static_configs: [{{targets: ['{}']}}]\n",
            stubs.address
        ));
    }
    text.push_str(&format!(
        "remote_write:\n  - url: {url}\n    name: there\n    remote_timeout: 1s\n    queue_config: {{batch_send_deadline: 300ms, max_backoff: 200ms}}\n"
    ));

    let file = dir.join("prometheus.yml");
    std::fs::write(&file, text)?;
    Ok(format!("--config.file={}", file.display()))
}

/// Returns the distinct sequence numbers of the scrapes of `path` that reached `sink`, in order of
/// first arrival.
fn sequence_numbers_of_forwarded_scrapes(sink: &Sink, path: &str) -> Vec<i64> {
    let mut seen = std::collections::BTreeSet::new();
    let samples = sink.accepted_samples(METRIC, &[("job", path), ("site", "north")]);
    samples
        .iter()
        // A scrape that a busy machine delays beyond its interval leaves a staleness marker.
        .filter(|(_, value)| !model::is_stale(*value))
        .map(|(_, value)| *value as i64)
        .filter(|number| seen.insert(*number))
        .collect()
}

#[test]
fn an_agent_loses_nothing_through_an_endpoint_outage_and_a_kill() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let stubs = Stubs::start()?;
    let sink = Sink::start()?;
    let config = write_scrape_and_forward_config(
        dir.path(),
        &stubs,
        &["a", "b"],
        &format!("http://{}/write", sink.address),
    )?;
    let queue_flag = format!(
        "--storage.agent.path={}",
        dir.path().join("agent").display()
    );
    let flags = ["--agent", &config, &queue_flag];
    let data = dir.path().join("none");

    let mut agent = Node::start(&data, &flags)?;
    agent.wait_for_some("samples arrive", |_| {
        Ok((sequence_numbers_of_forwarded_scrapes(&sink, "b").len() > 5).then_some(()))
    })?;
    ensure!(!data.try_exists()?, "an agent has no store");
    let (status, response) = agent.http_get("/api/v1/query?query=up")?;
    ensure!(
        status == 422 && response.contains("agent"),
        "{status} {response}"
    );

    // During an endpoint outage, samples are queued on disk and survive a kill.
    sink.set_response_status(503);
    let scrapes_before = stubs.recorded_scrapes().len();
    let rejected_before = sink.recorded_requests().rejected;
    agent.wait_for_some("more scrapes and rejected requests", |_| {
        Ok((stubs.recorded_scrapes().len() > scrapes_before + 30
            && sink.recorded_requests().rejected > rejected_before + 3)
            .then_some(()))
    })?;

    agent.kill()?;
    let scrapes_at_kill = stubs.recorded_scrapes().len() as i64;
    let mut agent = Node::start(&data, &flags)?;
    agent.wait_for_some("scrapes after the restart", |_| {
        Ok((stubs.recorded_scrapes().len() as i64 > scrapes_at_kill + 10).then_some(()))
    })?;

    sink.set_response_status(204);
    let scrape_count = stubs.recorded_scrapes().len() as i64;
    agent.wait_for_some("everything arrives", |_| {
        let has_caught_up = |path| {
            sequence_numbers_of_forwarded_scrapes(&sink, path)
                .last()
                .is_some_and(|number| *number >= scrape_count)
        };
        Ok((has_caught_up("a") && has_caught_up("b")).then_some(()))
    })?;

    let scrapes = stubs.recorded_scrapes();
    for path in ["a", "b"] {
        let arrived = sequence_numbers_of_forwarded_scrapes(&sink, path);
        ensure!(arrived.is_sorted(), "out of order: {arrived:?}");
        let scraped =
            (0..scrape_count).filter(|number| scrapes[*number as usize].path.ends_with(path));
        let lost: Vec<i64> = scraped.filter(|number| !arrived.contains(number)).collect();
        // The kill may lose a scrape that the target had served but the agent had not persisted
        // yet.
        ensure!(
            lost.len() <= 1
                && lost
                    .iter()
                    .all(|number| (scrapes_at_kill - 4..scrapes_at_kill).contains(number)),
            "{lost:?}, killed {scrapes_at_kill}"
        );
    }

    let record = sink.recorded_requests();
    ensure!(record.errors.is_empty(), "{:?}", record.errors);
    let (status, log) = agent.stop()?;
    ensure!(status.success(), "{status}: {}", log.join("\n"));
    Ok(())
}

/// Runs an instant query on the Prometheus at `address` and returns the result.
fn query_prometheus(address: &str, expression: &str) -> Result<Value> {
    let path = format!("/api/v1/query?query={}", percent_encode(expression));
    let (status, body) = Client::new(address).fetch_status_and_body("GET", &path, &[], &[])?;
    ensure!(status == 200, "{status} {}", String::from_utf8_lossy(&body));
    Ok(serde_json::from_slice::<Value>(&body)?["data"]["result"].clone())
}

fn query_prometheus_value(address: &str, expression: &str) -> Result<Option<f64>> {
    let result = query_prometheus(address, expression)?;
    result[0]["value"][1]
        .as_str()
        .map(|text| text.parse().context("a number"))
        .transpose()
}

#[test]
fn prometheus_receives_all_stored_samples_despite_an_outage() -> Result<()> {
    let prometheus = debian_prometheus_server_path();
    if !has_test_prerequisites("peers", prometheus.as_ref().err().cloned()) {
        return Ok(());
    }
    let Ok(prometheus) = prometheus else {
        return Ok(());
    };

    let dir = tempfile::tempdir()?;
    let (_peer, prometheus_address) =
        start_prometheus(&prometheus, &dir.path().join("peer"), "--log.level=info")?;
    let proxy = Proxy::new(1)?;
    let proxy_address = proxy.listen_for_clients(0)?;
    proxy.set_upstream(0, &prometheus_address, &prometheus_address)?;

    let stubs = Stubs::start()?;
    let url = format!("http://{proxy_address}/api/v1/write");
    let config = write_scrape_and_forward_config(dir.path(), &stubs, &["a", "b"], &url)?;
    let mut node = Node::start(&dir.path().join("data"), &[&config])?;
    node.wait_for_some("samples arrive", |_| {
        Ok(
            query_prometheus_value(&prometheus_address, "count(up{site=\"north\"} == 1)")?
                .filter(|count| *count == 2.0),
        )
    })?;

    proxy.set_link_faults_in_both_directions(
        LinkEnd::Client,
        LinkEnd::Node(0),
        &LinkCondition::fully_blocked(),
    );
    let before = stubs.recorded_scrapes().len();
    node.wait_for_some("scrapes during the outage", |_| {
        Ok((stubs.recorded_scrapes().len() > before + 20).then_some(()))
    })?;

    proxy.heal_links();
    let scrape_count = stubs.recorded_scrapes().len() as f64;
    let newest = format!("min({METRIC})");
    node.wait_for_some("samples from the outage arrive", |_| {
        Ok(query_prometheus_value(&prometheus_address, &newest)?
            .filter(|number| *number >= scrape_count))
    })?;

    let range_selector =
        |job: &str, labels: &str| format!("{METRIC}{{job=\"{job}\"{labels}}}[10m]");
    for job in ["a", "b"] {
        let values = |result: &Value| -> Vec<Value> {
            result[0]["values"].as_array().cloned().unwrap_or_default()
        };
        let sent = values(&query_prometheus(
            &prometheus_address,
            &range_selector(job, ",site=\"north\""),
        )?);
        let stored = values(&node.instant_query(&range_selector(job, ""), None)?);
        ensure!(
            sent.len() > 10 && stored.starts_with(&sent),
            "{job}: {sent:?} is not a prefix of {stored:?}"
        );
    }

    let url = format!("http://{proxy_address}/api/v1/write");
    write_scrape_and_forward_config(dir.path(), &stubs, &["b"], &url)?;
    node.send_signal("HUP")?;
    node.wait_for_some(
        "the series of a removed target become stale in Prometheus",
        |_| {
            Ok(query_prometheus_value(&prometheus_address, "count(up)")?
                .filter(|count| *count == 1.0))
        },
    )?;
    Ok(())
}

#[test]
fn an_agent_rejects_unsupported_configurations() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("prometheus.yml");
    let config = format!("--config.file={}", file.display());

    for (text, expected_error) in [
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
        let mut agent = Node::spawn(&dir.path().join("none"), &["--agent", &config])?;
        let (status, log) = agent.wait_for_exit()?;
        ensure!(
            !status.success() && log.join("\n").contains(expected_error),
            "{text}: {}",
            log.join("\n")
        );
    }
    Ok(())
}

#[test]
fn samples_acknowledged_by_an_agent_survive_a_power_cut() -> Result<()> {
    if !has_test_prerequisites("root", power::missing_loop_mount_prerequisite()) {
        return Ok(());
    }

    let dir = tempfile::tempdir()?;
    let stubs = Stubs::start()?;
    let sink = Sink::start()?;
    sink.set_response_status(503);
    let config = write_scrape_and_forward_config(
        dir.path(),
        &stubs,
        &["a"],
        &format!("http://{}/write", sink.address),
    )?;
    let mut disk = Disk::new(256)?;
    let queue = format!(
        "--storage.agent.path={}",
        disk.mount_point().join("agent").display()
    );
    let flags = ["--agent", &config, &queue];

    let mut acked = Vec::new();
    // Each power cut happens after a different number of writes.
    for writes in [3, 20, 57] {
        let mut agent = Node::start(&dir.path().join("none"), &flags)?;
        for _ in 0..writes {
            let timestamp = SystemClock::new()
                .now_ms()
                .max(acked.last().map_or(0, |last| last + 1));
            let body = encode_remote_write_v1(&[
                Series::from_labels(&[("__name__", "taken")]).with_float(timestamp, 1.0)
            ]);
            let response = send_write_request(&mut agent.client(), Version::V1, None, &body)?;
            ensure!(response.status == 204, "{response:?}");
            acked.push(timestamp);
        }

        disk.cut_power(agent.pid())?;
        agent.wait_for_exit()?;
        disk.remount()?;
    }

    let mut agent = Node::start(&dir.path().join("none"), &flags)?;
    sink.set_response_status(204);
    agent.wait_for_some("everything arrives", |_| {
        let mut arrived: Vec<i64> = sink
            .accepted_samples("taken", &[("site", "north")])
            .into_iter()
            .map(|(at, _)| at)
            .collect();
        arrived.dedup();
        Ok((arrived == acked).then_some(()))
    })?;
    ensure!(
        sink.recorded_requests().errors.is_empty(),
        "{:?}",
        sink.recorded_requests().errors
    );
    Ok(())
}
