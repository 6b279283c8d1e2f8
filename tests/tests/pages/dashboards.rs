//! Tests dashboards, and the web UI pages that are generated as dashboards: metrics and SLOs.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use serde_json::{Value, json};
use testkit::node::Node;
use tests::remote_write::{Series, Version, encode_remote_write_v2, send_write_request};

use super::browser::{self, Browser};
use super::{
    HOSTILE, HOSTILE_ESCAPED, js_for_element_with_text, js_for_first_matching_element,
    open_and_check_page, write_config_file_and_build_flag,
};

const CONFIG: &str = "global: {scrape_interval: 15s, evaluation_interval: 2s}
isobar:
  dashboards: ['*.json']
  slo_files: ['slo*.yml']
  trace_url: https://traces.example/{trace_id}";
const SLO: &str = "{version: prometheus/v1, service: api, slos: [{name: errors, objective: 80, description: Requests succeed., alerting: {name: Burn}, sli: {events: {
  error_query: 'sum(rate(http_requests_total{code=\"500\"}[{{.window}}]))', total_query: 'sum(rate(http_requests_total[{{.window}}]))'}}},
  {name: gone, objective: 99, period: 7d, alerting: {name: Burn, no_data_alert: {for: 0s}}, sli: {events: {
  error_query: 'rate(lost_total[{{.window}}])', total_query: 'rate(gone_total[{{.window}}])'}}}]}";

/// Returns half an hour of series that are constant or grow at a constant rate.
fn build_dashboard_test_series(end: i64) -> Vec<Series> {
    let series = |name, job, label, start: f64, per_second: f64| {
        let mut labels = [("__name__", name), ("job", job), label];
        labels.sort_unstable();
        (0..=120).fold(Series::from_labels(&labels), |series, step| {
            series.with_float(
                end - (120 - step) * 15_000,
                start + per_second * 15.0 * step as f64,
            )
        })
    };
    let bucket = |le, rate| {
        series(
            "http_request_duration_seconds_bucket",
            "api",
            ("le", le),
            0.0,
            rate,
        )
    };

    vec![
        series("demo_disk_bytes", "api", ("instance", "a.1"), 1_024.0, 0.0),
        series("demo_disk_bytes", "api", ("instance", "b(2)"), 2_048.0, 0.0),
        series("demo_hostile", "other", ("le", HOSTILE), 4.5, 0.0),
        series(
            "http_request_duration_seconds_count",
            "api",
            ("path", "/"),
            0.0,
            10.0,
        ),
        series(
            "http_request_duration_seconds_sum",
            "api",
            ("path", "/"),
            0.0,
            1.0,
        ),
        series("http_requests_total", "api", ("code", "200"), 0.0, 9.0),
        series("http_requests_total", "api", ("code", "500"), 0.0, 1.0),
        bucket("0.1", 8.0),
        bucket("0.5", 10.0).with_exemplar(end - 60_000, 0.3, &[("trace_id", "a/b")]),
        bucket("+Inf", 10.0),
    ]
}

fn panel_element(title: &str) -> String {
    js_for_element_with_text(".dashboard-panel", title)
}

fn expect_panel_text(browser: &mut Browser, title: &str, text: &str) -> Result<()> {
    browser
        .wait_for_js(&format!(
            "{}.innerText.replace(/\\s+/g, ' ').includes({})",
            panel_element(title),
            json!(text)
        ))
        .map(drop)
}

fn expect_tooltip_text(browser: &mut Browser, title: &str, text: &str) -> Result<()> {
    browser.hover_over_element(
        &format!("{}.querySelector('.chart')", panel_element(title)),
        (0.6, 0.5),
    )?;
    expect_panel_text(browser, title, text)
}

