//! Tests the web UI pages for rules, alerts, silences and notifications, on a node that evaluates
//! rules and notifies the mock receivers of the demo.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc::{Receiver, channel};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use testkit::node::{Node, binary_path};
use tests::peer::{ChildGuard, script_path};

use super::browser::{self, Browser};
use super::{
    js_for_element_with_text, js_for_first_matching_element, open_and_check_page,
    write_config_file_and_build_flag,
};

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

/// Starts the demo's mock Slack and PagerDuty receivers. Returns their process, their addresses,
/// and a channel with the lines that they print for notifications.
pub(super) fn start_mock_receivers() -> Result<(ChildGuard, [String; 2], Receiver<String>)> {
    let executable = binary_path().with_file_name("example-receivers");
    let mut child = Command::new(&executable)
        .args(["0", "0"])
        .stdout(Stdio::piped())
        .spawn()
        .with_context(|| format!("starting {}", executable.display()))?;
    let mut lines =
        BufReader::new(child.stdout.take().context("standard output is piped")?).lines();
    let child = ChildGuard(child);

    let mut next_address = || -> Result<String> {
        let line = lines.next().context("an address")??;
        Ok(line
            .split_once(' ')
            .context("a name and an address")?
            .1
            .to_owned())
    };
    let addresses = [next_address()?, next_address()?];

    let (sender, output_lines) = channel();
    std::thread::spawn(move || {
        lines
            .map_while(Result::ok)
            .try_for_each(|line| sender.send(line))
    });
    Ok((child, addresses, output_lines))
}

/// Starts a node with three receivers. `team` has Slack and PagerDuty; `gone` and `spared` are
/// unreachable, and `spared` falls back to `team`.
fn start_alerting_node(dir: &Path, [slack, pagerduty]: &[String; 2]) -> Result<Node> {
    std::fs::write(dir.join("rules.yml"), RULES)?;
    let text = format!(
        "route: {{receiver: team, group_by: [alertname], group_wait: 0s, group_interval: 1s, routes: [{{receiver: gone, continue: true}}, {{receiver: spared, continue: true}}, {{receiver: team}}]}}
receivers:
- name: gone
  webhook_configs: [{{url: 'http://127.0.0.1:1/'}}]
- name: spared
  webhook_configs: [{{url: 'http://127.0.0.1:1/'}}]
- name: team
  slack_configs: [{{api_url: 'http://{slack}/services/a/b/c', channel: '#ops', title: '{{{{ .CommonLabels.alertname }}}}', text: '{{{{ len .Alerts }}}} <!channel>'}}]
  pagerduty_configs: [{{url: 'http://{pagerduty}/v2/enqueue', routing_key: 0123456789abcdef0123456789abcdef, description: '{{{{ .CommonLabels.alertname }}}}'}}]
"
    );
    std::fs::write(dir.join("am.yml"), text)?;

    let flag = write_config_file_and_build_flag(
        dir,
        "global: {evaluation_interval: 1s}\nrule_files: [rules.yml]\nisobar: {alertmanager_file: am.yml, alerting: {fallback: {spared: [team], after: 1s}}}\n",
    )?;
    Node::start(&dir.join("data"), &[&flag])
}

/// Returns the silences in `state`, as listed by the Alertmanager API.
fn silences_in_state(node: &Node, state: &str) -> Result<Vec<Value>> {
    let silences: Vec<Value> = serde_json::from_str(&node.http_get("/api/v2/silences")?.1)?;
    Ok(silences
        .into_iter()
        .filter(|silence| silence["status"]["state"] == state)
        .collect())
}

/// Creates a silence for `n=<value>` through the API, as another user would, and triggers the
/// refresh that a page does when it becomes visible again.
fn create_silence_via_api(
    browser: &mut Browser,
    value: &str,
    time_intervals: &Value,
) -> Result<Value> {
    let matchers = json!([{"name": "n", "value": value, "isRegex": false, "isEqual": true}]);
    let silence = json!({"matchers": matchers, "startsAt": "2026-01-01T00:00:00Z", "endsAt": "2100-01-01T00:00:00Z",
        "createdBy": "b", "comment": "", "timeIntervals": time_intervals});
    let fetch_options = json!({"method": "POST", "headers": {"content-type": "application/json"}, "body": silence.to_string()});
    let response = browser.eval_js(&format!(
        "fetch('api/v2/silences', {fetch_options}).then((answer) => answer.json())"
    ))?;
    browser.eval_js("document.dispatchEvent(new Event('visibilitychange'))")?;
    Ok(response)
}

