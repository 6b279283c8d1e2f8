//! Writes series as an exposition for federation, in Prometheus's text format, OpenMetrics text or
//! delimited protobuf (`io.prometheus.client.MetricFamily`). Only protobuf can represent native
//! histograms. Upstream's counterpart is `web/federate.go` with `expfmt`.

use model::histogram::ResetHint;
use model::{Histogram, MetricKind};

use crate::format_float;
use crate::negotiate::{ExpositionFormat, find_header_parameter, parse_media_type};
use crate::text::write::TextWriter;
use crate::wire_write::WireWriter;

/// The escaping scheme for names with characters outside the legacy character set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum NameEscaping {
    /// Metric and label names are not escaped. The text formats put such names in quotes.
    AllowUtf8,
    /// Each character that is invalid in a legacy name becomes `_`.
    #[default]
    Underscores,
    /// In names, `.` becomes `_dot_`, `_` becomes `__`, and any other invalid character becomes
    /// `__`.
    Dots,
    /// The name gets the prefix `U__`, `_` becomes `__`, and invalid characters become `_<hex>_`.
    Values,
}

/// The format and the escaping scheme negotiated with a scraper.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NegotiatedFormat {
    /// The exposition format that the response is written in.
    pub format: ExpositionFormat,
    /// The escaping scheme for metric and label names.
    pub escaping: NameEscaping,
}

/// Chooses the federation format for an `Accept` header (empty if absent). Protobuf and text are
/// chosen by weight. OpenMetrics is chosen only if the client accepts neither, since upstream never
/// offers it for federation.
pub fn negotiate_federation_format(accept: &str) -> NegotiatedFormat {
    let mut best: Option<(f64, ExpositionFormat, &str)> = None;
    let mut open_metrics = None;

    for range in accept.split(',') {
        let quality =
            find_header_parameter(range, "q").map_or(1.0, |q| q.parse::<f64>().unwrap_or(0.0));
        if quality.is_nan() || quality <= 0.0 {
            continue;
        }
        let format = match parse_media_type(range).as_deref() {
            Some("application/vnd.google.protobuf") => {
                let has_parameter = |name: &str, wanted: &str| {
                    find_header_parameter(range, name).as_deref() == Some(wanted)
                };
                if !has_parameter("proto", "io.prometheus.client.MetricFamily")
                    || !has_parameter("encoding", "delimited")
                {
                    continue;
                }
                ExpositionFormat::Protobuf
            }
            Some("text/plain" | "text/*" | "*/*") => ExpositionFormat::Prometheus,
            Some("application/openmetrics-text") => {
                open_metrics = Some((quality, ExpositionFormat::OpenMetrics, range));
                continue;
            }
            _ => continue,
        };
        if best.is_none_or(|(best_quality, ..)| quality > best_quality) {
            best = Some((quality, format, range));
        }
    }

    let (_, format, range) =
        best.or(open_metrics)
            .unwrap_or((1.0, ExpositionFormat::Prometheus, ""));
    // Only an explicitly requested escaping scheme is used. Scrapers repeat it in each media range.
    let escaping = parse_name_escaping_from_accept_header(range)
        .or_else(|| parse_name_escaping_from_accept_header(accept))
        .unwrap_or_default();
    NegotiatedFormat { format, escaping }
}

fn parse_name_escaping_from_accept_header(range: &str) -> Option<NameEscaping> {
    let scheme = range
        .split([';', ','])
        .find_map(|part| part.trim().strip_prefix("escaping="))?;
    match scheme.trim_matches('"') {
        "allow-utf-8" => Some(NameEscaping::AllowUtf8),
        "underscores" => Some(NameEscaping::Underscores),
        "dots" => Some(NameEscaping::Dots),
        "values" => Some(NameEscaping::Values),
        _ => None,
    }
}

/// The value of an exposed series.
#[derive(Clone, Copy, Debug)]
pub enum Value<'a> {
    /// The value of a float sample, which is exposed as an untyped metric.
    Float(f64),
    /// A native histogram. One with custom buckets is exposed as a classic histogram, and the text
    /// formats omit all others.
    Histogram(&'a Histogram),
}

