//! Endpoints for the status, settings, membership and shard leaders of the cluster. Changes need
//! `--web.enable-admin-api` or the operator token, and those that can delete data need the former.

use axum::extract::State;
use axum::response::Response;
use model::seam::{
    ClusterStatus, MemberStatus, MoveStatus, PlannedMove, ReplicaStatus, ShardStatus,
};
use model::{Failure, NodeId, ShardId};

use crate::encode::{push_json_array, push_json_string, push_json_strings, push_unsigned};
use crate::error::ApiError;
use crate::http::body::success_response;
use crate::http::operator_token::ClusterAccess;
use crate::params::Params;
use crate::state::{RecoverRequest, SharedState};

fn push_node_id_json(out: &mut String, node: NodeId) {
    push_json_string(out, &format!("{:016x}", node.0));
}

fn push_json_bool_field(out: &mut String, name: &str, flag: bool) {
    out.push_str(&format!(",\"{name}\":{flag}"));
}

fn push_json_string_field(out: &mut String, name: &str, text: &str) {
    out.push_str(&format!(",\"{name}\":"));
    push_json_string(out, text);
}

fn push_json_number_field(out: &mut String, name: &str, number: u64) {
    out.push_str(&format!(",\"{name}\":"));
    push_unsigned(out, number);
}

fn push_member_status_json(out: &mut String, member: &MemberStatus) {
    out.push_str("{\"node\":");
    push_node_id_json(out, member.node);
    push_json_string_field(out, "name", &member.name);
    push_json_string_field(out, "zone", &member.zone);
    push_json_string_field(out, "address", &member.address);
    push_json_bool_field(out, "answers", member.is_reachable);
    push_json_bool_field(out, "metaVoter", member.meta_voter);
    push_json_bool_field(out, "metaLeader", member.meta_leader);
    push_json_number_field(out, "replicas", member.replicas as u64);
    push_json_number_field(out, "leads", member.led_shards as u64);
    push_json_bool_field(out, "stores", member.is_storage_node);
    push_json_bool_field(out, "drained", member.drained);
    push_json_bool_field(out, "diskFull", member.disk_full);
    push_json_bool_field(out, "stalled", member.is_stalled);
    if let Some(cold) = &member.cold_storage {
        out.push_str(",\"coldStorage\":{\"files\":");
        push_unsigned(out, cold.files);
        push_json_number_field(out, "bytes", cold.bytes);
        push_json_number_field(out, "waitingFiles", cold.waiting_files);
        push_json_number_field(out, "cacheBytes", cold.cache_bytes);
        out.push_str(",\"problems\":");
        push_json_strings(out, &cold.problems);
        out.push('}');
    }

    out.push_str(",\"drift\":");
    push_json_array(
        out,
        &member.drift,
        |out, (key, node_value, cluster_value)| {
            out.push_str("{\"setting\":");
            push_json_string(out, key);
            push_json_string_field(out, "node", node_value);
            push_json_string_field(out, "cluster", cluster_value);
            out.push('}');
        },
    );
    out.push('}');
}

fn push_replica_status_json(out: &mut String, replica: &ReplicaStatus) {
    out.push_str("{\"replica\":");
    push_unsigned(out, replica.replica.0);
    out.push_str(",\"node\":");
    push_node_id_json(out, replica.node);

    let view = replica.view.unwrap_or_default();
    let state = match replica.view {
        None => "unknown",
        Some(view) if view.quarantined => "quarantined",
        Some(view) if view.failed => "failed",
        Some(view) if view.is_leader => "leader",
        Some(view) if !view.is_voter => "learner",
        Some(view) if view.ready => "follower",
        Some(_) => "catching up",
    };

    push_json_string_field(out, "state", state);
    push_json_number_field(out, "applied", view.applied);
    push_json_number_field(out, "lag", replica.lag);
    push_json_bool_field(out, "leaving", replica.leaving);
    out.push('}');
}

fn push_shard_status_json(out: &mut String, shard: &ShardStatus) {
    out.push_str("{\"shard\":");
    push_unsigned(out, u64::from(shard.shard.0));
    out.push_str(",\"leader\":");
    match shard.leader {
        Some(node) => push_node_id_json(out, node),
        None => out.push_str("null"),
    }
    push_json_number_field(out, "missing", shard.missing as u64);
    out.push_str(",\"replicas\":");
    push_json_array(out, &shard.replicas, push_replica_status_json);
    out.push('}');
}

