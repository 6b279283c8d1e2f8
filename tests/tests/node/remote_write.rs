//! Remote write 1.0 and 2.0 against a running node. Every kind of sample can be read back, also
//! after a kill. For bad requests, the tests check the response, the samples stored, the memory
//! used, and that the next valid request succeeds.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context as _, Result, ensure};
use model::histogram::{CUSTOM_BUCKETS_SCHEMA, ResetHint, Span};
use model::{Histogram, MetricKind};
use serde_json::json;
use testkit::has_test_prerequisites;
use testkit::http::Client;
use testkit::mock_http::{BackgroundServer, TestResponse, http_200_response};
use testkit::node::{Node, NodeBuilder};
use tests::cluster::{Cluster, Options};
use tests::peer::debian_prometheus_server_path;
use tests::remote_write::{
    ProtoWriter, Series, Version, WriteResponse, encode_remote_write_v1, encode_remote_write_v2,
    send_write_request,
};

/// The maximum growth of resident memory that the bad requests may leave behind.
const MAX_GROWTH_KIB: u64 = 64 << 10;

fn start_node() -> Result<(tempfile::TempDir, Node)> {
    let dir = tempfile::tempdir()?;
    let node = Node::start(&dir.path().join("data"), &[])?;
    Ok((dir, node))
}

/// Returns the node's current time in milliseconds.
fn node_time_ms(node: &Node) -> Result<i64> {
    Ok(
        (node.get_api_data("/api/v1/query?query=time()")?["result"][0]
            .as_f64()
            .context("a time")?
            * 1000.0) as i64,
    )
}

fn example_exponential_histogram() -> Histogram {
    Histogram {
        integer: true,
        schema: 1,
        zero_threshold: 0.001,
        zero_count: 2.0,
        count: 12.0,
        sum: 18.5,
        positive_spans: vec![
            Span {
                offset: 0,
                length: 2,
            },
            Span {
                offset: 1,
                length: 1,
            },
        ],
        positive_buckets: vec![1.0, 2.0, 3.0],
        negative_spans: vec![Span {
            offset: -1,
            length: 1,
        }],
        negative_buckets: vec![4.0],
        ..Histogram::default()
    }
}

fn example_custom_bucket_histogram() -> Histogram {
    Histogram {
        integer: true,
        schema: CUSTOM_BUCKETS_SCHEMA,
        count: 6.0,
        sum: 7.0,
        positive_spans: vec![Span {
            offset: 0,
            length: 3,
        }],
        positive_buckets: vec![1.0, 2.0, 3.0],
        custom_values: Some([0.5, 2.0].into()),
        ..Histogram::default()
    }
}

fn example_gauge_histogram() -> Histogram {
    Histogram {
        integer: false,
        reset_hint: ResetHint::Gauge,
        count: 7.25,
        sum: -1.5,
        positive_spans: vec![Span {
            offset: 3,
            length: 1,
        }],
        positive_buckets: vec![7.25],
        ..Histogram::default()
    }
}

/// Returns a copy of the histogram `h` with five more observations.
fn histogram_with_five_more_observations(h: &Histogram) -> Histogram {
    let mut next = h.clone();
    next.positive_buckets[1] += 5.0;
    next.count += 5.0;
    next.sum += 5.0;
    next
}

fn example_series_of_every_sample_type(base: i64) -> Vec<Series> {
    let mut floats = Series::from_labels(&[
        ("__name__", "requests_total"),
        ("job", "kinds"),
        ("instance", "a"),
    ])
    .with_exemplar(base - 30_000, 0.25, &[("trace_id", "one")])
    .with_exemplar(base, 0.5, &[("trace_id", "two")]);
    floats.samples = vec![
        (base - 30_000, 1.0, base - 90_000),
        (base, 3.0, base - 90_000),
    ];
    floats.metadata = Some((MetricKind::Counter, "Requests.".into(), String::new()));

    let two_histograms = |name: &str, h: Histogram| {
        Series::from_labels(&[("__name__", name), ("job", "kinds"), ("instance", "a")])
            .with_histogram(base - 30_000, h.clone())
            .with_histogram(base, histogram_with_five_more_observations(&h))
    };

    let mut all_series = vec![
        floats,
        two_histograms("exponential", example_exponential_histogram()),
        two_histograms("custom", example_custom_bucket_histogram()),
    ];
    all_series.push(
        Series::from_labels(&[
            ("__name__", "gauge_histogram"),
            ("job", "kinds"),
            ("instance", "a"),
        ])
        .with_histogram(base, example_gauge_histogram()),
    );
    all_series.push(
        Series::from_labels(&[("__name__", "ended"), ("job", "kinds"), ("instance", "a")])
            .with_histogram(base - 30_000, example_exponential_histogram())
            .with_histogram(base, Histogram::stale_marker()),
    );
    all_series
}

