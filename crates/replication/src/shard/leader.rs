//! Shard operations other than writes that run on the leader: leadership transfer, deletion,
//! replacement and fencing. Any node may request them.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use model::seam::Fence;
use model::{Code, Failure, NodeId, ShardId};
use storage::{Shard, StorageError};

use crate::error::RETRY_AFTER;
use crate::messages::{Deletion, Replacement, Request, Response};
use crate::raft::group::LeaderError;
use crate::shard::LocalShards;
use crate::shard::route::{AttemptOutcome, no_shard_leader_error};

/// How long a shard's leader may take to execute a request.
const LEADER_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a leadership transfer may take.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);

/// Transfers the leadership of a shard that this node leads to the node `to`.
///
/// Responds with `Refused` if that node's disk is full or its replica is unhealthy, because a retry
/// would not help. A replica that merely lags causes a retryable error, as it may catch up soon.
pub(crate) async fn transfer_shard_leadership(
    local: &LocalShards,
    shard: ShardId,
    to: NodeId,
) -> Result<Response, LeaderError> {
    let running = local
        .context
        .running_shards()
        .into_iter()
        .find(|(id, _)| *id == shard);
    let Some((_, group)) = running else {
        return Err(LeaderError::NotLeader(None));
    };
    if group.leader_term().is_none() {
        return Err(LeaderError::NotLeader(
            group.known_leader().map(|(_, node)| node),
        ));
    }
    if to == local.context.node {
        return Ok(Response::Done);
    }

    let membership = group.membership();
    let name = local.context.node_name(to);
    let target = membership.voter_ids().find(|id| {
        membership
            .get_node(id)
            .is_some_and(|peer| peer.node == to.0)
    });
    let Some(target) = target else {
        let reason = format!("shard {shard} has no voting replica on node {name}");
        return Err(LeaderError::Failed(Failure::invalid(reason)));
    };

    if !group.is_follower_caught_up(target) || !group.is_follower_responsive(target) {
        let reason =
            format!("the replica of shard {shard} on node {name} is behind or unreachable");
        return Err(LeaderError::Failed(Failure::unavailable(
            reason,
            RETRY_AFTER,
        )));
    }
    if let Some(status) = local.request_node_status(to).await {
        if status.is_disk_full() {
            return Ok(Response::Rejected(format!(
                "the disk of node {name} is full"
            )));
        }
        if status.replicas.get(&target).is_some_and(|view| view.failed) {
            let reason = format!("the replica of shard {shard} on node {name} is not healthy");
            return Ok(Response::Rejected(reason));
        }
    }

    group
        .transfer_leadership(target, TRANSFER_TIMEOUT)
        .await
        .map(|()| Response::Done)
        .map_err(LeaderError::Failed)
}

/// Commits a fence in all shards: a log entry that rejects further scrapes by the former owner of
/// some buckets (groups) of scrape targets.
pub(crate) async fn fence_former_scrapers_on_all_shards(
    local: &LocalShards,
    fence: &Fence,
) -> Result<(), Failure> {
    let request = |shard| Request::Fence {
        shard,
        fence: fence.clone(),
    };
    route_request_to_all_shard_leaders(local, usize::MAX, request).await
}

/// Executes a request on the leader of every shard, `concurrency` at a time. If a shard is split
/// meanwhile, both children get it too.
pub(crate) async fn route_request_to_all_shard_leaders(
    local: &LocalShards,
    concurrency: usize,
    request_for: impl Fn(ShardId) -> Request,
) -> Result<(), Failure> {
    let mut visited = BTreeSet::new();
    let mut is_complete = false;
    while !std::mem::replace(&mut is_complete, true) {
        let mut shards = local.context.shard_map.load().all_shards();
        shards.retain(|shard| visited.insert(*shard));
        for shards in shards.chunks(concurrency) {
            let requests = Vec::from_iter(shards.iter().map(|shard| {
                let (shard, request) = (*shard, request_for(*shard));
                async move { route_request_to_shard_leader(local, shard, &request).await }
            }));
            for result in join_all(requests).await {
                match result {
                    Err(failure) if failure.is_from_split_shard() => is_complete = false,
                    result => result?,
                }
            }
        }
    }
    Ok(())
}

