//! The fault schedule of a simulation run: the kind, time and duration of each fault, as determined
//! by the random seed.

use super::entropy::Rng;
use super::node::{ClockDrift, ShutdownKind};
use super::world::World;

/// The kinds of faults that a simulation run can inject. docs/internals/faults.md describes them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FaultKind {
    /// A fault that kills one node.
    Kill,
    /// A fault that kills all nodes at once.
    KillAll,
    /// A fault in which one node loses power.
    PowerCut,
    /// A fault in which all nodes lose power at once.
    PowerCutAll,
    /// A fault in which a node loses power as soon as its Raft vote reaches a candidate, and the
    /// candidate is isolated.
    PowerCutVoter,
    /// A fault that freezes one node.
    Freeze,
    /// A fault that cuts one node off from the network in both directions.
    Isolate,
    /// A fault that drops all traffic to one node.
    DropInbound,
    /// A fault that drops all traffic from one node.
    DropOutbound,
    /// A fault in which two nodes cannot reach each other, but all others reach both.
    PartitionPair,
    /// A fault that delays all network traffic.
    SlowNet,
    /// A fault that resets the connections between two nodes.
    ResetConnections,
    /// A fault in which a node's database has no disk space, even if the node crashes and restarts
    /// meanwhile.
    FullDisk,
    /// A fault in which an fsync of a node's WAL fails.
    FsyncFails,
    /// A fault in which the fsyncs of a node's WAL are slow.
    SlowDisk,
    /// A fault in which the wall clock of a node jumps, stops or runs ten times as fast.
    WallClockSkew,
    /// A fault in which the monotonic clock of a node runs too fast or too slow.
    MonotonicClockDrift,
    /// A node transfers its Raft leaderships and shuts down gracefully.
    GracefulStop,
    /// A shard's leader is requested to transfer its leadership.
    TransferLeadership,
    /// A leader purges Raft log entries that a follower still needs, which forces a snapshot
    /// transfer.
    PurgeLog,
    /// A shard replica is moved to another node.
    MoveReplica,
    /// A node is drained of its replicas, or the drain is undone.
    Drain,
    /// A fault in which a node's disk is restored from an older backup. At most once per simulation
    /// run, because the data cannot be recovered if two nodes lose it.
    StaleDisk,
    /// One more shard is requested.
    Split,
}

impl FaultKind {
    pub(crate) const ALL: [Self; 24] = [
        Self::Kill,
        Self::KillAll,
        Self::PowerCut,
        Self::PowerCutAll,
        Self::PowerCutVoter,
        Self::Freeze,
        Self::Isolate,
        Self::DropInbound,
        Self::DropOutbound,
        Self::PartitionPair,
        Self::SlowNet,
        Self::ResetConnections,
        Self::FullDisk,
        Self::FsyncFails,
        Self::SlowDisk,
        Self::WallClockSkew,
        Self::MonotonicClockDrift,
        Self::GracefulStop,
        Self::TransferLeadership,
        Self::PurgeLog,
        Self::MoveReplica,
        Self::Drain,
        Self::StaleDisk,
        Self::Split,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Kill => "kill",
            Self::KillAll => "kill all",
            Self::PowerCut => "power cut",
            Self::PowerCutAll => "power cut all",
            Self::PowerCutVoter => "power cut of a voter",
            Self::Freeze => "freeze",
            Self::Isolate => "isolate",
            Self::DropInbound => "drop inbound traffic",
            Self::DropOutbound => "drop outbound traffic",
            Self::PartitionPair => "partition a pair of nodes",
            Self::SlowNet => "slow network",
            Self::ResetConnections => "reset connections",
            Self::FullDisk => "full disk",
            Self::FsyncFails => "fsync fails",
            Self::SlowDisk => "slow disk",
            Self::WallClockSkew => "wall clock skew",
            Self::MonotonicClockDrift => "monotonic clock drift",
            Self::GracefulStop => "graceful stop",
            Self::TransferLeadership => "leadership transfer",
            Self::PurgeLog => "log purge",
            Self::MoveReplica => "replica move",
            Self::Drain => "drain",
            Self::StaleDisk => "stale disk",
            Self::Split => "split",
        }
    }
}

