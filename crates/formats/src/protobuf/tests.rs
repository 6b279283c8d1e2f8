//! Tests that build protobuf messages field by field and compare the parsed samples as lines of the
//! form `series value@timestamp start=… exemplars`.

use super::*;
use crate::buckets::iter_bucket_indexes_and_counts;
use crate::wire::put_protobuf_bytes_field;

fn encode_varint(value: u64) -> Vec<u8> {
    let mut out = Vec::new();
    crate::wire::put_varint(&mut out, value);
    out
}

fn encode_string_field(field: u32, text: &str) -> Vec<u8> {
    encode_message_field(field, text.as_bytes())
}

fn encode_message_field(field: u32, bytes: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    put_protobuf_bytes_field(&mut out, field, bytes);
    out
}

fn encode_varint_field(field: u32, value: u64) -> Vec<u8> {
    [encode_varint(u64::from(field) << 3), encode_varint(value)].concat()
}

fn encode_zigzag_field(field: u32, value: i64) -> Vec<u8> {
    encode_varint_field(field, (value << 1 ^ value >> 63) as u64)
}

fn encode_double_field(field: u32, value: f64) -> Vec<u8> {
    [
        encode_varint(u64::from(field) << 3 | 1),
        value.to_le_bytes().to_vec(),
    ]
    .concat()
}

fn encode_label_pair_field(field: u32, name: &str, value: &str) -> Vec<u8> {
    encode_message_field(
        field,
        &[encode_string_field(1, name), encode_string_field(2, value)].concat(),
    )
}

fn encode_metric_family(name: &str, kind: u64, metrics: &[Vec<u8>]) -> Vec<u8> {
    let metrics: Vec<u8> = metrics
        .iter()
        .flat_map(|metric| encode_message_field(4, metric))
        .collect();
    let family = [
        encode_string_field(1, name),
        encode_string_field(2, "Help."),
        encode_varint_field(3, kind),
        metrics,
        encode_string_field(5, "s"),
    ]
    .concat();
    [encode_varint(family.len() as u64), family].concat()
}

fn encode_bucket_span_field(field: u32, offset: i64, length: u64) -> Vec<u8> {
    encode_message_field(
        field,
        &[
            encode_zigzag_field(1, offset),
            encode_varint_field(2, length),
        ]
        .concat(),
    )
}

fn encode_exemplar_field(field: u32, value: f64, seconds: Option<u64>) -> Vec<u8> {
    let time = seconds.map_or(Vec::new(), |s| {
        encode_message_field(
            3,
            &[encode_varint_field(1, s), encode_varint_field(2, 5_000_000)].concat(),
        )
    });
    encode_message_field(
        field,
        &[
            encode_label_pair_field(1, "id", "x"),
            encode_double_field(2, value),
            time,
        ]
        .concat(),
    )
}

fn parse_protobuf_exposition_to_lines(body: &[u8], histograms: HistogramOptions) -> Vec<String> {
    let mut lines = Vec::new();
    let result: Result<(), DecodeError> = parse_exposition(body, histograms, |item| {
        lines.push(match item {
            Item::Family {
                name,
                kind,
                help,
                unit,
            } => format!("{name} {} {help} {unit}", kind.as_str()),
            Item::Sample(sample) => {
                let value = match &sample.value {
                    Value::Float(value) => value.to_string(),
                    Value::Histogram(h) => {
                        let format_side = |spans, counts| {
                            let pairs = iter_bucket_indexes_and_counts(spans, counts)
                                .map(|(index, count)| format!("{index}:{count}"));
                            pairs.collect::<Vec<_>>().join(" ")
                        };
                        format!(
                            "{} {:?} schema={} count={} sum={} zero={}/{} [{}] [{}] {:?}",
                            if h.integer { "int" } else { "float" },
                            h.reset_hint,
                            h.schema,
                            h.count,
                            h.sum,
                            h.zero_count,
                            h.zero_threshold,
                            format_side(&h.negative_spans, &h.negative_buckets),
                            format_side(&h.positive_spans, &h.positive_buckets),
                            h.custom_values.as_deref().unwrap_or_default()
                        )
                    }
                };

                let timestamp = sample
                    .timestamp
                    .map_or(String::new(), |timestamp| format!("@{timestamp}"));
                let start = if sample.start == 0 {
                    String::new()
                } else {
                    format!(" start={}", sample.start)
                };
                let exemplars: String = sample
                    .exemplars
                    .iter()
                    .map(|e| format!(" #{:?} {} {:?}", e.labels, e.value, e.timestamp))
                    .collect();
                format!("{} {value}{timestamp}{start}{exemplars}", sample.series)
            }
        });
        Ok(())
    });
    lines.extend(result.err().map(|error| error.to_string()));
    lines
}

