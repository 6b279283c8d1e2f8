//! Encoding primitives for the query fragments and partial results that nodes exchange: integers,
//! floats, runs of floats, labels and histograms.
//!
//! Integers are 7-bit varints, low bits first; signed ones use zigzag. A list begins with its
//! length, which is checked against the remaining bytes (or its memory against the budget) before
//! anything is allocated. `fragment.rs` and `partial.rs` define the meaning of the values.

use std::sync::Arc;

use model::histogram::{ResetHint, Span};
use model::varint::{self, VarintError};
use model::{Code, Failure, Histogram, Labels};

use crate::column::{ABSENT, is_missing_value_marker};

/// Creates the error for a corrupt encoding of a query fragment or partial result, detected at the
/// byte `offset`.
pub(crate) fn corruption_error(reason: &str, offset: usize) -> Failure {
    Failure::new(
        Code::Invalid,
        format!("encoded query is corrupt at offset {offset}: {reason}"),
    )
}

/// Encodes values into a byte buffer.
#[derive(Debug, Default)]
pub(crate) struct Writer {
    pub(crate) bytes: Vec<u8>,
}

impl Writer {
    pub(crate) fn write_u8(&mut self, value: u8) {
        self.bytes.push(value);
    }

    pub(crate) fn write_varint(&mut self, value: u64) {
        varint::push_varint(&mut self.bytes, value);
    }

    pub(crate) fn write_signed_varint(&mut self, value: i64) {
        self.write_varint(varint::zigzag(value));
    }

    pub(crate) fn write_float(&mut self, value: f64) {
        self.bytes.extend_from_slice(&value.to_bits().to_le_bytes());
    }

    pub(crate) fn write_length_prefixed_bytes(&mut self, bytes: &[u8]) {
        self.write_varint(bytes.len() as u64);
        self.bytes.extend_from_slice(bytes);
    }

    pub(crate) fn write_text(&mut self, text: &str) {
        self.write_length_prefixed_bytes(text.as_bytes());
    }

    /// Writes `labels` as the length of the prefix shared with `previous`, followed by the
    /// remaining bytes.
    pub(crate) fn write_labels(&mut self, labels: &Labels, previous: &Labels) {
        let new = labels.as_bytes();
        let old = previous.as_bytes();
        let shared = new.iter().zip(old).take_while(|(a, b)| a == b).count();
        self.write_varint(shared as u64);
        self.write_length_prefixed_bytes(&new[shared..]);
    }

    /// Writes floats as runs: absent values, repeated values, delta-encoded integers or raw bits.
    pub(crate) fn write_floats(&mut self, values: &[f64]) {
        let mut position = 0;
        let mut last_integer = 0i64;
        while position < values.len() {
            let (kind, len) = choose_next_float_run_encoding(&values[position..]);
            self.write_varint((len as u64) << 2 | kind as u64);
            let run_values = &values[position..position + len];
            match kind {
                RunKind::Absent => {}
                RunKind::Equal => self.write_float(run_values[0]),
                RunKind::Integer => {
                    for value in run_values {
                        let integer = *value as i64;
                        self.write_signed_varint(integer.wrapping_sub(last_integer));
                        last_integer = integer;
                    }
                }
                RunKind::Bits => run_values.iter().for_each(|v| self.write_float(*v)),
            }
            position += len;
        }
    }

    /// Writes `count` floats: `values` from position `first` on, and `padding` before and after
    /// them. The output does not depend on how much padding `values` itself begins or ends with.
    pub(crate) fn write_padded_floats(
        &mut self,
        count: usize,
        (first, values): (usize, &[f64]),
        padding: f64,
    ) {
        let is_value = |v: &f64| v.to_bits() != padding.to_bits();
        let Some((start, last)) =
            (values.iter().position(is_value)).zip(values.iter().rposition(is_value))
        else {
            return self.write_padding(count, padding);
        };
        self.write_padding(first + start, padding);
        self.write_floats(&values[start..=last]);
        self.write_padding(count - (first + last + 1), padding);
    }

    fn write_padding(&mut self, len: usize, padding: f64) {
        if len == 0 {
            return;
        }
        if is_missing_value_marker(padding) {
            self.write_varint((len as u64) << 2 | RunKind::Absent as u64);
        } else {
            self.write_varint((len as u64) << 2 | RunKind::Equal as u64);
            self.write_float(padding);
        }
    }

