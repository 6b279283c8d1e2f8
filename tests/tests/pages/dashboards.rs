//! Dashboards, and the pages that are generated as dashboards: services, metrics and SLOs.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use serde_json::json;
use tests::node::Node;
use tests::remote_write::{Series, Version, body_v2, send};

use super::browser::{self, Browser};
use super::{HOSTILE, SHOWN, config, first, named, shows};

const CONFIG: &str = "global: {scrape_interval: 15s, evaluation_interval: 2s}
isobar:
  dashboards: ['*.json']
  slo_files: ['slo*.yml']
  trace_url: https://traces.example/{trace_id}
  services: [{requests: jobs_done_total, errors: '{result=\"failed\"}'}]";
const SLO: &str = "{version: prometheus/v1, service: api, slos: [{name: errors, objective: 80, description: Requests succeed., alerting: {name: Burn}, sli: {events: {
  error_query: 'sum(rate(http_requests_total{code=\"500\"}[{{.window}}]))', total_query: 'sum(rate(http_requests_total[{{.window}}]))'}}},
  {name: gone, objective: 99, period: 7d, alerting: {name: Burn, no_data_alert: {for: 0s}}, sli: {events: {
  error_query: 'rate(lost_total[{{.window}}])', total_query: 'rate(gone_total[{{.window}}])'}}}]}";

/// Half an hour of series that are constant or grow at a constant rate.
fn samples(end: i64) -> Vec<Series> {
    let series = |name, job, label, start: f64, per_second: f64| {
        let mut labels = [("__name__", name), ("job", job), label];
        labels.sort_unstable();
        // OpenTelemetry exports less often than the scrape interval.
        (0..=120).step_by(if job == "otel" { 4 } else { 1 }).fold(Series::of(&labels), |series, at| {
            series.float(end - (120 - at) * 15_000, start + per_second * 15.0 * at as f64)
        })
    };
    let bucket = |le, rate| series("http_request_duration_seconds_bucket", "api", ("le", le), 0.0, rate);
    let mut all = vec![
        series("demo_disk_bytes", "api", ("instance", "a.1"), 1_024.0, 0.0),
        series("demo_disk_bytes", "api", ("instance", "b(2)"), 2_048.0, 0.0),
        series("demo_hostile", "other", ("le", HOSTILE), 4.5, 0.0),
        series("http_request_duration_seconds_count", "api", ("path", "/"), 0.0, 10.0),
        series("http_request_duration_seconds_sum", "api", ("path", "/"), 0.0, 1.0),
        series("http_server_requests_seconds_sum", "micrometer", ("status", "200"), 0.0, 2.5),
        series("process_cpu_seconds_total", "api", ("instance", "a.1"), 0.0, 0.25),
        bucket("0.1", 8.0),
        bucket("0.5", 10.0).exemplar(end - 60_000, 0.3, &[("trace_id", "a/b")]),
        bucket("+Inf", 10.0),
    ];
    for (job, name, label, good, bad) in [
        ("api", "http_requests_total", "code", "200", "500"),
        ("otel", "http.server.request.duration_count", "http.response.status_code", "404", "503"),
        ("rpc", "rpc_server_duration_milliseconds_count", "rpc_grpc_status_code", "0", "14"),
        ("micrometer", "http_server_requests_seconds_count", "status", "200", "500"),
        ("mapped", "jobs_done_total", "result", "ok", "failed"),
        ("words", "words_http_requests_total", "status", "ok", "failed"),
    ] {
        all.extend(
            [(good, 9.0), (bad, 1.0)].map(|(value, rate)| series(name, job, (label, value), 0.0, rate)),
        );
    }
    all
}

fn panel(title: &str) -> String {
    named(".dashboard-panel", title)
}

fn panel_shows(browser: &mut Browser, title: &str, text: &str) -> Result<()> {
    browser
        .until(&format!("{}.innerText.replace(/\\s+/g, ' ').includes({})", panel(title), json!(text)))
        .map(drop)
}

