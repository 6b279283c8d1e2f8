//! Tests of the remote write decoders. Bodies are built with a minimal protobuf encoder.

use model::seam::WriteBatch;
use model::{LabelsBuilder, TenantId, stale_nan};
use proptest::prelude::*;

use super::*;

/// A protobuf message under construction.
#[derive(Clone, Default)]
struct Message(Vec<u8>);

impl Message {
    fn with_varint(mut self, field: u64, value: u64) -> Self {
        self.put_varint(field << 3);
        self.put_varint(value);
        self
    }

    fn with_double(mut self, field: u64, value: f64) -> Self {
        self.put_varint(field << 3 | 1);
        self.0.extend(value.to_le_bytes());
        self
    }

    fn with_bytes(mut self, field: u64, value: impl AsRef<[u8]>) -> Self {
        self.put_varint(field << 3 | 2);
        self.put_varint(value.as_ref().len() as u64);
        self.0.extend(value.as_ref());
        self
    }

    fn with_message(self, field: u64, value: Self) -> Self {
        self.with_bytes(field, value.0)
    }

    fn with_packed_varints(self, field: u64, values: &[u64]) -> Self {
        let mut inner = Self::default();
        values.iter().for_each(|value| inner.put_varint(*value));
        self.with_message(field, inner)
    }

    fn put_varint(&mut self, mut value: u64) {
        while value >= 0x80 {
            self.0.push(value as u8 | 0x80);
            value >>= 7;
        }
        self.0.push(value as u8);
    }
}

fn new_protobuf_message() -> Message {
    Message::default()
}

fn protobuf_label_message(name: &str, value: &str) -> Message {
    new_protobuf_message()
        .with_bytes(1, name)
        .with_bytes(2, value)
}

fn protobuf_sample_message(timestamp: i64, value: f64) -> Message {
    new_protobuf_message()
        .with_double(1, value)
        .with_varint(2, timestamp as u64)
}

fn encode_zigzag(value: i64) -> u64 {
    (value << 1 ^ value >> 63) as u64
}

fn decode_remote_write_v1_batch(request: Message) -> Result<WriteBatch, DecodeError> {
    decode_remote_write_v1(request.0, TenantId::anonymous())
}

fn decode_remote_write_v2_batch(request: Message) -> Result<WriteBatch, DecodeError> {
    let Message(body) = request;
    decode_remote_write_v2_with_default_limits(&body).map(|decoded| decoded.batch)
}

fn decode_remote_write_v2_with_default_limits(body: &[u8]) -> Result<DecodedRequest, DecodeError> {
    decode_remote_write_v2(
        body,
        TenantId::anonymous(),
        &RequestLimits::default(),
        false,
    )
}

/// Formats each series as a line with its labels, samples, histograms and exemplars.
fn format_write_batch_series(batch: &WriteBatch) -> Vec<String> {
    let format_series = |series: &model::seam::BatchSeries| {
        let labels = batch.series_labels(series, &mut LabelsBuilder::new());
        let mut out = labels.map_or_else(|error| error.to_string(), |labels| format!("{labels:?}"));
        for index in series.samples.clone() {
            let sample = batch.samples[index as usize];
            out += &format!(" {:?}@{}", sample.value, sample.timestamp);
            if let Some(start) = batch.starts.get(index as usize) {
                out += &format!("(from {start})");
            }
        }
        for index in series.histograms.clone() {
            let (timestamp, histogram) = &batch.histograms[index as usize];
            out += &format!(" h{}@{timestamp}", histogram.count);
        }
        for index in series.exemplars.clone() {
            let exemplar = &batch.exemplars[index as usize];
            out += &format!(
                " # {:?} {}@{}",
                exemplar.labels, exemplar.value, exemplar.timestamp
            );
        }
        out
    };
    batch.series.iter().map(format_series).collect()
}

