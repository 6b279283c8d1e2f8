//! Tests the incident page: from the demo's mock pager to a bad version or rollout, and from a
//! chart's range.

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use testkit::node::{Node, binary_path};
use tests::peer::ChildGuard;
use tests::remote_write::{Series, Version, encode_remote_write_v2, send_write_request};

use super::alerting::start_mock_receivers;
use super::browser::{self, Browser};
use super::{
    HOSTILE, HOSTILE_ESCAPED, js_for_element_with_text, js_for_first_matching_element,
    open_and_check_page, write_config_file_and_build_flag,
};

const DEMO_PORTS: [u16; 6] = [8000, 8001, 8002, 8004, 8005, 8006];

/// Starts a node with the rules, routes and history of the demo. It scrapes the example services,
/// which listen on free ports, under the instance names that they have in the demo.
fn start_demo(dir: &std::path::Path, receivers: &[String; 2]) -> Result<(Node, ChildGuard)> {
    let services = binary_path().with_file_name("example-services");
    let start = format!("--start={}", SystemClock::new().now_ms() / 1_000);
    let history = (Command::new(&services).arg(&start).arg("--history=3600")).output()?;
    ensure!(history.status.success(), "{history:?}");
    let node = Node::start(&dir.join("data"), &[])?;
    let headers = [
        ("Content-Type", "application/x-protobuf"),
        ("Content-Encoding", "snappy"),
    ];
    let (status, _) = (node.client()).fetch_status_and_body(
        "POST",
        "/api/v1/write",
        &headers,
        &history.stdout,
    )?;
    ensure!(status == 204);
    node.kill()?;

    let mut child = (Command::new(&services)
        .arg(&start)
        .args(DEMO_PORTS.map(|_| "0")))
    .stdout(Stdio::piped())
    .spawn()?;
    let lines = BufReader::new(child.stdout.take().context("standard output")?).lines();
    let child = ChildGuard(child);

    let mut config = "global: {scrape_interval: 5s, evaluation_interval: 5s}
rule_files: [rules.yml]
isobar: {alertmanager_file: alertmanager.yml}
scrape_configs:
"
    .to_owned();
    for (port, line) in DEMO_PORTS.iter().zip(lines) {
        let line = line?;
        let (job, address) = line.split_once(' ').context("a job and an address")?;
        let labels = format!("{{job: {job}, instance: 'localhost:{port}'}}");
        config += &format!(
            "- {{job_name: '{port}', honor_labels: true, static_configs: [{{targets: ['{address}'], labels: {labels}}}]}}\n"
        );
    }
    let routes = include_str!("../../../demo/alertmanager.yml")
        .replace("localhost:8010", &receivers[0])
        .replace("localhost:8011", &receivers[1]);
    std::fs::write(dir.join("alertmanager.yml"), routes)?;
    std::fs::write(
        dir.join("rules.yml"),
        include_str!("../../../demo/rules.yml"),
    )?;

    let flag = write_config_file_and_build_flag(dir, &config)?;
    Ok((Node::start(&dir.join("data"), &[&flag])?, child))
}

#[test]
fn the_link_of_the_demos_pager_leads_to_the_bad_version_and_its_route() -> Result<()> {
    if !testkit::has_test_prerequisites("browser", browser::chromium_unavailable_reason()) {
        return Ok(());
    }
    let dir = tempfile::tempdir()?;
    let (_receivers, addresses, lines) = start_mock_receivers()?;
    let (node, _services) = start_demo(dir.path(), &addresses)?;
    let page = loop {
        let line = lines.recv_timeout(testkit::HANG_TIMEOUT + Duration::from_secs(90))?;
        if line.starts_with("PagerDuty trigger: pay:") {
            break line;
        }
    };
    // The link has the machine's name, on which the node does not listen.
    let (_, parameters) = page.split_once("/incident?").context(page.clone())?;

    let browser = &mut Browser::start()?;
    browser.set_viewport(390, 844)?;
    let expected = [
        "ErrorsHigh",
        "Version 1.5.0 of pay started on localhost:8005",
    ];
    open_and_check_page(browser, &node, &format!("incident?{parameters}"), &expected)?;
    let answer = js_for_first_matching_element(".answer");
    let text = browser.eval_js(&format!("{answer}.innerText"))?;
    let text = text.as_str().context("a text")?;
    for part in [
        "Changed at the same time",
        "/charge",
        "localhost:8005",
        "1.5.0",
    ] {
        ensure!(text.contains(part), "{part}: {text}");
    }
    let fits = format!(
        "{answer}.getBoundingClientRect().bottom < innerHeight && document.body.scrollWidth <= innerWidth"
    );
    ensure!(browser.eval_js(&fits)? == true);
    browser.wait_for_js(
        "document.querySelector('.explained canvas') && document.querySelector('.change canvas')",
    )?;
    browser.wait_for_js("document.querySelector('.next a[href*=\"services?var-job=pay\"]')")?;

    browser.click_element(&js_for_element_with_text("button", "Silence"), 0)?;
    browser
        .wait_for_js("document.querySelector('dialog[open]')?.innerText.includes('ErrorsHigh')")?;
    browser.ensure_no_errors()
}

