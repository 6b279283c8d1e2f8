//! Tests of remote write 2.0: negotiation, the data that reaches the sink, and the response
//! headers.

use http::Request;
use model::seam::fake::RecordingSink;
use model::seam::{Counts, RejectReason, WriteReport};
use model::{Failure, Labels};

use crate::support::{Server, TestResponse, build_test_server_with_defaults, labels_from_pairs};
use crate::write::{encode_protobuf_field, snappy_compress};

const V2_HEADERS: &[(&str, &str)] = &[
    (
        "content-type",
        "application/x-protobuf;proto=io.prometheus.write.v2.Request",
    ),
    ("content-encoding", "snappy"),
    ("x-prometheus-remote-write-version", "2.0.0"),
];

fn encode_varint_field(number: u8, value: u64) -> Vec<u8> {
    let mut out = Vec::new();
    for mut rest in [u64::from(number) << 3, value] {
        while rest >= 0x80 {
            out.push(rest as u8 | 0x80);
            rest >>= 7;
        }
        out.push(rest as u8);
    }
    out
}

fn encode_double_field(number: u8, value: f64) -> Vec<u8> {
    [vec![number << 3 | 1], value.to_le_bytes().to_vec()].concat()
}

fn encode_symbols(symbols: &[&str]) -> Vec<u8> {
    symbols
        .iter()
        .flat_map(|symbol| encode_protobuf_field(4, symbol.as_bytes()))
        .collect()
}

fn encode_series(refs: &[u8], parts: &[Vec<u8>]) -> Vec<u8> {
    encode_protobuf_field(
        5,
        &[encode_protobuf_field(1, refs), parts.concat()].concat(),
    )
}

fn encode_sample(value: f64, timestamp: u64) -> Vec<u8> {
    encode_protobuf_field(
        2,
        &[
            encode_double_field(1, value),
            encode_varint_field(2, timestamp),
        ]
        .concat(),
    )
}

const SYMBOLS: [&str; 7] = [
    "",
    "__name__",
    "up",
    "job",
    "x",
    "trace",
    "Whether it is up.",
];
const UP: &[u8] = &[1, 2, 3, 4];

fn single_sample_request() -> Vec<u8> {
    [
        encode_symbols(&SYMBOLS),
        encode_series(UP, &[encode_sample(1.0, 1_000)]),
    ]
    .concat()
}

async fn send_write(server: &Server, headers: &[(&str, &str)], body: &[u8]) -> TestResponse {
    let mut request = Request::post("/api/v1/write");
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    server
        .send_request(
            request
                .body(axum::body::Body::from(snappy_compress(body)))
                .unwrap(),
        )
        .await
}

/// Returns the three response headers that count the written samples, histograms and exemplars. A
/// missing header is returned as an empty string.
fn written_count_headers(response: &TestResponse) -> [&str; 3] {
    ["samples", "histograms", "exemplars"].map(|kind| match kind {
        "samples" => response.header("x-prometheus-remote-write-samples-written"),
        "histograms" => response.header("x-prometheus-remote-write-histograms-written"),
        _ => response.header("x-prometheus-remote-write-exemplars-written"),
    })
}

async fn assert_write_succeeds(server: &Server) {
    *server.sink.result.lock() = None;
    let response = send_write(server, V2_HEADERS, &single_sample_request()).await;
    assert_eq!(
        (response.status.as_u16(), written_count_headers(&response)),
        (204, ["1", "0", "0"]),
        "{}",
        response.body_text()
    );
}