/// Silences alerts with two clicks, checks the preview of the muted alerts, and undoes the silence.
fn check_silencing_from_alerts_page(browser: &mut Browser, node: &Node) -> Result<()> {
    browser.open_url(&format!("http://{}/alerts", node.address))?;
    for text in [
        "2 firing",
        "0 muted",
        "1 pending",
        "b is <b>down</b>",
        "failed to notify gone",
        "notified team at",
        "notified team instead of spared",
    ] {
        browser.wait_for_text(text)?;
    }
    browser.wait_for_js("document.title.startsWith('(2) Alerts')")?;

    browser.click_element(&js_for_element_with_text("button", "Silence all 2"), 0)?;
    browser.wait_for_text("Mutes 2 alerts that fire now:")?;
    browser.click_element(
        &js_for_element_with_text("dialog button", "Silence 2 alerts"),
        0,
    )?;
    browser.wait_for_text("Silenced until")?;
    browser.wait_for_text("0 firing")?;
    browser.wait_for_text("2 muted")?;
    let created = silences_in_state(node, "active")?;
    let matcher =
        json!([{"name": "alertname", "value": "Down", "isRegex": false, "isEqual": true}]);
    ensure!(
        created.len() == 1 && created[0]["matchers"] == matcher,
        "{created:?}"
    );

    browser.click_element(&js_for_element_with_text("button", "Undo"), 0)?;
    browser.wait_for_text("2 firing")?;
    ensure!(silences_in_state(node, "active")?.is_empty());

    // Silence a single alert, widen the silence with a click, and cancel it with Escape.
    browser.click_element(&js_for_element_with_text("td button", "Silence"), 0)?;
    browser.wait_for_text("Mutes 1 alert that fires now:")?;
    browser.click_element(&js_for_element_with_text(".chip", "n="), 0)?;
    browser.wait_for_text("Mutes 2 alerts that fire now:")?;
    browser.press_key("Escape", 0)?;
    browser.wait_for_js("!document.querySelector('dialog')")?;
    ensure!(silences_in_state(node, "active")?.is_empty());

    let created = create_silence_via_api(browser, "a", &Value::Null)?;
    browser.wait_for_text("1 muted")?;
    let id = created["silenceID"].as_str().context("a silence")?;
    browser.eval_js(&format!(
        "fetch('api/v2/silence/{id}', {{method: 'DELETE'}}).then((answer) => answer.status)"
    ))?;
    browser.ensure_no_errors()
}

/// Creates, edits and expires silences on the silences page.
fn check_silences_page(browser: &mut Browser, node: &Node) -> Result<()> {
    browser.open_url(&format!("http://{}/silences", node.address))?;
    browser.wait_for_text("Nothing is silenced.")?;
    browser.click_element(&js_for_element_with_text("button", "New silence"), 0)?;
    browser.type_text("n=~a|b, severity")?;
    browser.press_key("Enter", 0)?;
    browser.wait_for_text("A matcher looks like this")?;
    browser.type_text("!=info")?;
    browser.press_key("Enter", 0)?;
    browser.wait_for_text("Mutes 2 alerts that fire now:")?;

    browser.click_element(
        &js_for_first_matching_element("input[aria-label=Comment]"),
        0,
    )?;
    browser.type_text("moving")?;
    browser.click_element(
        &js_for_element_with_text("dialog button", "Silence 2 alerts"),
        0,
    )?;
    for text in [
        "n=~\"a|b\"",
        "severity!=\"info\"",
        "moving",
        "2 alerts",
        "1h 59m left",
    ] {
        browser.wait_for_text(text)?;
    }

    let id = silences_in_state(node, "active")?
        .first()
        .context("a silence")?["id"]
        .clone();
    browser.click_element(&js_for_element_with_text("button", "Edit"), 0)?;
    browser.click_element(&js_for_element_with_text("dialog button", "8h"), 0)?;
    browser.click_element(
        &js_for_element_with_text("dialog button", "Update silence"),
        0,
    )?;
    browser.wait_for_text("7h 59m left")?;
    let changed = silences_in_state(node, "active")?;
    ensure!(changed.len() == 1 && changed[0]["id"] == id, "{changed:?}");

    browser.click_element(&js_for_element_with_text("button", "Expire"), 0)?;
    browser.wait_for_text("Nothing is silenced.")?;
    browser.wait_for_text("Expired (")?;
    ensure!(silences_in_state(node, "active")?.is_empty());

    // A recurring silence keeps its time intervals when it is recreated.
    let time_intervals = json!([{"weekdays": ["sunday"], "times": [{"start_time": "02:00", "end_time": "04:00"}], "location": "Europe/Berlin"}]);
    create_silence_via_api(browser, "c", &time_intervals)?;
    browser.wait_for_text("only sunday 02:00–04:00 Europe/Berlin")?;
    browser.click_element(&js_for_element_with_text("button", "Expire"), 0)?;
    // Until then, the button is that of the silence before.
    browser.wait_for_text("Expired: n=\"c\"")?;
    browser.wait_for_text("Nothing is silenced.")?;
    browser.click_element(&js_for_element_with_text("button", "Silence again"), 0)?;
    browser.wait_for_text("No firing alert matches")?;
    browser.click_element(&js_for_element_with_text("dialog button", "Silence"), 0)?;
    browser.wait_for_text("Silenced until")?;
    let recreated: Vec<Value> = [
        silences_in_state(node, "active")?,
        silences_in_state(node, "pending")?,
    ]
    .concat();
    ensure!(
        recreated.len() == 1 && recreated[0]["timeIntervals"] == time_intervals,
        "{recreated:?}"
    );
    browser.ensure_no_errors()
}

