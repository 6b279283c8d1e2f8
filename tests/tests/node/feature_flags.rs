//! The feature flags that change which samples are stored. Prometheus 3 must give the same results.

use std::path::Path;
use std::process::Command;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use serde_json::Value;
use testkit::has_test_prerequisites;
use testkit::http::{Client, percent_encode};
use testkit::mock_http::{BackgroundServer, http_200_response};
use testkit::node::Node;
use tests::peer::{prometheus3_binary, start_prometheus};
use tests::remote_write::{Series, Version, encode_remote_write_v2, send_write_request};

/// Starts an OpenMetrics target whose metrics are created just before its first scrape. `plain`
/// has no `_created` line, and grows by 1 with each scrape.
fn start_target() -> Result<String> {
    let first_scrape_ms = OnceLock::new();
    let next_plain = AtomicUsize::new(100);
    let server = BackgroundServer::start(move |_| {
        let first_ms = *first_scrape_ms.get_or_init(|| SystemClock::new().now_ms());
        let created = first_ms as f64 / 1000.0 - 10.0;
        let plain = next_plain.fetch_add(1, Ordering::Relaxed);
        let body = format!(
            "# TYPE errors counter\nerrors_total 1\nerrors_created {created}\n\
             # TYPE plain counter\nplain_total {plain}\n\
             # TYPE wait_seconds histogram\n# UNIT wait_seconds seconds\n\
             wait_seconds_bucket{{le=\"1\"}} 2\nwait_seconds_bucket{{le=\"+Inf\"}} 3\n\
             wait_seconds_count 3\nwait_seconds_sum 4\nwait_seconds_created {created}\n\
             # TYPE pod_created gauge\npod_created 5\n# EOF\n"
        );
        Ok(http_200_response(
            "application/openmetrics-text; version=1.0.0",
            body,
        ))
    })?;
    Ok(server.address)
}

fn write_scrape_config(dir: &Path) -> Result<()> {
    let target = start_target()?;
    let config = format!(
        "scrape_configs:\n\
         - job_name: j\n  scrape_interval: 1s\n  static_configs: [{{targets: ['{target}']}}]\n  \
         convert_classic_histograms_to_nhcb: true\n  always_scrape_classic_histograms: true\n"
    );
    Ok(std::fs::write(dir.join("prometheus.yml"), config)?)
}

/// Returns whether `query` has a result on the server at `address`.
fn has_result(address: &str, query: &str) -> Result<bool> {
    let path = format!("/api/v1/query?query={}", percent_encode(query));
    let (_, body) = Client::new(address).fetch_status_and_body("GET", &path, &[], &[])?;
    let response: Value = serde_json::from_slice(&body)?;
    let result = response["data"]["result"].as_array();
    Ok(!result
        .with_context(|| format!("{query}: {response}"))?
        .is_empty())
}

/// Checks that each of `queries` has a result after three scrapes, in Isobar and in Prometheus.
fn check_scrapes_with_features(features: &str, queries: &[&str]) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let flag = format!("--enable-feature={features}");
    write_scrape_config(dir.path())?;
    let mut node = Node::start(&dir.path().join("data"), &[&flag])?;
    let mut servers = vec![("Isobar", node.address.clone(), None)];

    let binary = prometheus3_binary("prometheus");
    if has_test_prerequisites("peers", binary.clone().err()) {
        let dir = dir.path().join("prometheus");
        let (process, address) = start_prometheus(&binary.unwrap_or_default(), &dir, &flag)?;
        write_scrape_config(&dir)?;
        let pid = process.0.id().to_string();
        ensure!(
            Command::new("kill")
                .args(["-HUP", &pid])
                .status()?
                .success()
        );
        servers.push(("Prometheus", address, Some(process)));
    }

    for (name, address, _) in &servers {
        node.wait_for_some(name, |_| {
            Ok(has_result(address, "sum_over_time(up[5m]) >= 3")?.then_some(()))
        })?;
        for query in queries {
            ensure!(
                has_result(address, query)?,
                "{name} with {features}: {query}"
            );
        }
    }
    Ok(())
}

