//! Assembles the command line of a server process, and starts it.

use std::ffi::OsString;
use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc::channel;

use anyhow::{Context as _, Result};

use super::Node;

const ANY_PORT: &str = "127.0.0.1:0";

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
    let program = std::env::current_exe().expect("a running program has a path");
    // Cargo keeps a test some levels below the directory of its profile.
    let mut candidates = program.ancestors().skip(1).map(|dir| dir.join("isobar"));
    (candidates.find(|path| path.is_file())).unwrap_or_else(|| program.with_file_name("isobar"))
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

/// The description of a process to start. See [`Node::builder`].
#[derive(Clone, Debug)]
#[must_use]
pub struct NodeBuilder {
    binary: PathBuf,
    data: Option<PathBuf>,
    flags: Vec<String>,
    launch: LaunchOptions,
    log_file: Option<PathBuf>,
}

impl NodeBuilder {
    pub(super) fn for_data_dir(data: &Path) -> Self {
        Self {
            data: Some(data.to_owned()),
            ..Self::for_binary(binary_path())
        }
    }

    /// Describes any server, such as Prometheus. It gets no flags but those that are added.
    pub fn for_binary(binary: impl Into<PathBuf>) -> Self {
        Self {
            binary: binary.into(),
            data: None,
            flags: Vec::new(),
            launch: LaunchOptions::default(),
            log_file: None,
        }
    }

    /// Runs another build of the server.
    pub fn binary(mut self, path: PathBuf) -> Self {
        self.binary = path;
        self
    }

    /// Adds a flag.
    pub fn flag(mut self, flag: impl AsRef<str>) -> Self {
        self.flags.push(flag.as_ref().to_owned());
        self
    }

    /// Adds several flags.
    pub fn flags(self, flags: &[impl AsRef<str>]) -> Self {
        flags.iter().fold(self, Self::flag)
    }

    /// Replaces the wrapper, the environment and the listen addresses.
    pub fn launch(mut self, options: &LaunchOptions) -> Self {
        self.launch.clone_from(options);
        self
    }

    /// Listens for other nodes at `address`, and for clients on any free port.
    pub fn peer_address(mut self, address: &str) -> Self {
        self.launch.listen = Some((ANY_PORT.to_owned(), address.to_owned()));
        self
    }

    /// Writes the output to `file` instead of [`Node::log`], so nothing can wait for a line of it.
    pub fn log_to_file(mut self, file: &Path) -> Self {
        self.log_file = Some(file.to_owned());
        self
    }

    /// Starts the node, and waits until it is ready.
    pub fn start(self) -> Result<Node> {
        let mut node = self.spawn()?;
        node.wait_until_ready()?;
        Ok(node)
    }

    /// Starts a member of a cluster. Returns the node, which is not ready yet, and its peer address.
    pub fn spawn_member(self) -> Result<(Node, String)> {
        let mut node = self.spawn()?;
        let address = node.wait_for_logged_address("listening for other nodes")?;
        Ok((node, address))
    }

    /// Starts the process, without waiting for it.
    pub fn spawn(self) -> Result<Node> {
        let mut child = self
            .command()?
            .spawn()
            .with_context(|| format!("starting {}; is it built?", self.binary.display()))?;

        let (sender, lines) = channel();
        if let Some(stderr) = child.stderr.take() {
            std::thread::spawn(move || {
                let mut lines = BufReader::new(stderr).lines().map_while(Result::ok);
                lines.try_for_each(|line| sender.send(line))
            });
        }
        Ok(Node {
            child,
            lines: lines.into(),
            log: Vec::new(),
            address: String::new(),
        })
    }

    fn command(&self) -> Result<Command> {
        let wrapper = self.launch.wrapper.iter().map(OsString::from);
        let mut words = wrapper.chain([self.binary.clone().into()]);
        let mut command = Command::new(words.next().context("a binary")?);
        command.args(words).envs(self.launch.environment.clone());

        if let Some(data) = &self.data {
            let any_ports = || (ANY_PORT.to_owned(), ANY_PORT.to_owned());
            let (clients, peers) = self.launch.listen.clone().unwrap_or_else(any_ports);
            command
                .arg(format!("--storage.tsdb.path={}", data.display()))
                .arg(format!("--web.listen-address={clients}"))
                .arg(format!("--cluster.listen-address={peers}"))
                .current_dir(data.parent().unwrap_or(data));
        }
        command.args(&self.flags).stdin(Stdio::null());

        if let Some(path) = &self.log_file {
            let file =
                File::create(path).with_context(|| format!("creating {}", path.display()))?;
            command.stdout(file.try_clone()?).stderr(file);
        } else {
            command.stdout(Stdio::null()).stderr(Stdio::piped());
        }
        Ok(command)
    }
}
