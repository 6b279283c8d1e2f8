//! Tests of global rules that the regions `eu` and `us` both evaluate.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use serde_json::{Value, json};
use testkit::node::{Node, binary_path};
use tests::proxy::Proxy;
use tests::receivers::Receivers;
use tests::wire::WriteRequest;

use super::{
    REGIONS, build_silence_json, instant_query_path, region_config_entry, request_json,
    scrape_node_metric_value, send_remote_write_to_node, start_standalone_frontend,
};

const STRICT_RULES: &str = "groups: [{name: strict, rules: [
  {record: 'global:errors', expr: 'sum(errors{job=\"a\"})'},
  {record: 'region:errors', expr: 'sum by (__region__) (errors{job=\"a\"})'},
  {alert: Strict, expr: 'global:errors > 5', labels: {job: strict}}]}]";
/// Rules that accept partial responses. Each region contributes 2 errors, so the alert fires only
/// with data from at least two regions.
const PARTIAL_RESPONSE_RULES: &str =
    "groups: [{name: partial, rules: [{alert: Errors, expr: 'sum by (job) (errors) > 3'}]}]";

struct TestFederation {
    dir: tempfile::TempDir,
    proxy: Proxy,
    receivers: Receivers,
}

impl TestFederation {
    fn new() -> Result<(Self, [Node; 3], Node)> {
        let federation = Self {
            dir: tempfile::tempdir()?,
            proxy: Proxy::new(1)?,
            receivers: Receivers::start()?,
        };
        let write_file =
            |name: &str, text: &str| std::fs::write(federation.dir.path().join(name), text);
        let regions = |from: usize| -> Result<Vec<String>> {
            (0..3)
                .map(|to| {
                    Ok(region_config_entry(
                        REGIONS[to].0,
                        &federation.proxy.listen_for_clients(3 * from + to)?,
                        "timeout: 10s",
                    ))
                })
                .collect()
        };

        [
            ("strict.yml", STRICT_RULES),
            ("partial.yml", PARTIAL_RESPONSE_RULES),
            ("ap.yml", ""),
        ]
        .iter()
        .try_for_each(|(name, text)| write_file(name, text))?;
        for (index, name) in [(1, "eu"), (2, "us")] {
            let receiver = &federation.receivers.address;
            let regions = regions(index)?.join(", ");
            write_file(
                &format!("{name}-am.yml"),
                &format!(
                    "route: {{receiver: r, group_by: [job], group_wait: 0s, group_interval: 1s}}
receivers: [{{name: r, webhook_configs: [{{url: 'http://{receiver}/{name}'}}]}}]"
                ),
            )?;
            write_file(&format!("{name}.yml"), &format!("global: {{evaluation_interval: 1s, external_labels: {{site: {name}}}}}
isobar:
  alertmanager_file: {name}-am.yml
  federation: {{regions: [{regions}], rule_files: [strict.yml, {{path: partial.yml, partial_response: true}}]}}"))?;
        }

        let frontend = start_standalone_frontend(federation.dir.path(), &regions(0)?, &[])?;
        let nodes = [
            federation.start_region(0)?,
            federation.start_region(1)?,
            federation.start_region(2)?,
        ];
        Ok((federation, nodes, frontend))
    }

    fn start_region(&self, index: usize) -> Result<Node> {
        let name = REGIONS[index].0;
        let node = Node::start(
            &self.dir.path().join(name),
            &[
                &format!("--config.file={name}.yml"),
                &format!("--region={name}"),
            ],
        )?;
        (0..3).try_for_each(|from| {
            self.proxy
                .set_upstream(3 * from + index, &node.address, &node.address)
        })?;
        Ok(node)
    }

    /// Returns the number of notifications about `job` with `status` that the regions `eu` and `us`
    /// have each sent.
    fn notification_counts(&self, job: &str, status: &str) -> [usize; 2] {
        ["/eu", "/us"].map(|path| {
            self.receivers
                .notifications_at(path)
                .iter()
                .filter(|notification| {
                    notification.body["groupLabels"]["job"] == job
                        && notification.body["status"] == status
                })
                .count()
        })
    }

    fn wait_for_notifications(
        &self,
        node: &mut Node,
        (job, status): (&str, &str),
        counts: [usize; 2],
    ) -> Result<()> {
        wait_until(
            node,
            &format!("{job} is notified as {status} {counts:?} times"),
            |_| Ok(self.notification_counts(job, status) == counts),
        )
    }

    fn run_isobar_command(&self, args: &[&str]) -> Result<String> {
        let output = Command::new(binary_path())
            .args(args)
            .current_dir(self.dir.path())
            .output()?;
        ensure!(output.status.success(), "{output:?}");
        Ok(String::from_utf8(output.stdout)?)
    }
}

fn wait_until(
    node: &mut Node,
    description: &str,
    predicate: impl Fn(&Node) -> Result<bool>,
) -> Result<()> {
    node.wait_for_some(description, |node| Ok(predicate(node)?.then_some(())))
}

fn write_sample_of_errors_metric(
    nodes: &[&Node],
    job: &str,
    value: f64,
    ago_ms: i64,
) -> Result<()> {
    let sample = [(SystemClock::new().now_ms() - ago_ms, value)];
    let body = WriteRequest::default()
        .with_series(&[("__name__", "errors"), ("job", job)], &sample, None)
        .compressed_body();
    nodes
        .iter()
        .try_for_each(|node| send_remote_write_to_node(node, &body))
}

fn fetch_strict_alert_rule(node: &Node) -> Result<Value> {
    Ok(
        node.get_api_data("/api/v1/rules?own=true&rule_name[]=Strict")?["groups"][0]["rules"][0]
            .take(),
    )
}

#[test]
fn series_recorded_by_two_regions_are_counted_once() -> Result<()> {
    let (federation, [ap, mut eu, mut us], frontend) = TestFederation::new()?;
    [3_600_000, 0]
        .into_iter()
        .try_for_each(|ago| write_sample_of_errors_metric(&[&ap, &eu, &us], "a", 2.0, ago))?;
    for node in [&mut eu, &mut us] {
        wait_until(node, "the alert on the recorded series fires", |node| {
            Ok(fetch_strict_alert_rule(node)?["state"] == "firing")
        })?;
    }
    // A firing alert in a region does not prove that the region has recorded the series, because
    // the alert also fires on the series that the other region recorded.
    wait_until(&mut eu, "both regions have recorded the series", |_| {
        Ok(
            frontend.get_api_data(&instant_query_path("sum(global:errors)"))?["stats"]["isobar"]["movedSeries"]
                == 2,
        )
    })?;
    wait_until(&mut eu, "all outputs are complete", |_| {
        Ok(frontend.query_value("sum(region:errors) + sum(global:errors)", None)? == Some(12.0))
    })?;

    for (query, value) in [
        ("global:errors / sum(errors)", Some(1.0)),
        ("region:errors{source_region='ap'}", Some(2.0)),
        ("count({__name__=~'.*errors'})", Some(3.0)),
        ("count({__name__=~'.*errors', __region__=''})", Some(4.0)),
        ("global:errors{__region__='eu'}", None),
    ] {
        ensure!(frontend.query_value(query, None)? == value, "{query}");
    }

    for (query, has_info) in [
        ("global:errors{__region__=~'.*'}", true),
        ("{__name__=~'global:.*'}", true),
        ("global:errors{job='none'}", false),
        ("none{__region__=~'.*'}", false),
    ] {
        ensure!(
            frontend
                .http_get(&instant_query_path(query))?
                .1
                .contains("series of global rules")
                == has_info,
            "{query}"
        );
    }

    let stats = frontend.get_api_data(&instant_query_path("global:errors / sum(errors)"))?["stats"]
        ["isobar"]
        .take();
    ensure!(
        stats["movedSeries"] == 2,
        "both record it, and the sum is still pushed down: {stats}"
    );
    ensure!(
        frontend
            .http_get("/federate?match[]=global:errors")?
            .1
            .matches("\nglobal:errors")
            .count()
            == 1
    );
    ensure!(
        frontend
            .get_api_data("/api/v1/alerts")?
            .to_string()
            .matches("Strict")
            .count()
            == 1
    );

    for node in [&ap, &eu, &us] {
        ensure!(
            node.http_get("/api/v2/silences")?.0 == 200,
            "this waits for a lease holder"
        );
    }
    let (_, report) = request_json(
        &eu,
        "",
        "POST",
        "/api/v2/silences?all_regions=true",
        &build_silence_json(&[("job", "a")]),
    )?;
    ensure!(report["regions"] == json!(["ap", "eu", "us"]), "{report}");

    let start_seconds = SystemClock::new().now_ms() / 1_000 - 3_540;
    for node in [&eu, &us] {
        let [server, start, end] = [
            format!("--server={}", node.address),
            format!("--start={start_seconds}"),
            format!("--end={}", start_seconds + 120),
        ];
        federation.run_isobar_command(&[
            "backfill",
            "rules",
            "--global",
            &server,
            &start,
            &end,
            "strict.yml",
        ])?;
    }
    ensure!(
        frontend.query_value(
            "sum(sum_over_time(global:errors[2m]))",
            Some(start_seconds as f64 + 120.0)
        )? == Some(12.0)
    );

    let unit_test = "global_rule_files: [strict.yml]
tests:
- input_series: [{series: 'errors{job=\"a\", __region__=\"eu\"}', values: 7}]
  alert_rule_test: [{eval_time: 0s, alertname: Strict, exp_alerts: [{exp_labels: {job: strict}}]}]
  promql_expr_test: [{expr: 'region:errors + 0', exp_samples: [{labels: '{source_region=\"eu\"}', value: 7}]}]";
    std::fs::write(federation.dir.path().join("test.yml"), unit_test)?;
    federation.run_isobar_command(&["test", "rules", "test.yml"])?;

    std::fs::write(
        federation.dir.path().join("local.yml"),
        "rule_files: [strict.yml]",
    )?;
    for (file, warns) in [("local.yml", true), ("eu.yml", false)] {
        ensure!(
            federation
                .run_isobar_command(&["check", "config", file])?
                .contains("names __region__")
                == warns,
            "{file}"
        );
    }
    Ok(())
}

#[test]
fn an_alert_that_depends_on_a_lost_region_resolves_when_that_region_is_removed() -> Result<()> {
    let (federation, [ap, mut eu, us], _frontend) = TestFederation::new()?;
    us.kill()?;
    write_sample_of_errors_metric(&[&ap], "b", 9.0, 0)?;
    write_sample_of_errors_metric(&[&eu], "b", 0.0, 0)?;
    federation.wait_for_notifications(&mut eu, ("b", "firing"), [1, 0])?;

    ap.kill()?;
    wait_until(&mut eu, "the alert is unconfirmed", |node| {
        Ok(scrape_node_metric_value(
            node,
            r#"isobar_rule_unconfirmed_alerts{rule_group="partial.yml;partial"}"#,
        )? == 1.0)
    })?;
    let rule = eu.get_api_data("/api/v1/rules?own=true&rule_name[]=Errors")?["groups"][0]["rules"]
        [0]
    .take();
    ensure!(
        rule["state"] == "firing" && rule["lastError"].to_string().contains("without [ap, us]"),
        "{rule}"
    );
    ensure!(federation.notification_counts("b", "resolved") == [0, 0]);

    let file = federation.dir.path().join("eu.yml");
    let mut config = std::fs::read_to_string(&file)?;
    let entry = |name: &str| {
        config
            .find(&format!("{{name: {name},"))
            .context("a listed region")
    };
    let removed_entry = entry("ap")?..entry("eu")?;
    config.replace_range(removed_entry, "");
    std::fs::write(&file, config)?;

    eu.send_signal("HUP")?;
    wait_until(&mut eu, "the alert is resolved", |eu| {
        // Keep writing samples: a region without new samples is assumed to be possibly still
        // catching up after an outage, which would keep the alert from resolving.
        write_sample_of_errors_metric(&[eu], "b", 0.0, 0)?;
        Ok(federation.notification_counts("b", "resolved") == [1, 0])
    })
}
