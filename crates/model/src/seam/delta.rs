//! Identifies an OTLP sample with delta temporality on its way to a shard's leader, which must
//! distinguish a retry from another sender's equal delta.
//!
//! The identity is sent in the start timestamp field, as a value far before any real time. The
//! leader stores a receipt in the same field. Messages and files therefore need no field for
//! either.

/// Start timestamps up to this value (about 7000 BC) are not times. They encode what is needed to
/// recognise a retried OTLP sample with delta temporality: the sample's identity while it is sent,
/// or the receipt for it that the shard's leader stores.
pub const DELTA_RECEIPTS: i64 = -(1 << 48);
/// The sentinel start timestamp with which a shard's leader marks the first sample that it accepts
/// for a series that a series limit had rejected before.
pub const ADMITTED_LATE: i64 = DELTA_RECEIPTS;
/// Start timestamps up to this value are not times, but encode a [`DeltaOrigin`], which identifies
/// an OTLP delta sample.
const MAX_PACKED_ORIGIN: i64 = -(1 << 60);

const AGE_BITS: u32 = 20;
/// The bit offset of the OTLP data point's hash in an encoded [`DeltaOrigin`]. The bits between the
/// hash and `age_ms` are unused.
const POINT_SHIFT: u32 = 36;

/// Returns the start timestamp of a stored sample as users see it; 0 = unknown.
pub fn user_visible_start_timestamp(stored: i64) -> i64 {
    if stored <= DELTA_RECEIPTS { 0 } else { stored }
}

/// The identity of a sample with delta temporality, used to recognise retries. In each field, 0
/// stands for unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DeltaOrigin {
    /// The length of the delta sample's interval in ms; 0 (unknown) if it exceeds about 17 minutes.
    pub age_ms: u32,
    /// A hash of the delta's resource, scope and whole data point, [`Self::POINT_BITS`] bits wide.
    pub point: u32,
}

impl DeltaOrigin {
    /// The width of the data point hash `point` in bits.
    pub const POINT_BITS: u32 = 24;

    /// Creates the origin of a delta from `start` to `timestamp` whose data point has the hash
    /// `point`.
    pub fn new(start: i64, timestamp: i64, point: u64) -> Self {
        Self {
            age_ms: delta_interval_ms(start, timestamp),
            point: extract_low_bits(point, Self::POINT_BITS).max(1),
        }
    }

    /// Encodes the delta sample's identity as the value that replaces its start timestamp.
    pub fn to_start_timestamp(self) -> i64 {
        MAX_PACKED_ORIGIN - (i64::from(self.point) << POINT_SHIFT | i64::from(self.age_ms))
    }

    /// Decodes the identity of an OTLP delta sample that [`Self::to_start_timestamp`] encoded. A
    /// real start timestamp yields only the length of the sample's interval.
    pub fn from_start_timestamp(start: i64, timestamp: i64) -> Self {
        if start > MAX_PACKED_ORIGIN {
            return Self {
                age_ms: delta_interval_ms(start, timestamp),
                ..Self::default()
            };
        }
        let bits = MAX_PACKED_ORIGIN.abs_diff(start);
        Self {
            age_ms: extract_low_bits(bits, AGE_BITS),
            point: extract_low_bits(bits >> POINT_SHIFT, Self::POINT_BITS),
        }
    }
}

fn delta_interval_ms(start: i64, timestamp: i64) -> u32 {
    let age = timestamp.saturating_sub(start);
    if start != 0 && (0..1 << AGE_BITS).contains(&age) {
        age as u32
    } else {
        0
    }
}

fn extract_low_bits(value: u64, count: u32) -> u32 {
    (value & ((1 << count) - 1)) as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn otlp_delta_hash_and_interval_round_trip_in_a_start_timestamp_hidden_from_users() {
        let now = 1_700_000_000_000;
        for (start, hash, age_ms) in [
            (now - 60_000, u64::MAX, 60_000),
            (0, 0, 0),
            (1, 7, 0),
            (now + 1, 7, 0),
        ] {
            let origin = DeltaOrigin::new(start, now, hash);
            assert_eq!(
                (
                    origin.age_ms,
                    user_visible_start_timestamp(origin.to_start_timestamp())
                ),
                (age_ms, 0)
            );
            assert_eq!(
                DeltaOrigin::from_start_timestamp(origin.to_start_timestamp(), now),
                origin
            );
            assert_eq!(
                DeltaOrigin::from_start_timestamp(start, now),
                DeltaOrigin { age_ms, point: 0 }
            );
        }
    }
}
