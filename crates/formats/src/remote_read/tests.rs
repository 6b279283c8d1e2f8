//! Remote read tests. Chunks are checked with an independent decoder, written from the description
//! of the format.

use std::sync::Arc;

use model::histogram::{CUSTOM_BUCKETS_SCHEMA, ResetHint, Span};
use model::seam::SeriesData;
use model::{Histogram, Labels, MatchOp, stale_nan};
use proptest::prelude::*;

use super::*;
use crate::DecodeError;
use crate::wire::{Kind, WireReader, decode_zigzag as unzigzag};

/// A reader of the bits of a remote read chunk, most significant bit first.
struct BitReader<'a> {
    bytes: &'a [u8],
    position: usize,
}

impl BitReader<'_> {
    fn read_bits(&mut self, count: usize) -> u64 {
        let mut value = 0;
        for _ in 0..count {
            let bit = self.bytes[self.position / 8] >> (7 - self.position % 8) & 1;
            value = value << 1 | u64::from(bit);
            self.position += 1;
        }
        value
    }

    fn read_signed_bits(&mut self, width: usize) -> i64 {
        let raw = self.read_bits(width);
        if width < 64 && raw > 1 << (width - 1) {
            raw.wrapping_sub(1 << width) as i64
        } else {
            raw as i64
        }
    }

    fn count_ones(&mut self, limit: usize) -> usize {
        (0..limit).take_while(|_| self.read_bits(1) == 1).count()
    }

    fn read_uvarint(&mut self) -> u64 {
        let mut value = 0;
        for shift in (0..).step_by(7) {
            let byte = self.read_bits(8);
            value |= (byte & 0x7f) << shift;
            if byte < 0x80 {
                break;
            }
        }
        value
    }

    fn read_varbit(&mut self, signed: bool) -> i64 {
        let width = [0, 3, 6, 9, 12, 18, 25, 56, 64][self.count_ones(8)];
        match (width, signed) {
            (0, _) => 0,
            (_, true) => self.read_signed_bits(width),
            (_, false) => self.read_bits(width) as i64,
        }
    }

    fn read_xor_float(&mut self, value: &mut f64, window: &mut (usize, usize)) {
        if self.read_bits(1) == 0 {
            return;
        }
        if self.read_bits(1) == 1 {
            let leading = self.read_bits(5) as usize;
            let significant = match self.read_bits(6) as usize {
                0 => 64,
                n => n,
            };
            *window = (leading, 64 - leading - significant);
        }
        let difference = self.read_bits(64 - window.0 - window.1) << window.1;
        *value = f64::from_bits(value.to_bits() ^ difference);
    }
}

fn decode_xor_chunk(chunk: &Chunk) -> Vec<(i64, u64)> {
    let count = u16::from_be_bytes([chunk.bytes[0], chunk.bytes[1]]);
    let mut bits = BitReader {
        bytes: &chunk.bytes,
        position: 16,
    };
    let mut time = 0i64;
    let mut delta = 0i64;
    let mut value = 0.0;
    let mut window = (0, 0);
    let mut out = Vec::new();

    for index in 0..count {
        match index {
            0 => {
                time = unzigzag(bits.read_uvarint());
                value = f64::from_bits(bits.read_bits(64));
            }
            1 => delta = bits.read_uvarint() as i64,
            _ => {
                let width = [0, 14, 17, 20, 64][bits.count_ones(4)];
                delta = delta.wrapping_add(if width == 0 {
                    0
                } else {
                    bits.read_signed_bits(width)
                });
            }
        }
        if index > 0 {
            time = time.wrapping_add(delta);
            bits.read_xor_float(&mut value, &mut window);
        }
        out.push((time, value.to_bits()));
    }

    assert!(
        bits.position.div_ceil(8) == chunk.bytes.len(),
        "the chunk has trailing bytes"
    );
    out
}

