//! A deterministic simulation of the protocol between regions. The regions `eu` and `us` evaluate
//! the same global rules over `eu`, `us` and `za`, while links fail in one direction or become
//! slow, and regions stop and recover before their senders have delivered their backlog.
//!
//! Real: the ruler, the PromQL engine, the merge of recorded series, and the alerting state with
//! its records. Simulated: time, the network, storage, the fan-out of queries, and the loop that
//! polls the other region.

mod invariants;
mod region;
mod world;

use std::sync::Arc;
use std::time::Duration;

use self::region::Process;
use self::world::{END, EVALUATORS, SECOND, World};

/// Runs the simulation for one seed, and returns its final state, including all notifications that
/// were sent.
fn run_global_rules_simulation(seed: u64) -> Arc<World> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .unwrap();
    runtime.block_on(async {
        let world = Arc::new(World::new(seed));
        let mut processes: [Option<Process>; 2] = [None, None];
        while world.elapsed_ms() < END {
            for (region, process) in EVALUATORS.into_iter().zip(&mut processes) {
                match (
                    world.is_region_up(region, world.elapsed_ms()),
                    process.is_some(),
                ) {
                    (true, false) => *process = Some(Process::start(&world, region).await),
                    (false, true) => *process = None,
                    _ => {}
                }
            }
            tokio::time::sleep(Duration::from_millis(SECOND.unsigned_abs())).await;
        }
        world
    })
}

#[test]
fn no_notification_is_lost_and_no_alert_is_falsely_resolved() {
    let count = testkit::simulation::read_env_var("ISOBAR_SIM_SEEDS");
    let count = count.map_or(16, |text| text.parse().unwrap());

    let mut tally = invariants::ScenarioCounts::default();
    for seed in testkit::vary_seeds(0..count) {
        let world = run_global_rules_simulation(seed);
        if let Err(error) =
            invariants::check_global_alert_notification_invariants(&world, &mut tally)
        {
            panic!("seed {seed}: {error}\n{}", world.format_simulation_report());
        }
    }
    assert!(
        count < 16 || tally.has_exercised_each_scenario_enough(),
        "{tally:?}"
    );
}

#[test]
fn global_rules_simulation_is_deterministic_for_a_seed() {
    assert_eq!(
        run_global_rules_simulation(3).format_simulation_report(),
        run_global_rules_simulation(3).format_simulation_report()
    );
}
