//! The OTLP metrics messages, as a mapping from JSON names to the protobuf field numbers of
//! `opentelemetry-proto` 1.x. The protobuf reader (`request`, `point`, `value`) uses the same
//! numbers.

/// The schema of one field of an OTLP message: its protobuf number, JSON name and type.
#[derive(Debug)]
pub(super) struct Field {
    pub(super) number: u32,
    /// The field's name in OTLP's JSON encoding, in camel case.
    pub(super) name: &'static str,
    pub(super) kind: Kind,
    pub(super) repeated: bool,
    /// Whether a JSON null in this field stands for NaN instead of an absent value.
    pub(super) null_is_nan: bool,
}

/// The representation of a field's value in JSON and in protobuf.
#[derive(Clone, Copy, Debug)]
pub(super) enum Kind {
    /// A string in JSON, length-delimited UTF-8 in protobuf.
    Text,
    /// `true` or `false` in JSON, a varint in protobuf.
    Bool,
    /// A number, `"NaN"`, `"Infinity"` or `"-Infinity"` in JSON, 8 bytes in protobuf.
    Double,
    /// An integer or a decimal string in JSON, 8 bytes in protobuf.
    Fixed64,
    /// An integer or a decimal string in JSON, a varint in protobuf.
    Varint,
    /// An integer or a decimal string in JSON, a zigzag varint in protobuf.
    Zigzag,
    /// An enum: its number or one of the listed names (numbered from 0) in JSON, a varint in
    /// protobuf.
    Enum(&'static [&'static str]),
    /// A string of hexadecimal digits in JSON, raw bytes in protobuf.
    Hex,
    /// A base64 string in JSON, raw bytes in protobuf.
    Base64,
    /// An object in JSON, a nested message with the listed fields in protobuf.
    Message(&'static [Field]),
}

const fn singular_protobuf_field(number: u32, name: &'static str, kind: Kind) -> Field {
    Field {
        number,
        name,
        kind,
        repeated: false,
        null_is_nan: false,
    }
}

const fn repeated_field(number: u32, name: &'static str, kind: Kind) -> Field {
    Field {
        repeated: true,
        ..singular_protobuf_field(number, name, kind)
    }
}

/// Defines a double field that is stored as a sample and defaults to 0. Null is read as NaN,
/// because JavaScript serializes NaN and the infinities as null.
const fn double_field_with_null_as_nan(number: u32, name: &'static str) -> Field {
    Field {
        null_is_nan: true,
        ..singular_protobuf_field(number, name, Kind::Double)
    }
}

pub(super) static REQUEST: [Field; 1] = [repeated_field(
    1,
    "resourceMetrics",
    Kind::Message(&RESOURCE_METRICS),
)];

static RESOURCE_METRICS: [Field; 3] = [
    singular_protobuf_field(1, "resource", Kind::Message(&RESOURCE)),
    repeated_field(2, "scopeMetrics", Kind::Message(&SCOPE_METRICS)),
    singular_protobuf_field(3, "schemaUrl", Kind::Text),
];

static RESOURCE: [Field; 1] = [repeated_field(1, "attributes", Kind::Message(&KEY_VALUE))];

static SCOPE_METRICS: [Field; 3] = [
    singular_protobuf_field(1, "scope", Kind::Message(&SCOPE)),
    repeated_field(2, "metrics", Kind::Message(&METRIC)),
    singular_protobuf_field(3, "schemaUrl", Kind::Text),
];

static SCOPE: [Field; 3] = [
    singular_protobuf_field(1, "name", Kind::Text),
    singular_protobuf_field(2, "version", Kind::Text),
    repeated_field(3, "attributes", Kind::Message(&KEY_VALUE)),
];

static METRIC: [Field; 8] = [
    singular_protobuf_field(1, "name", Kind::Text),
    singular_protobuf_field(2, "description", Kind::Text),
    singular_protobuf_field(3, "unit", Kind::Text),
    singular_protobuf_field(5, "gauge", Kind::Message(&GAUGE)),
    singular_protobuf_field(7, "sum", Kind::Message(&SUM)),
    singular_protobuf_field(9, "histogram", Kind::Message(&HISTOGRAM)),
    singular_protobuf_field(10, "exponentialHistogram", Kind::Message(&EXPONENTIAL)),
    singular_protobuf_field(11, "summary", Kind::Message(&SUMMARY)),
];

const TEMPORALITY: Kind = Kind::Enum(&[
    "AGGREGATION_TEMPORALITY_UNSPECIFIED",
    "AGGREGATION_TEMPORALITY_DELTA",
    "AGGREGATION_TEMPORALITY_CUMULATIVE",
]);

static GAUGE: [Field; 1] = [repeated_field(
    1,
    "dataPoints",
    Kind::Message(&NUMBER_POINT),
)];
static SUM: [Field; 3] = [
    repeated_field(1, "dataPoints", Kind::Message(&NUMBER_POINT)),
    singular_protobuf_field(2, "aggregationTemporality", TEMPORALITY),
    singular_protobuf_field(3, "isMonotonic", Kind::Bool),
];
static HISTOGRAM: [Field; 2] = [
    repeated_field(1, "dataPoints", Kind::Message(&HISTOGRAM_POINT)),
    singular_protobuf_field(2, "aggregationTemporality", TEMPORALITY),
];
static EXPONENTIAL: [Field; 2] = [
    repeated_field(1, "dataPoints", Kind::Message(&EXPONENTIAL_POINT)),
    singular_protobuf_field(2, "aggregationTemporality", TEMPORALITY),
];
static SUMMARY: [Field; 1] = [repeated_field(
    1,
    "dataPoints",
    Kind::Message(&SUMMARY_POINT),
)];

