//! Runs sequences of what operators do on real nodes with mock buckets, beside a map of samples.
//!
//! `samples` is that model, and `cluster` has the nodes. The steps are in `routine`, `erasure`,
//! `restores` and `losses`, and `checks` has what must hold afterwards. Every wait is bounded, so an operation that
//! never ends fails too.

mod checks;
mod cluster;
mod erasure;
mod losses;
mod restores;
mod routine;
mod samples;
mod world;

use anyhow::{Context as _, Result, ensure};
use testkit::Random;
use testkit::simulation::read_env_var;

use self::world::World;

/// A step first establishes what it needs.
type Step = fn(&mut World) -> Result<()>;

const STEPS: [(&str, Step); 20] = [
    ("late", World::send_late_samples),
    ("delete", World::erase),
    ("shorten-retention", World::shorten_retention),
    ("split", World::split),
    ("grow", World::grow),
    ("replicate", World::replicate),
    ("drain", World::drain),
    ("cold", |world| world.set_cold_storage(true)),
    ("warm", |world| world.set_cold_storage(false)),
    ("back-up", World::back_up),
    ("restore", World::restore_to_disk_or_bucket),
    ("restore-in-parts", |world| world.restore(2, &[])),
    ("restore-in-background", World::restore_in_background),
    ("restore-snapshot", World::restore_snapshot),
    ("lose-node", World::lose_node),
    ("lose-quorum", World::lose_quorum),
    ("lose-all-disks", World::recover_from_bucket),
    ("lose-cold-object", World::lose_cold_object),
    ("lose-backup-object", World::lose_backup_object),
    ("lose-backup", World::lose_backup),
];

const STEPS_PER_SEED: usize = 7;

/// Runs the steps with these names. `seed` decides their details.
#[allow(clippy::print_stdout, reason = "shows the progress of a long run")]
fn run_steps(seed: u64, names: &str) -> Result<World> {
    let mut world = World::start(seed)?;
    for name in names.split(',') {
        println!("seed {seed}: {name}");
        let found = STEPS.iter().find(|(known, _)| *known == name);
        let (_, step) = found.with_context(|| format!("no step is called {name}"))?;
        let done = (world.write_history_if_there_is_none())
            .and_then(|()| world.write_current_samples())
            .and_then(|()| step(&mut world));
        (done.and_then(|()| world.check())).with_context(|| format!("after {name}"))?;
    }
    let ended = world.end_faults().and_then(|()| world.check());
    ended.context("after the faults have ended")?;
    Ok(world)
}

/// Each seed uses only some kinds of step, so that the same few meet more often.
fn choose_steps(seed: u64) -> String {
    let mut random = Random::new(seed);
    let mut names = STEPS.map(|(name, _)| name).to_vec();
    while names.len() > STEPS_PER_SEED {
        names.remove(random.below(names.len()));
    }
    Vec::from_iter((0..STEPS_PER_SEED).map(|_| random.pick(&names))).join(",")
}

#[test]
fn random_operations_keep_what_is_kept_and_erase_what_is_deleted() -> Result<()> {
    let missing = read_env_var("ISOBAR_SEED")
        .is_none()
        .then(|| "ISOBAR_SEED is not set".to_owned());
    if !testkit::has_test_prerequisites("soak", missing) {
        return Ok(());
    }
    let seed = testkit::seed_offset();
    let names = read_env_var("ISOBAR_OPERATIONS").unwrap_or_else(|| choose_steps(seed));
    let world = run_steps(seed, &names);
    world
        .map(drop)
        .with_context(|| format!("ISOBAR_SEED={seed} ISOBAR_OPERATIONS={names}"))
}

#[test]
fn the_first_random_sequences_pass() -> Result<()> {
    testkit::vary_seeds(1..4).try_for_each(|seed| {
        let names = choose_steps(seed);
        let world = run_steps(seed, &names).with_context(|| format!("seed {seed}: {names}"));
        world.map(drop)
    })
}

#[test]
fn a_day_that_the_backup_loses_comes_from_the_replica_that_has_it() -> Result<()> {
    let world = run_steps(1, "restore-in-background,replicate,late,lose-backup-object")?;
    ensure!(world.cluster.nodes.len() == 3 && world.model.lost.is_empty());
    Ok(())
}

#[test]
fn all_replicas_give_up_the_days_of_a_lost_backup() -> Result<()> {
    let world = run_steps(
        1,
        "restore-in-background,replicate,split,lose-backup,back-up",
    )?;
    ensure!(!world.model.lost.is_empty());
    Ok(())
}

#[test]
fn a_deletion_reaches_the_backups_and_cold_objects_that_a_split_has_shared() -> Result<()> {
    run_steps(1, "back-up,split,split,delete,back-up")?;
    run_steps(1, "cold,back-up,split,split,delete,back-up").map(drop)
}

#[test]
fn a_shard_without_replicas_gets_its_cold_days_back() -> Result<()> {
    let world = run_steps(1, "cold,split,lose-node,late,replicate")?;
    ensure!(!world.model.lost.is_empty() && world.only_copies.is_empty());
    Ok(())
}

#[test]
fn a_restore_ends_although_a_node_was_drained() -> Result<()> {
    run_steps(1, "restore-in-background,drain,back-up").map(drop)
}
