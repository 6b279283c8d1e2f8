//! Decodes one `Metric` message and expands it into samples.

use std::sync::Arc;

use model::Histogram;
use model::Labels;
use model::histogram::{ResetHint, Span};
use model::text::truncate_for_message;

use super::{Family, FamilyKind, HistogramOptions, ParsedExemplar, ParsedSample, Value};
use crate::DecodeError;
use crate::buckets::{
    ClassicBuckets, MAX_SCHEMA, MIN_SCHEMA, build_histogram_bucket_spans,
    iter_bucket_indexes_and_counts, reduce_histogram_resolution,
};
use crate::float::format_bucket_boundary;
use crate::series_text::push_series_text;
use crate::wire::{Kind, WireReader, decode_zigzag};

/// The maximum number of buckets, spans, quantiles or exemplars of a metric. No reasonable metric
/// has more.
const MAX_LIST_LEN: usize = 65_536;
/// The maximum size of an exemplar's labels in bytes. Upstream drops exemplars with more than 128
/// characters.
const MAX_EXEMPLAR_LABEL_BYTES: usize = 4096;
/// The finest histogram schema that Prometheus accepts in a scrape. Schemas above [`MAX_SCHEMA`]
/// are reduced for storage.
const MAX_READ_SCHEMA: i64 = 52;

/// String buffers for metric names and series, reused across metrics to avoid allocations.
#[derive(Debug, Default)]
pub(super) struct SeriesBuffers {
    name: String,
    series: String,
}

/// A decoded `io.prometheus.client.Metric`. Only the fields for the type of its family are used.
#[derive(Default)]
pub(super) struct Metric<'a> {
    labels: Vec<(&'a str, &'a str)>,
    timestamp: i64,
    /// The value of a gauge, counter or untyped metric.
    simple: SimpleMetric<'a>,
    summary: Summary,
    histogram: RawHistogram<'a>,
}

#[derive(Default)]
struct SimpleMetric<'a> {
    value: f64,
    start: i64,
    exemplar: Option<WireReader<'a>>,
}

#[derive(Default)]
struct Summary {
    count: u64,
    sum: f64,
    quantiles: Vec<(f64, f64)>,
    start: i64,
}

/// The spans and counts of the positive or the negative buckets of a native histogram.
#[derive(Default)]
struct NativeBuckets {
    spans: Vec<Span>,
    last_count: i64,
    /// The absolute bucket counts of an integer histogram, accumulated from the deltas on the wire.
    integers: Vec<f64>,
    floats: Vec<f64>,
}

struct Bucket<'a> {
    boundary: f64,
    count: f64,
    exemplar: Option<WireReader<'a>>,
}

#[derive(Default)]
struct RawHistogram<'a> {
    count: u64,
    count_float: f64,
    sum: f64,
    buckets: Vec<Bucket<'a>>,
    start: i64,
    schema: i64,
    zero_threshold: f64,
    zero_count: u64,
    zero_count_float: f64,
    negative: NativeBuckets,
    positive: NativeBuckets,
    exemplars: Vec<WireReader<'a>>,
}

fn read_nested_protobuf_message<'a>(
    wire: &mut WireReader<'a>,
    kind: Kind,
    path: &'static str,
) -> Result<WireReader<'a>, DecodeError> {
    wire.expect_wire_type(kind, Kind::Bytes)?;
    wire.read_message(path)
}

fn read_protobuf_varint_field(wire: &mut WireReader<'_>, kind: Kind) -> Result<u64, DecodeError> {
    wire.expect_wire_type(kind, Kind::Varint)?;
    wire.read_varint()
}

/// Reads a double, replacing any NaN with [`crate::NORMAL_NAN`].
fn read_protobuf_double_field(wire: &mut WireReader<'_>, kind: Kind) -> Result<f64, DecodeError> {
    wire.expect_wire_type(kind, Kind::Fixed64)?;
    let value = wire.read_double()?;
    Ok(if value.is_nan() {
        crate::NORMAL_NAN
    } else {
        value
    })
}

