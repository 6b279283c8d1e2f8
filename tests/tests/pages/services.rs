//! Tests the page of services and the metrics browser, with written series and with real Python
//! libraries.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use model::histogram::Span;
use model::seam::{Clock as _, SystemClock};
use serde_json::json;
use testkit::node::Node;
use tests::peer::{ChildGuard, script_path};
use tests::remote_write::{Series, Version, encode_remote_write_v2, send_write_request};

use super::browser::{self, Browser};
use super::catalogue::IMPORT_OVERVIEW;
use super::{
    HOSTILE, HOSTILE_ESCAPED, js_for_element_with_text, js_for_first_matching_element,
    open_and_check_page, write_config_file_and_build_flag,
};

const CONFIG: &str = r#"global: {scrape_interval: 15s}
isobar:
  trace_url: https://traces.example/{trace_id}
  services:
    - {requests: jobs_done_total, errors: '{"job.result"="failed"}'}
    - {requests: work_total, errors: 'problems_total{service="w"}'}
    - {requests: mails_total, errors: '{outcom="failed"}'}"#;
const WEEK_MS: i64 = 7 * 86_400_000;
/// The labels of a series without any but its name and job.
const NO_LABELS: &[(&str, &str)] = &[];

/// Returns half an hour of samples up to `end`, which begin at `first` and grow at a constant rate.
pub(super) fn linear_series(
    end: i64,
    (name, job): (&str, &str),
    labels: &[(&str, &str)],
    (first, per_second): (f64, f64),
) -> Series {
    let mut labels = [&[("__name__", name), ("job", job)], labels].concat();
    labels.sort_unstable();
    // OpenTelemetry exports less often than the scrape interval.
    let seconds = (0..=1800).step_by(match job {
        "otel" => 60,
        "rare" => 300,
        _ => 15,
    });
    seconds.fold(Series::from_labels(&labels), |series, second| {
        series.with_float(
            end - (1800 - second) * 1000,
            first + per_second * second as f64,
        )
    })
}

pub(super) fn write_series(node: &Node, tenant: Option<&str>, series: &[Series]) -> Result<()> {
    let body = encode_remote_write_v2(series);
    let status = send_write_request(&mut node.client(), Version::V2, tenant, &body)?.status;
    ensure!(status == 204, "status {status}");
    Ok(())
}

/// Waits until an element shows `text`, with all white space as single spaces.
pub(super) fn expect_text(browser: &mut Browser, element: &str, text: &str) -> Result<()> {
    let shown = format!("{element}.innerText.replace(/\\s+/g, ' ')");
    browser
        .wait_for_js(&format!("{shown}.includes({})", json!(text)))
        .map(drop)
}

fn table_row(job: &str) -> String {
    format!(
        "[...document.querySelectorAll('.service-name a')].find((a) => a.textContent === {}).closest('tr')",
        json!(job)
    )
}

fn expect_card_text(browser: &mut Browser, title: &str, text: &str) -> Result<()> {
    expect_text(browser, &js_for_element_with_text(".card", title), text)
}

fn expect_tooltip_text(browser: &mut Browser, title: &str, text: &str) -> Result<()> {
    let panel = js_for_element_with_text(".dashboard-panel", title);
    browser.wait_for_js(&format!("{panel}.dataset.state && !{panel}.ariaBusy"))?;
    browser.hover_over_element(&format!("{panel}.querySelector('.chart')"), (0.6, 0.5))?;
    expect_text(browser, &panel, text)
}

