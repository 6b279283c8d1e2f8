//! Tests of OTLP ingestion over HTTP and gRPC: the responses, and the samples that reach the sink.

use std::io::Write as _;

use axum::body::Body;
use http::Request;
use http_body_util::BodyExt as _;
use model::seam::fake::RecordingSink;
use model::seam::{RejectReason, WriteReport};
use model::{Failure, Histogram};
use tower::ServiceExt as _;

use super::support::{
    NOW, Server, TestResponse, build_test_server_with_defaults, build_test_server_with_settings,
};

const PATH: &str = "/api/v1/otlp/v1/metrics";
const JSON: &[(&str, &str)] = &[("content-type", "application/json")];

async fn send_post_request(
    server: &Server,
    path: &str,
    headers: &[(&str, &str)],
    body: Vec<u8>,
) -> TestResponse {
    let mut request = Request::post(path);
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    server
        .send_request(request.body(Body::from(body)).unwrap())
        .await
}

fn otlp_gauge_request_json(value: f64) -> Vec<u8> {
    format!(
        r#"{{"resourceMetrics":[{{"resource":{{"attributes":[{{"key":"service.name","value":{{"stringValue":"shop"}}}}]}},
            "scopeMetrics":[{{"metrics":[{{"name":"room.temp","gauge":{{"dataPoints":[
                {{"timeUnixNano":"{NOW}000000","asDouble":{value}}}]}}}}]}}]}}]}}"#
    )
    .into_bytes()
}

fn gzip_compress(body: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::best());
    encoder.write_all(body).unwrap();
    encoder.finish().unwrap()
}

fn take_stored_samples(server: &Server) -> Vec<String> {
    let batches = std::mem::take(&mut *server.sink.batches.lock());
    let floats = batches.iter().flat_map(RecordingSink::float_samples);
    floats
        .map(|(labels, timestamp, value)| format!("{labels:?} {value} {timestamp}"))
        .collect()
}

/// Asserts that the server accepts a valid OTLP request and passes its sample to the sink.
async fn assert_valid_otlp_request_is_stored(server: &Server) {
    server.sink.batches.lock().clear();
    let response = send_post_request(server, PATH, JSON, otlp_gauge_request_json(1.0)).await;
    assert_eq!(
        (response.status.as_u16(), response.body_text()),
        (200, "{}")
    );
    assert_eq!(
        take_stored_samples(server),
        [format!(
            "{{\"__name__\": \"room_temp\", \"job\": \"shop\"}} 1 {NOW}"
        )]
    );
}

#[tokio::test]
async fn otlp_json_and_protobuf_are_accepted_at_both_url_paths() {
    let server = build_test_server_with_defaults();
    assert_valid_otlp_request_is_stored(&server).await;
    let gzip_headers = [JSON, &[("content-encoding", "gzip")]].concat();
    let response = send_post_request(
        &server,
        "/otlp/v1/metrics",
        &gzip_headers,
        gzip_compress(&otlp_gauge_request_json(2.0)),
    )
    .await;
    assert_eq!(
        (response.status.as_u16(), response.header("content-type")),
        (200, "application/json")
    );
    assert!(take_stored_samples(&server)[0].contains(" 2 "));

    // Three hand-encoded protobuf requests for a gauge named "a". The data point is truncated in
    // the first, has no value in the second, and has `as_double: 0` in the third.
    let binary = b"\x0a\x0c\x12\x0a\x12\x08\x0a\x01a\x2a\x03\x0a\x01\x40".to_vec();
    let response = send_post_request(
        &server,
        PATH,
        &[("content-type", "application/x-protobuf")],
        binary,
    )
    .await;
    assert_eq!(
        response.status,
        400,
        "a flag without a value: {}",
        response.body_text()
    );
    let binary = b"\x0a\x0d\x12\x0b\x12\x09\x0a\x01a\x2a\x04\x0a\x02\x40\x00".to_vec();
    let response = send_post_request(
        &server,
        PATH,
        &[("content-type", "application/x-protobuf")],
        binary,
    )
    .await;
    assert!(
        response.status == 200 && response.body_text().contains("has no value"),
        "{}",
        response.body_text()
    );
    let binary = b"\x0a\x14\x12\x12\x12\x10\x0a\x01a\x2a\x0b\x0a\x09\x21\0\0\0\0\0\0\0\0".to_vec();
    let response = send_post_request(
        &server,
        PATH,
        &[("content-type", "application/x-protobuf")],
        binary,
    )
    .await;
    assert_eq!((response.status.as_u16(), response.body.len()), (200, 0));
    assert_eq!(response.header("content-type"), "application/x-protobuf");
    assert_eq!(take_stored_samples(&server), ["{\"__name__\": \"a\"} 0 0"]);

    let empty = send_post_request(&server, PATH, JSON, b"{}".to_vec()).await;
    assert_eq!((empty.status.as_u16(), empty.body_text()), (200, "{}"));
    assert!(
        server.sink.batches.lock().is_empty(),
        "an empty request does not reach the sink"
    );
    assert!(
        server
            .get("/metrics")
            .await
            .body_text()
            .contains("isobar_otlp_samples_total 3\n")
    );
}

