//! The faults: how each is injected, the evidence that it occurred, and the service that must
//! continue meanwhile.
//!
//! Each fault is over when its function returns: processes run again, links are healthy and disks
//! have space. The function returns an evidence count, such as killed processes or held bytes,
//! which is never 0 if the fault occurred.
//!
//! This file has the process faults. Submodules have the list of faults (`kinds`) and the faults of
//! links, disks, directories, clocks, memory and CPU, packet networks, clients, and the path from
//! rules to receivers (`alerting`). Some faults can persist while others are injected: see
//! [`BackgroundFault`].

mod alerting;
mod clocks;
mod deletions;
mod disks;
mod kinds;
mod limits;
mod links;
mod overload;
mod oversized;
mod packets;
mod quorum;
mod rollout;
pub mod stale_directory;

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use crate::oracle::Reader;
use crate::proxy::{LinkCondition, LinkEnd};
use crate::receivers::ReceiverBehavior;
use crate::scenario::{RECOVERY_TIMEOUT, Scenario};
use crate::trace::SyscallInjector;

use alerting::Step;
pub use kinds::{Fault, Requirement};

/// The time within which writes must resume after the loss of one node. It is far above the
/// guarantee (I12: 3 s, 5 s), which is measured separately, because these tests may run unoptimised
/// binaries on busy machines.
const RESUME_TIMEOUT: Duration = Duration::from_secs(20);
/// The number of write requests of each writer that must be acknowledged during a fault that writes
/// have to survive.
const REQUIRED_ROUNDS: u64 = 5;
/// The time within which a node without a quorum must reject a write: the guaranteed 2 s (invariant
/// I13), plus 0.5 s for busy machines.
const REJECTION_TIMEOUT: Duration = Duration::from_millis(2_500);

/// The documented time within which a node exits after SIGTERM, even without a quorum.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(30);

/// The strace injection that delays every fsync by 300 ms.
const SLOW_FSYNC: &str = "fdatasync:delay_enter=300000";

