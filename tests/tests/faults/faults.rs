//! Runs clusters of real processes under load through the faults of docs/internals/faults.md. Every
//! scenario checks invariants I1 to I6 on its clients' writes and reads, I14 by restarting all
//! nodes at its end, and the further invariants that its faults name. In test names, `fN` is a
//! fault of that document and `iN` an invariant.
//!
//! By default each scenario has one short run. `make soak` does long runs, controlled by
//! `ISOBAR_SOAK_MINUTES` and `ISOBAR_SEED`.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, ensure};
use model::seam::{Clock as _, SystemClock};
use testkit::Random;
use tests::cluster::{Cluster, Options};
use tests::faults::{Fault, Requirement};
use tests::scenario;

/// Runs one scenario and prints its report. `ISOBAR_SEED=N` selects a different seed.
#[allow(clippy::print_stdout, reason = "the report is the purpose of a run")]
fn run_fault_scenario_and_print_report(
    name: &str,
    mut options: Options,
    faults: &[Fault],
) -> Result<()> {
    options.seed += testkit::seed_offset() * 1_000;
    let seed = options.seed;
    let report = scenario::run_fault_scenario(name, options, faults)?;
    println!("{name} (seed {seed}): {report}");
    Ok(())
}

/// Runs a scenario whose faults need not hit a request in flight. At full speed, its clients would
/// take more than a core, and leave the nodes of other tests too little to keep their leaders.
fn run_under_light_load(name: &str, mut options: Options, faults: &[Fault]) -> Result<()> {
    options.load_slowdown = 6;
    run_fault_scenario_and_print_report(name, options, faults)
}

#[test]
fn f1_killed_leader_follower_two_or_all_nodes_keep_i1_to_i6_i12_i13_i14() -> Result<()> {
    let faults = [
        Fault::KillLeader,
        Fault::KillFollower,
        Fault::KillTwo,
        Fault::KillAll,
    ];
    run_fault_scenario_and_print_report("f1-kills", Options::new(11), &faults)
}

#[test]
fn f3_f17_f18_frozen_starved_and_terminated_leaders_keep_i1_to_i6_i11_i12() -> Result<()> {
    let faults = [Fault::FreezeLeader, Fault::StarvedLeader, Fault::Terminate];
    run_fault_scenario_and_print_report(
        "f3-f17-f18-freeze-starve-terminate",
        Options::new(31),
        &faults,
    )
}

#[test]
fn f4_leaders_in_full_one_way_and_flapping_partitions_keep_i1_to_i6_i12_i13() -> Result<()> {
    let faults = [
        Fault::IsolateLeader,
        Fault::InboundPartition,
        Fault::OutboundPartition,
        Fault::Flapping,
    ];
    run_fault_scenario_and_print_report("f4-partitions", Options::new(41), &faults)
}

#[test]
fn f4_one_broken_network_link_keeps_i1_to_i6_i12() -> Result<()> {
    run_under_light_load("f4-link", Options::new(42), &[Fault::BrokenLink])
}

#[test]
fn f16_huge_scrapes_writes_and_deletions_keep_i1_to_i6_i11_i25() -> Result<()> {
    run_under_light_load(
        "f16-giants",
        Options::new(161),
        &[
            Fault::OversizedScrape,
            Fault::OversizedWrites,
            Fault::MassDelete,
        ],
    )
}

#[test]
fn f12_restart_from_a_stale_data_directory_keeps_i1_to_i6_i13_i14() -> Result<()> {
    let disks = cluster_options_if_requirements_met(121, &[Requirement::Disks]);
    let mut faults = vec![Fault::StaleDirectory];
    if disks.is_some() {
        // Cut the power soon after the node with the stale data directory has recovered, to check
        // that the data it copied from its peers is durable, and not only in memory, before
        // anything depends on it.
        faults.push(Fault::PowerCutAll);
    }
    run_under_light_load(
        "f12-older-folder",
        disks.unwrap_or_else(|| Options::new(121)),
        &faults,
    )
}

#[test]
fn f10_clocks_ahead_at_startup_keep_i1_to_i6_i18() -> Result<()> {
    let Some(options) = cluster_options_if_requirements_met(102, &[Requirement::Clocks]) else {
        return Ok(());
    };
    run_under_light_load("f10-start", options, &[Fault::ClockAheadAtStart])
}

#[test]
fn f5_slow_throttled_and_reset_connections_keep_i1_to_i6_i11() -> Result<()> {
    let faults = [
        Fault::SlowNetwork,
        Fault::NarrowLinks,
        Fault::Resets,
        Fault::TruncatedBodies,
    ];
    run_under_light_load("f5-network", Options::new(51), &faults)
}

