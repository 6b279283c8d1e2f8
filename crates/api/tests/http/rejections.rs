//! Tests of how rejected writes are listed and counted, and of which users may see them. A
//! retryable failure never gets a 4xx status.

use std::sync::Arc;
use std::time::Duration;

use api::Settings;
use api::web::{Role, Web, WebSettings};
use axum::body::Body;
use base64::Engine as _;
use http::Request;
use model::TenantId;
use model::seam::{RejectReason, WriteReport};
use serde_json::{Value, json};

use crate::support::{
    Server, TestResponse, build_test_server_with_defaults, build_test_server_with_settings,
};
use crate::write::{encode_protobuf_field, snappy_compress, write_request_for_up_metric};

const WRITE: &str = "/api/v1/write";
const OTLP: &str = "/api/v1/otlp/v1/metrics";
const LIST: &str = "/api/v1/status/rejections";
const JSON: (&str, &str) = ("content-type", "application/json");

async fn send_request(
    server: &Server,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: Body,
) -> TestResponse {
    let request = Request::builder().method(method).uri(path);
    let request = headers.iter().fold(request, |request, (name, value)| {
        request.header(*name, *value)
    });
    server.send_request(request.body(body).unwrap()).await
}

async fn post_and_return_status(
    server: &Server,
    path: &str,
    headers: &[(&str, &str)],
    body: impl Into<Body>,
) -> u16 {
    send_request(server, "POST", path, headers, body.into())
        .await
        .status
        .as_u16()
}

/// Returns the given `fields` of each listed rejection, sorted.
async fn fetch_fields_of_rejected_writes(
    server: &Server,
    path: &str,
    headers: &[(&str, &str)],
    fields: &[&str],
) -> Value {
    let list = send_request(server, "GET", path, headers, Body::empty())
        .await
        .body_json();
    let entries = list["data"].as_array().unwrap().iter();
    let mut rows: Vec<Value> = entries
        .map(|entry| fields.iter().map(|name| entry[name].clone()).collect())
        .collect();
    rows.sort_by_key(Value::to_string);
    rows.into()
}

async fn assert_rejection_counters(server: &Server, remote_write: u64, otlp: u64) {
    let metrics = server.get("/metrics").await;
    for (protocol, count) in [("remote_write", remote_write), ("otlp", otlp)] {
        let line =
            format!("isobar_rejected_write_requests_total{{protocol=\"{protocol}\"}} {count}\n");
        assert!(metrics.body_text().contains(&line), "{line}");
    }
}

#[tokio::test]
async fn every_kind_of_rejected_write_is_listed_and_counted() {
    let server = build_test_server_with_defaults();
    assert_rejection_counters(&server, 0, 0).await;
    let report = WriteReport {
        rejected: [(RejectReason::TooOld, 2), (RejectReason::OutOfOrder, 1)].into(),
        examples: [
            (RejectReason::TooOld, "old".into()),
            (RejectReason::OutOfOrder, "late".into()),
        ]
        .into(),
        ..WriteReport::default()
    };
    *server.sink.result.lock() = Some(Ok(report));

    let sender = [("user-agent", "vmagent"), ("x-forwarded-for", "192.0.2.1")];
    for _ in 0..2 {
        assert_eq!(
            post_and_return_status(
                &server,
                WRITE,
                &sender,
                snappy_compress(&encode_protobuf_field(1, &encode_protobuf_field(2, b"")))
            )
            .await,
            400
        );
    }
    assert_eq!(
        fetch_fields_of_rejected_writes(
            &server,
            LIST,
            &[],
            &[
                "reason",
                "tenant",
                "address",
                "userAgent",
                "requests",
                "samples",
                "example"
            ]
        )
        .await,
        json!([
            [
                "out_of_order",
                "anonymous",
                " for 192.0.2.1",
                "vmagent",
                2,
                2,
                "late"
            ],
            [
                "too_old",
                "anonymous",
                " for 192.0.2.1",
                "vmagent",
                2,
                4,
                "old"
            ]
        ])
    );

    assert_eq!(
        post_and_return_status(&server, WRITE, &[], "not snappy").await,
        400
    );
    assert_eq!(
        post_and_return_status(&server, WRITE, &[], vec![0xff, 0xff, 0xff, 0x7f]).await,
        413
    );
    assert_eq!(
        post_and_return_status(&server, WRITE, &[JSON], "").await,
        415
    );
    assert_eq!(post_and_return_status(&server, OTLP, &[], "").await, 415);
    let points = r#"{"resourceMetrics":[{"scopeMetrics":[{"metrics":[
        {"name":"a","sum":{"aggregationTemporality":0,"dataPoints":[{"asInt":1},{"asInt":2}]}},
        {"name":"b","gauge":{"dataPoints":[{"asDouble":null}]}}]}]}]}"#;
    assert_eq!(
        post_and_return_status(&server, OTLP, &[JSON], points).await,
        200
    );
    assert_eq!(
        fetch_fields_of_rejected_writes(&server, LIST, &[], &["protocol", "reason", "samples"])
            .await,
        json!([
            ["otlp", "media_type", 0],
            ["otlp", "no_value", 1],
            ["otlp", "temporality", 2],
            ["remote_write", "bad_data", 0],
            ["remote_write", "media_type", 0],
            ["remote_write", "out_of_order", 2],
            ["remote_write", "too_large", 0],
            ["remote_write", "too_old", 4]
        ])
    );
    assert_rejection_counters(&server, 5, 2).await;
}

