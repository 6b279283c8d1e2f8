//! F16: a scrape and a request whose samples do not fit into one entry of a shard's log, nor into one message
//! between nodes. They are stored whole, whichever node is queried, and the load of the same shards
//! continues.

use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use anyhow::{Context as _, Result, ensure};
use benches::http::{Client, encoded};
use model::seam::MAX_ENTRY_BYTES;

use super::{resumes, until};
use crate::oracle::write_body;
use crate::scenario::{HEAL, Scenario};

/// Series of each; they are few and their labels long, so that it is the size that counts.
const SERIES: usize = 3_000;
/// Labels with long values, and how long these are.
const LONG: usize = 2;
const VALUE_BYTES: usize = 3_500;
/// Between two scrapes, s.
const INTERVAL: i64 = 2;

/// A text that no other series has, and that no coding makes much shorter.
fn value(series: usize, label: usize) -> String {
    let mut state = (series * LONG + label) as u64 + 1;
    let mut text = String::with_capacity(VALUE_BYTES + 16);
    while text.len() < VALUE_BYTES {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        text.push_str(&format!("{state:016x}"));
    }
    text
}

/// What a node answers to an instant query that gives one number.
pub(super) fn count(s: &Scenario, at: usize, query: &str) -> Result<usize> {
    let mut client = Client::new(&s.cluster.addresses[at]).with_patience(HEAL);
    let body = client.get(&format!("/api/v1/query?query={}", encoded(query)))?;
    let answer: serde_json::Value = serde_json::from_slice(&body)?;
    let value = answer["data"]["result"][0]["value"][1].as_str();
    Ok(value.map_or(Ok(0), str::parse)?)
}

/// A target whose first series ends when it is told to; it counts the scrapes that were answered whole.
struct Target {
    address: String,
    ended: Arc<AtomicBool>,
    scrapes: Arc<AtomicU64>,
    bytes: usize,
}

impl Target {
    fn start() -> Result<Self> {
        let lines = (0..SERIES)
            .map(|n| format!("giant{{n=\"{n}\",a=\"{}\",b=\"{}\"}} {n}\n", value(n, 0), value(n, 1)));
        let lines: Vec<String> = lines.collect();
        let bytes = lines.iter().map(String::len).sum();
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let address = listener.local_addr()?.to_string();
        let (ended, scrapes) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let (ends, counts) = (Arc::clone(&ended), Arc::clone(&scrapes));
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let mut request = [0; 4096];
                let head =
                    "HTTP/1.1 200 OK\r\ncontent-type: text/plain; version=0.0.4\r\nconnection: close\r\n\r\n";
                let body = lines[usize::from(ends.load(Ordering::SeqCst))..].concat();
                // A scraper that hangs up is one that was stopped.
                let read = stream.read(&mut request);
                if read.and_then(|_| stream.write_all(format!("{head}{body}").as_bytes())).is_ok() {
                    counts.fetch_add(1, Ordering::SeqCst);
                }
            }
        });
        Ok(Self { address, ended, scrapes, bytes })
    }
}

/// Node `at` scrapes a giant target until all nodes show all of it, and until what is missing from a later scrape, that alone,
/// has ended; gives how many scrapes there were.
pub(super) fn scrape(s: &mut Scenario, at: usize) -> Result<u64> {
    let target = Target::start()?;
    ensure!(target.bytes > 2 * MAX_ENTRY_BYTES, "{} bytes are no giant scrape", target.bytes);
    let config = format!(
        "scrape_configs:\n  - job_name: giant\n    scrape_interval: {INTERVAL}s\n    scrape_timeout: {INTERVAL}s\n    \
         static_configs:\n      - targets: [\"{}\"]\n",
        target.address
    );
    s.cluster.configure(at, &config)?;
    let nodes = 0..s.cluster.len();
    let all_show = |s: &Scenario, wanted: usize| -> Result<bool> {
        Ok(nodes
            .clone()
            .map(|at| count(s, at, "count(giant)"))
            .collect::<Result<Vec<_>>>()?
            .iter()
            .all(|n| *n == wanted))
    };
    until(s, "every node shows a giant scrape whole", |s| all_show(s, SERIES))?;
    resumes(s)?;
    target.ended.store(true, Ordering::SeqCst);
    until(s, "the series that is missing has ended", |s| all_show(s, SERIES - 1))?;
    check_scrapes_are_complete(s, at)?;
    until(s, "all other series continue", |s| all_show(s, SERIES - 1))?;
    s.cluster.configure(at, "")?;
    resumes(s)?;
    Ok(target.scrapes.load(Ordering::SeqCst))
}

/// Requires that the next successful scrapes store a sample of every remaining series, not a staleness marker.
fn check_scrapes_are_complete(s: &Scenario, at: usize) -> Result<()> {
    let since = s.clock.now_ms() as f64 / 1000.0;
    let mut times: Vec<f64> = Vec::new();
    until(s, "two more scrapes succeed", |s| {
        let up = s.cluster.node(at)?.query("up{job=\"giant\"}[1m]", None)?;
        // A scrape can time out on a busy machine, and the newest one may be partly committed.
        let committed = up[0]["values"].as_array().into_iter().flatten().rev().skip(1);
        let successful = committed.filter(|sample| sample[1] == "1");
        times = successful.filter_map(|sample| sample[0].as_f64()).filter(|time| *time > since).collect();
        Ok(times.len() >= 2)
    })?;

    for time in times {
        let stored = count(s, at, &format!("count(count_over_time(giant[10ms] @ {time}))"))?;
        ensure!(stored == SERIES - 1, "the scrape at {time} stored {stored} of {} series", SERIES - 1);
    }
    Ok(())
}

/// Each node is sent a giant request and acknowledges it; gives how many bytes that were.
pub(super) fn write(s: &mut Scenario) -> Result<u64> {
    let stamp = s.clock.now_ms();
    let mut bytes = 0;
    for at in 0..s.cluster.len() {
        let series = (0..SERIES).map(|n| {
            let labels = vec![
                ("__name__", "heavy".to_owned()),
                ("a", value(n, 0)),
                ("at", format!("{at}-{stamp}")),
                ("b", value(n, 1)),
                ("instance", "heavy".to_owned()),
                ("job", "heavy".to_owned()),
                ("n", n.to_string()),
            ];
            (labels, vec![(stamp, n as f64)])
        });
        let body = write_body(series);
        ensure!(body.len() > 2 * MAX_ENTRY_BYTES, "{} bytes are no giant request", body.len());
        let headers = [("Content-Type", "application/x-protobuf"), ("Content-Encoding", "snappy")];
        let deadline = s.clock.monotonic() + HEAL;
        loop {
            // As senders do: 503 is told to come again, and what was stored by then is there.
            let mut client = Client::new(&s.cluster.addresses[at]).with_patience(HEAL);
            let answer =
                client.exchange("POST", "/api/v1/write", &headers, &body).context("a giant request")?;
            if answer.status < 300 {
                break;
            }
            let text = String::from_utf8_lossy(&answer.body);
            ensure!(answer.status == 503, "a giant request is answered {}: {text}", answer.status);
            ensure!(s.clock.monotonic() < deadline, "a giant request is not stored within {HEAL:?}: {text}");
        }
        bytes += body.len() as u64;
        resumes(s)?;
        let query = format!("count(heavy{{at=\"{at}-{stamp}\"}} @ {})", stamp as f64 / 1000.0);
        for reader in 0..s.cluster.len() {
            let found = count(s, reader, &query)?;
            ensure!(found == SERIES, "I1: node {reader} shows {found} of {SERIES} acknowledged series");
        }
    }
    Ok(bytes)
}
