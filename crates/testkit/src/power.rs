//! A disk whose power can be cut: ext4 on a loop file, shut down without writing its journal, then
//! mounted again.
//!
//! Data that was not fsynced before the cut is lost, as after a real power loss, and later writes
//! fail with EIO. Writes that the device has accepted are neither torn nor reordered. Needs root
//! and a loop device: check [`missing_loop_mount_prerequisite`] first.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, bail};
use tempfile::TempDir;

mod shutdown;

/// The name of the file that is written to fill a disk.
const FILLER: &str = "filler";

/// Returns the prerequisite for loop-mounted disks that this machine lacks, if any.
pub fn missing_loop_mount_prerequisite() -> Option<String> {
    let is_root = std::fs::read_to_string("/proc/self/status").is_ok_and(|status| {
        status
            .lines()
            .any(|line| line.starts_with("Uid:") && line.contains("\t0\t0"))
    });
    if !is_root {
        return Some("it needs root".to_owned());
    }

    for tool in ["mkfs.ext4", "mount", "umount"] {
        let found = ["/usr/sbin", "/usr/bin", "/sbin", "/bin"]
            .iter()
            .any(|dir| Path::new(dir).join(tool).is_file());
        if !found {
            return Some(format!("it needs {tool}"));
        }
    }

    // Root in a container may still not be allowed to mount, so try it.
    Disk::new(8)
        .err()
        .map(|error| format!("it needs loop mounts: {error:#}"))
}

/// A file system on a loop file. It is unmounted and removed on drop.
#[derive(Debug)]
pub struct Disk {
    dir: TempDir,
    mounted: bool,
}

fn run_command(program: &str, arguments: &[&str]) -> Result<()> {
    let output = Command::new(program)
        .args(arguments)
        .output()
        .with_context(|| format!("running {program}"))?;
    if !output.status.success() {
        bail!(
            "{program} {}: {}",
            arguments.join(" "),
            String::from_utf8_lossy(&output.stderr).trim()
        );
    }
    Ok(())
}

impl Disk {
    /// Creates and mounts an empty disk of `megabytes`.
    pub fn new(megabytes: u64) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let mut disk = Self {
            dir,
            mounted: false,
        };
        let image = disk.image_path();
        std::fs::File::create(&image)?.set_len(megabytes << 20)?;
        let path = image.to_str().context("a path in UTF-8")?;
        run_command("mkfs.ext4", &["-q", "-F", "-m", "0", path])?;
        std::fs::create_dir(disk.mount_point())?;
        disk.mount()?;
        Ok(disk)
    }

    fn image_path(&self) -> PathBuf {
        self.dir.path().join("image")
    }

    /// Returns the root directory of the mounted file system.
    pub fn mount_point(&self) -> PathBuf {
        self.dir.path().join("root")
    }

    /// Mounts the disk, which replays its journal.
    pub fn mount(&mut self) -> Result<()> {
        let image = self.image_path();
        let root = self.mount_point();
        let (Some(image), Some(root)) = (image.to_str(), root.to_str()) else {
            bail!("a path is not UTF-8")
        };
        run_command("mount", &["-o", "loop", image, root])?;
        self.mounted = true;
        Ok(())
    }

    /// Cuts the disk's power and kills the process `pid`, which writes to it. Fails if the disk
    /// still accepts writes afterwards.
    ///
    /// All threads of the process are stopped first: an fsync that races with the shutdown may
    /// succeed although its data is lost, and an acknowledgement after the cut would prove nothing.
    pub fn cut_power(&self, pid: u32) -> Result<()> {
        let pid = pid.to_string();
        run_command("kill", &["-STOP", &pid])?;
        while !all_threads_stopped(&pid)? {
            std::thread::yield_now();
        }
        shutdown::shut_down_file_system_without_flush(&self.mount_point())?;
        run_command("kill", &["-KILL", &pid])?;
        if std::fs::write(self.mount_point().join("after-the-cut"), "x").is_ok() {
            bail!("the power was not cut: the disk still accepts writes");
        }
        Ok(())
    }

    /// Fills the disk completely, and returns the number of bytes written.
    pub fn fill_disk_completely(&self) -> Result<u64> {
        let mut file = std::fs::File::create(self.mount_point().join(FILLER))?;
        let block = vec![1_u8; 256 << 10];
        while std::io::Write::write_all(&mut file, &block).is_ok() {}
        Ok(file.metadata()?.len())
    }

    /// Allocates all free space but `remaining` bytes.
    pub fn fill_disk_leaving_free_bytes(&self, remaining: u64) -> Result<()> {
        let output = Command::new("df")
            .args(["--block-size=1", "--output=avail"])
            .arg(self.mount_point())
            .output()?;
        let output = String::from_utf8(output.stdout)?;
        let free: u64 = output
            .split_whitespace()
            .last()
            .context("df printed nothing")?
            .parse()?;

        let bytes = free.saturating_sub(remaining);
        let filler = self.mount_point().join(FILLER);
        run_command(
            "fallocate",
            &[
                "--length",
                &bytes.to_string(),
                filler.to_str().context("a path in UTF-8")?,
            ],
        )
    }

    /// Releases the disk space that [`Disk::fill_disk_completely`] or
    /// [`Disk::fill_disk_leaving_free_bytes`] took.
    pub fn remove_filler_file(&self) -> Result<()> {
        std::fs::remove_file(self.mount_point().join(FILLER))
            .context("removing what filled the disk")
    }

    /// Makes the file system read-only while it is in use, as the kernel does after I/O errors.
    /// Further writes fail.
    pub fn force_read_only(&self) -> Result<()> {
        let root = self.mount_point();
        run_command(
            "mount",
            &[
                "-o",
                "remount,abort",
                root.to_str().context("a path in UTF-8")?,
            ],
        )?;
        if std::fs::write(self.mount_point().join("after-the-abort"), "x").is_ok() {
            bail!("the disk still accepts writes");
        }
        Ok(())
    }

    /// Unmounts the failed disk and mounts it again, with only the data that was durable.
    pub fn remount(&mut self) -> Result<()> {
        self.unmount()?;
        // A mount namespace created in the meantime, such as for another test's pods, has a copy of
        // the mount. That copy keeps the failed file system alive, so it would be mounted again.
        // Removing the mount point detaches all copies.
        std::fs::remove_dir(self.mount_point())?;
        std::fs::create_dir(self.mount_point())?;
        self.mount()
    }

    fn unmount(&mut self) -> Result<()> {
        let root = self.mount_point();
        run_command("umount", &[root.to_str().context("a path in UTF-8")?])?;
        self.mounted = false;
        Ok(())
    }
}

/// Returns whether every thread of a process is stopped or has exited.
fn all_threads_stopped(pid: &str) -> Result<bool> {
    for thread in std::fs::read_dir(format!("/proc/{pid}/task")).context("the process is gone")? {
        let status = std::fs::read_to_string(thread?.path().join("status")).unwrap_or_default();
        let state = status
            .lines()
            .find_map(|line| line.strip_prefix("State:"))
            .map(str::trim_start);
        if state.is_some_and(|state| !state.starts_with(['T', 't', 'Z', 'X'])) {
            return Ok(false);
        }
    }
    Ok(true)
}

impl Drop for Disk {
    fn drop(&mut self) {
        if self.mounted && self.unmount().is_err() {
            // A process still has a file open. A lazy unmount completes when that process exits.
            let root = self.mount_point();
            let _ = Command::new("umount").arg("-l").arg(root).output();
        }
    }
}
