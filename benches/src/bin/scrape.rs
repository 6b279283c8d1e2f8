//! The cost of scraping: Isobar, Prometheus and VictoriaMetrics scrape the same targets, one after the other,
//! as stores and as agents.
//!
//! A thousand targets respond like node-exporters, with gzip on request. Each server scrapes them every 15 s;
//! after two intervals the CPU time of four is taken. An agent sends to an endpoint that returns 204. Prints
//! a Markdown table.
//!
//! Usage:
//! `scrape --isobar BIN [--prometheus BIN] [--victoria BIN] [--vmagent BIN] [--targets N] [--intervals N] [--out FILE]`.
//! `--isobar-store` and `--isobar-agent` take one of the two alone, `--intervals` fewer or more of them;
//! without targets (`--targets 0`) it reports the cost of an idle server.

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

/// Between two scrapes, s.
const INTERVAL: u64 = 15;
/// Intervals before those that are measured.
const WARM: u64 = 2;
/// Answers that follow each other.
const VARIANTS: usize = 8;

/// An exposition like a node-exporter's, at its step `step`: counters of which some stand still, and gauges.
fn exposition(step: usize) -> (String, u64) {
    let (mut out, mut samples) = (String::new(), 0);
    let mut family = |name: &str, kind: &str, labels: &[String], moves: usize| {
        // Writing into a String cannot fail.
        let _ = write!(out, "# HELP {name} What {name} counts.\n# TYPE {name} {kind}\n");
        for (at, labels) in labels.iter().enumerate() {
            let moved = if at % moves == 0 { step } else { 0 };
            let value = (at + 1) as f64 * 1037.25 + moved as f64 * (at + 3) as f64 * 0.37;
            let _ = writeln!(out, "{name}{labels} {value}");
            samples += 1;
        }
    };
    let each = |label: &str, values: &[&str]| -> Vec<String> {
        values.iter().map(|value| format!("{{{label}=\"{value}\"}}")).collect()
    };
    let modes = ["idle", "iowait", "irq", "nice", "softirq", "steal", "system", "user"];
    let cpus: Vec<String> = (0..8)
        .flat_map(|cpu| modes.iter().map(move |mode| format!("{{cpu=\"{cpu}\",mode=\"{mode}\"}}")))
        .collect();
    family("node_cpu_seconds_total", "counter", &cpus, 2);
    for name in ["bytes", "packets", "errs", "drop", "fifo", "frame", "compressed", "multicast"] {
        for way in ["receive", "transmit"] {
            let devices = each("device", &["lo", "eth0", "eth1", "docker0", "wg0"]);
            family(
                &format!("node_network_{way}_{name}_total"),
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
        family(&format!("node_disk_{name}_total"), "counter", &each("device", &["sda", "sdb", "nvme0n1"]), 1);
    }
    let mounts: Vec<String> = ["/", "/boot", "/var", "/home", "/srv"]
        .iter()
        .map(|mount| format!("{{device=\"/dev/sda1\",fstype=\"ext4\",mountpoint=\"{mount}\"}}"))
        .collect();
    for name in ["avail_bytes", "size_bytes", "free_bytes", "files", "files_free", "readonly"] {
        family(&format!("node_filesystem_{name}"), "gauge", &mounts, 3);
    }
    for number in 0..150 {
        family(&format!("node_memory_figure_{number}_bytes"), "gauge", &[String::new()], 1 + number % 2);
    }
    (out, samples)
}

/// What targets answer: plain and packed.
struct Bodies {
    plain: Vec<String>,
    packed: Vec<Vec<u8>>,
    samples: u64,
    scrapes: AtomicU64,
    /// Requests of agents.
    taken: AtomicU64,
}

impl Bodies {
    fn new() -> Result<Self> {
        let (mut plain, mut packed, mut samples) = (Vec::new(), Vec::new(), 0);
        for step in 0..VARIANTS {
            let (text, count) = exposition(step);
            let mut packer = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
            packer.write_all(text.as_bytes())?;
            packed.push(packer.finish()?);
            plain.push(text);
            samples = count;
        }
        Ok(Self { plain, packed, samples, scrapes: AtomicU64::new(0), taken: AtomicU64::new(0) })
    }
}

/// Answers one scraper, or agent, until it hangs up.
async fn answer(stream: TcpStream, bodies: Arc<Bodies>) -> Result<()> {
    let mut stream = BufReader::new(stream);
    let mut line = String::new();
    let mut step = 0;
    while stream.read_line(&mut line).await? > 0 {
        let posts = line.starts_with("POST");
        let (mut gzip, mut length) = (false, 0);
        loop {
            line.clear();
            stream.read_line(&mut line).await?;
            let Some((name, value)) = line.trim().split_once(':') else { break };
            match name.to_ascii_lowercase().as_str() {
                "accept-encoding" => gzip = value.contains("gzip"),
                "content-length" => length = value.trim().parse()?,
                _ => {}
            }
        }
        if posts {
            tokio::io::copy(&mut (&mut stream).take(length), &mut tokio::io::sink()).await?;
            bodies.taken.fetch_add(1, Ordering::Relaxed);
            stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await?;
        } else {
            bodies.scrapes.fetch_add(1, Ordering::Relaxed);
            let (coding, body) = match gzip {
                true => ("Content-Encoding: gzip\r\n", bodies.packed[step % VARIANTS].as_slice()),
                false => ("", bodies.plain[step % VARIANTS].as_bytes()),
            };
            step += 1;
            let head = format!(
                "HTTP/1.1 200 OK\r\nContent-Type: text/plain; version=0.0.4; charset=utf-8\r\n{coding}Content-Length: {}\r\n\r\n",
                body.len()
            );
            stream.write_all(head.as_bytes()).await?;
            stream.write_all(body).await?;
        }
        line.clear();
    }
    Ok(())
}

/// How a server is started on the configuration `config`, and where it is ready.
fn start(kind: &str, program: &str, folder: &Path, config: &str) -> Result<Server> {
    let (data, port) = (folder.join("data").display().to_string(), "127.0.0.1:19195");
    let own: Vec<String> = match kind {
        "VictoriaMetrics" => vec![
            format!("-promscrape.config={config}"),
            format!("-storageDataPath={data}"),
            format!("-httpListenAddr={port}"),
        ],
        "vmagent" => vec![
            format!("-promscrape.config={config}"),
            format!("-remoteWrite.tmpDataPath={data}"),
            "-remoteWrite.url=http://127.0.0.2:19196/write".to_owned(),
            format!("-httpListenAddr={port}"),
        ],
        _ => {
            let more: &[&str] = match kind {
                "Isobar" => &["--cluster.listen-address=127.0.0.1:0", "--storage.tsdb.path"],
                "Isobar, agent" => &["--agent", "--storage.agent.path"],
                "Prometheus, agent" => &["--enable-feature=agent", "--storage.agent.path"],
                _ => &["--storage.tsdb.path"],
            };
            let flags = more.iter().map(|flag| match flag.ends_with(".path") {
                true => format!("{flag}={data}"),
                false => (*flag).to_owned(),
            });
            let fixed = [
                format!("--config.file={config}"),
                format!("--web.listen-address={port}"),
                "--log.level=warn".to_owned(),
            ];
            flags.chain(fixed).collect()
        }
    };
    let ready = if kind.starts_with('V') || kind.starts_with('v') { "/health" } else { "/-/ready" };
    Server::start(program, &own, port, ready, &folder.join("server.log"))
}

#[allow(
    clippy::disallowed_methods,
    clippy::print_stderr,
    reason = "a measuring program reads the clock and waits"
)]
fn measure(kind: &str, program: &str, (targets, intervals): (usize, u64), bodies: &Bodies) -> Result<Value> {
    let folder = std::env::temp_dir().join(format!("isobar-scrape-{}", std::process::id()));
    std::fs::create_dir_all(&folder)?;
    let mut config = format!("global: {{scrape_interval: {INTERVAL}s}}\n");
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
    let file = folder.join("scrape.yml");
    std::fs::write(&file, config)?;
    let server = start(kind, program, &folder, &file.display().to_string())?;
    std::thread::sleep(Duration::from_secs(WARM * INTERVAL));
    let (begun, cpu, scrapes, taken) = (
        Instant::now(),
        server.cpu_seconds()?,
        bodies.scrapes.load(Ordering::Relaxed),
        bodies.taken.load(Ordering::Relaxed),
    );
    std::thread::sleep(Duration::from_secs(intervals * INTERVAL));
    let (seconds, cpu) = (begun.elapsed().as_secs_f64(), server.cpu_seconds()? - cpu);
    let scrapes = bodies.scrapes.load(Ordering::Relaxed) - scrapes;
    let wanted = targets as u64 * intervals;
    ensure!(
        scrapes * 10 >= wanted * 9,
        "{kind}: {scrapes} of {wanted} scrapes; its output is in {}",
        folder.display()
    );
    let sends = targets == 0 || !kind.contains("agent") || bodies.taken.load(Ordering::Relaxed) > taken;
    ensure!(sends, "{kind} sends nothing; its output is in {}", folder.display());
    let millions = (scrapes * bodies.samples) as f64 / 1e6;
    eprintln!("{kind}: {cpu:.2} s of CPU for {millions:.2} million samples");
    let outcome = json!({
        "server": kind, "scrapes": scrapes, "cores": cpu / seconds, "per_million": cpu / millions, "rss": server.memory("VmRSS")?,
    });
    server.stop()?;
    std::fs::remove_dir_all(&folder)?;
    Ok(outcome)
}

