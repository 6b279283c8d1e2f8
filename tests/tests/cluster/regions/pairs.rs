//! Tests of a Prometheus HA pair as one region, and of other servers that hold the same series.

use std::ops::Range;
use std::path::Path;

use anyhow::{Result, ensure};
use model::seam::{Clock as _, SystemClock};
use serde_json::{Value, json};
use testkit::has_test_prerequisites;
use testkit::http::{Client, percent_encode};
use testkit::node::Node;
use tests::peer::{ChildGuard, prometheus3_binary, start_prometheus};
use tests::wire::WriteRequest;

use super::{
    instant_query_path, region_config_entry, scrape_node_metric_value,
    send_remote_write_to_address, start_standalone_frontend,
};

const INTERVAL_MS: i64 = 15_000;
const SCRAPES: i64 = 200;

struct Prometheus {
    _process: ChildGuard,
    address: String,
}

fn prometheus_binary() -> Option<String> {
    let binary = prometheus3_binary("prometheus");
    has_test_prerequisites("peers", binary.as_ref().err().cloned())
        .then(|| binary.ok())
        .flatten()
}

fn start_configured_prometheus(binary: &str, dir: &Path, config: &str) -> Result<Prometheus> {
    let (process, address) = start_prometheus(binary, dir, "--web.enable-lifecycle")?;
    std::fs::write(dir.join("prometheus.yml"), config)?;
    ensure!(
        Client::new(&address)
            .fetch_status_and_body("POST", "/-/reload", &[], &[])?
            .0
            == 200
    );
    Ok(Prometheus {
        _process: process,
        address,
    })
}

/// Writes a counter that grows by 10 per second for each target, omitting the scrapes in the
/// target's gap. The server's clock is `skew_ms` behind, and its scrapes are delayed by half of
/// `skew_ms`.
fn write_counter_series_with_gaps(
    server: &Prometheus,
    start_ms: i64,
    skew_ms: i64,
    gaps: [Range<i64>; 2],
) -> Result<()> {
    let mut request = WriteRequest::default();
    for (instance, gap) in ["one", "two"].into_iter().zip(gaps) {
        let times = (0..SCRAPES)
            .filter(|n| !gap.contains(n))
            .map(|n| n * INTERVAL_MS + skew_ms / 2);
        let samples: Vec<_> = times
            .map(|time| (start_ms + time - skew_ms, 1e6 + time as f64 / 100.0))
            .collect();
        let labels = [
            ("__name__", "orders_total"),
            ("instance", instance),
            ("service.name", "shop"),
        ];
        request = request.with_series(&labels, &samples, None);
    }
    send_remote_write_to_address(&server.address, &request.compressed_body())
}

fn ha_pair_region_config_yaml(a: &Prometheus, b: &Prometheus) -> String {
    format!(
        "{{name: eu, kind: prometheus, hedge_after: 20s, timeout: 1m, endpoints: ['http://{}', 'http://{}']}}",
        a.address, b.address
    )
}

fn fetch_json_from_frontend(frontend: &Node, path: &str) -> Result<Value> {
    Ok(serde_json::from_str(&frontend.http_get(path)?.1)?)
}

