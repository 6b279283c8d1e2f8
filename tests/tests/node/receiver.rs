//! The required and recommended behaviour of a remote write 2.0 receiver, following the cases of
//! prometheus/compliance (`remotewrite/receiver`): status codes, the counts in the response
//! headers, and the parts of a request that are stored.

use anyhow::{Result, ensure};
use model::histogram::{CUSTOM_BUCKETS_SCHEMA, Span};
use model::seam::{Clock as _, SystemClock};
use model::{Histogram, MetricKind};
use testkit::http::Client;
use testkit::node::Node;
use tests::remote_write::{
    ProtoWriter, Series, Version, encode_remote_write_v1, encode_remote_write_v2,
    send_write_request,
};

/// A test case: its name, the series sent, and the numbers of samples, histograms and exemplars
/// stored. Unless everything is stored, the status is 400.
type Case = (String, Vec<Series>, [u64; 3]);

fn float_series(labels: &[(&str, &str)], timestamp: i64, value: f64) -> Series {
    Series::from_labels(labels).with_float(timestamp, value)
}

const JOB: &[(&str, &str)] = &[
    ("__name__", "up"),
    ("job", "testjob"),
    ("instance", "localhost:9090"),
];

/// Adds remote write test cases that combine every kind of float value with every kind of label
/// set.
fn add_float_remote_write_test_cases(timestamp: i64, out: &mut Vec<Case>) {
    for (number, value) in [
        1.0,
        model::stale_nan(),
        f64::from_bits(0x7ff8_0000_0000_0001),
        f64::INFINITY,
        f64::NEG_INFINITY,
    ]
    .into_iter()
    .enumerate()
    {
        let timestamp = timestamp + number as i64;
        for (name, labels, is_valid) in [
            ("a name", &[("__name__", "up")][..], true),
            ("labels", JOB, true),
            (
                "line ends",
                &[
                    ("__name__", "up"),
                    ("job", "test\njob\n"),
                    ("instance", "localhost:9090"),
                ],
                true,
            ),
            (
                "dots",
                &[("__name__", "resource.cpu.usage"), ("job.name", "testjob")],
                true,
            ),
            (
                "spaces",
                &[("__name__", "resource cpu usage"), ("job name", "testjob")],
                true,
            ),
            (
                "no name",
                &[("job", "testjob"), ("instance", "localhost:9090")],
                false,
            ),
            ("no labels", &[], false),
        ] {
            let series = vec![float_series(labels, timestamp, value)];
            out.push((
                format!("{value}, {name}"),
                series,
                [u64::from(is_valid), 0, 0],
            ));
        }

        let four_series = |unnamed: usize| -> Vec<Series> {
            (0..4)
                .map(|n| {
                    let instance = format!("localhost:{}", 9090 + n);
                    let mut labels = vec![("job", "several"), ("instance", instance.as_str())];
                    if n >= unnamed {
                        labels.push(("__name__", "up"));
                    }
                    float_series(&labels, timestamp + 1_000, value)
                })
                .collect()
        };
        for unnamed in [0, 1, 4] {
            out.push((
                format!("{value}, {unnamed} of 4 without a name"),
                four_series(unnamed),
                [4 - unnamed as u64, 0, 0],
            ));
        }
    }
}

fn exponential_histogram(positive: bool, negative: bool, zero: bool) -> Histogram {
    let mut h = Histogram {
        integer: true,
        sum: 1.5,
        ..Histogram::default()
    };
    if positive {
        h.positive_spans = vec![
            Span {
                offset: 0,
                length: 3,
            },
            Span {
                offset: 2,
                length: 2,
            },
        ];
        h.positive_buckets = vec![1.0, 3.0, 4.0, 7.0, 8.0];
        h.count += 23.0;
    }
    if negative {
        h.negative_spans = vec![Span {
            offset: 0,
            length: 2,
        }];
        h.negative_buckets = vec![1.0, 2.0];
        h.count += 3.0;
    }
    if zero {
        h.zero_count = 1.0;
        h.count += 1.0;
    }
    h
}

