//! Starts, queries and stops one process of the binary on a free loopback port.
//!
//! Waits are based on the process's log lines, never on time alone.

mod builder;
mod ports;

use std::path::Path;
use std::process::{Child, Command, ExitStatus};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use parking_lot::Mutex;
use serde_json::Value;

pub use self::builder::{LaunchOptions, NodeBuilder, binary_path};
pub use self::ports::free_loopback_address;
use crate::http::{Client, percent_encode};
use crate::wait::{HANG_TIMEOUT, Wait, start_countdown};

/// Short, because tests also wait for states that pass.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A running server process under test, with its captured log.
#[derive(Debug)]
pub struct Node {
    child: Child,
    /// In a mutex only so that threads can share a node.
    lines: Mutex<Receiver<String>>,
    /// The log lines that have been read so far.
    pub log: Vec<String>,
    /// The HTTP address, usually `127.0.0.1:PORT`.
    pub address: String,
}

impl Node {
    /// Describes a node of the binary under test on the data directory `data` and free ports. It
    /// runs in the parent of `data`.
    pub fn builder(data: &Path) -> NodeBuilder {
        NodeBuilder::for_data_dir(data)
    }

    /// Starts the binary on the data directory `data` with additional `flags`, and waits until it
    /// is ready.
    pub fn start(data: &Path, flags: &[&str]) -> Result<Self> {
        Self::builder(data).flags(flags).start()
    }

    /// Waits until the node logs that it is ready to serve.
    pub fn wait_until_ready(&mut self) -> Result<()> {
        self.address = self.wait_for_logged_address("ready to serve")?;
        Ok(())
    }

    /// Waits until the node serves HTTP, even if it is not ready.
    pub fn wait_for_http(&mut self) -> Result<()> {
        self.address = self.wait_for_logged_address("serving HTTP")?;
        Ok(())
    }

    fn wait_for_logged_address(&mut self, text: &str) -> Result<String> {
        let line = self.wait_for_log(text)?;
        let address = line
            .split("address=")
            .nth(1)
            .context("the line names no address")?;
        Ok(address
            .split_whitespace()
            .next()
            .unwrap_or(address)
            .trim_matches('"')
            .to_owned())
    }

    /// Starts the binary on the data directory `data`, without waiting until it is ready.
    pub fn spawn(data: &Path, flags: &[&str]) -> Result<Self> {
        Self::builder(data).flags(flags).spawn()
    }

    /// Waits for a log line that contains `text`, and returns it. Fails with the log if the process
    /// exits first.
    pub fn wait_for_log(&mut self, text: &str) -> Result<String> {
        let time_left = start_countdown(HANG_TIMEOUT);
        loop {
            match self.lines.get_mut().recv_timeout(time_left()) {
                Ok(line) => {
                    self.log.push(line.clone());
                    if line.contains(text) {
                        return Ok(line);
                    }
                }
                Err(error) => bail!(
                    "no line with {text:?} ({error}); the log:\n{}",
                    self.log.join("\n")
                ),
            }
        }
    }

    /// Returns whether the node's process is still running.
    pub fn is_running(&mut self) -> Result<bool> {
        Ok(self.child.try_wait()?.is_none())
    }

    /// Returns the id of the node's process.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns a memory field of `/proc/PID/status` in kB, such as `VmRSS`.
    ///
    /// # Errors
    /// The process has exited, or the field does not exist.
    pub fn memory_kb(&self, name: &str) -> Result<u64> {
        let text = std::fs::read_to_string(format!("/proc/{}/status", self.pid()))?;
        let line = text
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        let value = line.and_then(|line| line.split_whitespace().next());
        Ok(value.with_context(|| format!("no {name}"))?.parse()?)
    }

    /// Resets the peak memory of the process (`VmHWM`) to its current usage.
    ///
    /// # Errors
    /// The process has exited.
    pub fn reset_peak_memory(&self) -> Result<()> {
        Ok(std::fs::write(
            format!("/proc/{}/clear_refs", self.pid()),
            "5",
        )?)
    }

    /// Returns a new HTTP client for the node.
    pub fn client(&self) -> Client {
        Client::new(&self.address)
    }

    /// Sends a GET request for `path`, and returns the status and the body.
    pub fn http_get(&self, path: &str) -> Result<(u16, String)> {
        let (status, body) = self.client().fetch_status_and_body("GET", path, &[], &[])?;
        Ok((status, String::from_utf8_lossy(&body).into_owned()))
    }

    /// Sends a GET request to the HTTP API, and returns the `data` of the response. Fails unless
    /// the response reports success.
    pub fn get_api_data(&self, path: &str) -> Result<Value> {
        let (status, body) = self.http_get(path)?;
        let response: Value =
            serde_json::from_str(&body).with_context(|| format!("{path}: {status} {body}"))?;
        if status != 200 || response["status"] != "success" {
            bail!("{path}: {status} {body}");
        }
        Ok(response["data"].clone())
    }

