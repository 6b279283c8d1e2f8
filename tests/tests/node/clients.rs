//! Tests existing clients against a running node: Debian's promtool and Prometheus, and the
//! requests of Grafana and client_golang. Also tests the query log and the report of active queries
//! after a crash.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, bail, ensure};
use model::seam::{Clock as _, SystemClock};
use serde_json::Value;
use testkit::has_test_prerequisites;
use testkit::http::{Client, percent_encode};
use testkit::node::{LaunchOptions, Node, NodeBuilder};
use tests::endpoints::fetch_endpoints;
use tests::peer::{debian_prometheus_binary, debian_prometheus_server_path};
use tests::wire::WriteRequest;

/// Starts a node and writes two series with a sample every 10 s for ten minutes. Returns the node
/// and the last timestamp in seconds.
fn start_node_with_data(dir: &Path, flags: &[&str]) -> Result<(Node, i64)> {
    let node = Node::start(&dir.join("data"), flags)?;
    let end = SystemClock::new().now_ms() / 10_000 * 10_000;
    let samples = |factor: f64| -> Vec<(i64, f64)> {
        (0..60)
            .map(|n| (end - 600_000 + n * 10_000 + 10_000, factor * n as f64 / 3.0))
            .collect()
    };
    let request = WriteRequest::default()
        .with_series(
            &[("__name__", "seen"), ("job", "client"), ("instance", "a")],
            &samples(1.0),
            None,
        )
        .with_series(
            &[("__name__", "seen"), ("job", "client"), ("instance", "b")],
            &samples(-1e9),
            None,
        )
        .with_metadata("seen", "What clients see.");
    let (status, body) = node.client().fetch_status_and_body(
        "POST",
        "/api/v1/write",
        &[],
        &request.compressed_body(),
    )?;
    ensure!(status == 204, "{status} {}", String::from_utf8_lossy(&body));
    Ok((node, end / 1_000))
}

fn run_binary_and_capture_stdout(binary: &str, dir: &Path, args: &[&str]) -> Result<String> {
    let output = Command::new(binary).args(args).current_dir(dir).output()?;
    let out = String::from_utf8_lossy(&output.stdout);
    let err = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "{args:?}: {}: {out}{err}",
        output.status
    );
    Ok(out.into_owned())
}