/// Returns jobs with ten requests per second, of which one fails, under different conventions.
fn convention_series(end: i64) -> Vec<Series> {
    #[rustfmt::skip]
    let conventions = [
        ("otel", "http.server.request.duration_count", "http.response.status_code", "404", "503"),
        ("rpc", "rpc_server_duration_milliseconds_count", "rpc_grpc_status_code", "0", "14"),
        ("micrometer", "http_server_requests_seconds_count", "status", "200", "500"),
        ("mapped", "jobs_done_total", "job.result", "ok", "failed"),
        ("grpc", "grpc_server_handled_total", "grpc_code", "OK", "INTERNAL"),
        ("mixed", "mixed_requests_total", "status", "200", "error"),
        ("placeholder", "typed_requests_total", "error_type", "none", "Boom"),
        ("unclear", "unclear_requests_total", "status", "ok", "not_found"),
        ("words", "words_http_requests_total", "status", "ok", "failed"),
        ("cache", "cache_requests_total", "status", "hit", "miss"),
        ("typo", "mails_total", "outcome", "sent", "failed"),
        ("worker", "tasks_processed_total", "how", "fine", "crashed"),
    ];
    let mut series = Vec::new();
    for (job, name, label, good, bad) in conventions {
        for (value, rate) in [(good, 9.0), (bad, 1.0)] {
            let labels = [(label, value)];
            series.push(linear_series(end, (name, job), &labels, (0.0, rate)));
        }
    }
    series
}

fn native_histogram_series(end: i64) -> Series {
    let labels = [
        ("__name__", "http_server_request_duration_seconds"),
        ("http_response_status_code", "200"),
        ("job", "native"),
    ];
    (1..=120).fold(Series::from_labels(&labels), |series, step| {
        let count = 30.0 * step as f64;
        let histogram = model::Histogram {
            integer: true,
            count,
            sum: 1.5 * count,
            positive_spans: vec![Span {
                offset: 1,
                length: 1,
            }],
            positive_buckets: vec![count],
            ..model::Histogram::default()
        };
        series.with_histogram(end - (120 - step) * 15_000, histogram)
    })
}

#[rustfmt::skip]
fn service_series(end: i64) -> Vec<Series> {
    let counter = |name, job, labels: &[(&str, &str)], rate| linear_series(end, (name, job), labels, (0.0, rate));
    let gauge = |name, job, labels: &[(&str, &str)], value| linear_series(end, (name, job), labels, (value, 0.0));
    let bucket = |job, le, rate| counter("http_request_duration_seconds_bucket", job, &[("le", le)], rate);
    let (a, b) = (("instance", "a.1"), ("instance", "b(2)"));
    let ok = [("code", "200")];

    let mut series = vec![
        counter("http_requests_total", "api", &[("code", "200"), ("handler", "/items"), a], 9.0),
        counter("http_requests_total", "api", &[("code", "500"), ("handler", HOSTILE), b], 1.0),
        linear_series(end - WEEK_MS, ("http_requests_total", "api"), &ok, (0.0, 7.0)),
        gauge("http_requests_created", "api", NO_LABELS, 1e9),
        bucket("api", "0.1", 8.0),
        bucket("api", "0.5", 10.0).with_exemplar(end - 60_000, 0.3, &[("trace_id", "a/b")]),
        bucket("api", "+Inf", 10.0),
        counter("http_request_duration_seconds_count", "api", NO_LABELS, 10.0),
        counter("http_request_duration_seconds_sum", "api", NO_LABELS, 1.0),
        counter("process_cpu_seconds_total", "api", &[a], 0.25),
        gauge("process_start_time_seconds", "api", &[a], (end / 1000 - 500) as f64),
        gauge("demo_disk_bytes", "api", &[b], 2048.0),
        gauge("demo_pod_created", "api", NO_LABELS, 1e9),
        gauge("ALERTS", "api", &[("alertname", "ApiErrors"), ("alertstate", "firing")], 1.0),
        counter("http_server_requests_seconds_sum", "micrometer", &[("status", "200")], 2.5),
        counter("work_total", "separate", NO_LABELS, 10.0),
        counter("problems_total", "separate", &[("service", "w"), ("type", "Timeout")], 4.0),
        counter("problems_total", "separate", &[("service", "other")], 1.0),
        counter("http_requests_total", "slow", &ok, 2.0),
        bucket("slow", "1.0", 1.0),
        bucket("slow", "+Inf", 2.0),
        counter("http_request_duration_seconds_count", "slow", NO_LABELS, 2.0),
        counter("http_requests_total", "$__range|\"{{x}}", &ok, 3.0),
        counter("http_requests_total", "idle", &ok, 0.0),
        counter("http_requests_total", "rare", &ok, 4.0),
        counter("http_requests_total", "pods", &[("code", "200"), a], 9.0),
        counter("http_requests_total", "pods", &[("status", "5xx"), b], 1.0),
        counter("shop_requests_total", "uncounted", &ok, 1.0),
        counter("shop_errors_total", "uncounted", NO_LABELS, 9.0),
        gauge("up", "dead", &[a], 0.0),
        linear_series(end - 900_000, ("http_requests_total", "vanished"), &ok, (0.0, 5.0)),
        linear_series(end - 7_200_000, ("up", "removed"), NO_LABELS, (1.0, 0.0)),
        native_histogram_series(end),
    ];
    series.extend(convention_series(end));
    series
}

