//! Tests of the remote write 1.0 receiver.

use std::time::Duration;

use axum::body::Body;
use http::Request;
use model::seam::fake::RecordingSink;
use model::seam::{RejectReason, WriteReport};
use model::{Code, Failure};

use crate::support::{
    Server, TestResponse, build_test_server_with_defaults, build_test_server_with_settings,
    labels_from_pairs,
};

pub(crate) fn encode_protobuf_field(number: u8, bytes: &[u8]) -> Vec<u8> {
    let mut out = vec![number << 3 | 2];
    let mut length = bytes.len();
    while length >= 0x80 {
        out.push(length as u8 | 0x80);
        length >>= 7;
    }
    out.push(length as u8);
    out.extend_from_slice(bytes);
    out
}

/// Encodes a `prometheus.WriteRequest` with one series that has one sample at timestamp 1000.
fn encode_write_request(pairs: &[(&str, &str)], value: f64) -> Vec<u8> {
    let mut series = Vec::new();
    for (name, text) in pairs {
        let label = [
            encode_protobuf_field(1, name.as_bytes()),
            encode_protobuf_field(2, text.as_bytes()),
        ]
        .concat();
        series.extend(encode_protobuf_field(1, &label));
    }
    let mut sample = vec![1 << 3 | 1];
    sample.extend(value.to_le_bytes());
    sample.extend([2 << 3, 0xe8, 0x07]);
    series.extend(encode_protobuf_field(2, &sample));
    encode_protobuf_field(1, &series)
}

pub(crate) fn snappy_compress(body: &[u8]) -> Vec<u8> {
    formats::snappy::compress_snappy_block(body).unwrap()
}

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

const V1_HEADERS: &[(&str, &str)] = &[
    ("content-type", "application/x-protobuf"),
    ("content-encoding", "snappy"),
    ("x-prometheus-remote-write-version", "0.1.0"),
];

pub(crate) fn write_request_for_up_metric(value: f64) -> Vec<u8> {
    snappy_compress(&encode_write_request(
        &[("__name__", "up"), ("job", "x")],
        value,
    ))
}

async fn assert_write_succeeds(server: &Server) {
    assert_eq!(
        send_post_request(
            server,
            "/api/v1/write",
            V1_HEADERS,
            write_request_for_up_metric(1.0)
        )
        .await
        .status,
        204
    );
}

#[tokio::test]
async fn remote_write_is_accepted_at_the_write_push_and_receive_paths() {
    let server = build_test_server_with_defaults();
    for path in ["/api/v1/write", "/api/v1/push", "/api/v1/receive"] {
        let response =
            send_post_request(&server, path, V1_HEADERS, write_request_for_up_metric(2.5)).await;
        assert_eq!(
            (response.status.as_u16(), response.body_text()),
            (204, ""),
            "{path}"
        );
        let batches = std::mem::take(&mut *server.sink.batches.lock());
        assert_eq!(batches.len(), 1);
        assert_eq!(batches[0].tenant.as_str(), "anonymous");
        let floats = RecordingSink::float_samples(&batches[0]);
        assert_eq!(
            floats,
            [(
                labels_from_pairs(&[("__name__", "up"), ("job", "x")]),
                1_000,
                2.5
            )]
        );
    }
    assert_eq!(
        send_post_request(&server, "/api/v1/write", &[], snappy_compress(b""))
            .await
            .status,
        204,
        "an empty request"
    );
    assert_eq!(server.get("/api/v1/write").await.status, 405);
}

#[tokio::test]
async fn unsupported_media_types_return_415() {
    let server = build_test_server_with_defaults();
    for (headers, text) in [
        (
            vec![("content-type", "application/json")],
            "application/x-protobuf",
        ),
        (
            vec![("content-type", "application/x-protobuf;proto=some.Other")],
            "protobuf message",
        ),
        (
            vec![("content-encoding", "gzip")],
            "gzip encoding (compression) is not accepted by this server",
        ),
        (
            vec![
                ("content-encoding", "snappy"),
                ("content-encoding", "snappy"),
            ],
            "more than one Content-Encoding",
        ),
    ] {
        let response = send_post_request(
            &server,
            "/api/v1/write",
            &headers,
            write_request_for_up_metric(1.0),
        )
        .await;
        assert_eq!(response.status, 415, "{headers:?}");
        assert!(
            response.body_text().contains(text),
            "{}",
            response.body_text()
        );
    }

    assert!(server.sink.batches.lock().is_empty());
    assert_write_succeeds(&server).await;
}

