//! The modes of a process: a cluster `node` with some or all `roles`, an `agent`, which only forwards
//! samples, or a standalone `frontend`, which only queries regions.

mod agent;
mod agreement;
mod alerting;
mod availability;
mod frontend;
mod node;
mod notify;
mod operator;
mod peering;
mod process;
mod remote_write;
mod restored;
mod roles;
mod rules;
mod scraping;
mod standalone;
mod start;
mod statefulset;
mod storeless;
mod ui;
mod web;

use cli::{PROMETHEUS_VERSION, VERSION};
use config::flags::ServeFlags;

/// Both, as the API shows them.
fn build_info() -> api::BuildInfo {
    api::BuildInfo {
        prometheus_version: PROMETHEUS_VERSION.into(),
        isobar_version: VERSION.into(),
        compiler: "rustc".into(),
        ..api::BuildInfo::default()
    }
}

/// What `ISOBAR_SEEDED_BUG` says.
#[cfg(feature = "seeded_bugs")]
fn named_bug() -> Option<String> {
    #[allow(clippy::disallowed_methods, reason = "server reads the environment")]
    std::env::var("ISOBAR_SEEDED_BUG").ok()
}

/// Whether it names this bug, of rules or alerting.
#[cfg(feature = "seeded_bugs")]
fn has_bug(name: &str) -> bool {
    named_bug().is_some_and(|named| named == name)
}

/// The bug of storage or replication that it names.
#[cfg(feature = "seeded_bugs")]
fn seeded_bug() -> Option<replication::SeededBug> {
    let name = named_bug()?;
    let bug = replication::SeededBug::named(&name);
    tracing::warn!(%name, ?bug, "this binary contains seeded bugs and is only for validating tests");
    bug
}

/// Runs a node until it is told to stop (SIGTERM, SIGINT, `/-/quit`). An error is fatal at start.
pub fn run(flags: ServeFlags) -> anyhow::Result<()> {
    let roles = roles::Roles::of(&flags).map_err(anyhow::Error::msg)?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .thread_name("isobar")
        .on_thread_start(replication::ask_for_short_slices)
        .build()?;
    let result = if roles.agent {
        runtime.block_on(agent::run(flags)).map(|()| node::ExitReason::Stopped)
    } else if roles.only_queries() && flags.cluster.join.is_empty() {
        runtime.block_on(frontend::run(flags)).map(|()| node::ExitReason::Stopped)
    } else {
        runtime.block_on(node::run(flags, roles))
    };
    // Evaluations that are still on the blocking pool have been told to stop; nobody waits for them any more.
    runtime.shutdown_background();
    match result? {
        node::ExitReason::Stopped => Ok(()),
        node::ExitReason::StartsAgain => Err(process::start_again().into()),
    }
}
