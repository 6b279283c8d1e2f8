//! Makes the seed the only source of randomness in a simulated run.
//!
//! The standard library's hash keys, tokio's task order, openraft's election timers and node ids
//! all derive from the system call `getrandom`. This process intercepts the call once a run has
//! begun, so a run needs its own process and a single thread.

use std::sync::atomic::{AtomicU64, Ordering};

/// The state of the generator that replaces `getrandom`. While it is 0, calls go to the operating
/// system.
static STATE: AtomicU64 = AtomicU64::new(0);

/// Makes all further randomness of the process derive from `seed`.
pub(crate) fn seed_process_randomness(seed: u64) {
    STATE.store(seed.wrapping_mul(2).wrapping_add(1), Ordering::SeqCst);
}

/// Replaces the C library's `getrandom`. All requests for randomness in this test binary end up
/// here, because a symbol of the binary takes precedence over those of libraries.
#[allow(
    unsafe_code,
    reason = "a function of the C library is replaced, in this test binary only"
)]
#[unsafe(no_mangle)]
extern "C" fn getrandom(buffer: *mut libc::c_void, len: usize, flags: libc::c_uint) -> isize {
    if STATE.load(Ordering::SeqCst) == 0 {
        // SAFETY: the arguments are forwarded unchanged; the kernel checks them.
        return unsafe { libc::syscall(libc::SYS_getrandom, buffer, len, flags) } as isize;
    }
    for offset in 0..len {
        let state = STATE.fetch_add(0x9e37_79b9_7f4a_7c14, Ordering::SeqCst);
        // SAFETY: the caller guarantees that the buffer has room for `len` bytes.
        unsafe {
            buffer
                .cast::<u8>()
                .add(offset)
                .write(splitmix64_mix(state) as u8)
        };
    }
    len as isize
}

/// Scrambles a generator state into a random number, with the output function of splitmix64.
fn splitmix64_mix(state: u64) -> u64 {
    let mixed = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

/// The splitmix64 generator for the simulation's own random decisions.
#[derive(Clone, Debug)]
pub(crate) struct Rng(u64);

impl Rng {
    pub(crate) fn new(seed: u64) -> Self {
        Self(splitmix64_mix(seed.wrapping_add(0x5851_f42d_4c95_7f2d)))
    }

    pub(crate) fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        splitmix64_mix(self.0)
    }

    /// Returns a random number below `bound`, or 0 if `bound` is 0.
    pub(crate) fn random_below(&mut self, bound: u64) -> u64 {
        self.next_u64() % bound.max(1)
    }

    /// Returns a random number from `min` to `max`, inclusive.
    pub(crate) fn random_between(&mut self, min: u64, max: u64) -> u64 {
        min + self.random_below(max - min + 1)
    }

    /// Returns true with a probability of `percent` percent.
    pub(crate) fn percent_chance(&mut self, percent: u64) -> bool {
        self.random_below(100) < percent
    }

    /// Returns a random element of `choices`, or `None` if it is empty.
    pub(crate) fn choose_random<T: Copy>(&mut self, choices: &[T]) -> Option<T> {
        let index = self.random_below(choices.len() as u64) as usize;
        choices.get(index).copied()
    }
}

/// Mixes `bytes` into `hash` with FNV-1a.
pub(crate) fn fnv1a_update(hash: u64, bytes: &[u8]) -> u64 {
    bytes.iter().fold(hash, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
    })
}
