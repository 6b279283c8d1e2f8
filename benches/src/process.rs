//! Starts and stops the server processes under test, and reads their CPU time and memory from
//! `/proc`.

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use testkit::http::Client;

/// A running server process under test. It is killed when dropped.
#[derive(Debug)]
pub struct Server {
    child: Child,
    /// The `host:port` of the server's HTTP interface.
    pub address: String,
    /// The command line that started the server, for the benchmark report.
    pub command: String,
}

impl Server {
    /// Starts `binary` with its output redirected to `log`, and waits until `ready_path` returns
    /// 200.
    #[allow(
        clippy::disallowed_methods,
        reason = "a benchmark needs the system clock and waits for a process"
    )]
    pub fn start(
        binary: &str,
        args: &[String],
        address: &str,
        ready_path: &str,
        log: &Path,
    ) -> Result<Self> {
        let output =
            std::fs::File::create(log).with_context(|| format!("creating {}", log.display()))?;
        let child = Command::new(binary)
            .args(args)
            .stdout(output.try_clone()?)
            .stderr(output)
            .stdin(Stdio::null())
            .spawn()
            .with_context(|| format!("starting {binary}"))?;
        let mut server = Self {
            child,
            address: address.to_owned(),
            command: format!("{binary} {}", args.join(" ")),
        };

        let started = Instant::now();
        while started.elapsed() < Duration::from_secs(60) {
            if Client::new(address).get(ready_path).is_ok() {
                return Ok(server);
            }
            if let Some(status) = server.child.try_wait()? {
                bail!(
                    "{binary} ended with {status}; its output is in {}",
                    log.display()
                );
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        bail!(
            "{binary} was not ready within 60 s; its output is in {}",
            log.display()
        )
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
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.child.id()))?;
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
        for thread in std::fs::read_dir(format!("/proc/{}/task", self.child.id()))? {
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
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.child.id()))?;
        let line = status
            .lines()
            .find(|l| l.starts_with(field))
            .with_context(|| format!("no {field} in status"))?;
        let kib: u64 = line
            .split_whitespace()
            .nth(1)
            .context("a number")?
            .parse()?;
        Ok(kib * 1024)
    }

    /// Returns the number of bytes that the process has read from disk so far.
    pub fn disk_bytes_read(&self) -> Result<u64> {
        let io = std::fs::read_to_string(format!("/proc/{}/io", self.child.id()))?;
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
    pub fn stop(mut self) -> Result<()> {
        Command::new("kill")
            .arg(self.child.id().to_string())
            .status()?;
        self.child.wait()?;
        Ok(())
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill(mut self) -> Result<()> {
        self.child.kill()?;
        self.child.wait()?;
        Ok(())
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // Errors are ignored because the process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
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
