//! System call fault injection: attaches strace to a running process to fail or delay its calls.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, Result};
use tempfile::TempDir;

/// Returns the reason why this machine cannot inject system call faults, or `None` if it can.
pub fn reason_fault_injection_is_unavailable() -> Option<String> {
    let found = ["/usr/bin/strace", "/bin/strace"]
        .iter()
        .any(|path| Path::new(path).is_file());
    (!found).then(|| "it needs strace".to_owned())
}

/// An strace process that injects faults into another process. It detaches when dropped.
#[derive(Debug)]
pub struct SyscallInjector {
    child: Child,
    dir: TempDir,
}

impl SyscallInjector {
    /// Starts failing or delaying system calls of process `pid` as `inject` specifies, such as
    /// `fdatasync:error=EIO` or `fdatasync:delay_enter=500000`.
    pub fn attach_strace_to_process(pid: u32, inject: &str) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let syscall = inject.split(':').next().unwrap_or(inject);

        let child = Command::new("strace")
            .args([
                "-f",
                "-qq",
                "--seccomp-bpf",
                "-e",
                &format!("trace={syscall}"),
                "-e",
                &format!("inject={inject}"),
                "-o",
            ])
            .arg(Self::strace_output_path(&dir))
            .args(["-p", &pid.to_string()])
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .context("starting strace")?;
        Ok(Self { child, dir })
    }

    fn strace_output_path(dir: &TempDir) -> PathBuf {
        dir.path().join("trace")
    }

    /// Returns the number of system calls that were failed or delayed so far.
    pub fn injected_fault_count(&self) -> Result<usize> {
        count_faults_in_strace_output(&Self::strace_output_path(&self.dir))
    }
}

impl Drop for SyscallInjector {
    fn drop(&mut self) {
        // SIGTERM lets strace detach; a process that stays traced would stay faulty.
        let _ = Command::new("kill")
            .arg(self.child.id().to_string())
            .status();
        let _ = self.child.wait();
    }
}

/// Counts the failed or delayed system calls in the strace output `file`.
pub fn count_faults_in_strace_output(file: &Path) -> Result<usize> {
    let trace = match std::fs::read_to_string(file) {
        Ok(trace) => trace,
        // The trace file does not exist until strace has attached.
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(0),
        Err(error) => return Err(error).with_context(|| format!("reading {}", file.display())),
    };
    Ok(trace
        .lines()
        .filter(|line| line.contains("INJECTED") || line.contains("DELAYED"))
        .count())
}
