//! Tests alerting on a running node, from a rule file through the routing tree to mock receivers,
//! and the Alertmanager API with existing tools.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, bail, ensure};
use model::seam::{Clock as _, SystemClock};
use serde_json::{Value, json};
use testkit::eventually;
use testkit::node::Node;
use tests::launcher::Launcher;
use tests::peer;
use tests::receivers::{Receivers, rule_file_with_threshold_alert};

const CONFIG: &str = "\
global: {evaluation_interval: 1s, external_labels: {region: eu}}
rule_files: [rules.yml]
isobar: {alertmanager_file: alertmanager.yml}
";

fn write_config_files(dir: &Path, rules: &str, alertmanager: &str) -> Result<()> {
    std::fs::write(dir.join("prometheus.yml"), CONFIG)?;
    std::fs::write(dir.join("rules.yml"), rules)?;
    Ok(std::fs::write(dir.join("alertmanager.yml"), alertmanager)?)
}

/// Starts a node with the given rule file and Alertmanager configuration.
fn start_node_with_alerting_config(dir: &Path, rules: &str, alertmanager: &str) -> Result<Node> {
    write_config_files(dir, rules, alertmanager)?;
    let flags = [
        format!("--config.file={}", dir.join("prometheus.yml").display()),
        "--web.external-url=http://isobar.example:9090/".to_owned(),
        "--web.anonymous-roles=admin".to_owned(),
    ];
    Node::start(&dir.join("data"), &flags.each_ref().map(String::as_str))
}

#[test]
fn firing_and_resolved_alerts_are_sent_to_a_webhook_and_slack() -> Result<()> {
    let receivers = Receivers::start()?;
    let dir = tempfile::tempdir()?;
    let address = &receivers.address;
    let alertmanager = format!(
        "
global: {{slack_api_url: 'http://{address}/slack/canary'}}
route: {{receiver: all, group_by: [alertname], group_wait: 0s, group_interval: 1s}}
receivers:
- name: all
  webhook_configs: [{{url: 'http://{address}/hook'}}]
  slack_configs: [{{channel: '#ops', text: '{{{{ range .Alerts }}}}{{{{ .Annotations.summary }}}}{{{{ end }}}}'}}]
"
    );
    let mut node = start_node_with_alerting_config(
        dir.path(),
        &rule_file_with_threshold_alert(41),
        &alertmanager,
    )?;

    let hook = node.wait_for_some("the webhook", |_| {
        Ok(receivers.find_notification_body("/hook", |body| body["status"] == "firing"))
    })?;
    let alert = &hook["alerts"][0];
    ensure!(
        alert["labels"]
            == serde_json::json!({"alertname": "High", "job": "deep", "region": "eu", "severity": "page"}),
        "{hook}"
    );
    ensure!(
        alert["annotations"]["summary"] == "answer of deep is 42 <!channel>",
        "{hook}"
    );
    ensure!(
        alert["generatorURL"] == "http://isobar.example:9090/graph?g0.expr=answer+%3E+41&g0.tab=1",
        "{hook}"
    );
    ensure!(
        hook["version"] == "4" && hook["groupKey"] == "{}:{alertname=\"High\"}",
        "{hook}"
    );

    let slack = node.wait_for_some("slack", |_| {
        Ok(receivers.find_notification_body("/slack/canary", |_| true))
    })?;
    // Text from an alert is escaped, so it cannot mention a Slack channel.
    ensure!(
        slack["channel"] == "#ops"
            && slack["attachments"][0]["text"] == "answer of deep is 42 &lt;!channel>",
        "{slack}"
    );

    node.wait_for_some("ALERTS", |node| {
        Ok(node
            .query_value(
                "ALERTS{alertname=\"High\", alertstate=\"firing\", job=\"deep\"}",
                None,
            )?
            .filter(|value| *value == 1.0))
    })?;

    std::fs::write(
        dir.path().join("rules.yml"),
        rule_file_with_threshold_alert(50),
    )?;
    node.send_signal("HUP")?;
    node.wait_for_some("the resolved notification", |_| {
        Ok(receivers.find_notification_body("/hook", |body| body["status"] == "resolved"))
    })?;
    node.wait_for_some("no ALERTS", |node| {
        Ok(node.query_value("ALERTS", None)?.is_none().then_some(()))
    })?;

    // Reloading an invalid rule file keeps the previous rules.
    std::fs::write(
        dir.path().join("rules.yml"),
        "groups: [{name: a, rules: [{record: a}]}]",
    )?;
    node.send_signal("HUP")?;
    node.wait_for_log("rule 1, \\\"a\\\": field 'expr' must be set in rule")?;
    ensure!(node.query_value("answer", None)? == Some(42.0));

    let (status, log) = node.stop()?;
    ensure!(
        status.success() && !log.join("\n").contains("canary"),
        "{log:?}"
    );
    Ok(())
}