/// A scheduled action that ends or continues a fault.
#[derive(Clone, Debug)]
pub(crate) struct ScheduledAction {
    pub(crate) due_at: u64,
    pub(crate) action: FaultAction,
}

#[derive(Clone, Debug)]
pub(crate) enum FaultAction {
    /// Cuts the power of a node. Holds the node's index and the downtime in milliseconds.
    CutPower(usize, u64),
    Start(usize),
    Unfreeze(usize),
    HealPartition(Vec<(usize, usize)>),
    RestoreNetworkSpeed,
    FreeDiskSpace(usize),
    HealDisk(usize),
    ResetClockRates(usize),
}

/// Injects a fault of the given kind and counts it, unless it is not applicable right now.
pub(crate) fn inject_simulated_fault(world: &mut World, kind: FaultKind, rng: &mut Rng) {
    let node_count = world.nodes.len();
    let victim = rng.random_below(node_count as u64) as usize;
    let other = (victim + 1 + rng.random_below(node_count as u64 - 1) as usize) % node_count;
    let slowdown_ms = rng.random_between(100, 2500);
    let duration_ms = rng.random_between(100, 5000);

    match kind {
        FaultKind::Kill => crash_node(world, victim, ShutdownKind::Kill, duration_ms),
        FaultKind::PowerCut => crash_node(world, victim, ShutdownKind::PowerCut, duration_ms),
        FaultKind::KillAll | FaultKind::PowerCutAll => {
            let shutdown = if kind == FaultKind::KillAll {
                ShutdownKind::Kill
            } else {
                ShutdownKind::PowerCut
            };
            for node in 0..node_count {
                let duration_ms = rng.random_between(100, 1500);
                crash_node(world, node, shutdown, duration_ms);
            }
        }
        FaultKind::PowerCutVoter => {
            // This fault is added to the count of injected faults only later, in
            // `cut_power_of_voter`, once a Raft vote has reached a candidate.
            world.net.capture_next_granted_raft_vote();
            if let Some(leader) = world.random_raft_leader_node() {
                crash_node(
                    world,
                    leader,
                    ShutdownKind::Kill,
                    rng.random_between(100, 1000),
                );
            }
            return;
        }
        FaultKind::Freeze if world.nodes[victim].incarnation.is_some() => {
            world.nodes[victim].frozen = true;
            world.net.set_node_frozen(victim, true);
            world.schedule_fault_action(duration_ms, FaultAction::Unfreeze(victim));
        }
        FaultKind::Isolate | FaultKind::DropInbound | FaultKind::DropOutbound => {
            let inbound = (0..node_count).map(|node| (node, victim));
            let outbound = (0..node_count).map(|node| (victim, node));
            let links: Vec<_> = match kind {
                FaultKind::DropInbound => inbound.collect(),
                FaultKind::DropOutbound => outbound.collect(),
                _ => inbound.chain(outbound).collect(),
            };
            cut_network_links_temporarily(world, links, duration_ms);
        }
        FaultKind::PartitionPair => cut_network_links_temporarily(
            world,
            vec![(victim, other), (other, victim)],
            duration_ms,
        ),
        FaultKind::SlowNet => {
            let min_delay = rng.random_between(0, 100);
            world
                .net
                .set_extra_packet_delay(Some((min_delay, min_delay + rng.random_between(20, 200))));
            world.schedule_fault_action(slowdown_ms, FaultAction::RestoreNetworkSpeed);
        }
        FaultKind::ResetConnections => world.net.reset_connections(victim, other),
        FaultKind::FullDisk => {
            // Keep the disk full long enough for a flush to fail on it, and often for a crash after
            // that.
            let duration_ms = rng.random_between(1500, 6000);
            world.nodes[victim].set_disk_full(true);
            world.schedule_fault_action(duration_ms, FaultAction::FreeDiskSpace(victim));
            if rng.percent_chance(75) {
                world.schedule_fault_action(
                    rng.random_between(1000, duration_ms),
                    FaultAction::CutPower(victim, rng.random_between(100, 1000)),
                );
            }
        }
        FaultKind::FsyncFails if world.nodes[victim].incarnation.is_some() => {
            world.nodes[victim].fail_next_sync();
            world.schedule_fault_action(duration_ms, FaultAction::HealDisk(victim));
        }
        FaultKind::SlowDisk => {
            let min_delay = rng.random_between(20, 400);
            world.nodes[victim].sync_latency_ms =
                (min_delay, min_delay + rng.random_between(0, 500));
            world.schedule_fault_action(slowdown_ms, FaultAction::HealDisk(victim));
        }
        FaultKind::WallClockSkew => {
            let hour = 3_600_000;
            match rng.random_below(4) {
                0 => world.nodes[victim].jump_wall_clock(hour),
                1 => world.nodes[victim].jump_wall_clock(-hour),
                2 => world.nodes[victim].clock_drift.wall = 0,
                _ => world.nodes[victim].clock_drift.wall = 1000,
            }
            world.schedule_fault_action(duration_ms, FaultAction::ResetClockRates(victim));
        }
        FaultKind::MonotonicClockDrift => {
            let monotonic = rng.choose_random(&[30, 60, 150, 300, 1000]).unwrap_or(100);
            world.nodes[victim].clock_drift = ClockDrift {
                monotonic,
                wall: i64::try_from(monotonic).unwrap_or(100),
            };
            world.schedule_fault_action(duration_ms, FaultAction::ResetClockRates(victim));
        }
        FaultKind::GracefulStop => {
            let Some(parts) = world.nodes[victim].running_node_components().cloned() else {
                return;
            };
            world.nodes[victim].spawn_on_runtime(async move {
                crate::node::reconcile::transfer_all_leaderships(&parts.local).await;
                // The shutdown flush fails on a full disk. That is safe, because acknowledged
                // writes are in the WAL.
                let _ = parts.local.flush_all_shards();
            });
            world.pending_stops.push((
                world.now + rng.random_between(20, 1500),
                victim,
                duration_ms,
            ));
        }
        FaultKind::TransferLeadership => world.request_leadership_transfer(victim, other),
        FaultKind::PurgeLog => world.flush_and_purge_raft_logs(victim),
        FaultKind::MoveReplica => world.request_replica_move(victim, rng),
        FaultKind::Drain => world.toggle_node_drain(victim, other),
        FaultKind::Split => world.request_one_more_shard(victim),
        FaultKind::StaleDisk => {
            if !world.back_up_or_restore_disk(victim, duration_ms) {
                return;
            }
        }
        FaultKind::Freeze | FaultKind::FsyncFails => return,
    }

    world.count_fault(kind);
}

