//! Series that multiply or grow on a node with a cgroup memory limit and default flags.

use std::fmt::Write as _;
use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use model::Histogram;
use model::histogram::Span;
use model::seam::{Clock as _, SystemClock};
use testkit::has_test_prerequisites;
use testkit::node::Node;
use tests::limits::{Cgroup, missing_cgroup_prerequisite};
use tests::remote_write::{Series, encode_remote_write_v1};

const MIB: u64 = 1 << 20;
const BATCH: usize = 2000;
const INTERVAL_MS: i64 = 15_000;

/// A node in a cgroup, whose samples begin half an hour ago.
struct Limited {
    node: Node,
    cgroup: Cgroup,
    start_ms: i64,
}

impl Limited {
    fn start(dir: &Path, memory: u64, flags: &[&str]) -> Result<Self> {
        let cgroup = Cgroup::with_memory_limit(memory)?;
        let node = Node::builder(&dir.join("data")).flags(flags);
        Ok(Self {
            node: node.launch(&cgroup.launch_options()).start()?,
            cgroup,
            start_ms: SystemClock::new().now_ms() - 1_800_000,
        })
    }

    fn send(&self, series: &[Series]) -> Result<(u16, String)> {
        let body = snap::raw::Encoder::new().compress_vec(&encode_remote_write_v1(series))?;
        let response =
            (self.node.client()).fetch_status_and_body("POST", "/api/v1/write", &[], &body);
        ensure!(self.cgroup.oom_kills()? == 0, "the node was killed");
        let (status, text) = response?;
        Ok((status, String::from_utf8(text)?))
    }

    /// Sends `series` until the response is no 503, or one that `is_final` accepts.
    fn retry(&self, series: &[Series], is_final: fn(&str) -> bool) -> Result<(u16, String)> {
        let attempt = || match self.send(series) {
            Ok((503, text)) if !is_final(&text) => Err(anyhow::anyhow!(text)),
            outcome => Ok(outcome),
        };
        testkit::eventually("the write is not deferred", attempt)?
    }

    /// Retries as a sender does, and returns the final response.
    fn write(&self, series: &[Series]) -> Result<(u16, String)> {
        self.retry(series, |_| false)
    }

    /// The same, but a lack of memory is final. A busy machine causes other retryable errors.
    fn write_or_lack_memory(&self, series: &[Series]) -> Result<(u16, String)> {
        self.retry(series, |text| text.contains("memory"))
    }

    /// Writes one batch after the other until series are rejected. Returns how many were accepted.
    fn fill(&self, batch: impl Fn(usize) -> Vec<Series>) -> Result<usize> {
        for number in 0..1000 {
            let (status, text) = self.write(&batch(number))?;
            if status != 204 {
                ensure!(
                    status == 400 && text.contains("will need all of its --ingest.memory-limit"),
                    "{status} {text}"
                );
                return Ok(number);
            }
        }
        anyhow::bail!("no series was rejected")
    }

    fn metric(&self, name: &str) -> Result<f64> {
        let (_, text) = self.node.http_get("/metrics")?;
        let value = text
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        Ok(value.with_context(|| format!("no {name}"))?.parse()?)
    }

    fn floats(&self, batch: usize, rounds: std::ops::Range<i64>) -> Vec<Series> {
        Vec::from_iter(pod_series(batch).map(|series| {
            (rounds.clone()).fold(series, |it, round| {
                it.with_float(self.start_ms + round * INTERVAL_MS, round as f64)
            })
        }))
    }

    fn histograms(&self, batch: usize, round: i64, buckets: u32) -> Vec<Series> {
        // Buckets that change irregularly compress badly.
        let counts = Vec::from_iter(
            (0..i64::from(buckets))
                .map(|it| (round * 100_000 + (it * round * 7919) % 99_991) as f64),
        );
        let histogram = Histogram {
            count: counts.iter().sum(),
            schema: 5,
            positive_spans: vec![Span {
                offset: 0,
                length: buckets,
            }],
            positive_buckets: counts,
            ..Histogram::default()
        };
        let time = self.start_ms + round * INTERVAL_MS;
        Vec::from_iter(pod_series(batch).map(|it| it.with_histogram(time, histogram.clone())))
    }
}

/// Returns the series of 40 pods, with labels as long as on Kubernetes.
fn pod_series(batch: usize) -> impl Iterator<Item = Series> {
    let common = "a".repeat(260);
    (batch * BATCH..(batch + 1) * BATCH).map(move |id| {
        Series::from_labels(&[
            ("__name__", &format!("http_server_metric_{}_total", id % 10)),
            ("instance", &format!("pod-{}", id / 50)),
            ("customer", &format!("{id:014}")),
            ("common", &common),
        ])
    })
}

#[test]
fn admitted_floats_keep_receiving_samples() -> Result<()> {
    if !has_test_prerequisites("root", missing_cgroup_prerequisite()) {
        return Ok(());
    }
    let dir = tempfile::tempdir()?;
    let limited = Limited::start(dir.path(), 512 * MIB, &[])?;
    let batches = limited.fill(|batch| limited.floats(batch, 0..1))?;
    ensure!(batches * BATCH >= 200_000, "only {batches} batches");
    for first in (1..41).step_by(8) {
        for batch in 0..batches {
            let (status, text) =
                limited.write_or_lack_memory(&limited.floats(batch, first..first + 8))?;
            ensure!(status == 204, "{status} {text}");
        }
    }

    // Series count twice while they are being measured, so the first rejection can leave some room.
    testkit::eventually("the node is full", || {
        for batch in batches..batches + 4 {
            limited.write(&limited.floats(batch, 41..42))?;
        }
        ensure!(limited.metric("isobar_ingest_memory_limit_exceeded")? == 1.0);
        Ok(())
    })
}