#[test]
fn an_unresponsive_receiver_does_not_block_others() -> Result<()> {
    let receivers = Receivers::start()?;
    let dir = tempfile::tempdir()?;
    let address = &receivers.address;
    let alertmanager = format!(
        "
route: {{receiver: all, group_wait: 0s, group_interval: 1s}}
receivers:
- name: all
  webhook_configs:
  - {{url: 'http://{address}/hang/canary', timeout: 1s}}
  - {{url: 'http://{address}/endless/canary'}}
  - {{url: 'http://{address}/hook'}}
"
    );

    let mut node = start_node_with_alerting_config(
        dir.path(),
        &rule_file_with_threshold_alert(41),
        &alertmanager,
    )?;
    node.wait_for_some("the webhook", |_| {
        Ok(receivers.find_notification_body("/hook", |_| true))
    })?;

    // The webhook that never responds and the one whose response never ends are both retried.
    let attempts = |path: &str| receivers.notifications_at(path).len();
    node.wait_for_some("retries", |_| {
        Ok((attempts("/hang/canary") > 1 && attempts("/endless/canary") > 1).then_some(()))
    })?;
    ensure!(
        attempts("/hook") == 1,
        "the notification was repeated without a reason"
    );

    let (status, log) = node.stop()?;
    ensure!(status.success());
    ensure!(
        log.iter()
            .all(|line| line.len() < 1000 && !line.contains("canary")),
        "{log:?}"
    );
    Ok(())
}

/// Returns an Alertmanager configuration with short intervals that routes critical alerts to
/// `pager` and all others to `team`.
fn two_webhooks_config(address: &str) -> String {
    format!(
        "
route:
  receiver: team
  group_by: [alertname]
  group_wait: 0s
  group_interval: 1s
  routes:
  - matchers: [severity=critical]
    receiver: pager
receivers:
- name: team
  webhook_configs: [{{url: 'http://{address}/team'}}]
- name: pager
  webhook_configs: [{{url: 'http://{address}/pager'}}]
"
    )
}

/// Receivers that no route uses. amtool must be able to parse their numbers, lists and secrets from
/// the configuration that the API returns.
const UNUSED_RECEIVERS: &str = "\
- name: unused
  webhook_configs: [{url: 'http://127.0.0.1:1/', max_alerts: 5, send_resolved: no}]
  telegram_configs: [{api_url: 'http://127.0.0.1:1/', bot_token: t, chat_id: -100, parse_mode: null}]
  email_configs: [{to: a@x, from: b@x, smarthost: '127.0.0.1:smtp', html: '{{ 1 | default }}', auth_password: p}]
  slack_configs:
  - api_url: HTTP://127.0.0.1:1/
    http_config: {proxy_url: 'http://u:p@127.0.0.1:1', proxy_connect_header: {A: [b]}}
";

const NO_RULES: &str = "groups: []";

/// Posts JSON and returns the response body. Fails unless the status is 200.
fn post_json(node: &Node, path: &str, body: &Value) -> Result<Value> {
    let headers = [("content-type", "application/json")];
    let (status, response) =
        node.client()
            .fetch_status_and_body("POST", path, &headers, body.to_string().as_bytes())?;
    let response = String::from_utf8_lossy(&response).into_owned();
    ensure!(status == 200, "{path}: {status} {response}");
    Ok(serde_json::from_str(&response).unwrap_or_default())
}

#[test]
fn a_malformed_alert_does_not_block_valid_ones() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut node = start_node_with_alerting_config(
        dir.path(),
        NO_RULES,
        "route: {receiver: a}\nreceivers: [{name: a}]",
    )?;
    node.wait_for_some("the node accepts alerts", |node| {
        post_json(node, "/api/v2/alerts", &json!([])).map(Some)
    })?;

    let alerts = json!([{"labels": {"alertname": "Bad"}, "generatorURL": "no-scheme"}, {"labels": {"alertname": "Good"}}]);
    let error = post_json(&node, "/api/v2/alerts", &alerts)
        .err()
        .context("an error")?
        .to_string();
    ensure!(
        error.contains("422") && error.contains("0.generatorURL"),
        "{error}"
    );

    let listed = node.http_get("/api/v2/alerts")?.1;
    ensure!(
        listed.contains("Good") && !listed.contains("Bad"),
        "{listed}"
    );
    node.wait_for_log("alerts were dropped").map(drop)
}

