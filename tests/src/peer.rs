//! Finds and starts the third-party binaries that scenarios need, and stops them when the test
//! ends.

use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, Result};

/// A child process that is killed on drop.
#[derive(Debug)]
pub struct ChildGuard(pub Child);

impl Drop for ChildGuard {
    fn drop(&mut self) {
        // No process may outlive the test. An error means that it has already exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns the path of the script `name` in the repository's `scripts` directory.
pub fn script_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .expect("the workspace")
        .join("scripts")
        .join(name)
}

/// Returns the path of Debian's Prometheus, unpacked, or the reason why it is unavailable.
pub fn debian_prometheus_server_path() -> Result<String, String> {
    debian_prometheus_binary("prometheus")
}

/// Returns the path of a binary from Debian's package `prometheus`, unpacked, or the reason why it
/// is unavailable.
pub fn debian_prometheus_binary(binary: &str) -> Result<String, String> {
    debian_package_binary("prometheus", binary)
}

/// Returns the path of a binary from a Debian package, unpacked, or the reason why it is
/// unavailable.
pub fn debian_package_binary(package: &str, binary: &str) -> Result<String, String> {
    run_script_and_return_printed_path("install/peers.sh", &[package, binary])
}

/// Returns the path of `prometheus` or `promtool` from Prometheus 3, built on first use, or the
/// reason why it is unavailable (tier `peers`).
pub fn prometheus3_binary(binary: &str) -> Result<String, String> {
    run_script_and_return_printed_path("install/prometheus3.sh", &[binary])
}

/// Returns the path of SeaweedFS, installed on first use, or the reason why it is unavailable (tier
/// `peers`).
pub fn seaweedfs_binary() -> Result<String, String> {
    run_script_and_return_printed_path("install/tool.sh", &["weed"])
}

/// Returns the path of Azurite's blob server, installed on first use, or the reason why it is
/// unavailable (tier `peers`).
pub fn azurite_binary() -> Result<String, String> {
    run_script_and_return_printed_path("install/azurite.sh", &[])
}

/// Returns the directory in which the products of the web UI's catalogue are unpacked and the path
/// of Traefik, or the reason why they are unavailable (tier `peers`).
pub fn catalogue_products() -> Result<(String, String), String> {
    Ok((
        run_script_and_return_printed_path("install/products.sh", &[])?,
        run_script_and_return_printed_path("install/tool.sh", &["traefik"])?,
    ))
}

/// Runs one of the repository's scripts and returns the path that it prints, or its error message.
fn run_script_and_return_printed_path(name: &str, arguments: &[&str]) -> Result<String, String> {
    let output = Command::new(script_path(name)).args(arguments).output();
    let output = output.map_err(|e| e.to_string())?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned());
    }
    Err(String::from_utf8_lossy(&output.stderr).trim().to_owned())
}

/// Starts the Prometheus at `binary` without scrape targets and with empty storage in `dir`, and
/// waits until it accepts remote writes. Returns the process and its address.
///
/// # Errors
/// Prometheus does not log within a minute that it is ready.
pub fn start_prometheus(binary: &str, dir: &Path, features: &str) -> Result<(ChildGuard, String)> {
    std::fs::create_dir_all(dir)?;
    let config = dir.join("prometheus.yml");
    std::fs::write(&config, "scrape_configs: []\n")?;

    let mut child = Command::new(binary)
        .arg(format!("--config.file={}", config.display()))
        .arg(format!(
            "--storage.tsdb.path={}",
            dir.join("data").display()
        ))
        .args([
            "--web.listen-address=127.0.0.1:0",
            "--web.enable-remote-write-receiver",
            features,
        ])
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()?;
    let log = BufReader::new(child.stderr.take().context("standard error is piped")?);
    let child = ChildGuard(child);

    let (sender, address) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        // Prometheus logs its listen address and its readiness in either order.
        let mut listening = None;
        let mut ready = false;
        for line in log.lines().map_while(Result::ok) {
            if line.contains("msg=\"Listening on\"") {
                listening = line
                    .split("address=")
                    .nth(1)
                    .map(|address| address.trim().to_owned());
            }
            ready |= line.contains("Server is ready to receive web requests");
            if ready && let Some(address) = listening.take() {
                // Ignore a send error: the test may have ended and dropped the receiver.
                let _ = sender.send(address);
            }
        }
    });

    let address = address.recv_timeout(testkit::HANG_TIMEOUT);
    Ok((child, address.context("Prometheus did not become ready")?))
}
