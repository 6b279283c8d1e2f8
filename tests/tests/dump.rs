//! `isobar tsdb dump`: promtool turns its output into blocks with the same samples, and the rest is reported.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use model::{Histogram, Labels, stale_nan};
use tests::node::{Node, binary};
use tests::peer::of_prometheus3;
use tests::remote_write::{Series, Version, body_v2, send};

const HOUR: i64 = 3_600_000;
/// 2025-01-01.
const START: i64 = 1_735_689_600_000;
/// The NaN of Go and of every exposition.
const NAN: f64 = f64::from_bits(0x7ff8_0000_0000_0001);

fn start(dir: &Path, flags: &[&str]) -> Result<Node> {
    let config = dir.join("prometheus.yml");
    std::fs::write(&config, "global: {external_labels: {site: external}}")?;
    let config = format!("--config.file={}", config.display());
    Node::start(&dir.join("data"), &[&[&config, "--storage.tsdb.retention.time=0s"], flags].concat())
}

fn write(node: &Node, tenant: Option<&str>, series: &[Series]) -> Result<()> {
    let response = send(&mut node.client(), Version::V2, tenant, &body_v2(series))?;
    ensure!(response.status == 204, "{response:?}");
    Ok(())
}

/// The exit code, standard output and standard error.
fn dump(node: &Node, flags: &[&str]) -> Result<(Option<i32>, String, String)> {
    let output =
        Command::new(binary()).args(["tsdb", "dump", "--server", &node.address]).args(flags).output()?;
    Ok((output.status.code(), String::from_utf8(output.stdout)?, String::from_utf8(output.stderr)?))
}