#[test]
fn a_crash_repeats_no_notification_and_loses_no_silence() -> Result<()> {
    let receivers = Receivers::start()?;
    let dir = tempfile::tempdir()?;
    let alertmanager = two_webhooks_config(&receivers.address);
    let mut node = start_node_with_alerting_config(dir.path(), NO_RULES, &alertmanager)?;
    let build_alert = |name: &str, extra_fields: Value| {
        let mut alert = json!({"labels": {"alertname": name, "severity": "critical"}});
        alert
            .as_object_mut()
            .context("an object")?
            .extend(extra_fields.as_object().cloned().unwrap_or_default());
        Ok::<_, anyhow::Error>(json!([alert]))
    };

    post_json(&node, "/api/v2/alerts", &build_alert("Known", json!({}))?)?;
    node.wait_for_some("the first alert", |_| {
        Ok(receivers.notifications_at("/pager").pop())
    })?;

    // The notification log entry is written only after the delivery has finished.
    node.wait_for_some("the notification log entry", |node| {
        Ok(node
            .get_api_data("/api/v1/notification_log")?
            .as_array()
            .filter(|all| !all.is_empty())
            .map(|_| ()))
    })?;

    // That entry is listed before it is durable. A confirmed silence persists all earlier changes.
    let silence = json!({
        "matchers": [{"name": "alertname", "value": "Known|Quiet", "isRegex": true}],
        "startsAt": "2020-01-01T00:00:00Z", "endsAt": "2100-01-01T00:00:00Z", "createdBy": "me", "comment": "work",
    });
    let id = post_json(&node, "/api/v2/silences", &silence)?["silenceID"]
        .as_str()
        .context("an id")?
        .to_owned();
    node.kill()?;

    let mut restarted = start_node_with_alerting_config(dir.path(), NO_RULES, &alertmanager)?;
    let restored_alert = restarted.wait_for_some("the alert", |node| {
        let (status, body) = node.http_get("/api/v2/alerts")?;
        ensure!(status == 200, "{body}");
        Ok(serde_json::from_str::<Value>(&body)?
            .as_array()
            .and_then(|all| all.first().cloned()))
    })?;
    ensure!(
        restored_alert["status"]["silencedBy"] == json!([id]),
        "{restored_alert}"
    );
    ensure!(restarted.get_api_data("/api/v1/notification_log")?[0]["receiver"] == "pager");

    post_json(
        &restarted,
        "/api/v2/alerts",
        &build_alert("Quiet", json!({}))?,
    )?;
    post_json(
        &restarted,
        "/api/v2/alerts",
        &build_alert("New", json!({}))?,
    )?;
    restarted.wait_for_some("the new alert", |_| {
        Ok(receivers
            .find_notification_body("/pager", |body| body["groupLabels"]["alertname"] == "New"))
    })?;

    let (status, _) = restarted.client().fetch_status_and_body(
        "DELETE",
        &format!("/api/v2/silence/{id}"),
        &[],
        &[],
    )?;
    ensure!(status == 200);
    post_json(
        &restarted,
        "/api/v2/alerts",
        &build_alert(
            "Known",
            json!({"endsAt": "2020-01-01T00:00:00Z", "startsAt": "2020-01-01T00:00:00Z"}),
        )?,
    )?;
    restarted.wait_for_some("the first alert is resolved", |_| {
        Ok(receivers.find_notification_body("/pager", |body| {
            body["status"] == "resolved" && body["groupLabels"]["alertname"] == "Known"
        }))
    })?;

    let firing_notifications = |name: &str| {
        let requests = receivers.notifications_at("/pager");
        requests
            .iter()
            .filter(|got| {
                got.body["groupLabels"]["alertname"] == name && got.body["status"] == "firing"
            })
            .count()
    };
    ensure!(
        (firing_notifications("Known"), firing_notifications("New")) == (1, 1),
        "{:?}",
        receivers.notifications_at("/pager")
    );
    restarted.stop()?;
    Ok(())
}