fn check_table(browser: &mut Browser, node: &Node, range: &str) -> Result<()> {
    open_and_check_page(browser, node, &format!("services?{range}"), &["1 down"])?;
    for (job, text) in [
        ("dead", "down no target is up 0/1 up"),
        ("api", "failing 10% of requests fail 10 req/s 10% 480 ms"),
        ("separate", "10 req/s 40%"),
        ("words", "10 req/s 10%"),
        ("grpc", "10 req/s 10%"),
        ("mixed", "10 req/s 10%"),
        ("placeholder", "10 req/s 10%"),
        ("pods", "10 req/s 10%"),
        ("rare", "healthy 4 req/s 0%"),
        ("unclear", "not counted: requests with status=not_found"),
        ("uncounted", "not counted: shop_errors_total 1 req/s –"),
        ("micrometer", "10% mean 250 ms"),
        ("native", "healthy 2 req/s 0% 1.99 s"),
        ("slow", "beyond the last bucket 2 req/s 0% > 1 s"),
        ("$__range|\"{{x}}", "healthy 3 req/s 0%"),
        ("cache", "not recognised"),
        ("typo", "errors unknown 10 req/s –"),
        ("idle", "no traffic"),
        ("vanished", "no data"),
        ("removed", "gone"),
        ("worker", "not recognised"),
    ] {
        expect_text(browser, &table_row(job), text)?;
    }
    let names = "[...document.querySelectorAll('.service-name, .service-summary h2')].map((e) => e.textContent)";
    let names = browser.eval_js(&format!("[0, 1, -1].map((n) => {names}.at(n))"))?;
    ensure!(
        names == json!(["dead", "separate", "dead"]),
        "the worst job is first and selected: {names}"
    );

    store_edit_and_delete_mapping(browser)?;
    browser.click_element(&table_row("separate"), 0)?;
    expect_card_text(browser, "Error types", "service=w, type=Timeout 2,400")?;
    browser.click_element(&table_row("typo"), 0)?;
    browser.wait_for_text("mails_total has no label outcom")?;
    browser.click_element(&table_row("slow"), 0)?;
    browser.wait_for_text("beyond the last bucket (> 1 s)")?;
    browser.click_element(&table_row("$__range|\"{{x}}"), 0)?;
    expect_card_text(browser, "Error types", "No errors were counted")?;
    browser.wait_for_text("No duration metric")?;
    expect_tooltip_text(browser, "Rate", "3 req/s")
}

fn store_edit_and_delete_mapping(browser: &mut Browser) -> Result<()> {
    let button = |selector, text| js_for_element_with_text(selector, text);
    let fill = |browser: &mut Browser, name: &str, value: &str| {
        let field = js_for_first_matching_element(&format!(".mapping [name={name}]"));
        browser.wait_for_js(&field)?;
        let event = "new Event('input', { bubbles: true })";
        browser.eval_js(&format!(
            "{field}.value = {}; {field}.dispatchEvent({event})",
            json!(value)
        ))
    };
    browser.click_element(&table_row("worker"), 0)?;
    fill(browser, "requests", "tasks_processed_total")?;
    fill(browser, "errors", "how=crashed")?;
    expect_card_text(browser, "Choose its metrics", "10% of requests fail")?;
    browser.click_element(&button("button", "Store mapping"), 0)?;
    let row = "document.querySelector('.service-overview [aria-current]').closest('tr')";
    browser.wait_for_text("Stored mappings")?;
    expect_text(browser, row, "10% of requests fail")?;

    browser.click_element(&button(".stored-buttons a", "Edit"), 0)?;
    browser.wait_for_text("Edit worker: tasks_processed_total")?;
    fill(browser, "errors", "how=fine")?;
    browser.click_element(&button("button", "Store mapping"), 0)?;
    expect_text(browser, row, "90% of requests fail")?;

    browser.click_element(&button(".stored-buttons button", "Delete"), 0)?;
    browser.click_element(&button("dialog button", "Delete"), 0)?;
    expect_text(browser, row, "not recognised")
}

