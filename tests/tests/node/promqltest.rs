//! Runs PromQL test scripts over in-memory series, and again over HTTP against a node. The scripts
//! are Isobar's (`tests/scripts/*.test`) and upstream's, which are read from the directory in
//! `ISOBAR_PROMQLTEST_DIR`.

#![allow(clippy::print_stdout, reason = "a conformance run prints what passed")]

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use testkit::node::Node;
use tests::launcher::Launcher;
use tests::promqltest::{self, Mode, Outcome, RemoteRunner};

/// The modes in which each script runs: local evaluation over all series, and distributed
/// evaluation over shards.
const MODES: [Mode; 2] = [
    Mode::Local,
    Mode::Distributed {
        shards: 8,
        nodes: 3,
    },
];

/// The combined results of the scripts in a directory.
#[derive(Default)]
struct Totals {
    passed: usize,
    failures: Vec<String>,
    skipped: usize,
}

/// Runs all scripts in `dir`. Prints the passed, failed and skipped counts of each file, and the
/// reasons for skipped evals.
fn run_promql_test_scripts(
    dir: &Path,
    mut run: impl FnMut(&str) -> Result<Outcome, String>,
) -> Totals {
    let entries = std::fs::read_dir(dir).unwrap_or_else(|e| panic!("{}: {e}", dir.display()));
    let mut files: Vec<PathBuf> = entries
        .map(|entry| entry.expect("a readable directory").path())
        .collect();
    files.retain(|path| path.extension().is_some_and(|e| e == "test"));
    files.sort();

    let mut total = Totals::default();
    let mut reasons: BTreeMap<String, usize> = BTreeMap::new();
    for file in files {
        let name = file
            .file_name()
            .map(|n| n.to_string_lossy().into_owned())
            .unwrap_or_default();
        let text = std::fs::read_to_string(&file).unwrap_or_else(|e| panic!("{name}: {e}"));
        match run(&text) {
            Err(error) => total.failures.push(format!("{name}: {error}")),
            Ok(outcome) => {
                let failed = outcome.failures.len();
                let skipped = outcome.skipped.len();
                println!(
                    "{name}: {} passed, {failed} failed, {skipped} skipped",
                    outcome.passed
                );
                total.passed += outcome.passed;
                total.skipped += skipped;
                for (line, reason) in outcome.skipped {
                    *reasons
                        .entry(format!("{name}:{line}: {reason}"))
                        .or_default() += 1;
                }
                let described = outcome
                    .failures
                    .iter()
                    .map(|f| format!("{name}:{}: {}: {}", f.line, f.query, f.message));
                total.failures.extend(described);
            }
        }
    }

    for reason in reasons.keys() {
        testkit::has_test_prerequisites("evals", Some(reason.clone()));
    }
    let failed = total.failures.len();
    let skipped = total.skipped;
    println!(
        "{}: {} passed, {failed} failed, {skipped} skipped",
        dir.display(),
        total.passed
    );
    total
}

fn assert_promql_test_scripts_pass(dir: &Path, run: impl FnMut(&str) -> Result<Outcome, String>) {
    let total = run_promql_test_scripts(dir, run);
    let failures = &total.failures;
    assert!(
        failures.is_empty(),
        "{} of {} failed:\n{}",
        failures.len(),
        failures.len() + total.passed,
        failures.join("\n")
    );
    assert!(total.passed > 0, "no script in {}", dir.display());
}

fn isobar_promql_test_scripts_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("scripts")
}

#[allow(
    clippy::disallowed_methods,
    reason = "the directory of upstream's scripts is named by the environment"
)]
fn upstream_promql_test_scripts_dir() -> Option<PathBuf> {
    let dir = std::env::var_os("ISOBAR_PROMQLTEST_DIR");
    if dir.is_none() {
        let reason = "ISOBAR_PROMQLTEST_DIR is not set; see docs/internals/testing.md";
        testkit::has_test_prerequisites("upstream", Some(reason.to_owned()));
    }
    dir.map(PathBuf::from)
}

#[allow(
    clippy::disallowed_methods,
    reason = "an environment variable sets the replication factor"
)]
fn replication_factor_from_env() -> u32 {
    std::env::var("ISOBAR_PROMQLTEST_COPIES").map_or(1, |text| text.parse().expect("a number"))
}

fn assert_promql_scripts_pass_over_http(dir: &Path) {
    let data = tempfile::tempdir().expect("a temporary directory");
    let node = Node::start(&data.path().join("data"), promqltest::FLAGS).expect("the node starts");
    let mut remote = RemoteRunner::new([node.address.as_str()]);
    assert_promql_test_scripts_pass(dir, |text| remote.run_promql_test_script(text));
}

/// Runs the scripts against three nodes with 8 shards of `replication_factor` replicas each,
/// rotating the queries over the nodes.
fn assert_promql_scripts_pass_on_three_nodes(dir: &Path, replication_factor: u32) {
    let data = tempfile::tempdir().expect("a temporary directory");
    let factor_flag = format!("--cluster.replication-factor={replication_factor}");
    let flags = [&[&*factor_flag, "--cluster.shards=8"], promqltest::FLAGS].concat();
    let (nodes, _) = Launcher::new(data.path(), &flags)
        .start()
        .expect("the cluster bootstraps");
    let mut remote = RemoteRunner::new(nodes.iter().map(|node| node.address.as_str()));
    assert_promql_test_scripts_pass(dir, |text| remote.run_promql_test_script(text));
}

#[test]
fn isobar_promql_scripts_pass_in_memory() {
    for mode in MODES {
        assert_promql_test_scripts_pass(&isobar_promql_test_scripts_dir(), |text| {
            promqltest::run_promql_test_script_in_memory(text, mode)
        });
    }
}

#[test]
fn isobar_promql_scripts_pass_over_http() {
    assert_promql_scripts_pass_over_http(&isobar_promql_test_scripts_dir());
}

#[test]
fn upstream_promql_scripts_pass_in_memory() {
    if let Some(dir) = upstream_promql_test_scripts_dir() {
        for mode in MODES {
            assert_promql_test_scripts_pass(&dir, |text| {
                promqltest::run_promql_test_script_in_memory(text, mode)
            });
        }
    }
}

#[test]
fn upstream_promql_scripts_pass_over_http() {
    if let Some(dir) = upstream_promql_test_scripts_dir() {
        assert_promql_scripts_pass_over_http(&dir);
    }
}

#[test]
fn isobar_promql_scripts_pass_on_three_nodes() {
    assert_promql_scripts_pass_on_three_nodes(&isobar_promql_test_scripts_dir(), 1);
}

/// `ISOBAR_PROMQLTEST_COPIES=3` replicates all series to every node.
#[test]
fn upstream_promql_scripts_pass_on_three_nodes() {
    if let Some(dir) = upstream_promql_test_scripts_dir() {
        assert_promql_scripts_pass_on_three_nodes(&dir, replication_factor_from_env());
    }
}
