//! Short scheduler time slices for the threads on the write path.
//!
//! A write wakes about six threads in sequence. If no core is idle, Linux delays each of them until
//! a running query or compaction has used up its time slice, unless the woken thread has requested
//! a shorter slice (since Linux 6.12; older kernels ignore the request). The request needs no
//! privileges and changes no thread's share of the CPU.

use std::io;

/// The scheduler time slice to request, in ns: roughly the time that a write-path thread spends on
/// one write. The kernel's default slices are 0.7 to 3 ms.
const SLICE_NS: u64 = 300_000;

/// Requests short time slices, so that the calling thread runs soon after it is woken. Threads that
/// it spawns do not inherit the setting.
pub fn request_short_time_slices() {
    if let Err(error) = set_thread_scheduler_time_slice(SLICE_NS) {
        tracing::debug!(%error, "failed to shorten the time slices of a write thread");
    }
}

#[allow(
    unsafe_code,
    reason = "neither the standard library nor rustix has this call"
)]
fn set_thread_scheduler_time_slice(slice_ns: u64) -> io::Result<()> {
    let mut attributes = read_thread_scheduling_attributes()?;
    // Keep a policy or priority set by the operator: with `SCHED_FLAG_RESET_ON_FORK`, new threads
    // would also lose a raised priority.
    if attributes.sched_policy != libc::SCHED_OTHER.cast_unsigned() || attributes.sched_nice < 0 {
        return Ok(());
    }
    (attributes.sched_runtime, attributes.sched_flags) =
        (slice_ns, libc::SCHED_FLAG_RESET_ON_FORK as u64);
    // SAFETY: the kernel reads only as many bytes as the struct's size field states, and does not
    // retain the pointer.
    check_syscall_result(unsafe {
        libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0)
    })
}

#[allow(
    unsafe_code,
    reason = "neither the standard library nor rustix has this call"
)]
fn read_thread_scheduling_attributes() -> io::Result<libc::sched_attr> {
    // SAFETY: `sched_attr` has only integer fields, so all zeroes is a valid value.
    let mut attributes: libc::sched_attr = unsafe { std::mem::zeroed() };
    // SAFETY: the kernel writes at most the number of bytes passed, and does not retain the
    // pointer.
    check_syscall_result(unsafe {
        libc::syscall(
            libc::SYS_sched_getattr,
            0,
            &raw mut attributes,
            size_of_val(&attributes),
            0,
        )
    })?;
    Ok(attributes)
}

fn check_syscall_result(result: libc::c_long) -> io::Result<()> {
    if result < 0 {
        Err(io::Error::last_os_error())
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_scheduler_time_slice_keeps_niceness_and_is_not_inherited_by_new_threads() {
        let slice_and_nice = || {
            read_thread_scheduling_attributes()
                .map(|attributes| (attributes.sched_runtime, attributes.sched_nice))
                .unwrap()
        };
        let nice = rustix::process::nice(3).unwrap();
        let default_slice = slice_and_nice().0;
        set_thread_scheduler_time_slice(SLICE_NS).unwrap();
        // Kernels that do not support custom scheduler time slices report a slice of 0.
        assert_eq!(
            slice_and_nice(),
            (if default_slice == 0 { 0 } else { SLICE_NS }, nice)
        );
        assert_eq!(
            std::thread::spawn(slice_and_nice).join().unwrap(),
            (default_slice, nice)
        );
    }
}