#[test]
fn remote_write_v1_decodes_series_samples_and_metadata() {
    let request = new_protobuf_message()
        .with_message(
            1,
            new_protobuf_message()
                .with_message(1, protobuf_label_message("__name__", "up"))
                .with_message(1, protobuf_label_message("job", "a"))
                .with_message(2, protobuf_sample_message(1_700_000_000_000, 1.5))
                .with_message(2, protobuf_sample_message(-5, f64::INFINITY)),
        )
        .with_message(
            3,
            new_protobuf_message()
                .with_varint(1, 1)
                .with_bytes(2, "x_total")
                .with_bytes(4, "Help.")
                .with_bytes(5, "s")
                .with_bytes(9, "?"),
        )
        .with_varint(7, 1)
        .with_message(1, new_protobuf_message())
        .with_message(
            1,
            new_protobuf_message()
                .with_message(2, new_protobuf_message())
                .with_message(1, protobuf_label_message("b", "2"))
                .with_message(1, protobuf_label_message("a", "1")),
        );

    let batch = decode_remote_write_v1_batch(request).unwrap();
    assert_eq!(
        format_write_batch_series(&batch),
        [
            r#"{"__name__": "up", "job": "a"} 1.5@1700000000000 inf@-5"#,
            r#"{"a": "1", "b": "2"} 0.0@0"#
        ]
    );
    assert_eq!(format!("{:?}", batch.metadata[0].kind), "Counter");
    assert_eq!(
        (
            &*batch.metadata[0].family,
            &*batch.metadata[0].help,
            &*batch.metadata[0].unit
        ),
        ("x_total", "Help.", "s")
    );
    assert!(batch.starts.is_empty());
}

#[test]
fn remote_write_v1_preserves_sample_values_bit_for_bit() {
    for bits in [
        0x7ff8_0000_dead_beef,
        stale_nan().to_bits(),
        (-0.0f64).to_bits(),
        1,
    ] {
        let request = new_protobuf_message().with_message(
            1,
            new_protobuf_message()
                .with_message(2, protobuf_sample_message(1, f64::from_bits(bits)))
                .with_message(2, protobuf_sample_message(2, 0.0)),
        );
        let padded = request.with_bytes(9, [0; 40]);
        assert_eq!(
            decode_remote_write_v1_batch(padded).unwrap().samples[0]
                .value
                .to_bits(),
            bits
        );
    }
}

