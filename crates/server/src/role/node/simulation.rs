//! A deterministic simulation of the way from a sample to a page, at default settings.
//!
//! One to six nodes are wired as in production, over a network and disks in memory. Scrapers,
//! senders and receivers are models. docs/internals/faults.md describes what is checked.
//!
//! | module | job |
//! |---|---|
//! | `scenario` | generates the installation and its faults from a seed |
//! | `scripts` | the scenarios that are written by hand |
//! | `services` | generates the pods and incidents that are monitored |
//! | `rules` | the rules and configuration files |
//! | `process`, `cluster` | run the nodes in virtual time |
//! | `senders`, `pager` | write samples, and receive notifications |
//! | `world` | runs a scenario, and records what was disrupted |
//! | `reference` | evaluates the rules over the samples that were finally stored |
//! | `allowance` | the deviations that the reference accepts |
//! | `checks` | compares the two |
//! | `harness`, `web` | let a test use the same nodes through their HTTP API |
//! | `cases` | those tests |

mod allowance;
mod cases;
mod checks;
mod cluster;
mod harness;
mod pager;
mod process;
mod reference;
mod rules;
mod scenario;
mod scripts;
mod senders;
mod services;
mod web;
mod world;

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::Path;

use parking_lot::Mutex;
use testkit::simulation::{EventCounts, Run, Scripts, Simulation, format_elapsed};

use self::allowance::Allowance;
use self::scenario::{Fault, Scenario};
use self::scripts::SCRIPTS;
use self::world::World;

testkit::replace_getrandom!();

const SECOND: i64 = 1000;
const MINUTE: i64 = 60 * SECOND;
const HOUR: i64 = 60 * MINUTE;
/// The time at which a run starts, an hour after midnight. All times are in ms since the Unix epoch.
const START: i64 = 20_800 * 24 * HOUR + HOUR;

const SIMULATION: Simulation = Simulation {
    package: "isobar",
    test: "role::node::simulation::no_page_is_lost_or_false",
    seeds: 8,
    simulate: |seed, dir| simulate(&Scenario::generate(seed), dir),
};

/// The events of the run in this process, with their times.
static TIMELINE: Mutex<Vec<(i64, String)>> = Mutex::new(Vec::new());

fn note(time: i64, event: String) {
    TIMELINE.lock().push((time, event));
}

fn format_time(time: i64) -> String {
    format_elapsed(time - START)
}

fn simulate_script(name: &str, dir: &Path) -> Run {
    let script = SCRIPTS.iter().find(|it| it.name == name);
    simulate(&script.expect("a script has that name").scenario(), dir)
}

fn simulate(scenario: &Scenario, dir: &Path) -> Run {
    run_in(dir, || {
        note(START, scenario.to_string());
        checks::check_history(scenario, &World::new(scenario).run()?)
    })
}

fn run_in(dir: &Path, run: impl FnOnce() -> Result<EventCounts, String>) -> Run {
    // The evaluation times of a group derive from the path of its file, which must not vary.
    std::fs::create_dir_all(dir).unwrap();
    std::env::set_current_dir(dir).unwrap();
    query::compute_on_runtime_of_caller();
    let result = run();

    let mut timeline = std::mem::take(&mut *TIMELINE.lock());
    timeline.sort_by_key(|(time, _)| *time);
    let lines = timeline.iter();
    let trace = Vec::from_iter(lines.map(|(time, text)| format!("{} {text}", format_time(*time))));
    let mut hasher = DefaultHasher::new();
    trace.hash(&mut hasher);
    Run {
        hash: hasher.finish(),
        trace,
        result,
    }
}

#[test]
fn no_page_is_lost_or_false() {
    let scripts = Scripts {
        names: SCRIPTS.iter().map(|it| it.name).collect(),
        simulate: simulate_script,
    };
    let Some(events) = SIMULATION.run_scripts_and_seeds(&scripts) else {
        return;
    };
    let mut missing = Vec::from(Fault::ALL.map(|fault| format!("{fault:?}")));
    missing.extend(checks::EVENTS.map(str::to_owned));
    missing.extend(Allowance::ALL.map(Allowance::event));
    missing.retain(|event| events.get(event).is_none_or(|count| *count == 0));
    assert!(missing.is_empty(), "no script had: {missing:?}");
}
