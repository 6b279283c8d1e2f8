//! The cost of scraping: Isobar, Prometheus and VictoriaMetrics scrape the same targets, one after
//! the other, as stores and as agents.
//!
//! A thousand targets respond like node exporters, with gzip on request. Each server scrapes them
//! every 15 s. After two warm-up intervals, CPU time is measured over four intervals. An agent
//! sends to an endpoint that returns 204. Prints a Markdown table.
//!
//! Usage:
//! `scrape --isobar BIN [--prometheus BIN] [--victoria BIN] [--vmagent BIN] [--targets N]
//! [--intervals N] [--out FILE]`. `--isobar-store` and `--isobar-agent` measure only one of the two
//! modes, and `--intervals` sets the number of measured intervals. `--targets 0` reports the cost
//! of an idle server.

use std::fmt::Write as _;
use std::io::Write as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use benches::options::Options;
use benches::process::Server;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};

/// The scrape interval in seconds.
const INTERVAL_S: u64 = 15;
const WARMUP_INTERVALS: u64 = 2;
/// The number of distinct response bodies that a target cycles through.
const BODY_VARIANTS: usize = 8;

/// Generates a node-exporter-like exposition for `step`, with gauges and counters of which only
/// some change. Returns the text and its number of samples.
fn generate_node_exporter_exposition(step: usize) -> (String, u64) {
    let mut out = String::new();
    let mut samples = 0;
    let mut write_family = |name: &str, kind: &str, labels: &[String], change_every: usize| {
        // Writing into a String cannot fail.
        let _ = write!(
            out,
            "# HELP {name} What {name} counts.\n# TYPE {name} {kind}\n"
        );
        for (i, labels) in labels.iter().enumerate() {
            let progress = if i % change_every == 0 { step } else { 0 };
            let value = (i + 1) as f64 * 1037.25 + progress as f64 * (i + 3) as f64 * 0.37;
            let _ = writeln!(out, "{name}{labels} {value}");
            samples += 1;
        }
    };

    let label_sets = |label: &str, values: &[&str]| -> Vec<String> {
        values
            .iter()
            .map(|value| format!("{{{label}=\"{value}\"}}"))
            .collect()
    };

    let modes = [
        "idle", "iowait", "irq", "nice", "softirq", "steal", "system", "user",
    ];
    let cpus: Vec<String> = (0..8)
        .flat_map(|cpu| {
            modes
                .iter()
                .map(move |mode| format!("{{cpu=\"{cpu}\",mode=\"{mode}\"}}"))
        })
        .collect();
    write_family("node_cpu_seconds_total", "counter", &cpus, 2);

    for name in [
        "bytes",
        "packets",
        "errs",
        "drop",
        "fifo",
        "frame",
        "compressed",
        "multicast",
    ] {
        for direction in ["receive", "transmit"] {
            let devices = label_sets("device", &["lo", "eth0", "eth1", "docker0", "wg0"]);
            write_family(
                &format!("node_network_{direction}_{name}_total"),
                "counter",
                &devices,
                if name.len() < 8 { 2 } else { 9 },
            );
        }
    }

    for name in [
        "reads_completed",
        "read_bytes",
        "writes_completed",
        "written_bytes",
        "io_time_seconds",
        "discards_completed",
    ] {
        write_family(
            &format!("node_disk_{name}_total"),
            "counter",
            &label_sets("device", &["sda", "sdb", "nvme0n1"]),
            1,
        );
    }

    let mounts: Vec<String> = ["/", "/boot", "/var", "/home", "/srv"]
        .iter()
        .map(|mount| format!("{{device=\"/dev/sda1\",fstype=\"ext4\",mountpoint=\"{mount}\"}}"))
        .collect();
    for name in [
        "avail_bytes",
        "size_bytes",
        "free_bytes",
        "files",
        "files_free",
        "readonly",
    ] {
        write_family(&format!("node_filesystem_{name}"), "gauge", &mounts, 3);
    }

    for number in 0..150 {
        write_family(
            &format!("node_memory_figure_{number}_bytes"),
            "gauge",
            &[String::new()],
            1 + number % 2,
        );
    }
    (out, samples)
}

/// The response bodies of the mock targets, plain and gzipped, and counters of the requests served.
struct MockTargets {
    plain: Vec<String>,
    gzipped: Vec<Vec<u8>>,
    samples: u64,
    scrapes: AtomicU64,
    /// The number of remote write requests received from agents.
    remote_writes: AtomicU64,
}