#[tokio::test]
async fn rejected_otlp_requests_get_the_reason_in_the_response() {
    let server = build_test_server_with_defaults();
    let assert_post_rejected =
        async |headers: &[(&str, &str)], body: Vec<u8>, code: u16, text: &str| {
            let response = send_post_request(&server, PATH, headers, body).await;
            assert_eq!(
                response.status,
                code,
                "{headers:?}: {}",
                String::from_utf8_lossy(&response.body)
            );
            let shown = String::from_utf8_lossy(&response.body);
            assert!(shown.contains(text), "{headers:?}: {shown}");
        };

    assert_post_rejected(
        &[],
        otlp_gauge_request_json(1.0),
        415,
        "Only application/x-protobuf and application/json",
    )
    .await;
    assert_post_rejected(
        &[("content-type", "text/plain")],
        otlp_gauge_request_json(1.0),
        415,
        "unsupported content type",
    )
    .await;
    assert_post_rejected(
        &[JSON, &[("content-encoding", "zstd")]].concat(),
        otlp_gauge_request_json(1.0),
        415,
        "unsupported compression: zstd",
    )
    .await;
    assert_post_rejected(
        &[JSON, &[("content-encoding", "gzip")]].concat(),
        otlp_gauge_request_json(1.0),
        400,
        "gzip: ",
    )
    .await;
    assert_post_rejected(
        &[
            JSON,
            &[("content-encoding", "gzip"), ("content-encoding", "gzip")],
        ]
        .concat(),
        otlp_gauge_request_json(1.0),
        415,
        "more than one",
    )
    .await;
    assert_post_rejected(JSON, b"{\"resourceMetrics\":5}".to_vec(), 400, "\"code\":3").await;
    assert_post_rejected(
        &[("content-type", "application/x-protobuf")],
        vec![0xff; 20],
        400,
        "protobuf: ",
    )
    .await;
    assert_post_rejected(JSON, vec![b' '; 33 << 20], 413, "33554432").await;

    let bomb = gzip_compress(&vec![b' '; 40 << 20]);
    assert!(bomb.len() < 100_000);
    assert_post_rejected(
        &[JSON, &[("content-encoding", "gzip")]].concat(),
        bomb.clone(),
        413,
        "limit of 33554432",
    )
    .await;
    // The oversized body is also rejected if its gzip trailer understates the decompressed size.
    let mut understated = bomb;
    let end = understated.len();
    understated[end - 4..].copy_from_slice(&1000u32.to_le_bytes());
    assert_post_rejected(
        &[JSON, &[("content-encoding", "gzip")]].concat(),
        understated,
        413,
        "limit of 33554432",
    )
    .await;

    assert!(server.sink.batches.lock().is_empty());
    assert_valid_otlp_request_is_stored(&server).await;
    let text = server.get("/metrics").await.body_text().to_owned();
    assert!(
        text.contains("isobar_otlp_failures_total{reason=\"media_type\"} 4\n"),
        "{text}"
    );
}

#[tokio::test]
async fn rejected_otlp_data_points_are_reported_as_partial_success() {
    let server = build_test_server_with_defaults();
    let unspecified = br#"{"resourceMetrics":[{"scopeMetrics":[{"metrics":[
        {"name":"d","sum":{"aggregationTemporality":0,"dataPoints":[{"asInt":1},{"asInt":2}]}},
        {"name":"g","gauge":{"dataPoints":[{"asInt":1}]}}]}]}]}"#;
    let response = send_post_request(&server, PATH, JSON, unspecified.to_vec()).await;
    assert_eq!(response.status, 200);
    let json = response.body_json();
    assert_eq!(json["partialSuccess"]["rejectedDataPoints"], "2");
    let message = json["partialSuccess"]["errorMessage"].as_str().unwrap();
    assert_eq!(
        message,
        "2 of 3 data points were not stored; metric \"d\": aggregation temporality is unspecified"
    );
    assert_eq!(take_stored_samples(&server).len(), 1);

    let mut report = WriteReport::default();
    report.rejected.insert(RejectReason::OutOfOrder, 1);
    report.first_reasons.push("g at 0: too late".into());
    *server.sink.result.lock() = Some(Ok(report));
    let response = send_post_request(&server, PATH, JSON, otlp_gauge_request_json(1.0)).await;
    assert_eq!(response.status, 200);
    assert_eq!(
        response.body_json()["partialSuccess"]["rejectedDataPoints"],
        "1"
    );
    assert!(
        response
            .body_text()
            .contains("1 samples were not stored (1 out_of_order); g at 0: too late")
    );

    let busy = Failure::unavailable(
        "shard 3 has no leader",
        std::time::Duration::from_millis(1500),
    );
    *server.sink.result.lock() = Some(Err(busy));
    let response = send_post_request(&server, PATH, JSON, otlp_gauge_request_json(1.0)).await;
    assert_eq!(
        (response.status.as_u16(), response.header("retry-after")),
        (503, "2")
    );
    assert_eq!(
        response.body_text(),
        r#"{"code":14,"message":"shard 3 has no leader"}"#
    );
    *server.sink.result.lock() = None;
    assert_valid_otlp_request_is_stored(&server).await;
}