#[test]
fn debians_promtool_runs_queries_and_fetches_debug_data() -> Result<()> {
    let promtool = debian_prometheus_binary("promtool");
    if !has_test_prerequisites("peers", promtool.as_ref().err().cloned()) {
        return Ok(());
    }
    let Ok(promtool) = promtool else {
        return Ok(());
    };

    let dir = tempfile::tempdir()?;
    let (node, end) = start_node_with_data(dir.path(), &["--config.file=/dev/null"])?;
    let server = format!("http://{}", node.address);
    let time_flag = format!("--time={end}");

    let instant = run_binary_and_capture_stdout(
        &promtool,
        dir.path(),
        &[
            "query",
            "instant",
            &time_flag,
            &server,
            "seen{instance=\"a\"}",
        ],
    )?;
    ensure!(
        instant.starts_with("seen{instance=\"a\", job=\"client\"} => 19.66"),
        "{instant}"
    );
    let start = format!("--start={}", end - 60);
    let stop = format!("--end={end}");
    let range = run_binary_and_capture_stdout(
        &promtool,
        dir.path(),
        &[
            "query",
            "range",
            &start,
            &stop,
            "--step=30s",
            &server,
            "sum by (job) (seen)",
        ],
    )?;
    ensure!(range.lines().count() == 4, "{range}");

    let series = run_binary_and_capture_stdout(
        &promtool,
        dir.path(),
        &["query", "series", "--match=seen", &server],
    )?;
    ensure!(
        series.lines().count() == 2 && series.contains("instance=\"b\""),
        "{series}"
    );
    let labels = run_binary_and_capture_stdout(
        &promtool,
        dir.path(),
        &["query", "labels", &server, "instance"],
    )?;
    ensure!(
        labels.split_whitespace().collect::<Vec<_>>() == ["a", "b"],
        "{labels}"
    );
    let error = run_binary_and_capture_stdout(
        &promtool,
        dir.path(),
        &["query", "instant", &server, "sum("],
    )
    .unwrap_err()
    .to_string();
    ensure!(error.contains("parse error"), "{error}");

    run_binary_and_capture_stdout(&promtool, dir.path(), &["debug", "all", &server])?;
    ensure!(dir.path().join("debug.tar.gz").metadata()?.len() > 1_000);

    // `promtool push metrics` exists since 2.46, and Debian's is older, so emulate it: one series
    // per sample with the given job and the current time, plus the metadata of the families.
    let now = SystemClock::new().now_ms();
    let pushed = WriteRequest::default()
        .with_series(
            &[
                ("__name__", "pushed_total"),
                ("job", "promtool"),
                ("a", "b"),
            ],
            &[(now, 4.0)],
            None,
        )
        .with_metadata("pushed_total", "Pushed.");
    let headers = [
        ("Content-Type", "application/x-protobuf"),
        ("Content-Encoding", "snappy"),
        ("User-Agent", "promtool/3.16.0"),
        ("X-Prometheus-Remote-Write-Version", "0.1.0"),
    ];
    let (status, _) = node.client().fetch_status_and_body(
        "POST",
        "/api/v1/write",
        &headers,
        &pushed.compressed_body(),
    )?;
    ensure!(status == 204, "{status}");
    ensure!(
        node.query_value("pushed_total{job=\"promtool\"}", Some(now as f64 / 1e3))? == Some(4.0)
    );

    // promtool accepts the output of `/metrics` and `/federate`.
    let (_, metrics) = node.http_get("/metrics")?;
    let (_, federated) = node.http_get("/federate?match[]=seen")?;
    for (name, text) in [("metrics", metrics), ("federate", federated)] {
        let file = dir.path().join(name);
        std::fs::write(&file, text)?;
        let output = Command::new(&promtool)
            .args(["check", "metrics"])
            .stdin(std::fs::File::open(&file)?)
            .output()?;
        // Only exit code 1 means a format error. Lint findings (exit code 3) are tolerated.
        ensure!(
            output.status.code() != Some(1),
            "{name}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
    }
    Ok(())
}

/// A Grafana request: method, path, encoded parameters, and a JSON pointer that must exist in the
/// response.
struct GrafanaRequest(&'static str, &'static str, String, &'static str);

/// Returns the requests of Grafana's Prometheus data source: health check, label browser, Explore,
/// alert list and query builder hints.
fn grafana_requests(end: i64) -> Vec<GrafanaRequest> {
    let start = end - 3_600;
    let form = |pairs: &[(&str, &str)]| {
        pairs
            .iter()
            .map(|(n, v)| format!("{}={}", percent_encode(n), percent_encode(v)))
            .collect::<Vec<_>>()
            .join("&")
    };
    let range_params = [("start", start.to_string()), ("end", end.to_string())];
    let range_params: Vec<(&str, &str)> =
        range_params.iter().map(|(n, v)| (*n, v.as_str())).collect();
    let form_with_range = |extra: &[(&str, &str)]| form(&[extra, &range_params].concat());

    vec![
        // The requests of the "Save & test" button of a Grafana data source.
        GrafanaRequest(
            "POST",
            "/api/v1/query",
            form(&[("query", "1+1"), ("time", &end.to_string())]),
            "/data/result/1",
        ),
        GrafanaRequest(
            "GET",
            "/api/v1/status/buildinfo",
            String::new(),
            "/data/version",
        ),
        // The requests of Grafana's label browser and autocompletion.
        GrafanaRequest(
            "GET",
            "/api/v1/label/__name__/values",
            form_with_range(&[]),
            "/data/0",
        ),
        GrafanaRequest(
            "GET",
            "/api/v1/labels",
            form_with_range(&[("match[]", "seen")]),
            "/data/0",
        ),
        GrafanaRequest("POST", "/api/v1/labels", form_with_range(&[]), "/data/0"),
        GrafanaRequest(
            "GET",
            "/api/v1/label/instance/values",
            form_with_range(&[("match[]", "{job=\"client\"}"), ("limit", "40000")]),
            "/data/1",
        ),
        GrafanaRequest(
            "POST",
            "/api/v1/series",
            form_with_range(&[("match[]", "seen{job=\"client\"}")]),
            "/data/1/instance",
        ),
        GrafanaRequest(
            "GET",
            "/api/v1/metadata",
            String::new(),
            "/data/seen/0/help",
        ),
        GrafanaRequest(
            "GET",
            "/api/v1/metadata",
            form(&[("limit_per_metric", "1")]),
            "/data/seen/0/type",
        ),
        // The requests of Grafana's Explore view and dashboard panels.
        GrafanaRequest(
            "POST",
            "/api/v1/query_range",
            form_with_range(&[("query", "rate(seen[5m])"), ("step", "15")]),
            "/data/result/0/values/0",
        ),
        GrafanaRequest(
            "POST",
            "/api/v1/query",
            form(&[("query", "seen"), ("time", &format!("{end}.5"))]),
            "/data/result/0/value/1",
        ),
        GrafanaRequest(
            "POST",
            "/api/v1/query_exemplars",
            form_with_range(&[("query", "seen")]),
            "/data",
        ),
        GrafanaRequest(
            "POST",
            "/api/v1/query",
            form(&[
                ("query", "count({__name__=\"seen\"})"),
                ("time", &end.to_string()),
                ("limit", "1"),
            ]),
            "/data/result",
        ),
        GrafanaRequest(
            "GET",
            "/api/v1/parse_query",
            form(&[("query", "sum(rate(seen[5m])) by (job)")]),
            "/data/grouping/0",
        ),
        GrafanaRequest(
            "GET",
            "/api/v1/format_query",
            form(&[("query", "sum(seen)by(job)")]),
            "/data",
        ),
        // The requests of Grafana's alert list and rule hints.
        GrafanaRequest("GET", "/api/v1/rules", String::new(), "/data/groups"),
        GrafanaRequest(
            "GET",
            "/api/v1/rules",
            form(&[("type", "alert")]),
            "/data/groups",
        ),
        GrafanaRequest("GET", "/api/v1/alerts", String::new(), "/data/alerts"),
        GrafanaRequest(
            "GET",
            "/api/v1/alertmanagers",
            String::new(),
            "/data/activeAlertmanagers",
        ),
        // The requests of Grafana's data source health and cardinality panels.
        GrafanaRequest(
            "GET",
            "/api/v1/status/tsdb",
            form(&[("limit", "10")]),
            "/data/headStats/numSeries",
        ),
        GrafanaRequest("GET", "/api/v1/status/config", String::new(), "/data/yaml"),
        GrafanaRequest("GET", "/api/v1/status/flags", String::new(), "/data"),
        GrafanaRequest(
            "GET",
            "/api/v1/status/runtimeinfo",
            String::new(),
            "/data/startTime",
        ),
        GrafanaRequest(
            "GET",
            "/api/v1/targets",
            form(&[("state", "active")]),
            "/data/activeTargets",
        ),
    ]
}

#[test]
fn grafana_requests_and_the_client_golang_fallback_succeed() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (node, end) = start_node_with_data(dir.path(), &[])?;
    for GrafanaRequest(method, path, pairs, pointer) in grafana_requests(end) {
        let form = [("Content-Type", "application/x-www-form-urlencoded")];
        let (status, body) = match method {
            "POST" => node
                .client()
                .fetch_status_and_body("POST", path, &form, pairs.as_bytes())?,
            _ => {
                node.client()
                    .fetch_status_and_body("GET", &format!("{path}?{pairs}"), &[], &[])?
            }
        };
        let text = String::from_utf8_lossy(&body).into_owned();
        ensure!(status == 200, "{method} {path}?{pairs}: {status} {text}");
        let json: Value = serde_json::from_str(&text)?;
        ensure!(json["status"] == "success", "{method} {path}: {text}");
        ensure!(
            json.pointer(pointer).is_some(),
            "{method} {path}?{pairs}: {pointer} is missing in {text}"
        );
    }

    // client_golang posts a form, and retries with GET after a 403, 405 or 501.
    for (path, pairs) in [
        ("/api/v1/query", "query=seen"),
        ("/api/v1/query_range", "query=seen&start=1&end=2&step=1"),
        ("/api/v1/query_exemplars", "query=seen"),
        ("/api/v1/labels", ""),
        ("/api/v1/label/job/values", ""),
        ("/api/v1/series", "match[]=seen"),
    ] {
        let form = [("Content-Type", "application/x-www-form-urlencoded")];
        let (mut status, _) =
            node.client()
                .fetch_status_and_body("POST", path, &form, pairs.as_bytes())?;
        if [403, 405, 501].contains(&status) {
            status = node
                .client()
                .fetch_status_and_body("GET", &format!("{path}?{pairs}"), &[], &[])?
                .0;
        }
        ensure!(status == 200, "{path}: {status}");
    }
    Ok(())
}

/// Starts Debian's Prometheus with `config`. Returns the process and its address.
fn start_prometheus(binary: &str, dir: &Path, config: &str) -> Result<(Node, String)> {
    let file = dir.join("peer.yml");
    std::fs::write(&file, config)?;
    let address = testkit::node::free_loopback_address()?;
    let peer = NodeBuilder::for_binary(binary)
        .flag(format!("--config.file={}", file.display()))
        .flag(format!(
            "--storage.tsdb.path={}",
            dir.join("peer").display()
        ))
        .flag(format!("--web.listen-address={address}"))
        .spawn()?;
    Ok((peer, address))
}

fn fetch_range_query_result(
    address: &str,
    expression: &str,
    start: i64,
    end: i64,
) -> Result<Value> {
    let path = format!(
        "/api/v1/query_range?query={}&start={start}&end={end}&step=10",
        percent_encode(expression)
    );
    let response: Value = serde_json::from_slice(&Client::new(address).get(&path)?)?;
    Ok(response["data"]["result"].clone())
}

#[test]
fn prometheus_can_use_remote_read_and_federation() -> Result<()> {
    let binary = debian_prometheus_server_path();
    if !has_test_prerequisites("peers", binary.as_ref().err().cloned()) {
        return Ok(());
    }
    let Ok(binary) = binary else { return Ok(()) };

    let dir = tempfile::tempdir()?;
    let config = dir.path().join("isobar.yml");
    std::fs::write(&config, "global: {external_labels: {region: test}}\n")?;
    let flag = format!("--config.file={}", config.display());
    let (mut node, end) = start_node_with_data(dir.path(), &[&flag])?;

    let config = format!(
        "global: {{scrape_interval: 1s}}\nremote_read:\n  - url: http://{0}/api/v1/read\n    read_recent: true\nscrape_configs:\n  \
         - job_name: federate\n    honor_labels: true\n    metrics_path: /federate\n    params: {{'match[]': ['seen']}}\n    \
         static_configs: [{{targets: ['{0}']}}]\n",
        node.address
    );
    let (_peer, address) = start_prometheus(&binary, dir.path(), &config)?;

    // Samples from before Prometheus started can only come from remote read.
    let start = end - 590;
    let stop = end - 120;
    let isobar_result = fetch_range_query_result(&node.address, "seen", start, stop)?;
    let prometheus_result = node.wait_for_some("remote read", |_| {
        let found = fetch_range_query_result(&address, "seen", start, stop)?;
        Ok((found.as_array().map(Vec::len) == Some(2)).then_some(found))
    })?;
    for series in isobar_result.as_array().context("a matrix")? {
        let is_same_series =
            |other: &&Value| other["metric"]["instance"] == series["metric"]["instance"];
        let other = prometheus_result
            .as_array()
            .context("a matrix")?
            .iter()
            .find(is_same_series)
            .context("the same series")?;
        ensure!(other["values"] == series["values"], "{other}\n{series}");
    }

    let missing = fetch_range_query_result(&address, "nothing_of_that_name", start, stop)?;
    ensure!(missing == serde_json::json!([]), "{missing}");

    // Prometheus scrapes the federation endpoint successfully, and its series have the external
    // label.
    node.wait_for_some("federation", |_| {
        let path = format!(
            "/api/v1/query?query={}",
            percent_encode("up{job=\"federate\"} == 1")
        );
        let response: Value = serde_json::from_slice(&Client::new(&address).get(&path)?)?;
        Ok((response["data"]["result"].as_array().map(Vec::len) == Some(1)).then_some(()))
    })?;

    let targets: Value = serde_json::from_slice(&Client::new(&address).get("/api/v1/targets")?)?;
    ensure!(
        targets["data"]["activeTargets"][0]["lastError"] == "",
        "{targets}"
    );
    let (_, text) = node.http_get("/federate?match[]=seen")?;
    ensure!(
        text.contains("instance=\"a\",job=\"client\",region=\"test\"} 19.66"),
        "{text}"
    );
    Ok(())
}

#[test]
fn queries_are_logged_listed_and_reported_after_a_crash() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let config = dir.path().join("prometheus.yml");
    std::fs::write(&config, "global: {query_log_file: queries.log}\n")?;
    let flag = format!("--config.file={}", config.display());
    let (mut node, end) = start_node_with_data(dir.path(), &[&flag])?;

    node.instant_query("sum(seen)", Some(end as f64))?;
    let file = dir.path().join("queries.log");
    let line = node.wait_for_some("a line in the query log", |_| {
        let text = std::fs::read_to_string(&file)?;
        Ok(text.lines().next().map(str::to_owned))
    })?;
    let logged: Value = serde_json::from_str(&line)?;
    ensure!(logged["params"]["query"] == "sum(seen)", "{line}");
    ensure!(
        logged["httpRequest"]["clientIP"] == "127.0.0.1"
            && logged["httpRequest"]["path"] == "/api/v1/query"
    );
    ensure!(
        logged["stats"]["samples"]["totalQueryableSamples"].as_u64() > Some(0),
        "{line}"
    );

    // A slow query is listed, can be cancelled by its ID, and is logged after a crash.
    let slow = "quantile_over_time(0.5, (vector(1))[100m:100ms])";
    let path = format!(
        "/api/v1/query_range?query={}&start={}&end={end}&step=1",
        percent_encode(slow),
        end - 10_000
    );
    let spawn_slow_query = |node: &Node| {
        let address = node.address.clone();
        let path = path.clone();
        std::thread::spawn(move || {
            Client::new(&address).fetch_status_and_body("GET", &path, &[], &[])
        })
    };
    // Wait until the query uses memory, which shows that its evaluation has begun. Only then is it
    // in the active query file that the next start reports after a crash; the API lists it as
    // active from its arrival.
    let running_query_id = |n: &Node| -> Result<Option<u64>> {
        let queries = n.get_api_data("/api/v1/status/active_queries")?;
        let found = queries
            .as_array()
            .context("a list")?
            .iter()
            .find(|q| q["query"] == slow)
            .cloned();
        Ok(found
            .filter(|q| q["peakBytes"].as_u64() > Some(0))
            .and_then(|q| q["id"].as_u64()))
    };

    let request = spawn_slow_query(&node);
    let id = node.wait_for_some("the slow query is running", running_query_id)?;
    let (status, _) = node.client().fetch_status_and_body(
        "DELETE",
        &format!("/api/v1/status/active_queries/{id}"),
        &[],
        &[],
    )?;
    ensure!(status == 204);
    let Ok(response) = request.join() else {
        bail!("the query thread panicked")
    };
    let (status, body) = response?;
    ensure!(status == 499, "{status} {}", String::from_utf8_lossy(&body));
    ensure!(
        node.client()
            .fetch_status_and_body("DELETE", "/api/v1/status/active_queries/999999", &[], &[])?
            .0
            == 404
    );

    let request = spawn_slow_query(&node);
    node.wait_for_some("the slow query is running again", running_query_id)?;
    node.kill()?;
    let _ = request.join();

    let data = dir.path().join("data");
    let mut node = Node::spawn(&data, &[&flag])?;
    let line = node.wait_for_log("these queries did not finish in the last run")?;
    ensure!(line.contains("quantile_over_time"), "{line}");
    node.wait_for_log("ready to serve")?;
    node.stop()?;

    let mut node = Node::spawn(&data, &[&flag])?;
    node.wait_for_log("ready to serve")?;
    let (_, log) = node.stop()?;
    ensure!(
        !log.join("\n").contains("did not finish"),
        "a clean shutdown leaves no unfinished queries"
    );
    Ok(())
}

