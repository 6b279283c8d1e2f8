//! Network faults at the IP level: partial or total packet loss between nodes.

use anyhow::{Context as _, Result, ensure};

use super::{
    assert_write_rejected_without_quorum, run_workload_for_jittered_duration,
    wait_for_load_progress,
};
use crate::packets::PacketNetwork;
use crate::scenario::Scenario;

const LOSS_PERCENT: u8 = 20;

fn network_with_packet_filtering(s: &Scenario) -> Result<&PacketNetwork> {
    s.cluster
        .packets
        .as_ref()
        .context("the nodes have no network namespaces")
}

/// Makes every node drop a fifth of the packets from other nodes.
pub(super) fn inject_packet_loss(s: &mut Scenario) -> Result<u64> {
    let nodes = 0..s.cluster.len();
    nodes.clone().try_for_each(|node| {
        network_with_packet_filtering(s)?.set_packet_loss(node, LOSS_PERCENT)
    })?;
    let outcome = wait_for_load_progress(s).and_then(|()| wait_for_load_progress(s));
    let dropped = nodes
        .clone()
        .map(|node| network_with_packet_filtering(s)?.dropped_packets(node))
        .sum::<Result<u64>>()?;
    nodes
        .clone()
        .try_for_each(|node| network_with_packet_filtering(s)?.remove_drop_rules(node))?;
    outcome?;
    ensure!(dropped > 20, "only {dropped} packets were lost");
    Ok(dropped)
}

/// Drops all packets between a node and the others, in both directions.
pub(super) fn partition_node(s: &mut Scenario, node: usize) -> Result<u64> {
    run_workload_for_jittered_duration(s, 0, 300);
    network_with_packet_filtering(s)?.isolate_node(node)?;
    let outcome = wait_for_load_progress(s)
        .and_then(|()| assert_write_rejected_without_quorum(s, node))
        .and_then(|()| s.load.wait_for_leader_change());
    let dropped = network_with_packet_filtering(s)?.dropped_packets(node)?;
    network_with_packet_filtering(s)?.remove_drop_rules(node)?;

    outcome?;
    wait_for_load_progress(s)?;
    ensure!(dropped > 0, "no packet was dropped");
    Ok(dropped)
}