/// Checks with queries that all data of [`example_series_of_every_sample_type`] is stored.
fn check_every_sample_kind_is_stored(node: &Node, base: i64) -> Result<()> {
    let eval_time = Some(base as f64 / 1000.0);
    for (expression, expected) in [
        ("requests_total", Some(3.0)),
        ("histogram_count(exponential)", Some(17.0)),
        ("histogram_sum(exponential)", Some(23.5)),
        ("histogram_count(exponential offset 30s)", Some(12.0)),
        (
            "histogram_count(increase(exponential[31s])) > 4.9 < 5.6",
            Some(5.0),
        ),
        (
            "histogram_fraction(-Inf, 0.001, exponential) * 17",
            Some(6.0),
        ),
        ("histogram_count(custom)", Some(11.0)),
        ("histogram_quantile(1, custom)", Some(2.0)),
        ("histogram_sum(gauge_histogram)", Some(-1.5)),
        ("histogram_count(ended)", None),
        ("histogram_count(ended offset 30s)", Some(12.0)),
        ("count({job=\"kinds\"})", Some(4.0)),
    ] {
        let found = node.query_value(expression, eval_time)?;
        let is_close = |(a, b): (f64, f64)| (a - b).abs() < 0.6;
        ensure!(
            found.is_some() == expected.is_some(),
            "{expression}: {found:?} instead of {expected:?}"
        );
        ensure!(
            found.zip(expected).is_none_or(is_close),
            "{expression}: {found:?} instead of {expected:?}"
        );
    }

    let result = node.instant_query("exponential", eval_time)?;
    let buckets = result[0]["histogram"][1]["buckets"]
        .as_array()
        .context("buckets")?;
    let counts: Vec<&str> = buckets.iter().filter_map(|b| b[3].as_str()).collect();
    ensure!(counts == ["4", "2", "1", "7", "3"], "{buckets:?}");
    Ok(())
}

#[test]
fn every_kind_of_sample_survives_a_kill() -> Result<()> {
    for version in [Version::V1, Version::V2] {
        let (dir, node) = start_node()?;
        let base = node_time_ms(&node)?;
        let series = example_series_of_every_sample_type(base);
        let body = if version == Version::V2 {
            encode_remote_write_v2(&series)
        } else {
            encode_remote_write_v1(&series)
        };

        for _ in 0..2 {
            // Send the request twice. The second time it has only duplicate samples, and must
            // succeed too.
            let response = send_write_request(&mut node.client(), version, None, &body)?;
            ensure!(response.status == 204, "{response:?}");
            let written = (version == Version::V2).then_some([2, 7, 2]);
            ensure!(response.written == written, "{response:?}");
            check_every_sample_kind_is_stored(&node, base)?;
        }

        node.kill()?;
        let node = Node::start(&dir.path().join("data"), &[])?;
        check_every_sample_kind_is_stored(&node, base)?;
        if version == Version::V2 {
            let metadata = node.get_api_data("/api/v1/metadata?metric=requests_total")?;
            ensure!(
                metadata["requests_total"][0]["help"] == "Requests.",
                "{metadata}"
            );
        }

        // A different value at the same timestamp is rejected, and the rest of the request is
        // stored.
        let mut conflicting = example_series_of_every_sample_type(base)[1].clone();
        conflicting.histograms[0].1 = example_gauge_histogram().into();
        conflicting.histograms.push((
            base + 1_000,
            histogram_with_five_more_observations(&histogram_with_five_more_observations(
                &example_exponential_histogram(),
            ))
            .into(),
            0,
        ));
        let body = if version == Version::V2 {
            encode_remote_write_v2(&[conflicting])
        } else {
            encode_remote_write_v1(&[conflicting])
        };
        let response = send_write_request(&mut node.client(), version, None, &body)?;
        ensure!(
            response.status == 400 && response.text.contains("1 duplicate_timestamp"),
            "{response:?}"
        );
        ensure!(
            response.written.is_none_or(|written| written == [0, 2, 0]),
            "{response:?}"
        );
        ensure!(
            node.query_value(
                "histogram_count(exponential)",
                Some(base as f64 / 1e3 + 1.0)
            )? == Some(22.0)
        );
        check_every_sample_kind_is_stored(&node, base)?;

        let (status, log) = node.stop()?;
        ensure!(status.success(), "{}", log.join("\n"));
    }
    Ok(())
}

