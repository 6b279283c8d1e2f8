//! The binary encoding of the shard map, for the meta group's key-value state. The caller adds a
//! version byte and a checksum.
//!
//! The fields are, in order: epoch, scheme, 1, the zigzag of `i64::MIN`, the number of ranges; for
//! each range the delta from the previous range's first key, and the shard. All are LEB128 varints.

use model::{Epoch, ShardId, varint};

use crate::TopologyError;
use crate::shard_map::{KeyRange, SCHEME, ShardMap};

/// Two constant fields, which every version expects before the ranges.
const RESERVED: [u64; 2] = [1, u64::MAX];

/// Encodes `map` as a sequence of varints, in the format described in the module documentation.
pub fn encode_shard_map(map: &ShardMap) -> Vec<u8> {
    let mut out = Vec::new();
    varint::push_varint(&mut out, map.epoch().0);
    varint::push_varint(&mut out, u64::from(SCHEME));
    for field in RESERVED {
        varint::push_varint(&mut out, field);
    }
    varint::push_varint(&mut out, map.key_ranges().len() as u64);

    let mut previous = 0;
    for range in map.key_ranges() {
        varint::push_varint(&mut out, range.first - previous);
        varint::push_varint(&mut out, u64::from(range.shard.0));
        previous = range.first;
    }
    out
}

/// Decodes a shard map from the output of [`encode_shard_map`]. Fails if the input is truncated,
/// has trailing bytes or does not describe a valid map.
pub fn decode_shard_map(bytes: &[u8]) -> Result<ShardMap, TopologyError> {
    let mut offset = 0;
    let epoch = Epoch(read_varint(bytes, &mut offset)?);
    let scheme = read_varint_u32(bytes, &mut offset)?;
    if scheme != SCHEME {
        return Err(TopologyError::UnknownScheme(scheme));
    }
    for field in RESERVED {
        let start = offset;
        if read_varint(bytes, &mut offset)? != field {
            return Err(TopologyError::Corrupt(start));
        }
    }

    let mut ranges = Vec::new();
    let mut previous = 0u64;
    for _ in 0..read_varint(bytes, &mut offset)? {
        let start = offset;
        let delta = read_varint(bytes, &mut offset)?;
        let first = previous
            .checked_add(delta)
            .ok_or(TopologyError::Corrupt(start))?;
        ranges.push(KeyRange {
            first,
            shard: ShardId(read_varint_u32(bytes, &mut offset)?),
        });
        previous = first;
    }

    if offset < bytes.len() {
        return Err(TopologyError::TrailingBytes(bytes.len() - offset));
    }
    ShardMap::new(epoch, ranges)
}

fn read_varint(bytes: &[u8], offset: &mut usize) -> Result<u64, TopologyError> {
    let rest = bytes.get(*offset..).unwrap_or_default();
    let (value, length) = varint::read_varint(rest).map_err(|_| TopologyError::Corrupt(*offset))?;
    *offset += length;
    Ok(value)
}

fn read_varint_u32(bytes: &[u8], offset: &mut usize) -> Result<u32, TopologyError> {
    let start = *offset;
    u32::try_from(read_varint(bytes, offset)?).map_err(|_| TopologyError::Corrupt(start))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn shard_map_encoding_matches_known_bytes() {
        let bytes = encode_shard_map(&ShardMap::new_with_equal_key_ranges(2));
        let day = [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x01];
        let half = [0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x01];
        let expected = [&[1, 1, 1][..], &day, &[2, 0, 1], &half, &[2]].concat();
        assert_eq!(bytes, expected);
        assert_eq!(
            decode_shard_map(&bytes),
            Ok(ShardMap::new_with_equal_key_ranges(2))
        );
    }

    #[test]
    fn shard_map_with_truncated_or_trailing_bytes_is_rejected() {
        let bytes = encode_shard_map(&ShardMap::new_with_equal_key_ranges(3));
        for cut in 0..bytes.len() {
            assert!(decode_shard_map(&bytes[..cut]).is_err(), "cut at {cut}");
        }
        assert_eq!(
            decode_shard_map(&[&bytes[..], &[0]].concat()),
            Err(TopologyError::TrailingBytes(1))
        );
    }

    proptest! {
        #[test]
        fn decoding_random_bytes_as_a_shard_map_does_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            if let Ok(map) = decode_shard_map(&bytes) {
                prop_assert_eq!(decode_shard_map(&encode_shard_map(&map)), Ok(map));
            }
        }
    }
}