#[test]
fn created_lines_are_series_unless_a_feature_reads_them() -> Result<()> {
    check_scrapes_with_features(
        "extra-scrape-metrics,type-and-unit-labels,use-start-timestamps",
        &[
            "errors_created",
            "increase(errors_total[5m]) == 0",
            "scrape_timeout_seconds == 1",
            r#"wait_seconds_sum{__type__="histogram", __unit__="seconds"}"#,
        ],
    )
}

#[test]
fn zero_ingestion_adds_one_zero_to_each_new_counter() -> Result<()> {
    check_scrapes_with_features(
        "created-timestamp-zero-ingestion",
        &[
            "absent(errors_created or wait_seconds_created or scrape_timeout_seconds)",
            "pod_created == 5",
            "scrape_samples_scraped == 8",
            "count_over_time(errors_total[5m]) - sum_over_time(errors_total[5m]) == 1",
            r#"min_over_time(wait_seconds_bucket{le="1.0"}[5m]) == 0"#,
            "histogram_count(increase(wait_seconds[5m])) >= 3",
            "min_over_time(plain_total[5m]) == 100",
        ],
    )
}

#[test]
fn stored_start_timestamps_make_the_first_value_an_increase() -> Result<()> {
    check_scrapes_with_features(
        "st-storage,xor2-encoding,use-start-timestamps",
        &[
            "absent(errors_created)",
            "min_over_time(errors_total[5m]) == 1",
            "increase(errors_total[5m]) >= 1",
            "increase(wait_seconds_count[5m]) >= 3",
            "histogram_count(increase(wait_seconds[5m])) >= 3",
        ],
    )
}

#[test]
fn synthesized_start_timestamps_make_counters_count_from_their_first_scrape() -> Result<()> {
    check_scrapes_with_features(
        "st-storage,st-synthesis",
        &[
            "min_over_time(plain_total[5m]) == 1",
            "count_over_time(errors_total[5m]) - count_over_time(plain_total[5m]) == 1",
            "errors_total == 1",
            "pod_created == 5",
        ],
    )
}

#[test]
fn a_counter_is_not_stale_while_its_start_timestamp_is_synthesized_again() -> Result<()> {
    let dir = tempfile::tempdir()?;
    write_scrape_config(dir.path())?;
    let mut node = Node::start(&dir.path().join("data"), &["--enable-feature=st-synthesis"])?;
    let wait_for_result = |node: &mut Node, query: &str| {
        node.wait_for_some(query, |node| {
            Ok(has_result(&node.address, query)?.then_some(()))
        })
    };
    wait_for_result(&mut node, "plain_total >= 2")?;

    let file = dir.path().join("prometheus.yml");
    let config = std::fs::read_to_string(&file)?;
    std::fs::write(&file, config + "  scrape_timeout: 900ms\n")?;
    node.send_signal("HUP")?;
    wait_for_result(&mut node, "resets(plain_total[5m]) > 0")?;

    // A scrape that fails on a busy machine does mark the series stale.
    let gaps = "count_over_time((plain_total offset 1s unless plain_total unless on () min_over_time(up[3s]) == 0)[5m:100ms])";
    ensure!(!has_result(&node.address, gaps)?);
    Ok(())
}

#[test]
fn zeros_of_remote_write_are_stored_once_and_not_reported_as_written() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let flags = [
        "--config.file=/dev/null",
        "--enable-feature=created-timestamp-zero-ingestion",
    ];
    let node = Node::start(&dir.path().join("data"), &flags)?;
    let now = SystemClock::new().now_ms();
    let mut series = Series::from_labels(&[("__name__", "errors_total")]);
    series.samples = vec![(now - 2000, 1.0, now - 3000), (now - 1000, 1.0, now - 3000)];
    let body = encode_remote_write_v2(&[series]);

    for _ in 0..2 {
        let response = send_write_request(&mut node.client(), Version::V2, None, &body)?;
        ensure!(
            (response.status, response.written) == (204, Some([2, 0, 0])),
            "{response:?}"
        );
    }
    ensure!(node.query_value("count_over_time(errors_total[5m])", None)? == Some(3.0));
    ensure!(node.query_value("min_over_time(errors_total[5m])", None)? == Some(0.0));
    Ok(())
}