/// A bad request and its expected effects.
struct Case {
    name: &'static str,
    version: Version,
    body: Vec<u8>,
    status: u16,
    /// A substring that the response body must contain.
    expected_text: &'static str,
    /// The written counts expected in the headers of a 2.0 response.
    written: [u64; 3],
    /// The series that must be stored after the request, as metric name and sample count, among
    /// those whose `case` label names this test case.
    stored: &'static [(&'static str, f64)],
}

fn series_with_test_case_label(case: &str, name: &str) -> Series {
    Series::from_labels(&[("__name__", name), ("case", case)])
}

fn modified_exponential_histogram(change: impl FnOnce(&mut Histogram)) -> Histogram {
    let mut h = example_exponential_histogram();
    change(&mut h);
    h
}

/// Encodes a remote write 2.0 request with the symbol table `symbols` and one series, which has the
/// label references `refs` and one sample at `timestamp`.
fn encode_unvalidated_v2_request(symbols: &[&str], refs: &[u64], timestamp: i64) -> Vec<u8> {
    let mut request = ProtoWriter::default();
    for symbol in symbols {
        request.put_bytes(4, symbol.as_bytes());
    }

    let mut series = ProtoWriter::default();
    let mut sample = ProtoWriter::default();
    sample.put_double(1, 1.0).put_varint(2, timestamp as u64);
    series
        .put_packed_varints(1, refs.iter().copied())
        .put_bytes(2, &sample.0);
    request.put_bytes(5, &series.0);
    request.0
}

/// Encodes a remote write 1.0 request with one sample in a series with exactly the labels `pairs`,
/// without validating them.
fn encode_unvalidated_v1_request(pairs: &[(&[u8], &[u8])], timestamp: i64) -> Vec<u8> {
    let mut series = ProtoWriter::default();
    for (name, value) in pairs {
        let mut label = ProtoWriter::default();
        label.put_bytes(1, name).put_bytes(2, value);
        series.put_bytes(1, &label.0);
    }

    let mut sample = ProtoWriter::default();
    sample.put_double(1, 1.0).put_varint(2, timestamp as u64);
    series.put_bytes(2, &sample.0);
    let mut request = ProtoWriter::default();
    request.put_bytes(1, &series.0);
    request.0
}