static NUMBER_POINT: [Field; 7] = [
    singular_protobuf_field(2, "startTimeUnixNano", Kind::Fixed64),
    singular_protobuf_field(3, "timeUnixNano", Kind::Fixed64),
    singular_protobuf_field(4, "asDouble", Kind::Double),
    repeated_field(5, "exemplars", Kind::Message(&EXEMPLAR)),
    singular_protobuf_field(6, "asInt", Kind::Fixed64),
    repeated_field(7, "attributes", Kind::Message(&KEY_VALUE)),
    singular_protobuf_field(8, "flags", Kind::Varint),
];

static HISTOGRAM_POINT: [Field; 9] = [
    singular_protobuf_field(2, "startTimeUnixNano", Kind::Fixed64),
    singular_protobuf_field(3, "timeUnixNano", Kind::Fixed64),
    singular_protobuf_field(4, "count", Kind::Fixed64),
    singular_protobuf_field(5, "sum", Kind::Double),
    repeated_field(6, "bucketCounts", Kind::Fixed64),
    repeated_field(7, "explicitBounds", Kind::Double),
    repeated_field(8, "exemplars", Kind::Message(&EXEMPLAR)),
    repeated_field(9, "attributes", Kind::Message(&KEY_VALUE)),
    singular_protobuf_field(10, "flags", Kind::Varint),
];

static EXPONENTIAL_POINT: [Field; 12] = [
    repeated_field(1, "attributes", Kind::Message(&KEY_VALUE)),
    singular_protobuf_field(2, "startTimeUnixNano", Kind::Fixed64),
    singular_protobuf_field(3, "timeUnixNano", Kind::Fixed64),
    singular_protobuf_field(4, "count", Kind::Fixed64),
    singular_protobuf_field(5, "sum", Kind::Double),
    singular_protobuf_field(6, "scale", Kind::Zigzag),
    singular_protobuf_field(7, "zeroCount", Kind::Fixed64),
    singular_protobuf_field(8, "positive", Kind::Message(&BUCKETS)),
    singular_protobuf_field(9, "negative", Kind::Message(&BUCKETS)),
    singular_protobuf_field(10, "flags", Kind::Varint),
    repeated_field(11, "exemplars", Kind::Message(&EXEMPLAR)),
    singular_protobuf_field(14, "zeroThreshold", Kind::Double),
];

static BUCKETS: [Field; 2] = [
    singular_protobuf_field(1, "offset", Kind::Zigzag),
    repeated_field(2, "bucketCounts", Kind::Varint),
];

static SUMMARY_POINT: [Field; 7] = [
    singular_protobuf_field(2, "startTimeUnixNano", Kind::Fixed64),
    singular_protobuf_field(3, "timeUnixNano", Kind::Fixed64),
    singular_protobuf_field(4, "count", Kind::Fixed64),
    double_field_with_null_as_nan(5, "sum"),
    repeated_field(6, "quantileValues", Kind::Message(&QUANTILE)),
    repeated_field(7, "attributes", Kind::Message(&KEY_VALUE)),
    singular_protobuf_field(8, "flags", Kind::Varint),
];

static QUANTILE: [Field; 2] = [
    singular_protobuf_field(1, "quantile", Kind::Double),
    double_field_with_null_as_nan(2, "value"),
];

static EXEMPLAR: [Field; 6] = [
    singular_protobuf_field(2, "timeUnixNano", Kind::Fixed64),
    singular_protobuf_field(3, "asDouble", Kind::Double),
    singular_protobuf_field(4, "spanId", Kind::Hex),
    singular_protobuf_field(5, "traceId", Kind::Hex),
    singular_protobuf_field(6, "asInt", Kind::Fixed64),
    repeated_field(7, "filteredAttributes", Kind::Message(&KEY_VALUE)),
];

static KEY_VALUE: [Field; 2] = [
    singular_protobuf_field(1, "key", Kind::Text),
    singular_protobuf_field(2, "value", Kind::Message(&ANY_VALUE)),
];

static ANY_VALUE: [Field; 7] = [
    singular_protobuf_field(1, "stringValue", Kind::Text),
    singular_protobuf_field(2, "boolValue", Kind::Bool),
    singular_protobuf_field(3, "intValue", Kind::Varint),
    singular_protobuf_field(4, "doubleValue", Kind::Double),
    singular_protobuf_field(5, "arrayValue", Kind::Message(&ARRAY)),
    singular_protobuf_field(6, "kvlistValue", Kind::Message(&KEY_VALUES)),
    singular_protobuf_field(7, "bytesValue", Kind::Base64),
];

static ARRAY: [Field; 1] = [repeated_field(1, "values", Kind::Message(&ANY_VALUE))];
static KEY_VALUES: [Field; 1] = [repeated_field(1, "values", Kind::Message(&KEY_VALUE))];