    /// Returns the result of an instant query at `time` in seconds, or at the current time.
    pub fn instant_query(&self, expression: &str, time: Option<f64>) -> Result<Value> {
        let time = time.map_or(String::new(), |t| format!("&time={t}"));
        Ok(self.get_api_data(&format!(
            "/api/v1/query?nocache=1&query={}{time}",
            percent_encode(expression)
        ))?["result"]
            .clone())
    }

    /// Returns the value of an instant query with one sample, or `None` if the result is empty.
    pub fn query_value(&self, expression: &str, time: Option<f64>) -> Result<Option<f64>> {
        let result = self.instant_query(expression, time)?;
        let list = result.as_array().context("a vector")?;
        if list.len() > 1 {
            bail!("{expression} returns {} series", list.len());
        }
        list.first()
            .map(|s| {
                s["value"][1]
                    .as_str()
                    .context("a value")?
                    .parse()
                    .context("a number")
            })
            .transpose()
    }

    /// Repeats `attempt` until it returns `Some`, like [`crate::eventually`]. Fails at once if the
    /// process ends, and adds the log to the error.
    #[track_caller]
    pub fn wait_for_some<T>(
        &mut self,
        description: &str,
        attempt: impl FnMut(&Self) -> Result<Option<T>>,
    ) -> Result<T> {
        self.wait_for_some_within(HANG_TIMEOUT, description, attempt)
    }

    /// Like [`Node::wait_for_some`], with the timeout of [`Wait::within`].
    #[track_caller]
    pub fn wait_for_some_within<T>(
        &mut self,
        timeout: Duration,
        description: &str,
        mut attempt: impl FnMut(&Self) -> Result<Option<T>>,
    ) -> Result<T> {
        let wait = Wait::within(timeout).every(POLL_INTERVAL);
        let mut is_retry = false;
        let outcome = wait.until_ok(description, || {
            // A wait that succeeds at once leaves the lines for `wait_for_log`.
            if std::mem::replace(&mut is_retry, true) {
                self.read_log();
                if let Some(status) = self.child.try_wait()? {
                    return Ok(Err(anyhow!("{description}: the process ended ({status})")));
                }
            }
            attempt(self)?.context("not yet").map(Ok)
        });
        outcome
            .flatten()
            .map_err(|error| anyhow!("{error:#}; the log:\n{}", self.read_log().join("\n")))
    }

    /// Sends a signal to the node's process, by its name (`TERM`, `STOP`, `CONT`, `HUP`).
    pub fn send_signal(&self, name: &str) -> Result<()> {
        let status = Command::new("kill")
            .arg(format!("-{name}"))
            .arg(self.pid().to_string())
            .status()?;
        if !status.success() {
            bail!("kill -{name} {} failed", self.pid());
        }
        Ok(())
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill(self) -> Result<()> {
        self.kill_and_take_log().map(|_| ())
    }

    /// Sends SIGKILL, waits for the process to exit, and returns its complete log.
    pub fn kill_and_take_log(mut self) -> Result<Vec<String>> {
        self.child.kill()?;
        self.child.wait()?;
        // The pipe closed when the process exited, so this loop ends.
        while let Ok(line) = self.lines.get_mut().recv_timeout(HANG_TIMEOUT) {
            self.log.push(line);
        }
        Ok(std::mem::take(&mut self.log))
    }

    /// Sends SIGTERM, waits for the process to exit, and returns its exit status and complete log.
    pub fn stop(mut self) -> Result<(ExitStatus, Vec<String>)> {
        self.send_signal("TERM")?;
        self.wait_for_exit()
    }

    /// Returns the lines that the process has logged so far, without waiting for more.
    pub fn read_log(&mut self) -> &[String] {
        while let Ok(line) = self.lines.get_mut().try_recv() {
            self.log.push(line);
        }
        &self.log
    }

    /// Waits for the process to exit, and returns its exit status and complete log. Fails on
    /// timeout.
    pub fn wait_for_exit(&mut self) -> Result<(ExitStatus, Vec<String>)> {
        let time_left = start_countdown(HANG_TIMEOUT);
        loop {
            match self.lines.get_mut().recv_timeout(time_left()) {
                Ok(line) => self.log.push(line),
                Err(RecvTimeoutError::Disconnected) => break,
                Err(RecvTimeoutError::Timeout) => {
                    bail!(
                        "the process does not exit; the log:\n{}",
                        self.log.join("\n")
                    )
                }
            }
        }
        Ok((self.child.wait()?, std::mem::take(&mut self.log)))
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // No process may outlive the test. An error means that it has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