/// Runs `command` against the Alertmanager API at `address` and returns its standard output.
fn run_alert_cli(mut command: Command, address: &str, args: &[&str]) -> Result<String> {
    let url = format!("--alertmanager.url=http://{address}");
    let output = command
        .arg(url)
        .args(args)
        .env("HOME", "/nonexistent")
        .output()?;
    if !output.status.success() {
        bail!("{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    }
    Ok(String::from_utf8(output.stdout)?)
}

/// Runs the common amtool commands through `run` and checks their output.
fn run_and_verify_amtool_commands(run: impl Fn(&[&str]) -> Result<String>) -> Result<()> {
    run(&[
        "alert",
        "add",
        "Full",
        "disk=sda",
        "severity=critical",
        "--annotation=summary=it is full",
    ])?;
    let alerts = run(&["alert", "query", "disk=sda"])?;
    ensure!(
        alerts.contains("Full") && alerts.contains("it is full"),
        "{alerts}"
    );

    let id = run(&[
        "silence",
        "add",
        "disk=~sd.",
        "alertname!=Other",
        "--comment=new disk",
        "--author=me",
    ])?;
    let silences = run(&["silence", "query", "-o", "extended"])?;
    ensure!(
        silences.contains(id.trim()) && silences.contains("new disk"),
        "{silences}"
    );
    ensure!(
        !run(&["alert", "query"])?.contains("Full"),
        "the alert is silenced"
    );
    ensure!(run(&["alert", "query", "--silenced"])?.contains("Full"));

    run(&["silence", "update", "--duration=3h", id.trim()])?;
    run(&["silence", "expire", id.trim()])?;
    ensure!(run(&["silence", "query", "--expired"])?.contains("new disk"));
    ensure!(run(&["alert", "query"])?.contains("Full"));

    let config = run(&["config", "show"])?;
    ensure!(config.contains("group_interval"), "{config}");
    let routes = run(&["config", "routes", "show"])?;
    ensure!(routes.contains("receiver: pager"), "{routes}");
    ensure!(run(&["config", "routes", "test", "severity=critical"])?.trim() == "pager");
    Ok(())
}

#[test]
fn amtool_works_unchanged() -> Result<()> {
    let binary_lookup = peer::debian_package_binary("prometheus-alertmanager", "amtool");
    if !testkit::has_test_prerequisites("peers", binary_lookup.clone().err()) {
        return Ok(());
    }

    let amtool = binary_lookup.map_err(anyhow::Error::msg)?;
    let receivers = Receivers::start()?;
    let dir = tempfile::tempdir()?;
    let mut node = start_node_with_alerting_config(
        dir.path(),
        NO_RULES,
        &(two_webhooks_config(&receivers.address) + UNUSED_RECEIVERS),
    )?;

    for prefix in ["", "/alertmanager"] {
        let address = format!("{}{prefix}", node.address);
        run_and_verify_amtool_commands(|args| {
            run_alert_cli(Command::new(&amtool), &address, args)
        })?;
        run_alert_cli(Command::new(&amtool), &address, &["cluster", "show"])?;
    }

    node.wait_for_some("the alert", |_| {
        Ok(receivers.find_notification_body("/pager", |body| {
            body["commonAnnotations"]["summary"] == "it is full"
        }))
    })?;
    node.stop()?;
    Ok(())
}

#[test]
fn isobar_alert_supports_amtool_commands_and_extensions() -> Result<()> {
    let receivers = Receivers::start()?;
    let dir = tempfile::tempdir()?;
    let mut node = start_node_with_alerting_config(
        dir.path(),
        NO_RULES,
        &two_webhooks_config(&receivers.address),
    )?;
    let address = node.address.clone();
    let isobar = |args: &[&str]| {
        let args = if args[0] == "alert" { &args[1..] } else { args };
        let mut command = Command::new(testkit::node::binary_path());
        command.arg("alert");
        run_alert_cli(command, &address, args)
    };

    run_and_verify_amtool_commands(isobar)?;
    node.wait_for_some("the notification log entry", |_| {
        Ok(isobar(&["log", "pager"])?.contains("Full").then_some(()))
    })?;
    ensure!(!isobar(&["log", "--failed"])?.contains("Full"));

    // A recurring silence that covers all hours of every day.
    let id = isobar(&[
        "silence",
        "add",
        "-c",
        "night",
        "-d",
        "52w",
        "--times",
        "00:00-24:00",
        "disk=sda",
    ])?;
    ensure!(
        !isobar(&["query"])?.contains("Full"),
        "the alert is silenced"
    );
    let (_, silence) = node.http_get(&format!("/api/v2/silence/{}", id.trim()))?;
    let silence: Value = serde_json::from_str(&silence)?;
    let hours = json!([{"times": [{"start_time": "00:00", "end_time": "24:00"}]}]);
    ensure!(silence["timeIntervals"] == hours, "{silence}");

    let weekly = [
        "--times=02:00-04:00",
        "--weekdays=sunday",
        "--location=Europe/Berlin",
        "disk=sdb",
    ];
    isobar(
        &[
            ["silence", "add", "-c", "backup", "-d", "52w"].as_slice(),
            &weekly,
        ]
        .concat(),
    )?;
    let shown = isobar(&["silence", "query", "disk=sdb"])?;
    ensure!(
        shown.contains("backup (only sunday 02:00-04:00 Europe/Berlin)"),
        "{shown}"
    );

    // A bare name matches `alertname`. An invalid matcher is rejected instead of being treated as a
    // name.
    isobar(&["silence", "add", "-c", "by name", "Full"])?;
    ensure!(isobar(&["silence", "query", "Full"])?.contains("alertname=\"Full\""));
    let invalid =
        isobar(&["silence", "add", "-c", "x", "disk=~("]).map_err(|error| error.to_string());
    ensure!(
        invalid
            .as_ref()
            .is_err_and(|error| error.contains("disk=~(")),
        "{invalid:?}"
    );

    let file = dir.path().join("alertmanager.yml").display().to_string();
    ensure!(isobar(&["check-config", &file])?.contains("SUCCESS"));
    isobar(&[
        "routes",
        "test",
        "--config.file",
        &file,
        "--verify.receivers=team",
        "severity=warning",
    ])?;
    ensure!(
        isobar(&[
            "routes",
            "test",
            "--verify.receivers=team",
            "severity=critical"
        ])
        .is_err()
    );
    node.stop()?;
    Ok(())
}

#[test]
fn self_monitoring_alerts_have_runbooks_and_use_documented_metrics() -> Result<()> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let read =
        |path: &str| std::fs::read_to_string(root.join(path)).with_context(|| path.to_owned());
    let rules = read("deploy/rules/isobar.yml")?;
    let runbooks = read("docs/operate/runbooks.md")?;
    let metrics = read("docs/reference/metrics.md")?;

    let mut alerts = 0;
    for line in rules.lines() {
        if let Some(name) = line.strip_prefix("  - alert: ") {
            alerts += 1;
            ensure!(
                runbooks.contains(&format!("\n## {name}\n")),
                "docs/operate/runbooks.md has no section for {name}"
            );
            let link = format!("docs/operate/runbooks.md#{}\n", name.to_lowercase());
            ensure!(rules.contains(&link), "{name} has no link");
        }

        let Some(expr) = line.trim().strip_prefix("expr: ") else {
            continue;
        };
        for word in expr.split(|c: char| !c.is_ascii_alphanumeric() && c != '_') {
            let name = word.trim_end_matches("_bucket");
            let is_isobar_metric = ["isobar_", "prometheus_", "alertmanager_"]
                .iter()
                .any(|prefix| name.starts_with(prefix));
            ensure!(
                !is_isobar_metric || metrics.contains(&format!("| `{name}` |")),
                "there is no metric {name}"
            );
        }
    }
    ensure!(alerts > 10);

    let output = Command::new(testkit::node::binary_path())
        .args(["test", "rules", "deploy/rules/isobar_test.yml"])
        .arg("deploy/rules/isobar_hours_test.yml")
        .current_dir(&root)
        .output()?;
    ensure!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}

/// The number of alert groups that [`build_alert_burst`] creates in each round.
const GROUPS: usize = 20;

/// Sends the requests that the karma alert dashboard and its proxy send, and checks the response
/// fields that karma reads.
#[test]
fn karma_dashboard_works_through_a_node_without_the_alerting_lease() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let alertmanager =
        "route: {receiver: z, group_by: [alertname]}\nreceivers: [{name: z}, {name: a}]";
    write_config_files(directory.path(), NO_RULES, alertmanager)?;
    let config = format!(
        "--config.file={}",
        directory.path().join("prometheus.yml").display()
    );
    let flags = [&config, "--web.anonymous-roles=silence"];
    let (nodes, _) = Launcher::new(directory.path(), &flags).start()?;
    let node = &nodes[(eventually("a node holds the lease", || {
        find_lease_holder(&nodes)?.context("no holder")
    })? + 1)
        % nodes.len()];

    let get =
        |path: &str| -> Result<Value> { Ok(serde_json::from_slice(&node.client().get(path)?)?) };
    let send_as_karma = |method: &str, path: &str, body: &Value| -> Result<Value> {
        let headers = [
            ("content-type", "application/json"),
            ("origin", "http://karma.example"),
            ("x-forwarded-for", "192.0.2.1"),
        ];
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        let (status, response) =
            node.client()
                .fetch_status_and_body(method, path, &headers, body.as_bytes())?;
        ensure!(
            status == 200,
            "{method} {path}: {status} {}",
            String::from_utf8_lossy(&response)
        );
        Ok(serde_json::from_slice(&response).unwrap_or_default())
    };

    // The karma dashboard requires Alertmanager 0.22.0 or later.
    ensure!(
        node.http_get("/metrics")?
            .1
            .contains("\nalertmanager_build_info{version=\"0.35.0\"} 1\n")
    );
    ensure!(
        get("/api/v2/receivers")?[0]["name"] == "z",
        "receivers are in the order of the file"
    );

    post_json(
        node,
        "/api/v2/alerts",
        &json!([{"Labels": {"alertname": "A"}, "annotations": {"log": null}}]),
    )?;
    let mut silence = json!({
        "matchers": [{"name": "alertname", "value": "(A|B)", "isRegex": true, "isEqual": true}],
        "startsAt": "2020-01-01T00:00:00.000Z", "endsAt": "2100-01-01T00:00:00.000Z", "createdBy": "me", "comment": "ACK!",
    });
    let id = eventually("a silence is created", || {
        send_as_karma("POST", "/api/v2/silences", &silence)
    })?["silenceID"]
        .clone();

    let group = &get("/api/v2/alerts/groups")?[0];
    let alert = &group["alerts"][0];
    ensure!(
        group["receiver"]["name"] == "z" && group["labels"] == json!({"alertname": "A"}),
        "{group}"
    );
    ensure!(
        alert["annotations"] == json!({"log": ""}) && alert["fingerprint"].is_string(),
        "{alert}"
    );
    ensure!(
        alert["status"]
            == json!({"state": "suppressed", "silencedBy": [id], "inhibitedBy": [], "mutedBy": []})
    );

    let listed = &get("/api/v2/silences")?[0];
    ensure!(
        listed["id"] == id && listed["matchers"] == silence["matchers"],
        "{listed}"
    );
    (silence["id"], silence["startsAt"], silence["comment"]) =
        (id.clone(), listed["startsAt"].clone(), "edited".into());
    ensure!(
        send_as_karma("POST", "/api/v2/silences", &silence)?["silenceID"] == id,
        "an edit keeps the ID"
    );

    send_as_karma(
        "DELETE",
        &format!("/api/v2/silence/{}", id.as_str().context("an ID")?),
        &Value::Null,
    )?;
    eventually("the alert is active", || {
        let groups = get("/api/v2/alerts/groups")?;
        ensure!(
            groups[0]["alerts"][0]["status"]["state"] == "active",
            "{groups}"
        );
        Ok(())
    })
}

