//! Reads OTLP data points of any type into a reusable buffer.

use std::borrow::Cow;

use model::{Exemplar, Labels};

use super::value::Attributes;
use crate::DecodeError;
use crate::wire::{Kind, WireReader, decode_zigzag};

/// The maximum number of buckets, bounds, quantiles or exemplars of a point. No reasonable point
/// has more.
const MAX_LIST_LEN: usize = 65_536;
/// As upstream, an exemplar's attributes are dropped if its labels have more characters than this.
const MAX_EXEMPLAR_CHARS: usize = 128;
/// The bit in a data point's flags that marks it as having no recorded value, OTLP's equivalent of
/// a staleness marker.
const NO_RECORDED_VALUE: u64 = 1;

/// The protobuf message type of a metric's data points.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PointType {
    /// An OTLP `NumberDataPoint`, which belongs to a gauge or a sum.
    Number,
    /// An OTLP `HistogramDataPoint`, which has explicit bucket bounds.
    Histogram,
    /// An OTLP `ExponentialHistogramDataPoint`, which becomes a native histogram.
    Exponential,
    /// An OTLP `SummaryDataPoint`, which has quantiles, a count and a sum.
    Summary,
}

/// The positive or the negative buckets of an OTLP exponential histogram.
#[derive(Debug, Default)]
pub(super) struct BucketRange {
    pub(super) offset: i64,
    pub(super) counts: Vec<u64>,
}

/// A decoded exemplar of a data point, or `None` if it has no value or its labels are invalid.
pub(super) type PointExemplar = Option<Exemplar>;

/// A decoded OTLP data point of any type.
#[derive(Debug)]
pub(super) struct Point<'a> {
    pub(super) attributes: Attributes<'a>,
    pub(super) start_nanos: u64,
    pub(super) time_nanos: u64,
    pub(super) flags: u64,
    pub(super) value: Option<f64>,
    pub(super) count: u64,
    pub(super) sum: Option<f64>,
    pub(super) counts: Vec<u64>,
    pub(super) bounds: Vec<f64>,
    pub(super) scale: i64,
    pub(super) zero_count: u64,
    pub(super) zero_threshold: f64,
    pub(super) positive: BucketRange,
    pub(super) negative: BucketRange,
    pub(super) quantiles: Vec<(f64, f64)>,
    pub(super) exemplars: Vec<PointExemplar>,
}

impl<'a> Point<'a> {
    pub(super) fn new() -> Self {
        Self {
            attributes: Attributes::new(),
            start_nanos: 0,
            time_nanos: 0,
            flags: 0,
            value: None,
            count: 0,
            sum: None,
            counts: Vec::new(),
            bounds: Vec::new(),
            scale: 0,
            zero_count: 0,
            zero_threshold: 0.0,
            positive: BucketRange::default(),
            negative: BucketRange::default(),
            quantiles: Vec::new(),
            exemplars: Vec::new(),
        }
    }

    /// Returns the point's timestamp in milliseconds.
    pub(super) fn timestamp(&self) -> i64 {
        nanos_to_millis(self.time_nanos)
    }

    /// Returns the point's start timestamp in milliseconds, or 0 if it is unknown.
    pub(super) fn start_timestamp(&self) -> i64 {
        nanos_to_millis(self.start_nanos)
    }

    /// Returns whether the `NO_RECORDED_VALUE` flag is set.
    pub(super) fn has_no_recorded_value_flag(&self) -> bool {
        self.flags & NO_RECORDED_VALUE != 0
    }

    /// Returns whether this is a number point with neither a value nor the `NO_RECORDED_VALUE`
    /// flag, which is invalid.
    pub(super) fn is_number_point_without_value(&self, point_type: PointType) -> bool {
        point_type == PointType::Number
            && self.value.is_none()
            && !self.has_no_recorded_value_flag()
    }

    fn clear(&mut self) {
        self.attributes.clear();
        for list in [
            &mut self.counts,
            &mut self.positive.counts,
            &mut self.negative.counts,
        ] {
            list.clear();
        }
        self.bounds.clear();
        self.quantiles.clear();
        self.exemplars.clear();
        (
            self.start_nanos,
            self.time_nanos,
            self.flags,
            self.count,
            self.zero_count,
        ) = (0, 0, 0, 0, 0);
        (self.value, self.sum, self.zero_threshold, self.scale) = (None, None, 0.0, 0);
        (self.positive.offset, self.negative.offset) = (0, 0);
    }

    /// Replaces the contents of `self` with the data point in `wire`.
    pub(super) fn read_data_point(
        &mut self,
        point_type: PointType,
        mut wire: WireReader<'a>,
    ) -> Result<(), DecodeError> {
        self.clear();
        while !wire.is_at_end() {
            let (field, kind) = wire.read_tag()?;
            match point_type {
                PointType::Number => self.read_number_point_field(field, kind, &mut wire)?,
                PointType::Histogram => self.read_histogram_point_field(field, kind, &mut wire)?,
                PointType::Exponential => {
                    self.read_exponential_histogram_point_field(field, kind, &mut wire)?
                }
                PointType::Summary => self.read_summary_point_field(field, kind, &mut wire)?,
            }
        }
        Ok(())
    }