fn custom_buckets_histogram() -> Histogram {
    Histogram {
        integer: true,
        schema: CUSTOM_BUCKETS_SCHEMA,
        sum: 1.0,
        count: 30.0,
        positive_spans: vec![Span {
            offset: 0,
            length: 6,
        }],
        positive_buckets: vec![2.0, 3.0, 5.0, 8.0, 7.0, 5.0],
        custom_values: Some([0.1, 0.5, 1.0, 2.5, 5.0, 10.0].into()),
        ..Histogram::default()
    }
}

fn add_histogram_remote_write_test_cases(timestamp: i64, out: &mut Vec<Case>) {
    let series_with = |name: &str, h: Histogram| {
        vec![Series::from_labels(&[("__name__", name)]).with_histogram(timestamp, h)]
    };
    for (name, h) in [
        ("all", exponential_histogram(true, true, true)),
        ("custom", custom_buckets_histogram()),
        ("positive", exponential_histogram(true, false, true)),
        ("negative", exponential_histogram(false, true, false)),
        ("zero", exponential_histogram(false, false, true)),
        ("empty", exponential_histogram(false, false, false)),
        (
            "float",
            Histogram {
                integer: false,
                ..exponential_histogram(true, true, true)
            },
        ),
        ("stale", Histogram::stale_marker()),
    ] {
        out.push((
            format!("histogram: {name}"),
            series_with(&format!("h_{name}"), h),
            [0, 1, 0],
        ));
    }

    for (name, h) in [
        (
            "count",
            Histogram {
                count: 99.0,
                ..exponential_histogram(true, false, false)
            },
        ),
        (
            "a span too long",
            Histogram {
                positive_spans: vec![Span {
                    offset: 0,
                    length: 9,
                }],
                ..exponential_histogram(true, false, true)
            },
        ),
        (
            "bounds that descend",
            Histogram {
                custom_values: Some([1.0, 0.5, 1.0, 2.5, 5.0, 10.0].into()),
                ..custom_buckets_histogram()
            },
        ),
        (
            "a bound +Inf",
            Histogram {
                custom_values: Some([0.1, 0.5, 1.0, 2.5, 5.0, f64::INFINITY].into()),
                ..custom_buckets_histogram()
            },
        ),
        (
            "custom with a negative side",
            Histogram {
                negative_spans: vec![Span {
                    offset: 0,
                    length: 1,
                }],
                negative_buckets: vec![0.0],
                ..custom_buckets_histogram()
            },
        ),
        (
            "an unknown schema",
            Histogram {
                schema: -9,
                ..exponential_histogram(true, false, true)
            },
        ),
    ] {
        out.push((
            format!("histogram: {name}"),
            series_with("h_bad", h),
            [0, 0, 0],
        ));
    }

    let mut good = series_with("h_good", exponential_histogram(true, true, false));
    good.extend(series_with(
        "h_bad",
        Histogram {
            count: 99.0,
            ..exponential_histogram(true, false, false)
        },
    ));
    good[0] = good[0]
        .clone()
        .with_exemplar(timestamp, 1.5, &[("trace_id", "x")]);
    out.push(("histogram: one of two is bad".into(), good, [0, 1, 1]));
}