    pub(crate) fn write_histogram(&mut self, h: &Histogram) {
        let hint = match h.reset_hint {
            ResetHint::Unknown => 0,
            ResetHint::Reset => 1,
            ResetHint::NotReset => 2,
            ResetHint::Gauge => 3,
        };
        self.write_u8(hint | u8::from(h.integer) << 2 | u8::from(h.custom_values.is_some()) << 3);
        self.write_u8(h.schema as u8);
        self.write_floats(&[h.zero_threshold, h.zero_count, h.count, h.sum]);

        for (spans, buckets) in [
            (&h.positive_spans, &h.positive_buckets),
            (&h.negative_spans, &h.negative_buckets),
        ] {
            self.write_varint(spans.len() as u64);
            for span in spans {
                self.write_signed_varint(span.offset.into());
                self.write_varint(span.length.into());
            }
            self.write_varint(buckets.len() as u64);
            self.write_floats(buckets);
        }

        if let Some(bounds) = &h.custom_values {
            self.write_varint(bounds.len() as u64);
            self.write_floats(bounds);
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RunKind {
    Absent = 0,
    Equal = 1,
    Integer = 2,
    Bits = 3,
}

/// Whether `value` is an integer that is small enough for differences not to overflow.
fn is_small_integer(value: f64) -> bool {
    value.abs() < 9e15 && (value as i64 as f64).to_bits() == value.to_bits()
}

/// Returns the encoding and length of the first run of floats in `values`, which must not be empty.
fn choose_next_float_run_encoding(values: &[f64]) -> (RunKind, usize) {
    let first = values[0];
    let repeats = values
        .iter()
        .take_while(|v| v.to_bits() == first.to_bits())
        .count();
    if is_missing_value_marker(first) {
        return (RunKind::Absent, repeats);
    }
    if repeats >= 3 || repeats == values.len() && !is_small_integer(first) {
        return (RunKind::Equal, repeats);
    }

    let starts_equal_run = |index: usize| {
        values.len() - index >= 3
            && values[index..index + 3]
                .iter()
                .all(|v| v.to_bits() == values[index].to_bits())
    };
    let is_integer = is_small_integer(first);
    let mut len = 1;
    while len < values.len()
        && !is_missing_value_marker(values[len])
        && is_small_integer(values[len]) == is_integer
        && !starts_equal_run(len)
    {
        len += 1;
    }
    (
        if is_integer {
            RunKind::Integer
        } else {
            RunKind::Bits
        },
        len,
    )
}

/// Decodes values from a byte slice.
#[derive(Debug)]
pub(crate) struct Reader<'b> {
    bytes: &'b [u8],
    position: usize,
}

impl<'b> Reader<'b> {
    pub(crate) fn new(bytes: &'b [u8]) -> Self {
        Self { bytes, position: 0 }
    }

    pub(crate) fn corruption_error(&self, reason: &str) -> Failure {
        corruption_error(reason, self.position)
    }

    pub(crate) fn remaining_len(&self) -> usize {
        self.bytes.len() - self.position
    }

    /// Fails if there are unread bytes.
    pub(crate) fn ensure_no_trailing_bytes(&self) -> Result<(), Failure> {
        if self.remaining_len() == 0 {
            Ok(())
        } else {
            Err(self.corruption_error("trailing bytes"))
        }
    }

    pub(crate) fn read_u8(&mut self) -> Result<u8, Failure> {
        let byte = *self
            .bytes
            .get(self.position)
            .ok_or_else(|| self.corruption_error("truncated"))?;
        self.position += 1;
        Ok(byte)
    }

    /// Consumes the next byte if it equals `byte`, and returns whether it did.
    pub(crate) fn skip_byte_if_equal(&mut self, byte: u8) -> bool {
        let is_next = self.bytes.get(self.position) == Some(&byte);
        self.position += usize::from(is_next);
        is_next
    }

    pub(crate) fn read_flag(&mut self) -> Result<bool, Failure> {
        match self.read_u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(self.corruption_error("a flag that is neither 0 nor 1")),
        }
    }

    pub(crate) fn read_varint(&mut self) -> Result<u64, Failure> {
        let (value, len) = varint::read_varint(&self.bytes[self.position..]).map_err(|error| {
            self.corruption_error(match error {
                VarintError::Truncated => "truncated",
                VarintError::Overflow => "an integer of more than 64 bits",
            })
        })?;
        self.position += len;
        Ok(value)
    }

    pub(crate) fn read_signed_varint(&mut self) -> Result<i64, Failure> {
        self.read_varint().map(varint::unzigzag)
    }

    pub(crate) fn read_float(&mut self) -> Result<f64, Failure> {
        let bytes = self.read_bytes(8)?;
        let mut bits = [0; 8];
        bits.copy_from_slice(bytes);
        Ok(f64::from_bits(u64::from_le_bytes(bits)))
    }

    fn read_bytes(&mut self, len: usize) -> Result<&'b [u8], Failure> {
        let bytes = self.bytes[self.position..]
            .get(..len)
            .ok_or_else(|| self.corruption_error("truncated"))?;
        self.position += len;
        Ok(bytes)
    }

