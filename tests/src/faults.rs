//! The faults: how each is injected, the evidence that it occurred, and the service that must continue
//! meanwhile.
//!
//! Each fault is over when it returns: processes run again, links are healthy, disks have space. It returns
//! evidence that it occurred, never 0 when it did. This file has the faults of processes. Submodules have the
//! list (`kinds`) and the faults of links, disks, directories, clocks, memory and CPU, packet networks,
//! clients, and the path from rules to receivers (`alerting`). Some can persist while others are injected:
//! [`Standing`].

mod alerting;
mod clocks;
mod deletions;
mod disks;
pub mod folders;
mod giants;
mod kinds;
mod limits;
mod links;
mod overload;
mod packets;
mod quorum;
mod rollout;

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use crate::oracle::Reader;
use crate::proxy::{Condition, End};
use crate::receivers::Manner;
use crate::scenario::{HEAL, Scenario};
use crate::trace::Traced;

use alerting::Step;
pub use kinds::{Fault, Need};

/// Within which time writes must go on although one node is gone. Far more than what is promised (I12: 3 s, 5 s), which
/// is measured apart: here machines may be busy and programs not optimised.
const RESUME: Duration = Duration::from_secs(20);
/// Rounds of each writer that must be acknowledged while a fault is on that writes must survive.
const ROUNDS: u64 = 5;
/// Within which time a node without a majority must have refused a write (I13): 2 s, and half of one for machines that
/// are busy.
const REFUSAL: Duration = Duration::from_millis(2_500);

/// The documented time within which a node exits after SIGTERM, even without a quorum.
const STOP: Duration = Duration::from_secs(30);

/// What strace does for a disk whose every fsync takes 300 ms longer.
const SLOW_FSYNC: &str = "fdatasync:delay_enter=300000";

