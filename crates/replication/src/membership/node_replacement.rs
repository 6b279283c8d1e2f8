//! Rejects the replacement of a node if it would cost data. A replacement is final: the old node
//! can never return.

use std::sync::Arc;

use futures::future::join_all;
use model::{NodeId, size};
use topology::space::NodeSpace;

use super::{CHECK_INTERVAL, RPC_TIMEOUT};
use crate::context::COMMIT_RPC_TIMEOUT;
use crate::messages::Request;
use crate::meta::Cluster;
use crate::meta::members::Candidate;
use crate::shard::placement_report::format_shard_list;
use crate::shard::{LocalShards, placement};

/// Fails unless every shard that `lost` shares with other nodes confirms that it has a quorum. A
/// shard without a quorum could neither add the new replica nor get the old one back.
pub(super) async fn require_shard_quorums_without_node(
    local: &Arc<LocalShards>,
    cluster: &Cluster,
    lost: NodeId,
) -> Result<(), String> {
    let unreplicated = cluster.shards_stored_only_on(lost);
    let probes = cluster
        .replicas_on(lost)
        .into_iter()
        .filter(|(shard, ..)| !unreplicated.contains(shard) && !cluster.map.is_retired(*shard))
        .map(|(shard, ..)| async move {
            // Retry until the timeout, because an election can make a quorum probe fail immediately.
            let confirmation = async {
                while local.request_raft_read_index(shard).await.is_err() {
                    tokio::time::sleep(CHECK_INTERVAL).await;
                }
            };
            tokio::time::timeout(COMMIT_RPC_TIMEOUT / 2, confirmation)
                .await
                .is_err()
                .then_some(shard)
        });
    let unavailable: Vec<_> = join_all(probes.collect::<Vec<_>>())
        .await
        .into_iter()
        .flatten()
        .collect();
    if unavailable.is_empty() {
        return Ok(());
    }

    Err(format!(
        "shards {} have no quorum without node {:?}, and replacing it could make that final: start one of the unreachable \
         nodes with its data, or run `isobar cluster recover --lost=NODE,NODE` if they are permanently lost",
        format_shard_list(&unavailable),
        cluster.display_name(lost)
    ))
}

/// Fails unless the node `candidate` has enough disk space and memory for the replicas of the node `lost`.
pub(super) async fn require_room_on_replacement_node(
    local: &LocalShards,
    cluster: &Cluster,
    lost: NodeId,
    candidate: &Candidate,
) -> Result<(), String> {
    let context = &local.context;
    let mut replicas = cluster.replicas_on(lost);
    replicas.retain(|(.., placed)| !placed.leaving);
    if replicas.is_empty() {
        return Ok(());
    }

    let request =
        context.send_request_to_address(&candidate.address, &Request::Status, RPC_TIMEOUT);
    let status = match request.await {
        Ok(response) => response.node_status(),
        Err(error) => {
            return Err(format!(
                "failed to get the disk space of the new node: {error}"
            ));
        }
    };
    let (disk, usage) = status
        .and_then(|status| status.disk.zip(status.memory))
        .ok_or("the new node does not report its disk space and memory")?;

    let (layout, loads) = placement::collect_replica_layout(local, cluster).await;
    let mut needed = 0;
    for (shard, ..) in &replicas {
        needed += loads
            .get(shard)
            .ok_or_else(|| format!("the size of shard {shard} is not known yet"))?
            .0;
    }

    let others = layout.space.unwrap_or_default();
    let limit = placement::retention_size_limit_bytes(context, cluster, disk)
        .map(|limit| others.size_limit_for_replacement_node(limit));
    let space = NodeSpace {
        capacity: disk.free,
        limit,
        ..NodeSpace::default()
    };
    let memory = layout.memory.unwrap_or_default();
    let needed_memory: u64 = (replicas.iter())
        .filter_map(|(shard, ..)| memory.shards.get(shard))
        .sum();
    let format = |bytes: u64| size::format_byte_size(bytes.next_multiple_of(1 << 20));
    let lack = if !space.has_space_for(needed) {
        format!(
            "{}, and do not fit on the new disk or within retention-size; enlarge the disk or raise retention-size",
            format(needed)
        )
    } else if usage.used + needed_memory > usage.limit {
        format!(
            "{} of memory, and do not fit within its --ingest.memory-limit; raise that",
            format(needed_memory)
        )
    } else {
        return Ok(());
    };

    local.rejected_replacement.record_rejected_node_replacement(
        context,
        replicas.iter().map(|(shard, ..)| *shard).collect(),
    );
    Err(format!(
        "the replacement of node {:?} is waiting for space: its replicas need about {lack}",
        candidate.name
    ))
}
