//! Invalid HTTP input against a running node. Each case has a request and the expected status and
//! error text. The test checks that nothing is stored, that peak memory grows by less than 64 MiB,
//! and that the next valid request works. Another test checks that `docs/internals/bad-input.md`
//! lists every case.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use model::Histogram;
use model::histogram::Span;
use model::seam::{Clock as _, SystemClock};
use testkit::http::percent_encode;
use testkit::node::Node;
use tests::remote_write::{ProtoWriter, Series, encode_remote_write_v2};
use tests::wire::{WriteRequest, compress_snappy, encode_read_request};

const V2_CONTENT_TYPE: &str = "application/x-protobuf;proto=io.prometheus.write.v2.Request";

/// The maximum growth of peak memory during one invalid request.
const MAX_GROWTH_KB: u64 = 64 << 10;

/// The HTTP request that a bad-input test case sends.
enum Request {
    /// A GET request for a path.
    Get(String),
    /// A request with one extra header, given as header name, header value and path. The method is
    /// GET unless the path is prefixed with one, as in `POST /api/v1/write`.
    WithHeader(&'static str, String, String),
    /// A POST request, given as path and body.
    Post(&'static str, Vec<u8>),
    /// A POST request, given as path, headers and body.
    PostWithHeaders(&'static str, Vec<(&'static str, &'static str)>, Vec<u8>),
    /// A POST request, given as path and URL-encoded form.
    Form(&'static str, String),
    /// A request without a body, given as method and path.
    Method(&'static str, String),
    /// Raw bytes that are not a valid request. The server must close the connection or respond with
    /// a 4xx status.
    Malformed(Vec<u8>),
    /// The raw bytes of a request that must get a response.
    Bytes(&'static [u8]),
}

/// A test case: its name in the documentation, the request, the expected status (0 if the
/// connection is closed), and part of the expected response.
struct Case(&'static str, Request, u16, &'static str);

fn instant_query_request(text: &str) -> Request {
    Request::Form("/api/v1/query", format!("query={}", percent_encode(text)))
}

fn range_query_request(text: &str, parameters: &str) -> Request {
    Request::Form(
        "/api/v1/query_range",
        format!("query={}&{parameters}", percent_encode(text)),
    )
}

/// Returns a test case whose query fails during evaluation, with status 422.
fn evaluation_error_case(name: &'static str, text: &str, expected: &'static str) -> Case {
    Case(name, instant_query_request(text), 422, expected)
}

/// Returns a test case whose query is rejected as invalid, with status 400.
fn invalid_query_case(name: &'static str, text: &str, expected: &'static str) -> Case {
    Case(name, instant_query_request(text), 400, expected)
}

fn http_get_request(path: &str) -> Request {
    Request::Get(path.to_owned())
}

fn bad_promql_cases() -> Vec<Case> {
    let now = 1_700_000_000;
    let before = 1_699_990_000;
    let range_params = format!("start={before}&end={now}&step=1");
    vec![
        invalid_query_case("PromQL: empty", "", "no expression found in input"),
        invalid_query_case(
            "PromQL: 20,000 nested parentheses",
            &("(".repeat(20_000) + "1" + &")".repeat(20_000)),
            "nests deeper than the limit of 200 levels",
        ),
        invalid_query_case(
            "PromQL: 5,000 nested calls",
            &("abs(".repeat(5_000) + "x" + &")".repeat(5_000)),
            "nests deeper than the limit of 200 levels",
        ),
        invalid_query_case(
            "PromQL: 60,000 unary minuses",
            &("-".repeat(60_000) + "1"),
            "nests deeper than the limit of 200 levels",
        ),
        invalid_query_case(
            "PromQL: 20,000 operands in a chain",
            "x+".repeat(20_000).trim_end_matches('+'),
            "more operators than the limit of 1000",
        ),
        invalid_query_case(
            "PromQL: text over 1 MiB",
            &"a".repeat(1_100_000),
            "the limit is 1048576",
        ),
        invalid_query_case(
            "PromQL: regular expression with a huge repetition",
            "{a=~\"(a{1000}){1000}\"}",
            "invalid repeat count",
        ),
        Case(
            "PromQL: regular expression with 10,000 groups",
            instant_query_request(&format!("{{a=~\"{}\"}}", "(a)".repeat(10_000))),
            200,
            "",
        ),
        Case(
            "PromQL: more than 11,000 points",
            range_query_request("up", "start=0&end=315360000&step=0.001"),
            400,
            "exceeded maximum resolution of 11,000 points",
        ),
        Case(
            "PromQL: range of 100 years",
            instant_query_request("count_over_time(up[100y])"),
            200,
            "",
        ),
        evaluation_error_case(
            "PromQL: a subquery of 10^11 steps",
            "max_over_time(up[100y:30ms])",
            "the limit is 20000000",
        ),
        Case(
            "PromQL: a subquery in a subquery in a subquery",
            range_query_request(
                "max_over_time(max_over_time(max_over_time(good[1d:1s])[1d:1s])[1d:1s])",
                &range_params,
            ),
            200,
            "",
        ),
        invalid_query_case(
            "PromQL: offset out of range",
            "up offset 300000000y",
            "duration out of range",
        ),
        invalid_query_case(
            "PromQL: @ out of range",
            "up @ 1e300",
            "timestamp out of bounds",
        ),
        invalid_query_case(
            "PromQL: offset by an expression that overflows",
            "up offset (1e300)",
            "duration",
        ),
        Case(
            "PromQL: topk of 10^18",
            instant_query_request("topk(1e18, up)"),
            200,
            "",
        ),
        Case(
            "PromQL: quantile of NaN",
            instant_query_request("quantile(NaN, up)"),
            200,
            "",
        ),
        evaluation_error_case(
            "PromQL: label_replace with a bad regular expression",
            "label_replace(up, \"a\", \"$1\", \"b\", \"(\")",
            "invalid regular expression",
        ),
        evaluation_error_case(
            "PromQL: many-to-many matching",
            "{__name__=~\"good|other\"} * on () {__name__=~\"good|other\"}",
            "many-to-many matching not allowed",
        ),
        invalid_query_case(
            "PromQL: selector that matches everything",
            "{a=~\".*\"}",
            "must contain at least one non-empty matcher",
        ),
        Case(
            "PromQL: invalid UTF-8",
            Request::Form("/api/v1/query", "query=%ff%fe".into()),
            400,
            "not valid UTF-8",
        ),
        invalid_query_case("PromQL: NUL", "up\0", "unexpected character"),
    ]
}

/// A multipart form with the boundary `x`.
const MULTIPART_FORM: &str =
    "--x\r\nContent-Disposition: form-data; name=\"query\"\r\n\r\ngood\r\n--x--\r\n";

fn multipart_query_request(content_type: &'static str, body: &str) -> Request {
    Request::PostWithHeaders(
        "/api/v1/query",
        vec![("Content-Type", content_type)],
        body.as_bytes().to_vec(),
    )
}

fn bad_http_cases() -> Vec<Case> {
    let many_matchers = "match[]=up&".repeat(50_000);
    let long_url = format!("/api/v1/query?query=1&x={}", "y".repeat(1 << 20));
    let tenant = |name: &str| {
        Request::WithHeader(
            "X-Scope-OrgID",
            name.to_owned(),
            "/api/v1/query?query=1".to_owned(),
        )
    };

    vec![
        Case(
            "HTTP: a parameter twice, the first counts",
            http_get_request("/api/v1/query?query=1&query=("),
            200,
            "",
        ),
        Case("HTTP: %00 in a value", http_get_request("/api/v1/label/a%00b/values"), 200, ""),
        Case("HTTP: overlong UTF-8", http_get_request("/api/v1/query?query=%c0%80"), 400, "not valid UTF-8"),
        Case("HTTP: a broken escape", http_get_request("/api/v1/query?query=%zz"), 400, "invalid URL escape"),
        Case(
            "HTTP: a semicolon",
            http_get_request("/api/v1/query?query=1;limit=1"),
            400,
            "invalid semicolon separator in query",
        ),
        Case(
            "HTTP: limit=-1",
            http_get_request("/api/v1/labels?limit=-1"),
            400,
            "limit must be non-negative",
        ),
        Case("HTTP: a huge limit", http_get_request("/api/v1/labels?limit=9223372036854775807"), 200, ""),
        Case(
            "HTTP: a limit beyond 64 bits",
            http_get_request("/api/v1/labels?limit=92233720368547758079"),
            400,
            "value out of range",
        ),
        Case(
            "HTTP: time=NaN",
            http_get_request("/api/v1/query?query=1&time=NaN"),
            400,
            "to a valid timestamp",
        ),
        Case(
            "HTTP: time=+Inf",
            http_get_request("/api/v1/query?query=1&time=%2BInf"),
            400,
            "to a valid timestamp",
        ),
        Case(
            "HTTP: time=1e308",
            http_get_request("/api/v1/query?query=1&time=1e308"),
            400,
            "to a valid timestamp",
        ),
        Case("HTTP: a negative time", http_get_request("/api/v1/query?query=1&time=-1e9"), 200, ""),
        Case(
            "HTTP: step=0",
            http_get_request("/api/v1/query_range?query=1&start=1&end=2&step=0"),
            400,
            "zero or negative query resolution step",
        ),
        Case(
            "HTTP: end before start",
            http_get_request("/api/v1/query_range?query=1&start=2&end=1&step=1"),
            400,
            "end timestamp must not be before start time",
        ),
        Case(
            "HTTP: timeout that overflows",
            http_get_request("/api/v1/query?query=1&timeout=1e30"),
            400,
            "overflows int64",
        ),
        Case(
            "HTTP: 50,000 match[]",
            Request::Form("/api/v1/series", many_matchers),
            400,
            "the limit is 1000",
        ),
        Case(
            "HTTP: a form over 4 MiB",
            Request::Form("/api/v1/query", format!("query={}", "a".repeat(5 << 20))),
            413,
            "limit of 4194304 bytes",
        ),
        Case(
            "HTTP: a URL of 1 MiB",
            Request::Malformed(format!("GET {long_url} HTTP/1.1\r\nhost: x\r\n\r\n").into_bytes()),
            0,
            "",
        ),
        Case(
            "HTTP: a NUL in a header",
            Request::Malformed(b"GET / HTTP/1.1\r\nhost: x\r\nx-scope-orgid: a\0b\r\n\r\n".to_vec()),
            0,
            "",
        ),
        Case(
            "HTTP: quotes, < and > raw in a URL",
            http_get_request("/api/v1/query?query=good{a=\"\"}<2>0"),
            200,
            "\"good\"",
        ),
        Case(
            "HTTP: raw bytes in a URL that are not UTF-8",
            Request::Bytes(
                b"GET /api/v1/query?query=\xff\xfe HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n",
            ),
            400,
            "not valid UTF-8",
        ),
        Case(
            "HTTP: a multipart form",
            multipart_query_request("multipart/form-data; boundary=x", MULTIPART_FORM),
            200,
            "\"good\"",
        ),
        Case(
            "HTTP: a multipart form without a boundary",
            multipart_query_request("multipart/form-data", MULTIPART_FORM),
            400,
            "no multipart boundary",
        ),
        Case(
            "HTTP: a truncated multipart form",
            multipart_query_request(
                "multipart/form-data; boundary=x",
                &MULTIPART_FORM[..MULTIPART_FORM.len() - 8],
            ),
            400,
            "error parsing multipart form",
        ),
        Case(
            "HTTP: a multipart form over 4 MiB",
            multipart_query_request("multipart/form-data; boundary=x", &"x".repeat(5 << 20)),
            413,
            "limit of 4194304 bytes",
        ),
        Case(
            "HTTP: a cross-site request for a change",
            Request::WithHeader(
                "Origin",
                "http://evil.example".into(),
                "POST /api/v1/admin/tsdb/delete_series?match[]=good".into(),
            ),
            403,
            "from another site (http://evil.example)",
        ),
        Case("HTTP: an unknown path", http_get_request("/api/v1/nothing"), 404, "404 page not found"),
        Case(
            "HTTP: a path with dots",
            http_get_request("/api/v1/../../etc/passwd"),
            404,
            "404 page not found",
        ),
        Case("HTTP: //evil as path", http_get_request("//evil.example/graph"), 307, ""),
        Case(
            "HTTP: an unsupported method",
            Request::Method("BREW", "/api/v1/query?query=1".into()),
            405,
            "this path accepts only GET, HEAD, POST",
        ),
        Case(
            "HTTP: deleting by GET",
            http_get_request("/api/v1/admin/tsdb/delete_series?match[]=good"),
            405,
            "this path accepts only POST, PUT",
        ),
        Case(
            "HTTP: reloading by GET",
            http_get_request("/-/reload"),
            405,
            "Only POST or PUT requests allowed",
        ),
        Case(
            "HTTP: deleting without a selector",
            Request::Method("POST", "/api/v1/admin/tsdb/delete_series".into()),
            400,
            "no match[] parameter provided",
        ),
        Case(
            "HTTP: deleting everything by an empty selector",
            Request::Form("/api/v1/admin/tsdb/delete_series", "match[]={}".into()),
            400,
            "must contain at least one non-empty matcher",
        ),
        Case("HTTP: tenant ..", tenant(".."), 400, "invalid X-Scope-OrgID"),
        Case("HTTP: tenant with a slash", tenant("../../anonymous"), 400, "may contain only letters"),
        Case("HTTP: an empty tenant", tenant(""), 400, "must have 1 to 150 bytes"),
        Case("HTTP: a tenant of 200 bytes", tenant(&"x".repeat(200)), 400, "must have 1 to 150 bytes"),
        Case(
            "HTTP: garbage instead of a request",
            Request::Malformed(b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03\r\n\r\n".to_vec()),
            0,
            "",
        ),
    ]
}

/// Encodes a write request for one series, without sorting or validating its labels.
fn encode_write_request(pairs: &[(&[u8], &[u8])], samples: &[(i64, f64)]) -> Vec<u8> {
    let mut series = ProtoWriter::default();
    for (name, value) in pairs {
        series.put_bytes(
            1,
            &ProtoWriter::default()
                .put_bytes(1, name)
                .put_bytes(2, value)
                .0,
        );
    }
    for (timestamp, value) in samples {
        series.put_bytes(
            2,
            &ProtoWriter::default()
                .put_double(1, *value)
                .put_varint(2, *timestamp as u64)
                .0,
        );
    }
    let mut out = ProtoWriter::default();
    out.put_bytes(1, &series.0);
    out.0
}

fn remote_write_and_read_cases(now: i64) -> Vec<Case> {
    let write = |body: Vec<u8>| Request::Post("/api/v1/write", body);
    let write_series = |pairs: &[(&[u8], &[u8])], samples: &[(i64, f64)]| {
        write(compress_snappy(&encode_write_request(pairs, samples)))
    };
    let name: (&[u8], &[u8]) = (b"__name__", b"bad");
    let samples = [(now, 1.0)];

    // A snappy block that declares a length of 2^32 - 1 bytes but has no such content.
    let bomb = vec![0xff, 0xff, 0xff, 0xff, 0x0f, 0];
    let empty_series = [0x0a, 0x00].repeat(1_000_000);
    let long_value = "v".repeat(1 << 20);
    let names: Vec<String> = (0..100_000).map(|n| format!("l{n:06}")).collect();
    let many_labels: Vec<(&[u8], &[u8])> = std::iter::once(name)
        .chain(names.iter().map(|n| (n.as_bytes(), b"v".as_slice())))
        .collect();
    let queries: Vec<u8> = [0x0a, 0x00].repeat(500_000);

    vec![
        Case(
            "write: snappy that declares 4 GiB",
            write(bomb.clone()),
            413,
            "limit of 33554432 bytes",
        ),
        Case("write: not snappy", write(vec![0xff; 1_000]), 400, "snappy"),
        Case(
            "write: snappy frames instead of a block",
            write(b"\xff\x06\x00\x00sNaPpY\x01\x00\x00\x00".to_vec()),
            400,
            "frame format",
        ),
        Case(
            "write: a body over 32 MiB",
            write(vec![0; 33 << 20]),
            413,
            "limit of 33554432 bytes",
        ),
        Case(
            "write: a million empty series",
            write(compress_snappy(&empty_series)),
            204,
            "",
        ),
        Case(
            "write: no metric name",
            write_series(&[(b"a", b"b")], &samples),
            400,
            "invalid_labels",
        ),
        Case(
            "write: an empty label name",
            write_series(&[name, (b"", b"b")], &samples),
            400,
            "invalid_labels",
        ),
        Case(
            "write: a label twice",
            write_series(&[name, (b"a", b"b"), (b"a", b"c")], &samples),
            400,
            "invalid_labels",
        ),
        Case(
            "write: invalid UTF-8",
            write_series(&[name, (b"a", b"\xff")], &samples),
            400,
            "invalid_labels",
        ),
        Case(
            "write: a label value of 1 MiB",
            write_series(&[name, (b"a", long_value.as_bytes())], &samples),
            400,
            "label_limit",
        ),
        Case(
            "write: 100,000 labels",
            write_series(&many_labels, &samples),
            400,
            "label_limit",
        ),
        Case(
            "write: the minimum timestamp",
            write_series(&[name], &[(i64::MIN, 1.0)]),
            400,
            "too_old",
        ),
        Case(
            "write: the maximum timestamp",
            write_series(&[name], &[(i64::MAX, 1.0)]),
            400,
            "too_far_in_future",
        ),
        Case(
            "write: a different value for an existing timestamp",
            write_series(&[(b"__name__", b"good")], &[(now, 7.0)]),
            400,
            "duplicate_timestamp",
        ),
        Case(
            "write: JSON",
            Request::WithHeader(
                "Content-Type",
                "application/json".into(),
                "POST /api/v1/write".into(),
            ),
            415,
            "application/x-protobuf",
        ),
        Case(
            "write: a media type with half a parameter",
            Request::WithHeader(
                "Content-Type",
                "application/x-protobuf;proto".into(),
                "POST /api/v1/write".into(),
            ),
            415,
            "key-values",
        ),
        Case(
            "write: gzip",
            Request::WithHeader(
                "Content-Encoding",
                "gzip".into(),
                "POST /api/v1/write".into(),
            ),
            415,
            "only snappy is acceptable",
        ),
        Case(
            "read: snappy that declares 4 GiB",
            Request::Post("/api/v1/read", bomb),
            413,
            "limit of 4194304 bytes",
        ),
        Case(
            "read: half a million queries",
            Request::Post("/api/v1/read", compress_snappy(&queries)),
            400,
            "over the limit of 100",
        ),
        Case(
            "read: a bad regular expression",
            Request::Post("/api/v1/read", encode_read_request(0, now, "a", "(", true)),
            400,
            "matcher of label",
        ),
        Case(
            "read: not protobuf",
            Request::Post("/api/v1/read", compress_snappy(&[0xff; 40])),
            400,
            "protobuf",
        ),
    ]
}

/// Encodes a remote write 2.0 request with these symbols and one series.
fn encode_request_v2(symbols: &[&str], series: &ProtoWriter) -> Vec<u8> {
    let mut request = ProtoWriter::default();
    for symbol in symbols {
        request.put_bytes(4, symbol.as_bytes());
    }
    request.put_bytes(5, &series.0);
    request.0
}

fn remote_write_v2_cases(now: i64) -> Vec<Case> {
    let send = |body: &[u8]| {
        let headers = vec![
            ("Content-Type", V2_CONTENT_TYPE),
            ("Content-Encoding", "snappy"),
        ];
        Request::PostWithHeaders("/api/v1/write", headers, compress_snappy(body))
    };
    let sample = ProtoWriter::default()
        .put_double(1, 1.0)
        .put_varint(2, now as u64)
        .clone();
    let series_with_refs = |refs: &[u64]| {
        let mut series = ProtoWriter::default();
        series
            .put_packed_varints(1, refs.iter().copied())
            .put_bytes(2, &sample.0);
        series
    };

    let symbols = ["", "__name__", "bad"];
    let send_series = |series: &ProtoWriter| {
        // Append a symbol that is not valid UTF-8.
        let mut request = ProtoWriter(encode_request_v2(&symbols, series));
        send(&request.put_bytes(4, b"\xff").0)
    };

    let invalid_histogram_case = |name, change: fn(&mut Histogram)| {
        let mut histogram = Histogram {
            integer: true,
            count: 2.0,
            positive_spans: vec![Span {
                offset: 0,
                length: 2,
            }],
            positive_buckets: vec![1.0, 1.0],
            ..Histogram::default()
        };
        change(&mut histogram);
        let series = Series::from_labels(&[("__name__", "bad")]).with_histogram(now, histogram);
        Case(
            name,
            send(&encode_remote_write_v2(&[series])),
            400,
            "invalid_histogram",
        )
    };

    let metadata = series_with_refs(&[1, 2])
        .put_bytes(
            5,
            &ProtoWriter::default().put_varint(1, 1).put_varint(4, 9).0,
        )
        .clone();
    let mut empty_symbols = ProtoWriter::default();
    for _ in 0..1_000_000 {
        empty_symbols.put_bytes(4, b"");
    }
    empty_symbols.put_bytes(5, &series_with_refs(&[1, 2]).0);

    let long_value = "v".repeat(60_000);
    let mut fan_out = ProtoWriter(encode_request_v2(
        &["", "__name__", &long_value],
        &series_with_refs(&[1, 2]),
    ));
    for _ in 0..9_000 {
        fan_out.put_bytes(5, &series_with_refs(&[1, 2]).0);
    }

    let mut histogram = ProtoWriter::default();
    histogram
        .put_varint(1, 5)
        .put_varint(15, now as u64)
        .put_packed_varints(12, vec![0; 20_000_000]);
    let mut buckets = series_with_refs(&[1, 2]);
    buckets.put_bytes(3, &histogram.0);

    vec![
        Case(
            "write 2.0: a reference beyond the symbols",
            send_series(&series_with_refs(&[1, 9])),
            400,
            "beyond the symbols",
        ),
        Case(
            "write 2.0: an odd number of references",
            send_series(&series_with_refs(&[1])),
            400,
            "odd number of label references",
        ),
        Case(
            "write 2.0: a unit beyond the symbols",
            send_series(&metadata),
            400,
            "metadata reference beyond",
        ),
        Case(
            "write 2.0: a non-empty first symbol",
            send(&encode_request_v2(&["x"], &series_with_refs(&[0, 0]))),
            400,
            "first symbol",
        ),
        Case(
            "write 2.0: a series without samples",
            send_series(ProtoWriter::default().put_packed_varints(1, [1, 2])),
            400,
            "at least one sample",
        ),
        Case(
            "write 2.0: no metric name",
            send(&encode_request_v2(
                &["", "a", "b"],
                &series_with_refs(&[1, 2]),
            )),
            400,
            "no metric name",
        ),
        Case(
            "write 2.0: ten million references",
            send_series(&series_with_refs(&vec![1; 10_000_000])),
            413,
            "limit of 262144",
        ),
        Case(
            "write 2.0: a million symbols with two used",
            send(&empty_symbols.0),
            400,
            "no metric name",
        ),
        Case(
            "write 2.0: symbols that become 540 MB of labels",
            send(&fan_out.0),
            413,
            "8 times --web.max-write-request-size",
        ),
        Case(
            "write 2.0: a histogram of 20 million buckets",
            send_series(&buckets),
            413,
            "limit of 65536",
        ),
        Case(
            "write 2.0: a symbol that is not UTF-8",
            send_series(&series_with_refs(&[1, 3])),
            400,
            "label that is not UTF-8",
        ),
        invalid_histogram_case("write 2.0: a span of 2^31 buckets", |h| {
            h.positive_spans[0].length = 1 << 31
        }),
        invalid_histogram_case("write 2.0: spans that overlap", |h| {
            h.positive_spans = vec![
                Span {
                    offset: 0,
                    length: 1,
                },
                Span {
                    offset: -1,
                    length: 1,
                },
            ];
        }),
        invalid_histogram_case("write 2.0: a negative count", |h| {
            h.positive_buckets = vec![1.0, -1.0]
        }),
        invalid_histogram_case(
            "write 2.0: a count that differs from the sum of the buckets",
            |h| h.count = 9.0,
        ),
        invalid_histogram_case("write 2.0: an unknown schema", |h| h.schema = -10),
        Case(
            "write 2.0: an unknown message",
            Request::PostWithHeaders(
                "/api/v1/write",
                vec![(
                    "Content-Type",
                    "application/x-protobuf;proto=io.prometheus.write.v3.Request",
                )],
                Vec::new(),
            ),
            415,
            "io.prometheus.write.v3.Request",
        ),
    ]
}

/// Returns an OTLP request in JSON with one metric.
fn otlp_json_request(metric: &str) -> Vec<u8> {
    format!(
        r#"{{"resourceMetrics":[{{"scopeMetrics":[{{"metrics":[{{"name":"bad",{metric}}}]}}]}}]}}"#
    )
    .into_bytes()
}

fn bad_otlp_cases(now: i64) -> Vec<Case> {
    const PATH: &str = "/api/v1/otlp/v1/metrics";
    let json = |body: Vec<u8>| {
        Request::PostWithHeaders(PATH, vec![("Content-Type", "application/json")], body)
    };
    let compressed = |encoding, body| {
        Request::PostWithHeaders(
            PATH,
            vec![
                ("Content-Type", "application/json"),
                ("Content-Encoding", encoding),
            ],
            body,
        )
    };
    let time_field = format!("\"timeUnixNano\":\"{}\"", now as i128 * 1_000_000);

    let nested = format!(
        r#"{{"resourceMetrics":[{{"resource":{{"attributes":[{{"key":"a","value":{}{{}}{}}}]}}}}]}}"#,
        r#"{"arrayValue":{"values":["#.repeat(10_000),
        "]}}".repeat(10_000)
    );

    let mut deep = Vec::new();
    for _ in 0..5_000 {
        // Wrap the value in one more level of the OTLP message `array_value { values { … } }`.
        deep = ProtoWriter::default()
            .put_bytes(5, &ProtoWriter::default().put_bytes(1, &deep).0)
            .0
            .clone();
    }
    let attribute = ProtoWriter::default()
        .put_bytes(1, b"a")
        .put_bytes(2, &deep)
        .clone();
    let resource = ProtoWriter::default()
        .put_bytes(1, &ProtoWriter::default().put_bytes(1, &attribute.0).0)
        .clone();
    let deep = ProtoWriter::default().put_bytes(1, &resource.0).clone();

    let attributes: Vec<String> = (0..5_000)
        .map(|n| format!(r#"{{"key":"k{n}","value":{{"stringValue":"v"}}}}"#))
        .collect();
    let many_attributes = otlp_json_request(&format!(
        r#""gauge":{{"dataPoints":[{{{time_field},"asDouble":1,"attributes":[{}]}}]}}"#,
        attributes.join(",")
    ));

    let bomb = {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::best());
        // Ignore the result: the gzip encoder writes to memory, which cannot fail.
        let _ = encoder.write_all(&vec![b' '; 40 << 20]);
        encoder.finish().unwrap_or_default()
    };
    let points = vec![format!("{{{time_field}}}"); 100_001].join(",");

    let mut cases = vec![
        Case(
            "OTLP: not protobuf",
            Request::PostWithHeaders(
                PATH,
                vec![("Content-Type", "application/x-protobuf")],
                vec![0xff; 40],
            ),
            400,
            "protobuf",
        ),
        Case(
            "OTLP: truncated JSON",
            json(br#"{"resourceMetrics":["#.to_vec()),
            400,
            "json",
        ),
        Case(
            "OTLP: text",
            Request::PostWithHeaders(
                PATH,
                vec![("Content-Type", "text/plain")],
                b"a 1\n".to_vec(),
            ),
            415,
            "unsupported content type",
        ),
        Case(
            "OTLP: zstd",
            compressed("zstd", vec![0; 40]),
            415,
            "unsupported compression: zstd",
        ),
        Case(
            "OTLP: not gzip",
            compressed("gzip", vec![0xff; 40]),
            400,
            "gzip",
        ),
        Case(
            "OTLP: gzip that becomes 40 MiB",
            compressed("gzip", bomb),
            413,
            "limit of 33554432",
        ),
        Case(
            "OTLP: a body over 32 MiB",
            json(vec![b' '; 33 << 20]),
            413,
            "33554432",
        ),
        Case(
            "OTLP: an attribute in 10,000 lists, in JSON",
            json(nested.into_bytes()),
            400,
            "recursion limit exceeded",
        ),
        Case(
            "OTLP: an attribute in 5,000 lists",
            Request::PostWithHeaders(
                PATH,
                vec![("Content-Type", "application/x-protobuf")],
                deep.0,
            ),
            400,
            "more than 64 levels",
        ),
        Case(
            "OTLP: 5,000 attributes",
            json(many_attributes),
            413,
            "limit of 4096",
        ),
        Case(
            "OTLP: 100,001 points without a value",
            json(otlp_json_request(&format!(
                r#""gauge":{{"dataPoints":[{points}]}}"#
            ))),
            200,
            "\"rejectedDataPoints\":\"100001\"",
        ),
    ];

    let rejected_points = [
        (
            "OTLP: a delta that is not a number",
            r#""sum":{"aggregationTemporality":1,"isMonotonic":true,"dataPoints":[{AT,"asDouble":"NaN"}]}"#,
        ),
        (
            "OTLP: an unknown temporality",
            r#""sum":{"aggregationTemporality":9,"dataPoints":[{AT,"asDouble":1}]}"#,
        ),
        (
            "OTLP: an exponential scale of -2^31",
            r#""exponentialHistogram":{"aggregationTemporality":2,"dataPoints":[{AT,"count":"1","sum":1,"scale":-2147483648,"positive":{"bucketCounts":["1"]}}]}"#,
        ),
        (
            "OTLP: a point without a timestamp",
            r#""gauge":{"dataPoints":[{"asDouble":1}]}"#,
        ),
    ];
    for (name, metric) in rejected_points {
        let body = otlp_json_request(&metric.replace("AT", &time_field));
        cases.push(Case(name, json(body), 200, "\"rejectedDataPoints\":\"1\""));
    }
    cases
}

fn all_bad_input_cases(now: i64) -> Vec<Case> {
    bad_promql_cases()
        .into_iter()
        .chain(bad_http_cases())
        .chain(remote_write_and_read_cases(now))
        .chain(remote_write_v2_cases(now))
        .chain(bad_otlp_cases(now))
        .collect()
}

/// Sends `request` and returns the status and the response text. For [`Request::Malformed`] the
/// status is 0, whether the server closed the connection or responded with a 4xx status such as 400
/// or 431.
fn send_bad_input_request(node: &Node, request: &Request) -> Result<(u16, String)> {
    let form = [("Content-Type", "application/x-www-form-urlencoded")];
    let (status, body) = match request {
        Request::Get(path) => node.client().fetch_status_and_body("GET", path, &[], &[])?,
        Request::WithHeader(name, value, path) => {
            let (method, path) = path.split_once(' ').unwrap_or(("GET", path));
            node.client()
                .fetch_status_and_body(method, path, &[(name, value)], &[])?
        }
        Request::Post(path, body) => {
            node.client()
                .fetch_status_and_body("POST", path, &[], body)?
        }
        Request::PostWithHeaders(path, headers, body) => node
            .client()
            .fetch_status_and_body("POST", path, headers, body)?,
        Request::Form(path, form_body) => {
            node.client()
                .fetch_status_and_body("POST", path, &form, form_body.as_bytes())?
        }
        Request::Method(method, path) => {
            node.client()
                .fetch_status_and_body(method, path, &[], &[])?
        }
        Request::Bytes(bytes) => {
            let mut stream = TcpStream::connect(&node.address)?;
            stream.set_read_timeout(Some(Duration::from_secs(30)))?;
            stream.write_all(bytes)?;

            let mut response = Vec::new();
            stream.read_to_end(&mut response)?;
            let text = String::from_utf8_lossy(&response).into_owned();
            let code = text.split(' ').nth(1).context("a status line")?.parse()?;
            return Ok((code, text));
        }
        Request::Malformed(bytes) => {
            let mut stream = TcpStream::connect(&node.address)?;
            stream.set_read_timeout(Some(Duration::from_secs(30)))?;
            // The server may close the connection before all bytes are sent.
            let _ = stream.write_all(bytes);
            let _ = stream.shutdown(std::net::Shutdown::Write);

            let mut response = Vec::new();
            let _ = stream.read_to_end(&mut response);
            let head = String::from_utf8_lossy(&response).into_owned();
            ensure!(
                head.is_empty() || head.starts_with("HTTP/1.1 4"),
                "unexpected response to a malformed request: {head}"
            );
            return Ok((0, String::new()));
        }
    };
    Ok((status, String::from_utf8_lossy(&body).into_owned()))
}

#[test]
fn bad_requests_get_the_expected_error_within_the_memory_limit() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let flags = [
        "--tenancy.enabled",
        "--web.enable-admin-api",
        "--web.enable-lifecycle",
    ];
    let node = Node::start(&dir.path().join("data"), &flags)?;

    let now = SystemClock::new().now_ms();
    let good = WriteRequest::default()
        .with_series(&[("__name__", "good")], &[(now, 1.0)], None)
        .with_series(&[("__name__", "other")], &[(now, 1.0)], None)
        .compressed_body();
    ensure!(
        node.client()
            .fetch_status_and_body("POST", "/api/v1/write", &[], &good)?
            .0
            == 204
    );
    let count_series = |node: &Node| {
        node.query_value(
            "count({__name__=~\".+\"}) + 0 * sum(good)",
            Some(now as f64 / 1e3),
        )
    };
    ensure!(count_series(&node)? == Some(2.0));

    let mut failures = Vec::new();
    for Case(name, request, expected_status, expected) in all_bad_input_cases(now) {
        node.reset_peak_memory()?;
        let before = node.memory_kb("VmRSS")?;
        let (status, text) =
            send_bad_input_request(&node, &request).with_context(|| name.to_owned())?;
        let growth_kb = node.memory_kb("VmHWM")?.saturating_sub(before);

        // Unescape the quotes of a JSON response, so that the expected text can match.
        let text = text.replace("\\\"", "\"");
        let excerpt: String = text.chars().take(300).collect();
        if status != expected_status || !text.contains(expected) {
            failures.push(format!("{name}: {status} {excerpt}"));
        }
        if expected_status >= 400 && text.len() > 2_000 {
            failures.push(format!("{name}: a response of {} bytes", text.len()));
        }
        if growth_kb > MAX_GROWTH_KB {
            failures.push(format!("{name}: {growth_kb} kB more memory"));
        }
        if count_series(&node)? != Some(2.0) {
            failures.push(format!("{name}: something was stored or lost"));
        }
    }

    let (_, metrics) = node.http_get("/metrics")?;
    for panics in ["isobar_http_panics_total 0", "isobar_query_panics_total 0"] {
        ensure!(metrics.contains(panics), "no {panics} in the metrics");
    }
    ensure!(
        failures.is_empty(),
        "{} cases failed:\n{}",
        failures.len(),
        failures.join("\n")
    );
    node.stop()?;
    Ok(())
}

#[test]
fn docs_list_every_bad_request_case() -> Result<()> {
    let line = |Case(name, _, code, expected): &Case| {
        let code = if *code == 0 {
            "closed".to_owned()
        } else {
            code.to_string()
        };
        let expected = if expected.is_empty() {
            String::new()
        } else {
            format!("`{expected}`")
        };
        format!("| {name} | {code} | {expected} |")
    };
    tests::check_docs_page_contains(
        "internals/bad-input.md",
        all_bad_input_cases(0).iter().map(line),
    )
}
