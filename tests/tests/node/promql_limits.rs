//! Exceeds each query limit on a node with low limits. Checks the status code, the error type, and
//! that the message names the limit, its value and its flag (`docs/reference/promql.md`). After
//! each rejection the node has no active queries and still responds. Limits that a script can test
//! are in `tests/scripts/limits.test`.

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use testkit::http::{Client, percent_encode};
use testkit::node::Node;
use tests::remote_write::{Series, Version, encode_remote_write_v2, send_write_request};

const FLAGS: &[&str] = &[
    "--storage.tsdb.retention.time=0s",
    "--query.max-length=1KB",
    "--query.max-depth=10",
    "--query.max-operators=20",
    "--query.max-memory=256KB",
    "--query.timeout=1m",
];

fn post_form(client: &mut Client, path: &str, form: &str) -> Result<(u16, Value)> {
    let headers = [("Content-Type", "application/x-www-form-urlencoded")];
    let (status, body) = client.fetch_status_and_body("POST", path, &headers, form.as_bytes())?;
    let response = serde_json::from_slice(&body).context("JSON")?;
    Ok((status, response))
}

/// Sends a request, checks how it is rejected, and checks that the node still serves queries.
fn expect_query_rejection(
    client: &mut Client,
    path: &str,
    form: &str,
    status: u16,
    error_type: &str,
    expected_texts: &[&str],
) -> Result<()> {
    let form_prefix: String = form.chars().take(120).collect();
    let (code, response) = post_form(client, path, form)?;
    let text = response["error"]
        .as_str()
        .with_context(|| format!("{path} {form_prefix}: no error"))?;
    ensure!(
        code == status && response["errorType"] == error_type,
        "{form_prefix}: {code} {response}"
    );
    ensure!(
        expected_texts.iter().all(|part| text.contains(part)),
        "{form_prefix}: {text}"
    );
    ensure!(
        text.len() < 1_000,
        "{form_prefix}: the error must not quote the whole query: {text}"
    );

    let (code, active) = fetch_status_and_json(client, "/api/v1/status/active_queries")?;
    ensure!(
        code == 200 && active["data"].as_array().is_some_and(Vec::is_empty),
        "{form_prefix}: {active}"
    );
    let (code, response) = post_form(client, "/api/v1/query", "query=count(m)&time=600")?;
    ensure!(
        code == 200 && response["data"]["result"][0]["value"][1] == "400",
        "{form_prefix}: then {response}"
    );
    Ok(())
}

fn fetch_status_and_json(client: &mut Client, path: &str) -> Result<(u16, Value)> {
    let (status, body) = client.fetch_status_and_body("GET", path, &[], &[])?;
    Ok((status, serde_json::from_slice(&body).context("JSON")?))
}