impl MockTargets {
    fn new() -> Result<Self> {
        let mut plain = Vec::new();
        let mut gzipped = Vec::new();
        let mut samples = 0;
        for step in 0..BODY_VARIANTS {
            let (text, count) = generate_node_exporter_exposition(step);
            let mut encoder =
                flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
            encoder.write_all(text.as_bytes())?;
            gzipped.push(encoder.finish()?);
            plain.push(text);
            samples = count;
        }
        Ok(Self {
            plain,
            gzipped,
            samples,
            scrapes: AtomicU64::new(0),
            remote_writes: AtomicU64::new(0),
        })
    }
}

/// Serves the scrapes and remote write requests of one connection until the client disconnects.
async fn serve_mock_scrapes_and_remote_writes(
    stream: TcpStream,
    mock: Arc<MockTargets>,
) -> Result<()> {
    let mut stream = BufReader::new(stream);
    let mut line = String::new();
    let mut step = 0;

    while stream.read_line(&mut line).await? > 0 {
        let is_post = line.starts_with("POST");
        let mut accepts_gzip = false;
        let mut length = 0;
        loop {
            line.clear();
            stream.read_line(&mut line).await?;
            let Some((name, value)) = line.trim().split_once(':') else {
                break;
            };
            match name.to_ascii_lowercase().as_str() {
                "accept-encoding" => accepts_gzip = value.contains("gzip"),
                "content-length" => length = value.trim().parse()?,
                _ => {}
            }
        }

        if is_post {
            tokio::io::copy(&mut (&mut stream).take(length), &mut tokio::io::sink()).await?;
            mock.remote_writes.fetch_add(1, Ordering::Relaxed);
            stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await?;
        } else {
            mock.scrapes.fetch_add(1, Ordering::Relaxed);
            let (encoding_header, body) = match accepts_gzip {
                true => (
                    "Content-Encoding: gzip\r\n",
                    mock.gzipped[step % BODY_VARIANTS].as_slice(),
                ),
                false => ("", mock.plain[step % BODY_VARIANTS].as_bytes()),
            };
            step += 1;

            let head = format!(
                "HTTP/1.1 200 OK\r\nContent-Type: text/plain; version=0.0.4; charset=utf-8\r\n{encoding_header}Content-Length: {}\r\n\r\n",
                body.len()
            );
            stream.write_all(head.as_bytes()).await?;
            stream.write_all(body).await?;
        }
        line.clear();
    }
    Ok(())
}

/// Starts a server of the given kind with the configuration file `config`, and waits until it is
/// ready.
fn start_benchmarked_server(kind: &str, binary: &str, dir: &Path, config: &str) -> Result<Server> {
    let data = dir.join("data").display().to_string();
    let address = "127.0.0.1:19195";
    let args: Vec<String> = match kind {
        "VictoriaMetrics" => vec![
            format!("-promscrape.config={config}"),
            format!("-storageDataPath={data}"),
            format!("-httpListenAddr={address}"),
        ],
        "vmagent" => vec![
            format!("-promscrape.config={config}"),
            format!("-remoteWrite.tmpDataPath={data}"),
            "-remoteWrite.url=http://127.0.0.2:19196/write".to_owned(),
            format!("-httpListenAddr={address}"),
        ],
        _ => {
            let mode_flags: &[&str] = match kind {
                "Isobar" => &[
                    "--cluster.listen-address=127.0.0.1:0",
                    "--storage.tsdb.path",
                ],
                "Isobar, agent" => &["--agent", "--storage.agent.path"],
                "Prometheus, agent" => &["--enable-feature=agent", "--storage.agent.path"],
                _ => &["--storage.tsdb.path"],
            };
            let flags = mode_flags.iter().map(|flag| match flag.ends_with(".path") {
                true => format!("{flag}={data}"),
                false => (*flag).to_owned(),
            });
            let common_flags = [
                format!("--config.file={config}"),
                format!("--web.listen-address={address}"),
                "--log.level=warn".to_owned(),
            ];
            flags.chain(common_flags).collect()
        }
    };

    let ready_path = if kind.starts_with('V') || kind.starts_with('v') {
        "/health"
    } else {
        "/-/ready"
    };
    Server::start(binary, &args, address, ready_path, &dir.join("server.log"))
}

