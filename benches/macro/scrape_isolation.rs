//! Measures whether hostile targets slow other scrapes: a node scrapes 200 healthy targets,
//! alternately with and without 20 hostile ones, switched by configuration reloads. Durations are
//! read from its own `scrape_duration_seconds`.
//!
//! The hostile targets are split evenly into four kinds: an endless body, a slowly dripping body, a
//! gzip bomb and an endless line. This process serves the targets on the same machine, so serving
//! the hostile ones also takes CPU from the node.
//!
//! Run with `cargo bench -p benches --bench scrape_isolation [-- SECONDS_PER_ROUND]`. The binary is
//! `ISOBAR_BIN`, by default `target/release/isobar`.

#![allow(clippy::print_stdout, reason = "a benchmark prints its results")]

use std::io::Write as _;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use benches::process::Server;
use serde_json::Value;
use testkit::http::{Client, percent_encode};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

const HEALTHY_TARGETS: usize = 200;
const HOSTILE_TARGETS: usize = 20;
const SERIES_PER_TARGET: usize = 500;
const INTERVAL_S: u64 = 5;
const ROUNDS: usize = 4;

/// The precomputed HTTP responses of the mock scrape targets.
struct Responses {
    healthy: Vec<u8>,
    gzip_bomb: Vec<u8>,
}

fn build_mock_target_responses() -> Result<Responses> {
    let mut body = String::from("# TYPE requests_total counter\n");
    for i in 0..SERIES_PER_TARGET {
        body.push_str(&format!(
            "requests_total{{path=\"/api/v1/thing/{i}\",method=\"GET\",code=\"200\"}} {i}\n"
        ));
    }

    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::best());
    for _ in 0..256 {
        encoder.write_all(&[b'#'; 1 << 20])?;
    }
    let compressed = encoder.finish()?;

    let head = |length: usize, extra_headers: &str| {
        format!(
            "HTTP/1.1 200 OK\r\ncontent-type: text/plain; version=0.0.4\r\ncontent-length: {length}\r\n{extra_headers}\r\n"
        )
    };
    Ok(Responses {
        healthy: [head(body.len(), "").into_bytes(), body.into_bytes()].concat(),
        gzip_bomb: [
            head(compressed.len(), "content-encoding: gzip\r\n").into_bytes(),
            compressed,
        ]
        .concat(),
    })
}

async fn accept_mock_target_connections(listener: TcpListener, responses: Arc<Responses>) {
    while let Ok((stream, _)) = listener.accept().await {
        let responses = Arc::clone(&responses);
        // Ignore connection errors: the scraper is expected to disconnect from a hostile target.
        tokio::spawn(
            async move { drop(serve_mock_scrape_target_connection(stream, &responses).await) },
        );
    }
}