/// Returns cluster options that provide `requirements`, or `None` if this machine cannot meet them
/// all.
fn cluster_options_if_requirements_met(seed: u64, requirements: &[Requirement]) -> Option<Options> {
    requirements
        .iter()
        .all(|need| need.is_met_by_this_machine())
        .then(|| Options {
            disk_megabytes: requirements.contains(&Requirement::Disks).then_some(1_000),
            clocks: requirements.contains(&Requirement::Clocks),
            namespaces: requirements.contains(&Requirement::Namespaces),
            alerts: requirements.contains(&Requirement::Alerts),
            ..Options::new(seed)
        })
}

#[test]
fn f2_f6_power_cuts_and_full_disks_keep_i1_to_i6_i14_i15() -> Result<()> {
    let Some(options) = cluster_options_if_requirements_met(21, &[Requirement::Disks]) else {
        return Ok(());
    };
    let mut faults = vec![Fault::PowerCutLeader, Fault::PowerCutAll];
    if Requirement::Strace.is_met_by_this_machine() {
        faults.push(Fault::PowerCutSlowDisks);
    }
    faults.extend([
        Fault::FullDiskLeader,
        Fault::FullDiskQuorum,
        Fault::FullDiskAll,
    ]);
    run_fault_scenario_and_print_report("f2-f6-disks", options, &faults)
}

#[test]
fn f7_f9_failing_and_slow_disks_keep_i1_to_i6_i11_i16_i17() -> Result<()> {
    let Some(plain) = cluster_options_if_requirements_met(71, &[Requirement::Strace]) else {
        return Ok(());
    };
    let mut faults = vec![
        Fault::SlowFsync,
        Fault::FsyncFails,
        Fault::FsyncFailsOnce,
        Fault::ReadsFail,
        Fault::RenamesFail,
    ];
    let with_disks = cluster_options_if_requirements_met(71, &[Requirement::Disks]);
    if with_disks.is_some() {
        faults.push(Fault::ReadOnlyDisk);
    }
    run_under_light_load("f7-f9-failing", with_disks.unwrap_or(plain), &faults)
}

#[test]
fn f10_wrong_clocks_keep_i1_to_i6_i18() -> Result<()> {
    let Some(options) = cluster_options_if_requirements_met(101, &[Requirement::Clocks]) else {
        return Ok(());
    };
    let faults = [
        Fault::ClockAhead,
        Fault::ClockBehind,
        Fault::ClockFrozen,
        Fault::ClockSteps,
        Fault::ClockFast,
    ];
    run_under_light_load("f10-clocks", options, &faults)
}

#[test]
fn f15_client_overload_keeps_i1_to_i6_i11_i25() -> Result<()> {
    let faults = [
        Fault::WriteStorm,
        Fault::QueryStorm,
        Fault::SlowClients,
        Fault::IdleClients,
        Fault::Reconnects,
    ];
    run_under_light_load("f15-overload", Options::new(151), &faults)
}

#[test]
fn f17_memory_and_cpu_shortage_keep_i1_to_i6_i11_i25() -> Result<()> {
    let Some(options) = cluster_options_if_requirements_met(171, &[Requirement::Limits]) else {
        return Ok(());
    };
    run_under_light_load(
        "f17-limits",
        options,
        &[Fault::CpuQuota, Fault::OutOfMemory],
    )
}

#[test]
fn f4_f5_packet_loss_keeps_i1_to_i6_i11_i13() -> Result<()> {
    let Some(options) = cluster_options_if_requirements_met(45, &[Requirement::Namespaces]) else {
        return Ok(());
    };
    run_under_light_load(
        "f4-f5-packets",
        options,
        &[Fault::PacketLoss, Fault::PacketPartition],
    )
}

#[test]
fn f13_nodes_die_and_freeze_at_each_step_of_a_rule_evaluation_keeping_i22_i23() -> Result<()> {
    let Some(options) = cluster_options_if_requirements_met(131, &[Requirement::Alerts]) else {
        return Ok(());
    };
    let faults = [
        Fault::KillRulerAtEvaluation,
        Fault::KillRulerAtStore,
        Fault::KillRulerAtNote,
        Fault::FreezeRuler,
    ];
    run_under_light_load("f13-rules", options, &faults)
}

#[test]
fn f13_nodes_die_and_freeze_while_people_are_notified_i24() -> Result<()> {
    let Some(options) = cluster_options_if_requirements_met(132, &[Requirement::Alerts]) else {
        return Ok(());
    };
    run_under_light_load(
        "f13-notifier",
        options,
        &[
            Fault::KillNotifierBefore,
            Fault::KillNotifierAfter,
            Fault::FreezeNotifier,
        ],
    )
}

