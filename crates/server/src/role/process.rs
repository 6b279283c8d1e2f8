//! Process memory, and the process and configuration metrics under their conventional names, collected on request.

use std::os::unix::process::CommandExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Unit;

/// More than what the allocator takes for a large buffer, bytes.
const LARGE: usize = 16 << 20;

/// RocksDB's blocks from this size on go back to the system when it frees them, bytes.
const LARGE_BLOCK: libc::c_int = 256 << 10;

/// Has memory that was freed go back to the system: large buffers at once, everything else within a second.
pub(super) fn give_memory_back() {
    // RocksDB allocates by the system's allocator, which otherwise keeps ever larger blocks once it has freed one. (With
    // jemalloc in its place no tool that shifts the clock could be loaded before the program.)
    #[allow(unsafe_code, reason = "the call has no other form; it takes two numbers and keeps nothing")]
    // SAFETY: it may be called at any time, by any thread.
    let is_set = unsafe { libc::mallopt(libc::M_MMAP_THRESHOLD, LARGE_BLOCK) } == 1;
    if !is_set {
        tracing::warn!("memory freed by the database may not be returned to the system");
    }
    // The allocator frees large buffers at once only where it met one before its background threads run.
    drop(std::hint::black_box(Vec::<u8>::with_capacity(LARGE)));
    if let Err(error) = tikv_jemalloc_ctl::background_thread::write(true) {
        tracing::warn!(%error, "freed memory is returned to the system only during further allocations");
    }
}

/// Returns the pages that the allocator keeps for later use to the system now.
pub(super) fn purge_unused_pages() {
    use std::ptr::null_mut;

    // 4096 is `MALLCTL_ARENAS_ALL`.
    let command = c"arena.4096.purge";
    #[allow(unsafe_code, reason = "tikv-jemalloc-ctl cannot send a command without a value")]
    // SAFETY: the name ends with a zero byte, and the command neither reads nor writes a value.
    let code = unsafe { tikv_jemalloc_sys::mallctl(command.as_ptr(), null_mut(), null_mut(), null_mut(), 0) };
    if code != 0 {
        tracing::warn!(code, "failed to return freed query memory to the system");
    }
}

/// Starts the program again in this process, with the same arguments: whoever supervises it sees nothing end. Returns only where that
/// fails.
pub(super) fn start_again() -> std::io::Error {
    let mut arguments = std::env::args_os();
    let name = arguments.next().unwrap_or_else(|| "isobar".into());
    // The file that was started, also where another one has its place by now.
    std::process::Command::new("/proc/self/exe").arg0(name).args(arguments).exec()
}

/// Outcome of the last load of the configuration.
#[derive(Debug, Default)]
pub(super) struct ReloadState {
    successful: AtomicBool,
    error: parking_lot::Mutex<String>,
    last_success_ms: AtomicI64,
}

impl ReloadState {
    /// Notes an outcome.
    pub(super) fn set(&self, outcome: &Result<(), String>, now_ms: i64) {
        let successful = outcome.is_ok();
        *self.error.lock() = outcome.clone().err().unwrap_or_default();
        self.successful.store(successful, Ordering::Relaxed);
        if successful {
            self.last_success_ms.store(now_ms, Ordering::Relaxed);
        }
    }

    /// Why the last load failed; empty if it did not.
    pub(super) fn error(&self) -> String {
        self.error.lock().clone()
    }

    /// Whether the last load went well, and when one last did, ms.
    pub(super) fn get(&self) -> (bool, i64) {
        (self.successful.load(Ordering::Relaxed), self.last_success_ms.load(Ordering::Relaxed))
    }
}

/// Reads `/proc/self` at each scrape.
pub(super) struct ProcessMetrics {
    /// Start of the process, ms.
    pub(super) start_ms: i64,
    /// Outcome of the last load.
    pub(super) reload: Arc<ReloadState>,
    /// How many settings are not active.
    pub(super) not_active: Box<dyn Fn() -> usize + Send + Sync>,
}

impl std::fmt::Debug for ProcessMetrics {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("process metrics")
    }
}

/// Figures of this process; zero where the system does not tell.
#[derive(Clone, Copy, Debug, Default)]
struct Figures {
    cpu_seconds: f64,
    resident_bytes: u64,
    allocated_bytes: u64,
    virtual_bytes: u64,
    threads: u64,
    open_files: u64,
    max_files: u64,
}

impl Figures {
    fn read() -> Self {
        let text = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
        let stat = text("/proc/self/stat");
        let fields: Vec<&str> = stat.rsplit(')').next().unwrap_or("").split_whitespace().collect();
        let field = |at: usize| fields.get(at).and_then(|f| f.parse::<u64>().ok()).unwrap_or(0);
        let limits = text("/proc/self/limits");
        let max_files = limits.lines().find(|l| l.starts_with("Max open files"));
        Self {
            // The kernel counts user and system time in hundredths of a second on every Linux that runs this.
            cpu_seconds: (field(11) + field(12)) as f64 / 100.0,
            resident_bytes: field(21) * 4096,
            allocated_bytes: allocated(),
            virtual_bytes: field(20),
            threads: field(17),
            open_files: std::fs::read_dir("/proc/self/fd").map_or(0, |d| d.count() as u64),
            max_files: max_files.and_then(|l| l.split_whitespace().nth(3)?.parse().ok()).unwrap_or(0),
        }
    }
}

/// Bytes that the program has asked for and not freed; 0 when the allocator does not tell.
fn allocated() -> u64 {
    // It tells figures of the last time it was asked to take stock.
    let taken = tikv_jemalloc_ctl::epoch::advance().and_then(|_| tikv_jemalloc_ctl::stats::allocated::read());
    taken.map_or(0, |bytes| bytes as u64)
}

impl Collector for ProcessMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let figures = Figures::read();
        let cpu = ConstCounter::new(figures.cpu_seconds);
        cpu.encode(encoder.encode_descriptor(
            "process_cpu",
            "User and system CPU time",
            Some(&Unit::Seconds),
            cpu.metric_type(),
        )?)?;
        let (successful, last_ms) = self.reload.get();
        let gauges: [(&str, &str, f64); 10] = [
            ("process_resident_memory_bytes", "Resident memory", figures.resident_bytes as f64),
            (
                "isobar_memory_allocated_bytes",
                "Memory allocated by the process, excluding the database",
                figures.allocated_bytes as f64,
            ),
            ("process_virtual_memory_bytes", "Virtual memory", figures.virtual_bytes as f64),
            ("process_threads", "Threads", figures.threads as f64),
            ("process_open_fds", "Open file descriptors", figures.open_files as f64),
            ("process_max_fds", "Maximum number of open file descriptors", figures.max_files as f64),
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
                (self.not_active)() as f64,
            ),
        ];
        for (name, help, value) in gauges {
            let gauge = ConstGauge::new(value);
            gauge.encode(encoder.encode_descriptor(name, help, None, gauge.metric_type())?)?;
        }
        Ok(())
    }
}
