//! Variable-length integers: seven bits per byte, least significant first, with the top bit set in
//! all but the last byte. Signed integers are zigzag-encoded first, so that small negative numbers
//! are short too. If the length is stored elsewhere, integers are plain little-endian bytes.

/// An error from decoding a varint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VarintError {
    /// The input ends in the middle of the varint.
    Truncated,
    /// The varint has more than 64 bits.
    Overflow,
}

/// Decodes the varint at the start of `bytes`. Returns its value and its length in bytes.
#[inline]
pub fn read_varint(bytes: &[u8]) -> Result<(u64, usize), VarintError> {
    match bytes.first() {
        Some(&byte) if byte < 0x80 => Ok((u64::from(byte), 1)),
        _ => read_multi_byte_varint(bytes),
    }
}

fn read_multi_byte_varint(bytes: &[u8]) -> Result<(u64, usize), VarintError> {
    let mut value = 0;
    for (index, &byte) in bytes.iter().enumerate() {
        if index == 9 && byte > 1 {
            return Err(VarintError::Overflow);
        }
        value |= u64::from(byte & 0x7f) << (7 * index);
        if byte < 0x80 {
            return Ok((value, index + 1));
        }
    }
    Err(VarintError::Truncated)
}

/// Appends `value` as a varint.
#[inline]
pub fn push_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

/// Decodes the first `len` (at most 8) bytes as a little-endian integer, for integers whose length
/// is stored elsewhere.
#[inline]
pub fn read_le_uint(bytes: &[u8], len: usize) -> Option<u64> {
    // Load a whole word and mask it if possible: a variable-length copy compiles to a function call
    // and stalls the following load.
    match bytes.first_chunk() {
        Some(word) if len < 8 => Some(u64::from_le_bytes(*word) & ((1 << (8 * len)) - 1)),
        _ => Some(
            bytes
                .get(..len)?
                .iter()
                .rfold(0, |word, byte| word << 8 | u64::from(*byte)),
        ),
    }
}

/// Appends the lowest `len` (at most 8) bytes of `value`, little endian.
#[inline]
pub fn push_le_uint(out: &mut Vec<u8>, value: u64, len: usize) {
    let end = out.len() + len;
    out.extend_from_slice(&value.to_le_bytes());
    out.truncate(end);
}

/// Zigzag-encodes a signed integer.
#[inline]
pub fn zigzag(value: i64) -> u64 {
    ((value << 1) ^ (value >> 63)) as u64
}

/// Decodes a zigzag-encoded integer.
#[inline]
pub fn unzigzag(value: u64) -> i64 {
    (value >> 1) as i64 ^ -((value & 1) as i64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn little_endian_integers_round_trip_with_trailing_bytes() {
        for (len, following) in (0..=8).flat_map(|len| [(len, 0), (len, 9)]) {
            let mut bytes = Vec::new();
            push_le_uint(&mut bytes, 0x0807_0605_0403_0201, len);
            assert_eq!(bytes, [1, 2, 3, 4, 5, 6, 7, 8][..len]);
            let mut word = [0; 8];
            word[..len].copy_from_slice(&bytes);
            bytes.resize(len + following, 0xff);
            assert_eq!(read_le_uint(&bytes, len), Some(u64::from_le_bytes(word)));
        }
        assert_eq!(read_le_uint(&[1, 2], 3), None);
    }

    #[test]
    fn varints_round_trip() {
        for value in (0..64)
            .flat_map(|bit| [(1_u64 << bit) - 1, 1 << bit])
            .chain([u64::MAX])
        {
            let mut bytes = Vec::new();
            push_varint(&mut bytes, value);
            assert_eq!(read_varint(&bytes), Ok((value, bytes.len())));
            assert_eq!(
                read_varint(&bytes[..bytes.len() - 1]),
                Err(VarintError::Truncated)
            );
            assert_eq!(zigzag(unzigzag(value)), value);
            bytes.push(7);
            assert_eq!(
                read_varint(&bytes),
                Ok((value, bytes.len() - 1)),
                "trailing bytes are not consumed"
            );
        }

        assert_eq!([0, -1, 1, -2].map(zigzag), [0, 1, 2, 3]);
        assert_eq!(read_varint(&[0xff; 10]), Err(VarintError::Overflow));
        let overflowing = [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 2];
        assert_eq!(read_varint(&overflowing), Err(VarintError::Overflow));
    }
}
