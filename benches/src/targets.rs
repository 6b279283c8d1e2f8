//! Mock scrape targets that respond like node exporters, with gzip on request. They also accept and
//! discard remote write requests.

use std::fmt::Write as _;
use std::io::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context as _, Result};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};

/// An address that nodes do not treat as local, because every node of a cluster would scrape a
/// local target.
pub const ADDRESS: &str = "127.0.0.2:19196";
/// The number of distinct response bodies that a target cycles through.
const BODY_VARIANTS: usize = 8;
/// The number of targets with values of their own. It is more than fit into one remote write
/// request, which would otherwise compress unrealistically well.
const DISTINCT_TARGETS: usize = 64;

/// Generates a node-exporter-like exposition of `target` for `step`, with gauges and counters of which only
/// some change. Returns the text and its number of samples.
fn generate_node_exporter_exposition(target: usize, step: usize) -> (String, u64) {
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
            // As in node_exporter, many values are the same on all machines.
            let own = if samples % 2 == 0 {
                target as u64 * samples * 7919
            } else {
                0
            };
            let value =
                own as f64 + (i + 1) as f64 * 1037.25 + progress as f64 * (i + 3) as f64 * 0.37;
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
#[derive(Debug)]
pub struct MockTargets {
    plain: Vec<String>,
    gzipped: Vec<Vec<u8>>,
    /// The number of samples in each response.
    pub samples: u64,
    /// The number of scrapes served.
    pub scrapes: AtomicU64,
    /// The number of remote write requests received from agents.
    pub remote_writes: AtomicU64,
    /// The bytes in the bodies of those requests.
    pub remote_write_bytes: AtomicU64,
}

impl MockTargets {
    /// Serves the targets at [`ADDRESS`] on a thread of their own, until the process exits.
    pub fn start() -> Result<Arc<Self>> {
        let mock = Arc::new(Self::new()?);
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let listener = runtime
            .block_on(TcpListener::bind(ADDRESS))
            .context("the targets' port")?;

        let served = Arc::clone(&mock);
        let accept = async move {
            while let Ok((stream, _)) = listener.accept().await {
                // Detach the connection's task, which ends when the scraper disconnects.
                drop(tokio::spawn(serve_mock_scrapes_and_remote_writes(
                    stream,
                    Arc::clone(&served),
                )));
            }
        };
        std::thread::spawn(move || runtime.block_on(accept));
        Ok(mock)
    }

    fn new() -> Result<Self> {
        let mut plain = Vec::new();
        let mut gzipped = Vec::new();
        let mut samples = 0;
        for body in 0..DISTINCT_TARGETS * BODY_VARIANTS {
            let (text, count) =
                generate_node_exporter_exposition(body / BODY_VARIANTS, body % BODY_VARIANTS);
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
            remote_write_bytes: AtomicU64::new(0),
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
        let path = line.split([' ', '/']).nth(2);
        let target = path.and_then(|path| path.parse().ok()).unwrap_or(0) % DISTINCT_TARGETS;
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
            mock.remote_write_bytes.fetch_add(length, Ordering::Relaxed);
            // It offers zstd, as Isobar does.
            let response = b"HTTP/1.1 204 No Content\r\nAccept-Encoding: snappy, zstd\r\n\r\n";
            stream.write_all(response).await?;
        } else {
            mock.scrapes.fetch_add(1, Ordering::Relaxed);
            let variant = target * BODY_VARIANTS + step % BODY_VARIANTS;
            let (encoding_header, body) = match accepts_gzip {
                true => (
                    "Content-Encoding: gzip\r\n",
                    mock.gzipped[variant].as_slice(),
                ),
                false => ("", mock.plain[variant].as_bytes()),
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

/// Returns a Prometheus configuration that scrapes `targets` of the mock targets.
pub fn scrape_config(targets: usize, interval_s: u64) -> Result<String> {
    let mut config = format!("global: {{scrape_interval: {interval_s}s}}\n");
    config += "scrape_configs:\n- job_name: node\n  static_configs:\n";
    for target in 0..targets {
        writeln!(
            config,
            "  - {{targets: ['{ADDRESS}'], labels: {{instance: 'host-{target}', __metrics_path__: /{target}}}}}"
        )?;
    }
    Ok(config)
}
