//! A snapshot of the whole cluster's data that can be started as a standalone node.
//!
//! The node that receives the request takes a linearizable read index of each shard, so the
//! snapshot contains everything acknowledged before the call. It collects each shard's state at or
//! after that index: from its own database, by sharing its files, or from a peer, as in catch-up.
//!
//! Separate snapshots of each node would be from different moments and could hold different entries
//! at one index. The snapshot therefore becomes a single-member cluster: new cluster and node ids,
//! one voter per group, and one more entry in each group that records this, with the log purged up
//! to it. Nodes can join it; it and the nodes of the old cluster reject each other.
//!
//! An incomplete snapshot is named `….part`; those are removed at the next start and before the
//! next snapshot.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;
use std::sync::Arc;

use futures::future::join_all;
use model::{Failure, LogIndex, NodeId, ReplicaId, ShardId, time};
use prometheus_client::registry::Registry;
use storage::{CheckedUpTo, IncomingState, Store, Subject};

use super::new_cluster::{NewNode, RestorePart, ShardLocation};
use super::{NodeParts, Replication, snapshot_pins};
use crate::ReplicationError;
use crate::context::Context;
use crate::data_dir::{
    Identity, random_nonzero_id, remove_partial_snapshots, write_identity_to_node_file,
};
use crate::error::RETRY_AFTER;
use crate::messages::{Request, Response};
use crate::meta::Cluster;
use crate::meta::settings::RestoreMode;
use crate::raft::target::Target;
use crate::shard::{LocalShards, catch_up};

/// The timeout for a node to report the size of its shards.
const SIZE_REQUEST_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(2);

/// Creates a snapshot and returns its name under `snapshots/` in the data directory.
pub(super) async fn create_snapshot(parts: &NodeParts) -> Result<String, Failure> {
    let NodeParts { context, local, .. } = parts;
    let Ok(_guard) = parts.snapshot_lock.try_lock() else {
        return Err(Failure::unavailable(
            "another snapshot is in progress",
            RETRY_AFTER * 10,
        ));
    };

    super::incomplete_restore::fail_if_restore_is_incomplete(context)?;
    let cluster = context.cluster_state()?;
    let shards = cluster.map.all_shards();
    let reads = shards
        .iter()
        .map(|shard| async move { (*shard, local.request_raft_read_index(*shard).await) });
    let mut read_indexes = Vec::new();
    let mut errors = Vec::new();
    for (shard, index) in join_all(reads.collect::<Vec<_>>()).await {
        match index {
            Ok(index) => read_indexes.push((shard, index)),
            Err(failure) => errors.push(failure.message),
        }
    }
    if !errors.is_empty() {
        let reason = format!("a snapshot requires all shards: {}", errors.join("; "));
        return Err(Failure::unavailable(reason, RETRY_AFTER * 2));
    }

    // Name the snapshot as Prometheus does: a timestamp and a unique number.
    let now: String = time::format_rfc3339(context.clock.now_ms())
        .chars()
        .take(19)
        .collect();
    let name = format!(
        "{}Z-{:016x}",
        now.replace(['-', ':'], ""),
        random_nonzero_id()
    );
    let snapshots_dir = context.data_dir.snapshots_dir();
    remove_partial_snapshots(&snapshots_dir)?;

    let partial_dir = snapshots_dir.join(format!("{name}.part"));
    let final_dir = snapshots_dir.join(&name);
    let result = async {
        let epoch = cluster.map.epoch();
        build_cluster_snapshot(local, cluster, read_indexes, &partial_dir).await?;
        if crate::split::cluster_state_with_current_map(local)
            .await?
            .map
            .epoch()
            != epoch
        {
            let reason = "a shard was split during the snapshot; try again";
            return Err(Failure::unavailable(reason, RETRY_AFTER));
        }
        snapshot_pins::pin_objects(context, &partial_dir, &name).await?;
        let failed = ReplicationError::io(final_dir.display().to_string(), "rename snapshot");
        std::fs::rename(&partial_dir, &final_dir)
            .and_then(|()| File::open(&snapshots_dir)?.sync_all())
            .map_err(|error| Failure::from(failed(error)))
    };

    if let Err(failure) = result.await {
        // Remove the partial snapshot, and report the original failure even if the cleanup fails.
        let _ = remove_partial_snapshots(&snapshots_dir);
        return Err(failure);
    }
    Ok(name)
}