#[tokio::test]
async fn a_user_sees_the_rejections_of_their_tenants_only() {
    let server = build_test_server_with_settings(
        Settings {
            tenancy_enabled: true,
            ..Settings::default()
        },
        Default::default(),
    );
    let users = ["alice", "admin"]
        .map(|name| (name.to_owned(), bcrypt::hash("secret", 4).unwrap()))
        .into();
    let user_tenants = [
        ("alice".to_owned(), Some(vec![TenantId::new("a").unwrap()])),
        ("admin".to_owned(), None),
    ]
    .into();
    server.web.store(Arc::new(
        Web::new(WebSettings {
            users,
            user_tenants,
            ..WebSettings::default()
        })
        .unwrap(),
    ));

    let basic = |user| {
        format!(
            "Basic {}",
            base64::engine::general_purpose::STANDARD.encode(format!("{user}:secret"))
        )
    };
    let alice = basic("alice");
    let admin = basic("admin");
    let alice = ("authorization", &*alice);
    let admin = ("authorization", &*admin);
    let a = ("x-scope-orgid", "a");
    let b = ("x-scope-orgid", "b");
    for (headers, status) in [
        (&[alice][..], 400),
        (&[admin, b], 400),
        (&[alice, b], 403),
        (&[a], 401),
    ] {
        assert_eq!(
            post_and_return_status(&server, WRITE, headers, "not snappy").await,
            status
        );
    }

    let all = &format!("{LIST}?all_tenants=true");
    for (path, headers, expected) in [
        (LIST, &[alice][..], json!([["a", "alice"]])),
        (all, &[alice], json!([["a", "alice"]])),
        (LIST, &[admin], json!([])),
        (all, &[admin, b], json!([["b", "admin"]])),
        (
            all,
            &[admin],
            json!([["", ""], ["", "alice"], ["a", "alice"], ["b", "admin"]]),
        ),
    ] {
        assert_eq!(
            fetch_fields_of_rejected_writes(&server, path, headers, &["tenant", "user"]).await,
            expected,
            "{path} {headers:?}"
        );
    }
    assert_eq!(
        send_request(&server, "GET", all, &[alice, b], Body::empty())
            .await
            .status,
        403
    );
}

#[tokio::test]
async fn aborted_body_and_rate_limit_are_retryable() {
    let server = build_test_server_with_defaults();
    let rate_limit = Some((Duration::from_secs(3_600), 2));
    server.web.store(Arc::new(
        Web::new(WebSettings {
            rate_limit,
            ..WebSettings::default()
        })
        .unwrap(),
    ));

    for message in ["error reading request body", "rate_limit"] {
        for (path, headers) in [(WRITE, &[][..]), (OTLP, &[JSON])] {
            let broken = futures::stream::iter([Err::<Vec<u8>, _>(std::io::Error::other("reset"))]);
            let response =
                send_request(&server, "POST", path, headers, Body::from_stream(broken)).await;
            assert_eq!(
                (response.status.as_u16(), response.header("retry-after")),
                (503, "1"),
                "{path}"
            );
            assert!(
                response.body_text().contains(message),
                "{}",
                response.body_text()
            );
        }
    }

    server
        .web
        .store(Arc::new(Web::new(WebSettings::default()).unwrap()));
    assert_eq!(
        fetch_fields_of_rejected_writes(&server, LIST, &[], &["reason"]).await,
        Value::from(vec![json!(["unavailable"]); 4])
    );
    assert_rejection_counters(&server, 0, 0).await;
}

