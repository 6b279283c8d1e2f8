//! Alerting of a running node: from a rule file over the route to receivers, which are a server of this test; and Alertmanager's
//! API with the tools that people have.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use model::seam::{Clock as _, SystemClock};
use serde_json::{Value, json};
use tests::node::Node;
use tests::peer;
use tests::receivers::{Receivers, rules};
use tests::three;

const PATIENCE: Duration = Duration::from_secs(60);

const CONFIG: &str = "\
global: {evaluation_interval: 1s, external_labels: {region: eu}}
rule_files: [rules.yml]
isobar: {alertmanager_file: alertmanager.yml}
";

fn write_files(folder: &Path, rules: &str, alertmanager: &str) -> Result<()> {
    std::fs::write(folder.join("prometheus.yml"), CONFIG)?;
    std::fs::write(folder.join("rules.yml"), rules)?;
    Ok(std::fs::write(folder.join("alertmanager.yml"), alertmanager)?)
}

/// A node with these files.
fn node(folder: &Path, rules: &str, alertmanager: &str) -> Result<Node> {
    write_files(folder, rules, alertmanager)?;
    let flags = [
        format!("--config.file={}", folder.join("prometheus.yml").display()),
        "--web.external-url=http://isobar.example:9090/".to_owned(),
    ];
    Node::start(&folder.join("data"), &flags.each_ref().map(String::as_str))
}

#[test]
fn an_alert_is_told_to_a_webhook_and_to_slack_and_so_is_its_end() -> Result<()> {
    let receivers = Receivers::start()?;
    let folder = tempfile::tempdir()?;
    let to = &receivers.address;
    let alertmanager = format!(
        "
global: {{slack_api_url: 'http://{to}/slack/canary'}}
route: {{receiver: all, group_by: [alertname], group_wait: 0s, group_interval: 1s}}
receivers:
- name: all
  webhook_configs: [{{url: 'http://{to}/hook'}}]
  slack_configs: [{{channel: '#ops', text: '{{{{ range .Alerts }}}}{{{{ .Annotations.summary }}}}{{{{ end }}}}'}}]
"
    );
    let mut node = node(folder.path(), &rules(41), &alertmanager)?;
    let hook = node.eventually(PATIENCE, "the webhook", |_| {
        Ok(receivers.find("/hook", |body| body["status"] == "firing"))
    })?;
    let alert = &hook["alerts"][0];
    ensure!(
        alert["labels"]
            == serde_json::json!({"alertname": "High", "job": "deep", "region": "eu", "severity": "page"}),
        "{hook}"
    );
    ensure!(alert["annotations"]["summary"] == "answer of deep is 42 <!channel>", "{hook}");
    ensure!(
        alert["generatorURL"] == "http://isobar.example:9090/graph?g0.expr=answer+%3E+41&g0.tab=1",
        "{hook}"
    );
    ensure!(hook["version"] == "4" && hook["groupKey"] == "{}:{alertname=\"High\"}", "{hook}");
    let slack = node.eventually(PATIENCE, "slack", |_| Ok(receivers.find("/slack/canary", |_| true)))?;
    // What an alert says calls no channel.
    ensure!(
        slack["channel"] == "#ops" && slack["attachments"][0]["text"] == "answer of deep is 42 &lt;!channel>",
        "{slack}"
    );
    node.eventually(PATIENCE, "ALERTS", |node| {
        Ok(node
            .value("ALERTS{alertname=\"High\", alertstate=\"firing\", job=\"deep\"}", None)?
            .filter(|value| *value == 1.0))
    })?;

    std::fs::write(folder.path().join("rules.yml"), rules(50))?;
    node.signal("HUP")?;
    node.eventually(PATIENCE, "the end", |_| {
        Ok(receivers.find("/hook", |body| body["status"] == "resolved"))
    })?;
    node.eventually(PATIENCE, "no ALERTS", |node| Ok(node.value("ALERTS", None)?.is_none().then_some(())))?;
    // A broken file changes nothing.
    std::fs::write(folder.path().join("rules.yml"), "groups: [{name: a, rules: [{record: a}]}]")?;
    node.signal("HUP")?;
    node.wait_for("rule 1, \\\"a\\\": field 'expr' must be set in rule")?;
    ensure!(node.value("answer", None)? == Some(42.0));
    let (status, log) = node.stop()?;
    ensure!(status.success() && !log.join("\n").contains("canary"), "{log:?}");
    Ok(())
}

