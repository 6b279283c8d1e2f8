//! The encoding of rows in log entries. A row holds the samples of one source (a target's series)
//! at one timestamp: a set of slots (series indexes within the source), and their values relative
//! to a base.

use crate::codec::{DecodeError, Reader, put_signed_varint, put_varint};

use super::values::{self, ValueScratch};

/// The base values against which the sample values of a row (one target's samples at one timestamp)
/// are delta-encoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Base {
    /// The sample values are encoded in full, as deltas from 0.
    Absolute,
    /// The sample values are deltas from the last value applied to each series, at the point when
    /// `revision` rows of samples had been applied to the scrape source (the series of one target).
    Applied {
        /// The number of sample rows that were applied to the scrape source before this row.
        revision: u64,
    },
    /// The sample values are deltas from the previous row of samples in the log entry, which has
    /// the same scrape source. Series that are missing from that row have the base 0.
    Previous,
}

/// The series that have a sample in a row, as slots (indexes within their scrape source).
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RowSet {
    /// The row has samples for the same series as the last row applied to its scrape source. Only
    /// valid with [`Base::Applied`].
    Same,
    /// The row lists the slots (indexes) of its series explicitly, in ascending order.
    Slots(Vec<u32>),
}

/// The header of an encoded row (one target's samples at one timestamp), which precedes the sample
/// values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RowHeader {
    pub(crate) source: u32,
    pub(crate) timestamp: i64,
    pub(crate) base: Base,
    pub(crate) set: RowSet,
}