#[test]
fn query_limit_errors_name_the_limit_its_value_and_its_flag() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let node = Node::start(&dir.path().join("data"), FLAGS)?;
    let client = &mut node.client();
    let series: Vec<Series> = (0..400)
        .map(|index| {
            let name = format!("i{index}");
            (1..=40).fold(
                Series::from_labels(&[("__name__", "m"), ("instance", &name)]),
                |s, k| s.with_float(k * 15_000, 1.0),
            )
        })
        .collect();
    let response = send_write_request(client, Version::V2, None, &encode_remote_write_v2(&series))?;
    ensure!(
        response.status == 204,
        "{}: {}",
        response.status,
        response.text
    );

    let query = |text: &str| format!("query={}&time=600", percent_encode(text));
    let instant_path = "/api/v1/query";
    for (text, expected_texts) in [
        (
            "x".repeat(1025),
            ["1025 bytes", "the limit is 1024", "--query.max-length"],
        ),
        (
            format!("{}1{}", "(".repeat(11), ")".repeat(11)),
            ["nests deeper", "limit of 10", "--query.max-depth"],
        ),
        (
            format!("1{}", "+1".repeat(21)),
            ["more operators", "limit of 20", "--query.max-operators"],
        ),
    ] {
        expect_query_rejection(
            client,
            instant_path,
            &query(&text),
            400,
            "bad_data",
            &expected_texts,
        )?;
        // The other endpoints that accept a query have the same limits.
        let form = format!("query={}", percent_encode(&text));
        for path in ["/api/v1/parse_query", "/api/v1/format_query"] {
            expect_query_rejection(client, path, &form, 400, "bad_data", &expected_texts)?;
        }
        let form = format!("{form}&start=0&end=600&step=60");
        expect_query_rejection(
            client,
            "/api/v1/query_range",
            &form,
            400,
            "bad_data",
            &expected_texts,
        )?;
    }

    let selector = format!(
        "match[]={}",
        percent_encode(&format!("{{a=\"{}\"}}", "x".repeat(1025)))
    );
    expect_query_rejection(
        client,
        "/api/v1/series",
        &selector,
        400,
        "bad_data",
        &["the limit is 1024 (--query.max-length)"],
    )?;

    let range = |text: &str, end: i64, step: &str| {
        format!(
            "query={}&start=0&end={end}&step={step}",
            percent_encode(text)
        )
    };
    let resolution_error = ["exceeded maximum resolution of 11,000 points per timeseries"];
    expect_query_rejection(
        client,
        "/api/v1/query_range",
        &range("m", 11_001, "1"),
        400,
        "bad_data",
        &resolution_error,
    )?;
    let ten_years = 365 * 86_400 * 10;
    expect_query_rejection(
        client,
        "/api/v1/query_range",
        &range("m", ten_years, "0.001"),
        400,
        "bad_data",
        &resolution_error,
    )?;

    let memory_error = [
        "too much data into memory",
        "limit 262144 bytes (--query.max-memory)",
    ];
    expect_query_rejection(
        client,
        "/api/v1/query_range",
        &range("m", 600, "1"),
        422,
        "execution",
        &memory_error,
    )?;
    expect_query_rejection(
        client,
        "/api/v1/query_range",
        &range("count_values(\"v\", m * time())", 600, "0.1"),
        422,
        "execution",
        &memory_error,
    )?;
    expect_query_rejection(
        client,
        instant_path,
        &query("m[1h]"),
        422,
        "execution",
        &memory_error,
    )?;
    // The steps of this nested subquery alone exceed the memory limit.
    let text = "max_over_time(sum_over_time(vector(1)[1h:1ms])[1h:1ms])";
    expect_query_rejection(
        client,
        instant_path,
        &query(text),
        422,
        "execution",
        &memory_error,
    )?;
    let text = "sum_over_time(vector(1)[290y:1ms])";
    expect_query_rejection(
        client,
        instant_path,
        &query(text),
        422,
        "execution",
        &["steps, the limit is 20000000"],
    )?;

    let with_timeout = |limit: &str| format!("{}&timeout={limit}", query("sum(m)"));
    let timeout_error = ["query timed out", "limit 0s (the request's timeout)"];
    expect_query_rejection(
        client,
        instant_path,
        &with_timeout("0"),
        503,
        "timeout",
        &timeout_error,
    )?;
    Ok(())
}

#[test]
fn timed_query_timeout_error_names_the_timeout_flag() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let node = Node::start(&dir.path().join("data"), &["--query.timeout=50ms"])?;
    // This query takes a billion sequential steps.
    let text = "count_over_time(stddev_over_time(vector(1)[1000000s:1s])[1000s:1s])";
    let (code, response) = post_form(
        &mut node.client(),
        "/api/v1/query",
        &format!("query={}", percent_encode(text)),
    )?;
    let error = response["error"].as_str().context("an error")?;
    ensure!(
        code == 503 && response["errorType"] == "timeout",
        "{code} {response}"
    );
    ensure!(
        error == "query timed out in expression evaluation: limit 50ms (--query.timeout)",
        "{error}"
    );
    Ok(())
}

#[test]
fn the_deepest_query_within_the_default_limits_is_evaluated() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let node = Node::start(&dir.path().join("data"), &[])?;
    for operator in [" + ", " or ", " and "] {
        let chain = ["sum(vector(1) or up)"; 500].join(operator);
        for text in [["up"; 1000].join(operator), chain] {
            let text = format!("{}{text}{}", "abs(".repeat(190), ")".repeat(190));
            let form = format!("query={}&start=0&end=600&step=60", percent_encode(&text));
            for path in ["/api/v1/query", "/api/v1/query_range"] {
                let (code, response) = post_form(&mut node.client(), path, &form)?;
                ensure!(code == 200, "{operator}, {path}: {response}");
            }
            // This response is too deep for the test's JSON parser.
            let headers = [("Content-Type", "application/x-www-form-urlencoded")];
            let (path, body) = ("/api/v1/parse_query", form.as_bytes());
            let (code, _) = (node.client()).fetch_status_and_body("POST", path, &headers, body)?;
            ensure!(code == 200, "{operator}, {path}");
        }
    }
    Ok(())
}
