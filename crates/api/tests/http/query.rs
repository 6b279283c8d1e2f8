//! Tests of the query and label endpoints.

use std::sync::atomic::Ordering;

use axum::body::Body;
use http::Request;
use serde_json::json;

use crate::support::{
    NOW, assert_api_error_response, build_test_server_with_defaults,
    build_test_server_with_settings,
};

#[tokio::test]
async fn instant_queries_work_by_get_and_form_post() {
    let server = build_test_server_with_defaults();
    let time = "1700000000";
    let up = server
        .get_response_data(&format!("/api/v1/query?query=up&time={time}"))
        .await;
    let value = |instance: &str, value: &str| json!({"metric": {"__name__": "up", "instance": instance, "job": "x"}, "value": [1_700_000_000, value]});
    assert_eq!(
        up,
        json!({"resultType": "vector", "result": [value("a:1", "1"), value("b:1", "0")]})
    );
    let posted = server
        .post_form(
            "/api/v1/query?query=wrong",
            &format!("query=up%7Binstance%3D%22b%3A1%22%7D&time={time}"),
        )
        .await;
    assert_eq!(
        posted.body_json()["data"]["result"],
        json!([value("b:1", "0")])
    );

    let now = server.get_response_data("/api/v1/query?query=up").await;
    assert_eq!(now, up, "the time defaults to now");
    let early = server
        .get_response_data("/api/v1/query?query=up&time=2023-11-14T21:00:00Z")
        .await;
    assert_eq!(early["result"], json!([]));

    assert_eq!(
        server.get_response_data("/api/v1/query?query=1%2B1").await,
        json!({"resultType": "scalar", "result": [1_700_000_000, "2"]})
    );
    assert_eq!(
        server
            .get_response_data("/api/v1/query?query=%22a%22&time=1.5")
            .await,
        json!({"resultType": "string", "result": [1.5, "a"]})
    );
    let matrix = server
        .get_response_data("/api/v1/query?query=up%7Binstance%3D%22a%3A1%22%7D%5B31s%5D")
        .await;
    assert_eq!(matrix["resultType"], "matrix");
    assert_eq!(matrix["result"][0]["values"].as_array().unwrap().len(), 3);
}

#[tokio::test]
async fn range_query_supports_limit_and_stats_parameters() {
    let server = build_test_server_with_defaults();
    let path = "/api/v1/query_range?query=up&start=1699999940&end=1700000000&step=30";
    let all = server.get_response_data(path).await;
    assert_eq!(all["resultType"], "matrix");
    assert_eq!(all["result"].as_array().unwrap().len(), 2);
    assert_eq!(
        all["result"][0]["values"],
        json!([
            [1_699_999_940, "1"],
            [1_699_999_970, "1"],
            [1_700_000_000, "1"]
        ])
    );

    let truncated = server
        .get(&format!("{path}&limit=1&stats=true"))
        .await
        .body_json();
    assert_eq!(truncated["data"]["result"].as_array().unwrap().len(), 1);
    assert_eq!(
        truncated["warnings"],
        json!(["results truncated due to limit"])
    );
    assert!(
        truncated["data"]["stats"]["timings"]["execTotalTime"]
            .as_f64()
            .unwrap()
            > 0.0
    );
    assert!(
        truncated["data"]["stats"]["samples"]["totalQueryableSamples"]
            .as_u64()
            .unwrap()
            > 0
    );

    let invalid_stats = server.get(&format!("{path}&stats=yes")).await.body_json();
    assert!(
        invalid_stats["warnings"][0]
            .as_str()
            .unwrap()
            .starts_with("value \"yes\" for parameter \"stats\" is deprecated")
    );
    assert!(
        server
            .get_response_data(&format!("{path}&limit=2"))
            .await
            .get("warnings")
            .is_none()
    );
}

#[tokio::test]
async fn query_explain_endpoint_returns_the_plan_without_evaluating_it() {
    let server = build_test_server_with_defaults();
    let path = "/api/v1/query_explain?query=sum(up)%20%2F%20scalar(rate(x%5B5m%5D))&start=10&end=40&step=15";
    let plan = server.get_response_data(path).await;
    assert_eq!(plan["root"], "part_0 / scalar(part_1)");
    assert_eq!(plan["parts"][0]["query"], "sum(up)");
    assert_eq!(plan["parts"][0]["kind"], "groups");
    assert_eq!(plan["parts"][1]["query"], "rate(x[5m])");
    assert_eq!(plan["parts"][1]["steps"], 3);
    assert_eq!(plan["places"], json!([{"node": null, "shards": [0, 1]}]));
    assert_eq!(plan["distributed"], false);
    assert_eq!(
        server.get("/api/v1/query_explain?query=sum(").await.status,
        400
    );
}

