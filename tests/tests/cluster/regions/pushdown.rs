//! Tests of query pushdown to regions that run other stores or other Isobar versions, and of the
//! fallback to fetching raw series.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};

use anyhow::{Result, ensure};
use model::seam::{Clock as _, SystemClock};
use serde_json::{Value, json};
use testkit::has_test_prerequisites;
use testkit::http::{Client, percent_encode};
use tests::peer::{prometheus3_binary, start_prometheus};
use tests::sink::start_mock_server;

use super::{
    REGIONS, build_remote_write_body_for_region, ensure_frontend_results_match_reference,
    region_config_entry, scrape_node_metric_value, send_remote_write_to_address,
    send_remote_write_to_node, start_single_node, start_standalone_frontend,
};

const PUSHDOWN_QUERIES: [&str; 9] = [
    "sum by (job) (rate(req_total[1m]))",
    "avg by (path) (increase(req_total[50s] offset 10s))",
    "sum by (region, __region__) (irate(req_total[1m]) * 8)",
    "count without (instance, __region__) (mem > 3)",
    "min without (instance, region) (mem)",
    "max by (region) (avg_over_time(mem{region=~'eu|external', __region__!='x'}[1m]))",
    "group by (job) (mem{region!='external'})",
    "sum(mem{__region__='ap'}) / avg(delta(mem[1m]))",
    "max_over_time(sum(mem)[1m:20s])",
];

fn is_approximately_equal(a: &Value, b: &Value) -> bool {
    let number = |value: &Value| value.as_str()?.parse::<f64>().ok();
    match (a, b) {
        (Value::Array(a), Value::Array(b)) => {
            a.len() == b.len() && a.iter().zip(b).all(|(a, b)| is_approximately_equal(a, b))
        }
        (Value::Object(a), Value::Object(b)) => {
            a.keys().eq(b.keys()) && a.iter().all(|(key, a)| is_approximately_equal(a, &b[key]))
        }
        _ => {
            a == b
                || number(a)
                    .zip(number(b))
                    .is_some_and(|(a, b)| a.is_finite() && (a - b).abs() <= 1e-12 * a.abs())
        }
    }
}

#[test]
fn pushdown_to_prometheus_matches_evaluation_over_raw_series() -> Result<()> {
    let binary = prometheus3_binary("prometheus");
    let (true, Ok(binary)) = (
        has_test_prerequisites("peers", binary.as_ref().err().cloned()),
        binary,
    ) else {
        return Ok(());
    };

    let dir = tempfile::tempdir()?;
    let now = SystemClock::new().now_ms() / 1_000;
    let mut servers = Vec::new();
    for region in &REGIONS[..2] {
        let prometheus_dir = dir.path().join(region.0);
        let (process, address) =
            start_prometheus(&binary, &prometheus_dir, "--web.enable-lifecycle")?;
        std::fs::write(
            prometheus_dir.join("prometheus.yml"),
            "global: {external_labels: {region: external}}",
        )?;
        ensure!(
            Client::new(&address)
                .fetch_status_and_body("POST", "/-/reload", &[], &[])?
                .0
                == 200
        );
        // Half of the series have their own `region` label, which is also an external label of the
        // server.
        [false, true]
            .into_iter()
            .try_for_each(|with_region_label| {
                send_remote_write_to_address(
                    &address,
                    &build_remote_write_body_for_region(
                        *region,
                        with_region_label,
                        now * 1_000,
                        0.1,
                    ),
                )
            })?;
        servers.push((region.0, address, process));
    }

    let start = |keys| {
        start_standalone_frontend(
            dir.path(),
            &Vec::from_iter(
                servers
                    .iter()
                    .map(|(name, address, _)| region_config_entry(name, address, keys)),
            ),
            &[],
        )
    };
    let pushdown_frontend = start("kind: prometheus")?;
    let raw_frontend = start("kind: prometheus, pushdown: never")?;

    for query in PUSHDOWN_QUERIES {
        for times in [
            format!("query?time={now}"),
            format!(
                "query_range?start={}&end={}&step=12.5&lookback_delta=30s",
                now - 320,
                now + 80
            ),
        ] {
            let path = format!("/api/v1/{times}&stats=true&query={}", percent_encode(query));
            let found = pushdown_frontend.get_api_data(&path)?;
            let expected = raw_frontend.get_api_data(&path)?;
            ensure!(
                is_approximately_equal(&found["result"], &expected["result"])
                    && found["result"][0].is_object(),
                "{query}:\n{found}\n{expected}"
            );
            let samples = |data: &Value| data["stats"]["samples"]["totalQueryableSamples"].as_u64();
            ensure!(
                samples(&found) < samples(&expected),
                "{query} is not pushed down: {found}"
            );
        }
    }
    ensure!(
        scrape_node_metric_value(
            &pushdown_frontend,
            "isobar_region_pushdown_fallbacks_total{region=\"eu\"}"
        )? < 1.0
    );
    Ok(())
}