#[test]
fn remote_write_v1_decodes_labels_interleaved_with_samples() {
    let series = new_protobuf_message()
        .with_message(1, protobuf_label_message("a", "1"))
        .with_message(2, protobuf_sample_message(1, 1.0))
        .with_message(1, protobuf_label_message("b", "2"))
        .with_message(1, protobuf_label_message("c", "3"))
        .with_message(2, protobuf_sample_message(2, 2.0));
    let plain = new_protobuf_message()
        .with_message(1, protobuf_label_message("z", "9"))
        .with_message(2, protobuf_sample_message(3, 3.0));

    let batch = decode_remote_write_v1_batch(
        new_protobuf_message()
            .with_message(1, series.clone())
            .with_message(1, plain)
            .with_message(1, series),
    )
    .unwrap();
    let scattered = r#"{"a": "1", "b": "2", "c": "3"} 1.0@1 2.0@2"#;
    assert_eq!(
        format_write_batch_series(&batch),
        [scattered, r#"{"z": "9"} 3.0@3"#, scattered]
    );
    let region =
        |at: usize| batch.series[at].labels.start as usize..batch.series[at].labels.end as usize;
    assert_eq!(batch.buffer[region(0)], batch.buffer[region(2)]);
}

#[test]
fn invalid_remote_write_labels_affect_only_their_series() {
    let request = new_protobuf_message()
        .with_message(
            1,
            new_protobuf_message()
                .with_message(1, protobuf_label_message("a", "1"))
                .with_message(1, protobuf_label_message("a", "2"))
                .with_message(2, protobuf_sample_message(1, 1.0)),
        )
        .with_message(
            1,
            new_protobuf_message()
                .with_message(
                    1,
                    new_protobuf_message()
                        .with_bytes(1, "n")
                        .with_bytes(2, [0xff]),
                )
                .with_message(2, protobuf_sample_message(1, 1.0)),
        )
        .with_message(
            1,
            new_protobuf_message()
                .with_message(1, protobuf_label_message("", "x"))
                .with_message(2, protobuf_sample_message(1, 1.0)),
        )
        .with_message(
            1,
            new_protobuf_message()
                .with_bytes(1, [0x0a, 9])
                .with_message(2, protobuf_sample_message(1, 1.0)),
        )
        .with_message(
            1,
            new_protobuf_message()
                .with_message(1, protobuf_label_message("ok", "1"))
                .with_message(2, protobuf_sample_message(1, 1.0)),
        );
    assert_eq!(
        format_write_batch_series(&decode_remote_write_v1_batch(request).unwrap()),
        [
            "label name \"a\" appears twice 1.0@1",
            "label bytes are not valid UTF-8 at offset 7 1.0@1",
            "a label name is empty 1.0@1",
            "label bytes are truncated at offset 4 1.0@1",
            r#"{"ok": "1"} 1.0@1"#,
        ]
    );
}

#[test]
fn remote_write_decodes_all_native_histogram_fields() {
    let integer = new_protobuf_message()
        .with_varint(1, 10)
        .with_double(3, 12.5)
        .with_varint(4, encode_zigzag(-3))
        .with_double(5, 0.001)
        .with_varint(6, 2)
        .with_message(
            11,
            new_protobuf_message()
                .with_varint(1, encode_zigzag(-4))
                .with_varint(2, 2),
        )
        .with_message(
            11,
            new_protobuf_message().with_varint(1, 3).with_varint(2, 1),
        )
        .with_packed_varints(12, &[encode_zigzag(3), encode_zigzag(-1), encode_zigzag(1)])
        .with_message(8, new_protobuf_message().with_varint(2, 1))
        .with_varint(9, encode_zigzag(1))
        .with_varint(14, 3)
        .with_varint(15, 77);

    let mut doubles = 1.5f64.to_le_bytes().to_vec();
    doubles.extend(2.5f64.to_le_bytes());
    let float = new_protobuf_message()
        .with_double(2, 4.0)
        .with_varint(4, encode_zigzag(-53))
        .with_double(7, 0.5)
        .with_message(11, new_protobuf_message().with_varint(2, 2))
        .with_bytes(13, &doubles)
        .with_double(16, 0.25)
        .with_double(16, 1.0)
        .with_varint(15, 78);

    let batch = decode_remote_write_v1_batch(
        new_protobuf_message().with_message(
            1,
            new_protobuf_message()
                .with_message(4, integer)
                .with_message(4, float),
        ),
    )
    .unwrap();
    assert_eq!(format_write_batch_series(&batch), ["{} h10@77 h4@78"]);
    let expected = r#"Histogram { integer: true, reset_hint: Gauge, schema: -3, zero_threshold: 0.001, zero_count: 2.0, count: 10.0, sum: 12.5, positive_spans: [Span { offset: -4, length: 2 }, Span { offset: -2, length: 1 }], positive_buckets: [3.0, 2.0, 3.0], negative_spans: [Span { offset: 0, length: 1 }], negative_buckets: [1.0], custom_values: None }"#;
    assert_eq!(format!("{:?}", batch.histograms[0].1), expected);
    let expected = r#"Histogram { integer: false, reset_hint: Unknown, schema: -53, zero_threshold: 0.0, zero_count: 0.5, count: 4.0, sum: 0.0, positive_spans: [Span { offset: 0, length: 2 }], positive_buckets: [1.5, 2.5], negative_spans: [], negative_buckets: [], custom_values: Some([0.25, 1.0]) }"#;
    assert_eq!(format!("{:?}", batch.histograms[1].1), expected);
}

#[test]
fn remote_write_v1_decodes_exemplars_and_skips_invalid_ones() {
    let exemplar = new_protobuf_message()
        .with_message(1, protobuf_label_message("trace_id", "x"))
        .with_double(2, 0.5)
        .with_varint(3, 9);
    let batch = decode_remote_write_v1_batch(
        new_protobuf_message().with_message(
            1,
            new_protobuf_message()
                .with_message(1, protobuf_label_message("a", "b"))
                .with_message(3, exemplar),
        ),
    )
    .unwrap();
    assert_eq!(
        format_write_batch_series(&batch),
        [r#"{"a": "b"} # {"trace_id": "x"} 0.5@9"#]
    );

    let duplicate_name = new_protobuf_message()
        .with_message(1, protobuf_label_message("a", "x"))
        .with_message(1, protobuf_label_message("a", "y"));
    let long =
        new_protobuf_message().with_message(1, protobuf_label_message("a", &"x".repeat(5_000)));
    let series = new_protobuf_message()
        .with_message(2, protobuf_sample_message(1, 1.0))
        .with_message(3, duplicate_name)
        .with_message(3, long);
    let body = new_protobuf_message().with_message(1, series).0;
    let decoded =
        decode_remote_write_v1_with_limits(body, TenantId::anonymous(), &RequestLimits::default())
            .unwrap();
    assert_eq!(
        format_write_batch_series(&decoded.batch),
        ["{} 1.0@1"],
        "invalid exemplars must not affect their series"
    );
    assert_eq!((decoded.skipped.samples, decoded.skipped.exemplars), (0, 2));
    assert_eq!(
        decoded.skipped.messages[1],
        "series 0 of the request: exemplar labels of more than 4096 bytes"
    );
}

#[test]
fn remote_write_decode_errors_report_field_and_offset() {
    let check = |request: Message, expected: &str| {
        assert_eq!(
            decode_remote_write_v1_batch(request)
                .unwrap_err()
                .to_string(),
            expected
        )
    };
    check(
        new_protobuf_message().with_varint(1, 1),
        "protobuf: wrong wire type for the field in write request at offset 1",
    );
    check(
        remote_write_v2_request_with_symbols(&["", "a"]),
        "protobuf: field of a 2.0 request in write request at offset 1",
    );
    let error = decode_remote_write_v2_batch(
        new_protobuf_message().with_message(1, new_protobuf_message()),
    )
    .unwrap_err();
    assert_eq!(
        error.to_string(),
        "protobuf: field of a 1.0 request in request at offset 1"
    );
    check(
        Message(vec![0x0a, 9]),
        "protobuf: length beyond the end in write request at offset 2",
    );
    check(
        new_protobuf_message().with_message(
            1,
            new_protobuf_message().with_message(2, new_protobuf_message().with_varint(1, 5)),
        ),
        "protobuf: wrong wire type for the field in timeseries.samples at offset 5",
    );
    check(
        new_protobuf_message().with_message(
            1,
            new_protobuf_message().with_message(4, new_protobuf_message().with_double(4, 1.0)),
        ),
        "protobuf: wrong wire type for the field in timeseries.histograms at offset 5",
    );
}

#[test]
fn invalid_utf8_in_remote_write_affects_only_the_series_or_metadata_that_use_it() {
    let bad = new_protobuf_message().with_message(
        1,
        new_protobuf_message()
            .with_message(1, protobuf_label_message("a", "1"))
            .with_message(2, protobuf_sample_message(1, 1.0)),
    );
    let batch = decode_remote_write_v1_batch(
        bad.with_message(
            3,
            new_protobuf_message()
                .with_bytes(2, "x")
                .with_bytes(4, [b'h', 0xff]),
        ),
    )
    .unwrap();
    assert_eq!(
        (
            format_write_batch_series(&batch).len(),
            &*batch.metadata[0].help
        ),
        (1, "h\u{fffd}")
    );

    let series = |refs: &[u64]| {
        new_protobuf_message()
            .with_packed_varints(1, refs)
            .with_message(2, protobuf_sample_message(1, 1.0))
    };
    let table =
        remote_write_v2_request_with_symbols(&["", "__name__", "good"]).with_bytes(4, [0xff]);
    let request = table
        .with_message(5, series(&[1, 3]))
        .with_message(5, series(&[1, 2]))
        .with_message(5, series(&[3, 2]));
    let decoded = decode_remote_write_v2(
        &request.0,
        TenantId::anonymous(),
        &RequestLimits::default(),
        false,
    )
    .unwrap();
    assert_eq!(
        format_write_batch_series(&decoded.batch),
        [r#"{"__name__": "good"} 1.0@1"#]
    );
    assert_eq!(decoded.skipped.samples, 2);
    assert_eq!(
        decoded.skipped.messages[0],
        "series 0 of the request: label that is not UTF-8"
    );
}

#[test]
fn write_requests_are_limited_by_size_not_by_series_count() {
    let repeated = |message: Message, times: usize| message.0.repeat(times);
    let tenant = TenantId::anonymous;
    let limits = RequestLimits::default();
    let exemplar = || new_protobuf_message().with_varint(3, 1);
    let entry = new_protobuf_message()
        .with_message(
            1,
            new_protobuf_message()
                .with_message(2, protobuf_sample_message(1, 1.0))
                .with_message(3, exemplar()),
        )
        .with_message(3, new_protobuf_message().with_bytes(2, "m"));
    let batch = decode_remote_write_v1_with_limits(repeated(entry, 150_000), tenant(), &limits)
        .unwrap()
        .batch;
    assert_eq!(
        [
            batch.series.len(),
            batch.samples.len(),
            batch.exemplars.len(),
            batch.metadata.len()
        ],
        [150_000; 4]
    );

    let entry = new_protobuf_message().with_message(
        5,
        new_protobuf_message()
            .with_packed_varints(1, &[1, 2])
            .with_message(2, protobuf_sample_message(1, 1.0))
            .with_message(4, exemplar()),
    );
    let body = [
        remote_write_v2_request_with_symbols(&["", "__name__"]).0,
        repeated(remote_write_v2_request_with_symbols(&["m"]), 2_000_001),
        repeated(entry, 150_000),
    ]
    .concat();
    let batch = decode_remote_write_v2(&body, tenant(), &limits, false)
        .unwrap()
        .batch;
    assert_eq!(
        [
            batch.series.len(),
            batch.samples.len(),
            batch.exemplars.len()
        ],
        [150_000; 3]
    );

    // Small bodies that expand beyond the limit on the decoded size are rejected.
    let small = RequestLimits::for_body(2_500);
    let too_large = DecodeError::Expansion { limit: 20_000 };
    let series_with_many = |field| {
        new_protobuf_message().with_message(
            1,
            Message(repeated(
                new_protobuf_message().with_message(field, new_protobuf_message()),
                1_000,
            )),
        )
    };
    let series = Message(repeated(
        new_protobuf_message().with_message(
            1,
            new_protobuf_message().with_message(1, new_protobuf_message()),
        ),
        500,
    ));
    let metadata = Message(repeated(
        new_protobuf_message().with_message(3, new_protobuf_message()),
        1_000,
    ));
    for body in [
        series_with_many(2),
        series_with_many(3),
        series_with_many(4),
        series,
        metadata,
    ] {
        assert_eq!(
            decode_remote_write_v1_with_limits(body.0, tenant(), &small).unwrap_err(),
            too_large
        );
    }

    let long = remote_write_v2_request_with_symbols(&["", "name", &"v".repeat(1_000)]).0;
    let fan_out = [
        long,
        repeated(
            new_protobuf_message()
                .with_message(5, new_protobuf_message().with_packed_varints(1, &[1, 2])),
            20,
        ),
    ]
    .concat();
    for body in [
        fan_out,
        repeated(remote_write_v2_request_with_symbols(&[""]), 1_000),
        repeated(
            new_protobuf_message().with_message(5, new_protobuf_message()),
            1_000,
        ),
    ] {
        assert_eq!(
            decode_remote_write_v2(&body, tenant(), &small, false).unwrap_err(),
            too_large
        );
    }
}

fn remote_write_v2_request_with_symbols(symbols: &[&str]) -> Message {
    symbols
        .iter()
        .fold(new_protobuf_message(), |request, symbol| {
            request.with_bytes(4, symbol)
        })
}

#[test]
fn remote_write_v2_resolves_symbol_references() {
    let request = remote_write_v2_request_with_symbols(&[
        "", "__name__", "h_bucket", "job", "a", "Help.", "seconds", "le", "1",
    ])
    .with_message(
        5,
        new_protobuf_message()
            .with_packed_varints(1, &[3, 4, 1, 2])
            .with_message(
                2,
                protobuf_sample_message(1_700_000_000_000, 2.0).with_varint(3, 1_600_000_000_000),
            )
            .with_message(2, protobuf_sample_message(-1, 3.0))
            .with_message(
                5,
                new_protobuf_message()
                    .with_varint(1, 3)
                    .with_varint(3, 5)
                    .with_varint(4, 6),
            ),
    )
    .with_message(
        5,
        new_protobuf_message()
            .with_varint(1, 1)
            .with_varint(1, 2)
            .with_packed_varints(1, &[7, 8])
            .with_message(
                3,
                new_protobuf_message()
                    .with_varint(1, 4)
                    .with_varint(15, 5)
                    .with_varint(17, 1),
            )
            .with_message(
                4,
                new_protobuf_message()
                    .with_packed_varints(1, &[3, 4])
                    .with_double(2, 0.5)
                    .with_varint(3, 6),
            )
            .with_message(
                5,
                new_protobuf_message()
                    .with_varint(1, 3)
                    .with_varint(3, 5)
                    .with_varint(4, 6),
            ),
    );

    let batch = decode_remote_write_v2_batch(request).unwrap();
    assert_eq!(
        format_write_batch_series(&batch),
        [
            r#"{"__name__": "h_bucket", "job": "a"} 2.0@1700000000000(from 1600000000000) 3.0@-1(from 0)"#,
            r##"{"__name__": "h_bucket", "le": "1"} h4@5 # {"job": "a"} 0.5@6"##,
        ]
    );
    assert_eq!(batch.metadata.len(), 1);
    assert_eq!(
        (&*batch.metadata[0].family, &*batch.metadata[0].help),
        ("h", "Help.")
    );
}

#[test]
fn remote_write_v2_adds_type_and_unit_labels() {
    let series = |metadata: Message| {
        new_protobuf_message()
            .with_packed_varints(1, &[1, 2, 3, 4])
            .with_message(2, protobuf_sample_message(1, 1.0))
            .with_message(5, metadata)
    };
    let request = remote_write_v2_request_with_symbols(&[
        "", "__name__", "h_bucket", "__type__", "own", "seconds",
    ])
    .with_message(
        5,
        series(new_protobuf_message().with_varint(1, 3).with_varint(4, 5)),
    )
    .with_message(5, series(new_protobuf_message().with_varint(4, 5)))
    .with_message(5, series(new_protobuf_message()));
    let decoded = decode_remote_write_v2(
        &request.0,
        TenantId::anonymous(),
        &RequestLimits::default(),
        true,
    )
    .unwrap();
    assert_eq!(
        format_write_batch_series(&decoded.batch),
        [
            r#"{"__name__": "h_bucket", "__type__": "histogram", "__unit__": "seconds"} 1.0@1"#,
            r#"{"__name__": "h_bucket", "__unit__": "seconds"} 1.0@1"#,
            r#"{"__name__": "h_bucket", "__type__": "own"} 1.0@1"#,
        ]
    );
    assert_eq!(&*decoded.batch.metadata[0].family, "h");
}

#[test]
fn remote_write_v2_accepts_symbols_after_the_series_and_missing_start_timestamps() {
    let series = new_protobuf_message().with_message(
        5,
        new_protobuf_message()
            .with_packed_varints(1, &[1, 2])
            .with_message(2, protobuf_sample_message(1, 1.0)),
    );
    let request = Message(
        [
            series.0,
            remote_write_v2_request_with_symbols(&["", "a", "b"]).0,
        ]
        .concat(),
    );
    let batch = decode_remote_write_v2_batch(request).unwrap();
    assert_eq!(format_write_batch_series(&batch), [r#"{"a": "b"} 1.0@1"#]);
    assert!(batch.starts.is_empty() && batch.metadata.is_empty());
}

#[test]
fn remote_write_v2_skips_series_and_exemplars_with_invalid_symbol_references() {
    let base = || remote_write_v2_request_with_symbols(&["", "a", "b"]);
    let good = || {
        new_protobuf_message()
            .with_packed_varints(1, &[1, 2])
            .with_message(2, protobuf_sample_message(1, 1.0))
    };
    let check = |series: Message, samples: u64, exemplars: u64, problem: &str| {
        let request = base()
            .with_message(5, good())
            .with_message(5, series)
            .with_message(5, good());
        let DecodedRequest { batch, skipped, .. } =
            decode_remote_write_v2_with_default_limits(&request.0).unwrap();
        let kept = if samples > 0 { 2 } else { 3 };
        assert_eq!(batch.series.len(), kept, "{problem}");
        assert_eq!(
            (batch.samples.len(), batch.exemplars.len()),
            (kept, 0),
            "{problem}"
        );
        let messages = vec![format!("series 1 of the request: {problem}")];
        assert_eq!(
            skipped,
            SkippedItems {
                samples,
                exemplars,
                messages
            }
        );
    };

    let with_two_samples = || {
        new_protobuf_message()
            .with_message(2, protobuf_sample_message(1, 1.0).with_varint(3, 5))
            .with_message(3, new_protobuf_message().with_varint(1, 4))
    };
    check(
        with_two_samples().with_packed_varints(1, &[1]),
        2,
        0,
        "odd number of label references",
    );
    check(
        new_protobuf_message().with_packed_varints(1, &[1, 3]),
        1,
        0,
        "label reference beyond the symbols",
    );
    check(
        with_two_samples().with_packed_varints(1, &[1, 1 << 40]),
        2,
        0,
        "label reference beyond the symbols",
    );
    let metadata = new_protobuf_message().with_varint(1, 1).with_varint(4, 9);
    check(
        good().with_message(5, metadata),
        1,
        0,
        "metadata reference beyond the symbols",
    );

    for (refs, problem) in [
        (&[1, 9][..], "label reference beyond the symbols"),
        (&[1], "odd number of label references"),
        (
            &[1, 2, 1, 2],
            "exemplar labels that are not a valid label set",
        ),
    ] {
        check(
            good().with_message(4, new_protobuf_message().with_packed_varints(1, refs)),
            0,
            1,
            problem,
        );
    }

    let error =
        decode_remote_write_v2_batch(remote_write_v2_request_with_symbols(&["a"])).unwrap_err();
    assert_eq!(
        error.to_string(),
        "protobuf: first symbol that is not empty in request at offset 3"
    );
    let repeated = base().with_message(
        5,
        new_protobuf_message()
            .with_packed_varints(1, &[1, 2, 1, 2])
            .with_message(2, protobuf_sample_message(1, 1.0)),
    );
    assert_eq!(
        format_write_batch_series(&decode_remote_write_v2_batch(repeated).unwrap()),
        ["label name \"a\" appears twice 1.0@1"]
    );
}

#[test]
fn remote_write_v2_uses_created_timestamp_as_default_start_timestamp() {
    let series = new_protobuf_message()
        .with_packed_varints(1, &[1, 2])
        .with_message(2, protobuf_sample_message(9, 1.0))
        .with_message(2, protobuf_sample_message(10, 1.0).with_varint(3, 7));
    let request = remote_write_v2_request_with_symbols(&["", "a", "b"])
        .with_message(5, series.with_varint(6, 5));
    assert_eq!(
        format_write_batch_series(&decode_remote_write_v2_batch(request).unwrap()),
        [r#"{"a": "b"} 1.0@9(from 5) 1.0@10(from 7)"#]
    );
}

#[test]
fn histogram_bucket_limit_is_enforced_while_decoding() {
    let check = |histogram: Message, expected: &str| {
        let body = new_protobuf_message()
            .with_message(1, new_protobuf_message().with_message(4, histogram))
            .0;
        assert_eq!(
            decode_remote_write_v1(body, TenantId::anonymous())
                .unwrap_err()
                .to_string(),
            expected
        );
    };

    let deltas = new_protobuf_message().with_packed_varints(12, &vec![2; 70_000]);
    check(
        deltas,
        "buckets of a histogram: 65537 is over the limit of 65536",
    );
    let counts = new_protobuf_message().with_bytes(13, vec![0; 70_000 * 8]);
    check(
        counts,
        "buckets of a histogram: 70000 is over the limit of 65536",
    );
    let bounds = new_protobuf_message().with_bytes(16, vec![0; 70_000 * 8]);
    check(
        bounds,
        "custom bucket boundaries of a histogram: 70000 is over the limit of 65536",
    );

    let large_histogram = new_protobuf_message().with_packed_varints(12, &vec![2; 60_000]);
    let many = (0..40).fold(new_protobuf_message(), |series, _| {
        series.with_message(4, large_histogram.clone())
    });
    let body = new_protobuf_message().with_message(1, many).0;
    assert_eq!(
        decode_remote_write_v1(body.clone(), TenantId::anonymous())
            .unwrap()
            .histograms
            .len(),
        40
    );
    let error = decode_remote_write_v1_with_limits(
        body,
        TenantId::anonymous(),
        &RequestLimits::for_body(1 << 20),
    )
    .err();
    assert_eq!(error, Some(DecodeError::Expansion { limit: 8 << 20 }));
}

proptest! {
    #[test]
    fn decoding_random_write_requests_never_panics(body in proptest::collection::vec(any::<u8>(), 0..200)) {
        if let Ok(batch) = decode_remote_write_v1(body.clone(), TenantId::anonymous()) {
            format_write_batch_series(&batch);
        }
        if let Ok(decoded) = decode_remote_write_v2_with_default_limits(&body) {
            format_write_batch_series(&decoded.batch);
        }
    }

    /// Mutated valid bodies reach deeper into the decoders than random bytes.
    #[test]
    fn decoding_mutated_remote_write_bodies_never_panics(
        changes in proptest::collection::vec((any::<proptest::sample::Index>(), any::<u8>()), 1..6),
        is_v2 in any::<bool>(),
    ) {
        let series = new_protobuf_message()
            .with_message(1, protobuf_label_message("__name__", "up"))
            .with_packed_varints(1, &[1, 2])
            .with_message(2, protobuf_sample_message(1_700_000_000_000, 1.5))
            .with_message(4, new_protobuf_message().with_varint(1, 3).with_message(11, new_protobuf_message().with_varint(2, 2)).with_packed_varints(12, &[2, 2]).with_double(16, 1.0));
        let table = if is_v2 { remote_write_v2_request_with_symbols(&["", "a", "b"]) } else { new_protobuf_message() };
        let mut body = table.with_message(if is_v2 { 5 } else { 1 }, series).0;
        for (index, byte) in changes {
            let offset = index.index(body.len());
            body[offset] = byte;
        }

        let batch = if is_v2 {
            decode_remote_write_v2_batch(Message(body))
        } else {
            decode_remote_write_v1(body, TenantId::anonymous())
        };
        if let Ok(batch) = batch {
            format_write_batch_series(&batch);
        }
    }

    #[test]
    fn remote_write_v2_series_decode_the_same_alone_and_with_other_series(
        // Use a small symbol table, so that neighbouring series share some symbols. Symbol
        // reference 0 is the empty string, and 5 is out of range.
        series in proptest::collection::vec(proptest::collection::vec((1u64..4, 0u64..6), 0..4), 0..40),
    ) {
        let labels = |series: &[Vec<(u64, u64)>]| {
            let request = series.iter().fold(remote_write_v2_request_with_symbols(&["", "a", "bb", "ccc", "dddd"]), |request, pairs| {
                let refs: Vec<u64> = pairs.iter().flat_map(|(name, value)| [*name, *value]).collect();
                request.with_message(5, new_protobuf_message().with_packed_varints(1, &refs).with_message(2, protobuf_sample_message(1, 1.0)))
            });
            let batch = decode_remote_write_v2_with_default_limits(&request.0).unwrap().batch;
            batch.series.iter().map(|decoded| [batch.raw_label_bytes(decoded), &batch.label_bytes(decoded)].concat()).collect::<Vec<_>>()
        };
        prop_assert_eq!(labels(&series), series.chunks(1).flat_map(labels).collect::<Vec<_>>());
    }

    #[test]
    fn remote_write_v1_and_v2_requests_decode_to_the_same_batch(
        series in proptest::collection::vec(
            (proptest::collection::btree_map("[a-z]{1,3}", "[a-z]{1,3}", 0..4),
             proptest::collection::vec((any::<i64>(), any::<u64>()), 0..4)),
            0..6,
        ),
    ) {
        let mut table = vec![String::new()];
        let mut v1_request = new_protobuf_message();
        let mut v2_request = new_protobuf_message();
        // Leave out series with neither labels nor samples: the 1.0 decoder skips them, whereas the
        // 2.0 decoder returns them.
        for (labels, samples) in series.iter().filter(|(labels, samples)| labels.len() + samples.len() > 0) {
            let mut v1_series = new_protobuf_message();
            let mut refs = Vec::new();
            for (name, value) in labels {
                v1_series = v1_series.with_message(1, protobuf_label_message(name, value));
                for text in [name, value] {
                    table.push(text.clone());
                    refs.push(table.len() as u64 - 1);
                }
            }
            let mut v2_series = new_protobuf_message().with_packed_varints(1, &refs);
            for (timestamp, bits) in samples {
                v1_series = v1_series.with_message(2, protobuf_sample_message(*timestamp, f64::from_bits(*bits)));
                v2_series = v2_series.with_message(2, protobuf_sample_message(*timestamp, f64::from_bits(*bits)));
            }
            v1_request = v1_request.with_message(1, v1_series);
            v2_request = v2_request.with_message(5, v2_series);
        }

        let table: Vec<&str> = table.iter().map(String::as_str).collect();
        let v2_request = Message([remote_write_v2_request_with_symbols(&table).0, v2_request.0].concat());
        prop_assert_eq!(format_write_batch_series(&decode_remote_write_v1_batch(v1_request).unwrap()), format_write_batch_series(&decode_remote_write_v2_batch(v2_request).unwrap()));
    }
}