/// Injects `fault` and then ends it. Returns a count of its observed effects, such as killed
/// processes, which shows that the fault occurred.
pub(crate) fn inject_fault(s: &mut Scenario, fault: Fault) -> Result<u64> {
    s.cluster
        .wait_until_healthy(RECOVERY_TIMEOUT)
        .context("before the fault")?;
    let (leader, other) = pick_nodes_leading_most_and_fewest_shards(s)?;
    let all_nodes: Vec<usize> = (0..s.cluster.len()).collect();

    match fault {
        Fault::KillLeader => kill_and_restart_node(s, leader),
        Fault::KillFollower => kill_and_restart_node(s, other),
        Fault::KillTwo => kill_two_nodes(s, leader, other),
        Fault::KillAll => {
            run_workload_for_jittered_duration(s, 0, 300);
            s.cluster.kill_nodes_simultaneously(&all_nodes)?;
            s.cluster.restart_stopped_nodes()?;
            wait_for_load_progress(s)?;
            Ok(all_nodes.len() as u64)
        }
        Fault::PowerCutLeader => cut_power_and_restart(s, &[leader]),
        Fault::PowerCutAll => cut_power_and_restart(s, &all_nodes),
        Fault::PowerCutSlowDisks => {
            let traced = all_nodes.iter().map(|node| {
                SyscallInjector::attach_strace_to_process(
                    s.cluster.running_node(*node)?.pid(),
                    SLOW_FSYNC,
                )
            });
            let injectors = traced.collect::<Result<Vec<SyscallInjector>>>()?;
            for injector in &injectors {
                wait_for_injected_syscalls(s, injector, 2)?;
            }
            wait_for_load_progress(s)?;
            cut_power_and_restart(s, &all_nodes)
        }
        Fault::FreezeLeader => freeze_leader(s, leader),
        Fault::IsolateLeader => links::partition_node(s, leader, &s.cluster.peer_links(leader)),
        Fault::InboundPartition => {
            let mut links = s.cluster.peer_links(leader);
            links.retain(|(_, to)| *to == LinkEnd::Node(leader));
            links::partition_node(s, leader, &links)
        }
        Fault::OutboundPartition => {
            let mut links = s.cluster.peer_links(leader);
            links.retain(|(from, _)| *from == LinkEnd::Node(leader));
            links::partition_node(s, leader, &links)
        }
        Fault::Flapping => links::isolate_random_nodes(s),
        Fault::BrokenLink => links::break_peer_link_and_check_writes(s, leader, other),
        Fault::SlowNetwork => {
            let condition =
                LinkCondition::with_delay(Duration::from_millis(75), Duration::from_millis(50));
            let links: Vec<(LinkEnd, LinkEnd)> = all_nodes
                .iter()
                .flat_map(|node| s.cluster.peer_links(*node))
                .collect();
            links::degrade_network_links(s, &links, &condition, |counters| counters.delayed_bytes)
        }
        Fault::NarrowLinks => {
            let slow = LinkCondition::with_delay(Duration::from_millis(300), Duration::ZERO);
            let condition = LinkCondition {
                bytes_per_second: Some(125_000),
                ..slow
            };
            let links = s.cluster.peer_links(other);
            links::degrade_network_links(s, &links, &condition, |counters| {
                counters.rate_limited_bytes
            })
        }
        Fault::Resets => links::reset_peer_connections(s),
        Fault::TruncatedBodies => links::cut_client_connections(s),
        Fault::FullDiskLeader => disks::fill_disks_and_check_leader_handover(s, &[leader]),
        Fault::FullDiskQuorum => disks::fill_disks_and_check_leader_handover(s, &[leader, other]),
        Fault::FullDiskAll => disks::fill_all_disks(s, &all_nodes),
        Fault::FsyncFails => disks::inject_fsync_errors(s, leader, "fdatasync:error=EIO"),
        Fault::FsyncFailsOnce => {
            disks::inject_fsync_errors(s, leader, "fdatasync:error=EIO:when=1")
        }
        Fault::ReadsFail => disks::inject_disk_read_errors(s, leader),
        Fault::RenamesFail => disks::inject_file_rename_errors(s, other),
        Fault::ReadOnlyDisk => disks::make_disk_read_only(s, leader),
        Fault::StaleDirectory => stale_directory::roll_back_data_dir(s, leader, other),
        Fault::SlowFsync => {
            let injector = SyscallInjector::attach_strace_to_process(
                s.cluster.running_node(leader)?.pid(),
                SLOW_FSYNC,
            )?;
            wait_for_injected_syscalls(s, &injector, 3)?;
            wait_for_load_progress(s)?;
            Ok(injector.injected_fault_count()? as u64)
        }
        Fault::ClockAhead
        | Fault::ClockBehind
        | Fault::ClockFrozen
        | Fault::ClockSteps
        | Fault::ClockFast => clocks::skew_node_clocks_in_turn(s, fault, &[leader, other]),
        Fault::ClockAheadAtStart => clocks::restart_nodes_with_clocks_ahead(s, leader),
        Fault::WriteStorm => overload::run_write_storm(s),
        Fault::QueryStorm => overload::run_query_storm(s),
        Fault::SlowClients => overload::run_slow_clients(s),
        Fault::IdleClients => overload::run_idle_clients(s),
        Fault::Reconnects => overload::run_reconnect_storm(s),
        Fault::OversizedScrape => oversized::scrape_giant_target(s, other),
        Fault::OversizedWrites => oversized::send_giant_writes(s),
        Fault::MassDelete => deletions::delete_many_series(s),
        Fault::StarvedLeader => starve_node_of_cpu(s, leader),
        Fault::CpuQuota => limits::throttle_cpu(s, leader),
        Fault::OutOfMemory => limits::force_oom_kills(s, leader),
        Fault::PacketLoss => packets::inject_packet_loss(s),
        Fault::PacketPartition => packets::partition_node(s, leader),
        Fault::Terminate => {
            run_workload_for_jittered_duration(s, 0, 300);
            s.cluster.stop_node(leader)?;
            wait_for_load_progress(s)?;
            s.cluster.restart_stopped_nodes()?;
            Ok(1)
        }
        Fault::TerminateStuck => sigterm_leader_while_peers_are_frozen(s, leader),
        Fault::KillRulerAtEvaluation => alerting::kill_evaluating_node(s, Step::Evaluate),
        Fault::KillRulerAtStore => alerting::kill_evaluating_node(s, Step::Store),
        Fault::KillRulerAtNote => alerting::kill_evaluating_node(s, Step::RecordCompletion),
        Fault::FreezeRuler => alerting::freeze_evaluating_node(s),
        Fault::KillNotifierBefore => alerting::kill_notifying_node(s, false),
        Fault::KillNotifierAfter => alerting::kill_notifying_node(s, true),
        Fault::FreezeNotifier => alerting::freeze_notifying_node(s),
        Fault::WrongClockNotifier => alerting::skew_notifying_node_clock(s),
        Fault::SlowReceiver => alerting::inject_alert_receiver_fault(
            s,
            ReceiverBehavior::Delayed(Duration::from_secs(3)),
        ),
        Fault::FailingReceiver => {
            alerting::inject_alert_receiver_fault(s, ReceiverBehavior::Status(500))
        }
        Fault::BusyReceiver => alerting::inject_alert_receiver_fault(s, ReceiverBehavior::Busy(3)),
        Fault::CuttingReceiver => alerting::inject_alert_receiver_fault(s, ReceiverBehavior::Cut),
        Fault::BrokenTlsReceiver => alerting::break_receiver_tls(s),
        Fault::QuorumLossWithAlerts => quorum::lose_quorum_while_firing(s),
        Fault::RollingConfiguration => rollout::roll_out_and_revert_config(s),
    }
}

