//! The modes of a process: a cluster `node` with some or all `roles`, an `agent`, which only
//! forwards samples, or a standalone `frontend`, which only queries regions.

mod agent;
mod alerting;
mod build_info;
mod flag_options;
mod frontend;
mod inactive;
mod no_store;
mod node;
mod peering;
mod process;
mod profiling;
mod records;
mod region_name;
mod relabeling;
mod remote_write;
mod restore_guard;
mod roles;
mod rules;
mod saved_records;
mod scraping;
mod standalone;
mod start;
mod systemd;
mod tenant_name;
mod ui;
mod web;

use config::flags::ServeFlags;

pub use self::build_info::REVISION;
use self::build_info::{build_info, new_registry_with_build_info};

/// Returns the value of the environment variable `ISOBAR_SEEDED_BUG`.
#[cfg(feature = "seeded_bugs")]
fn seeded_bug_name() -> Option<String> {
    #[allow(clippy::disallowed_methods, reason = "server reads the environment")]
    std::env::var("ISOBAR_SEEDED_BUG").ok()
}

/// Returns whether `ISOBAR_SEEDED_BUG` selects the rule or alerting bug called `name`.
#[cfg(feature = "seeded_bugs")]
fn has_seeded_bug(name: &str) -> bool {
    seeded_bug_name().is_some_and(|selected| selected == name)
}

/// Returns the storage or replication bug that `ISOBAR_SEEDED_BUG` selects.
#[cfg(feature = "seeded_bugs")]
fn seeded_bug() -> Option<replication::SeededBug> {
    let name = seeded_bug_name()?;
    let bug = replication::SeededBug::from_name(&name);
    tracing::warn!(%name, ?bug, "this binary contains seeded bugs and is only for validating tests");
    bug
}

/// Runs a node until it receives a request to stop (SIGTERM, SIGINT, `/-/quit`). An error at
/// startup is fatal.
pub fn run_server(flags: ServeFlags) -> anyhow::Result<()> {
    let roles = roles::Roles::from_flags(&flags).map_err(anyhow::Error::msg)?;
    process::raise_open_file_limit();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .thread_name("isobar")
        .on_thread_start(replication::request_short_time_slices)
        .build()?;

    let result = if roles.agent {
        runtime
            .block_on(agent::run_agent(flags))
            .map(|()| node::ExitReason::Stopped)
    } else if roles.is_query_only() && flags.cluster.join.is_empty() {
        runtime
            .block_on(frontend::run_frontend(flags))
            .map(|()| node::ExitReason::Stopped)
    } else {
        runtime.block_on(node::run_node(flags, roles))
    };

    // Do not wait for Tokio's blocking threads: the evaluations that still run on them have been
    // cancelled.
    runtime.shutdown_background();
    match result? {
        node::ExitReason::Stopped => Ok(()),
        node::ExitReason::Restart => Err(process::restart_process().into()),
    }
}
