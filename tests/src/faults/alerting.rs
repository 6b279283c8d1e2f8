//! F13: nodes are killed or frozen at each step from a rule to its notification, and receivers misbehave.
//! With F10: the notifying node has a wrong clock.
//!
//! Steps are detected in the debug log of the process, and are stretched by a slow network between the nodes:
//! a fault injected at the line that begins a step falls within that step.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::{Fault, clocks, pause, resumes, until};
use crate::alerts::PATH;
use crate::proxy::Condition;
use crate::receivers::{Manner, Received, Receivers};
use crate::scenario::{HEAL, Scenario};

/// Something is told at least once in so long.
const NEWS: Duration = Duration::from_secs(40);
/// How long messages between nodes take meanwhile, and how much longer.
const STRETCH: (Duration, Duration) = (Duration::from_millis(60), Duration::from_millis(30));
/// For how long who tells people has a wrong clock: several alerts begin and end meanwhile.
const WRONG: u64 = 12_000;

/// A step of the evaluation of a rule group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// The slot is claimed, its rules are evaluated.
    Evaluate,
    /// What they gave is stored, and handed to who tells people.
    Store,
    /// All of it took place; that is noted.
    Note,
}

impl Step {
    /// What the log says when it begins.
    fn line(self) -> &'static str {
        match self {
            Self::Evaluate => "msg=\"evaluation started\"",
            Self::Store => "msg=\"storing rule results\"",
            Self::Note => "msg=\"evaluation finished\"",
        }
    }
}

/// The value of a field of a log line.
fn field(line: &str, name: &str) -> Result<String> {
    let rest = line.split(&format!(" {name}=")).nth(1).with_context(|| format!("{name} in {line}"))?;
    Ok(rest.split(' ').next().unwrap_or(rest).to_owned())
}

/// Lets the load go on until a running node logs a line after `marks` of which `wanted` holds.
fn line(
    s: &mut Scenario,
    marks: &[usize],
    limit: Duration,
    what: &str,
    wanted: impl Fn(&str) -> bool,
) -> Result<(usize, String)> {
    let deadline = s.clock.monotonic() + limit;
    loop {
        if let Some(found) = s.cluster.next_line(marks, &wanted) {
            return Ok(found);
        }
        ensure!(s.clock.monotonic() < deadline, "no node said within {limit:?}: {what}");
        s.load.run_for(Duration::from_millis(1));
    }
}

/// Applies `strike` to a node that is at `step` of a slot, and waits until another node resumes that slot. Returns false if the
/// signal arrived only after the evaluation had finished.
fn at_step(
    s: &mut Scenario,
    step: Step,
    strike: impl Fn(&mut Scenario, usize) -> Result<()>,
) -> Result<bool> {
    let (delay, jitter) = STRETCH;
    s.cluster.proxy.set_standing(&Condition::slow(delay, jitter));
    pause(s, 1_000, 2_000);
    let marks = s.cluster.marks();
    let begun = line(s, &marks, HEAL, step.line(), |line| line.contains(step.line()));
    let struck = begun.and_then(|(at, line)| strike(s, at).map(|()| line));
    s.cluster.proxy.set_standing(&Condition::default());
    let begun = struck?;
    let (group, slot) = (field(&begun, "group")?, field(&begun, "slot")?.parse::<i64>()?);
    let is_next = |line: &str| {
        line.contains("resuming the rule group on this node")
            && field(line, "group").is_ok_and(|of| of == group)
    };
    let (_, next) = line(s, &marks, HEAL, "it goes on with the group of the one that is gone", is_next)?;
    let went_on: i64 = field(&next, "slot")?.parse()?;
    // What was to be noted may have been.
    let noted = step == Step::Note && went_on > slot;
    let finished = format!("{} group={group} slot={slot}", Step::Note.line());
    if !noted && went_on > slot && s.cluster.logs().contains(&finished) {
        return Ok(false);
    }
    ensure!(went_on == slot || noted, "{step:?}: {group} resumed at slot {went_on} instead of {slot}");
    Ok(true)
}

