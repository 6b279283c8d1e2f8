//! The fault schedule of a run: the kind, time and duration of each fault, as determined by the seed.

use super::entropy::Rng;
use super::node::{ClockDrift, ShutdownKind};
use super::world::World;

/// The kinds of faults that a run can inject. The F numbers refer to docs/internals/faults.md.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    /// F1: one node is killed.
    Kill,
    /// F1: all nodes are killed at once.
    KillAll,
    /// F2: one node loses power.
    PowerCut,
    /// F2: all nodes lose power at once.
    PowerCutAll,
    /// F2: a node loses power as soon as its vote reaches a candidate, and the candidate is
    /// isolated.
    PowerCutVoter,
    /// F3: one node is frozen.
    Freeze,
    /// F4: one node is partitioned in both directions.
    Isolate,
    /// F4: all traffic to one node is dropped.
    Deaf,
    /// F4: all traffic from one node is dropped.
    Mute,
    /// F4: two nodes cannot reach each other, but all others reach both.
    Bridge,
    /// F5: all network traffic is delayed.
    SlowNet,
    /// F5: the connections between two nodes are reset.
    Reset,
    /// F6: the database of a node has no space, even across a crash in that time.
    FullDisk,
    /// F7: an fsync of a node's WAL fails.
    FsyncFails,
    /// F9: the fsyncs of a node's WAL are slow.
    SlowDisk,
    /// F10: the wall clock of a node jumps, stops or runs ten times as fast.
    WallClock,
    /// F10: the monotonic clock of a node runs too fast or too slow.
    Drift,
    /// F18: a node transfers its leaderships and shuts down.
    Stop,
    /// A shard's leader is requested to transfer its leadership.
    Transfer,
    /// The log is purged of entries that a member still needs, which forces a snapshot transfer.
    Purge,
    /// F11: a replica is moved to another node.
    Move,
    /// F11: a node is drained or undrained.
    Drain,
    /// F12: a node's disk is restored from an older backup. At most once per run, because the data
    /// cannot be recovered if two nodes lose it.
    OldDisk,
}

impl Kind {
    pub(crate) const ALL: [Self; 23] = [
        Self::Kill,
        Self::KillAll,
        Self::PowerCut,
        Self::PowerCutAll,
        Self::PowerCutVoter,
        Self::Freeze,
        Self::Isolate,
        Self::Deaf,
        Self::Mute,
        Self::Bridge,
        Self::SlowNet,
        Self::Reset,
        Self::FullDisk,
        Self::FsyncFails,
        Self::SlowDisk,
        Self::WallClock,
        Self::Drift,
        Self::Stop,
        Self::Transfer,
        Self::Purge,
        Self::Move,
        Self::Drain,
        Self::OldDisk,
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
            Self::Deaf => "deaf",
            Self::Mute => "mute",
            Self::Bridge => "bridge",
            Self::SlowNet => "slow network",
            Self::Reset => "reset",
            Self::FullDisk => "full disk",
            Self::FsyncFails => "fsync fails",
            Self::SlowDisk => "slow disk",
            Self::WallClock => "wall clock",
            Self::Drift => "drift",
            Self::Stop => "stop",
            Self::Transfer => "transfer",
            Self::Purge => "purge",
            Self::Move => "move",
            Self::Drain => "drain",
            Self::OldDisk => "old disk",
        }
    }
}

/// A scheduled action that ends or continues a fault.
#[derive(Clone, Debug)]
pub(crate) struct FaultEnd {
    pub(crate) at: u64,
    pub(crate) action: FaultAction,
}