fn check_details(browser: &mut Browser, node: &Node, range: &str) -> Result<()> {
    for job in ["otel", "rpc", "mapped", "micrometer", "api"] {
        let path = format!("services?var-job={job}&{range}");
        open_and_check_page(browser, node, &path, &["New alert"])?;
        expect_tooltip_text(browser, "Rate", "10 req/s")?;
        expect_tooltip_text(browser, "Errors", "10%")?;
        if job == "micrometer" {
            expect_tooltip_text(browser, "Latency", "mean 250 ms")?;
        }
    }
    expect_tooltip_text(browser, "Rate", "last week 7 req/s")?;
    expect_tooltip_text(browser, "Latency", "p95 400 ms")?;
    expect_tooltip_text(browser, "Saturation: CPU cores", "0.25")?;
    let routes = format!("{HOSTILE_ESCAPED} 1 req/s 100% – – /items 9 req/s 0%");
    expect_card_text(browser, "Routes", &routes)?;
    expect_card_text(browser, "Instances", "b(2) 1 req/s 100% – – a.1 9 req/s 0%")?;
    expect_card_text(browser, "Error types", "code=500 600")?;
    for selector in [
        ".exemplar[href='https://traces.example/a%2Fb']",
        ".annotation [title^='a.1 started']",
        ".annotation [title^=ApiErrors]",
        "a[href='new-alert?template=error-rate&job=api']",
    ] {
        browser.wait_for_js(&js_for_first_matching_element(selector))?;
    }
    ensure!(browser.eval_js("!document.querySelector('main img')")? == true);

    browser.set_viewport(400, 800)?;
    browser.wait_for_js("document.documentElement.scrollWidth <= innerWidth")?;
    browser.set_viewport(1280, 2000)?;
    browser.ensure_no_errors()
}

fn check_metrics_browser(browser: &mut Browser, node: &Node, range: &str) -> Result<()> {
    open_and_check_page(
        browser,
        node,
        &format!("metrics-browser?var-job=api&{range}"),
        &["counter, rate", "histogram, quantiles", "demo_pod_created"],
    )?;
    ensure!(browser.eval_js("document.body.innerText.includes('requests_created')")? == false);
    expect_tooltip_text(browser, "http_requests_total", "sum per second 10")?;
    expect_tooltip_text(browser, "demo_disk_bytes", "b(2) 2 KiB")
}

#[test]
fn every_job_is_listed_with_its_state_and_opens_to_its_details() -> Result<()> {
    if !testkit::has_test_prerequisites("browser", browser::chromium_unavailable_reason()) {
        return Ok(());
    }

    let dir = tempfile::tempdir()?;
    let flag = write_config_file_and_build_flag(dir.path(), CONFIG)?;
    let node = Node::start(&dir.path().join("data"), &[&flag])?;
    let end = SystemClock::new().now_ms();
    write_series(&node, None, &service_series(end))?;
    let range = format!("refresh=off&from={}&to={end}", end - 600_000);

    let browser = &mut Browser::start()?;
    browser.set_viewport(1280, 2000)?;
    check_table(browser, &node, &range)?;
    check_details(browser, &node, &range)?;
    check_metrics_browser(browser, &node, &range)?;

    browser.block_urls(Some("*/query_range"))?;
    let path = format!("services?var-job=%24__all&{range}");
    open_and_check_page(browser, &node, &path, &["state of services is unknown"])?;
    expect_text(browser, &table_row("native"), "unknown a query failed")?;
    ensure!(browser.eval_js("!document.querySelector('main .good')")? == true);
    Ok(())
}

