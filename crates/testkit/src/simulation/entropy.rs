//! Makes the seed the only source of randomness in a simulated run.
//!
//! The standard library's hash keys, tokio's task order, openraft's election timers and node ids
//! all derive from the system call `getrandom`. A test binary with a simulation intercepts the call
//! once a run has begun, so a run needs its own process, in which one thread runs at a time.

use std::sync::atomic::{AtomicU64, Ordering};

/// The state of the generator that replaces `getrandom`. While it is 0, calls go to the operating
/// system.
static STATE: AtomicU64 = AtomicU64::new(0);

/// Makes all further randomness of the process derive from `seed`.
pub(super) fn seed_process_randomness(seed: u64) {
    STATE.store(seed.wrapping_mul(2).wrapping_add(1), Ordering::SeqCst);
}

/// Returns the next random byte of the run, or `None` outside a run.
pub fn next_seeded_byte() -> Option<u8> {
    (STATE.load(Ordering::SeqCst) != 0)
        .then(|| splitmix64_mix(STATE.fetch_add(0x9e37_79b9_7f4a_7c14, Ordering::SeqCst)) as u8)
}

/// Scrambles a generator state into a random number, with the output function of splitmix64.
pub fn splitmix64_mix(state: u64) -> u64 {
    let mixed = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

/// Replaces the C library's `getrandom` in the test binary that invokes this. All requests for
/// randomness end up there, because a symbol of the binary takes precedence over those of libraries.
#[macro_export]
macro_rules! replace_getrandom {
    () => {
        #[allow(
            unsafe_code,
            reason = "a function of the C library is replaced, in this test binary only"
        )]
        #[unsafe(no_mangle)]
        extern "C" fn getrandom(buffer: *mut u8, len: usize, flags: libc::c_uint) -> isize {
            for offset in 0..len {
                let Some(byte) = $crate::simulation::next_seeded_byte() else {
                    // SAFETY: the arguments are forwarded unchanged; the kernel checks them.
                    return unsafe { libc::syscall(libc::SYS_getrandom, buffer, len, flags) }
                        as isize;
                };
                // SAFETY: the caller guarantees that the buffer has room for `len` bytes.
                unsafe { buffer.add(offset).write(byte) };
            }
            len as isize
        }
    };
}
