//! Records what a version stores, for `tests/stored`: its data directories, its backup, and what it
//! showed of them.
//!
//! Usage: `ISOBAR_BIN=FILE record-state PREFIX` writes `PREFIX-state.tar.zst`.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use model::seam::{Clock as _, SystemClock};
use serde_json::{Value, json};
use testkit::eventually;
use testkit::http::percent_encode;
use testkit::node::{LaunchOptions, Node, binary_path};
use tests::mock_kubernetes::MockKubernetes;
use tests::stored_state::{
    Installation, NODES, OPERATOR, Recording, TEAM, TOTAL, query_path, read_view, request, write,
};

/// The fields that change although nothing is stored.
const VOLATILE: [&str; 5] = [
    "endsAt",
    "updatedAt",
    "evaluationTime",
    "lastEvaluation",
    "copies",
];

#[allow(clippy::disallowed_methods, reason = "a program of its own")]
fn main() -> Result<()> {
    let prefix = std::env::args()
        .nth(1)
        .context("usage: record-state PREFIX")?;
    let dir = tempfile::tempdir()?;
    let installation = Installation::new(dir.path())?;
    installation.sink.set_response_status(503);
    put_operator_objects(&installation.kubernetes);
    let mut nodes = installation.start(&LaunchOptions::default())?;

    store_definitions(&nodes[0])?;
    let end_ms = write_samples(&nodes[0])?;
    erase_a_series(&nodes[0], end_ms)?;
    eventually("the incident pages", || {
        let pages = installation.receivers.notifications_at("/pager");
        pages.first().map(drop).context("no page")
    })?;

    let mut views = BTreeMap::new();
    for (view, expected) in list_views(end_ms) {
        let response = eventually(&view, || {
            let mut response = read_view(&nodes[0], &nodes[3], &view)?;
            remove_volatile_fields(&mut response);
            ensure!(response.to_string().contains(expected), "{response}");
            Ok(response)
        })?;
        views.insert(view, response);
    }
    let recording = serde_json::to_string_pretty(&Recording { end_ms, views })?;
    std::fs::write(dir.path().join("recording.json"), recording)?;

    run(Command::new(binary_path())
        .args([
            "tsdb",
            "backup",
            &format!("--server=http://{}", nodes[0].address),
        ])
        .arg(format!("file://{}/backup", dir.path().display())))?;
    // One node has to replay its WAL.
    nodes.remove(2).kill()?;
    for node in nodes {
        let (status, log) = node.stop()?;
        ensure!(status.success(), "{}", log.join("\n"));
    }
    archive(dir.path(), &format!("{prefix}-state.tar.zst"))
}

fn put_operator_objects(kubernetes: &MockKubernetes) {
    let metadata = json!({"namespace": "pay", "name": "pay"});
    let rule = json!({"record": "from_object", "expr": "vector(1)"});
    let hook = json!({"urlSecret": {"name": "pay", "key": "url"}});
    for (kind, spec) in [
        (
            "v1/prometheusrules",
            json!({"groups": [{"name": "pay", "rules": [rule]}]}),
        ),
        (
            "v1/podmonitors",
            json!({"selector": {}, "podMetricsEndpoints": [{}]}),
        ),
        (
            "v1alpha1/alertmanagerconfigs",
            json!({"route": {"receiver": "team"}, "receivers": [{"name": "team", "webhookConfigs": [hook]}]}),
        ),
    ] {
        let object = json!({"metadata": metadata, "spec": spec});
        kubernetes.put_object(&format!("monitoring.coreos.com/{kind}"), object);
    }
    let url = base64::engine::general_purpose::STANDARD.encode("http://pay.invalid/");
    kubernetes.put_object(
        "v1/secrets",
        json!({"metadata": metadata, "data": {"url": url}}),
    );
}

/// Stores each kind of definition for one region and for both.
fn store_definitions(node: &Node) -> Result<()> {
    let post = |path: &str, body: &Value| {
        eventually(path, || {
            request(node, TEAM, &format!("POST {path}"), &body.to_string())
        })
    };
    for (name, regions) in [("local", ""), ("shared", "regions=all")] {
        let rule = json!({"record": format!("{name}:orders:sum"), "expr": "sum(orders_total)"});
        post(
            &format!("/config/v1/rules/{name}?{regions}"),
            &json!({"name": name, "rules": [rule]}),
        )?;
        let panel =
            json!({"type": "timeseries", "title": "Größe", "targets": [{"expr": "orders_total"}]});
        post(
            &format!("/api/v1/dashboards?{regions}"),
            &json!({"uid": name, "title": name, "panels": [panel]}),
        )?;

        let mapping = percent_encode(&json!({"job": name, "requests": "orders_total"}).to_string());
        post(
            &format!("/api/v1/mappings?name={name}&mapping={mapping}&{regions}"),
            &json!({}),
        )?;
        let events = json!({
            "error_query": "sum(rate(orders_total{code=\"500\"}[{{.window}}]))",
            "total_query": "sum(rate(orders_total[{{.window}}]))",
        });
        let slo = json!({"name": "availability", "objective": 99, "sli": {"events": events}, "alerting": {"name": "Burn"}});
        let file = json!({"version": "prometheus/v1", "service": name, "slos": [slo]});
        let file = percent_encode(&file.to_string());
        post(&format!("/api/v1/slos?slo={file}&{regions}"), &json!({}))?;
    }

    let routes = |receiver: &str| {
        let config = json!({"route": {"receiver": receiver}, "receivers": [{"name": receiver}]});
        let templates = json!({"own.tmpl": "{{ define \"own\" }}text{{ end }}"});
        json!({"alertmanager_config": config.to_string(), "template_files": templates})
    };
    post("/api/v1/alerts?regions=all", &routes("shared"))?;
    request(
        node,
        "logs",
        "POST /api/v1/alerts",
        &routes("local").to_string(),
    )?;
    let (start, end) = ("2020-01-01T00:00:00Z", "2200-01-01T00:00:00Z");
    post(
        "/api/v2/alerts",
        &json!([{"labels": {"alertname": "Posted"}, "endsAt": end}]),
    )?;
    let silence = json!({
        "matchers": [{"name": "alertname", "value": "Kept", "isRegex": false}],
        "startsAt": start, "endsAt": end, "createdBy": "shop", "comment": "kept across versions",
    });
    post("/api/v2/silences", &silence).map(drop)
}

