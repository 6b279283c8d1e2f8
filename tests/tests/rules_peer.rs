//! The same rules over the same data, here and by Debian's Prometheus: the same series, states and alerts.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use benches::http::{Client, encoded};
use model::seam::{Clock as _, SystemClock};
use serde_json::Value;
use tests::node::Node;
use tests::oracle::{SeriesToSend, write_body};
use tests::peer::start_prometheus;
use tests::receivers::Receivers;
use tests::tier;

/// Prometheus tells nobody before it has found its alertmanagers, and then again only after a minute.
const PATIENCE: Duration = Duration::from_secs(120);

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

fn config(folder: &Path, alertmanager: &str) -> Result<()> {
    std::fs::write(folder.join("rules.yml"), RULES)?;
    let config = format!(
        "global: {{evaluation_interval: 1s, external_labels: {{region: eu}}}}
rule_files: [rules.yml]
scrape_configs: []
alerting: {{alertmanagers: [{{static_configs: [{{targets: ['{alertmanager}']}}]}}]}}
"
    );
    Ok(std::fs::write(folder.join("prometheus.yml"), config)?)
}

fn data(now: i64) -> Vec<SeriesToSend> {
    let series = |instance: &str, job: &str, value: f64| {
        let labels =
            vec![("__name__", "x".to_owned()), ("instance", instance.to_owned()), ("job", job.to_owned())];
        (labels, vec![(now, value)])
    };
    vec![
        series("a", "one", 1.0),
        series("b", "one", 2.5),
        series("c", "two", 1234.5),
        series("d", "two", 0.5),
    ]
}

fn api(address: &str, path: &str) -> Result<Value> {
    let (status, body) = Client::new(address).request("GET", path, &[], &[])?;
    ensure!(status == 200, "{path}: {status} {}", String::from_utf8_lossy(&body));
    Ok(serde_json::from_slice::<Value>(&body)?["data"].clone())
}

/// Everything that rules have written, by labels; the values of `ALERTS_FOR_STATE` are times.
fn written(address: &str) -> Result<BTreeMap<String, String>> {
    let all = r#"{__name__=~"job:.*|one|twice|both|ALERTS.*"}"#;
    let found = api(address, &format!("/api/v1/query?query={}", encoded(all)))?;
    let one = |sample: &Value| {
        let labels = sample["metric"].to_string();
        let value = if labels.contains("ALERTS_FOR_STATE") {
            "a time".to_owned()
        } else {
            sample["value"][1].to_string()
        };
        (labels, value)
    };
    Ok(found["result"].as_array().context("a vector")?.iter().map(one).collect())
}

/// Takes out what depends on the moment or on where things are.
fn still(value: &mut Value) {
    match value {
        Value::Object(map) => {
            for key in ["evaluationTime", "lastEvaluation", "activeAt", "file"] {
                map.remove(key);
            }
            // Series that are named in errors come in no order.
            if let Some(Value::String(error)) = map.get_mut("lastError") {
                error.truncate(error.find('[').unwrap_or(error.len()));
            }
            map.values_mut().for_each(still);
            // Prometheus shows them in any order.
            if let Some(Value::Array(alerts)) = map.get_mut("alerts") {
                alerts.sort_by_key(Value::to_string);
            }
        }
        Value::Array(items) => items.iter_mut().for_each(still),
        _ => {}
    }
}

/// Where `ours` differs from `theirs`; what only we have is newer than Debian's version.
fn differences(at: &str, theirs: &Value, ours: &Value, found: &mut Vec<String>) {
    match (theirs, ours) {
        (Value::Object(a), Value::Object(b)) => {
            for (key, value) in a {
                differences(&format!("{at}.{key}"), value, b.get(key).unwrap_or(&Value::Null), found);
            }
        }
        (Value::Array(a), Value::Array(b)) if a.len() == b.len() => {
            for (n, (a, b)) in a.iter().zip(b).enumerate() {
                differences(&format!("{at}[{n}]"), a, b, found);
            }
        }
        _ if theirs == ours => {}
        _ => found.push(format!("{at}: Prometheus {theirs}, here {ours}")),
    }
}

/// What an alertmanager was told, without times; of links only what follows the server.
fn told(receivers: &Receivers) -> BTreeSet<String> {
    let bodies = receivers.got("/api/v2/alerts").into_iter().map(|got| got.body);
    let alerts = bodies.flat_map(|body| body.as_array().cloned().unwrap_or_default());
    let shown = alerts.map(|alert| {
        let link =
            alert["generatorURL"].as_str().and_then(|url| url.find("/graph").map(|at| url[at..].to_owned()));
        let keys: Vec<String> = alert.as_object().into_iter().flatten().map(|(key, _)| key.clone()).collect();
        format!("{} {} {link:?} {keys:?}", alert["labels"], alert["annotations"])
    });
    shown.collect()
}

#[test]
fn rules_give_what_prometheus_gives() -> Result<()> {
    let program = match tests::peer::prometheus() {
        Ok(program) => program,
        Err(why) => {
            tier("peers", Some(why));
            return Ok(());
        }
    };
    let folder = tempfile::tempdir()?;
    let (their_alerts, our_alerts) = (Receivers::start()?, Receivers::start()?);
    let theirs = folder.path().join("theirs");
    let (process, peer) = start_prometheus(&program, &theirs, "--enable-feature=remote-write-receiver")?;
    config(&theirs, &their_alerts.address)?;
    config(folder.path(), &our_alerts.address)?;
    let file = format!("--config.file={}", folder.path().join("prometheus.yml").display());
    let mut node = Node::start(&folder.path().join("data"), &[&file])?;
    let body = write_body(data(SystemClock::new().now_ms()));
    for address in [&peer, &node.address] {
        let headers = [
            ("Content-Type", "application/x-protobuf"),
            ("Content-Encoding", "snappy"),
            ("X-Prometheus-Remote-Write-Version", "0.1.0"),
        ];
        let (status, answer) = Client::new(address).request("POST", "/api/v1/write", &headers, &body)?;
        ensure!(status / 100 == 2, "{address}: {status} {}", String::from_utf8_lossy(&answer));
    }
    // It reads its rules only now, so that both begin with the data there.
    ensure!(Command::new("kill").args(["-HUP", &process.0.id().to_string()]).status()?.success());
    let same = |node: &Node| -> Result<Option<()>> {
        let (theirs, ours) = (written(&peer)?, written(&node.address)?);
        ensure!(theirs.len() >= 7 && theirs == ours, "Prometheus: {theirs:#?}\nhere: {ours:#?}");
        let (mut theirs, mut ours) = (api(&peer, "/api/v1/rules")?, api(&node.address, "/api/v1/rules")?);
        still(&mut theirs);
        still(&mut ours);
        let mut found = Vec::new();
        differences("", &theirs, &ours, &mut found);
        ensure!(found.is_empty(), "{}", found.join("\n"));
        let (theirs, ours) = (told(&their_alerts), told(&our_alerts));
        ensure!(theirs.len() == 2 && theirs == ours, "Prometheus told {theirs:#?}\nhere {ours:#?}");
        Ok(Some(()))
    };
    node.eventually(PATIENCE, "the same as Prometheus", same)
}
