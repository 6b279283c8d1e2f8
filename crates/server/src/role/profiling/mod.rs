//! Collects the CPU and heap profiles of `/debug/pprof`. Nothing is sampled between requests.

mod cpu;
mod encode;
mod heap;

use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use anyhow::Context as _;
use api::{ProfileFn, ProfileKind};
use model::Failure;
use parking_lot::Mutex;

/// Lets a profiler sample for the requested time, or until its client has disconnected.
struct SamplingPeriod {
    duration: Duration,
    /// Nothing is sent; the sender is dropped with the request.
    request: Receiver<()>,
}

impl SamplingPeriod {
    fn wait_until_end(&self) {
        // Both errors, a timeout and a disconnection, mean that the period is over.
        let _ = self.request.recv_timeout(self.duration);
    }
}

/// Returns the callback that collects a profile.
pub(super) fn profile_callback() -> ProfileFn {
    Arc::new(|kind, duration| {
        Box::pin(async move {
            let (_is_requested, request) = channel();
            let period = SamplingPeriod { duration, request };
            let collected = tokio::task::spawn_blocking(move || collect(kind, &period)).await;
            collected.map_err(|error| Failure::internal(error.to_string()))?
        })
    })
}

fn collect(kind: ProfileKind, period: &SamplingPeriod) -> Result<Vec<u8>, Failure> {
    // Each profiler has one state for the whole process.
    static CPU: Mutex<()> = Mutex::new(());
    static HEAP: Mutex<()> = Mutex::new(());
    let (name, lock, sample): (_, _, fn(&_) -> _) = match kind {
        ProfileKind::Cpu => ("CPU", &CPU, cpu::sample_cpu_time),
        ProfileKind::Heap => ("heap", &HEAP, heap::sample_allocations),
    };
    let _running = lock.try_lock().ok_or_else(|| {
        let message = format!("another {name} profile is being collected");
        Failure::unavailable(message, Duration::from_secs(5))
    })?;

    tracing::info!(
        kind = name,
        seconds = period.duration.as_secs(),
        "collecting a profile"
    );
    let profile = find_temporary_directory().and_then(|()| sample(period)?.encode());
    profile.map_err(|error| {
        tracing::warn!(kind = name, error = %format!("{error:#}"), "failed to collect a profile");
        Failure::internal(format!("failed to collect a {name} profile: {error:#}"))
    })
}

/// Both profilers write a temporary file, and a container's root file system is often read-only.
fn find_temporary_directory() -> anyhow::Result<()> {
    const SHARED_MEMORY: &str = "/dev/shm";
    if tempfile::tempfile().is_err() && tempfile::tempfile_in(SHARED_MEMORY).is_ok() {
        // This fails only if it was done before.
        let _ = tempfile::env::override_temp_dir(SHARED_MEMORY.as_ref());
    }
    tempfile::tempfile()
        .map(drop)
        .context("no temporary directory is writable; set TMPDIR")
}