#[test]
fn replicas_fill_each_others_gaps_and_keep_their_labels_when_one_stops() -> Result<()> {
    let Some(binary) = prometheus_binary() else {
        return Ok(());
    };
    let dir = tempfile::tempdir()?;
    let replica = |name| {
        let config =
            format!("global: {{external_labels: {{cluster: eu, prometheus_replica: {name}}}}}");
        start_configured_prometheus(&binary, &dir.path().join(name), &config)
    };
    let a = replica("a")?;
    let b = replica("b")?;

    // Between scrapes 60 and 80, replica `a` misses one target and replica `b` misses the other.
    let start_s = SystemClock::new().now_ms() / 1_000 - SCRAPES * 15;
    write_counter_series_with_gaps(&a, start_s * 1_000, 0, [40..80, 120..160])?;
    write_counter_series_with_gaps(&b, start_s * 1_000, 2_000, [0..0, 60..100])?;

    let replica_regions = [
        region_config_entry("a", &a.address, "kind: prometheus"),
        region_config_entry("b", &b.address, "kind: prometheus, copies_of: [a]"),
    ];
    let file = dir.path().join("copies.yml");
    let regions = replica_regions.join(", ");
    std::fs::write(
        &file,
        format!("isobar: {{ha: {{enabled: true}}, federation: {{regions: [{regions}]}}}}"),
    )?;
    let replicas_frontend = Node::start(
        &dir.path().join("unused"),
        &["--role=query", &format!("--config.file={}", file.display())],
    )?;
    let pair_frontend =
        start_standalone_frontend(dir.path(), &[ha_pair_region_config_yaml(&a, &b)], &[])?;

    let times = format!("start={}&end={}&step=20", start_s + 300, start_s + 2_900);
    for frontend in [&pair_frontend, &replicas_frontend] {
        for (query, expected) in [
            ("sum(rate(orders_total[2m]))", 19.0..=21.0),
            ("avg(rate(orders_total[2m] offset 1m))", 9.0..=10.5),
            ("sum(count_over_time(orders_total[2m]))", 14.0..=18.0),
            ("count(orders_total)", 2.0..=2.0),
        ] {
            let data = frontend.get_api_data(&format!(
                "/api/v1/query_range?{times}&query={}",
                percent_encode(query)
            ))?;
            let points = data["result"][0]["values"].as_array().into_iter().flatten();
            let values: Vec<f64> = points
                .filter_map(|point| point[1].as_str()?.parse().ok())
                .collect();
            ensure!(
                values.len() == 131 && values.iter().all(|value| expected.contains(value)),
                "{query}: {data}"
            );
        }
    }
    ensure!(
        pair_frontend.get_api_data("/api/v1/label/U__service_2e_name/values")? == json!(["shop"])
    );

    let query = instant_query_path("orders_total{instance='one'}");
    let before = fetch_json_from_frontend(&pair_frontend, &query)?;
    drop(a);
    let after = fetch_json_from_frontend(&pair_frontend, &query)?;
    let labels = &before["data"]["result"][0]["metric"];
    ensure!(
        labels["cluster"] == "eu" && labels["prometheus_replica"].is_null(),
        "{before}"
    );
    ensure!(
        before["warnings"].is_null() && after["data"]["result"][0]["metric"] == *labels,
        "{after}"
    );
    ensure!(
        after["warnings"][0]
            .to_string()
            .contains("a replica was not read"),
        "{after}"
    );
    ensure!(
        scrape_node_metric_value(
            &pair_frontend,
            "isobar_region_failures_total{region=\"eu\"}"
        )? < 1.0
    );
    Ok(())
}

#[test]
fn aggregations_merge_both_ha_replicas_and_keep_a_targets_own_replica_label() -> Result<()> {
    let Some(binary) = prometheus_binary() else {
        return Ok(());
    };
    let dir = tempfile::tempdir()?;
    let end_ms = SystemClock::new().now_ms() / 1_000 * 1_000;

    let replica = |number: i64, outage: Range<i64>| -> Result<Prometheus> {
        let config = format!("global: {{external_labels: {{replica: '{number}'}}}}");
        let server =
            start_configured_prometheus(&binary, &dir.path().join(number.to_string()), &config)?;
        let scrapes = |gap: &Range<i64>, value: fn(i64) -> f64| -> Vec<(i64, f64)> {
            let numbers = (0..40).filter(|n| !gap.contains(n));
            numbers
                .map(|n| (end_ms - (39 - n) * INTERVAL_MS - 1_000, value(n)))
                .collect()
        };

        let probes = scrapes(&outage, |n| if (21..27).contains(&n) { 0.0 } else { 1.0 });
        let mut request =
            WriteRequest::default().with_series(&[("__name__", "probe_success")], &probes, None);
        for (target, name) in [(0, "0"), (1, "1")] {
            let missed = if target == number { 38..39 } else { 0..0 };
            let orders = scrapes(&missed, |n| 150.0 * n as f64);
            request = request.with_series(
                &[("__name__", "orders_total"), ("instance", name)],
                &orders,
                None,
            );
            request = request.with_series(
                &[("__name__", "lag"), ("replica", name)],
                &[(end_ms, 10.0)],
                None,
            );
        }
        send_remote_write_to_address(
            &server.address,
            &request
                .with_series(&[("__name__", "lag")], &[(end_ms, 1.0)], None)
                .compressed_body(),
        )?;
        Ok(server)
    };
    let servers = [replica(0, 20..28)?, replica(1, 8..16)?];
    let frontend = start_standalone_frontend(
        dir.path(),
        &[ha_pair_region_config_yaml(&servers[0], &servers[1])],
        &[],
    )?;

    for (query, expected) in [
        ("min(min_over_time(probe_success[10m]))", 0.0),
        ("avg(avg_over_time(probe_success[10m]))", 0.85),
        ("sum(rate(orders_total[30s]))", 20.0),
        ("sum(lag)", 21.0),
        ("sum(lag{replica='0'})", 10.0),
        ("sum(lag{replica!='0'})", 11.0),
        ("sum(lag{replica=''})", 1.0),
    ] {
        let data = frontend.get_api_data(&format!(
            "{}&time={}",
            instant_query_path(query),
            end_ms / 1_000
        ))?;
        let value: f64 = data["result"][0]["value"][1]
            .as_str()
            .unwrap_or("NaN")
            .parse()?;
        ensure!((value - expected).abs() < 1e-9, "{query}: {data}");
    }
    ensure!(
        frontend
            .get_api_data("/api/v1/series?match[]=lag")?
            .as_array()
            .map(Vec::len)
            == Some(3)
    );
    Ok(())
}

