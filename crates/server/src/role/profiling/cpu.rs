//! Samples the stacks of the threads that use CPU time.

use anyhow::Result;
use pprof::ProfilerGuard;

use super::SamplingPeriod;
use super::encode::StackSamples;

/// Not a round number, so that the samples do not keep step with periodic work.
const SAMPLES_PER_SECOND: i32 = 99;

pub(super) fn sample_cpu_time(period: &SamplingPeriod) -> Result<StackSamples> {
    initialize_unwinder()?;
    let profiler = ProfilerGuard::new(SAMPLES_PER_SECOND)?;
    period.wait_until_end();
    let report = profiler.report().build_unresolved()?;
    drop(profiler);

    let nanoseconds = 1_000_000_000 / i64::from(SAMPLES_PER_SECOND);
    let stacks = report.data.into_iter().map(|(stack, count)| {
        let addresses = stack.frames.iter().map(|frame| frame.ip).collect();
        (addresses, count as i64 * nanoseconds)
    });
    Ok(StackSamples {
        value: ("cpu", "nanoseconds"),
        duration: report.timing.duration,
        hidden_callees: "",
        comment: "",
        stacks: stacks.collect(),
    })
}

/// The unwinder allocates memory in the signal handler of its first sample. That would deadlock in
/// a thread that is interrupted while it allocates, so this thread takes the first sample itself.
fn initialize_unwinder() -> Result<()> {
    let _profiler = ProfilerGuard::new(1)?;
    #[allow(unsafe_code, reason = "`raise` has no safe wrapper")]
    // SAFETY: the profiler has installed a handler for this signal.
    let code = unsafe { libc::raise(libc::SIGPROF) };
    anyhow::ensure!(code == 0, "failed to raise SIGPROF");
    Ok(())
}
