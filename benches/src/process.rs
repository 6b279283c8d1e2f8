//! Starts and stops the server processes under test, and reads their CPU time and memory from
//! `/proc`.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use testkit::Wait;
use testkit::node::{Node, NodeBuilder};

/// A running server process under test. It is killed when dropped.
#[derive(Debug)]
pub struct Server {
    node: Node,
    /// The `host:port` of the server's HTTP interface.
    pub address: String,
    /// The command line that started the server, for the benchmark report.
    pub command: String,
}

impl Server {
    /// Starts `binary` with its output redirected to `log`, and waits until `ready_path` returns
    /// 200.
    pub fn start(
        binary: &str,
        args: &[String],
        address: &str,
        ready_path: &str,
        log: &Path,
    ) -> Result<Self> {
        let mut node = NodeBuilder::for_binary(binary)
            .flags(args)
            .log_to_file(log)
            .spawn()?;
        address.clone_into(&mut node.address);

        // The interval is the resolution of the measured start times.
        Wait::default()
            .every(Duration::from_millis(20))
            .until_true("the server is ready", || {
                ensure!(node.is_running()?, "the process ended");
                Ok(node.client().get(ready_path).is_ok())
            })
            .with_context(|| format!("the output of {binary} is in {}", log.display()))?;
        Ok(Self {
            node,
            address: address.to_owned(),
            command: format!("{binary} {}", args.join(" ")),
        })
    }

    /// Returns the CPU seconds (user and system) that the process has used so far, to the
    /// nanosecond.
    #[allow(unsafe_code, reason = "rustix cannot read another process's CPU clock")]
    pub fn cpu_seconds(&self) -> Result<f64> {
        let mut clock = 0;
        let mut time = libc::timespec {
            tv_sec: 0,
            tv_nsec: 0,
        };
        // SAFETY: both functions only write to the variable that they are given.
        let is_read = unsafe {
            libc::clock_getcpuclockid(self.node.pid().cast_signed(), &raw mut clock) == 0
                && libc::clock_gettime(clock, &raw mut time) == 0
        };
        ensure!(is_read, "{} has ended", self.command);
        Ok(time.tv_sec as f64 + time.tv_nsec as f64 / 1e9)
    }

    /// Returns the system CPU seconds that the process has used so far.
    pub fn system_cpu_seconds(&self) -> Result<f64> {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.node.pid()))?;
        let mut fields = stat.rsplit(')').next().unwrap_or("").split_whitespace();
        let hundredths: f64 = fields.nth(12).context("no system time in stat")?.parse()?;
        Ok(hundredths / 100.0)
    }

    /// Returns the total number of context switches of the process's current threads.
    pub fn context_switches(&self) -> Result<u64> {
        let mut switches = 0;
        for thread in std::fs::read_dir(format!("/proc/{}/task", self.node.pid()))? {
            // Ignore a read error, because the thread may have exited since the directory was
            // listed.
            let status = std::fs::read_to_string(thread?.path().join("status")).unwrap_or_default();
            let counts = status
                .lines()
                .filter_map(|line| line.split_once("voluntary_ctxt_switches:"));
            switches += counts
                .filter_map(|(_, count)| count.trim().parse::<u64>().ok())
                .sum::<u64>();
        }
        Ok(switches)
    }

    /// Returns a memory field of `/proc/PID/status` in bytes, such as `VmRSS`, `VmHWM` or
    /// `RssAnon`.
    pub fn memory_bytes(&self, field: &str) -> Result<u64> {
        Ok(self.node.memory_kb(field)? * 1024)
    }

    /// Returns the number of open file descriptors.
    pub fn open_files(&self) -> Result<usize> {
        Ok(std::fs::read_dir(format!("/proc/{}/fd", self.node.pid()))?.count())
    }

    /// Returns the number of bytes that the process has read from disk so far.
    pub fn disk_bytes_read(&self) -> Result<u64> {
        let io = std::fs::read_to_string(format!("/proc/{}/io", self.node.pid()))?;
        Ok(io
            .lines()
            .find_map(|line| line.strip_prefix("read_bytes: "))
            .context("no read_bytes in io")?
            .parse()?)
    }

    /// Waits until the process has used less than 2 % of a core for `seconds`, or until two minutes
    /// have passed.
    #[allow(
        clippy::disallowed_methods,
        reason = "a benchmark waits for a process to become idle"
    )]
    pub fn wait_until_idle(&self, seconds: f64) -> Result<()> {
        let started = Instant::now();
        let mut idle_s = 0.0;
        let mut before = self.cpu_seconds()?;
        while idle_s < seconds && started.elapsed() < Duration::from_secs(120) {
            std::thread::sleep(Duration::from_millis(500));
            let now = self.cpu_seconds()?;
            idle_s = if now - before <= 0.01 {
                idle_s + 0.5
            } else {
                0.0
            };
            before = now;
        }
        Ok(())
    }

    /// Waits until Isobar has no more days to seal, and until the server is idle. After an import,
    /// Isobar starts to seal at a restart, or after `--storage.seal-delay`.
    #[allow(
        clippy::disallowed_methods,
        reason = "a benchmark waits for maintenance"
    )]
    pub fn wait_until_days_are_sealed(&self) -> Result<()> {
        let unsealed_days = || -> Result<f64> {
            let metrics = String::from_utf8(self.node.client().get("/metrics")?)?;
            let mut lines = metrics.lines();
            let days = lines.find_map(|line| line.strip_prefix("isobar_storage_days_in_pages "));
            Ok(days.map_or(Ok(0.0), str::parse)?)
        };
        // An idle node looks for days to seal every five seconds.
        let mut before = unsealed_days()?;
        while before > 0.0 {
            std::thread::sleep(Duration::from_secs(6));
            self.wait_until_idle(1.0)?;
            let days = unsealed_days()?;
            if days >= before {
                ensure!(
                    days <= 16.0,
                    "{days} days of the eight shards are not sealed"
                );
                break;
            }
            before = days;
        }
        self.wait_until_idle(2.0)
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub fn stop(self) -> Result<()> {
        self.node.stop().map(drop)
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill(self) -> Result<()> {
        self.node.kill()
    }
}

/// Evicts all files below `dir` from the OS page cache, except for memory-mapped pages.
pub fn evict_from_page_cache(dir: &Path) -> Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            evict_from_page_cache(&path)?;
        } else if let Ok(file) = std::fs::File::open(&path) {
            rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed)?;
        }
    }
    Ok(())
}