/// Returns the alerts that the test posts in round number `round`: ten for each alert group.
fn build_alert_burst(round: usize) -> Value {
    let alert = |i: usize| json!({"labels": {"alertname": format!("Burst{round}x{}", i % GROUPS), "i": i.to_string(), "severity": "critical"}});
    (0..10 * GROUPS).map(alert).collect()
}

/// Returns the index of the node that holds the alerting lease.
fn find_lease_holder(nodes: &[Node]) -> Result<Option<usize>> {
    for (i, node) in nodes.iter().enumerate() {
        if node
            .http_get("/metrics")?
            .1
            .lines()
            .any(|line| line == "isobar_alerting_here 1")
        {
            return Ok(Some(i));
        }
    }
    Ok(None)
}

#[test]
fn notifications_survive_killing_the_lease_holder_during_alert_bursts() -> Result<()> {
    let receivers = Receivers::start()?;
    let dir = tempfile::tempdir()?;
    write_config_files(
        dir.path(),
        NO_RULES,
        &two_webhooks_config(&receivers.address),
    )?;
    let config = format!(
        "--config.file={}",
        dir.path().join("prometheus.yml").display()
    );
    let (mut nodes, cluster) = Launcher::new(dir.path(), &[&config]).start()?;

    let mut names = vec!["a", "b", "c"];
    for round in 0..3 {
        let holder = eventually("a node holds the alerting lease", || {
            find_lease_holder(&nodes)?.context("no holder")
        })?;
        // Every node accepts alerts, whether or not it holds the alerting lease.
        let other = (holder + 1) % 3;
        post_json(&nodes[other], "/api/v2/alerts", &build_alert_burst(round))?;
        // Wait only for the first notification, so that the others are still queued or in flight
        // when the node is killed.
        eventually("the first notification of the round", || {
            receivers
                .find_notification_body("/pager", |body| {
                    alertname_of_notification(body).starts_with(&format!("Burst{round}x"))
                })
                .context("no notification")
        })?;

        let name = names.remove(holder);
        let dead = nodes.remove(holder);
        dead.kill()?;
        // The first request blocks until another node holds the lease, even if it is not idempotent.
        if round == 1 {
            let silence = json!({
                "matchers": [{"name": "alertname", "value": "Other", "isRegex": false}],
                "startsAt": "2020-01-01T00:00:00Z", "endsAt": "2100-01-01T00:00:00Z",
                "createdBy": "test", "comment": "during a failover",
            });
            post_json(&nodes[0], "/api/v2/silences", &silence)?;
        }
        // Resend the alerts, as Prometheus does.
        post_json(&nodes[0], "/api/v2/alerts", &build_alert_burst(round))?;
        let silences = nodes[1].http_get("/api/v2/silences")?;
        ensure!(silences.0 == 200, "{silences:?}");

        let restarted = cluster.member(name).start()?;
        names.push(name);
        nodes.push(restarted);
    }

    let idempotency_keys = |name: &str| {
        let requests = receivers
            .notifications_at("/pager")
            .into_iter()
            .filter(|request| alertname_of_notification(&request.body) == name);
        requests
            .map(|got| got.headers["idempotency-key"].clone())
            .collect::<Vec<String>>()
    };

    let mut repeats = 0;
    for name in
        (0..3).flat_map(|round| (0..GROUPS).map(move |group| format!("Burst{round}x{group}")))
    {
        let mut keys = eventually(&name, || {
            let keys = idempotency_keys(&name);
            ensure!(!keys.is_empty(), "no notification");
            Ok(keys)
        })?;
        repeats += keys.len() - 1;
        keys.dedup();
        ensure!(
            keys.len() == 1,
            "{name} was notified with different keys: {keys:?}"
        );
    }

    // Only notifications in flight when a node died may be repeated, and their idempotency key lets
    // the receiver detect that.
    ensure!(repeats <= 3 * GROUPS, "{repeats} repeats");
    println!(
        "{repeats} of {} notifications came twice, with the same key",
        3 * GROUPS
    );
    for node in nodes {
        node.stop()?;
    }
    Ok(())
}