/// Reads a `google.protobuf.Timestamp` as milliseconds.
fn read_protobuf_timestamp_ms(wire: &mut WireReader<'_>, kind: Kind) -> Result<i64, DecodeError> {
    let mut message = read_nested_protobuf_message(wire, kind, "timestamp")?;
    let mut seconds = 0;
    let mut nanos = 0;
    while !message.is_at_end() {
        match message.read_tag()? {
            (1, kind) => seconds = read_protobuf_varint_field(&mut message, kind)? as i64,
            (2, kind) => nanos = read_protobuf_varint_field(&mut message, kind)? as i64,
            (_, kind) => message.skip_value(kind)?,
        }
    }
    Ok(seconds
        .saturating_mul(1000)
        .saturating_add(nanos / 1_000_000))
}

fn decode_label<'a>(mut wire: WireReader<'a>) -> Result<(&'a str, &'a str), DecodeError> {
    let mut name = "";
    let mut value = "";
    while !wire.is_at_end() {
        match wire.read_tag()? {
            (1, Kind::Bytes) => name = wire.read_string()?,
            (2, Kind::Bytes) => value = wire.read_string()?,
            (1 | 2, _) => return Err(wire.error_at_position("wrong wire type for the field")),
            (_, kind) => wire.skip_value(kind)?,
        }
    }
    if name.is_empty() {
        return Err(wire.error_at_position("label without a name"));
    }
    Ok((name, value))
}

/// Decodes an exemplar. Returns `None` if its labels are not a valid label set.
fn decode_exemplar(mut wire: WireReader<'_>) -> Result<Option<ParsedExemplar>, DecodeError> {
    let mut labels = Vec::new();
    let mut length = 0;
    let mut value = 0.0;
    let mut timestamp = None;
    while !wire.is_at_end() {
        match wire.read_tag()? {
            (1, kind) => {
                let (name, text) = decode_label(read_nested_protobuf_message(
                    &mut wire,
                    kind,
                    "exemplar label",
                )?)?;
                length += name.len() + text.len();
                crate::fail_if_over_decode_limit(
                    "bytes of an exemplar's labels",
                    length,
                    MAX_EXEMPLAR_LABEL_BYTES,
                )?;
                labels.push((name, text));
            }
            (2, kind) => value = read_protobuf_double_field(&mut wire, kind)?,
            (3, kind) => timestamp = Some(read_protobuf_timestamp_ms(&mut wire, kind)?),
            (_, kind) => wire.skip_value(kind)?,
        }
    }

    let labels = Labels::from_pairs(labels).ok();
    Ok(labels.map(|labels| ParsedExemplar {
        labels,
        value,
        timestamp,
    }))
}

impl<'a> Metric<'a> {
    pub(super) fn decode(mut wire: WireReader<'a>) -> Result<Self, DecodeError> {
        let mut out = Self::default();
        while !wire.is_at_end() {
            match wire.read_tag()? {
                (1, kind) => out.labels.push(decode_label(read_nested_protobuf_message(
                    &mut wire, kind, "label",
                )?)?),
                (2 | 5, kind) => {
                    out.simple.value = decode_counter_or_gauge(read_nested_protobuf_message(
                        &mut wire, kind, "gauge",
                    )?)?
                    .value
                }
                (3, kind) => {
                    out.simple = decode_counter_or_gauge(read_nested_protobuf_message(
                        &mut wire, kind, "counter",
                    )?)?
                }
                (4, kind) => {
                    out.summary =
                        decode_summary(read_nested_protobuf_message(&mut wire, kind, "summary")?)?
                }
                (6, kind) => out.timestamp = read_protobuf_varint_field(&mut wire, kind)? as i64,
                (7, kind) => {
                    out.histogram = decode_histogram(read_nested_protobuf_message(
                        &mut wire,
                        kind,
                        "histogram",
                    )?)?
                }
                (_, kind) => wire.skip_value(kind)?,
            }
        }
        Ok(out)
    }

