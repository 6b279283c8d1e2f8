//! Checks of the replica placement in the cluster status.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::client::{Api, array_items};
use super::wait::wait_for;
use super::{NODES, ZONES};
use crate::cluster::is_healthy_status;

pub(super) fn find_member<'a>(status: &'a Value, name: &str) -> Result<&'a Value> {
    let member = array_items(&status["members"]).iter().find(|member| member["name"] == name);
    member.with_context(|| format!("node {name} is not a member"))
}

/// Requires that each shard keeps a replica in each zone once the current moves are complete.
pub(super) fn check_zones(status: &Value) -> Result<()> {
    for shard in status["shards"].as_array().context("no shards")? {
        let zones: BTreeSet<&str> = array_items(&shard["replicas"])
            .iter()
            .filter(|replica| replica["leaving"] == false)
            .filter_map(|replica| {
                array_items(&status["members"]).iter().find(|member| member["node"] == replica["node"])
            })
            .filter_map(|member| member["zone"].as_str())
            .collect();
        ensure!(zones.len() == ZONES, "I26 zones: shard {} has replicas only in {zones:?}", shard["shard"]);
    }
    Ok(())
}

/// Requires that all replicas serve and none is moving.
pub(super) fn check_replicas(status: &Value) -> Result<()> {
    let mut replicas =
        array_items(&status["shards"]).iter().flat_map(|shard| array_items(&shard["replicas"]));
    let all_serve = replicas.all(|replica| replica["state"] == "leader" || replica["state"] == "follower");
    ensure!(all_serve && array_items(&status["moves"]).is_empty(), "{status}");
    Ok(())
}

/// Rebalances as an operator would, because automatic rebalancing starts only after a minute.
pub(super) fn wait_until_balanced(api: &Api) -> Result<()> {
    wait_for("the cluster is healthy and balanced", || {
        let status = api.status()?;
        ensure!(is_healthy_status(&status, NODES), "{status}");
        check_replicas(&status)?;

        let started = api.post("/api/v1/cluster/rebalance")?;
        ensure!(array_items(&started["moves"]).is_empty(), "{started}");
        check_zones(&status)
    })
}