#[tokio::test]
async fn oversized_request_error_names_the_flag() {
    let write_limits = formats::RequestLimits::for_body(1_000);
    let server = build_test_server_with_settings(
        Settings {
            write_limits,
            ..Settings::default()
        },
        Default::default(),
    );
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::best());
    std::io::Write::write_all(&mut gzip, &[b' '; 1_001]).unwrap();

    for (path, headers, body) in [
        (WRITE, &[][..], vec![0; 1_001]),
        (WRITE, &[], snappy_compress(&[0; 1_001])),
        (
            WRITE,
            &[],
            snappy_compress(&encode_protobuf_field(
                1,
                &encode_protobuf_field(4, b"").repeat(400),
            )),
        ),
        (OTLP, &[JSON], vec![b' '; 1_001]),
        (
            OTLP,
            &[JSON, ("content-encoding", "gzip")],
            gzip.finish().unwrap(),
        ),
    ] {
        let response = send_request(&server, "POST", path, headers, body.into()).await;
        assert_eq!(response.status, 413, "{}", response.body_text());
        assert!(
            response
                .body_text()
                .contains("--web.max-write-request-size"),
            "{}",
            response.body_text()
        );
    }
}

#[tokio::test]
async fn forbidden_writes_are_listed_and_counted_on_every_write_path() {
    let server = build_test_server_with_defaults();
    let cross_site = [("sec-fetch-site", "cross-site")];
    assert_eq!(
        post_and_return_status(&server, WRITE, &cross_site, "").await,
        403
    );

    let set_web = |settings| server.web.store(Arc::new(Web::new(settings).unwrap()));
    set_web(WebSettings {
        users: [("reader".to_owned(), bcrypt::hash("secret", 4).unwrap())].into(),
        user_roles: [("reader".to_owned(), vec![Role::Read])].into(),
        ..WebSettings::default()
    });
    let credentials = base64::engine::general_purpose::STANDARD.encode("reader:secret");
    let reader = [("authorization", &*format!("Basic {credentials}"))];
    for path in [
        WRITE,
        "/api/v1/push",
        "/api/v1/receive",
        OTLP,
        "/otlp/v1/metrics",
        "/v1/metrics",
        "/opentelemetry.proto.collector.metrics.v1.MetricsService/Export",
        // Alerts are not samples.
        "/api/v2/alerts",
    ] {
        post_and_return_status(&server, path, &reader, "").await;
    }

    set_web(WebSettings::default());
    assert_rejection_counters(&server, 4, 4).await;
    assert_eq!(
        fetch_fields_of_rejected_writes(&server, LIST, &[], &["protocol", "user", "requests"])
            .await,
        json!([
            ["otlp", "reader", 4],
            ["remote_write", "", 1],
            ["remote_write", "reader", 3]
        ])
    );
}

#[tokio::test]
async fn writes_to_unknown_paths_and_second_tenants_are_listed() {
    let server = build_test_server_with_defaults();
    for (path, tenant, status) in [
        ("/insert/0/prometheus/api/v1/write", "anonymous", 404),
        ("/login", "anonymous", 404),
        ("/api/prom/push", "anonymous", 204),
        (WRITE, "team-a", 204),
        (WRITE, "team-b", 503),
    ] {
        let (headers, body) = (
            [("x-scope-orgid", tenant)],
            write_request_for_up_metric(1.0),
        );
        assert_eq!(
            post_and_return_status(&server, path, &headers, body).await,
            status
        );
    }
    assert_eq!(
        fetch_fields_of_rejected_writes(&server, LIST, &[], &["reason", "requests"]).await,
        json!([["second_tenant", 1], ["unknown_path", 1]])
    );
    assert_rejection_counters(&server, 1, 0).await;
}
