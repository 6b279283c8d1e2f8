//! Starts, queries and stops one process of the binary on a free loopback port.
//!
//! Waits are based on the process's log lines, never on time alone.

use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use serde_json::Value;

use crate::http::{Client, percent_encode};
use crate::wait::{HANG_TIMEOUT, Wait, start_countdown};

/// Short, because tests also wait for states that pass.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Returns the path of the binary under test: `ISOBAR_BIN`, or the one that cargo built next to
/// this test.
#[allow(
    clippy::disallowed_methods,
    reason = "tests find the program through the environment"
)]
pub fn binary_path() -> PathBuf {
    if let Ok(path) = std::env::var("ISOBAR_BIN") {
        return path.into();
    }
    let mut path = std::env::current_exe().expect("a running program has a path");
    path.pop();
    if path.ends_with("deps") {
        path.pop();
    }
    path.join("isobar")
}

/// A block of ports that this test process reserves until it exits. They lie outside the range that
/// the system assigns to other sockets.
struct PortBlock {
    first: u32,
    next: AtomicU32,
    _lock: File,
}

impl PortBlock {
    const COUNT: u32 = 200;

    fn reserve_ports() -> Result<Self> {
        for block in 0..60 {
            let path = std::env::temp_dir().join(format!("isobar-tests-ports-{block}"));
            // Open an existing lock file read-only: one left by another user's run can be locked,
            // but not written.
            let lock = File::open(&path).or_else(|_| File::create(&path))?;
            if lock.try_lock().is_ok() {
                return Ok(Self {
                    first: 20_000 + block * Self::COUNT,
                    next: AtomicU32::new(0),
                    _lock: lock,
                });
            }
        }
        bail!("sixty test processes are already running")
    }
}

/// Returns a free loopback address for a process that is started later.
///
/// # Errors
/// No port is free.
pub fn free_loopback_address() -> Result<String> {
    static PORTS: LazyLock<Result<PortBlock>> = LazyLock::new(PortBlock::reserve_ports);
    let ports = PORTS.as_ref().map_err(|e| anyhow!("{e:#}"))?;
    for _ in 0..PortBlock::COUNT {
        let port = ports.first + ports.next.fetch_add(1, Ordering::Relaxed) % PortBlock::COUNT;
        let address = format!("127.0.0.1:{port}");
        if TcpListener::bind(&address).is_ok() {
            return Ok(address);
        }
    }
    bail!("none of the ports from {} is free", ports.first)
}

/// Options for starting a process, other than its flags.
#[derive(Clone, Debug, Default)]
pub struct LaunchOptions {
    /// A wrapper command that executes the binary in its own process, such as `ip netns exec NAME`.
    pub wrapper: Vec<String>,
    /// Additional environment variables for the process.
    pub environment: Vec<(String, String)>,
    /// The listen addresses for clients and for peers. With `None`, free loopback ports are used.
    pub listen: Option<(String, String)>,
}

/// A running Isobar process under test, with its captured log.
#[derive(Debug)]
pub struct Node {
    child: Child,
    lines: Receiver<String>,
    /// The log lines that have been read so far.
    pub log: Vec<String>,
    /// The HTTP address, usually `127.0.0.1:PORT`.
    pub address: String,
}

impl Node {
    /// Starts the binary on the data directory `data` with additional `flags`, and waits until it
    /// is ready.
    pub fn start(data: &Path, flags: &[&str]) -> Result<Self> {
        let mut node = Self::spawn(data, flags)?;
        node.wait_until_ready()?;
        Ok(node)
    }

    /// Waits until the node logs that it is ready to serve.
    pub fn wait_until_ready(&mut self) -> Result<()> {
        self.wait_for_logged_address("ready to serve")
    }

    /// Waits until the node serves HTTP, even if it is not ready.
    pub fn wait_for_http(&mut self) -> Result<()> {
        self.wait_for_logged_address("serving HTTP")
    }

    fn wait_for_logged_address(&mut self, text: &str) -> Result<()> {
        let line = self.wait_for_log(text)?;
        let address = line
            .split("address=")
            .nth(1)
            .context("the line names no address")?;
        self.address = address
            .split_whitespace()
            .next()
            .unwrap_or(address)
            .trim_matches('"')
            .to_owned();
        Ok(())
    }

    /// Starts the binary on the data directory `data`, without waiting until it is ready.
    pub fn spawn(data: &Path, flags: &[&str]) -> Result<Self> {
        Self::spawn_with_options(data, flags, &LaunchOptions::default())
    }

    /// Starts the binary with the given launch options, without waiting until it is ready.
    pub fn spawn_with_options(
        data: &Path,
        flags: &[&str],
        options: &LaunchOptions,
    ) -> Result<Self> {
        let binary = binary_path();
        let free_ports = || ("127.0.0.1:0".to_owned(), "127.0.0.1:0".to_owned());
        let (client_address, peer_address) = options.listen.clone().unwrap_or_else(free_ports);
        let mut command_line = options
            .wrapper
            .iter()
            .map(std::ffi::OsString::from)
            .chain([binary.clone().into()]);
        let program = command_line.next().context("a program")?;

        let mut child = Command::new(program)
            .args(command_line)
            .envs(
                options
                    .environment
                    .iter()
                    .map(|(name, value)| (name, value)),
            )
            .arg(format!("--storage.tsdb.path={}", data.display()))
            .arg(format!("--web.listen-address={client_address}"))
            .arg(format!("--cluster.listen-address={peer_address}"))
            .args(flags)
            .current_dir(data.parent().unwrap_or(data))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .with_context(|| {
                format!(
                    "starting {} (built by `cargo build -p isobar`)",
                    binary.display()
                )
            })?;

        let stderr = child.stderr.take().context("standard error is piped")?;
        let (sender, lines) = channel();
        std::thread::spawn(move || {
            for line in BufReader::new(stderr).lines().map_while(Result::ok) {
                if sender.send(line).is_err() {
                    break;
                }
            }
        });
        Ok(Self {
            child,
            lines,
            log: Vec::new(),
            address: String::new(),
        })
    }

    /// Waits for a log line that contains `text`, and returns it. Fails with the log if the process
    /// exits first.
    pub fn wait_for_log(&mut self, text: &str) -> Result<String> {
        let time_left = start_countdown(HANG_TIMEOUT);
        loop {
            match self.lines.recv_timeout(time_left()) {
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
    pub fn eventually<T>(
        &mut self,
        description: &str,
        attempt: impl FnMut(&Self) -> Result<Option<T>>,
    ) -> Result<T> {
        self.eventually_within(HANG_TIMEOUT, description, attempt)
    }

    /// Like [`Node::eventually`], with the timeout of [`Wait::within`].
    #[track_caller]
    pub fn eventually_within<T>(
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
        while let Ok(line) = self.lines.recv_timeout(HANG_TIMEOUT) {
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
        while let Ok(line) = self.lines.try_recv() {
            self.log.push(line);
        }
        &self.log
    }

    /// Waits for the process to exit, and returns its exit status and complete log. Fails on
    /// timeout.
    pub fn wait_for_exit(&mut self) -> Result<(ExitStatus, Vec<String>)> {
        let time_left = start_countdown(HANG_TIMEOUT);
        loop {
            match self.lines.recv_timeout(time_left()) {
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