#[tokio::test]
async fn samples_histograms_exemplars_and_metadata_reach_the_sink() {
    let server = build_test_server_with_defaults();
    let histogram = encode_protobuf_field(
        3,
        &[
            encode_varint_field(1, 3),
            encode_double_field(3, 4.5),
            encode_varint_field(4, 2),
            encode_varint_field(6, 3),
            encode_varint_field(15, 1_000),
            encode_varint_field(17, 400),
        ]
        .concat(),
    );
    let exemplar = encode_protobuf_field(
        4,
        &[
            encode_protobuf_field(1, &[5, 4]),
            encode_double_field(2, 0.5),
            encode_varint_field(3, 900),
        ]
        .concat(),
    );
    let metadata = encode_protobuf_field(
        5,
        &[encode_varint_field(1, 2), encode_varint_field(3, 6)].concat(),
    );
    let start = encode_protobuf_field(
        2,
        &[
            encode_double_field(1, 7.0),
            encode_varint_field(2, 2_000),
            encode_varint_field(3, 500),
        ]
        .concat(),
    );
    let body = [
        encode_symbols(&SYMBOLS),
        encode_series(UP, &[encode_sample(1.0, 1_000), start, exemplar, metadata]),
        encode_series(&[1, 4], &[histogram]),
    ]
    .concat();

    let response = send_write(&server, V2_HEADERS, &body).await;
    assert_eq!((response.status.as_u16(), response.body_text()), (204, ""));

    let batch = server.sink.batches.lock().pop().unwrap();
    let up = labels_from_pairs(&[("__name__", "up"), ("job", "x")]);
    assert_eq!(
        RecordingSink::float_samples(&batch),
        [(up.clone(), 1_000, 1.0), (up, 2_000, 7.0)]
    );
    assert_eq!(batch.starts, [0, 500]);
    assert_eq!(
        (batch.histograms[0].0, batch.histograms[0].1.count),
        (1_000, 3.0)
    );
    assert_eq!(batch.histogram_starts, [400]);
    assert_eq!(
        batch.exemplars[0].labels,
        Labels::from_pairs([("trace", "x")]).unwrap()
    );
    assert_eq!(
        (
            batch.metadata[0].family.as_str(),
            batch.metadata[0].help.as_str()
        ),
        ("up", "Whether it is up.")
    );
    assert_write_succeeds(&server).await;
}

#[tokio::test]
async fn malformed_remote_write_v2_requests_store_nothing_and_report_zero_written() {
    let server = build_test_server_with_defaults();
    let request_with = |refs: &[u8], parts: &[Vec<u8>]| {
        [encode_symbols(&SYMBOLS), encode_series(refs, parts)].concat()
    };
    let metadata =
        |number: u8, value| encode_protobuf_field(5, &encode_varint_field(number, value));
    for (body, code, text) in [
        (
            request_with(&[1, 99], &[encode_sample(1.0, 1)]),
            400,
            "label reference beyond the symbols",
        ),
        (
            request_with(&[1, 2, 3], &[encode_sample(1.0, 1)]),
            400,
            "odd number of label references",
        ),
        (
            [
                encode_symbols(&["up"]),
                encode_series(&[0, 0], &[encode_sample(1.0, 1)]),
            ]
            .concat(),
            400,
            "first symbol that is not empty",
        ),
        (
            request_with(UP, &[encode_sample(1.0, 1), metadata(4, 77)]),
            400,
            "metadata reference beyond the symbols",
        ),
        (
            request_with(UP, &[encode_sample(1.0, 1), metadata(3, 77)]),
            400,
            "metadata reference beyond the symbols",
        ),
        (b"no protobuf at all".to_vec(), 400, "protobuf"),
    ] {
        let response = send_write(&server, V2_HEADERS, &body).await;
        assert_eq!(response.status, code, "{text}: {}", response.body_text());
        assert!(
            response.body_text().contains(text),
            "{text}: {}",
            response.body_text()
        );
        assert_eq!(written_count_headers(&response), ["0", "0", "0"], "{text}");
        assert!(server.sink.batches.lock().is_empty(), "{text}");
        assert_write_succeeds(&server).await;
        server.sink.batches.lock().clear();
    }
}

#[tokio::test]
async fn remote_write_v2_request_whose_symbols_expand_too_much_is_rejected() {
    let server = build_test_server_with_defaults();
    // A 64 KiB value referenced by each of 10,000 series expands 150 KB to 640 MB of labels.
    let long = "v".repeat(64 << 10);
    let mut body = encode_symbols(&["", "__name__", &long]);
    let encoded = encode_series(&[1, 2], &[encode_sample(1.0, 1)]);
    for _ in 0..10_000 {
        body.extend_from_slice(&encoded);
    }

    let response = send_write(&server, V2_HEADERS, &body).await;
    assert_eq!(response.status, 413, "{}", response.body_text());
    assert!(
        response.body_text().contains("bytes after expansion"),
        "{}",
        response.body_text()
    );
    assert_eq!(written_count_headers(&response), ["0", "0", "0"]);

    // Millions of one-byte symbols, which take far more memory than their encoded size, are
    // rejected too.
    let mut many = encode_symbols(&[""]);
    many.extend(encode_protobuf_field(4, b"x").repeat(9_000_000));
    assert_eq!(send_write(&server, V2_HEADERS, &many).await.status, 413);
    assert_write_succeeds(&server).await;
}