#[allow(clippy::too_many_lines, reason = "a table")]
fn invalid_remote_write_request_cases(now: i64) -> Vec<Case> {
    let case = |name, version, body, status, text| Case {
        name,
        version,
        body,
        status,
        expected_text: text,
        written: [0; 3],
        stored: &[],
    };
    let v1 = Version::V1;
    let v2 = Version::V2;
    let name: &[u8] = b"__name__";
    let histograms = |label: &'static str, bad: Histogram| {
        let series = [
            series_with_test_case_label(label, "good").with_float(now, 1.0),
            series_with_test_case_label(label, "bad").with_histogram(now, bad),
        ];
        (
            encode_remote_write_v2(&series),
            encode_remote_write_v1(&series),
        )
    };

    let mut cases = Vec::new();
    for (label, bad, text) in [
        (
            "negative offset",
            modified_exponential_histogram(|h| h.positive_spans[1].offset = -1),
            "has a span with a negative offset",
        ),
        (
            "too long spans",
            modified_exponential_histogram(|h| h.positive_spans[0].length = 9),
            "has spans that do not match its buckets",
        ),
        (
            "2^31 buckets",
            modified_exponential_histogram(|h| h.positive_spans[1].length = 1 << 31),
            "has a bucket index out of range",
        ),
        (
            "schema",
            modified_exponential_histogram(|h| h.schema = 60),
            "has an unknown schema",
        ),
        (
            "count",
            modified_exponential_histogram(|h| h.count = 13.0),
            "has a count that differs from the sum of its buckets",
        ),
        (
            "negative bucket",
            modified_exponential_histogram(|h| (h.integer, h.positive_buckets[0]) = (false, -1.0)),
            "has a bucket with a negative count",
        ),
    ] {
        let (v2_body, v1_body) = histograms(label, bad);
        for (version, body) in [(v1, v1_body), (v2, v2_body)] {
            let stored = [("good", 1.0)];
            let written = [1, 0, 0];
            let stored = Box::leak(Box::new(stored));
            cases.push(Case {
                written,
                stored,
                ..case(label, version, body, 400, text)
            });
        }
    }

    let mut fields = ProtoWriter::default();
    fields.put_varint(1, 5).put_varint(15, now as u64);
    for _ in 0..70_000 {
        fields.put_bytes(
            11,
            &ProtoWriter::default()
                .put_signed_varint(1, 1)
                .put_varint(2, 1)
                .0,
        );
    }
    let spans = {
        let mut request = ProtoWriter::default();
        let mut time_series = ProtoWriter::default();
        time_series
            .put_bytes(
                1,
                &ProtoWriter::default()
                    .put_bytes(1, name)
                    .put_bytes(2, b"x")
                    .0,
            )
            .put_bytes(4, &fields.0);
        request.put_bytes(1, &time_series.0);
        request.0
    };
    cases.push(case("70,000 spans", v1, spans, 413, "spans of a histogram"));

    cases.extend([
        case(
            "no protobuf",
            v1,
            b"\xff\xff\xff\xff".to_vec(),
            400,
            "protobuf",
        ),
        case(
            "no protobuf",
            v2,
            b"\xff\xff\xff\xff".to_vec(),
            400,
            "protobuf",
        ),
        case(
            "a field cut short",
            v1,
            vec![0x0a, 0x7f, 1],
            400,
            "protobuf",
        ),
        case("1-byte fields", v1, [0x0a, 0].repeat(15 << 20), 204, ""),
        case(
            "no name",
            v1,
            encode_unvalidated_v1_request(&[(b"case", b"no name")], now),
            400,
            "has no metric name",
        ),
        case(
            "repeated label",
            v1,
            encode_unvalidated_v1_request(&[(name, b"x"), (b"a", b"1"), (b"a", b"2")], now),
            400,
            "appears twice",
        ),
        case(
            "not UTF-8",
            v1,
            encode_unvalidated_v1_request(&[(name, b"x"), (b"a", b"\xff")], now),
            400,
            "UTF-8",
        ),
        case(
            "long value",
            v1,
            encode_unvalidated_v1_request(&[(name, b"x"), (b"a", &[b'v'; 1 << 20])], now),
            400,
            "the limit is",
        ),
        case(
            "timestamp i64::MIN",
            v1,
            encode_unvalidated_v1_request(&[(name, b"x"), (b"case", b"t")], i64::MIN),
            400,
            "too_old",
        ),
        case(
            "timestamp i64::MAX",
            v1,
            encode_unvalidated_v1_request(&[(name, b"x"), (b"case", b"t")], i64::MAX),
            400,
            "too_far",
        ),
        case(
            "ref beyond",
            v2,
            encode_unvalidated_v2_request(&["", "__name__", "x"], &[1, 7], now),
            400,
            "beyond the symbols",
        ),
        case(
            "ref beyond u32",
            v2,
            encode_unvalidated_v2_request(&["", "__name__", "x"], &[1, 1 << 40], now),
            400,
            "beyond the symbols",
        ),
        case(
            "odd refs",
            v2,
            encode_unvalidated_v2_request(&["", "__name__", "x"], &[1, 2, 1], now),
            400,
            "odd number",
        ),
        case(
            "first symbol",
            v2,
            encode_unvalidated_v2_request(&["x", "__name__"], &[1, 0], now),
            400,
            "first symbol",
        ),
        case(
            "no name",
            v2,
            encode_unvalidated_v2_request(&["", "case", "no name"], &[1, 2], now),
            400,
            "has no metric name",
        ),
        case(
            "repeated label",
            v2,
            encode_unvalidated_v2_request(&["", "__name__", "x"], &[1, 2, 1, 2], now),
            400,
            "appears twice",
        ),
    ]);

    let many: Vec<(Vec<u8>, Vec<u8>)> = (0..100_000)
        .map(|i| (format!("l{i}").into_bytes(), b"v".to_vec()))
        .collect();
    let mut pairs: Vec<(&[u8], &[u8])> = many.iter().map(|(n, v)| (&n[..], &v[..])).collect();
    pairs.push((name, b"x"));
    cases.push(case(
        "100,000 labels",
        v1,
        encode_unvalidated_v1_request(&pairs, now),
        400,
        "label_limit",
    ));

    // This request is small, but its symbol references would expand to half a gigabyte of labels.
    let long = "v".repeat(60_000);
    let mut bomb = ProtoWriter::default();
    for symbol in ["", "__name__", long.as_str()] {
        bomb.put_bytes(4, symbol.as_bytes());
    }
    let mut time_series = ProtoWriter::default();
    time_series.put_packed_varints(1, [1, 2]).put_bytes(
        2,
        &ProtoWriter::default()
            .put_double(1, 1.0)
            .put_varint(2, now as u64)
            .0,
    );
    for _ in 0..9_000 {
        bomb.put_bytes(5, &time_series.0);
    }
    cases.push(case(
        "fan-out of symbols",
        v2,
        bomb.0,
        413,
        "after expansion",
    ));

    let mut symbols = ProtoWriter::default();
    symbols.put_bytes(4, b"");
    for i in 0..1_000_000 {
        symbols.put_bytes(4, format!("s{i}").as_bytes());
    }
    symbols
        .0
        .extend(encode_unvalidated_v2_request(&[], &[1, 2], now));
    cases.push(case(
        "10^6 symbols with two used",
        v2,
        symbols.0,
        400,
        "has no metric name",
    ));

    let empty = Series::from_labels(&[("__name__", "empty"), ("case", "empty series")]);
    cases.push(Case {
        written: [1, 0, 0],
        stored: &[("good", 1.0)],
        ..case(
            "empty series",
            v2,
            encode_remote_write_v2(&[
                series_with_test_case_label("empty series", "good").with_float(now, 1.0),
                empty,
            ]),
            400,
            "must contain at least one sample or histogram",
        )
    });

    let twice = series_with_test_case_label("twice", "same")
        .with_float(now, 1.0)
        .with_float(now, 2.0)
        .with_float(now + 1, 3.0);
    cases.push(Case {
        written: [2, 0, 0],
        stored: &[("same", 2.0)],
        ..case(
            "twice",
            v2,
            encode_remote_write_v2(&[twice]),
            400,
            "1 duplicate_timestamp",
        )
    });

    let mixed = series_with_test_case_label("exemplars", "e")
        .with_float(now, 1.0)
        .with_exemplar(now, 1.0, &[("trace_id", "b")])
        .with_exemplar(now - 5, 1.0, &[("trace_id", "a")])
        .with_exemplar(now + 1, 1.0, &[("trace_id", &"x".repeat(200))]);
    cases.push(Case {
        written: [1, 0, 2],
        stored: &[("e", 1.0)],
        ..case(
            "exemplars",
            v2,
            encode_remote_write_v2(&[mixed]),
            400,
            "exemplar_labels",
        )
    });

    cases
}