    /// Passes each sample of this metric to `on_sample`.
    pub(super) fn emit_samples<E: From<DecodeError>>(
        self,
        family: &Family<'_>,
        histograms: HistogramOptions,
        scratch: &mut SeriesBuffers,
        on_sample: &mut dyn FnMut(ParsedSample<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        let Self {
            labels,
            timestamp,
            simple,
            summary,
            histogram,
        } = self;
        // The protobuf exposition cannot distinguish a timestamp of 0 from an absent one.
        let timestamp = (timestamp != 0).then_some(timestamp);
        let mut emitter = SampleEmitter {
            family: family.name,
            labels: &labels,
            timestamp,
            scratch,
            on_sample,
        };

        match family.kind {
            FamilyKind::Gauge | FamilyKind::Untyped => {
                emitter.emit_float_sample("", None, simple.value, 0, None)
            }
            FamilyKind::Counter => {
                let exemplar = simple.exemplar.map(decode_exemplar).transpose()?.flatten();
                emitter.emit_float_sample("", None, simple.value, simple.start, exemplar)
            }
            FamilyKind::Summary => {
                emitter.emit_float_sample(
                    "_count",
                    None,
                    summary.count as f64,
                    summary.start,
                    None,
                )?;
                emitter.emit_float_sample("_sum", None, summary.sum, summary.start, None)?;
                for (quantile, value) in &summary.quantiles {
                    let label = ("quantile", format_bucket_boundary(*quantile));
                    emitter.emit_float_sample("", Some(&label), *value, summary.start, None)?;
                }
                Ok(())
            }
            FamilyKind::Histogram | FamilyKind::GaugeHistogram => {
                let is_gauge = family.kind == FamilyKind::GaugeHistogram;
                let is_native = histograms.native && histogram.is_native();
                if is_native {
                    let converted = histogram.to_native_histogram(family.name, is_gauge)?;
                    emitter.emit_native_histogram(
                        converted,
                        histogram.start,
                        histogram.timestamped_exemplars()?,
                    )?;
                }

                let needs_classic = match is_native {
                    true => histograms.keep_classic && !histogram.buckets.is_empty(),
                    false => histograms.keep_classic || !histograms.convert,
                };
                if needs_classic {
                    emitter.emit_classic_histogram(&histogram)?;
                }

                if !is_native && histograms.convert {
                    let converted = histogram.to_custom_buckets_histogram(family.name, is_gauge)?;
                    emitter.emit_native_histogram(
                        converted,
                        histogram.start,
                        histogram.timestamped_exemplars()?,
                    )?;
                }
                Ok(())
            }
        }
    }
}

/// Emits the samples of one metric to a callback.
struct SampleEmitter<'a, 'b, E> {
    family: &'b str,
    labels: &'b [(&'a str, &'a str)],
    timestamp: Option<i64>,
    scratch: &'b mut SeriesBuffers,
    on_sample: &'b mut dyn FnMut(ParsedSample<'_>) -> Result<(), E>,
}

impl<E: From<DecodeError>> SampleEmitter<'_, '_, E> {
    fn emit_sample(
        &mut self,
        suffix: &str,
        extra: Option<&(&str, String)>,
        value: Value,
        start: i64,
        exemplars: Vec<ParsedExemplar>,
    ) -> Result<(), E> {
        let SeriesBuffers { name, series } = &mut *self.scratch;
        name.clear();
        name.push_str(self.family);
        name.push_str(suffix);
        series.clear();
        let extra = extra
            .into_iter()
            .map(|(name, value)| (*name, value.as_str()));
        push_series_text(series, name, self.labels.iter().copied().chain(extra));
        (self.on_sample)(ParsedSample {
            series,
            value,
            timestamp: self.timestamp,
            start,
            exemplars,
        })
    }

    fn emit_float_sample(
        &mut self,
        suffix: &str,
        extra: Option<&(&str, String)>,
        value: f64,
        start: i64,
        exemplar: Option<ParsedExemplar>,
    ) -> Result<(), E> {
        self.emit_sample(
            suffix,
            extra,
            Value::Float(value),
            start,
            exemplar.into_iter().collect(),
        )
    }

    fn emit_native_histogram(
        &mut self,
        histogram: Histogram,
        start: i64,
        exemplars: Vec<ParsedExemplar>,
    ) -> Result<(), E> {
        self.emit_sample(
            "",
            None,
            Value::Histogram(Arc::new(histogram)),
            start,
            exemplars,
        )
    }