async fn build_cluster_snapshot(
    local: &Arc<LocalShards>,
    cluster: Arc<Cluster>,
    read_indexes: Vec<(ShardId, LogIndex)>,
    partial_dir: &Path,
) -> Result<(), Failure> {
    let mut locations = BTreeMap::new();
    let mut remote_shards = Vec::new();
    for (shard, index) in read_indexes {
        // The local replica may need a moment to apply the read index.
        let caught_up = match local.ready_replica(shard) {
            Some(handle) => handle
                .group
                .wait_applied(index, local.context.config.leader_wait)
                .await
                .ok()
                .map(|()| handle),
            None => None,
        };

        match caught_up {
            Some(handle) => {
                if let Target::Shard(replica) = handle.group.state_machine()
                    && let Some(corruption) = replica.first_corruption_message()
                {
                    return Err(Failure::unavailable(
                        format!("a snapshot requires intact replicas: {corruption}"),
                        RETRY_AFTER,
                    ));
                }
                locations.insert(shard, ShardLocation::Local(ReplicaId(handle.group.id.0)));
            }
            None => remote_shards.push((shard, index)),
        }
    }

    // The snapshots of remote shards are first downloaded and then copied into the database, so
    // they temporarily need twice their size on disk.
    let size = estimate_remote_shard_bytes(local, &remote_shards).await;
    local
        .context
        .disk_guard
        .check_disk_space_for(size.saturating_mul(2))?;
    for (shard, index) in remote_shards {
        let dir = partial_dir.join("incoming").join(shard.0.to_string());
        let state = fetch_shard_snapshot_from_replica(local, shard, index, &dir).await?;
        locations.insert(shard, ShardLocation::Fetched(Box::new(state)));
    }

    let task_local = Arc::clone(local);
    let dir = partial_dir.to_path_buf();
    let copied = local.context.raft.pool.run_blocking(move || {
        task_local.flush_all_shards()?;
        write_snapshot_data_directory(&task_local.context, &cluster, locations, &dir)?;
        Ok::<_, Failure>(())
    });
    copied.await?
}

/// Estimates the total size of `shards` in bytes, by querying the nodes that they would be fetched
/// from.
async fn estimate_remote_shard_bytes(local: &LocalShards, shards: &[(ShardId, LogIndex)]) -> u64 {
    let mut by_node: BTreeMap<NodeId, Vec<ShardId>> = BTreeMap::new();
    for (shard, _) in shards {
        if let Some(node) = local.remote_replica_nodes(*shard).first() {
            by_node.entry(*node).or_default().push(*shard);
        }
    }

    let requests = by_node.into_iter().map(|(node, shards)| async move {
        // A node that does not report its size counts as 0 bytes; disk space is checked again as
        // the data arrives.
        match local
            .context
            .send_request(node, &Request::Size(shards), SIZE_REQUEST_TIMEOUT)
            .await
        {
            Ok(Response::Size(bytes)) => bytes,
            _ => 0,
        }
    });
    join_all(requests.collect::<Vec<_>>())
        .await
        .into_iter()
        .sum()
}

/// Estimates the total size of the local replicas of `shards`, in bytes.
pub(crate) fn estimate_local_shard_bytes(context: &Context, shards: &[ShardId]) -> u64 {
    let running = context.running_shards();
    let requested = running
        .iter()
        .filter(|(shard, _)| shards.contains(shard))
        .count() as u64;
    context.store.disk_bytes() * requested / (running.len() as u64).max(1)
}

