//! Tunes the memory allocators and the limit of open files, and exports the process and configuration reload metrics under
//! their conventional Prometheus names. The metrics are collected on request.

use std::os::unix::process::CommandExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Unit;
use rustix::process::{Resource, getrlimit, setrlimit};

/// An allocation size in bytes that is big enough for jemalloc to treat it as a large allocation.
const LARGE_ALLOCATION_BYTES: usize = 16 << 20;

/// The mmap threshold of the system allocator, in bytes: when RocksDB frees a block of at least
/// this size, it is returned to the operating system.
const MMAP_THRESHOLD_BYTES: libc::c_int = 256 << 10;

/// Raises the soft limit of open files to the hard one, as Go does for Prometheus. Container runtimes
/// and shells often set 1,024, but each target and each Kubernetes watch needs a connection.
pub(super) fn raise_open_file_limit() {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    if let Err(error) = setrlimit(Resource::Nofile, limit) {
        tracing::warn!(%error, "failed to raise the limit of open files");
    }
}

/// Configures the allocators to return freed memory to the system: large buffers immediately, the
/// rest within a second.
pub(super) fn configure_allocators() {
    // RocksDB uses the system allocator, which by default retains ever larger blocks once it has
    // freed one. (If jemalloc replaced it, tools that shift the clock could not be preloaded into
    // the binary.)
    #[allow(
        unsafe_code,
        reason = "mallopt has no safe wrapper; it takes only two integers"
    )]
    // SAFETY: `mallopt` may be called at any time, from any thread.
    let is_set = unsafe { libc::mallopt(libc::M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES) } == 1;
    if !is_set {
        tracing::warn!("memory freed by the database may not be returned to the system");
    }

    // jemalloc releases large buffers immediately only if it has allocated one before its
    // background threads start.
    drop(std::hint::black_box(Vec::<u8>::with_capacity(
        LARGE_ALLOCATION_BYTES,
    )));
    if let Err(error) = tikv_jemalloc_ctl::background_thread::write(true) {
        tracing::warn!(%error, "freed memory is returned to the system only during further allocations");
    }
}

/// Immediately returns to the system the pages that jemalloc retains for reuse.
pub(super) fn purge_unused_jemalloc_pages() {
    use std::ptr::null_mut;

    // The arena index 4096 is jemalloc's `MALLCTL_ARENAS_ALL`, which selects all arenas.
    let command = c"arena.4096.purge";
    #[allow(
        unsafe_code,
        reason = "tikv-jemalloc-ctl cannot send a command without a value"
    )]
    // SAFETY: the name ends with a zero byte, and the command neither reads nor writes a value.
    let code = unsafe {
        tikv_jemalloc_sys::mallctl(command.as_ptr(), null_mut(), null_mut(), null_mut(), 0)
    };
    if code != 0 {
        tracing::warn!(code, "failed to return freed query memory to the system");
    }
}

/// Re-executes the binary in this process with the same arguments, so that a supervisor sees no
/// exit. Returns only on failure.
pub(super) fn restart_process() -> std::io::Error {
    let mut arguments = std::env::args_os();
    let name = arguments.next().unwrap_or_else(|| "isobar".into());
    // `/proc/self/exe` is the binary that was started, even if the file has since been replaced.
    std::process::Command::new("/proc/self/exe")
        .arg0(name)
        .args(arguments)
        .exec()
}

/// Restores the name by which `ps` and `pkill` know the process after [`restart_process`].
pub(super) fn restore_process_name() {
    const NAME_FILE: &str = "/proc/self/comm";
    if std::fs::read(NAME_FILE).is_ok_and(|name| name == b"exe\n")
        && let Err(error) = std::fs::write(NAME_FILE, "isobar")
    {
        tracing::warn!(%error, "failed to restore the name of the process");
    }
}

/// The outcome of the last configuration load.
#[derive(Debug, Default)]
pub(super) struct ReloadState {
    successful: AtomicBool,
    error: parking_lot::Mutex<String>,
    last_success_ms: AtomicI64,
}

impl ReloadState {
    /// Records the outcome of a configuration load.
    pub(super) fn record_reload_outcome(&self, outcome: &Result<(), String>, now_ms: i64) {
        let successful = outcome.is_ok();
        *self.error.lock() = outcome.clone().err().unwrap_or_default();
        self.successful.store(successful, Ordering::Relaxed);
        if successful {
            self.last_success_ms.store(now_ms, Ordering::Relaxed);
        }
    }

    /// Returns the error of the last configuration load, or an empty string if it succeeded.
    pub(super) fn last_reload_error(&self) -> String {
        self.error.lock().clone()
    }

    /// Returns whether the last configuration load succeeded, and the time of the last successful
    /// load in ms.
    pub(super) fn last_reload_status(&self) -> (bool, i64) {
        (
            self.successful.load(Ordering::Relaxed),
            self.last_success_ms.load(Ordering::Relaxed),
        )
    }
}

/// Exports the outcome of the last reload under Alertmanager's names. A node reloads all its files
/// together, so a failed reload also leaves the Alertmanager configuration as it was.
#[derive(Debug)]
pub(super) struct AlertmanagerReloadMetrics(pub(super) Arc<ReloadState>);

