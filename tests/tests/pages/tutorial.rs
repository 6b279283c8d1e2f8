//! Follows the tutorial from an empty directory to a notification: runs its commands in a shell,
//! and does in a browser what its text says. No PromQL is typed.

#![allow(clippy::disallowed_methods, reason = "it polls real processes")]

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use tests::node::{binary_path, free_loopback_address};

use super::browser::{self, Browser};
use super::{js_for_element_with_text, js_for_first_matching_element};

const TUTORIAL: &str = include_str!("../../../docs/get-started/tutorial.md");
/// The versions that the tutorial's `pip install` may choose.
const CONSTRAINTS: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/python_services/requirements.txt"
);
/// Only meant to detect a hang.
const TIMEOUT: Duration = Duration::from_secs(180);

/// A shell that runs the tutorial's blocks of commands in order, with free ports and temporary
/// directories in place of the tutorial's.
struct Terminal {
    shell: Child,
    output: BufReader<ChildStdout>,
    blocks: std::vec::IntoIter<String>,
    script: PathBuf,
}

impl Terminal {
    fn start(dir: &Path, address: &str) -> Result<Self> {
        let wrapper = dir.join("isobar");
        let flags = format!(
            "--web.listen-address={address} --cluster.listen-address={}",
            free_loopback_address()?
        );
        let binary = binary_path();
        std::fs::write(
            &wrapper,
            format!("#!/bin/sh\nexec '{}' {flags} \"$@\"\n", binary.display()),
        )?;
        std::fs::set_permissions(&wrapper, std::fs::Permissions::from_mode(0o755))?;

        let dir_text = dir.to_str().context("a UTF-8 path")?;
        let (shop, pager) = (free_loopback_address()?, free_loopback_address()?);
        let mut text = TUTORIAL.to_owned();
        for (port, free) in [("8000", &shop), ("8001", &pager)] {
            let (host, free_port) = free.split_once(':').context("an address")?;
            for (from, to) in [
                (format!("127.0.0.1:{port}"), free.clone()),
                (
                    format!("\"127.0.0.1\", {port}"),
                    format!("\"{host}\", {free_port}"),
                ),
                (
                    format!("({port}, addr=\"127.0.0.1\""),
                    format!("({free_port}, addr=\"{host}\""),
                ),
            ] {
                text = text.replace(&from, &to);
            }
        }
        let text = text
            .replace("make quick\n", "")
            .replace("/tmp/isobar-tutorial", &format!("{dir_text}/work"))
            .replace("$PWD/target/quick", dir_text)
            .replace("~/Downloads", dir_text)
            .replace("localhost:9090", address);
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

    /// Runs the next block, which must contain `expected`, and returns its output.
    fn run_next_block(&mut self, expected: &str) -> Result<String> {
        let block = self.blocks.next().context("the tutorial has ended")?;
        ensure!(block.contains(expected), "expected {expected} in {block}");
        // A background command would keep the pipe open, and so hide that the shell has failed.
        std::fs::write(&self.script, block)?;
        let script = self.script.display();
        let input = self.shell.stdin.as_mut().context("a pipe")?;
        writeln!(input, "source '{script}' >'{script}.out' </dev/null\necho")?;

        let has_succeeded = self.output.read_line(&mut String::new())? > 0;
        let output = std::fs::read_to_string(format!("{script}.out"))?;
        ensure!(has_succeeded, "the block with {expected} failed: {output}");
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

/// Opens `url` again and again until the JavaScript `condition` holds.
fn reload_until(browser: &mut Browser, url: &str, condition: &str) -> Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        browser.open_url(url)?;
        let checked = format!(
            "(async () => {{
               for (let tries = 0; tries < 100 && !({condition}); tries++) await new Promise((done) => setTimeout(done, 100));
               return Boolean({condition});
             }})()"
        );
        // The evaluation fails if the browser reloads a page of a server that was still starting.
        if browser.eval_js(&checked).is_ok_and(|holds| holds == true) {
            return Ok(());
        }
        ensure!(
            Instant::now() < deadline,
            "{url}: {condition}: {:?}",
            browser.eval_js("document.body.innerText")
        );
    }
}

fn shows(text: &str) -> String {
    format!("document.body.innerText.includes({text:?})")
}

#[test]
fn the_tutorial_leads_from_an_empty_directory_to_a_page() -> Result<()> {
    if !tests::has_test_prerequisites("browser", browser::chromium_unavailable_reason()) {
        return Ok(());
    }
    let dir = tempfile::tempdir()?;
    let address = free_loopback_address()?;
    let url = |page: &str| format!("http://{address}/{page}");
    let terminal = &mut Terminal::start(dir.path(), &address)?;
    let browser = &mut Browser::start()?;
    browser.allow_downloads(dir.path())?;

    terminal.run_next_block("mkdir")?;
    terminal.run_next_block("isobar --config.file")?;
    reload_until(browser, &url(""), &shows("Next step"))?;

    terminal.run_next_block("shop.py")?;
    terminal.run_next_block("scrape_configs")?;
    let slo_link = js_for_first_matching_element("a[href*='template=slo']");
    reload_until(browser, &url("services"), &slo_link)?;

    terminal.run_next_block("alertmanager.yml")?;
    browser.click_element(&slo_link, 0)?;
    browser.wait_for_text("Download shop-availability.yml")?;
    let editor = browser.eval_js("location.href")?;
    let verdict =
        shows("It would not have fired since the job's first sample. It would notify pager.");
    reload_until(browser, editor.as_str().context("a URL")?, &verdict)?;
    browser.click_element(&js_for_element_with_text("button", "Download"), 0)?;
    let deadline = Instant::now() + TIMEOUT;
    while !dir.path().join("shop-availability.yml").try_exists()? {
        ensure!(Instant::now() < deadline, "the SLO file is not downloaded");
        browser.eval_js("new Promise((done) => setTimeout(done, 100))")?;
    }
    terminal.run_next_block("slo_files")?;
    reload_until(browser, &url("slos"), &shows("availability"))?;

    terminal.run_next_block("touch broken")?;
    let pages = terminal.run_next_block("pages.log")?;
    assert!(
        pages.starts_with("firing shop is using the error budget of availability too fast"),
        "{pages}"
    );
    reload_until(browser, &url(""), &shows("ShopErrorBudgetBurn"))?;

    terminal.run_next_block("rm -r")?;
    assert_eq!(terminal.blocks.next(), None);
    Ok(())
}
