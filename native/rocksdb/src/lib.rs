//! RocksDB's C interface: the declarations that the crate `rocksdb` uses.
#![allow(non_camel_case_types, non_upper_case_globals, missing_docs)]

mod bindings;

pub use bindings::*;
// Links Zstandard.
use native_zstd as _;

/// Takes the place of `__cxa_atexit` in RocksDB; see the build script.
#[unsafe(no_mangle)]
pub extern "C" fn isobar_ignore_static_destructor(
    _destructor: *mut libc::c_void,
    _object: *mut libc::c_void,
    _library: *mut libc::c_void,
) -> libc::c_int {
    0
}