/// Fetches a shard's state at or after `index` from any replica that has it, trying the leader
/// first.
async fn fetch_shard_snapshot_from_replica(
    local: &LocalShards,
    shard: ShardId,
    index: LogIndex,
    dir: &Path,
) -> Result<IncomingState, Failure> {
    let mut last_failure = Failure::unavailable(
        format!("shard {shard} has no replica known to this node"),
        RETRY_AFTER,
    );
    for node in local.remote_replica_nodes(shard) {
        let fetched = catch_up::fetch_raft_snapshot_from_peer(
            &local.context,
            Subject::Shard(shard),
            &format!("shard {shard}"),
            dir,
            node,
        )
        .await;
        match fetched {
            Ok(incoming)
                if incoming
                    .snapshot_index_and_raft_state()
                    .is_some_and(|(mark, _)| *mark >= index) =>
            {
                return Ok(incoming);
            }
            Ok(_) => {
                let reason = format!(
                    "node {:016x} has not applied entry {index} of shard {shard}",
                    node.0
                );
                last_failure = Failure::unavailable(reason, RETRY_AFTER);
            }
            Err(failure) => last_failure = failure,
        }
    }
    Err(last_failure)
}

fn write_snapshot_data_directory(
    context: &Context,
    cluster: &Cluster,
    locations: BTreeMap<ShardId, ShardLocation>,
    dir: &Path,
) -> Result<(), ReplicationError> {
    let failed = |action: &'static str| ReplicationError::io(dir.display().to_string(), action);
    std::fs::create_dir_all(dir).map_err(failed("create"))?;
    context.store.create_database_checkpoint(&dir.join("db"))?;
    let store = Store::open(
        &dir.join("db"),
        context.config.store.clone(),
        &mut Registry::default(),
    )?;
    verify_snapshot_has_day_files(&store, &locations)?;

    let member = context.local_node_join_info().into_member(0);
    let (node, membership_state) = NewNode {
        original: cluster,
        id: random_nonzero_id(),
        cold_object_list: snapshot_pins::OBJECT_LIST_FILE,
        member,
        part: RestorePart::default(),
        mode: RestoreMode::Hold,
        shards: locations,
    }
    .create_data_dir(dir, store)?;
    write_identity_to_node_file(
        dir,
        &Identity {
            node,
            membership: membership_state,
            ..context.data_dir.identity()
        },
    )?;

    let incoming = dir.join("incoming");
    if incoming.is_dir() {
        std::fs::remove_dir_all(&incoming).map_err(failed("clean up"))?;
    }
    File::open(dir)
        .and_then(|dir| dir.sync_all())
        .map_err(failed("sync"))
}

/// Fails if the snapshot's `store` lacks a day file (a file with samples of one day) of a local
/// shard. The RocksDB checkpoint that created `store` does not detect that, because it links
/// whichever files exist.
fn verify_snapshot_has_day_files(
    store: &Arc<Store>,
    locations: &BTreeMap<ShardId, ShardLocation>,
) -> Result<(), ReplicationError> {
    for (id, location) in locations {
        let ShardLocation::Local(replica) = location else {
            continue;
        };
        let shard = store.get_or_open_shard(*id, *replica)?;
        for day in shard.stored_days() {
            shard.verify_checksums(Some(day), Some(CheckedUpTo::File(0)), 1)?;
        }
    }
    Ok(())
}

impl Replication {
    /// Creates a snapshot in a separate task, so that it completes even if the caller is cancelled.
    /// Returns its name.
    pub(super) async fn take_snapshot(&self) -> Result<String, Failure> {
        if !self.parts.context.config.is_storage_node {
            return Err(Failure::invalid(
                "this node stores no data (--role): request the snapshot from a node that does",
            ));
        }
        let parts = Arc::clone(&self.parts);
        let task = self
            .parts
            .context
            .raft
            .data_runtime
            .spawn(async move { create_snapshot(&parts).await });
        task.await
            .unwrap_or_else(|error| Err(Failure::internal(error.to_string())))
    }
}