/// If this node leads the shard, calls `plan` with the current time to build a Raft log entry, and
/// commits that entry.
async fn propose_log_entry_as_shard_leader(
    local: &LocalShards,
    shard: ShardId,
    plan: impl FnOnce(&Shard, i64) -> Result<Vec<u8>, StorageError>,
) -> Result<Response, LeaderError> {
    let ready = local
        .ready_shards()
        .into_iter()
        .find(|(id, _)| *id == shard);
    let Some((_, handle)) = ready else {
        return Err(LeaderError::NotLeader(None));
    };
    let term = handle
        .group
        .wait_for_leadership(local.context.config.leader_wait)
        .await?;

    let entry = plan(&handle.shard, local.context.clock.now_ms())
        .map_err(|error| LeaderError::Failed(error.into()))?;
    if !entry.is_empty() {
        handle.group.propose_entry(entry.into(), term).await?;
    }
    // The entry has had no effect if it followed that of a split.
    if handle.shard.split_index().is_some() {
        return Err(LeaderError::Failed(Failure::shard_was_split(shard)));
    }
    Ok(Response::Done)
}

/// Executes a request that only the leader of a shard can handle.
pub(crate) async fn execute_shard_request_as_leader(
    local: &LocalShards,
    request: &Request,
) -> Result<Response, Failure> {
    let result = match request {
        Request::TransferLeader { shard, to } => {
            transfer_shard_leadership(local, *shard, *to).await
        }
        Request::Delete {
            shard,
            deletion:
                Deletion {
                    tenant,
                    selectors,
                    range,
                },
        } => {
            let evict = |it: &Shard, now| {
                it.build_evict_before_deletion_entry(tenant, selectors, *range, now)
            };
            let delete =
                |it: &Shard, now| it.build_delete_samples_entry(tenant, selectors, *range, now);
            match propose_log_entry_as_shard_leader(local, *shard, evict).await {
                Ok(_) => propose_log_entry_as_shard_leader(local, *shard, delete).await,
                failed => failed,
            }
        }
        Request::BeginReplacement {
            shard,
            replacement:
                Replacement {
                    id,
                    tenant,
                    series,
                    range,
                },
        } => {
            propose_log_entry_as_shard_leader(local, *shard, |shard, now| {
                shard.build_sample_replacement_begin_entry(*id, tenant, series, *range, now)
            })
            .await
        }
        Request::EndReplacement { shard, id } => {
            propose_log_entry_as_shard_leader(local, *shard, |shard, now| {
                Ok(shard.build_sample_replacement_end_entry(*id, now))
            })
            .await
        }
        Request::Fence { shard, fence } => {
            propose_log_entry_as_shard_leader(local, *shard, |shard, now| {
                Ok(shard.build_scrape_fence_entry(fence, now))
            })
            .await
        }
        _ => {
            return Err(Failure::internal(
                "unexpected request type for a shard leader",
            ));
        }
    };

    match result {
        Ok(response) => Ok(response),
        Err(LeaderError::NotLeader(node)) => Ok(Response::NotLeader(node)),
        Err(LeaderError::Failed(failure)) => Err(failure),
    }
}

/// Executes `request` on the shard's leader, local or remote. After an error, the request may still
/// take effect.
pub(crate) async fn route_request_to_shard_leader(
    local: &LocalShards,
    shard: ShardId,
    request: &Request,
) -> Result<(), Failure> {
    let context = &local.context;
    if !context.cluster_state()?.replicas.contains_key(&shard) {
        local.check_not_retired(shard)?;
        return Err(Failure::invalid(format!("there is no shard {shard}")));
    }

    let timeout = context.leader_wait() * 2;
    let result = local.retry_on_leader(shard, timeout, |node, remaining| async move {
        let response = if node == context.node {
            execute_shard_request_as_leader(local, request).await
        } else {
            context
                .send_request(node, request, remaining.min(LEADER_REQUEST_TIMEOUT))
                .await
        };

        match response {
            Ok(Response::Done) => AttemptOutcome::Done(Ok(())),
            Ok(Response::NotLeader(leader)) => {
                AttemptOutcome::Retry(leader, no_shard_leader_error(shard))
            }
            Ok(Response::Rejected(reason)) => {
                AttemptOutcome::Done(Err(Failure::unavailable(reason, RETRY_AFTER)))
            }
            Ok(_) => {
                let reason = format!(
                    "node {} returned an unexpected response",
                    context.node_name(node)
                );
                AttemptOutcome::Done(Err(Failure::internal(reason)))
            }
            // Another attempt would end the same way.
            Err(failure)
                if failure.code == Code::Invalid || failure.is_from_incomplete_restore() =>
            {
                AttemptOutcome::Done(Err(failure))
            }
            Err(failure) => AttemptOutcome::Retry(None, failure),
        }
    });
    result.await?
}