/// Carries `fault` out and ends it; gives how much of it was seen to have happened.
pub(crate) fn inflict(s: &mut Scenario, fault: Fault) -> Result<u64> {
    s.cluster.wait_whole(HEAL).context("before the fault")?;
    let (leader, other) = leader_and_other(s)?;
    let all: Vec<usize> = (0..s.cluster.len()).collect();
    match fault {
        Fault::KillLeader => kill_one(s, leader),
        Fault::KillFollower => kill_one(s, other),
        Fault::KillTwo => kill_two(s, leader, other),
        Fault::KillAll => {
            pause(s, 0, 300);
            s.cluster.kill_together(&all)?;
            s.cluster.restart()?;
            resumes(s)?;
            Ok(all.len() as u64)
        }
        Fault::PowerCutLeader => power_cut(s, &[leader]),
        Fault::PowerCutAll => power_cut(s, &all),
        Fault::PowerCutSlowDisks => {
            let traced = all.iter().map(|at| Traced::inject(s.cluster.node(*at)?.pid(), SLOW_FSYNC));
            let traced = traced.collect::<Result<Vec<Traced>>>()?;
            for traced in &traced {
                until_injected(s, traced, 2)?;
            }
            resumes(s)?;
            power_cut(s, &all)
        }
        Fault::FreezeLeader => freeze(s, leader),
        Fault::IsolateLeader => links::partition(s, leader, &s.cluster.links(leader)),
        Fault::DeafLeader => {
            let mut links = s.cluster.links(leader);
            links.retain(|(_, to)| *to == End::Node(leader));
            links::partition(s, leader, &links)
        }
        Fault::MuteLeader => {
            let mut links = s.cluster.links(leader);
            links.retain(|(from, _)| *from == End::Node(leader));
            links::partition(s, leader, &links)
        }
        Fault::Flapping => links::flap(s),
        Fault::BrokenLink => links::broken_link(s, leader, other),
        Fault::SlowNetwork => {
            let condition = Condition::slow(Duration::from_millis(75), Duration::from_millis(50));
            let links: Vec<(End, End)> = all.iter().flat_map(|at| s.cluster.links(*at)).collect();
            links::under(s, &links, &condition, |counters| counters.delayed)
        }
        Fault::NarrowLinks => {
            let slow = Condition::slow(Duration::from_millis(300), Duration::ZERO);
            let condition = Condition { bytes_per_second: Some(125_000), ..slow };
            let links = s.cluster.links(other);
            links::under(s, &links, &condition, |counters| counters.limited)
        }
        Fault::Resets => links::resets(s),
        Fault::CutBodies => links::cut_bodies(s),
        Fault::FullDiskLeader => disks::full_disks(s, &[leader]),
        Fault::FullDiskMajority => disks::full_disks(s, &[leader, other]),
        Fault::FullDiskAll => disks::all_disks_full(s, &all),
        Fault::FsyncFails => disks::fsync_fails(s, leader, "fdatasync:error=EIO"),
        Fault::FsyncFailsOnce => disks::fsync_fails(s, leader, "fdatasync:error=EIO:when=1"),
        Fault::ReadsFail => disks::reads_fail(s, leader),
        Fault::RenamesFail => disks::renames_fail(s, other),
        Fault::ReadOnlyDisk => disks::read_only(s, leader),
        Fault::OldFolder => folders::put_back(s, leader, other),
        Fault::SlowFsync => {
            let traced = Traced::inject(s.cluster.node(leader)?.pid(), SLOW_FSYNC)?;
            until_injected(s, &traced, 3)?;
            resumes(s)?;
            Ok(traced.injected()? as u64)
        }
        Fault::ClockAhead
        | Fault::ClockBehind
        | Fault::ClockFrozen
        | Fault::ClockSteps
        | Fault::ClockFast => clocks::wrong(s, fault, &[leader, other]),
        Fault::ClockAheadAtStart => clocks::ahead_at_start(s, leader),
        Fault::WriteStorm => overload::writes(s),
        Fault::QueryStorm => overload::queries(s),
        Fault::SlowClients => overload::slow_clients(s),
        Fault::IdleClients => overload::idle_clients(s),
        Fault::Reconnects => overload::reconnects(s),
        Fault::GiantScrape => giants::scrape(s, other),
        Fault::GiantWrites => giants::write(s),
        Fault::MassDelete => deletions::many(s),
        Fault::StarvedLeader => starve(s, leader),
        Fault::CpuQuota => limits::little_cpu(s, leader),
        Fault::OutOfMemory => limits::out_of_memory(s, leader),
        Fault::PacketLoss => packets::lossy(s),
        Fault::PacketPartition => packets::partition(s, leader),
        Fault::Terminate => {
            pause(s, 0, 300);
            s.cluster.stop(leader)?;
            resumes(s)?;
            s.cluster.restart()?;
            Ok(1)
        }
        Fault::TerminateStuck => terminate_stuck(s, leader),
        Fault::KillRulerAtEvaluation => alerting::kill_ruler(s, Step::Evaluate),
        Fault::KillRulerAtStore => alerting::kill_ruler(s, Step::Store),
        Fault::KillRulerAtNote => alerting::kill_ruler(s, Step::Note),
        Fault::FreezeRuler => alerting::freeze_ruler(s),
        Fault::KillNotifierBefore => alerting::kill_notifier(s, false),
        Fault::KillNotifierAfter => alerting::kill_notifier(s, true),
        Fault::FreezeNotifier => alerting::freeze_notifier(s),
        Fault::WrongClockNotifier => alerting::wrong_clock(s),
        Fault::SlowReceiver => alerting::receiver(s, Manner::Late(Duration::from_secs(3))),
        Fault::FailingReceiver => alerting::receiver(s, Manner::Status(500)),
        Fault::BusyReceiver => alerting::receiver(s, Manner::Busy(3)),
        Fault::CuttingReceiver => alerting::receiver(s, Manner::Cut),
        Fault::BrokenTlsReceiver => alerting::broken_tls(s),
        Fault::QuorumLossWithAlerts => quorum::lose(s),
        Fault::RollingConfiguration => rollout::roll(s),
    }
}

/// A node that leads something and one that leads less; leaderships may just be changing hands.
fn leader_and_other(s: &Scenario) -> Result<(usize, usize)> {
    let deadline = s.clock.monotonic() + HEAL;
    loop {
        match s.cluster.leader_and_other() {
            Ok(both) => return Ok(both),
            Err(error) if s.clock.monotonic() > deadline => return Err(error),
            Err(_) => s.load.run_for(Duration::from_millis(100)),
        }
    }
}

