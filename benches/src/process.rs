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

    /// Returns the CPU seconds (user and system) that the process has used so far.
    pub fn cpu_seconds(&self) -> Result<f64> {
        let (user, system) = self.cpu_ticks()?;
        Ok((user + system) as f64 / 100.0)
    }

    /// Returns the system CPU seconds that the process has used so far.
    pub fn system_cpu_seconds(&self) -> Result<f64> {
        Ok(self.cpu_ticks()?.1 as f64 / 100.0)
    }

    /// Returns the user and system CPU time in hundredths of a second.
    fn cpu_ticks(&self) -> Result<(u64, u64)> {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.node.pid()))?;
        let fields: Vec<&str> = stat
            .rsplit(')')
            .next()
            .unwrap_or("")
            .split_whitespace()
            .collect();
        Ok((fields[11].parse()?, fields[12].parse()?))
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
