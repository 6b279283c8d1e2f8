//! Benchmarks three regions behind a federation frontend on one machine. Measures the traffic
//! between the frontend and the regions, and compares query latency with that of a single region.
//!
//! `--series` is the number of series per region, and a run sends each query 50 times.

use std::path::Path;
use std::time::Instant;

use anyhow::Result;
use benches::generate::{Generator, WorkloadShape};
use benches::process::Server;
use benches::send::send_write_requests;
use serde_json::{Value, json};
use testkit::http::{Client, percent_encode};

use crate::options::{Options, scratch_dir};

/// The benchmark queries, each with a title for the kind of data that it transfers between the
/// regions and the frontend.
const QUERIES: [(&str, &str); 4] = [
    ("groups", "sum by (job) (rate(http_requests_total[5m]))"),
    (
        "a small side, then groups",
        "sum by (job) (rate(http_requests_total[5m]) * on (namespace, pod) group_left () max by (namespace, pod) \
         (container_memory_bytes{container='c3'} > bool 0))",
    ),
    ("columns", "quantile(0.9, rate(http_requests_total[5m]))"),
    ("series", "absent_over_time(http_requests_total[5m])"),
];

fn start_node(binary: &str, dir: &Path, port: u16, config: &str) -> Result<Server> {
    let address = format!("127.0.0.1:{port}");
    let base_path = dir.join(port.to_string());
    std::fs::write(base_path.with_extension("yml"), config)?;
    let args = [
        format!("--config.file={}.yml", base_path.display()),
        format!("--storage.tsdb.path={}", base_path.display()),
        format!("--web.listen-address={address}"),
        "--cluster.listen-address=127.0.0.1:0".to_owned(),
    ];
    Server::start(
        binary,
        &args,
        &address,
        "/-/ready",
        &base_path.with_extension("log"),
    )
}

/// Repeats a query up to `count` times or for ten seconds. Returns the latencies in ms, ascending,
/// and the query stats of the last response.
fn measure_query_latencies(server: &Server, path: &str, count: usize) -> Result<(Vec<f64>, Value)> {
    let mut client = Client::new(&server.address);
    let mut latencies = Vec::new();
    let mut response = Vec::new();
    while latencies.len() < count && latencies.iter().sum::<f64>() < 10_000.0 {
        let started = Instant::now();
        response = client.get(path)?;
        latencies.push(started.elapsed().as_secs_f64() * 1e3);
    }
    latencies.sort_by(f64::total_cmp);
    Ok((
        latencies,
        serde_json::from_slice::<Value>(&response)?["data"]["stats"]["isobar"].take(),
    ))
}

pub(crate) fn run(options: &Options) -> Result<()> {
    let (shape, runs) = (&options.shape, options.runs);
    let binary: String = options.get("isobar")?;
    let dir = scratch_dir("regions")?;

    let mut regions = Vec::new();
    let mut config = "isobar:\n  federation:\n    regions:\n".to_owned();
    for port in 19391..19394 {
        let region = start_node(&binary, &dir, port, "")?;
        let mut generator = Generator::new(&WorkloadShape {
            seed: port.into(),
            ..shape.clone()
        });
        while let Some(step) = generator.next_scrape_requests() {
            send_write_requests(&region.address, "/api/v1/write", &[step], 4)?;
        }
        config += &format!(
            "    - {{name: r{port}, endpoints: ['http://{}']}}\n",
            region.address
        );
        regions.push(region);
    }

    let frontend = start_node(&binary, &dir, 19390, &config)?;
    regions
        .iter()
        .try_for_each(|region| region.wait_until_idle(1.0))?;

    let start = shape.start_ms / 1_000;
    let step = shape.interval_ms / 1_000;
    let range = format!(
        "start={start}&end={}&step={step}",
        start + shape.steps as i64 * step
    );
    let mut results = Vec::new();
    println!(
        "| what travels | bytes to regions | bytes from them | one region: p50, p99 ms (of n) | all three |\n|---|---:|---:|---:|---:|"
    );
    for (title, expression) in QUERIES {
        let path = format!(
            "/api/v1/query_range?stats=true&nocache=1&{range}&query={}",
            percent_encode(expression)
        );
        let (one_region, _) = measure_query_latencies(&regions[0], &path, 50 * runs)?;
        let (all_regions, cost) = measure_query_latencies(&frontend, &path, 50 * runs)?;

        let format_latencies = |latencies: &[f64]| {
            format!(
                "{:.0}, {:.0} ({})",
                latencies[latencies.len() / 2],
                latencies[latencies.len() * 99 / 100],
                latencies.len()
            )
        };
        println!(
            "| {title} | {} | {} | {} | {} |",
            cost["fragmentBytes"],
            cost["partialBytes"],
            format_latencies(&one_region),
            format_latencies(&all_regions)
        );
        results.push(json!({"expression": expression, "cost": cost, "one_region_ms": one_region, "three_regions_ms": all_regions}));
    }

    options.write_results(json!({"series": shape.series, "steps": shape.steps, "queries": results}))
}
