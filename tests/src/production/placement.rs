//! Checks of the replica placement in the cluster status.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::client::{Api, items};
use super::wait::wait_for;
use super::{NODES, ZONES};
use crate::cluster::shows_whole;

pub(super) fn member<'a>(status: &'a Value, name: &str) -> Result<&'a Value> {
    let member = items(&status["members"]).iter().find(|member| member["name"] == name);
    member.with_context(|| format!("node {name} is not a member"))
}

/// Requires that each shard keeps a replica in each zone once the current moves are complete.
pub(super) fn check_zones(status: &Value) -> Result<()> {
    for shard in status["shards"].as_array().context("no shards")? {
        let zones: BTreeSet<&str> = items(&shard["replicas"])
            .iter()
            .filter(|replica| replica["leaving"] == false)
            .filter_map(|replica| {
                items(&status["members"]).iter().find(|member| member["node"] == replica["node"])
            })
            .filter_map(|member| member["zone"].as_str())
            .collect();
        ensure!(zones.len() == ZONES, "I26 zones: shard {} has replicas only in {zones:?}", shard["shard"]);
    }
    Ok(())
}

/// Requires that all replicas serve and none is moving.
pub(super) fn check_replicas(status: &Value) -> Result<()> {
    let mut replicas = items(&status["shards"]).iter().flat_map(|shard| items(&shard["replicas"]));
    let all_serve = replicas.all(|replica| replica["state"] == "leader" || replica["state"] == "follower");
    ensure!(all_serve && items(&status["moves"]).is_empty(), "{status}");
    Ok(())
}

/// Rebalances as an operator would, because automatic rebalancing starts only after a minute.
pub(super) fn wait_until_balanced(api: &Api) -> Result<()> {
    wait_for("the cluster is healthy and balanced", || {
        let status = api.status()?;
        ensure!(shows_whole(&status, NODES), "{status}");
        check_replicas(&status)?;

        let started = api.post("/api/v1/cluster/rebalance")?;
        ensure!(items(&started["moves"]).is_empty(), "{started}");
        check_zones(&status)
    })
}
