//! The metadata of a metric family: type, help, unit.

/// A metric family's type, as exposition formats and remote write name them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[repr(u8)]
pub enum MetricKind {
    /// No metric type was declared, or the type is `untyped`.
    #[default]
    Unknown = 0,
    /// A counter, whose value only increases until it is reset.
    Counter = 1,
    /// A gauge, whose value can go up and down.
    Gauge = 2,
    /// A classic or native histogram.
    Histogram = 3,
    /// An OpenMetrics gauge histogram, whose bucket counts can go up and down.
    GaugeHistogram = 4,
    /// A summary, with precomputed quantiles, a sum and a count.
    Summary = 5,
    /// An OpenMetrics info metric, which exposes text in its labels.
    Info = 6,
    /// An OpenMetrics state set, a group of related boolean values.
    StateSet = 7,
}

impl MetricKind {
    /// Returns the name of the metric type in the HTTP API and OpenMetrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Unknown => "unknown",
            Self::Counter => "counter",
            Self::Gauge => "gauge",
            Self::Histogram => "histogram",
            Self::GaugeHistogram => "gaugehistogram",
            Self::Summary => "summary",
            Self::Info => "info",
            Self::StateSet => "stateset",
        }
    }

    /// Converts a value of remote write's type enum. Unknown values become [`MetricKind::Unknown`].
    pub fn from_number(number: u64) -> Self {
        match number {
            1 => Self::Counter,
            2 => Self::Gauge,
            3 => Self::Histogram,
            4 => Self::GaugeHistogram,
            5 => Self::Summary,
            6 => Self::Info,
            7 => Self::StateSet,
            _ => Self::Unknown,
        }
    }
}

/// Type, help and unit of one metric family of one tenant.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct MetricMetadata {
    /// The name of the metric family.
    pub family: String,
    /// The metric type that the family declares.
    pub kind: MetricKind,
    /// The help text of the metric family.
    pub help: String,
    /// The unit of the metric family; empty if none was declared.
    pub unit: String,
}