fn decode_histogram_chunk(chunk: &Chunk) -> Vec<(i64, Histogram)> {
    let count = u16::from_be_bytes([chunk.bytes[0], chunk.bytes[1]]);
    let hint = [
        ResetHint::Unknown,
        ResetHint::NotReset,
        ResetHint::Reset,
        ResetHint::Gauge,
    ][usize::from(chunk.bytes[2] >> 6)];
    let mut bits = BitReader {
        bytes: &chunk.bytes,
        position: 24,
    };

    let mut layout = Histogram {
        integer: chunk.kind == ChunkKind::Histogram,
        ..Histogram::default()
    };
    layout.zero_threshold = match bits.read_bits(8) {
        0 => 0.0,
        255 => f64::from_bits(bits.read_bits(64)),
        n => 0.5 * 2f64.powi(n as i32 - 243),
    };
    layout.schema = bits.read_varbit(true) as i8;
    for positive in [true, false] {
        let spans = (0..bits.read_varbit(false))
            .map(|_| {
                let length = bits.read_varbit(false) as u32;
                Span {
                    offset: bits.read_varbit(true) as i32,
                    length,
                }
            })
            .collect();
        if positive {
            layout.positive_spans = spans
        } else {
            layout.negative_spans = spans
        }
    }
    if layout.schema == CUSTOM_BUCKETS_SCHEMA {
        let bounds = (0..bits.read_varbit(false)).map(|_| match bits.read_varbit(false) {
            0 => f64::from_bits(bits.read_bits(64)),
            n => (n - 1) as f64 / 1000.0,
        });
        layout.custom_values = Some(bounds.collect::<Vec<_>>().into());
    }

    let buckets = |spans: &[Span]| spans.iter().map(|span| span.length as usize).sum::<usize>();
    let positive = buckets(&layout.positive_spans);
    let negative = buckets(&layout.negative_spans);
    // A histogram chunk encodes these fields per sample: the count, the zero count, and each
    // positive and negative bucket. For an integer field, the decoder keeps its last (value,
    // delta).
    let columns = 2 + positive + negative;
    let mut integers = vec![(0i64, 0i64); columns];
    let mut floats = vec![(0.0f64, (0, 0)); columns];
    let mut time = 0i64;
    let mut delta = 0i64;
    let mut sum = (0.0f64, (0, 0));
    let mut out = Vec::new();

    for index in 0..count {
        let delta_of_delta = bits.read_varbit(true);
        delta = if index == 0 {
            0
        } else {
            delta + delta_of_delta
        };
        time += if index == 0 { delta_of_delta } else { delta };
        for column in 0..columns {
            if column == 2 && layout.integer {
                if index == 0 {
                    sum.0 = f64::from_bits(bits.read_bits(64))
                } else {
                    bits.read_xor_float(&mut sum.0, &mut sum.1)
                }
            }
            if layout.integer && index == 0 {
                integers[column] = (bits.read_varbit(column >= 2), 0);
            } else if layout.integer {
                integers[column].1 += bits.read_varbit(true);
                integers[column].0 += integers[column].1;
            } else {
                let (value, window) = &mut floats[column];
                if index == 0 {
                    *value = f64::from_bits(bits.read_bits(64))
                } else {
                    bits.read_xor_float(value, window)
                }
            }
            if column == 1 && !layout.integer {
                if index == 0 {
                    sum.0 = f64::from_bits(bits.read_bits(64))
                } else {
                    bits.read_xor_float(&mut sum.0, &mut sum.1)
                }
            }
        }
        if columns == 2 && layout.integer {
            if index == 0 {
                sum.0 = f64::from_bits(bits.read_bits(64))
            } else {
                bits.read_xor_float(&mut sum.0, &mut sum.1)
            }
        }

        let mut histogram = layout.clone();
        histogram.reset_hint = if index == 0 || hint == ResetHint::Gauge {
            hint
        } else {
            ResetHint::NotReset
        };
        histogram.sum = sum.0;
        if layout.integer {
            histogram.count = integers[0].0 as f64;
            histogram.zero_count = integers[1].0 as f64;
            let sums = |deltas: &[(i64, i64)]| {
                deltas
                    .iter()
                    .scan(0, |total, (delta, _)| {
                        *total += delta;
                        Some(*total as f64)
                    })
                    .collect()
            };
            histogram.positive_buckets = sums(&integers[2..2 + positive]);
            histogram.negative_buckets = sums(&integers[2 + positive..]);
        } else {
            histogram.count = floats[0].0;
            histogram.zero_count = floats[1].0;
            histogram.positive_buckets = floats[2..2 + positive].iter().map(|(v, _)| *v).collect();
            histogram.negative_buckets = floats[2 + positive..].iter().map(|(v, _)| *v).collect();
        }
        out.push((time, histogram));
    }
    out
}

