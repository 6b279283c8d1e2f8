//! Tests the home page: on an empty node, through an incident, for a tenant's user and on a
//! frontend.

use anyhow::{Result, ensure};
use model::seam::{Clock as _, SystemClock};
use testkit::node::{Node, free_loopback_address};
use tests::remote_write::Series;

use super::browser::{self, Browser};
use super::services::{expect_text, linear_series, write_series};
use super::{
    js_for_element_with_text, js_for_first_matching_element, open_and_check_page,
    write_config_file_and_build_flag,
};

const RULES: &str = "groups: [{name: g, interval: 1s, rules: [
  {alert: Watchdog, expr: vector(1), labels: {severity: none}},
  {alert: TargetDown, expr: up == 0, labels: {severity: critical}, annotations: {summary: '<img src=x> is down'}}]}]";
const SLO: &str = "{version: prometheus/v1, service: gone, slos: [{name: errors, objective: 99, alerting: {name: Burn}, sli: {events: {
  error_query: 'rate(lost_total[{{.window}}])', total_query: 'rate(gone_total[{{.window}}])'}}}]}";
/// The bcrypt hash of `pw`.
pub(super) const PASSWORD_HASH: &str =
    "$2b$04$2CLWWe8UvB/vg5kbri4nMu9Zd7rMNlcxmH2Rbek1p/qi.A.8KLhsO";

/// Returns a job whose samples are current for the next five minutes.
pub(super) fn job_series(job: &str, errors_per_second: f64) -> [Series; 2] {
    let end = SystemClock::new().now_ms();
    [("200", 9.0), ("500", errors_per_second)].map(|(code, rate)| {
        let labels = [("code", code)];
        linear_series(end, ("http_requests_total", job), &labels, (0.0, rate))
    })
}

fn expect_tiles(browser: &mut Browser, tiles: &[(&str, &str)]) -> Result<()> {
    tiles.iter().try_for_each(|(title, text)| {
        expect_text(
            browser,
            &js_for_element_with_text(".home-tile", title),
            text,
        )
    })
}

fn wait_for_sample(node: &mut Node, query: &str) -> Result<()> {
    node.wait_for_some(query, |node| node.query_value(query, None))
        .map(drop)
}

#[test]
fn the_verdict_follows_a_node_from_empty_to_failing() -> Result<()> {
    if !testkit::has_test_prerequisites("browser", browser::chromium_unavailable_reason()) {
        return Ok(());
    }

    let dir = tempfile::tempdir()?;
    let configure = |rest: &str| {
        // The interval is also the timeout, which a busy machine must meet.
        let global = "global: {scrape_interval: 10s, evaluation_interval: 1s}";
        write_config_file_and_build_flag(dir.path(), &format!("{global}\n{rest}"))
    };
    let job = |name: &str, address: &str| {
        format!("{{job_name: {name}, static_configs: [{{targets: ['{address}']}}]}}")
    };
    let mut node = Node::start(&dir.path().join("data"), &[&configure("")?])?;
    let browser = &mut Browser::start()?;
    let empty = ["Nothing is monitored yet", "Next step: monitor a service"];
    open_and_check_page(browser, &node, "", &empty)?;

    let own = job("monitoring", &node.address);
    configure(&format!("scrape_configs: [{own}]"))?;
    node.send_signal("HUP")?;
    wait_for_sample(&mut node, "isobar_build_info")?;
    open_and_check_page(browser, &node, "home", &empty)?;
    expect_tiles(browser, &[("Targets", "1 up"), ("Isobar", "Healthy")])?;

    write_series(&node, None, &job_series("shop", 0.0))?;
    let checked = [
        "All checks pass",
        "Checked 1 service, 1 target and Isobar itself.",
    ];
    open_and_check_page(browser, &node, "home", &checked)?;
    browser.wait_for_js(&js_for_first_matching_element(
        ".next-step a[href='new-alert?template=error-rate&job=shop']",
    ))?;

    browser.block_urls(Some("*/query_range"))?;
    open_and_check_page(browser, &node, "home", &["The state is unknown"])?;
    expect_tiles(browser, &[("Services", "Unknown"), ("Targets", "1 up")])?;
    browser.block_urls(None)?;

    std::fs::write(dir.path().join("rules.yml"), RULES)?;
    std::fs::write(dir.path().join("slo.yml"), SLO)?;
    configure(&format!(
        "scrape_configs: [{own}, {}]\nrule_files: [rules.yml]\nisobar: {{slo_files: [slo.yml]}}",
        job("queue", &free_loopback_address()?)
    ))?;
    node.send_signal("HUP")?;
    wait_for_sample(&mut node, "ALERTS{alertname='TargetDown'}")?;
    wait_for_sample(&mut node, "slo:objective:ratio")?;
    let failing = [
        "Something is wrong",
        "queue: down",
        "<img src=x> is down",
        "gone / errors",
        "Connection refused",
        "Alerts are not sent anywhere",
    ];
    open_and_check_page(browser, &node, "home", &failing)?;
    expect_tiles(
        browser,
        &[
            ("Alerts", "1 firing"),
            ("SLOs", "1 at risk"),
            ("Services", "1 in trouble"),
            ("Targets", "1 down of 2"),
        ],
    )?;
    browser.set_viewport(400, 800)?;
    browser.wait_for_js("document.documentElement.scrollWidth <= innerWidth")?;

    browser.block_urls(Some("*/v1/query"))?;
    open_and_check_page(browser, &node, "home", &["Connection refused"])?;
    expect_tiles(browser, &[("Alerts", "1 firing"), ("Services", "Unknown")])?;

    // No result of the last refresh may stay on the page.
    node.kill()?;
    browser.eval_js("document.dispatchEvent(new Event('visibilitychange'))")?;
    browser.wait_for_js("document.querySelectorAll('.home-tile.unknown').length === 5")?;
    browser.wait_for_text("The state is unknown")
}

