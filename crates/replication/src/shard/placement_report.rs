//! Reports shards that wait for space, and shards whose quorum lies in one zone, in the status and
//! as metrics.

use std::collections::BTreeSet;
use std::time::Duration;

use model::message_markers::WAITING_FOR_SPACE;
use model::{Failure, ShardId};
use parking_lot::Mutex;
use storage::MetaWrite;
use topology::moves::Layout;

use crate::context::Context;
use crate::meta::Cluster;
use crate::raft::command::Command;
use crate::shard::LocalShards;
use crate::shard::placement::replica_layout_from_cluster_state;

/// The meta table key under which the meta group's leader lists the shards that wait for disk
/// space, so that every node can report them.
const WAITING_KEY: &[u8] = b"waiting-for-space";

/// How long a rejected node replacement is shown in the status. The replacing node keeps repeating
/// its request.
const REJECTION_LIFETIME: Duration = Duration::from_secs(15);

/// The shards of the last node replacement that this node has rejected for lack of space, and the
/// time of the rejection.
#[derive(Debug, Default)]
pub(crate) struct RejectedReplacement(Mutex<(Vec<ShardId>, Duration)>);

impl RejectedReplacement {
    pub(crate) fn record_rejected_node_replacement(&self, context: &Context, shards: Vec<ShardId>) {
        *self.0.lock() = (shards, context.clock.monotonic_time());
    }

    fn shards_of_recently_rejected_node_replacement(&self, context: &Context) -> Vec<ShardId> {
        let (shards, rejected_at) = &*self.0.lock();
        if context.clock.monotonic_time() < *rejected_at + REJECTION_LIFETIME {
            shards.clone()
        } else {
            Vec::new()
        }
    }
}

/// Formats shard ids as a comma-separated list for messages, such as `1, 4, 7`.
pub(crate) fn format_shard_list(shards: &[ShardId]) -> String {
    shards
        .iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(", ")
}

fn read_shards_waiting_for_disk_space(context: &Context) -> Result<String, Failure> {
    let stored = context
        .store
        .meta_table()
        .get(WAITING_KEY)?
        .unwrap_or_default();
    Ok(String::from_utf8_lossy(&stored).into_owned())
}

/// Stores the list of shards that wait for disk space in the meta state, if the list has changed.
pub(crate) async fn store_shards_waiting_for_disk_space(
    context: &Context,
    shards: &[ShardId],
) -> Result<(), Failure> {
    let shards = format_shard_list(shards);
    if shards == read_shards_waiting_for_disk_space(context)? {
        return Ok(());
    }

    let key = WAITING_KEY.to_vec();
    let write = if shards.is_empty() {
        tracing::info!("no shard is waiting for space any more");
        MetaWrite::Delete { key }
    } else {
        tracing::warn!(%shards, "shards are waiting for space for a new replica");
        MetaWrite::Put {
            key,
            value: shards.into_bytes(),
        }
    };
    context
        .commit_meta_command(&Command {
            conditions: Vec::new(),
            writes: vec![write],
        })
        .await
        .map(|_| ())
}

/// Returns the messages about placement problems for the cluster status.
pub(crate) fn replica_placement_warnings(local: &LocalShards, cluster: &Cluster) -> Vec<String> {
    let context = &local.context;
    let mut notes = Vec::new();
    match read_shards_waiting_for_disk_space(context) {
        Ok(shards) if shards.is_empty() => {}
        Ok(shards) => notes.push(format!(
            "shards {shards} are {WAITING_FOR_SPACE}: no node in the zone that needs a new replica reports enough room on its \
             disk, within retention-size and within --ingest.memory-limit; add a node, or raise what is scarce"
        )),
        Err(failure) => notes.push(format!("failed to read which shards are waiting for space: {failure}")),
    }

    let rejected = local
        .rejected_replacement
        .shards_of_recently_rejected_node_replacement(context);
    if !rejected.is_empty() {
        notes.push(format!(
            "shards {} are {WAITING_FOR_SPACE} on a node that is to replace a lost one: give it more disk space or memory, as its log says",
            format_shard_list(&rejected)
        ));
    }

    let layout = replica_layout_from_cluster_state(cluster);
    if lacks_zones(context, &layout) {
        notes.push(format!(
            "the zone of nodes {} is unknown, so the failure of one zone may cost a quorum: set --node.zone, or \
             cluster.readZones in the Helm chart",
            cluster.sorted_names(layout.nodes_without_zone()).join(", ")
        ));
    }
    let exposed = layout.shards_with_quorum_in_one_zone();
    if !exposed.is_empty() {
        notes.push(format!(
            "shards {} have their quorum in one zone and become unavailable if it fails; rebalancing corrects this once \
             three zones have nodes with room",
            format_shard_list(&exposed)
        ));
    }
    notes
}

/// Whether placement has a choice of nodes, and lacks zones that they are likely to have: pods have
/// one, and so have the peers of a node that names its own.
fn lacks_zones(context: &Context, layout: &Layout) -> bool {
    let zones = layout.nodes_by_zone();
    let nodes: usize = zones.values().map(BTreeSet::len).sum();
    zones.contains_key("")
        && (context.config.owns_name || zones.len() > 1)
        && (2..nodes).contains(&layout.replication_factor)
}

/// Updates the metrics on zones and on shards that wait for space.
pub(super) fn update_replica_placement_metrics(local: &LocalShards, cluster: &Cluster) {
    let context = &local.context;
    let metrics = &context.metrics;
    let layout = replica_layout_from_cluster_state(cluster);
    metrics.zones.set(layout.zone_count() as i64);
    let exposed = match lacks_zones(context, &layout) {
        true => layout.shards_at_risk_from_unknown_zones(),
        false => layout.shards_with_quorum_in_one_zone(),
    };
    metrics.quorum_in_one_zone.set(exposed.len() as i64);

    // If the list of waiting shards cannot be read, the gauge keeps its last value. The cluster
    // status reports the error.
    if let Ok(shards) = read_shards_waiting_for_disk_space(context) {
        let rejected = local
            .rejected_replacement
            .shards_of_recently_rejected_node_replacement(context)
            .len();
        metrics
            .waiting_for_space
            .set(shards.split_terminator(',').count().max(rejected) as i64);
    }
}