#[test]
fn configuration_secrets_appear_in_no_response_or_log() -> Result<()> {
    const CANARY: &str = "canary-secret";
    let dir = tempfile::tempdir()?;
    let config = dir.path().join("prometheus.yml");
    let jobs = [
        "basic_auth: {username: u, password: canary-secret-1}",
        "authorization: {credentials: canary-secret-2}",
        "bearer_token: canary-secret-3",
        "http_headers: {X-Key: {secrets: [canary-secret-4]}}",
        "proxy_url: http://u:canary-secret-5@127.0.0.1:1",
        "http_sd_configs: [{url: 'http://u:canary-secret-6@127.0.0.1:1/sd', authorization: {credentials: canary-secret-7}}]",
        "oauth2: {client_id: c, client_secret: canary-secret-8, token_url: 'http://127.0.0.1:1/'}",
    ];
    let mut text = "global: {scrape_interval: 1s}\nremote_write:\n  - url: http://u:canary-secret-9@127.0.0.1:1/w\n    basic_auth: {username: u, password: canary-secret-10}\nscrape_configs:\n".to_owned();
    for (n, job) in jobs.iter().enumerate() {
        text.push_str(&format!(
            "  - job_name: job{n}\n    {job}\n    static_configs: [{{targets: [\"127.0.0.1:1\"]}}]\n"
        ));
    }
    std::fs::write(&config, text)?;

    let flag = format!("--config.file={}", config.display());
    let mut node = Node::start(
        &dir.path().join("data"),
        &[&flag, "--log.level=debug", "--web.enable-lifecycle"],
    )?;
    node.wait_for_some("every job has been scraped", |n| {
        Ok(n.query_value("count(up == 0)", None)?
            .filter(|count| *count == jobs.len() as f64))
    })?;

    let mut successful_requests = 0;
    for endpoint in fetch_endpoints(&node, &[])? {
        if endpoint.is_event_stream || endpoint.method != "GET" {
            continue;
        }
        let mut path = endpoint.path.clone();
        let mut query = Vec::new();
        for parameter in &endpoint.parameters {
            let example = if parameter.name == "scrapePool" {
                "job1"
            } else {
                &parameter.example
            };
            if parameter.location == "path" {
                path = path.replace(&format!("{{{}}}", parameter.name), example);
            } else if parameter.required {
                query.push(format!(
                    "{}={}",
                    percent_encode(&parameter.name),
                    percent_encode(example)
                ));
            }
        }

        let (status, body) = node.http_get(&format!("{path}?{}", query.join("&")))?;
        ensure!(!body.contains(CANARY), "{path}: {status} {body}");
        successful_requests += usize::from(status == 200);
    }
    ensure!(successful_requests > 40, "{successful_requests}");

    let served_config = node.get_api_data("/api/v1/status/config")?;
    ensure!(
        served_config["yaml"]
            .as_str()
            .is_some_and(|yaml| yaml.contains("<secret>")),
        "{served_config}"
    );

    // The error message of a failed configuration reload must not reveal secrets.
    std::fs::write(
        &config,
        "scrape_configs:\n- job_name: a\n  basic_auth: {passwort: canary-secret-11}\n",
    )?;
    let (status, body) = node
        .client()
        .fetch_status_and_body("POST", "/-/reload", &[], &[])?;
    let body = String::from_utf8_lossy(&body).into_owned();
    ensure!(
        status == 500 && body.contains("passwort") && !body.contains(CANARY),
        "{body}"
    );
    let notifications = node.get_api_data("/api/v1/notifications")?;
    ensure!(
        notifications[0]["text"] == "Configuration reload has failed.",
        "{notifications}"
    );

    let (_, log) = node.stop()?;
    let log = log.join("\n");
    ensure!(log.lines().count() > 20 && !log.contains(CANARY), "{log}");
    Ok(())
}

