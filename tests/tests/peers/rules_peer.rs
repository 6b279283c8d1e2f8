//! Evaluates the same rules over the same data in Isobar and in Debian's Prometheus. Series, states
//! and alerts must be equal.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use serde_json::Value;
use testkit::has_test_prerequisites;
use testkit::http::{Client, percent_encode};
use testkit::node::Node;
use tests::oracle::{SeriesToSend, encode_remote_write_v1_request};
use tests::peer::start_prometheus;
use tests::receivers::Receivers;

const RULES: &str = r#"
groups:
- name: recorded
  rules:
  - {record: 'job:x:sum', expr: 'sum by (job) (x)'}
  - {record: 'job:x:twice', expr: 'job:x:sum * 2', labels: {kind: double, job: ''}}
  - {record: 'one', expr: '1'}
- name: alerts
  limit: 3
  rules:
  - alert: High
    expr: x > 2
    for: 2s
    labels: {severity: '{{ if gt $value 3.0 }}page{{ else }}ticket{{ end }}', empty: ''}
    annotations:
      value: '{{ $value | humanize }} of {{ $labels.instance }} in {{ $externalLabels.region }}'
      found: '{{ range query "sum by (job) (x)" | sortByLabel "job" }}{{ .Labels.job }}={{ .Value }} {{ end }}'
      wrong: '{{ $value | title }}'
      formats: '{{ printf "%.2f %q" $value $labels.job }} {{ humanizeDuration 3700 }} {{ "a.b" | reReplaceAll "\\." "-" }}'
  - {alert: Waits, expr: 'x > 0', for: 1h, keep_firing_for: 5m}
  - {alert: TooMany, expr: 'x'}
  - {alert: Never, expr: 'x < 0', annotations: {a: b}}
- name: broken
  rules:
  - {record: twice, expr: 'label_replace(x, "instance", "i", "", "")'}
  - {record: both, expr: 'x * on (job) x'}
"#;

fn write_prometheus_config_and_rules(dir: &Path, alertmanager: &str) -> Result<()> {
    std::fs::write(dir.join("rules.yml"), RULES)?;
    let config = format!(
        "global: {{evaluation_interval: 1s, external_labels: {{region: eu}}}}
rule_files: [rules.yml]
scrape_configs: []
alerting: {{alertmanagers: [{{static_configs: [{{targets: ['{alertmanager}']}}]}}]}}
"
    );
    Ok(std::fs::write(dir.join("prometheus.yml"), config)?)
}

fn input_series(now: i64) -> Vec<SeriesToSend> {
    let series = |instance: &str, job: &str, value: f64| {
        let labels = vec![
            ("__name__", "x".to_owned()),
            ("instance", instance.to_owned()),
            ("job", job.to_owned()),
        ];
        (labels, vec![(now, value)])
    };
    vec![
        series("a", "one", 1.0),
        series("b", "one", 2.5),
        series("c", "two", 1234.5),
        series("d", "two", 0.5),
    ]
}

fn get_api_data(address: &str, path: &str) -> Result<Value> {
    let (status, body) = Client::new(address).fetch_status_and_body("GET", path, &[], &[])?;
    ensure!(
        status == 200,
        "{path}: {status} {}",
        String::from_utf8_lossy(&body)
    );
    Ok(serde_json::from_slice::<Value>(&body)?["data"].clone())
}

/// Returns the values that the rules have written, by labels. The values of `ALERTS_FOR_STATE` are
/// times, so a placeholder replaces them.
fn fetch_rule_outputs(address: &str) -> Result<BTreeMap<String, String>> {
    let selector = r#"{__name__=~"job:.*|one|twice|both|ALERTS.*"}"#;
    let found = get_api_data(
        address,
        &format!("/api/v1/query?query={}", percent_encode(selector)),
    )?;
    let to_entry = |sample: &Value| {
        let labels = sample["metric"].to_string();
        let value = if labels.contains("ALERTS_FOR_STATE") {
            "a time".to_owned()
        } else {
            sample["value"][1].to_string()
        };
        (labels, value)
    };
    Ok(found["result"]
        .as_array()
        .context("a vector")?
        .iter()
        .map(to_entry)
        .collect())
}

/// Removes the fields of a rules response that depend on the time or on file paths.
fn normalize_rules_api_response(value: &mut Value) {
    match value {
        Value::Object(map) => {
            for key in ["evaluationTime", "lastEvaluation", "activeAt", "file"] {
                map.remove(key);
            }
            // Cut the series list off the error message, because its order is unspecified.
            if let Some(Value::String(error)) = map.get_mut("lastError") {
                error.truncate(error.find('[').unwrap_or(error.len()));
            }
            map.values_mut().for_each(normalize_rules_api_response);
            // Prometheus lists alerts in an unspecified order.
            if let Some(Value::Array(alerts)) = map.get_mut("alerts") {
                alerts.sort_by_key(Value::to_string);
            }
        }
        Value::Array(items) => items.iter_mut().for_each(normalize_rules_api_response),
        _ => {}
    }
}

