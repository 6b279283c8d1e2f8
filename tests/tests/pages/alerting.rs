//! The pages of rules, alerts, silences and notifications, over a node that evaluates rules and notifies the
//! mock receivers of the demo.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use tests::node::{Node, binary};
use tests::peer::{Helper, script};

use super::browser::{self, Browser};
use super::{config, first, named, shows};

const RULES: &str = r#"
groups:
- name: demo
  rules:
  - record: demo:value
    expr: label_replace(vector(1), "n", "a", "", "") or label_replace(vector(3), "n", "b", "", "")
  - record: demo:broken
    expr: demo:value * on () demo:value
  - alert: Down
    expr: demo:value > 0
    labels: {severity: page, evil: "<img src=x>"}
    annotations: {summary: "{{ $labels.n }} is <b>down</b>", description: Look at the machine.}
  - alert: Slow
    expr: vector(1)
    for: 1h
"#;

/// The demo's stand-ins for Slack and PagerDuty: their process, their addresses, and what they say of what they are told.
fn receivers() -> Result<(Helper, [String; 2], Receiver<String>)> {
    let program = binary().with_file_name("example-receivers");
    let mut child = Command::new(&program)
        .args(["0", "0"])
        .stdout(Stdio::piped())
        .spawn()
        .with_context(|| format!("starting {}", program.display()))?;
    let mut lines = BufReader::new(child.stdout.take().context("standard output is piped")?).lines();
    let child = Helper(child);
    let mut address = || -> Result<String> {
        let line = lines.next().context("an address")??;
        Ok(line.split_once(' ').context("a name and an address")?.1.to_owned())
    };
    let addresses = [address()?, address()?];
    let (sender, said) = channel();
    std::thread::spawn(move || lines.map_while(Result::ok).try_for_each(|line| sender.send(line)));
    Ok((child, addresses, said))
}

/// A node that tells three receivers: one has Slack and PagerDuty, the others cannot be reached, and for one of them the first is told.
fn start(folder: &Path, [slack, pagerduty]: &[String; 2]) -> Result<Node> {
    std::fs::write(folder.join("rules.yml"), RULES)?;
    let text = format!(
        "route: {{receiver: team, group_by: [alertname], group_wait: 0s, group_interval: 1s, routes: [{{receiver: gone, continue: true}}, {{receiver: spared, continue: true}}, {{receiver: team}}]}}
receivers:
- name: gone
  webhook_configs: [{{url: 'http://127.0.0.1:1/'}}]
- name: spared
  webhook_configs: [{{url: 'http://127.0.0.1:1/'}}]
- name: team
  slack_configs: [{{api_url: 'http://{slack}/services/a/b/c', channel: '#ops', title: '{{{{ .CommonLabels.alertname }}}}', text: '{{{{ len .Alerts }}}} <!channel>'}}]
  pagerduty_configs: [{{url: 'http://{pagerduty}/v2/enqueue', routing_key: k, description: '{{{{ .CommonLabels.alertname }}}}'}}]
"
    );
    std::fs::write(folder.join("am.yml"), text)?;
    let flag = config(
        folder,
        "global: {evaluation_interval: 1s}\nrule_files: [rules.yml]\nisobar: {alertmanager_file: am.yml, alerting: {fallback: {spared: [team], after: 1s}}}\n",
    )?;
    Node::start(&folder.join("data"), &[&flag])
}

/// The silences of a state, as Alertmanager's API has them.
fn silences(node: &Node, state: &str) -> Result<Vec<Value>> {
    let all: Vec<Value> = serde_json::from_str(&node.get("/api/v2/silences")?.1)?;
    Ok(all.into_iter().filter(|one| one["status"]["state"] == state).collect())
}