/// The samples of the blocks that promtool creates from `text`.
fn through_promtool(promtool: &str, dir: &Path, text: &str) -> Result<BTreeMap<Labels, Vec<(i64, u64)>>> {
    std::fs::write(dir.join("dump.om"), text)?;
    let run = |args: &str| -> Result<String> {
        let output = Command::new(promtool).args(args.split(' ')).current_dir(dir).output()?;
        ensure!(output.status.success(), "{args}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?)
    };
    run("tsdb create-blocks-from openmetrics --max-block-duration=24h dump.om blocks")?;
    std::fs::create_dir_all(dir.join("blocks/wal"))?;
    let mut found: BTreeMap<Labels, Vec<(i64, u64)>> = BTreeMap::new();
    for line in run("tsdb dump blocks")?.lines() {
        let mut words = line.rsplitn(3, ' ');
        let mut word = || words.next().with_context(|| line.to_owned());
        let (timestamp, value) = (word()?.parse()?, word()?.parse::<f64>()?);
        let labels = promql::parse_metric(word()?, &promql::ParseOptions::default());
        let labels = labels.map_err(|error| anyhow::anyhow!("{line}: {error}"))?;
        found
            .entry(labels)
            .or_default()
            .push((timestamp, if value.is_nan() { NAN } else { value }.to_bits()));
    }
    Ok(found)
}

#[test]
fn promtool_creates_blocks_with_equal_samples_and_the_rest_is_counted() -> Result<()> {
    let promtool = of_prometheus3("promtool");
    if !tests::tier("peers", promtool.clone().err()) {
        return Ok(());
    }
    let dir = tempfile::tempdir()?;
    // So low that the windows have to shrink.
    let node = start(dir.path(), &["--storage.remote.read-sample-limit=500"])?;
    let named = |name| Series::of(&[("__name__", name)]);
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
    let mut carried = vec![
        (0..).zip(values).fold(named("values"), |series, (at, value)| series.float(START + at, value)),
        // promtool truncates some of these timestamps unless they have a further digit.
        (1000..1100).fold(named("early"), |series, at| series.float(at, 1.0)),
        Series::of(&[("__name__", "with.dot"), ("é \"x\"", "a\\n\n\"b\" \0 }"), ("site", "own")])
            .float(START, 1.0),
        Series::of(&[("__name__", "x_bucket"), ("le", "1")]).float(START, 2.0),
        named("x_created").float(START, 3.0),
    ];
    for instance in ["a", "b", "c"] {
        let series = Series::of(&[("__name__", "long_total"), ("instance", instance)]);
        carried.push((0..3000).fold(series, |series, k| series.float(START + k * 60_007, k as f64 / 3.0)));
    }
    write(&node, None, &carried)?;
    let histogram = Histogram { count: 1.0, zero_count: 1.0, ..Histogram::default() };
    let lossy = [
        named("ended").float(START, 1.0).float(START + 99 * HOUR, stale_nan()),
        named("native").histogram(START, histogram.clone()).histogram(START + 1, histogram),
        named("native").histogram(START + 2, Histogram { sum: stale_nan(), ..Histogram::default() }),
        named("ancient").float(-1, 1.0),
        named("payload").float(START, f64::from_bits(0x7ff8_0000_0000_0abc)),
    ];
    write(&node, None, &lossy)?;
    carried.extend([named("ended").float(START, 1.0), named("payload").float(START, NAN)]);

    let (code, text, report) = dump(&node, &[])?;
    ensure!(code == Some(0), "{report}");
    for wanted in [
        "wrote 9115 samples",
        "staleness markers, which OpenMetrics cannot carry: 2 (ended, native)",
        "native histogram samples, which OpenMetrics cannot carry: 2 (native)",
        "before 1970, which promtool would drop: 1 (ancient)",
        "without their payload bits: 1 (payload)",
    ] {
        ensure!(report.contains(wanted), "{wanted}: {report}");
    }
    let found = through_promtool(&promtool.map_err(anyhow::Error::msg)?, dir.path(), &text)?;
    ensure!(found.len() == carried.len(), "{:?}", found.keys());
    for series in &carried {
        let wanted: Vec<(i64, u64)> =
            series.samples.iter().map(|(at, value, _)| (*at, value.to_bits())).collect();
        ensure!(
            found.get(&series.labels) == Some(&wanted),
            "{:?}: {:x?}",
            series.labels,
            found.get(&series.labels)
        );
    }
    Ok(())
}

#[test]
fn selectors_times_and_tenants_select_and_a_failed_dump_has_no_end() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let node = start(dir.path(), &["--tenancy.enabled", "--storage.remote.read-sample-limit=2"])?;
    let series = |name, job| {
        (1..=4).fold(Series::of(&[("__name__", name), ("job", job)]), |series, k| {
            series.float(START + k * 1000, k as f64)
        })
    };
    write(&node, Some("red"), &[series("a", "x"), series("b", "x"), series("b", "y")])?;
    write(&node, Some("blue"), &[series("a", "x"), series("a", "y"), series("a", "z")])?;
    let client = dir.path().join("client.yml");
    std::fs::write(&client, "http_headers: {X-Scope-OrgID: {values: [red]}}")?;
    let by_file = format!("--http.config.file={}", client.display());

    for tenant in ["--header=X-Scope-OrgID=red", &by_file] {
        let flags =
            [tenant, "--match=a", "--match={job=\"x\"}", "--start=2025-01-01T00:00:02Z", "--end=1735689603"];
        let (code, text, report) = dump(&node, &flags)?;
        let wanted = "a{job=\"x\"} 2 1735689602.000\na{job=\"x\"} 3 1735689603.000\n\
                      b{job=\"x\"} 2 1735689602.000\nb{job=\"x\"} 3 1735689603.000\n# EOF\n";
        ensure!(code == Some(0) && text == wanted && !report.contains("omitted"), "{text}{report}");
    }
    let (code, text, report) = dump(&node, &["--header=X-Scope-OrgID=green"])?;
    ensure!(code == Some(0) && text == "# EOF\n" && report.contains("wrote 0 samples"), "{text}{report}");
    let (code, text, report) = dump(&node, &["--header=X-Scope-OrgID=blue"])?;
    ensure!(code == Some(1) && !text.contains("# EOF") && report.contains("--match"), "{text}{report}");
    for wrong in [&["--match={"][..], &["--match={a=\"\"}"], &["--start=2", "--end=1"], &["--end=soon"]] {
        ensure!(dump(&node, wrong)?.0 == Some(2), "{wrong:?}");
    }
    Ok(())
}