#[tokio::test]
async fn invalid_parameters_get_prometheus_error_messages() {
    let server = build_test_server_with_defaults();
    let range = "start=0&end=10&step=1";
    for (path, text) in [
        (
            "query?query=up&time=abc",
            "invalid parameter \"time\": invalid time value for 'time': cannot parse \"abc\" to a valid timestamp",
        ),
        (
            "query?query=up&time=NaN",
            "cannot parse \"NaN\" to a valid timestamp",
        ),
        (
            "query?query=up&limit=-1",
            "invalid parameter \"limit\": limit must be non-negative",
        ),
        (
            "query?query=up&limit=x",
            "invalid parameter \"limit\": strconv.Atoi: parsing \"x\": invalid syntax",
        ),
        (
            "query?query=up&timeout=x",
            "invalid parameter \"timeout\": cannot parse \"x\" to a valid duration",
        ),
        ("query?query=up&timeout=1e30", "It overflows int64"),
        (
            "query?query=up&lookback_delta=x",
            "error parsing lookback delta duration: cannot parse \"x\" to a valid duration",
        ),
        ("query?query=up%ff", "not valid UTF-8"),
        (
            "query?query=%zz",
            "error parsing form values: invalid URL escape \"%zz\"",
        ),
        (
            "query",
            "invalid parameter \"query\": unknown position: parse error: no expression found in input",
        ),
        (
            "query?query=up%7B",
            "invalid parameter \"query\": 1:4: parse error: ",
        ),
        (
            "query_range?query=up&end=10&step=1",
            "invalid parameter \"start\": cannot parse \"\" to a valid timestamp",
        ),
        (
            "query_range?query=up&start=0&step=1",
            "invalid parameter \"end\": cannot parse \"\" to a valid timestamp",
        ),
        (
            "query_range?query=up&start=10&end=0&step=1",
            "invalid parameter \"end\": end timestamp must not be before start time",
        ),
        (
            "query_range?query=up&start=0&end=10&step=0",
            "invalid parameter \"step\": zero or negative query resolution step widths are not accepted. Try a positive integer",
        ),
        (
            "query_range?query=up&start=0&end=10&step=x",
            "invalid parameter \"step\": cannot parse \"x\" to a valid duration",
        ),
        (
            "query_range?query=up&start=0&end=315360000&step=0.001",
            "exceeded maximum resolution of 11,000 points per timeseries",
        ),
        (
            "query_range?query=up&start=-1e15&end=1e15&step=1",
            "exceeded maximum resolution of 11,000 points per timeseries",
        ),
        (
            &format!("query_range?query=up%5B1m%5D&{range}"),
            "invalid parameter \"query\": invalid expression type \"range vector\" for range query, must be Scalar or instant Vector",
        ),
        ("series", "no match[] parameter provided"),
        (
            "series?match[]=up&start=x",
            "invalid time value for 'start'",
        ),
        ("series?match[]=%7B%7D", "invalid parameter \"match[]\": "),
        (
            "series?match[]=%7Ba%3D~%22.*%22%7D",
            "match[] must contain at least one non-empty matcher",
        ),
        ("labels?match[]=%7B", "1:2: parse error"),
        ("labels?limit=x", "invalid parameter \"limit\""),
        ("label/job/values?end=x", "invalid time value for 'end'"),
        ("metadata?limit=x", "limit must be a number"),
        (
            "metadata?limit_per_metric=x",
            "limit_per_metric must be a number",
        ),
        ("format_query?query=", "invalid parameter \"query\""),
        (
            "parse_query?query=1%2B",
            "invalid parameter \"query\": 1:3: parse error",
        ),
        ("query_exemplars?query=%7B", "parse error"),
        ("status/tsdb?limit=0", "limit must be a positive number"),
        ("status/tsdb?limit=10001", "limit must not exceed 10000"),
    ] {
        server
            .assert_get_rejected(&format!("/api/v1/{path}"), 400, "bad_data", text)
            .await;
    }
}