/// `:9090` listens on both IPv4 and IPv6, as in Go. The node runs in its own network namespace, so
/// that no other client can reach it.
#[test]
fn an_address_without_a_host_listens_on_ipv4_and_ipv6() -> Result<()> {
    let probe_args = [
        "-n",
        "sh",
        "-c",
        "ip link set lo up && ip -6 addr show dev lo | grep ::1",
    ];
    let has_namespaces = Command::new("unshare")
        .args(probe_args)
        .output()
        .is_ok_and(|output| output.status.success());
    if !has_test_prerequisites(
        "root",
        (!has_namespaces).then(|| "cannot create a network namespace (unshare -n, ip)".to_owned()),
    ) {
        return Ok(());
    }

    let dir = tempfile::tempdir()?;
    let in_namespace = [
        "unshare",
        "-n",
        "sh",
        "-c",
        "ip link set lo up && exec \"$0\" \"$@\"",
    ];
    let launch = LaunchOptions {
        wrapper: in_namespace.map(str::to_owned).to_vec(),
        listen: Some((":9090".into(), "127.0.0.1:0".into())),
        ..LaunchOptions::default()
    };
    let mut node = Node::builder(&dir.path().join("data"))
        .launch(&launch)
        .spawn()?;
    node.wait_for_log("ready to serve")?;

    let pid = node.pid().to_string();
    let working_dir = dir.path();
    for host in ["127.0.0.1", "[::1]", "localhost"] {
        let url = format!("http://{host}:9090/-/healthy");
        let response = run_binary_and_capture_stdout(
            "nsenter",
            working_dir,
            &["-t", &pid, "-n", "curl", "-s", "-S", "-g", &url],
        )?;
        ensure!(response.contains("Healthy"), "{host}: {response}");
    }
    node.stop()?;
    Ok(())
}

