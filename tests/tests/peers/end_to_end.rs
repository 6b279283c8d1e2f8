//! The scenario of `make demo` as a test: scraping three services, a Prometheus that remote-writes,
//! PromQL over HTTP, reload, and a restart that keeps everything.

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result};
use testkit::has_test_prerequisites;
use testkit::node::{Node, NodeBuilder, binary_path};
use tests::peer::{ChildGuard, debian_prometheus_server_path, script_path};

/// Starts the example services on free ports. Returns the process, and the job and address of each
/// service.
fn start_example_services() -> Result<(ChildGuard, Vec<(String, String)>)> {
    let path = binary_path().with_file_name("example-services");
    let mut child = Command::new(&path)
        .args(["0", "0", "0"])
        .stdout(Stdio::piped())
        .spawn()
        .with_context(|| format!("starting {}", path.display()))?;

    let stdout = child.stdout.take().context("standard output is piped")?;
    let mut targets = Vec::new();
    for line in BufReader::new(stdout).lines().take(3) {
        let line = line?;
        let (job, address) = line.split_once(' ').context("a job and an address")?;
        targets.push((job.to_owned(), address.to_owned()));
    }
    Ok((ChildGuard(child), targets))
}

fn build_scrape_config_yaml(targets: &[(String, String)]) -> String {
    let mut text = "global:\n  scrape_interval: 1s\nscrape_configs:\n".to_owned();
    for (job, address) in targets {
        text.push_str(&format!(
            "  - job_name: {job}\n    static_configs:\n      - targets: [\"{address}\"]\n"
        ));
    }
    text
}

#[test]
fn services_are_scraped_and_golden_signal_queries_return_values() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (_services, targets) = start_example_services()?;
    let config = dir.path().join("prometheus.yml");
    std::fs::write(&config, build_scrape_config_yaml(&targets))?;
    let flags = [
        format!("--config.file={}", config.display()),
        "--web.enable-lifecycle".to_owned(),
    ];
    let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
    let data = dir.path().join("data");
    let mut node = Node::start(&data, &flags)?;

    let up = "count(up == 1)";
    node.wait_for_some("three targets are up", |n| {
        Ok(n.query_value(up, None)?.filter(|v| *v == 3.0))
    })?;
    for (signal, expression) in [
        (
            "error rate",
            "sum(rate(http_requests_total{status=\"500\"}[1m])) / sum(rate(http_requests_total[1m]))",
        ),
        (
            "latency",
            "histogram_quantile(0.9, sum by (le) (rate(http_request_duration_seconds_bucket[1m])))",
        ),
        ("queue", "max(rabbitmq_queue_size)"),
        ("cache hits", "min(cache_hit_ratio{job=\"teleprompter\"})"),
    ] {
        let value = node.wait_for_some(signal, |n| {
            Ok(n.query_value(expression, None)?.filter(|v| v.is_finite()))
        })?;
        assert!((0.0..1e4).contains(&value), "{signal}: {value}");
    }

    let metadata = node.get_api_data("/api/v1/metadata?metric=cache_hit_ratio")?;
    assert_eq!(metadata["cache_hit_ratio"][0]["type"], "gauge");
    assert_eq!(
        metadata["cache_hit_ratio"][0]["help"],
        "Share of look-ups that hit."
    );
    let targets_page = node.get_api_data("/api/v1/targets?state=active")?;
    assert_eq!(
        targets_page["activeTargets"].as_array().map(Vec::len),
        Some(3)
    );

    // Every metric that the node exposes is documented.
    let documented = std::fs::read_to_string(script_path("../docs/reference/metrics.md"))?;
    let (_, served) = node.http_get("/metrics")?;
    let names: Vec<&str> = served
        .lines()
        .filter_map(|l| l.strip_prefix("# TYPE ")?.split(' ').next())
        .collect();
    assert!(names.len() > 50, "{names:?}");
    let missing: Vec<_> = names
        .iter()
        .filter(|name| !documented.contains(&format!("| `{name}` |")))
        .collect();
    assert!(
        missing.is_empty(),
        "not in docs/reference/metrics.md: {missing:?}"
    );

    // Reloading an invalid configuration file changes nothing. Removing a target marks its series
    // stale.
    std::fs::write(&config, "scrape_configs:\n  - job_nam: x\n")?;
    let (status, body) = {
        let (s, b) = node
            .client()
            .fetch_status_and_body("POST", "/-/reload", &[], &[])?;
        (s, String::from_utf8_lossy(&b).into_owned())
    };
    assert_eq!(status, 500, "{body}");
    assert!(
        body.contains("job_nam") && body.contains('2'),
        "names the key and the line: {body}"
    );
    assert_eq!(node.query_value(up, None)?, Some(3.0));

    std::fs::write(&config, build_scrape_config_yaml(&targets[..2]))?;
    node.send_signal("HUP")?;
    node.wait_for_some("the third target is stale", |n| {
        Ok(n.query_value("count(up)", None)?.filter(|v| *v == 2.0))
    })?;

    // A restart keeps all samples.
    let time = node
        .query_value("max(timestamp(up))", None)?
        .context("a timestamp")?;
    let before = node.instant_query("sum by (job, status) (http_requests_total)", Some(time))?;
    let (status, log) = node.stop()?;
    assert!(status.success(), "{status}: {}", log.join("\n"));
    let node = Node::start(&data, &flags)?;
    assert_eq!(
        node.instant_query("sum by (job, status) (http_requests_total)", Some(time))?,
        before
    );
    Ok(())
}