/// Builds an exposition series by series. The series of one metric must be added consecutively.
#[derive(Debug)]
pub struct Exposition {
    negotiated: NegotiatedFormat,
    text: TextWriter,
    bytes: Vec<u8>,
    /// The name and type of the metric family that is being written.
    family: Option<(String, FamilyType)>,
    metrics: WireWriter,
}

/// The type of a metric family in the federation output. As in Prometheus, a metric whose series
/// differ in type is written as several families, although the exposition format does not strictly
/// allow that.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FamilyType {
    Untyped = 3,
    Histogram = 4,
    GaugeHistogram = 5,
}

impl Exposition {
    /// Creates an empty exposition.
    pub fn new(negotiated: NegotiatedFormat) -> Self {
        Self {
            negotiated,
            text: TextWriter::new(),
            bytes: Vec::new(),
            family: None,
            metrics: WireWriter::default(),
        }
    }

    /// Returns the `Content-Type` of the exposition.
    pub fn content_type(&self) -> String {
        let escaping = match self.negotiated.escaping {
            NameEscaping::AllowUtf8 => "allow-utf-8",
            NameEscaping::Underscores => "underscores",
            NameEscaping::Dots => "dots",
            NameEscaping::Values => "values",
        };
        let media = match self.negotiated.format {
            ExpositionFormat::Prometheus => "text/plain; version=0.0.4; charset=utf-8",
            ExpositionFormat::OpenMetrics => {
                "application/openmetrics-text; version=1.0.0; charset=utf-8"
            }
            ExpositionFormat::Protobuf => {
                "application/vnd.google.protobuf; proto=io.prometheus.client.MetricFamily; encoding=delimited"
            }
        };
        format!("{media}; escaping={escaping}")
    }

    /// Adds a series with one sample. `labels` excludes the metric name, and `timestamp` is in
    /// milliseconds.
    pub fn add_series<'l>(
        &mut self,
        name: &str,
        labels: impl Iterator<Item = (&'l str, &'l str)>,
        value: Value<'_>,
        timestamp: i64,
    ) {
        let escaping = self.negotiated.escaping;
        let name = escape_metric_or_label_name(name, escaping, true);
        let labels: Vec<(String, &str)> = labels
            .map(|(label, text)| (escape_metric_or_label_name(label, escaping, false), text))
            .collect();
        let kind = match value {
            Value::Float(_) => FamilyType::Untyped,
            Value::Histogram(histogram) if histogram.reset_hint == ResetHint::Gauge => {
                FamilyType::GaugeHistogram
            }
            Value::Histogram(_) => FamilyType::Histogram,
        };

        if self.negotiated.format == ExpositionFormat::Protobuf {
            self.begin_metric_family(&name, kind);
            self.metrics.write_message(4, |out| {
                write_protobuf_metric(out, &labels, value, timestamp)
            });
            return;
        }

        let custom = match value {
            Value::Histogram(histogram) if !histogram.has_custom_buckets() => return,
            Value::Histogram(histogram) => Some(histogram),
            Value::Float(_) => None,
        };
        self.begin_metric_family(&name, kind);

        let is_openmetrics = self.negotiated.format == ExpositionFormat::OpenMetrics;
        let text = &mut self.text;
        let mut write_sample = |name: &str, le: Option<&str>, value: f64| {
            let pairs = labels.iter().map(|(label, text)| (label.as_str(), *text));
            let pairs = pairs.chain(le.map(|le| ("le", le)));
            if is_openmetrics {
                text.write_openmetrics_sample(name, pairs, value, timestamp);
            } else {
                text.write_sample(name, pairs, value, Some(timestamp));
            }
        };

        match (value, custom) {
            (Value::Histogram(_), Some(histogram)) => {
                for (bound, count) in custom_buckets_to_cumulative_classic_buckets(histogram) {
                    write_sample(&format!("{name}_bucket"), Some(&format_float(bound)), count);
                }
                write_sample(&format!("{name}_sum"), None, histogram.sum);
                write_sample(&format!("{name}_count"), None, histogram.count);
            }
            (Value::Float(value), _) => write_sample(&name, None, value),
            (Value::Histogram(_), None) => {}
        }
    }

    /// Finishes the exposition and returns its bytes.
    pub fn finish(mut self) -> Vec<u8> {
        match self.negotiated.format {
            ExpositionFormat::Protobuf => {
                self.end_metric_family();
                self.bytes
            }
            ExpositionFormat::Prometheus => self.text.into_text().into_bytes(),
            ExpositionFormat::OpenMetrics => {
                let mut text = self.text.into_text();
                text.push_str("# EOF\n");
                text.into_bytes()
            }
        }
    }

    fn begin_metric_family(&mut self, name: &str, kind: FamilyType) {
        if self
            .family
            .as_ref()
            .is_some_and(|(current_name, current_kind)| {
                current_name == name && *current_kind == kind
            })
        {
            return;
        }

        self.end_metric_family();
        self.family = Some((name.to_owned(), kind));
        let kind = match kind {
            FamilyType::Untyped => MetricKind::Unknown,
            FamilyType::Histogram => MetricKind::Histogram,
            FamilyType::GaugeHistogram => MetricKind::GaugeHistogram,
        };

        match self.negotiated.format {
            ExpositionFormat::Prometheus => self.text.write_family(name, kind, ""),
            ExpositionFormat::OpenMetrics => self.text.write_openmetrics_family(name, kind),
            ExpositionFormat::Protobuf => {}
        }
    }

    /// Ends the current metric family. In protobuf, writes the family prefixed with its length.
    fn end_metric_family(&mut self) {
        let Some((name, kind)) = self.family.take() else {
            return;
        };
        if self.negotiated.format != ExpositionFormat::Protobuf {
            return;
        }

        let mut head = WireWriter::default();
        head.write_bytes(1, name.as_bytes());
        head.write_uint_always(3, kind as u64);
        let metrics = std::mem::take(&mut self.metrics.out);
        let mut length = WireWriter::default();
        length.write_varint((head.out.len() + metrics.len()) as u64);
        for part in [length.out, head.out, metrics] {
            self.bytes.extend_from_slice(&part);
        }
    }
}