const NATIVE: HistogramOptions = HistogramOptions {
    native: true,
    keep_classic: false,
    convert: false,
};

#[test]
fn protobuf_counters_gauges_and_summaries_are_parsed() {
    let created = encode_message_field(
        3,
        &[
            encode_varint_field(1, 1000),
            encode_varint_field(2, 250_000_000),
        ]
        .concat(),
    );
    let body = [
        encode_metric_family(
            "c_total",
            0,
            &[
                [
                    encode_label_pair_field(1, "a", "b\"\n"),
                    encode_message_field(
                        3,
                        &[
                            encode_double_field(1, 5.0),
                            encode_exemplar_field(2, 2.0, None),
                            created,
                        ]
                        .concat(),
                    ),
                ]
                .concat(),
                [
                    encode_label_pair_field(1, "a.b", "c"),
                    encode_message_field(
                        3,
                        &[
                            encode_double_field(1, f64::NAN),
                            encode_exemplar_field(2, 1.0, Some(7)),
                        ]
                        .concat(),
                    ),
                    encode_varint_field(6, 99),
                ]
                .concat(),
            ],
        ),
        encode_metric_family(
            "temp.c",
            1,
            &[encode_message_field(2, &encode_double_field(1, -1.5))],
        ),
        encode_metric_family(
            "u",
            3,
            &[
                encode_message_field(5, &encode_double_field(1, 3.0)),
                Vec::new(),
            ],
        ),
        encode_metric_family("empty", 1, &[]),
        encode_metric_family(
            "s",
            2,
            &[
                encode_message_field(
                    4,
                    &[
                        encode_varint_field(1, 3),
                        encode_double_field(2, 6.0),
                        encode_message_field(
                            3,
                            &[encode_double_field(1, 0.5), encode_double_field(2, 2.0)].concat(),
                        ),
                        encode_message_field(4, &encode_varint_field(1, 2)),
                    ]
                    .concat(),
                ),
                encode_message_field(4, &encode_varint_field(1, 1)),
            ],
        ),
    ]
    .concat();

    let want = [
        "c_total counter Help. s",
        "c_total{a=\"b\\\"\\n\"} 5 start=1000250 #{\"id\": \"x\"} 2 None",
        "c_total{\"a.b\"=\"c\"} NaN@99 #{\"id\": \"x\"} 1 Some(7005)",
        "temp.c gauge Help. s",
        "{\"temp.c\"} -1.5",
        "u unknown Help. s",
        "u 3",
        "u 0",
        "s summary Help. s",
        "s_count 3 start=2000",
        "s_sum 6 start=2000",
        "s{quantile=\"0.5\"} 2 start=2000",
        "s_count 1",
        "s_sum 0",
    ];
    assert_eq!(
        parse_protobuf_exposition_to_lines(&body, HistogramOptions::default()),
        want
    );
}

/// Encodes a histogram that has both classic and native buckets.
fn classic_and_native_histogram() -> Vec<u8> {
    let bucket = |bound: f64, count: u64, extra_fields: Vec<u8>| {
        encode_message_field(
            3,
            &[
                encode_varint_field(1, count),
                encode_double_field(2, bound),
                extra_fields,
            ]
            .concat(),
        )
    };
    let histogram = [
        encode_varint_field(1, 9),
        encode_double_field(2, 4.5),
        bucket(0.5, 2, encode_exemplar_field(3, 0.25, Some(3))),
        bucket(1.0, 6, encode_exemplar_field(3, 0.75, None)),
        encode_zigzag_field(5, 1),
        encode_double_field(6, 0.001),
        encode_varint_field(7, 1),
        encode_bucket_span_field(12, -1, 2),
        encode_bucket_span_field(12, 4, 1),
        encode_zigzag_field(13, 2),
        encode_zigzag_field(13, 1),
        encode_message_field(13, &encode_varint(1)),
        encode_bucket_span_field(9, 0, 1),
        encode_zigzag_field(10, 2),
        encode_message_field(15, &encode_varint_field(1, 1)),
    ]
    .concat();
    encode_message_field(7, &histogram)
}