/// Returns series with unusual but valid values and labels.
fn valid_series_with_edge_case_values_and_labels(now: i64) -> Vec<Series> {
    let values = [
        f64::NAN,
        f64::from_bits(0x7ff8_0000_0000_1234),
        f64::INFINITY,
        f64::NEG_INFINITY,
        -0.0,
        5e-324,
    ];
    let mut all_series: Vec<Series> = values
        .iter()
        .map(|v| {
            series_with_test_case_label(&format!("odd {:x}", v.to_bits()), "odd")
                .with_float(now, *v)
        })
        .collect();
    all_series.push(
        series_with_test_case_label("<script>alert(\"\\n\")</script>\0\n\u{1F600}", "odd")
            .with_float(now, 1.0),
    );
    all_series.push(
        series_with_test_case_label("late", "late")
            .with_float(now, 1.0)
            .with_float(now - 60_000, 2.0)
            .with_float(now - 30_000, 3.0),
    );
    all_series.push(
        series_with_test_case_label("fine", "fine")
            .with_histogram(now, modified_exponential_histogram(|h| h.schema = 10)),
    );
    all_series
}

fn send_valid_remote_write_request(
    client: &mut Client,
    number: usize,
    now: i64,
) -> Result<WriteResponse> {
    let body =
        encode_remote_write_v2(&[series_with_test_case_label("good", "good")
            .with_float(now + number as i64, number as f64)]);
    send_write_request(client, Version::V2, None, &body)
}