fn add_exemplar_remote_write_test_cases(timestamp: i64, out: &mut Vec<Case>) {
    for (name, labels) in [
        ("trace", &[("trace_id", "abc123def456")][..]),
        ("span", &[("trace_id", "xyz789"), ("span_id", "span123")]),
        ("other", &[("user_id", "user123")]),
        (
            "several",
            &[
                ("trace_id", "trace456"),
                ("user", "admin"),
                ("endpoint", "/login"),
            ],
        ),
        ("none", &[]),
        ("unicode", &[("trace_id", "unicode_trace_测试")]),
    ] {
        let series = float_series(
            &[("__name__", &format!("e_{name}")), ("region", "🌍")],
            timestamp,
            1.0,
        );
        out.push((
            format!("exemplar: {name}"),
            vec![series.with_exemplar(timestamp, 1.0, labels)],
            [1, 0, 1],
        ));
    }

    for (number, value) in [
        0.0,
        -123.456,
        1e10,
        1e-10,
        f64::NAN,
        f64::INFINITY,
        f64::NEG_INFINITY,
    ]
    .into_iter()
    .enumerate()
    {
        let name = format!("e_value_{number}");
        let series = float_series(&[("__name__", &name)], timestamp, value).with_exemplar(
            timestamp,
            value,
            &[("trace_id", "v")],
        );
        out.push((format!("exemplar: {value}"), vec![series], [1, 0, 1]));
    }

    let mut over_time = Series::from_labels(&[("__name__", "e_times")]);
    for age_ms in [3_600_000, 60_000, 0] {
        over_time = over_time.with_float(timestamp - age_ms, 0.5).with_exemplar(
            timestamp - age_ms,
            0.5,
            &[("trace_id", "t")],
        );
    }
    out.push(("exemplar: over an hour".into(), vec![over_time], [3, 0, 3]));

    let unnamed = float_series(&[("job", "test")], timestamp, 1.0).with_exemplar(
        timestamp,
        1.0,
        &[("trace_id", "t")],
    );
    out.push((
        "exemplar: of a series without a name".into(),
        vec![unnamed],
        [0; 3],
    ));
    let without_sample = Series::from_labels(&[("__name__", "e_alone")]).with_exemplar(
        timestamp,
        1.0,
        &[("trace_id", "t")],
    );
    out.push((
        "exemplar: without a sample".into(),
        vec![without_sample],
        [0; 3],
    ));

    // Prometheus 3 sends each exemplar in a separate series entry. The first case also has the
    // sample; the second does not.
    let named = || Series::from_labels(&[("__name__", "e_apart")]);
    let exemplar_only =
        |timestamp: i64| named().with_exemplar(timestamp, 1.0, &[("trace_id", "t")]);
    out.push((
        "exemplar: beside its series".into(),
        vec![exemplar_only(timestamp), named().with_float(timestamp, 1.0)],
        [1, 0, 1],
    ));
    out.push((
        "exemplar: after its series".into(),
        vec![exemplar_only(timestamp + 1)],
        [0, 0, 1],
    ));

    let long = "x".repeat(200);
    let long = float_series(&[("__name__", "e_long")], timestamp, 1.0).with_exemplar(
        timestamp,
        1.0,
        &[("trace_id", &long)],
    );
    out.push(("exemplar: too long".into(), vec![long], [1, 0, 0]));
}

fn add_metadata_remote_write_test_cases(timestamp: i64, out: &mut Vec<Case>) {
    for (number, kind) in (0..).zip([
        MetricKind::Unknown,
        MetricKind::Counter,
        MetricKind::Gauge,
        MetricKind::Summary,
        MetricKind::Histogram,
        MetricKind::GaugeHistogram,
        MetricKind::Info,
        MetricKind::StateSet,
    ]) {
        for (variant, help, unit) in [
            (
                "texts",
                "Test metric with\nnewlines and \"quotes\"",
                "bytes/sec",
            ),
            ("nothing", "", ""),
        ] {
            let name = format!("m_{number}_{variant}");
            let mut series = float_series(&[("__name__", &name)], timestamp, 1.0);
            series.metadata = Some((kind, help.into(), unit.into()));
            out.push((
                format!("metadata: {kind:?}, {variant}"),
                vec![series],
                [1, 0, 0],
            ));
        }
    }

    let mut without_sample = Series::from_labels(&[("__name__", "m_alone")]);
    without_sample.metadata = Some((MetricKind::Counter, "Orphan.".into(), String::new()));
    out.push((
        "metadata: without a sample".into(),
        vec![without_sample],
        [0; 3],
    ));

    let many: Vec<Series> = (0..50)
        .map(|n| {
            let mut series = float_series(
                &[
                    ("__name__", &format!("many_{n}")),
                    ("series", &n.to_string()),
                ],
                timestamp,
                n.into(),
            );
            series.metadata = Some((
                MetricKind::Counter,
                format!("Counter number {n}"),
                "count".into(),
            ));
            series.with_exemplar(timestamp, n.into(), &[("trace_id", &format!("trace_{n}"))])
        })
        .collect();
    out.push(("fifty with everything".into(), many, [50, 0, 50]));
}

