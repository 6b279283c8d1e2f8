//! The permanent loss of two nodes that share a shard, and `isobar cluster recover`.

use anyhow::{Context as _, Result, bail, ensure};
use model::time::format_rfc3339;
use serde_json::Value;
use testkit::http::percent_encode;

use super::client::{Api, json_array_items};
use super::placement::find_member;
use super::wait::now_ms;
use super::{NODES, Production, SHARDS};

pub(super) fn lose_quorum_and_recover(production: &mut Production) -> Result<()> {
    let status = production.random_node_api().cluster_status()?;
    let shard = &status["shards"][production.random.below(SHARDS as usize)];
    let [first, second, survivor] = nodes_hosting_shard(production, &status, shard)?[..] else {
        bail!("expected three replicas: {shard}");
    };
    let api = Api::for_node(&production.cluster, survivor);

    // Pause replica repair, which would preserve the quorum if it ran between the two node
    // failures.
    pause_replica_repair_until(&api, now_ms() + 3_600_000)?;
    production
        .size_limit
        .raise_retention_size_to_default(&production.cluster)?;

    // Once the first of the three replicas is killed, every write needs the final survivor for its
    // quorum. The survivor thus has all acknowledged writes, and the recovery must keep them.
    production.cluster.kill_node(first)?;
    production.await_progress_and_verify_workloads()?;
    production.cluster.kill_node(second)?;

    let lost = [first, second]
        .map(|node| production.cluster.node_name(node))
        .join(",");
    let report = api.post_without_body(&format!(
        "/api/v1/cluster/recover?lost={lost}&accept_data_loss=true"
    ))?;
    // The survivor may already have copied its log to a new replica, which is then as good.
    let step = format!("shard {} continues from node ", shard["shard"]);
    ensure!(
        report.to_string().contains(&step),
        "no shard had lost its quorum: {report}"
    );
    production.await_progress_and_verify_workloads()?;

    pause_replica_repair_until(&api, now_ms())?;
    production.cluster.replace_stopped_node(first)?;
    production.cluster.replace_stopped_node(second)
}

fn nodes_hosting_shard(
    production: &Production,
    status: &Value,
    shard: &Value,
) -> Result<Vec<usize>> {
    let node_of = |replica: &Value| {
        let has_replica = |node: &usize| {
            find_member(status, production.cluster.node_name(*node))
                .is_ok_and(|member| member["node"] == replica["node"])
        };
        (0..NODES)
            .find(has_replica)
            .with_context(|| format!("no node has the replica {replica}"))
    };
    json_array_items(&shard["replicas"])
        .iter()
        .map(node_of)
        .collect()
}

fn pause_replica_repair_until(api: &Api, time_ms: i64) -> Result<()> {
    api.post_without_body(&format!(
        "/api/v1/cluster/settings?maintenance-until={}",
        percent_encode(&format_rfc3339(time_ms))
    ))
    .map(drop)
}
