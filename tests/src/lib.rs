//! The harness of the scenario tests: real processes of the binary, their input, and the data that must
//! survive.
//!
//! `receivers` receives notifications, `alerts` has alerts with known notifications, `stubs` has scrape
//! targets, and `pods` is an API server that lists them. `node` starts and ends processes, `three` a cluster
//! of them, `cluster` several behind `proxy`, the network that can be made bad. `peer` starts other programs.
//! `oracle` sends samples (`native` the histograms among them) and reads them back, `load` does so all the
//! time, `history` checks the reads; `faults` injects faults into a cluster, `scenario` a whole run to the
//! verdict. `power` is a disk whose power can be cut, `clock` wall clocks that are wrong, `packets` networks
//! that lose them, `limits` how much memory and CPU a process may have, `trace` system calls that fail.
//! `promqltest` runs PromQL scripts. `remote_write` makes and sends requests of both versions, `sink` takes
//! them, `wire` has bodies that clients of another make send. `spread` evaluates queries by parts,
//! `random_query` makes queries and series, `naive` evaluates slowly what it can. Tests that need root or a
//! tool say so through [`tier`]: they print why they are skipped, and fail instead where `REQUIRE_TIERS`
//! names the tier.
//!
//! `production` runs six nodes with all features enabled, which `tls` secures.

pub mod alerts;
pub mod clock;
pub mod cluster;
pub mod faults;
pub mod history;
pub mod limits;
pub mod load;
pub mod naive;
pub mod native;
pub mod node;
pub mod oracle;
pub mod packets;
pub mod peer;
pub mod pods;
pub mod power;
pub mod production;
pub mod promqltest;
pub mod proxy;
pub mod random_query;
pub mod receivers;
pub mod remote_write;
pub mod scenario;
pub mod sink;
pub mod spread;
pub mod stubs;
pub mod three;
pub mod tls;
pub mod trace;
pub mod wire;

/// Whether a test of `tier` can run; `missing` names the absent prerequisite, if any. Prints `skipped: tier …`, which
/// `scripts/summary.py` counts as a skipped test.
///
/// # Panics
/// If a prerequisite is missing and `REQUIRE_TIERS` (names separated by commas) contains `tier` or `all`.
#[allow(
    clippy::disallowed_methods,
    clippy::print_stdout,
    reason = "tests read their tier from the environment and say why they skip"
)]
pub fn tier(tier: &str, missing: Option<String>) -> bool {
    let Some(missing) = missing else { return true };
    let required = std::env::var("REQUIRE_TIERS").unwrap_or_default();
    assert!(!required.split(',').any(|t| t == tier || t == "all"), "tier {tier} is required, but {missing}");
    println!("skipped: tier {tier}: {missing}");
    false
}

/// Fails unless the page `page` of `docs/` has each of `lines`.
///
/// # Errors
/// Those that it lacks.
pub fn documented(page: &str, lines: impl Iterator<Item = String>) -> anyhow::Result<()> {
    let file = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs").join(page);
    let text = std::fs::read_to_string(file)?;
    let missing: Vec<String> = lines.filter(|line| !text.lines().any(|known| known == line)).collect();
    anyhow::ensure!(missing.is_empty(), "docs/{page} lacks:\n{}", missing.join("\n"));
    Ok(())
}