/// Adds a number to a running hash of decoded values.
#[inline]
pub(crate) fn mix_number_into_hash(hash: u64, number: u64) -> u64 {
    (hash.rotate_left(5) ^ number).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

const SET_SAME: u8 = 0;
const SET_BITMAP: u8 = 1;
const SET_LIST: u8 = 2;
const SET_SPAN: u8 = 3;

/// Encodes the rows of a batch.
#[derive(Debug, Default)]
pub(crate) struct RowEncoder {
    bytes: Vec<u8>,
    count: u64,
    last_timestamp: i64,
    rows_checksum: u64,
    scratch: ValueScratch,
}

impl RowEncoder {
    /// Encodes a row: the samples of one scrape source at one timestamp. `slots` (series indexes)
    /// must be ascending and as long as `bases` and `values` (float bits). `has_same_slots` means
    /// that the slots equal those of the last row applied to the source.
    pub(crate) fn encode_sample_row(
        &mut self,
        (source, timestamp): (u32, i64),
        base: Base,
        slots: &[u32],
        has_same_slots: bool,
        (bases, values): (&[u64], &[u64]),
    ) {
        self.count += 1;
        let out = &mut self.bytes;
        put_varint(out, u64::from(source));
        put_signed_varint(out, timestamp.wrapping_sub(self.last_timestamp));
        self.last_timestamp = timestamp;

        let first = slots.first().copied().unwrap_or(0);
        let last = slots.last().copied().unwrap_or(0);
        let width = (last - first) as usize + 1;
        let set_encoding = match base {
            Base::Applied { .. } if has_same_slots => SET_SAME,
            _ if width == slots.len() => SET_SPAN,
            _ if width.div_ceil(8) < slots.len() => SET_BITMAP,
            _ => SET_LIST,
        };
        let base_code = match base {
            Base::Absolute => 0,
            Base::Applied { .. } => 1,
            Base::Previous => 2,
        };
        out.push(base_code | set_encoding << 2);
        if let Base::Applied { revision } = base {
            put_varint(out, revision);
        }

        match set_encoding {
            SET_SAME => {}
            SET_SPAN => {
                put_varint(out, u64::from(first));
                put_varint(out, slots.len() as u64);
            }
            SET_BITMAP => {
                put_varint(out, u64::from(first));
                let bytes = width.div_ceil(8);
                put_varint(out, bytes as u64);
                let bitmap_start = out.len();
                out.resize(bitmap_start + bytes, 0);
                for slot in slots {
                    let bit = (slot - first) as usize;
                    out[bitmap_start + bit / 8] |= 1 << (bit % 8);
                }
            }
            _ => {
                put_varint(out, slots.len() as u64);
                let mut next = 0;
                for slot in slots {
                    put_varint(out, u64::from(slot - next));
                    next = slot + 1;
                }
            }
        }

        values::encode_floats_as_deltas(bases, values, &mut self.scratch, out);
        let mut hash = mix_number_into_hash(
            mix_number_into_hash(self.rows_checksum, u64::from(source)),
            timestamp as u64,
        );
        for (slot, value) in slots.iter().zip(values) {
            hash = mix_number_into_hash(hash, value.wrapping_add(u64::from(*slot)));
        }
        self.rows_checksum = hash;
    }

    /// Returns the number of rows in the current batch.
    pub(crate) fn row_count(&self) -> u32 {
        self.count as u32
    }

    /// Adds the start timestamps of the most recently added row to the checksum.
    pub(crate) fn add_start_timestamps_to_checksum(&mut self, starts: &[i64]) {
        self.rows_checksum = starts.iter().fold(self.rows_checksum, |check, start| {
            mix_number_into_hash(check, *start as u64)
        });
    }

    /// Moves the encoded sample rows of the current write batch into `out`, preceded by their
    /// count.
    pub(super) fn drain_encoded_rows_into(&mut self, out: &mut Vec<u8>) {
        put_varint(out, self.count);
        out.append(&mut self.bytes);
        self.count = 0;
    }

    /// Returns the checksum of all rows added to the log entry.
    pub(super) fn rows_checksum(&self) -> u64 {
        self.rows_checksum
    }

    /// Returns whether the current batch has no rows.
    pub(crate) fn is_empty(&self) -> bool {
        self.count == 0
    }
}

impl RowHeader {
    /// Reads the header of the next row of samples. `last_timestamp` is that of the previous row in
    /// the log entry, or 0 for the first row.
    pub(crate) fn decode(
        reader: &mut Reader<'_>,
        last_timestamp: i64,
    ) -> Result<Self, DecodeError> {
        let source = reader.read_varint32("source")?;
        let timestamp = last_timestamp.wrapping_add(reader.read_signed_varint()?);
        let flags = reader.read_u8()?;
        let base = match flags & 3 {
            0 => Base::Absolute,
            1 => Base::Applied {
                revision: reader.read_varint()?,
            },
            2 => Base::Previous,
            _ => return Err(reader.invalid_field("base of a row")),
        };

        let set = match flags >> 2 {
            SET_SAME if matches!(base, Base::Applied { .. }) => RowSet::Same,
            SET_BITMAP => {
                let first = reader.read_varint32("slot")?;
                let bitmap = reader.read_bytes()?;
                let mut slots = Vec::with_capacity(bitmap.len() * 8);
                for (i, byte) in bitmap.iter().enumerate() {
                    let mut bits = *byte;
                    while bits != 0 {
                        let slot = u32::try_from(i * 8 + bits.trailing_zeros() as usize)
                            .ok()
                            .and_then(|bit| first.checked_add(bit))
                            .ok_or_else(|| reader.invalid_field("slot"))?;
                        slots.push(slot);
                        bits &= bits - 1;
                    }
                }
                RowSet::Slots(slots)
            }
            SET_LIST => {
                let count = reader.read_count(1)?;
                let mut slots = Vec::with_capacity(count);
                let mut next = 0u32;
                for _ in 0..count {
                    let slot = next
                        .checked_add(reader.read_varint32("slot")?)
                        .ok_or_else(|| reader.invalid_field("slot"))?;
                    slots.push(slot);
                    next = slot
                        .checked_add(1)
                        .ok_or_else(|| reader.invalid_field("slot"))?;
                }
                RowSet::Slots(slots)
            }
            SET_SPAN => {
                let first = reader.read_varint32("slot")?;
                let count = reader.read_varint32("slot count")?;
                // Bound the series count by the input size: each series takes at least one bit in
                // the bitmap of changed values.
                if count as usize > reader.remaining_len().saturating_mul(8) {
                    return Err(reader.invalid_field("slot count"));
                }
                let end = first
                    .checked_add(count)
                    .ok_or_else(|| reader.invalid_field("slot"))?;
                RowSet::Slots((first..end).collect())
            }
            _ => return Err(reader.invalid_field("slot set of a row")),
        };
        Ok(Self {
            source,
            timestamp,
            base,
            set,
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn sample_row_encoding_round_trips(
            rows in proptest::collection::vec(
                (0u32..9, -1_000_000i64..1_000_000, 0u8..3, proptest::collection::btree_map(0u32..300, any::<u64>(), 0..60)),
                0..8,
            ),
        ) {
            let mut encoder = RowEncoder::default();
            let base_of = |kind: u8| match kind {
                0 => Base::Absolute,
                1 => Base::Applied { revision: 7 },
                _ => Base::Previous,
            };
            for (source, timestamp, kind, cells) in &rows {
                let slots: Vec<u32> = cells.keys().copied().collect();
                let values: Vec<u64> = cells.values().copied().collect();
                let bases = vec![5; slots.len()];
                encoder.encode_sample_row((*source, *timestamp), base_of(*kind), &slots, false, (&bases, &values));
            }
            let mut bytes = Vec::new();
            encoder.drain_encoded_rows_into(&mut bytes);

            let mut reader = Reader::new(&bytes);
            prop_assert_eq!(reader.read_varint().unwrap(), rows.len() as u64);
            let mut last = 0;
            for (source, timestamp, kind, cells) in &rows {
                let header = RowHeader::decode(&mut reader, last).unwrap();
                last = header.timestamp;
                let slots: Vec<u32> = cells.keys().copied().collect();
                let bases = vec![5; slots.len()];
                let expected = RowHeader {
                    source: *source, timestamp: *timestamp, base: base_of(*kind), set: RowSet::Slots(slots),
                };
                if !cells.is_empty() {
                    prop_assert_eq!(header, expected);
                }
                let mut values = Vec::new();
                values::decode_floats_from_deltas(&mut reader, &bases, &mut values).unwrap();
                prop_assert_eq!(values, cells.values().copied().collect::<Vec<_>>());
            }
            prop_assert!(reader.is_empty());
        }
    }
}
