//! Runs the commands of a tutorial.

#![allow(clippy::disallowed_methods, reason = "it polls real processes")]

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use testkit::node::binary_path;

/// The versions that the tutorial's `pip install` may choose.
const CONSTRAINTS: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/python_services/requirements.txt"
);
/// Only meant to detect a hang.
pub(super) const TIMEOUT: Duration = Duration::from_secs(180);

/// A shell that runs the tutorial's blocks of commands in order, with free ports and temporary
/// directories in place of the tutorial's.
pub(super) struct Terminal {
    shell: Child,
    output: BufReader<ChildStdout>,
    blocks: std::vec::IntoIter<String>,
    script: PathBuf,
}

impl Terminal {
    /// Starts a shell for the tutorial `text`. A node without flags for its addresses listens at
    /// `address` and `peer_address`.
    pub(super) fn start(text: &str, dir: &Path, address: &str, peer_address: &str) -> Result<Self> {
        let wrapper = dir.join("isobar");
        let script = format!(
            r#"#!/bin/sh
case "$*" in
*listen-address*) ;;
--config.file*) set -- --web.listen-address={address} --cluster.listen-address={peer_address} "$@" ;;
esac
exec '{}' "$@"
"#,
            binary_path().display()
        );
        std::fs::write(&wrapper, script)?;
        std::fs::set_permissions(&wrapper, std::fs::Permissions::from_mode(0o755))?;

        let dir_text = dir.to_str().context("a UTF-8 path")?;
        let text = text
            .replace("make quick\n", "")
            .replace("/tmp/isobar-tutorial", &format!("{dir_text}/work"))
            .replace("$PWD/target/quick", dir_text)
            .replace("~/Downloads", dir_text)
            .replace("localhost:9090", address)
            .replace("127.0.0.1:9095", peer_address);
        let blocks = text.split("```sh\n").skip(1);
        let blocks = blocks.filter_map(|rest| Some(rest.split_once("```")?.0.to_owned()));

        let mut shell = Command::new("timeout")
            .args(["900", "bash", "-e"])
            .env("PIP_CONSTRAINT", CONSTRAINTS)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .process_group(0)
            .spawn()?;
        Ok(Self {
            output: BufReader::new(shell.stdout.take().context("a pipe")?),
            shell,
            blocks: Vec::from_iter(blocks).into_iter(),
            script: dir.join("block.sh"),
        })
    }

    fn load_next_block(&mut self, expected: &str) -> Result<()> {
        let block = self.blocks.next().context("the tutorial has ended")?;
        ensure!(block.contains(expected), "expected {expected} in {block}");
        Ok(std::fs::write(&self.script, block)?)
    }

    /// Runs the next block, which must contain `expected`, and returns its output.
    pub(super) fn run_next_block(&mut self, expected: &str) -> Result<String> {
        self.load_next_block(expected)?;
        self.run_script("")
    }

    /// Runs the next block until its output contains all of `results`. Its commands may fail.
    pub(super) fn repeat_next_block(&mut self, expected: &str, results: &[&str]) -> Result<()> {
        self.load_next_block(expected)?;
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let output = self.run_script("|| true")?;
            if results.iter().all(|result| output.contains(result)) {
                return Ok(());
            }
            ensure!(Instant::now() < deadline, "expected {results:?}: {output}");
            std::thread::sleep(Duration::from_millis(500));
        }
    }

    pub(super) fn has_run_all_blocks(&self) -> bool {
        self.blocks.as_slice().is_empty()
    }

    fn run_script(&mut self, suffix: &str) -> Result<String> {
        // A background command would keep the pipe open, and so hide that the shell has failed.
        let script = self.script.display();
        let input = self.shell.stdin.as_mut().context("a pipe")?;
        writeln!(
            input,
            "source '{script}' >'{script}.out' </dev/null {suffix}\necho"
        )?;

        let has_succeeded = self.output.read_line(&mut String::new())? > 0;
        let output = std::fs::read_to_string(format!("{script}.out"))?;
        let block = std::fs::read_to_string(&self.script)?;
        ensure!(has_succeeded, "{block} failed: {output}");
        Ok(output)
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        // The process group no longer exists if the tutorial has cleaned up.
        let group = format!("-{}", self.shell.id());
        let _ = Command::new("kill").args(["-KILL", "--", &group]).status();
        let _ = self.shell.wait();
    }
}
