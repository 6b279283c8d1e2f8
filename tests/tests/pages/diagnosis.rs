//! Tests the diagnostic pages of the web UI: slow queries, usage, routing, external Alertmanagers,
//! a failed reload, and the manual.

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use testkit::node::Node;
use tests::launcher::Launcher;
use tests::remote_write::{Version, encode_remote_write_v2, send_write_request};

use super::browser::{self, Browser, CTRL};
use super::{
    build_web_ui_test_series, js_for_element_with_text, js_for_first_matching_element,
    open_and_check_page, write_config_file_and_build_flag,
};

const RULES: &str = "groups: [{name: a, interval: 1s, rules: [
  {alert: Urgent, expr: vector(1), labels: {severity: critical}, annotations: {impact: No payments, runbook_url: 'docs/operate/runbooks.md#isobarnodedown'}},
  {alert: Minor, expr: vector(1), labels: {severity: info}}]}]";
const ROUTES: &str = "receivers: [{name: team}, {name: pager}, {name: db}]
route: {receiver: team, routes: [{matchers: [severity=critical], receiver: pager, continue: true}, {matchers: ['team=~d.*'], receiver: db}]}";

#[test]
fn query_stats_and_usage_span_all_nodes_but_hide_other_tenants() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (nodes, _) = Launcher::new(
        dir.path(),
        &["--tenancy.enabled", "--cluster.replication-factor=1"],
    )
    .start()?;
    let now = SystemClock::new().now_ms();
    ensure!(
        send_write_request(
            &mut nodes[0].client(),
            Version::V2,
            None,
            &encode_remote_write_v2(&build_web_ui_test_series(now))
        )?
        .status
            == 204
    );

    let path = format!(
        "/api/v1/query_explain?analyze=true&time={}&query=max(sum+by(method)(rate(demo_requests_total[5m])))",
        now / 1_000
    );
    let analysis = nodes[1].get_api_data(&path)?["analysis"].take();
    let series_counts = |list: &str| {
        Vec::from_iter(
            analysis[list]
                .as_array()
                .into_iter()
                .flatten()
                .filter_map(|row| row["cost"]["series"].as_u64()),
        )
    };
    ensure!(
        series_counts("steps") == [1, 2, 3]
            && series_counts("shards").len() > 1
            && series_counts("shards").iter().sum::<u64>() == 3,
        "{analysis}"
    );

    nodes
        .iter()
        .try_for_each(|node| node.instant_query("vector(1)", None).map(drop))?;
    ensure!(
        nodes[2]
            .client()
            .fetch_status_and_body(
                "GET",
                "/api/v1/query?query=secret",
                &[("X-Scope-OrgID", "shop")],
                b""
            )?
            .0
            == 200
    );
    let top = nodes[0].get_api_data("/api/v1/status/top_queries")?;
    ensure!(
        top["mostFrequent"][0]["count"] == 3
            && top["mostFrequent"][0]["address"] == "127.0.0.1"
            && !top.to_string().contains("secret"),
        "{top}"
    );
    ensure!(
        nodes[0]
            .get_api_data("/api/v1/status/top_queries?all_tenants=true")?
            .to_string()
            .contains("secret")
    );

    for node in &nodes {
        ensure!(node.get_api_data("/api/v1/routes?label[]=a%3Db")?["matched"] == true);
    }
    let usage = nodes[0].get_api_data("/api/v1/status/usage")?;
    ensure!(
        ["a", "b", "c"]
            .iter()
            .all(|name| usage[name]["disk"]["usedBytes"].as_u64() > Some(0)),
        "{usage}"
    );
    Ok(())
}

fn check_alerts_page_filters(browser: &mut Browser, node: &Node) -> Result<()> {
    for path in [
        "alerts?search=severity%3Dcritical",
        "alerts?search=payments+severity!~i.*",
        "#/alerts?filter={alertname=\"Urgent\",severity=~\"c.*\"}",
    ] {
        browser.open_url(&format!("http://{}/{path}", node.address))?;
        browser.wait_for_text("impact: No payments")?;
        ensure!(
            browser.eval_js("document.body.innerText.includes('Minor')")? == false,
            "{path}"
        );
    }
    browser.wait_for_js(&js_for_element_with_text("a", "Graph"))?;
    browser
        .wait_for_js(&js_for_first_matching_element(
            "a[href='manual?page=operate/runbooks.md#isobarnodedown']",
        ))
        .map(drop)
}

