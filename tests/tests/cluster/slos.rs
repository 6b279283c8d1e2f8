//! Tests of SLOs on real nodes: backfill, the error budget, burn-rate alerts, regions, and
//! Kubernetes objects.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use serde_json::{Value, json};
use testkit::node::{Node, binary_path};
use tests::mock_kubernetes::MockKubernetes;
use tests::receivers::Receivers;
use tests::remote_write::{Series, Version, encode_remote_write_v2, send_write_request};

const TIMEOUT: Duration = Duration::from_secs(240);
/// The number of 30-second scrapes in one hour.
const SCRAPES_PER_HOUR: i64 = 120;
const BUDGET_REMAINING: &str = "slo:period_error_budget_remaining:ratio";

fn build_slo_file_for_jobs(jobs: &[&str]) -> Value {
    let slo = |job: &&str| {
        let rate = |extra_matchers| {
            format!("sum(rate(requests{{job='{job}'{extra_matchers}}}[{{{{.window}}}}]))")
        };
        let events = json!({"error_query": rate(",code='500'"), "total_query": rate("")});
        json!({"name": job, "objective": 99.9, "sli": {"events": events}, "alerting": {"name": "Burn"}})
    };
    json!({"version": "prometheus/v1", "service": "shop", "slos": jobs.iter().map(slo).collect::<Value>()})
}

/// Writes `hours` hours of request counter samples. `events(n)` returns the successes and errors of
/// the scrape `n` intervals ago. Returns the total successes and errors.
fn write_request_counters(
    node: &Node,
    job: &str,
    hours: i64,
    events: impl Fn(i64) -> [f64; 2],
) -> Result<[f64; 2]> {
    let now = SystemClock::new().now_ms();
    let mut sums = [0.0; 2];
    for (index, code) in ["200", "500"].into_iter().enumerate() {
        let mut series =
            Series::from_labels(&[("__name__", "requests"), ("code", code), ("job", job)]);
        for ago in (0..=hours * SCRAPES_PER_HOUR).rev() {
            sums[index] += if ago < hours * SCRAPES_PER_HOUR {
                events(ago)[index]
            } else {
                0.0
            };
            series = series.with_float(now - ago * 30_000, sums[index]);
        }
        ensure!(
            sums[index] == 0.0
                || send_write_request(
                    &mut node.client(),
                    Version::V2,
                    None,
                    &encode_remote_write_v2(&[series])
                )?
                .status
                    == 204
        );
    }
    Ok(sums)
}

fn start_single_node_region(dir: &Path, region: &str) -> Result<Node> {
    std::fs::write(dir.join("prometheus.yml"), "")?;
    Node::start(
        &dir.join(region),
        &[
            "--config.file=prometheus.yml",
            &format!("--region={region}"),
        ],
    )
}

fn write_slo_config_and_reload_node(
    node: &Node,
    dir: &Path,
    isobar_section: &str,
    slos: &Value,
) -> Result<()> {
    std::fs::write(dir.join("slos.yml"), slos.to_string())?;
    std::fs::write(
        dir.join("prometheus.yml"),
        format!("global: {{evaluation_interval: 2s}}\nisobar: {{{isobar_section}}}"),
    )?;
    node.send_signal("HUP")
}

fn wait_for_error_budget(node: &mut Node, matchers: &str, [good, errors]: [f64; 2]) -> Result<()> {
    let expected = 1.0 - errors / (good + errors) / 0.001;
    node.wait_for_some_within(
        TIMEOUT,
        &format!("the budget of {matchers} is {expected}"),
        |node| {
            let found = node.query_value(&format!("{BUDGET_REMAINING}{{{matchers}}}"), None)?;
            ensure!(
                found.is_some_and(|found| (found - expected).abs() < 1e-6),
                "the budget is {found:?}"
            );
            Ok(Some(()))
        },
    )
}

