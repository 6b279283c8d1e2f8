//! A snapshot of the whole cluster's data that can be started as a standalone node.
//!
//! The requested node takes a linearizable read index of each shard, so the snapshot contains everything acknowledged before
//! the call. It collects each shard's state at or after that index: from its own database, by sharing its files, or from a
//! peer, as in catch-up. Separate snapshots of each node would be from different moments and could hold different entries at
//! one index. The snapshot therefore becomes a single-member cluster: new cluster and node ids, one voter per group, and one
//! more entry in each group that records this, with the log purged up to it. Nodes can join it; it and the nodes of the old
//! cluster reject each other.
//!
//! An incomplete snapshot is named `….part`; those are removed at the next start and before the next snapshot.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;
use std::sync::Arc;

use futures::future::join_all;
use model::{Failure, LogIndex, NodeId, ReplicaId, ShardId, time};
use prometheus_client::registry::Registry;
use storage::{CheckedUpTo, IncomingState, Store, Subject};

use super::new_cluster::{NewNode, RestorePart, ShardLocation};
use super::{NodeParts, Replication};
use crate::ReplicationError;
use crate::context::Context;
use crate::data_dir::{Identity, random, remove_parts, write_identity};
use crate::error::RETRY;
use crate::messages::{Request, Response};
use crate::meta::Cluster;
use crate::meta::settings::RestoreMode;
use crate::raft::target::Target;
use crate::shard::{LocalShards, catch_up};

/// How long a node may take to say how large its shards are.
const ANSWER: std::time::Duration = std::time::Duration::from_secs(2);

/// Makes the copy and gives its name below `snapshots/` of the data folder.
pub(super) async fn take(parts: &NodeParts) -> Result<String, Failure> {
    let NodeParts { context, local, .. } = parts;
    let Ok(_one) = parts.snapshotting.try_lock() else {
        return Err(Failure::unavailable("another snapshot is in progress", RETRY * 10));
    };
    let cluster = context.cluster()?;
    let shards = cluster.map.all_shards();
    let read = shards.iter().map(|shard| async move { (*shard, local.read_index(*shard).await) });
    let (mut points, mut missing) = (Vec::new(), Vec::new());
    for (shard, index) in join_all(read.collect::<Vec<_>>()).await {
        match index {
            Ok(index) => points.push((shard, index)),
            Err(failure) => missing.push(failure.message),
        }
    }
    if !missing.is_empty() {
        let reason = format!("a snapshot requires all shards: {}", missing.join("; "));
        return Err(Failure::unavailable(reason, RETRY * 2));
    }
    // As upstream names them: a time and a number that no other has.
    let now: String = time::format_rfc3339(context.clock.now_ms()).chars().take(19).collect();
    let name = format!("{}Z-{:016x}", now.replace(['-', ':'], ""), random());
    let all = context.folder.snapshots_dir();
    remove_parts(&all)?;
    let (part, whole) = (all.join(format!("{name}.part")), all.join(&name));
    let made = make(local, cluster, points, &part).await.and_then(|()| {
        std::fs::rename(&part, &whole)
            .and_then(|()| File::open(&all)?.sync_all())
            .map_err(ReplicationError::io(whole.display().to_string(), "rename snapshot"))?;
        Ok(())
    });
    if let Err(failure) = made {
        // Half a copy is none; what stopped it is what is told.
        let _ = remove_parts(&all);
        return Err(failure);
    }
    Ok(name)
}

async fn make(
    local: &Arc<LocalShards>,
    cluster: Arc<Cluster>,
    points: Vec<(ShardId, LogIndex)>,
    part: &Path,
) -> Result<(), Failure> {
    let (mut found, mut elsewhere) = (BTreeMap::new(), Vec::new());
    for (shard, index) in points {
        // What was there a moment ago may need a moment here.
        let caught_up = match local.ready_replica(shard) {
            Some(handle) => {
                handle.group.wait_applied(index, local.context.config.leader_wait).await.ok().map(|()| handle)
            }
            None => None,
        };
        match caught_up {
            Some(handle) => {
                if let Target::Shard(replica) = handle.group.target()
                    && let Some(corruption) = replica.damage()
                {
                    return Err(Failure::unavailable(
                        format!("a snapshot requires intact replicas: {corruption}"),
                        RETRY,
                    ));
                }
                found.insert(shard, ShardLocation::Here(ReplicaId(handle.group.id.0)));
            }
            None => elsewhere.push((shard, index)),
        }
    }
    // Fetched, and then stored beside: twice their size for a while.
    let size = sizes(local, &elsewhere).await;
    local.context.guard.expect_room(size.saturating_mul(2))?;
    for (shard, index) in elsewhere {
        let dir = part.join("incoming").join(shard.0.to_string());
        found.insert(shard, ShardLocation::Fetched(fetch(local, shard, index, &dir).await?));
    }
    let (copying, dir) = (Arc::clone(local), part.to_path_buf());
    let copied = local.context.raft.pool.run_blocking(move || {
        copying.flush_all()?;
        copy(&copying.context, &cluster, found, &dir)?;
        Ok::<_, Failure>(())
    });
    copied.await?
}