/// Returns the nodes that lead the most and the fewest shards. Retries, because leadership may be
/// in transfer.
fn pick_nodes_leading_most_and_fewest_shards(s: &Scenario) -> Result<(usize, usize)> {
    let timeout = s.cluster.timeout_for_latency_limit(RECOVERY_TIMEOUT);
    let deadline = s.clock.monotonic_time() + timeout;
    loop {
        match s.cluster.nodes_leading_most_and_fewest_shards() {
            Ok(both) => return Ok(both),
            Err(error) if s.clock.monotonic_time() > deadline => return Err(error),
            Err(_) => s.load.run_for(Duration::from_millis(100)),
        }
    }
}

/// Lets the load run for `min_ms` plus a seeded random time below `jitter_ms`.
fn run_workload_for_jittered_duration(s: &mut Scenario, min_ms: u64, jitter_ms: usize) {
    let extra_ms = s.random.below(jitter_ms) as u64;
    s.load.run_for(Duration::from_millis(min_ms + extra_ms));
}

/// Waits until every writer has had more writes acknowledged and more reads have succeeded, which
/// must happen despite the current fault.
fn wait_for_load_progress(s: &Scenario) -> Result<()> {
    s.load.wait_for_progress(
        &s.load.progress_snapshot(),
        REQUIRED_ROUNDS,
        2,
        s.cluster.timeout_for_latency_limit(RESUME_TIMEOUT),
    )
}

fn kill_and_restart_node(s: &mut Scenario, node: usize) -> Result<u64> {
    run_workload_for_jittered_duration(s, 0, 300);
    s.cluster.kill_node(node)?;
    wait_for_load_progress(s)?;
    s.cluster.restart_stopped_nodes()?;
    Ok(1)
}

/// Checks that `node`, which has no quorum, rejects a write in time and with `Retry-After`.
fn assert_write_rejected_without_quorum(s: &mut Scenario, node: usize) -> Result<()> {
    let mut probe = s.new_probe_writer(None)?;
    let started = s.clock.monotonic_time();
    let reply = probe
        .send_next_write(&s.cluster.addresses[node])
        .context("a node without a quorum must respond")?;
    let elapsed = s.clock.monotonic_time() - started;

    ensure!(
        reply.status == 503
            && reply.headers.contains("retry-after:")
            && reply.body.contains("shard "),
        "I13: a write without a quorum must be rejected with 503 and Retry-After, naming the shard: {reply:?}"
    );
    ensure!(
        elapsed < s.cluster.timeout_for_latency_limit(REJECTION_TIMEOUT),
        "I13: the write was rejected after {elapsed:?}"
    );
    Ok(())
}

fn kill_two_nodes(s: &mut Scenario, first: usize, second: usize) -> Result<u64> {
    run_workload_for_jittered_duration(s, 0, 300);
    s.cluster.kill_nodes_simultaneously(&[first, second])?;
    let survivors = s.cluster.running_node_indexes();
    ensure!(
        survivors.len() == 1,
        "one of three nodes is left, not {survivors:?}"
    );

    // Let responses that were in flight arrive.
    run_workload_for_jittered_duration(s, 1_000, 1);
    let mark = s.load.progress_snapshot();
    assert_write_rejected_without_quorum(s, survivors[0])?;
    ensure!(
        s.load.writes_acked_since(&mark) == 0,
        "rounds were acknowledged without a quorum"
    );

    s.cluster.restart_stopped_nodes()?;
    wait_for_load_progress(s)?;
    Ok(2)
}