#[test]
fn a_receiver_that_does_not_answer_holds_nobody_up() -> Result<()> {
    let receivers = Receivers::start()?;
    let folder = tempfile::tempdir()?;
    let to = &receivers.address;
    let alertmanager = format!(
        "
route: {{receiver: all, group_wait: 0s, group_interval: 1s}}
receivers:
- name: all
  webhook_configs:
  - {{url: 'http://{to}/hang/canary', timeout: 1s}}
  - {{url: 'http://{to}/endless/canary'}}
  - {{url: 'http://{to}/hook'}}
"
    );
    let mut node = node(folder.path(), &rules(41), &alertmanager)?;
    node.eventually(PATIENCE, "the webhook", |_| Ok(receivers.find("/hook", |_| true)))?;
    // Both are tried again.
    let tries = |path: &str| receivers.got(path).len();
    node.eventually(PATIENCE, "more tries", |_| {
        Ok((tries("/hang/canary") > 1 && tries("/endless/canary") > 1).then_some(()))
    })?;
    ensure!(tries("/hook") == 1, "told again without a reason");
    let (status, log) = node.stop()?;
    ensure!(status.success());
    ensure!(log.iter().all(|line| line.len() < 1000 && !line.contains("canary")), "{log:?}");
    Ok(())
}

/// A route to a webhook and one to another, quickly.
fn two_webhooks(to: &str) -> String {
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
  webhook_configs: [{{url: 'http://{to}/team'}}]
- name: pager
  webhook_configs: [{{url: 'http://{to}/pager'}}]
"
    )
}

/// Receivers without a route, whose numbers, lists and secrets amtool must load from the API.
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

/// Sends JSON; the answer must be 200.
fn post(node: &Node, path: &str, body: &Value) -> Result<Value> {
    let headers = [("content-type", "application/json")];
    let (status, answer) = node.client().request("POST", path, &headers, body.to_string().as_bytes())?;
    let answer = String::from_utf8_lossy(&answer).into_owned();
    ensure!(status == 200, "{path}: {status} {answer}");
    Ok(serde_json::from_str(&answer).unwrap_or_default())
}

#[test]
fn a_malformed_alert_keeps_no_other_out() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut node = node(folder.path(), NO_RULES, "route: {receiver: a}\nreceivers: [{name: a}]")?;
    node.eventually(PATIENCE, "it takes alerts", |node| post(node, "/api/v2/alerts", &json!([])).map(Some))?;
    let alerts = json!([{"labels": {"alertname": "Bad"}, "generatorURL": "no-scheme"}, {"labels": {"alertname": "Good"}}]);
    let error = post(&node, "/api/v2/alerts", &alerts).err().context("an error")?.to_string();
    ensure!(error.contains("422") && error.contains("0.generatorURL"), "{error}");
    let listed = node.get("/api/v2/alerts")?.1;
    ensure!(listed.contains("Good") && !listed.contains("Bad"), "{listed}");
    node.wait_for("alerts were dropped").map(drop)
}