#[allow(clippy::print_stdout, reason = "the report goes to standard output")]
fn main() -> Result<()> {
    let (mut programs, mut targets, mut intervals) = (Vec::new(), 1000, 4);
    let options = Options::read(1, "benchmark-scrape.json", |flag, value| {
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
        programs.extend(kinds.iter().map(|kind| (*kind, value.to_owned())));
        true
    })?;
    ensure!(!programs.is_empty(), "name at least one server, for example --isobar target/release/isobar");
    let bodies = Arc::new(Bodies::new()?);
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let answered = Arc::clone(&bodies);
    // No address that a node takes for its own: each node of a cluster would scrape it.
    let listener = runtime.block_on(TcpListener::bind("127.0.0.2:19196")).context("the targets' port")?;
    runtime.spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            // A scraper that goes away ends it.
            drop(tokio::spawn(answer(stream, Arc::clone(&answered))));
        }
    });
    let mut results = Vec::new();
    for run in 0..options.runs {
        for (kind, program) in &programs {
            let mut result = measure(kind, program, (targets, intervals), &bodies)?;
            result["run"] = json!(run);
            results.push(result);
        }
    }
    println!(
        "{targets} targets of {} samples every {INTERVAL} s\n\n| | CPU s per million samples | CPU, % of a core | resident memory, MiB |\n|---|---:|---:|---:|",
        bodies.samples
    );
    for (kind, _) in &programs {
        let cell = |key: &str, by: f64| {
            let runs = results.iter().filter(|result| result["server"] == *kind);
            let figures = runs.map(|result| format!("{:.2}", result[key].as_f64().unwrap_or(f64::NAN) * by));
            figures.collect::<Vec<_>>().join(" / ")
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