#[test]
fn a_targets_own_replica_label_is_kept_on_servers_with_a_remote_store() -> Result<()> {
    let Some(binary) = prometheus_binary() else {
        return Ok(());
    };
    let dir = tempfile::tempdir()?;
    let now_ms = SystemClock::new().now_ms();
    let write = |server: &Prometheus, series: &[(&str, &str)]| {
        let mut request = WriteRequest::default();
        for (name, replica) in series {
            let labels = [("__name__", *name), ("replica", *replica)];
            request = request.with_series(
                &labels[..2 - usize::from(replica.is_empty())],
                &[(now_ms, 10.0)],
                None,
            );
        }
        send_remote_write_to_address(&server.address, &request.compressed_body())
    };

    let archive = start_configured_prometheus(&binary, &dir.path().join("archive"), "")?;
    write(
        &archive,
        &[
            ("archived", "0"),
            ("archived", "1"),
            ("both", "0"),
            ("both", "1"),
        ],
    )?;
    let replica = |name: &str, is_filtered: bool| -> Result<Prometheus> {
        let config = format!(
            "global: {{external_labels: {{replica: '{name}'}}}}
remote_read: [{{url: 'http://{}/api/v1/read', read_recent: true, filter_external_labels: {is_filtered}}}]",
            archive.address
        );
        let server = start_configured_prometheus(
            &binary,
            &dir.path().join(format!("{name}-{is_filtered}")),
            &config,
        )?;
        write(
            &server,
            &[("lag", "0"), ("lag", "1"), ("lag", "2"), ("plain", "")],
        )?;
        write(&server, &[("both", "0"), ("both", "1"), ("both", "2")])?;
        Ok(server)
    };
    let servers = [replica("0", true)?, replica("1", true)?];
    let frontend = start_standalone_frontend(
        dir.path(),
        &[ha_pair_region_config_yaml(&servers[0], &servers[1])],
        &[],
    )?;

    for (query, expected) in [
        ("sum(lag)", "30"),
        ("sum(lag{replica='0'})", "10"),
        ("sum(lag{replica!='0'})", "20"),
        ("sum(plain{replica=''})", "10"),
        ("sum(archived)", "10"),
        ("sum(archived{replica!='2'})", "10"),
        ("sum(both{replica='2'})", "10"),
    ] {
        let response = fetch_json_from_frontend(&frontend, &instant_query_path(query))?;
        let value = &response["data"]["result"][0]["value"][1];
        ensure!(
            value == expected && response["warnings"].is_null(),
            "{query}: {response}"
        );
    }

    // Each Prometheus reads one series of the metric `both` back from the archive by remote read,
    // and removes its `replica` label.
    let (status, body) = frontend.http_get(&instant_query_path("sum(both)"))?;
    ensure!(
        status != 200 && body.contains("a name or value that no target uses"),
        "{status} {body}"
    );

    // With `filter_external_labels: false`, the servers return the archived series with their
    // labels intact.
    let servers = [replica("0", false)?, replica("1", false)?];
    let frontend = start_standalone_frontend(
        dir.path(),
        &[ha_pair_region_config_yaml(&servers[0], &servers[1])],
        &[],
    )?;
    for (query, expected) in [
        ("sum(archived)", 20.0),
        ("sum(both)", 30.0),
        ("sum(plain)", 10.0),
    ] {
        ensure!(
            frontend.query_value(query, None)? == Some(expected),
            "{query}"
        );
    }
    Ok(())
}