#[test]
fn protobuf_parser_options_select_classic_native_or_custom_bucket_histograms() {
    let body = encode_metric_family("h", 4, &[classic_and_native_histogram()]);
    let native = "h int Unknown schema=1 count=9 sum=4.5 zero=1/0.001 [0:2] [-1:2 0:3 5:2] [] start=1000 #{\"id\": \"x\"} 0.25 Some(3005)";
    let classic = [
        "h_count 9 start=1000",
        "h_sum 4.5 start=1000",
        "h_bucket{le=\"0.5\"} 2 start=1000 #{\"id\": \"x\"} 0.25 Some(3005)",
        "h_bucket{le=\"1.0\"} 6 start=1000 #{\"id\": \"x\"} 0.75 None",
        "h_bucket{le=\"+Inf\"} 9 start=1000",
    ];
    let custom = "h int Unknown schema=-53 count=9 sum=4.5 zero=0/0 [] [0:2 1:4 2:3] [0.5, 1.0] start=1000 #{\"id\": \"x\"} 0.25 Some(3005)";

    let check = |native_too: bool, keep_classic: bool, convert: bool, want: &[&str]| {
        let got = parse_protobuf_exposition_to_lines(
            &body,
            HistogramOptions {
                native: native_too,
                keep_classic,
                convert,
            },
        );
        assert_eq!(got[0], "h histogram Help. s");
        assert_eq!(got[1..], *want, "{native_too} {keep_classic} {convert}");
    };

    check(false, false, false, &classic);
    check(true, false, false, &[native]);
    check(true, true, false, &[&[native], &classic[..]].concat());
    check(true, true, true, &[&[native], &classic[..]].concat());
    check(false, false, true, &[custom]);
    check(false, true, true, &[&classic[..], &[custom]].concat());
}

#[test]
fn protobuf_float_and_gauge_histograms_are_parsed() {
    let float = [
        encode_double_field(4, 2.5),
        encode_double_field(8, 0.5),
        encode_zigzag_field(5, 0),
        encode_bucket_span_field(12, 1, 1),
        encode_double_field(14, 2.0),
    ]
    .concat();
    let body = encode_metric_family("g", 5, &[encode_message_field(7, &float)]);
    assert_eq!(
        parse_protobuf_exposition_to_lines(&body, NATIVE),
        [
            "g gaugehistogram Help. s",
            "g float Gauge schema=0 count=2.5 sum=0 zero=0.5/0 [] [1:2] []"
        ]
    );

    // A histogram whose counts are all 0 is still parsed as a float histogram if the zeros are in
    // the protobuf fields for float counts.
    let zeros = [
        encode_zigzag_field(5, 0),
        encode_bucket_span_field(12, 1, 2),
        encode_double_field(14, 0.0),
        encode_double_field(14, 0.0),
    ]
    .concat();
    assert!(
        parse_protobuf_exposition_to_lines(
            &encode_metric_family("g", 4, &[encode_message_field(7, &zeros)]),
            NATIVE
        )[1]
        .starts_with("g float Unknown schema=0 count=0")
    );

    // An empty span marks a native histogram without observations.
    let empty = [
        encode_zigzag_field(5, 3),
        encode_bucket_span_field(12, 0, 0),
    ]
    .concat();
    assert!(
        parse_protobuf_exposition_to_lines(
            &encode_metric_family("g", 4, &[encode_message_field(7, &empty)]),
            NATIVE
        )[1]
        .starts_with("g int Unknown schema=3 count=0")
    );

    // A histogram schema finer than 8 is reduced to 8.
    let fine = [
        encode_varint_field(1, 3),
        encode_zigzag_field(5, 10),
        encode_bucket_span_field(12, 1, 3),
        encode_zigzag_field(13, 1),
        encode_zigzag_field(13, 0),
        encode_zigzag_field(13, 0),
    ]
    .concat();
    assert!(
        parse_protobuf_exposition_to_lines(
            &encode_metric_family("g", 4, &[encode_message_field(7, &fine)]),
            NATIVE
        )[1]
        .contains("schema=8 count=3 sum=0 zero=0/0 [] [1:3]")
    );
}

