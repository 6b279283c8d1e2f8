//! RocksDB's C interface: the declarations that the crate `rocksdb` uses.
#![allow(non_camel_case_types, non_upper_case_globals, missing_docs)]

mod bindings;

pub use bindings::*;
// Links Zstandard.
use native_zstd as _;
