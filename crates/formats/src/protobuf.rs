//! Scrapes in delimited protobuf: `io.prometheus.client.MetricFamily`, with classic and native
//! histograms, exemplars and start timestamps.
//!
//! The output, its order and the rejected inputs follow upstream's
//! `model/textparse/protobufparse.go` (3.16), with two deliberate differences. As in the text
//! formats, every NaN becomes [`crate::NORMAL_NAN`], so that targets cannot write staleness
//! markers. The number of classic buckets per histogram is limited.
//!
//! [`ParsedSample::series`] has the same syntax as a series in `text`, so the same code can decode
//! both.

mod metric;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use model::{Histogram, Labels, MetricKind};

use crate::DecodeError;
use crate::wire::{Kind, WireReader};
use metric::Metric;

/// Selects the forms in which scraped histograms are emitted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HistogramOptions {
    /// Whether to emit native histograms. If false, only their classic buckets, count and sum are
    /// read.
    pub native: bool,
    /// Also emit the classic series of a histogram that is native or converted to custom buckets.
    pub keep_classic: bool,
    /// Convert classic histograms to native histograms with custom buckets.
    pub convert: bool,
}

/// An item parsed from a protobuf exposition.
#[derive(Debug)]
pub enum Item<'a> {
    /// The metadata of a metric family. It is emitted before the family's samples.
    Family {
        /// The name of the metric family, without suffixes such as `_bucket`.
        name: &'a str,
        /// The type of the metric family, such as counter or histogram.
        kind: MetricKind,
        /// The metric family's help text, as in a `# HELP` line.
        help: &'a str,
        /// The unit of the metric family, or an empty string if the target specifies none.
        unit: &'a str,
    },
    /// A sample of the metric family that was emitted last.
    Sample(ParsedSample<'a>),
}

/// The value of a scraped sample: a float or a native histogram.
#[derive(Clone, Debug)]
pub enum Value {
    /// The value of a counter, gauge or untyped metric, or of one series of a summary or classic
    /// histogram.
    Float(f64),
    /// A native histogram, or a classic histogram that was converted to custom buckets.
    Histogram(Arc<Histogram>),
}

/// A sample parsed from a protobuf exposition.
#[derive(Clone, Debug)]
pub struct ParsedSample<'a> {
    /// The name and labels in the syntax of the text format. Equal strings always identify the same
    /// series.
    pub series: &'a str,
    /// The scraped value, which is a float or a native histogram.
    pub value: Value,
    /// The sample's timestamp in milliseconds, or `None` if the target exposes none.
    pub timestamp: Option<i64>,
    /// The start timestamp of the series in milliseconds, or 0 if unspecified.
    pub start: i64,
    /// The exemplars attached to the sample.
    pub exemplars: Vec<ParsedExemplar>,
}

/// An exemplar parsed from a protobuf exposition. Its timestamp is optional.
#[derive(Clone, Debug, PartialEq)]
pub struct ParsedExemplar {
    /// The exemplar's labels, such as `trace_id`.
    pub labels: Labels,
    /// The value of the observation that the exemplar records.
    pub value: f64,
    /// The exemplar's timestamp in milliseconds, or `None` if the target exposes none.
    pub timestamp: Option<i64>,
}

/// Parses `body` and passes its items to `on_item` in order. Fails if the body is malformed or
/// `on_item` fails, in which case the caller must discard the items it has received.
pub fn parse_exposition<E: From<DecodeError>>(
    body: &[u8],
    histograms: HistogramOptions,
    mut on_item: impl FnMut(Item<'_>) -> Result<(), E>,
) -> Result<(), E> {
    let mut wire = WireReader::new(body, "metric family");
    let mut scratch = metric::SeriesBuffers::default();
    while !wire.is_at_end() {
        let message = wire.read_message("metric family")?;
        let family = decode_metric_family_metadata(message)?;
        let mut is_family_emitted = false;
        let mut reader = message;
        while !reader.is_at_end() {
            match reader.read_tag()? {
                (4, Kind::Bytes) => {
                    if !std::mem::replace(&mut is_family_emitted, true) {
                        let Family {
                            name,
                            kind,
                            help,
                            unit,
                        } = family;
                        on_item(Item::Family {
                            name,
                            kind: kind.to_metric_kind(),
                            help,
                            unit,
                        })?;
                    }
                    let metric = Metric::decode(reader.read_message("metric")?)?;
                    metric.emit_samples(&family, histograms, &mut scratch, &mut |sample| {
                        on_item(Item::Sample(sample))
                    })?;
                }
                (4, _) => {
                    return Err(reader
                        .error_at_position("wrong wire type for the field")
                        .into());
                }
                (_, kind) => reader.skip_value(kind)?,
            }
        }
    }
    Ok(())
}

/// The type of a metric family, in the order of the protobuf enum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FamilyKind {
    Counter,
    Gauge,
    Summary,
    Untyped,
    Histogram,
    GaugeHistogram,
}

impl FamilyKind {
    fn to_metric_kind(self) -> MetricKind {
        match self {
            Self::Counter => MetricKind::Counter,
            Self::Gauge => MetricKind::Gauge,
            Self::Summary => MetricKind::Summary,
            Self::Untyped => MetricKind::Unknown,
            Self::Histogram => MetricKind::Histogram,
            Self::GaugeHistogram => MetricKind::GaugeHistogram,
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct Family<'a> {
    name: &'a str,
    help: &'a str,
    kind: FamilyKind,
    unit: &'a str,
}

/// Decodes all fields of a metric family except its metrics.
fn decode_metric_family_metadata(mut wire: WireReader<'_>) -> Result<Family<'_>, DecodeError> {
    let mut out = Family {
        name: "",
        help: "",
        kind: FamilyKind::Counter,
        unit: "",
    };
    let mut has_metrics = false;
    while !wire.is_at_end() {
        match wire.read_tag()? {
            (1, Kind::Bytes) => out.name = wire.read_string()?,
            (2, Kind::Bytes) => out.help = wire.read_string()?,
            (3, Kind::Varint) => {
                out.kind = match wire.read_varint()? {
                    0 => FamilyKind::Counter,
                    1 => FamilyKind::Gauge,
                    2 => FamilyKind::Summary,
                    3 => FamilyKind::Untyped,
                    4 => FamilyKind::Histogram,
                    5 => FamilyKind::GaugeHistogram,
                    _ => return Err(wire.error_at_position("unknown metric type")),
                }
            }
            (5, Kind::Bytes) => out.unit = wire.read_string()?,
            (4, Kind::Bytes) => {
                wire.read_byte_range()?;
                has_metrics = true;
            }
            (1..=5, _) => return Err(wire.error_at_position("wrong wire type for the field")),
            (_, kind) => wire.skip_value(kind)?,
        }
    }

    // A family without metrics is skipped, so its name does not matter.
    if has_metrics && out.name.is_empty() {
        return Err(wire.error_at_position("metric family without a name"));
    }
    Ok(out)
}