    fn emit_classic_histogram(&mut self, histogram: &RawHistogram<'_>) -> Result<(), E> {
        let count = histogram.total_count();
        let start = histogram.start;
        self.emit_float_sample("_count", None, count, start, None)?;
        self.emit_float_sample("_sum", None, histogram.sum, start, None)?;
        for bucket in &histogram.buckets {
            let exemplar = bucket.exemplar.map(decode_exemplar).transpose()?.flatten();
            let label = ("le", format_bucket_boundary(bucket.boundary));
            self.emit_float_sample("_bucket", Some(&label), bucket.count, start, exemplar)?;
            if bucket.boundary == f64::INFINITY {
                return Ok(());
            }
        }
        self.emit_float_sample("_bucket", Some(&("le", "+Inf".into())), count, start, None)
    }
}

impl RawHistogram<'_> {
    /// Returns whether the histogram is native by upstream's definition: it has a span (even an
    /// empty one), a zero threshold or a zero count.
    fn is_native(&self) -> bool {
        !self.positive.spans.is_empty()
            || !self.negative.spans.is_empty()
            || self.zero_threshold > 0.0
            || self.zero_count > 0
            || self.zero_count_float > 0.0
    }

    fn total_count(&self) -> f64 {
        if self.count_float != 0.0 {
            self.count_float
        } else {
            self.count as f64
        }
    }

    /// Returns whether this is a float histogram. If all its counts are 0, that depends on whether
    /// the float or the integer fields hold them.
    fn is_float_histogram(&self) -> bool {
        let has_only_floats =
            |side: &NativeBuckets| !side.floats.is_empty() && side.integers.is_empty();
        self.count_float > 0.0
            || self.zero_count_float > 0.0
            || (self.count == 0
                && (has_only_floats(&self.positive) || has_only_floats(&self.negative)))
    }

    fn to_native_histogram(&self, family: &str, is_gauge: bool) -> Result<Histogram, DecodeError> {
        let invalid = |problem: String| DecodeError::Histogram {
            family: truncate_for_message(family).to_owned(),
            problem,
        };
        if !(i64::from(MIN_SCHEMA)..=MAX_READ_SCHEMA).contains(&self.schema) {
            return Err(invalid(format!("unknown schema {}", self.schema)));
        }

        let is_float = self.is_float_histogram();
        let convert_side = |side: &NativeBuckets, name: &str| {
            let counts = if is_float {
                &side.floats
            } else {
                &side.integers
            };
            let required: u64 = side.spans.iter().map(|span| u64::from(span.length)).sum();
            if required != counts.len() as u64 {
                let actual = counts.len();
                return Err(invalid(format!(
                    "{name} side: spans require {required} buckets, have {actual}"
                )));
            }
            build_histogram_bucket_spans(iter_bucket_indexes_and_counts(&side.spans, counts))
                .ok_or_else(|| invalid(format!("{name} side: bucket index out of range")))
        };
        let (positive_spans, positive_buckets) = convert_side(&self.positive, "positive")?;
        let (negative_spans, negative_buckets) = convert_side(&self.negative, "negative")?;

        let mut histogram = Histogram {
            integer: !is_float,
            reset_hint: if is_gauge {
                ResetHint::Gauge
            } else {
                ResetHint::Unknown
            },
            schema: self.schema as i8,
            zero_threshold: self.zero_threshold,
            zero_count: if is_float {
                self.zero_count_float
            } else {
                self.zero_count as f64
            },
            count: if is_float {
                self.count_float
            } else {
                self.count as f64
            },
            sum: self.sum,
            positive_spans,
            positive_buckets,
            negative_spans,
            negative_buckets,
            custom_values: None,
        };
        reduce_histogram_resolution(&mut histogram, MAX_SCHEMA);
        Ok(histogram)
    }

    fn to_custom_buckets_histogram(
        &self,
        family: &str,
        is_gauge: bool,
    ) -> Result<Histogram, DecodeError> {
        let mut classic = ClassicBuckets::default();
        classic.set_count(self.total_count());
        classic.set_sum(self.sum);
        for bucket in &self.buckets {
            classic.add_bucket(bucket.boundary, bucket.count);
        }

        let mut histogram = classic
            .into_histogram()
            .ok_or_else(|| DecodeError::Histogram {
                family: truncate_for_message(family).to_owned(),
                problem: "classic buckets and count contradict each other".into(),
            })?;
        if is_gauge {
            histogram.reset_hint = ResetHint::Gauge;
        }
        Ok(histogram)
    }

    /// Returns the exemplars of a native histogram, or those of its classic buckets if it has none.
    /// Exemplars without a timestamp are dropped, since they cannot be deduplicated.
    fn timestamped_exemplars(&self) -> Result<Vec<ParsedExemplar>, DecodeError> {
        let native_exemplars = self.exemplars.iter().copied();
        let messages: Vec<WireReader<'_>> = match self.exemplars.is_empty() {
            true => self
                .buckets
                .iter()
                .filter_map(|bucket| bucket.exemplar)
                .collect(),
            false => native_exemplars.collect(),
        };
        let mut out = Vec::new();
        for wire in messages {
            out.extend(decode_exemplar(wire)?.filter(|exemplar| exemplar.timestamp.is_some()));
        }
        Ok(out)
    }
}