#[test]
fn hundreds_of_jobs_take_no_more_queries_than_a_few() -> Result<()> {
    if !testkit::has_test_prerequisites("browser", browser::chromium_unavailable_reason()) {
        return Ok(());
    }

    let dir = tempfile::tempdir()?;
    let flag = write_config_file_and_build_flag(dir.path(), CONFIG)?;
    let node = Node::start(&dir.path().join("data"), &[&flag])?;
    let end = SystemClock::new().now_ms();
    let browser = &mut Browser::start()?;
    browser.open_url(&format!("http://{}/status", node.address))?;
    let load = format!(
        "(async () => {{
           const {{ loadOverview }} = await {IMPORT_OVERVIEW};
           const [real, queries] = [window.fetch, []];
           window.fetch = (url, how) => (/query|label/.test(url) && queries.push(url), real(url, how));
           const {{ rows }} = await loadOverview({{ range: {{ start: 0, end: {end} }} }}, {{ withAlerts: true }});
           window.fetch = real;
           const isRight = ({{ job, requests }}) => Math.round(requests.at(-1)) === Number(job.slice(3));
           return {{ queries: queries.length, right: rows.filter(isRight).length }};
         }})()"
    );

    let mut results = Vec::new();
    for numbers in [1..=3, 4..=300] {
        let jobs = numbers.flat_map(|number| {
            let (job, name) = (
                format!("job{number}"),
                format!("app{number}_requests_total"),
            );
            [("200", 0.9), ("500", 0.1)].map(|(status, share)| {
                let rate = share * f64::from(number);
                linear_series(end, (&name, &job), &[("status", status)], (0.0, rate))
            })
        });
        write_series(&node, None, &jobs.collect::<Vec<_>>())?;
        results.push(browser.eval_js(&load)?);
    }
    ensure!(
        results[0]["queries"] == results[1]["queries"] && results[1]["right"] == 300,
        "{results:?}"
    );
    Ok(())
}

/// Starts `service.py` with a library, and returns the process and its address.
fn start_python_service(
    python: &str,
    script: &Path,
    library: &str,
) -> Result<(ChildGuard, String)> {
    let mut command = Command::new(python);
    command.arg("-B").arg(script).arg(library);
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = ChildGuard(command.stderr(Stdio::null()).spawn()?);
    let mut address = String::new();
    BufReader::new(child.0.stdout.take().context("a pipe")?).read_line(&mut address)?;
    ensure!(!address.is_empty(), "{library} did not start");
    Ok((child, address.trim().to_owned()))
}

#[test]
fn the_default_metrics_of_python_libraries_are_recognised() -> Result<()> {
    if !testkit::has_test_prerequisites("browser", browser::chromium_unavailable_reason()) {
        return Ok(());
    }
    let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("python_services");
    let installed = Command::new(script_path("install/python.sh"))
        .arg(sources.join("requirements.txt"))
        .arg("services")
        .output()?;
    let reason = String::from_utf8_lossy(&installed.stderr).into_owned();
    if !testkit::has_test_prerequisites("peers", (!installed.status.success()).then_some(reason)) {
        return Ok(());
    }
    let python = String::from_utf8(installed.stdout)?;

    // The job, its failing route and its type of errors.
    let libraries = [
        ("plain", "/fail", "type=ModelTimeout"),
        ("django", "fail", "status=500"),
        ("fastapi", "/fail", "status=5xx"),
        ("flask", "/fail", "status=500"),
    ];
    let (mut processes, mut jobs) = (Vec::new(), Vec::new());
    for (job, ..) in libraries {
        let (process, address) =
            start_python_service(python.trim(), &sources.join("service.py"), job)?;
        processes.push(process);
        jobs.push(json!({"job_name": job, "static_configs": [{"targets": [address]}]}));
    }
    let dir = tempfile::tempdir()?;
    let config = json!({"global": {"scrape_interval": "5s"}, "scrape_configs": jobs});
    let flag = write_config_file_and_build_flag(dir.path(), &config.to_string())?;
    let mut node = Node::start(&dir.path().join("data"), &[&flag])?;
    node.wait_for_some("three scrapes", |node| {
        node.query_value("count(sum_over_time(up[5m]) >= 3) == 4", None)
    })?;

    let browser = &mut Browser::start()?;
    browser.set_viewport(1280, 1600)?;
    for (job, route, error_type) in libraries {
        let path = format!("services?var-job={job}&refresh=5s");
        open_and_check_page(browser, &node, &path, &["4 failing"])?;
        // A quarter of the requests fail, and another quarter take more than a second.
        browser.wait_for_js(&format!(
            r"/req\/s\s+[123]\d(\.\d)?%\s+[\d.]+ s\s*$/.test({}.innerText)",
            table_row(job)
        ))?;
        let first_route = js_for_first_matching_element(".breakdown tbody tr");
        expect_text(browser, &first_route, route)?;
        expect_card_text(browser, "Instances", "127.0.0.1:")?;
        expect_card_text(browser, "Error types", error_type)?;
    }
    Ok(())
}

