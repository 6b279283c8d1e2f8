//! Runs `isobar query compare` between a real Prometheus and Isobar. Isobar stores the samples of
//! the other replica of the HA pair, with their external labels, and the samples of another
//! cluster.

use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use model::Histogram;
use model::histogram::Span;
use model::seam::{Clock as _, SystemClock};
use serde_json::{Value, json};
use testkit::http::Client;
use testkit::node::{Node, binary_path};
use tests::peer::{prometheus3_binary, start_prometheus};
use tests::remote_write::{Series, Version, encode_remote_write_v2, send_write_request};

const MINUTE: i64 = 60_000;

const EQUAL_RULES: &str = r#"
groups:
- name: g
  rules:
  - {record: "job:requests:rate5m", expr: "sum by (job) (rate(requests_total[5m]))"}
  - {alert: Counter, expr: "requests_total"}
  - {alert: Joined, expr: "requests_total > 0 and on (instance) requests_total offset 5m"}
  - {alert: Native, expr: "rate(latency[5m])"}
  - {alert: Absent, expr: "absent(nothing)"}
  - {alert: Quiet, expr: "requests_total < 0"}
"#;

const DIFFERENT_RULES: &str = r#"
groups:
- name: g
  rules:
  - {alert: Doubled, expr: "doubled"}
  - {alert: Partial, expr: "partial"}
  - {alert: Lost, expr: "lost > 100"}
  - {alert: Recent, expr: "recent"}
"#;

/// Returns the series that one replica of an HA pair scraped every 15 s up to `end`. With a
/// `cluster`, returns them as Isobar stores them, with some deliberate differences.
fn series_scraped_by_ha_replica(end: i64, offset: i64, cluster: Option<&str>) -> Vec<Series> {
    let times = |minutes: i64| {
        (0..minutes * 4)
            .rev()
            .map(move |k| end - offset - k * 15_000)
    };
    let empty_series = |name, instance| {
        let mut labels = vec![("__name__", name), ("job", "api"), ("instance", instance)];
        labels.extend(cluster.map(|cluster| ("cluster", cluster)));
        Series::from_labels(&labels)
    };
    let seconds = |at: i64| (at - end + 170 * MINUTE) as f64 / 1000.0;

    let gauge = |name, instance, minutes, value| {
        times(minutes).fold(empty_series(name, instance), |series, at| {
            series.with_float(at, value)
        })
    };
    let counter = |instance| {
        times(170).fold(empty_series("requests_total", instance), |series, at| {
            series.with_float(at, seconds(at))
        })
    };
    let histogram = |count: f64| Histogram {
        count,
        sum: count * 0.7,
        positive_spans: vec![Span {
            offset: 0,
            length: 1,
        }],
        positive_buckets: vec![count],
        ..Histogram::default()
    };

    let latency = times(170).fold(empty_series("latency", "a"), |series, at| {
        series.with_histogram(at, histogram(seconds(at)))
    });
    let mut all_series = vec![
        counter("a"),
        counter("b"),
        latency,
        gauge("partial", "a", 170, 1.0),
    ];
    all_series.extend(match cluster {
        None => vec![
            gauge("doubled", "a", 170, 1.0),
            gauge("recent", "a", 170, 1.0),
            gauge("partial", "b", 170, 1.0),
            gauge("lost", "a", 170, 1.0),
        ],
        Some(_) => vec![
            gauge("doubled", "a", 170, 2.0),
            gauge("recent", "a", 90, 1.0),
        ],
    });
    all_series
}

/// Runs `isobar query compare`. Returns the exit code, and stdout followed by stderr.
fn run_query_compare_command(dir: &Path, args: &[&str]) -> Result<(Option<i32>, String)> {
    let output = Command::new(binary_path())
        .args(["query", "compare"])
        .args(args)
        .current_dir(dir)
        .output()?;
    Ok((
        output.status.code(),
        String::from_utf8([output.stdout, output.stderr].concat())?,
    ))
}

