//! Safe wrappers for Zstandard's one-shot functions.

use std::ffi::{CStr, c_char, c_int, c_uint, c_ulonglong};

/// Day files are compared between replicas, so the level must not change.
const LEVEL: c_int = 3;
/// `ZSTD_error_dstSize_tooSmall`.
const DESTINATION_TOO_SMALL: c_int = 70;
/// `ZSTD_CONTENTSIZE_ERROR`. `ZSTD_CONTENTSIZE_UNKNOWN` is the only larger value.
const INVALID_CONTENT_SIZE: c_ulonglong = c_ulonglong::MAX - 1;

unsafe extern "C" {
    fn ZSTD_compress(
        to: *mut u8,
        capacity: usize,
        from: *const u8,
        len: usize,
        level: c_int,
    ) -> usize;
    fn ZSTD_decompress(to: *mut u8, capacity: usize, from: *const u8, len: usize) -> usize;
    fn ZSTD_getFrameContentSize(from: *const u8, len: usize) -> c_ulonglong;
    safe fn ZSTD_compressBound(len: usize) -> usize;
    safe fn ZSTD_isError(result: usize) -> c_uint;
    safe fn ZSTD_getErrorCode(result: usize) -> c_int;
    safe fn ZSTD_getErrorName(result: usize) -> *const c_char;
}

/// Why compression or decompression failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Error {
    /// The output is longer than the given limit.
    TooLong,
    /// The library's description of any other failure, such as corrupt input.
    Other(&'static str),
}

/// Returns the output of a library function.
///
/// # Safety
/// `write` must initialize as many bytes as it returns, at most `max_len`, or return an error code.
unsafe fn collect_output(
    max_len: usize,
    write: impl FnOnce(*mut u8) -> usize,
) -> Result<Vec<u8>, Error> {
    let mut out = Vec::with_capacity(max_len);
    let result = write(out.as_mut_ptr());
    if ZSTD_isError(result) == 0 {
        // SAFETY: the caller guarantees that these bytes are initialized.
        unsafe { out.set_len(result) };
        return Ok(out);
    }
    if ZSTD_getErrorCode(result) == DESTINATION_TOO_SMALL {
        return Err(Error::TooLong);
    }
    // SAFETY: the library returns a static C string for every code.
    let name = unsafe { CStr::from_ptr(ZSTD_getErrorName(result)) };
    Err(Error::Other(name.to_str().unwrap_or("unknown error")))
}

/// Returns the longest frame that [`compress`] can produce from `len` bytes.
pub fn max_compressed_len(len: usize) -> usize {
    ZSTD_compressBound(len)
}

/// Compresses `bytes` into one frame of at most `max_len` bytes.
pub fn compress(bytes: &[u8], max_len: usize) -> Result<Vec<u8>, Error> {
    // SAFETY: both buffers are valid for the lengths that are passed, and do not overlap.
    unsafe {
        collect_output(max_len, |to| {
            ZSTD_compress(to, max_len, bytes.as_ptr(), bytes.len(), LEVEL)
        })
    }
}

/// Decompresses any number of `frames` into at most `max_len` bytes, and verifies the sizes and
/// checksums that they have. Needs no other memory that depends on the input.
pub fn decompress(frames: &[u8], max_len: usize) -> Result<Vec<u8>, Error> {
    // SAFETY: both buffers are valid for the lengths that are passed, and do not overlap.
    unsafe {
        collect_output(max_len, |to| {
            ZSTD_decompress(to, max_len, frames.as_ptr(), frames.len())
        })
    }
}

/// Returns the content size that the first of `frames` declares, if it is valid and declares one.
pub fn declared_len(frames: &[u8]) -> Option<u64> {
    // SAFETY: the buffer is valid for its length.
    let len = unsafe { ZSTD_getFrameContentSize(frames.as_ptr(), frames.len()) };
    (len < INVALID_CONTENT_SIZE).then_some(len)
}