#[test]
fn invalid_remote_write_requests_do_not_affect_other_requests() -> Result<()> {
    let (_dir, node) = start_node()?;
    let now = node_time_ms(&node)?;
    let mut client = node.client();
    ensure!(send_valid_remote_write_request(&mut client, 0, now)?.status == 204);
    let before = node.memory_kb("VmRSS")?;

    for (number, case) in (1..).zip(invalid_remote_write_request_cases(now)) {
        let description = format!("{} ({:?})", case.name, case.version);
        let response = send_write_request(&mut client, case.version, None, &case.body)
            .context(description.clone())?;
        ensure!(
            response.status == case.status,
            "{description}: {response:?}"
        );
        ensure!(
            response.text.contains(case.expected_text),
            "{description}: {}",
            response.text
        );
        ensure!(
            response.text.len() < 1_500,
            "{description}: a response of {} bytes",
            response.text.len()
        );
        let written = (case.version == Version::V2).then_some(case.written);
        ensure!(response.written == written, "{description}: {response:?}");

        let selector = format!("sort(count_over_time({{case={:?}}}[1h]))", case.name);
        let found = node.instant_query(&selector, Some(now as f64 / 1e3 + 1.0))?;
        let found: BTreeMap<String, f64> = found
            .as_array()
            .context("a vector")?
            .iter()
            .map(|s| {
                let count = s["value"][1]
                    .as_str()
                    .and_then(|v| v.parse().ok())
                    .context("a count")?;
                Ok((s["metric"].to_string(), count))
            })
            .collect::<Result<_>>()?;
        // A test case is sent in both remote write versions. Both write the same samples, so the
        // expected sample counts are the same after either.
        let counts: Vec<f64> = found.values().copied().collect();
        let expected: Vec<f64> = case.stored.iter().map(|(_, samples)| *samples).collect();
        ensure!(
            counts == expected,
            "{description}: {found:?} instead of {:?}",
            case.stored
        );

        let next = send_valid_remote_write_request(&mut client, number, now)?;
        ensure!(
            next.status == 204 && next.written == Some([1, 0, 0]),
            "after {description}: {next:?}"
        );
    }

    let after = node.memory_kb("VmRSS")?;
    ensure!(
        after < before + MAX_GROWTH_KIB,
        "{before} KiB before, {after} KiB after"
    );

    for version in [Version::V1, Version::V2] {
        let series = valid_series_with_edge_case_values_and_labels(now);
        let body = if version == Version::V2 {
            encode_remote_write_v2(&series)
        } else {
            encode_remote_write_v1(&series)
        };
        let response = send_write_request(&mut client, version, None, &body)?;
        ensure!(response.status == 204, "{response:?}");
    }

    let eval_time = Some(now as f64 / 1e3);
    ensure!(node.query_value("count(odd)", eval_time)? == Some(7.0));
    ensure!(
        node.query_value("1 / odd{case=\"odd 8000000000000000\"}", eval_time)?
            == Some(f64::NEG_INFINITY)
    );
    ensure!(
        node.query_value("sum_over_time(late[2m])", eval_time)? == Some(6.0),
        "out-of-order samples are kept"
    );
    let result = node.instant_query("fine", eval_time)?;
    ensure!(result[0]["histogram"][1]["count"] == "12", "{result}");
    Ok(())
}

/// Starts a target that serves one integer native histogram in the protobuf format, with higher
/// counts on each scrape. Returns its address.
fn start_native_histogram_target() -> Result<String> {
    let next_scrape = AtomicU64::new(1);
    let server = BackgroundServer::start(move |_| {
        let number = next_scrape.fetch_add(1, Ordering::Relaxed);
        Ok(expose_native_histogram(number))
    })?;
    Ok(server.address)
}

fn expose_native_histogram(number: u64) -> TestResponse {
    let mut span = ProtoWriter::default();
    span.put_signed_varint(1, 2).put_varint(2, 2);
    let mut histogram = ProtoWriter::default();
    histogram
        .put_varint(1, 3 * number)
        .put_double(2, 4.5 * number as f64)
        .put_signed_varint(5, 3)
        .put_double(6, 1e-128)
        .put_varint(7, number);
    histogram
        .put_bytes(12, &span.0)
        .put_signed_varint(13, number as i64)
        .put_signed_varint(13, 0);

    let mut metric = ProtoWriter::default();
    metric.put_bytes(7, &histogram.0);
    let mut family = ProtoWriter::default();
    family
        .put_bytes(1, b"native_seconds")
        .put_bytes(2, b"A native one.")
        .put_varint(3, 4)
        .put_bytes(4, &metric.0);
    let mut body = ProtoWriter::default();
    body.put_bytes(0, &family.0);
    // The delimited protobuf format starts with the message length, so drop the field tag that
    // `bytes` wrote before it.
    let body = &body.0[1..];

    let content_type = "application/vnd.google.protobuf; \
        proto=io.prometheus.client.MetricFamily; encoding=delimited";
    http_200_response(content_type, body.to_vec())
}

