//! Lossless encoding of a native histogram.

use std::sync::Arc;

use model::Histogram;
use model::histogram::{ResetHint, Span};

use super::encoding::{Malformed, WireDecoder, WireEncoder};

const INTEGER: u8 = 1;
const CUSTOM: u8 = 2;

impl WireEncoder {
    pub(crate) fn write_histogram(&mut self, histogram: &Histogram) {
        let custom = histogram.custom_values.as_deref();
        let flags =
            if histogram.integer { INTEGER } else { 0 } | if custom.is_some() { CUSTOM } else { 0 };
        self.write_byte(flags);
        self.write_byte(histogram.reset_hint as u8);
        self.write_byte(histogram.schema as u8);
        for float in [
            histogram.zero_threshold,
            histogram.zero_count,
            histogram.count,
            histogram.sum,
        ] {
            self.write_xor_float(0, float.to_bits());
        }

        for (spans, buckets) in [
            (&histogram.positive_spans, &histogram.positive_buckets),
            (&histogram.negative_spans, &histogram.negative_buckets),
        ] {
            self.write_varint(spans.len() as u64);
            for span in spans {
                self.write_zigzag(span.offset.into());
                self.write_varint(span.length.into());
            }
            self.write_floats(buckets);
        }
        if let Some(custom) = custom {
            self.write_floats(custom);
        }
    }

    fn write_floats(&mut self, floats: &[f64]) {
        self.write_varint(floats.len() as u64);
        for float in floats {
            self.write_xor_float(0, float.to_bits());
        }
    }
}

impl WireDecoder<'_> {
    pub(crate) fn read_histogram(&mut self) -> Result<Arc<Histogram>, Malformed> {
        let flags = self.read_byte()?;
        if flags & !(INTEGER | CUSTOM) != 0 {
            return Err(Malformed("a histogram has unknown flags"));
        }

        let reset_hint = match self.read_byte()? {
            0 => ResetHint::Unknown,
            1 => ResetHint::Reset,
            2 => ResetHint::NotReset,
            3 => ResetHint::Gauge,
            _ => return Err(Malformed("a histogram has an unknown reset hint")),
        };

        let schema = self.read_byte()? as i8;
        let mut float = || self.read_xor_float(0).map(f64::from_bits);
        let zero_threshold = float()?;
        let zero_count = float()?;
        let count = float()?;
        let sum = float()?;
        let positive_spans = self.read_spans()?;
        let positive_buckets = self.read_floats()?;
        let negative_spans = self.read_spans()?;
        let negative_buckets = self.read_floats()?;
        let custom_values = if flags & CUSTOM != 0 {
            Some(self.read_floats()?.into())
        } else {
            None
        };

        Ok(Arc::new(Histogram {
            integer: flags & INTEGER != 0,
            reset_hint,
            schema,
            zero_threshold,
            zero_count,
            count,
            sum,
            positive_spans,
            positive_buckets,
            negative_spans,
            negative_buckets,
            custom_values,
        }))
    }

    fn read_spans(&mut self) -> Result<Vec<Span>, Malformed> {
        let count = self.read_count(2)?;
        let mut spans = Vec::with_capacity(count);
        for _ in 0..count {
            let offset = i32::try_from(self.read_zigzag()?)
                .map_err(|_| Malformed("a span offset is out of range"))?;
            spans.push(Span {
                offset,
                length: self.read_varint_u32()?,
            });
        }
        Ok(spans)
    }

    fn read_floats(&mut self) -> Result<Vec<f64>, Malformed> {
        let count = self.read_count(1)?;
        (0..count)
            .map(|_| self.read_xor_float(0).map(f64::from_bits))
            .collect()
    }
}