#[tokio::test]
async fn malformed_bodies_return_400_and_oversized_bodies_413() {
    let server = build_test_server_with_defaults();
    let four_gib = [0xff, 0xff, 0xff, 0xff, 0x0f, 0x00];
    let mut truncated = write_request_for_up_metric(1.0);
    truncated.truncate(truncated.len() - 3);
    for (body, code) in [
        (b"garbage that is no snappy".to_vec(), 400),
        (Vec::new(), 400),
        (vec![0xff; 11], 400),
        (truncated, 400),
        (b"\xff\x06\x00\x00sNaPpY".to_vec(), 400),
        (snappy_compress(b"no protobuf at all"), 400),
        (
            snappy_compress(&encode_protobuf_field(1, &[0x0a, 0x7f])),
            400,
        ),
        (four_gib.to_vec(), 413),
        (snappy_compress(&vec![0; 33 << 20]), 413),
        (vec![0; 33 << 20], 413),
    ] {
        let response = send_post_request(&server, "/api/v1/write", V1_HEADERS, body.clone()).await;
        assert_eq!(
            response.status,
            code,
            "{:?}: {}",
            &body[..body.len().min(12)],
            response.body_text()
        );
        assert!(!response.body_text().is_empty() && response.body.len() < 500);
    }

    assert!(server.sink.batches.lock().is_empty());
    assert_write_succeeds(&server).await;
}

#[tokio::test]
async fn remote_write_outcomes_map_to_http_status_codes() {
    let server = build_test_server_with_defaults();
    let assert_response_for =
        async |result: Result<WriteReport, Failure>, code: u16, text: &str, retry: &str| {
            *server.sink.result.lock() = Some(result);
            let response = send_post_request(
                &server,
                "/api/v1/write",
                V1_HEADERS,
                write_request_for_up_metric(1.0),
            )
            .await;
            assert_eq!(response.status, code);
            assert_eq!(response.body_text(), text);
            assert_eq!(response.header("retry-after"), retry);
        };

    let mut report = WriteReport::default();
    report.written.samples = 7;
    assert_response_for(Ok(report.clone()), 204, "", "").await;
    report.rejected.insert(RejectReason::DuplicateTimestamp, 2);
    report.rejected.insert(RejectReason::TooOld, 1);
    report
        .first_reasons
        .push("up{job=\"x\"} at 1000: older than the retention".into());
    assert_response_for(
        Ok(report),
        400,
        "3 samples were not stored (1 too_old, 2 duplicate_timestamp), 7 were; up{job=\"x\"} at 1000: older than the retention\n",
        "",
    )
    .await;

    let busy = Failure::unavailable("shard 3 has no leader", Duration::from_millis(2_500));
    assert_response_for(Err(busy), 503, "shard 3 has no leader\n", "3").await;
    assert_response_for(
        Err(Failure::new(Code::TooMany, "rate limit of 5 samples/s")),
        503,
        "rate limit of 5 samples/s\n",
        "1",
    )
    .await;
    assert_response_for(Err(Failure::invalid("bad")), 400, "bad\n", "").await;
    assert_response_for(Err(Failure::internal("oh")), 500, "oh\n", "").await;

    *server.sink.result.lock() = None;
    assert_write_succeeds(&server).await;
}

#[tokio::test]
async fn a_panic_fails_only_its_request() {
    let server = build_test_server_with_defaults();
    assert_eq!(
        send_post_request(
            &server,
            "/api/v1/write",
            V1_HEADERS,
            write_request_for_up_metric(666.0)
        )
        .await
        .status,
        500
    );
    assert_write_succeeds(&server).await;
    assert!(
        server
            .get("/metrics")
            .await
            .body_text()
            .contains("isobar_http_panics_total 1\n")
    );
}

#[tokio::test]
async fn concurrent_remote_write_over_the_memory_limit_returns_503() {
    let settings = api::Settings {
        max_writes_held_bytes: 50,
        ..api::Settings::default()
    };
    let server = build_test_server_with_settings(settings, Default::default());

    // A single write request is admitted regardless of its size; a concurrent request is rejected
    // with a retryable 503.
    let held = server.sink.gate.lock().await;
    let first = send_post_request(
        &server,
        "/api/v1/write",
        V1_HEADERS,
        write_request_for_up_metric(1.0),
    );
    let second = async {
        while server.sink.batches.lock().is_empty() {
            tokio::task::yield_now().await;
        }
        let response = send_post_request(
            &server,
            "/api/v1/write",
            V1_HEADERS,
            write_request_for_up_metric(2.0),
        )
        .await;
        drop(held);
        response
    };
    let (first, second) = tokio::join!(first, second);

    assert_eq!((first.status.as_u16(), second.status.as_u16()), (204, 503));
    assert!(
        second.body_text().contains("limit 50 bytes"),
        "{}",
        second.body_text()
    );
    assert_eq!(second.header("retry-after"), "1");
    assert_write_succeeds(&server).await;
}