#[test]
fn a_crash_makes_nobody_hear_of_it_twice_and_ends_no_silence() -> Result<()> {
    let receivers = Receivers::start()?;
    let folder = tempfile::tempdir()?;
    let alertmanager = two_webhooks(&receivers.address);
    let mut before = node(folder.path(), NO_RULES, &alertmanager)?;
    let alert = |name: &str, more: Value| {
        let mut alert = json!({"labels": {"alertname": name, "severity": "critical"}});
        alert.as_object_mut().context("an object")?.extend(more.as_object().cloned().unwrap_or_default());
        Ok::<_, anyhow::Error>(json!([alert]))
    };
    post(&before, "/api/v2/alerts", &alert("Known", json!({}))?)?;
    before.eventually(PATIENCE, "the first alert", |_| Ok(receivers.got("/pager").pop()))?;
    let silence = json!({
        "matchers": [{"name": "alertname", "value": "Known|Quiet", "isRegex": true}],
        "startsAt": "2020-01-01T00:00:00Z", "endsAt": "2100-01-01T00:00:00Z", "createdBy": "me", "comment": "work",
    });
    let id = post(&before, "/api/v2/silences", &silence)?["silenceID"].as_str().context("an id")?.to_owned();
    // The journal is written after the outcome.
    before.eventually(PATIENCE, "the journal", |node| {
        Ok(node.api("/api/v1/notification_log")?.as_array().filter(|all| !all.is_empty()).map(|_| ()))
    })?;
    before.kill()?;

    let mut after = node(folder.path(), NO_RULES, &alertmanager)?;
    let known = after.eventually(PATIENCE, "the alert", |node| {
        let (status, body) = node.get("/api/v2/alerts")?;
        ensure!(status == 200, "{body}");
        Ok(serde_json::from_str::<Value>(&body)?.as_array().and_then(|all| all.first().cloned()))
    })?;
    ensure!(known["status"]["silencedBy"] == json!([id]), "{known}");
    ensure!(after.api("/api/v1/notification_log")?[0]["receiver"] == "pager");
    post(&after, "/api/v2/alerts", &alert("Quiet", json!({}))?)?;
    post(&after, "/api/v2/alerts", &alert("New", json!({}))?)?;
    after.eventually(PATIENCE, "the new alert", |_| {
        Ok(receivers.find("/pager", |body| body["groupLabels"]["alertname"] == "New"))
    })?;
    let (status, _) = after.client().request("DELETE", &format!("/api/v2/silence/{id}"), &[], &[])?;
    ensure!(status == 200);
    post(
        &after,
        "/api/v2/alerts",
        &alert("Known", json!({"endsAt": "2020-01-01T00:00:00Z", "startsAt": "2020-01-01T00:00:00Z"}))?,
    )?;
    after.eventually(PATIENCE, "the end of the first", |_| {
        Ok(receivers.find("/pager", |body| {
            body["status"] == "resolved" && body["groupLabels"]["alertname"] == "Known"
        }))
    })?;
    let told = |name: &str| {
        let got = receivers.got("/pager");
        got.iter()
            .filter(|got| got.body["groupLabels"]["alertname"] == name && got.body["status"] == "firing")
            .count()
    };
    ensure!((told("Known"), told("New")) == (1, 1), "{:?}", receivers.got("/pager"));
    after.stop()?;
    Ok(())
}

