//! Samples allocations with jemalloc's profiler.

use std::ffi::CString;
use std::os::unix::ffi::OsStrExt as _;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use tikv_jemalloc_ctl::raw;

use super::SamplingPeriod;
use super::encode::StackSamples;

/// The allocator's own functions, which would otherwise hold all memory.
const ALLOCATOR_FUNCTIONS: &str = "_rjem_.*|prof_.*|imalloc.*|malloc_default|do_rallocx|.*__rust_(re)?alloc.*|\
    <?alloc::(alloc|raw_vec)::.*|alloc::boxed::box_new.*|alloc::vec::from_elem.*|.*::to_vec.*|\
    alloc::vec::(push|reserve|extend_from_slice|with_capacity).*";

/// Returns the memory that is allocated during `period` and still in use at its end. If the process
/// samples since its start, returns all memory in use at once.
pub(super) fn sample_allocations(period: &SamplingPeriod) -> Result<StackSamples> {
    let (dump, duration, comment) = if set_sampling(true)? {
        (dump_samples(), Duration::ZERO, "All memory in use.")
    } else {
        period.wait_until_end();
        let dump = dump_samples();
        set_sampling(false)?;
        discard_samples()?;
        let comment = "Only the memory that was allocated while this profile was collected.";
        (dump, period.duration, comment)
    };
    Ok(StackSamples {
        value: ("inuse_space", "bytes"),
        duration,
        hidden_callees: ALLOCATOR_FUNCTIONS,
        comment,
        stacks: parse_dump(&dump?).context("jemalloc's heap profile has an unknown format")?,
    })
}

/// Returns whether allocations were sampled before.
#[allow(unsafe_code, reason = "tikv-jemalloc-ctl has no wrapper for this")]
fn set_sampling(is_active: bool) -> Result<bool> {
    // SAFETY: jemalloc's manual gives `prof.active` the type `bool`.
    unsafe { raw::update(b"prof.active\0", is_active) }.map_err(|e| anyhow!("prof.active: {e}"))
}

#[allow(unsafe_code, reason = "tikv-jemalloc-ctl has no wrapper for this")]
fn discard_samples() -> Result<()> {
    // SAFETY: jemalloc's manual gives both the type `size_t`.
    unsafe { raw::read(b"prof.lg_sample\0").and_then(|lg: usize| raw::write(b"prof.reset\0", lg)) }
        .map_err(|e| anyhow!("prof.reset: {e}"))
}

#[allow(unsafe_code, reason = "tikv-jemalloc-ctl has no wrapper for this")]
fn dump_samples() -> Result<String> {
    let file = tempfile::NamedTempFile::new()?;
    let path = CString::new(file.path().as_os_str().as_bytes())?;
    // SAFETY: `prof.dump` takes a C string, and is done with it when it returns.
    unsafe { raw::write(b"prof.dump\0", path.as_ptr()) }.map_err(|e| anyhow!("prof.dump: {e}"))?;
    Ok(String::from_utf8_lossy(&std::fs::read(file.path())?).into_owned())
}

/// Returns the addresses of each stack in a dump, with the estimated bytes that it holds.
fn parse_dump(dump: &str) -> Option<Vec<(Vec<usize>, i64)>> {
    let mut lines = dump.lines();
    let interval: f64 = lines.next()?.strip_prefix("heap_v2/")?.parse().ok()?;
    let mut stacks = Vec::new();
    while let Some(addresses) = lines.find_map(|line| line.strip_prefix("@ ")) {
        let parse_address = |text: &str| usize::from_str_radix(text.strip_prefix("0x")?, 16).ok();
        let addresses = addresses.split_whitespace().map(parse_address);
        // The totals of all threads: `t*: OBJECTS: BYTES [0: 0]`.
        let totals = lines.next()?.trim_start().strip_prefix("t*:")?;
        let mut totals = (totals.split_whitespace()).map(|n| n.trim_end_matches(':').parse().ok());
        let (objects, bytes): (f64, f64) = (totals.next()??, totals.next()??);
        if objects > 0.0 {
            // Each byte is sampled with the same probability, so larger objects are more often.
            let probability = -(-bytes / objects / interval).exp_m1();
            let estimate = (bytes / probability) as i64;
            stacks.push((addresses.collect::<Option<_>>()?, estimate));
        }
    }
    Some(stacks)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_stands_for_the_small_objects_that_were_not_sampled() {
        let dump = "heap_v2/524288\n  t*: 3: 67108992 [0: 0]\n\
                    @ 0x10 0x2f\n  t*: 2: 128 [0: 0]\n  t0: 2: 128 [0: 0]\n\
                    @ 0x11\n  t*: 0: 0 [0: 0]\n\
                    @ 0x12\n  t*: 1: 67108864 [0: 0]\n\nMAPPED_LIBRARIES:\n";
        let expected = [(vec![0x10, 0x2f], 1_048_640), (vec![0x12], 64 << 20)];
        assert_eq!(parse_dump(dump).unwrap(), expected);
        assert_eq!(parse_dump(&dump.replace("t*: 2", "t*: x")), None);
        assert_eq!(parse_dump("heap_v3/1\n"), None);
    }
}