    /// Reads the length of a list whose items take at least `min_item_bytes` each, and checks it
    /// against the remaining bytes.
    pub(crate) fn read_list_len(&mut self, min_item_bytes: usize) -> Result<usize, Failure> {
        let count = self.read_varint()?;
        match usize::try_from(count) {
            Ok(count) if count <= self.remaining_len() / min_item_bytes.max(1) => Ok(count),
            _ => Err(self.corruption_error("a length beyond the end")),
        }
    }

    pub(crate) fn read_length_prefixed_bytes(&mut self) -> Result<&'b [u8], Failure> {
        let len = self.read_list_len(1)?;
        self.read_bytes(len)
    }

    pub(crate) fn read_text(&mut self) -> Result<String, Failure> {
        let bytes = self.read_length_prefixed_bytes()?;
        String::from_utf8(bytes.to_vec())
            .map_err(|_| self.corruption_error("text that is not UTF-8"))
    }

    pub(crate) fn read_labels(&mut self, previous: &Labels) -> Result<Labels, Failure> {
        let shared = usize::try_from(self.read_varint()?).unwrap_or(usize::MAX);
        let prefix = previous
            .as_bytes()
            .get(..shared)
            .ok_or_else(|| self.corruption_error("shared label prefix is too long"))?;
        let suffix = self.read_length_prefixed_bytes()?;
        let bytes = [prefix, suffix].concat();
        Labels::from_canonical_bytes(&bytes).map_err(|e| self.corruption_error(&e.to_string()))
    }

    /// Reads `count` floats. The caller must have checked that they fit into memory.
    pub(crate) fn read_floats(&mut self, count: usize) -> Result<Vec<f64>, Failure> {
        let mut values = Vec::with_capacity(count);
        self.read_float_runs(count, None, &mut values)?;
        Ok(values)
    }

    /// Reads `count` floats, but leaves out a run of `padding` at either end. Returns the others,
    /// and the position of the first.
    pub(crate) fn read_padded_floats(
        &mut self,
        count: usize,
        padding: f64,
    ) -> Result<(usize, Vec<f64>), Failure> {
        let mut values = Vec::new();
        let first = self.read_float_runs(count, Some(padding.to_bits()), &mut values)?;
        Ok((first, values))
    }

    fn read_float_runs(
        &mut self,
        count: usize,
        padding_bits: Option<u64>,
        values: &mut Vec<f64>,
    ) -> Result<usize, Failure> {
        let mut first = 0;
        let mut last_integer = 0i64;
        while first + values.len() < count {
            let remaining = count - first - values.len();
            let header = self.read_varint()?;
            let len = usize::try_from(header >> 2).unwrap_or(usize::MAX);
            if len == 0 || len > remaining {
                return Err(self.corruption_error("a run of floats with an invalid length"));
            }

            match header & 3 {
                kind @ (0 | 1) => {
                    let value = if kind == 0 {
                        ABSENT
                    } else {
                        self.read_float()?
                    };
                    match padding_bits == Some(value.to_bits()) {
                        true if len == remaining => break,
                        true if values.is_empty() => first += len,
                        _ => values.resize(values.len() + len, value),
                    }
                }
                2 => {
                    for _ in 0..len {
                        last_integer = last_integer.wrapping_add(self.read_signed_varint()?);
                        values.push(last_integer as f64);
                    }
                }
                _ => {
                    for _ in 0..len {
                        values.push(self.read_float()?);
                    }
                }
            }
        }
        Ok(first)
    }

    /// Reads a length-prefixed list of at most `limit` floats.
    pub(crate) fn read_float_list(&mut self, limit: usize) -> Result<Vec<f64>, Failure> {
        let count = usize::try_from(self.read_varint()?).unwrap_or(usize::MAX);
        if count > limit {
            return Err(self.corruption_error("too many floats"));
        }
        self.read_floats(count)
    }

    pub(crate) fn read_histogram(&mut self) -> Result<Histogram, Failure> {
        let flags = self.read_u8()?;
        let schema = self.read_u8()? as i8;
        let header = self.read_floats(4)?;

        let mut sides = [(Vec::new(), Vec::new()), (Vec::new(), Vec::new())];
        for (spans, buckets) in &mut sides {
            let count = self.read_list_len(2)?;
            spans.reserve_exact(count);
            for _ in 0..count {
                let offset = i32::try_from(self.read_signed_varint()?);
                let length = u32::try_from(self.read_varint()?);
                let (Ok(offset), Ok(length)) = (offset, length) else {
                    return Err(self.corruption_error("a span beyond 32 bits"));
                };
                spans.push(Span { offset, length });
            }
            *buckets = self.read_float_list(MAX_BUCKETS)?;
        }

        let custom_values: Option<Arc<[f64]>> = if flags & 8 == 0 {
            None
        } else {
            Some(self.read_float_list(MAX_BUCKETS)?.into())
        };
        let [
            (positive_spans, positive_buckets),
            (negative_spans, negative_buckets),
        ] = sides;
        Ok(Histogram {
            integer: flags & 4 != 0,
            reset_hint: match flags & 3 {
                0 => ResetHint::Unknown,
                1 => ResetHint::Reset,
                2 => ResetHint::NotReset,
                _ => ResetHint::Gauge,
            },
            schema,
            zero_threshold: header[0],
            zero_count: header[1],
            count: header[2],
            sum: header[3],
            positive_spans,
            positive_buckets,
            negative_spans,
            negative_buckets,
            custom_values,
        })
    }
}