fn cut_power_and_restart(s: &mut Scenario, nodes: &[usize]) -> Result<u64> {
    run_workload_for_jittered_duration(s, 0, 300);
    s.cluster.cut_power(nodes)?;
    if nodes.len() < s.cluster.len() {
        wait_for_load_progress(s)?;
    }
    s.cluster.restart_stopped_nodes()?;
    wait_for_load_progress(s)?;
    Ok(nodes.len() as u64)
}

/// Freezes a leader until other nodes take over, queues reads at it, and resumes it. These reads
/// and later ones must see everything that was acknowledged before they were sent.
fn freeze_leader(s: &mut Scenario, node: usize) -> Result<u64> {
    let writer_specs = s.load.sample_parameters_of_writers();
    let address = s.cluster.addresses[node].clone();

    run_workload_for_jittered_duration(s, 0, 300);
    s.cluster.running_node(node)?.send_signal("STOP")?;
    let failover_result = wait_for_load_progress(s);

    let reader_threads: Vec<_> = writer_specs
        .iter()
        .enumerate()
        .map(|(number, spec)| {
            let mut reader =
                Reader::new(100 + number, s.clock.clone()).with_timeout(RECOVERY_TIMEOUT);
            let spec = *spec;
            let address = address.clone();
            std::thread::spawn(move || {
                // Ignore read errors, which are allowed while the node is frozen. The successful
                // reads are counted below.
                for _ in 0..5 {
                    let _ = reader.read_samples(spec, node, &address);
                }
                reader
            })
        })
        .collect();

    // Let the queries reach the frozen node. They need not see the writes that are acknowledged
    // meanwhile.
    let progress_result = failover_result.and_then(|()| wait_for_load_progress(s));
    s.cluster.running_node(node)?.send_signal("CONT")?;

    let mut successful_reads = 0;
    for thread in reader_threads {
        let reader = thread
            .join()
            .map_err(|_| anyhow::anyhow!("a reader panicked"))?;
        successful_reads += reader.reads.len() as u64;
        s.reads.extend(reader.reads);
    }

    progress_result?;
    ensure!(successful_reads > 0, "the resumed node served no read");
    Ok(successful_reads)
}

/// Limits a node to a fifth of the CPU time by freezing it repeatedly, for at least six seconds and
/// until writes have progressed.
fn starve_node_of_cpu(s: &mut Scenario, node: usize) -> Result<u64> {
    let mark = s.load.progress_snapshot();
    let timeout = s.cluster.timeout_for_latency_limit(RESUME_TIMEOUT);
    let deadline = s.clock.monotonic_time() + timeout;
    let mut freezes = 0;

    loop {
        s.cluster.running_node(node)?.send_signal("STOP")?;
        run_workload_for_jittered_duration(s, 80, 1);
        s.cluster.running_node(node)?.send_signal("CONT")?;
        freezes += 1;
        run_workload_for_jittered_duration(s, 20, 1);

        let progress = s
            .load
            .wait_for_progress(&mark, REQUIRED_ROUNDS, 2, Duration::ZERO);
        if freezes >= 60 && progress.is_ok() {
            return Ok(freezes);
        }
        ensure!(s.clock.monotonic_time() < deadline, "{progress:?}");
    }
}

/// Sends SIGTERM to a leader while all other nodes are frozen, so that its writes, leadership
/// transfers and maintenance cannot complete.
fn sigterm_leader_while_peers_are_frozen(s: &mut Scenario, node: usize) -> Result<u64> {
    let others: Vec<usize> = s
        .cluster
        .running_node_indexes()
        .into_iter()
        .filter(|other| *other != node)
        .collect();
    others
        .iter()
        .try_for_each(|other| s.cluster.running_node(*other)?.send_signal("STOP"))?;
    run_workload_for_jittered_duration(s, 500, 500);

    let started = s.clock.monotonic_time();
    let stopped = s.cluster.stop_node(node);
    let elapsed = s.clock.monotonic_time() - started;
    others
        .iter()
        .try_for_each(|other| s.cluster.running_node(*other)?.send_signal("CONT"))?;
    stopped?;
    ensure!(
        elapsed < s.cluster.timeout_for_latency_limit(SHUTDOWN_TIMEOUT),
        "I11: a node with frozen peers exited {elapsed:?} after SIGTERM"
    );

    s.cluster.restart_stopped_nodes()?;
    wait_for_load_progress(s)?;
    Ok(1)
}