fn add_timestamp_remote_write_test_cases(timestamp: i64, out: &mut Vec<Case>) {
    let series_named = |name: &str| Series::from_labels(&[("__name__", name)]);
    let mut started = series_named("t_started")
        .with_float(timestamp, 1.0)
        .with_histogram(timestamp + 1, exponential_histogram(true, false, false));
    started.samples[0].2 = timestamp - 3_600_000;
    started.histograms[0].2 = timestamp - 3_600_000;
    out.push(("start timestamps".into(), vec![started], [1, 1, 0]));

    let out_of_order = series_named("t_late")
        .with_float(timestamp, 1.0)
        .with_float(timestamp - 60_000, 2.0)
        .with_float(timestamp - 3_600_000, 3.0);
    out.push(("out-of-order samples".into(), vec![out_of_order], [3, 0, 0]));
    out.push((
        "the same sample twice".into(),
        vec![
            series_named("t_twice")
                .with_float(timestamp, 1.0)
                .with_float(timestamp, 1.0),
        ],
        [2, 0, 0],
    ));
    out.push((
        "two values at a time".into(),
        vec![
            series_named("t_two")
                .with_float(timestamp, 1.0)
                .with_float(timestamp, 2.0),
        ],
        [1, 0, 0],
    ));
    out.push((
        "a series twice".into(),
        vec![
            series_named("t_again").with_float(timestamp, 1.0),
            series_named("t_again").with_float(timestamp + 1, 2.0),
        ],
        [2, 0, 0],
    ));

    out.push((
        "too far ahead".into(),
        vec![
            series_named("t_ahead").with_float(timestamp + 3_600_000, 1.0),
            series_named("t_now").with_float(timestamp, 1.0),
        ],
        [1, 0, 0],
    ));
    out.push((
        "too old".into(),
        vec![
            series_named("t_old").with_float(1_000, 1.0),
            series_named("t_new").with_float(timestamp, 1.0),
        ],
        [1, 0, 0],
    ));
    out.push(("nothing".into(), Vec::new(), [0; 3]));
}

/// Returns the numbers of samples, histograms and exemplars in `series`.
fn count_samples_histograms_and_exemplars(series: &[Series]) -> [u64; 3] {
    let sum = |count: fn(&Series) -> usize| series.iter().map(count).sum::<usize>() as u64;
    [
        sum(|s| s.samples.len()),
        sum(|s| s.histograms.len()),
        sum(|s| s.exemplars.len()),
    ]
}

#[test]
fn each_remote_write_request_gets_the_right_status_and_written_counts() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let node = Node::start(&dir.path().join("data"), &["--config.file=/dev/null"])?;
    let timestamp = SystemClock::new().now_ms() - 10_000;

    let mut cases = Vec::new();
    for add_cases in [
        add_float_remote_write_test_cases,
        add_histogram_remote_write_test_cases,
        add_exemplar_remote_write_test_cases,
        add_metadata_remote_write_test_cases,
        add_timestamp_remote_write_test_cases,
    ] {
        add_cases(timestamp, &mut cases);
    }

    let mut mismatches = Vec::new();
    let mut client = node.client();
    for (name, series, stored) in &cases {
        let is_fully_stored = count_samples_histograms_and_exemplars(series) == *stored
            && series.iter().all(|s| {
                !(s.samples.is_empty() && s.histograms.is_empty() && s.exemplars.is_empty())
            });
        let expected_status = if is_fully_stored { 204 } else { 400 };
        // Send each request twice: a repeated request must get the same response.
        for _ in 0..2 {
            let response = send_write_request(
                &mut client,
                Version::V2,
                None,
                &encode_remote_write_v2(series),
            )?;
            if response.status != expected_status || response.written != Some(*stored) {
                mismatches.push(format!(
                    "{name}: {expected_status} {stored:?} expected: {response:?}"
                ));
            }
            if expected_status == 400 && (response.text.is_empty() || response.text.len() > 1_500) {
                mismatches.push(format!("{name}: a text of {} bytes", response.text.len()));
            }
        }
    }

    ensure!(
        mismatches.is_empty(),
        "{} of {} cases:\n{}",
        mismatches.len(),
        cases.len(),
        mismatches.join("\n")
    );
    ensure!(cases.len() > 100, "{} cases", cases.len());
    let metadata = node.get_api_data("/api/v1/metadata?metric=m_1_texts")?;
    ensure!(
        metadata["m_1_texts"][0]["unit"] == "bytes/sec",
        "{metadata}"
    );
    Ok(())
}

/// A test case for remote write request headers: its name, the headers, the body, and the expected
/// HTTP status.
type HeaderCase<'a> = (&'a str, &'a [(&'a str, &'a str)], &'a [u8], u16);

