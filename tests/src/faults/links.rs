//! F4, F5: faults that the relay injects into peer and client links: holes, single broken links, delays,
//! resets.

use std::time::Duration;

use anyhow::{Result, ensure};

use super::{RESUME, is_refused, pause, resumes};
use crate::proxy::{Condition, Counters, End};
use crate::scenario::{Scenario, all_shards};

pub(super) fn partition(s: &mut Scenario, at: usize, links: &[(End, End)]) -> Result<u64> {
    let both_ways = links.len() == s.cluster.links(at).len();
    let before = s.cluster.proxy.counters().held;
    pause(s, 0, 300);
    for (from, to) in links {
        s.cluster.proxy.set(*from, *to, Condition::hole());
    }
    resumes(s)?;
    if both_ways {
        is_refused(s, at)?;
    }
    let held = s.cluster.proxy.counters().held - before;
    s.cluster.proxy.heal();
    resumes(s)?;
    ensure!(held > 0, "nothing met the hole");
    Ok(held)
}

/// Nothing passes between two of the nodes: writes to each shard are taken through each node all the same.
pub(super) fn broken_link(s: &mut Scenario, one: usize, two: usize) -> Result<u64> {
    let (there, back) = ((End::Node(one), End::Node(two)), (End::Node(two), End::Node(one)));
    let before = s.cluster.proxy.counters().held;
    for broken in [&[there, back][..], &[there], &[back]] {
        for (from, to) in broken {
            s.cluster.proxy.set(*from, *to, Condition::hole());
        }
        let deadline = s.clock.monotonic() + RESUME;
        for at in [one, two] {
            for shard in all_shards() {
                let mut probe = s.probe(Some(shard))?;
                while !probe.send_or_retry(&s.cluster.addresses[at]).is_ok_and(|reply| reply.status < 300) {
                    let late = s.clock.monotonic() >= deadline;
                    ensure!(
                        !late,
                        "I12: node {at} takes no writes to shard {shard} within {RESUME:?}, {broken:?} broken"
                    );
                    s.load.run_for(Duration::from_millis(50));
                }
            }
        }
        resumes(s)?;
        s.cluster.proxy.heal();
        resumes(s)?;
    }
    let held = s.cluster.proxy.counters().held - before;
    ensure!(held > 0, "nothing met the hole");
    Ok(held)
}

pub(super) fn flap(s: &mut Scenario) -> Result<u64> {
    let before = s.cluster.proxy.counters().held;
    for _ in 0..4 {
        let at = s.random.below(s.cluster.len());
        for (from, to) in s.cluster.links(at) {
            s.cluster.proxy.set(from, to, Condition::hole());
        }
        pause(s, 1_000, 1_500);
        s.cluster.proxy.heal();
        pause(s, 100, 500);
    }
    let held = s.cluster.proxy.counters().held - before;
    ensure!(held > 0, "nothing met the hole");
    resumes(s)?;
    Ok(held)
}

/// Writes go on while `links` are in `condition`; gives how much more `counted` has.
pub(super) fn under(
    s: &mut Scenario,
    links: &[(End, End)],
    condition: &Condition,
    counted: fn(&Counters) -> u64,
) -> Result<u64> {
    let before = counted(&s.cluster.proxy.counters());
    for (from, to) in links {
        s.cluster.proxy.set(*from, *to, condition.clone());
    }
    // The first rounds after the change may still have gone before it.
    resumes(s)?;
    resumes(s)?;
    let touched = counted(&s.cluster.proxy.counters()) - before;
    s.cluster.proxy.heal();
    ensure!(touched > 0, "nothing met {condition:?}");
    Ok(touched)
}

pub(super) fn resets(s: &mut Scenario) -> Result<u64> {
    let before = s.cluster.proxy.counters();
    let count = s.cluster.len();
    for turn in 0..12 {
        let from = s.random.below(count);
        let to = (from + 1 + s.random.below(count - 1)) % count;
        if turn % 2 == 0 {
            s.cluster.proxy.reset(End::Node(from), End::Node(to));
        } else {
            let bytes = s.random.below(30_000) as u64;
            s.cluster.proxy.cut_after(End::Node(from), End::Node(to), bytes);
        }
        pause(s, 100, 200);
    }
    resumes(s)?;
    s.cluster.proxy.heal();
    let after = s.cluster.proxy.counters();
    let (resets, cuts) = (after.resets - before.resets, after.cuts - before.cuts);
    ensure!(resets > 0 && cuts > 0, "{resets} connections were reset, {cuts} cut in the middle");
    Ok(resets + cuts)
}

pub(super) fn cut_bodies(s: &mut Scenario) -> Result<u64> {
    let before = s.cluster.proxy.counters().cuts;
    for turn in 0..20 {
        // A request has a head of some 200 bytes and a body of some 1,500; answers are short.
        let (from, to) = (End::Client, End::Node(turn % s.cluster.len()));
        if s.random.once_in(4) {
            s.cluster.proxy.cut_after(to, from, s.random.below(400) as u64);
        } else {
            s.cluster.proxy.cut_after(from, to, 250 + s.random.below(4_000) as u64);
        }
        pause(s, 50, 100);
    }
    s.cluster.proxy.heal();
    resumes(s)?;
    let cuts = s.cluster.proxy.counters().cuts - before;
    ensure!(cuts > 0, "no connection of a client was cut");
    Ok(cuts)
}