/// Starts a relay to `upstream` that gives each query fragment a language version that no node
/// supports. Returns its address.
fn start_unsupported_version_relay(upstream: String) -> Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?.to_string();
    let relay = move |client: TcpStream| -> std::io::Result<()> {
        let mut server = TcpStream::connect(&upstream)?;
        server.set_nodelay(true)?;
        let mut from = server.try_clone()?;
        let mut to = client.try_clone()?;
        std::thread::spawn(move || std::io::copy(&mut from, &mut to));

        let mut sent = Vec::new();
        for byte in std::io::BufReader::new(client).bytes() {
            // The body of a query fragment begins with its encoding version, followed by the
            // language version that is replaced here.
            sent.push(if sent.ends_with(b"\r\n\r\n\x02") {
                99
            } else {
                byte?
            });
            server.write_all(&sent[sent.len() - 1..])?;
        }
        Ok(())
    };

    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let relay = relay.clone();
            std::thread::spawn(move || relay(client));
        }
    });
    Ok(address)
}

#[test]
fn a_region_with_another_language_version_returns_raw_series() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let now = SystemClock::new().now_ms();
    let reference = start_single_node(dir.path(), "whole")?;
    let eu = start_single_node(dir.path(), "eu")?;
    let us = start_single_node(dir.path(), "us")?;
    for (node, region) in [(&eu, REGIONS[1]), (&us, REGIONS[2])] {
        send_remote_write_to_node(
            node,
            &build_remote_write_body_for_region(region, false, now, 0.1),
        )?;
        send_remote_write_to_node(
            &reference,
            &build_remote_write_body_for_region(region, true, now, 0.1),
        )?;
    }

    let regions = [
        region_config_entry(
            "eu",
            &start_unsupported_version_relay(eu.address.clone())?,
            "",
        ),
        region_config_entry("us", &us.address, ""),
    ];
    let frontend = start_standalone_frontend(dir.path(), &regions, &[])?;
    ensure_frontend_results_match_reference(&reference, &frontend, now)?;
    let fallbacks = |region| {
        scrape_node_metric_value(
            &frontend,
            &format!("isobar_region_pushdown_fallbacks_total{{region=\"{region}\"}}"),
        )
    };
    ensure!(fallbacks("eu")? > 10.0 && fallbacks("us")? < 1.0);
    Ok(())
}

#[test]
fn aggregations_are_pushed_down_to_thanos_only_if_configured() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let now = SystemClock::new().now_ms() / 1_000;
    let thanos = start_mock_server(move |head, body| {
        let form = String::from_utf8_lossy(body);
        let replica =
            |name| json!({"metric": {"__name__": "x", "replica": name}, "values": [[now, "1"]]});
        let data = if head.contains("/status/flags") {
            json!({"query.replica-label": "replica"})
        } else if form.contains("dedup=false") {
            json!({"result": [replica("a"), replica("b")]})
        } else {
            // The mock Thanos returns this result for all other queries, including the one with
            // which the frontend probes its PromQL version. That probe accepts it.
            let time = form
                .split('&')
                .find_map(|field| field.strip_prefix("time=")?.parse::<f64>().ok());
            json!({"result": [{"metric": {}, "value": [time, "2"]}]})
        };
        (200, json!({"data": data}).to_string())
    })?;

    for (keys, expected) in [
        ("kind: thanos", "1"),
        ("kind: thanos, pushdown: always", "2"),
    ] {
        let frontend = start_standalone_frontend(
            dir.path(),
            &[region_config_entry("eu", &thanos, keys)],
            &[],
        )?;
        let data = frontend.get_api_data(&format!(
            "/api/v1/query?time={now}&query={}",
            percent_encode("sum(x)")
        ))?;
        ensure!(data["result"][0]["value"][1] == expected, "{keys}: {data}");
    }
    Ok(())
}