#[test]
fn backfilled_error_budget_matches_event_counts_under_uneven_traffic() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut node = start_single_node_region(dir.path(), "eu")?;
    // Each day has an idle night, a quiet evening with a high error ratio, and busy hours whose
    // errors are concentrated in single scrapes.
    let sums = write_request_counters(&node, "uneven", 72, |ago| {
        match ago / SCRAPES_PER_HOUR % 24 {
            0..8 => [0.0, 0.0],
            8..12 => [9.0, 1.0],
            _ => [5_000.0, if ago % 1_000 == 0 { 1_500.0 } else { 0.0 }],
        }
    })?;
    let flawless = write_request_counters(&node, "flawless", 2, |_| [10.0, 0.0])?;

    let mut slos = build_slo_file_for_jobs(&["uneven", "flawless"]);
    write_slo_config_and_reload_node(&node, dir.path(), "slo_files: [slos.yml]", &slos)?;
    wait_for_error_budget(&mut node, "sloth_slo='uneven'", sums)?;
    wait_for_error_budget(&mut node, "sloth_slo='flawless'", flawless)?;

    node.wait_for_some_within(TIMEOUT, "the last rule is backfilled", |node| {
        node.query_value("sloth_slo_info offset 2d", None)
    })?;
    for name in [BUDGET_REMAINING, "slo:current_burn_rate:ratio"] {
        ensure!(
            node.query_value(&format!("sum(sum_over_time({name}[3d]))"), None)?
                .is_some_and(f64::is_finite),
            "{name}"
        );
    }
    ensure!(
        node.query_value("sloth_slo_info offset 4d", None)?
            .is_none(),
        "nothing is recorded before the data"
    );

    slos["labels"] = json!({"team": "new"});
    write_slo_config_and_reload_node(&node, dir.path(), "slo_files: [slos.yml]", &slos)?;
    wait_for_error_budget(&mut node, "sloth_slo='uneven', team='new'", sums)
}

#[test]
fn default_slo_period_applies_only_to_slos_that_set_no_period() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut node = start_single_node_region(dir.path(), "eu")?;
    let mut slos = build_slo_file_for_jobs(&["default", "own"]);
    slos["slos"][1]["period"] = "7d".into();
    write_slo_config_and_reload_node(
        &node,
        dir.path(),
        "slo_files: [slos.yml], slo_period: 28d",
        &slos,
    )?;
    for (name, days) in [("default", 28), ("own", 7)] {
        let expr = format!("slo:time_period:days{{sloth_slo='{name}'}} == {days}");
        node.wait_for_some_within(TIMEOUT, &expr, |node| node.query_value(&expr, None))?;
    }

    std::fs::write(dir.path().join("other.yml"), "isobar: {slo_period: 14d}")?;
    let checked = Command::new(binary_path())
        .args(["check", "config", "other.yml"])
        .current_dir(dir.path())
        .output()?;
    let output = String::from_utf8([checked.stdout, checked.stderr].concat())?;
    ensure!(
        !checked.status.success() && output.contains("the period must be 7d, 28d or 30d"),
        "{output}"
    );
    Ok(())
}

#[test]
fn correcting_an_slo_query_recomputes_its_history_and_slo_series_outlive_retention() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut node = start_single_node_region(dir.path(), "eu")?;
    let [good, errors] = write_request_counters(&node, "a", 3, |ago| {
        if ago > SCRAPES_PER_HOUR {
            [999.5, 0.5]
        } else {
            [0.0; 2]
        }
    })?;
    let mut slos = build_slo_file_for_jobs(&["a"]);
    slos["slos"][0]["period"] = "7d".into();
    let mistaken = serde_json::from_str(&slos.to_string().replace("code='500'", "code='200'"))?;
    write_slo_config_and_reload_node(&node, dir.path(), "slo_files: [slos.yml]", &mistaken)?;
    wait_for_error_budget(&mut node, "", [errors, good])?;
    let earlier = format!("{BUDGET_REMAINING} offset 2h");
    node.wait_for_some_within(TIMEOUT, "the past is recorded", |node| {
        node.query_value(&earlier, None)
    })?;

    write_slo_config_and_reload_node(&node, dir.path(), "slo_files: [slos.yml]", &slos)?;
    wait_for_error_budget(&mut node, "", [good, errors])?;
    node.wait_for_some_within(TIMEOUT, "the past is corrected", |node| {
        node.query_value(&format!("{earlier} > 0.49 < 0.51"), None)
    })?;

    let write_old = |node: &Node, labels: &[(&str, &str)]| {
        let series = Series::from_labels(labels)
            .with_float(SystemClock::new().now_ms() - 29 * 86_400_000, 1.0);
        anyhow::Ok(
            send_write_request(
                &mut node.client(),
                Version::V2,
                None,
                &encode_remote_write_v2(&[series]),
            )?
            .status,
        )
    };
    node.wait_for_some_within(
        TIMEOUT,
        "only the series of SLOs are kept for a month",
        |node| {
            let slo_status = write_old(node, &[("__name__", "old"), ("sloth_id", "b")])?;
            Ok(
                (slo_status == 204 && write_old(node, &[("__name__", "old")])? == 400)
                    .then_some(()),
            )
        },
    )
}