fn push_replica_move_status_json(out: &mut String, status: &MoveStatus) {
    out.push_str("{\"shard\":");
    push_unsigned(out, u64::from(status.shard.0));
    push_json_string_field(out, "from", &status.from);
    push_json_string_field(out, "to", &status.to);
    push_json_number_field(out, "bytes", status.bytes);
    push_json_number_field(out, "total", status.total);
    out.push_str(",\"secondsLeft\":");
    match status.seconds_left {
        Some(seconds) => push_unsigned(out, seconds),
        None => out.push_str("null"),
    }
    out.push('}');
}

fn push_cluster_status_json(
    out: &mut String,
    status: &ClusterStatus,
    notes: &[String],
    capacity: &[String],
) {
    out.push_str("{\"name\":");
    push_json_string(out, &status.name);
    push_json_string_field(out, "id", &format!("{:016x}", status.id));
    push_json_string_field(out, "node", &format!("{:016x}", status.node.0));
    push_json_string_field(out, "waitsFor", &status.waits_for);
    out.push_str(",\"notes\":");
    push_json_strings(out, notes);
    out.push_str(",\"capacity\":");
    push_json_strings(out, capacity);

    let without_leader = status
        .shards
        .iter()
        .filter(|shard| shard.leader.is_none())
        .count();
    push_json_number_field(out, "shardsWithoutLeader", without_leader as u64);
    let under_replicated = status
        .shards
        .iter()
        .filter(|shard| shard.missing > 0)
        .count();
    push_json_number_field(out, "underReplicatedShards", under_replicated as u64);
    push_json_string_field(out, "scrub", &status.scrub);
    push_json_string_field(out, "splits", &status.splits);

    push_json_number_field(out, "settingsVersion", status.settings_version);
    out.push_str(",\"settings\":{");
    for (index, (key, value)) in status.settings.iter().enumerate() {
        if index > 0 {
            out.push(',');
        }
        push_json_string(out, key);
        out.push(':');
        push_json_string(out, value);
    }

    out.push_str("},\"members\":");
    push_json_array(out, &status.members, push_member_status_json);
    out.push_str(",\"moves\":");
    push_json_array(out, &status.moves, push_replica_move_status_json);
    out.push_str(",\"shards\":");
    push_json_array(out, &status.shards, push_shard_status_json);
    out.push('}');
}

/// Returns this node's view of the cluster. Also responds while the node is starting or discovering
/// its cluster.
pub(crate) async fn get_cluster_status(State(state): SharedState) -> Response {
    let (status, capacity) = tokio::join!(
        state.cluster.cluster_status(),
        state.cluster.describe_capacity()
    );
    let notes = state.cluster.admin_status_notices();
    success_response(|out| push_cluster_status_json(out, &status, &notes, &capacity))
}

/// `POST cluster/settings?KEY=VALUE&…`: changes settings that must be equal on all nodes.
pub(crate) async fn change_cluster_settings(
    State(state): SharedState,
    access: ClusterAccess,
    params: Params,
) -> Result<Response, ApiError> {
    let changes: Vec<(String, String)> = params.name_value_pairs().to_vec();
    if changes.is_empty() {
        return Err(Failure::invalid("no setting provided: cluster/settings?KEY=VALUE").into());
    }
    if state.cluster.may_settings_delete_samples(&changes)? {
        access.require_admin_api()?;
    }
    state.cluster.change_cluster_settings(changes).await?;
    Ok(success_response(|out| out.push_str("{}")))
}

fn parse_shard_param(params: &Params) -> Result<ShardId, Failure> {
    let shard = params.get("shard");
    let to_failure =
        |_| Failure::invalid(format!("parameter shard: {shard:?} is not a shard number"));
    shard.parse().map(ShardId).map_err(to_failure)
}

/// `POST cluster/transfer_leader?shard=N&node=NAME`: transfers the leadership of a shard to a node.
pub(crate) async fn transfer_leader(
    State(state): SharedState,
    _: ClusterAccess,
    params: Params,
) -> Result<Response, ApiError> {
    let shard = parse_shard_param(&params)?;
    let node = params.get("node").to_owned();
    state.cluster.transfer_leader(shard, node).await?;
    Ok(success_response(|out| out.push_str("{}")))
}

/// `POST cluster/remove?node=NAME`: permanently removes a node that holds no replicas from the
/// cluster.
pub(crate) async fn remove_node(
    State(state): SharedState,
    _: ClusterAccess,
    params: Params,
) -> Result<Response, ApiError> {
    state
        .cluster
        .remove_node(params.get("node").to_owned())
        .await?;
    Ok(success_response(|out| out.push_str("{}")))
}

