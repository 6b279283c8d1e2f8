//! Tests of regions that run another store than Isobar, for the behaviour in which those stores
//! differ from it.

use std::sync::Arc;

use anyhow::{Result, ensure};
use model::seam::{Clock as _, SystemClock};
use parking_lot::Mutex;
use serde_json::{Value, json};
use testkit::has_test_prerequisites;
use testkit::http::{Client, percent_encode};
use tests::peer::{debian_prometheus_server_path, start_prometheus};
use tests::sink::start_mock_server;
use tests::wire::WriteRequest;

use super::{
    instant_query_path, region_config_entry, send_remote_write_to_address, start_frontend,
};

#[test]
fn external_labels_of_a_prometheus_behave_like_other_labels() -> Result<()> {
    let binary = debian_prometheus_server_path();
    if !has_test_prerequisites("peers", binary.as_ref().err().cloned()) {
        return Ok(());
    }

    let (Ok(binary), dir) = (binary, tempfile::tempdir()?) else {
        return Ok(());
    };
    let prometheus_dir = dir.path().join("p");
    let (_prometheus, address) =
        start_prometheus(&binary, &prometheus_dir, "--web.enable-lifecycle")?;
    std::fs::write(
        prometheus_dir.join("prometheus.yml"),
        "global: {external_labels: {cluster: eu}}",
    )?;
    ensure!(
        Client::new(&address)
            .fetch_status_and_body("POST", "/-/reload", &[], &[])?
            .0
            == 200
    );

    let now = SystemClock::new().now_ms() - 1_000;
    let request = WriteRequest::default().with_series(
        &[("__name__", "m"), ("job", "a")],
        &[(now, 1.0)],
        None,
    );
    send_remote_write_to_address(
        &address,
        &request
            .with_series(
                &[("__name__", "m"), ("cluster", "us"), ("job", "b")],
                &[(now, 1.0)],
                None,
            )
            .compressed_body(),
    )?;

    let node = start_frontend(
        dir.path(),
        "frontend",
        &[region_config_entry("old", &address, "kind: prometheus")],
    )?;
    for (selector, clusters) in [
        ("m", &["eu", "us"][..]),
        ("{cluster='eu'}", &["eu"]),
        ("m{cluster=~'eu|ap'}", &["eu"]),
        ("m{cluster!=''}", &["eu", "us"]),
        ("m{cluster!='eu'}", &["us"]),
        ("m{cluster=''}", &[]),
    ] {
        let count = Some(clusters.len() as f64).filter(|count| *count > 0.0);
        ensure!(
            node.query_value(&format!("count({selector})"), None)? == count,
            "{selector}"
        );
        let list = |path: &str| {
            node.get_api_data(&format!(
                "/api/v1/{path}?match[]={}",
                percent_encode(selector)
            ))
        };
        ensure!(
            list("label/cluster/values")? == json!(clusters),
            "{selector}"
        );
        ensure!(
            list("series")?.as_array().map(Vec::len) == Some(clusters.len()),
            "{selector}"
        );
        ensure!(
            list("labels")?.to_string().contains("cluster") != clusters.is_empty(),
            "{selector}"
        );
    }
    Ok(())
}

#[test]
fn stale_markers_warnings_and_tenant_headers_of_other_stores_are_handled() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let now = SystemClock::new().now_ms() / 1_000;
    let last_request = Arc::new(Mutex::new(String::new()));
    let recorded_request = Arc::clone(&last_request);
    let store = start_mock_server(move |head, body| {
        // Probes arrive at any time.
        if !head.contains("/status/buildinfo") {
            *recorded_request.lock() = format!("{head}{}", String::from_utf8_lossy(body));
        }
        let series = |pod, last_value| json!({"metric": {"__name__": "m", "pod": pod}, "values": [[now - 20, "1"], [now - 10, last_value]]});
        let matrix = json!({"result": [series("runs", "2"), series("ended", "NaN")]});
        let data = if head.contains("/api/v1/query") {
            matrix
        } else {
            json!([])
        };
        (
            200,
            json!({"data": data, "warnings": ["a store is slow"]}).to_string(),
        )
    })?;

    let keys = "kind: victoriametrics, http_headers: {X-Scope-OrgID: {values: [prod]}}";
    let inner = start_frontend(
        dir.path(),
        "inner",
        &[region_config_entry("vm", &store, keys)],
    )?;
    ensure!(inner.query_value("sum(m)", None)? == Some(2.0));
    let outer = start_frontend(
        dir.path(),
        "outer",
        &[region_config_entry(
            "west",
            &inner.address,
            "kind: federation",
        )],
    )?;
    for (node, warning) in [
        (&inner, "region vm: a store is slow"),
        (&outer, "region west: region vm: a store is slow"),
    ] {
        for path in [&instant_query_path("m"), "/api/v1/labels"] {
            let response: Value = serde_json::from_str(&node.http_get(path)?.1)?;
            ensure!(
                response["warnings"] == json!([warning]) && response["missingRegions"].is_null(),
                "{response}"
            );
        }
    }

    let request = last_request.lock().to_ascii_lowercase();
    let tenants: Vec<&str> = request
        .lines()
        .filter(|line| line.starts_with("x-scope-orgid"))
        .collect();
    ensure!(
        tenants == ["x-scope-orgid: prod"] && request.contains("start=1.000"),
        "{request}"
    );
    Ok(())
}