fn check_dashboard_panels(browser: &mut Browser, node: &Node, range: &str) -> Result<()> {
    open_and_check_page(
        browser,
        node,
        "dashboards",
        &[
            "All kinds",
            "built-in",
            "broken.json: expected value at line 1",
        ],
    )?;
    open_and_check_page(
        browser,
        node,
        &format!("dashboards?uid=test&{range}"),
        &["Bold"],
    )?;
    for (title, text) in [
        ("Lines", "Mean a.1 1 KiB b(2) 2.05 kB"),
        ("Old graph", "Max: 20 req/s"),
        ("Mapped", "several"),
        ("Old stat", "1.5 min!"),
        ("Absent", "N/A"),
        ("Gauge", "92.5%"),
        ("Buckets", "0.1 8 0.5 2 +Inf 0"),
        (
            "Table",
            "instance Used Share b(2) 2 KiB 25% a.1 1 KiB 12.5%",
        ),
        ("Text <img src=x>", HOSTILE_ESCAPED),
        ("Quoted", "9"),
        ("Pie", "b(2) 2048 66.7% a.1 1024 33.3%"),
        ("Pivot", "Not supported: the transformation “transpose”"),
        ("Logs", "Not supported: the data source “loki”"),
        ("Broken", "parse error"),
        ("Odd unit", "3 furlong Not supported: the unit"),
        ("Disk of b(2)", "2 KiB"),
    ] {
        expect_panel_text(browser, title, text)?;
    }

    for selector in [
        ".gauge [stroke='#ff0000'][stroke-width='10']",
        "a[href^='dashboards?uid=other&var-a=a.1&from=']",
        "a[href^='graph?g0.expr=demo_disk']",
    ] {
        browser.wait_for_js(&js_for_first_matching_element(selector))?;
    }
    ensure!(
        browser
            .eval_js(&js_for_first_matching_element(
                "main :is(img, script, [href^=javascript])"
            ))?
            .is_null()
    );
    expect_tooltip_text(browser, "Heat", "10 in total")?;
    browser.wait_for_js("document.querySelectorAll('.cursor:not([hidden])').length === 3")?;

    let queries = node.get_api_data("/api/v1/status/top_queries")?.to_string();
    ensure!(
        queries.contains("vector(0.925)") && !queries.contains("vector(4711)"),
        "only visible panels query"
    );
    browser.click_element(&js_for_element_with_text("summary", "Folded"), 0)?;
    expect_panel_text(browser, "Later", "4711")
}

fn check_dashboard_state_in_url(browser: &mut Browser, range: &str) -> Result<()> {
    browser.click_element(&js_for_element_with_text("summary", "factor"), 0)?;
    browser.click_element(&js_for_element_with_text(".options button", "triple"), 0)?;
    expect_panel_text(browser, "Old graph", "Max: 30 req/s")?;

    browser.wait_for_js("!document.querySelector('[aria-busy]')")?;
    browser.drag_across(&js_for_first_matching_element(".chart"), 0.4, 0.7)?;
    let url = browser.wait_for_js(&format!(
        "!location.search.includes('{range}') && location.href"
    ))?;

    browser.set_viewport(400, 800)?;
    browser.open_url(
        &url.as_str()
            .context("an address")?
            .replace("%24__all", "a.1"),
    )?;
    expect_panel_text(browser, "Old graph", "Max: 30 req/s")?;
    ensure!(
        browser.eval_js(&format!(
            "!{} && document.documentElement.scrollWidth <= innerWidth",
            panel_element("Disk of b")
        ))? == true
    );
    browser.set_viewport(1280, 1600)
}

fn check_queries_export_as_dashboard(
    browser: &mut Browser,
    node: &Node,
    dir: &Path,
    range: &str,
) -> Result<()> {
    open_and_check_page(
        browser,
        node,
        "graph?g0.expr=sum(demo_disk_bytes)&g0.tab=0&g1.expr=vector(7)",
        &["Export as dashboard"],
    )?;
    browser.eval_js("URL.createObjectURL = (blob) => (window.exported = blob, ''); HTMLAnchorElement.prototype.click = () => {}")?;
    browser.click_element(&js_for_element_with_text("button", "Export"), 0)?;
    std::fs::write(
        dir.join("new.json"),
        browser
            .eval_js("exported.text()")?
            .as_str()
            .context("a file")?,
    )?;
    open_and_check_page(
        browser,
        node,
        &format!("dashboards?uid=new.json&{range}"),
        &["Exported queries", "Value"],
    )?;
    expect_tooltip_text(browser, "sum(demo", "3072")
}

