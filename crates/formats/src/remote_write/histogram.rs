//! Decodes the native histograms of remote write, which 1.0 and 2.0 encode identically. Validation
//! is left to `ingest`, so that an inconsistent histogram does not fail the whole request.

use model::Histogram;
use model::histogram::{ResetHint, Span};

use crate::wire::{Kind, WireReader, decode_zigzag};
use crate::{DecodeError, fail_if_over_decode_limit};

/// The maximum number of buckets or spans on each side of a histogram. No reasonable histogram has
/// more.
const MAX_BUCKETS: usize = 65_536;

/// Decodes a histogram, and returns it with its timestamp and start timestamp (0 if unknown).
pub(crate) fn decode_native_histogram_protobuf(
    mut wire: WireReader<'_>,
) -> Result<(Histogram, i64, i64), DecodeError> {
    let mut out = Histogram {
        integer: true,
        ..Histogram::default()
    };
    let mut timestamp = 0;
    let mut start = 0;
    let mut positive = Buckets::default();
    let mut negative = Buckets::default();
    let mut custom = Vec::new();

    while !wire.is_at_end() {
        let (field, kind) = wire.read_tag()?;
        match field {
            1 | 6 => {
                wire.expect_wire_type(kind, Kind::Varint)?;
                let count = wire.read_varint()? as f64;
                if field == 1 {
                    (out.count, out.integer) = (count, true);
                } else {
                    out.zero_count = count;
                }
            }
            2 | 3 | 5 | 7 => {
                wire.expect_wire_type(kind, Kind::Fixed64)?;
                let value = wire.read_double()?;
                match field {
                    2 => (out.count, out.integer) = (value, false),
                    3 => out.sum = value,
                    5 => out.zero_threshold = value,
                    _ => out.zero_count = value,
                }
            }
            4 => {
                wire.expect_wire_type(kind, Kind::Varint)?;
                // Clamp the schema to `i8`. A clamped schema is still invalid, so validation later
                // rejects only this histogram, not the request.
                let schema = decode_zigzag(wire.read_varint()?);
                out.schema = schema.clamp(i64::from(i8::MIN), i64::from(i8::MAX)) as i8;
            }
            8 => negative.read_span(&mut wire, kind)?,
            9 => negative.read_bucket_deltas(&mut wire, kind)?,
            10 => negative.read_float_counts(&mut wire, kind)?,
            11 => positive.read_span(&mut wire, kind)?,
            12 => positive.read_bucket_deltas(&mut wire, kind)?,
            13 => positive.read_float_counts(&mut wire, kind)?,
            14 | 15 | 17 => {
                wire.expect_wire_type(kind, Kind::Varint)?;
                let value = wire.read_varint()?;
                match field {
                    14 => out.reset_hint = decode_reset_hint(value),
                    15 => timestamp = value as i64,
                    _ => start = value as i64,
                }
            }
            16 => {
                wire.read_doubles(
                    kind,
                    &mut custom,
                    "custom bucket boundaries of a histogram",
                    MAX_BUCKETS,
                )?;
            }
            _ => wire.skip_value(kind)?,
        }
    }

    (out.positive_spans, out.positive_buckets) = positive.into_spans_and_counts(out.integer);
    (out.negative_spans, out.negative_buckets) = negative.into_spans_and_counts(out.integer);
    if !custom.is_empty() || out.has_custom_buckets() {
        out.custom_values = Some(custom.into());
    }
    Ok((out, timestamp, start))
}

fn decode_reset_hint(number: u64) -> ResetHint {
    match number {
        1 => ResetHint::Reset,
        2 => ResetHint::NotReset,
        3 => ResetHint::Gauge,
        _ => ResetHint::Unknown,
    }
}

/// The name of the bucket limit in error messages.
const BUCKET_LIMIT_NAME: &str = "buckets of a histogram";

/// The positive or the negative buckets of a histogram. On the wire, integer counts are deltas and
/// float counts are absolute.
#[derive(Default)]
struct Buckets {
    spans: Vec<Span>,
    integers: Vec<f64>,
    last_count: i64,
    floats: Vec<f64>,
}

impl Buckets {
    fn read_span(&mut self, wire: &mut WireReader<'_>, kind: Kind) -> Result<(), DecodeError> {
        wire.expect_wire_type(kind, Kind::Bytes)?;
        let mut message = wire.read_message("histogram span")?;
        let mut span = Span {
            offset: 0,
            length: 0,
        };

        while !message.is_at_end() {
            let (field, kind) = message.read_tag()?;
            match field {
                1 | 2 => {
                    message.expect_wire_type(kind, Kind::Varint)?;
                    let value = message.read_varint()?;
                    // Clamp the offset and length to 32 bits. A clamped span is still invalid, so
                    // validation later rejects only this histogram, not the request.
                    if field == 1 {
                        span.offset = decode_zigzag(value)
                            .clamp(i64::from(i32::MIN), i64::from(i32::MAX))
                            as i32;
                    } else {
                        span.length = u32::try_from(value).unwrap_or(u32::MAX);
                    }
                }
                _ => message.skip_value(kind)?,
            }
        }

        self.spans.push(span);
        fail_if_over_decode_limit("spans of a histogram", self.spans.len(), MAX_BUCKETS)
    }

    fn read_bucket_deltas(
        &mut self,
        wire: &mut WireReader<'_>,
        kind: Kind,
    ) -> Result<(), DecodeError> {
        // Senders put the spans first. Each bucket takes at least a byte, which bounds a wrong span.
        if self.integers.is_empty() {
            let announced: usize = self.spans.iter().map(|span| span.length as usize).sum();
            (self.integers).reserve_exact(announced.min(wire.remaining_len()).min(MAX_BUCKETS));
        }
        wire.try_read_varints(kind, |delta| {
            fail_if_over_decode_limit(BUCKET_LIMIT_NAME, self.integers.len() + 1, MAX_BUCKETS)?;
            self.last_count = self.last_count.saturating_add(decode_zigzag(delta));
            self.integers.push(self.last_count as f64);
            Ok(())
        })
    }

    fn read_float_counts(
        &mut self,
        wire: &mut WireReader<'_>,
        kind: Kind,
    ) -> Result<(), DecodeError> {
        wire.read_doubles(kind, &mut self.floats, BUCKET_LIMIT_NAME, MAX_BUCKETS)
    }

    fn into_spans_and_counts(self, integer: bool) -> (Vec<Span>, Vec<f64>) {
        (
            self.spans,
            if integer { self.integers } else { self.floats },
        )
    }
}