#[test]
fn malformed_protobuf_exposition_yields_descriptive_errors() {
    let check = |body: Vec<u8>, histograms: HistogramOptions, want: &str| {
        let got = parse_protobuf_exposition_to_lines(&body, histograms);
        assert!(got.last().unwrap().contains(want), "{got:?}");
    };

    check(vec![5, 1], NATIVE, "length beyond the end in metric family");
    check(vec![0xff; 12], NATIVE, "varint of more than 10 bytes");
    check(
        encode_metric_family("x", 9, &[Vec::new()]),
        NATIVE,
        "unknown metric type",
    );
    check(
        encode_metric_family("", 1, &[Vec::new()]),
        NATIVE,
        "metric family without a name",
    );
    check(
        encode_metric_family("x", 1, &[encode_label_pair_field(1, "", "y")]),
        NATIVE,
        "label without a name",
    );
    check(
        encode_metric_family(
            "x",
            1,
            &[encode_message_field(1, &encode_message_field(2, b"\xff"))],
        ),
        NATIVE,
        "not UTF-8 in label",
    );
    check(
        encode_metric_family("x", 1, &[encode_varint_field(2, 1)]),
        NATIVE,
        "wrong wire type",
    );

    let histogram = |fields: &[Vec<u8>]| {
        encode_metric_family("h", 4, &[encode_message_field(7, &fields.concat())])
    };
    check(
        histogram(&[
            encode_bucket_span_field(12, 0, 3),
            encode_zigzag_field(13, 1),
        ]),
        NATIVE,
        "histogram \"h\": positive side: spans require 3 buckets, have 1",
    );
    check(
        histogram(&[
            encode_bucket_span_field(9, 0, 4_000_000_000),
            encode_bucket_span_field(9, 0, 4_000_000_000),
        ]),
        NATIVE,
        "negative side: spans require 8000000000 buckets, have 0",
    );
    check(
        histogram(&[encode_bucket_span_field(12, 0, 5_000_000_000)]),
        NATIVE,
        "span out of range",
    );
    check(
        histogram(&[encode_zigzag_field(5, 53), encode_varint_field(7, 1)]),
        NATIVE,
        "unknown schema 53",
    );
    check(
        histogram(&[encode_zigzag_field(5, -5), encode_varint_field(7, 1)]),
        NATIVE,
        "unknown schema -5",
    );
    check(
        histogram(&[
            encode_bucket_span_field(12, 2_147_483_647, 1),
            encode_bucket_span_field(12, 2_147_483_647, 1),
            encode_zigzag_field(13, 1),
            encode_zigzag_field(13, 0),
        ]),
        NATIVE,
        "bucket index out of range",
    );

    let convert = HistogramOptions {
        convert: true,
        ..HistogramOptions::default()
    };
    check(
        histogram(&[
            encode_varint_field(1, 5),
            encode_message_field(
                3,
                &[
                    encode_varint_field(1, 6),
                    encode_double_field(2, f64::INFINITY),
                ]
                .concat(),
            ),
        ]),
        convert,
        "contradict each other",
    );
    check(
        histogram(&vec![encode_message_field(3, b""); 65_537]),
        NATIVE,
        "buckets of a histogram: 65537 is over the limit",
    );

    let long_exemplar = encode_message_field(
        3,
        &encode_message_field(2, &encode_label_pair_field(1, "x", &"y".repeat(5000))),
    );
    check(
        encode_metric_family("c", 0, &[long_exemplar]),
        NATIVE,
        "bytes of an exemplar's labels",
    );

    // The parser skips a large number of empty metric families without recursion.
    assert!(parse_protobuf_exposition_to_lines(&[0].repeat(1_000_000), NATIVE).is_empty());
}