#[tokio::test]
async fn otlp_exponential_histogram_is_written_under_the_requested_tenant() {
    let server = build_test_server_with_settings(
        api::Settings {
            tenancy_enabled: true,
            ..api::Settings::default()
        },
        Default::default(),
    );
    let body = br#"{"resourceMetrics":[{"scopeMetrics":[{"metrics":[{"name":"e","exponentialHistogram":{
        "aggregationTemporality":2,"dataPoints":[{"startTimeUnixNano":"1000000","timeUnixNano":"2000000","count":"3",
        "scale":2,"positive":{"offset":1,"bucketCounts":["3"]}}]}}]}]}]}"#;
    let headers = [JSON, &[("x-scope-orgid", "team-a")]].concat();
    assert_eq!(
        send_post_request(&server, PATH, &headers, body.to_vec())
            .await
            .status,
        200
    );

    let batch = server.sink.batches.lock().pop().unwrap();
    assert_eq!(batch.tenant.as_str(), "team-a");
    let (timestamp, histogram) = &batch.histograms[0];
    let expected = Histogram {
        integer: true,
        schema: 2,
        zero_threshold: 1e-128,
        count: 3.0,
        positive_spans: vec![model::histogram::Span {
            offset: 2,
            length: 1,
        }],
        positive_buckets: vec![3.0],
        ..Histogram::default()
    };
    assert!(
        *timestamp == 2 && histogram.is_bitwise_equal(&expected),
        "{histogram:?}"
    );

    let bad = [JSON, &[("x-scope-orgid", "../x")]].concat();
    assert_eq!(
        send_post_request(&server, PATH, &bad, otlp_gauge_request_json(1.0))
            .await
            .status,
        400
    );
}

#[tokio::test]
async fn otlp_request_with_multi_member_gzip_body_is_accepted() {
    let server = build_test_server_with_defaults();
    let body = [vec![b' '; 100_000], otlp_gauge_request_json(3.0)].concat();
    let (first, last) = body.split_at(body.len() - 10);
    let headers = [JSON, &[("content-encoding", "gzip")]].concat();
    let response = send_post_request(
        &server,
        "/v1/metrics",
        &headers,
        [
            gzip_compress(first),
            gzip_compress(last),
            gzip_compress(b""),
        ]
        .concat(),
    )
    .await;
    assert_eq!(
        (response.status.as_u16(), response.body_text()),
        (200, "{}")
    );
    assert!(take_stored_samples(&server)[0].contains(" 3 "));
}

#[tokio::test]
async fn otlp_grpc_has_its_status_in_trailers_and_ignores_the_route_prefix() {
    let settings = api::Settings {
        route_prefix: "/prefix".into(),
        ..api::Settings::default()
    };
    let server = build_test_server_with_settings(settings, Default::default());
    let call = async |flag: u8, encoding: &str, message: &[u8]| {
        let request =
            Request::post("/opentelemetry.proto.collector.metrics.v1.MetricsService/Export")
                .header("content-type", "application/grpc")
                .header("accept-encoding", "gzip")
                .header("grpc-encoding", encoding);
        let body = [&[flag][..], &(message.len() as u32).to_be_bytes(), message].concat();
        let response = server
            .router
            .clone()
            .oneshot(request.body(Body::from(body)).unwrap())
            .await
            .unwrap();
        assert_eq!(
            (
                response.status().as_u16(),
                &response.headers()["content-type"]
            ),
            (200, &"application/grpc".parse().unwrap())
        );
        let (parts, body) = response.into_parts();
        let body = body.collect().await.unwrap();
        let status = body.trailers().cloned().unwrap_or(parts.headers);
        let text = |name| {
            status
                .get(name)
                .map_or("", |value| value.to_str().unwrap())
                .to_owned()
        };
        (
            format!("{} {}", text("grpc-status"), text("grpc-message")),
            body.to_bytes().to_vec(),
        )
    };

    let gauge = b"\x0a\x14\x12\x12\x12\x10\x0a\x01a\x2a\x0b\x0a\x09\x21\0\0\0\0\0\0\0\0";
    for (flag, encoding, message) in [
        (0, "identity", gauge.to_vec()),
        (0, "gzip", gauge.to_vec()),
        (1, "gzip", gzip_compress(gauge)),
    ] {
        assert_eq!(
            call(flag, encoding, &message).await,
            ("0 ".into(), vec![0; 5])
        );
        assert_eq!(take_stored_samples(&server), ["{\"__name__\": \"a\"} 0 0"]);
    }

    assert!(
        call(1, "identity", gauge)
            .await
            .0
            .starts_with("3 gRPC: compression flag 1")
    );
    assert!(
        call(1, "zstd", gauge)
            .await
            .0
            .starts_with("12 unsupported compression: zstd")
    );
    let busy = Failure::unavailable("100% büsy", std::time::Duration::from_secs(1));
    *server.sink.result.lock() = Some(Err(busy));
    assert_eq!(
        call(0, "", gauge).await,
        ("14 100%25 b%C3%BCsy".into(), Vec::new())
    );
}
