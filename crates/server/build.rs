//! Passes the commit that the binary is built from, and its time, to the compiler.
//!
//! Each value comes from the environment if it is set there, else from the Git repository, else
//! from the file `.revision`, which `git archive` fills in.

#![allow(clippy::print_stdout, reason = "cargo reads a build script's output")]
#![allow(clippy::disallowed_methods, reason = "this is not part of the binary")]

use std::path::Path;
use std::process::Command;

/// The root of the source tree, relative to the directory in which cargo runs this script.
const ROOT: &str = "../..";

/// Returns the output of a Git command, or `None` outside a clone. A repository that merely
/// encloses an unpacked archive does not count.
fn run_git(args: &[&str]) -> Option<String> {
    if !Path::new(ROOT).join(".git").exists() {
        return None;
    }
    let output = Command::new("git").args(args).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}

/// Returns a line of `.revision`, or `None` if it still holds its placeholder.
fn read_archived_value(line: usize) -> Option<String> {
    let text = std::fs::read_to_string(Path::new(ROOT).join(".revision")).ok()?;
    let value = text.lines().nth(line)?;
    (!value.starts_with('$')).then(|| value.to_owned())
}

fn read_commit_property(variable: &str, git_format: &str, archived_line: usize) -> Option<String> {
    println!("cargo::rerun-if-env-changed={variable}");
    std::env::var(variable)
        .ok()
        .filter(|value| !value.is_empty())
        .or_else(|| run_git(&["log", "-1", "--no-show-signature", git_format]))
        .or_else(|| read_archived_value(archived_line))
}

fn main() {
    let revision = read_commit_property("ISOBAR_REVISION", "--format=%H", 0);
    let revision = revision.as_deref().unwrap_or("unknown");
    println!("cargo::rustc-env=BUILD_REVISION={revision}");

    let seconds = read_commit_property("SOURCE_DATE_EPOCH", "--format=%ct", 1).unwrap_or_default();
    println!("cargo::rustc-env=BUILD_TIME_SECONDS={seconds}");

    // Cargo would run this script at every build if a watched file did not exist.
    let watched_files = ["HEAD", "logs/HEAD"]
        .into_iter()
        .filter_map(|name| run_git(&["rev-parse", "--git-path", name]))
        .chain([format!("{ROOT}/.revision")])
        .filter(|path| Path::new(path).exists());
    for path in watched_files {
        println!("cargo::rerun-if-changed={path}");
    }
}
