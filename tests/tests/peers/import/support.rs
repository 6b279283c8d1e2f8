//! Runs the importer, Prometheus 3 and promtool, and reads samples back.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use model::histogram::ResetHint;
use model::seam::{Clock as _, SystemClock};
use model::{Histogram, Labels, LabelsBuilder, MatchOp, Matcher, STALE_NAN_BITS, TimeRange};
use serde_json::Value;
use testkit::http::Client;
use testkit::node::{Node, binary_path, free_loopback_address};
use testkit::{HANG_TIMEOUT, Wait};
use tests::peer::{ChildGuard, prometheus3_binary};
use tests::remote_write::{Series, Version, encode_remote_write_v2, send_write_request};

pub(crate) const MINUTE: i64 = 60_000;
pub(crate) const HOUR: i64 = 60 * MINUTE;

/// Returns a midnight (UTC) two to three days ago, in milliseconds.
pub(crate) fn recent_midnight_ms() -> i64 {
    (SystemClock::new().now_ms() / (24 * HOUR) - 2) * 24 * HOUR
}

/// Returns the path of `prometheus` or `promtool`, or `None` if the test must be skipped.
pub(crate) fn prometheus3_binary_or_skip(name: &str) -> Option<String> {
    let found = prometheus3_binary(name);
    testkit::has_test_prerequisites("peers", found.clone().err())
        .then(|| found.ok())
        .flatten()
}

/// Polls often, so that a test can interrupt an import while it runs.
pub(crate) const WAIT: Wait = Wait::within(HANG_TIMEOUT).every(Duration::from_millis(20));

pub(crate) fn start_node(dir: &Path, config: &str, flags: &[&str]) -> Result<Node> {
    std::fs::create_dir_all(dir)?;
    std::fs::write(dir.join("prometheus.yml"), config)?;
    Node::start(&dir.join("data"), flags)
}

/// Builds the import command, with `dir` as its working directory.
pub(crate) fn import_command(dir: &Path, server: &str, args: &[&str]) -> Command {
    let mut command = Command::new(binary_path());
    command
        .current_dir(dir)
        .args(["tsdb", "import", "--server", server])
        .args(args);
    command
}

/// Runs the importer and checks its exit code and that its output contains all `expected_texts`.
/// Returns the output.
pub(crate) fn run_import(
    dir: &Path,
    server: &str,
    args: &[&str],
    exit_code: i32,
    expected_texts: &[&str],
) -> Result<String> {
    let output = import_command(dir, server, args).output()?;
    let combined_output = String::from_utf8([output.stderr, output.stdout].concat())?;
    ensure!(
        output.status.code() == Some(exit_code),
        "{args:?}: {}\n{combined_output}",
        output.status
    );
    for text in expected_texts {
        ensure!(
            combined_output.contains(text),
            "{args:?}: no {text:?} in:\n{combined_output}"
        );
    }
    Ok(combined_output)
}

pub(crate) struct Prometheus {
    _process: ChildGuard,
    pub(crate) address: String,
    data: PathBuf,
}

impl Prometheus {
    /// Starts Prometheus on `dir/data` and waits until it is ready.
    pub(crate) fn start(binary: &str, dir: &Path, config: &str, flags: &[&str]) -> Result<Self> {
        let address = free_loopback_address()?;
        let data = dir.join("data");
        std::fs::create_dir_all(dir)?;
        std::fs::write(dir.join("prometheus.yml"), config)?;

        let mut command = Command::new(binary);
        command
            .current_dir(dir)
            .arg(format!("--web.listen-address={address}"))
            .args(flags);
        // The long block duration prevents compaction while a test inspects the files.
        command.args([
            "--web.enable-remote-write-receiver",
            "--web.enable-admin-api",
            "--storage.tsdb.min-block-duration=2d",
        ]);

        let mut process = ChildGuard(
            command
                .stderr(std::fs::File::create(dir.join("log"))?)
                .spawn()?,
        );
        WAIT.until_true("Prometheus is ready", || {
            ensure!(
                process.0.try_wait()?.is_none(),
                "{}",
                std::fs::read_to_string(dir.join("log"))?
            );
            Ok(Client::new(&address).get("/-/ready").is_ok())
        })?;
        Ok(Self {
            _process: process,
            address,
            data,
        })
    }

    pub(crate) fn post_admin_request(&self, path: &str) -> Result<Value> {
        let (status, body) = Client::new(&self.address).fetch_status_and_body(
            "POST",
            &format!("/api/v1/admin/tsdb/{path}"),
            &[],
            &[],
        )?;
        ensure!(
            status < 300,
            "{path}: {status} {}",
            String::from_utf8_lossy(&body)
        );
        Ok(if body.is_empty() {
            Value::Null
        } else {
            serde_json::from_slice(&body)?
        })
    }

    pub(crate) fn take_tsdb_snapshot(&self) -> Result<PathBuf> {
        Ok(self.data.join("snapshots").join(
            self.post_admin_request("snapshot")?["data"]["name"]
                .as_str()
                .context("a name")?,
        ))
    }
}

pub(crate) fn remote_write(address: &str, tenant: Option<&str>, series: &[Series]) -> Result<()> {
    let response = send_write_request(
        &mut Client::new(address),
        Version::V2,
        tenant,
        &encode_remote_write_v2(series),
    )?;
    ensure!(response.status == 204, "{response:?}");
    Ok(())
}

