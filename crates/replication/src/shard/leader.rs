//! Shard operations other than writes that run on the leader: leadership transfer, deletion, replacement and fencing. Any node may
//! request them.

use std::time::Duration;

use futures::future::join_all;
use model::seam::Fence;
use model::{Code, Failure, NodeId, ShardId};
use storage::{Shard, StorageError};

use crate::error::RETRY;
use crate::messages::{Deletion, Replacement, Request, Response};
use crate::raft::group::LeadError;
use crate::shard::LocalShards;
use crate::shard::route::{AttemptOutcome, no_leader};

/// How long the leader of a shard may take for what it is asked to do.
const LED_ANSWER: Duration = Duration::from_secs(5);
/// How long a leadership may take to change hands.
const TRANSFER: Duration = Duration::from_secs(3);

/// Hands the leadership of a shard that this node leads to the node `to`, or refuses where that node could not do anything
/// with it: asking again would change nothing. One that is only behind may have caught up in a moment.
pub(crate) async fn transfer_led(
    local: &LocalShards,
    shard: ShardId,
    to: NodeId,
) -> Result<Response, LeadError> {
    let running = local.context.running_shards().into_iter().find(|(id, _)| *id == shard);
    let Some((_, group)) = running else { return Err(LeadError::NotLeader(None)) };
    if group.leading().is_none() {
        return Err(LeadError::NotLeader(group.leader().map(|(_, node)| node)));
    }
    if to == local.context.node {
        return Ok(Response::Done);
    }
    let (membership, name) = (group.membership(), local.context.name_of(to));
    let target =
        membership.voter_ids().find(|id| membership.get_node(id).is_some_and(|peer| peer.node == to.0));
    let Some(target) = target else {
        let reason = format!("shard {shard} has no voting replica on node {name}");
        return Err(LeadError::Failed(Failure::invalid(reason)));
    };
    if !group.is_current(target) || !group.answers(target) {
        let reason = format!("the replica of shard {shard} on node {name} is behind or unreachable");
        return Err(LeadError::Failed(Failure::unavailable(reason, RETRY)));
    }
    if let Some(status) = local.status_of(to).await {
        if status.is_full() {
            return Ok(Response::Refused(format!("the disk of node {name} is full")));
        }
        if status.replicas.get(&target).is_some_and(|view| view.failed) {
            let reason = format!("the replica of shard {shard} on node {name} is not healthy");
            return Ok(Response::Refused(reason));
        }
    }
    group.transfer(target, TRANSFER).await.map(|()| Response::Done).map_err(LeadError::Failed)
}

/// Gives buckets of scrape targets another owner in all shards. Nothing is written while a member is too old to know fences: its
/// replicas would stop at them. Until then a scraper that was frozen may store what it finds after another one has its targets.
pub(crate) async fn fence(local: &LocalShards, fence: &Fence) -> Result<(), Failure> {
    if !local.context.cluster()?.knows_moves() {
        return Ok(());
    }
    let requests = local.context.map.load().all_shards().into_iter().map(|shard| async move {
        ask_leader(local, shard, &Request::Fence { shard, fence: fence.clone() }).await
    });
    join_all(requests.collect::<Vec<_>>()).await.into_iter().collect()
}

/// Commits the entry that `plan` makes at the current time, if this node leads the shard.
async fn propose_led(
    local: &LocalShards,
    shard: ShardId,
    plan: impl FnOnce(&Shard, i64) -> Result<Vec<u8>, StorageError>,
) -> Result<Response, LeadError> {
    let ready = local.ready_shards().into_iter().find(|(id, _)| *id == shard);
    let Some((_, handle)) = ready else { return Err(LeadError::NotLeader(None)) };
    let term = handle.group.wait_leading(local.context.config.leader_wait).await?;
    let entry =
        plan(&handle.shard, local.context.clock.now_ms()).map_err(|error| LeadError::Failed(error.into()))?;
    if !entry.is_empty() {
        handle.group.propose(entry.into(), term).await?;
    }
    Ok(Response::Done)
}

/// Answers what only the leader of a shard can do.
pub(crate) async fn carry_out_led(local: &LocalShards, request: &Request) -> Result<Response, Failure> {
    let done = match request {
        Request::Transfer { shard, to } => transfer_led(local, *shard, *to).await,
        Request::Delete { shard, what: Deletion { tenant, selectors, range } } => {
            propose_led(local, *shard, |shard, now| shard.plan_delete(tenant, selectors, *range, now)).await
        }
        Request::BeginReplacement { shard, what: Replacement { id, tenant, series, range } } => {
            propose_led(local, *shard, |shard, now| {
                shard.plan_begin_replacement(*id, tenant, series, *range, now)
            })
            .await
        }
        Request::EndReplacement { shard, id } => {
            propose_led(local, *shard, |shard, now| Ok(shard.plan_end_replacement(*id, now))).await
        }
        Request::Fence { shard, fence } => {
            propose_led(local, *shard, |shard, now| Ok(shard.plan_fence(fence, now))).await
        }
        _ => return Err(Failure::internal("unexpected request type for a shard leader")),
    };
    match done {
        Ok(response) => Ok(response),
        Err(LeadError::NotLeader(node)) => Ok(Response::NotLeader(node)),
        Err(LeadError::Failed(failure)) => Err(failure),
    }
}

/// Has `request` carried out by whoever leads the shard, here or elsewhere. After a failure it may still be carried out.
pub(crate) async fn ask_leader(
    local: &LocalShards,
    shard: ShardId,
    request: &Request,
) -> Result<(), Failure> {
    let context = &local.context;
    if !context.cluster()?.replicas.contains_key(&shard) {
        return Err(Failure::invalid(format!("there is no shard {shard}")));
    }
    let limit = context.config.leader_wait * 2;
    let done = local.at_leader(shard, limit, |node, left| async move {
        let response = if node == context.node {
            carry_out_led(local, request).await
        } else {
            context.request(node, request, left.min(LED_ANSWER)).await
        };
        match response {
            Ok(Response::Done) => AttemptOutcome::Done(Ok(())),
            Ok(Response::NotLeader(leader)) => AttemptOutcome::Elsewhere(leader, no_leader(shard)),
            Ok(Response::Refused(reason)) => AttemptOutcome::Done(Err(Failure::unavailable(reason, RETRY))),
            Ok(_) => {
                let reason = format!("node {} returned an unexpected response", context.name_of(node));
                AttemptOutcome::Done(Err(Failure::internal(reason)))
            }
            Err(failure) if failure.code == Code::Invalid => AttemptOutcome::Done(Err(failure)),
            Err(failure) => AttemptOutcome::Elsewhere(None, failure),
        }
    });
    done.await?
}