#[test]
fn f13_slow_busy_and_broken_alert_receivers_keep_i24() -> Result<()> {
    let Some(options) = cluster_options_if_requirements_met(133, &[Requirement::Alerts]) else {
        return Ok(());
    };
    let faults = [
        Fault::SlowReceiver,
        Fault::FailingReceiver,
        Fault::BusyReceiver,
        Fault::CuttingReceiver,
        Fault::BrokenTlsReceiver,
    ];
    run_under_light_load("f13-receivers", options, &faults)
}

#[test]
fn f4_f10_partitions_and_wrong_clocks_while_alerts_fire_keep_i22_to_i24() -> Result<()> {
    let Some(options) =
        cluster_options_if_requirements_met(134, &[Requirement::Alerts, Requirement::Clocks])
    else {
        return Ok(());
    };
    run_under_light_load(
        "f4-f10-alerts",
        options,
        &[Fault::IsolateLeader, Fault::WrongClockNotifier],
    )
}

#[test]
fn f13_quorum_loss_while_alerts_fire_keeps_i23_i24() -> Result<()> {
    let flags = vec![
        "--rules.alert.resend-delay=1s".to_owned(),
        // The incidents are shorter than the wait for senders, and would rightly page nobody.
        "--rules.catch-up-timeout=0s".to_owned(),
    ];
    run_under_light_load(
        "f13-quorum",
        Options {
            alerts: true,
            flags,
            ..Options::new(135)
        },
        &[Fault::QuorumLossWithAlerts],
    )
}

#[test]
fn f18_config_rollout_and_rollback_keep_i22_to_i24() -> Result<()> {
    run_under_light_load(
        "f18-rollout",
        Options {
            alerts: true,
            ..Options::new(182)
        },
        &[Fault::RollingConfiguration],
    )
}

/// Runs the faults that have latency bounds, and checks those bounds. Other scenarios run most of
/// these faults too, but share the cores and assert no duration.
#[test]
fn timed_rejections_shutdown_handovers_and_deletions_meet_latency_bounds_i11_i13_i15() -> Result<()>
{
    let disks = cluster_options_if_requirements_met(201, &[Requirement::Disks]);
    let mut faults = vec![
        Fault::KillLeader,
        Fault::FreezeLeader,
        Fault::BrokenLink,
        Fault::InboundPartition,
        Fault::OutboundPartition,
        Fault::KillTwo,
        Fault::IsolateLeader,
        Fault::TerminateStuck,
    ];
    if disks.is_some() {
        faults.push(Fault::FullDiskLeader);
    }
    faults.extend([Fault::MassDelete, Fault::WriteStorm]);
    run_fault_scenario_and_print_report(
        "timed",
        Options {
            timed: true,
            ..disks.unwrap_or_else(|| Options::new(201))
        },
        &faults,
    )
}

/// Returns the faults that can stay active during other faults and that this machine supports.
fn supported_background_faults() -> Vec<Fault> {
    let possible = [Fault::SlowNetwork, Fault::SlowFsync, Fault::ClockSteps];
    possible
        .into_iter()
        .filter(|fault| {
            fault
                .injection_requirements()
                .iter()
                .all(|need| need.is_met_by_this_machine())
        })
        .collect()
}

#[test]
fn several_faults_at_once_keep_i1_to_i6() -> Result<()> {
    let background = supported_background_faults();
    let mut options = Options {
        clocks: background.contains(&Fault::ClockSteps),
        ..Options::new(191)
    };
    options.seed += testkit::seed_offset() * 1_000;
    let seed = options.seed;
    let faults = [Fault::KillLeader, Fault::IsolateLeader, Fault::FreezeLeader];
    let report = scenario::run_scenario_with_background_faults(
        "overlapping",
        options,
        &background,
        &faults,
    )?;
    println!("overlapping (seed {seed}): {report}");
    Ok(())
}

/// Returns the environment variable `name` as a number.
#[allow(
    clippy::disallowed_methods,
    reason = "environment variables request long runs"
)]
fn env_var_as_number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

