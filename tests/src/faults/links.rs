//! Network fault scenarios, which a proxy injects into peer and client links: partitions, single
//! broken links, delays and resets.

use std::time::Duration;

use anyhow::{Result, ensure};

use super::{
    RESUME_TIMEOUT, assert_write_rejected_without_quorum, run_workload_for_jittered_duration,
    wait_for_load_progress,
};
use crate::proxy::{Counters, LinkCondition, LinkEnd};
use crate::scenario::{Scenario, all_test_cluster_shard_ids};

pub(super) fn partition_node(
    s: &mut Scenario,
    node: usize,
    links: &[(LinkEnd, LinkEnd)],
) -> Result<u64> {
    let both_ways = links.len() == s.cluster.peer_links(node).len();
    let held_before = s.cluster.proxy.total_traffic_counters().held_bytes;
    run_workload_for_jittered_duration(s, 0, 300);

    for (from, to) in links {
        s.cluster
            .proxy
            .set_link_faults(*from, *to, LinkCondition::fully_blocked());
    }
    wait_for_load_progress(s)?;
    if both_ways {
        assert_write_rejected_without_quorum(s, node)?;
        s.load.wait_for_leader_change()?;
    }

    let held = s.cluster.proxy.total_traffic_counters().held_bytes - held_before;
    s.cluster.proxy.heal_links();
    wait_for_load_progress(s)?;
    ensure!(held > 0, "the partition affected no traffic");
    Ok(held)
}

/// Breaks the link between two nodes, in both directions and then in each one. Both nodes must
/// still accept writes to every shard.
pub(super) fn break_peer_link_and_check_writes(
    s: &mut Scenario,
    first: usize,
    second: usize,
) -> Result<u64> {
    let forward = (LinkEnd::Node(first), LinkEnd::Node(second));
    let backward = (LinkEnd::Node(second), LinkEnd::Node(first));
    let held_before = s.cluster.proxy.total_traffic_counters().held_bytes;

    for broken in [&[forward, backward][..], &[forward], &[backward]] {
        for (from, to) in broken {
            s.cluster
                .proxy
                .set_link_faults(*from, *to, LinkCondition::fully_blocked());
        }

        let timeout = s.cluster.timeout_for_latency_limit(RESUME_TIMEOUT);
        let deadline = s.clock.monotonic_time() + timeout;
        for node in [first, second] {
            for shard in all_test_cluster_shard_ids() {
                let mut probe = s.new_probe_writer(Some(shard))?;
                while !probe
                    .retry_or_send_next_write(&s.cluster.addresses[node])
                    .is_ok_and(|reply| reply.status < 300)
                {
                    let timed_out = s.clock.monotonic_time() >= deadline;
                    ensure!(
                        !timed_out,
                        "I12: node {node} accepts no writes to shard {shard} within {timeout:?}, {broken:?} broken"
                    );
                    s.load.run_for(Duration::from_millis(50));
                }
            }
        }

        wait_for_load_progress(s)?;
        s.cluster.proxy.heal_links();
        wait_for_load_progress(s)?;
    }

    let held = s.cluster.proxy.total_traffic_counters().held_bytes - held_before;
    ensure!(held > 0, "the broken link affected no traffic");
    Ok(held)
}

pub(super) fn isolate_random_nodes(s: &mut Scenario) -> Result<u64> {
    let held_before = s.cluster.proxy.total_traffic_counters().held_bytes;
    for _ in 0..4 {
        let node = s.random.below(s.cluster.len());
        for (from, to) in s.cluster.peer_links(node) {
            s.cluster
                .proxy
                .set_link_faults(from, to, LinkCondition::fully_blocked());
        }
        run_workload_for_jittered_duration(s, 1_000, 1_500);
        s.cluster.proxy.heal_links();
        run_workload_for_jittered_duration(s, 100, 500);
    }

    let held = s.cluster.proxy.total_traffic_counters().held_bytes - held_before;
    ensure!(held > 0, "the partitions affected no traffic");
    wait_for_load_progress(s)?;
    Ok(held)
}

/// Checks that writes continue while `links` are in `condition`. Returns the increase of the proxy
/// counter that `counter` selects.
pub(super) fn degrade_network_links(
    s: &mut Scenario,
    links: &[(LinkEnd, LinkEnd)],
    condition: &LinkCondition,
    counter: fn(&Counters) -> u64,
) -> Result<u64> {
    let before = counter(&s.cluster.proxy.total_traffic_counters());
    for (from, to) in links {
        s.cluster
            .proxy
            .set_link_faults(*from, *to, condition.clone());
    }

    // Wait for progress twice, because the first acknowledged writes may have been sent before the
    // links were degraded.
    wait_for_load_progress(s)?;
    wait_for_load_progress(s)?;

    let affected = counter(&s.cluster.proxy.total_traffic_counters()) - before;
    s.cluster.proxy.heal_links();
    ensure!(affected > 0, "no traffic was affected by {condition:?}");
    Ok(affected)
}

pub(super) fn reset_peer_connections(s: &mut Scenario) -> Result<u64> {
    let before = s.cluster.proxy.total_traffic_counters();
    let count = s.cluster.len();
    for turn in 0..12 {
        let from = s.random.below(count);
        let to = (from + 1 + s.random.below(count - 1)) % count;
        if turn % 2 == 0 {
            s.cluster
                .proxy
                .reset_connections(LinkEnd::Node(from), LinkEnd::Node(to));
        } else {
            let bytes = s.random.below(30_000) as u64;
            s.cluster.proxy.reset_connection_after_bytes(
                LinkEnd::Node(from),
                LinkEnd::Node(to),
                bytes,
            );
        }
        run_workload_for_jittered_duration(s, 100, 200);
    }

    wait_for_load_progress(s)?;
    s.cluster.proxy.heal_links();

    let after = s.cluster.proxy.total_traffic_counters();
    let resets = after.resets - before.resets;
    let cuts = after.cuts - before.cuts;
    ensure!(
        resets > 0 && cuts > 0,
        "{resets} connections were reset, {cuts} cut in the middle"
    );
    Ok(resets + cuts)
}

pub(super) fn cut_client_connections(s: &mut Scenario) -> Result<u64> {
    let before = s.cluster.proxy.total_traffic_counters().cuts;
    for turn in 0..20 {
        // The byte counts at which connections are cut suit the traffic: a request has about 200
        // bytes of headers and 1,500 bytes of body, and responses are short.
        let from = LinkEnd::Client;
        let to = LinkEnd::Node(turn % s.cluster.len());
        if s.random.chance_one_in(4) {
            s.cluster
                .proxy
                .reset_connection_after_bytes(to, from, s.random.below(400) as u64);
        } else {
            s.cluster.proxy.reset_connection_after_bytes(
                from,
                to,
                250 + s.random.below(4_000) as u64,
            );
        }
        run_workload_for_jittered_duration(s, 50, 100);
    }

    s.cluster.proxy.heal_links();
    wait_for_load_progress(s)?;
    let cuts = s.cluster.proxy.total_traffic_counters().cuts - before;
    ensure!(cuts > 0, "no connection of a client was cut");
    Ok(cuts)
}
