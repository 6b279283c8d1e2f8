//! The parts of jemalloc's C interface that `tikv-jemallocator` and `tikv-jemalloc-ctl` use. See
//! jemalloc's manual for each function.
#![no_std]
#![allow(non_snake_case, missing_docs)]

use libc::{c_char, c_int, c_void, size_t};

#[allow(non_camel_case_types)]
pub type c_bool = bool;

/// The alignment that `malloc` guarantees. A build with another quantum relies on none.
pub const MALLOC_ALIGNMENT: usize = match option_env!("JEMALLOC_SYS_WITH_LG_QUANTUM") {
    Some(_) => 1,
    None => 16,
};

pub const MALLOCX_ZERO: c_int = 0x40;

/// Returns the `mallocx` flag that requests an alignment of `align` bytes, which must be a power of
/// two.
#[inline]
pub const fn MALLOCX_ALIGN(align: usize) -> c_int {
    align.trailing_zeros() as c_int
}

unsafe extern "C" {
    #[link_name = "_rjem_malloc"]
    pub fn malloc(size: size_t) -> *mut c_void;
    #[link_name = "_rjem_calloc"]
    pub fn calloc(number: size_t, size: size_t) -> *mut c_void;
    #[link_name = "_rjem_realloc"]
    pub fn realloc(ptr: *mut c_void, size: size_t) -> *mut c_void;
    #[link_name = "_rjem_mallocx"]
    pub fn mallocx(size: size_t, flags: c_int) -> *mut c_void;
    #[link_name = "_rjem_rallocx"]
    pub fn rallocx(ptr: *mut c_void, size: size_t, flags: c_int) -> *mut c_void;
    #[link_name = "_rjem_xallocx"]
    pub fn xallocx(ptr: *mut c_void, size: size_t, extra: size_t, flags: c_int) -> size_t;
    #[link_name = "_rjem_sdallocx"]
    pub fn sdallocx(ptr: *mut c_void, size: size_t, flags: c_int);
    #[link_name = "_rjem_nallocx"]
    pub fn nallocx(size: size_t, flags: c_int) -> size_t;
    #[link_name = "_rjem_malloc_usable_size"]
    pub fn malloc_usable_size(ptr: *const c_void) -> size_t;
    #[link_name = "_rjem_mallctl"]
    pub fn mallctl(name: *const c_char, old: *mut c_void, old_len: *mut size_t, new: *mut c_void, new_len: size_t) -> c_int;
    #[link_name = "_rjem_mallctlnametomib"]
    pub fn mallctlnametomib(name: *const c_char, mib: *mut size_t, mib_len: *mut size_t) -> c_int;
    #[link_name = "_rjem_mallctlbymib"]
    pub fn mallctlbymib(
        mib: *const size_t,
        mib_len: size_t,
        old: *mut c_void,
        old_len: *mut size_t,
        new: *mut c_void,
        new_len: size_t,
    ) -> c_int;
    #[link_name = "_rjem_malloc_stats_print"]
    pub fn malloc_stats_print(
        write: Option<unsafe extern "C" fn(*mut c_void, *const c_char)>,
        opaque: *mut c_void,
        options: *const c_char,
    );
}