fn test_grafana_dashboard_json() -> Value {
    let panel = |title, expr| json!({"title": title, "targets": [{"refId": "A", "expr": expr}]});
    json!({"dashboard": {
        "templating": {"list": [
            {"name": "cluster", "type": "query"},
            {"name": "instance", "type": "query", "multi": true, "current": {"value": ["a", "b"]}},
            {"name": "by", "type": "query"},
        ]},
        "panels": [
            {"type": "row", "targets": [{"refId": "A"}], "panels": [
                panel("Rate", r#"rate(requests_total{cluster="$cluster",instance=~"$instance"}[$__rate_interval])"#),
            ]},
            panel("Grouped", "count by ($by) (requests_total)"),
            {"title": "Logs", "datasource": {"type": "loki"}, "targets": [{"expr": "{job=\"api\"}"}]},
            {"libraryPanel": {"name": "Shared"}},
        ],
    }})
}

#[test]
fn query_compare_treats_ha_replicas_as_equal_and_reports_real_differences() -> Result<()> {
    let prometheus = prometheus3_binary("prometheus");
    if !testkit::has_test_prerequisites("peers", prometheus.clone().err()) {
        return Ok(());
    }

    let dir = tempfile::tempdir()?;
    let dir = dir.path();
    for (name, text) in [
        ("equal.yml", EQUAL_RULES),
        ("different.yml", DIFFERENT_RULES),
        (
            "empty.yml",
            "groups: [{name: g, rules: [{alert: A, expr: nothing}]}]",
        ),
        ("dashboard.json", &test_grafana_dashboard_json().to_string()),
        ("broken.json", "{"),
        ("other.json", "{}"),
        (
            "tenant.yml",
            "http_headers: {X-Scope-OrgID: {values: [pair]}}",
        ),
    ] {
        std::fs::write(dir.join(name), text)?;
    }

    let features =
        "--web.remote-write-receiver.accepted-protobuf-messages=io.prometheus.write.v2.Request";
    let (_prometheus, prometheus_address) = start_prometheus(
        &prometheus.map_err(anyhow::Error::msg)?,
        &dir.join("old"),
        features,
    )?;
    let node = Node::start(
        &dir.join("new"),
        &["--config.file=/dev/null", "--tenancy.enabled"],
    )?;

    // The data ends slightly in the future, so that the default range has samples however long the
    // test takes.
    let end = SystemClock::new().now_ms() / MINUTE * MINUTE + 5 * MINUTE;
    for (mut client, series) in [
        (
            Client::new(&prometheus_address),
            series_scraped_by_ha_replica(end, 0, None),
        ),
        (
            node.client(),
            series_scraped_by_ha_replica(end, 7_000, Some("eu")),
        ),
        (
            node.client(),
            series_scraped_by_ha_replica(end, 3_000, Some("us")),
        ),
    ] {
        let response = send_write_request(
            &mut client,
            Version::V2,
            Some("pair"),
            &encode_remote_write_v2(&series),
        )?;
        ensure!(response.status == 204, "{response:?}");
    }

    let expect_compare = |args: &[&str], code, expected: &[&str]| -> Result<String> {
        let all_args = [
            &[
                &prometheus_address,
                &node.address,
                "--new.http.config.file=tenant.yml",
            ],
            args,
        ]
        .concat();
        let (found, text) = run_query_compare_command(dir, &all_args)?;
        ensure!(
            found == Some(code) && expected.iter().all(|part| text.contains(part)),
            "{args:?}: {found:?}\n{text}"
        );
        Ok(text)
    };
    let match_eu_flag = "--new.match={cluster=\"eu\"}";
    let end_flag = format!("--end={}", (end - 10 * MINUTE) / 1000);

    let all_equal_summary = "expressions: 5 equal, 0 different, 0 failed, 1 empty, 0 skipped";
    expect_compare(
        &["equal.yml", match_eu_flag],
        0,
        &[
            all_equal_summary,
            "empty expression: equal.yml: group \"g\", rule \"Quiet\"",
        ],
    )?;
    expect_compare(
        &[
            "equal.yml",
            &end_flag,
            "--new.match={cluster=~\"e.\"}",
            "--ignore-label=cluster",
        ],
        0,
        &[all_equal_summary],
    )?;
    // The two replicas scrape the counter 7 s apart. The value tolerance and the time tolerance
    // each cover that offset without the other.
    expect_compare(
        &["equal.yml", &end_flag, match_eu_flag, "--tolerance=0"],
        0,
        &[all_equal_summary],
    )?;
    expect_compare(
        &["equal.yml", &end_flag, match_eu_flag, "--time-tolerance=0s"],
        0,
        &[all_equal_summary],
    )?;
    expect_compare(
        &[
            "equal.yml",
            &end_flag,
            match_eu_flag,
            "--tolerance=0",
            "--time-tolerance=0s",
        ],
        1,
        &["61 of 61 points differ"],
    )?;
    expect_compare(
        &["equal.yml", &end_flag],
        1,
        &["old 2, new 4", "use --ignore-label or --new.match: cluster"],
    )?;
    expect_compare(
        &["equal.yml", &end_flag, "--ignore-label=cluster"],
        1,
        &["2 on the new one differ only in ignored labels"],
    )?;

    let expected = [
        "expressions: 1 equal, 2 different, 0 failed, 1 empty, 0 skipped",
        "history of metrics: 1 equal, 3 different",
        "old 1, new 2",
        "partial{instance=\"b\", job=\"api\"}: missing on the new server",
        "lost{}: missing on the new server",
        "recent{}: 1 of 3 points are missing on the new server",
    ];
    expect_compare(&["different.yml", &end_flag, match_eu_flag], 1, &expected)?;
    let lines = expect_compare(
        &[
            "different.yml",
            &end_flag,
            match_eu_flag,
            "-o",
            "json",
            "--history=0s",
        ],
        1,
        &[],
    )?;
    let outcomes = lines
        .lines()
        .filter_map(|line| serde_json::from_str::<Value>(line).ok())
        .map(|line| line["outcome"].clone());
    ensure!(
        outcomes.eq(["different", "different", "empty", "equal"]),
        "{lines}"
    );
    expect_compare(
        &["empty.yml", &end_flag, match_eu_flag],
        1,
        &["nothing was compared"],
    )?;

    let expected = [
        "1 equal, 0 different, 0 failed, 0 empty, 3 skipped",
        "--var=by=VALUE",
        "of type loki",
        "library panel",
    ];
    expect_compare(&["dashboard.json", &end_flag, match_eu_flag], 0, &expected)?;
    expect_compare(
        &["dashboard.json", &end_flag, match_eu_flag, "--var=by=job"],
        0,
        &["2 equal, 0 different, 0 failed, 0 empty, 2 skipped"],
    )?;

    expect_compare(&["broken.json"], 1, &["broken.json: invalid JSON"])?;
    expect_compare(&["other.json"], 1, &["other.json: found neither"])?;
    expect_compare(
        &["equal.yml", "--old.http.config.file=missing.yml"],
        1,
        &["old server:", "missing.yml"],
    )?;

    let (code, text) = run_query_compare_command(
        dir,
        &[
            &prometheus_address,
            &node.address,
            "equal.yml",
            &end_flag,
            match_eu_flag,
            "--new.header=X-Scope-OrgID=pair",
        ],
    )?;
    ensure!(
        code == Some(0) && text.contains(all_equal_summary),
        "{text}"
    );
    let (code, text) = run_query_compare_command(
        dir,
        &[
            &prometheus_address,
            &format!("{}/wrong", node.address),
            "equal.yml",
        ],
    )?;
    ensure!(
        code == Some(1) && text.contains("new server:") && text.contains("404"),
        "{text}"
    );
    Ok(())
}

#[test]
fn no_query_of_the_shipped_dashboards_and_rules_is_skipped() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let node = Node::start(&dir.path().join("data"), &["--config.file=/dev/null"])?;
    let deploy = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy");
    let dashboards = ["overview", "queries", "writes"]
        .map(|name| format!("helm/isobar/dashboards/isobar-{name}.json"));
    let mut args = vec![&*node.address, &node.address, "rules/isobar.yml"];
    args.extend(dashboards.iter().map(String::as_str));

    let (_, text) = run_query_compare_command(&deploy, &args)?;
    let totals: Vec<&str> = text
        .lines()
        .filter(|line| line.contains(" equal, "))
        .collect();
    ensure!(totals.len() == 2, "{text}");
    ensure!(
        totals
            .iter()
            .all(|line| line.contains(" 0 different, 0 failed") && line.ends_with(" 0 skipped")),
        "{text}"
    );
    Ok(())
}