    fn read_number_point_field(
        &mut self,
        field: u32,
        kind: Kind,
        wire: &mut WireReader<'a>,
    ) -> Result<(), DecodeError> {
        match field {
            2 => self.start_nanos = read_fixed64(wire, kind)?,
            3 => self.time_nanos = read_fixed64(wire, kind)?,
            4 => self.value = Some(f64::from_bits(read_fixed64(wire, kind)?)),
            5 => self.add_exemplar(wire, kind)?,
            6 => self.value = Some(read_fixed64(wire, kind)? as i64 as f64),
            7 => self.add_attribute(wire, kind)?,
            8 => self.flags = read_varint(wire, kind)?,
            _ => wire.skip_value(kind)?,
        }
        Ok(())
    }

    fn read_histogram_point_field(
        &mut self,
        field: u32,
        kind: Kind,
        wire: &mut WireReader<'a>,
    ) -> Result<(), DecodeError> {
        match field {
            2 => self.start_nanos = read_fixed64(wire, kind)?,
            3 => self.time_nanos = read_fixed64(wire, kind)?,
            4 => self.count = read_fixed64(wire, kind)?,
            5 => self.sum = Some(f64::from_bits(read_fixed64(wire, kind)?)),
            6 => wire.read_fixed64s(kind, |count| {
                push_unless_over_length_limit(&mut self.counts, count)
            })?,
            7 => wire.read_fixed64s(kind, |bits| {
                push_unless_over_length_limit(&mut self.bounds, f64::from_bits(bits))
            })?,
            8 => self.add_exemplar(wire, kind)?,
            9 => self.add_attribute(wire, kind)?,
            10 => self.flags = read_varint(wire, kind)?,
            _ => wire.skip_value(kind)?,
        }
        crate::fail_if_over_decode_limit(
            "buckets of a data point",
            self.counts.len().max(self.bounds.len()),
            MAX_LIST_LEN,
        )
    }

    fn read_exponential_histogram_point_field(
        &mut self,
        field: u32,
        kind: Kind,
        wire: &mut WireReader<'a>,
    ) -> Result<(), DecodeError> {
        match field {
            1 => self.add_attribute(wire, kind)?,
            2 => self.start_nanos = read_fixed64(wire, kind)?,
            3 => self.time_nanos = read_fixed64(wire, kind)?,
            4 => self.count = read_fixed64(wire, kind)?,
            5 => self.sum = Some(f64::from_bits(read_fixed64(wire, kind)?)),
            6 => self.scale = read_sint32(wire, kind)?,
            7 => self.zero_count = read_fixed64(wire, kind)?,
            8 => self.positive.read_buckets(wire, kind)?,
            9 => self.negative.read_buckets(wire, kind)?,
            10 => self.flags = read_varint(wire, kind)?,
            11 => self.add_exemplar(wire, kind)?,
            14 => self.zero_threshold = f64::from_bits(read_fixed64(wire, kind)?),
            _ => wire.skip_value(kind)?,
        }
        Ok(())
    }

    fn read_summary_point_field(
        &mut self,
        field: u32,
        kind: Kind,
        wire: &mut WireReader<'a>,
    ) -> Result<(), DecodeError> {
        match field {
            2 => self.start_nanos = read_fixed64(wire, kind)?,
            3 => self.time_nanos = read_fixed64(wire, kind)?,
            4 => self.count = read_fixed64(wire, kind)?,
            5 => self.sum = Some(f64::from_bits(read_fixed64(wire, kind)?)),
            6 => self
                .quantiles
                .push(decode_quantile(read_nested_protobuf_message(
                    wire, kind, "quantile",
                )?)?),
            7 => self.add_attribute(wire, kind)?,
            8 => self.flags = read_varint(wire, kind)?,
            _ => wire.skip_value(kind)?,
        }
        crate::fail_if_over_decode_limit(
            "quantiles of a data point",
            self.quantiles.len(),
            MAX_LIST_LEN,
        )
    }

    fn add_attribute(&mut self, wire: &mut WireReader<'a>, kind: Kind) -> Result<(), DecodeError> {
        let message = read_nested_protobuf_message(wire, kind, "attribute")?;
        self.attributes.read_attribute(message)
    }

    fn add_exemplar(&mut self, wire: &mut WireReader<'a>, kind: Kind) -> Result<(), DecodeError> {
        let message = read_nested_protobuf_message(wire, kind, "exemplar")?;
        self.exemplars.push(decode_exemplar(message)?);
        crate::fail_if_over_decode_limit(
            "exemplars of a data point",
            self.exemplars.len(),
            MAX_LIST_LEN,
        )
    }
}

