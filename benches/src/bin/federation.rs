//! Three regions behind a frontend, on one machine: traffic over the links, and query latency compared with a
//! single region.
//!
//! Usage: `federation --isobar BIN [--series N] [--steps N] [--runs N] [--out FILE]`; the series are those of
//! each region, and a run sends each query 50 times.

use std::path::Path;
use std::time::Instant;

use anyhow::{Context as _, Result};
use benches::generate::{Generator, Shape};
use benches::http::{Client, encoded};
use benches::options::Options;
use benches::process::Server;
use benches::send::send;
use serde_json::{Value, json};

/// What travels, and a question for which it does.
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

fn start(program: &str, folder: &Path, port: u16, config: &str) -> Result<Server> {
    let (address, place) = (format!("127.0.0.1:{port}"), folder.join(port.to_string()));
    std::fs::write(place.with_extension("yml"), config)?;
    let args = [
        format!("--config.file={}.yml", place.display()),
        format!("--storage.tsdb.path={}", place.display()),
        format!("--web.listen-address={address}"),
        "--cluster.listen-address=127.0.0.1:0".to_owned(),
    ];
    Server::start(program, &args, &address, "/-/ready", &place.with_extension("log"))
}

/// Times of up to `count` answers in ms, ascending, for ten seconds at most; and what the last one says that it cost.
#[allow(clippy::disallowed_methods, reason = "a measuring program needs the machine's clock")]
fn ask(server: &Server, path: &str, count: usize) -> Result<(Vec<f64>, Value)> {
    let (mut client, mut times, mut answer) = (Client::new(&server.address), Vec::new(), Vec::new());
    while times.len() < count && times.iter().sum::<f64>() < 10_000.0 {
        let begun = Instant::now();
        answer = client.get(path)?;
        times.push(begun.elapsed().as_secs_f64() * 1e3);
    }
    times.sort_by(f64::total_cmp);
    Ok((times, serde_json::from_slice::<Value>(&answer)?["data"]["stats"]["isobar"].take()))
}

#[allow(clippy::print_stdout, reason = "the report goes to standard output")]
fn main() -> Result<()> {
    let mut program = None;
    let Options { shape, runs, out } = Options::read(20, "benchmark-regions.json", |flag, value| {
        flag == "--isobar" && program.replace(value.to_owned()).is_none()
    })?;
    let program = program.context("--isobar names the program")?;
    let folder = std::env::temp_dir().join(format!("isobar-bench-{}-regions", std::process::id()));
    std::fs::create_dir_all(&folder)?;
    let (mut regions, mut config) = (Vec::new(), "isobar:\n  federation:\n    regions:\n".to_owned());
    for port in 19391..19394 {
        let region = start(&program, &folder, port, "")?;
        let mut generator = Generator::new(&Shape { seed: port.into(), ..shape.clone() });
        while let Some(step) = generator.next_step() {
            send(&region.address, "/api/v1/write", &[step], 4)?;
        }
        config += &format!("    - {{name: r{port}, endpoints: ['http://{}']}}\n", region.address);
        regions.push(region);
    }
    let frontend = start(&program, &folder, 19390, &config)?;
    regions.iter().try_for_each(|region| region.settle(1.0))?;

    let (start, step) = (shape.start_ms / 1_000, shape.interval_ms / 1_000);
    let range = format!("start={start}&end={}&step={step}", start + shape.steps as i64 * step);
    let mut all = Vec::new();
    println!(
        "| what travels | bytes to regions | bytes from them | one region: p50, p99 ms (of n) | all three |\n|---|---:|---:|---:|---:|"
    );
    for (what, expression) in QUERIES {
        let path = format!("/api/v1/query_range?stats=true&{range}&query={}", encoded(expression));
        let ((alone, _), (together, cost)) =
            (ask(&regions[0], &path, 50 * runs)?, ask(&frontend, &path, 50 * runs)?);
        let shown = |times: &[f64]| {
            format!("{:.0}, {:.0} ({})", times[times.len() / 2], times[times.len() * 99 / 100], times.len())
        };
        println!(
            "| {what} | {} | {} | {} | {} |",
            cost["fragmentBytes"],
            cost["partialBytes"],
            shown(&alone),
            shown(&together)
        );
        all.push(json!({"expression": expression, "cost": cost, "one_region_ms": alone, "three_regions_ms": together}));
    }
    drop((frontend, regions));
    std::fs::remove_dir_all(&folder)?;
    Ok(std::fs::write(
        out,
        json!({"series": shape.series, "steps": shape.steps, "queries": all}).to_string(),
    )?)
}
