//! A surviving node's part in a recovery: reports its Raft logs, and makes a replica the only voter
//! of its group.

use std::collections::BTreeMap;
use std::sync::Arc;

use model::{Failure, NodeId};
use openraft::EntryPayload;
use openraft::entry::RaftEntry as _;
use storage::Subject;
use storage::log::{GroupId, LogId, Vote};

use crate::ReplicationError;
use crate::context::Context;
use crate::error::RETRY_AFTER;
use crate::membership::Membership;
use crate::messages::Response;
use crate::messages::recovery::{RecoveryRequest, ReplicaLog};
use crate::node::restart;
use crate::raft::log_store::{new_flush_callback, to_raft_log_id, to_wal_entry};
use crate::raft::types::{self, Peer, RaftEntry};
use crate::shard::{LocalShards, ShardState};

/// The number of Raft terms that a recovery skips. The lost replicas may have had terms that no
/// survivor saw, and routers cache series references by term, so no term may be reused.
const TERM_GAP: u64 = 1000;

const NO_ENTRY: LogId = LogId { term: 0, index: 0 };

pub(crate) async fn respond_to_quorum_recovery_request(
    membership: &Arc<Membership>,
    request: RecoveryRequest,
) -> Result<Response, Failure> {
    match request {
        RecoveryRequest::Logs { removed } => {
            list_raft_log_states_for_recovery(&membership.local, &removed).map(Response::Logs)
        }
        RecoveryRequest::Promote(log) => {
            // Making the replica the only voter stops and restarts it. Do that in a separate task,
            // so that a cancelled request cannot leave the replica stopped.
            let promotion = membership
                .context
                .raft
                .data_runtime
                .spawn(promote_to_sole_voter(Arc::clone(membership), log));
            promotion
                .await
                .map_err(|error| Failure::internal(error.to_string()))??;
            Ok(Response::Done)
        }
    }
}

fn list_raft_log_states_for_recovery(
    local: &LocalShards,
    removed: &[NodeId],
) -> Result<Vec<ReplicaLog>, Failure> {
    let context = &local.context;
    let cluster = context.cluster_state()?;
    if removed
        .iter()
        .any(|node| cluster.members.contains_key(node))
    {
        return Err(Failure::unavailable(
            "it has not applied the removal of the lost nodes yet",
            RETRY_AFTER,
        ));
    }

    let shards = cluster
        .replicas_on(context.node)
        .into_iter()
        .map(|(shard, id, _)| (Subject::Shard(shard), id.0));
    let mut logs = Vec::new();
    for (group, replica) in shards.chain([(Subject::Meta, context.meta_group()?.id.0)]) {
        let running = context.raft_group_for_replica(replica);
        if running.is_err()
            && local
                .corrupt
                .list_corrupt_replicas()
                .iter()
                .any(|(corrupt, _)| *corrupt == replica)
        {
            // A corrupt replica will never start, so its log is not offered for the recovery.
            continue;
        }

        let last = context
            .log
            .group_state(GroupId(replica))
            .map_err(ReplicationError::from)?
            .last;
        let membership = match running {
            Ok(running) => running.membership(),
            Err(_) if last.is_none() => types::Membership::default(),
            Err(_) => return Err(replica_not_running_error(local, group, replica)),
        };
        logs.push(ReplicaLog {
            node: context.node,
            group,
            replica,
            last: last.unwrap_or(NO_ENTRY),
            membership,
        });
    }
    Ok(logs)
}

fn replica_not_running_error(local: &LocalShards, group: Subject, replica: u64) -> Failure {
    if let Subject::Shard(shard) = group
        && let Some(ShardState::Failed(reason)) = local.shards.read().get(&shard)
    {
        return Failure::unavailable(
            format!("its replica {replica} has failed: {reason}"),
            RETRY_AFTER,
        );
    }
    Failure::unavailable(
        format!("its replica {replica} has not started"),
        RETRY_AFTER,
    )
}

async fn promote_to_sole_voter(
    membership: Arc<Membership>,
    expected: ReplicaLog,
) -> Result<(), Failure> {
    let Membership { context, local, .. } = &*membership;
    let group = context.raft_group_for_replica(expected.replica)?;
    if let Some(reason) = local.quarantine.quarantine_reason(expected.replica) {
        return Err(Failure::unavailable(reason, RETRY_AFTER));
    }

    let mut appended = Err(ReplicationError::raft_group_error(
        &group.name,
        "it was restarted meanwhile",
    ));
    let append = async {
        if let Subject::Shard(shard) = expected.group {
            local.set_shard_state(shard, ShardState::Starting);
        }
        appended = append_single_voter_membership_entry(context, &expected).await;
    };

    if let Err(error) = restart::restart_replica(&membership, &group, false, append).await {
        let reason = format!(
            "failed to restart {} for its recovery: {error}; restart this node",
            group.name
        );
        if let Subject::Shard(shard) = expected.group {
            local.set_shard_state(shard, ShardState::Failed(reason.clone()));
        }
        return Err(Failure::internal(reason));
    }
    appended?;

    tracing::warn!(group = %group.name, index = expected.last.index, "recovered a group from the replica on this node; later entries are lost");
    Ok(())
}

/// Appends a membership entry that no leader has proposed. Raft uses the newest membership in the
/// log, so the replica then elects itself and commits all that it has. A crash leaves either the
/// old membership or the new one.
async fn append_single_voter_membership_entry(
    context: &Context,
    expected: &ReplicaLog,
) -> Result<(), ReplicationError> {
    let replica = expected.replica;
    let failed = |reason: &dyn std::fmt::Display| {
        ReplicationError::raft_group_error(format!("replica {replica}"), reason)
    };
    let state = context.log.group_state(GroupId(replica))?;
    if state.last != Some(expected.last) {
        return Err(failed(&"its log has changed"));
    }

    let term = state
        .vote
        .map_or(0, |vote| vote.term)
        .max(expected.last.term)
        + TERM_GAP;
    let (callback, durable) = new_flush_callback();
    context.log.save_vote(
        GroupId(replica),
        Vote {
            term,
            voted_for: replica,
            committed: false,
        },
        callback,
    )?;
    durable.await.map_err(|error| failed(&error))?;

    let nodes = BTreeMap::from([(
        replica,
        Peer {
            node: context.node.0,
        },
    )]);
    let membership =
        types::Membership::new(vec![[replica].into()], nodes).map_err(|error| failed(&error))?;
    let id = to_raft_log_id(LogId {
        term,
        index: expected.last.index + 1,
    });
    let entry = to_wal_entry(RaftEntry::new(id, EntryPayload::Membership(membership)));

    let (callback, durable) = new_flush_callback();
    context
        .log
        .append(GroupId(replica), vec![entry], callback)?;
    durable.await.map_err(|error| failed(&error))
}