/// Runs episodes of three random faults, with a new cluster every four episodes. Every fourth
/// cluster has five nodes, every fifth uses network namespaces, and every third has background
/// faults as well.
#[test]
fn soak() -> Result<()> {
    let Some(minutes) = env_var_as_number("ISOBAR_SOAK_MINUTES") else {
        testkit::has_test_prerequisites(
            "soak",
            Some("ISOBAR_SOAK_MINUTES is not set; `make soak` runs it".to_owned()),
        );
        return Ok(());
    };

    let seed = 1 + testkit::seed_offset();
    let met_requirements: Vec<Requirement> = Requirement::ALL
        .into_iter()
        .filter(|need| need.is_met_by_this_machine())
        .collect();
    let supported_faults: Vec<Fault> = Fault::ALL
        .into_iter()
        .filter(|fault| {
            fault
                .injection_requirements()
                .iter()
                .all(|need| met_requirements.contains(need))
        })
        .collect();
    let background = supported_background_faults();

    let clock = SystemClock::new();
    let mut random = Random::xorshift_star(seed);
    let mut fault_effects: BTreeMap<Fault, u64> = BTreeMap::new();
    let mut acked = 0;
    let mut samples = 0;
    let mut reads = 0;
    let mut leader_changes = 0;
    let mut episodes = 0;
    let mut remaining: Vec<Fault> = Vec::new();

    for number in 0_u64.. {
        if clock.monotonic_time() >= Duration::from_secs(minutes * 60) {
            break;
        }

        let namespaces = number % 5 == 4 && met_requirements.contains(&Requirement::Namespaces);
        let nodes = if number % 4 == 3 { 5 } else { 3 };
        let options = Options {
            nodes,
            disk_megabytes: met_requirements
                .contains(&Requirement::Disks)
                .then_some(1_000),
            clocks: met_requirements.contains(&Requirement::Clocks) && !namespaces,
            namespaces,
            // The mock receivers are unreachable from the nodes' network namespaces.
            alerts: !namespaces,
            timed: true,
            ..Options::new(seed ^ number << 32)
        };

        // `KillTwo` applies only to three nodes, because a cluster of five tolerates the loss of
        // two.
        let is_applicable = |fault: &Fault| {
            (nodes == 3 || *fault != Fault::KillTwo)
                && if namespaces {
                    !fault.needs_fault_injection_proxy()
                        && !fault
                            .injection_requirements()
                            .iter()
                            .any(|need| [Requirement::Clocks, Requirement::Alerts].contains(need))
                } else {
                    !fault
                        .injection_requirements()
                        .contains(&Requirement::Namespaces)
                }
        };

        let mut cluster = Cluster::start(options)?;
        for episode in 0..4 {
            let mut faults = Vec::new();
            while faults.len() < 3 {
                // Use every fault that applies to this cluster once before repeating any.
                if !remaining.iter().any(is_applicable) {
                    remaining.extend(&supported_faults);
                }
                let applicable: Vec<usize> = (0..remaining.len())
                    .filter(|i| is_applicable(&remaining[*i]))
                    .collect();
                faults.push(remaining.swap_remove(applicable[random.below(applicable.len())]));
            }

            let active_background: Vec<Fault> = if number % 3 == 1 && !namespaces {
                // Skip the continuous background faults that one of this round's `faults` would
                // interfere with.
                let is_undisturbed =
                    |fault: &&Fault| !faults.iter().any(|other| other.conflicts_with(**fault));
                background.iter().filter(is_undisturbed).copied().collect()
            } else {
                Vec::new()
            };

            let name = format!("soak-{number}-{episode}");
            let seed = seed ^ number << 32 ^ episode;
            let (report, reused) = scenario::run_scenario_on_cluster_with_background_faults(
                &name,
                seed,
                cluster,
                1 + episode * 50,
                &active_background,
                &faults,
            )?;
            cluster = reused;
            println!(
                "{:.0?} {name} ({nodes} nodes, background faults {active_background:?}): {report}",
                clock.monotonic_time()
            );

            for (fault, count) in &report.fault_effects {
                *fault_effects.entry(*fault).or_default() += count;
            }
            acked += report.acked_rounds;
            samples += report.samples;
            reads += report.reads;
            leader_changes += report.leader_changes;
            episodes += 1;
            if clock.monotonic_time() >= Duration::from_secs(minutes * 60) {
                break;
            }
        }
    }

    println!(
        "soak with seed {seed}: {episodes} episodes in {:.0?}; {acked} rounds ({samples} samples) acknowledged, {reads} \
         reads checked, leaders replaced {leader_changes} times; 0 samples lost, duplicated or stale",
        clock.monotonic_time()
    );
    for fault in &supported_faults {
        println!(
            "  {fault:?}: seen {}",
            fault_effects.get(fault).copied().unwrap_or(0)
        );
    }

    let missed: Vec<&Fault> = supported_faults
        .iter()
        .filter(|fault| !fault_effects.contains_key(fault))
        .collect();
    ensure!(
        episodes * 3 < 2 * supported_faults.len() || missed.is_empty(),
        "not covered: {missed:?}"
    );
    Ok(())
}