/// Writes the fields of an `io.prometheus.client.Metric`.
fn write_protobuf_metric(
    out: &mut WireWriter,
    labels: &[(String, &str)],
    value: Value<'_>,
    timestamp: i64,
) {
    for (name, text) in labels {
        out.write_message(1, |pair| {
            pair.write_bytes(1, name.as_bytes());
            pair.write_bytes(2, text.as_bytes());
        });
    }
    match value {
        Value::Float(value) => {
            out.write_message(5, |untyped| untyped.write_double_always(1, value))
        }
        Value::Histogram(histogram) => {
            out.write_message(7, |out| write_protobuf_histogram(out, histogram))
        }
    }
    out.write_uint_always(6, timestamp as u64);
}

fn write_protobuf_histogram(out: &mut WireWriter, histogram: &Histogram) {
    out.write_double_always(2, histogram.sum);
    if histogram.has_custom_buckets() {
        for (bound, count) in custom_buckets_to_cumulative_classic_buckets(histogram) {
            out.write_message(3, |bucket| {
                bucket.write_double_always(2, bound);
                bucket.write_double_always(4, count);
            });
        }
        out.write_double_always(4, histogram.count);
        return;
    }

    out.write_double_always(4, histogram.count);
    out.write_uint_always(
        5,
        crate::wire_write::encode_zigzag(i64::from(histogram.schema)),
    );
    out.write_double_always(6, histogram.zero_threshold);
    out.write_double_always(8, histogram.zero_count);

    let sides = [
        (
            9,
            11,
            &histogram.negative_spans,
            &histogram.negative_buckets,
        ),
        (
            12,
            14,
            &histogram.positive_spans,
            &histogram.positive_buckets,
        ),
    ];
    for (span_field, count_field, spans, counts) in sides {
        for span in spans {
            out.write_message(span_field, |out| {
                out.write_sint(1, i64::from(span.offset));
                out.write_uint(2, u64::from(span.length));
            });
        }
        for count in counts {
            out.write_double_always(count_field, *count);
        }
    }

    if histogram.positive_spans.is_empty() && histogram.negative_spans.is_empty() {
        // Without a span, a reader would treat the histogram as classic. Write an empty span, as
        // upstream does.
        out.write_message(12, |_| {});
    }
}