#[derive(Clone, Debug)]
pub(crate) enum FaultAction {
    /// Cuts the power of a node for the given number of milliseconds.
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
pub(crate) fn inject_fault(world: &mut World, kind: Kind, rng: &mut Rng) {
    let node_count = world.nodes.len();
    let victim = rng.random_below(node_count as u64) as usize;
    let other = (victim + 1 + rng.random_below(node_count as u64 - 1) as usize) % node_count;
    let slowdown_ms = rng.random_between(100, 2500);
    let duration_ms = rng.random_between(100, 5000);

    match kind {
        Kind::Kill => crash_node(world, victim, ShutdownKind::Kill, duration_ms),
        Kind::PowerCut => crash_node(world, victim, ShutdownKind::PowerCut, duration_ms),
        Kind::KillAll | Kind::PowerCutAll => {
            let shutdown = if kind == Kind::KillAll { ShutdownKind::Kill } else { ShutdownKind::PowerCut };
            for node in 0..node_count {
                let duration_ms = rng.random_between(100, 1500);
                crash_node(world, node, shutdown, duration_ms);
            }
        }
        Kind::PowerCutVoter => {
            // This fault is counted later, in `cut_power_of_voter`, once a vote arrives.
            world.net.capture_next_vote();
            if let Some(leader) = world.random_leader() {
                crash_node(world, leader, ShutdownKind::Kill, rng.random_between(100, 1000));
            }
            return;
        }
        Kind::Freeze if world.nodes[victim].incarnation.is_some() => {
            world.nodes[victim].frozen = true;
            world.net.set_frozen(victim, true);
            world.schedule_action(duration_ms, FaultAction::Unfreeze(victim));
        }
        Kind::Isolate | Kind::Deaf | Kind::Mute => {
            let inbound = (0..node_count).map(|node| (node, victim));
            let outbound = (0..node_count).map(|node| (victim, node));
            let links: Vec<_> = match kind {
                Kind::Deaf => inbound.collect(),
                Kind::Mute => outbound.collect(),
                _ => inbound.chain(outbound).collect(),
            };
            partition_links(world, links, duration_ms);
        }
        Kind::Bridge => partition_links(world, vec![(victim, other), (other, victim)], duration_ms),
        Kind::SlowNet => {
            let min_delay = rng.random_between(0, 100);
            world.net.set_extra_delay(Some((min_delay, min_delay + rng.random_between(20, 200))));
            world.schedule_action(slowdown_ms, FaultAction::RestoreNetworkSpeed);
        }
        Kind::Reset => world.net.reset_connections(victim, other),
        Kind::FullDisk => {
            // Long enough for a flush to hit the full disk, and often for a crash after that.
            let duration_ms = rng.random_between(1500, 6000);
            world.nodes[victim].set_disk_full(true);
            world.schedule_action(duration_ms, FaultAction::FreeDiskSpace(victim));
            if rng.percent_chance(75) {
                world.schedule_action(
                    rng.random_between(1000, duration_ms),
                    FaultAction::CutPower(victim, rng.random_between(100, 1000)),
                );
            }
        }
        Kind::FsyncFails if world.nodes[victim].incarnation.is_some() => {
            world.nodes[victim].fail_next_sync();
            world.schedule_action(duration_ms, FaultAction::HealDisk(victim));
        }
        Kind::SlowDisk => {
            let min_delay = rng.random_between(20, 400);
            world.nodes[victim].sync_latency_ms = (min_delay, min_delay + rng.random_between(0, 500));
            world.schedule_action(slowdown_ms, FaultAction::HealDisk(victim));
        }
        Kind::WallClock => {
            let hour = 3_600_000;
            match rng.random_below(4) {
                0 => world.nodes[victim].jump_wall_clock(hour),
                1 => world.nodes[victim].jump_wall_clock(-hour),
                2 => world.nodes[victim].clock_drift.wall = 0,
                _ => world.nodes[victim].clock_drift.wall = 1000,
            }
            world.schedule_action(duration_ms, FaultAction::ResetClockRates(victim));
        }
        Kind::Drift => {
            let monotonic = rng.choose(&[30, 60, 150, 300, 1000]).unwrap_or(100);
            world.nodes[victim].clock_drift =
                ClockDrift { monotonic, wall: i64::try_from(monotonic).unwrap_or(100) };
            world.schedule_action(duration_ms, FaultAction::ResetClockRates(victim));
        }
        Kind::Stop => {
            let Some(parts) = world.nodes[victim].parts().cloned() else { return };
            world.nodes[victim].spawn(async move {
                crate::node::reconcile::transfer_all_leaderships(&parts.local).await;
                // The flush of a stop fails on a full disk; what was acknowledged is in the log.
                let _ = parts.local.flush_all();
            });
            world.pending_stops.push((world.now + rng.random_between(20, 1500), victim, duration_ms));
        }
        Kind::Transfer => world.request_leadership_transfer(victim, other),
        Kind::Purge => world.flush_and_purge(victim),
        Kind::Move => world.request_replica_move(victim, rng),
        Kind::Drain => world.toggle_drain(victim, other),
        Kind::OldDisk => {
            if !world.back_up_or_restore_disk(victim, duration_ms) {
                return;
            }
        }
        Kind::Freeze | Kind::FsyncFails => return,
    }

    world.count_fault(kind);
}

/// Cuts the power of the node `voter`, whose vote has just reached `candidate`, before anything
/// else makes it sync its WAL. Also isolates `candidate`, so that other nodes campaign in the same
/// term.
pub(crate) fn cut_power_of_voter(world: &mut World, (voter, candidate): (usize, usize), rng: &mut Rng) {
    crash_node(world, voter, ShutdownKind::PowerCut, rng.random_between(50, 500));
    let others = (0..world.nodes.len()).filter(|node| *node != candidate);
    let links = others.flat_map(|node| [(node, candidate), (candidate, node)]).collect();
    partition_links(world, links, rng.random_between(1000, 5000));
    world.count_fault(Kind::PowerCutVoter);
}

pub(crate) fn crash_node(world: &mut World, node: usize, shutdown: ShutdownKind, downtime_ms: u64) {
    if world.nodes[node].incarnation.is_some() {
        world.nodes[node].crash(&world.net.clone(), shutdown);
        world.schedule_action(downtime_ms, FaultAction::Start(node));
    }
}

fn partition_links(world: &mut World, links: Vec<(usize, usize)>, duration_ms: u64) {
    for (from, to) in &links {
        world.net.set_partitioned(*from, *to, from != to);
    }
    world.schedule_action(duration_ms, FaultAction::HealPartition(links));
}