#[tokio::test]
async fn timed_pathological_queries_are_rejected_quickly() {
    let server = build_test_server_with_defaults();
    let deep = "(".repeat(40_000) + "1" + &")".repeat(20_000);
    let nested = "abs(".repeat(10_000) + "1" + &")".repeat(10_000);
    let unary = "-".repeat(60_000) + "1";
    let chain = "x+".repeat(30_000) + "x";
    let long = "x".repeat(1025 << 10);
    let regex = format!("up{{a=~\"{}\"}}", "(a{1000}){1000}".repeat(20));

    for text in [&deep, &nested, &unary, &chain, &long, &regex] {
        let started = tokio::time::Instant::now();
        let response = server
            .post_form(
                "/api/v1/query",
                &format!("query={}", text.replace('+', "%2B")),
            )
            .await;
        assert_api_error_response(
            &response,
            400,
            "bad_data",
            "invalid parameter \"query\"",
            &text[..20],
        );
        assert!(response.body.len() < 2_000, "no echo of the whole text");
        assert!(started.elapsed().as_secs() < 5);
    }

    let many = "match[]=up&".repeat(2_000);
    assert_api_error_response(
        &server.post_form("/api/v1/series", &many).await,
        400,
        "bad_data",
        "the limit is 1000",
        "match[]",
    );

    let huge = "x=".to_owned() + &"y".repeat(5 << 20);
    assert_api_error_response(
        &server.post_form("/api/v1/query", &huge).await,
        413,
        "bad_data",
        "limit of 4194304 bytes",
        "form",
    );
    assert_eq!(server.get("/api/v1/query?query=up").await.status, 200);
}

#[tokio::test]
async fn execution_errors_return_422_and_unavailable_shards_503() {
    let server = build_test_server_with_defaults();
    server.assert_get_rejected("/api/v1/query?query=label_replace(up,%22job%22,%22y%22,%22instance%22,%22.*%22)%20*%20on(job)%20up", 422, "execution", "many-to-many").await;
    server.reader.is_down.store(true, Ordering::Relaxed);
    let response = server.get("/api/v1/query?query=up&timeout=100ms").await;
    assert_api_error_response(
        &response,
        503,
        "unavailable",
        "shard 1 is not available: no leader",
        "down",
    );
    assert!(!response.header("retry-after").is_empty());
    server.reader.is_down.store(false, Ordering::Relaxed);
    assert_eq!(server.get("/api/v1/query?query=up").await.status, 200);
    server
        .assert_get_rejected(
            "/api/v1/query?query=up&timeout=0",
            503,
            "timeout",
            "query timed out",
        )
        .await;
}

#[tokio::test]
async fn a_query_that_needs_too_much_memory_fails() {
    let config = query::Config {
        max_memory_bytes: 100,
        ..query::Config::default()
    };
    let server = build_test_server_with_settings(Default::default(), config);
    server
        .assert_get_rejected(
            "/api/v1/query?query=sum_over_time(up%5B1h%5D)",
            422,
            "execution",
            "limit 100 bytes",
        )
        .await;
}

#[tokio::test]
async fn series_and_label_endpoints_filter_and_limit() {
    let server = build_test_server_with_defaults();
    let up = |instance: &str| json!({"__name__": "up", "instance": instance, "job": "x"});
    assert_eq!(
        server.get_response_data("/api/v1/series?match[]=up").await,
        json!([up("a:1"), up("b:1")])
    );
    assert_eq!(
        server
            .get_response_data("/api/v1/series?match[]=up&match[]=%7Binstance%3D%22a%3A1%22%7D")
            .await,
        json!([up("a:1"), up("b:1")]),
        "each series is listed once"
    );
    let posted = server
        .post_form("/api/v1/series", "match[]=up%7Binstance%3D%22b%3A1%22%7D")
        .await
        .body_json();
    assert_eq!(posted["data"], json!([up("b:1")]));
    let truncated = server
        .get("/api/v1/series?match[]=up&limit=1")
        .await
        .body_json();
    assert_eq!(
        (&truncated["data"], &truncated["warnings"]),
        (
            &json!([up("a:1")]),
            &json!(["results truncated due to limit"])
        )
    );
    assert_eq!(
        server
            .get_response_data("/api/v1/series?match[]=up&end=1000")
            .await,
        json!([])
    );

    assert_eq!(
        server.get_response_data("/api/v1/labels").await,
        json!(["__name__", "http.status", "instance", "job", "region"])
    );
    assert_eq!(
        server.get_response_data("/api/v1/labels?match[]=up").await,
        json!(["__name__", "instance", "job"])
    );
    let truncated = server.get("/api/v1/labels?limit=2").await.body_json();
    assert_eq!(truncated["data"], json!(["__name__", "http.status"]));
    assert_eq!(
        truncated["warnings"],
        json!(["results truncated due to limit"])
    );
    assert_eq!(
        server
            .post_form("/api/v1/labels", "match[]=requests_total")
            .await
            .body_json()["data"],
        json!(["__name__", "http.status"])
    );

    assert_eq!(
        server
            .get_response_data("/api/v1/label/__name__/values")
            .await,
        json!(["gone", "late", "latency", "requests_total", "sizes", "up"])
    );
    assert_eq!(
        server
            .get_response_data("/api/v1/label/instance/values?match[]=up&limit=5")
            .await,
        json!(["a:1", "b:1"])
    );
    assert_eq!(
        server
            .get_response_data("/api/v1/label/U__http_2e_status/values")
            .await,
        json!(["200"])
    );
    assert_eq!(
        server
            .get_response_data("/api/v1/label/http.status/values")
            .await,
        json!(["200"])
    );
    assert_eq!(
        server
            .get_response_data("/api/v1/label/nothing/values")
            .await,
        json!([])
    );
}

