//! The harness of the scenario tests. It runs real processes of the binary, sends them input, and
//! checks that acknowledged data survives.
//!
//! - Processes: `launcher` starts the [`testkit::node`]s of a cluster, and `cluster` puts them
//!   behind the fault-injecting `proxy`. `peer` starts third-party binaries.
//! - Mocks: `receivers` records notifications, `scrape_targets` serves scrape targets,
//!   `mock_kubernetes` is a Kubernetes API server that lists them, and `sink` is a remote write
//!   endpoint.
//! - Workloads: `oracle` writes samples and reads them back (`native` builds the histograms among
//!   them), `load` does so continuously, and `history` checks the reads. `alerts` defines alerts
//!   whose notifications are predictable.
//! - Faults: `faults` injects faults into a cluster, and `scenario` drives a whole run and verifies
//!   it. They use [`testkit::power`], `clock` (wrong wall clocks), `packets` (packet loss),
//!   `limits` (memory and CPU limits) and `trace` (failing system calls).
//! - PromQL: `promqltest` runs test scripts, `simulated_cluster` evaluates queries by parts,
//!   `random_query` generates queries and series, and `naive` is a slow reference evaluator.
//! - Protocols: `remote_write` encodes and sends requests of both versions, and `wire` encodes
//!   bodies as third-party clients do. `block_writer` writes Prometheus blocks, and `endpoints`
//!   lists a node's HTTP endpoints.
//! - `production` runs six nodes with all features enabled, secured by `tls`.
//! - `stored_state` is the installation whose archives in `tests/stored` have every kind of state.
//!
//! Tests that need root or a tool declare it through [`testkit::has_test_prerequisites`]. They
//! print why they are skipped, or fail if `REQUIRE_TIERS` names their tier.

pub mod alerts;
pub mod block_writer;
pub mod clock;
pub mod cluster;
pub mod endpoints;
pub mod faults;
pub mod history;
pub mod launcher;
pub mod limits;
pub mod load;
pub mod mock_kubernetes;
pub mod naive;
pub mod native;
pub mod oracle;
pub mod packets;
pub mod peer;
pub mod production;
pub mod promqltest;
pub mod proxy;
pub mod random_join;
pub mod random_query;
pub mod receivers;
pub mod remote_write;
pub mod scenario;
pub mod scrape_targets;
pub mod simulated_cluster;
pub mod sink;
pub mod stored_state;
pub mod tls;
pub mod trace;
pub mod wire;

/// Checks that the file `page` in `docs/` contains each of `lines`.
///
/// # Errors
/// The file cannot be read, or lacks some of the lines, which the error lists.
pub fn check_docs_page_contains(
    page: &str,
    lines: impl Iterator<Item = String>,
) -> anyhow::Result<()> {
    let file = std::path::Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../docs")
        .join(page);
    let text = std::fs::read_to_string(file)?;
    let missing: Vec<String> = lines
        .filter(|line| !text.lines().any(|present| present == line))
        .collect();
    anyhow::ensure!(
        missing.is_empty(),
        "docs/{page} lacks:\n{}",
        missing.join("\n")
    );
    Ok(())
}