/// `POST cluster/replace?node=NAME`: allows a new node with the same name and an empty data
/// directory to replace a lost node.
pub(crate) async fn replace_node(
    State(state): SharedState,
    _: ClusterAccess,
    params: Params,
) -> Result<Response, ApiError> {
    state
        .cluster
        .replace_node(params.get("node").to_owned())
        .await?;
    Ok(success_response(|out| out.push_str("{}")))
}

/// `POST cluster/release_snapshot?name=NAME`: stops keeping cold objects for a snapshot.
pub(crate) async fn release_snapshot(
    State(state): SharedState,
    access: ClusterAccess,
    params: Params,
) -> Result<Response, ApiError> {
    access.require_admin_api()?;
    state
        .cluster
        .release_snapshot(params.get("name").to_owned())
        .await?;
    Ok(success_response(|out| out.push_str("{}")))
}

/// `POST cluster/recover?lost=NAME,NAME&accept_data_loss=BOOL&allow_empty_shards=BOOL`: recovers
/// the cluster from the permanent loss of nodes.
pub(crate) async fn recover_cluster(
    State(state): SharedState,
    _: ClusterAccess,
    params: Params,
) -> Result<Response, ApiError> {
    let request = RecoverRequest {
        lost: params
            .get("lost")
            .split(',')
            .map(|name| name.trim().to_owned())
            .collect(),
        accept_data_loss: params.parse_bool_flag("accept_data_loss")?,
        allow_empty_shards: params.parse_bool_flag("allow_empty_shards")?,
    };
    if request.lost.iter().any(String::is_empty) {
        return Err(
            Failure::invalid("parameter lost: expected node names, separated by commas").into(),
        );
    }

    let recover = state
        .recover
        .as_ref()
        .ok_or_else(|| Failure::invalid("this process belongs to no cluster"))?;
    let steps = recover(request).await?;
    Ok(success_response(|out| {
        out.push_str("{\"steps\":");
        push_json_array(out, &steps, |out, step| push_json_string(out, step));
        out.push('}');
    }))
}

/// `POST cluster/move?shard=N&from=NAME&to=NAME`: starts moving a replica of a shard between two
/// nodes.
pub(crate) async fn move_replica(
    State(state): SharedState,
    _: ClusterAccess,
    params: Params,
) -> Result<Response, ApiError> {
    let from = params.get("from").to_owned();
    let to = params.get("to").to_owned();
    state
        .cluster
        .start_replica_move(parse_shard_param(&params)?, from, to)
        .await?;
    Ok(success_response(|out| out.push_str("{}")))
}

/// `POST cluster/drain?node=NAME&fewer_zones=BOOL`: starts moving all replicas off a node.
pub(crate) async fn drain_node(
    State(state): SharedState,
    _: ClusterAccess,
    params: Params,
) -> Result<Response, ApiError> {
    let fewer_zones = params.parse_bool_flag("fewer_zones")?;
    state
        .cluster
        .set_drained(params.get("node").to_owned(), true, fewer_zones)
        .await?;
    Ok(success_response(|out| out.push_str("{}")))
}

/// `POST cluster/undrain?node=NAME`: lets a drained node hold replicas again.
pub(crate) async fn undrain_node(
    State(state): SharedState,
    _: ClusterAccess,
    params: Params,
) -> Result<Response, ApiError> {
    state
        .cluster
        .set_drained(params.get("node").to_owned(), false, false)
        .await?;
    Ok(success_response(|out| out.push_str("{}")))
}

/// `POST cluster/rebalance?dry_run=BOOL`: returns the replica moves that were started, or that a
/// dry run would start, and why the load stays uneven after them.
pub(crate) async fn rebalance_replicas(
    State(state): SharedState,
    _: ClusterAccess,
    params: Params,
) -> Result<Response, ApiError> {
    let result = state
        .cluster
        .rebalance_replicas(params.parse_bool_flag("dry_run")?)
        .await?;
    Ok(success_response(|out| {
        out.push_str("{\"moves\":");
        push_json_array(out, &result.moves, push_planned_replica_move_json);
        out.push_str(",\"obstacles\":");
        push_json_strings(out, &result.obstacles);
        out.push('}');
    }))
}

fn push_planned_replica_move_json(out: &mut String, planned: &PlannedMove) {
    out.push_str("{\"shard\":");
    push_unsigned(out, u64::from(planned.shard.0));
    push_json_string_field(out, "from", &planned.from);
    push_json_string_field(out, "to", &planned.to);
    push_json_number_field(out, "bytes", planned.bytes);
    out.push('}');
}