#[test]
fn an_alert_about_a_pod_colours_its_service() -> Result<()> {
    if !testkit::has_test_prerequisites("browser", browser::chromium_unavailable_reason()) {
        return Ok(());
    }

    let dir = tempfile::tempdir()?;
    let node = Node::start(dir.path(), &[])?;
    let end = SystemClock::new().now_ms();
    let gauge =
        |name, job, labels: &[(&str, &str)]| linear_series(end, (name, job), labels, (1.0, 0.0));
    let (exporter, firing) = ("kube-state-metrics", ("alertstate", "firing"));
    let (shop, pod) = (("namespace", "shop"), ("pod", "cart-7d4b9c6f58-x2x9z"));
    let owner = [
        shop,
        pod,
        ("owner_kind", "ReplicaSet"),
        ("owner_name", "cart-7d4b9c6f58"),
    ];
    let crash = [shop, pod, firing, ("alertname", "KubePodCrashLooping")];
    let failure = [
        shop,
        ("job_name", "backup"),
        firing,
        ("alertname", "KubeJobFailed"),
    ];
    let series = [
        gauge("up", exporter, &[("namespace", "monitoring")]),
        gauge("kube_pod_owner", exporter, &owner),
        gauge("up", "cart", &[shop, pod]),
        gauge("ALERTS", exporter, &crash),
        gauge("ALERTS", exporter, &failure),
    ];
    write_series(&node, None, &series)?;

    let browser = &mut Browser::start()?;
    open_and_check_page(
        browser,
        &node,
        "services?var-job=cart",
        &["runs as Deployment cart"],
    )?;
    expect_text(
        browser,
        &table_row("cart"),
        "alert firing KubePodCrashLooping 1/1 up",
    )?;
    expect_text(
        browser,
        &table_row(exporter),
        "alert firing KubeJobFailed 1/1 up",
    )
}

#[test]
fn the_arrow_keys_announce_the_values_of_a_chart() -> Result<()> {
    if !testkit::has_test_prerequisites("browser", browser::chromium_unavailable_reason()) {
        return Ok(());
    }

    let dir = tempfile::tempdir()?;
    let node = Node::start(dir.path(), &[])?;
    let end = SystemClock::new().now_ms();
    let series = linear_series(end, ("queue_length", "shop"), NO_LABELS, (4711.0, 0.0));
    write_series(&node, None, &[series])?;

    let browser = &mut Browser::start()?;
    open_and_check_page(
        browser,
        &node,
        "graph?g0.expr=queue_length&g0.tab=graph",
        &[],
    )?;
    // A canvas is 300 pixels wide until the chart has been drawn.
    browser.wait_for_js("document.querySelector('.chart canvas').width > 300")?;
    browser.eval_js("document.querySelector('.chart').focus()")?;
    browser.press_key("ArrowLeft", 0)?;
    let spoken = "document.querySelector('body > [role=status]').textContent.includes('4711')";
    browser.wait_for_js(spoken).map(drop)
}
