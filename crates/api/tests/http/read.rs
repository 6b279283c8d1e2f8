//! Tests of the remote read and `/federate` endpoints.

use axum::body::Body;
use http::Request;
use model::Labels;

use api::Settings;

use crate::support::{
    NOW, Server, TestResponse, build_test_server_with_defaults, build_test_server_with_settings,
    labels_from_pairs,
};

fn append_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

fn append_protobuf_bytes_field(out: &mut Vec<u8>, number: u8, bytes: &[u8]) {
    out.push(number << 3 | 2);
    append_varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// A remote read query: its start time, its end time, and its matchers as (type, name, value).
type Query<'a> = (i64, i64, &'a [(u8, &'a str, &'a str)]);

/// Encodes a remote read request with `queries` and the `accepted` response types.
fn encode_read_request(queries: &[Query<'_>], accepted: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    for (start, end, matchers) in queries {
        let mut query = Vec::new();
        for (number, value) in [(1u8, start), (2, end)] {
            query.push(number << 3);
            append_varint(&mut query, *value as u64);
        }
        for (kind, name, value) in *matchers {
            let mut matcher = vec![1 << 3, *kind];
            append_protobuf_bytes_field(&mut matcher, 2, name.as_bytes());
            append_protobuf_bytes_field(&mut matcher, 3, value.as_bytes());
            append_protobuf_bytes_field(&mut query, 3, &matcher);
        }
        append_protobuf_bytes_field(&mut out, 1, &query);
    }
    for kind in accepted {
        out.extend([2 << 3, *kind]);
    }
    out
}

async fn send_read_request(server: &Server, body: &[u8]) -> TestResponse {
    let compressed = formats::snappy::compress_snappy_block(body).unwrap();
    server
        .send_request(
            Request::post("/api/v1/read")
                .body(Body::from(compressed))
                .unwrap(),
        )
        .await
}

/// Decodes a protobuf message into its field numbers and values. A varint is returned as
/// little-endian bytes.
fn decode_protobuf_fields(mut bytes: &[u8]) -> Vec<(u64, Vec<u8>)> {
    let read_varint = |bytes: &mut &[u8]| {
        let mut value = 0u64;
        for shift in (0..).step_by(7) {
            let (first, rest) = bytes.split_first().unwrap();
            *bytes = rest;
            value |= u64::from(first & 0x7f) << shift;
            if first & 0x80 == 0 {
                break;
            }
        }
        value
    };

    let mut out = Vec::new();
    while !bytes.is_empty() {
        let key = read_varint(&mut bytes);
        match key & 7 {
            0 => out.push((key >> 3, read_varint(&mut bytes).to_le_bytes().to_vec())),
            1 => {
                out.push((key >> 3, bytes[..8].to_vec()));
                bytes = &bytes[8..];
            }
            2 => {
                let length = read_varint(&mut bytes) as usize;
                out.push((key >> 3, bytes[..length].to_vec()));
                bytes = &bytes[length..];
            }
            other => panic!("wire type {other}"),
        }
    }
    out
}

/// Formats the labels of a time series or a chunked series as comma-separated `name=value` pairs.
fn format_labels(series: &[(u64, Vec<u8>)]) -> String {
    let pair = |bytes: &[u8]| {
        let parts = decode_protobuf_fields(bytes);
        format!(
            "{}={}",
            String::from_utf8_lossy(&parts[0].1),
            String::from_utf8_lossy(&parts[1].1)
        )
    };
    series
        .iter()
        .filter(|(n, _)| *n == 1)
        .map(|(_, b)| pair(b))
        .collect::<Vec<_>>()
        .join(",")
}