#[test]
fn request_headers_select_the_remote_write_protocol_version() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let node = Node::start(&dir.path().join("data"), &["--config.file=/dev/null"])?;
    let timestamp = SystemClock::new().now_ms() - 10_000;

    let v1_type = "application/x-protobuf";
    let v2_type = "application/x-protobuf;proto=io.prometheus.write.v2.Request";
    let compress = |body: &[u8]| snap::raw::Encoder::new().compress_vec(body);
    let series = vec![Series::from_labels(JOB).with_float(timestamp, 1.0)];
    let v1_body = compress(&encode_remote_write_v1(&series))?;
    let v2_body = compress(&encode_remote_write_v2(&series))?;
    let mut corrupt = v2_body.clone();
    corrupt[0] = b'0';
    let post = |headers: &[(&str, &str)], body: &[u8]| {
        Client::new(&node.address).send_request("POST", "/api/v1/write", headers, body)
    };

    let snappy = ("Content-Encoding", "snappy");
    let version = ("X-Prometheus-Remote-Write-Version", "2.0.0");
    let cases: &[HeaderCase<'_>] = &[
        (
            "JSON",
            &[("Content-Type", "application/json"), snappy],
            &corrupt,
            415,
        ),
        (
            "a picture",
            &[("Content-Type", "image/png"), snappy],
            &corrupt,
            415,
        ),
        (
            "gzip",
            &[("Content-Type", v2_type), ("Content-Encoding", "gzip")],
            &corrupt,
            415,
        ),
        (
            "deflate",
            &[("Content-Type", v2_type), ("Content-Encoding", "deflate")],
            &corrupt,
            415,
        ),
        (
            "another message",
            &[
                (
                    "Content-Type",
                    "application/x-protobuf;proto=io.prometheus.write.v9.Request",
                ),
                snappy,
            ],
            &v2_body,
            415,
        ),
        (
            "corrupt",
            &[("Content-Type", v2_type), snappy, version],
            &corrupt,
            400,
        ),
        (
            "1.0 corrupt",
            &[("Content-Type", v1_type), snappy],
            &[&[0xff], &v1_body[1..]].concat(),
            400,
        ),
        (
            "1.0 as 2.0",
            &[("Content-Type", v2_type), snappy],
            &v1_body,
            400,
        ),
        (
            "2.0 as 1.0",
            &[("Content-Type", v1_type), snappy],
            &v2_body,
            400,
        ),
        (
            "2.0",
            &[("Content-Type", v2_type), snappy, version],
            &v2_body,
            204,
        ),
        (
            "2.0 with a blank",
            &[
                (
                    "Content-Type",
                    "application/x-protobuf; proto=io.prometheus.write.v2.Request",
                ),
                snappy,
            ],
            &v2_body,
            204,
        ),
        (
            "2.0 in quotes",
            &[
                (
                    "Content-Type",
                    "application/x-protobuf;proto=\"io.prometheus.write.v2.Request\"",
                ),
                snappy,
            ],
            &v2_body,
            204,
        ),
        (
            "2.0 without an encoding",
            &[("Content-Type", v2_type)],
            &v2_body,
            204,
        ),
        (
            "2.0 with the version of 1.0",
            &[
                ("Content-Type", v2_type),
                snappy,
                ("X-Prometheus-Remote-Write-Version", "0.1.0"),
            ],
            &v2_body,
            204,
        ),
        ("1.0", &[("Content-Type", v1_type), snappy], &v1_body, 204),
        (
            "1.0 with its message",
            &[
                (
                    "Content-Type",
                    "application/x-protobuf;proto=prometheus.WriteRequest",
                ),
                snappy,
            ],
            &v1_body,
            204,
        ),
        ("1.0 without a type", &[snappy], &v1_body, 204),
        (
            "an empty 2.0",
            &[("Content-Type", v2_type), snappy],
            &[0],
            204,
        ),
        (
            "an empty 1.0",
            &[("Content-Type", v1_type), snappy],
            &[0],
            204,
        ),
    ];

    for (name, headers, body, status) in cases {
        let response = post(headers, body)?;
        let text = String::from_utf8_lossy(&response.body).into_owned();
        ensure!(
            response.status == *status,
            "{name}: {} {text}",
            response.status
        );
        let counts = response.header("x-prometheus-remote-write-samples-written");
        let is_v2 = headers
            .iter()
            .any(|(_, value)| value.contains("write.v2.Request"));
        let expected = match (is_v2, status) {
            (true, 204) if body.len() == 1 => Some("0"),
            (true, 204) => Some("1"),
            (true, 400) => Some("0"),
            _ => None,
        };
        ensure!(
            counts == expected,
            "{name}: {counts:?} instead of {expected:?}"
        );
    }

    // Remote write 1.0 reports rejected samples with status 400 like 2.0, but without the written
    // counts. It does not report invalid exemplars.
    let mut client = node.client();
    let bad = vec![
        Series::from_labels(&[("job", "x")]).with_float(timestamp, 1.0),
        Series::from_labels(&[("__name__", "good")]).with_float(timestamp, 1.0),
    ];
    let response = send_write_request(
        &mut client,
        Version::V1,
        None,
        &encode_remote_write_v1(&bad),
    )?;
    ensure!(
        (response.status, response.written) == (400, None) && response.text.contains("1 were"),
        "{response:?}"
    );

    let long = "x".repeat(200);
    let exemplar = vec![
        Series::from_labels(&[("__name__", "long")])
            .with_float(timestamp, 1.0)
            .with_exemplar(timestamp, 1.0, &[("trace_id", &long)]),
    ];
    let response = send_write_request(
        &mut client,
        Version::V1,
        None,
        &encode_remote_write_v1(&exemplar),
    )?;
    ensure!(
        (response.status, response.written) == (204, None),
        "{response:?}"
    );
    ensure!(
        node.query_value(
            "count({__name__=~\"good|long\"})",
            Some((timestamp + 1) as f64 / 1e3)
        )? == Some(2.0)
    );
    Ok(())
}