/// Lets the load go on for `least_ms`, and up to `more_ms` longer, as the seed decides.
fn pause(s: &mut Scenario, least_ms: u64, more_ms: usize) {
    let more = s.random.below(more_ms) as u64;
    s.load.run_for(Duration::from_millis(least_ms + more));
}

/// Writes and reads go on, whatever is the matter.
fn resumes(s: &Scenario) -> Result<()> {
    s.load.wait(&s.load.mark(), ROUNDS, 2, RESUME)
}

fn kill_one(s: &mut Scenario, at: usize) -> Result<u64> {
    pause(s, 0, 300);
    s.cluster.kill(at)?;
    resumes(s)?;
    s.cluster.restart()?;
    Ok(1)
}

/// A write to node `at`, which has no majority: it must be refused within the limit, with the word to come again.
fn is_refused(s: &mut Scenario, at: usize) -> Result<()> {
    let mut probe = s.probe(None)?;
    let begun = s.clock.monotonic();
    let reply = probe.send(&s.cluster.addresses[at]).context("a node without a majority answers")?;
    let took = s.clock.monotonic() - begun;
    ensure!(
        reply.status == 503 && reply.headers.contains("retry-after:") && reply.body.contains("shard "),
        "I13: a write without a majority must be refused with 503 and Retry-After, naming the shard: {reply:?}"
    );
    ensure!(took < s.cluster.bound(REFUSAL), "I13: it was refused after {took:?}");
    Ok(())
}

fn kill_two(s: &mut Scenario, one: usize, two: usize) -> Result<u64> {
    pause(s, 0, 300);
    s.cluster.kill_together(&[one, two])?;
    let left = s.cluster.running();
    ensure!(left.len() == 1, "one of three nodes is left, not {left:?}");
    // Answers that were on their way are there by then.
    pause(s, 1_000, 1);
    let mark = s.load.mark();
    is_refused(s, left[0])?;
    ensure!(s.load.acked_since(&mark) == 0, "rounds were acknowledged without a majority");
    s.cluster.restart()?;
    resumes(s)?;
    Ok(2)
}

fn power_cut(s: &mut Scenario, which: &[usize]) -> Result<u64> {
    pause(s, 0, 300);
    s.cluster.cut_power(which)?;
    if which.len() < s.cluster.len() {
        resumes(s)?;
    }
    s.cluster.restart()?;
    resumes(s)?;
    Ok(which.len() as u64)
}

/// Freezes a leader until others lead, with reads waiting in front of it, and wakes it up: they and those that follow
/// must see everything that was acknowledged before they were asked.
fn freeze(s: &mut Scenario, at: usize) -> Result<u64> {
    let shapes = s.load.shapes();
    let address = s.cluster.addresses[at].clone();
    pause(s, 0, 300);
    s.cluster.node(at)?.signal("STOP")?;
    let frozen = resumes(s);
    let waiting: Vec<_> = shapes
        .iter()
        .enumerate()
        .map(|(number, shape)| {
            let mut reader = Reader::new(100 + number, s.clock.clone()).with_patience(HEAL);
            let (shape, address) = (*shape, address.clone());
            std::thread::spawn(move || {
                // No answer is no wrong one; how many there were is counted below.
                for _ in 0..5 {
                    let _ = reader.samples(shape, at, &address);
                }
                reader
            })
        })
        .collect();
    // Until the questions are in front of it: more is acknowledged meanwhile, which they need not see.
    let asked = frozen.and_then(|()| resumes(s));
    s.cluster.node(at)?.signal("CONT")?;
    let mut answered = 0;
    for thread in waiting {
        let reader = thread.join().map_err(|_| anyhow::anyhow!("a reader panicked"))?;
        answered += reader.reads.len() as u64;
        s.reads.extend(reader.reads);
    }
    asked?;
    ensure!(answered > 0, "no read was answered by the node that woke up");
    Ok(answered)
}

/// Gives a node a fifth of the CPU for six seconds at least, and until writes have gone on.
fn starve(s: &mut Scenario, at: usize) -> Result<u64> {
    let mark = s.load.mark();
    let deadline = s.clock.monotonic() + RESUME;
    let mut frozen = 0;
    loop {
        s.cluster.node(at)?.signal("STOP")?;
        pause(s, 80, 1);
        s.cluster.node(at)?.signal("CONT")?;
        frozen += 1;
        pause(s, 20, 1);
        let gone_on = s.load.wait(&mark, ROUNDS, 2, Duration::ZERO);
        if frozen >= 60 && gone_on.is_ok() {
            return Ok(frozen);
        }
        ensure!(s.clock.monotonic() < deadline, "{gone_on:?}");
    }
}