#[test]
fn prometheus_with_only_a_url_sends_samples_and_metadata_across_a_node_restart() -> Result<()> {
    let prometheus = debian_prometheus_server_path();
    if !has_test_prerequisites("peers", prometheus.as_ref().err().cloned()) {
        return Ok(());
    }
    let Ok(prometheus) = prometheus else {
        return Ok(());
    };

    let dir = tempfile::tempdir()?;
    let (_services, targets) = start_example_services()?;
    let data = dir.path().join("data");
    let mut node = Node::start(&data, &[])?;
    let node_address = node.address.clone();

    let config = dir.path().join("peer.yml");
    let text = build_scrape_config_yaml(&targets).replace(
        "scrape_interval: 1s",
        "scrape_interval: 1s\n  external_labels: {via: prometheus}",
    );
    std::fs::write(
        &config,
        format!(
            "{text}remote_write:\n  - url: http://{node_address}/api/v1/write\n    metadata_config: {{send_interval: 1s}}\n"
        ),
    )?;

    let prometheus_address = testkit::node::free_loopback_address()?;
    let _peer = NodeBuilder::for_binary(&prometheus)
        .flag(format!("--config.file={}", config.display()))
        .flag(format!(
            "--storage.tsdb.path={}",
            dir.path().join("peer").display()
        ))
        .flag(format!("--web.listen-address={prometheus_address}"))
        .spawn()?;

    let sent = "count(up{via=\"prometheus\"} == 1)";
    node.wait_for_some("samples arrive", |n| {
        Ok(n.query_value(sent, None)?.filter(|v| *v == 3.0))
    })?;
    node.wait_for_some("metadata arrives", |n| {
        let metadata = n.get_api_data("/api/v1/metadata?metric=http_requests_total")?;
        Ok((metadata["http_requests_total"][0]["type"] == "counter").then_some(()))
    })?;

    // After a kill and a restart on the same port, Prometheus resumes sending and no scrape is
    // missing.
    let first = node
        .query_value("min(timestamp(up{via=\"prometheus\"}))", None)?
        .context("a timestamp")?;
    node.kill()?;
    let listen = format!("--web.listen-address={node_address}");
    let mut node = Node::start(&data, &[&listen])?;
    let later = first + 15.0;
    node.wait_for_some("samples from after the restart", |n| {
        Ok(
            n.query_value("min(timestamp(up{via=\"prometheus\"}))", None)?
                .filter(|t| *t >= later),
        )
    })?;

    let scraped = node
        .query_value(
            "min(count_over_time(up{via=\"prometheus\"}[14s]))",
            Some(later),
        )?
        .context("a count")?;
    // Prometheus may miss scrapes on a busy machine, so its own count is the reference. In this
    // Prometheus version, a range selector includes its start, so it may count one more sample.
    let count = testkit::http::percent_encode("min(count_over_time(up[14s]))");
    let body = testkit::http::Client::new(&prometheus_address)
        .get(&format!("/api/v1/query?query={count}&time={later}"))?;
    let response: serde_json::Value = serde_json::from_slice(&body)?;
    let sent: f64 = response["data"]["result"][0]["value"][1]
        .as_str()
        .context("a count")?
        .parse()?;
    assert!(
        sent > 1.0 && scraped + 1.0 >= sent,
        "{scraped} of {sent} scrapes arrived"
    );
    Ok(())
}

/// The allocator settings are in a symbol that no code references, so a linker might drop it.
#[test]
fn jemalloc_settings_are_linked_into_the_binary() -> Result<()> {
    let output = Command::new(binary_path())
        .arg("version")
        .env("_RJEM_MALLOC_CONF", "stats_print:true")
        .output()?;
    let stats = String::from_utf8_lossy(&output.stderr);
    assert!(stats.contains("opt.dirty_decay_ms: 1000 "), "{stats}");
    Ok(())
}