/// An out-of-range symbol reference rejects only its own series or exemplar, not the whole request.
#[test]
fn invalid_symbol_references_reject_only_their_series() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let node = Node::start(&dir.path().join("data"), &["--config.file=/dev/null"])?;
    let timestamp = SystemClock::new().now_ms() - 10_000;

    let sample = ProtoWriter::default()
        .put_double(1, 1.0)
        .put_varint(2, timestamp as u64)
        .clone();
    let series = |refs: &[u64], extra_fields: &[(u64, Vec<u8>)]| {
        let mut out = ProtoWriter::default();
        out.put_packed_varints(1, refs.iter().copied())
            .put_bytes(2, &sample.0);
        extra_fields.iter().for_each(|(number, bytes)| {
            out.put_bytes(*number, bytes);
        });
        out
    };
    let symbols = ["", "__name__", "first", "second", "third", "id", "a"];
    let exemplar = |refs: &[u64]| {
        let mut out = ProtoWriter::default();
        out.put_packed_varints(1, refs.iter().copied())
            .put_double(2, 1.0)
            .put_varint(3, timestamp as u64);
        out.0
    };

    let unit = ProtoWriter::default()
        .put_varint(1, 1)
        .put_varint(4, 99)
        .0
        .clone();
    let all_series = [
        series(&[1, 2], &[(4, exemplar(&[5, 6])), (4, exemplar(&[5, 99]))]),
        series(&[1, 99], &[]),
        series(&[1, 3, 5], &[]),
        series(&[1, 3], &[(5, unit)]),
        series(&[1, 4], &[]),
    ];

    let mut request = ProtoWriter::default();
    for symbol in symbols {
        request.put_bytes(4, symbol.as_bytes());
    }
    for encoded_series in &all_series {
        request.put_bytes(5, &encoded_series.0);
    }

    let response = send_write_request(&mut node.client(), Version::V2, None, &request.0)?;
    ensure!(
        (response.status, response.written) == (400, Some([2, 0, 1])),
        "{response:?}"
    );
    for expected_text in [
        "3 invalid_labels",
        "1 exemplar_labels",
        "series 1 of the request: label reference beyond the symbols",
    ] {
        ensure!(
            response.text.contains(expected_text),
            "{expected_text} is not in {}",
            response.text
        );
    }
    let names = node.get_api_data("/api/v1/label/__name__/values")?;
    ensure!(names == serde_json::json!(["first", "third"]), "{names}");
    Ok(())
}