fn alertname_of_notification(body: &Value) -> String {
    body["groupLabels"]["alertname"]
        .as_str()
        .unwrap_or_default()
        .to_owned()
}

/// Returns a configuration that uses many routing features, for both Isobar and Alertmanager.
fn complex_routing_config(address: &str) -> String {
    format!(
        "
route:
  receiver: rest
  group_by: [alertname, cluster]
  group_wait: 1s
  group_interval: 2s
  routes:
  - matchers: [severity=critical, 'team!~\"ops|dev\"']
    receiver: pager
    continue: true
  - match_re: {{service: 'db.*'}}
    receiver: db
    group_by: ['...']
    routes:
    - matchers: [severity=info]
      receiver: nobody
  - matchers: [severity=night]
    receiver: rest
    mute_time_intervals: [always]
receivers:
- name: rest
  webhook_configs: [{{url: 'http://{address}/rest', max_alerts: 2}}]
- name: pager
  webhook_configs: [{{url: 'http://{address}/pager', send_resolved: false}}]
- name: db
  webhook_configs: [{{url: 'http://{address}/db'}}]
- name: nobody
inhibit_rules:
- source_matchers: [alertname=Outage]
  target_matchers: [severity=warning]
  equal: [cluster]
time_intervals:
- name: always
  time_intervals: [{{weekdays: ['sunday:saturday']}}]
"
    )
}