fn test_series(timestamps: Vec<i64>, values: Vec<f64>) -> SeriesData {
    let labels = Labels::from_pairs([("__name__", "m"), ("a", "b")]).unwrap();
    SeriesData {
        labels,
        timestamps,
        values,
        ..SeriesData::default()
    }
}

fn test_histogram(counts: [u32; 3], hint: ResetHint, integer: bool, custom: bool) -> Histogram {
    let buckets: Vec<f64> = counts
        .iter()
        .map(|c| f64::from(*c) + if integer { 0.0 } else { 0.25 })
        .collect();
    let count = buckets.iter().sum::<f64>() + buckets[0];
    let spans = vec![
        Span {
            offset: if custom { 0 } else { -2 },
            length: 2,
        },
        Span {
            offset: 3,
            length: 1,
        },
    ];
    Histogram {
        integer,
        reset_hint: hint,
        schema: if custom { CUSTOM_BUCKETS_SCHEMA } else { 3 },
        zero_threshold: if custom { 0.0 } else { 2f64.powi(-128) },
        zero_count: 0.0,
        count,
        sum: 1.5 * count,
        positive_spans: spans,
        positive_buckets: buckets.clone(),
        negative_spans: if custom {
            vec![]
        } else {
            vec![Span {
                offset: 1,
                length: 1,
            }]
        },
        negative_buckets: if custom { vec![] } else { vec![buckets[0]] },
        custom_values: custom.then(|| [0.005, 1.0, 1e9, 2e9, 3e9, 4e9].as_slice().into()),
    }
}

proptest! {
    #[test]
    fn arbitrary_floats_and_timestamps_round_trip_through_xor_chunks(
        start in -(1i64 << 50)..1i64 << 50,
        samples in proptest::collection::vec((1i64..2_000_000, any::<u64>(), any::<bool>()), 1..400),
    ) {
        let mut timestamps = Vec::new();
        let mut values = Vec::new();
        let mut time = start;
        for (step, bits, regular) in samples {
            time += if regular { 15_000 } else { step };
            timestamps.push(time);
            values.push(if regular { (bits % 1000) as f64 } else { f64::from_bits(bits) });
        }

        let data = test_series(timestamps, values);
        let chunks = encode_samples_as_chunks(&data);
        prop_assert_eq!(chunks.len(), data.timestamps.len().div_ceil(120));
        let found: Vec<_> = chunks.iter().flat_map(decode_xor_chunk).collect();
        let expected: Vec<_> = data.timestamps.iter().copied().zip(data.values.iter().map(|v| v.to_bits())).collect();
        prop_assert_eq!(found, expected);
    }

    #[test]
    fn histograms_of_all_kinds_round_trip_through_remote_read_chunks(
        samples in proptest::collection::vec((any::<[u8; 3]>(), 0u8..12, any::<bool>(), any::<bool>(), 1i64..100_000), 1..200),
        growing in any::<bool>(),
    ) {
        let mut data = test_series(vec![], vec![]);
        let mut time = 1_700_000_000_000i64;
        let mut total = [0u32; 3];
        for (counts, kind, integer, custom, step) in samples {
            time += step;
            for (sum, count) in total.iter_mut().zip(counts) {
                *sum = if growing { *sum + u32::from(count) } else { u32::from(count) };
            }
            let (integer, custom) = if growing { (true, false) } else { (integer, custom) };
            let sample = match kind {
                0 => None,
                1 => Some(Histogram::stale_marker()),
                2 => Some(test_histogram(total, ResetHint::Gauge, integer, custom)),
                3 => Some(test_histogram(total, ResetHint::Reset, integer, custom)),
                4 => Some(test_histogram(total, ResetHint::NotReset, integer, custom)),
                _ => Some(test_histogram(total, ResetHint::Unknown, integer, custom)),
            };
            if let Some(sample) = sample {
                data.histograms.push((data.timestamps.len() as u32, Arc::new(sample)));
            }
            data.timestamps.push(time);
            data.values.push(f64::from(counts[0]));
        }

        let mut position = 0;
        for chunk in encode_samples_as_chunks(&data) {
            prop_assert_eq!(chunk.min_time, data.timestamps[position]);
            if chunk.kind == ChunkKind::Xor {
                position += decode_xor_chunk(&chunk).len();
                continue;
            }
            let mut previous: Option<Histogram> = None;
            for (time, found) in decode_histogram_chunk(&chunk) {
                prop_assert_eq!(time, data.timestamps[position]);
                let index = data.histograms.iter().position(|(p, _)| *p as usize == position).expect("a histogram");
                let expected = &data.histograms[index].1;
                if expected.is_stale() {
                    prop_assert_eq!(found.sum.to_bits(), stale_nan().to_bits());
                } else {
                    let mut expected = Histogram::clone(expected);
                    // Readers infer that there is no counter reset between the histograms of a
                    // chunk.
                    if let Some(previous) = &previous && expected.reset_hint == ResetHint::Unknown {
                        prop_assert!(expected.count >= previous.count);
                        expected.reset_hint = ResetHint::NotReset;
                    }
                    prop_assert!(found.is_bitwise_equal(&expected), "{found:?}\n{expected:?}");
                }
                previous = Some(found);
                position += 1;
            }
        }
        prop_assert_eq!(position, data.timestamps.len());
    }

    #[test]
    fn decoding_random_read_requests_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        let _ = decode_remote_read_request(&bytes);
    }
}