/// Checks the links that Alertmanager's default templates and custom templates put into
/// notifications.
fn check_notification_links(browser: &mut Browser, node: &Node) -> Result<()> {
    browser.open_url(&format!("http://{}/#/alerts?receiver=gone", node.address))?;
    browser.wait_for_text("Only alerts of receiver gone.")?;
    browser.wait_for_text("failed to notify gone")?;
    browser.open_url(&format!(
        "http://{}/#/silences/new?filter=%7Balertname%3D%22Down%22%7D",
        node.address
    ))?;
    browser.wait_for_text("Mutes 2 alerts that fire now:")?;
    browser.ensure_no_errors()
}

#[test]
fn alerting_pages_work() -> Result<()> {
    if !testkit::has_test_prerequisites("browser", browser::chromium_unavailable_reason()) {
        return Ok(());
    }

    let dir = tempfile::tempdir()?;
    let (_receivers, addresses, output_lines) = start_mock_receivers()?;
    let mut node = start_alerting_node(dir.path(), &addresses)?;
    node.wait_for_some("both alerts fire", |node| {
        let alerts: Vec<Value> = serde_json::from_str(&node.http_get("/api/v2/alerts")?.1)?;
        Ok((alerts.len() == 2).then_some(()))
    })?;

    let mut expected = vec!["Slack #ops: Down · 2 <!channel>", "PagerDuty trigger: Down"];
    while !expected.is_empty() {
        let line = output_lines
            .recv_timeout(testkit::HANG_TIMEOUT)
            .with_context(|| format!("waiting for {expected:?}"))?;
        ensure!(!line.contains("refuses"), "{line}");
        let text = line.split(" http://").next();
        expected.retain(|pending| text != Some(pending));
    }

    let mut browser = Browser::start()?;
    let rules = [
        "1 failing",
        "2 series: 1 … 3",
        "2 alerts: 1 … 3",
        "many-to-many",
        "for 1h",
        "pending",
    ];
    open_and_check_page(&mut browser, &node, "rules", &rules)?;
    open_and_check_page(
        &mut browser,
        &node,
        "rules?problems=1&search=broken",
        &["demo:broken"],
    )?;
    open_and_check_page(
        &mut browser,
        &node,
        "notifications",
        &[
            "first notification",
            "2 firing",
            "slack[0]",
            "failed",
            "127.0.0.1:1",
        ],
    )?;

    check_silencing_from_alerts_page(&mut browser, &node).context("alerts")?;
    check_silences_page(&mut browser, &node).context("silences")?;
    check_notification_links(&mut browser, &node).context("links")
}

/// The configuration and rules that `make demo` and the manual's screenshots use are valid.
#[test]
fn demo_files_are_valid() -> Result<()> {
    let root = script_path("..");
    for args in [
        ["check", "config", "demo/isobar.yml"],
        ["check", "rules", "demo/rules.yml"],
    ] {
        let output = Command::new(binary_path())
            .args(args)
            .current_dir(&root)
            .output()?;
        ensure!(
            output.status.success(),
            "{args:?}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
    }
    Ok(())
}
