//! Float samples, exemplars, and the staleness marker.

use crate::Labels;

/// The bits of the staleness marker, as Prometheus defines them (`model/value/value.go`,
/// `StaleNaN`).
pub const STALE_NAN_BITS: u64 = 0x7ff0_0000_0000_0002;

/// Returns the staleness marker: a NaN with a dedicated payload.
pub fn stale_nan() -> f64 {
    f64::from_bits(STALE_NAN_BITS)
}

/// Whether `value` is the staleness marker (and not any other NaN).
pub fn is_stale(value: f64) -> bool {
    value.to_bits() == STALE_NAN_BITS
}

/// One float sample: milliseconds since the epoch, and a value of any bit pattern.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Sample {
    /// The sample's timestamp in milliseconds since 1970-01-01 UTC.
    pub timestamp: i64,
    /// The sample's value. NaN payloads and −0 are preserved.
    pub value: f64,
}

/// An exemplar: labels such as a trace id, a value and a timestamp.
#[derive(Clone, Debug, PartialEq)]
pub struct Exemplar {
    /// The exemplar's own labels, such as a trace id.
    pub labels: Labels,
    /// The value that the exemplar observed.
    pub value: f64,
    /// The exemplar's timestamp in milliseconds since 1970-01-01 UTC.
    pub timestamp: i64,
}