#[test]
fn the_alertmanager_api_lists_the_firing_alerts_of_a_prometheus() -> Result<()> {
    let Some(binary) = prometheus_binary() else {
        return Ok(());
    };
    let dir = tempfile::tempdir()?;
    let rules = "[{alert: Down, expr: vector(1)}, {alert: Pending, expr: vector(1), for: 1h}]";
    std::fs::write(
        dir.path().join("rules.yml"),
        format!("groups: [{{name: g, interval: 1s, rules: {rules}}}]"),
    )?;

    let server = start_configured_prometheus(
        &binary,
        &dir.path().join("eu"),
        "rule_files: [../rules.yml]",
    )?;
    let mut frontend = start_standalone_frontend(
        dir.path(),
        &[region_config_entry(
            "eu",
            &server.address,
            "kind: prometheus",
        )],
        &[],
    )?;

    let alerts = frontend.wait_for_some("the alert fires", |frontend| {
        Ok(Some(fetch_json_from_frontend(frontend, "/api/v2/alerts")?)
            .filter(|alerts| alerts[0].is_object()))
    })?;
    ensure!(
        alerts[0]["labels"] == json!({"alertname": "Down", "__region__": "eu"}),
        "{alerts}"
    );
    ensure!(
        alerts[0]["external"] == true && alerts[1].is_null(),
        "{alerts}"
    );
    let groups = fetch_json_from_frontend(&frontend, "/api/v2/alerts/groups")?;
    ensure!(
        groups[0]["alerts"][0]["fingerprint"] == alerts[0]["fingerprint"],
        "{groups}"
    );
    for filter in [
        "filter=alertname%3DOther",
        "filter=__region__%3Dus",
        "active=false",
        "receiver=team",
    ] {
        ensure!(
            fetch_json_from_frontend(&frontend, &format!("/api/v2/alerts?{filter}"))? == json!([]),
            "{filter}"
        );
    }

    drop(server);
    ensure!(frontend.http_get("/api/v2/alerts")?.0 == 503);
    Ok(())
}

#[test]
fn misconfigured_regions_fail_queries_and_region_warnings_are_forwarded() -> Result<()> {
    let Some(binary) = prometheus_binary() else {
        return Ok(());
    };
    let dir = tempfile::tempdir()?;
    let archive = start_configured_prometheus(
        &binary,
        &dir.path().join("archive"),
        "global: {external_labels: {cluster: us}}",
    )?;
    let config = format!(
        "remote_read: [{{url: 'http://{}/api/v1/read', read_recent: true}}]",
        archive.address
    );
    let eu = start_configured_prometheus(&binary, &dir.path().join("eu"), &config)?;

    let duplicate_regions =
        ["a", "b"].map(|name| region_config_entry(name, &eu.address, "kind: prometheus"));
    for (regions, error) in [
        (
            &[ha_pair_region_config_yaml(&eu, &archive)][..],
            "are not replicas",
        ),
        (&duplicate_regions, "the same cluster as region"),
    ] {
        let (status, body) = start_standalone_frontend(dir.path(), regions, &[])?
            .http_get(&instant_query_path("sum(up)"))?;
        ensure!(status == 503 && body.contains(error), "{status} {body}");
    }

    let frontend = start_standalone_frontend(
        dir.path(),
        &duplicate_regions[..1],
        &["--query.lookback-delta=1m"],
    )?;
    let status = frontend.get_api_data("/api/v1/federation/status")?;
    ensure!(
        status["regions"][0]["warnings"][0]
            .to_string()
            .contains("lookback delta is 5m"),
        "{status}"
    );

    ensure!(fetch_json_from_frontend(&frontend, &instant_query_path("up"))?["warnings"].is_null());
    drop(archive);
    for query in ["sum(up)", "up"] {
        let response = fetch_json_from_frontend(&frontend, &instant_query_path(query))?;
        ensure!(
            response["warnings"][0].to_string().contains("region a: "),
            "{query}: {response}"
        );
    }
    Ok(())
}
