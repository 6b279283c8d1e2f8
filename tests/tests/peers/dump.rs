//! Tests `isobar tsdb dump`: promtool turns its output into blocks with the same samples, and
//! samples that OpenMetrics cannot represent are reported.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use model::{Histogram, Labels, stale_nan};
use testkit::node::{Node, binary_path};
use tests::peer::prometheus3_binary;
use tests::remote_write::{Series, Version, encode_remote_write_v2, send_write_request};

const HOUR_MS: i64 = 3_600_000;
/// Midnight on 2025-01-01, in Unix ms.
const START: i64 = 1_735_689_600_000;
/// The NaN bit pattern that Go uses, and that every exposition format yields.
const NAN: f64 = f64::from_bits(0x7ff8_0000_0000_0001);

fn start_node(dir: &Path, flags: &[&str]) -> Result<Node> {
    let config = dir.join("prometheus.yml");
    std::fs::write(&config, "global: {external_labels: {site: external}}")?;
    let config = format!("--config.file={}", config.display());
    Node::start(
        &dir.join("data"),
        &[&[&config, "--storage.tsdb.retention.time=0s"], flags].concat(),
    )
}

fn remote_write_series_to_node(node: &Node, tenant: Option<&str>, series: &[Series]) -> Result<()> {
    let response = send_write_request(
        &mut node.client(),
        Version::V2,
        tenant,
        &encode_remote_write_v2(series),
    )?;
    ensure!(response.status == 204, "{response:?}");
    Ok(())
}

/// Runs `isobar tsdb dump` and returns the exit code, standard output and standard error.
fn run_dump(node: &Node, flags: &[&str]) -> Result<(Option<i32>, String, String)> {
    let output = Command::new(binary_path())
        .args(["tsdb", "dump", "--server", &node.address])
        .args(flags)
        .output()?;
    Ok((
        output.status.code(),
        String::from_utf8(output.stdout)?,
        String::from_utf8(output.stderr)?,
    ))
}