#[tokio::test]
async fn metadata_format_query_and_parse_query_endpoints_return_expected_json() {
    let server = build_test_server_with_defaults();
    let entry = json!([{"type": "counter", "unit": "", "help": "Requests \"seen\""}]);
    assert_eq!(
        server.get_response_data("/api/v1/metadata").await,
        json!({"requests_total": entry})
    );
    assert_eq!(
        server.get_response_data("/api/v1/metadata?metric=up").await,
        json!({})
    );
    assert_eq!(
        server.get_response_data("/api/v1/metadata?limit=0").await,
        json!({})
    );
    assert_eq!(
        server
            .get_response_data("/api/v1/format_query?query=sum%20(up)by(job)")
            .await,
        json!("sum by (job) (up)")
    );
    assert_eq!(
        server
            .get_response_data("/api/v1/parse_query?query=1")
            .await,
        json!({"type": "numberLiteral", "val": "1"})
    );
    assert_eq!(
        server
            .get_response_data("/api/v1/query_exemplars?query=up")
            .await,
        json!([])
    );
}

#[tokio::test]
async fn large_responses_are_gzipped_on_request() {
    let server = build_test_server_with_defaults();
    let path = "/api/v1/query_range?query=up&start=1699999000&end=1700000000&step=1";
    let plain = server.get(path).await;
    assert_eq!(plain.header("content-encoding"), "");

    let request = Request::get(path)
        .header("accept-encoding", "gzip, deflate")
        .body(Body::empty())
        .unwrap();
    let compressed = server.send_request(request).await;
    assert_eq!(compressed.header("content-encoding"), "gzip");
    assert_eq!(compressed.header("vary"), "Accept-Encoding");
    let mut text = String::new();
    std::io::Read::read_to_string(
        &mut flate2::read::GzDecoder::new(compressed.body.as_slice()),
        &mut text,
    )
    .unwrap();
    assert_eq!(text, plain.body_text());

    let no_gzip = Request::get(path)
        .header("accept-encoding", "gzip;q=0")
        .body(Body::empty())
        .unwrap();
    assert_eq!(
        server
            .send_request(no_gzip)
            .await
            .header("content-encoding"),
        ""
    );
}

#[tokio::test]
async fn active_queries_are_listed_and_cancelled() {
    let server = build_test_server_with_defaults();
    assert_eq!(
        server
            .get_response_data("/api/v1/status/active_queries")
            .await,
        json!([])
    );
    let missing = server
        .send_without_body("DELETE", "/api/v1/status/active_queries/12")
        .await;
    assert_api_error_response(
        &missing,
        404,
        "not_found",
        "no active query with ID \"12\"",
        "delete",
    );

    server.reader.is_down.store(true, Ordering::Relaxed);
    // A query stays active while it waits for a shard without a leader.
    let waiting = tokio::spawn({
        let frontend = server.frontend.clone();
        async move {
            frontend
                .instant_query(
                    "up",
                    NOW,
                    &query::Options::for_tenant(model::TenantId::anonymous()),
                )
                .await
        }
    });
    let listed = loop {
        let listed = server
            .get_response_data("/api/v1/status/active_queries")
            .await;
        if listed != json!([]) {
            break listed;
        }
        tokio::task::yield_now().await;
    };

    assert_eq!(
        (&listed[0]["query"], &listed[0]["kind"]),
        (&json!("up"), &json!("instant"))
    );
    assert!(listed[0]["peakBytes"].is_u64() && listed[0]["started"].is_number());

    let cancelled = server
        .send_without_body(
            "DELETE",
            &format!("/api/v1/status/active_queries/{}", listed[0]["id"]),
        )
        .await;
    assert_eq!(cancelled.status, 204);
    server.reader.is_down.store(false, Ordering::Relaxed);
    let error = waiting.await.unwrap().unwrap_err();
    assert!(
        matches!(error, query::QueryError::Cancelled(_)),
        "{error:?}"
    );
}