#[tokio::test]
async fn remote_read_returns_samples_with_external_labels_per_query() {
    let server = build_test_server_with_defaults();
    *server.external_labels.lock() = labels_from_pairs(&[("region", "eu"), ("job", "never seen")]);
    let minute = (NOW - 60_000, NOW);
    let body = encode_read_request(
        &[
            (
                minute.0,
                minute.1,
                &[(0, "__name__", "up"), (2, "instance", "a.*|b.*")],
            ),
            (minute.0, minute.1, &[(0, "__name__", "nothing")]),
            (
                minute.0,
                minute.1,
                &[(0, "__name__", "late"), (0, "region", "eu")],
            ),
            (
                minute.0,
                minute.1,
                &[(0, "__name__", "latency"), (0, "region", "eu")],
            ),
        ],
        &[],
    );

    let response = send_read_request(&server, &body).await;
    assert_eq!(
        response.status,
        200,
        "{:?}",
        String::from_utf8_lossy(&response.body)
    );
    assert_eq!(
        (
            response.header("content-type"),
            response.header("content-encoding")
        ),
        ("application/x-protobuf", "snappy")
    );

    let plain = formats::snappy::decompress_snappy_block(&response.body, 1 << 20).unwrap();
    let results: Vec<Vec<(u64, Vec<u8>)>> = decode_protobuf_fields(&plain)
        .iter()
        .map(|(_, b)| decode_protobuf_fields(b))
        .collect();
    assert_eq!(
        results.iter().map(Vec::len).collect::<Vec<_>>(),
        [2, 0, 0, 1]
    );
    let first = decode_protobuf_fields(&results[0][0].1);
    assert_eq!(
        format_labels(&first),
        "__name__=up,instance=a:1,job=x,region=eu"
    );
    assert_eq!(
        first.iter().filter(|(n, _)| *n == 2).count(),
        5,
        "both ends are included"
    );
    let latency = decode_protobuf_fields(&results[3][0].1);
    assert_eq!(format_labels(&latency), "__name__=latency,job=x,region=eu");
    assert_eq!(
        latency.iter().filter(|(n, _)| *n == 4).count(),
        2,
        "histograms"
    );
}

#[tokio::test]
async fn remote_read_matchers_apply_to_external_labels() {
    let server = build_test_server_with_defaults();
    *server.external_labels.lock() = labels_from_pairs(&[("region", "eu")]);
    let ups = [
        "__name__=up,instance=a:1,job=x,region=eu",
        "__name__=up,instance=b:1,job=x,region=eu",
    ];
    let late = "__name__=late,region=own";
    let all = [late, ups[0], ups[1]];

    for (operator, value, expected) in [
        (0, "eu", &ups[..]),
        (0, "own", &[late]),
        (0, "", &[]),
        (1, "eu", &[late]),
        (1, "", &all),
        (2, "e.*", &ups),
        (2, "|own", &[late]),
        (3, "e.*", &[late]),
        (3, "|x", &all),
    ] {
        let series: &[(u8, &str, &str)] =
            &[(2, "__name__", "up|late"), (operator, "region", value)];
        let response = send_read_request(
            &server,
            &encode_read_request(&[(NOW - 60_000, NOW, series)], &[]),
        )
        .await;
        let plain = formats::snappy::decompress_snappy_block(&response.body, 1 << 20).unwrap();
        let actual: Vec<String> = decode_protobuf_fields(&decode_protobuf_fields(&plain)[0].1)
            .iter()
            .map(|(_, encoded)| format_labels(&decode_protobuf_fields(encoded)))
            .collect();
        assert_eq!(actual, expected, "operator {operator} {value:?}");
    }

    // If the only matcher is on the external label `region`, all series match except those whose
    // own `region` label has another value.
    let response = send_read_request(
        &server,
        &encode_read_request(&[(NOW - 60_000, NOW, &[(0, "region", "eu")])], &[]),
    )
    .await;
    let plain = formats::snappy::decompress_snappy_block(&response.body, 1 << 20).unwrap();
    assert!(decode_protobuf_fields(&decode_protobuf_fields(&plain)[0].1).len() > 3);
}

