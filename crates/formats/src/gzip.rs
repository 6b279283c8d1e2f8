//! Gzip decompression with a size limit that is enforced as the output grows.

use std::io::Read as _;

use flate2::read::MultiGzDecoder;

use crate::DecodeError;

/// The highest compression ratio of gzip.
pub const MAX_RATIO: usize = 1032;
/// The number of bytes decompressed in each step.
const STEP_BYTES: usize = 64 << 10;

/// Decompresses a gzip `body` with one or more members. Fails with [`DecodeError::TooLarge`] as
/// soon as the output exceeds `limit` (0 = unlimited), or immediately if the length in the trailer
/// does. Never holds more than `limit` plus 64 KiB.
pub fn decompress_gzip_with_limit(body: &[u8], limit: usize) -> Result<Vec<u8>, DecodeError> {
    let out_of_memory_error = |_| DecodeError::Gzip("out of memory for the body".into());
    let declared = uncompressed_length_from_gzip_trailer(body).map_or(0, |length| length as usize);
    crate::fail_if_over_decode_limit("decompressed body in bytes", declared, limit)?;

    let mut decoder = MultiGzDecoder::new(body);
    let mut out = Vec::new();
    if limit != 0 {
        // Allocate the uncompressed length from the gzip trailer up front to avoid reallocation. If
        // it is too large, the surplus capacity is never touched.
        out.try_reserve_exact(declared + 1)
            .map_err(out_of_memory_error)?;
    }

    loop {
        let previous_len = out.len();
        let step = if limit == 0 {
            STEP_BYTES
        } else {
            STEP_BYTES.min(limit + 1 - previous_len)
        };
        out.try_reserve(step).map_err(out_of_memory_error)?;
        let read = decoder.by_ref().take(step as u64).read_to_end(&mut out);
        read.map_err(|error| DecodeError::Gzip(error.to_string()))?;
        crate::fail_if_over_decode_limit("decompressed body in bytes", out.len(), limit)?;
        if out.len() == previous_len {
            return Ok(out);
        }
    }
}

/// Returns the uncompressed length, modulo 4 GiB, that the last member of a gzip `body` declares.
/// It is only a hint and may be wrong. Returns `None` if a body of this size cannot expand to that
/// length.
pub fn uncompressed_length_from_gzip_trailer(body: &[u8]) -> Option<u32> {
    let tail = body.len().checked_sub(4).and_then(|at| body.get(at..))?;
    tail.try_into()
        .ok()
        .map(u32::from_le_bytes)
        .filter(|length| *length as usize / MAX_RATIO <= body.len())
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use flate2::Compression;
    use flate2::write::GzEncoder;
    use proptest::prelude::*;

    use super::*;

    fn gzip_compress(body: &[u8]) -> Vec<u8> {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
        encoder.write_all(body).unwrap();
        encoder.finish().unwrap()
    }

    #[test]
    fn gzip_round_trips_and_decompression_bombs_are_rejected() {
        let body = b"isobar ".repeat(100_000);
        let compressed = gzip_compress(&body);
        assert_eq!(decompress_gzip_with_limit(&compressed, 0).unwrap(), body);
        assert_eq!(
            decompress_gzip_with_limit(&compressed, body.len()).unwrap(),
            body
        );
        assert_eq!(
            uncompressed_length_from_gzip_trailer(&compressed),
            Some(body.len() as u32)
        );

        let error = decompress_gzip_with_limit(&compressed, body.len() - 1).unwrap_err();
        assert_eq!(
            error.to_string(),
            "decompressed body in bytes: 700000 is over the limit of 699999"
        );
        let bomb = gzip_compress(&vec![0; 32 << 20]);
        assert!(bomb.len() < 40_000);
        assert!(matches!(
            decompress_gzip_with_limit(&bomb, 1 << 20),
            Err(DecodeError::TooLarge { .. })
        ));

        let two_members = [gzip_compress(b"a"), gzip_compress(b"b")].concat();
        assert_eq!(decompress_gzip_with_limit(&two_members, 0).unwrap(), b"ab");
        assert!(matches!(
            decompress_gzip_with_limit(&compressed[..compressed.len() - 9], 0),
            Err(DecodeError::Gzip(_))
        ));
        assert!(matches!(
            decompress_gzip_with_limit(b"no gzip", 0),
            Err(DecodeError::Gzip(_))
        ));
    }

    proptest! {
        #[test]
        fn decompressing_random_bytes_never_panics(mut body in proptest::collection::vec(any::<u8>(), 0..200)) {
            body.splice(0..0, *b"\x1f\x8b\x08\x00\x00\x00\x00\x00\x00\xff");
            if let Ok(out) = decompress_gzip_with_limit(&body, 1000) {
                prop_assert!(out.len() <= 1000);
            }
        }
    }
}