#[test]
fn the_link_of_the_demos_pager_leads_to_the_rollout_that_runs_out_of_memory() -> Result<()> {
    if !testkit::has_test_prerequisites("browser", browser::chromium_unavailable_reason()) {
        return Ok(());
    }
    let dir = tempfile::tempdir()?;
    let (_receivers, addresses, lines) = start_mock_receivers()?;
    let (node, _services) = start_demo(dir.path(), &addresses)?;
    let page = loop {
        let line = lines.recv_timeout(testkit::HANG_TIMEOUT)?;
        if line.starts_with("PagerDuty trigger: Pod shop/checkout-") {
            break line;
        }
    };
    let (_, parameters) = page.split_once("/incident?").context(page.clone())?;

    let browser = &mut Browser::start()?;
    browser.set_viewport(390, 844)?;
    let facts = ["1.7.3 → 1.8.0", "OOMKilled at their limit of 256 MiB"];
    open_and_check_page(browser, &node, &format!("incident?{parameters}"), &facts)?;
    // The answer grows while the rest of the page loads.
    browser.wait_for_js("!document.querySelector('.incident [aria-busy=true]')")?;
    let answer = js_for_first_matching_element(".answer");
    let text = browser.eval_js(&format!("{answer}.innerText"))?;
    let text = text.as_str().context("a text")?;
    for fact in facts {
        ensure!(text.contains(fact), "{fact}: {text}");
    }
    let fits = format!(
        "{answer}.getBoundingClientRect().bottom < innerHeight && document.body.scrollWidth <= innerWidth"
    );
    ensure!(browser.eval_js(&fits)? == true, "{text}");
    browser.ensure_no_errors()
}

#[test]
fn a_selected_range_and_the_command_line_show_what_changed() -> Result<()> {
    if !testkit::has_test_prerequisites("browser", browser::chromium_unavailable_reason()) {
        return Ok(());
    }
    let dir = tempfile::tempdir()?;
    let node = Node::start(&dir.path().join("data"), &[])?;
    let now = SystemClock::new().now_ms();
    let series = [
        ("wait", "", 9.0),
        ("backlog", "a", 1.0),
        ("backlog", HOSTILE, 500.0),
    ];
    let series = series.map(|(name, queue, after)| {
        let labels = [("__name__", name), ("job", "worker"), ("queue", queue)];
        let labels = &labels[..if queue.is_empty() { 2 } else { 3 }];
        (-180..=0).fold(Series::from_labels(labels), |series, minute| {
            series.with_float(
                now + minute * 60_000,
                if minute > -15 { after } else { 1.0 },
            )
        })
    });
    let body = encode_remote_write_v2(&series);
    ensure!(send_write_request(&mut node.client(), Version::V2, None, &body)?.status == 204);

    let browser = &mut Browser::start()?;
    open_and_check_page(browser, &node, "graph?g0.expr=wait&g0.tab=0", &["worker"])?;
    browser.drag_across(&js_for_first_matching_element(".chart"), 0.5, 0.95)?;
    browser.click_element(
        &js_for_element_with_text(".offer a", "What changed from"),
        0,
    )?;
    browser.wait_for_text("It rose from 1 to 500")?;
    browser.wait_for_text(HOSTILE_ESCAPED)?;
    let unknown = "incident?label=alertname%3DGone&label=job%3Dworker";
    open_and_check_page(
        browser,
        &node,
        unknown,
        &["not firing", "expression is unknown", "backlog"],
    )?;

    let server = format!("--server=http://{}", node.address);
    let output =
        (Command::new(binary_path()).args(["query", "changes", &server, "wait > 5"])).output()?;
    let text = String::from_utf8(output.stdout)?;
    ensure!(
        text.contains("1. backlog job=worker queue=<img") && !text.contains('\u{7}'),
        "{text}"
    );
    Ok(())
}