/// Cuts the power of the node `voter`, whose vote has just reached `candidate`, before anything
/// else makes it sync its WAL. Also isolates `candidate`, so that other nodes campaign in the same
/// term.
pub(crate) fn cut_power_of_voter(
    world: &mut World,
    (voter, candidate): (usize, usize),
    rng: &mut Rng,
) {
    crash_node(
        world,
        voter,
        ShutdownKind::PowerCut,
        rng.random_between(50, 500),
    );
    let others = (0..world.nodes.len()).filter(|node| *node != candidate);
    let links = others
        .flat_map(|node| [(node, candidate), (candidate, node)])
        .collect();
    cut_network_links_temporarily(world, links, rng.random_between(1000, 5000));
    world.count_fault(FaultKind::PowerCutVoter);
}

pub(crate) fn crash_node(world: &mut World, node: usize, shutdown: ShutdownKind, downtime_ms: u64) {
    if world.nodes[node].incarnation.is_some() {
        world.nodes[node].kill_or_cut_power(&world.net.clone(), shutdown);
        world.schedule_fault_action(downtime_ms, FaultAction::Start(node));
    }
}

pub(crate) fn cut_network_links_temporarily(
    world: &mut World,
    links: Vec<(usize, usize)>,
    duration_ms: u64,
) {
    for (from, to) in &links {
        world.net.set_link_partitioned(*from, *to, from != to);
    }
    world.schedule_fault_action(duration_ms, FaultAction::HealPartition(links));
}