/// Appends the differences between `ours` and `theirs` to `differences`. Fields that only Isobar
/// returns are ignored, because they are newer than Debian's Prometheus.
fn collect_differences(path: &str, theirs: &Value, ours: &Value, differences: &mut Vec<String>) {
    match (theirs, ours) {
        (Value::Object(a), Value::Object(b)) => {
            for (key, value) in a {
                collect_differences(
                    &format!("{path}.{key}"),
                    value,
                    b.get(key).unwrap_or(&Value::Null),
                    differences,
                );
            }
        }
        (Value::Array(a), Value::Array(b)) if a.len() == b.len() => {
            for (n, (a, b)) in a.iter().zip(b).enumerate() {
                collect_differences(&format!("{path}[{n}]"), a, b, differences);
            }
        }
        _ if theirs == ours => {}
        _ => differences.push(format!("{path}: Prometheus {theirs}, here {ours}")),
    }
}

/// Returns the alerts that a mock Alertmanager received, without times, and with only the path and
/// query of their links.
fn received_alerts(receivers: &Receivers) -> BTreeSet<String> {
    let bodies = receivers
        .notifications_at("/api/v2/alerts")
        .into_iter()
        .map(|request| request.body);
    let alerts = bodies.flat_map(|body| body.as_array().cloned().unwrap_or_default());
    let descriptions = alerts.map(|alert| {
        let link = alert["generatorURL"]
            .as_str()
            .and_then(|url| url.find("/graph").map(|at| url[at..].to_owned()));
        let keys: Vec<String> = alert
            .as_object()
            .into_iter()
            .flatten()
            .map(|(key, _)| key.clone())
            .collect();
        format!(
            "{} {} {link:?} {keys:?}",
            alert["labels"], alert["annotations"]
        )
    });
    descriptions.collect()
}

#[test]
fn rules_produce_the_same_output_as_prometheus() -> Result<()> {
    let binary = match tests::peer::debian_prometheus_server_path() {
        Ok(binary) => binary,
        Err(reason) => {
            has_test_prerequisites("peers", Some(reason));
            return Ok(());
        }
    };

    let dir = tempfile::tempdir()?;
    let their_alerts = Receivers::start()?;
    let our_alerts = Receivers::start()?;
    let theirs = dir.path().join("theirs");
    let (process, prometheus_address) =
        start_prometheus(&binary, &theirs, "--enable-feature=remote-write-receiver")?;
    write_prometheus_config_and_rules(&theirs, &their_alerts.address)?;
    write_prometheus_config_and_rules(dir.path(), &our_alerts.address)?;
    let file = format!(
        "--config.file={}",
        dir.path().join("prometheus.yml").display()
    );
    let mut node = Node::start(&dir.path().join("data"), &[&file])?;

    let body = encode_remote_write_v1_request(input_series(SystemClock::new().now_ms()));
    for address in [&prometheus_address, &node.address] {
        let headers = [
            ("Content-Type", "application/x-protobuf"),
            ("Content-Encoding", "snappy"),
            ("X-Prometheus-Remote-Write-Version", "0.1.0"),
        ];
        let (status, response) =
            Client::new(address).fetch_status_and_body("POST", "/api/v1/write", &headers, &body)?;
        ensure!(
            status / 100 == 2,
            "{address}: {status} {}",
            String::from_utf8_lossy(&response)
        );
    }

    // Prometheus loads its rules only now, so that the data is already there when it starts
    // evaluating.
    ensure!(
        Command::new("kill")
            .args(["-HUP", &process.0.id().to_string()])
            .status()?
            .success()
    );
    let compare_outputs = |node: &Node| -> Result<Option<()>> {
        let theirs = fetch_rule_outputs(&prometheus_address)?;
        let ours = fetch_rule_outputs(&node.address)?;
        ensure!(
            theirs.len() >= 7 && theirs == ours,
            "Prometheus: {theirs:#?}\nhere: {ours:#?}"
        );

        let mut theirs = get_api_data(&prometheus_address, "/api/v1/rules")?;
        let mut ours = get_api_data(&node.address, "/api/v1/rules")?;
        normalize_rules_api_response(&mut theirs);
        normalize_rules_api_response(&mut ours);
        let mut found = Vec::new();
        collect_differences("", &theirs, &ours, &mut found);
        ensure!(found.is_empty(), "{}", found.join("\n"));

        let theirs = received_alerts(&their_alerts);
        let ours = received_alerts(&our_alerts);
        ensure!(
            theirs.len() == 2 && theirs == ours,
            "Prometheus sent {theirs:#?}\nhere {ours:#?}"
        );
        Ok(Some(()))
    };
    node.wait_for_some("the output equals that of Prometheus", compare_outputs)
}