#[allow(
    clippy::disallowed_methods,
    clippy::print_stderr,
    reason = "a benchmark reads the clock and waits"
)]
fn measure_scrape_cost(
    kind: &str,
    binary: &str,
    (targets, intervals): (usize, u64),
    mock: &MockTargets,
) -> Result<Value> {
    let dir = std::env::temp_dir().join(format!("isobar-scrape-{}", std::process::id()));
    std::fs::create_dir_all(&dir)?;

    let mut config = format!("global: {{scrape_interval: {INTERVAL_S}s}}\n");
    if kind.ends_with(", agent") {
        config += "remote_write: [{url: 'http://127.0.0.2:19196/write'}]\n";
    }
    config += "scrape_configs:\n- job_name: node\n  static_configs:\n";
    for target in 0..targets {
        writeln!(
            config,
            "  - {{targets: ['127.0.0.2:19196'], labels: {{instance: 'host-{target}', __metrics_path__: /{target}}}}}"
        )?;
    }
    let file = dir.join("scrape.yml");
    std::fs::write(&file, config)?;

    let server = start_benchmarked_server(kind, binary, &dir, &file.display().to_string())?;
    std::thread::sleep(Duration::from_secs(WARMUP_INTERVALS * INTERVAL_S));

    let started = Instant::now();
    let cpu = server.cpu_seconds()?;
    let scrapes = mock.scrapes.load(Ordering::Relaxed);
    let remote_writes = mock.remote_writes.load(Ordering::Relaxed);
    std::thread::sleep(Duration::from_secs(intervals * INTERVAL_S));
    let seconds = started.elapsed().as_secs_f64();
    let cpu = server.cpu_seconds()? - cpu;
    let scrapes = mock.scrapes.load(Ordering::Relaxed) - scrapes;

    let expected = targets as u64 * intervals;
    ensure!(
        scrapes * 10 >= expected * 9,
        "{kind}: {scrapes} of {expected} scrapes; its output is in {}",
        dir.display()
    );
    let remote_write_ok = targets == 0
        || !kind.contains("agent")
        || mock.remote_writes.load(Ordering::Relaxed) > remote_writes;
    ensure!(
        remote_write_ok,
        "{kind} sends nothing; its output is in {}",
        dir.display()
    );

    let millions = (scrapes * mock.samples) as f64 / 1e6;
    eprintln!("{kind}: {cpu:.2} s of CPU for {millions:.2} million samples");
    let outcome = json!({
        "server": kind, "scrapes": scrapes, "cores": cpu / seconds, "per_million": cpu / millions, "rss": server.memory_bytes("VmRSS")?,
    });

    server.stop()?;
    std::fs::remove_dir_all(&dir)?;
    Ok(outcome)
}

#[allow(clippy::print_stdout, reason = "the report goes to standard output")]
fn main() -> Result<()> {
    let mut servers = Vec::new();
    let mut targets = 1000;
    let mut intervals = 4;
    let options = Options::from_args(1, "benchmark-scrape.json", |flag, value| {
        let kinds: &[&str] = match flag {
            "--isobar" => &["Isobar", "Isobar, agent"],
            "--isobar-store" => &["Isobar"],
            "--isobar-agent" => &["Isobar, agent"],
            "--prometheus" => &["Prometheus", "Prometheus, agent"],
            "--victoria" => &["VictoriaMetrics"],
            "--vmagent" => &["vmagent"],
            "--targets" => return value.parse().map(|count| targets = count).is_ok(),
            "--intervals" => return value.parse().map(|count| intervals = count).is_ok(),
            _ => return false,
        };
        servers.extend(kinds.iter().map(|kind| (*kind, value.to_owned())));
        true
    })?;
    ensure!(
        !servers.is_empty(),
        "name at least one server, for example --isobar target/release/isobar"
    );

    let mock = Arc::new(MockTargets::new()?);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()?;
    let served = Arc::clone(&mock);
    // Use an address that nodes do not treat as local, because every node of a cluster would scrape
    // a local target.
    let listener = runtime
        .block_on(TcpListener::bind("127.0.0.2:19196"))
        .context("the targets' port")?;
    runtime.spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            // Detach the connection's task, which ends when the scraper disconnects.
            drop(tokio::spawn(serve_mock_scrapes_and_remote_writes(
                stream,
                Arc::clone(&served),
            )));
        }
    });

    let mut results = Vec::new();
    for run in 0..options.runs {
        for (kind, binary) in &servers {
            let mut result = measure_scrape_cost(kind, binary, (targets, intervals), &mock)?;
            result["run"] = json!(run);
            results.push(result);
        }
    }

    println!(
        "{targets} targets of {} samples every {INTERVAL_S} s\n\n| | CPU s per million samples | CPU, % of a core | resident memory, MiB |\n|---|---:|---:|---:|",
        mock.samples
    );
    for (kind, _) in &servers {
        let cell = |key: &str, scale: f64| {
            let runs = results.iter().filter(|result| result["server"] == *kind);
            let values = runs
                .map(|result| format!("{:.2}", result[key].as_f64().unwrap_or(f64::NAN) * scale));
            values.collect::<Vec<_>>().join(" / ")
        };
        println!(
            "| {kind} | {} | {} | {} |",
            cell("per_million", 1.0),
            cell("cores", 100.0),
            cell("rss", 1.0 / f64::from(1 << 20))
        );
    }

    std::fs::write(&options.out, serde_json::to_vec_pretty(&results)?)?;
    Ok(())
}
