//! Decompresses the Zstandard bodies that vmagent and Isobar send.
//!
//! Unlike a snappy block, a body need not declare its size, and may have several frames. The caller
//! therefore gives a capacity, for which it has reserved memory, and decoding stops there.

use crate::error::ApiError;

/// The first bytes of a frame.
const MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];

/// The capacity for a body that declares less or nothing. Encoders omit the size of small frames.
const MIN_CAPACITY: usize = 64 << 10;

/// Whether `body` begins with a Zstandard frame. No valid snappy block does: its first element
/// would be a copy of earlier output.
pub(super) fn is_zstd_frame(body: &[u8]) -> bool {
    body.starts_with(&MAGIC)
}

/// Returns a capacity that is sufficient for `body` if it is one frame that declares its size.
pub(super) fn estimate_capacity(body: &[u8]) -> usize {
    // `decompress` reports an invalid header.
    let declared = native_zstd::declared_len(body).unwrap_or(0);
    usize::try_from(declared)
        .unwrap_or(usize::MAX)
        .max(MIN_CAPACITY)
}

/// Decompresses `body`. Returns `None` if its content exceeds `capacity` bytes.
pub(super) fn decompress(body: &[u8], capacity: usize) -> Result<Option<Vec<u8>>, ApiError> {
    match native_zstd::decompress(body, capacity) {
        Ok(content) => Ok(Some(content)),
        Err(native_zstd::Error::TooLong) => Ok(None),
        Err(native_zstd::Error::Other(reason)) => {
            Err(ApiError::bad_data(format!("zstd: {reason}")))
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use ruzstd::encoding::{CompressionLevel, compress_to_vec};

    use super::*;

    const CAPACITY: usize = 1 << 20;

    fn compress(content: &[u8]) -> Vec<u8> {
        compress_to_vec(content, CompressionLevel::Fastest)
    }

    proptest! {
        #[test]
        fn frames_round_trip(first in vec(0..4u8, 0..2_000), second in vec(any::<u8>(), 0..200)) {
            let body = [compress(&first), compress(&second)].concat();
            prop_assert!(is_zstd_frame(&body));
            prop_assert_eq!(decompress(&body, CAPACITY).unwrap(), Some([first, second].concat()));
        }

        #[test]
        fn corrupt_frames_are_rejected_or_stay_within_the_capacity(
            content in vec(0..4u8, 1..2_000),
            changes in vec((any::<usize>(), any::<u8>()), 1..4),
            cut in 0..8usize,
        ) {
            let mut body = compress(&content);
            for (position, byte) in changes {
                let position = position % body.len();
                body[position] = byte;
            }
            body.truncate(body.len() - cut);
            prop_assert!(estimate_capacity(&body) >= MIN_CAPACITY);
            match decompress(&body, CAPACITY) {
                Ok(decoded) => prop_assert!(decoded.is_none_or(|decoded| decoded.len() <= CAPACITY)),
                Err(error) => prop_assert_eq!(error.http_status(), 400),
            }
        }
    }

    #[test]
    fn decoding_stops_at_the_capacity() {
        // A frame with a window of 128 KiB and no declared size, whose blocks each repeat one byte
        // 128 Ki times.
        let frame = |blocks: usize| {
            let repeats = [0x02, 0x00, 0x10, b'x'].repeat(blocks - 1);
            [
                &MAGIC[..],
                &[0, 7 << 3],
                &repeats,
                &[0x03, 0x00, 0x10, b'x'],
            ]
            .concat()
        };
        let length = |body: &[u8], capacity| decompress(body, capacity).unwrap().map(|v| v.len());
        assert_eq!(length(&frame(8), CAPACITY), Some(CAPACITY));
        assert_eq!(length(&frame(8), CAPACITY - 1), None);
        assert_eq!(length(&frame(1).repeat(9), CAPACITY), None);
        assert_eq!(length(&frame(1_000_000), CAPACITY), None);
        assert_eq!(length(&frame(1), MIN_CAPACITY), None);
    }
}