fn decode_counter_or_gauge(mut wire: WireReader<'_>) -> Result<SimpleMetric<'_>, DecodeError> {
    let mut out = SimpleMetric::default();
    while !wire.is_at_end() {
        match wire.read_tag()? {
            (1, kind) => out.value = read_protobuf_double_field(&mut wire, kind)?,
            (2, kind) => {
                out.exemplar = Some(read_nested_protobuf_message(&mut wire, kind, "exemplar")?)
            }
            (3, kind) => out.start = read_protobuf_timestamp_ms(&mut wire, kind)?,
            (_, kind) => wire.skip_value(kind)?,
        }
    }
    Ok(out)
}

fn decode_summary(mut wire: WireReader<'_>) -> Result<Summary, DecodeError> {
    let mut out = Summary::default();
    while !wire.is_at_end() {
        match wire.read_tag()? {
            (1, kind) => out.count = read_protobuf_varint_field(&mut wire, kind)?,
            (2, kind) => out.sum = read_protobuf_double_field(&mut wire, kind)?,
            (3, kind) => {
                let mut message = read_nested_protobuf_message(&mut wire, kind, "quantile")?;
                let mut quantile = 0.0;
                let mut value = 0.0;
                while !message.is_at_end() {
                    match message.read_tag()? {
                        (1, kind) => quantile = read_protobuf_double_field(&mut message, kind)?,
                        (2, kind) => value = read_protobuf_double_field(&mut message, kind)?,
                        (_, kind) => message.skip_value(kind)?,
                    }
                }
                out.quantiles.push((quantile, value));
                crate::fail_if_over_decode_limit(
                    "quantiles of a summary",
                    out.quantiles.len(),
                    MAX_LIST_LEN,
                )?;
            }
            (4, kind) => out.start = read_protobuf_timestamp_ms(&mut wire, kind)?,
            (_, kind) => wire.skip_value(kind)?,
        }
    }
    Ok(out)
}

fn decode_histogram(mut wire: WireReader<'_>) -> Result<RawHistogram<'_>, DecodeError> {
    let mut out = RawHistogram::default();
    while !wire.is_at_end() {
        let (field, kind) = wire.read_tag()?;
        match field {
            1 => out.count = read_protobuf_varint_field(&mut wire, kind)?,
            2 => out.sum = read_protobuf_double_field(&mut wire, kind)?,
            3 => {
                out.buckets.push(decode_bucket(read_nested_protobuf_message(
                    &mut wire, kind, "bucket",
                )?)?);
                crate::fail_if_over_decode_limit(
                    "buckets of a histogram",
                    out.buckets.len(),
                    MAX_LIST_LEN,
                )?;
            }
            4 => out.count_float = read_protobuf_double_field(&mut wire, kind)?,
            5 => out.schema = decode_zigzag(read_protobuf_varint_field(&mut wire, kind)?),
            6 => out.zero_threshold = read_protobuf_double_field(&mut wire, kind)?,
            7 => out.zero_count = read_protobuf_varint_field(&mut wire, kind)?,
            8 => out.zero_count_float = read_protobuf_double_field(&mut wire, kind)?,
            9 => out.negative.read_span(read_nested_protobuf_message(
                &mut wire,
                kind,
                "bucket span",
            )?)?,
            10 => out.negative.read_bucket_deltas(&mut wire, kind)?,
            11 => out.negative.read_float_counts(&mut wire, kind)?,
            12 => out.positive.read_span(read_nested_protobuf_message(
                &mut wire,
                kind,
                "bucket span",
            )?)?,
            13 => out.positive.read_bucket_deltas(&mut wire, kind)?,
            14 => out.positive.read_float_counts(&mut wire, kind)?,
            15 => out.start = read_protobuf_timestamp_ms(&mut wire, kind)?,
            16 => {
                out.exemplars
                    .push(read_nested_protobuf_message(&mut wire, kind, "exemplar")?);
                crate::fail_if_over_decode_limit(
                    "exemplars of a histogram",
                    out.exemplars.len(),
                    MAX_LIST_LEN,
                )?;
            }
            _ => wire.skip_value(kind)?,
        }
    }
    Ok(out)
}

fn decode_bucket(mut wire: WireReader<'_>) -> Result<Bucket<'_>, DecodeError> {
    let mut count = 0;
    let mut count_float = 0.0;
    let mut out = Bucket {
        boundary: 0.0,
        count: 0.0,
        exemplar: None,
    };
    while !wire.is_at_end() {
        match wire.read_tag()? {
            (1, kind) => count = read_protobuf_varint_field(&mut wire, kind)?,
            (2, kind) => out.boundary = read_protobuf_double_field(&mut wire, kind)?,
            (3, kind) => {
                out.exemplar = Some(read_nested_protobuf_message(&mut wire, kind, "exemplar")?)
            }
            (4, kind) => count_float = read_protobuf_double_field(&mut wire, kind)?,
            (_, kind) => wire.skip_value(kind)?,
        }
    }
    out.count = if count_float != 0.0 {
        count_float
    } else {
        count as f64
    };
    Ok(out)
}

impl NativeBuckets {
    fn read_span(&mut self, mut wire: WireReader<'_>) -> Result<(), DecodeError> {
        let mut span = Span {
            offset: 0,
            length: 0,
        };
        while !wire.is_at_end() {
            let out_of_range =
                |wire: &WireReader<'_>| wire.error_at_position("histogram span out of range");
            match wire.read_tag()? {
                (1, kind) => {
                    let offset = decode_zigzag(read_protobuf_varint_field(&mut wire, kind)?);
                    span.offset = i32::try_from(offset).map_err(|_| out_of_range(&wire))?;
                }
                (2, kind) => {
                    let length = read_protobuf_varint_field(&mut wire, kind)?;
                    span.length = u32::try_from(length).map_err(|_| out_of_range(&wire))?;
                }
                (_, kind) => wire.skip_value(kind)?,
            }
        }

        self.spans.push(span);
        crate::fail_if_over_decode_limit("spans of a histogram", self.spans.len(), MAX_LIST_LEN)
    }

    fn read_bucket_deltas(
        &mut self,
        wire: &mut WireReader<'_>,
        kind: Kind,
    ) -> Result<(), DecodeError> {
        wire.read_varints(kind, |delta| {
            self.last_count = self.last_count.saturating_add(decode_zigzag(delta));
            if self.integers.len() <= MAX_LIST_LEN {
                self.integers.push(self.last_count as f64);
            }
        })?;
        crate::fail_if_over_decode_limit(
            "buckets of a histogram",
            self.integers.len(),
            MAX_LIST_LEN,
        )
    }

    fn read_float_counts(
        &mut self,
        wire: &mut WireReader<'_>,
        kind: Kind,
    ) -> Result<(), DecodeError> {
        wire.read_fixed64s(kind, |bits| {
            if self.floats.len() <= MAX_LIST_LEN {
                self.floats.push(f64::from_bits(bits));
            }
        })?;
        crate::fail_if_over_decode_limit("buckets of a histogram", self.floats.len(), MAX_LIST_LEN)
    }
}
