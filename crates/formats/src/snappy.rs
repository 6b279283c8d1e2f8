//! Snappy's block format, as used by remote write and remote read. The frame format is rejected.

use crate::DecodeError;

/// First bytes of a stream in snappy's frame format.
const FRAME_HEADER: &[u8] = b"\xff\x06\x00\x00sNaPpY";

/// An upper bound of the compression ratio: no element of the block format expands 3 bytes to more
/// than 64.
const MAX_EXPANSION: usize = 22;

/// Decompresses a snappy block. Before allocating, checks the declared length against `limit`
/// (bytes, 0 = unlimited) and against the maximum that `body` can expand to.
pub fn decompress_snappy_block(body: &[u8], limit: usize) -> Result<Vec<u8>, DecodeError> {
    if body.starts_with(FRAME_HEADER) {
        return Err(DecodeError::Snappy(
            "body is in the frame format, expected the block format".into(),
        ));
    }

    let length = snap::raw::decompress_len(body).map_err(to_decode_error)?;
    crate::fail_if_over_decode_limit("decompressed body in bytes", length, limit)?;
    if length > body.len().saturating_mul(MAX_EXPANSION) {
        return Err(DecodeError::Snappy(format!(
            "block of {} bytes declares {length} bytes, more than it can hold",
            body.len()
        )));
    }

    let mut out = vec![0; length];
    let n = snap::raw::Decoder::new()
        .decompress(body, &mut out)
        .map_err(to_decode_error)?;
    out.truncate(n);
    Ok(out)
}

/// Compresses `body` into a snappy block. Fails if it exceeds the format's limit of 4 GiB.
pub fn compress_snappy_block(body: &[u8]) -> Result<Vec<u8>, DecodeError> {
    snap::raw::Encoder::new()
        .compress_vec(body)
        .map_err(to_decode_error)
}

#[allow(
    clippy::needless_pass_by_value,
    reason = "the signature that map_err requires"
)]
fn to_decode_error(error: snap::Error) -> DecodeError {
    let text = error.to_string();
    DecodeError::Snappy(text.strip_prefix("snappy: ").unwrap_or(&text).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn snappy_blocks_round_trip() {
        let text = b"isobar ".repeat(1000);
        assert_eq!(
            decompress_snappy_block(&compress_snappy_block(&text).unwrap(), 0).unwrap(),
            text
        );
        assert_eq!(
            decompress_snappy_block(&compress_snappy_block(b"").unwrap(), 1).unwrap(),
            b""
        );
        assert_eq!(
            decompress_snappy_block(&compress_snappy_block(&[7; 1 << 20]).unwrap(), 1 << 20)
                .unwrap(),
            vec![7; 1 << 20]
        );
    }

    #[test]
    fn declared_length_is_checked_before_decompressing() {
        let four_gib = [0xff, 0xff, 0xff, 0xff, 0x0f];
        let check = |body: &[u8], limit, expected: &str| {
            assert_eq!(
                decompress_snappy_block(body, limit)
                    .unwrap_err()
                    .to_string(),
                expected
            );
        };
        check(
            &four_gib,
            1 << 20,
            "decompressed body in bytes: 4294967295 is over the limit of 1048576",
        );
        check(
            &four_gib,
            0,
            "snappy: block of 5 bytes declares 4294967295 bytes, more than it can hold",
        );
        check(b"", 0, "snappy: corrupt input (empty)");
        check(
            FRAME_HEADER,
            0,
            "snappy: body is in the frame format, expected the block format",
        );
        let block = compress_snappy_block(&b"isobar ".repeat(100)).unwrap();
        assert!(matches!(
            decompress_snappy_block(&block[..block.len() - 1], 0),
            Err(DecodeError::Snappy(_))
        ));
    }

    proptest! {
        #[test]
        fn decompressing_random_bytes_never_panics(body in proptest::collection::vec(any::<u8>(), 0..300)) {
            if let Ok(out) = decompress_snappy_block(&body, 1000) {
                prop_assert!(out.len() <= 1000);
            }
        }
    }
}
