//! The receipt that each sample of a running total stores instead of a start timestamp. It
//! identifies the delta for which the sample was stored, so any leader can recognise a retry from
//! the stored samples alone.
//!
//! A series with a single sender pays for these hashes too: the first delta of a second worker can come at any time, and
//! may differ from a retry only in nanoseconds that are not stored.

use model::seam::{DELTA_RECEIPTS, DeltaOrigin};
use xxhash_rust::xxh3::xxh3_64;

use crate::head::source::StoredSample;

/// The encoded receipts of deltas lie between these two distances below [`DELTA_RECEIPTS`].
const IDENTIFIED_START: i64 = 1 << 20;
const IDENTIFIED_END: i64 = IDENTIFIED_START + (1 << (u16::BITS + DeltaOrigin::POINT_BITS));

/// Identifies the delta for which a sample was stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Receipt {
    /// No delta: the sample is the initial zero, or it adds out-of-order deltas that have their own
    /// receipts.
    Empty,
    /// The delta with this hash of its times and value, and this [`DeltaOrigin::point`].
    Identified { content: u16, point: u32 },
}

impl Receipt {
    /// Returns the receipt that identifies a delta, regardless of the timestamp at which its sample
    /// is stored.
    pub(super) fn for_delta(timestamp: i64, origin: DeltaOrigin, value: &StoredSample) -> Self {
        let amount = match value {
            StoredSample::Float(bits) => *bits,
            StoredSample::Histogram(histogram) => {
                histogram.count.to_bits() ^ histogram.sum.to_bits().rotate_left(32)
            }
        };
        let words = [timestamp as u64, origin.age_ms.into(), amount].map(u64::to_le_bytes);
        Self::Identified { content: xxh3_64(words.as_flattened()) as u16, point: origin.point }
    }

    /// Returns whether both receipts identify the same delta. A delta routed through an older node
    /// has no origin, and matches any origin.
    pub(super) fn matches(self, other: Self) -> bool {
        match (self, other) {
            (Self::Identified { content, point: a }, Self::Identified { content: other, point: b }) => {
                content == other && (a == b || a == 0 || b == 0)
            }
            _ => false,
        }
    }

    pub(super) fn to_start(self) -> i64 {
        DELTA_RECEIPTS
            - match self {
                Self::Empty => 0,
                Self::Identified { content, point } => {
                    IDENTIFIED_START + (i64::from(point) << u16::BITS | i64::from(content))
                }
            }
    }

    /// Decodes the receipt in a start timestamp. Returns `None` for a sample that an older leader
    /// stored, or that is not a running total.
    pub(super) fn from_start(start: i64) -> Option<Self> {
        match DELTA_RECEIPTS.saturating_sub(start) {
            0 => Some(Self::Empty),
            code @ IDENTIFIED_START..IDENTIFIED_END => {
                let bits = code - IDENTIFIED_START;
                Some(Self::Identified { content: bits as u16, point: (bits >> u16::BITS) as u32 })
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn receipts_are_distinct_from_each_other_and_from_real_starts() {
        for receipt in [
            Receipt::Empty,
            Receipt::Identified { content: 0, point: 0 },
            Receipt::Identified { content: u16::MAX, point: (1 << DeltaOrigin::POINT_BITS) - 1 },
        ] {
            assert_eq!(Receipt::from_start(receipt.to_start()), Some(receipt));
        }
        for start in [0, -1, DELTA_RECEIPTS - 1, i64::MAX, i64::MIN, DeltaOrigin::default().pack()] {
            assert_eq!(Receipt::from_start(start), None);
        }
    }
}