async fn serve_mock_scrape_target_connection(
    mut stream: TcpStream,
    responses: &Responses,
) -> std::io::Result<()> {
    const ENDLESS_BODY_HEAD: &[u8] =
        b"HTTP/1.1 200 OK\r\ncontent-type: text/plain; version=0.0.4\r\n\r\n";
    let mut request = Vec::new();
    loop {
        request.clear();
        while !request.ends_with(b"\r\n\r\n") {
            if stream.read_buf(&mut request).await? == 0 {
                return Ok(());
            }
        }

        if request.starts_with(b"GET /endless ") {
            stream.write_all(ENDLESS_BODY_HEAD).await?;
            let chunk = b"a 1\n".repeat(4096);
            loop {
                stream.write_all(&chunk).await?;
            }
        }

        if request.starts_with(b"GET /line ") {
            stream.write_all(ENDLESS_BODY_HEAD).await?;
            let chunk = vec![b'a'; 64 << 10];
            loop {
                stream.write_all(&chunk).await?;
            }
        }

        if request.starts_with(b"GET /drip ") {
            stream.write_all(ENDLESS_BODY_HEAD).await?;
            loop {
                stream.write_all(b"#").await?;
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }

        let is_bomb = request.starts_with(b"GET /bomb ");
        stream
            .write_all(if is_bomb {
                &responses.gzip_bomb
            } else {
                &responses.healthy
            })
            .await?;
    }
}

/// Returns the YAML of a `scrape_configs` entry.
fn scrape_config_yaml(name: &str, path: &str, targets: &[SocketAddr]) -> String {
    let targets: Vec<String> = targets
        .iter()
        .map(|address| format!("'{address}'"))
        .collect();
    let targets = targets.join(", ");
    format!(
        "  - job_name: {name}\n    metrics_path: {path}\n    static_configs: [{{targets: [{targets}]}}]\n"
    )
}

/// Returns the `q`-quantile (0 to 1) of the ascending values.
fn quantile_of_sorted(sorted: &[f64], q: f64) -> f64 {
    sorted[((sorted.len() - 1) as f64 * q).round() as usize]
}

/// Evaluates a range selector at the current time and returns the sample values of all its series.
fn query_sample_values(node: &Server, selector: &str) -> Result<Vec<f64>> {
    let path = format!("/api/v1/query?query={}", percent_encode(selector));
    let response: Value = serde_json::from_slice(&Client::new(&node.address).get(&path)?)?;
    let series = response["data"]["result"].as_array().context("a matrix")?;
    let values = series
        .iter()
        .flat_map(|s| s["values"].as_array().into_iter().flatten());
    values
        .map(|pair| {
            pair[1]
                .as_str()
                .context("a value")?
                .parse()
                .context("a number")
        })
        .collect()
}

async fn run_scrape_isolation_benchmark(binary: &str, round_s: u64) -> Result<()> {
    let responses = Arc::new(build_mock_target_responses()?);
    let mut addresses = Vec::new();
    for _ in 0..HEALTHY_TARGETS + HOSTILE_TARGETS {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        addresses.push(listener.local_addr()?);
        tokio::spawn(accept_mock_target_connections(
            listener,
            Arc::clone(&responses),
        ));
    }
    let (healthy, hostile) = addresses.split_at(HEALTHY_TARGETS);

    let dir = tempfile::tempdir()?;
    let config = dir.path().join("prometheus.yml");
    let head = format!(
        "global: {{scrape_interval: {INTERVAL_S}s, scrape_timeout: {INTERVAL_S}s}}\nscrape_configs:\n"
    );
    let healthy_config = head + &scrape_config_yaml("good", "/metrics", healthy);
    let mut hostile_config = healthy_config.clone();
    for (targets, path) in hostile
        .chunks(HOSTILE_TARGETS / 4)
        .zip(["/endless", "/drip", "/bomb", "/line"])
    {
        hostile_config.push_str(&scrape_config_yaml(&path[1..], path, targets));
    }
    std::fs::write(&config, &healthy_config)?;

    let address = {
        let free = TcpListener::bind("127.0.0.1:0").await?;
        free.local_addr()?.to_string()
    };
    let args = [
        format!("--config.file={}", config.display()),
        format!("--storage.tsdb.path={}", dir.path().join("data").display()),
        format!("--web.listen-address={address}"),
        "--cluster.listen-address=127.0.0.1:0".into(),
        "--web.enable-lifecycle".into(),
    ];
    let binary = binary.to_owned();
    let log = dir.path().join("log");
    let node = tokio::task::spawn_blocking(move || {
        Server::start(&binary, &args, &address, "/-/ready", &log)
    });
    let node = node.await??;

    let mut durations: [Vec<f64>; 2] = Default::default();
    let mut failed = [0; 2];
    for number in 0..2 * ROUNDS {
        let variant = number % 2;
        std::fs::write(
            &config,
            if variant == 1 {
                &hostile_config
            } else {
                &healthy_config
            },
        )?;
        let (status, body) =
            Client::new(&node.address).fetch_status_and_body("POST", "/-/reload", &[], &[])?;
        if status != 200 {
            bail!("reload: {status} {}", String::from_utf8_lossy(&body));
        }

        // Wait two extra intervals to exclude scrapes that began under the previous configuration.
        tokio::time::sleep(Duration::from_secs(2 * INTERVAL_S + round_s)).await;
        durations[variant].append(&mut query_sample_values(
            &node,
            &format!("scrape_duration_seconds{{job=\"good\"}}[{round_s}s]"),
        )?);
        failed[variant] += query_sample_values(&node, &format!("up{{job=\"good\"}}[{round_s}s]"))?
            .iter()
            .filter(|v| **v != 1.0)
            .count();

        if variant == 1 {
            let down = query_sample_values(&node, &format!("up{{job!=\"good\"}}[{round_s}s]"))?;
            ensure!(
                down.len() >= HOSTILE_TARGETS && down.iter().all(|v| *v == 0.0),
                "the hostile targets were not scraped, or did not fail"
            );
        }
    }

    println!("CPU of the node: {:.1} s", node.cpu_seconds()?);
    println!(
        "its memory at most: {} MiB",
        node.memory_bytes("VmHWM")? >> 20
    );
    node.stop()?;

    let mut p99 = [0.0; 2];
    for (variant, name) in ["alone", "with 20 hostile targets"].into_iter().enumerate() {
        let values = &mut durations[variant];
        ensure!(
            values.len() >= HEALTHY_TARGETS,
            "{} scrapes of good targets {name}",
            values.len()
        );
        values.sort_by(f64::total_cmp);
        p99[variant] = quantile_of_sorted(values, 0.99);
        println!(
            "{name}: {} scrapes, {} failed, p50 {:.2} ms, p90 {:.2} ms, p99 {:.2} ms, max {:.2} ms",
            values.len(),
            failed[variant],
            quantile_of_sorted(values, 0.5) * 1e3,
            quantile_of_sorted(values, 0.9) * 1e3,
            p99[variant] * 1e3,
            quantile_of_sorted(values, 1.0) * 1e3
        );
    }
    println!("p99 moved by {:+.1} %", (p99[1] / p99[0] - 1.0) * 100.0);
    Ok(())
}

#[allow(
    clippy::disallowed_methods,
    reason = "the environment names the binary"
)]
fn main() -> Result<()> {
    let seconds = std::env::args()
        .skip(1)
        .find_map(|argument| argument.parse().ok())
        .unwrap_or(30);
    let binary = std::env::var("ISOBAR_BIN").unwrap_or_else(|_| {
        let default_path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/release/isobar");
        default_path.display().to_string()
    });
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()?;
    runtime.block_on(run_scrape_isolation_benchmark(&binary, seconds))
}
