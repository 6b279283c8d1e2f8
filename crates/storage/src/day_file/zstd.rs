//! Wrappers for Zstandard's one-shot compression functions. They call the library that is already
//! linked for RocksDB, because the crate `zstd` would link a second copy.

#![allow(
    unsafe_code,
    reason = "the safe crate would link a second copy of the library"
)]

use libc::{c_int, c_uint};

const LEVEL: c_int = 3;

unsafe extern "C" {
    fn ZSTD_compress(
        to: *mut u8,
        capacity: usize,
        from: *const u8,
        len: usize,
        level: c_int,
    ) -> usize;
    fn ZSTD_decompress(to: *mut u8, capacity: usize, from: *const u8, len: usize) -> usize;
    safe fn ZSTD_isError(result: usize) -> c_uint;
}

/// Compresses `bytes` into one Zstandard frame. Returns `None` if the frame would be longer than
/// `max_len`.
pub(super) fn compress(bytes: &[u8], max_len: usize) -> Option<Vec<u8>> {
    let mut out = vec![0; max_len];
    // SAFETY: both buffers are valid for the lengths that are passed, and do not overlap.
    let len = unsafe {
        ZSTD_compress(
            out.as_mut_ptr(),
            out.len(),
            bytes.as_ptr(),
            bytes.len(),
            LEVEL,
        )
    };
    out.truncate(len);
    (ZSTD_isError(len) == 0).then_some(out)
}

/// Decompresses the Zstandard `frame`. Returns `None` unless it is valid and its content is exactly
/// `len` bytes long.
pub(super) fn decompress(frame: &[u8], len: usize) -> Option<Vec<u8>> {
    let mut out = vec![0; len];
    // SAFETY: both buffers are valid for the lengths that are passed, and do not overlap.
    let found =
        unsafe { ZSTD_decompress(out.as_mut_ptr(), out.len(), frame.as_ptr(), frame.len()) };
    (found == len).then_some(out)
}
