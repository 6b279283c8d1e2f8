//! The receipt that each sample of a running total has in the place of its start timestamp. It says which delta the sample
//! was stored for, so every leader recognises a retry from the stored samples alone.
//!
//! A series with a single sender pays for these hashes too: the first delta of a second worker can come at any time, and
//! may differ from a retry only in nanoseconds that are not stored.

use model::seam::{DELTA_RECEIPTS, DeltaOrigin};
use xxhash_rust::xxh3::xxh3_64;

use crate::head::source::StoredSample;

/// Distances below [`DELTA_RECEIPTS`] at which the receipts of deltas begin and end.
const IDENTIFIED: i64 = 1 << 20;
const END: i64 = IDENTIFIED + (1 << (u16::BITS + DeltaOrigin::POINT_BITS));

/// Which delta a sample stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Receipt {
    /// None: the sample is the initial zero, or it adds out-of-order deltas that have receipts of their own.
    Empty,
    /// The delta with this hash of its times and value, and this [`DeltaOrigin::point`].
    Identified { content: u16, point: u32 },
}

impl Receipt {
    /// The receipt that identifies a delta wherever it is stored.
    pub(super) fn identifying(timestamp: i64, origin: DeltaOrigin, value: &StoredSample) -> Self {
        let amount = match value {
            StoredSample::Float(bits) => *bits,
            StoredSample::Histogram(histogram) => {
                histogram.count.to_bits() ^ histogram.sum.to_bits().rotate_left(32)
            }
        };
        let words = [timestamp as u64, origin.age_ms.into(), amount].map(u64::to_le_bytes);
        Self::Identified { content: xxh3_64(words.as_flattened()) as u16, point: origin.point }
    }

    /// Whether the two name the same delta. What passed through an older node has no origin, and matches any.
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
                    IDENTIFIED + (i64::from(point) << u16::BITS | i64::from(content))
                }
            }
    }

    /// `None` for a sample that an older leader stored, or that is no running total.
    pub(super) fn from_start(start: i64) -> Option<Self> {
        match DELTA_RECEIPTS.saturating_sub(start) {
            0 => Some(Self::Empty),
            code @ IDENTIFIED..END => {
                let bits = code - IDENTIFIED;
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
