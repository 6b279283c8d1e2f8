//! Runs the production scenario of `docs/internals/faults.md`: each fault and operator action once,
//! or repeatedly for `ISOBAR_SOAK_MINUTES`.

use std::time::Duration;

use anyhow::{Context as _, Result};
use tests::faults::Requirement;
use tests::peer::prometheus3_binary;
use tests::production::{self, ACTIONS, Action, Plan};

#[allow(
    clippy::disallowed_methods,
    reason = "the environment selects the form of the run"
)]
fn env_var(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

fn env_var_as_number(name: &str) -> Result<Option<u64>> {
    env_var(name)
        .map(|value| value.parse().with_context(|| format!("invalid {name}")))
        .transpose()
}

fn find_scenario_action_by_name(name: &str) -> Result<Action> {
    ACTIONS
        .iter()
        .find(|action| action.name == name)
        .copied()
        .with_context(|| {
            let action_names: Vec<&str> = ACTIONS.iter().map(|action| action.name).collect();
            format!(
                "unknown action {name:?} in ISOBAR_PRODUCTION_ACTIONS; expected one of {}",
                action_names.join(", ")
            )
        })
}

/// This test asserts no duration but must run alone: six unoptimised nodes would starve other
/// clusters, whose rules would then fall behind.
#[test]
fn timed_production_cluster_survives_faults_and_operator_actions() -> Result<()> {
    let minutes = env_var_as_number("ISOBAR_SOAK_MINUTES")?;
    let is_soak = minutes.is_some();
    let seed = env_var_as_number(if is_soak {
        "ISOBAR_SOAK_SEED"
    } else {
        "ISOBAR_FAULTS_SEED"
    })?
    .unwrap_or(0);

    let mut actions: Vec<Action> = match env_var("ISOBAR_PRODUCTION_ACTIONS") {
        Some(names) => names
            .split(',')
            .map(find_scenario_action_by_name)
            .collect::<Result<_>>()?,
        None => ACTIONS
            .iter()
            .filter(|action| is_soak || !action.soak_only)
            .copied()
            .collect(),
    };
    actions.retain(|action| !action.needs_disks || Requirement::Disks.is_met_by_this_machine());

    let prometheus = is_soak
        .then(|| env_var("ISOBAR_PROMETHEUS").map_or_else(|| prometheus3_binary("prometheus"), Ok))
        .transpose()
        .map_err(anyhow::Error::msg)
        .context("a long run needs Prometheus 3")?;

    production::run_production_like_fault_test(&Plan {
        seed,
        actions,
        duration: Duration::from_secs(60 * minutes.unwrap_or(0)),
        prometheus,
    })
}