/// What somebody else does shows by itself, at once when the page is looked at again: a silence of `n=VALUE`.
fn make_silence(browser: &mut Browser, value: &str, hours: &Value) -> Result<Value> {
    let matchers = json!([{"name": "n", "value": value, "isRegex": false, "isEqual": true}]);
    let silence = json!({"matchers": matchers, "startsAt": "2026-01-01T00:00:00Z", "endsAt": "2100-01-01T00:00:00Z",
        "createdBy": "b", "comment": "", "timeIntervals": hours});
    let how = json!({"method": "POST", "headers": {"content-type": "application/json"}, "body": silence.to_string()});
    let made = browser.js(&format!("fetch('api/v2/silences', {how}).then((answer) => answer.json())"))?;
    browser.js("document.dispatchEvent(new Event('visibilitychange'))")?;
    Ok(made)
}

/// Two clicks and a look at what they mute; then back.
fn silences_alerts(browser: &mut Browser, node: &Node) -> Result<()> {
    browser.open(&format!("http://{}/alerts", node.address))?;
    for text in [
        "2 firing",
        "0 muted",
        "1 pending",
        "b is <b>down</b>",
        "failed to notify gone",
        "notified team at",
        "notified team instead of spared",
    ] {
        browser.shows(text)?;
    }
    browser.until("document.title.startsWith('(2) Alerts')")?;
    browser.click(&named("button", "Silence all 2"), 0)?;
    browser.shows("Mutes 2 alerts that fire now:")?;
    browser.click(&named("dialog button", "Silence 2 alerts"), 0)?;
    browser.shows("Silenced until")?;
    browser.shows("0 firing")?;
    browser.shows("2 muted")?;
    let made = silences(node, "active")?;
    let matcher = json!([{"name": "alertname", "value": "Down", "isRegex": false, "isEqual": true}]);
    ensure!(made.len() == 1 && made[0]["matchers"] == matcher, "{made:?}");
    browser.click(&named("button", "Undo"), 0)?;
    browser.shows("2 firing")?;
    ensure!(silences(node, "active")?.is_empty());
    // One alert alone, and wider by a click; the second click is a key.
    browser.click(&named("td button", "Silence"), 0)?;
    browser.shows("Mutes 1 alert that fires now:")?;
    browser.click(&named(".chip", "n="), 0)?;
    browser.shows("Mutes 2 alerts that fire now:")?;
    browser.press("Escape", 0)?;
    browser.until("!document.querySelector('dialog')")?;
    ensure!(silences(node, "active")?.is_empty());
    let made = make_silence(browser, "a", &Value::Null)?;
    browser.shows("1 muted")?;
    let id = made["silenceID"].as_str().context("a silence")?;
    browser
        .js(&format!("fetch('api/v2/silence/{id}', {{method: 'DELETE'}}).then((answer) => answer.status)"))?;
    browser.is_content()
}