/// Returns the sorted notifications without the fields that differ between Isobar and Alertmanager:
/// URLs, and fields that the older Alertmanager lacks.
fn normalized_notifications(receivers: &Receivers) -> Vec<String> {
    let mut notifications = Vec::new();
    for path in ["/rest", "/pager", "/db"] {
        for mut body in receivers
            .notifications_at(path)
            .into_iter()
            .map(|got| got.body)
        {
            if let Some(fields) = body.as_object_mut() {
                for name in [
                    "externalURL",
                    "incidentURL",
                    "notification_reason",
                    "routeLabels",
                ] {
                    fields.remove(name);
                }
            }
            // `serde_json` writes object keys in sorted order.
            notifications.push(format!("{path} {body}"));
        }
    }
    notifications.sort();
    notifications
}

#[test]
fn notifications_match_debians_alertmanager() -> Result<()> {
    let binary_lookup =
        peer::debian_package_binary("prometheus-alertmanager", "prometheus-alertmanager");
    if !testkit::has_test_prerequisites("peers", binary_lookup.clone().err()) {
        return Ok(());
    }

    let binary = binary_lookup.map_err(anyhow::Error::msg)?;
    let isobar_received = Receivers::start()?;
    let alertmanager_received = Receivers::start()?;
    let dir = tempfile::tempdir()?;
    let node = start_node_with_alerting_config(
        dir.path(),
        NO_RULES,
        &complex_routing_config(&isobar_received.address),
    )?;

    let config = dir.path().join("theirs.yml");
    std::fs::write(
        &config,
        complex_routing_config(&alertmanager_received.address),
    )?;
    let address = testkit::node::free_loopback_address()?;
    // Debian's Alertmanager loads its templates from /usr/share, so mount the unpacked package's
    // directory there.
    let share = Path::new(&binary)
        .parent()
        .context("a directory")?
        .with_file_name("share");
    let _peer = peer::ChildGuard(
        Command::new("unshare")
            .args([
                "--mount",
                "sh",
                "-c",
                "mount --bind \"$0\" /usr/share && exec \"$@\"",
            ])
            .args([share.as_os_str(), binary.as_ref()])
            .arg(format!("--config.file={}", config.display()))
            .arg(format!(
                "--storage.path={}",
                dir.path().join("theirs").display()
            ))
            .arg(format!("--web.listen-address={address}"))
            .arg("--cluster.listen-address=")
            .stderr(std::process::Stdio::null())
            .spawn()?,
    );

    let post_to_both = |path: &str, body: &Value| -> Result<()> {
        for address in [&node.address, &address] {
            let mut client = testkit::http::Client::new(address);
            let headers = [("content-type", "application/json")];
            let (status, response) = client.fetch_status_and_body(
                "POST",
                path,
                &headers,
                body.to_string().as_bytes(),
            )?;
            ensure!(
                status == 200,
                "{address}{path}: {status} {}",
                String::from_utf8_lossy(&response)
            );
        }
        Ok(())
    };

    eventually("Debian's Alertmanager is ready", || {
        testkit::http::Client::new(&address).get("/-/ready")
    })?;
    let silence = json!({
        "matchers": [{"name": "instance", "value": "quiet.*", "isRegex": true}],
        "startsAt": "2020-01-01T00:00:00Z", "endsAt": "2100-01-01T00:00:00Z", "createdBy": "me", "comment": "work",
    });
    post_to_both("/api/v2/silences", &silence)?;

    let now = || model::time::format_rfc3339(SystemClock::new().now_ms());
    let alert = |labels: &str, starts: &str, ends: &str| {
        let pairs = labels.split(' ').filter_map(|pair| pair.split_once('='));
        let labels: serde_json::Map<String, Value> = pairs
            .map(|(name, value)| (name.to_owned(), value.into()))
            .collect();
        json!({"labels": labels, "annotations": {"summary": "<b>it \"is\"</b>"}, "startsAt": starts,
            "endsAt": ends, "generatorURL": "http://prom/graph?g0.expr=up"})
    };

    let label_sets = [
        "alertname=A cluster=x severity=critical instance=1",
        "alertname=A cluster=x severity=critical instance=2",
        "alertname=A cluster=x severity=critical instance=quiet1",
        "alertname=A cluster=x severity=page instance=3 job=b",
        "alertname=A cluster=x severity=page instance=4 job=a",
        "alertname=B cluster=x severity=warning instance=1",
        "alertname=B cluster=y severity=warning instance=1",
        "alertname=Outage cluster=x instance=1 severity=critical team=ops",
        "alertname=Slow cluster=x service=db-1 severity=page",
        "alertname=Slow cluster=x service=db-2 severity=info",
        "alertname=C severity=night",
    ];
    let far_future = "2100-01-01T00:00:00Z";

    // Send the inhibiting alert first, because Debian's Alertmanager updates inhibitions slightly
    // later than it processes other alerts.
    let is_outage = |labels: &&&str| labels.contains("Outage");
    post_to_both(
        "/api/v2/alerts",
        &label_sets
            .iter()
            .filter(is_outage)
            .map(|labels| alert(labels, "2026-01-02T03:04:05.678Z", far_future))
            .collect(),
    )?;
    eventually("the outage notification arrives", || {
        ensure!(!normalized_notifications(&isobar_received).is_empty());
        ensure!(!normalized_notifications(&alertmanager_received).is_empty());
        Ok(())
    })?;

    // The alerts must start now: older alerts skip `group_wait`, and Alertmanager may then notify
    // in the middle of the batch.
    let starts = now();
    post_to_both(
        "/api/v2/alerts",
        &label_sets
            .iter()
            .map(|labels| alert(labels, &starts, far_future))
            .collect(),
    )?;

    let check_same_notifications = |description: &str, count: usize| -> Result<()> {
        eventually(description, || {
            let counts = [&isobar_received, &alertmanager_received]
                .map(|received| normalized_notifications(received).len());
            ensure!(counts.iter().all(|found| *found >= count), "{counts:?}");
            Ok(())
        })?;
        let isobar_received = normalized_notifications(&isobar_received);
        let alertmanager_received = normalized_notifications(&alertmanager_received);
        ensure!(
            isobar_received == alertmanager_received,
            "{description}: ours\n{}\ntheirs\n{}",
            isobar_received.join("\n"),
            alertmanager_received.join("\n")
        );
        Ok(())
    };

    // Expect five notifications: groups A, B (cluster y) and Outage for the receiver `rest`, group
    // A for `pager`, and one group for `db`.
    check_same_notifications("the first notifications", 5)?;

    let ends = now();
    post_to_both(
        "/api/v2/alerts",
        &[label_sets[3], label_sets[6], label_sets[8]]
            .iter()
            .map(|labels| alert(labels, &starts, &ends))
            .collect(),
    )?;
    // Expect three more notifications: groups A and B for the receiver `rest`, and the group for
    // `db`.
    check_same_notifications("the resolved notifications", 8)?;
    Ok(())
}