#[test]
fn xor_chunk_has_the_expected_bytes() {
    // Samples ten seconds apart: the second repeats the first value, and the third changes it.
    let data = test_series(vec![1_000, 11_000, 21_000], vec![1.0, 1.0, 2.0]);
    let chunk = &encode_samples_as_chunks(&data)[0];
    assert_eq!(
        (chunk.kind, chunk.min_time, chunk.max_time),
        (ChunkKind::Xor, 1_000, 21_000)
    );

    let expected = [
        0,
        3, // chunk header: three samples
        0xd0,
        0x0f, // first timestamp: 1000 as a zigzag varint
        0x3f,
        0xf0,
        0,
        0,
        0,
        0,
        0,
        0, // first value: 1.0 as 64 raw bits
        0x90,
        0x4e, // delta to the second timestamp: 10000 as a varint
        // Second sample: 0 = same value. Third sample: 0 = same timestamp delta; 11 = new XOR
        // window, 00001 leading zeros, 001011 significant bits, then eleven ones.
        0b0011_0000,
        0b1001_0111,
        0b1111_1111,
        0b1100_0000,
    ];
    assert_eq!(chunk.bytes, expected);
}

fn build_remote_read_request(queries: &[&[(u64, &str, &str)]], accepted: &[u64]) -> Vec<u8> {
    let mut writer = WireWriter::default();
    for matchers in queries {
        writer.write_message(1, |query| {
            query.write_uint(1, 1_000);
            query.write_uint(2, 2_000);
            for (kind, name, value) in *matchers {
                query.write_message(3, |out| {
                    out.write_uint(1, *kind);
                    out.write_bytes(2, name.as_bytes());
                    out.write_bytes(3, value.as_bytes());
                });
            }
            query.write_message(4, |hints| hints.write_bytes(2, b"rate"));
        });
    }
    writer.write_packed_varints(2, accepted.iter().copied());
    writer.out
}

