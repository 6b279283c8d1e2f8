//! The second stage of the production scenario: the installation of the [guide](super::guide),
//! whose tiers fail as a whole. It is judged by what reaches the pager and the dead man's switch.
//!
//! - `hosts` runs the processes, with the `files` of the guide, the `rules` and the `timers`.
//! - `targets` and `senders` provide the samples, and `pager` receives the notifications.
//! - `failures` and `routine` are the actions. `installation` checks the notifications throughout,
//!   and `samples` what is stored afterwards.

mod failures;
mod files;
mod hosts;
mod installation;
mod pager;
mod routine;
mod rules;
mod samples;
mod senders;
mod targets;
mod timers;

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};

use super::wait::now_ms;
use hosts::{Hosts, STORAGE};
use installation::Installation;
use timers::Timers;

/// A failure of a whole tier with the recovery from it, or a series of routine operations.
#[derive(Clone, Copy)]
pub struct TierAction {
    /// The name that selects the action in `ISOBAR_PRODUCTION_ACTIONS`.
    pub name: &'static str,
    /// What the installation must be started with.
    pub needs: Option<Equipment>,
    /// In a short run, the actions of a lane share an installation. To save CPU, only those of
    /// lane 0 get more than one storage node and keep their second region, also in a soak.
    lane: usize,
    run: fn(&mut Installation) -> Result<()>,
}

/// A part of an installation that only some actions need.
#[derive(Clone, Copy, PartialEq)]
pub enum Equipment {
    /// A file system for each storage node, which requires root.
    Disks,
    /// A fake clock for one scraper, which requires libfaketime.
    Clock,
    /// The fault-injecting proxy between the nodes.
    Proxy,
}

impl TierAction {
    const fn new(
        name: &'static str,
        lane: usize,
        run: fn(&mut Installation) -> Result<()>,
    ) -> Self {
        Self {
            name,
            needs: None,
            lane,
            run,
        }
    }

    const fn with(mut self, equipment: Equipment) -> Self {
        self.needs = Some(equipment);
        self
    }
}

/// All actions, sorted by lane. `routine` is the first of its lane, because shipped alerts can fire
/// for minutes after a failure.
pub const TIER_ACTIONS: &[TierAction] = &[
    TierAction::new("routine", 0, routine::run_routine_operations),
    TierAction::new("disks-full", 0, failures::fill_all_disks).with(Equipment::Disks),
    TierAction::new("scrapers-die", 1, failures::kill_all_scrapers),
    TierAction::new("scrapers-cut-off", 1, failures::cut_off_scrapers).with(Equipment::Proxy),
    TierAction::new("storage-away", 1, failures::stop_all_storage),
    TierAction::new(
        "discovery-down",
        2,
        failures::restart_scraper_without_discovery,
    ),
    TierAction::new("wrong-clock", 2, failures::set_clock_back).with(Equipment::Clock),
];

/// The parameters of one run of the tier failures.
pub struct TierPlan {
    /// The random seed, which determines the nodes that fail.
    pub seed: u64,
    /// The actions to run, in the order of [`TIER_ACTIONS`].
    pub actions: Vec<TierAction>,
    /// The minimum duration of a soak, which has default settings and asserts time limits. `None`
    /// runs each action once, with short timers.
    pub soak: Option<Duration>,
    /// The path of a Prometheus binary that remote-writes, if one is available.
    pub prometheus: Option<String>,
}

/// Runs the actions and prints their progress. The error has the first violation in each lane, with
/// the path of its logs.
///
/// The actions mostly wait, so the lanes run at once. In a soak, where one action takes a quarter of
/// an hour, each has its own.
pub fn run_tier_failures(plan: &TierPlan) -> Result<()> {
    let errors: Vec<String> = std::thread::scope(|scope| {
        let lanes: Vec<_> = (plan.actions)
            .chunk_by(|a, b| plan.soak.is_none() && a.lane == b.lane)
            .map(|actions| scope.spawn(move || run_lane(plan, actions)))
            .collect();
        lanes
            .into_iter()
            .filter_map(|lane| {
                lane.join()
                    .unwrap_or_else(|_| Err(anyhow!("a lane panicked")))
                    .err()
            })
            .map(|error| format!("{error:#}"))
            .collect()
    });
    ensure!(errors.is_empty(), "{}", errors.join("\n\n"));
    Ok(())
}

fn run_lane(plan: &TierPlan, actions: &[TierAction]) -> Result<()> {
    let equipment: Vec<Equipment> = actions.iter().filter_map(|action| action.needs).collect();
    let timers = match plan.soak {
        Some(_) => Timers::DEFAULT,
        None => Timers::SHORT,
    };

    let storage: &[_] = if actions[0].lane == 0 {
        &STORAGE
    } else {
        &STORAGE[..1]
    };
    let hosts = Hosts::new(plan.seed, storage, timers, &equipment)?;
    let mut installation = Installation::new(plan, actions[0].name, timers, hosts)?;
    let Err(error) = run_actions(&mut installation, actions, plan.soak.unwrap_or_default()) else {
        return Ok(());
    };

    installation.print_progress(&format!("failed: {error:#}"));
    let name = installation.action;
    let logs = crate::scenario::save_failed_scenario_logs(name, plan.seed, &installation.logs())?;
    Err(error.context(format!(
        "{name} with seed {}; the logs are in {}",
        plan.seed,
        logs.display()
    )))
}

fn run_actions(
    installation: &mut Installation,
    actions: &[TierAction],
    duration: Duration,
) -> Result<()> {
    let end_ms = now_ms() + duration.as_millis() as i64;
    installation.start().context("following the guide")?;
    loop {
        let round_start_ms = now_ms();
        for action in actions {
            installation.action = action.name;
            (action.run)(installation)?;
            installation.print_progress("passed");
        }
        let round_ms = now_ms() - round_start_ms;
        if now_ms() + round_ms > end_ms {
            return installation.watch_until(end_ms);
        }
    }
}