/// Ends a leader whose writes, leaderships and housekeeping nobody answers.
fn terminate_stuck(s: &mut Scenario, at: usize) -> Result<u64> {
    let others: Vec<usize> = s.cluster.running().into_iter().filter(|other| *other != at).collect();
    others.iter().try_for_each(|other| s.cluster.node(*other)?.signal("STOP"))?;
    pause(s, 500, 500);
    let begun = s.clock.monotonic();
    let stopped = s.cluster.stop(at);
    let took = s.clock.monotonic() - begun;
    others.iter().try_for_each(|other| s.cluster.node(*other)?.signal("CONT"))?;
    stopped?;
    ensure!(took < s.cluster.bound(STOP), "I11: a node that nobody answers ended {took:?} after SIGTERM");
    s.cluster.restart()?;
    resumes(s)?;
    Ok(1)
}

/// What a node's metric without labels says.
fn number(s: &Scenario, at: usize, metric: &str) -> Result<u64> {
    let (_, text) = s.cluster.node(at)?.get("/metrics")?;
    let value = text.lines().find_map(|line| line.strip_prefix(metric)?.strip_prefix(' '));
    Ok(value.with_context(|| format!("{metric} is there"))?.trim().parse::<f64>()? as u64)
}

/// Lets the load go on until `look` is true.
fn until(s: &Scenario, what: &str, mut look: impl FnMut(&Scenario) -> Result<bool>) -> Result<()> {
    let deadline = s.clock.monotonic() + HEAL;
    while !look(s)? {
        ensure!(s.clock.monotonic() < deadline, "not within {HEAL:?}: {what}");
        s.load.run_for(Duration::from_millis(50));
    }
    Ok(())
}

/// Returns once `count` calls were touched: attaching takes a moment, and writes go on meanwhile.
fn until_injected(s: &Scenario, traced: &Traced, count: usize) -> Result<()> {
    until(s, "calls are touched", |_| Ok(traced.injected()? >= count))
}

/// A fault that goes on while others are made.
pub(crate) struct Standing {
    fault: Fault,
    traced: Vec<Traced>,
    delayed: u64,
}

impl Standing {
    /// Begins one of `SlowNetwork` (as there, on all links between nodes), `SlowFsync` (30 ms more, on all nodes),
    /// `ClockSteps` (all clocks are wrong, each in another way).
    ///
    /// # Errors
    /// It is another one, or cannot be made.
    pub(crate) fn begin(s: &Scenario, fault: Fault) -> Result<Self> {
        let mut standing = Self { fault, traced: Vec::new(), delayed: 0 };
        match fault {
            Fault::SlowNetwork => {
                standing.delayed = s.cluster.proxy.counters().delayed;
                let slow = Condition::slow(Duration::from_millis(40), Duration::from_millis(30));
                s.cluster.proxy.set_standing(&slow);
            }
            Fault::SlowFsync => {
                for at in 0..s.cluster.len() {
                    let pid = s.cluster.node(at)?.pid();
                    standing.traced.push(Traced::inject(pid, "fdatasync:delay_enter=30000")?);
                }
                standing.traced.iter().try_for_each(|traced| until_injected(s, traced, 1))?;
            }
            Fault::ClockSteps => clocks::all_wrong(s)?,
            other => anyhow::bail!("{other:?} cannot go on beside others"),
        }
        Ok(standing)
    }

    /// Ends it; gives which one it was and how much was seen of it.
    pub(crate) fn end(self, s: &Scenario) -> Result<(Fault, u64)> {
        let seen = match self.fault {
            Fault::SlowNetwork => {
                s.cluster.proxy.set_standing(&Condition::default());
                s.cluster.proxy.counters().delayed - self.delayed
            }
            Fault::ClockSteps => clocks::right(s)?,
            _ => self.traced.iter().map(|traced| Ok(traced.injected()? as u64)).sum::<Result<u64>>()?,
        };
        ensure!(seen > 0, "{:?} was never seen to have happened", self.fault);
        Ok((self.fault, seen))
    }
}