/// Creates blocks from `text` with promtool and returns their samples.
fn round_trip_through_promtool(
    promtool: &str,
    dir: &Path,
    text: &str,
) -> Result<BTreeMap<Labels, Vec<(i64, u64)>>> {
    std::fs::write(dir.join("dump.om"), text)?;
    let run = |args: &str| -> Result<String> {
        let output = Command::new(promtool)
            .args(args.split(' '))
            .current_dir(dir)
            .output()?;
        ensure!(
            output.status.success(),
            "{args}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(String::from_utf8(output.stdout)?)
    };

    run("tsdb create-blocks-from openmetrics --max-block-duration=24h dump.om blocks")?;
    std::fs::create_dir_all(dir.join("blocks/wal"))?;

    let mut found: BTreeMap<Labels, Vec<(i64, u64)>> = BTreeMap::new();
    for line in run("tsdb dump blocks")?.lines() {
        let mut words = line.rsplitn(3, ' ');
        let mut word = || words.next().with_context(|| line.to_owned());
        let timestamp = word()?.parse()?;
        let value = word()?.parse::<f64>()?;
        let labels = promql::parse_metric(word()?, &promql::ParseOptions::default());
        let labels = labels.map_err(|error| anyhow::anyhow!("{line}: {error}"))?;
        found.entry(labels).or_default().push((
            timestamp,
            if value.is_nan() { NAN } else { value }.to_bits(),
        ));
    }
    Ok(found)
}

#[test]
fn dump_round_trips_through_promtool_and_reports_omitted_samples() -> Result<()> {
    let promtool = prometheus3_binary("promtool");
    if !testkit::has_test_prerequisites("peers", promtool.clone().err()) {
        return Ok(());
    }

    let dir = tempfile::tempdir()?;
    // The sample limit is so low that the dump has to shrink its time windows.
    let node = start_node(dir.path(), &["--storage.remote.read-sample-limit=500"])?;

    let named = |name| Series::from_labels(&[("__name__", name)]);
    let values = [
        0.0,
        -0.0,
        0.1,
        -1e300,
        5e-324,
        f64::MAX,
        f64::INFINITY,
        f64::NEG_INFINITY,
        NAN,
        9_007_199_254_740_993.0,
    ];
    let mut preserved = vec![
        (0..)
            .zip(values)
            .fold(named("values"), |series, (at, value)| {
                series.with_float(START + at, value)
            }),
        // promtool truncates some of these timestamps unless they are written with an extra digit.
        (1000..1100).fold(named("early"), |series, at| series.with_float(at, 1.0)),
        Series::from_labels(&[
            ("__name__", "with.dot"),
            ("é \"x\"", "a\\n\n\"b\" \0 }"),
            ("site", "own"),
        ])
        .with_float(START, 1.0),
        Series::from_labels(&[("__name__", "x_bucket"), ("le", "1")]).with_float(START, 2.0),
        named("x_created").with_float(START, 3.0),
    ];
    for instance in ["a", "b", "c"] {
        let series = Series::from_labels(&[("__name__", "long_total"), ("instance", instance)]);
        preserved.push((0..3000).fold(series, |series, k| {
            series.with_float(START + k * 60_007, k as f64 / 3.0)
        }));
    }
    remote_write_series_to_node(&node, None, &preserved)?;

    let histogram = Histogram {
        count: 1.0,
        zero_count: 1.0,
        ..Histogram::default()
    };
    let lossy = [
        named("ended")
            .with_float(START, 1.0)
            .with_float(START + 99 * HOUR_MS, stale_nan()),
        named("native")
            .with_histogram(START, histogram.clone())
            .with_histogram(START + 1, histogram),
        named("native").with_histogram(
            START + 2,
            Histogram {
                sum: stale_nan(),
                ..Histogram::default()
            },
        ),
        named("ancient").with_float(-1, 1.0),
        named("payload").with_float(START, f64::from_bits(0x7ff8_0000_0000_0abc)),
    ];
    remote_write_series_to_node(&node, None, &lossy)?;
    preserved.extend([
        named("ended").with_float(START, 1.0),
        named("payload").with_float(START, NAN),
    ]);

    let (code, text, report) = run_dump(&node, &[])?;
    ensure!(code == Some(0), "{report}");
    for expected in [
        "wrote 9115 samples",
        "staleness markers, which OpenMetrics cannot carry: 2 (ended, native)",
        "native histogram samples, which OpenMetrics cannot carry: 2 (native)",
        "before 1970, which promtool would drop: 1 (ancient)",
        "without their payload bits: 1 (payload)",
    ] {
        ensure!(report.contains(expected), "{expected}: {report}");
    }

    let found =
        round_trip_through_promtool(&promtool.map_err(anyhow::Error::msg)?, dir.path(), &text)?;
    ensure!(found.len() == preserved.len(), "{:?}", found.keys());
    for series in &preserved {
        let expected: Vec<(i64, u64)> = series
            .samples
            .iter()
            .map(|(at, value, _)| (*at, value.to_bits()))
            .collect();
        ensure!(
            found.get(&series.labels) == Some(&expected),
            "{:?}: {:x?}",
            series.labels,
            found.get(&series.labels)
        );
    }
    Ok(())
}

#[test]
fn dumps_filter_by_selector_time_and_tenant_and_a_failed_dump_has_no_eof() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let node = start_node(
        dir.path(),
        &["--tenancy.enabled", "--storage.remote.read-sample-limit=2"],
    )?;
    let series = |name, job| {
        (1..=4).fold(
            Series::from_labels(&[("__name__", name), ("job", job)]),
            |series, k| series.with_float(START + k * 1000, k as f64),
        )
    };
    remote_write_series_to_node(
        &node,
        Some("red"),
        &[series("a", "x"), series("b", "x"), series("b", "y")],
    )?;
    remote_write_series_to_node(
        &node,
        Some("blue"),
        &[series("a", "x"), series("a", "y"), series("a", "z")],
    )?;
    let client = dir.path().join("client.yml");
    std::fs::write(&client, "http_headers: {X-Scope-OrgID: {values: [red]}}")?;
    let by_file = format!("--http.config.file={}", client.display());

    for tenant in ["--header=X-Scope-OrgID=red", &by_file] {
        let flags = [
            tenant,
            "--match=a",
            "--match={job=\"x\"}",
            "--start=2025-01-01T00:00:02Z",
            "--end=1735689603",
        ];
        let (code, text, report) = run_dump(&node, &flags)?;
        let expected = "a{job=\"x\"} 2 1735689602.000\na{job=\"x\"} 3 1735689603.000\n\
                      b{job=\"x\"} 2 1735689602.000\nb{job=\"x\"} 3 1735689603.000\n# EOF\n";
        ensure!(
            code == Some(0) && text == expected && !report.contains("omitted"),
            "{text}{report}"
        );
    }

    let (code, text, report) = run_dump(&node, &["--header=X-Scope-OrgID=green"])?;
    ensure!(
        code == Some(0) && text == "# EOF\n" && report.contains("wrote 0 samples"),
        "{text}{report}"
    );
    let (code, text, report) = run_dump(&node, &["--header=X-Scope-OrgID=blue"])?;
    ensure!(
        code == Some(1) && !text.contains("# EOF") && report.contains("--match"),
        "{text}{report}"
    );
    for invalid_flags in [
        &["--match={"][..],
        &["--match={a=\"\"}"],
        &["--start=2", "--end=1"],
        &["--end=soon"],
    ] {
        ensure!(
            run_dump(&node, invalid_flags)?.0 == Some(2),
            "{invalid_flags:?}"
        );
    }
    Ok(())
}