/// Runs a command against a node; its standard output.
fn run(mut command: Command, address: &str, args: &[&str]) -> Result<String> {
    let url = format!("--alertmanager.url=http://{address}");
    let output = command.arg(url).args(args).env("HOME", "/nonexistent").output()?;
    if !output.status.success() {
        bail!("{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    }
    Ok(String::from_utf8(output.stdout)?)
}

/// What people do with amtool.
fn works(run: impl Fn(&[&str]) -> Result<String>) -> Result<()> {
    run(&["alert", "add", "Full", "disk=sda", "severity=critical", "--annotation=summary=it is full"])?;
    let alerts = run(&["alert", "query", "disk=sda"])?;
    ensure!(alerts.contains("Full") && alerts.contains("it is full"), "{alerts}");
    let id = run(&["silence", "add", "disk=~sd.", "alertname!=Other", "--comment=new disk", "--author=me"])?;
    let silences = run(&["silence", "query", "-o", "extended"])?;
    ensure!(silences.contains(id.trim()) && silences.contains("new disk"), "{silences}");
    ensure!(!run(&["alert", "query"])?.contains("Full"), "it is silenced");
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
    let found = peer::of_package("prometheus-alertmanager", "amtool");
    if !tests::tier("peers", found.clone().err()) {
        return Ok(());
    }
    let program = found.map_err(anyhow::Error::msg)?;
    let receivers = Receivers::start()?;
    let folder = tempfile::tempdir()?;
    let mut node = node(folder.path(), NO_RULES, &(two_webhooks(&receivers.address) + UNUSED_RECEIVERS))?;
    for prefix in ["", "/alertmanager"] {
        let address = format!("{}{prefix}", node.address);
        works(|args| run(Command::new(&program), &address, args))?;
        run(Command::new(&program), &address, &["cluster", "show"])?;
    }
    node.eventually(PATIENCE, "the alert", |_| {
        Ok(receivers.find("/pager", |body| body["commonAnnotations"]["summary"] == "it is full"))
    })?;
    node.stop()?;
    Ok(())
}

#[test]
fn isobar_alert_does_what_amtool_does_and_more() -> Result<()> {
    let receivers = Receivers::start()?;
    let folder = tempfile::tempdir()?;
    let mut node = node(folder.path(), NO_RULES, &two_webhooks(&receivers.address))?;
    let address = node.address.clone();
    let isobar = |args: &[&str]| {
        let args = if args[0] == "alert" { &args[1..] } else { args };
        let mut command = Command::new(tests::node::binary());
        command.arg("alert");
        run(command, &address, args)
    };
    works(isobar)?;
    node.eventually(PATIENCE, "the journal", |_| {
        Ok(isobar(&["log", "pager"])?.contains("Full").then_some(()))
    })?;
    ensure!(!isobar(&["log", "--failed"])?.contains("Full"));
    // All hours of all days.
    let id = isobar(&["silence", "add", "-c", "night", "-d", "52w", "--times", "00:00-24:00", "disk=sda"])?;
    ensure!(!isobar(&["query"])?.contains("Full"), "it is silenced");
    let (_, silence) = node.get(&format!("/api/v2/silence/{}", id.trim()))?;
    let silence: Value = serde_json::from_str(&silence)?;
    let hours = json!([{"times": [{"start_time": "00:00", "end_time": "24:00"}]}]);
    ensure!(silence["timeIntervals"] == hours, "{silence}");
    let weekly = ["--times=02:00-04:00", "--weekdays=sunday", "--location=Europe/Berlin", "disk=sdb"];
    isobar(&[["silence", "add", "-c", "backup", "-d", "52w"].as_slice(), &weekly].concat())?;
    let shown = isobar(&["silence", "query", "disk=sdb"])?;
    ensure!(shown.contains("backup (only sunday 02:00-04:00 Europe/Berlin)"), "{shown}");
    // A bare name is that of an alert; a wrong matcher is none.
    isobar(&["silence", "add", "-c", "by name", "Full"])?;
    ensure!(isobar(&["silence", "query", "Full"])?.contains("alertname=\"Full\""));
    let wrong = isobar(&["silence", "add", "-c", "x", "disk=~("]).map_err(|error| error.to_string());
    ensure!(wrong.as_ref().is_err_and(|error| error.contains("disk=~(")), "{wrong:?}");
    let file = folder.path().join("alertmanager.yml").display().to_string();
    ensure!(isobar(&["check-config", &file])?.contains("SUCCESS"));
    isobar(&["routes", "test", "--config.file", &file, "--verify.receivers=team", "severity=warning"])?;
    ensure!(isobar(&["routes", "test", "--verify.receivers=team", "severity=critical"]).is_err());
    node.stop()?;
    Ok(())
}

#[test]
fn what_isobar_alerts_about_itself_is_explained() -> Result<()> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let read = |path: &str| std::fs::read_to_string(root.join(path)).with_context(|| path.to_owned());
    let (rules, runbooks, metrics) = (
        read("deploy/rules/isobar.yml")?,
        read("docs/operate/runbooks.md")?,
        read("docs/reference/metrics.md")?,
    );
    let mut alerts = 0;
    for line in rules.lines() {
        if let Some(name) = line.strip_prefix("  - alert: ") {
            alerts += 1;
            ensure!(
                runbooks.contains(&format!("\n## {name}\n")),
                "docs/operate/runbooks.md says nothing about {name}"
            );
            let link = format!("docs/operate/runbooks.md#{}\n", name.to_lowercase());
            ensure!(rules.contains(&link), "{name} has no link");
        }
        let Some(expr) = line.trim().strip_prefix("expr: ") else { continue };
        for word in expr.split(|c: char| !c.is_ascii_alphanumeric() && c != '_') {
            let name = word.trim_end_matches("_bucket");
            let ours =
                ["isobar_", "prometheus_", "alertmanager_"].iter().any(|prefix| name.starts_with(prefix));
            ensure!(!ours || metrics.contains(&format!("| `{name}` |")), "there is no metric {name}");
        }
    }
    ensure!(alerts > 10);
    let output = Command::new(tests::node::binary())
        .args(["test", "rules", "deploy/rules/isobar_test.yml"])
        .current_dir(&root)
        .output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

/// Groups that begin in each round of the test below.
const GROUPS: usize = 20;

/// Sends the requests of karma and of its proxy, and checks the fields that it reads.
#[test]
fn karma_works_through_a_node_without_the_lease() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let alertmanager = "route: {receiver: z, group_by: [alertname]}\nreceivers: [{name: z}, {name: a}]";
    write_files(directory.path(), NO_RULES, alertmanager)?;
    let config = format!("--config.file={}", directory.path().join("prometheus.yml").display());
    let (nodes, _) = three::start(directory.path(), &[&config])?;
    let node = &nodes[(until("a node holds the lease", || holder(&nodes))? + 1) % nodes.len()];
    let get = |path: &str| -> Result<Value> { Ok(serde_json::from_slice(&node.client().get(path)?)?) };
    let change = |method: &str, path: &str, body: &Value| -> Result<Value> {
        let headers = [
            ("content-type", "application/json"),
            ("origin", "http://karma.example"),
            ("x-forwarded-for", "192.0.2.1"),
        ];
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let (status, response) = node.client().request(method, path, &headers, body.as_bytes())?;
        ensure!(status == 200, "{method} {path}: {status} {}", String::from_utf8_lossy(&response));
        Ok(serde_json::from_slice(&response).unwrap_or_default())
    };
    // It requires 0.22.0 or later.
    ensure!(node.get("/metrics")?.1.contains("\nalertmanager_build_info{version=\"0.35.0\"} 1\n"));
    ensure!(get("/api/v2/receivers")?[0]["name"] == "z", "receivers are in the order of the file");
    post(node, "/api/v2/alerts", &json!([{"Labels": {"alertname": "A"}, "annotations": {"log": null}}]))?;
    let mut silence = json!({
        "matchers": [{"name": "alertname", "value": "(A|B)", "isRegex": true, "isEqual": true}],
        "startsAt": "2020-01-01T00:00:00.000Z", "endsAt": "2100-01-01T00:00:00.000Z", "createdBy": "me", "comment": "ACK!",
    });
    let id = until("a silence is created", || change("POST", "/api/v2/silences", &silence).map(Some))?["silenceID"].clone();
    let group = &get("/api/v2/alerts/groups")?[0];
    let alert = &group["alerts"][0];
    ensure!(group["receiver"]["name"] == "z" && group["labels"] == json!({"alertname": "A"}), "{group}");
    ensure!(alert["annotations"] == json!({"log": ""}) && alert["fingerprint"].is_string(), "{alert}");
    ensure!(
        alert["status"]
            == json!({"state": "suppressed", "silencedBy": [id], "inhibitedBy": [], "mutedBy": []})
    );
    let listed = &get("/api/v2/silences")?[0];
    ensure!(listed["id"] == id && listed["matchers"] == silence["matchers"], "{listed}");
    (silence["id"], silence["startsAt"], silence["comment"]) =
        (id.clone(), listed["startsAt"].clone(), "edited".into());
    ensure!(change("POST", "/api/v2/silences", &silence)?["silenceID"] == id, "an edit keeps the ID");
    change("DELETE", &format!("/api/v2/silence/{}", id.as_str().context("an ID")?), &Value::Null)?;
    until("the alert is active", || {
        Ok((get("/api/v2/alerts/groups")?[0]["alerts"][0]["status"]["state"] == "active").then_some(()))
    })
}

/// Ten alerts in each group of a round.
fn burst(round: usize) -> Value {
    let alert = |at: usize| json!({"labels": {"alertname": format!("Burst{round}x{}", at % GROUPS), "i": at.to_string(), "severity": "critical"}});
    (0..10 * GROUPS).map(alert).collect()
}

/// Which node does the alerting.
fn holder(nodes: &[Node]) -> Result<Option<usize>> {
    for (at, node) in nodes.iter().enumerate() {
        if node.get("/metrics")?.1.lines().any(|line| line == "isobar_alerting_here 1") {
            return Ok(Some(at));
        }
    }
    Ok(None)
}

/// Waits until `found` gives something.
fn until<T>(what: &str, mut found: impl FnMut() -> Result<Option<T>>) -> Result<T> {
    let clock = SystemClock::new();
    let deadline = clock.monotonic() + PATIENCE;
    loop {
        match found() {
            Ok(Some(value)) => return Ok(value),
            other if clock.monotonic() > deadline => bail!("{what}: {:?}", other.err()),
            _ => std::thread::park_timeout(Duration::from_millis(100)),
        }
    }
}

#[test]
fn each_node_may_die_while_alerts_come_in() -> Result<()> {
    let receivers = Receivers::start()?;
    let folder = tempfile::tempdir()?;
    write_files(folder.path(), NO_RULES, &two_webhooks(&receivers.address))?;
    let config = format!("--config.file={}", folder.path().join("prometheus.yml").display());
    let (mut nodes, address) = three::start(folder.path(), &[&config])?;
    let mut names = vec!["a", "b", "c"];
    for round in 0..3 {
        let holds = until("a node does the alerting", || holder(&nodes))?;
        // Every node takes alerts, whoever does the alerting.
        let other = (holds + 1) % 3;
        post(&nodes[other], "/api/v2/alerts", &burst(round))?;
        // Some are told of, others wait or are under way.
        until("the first of the round", || {
            Ok(receivers.find("/pager", |body| alert_name(body).starts_with(&format!("Burst{round}x"))))
        })?;
        let (name, dead) = (names.remove(holds), nodes.remove(holds));
        dead.kill()?;
        // As Prometheus: the same once more. It waits until another node does the alerting.
        post(&nodes[0], "/api/v2/alerts", &burst(round))?;
        let silences = nodes[1].get("/api/v2/silences")?;
        ensure!(silences.0 == 200, "{silences:?}");
        let (mut again, _) = three::spawn(folder.path(), name, Some(&address), &[&config])?;
        again.wait_until_ready()?;
        names.push(name);
        nodes.push(again);
    }
    let told = |name: &str| {
        let got = receivers.got("/pager").into_iter().filter(|got| alert_name(&got.body) == name);
        got.map(|got| got.headers["idempotency-key"].clone()).collect::<Vec<String>>()
    };
    let mut repeats = 0;
    for name in (0..3).flat_map(|round| (0..GROUPS).map(move |group| format!("Burst{round}x{group}"))) {
        let mut keys = until(&name, || Ok(Some(told(&name)).filter(|keys| !keys.is_empty())))?;
        repeats += keys.len() - 1;
        keys.dedup();
        ensure!(keys.len() == 1, "{name} was told in different words: {keys:?}");
    }
    // Only what was under way when a node died may come once more, and the receiver can tell.
    ensure!(repeats <= 3 * GROUPS, "{repeats} repeats");
    println!("{repeats} of {} notifications came twice, with the same key", 3 * GROUPS);
    for node in nodes {
        node.stop()?;
    }
    Ok(())
}

fn alert_name(body: &Value) -> String {
    body["groupLabels"]["alertname"].as_str().unwrap_or_default().to_owned()
}

/// A configuration with much in it, for both programs.
fn much(to: &str) -> String {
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
  webhook_configs: [{{url: 'http://{to}/rest', max_alerts: 2}}]
- name: pager
  webhook_configs: [{{url: 'http://{to}/pager', send_resolved: false}}]
- name: db
  webhook_configs: [{{url: 'http://{to}/db'}}]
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

/// What a receiver was told, without what differs between two programs: addresses, and fields that the older one lacks.
fn told_of(receivers: &Receivers) -> Vec<String> {
    let mut told = Vec::new();
    for path in ["/rest", "/pager", "/db"] {
        for mut body in receivers.got(path).into_iter().map(|got| got.body) {
            if let Some(fields) = body.as_object_mut() {
                for name in ["externalURL", "notification_reason", "routeLabels"] {
                    fields.remove(name);
                }
            }
            // JSON of this crate sorts by key.
            told.push(format!("{path} {body}"));
        }
    }
    told.sort();
    told
}

#[test]
fn the_same_is_told_as_by_debians_alertmanager() -> Result<()> {
    let found = peer::of_package("prometheus-alertmanager", "prometheus-alertmanager");
    if !tests::tier("peers", found.clone().err()) {
        return Ok(());
    }
    let program = found.map_err(anyhow::Error::msg)?;
    let (ours, theirs) = (Receivers::start()?, Receivers::start()?);
    let folder = tempfile::tempdir()?;
    let node = node(folder.path(), NO_RULES, &much(&ours.address))?;
    let config = folder.path().join("theirs.yml");
    std::fs::write(&config, much(&theirs.address))?;
    let address = tests::node::free_address()?;
    // Debian's looks for its texts below /usr/share: there it sees those of its package, wherever that was unpacked.
    let share = Path::new(&program).parent().context("a folder")?.with_file_name("share");
    let _peer = peer::Helper(
        Command::new("unshare")
            .args(["--mount", "sh", "-c", "mount --bind \"$0\" /usr/share && exec \"$@\""])
            .args([share.as_os_str(), program.as_ref()])
            .arg(format!("--config.file={}", config.display()))
            .arg(format!("--storage.path={}", folder.path().join("theirs").display()))
            .arg(format!("--web.listen-address={address}"))
            .arg("--cluster.listen-address=")
            .stderr(std::process::Stdio::null())
            .spawn()?,
    );
    let both = |path: &str, body: &Value| -> Result<()> {
        for address in [&node.address, &address] {
            let mut client = benches::http::Client::new(address);
            let headers = [("content-type", "application/json")];
            let (status, answer) = client.request("POST", path, &headers, body.to_string().as_bytes())?;
            ensure!(status == 200, "{address}{path}: {status} {}", String::from_utf8_lossy(&answer));
        }
        Ok(())
    };
    until("Debian's Alertmanager answers", || {
        let ready = benches::http::Client::new(&address).request("GET", "/-/ready", &[], &[]);
        Ok(ready.ok().filter(|(status, _)| *status == 200))
    })?;
    let silence = json!({
        "matchers": [{"name": "instance", "value": "quiet.*", "isRegex": true}],
        "startsAt": "2020-01-01T00:00:00Z", "endsAt": "2100-01-01T00:00:00Z", "createdBy": "me", "comment": "work",
    });
    both("/api/v2/silences", &silence)?;
    let now = || model::time::format_rfc3339(SystemClock::new().now_ms());
    let alert = |labels: &str, starts: &str, ends: &str| {
        let pairs = labels.split(' ').filter_map(|pair| pair.split_once('='));
        let labels: serde_json::Map<String, Value> =
            pairs.map(|(name, value)| (name.to_owned(), value.into())).collect();
        json!({"labels": labels, "annotations": {"summary": "<b>it \"is\"</b>"}, "startsAt": starts,
            "endsAt": ends, "generatorURL": "http://prom/graph?g0.expr=up"})
    };
    let all = [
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
    let far = "2100-01-01T00:00:00Z";
    // First what holds others back: Debian's looks at that a moment later than at the rest.
    let outage = |labels: &&&str| labels.contains("Outage");
    both(
        "/api/v2/alerts",
        &all.iter().filter(outage).map(|labels| alert(labels, "2026-01-02T03:04:05.678Z", far)).collect(),
    )?;
    until("the outage is told", || {
        Ok((!told_of(&ours).is_empty() && !told_of(&theirs).is_empty()).then_some(()))
    })?;
    // Older alerts skip `group_wait`, and Alertmanager may then notify in the middle of the batch.
    let starts = now();
    both("/api/v2/alerts", &all.iter().map(|labels| alert(labels, &starts, far)).collect())?;
    let same = |what: &str, count: usize| -> Result<()> {
        until(what, || Ok((told_of(&ours).len() >= count && told_of(&theirs).len() >= count).then_some(())))?;
        let (ours, theirs) = (told_of(&ours), told_of(&theirs));
        ensure!(ours == theirs, "{what}: ours\n{}\ntheirs\n{}", ours.join("\n"), theirs.join("\n"));
        Ok(())
    };
    // The groups A, B of cluster y, Outage; A for the pager; the database.
    same("the first notifications", 5)?;
    let over = now();
    both(
        "/api/v2/alerts",
        &[all[3], all[6], all[8]].iter().map(|labels| alert(labels, &starts, &over)).collect(),
    )?;
    // A and B of `rest`, the database.
    same("the ends", 8)?;
    Ok(())
}