impl BucketRange {
    fn read_buckets(&mut self, wire: &mut WireReader<'_>, kind: Kind) -> Result<(), DecodeError> {
        let mut message = read_nested_protobuf_message(wire, kind, "buckets")?;
        while !message.is_at_end() {
            match message.read_tag()? {
                (1, kind) => self.offset = read_sint32(&mut message, kind)?,
                (2, kind) => message.read_varints(kind, |count| {
                    push_unless_over_length_limit(&mut self.counts, count)
                })?,
                (_, kind) => message.skip_value(kind)?,
            }
        }
        crate::fail_if_over_decode_limit("buckets of a data point", self.counts.len(), MAX_LIST_LEN)
    }
}

/// Appends `value` unless `list` is already longer than `MAX_LIST_LEN`. The caller checks that
/// limit afterwards.
fn push_unless_over_length_limit<T>(list: &mut Vec<T>, value: T) {
    if list.len() <= MAX_LIST_LEN {
        list.push(value);
    }
}

fn read_fixed64(wire: &mut WireReader<'_>, kind: Kind) -> Result<u64, DecodeError> {
    wire.expect_wire_type(kind, Kind::Fixed64)?;
    wire.read_fixed64()
}

fn read_varint(wire: &mut WireReader<'_>, kind: Kind) -> Result<u64, DecodeError> {
    wire.expect_wire_type(kind, Kind::Varint)?;
    wire.read_varint()
}

/// Reads an `sint32`. Excess bits are truncated, as protobuf specifies.
fn read_sint32(wire: &mut WireReader<'_>, kind: Kind) -> Result<i64, DecodeError> {
    read_varint(wire, kind).map(|value| i64::from(decode_zigzag(value) as i32))
}

fn read_nested_protobuf_message<'a>(
    wire: &mut WireReader<'a>,
    kind: Kind,
    path: &'static str,
) -> Result<WireReader<'a>, DecodeError> {
    wire.expect_wire_type(kind, Kind::Bytes)?;
    wire.read_message(path)
}

/// Converts nanoseconds to milliseconds. As upstream, a time after 2262 wraps around to before
/// 1970.
fn nanos_to_millis(nanos: u64) -> i64 {
    nanos as i64 / 1_000_000
}

fn decode_quantile(mut wire: WireReader<'_>) -> Result<(f64, f64), DecodeError> {
    let mut out = (0.0, 0.0);
    while !wire.is_at_end() {
        match wire.read_tag()? {
            (1, kind) => out.0 = f64::from_bits(read_fixed64(&mut wire, kind)?),
            (2, kind) => out.1 = f64::from_bits(read_fixed64(&mut wire, kind)?),
            (_, kind) => wire.skip_value(kind)?,
        }
    }
    Ok(out)
}

fn decode_exemplar(mut wire: WireReader<'_>) -> Result<PointExemplar, DecodeError> {
    let mut value = None;
    let mut nanos = 0;
    let mut trace_id: &[u8] = &[];
    let mut span_id: &[u8] = &[];
    let mut attributes = Attributes::new();
    while !wire.is_at_end() {
        match wire.read_tag()? {
            (2, kind) => nanos = read_fixed64(&mut wire, kind)?,
            (3, kind) => value = Some(f64::from_bits(read_fixed64(&mut wire, kind)?)),
            (6, kind) => value = Some(read_fixed64(&mut wire, kind)? as i64 as f64),
            (field @ (4 | 5), Kind::Bytes) => {
                let range = wire.read_byte_range()?;
                *(if field == 4 {
                    &mut span_id
                } else {
                    &mut trace_id
                }) = &wire.buf[range];
            }
            (7, kind) => attributes.read_attribute(read_nested_protobuf_message(
                &mut wire,
                kind,
                "exemplar attribute",
            )?)?,
            (_, kind) => wire.skip_value(kind)?,
        }
    }

    let id_label = |name: &'static str, bytes: &[u8]| {
        let is_valid = !bytes.is_empty() && bytes.len() <= 16 && bytes.iter().any(|b| *b != 0);
        is_valid.then(|| {
            (
                Cow::Borrowed(name),
                bytes
                    .iter()
                    .map(|b| format!("{b:02x}"))
                    .collect::<String>()
                    .into(),
            )
        })
    };
    let mut pairs: Vec<(Cow<'_, str>, Cow<'_, str>)> = id_label("trace_id", trace_id)
        .into_iter()
        .chain(id_label("span_id", span_id))
        .collect();

    let count_chars = |name: &str, value: &str| name.chars().count() + value.chars().count();
    let total_chars = pairs.iter().map(|(n, v)| count_chars(n, v)).sum::<usize>()
        + attributes
            .list
            .iter()
            .map(|(n, v)| count_chars(n, v))
            .sum::<usize>();
    if total_chars <= MAX_EXEMPLAR_CHARS {
        pairs.extend(
            attributes
                .list
                .into_iter()
                .map(|(name, value)| (Cow::Borrowed(name), value)),
        );
    }

    let labels = Labels::from_pairs(pairs).ok();
    Ok(value.zip(labels).map(|(value, labels)| Exemplar {
        labels,
        value,
        timestamp: nanos_to_millis(nanos),
    }))
}