impl Collector for AlertmanagerReloadMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let (successful, last_ms) = self.0.last_reload_status();
        for (name, help, value) in [
            (
                "alertmanager_config_last_reload_successful",
                "Whether the last configuration reload attempt was successful",
                f64::from(u8::from(successful)),
            ),
            (
                "alertmanager_config_last_reload_success_timestamp_seconds",
                "Timestamp of the last successful configuration reload",
                last_ms as f64 / 1e3,
            ),
        ] {
            let gauge = ConstGauge::new(value);
            gauge.encode(encoder.encode_descriptor(name, help, None, gauge.metric_type())?)?;
        }
        Ok(())
    }
}

/// Collects the process metrics, reading `/proc/self` at each scrape.
pub(super) struct ProcessMetrics {
    /// The start time of the process, in ms.
    pub(super) start_ms: i64,
    /// The outcome of the last configuration load.
    pub(super) reload: Arc<ReloadState>,
    /// Counts the configuration settings that have no effect.
    pub(super) count_inactive_settings: Box<dyn Fn() -> usize + Send + Sync>,
}

impl std::fmt::Debug for ProcessMetrics {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("process metrics")
    }
}

/// The resource usage of this process. Values that the system does not report are zero.
#[derive(Clone, Copy, Debug, Default)]
struct ProcessStats {
    cpu_seconds: f64,
    resident_bytes: u64,
    allocated_bytes: u64,
    virtual_bytes: u64,
    threads: u64,
    open_files: u64,
    max_files: u64,
}

impl ProcessStats {
    fn read_process_stats_from_procfs() -> Self {
        let text = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
        let stat = text("/proc/self/stat");
        let fields: Vec<&str> = stat
            .rsplit(')')
            .next()
            .unwrap_or("")
            .split_whitespace()
            .collect();
        let field = |index: usize| {
            fields
                .get(index)
                .and_then(|f| f.parse::<u64>().ok())
                .unwrap_or(0)
        };

        // Read the resident memory from `status`, because `stat` counts it in pages, whose size
        // depends on the kernel.
        let status = text("/proc/self/status");
        let resident = status
            .lines()
            .find_map(|line| line.strip_prefix("VmRSS:")?.split_whitespace().next());
        let resident_kib = resident.and_then(|kib| kib.parse::<u64>().ok());

        let limits = text("/proc/self/limits");
        let max_files = limits.lines().find(|l| l.starts_with("Max open files"));

        Self {
            // The kernel counts user and system time in hundredths of a second on every supported
            // Linux platform.
            cpu_seconds: (field(11) + field(12)) as f64 / 100.0,
            resident_bytes: resident_kib.unwrap_or(0) * 1024,
            allocated_bytes: jemalloc_allocated_bytes(),
            virtual_bytes: field(20),
            threads: field(17),
            open_files: std::fs::read_dir("/proc/self/fd").map_or(0, |d| d.count() as u64),
            max_files: max_files
                .and_then(|l| l.split_whitespace().nth(3)?.parse().ok())
                .unwrap_or(0),
        }
    }
}

/// Returns the bytes that the process has allocated and not freed, or 0 if jemalloc does not report
/// them.
fn jemalloc_allocated_bytes() -> u64 {
    // jemalloc caches its statistics until the epoch is advanced.
    let allocated = tikv_jemalloc_ctl::epoch::advance()
        .and_then(|_| tikv_jemalloc_ctl::stats::allocated::read());
    allocated.map_or(0, |bytes| bytes as u64)
}

impl Collector for ProcessMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let stats = ProcessStats::read_process_stats_from_procfs();
        let cpu = ConstCounter::new(stats.cpu_seconds);
        cpu.encode(encoder.encode_descriptor(
            "process_cpu",
            "User and system CPU time",
            Some(&Unit::Seconds),
            cpu.metric_type(),
        )?)?;

        let (successful, last_ms) = self.reload.last_reload_status();
        let gauges: [(&str, &str, f64); 10] = [
            (
                "process_resident_memory_bytes",
                "Resident memory",
                stats.resident_bytes as f64,
            ),
            (
                "isobar_memory_allocated_bytes",
                "Memory allocated by the process, excluding the database",
                stats.allocated_bytes as f64,
            ),
            (
                "process_virtual_memory_bytes",
                "Virtual memory",
                stats.virtual_bytes as f64,
            ),
            ("process_threads", "Threads", stats.threads as f64),
            (
                "process_open_fds",
                "Open file descriptors",
                stats.open_files as f64,
            ),
            (
                "process_max_fds",
                "Maximum number of open file descriptors",
                stats.max_files as f64,
            ),
            (
                "process_start_time_seconds",
                "Start time of the process, as a Unix timestamp",
                self.start_ms as f64 / 1e3,
            ),
            (
                "prometheus_config_last_reload_successful",
                "Whether the last configuration reload attempt was successful",
                f64::from(u8::from(successful)),
            ),
            (
                "prometheus_config_last_reload_success_timestamp_seconds",
                "Timestamp of the last successful configuration reload",
                last_ms as f64 / 1e3,
            ),
            (
                "isobar_config_not_active",
                "Configuration settings that have no effect in this version",
                (self.count_inactive_settings)() as f64,
            ),
        ];

        for (name, help, value) in gauges {
            let gauge = ConstGauge::new(value);
            gauge.encode(encoder.encode_descriptor(name, help, None, gauge.metric_type())?)?;
        }
        Ok(())
    }
}