#[test]
fn a_reader_of_one_tenant_sees_only_its_state() -> Result<()> {
    if !testkit::has_test_prerequisites("browser", browser::chromium_unavailable_reason()) {
        return Ok(());
    }

    let dir = tempfile::tempdir()?;
    let data = dir.path().join("data");
    let config =
        write_config_file_and_build_flag(dir.path(), "isobar: {tenancy: {enabled: true}}")?;
    let node = Node::start(&data, &[&config])?;
    write_series(&node, Some("a"), &job_series("shop", 0.0))?;
    write_series(&node, Some("b"), &job_series("billing", 9.0))?;
    node.stop()?;

    let web = dir.path().join("web.yml");
    let users = format!("basic_auth_users: {{alice: '{PASSWORD_HASH}'}}");
    let access = "isobar: {user_roles: {alice: [read]}, user_tenants: {alice: [a]}}";
    std::fs::write(&web, format!("{users}\n{access}"))?;
    let web = format!("--web.config.file={}", web.display());
    let node = Node::start(&data, &[&config, &web])?;

    let browser = &mut Browser::start()?;
    // The browser remembers the password, but a page with one in its URL cannot use `fetch`.
    browser.open_url(&format!("http://alice:pw@{}/favicon.svg", node.address))?;
    open_and_check_page(browser, &node, "home", &["All checks pass", "shop"])?;
    expect_tiles(
        browser,
        &[("Services", "1 healthy"), ("Isobar", "No notices")],
    )?;
    let log = node.kill_and_take_log()?;
    ensure!(
        !log.iter().any(|line| line.contains("/api/v1/cluster")),
        "{log:#?}"
    );
    Ok(())
}

#[test]
fn a_frontend_shows_the_state_of_its_regions() -> Result<()> {
    if !testkit::has_test_prerequisites("browser", browser::chromium_unavailable_reason()) {
        return Ok(());
    }

    let dir = tempfile::tempdir()?;
    let flag = write_config_file_and_build_flag(dir.path(), "global: {}")?;
    let eu = Node::start(&dir.path().join("eu"), &[&flag])?;
    let us = Node::start(&dir.path().join("us"), &[&flag])?;
    write_series(&eu, None, &job_series("shop", 0.0))?;
    write_series(&us, None, &job_series("billing", 0.0))?;
    let regions = [("eu", &eu), ("us", &us)]
        .map(|(name, node)| format!("{{name: {name}, endpoints: ['http://{}']}}", node.address));
    let config = format!(
        "isobar: {{federation: {{regions: [{}]}}}}",
        regions.join(", ")
    );
    let flag = write_config_file_and_build_flag(dir.path(), &config)?;
    let frontend = Node::start(&dir.path().join("unused"), &[&flag, "--role=query"])?;

    let browser = &mut Browser::start()?;
    open_and_check_page(browser, &frontend, "home", &["All checks pass"])?;
    expect_tiles(
        browser,
        &[
            ("Services", "2 healthy"),
            ("Targets", "None"),
            ("Isobar", "Healthy 2 regions"),
        ],
    )?;

    open_and_check_page(browser, &frontend, "new-alert", &["evaluates no rules"])?;

    eu.kill()?;
    let missing = ["Something is wrong", "Region eu is not available"];
    open_and_check_page(browser, &frontend, "home", &missing)?;
    expect_tiles(browser, &[("Alerts", "Unknown"), ("Services", "Unknown")])
}

#[test]
fn a_pushed_target_that_is_down_is_on_the_page_of_targets() -> Result<()> {
    if !testkit::has_test_prerequisites("browser", browser::chromium_unavailable_reason()) {
        return Ok(());
    }

    let dir = tempfile::tempdir()?;
    let node = Node::start(dir.path(), &[])?;
    let end = SystemClock::new().now_ms();
    let targets = [("web-1:80", 1.0), ("web-2:80", 0.0)].map(|(instance, value)| {
        linear_series(end, ("up", "shop"), &[("instance", instance)], (value, 0.0))
    });
    write_series(&node, None, &targets)?;

    let browser = &mut Browser::start()?;
    open_and_check_page(browser, &node, "home", &["1 target down"])?;
    open_and_check_page(browser, &node, "targets", &["shop 1 of 2 up", "web-2:80"])
}