/// Covers unescaped URLs as pasted from the Prometheus documentation, and multipart forms as some
/// desktop clients send them.
#[test]
fn unescaped_urls_and_multipart_forms_are_accepted() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (node, end) = start_node_with_data(dir.path(), &["--web.enable-admin-api"])?;
    let server = format!("http://{}", node.address);
    let curl = |args: &[&str]| {
        run_binary_and_capture_stdout(
            "curl",
            dir.path(),
            &[&["-s", "-S", "-g"][..], args].concat(),
        )
    };
    let time = end.to_string();

    for (path, expected) in [
        (
            format!("/api/v1/query?query=seen{{instance=\"a\"}}<100&time={time}"),
            "19.66",
        ),
        (
            "/api/v1/series?match[]=seen{job=\"client\"}&match[]=up{job=\"none\"}".to_owned(),
            "\"instance\":\"b\"",
        ),
        (
            "/federate?match[]={job=\"client\"}".to_owned(),
            "# TYPE seen",
        ),
    ] {
        let response = curl(&[&format!("{server}{path}")])?;
        ensure!(response.contains(expected), "{path}: {response}");
    }

    let query = format!("{server}/api/v1/query");
    let response = curl(&[
        &query,
        "-F",
        "query=seen{instance=\"a\"}",
        "-F",
        &format!("time={time}"),
    ])?;
    ensure!(response.contains("19.66"), "{response}");
    let response = curl(&[&format!("{server}/api/v1/series"), "-F", "match[]=seen"])?;
    ensure!(response.contains("\"instance\":\"b\""), "{response}");

    let delete = format!("{server}/api/v1/admin/tsdb/delete_series?match[]={{instance=\"a\"}}");
    ensure!(curl(&["-X", "POST", "-w", "%{http_code}", &delete])? == "204");
    ensure!(
        node.instant_query("seen", Some(end as f64))?
            .as_array()
            .map(Vec::len)
            == Some(1)
    );
    node.stop()?;
    Ok(())
}