/// Returns the YAML block that begins with the comment `# NAME` from the documentation page `page`.
fn read_docs_example(page: &str, name: &str) -> Result<String> {
    let text = std::fs::read_to_string(
        Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("../docs")
            .join(page),
    )?;
    let mut blocks = text
        .split("```")
        .filter_map(|block| block.strip_prefix("yaml\n"));
    let block = blocks.find(|block| block.starts_with(&format!("# {name}\n")));
    Ok(block
        .with_context(|| format!("{page} has no example of {name}"))?
        .to_owned())
}

#[test]
fn the_documented_slo_example_notifies_with_the_burn_rate_and_a_link() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let receivers = Receivers::start()?;
    let write = |name: &str, text: &str| std::fs::write(dir.path().join(name), text);
    std::fs::create_dir(dir.path().join("slos"))?;
    write(
        "slos/shop.yml",
        &read_docs_example("operate/slos.md", "slos/shop.yml")?,
    )?;
    write("pagerduty-key", &"k".repeat(32))?;
    write("slack-url", &format!("http://{}/slack", receivers.address))?;

    // Use the documented examples as they are, adding only the address of the mock PagerDuty and
    // shorter intervals.
    let config = read_docs_example("operate/slos.md", "prometheus.yml")?;
    write(
        "prometheus.yml",
        &format!("{config}global: {{evaluation_interval: 2s}}\n"),
    )?;
    let routes = read_docs_example("reference/alerting.md", "alertmanager.yml")?
        .replace(
            "global:\n",
            &format!(
                "global:\n  pagerduty_url: http://{}/pagerduty\n",
                receivers.address
            ),
        )
        .replace("route:\n", "route:\n  group_wait: 1s\n");
    ensure!(
        routes.contains("pagerduty_url"),
        "the page must not leave this machine"
    );
    write("alertmanager.yml", &routes)?;

    let flags = [
        "--config.file=prometheus.yml",
        "--web.external-url=http://isobar.example",
        "--web.enable-remote-write-receiver",
    ];
    let mut node = Node::start(&dir.path().join("data"), &flags)?;

    let now = SystemClock::new().now_ms();
    let series = [("200", 6), ("500", 4)].map(|(code, per_scrape)| {
        let series = Series::from_labels(&[
            ("__name__", "http_requests_total"),
            ("code", code),
            ("job", "shop"),
        ]);
        (0..=SCRAPES_PER_HOUR).fold(series, |series, step| {
            series.with_float(
                now - (SCRAPES_PER_HOUR - step) * 30_000,
                (1_000 + step * per_scrape) as f64,
            )
        })
    });
    ensure!(
        send_write_request(
            &mut node.client(),
            Version::V2,
            None,
            &encode_remote_write_v2(&series)
        )?
        .status
            == 204
    );

    for (path, severity, other) in [
        ("/pagerduty", "page", "ticket"),
        ("/slack", "ticket", "page"),
    ] {
        let body = node
            .wait_for_some_within(TIMEOUT, path, |_| {
                Ok(receivers.find_notification_body(path, |_| true))
            })?
            .to_string();
        for text in [
            severity,
            "burn rate 400.0",
            "http://isobar.example/slos?slo=sloth_id%3Dshop-availability",
        ] {
            ensure!(body.contains(text), "{path} lacks {text}: {body}");
        }
        ensure!(!body.contains(&format!("({other})")), "{path}: {body}");
    }
    Ok(())
}

#[test]
fn slo_alert_is_a_page_for_fast_burn_a_ticket_for_slow_burn_and_absent_for_a_short_spike()
-> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut node = start_single_node_region(dir.path(), "eu")?;
    for (job, errors, scrapes) in [
        ("fast", 20.0, SCRAPES_PER_HOUR),
        ("slow", 4.0, 24 * SCRAPES_PER_HOUR),
        ("blip", 100.0, 6),
    ] {
        write_request_counters(&node, job, 72, |ago| {
            if ago < scrapes {
                [1_000.0 - errors, errors]
            } else {
                [1_000.0, 0.0]
            }
        })?;
    }
    write_slo_config_and_reload_node(
        &node,
        dir.path(),
        "slo_files: [slos.yml]",
        &build_slo_file_for_jobs(&["fast", "slow", "blip"]),
    )?;

    node.wait_for_some_within(TIMEOUT, "all rules are evaluated", |node| {
        let healthy = node
            .get_api_data("/api/v1/rules?type=alert")?
            .to_string()
            .matches(r#""health":"ok""#)
            .count();
        Ok((healthy == 12).then_some(()))
    })?;
    ensure!(
        node.query_value(
            "max_over_time(slo:current_burn_rate:ratio{sloth_slo='blip'}[1h]) > 14.4",
            None
        )?
        .is_some()
    );

    for (matchers, count) in [
        ("", 2.0),
        ("sloth_slo='fast', sloth_severity='page'", 1.0),
        ("sloth_slo='slow', sloth_severity='ticket'", 1.0),
    ] {
        ensure!(
            node.query_value(
                &format!("count(last_over_time(ALERTS{{{matchers}}}[1h]))"),
                None
            )? == Some(count),
            "{matchers}"
        );
    }
    Ok(())
}