#[tokio::test]
async fn streamed_remote_read_returns_series_sorted_by_labels() {
    let server = build_test_server_with_defaults();
    let body = encode_read_request(&[(0, NOW, &[(2, "__name__", "up|latency")])], &[1, 0]);
    let compressed = formats::snappy::compress_snappy_block(&body).unwrap();
    let http_request = Request::post("/api/v1/read")
        .header("accept-encoding", "gzip")
        .body(Body::from(compressed))
        .unwrap();
    let response = server.send_request(http_request).await;
    assert_eq!(response.status, 200);
    assert_eq!(
        response.header("content-type"),
        "application/x-streamed-protobuf; proto=prometheus.ChunkedReadResponse"
    );
    assert_eq!(
        response.header("content-encoding"),
        "",
        "a stream is not compressed"
    );

    let mut rest = response.body.as_slice();
    let mut actual = Vec::new();
    while !rest.is_empty() {
        let end = rest.iter().position(|b| b & 0x80 == 0).unwrap();
        let length = rest[..=end]
            .iter()
            .rev()
            .fold(0usize, |sum, b| sum << 7 | usize::from(b & 0x7f));
        let start = end + 5;
        for (number, series) in decode_protobuf_fields(&rest[start..start + length]) {
            assert_eq!(number, 1);
            let series = decode_protobuf_fields(&series);
            let kinds: Vec<u8> = series
                .iter()
                .filter(|(n, _)| *n == 2)
                .map(|(_, c)| decode_protobuf_fields(c)[2].1[0])
                .collect();
            actual.push((format_labels(&series), kinds));
        }
        rest = &rest[start + length..];
    }

    let expected = [
        ("__name__=latency,job=x".to_owned(), vec![2]),
        ("__name__=up,instance=a:1,job=x".to_owned(), vec![1, 1, 1]),
        ("__name__=up,instance=b:1,job=x".to_owned(), vec![1, 1, 1]),
    ];
    assert_eq!(actual, expected);
}

#[tokio::test]
async fn invalid_remote_reads_are_rejected_in_plain_text_and_later_reads_work() {
    let server = build_test_server_with_settings(
        Settings {
            max_read_samples: 10,
            ..Settings::default()
        },
        Default::default(),
    );
    let up: &[(u8, &str, &str)] = &[(0, "__name__", "up")];
    let many = vec![(0, 0, &[] as &[(u8, &str, &str)]); 101];
    for (body, text) in [
        (
            encode_read_request(&[(0, NOW, up)], &[]),
            "exceeded sample limit (10, --storage.remote.read-sample-limit)",
        ),
        (
            encode_read_request(&[(0, NOW, up)], &[9]),
            "server does not support any of the requested response types: [9]",
        ),
        (
            encode_read_request(&[(0, NOW, &[(2, "a", "(")])], &[]),
            "matcher of label \"a\"",
        ),
        (
            encode_read_request(&many, &[]),
            "queries of a read request: 101 is over the limit of 100",
        ),
        (vec![0x0a, 0xff], "protobuf: "),
    ] {
        let response = send_read_request(&server, &body).await;
        assert_eq!(response.status, 400, "{text}");
        assert!(
            response.body_text().contains(text),
            "{}",
            response.body_text()
        );
        assert!(response.header("content-type").starts_with("text/plain"));
    }

    let raw = async |body: &[u8]| {
        server
            .send_request(
                Request::post("/api/v1/read")
                    .body(Body::from(body.to_vec()))
                    .unwrap(),
            )
            .await
    };
    assert_eq!(raw(b"garbage").await.status, 400);
    // A five-byte snappy header that declares a decompressed size of 4 GiB is rejected as too
    // large.
    assert_eq!(raw(&[0xff, 0xff, 0xff, 0xff, 0x0f]).await.status, 413);
    assert_eq!(raw(&vec![0; 5 << 20]).await.status, 413);
    assert_eq!(server.get("/api/v1/read").await.status, 405);

    let good = send_read_request(
        &server,
        &encode_read_request(&[(NOW - 15_000, NOW, up)], &[]),
    )
    .await;
    assert_eq!(good.status, 200);
    let plain = formats::snappy::decompress_snappy_block(&good.body, 1 << 20).unwrap();
    assert_eq!(
        decode_protobuf_fields(&decode_protobuf_fields(&plain)[0].1).len(),
        2
    );
}

