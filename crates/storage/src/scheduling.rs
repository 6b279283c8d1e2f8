//! Short time slices for the threads that a write passes.
//!
//! A write wakes half a dozen threads one after the other. Where no core is idle, Linux has each wait until a
//! query, a merge or a compaction ends its slice, unless the one that wakes has requested a shorter one
//! (since 6.12; older kernels ignore it). That needs no privilege, and changes no thread's share of the
//! processor.

use std::io;

/// About what one of these threads does for a write, ns; the kernel's own are 0.7 to 3 ms.
const SLICE_NS: u64 = 300_000;

/// Has this thread run soon after it is woken. Threads that it starts do not inherit that.
pub fn ask_for_short_slices() {
    if let Err(error) = set_slice(SLICE_NS) {
        tracing::debug!(%error, "failed to shorten the time slices of a write thread");
    }
}

#[allow(unsafe_code, reason = "neither the standard library nor rustix has this call")]
fn set_slice(slice_ns: u64) -> io::Result<()> {
    let mut own = attributes()?;
    // What an operator has chosen stays: with the flag, new threads would lose a raised priority too.
    if own.sched_policy != libc::SCHED_OTHER.cast_unsigned() || own.sched_nice < 0 {
        return Ok(());
    }
    (own.sched_runtime, own.sched_flags) = (slice_ns, libc::SCHED_FLAG_RESET_ON_FORK as u64);
    // SAFETY: the kernel reads as many bytes as the structure says it has, and keeps nothing.
    checked(unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const own, 0) })
}

#[allow(unsafe_code, reason = "neither the standard library nor rustix has this call")]
fn attributes() -> io::Result<libc::sched_attr> {
    // SAFETY: it has numbers alone.
    let mut own: libc::sched_attr = unsafe { std::mem::zeroed() };
    // SAFETY: the kernel writes at most as many bytes as it is told, and keeps nothing.
    checked(unsafe { libc::syscall(libc::SYS_sched_getattr, 0, &raw mut own, size_of_val(&own), 0) })?;
    Ok(own)
}

fn checked(result: libc::c_long) -> io::Result<()> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_slice_is_this_threads_alone_and_its_niceness_stays() {
        let now = || attributes().map(|own| (own.sched_runtime, own.sched_nice)).unwrap();
        let nice = rustix::process::nice(3).unwrap();
        let usual = now().0;
        set_slice(SLICE_NS).unwrap();
        // Kernels that take no notice tell no slice.
        assert_eq!(now(), (if usual == 0 { 0 } else { SLICE_NS }, nice));
        assert_eq!(std::thread::spawn(now).join().unwrap(), (usual, nice));
    }
}