/// Injects a fault until it hits its step, which a signal can miss on a busy machine. Any error ends the test.
fn until_hit(mut inject: impl FnMut() -> Result<bool>) -> Result<u64> {
    for _ in 0..5 {
        if inject()? {
            return Ok(1);
        }
    }
    anyhow::bail!("the fault never interrupted an evaluation")
}

/// A node dies at `step` of a slot, and another one ends that.
pub(super) fn kill_ruler(s: &mut Scenario, step: Step) -> Result<u64> {
    until_hit(|| {
        let is_hit = at_step(s, step, |s, at| s.cluster.kill(at))?;
        resumes(s)?;
        s.cluster.restart()?;
        Ok(is_hit)
    })
}

/// A node is frozen when it is about to store what rules gave, and wakes when others have gone on for a while.
pub(super) fn freeze_ruler(s: &mut Scenario) -> Result<u64> {
    until_hit(|| {
        let is_hit = at_step(s, Step::Store, |s, at| s.cluster.node(at)?.signal("STOP"));
        if is_hit.is_ok() {
            pause(s, 5_000, 2_000);
        }
        for node in s.cluster.running() {
            s.cluster.node(node)?.signal("CONT")?;
        }
        let is_hit = is_hit?;
        resumes(s)?;
        Ok(is_hit)
    })
}

pub(super) fn receivers(s: &Scenario) -> Result<Receivers> {
    Ok(s.cluster.alerts.as_ref().context("a cluster with alerts")?.receivers.clone())
}

/// The node that tells people, as it says itself; of several one that `is_other`.
pub(super) fn notifier(s: &Scenario, is_other: impl Fn(usize) -> bool) -> Result<usize> {
    let mut found = None;
    until(s, "a node tells people", |s| {
        for at in s.cluster.running().into_iter().filter(|at| is_other(*at)) {
            // One that does not answer is not it.
            let metrics = s.cluster.node(at)?.get("/metrics").map(|(_, text)| text).unwrap_or_default();
            if metrics.lines().any(|line| line == "isobar_alerting_here 1") {
                found = Some(at);
                return Ok(true);
            }
        }
        Ok(false)
    })?;
    found.context("a node tells people")
}

/// Lets the load go on until `count` messages that were not there before are as `wanted`; gives them.
fn messages(
    s: &Scenario,
    before: usize,
    count: usize,
    what: &str,
    wanted: impl Fn(&Received) -> bool,
) -> Result<Vec<Received>> {
    let deadline = s.clock.monotonic() + NEWS;
    loop {
        let new = receivers(s)?.got(PATH).into_iter().skip(before).filter(&wanted);
        let new: Vec<Received> = new.collect();
        if new.len() >= count {
            return Ok(new);
        }
        ensure!(
            s.clock.monotonic() < deadline,
            "not within {NEWS:?}: {what} ({} of {count}, {} messages in all)",
            new.len(),
            receivers(s)?.got(PATH).len() - before
        );
        s.load.run_for(Duration::from_millis(5));
    }
}

fn key(message: &Received) -> String {
    message.headers.get("idempotency-key").cloned().unwrap_or_default()
}

/// Who tells people dies while it waits for an answer: before there is one, or when it is on its way (`taken`). Another one says the
/// same again, and says that it is the same.
pub(super) fn kill_notifier(s: &mut Scenario, taken: bool) -> Result<u64> {
    let people = receivers(s)?;
    let before = people.got(PATH).len();
    people.set(PATH, Manner::Held);
    let told = messages(s, before, 1, "somebody is told", |_| true);
    let killed = told.and_then(|told| {
        let at = notifier(s, |_| true)?;
        let from = s.clock.now_ms();
        if taken {
            s.cluster.node(at)?.signal("STOP")?;
            people.set(PATH, Manner::Status(200));
            messages(s, before, 1, "the answer is on its way", |message| message.status == 200)?;
        }
        s.cluster.kill(at)?;
        // What the next one says is known to have been said.
        s.struck = Some((from, s.clock.now_ms()));
        Ok(key(&told[0]))
    });
    people.set(PATH, Manner::Status(200));
    let killed = killed?;
    messages(s, before, 2, "the same is said again", |message| key(message) == killed)?;
    resumes(s)?;
    s.cluster.restart()?;
    Ok(1)
}

