//! Tests, over random mixtures of metrics, that a service is green exactly if no counter of its
//! served requests has 1 % of failures.

use anyhow::{Result, ensure};
use model::histogram::Span;
use model::seam::{Clock as _, SystemClock};
use testkit::Random;
use testkit::node::Node;
use tests::remote_write::Series;

use super::browser::{self, Browser};
use super::catalogue::{IMPORT_OVERVIEW, load_rows};
use super::services::write_series;

const JOBS: u64 = 150;
const STEP_SECONDS: i64 = 30;
const STEPS: i64 = 20;

/// A success, a fault of the client and a fault of the server.
type Statuses = [&'static str; 3];
const HTTP: Statuses = ["200", "404", "503"];
const CLASSES: Statuses = ["2xx", "4xx", "5xx"];
const GO: Statuses = ["OK", "NotFound", "Unavailable"];
const JAVA: Statuses = ["OK", "INVALID_ARGUMENT", "DEADLINE_EXCEEDED"];
const NUMBERS: Statuses = ["0", "5", "13"];
const GRPC_CHECK: &str = "grpc.health.v1.Health/Check";
const GRPC_HEALTH: &str = "grpc.health.v1.Health";

/// A name, its status label with its values, and a label with its value for health checks. A name
/// that ends in `_seconds` is that of a native histogram.
type Metric = (&'static str, &'static str, Statuses, [&'static str; 2]);

#[rustfmt::skip]
const CATALOGUED: [Metric; 9] = [
    ("http_requests_total", "code", HTTP, ["handler", "/healthz"]),
    ("http_server_request_duration_seconds", "http_response_status_code", HTTP, ["http_route", "/ready"]),
    ("http.server.duration_count", "http.status_code", HTTP, ["http.route", "/metrics"]),
    ("http_server_requests_seconds_count", "status", HTTP, ["uri", "/actuator/health"]),
    ("flask_http_request_duration_seconds_count", "status", HTTP, ["path", "/ping"]),
    ("grpc_server_handled_total", "grpc_code", GO, ["grpc_service", GRPC_HEALTH]),
    ("grpc.server.call.duration_count", "grpc.status", JAVA, ["grpc.method", GRPC_CHECK]),
    ("grpc_server_processing_duration_seconds_count", "statusCode", JAVA, ["service", GRPC_HEALTH]),
    ("rpc_server_duration_milliseconds_count", "rpc_grpc_status_code", NUMBERS, ["rpc_service", GRPC_HEALTH]),
];

#[rustfmt::skip]
const UNKNOWN: [Metric; 7] = [
    ("shop_replies_total", "status_class", CLASSES, ["route", "/health"]),
    ("gateway_hits", "httpStatus", HTTP, ["url", "/livez"]),
    ("checkout_serve_seconds", "code", HTTP, ["path", "/readyz"]),
    ("web_response_size_bytes_count", "response_code", HTTP, ["endpoint", "/healthz"]),
    ("cart_calls_total", "code", GO, ["method", GRPC_CHECK]),
    ("grpc_server_seconds_count", "grpc_status_code", JAVA, ["rpc_service", GRPC_HEALTH]),
    ("mesh.handled_total", "grpc.response.status", NUMBERS, ["rpc.method", GRPC_CHECK]),
];

#[rustfmt::skip]
const NOT_SERVED: [Metric; 6] = [
    ("http_client_requests_seconds_count", "status", HTTP, ["uri", "/healthz"]),
    ("http.client.request.duration_seconds", "http.response.status_code", HTTP, ["http.route", "/ready"]),
    ("grpc_client_handled_total", "grpc_code", GO, ["grpc_service", GRPC_HEALTH]),
    ("shop_upstream_calls_total", "code", HTTP, ["path", "/ping"]),
    ("shop_sent_bytes_total", "code", HTTP, ["path", "/ping"]),
    ("shop_reply_seconds_sum", "code", HTTP, ["path", "/ping"]),
];

fn choose<T: Copy>(random: &mut Random, choices: &[T]) -> T {
    choices[random.below(choices.len())]
}

/// Returns a counter that grows by `increase` with each sample.
fn counter(mut labels: Vec<(&str, &str)>, name: &str, increase: f64, end: i64) -> Series {
    labels.sort_unstable();
    (0..=STEPS).fold(Series::from_labels(&labels), |series, step| {
        let time = end - (STEPS - step) * STEP_SECONDS * 1000;
        let count = 1000.0 + increase * step as f64;
        if !name.ends_with("_seconds") {
            return series.with_float(time, count);
        }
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
        series.with_histogram(time, histogram)
    })
}

/// Returns the series of a metric, and whether 1 % of the requests in them fail, other than health checks.
fn random_series(random: &mut Random, metric: Metric, job: &str, end: i64) -> (Vec<Series>, bool) {
    let (name, status, [success, rejection, failure], [route, health_check]) = metric;
    let scale: u32 = choose(random, &[1, 10, 300]);
    let failed = scale * choose(random, &[0, 0, 0, 0, 0, 3, 9, 9, 10, 40, 500, 1000]);
    let rejected = (1000 * scale - failed) / choose(random, &[4, 1000]);
    let succeeded = 1000 * scale - failed - rejected;
    let increases = [
        ("/orders", success, succeeded),
        ("/orders", rejection, rejected),
        ("/orders", failure, failed),
        (health_check, choose(random, &[success, failure]), 50_000),
    ];

    let mut series = Vec::new();
    for (path, value, increase) in increases {
        // Most libraries create a series with its first request.
        if increase > 0 || random.chance_one_in(2) {
            let labels = vec![
                ("__name__", name),
                ("job", job),
                ("instance", "a:1"),
                (route, path),
                (status, value),
            ];
            series.push(counter(labels, name, f64::from(increase), end));
        }
    }
    (series, 100 * failed >= succeeded + rejected + failed)
}

/// Writes the job `seed`, and returns its name and whether it may be green.
fn write_job(node: &Node, seed: u64, end: i64) -> Result<(String, bool)> {
    let (random, job) = (&mut Random::new(seed), format!("seed {seed}"));
    let mut metrics = vec![choose(random, &CATALOGUED)];
    for choices in [&CATALOGUED[..], &UNKNOWN, &UNKNOWN, &NOT_SERVED] {
        let metric = choose(random, choices);
        if !metrics.contains(&metric) && random.chance_one_in(2) {
            metrics.push(metric);
        }
    }

    let (mut all, mut is_healthy) = (Vec::new(), true);
    for metric in metrics {
        let (series, fails) = random_series(random, metric, &job, end);
        all.extend(series);
        is_healthy &= !fails || NOT_SERVED.contains(&metric);
    }
    write_series(node, None, &all)?;
    Ok((job, is_healthy))
}

#[test]
fn a_service_is_green_exactly_if_none_of_its_counters_fails() -> Result<()> {
    if !testkit::has_test_prerequisites("browser", browser::chromium_unavailable_reason()) {
        return Ok(());
    }
    let dir = tempfile::tempdir()?;
    let node = Node::start(dir.path(), &[])?;
    let end = SystemClock::new().now_ms();
    let jobs = (0..JOBS).map(|seed| write_job(&node, seed, end));
    let jobs: Vec<_> = jobs.collect::<Result<_>>()?;
    let healthy = jobs.iter().filter(|(_, is_healthy)| *is_healthy).count();
    ensure!((20..130).contains(&healthy), "{healthy} healthy jobs");

    let browser = &mut Browser::start()?;
    browser.open_url(&format!("http://{}/status", node.address))?;
    let rows = load_rows(browser, end)?;
    for (job, is_healthy) in jobs {
        let own = Vec::from_iter(rows.iter().filter(|row| row["job"] == job));
        ensure!(
            !own.is_empty() && own.iter().all(|row| (row["level"] == "good") == is_healthy),
            "{job}, which is healthy: {is_healthy}, has the rows {own:?}"
        );
    }

    // Each of these labels occurs only in one of the queries for statuses.
    for label in ["__status__", "__term__"] {
        let green = browser.eval_js(&format!(
            "{IMPORT_OVERVIEW}.then(async ({{ loadOverview }}) => {{
               const real = window.fetch;
               const fails = (how) => String(how?.body).includes('{label}');
               window.fetch = (url, how) => (fails(how) ? Promise.reject(new Error('cut')) : real(url, how));
               const {{ rows }} = await loadOverview({{ range: {{ start: {end}, end: {end} }} }}, {{ withAlerts: false }});
               window.fetch = real;
               return rows.filter(({{ level }}) => level === 'good').length;
             }})"
        ))?;
        ensure!(green == 0, "{green} green rows without {label}");
    }
    Ok(())
}