/// Silences are made by hand, changed and ended.
fn keeps_silences(browser: &mut Browser, node: &Node) -> Result<()> {
    browser.open(&format!("http://{}/silences", node.address))?;
    browser.shows("Nothing is silenced.")?;
    browser.click(&named("button", "New silence"), 0)?;
    browser.write("n=~a|b, severity")?;
    browser.press("Enter", 0)?;
    browser.shows("A matcher looks like this")?;
    browser.write("!=info")?;
    browser.press("Enter", 0)?;
    browser.shows("Mutes 2 alerts that fire now:")?;
    browser.click(&first("input[aria-label=Comment]"), 0)?;
    browser.write("moving")?;
    browser.click(&named("dialog button", "Silence 2 alerts"), 0)?;
    for text in ["n=~\"a|b\"", "severity!=\"info\"", "moving", "2 alerts", "1h 59m left"] {
        browser.shows(text)?;
    }
    let id = silences(node, "active")?.first().context("a silence")?["id"].clone();
    browser.click(&named("button", "Edit"), 0)?;
    browser.click(&named("dialog button", "8h"), 0)?;
    browser.click(&named("dialog button", "Update silence"), 0)?;
    browser.shows("7h 59m left")?;
    let changed = silences(node, "active")?;
    ensure!(changed.len() == 1 && changed[0]["id"] == id, "{changed:?}");
    browser.click(&named("button", "Expire"), 0)?;
    browser.shows("Nothing is silenced.")?;
    browser.shows("Expired (")?;
    ensure!(silences(node, "active")?.is_empty());
    // One that comes again keeps its hours when it is made anew.
    let hours = json!([{"weekdays": ["sunday"], "times": [{"start_time": "02:00", "end_time": "04:00"}], "location": "Europe/Berlin"}]);
    make_silence(browser, "c", &hours)?;
    browser.shows("only sunday 02:00–04:00 Europe/Berlin")?;
    browser.click(&named("button", "Expire"), 0)?;
    browser.click(&named("button", "Silence again"), 0)?;
    browser.shows("No firing alert matches")?;
    browser.click(&named("dialog button", "Silence"), 0)?;
    browser.shows("Silenced until")?;
    let again: Vec<Value> = [silences(node, "active")?, silences(node, "pending")?].concat();
    ensure!(again.len() == 1 && again[0]["timeIntervals"] == hours, "{again:?}");
    browser.is_content()
}

/// Links in messages, as Alertmanager's own texts and people's templates have them.
fn opens_links_of_messages(browser: &mut Browser, node: &Node) -> Result<()> {
    browser.open(&format!("http://{}/#/alerts?receiver=gone", node.address))?;
    browser.shows("Only alerts of receiver gone.")?;
    browser.shows("failed to notify gone")?;
    browser.open(&format!("http://{}/#/silences/new?filter=%7Balertname%3D%22Down%22%7D", node.address))?;
    browser.shows("Mutes 2 alerts that fire now:")?;
    browser.is_content()
}

#[test]
fn pages_of_alerting_do_their_work() -> Result<()> {
    if !tests::tier("browser", browser::missing()) {
        return Ok(());
    }
    let folder = tempfile::tempdir()?;
    let (_receivers, addresses, said) = receivers()?;
    let mut node = start(folder.path(), &addresses)?;
    node.eventually(Duration::from_secs(30), "both alerts fire", |node| {
        let alerts: Vec<Value> = serde_json::from_str(&node.get("/api/v2/alerts")?.1)?;
        Ok((alerts.len() == 2).then_some(()))
    })?;
    let mut wanted = vec!["Slack #ops: Down · 2 <!channel>", "PagerDuty trigger: Down"];
    while !wanted.is_empty() {
        let line =
            said.recv_timeout(Duration::from_secs(20)).with_context(|| format!("waiting for {wanted:?}"))?;
        ensure!(!line.contains("refuses"), "{line}");
        wanted.retain(|one| line != *one);
    }
    let mut browser = Browser::start()?;
    let rules = ["1 failing", "2 series: 1 … 3", "2 alerts: 1 … 3", "many-to-many", "for 1h", "pending"];
    shows(&mut browser, &node, "rules", &rules)?;
    shows(&mut browser, &node, "rules?problems=1&search=broken", &["demo:broken"])?;
    shows(
        &mut browser,
        &node,
        "notifications",
        &["first notification", "2 firing", "slack[0]", "failed", "127.0.0.1:1"],
    )?;
    silences_alerts(&mut browser, &node).context("alerts")?;
    keeps_silences(&mut browser, &node).context("silences")?;
    opens_links_of_messages(&mut browser, &node).context("links")
}

/// What `make demo` starts with, and the pictures of the manual show, is good.
#[test]
fn files_of_the_demo_are_good() -> Result<()> {
    let root = script("..");
    for args in [["check", "config", "demo/isobar.yml"], ["check", "rules", "demo/rules.yml"]] {
        let output = Command::new(binary()).args(args).current_dir(&root).output()?;
        ensure!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    }
    Ok(())
}