/// The maximum number of positive or negative buckets in a decoded histogram.
pub(crate) const MAX_BUCKETS: usize = 1 << 20;

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn arbitrary_float_strategy() -> impl Strategy<Value = f64> {
        prop_oneof![
            Just(ABSENT),
            Just(-0.0),
            Just(f64::NAN),
            (0i32..3).prop_map(f64::from),
            any::<i64>().prop_map(|v| v as f64),
            any::<f64>(),
        ]
    }

    fn to_bit_patterns(values: &[f64]) -> Vec<u64> {
        values.iter().map(|v| v.to_bits()).collect()
    }

    proptest! {
        #[test]
        fn floats_round_trip_bit_exactly(values in prop::collection::vec(arbitrary_float_strategy(), 0..80)) {
            let mut writer = Writer::default();
            writer.write_floats(&values);
            let mut reader = Reader::new(&writer.bytes);
            prop_assert_eq!(to_bit_patterns(&reader.read_floats(values.len()).unwrap()), to_bit_patterns(&values));
            reader.ensure_no_trailing_bytes().unwrap();
        }

        #[test]
        fn padded_floats_decode_like_the_whole_list(
            values in prop::collection::vec(arbitrary_float_strategy(), 0..20), before in 0usize..5, after in 0usize..5,
            padding in prop_oneof![Just(ABSENT), Just(0.0)],
        ) {
            let whole = [vec![padding; before], values.clone(), vec![padding; after]].concat();
            let mut writer = Writer::default();
            writer.write_padded_floats(whole.len(), (before, &values), padding);
            let decoded = Reader::new(&writer.bytes).read_floats(whole.len()).unwrap();
            prop_assert_eq!(to_bit_patterns(&decoded), to_bit_patterns(&whole));

            let (first, trimmed) = Reader::new(&writer.bytes).read_padded_floats(whole.len(), padding).unwrap();
            prop_assert!(trimmed.len() <= values.len());
            let mut again = Writer::default();
            again.write_padded_floats(whole.len(), (first, &trimmed), padding);
            prop_assert_eq!(again.bytes, writer.bytes);
        }

        #[test]
        fn integers_round_trip(a in any::<u64>(), b in any::<i64>()) {
            let mut writer = Writer::default();
            writer.write_varint(a);
            writer.write_signed_varint(b);
            let mut reader = Reader::new(&writer.bytes);
            prop_assert_eq!((reader.read_varint().unwrap(), reader.read_signed_varint().unwrap()), (a, b));
        }

        #[test]
        fn histograms_round_trip_and_garbage_is_an_error(
            counts in prop::collection::vec(0u32..9, 0..6), sum in any::<f64>(), schema in -4i8..9,
            noise in prop::collection::vec(any::<u8>(), 0..60),
        ) {
            let h = Histogram {
                schema,
                sum,
                integer: true,
                positive_spans: vec![Span { offset: -3, length: counts.len() as u32 }],
                positive_buckets: counts.iter().map(|c| f64::from(*c)).collect(),
                custom_values: (schema == 0).then(|| Arc::from(&[1.0, 2.5][..])),
                ..Histogram::default()
            };

            let mut writer = Writer::default();
            writer.write_histogram(&h);
            prop_assert!(Reader::new(&writer.bytes).read_histogram().unwrap().is_bitwise_equal(&h));
            for len in 0..writer.bytes.len() {
                prop_assert!(Reader::new(&writer.bytes[..len]).read_histogram().is_err());
            }
            // Random bytes may or may not decode, but must not cause a panic.
            let _ = Reader::new(&noise).read_histogram();
        }
    }

    #[test]
    fn integral_and_repeated_floats_encode_compactly() {
        let mut writer = Writer::default();
        writer.write_floats(&[5.0; 1000]);
        assert_eq!(writer.bytes.len(), 10);
        let mut writer = Writer::default();
        writer.write_floats(&(0..1000).map(|v| f64::from(v * 3)).collect::<Vec<_>>());
        assert_eq!(writer.bytes.len(), 1002);
    }
}