pub(crate) fn list_subdirectories(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut paths = std::fs::read_dir(dir)?
        .map(|entry| Ok(entry?.path()))
        .collect::<Result<Vec<_>>>()?;
    paths.retain(|path| path.is_dir());
    paths.sort();
    Ok(paths)
}

/// Runs promtool to write one block in `dir`, with a sample of `value` at each timestamp for each
/// of `series`. Adds a `thanos` section to `meta.json` unless `thanos` is null.
pub(crate) fn create_block_with_promtool(
    promtool: &str,
    dir: &Path,
    series: &[&str],
    timestamps: &[i64],
    value: f64,
    thanos: Value,
) -> Result<PathBuf> {
    let scratch = tempfile::tempdir()?;
    let lines = series.iter().flat_map(|name| {
        timestamps
            .iter()
            .map(move |at| format!("{name} {value} {}\n", at / 1000))
    });
    std::fs::write(
        scratch.path().join("input"),
        lines.collect::<String>() + "# EOF\n",
    )?;

    let mut command = Command::new(promtool);
    command.args([
        "tsdb",
        "create-blocks-from",
        "--max-block-duration=10000h",
        "openmetrics",
        "input",
        "out",
    ]);
    ensure!(
        command
            .current_dir(scratch.path())
            .stdout(Stdio::null())
            .status()?
            .success()
    );

    let [created] = &list_subdirectories(&scratch.path().join("out"))?[..] else {
        bail!("not one block")
    };
    let block = dir.join(created.file_name().context("a name")?);
    std::fs::create_dir_all(dir)?;
    std::fs::rename(created, &block)?;

    let mut meta: Value = serde_json::from_slice(&std::fs::read(block.join("meta.json"))?)?;
    if !thanos.is_null() {
        meta["thanos"] = thanos;
    }
    std::fs::write(block.join("meta.json"), meta.to_string())?;
    Ok(block)
}

/// The bits of a float, or a whole histogram in remote write's encoding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SampleBits {
    Float(u64),
    Histogram(Vec<u8>),
}

pub(crate) type SamplesBySeries = BTreeMap<Labels, BTreeMap<i64, SampleBits>>;

/// Returns the response body of a remote read of all series. It requests samples, so none of the
/// importer's chunk decoders is involved.
pub(crate) fn fetch_remote_read_response(address: &str, tenant: Option<&str>) -> Result<Vec<u8>> {
    let match_all = [Matcher::new("__name__", MatchOp::Regex, ".+")?];
    let request = formats::remote_read::encode_remote_read_request(
        TimeRange::from_inclusive_bounds(0, 1 << 50),
        &match_all,
    )?;
    let headers: Vec<_> = tenant
        .map(|tenant| ("X-Scope-OrgID", tenant))
        .into_iter()
        .collect();
    let (status, body) =
        Client::new(address).fetch_status_and_body("POST", "/api/v1/read", &headers, &request)?;
    ensure!(status == 200, "{status} {}", String::from_utf8_lossy(&body));
    Ok(body)
}

pub(crate) fn read_all_samples(address: &str, tenant: Option<&str>) -> Result<SamplesBySeries> {
    let batch = formats::remote_read::decode_remote_read_response(
        &fetch_remote_read_response(address, tenant)?,
        0,
    )?
    .batch;
    let mut contents = SamplesBySeries::new();
    for series in &batch.series {
        let floats = &batch.samples[series.samples.start as usize..series.samples.end as usize];
        let histograms =
            &batch.histograms[series.histograms.start as usize..series.histograms.end as usize];
        let floats = floats
            .iter()
            .map(|sample| (sample.timestamp, SampleBits::Float(sample.value.to_bits())));
        let samples: BTreeMap<_, _> = floats
            .chain(histograms.iter().map(|(timestamp, histogram)| {
                (*timestamp, encode_histogram_for_comparison(histogram))
            }))
            .collect();
        if !samples.is_empty() {
            contents.insert(
                batch.series_labels(series, &mut LabelsBuilder::new())?,
                samples,
            );
        }
    }
    Ok(contents)
}

/// Encodes a histogram for comparison. Only the gauge reset hint is kept, because each store
/// derives the other hints from its own chunk boundaries.
fn encode_histogram_for_comparison(histogram: &Histogram) -> SampleBits {
    if histogram.is_stale() {
        return SampleBits::Float(STALE_NAN_BITS);
    }
    let reset_hint = if histogram.reset_hint == ResetHint::Gauge {
        ResetHint::Gauge
    } else {
        ResetHint::Unknown
    };
    SampleBits::Histogram(formats::remote_write::encode::encode_histogram(
        0,
        &Histogram {
            reset_hint,
            ..histogram.clone()
        },
    ))
}

pub(crate) fn count_samples(contents: &SamplesBySeries) -> usize {
    contents.values().map(BTreeMap::len).sum()
}

/// Fails with the first difference between `expected` and `found`.
pub(crate) fn ensure_same_samples(
    expected: &SamplesBySeries,
    found: &SamplesBySeries,
) -> Result<()> {
    ensure!(
        expected.keys().eq(found.keys()),
        "series {:?} instead of {:?}",
        found.keys(),
        expected.keys()
    );
    for ((labels, expected), found) in expected.iter().zip(found.values()) {
        let differs = |timestamp: &&i64| expected.get(timestamp) != found.get(timestamp);
        if let Some(timestamp) = expected.keys().chain(found.keys()).find(differs) {
            bail!(
                "{labels:?} at {timestamp}: {:?} instead of {:?}",
                found.get(timestamp),
                expected.get(timestamp)
            );
        }
    }
    Ok(())
}