fn tip_shows(browser: &mut Browser, title: &str, text: &str) -> Result<()> {
    browser.point(&format!("{}.querySelector('.chart')", panel(title)), (0.6, 0.5))?;
    panel_shows(browser, title, text)
}

fn draws_panels(browser: &mut Browser, node: &Node, range: &str) -> Result<()> {
    shows(browser, node, "dashboards", &["All kinds", "built-in", "broken.json: expected value at line 1"])?;
    shows(browser, node, &format!("dashboards?uid=test&{range}"), &["Bold"])?;
    for (title, text) in [
        ("Lines", "Mean a.1 1 KiB b(2) 2.05 kB"),
        ("Old graph", "Max: 20 req/s"),
        ("Mapped", "several"),
        ("Old stat", "1.5 min!"),
        ("Absent", "N/A"),
        ("Gauge", "92.5%"),
        ("Buckets", r#"{le="0.1"} 8 {le="0.5"} 2 {le="+Inf"} 0"#),
        ("Table", "instance Used Share b(2) 2 KiB 25% a.1 1 KiB 12.5%"),
        ("Text <img src=x>", SHOWN),
        ("Quoted", "9"),
        ("Pie", "Not supported: the panel type “piechart”"),
        ("Pivot", "Not supported: the transformation “transpose”"),
        ("Logs", "Not supported: the data source “loki”"),
        ("Broken", "parse error"),
        ("Odd unit", "3 furlong Not supported: the unit"),
        ("Disk of b(2)", "2 KiB"),
    ] {
        panel_shows(browser, title, text)?;
    }
    for selector in [
        ".gauge [stroke='#ff0000'][stroke-width='10']",
        "a[href^='dashboards?uid=other&var-a=a.1&from=']",
        "a[href^='graph?g0.expr=demo_disk']",
    ] {
        browser.until(&first(selector))?;
    }
    ensure!(browser.js(&first("main :is(img, script, [href^=javascript])"))?.is_null());
    tip_shows(browser, "Heat", "10 in total")?;
    browser.until("document.querySelectorAll('.cursor:not([hidden])').length === 3")?;

    let queries = node.api("/api/v1/status/top_queries")?.to_string();
    ensure!(
        queries.contains("vector(0.925)") && !queries.contains("vector(4711)"),
        "only visible panels query"
    );
    browser.click(&named("summary", "Folded"), 0)?;
    panel_shows(browser, "Later", "4711")
}

fn keeps_its_state_in_the_address(browser: &mut Browser, range: &str) -> Result<()> {
    browser.click(&named("summary", "factor"), 0)?;
    browser.click(&named(".options button", "triple"), 0)?;
    panel_shows(browser, "Old graph", "Max: 30 req/s")?;
    browser.until("!document.querySelector('[aria-busy]')")?;
    browser.draw(&first(".chart"), 0.4, 0.7)?;
    let address = browser.until(&format!("!location.search.includes('{range}') && location.href"))?;
    browser.size(400, 800)?;
    browser.open(&address.as_str().context("an address")?.replace("%24__all", "a.1"))?;
    panel_shows(browser, "Old graph", "Max: 30 req/s")?;
    ensure!(
        browser
            .js(&format!("!{} && document.documentElement.scrollWidth <= innerWidth", panel("Disk of b")))?
            == true
    );
    browser.size(1280, 1600)
}

fn exports_queries(browser: &mut Browser, node: &Node, dir: &Path, range: &str) -> Result<()> {
    shows(
        browser,
        node,
        "graph?g0.expr=sum(demo_disk_bytes)&g0.tab=0&g1.expr=vector(7)",
        &["Export as dashboard"],
    )?;
    browser.js("URL.createObjectURL = (blob) => (window.exported = blob, ''); HTMLAnchorElement.prototype.click = () => {}")?;
    browser.click(&named("button", "Export"), 0)?;
    std::fs::write(dir.join("new.json"), browser.js("exported.text()")?.as_str().context("a file")?)?;
    shows(browser, node, &format!("dashboards?uid=new.json&{range}"), &["Exported queries", "Value"])?;
    tip_shows(browser, "sum(demo", "3072")
}

fn finds_golden_signals(browser: &mut Browser, node: &Node, range: &str) -> Result<()> {
    for job in ["otel", "rpc", "mapped", "micrometer", "api"] {
        shows(
            browser,
            node,
            &format!("services?var-job={job}&refresh=off&{range}"),
            &[&format!("{job} · ")],
        )?;
        tip_shows(browser, "Rate", "10 req/s")?;
        tip_shows(browser, "Errors", "10%")?;
        if job == "micrometer" {
            tip_shows(browser, "Latency", "mean 250 ms")?;
        }
    }
    tip_shows(browser, "Latency", "p95 400 ms")?;
    tip_shows(browser, "Saturation: CPU cores", "0.25")?;
    browser.until(&first(".exemplar[href='https://traces.example/a%2Fb']"))?;
    shows(browser, node, "services?var-job=words", &["No known status label"])?;
    shows(
        browser,
        node,
        &format!("metrics-browser?var-job=api&{range}"),
        &["counter, rate", "histogram, quantiles"],
    )?;
    tip_shows(browser, "http_requests_total", "sum per second 10")?;
    tip_shows(browser, "demo_disk_bytes", "b(2) 2 KiB")
}

#[test]
fn dashboards_services_and_slos_show_the_stored_values() -> Result<()> {
    if !tests::tier("browser", browser::missing()) {
        return Ok(());
    }
    let dir = tempfile::tempdir()?;
    std::fs::write(dir.path().join("test.json"), include_str!("dashboard.json"))?;
    std::fs::write(dir.path().join("broken.json"), "<html>")?;
    let mut node = Node::start(&dir.path().join("data"), &[&config(dir.path(), CONFIG)?])?;
    let end = SystemClock::new().now_ms();
    ensure!(send(&mut node.client(), Version::V2, None, &body_v2(&samples(end)))?.status == 204);
    let range = format!("from={}&to={end}", end - 600_000);
    let mut browser = Browser::start()?;
    browser.size(1280, 1600)?;
    draws_panels(&mut browser, &node, &range)?;
    keeps_its_state_in_the_address(&mut browser, &range)?;
    exports_queries(&mut browser, &node, dir.path(), &range)?;
    finds_golden_signals(&mut browser, &node, &range)?;

    browser.size(1280, 3000)?;
    for uid in ["isobar-overview", "isobar-queries", "isobar-writes"] {
        shows(&mut browser, &node, &format!("dashboards?uid={uid}"), &["Refresh"])?;
        browser.until("document.querySelector('[data-state]') && !document.querySelector('.dashboard-panel:not([data-state=drawn], [data-state=empty]), .remarks div')")?;
    }

    std::fs::write(dir.path().join("slo.yml"), SLO)?;
    node.signal("HUP")?;
    let recorded = "slo:period_error_budget_remaining:ratio > 0.4999 < 0.5001 and on () slo:objective:ratio and on () sloth_slo_info offset 10m";
    node.eventually(Duration::from_secs(120), "the SLO is backfilled", |node| node.value(recorded, None))?;
    shows(&mut browser, &node, "slos", &["api / errors", "within budget", "90.0%", "50.0%", "of 30 days"])?;
    browser.shows("total_query: no series matches gone_total")?;
    shows(
        &mut browser,
        &node,
        "slos?slo=sloth_id%3Dapi-gone",
        &["no data", "page firing", "Paging", "over 7 days"],
    )?;
    shows(
        &mut browser,
        &node,
        &format!("slos?slo=sloth_id%3Dapi-errors&refresh=off&{range}"),
        &["SLO api-errors", "within budget", "Objective", "80%", "Requests succeed."],
    )?;
    tip_shows(&mut browser, "Error budget remaining", "50%")
}