/// Returns the (upper bound, cumulative count) pairs of a histogram with custom buckets, ending
/// with `+Inf`.
fn custom_buckets_to_cumulative_classic_buckets(histogram: &Histogram) -> Vec<(f64, f64)> {
    let bounds = histogram.custom_values.as_deref().unwrap_or(&[]);
    let mut counts = vec![0.0; bounds.len() + 1];
    let mut index = 0i64;
    let mut buckets = histogram.positive_buckets.iter();
    for span in &histogram.positive_spans {
        index += i64::from(span.offset);
        for count in buckets.by_ref().take(span.length as usize) {
            if let Some(slot) = usize::try_from(index)
                .ok()
                .and_then(|at| counts.get_mut(at))
            {
                *slot = *count;
            }
            index += 1;
        }
    }

    let mut total = 0.0;
    let bounds = bounds.iter().copied().chain([f64::INFINITY]);
    bounds
        .zip(counts)
        .map(|(bound, count)| {
            total += count;
            (bound, total)
        })
        .collect()
}

/// Escapes `name` with the negotiated scheme. Colons are valid only in metric names.
fn escape_metric_or_label_name(name: &str, escaping: NameEscaping, allow_colons: bool) -> String {
    let is_legacy_char = |position: usize, c: char| {
        c.is_ascii_alphabetic()
            || c == '_'
            || (c == ':' && allow_colons)
            || (position > 0 && c.is_ascii_digit())
    };
    let is_legacy_name = !name.is_empty()
        && name
            .chars()
            .enumerate()
            .all(|(position, c)| is_legacy_char(position, c));
    let chars = || name.chars().enumerate();

    match escaping {
        NameEscaping::AllowUtf8 => name.to_owned(),
        NameEscaping::Underscores if is_legacy_name => name.to_owned(),
        NameEscaping::Underscores => chars()
            .map(|(position, c)| if is_legacy_char(position, c) { c } else { '_' })
            .collect(),
        // Legacy names are escaped too, so that `_` is not mistaken for an escape sequence.
        NameEscaping::Dots => chars().fold(String::new(), |mut out, (position, c)| {
            match c {
                '_' => out.push_str("__"),
                '.' => out.push_str("_dot_"),
                c if is_legacy_char(position, c) => out.push(c),
                _ => out.push_str("__"),
            }
            out
        }),
        NameEscaping::Values if is_legacy_name => name.to_owned(),
        NameEscaping::Values => chars().fold("U__".to_owned(), |mut out, (position, c)| {
            match c {
                '_' => out.push_str("__"),
                c if is_legacy_char(position, c) => out.push(c),
                c => out.push_str(&format!("_{:x}_", u32::from(c))),
            }
            out
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{Kind as WireKind, WireReader};
    use model::histogram::{CUSTOM_BUCKETS_SCHEMA, Span};

    const PROTOBUF: &str = "application/vnd.google.protobuf;proto=io.prometheus.client.MetricFamily;encoding=delimited";

    #[test]
    fn accept_header_selects_format_and_escaping() {
        let check = |accept: &str, format: ExpositionFormat, escaping: NameEscaping| {
            assert_eq!(
                negotiate_federation_format(accept),
                NegotiatedFormat { format, escaping },
                "{accept}"
            );
        };
        let text = ExpositionFormat::Prometheus;
        let utf8 = NameEscaping::AllowUtf8;
        let underscores = NameEscaping::Underscores;

        check("", text, underscores);
        check("*/*", text, underscores);
        check("text/html;q=0", text, underscores);
        check("text/plain;version=1.0.0;escaping=allow-utf-8", text, utf8);
        check(
            "application/openmetrics-text;version=1.0.0;q=0.6,text/plain;q=0.3,*/*;q=0.2",
            text,
            underscores,
        );
        check(
            "application/openmetrics-text;version=1.0.0",
            ExpositionFormat::OpenMetrics,
            underscores,
        );
        check(
            &format!("{PROTOBUF};q=0.6,text/plain;q=0.5"),
            ExpositionFormat::Protobuf,
            underscores,
        );
        check(
            &format!("{PROTOBUF};q=0.1,text/plain;q=0.5"),
            text,
            underscores,
        );
        check(
            "application/vnd.google.protobuf;q=0.6,*/*;q=0.1",
            text,
            underscores,
        );
    }

    fn test_histogram(custom: bool, hint: ResetHint) -> Histogram {
        Histogram {
            reset_hint: hint,
            schema: if custom { CUSTOM_BUCKETS_SCHEMA } else { 1 },
            count: 4.0,
            sum: 9.5,
            positive_spans: vec![Span {
                offset: 1,
                length: 2,
            }],
            positive_buckets: vec![1.0, 3.0],
            custom_values: custom.then(|| [0.5, 1.0].as_slice().into()),
            ..Histogram::default()
        }
    }

    fn encode_test_series_as_exposition(accept: &str) -> Vec<u8> {
        let mut out = Exposition::new(negotiate_federation_format(accept));
        out.add_series(
            "a.b",
            [("c.d", "x\"\n")].into_iter(),
            Value::Float(1.5),
            1_000,
        );
        out.add_series(
            "h",
            [("k", "v")].into_iter(),
            Value::Histogram(&test_histogram(true, ResetHint::Unknown)),
            2_000,
        );
        out.add_series(
            "n",
            [].into_iter(),
            Value::Histogram(&test_histogram(false, ResetHint::Gauge)),
            3_000,
        );
        out.add_series(
            "n",
            [("k", "v")].into_iter(),
            Value::Float(f64::INFINITY),
            3_500,
        );
        out.finish()
    }

    #[test]
    fn text_formats_expose_floats_and_classic_histograms() {
        let text = String::from_utf8(encode_test_series_as_exposition(
            "text/plain;escaping=allow-utf-8",
        ))
        .unwrap();
        assert_eq!(
            text,
            "# TYPE \"a.b\" untyped\n{\"a.b\",\"c.d\"=\"x\\\"\\n\"} 1.5 1000\n# TYPE h histogram\n\
             h_bucket{k=\"v\",le=\"0.5\"} 0 2000\nh_bucket{k=\"v\",le=\"1\"} 1 2000\n\
             h_bucket{k=\"v\",le=\"+Inf\"} 4 2000\nh_sum{k=\"v\"} 9.5 2000\nh_count{k=\"v\"} 4 2000\n\
             # TYPE n untyped\nn{k=\"v\"} +Inf 3500\n"
        );

        let classic = String::from_utf8(encode_test_series_as_exposition("")).unwrap();
        assert!(
            classic.starts_with("# TYPE a_b untyped\na_b{c_d=\"x\\\"\\n\"} 1.5 1000\n"),
            "{classic}"
        );

        let openmetrics = String::from_utf8(encode_test_series_as_exposition(
            "application/openmetrics-text",
        ))
        .unwrap();
        assert!(
            openmetrics.starts_with("# TYPE a_b unknown\na_b{c_d=\"x\\\"\\n\"} 1.5 1\n"),
            "{openmetrics}"
        );
        assert!(
            openmetrics.ends_with("n{k=\"v\"} +Inf 3.5\n# EOF\n"),
            "{openmetrics}"
        );

        for scheme in ["dots", "values"] {
            let text = String::from_utf8(encode_test_series_as_exposition(&format!(
                "text/plain;escaping={scheme}"
            )))
            .unwrap();
            let name = if scheme == "dots" {
                "a_dot_b"
            } else {
                "U__a_2e_b"
            };
            assert!(text.contains(&format!("# TYPE {name} untyped\n")), "{text}");
        }
    }

    #[test]
    fn protobuf_exposes_native_histograms() {
        let bytes = encode_test_series_as_exposition(PROTOBUF);
        let mut wire = WireReader::new(&bytes, "families");
        let mut found = Vec::new();

        while !wire.is_at_end() {
            let mut family = wire.read_message("family").unwrap();
            let mut name = "";
            let mut kind = 0;
            let mut metrics = 0;
            while !family.is_at_end() {
                match family.read_tag().unwrap() {
                    (1, _) => name = family.read_string().unwrap(),
                    (3, _) => kind = family.read_varint().unwrap(),
                    (4, WireKind::Bytes) => {
                        metrics += 1;
                        family.skip_value(WireKind::Bytes).unwrap();
                    }
                    other => panic!("{other:?}"),
                }
            }
            found.push((name, kind, metrics));
        }

        assert_eq!(
            found,
            [("a_b", 3, 1), ("h", 4, 1), ("n", 5, 1), ("n", 3, 1)]
        );
    }
}