#[test]
fn remote_read_requests_are_decoded_or_rejected_with_a_reason() {
    let request = decode_remote_read_request(&build_remote_read_request(
        &[&[(0, "__name__", "up"), (3, "job", "a.*")], &[]],
        &[7, 1, 0],
    ))
    .unwrap();
    assert_eq!(request.response, ResponseKind::Chunks);
    assert_eq!(request.queries.len(), 2);
    assert_eq!(
        request.queries[0].range,
        model::TimeRange::from_inclusive_bounds(1_000, 2_000)
    );
    assert_eq!(request.queries[0].matchers[1].match_op(), MatchOp::NotRegex);
    assert_eq!(
        decode_remote_read_request(&build_remote_read_request(&[], &[]))
            .unwrap()
            .response,
        ResponseKind::Samples
    );

    let decode_error = |body: &[u8]| decode_remote_read_request(body).unwrap_err().to_string();
    assert!(
        decode_error(&build_remote_read_request(&[], &[9]))
            .contains("does not support any of the requested response types: [9]")
    );
    assert!(
        decode_error(&build_remote_read_request(&[&[(4, "a", "b")]], &[]))
            .contains("invalid matcher type")
    );
    assert!(
        decode_error(&build_remote_read_request(&[&[(0, "", "b")]], &[]))
            .contains("without a label name")
    );
    assert!(
        decode_error(&build_remote_read_request(&[&[(2, "a", "(")]], &[]))
            .contains("matcher of label \"a\"")
    );

    let too_many_queries: Vec<&[(u64, &str, &str)]> = vec![&[]; 101];
    assert!(
        decode_error(&build_remote_read_request(&too_many_queries, &[]))
            .contains("101 is over the limit of 100")
    );
    let too_many_matchers = vec![(0, "a", "b"); 1_001];
    assert!(
        decode_error(&build_remote_read_request(&[&too_many_matchers], &[]))
            .contains("1001 is over the limit of 1000")
    );
    assert!(matches!(
        decode_remote_read_request(&[0x0a, 200]),
        Err(DecodeError::Wire { .. })
    ));
}

#[test]
fn remote_read_responses_include_all_samples_and_external_labels() {
    let mut data = test_series(vec![5, 6], vec![-0.0, 1.0]);
    data.histograms.push((
        1,
        Arc::new(test_histogram([1, 2, 3], ResetHint::Gauge, true, false)),
    ));
    let external = Labels::from_pairs([("a", "other"), ("region", "x")]).unwrap();
    let body = encode_remote_read_response(&[vec![encode_time_series(&data, &external)], vec![]]);

    let mut wire = WireReader::new(&body, "response");
    wire.read_tag().unwrap();
    let mut result = wire.read_message("result").unwrap();
    result.read_tag().unwrap();
    let mut series = result.read_message("series").unwrap();

    let mut fields = Vec::new();
    let mut labels = Vec::new();
    while !series.is_at_end() {
        let (field, kind) = series.read_tag().unwrap();
        assert_eq!(kind, Kind::Bytes);
        fields.push(field);
        let mut inner = series.read_message("inner").unwrap();
        if field == 1 {
            inner.read_tag().unwrap();
            let name = inner.read_string().unwrap();
            inner.read_tag().unwrap();
            labels.push((name, inner.read_string().unwrap()));
        }
    }

    assert_eq!(fields, [1, 1, 1, 2, 4]);
    assert_eq!(labels, [("__name__", "m"), ("a", "b"), ("region", "x")]);
    assert_eq!(wire.read_tag().unwrap(), (1, Kind::Bytes));
    assert!(wire.read_message("second").unwrap().is_at_end() && wire.is_at_end());
}

#[test]
fn streamed_remote_read_frames_have_length_checksum_and_a_bounded_size() {
    let data = test_series(
        (0..1_000).map(|i| i * 15_000).collect(),
        (0..1_000).map(|i| f64::from(i) / 3.0).collect(),
    );
    let chunks = encode_samples_as_chunks(&data);
    let mut out = Vec::new();
    write_chunked_frames(
        &mut out,
        &merge_external_labels(&data.labels, &Labels::empty()),
        &chunks,
        1,
        2_000,
    );

    let mut wire = WireReader::new(&out, "frames");
    let mut frames = 0;
    let mut chunk_count = 0;
    while !wire.is_at_end() {
        let length = wire.read_varint().unwrap() as usize;
        let start = wire.position + 4;
        let checksum = u32::from_be_bytes(out[start - 4..start].try_into().unwrap());
        let frame = &out[start..start + length];
        assert_eq!(checksum, crc32c::crc32c(frame));
        assert!(length < 3_500, "{length}");

        let mut message = WireReader::new(frame, "frame");
        message.read_tag().unwrap();
        let mut series = message.read_message("series").unwrap();
        while !series.is_at_end() {
            let (field, kind) = series.read_tag().unwrap();
            chunk_count += usize::from(field == 2);
            series.skip_value(kind).unwrap();
        }
        assert_eq!(message.read_tag().unwrap(), (2, Kind::Varint));
        assert_eq!(message.read_varint(), Ok(1));
        frames += 1;
        wire.position = start + length;
    }

    assert_eq!(chunk_count, chunks.len());
    assert!(frames > 2, "{frames}");
}