/// Returns a V2 resource with one panel for each feature that needs a real page.
fn build_v2_dashboard(end: i64) -> Value {
    let query = |spec: Value| json!({"kind": "DataQuery", "group": "prometheus", "spec": spec});
    let runbook = "> _Quoted_ &amp; $hostile\n\n- outer\n  - inner\n\n\
        https://example.org/a_(b) <a href=\"https://example.org/$job\" class=\"notice\">runbook</a>\n\n\
        <img src=\"https://example.org/logo.png\" alt=\"logo\">\n\n| n |\n|--:|\n| 1 |";
    let legend =
        json!({"displayMode": "table", "placement": "right", "calcs": ["min", "max", "mean"]});
    let latency = "histogram_quantile(0.95, rate(http_request_duration_seconds_bucket[5m]))";
    let panels = [
        (
            "Latency",
            "timeseries",
            12,
            8,
            json!({"legend": legend}),
            json!({"expr": latency, "legendFormat": "slow requests", "exemplar": true}),
        ),
        (
            "Runbook",
            "text",
            12,
            8,
            json!({"content": runbook}),
            json!({}),
        ),
        (
            "",
            "stat",
            6,
            4,
            json!({}),
            json!({"expr": "count(demo_disk_bytes)", "legendFormat": "Disks"}),
        ),
        (
            "Tiny",
            "stat",
            1,
            2,
            json!({"multiplier": 8}),
            json!({"expr": "vector(5)"}),
        ),
    ];

    let mut elements = json!({});
    let mut items = Vec::new();
    for (id, (title, plugin, width, height, options, target)) in panels.into_iter().enumerate() {
        let name = format!("panel-{id}");
        items.push(json!({"kind": "GridLayoutItem", "spec": {
            "x": id % 2 * 12, "y": id / 2 * 8, "width": width, "height": height, "element": {"name": name},
        }}));
        elements[name] = json!({"kind": "Panel", "spec": {
            "id": id,
            "title": title,
            "vizConfig": {"kind": "VizConfig", "group": plugin, "spec": {"options": options}},
            "data": {"spec": {"queries": [{"spec": {"refId": "A", "query": query(target)}}]}},
        }});
    }
    json!({"apiVersion": "dashboard.grafana.app/v2", "metadata": {"name": "v2"}, "spec": {
        "title": "Second schema",
        "elements": elements,
        "layout": {"kind": "GridLayout", "spec": {"items": items}},
        "variables": [
            {"kind": "ConstantVariable", "spec": {"name": "job", "query": "api"}},
            {"kind": "QueryVariable", "spec": {"name": "hostile", "query": query(json!({"query": "label_values(demo_hostile, le)"}))}},
        ],
        "annotations": [{"kind": "AnnotationQuery", "spec": {
            "name": "Deployments",
            "enable": true,
            "query": query(json!({"expr": format!("vector({})", end - 300_000)})),
            "legacyOptions": {"useValueForTime": true, "titleFormat": "Deployed $job"},
        }}],
    }})
}

fn check_v2_dashboard(browser: &mut Browser, node: &Node, range: &str) -> Result<()> {
    open_and_check_page(
        browser,
        node,
        &format!("dashboards?uid=v2&{range}"),
        &[
            "Second schema",
            "Disks",
            "slow requests",
            "Quoted & <img src=x",
            "logo",
            "Not supported: images.",
        ],
    )?;
    for selector in [
        ".prose blockquote em",
        ".prose li li",
        ".prose td[align=right]",
        ".prose a[href='https://example.org/a_(b)']",
        ".prose a[href='https://example.org/api']:not([class])",
        ".exemplar[href='https://traces.example/a%2Fb']",
        ".annotation [title^='Deployed api']",
    ] {
        browser.wait_for_js(&js_for_first_matching_element(selector))?;
    }
    ensure!(
        browser
            .eval_js("document.querySelector('main img')")?
            .is_null()
    );
    browser.wait_for_js("document.querySelector('.keys bdi').offsetWidth > 60")?;

    // The panel has no room for the text of its notice.
    browser.click_element(
        &format!("{}.querySelector('.notice')", panel_element("Tiny")),
        0,
    )?;
    browser.wait_for_js("document.querySelector(':popover-open')?.innerText.includes('the panel option “multiplier”')")?;
    browser.eval_js("document.querySelector(':popover-open').hidePopover()")?;

    browser.click_element(&js_for_element_with_text("label", "Deployments"), 0)?;
    browser.wait_for_js(
        "!document.querySelector('.annotation') && document.querySelector('.exemplar')",
    )?;
    browser.ensure_no_errors()
}

