//! Memory and CPU limits for processes, through cgroup v1. Needs root.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result};
use testkit::node::LaunchOptions;

/// The mount points of the memory and CPU controllers.
const ROOTS: [&str; 2] = ["/sys/fs/cgroup/memory", "/sys/fs/cgroup/cpu"];
/// The scheduler period to which a CPU quota applies.
const PERIOD_MICROS: u64 = 100_000;

/// Returns the prerequisite for control groups that this machine lacks, if any.
pub fn missing_cgroup_prerequisite() -> Option<String> {
    let memory = Path::new(ROOTS[0]).join("memory.limit_in_bytes").is_file();
    let cpu = Path::new(ROOTS[1]).join("cpu.cfs_quota_us").is_file();
    if !memory || !cpu {
        return Some("it needs control groups of version 1 for memory and CPU".to_owned());
    }
    Cgroup::new(0)
        .err()
        .map(|error| format!("it needs to make control groups: {error:#}"))
}

/// A control group. Dropping it moves its remaining processes back to the root group.
#[derive(Debug)]
pub struct Cgroup {
    dir: PathBuf,
    root: &'static str,
}

impl Cgroup {
    fn new(controller: usize) -> Result<Self> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let root = ROOTS[controller];
        let dir = Path::new(root).join(format!("isobar-test-{}-{number}", std::process::id()));
        std::fs::create_dir(&dir).with_context(|| format!("making {}", dir.display()))?;
        Ok(Self { dir, root })
    }

    /// Creates a cgroup whose processes are OOM-killed if they need more than `bytes` of memory.
    pub fn with_memory_limit(bytes: u64) -> Result<Self> {
        let group = Self::new(0)?;
        group.write_cgroup_file("memory.limit_in_bytes", bytes)?;
        Ok(group)
    }

    /// Creates a cgroup whose processes share `percent` percent of one core.
    pub fn with_cpu_limit(percent: u64) -> Result<Self> {
        let group = Self::new(1)?;
        group.write_cgroup_file("cpu.cfs_period_us", PERIOD_MICROS)?;
        group.set_cpu_limit(percent)?;
        Ok(group)
    }

    /// Changes the CPU quota of a cgroup created by [`Cgroup::with_cpu_limit`]. `percent` must be
    /// at least 1.
    pub fn set_cpu_limit(&self, percent: u64) -> Result<()> {
        self.write_cgroup_file("cpu.cfs_quota_us", PERIOD_MICROS * percent / 100)
    }

    fn write_cgroup_file(&self, file: &str, value: impl std::fmt::Display) -> Result<()> {
        let path = self.dir.join(file);
        std::fs::write(&path, value.to_string())
            .with_context(|| format!("writing {value} to {}", path.display()))
    }

    /// Moves a running process, with all its threads, into the cgroup.
    pub fn add_process(&self, pid: u32) -> Result<()> {
        self.write_cgroup_file("cgroup.procs", pid)
    }

    /// Returns the launch options that start a process in the cgroup.
    pub fn launch_options(&self) -> LaunchOptions {
        let script = format!(
            "echo $$ > {}/cgroup.procs && exec \"$@\"",
            self.dir.display()
        );
        LaunchOptions {
            wrapper: ["sh", "-c", &script, "sh"].map(str::to_owned).to_vec(),
            ..LaunchOptions::default()
        }
    }

    /// Returns the number of OOM kills in the cgroup.
    pub fn oom_kills(&self) -> Result<u64> {
        self.read_cgroup_counter("memory.oom_control", "oom_kill ")
    }

    /// Returns the number of CPU scheduler periods in which the cgroup was throttled.
    pub fn throttled_periods(&self) -> Result<u64> {
        self.read_cgroup_counter("cpu.stat", "nr_throttled ")
    }

    fn read_cgroup_counter(&self, file: &str, name: &str) -> Result<u64> {
        let text = std::fs::read_to_string(self.dir.join(file))?;
        let line = text.lines().find_map(|line| line.strip_prefix(name));
        Ok(line
            .with_context(|| format!("{file} has {name}"))?
            .trim()
            .parse()?)
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        let pids = std::fs::read_to_string(self.dir.join("cgroup.procs")).unwrap_or_default();
        for pid in pids.lines() {
            // The write fails if the process has exited meanwhile, which is fine.
            let _ = std::fs::write(Path::new(self.root).join("cgroup.procs"), pid);
        }
        let _ = std::fs::remove_dir(&self.dir);
    }
}

/// Returns the CPU time that a process has used so far, with all its threads, to a hundredth of a
/// second.
pub fn process_cpu_time(pid: u32) -> Result<Duration> {
    let stat =
        std::fs::read_to_string(format!("/proc/{pid}/stat")).context("the process is gone")?;
    // The process name may contain spaces. It is followed by the state, ten more fields, and the
    // ticks in user and kernel mode.
    let (_, fields) = stat.rsplit_once(')').context("a name in parentheses")?;
    let ticks: Result<Vec<u64>, _> = fields
        .split_whitespace()
        .skip(11)
        .take(2)
        .map(str::parse)
        .collect();
    Ok(Duration::from_millis(ticks?.iter().sum::<u64>() * 10))
}

/// Returns the anonymous resident memory of a process in bytes.
pub fn process_memory_bytes(pid: u32) -> Result<u64> {
    let status =
        std::fs::read_to_string(format!("/proc/{pid}/status")).context("the process is gone")?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("RssAnon:"))
        .context("RssAnon")?;
    Ok(line.trim().trim_end_matches(" kB").parse::<u64>()? << 10)
}