#[tokio::test]
async fn tenant_header_applies_only_with_tenancy_enabled() {
    let tenant = |response: &TestResponse, server: &Server| {
        assert_eq!(response.status, 204, "{}", response.body_text());
        server
            .sink
            .batches
            .lock()
            .pop()
            .unwrap()
            .tenant
            .as_str()
            .to_owned()
    };
    let named = [V1_HEADERS, &[("x-scope-orgid", "team-a")]].concat();
    let off = build_test_server_with_defaults();
    assert_eq!(
        tenant(
            &send_post_request(
                &off,
                "/api/v1/write",
                &named,
                write_request_for_up_metric(1.0)
            )
            .await,
            &off
        ),
        "anonymous"
    );
    let on = build_test_server_with_settings(
        api::Settings {
            tenancy_enabled: true,
            ..api::Settings::default()
        },
        Default::default(),
    );
    assert_eq!(
        tenant(
            &send_post_request(
                &on,
                "/api/v1/write",
                &named,
                write_request_for_up_metric(1.0)
            )
            .await,
            &on
        ),
        "team-a"
    );
    assert_eq!(
        tenant(
            &send_post_request(
                &on,
                "/api/v1/write",
                V1_HEADERS,
                write_request_for_up_metric(1.0)
            )
            .await,
            &on
        ),
        "anonymous"
    );
    for bad in ["..", ".", "a/b", "a b", "x%00"] {
        let headers = [V1_HEADERS, &[("x-scope-orgid", bad)]].concat();
        assert_eq!(
            send_post_request(
                &on,
                "/api/v1/write",
                &headers,
                write_request_for_up_metric(1.0)
            )
            .await
            .status,
            400,
            "{bad}"
        );
    }
}

fn zstd_compress(body: &[u8]) -> Vec<u8> {
    ruzstd::encoding::compress_to_vec(body, ruzstd::encoding::CompressionLevel::Fastest)
}

#[tokio::test]
async fn zstd_requests_are_accepted_within_the_size_limit() {
    let mut settings = api::Settings::default();
    settings.write_limits.max_bytes = 2 << 20;
    let server = build_test_server_with_settings(settings, Default::default());
    let series = encode_write_request(&[("__name__", "up"), ("job", &"x".repeat(1_000))], 1.0);
    let small = zstd_compress(&series);

    for (encoding, body, status) in [
        ("zstd", small.clone(), 204),
        ("snappy", small.clone(), 204),
        ("zstd", snappy_compress(&series), 204),
        ("zstd", zstd_compress(&series.repeat(1_500)), 204),
        ("zstd", zstd_compress(&series.repeat(2_500)), 413),
        ("zstd", small.repeat(2_500), 413),
        ("zstd", small[..small.len() - 6].to_vec(), 400),
    ] {
        let headers = [("content-encoding", encoding)];
        let response = send_post_request(&server, "/api/v1/write", &headers, body).await;
        assert_eq!(response.status, status, "{}", response.body_text());
        assert_eq!(response.header("accept-encoding"), "snappy, zstd");
    }
    let batches = server.sink.batches.lock();
    let sizes: Vec<usize> = batches.iter().map(|batch| batch.series.len()).collect();
    assert_eq!(sizes, [1, 1, 1, 1_500]);
}

#[tokio::test]
async fn extra_labels_replace_those_of_the_series() {
    let server = build_test_server_with_defaults();
    let body = [
        encode_write_request(&[("__name__", "a"), ("env", "x"), ("zone", "z")], 1.0),
        encode_write_request(&[("__name__", "b"), ("env", "x"), ("env", "y")], 2.0),
    ];
    let path = "/api/v1/write?extra_label=env=prod&extra_label=team=a%3Db\
                &extra_label[]=env=prod&extra_filters[]=not+a+selector";
    let response =
        send_post_request(&server, path, V1_HEADERS, snappy_compress(&body.concat())).await;
    assert_eq!(response.status, 400, "the second series has a label twice");

    let stored = RecordingSink::float_samples(&server.sink.batches.lock()[0]);
    let labels = [
        ("__name__", "a"),
        ("env", "prod"),
        ("team", "a=b"),
        ("zone", "z"),
    ];
    assert_eq!(stored, [(labels_from_pairs(&labels), 1000, 1.0)]);

    let path = "/api/v1/write?extra_label=env";
    let response = send_post_request(&server, path, V1_HEADERS, snappy_compress(&body[0])).await;
    assert!(response.body_text().contains("NAME=VALUE"));
}