#[test]
fn native_histograms_sent_by_prometheus_are_stored() -> Result<()> {
    let prometheus = debian_prometheus_server_path();
    if !has_test_prerequisites("peers", prometheus.as_ref().err().cloned()) {
        return Ok(());
    }
    let Ok(prometheus) = prometheus else {
        return Ok(());
    };

    let (dir, mut node) = start_node()?;
    let config = dir.path().join("peer.yml");
    std::fs::write(
        &config,
        format!(
            "global: {{scrape_interval: 1s}}\nscrape_configs:\n  - job_name: native\n    static_configs:\n      - targets: \
             [\"{}\"]\nremote_write:\n  - url: http://{}/api/v1/write\n    send_native_histograms: true\n    \
             send_exemplars: true\n",
            start_native_histogram_target()?,
            node.address
        ),
    )?;

    let _peer = NodeBuilder::for_binary(&prometheus)
        .flag(format!("--config.file={}", config.display()))
        .flag(format!(
            "--storage.tsdb.path={}",
            dir.path().join("peer").display()
        ))
        .flag("--web.listen-address=127.0.0.1:0")
        .flag("--enable-feature=native-histograms,exemplar-storage")
        .spawn()?;

    node.wait_for_some("histograms arrive and grow", |n| {
        n.query_value("histogram_count(native_seconds) > 15", None)
    })?;
    let ratio = "histogram_sum(native_seconds) / histogram_count(native_seconds)";
    ensure!(node.query_value(ratio, None)? == Some(1.5));
    let resets = node.query_value("resets(native_seconds[1m])", None)?;
    ensure!(resets == Some(0.0), "{resets:?}");
    let quantile = node.query_value("histogram_quantile(0.9, rate(native_seconds[10s]))", None)?;
    ensure!(
        quantile.is_some_and(|q| (1.0..1.5).contains(&q)),
        "{quantile:?}"
    );
    Ok(())
}

#[test]
fn remote_write_rejects_unsupported_content_types_and_encodings() -> Result<()> {
    let (_dir, mut node) = start_node()?;
    let now = node_time_ms(&node)?;
    let mut client = node.client();
    let body =
        encode_remote_write_v2(&[series_with_test_case_label("headers", "x").with_float(now, 1.0)]);
    let compressed = snap::raw::Encoder::new().compress_vec(&body)?;
    let v2 = "application/x-protobuf;proto=io.prometheus.write.v2.Request";

    for (content_type, encoding, body, status) in [
        (
            "application/x-protobuf;proto=io.prometheus.write.v9.Request",
            "snappy",
            &compressed,
            415,
        ),
        ("application/json", "snappy", &compressed, 415),
        (v2, "br", &compressed, 415),
        (v2, "snappy", &body, 400),
        (v2, "snappy", &vec![0xff, 0xff, 0xff, 0xff, 0x0f], 413),
        (v2, "snappy", &b"\xff\x06\x00\x00sNaPpY".to_vec(), 400),
        (v2, "snappy", &compressed, 204),
        (v2, "", &compressed, 204),
    ] {
        let headers = [
            ("Content-Type", content_type),
            ("Content-Encoding", encoding),
        ];
        let (found, text) =
            client.fetch_status_and_body("POST", "/api/v1/write", &headers, body)?;
        ensure!(
            found == status,
            "{content_type} {encoding}: {found} {}",
            String::from_utf8_lossy(&text)
        );
    }

    node.wait_for_some("the valid sample is stored", |n| {
        Ok(n.query_value("x", Some(now as f64 / 1e3))?
            .filter(|v| *v == 1.0))
    })?;
    Ok(())
}

/// Sends `series`, retrying on 503 as senders do.
fn send_remote_write_retrying_on_503(
    node: &Node,
    version: Version,
    series: &[Series],
) -> Result<WriteResponse> {
    let body = if version == Version::V2 {
        encode_remote_write_v2(series)
    } else {
        encode_remote_write_v1(series)
    };
    for _ in 0..20 {
        let response = send_write_request(&mut node.client(), version, None, &body)?;
        if response.status != 503 {
            return Ok(response);
        }
    }
    anyhow::bail!("every attempt got 503")
}

#[test]
fn a_backfill_larger_than_the_out_of_order_buffer_is_fully_stored() -> Result<()> {
    let (_dir, node) = start_node()?;
    let now = node_time_ms(&node)?;
    let pod = |n: i64| {
        Series::from_labels(&[
            ("__name__", "past"),
            ("instance", "a"),
            ("pod", &n.to_string()),
        ])
    };
    let live: Vec<Series> = (0..130).map(|n| pod(n).with_float(now, 0.0)).collect();
    ensure!(send_remote_write_retrying_on_503(&node, Version::V1, &live)?.status == 204);

    let past = |n| {
        (0..10_000).fold(pod(n), |series, k| {
            series.with_float(now - (10_000 - k) * 1_000, k as f64)
        })
    };
    let response = send_remote_write_retrying_on_503(
        &node,
        Version::V1,
        &(0..130).map(past).collect::<Vec<_>>(),
    )?;
    ensure!(response.status == 204, "{response:?}");
    ensure!(
        node.query_value("sum(count_over_time(past[1d]))", Some(now as f64 / 1e3))?
            == Some(1_300_130.0)
    );
    // A flush makes room when it begins, and is counted when it ends.
    testkit::eventually("a flush has made room", || {
        let metrics = node.http_get("/metrics")?.1;
        ensure!(!metrics.contains("isobar_replication_flushes_total 0\n"));
        Ok(())
    })
}