fn check_query_autocomplete_and_explain_tab(browser: &mut Browser, node: &Node) -> Result<()> {
    open_and_check_page(browser, node, "graph", &["Execute"])?;
    browser.press_key(" ", CTRL)?;
    browser.wait_for_js("document.querySelector('[role=option]').textContent.startsWith('up')")?;
    browser.type_text("topk(3, ")?;
    browser.wait_for_js("document.querySelector('.signature b').textContent === 'vector'")?;
    browser.type_text("rate(up[")?;
    browser.wait_for_js(&js_for_element_with_text("[role=option]", "15m"))?;

    open_and_check_page(
        browser,
        node,
        "graph?g0.expr=sum(ALERTS)&g0.tab=explain",
        &["Peak memory", "The query on each shard alone"],
    )?;
    open_and_check_page(
        browser,
        node,
        "top-queries",
        &["Most frequent", "count(ALERTS)", "127.0.0.1"],
    )
}

/// Checks that the help link of each page points to a section of the manual.
fn check_help_links_point_to_manual(browser: &mut Browser, node: &Node) -> Result<()> {
    let (_, script) = node.http_get("/ui/app.js")?;
    let links: Vec<&str> = script
        .split('"')
        .filter(|text| text.contains(".md"))
        .collect();
    ensure!(links.len() > 20);

    for link in links {
        let (page, anchor) = link.split_once('#').unwrap_or((link, ""));
        let text = node.get_api_data(&format!("/api/v1/manual?page={page}"))?;
        ensure!(
            text.as_str()
                .context(link.to_owned())?
                .to_lowercase()
                .replace(' ', "-")
                .contains(&format!("#-{anchor}")),
            "{link}"
        );
    }

    open_and_check_page(browser, node, "manual", &["Isobar documentation"])?;
    browser
        .wait_for_js(&js_for_first_matching_element(
            "td a[href='manual?page=operate/slos.md']",
        ))
        .map(drop)
}

#[test]
fn pages_show_alert_routing_and_failure_reasons() -> Result<()> {
    if !testkit::has_test_prerequisites("browser", browser::chromium_unavailable_reason()) {
        return Ok(());
    }

    let dir = tempfile::tempdir()?;
    let unreachable_target = "static_configs: [{targets: ['127.0.0.1:1']}]";
    std::fs::write(dir.path().join("rules.yml"), RULES)?;
    std::fs::write(dir.path().join("am.yml"), ROUTES)?;
    let common = format!(
        "rule_files: [rules.yml]\nscrape_configs: [{{job_name: a, scrape_interval: 1s, {unreachable_target}}}]\n"
    );
    let flag = write_config_file_and_build_flag(
        dir.path(),
        &format!("{common}alerting: {{alertmanagers: [{{{unreachable_target}}}]}}"),
    )?;
    let mut node = Node::start(
        &dir.path().join("data"),
        &[&flag, "--rules.alert.resend-delay=1s"],
    )?;

    let wait_for_body = |node: &mut Node, path: &str, text: &str| {
        node.wait_for_some(text, |node| {
            Ok(node.http_get(path)?.1.contains(text).then_some(()))
        })
    };
    wait_for_body(
        &mut node,
        "/api/v1/query?query=count(ALERTS)*count(up)",
        "\"2\"",
    )?;
    wait_for_body(&mut node, "/api/v1/alertmanagers", "127.0.0.1:1")?;

    let mut browser = Browser::start()?;
    open_and_check_page(
        &mut browser,
        &node,
        "alerts",
        &["sent to an external Alertmanager", "Minor"],
    )?;
    ensure!(browser.eval_js("document.body.innerText.includes('No notifications')")? == false);
    open_and_check_page(&mut browser, &node, "silences?new=1", &["have no effect"])?;
    browser.wait_for_js(&format!(
        "{}.disabled && !document.querySelector('dialog')",
        js_for_element_with_text("button", "New silence")
    ))?;

    open_and_check_page(
        &mut browser,
        &node,
        "targets",
        &[
            "1 job, 1 target",
            "\": failed to connect: Connection refused (nothing listens on that port)",
        ],
    )?;
    open_and_check_page(
        &mut browser,
        &node,
        "tsdb-status",
        &["Samples per second", " free of "],
    )?;
    check_query_autocomplete_and_explain_tab(&mut browser, &node)?;
    check_help_links_point_to_manual(&mut browser, &node)?;
    check_alerts_page_filters(&mut browser, &node)?;

    write_config_file_and_build_flag(
        dir.path(),
        &format!("{common}isobar: {{alertmanager_file: am.yml}}"),
    )?;
    node.send_signal("HUP")?;
    wait_for_body(&mut node, "/api/v2/alerts/groups", "pager")?;
    open_and_check_page(
        &mut browser,
        &node,
        "routing?labels=severity%3Dcritical,team%3Ddb",
        &["Receivers: pager, db"],
    )?;
    check_alerts_page_filters(&mut browser, &node)?;

    write_config_file_and_build_flag(dir.path(), "rule_file: []")?;
    node.send_signal("HUP")?;
    open_and_check_page(
        &mut browser,
        &node,
        "flags",
        &["prometheus.yml:1:1", "did you mean rule_files"],
    )
}