/// Who tells people is frozen while it waits for an answer, until another one tells them, and wakes up.
pub(super) fn freeze_notifier(s: &mut Scenario) -> Result<u64> {
    let people = receivers(s)?;
    let before = people.got(PATH).len();
    people.set(PATH, Manner::Held);
    let told = messages(s, before, 1, "somebody is told", |_| true);
    let frozen = told.and_then(|_| {
        let at = notifier(s, |_| true)?;
        let from = s.clock.now_ms();
        s.cluster.node(at)?.signal("STOP")?;
        Ok((at, from))
    });
    people.set(PATH, Manner::Status(200));
    let (at, from) = frozen?;
    let next = notifier(s, |other| other != at);
    if next.is_ok() {
        pause(s, 3_000, 3_000);
    }
    s.cluster.node(at)?.signal("CONT")?;
    s.struck = Some((from, s.clock.now_ms()));
    next?;
    resumes(s)?;
    until(s, "the one that was frozen tells nobody any more", |s| {
        let (_, text) = s.cluster.node(at)?.get("/metrics")?;
        Ok(text.lines().any(|line| line == "isobar_alerting_here 0"))
    })?;
    Ok(1)
}

/// Who tells people has a clock that is an hour ahead, then one that is an hour late.
pub(super) fn wrong_clock(s: &mut Scenario) -> Result<u64> {
    let at = notifier(s, |_| true)?;
    for fault in [Fault::ClockAhead, Fault::ClockBehind] {
        clocks::wrong_for(s, fault, at, WRONG)?;
    }
    Ok(2)
}

/// A receiver that answers `manner` for a while; gives how many messages met that.
pub(super) fn receiver(s: &mut Scenario, manner: Manner) -> Result<u64> {
    let people = receivers(s)?;
    let before = people.got(PATH).len();
    people.set(PATH, manner);
    let met = messages(s, before, 3, "messages are answered so", |message| message.status != 0);
    people.set(PATH, Manner::Status(200));
    let met = met?;
    if let Manner::Busy(seconds) = manner {
        let again = met.iter().skip(1).find(|message| key(message) == key(&met[0]));
        let wait = again.context("it is tried again")?.at - met[0].at;
        ensure!(wait >= i64::from(seconds) * 1000, "it was to wait for {seconds} s, not {wait} ms");
    }
    let refused = |message: &&Received| message.status != 200;
    let keys: BTreeSet<String> = met.iter().filter(refused).map(key).collect();
    for lost in keys {
        messages(s, before, 1, "what was refused is taken", |message| {
            key(message) == lost && message.status == 200
        })?;
    }
    Ok(met.len() as u64)
}

/// The receiver's TLS is broken for a while; gives how often it was tried.
pub(super) fn broken_tls(s: &mut Scenario) -> Result<u64> {
    let people = receivers(s)?;
    let before = people.handshakes();
    tell_by(s, "https")?;
    let met = until_within(s, NEWS, "it is tried", |_| Ok(people.handshakes() >= before + 2));
    tell_by(s, "http")?;
    met?;
    Ok(people.handshakes() - before)
}

/// All nodes read that people are told by this scheme.
fn tell_by(s: &Scenario, scheme: &str) -> Result<()> {
    s.cluster.alerts.as_ref().context("a cluster with alerts")?.tell_by(scheme)?;
    s.cluster.running().into_iter().try_for_each(|at| s.cluster.configure(at, ""))
}

fn until_within(
    s: &Scenario,
    limit: Duration,
    what: &str,
    look: impl Fn(&Scenario) -> Result<bool>,
) -> Result<()> {
    let deadline = s.clock.monotonic() + limit;
    while !look(s)? {
        ensure!(s.clock.monotonic() < deadline, "not within {limit:?}: {what}");
        s.load.run_for(Duration::from_millis(50));
    }
    Ok(())
}
