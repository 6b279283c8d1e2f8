//! Runs the importer, Prometheus 3 and promtool, and reads samples back.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use benches::http::Client;
use model::histogram::ResetHint;
use model::seam::{Clock as _, SystemClock};
use model::{Histogram, Labels, LabelsBuilder, MatchOp, Matcher, STALE_NAN_BITS, TimeRange};
use serde_json::Value;
use tests::node::{Node, binary, free_address};
use tests::peer::{Helper, of_prometheus3};
use tests::remote_write::{Series, Version, body_v2, send};

pub(crate) const MINUTE: i64 = 60_000;
pub(crate) const HOUR: i64 = 60 * MINUTE;

/// A midnight (UTC) two to three days ago.
pub(crate) fn midnight() -> i64 {
    (SystemClock::new().now_ms() / (24 * HOUR) - 2) * 24 * HOUR
}

/// The path of `prometheus` or `promtool`, unless the test is to be skipped.
pub(crate) fn peer(name: &str) -> Option<String> {
    let found = of_prometheus3(name);
    tests::tier("peers", found.clone().err()).then(|| found.ok()).flatten()
}

/// Polls for a state; the limit only detects a hang.
#[allow(clippy::disallowed_methods, reason = "other processes give no event to wait for")]
pub(crate) fn wait_until(what: &str, mut reached: impl FnMut() -> Result<bool>) -> Result<()> {
    for _ in 0..6_000 {
        if reached().with_context(|| format!("waiting until {what}"))? {
            return Ok(());
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    bail!("timed out waiting until {what}")
}

pub(crate) fn start_node(dir: &Path, config: &str, flags: &[&str]) -> Result<Node> {
    std::fs::create_dir_all(dir)?;
    std::fs::write(dir.join("prometheus.yml"), config)?;
    Node::start(&dir.join("data"), flags)
}

/// The importer, with `dir` as its working directory.
pub(crate) fn importer(dir: &Path, server: &str, args: &[&str]) -> Command {
    let mut command = Command::new(binary());
    command.current_dir(dir).args(["tsdb", "import", "--server", server]).args(args);
    command
}

/// Runs the importer, and checks its exit code and that its output has all `texts`.
pub(crate) fn import(dir: &Path, server: &str, args: &[&str], code: i32, texts: &[&str]) -> Result<String> {
    let output = importer(dir, server, args).output()?;
    let all = String::from_utf8([output.stderr, output.stdout].concat())?;
    ensure!(output.status.code() == Some(code), "{args:?}: {}\n{all}", output.status);
    for text in texts {
        ensure!(all.contains(text), "{args:?}: no {text:?} in:\n{all}");
    }
    Ok(all)
}

pub(crate) struct Prometheus {
    _process: Helper,
    pub(crate) address: String,
    data: PathBuf,
}

impl Prometheus {
    /// Starts it on `dir/data`, and waits until it is ready.
    pub(crate) fn start(binary: &str, dir: &Path, config: &str, flags: &[&str]) -> Result<Self> {
        let (address, data) = (free_address()?, dir.join("data"));
        std::fs::create_dir_all(dir)?;
        std::fs::write(dir.join("prometheus.yml"), config)?;
        let mut command = Command::new(binary);
        command.current_dir(dir).arg(format!("--web.listen-address={address}")).args(flags);
        // The long block duration keeps it from compacting while a test looks at its files.
        command.args([
            "--web.enable-remote-write-receiver",
            "--web.enable-admin-api",
            "--storage.tsdb.min-block-duration=2d",
        ]);
        let mut process = Helper(command.stderr(std::fs::File::create(dir.join("log"))?).spawn()?);
        wait_until("Prometheus is ready", || {
            ensure!(process.0.try_wait()?.is_none(), "{}", std::fs::read_to_string(dir.join("log"))?);
            Ok(Client::new(&address).get("/-/ready").is_ok())
        })?;
        Ok(Self { _process: process, address, data })
    }

    pub(crate) fn admin(&self, path: &str) -> Result<Value> {
        let (status, body) =
            Client::new(&self.address).request("POST", &format!("/api/v1/admin/tsdb/{path}"), &[], &[])?;
        ensure!(status < 300, "{path}: {status} {}", String::from_utf8_lossy(&body));
        Ok(if body.is_empty() { Value::Null } else { serde_json::from_slice(&body)? })
    }

    pub(crate) fn snapshot(&self) -> Result<PathBuf> {
        Ok(self
            .data
            .join("snapshots")
            .join(self.admin("snapshot")?["data"]["name"].as_str().context("a name")?))
    }
}

pub(crate) fn write(address: &str, tenant: Option<&str>, series: &[Series]) -> Result<()> {
    let response = send(&mut Client::new(address), Version::V2, tenant, &body_v2(series))?;
    ensure!(response.status == 204, "{response:?}");
    Ok(())
}

pub(crate) fn subdirectories(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut all = std::fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>()?;
    all.retain(|path| path.is_dir());
    all.sort();
    Ok(all)
}

/// Makes promtool write one block in `dir`, with a sample of `value` at each timestamp for each of `series`, and gives it
/// a section `thanos` unless that is null.
pub(crate) fn block(
    promtool: &str,
    dir: &Path,
    series: &[&str],
    stamps: &[i64],
    value: f64,
    thanos: Value,
) -> Result<PathBuf> {
    let scratch = tempfile::tempdir()?;
    let lines =
        series.iter().flat_map(|name| stamps.iter().map(move |at| format!("{name} {value} {}\n", at / 1000)));
    std::fs::write(scratch.path().join("input"), lines.collect::<String>() + "# EOF\n")?;
    let mut command = Command::new(promtool);
    command.args([
        "tsdb",
        "create-blocks-from",
        "--max-block-duration=10000h",
        "openmetrics",
        "input",
        "out",
    ]);
    ensure!(command.current_dir(scratch.path()).stdout(Stdio::null()).status()?.success());
    let [made] = &subdirectories(&scratch.path().join("out"))?[..] else { bail!("not one block") };
    let block = dir.join(made.file_name().context("a name")?);
    std::fs::create_dir_all(dir)?;
    std::fs::rename(made, &block)?;
    let mut meta: Value = serde_json::from_slice(&std::fs::read(block.join("meta.json"))?)?;
    if !thanos.is_null() {
        meta["thanos"] = thanos;
    }
    std::fs::write(block.join("meta.json"), meta.to_string())?;
    Ok(block)
}

/// The bits of a float, or a whole histogram in remote write's encoding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Bits {
    Float(u64),
    Histogram(Vec<u8>),
}

pub(crate) type Contents = BTreeMap<Labels, BTreeMap<i64, Bits>>;

/// The body of a remote read of everything as samples, which involves no chunk decoder of the importer.
pub(crate) fn read_response(address: &str, tenant: Option<&str>) -> Result<Vec<u8>> {
    let all = [Matcher::new("__name__", MatchOp::Regex, ".+")?];
    let request = formats::remote_read::request(TimeRange::closed(0, 1 << 50), &all)?;
    let headers: Vec<_> = tenant.map(|tenant| ("X-Scope-OrgID", tenant)).into_iter().collect();
    let (status, body) = Client::new(address).request("POST", "/api/v1/read", &headers, &request)?;
    ensure!(status == 200, "{status} {}", String::from_utf8_lossy(&body));
    Ok(body)
}

pub(crate) fn contents(address: &str, tenant: Option<&str>) -> Result<Contents> {
    let batch = formats::remote_read::series(&read_response(address, tenant)?, 0)?.batch;
    let mut all = Contents::new();
    for series in &batch.series {
        let floats = &batch.samples[series.samples.start as usize..series.samples.end as usize];
        let histograms = &batch.histograms[series.histograms.start as usize..series.histograms.end as usize];
        let floats = floats.iter().map(|sample| (sample.timestamp, Bits::Float(sample.value.to_bits())));
        let samples: BTreeMap<_, _> =
            floats.chain(histograms.iter().map(|(at, one)| (*at, histogram_bits(one)))).collect();
        if !samples.is_empty() {
            all.insert(batch.labels(series, &mut LabelsBuilder::new())?, samples);
        }
    }
    Ok(all)
}

/// Each store derives reset hints from where it has cut chunks, so only "gauge" is part of a sample.
fn histogram_bits(histogram: &Histogram) -> Bits {
    if histogram.is_stale() {
        return Bits::Float(STALE_NAN_BITS);
    }
    let reset_hint =
        if histogram.reset_hint == ResetHint::Gauge { ResetHint::Gauge } else { ResetHint::Unknown };
    Bits::Histogram(formats::remote_write::encode::histogram(
        0,
        &Histogram { reset_hint, ..histogram.clone() },
    ))
}

pub(crate) fn count(contents: &Contents) -> usize {
    contents.values().map(BTreeMap::len).sum()
}

/// Fails with the first difference.
pub(crate) fn ensure_equal(expected: &Contents, found: &Contents) -> Result<()> {
    ensure!(expected.keys().eq(found.keys()), "series {:?} instead of {:?}", found.keys(), expected.keys());
    for ((labels, expected), found) in expected.iter().zip(found.values()) {
        let differs = |at: &&i64| expected.get(at) != found.get(at);
        if let Some(at) = expected.keys().chain(found.keys()).find(differs) {
            bail!("{labels:?} at {at}: {:?} instead of {:?}", found.get(at), expected.get(at));
        }
    }
    Ok(())
}