#[tokio::test]
async fn remote_write_v2_reports_a_series_without_samples_and_stores_the_rest() {
    let server = build_test_server_with_defaults();
    let exemplar = encode_protobuf_field(
        4,
        &[
            encode_protobuf_field(1, &[5, 4]),
            encode_double_field(2, 0.5),
            encode_varint_field(3, 900),
        ]
        .concat(),
    );
    let body = [
        single_sample_request(),
        encode_series(&[1, 4], &[]),
        encode_series(&[1, 6], &[exemplar]),
    ]
    .concat();
    let response = send_write(&server, V2_HEADERS, &body).await;
    assert_eq!(
        (response.status.as_u16(), written_count_headers(&response)),
        (400, ["1", "0", "0"])
    );
    assert!(
        response
            .body_text()
            .contains("TimeSeries must contain at least one sample or histogram for series x"),
        "{}",
        response.body_text()
    );

    let batch = server.sink.batches.lock().pop().unwrap();
    assert_eq!(batch.samples.len(), 1);
    // Prometheus sends exemplars in series of their own; the sink decides whether such a series
    // exists.
    assert_eq!(
        (batch.exemplars.len(), batch.series[2].exemplars.clone()),
        (1, 0..1)
    );
    assert_write_succeeds(&server).await;
}

#[tokio::test]
async fn remote_write_v2_response_headers_count_partial_writes() {
    let server = build_test_server_with_defaults();
    let stored = Counts {
        samples: 7,
        histograms: 2,
        exemplars: 1,
    };
    let mut report = WriteReport {
        written: stored,
        ..WriteReport::default()
    };
    report.rejected.insert(RejectReason::InvalidHistogram, 1);
    *server.sink.result.lock() = Some(Ok(report));
    let response = send_write(&server, V2_HEADERS, &single_sample_request()).await;
    assert_eq!(
        (response.status.as_u16(), written_count_headers(&response)),
        (400, ["7", "2", "1"])
    );
    assert_eq!(
        response.body_text(),
        "1 samples were not stored (1 invalid_histogram), 9 were\n"
    );

    // If the outcome of the write is unknown, the response has no headers with written counts.
    *server.sink.result.lock() = Some(Err(Failure::unavailable(
        "no leader",
        std::time::Duration::from_secs(1),
    )));
    let response = send_write(&server, V2_HEADERS, &single_sample_request()).await;
    assert_eq!(
        (response.status.as_u16(), written_count_headers(&response)),
        (503, ["", "", ""])
    );
    assert_write_succeeds(&server).await;
}

#[tokio::test]
async fn out_of_order_exemplars_do_not_fail_a_v1_request() {
    let server = build_test_server_with_defaults();
    let mut report = WriteReport::default();
    report.rejected.insert(RejectReason::OutOfOrderExemplar, 1);
    *server.sink.result.lock() = Some(Ok(report));
    assert_eq!(
        send_write(&server, V2_HEADERS, &single_sample_request())
            .await
            .status,
        400
    );
    let v1 = [
        ("content-type", "application/x-protobuf"),
        ("content-encoding", "snappy"),
    ];
    let response = send_write(&server, &v1, b"").await;
    assert_eq!(
        (response.status.as_u16(), written_count_headers(&response)),
        (204, ["", "", ""])
    );
    assert_write_succeeds(&server).await;
}

#[tokio::test]
async fn content_type_selects_the_protobuf_message() {
    let server = build_test_server_with_defaults();
    for (content_type, encoding, code) in [
        (
            "application/x-protobuf;proto=io.prometheus.write.v2.Request",
            "snappy",
            204,
        ),
        (
            "application/x-protobuf; proto=io.prometheus.write.v2.Request",
            "snappy",
            204,
        ),
        (
            "application/x-protobuf; proto=\"io.prometheus.write.v2.Request\"",
            "snappy",
            204,
        ),
        (
            "application/x-protobuf;proto=io.prometheus.write.v3.Request",
            "snappy",
            415,
        ),
        (
            "application/x-protobuf;proto=io.prometheus.write.v2.Request",
            "br",
            415,
        ),
        (
            "application/x-protobuf;proto=io.prometheus.write.v2.Request",
            "gzip",
            415,
        ),
        (
            "text/plain;proto=io.prometheus.write.v2.Request",
            "snappy",
            415,
        ),
    ] {
        let headers = [
            ("content-type", content_type),
            ("content-encoding", encoding),
        ];
        let response = send_write(&server, &headers, &single_sample_request()).await;
        assert_eq!(
            response.status,
            code,
            "{content_type} {encoding}: {}",
            response.body_text()
        );
        assert_eq!(
            written_count_headers(&response)[0],
            if code == 204 { "1" } else { "" }
        );
    }
}