/// About how many bytes the states of `shards` have, as the nodes that may give them say.
async fn sizes(local: &LocalShards, shards: &[(ShardId, LogIndex)]) -> u64 {
    let mut by_node: BTreeMap<NodeId, Vec<ShardId>> = BTreeMap::new();
    for (shard, _) in shards {
        if let Some(node) = local.others(*shard).first() {
            by_node.entry(*node).or_default().push(*shard);
        }
    }
    let asked = by_node.into_iter().map(|(node, shards)| async move {
        // What is not known is looked at as it comes.
        match local.context.request(node, &Request::Size(shards), ANSWER).await {
            Ok(Response::Size(bytes)) => bytes,
            _ => 0,
        }
    });
    join_all(asked.collect::<Vec<_>>()).await.into_iter().sum()
}

/// About how many bytes the states of `shards` have here.
pub(crate) fn size_of(context: &Context, shards: &[ShardId]) -> u64 {
    let here = context.running_shards();
    let asked = here.iter().filter(|(shard, _)| shards.contains(shard)).count() as u64;
    context.store.disk_bytes() * asked / (here.len() as u64).max(1)
}

/// Fetches a shard's state, at `index` or after it, from whichever replica can give that, its leader first.
async fn fetch(
    local: &LocalShards,
    shard: ShardId,
    index: LogIndex,
    dir: &Path,
) -> Result<IncomingState, Failure> {
    let mut last = Failure::unavailable(format!("shard {shard} has no replica known to this node"), RETRY);
    for node in local.others(shard) {
        let fetched =
            catch_up::fetch(&local.context, Subject::Shard(shard), &format!("shard {shard}"), dir, node)
                .await;
        match fetched {
            Ok(incoming) if incoming.mark().is_some_and(|(mark, _)| *mark >= index) => return Ok(incoming),
            Ok(_) => {
                let reason = format!("node {:016x} has not applied entry {index} of shard {shard}", node.0);
                last = Failure::unavailable(reason, RETRY);
            }
            Err(failure) => last = failure,
        }
    }
    Err(last)
}

fn copy(
    context: &Context,
    cluster: &Cluster,
    found: BTreeMap<ShardId, ShardLocation>,
    dir: &Path,
) -> Result<(), ReplicationError> {
    let failed = |what: &'static str| ReplicationError::io(dir.display().to_string(), what);
    std::fs::create_dir_all(dir).map_err(failed("create"))?;
    context.store.checkpoint(&dir.join("db"))?;
    let store = Store::open(&dir.join("db"), context.config.store.clone(), &mut Registry::default())?;
    check_day_files(&store, &found)?;
    let member = context.candidate().into_member(0);
    let (node, standing) = NewNode {
        original: cluster,
        member,
        part: RestorePart::default(),
        mode: RestoreMode::Hold,
        shards: found,
    }
    .create(dir, store)?;
    write_identity(dir, &Identity { node, standing, ..context.folder.identity() }, context.folder.format())?;
    let incoming = dir.join("incoming");
    if incoming.is_dir() {
        std::fs::remove_dir_all(&incoming).map_err(failed("clean up"))?;
    }
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(failed("sync"))
}

/// Fails if the copied `store` lacks a day file of a local shard. A checkpoint links whatever files there are.
fn check_day_files(
    store: &Arc<Store>,
    found: &BTreeMap<ShardId, ShardLocation>,
) -> Result<(), ReplicationError> {
    for (id, location) in found {
        let ShardLocation::Here(replica) = location else { continue };
        let shard = store.shard(*id, *replica)?;
        for day in shard.data_days() {
            shard.check(Some(day), Some(CheckedUpTo::File(0)), 1)?;
        }
    }
    Ok(())
}

impl Replication {
    /// See `take`; goes on to its end when nobody waits for it any more.
    pub(super) async fn take_snapshot(&self) -> Result<String, Failure> {
        if !self.parts.context.config.stores {
            return Err(Failure::invalid(
                "this node stores no data (--role): request the snapshot from a node that does",
            ));
        }
        let parts = Arc::clone(&self.parts);
        let taken = self.parts.context.raft.data.spawn(async move { take(&parts).await });
        taken.await.unwrap_or_else(|error| Err(Failure::internal(error.to_string())))
    }
}