fn check_metrics_browser(browser: &mut Browser, node: &Node, range: &str) -> Result<()> {
    open_and_check_page(
        browser,
        node,
        &format!("metrics-browser?var-job=api&{range}"),
        &["counter, rate", "histogram, quantiles"],
    )?;
    expect_tooltip_text(browser, "http_requests_total", "sum per second 10")?;
    expect_tooltip_text(browser, "demo_disk_bytes", "b(2) 2 KiB")
}

#[test]
fn dashboards_and_slos_show_the_stored_values() -> Result<()> {
    if !testkit::has_test_prerequisites("browser", browser::chromium_unavailable_reason()) {
        return Ok(());
    }

    let dir = tempfile::tempdir()?;
    std::fs::write(dir.path().join("test.json"), include_str!("dashboard.json"))?;
    std::fs::write(dir.path().join("broken.json"), "<html>")?;
    let mut node = Node::start(
        &dir.path().join("data"),
        &[&write_config_file_and_build_flag(dir.path(), CONFIG)?],
    )?;
    let end = SystemClock::new().now_ms();
    ensure!(
        send_write_request(
            &mut node.client(),
            Version::V2,
            None,
            &encode_remote_write_v2(&build_dashboard_test_series(end))
        )?
        .status
            == 204
    );
    let range = format!("from={}&to={end}", end - 600_000);

    let mut browser = Browser::start()?;
    browser.set_viewport(1280, 1600)?;
    check_dashboard_panels(&mut browser, &node, &range)?;
    check_dashboard_state_in_url(&mut browser, &range)?;
    check_queries_export_as_dashboard(&mut browser, &node, dir.path(), &range)?;
    std::fs::write(
        dir.path().join("v2.json"),
        build_v2_dashboard(end).to_string(),
    )?;
    check_v2_dashboard(&mut browser, &node, &range)?;
    check_metrics_browser(&mut browser, &node, &range)?;

    browser.set_viewport(1280, 3000)?;
    for uid in ["isobar-overview", "isobar-queries", "isobar-writes"] {
        open_and_check_page(
            &mut browser,
            &node,
            &format!("dashboards?uid={uid}"),
            &["Refresh"],
        )?;
        browser.wait_for_js("document.querySelector('[data-state]') && !document.querySelector('.dashboard-panel:not([data-state=drawn], [data-state=empty]), .remarks .notice')")?;
    }

    std::fs::write(dir.path().join("slo.yml"), SLO)?;
    node.send_signal("HUP")?;
    let recorded = "slo:period_error_budget_remaining:ratio > 0.4999 < 0.5001 and on () slo:objective:ratio and on () sloth_slo_info offset 10m";
    node.wait_for_some("the SLO is backfilled", |node| {
        node.query_value(recorded, None)
    })?;

    open_and_check_page(
        &mut browser,
        &node,
        "slos",
        &[
            "api / errors",
            "within budget",
            "90.0%",
            "50.0%",
            "of 30 days",
        ],
    )?;
    browser.wait_for_text("total_query: no series matches gone_total")?;
    open_and_check_page(
        &mut browser,
        &node,
        "slos?slo=sloth_id%3Dapi-gone",
        &["no data", "page firing", "Paging", "over 7 days"],
    )?;
    open_and_check_page(
        &mut browser,
        &node,
        &format!("slos?slo=sloth_id%3Dapi-errors&refresh=off&{range}"),
        &[
            "SLO api-errors",
            "within budget",
            "Objective",
            "80%",
            "Requests succeed.",
        ],
    )?;
    expect_tooltip_text(&mut browser, "Error budget remaining", "50%")
}
