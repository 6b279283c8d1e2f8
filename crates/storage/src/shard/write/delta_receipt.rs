//! Receipts for OTLP deltas. Each sample of a cumulative total stores a receipt instead of a start
//! timestamp. The receipt identifies the delta that produced the sample, so any leader can
//! recognise a retry from the stored samples alone.
//!
//! Receipts are stored even for a series with a single sender: the first delta of a second sender
//! can come at any time, and may differ from a retry only in the nanoseconds of its timestamps,
//! which are not stored.

use model::seam::{DELTA_RECEIPTS, DeltaOrigin};
use xxhash_rust::xxh3::xxh3_64;

use crate::head::source::StoredSample;

/// The hashes that identify an OTLP delta are stored in a sample's start timestamp, as an offset
/// below [`DELTA_RECEIPTS`]. These constants are the bounds of that offset.
const IDENTIFIED_START: i64 = 1 << 20;
const IDENTIFIED_END: i64 = IDENTIFIED_START + (1 << (u16::BITS + DeltaOrigin::POINT_BITS));

/// Identifies the OTLP delta point that produced a stored sample of a cumulative total.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Receipt {
    /// The cumulative sample belongs to no single OTLP delta: it is the initial zero, or it adds
    /// out-of-order deltas that are identified in other samples.
    Empty,
    /// An OTLP delta, identified by a hash of its times and value (`content`) and by a hash of its
    /// resource, scope and data point ([`DeltaOrigin::point`]).
    Identified { content: u16, point: u32 },
}

impl Receipt {
    /// Returns the receipt (the hashes that identify a retry) of an OTLP delta, regardless of the
    /// timestamp at which its sample is stored.
    pub(super) fn from_otlp_delta_sample(
        timestamp: i64,
        origin: DeltaOrigin,
        value: &StoredSample,
    ) -> Self {
        let amount = match value {
            StoredSample::Float(bits) => *bits,
            StoredSample::Histogram(histogram) => {
                histogram.count.to_bits() ^ histogram.sum.to_bits().rotate_left(32)
            }
        };
        let words = [timestamp as u64, origin.age_ms.into(), amount].map(u64::to_le_bytes);
        Self::Identified {
            content: xxh3_64(words.as_flattened()) as u16,
            point: origin.point,
        }
    }

    /// Returns whether both receipts identify the same OTLP delta. A receipt without a data
    /// point hash matches any such hash.
    pub(super) fn identifies_same_delta(self, other: Self) -> bool {
        match (self, other) {
            (
                Self::Identified { content, point: a },
                Self::Identified {
                    content: other,
                    point: b,
                },
            ) => content == other && (a == b || a == 0 || b == 0),
            _ => false,
        }
    }

    pub(super) fn encode_as_start_timestamp(self) -> i64 {
        DELTA_RECEIPTS
            - match self {
                Self::Empty => 0,
                Self::Identified { content, point } => {
                    IDENTIFIED_START + (i64::from(point) << u16::BITS | i64::from(content))
                }
            }
    }

    /// Decodes the delta receipt stored in a sample's start timestamp. Returns `None` if the sample
    /// has none.
    pub(super) fn decode_from_start_timestamp(start: i64) -> Option<Self> {
        match DELTA_RECEIPTS.saturating_sub(start) {
            0 => Some(Self::Empty),
            code @ IDENTIFIED_START..IDENTIFIED_END => {
                let bits = code - IDENTIFIED_START;
                Some(Self::Identified {
                    content: bits as u16,
                    point: (bits >> u16::BITS) as u32,
                })
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn otlp_delta_identifiers_round_trip_and_differ_from_real_start_timestamps() {
        for receipt in [
            Receipt::Empty,
            Receipt::Identified {
                content: 0,
                point: 0,
            },
            Receipt::Identified {
                content: u16::MAX,
                point: (1 << DeltaOrigin::POINT_BITS) - 1,
            },
        ] {
            assert_eq!(
                Receipt::decode_from_start_timestamp(receipt.encode_as_start_timestamp()),
                Some(receipt)
            );
        }
        for start in [
            0,
            -1,
            DELTA_RECEIPTS - 1,
            i64::MAX,
            i64::MIN,
            DeltaOrigin::default().to_start_timestamp(),
        ] {
            assert_eq!(Receipt::decode_from_start_timestamp(start), None);
        }
    }
}
