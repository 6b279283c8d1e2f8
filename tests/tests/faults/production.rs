//! Runs the production scenario of `docs/internals/faults.md`: each fault and operator action once,
//! or repeatedly for `ISOBAR_SOAK_MINUTES`.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tests::faults::Requirement;
use tests::peer::prometheus3_binary;
use tests::production::tiers::{Equipment, TIER_ACTIONS, TierPlan, run_tier_failures};
use tests::production::{self, ACTIONS, Plan};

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

/// The form of the run, which both stages take from the environment.
struct Settings {
    soak: Option<Duration>,
    seed: u64,
    /// The names of the selected actions of both stages.
    selection: Option<Vec<String>>,
}

impl Settings {
    fn from_environment() -> Result<Self> {
        let minutes = env_var_as_number("ISOBAR_SOAK_MINUTES")?;
        let selection: Option<Vec<String>> = env_var("ISOBAR_PRODUCTION_ACTIONS")
            .map(|names| names.split(',').map(str::to_owned).collect());

        let mut known: Vec<&str> = ACTIONS.iter().map(|action| action.name).collect();
        known.extend(TIER_ACTIONS.iter().map(|action| action.name));
        for name in selection.iter().flatten() {
            ensure!(
                known.contains(&name.as_str()),
                "unknown action {name:?} in ISOBAR_PRODUCTION_ACTIONS; expected one of {}",
                known.join(", ")
            );
        }
        Ok(Self {
            soak: minutes.map(|minutes| Duration::from_secs(60 * minutes)),
            seed: testkit::seed_offset(),
            selection,
        })
    }

    /// Returns whether an action is selected, or `None` if there is no selection.
    fn selects(&self, action: &str) -> Option<bool> {
        Some(self.selection.as_ref()?.iter().any(|name| name == action))
    }

    fn prometheus_for_soak(&self) -> Result<Option<String>> {
        self.soak
            .map(|_| {
                env_var("ISOBAR_PROMETHEUS").map_or_else(|| prometheus3_binary("prometheus"), Ok)
            })
            .transpose()
            .map_err(anyhow::Error::msg)
            .context("a long run needs Prometheus 3")
    }
}

/// This test asserts no duration but must run alone: six unoptimised nodes would starve other
/// clusters, whose rules would then fall behind.
#[test]
fn timed_production_cluster_survives_faults_and_operator_actions() -> Result<()> {
    let settings = Settings::from_environment()?;
    let mut actions = ACTIONS.to_vec();
    actions.retain(|action| {
        let is_default = settings.soak.is_some() || !action.soak_only;
        settings.selects(action.name).unwrap_or(is_default)
    });
    actions.retain(|action| !action.needs_disks || Requirement::Disks.is_met_by_this_machine());
    if actions.is_empty() {
        return Ok(());
    }

    production::run_production_like_fault_test(&Plan {
        seed: settings.seed,
        actions,
        duration: settings.soak.unwrap_or_default(),
        prometheus: settings.prometheus_for_soak()?,
    })
}

#[test]
fn failed_tiers_page_and_hold_alerts() -> Result<()> {
    let settings = Settings::from_environment()?;
    let mut actions = TIER_ACTIONS.to_vec();
    actions.retain(|action| settings.selects(action.name).unwrap_or(true));
    actions.retain(|action| match action.needs {
        Some(Equipment::Disks) => Requirement::Disks.is_met_by_this_machine(),
        Some(Equipment::Clock) => Requirement::Clocks.is_met_by_this_machine(),
        _ => true,
    });

    run_tier_failures(&TierPlan {
        seed: settings.seed,
        actions,
        soak: settings.soak,
        prometheus: settings.prometheus_for_soak()?,
    })
}