async fn send_federate_request(server: &Server, query: &str, accept: &str) -> TestResponse {
    let request = Request::get(format!("/federate?{query}")).header("accept", accept);
    server
        .send_request(request.body(Body::empty()).unwrap())
        .await
}

#[tokio::test]
async fn federation_returns_sorted_latest_samples_with_external_labels() {
    let server = build_test_server_with_defaults();
    let selectors = "match[]=up&match[]=%7B__name__%3D~%22up|late|gone|latency|sizes%22%7D";
    let plain = send_federate_request(&server, selectors, "").await;
    assert_eq!(plain.status, 200);
    assert_eq!(
        plain.header("content-type"),
        "text/plain; version=0.0.4; charset=utf-8; escaping=underscores"
    );
    let now = NOW;
    let before = NOW - 15_000;
    let minute = NOW - 60_000;
    let expected = format!(
        "# TYPE late untyped\nlate{{region=\"own\",instance=\"\"}} 2.5 {minute}\n\
         # TYPE sizes histogram\nsizes_bucket{{instance=\"\",le=\"1\"}} 0 {before}\n\
         sizes_bucket{{instance=\"\",le=\"2\"}} 4 {before}\nsizes_bucket{{instance=\"\",le=\"+Inf\"}} 4 {before}\n\
         sizes_sum{{instance=\"\"}} 6 {before}\nsizes_count{{instance=\"\"}} 4 {before}\n\
         # TYPE up untyped\nup{{instance=\"a:1\",job=\"x\"}} 1 {now}\nup{{instance=\"b:1\",job=\"x\"}} 0 {now}\n"
    );
    assert_eq!(plain.body_text(), expected);

    *server.external_labels.lock() = labels_from_pairs(&[("region", "eu"), ("instance", "me")]);
    let up = send_federate_request(&server, "match[]=up%7Binstance%3D%22a:1%22%7D", "").await;
    assert_eq!(
        up.body_text(),
        format!("# TYPE up untyped\nup{{instance=\"a:1\",job=\"x\",region=\"eu\"}} 1 {now}\n")
    );

    *server.external_labels.lock() = Labels::empty();
    let protobuf = "application/vnd.google.protobuf;proto=io.prometheus.client.MetricFamily;encoding=delimited;q=0.9,text/plain;q=0.1";
    let native = send_federate_request(&server, "match[]=latency", protobuf).await;
    assert!(
        native
            .header("content-type")
            .starts_with("application/vnd.google.protobuf")
    );
    let family = decode_protobuf_fields(&native.body[1..]);
    assert_eq!(family[0].1, b"latency");
    assert_eq!(
        send_federate_request(&server, "match[]=latency", "")
            .await
            .body_text(),
        ""
    );

    let none = send_federate_request(&server, "", "").await;
    assert_eq!((none.status.as_u16(), none.body_text()), (200, ""));
    let bad = send_federate_request(&server, "match[]=up%7B", "").await;
    assert_eq!(bad.status, 400);
    assert!(
        bad.body_text().contains("parse error"),
        "{}",
        bad.body_text()
    );
    let openmetrics = send_federate_request(
        &server,
        "match[]=late",
        "application/openmetrics-text;version=1.0.0",
    )
    .await;
    assert!(
        openmetrics.body_text().ends_with("# EOF\n"),
        "{}",
        openmetrics.body_text()
    );
}