/// Every shard has one replica, so each node needs the others for most requests.
#[test]
fn large_requests_out_of_order_window_and_status_apis_work_across_nodes() -> Result<()> {
    let flags = vec!["--cluster.replication-factor=1".to_owned()];
    let mut cluster = Cluster::start(Options {
        flags,
        ..Options::new(1)
    })?;
    let now = node_time_ms(cluster.running_node(0)?)?;
    let configure = |cluster: &Cluster, tsdb: &str| {
        (0..3).try_for_each(|index| {
            cluster.write_and_reload_config(index, &format!("storage: {{tsdb: {{{tsdb}}}}}\n"))
        })
    };
    configure(&cluster, "out_of_order_time_window: 0s")?;

    // The request has one series entry per sample, as Prometheus sends them. It is sent twice, once
    // in each protocol version.
    let series = |name: i64, host: i64| {
        Series::from_labels(&[
            ("__name__", &format!("m{name}")),
            ("job", "j"),
            ("instance", &format!("h{host}")),
        ])
    };
    let scrape = |k: i64| {
        (0..6_400).map(move |n| series(n % 100, n / 100).with_float(now - (49 - k) * 15_000, 1.0))
    };
    let large: Vec<Series> = (0..50).flat_map(scrape).collect();
    for (index, version) in [(0, Version::V1), (1, Version::V2)] {
        let response =
            send_remote_write_retrying_on_503(cluster.running_node(index)?, version, &large)?;
        ensure!(
            response.status == 204 && response.written.is_none_or(|n| n[0] == 320_000),
            "{response:?}"
        );
    }

    for index in 0..3 {
        let status = cluster
            .running_node(index)?
            .get_api_data("/api/v1/status/tsdb")?;
        let values = [("__name__", 100), ("instance", 64), ("job", 1)]
            .map(|(n, v)| json!({"name": n, "value": v}));
        ensure!(
            status["labelValueCountByLabelName"] == json!(values),
            "{status}"
        );
        let head = &status["headStats"];
        ensure!(
            head["numSeries"] == 6_400 && head["numLabelPairs"] == 165,
            "{head}"
        );
        ensure!(
            head["minTime"] == now - 49 * 15_000 && head["maxTime"] == now,
            "{head}"
        );
    }

    let out_of_order = [series(0, 0).with_float(now - 20_000, 2.0)];
    for (tsdb, status) in [
        ("out_of_order_time_window: 0s", 400),
        ("out_of_order_time_window: 10s", 400),
        ("", 204),
    ] {
        configure(&cluster, tsdb)?;
        let response = send_remote_write_retrying_on_503(
            cluster.running_node(1)?,
            Version::V1,
            &out_of_order,
        )?;
        ensure!(response.status == status, "{tsdb}: {response:?}");
    }

    let list = cluster
        .running_node(2)?
        .get_api_data("/api/v1/status/rejections")?;
    let entry = |reason: &str| {
        list.as_array()?
            .iter()
            .find(|entry| entry["reason"] == reason)
    };
    let rejected = entry("out_of_order").context(list.to_string())?;
    ensure!(
        rejected["node"] == "b" && rejected["address"] == "127.0.0.1" && rejected["requests"] == 2,
        "{list}"
    );
    ensure!(
        entry("interleaved").is_some_and(|entry| entry["example"].to_string().contains("m0{")),
        "{list}"
    );

    // Kill the nodes before checking their logs, which are complete only once the processes have
    // exited.
    cluster.kill_nodes_simultaneously(&[1, 2])?;
    for (path, expected_text) in [
        ("tsdb", "is missing from these statistics"),
        ("rejections", "node b are missing"),
    ] {
        let (status, text) = cluster
            .running_node(0)?
            .http_get(&format!("/api/v1/status/{path}"))?;
        ensure!(status == 200 && text.contains(expected_text), "{text}");
    }
    cluster.kill_node(0)?;
    let mut count_log_lines = |text| {
        (0..3)
            .map(|index| cluster.count_log_lines(index, text))
            .sum::<u64>()
    };
    ensure!(
        count_log_lines("rejected samples of a write request") >= 1
            && count_log_lines("samples interleave") >= 1
    );
    Ok(())
}