#[test]
fn a_global_slo_counts_all_regions_and_a_local_slo_only_its_own() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut eu = start_single_node_region(dir.path(), "eu")?;
    let us = start_single_node_region(dir.path(), "us")?;
    let earlier = |events| {
        move |ago| {
            if ago > SCRAPES_PER_HOUR {
                events
            } else {
                [0.0; 2]
            }
        }
    };
    let eu_totals = write_request_counters(&eu, "a", 3, earlier([9_000.0, 1.0]))?;
    let us_totals = write_request_counters(&us, "a", 3, earlier([1_000.0, 4.0]))?;

    std::fs::write(
        dir.path().join("local.yml"),
        build_slo_file_for_jobs(&["a"])
            .to_string()
            .replace("shop", "local"),
    )?;
    let regions = [("eu", &eu), ("us", &us)].map(
        |(name, node)| json!({"name": name, "endpoints": [format!("http://{}", node.address)]}),
    );
    let isobar_section = format!(
        "slo_files: [local.yml], federation: {{regions: {}, slo_files: [slos.yml]}}",
        json!(regions)
    );
    write_slo_config_and_reload_node(
        &eu,
        dir.path(),
        &isobar_section,
        &build_slo_file_for_jobs(&["a"]),
    )?;

    wait_for_error_budget(
        &mut eu,
        "sloth_service='shop'",
        [eu_totals[0] + us_totals[0], eu_totals[1] + us_totals[1]],
    )?;
    wait_for_error_budget(&mut eu, "sloth_service='local'", eu_totals)
}

#[test]
fn kubernetes_slos_become_rules_without_duplicates_and_config_maps_provide_dashboards() -> Result<()>
{
    let dir = tempfile::tempdir()?;
    let api = MockKubernetes::start()?;
    let metadata =
        |name| json!({"namespace": "shop", "name": name, "labels": {"grafana_dashboard": "1"}});
    for (name, job) in [("first", "a"), ("second", "a"), ("generated", "b")] {
        api.put_object(
            "sloth.slok.dev/v1/prometheusservicelevels",
            json!({"metadata": metadata(name), "spec": build_slo_file_for_jobs(&[job])}),
        );
    }
    api.put_object("v1/configmaps", json!({"metadata": metadata("boards"), "data": {"a.json": r#"{"title": "A", "panels": []}"#, "b.json": "{"}}));

    std::fs::write(
        dir.path().join("b.yml"),
        build_slo_file_for_jobs(&["b"]).to_string(),
    )?;
    let printed = Command::new(binary_path())
        .args(["check", "slos", "--print-rules", "b.yml"])
        .current_dir(dir.path())
        .output()?;
    std::fs::write(dir.path().join("rules.yml"), printed.stdout)?;

    let access = json!({"api_server": format!("http://{}", api.address), "namespaces": ["shop"]});
    let config = json!({"rule_files": ["rules.yml"], "isobar": {"prometheus_operator": access, "dashboard_configmaps": access}});
    std::fs::write(dir.path().join("prometheus.yml"), config.to_string())?;
    let mut node = Node::start(&dir.path().join("data"), &["--config.file=prometheus.yml"])?;

    node.wait_for_some_within(TIMEOUT, "each SLO has one group", |node| {
        let rules = node.get_api_data("/api/v1/rules")?;
        let files: Value = rules["groups"]
            .as_array()
            .into_iter()
            .flatten()
            .map(|group| group["file"].clone())
            .collect();
        ensure!(
            files == json!(["PrometheusServiceLevel shop/first", "rules.yml"]),
            "{files}"
        );
        Ok(Some(()))
    })?;
    ensure!(
        node.http_get("/metrics")?
            .1
            .contains("isobar_operator_objects{state=\"refused\"} 1")
    );
    ensure!(node.get_api_data("/api/v1/dashboards?uid=a.json")?["title"] == "A");
    ensure!(
        node.http_get("/api/v1/dashboards")?
            .1
            .contains("ConfigMap shop/boards/b.json: EOF while parsing an object at line 1")
    );
    Ok(())
}
