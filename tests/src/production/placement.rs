//! Checks of the replica placement in the cluster status.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use testkit::eventually;

use super::client::{Api, json_array_items};
use super::{NODES, ZONES};
use crate::cluster::is_healthy_status;

pub(super) fn find_member<'a>(status: &'a Value, name: &str) -> Result<&'a Value> {
    let member = json_array_items(&status["members"])
        .iter()
        .find(|member| member["name"] == name);
    member.with_context(|| format!("node {name} is not a member"))
}

/// Checks that each shard will have a replica in each zone once the current moves are complete.
pub(super) fn check_replica_in_each_zone(status: &Value) -> Result<()> {
    for shard in status["shards"].as_array().context("no shards")? {
        let zones: BTreeSet<&str> = json_array_items(&shard["replicas"])
            .iter()
            .filter(|replica| replica["leaving"] == false)
            .filter_map(|replica| {
                json_array_items(&status["members"])
                    .iter()
                    .find(|member| member["node"] == replica["node"])
            })
            .filter_map(|member| member["zone"].as_str())
            .collect();
        ensure!(
            zones.len() == ZONES,
            "I26 zones: shard {} has replicas only in {zones:?}",
            shard["shard"]
        );
    }
    Ok(())
}

/// Checks that every replica is a leader or a follower, and that none is being moved.
pub(super) fn assert_all_replicas_are_leaders_or_followers(status: &Value) -> Result<()> {
    let mut replicas = json_array_items(&status["shards"])
        .iter()
        .flat_map(|shard| json_array_items(&shard["replicas"]));
    let all_serve =
        replicas.all(|replica| replica["state"] == "leader" || replica["state"] == "follower");
    ensure!(
        all_serve && json_array_items(&status["moves"]).is_empty(),
        "{status}"
    );
    Ok(())
}

/// Triggers rebalancing and waits until the cluster is healthy and balanced. Automatic rebalancing
/// would start only after `--cluster.rebalance-after`.
pub(super) fn rebalance_cluster_and_wait(api: &Api) -> Result<()> {
    eventually("the cluster is healthy and balanced", || {
        let status = api.cluster_status()?;
        ensure!(is_healthy_status(&status, NODES), "{status}");
        assert_all_replicas_are_leaders_or_followers(&status)?;

        let started = api.post_without_body("/api/v1/cluster/rebalance")?;
        ensure!(json_array_items(&started["moves"]).is_empty(), "{started}");
        check_replica_in_each_zone(&status)
    })
}
