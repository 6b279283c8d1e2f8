//! The binary encoding of the shard map, for the meta group's key-value state. The caller adds a
//! version byte and a checksum.
//!
//! The fields are, in order: epoch, scheme, number of versions; for each version its day (zigzag)
//! and number of ranges; for each range the delta from the previous range's first key, and the
//! shard. All fields are LEB128 varints.

use model::{Epoch, ShardId};

use crate::TopologyError;
use crate::shard_map::{KeyRange, MapVersion, ShardMap};

/// Encodes `map` in the format described in the module documentation.
pub fn encode(map: &ShardMap) -> Vec<u8> {
    let mut out = Vec::new();
    write_varint(&mut out, map.epoch().0);
    write_varint(&mut out, u64::from(map.scheme()));
    write_varint(&mut out, map.versions().len() as u64);

    for version in map.versions() {
        let day = version.valid_from_day();
        write_varint(&mut out, (day << 1 ^ day >> 63) as u64);
        write_varint(&mut out, version.ranges().len() as u64);
        let mut previous = 0;
        for range in version.ranges() {
            write_varint(&mut out, range.first - previous);
            write_varint(&mut out, u64::from(range.shard.0));
            previous = range.first;
        }
    }
    out
}

/// Decodes a shard map. Fails on any input that [`encode`] does not produce.
pub fn decode(bytes: &[u8]) -> Result<ShardMap, TopologyError> {
    let mut offset = 0;
    let epoch = Epoch(read_varint(bytes, &mut offset)?);
    let scheme = read_varint_u32(bytes, &mut offset)?;
    let n_versions = read_varint(bytes, &mut offset)?;

    let mut versions = Vec::new();
    for _ in 0..n_versions {
        let day = read_varint(bytes, &mut offset)?;
        let day = (day >> 1) as i64 ^ -((day & 1) as i64);
        let n_ranges = read_varint(bytes, &mut offset)?;

        let mut ranges = Vec::new();
        let mut previous = 0u64;
        for _ in 0..n_ranges {
            let start = offset;
            let delta = read_varint(bytes, &mut offset)?;
            let first = previous.checked_add(delta).ok_or(TopologyError::Corrupt(start))?;
            ranges.push(KeyRange { first, shard: ShardId(read_varint_u32(bytes, &mut offset)?) });
            previous = first;
        }
        versions.push(MapVersion::new(day, ranges));
    }

    if offset < bytes.len() {
        return Err(TopologyError::TrailingBytes(bytes.len() - offset));
    }
    ShardMap::new(epoch, scheme, versions)
}

fn write_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

fn read_varint(bytes: &[u8], offset: &mut usize) -> Result<u64, TopologyError> {
    let start = *offset;
    let mut value = 0u64;
    for shift in (0..64).step_by(7) {
        let byte = *bytes.get(*offset).ok_or(TopologyError::Corrupt(start))?;
        *offset += 1;
        if shift == 63 && byte > 1 {
            return Err(TopologyError::Corrupt(start));
        }
        value |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Ok(value);
        }
    }
    Err(TopologyError::Corrupt(start))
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
    fn encoding_is_stable() {
        let bytes = encode(&ShardMap::initial(2));
        let day = [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x01];
        let half = [0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x01];
        let expected = [&[1, 1, 1][..], &day, &[2, 0, 1], &half, &[2]].concat();
        assert_eq!(bytes, expected);
        assert_eq!(decode(&bytes), Ok(ShardMap::initial(2)));
    }

    #[test]
    fn truncated_and_trailing_bytes_are_rejected() {
        let bytes = encode(&ShardMap::initial(3));
        for cut in 0..bytes.len() {
            assert!(decode(&bytes[..cut]).is_err(), "cut at {cut}");
        }
        assert_eq!(decode(&[&bytes[..], &[0]].concat()), Err(TopologyError::TrailingBytes(1)));
    }

    proptest! {
        #[test]
        fn garbage_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            if let Ok(map) = decode(&bytes) {
                prop_assert_eq!(decode(&encode(&map)), Ok(map));
            }
        }
    }
}
