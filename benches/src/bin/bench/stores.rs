//! Queries two Prometheus servers through a standalone frontend, and compares the bytes
//! transferred, the latency and the results with and without query push-down.
//!
//! `--series` is the number of series per server.

use std::collections::BTreeMap;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use benches::generate::{Generator, WorkloadShape};
use benches::process::Server;
use benches::send::send_write_requests;
use serde_json::{Value, json};
use testkit::http::{Client, percent_encode};

use crate::options::{Options, scratch_dir};

const QUERY: &str = "sum by (job) (rate(http_requests_total[5m]))";

/// Returns the total bytes transferred between a frontend and its regions so far.
fn fetch_federation_transferred_bytes(client: &mut Client) -> Result<u64> {
    let status: Value = serde_json::from_slice(&client.get("/api/v1/federation/status")?)?;
    let regions = status["data"]["regions"].as_array().context("regions")?;
    Ok(regions
        .iter()
        .flat_map(|region| ["sentBytes", "receivedBytes"].map(|key| region[key].as_u64()))
        .flatten()
        .sum())
}

/// Runs a query `runs` times. Returns the maximum bytes transferred in one run, the median latency
/// in ms, and the values by series and timestamp.
fn measure_query_traffic_and_latency(
    frontend: &Server,
    path: &str,
    runs: usize,
) -> Result<(u64, f64, BTreeMap<String, f64>)> {
    let mut client = Client::new(&frontend.address);
    let mut bytes = 0;
    let mut latencies = Vec::new();
    let mut values = BTreeMap::new();
    for _ in 0..runs.max(1) {
        let before = fetch_federation_transferred_bytes(&mut client)?;
        let started = Instant::now();
        let response: Value = serde_json::from_slice(&client.get(path)?)?;
        latencies.push(started.elapsed().as_secs_f64() * 1e3);
        bytes = bytes.max(fetch_federation_transferred_bytes(&mut client)? - before);

        for series in response["data"]["result"].as_array().context("a result")? {
            for point in series["values"].as_array().context("values")? {
                values.insert(
                    format!("{}{}", series["metric"], point[0]),
                    point[1].as_str().context("a value")?.parse()?,
                );
            }
        }
    }

    latencies.sort_by(f64::total_cmp);
    Ok((bytes, latencies[latencies.len() / 2], values))
}

pub(crate) fn run(options: &Options) -> Result<()> {
    let (shape, runs) = (&options.shape, options.runs);
    let dir = scratch_dir("stores")?;

    let start_server = |binary_flag: &str, port: u16, config: &str, flag: &str| {
        let address = format!("127.0.0.1:{port}");
        let base_path = dir.join(port.to_string());
        std::fs::write(base_path.with_extension("yml"), config)?;
        let args = [
            format!("--config.file={}.yml", base_path.display()),
            format!("--storage.tsdb.path={}", base_path.display()),
            format!("--web.listen-address={address}"),
            flag.to_owned(),
        ];
        Server::start(
            &options.get::<String>(binary_flag)?,
            &args,
            &address,
            "/-/ready",
            &base_path.with_extension("log"),
        )
    };

    let ports = [19391, 19392];
    let mut servers = Vec::new();
    for port in ports {
        let server = start_server("prometheus", port, "", "--web.enable-remote-write-receiver")?;
        let mut generator = Generator::new(&WorkloadShape {
            seed: port.into(),
            ..shape.clone()
        });
        while let Some(step) = generator.next_scrape_requests() {
            send_write_requests(&server.address, "/api/v1/write", &[step], 4)?;
        }
        servers.push(server);
    }

    let first = shape.start_ms / 1_000;
    let step = shape.interval_ms / 1_000;
    let last = first + shape.steps as i64 * step;
    let mut results = Vec::new();
    println!(
        "| steps | bytes: raw, pushed down | ms: raw, pushed down | largest relative difference |\n|---:|---:|---:|---:|"
    );
    for from in [last, first] {
        let path = format!(
            "/api/v1/query_range?start={from}&end={last}&step={step}&query={}",
            percent_encode(QUERY)
        );
        let measure_with_pushdown = |pushdown: &str| {
            let regions = ports.map(|port| format!("{{name: r{port}, kind: prometheus, pushdown: {pushdown}, endpoints: ['http://127.0.0.1:{port}']}}"));
            measure_query_traffic_and_latency(
                &start_server(
                    "isobar",
                    19390,
                    &format!(
                        "isobar: {{federation: {{regions: [{}]}}}}",
                        regions.join(", ")
                    ),
                    "--role=query",
                )?,
                &path,
                runs,
            )
        };

        let raw = measure_with_pushdown("never")?;
        let pushed = measure_with_pushdown("exact")?;
        let steps = (last - from) / step + 1;
        ensure!(
            !raw.2.is_empty() && raw.2.keys().eq(pushed.2.keys()),
            "the results have different points"
        );
        let difference = raw
            .2
            .values()
            .zip(pushed.2.values())
            .map(|(a, b)| ((a - b) / a).abs())
            .fold(0.0, f64::max);
        println!(
            "| {steps} | {}, {} | {:.0}, {:.0} | {difference:.1e} |",
            raw.0, pushed.0, raw.1, pushed.1
        );
        results.push(json!({"steps": steps, "bytes": [raw.0, pushed.0], "ms": [raw.1, pushed.1], "difference": difference}));
    }

    drop(servers);
    options.write_results(json!({"series": shape.series, "queries": results}))
}