#[test]
fn histograms_that_grow_are_deferred_and_floats_continue() -> Result<()> {
    if !has_test_prerequisites("root", missing_cgroup_prerequisite()) {
        return Ok(());
    }
    let dir = tempfile::tempdir()?;
    let limited = Limited::start(dir.path(), 512 * MIB, &[])?;
    ensure!(limited.write(&limited.floats(1000, 0..1))?.0 == 204);
    let batches = limited.fill(|batch| limited.histograms(batch, 0, 1))?;

    let mut growing = (1..32).flat_map(|round| (0..batches).map(move |batch| (round, batch)));
    let refusal = loop {
        let (round, batch) = growing.next().context("no write was deferred")?;
        let (status, text) = limited.write_or_lack_memory(&limited.histograms(
            batch,
            round,
            1 + 2 * round as u32,
        ))?;
        if status != 204 {
            break format!("{status} {text}");
        }
    };
    ensure!(
        refusal.starts_with("503") && refusal.contains("cannot gain buckets"),
        "{refusal}"
    );
    ensure!(limited.metric("isobar_ingest_memory_deferred_writes_total")? > 0.0);
    ensure!(
        limited
            .write_or_lack_memory(&limited.histograms(batches - 1, 40, 1))?
            .0
            == 204
    );
    ensure!(limited.write(&limited.floats(1000, 1..2))?.0 == 204);
    Ok(())
}

#[test]
fn a_node_with_too_many_series_starts_and_pauses_writes_to_free_memory() -> Result<()> {
    if !has_test_prerequisites("root", missing_cgroup_prerequisite()) {
        return Ok(());
    }
    const BATCHES: usize = 250;
    let dir = tempfile::tempdir()?;
    let large = Limited::start(dir.path(), 2048 * MIB, &[])?;
    for batch in 0..BATCHES {
        ensure!(large.write(&large.floats(batch, 0..1))?.0 == 204);
    }
    let start_ms = large.start_ms;
    large.node.kill()?;

    let mut small = Limited::start(dir.path(), 384 * MIB, &[])?;
    small.start_ms = start_ms;
    for first in [1, 16] {
        for batch in 0..BATCHES {
            let (status, text) = small.write(&small.floats(batch, first..first + 15))?;
            ensure!(status == 204, "{status} {text}");
        }
    }
    small
        .node
        .wait_for_log("so writes pause until it has freed some")?;
    ensure!(small.write(&small.floats(BATCHES, 0..1))?.0 == 400);
    let end = (start_ms + 31 * INTERVAL_MS) as f64 / 1000.0;
    let samples = small.node.query_value(
        "sum(count_over_time(http_server_metric_0_total{instance='pod-7'}[1h]))",
        Some(end),
    )?;
    ensure!(samples == Some(5.0 * 31.0), "{samples:?}");
    Ok(())
}

#[test]
fn scraped_series_are_limited_and_their_targets_stay_up() -> Result<()> {
    if !has_test_prerequisites("root", missing_cgroup_prerequisite()) {
        return Ok(());
    }
    const TARGETS: usize = 100;
    let mut body = String::new();
    for id in 0..10_000 {
        writeln!(body, "http_requests_total{{customer=\"{id:060}\"}} 1")?;
    }
    let response = format!(
        "HTTP/1.1 200 OK\r\nContent-Type: text/plain; version=0.0.4\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            // A failed scrape shows in `up`.
            let _ = (
                stream.read(&mut [0; 4096]),
                stream.write_all(response.as_bytes()),
            );
        }
    });

    let common = "a".repeat(200);
    let targets = (0..TARGETS).map(|id| serde_json::json!({"targets": [address], "labels": {"instance": id.to_string(), "common": common}}));
    let job = serde_json::json!({"job_name": "pods", "scrape_interval": "10s", "static_configs": Vec::from_iter(targets)});
    let dir = tempfile::tempdir()?;
    let config = dir.path().join("prometheus.yml");
    std::fs::write(
        &config,
        serde_json::json!({"scrape_configs": [job]}).to_string(),
    )?;
    let mut limited = Limited::start(
        dir.path(),
        512 * MIB,
        &[&format!("--config.file={}", config.display())],
    )?;

    limited
        .node
        .wait_for_log("that this node has for scraping")?;
    (limited.node).wait_for_some_within(
        Duration::from_secs(300),
        "every target is up in four scrapes",
        |node| {
            ensure!(limited.cgroup.oom_kills()? == 0, "the node was killed");
            let up = node.query_value("count(sum_over_time(up{job='pods'}[10m]) >= 4)", None)?;
            Ok((up == Some(TARGETS as f64)).then_some(()))
        },
    )?;
    ensure!(limited.metric("isobar_storage_series")? > 100_000.0);
    Ok(())
}