/// Returns the value of one of a node's own metrics, which must have no labels.
fn fetch_node_metric_value(s: &Scenario, node: usize, metric: &str) -> Result<u64> {
    let (_, text) = s.cluster.running_node(node)?.http_get("/metrics")?;
    let value = text
        .lines()
        .find_map(|line| line.strip_prefix(metric)?.strip_prefix(' '));
    Ok(value
        .with_context(|| format!("{metric} is missing"))?
        .trim()
        .parse::<f64>()? as u64)
}

/// Lets the load run until `condition` is true. Fails with `description` on timeout.
fn run_workload_until_condition(
    s: &Scenario,
    description: &str,
    mut condition: impl FnMut(&Scenario) -> Result<bool>,
) -> Result<()> {
    let timeout = s.cluster.timeout_for_latency_limit(RECOVERY_TIMEOUT);
    let deadline = s.clock.monotonic_time() + timeout;
    while !condition(s)? {
        ensure!(
            s.clock.monotonic_time() < deadline,
            "not within {timeout:?}: {description}"
        );
        s.load.run_for(Duration::from_millis(50));
    }
    Ok(())
}

/// Waits until strace has affected `count` system calls. Attaching takes a moment, during which
/// writes continue.
fn wait_for_injected_syscalls(
    s: &Scenario,
    injector: &SyscallInjector,
    count: usize,
) -> Result<()> {
    run_workload_until_condition(s, "strace affects system calls", |_| {
        Ok(injector.injected_fault_count()? >= count)
    })
}

/// A fault that stays active while other faults are injected.
pub(crate) struct BackgroundFault {
    fault: Fault,
    syscall_injectors: Vec<SyscallInjector>,
    delayed_bytes_at_start: u64,
}

impl BackgroundFault {
    /// Starts a background fault: `SlowNetwork` (on all links between nodes), `SlowFsync` (30 ms
    /// longer, on all nodes) or `ClockSteps` (all clocks are wrong, in different ways).
    ///
    /// # Errors
    /// `fault` is none of these, or cannot be injected.
    pub(crate) fn start_background_fault(s: &Scenario, fault: Fault) -> Result<Self> {
        let mut background = Self {
            fault,
            syscall_injectors: Vec::new(),
            delayed_bytes_at_start: 0,
        };
        match fault {
            Fault::SlowNetwork => {
                background.delayed_bytes_at_start =
                    s.cluster.proxy.total_traffic_counters().delayed_bytes;
                let slow =
                    LinkCondition::with_delay(Duration::from_millis(40), Duration::from_millis(30));
                s.cluster.proxy.set_baseline_link_faults(&slow);
            }
            Fault::SlowFsync => {
                for node in 0..s.cluster.len() {
                    let pid = s.cluster.running_node(node)?.pid();
                    background
                        .syscall_injectors
                        .push(SyscallInjector::attach_strace_to_process(
                            pid,
                            "fdatasync:delay_enter=30000",
                        )?);
                }
                background
                    .syscall_injectors
                    .iter()
                    .try_for_each(|traced| wait_for_injected_syscalls(s, traced, 1))?;
            }
            Fault::ClockSteps => clocks::skew_all_clocks(s)?,
            other => anyhow::bail!("{other:?} cannot be a background fault"),
        }
        Ok(background)
    }

    /// Ends the background fault. Returns its kind and a count of its observed effects.
    pub(crate) fn end_background_fault(self, s: &Scenario) -> Result<(Fault, u64)> {
        let evidence = match self.fault {
            Fault::SlowNetwork => {
                s.cluster
                    .proxy
                    .set_baseline_link_faults(&LinkCondition::default());
                s.cluster.proxy.total_traffic_counters().delayed_bytes - self.delayed_bytes_at_start
            }
            Fault::ClockSteps => clocks::correct_all_clocks(s)?,
            _ => self
                .syscall_injectors
                .iter()
                .map(|traced| Ok(traced.injected_fault_count()? as u64))
                .sum::<Result<u64>>()?,
        };
        ensure!(evidence > 0, "{:?} had no observable effect", self.fault);
        Ok((self.fault, evidence))
    }
}