/// Writes for some evaluations of the rules, and returns the time of the last sample.
#[allow(clippy::disallowed_methods, reason = "it paces a sender")]
fn write_samples(node: &Node) -> Result<i64> {
    let clock = SystemClock::new();
    for name in ["incident", "queued"] {
        write(node, OPERATOR, &[("__name__", name)], clock.now_ms(), 1.0)?;
    }
    for step in 1..=20 {
        let (now, value) = (clock.now_ms(), f64::from(step));
        for pod in ["a", "b"] {
            write(
                node,
                OPERATOR,
                &[("__name__", "requests_total"), ("pod", pod)],
                now,
                value,
            )?;
            let replica = [
                ("__name__", "paired"),
                ("__replica__", pod),
                ("cluster", "eu"),
            ];
            write(node, OPERATOR, &replica, now, value)?;
        }
        for (code, factor) in [("200", 999.0), ("500", 1.0)] {
            write(
                node,
                TEAM,
                &[("__name__", "orders_total"), ("code", code)],
                now,
                value * factor,
            )?;
        }
        std::thread::sleep(std::time::Duration::from_secs(1));
    }
    Ok(clock.now_ms())
}

fn erase_a_series(node: &Node, time_ms: i64) -> Result<()> {
    for user in ["erased", "kept"] {
        write(
            node,
            TEAM,
            &[("__name__", "logins"), ("user", user)],
            time_ms,
            1.0,
        )?;
    }
    let selector = percent_encode("logins{user=\"erased\"}");
    request(
        node,
        TEAM,
        &format!("POST /api/v1/admin/tsdb/delete_series?match[]={selector}"),
        "",
    )
    .map(drop)
}

/// Returns each view, with a text that it has once its state is stored.
fn list_views(end_ms: i64) -> Vec<(String, &'static str)> {
    let query = |query| query_path(query, end_ms);
    let mut views = vec![
        (
            format!("eu {OPERATOR} /api/v1/cluster/erasure"),
            "\"state\":\"complete\"",
        ),
        (
            format!("eu {OPERATOR} /api/v1/notification_log?search=Open"),
            "pager",
        ),
        (
            format!("eu {OPERATOR} /api/v1/rules?own=true&rule_name[]=from_object"),
            "\"health\":\"ok\"",
        ),
        (
            format!("eu {OPERATOR} /api/v1/scrape_pools?own=true"),
            "podMonitor/pay/pay/0",
        ),
        (format!("eu {OPERATOR} /api/v2/receivers"), "pay/pay/team"),
        (
            format!("eu {OPERATOR} /api/v2/alerts?filter=alertname%3DOpen"),
            "Open",
        ),
        (
            format!("eu {OPERATOR} {}", query_path(TOTAL, end_ms + 2000)),
            "\"40\"",
        ),
        (
            format!("eu {OPERATOR} {}", query("count_over_time(paired[1h])")),
            "\"20\"",
        ),
        (
            format!("eu {TEAM} /api/v2/alerts?filter=alertname%3DPosted"),
            "Posted",
        ),
        (
            format!("eu {TEAM} /api/v2/silences"),
            "kept across versions",
        ),
        (format!("eu {TEAM} /api/v1/dashboards?uid=local"), "Größe"),
        (format!("eu {TEAM} {}", query("logins")), "kept"),
        (
            format!("eu {TEAM} {}", query("slo:sli_error:ratio_rate5m")),
            "shared-availability",
        ),
        ("eu logs /api/v1/alerts".to_owned(), "local"),
    ];
    for region in ["eu", "us"] {
        for (path, expected) in [
            ("/config/v1/rules", "shared:orders:sum"),
            ("/api/v1/stored_rules", "shared-availability"),
            ("/api/v1/dashboards?uid=shared", "Größe"),
            ("/api/v1/mappings", "shared"),
            ("/api/v1/alerts", "own.tmpl"),
        ] {
            views.push((format!("{region} {TEAM} {path}"), expected));
        }
    }
    views
}

fn remove_volatile_fields(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(remove_volatile_fields),
        Value::Object(fields) => {
            // The end of a silence is stored, and that of a rule's alert is not.
            let is_silence = fields.contains_key("matchers");
            fields.retain(|name, _| is_silence || !VOLATILE.contains(&name.as_str()));
            fields.values_mut().for_each(remove_volatile_fields);
        }
        _ => {}
    }
}

fn archive(dir: &Path, file: &str) -> Result<()> {
    run(Command::new("tar")
        .args([
            "--create",
            "--file",
            file,
            "--use-compress-program=zstd -19",
            "--sparse",
        ])
        .args(["--owner=0", "--group=0", "--numeric-owner"])
        .args(["--exclude=LOG*", "--exclude=operator.token", "--directory"])
        .arg(dir)
        .args(NODES)
        .args(["backup", "recording.json"]))
}

fn run(command: &mut Command) -> Result<()> {
    let status = command.status()?;
    ensure!(status.success(), "{command:?}: {status}");
    Ok(())
}
